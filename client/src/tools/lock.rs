//! The lock that keeps a refresh and the setup script from running at the same time.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use anyhow::{Context, Result};

/// Only root can open this file, because any user who can open a file can hold its lock. `lock` in
/// `scripts/setup/safety.sh` uses the same file.
const SETUP_LOCK_PATH: &str = "/run/.imirror-setup.lock";

/// Waits until no setup script is running, and returns the file whose lock keeps the next one waiting.
pub(super) fn acquire_setup_lock() -> Result<File> {
    let acquire = || loop {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(SETUP_LOCK_PATH)?;
        file.lock()?;
        // The setup script deletes the file before it releases the lock, and a deleted file excludes nobody.
        if file.metadata()?.nlink() > 0 {
            return std::io::Result::Ok(file);
        }
    };
    acquire().with_context(|| format!("cannot lock {SETUP_LOCK_PATH} to wait for a running imirror-setup"))
}
