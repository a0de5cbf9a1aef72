//! Lets concurrent requests share a fetch of repository content, and decides when a request stops waiting for it.
//!
//! Without a digest, only requests for the same mirror share a fetch, and a hook's request for metadata shares none.
//! All requests for one digest share one, although their URLs may name unrelated servers.
//! If that fetch fails or misses a request's deadline, the clients of each other
//! mirror share a second fetch from their own. The first download to start ends all the fetches that can use it.
//! `attempts.rs` keeps the clients of one mirror from depending on one request.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, FusedFuture, select};
use imirror_base::os::{tasks, turns};
use imirror_content::KeyHash;
use imirror_protocol::download::{Standing, timeouts};
use imirror_store::Store;
use imirror_upstream::HostHealth;
use tokio::time::timeout;

use super::attempts::AttemptStarter;
use super::concurrent_versions::{ConcurrentVersions, key_on_mirror};
use super::mirror_order::MirrorOrder;
use super::miss::SourceFetcher;
use super::peers::PeerFetcher;
use super::pending::{PendingFetches, SharedFetch};
use super::revalidation::Revalidator;
use super::silence::SilenceWatch;
use super::stored::StoredCopies;
use super::waiters::FetchWork;
use super::{
    ActiveDownloads, CachingPolicy, Download, FetchOutcome, FetchRequest, NodeHandles, SharedFetchKey, SharedOutcome,
};

/// Fetches repository content once for all concurrent requests.
pub struct Fetcher {
    store: Store,
    host_health: Arc<HostHealth>,
    downloads: ActiveDownloads,
    pending: PendingFetches<FetchOutcome>,
    copies: Arc<StoredCopies>,
    mirror_order: Arc<MirrorOrder>,
    silence: Arc<SilenceWatch>,
    concurrent_versions: Arc<ConcurrentVersions>,
    peers: Arc<PeerFetcher>,
    revalidator: Arc<Revalidator>,
    source_fetcher: Arc<SourceFetcher>,
    attempts: Arc<AttemptStarter>,
}

