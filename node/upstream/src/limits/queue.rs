//! Drives the limiter of each host: makes requests wait for their turn, and holds the connections that requests share.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::tasks;
use imirror_content::Url;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::file_refusal::LimitChecks;
use super::limiter::{Action, HostLimiter, LaneId, Refusal, RequestId, RequestProfile, TICK, Transport, Waiter};
use super::requester::UpstreamWork;
use crate::Requester;
use crate::connections::pool::IDLE_CONNECTIONS_PER_SERVER_MAX;
use crate::http_versions::http2::Http2Connection;
use crate::http_versions::pipelining::Pipeline;

/// How long the node remembers that a host has mishandled HTTP/2 or pipelining.
const HOST_MEMORY: Duration = Duration::from_secs(600);

/// Maximum number of hosts without requests about which the node remembers what it has learned.
const IDLE_HOSTS_MAX: usize = 1024;

/// The queues of all upstream servers, by scheme, host and port.
pub(crate) struct HostQueues {
    queues: Mutex<HashMap<Arc<str>, Arc<HostQueue>>>,
    connections_max: usize,
}

impl HostQueues {
    /// Creates the queues for hosts to each of which one client can cause `connections_max` connections.
    pub(crate) fn new(connections_max: usize) -> Self {
        Self { queues: Mutex::default(), connections_max }
    }

    pub(crate) fn enqueue(&self, origin: &str, profile: RequestProfile, requester: &Requester) -> Ticket {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(origin) {
            return queue.enqueue(profile, requester);
        }
        if queues.len() >= IDLE_HOSTS_MAX {
            let now = Instant::now();
            let idle = queues.values().filter_map(|queue| Some((queue.idle_time(now)?, queue.name.clone())));
            idle.max().and_then(|(_, name)| queues.remove(&name));
        }
        queues
            .entry(origin.into())
            .or_insert_with(|| HostQueue::new(origin, self.connections_max))
            .enqueue(profile, requester)
    }

    /// Closes the HTTP/2 connections that have been idle for `timeout`, and returns whether there were any. Also drops
    /// the queues that have nothing left to remember.
    pub(crate) fn close_idle_connections(&self, timeout: Duration) -> bool {
        let now = Instant::now();
        let mut has_closed = false;
        self.queues.lock().retain(|_, queue| {
            let is_remembered = queue.idle_time(now).is_none_or(|time| time < HOST_MEMORY);
            has_closed |=
                queue.state.lock().idle_http2.extract_if(.., |(_, since)| now - *since >= timeout).count() > 0;
            is_remembered
        });
        has_closed
    }

    pub(crate) fn all(&self) -> Vec<Arc<HostQueue>> {
        self.queues.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, origin: &str) -> Option<Arc<HostQueue>> {
        self.queues.lock().get(origin).cloned()
    }
}

/// The requests to one upstream server or to the parent proxy.
///
/// The lock of a server's queue is taken before that of the connection pool, and the lock of the parent proxy's queue
/// is taken last.
pub(crate) struct HostQueue {
    /// The name of the host in messages.
    pub(crate) name: Arc<str>,
    state: Mutex<QueueState>,
    progress: AtomicU64,
    progress_at: Mutex<Option<Instant>>,
    pub(crate) limit_checks: LimitChecks,
}

#[derive(Default)]
struct QueueState {
    limiter: HostLimiter,
    tickets: HashMap<RequestId, watch::Sender<TicketState>>,
    waiting: HashSet<RequestId>,
    is_ticking: bool,
    last_used_at: Option<Instant>,
    last_served_file: Option<Url>,
    /// Whether the host has responded to the last request for a file with a redirect.
    is_redirecting: bool,
    pipelines: HashMap<LaneId, Arc<Pipeline>>,
    /// The HTTP/2 connections that are in use and can be used again.
    http2: HashMap<LaneId, Http2Connection>,
    idle_http2: Vec<(Http2Connection, Instant)>,
    http2_avoided_until: Option<Instant>,
    pipelining_avoided_until: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TicketState {
    Waiting,
    Running(LaneId, Transport),
}

impl QueueState {
    fn set_ticket_state(&mut self, id: RequestId, new: TicketState) {
        let Some(state) = self.tickets.get(&id) else { return };
        _ = if new == TicketState::Waiting { self.waiting.insert(id) } else { self.waiting.remove(&id) };
        state.send_replace(new);
    }

