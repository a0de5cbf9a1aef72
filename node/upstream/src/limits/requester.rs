//! Connects upstream requests with the clients that wait for them, so that the limiter can tell demand from extra work.
//!
//! Locks are taken in this order: an [`Interest`], the links of an [`UpstreamWork`], a host's queue.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_content::rules::access::Admitted;
use imirror_content::{KeyHash, Url};
use imirror_protocol::download::timeouts::DEADLINE;
use imirror_protocol::download::{Standing, WaitingClient};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::limiter::{ClientId, Parallelism, RequestId, TICK, Waiter, count};
use super::order::{PlaceInOrder, RequestOrder};
use super::queue::HostQueue;
use crate::Timeouts;

/// The longest wait for upstream if there is a fallback. apt and dnf give up after 30 seconds without a response.
const WAIT_WITH_FALLBACK_MAX: Duration = Duration::from_secs(25);

/// The party for which upstream requests are sent, with the verdict of the access rules. Clones share their state, so
/// one value follows all requests for one file.
#[derive(Clone)]
pub struct Requester<A = Result<Admitted, String>> {
    interest: Arc<Mutex<Interest>>,
    pub(crate) work: Arc<UpstreamWork>,
    admission: A,
}

/// A party that has its place in an order and can wait for the work of others, but cannot send a request.
pub type UnadmittedRequester = Requester<()>;

/// A requester's client, and the work for which that client waits: the requester's own, and any that it has joined.
struct Interest {
    /// Tells this request from the other requests for the same file.
    id: u64,
    waiter: Option<Waiter>,
    works: Vec<Arc<UpstreamWork>>,
    deadline: Instant,
}

type JoinedClient = (Weak<Mutex<Interest>>, Standing);

/// The upstream requests of one requester.
#[derive(Default)]
pub(crate) struct UpstreamWork {
    pub(crate) links: Mutex<WorkLinks>,
    pub(crate) place: PlaceInOrder,
    /// The requests that would have gone to the same mirror without a node, by their IDs. No other lock is held with this.
    clients: Mutex<BTreeMap<u64, JoinedClient>>,
    progress: watch::Sender<WorkProgress>,
    /// The time of the last sign that upstream is working on the requests.
    active_at: Mutex<Option<Instant>>,
    /// Whether this is a second attempt that has received nothing yet.
    is_unanswered_second_attempt: AtomicBool,
    /// The upstream URLs that have responded with an older version than the cached one.
    older_sources: Mutex<BTreeSet<KeyHash>>,
    waiter_changed: Notify,
    waiter_removed: Notify,
}

#[derive(Default)]
pub(crate) struct WorkLinks {
    /// The waiting clients, each with its number of requests.
    pub(crate) waiters: BTreeMap<Waiter, usize>,
    pub(crate) requests: Vec<(Arc<HostQueue>, RequestId)>,
}

#[derive(Default)]
struct WorkProgress {
    has_begun: bool,
    unanswered: usize,
    /// When `unanswered` last rose from zero.
    asked_at: Option<Instant>,
    /// The unanswered requests that are waiting for a connection.
    queued: usize,
    /// The unanswered requests that are waiting for earlier responses on their connection.
    pipelined: usize,
    /// The unanswered requests whose bodies are arriving, but must be complete before they can be identified.
    buffered: usize,
    /// The running tasks in which the node processes a response.
    local_tasks: usize,
    /// The last times at which [`Self::are_all_queued`] and [`Self::waits_for_node`] held before a count changed.
    queued_at: Option<Instant>,
    waited_for_node_at: Option<Instant>,
    /// The start of the current period in which [`Self::are_all_queued`] holds, and the length of the earlier periods.
    queued_since: Option<Instant>,
    earlier_queue_time: Duration,
}

impl WorkProgress {
    fn are_all_queued(&self) -> bool {
        self.queued + self.pipelined >= self.unanswered.max(1)
    }

    /// Returns whether the work waits for the node itself, and not for upstream.
    fn waits_for_node(&self) -> bool {
        let has_only_local_tasks = self.local_tasks > 0 && self.unanswered == 0;
        self.are_all_queued() || has_only_local_tasks
    }