impl Fetcher {
    #[allow(clippy::too_many_arguments)] // Each argument has a type of its own.
    pub(super) fn new(
        node: &NodeHandles,
        copies: &Arc<StoredCopies>,
        mirror_order: &Arc<MirrorOrder>,
        silence: &Arc<SilenceWatch>,
        concurrent_versions: &Arc<ConcurrentVersions>,
        peers: &Arc<PeerFetcher>,
        revalidator: &Arc<Revalidator>,
        source_fetcher: &Arc<SourceFetcher>,
        attempts: &Arc<AttemptStarter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            downloads: node.downloads.clone(),
            pending: node.pending.clone(),
            copies: copies.clone(),
            mirror_order: mirror_order.clone(),
            silence: silence.clone(),
            concurrent_versions: concurrent_versions.clone(),
            peers: peers.clone(),
            revalidator: revalidator.clone(),
            source_fetcher: source_fetcher.clone(),
            attempts: attempts.clone(),
        })
    }

    /// Fetches repository content, or joins a pending fetch of the same content.
    /// Top-level metadata must go through `RepositorySnapshots::fetch` instead.
    pub async fn fetch(self: &Arc<Self>, fetch: FetchRequest) -> SharedOutcome {
        let fetcher = self.clone();
        let attempt = move |mut request| {
            let fetcher = fetcher.clone();
            async move { fetcher.source_fetcher.fetch_from_sources(&mut request).await.refuse_new_top_level() }.boxed()
        };
        self.share_fetch(&fetch, attempt).await
    }

    /// Joins the pending fetch or the running download of the same content, or else calls `work`, which performs
    /// one attempt. If an older version is cached and upstream stays silent, the outcome is [`FetchOutcome::Stale`].
    pub async fn share_fetch(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        work: impl Fn(FetchRequest) -> BoxFuture<'static, FetchOutcome> + Send + Sync + 'static,
    ) -> SharedOutcome {
        let fetcher = self.clone();
        let work: FetchWork = Arc::new(work);
        let attempt = move |fetch| fetcher.clone().join_download_or_run(fetch, work.clone()).boxed();
        let attempt: FetchWork = Arc::new(attempt);
        let key = self.sharing_key(fetch);
        let (joined, outcome) = self.attempts.share_attempts(key, fetch, attempt.clone());
        // A download is registered before its fetch leaves the table, so a request always finds one of the two.
        let running = if joined.is_none() { self.concurrent_versions.find_running_download(fetch) } else { None };
        if let Some(joined) = &joined {
            tracing::debug!(url = %fetch.url, of = %joined.own_mirror().unwrap_or(&joined.url), "joined a pending fetch");
        }

        let with_origin = |outcome| {
            let has_joined = match (&outcome, &running) {
                (FetchOutcome::Downloading(download), Some(running)) => Arc::ptr_eq(download, running),
                _ => joined.is_some(),
            };
            SharedOutcome { outcome, has_joined }
        };

        let result = if fetch.cached.is_some() {
            let join_again = |retry: &FetchRequest| self.attempts.share_attempts(key, retry, attempt).1;
            let outcome = self.await_revalidation(fetch, joined.is_some(), outcome, join_again).await;
            if matches!(outcome, FetchOutcome::Stale(_))
                && let Some(download) = self.peers.fetch_later_version_from_peers(fetch).await
            {
                SharedOutcome::own(FetchOutcome::Downloading(download))
            } else {
                with_origin(outcome)
            }
        } else {
            self.await_miss(fetch, joined.as_deref(), outcome.map(with_origin)).await
        };
        tracing::debug!(url = %fetch.url, has_joined = result.has_joined, "a fetch has ended: {}", result.outcome.describe());
        result
    }

    fn sharing_key(&self, fetch: &FetchRequest) -> SharedFetchKey {
        if fetch.needs_own_confirmation() {
            return SharedFetchKey::OneRequest(fetch.requester.id());
        }
        if let Some(stated) = &fetch.stated_mirror {
            return SharedFetchKey::OwnSources { content: fetch.key, url: KeyHash::of(stated.as_bytes()) };
        }
        let Some(own) = fetch.deciding_mirror() else { return SharedFetchKey::Content(fetch.key) };
        // Once the client's mirror is known to fail, a request must not join a fetch that still waits for it.
        let mirrors = self.mirror_order.mirrors_to_try(fetch);
        let url = key_on_mirror(own.key_hash(), mirrors.first().unwrap_or(own));
        SharedFetchKey::OwnSources { content: fetch.key, url }
    }

    async fn join_download_or_run(self: Arc<Self>, fetch: FetchRequest, work: FetchWork) -> FetchOutcome {
        let may_share = !fetch.needs_own_confirmation();
        if may_share && let Some(download) = self.concurrent_versions.find_running_download(&fetch) {
            download.add_waiter(&fetch.requester);
            if self.revalidator.join_unless_outdated(&fetch, &download).await {
                return FetchOutcome::Downloading(download);
            }
        }
        if may_share && self.was_cached_since_lookup(&fetch).await {
            return FetchOutcome::AlreadyStored;
        }

        let slot = match fetch.take_slot(self.downloads.slots()) {
            Ok(slot) => slot,
            Err(fault) => return FetchOutcome::Failed(fault),
        };
        let work = pin!(work(fetch.clone()));
        // A revalidation can still end as a hit.
        let outcome = if slot.is_some() { turns::take_turns(work).await } else { work.await };
        if let FetchOutcome::Downloading(download) = &outcome {
            download.hold_slot(slot);
        }
        self.end_overtaken_fetches(&fetch, &outcome);
        outcome
    }

    /// Hands a new download to the other fetches of its digest, and cancels their requests.
    fn end_overtaken_fetches(&self, winner: &FetchRequest, outcome: &FetchOutcome) {
        let FetchOutcome::Downloading(download) = outcome else { return };
        let Some(digest) = winner.needed.expected.digest() else { return };
        self.pending.overtake(winner.key, |other| {
            let is_own_fetch = other.attempts.as_ref().map(Arc::as_ptr) == winner.attempts.as_ref().map(Arc::as_ptr);
            let can_use =
                !is_own_fetch && other.needed.expected.digest() == Some(digest) && download.admits(other.as_reader());
            if can_use { Some(outcome.clone()) } else { None }
        });
    }

    /// Awaits the `outcome` of a fetch that has a cached copy to fall back on. `join_again` shares that fetch with a
    /// further request.
    async fn await_revalidation(
        &self,
        fetch: &FetchRequest,
        has_joined: bool,
        mut outcome: BoxFuture<'static, FetchOutcome>,
        join_again: impl FnOnce(&FetchRequest) -> BoxFuture<'static, FetchOutcome>,
    ) -> FetchOutcome {
        let mut fallback = match self.silence.unless_upstream_is_silent(fetch, has_joined, &mut outcome).await {
            Ok(outcome) => return outcome,
            Err(fault) => FetchOutcome::Stale(fault),
        };
        if has_joined || !self.may_have_lost_request(fetch) {
            return fallback;
        }

        // A direct client would repeat a lost request, but a stale copy gives it no reason to. The node does so instead.
        // The retry can reach a lagging server, so only an update ends the wait for the first request.
        let retry = FetchRequest { requester: fetch.requester.to_retry(), ..fetch.clone() };
        let _presence = retry.requester.presence();
        let mut outcome = outcome.fuse();
        let update = async {
            let (first, second) = match select(&mut outcome, join_again(&retry)).await {
                Either::Left((first, _)) if !first.is_error_of_one_request() => return first,
                Either::Left((first, second)) => (first, second.await),
                Either::Right((second, _)) if is_update(&second) => return second,
                Either::Right((second, first)) => {
                    if matches!(second, FetchOutcome::Revalidated) {
                        fallback = FetchOutcome::Revalidated;
                    }
                    (first.await, second)
                }
            };
            let has_retry_succeeded = is_update(&second) || matches!(second, FetchOutcome::Revalidated);
            if first.is_error_of_one_request() && has_retry_succeeded { second } else { first }
        };
        let result = retry.requester.unless_silent_for(timeouts::NEW_CONNECTION, update).await;
        result.unwrap_or_else(|| {
            if !outcome.is_terminated() {
                tasks::spawn("wait for a silent mirror", outcome.map(drop));
            }
            fallback
        })
    }

    /// Returns whether a client's own mirror is silent about a file that can change, although that mirror seems to be up.
    fn may_have_lost_request(&self, fetch: &FetchRequest) -> bool {
        let is_up = |mirror| self.host_health.known_outage_error(mirror).is_none();
        fetch.needed.expected.may_change()
            && fetch.requester.as_waiting_client(Standing::Requesting).is_some()
            && !fetch.requester.is_queued()
            && fetch.own_mirror().is_some_and(is_up)
    }

    /// Awaits the `result` of a cache miss. If another request has started the fetch, `joined` is that request.
    async fn await_miss(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        joined: Option<&FetchRequest>,
        result: impl Future<Output = SharedOutcome> + Send,
    ) -> SharedOutcome {
        let result = match joined.filter(|joined| fetch.has_other_mirror_than(joined)) {
            Some(joined) => {
                self.await_other_mirror(fetch, joined, result.map(|result| result.outcome).boxed()).boxed().await
            }
            None => result.await,
        };
        match &result.outcome {
            FetchOutcome::Downloading(download) if !download.admits(fetch.as_reader()) => {
                self.await_verified_or_fetch_separately(fetch, download).await
            }
            _ => result,
        }
    }

    /// Joins the pending fetch for `key`, or else registers `fetch` under that key.
    pub fn join_pending(&self, key: SharedFetchKey, fetch: &FetchRequest) -> SharedFetch<FetchOutcome> {
        self.pending.join(key, fetch)
    }

    /// Returns whether another fetch has cached the content since the caller's cache lookup. A download commits its
    /// object before it leaves the table of downloads, so the content is always in that table or in the cache.
    async fn was_cached_since_lookup(&self, fetch: &FetchRequest) -> bool {
        let CachingPolicy::Repository { checked_at, damaged } = fetch.caching else { return false };
        let is_cache_unchanged = checked_at == Some(self.store.entry_insertion_count());
        // A cached copy that needs a signature check may be the one that the caller has just rejected.
        if fetch.cached.is_some() || is_cache_unchanged || fetch.plan.needs_signature_check() {
            return false;
        }
        let found = self.copies.find_usable_copy(&fetch.url, &fetch.needed).await;
        found.is_some_and(|copy| Some(copy.entry.object) != damaged)
    }

    /// Gives `download`, whose unverified bytes `fetch` must not receive, until the deadline to be verified. Otherwise
    /// fetches the content separately.
    async fn await_verified_or_fetch_separately(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        download: &Arc<Download>,
    ) -> SharedOutcome {
        if download.is_complete_by(fetch.requester.deadline()).await {
            if download.destination().is_cache() {
                return SharedOutcome::joined(FetchOutcome::AlreadyStored);
            } else if download.admits(fetch.as_reader()) {
                return SharedOutcome::joined(FetchOutcome::Downloading(download.clone()));
            }
        }
        // The other download occupies the digest's key. The file gets that key too once it is verified.
        let fetch = FetchRequest { key: fetch.url.key_hash(), ..fetch.clone() };
        match self.downloads.find_joinable(&fetch.key) {
            Some(own) if own.object_metadata().digest.as_ref() == fetch.needed.expected.digest() => {
                SharedOutcome::joined(FetchOutcome::Downloading(own))
            }
            _ => self.fetch_upstream_without_lease(&fetch).await,
        }
    }

    /// Awaits the `outcome` of `joined`, a fetch from another client's mirror. If that fetch is already silent, fails or
    /// misses the deadline, asks the mirror of `fetch`.
    async fn await_other_mirror(
        self: &Arc<Self>,
        fetch: &FetchRequest,
        joined: &FetchRequest,
        outcome: BoxFuture<'_, FetchOutcome>,
    ) -> SharedOutcome {
        let sources = joined.attempts.as_ref().and_then(|attempts| attempts.sources());
        if let Some((sources, mirror)) = sources.zip(fetch.own_mirror()) {
            sources.report_other_mirror(mirror);
        }

        let mut usable = pin!(outcome.map(|outcome| Some(outcome).filter(is_valid_for_all_servers)).fuse());
        let overdue = async {
            // A client that fails over from the joined mirror has already waited for this silence.
            fetch.requester.wait_until_due().await;
            if joined.requester.is_silent() {
                return;
            }
            fetch.requester.wait_until_deadline().await;
            // If the fetch is waiting for a peer, the head of the chain makes the second attempt for all nodes first.
            let _ = timeout(timeouts::NEW_CONNECTION, joined.requester.wait_until_begun()).await;
        };
        tokio::select! {
            outcome = &mut usable => if let Some(outcome) = outcome {
                return SharedOutcome::joined(outcome);
            },
            () = overdue => {}
        }

        tracing::debug!(url = %fetch.url, "asking the client's own mirror, because the joined fetch has not delivered");
        let own = FetchRequest { preferred_mirror: fetch.named_mirror.clone(), ..fetch.clone() };
        tokio::select! {
            biased;
            result = self.fetch_upstream_without_lease(&own) => result,
            Some(outcome) = usable => SharedOutcome::joined(outcome),
        }
    }

    /// Fetches from upstream without coordinating with other nodes, even if one of them is downloading the same
    /// content. Requests on this node for the same URL still share this fetch.
    pub(super) async fn fetch_upstream_without_lease(self: &Arc<Self>, fetch: &FetchRequest) -> SharedOutcome {
        let url = fetch.named_mirror.as_ref().unwrap_or(&fetch.url).key_hash();
        let fetcher = self.clone();
        let attempt = move |fetch: FetchRequest| {
            let fetcher = fetcher.clone();
            async move {
                let outcome = fetcher.source_fetcher.fetch_without_peers(&fetch).await;
                fetcher.end_overtaken_fetches(&fetch, &outcome);
                outcome
            }
            .boxed()
        };
        let key = SharedFetchKey::OwnSources { content: fetch.key, url };
        let (joined, outcome) = self.attempts.share_attempts(key, fetch, Arc::new(attempt));
        SharedOutcome { outcome: outcome.await, has_joined: joined.is_some() }
    }
}

/// Returns whether a revalidation has found another version than the cached one.
const fn is_update(outcome: &FetchOutcome) -> bool {
    matches!(outcome, FetchOutcome::Downloading(_) | FetchOutcome::Replaced(_) | FetchOutcome::AlreadyStored)
}

/// Returns whether `outcome` also holds for a client that named another server. A failure does not, because the fetch may
/// have skipped that server, or have begun before it became known as a mirror.
fn is_valid_for_all_servers(outcome: &FetchOutcome) -> bool {
    !matches!(outcome, FetchOutcome::Failed(_)) && !outcome.is_forwarded_response()
}
