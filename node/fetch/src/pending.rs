//! The table of fetches that have no outcome yet, through which concurrent requests share one fetch.
//!
//! The first request for a key does the work, and every request receives a copy of the outcome. The work belongs to the
//! node, so it continues if that request's client disconnects.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::fault::Fault;
use imirror_base::os::tasks;
use imirror_content::KeyHash;
use imirror_upstream::UnadmittedRequester;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::FetchRequest;

/// Identifies the requests that share a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedFetchKey {
    /// Requests for the content with this cache key.
    Content(KeyHash),
    /// Requests for `content` that depend on the same mirror, which the hash `url` identifies.
    OwnSources { content: KeyHash, url: KeyHash },
    /// The request with this ID, and its retry.
    OneRequest(u64),
    /// Requests that have found a new version of the top-level metadata that is downloaded under this key.
    NextMetadata(KeyHash),
}

/// The pending fetches whose outcome has the type `T`. Cheap to clone.
pub(super) struct PendingFetches<T>(Arc<Table<T>>);

type Table<T> = Mutex<BTreeMap<SharedFetchKey, PendingFetch<T>>>;

struct PendingFetch<T> {
    request: Arc<FetchRequest>,
    /// Has one receiver for each waiting request.
    outcome: watch::Sender<Option<T>>,
    /// Cancels the work, because another fetch has supplied the outcome.
    overtaken: Arc<Notify>,
}

impl<T> Clone for PendingFetches<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for PendingFetches<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> PendingFetches<T> {
    /// Joins the pending fetch for `key`, or else registers `request` under that key.
    pub(super) fn join(&self, key: SharedFetchKey, request: &FetchRequest) -> SharedFetch<T> {
        match self.0.lock().entry(key) {
            Entry::Occupied(pending) => {
                let PendingFetch { request: owner, outcome, .. } = pending.get();
                request.requester.join(&owner.requester);
                SharedFetch { role: Role::Joiner(owner.clone()), outcome: outcome.subscribe() }
            }
            Entry::Vacant(vacant) => {
                let request = Arc::new(request.clone());
                let (sender, outcome) = watch::channel(None);
                let overtaken = Arc::new(Notify::new());
                vacant.insert(PendingFetch {
                    request: request.clone(),
                    outcome: sender.clone(),
                    overtaken: overtaken.clone(),
                });
                let registration = Registration { table: self.0.clone(), key, request, sender, overtaken };
                SharedFetch { role: Role::Owner(registration), outcome }
            }
        }
    }

    /// Joins the pending fetch for `key`, if there is one.
    pub(super) fn join_existing(&self, key: SharedFetchKey) -> Option<SharedFetch<T>> {
        let table = self.0.lock();
        let PendingFetch { request, outcome, .. } = table.get(&key)?;
        Some(SharedFetch { role: Role::Joiner(request.clone()), outcome: outcome.subscribe() })
    }

    /// Makes the pending fetches of `content` count as demand of the client of `requester`.
    pub(super) fn add_waiter(&self, content: KeyHash, requester: &UnadmittedRequester) {
        for (_, pending) in fetches_of(&self.0.lock(), content) {
            requester.join(&pending.request.requester);
        }
    }

    /// Cancels each pending fetch of `content` for which `outcome_for` has an outcome, and gives its requests that outcome.
    pub(super) fn overtake(&self, content: KeyHash, outcome_for: impl Fn(&FetchRequest) -> Option<T>) {
        let mut table = self.0.lock();
        let outcomes: Vec<_> =
            fetches_of(&table, content).filter_map(|(key, it)| Some((*key, outcome_for(&it.request)?))).collect();
        for (key, outcome) in outcomes {
            if let Some(pending) = table.remove(&key) {
                pending.outcome.send_replace(Some(outcome));
                pending.overtaken.notify_one();
            }
        }
    }

    /// Returns the pending requests that satisfy `is_wanted`.
    pub(super) fn requests_where(&self, is_wanted: impl Fn(&FetchRequest) -> bool) -> Vec<Arc<FetchRequest>> {
        self.0
            .lock()
            .values()
            .filter(|pending| is_wanted(&pending.request))
            .map(|pending| pending.request.clone())
            .collect()
    }
}

