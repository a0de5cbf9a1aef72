//! Decides when and how each request to one host is sent. This state machine performs no I/O and has no clock;
//! `queue.rs` drives it.
//!
//! A request runs in a *lane*, which is an HTTP/1.1 connection or an HTTP/2 stream. Servers that limit their visitors
//! count either as one download. A request gets the first of these that is possible:
//!
//! 1. a stream on the host's HTTP/2 connection,
//! 2. a connection, which becomes a pipeline if connections are getting scarce and the file can be pipelined,
//! 3. a place in an existing pipeline.
//!
//! Otherwise the request waits. `refusals.rs` learns how many lanes the host accepts.

mod refusals;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use refusals::{LIKELY_LIMIT_WAIT_MAX, LIMIT_TEST_INTERVAL, LearnedLimit, RetryState};
pub(super) use refusals::{RETRY_PAUSE, Refusal};

/// The size of the largest file that counts as small, in bytes. Only small files are pipelined, so that no file waits
/// behind a large one.
pub(super) const SMALL_FILE_BYTES_MAX: u64 = 256 * 1024;

/// Maximum number of unanswered requests in one pipeline. It equals apt's default, which mirrors are used to.
const PIPELINE_DEPTH_MAX: usize = 10;

/// Maximum number of concurrent HTTP/2 streams to one host. RFC 9113 recommends that servers allow at least this many.
pub(super) const STREAMS_MAX: usize = 100;

/// If at least this many connections are allowed, large files leave one of them free for other files.
const CONNECTIONS_FOR_RESERVE_MIN: usize = 4;

/// How long a request waits for other requests before it opens a connection of its own. This applies while another
/// request is negotiating HTTP/2, and while other clients occupy all connections.
const WAIT_FOR_OTHERS_MAX: Duration = Duration::from_secs(3);

/// How long the node remembers a host's limit, or that the host does not handle HTTP/2 or pipelining.
pub(super) const HOST_MEMORY: Duration = Duration::from_secs(600);

/// Identifies a request. Later requests have higher numbers.
pub(super) type RequestId = u64;

/// Identifies a lane. Later lanes have higher numbers.
pub(super) type LaneId = u64;

/// The properties of a request that determine when and how it is sent. The default is a plain HTTP/1.1 request of the
/// node itself for a file of unknown size.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestProfile {
    /// The client that causes the request. The node itself counts as one more client.
    pub(super) client: Option<IpAddr>,
    /// Metadata is sent first, because a client cannot do anything until it has the metadata.
    pub(super) is_metadata: bool,
    /// Whether the file is known to be larger than [`SMALL_FILE_BYTES_MAX`].
    pub(super) is_large: bool,
    pub(super) can_pipeline: bool,
    /// Whether the file is a detached signature. It has no digest and is recognised only by its format, so a pipeline
    /// carries one signature at a time.
    pub(super) is_signature: bool,
    pub(super) can_multiplex: bool,
    /// Whether the request should use an HTTP/2 stream only if it cannot have a connection.
    pub(super) prefers_own_connection: bool,
}

/// The way in which a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    /// An HTTP/1.1 connection that carries only this request.
    Connection,
    /// Like `Connection`, but a new connection offers HTTP/2. The result goes to [`HostLimiter::set_http2`].
    Negotiation,
    /// An HTTP/1.1 connection that carries all requests of the lane.
    Pipeline,
    /// A stream on the host's HTTP/2 connection.
    Stream,
}

/// The state of the host's HTTP/2 connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Http2State {
    /// There is no connection, and the next new connection offers HTTP/2.
    Closed,
    /// The connection is open and allows this many concurrent streams.
    Open(usize),
    /// The host does not offer HTTP/2, or has mishandled it.
    AvoidedUntil(Instant),
}

/// The requests to one host, and what the node has learned about that host.
pub(super) struct HostLimiter {
    /// The number of connections that one client can cause.
    connections_max: usize,
    requests: BTreeMap<RequestId, RequestState>,
    lanes: BTreeMap<LaneId, Lane>,
    next_id: u64,
    http2: Http2State,
    /// Whether the host kept the connection open after its last file. Without that, it cannot serve a pipeline.
    keeps_connections_open: bool,
    pipelining_avoided_until: Option<Instant>,
    learned: Option<LearnedLimit>,
    /// The time before which no request tests a limit, because an earlier test has not succeeded.
    limit_test_avoided_until: Option<Instant>,
    /// Increases whenever the host accepts a request, and again when that request ends.
    success_count: u64,
    last_lane_ended_at: Option<Instant>,
}

