//! Decides when and how each request to one host is sent. This state machine performs no I/O and has no clock;
//! `queue.rs` drives it. A *lane* is a connection in use.
//!
//! 1. *Demand* is what a client would have in flight without a node (`clients.rs`). It always gets a lane.
//! 2. A client's further requests share its lanes, in a pipeline or as HTTP/2 streams. That saves round trips, and takes
//!    no more of the uplink.
//! 3. A request that cannot share a lane gets an *extra* lane while its client's lanes have little left to receive, and
//!    the host has fewer than `connections_per_host` lanes. So does work for which nobody waits. Requests with a login
//!    never share a lane, so for them that number counts for each client.
//! 4. Refusals lower the number of lanes for a few seconds (`refusals.rs`).
//!
//! A request keeps its lane until it ends.

mod clients;
mod lane;
mod refusals;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use clients::{Client, ClientKey, Clients, QueueEntry};
pub use clients::{ClientId, Parallelism};
pub(crate) use clients::{Waiter, count};
use lane::Lane;
pub(crate) use lane::{LANE_REQUESTS_MAX, Transport};
use refusals::{HostEvidence, RefusalHistory};
pub(crate) use refusals::{LIMIT_LIFETIME, RETRY_PAUSE, Refusal};

/// Up to this many bytes, the time for a file depends more on round trips than on bandwidth.
pub const SMALL_FILE_BYTES_MAX: u64 = 256 * 1024;

/// How often [`HostLimiter::schedule`] must be called while [`HostLimiter::depends_on_time`].
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// Identifies a request. Later requests have higher numbers.
pub(crate) type RequestId = u64;

/// Identifies a lane. Later lanes have higher numbers.
pub(crate) type LaneId = u64;

/// The order in which the requests of one client are sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    Metadata,
    /// The rest of a file whose beginning the client may already have received.
    Remainder,
    #[default]
    File,
}

/// The properties of a request that determine when and how it is sent.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RequestProfile {
    pub(crate) priority: Priority,
    pub(crate) size: Option<u64>,
    pub(crate) can_pipeline: bool,
    /// Whether the client has pipelined further requests, which reach the limiter only after this one.
    pub(crate) has_later_requests: bool,
    /// A detached signature is recognised only by its format, so a pipeline carries one signature at a time.
    pub(crate) is_signature: bool,
    pub(crate) can_multiplex: bool,
    /// Requests with a login have limiters of their own.
    pub(crate) uses_login: bool,
}

impl RequestProfile {
    fn is_large(&self) -> bool {
        self.size > Some(SMALL_FILE_BYTES_MAX)
    }
}

/// A decision that the limiter's driver must carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Start(RequestId, LaneId, Transport),
    /// The lane's last request has left it.
    Release(LaneId),
}

/// The requests to one host, and what the node has learned about that host.
#[derive(Default)]
pub(crate) struct HostLimiter {
    /// Whether the host is known to keep HTTP/1.1 connections open, and has not mishandled a pipeline.
    pub(crate) supports_pipelining: bool,
    is_for_logins: bool,
    requests: BTreeMap<RequestId, RequestState>,
    lanes: BTreeMap<LaneId, Lane>,
    paused: BTreeSet<(Instant, RequestId)>,
    clients: Clients,
    evidence: HostEvidence,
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
    /// The lane, and the client for which it was opened.
    Lane(LaneId, ClientKey),
}

impl HostLimiter {
    /// Creates a limiter. `connections_max` bounds the demand of each client, and the lanes among which extra work runs.
    pub(crate) fn new(connections_max: usize) -> Self {
        Self { clients: Clients { connections_max, ..Clients::default() }, ..Self::default() }
    }

    /// Adds a request to the queue. Call [`Self::schedule`] after this and after every other change.
    pub(crate) fn enqueue(&mut self, profile: RequestProfile, waiters: BTreeSet<Waiter>) -> RequestId {
        self.last_request += 1;
        self.is_for_logins = profile.uses_login;
        let request = RequestState { profile, waiters, place: Place::Queue, refusals: RefusalHistory::default() };
        self.clients.count_request(self.last_request, &request, 1);
        self.requests.insert(self.last_request, request);
        self.last_request
    }

