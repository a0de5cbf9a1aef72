//! Loads the package index that lists a requested package, for the cases in which the node needs the package's digest.
//! A client never requests an index if its own copy is current or is updated with patches.
//!
//! Without the digest, each request for a cached package costs a revalidation, which cannot expose damage. An index can
//! be far larger than the packages, so the node spends on it only what those packages have saved the uplink.

mod imported;
mod patches;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::tasks;
use imirror_cluster::site::Site;
use imirror_content::family::{ContentClass, classify_url, index_identity, package_name_with_arch};
use imirror_content::repository::{ListedFile, MetadataGenerations};
use imirror_content::{Digest, Url};
use imirror_fetch::{ActiveDownloads, FetchComponents, NodeHandles, PeerFetcher, StoredCopies};
use imirror_protocol::download::timeouts;
use imirror_store::Store;
use quick_cache::sync::Cache;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::clients::RepeatedRequests;
use crate::fetcher::MetadataFetcher;
use crate::refreshes::ClientRefreshes;
use crate::{ClientConnection, WaitingRequest};

pub use imported::imported_package_url;

/// How long a package index that could not be loaded is not tried again.
const INDEX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// An index of up to this size costs about as much time as a revalidation, and is loaded at once.
const SMALL_INDEX_BYTES_MAX: u64 = 96 * 1024;

/// Maximum number of indexes that one request examines.
const INDEXES_PER_REQUEST_MAX: usize = 64;

/// Maximum number of suites of one repository whose top-level metadata one request revalidates.
const SUITES_PER_REQUEST_MAX: usize = 8;

const REMEMBERED_INDEX_ATTEMPTS_MAX: usize = 1024;

/// Why the node loads the index of a package. The numbers are the size of its cached copy, or zero if only a peer has one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IndexDemand {
    /// The request needs the digest.
    Required,
    /// The same address has requested the cached package before. A package manager keeps what it downloads, so it may
    /// have rejected the file.
    Repeated(u64),
    /// The request is about to save the uplink a download, with a cached copy that the digest would verify.
    Earned(u64),
}

#[derive(Default)]
struct LastAttempt {
    /// The digest of the file that the node last tried to load, and the time of that attempt.
    tried: Option<(Digest, Timestamp)>,
    /// The bytes that unverified packages have saved the uplink since then.
    saved_bytes: u64,
}

impl LastAttempt {
    /// Records an attempt to load `index` and returns true, unless the same file has been tried recently.
    fn begin_if_due(&mut self, index: &ListedFile, now: Timestamp) -> bool {
        let digest = &index.checksum.digest;
        let is_due = self.tried.as_ref().is_none_or(|(last, at)| last != digest || now.since(*at) >= INDEX_RETRY_DELAY);
        if is_due {
            *self = Self { tried: Some((digest.clone(), now)), saved_bytes: 0 };
        }
        is_due
    }

    /// Adds `demand` to that of earlier requests, and returns whether they justify the download of `index`.
    fn is_justified(&mut self, index: &ListedFile, demand: IndexDemand) -> bool {
        let IndexDemand::Earned(bytes) = demand else { return true };
        self.saved_bytes = self.saved_bytes.saturating_add(bytes);
        is_covered_by(index, self.saved_bytes)
    }
}

fn is_covered_by(index: &ListedFile, saved_bytes: u64) -> bool {
    index.checksum.size.is_some_and(|size| size <= saved_bytes.max(SMALL_INDEX_BYTES_MAX))
}

/// Downloads or patches the package indexes that no client requests.
pub(super) struct IndexLoader {
    store: Store,
    site: Site,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    clock: Clock,
    copies: Arc<StoredCopies>,
    peers: Arc<PeerFetcher>,
    metadata: Arc<MetadataFetcher>,
    refreshes: Arc<ClientRefreshes>,
    trusts_peers: bool,
    /// The last attempt to load or patch each package index, by its [`index_identity`]. The lock is held during an attempt,
    /// so that pipelined requests do not all parse the index, and do not download an index that is being patched.
    attempts: Cache<String, Arc<Mutex<LastAttempt>>>,
    /// The packages that each address has requested while their digests were unknown.
    unverified_requests: RepeatedRequests,
    /// Lets one package index be patched at a time, which bounds the memory for patches.
    patching_slot: Semaphore,
}

