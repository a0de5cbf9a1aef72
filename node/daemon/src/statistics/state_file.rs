//! Reads the small files in which the node saves statistics and other state that it can afford to lose.

use std::fs;
use std::path::Path;

/// The maximum size of a state file, in bytes. A larger file is ignored.
const STATE_FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns the content of `file`, or `None` if the file is missing, unreadable or too large.
pub(super) fn read_state_file(file: &Path) -> Option<Vec<u8>> {
    fs::metadata(file).is_ok_and(|file| file.len() <= STATE_FILE_BYTES_MAX).then(|| fs::read(file).ok())?
}