fn fetches_of<T>(
    table: &BTreeMap<SharedFetchKey, PendingFetch<T>>,
    content: KeyHash,
) -> impl Iterator<Item = (&SharedFetchKey, &PendingFetch<T>)> {
    let [first, last] = [u8::MIN, u8::MAX].map(|byte| SharedFetchKey::OwnSources { content, url: KeyHash([byte; _]) });
    table.get_key_value(&SharedFetchKey::Content(content)).into_iter().chain(table.range(first..=last))
}

/// One request's part in a shared fetch.
pub struct SharedFetch<T> {
    role: Role<T>,
    outcome: watch::Receiver<Option<T>>,
}

enum Role<T> {
    Owner(Registration<T>),
    Joiner(Arc<FetchRequest>),
}

impl<T: Clone + Send + Sync + 'static> SharedFetch<T> {
    /// Returns the other request that does the work, or `None` if this request does it.
    pub(crate) fn joined(&self) -> Option<&Arc<FetchRequest>> {
        if let Role::Joiner(other) = &self.role { Some(other) } else { None }
    }

    /// Runs `work`, unless another request does the work, and returns the outcome.
    ///
    /// # Errors
    /// Fails if the work has panicked.
    pub async fn run(self, work: BoxFuture<'static, T>) -> Result<T, Fault> {
        let Self { role, mut outcome } = self;
        let work = if let Role::Owner(registration) = role { Some(registration.run(work).boxed()) } else { None };
        let waiting = async move { outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone()) };
        let outcome = tasks::run_work_while_awaiting("fetch", work, waiting).await;
        outcome.ok_or_else(|| Fault::internal("the shared upstream request ended without a result"))
    }
}

/// An entry in the table. Dropping it, for example in a panic, removes the entry and fails the waiting requests.
struct Registration<T> {
    table: Arc<Table<T>>,
    key: SharedFetchKey,
    request: Arc<FetchRequest>,
    sender: watch::Sender<Option<T>>,
    overtaken: Arc<Notify>,
}

impl<T: Send + Sync> Registration<T> {
    async fn run(self, work: BoxFuture<'static, T>) {
        let outcome = tokio::select! {
            biased;
            () = self.overtaken.notified() => return,
            outcome = work => outcome,
            () = self.wait_until_abandoned() => return,
        };
        // Leave the table first, so that a request that is woken by the outcome cannot join this fetch again.
        let sender = self.sender.clone();
        drop(self);
        sender.send_replace(Some(outcome));
    }

    /// Waits until all clients have left while the upstream request is still queued, and then leaves the table. Such
    /// clients usually download the file themselves, so the node's download would put a second copy on the uplink.
    async fn wait_until_abandoned(&self) {
        let ends_with_its_clients = self.request.plan.ends_with_its_clients() || self.request.is_for_build_tool;
        if (!ends_with_its_clients || self.request.cached.is_some()) && !self.request.needs_own_confirmation() {
            // As extra work, a slow revalidation might never finish on a busy node, so the node takes it over.
            self.sender.closed().await;
            if self.request.prefetch.is_none() {
                UnadmittedRequester::for_node().join(&self.request.requester);
            }
            return std::future::pending().await;
        }
        loop {
            self.sender.closed().await;
            self.request.requester.wait_until_queued().await;
            let mut table = self.table.lock();
            if self.sender.is_closed() {
                return self.leave(&mut table);
            }
        }
    }
}

impl<T> Registration<T> {
    /// Removes the entry, unless this fetch has been overtaken and a later one has its key.
    fn leave(&self, table: &mut BTreeMap<SharedFetchKey, PendingFetch<T>>) {
        if let Entry::Occupied(pending) = table.entry(self.key)
            && Arc::ptr_eq(&pending.get().request, &self.request)
        {
            pending.remove();
        }
    }
}

impl<T> Drop for Registration<T> {
    fn drop(&mut self) {
        self.leave(&mut self.table.lock());
    }
}