impl IndexLoader {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        metadata: Arc<MetadataFetcher>,
        refreshes: Arc<ClientRefreshes>,
    ) -> Arc<Self> {
        let NodeHandles { store, site, generations, downloads, clock, .. } = node.clone();
        let FetchComponents { copies, peers, .. } = fetch.clone();
        Arc::new(Self {
            store,
            site,
            generations,
            downloads,
            clock,
            copies,
            peers,
            metadata,
            refreshes,
            trusts_peers: node.options.trusts_peers,
            attempts: Cache::new(REMEMBERED_INDEX_ATTEMPTS_MAX),
            unverified_requests: RepeatedRequests::default(),
            patching_slot: Semaphore::new(1),
        })
    }

    fn last_attempt(&self, index: &ListedFile) -> Arc<Mutex<LastAttempt>> {
        let Ok(attempt) = self
            .attempts
            .get_or_insert_with(&index_identity(index.url.as_str()), || Ok::<_, Infallible>(Arc::default()));
        attempt
    }

    /// Loads the index of the package at `url` if no digest is known, and if one is needed or worth its cost. Returns
    /// whether the client may have rejected the site's copy, which an index that is still missing could verify.
    pub(super) async fn load_index_if_useful(self: &Arc<Self>, url: &Url, request: WaitingRequest<'_>) -> bool {
        let key = url.key_hash();
        let generations = &self.generations;
        if generations.current_checksum(url).is_some() {
            return false;
        }
        // No copy of an untrusted peer is accepted without a digest.
        if !self.trusts_peers && !self.site.has_no_peers() {
            self.load_index_that_lists(url, request, IndexDemand::Required).await;
            return false;
        }
        let repeating = request.client.filter(|client| self.unverified_requests.record(client.address(), key));
        // A client can repeat its request before the file that it has just received is committed.
        let _ = self.downloads.join_or_wait_for_commit(&key).await;
        let stored_bytes = self.store.lookup(key).await.unwrap_or_default().map(|entry| entry.size);
        let is_in_site = stored_bytes.is_some() || self.site.is_available_from_peers(&key);
        if !is_in_site || package_name_with_arch(url).is_none() {
            return false;
        }
        // A package that no known index lists may be newer than the node's top-level metadata.
        if !generations.is_listed_in_retained_metadata(url) {
            let top_levels = generations.top_level_urls_for_package(url);
            let confirm =
                |top_level| self.refreshes.confirm_top_level_metadata(top_level, ContentClass::Package, request);
            join_all(top_levels.iter().take(SUITES_PER_REQUEST_MAX).map(confirm)).await;
        }
        let demand = if repeating.is_some() { IndexDemand::Repeated } else { IndexDemand::Earned };
        self.load_index_that_lists(url, request, demand(stored_bytes.unwrap_or(0))).await;
        // The requests of a proxy come from many machines.
        repeating.is_some_and(|client| !client.is_proxied())
            && !generations.unparsed_indexes_for_package(url).is_empty()
    }

    /// Loads package indexes until one lists the package at `url`, unless its checksum is already known. A request that
    /// does not require the digest waits only for an index that is no larger than its package.
    async fn load_index_that_lists(self: &Arc<Self>, url: &Url, request: WaitingRequest<'_>, demand: IndexDemand) {
        let generations = &self.generations;
        if generations.listed_versions_after_parsing(url, &classify_url(url)).await.current.is_some() {
            return;
        }
        let Some(first) = generations.unparsed_indexes_for_package(url).into_iter().next() else { return };
        let is_awaited = match demand {
            IndexDemand::Required => true,
            IndexDemand::Repeated(bytes) | IndexDemand::Earned(bytes) => is_covered_by(&first, bytes),
        };

        let loading = self.clone().load_indexes_until_listed(url.clone(), request.client, demand, is_awaited);
        let loading = tasks::spawn("load indexes", loading);
        if is_awaited && timeout_at(request.deadline, loading).await.is_err() {
            tracing::debug!(%url, "continuing without a digest, because the package index has missed the deadline");
        }
    }

    /// Loads the package indexes that may list the package at `url`, until one of them does or is not justified.
    async fn load_indexes_until_listed(
        self: Arc<Self>,
        url: Url,
        client: Option<ClientConnection>,
        mut demand: IndexDemand,
        is_awaited: bool,
    ) {
        let generations = &self.generations;
        let mut examined = Vec::new();
        let unparsed = || generations.unparsed_indexes_for_package(&url);
        while let Some(index) = unparsed().into_iter().find(|index| !examined.contains(index))
            && examined.len() < INDEXES_PER_REQUEST_MAX
        {
            let attempt = self.last_attempt(&index);
            let attempt = if is_awaited { Ok(attempt.lock_owned().await) } else { attempt.try_lock_owned() };
            let Ok(mut attempt) = attempt else { return };
            if generations.current_checksum(&url).is_some() || !attempt.is_justified(&index, demand) {
                return;
            }
            if let Some(top_level) = generations.top_level_url_for_file(&index.url) {
                let request =
                    WaitingRequest { client, named_mirror: None, deadline: Instant::now() + timeouts::DEADLINE };
                self.refreshes.confirm_top_level_metadata(&top_level, ContentClass::Package, request).await;
            }
            // The index may have been patched or replaced in the meantime.
            if unparsed().contains(&index) && attempt.begin_if_due(&index, self.clock.now()) {
                self.load_index(&index, is_awaited).await;
                if let IndexDemand::Earned(_) = demand {
                    demand = IndexDemand::Earned(0);
                }
            }
            examined.push(index);
        }
    }

    /// Downloads and parses a package index. Unless a client is waiting, the download uses only spare bandwidth.
    async fn load_index(&self, index: &ListedFile, is_awaited: bool) {
        let mut fetch = self.metadata.fetch_for_listed_file(index, false);
        if !is_awaited {
            fetch.requester = fetch.requester.to_extra_work();
        }
        if let Some(entry) = self.metadata.find_or_download(&fetch).await {
            self.copies.parse_metadata_if_new(&fetch.url, &entry).await;
        }
    }
}