    fn last_queued(&self) -> Option<Instant> {
        self.are_all_queued().then(Instant::now).or(self.queued_at)
    }

    fn last_waited_for_node(&self) -> Option<Instant> {
        self.waits_for_node().then(Instant::now).or(self.waited_for_node_at)
    }

    fn queue_time(&self) -> Duration {
        self.earlier_queue_time + self.queued_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn change_count(&mut self, count: fn(&mut Self) -> &mut usize, change: isize) {
        self.queued_at = self.last_queued();
        self.waited_for_node_at = self.last_waited_for_node();
        self.has_begun = true;
        if self.unanswered == 0 {
            self.asked_at = Some(Instant::now());
        }
        *count(self) = count(self).saturating_add_signed(change);
        self.earlier_queue_time = self.queue_time();
        self.queued_since = self.are_all_queued().then(Instant::now);
    }
}

impl Interest {
    /// Returns `None` unless a client or a peer is waiting, and its request is due.
    fn as_waiting_client(&self, standing: Standing) -> Option<WaitingClient> {
        self.waiter.filter(|waiter| waiter.client.is_real() && !waiter.is_early)?;
        Some(WaitingClient { id: self.id, standing, is_overdue: Instant::now() >= self.deadline })
    }
}

impl UpstreamWork {
    /// Returns when upstream last worked on these requests, or on others to a host whose response they await.
    fn last_activity(&self) -> Option<Instant> {
        let own = *self.active_at.lock();
        if self.progress.borrow().unanswered == 0 {
            return own;
        }
        self.links.lock().requests.iter().filter_map(|(queue, id)| queue.last_activity_for(*id)).chain(own).max()
    }

    /// Returns when the current silence began, unless that was before anything happened.
    fn silent_since(&self) -> Option<Instant> {
        let waited_for_node = self.progress.borrow().last_waited_for_node();
        waited_for_node.max(self.last_activity())
    }

    fn replace_waiter(&self, old: Option<Waiter>, new: Option<Waiter>) {
        let WorkLinks { waiters, requests } = &mut *self.links.lock();
        if let Some(waiter) = new {
            count(waiters, waiter, 1);
        }
        if let Some(waiter) = old {
            count(waiters, waiter, -1);
            self.waiter_removed.notify_waiters();
        }
        for (queue, id) in requests {
            queue.replace_waiter(*id, old.filter(|waiter| !waiters.contains_key(waiter)), new);
        }
    }
}

impl UnadmittedRequester {
    /// Creates a requester whose requests are the node's own demand.
    pub fn for_node() -> Self {
        Self::for_client(ClientId::Node, Parallelism::Unchanged)
    }

    /// Creates a requester whose requests are demand, as far as the client's parallelism allows.
    pub fn for_client(client: ClientId, parallelism: Parallelism) -> Self {
        Self::new(Some(Waiter { client, parallelism, is_early: false }), PlaceInOrder::default())
    }

    /// Like [`Self::for_client`], for a request that must not overtake the earlier ones in `order`.
    pub fn next_in_order(client: ClientId, parallelism: Parallelism, order: &RequestOrder) -> Self {
        Self::new(Some(Waiter { client, parallelism, is_early: false }), order.next_place())
    }

    fn new(waiter: Option<Waiter>, place: PlaceInOrder) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let work = Arc::new(UpstreamWork { place, ..UpstreamWork::default() });
        work.replace_waiter(None, waiter);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let interest = Interest { id, waiter, works: vec![work.clone()], deadline: Instant::now() + DEADLINE };
        Self { interest: Arc::new(Mutex::new(interest)), work, admission: () }
    }
}

impl Requester {
    /// Creates a requester for work that the node does for all its clients because of the `admitted` request.
    pub fn for_all_clients(admitted: &Admitted) -> Self {
        UnadmittedRequester::for_node().admitted_as(admitted.for_all_clients())
    }