    fn carry_out(&mut self, action: Action, now: Instant) {
        match action {
            Action::Start(id, lane, transport) => self.set_ticket_state(id, TicketState::Running(lane, transport)),
            Action::Release(lane) => {
                // Dropping a pipeline returns its connection to the pool, where the next request must find it.
                self.pipelines.remove(&lane);
                self.idle_http2.extend(self.http2.remove(&lane).map(|connection| (connection, now)));
                self.idle_http2.truncate(IDLE_CONNECTIONS_PER_SERVER_MAX);
            }
        }
    }
}

impl HostQueue {
    pub(crate) fn new(name: &str, connections_max: usize) -> Arc<Self> {
        let state = QueueState { limiter: HostLimiter::new(connections_max), ..QueueState::default() };
        Arc::new(Self {
            name: name.into(),
            state: Mutex::new(state),
            progress: AtomicU64::new(0),
            progress_at: Mutex::default(),
            limit_checks: LimitChecks::default(),
        })
    }

    pub(crate) fn enqueue(self: &Arc<Self>, mut profile: RequestProfile, requester: &Requester) -> Ticket {
        let (sender, receiver) = watch::channel(TicketState::Waiting);
        let work = &requester.work;
        let mut links = work.links.lock();
        let id = self.update(|state, _| {
            // A redirect is short whatever the file's size, so later requests need not wait for it.
            profile.size = profile.size.map(|size| if state.is_redirecting { 0 } else { size });
            let id = state.limiter.enqueue(profile, links.waiters.keys().copied().collect());
            state.tickets.insert(id, sender);
            state.waiting.insert(id);
            id
        });
        links.requests.push((self.clone(), id));
        Ticket { queue: self.clone(), id, state: receiver, work: work.clone() }
    }

    pub(crate) fn replace_waiter(self: &Arc<Self>, id: RequestId, old: Option<Waiter>, new: Option<Waiter>) {
        self.update(|state, _| {
            if let Some(waiter) = new {
                state.limiter.set_waiting(id, waiter, true);
            }
            if let Some(waiter) = old {
                state.limiter.set_waiting(id, waiter, false);
            }
        });
    }

    /// Returns the number of concurrent downloads that the host is known to accept, if it has a limit.
    pub(crate) fn learned_limit(&self) -> Option<usize> {
        self.state.lock().limiter.confirmed_limit(Instant::now())
    }

    /// Records a public file that the host is sending.
    pub(crate) fn record_served_file(&self, url: &Url) {
        self.state.lock().last_served_file = Some(url.clone());
    }

    pub(crate) fn record_whether_redirecting(&self, is_redirecting: bool) {
        self.state.lock().is_redirecting = is_redirecting;
    }

    pub(crate) fn last_served_file(&self) -> Option<Url> {
        self.state.lock().last_served_file.clone()
    }

    pub(crate) fn is_restricted(&self) -> bool {
        self.state.lock().limiter.has_limit(Instant::now())
    }

    pub(crate) fn has_demand(&self) -> bool {
        self.state.lock().limiter.has_demand()
    }

    pub(crate) fn is_demand_blocked(&self) -> bool {
        self.state.lock().limiter.is_demand_blocked()
    }

    pub(crate) fn has_waiting_requests(&self) -> bool {
        !self.state.lock().waiting.is_empty()
    }

    /// Returns a number that increases whenever the host sends something.
    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Returns when the host last sent something, unless it has refused the request `id`. Its other responses can fill
    /// the uplink and delay that request, but show that the host is working.
    pub(crate) fn last_activity_for(&self, id: RequestId) -> Option<Instant> {
        let progress_at = (*self.progress_at.lock())?;
        if self.state.lock().limiter.is_retry(id) { None } else { Some(progress_at) }
    }

    /// Returns whether a lane may use HTTP/2. Servers that limit their visitors count each stream as a download, but a
    /// whole pipeline as one.
    pub(crate) fn allows_http2(&self) -> bool {
        !self.is_restricted() && self.state.lock().http2_avoided_until < Some(Instant::now())
    }

