//! Finds the sources of this machine's updates that bypass the cache, and that no tool's plan reports.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use anyhow::Result;

use super::changes::FileChangeSet;
use super::machine::Machine;
use super::podman::{self, Podman};
use super::remotes::enabled_remote_names;
use super::report::{ReportLineKind, SetupReport};
use super::snap::Snap;
use super::system_images::system_images;
use super::tool::Tool;

/// The maximum number of bytes that are read from a user's Flatpak configuration.
const USER_CONFIG_BYTES_MAX: u64 = 16 * 1024;

/// Adds a line to `report` for each source that bypasses the cache after the changes in `change_set`.
pub(super) fn report_uncached_updates(machine: &Machine, change_set: &FileChangeSet, report: &mut SetupReport) {
    let is_set_up = |tool: &dyn Tool| change_set.files.contains_key(tool.name());
    let mut lines = Vec::new();
    if Snap.is_installed(machine) && !is_set_up(&Snap) && report.lines().all(|line| line.0 != Snap.name()) {
        lines.push(format!("snaps: {}", command_or_obstacle(&Snap, Snap.plan(machine).map(drop))));
    }
    for image in system_images(machine) {
        let check = podman::check_can_mirror(machine, &image);
        if check.is_err() || !is_set_up(&Podman) {
            lines.push(format!("system images from {image}: {}", command_or_obstacle(&Podman, check)));
        }
    }
    for (remote, directories) in remotes_of_other_flatpak_installations(machine) {
        let others = if directories.len() > 1 { format!(" and {} more", directories.len() - 1) } else { String::new() };
        lines.push(format!(
            "Flatpak remote [{remote}] in {}{others}: per-user and custom installations bypass the cache. Install \
             the applications with `flatpak install --system` instead",
            directories[0]
        ));
    }
    for line in &lines {
        report.add("-", ReportLineKind::Uncovered, line);
    }
}

/// Returns the command that sets up `tool`, or the reason why `check` has ruled that out.
fn command_or_obstacle(tool: &dyn Tool, check: Result<()>) -> String {
    match check {
        Ok(()) => format!("the default setup leaves them out. Run `imirror-setup --family {}`", tool.name()),
        Err(reason) => format!("{reason:#}"),
    }
}

/// Returns the remotes of all Flatpak installations except the default one, each with the directories that have it.
fn remotes_of_other_flatpak_installations(machine: &Machine) -> BTreeMap<String, Vec<String>> {
    let custom = machine.ini_values("/etc/flatpak/installations.d/*.conf", "Path").into_iter();
    let custom = custom.map(|directory| (machine.read_lossy(&format!("{directory}/repo/config")).ok(), directory));
    let homes = machine.glob("/home/*").into_iter().chain(["/root".to_owned()]);
    let per_user = homes.map(|home| (read_flatpak_config_of_user(machine, &home), home));
    let mut remotes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (config, directory) in custom.chain(per_user) {
        for name in enabled_remote_names(&config.unwrap_or_default()) {
            remotes.entry(name.to_owned()).or_default().push(directory.clone());
        }
    }
    remotes
}

/// Reads a file that [`Machine`] refuses because a user controls it, and that must therefore never affect a setting.
/// Only a regular file of that user is read, so a link cannot make root open a device or reveal another user's file.
fn read_flatpak_config_of_user(machine: &Machine, home: &str) -> Option<String> {
    let home = machine.host_path_no_follow(home).ok()?;
    let path = home.join(".local/share/flatpak/repo/config");
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
    let owner = home.metadata().ok()?.uid();
    file.metadata().ok().filter(|metadata| metadata.is_file() && metadata.uid() == owner)?;
    io::read_to_string(file.take(USER_CONFIG_BYTES_MAX)).ok()
}