struct RequestState {
    profile: RequestProfile,
    arrived_at: Instant,
    success_count_at_arrival: u64,
    /// The lane in which the request runs, or `None` while the request waits.
    lane: Option<LaneId>,
    is_accepted: bool,
    /// Whether the request was last started above a learned or suspected limit, to test that limit.
    is_limit_test: bool,
    /// Set from the request's first refusal until the host accepts the request.
    retry: Option<RetryState>,
}

struct Lane {
    transport: Transport,
    /// The profile of the request that opened the lane.
    opener: RequestProfile,
    request_count: usize,
    has_signature: bool,
    /// Whether a request has failed in this lane, after which no request joins the lane.
    has_failed: bool,
    /// The largest number of other lanes that ran together with this one, without those that have failed.
    competitor_count: usize,
    /// Whether no other lane has run together with this one.
    is_alone: bool,
    /// Whether the lane started so soon after the end of another that the host may still have counted the other lane.
    follows_closely: bool,
}

/// One client's share of the requests to a host.
#[derive(Debug, Clone, Copy, Default)]
struct ClientLoad {
    requests: usize,
    running: usize,
    connections: usize,
    /// Whether one of those connections was opened for metadata.
    has_metadata_connection: bool,
    /// The number of lanes that the host is assumed to accept, while it has refused requests of this client.
    suspected_limit: Option<usize>,
    /// Whether a refused request is pausing before its retry. One lane is kept free for that request.
    has_paused_retry: bool,
}

/// The use of a host, as counted for one round of decisions.
#[derive(Default)]
struct HostLoad {
    clients: HashMap<Option<IpAddr>, ClientLoad>,
    /// The number of connections, without the HTTP/2 connection.
    connections: usize,
    large_downloads: usize,
    /// The number of refused requests that are being retried.
    retries: usize,
    is_negotiating: bool,
    /// Whether a request that has already been considered in this round is waiting for a lane.
    is_lane_wanted: bool,
}

impl HostLoad {
    fn add_lane(&mut self, transport: Transport, opener: &RequestProfile) {
        if transport != Transport::Stream {
            self.connections += 1;
            self.large_downloads += usize::from(opener.is_large);
            self.is_negotiating |= transport == Transport::Negotiation;
            let client = self.clients.entry(opener.client).or_default();
            client.connections += 1;
            client.has_metadata_connection |= opener.is_metadata;
        }
    }

    fn of_client(&self, profile: &RequestProfile) -> ClientLoad {
        self.clients.get(&profile.client).copied().unwrap_or_default()
    }
}

enum Placement {
    NewLane(Transport),
    ExistingPipeline(LaneId),
}

impl HostLimiter {
    /// Creates the limiter for a host to which one client can cause `connections_max` connections.
    pub(super) fn new(connections_max: usize) -> Self {
        Self {
            connections_max,
            requests: BTreeMap::new(),
            lanes: BTreeMap::new(),
            next_id: 0,
            http2: Http2State::Closed,
            keeps_connections_open: false,
            pipelining_avoided_until: None,
            learned: None,
            limit_test_avoided_until: None,
            success_count: 0,
            last_lane_ended_at: None,
        }
    }

    /// Adds a waiting request. Call [`Self::start_requests`] after this and after every other change.
    pub(super) fn enqueue(&mut self, profile: RequestProfile, now: Instant) -> RequestId {
        self.next_id += 1;
        let request = RequestState {
            profile,
            arrived_at: now,
            success_count_at_arrival: self.success_count,
            lane: None,
            is_accepted: false,
            is_limit_test: false,
            retry: None,
        };
        self.requests.insert(self.next_id, request);
        self.next_id
    }

    /// Removes a request that has ended or has been cancelled.
    pub(super) fn remove(&mut self, id: RequestId, now: Instant) {
        self.leave_lane(id, now);
        if let Some(request) = self.requests.remove(&id).filter(|request| request.is_accepted) {
            self.success_count += 1;
            self.extend_wait_of_retries(request.profile.client, now);
        }
    }