    pub(crate) fn take_idle_http2(&self) -> Option<Http2Connection> {
        let idle = &mut self.state.lock().idle_http2;
        std::iter::from_fn(|| idle.pop()).map(|(connection, _)| connection).find(Http2Connection::accepts_streams)
    }

    /// Records that the host has mishandled HTTP/2. Running streams continue, and new requests use HTTP/1.1.
    pub(crate) fn avoid_http2(&self, reason: &dyn std::fmt::Display) {
        tracing::debug!(host = &*self.name, %reason, "HTTP/2 failed, so the node uses HTTP/1.1");
        let mut state = self.state.lock();
        state.http2_avoided_until = Some(Instant::now() + HOST_MEMORY);
        state.http2.clear();
        state.idle_http2.clear();
    }

    pub(crate) fn avoid_pipelining(&self) {
        let mut state = self.state.lock();
        state.pipelining_avoided_until = Some(Instant::now() + HOST_MEMORY);
        state.limiter.supports_pipelining = false;
    }

    fn idle_time(&self, now: Instant) -> Option<Duration> {
        let state = self.state.lock();
        if !state.tickets.is_empty() {
            return None;
        }
        state.last_used_at.map(|used_at| now - used_at)
    }

    /// Applies a change, and carries out the limiter's decisions.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut QueueState, Instant) -> T) -> T {
        let state = &mut *self.state.lock();
        let now = Instant::now();
        let result = change(state, now);
        state.last_used_at = Some(now);
        state.limiter.schedule(now).into_iter().for_each(|action| state.carry_out(action, now));
        if !state.waiting.is_empty()
            && state.limiter.depends_on_time()
            && !std::mem::replace(&mut state.is_ticking, true)
        {
            self.clone().schedule_tick();
        }
        result
    }

    fn schedule_tick(self: Arc<Self>) {
        tasks::spawn("advance a host's queue", async move {
            sleep(TICK).await;
            self.update(|state, _| state.is_ticking = false);
        });
    }
}

/// The way in which a request can now be sent.
pub(crate) enum Turn {
    /// The request opens a connection, or takes an idle one.
    Connection,
    Pipeline(Arc<Pipeline>),
    /// The request shares another request's HTTP/2 connection.
    Stream(Http2Connection),
}

/// A request's place in a host's queue, and later its lane. Dropping the ticket frees either.
pub(crate) struct Ticket {
    queue: Arc<HostQueue>,
    id: RequestId,
    state: watch::Receiver<TicketState>,
    work: Arc<UpstreamWork>,
}

impl Ticket {
    pub(crate) fn queue(&self) -> &Arc<HostQueue> {
        &self.queue
    }

    /// Waits until the request can be sent. A queue that advances is never a reason to fail, however long it is.
    ///
    /// # Errors
    /// Fails with `Limit` if the host sends nothing at all for `timeout`.
    pub(crate) async fn wait_for_turn(&self, requester: &Requester, timeout: Duration) -> Result<Turn, Fault> {
        let mut states = self.state.clone();
        let mut queued = None;
        loop {
            if *states.borrow_and_update() != TicketState::Waiting {
                match self.take_turn() {
                    Some(turn) => return Ok(turn),
                    None => self.requeue(true),
                }
                continue;
            }
            queued.get_or_insert_with(|| requester.count_queued());
            let progress = self.queue.progress();
            if tokio::time::timeout(timeout, states.changed()).await.is_err() && self.queue.progress() == progress {
                return Err(self.stalled_queue_fault(timeout));
            }
        }
    }

    fn take_turn(&self) -> Option<Turn> {
        let mut queue = self.queue.state.lock();
        let TicketState::Running(lane, transport) = *self.state.borrow() else { return None };
        match transport {
            Transport::Exclusive => Some(Turn::Connection),
            Transport::Pipeline => Some(Turn::Pipeline(queue.pipelines.entry(lane).or_default().clone())),
            Transport::Http2 => queue.http2.get(&lane).filter(|it| it.can_be_shared()).cloned().map(Turn::Stream),
        }
    }

