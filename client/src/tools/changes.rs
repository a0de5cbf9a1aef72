//! Computes the file changes that take the machine from its current state to the planned one.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use super::inventory::{FILE_LIST_PATH, InstalledFiles};
use super::machine::{FileChange, FileOrSymlink, Machine, PROXY_DEPENDENT_SETTINGS_DIRECTORY, split_path};
use super::tool::{OwnedFiles, ThirdPartyFileEdit, Tool, ToolSetupPlan};
use super::{SUPPORTED_TOOLS, units};
use crate::PROXY_ADDRESS;

/// A tool, such as podman or pip, together with the planned changes to its settings. An empty plan removes imirror's
/// settings from the tool.
pub(super) struct ToolWithPlan {
    pub(super) tool: &'static dyn Tool,
    pub(super) plan: ToolSetupPlan,
    /// The changes to files that imirror does not own: the plan's edits, and the edits that revert an earlier setup.
    pub(super) edits: Vec<FileChange>,
}

impl ToolWithPlan {
    /// Works out which edits to the tool's own configuration files `plan` requires, including those that undo an
    /// earlier setup. Fails if the earlier setup's settings cannot be removed, or if a file cannot be read.
    pub(super) fn new(
        machine: &Machine,
        inventory: &InstalledFiles,
        tool: &'static dyn Tool,
        plan: ToolSetupPlan,
    ) -> Result<Self> {
        let reverts = if inventory.is_tool_set_up(tool.name()) { tool.revert(machine)? } else { Vec::new() };
        // If one file has both an edit that undoes the earlier setup and an edit from the new plan, only the new edit
        // is applied.
        let by_path: BTreeMap<&str, &ThirdPartyFileEdit> =
            reverts.iter().chain(&plan.edits).map(|edit| (edit.path.as_str(), edit)).collect();
        for path in inventory.files_of_tool(tool.name()) {
            if !units::is_shared_between_tools(path) && !by_path.contains_key(path) {
                check_edited_file_can_be_left_behind(machine, path)?;
            }
        }
        let mut edits = Vec::new();
        for edit in by_path.into_values() {
            let path = machine.resolve_symlinks(&edit.path)?;
            let before = machine.read_file_or_symlink(&path)?;
            let mode = if let Some(FileOrSymlink::File { mode, .. }) = before { mode } else { 0o644 };
            let after = edit.text.clone().map(|text| FileOrSymlink::File { text, mode });
            if before != after {
                edits.push(FileChange { path, before, after });
            }
        }
        Ok(Self { tool, plan, edits })
    }

    pub(super) fn will_be_set_up(&self) -> bool {
        !self.plan.files.is_empty()
    }
}

/// Fails if the administrator has edited the installed file at `path`, and the file still depends on the setup. imirror
/// never changes such a file, so the tool must stay set up. Otherwise the local proxy could be removed while the tool
/// still trusts its port, which any user could then take.
fn check_edited_file_can_be_left_behind(machine: &Machine, path: &str) -> Result<()> {
    if !machine.has_non_imirror_file(path) {
        return Ok(());
    }
    ensure!(
        split_path(path).0 != PROXY_DEPENDENT_SETTINGS_DIRECTORY,
        "{path} has been edited, but is read only while the local proxy is installed. Move your settings to another \
         file, and delete this file"
    );
    let names_proxy = |line: &str| line.split('#').next().is_some_and(|setting| setting.contains(PROXY_ADDRESS));
    ensure!(
        !machine.read_lossy(path).unwrap_or_default().lines().any(names_proxy),
        "{path} has been edited and still refers to the local proxy. Remove the entries for {PROXY_ADDRESS} from this \
         file, or delete the file"
    );
    Ok(())
}

/// The file changes that one setup or undo run makes for tools such as podman and pip, and the files that imirror has
/// installed for each tool afterwards.
#[derive(Default)]
pub(super) struct FileChangeSet {
    /// The changes, ordered so that no setting ever refers to a missing file: imirror's files are written, then other
    /// files are edited, and then obsolete files are deleted.
    pub(super) changes: Vec<FileChange>,
    /// The paths of the files that each tool has after the changes, including shared files such as the systemd units.
    pub(super) files: BTreeMap<&'static str, BTreeSet<String>>,
}

