//! The settings, lower modules and tables from which the components that handle requests are built.

use std::collections::BTreeMap;
use std::sync::Arc;

use imirror_base::config::{self, AllowedDestination, FreshnessWindow, NonRepositoryContentPolicy};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_cluster::site::Site;
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::access::AccessRules;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_upstream::{ListenAddress, UpstreamComponents};

use super::pending::PendingFetches;
use super::{ActiveDownloads, ChecksumMismatches, DelayedUpdates, FetchOutcome};

/// Settings for fetching and serving content.
#[derive(Debug, Clone)]
pub struct FetchOptions {
    /// The node's name in the `Via` and `Cache-Status` headers.
    pub name: String,
    pub freshness: config::Freshness,
    /// Combined rate limit for replicating files from peers, in bytes per second. `None` means unlimited.
    pub copy_rate: Option<u64>,
    /// Whether peers are trusted. If not, the node takes only content with a known digest from them.
    pub trusts_peers: bool,
}

/// Exists only while a node is assembled. A constructor clones the handles that it needs, and nothing keeps the whole set.
#[derive(Clone)]
pub struct NodeHandles {
    pub options: FetchOptions,
    pub store: Store,
    pub upstream: UpstreamComponents,
    pub site: Site,
    /// The configured repositories and their mirrors.
    pub repos: Arc<KnownRepositories>,
    /// The parsed metadata of all repositories, in its current and earlier versions (generations).
    pub generations: Arc<MetadataGenerations>,
    pub telemetry: Arc<Telemetry>,
    pub clock: Clock,
    pub downloads: ActiveDownloads,
    pub(super) pending: PendingFetches<FetchOutcome>,
    pub checksum_mismatches: Arc<ChecksumMismatches>,
    pub delayed_updates: Arc<DelayedUpdates>,
    pub hops: Arc<NodeHeaderIdentity>,
}

impl NodeHandles {
    /// # Errors
    /// Fails if the node's name is not a valid header value.
    #[allow(clippy::too_many_arguments)] // Each argument has a type of its own.
    pub fn new(
        options: FetchOptions,
        store: Store,
        upstream: UpstreamComponents,
        site: Site,
        repos: Arc<KnownRepositories>,
        generations: Arc<MetadataGenerations>,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Self, Fault> {
        let hops = Arc::new(NodeHeaderIdentity::new(&options.name, &site.site_id().to_string())?);
        Ok(Self {
            options,
            store,
            upstream,
            site,
            repos,
            generations,
            telemetry,
            clock,
            downloads: ActiveDownloads::default(),
            pending: PendingFetches::default(),
            checksum_mismatches: Arc::new(ChecksumMismatches::new()),
            delayed_updates: Arc::new(DelayedUpdates::new()),
            hops,
        })
    }

    /// Returns the handles for a test or a benchmark. The node has no configured repositories, revalidates every file, and
    /// may connect to the private addresses in `allow`. Needs a Tokio runtime.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header value.
    pub fn for_tests(
        name: &str,
        store: Store,
        site: Site,
        clock: Clock,
        allow: Vec<AllowedDestination>,
    ) -> anyhow::Result<Self> {
        let config = config::Upstream {
            proxy: None,
            no_proxy: Vec::new(),
            allow,
            hosts: Vec::new(),
            uplink: true,
            through_peers: None,
            connections_per_host: 8,
            http2: true,
            rate_limit: None,
        };
        let listen_address = ListenAddress { port: 1, addresses: Vec::new() };
        let upstream =
            UpstreamComponents::start(&config, listen_address, clock.clone(), AccessRules::for_tests(), None);

        let freshness = config::Freshness {
            metadata: FreshnessWindow::Revalidate,
            package: FreshnessWindow::Revalidate,
            other: NonRepositoryContentPolicy::Pass,
            always_serve_stale: false,
        };
        let options = FetchOptions { name: name.into(), freshness, copy_rate: None, trusts_peers: true };
        let repos = Arc::new(KnownRepositories::new(&BTreeMap::new())?);
        Ok(Self::new(options, store, upstream, site, repos, Arc::default(), Telemetry::new(None), clock)?)
    }
}