    fn stalled_queue_fault(&self, timeout: Duration) -> Fault {
        let host = &self.queue.name;
        let seconds = timeout.as_secs();
        let detail = format!(
            "all connections that the node can open to {host} are in use, and none has received data for {seconds} s"
        );
        Fault::new(Cause::Limit { detail: detail.into() })
    }

    /// Records that the host has sent something, which keeps the requests in its queue from timing out.
    pub(crate) fn record_progress(&self) {
        self.queue.progress.fetch_add(1, Ordering::Relaxed);
        *self.queue.progress_at.lock() = Some(Instant::now());
    }

    /// Records that `received` more bytes of the response have arrived, and how many are known to follow.
    pub(crate) fn record_bytes(&self, received: u64, bytes_to_come: u64) {
        self.record_progress();
        self.queue.update(|state, now| state.limiter.record_bytes(self.id, received, bytes_to_come, now));
    }

    /// Records that the host has responded without refusing the request. `is_persistent_http1` is known only after a
    /// file has been sent.
    pub(crate) fn accept(&self, is_persistent_http1: Option<bool>) {
        self.record_progress();
        self.queue.update(|QueueState { limiter, pipelining_avoided_until, .. }, now| {
            if let Some(is_persistent) = is_persistent_http1 {
                limiter.supports_pipelining = is_persistent && *pipelining_avoided_until < Some(now);
            }
            let earlier_limit = limiter.confirmed_limit(now);
            limiter.accept(self.id, now);
            if let (None, Some(limit)) = (earlier_limit, limiter.confirmed_limit(now)) {
                tracing::info!(host = &*self.queue.name, limit, "the host limits concurrent downloads");
            }
        });
    }

    /// Records a refusal. Returns true if the request must wait for another turn, and false if the refusal is final.
    pub(crate) fn refuse(&self, refusal: Refusal) -> bool {
        self.leave_lane_if(|limiter, now| limiter.refuse(self.id, refusal, now))
    }

    /// Makes the request wait for another turn. Unless `may_share` is set, it then gets a connection of its own.
    pub(crate) fn requeue(&self, may_share: bool) {
        self.leave_lane_if(|limiter, now| {
            limiter.requeue(self.id, may_share, now);
            true
        });
    }

    fn leave_lane_if(&self, has_left: impl FnOnce(&mut HostLimiter, Instant) -> bool) -> bool {
        self.queue.update(|state, now| {
            state.limiter.lane_of(self.id).and_then(|lane| state.http2.remove(&lane));
            has_left(&mut state.limiter, now).then(|| state.set_ticket_state(self.id, TicketState::Waiting)).is_some()
        })
    }

    /// Returns the number of connections to the host that other requests use or are opening, during this request's turn.
    pub(crate) fn other_lane_count(&self) -> usize {
        self.queue.state.lock().limiter.lane_count().saturating_sub(1)
    }

    pub(crate) fn other_served_lanes(&self) -> BTreeSet<LaneId> {
        self.queue.state.lock().limiter.other_served_lanes(self.id)
    }

    /// Returns whether no other connection to the host has been in use during this turn.
    pub(crate) fn is_alone(&self) -> bool {
        self.queue.state.lock().limiter.is_alone(self.id)
    }

    /// Returns whether this is the request's first attempt, and the host is serving other connections.
    pub(crate) fn may_be_over_limit(&self) -> bool {
        let limiter = &self.queue.state.lock().limiter;
        !limiter.is_alone(self.id) && !limiter.is_retry(self.id) && limiter.is_serving(Instant::now())
    }

    /// Makes this request's HTTP/2 connection available to other requests, now and after this request has ended.
    pub(crate) fn share_http2_connection(&self, connection: &Http2Connection) {
        self.queue.update(|state, _| {
            if let TicketState::Running(lane, _) = *self.state.borrow() {
                state.http2.insert(lane, connection.clone());
                if connection.can_be_shared() {
                    state.limiter.set_transport(self.id, Transport::Http2);
                }
            }
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.work.links.lock().requests.retain(|(queue, id)| *id != self.id || !Arc::ptr_eq(queue, &self.queue));
        self.queue.update(|state, now| {
            state.tickets.remove(&self.id);
            state.waiting.remove(&self.id);
            state.limiter.remove(self.id, now);
        });
    }
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "request {} to {}", self.id, self.queue.name)
    }
}