    /// Creates a requester with the same admission, whose requests use only the connections that demand leaves, until a
    /// client joins them.
    #[must_use]
    pub fn to_extra_work(&self) -> Self {
        UnadmittedRequester::new(None, PlaceInOrder::default()).with_admission(self.admission.clone())
    }

    /// Creates a requester with the same admission, each of whose requests opens a new HTTP/1.1 connection.
    #[must_use]
    pub fn to_second_attempt(&self) -> Self {
        let requester = UnadmittedRequester::for_client(ClientId::SecondAttempts, Parallelism::Unchanged);
        requester.work.is_unanswered_second_attempt.store(true, Ordering::Relaxed);
        requester.with_admission(self.admission.clone())
    }

    /// Creates a requester for the same client's next request, which has been `admitted`.
    #[must_use]
    pub fn to_next_request(&self, admitted: Admitted) -> Self {
        let waiter = self.interest.lock().waiter;
        UnadmittedRequester::new(waiter, PlaceInOrder::default()).admitted_as(admitted)
    }

    /// Creates a requester for another request of the same client, whose deadline has already passed.
    #[must_use]
    pub fn to_retry(&self) -> Self {
        let waiter = self.interest.lock().waiter;
        let requester = UnadmittedRequester::new(waiter, PlaceInOrder::default());
        requester.interest.lock().deadline = Instant::now();
        requester.with_admission(self.admission.clone())
    }

    /// Returns whether this requester comes from [`Self::to_second_attempt`], and its presence has not been dropped.
    pub fn is_second_attempt(&self) -> bool {
        self.interest.lock().waiter.is_some_and(|waiter| waiter.client == ClientId::SecondAttempts)
    }

    /// # Errors
    /// Fails with `DestinationForbidden` if the access rules have refused the node's own work.
    pub(crate) fn admission(&self) -> Result<&Admitted, Fault> {
        self.admission.as_ref().map_err(|reason| Fault::forbidden(reason.as_str()))
    }

    pub fn client_address(&self) -> Option<IpAddr> {
        self.admission.as_ref().ok()?.facts().client
    }
}

impl<A> Requester<A> {
    /// Returns a requester that shares this one's state, but cannot send a request.
    pub fn to_unadmitted(&self) -> UnadmittedRequester {
        self.with_admission(())
    }

    /// Returns a requester that shares this one's state, and works for the `admitted` request.
    pub fn admitted_as(&self, admitted: Admitted) -> Requester {
        self.with_admission(Ok(admitted))
    }

    pub(crate) fn with_admission<B>(&self, admission: B) -> Requester<B> {
        Requester { interest: self.interest.clone(), work: self.work.clone(), admission }
    }

    /// Returns a number by which a peer can tell this requester's client from the node's other clients.
    pub fn run_number(&self) -> u64 {
        let client = self.interest.lock().waiter.map(|waiter| waiter.client);
        BuildHasherDefault::<DefaultHasher>::default().hash_one(client)
    }

    /// Records that the cache, a peer, another download or upstream is serving the request, so that the client's later
    /// requests can go upstream.
    pub fn record_source(&self) {
        self.work.place.record_source();
    }

    /// Sets whether the client has pipelined its request and is still receiving earlier responses.
    pub fn set_early(&self, is_early: bool) {
        self.interest.lock().deadline = Instant::now() + DEADLINE;
        self.change_waiter(|waiter| Some(Waiter { is_early, ..waiter? }));
    }

    /// Waits until the client has received the responses that come before this one in its pipeline.
    pub async fn wait_until_due(&self) {
        self.wait_for_waiter(|| !self.is_early()).await;
    }

    /// Waits until the client's [presence](Self::presence) has ended.
    pub async fn wait_until_gone(&self) {
        self.wait_for_waiter(|| self.interest.lock().waiter.is_none()).await;
    }

    async fn wait_for_waiter(&self, condition: impl Fn() -> bool) {
        loop {
            let changed = self.work.waiter_changed.notified();
            if condition() {
                return;
            }
            changed.await;
        }
    }

