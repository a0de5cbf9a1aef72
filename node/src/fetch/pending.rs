//! The table of fetches that have no outcome yet, through which concurrent requests share one fetch.
//!
//! Every request gets a [`SharedFetchWaiter`]. The first request also gets the [`SharedFetchOwner`], and must do the
//! work and report the outcome. The work belongs to the node, so callers run it with
//! [`crate::os::tasks::run_work_while_awaiting`], which continues the work when the client disconnects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::{CachingPolicy, FetchOutcome, FetchRequest, Fetcher};
use crate::content::{KeyHash, is_same_origin};
use crate::fault::{Cause, Fault};

/// How long a client waits for upstream before it is served the stale cached version. The fetch continues in the
/// background for the next client.
pub(super) const WAIT_BEFORE_SERVING_STALE: Duration = Duration::from_secs(5);

/// An entry in the table of pending fetches.
pub(super) struct PendingFetch {
    pub(super) fetch: Arc<FetchRequest>,
    outcome: watch::Receiver<Option<FetchOutcome>>,
}

/// The handle of the request that must perform a shared fetch. Dropping the handle, for example in a panic, removes the
/// fetch from the table of pending fetches and fails the waiting requests.
pub(crate) struct SharedFetchOwner {
    fetcher: Fetcher,
    table_key: KeyHash,
    fetch: Arc<FetchRequest>,
    sender: watch::Sender<Option<FetchOutcome>>,
}

/// A handle through which one request waits for the outcome of a fetch.
pub(crate) struct SharedFetchWaiter {
    fetcher: Fetcher,
    fetch: Arc<FetchRequest>,
    outcome: watch::Receiver<Option<FetchOutcome>>,
    /// The fetch that this request has joined, or `None` if this request performs the fetch itself.
    pub(super) joined: Option<Arc<FetchRequest>>,
}

impl Fetcher {
    /// Joins the pending fetch or the running download of the same content. If there is neither, registers `fetch` and
    /// also returns the `SharedFetchOwner`, with which the caller must perform the fetch.
    pub(crate) fn join_or_register_fetch(&self, fetch: &FetchRequest) -> (SharedFetchWaiter, Option<SharedFetchOwner>) {
        let mut table = self.components().downloads.0.pending.lock();
        // A download is registered before its fetch leaves the table of pending fetches, so a request always finds
        // either the fetch or the download.
        if !table.contains_key(&fetch.key)
            && let Some(download) = self.components().downloads.find_joinable(&fetch.key)
        {
            let (fetch, outcome) =
                (Arc::new(fetch.clone()), watch::channel(Some(FetchOutcome::Downloading(download))).1);
            return (SharedFetchWaiter { fetcher: self.clone(), joined: Some(fetch.clone()), fetch, outcome }, None);
        }
        self.join_or_register_fetch_locked(&mut table, fetch.key, fetch)
    }

    /// Joins the pending fetch that is registered under `table_key`, or else registers `fetch` under that key.
    /// Unlike [`Self::join_or_register_fetch`], this never joins a running download.
    pub(crate) fn join_or_register_under_key(
        &self,
        table_key: KeyHash,
        fetch: &FetchRequest,
    ) -> (SharedFetchWaiter, Option<SharedFetchOwner>) {
        self.join_or_register_fetch_locked(&mut self.components().downloads.0.pending.lock(), table_key, fetch)
    }

    fn join_or_register_fetch_locked(
        &self,
        table: &mut BTreeMap<KeyHash, PendingFetch>,
        table_key: KeyHash,
        fetch: &FetchRequest,
    ) -> (SharedFetchWaiter, Option<SharedFetchOwner>) {
        let (fetcher, fetch) = (self.clone(), Arc::new(fetch.clone()));
        if let Some(other) = table.get(&table_key) {
            return (
                SharedFetchWaiter { fetcher, fetch, outcome: other.outcome.clone(), joined: Some(other.fetch.clone()) },
                None,
            );
        }
        let (sender, outcome) = watch::channel(None);
        table.insert(table_key, PendingFetch { fetch: fetch.clone(), outcome: outcome.clone() });
        let owner = SharedFetchOwner { fetcher: fetcher.clone(), table_key, fetch: fetch.clone(), sender };
        (SharedFetchWaiter { fetcher, fetch, outcome, joined: None }, Some(owner))
    }
}