    /// Records that a client has begun or ceased to wait for a request.
    pub(crate) fn set_waiting(&mut self, id: RequestId, waiter: Waiter, is_waiting: bool) {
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
    pub(crate) fn remove(&mut self, id: RequestId, now: Instant) {
        self.evidence.refused.remove(&id);
        self.take(id, now);
    }

    /// Returns a request to its place in the queue, because its lane has failed.
    pub(crate) fn requeue(&mut self, id: RequestId, may_share: bool, now: Instant) {
        self.set_transport(id, Transport::Exclusive);
        self.change_request(id, now, |RequestState { place, profile, .. }| {
            *place = Place::Queue;
            profile.can_pipeline &= may_share;
            profile.can_multiplex &= may_share;
        });
    }

    /// Sets whether further requests can join the lane of a running request.
    pub(crate) fn set_transport(&mut self, id: RequestId, transport: Transport) {
        if let Some(lane) = self.lane_of(id).and_then(|lane| self.lanes.get_mut(&lane)) {
            lane.transport = transport;
            self.clients.changed.extend(self.clients_of(id));
        }
    }

    pub(crate) fn lane_of(&self, id: RequestId) -> Option<LaneId> {
        if let Place::Lane(lane, _) = self.requests.get(&id)?.place { Some(lane) } else { None }
    }

    /// Records that a running request has `received` more bytes, and how many it still expects.
    pub(crate) fn record_bytes(&mut self, id: RequestId, received: u64, bytes_to_come: u64, now: Instant) {
        if let Some(&RequestState { place: Place::Lane(lane, owner), .. }) = self.requests.get(&id)
            && let Some(lane) = self.lanes.get_mut(&lane)
        {
            lane.record_bytes(id, received, bytes_to_come, now);
            self.clients.changed.insert(owner);
        }
    }

    /// Returns whether any client waits for a request to this host.
    pub(crate) fn has_demand(&self) -> bool {
        self.clients.by_key.keys().any(Option::is_some)
    }

    /// Returns whether the host's limit keeps a client waiting.
    pub(crate) fn is_demand_blocked(&self) -> bool {
        self.fewest_lanes_of_blocked_client().is_some()
    }

    fn fewest_lanes_of_blocked_client(&self) -> Option<usize> {
        let paused = self.paused.iter().filter_map(|(_, id)| self.requests.get(id));
        let waiters = paused.flat_map(|request| &request.waiters).filter(|waiter| !waiter.is_early);
        let refused =
            waiters.filter_map(|waiter| Some(self.clients.by_key.get(&Some(waiter.client))?.due_lanes().count()));
        refused.chain(self.clients.demand.first().map(|(lanes, ..)| *lanes)).min()
    }

    /// Returns whether time alone can let a waiting request start.
    pub(crate) fn depends_on_time(&self) -> bool {
        self.evidence.limit.is_some() || !self.paused.is_empty()
    }

    /// Starts requests, and returns what has to be done since the previous call.
    pub(crate) fn schedule(&mut self, now: Instant) -> Vec<Action> {
        if self.evidence.limit.is_some() && !self.has_limit(now) {
            self.lift_limit();
        }
        while let Some(&(_, id)) = self.paused.first().filter(|(until, _)| *until <= now) {
            self.change_request(id, now, |request| request.place = Place::Queue);
        }
        while let Some((id, lane, client)) = self.next_to_start(now) {
            let lane = lane.unwrap_or_else(|| self.open_lane(id, client, now));
            self.change_request(id, now, |request| request.place = Place::Lane(lane, client));
        }
        std::mem::take(&mut self.actions)
    }

    /// Returns a request that can start, the lane that it joins or `None` for a new lane, and the client of that lane.
    fn next_to_start(&mut self, now: Instant) -> Option<(RequestId, Option<LaneId>, ClientKey)> {
        let is_full = self.limits_demand(now) && self.lanes.len() >= self.evidence.lanes_allowed(now);
        if !is_full && let Some(&(_, id, client)) = self.clients.demand.first() {
            return Some((id, None, client));
        }
        while let Some(client) = self.clients.changed.pop_first() {
            if let Some((id, lane)) = self.lane_to_share(client, now) {
                return Some((id, Some(lane), client));
            }
        }
        if self.lanes.len() >= self.lane_budget(now) || self.is_demand_blocked() {
            return None;
        }
        let &(_, id, client) = self.clients.extra.iter().find(|(.., client)| self.needs_extra_lane(*client))?;
        Some((id, None, client))
    }

    fn lane_budget(&self, now: Instant) -> usize {
        let allowed = self.evidence.lanes_allowed(now);
        if self.is_for_logins { allowed } else { allowed.min(self.clients.connections_max) }
    }

    fn is_demand(&self, lane: &LaneId) -> bool {
        self.clients.demand_lanes.contains_key(lane)
    }

    fn has_extra_lanes(&self) -> bool {
        self.lanes.len() > self.clients.demand_lanes.len()
    }

    fn next_request(&self, key: ClientKey) -> Option<(&Client, &QueueEntry, &RequestProfile)> {
        let client = self.clients.by_key.get(&key)?;
        let next = client.queue.keys().next()?;
        Some((client, next, &self.requests.get(&next.id)?.profile))
    }

    /// Returns the lanes that were opened for `client`, oldest first.
    fn own_lanes<'l>(&'l self, client: &'l Client) -> impl Iterator<Item = (&'l LaneId, &'l Lane)> {
        client.own_lanes.keys().filter_map(|lane| self.lanes.get_key_value(lane))
    }

