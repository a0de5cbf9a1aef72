//! Fetches content from a peer, or else from upstream. Concurrent requests for the same content share one fetch
//! (`FetchRequest`) and one download ([`Download`]). The node owns the fetch and the download, so one client cannot
//! slow or cancel them for another client.
//!
//! This module does not track which metadata version each client has. It returns a new version of top-level metadata
//! (`InRelease`, `repomd.xml`) as `FetchOutcome::NewTopLevel`, and the caller decides when to serve it.

mod delayed_updates;
mod download;
mod mirrors;
mod mismatches;
mod own_sources;
mod peer_copy;
mod peers;
mod pending;
mod prefetch;
mod purge;
mod request;
mod response;
mod rfc9111;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod zones;

use std::path::Path;
use std::sync::Arc;

use quick_cache::sync::Cache;

use crate::cluster::site::Site;
use crate::config;
use crate::content::{KeyHash, Url};
use crate::family::{ExpectedContent, classify_url};
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::rate::RateLimiter;
use crate::os::workers::WorkerPool;
use crate::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations, ResolvedUrl, root};
use crate::rules::hops::NodeHeaderIdentity;
use crate::store::Store;
use crate::telemetry::Telemetry;
use crate::upstream::UpstreamClient;

pub(crate) use delayed_updates::{DelayedUpdates, UpdateDelayReason};
pub use download::active::{ActiveDownloads, ContentForPeer};
pub use download::reader::DownloadReader;
pub(crate) use download::reader::is_caching_failure;
pub use download::throttle::PrefetchThrottle;
pub use download::{Download, DownloadParameters, DownloadSource, WITHHELD_TAIL_BYTES};
pub(crate) use mirrors::{default_request_headers, read_small_response};
pub(crate) use mismatches::{ChecksumMismatches, FileMismatch};
pub(crate) use own_sources::FOREIGN_DOWNLOAD_TIMEOUT;
pub(crate) use prefetch::copy_into_cache;
pub(crate) use request::{
    BufferedResponse, CachingPolicy, FetchOutcome, FetchRequest, MetadataSource, NewTopLevelMetadata,
};
pub(crate) use rfc9111::Rfc9111FetchState;
pub(crate) use stored::{freshness_state, matches_digest, merge_etags_and_mark_revalidated};

use rfc9111::UNSHAREABLE_URLS_MAX;

/// Maximum number of threads that write small files to the cache. A file is small if its whole body arrived with the
/// response headers.
const CACHE_COMMIT_THREADS_MAX: usize = 16;

/// Settings for fetching and serving content.
#[derive(Debug, Clone)]
pub struct FetchOptions {
    /// The node's name in the `Via` and `Cache-Status` headers.
    pub name: String,
    pub freshness: config::Freshness,
    /// The configured repositories and their mirrors.
    pub repos: Arc<KnownRepositories>,
    /// The parsed metadata of all repositories, in its current and earlier versions (generations).
    pub generations: Arc<MetadataGenerations>,
    /// Combined rate limit for replicating files from peers, in bytes per second. `None` means unlimited.
    pub copy_rate: Option<u64>,
}

impl FetchOptions {
    /// Returns the URL under which `url` is cached, and the type and version of the content expected there. If
    /// `checksum` is given, the content must match it.
    pub fn cache_url_and_expected_content(
        &self,
        url: &Url,
        checksum: Option<&ExpectedChecksum>,
    ) -> (Url, ExpectedContent) {
        let ResolvedUrl { key, .. } = self.repos.resolve(url);
        let expected_from_url = classify_url(&key).expected_content();
        let expected =
            if let Some(checksum) = checksum { expected_from_url.with_checksum(checksum) } else { expected_from_url };
        (key, expected)
    }

    /// Returns `sources` followed by the other known mirrors of the same repository.
    pub(crate) fn append_known_mirrors(&self, url: &Url, mut sources: Vec<Url>) -> Vec<Url> {
        for other in self.generations.urls_on_other_mirrors(url) {
            if !sources.contains(&other) {
                sources.push(other);
            }
        }
        sources
    }

    /// Returns the keyring against which this top-level metadata must be verified, if one is configured.
    pub(crate) fn keyring_for(&self, top_level: &Url) -> Option<&Path> {
        let keyring = self.repos.keyring_for_url(top_level)?;
        root::locate_top_level_metadata(top_level)
            .is_some_and(|location| location.kind.lists_packages())
            .then_some(keyring)
    }
}

/// Handles to the parts of the node that all request handling shares, such as the cache, the upstream HTTP client and
/// the cluster.
pub struct SharedComponents {
    pub options: FetchOptions,
    pub store: Store,
    pub upstreams: UpstreamClient,
    pub site: Site,
    pub telemetry: Arc<Telemetry>,
    pub clock: Clock,
    pub downloads: ActiveDownloads,
    pub(crate) hops: NodeHeaderIdentity,
    /// The files for which the node still serves the cached version although upstream has a different version, for
    /// example because a mirror is still synchronising.
    pub(crate) delayed_updates: DelayedUpdates,
    pub(crate) checksum_mismatches: ChecksumMismatches,
}

impl SharedComponents {
    /// # Errors
    /// Fails if the node's name is not a valid header value.
    pub fn new(
        options: FetchOptions,
        store: Store,
        upstreams: UpstreamClient,
        site: Site,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Self, Fault> {
        let hops = NodeHeaderIdentity::new(&options.name, &site.site_id().to_string())?;
        let (downloads, delayed_updates) = (ActiveDownloads::default(), DelayedUpdates::new());
        let checksum_mismatches = ChecksumMismatches::new();
        Ok(Self {
            options,
            store,
            upstreams,
            site,
            telemetry,
            clock,
            downloads,
            hops,
            delayed_updates,
            checksum_mismatches,
        })
    }
}

/// Fetches content from peers and upstream into the cache. Cheap to clone.
#[derive(Clone)]
pub struct Fetcher(Arc<FetcherInner>);

struct FetcherInner {
    components: SharedComponents,
    /// Cache keys whose responses turned out not to be shareable between clients.
    unshareable_keys: Cache<KeyHash, ()>,
    /// Held while a response that is cached under RFC 9111 (not repository content) is added to or removed from the
    /// cache.
    rfc9111_lock: tokio::sync::Mutex<()>,
    /// Threads that write small files to disk once they are complete in memory.
    commit_pool: WorkerPool,
    replication_limiter: Arc<RateLimiter>,
}

impl Fetcher {
    /// Returns the components that handle requests, such as the store and the upstream HTTP client.
    pub fn components(&self) -> &SharedComponents {
        &self.0.components
    }

    pub fn new(components: SharedComponents) -> Self {
        let replication_limiter = Arc::new(RateLimiter::new(components.options.copy_rate));
        components.store.set_bytes_used_by_other_modules(components.options.generations.disk_usage_bytes());
        let (unshareable_keys, rfc9111_lock, commit_pool) =
            (Cache::new(UNSHAREABLE_URLS_MAX), Default::default(), WorkerPool::new(CACHE_COMMIT_THREADS_MAX));
        Self(Arc::new(FetcherInner { components, unshareable_keys, rfc9111_lock, commit_pool, replication_limiter }))
    }
}
