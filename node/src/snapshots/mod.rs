//! Decides which version of a repository's metadata the node serves, and which checksums therefore apply to a request.
//! `fetch/` does the downloading.
//!
//! A client that has fetched top-level metadata (`InRelease`, `repomd.xml`) goes on to request the files that it lists.
//! The top-level metadata and those files form one snapshot of the repository. This module does not know which snapshot
//! a client has: where that matters, upstream decides. It does not handle HTTP requests.

mod checksums;
mod clients;
mod confirmations;
mod fallback;
mod imported;
mod index_loading;
mod metalinks;
mod package_signatures;
mod patches;
mod rechecks;
mod restart;
mod signatures;
mod switch;
mod withdrawal;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_protocol::download::timeouts;
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use crate::cluster::site::Site;
use crate::content::{Algorithm, Digest, KeyHash, Url};
use crate::family::classify_url;
use crate::fault::Fault;
use crate::fetch::{
    ActiveDownloads, ChecksumMismatches, DownloadStarter, FetchComponents, FetchOutcome, FetchPlanner, FetchRequest,
    Fetcher, FilePrefetcher, IntegrityChecker, MirrorClient, MirrorOrder, NodeHandles, PeerFetcher, PrefetchThrottle,
    ResponseEvaluator, SharedOutcome, SourceFetcher, StoredCopies, UsableCopy,
};
use crate::mirror_lists::MirrorListRefresher;
use crate::os::clock::Clock;
use crate::repository::{
    KnownRepositories, KnownRepository, ListedFile, MetadataGenerations, TRACKED_REPOSITORIES_MAX, metalink, root,
};
use crate::rules::FetchPurpose;
use crate::rules::hops::NodeHeaderIdentity;
use crate::rules::packages::RequestDirectives;
use crate::store::Store;
use crate::telemetry::Telemetry;
use crate::upstream::{HostHealth, UplinkChecks, UpstreamClient};
use clients::{ClientRefreshes, MetadataRevalidationLimiter};
use signatures::read_metadata_into_memory;

pub(crate) use checksums::{ChecksumMismatchDecision, ServedMetadata, WaitingRequest};
pub use clients::ClientConnection;
pub use imported::imported_package_url;
pub(crate) use signatures::SignatureOutcome;

/// Maximum number of top-level metadata files whose successful signature check is remembered.
const REMEMBERED_VALID_SIGNATURES_MAX: usize = 4096;

/// Maximum number of concurrent signature verification processes.
const CONCURRENT_SIGNATURE_CHECKS_MAX: usize = 2;

/// Keeps the metadata of repositories current, and derives the requirements of requests from it. Cheap to clone.
#[derive(Clone)]
pub struct RepositorySnapshots(Arc<RepositorySnapshotsInner>);

struct RepositorySnapshotsInner {
    trusts_peers: bool,
    store: Store,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    uplink_checks: Arc<UplinkChecks>,
    site: Site,
    repos: Arc<KnownRepositories>,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    checksum_mismatches: Arc<ChecksumMismatches>,
    hops: Arc<NodeHeaderIdentity>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    integrity: Arc<IntegrityChecker>,
    mirror_order: Arc<MirrorOrder>,
    starter: Arc<DownloadStarter>,
    peers: Arc<PeerFetcher>,
    mirror_client: Arc<MirrorClient>,
    evaluator: Arc<ResponseEvaluator>,
    source_fetcher: Arc<SourceFetcher>,
    fetcher: Arc<Fetcher>,
    file_prefetcher: Arc<FilePrefetcher>,
    /// Without a refresher, the mirror lists in `repos` are used as they are.
    mirror_lists: Option<Arc<MirrorListRefresher>>,

    refreshes: ClientRefreshes,
    revalidations: MetadataRevalidationLimiter,
    confirmations: confirmations::MirrorConfirmations,
    rechecks: rechecks::RecheckSchedule,
    index_load_attempts: index_loading::IndexLoadAttempts,
    unverified_requests: index_loading::UnverifiedRequests,
    /// Held while the top-level metadata with this key is switched to a downloaded version.
    switch_locks: Cache<KeyHash, Arc<Mutex<()>>>,
    /// The content hashes of the top-level metadata whose signatures have been verified since the node started.
    trusted: Cache<[u8; 32], ()>,
    /// Limits concurrent signature verifications.
    verification_slots: Semaphore,
    /// Lets one package index be patched at a time, which bounds the memory for patches.
    patching_slot: Semaphore,
}

