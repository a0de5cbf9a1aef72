//! Tracks which metadata each client has and which checksums that metadata lists, and decides when to serve the next
//! version. [`Fetcher`] does the downloading.
//!
//! A client that has fetched top-level metadata (`InRelease`, `repomd.xml`) goes on to request the files that this
//! exact version lists. The top-level metadata and those files form one snapshot of the repository. This module
//! identifies clients by connection and does not handle their HTTP requests.

mod checksums;
mod client_roots;
mod previous_node;
mod signatures;
mod switch;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::content::{Algorithm, Digest, Url};
use crate::family::classify;
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, Fetcher, PrefetchThrottle, Services};
use crate::os::tasks;
use crate::repository::{ListedFile, metalink, root};
use crate::rules::CacheDecision;
use crate::rules::packages::RequestDirectives;
use client_roots::{ClientGenerations, TopLevelRefreshes};
use previous_node::PreviousNodes;
use signatures::read_metadata_into_memory;

pub(crate) use checksums::{ChecksumDecision, ServedMetadata};
pub use client_roots::ClientConnection;
pub use previous_node::CHECKSUM_QUERY_PREFIX;
pub(crate) use previous_node::PreviousNodeChecksum;

/// Maximum number of top-level metadata files whose successful signature check is remembered.
const VERIFIED_SIGNATURES_MAX: usize = 4096;

/// How long a metalink request waits for upstream to revalidate the file that the metalink describes.
const METALINK_REVALIDATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of concurrent signature verification processes.
const CONCURRENT_SIGNATURE_CHECKS_MAX: usize = 2;

/// Gives each client a consistent view of a repository. Cheap to clone.
#[derive(Clone)]
pub struct Snapshots {
    pub fetcher: Fetcher,
    state: Arc<SnapshotsInner>,
}

struct SnapshotsInner {
    client_generations: ClientGenerations,
    previous_nodes: PreviousNodes,
    refreshes: TopLevelRefreshes,
    /// Content IDs of the top-level metadata whose signatures have been verified since the node started.
    trusted: Cache<[u8; 32], ()>,
    /// Limits concurrent signature verifications.
    verification_slots: Semaphore,
}

impl Snapshots {
    /// Returns the components that handle requests, such as the store and the upstream HTTP client.
    pub fn services(&self) -> &Services {
        self.fetcher.services()
    }

    pub fn new(fetcher: Fetcher) -> Self {
        let state = Arc::new(SnapshotsInner {
            client_generations: ClientGenerations::new(),
            previous_nodes: PreviousNodes::new(),
            refreshes: TopLevelRefreshes::new(),
            trusted: Cache::new(VERIFIED_SIGNATURES_MAX),
            verification_slots: Semaphore::new(CONCURRENT_SIGNATURE_CHECKS_MAX),
        });
        Self { fetcher, state }
    }

    /// Fetches a file. New top-level metadata is served only after the files that clients need from it are cached. Also
    /// returns whether the request joined another request's fetch.
    pub(crate) async fn fetch(&self, fetch: FetchRequest) -> (FetchOutcome, bool) {
        let (waiter, leader) = self.fetcher.join_or_register_fetch(&fetch);
        let snapshots = self.clone();
        let work = leader.map(|leader| {
            async move {
                if let Some(leader) = leader.finish_if_already_stored().await {
                    leader.finish(snapshots.fetch_without_joining(fetch).await);
                }
            }
            .boxed()
        });
        tasks::run_work_while_awaiting("fetch", work, waiter.wait_for_outcome()).await
    }

    /// Fetches a file without joining a concurrent fetch of the same key.
    async fn fetch_without_joining(&self, fetch: FetchRequest) -> FetchOutcome {
        let repo = self.services().options.repos.find_by_repomd_url(&fetch.url);
        match repo.and_then(|repo| repo.permitted_repomd_versions()) {
            Some(permitted) => self.fetch_version_permitted_by_metalink(fetch, &permitted).await,
            None => self.fetch_and_switch_generation(fetch).await,
        }
    }