    /// Returns when the request stops waiting for anything but its own mirror. See [`DEADLINE`]. The time of a pipelined
    /// request starts again when it becomes due.
    pub fn deadline(&self) -> Instant {
        self.interest.lock().deadline
    }

    /// Waits until the request is due and its [deadline](Self::deadline) has passed.
    pub async fn wait_until_deadline(&self) {
        self.wait_until_due().await;
        sleep_until(self.deadline()).await;
    }

    /// Returns a guard whose drop means that the client has gone.
    pub fn presence(&self) -> ClientPresence {
        ClientPresence(self.with_admission(()))
    }

    /// Makes this requester's client wait for the requests of `other` too.
    pub fn join(&self, other: &Requester) {
        let mut interest = self.interest.lock();
        if !interest.works.iter().any(|work| Arc::ptr_eq(work, &other.work)) {
            other.work.replace_waiter(None, interest.waiter);
            interest.works.push(other.work.clone());
            self.record_source();
        }
    }

    /// Like [`Self::join`], for a client of the same mirror, which can therefore cause a further attempt there.
    pub fn join_as_client(&self, other: &Requester, standing: Standing) {
        self.join(other);
        if !Arc::ptr_eq(&self.interest, &other.interest) {
            let id = self.id();
            let mut clients = other.work.clients.lock();
            let (_, known) = clients.entry(id).or_insert_with(|| (Arc::downgrade(&self.interest), standing));
            *known = standing.max(*known);
        }
    }

    /// Returns a number that only the clones of this requester share.
    pub fn id(&self) -> u64 {
        self.interest.lock().id
    }

    /// Describes this requester's client, unless the request is the node's own, is not due, or has been given up.
    pub fn as_waiting_client(&self, standing: Standing) -> Option<WaitingClient> {
        self.interest.lock().as_waiting_client(standing)
    }

    /// Returns the party that waits for this requester's requests, unless it has left.
    pub fn client(&self) -> Option<ClientId> {
        self.interest.lock().waiter.map(|waiter| waiter.client)
    }

    /// Lists this requester's client and those that have [joined it](Self::join_as_client), as far as they are waiting.
    pub fn waiting_clients(&self) -> Vec<WaitingClient> {
        let mut joined = Vec::new();
        self.work.clients.lock().retain(|_, (interest, standing)| {
            interest.upgrade().map(|interest| joined.push((interest, *standing))).is_some()
        });
        let joined = joined.iter().filter_map(|(interest, standing)| interest.lock().as_waiting_client(*standing));
        self.as_waiting_client(Standing::Requesting).into_iter().chain(joined).collect()
    }

    /// Returns whether several clients wait for this requester's own requests.
    pub(crate) fn is_shared(&self) -> bool {
        self.work.links.lock().waiters.len() > 1
    }

    /// Returns whether the client has pipelined its request and is still receiving earlier responses.
    pub(crate) fn is_early(&self) -> bool {
        self.interest.lock().waiter.is_some_and(|waiter| waiter.is_early)
    }

    fn change_waiter(&self, change: impl FnOnce(Option<Waiter>) -> Option<Waiter>) {
        let Interest { waiter, works, .. } = &mut *self.interest.lock();
        let old = std::mem::replace(waiter, change(*waiter));
        works.iter().for_each(|work| work.replace_waiter(old, *waiter));
        self.work.waiter_changed.notify_waiters();
    }

    /// Returns whether the requester's own work, or work that it has joined, is only waiting for its turn.
    pub fn is_queued(&self) -> bool {
        self.interest.lock().works.iter().any(|work| work.progress.borrow().are_all_queued())
    }

    /// Returns whether the node keeps the client waiting, because the work is queued or its response is being buffered.
    pub fn is_held_back(&self) -> bool {
        self.is_queued() || self.interest.lock().works.iter().any(|work| work.progress.borrow().buffered > 0)
    }

