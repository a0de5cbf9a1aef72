//! Keeps a download away from a node if `/etc/hosts` gives the origin another address than that node uses.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use imirror_common::url::{KeyHash, Url};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Proxy;
use super::deadline::DEADLINE;
use super::deliver::request_from_selected_node;
use super::failure::Failure;
use super::node_choice::SelectedNode;
use super::recent::RecentMap;
use crate::hosts_file::{HOSTS_FILE_PATH, addresses_in_hosts_file};

/// How long a comparison is reused while the hosts file is unchanged. The node's addresses can change too.
const COMPARISON_LIFETIME: Duration = Duration::from_secs(30);
const COMPARISONS_MAX: usize = 64;

/// The hosts file, and the recent results of comparing its entries with the addresses of a node.
pub(super) struct HostsFileComparisons {
    path: PathBuf,
    results: Mutex<RecentMap<(Instant, bool), COMPARISONS_MAX>>,
}

impl HostsFileComparisons {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, results: Mutex::default() }
    }
}

impl Proxy {
    /// Returns the node for a download from `url`, or the reason why the download bypasses the cache.
    pub(super) async fn node_for_download(&self, url: &Url) -> Result<SelectedNode, Failure> {
        let deadline = Instant::now() + DEADLINE;
        let node = self.nodes.node_for_origin(Some(url)).await.map_err(Failure::declined)?;
        self.check_node_resolves_alike(&node, url.host(), deadline).await?;
        Ok(node)
    }

    /// Fails if the hosts file has an address for `host` that `node` does not confirm by `deadline`. Without such an
    /// entry, no request is sent.
    pub(super) async fn check_node_resolves_alike(
        &self,
        node: &SelectedNode,
        host: &str,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let HostsFileComparisons { path, results } = &self.hosts_file;
        let version = path.metadata().ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
        let key = KeyHash::of(format!("{} {host} {version:?}", node.address()).as_bytes());
        let recent = results.lock().get(key).filter(|(time, _)| time.elapsed() < COMPARISON_LIFETIME);
        let is_alike = match recent {
            Some((_, is_alike)) => is_alike,
            None => {
                let is_alike = self.compare_with_node(node, host, deadline).await?;
                results.lock().insert(key, (Instant::now(), is_alike));
                is_alike
            }
        };
        is_alike.then_some(()).ok_or_else(|| {
            Failure::declined(&format!(
                "{HOSTS_FILE_PATH} has an address for {host}, and the node does not confirm that it uses the same one"
            ))
        })
    }

    async fn compare_with_node(&self, node: &SelectedNode, host: &str, deadline: Instant) -> Result<bool, Failure> {
        let path = self.hosts_file.path.clone();
        let name = host.to_owned();
        let addresses = tokio::task::spawn_blocking(move || addresses_in_hosts_file(&path, &name)).await;
        let addresses = addresses.map_err(|_| Failure::declined("cannot read /etc/hosts"))?;
        if addresses.is_empty() {
            return Ok(true);
        }
        let path = format!("/-/resolves/{host}?{}", addresses.join(","));
        // A timeout marks the node as failed, so it needs some time even if the search has used up the deadline.
        let timeout = deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
        let response = request_from_selected_node(self, node, &path, HeaderMap::new(), timeout).await?;
        response.body.discard().await;
        Ok(response.status == StatusCode::OK)
    }
}
