//! Saves package popularity and the statistics by client and by server across restarts, in files that are written along
//! with the traffic history. If a file is lost, its statistics just start again from zero.

use std::fs;
use std::io;
use std::path::Path;

use imirror_protocol::NodeId;
use serde::{Deserialize, Serialize};

use super::Components;
use crate::content::KeyHash;
use crate::os::tasks;
use crate::telemetry::status::ServerSavings;

/// The maximum size of a statistics file, in bytes. A larger file is ignored.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The names of the files in the state directory.
const PACKAGE_POPULARITY_FILE: &str = "names";
const CLIENTS_FILE: &str = "clients";
const SERVED_FILE: &str = "served";

/// The content of [`SERVED_FILE`].
#[derive(Serialize, Deserialize)]
struct ServedStatistics {
    /// The node that saved the file. A cloned machine gets a new identity and ignores `servers`, because the site
    /// already counts that traffic under the original node.
    node: NodeId,
    servers: Vec<ServerSavings>,
    /// The most recently requested object of each package.
    latest_objects: Vec<(String, KeyHash)>,
}

impl Components {
    /// Restores the statistics that an earlier run saved.
    pub(super) async fn restore_statistics(&self) {
        let dir = self.config.state_dir.clone();
        let recalled = tasks::run_blocking("read the statistics", move || {
            let read = |name: &str| read_state_file(&dir.join(name)).unwrap_or_default();
            let names = postcard::from_bytes(&read(PACKAGE_POPULARITY_FILE)).unwrap_or_default();
            let clients = serde_json::from_slice(&read(CLIENTS_FILE)).unwrap_or_default();
            (names, clients, serde_json::from_slice::<ServedStatistics>(&read(SERVED_FILE)).ok())
        });
        let Ok((names, clients, served)) = recalled.await else { return };
        self.site.restore_names(names);
        self.telemetry.restore_clients(clients);
        if let Some(served) = served.filter(|served| served.node == self.identity.node) {
            self.telemetry.restore_servers(served.servers);
            self.site.restore_latest_objects(served.latest_objects);
        }
    }

    pub(super) async fn save_statistics(&self) {
        let (dir, names, clients) =
            (self.config.state_dir.clone(), self.site.local_name_counts(), self.telemetry.clients());
        let served = ServedStatistics {
            node: self.identity.node,
            servers: self.telemetry.servers_of_all_runs(),
            latest_objects: self.site.latest_objects(),
        };
        let write = move || {
            replace_state_file(
                &dir.join(PACKAGE_POPULARITY_FILE),
                &postcard::to_allocvec(&names).map_err(io::Error::other)?,
            )?;
            replace_state_file(&dir.join(CLIENTS_FILE), &serde_json::to_vec(&clients)?)?;
            replace_state_file(&dir.join(SERVED_FILE), &serde_json::to_vec(&served)?)
        };
        if let Ok(Err(error)) = tasks::run_blocking("write the statistics", write).await {
            tracing::warn!(%error, "cannot save the package and client statistics");
        }
    }
}

pub(super) fn read_state_file(file: &Path) -> Option<Vec<u8>> {
    fs::metadata(file).is_ok_and(|file| file.len() <= FILE_BYTES_MAX).then(|| fs::read(file).ok())?
}

pub(super) fn replace_state_file(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, bytes)?;
    fs::rename(new, file)
}