impl RepositorySnapshots {
    pub fn new(node: &NodeHandles, fetch: &FetchComponents, mirror_lists: Option<Arc<MirrorListRefresher>>) -> Self {
        Self(Arc::new(RepositorySnapshotsInner {
            trusts_peers: node.options.trusts_peers,
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            upstreams: node.upstream.client.clone(),
            uplink_checks: node.upstream.uplink_checks.clone(),
            site: node.site.clone(),
            repos: node.repos.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            hops: node.hops.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
            planner: fetch.planner.clone(),
            copies: fetch.copies.clone(),
            integrity: fetch.integrity.clone(),
            mirror_order: fetch.mirror_order.clone(),
            starter: fetch.starter.clone(),
            peers: fetch.peers.clone(),
            mirror_client: fetch.mirror_client.clone(),
            evaluator: fetch.evaluator.clone(),
            source_fetcher: fetch.source_fetcher.clone(),
            fetcher: fetch.fetcher.clone(),
            file_prefetcher: fetch.file_prefetcher.clone(),
            mirror_lists,
            refreshes: ClientRefreshes::new(),
            revalidations: MetadataRevalidationLimiter::new(),
            confirmations: confirmations::MirrorConfirmations::default(),
            rechecks: rechecks::RecheckSchedule::new(),
            index_load_attempts: index_loading::IndexLoadAttempts::default(),
            unverified_requests: index_loading::UnverifiedRequests::new(),
            switch_locks: Cache::new(TRACKED_REPOSITORIES_MAX),
            trusted: Cache::new(REMEMBERED_VALID_SIGNATURES_MAX),
            verification_slots: Semaphore::new(CONCURRENT_SIGNATURE_CHECKS_MAX),
            patching_slot: Semaphore::new(1),
        }))
    }