    /// Returns whether a further connection would save a client's next request a round trip, instead of only taking
    /// bandwidth from others.
    fn needs_extra_lane(&self, key: ClientKey) -> bool {
        let Some((client, next, profile)) = self.next_request(key) else { return false };
        let lanes = || self.own_lanes(client).map(|(_, lane)| lane);
        // A lane whose requests could share it is about to be shared, or to be replaced by a lane that is.
        let could_share =
            |it: &RequestProfile| if self.supports_pipelining { it.can_pipeline } else { it.can_multiplex };
        let will_carry =
            |lane: &Lane| lane.can_carry(profile) || (could_share(profile) && lane.profiles().any(could_share));
        if key.is_none() {
            return true;
        }
        self.evidence.limit.is_none()
            && client.own_lanes.len() < self.clients.connections_max
            && (next.is_early || !profile.is_large())
            && (profile.is_signature || !lanes().any(will_carry))
            && lanes().all(|lane| lane.bytes_to_come() <= SMALL_FILE_BYTES_MAX)
    }

    fn open_lane(&mut self, id: RequestId, key: ClientKey, now: Instant) -> LaneId {
        // A pipeline accepts fewer kinds of response, so it must be likely to be shared.
        let is_busy = self.lanes.len() >= self.lane_budget(now) / 2;
        let is_pipeline = self.next_request(key).is_some_and(|(client, _, profile)| {
            let is_pipelined = profile.has_later_requests || client.is_pipelining();
            let is_one_of_many = !profile.is_large() && (is_busy || client.is_raised());
            self.supports_pipelining && profile.can_pipeline && (is_pipelined || is_one_of_many)
        });
        let transport = if is_pipeline { Transport::Pipeline } else { Transport::Exclusive };
        self.last_lane += 1;
        self.lanes.insert(
            self.last_lane,
            Lane::new(transport, id, self.lanes.is_empty(), self.clients.demand.is_empty(), now),
        );
        self.last_lane
    }

    /// Returns a client's next request, and the least loaded lane of that client that the request can join.
    fn lane_to_share(&self, key: ClientKey, now: Instant) -> Option<(RequestId, LaneId)> {
        // Work for which nobody waits can pause, and would then hold up a client that joins a later request.
        let (client, next, profile) =
            self.next_request(key).filter(|(_, next, _)| key.is_some() && next.may_be_extra)?;
        // A lane becomes free for a blocked client only if no further requests join it.
        let must_drain = self.fewest_lanes_of_blocked_client().is_some_and(|lanes| lanes < client.lanes.len());
        let suitable =
            self.own_lanes(client).filter(|(_, lane)| lane.can_carry(profile)).take(client.connection_count());
        let open = suitable.filter(|(_, lane)| {
            (!must_drain || now < lane.opened_at + TICK) && lane.has_room_for(profile, next.is_early)
        });
        open.min_by_key(|(_, lane)| (lane.bytes_to_come(), lane.request_count())).map(|(lane, _)| (next.id, *lane))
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
        } else if let Place::Lane(lane_id, _) = request.place
            && let Some(lane) = self.lanes.get_mut(&lane_id)
        {
            lane.add(id, request.profile);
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
        } else if let Place::Lane(lane_id, owner) = request.place
            && let Some(lane) = self.lanes.get_mut(&lane_id)
        {
            lane.remove(id);
            self.clients.changed.insert(owner);
            if lane.request_count() == 0 {
                // A host may limit only its packages.
                if request.profile.priority != Priority::Metadata {
                    self.evidence.record_capacity(lane_id, lane.opened_at, now);
                }
                self.lanes.remove(&lane_id);
                self.actions.push(Action::Release(lane_id));
                self.record_end_of_lane(lane_id, now);
            }
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests;
