//! The list of files that the setup has installed for each tool. The setup script maintains the list from the `file`
//! lines that `imirror client setup` prints.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct InstalledFiles {
    files: BTreeMap<String, BTreeSet<String>>,
    directories: BTreeSet<String>,
}

impl InstalledFiles {
    /// Parses the setup script's list of installed files, whose lines have the form `TOOL PATH`. A path that ends with
    /// a slash is a directory that the setup created.
    pub(super) fn parse(text: &str) -> Self {
        let mut inventory = Self::default();
        for (tool, path) in text.lines().filter_map(|line| line.split_once(' ')) {
            match path.strip_suffix('/') {
                Some(directory) => inventory.directories.insert(directory.to_owned()),
                None => inventory.files.entry(tool.to_owned()).or_default().insert(path.to_owned()),
            };
        }
        inventory
    }

    pub(super) fn is_tool_set_up(&self, tool: &str) -> bool {
        self.files.contains_key(tool)
    }

    pub(super) fn files_of_tool(&self, tool: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.files.get(tool).into_iter().flatten().map(String::as_str)
    }

    pub(super) fn has_created_directory(&self, directory: &str) -> bool {
        self.directories.contains(directory)
    }
}