    /// Fetches a file, and switches its repository to the next generation if the file is new top-level metadata.
    pub(crate) fn fetch(&self, fetch: FetchRequest) -> BoxFuture<'_, SharedOutcome> {
        let snapshots = self.clone();
        let work = move |request| {
            let snapshots = snapshots.clone();
            async move { snapshots.fetch_without_collapsing(request).await }.boxed()
        };
        // Boxing keeps the state of a miss out of the future of every request, which would have to be copied for hits.
        async move {
            let result = self.0.fetcher.share_fetch(&fetch, work).await;
            self.record_confirmation(&fetch, &result.outcome);
            result
        }
        .boxed()
    }

    /// Fetches a file without joining a concurrent fetch of the same key.
    async fn fetch_without_collapsing(&self, fetch: FetchRequest) -> FetchOutcome {
        if let Some(stated) = &fetch.stated_digest
            && let Some((lists, repo)) = self.mirror_list_of(&fetch.url)
        {
            fetch.requester.run_local_task(lists.refresh_for_client(&repo, Some(stated))).await;
        }
        let repo = self.0.repos.find_by_repomd_url(&fetch.url);
        if let Some(permitted) = repo.and_then(|repo| repo.repomd_versions_from_metalink()) {
            return self.fetch_repomd_listed_in_metalink(fetch, &permitted).await;
        }
        self.fetch_file_or_switch_metadata(fetch).await
    }

    /// Returns the repository of a `repomd.xml` that has a mirror list, with the list's refresher. A metalink names the
    /// valid versions of that file, so a revalidation finds nothing new unless the metalink is refreshed first.
    fn mirror_list_of(&self, top_level: &Url) -> Option<(&Arc<MirrorListRefresher>, Arc<KnownRepository>)> {
        self.0.mirror_lists.as_ref().zip(self.0.repos.find_by_repomd_url(top_level))
    }

    /// Revalidates top-level metadata if `directives` and its age require that. Returns `false` if upstream did not
    /// give a usable response.
    pub(crate) async fn revalidate_top_level_metadata(&self, top_level: &Url, directives: RequestDirectives) -> bool {
        self.revalidate_top_level_on_mirror_of(top_level, None, directives).await
    }

    /// Like [`Self::revalidate_top_level_metadata`], for a client that has requested the upstream URL `requested`.
    async fn revalidate_top_level_on_mirror_of(
        &self,
        top_level: &Url,
        requested: Option<&Url>,
        directives: RequestDirectives,
    ) -> bool {
        let needed = self.0.planner.requirement_for(top_level, classify_url(top_level).expected_content(), directives);
        let new_fetch = |needed| {
            let resolved = self.0.repos.resolve(top_level);
            self.0.planner.new_fetch_for(resolved, needed, FetchPurpose::Node).for_client_of(requested)
        };
        let needed = self.requirement_for_own_mirror(new_fetch(needed)).await;
        let cached = match self.0.copies.find_usable_copy(top_level, &needed).await {
            Some(UsableCopy { permit: Some(_), .. }) => return true,
            copy => copy.map(|copy| copy.entry),
        };
        if let Some((refresher, repo)) = self.mirror_list_of(top_level) {
            refresher.refresh_if_stale(&repo).await;
        }
        // Do not revalidate by date alone, because some repositories send the same `Last-Modified` date for every
        // version.
        let fetch = FetchRequest { cached, trusts_dates: false, ..new_fetch(needed) };
        let outcome = self.fetch(fetch).await.outcome;
        if let FetchOutcome::Downloading(download) = &outcome {
            // The caller may stop waiting, and must not take the old checksums for current then.
            let _replacement = self.0.generations.begin_replacement(top_level);
            download.wait_for_completion().await;
        }
        !matches!(outcome, FetchOutcome::Failed(_) | FetchOutcome::Stale(_))
    }

    /// Returns the digest and size of the package or top-level metadata that clients currently get at `url`, for
    /// inclusion in a metalink that this node generates. Returns `None` if the version cannot be determined quickly.
    pub async fn digest_and_size_for_metalink(&self, url: &Url) -> Option<metalink::RepomdVersion> {
        let needed = self.requirement(url, &classify_url(url), None, RequestDirectives::default()).await;
        if let Some(checksum) = needed.expected.checksum().or(needed.listed.current.as_ref()) {
            return Some(metalink::RepomdVersion::new(&checksum.digest, checksum.size));
        }
        let revalidated =
            timeout(timeouts::DEADLINE, self.revalidate_top_level_metadata(url, RequestDirectives::default())).await;
        let stored = self.0.copies.find_cached_entry(url, &needed.expected).await?;
        let is_top_level = root::locate_top_level_metadata(url).is_some();
        if !is_top_level {
            return None;
        }
        let fallback = if revalidated == Ok(false) { self.fallback_for_outage(url).await } else { None };
        let stored = fallback.unwrap_or(stored);
        let digest = Digest::new(
            Algorithm::Sha256,
            &Sha256::digest(read_metadata_into_memory(&self.0.store, &stored).await.ok()?),
        )?;
        Some(metalink::RepomdVersion::new(&digest, Some(stored.size)))
    }

    /// Checks for newer top-level metadata, unless a node of the site has checked within `age`, and prefetches the new
    /// versions of the files that clients use, apart from the package indexes.
    ///
    /// # Errors
    /// Fails if upstream is unreachable or does not send valid metadata. The cached version then stays in use.
    pub async fn prefetch_top_level_metadata(
        &self,
        top_level: &Url,
        age: Duration,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let (key, expected) = self.0.planner.cache_url_and_expected_content(top_level, None);
        let cached = self.0.copies.find_cached_entry(&key, &expected).await;
        if let Some((refresher, repo)) = self.mirror_list_of(&key) {
            refresher.refresh_now(&repo).await;
        }
        let fetch = self.0.planner.new_prefetch(self.0.repos.resolve(top_level), expected, age, throttle);
        // Do not share this fetch with client requests, which may require a fresher result than `age` allows.
        match self.fetch_without_collapsing(FetchRequest { cached: cached.clone(), ..fetch }).await {
            FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => return Err(fault),
            FetchOutcome::Downloading(download) => {
                if let Some(entry) = download.wait_until_stored().await {
                    self.0.copies.parse_metadata_if_new(&key, &entry).await;
                }
            }
            _ => {}
        }

        // The package indexes come last, so that an outage meanwhile is bridged with the previous, complete generation.
        let changes = cached.and_then(|previous| self.0.generations.files_changed_since(&key, &previous.object.0));
        for change in changes.into_iter().flatten().filter(|change| !change.is_package_index) {
            if self.was_requested_by_client(&change.old).await
                && let Err(fault) = self.prefetch_package_index(&change.new, throttle).await
            {
                tracing::info!(url = %change.new.url, %fault, "the prefetcher cannot get a file that new metadata lists");
            }
        }
        Ok(())
    }

    /// Returns whether a client has requested `file`. Such a file is cached under its URL or its `by-hash` URL, whereas
    /// the node's own downloads are cached only under their digests.
    async fn was_requested_by_client(&self, file: &ListedFile) -> bool {
        for url in [Some(&file.url), file.by_hash_url().as_ref()].into_iter().flatten() {
            let entry = self.0.store.lookup(url.key_hash()).await.unwrap_or_default();
            if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&file.checksum.digest)) {
                return true;
            }
        }
        false
    }

    /// Downloads and parses a package index that the top-level metadata lists.
    ///
    /// # Errors
    /// Fails if no source has the index, if it does not match its checksum, or if it cannot be cached.
    pub async fn prefetch_package_index(
        &self,
        package_index: &ListedFile,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let (key, expected) =
            self.0.planner.cache_url_and_expected_content(&package_index.url, Some(&package_index.checksum));
        // A copy on a peer is not enough, because this node has to parse the package index.
        if self.0.copies.find_cached_entry(&key, &expected).await.is_none() {
            self.0.file_prefetcher.prefetch(&package_index.url, Some(&package_index.checksum), throttle).await?;
        }
        if let Some(entry) = self.0.copies.find_cached_entry(&key, &expected).await {
            self.0.copies.parse_metadata_if_new(&key, &entry).await;
        }
        Ok(())
    }
}
