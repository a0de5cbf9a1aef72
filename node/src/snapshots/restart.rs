//! Keeps the record of which metadata each address has across a restart. A client can name a new mirror for each
//! package, and only that record then shows which cached package it needs.
//!
//! The file exists only while the node is stopped, so a crash cannot bring an outdated record back.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use super::RepositorySnapshots;
use crate::os::files::{Durability, FileMode, replace_file};
use crate::os::tasks;

const FILE_NAME: &str = "client-versions";

/// This is more than a full table needs.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

impl RepositorySnapshots {
    pub async fn save_client_versions(&self, state_dir: &Path) {
        let Ok(bytes) = postcard::to_stdvec(&self.0.client_generations.versions_by_address()) else { return };
        let path = state_dir.join(FILE_NAME);
        let save = move || replace_file(&path, &bytes, FileMode::Private, Durability::Unsynced);
        if let Ok(Err(error)) = tasks::run_blocking("save the clients' versions", save).await {
            tracing::warn!(%error, "cannot save which metadata the clients have");
        }
    }

    /// Loads and deletes the file. Without it, some cached packages may be downloaded again.
    pub async fn load_client_versions(&self, state_dir: &Path) {
        let path = state_dir.join(FILE_NAME);
        let take = move || {
            let mut bytes = Vec::new();
            File::open(&path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
            fs::remove_file(&path)?;
            io::Result::Ok(bytes)
        };
        if let Ok(Ok(bytes)) = tasks::run_blocking("load the clients' versions", take).await {
            self.0.client_generations.restore(postcard::from_bytes(&bytes).unwrap_or_default());
        }
    }
}
