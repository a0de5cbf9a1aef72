//! Chooses and tests the parent proxy of the service that is being installed.

use std::net::SocketAddr;

use anyhow::bail;
use imirror_base::config::{CommandLineOverrides, Config, LoadedConfig, no_proxy};
use imirror_telemetry::status::ParentProxyCheck;
use imirror_telemetry::text::quote_for_shell;

use super::files::ReplacedFiles;
use super::settings;
use crate::cli::control::running_node_status;
use crate::cli::doctor::uplink::{PROXY_KEY, ProxyCandidate, check_parent_proxy, is_node_of_site};
use crate::cli::machine::proxy::repository_servers;
use crate::cli::machine::proxy_exceptions::MachineExceptions;
use crate::cli::service;

/// Tests the parent proxy if `flags` names one. `planned` is the configuration with those flags, and `node` is the node
/// through which this machine joins.
///
/// # Errors
/// Fails if the service could not download through that proxy.
pub(super) fn check_given(
    flags: &CommandLineOverrides,
    planned: &Config,
    node: Option<SocketAddr>,
) -> anyhow::Result<()> {
    if !is_given(flags) {
        return Ok(());
    }
    if is_node_of_site(planned, node) {
        bail!(
            "nothing was changed, because the proxy is a node of this site. Specify a proxy that has internet access."
        );
    }
    if let ParentProxyCheck::Failed(reason) = check_parent_proxy(planned, repository_servers()) {
        bail!("nothing was changed, because the proxy does not work: {reason}");
    }
    Ok(())
}

fn is_given(flags: &CommandLineOverrides) -> bool {
    flags.settings.iter().any(|(_, key, _)| key == PROXY_KEY)
}

/// Completes the service's saved settings with this machine's proxy and its exceptions. Returns a message for the user.
pub(super) fn adopt_from_machine(
    flags: &CommandLineOverrides,
    node: Option<SocketAddr>,
    replaced: &mut ReplacedFiles,
) -> anyhow::Result<String> {
    let load = || service::load_as_service(&CommandLineOverrides::default());
    let before = load()?;
    let report = adopt_proxy(&before, node, replaced)?;
    let is_proxy_new = is_given(flags) || before.config.upstream.proxy.is_none();
    Ok(report + &adopt_exceptions(&load()?, is_proxy_new, replaced)?)
}

/// Saves this machine's exceptions with a new proxy. In other cases, the message only has the command that adds them,
/// because an upgrade must not change routes, and a saved list would override the site's list.
fn adopt_exceptions(loaded: &LoadedConfig, is_proxy_new: bool, replaced: &mut ReplacedFiles) -> anyhow::Result<String> {
    let upstream = &loaded.config.upstream;
    let Some(proxy) = &upstream.proxy else { return Ok(String::new()) };
    if !upstream.uplink || loaded.sources.is_set_by_administrator(no_proxy::KEY) {
        return Ok(String::new());
    }
    let MachineExceptions { valid: mut missing, malformed } = MachineExceptions::read(proxy);
    let warnings: String =
        malformed.iter().map(|it| format!("Warning: {}.\n", no_proxy::ignored_entry_warning(it))).collect();
    missing.retain(|entry| !no_proxy::bypasses_parent(&upstream.no_proxy, entry));
    if upstream.allow.is_empty() {
        // Most machines list these hosts, to which the node may not connect. They would only make servers differ.
        missing.retain(|entry| !["localhost", "127.0.0.1", "127.0.0.0/8", "::1"].contains(&entry.as_str()));
    }
    if missing.is_empty() {
        return Ok(warnings);
    }
    let all = [upstream.no_proxy.as_slice(), &missing].concat().join(",");
    if is_proxy_new && upstream.no_proxy.is_empty() {
        let settings = vec![("--set".into(), no_proxy::KEY.into(), all)];
        let saved = settings::save(&CommandLineOverrides { settings, ..CommandLineOverrides::default() }, replaced)?;
        return Ok(format!("{warnings}This machine reaches some hosts without the proxy. {saved}"));
    }
    Ok(format!(
        "{warnings}This machine reaches {} without the proxy. If the node must do the same, run: sudo imirror install \
         --set {}\n",
        missing.join(", "),
        quote_for_shell(&format!("{}={all}", no_proxy::KEY))
    ))
}

/// Saves this machine's own proxy for a service that has none and needs one. Returns a message for the user, which has
/// the command that adopts the proxy if the need is not certain.
fn adopt_proxy(
    loaded: &LoadedConfig,
    node: Option<SocketAddr>,
    replaced: &mut ReplacedFiles,
) -> anyhow::Result<String> {
    let upstream = &loaded.config.upstream;
    if upstream.proxy.is_some() || !upstream.uplink || loaded.sources.is_set_by_administrator(PROXY_KEY) {
        return Ok(String::new());
    }
    let Some(candidate) = ProxyCandidate::find(node) else { return Ok(String::new()) };
    // A systemd drop-in can give the service a proxy variable.
    let running_settings = running_node_status(&loaded.config).and_then(|status| status.settings.fingerprints);
    if running_settings.is_some_and(|settings| settings.contains_key(PROXY_KEY)) {
        return Ok(String::new());
    }
    let is_accepted =
        || matches!(check_parent_proxy(&candidate.config, candidate.servers()), ParentProxyCheck::Accepted(_));
    if candidate.is_needed() && is_accepted() {
        let source = &candidate.proxy.source;
        let saved = settings::save(&candidate.flags, replaced)?;
        return Ok(format!("This machine reaches its repositories only through the proxy of {source}.\n{saved}"));
    }
    Ok(format!("The node connects directly, although {}. {}\n", candidate.describe(), candidate.advice()))
}
