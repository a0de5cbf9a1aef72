//! Finds the copy that a request for repository content gets: the stored file, a running download, or the result of a
//! fetch. These are the last two of the five stages that `lib.rs` lists.
//!
//! `rules/copies.rs` decides whether a copy may be served. This module chooses where to look, and has conditions of its
//! own: when to join a download, and to replace an error with a fallback.

mod by_path;
mod head;
mod outage;
mod page_claims;
mod unfinished;

use std::sync::Arc;

use http::header::RANGE;
use http::{Method, StatusCode};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::{MetadataGenerations, root};
use imirror_content::rules::copies::{CopyFacts, Permit, Requirement, UpstreamResult, after_revalidation, judge};
use imirror_content::rules::outcome::Outcome;
use imirror_fetch::{
    ActiveDownloads, CachingPolicy, ConcurrentVersions, DelayedUpdates, Download, FetchComponents, FetchOutcome,
    FetchPlanner, FetchRequest, MirrorClient, NodeHandles, PeerFetcher, SharedOutcome, StoredCopies, UsableCopy,
    facts_of_entry,
};
use imirror_snapshots::{RepositorySnapshots, SignatureOutcome};
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_upstream::{HostHealth, UpstreamComponents};

use super::pass::Forwarder;
use super::responder::outcome_of_download;
use super::{ClientConnection, ClientRequest, FastPathCache, ProxyResponse, Responder, StoredContent};

/// Finds or fetches a copy, and prepares the responses for the fast path.
pub(super) struct CopyFinder {
    store: Store,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    delayed_updates: Arc<DelayedUpdates>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    host_health: Arc<HostHealth>,
    planner: Arc<FetchPlanner>,
    copies: Arc<StoredCopies>,
    concurrent_versions: Arc<ConcurrentVersions>,
    peers: Arc<PeerFetcher>,
    mirror_client: Arc<MirrorClient>,
    snapshots: RepositorySnapshots,
    responder: Arc<Responder>,
    forwarder: Arc<Forwarder>,
    pub(super) fast_path: FastPathCache,
}

impl CopyFinder {
    pub(super) fn new(
        node: &NodeHandles,
        fetch: &FetchComponents,
        snapshots: RepositorySnapshots,
        responder: Arc<Responder>,
        forwarder: Arc<Forwarder>,
    ) -> Arc<Self> {
        let NodeHandles { store, generations, downloads, delayed_updates, telemetry, clock, .. } = node.clone();
        let UpstreamComponents { host_health, .. } = node.upstream.clone();
        let FetchComponents { planner, copies, concurrent_versions, peers, mirror_client, .. } = fetch.clone();
        Arc::new(Self {
            fast_path: FastPathCache::new(node, snapshots.refreshes.clone()),
            store,
            generations,
            downloads,
            delayed_updates,
            telemetry,
            clock,
            host_health,
            planner,
            copies,
            concurrent_versions,
            peers,
            mirror_client,
            snapshots,
            responder,
            forwarder,
        })
    }

    /// Like [`ClientRequest::to_fetch`], but bypasses the validators, the peers and any parent cache if damage is suspected.
    fn fetch_past_damaged_copies(&self, request: &ClientRequest, needed: &Requirement) -> FetchRequest {
        let fetch = request.to_fetch(&self.planner, needed);
        // During an outage, a peer's copy is better than none.
        let is_up = |source| self.host_health.known_outage_error(source).is_none();
        if needed.suspects_damage && request.method == Method::GET && request.sources.iter().any(is_up) {
            fetch.ignoring_validators()
        } else {
            fetch
        }
    }