    /// Makes a running request wait again, at its original place in the queue, because its lane did not deliver a
    /// response. The request is not pipelined again, and is multiplexed again only if `can_multiplex` is set.
    pub(super) fn requeue(&mut self, id: RequestId, can_multiplex: bool, now: Instant) {
        self.mark_lane_failed(id);
        self.leave_lane(id, now);
        if let Some(request) = self.requests.get_mut(&id) {
            request.profile.can_pipeline = false;
            request.profile.can_multiplex &= can_multiplex;
        }
    }

    /// Sets the state of the HTTP/2 connection, and ends any negotiation. If the connection is open, the request that
    /// negotiated continues as a stream on that connection.
    pub(super) fn set_http2(&mut self, state: Http2State, negotiator: Option<RequestId>) {
        self.http2 = state;
        if let Some(lane) = negotiator.and_then(|id| self.lanes.get_mut(&self.requests.get(&id)?.lane?)) {
            let is_open = matches!(state, Http2State::Open(_));
            lane.transport = if is_open { Transport::Stream } else { Transport::Connection };
        }
    }

    pub(super) fn http2(&self) -> Http2State {
        self.http2
    }

    /// Records whether the host kept an HTTP/1.1 connection open after it had sent a file.
    pub(super) fn set_keeps_connections_open(&mut self, is_kept_open: bool) {
        self.keeps_connections_open = is_kept_open;
    }

    /// Records that the host has mishandled a pipeline.
    pub(super) fn avoid_pipelining(&mut self, now: Instant) {
        self.pipelining_avoided_until = Some(now + HOST_MEMORY);
    }

    /// Returns the lane of a running request, or `None` if the request is waiting.
    pub(super) fn lane_of(&self, id: RequestId) -> Option<(LaneId, Transport)> {
        let lane = self.requests.get(&id)?.lane?;
        Some((lane, self.lanes.get(&lane)?.transport))
    }

    pub(super) fn has_lane(&self, lane: LaneId) -> bool {
        self.lanes.contains_key(&lane)
    }

    pub(super) fn has_waiting_requests(&self) -> bool {
        self.requests.values().any(|request| request.lane.is_none())
    }

    pub(super) fn is_client_waiting(&self, client: IpAddr) -> bool {
        self.requests.values().any(|request| request.profile.client == Some(client) && request.lane.is_none())
    }

    /// Returns whether a client has a waiting request, and all its running requests already have their responses.
    pub(super) fn is_client_waiting_for_own_bodies(&self, client: IpAddr) -> bool {
        let mut own = self.requests.values().filter(|request| request.profile.client == Some(client));
        self.is_client_waiting(client) && own.all(|request| request.lane.is_none() || request.is_accepted)
    }

    /// Returns how long no lane has been in use, or `None` if there are requests.
    pub(super) fn idle_time(&self, now: Instant) -> Option<Duration> {
        self.requests.is_empty().then(|| self.last_lane_ended_at.map_or(Duration::MAX, |ended_at| now - ended_at))
    }

    /// Returns the next time at which a waiting request may be able to start although nothing else has happened.
    pub(super) fn next_timer(&self, id: RequestId, now: Instant) -> Option<Instant> {
        let request = self.requests.get(&id)?;
        let retry_timers = request
            .retry
            .iter()
            .flat_map(|retry| [retry.paused_until, retry.waits_until, retry.waits_until + LIKELY_LIMIT_WAIT_MAX]);
        let other_timers = [request.arrived_at + WAIT_FOR_OTHERS_MAX, self.limit_test_time(request.arrived_at)];
        retry_timers.chain(other_timers).filter(|timer| *timer > now).min()
    }

    /// Starts all waiting requests that can start now, and returns them. Clients with fewer connections come first.
    pub(super) fn start_requests(&mut self, now: Instant) -> Vec<RequestId> {
        let waiting = self.requests.iter().filter(|(_, request)| request.lane.is_none());
        let mut waiting: Vec<_> = waiting.map(|(id, request)| (*id, request.profile)).collect();
        if waiting.is_empty() {
            return Vec::new();
        }
        let mut load = self.count_load(now);
        waiting.sort_by_cached_key(|(id, profile)| (!profile.is_metadata, load.of_client(profile).connections, *id));
        waiting.into_iter().map(|(id, _)| id).filter(|id| self.try_start(*id, &mut load, now)).collect()
    }

