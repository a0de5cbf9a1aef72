//! Implements `imirror offline`, which declares the site offline or ends that state.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use imirror_base::config::units::parse_duration;
use imirror_cluster::declarations::DECLARATION_PERIOD_MAX;
use imirror_telemetry::status::{DeclarationResult, DeclaredOutage};
use imirror_web::endpoint::Endpoint;

use super::control::request_node_api;
use super::output::{OutputFormat, print_text_or_json};

#[derive(Debug, Args)]
pub(super) struct OfflineArgs {
    /// End the state by itself after this time, such as `4h` or `3d`.
    #[arg(long = "for", value_name = "TIME", default_value = "1d", value_parser = parse_period)]
    period: Duration,
    /// End the state now.
    #[arg(long, conflicts_with = "period")]
    end: bool,
    #[command(flatten)]
    output: OutputFormat,
}

pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    let days_max = DECLARATION_PERIOD_MAX.as_secs() / (24 * 3600);
    let period = parse_duration(text).filter(|period| *period <= DECLARATION_PERIOD_MAX);
    period.ok_or_else(|| format!("expected a time of at most {days_max} days, such as `30m`, `4h` or `3d`"))
}

pub(super) fn run(arguments: &OfflineArgs, socket: &Path) -> anyhow::Result<ExitCode> {
    let seconds = if arguments.end { 0 } else { arguments.period.as_secs() };
    let path = Endpoint::Offline.with_query(&format!("seconds={seconds}"));
    let result: DeclarationResult = request_node_api(socket, "POST", &path)?;
    print_text_or_json(&result, arguments.output, format_result)?;
    Ok(ExitCode::from(if result.unconfirmed.is_empty() { 0 } else { 4 }))
}

fn format_result(result: &DeclarationResult) -> String {
    let state = match result.offline {
        Some(outage) => format!(
            "The site is offline until {}. {}.\nRun `sudo imirror offline --end` when the uplink works again.\n",
            outage.until.format_local_to_minute(),
            DeclaredOutage::EFFECT
        ),
        None => "The site is online. The nodes contact the mirrors again.\n".into(),
    };
    state + &describe_unconfirmed(&result.unconfirmed)
}

pub(super) fn describe_unconfirmed(servers: &[String]) -> String {
    if servers.is_empty() {
        return String::new();
    }
    format!(
        "Not confirmed by {}. A server that is down follows when it returns, and one with release 0.15.0 needs an \
         upgrade.\n",
        servers.join(", ")
    )
}
