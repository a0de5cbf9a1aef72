//! Decides when and how each request to one host is sent. This state machine performs no I/O and has no clock;
//! `queue.rs` drives it. A *lane* is a connection in use.
//!
//! 1. *Demand* is what a client would have in flight without a node (`clients.rs`). It always gets a lane.
//! 2. Everything else is *extra work*. It gets the lanes that demand leaves of `connections_per_host`, and is
//!    *displaced* when demand needs them.
//! 3. A short request that gets no lane shares a lane of its own client, in a pipeline or as an HTTP/2 stream.
//! 4. Refusals lower the number of lanes for a few seconds (`refusals.rs`).

mod clients;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

pub use clients::{ClientId, Parallelism};
use clients::{ClientKey, Clients};
pub(super) use clients::{Waiter, count};
use refusals::{HostEvidence, RefusalHistory};
pub(super) use refusals::{RETRY_PAUSE, Refusal};

/// The size of the largest file that is pipelined, in bytes.
pub(super) const SMALL_FILE_BYTES_MAX: u64 = 256 * 1024;

/// Maximum number of requests in one lane. It equals apt's pipeline depth, which mirrors are used to.
pub(super) const LANE_REQUESTS_MAX: usize = 10;

/// Maximum total size of the files in a shared lane, for a client that would have pipelined them itself.
const EARLY_SHARING_BYTES_MAX: u64 = LANE_REQUESTS_MAX as u64 * SMALL_FILE_BYTES_MAX;

/// The same limit for other clients, which would have sent each request on their next free connection.
const SHARING_BYTES_MAX: u64 = 320 * 1024;

/// The time that extra work gets to end before it is displaced, which wastes its connection and the bytes in transit.
const DISPLACEMENT_NOTICE: Duration = Duration::from_millis(200);

/// How long extra work leaves a lane free after demand has used it. The client's next request usually follows.
const RESERVATION_TIME: Duration = Duration::from_secs(1);

/// How often [`HostLimiter::schedule`] must be called while requests are waiting.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// Identifies a request. Later requests have higher numbers.
pub(super) type RequestId = u64;

/// Identifies a lane. Later lanes have higher numbers.
pub(super) type LaneId = u64;

/// The order in which the requests of one client are sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    Metadata,
    /// The rest of a file whose beginning the client may already have received.
    Remainder,
    #[default]
    File,
}

/// The properties of a request that determine when and how it is sent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestProfile {
    pub(super) priority: Priority,
    pub(super) size: Option<u64>,
    pub(super) can_pipeline: bool,
    /// A detached signature is recognised only by its format, so a pipeline carries one signature at a time.
    pub(super) is_signature: bool,
    pub(super) can_multiplex: bool,
}

/// The way in which a lane carries requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    /// No further request can join the lane.
    Exclusive,
    Pipeline,
    Http2,
}

/// A decision that the limiter's driver must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Start(RequestId, LaneId, Transport),
    /// The request should leave its lane, if it can be repeated or resumed later.
    Displace(RequestId, LaneId),
    /// The lane's last request has left it.
    Release(LaneId),
}

/// The requests to one host, and what the node has learned about that host.
#[derive(Default)]
pub(super) struct HostLimiter {
    /// Whether the host is known to keep HTTP/1.1 connections open, and has not mishandled a pipeline.
    pub(super) supports_pipelining: bool,
    requests: BTreeMap<RequestId, RequestState>,
    lanes: BTreeMap<LaneId, Lane>,
    /// The lanes that have been displaced and are still in use.
    displaced: BTreeSet<LaneId>,
    paused: BTreeSet<(Instant, RequestId)>,
    clients: Clients,
    evidence: HostEvidence,
    /// The highest recent number of lanes for demand, and the time until which that many are reserved.
    reservation: Option<(usize, Instant)>,
    demand_blocked_since: Option<Instant>,
    last_request: RequestId,
    last_lane: LaneId,
    actions: Vec<Action>,
}

struct RequestState {
    profile: RequestProfile,
    waiters: BTreeSet<Waiter>,
    place: Place,
    refusals: RefusalHistory,
}

#[derive(Clone, Copy)]
enum Place {
    Queue,
    PausedUntil(Instant),
    Lane(LaneId),
}

struct Lane {
    transport: Transport,
    requests: Vec<(RequestId, RequestProfile)>,
    opened_at: Instant,
    opened_by: RequestId,
    was_opened_alone: bool,
}

impl Lane {
    /// Returns the known bytes and the requests with which a further request would share the lane, if it can join.
    fn load_with(&self, new: &RequestProfile) -> Option<(u64, usize)> {
        let profiles = || self.requests.iter().map(|(_, profile)| profile);
        let is_suitable = match self.transport {
            Transport::Exclusive => false,
            Transport::Pipeline => new.can_pipeline && !(new.is_signature && profiles().any(|old| old.is_signature)),
            Transport::Http2 => new.can_multiplex,
        };
        let bytes = profiles().chain([new]).filter_map(|profile| profile.size).fold(0, u64::saturating_add);
        (is_suitable && self.requests.len() < LANE_REQUESTS_MAX).then_some((bytes, self.requests.len()))
    }
}

