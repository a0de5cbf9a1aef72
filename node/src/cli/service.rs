//! The node's systemd service: its paths, its configuration, the permissions of its files, and how to restart it.

use std::fs;
use std::io;
use std::path::Path;

use imirror_base::config::{self, CommandLineOverrides, LoadedConfig, ProcessEnvironment};
use imirror_base::os::files::{Durability, FileMode, replace_file};

use super::machine::{SERVICE_USER, User, command_output, run_system_tool};

pub(super) const SERVICE_UNIT_NAME: &str = "imirror.service";
pub(super) const SYSTEMD_UNIT_PATH: &str = "/usr/lib/systemd/system/imirror.service";

/// The service's configuration, state and cache directories.
pub(super) const SERVICE_DIRS: [&str; 3] = ["/etc/imirror", "/var/lib/imirror", "/var/cache/imirror"];

/// The state directory of the systemd service, in which the site token (the cluster's shared secret) is saved.
pub(super) const SERVICE_STATE_DIR: &str = "/var/lib/imirror";

/// The service's state and cache directories. Each is paired with the directory, relative to a user's home, that a
/// manually started node uses for the same purpose.
pub(super) const SERVICE_AND_USER_DIR_PAIRS: [(&str, &str); 2] =
    [("/var/lib/imirror", ".local/state/imirror"), ("/var/cache/imirror", ".cache/imirror")];

/// Loads the configuration as the service would with `flags`. The service has none of this process's variables.
pub(super) fn load_as_service(flags: &CommandLineOverrides) -> anyhow::Result<LoadedConfig> {
    let environment = ProcessEnvironment { variables: Default::default(), ..ProcessEnvironment::capture() };
    Ok(config::load(flags, &environment)?)
}

pub(super) fn is_systemd_service_config(loaded: &LoadedConfig) -> bool {
    Path::new(SYSTEMD_UNIT_PATH).exists() && loaded.config.state_dir == Path::new(SERVICE_STATE_DIR)
}

pub(super) fn node_start_command(loaded: &LoadedConfig) -> &'static str {
    if is_systemd_service_config(loaded) { "sudo systemctl start imirror" } else { "imirror run" }
}

/// Returns instructions for restarting the node that uses this configuration.
pub(super) fn node_restart_hint(loaded: &LoadedConfig) -> &'static str {
    if is_systemd_service_config(loaded) {
        "sudo systemctl restart imirror"
    } else {
        "stop it with Ctrl-C and start it again"
    }
}

/// Restarts the service unless it is stopped. Returns whether it has done so.
pub(super) fn restart_running_service() -> anyhow::Result<bool> {
    if command_output("systemctl", &["is-active", SERVICE_UNIT_NAME]).is_none() {
        return Ok(false);
    }
    // systemd refuses a sixth start within ten seconds, which a script with several logins can reach.
    let _ = run_system_tool("systemctl", &["reset-failed", SERVICE_UNIT_NAME]);
    run_system_tool("systemctl", &["restart", SERVICE_UNIT_NAME]).map(|()| true)
}

/// Replaces a file atomically by renaming a new one over it. Running processes keep using the old file.
pub(super) fn write_file_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(dir)?;
    replace_file(path, bytes, file_mode(path, bytes), Durability::Synced)
}

/// Like [`write_file_atomically`], for a file that only its owner and the service may read.
pub(super) fn write_secret_file(path: &Path, bytes: &[u8], is_for_service: bool) -> io::Result<()> {
    fs::create_dir_all(path.parent().ok_or(io::ErrorKind::InvalidInput)?)?;
    let user = if is_for_service { User::look_up(SERVICE_USER) } else { None };
    replace_file(path, bytes, user.map_or(FileMode::Private, |user| FileMode::ForGroup(user.group)), Durability::Synced)
}

/// Derives a file's permissions from its name and content, so that a rollback also restores them.
fn file_mode(path: &Path, bytes: &[u8]) -> FileMode {
    if ["usr/bin/imirror", "imirror-client/imirror", "sbin/imirror-setup"].iter().any(|name| path.ends_with(name)) {
        return FileMode::Exact(0o755);
    }
    if path.extension().is_none_or(|it| it != "toml") || !config::contains_secret(&String::from_utf8_lossy(bytes)) {
        return FileMode::Exact(0o644);
    }
    // If the service's user does not exist yet, `deploy/tmpfiles.d/imirror.conf` sets the group later.
    let user = if path.starts_with(SERVICE_DIRS[0]) { User::look_up(SERVICE_USER) } else { None };
    user.map_or(FileMode::Exact(0o640), |user| FileMode::ForGroup(user.group))
}
