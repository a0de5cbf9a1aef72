//! Keeps imirror's own files in line with the settings that they were derived from. A remote can get another URL, and
//! an administrator can ban a registry after the setup. systemd runs a refresh when such a setting changes, at boot,
//! and once a day. A refresh never edits other files, and writes only paths that the setup has listed.

use anyhow::Result;

use super::inventory::InstalledFiles;
use super::machine::{Machine, split_path};
use super::remotes::MirrorListPolicy;
use super::{TOOLS, Tool, units};

/// Refreshes all tools that are set up, and returns the errors of those that could not be refreshed.
pub(super) fn refresh_tools(machine: &Machine, inventory: &InstalledFiles) -> Vec<anyhow::Error> {
    let tools: Vec<_> = TOOLS.iter().filter(|tool| inventory.is_set_up(tool.name())).collect();
    let mut errors = Vec::new();
    // Downloading mirror lists can be slow, so the first pass applies only local changes, and the second pass
    // downloads. The third pass picks up settings that changed in the meantime, because systemd does not start the
    // refresh service again while it is running.
    for mirror_lists in [MirrorListPolicy::Reuse, MirrorListPolicy::Download, MirrorListPolicy::Reuse] {
        errors = tools.iter().filter_map(|tool| refresh_tool(machine, inventory, **tool, mirror_lists).err()).collect();
    }
    errors
}

fn refresh_tool(
    machine: &Machine,
    inventory: &InstalledFiles,
    tool: &dyn Tool,
    mirror_lists: MirrorListPolicy,
) -> Result<()> {
    let files = tool.refreshed_files(machine, mirror_lists)?;
    for path in inventory.files_of_tool(tool.name()) {
        let wanted = files.get(path);
        if units::is_shared_file(path) || machine.has_foreign_file(path) || machine.content(path)?.as_ref() == wanted {
            continue;
        }
        machine.replace(path, wanted)?;
        // Remove the registry's directory too, because even an empty one makes containerd ignore the administrator's
        // `_default` directory.
        let directory = split_path(path).0;
        if wanted.is_none() && inventory.has_created_directory(directory) {
            machine.remove_directory_if_empty(directory);
        }
    }
    Ok(())
}
