//! A model of clients, an uplink and one mirror in virtual time. The clients use either the real limiter or direct
//! connections.

use std::collections::VecDeque;
use std::ops::Range;

use super::super::*;

pub(super) const CONNECTIONS_MAX: usize = 8;

const REQUEST_BURST: u64 = 20;

/// A time or a duration in milliseconds.
pub(super) type Millis = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tool {
    /// Pipelines its requests on one connection.
    Apt,
    /// Opens `original` connections to a mirror, and `raised` connections to a node.
    Parallel { original: u8, raised: usize, parallelism: Parallelism },
}

pub(super) const DNF: Tool = Tool::Parallel { original: 3, raised: 15, parallelism: Parallelism::Stated(3) };
pub(super) const PACMAN: Tool = Tool::Parallel { original: 5, raised: 32, parallelism: Parallelism::Stated(5) };

impl Tool {
    pub(super) fn without_hook(original: u8) -> Self {
        Self::Parallel { original, raised: original.into(), parallelism: Parallelism::Unchanged }
    }

    /// Returns how long the tool waits for a response. A node extends that time if a hook has raised the parallelism.
    fn timeout(self, has_node: bool) -> Millis {
        match self {
            Self::Parallel { original, raised, .. } if has_node && raised > original.into() => 140_000,
            _ => 30_000,
        }
    }

    pub(super) fn direct_connections(self) -> usize {
        if let Self::Parallel { original, .. } = self { original.into() } else { 1 }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct File {
    pub(super) bytes: u64,
    /// The mirror responds with 403 for a missing file, as it does for its limits.
    pub(super) is_missing: bool,
}

#[derive(Debug, Clone)]
pub(super) struct ClientPlan {
    pub(super) tool: Tool,
    pub(super) files: Vec<File>,
    /// The client cancels its downloads at the end of this period.
    pub(super) active: Range<Millis>,
    /// After this many files, the client finishes its downloads and pauses for this long.
    pub(super) pause: Option<(usize, Millis)>,
}

#[derive(Debug, Clone)]
pub(super) struct Mirror {
    pub(super) round_trip: Millis,
    /// The rate limit of each connection.
    pub(super) bytes_per_milli: u64,
    /// The rate of the site's uplink, which the sending connections share equally.
    pub(super) uplink_bytes_per_milli: u64,
    pub(super) connections_max: usize,
    /// Whether each client has its own address, to which `connections_max` applies. The refusal is then a 503.
    pub(super) limits_each_address: bool,
    /// The mirror accepts one request in this time, after a burst of [`REQUEST_BURST`] requests.
    pub(super) request_interval: Millis,
    /// With HTTP/2, the mirror sends the streams of a connection one after another.
    pub(super) has_http2: bool,
    pub(super) outage: Range<Millis>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ClientResult {
    pub(super) ended_at: Millis,
    /// The times at which files that exist were refused.
    pub(super) failures: Vec<Millis>,
    /// The number of responses that began later than the tool waits.
    pub(super) timeouts: usize,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) clients: Vec<ClientResult>,
    pub(super) peak_connections: usize,
    /// The most connections that the mirror had beyond both the setting and the connections of the active tools.
    pub(super) excess_connections: usize,
    pub(super) refusals: usize,
    pub(super) last_limited_at: Millis,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Refused(RequestId, LaneId),
    WakeClient(usize),
    Tick,
}

struct Transfer {
    client: usize,
    file: File,
    waiter: Waiter,
    lane: Option<LaneId>,
    is_shared: bool,
    /// When the response can begin, if the connection is free by then.
    first_byte_at: Millis,
    is_sending: bool,
    due_at: Millis,
}

#[derive(Default)]
struct ClientState {
    requested: usize,
    outstanding: VecDeque<RequestId>,
    idle_connections: usize,
    resumes_at: Option<Millis>,
}

/// A connection that the mirror is serving.
struct Connection {
    established_at: Millis,
    client: usize,
    requests: VecDeque<RequestId>,
}

struct Simulation<'a> {
    mirror: &'a Mirror,
    plans: &'a [ClientPlan],
    limiter: Option<HostLimiter>,
    epoch: Instant,
    now: Millis,
    events: BTreeSet<(Millis, Event)>,
    clients: Vec<ClientState>,
    transfers: BTreeMap<RequestId, Transfer>,
    connections: BTreeMap<LaneId, Connection>,
    pooled_connections: usize,
    last_direct_id: RequestId,
    /// The time from which the mirror accepts a full burst of requests again.
    burst_restored_at: Millis,
    outcome: Outcome,
}

pub(super) fn run_directly(mirror: &Mirror, plans: &[ClientPlan]) -> Outcome {
    run(mirror, plans, None)
}

pub(super) fn run_with_node(mirror: &Mirror, plans: &[ClientPlan]) -> Outcome {
    run(
        mirror,
        plans,
        Some(HostLimiter { supports_pipelining: !mirror.has_http2, ..HostLimiter::new(CONNECTIONS_MAX) }),
    )
}

fn run(mirror: &Mirror, plans: &[ClientPlan], limiter: Option<HostLimiter>) -> Outcome {
    let wake_ups = plans
        .iter()
        .enumerate()
        .flat_map(|(client, plan)| [plan.active.start, plan.active.end].map(|at| (at, Event::WakeClient(client))));
    let mut simulation = Simulation {
        mirror,
        plans,
        limiter,
        epoch: Instant::now(),
        now: 0,
        events: wake_ups.filter(|(at, _)| *at < Millis::MAX).collect(),
        clients: plans.iter().map(|_| ClientState::default()).collect(),
        transfers: BTreeMap::new(),
        connections: BTreeMap::new(),
        pooled_connections: 0,
        burst_restored_at: 0,
        last_direct_id: plans.len() as u64,
        outcome: Outcome { clients: vec![ClientResult::default(); plans.len()], ..Outcome::default() },
    };
    while let Some((at, event)) = simulation.next_event() {
        assert!(at < 36_000_000, "the clients do not finish");
        simulation.transmit_until(at);
        simulation.handle(event);
    }
    if let Some(HostLimiter { lanes, clients, .. }) = &simulation.limiter {
        assert!(lanes.is_empty() && clients.by_key.is_empty() && clients.demand_lanes.is_empty());
    }
    simulation.outcome
}

impl Simulation<'_> {
    fn instant(&self) -> Instant {
        self.epoch + Duration::from_millis(self.now)
    }

