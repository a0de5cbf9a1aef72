//! Fetches content from a peer, or else from upstream. `miss.rs` has the stages of a fetch, and `download/` transfers
//! the bytes. Concurrent requests for the same content share one fetch and one [`Download`]. The node owns both, so one
//! client cannot slow or cancel them for another client.
//!
//! This module does not track which metadata version each client has. It returns a new version of top-level metadata
//! (`InRelease`, `repomd.xml`) as `SourceOutcome::NewTopLevel`, and the caller decides when to serve it.

mod attempts;
mod concurrent_versions;
mod copies;
mod delayed_updates;
mod download;
mod first_byte;
mod for_peers;
mod integrity;
mod joining;
mod known_version;
mod late_peers;
mod latest_copy;
mod metadata_mirror;
mod mirror_order;
mod mirror_race;
mod mirrors;
mod mismatches;
mod miss;
mod offer;
mod outcome;
mod peers;
mod pending;
mod prefetch;
mod purge;
mod request;
mod response;
mod revalidation;
mod rfc9111;
mod silence;
mod start;
mod stored;
#[cfg(test)]
pub(crate) mod tests;
mod version_search;
mod zchunk;
mod zones;

use std::path::Path;
use std::sync::Arc;

use quick_cache::sync::Cache;

use crate::cluster::site::Site;
use crate::config;
use crate::content::{KeyHash, Url};
use crate::family::{ExpectedContent, classify_url};
use crate::fault::Fault;
use crate::mirror_lists::MirrorListRefresher;
use crate::os::clock::Clock;
use crate::repository::{ExpectedChecksum, KnownRepositories, MetadataGenerations, ResolvedUrl, root};
use crate::rules::copies::FreshnessPolicy;
use crate::rules::hops::NodeHeaderIdentity;
use crate::store::Store;
use crate::telemetry::Telemetry;
use crate::upstream::UpstreamClient;

pub(crate) use copies::{UsableCopy, facts_of_entry};
pub(crate) use delayed_updates::{DelayedUpdates, UpdateDelayReason};
pub(crate) use download::is_caching_failure;
pub use download::{
    ActiveDownloads, Destination, Download, DownloadOptions, DownloadParameters, DownloadReader, DownloadSource,
    OpenedDownload, PeerReader, PrefetchThrottle, RELAY_PIECE_BYTES, RelayFailure, Sources, WITHHELD_TAIL_BYTES,
};
pub use for_peers::ContentForPeer;
pub(crate) use mirrors::{default_request_headers, read_small_response};
pub(crate) use mismatches::{ChecksumMismatches, FileMismatch};
pub(crate) use offer::AcceptedOffer;
pub(crate) use outcome::{BufferedResponse, FetchOutcome, MetadataSource, NewTopLevelMetadata, SourceOutcome};
pub(crate) use pending::SharedFetchKey;
pub(crate) use prefetch::{copy_into_cache, write_and_commit};
pub(crate) use request::{CachingPolicy, FetchRequest};
pub(crate) use rfc9111::{Rfc9111FetchState, Rfc9111Outcome};
pub(crate) use stored::{head_with_merged_etags, matches_digest};
pub(crate) use version_search::{FoundVersion, VersionRank, VersionSearch};

use download::{DownloadEngine, EngineOptions};
use integrity::IntegrityRecords;
use pending::PendingFetches;
use rfc9111::UNSHAREABLE_URLS_MAX;
use silence::SilenceLimits;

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
    /// Whether peers are trusted. If not, the node takes only content with a known digest from them.
    pub trusts_peers: bool,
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

    pub(crate) fn freshness_policy_for(&self, url: &Url) -> FreshnessPolicy {
        let config::Freshness { metadata, package, .. } = self.freshness;
        FreshnessPolicy { metadata, package, keep_fresh: self.repos.keep_fresh_for_url(url) }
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
    /// Without a refresher, the mirror lists in `options.repos` are used as they are.
    pub mirror_lists: Option<Arc<MirrorListRefresher>>,
    pub(crate) hops: NodeHeaderIdentity,
    /// The files for which the node still serves the cached version although upstream has a different version, for
    /// example because a mirror is still synchronising.
    pub(crate) delayed_updates: DelayedUpdates,
    pub(crate) checksum_mismatches: Arc<ChecksumMismatches>,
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
        let downloads = ActiveDownloads::default();
        let delayed_updates = DelayedUpdates::new();
        let checksum_mismatches = Arc::new(ChecksumMismatches::new());
        Ok(Self {
            options,
            store,
            upstreams,
            site,
            telemetry,
            clock,
            downloads,
            mirror_lists: None,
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
    engine: Arc<DownloadEngine>,
    pending: PendingFetches<FetchOutcome>,
    pending_rfc9111: PendingFetches<Rfc9111Outcome>,
    silence_limits: SilenceLimits,
    integrity_records: IntegrityRecords,
}

impl Fetcher {
    /// Returns the components that handle requests, such as the store and the upstream HTTP client.
    pub fn components(&self) -> &SharedComponents {
        &self.0.components
    }

    pub fn new(components: SharedComponents) -> Self {
        let SharedComponents { options, store, upstreams, site, telemetry, clock, downloads, .. } = &components;
        store.set_bytes_used_by_other_modules(options.generations.disk_usage_bytes());
        let mismatches = components.checksum_mismatches.clone();
        let engine = DownloadEngine::new(
            store.clone(),
            upstreams.clone(),
            site.clone(),
            telemetry.clone(),
            clock.clone(),
            downloads.clone(),
            EngineOptions {
                replication_rate: options.copy_rate,
                trusts_peers: options.trusts_peers,
                has_digest_failed: Box::new(move |digest| mismatches.has_digest_failed(digest)),
            },
        );
        Self(Arc::new(FetcherInner {
            components,
            unshareable_keys: Cache::new(UNSHAREABLE_URLS_MAX),
            rfc9111_lock: tokio::sync::Mutex::default(),
            engine,
            pending: PendingFetches::default(),
            pending_rfc9111: PendingFetches::default(),
            integrity_records: IntegrityRecords::default(),
            silence_limits: SilenceLimits::new(),
        }))
    }
}
