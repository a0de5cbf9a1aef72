//! Saves package popularity and client statistics across restarts, in two files that are written along with the traffic
//! history. If the files are lost, both statistics just start again from zero.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Components;
use crate::os::tasks;

/// The maximum size of either file, in bytes. A larger file is ignored.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

impl Components {
    fn names_file(&self) -> PathBuf {
        self.config.state_dir.join("names")
    }

    fn clients_file(&self) -> PathBuf {
        self.config.state_dir.join("clients")
    }

    /// Restores the package popularity and the client statistics that an earlier run saved.
    pub(super) async fn restore_statistics(&self) {
        let (names, clients) = (self.names_file(), self.clients_file());
        let recalled = tasks::run_blocking("recall names", move || {
            let names =
                read_state_file(&names).and_then(|bytes| postcard::from_bytes::<Vec<(String, u32)>>(&bytes).ok());
            let clients = read_state_file(&clients).and_then(|bytes| serde_json::from_slice(&bytes).ok());
            (names, clients)
        });
        let Ok((names, clients)) = recalled.await else { return };
        self.site.restore_names(names.unwrap_or_default());
        self.telemetry.restore_clients(clients.unwrap_or_default());
    }

    pub(super) async fn save_statistics(self: &Arc<Self>) {
        let (names_file, names) = (self.names_file(), self.site.local_name_counts());
        let (clients_file, clients) = (self.clients_file(), self.telemetry.clients());
        let write = move || {
            replace_state_file(&names_file, &postcard::to_allocvec(&names).map_err(io::Error::other)?)?;
            replace_state_file(&clients_file, &serde_json::to_vec(&clients)?)
        };
        if let Ok(Err(error)) = tasks::run_blocking("write names", write).await {
            tracing::warn!(%error, "cannot save the package and client statistics");
        }
    }
}

fn read_state_file(file: &Path) -> Option<Vec<u8>> {
    fs::metadata(file).is_ok_and(|file| file.len() <= FILE_BYTES_MAX).then(|| fs::read(file).ok())?
}

fn replace_state_file(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, bytes)?;
    fs::rename(new, file)
}
