//! Copies the site's settings to this machine, for a join and for `imirror site copy-settings`.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use imirror_base::config::{CopyRecord, LoadedConfig, SettingsCopy};
use imirror_cluster::joining::request_site_settings;
use imirror_protocol::token::Token;
use imirror_telemetry::text::quote_for_shell;

use super::output::sanitise_for_terminal;
use super::screen::truncate;
use super::service;

/// A repository can have hundreds of aliases, which would push the notes off the screen.
const SHOWN_SETTING_WIDTH_MAX: usize = 150;

/// Parses the `HOST:PORT` of a node. IPv4 is preferred, because containers often publish their ports only there.
pub(super) fn resolve_node(text: &str) -> io::Result<SocketAddr> {
    text.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| io::Error::other("the host has no address"))
}

/// Copies the settings if this server is new to the site of `token` or still lacks them, and returns a message for the
/// user. A failure is not an error, because a machine may be prepared while its site is out of reach. It is recorded
/// instead, and the node raises an alarm.
///
/// Call this before saving the token. An interrupted join then leaves no member without the site's restrictions, and
/// can be repeated.
pub(super) fn copy_for_join(
    loaded: &LoadedConfig,
    token: &Token,
    node: Option<SocketAddr>,
    mut write: impl FnMut(&Path, &[u8]) -> io::Result<()>,
) -> String {
    let unfinished = loaded.sources.copy_record().filter(|record| !record.is_complete);
    let has_joined = loaded.config.site.token.as_ref() == Some(token) && unfinished.is_none();
    if loaded.config.is_workstation() || has_joined {
        return String::new();
    }
    let mut known_nodes = unfinished.iter().map(|record| &record.address).chain(&loaded.config.site.seeds);
    let node = node.or_else(|| known_nodes.find_map(|node| resolve_node(node).ok()));
    let copied = node.context("the command has no --node").and_then(|node| copy(loaded, token, node, &mut write));
    copied.unwrap_or_else(|error| {
        let record = CopyRecord { address: node.map(|it| it.to_string()).unwrap_or_default(), ..CopyRecord::default() };
        // The record makes the node raise an alarm. If it cannot be saved, the user still gets the warning below.
        let _ = save(loaded, &record, &loaded.sources.copied_lines(|_| true), write);
        sanitise_for_terminal(&format!(
            "Warning: the site's settings were not copied: {error:#}\n\
             This node may lack the site's proxy, restrictions and repositories. Copy them manually, or run \
             `sudo imirror site copy-settings {}` later.\n",
            node.map_or("HOST:PORT".into(), |node| quote_for_shell(&node.to_string()))
        ))
    })
}

/// Implements `imirror site copy-settings`.
pub(super) fn copy_on_request(loaded: &LoadedConfig, node: SocketAddr) -> anyhow::Result<String> {
    loaded.check_node_can_start()?;
    ensure!(!loaded.config.is_workstation(), "this node is a workstation, and only servers share their settings");
    let token = loaded
        .config
        .site
        .token
        .as_ref()
        .context("this machine has no site yet. Run `sudo imirror join TOKEN` first")?;
    let report = copy(loaded, token, node, service::write_file_atomically).context("no settings were copied")?;
    Ok(format!("{report}To apply any changes, restart the node: {}\n", service::node_restart_hint(loaded)))
}

fn copy(
    loaded: &LoadedConfig,
    token: &Token,
    node: SocketAddr,
    write: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let settings = runtime.block_on(request_site_settings(token, node))?;
    let SettingsCopy { toml, notes } = settings
        .copy_for(loaded)
        .context("this machine extends a repository that the site no longer has. Check its [repos] settings")?;
    let notes: String = notes.into_iter().map(|note| note + "\n").collect();
    let record = CopyRecord { address: node.to_string(), name: settings.name, is_complete: true };
    let saved_file = save(loaded, &record, &toml, write)?;
    let report = if toml.is_empty() {
        format!("{node} has no settings to copy.\n")
    } else if let Some(file) = saved_file {
        let shown = toml.lines().map(|line| format!("  {}\n", truncate(line, SHOWN_SETTING_WIDTH_MAX)));
        format!("Copied the site's settings from {node} to {}:\n{}", file.display(), shown.collect::<String>())
    } else {
        bail!("the node reads only the file that --config names. Add these keys to it:\n{toml}{notes}");
    };
    Ok(sanitise_for_terminal(&(report + &notes)))
}

/// Writes the file of copied settings, and returns its path. Returns `None` if the node does not read that file.
fn save(
    loaded: &LoadedConfig,
    record: &CopyRecord,
    toml: &str,
    write: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
) -> anyhow::Result<Option<PathBuf>> {
    let Some(file) = loaded.sources.copied_settings_file() else { return Ok(None) };
    // In the container image, the file is a link into a volume.
    let target = file.read_link().map_or(file.clone(), |target| file.with_file_name("").join(target));
    write(&target, record.file_content(toml).as_bytes()).with_context(|| format!("cannot write {}", file.display()))?;
    Ok(Some(file))
}