impl FileChangeSet {
    pub(super) fn new(machine: &Machine, inventory: &InstalledFiles, targets: &[ToolWithPlan]) -> Result<Self> {
        let mut desired_files: OwnedFiles = targets.iter().flat_map(|target| target.plan.files.clone()).collect();
        // Keep the files that all tools share, such as the systemd units, if this run changes no tool.
        let keeps_shared_files = targets.is_empty();
        // Returns the paths of the files that imirror installs for one tool, without shared files such as the systemd
        // units. Returns `None` if the tool is not set up after this run.
        let own_paths = |name: &str| -> Option<Vec<&str>> {
            match targets.iter().find(|target| target.tool.name() == name) {
                Some(target) => target.will_be_set_up().then(|| target.plan.files.keys().map(String::as_str).collect()),
                None => inventory.is_tool_set_up(name).then(|| {
                    inventory
                        .files_of_tool(name)
                        .filter(|path| keeps_shared_files || !units::is_shared_between_tools(path))
                        .collect()
                }),
            }
        };
        let remaining: Vec<_> =
            SUPPORTED_TOOLS.iter().filter_map(|tool| Some((*tool, own_paths(tool.name())?))).collect();
        let remaining_tools: Vec<_> = remaining.iter().map(|(tool, _)| *tool).collect();

        let mut change_set = Self::default();
        for (tool, paths) in remaining {
            let files = change_set.files.entry(tool.name()).or_default();
            files.extend(paths.iter().map(|path| (*path).to_owned()));
            if !keeps_shared_files {
                let shared = units::files_shared_between_tools(machine, &paths, &remaining_tools);
                files.extend(shared.keys().cloned());
                desired_files.extend(shared);
            }
        }
        for (path, content) in desired_files {
            change_set.add_owned_file_change(machine, path, Some(content))?;
        }
        change_set.changes.extend(targets.iter().flat_map(|target| target.edits.iter().cloned()));
        let installed_paths: BTreeSet<&str> =
            SUPPORTED_TOOLS.iter().flat_map(|tool| inventory.files_of_tool(tool.name())).collect();
        for path in installed_paths {
            if !change_set.files.values().any(|files| files.contains(path)) {
                change_set.add_owned_file_change(machine, path.to_owned(), None)?;
            }
        }
        change_set.changes.sort_by_key(|change| {
            let is_dependent = SUPPORTED_TOOLS.iter().any(|tool| tool.dependent_file() == Some(&change.path));
            if !is_dependent {
                Ordering::Equal
            } else if change.after.is_none() {
                Ordering::Less
            } else {
                Ordering::Greater
            }
        });
        Ok(change_set)
    }

    /// Adds the changes that turn the list of installed files from `before` into `after`, with the files of this set.
    /// The list gains its new lines first and loses its old ones last, so that an undo finds every file after a crash.
    pub(super) fn add_file_list_changes(
        &mut self,
        machine: &Machine,
        before: &InstalledFiles,
        mut after: InstalledFiles,
    ) {
        for directory in self.changes.iter().flat_map(|change| machine.missing_directories(&change.path)) {
            after.add_created_directory(directory);
        }
        let mut during = after.clone();
        for name in SUPPORTED_TOOLS.iter().map(|tool| tool.name()) {
            after.set_files_of_tool(name, self.files.get(name).into_iter().flatten().map(String::as_str));
            during.set_files_of_tool(name, before.files_of_tool(name).chain(after.files_of_tool(name)));
        }
        let change = |old: &InstalledFiles, new: &InstalledFiles| {
            let [before, after] = [old, new].map(|list| Some(FileOrSymlink::file(list.to_string())));
            (old != new).then(|| FileChange { path: FILE_LIST_PATH.to_owned(), before, after })
        };
        self.changes.splice(..0, change(before, &during));
        self.changes.extend(change(&during, &after));
    }

    /// Adds a change to a file that imirror owns, unless the file already has the content `after` or somebody has
    /// replaced it with their own file.
    fn add_owned_file_change(&mut self, machine: &Machine, path: String, after: Option<FileOrSymlink>) -> Result<()> {
        if !machine.has_non_imirror_file(&path) {
            let before = machine.read_file_or_symlink(&path)?;
            if before != after {
                self.changes.push(FileChange { path, before, after });
            }
        }
        Ok(())
    }

    /// Returns whether `change` is made for the tool in `target`, and possibly for other tools too.
    pub(super) fn is_change_for_tool(
        &self,
        change: &FileChange,
        target: &ToolWithPlan,
        inventory: &InstalledFiles,
    ) -> bool {
        let name = target.tool.name();
        self.files.get(name).is_some_and(|files| files.contains(&change.path))
            || inventory.files_of_tool(name).any(|path| path == change.path)
            || target.edits.iter().any(|edit| edit.path == change.path)
    }
}