    /// Returns the first request of each connection, and the rate of those whose responses are being sent.
    fn first_requests(&self) -> (Vec<RequestId>, u64) {
        let first: Vec<_> = self.connections.values().map(|connection| connection.requests[0]).collect();
        let sending = first.iter().filter(|id| self.transfers[id].is_sending).count() as u64;
        (first, (self.mirror.uplink_bytes_per_milli / sending.max(1)).clamp(1, self.mirror.bytes_per_milli))
    }

    /// Returns the next event, or a tick if a response begins or ends before that.
    fn next_event(&mut self) -> Option<(Millis, Event)> {
        let (first, rate) = self.first_requests();
        let changes = first.iter().map(|id| match &self.transfers[id] {
            Transfer { is_sending: true, file, .. } => self.now + file.bytes.div_ceil(rate),
            transfer => self.now.max(transfer.first_byte_at),
        });
        match changes.min().filter(|at| self.events.first().is_none_or(|(next, _)| at < next)) {
            Some(at) => Some((at, Event::Tick)),
            None => self.events.pop_first(),
        }
    }

    fn transmit_until(&mut self, at: Millis) {
        let (first, rate) = self.first_requests();
        let elapsed = at - std::mem::replace(&mut self.now, at);
        let now = self.instant();
        for id in first {
            let Transfer { client, file, waiter, first_byte_at, is_sending, due_at, .. } =
                self.transfers.get_mut(&id).unwrap();
            if *is_sending {
                let received = file.bytes.min(rate * elapsed);
                file.bytes -= received;
                self.limiter.iter_mut().for_each(|limiter| limiter.record_bytes(id, received, file.bytes, now));
                if file.bytes == 0 {
                    self.finish(id);
                }
            } else if *first_byte_at <= at {
                *is_sending = true;
                let is_late =
                    !waiter.is_early && at - *due_at > self.plans[*client].tool.timeout(self.limiter.is_some());
                self.outcome.clients[*client].timeouts += usize::from(is_late);
                self.limiter.iter_mut().for_each(|limiter| limiter.accept(id, now));
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let now = self.instant();
        match event {
            Event::Refused(id, lane) if self.transfers.get(&id).is_none_or(|transfer| transfer.lane != Some(lane)) => {}
            Event::Refused(id, _) => {
                self.outcome.refusals += 1;
                let Transfer { client, file, is_shared, .. } = self.transfers[&id];
                let may_concern_file = file.is_missing || !self.mirror.limits_each_address;
                let refusal = Refusal { needs_retry: is_shared, may_concern_file, ..Refusal::default() };
                self.leave_connection(id, true);
                if !self.limiter.as_mut().is_some_and(|limiter| limiter.refuse(id, refusal, now)) {
                    let is_failure = !file.is_missing && self.plans[client].active.contains(&self.now);
                    self.outcome.clients[client].failures.extend(is_failure.then_some(self.now));
                    self.finish(id);
                }
            }
            Event::WakeClient(client) => self.advance_client(client),
            Event::Tick => {}
        }
        self.schedule();
        if self.transfers.values().any(|transfer| transfer.lane.is_none()) {
            self.events.insert(((self.now + 1).next_multiple_of(TICK.as_millis() as u64), Event::Tick));
        }
        if event != Event::Tick {
            let active = self.plans.iter().zip(&self.clients).filter(|(_, state)| !state.outstanding.is_empty());
            let allowed = active.map(|(plan, _)| plan.tool.direct_connections()).sum::<usize>().max(CONNECTIONS_MAX);
            let outcome = &mut self.outcome;
            let count = self.connections.len();
            outcome.peak_connections = outcome.peak_connections.max(count);
            outcome.excess_connections = outcome.excess_connections.max(count.saturating_sub(allowed));
        }
    }

    fn finish(&mut self, id: RequestId) {
        self.leave_connection(id, true);
        let client = self.transfers.remove(&id).unwrap().client;
        let now = self.instant();
        self.limiter.iter_mut().for_each(|limiter| limiter.remove(id, now));
        self.outcome.clients[client].ended_at = self.now.min(self.plans[client].active.end);
        self.events.insert((self.now, Event::WakeClient(client)));
    }

    fn advance_client(&mut self, client: usize) {
        let plan = &self.plans[client];
        let outstanding = &mut self.clients[client].outstanding;
        if self.now >= plan.active.end {
            return std::mem::take(outstanding).into_iter().for_each(|id| self.cancel(id));
        }
        // apt receives its responses in order.
        let mut is_blocked = false;
        outstanding.retain(|id| {
            is_blocked = is_blocked && plan.tool == Tool::Apt || self.transfers.contains_key(id);
            is_blocked
        });
        if let (Some(limiter), Some(due)) = (&mut self.limiter, outstanding.front())
            && let Some(Transfer { waiter, due_at, .. }) = self.transfers.get_mut(due).filter(|due| due.waiter.is_early)
        {
            limiter.set_waiting(*due, *waiter, false);
            (waiter.is_early, *due_at) = (false, self.now);
            limiter.set_waiting(*due, *waiter, true);
        }
        let window = match (plan.tool, &self.limiter) {
            (Tool::Apt, None) => 10,
            (Tool::Apt, Some(_)) => 29,
            (Tool::Parallel { original, .. }, None) => original.into(),
            (Tool::Parallel { raised, .. }, Some(_)) => raised,
        };
        while self.now >= plan.active.start
            && !self.is_pausing(client)
            && self.clients[client].outstanding.len() < window
            && let Some(file) = plan.files.get(self.clients[client].requested)
        {
            self.request(client, *file);
        }
    }

    fn is_pausing(&mut self, client: usize) -> bool {
        let state = &mut self.clients[client];
        let Some((_, time)) = self.plans[client].pause.filter(|(files, _)| *files == state.requested) else {
            return false;
        };
        if state.outstanding.is_empty() && state.resumes_at.is_none() {
            state.resumes_at = Some(self.now + time);
            self.events.insert((self.now + time, Event::WakeClient(client)));
        }
        state.resumes_at.is_none_or(|at| self.now < at)
    }

    fn request(&mut self, client: usize, file: File) {
        let tool = self.plans[client].tool;
        let state = &mut self.clients[client];
        let waiter = Waiter {
            client: ClientId::Address([10, 0, 0, client as u8].into()),
            parallelism: if let Tool::Parallel { parallelism, .. } = tool {
                parallelism
            } else {
                Parallelism::Unchanged
            },
            is_early: tool == Tool::Apt && !state.outstanding.is_empty(),
        };
        let profile = RequestProfile {
            size: Some(file.bytes),
            can_pipeline: true,
            can_multiplex: self.mirror.has_http2,
            ..RequestProfile::default()
        };
        self.last_direct_id += 1;
        let id = self.limiter.as_mut().map_or(self.last_direct_id, |limiter| limiter.enqueue(profile, [waiter].into()));
        state.requested += 1;
        state.outstanding.push_back(id);
        self.transfers.insert(
            id,
            Transfer {
                client,
                file,
                waiter,
                lane: None,
                is_shared: false,
                first_byte_at: 0,
                is_sending: false,
                due_at: self.now,
            },
        );
        match self.limiter {
            Some(_) => self.schedule(),
            None => self.send(id, if tool == Tool::Apt { client as u64 } else { id }),
        }
    }

    fn cancel(&mut self, id: RequestId) {
        if self.transfers.contains_key(&id) {
            self.leave_connection(id, false);
            self.finish(id);
        }
    }

    fn schedule(&mut self) {
        let now = self.instant();
        while let Some(actions) = self.limiter.as_mut().map(|it| it.schedule(now)).filter(|it| !it.is_empty()) {
            actions.into_iter().for_each(|action| self.carry_out(action, now));
        }
        if self.limiter.as_ref().is_some_and(|limiter| limiter.has_limit(now)) {
            self.outcome.last_limited_at = self.now;
        }
    }

    fn carry_out(&mut self, action: Action, now: Instant) {
        let limiter = self.limiter.as_mut().unwrap();
        match action {
            Action::Start(id, lane, transport) => {
                let offers_http2 = limiter.requests[&id].profile.can_multiplex && !limiter.has_limit(now);
                let is_stream = transport == Transport::Http2 || transport == Transport::Exclusive && offers_http2;
                limiter.supports_pipelining = !is_stream;
                if is_stream {
                    limiter.set_transport(id, Transport::Http2);
                }
                self.transfers.get_mut(&id).unwrap().is_shared = is_stream || transport == Transport::Pipeline;
                self.send(id, lane);
            }
            Action::Release(_) => {}
        }
    }

    fn idle_connections(&mut self, client: usize) -> &mut usize {
        if self.limiter.is_some() { &mut self.pooled_connections } else { &mut self.clients[client].idle_connections }
    }

    fn send(&mut self, id: RequestId, lane: LaneId) {
        let mirror = self.mirror;
        let now = self.now;
        let client = self.transfers[&id].client;
        let shares_address =
            |other: &&Connection| other.client == client || self.limiter.is_some() || !mirror.limits_each_address;
        if !self.connections.contains_key(&lane)
            && self.connections.values().filter(shares_address).count() < mirror.connections_max
        {
            let idle = self.idle_connections(client);
            let established_at = if *idle > 0 { now } else { now + mirror.round_trip };
            *idle = idle.saturating_sub(1);
            self.connections.insert(lane, Connection { established_at, client, requests: VecDeque::new() });
        }
        let transfer = self.transfers.get_mut(&id).unwrap();
        (transfer.lane, transfer.first_byte_at) = (Some(lane), Millis::MAX);
        let Some(connection) = self.connections.get_mut(&lane) else {
            self.events.insert((now + 2 * mirror.round_trip, Event::Refused(id, lane)));
            return;
        };
        connection.requests.push_back(id);
        let responds_at = connection.established_at.max(now) + mirror.round_trip;
        let is_too_frequent = self.burst_restored_at > now + REQUEST_BURST * mirror.request_interval;
        if transfer.file.is_missing || is_too_frequent || mirror.outage.contains(&responds_at) {
            self.events.insert((responds_at, Event::Refused(id, lane)));
        } else {
            self.burst_restored_at = self.burst_restored_at.max(now) + mirror.request_interval;
            transfer.first_byte_at = responds_at;
        }
    }

    fn leave_connection(&mut self, id: RequestId, is_reusable: bool) {
        let transfer = self.transfers.get_mut(&id).unwrap();
        let (client, Some(lane)) = (transfer.client, transfer.lane.take()) else { return };
        let Some(connection) = self.connections.get_mut(&lane) else { return };
        connection.requests.retain(|other| *other != id);
        if connection.requests.is_empty() {
            self.connections.remove(&lane);
            *self.idle_connections(client) += usize::from(is_reusable);
        }
    }
}
