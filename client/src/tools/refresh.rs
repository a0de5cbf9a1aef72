//! Implements `imirror client refresh`, which regenerates imirror's files when the settings that they were derived from
//! change. For example, a Flatpak remote can get another URL, and an administrator can block a registry after the
//! setup. systemd runs a refresh when such a setting changes, at boot, and once a day. A refresh writes only files that
//! the setup has installed and that the administrator has not edited.

use anyhow::Result;

use super::inventory::InstalledFiles;
use super::machine::{Machine, split_path};
use super::tool::{MirrorListRefreshMode, Tool};
use super::{SUPPORTED_TOOLS, units};

/// The maximum number of times that a refresh is repeated because settings keep changing.
const REFRESH_REPETITIONS_MAX: u32 = 10;

/// Calls `refresh` until no watched path has changed during the call, and returns the last result. snapd triggers a
/// refresh as soon as it begins to change an option, and systemd ignores further triggers while the refresh is running.
pub(super) fn repeat_until_settings_are_stable<T>(
    machine: &Machine,
    inventory: &InstalledFiles,
    refresh: impl Fn() -> T,
) -> T {
    let tools = || SUPPORTED_TOOLS.iter().filter(|tool| inventory.is_tool_set_up(tool.name()));
    let modified_at = |path: &&str| machine.host_path_no_follow(path).ok()?.metadata().ok()?.modified().ok();
    let modification_times = || Vec::from_iter(tools().flat_map(|tool| tool.watched_paths()).map(modified_at));
    let mut repetitions = 0;
    loop {
        let before = modification_times();
        // Ignore a daemon that stays busy, because it triggers another refresh when it has finished.
        for tool in tools() {
            drop(tool.wait_until_idle(machine));
        }
        let result = refresh();
        if modification_times() == before || repetitions == REFRESH_REPETITIONS_MAX {
            return result;
        }
        repetitions += 1;
    }
}

/// Regenerates imirror's files for every tool that is set up, from the tool's current settings. Returns an error for
/// each tool that failed.
pub(super) fn regenerate_files_of_all_tools(machine: &Machine, inventory: &InstalledFiles) -> Vec<anyhow::Error> {
    let tools: Vec<_> = SUPPORTED_TOOLS.iter().filter(|tool| inventory.is_tool_set_up(tool.name())).collect();
    let mut errors = Vec::new();
    // Downloading mirror lists can be slow, so the first pass applies only local changes, and the second pass
    // downloads. The third pass picks up settings that changed in the meantime, because systemd does not start the
    // refresh service again while it is running.
    for refresh_mode in [MirrorListRefreshMode::Reuse, MirrorListRefreshMode::Download, MirrorListRefreshMode::Reuse] {
        errors = tools
            .iter()
            .filter_map(|tool| regenerate_files_of_tool(machine, inventory, **tool, refresh_mode).err())
            .collect();
    }
    errors
}

fn regenerate_files_of_tool(
    machine: &Machine,
    inventory: &InstalledFiles,
    tool: &dyn Tool,
    refresh_mode: MirrorListRefreshMode,
) -> Result<()> {
    let files = tool.regenerated_files(machine, refresh_mode)?;
    let (dependent, others): (Vec<_>, Vec<_>) =
        inventory.files_of_tool(tool.name()).partition(|path| tool.dependent_file() == Some(path));
    for &path in others.iter().chain(&dependent) {
        let desired_content = files.get(path);
        if units::is_shared_between_tools(path)
            || machine.has_non_imirror_file(path)
            || machine.read_file_or_symlink(path)?.as_ref() == desired_content
        {
            continue;
        }
        for path in dependent.iter().filter(|path| !machine.has_non_imirror_file(path)) {
            machine.replace_or_delete(path, None)?;
        }
        machine.replace_or_delete(path, desired_content)?;
        // After deleting a registry's hosts.toml, remove its directory too, because even an empty one makes containerd
        // ignore the administrator's `_default` directory.
        let directory = split_path(path).0;
        if desired_content.is_none() && inventory.has_created_directory(directory) {
            machine.remove_directory_if_empty(directory);
        }
    }
    // A daemon is restarted only to take it off the local proxy. A restart triggers another refresh, so a daemon that
    // ignored imirror's settings would otherwise be restarted without end.
    if tool.needs_restart(machine) && tool.plan(machine).is_err() {
        tool.restart(machine)?;
    }
    Ok(())
}
