//! Finds files in the caches and logs of all nodes, for `imirror list`, `imirror why` and `imirror lookup`, and for the
//! same views in the web UI.
//!
//! `family/display_name.rs` derives readable package and image names from URLs. `family/name_pattern.rs` matches URLs
//! against the name that the user has typed. `why/local.rs` and `proxy/src/privacy.rs` decide which requests a visitor can
//! see.

mod list;
mod lookup;
mod scan;
mod sizes;
mod user_input;
mod why;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::config;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_fetch::{ActiveDownloads, NodeHandles};
use imirror_proxy::Proxy;
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_telemetry::status::Audience;
use imirror_upstream::HostLimits;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use list::RecentIndexScans;
use sizes::SizeScan;

/// The maximum number of searches that the visitors of one node can run at the same time. An operator's search
/// therefore waits for only a few others.
const VISITOR_SEARCHES_MAX: usize = 2;

/// How long a visitor's search waits for the searches of other visitors.
const VISITOR_WAIT_MAX: Duration = Duration::from_secs(30);

/// Runs the searches of this node's users, and this node's part of the searches on its peers.
pub(crate) struct FileSearch {
    proxy: Proxy,
    name: String,
    freshness: config::Freshness,
    store: Store,
    host_limits: Arc<HostLimits>,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    clock: Clock,
    telemetry: Arc<Telemetry>,
    /// The address on which this node serves clients.
    listen: SocketAddr,
    recent_scans: RecentIndexScans,
    latest_size_scan: Arc<Mutex<Option<SizeScan>>>,
    /// Ensures that only one `imirror why` search runs at a time.
    why_scan: Arc<Mutex<()>>,
    visitor_searches: Semaphore,
}

impl FileSearch {
    pub(crate) fn new(node: &NodeHandles, proxy: Proxy, listen: SocketAddr) -> Self {
        Self {
            proxy,
            name: node.options.name.clone(),
            freshness: node.options.freshness.clone(),
            store: node.store.clone(),
            host_limits: node.upstream.host_limits.clone(),
            site: node.site.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            clock: node.clock.clone(),
            telemetry: node.telemetry.clone(),
            listen,
            recent_scans: RecentIndexScans::default(),
            latest_size_scan: Arc::default(),
            why_scan: Arc::default(),
            visitor_searches: Semaphore::new(VISITOR_SEARCHES_MAX),
        }
    }

    /// Waits until a search of the whole site may start. The search must hold the returned permit until it ends.
    async fn wait_for_turn(&self, audience: Audience) -> Result<Option<SemaphorePermit<'_>>, Fault> {
        if audience == Audience::Operator {
            return Ok(None);
        }
        let detail = format!("the node has reached its limit of {VISITOR_SEARCHES_MAX} searches. Try again later");
        let permit = tokio::time::timeout(VISITOR_WAIT_MAX, self.visitor_searches.acquire()).await;
        permit.map(Result::ok).map_err(|_| Fault::new(Cause::Limit { detail: detail.into() }))
    }
}