    pub(super) async fn serve_most_likely_build(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Option<ProxyResponse> {
        let response = Box::pin(self.look_up_and_serve(request, &needed.fallback()?)).await.ok()?;
        (response.status != StatusCode::GATEWAY_TIMEOUT).then_some(response)
    }

    /// Serves a stored copy or a running download that satisfies the request. Otherwise continues with a fetch.
    pub(super) async fn look_up_and_serve(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Result<ProxyResponse, Fault> {
        if needed.directives.only_if_cached
            && let Some(stored) = self.open_fallback_metadata(request).await
            && let Some(permit) = judge(needed, facts_of_entry(&stored.entry)).permit()
        {
            return Ok(self.responder.respond_from_cache(request, stored, permit, Outcome::Stale));
        }
        let accepts_earlier_confirmation =
            !request.needs_new_confirmation || !needed.is_always_confirmed() || needed.directives.only_if_cached;
        if accepts_earlier_confirmation && let Some(response) = self.serve_open_object(request, needed) {
            return Ok(response);
        }
        let checked_at = self.store.entry_insertion_count();
        // This also waits until a finished download is stored, so that every request finds that copy below.
        let running = self.running_download(request, needed).await;
        let download = if accepts_earlier_confirmation { running } else { None };
        let cached = match self.open_usable_copy(request, needed).await {
            Some((stored, Some(permit))) if accepts_earlier_confirmation => {
                return Ok(self.responder.respond_from_cache(request, stored, permit, Outcome::Hit));
            }
            copy => copy.map(|(stored, _)| stored),
        };
        if (request.method == Method::GET || needed.directives.only_if_cached)
            && let Some(download) = download
            && let Some(permit) = judge(needed, download.facts()).permit()
            && let Some(result) = self.serve_download(request, needed, &download, permit, Outcome::Collapsed).await
        {
            tracing::debug!(url = %request.url, "joined a running download");
            return result;
        }
        if needed.directives.only_if_cached {
            if let Some(download) = self.peers.fetch_only_from_peers(&request.to_fetch(&self.planner, needed)).await
                && let Some(permit) = judge(needed, download.facts()).permit()
                && let Some(result) = self.serve_download(request, needed, &download, permit, Outcome::PeerHit).await
            {
                return result;
            }
            return Ok(ProxyResponse::only_if_cached_miss(request));
        }
        if cached.is_none() && request.method == Method::HEAD {
            return self.respond_to_head(request, needed).await;
        }
        self.fetch_and_serve(request, needed, cached, checked_at).await
    }

    /// Revalidates `cached`, or else fetches the file. The cache had `checked_at` insertions before the lookup.
    async fn fetch_and_serve(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        cached: Option<StoredContent>,
        checked_at: u64,
    ) -> Result<ProxyResponse, Fault> {
        let by_path = if cached.is_none() { self.expected_content_by_path(request, &needed.expected) } else { None };
        if let Some(by_path) = &by_path
            && let Some(response) = Box::pin(self.serve_if_mirror_has_same_file(request, needed, by_path)).await
        {
            return Ok(response);
        }
        let mut fetch = self.fetch_past_damaged_copies(request, needed);
        let key = fetch.key;
        let delayed_updates = &self.delayed_updates;
        let address = request.client.map(ClientConnection::address);
        let started_at = self.clock.now();
        fetch.caching = CachingPolicy::Repository { checked_at: Some(checked_at), damaged: None };
        if let Some(StoredContent { entry, .. }) = &cached {
            fetch.cached = Some(entry.clone());
            fetch.is_retry =
                address.is_some_and(|it| delayed_updates.has_affected_client(key, it, entry.revalidated_at()));
            self.telemetry.count_revalidation();
        } else if needed.expected.class == ContentClass::Package
            && self.store.lookup(request.key.key_hash()).await.is_ok_and(|refused| refused.is_some())
        {
            // A parent cache probably has the same content as the copy that was refused.
            fetch = fetch.forcing_revalidation();
        }
        let SharedOutcome { outcome, has_joined } = self.snapshots.metadata.fetch(fetch).await;
        if matches!(outcome, FetchOutcome::UpstreamOlder)
            && let Some(address) = address
        {
            delayed_updates.record_affected_client(key, address, started_at);
        }
        if !has_joined && cached.is_none() && needed.expected.digest().is_none() {
            self.check_download_against_page(request, &outcome);
        }
        let served = self.respond_with_fetch_outcome(request, needed, cached, outcome, has_joined).await;
        if let Some(by_path) = by_path {
            self.compute_digest_after_download(&request.key, &by_path);
        }
        served
    }

    /// Serves the detached signature that matches the client's version of the metadata at `top_level`.
    pub(super) async fn serve_signature(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        top_level: &Url,
    ) -> Option<Result<ProxyResponse, Fault>> {
        let fetch = self.fetch_past_damaged_copies(request, needed);
        let signatures = &self.snapshots.signatures;
        let has_other_supplier =
            request.needs_new_confirmation && signatures.has_other_supplier(top_level, &fetch).await;
        let found = signatures.find_signature(top_level, fetch, request.client).await;
        // Another mirror's version has replaced the one that this hook has received.
        if found.is_none() && has_other_supplier {
            return Some(self.forwarder.fetch_for_client_uncached(request, needed).await);
        }
        match found? {
            SignatureOutcome::Paired(entry, upstream, outcome) => {
                let stored = StoredContent::open(&self.store, entry).await?;
                self.responder.respond_after_revalidation(request, needed, stored, upstream, outcome).map(Ok)
            }
            SignatureOutcome::Fetched(SharedOutcome { outcome, has_joined }) => {
                Some(self.respond_with_fetch_outcome(request, needed, None, outcome, has_joined).await)
            }
        }
    }

    /// Serves a cached file that is already open and needs no revalidation, and prepares the response for the fast path.
    fn serve_open_object(&self, request: &ClientRequest, needed: &Requirement) -> Option<ProxyResponse> {
        let hot = self.store.lookup_open_object(&request.key.key_hash())?;
        let permit = judge(needed, facts_of_entry(&hot.entry)).permit()?;
        if self.snapshots.verifier.checks_signature_of(&request.key) {
            return None;
        }
        let stored = StoredContent { entry: hot.entry.clone(), blob: hot.blob.clone() };
        let response = self.responder.respond_from_cache(request, stored, permit, Outcome::Hit);
        if !needed.is_examined_for_damage(&request.key) {
            self.fast_path.insert(request, needed, &hot, &response);
        }
        Some(response)
    }

    /// Briefly waits for a download of the request's digest from another URL, whose file the request can then use.
    pub(super) async fn wait_for_other_download_of_digest(&self, request: &ClientRequest) {
        if !self.downloads.is_downloading(&request.key.key_hash())
            && let Some(digest) = classify_url(&request.key).digest
            && let Some(other) = self.downloads.find_by_digest(&digest)
            && let Ok(Some(entry)) =
                tokio::time::timeout_at(request.requester.deadline(), other.wait_until_stored()).await
        {
            self.store.link_url_and_digest(&entry).await;
        }
    }

    /// Returns the running download for the request's digest or URL, if any.
    async fn running_download(&self, request: &ClientRequest, needed: &Requirement) -> Option<Arc<Download>> {
        let key = needed.expected.cache_lookup_key(&request.key);
        let url_key = request.key.key_hash();
        let download = self.downloads.join_or_wait_for_commit(&key).await;
        if download.is_some() && needed.expected.digest().is_none() && !needed.directives.only_if_cached {
            return self.concurrent_versions.find_running_download(&request.to_fetch(&self.planner, needed));
        }
        match download.filter(|download| download.admits(request.as_reader(&needed.expected))) {
            None if key != url_key => self.downloads.join_or_wait_for_commit(&url_key).await,
            download => download,
        }
    }

    /// Opens the stored copy unless it is refused, and returns its permit if it needs no revalidation. A cache error
    /// counts as a miss.
    async fn open_usable_copy(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
    ) -> Option<(StoredContent, Option<Permit>)> {
        let entry = self.copies.find_cached_and_link_url(&request.key, &needed.expected).await?;
        let UsableCopy { entry, permit } = self.copies.judge_stored(needed, entry).await?;
        if !self.snapshots.verifier.passes_signature_check(&request.key, &entry).await {
            return None;
        }
        Some((StoredContent::open(&self.store, entry).await?, permit))
    }

    /// Builds the response from the outcome of a fetch. `cached` is the copy that the fetch has tried to revalidate.
    async fn respond_with_fetch_outcome(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        cached: Option<StoredContent>,
        outcome: FetchOutcome,
        has_joined: bool,
    ) -> Result<ProxyResponse, Fault> {
        let upstream = outcome.upstream_result();
        let was_cached = cached.is_some();
        let (cached, outcome) = match outcome {
            FetchOutcome::Revalidated => (cached, Outcome::RefreshUnmodified),
            FetchOutcome::Replaced(_) => (None, Outcome::RefreshModified),
            FetchOutcome::UpstreamOlder => {
                (self.open_fallback_metadata(request).await.or(cached), Outcome::RefreshUnmodified)
            }
            FetchOutcome::Stale(fault) => {
                if fault.is_upstream_unreachable() {
                    tracing::debug!(url = %request.url, %fault, "served from the cache because upstream is not responding");
                } else {
                    tracing::debug!(url = %request.url, %fault, "served from the cache without upstream's confirmation");
                }
                // A peer's later version may have replaced the top-level metadata meanwhile.
                let mut copy = self.open_fallback_metadata(request).await;
                if copy.is_none() && root::locate_top_level_metadata(&request.key).is_some() {
                    copy = self.open_usable_copy(request, needed).await.map(|(stored, _)| stored);
                }
                (copy.or(cached), Outcome::Stale)
            }
            FetchOutcome::AlreadyStored => {
                let response = self.open_usable_copy(request, needed).await.and_then(|(stored, _)| {
                    let copy = CopyFacts { is_confirmed_during_request: true, ..facts_of_entry(&stored.entry) };
                    let permit = judge(needed, copy).permit()?;
                    Some(self.responder.respond_from_cache(request, stored, permit, Outcome::Collapsed))
                });
                return self.or_uncached(request, needed, response).await;
            }
            FetchOutcome::Downloading(download) => {
                let response = match after_revalidation(needed, download.facts(), upstream) {
                    Some(permit) => {
                        // A peer's unconfirmed metadata is stale, whether or not this node can store it.
                        let is_old_copy = permit.is_stale() && !download.facts().is_arriving;
                        let outcome = if is_old_copy && needed.expected.class != ContentClass::Package {
                            Outcome::Stale
                        } else {
                            outcome_of_download(&download, has_joined, was_cached)
                        };
                        self.serve_download(request, needed, &download, permit, outcome).await.transpose()?
                    }
                    None => self.serve_most_likely_build(request, needed).await,
                };
                return self.or_uncached(request, needed, response).await;
            }
            FetchOutcome::SmallResponse(response) => {
                return Ok(self.responder.forward_buffered_response(request, &response));
            }
            FetchOutcome::Unshared(response, _) => {
                // The response can be used only if it has the whole content and this client did not request a range.
                let is_range_request = request.headers.contains_key(RANGE);
                let response = response
                    .lock()
                    .take()
                    .filter(|response| !is_range_request && response.status != StatusCode::PARTIAL_CONTENT);
                return match response {
                    Some(response) => self.forwarder.uncached_repository_response(request, needed, *response),
                    None => self.forwarder.fetch_for_client_uncached(request, needed).await,
                };
            }
            FetchOutcome::Failed(fault) => return Err(fault),
        };
        // The fetch may have cached the file from a peer, or together with new repository metadata.
        let cached = match cached {
            Some(stored) => Some(stored),
            None => self.open_usable_copy(request, needed).await.map(|(stored, _)| stored),
        };
        let response = match cached
            .and_then(|it| self.responder.respond_after_revalidation(request, needed, it, upstream, outcome))
        {
            None if upstream == UpstreamResult::Unconfirmed => self.serve_most_likely_build(request, needed).await,
            response => response,
        };
        self.or_uncached(request, needed, response).await
    }

    /// Returns `response`, or else bypasses the cache. Since the fetch, the copy may have been evicted, or its download
    /// may have changed to a source that this client must not read.
    async fn or_uncached(
        &self,
        request: &ClientRequest,
        needed: &Requirement,
        response: Option<ProxyResponse>,
    ) -> Result<ProxyResponse, Fault> {
        match response {
            Some(response) => Ok(response),
            None => self.forwarder.fetch_for_client_uncached(request, needed).await,
        }
    }
}
