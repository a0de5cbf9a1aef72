//! The list of installed files, whose format `scripts/setup/file_list.sh` describes. The setup script writes the lines
//! of the package managers, and the binary those of the tools.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub(super) const FILE_LIST_PATH: &str = "/usr/local/lib/imirror/files";

/// The first word of the lines that belong to no single package manager or tool.
const SHARED_OWNER: &str = "-";

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct InstalledFiles {
    /// The rest of each line, by the line's first word. The script deletes its files in the reverse of this order.
    entries: BTreeMap<String, Vec<String>>,
    /// The directories that the setup has created, each with a final slash.
    directories: BTreeSet<String>,
}

impl InstalledFiles {
    pub(super) fn parse(text: &str) -> Self {
        let mut inventory = Self::default();
        for (owner, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
            if owner == SHARED_OWNER
                && let Some(directory) = rest.strip_suffix('/')
            {
                inventory.add_created_directory(directory);
            } else {
                inventory.entries.entry(owner.to_owned()).or_default().push(rest.to_owned());
            }
        }
        inventory
    }

    pub(super) fn is_tool_set_up(&self, tool: &str) -> bool {
        self.entries.contains_key(tool)
    }

    pub(super) fn files_of_tool(&self, tool: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.entries.get(tool).into_iter().flatten().map(String::as_str)
    }

    pub(super) fn set_files_of_tool<'a>(&mut self, tool: &str, paths: impl IntoIterator<Item = &'a str>) {
        let paths: BTreeSet<&str> = paths.into_iter().collect();
        self.entries.insert(tool.to_owned(), paths.into_iter().map(str::to_owned).collect());
        self.entries.retain(|_, lines| !lines.is_empty());
    }

    /// Returns `TOOL: REASON` if the tool is not set up because it failed its test during the last setup.
    pub(super) fn last_failure(&self, tool: &str) -> Option<&str> {
        self.entries.get(&format!("!{tool}"))?.first()?.strip_prefix("- ")
    }

    pub(super) fn set_last_failure(&mut self, tool: &str, reason: Option<&str>) {
        match reason {
            Some(reason) => self.entries.insert(format!("!{tool}"), vec![format!("- {tool}: {}", reason.trim_end())]),
            None => self.entries.remove(&format!("!{tool}")),
        };
    }

    pub(super) fn has_created_directory(&self, directory: &str) -> bool {
        self.directories.contains(&format!("{directory}/"))
    }

    pub(super) fn add_created_directory(&mut self, directory: &str) {
        self.directories.insert(format!("{directory}/"));
    }
}

/// Writes the lines in the same order as the script, so that a repeated setup changes nothing.
impl fmt::Display for InstalledFiles {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<_> = self.directories.iter().map(|directory| (SHARED_OWNER, directory)).collect();
        lines.extend(self.entries.iter().flat_map(|(owner, rests)| rests.iter().map(|rest| (owner.as_str(), rest))));
        lines.sort_by_key(|(owner, _)| *owner);
        lines.iter().try_for_each(|(owner, rest)| writeln!(formatter, "{owner} {rest}"))
    }
}
