//! Connects upstream requests with the clients that wait for them, so that the limiter can tell demand from extra work.
//!
//! Locks are taken in this order: an [`Interest`], the links of an [`UpstreamWork`], a host's queue.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::limiter::{ClientId, Parallelism, RequestId, Waiter, count};
use super::queue::HostQueue;

/// The precision with which a timeout leaves out the time in a queue.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The most time in a queue that a timeout leaves out. apt and dnf give up after 30 seconds.
const TIMEOUT_EXTENSION_MAX: Duration = Duration::from_secs(20);

/// The party for which upstream requests are sent, by default the node itself. Clones share their state, so one value
/// follows all requests for one file.
#[derive(Clone)]
pub struct Requester {
    interest: Arc<Mutex<Interest>>,
    pub(super) work: Arc<UpstreamWork>,
}

/// A requester's client, and the work for which that client waits: the requester's own, and any that it has joined.
struct Interest {
    waiter: Option<Waiter>,
    works: Vec<Arc<UpstreamWork>>,
}

/// The upstream requests of one requester.
#[derive(Default)]
pub(super) struct UpstreamWork {
    pub(super) links: Mutex<WorkLinks>,
    progress: watch::Sender<WorkProgress>,
}

#[derive(Default)]
pub(super) struct WorkLinks {
    /// The waiting clients, each with its number of requests.
    pub(super) waiters: BTreeMap<Waiter, usize>,
    pub(super) requests: Vec<(Arc<HostQueue>, RequestId)>,
}

#[derive(Default)]
struct WorkProgress {
    has_begun: bool,
    unanswered: usize,
    /// The unanswered requests that are waiting for a connection.
    queued: usize,
    is_displaced: bool,
}

impl WorkProgress {
    fn are_all_queued(&self) -> bool {
        self.queued > 0 && self.queued >= self.unanswered
    }
}

impl UpstreamWork {
    fn replace_waiter(&self, old: Option<Waiter>, new: Option<Waiter>) {
        let WorkLinks { waiters, requests } = &mut *self.links.lock();
        new.inspect(|waiter| count(waiters, *waiter, 1));
        old.inspect(|waiter| count(waiters, *waiter, -1));
        for (queue, id) in requests {
            queue.replace_waiter(*id, old.filter(|waiter| !waiters.contains_key(waiter)), new);
        }
    }

    pub(super) fn set_displaced(&self, is_displaced: bool) {
        self.progress
            .send_if_modified(|progress| std::mem::replace(&mut progress.is_displaced, is_displaced) != is_displaced);
    }
}

impl Default for Requester {
    fn default() -> Self {
        Self::for_client(ClientId::Node, Parallelism::Unchanged)
    }
}

impl Requester {
    /// Creates a requester whose requests are demand, as far as the client's parallelism allows.
    pub fn for_client(client: ClientId, parallelism: Parallelism) -> Self {
        let requester = Self::extra_work();
        requester.change_waiter(|_| Some(Waiter { client, parallelism, is_early: false }));
        requester
    }

    /// Creates a requester whose requests use only the connections that demand leaves, until a client joins them.
    pub fn extra_work() -> Self {
        let work = Arc::<UpstreamWork>::default();
        Self { interest: Arc::new(Mutex::new(Interest { waiter: None, works: vec![work.clone()] })), work }
    }

    /// Sets whether the client has pipelined its request and is still receiving earlier responses.
    pub fn set_early(&self, is_early: bool) {
        self.change_waiter(|waiter| Some(Waiter { is_early, ..waiter? }));
    }

    /// Returns a guard whose drop means that the client has gone.
    pub fn presence(&self) -> ClientPresence {
        ClientPresence(self.clone())
    }

    /// Makes this requester's client wait for the requests of `other` too.
    pub fn join(&self, other: &Self) {
        let mut interest = self.interest.lock();
        if !interest.works.iter().any(|work| Arc::ptr_eq(work, &other.work)) {
            other.work.replace_waiter(None, interest.waiter);
            interest.works.push(other.work.clone());
        }
    }

    fn change_waiter(&self, change: impl FnOnce(Option<Waiter>) -> Option<Waiter>) {
        let Interest { waiter, works } = &mut *self.interest.lock();
        let old = std::mem::replace(waiter, change(*waiter));
        works.iter().for_each(|work| work.replace_waiter(old, *waiter));
    }

    /// Returns whether the requester's own work, or work that it has joined, is only waiting for a connection.
    pub fn is_queued(&self) -> bool {
        self.interest.lock().works.iter().any(|work| work.progress.borrow().are_all_queued())
    }

    /// Awaits `work` for at most `limit`, without counting the time for which [`Self::is_queued`] holds.
    pub async fn timeout_outside_queue<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let (mut work, deadline, mut extension) = (pin!(work), Instant::now() + limit, Duration::ZERO);
        while Instant::now() < deadline + extension.min(TIMEOUT_EXTENSION_MAX) {
            match timeout(QUEUE_CHECK_INTERVAL, &mut work).await {
                Ok(output) => return Some(output),
                Err(_) => extension += QUEUE_CHECK_INTERVAL * u32::from(self.is_queued()),
            }
        }
        None
    }

    /// Waits until the first request has reached the limiter of an upstream server.
    pub async fn wait_until_begun(&self) {
        self.wait_until(|progress| progress.has_begun).await;
    }

    /// Waits until all unanswered requests are queued, so that dropping them wastes no work of an upstream server.
    pub async fn wait_until_queued(&self) {
        self.wait_until(WorkProgress::are_all_queued).await;
    }

    /// Waits until demand needs the connection of the latest response. The caller should then drop that response.
    pub async fn wait_until_displaced(&self) {
        self.wait_until(|progress| progress.is_displaced && progress.unanswered == 0).await;
    }

    async fn wait_until(&self, condition: impl FnMut(&WorkProgress) -> bool) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.work.progress.subscribe().wait_for(condition).await;
    }

    /// Counts a request as unanswered until the result is dropped.
    pub(super) fn count_unanswered(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.unanswered)
    }

    /// Counts an unanswered request as queued until the result is dropped.
    pub(super) fn count_queued(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.queued)
    }
}

/// Turns a client's demand into extra work when it is dropped.
pub struct ClientPresence(Requester);

impl Drop for ClientPresence {
    fn drop(&mut self) {
        self.0.change_waiter(|_| None);
    }
}

/// Adds one to a count of an [`UpstreamWork`] for as long as this value exists.
pub(super) struct CountedRequest<'a> {
    work: &'a UpstreamWork,
    count: fn(&mut WorkProgress) -> &mut usize,
}

impl<'a> CountedRequest<'a> {
    fn new(work: &'a UpstreamWork, count: fn(&mut WorkProgress) -> &mut usize) -> Self {
        work.progress.send_modify(|progress| {
            progress.has_begun = true;
            *count(progress) += 1;
        });
        Self { work, count }
    }
}

impl Drop for CountedRequest<'_> {
    fn drop(&mut self) {
        self.work.progress.send_modify(|progress| *(self.count)(progress) -= 1);
    }
}
