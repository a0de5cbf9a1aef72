//! Drives the limiter of each host: makes requests wait for their turn, and holds the connections that requests share.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::Requester;
use super::http2::Http2Connection;
use super::limiter::{HOST_MEMORY, HostLimiter, Http2State, LaneId, Refusal, RequestId, RequestProfile, Transport};
use super::pipelining::Pipeline;
use crate::fault::{Cause, Fault};

/// Maximum number of hosts without requests about which the node remembers what it has learned.
const IDLE_HOSTS_MAX: usize = 1024;

/// The queues of all upstream servers, by scheme, host and port.
pub(super) struct HostQueues {
    queues: Mutex<HashMap<Arc<str>, Arc<HostQueue>>>,
    connections_max: usize,
}

impl HostQueues {
    /// Creates the queues for hosts to each of which one client can cause `connections_max` connections.
    pub(super) fn new(connections_max: usize) -> Self {
        Self { queues: Mutex::default(), connections_max }
    }

    pub(super) fn enqueue(&self, origin: &str, profile: RequestProfile) -> Ticket {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(origin) {
            return queue.enqueue(profile);
        }
        if queues.len() >= IDLE_HOSTS_MAX {
            let now = Instant::now();
            let idle = queues.values().filter_map(|queue| Some((queue.idle_time(now)?, queue.name.clone())));
            idle.max().and_then(|(_, name)| queues.remove(&name));
        }
        queues.entry(origin.into()).or_insert_with(|| HostQueue::new(origin, self.connections_max)).enqueue(profile)
    }

    /// Closes the HTTP/2 connections that have been idle for `timeout`, and returns whether there were any. Also drops
    /// the queues that have nothing left to remember.
    pub(super) fn close_idle_connections(&self, timeout: Duration) -> bool {
        let (now, mut has_closed) = (Instant::now(), false);
        self.queues.lock().retain(|_, queue| {
            let Some(idle_time) = queue.idle_time(now) else { return true };
            let mut state = queue.state.lock();
            if idle_time >= timeout && state.http2.take().is_some() {
                state.limiter.set_http2(Http2State::Closed, None);
                has_closed = true;
            }
            idle_time < HOST_MEMORY
        });
        has_closed
    }

    pub(super) fn all(&self) -> Vec<Arc<HostQueue>> {
        self.queues.lock().values().cloned().collect()
    }

    pub(super) fn get(&self, origin: &str) -> Option<Arc<HostQueue>> {
        self.queues.lock().get(origin).cloned()
    }
}

/// The requests to one upstream server or to the parent proxy.
///
/// The lock of a server's queue is taken before that of the connection pool, and the lock of the parent proxy's queue
/// is taken last.
pub(super) struct HostQueue {
    /// The name of the host in messages.
    pub(super) name: Arc<str>,
    state: Mutex<QueueState>,
    /// Increases whenever the host sends something.
    progress: AtomicU64,
}

struct QueueState {
    limiter: HostLimiter,
    wakers: HashMap<RequestId, Arc<Notify>>,
    pipelines: HashMap<LaneId, Arc<Pipeline>>,
    http2: Option<Http2Connection>,
}

impl HostQueue {
    pub(super) fn new(name: &str, connections_max: usize) -> Arc<Self> {
        let limiter = HostLimiter::new(connections_max);
        let state = QueueState { limiter, wakers: HashMap::new(), pipelines: HashMap::new(), http2: None };
        Arc::new(Self { name: name.into(), state: Mutex::new(state), progress: AtomicU64::new(0) })
    }

    pub(super) fn enqueue(self: &Arc<Self>, profile: RequestProfile) -> Ticket {
        let waker = Arc::new(Notify::new());
        let id = self.update(|state, now| {
            let id = state.limiter.enqueue(profile, now);
            state.wakers.insert(id, waker.clone());
            id
        });
        Ticket { queue: self.clone(), id, waker }
    }

