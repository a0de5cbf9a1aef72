//! Computes the file changes that take the machine from its current state to the planned one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::inventory::InstalledFiles;
use super::journal::FileChange;
use super::machine::{Content, Machine};
use super::plan::{ForeignFileEdit, OwnedFiles, Plan};
use super::{TOOLS, Tool, units};

/// A tool, such as podman or pip, together with the planned changes to its settings. An empty plan removes the tool's
/// setup.
pub(super) struct PlannedTool {
    pub(super) tool: &'static dyn Tool,
    pub(super) plan: Plan,
    /// The changes to files that imirror does not own: the plan's edits, and the edits that revert an earlier setup.
    pub(super) edits: Vec<FileChange>,
}

impl PlannedTool {
    /// Fails if the keys of an earlier setup cannot be removed, or if a file cannot be read.
    pub(super) fn new(
        machine: &Machine,
        inventory: &InstalledFiles,
        tool: &'static dyn Tool,
        plan: Plan,
    ) -> Result<Self> {
        let reverts = if inventory.is_set_up(tool.name()) { tool.revert(machine)? } else { Vec::new() };
        // If the plan edits a file that is also reverted, only the plan's edit is applied.
        let by_path: BTreeMap<&str, &ForeignFileEdit> =
            reverts.iter().chain(&plan.edits).map(|edit| (edit.path.as_str(), edit)).collect();
        let mut edits = Vec::new();
        for edit in by_path.into_values() {
            let path = machine.resolve(&edit.path)?;
            let before = machine.content(&path)?;
            let mode = if let Some(Content::File { mode, .. }) = before { mode } else { 0o644 };
            let after = edit.text.clone().map(|text| Content::File { text, mode });
            if before != after {
                edits.push(FileChange { path, before, after });
            }
        }
        Ok(Self { tool, plan, edits })
    }

    pub(super) fn is_set_up(&self) -> bool {
        !self.plan.files.is_empty()
    }
}

/// The file changes for a set of tools, and the files that each tool has afterwards.
#[derive(Default)]
pub(super) struct ChangeSet {
    /// The changes, ordered so that no setting ever refers to a missing file: imirror's files are written, then other
    /// files are edited, and then obsolete files are deleted.
    pub(super) changes: Vec<FileChange>,
    /// The paths of the files that each tool has after the changes, including shared files such as the systemd units.
    pub(super) files: BTreeMap<&'static str, BTreeSet<String>>,
}

impl ChangeSet {
    pub(super) fn new(machine: &Machine, inventory: &InstalledFiles, targets: &[PlannedTool]) -> Result<Self> {
        let mut wanted: OwnedFiles = targets.iter().flat_map(|target| target.plan.files.clone()).collect();
        // Keep the installed shared files if this run changes no tool. Also keep the Python proxy of earlier releases
        // until a tool has been tested with the new local proxy.
        let keeps_shared_files = wanted.is_empty() && (targets.is_empty() || machine.exists(units::LEGACY_PROXY_PATH));
        // Returns the files that a tool needs apart from the shared ones, or `None` if it is not set up afterwards.
        let own_paths = |name: &str| -> Option<Vec<&str>> {
            match targets.iter().find(|target| target.tool.name() == name) {
                Some(target) => target.is_set_up().then(|| target.plan.files.keys().map(String::as_str).collect()),
                None => inventory.is_set_up(name).then(|| {
                    inventory
                        .files_of_tool(name)
                        .filter(|path| keeps_shared_files || !units::is_shared_file(path))
                        .collect()
                }),
            }
        };
        let remaining: Vec<_> = TOOLS.iter().filter_map(|tool| Some((*tool, own_paths(tool.name())?))).collect();
        let extra_addresses: Vec<&str> = remaining.iter().filter_map(|(tool, _)| tool.extra_address()).collect();

        let mut set = Self::default();
        for (tool, paths) in remaining {
            let files = set.files.entry(tool.name()).or_default();
            files.extend(paths.iter().map(|path| (*path).to_owned()));
            if !keeps_shared_files {
                let shared = units::shared_files(machine, &paths, &extra_addresses);
                files.extend(shared.keys().cloned());
                wanted.extend(shared);
            }
        }
        for (path, content) in wanted {
            set.add_owned_file_change(machine, path, Some(content))?;
        }
        set.changes.extend(targets.iter().flat_map(|target| target.edits.iter().cloned()));
        let listed: BTreeSet<&str> = TOOLS.iter().flat_map(|tool| inventory.files_of_tool(tool.name())).collect();
        for path in listed {
            if !set.files.values().any(|files| files.contains(path)) {
                set.add_owned_file_change(machine, path.to_owned(), None)?;
            }
        }
        Ok(set)
    }

    /// Adds a change to a file that imirror owns, unless the file already has the content `after` or somebody has
    /// replaced it with their own file.
    fn add_owned_file_change(&mut self, machine: &Machine, path: String, after: Option<Content>) -> Result<()> {
        if !machine.has_foreign_file(&path) {
            let before = machine.content(&path)?;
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
        target: &PlannedTool,
        inventory: &InstalledFiles,
    ) -> bool {
        let name = target.tool.name();
        self.files.get(name).is_some_and(|files| files.contains(&change.path))
            || inventory.files_of_tool(name).any(|path| path == change.path)
            || target.edits.iter().any(|edit| edit.path == change.path)
    }
}
