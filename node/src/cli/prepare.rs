//! Implements `imirror prefetch run PACKAGE…`, which prepares all servers for an outage.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use imirror_cluster::declarations::DECLARED_PACKAGES_MAX;
use imirror_telemetry::status::{DeclarationResult, Readiness, ReadinessState, ServerReadiness, Status};
use imirror_web::endpoint::Endpoint;
use imirror_web::queries::percent_encode;

use super::control::request_node_api;
use super::offline::describe_unconfirmed;
use super::output::{OutputFormat, print_text_or_json};
use super::progress::ProgressDisplay;
use super::screen::format_bytes;
use super::usage::UsageError;

const NAME_BYTES_MAX: usize = 200;

pub(super) fn parse_package_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("expected one package name, such as `vlc`, or a pattern, such as `'texlive-*'`".into());
    }
    Ok(text.into())
}

/// The servers continue even if this process exits.
pub(super) fn run(socket: &Path, names: &[String], period: Duration, output: OutputFormat) -> anyhow::Result<ExitCode> {
    if names.len() > DECLARED_PACKAGES_MAX {
        let message = format!("name at most {DECLARED_PACKAGES_MAX} packages. Their dependencies need not be named");
        return Err(UsageError(message).into());
    }
    let mut progress = ProgressDisplay::new();
    if !output.json {
        progress.show(0, 1, "reading the repositories' metadata");
    }
    let parameters: String = names.iter().map(|name| format!("&name={}", percent_encode(name))).collect();
    let path = Endpoint::Prepare.with_query(&format!("seconds={}{parameters}", period.as_secs()));
    let response = request_node_api::<Result<DeclarationResult, String>>(socket, "POST", &path);
    progress.erase_line();
    let declared = response?.map_err(anyhow::Error::msg)?;
    let unconfirmed = describe_unconfirmed(&declared.unconfirmed);
    if period.is_zero() {
        print_text_or_json(&declared, output, |_| format!("These packages are no longer protected.\n{unconfirmed}"))?;
        return Ok(ExitCode::from(if declared.unconfirmed.is_empty() { 0 } else { 4 }));
    }

    let is_awaited = |server: &&ServerReadiness| match server.state {
        ReadinessState::Downloading => true,
        ReadinessState::Unknown => !declared.unconfirmed.contains(&server.name),
        ReadinessState::Ready | ReadinessState::Incomplete | ReadinessState::Down => false,
    };
    let mut progress = ProgressDisplay::new();
    let readiness = loop {
        let status: Status = request_node_api(socket, "GET", Endpoint::Status.path())?;
        let readiness = status.readiness().context("the time ended before the site was ready. Use a longer --for")?;
        let awaited = Vec::from_iter(readiness.servers.iter().filter(is_awaited).map(|server| server.name.as_str()));
        if awaited.is_empty() {
            break readiness;
        }
        if !output.json {
            let own = &readiness.preparation;
            let (done, total) = (own.bytes_present, own.bytes_wanted);
            let line = format!(
                "{} of {} packages, {} of {}; waiting for {}",
                own.present,
                own.wanted,
                format_bytes(done),
                format_bytes(total),
                awaited.join(", ")
            );
            progress.show(done, total, &line);
        }
        std::thread::sleep(Duration::from_millis(200));
    };
    progress.erase_line();
    print_text_or_json(&readiness, output, |readiness| format_readiness(readiness) + &unconfirmed)?;
    Ok(ExitCode::from(if readiness.is_ready { 0 } else { 4 }))
}

pub(super) fn format_readiness(readiness: &Readiness) -> String {
    let own = &readiness.preparation;
    let mut text = format!("The site is {}\n", readiness.summary());
    if readiness.is_ready {
        let files = if own.wanted == 1 { "package".into() } else { format!("{} packages", own.wanted) };
        return text
            + &format!("Every server has the {files} ({}) and the metadata.\n", format_bytes(own.bytes_wanted));
    }
    text.extend(readiness.obstacles().iter().map(|line| format!("  {line}\n")));
    text + "The servers keep trying. `sudo imirror status` shows when the site is ready.\n"
}