    /// Returns the number of concurrent downloads that the host is known to accept, if it has a limit.
    pub(super) fn learned_limit(&self) -> Option<usize> {
        self.state.lock().limiter.learned_limit(Instant::now())
    }

    pub(super) fn is_restricted(&self) -> bool {
        self.state.lock().limiter.is_restricted(Instant::now())
    }

    pub(super) fn has_waiting_requests(&self) -> bool {
        self.state.lock().limiter.has_waiting_requests()
    }

    pub(super) fn is_client_waiting(&self, client: IpAddr) -> bool {
        self.state.lock().limiter.is_client_waiting(client)
    }

    pub(super) fn is_client_waiting_for_own_bodies(&self, client: IpAddr) -> bool {
        self.state.lock().limiter.is_client_waiting_for_own_bodies(client)
    }

    fn idle_time(&self, now: Instant) -> Option<Duration> {
        self.state.lock().limiter.idle_time(now)
    }

    /// Applies a change, and wakes the requests that can start as a result.
    fn update<T>(&self, change: impl FnOnce(&mut QueueState, Instant) -> T) -> T {
        let (state, now) = (&mut *self.state.lock(), Instant::now());
        let result = change(state, now);
        // Dropping a pipeline returns its connection to the pool, where the next request must find it.
        state.pipelines.retain(|lane, _| state.limiter.has_lane(*lane));
        for id in state.limiter.start_requests(now) {
            state.wakers.get(&id).inspect(|waker| waker.notify_one());
        }
        result
    }
}

/// The way in which a request can now be sent. See [`Transport`].
pub(super) enum Turn {
    Connection,
    Negotiation,
    Pipeline(Arc<Pipeline>),
    Stream(Http2Connection),
}

/// A request's place in a host's queue, and later its lane. Dropping the ticket frees either.
pub(super) struct Ticket {
    queue: Arc<HostQueue>,
    id: RequestId,
    waker: Arc<Notify>,
}

impl Ticket {
    pub(super) fn queue(&self) -> &HostQueue {
        &self.queue
    }

    /// Waits until the request can be sent. A queue that advances is never a reason to fail, however long it is.
    ///
    /// # Errors
    /// Fails with `Limit` if the host sends nothing at all for `timeout`.
    pub(super) async fn wait_for_turn(&self, requester: &Requester, timeout: Duration) -> Result<Turn, Fault> {
        let mut queued = None;
        let progress = || self.queue.progress.load(Ordering::Relaxed);
        let (mut last_progress, mut deadline) = (progress(), Instant::now() + timeout);
        loop {
            // The update starts the request if one of its timers has expired, and then wakes this task again.
            let (turn, timer) =
                self.queue.update(|state, now| (self.take_turn(state, now), state.limiter.next_timer(self.id, now)));
            if let Some(turn) = turn {
                return Ok(turn);
            }
            queued.get_or_insert_with(|| requester.count_queued());
            let now = Instant::now();
            if now >= deadline {
                if progress() == last_progress {
                    return Err(self.stalled_queue_fault(timeout));
                }
                (last_progress, deadline) = (progress(), now + timeout);
            }
            let _ = timeout_at(timer.map_or(deadline, |timer| timer.min(deadline)), self.waker.notified()).await;
        }
    }

    fn take_turn(&self, state: &mut QueueState, now: Instant) -> Option<Turn> {
        match state.limiter.lane_of(self.id)? {
            (_, Transport::Connection) => Some(Turn::Connection),
            (_, Transport::Negotiation) => Some(Turn::Negotiation),
            (lane, Transport::Pipeline) => Some(Turn::Pipeline(state.pipelines.entry(lane).or_default().clone())),
            (_, Transport::Stream) => {
                if state.http2.is_none() {
                    state.limiter.requeue(self.id, true, now);
                }
                state.http2.clone().map(Turn::Stream)
            }
        }
    }

    fn stalled_queue_fault(&self, timeout: Duration) -> Fault {
        let (host, seconds) = (&self.queue.name, timeout.as_secs());
        let detail = format!(
            "all connections that the node can open to {host} are in use, and none has received data for {seconds} s"
        );
        Fault::new(Cause::Limit { detail: detail.into() })
    }