    fn count_load(&self, now: Instant) -> HostLoad {
        let mut load = HostLoad::default();
        self.lanes.values().for_each(|lane| load.add_lane(lane.transport, &lane.opener));
        for request in self.requests.values() {
            let client = load.clients.entry(request.profile.client).or_default();
            client.requests += 1;
            client.running += usize::from(request.lane.is_some());
            if let Some(retry) = request.retry.as_ref().filter(|retry| !retry.is_last_attempt) {
                client.suspected_limit = Some(retry.lanes_max.min(client.suspected_limit.unwrap_or(usize::MAX)));
                load.retries += 1;
                client.has_paused_retry |= now < retry.paused_until;
            }
        }
        load
    }

    fn try_start(&mut self, id: RequestId, load: &mut HostLoad, now: Instant) -> bool {
        let is_limit_known = self.has_evidence_of_limit(now);
        let Some(request) = self.requests.get_mut(&id) else { return false };
        let profile = request.profile;
        let Some(suspected_limit) = request.suspected_limit(load, self.lanes.len(), is_limit_known, now) else {
            return false;
        };
        let (arrived_at, is_retry) = (request.arrived_at, request.retry.is_some());
        let has_waited_long = now >= arrived_at + WAIT_FOR_OTHERS_MAX;
        let lanes_max = suspected_limit.min(self.learned_limit(now).unwrap_or(usize::MAX));
        let is_limit_test = !is_retry && self.lanes.len() >= lanes_max && now >= self.limit_test_time(arrived_at);
        let lanes_max = if is_limit_test { self.lanes.len() + 1 } else { lanes_max };
        let lane = match self.place(&profile, lanes_max, has_waited_long, load, now) {
            Some(Placement::ExistingPipeline(lane)) => lane,
            Some(Placement::NewLane(transport)) => {
                load.add_lane(transport, &profile);
                self.open_lane(transport, profile, now)
            }
            None => {
                load.is_lane_wanted = true;
                return false;
            }
        };
        self.lanes.entry(lane).and_modify(|lane| {
            lane.request_count += 1;
            lane.has_signature |= profile.is_signature;
        });
        // A request that joins a pipeline adds no lane, so its response says nothing about the limit.
        let is_limit_test = is_limit_test && self.lanes.len() == lanes_max;
        if is_limit_test {
            self.limit_test_avoided_until = Some(now + LIMIT_TEST_INTERVAL);
        }
        self.requests.entry(id).and_modify(|request| {
            request.lane = Some(lane);
            request.is_limit_test = is_limit_test;
        });
        load.clients.entry(profile.client).or_default().running += 1;
        true
    }

    /// Chooses the lane for a request, provided that the host accepts `lanes_max` lanes.
    fn place(
        &self,
        profile: &RequestProfile,
        lanes_max: usize,
        has_waited_long: bool,
        load: &HostLoad,
        now: Instant,
    ) -> Option<Placement> {
        let has_free_lane = self.lanes.len() < lanes_max;
        let has_free_connection = has_free_lane && self.may_connect(profile, lanes_max, has_waited_long, load);
        // A host that limits lanes may count the HTTP/2 connection even while that connection is idle.
        let avoids_http2 = profile.prefers_own_connection && has_free_connection && lanes_max == usize::MAX;
        if profile.can_multiplex && !avoids_http2 {
            match self.http2 {
                Http2State::Open(streams_max) if has_free_lane && self.lanes.len() - load.connections < streams_max => {
                    return Some(Placement::NewLane(Transport::Stream));
                }
                Http2State::Open(_) => {}
                Http2State::AvoidedUntil(until) if now < until => {}
                _ if load.is_negotiating && !has_waited_long => return None,
                _ if !load.is_negotiating && has_free_connection => {
                    return Some(Placement::NewLane(Transport::Negotiation));
                }
                _ => {}
            }
        }
        let can_pipeline = profile.can_pipeline
            && self.keeps_connections_open
            && self.pipelining_avoided_until.is_none_or(|until| now >= until);
        if has_free_connection {
            // A pipelined file reaches the client only when it is complete, so the first connections stream as usual.
            let is_scarce = load.connections >= self.connections_max.min(lanes_max) / 2;
            let transport = if can_pipeline && is_scarce { Transport::Pipeline } else { Transport::Connection };
            return Some(Placement::NewLane(transport));
        }
        let may_join = can_pipeline && self.lanes.len() <= lanes_max;
        may_join.then(|| self.pipeline_to_join(profile, load)).flatten().map(Placement::ExistingPipeline)
    }

