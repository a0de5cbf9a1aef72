//! Copies the site's settings to this machine, for a join and for `imirror site copy-settings`.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use imirror_protocol::token::Token;

use super::screen::truncate;
use super::{install, sanitise_for_terminal, site};
use crate::cluster::joining::request_site_settings;
use crate::config::{LoadedConfig, SettingsCopy};
use crate::telemetry::text::quote_for_shell;

const FILE_HEADER: &str = "# Copied from another server of the site. \"imirror site copy-settings\" replaces this file.\n\
                           # To change a key, set it in any other configuration file.\n";
/// A repository can have hundreds of aliases, which would push the notes off the screen.
const SHOWN_SETTING_WIDTH_MAX: usize = 150;

/// Copies the settings if this server is new to the site of `token`, and returns a message for the user. A failure is
/// only a warning, because a machine may be prepared while its site is out of reach.
///
/// Call this before saving the token. An interrupted join then leaves no member without the site's restrictions, and
/// can be repeated.
pub(super) fn copy_for_join(
    loaded: &LoadedConfig,
    token: &Token,
    node: Option<SocketAddr>,
    write: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
) -> String {
    if loaded.config.is_workstation() || loaded.config.site.token.as_ref() == Some(token) {
        return String::new();
    }
    let node = node.or_else(|| loaded.config.site.seeds.iter().find_map(|seed| site::resolve_node(seed).ok()));
    let copied = node.context("the command has no --node").and_then(|node| copy(loaded, token, node, write));
    copied.unwrap_or_else(|error| {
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
    let token = loaded.config.site.token.as_ref().context("this machine has no site yet. Run `imirror join` first")?;
    let report = copy(loaded, token, node, install::write_file_atomically).context("no settings were copied")?;
    Ok(format!("{report}To apply any changes, restart the node: {}\n", site::node_restart_hint(loaded)))
}

fn copy(
    loaded: &LoadedConfig,
    token: &Token,
    node: SocketAddr,
    write: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
) -> anyhow::Result<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let copy = runtime.block_on(request_site_settings(token, node))?.copy_for(loaded);
    let SettingsCopy { toml, notes } =
        copy.context("this machine extends a repository that the site no longer has. Check its [repos] settings")?;
    let notes: String = notes.into_iter().map(|note| note + "\n").collect();
    let file = loaded.sources.copied_settings_file();
    if toml.is_empty() && !file.as_deref().is_some_and(Path::exists) {
        return Ok(sanitise_for_terminal(&format!("{node} has no settings to copy.\n{notes}")));
    }
    let file = file.with_context(|| {
        format!("the node reads only the file that --config names. Add these keys to it:\n{toml}{notes}")
    })?;
    // In the container image, the file is a link into a volume.
    let target = file.read_link().map_or(file.clone(), |target| file.with_file_name("").join(target));
    write(&target, format!("{FILE_HEADER}{toml}").as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))?;
    let shown: String = toml.lines().map(|line| format!("  {}\n", truncate(line, SHOWN_SETTING_WIDTH_MAX))).collect();
    Ok(sanitise_for_terminal(&format!("Copied the site's settings from {node} to {}:\n{shown}{notes}", file.display())))
}