impl SharedFetchOwner {
    /// Ends the fetch with [`FetchOutcome::AlreadyStored`] if another fetch has cached the content since the caller's
    /// cache lookup. Otherwise returns `self`, and the caller must perform the fetch.
    pub(crate) async fn finish_if_already_stored(self) -> Option<Self> {
        if self.is_content_already_obtained().await {
            self.finish(FetchOutcome::AlreadyStored);
            return None;
        }
        Some(self)
    }

    /// Removes the fetch from the table of pending fetches and sends the outcome to the waiting requests.
    pub(crate) fn finish(self, outcome: FetchOutcome) {
        let sender = self.sender.clone();
        drop(self);
        sender.send_replace(Some(outcome));
    }

    /// Returns whether another fetch has obtained the content since the caller's cache lookup. A download commits its
    /// object before it leaves the table of downloads, so the content is always in that table or in the cache.
    async fn is_content_already_obtained(&self) -> bool {
        let (fetcher, fetch) = (&self.fetcher, &self.fetch);
        match &fetch.caching {
            CachingPolicy::Rfc9111(state) => {
                let is_downloading = fetcher.components().downloads.is_downloading(&fetch.key);
                let stored = fetcher.components().store.lookup(fetch.key).await.unwrap_or_default();
                is_downloading || stored.is_some_and(|entry| Some(entry.revalidated_at()) > state.confirmed_at)
            }
            CachingPolicy::Repository { checked_at, damaged } => {
                // Skip the cache lookup if the repository has a keyring. A cached copy is then usable only after its
                // signature has been checked, which is done elsewhere.
                let needs_signature = fetcher.components().options.keyring_for(&fetch.url).is_some();
                if fetch.cached.is_some()
                    || *checked_at == Some(fetcher.components().store.entry_insertion_count())
                    || needs_signature
                {
                    return false;
                }
                let found = fetcher.components().find_cached_entry(&fetch.url, &fetch.expected).await;
                found.is_some_and(|entry| Some(entry.object) != *damaged)
            }
        }
    }
}

impl Drop for SharedFetchOwner {
    fn drop(&mut self) {
        self.fetcher.components().downloads.0.pending.lock().remove(&self.table_key);
    }
}

impl SharedFetchWaiter {
    /// Waits for the outcome of a fetch of repository content. Also returns whether another request performed the
    /// fetch. If an older version is cached and the fetch takes more than five seconds, the outcome is
    /// [`FetchOutcome::Stale`].
    pub(crate) async fn wait_for_outcome(self) -> (FetchOutcome, bool) {
        let (fetcher, fetch, has_joined) = (self.fetcher.clone(), self.fetch.clone(), self.joined.is_some());
        if fetch.cached.is_some() {
            let outcome = tokio::time::timeout(WAIT_BEFORE_SERVING_STALE, self.wait_without_timeout())
                .await
                .unwrap_or_else(|_| {
                    let waited_ms = u64::try_from(WAIT_BEFORE_SERVING_STALE.as_millis()).unwrap_or(u64::MAX);
                    FetchOutcome::Stale(Fault::new(Cause::NoResponse { host: fetch.url.host().into(), waited_ms }))
                });
            return (outcome, has_joined);
        }
        let is_same_server = self.joined.as_ref().is_none_or(|joined| is_same_origin(&joined.url, &fetch.url));
        let (outcome, has_joined) =
            match self.joined.as_ref().is_some_and(|joined| fetcher.joiner_has_different_mirror(&fetch, joined)) {
                true => fetcher.await_shared_or_fetch_separately(&fetch, self.wait_without_timeout()).await,
                false => (self.wait_without_timeout().await, has_joined),
            };
        match &outcome {
            FetchOutcome::Downloading(download)
                if !fetcher.may_join_download(download, &fetch.url, &fetch.expected) =>
            {
                fetcher.await_verified_or_fetch_separately(&fetch, download).await
            }
            _ if has_joined && !is_same_server && outcome.is_forwarded_response() => {
                fetcher.fetch_upstream_without_lease(&fetch).await
            }
            _ => (outcome, has_joined),
        }
    }

    /// Waits for the outcome of the shared fetch, however long that takes.
    pub(crate) async fn wait_without_timeout(mut self) -> FetchOutcome {
        let outcome = self.outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| {
            FetchOutcome::Failed(Fault::internal("the shared upstream request ended without a result"))
        })
    }
}