    /// Awaits `work`. Returns `None` if upstream is silent for `limit`, or if the client is about to give up. Time in a
    /// queue or in a local task is not silence.
    pub async fn unless_silent_for<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.unless_works_are_silent_for(limit, work, |_| true).await
    }

    /// Like [`Self::unless_silent_for`], but a second attempt ends the silence only with its response. The arrival of
    /// other clients therefore does not prolong the wait for a silent mirror.
    pub async fn unless_all_attempts_are_silent_for<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let counts = |work: &UpstreamWork| !work.is_unanswered_second_attempt.load(Ordering::Relaxed);
        self.unless_works_are_silent_for(limit, work, counts).await
    }

    async fn unless_works_are_silent_for<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
        counts: fn(&UpstreamWork) -> bool,
    ) -> Option<T> {
        let mut work = pin!(work);
        let limit = limit.min(WAIT_WITH_FALLBACK_MAX);
        let mut deadline = Instant::now() + limit;
        let latest = Instant::now() + WAIT_WITH_FALLBACK_MAX;
        while Instant::now() < deadline {
            if let Ok(output) = timeout_at(deadline, &mut work).await {
                return Some(output);
            }
            let silent_since = self
                .interest
                .lock()
                .works
                .iter()
                .filter(|work| counts(work))
                .filter_map(|work| work.silent_since())
                .max();
            deadline = silent_since.map_or(deadline, |since| latest.min(since + limit));
        }
        None
    }

    /// Ends the current silence, for example because a connection has been established.
    pub fn record_activity(&self) {
        *self.work.active_at.lock() = Some(Instant::now());
    }

    /// Ends the current silence, because a response's headers or a part of its body have arrived.
    pub fn record_response(&self) {
        self.record_activity();
        self.work.is_unanswered_second_attempt.store(false, Ordering::Relaxed);
    }

    /// Records that `source` has responded with an older version than the cached one.
    pub fn record_older_version(&self, source: &Url) {
        self.work.older_sources.lock().insert(source.key_hash());
    }

    /// Returns whether `source` has sent older top-level metadata than the cache has, to this request or a joined one.
    pub fn has_found_older_version(&self, source: &Url) -> bool {
        self.interest.lock().works.iter().any(|work| work.older_sources.lock().contains(&source.key_hash()))
    }

    /// Runs `task`, whose duration counts as upstream's silence only while one of this requester's requests is unanswered.
    pub async fn run_local_task<T>(&self, task: impl Future<Output = T>) -> T {
        let _running = CountedRequest::new(&self.work, |progress| &mut progress.local_tasks);
        task.await
    }

    /// Waits until the first request has reached the limiter of an upstream server.
    pub async fn wait_until_begun(&self) {
        self.wait_until(|progress| progress.has_begun).await;
    }

    /// Waits until all unanswered requests are queued, so that dropping them wastes no work of an upstream server.
    pub async fn wait_until_queued(&self) {
        self.wait_until(WorkProgress::are_all_queued).await;
    }

    /// Waits until no request is waiting for a connection.
    pub async fn wait_until_sent(&self) {
        self.wait_until(|progress| progress.queued == 0).await;
    }

    /// Waits for `delay`, which starts again while the requests are queued behind responses that are arriving.
    pub async fn wait_until_late(&self, delay: Duration) {
        let mut deadline = Instant::now() + delay;
        while Instant::now() < deadline {
            sleep_until(deadline).await;
            let queued_at =
                self.interest.lock().works.iter().filter_map(|work| work.progress.borrow().last_queued()).max();
            deadline = queued_at.min(self.work.last_activity()).map_or(deadline, |at| at + delay);
        }
    }

    /// Returns whether this requester's own requests are unanswered, and have made no progress for [`DEADLINE`] outside the
    /// node's queues. The host's responses to other requests do not count, because they cannot show that none was lost.
    pub fn is_silent(&self) -> bool {
        let active_at = *self.work.active_at.lock();
        let progress = self.work.progress.borrow();
        let since = progress.last_queued().max(progress.asked_at).max(active_at);
        progress.unanswered > 0 && since.is_some_and(|since| since.elapsed() >= DEADLINE)
    }

    /// Awaits `work` for `timeout`, and then for as long as a client waits if `waits_for_clients` is set.
    ///
    /// # Errors
    /// Returns the time that has passed if `work` has not finished by then.
    pub async fn within_timeout<T>(
        &self,
        timeout: Duration,
        waits_for_clients: bool,
        work: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        let timed_out = async {
            sleep(timeout).await;
            let extended_at = Instant::now();
            if waits_for_clients {
                self.wait_until_clients_have_left().await;
            }
            timeout + extended_at.elapsed()
        };
        tokio::select! {
            biased;
            output = work => Ok(output),
            waited = timed_out => Err(waited),
        }
    }

    /// Waits until no client or peer waits for this requester's work, or until the longest client timeout has passed.
    pub async fn wait_until_clients_have_left(&self) {
        let latest = Instant::now() + Timeouts::LONGEST.head;
        loop {
            let removed = self.work.waiter_removed.notified();
            let has_client = self.work.links.lock().waiters.keys().any(|waiter| waiter.client.is_real());
            if !has_client || timeout_at(latest, removed).await.is_err() {
                return;
            }
        }
    }

    /// Waits until a response occupies a connection to a host whose limit keeps a client waiting. The caller should then
    /// drop that response if nobody reads it.
    pub async fn wait_until_blocking_demand(&self) {
        loop {
            sleep(TICK).await;
            if self.work.links.lock().requests.iter().any(|(queue, _)| queue.is_demand_blocked()) {
                return;
            }
        }
    }

    /// Returns whether a client, a peer or the node itself waits for this requester's requests.
    pub fn is_awaited(&self) -> bool {
        !self.work.links.lock().waiters.is_empty()
    }

    async fn wait_until(&self, condition: impl FnMut(&WorkProgress) -> bool) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.work.progress.subscribe().wait_for(condition).await;
    }

    /// Counts a request as unanswered until the result is dropped.
    pub fn count_unanswered(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.unanswered)
    }

    /// Counts an unanswered request as waiting in a pipeline until the result is dropped.
    pub(crate) fn count_pipelined(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.pipelined)
    }

    /// Counts the response to an unanswered request as being buffered until the result is dropped.
    pub(crate) fn count_buffered(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.buffered)
    }

    /// Counts an unanswered request as queued until the result is dropped.
    pub(crate) fn count_queued(&self) -> CountedRequest<'_> {
        CountedRequest::new(&self.work, |progress| &mut progress.queued)
    }
}

