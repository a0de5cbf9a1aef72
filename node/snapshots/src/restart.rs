//! Keeps two records across a restart.
//!
//! * Which repositories each address uses. A client can name a new mirror for each package, and only that record then shows
//!   which cached package it needs.
//! * When the stale metadata of an unreachable host is last served, so that a restart does not begin a new period.
//!
//! The files exist only while the node is stopped, so a crash cannot bring an outdated record back.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_content::KeyHash;
use serde::Serialize;

use super::RepositorySnapshots;

const REPOSITORIES_FILE_NAME: &str = "client-versions";
const STALE_PERIOD_FILE_NAME: &str = "stale-period";

/// This is more than a full table needs.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// An address and the key of its top-level metadata. The last field is unused, and keeps the released file format.
type RepositoryRecord = (IpAddr, KeyHash, [u8; 32]);

impl RepositorySnapshots {
    pub async fn save_for_restart(&self, state_dir: &Path) {
        let records = self.refreshes.table.repositories_by_address().map(|(address, key)| (address, key, [0; 32]));
        save(state_dir.join(REPOSITORIES_FILE_NAME), records.collect::<Vec<RepositoryRecord>>()).await;
        if let Some(period) = self.host_health.stale_period() {
            save(state_dir.join(STALE_PERIOD_FILE_NAME), period).await;
        }
    }

    /// Loads and deletes the files. Without them, some cached packages may be downloaded again.
    pub async fn load_after_restart(&self, state_dir: &Path) {
        if let Some(bytes) = take(state_dir.join(REPOSITORIES_FILE_NAME)).await {
            for (address, key, _) in postcard::from_bytes::<Vec<RepositoryRecord>>(&bytes).unwrap_or_default() {
                self.refreshes.table.restore(address, key);
            }
        }
        if let Some(bytes) = take(state_dir.join(STALE_PERIOD_FILE_NAME)).await {
            self.host_health.restore_stale_period(postcard::from_bytes(&bytes).ok());
        }
    }
}

async fn save(path: PathBuf, record: impl Serialize) {
    let Ok(bytes) = postcard::to_vec(&record) else { return };
    let write = move || {
        if let Err(error) = replace_file(&path, &bytes, FileMode::Private, Durability::Unsynced) {
            tracing::warn!(%error, "cannot save {}", path.display());
        }
    };
    let _ = tasks::run_blocking("save a record for the next start", write).await;
}

/// Reads and deletes a file.
async fn take(path: PathBuf) -> Option<Vec<u8>> {
    let read = move || {
        let mut bytes = Vec::new();
        File::open(&path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        fs::remove_file(&path)?;
        io::Result::Ok(bytes)
    };
    tasks::run_blocking("load a record of the last run", read).await.ok()?.ok()
}