    /// Returns whether a request can have a connection. Without a node, each client would open at least one connection,
    /// so the host gets more than `connections_max` connections only if it has more clients than that.
    fn may_connect(&self, profile: &RequestProfile, lanes_max: usize, has_waited_long: bool, load: &HostLoad) -> bool {
        // An HTTP/2 connection that takes no new streams stays open until its last stream ends.
        let shared = usize::from(matches!(self.http2, Http2State::Open(_)) || self.lanes.len() > load.connections);
        let ClientLoad { connections: own, has_metadata_connection, .. } = load.of_client(profile);
        let host_max = self.connections_max.max(load.clients.len());
        if own == 0 {
            return load.connections + shared < host_max || has_waited_long;
        }
        // No package manager requests metadata while it downloads packages, so this is another machine behind the same
        // address. Long downloads must not keep that machine from updating.
        if profile.is_metadata && has_waited_long && !has_metadata_connection {
            return true;
        }
        let usable = host_max.min(lanes_max);
        let needs_reserve =
            profile.is_large && usable >= CONNECTIONS_FOR_RESERVE_MIN && load.large_downloads + 1 >= usable;
        own + shared < self.connections_max && load.connections + shared < host_max && !needs_reserve
    }

    /// Returns the shortest pipeline that has room. A pipeline frees its lane only when no request joins it. So while
    /// an earlier request waits for a lane, only the oldest pipeline grows, and only if it is not the only lane.
    fn pipeline_to_join(&self, profile: &RequestProfile, load: &HostLoad) -> Option<LaneId> {
        let growing = if load.is_lane_wanted { usize::from(self.lanes.len() > 1) } else { usize::MAX };
        self.lanes
            .iter()
            .filter(|(_, lane)| lane.transport == Transport::Pipeline && !lane.has_failed)
            .take(growing)
            .filter(|(_, lane)| {
                lane.request_count < PIPELINE_DEPTH_MAX && !(lane.has_signature && profile.is_signature)
            })
            .min_by_key(|(_, lane)| lane.request_count)
            .map(|(id, _)| *id)
    }

    fn open_lane(&mut self, transport: Transport, opener: RequestProfile, now: Instant) -> LaneId {
        let competitor_count = self.lanes.values().filter(|lane| !lane.has_failed).count();
        for lane in self.lanes.values_mut() {
            lane.competitor_count = lane.competitor_count.max(competitor_count);
            lane.is_alone = false;
        }
        let competes_with_http2 = transport != Transport::Stream && matches!(self.http2, Http2State::Open(_));
        let lane = Lane {
            transport,
            opener,
            request_count: 0,
            has_signature: false,
            has_failed: false,
            competitor_count,
            is_alone: self.lanes.is_empty() && !competes_with_http2,
            follows_closely: self.last_lane_ended_at.is_some_and(|ended_at| now < ended_at + RETRY_PAUSE),
        };
        self.next_id += 1;
        self.lanes.insert(self.next_id, lane);
        self.next_id
    }

    fn mark_lane_failed(&mut self, id: RequestId) {
        let Some((failed, _)) = self.lane_of(id) else { return };
        if self.lanes.get_mut(&failed).is_some_and(|lane| !std::mem::replace(&mut lane.has_failed, true)) {
            for (_, lane) in self.lanes.iter_mut().filter(|(other, _)| **other != failed) {
                lane.competitor_count = lane.competitor_count.saturating_sub(1);
            }
        }
    }

    fn leave_lane(&mut self, id: RequestId, now: Instant) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let Some(lane_id) = request.lane.take() else { return };
        let Some(lane) = self.lanes.get_mut(&lane_id) else { return };
        lane.request_count -= 1;
        lane.has_signature &= !request.profile.is_signature;
        if lane.request_count == 0 {
            self.lanes.remove(&lane_id);
            self.last_lane_ended_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests;