    /// Records that the host has sent something, which keeps the requests in its queue from timing out.
    pub(super) fn record_progress(&self) {
        self.queue.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the host has responded without refusing the request. `keeps_connection_open` is known only after a
    /// file has been sent over HTTP/1.1.
    pub(super) fn accept(&self, keeps_connection_open: Option<bool>) {
        self.record_progress();
        self.queue.update(|state, now| {
            keeps_connection_open.inspect(|is_kept_open| state.limiter.set_keeps_connections_open(*is_kept_open));
            let earlier_limit = state.limiter.learned_limit(now);
            state.limiter.accept(self.id, now);
            if let Some(limit) = state.limiter.learned_limit(now).filter(|limit| Some(*limit) != earlier_limit) {
                tracing::info!(host = &*self.queue.name, limit, "the host limits concurrent downloads");
            }
        });
    }

    /// Records a refusal. Returns true if the request must wait for another turn, and false if the refusal is final.
    pub(super) fn refuse(&self, refusal: Refusal) -> bool {
        self.queue.update(|state, now| state.limiter.refuse(self.id, refusal, now))
    }

    pub(super) fn would_refusal_be_final(&self) -> bool {
        self.queue.state.lock().limiter.would_refusal_be_final(self.id, Instant::now())
    }

    pub(super) fn is_first_attempt_at_working_host(&self) -> bool {
        self.queue.state.lock().limiter.is_first_attempt_at_working_host(self.id)
    }

    /// Makes the request wait for another turn. See [`HostLimiter::requeue`].
    pub(super) fn requeue(&self, can_multiplex: bool) {
        self.queue.update(|state, now| state.limiter.requeue(self.id, can_multiplex, now));
    }

    pub(super) fn avoid_pipelining(&self) {
        self.queue.update(|state, now| state.limiter.avoid_pipelining(now));
    }

    /// Ends a negotiation that has produced an HTTP/2 connection. The request's next turn is a stream.
    pub(super) fn share_http2_connection(&self, connection: Http2Connection) {
        self.queue.update(|state, _| {
            state.limiter.set_http2(Http2State::Open(connection.streams_max()), Some(self.id));
            state.http2 = Some(connection);
        });
    }

    /// Ends a negotiation without an HTTP/2 connection. `was_offered` is false if the request has reused a connection.
    pub(super) fn end_negotiation(&self, was_offered: bool) {
        self.queue.update(|state, now| {
            let http2 = if was_offered { Http2State::AvoidedUntil(now + HOST_MEMORY) } else { state.limiter.http2() };
            state.limiter.set_http2(http2, Some(self.id));
        });
    }

    /// Tells the limiter whether `connection` is still open, and how many streams its server allows.
    pub(super) fn refresh_http2_state(&self, connection: &Http2Connection) {
        self.queue.update(|state, _| {
            if state.http2.as_ref().is_some_and(|shared| shared.is_same(connection)) {
                let is_open = connection.accepts_streams();
                state.http2.take_if(|_| !is_open);
                let http2 = if is_open { Http2State::Open(connection.streams_max()) } else { Http2State::Closed };
                state.limiter.set_http2(http2, None);
            }
        });
    }

    /// Records that the host has mishandled HTTP/2. Running streams continue, and new requests use HTTP/1.1.
    pub(super) fn avoid_http2(&self, reason: &dyn std::fmt::Display) {
        tracing::debug!(host = &*self.queue.name, %reason, "HTTP/2 failed, so the node uses HTTP/1.1");
        self.queue.update(|state, now| {
            state.http2 = None;
            state.limiter.set_http2(Http2State::AvoidedUntil(now + HOST_MEMORY), None);
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.update(|state, now| {
            state.wakers.remove(&self.id);
            state.limiter.remove(self.id, now);
        });
    }
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "request {} to {}", self.id, self.queue.name)
    }
}
