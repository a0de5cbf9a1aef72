//! The rollback journal, which records each file's content before the setup changes it. The journal is written before
//! the first change, and its deletion is the commit point of the whole setup. The files are restored from the
//! journal after a failed test, after Ctrl-C, and in the first run after a crash.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::inventory::FILE_LIST_PATH;
use super::machine::{FileChange, FileOrSymlink, Machine};
use super::units;

/// The file in which the setup saves the old and new content of each file that it changes. Only root can read it,
/// because edited files can contain passwords.
pub(super) const ROLLBACK_JOURNAL_PATH: &str = "/usr/local/lib/imirror/journal";

#[derive(Debug, Serialize, Deserialize)]
struct RollbackJournal {
    changes: Vec<FileChange>,
    created_directories: Vec<String>,
}

/// Saves `changes` in the rollback journal before they are made, so that a failed or interrupted setup can be reverted.
pub(super) fn write_rollback_journal(machine: &Machine, changes: Vec<FileChange>) -> Result<()> {
    let directories = changes.iter().flat_map(|change| machine.missing_directories(&change.path));
    let mut created_directories: Vec<String> = directories.map(str::to_owned).collect();
    created_directories.sort();
    created_directories.dedup();
    let text = serde_json::to_string(&RollbackJournal { changes, created_directories })?;
    machine.replace_or_delete(ROLLBACK_JOURNAL_PATH, Some(&FileOrSymlink::File { text, mode: 0o600 }))
}

/// Reverts the file changes of an unfinished setup that the rollback journal records, and deletes the journal.
/// imirror's systemd units are stopped or started to match the restored files. A file that somebody else has changed in
/// the meantime is kept.
pub(super) fn restore_from_journal(machine: &Machine) -> Result<()> {
    machine.remove_temporary_file(ROLLBACK_JOURNAL_PATH);
    let Some(text) = machine.read(ROLLBACK_JOURNAL_PATH)? else { return Ok(()) };
    let journal: RollbackJournal = serde_json::from_str(&text)
        .with_context(|| format!("{ROLLBACK_JOURNAL_PATH} is damaged; delete it and try again"))?;
    let mut kept_texts: Vec<String> = Vec::new();
    for (index, change) in journal.changes.iter().enumerate().rev() {
        machine.remove_temporary_file(&change.path);
        let has_content = |content| machine.read_file_or_symlink(&change.path).is_ok_and(|current| &current == content);
        let is_list = change.path == FILE_LIST_PATH;
        let is_still_needed = if is_list {
            // The first change lists the new files, and a later undo must find those that are kept.
            index == 0 && !kept_texts.is_empty()
        } else {
            // A settings file that somebody has edited since the setup is not restored, so do not delete a file that it
            // still refers to. For example, OSTree fails if the mirror list of a remote is missing.
            change.before.is_none() && kept_texts.iter().any(|text| text.contains(&change.path))
        };
        if has_content(&change.after) && !is_still_needed {
            machine.replace_or_delete(&change.path, change.before.as_ref())?;
        } else if !is_list && !has_content(&change.before) {
            kept_texts.push(machine.read_lossy(&change.path).unwrap_or_default());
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
    delete_journal(machine)
}

/// Makes the present state of the files permanent.
pub(super) fn delete_journal(machine: &Machine) -> Result<()> {
    machine.replace_or_delete(ROLLBACK_JOURNAL_PATH, None)
}
