//! Lets concurrent requests share a fetch of repository content, and decides when a request stops waiting for it.
//!
//! All requests for one digest share one fetch, although their URLs may name unrelated servers. A request must not fail
//! or hang because of a server from another client's URL, so it tries its own URLs when the shared fetch fails, stays
//! silent, or delivers something that the request must not receive.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_protocol::download::timeouts;
use tokio::time::timeout;

use super::pending::SharedFetch;
use super::{CachingPolicy, Download, FetchOutcome, FetchRequest, Fetcher, SharedFetchKey};
use crate::content::is_same_origin;
use crate::rules::supplier::find_supplier;

/// How long a request waits for a revalidation with another client's mirror. During an outage, it then waits five seconds
/// for its own mirror and three for the probes of the uplink, and pacman gives up after ten.
const OTHER_REVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);

impl Fetcher {
    /// Joins the pending fetch or the running download of the same content, or else runs `work`, which performs
    /// `fetch`. Also returns whether the outcome came from another request. If an older version is cached and upstream
    /// stays silent, the outcome is [`FetchOutcome::Stale`].
    pub(crate) async fn share_fetch(
        &self,
        fetch: &FetchRequest,
        work: BoxFuture<'static, FetchOutcome>,
    ) -> (FetchOutcome, bool) {
        let shared = self.join_pending_for_same_mirror(fetch).await;
        let joined = shared.joined().cloned();
        // A download is registered before its fetch leaves the table, so a request always finds one of the two.
        let running = if joined.is_none() { self.components().downloads.find_joinable(&fetch.key) } else { None };
        if let Some(download) = &running {
            download.add_waiter(&fetch.requester);
        }
        let fetcher = self.clone();
        let request = fetch.clone();
        let candidate = running.clone();
        let work = async move {
            match candidate {
                Some(it) if request.cached.is_some() && request.prefers_other_mirror_than(&it) => work.await,
                Some(it) if fetcher.join_unless_outdated(&request, &it).await => FetchOutcome::Downloading(it),
                _ if fetcher.was_cached_since_lookup(&request).await => FetchOutcome::AlreadyStored,
                _ => work.await,
            }
        };
        let has_joined = |outcome: &FetchOutcome| match (outcome, &running) {
            (FetchOutcome::Downloading(download), Some(running)) => Arc::ptr_eq(download, running),
            _ => joined.is_some(),
        };
        let outcome = shared.run(work.boxed()).map(|outcome| outcome.unwrap_or_else(FetchOutcome::Failed));
        if fetch.cached.is_some() {
            let outcome = self
                .unless_upstream_is_silent(fetch, joined.is_some(), outcome)
                .await
                .unwrap_or_else(FetchOutcome::Stale);
            if matches!(outcome, FetchOutcome::Stale(_))
                && fetch.is_for_build_tool
                && let Some(download) = self.fetch_later_version_from_peers(fetch).await
            {
                return (FetchOutcome::Downloading(download), false);
            }
            let has_joined = has_joined(&outcome);
            return (outcome, has_joined);
        }
        let (outcome, has_joined) = match &joined {
            Some(joined) if self.has_different_mirror(fetch, joined) => {
                self.await_shared_or_fetch_separately(fetch, outcome).await
            }
            Some(joined) if !is_same_origin(&joined.url, &fetch.url) => match outcome.await {
                outcome if is_valid_for_all_servers(&outcome) => (outcome, true),
                _ => self.fetch_upstream_without_lease(fetch).await,
            },
            _ => {
                let outcome = outcome.await;
                let has_joined = has_joined(&outcome);
                (outcome, has_joined)
            }
        };
        match &outcome {
            FetchOutcome::Downloading(download) if !download.admits(fetch.as_reader()) => {
                self.await_verified_or_fetch_separately(fetch, download).await
            }
            _ => (outcome, has_joined),
        }
    }

    /// Joins the pending fetch of the content, or else registers `fetch`. A pending revalidation with another mirror of the
    /// repository is awaited first, so that two updates rarely overlap. Its outcome says nothing about this client's mirror.
    async fn join_pending_for_same_mirror(&self, fetch: &FetchRequest) -> SharedFetch<FetchOutcome> {
        // Once the client's mirror is known to fail, a fetch that still waits for it would only yield the stale copy.
        if fetch.own_mirror.is_some()
            && fetch.conditions.is_top_level
            && fetch.cached.is_some()
            && let Some(first) = self.components().mirrors_to_try(fetch).first()
            && Some(first.key_hash()) != fetch.own_mirror
        {
            return self.join_pending(SharedFetchKey::OwnSources { content: fetch.key, url: first.key_hash() }, fetch);
        }
        for _ in 0..=fetch.sources.len() {
            let shared = self.join_pending(SharedFetchKey::Content(fetch.key), fetch);
            if fetch.cached.is_none() || shared.joined().is_none_or(|other| other.own_mirror == fetch.own_mirror) {
                return shared;
            }
            if timeout(OTHER_REVALIDATION_TIMEOUT, shared.run(std::future::pending().boxed())).await.is_err() {
                break;
            }
        }
        let key = SharedFetchKey::OwnSources { content: fetch.key, url: fetch.own_mirror.unwrap_or(fetch.key) };
        self.join_pending(key, fetch)
    }

