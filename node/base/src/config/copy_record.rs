//! Records in the file of copied settings where they came from, and whether the copy has succeeded. The record is a
//! comment, so that earlier versions can read the file.

use serde::{Deserialize, Serialize};

const EXPLANATION: &str = "\
# Copied from another server of the site. \"imirror site copy-settings\" replaces this file.\n\
# To change a key, set it in any other configuration file.\n";
const RECORD_PREFIX: &str = "# Source: ";

/// The origin of a server's copied settings. Nodes exchange this as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyRecord {
    /// The address of the server that was asked, or an empty string if the join has named none.
    pub address: String,
    /// The name of that server, or an empty string if it has sent none.
    pub name: String,
    /// Whether the settings have been received. Repeating the join completes the copy.
    pub is_complete: bool,
}

impl CopyRecord {
    /// Returns the record in the file with the content `text`. The files of earlier versions have none.
    pub(super) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text.lines().find_map(|line| line.strip_prefix(RECORD_PREFIX))?).ok()
    }

    /// Returns the content of the file that has this record and the settings `toml`.
    pub fn file_content(&self, toml: &str) -> String {
        format!("{EXPLANATION}{RECORD_PREFIX}{}\n{toml}", serde_json::json!(self))
    }

    /// Returns whether a server was asked for the settings, but has not sent them.
    pub fn has_failed(&self) -> bool {
        !self.is_complete && !self.address.is_empty()
    }
}
