//! Saves how often each package was requested, and the traffic by client and by upstream server, so that these
//! statistics survive a restart. If a file is lost, its statistics just start again from zero.

use std::io;

use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_content::KeyHash;
use imirror_protocol::NodeId;
use imirror_telemetry::RepositorySavings;
use imirror_telemetry::status::UpstreamServerTraffic;
use serde::{Deserialize, Serialize};

use super::SiteStatistics;
use super::state_file::read_state_file;

/// The names of the statistics files in the state directory.
const PACKAGE_POPULARITY_FILE: &str = "names";
const CLIENT_STATISTICS_FILE: &str = "clients";
const SERVER_STATISTICS_FILE: &str = "served";

/// The content of [`SERVER_STATISTICS_FILE`].
#[derive(Serialize, Deserialize)]
struct SavedServerStatistics {
    /// The node that saved the file. If the file was copied to a cloned machine, whose node has a new ID, the upstream
    /// traffic in `servers` is ignored, because the site already counts that traffic under the original node.
    node: NodeId,
    servers: Vec<UpstreamServerTraffic>,
    #[serde(default)]
    repositories: RepositorySavings,
    /// The name of each package, with the cache key of its most recently requested file.
    latest_objects: Vec<(String, KeyHash)>,
}

impl SiteStatistics {
    /// Restores the statistics that an earlier run saved.
    pub(super) async fn restore_usage_statistics(&self) {
        let dir = self.state_dir.clone();
        let read_task = tasks::run_blocking("load usage statistics", move || {
            let read = |name: &str| read_state_file(&dir.join(name)).unwrap_or_default();
            let request_counts = postcard::from_bytes(&read(PACKAGE_POPULARITY_FILE)).unwrap_or_default();
            let clients = serde_json::from_slice(&read(CLIENT_STATISTICS_FILE)).unwrap_or_default();
            (
                request_counts,
                clients,
                serde_json::from_slice::<SavedServerStatistics>(&read(SERVER_STATISTICS_FILE)).ok(),
            )
        });
        let Ok((request_counts, clients, server_statistics)) = read_task.await else { return };
        self.site.restore_package_request_counts(request_counts);
        self.telemetry.restore_client_statistics(clients);
        if let Some(server_statistics) = server_statistics.filter(|it| it.node == self.site.own_node_id()) {
            self.telemetry.restore_upstream_server_totals(server_statistics.servers);
            self.telemetry.restore_repository_savings(server_statistics.repositories);
            self.site.restore_last_requested_package_keys(server_statistics.latest_objects);
        }
        *self.saved_usage.lock().await = self.usage_fingerprint();
    }

    pub(super) async fn has_unsaved_usage(&self) -> bool {
        *self.saved_usage.lock().await != self.usage_fingerprint()
    }

    /// Returns a hash that changes with every request. It leaves out the popularity of packages, which decays by itself.
    fn usage_fingerprint(&self) -> Option<blake3::Hash> {
        let usage = (self.telemetry.all_client_statistics(), self.server_statistics());
        serde_json::to_vec(&usage).ok().map(|bytes| blake3::hash(&bytes))
    }

    fn server_statistics(&self) -> SavedServerStatistics {
        SavedServerStatistics {
            node: self.site.own_node_id(),
            servers: self.telemetry.all_time_server_totals(),
            repositories: self.telemetry.repository_savings(),
            latest_objects: self.site.last_requested_package_keys(),
        }
    }

    pub(super) async fn save_usage_statistics(&self) {
        let mut saved = self.saved_usage.lock().await;
        *saved = self.usage_fingerprint();
        let dir = self.state_dir.clone();
        let request_counts = self.site.local_package_request_counts();
        let clients = self.telemetry.all_client_statistics();
        let server_statistics = self.server_statistics();
        let write = move || {
            let save =
                |name, bytes: Vec<u8>| replace_file(&dir.join(name), &bytes, FileMode::Default, Durability::Synced);
            save(PACKAGE_POPULARITY_FILE, postcard::to_vec(&request_counts).map_err(io::Error::other)?)?;
            save(CLIENT_STATISTICS_FILE, serde_json::to_vec(&clients)?)?;
            save(SERVER_STATISTICS_FILE, serde_json::to_vec(&server_statistics)?)
        };
        if let Ok(Err(error)) = tasks::run_blocking("save usage statistics", write).await {
            *saved = None;
            tracing::warn!(%error, "cannot save the package and client statistics");
        }
    }
}