    /// Joins the pending fetch for `key`, or else registers `fetch` under that key.
    pub(crate) fn join_pending(&self, key: SharedFetchKey, fetch: &FetchRequest) -> SharedFetch<FetchOutcome> {
        self.0.pending.join(key, fetch)
    }

    /// Returns whether another fetch has cached the content since the caller's cache lookup. A download commits its
    /// object before it leaves the table of downloads, so the content is always in that table or in the cache.
    async fn was_cached_since_lookup(&self, fetch: &FetchRequest) -> bool {
        let CachingPolicy::Repository { checked_at, damaged } = fetch.caching else { return false };
        let is_cache_unchanged = checked_at == Some(self.components().store.entry_insertion_count());
        // A cached copy that needs a signature check may be the one that the caller has just rejected.
        if fetch.cached.is_some() || is_cache_unchanged || fetch.plan.needs_signature_check {
            return false;
        }
        let found = self.components().find_usable_copy(&fetch.url, &fetch.needed).await;
        found.is_some_and(|copy| Some(copy.entry.object) != damaged)
    }

    /// Returns the running download of the content of `fetch`, if there is one that `fetch` may read.
    pub(super) fn find_download_to_join(&self, fetch: &FetchRequest) -> Option<Arc<Download>> {
        let download = self.components().downloads.find_joinable(&fetch.key)?;
        download.admits(fetch.as_reader()).then_some(download)
    }

    /// Waits briefly until `download`, whose unverified bytes `fetch` must not receive, is verified. Otherwise fetches
    /// the content separately.
    async fn await_verified_or_fetch_separately(
        &self,
        fetch: &FetchRequest,
        download: &Arc<Download>,
    ) -> (FetchOutcome, bool) {
        if download.is_complete_by(fetch.requester.deadline()).await {
            if download.destination().is_cache() {
                return (FetchOutcome::AlreadyStored, true);
            } else if download.admits(fetch.as_reader()) {
                return (FetchOutcome::Downloading(download.clone()), true);
            }
        }
        // The other download occupies the digest's key. The file gets that key too once it is verified.
        let fetch = FetchRequest { key: fetch.url.key_hash(), ..fetch.clone() };
        match self.components().downloads.find_joinable(&fetch.key) {
            Some(own) if own.object_metadata().digest.as_ref() == fetch.needed.expected.digest() => {
                (FetchOutcome::Downloading(own), true)
            }
            _ => self.fetch_upstream_without_lease(&fetch).await,
        }
    }

    /// Returns whether the request `joiner`, which shares the fetch `joined`, prefers a mirror that `joined` will not
    /// try.
    fn has_different_mirror(&self, joiner: &FetchRequest, joined: &FetchRequest) -> bool {
        let is_tried =
            |source| self.components().append_known_mirrors(&joined.url, joined.sources.clone()).contains(source);
        joiner.url != joined.url && joiner.sources.first().is_some_and(|source| !is_tried(source))
    }

    /// Waits for the outcome of `joined`, another request's fetch from different servers. If that fetch fails or stays
    /// silent, tries the sources of `fetch`. Also returns whether the outcome came from another request.
    fn await_shared_or_fetch_separately<'a>(
        &'a self,
        fetch: &'a FetchRequest,
        joined: impl Future<Output = FetchOutcome> + Send + 'a,
    ) -> BoxFuture<'a, (FetchOutcome, bool)> {
        async move {
            let mut joined = pin!(joined.fuse());
            if let Ok(outcome) = timeout(timeouts::OTHER_CLIENTS_MIRROR, &mut joined).await
                && is_valid_for_all_servers(&outcome)
            {
                return (outcome, true);
            }
            tokio::select! {
                own_outcome = self.fetch_upstream_without_lease(fetch) => own_outcome,
                Some(outcome) = joined.map(|outcome| Some(outcome).filter(is_valid_for_all_servers)) => (outcome, true),
            }
        }
        .boxed()
    }

    /// Fetches from upstream without coordinating with other nodes, even if one of them is downloading the same
    /// content. Requests on this node for the same URL still share this fetch.
    pub(super) async fn fetch_upstream_without_lease(&self, fetch: &FetchRequest) -> (FetchOutcome, bool) {
        let shared =
            self.join_pending(SharedFetchKey::OwnSources { content: fetch.key, url: fetch.url.key_hash() }, fetch);
        let fetcher = self.clone();
        let fetch = fetch.clone();
        let has_joined = shared.joined().is_some();
        let work = async move {
            fetcher.fetch_from_mirrors(&fetch, &fetcher.sources_for(&fetch), None).await.refuse_new_top_level()
        };
        (shared.run(work.boxed()).await.unwrap_or_else(FetchOutcome::Failed), has_joined)
    }
}

impl FetchRequest {
    /// Returns whether `download` has top-level metadata from another mirror than the one that this fetch asks first.
    pub(crate) fn prefers_other_mirror_than(&self, download: &Download) -> bool {
        let supplier = find_supplier(&download.object_metadata().head.headers, &self.sources);
        supplier.is_some() && supplier != self.sources.first()
    }
}

/// Returns whether `outcome` also holds for a client that named another server. A failure does not, because the fetch may
/// have skipped that server, or have begun before it became known as a mirror.
fn is_valid_for_all_servers(outcome: &FetchOutcome) -> bool {
    !matches!(outcome, FetchOutcome::Failed(_)) && !outcome.is_forwarded_response()
}