/// Turns a client's demand into extra work when it is dropped.
pub struct ClientPresence(UnadmittedRequester);

impl ClientPresence {
    /// Returns how long the work for which the client waits has been waiting for its turn.
    pub fn queue_time(&self) -> Duration {
        self.0.interest.lock().works.iter().map(|work| work.progress.borrow().queue_time()).max().unwrap_or_default()
    }
}

impl Drop for ClientPresence {
    fn drop(&mut self) {
        self.0.change_waiter(|_| None);
    }
}

/// Adds one to a count of an [`UpstreamWork`] for as long as this value exists.
pub struct CountedRequest<'a> {
    work: &'a UpstreamWork,
    count: fn(&mut WorkProgress) -> &mut usize,
}

impl<'a> CountedRequest<'a> {
    fn new(work: &'a UpstreamWork, count: fn(&mut WorkProgress) -> &mut usize) -> Self {
        work.progress.send_modify(|progress| progress.change_count(count, 1));
        Self { work, count }
    }
}

impl Drop for CountedRequest<'_> {
    fn drop(&mut self) {
        self.work.progress.send_modify(|progress| progress.change_count(self.count, -1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queue_time_excludes_the_wait_for_upstream() {
        let requester = UnadmittedRequester::for_node();
        let presence = requester.presence();
        let _unanswered = requester.count_unanswered();
        for expected in [2, 4] {
            sleep(Duration::from_secs(10)).await;
            let _queued = requester.count_queued();
            sleep(Duration::from_secs(2)).await;
            assert_eq!(presence.queue_time().as_secs(), expected);
        }
    }
}
