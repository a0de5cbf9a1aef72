//! Fetches content from a peer, or else from upstream. Concurrent requests for the same content share one fetch
//! (`FetchRequest`) and one download ([`Download`]). The node owns the fetch and the download, so one client cannot
//! slow or cancel them for another client.
//!
//! This module does not track clients or their metadata. It returns a new version of top-level metadata as
//! `FetchOutcome::NewTopLevel`, and the caller decides when to serve it.

mod download;
mod downloads;
mod gaps;
mod hasher;
mod held_back;
mod mirrors;
mod multi_source;
mod offers;
mod own_sources;
mod peers;
mod pending;
mod prefetch;
mod pump;
mod purge;
mod reader;
mod relay;
mod request;
mod response;
mod selector;
mod shared;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod throttle;
mod transfer;
mod write_buffer;
mod zones;

use std::path::Path;
use std::sync::Arc;

use quick_cache::sync::Cache;

use crate::cluster::site::Site;
use crate::config;
use crate::content::{KeyHash, Url};
use crate::family::{ExpectedContent, classify};
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::rate::RateLimiter;
use crate::os::workers::WorkerPool;
use crate::repository::{ExpectedChecksum, Generations, KnownRepositories, ResolvedUrl, root};
use crate::rules::hops::Hops;
use crate::store::Store;
use crate::telemetry::Telemetry;
use crate::upstream::Upstreams;

pub use download::{Download, DownloadSource, HELD_BACK_BYTES, NewDownload};
pub use downloads::{Downloads, LocalContent};
pub(crate) use held_back::{HeldBackVersions, HoldBackReason};
pub(crate) use mirrors::{node_request_headers, read_small_response};
pub(crate) use prefetch::store_file;
pub use reader::DownloadReader;
pub(crate) use reader::is_store_failure;
pub(crate) use request::{CachingPolicy, FetchOutcome, FetchRequest, MetadataSource, NewTopLevel, SmallResponse};
pub(crate) use shared::OtherContent;
pub(crate) use stored::{freshness_state, matches_digest, merge_etags_and_revalidate};
pub use throttle::PrefetchThrottle;

use shared::UNSHAREABLE_URLS_MAX;

/// Maximum number of files for which the node remembers that upstream's content did not match the expected checksum. A
/// forgotten mismatch is detected again by the next download.
const CHECKSUM_MISMATCHES_MAX: usize = 4096;

/// Maximum number of threads that commit downloads whose whole body arrived with the response headers.
const COMMIT_THREADS_MAX: usize = 16;

/// Settings for fetching and serving content.
#[derive(Debug, Clone)]
pub struct FetchOptions {
    /// The node's name in the `Via` and `Cache-Status` headers.
    pub name: String,
    pub freshness: config::Freshness,
    /// The configured repositories and their mirrors, which are also used to replace damaged objects.
    pub repos: Arc<KnownRepositories>,
    /// The parsed metadata of all repositories, in its current and earlier versions (generations).
    pub generations: Arc<Generations>,
    /// Combined rate limit for replicating files from peers, in bytes per second. `None` means unlimited.
    pub copy_rate: Option<u64>,
}

impl FetchOptions {
    /// Returns the canonical form of `url` and the content expected there, taking `checksum` into account if it is
    /// given.
    pub fn resolve_url(&self, url: &Url, checksum: Option<&ExpectedChecksum>) -> (Url, ExpectedContent) {
        let ResolvedUrl { key, .. } = self.repos.resolve(url);
        let by_name = classify(&key).expected_content();
        let expected = if let Some(checksum) = checksum { by_name.with_checksum(checksum) } else { by_name };
        (key, expected)
    }

    /// Returns `sources` followed by the other known mirrors of the same repository.
    pub(crate) fn with_known_mirrors(&self, url: &Url, mut sources: Vec<Url>) -> Vec<Url> {
        for other in self.generations.urls_on_other_mirrors(url) {
            if !sources.contains(&other) {
                sources.push(other);
            }
        }
        sources
    }

    /// Returns the keyring against which this top-level metadata must be verified, if one is configured.
    pub(crate) fn keyring_for(&self, top_level: &Url) -> Option<&Path> {
        let keyring = self.repos.keyring_for(top_level)?;
        root::locate_top_level_metadata(top_level).is_some_and(|place| place.kind.lists_packages()).then_some(keyring)
    }
}

/// The services that are needed to handle a request. `Fetcher`, `Snapshots` and `Proxy` all have access to them.
pub struct Services {
    pub options: FetchOptions,
    pub store: Store,
    pub upstreams: Upstreams,
    pub site: Site,
    pub telemetry: Arc<Telemetry>,
    pub clock: Clock,
    pub downloads: Downloads,
    pub(crate) hops: Hops,
    /// The files whose version at upstream the node does not serve yet, for example because a mirror is still
    /// synchronising.
    pub(crate) held_back: HeldBackVersions,
    /// The cache keys for which upstream's last response did not match the expected checksum, which may mean that the
    /// checksum is outdated. The value is true if all mirrors have been tried.
    pub(crate) contradicted: Cache<KeyHash, bool>,
}

impl Services {
    /// # Errors
    /// Fails if the node's name is not a valid header value.
    pub fn new(
        options: FetchOptions,
        store: Store,
        upstreams: Upstreams,
        site: Site,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Self, Fault> {
        let hops = Hops::new(&options.name, &site.site_id().to_string())?;
        let (downloads, held_back) = (Downloads::default(), HeldBackVersions::new());
        let contradicted = Cache::new(CHECKSUM_MISMATCHES_MAX);
        Ok(Self { options, store, upstreams, site, telemetry, clock, downloads, hops, held_back, contradicted })
    }
}

/// Fetches content from peers and upstream into the cache. Cheap to clone.
#[derive(Clone)]
pub struct Fetcher(Arc<FetcherInner>);

struct FetcherInner {
    services: Services,
    /// Cache keys whose responses turned out not to be shareable between clients.
    unshared: Cache<KeyHash, ()>,
    /// Held while a response that is cached under RFC 9111 (not repository content) is added to or removed from the
    /// cache.
    rfc9111_lock: tokio::sync::Mutex<()>,
    /// Threads that write small files to disk once they are complete in memory.
    commits: WorkerPool,
    copies: Arc<RateLimiter>,
}

impl Fetcher {
    /// Returns the components that handle requests, such as the store and the upstream HTTP client.
    pub fn services(&self) -> &Services {
        &self.0.services
    }

    pub fn new(services: Services) -> Self {
        let copies = Arc::new(RateLimiter::new(services.options.copy_rate));
        services.store.set_bytes_used_by_other_modules(services.options.generations.size_bytes());
        let (unshared, rfc9111_lock, commit_pool) =
            (Cache::new(UNSHAREABLE_URLS_MAX), Default::default(), WorkerPool::new(COMMIT_THREADS_MAX));
        Self(Arc::new(FetcherInner { services, unshared, rfc9111_lock, commits: commit_pool, copies }))
    }
}