    /// Revalidates top-level metadata if `directives` and its age require that. Returns `false` if upstream did not
    /// give a usable response.
    pub(crate) async fn revalidate_top_level(&self, top_level: &Url, directives: RequestDirectives) -> bool {
        let expected = classify(top_level).expected_content();
        let cached = self.services().find_stored(top_level, &expected).await;
        if self.services().cache_decision(&expected, cached.as_ref(), directives) == CacheDecision::Serve {
            return true;
        }
        let fetch = FetchRequest::new(self.services().options.repos.resolve(top_level), expected);
        // Some repositories send the same `Last-Modified` date for every version.
        let fetch = FetchRequest { cached, force_revalidate: directives.revalidate, trusts_dates: false, ..fetch };
        let fetched = self.fetch(fetch).await.0;
        if let FetchOutcome::Downloading(download) = &fetched {
            download.wait_for_completion().await;
        }
        !matches!(fetched, FetchOutcome::Failed(_) | FetchOutcome::Stale(_))
    }

    /// Returns the digest and size of the package or top-level metadata that clients currently get at `url`, for the
    /// node's own metalinks. Returns `None` if the version cannot be determined quickly.
    pub async fn metalink_version(&self, url: &Url) -> Option<metalink::RepomdVersion> {
        let expected = self.expected_content(url, &classify(url), None).await;
        if let Some(digest) = expected.digest() {
            return Some(metalink::RepomdVersion::new(digest, expected.size()));
        }
        let _ =
            timeout(METALINK_REVALIDATION_TIMEOUT, self.revalidate_top_level(url, RequestDirectives::default())).await;
        let stored = self
            .services()
            .find_stored(url, &expected)
            .await
            .filter(|_| root::locate_top_level_metadata(url).is_some())?;
        let digest = Digest::new(
            Algorithm::Sha256,
            &Sha256::digest(read_metadata_into_memory(&self.services().store, &stored).await.ok()?),
        )?;
        Some(metalink::RepomdVersion::new(&digest, Some(stored.size)))
    }

    /// Checks for newer top-level metadata, unless a node of the site has checked within `age`, and prefetches the new
    /// versions of the files that clients use.
    ///
    /// # Errors
    /// Fails if upstream is unreachable or does not send valid metadata. The cached version then stays in use.
    pub async fn refresh_top_level(
        &self,
        top_level: &Url,
        age: Duration,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let fetcher = &self.fetcher;
        let (key, expected) = fetcher.services().options.resolve_url(top_level, None);
        let cached = fetcher.services().find_stored(&key, &expected).await;
        let fetch =
            FetchRequest::for_prefetch(self.services().options.repos.resolve(top_level), expected, age, throttle);
        // Do not share this fetch with client requests, which may require a fresher result than `age` allows.
        match self.fetch_without_joining(FetchRequest { cached, ..fetch }).await {
            FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => return Err(fault),
            FetchOutcome::Downloading(download) => {
                if let Some(entry) = download.wait_until_stored().await {
                    fetcher.parse_metadata(&key, &entry).await;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Downloads and parses a package index that the top-level metadata lists.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Fetcher::prefetch`].
    pub async fn refresh_index(
        &self,
        package_index: &ListedFile,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let fetcher = &self.fetcher;
        let (key, expected) = fetcher.services().options.resolve_url(&package_index.url, Some(&package_index.checksum));
        // A copy on a peer is not enough, because this node has to parse the package index.
        if fetcher.services().find_stored(&key, &expected).await.is_none() {
            fetcher.prefetch(&package_index.url, Some(&package_index.checksum), throttle).await?;
        }
        if let Some(entry) = fetcher.services().find_stored(&key, &expected).await {
            fetcher.parse_metadata(&key, &entry).await;
        }
        Ok(())
    }
}
