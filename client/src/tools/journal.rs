//! Applies file changes so that they can be reverted. The journal is written before the first change and stays until
//! the setup script accepts the result. A failed test, Ctrl-C and the first run after a crash all restore from it.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::machine::{Content, Machine};
use super::units;

/// Only root can read the journal, because edited files can contain passwords.
pub(super) const JOURNAL_PATH: &str = "/usr/local/lib/imirror/journal";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct FileChange {
    pub(super) path: String,
    /// The content of the path before the change, or `None` if the path did not exist.
    pub(super) before: Option<Content>,
    pub(super) after: Option<Content>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Journal {
    changes: Vec<FileChange>,
    created_directories: Vec<String>,
}

/// Records the changes that are about to be made.
pub(super) fn write_journal(machine: &Machine, changes: Vec<FileChange>) -> Result<()> {
    let directories = changes.iter().flat_map(|change| machine.missing_directories(&change.path));
    let mut created_directories: Vec<String> = directories.map(str::to_owned).collect();
    created_directories.sort();
    created_directories.dedup();
    let text = serde_json::to_string(&Journal { changes, created_directories })?;
    machine.replace(JOURNAL_PATH, Some(&Content::File { text, mode: 0o600 }))
}

/// Reverts the changes in the journal, if there is one, and deletes it. The services are returned to their earlier
/// state too. A file that somebody else has changed in the meantime is kept.
pub(super) fn restore_from_journal(machine: &Machine) -> Result<()> {
    machine.remove_temporary_file(JOURNAL_PATH);
    let Some(text) = machine.read(JOURNAL_PATH)? else { return Ok(()) };
    let journal: Journal =
        serde_json::from_str(&text).with_context(|| format!("{JOURNAL_PATH} is damaged; delete it and try again"))?;
    let mut kept_texts = String::new();
    for change in journal.changes.iter().rev() {
        machine.remove_temporary_file(&change.path);
        // Do not delete a new file that a kept settings file still refers to. For example, OSTree fails if the mirror
        // list of a remote is missing.
        let is_still_needed = change.before.is_none() && kept_texts.contains(&change.path);
        if machine.content(&change.path).is_ok_and(|current| current == change.after) && !is_still_needed {
            machine.replace(&change.path, change.before.as_ref())?;
        } else {
            kept_texts += &machine.read_lossy(&change.path).unwrap_or_default();
        }
    }
    for directory in journal.created_directories.iter().rev() {
        machine.remove_directory_if_empty(directory);
    }
    if units::is_systemd_running(machine) {
        // Ignore errors from systemd, because only the files must be restored. A unit that does not start now may not
        // have been running before the setup either.
        let _ = units::apply_unit_changes(machine, &journal.changes);
    }
    machine.replace(JOURNAL_PATH, None)
}