impl HostLimiter {
    /// Creates a limiter. `connections_max` bounds the demand of each client, and the lanes among which extra work runs.
    pub(super) fn new(connections_max: usize) -> Self {
        Self { clients: Clients { connections_max, ..Clients::default() }, ..Self::default() }
    }

    /// Adds a request to the queue. Call [`Self::schedule`] after this and after every other change.
    pub(super) fn enqueue(&mut self, profile: RequestProfile, waiters: BTreeSet<Waiter>) -> RequestId {
        self.last_request += 1;
        let request = RequestState { profile, waiters, place: Place::Queue, refusals: RefusalHistory::default() };
        self.clients.count_request(self.last_request, &request, 1);
        self.requests.insert(self.last_request, request);
        self.last_request
    }

    /// Records that a client has begun or ceased to wait for a request.
    pub(super) fn set_waiting(&mut self, id: RequestId, waiter: Waiter, is_waiting: bool) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let has_changed = if is_waiting { request.waiters.insert(waiter) } else { request.waiters.remove(&waiter) };
        if has_changed {
            let change = if is_waiting { 1 } else { -1 };
            self.clients.count_for(id, request, Some(waiter), change);
            if request.waiters.len() == usize::from(is_waiting) {
                self.clients.count_for(id, request, None, -change);
            }
        }
    }

    /// Removes a request that has ended or has been cancelled.
    pub(super) fn remove(&mut self, id: RequestId, now: Instant) {
        self.evidence.refused.remove(&id);
        self.take(id, now);
    }

    /// Returns a request to its place in the queue, because its lane has failed or has been displaced.
    pub(super) fn requeue(&mut self, id: RequestId, may_share: bool, now: Instant) {
        self.set_transport(id, Transport::Exclusive);
        self.change_request(id, now, |RequestState { place, profile, .. }| {
            *place = Place::Queue;
            profile.can_pipeline &= may_share;
            profile.can_multiplex &= may_share;
        });
    }

    /// Sets whether further requests can join the lane of a running request.
    pub(super) fn set_transport(&mut self, id: RequestId, transport: Transport) {
        if let Some(lane) = self.lane_of(id).and_then(|lane| self.lanes.get_mut(&lane)) {
            lane.transport = transport;
            self.clients.changed.extend(self.clients_of(id));
        }
    }

    pub(super) fn lane_of(&self, id: RequestId) -> Option<LaneId> {
        if let Place::Lane(lane) = self.requests.get(&id)?.place { Some(lane) } else { None }
    }

    /// Starts and displaces requests, and returns what has to be done since the previous call.
    pub(super) fn schedule(&mut self, now: Instant) -> Vec<Action> {
        if self.evidence.limit.is_some() && !self.has_limit(now) {
            self.lift_limit();
        }
        while let Some(&(_, id)) = self.paused.first().filter(|(until, _)| *until <= now) {
            self.change_request(id, now, |request| request.place = Place::Queue);
        }
        let budget = self.clients.connections_max.min(self.evidence.lanes_allowed(now));
        self.start_demand(budget, now);
        while self.lanes.len() - self.displaced.len() > budget && self.displace_extra_lane(now) {}
        let demand = self.clients.demand_lanes.len();
        self.reservation.take_if(|(lanes, until)| demand >= *lanes || now >= *until);
        let reserved = self.reservation.get_or_insert((demand, now + RESERVATION_TIME)).0 - demand;
        while let Some(&(_, id, _)) = self.clients.extra.first().filter(|_| self.lanes.len() + reserved < budget) {
            self.open_lane(id, budget, now);
        }
        while let Some(client) = self.clients.changed.pop_first() {
            if let Some((id, lane)) = self.lane_to_share(client, now) {
                self.change_request(id, now, |request| request.place = Place::Lane(lane));
            }
        }
        std::mem::take(&mut self.actions)
    }

    fn start_demand(&mut self, budget: usize, now: Instant) {
        while let Some(&(_, id, _)) = self.clients.demand.first() {
            if self.lanes.len() - self.displaced.len() >= budget && self.has_extra_lanes() {
                if now < *self.demand_blocked_since.get_or_insert(now) + DISPLACEMENT_NOTICE {
                    return;
                }
                self.displace_extra_lane(now);
            }
            if self.limits_demand(now) && self.lanes.len() >= self.evidence.lanes_allowed(now) {
                return;
            }
            self.open_lane(id, budget, now);
        }
        self.demand_blocked_since = None;
    }

    fn is_demand(&self, lane: &LaneId) -> bool {
        self.clients.demand_lanes.contains_key(lane)
    }

    fn has_extra_lanes(&self) -> bool {
        let leaving = self.displaced.iter().filter(|lane| !self.is_demand(lane)).count();
        self.lanes.len() > self.clients.demand_lanes.len() + leaving
    }

    /// Displaces the lane that clients miss least, and among equals the newest. Returns false if all lanes are demand.
    fn displace_extra_lane(&mut self, now: Instant) -> bool {
        if !self.has_extra_lanes() {
            return false;
        }
        let urgency = |lane: &Lane| {
            let requests = lane.requests.iter().filter_map(|(id, _)| self.requests.get(id));
            requests.flat_map(|request| &request.waiters).map(|waiter| !waiter.is_early).max()
        };
        let extra = self.lanes.iter().rev().filter(|(id, _)| !self.is_demand(id) && !self.displaced.contains(id));
        let Some((&id, lane)) = extra.min_by_key(|(_, lane)| urgency(lane)) else { return false };
        self.actions.extend(lane.requests.iter().map(|(request, _)| Action::Displace(*request, id)));
        self.evidence.extra_work_at = Some(now);
        self.displaced.insert(id)
    }

    fn open_lane(&mut self, id: RequestId, budget: usize, now: Instant) {
        // A pipelined file reaches the client only when it is complete, so the first lanes stream as usual.
        let is_pipeline = self.supports_pipelining
            && self.lanes.len() >= budget / 2
            && self.requests.get(&id).is_some_and(|request| request.profile.can_pipeline);
        let transport = if is_pipeline { Transport::Pipeline } else { Transport::Exclusive };
        self.last_lane += 1;
        let (lane, was_opened_alone) = (self.last_lane, self.lanes.is_empty());
        self.lanes.insert(lane, Lane { transport, requests: vec![], opened_at: now, opened_by: id, was_opened_alone });
        self.change_request(id, now, |request| request.place = Place::Lane(lane));
    }

    /// Returns a client's next request, and the least loaded lane of that client that the request can join.
    fn lane_to_share(&self, key: ClientKey, now: Instant) -> Option<(RequestId, LaneId)> {
        let client = self.clients.by_key.get(&key)?;
        let next = client.queue.keys().next().filter(|next| next.may_be_extra)?;
        let gets_own_lane =
            self.clients.demand.contains(&(client.lanes.len(), next.id, key)) && !self.limits_demand(now);
        let profile = &self.requests.get(&next.id).filter(|_| !gets_own_lane)?.profile;
        // A lane becomes free for another client only if no further requests join it.
        let must_drain = self.clients.demand.first().is_some_and(|(lanes, ..)| *lanes < client.lanes.len());
        let lanes = client.lanes.keys().filter_map(|(_, lane)| self.lanes.get_key_value(lane));
        let open = lanes.filter(|(id, lane)| !self.displaced.contains(id) && (!must_drain || lane.opened_at == now));
        let ((bytes, _), lane) = open.filter_map(|(id, lane)| Some((lane.load_with(profile)?, *id))).min()?;
        (bytes <= if next.is_early { EARLY_SHARING_BYTES_MAX } else { SHARING_BYTES_MAX }).then_some((next.id, lane))
    }

    fn clients_of(&self, id: RequestId) -> Vec<ClientKey> {
        self.requests.get(&id).iter().flat_map(|request| &request.waiters).map(|waiter| Some(waiter.client)).collect()
    }

    /// Takes a request out of its place, and puts it in the place that `change` sets.
    fn change_request(&mut self, id: RequestId, now: Instant, change: impl FnOnce(&mut RequestState)) {
        let Some(mut request) = self.take(id, now) else { return };
        change(&mut request);
        if let Place::PausedUntil(until) = request.place {
            self.paused.insert((until, id));
        } else if let Place::Lane(lane_id) = request.place
            && let Some(lane) = self.lanes.get_mut(&lane_id)
        {
            lane.requests.push((id, request.profile));
            self.actions.push(Action::Start(id, lane_id, lane.transport));
        }
        self.clients.count_request(id, &request, 1);
        self.requests.insert(id, request);
    }

    fn take(&mut self, id: RequestId, now: Instant) -> Option<RequestState> {
        let request = self.requests.remove(&id)?;
        self.clients.count_request(id, &request, -1);
        if let Place::PausedUntil(until) = request.place {
            self.paused.remove(&(until, id));
        } else if let Place::Lane(lane_id) = request.place
            && let Some(lane) = self.lanes.get_mut(&lane_id)
        {
            lane.requests.retain(|(other, _)| *other != id);
            if lane.requests.is_empty() {
                self.lanes.remove(&lane_id);
                self.displaced.remove(&lane_id);
                self.actions.push(Action::Release(lane_id));
                self.record_end_of_lane(lane_id, now);
            }
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests;
