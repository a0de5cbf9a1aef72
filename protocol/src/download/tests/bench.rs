//! Runs one download against scripted sources, in virtual time. Times are in milliseconds, and rates in bytes per second.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use crate::comparison::SourceComparison;
use crate::download::*;
use crate::health::{PeerDownloadPlan, SourcePeer};
use crate::identity::{Key, NodeId};
use crate::time::Instant;

pub(super) const MB: u64 = 1_000_000;
pub(super) const NEVER: u64 = u64::MAX;
const STEP: u64 = 10;
const KEY: Key = Key([0; 16]);

/// The time after which the connection to a silent mirror fails.
const MIRROR_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The behaviour of a mirror or a holder. The mirrors must come first in a list of servers.
#[derive(Clone, Debug)]
pub(super) struct Server {
    /// `None` for a holder.
    pub(super) role: Option<MirrorRole>,
    pub(super) rate: u64,
    pub(super) latency: u64,
    /// When the server neither responds nor sends.
    pub(super) pause: Range<u64>,
    /// When the server has a hundredth of its rate.
    pub(super) fade: Range<u64>,
    /// Whether `pause` and `fade` concern only the download's first connection.
    pub(super) spares_new_connections: bool,
    /// When the server breaks all connections.
    pub(super) outage: Range<u64>,
    pub(super) lies: bool,
    pub(super) ignores_ranges: bool,
    pub(super) is_busy: bool,
    pub(super) shares_channel: bool,
}

pub(super) const fn holder(rate: u64) -> Server {
    let pause = 0..0;
    let fade = 0..0;
    let outage = 0..0;
    Server {
        role: None,
        rate,
        latency: STEP,
        pause,
        fade,
        outage,
        lies: false,
        spares_new_connections: false,
        ignores_ranges: false,
        is_busy: false,
        shares_channel: false,
    }
}

pub(super) const fn mirror(rate: u64) -> Server {
    Server { role: Some(MirrorRole::Own), ..holder(rate) }
}

#[derive(Clone, Debug)]
pub(super) struct Bench {
    pub(super) size: u64,
    pub(super) servers: Vec<Server>,
    pub(super) properties: DownloadProperties,
    /// The number of clients apart from the one that has started the download.
    pub(super) joined_clients: u64,
    /// The rate at which a prefetch or the client of a stream takes the bytes.
    pub(super) own_rate: u64,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) is_complete: bool,
    pub(super) time: u64,
    /// The bytes that each server has sent.
    pub(super) sent: Vec<u64>,
    /// The bytes that were dropped because of a wrong digest.
    pub(super) discarded: u64,
    /// The time, the server and the purpose of each request.
    pub(super) requests: Vec<(u64, usize, Purpose)>,
    /// The first and the last time at which a later client was to leave for its own mirror.
    pub(super) leaving: Option<(u64, u64)>,
}

struct Connection {
    id: TransferId,
    server: usize,
    range: Range<u64>,
    is_open: bool,
    active_at: u64,
}

struct Run<'a> {
    bench: &'a Bench,
    scheduler: Scheduler,
    comparison: SourceComparison,
    connections: Vec<Connection>,
    lease: HeldLease,
    /// When the first byte arrived that no renewal of the lease has covered.
    unrenewed_since: Option<u64>,
    received: u64,
    has_wrong_bytes: bool,
    outcome: Outcome,
}

impl Bench {
    pub(super) fn new(size: u64, servers: impl Into<Vec<Server>>) -> Self {
        let properties = DownloadProperties {
            kind: DownloadKind::Shared,
            identity: Identity::Digest,
            listed_size: None,
            trusts_peers: true,
            is_behind_proxy: false,
        };
        Self { size, servers: servers.into(), properties, joined_clients: 0, own_rate: u64::MAX }
    }

    /// Runs the download. Panics if it breaks a rule that holds for every download.
    pub(super) fn run(&self) -> Outcome {
        let (search, source) = match self.properties.kind {
            DownloadKind::Stream => (SourceSearch::among_holders(KEY), None),
            DownloadKind::Shared => (SourceSearch::new(KEY, ChainPlace::Outside), None),
            DownloadKind::Replica => {
                (SourceSearch::among_holders(KEY), self.holders().next().map(|it| Source::Peer(it.peer)))
            }
        };
        let mut scheduler = Scheduler::new(self.properties, search, source, 0..self.size);
        self.servers
            .iter()
            .filter_map(|it| it.role)
            .zip(0..)
            .for_each(|(role, it)| scheduler.add_mirror(Key([it; 16]), role));
        let mut run = Run {
            bench: self,
            scheduler,
            comparison: SourceComparison::new(0),
            connections: Vec::new(),
            lease: HeldLease::None,
            unrenewed_since: None,
            received: 0,
            has_wrong_bytes: false,
            outcome: Outcome { sent: alloc::vec![0; self.servers.len()], ..Outcome::default() },
        };
        while run.carry_out_actions() && run.advance() {
            assert!(run.outcome.time < 86_400_000, "the download never ends: {self:?}");
        }
        run.outcome
    }

    fn holders(&self) -> impl Iterator<Item = SourcePeer> {
        let holders = self.servers.iter().zip(0..).filter(|(server, _)| server.role.is_none());
        let hedge_after = Duration::from_millis(200);
        holders.map(move |(server, number)| SourcePeer {
            peer: NodeId([number; 16]),
            hedge_after,
            is_busy: server.is_busy,
            shares_channel: server.shares_channel,
        })
    }
}

impl Run<'_> {
    const fn now(&self) -> Instant {
        Instant::from_micros(self.outcome.time * 1000)
    }

    fn report(&mut self, event: Event) {
        self.scheduler.handle(self.now(), event, &mut self.comparison);
    }

    /// Returns false if the download has failed.
    fn carry_out_actions(&mut self) -> bool {
        for round in 0.. {
            assert!(round < 20, "the scheduler never rests: {:?}", self.bench);
            if self.now() < self.scheduler.deadline() {
                break;
            }
            let holders = PeerDownloadPlan { sources: self.bench.holders().collect(), ..Default::default() };
            let has_readers = self.bench.properties.kind != DownloadKind::Replica;
            let client = |id| WaitingClient {
                id,
                standing: if id == 0 { Standing::Requesting } else { Standing::Joined },
                is_overdue: true,
            };
            let circumstances = Circumstances {
                holders,
                lease: self.lease,
                has_readers,
                is_awaited: has_readers,
                clients: (0..=self.bench.joined_clients).map(client).collect(),
                is_throttled: !has_readers,
                ..Default::default()
            };
            for action in self.scheduler.poll(self.now(), &circumstances, &mut self.comparison) {
                match action {
                    Action::Open { transfer, source, range, purpose } => self.connect(transfer, source, range, purpose),
                    Action::Site(SiteRequest::RequestLease { .. }) => {
                        self.lease = HeldLease::Upstream;
                        self.report(Event::LeaseResponse(None));
                    }
                    Action::Site(SiteRequest::RenewLease) => self.unrenewed_since = None,
                    Action::Site(request) => assert_eq!(request, SiteRequest::AbandonPeers),
                    Action::Fail => return false,
                }
            }
        }
        if self.scheduler.mirrors_to_leave_for().next().is_some() {
            self.outcome.leaving.get_or_insert((self.outcome.time, 0)).1 = self.outcome.time;
        }
        assert!(self.unrenewed_since.is_none_or(|since| self.outcome.time < since + 1000), "the lease has lapsed");
        true
    }

    fn connect(&mut self, id: TransferId, source: Source, range: Range<u64>, purpose: Purpose) {
        let server = match source {
            Source::Mirror(index) => index,
            Source::Peer(peer) => peer.0[0].into(),
        };
        let Server { role, ignores_ranges, .. } = self.bench.servers[server];
        let is_permitted = match purpose {
            Purpose::Trial => role != Some(MirrorRole::Fallback),
            Purpose::Replacement => role.is_none_or(|role| role == MirrorRole::Own),
            Purpose::Backup => role.is_none(),
            Purpose::Front => role != Some(MirrorRole::OtherClients),
        };
        assert!(is_permitted && !range.is_empty(), "{purpose:?} for {range:?} at {role:?}");
        let range = if ignores_ranges { 0..self.bench.size } else { range.start..range.end.min(self.bench.size) };
        self.outcome.requests.push((self.outcome.time, server, purpose));
        self.connections.push(Connection { id, server, range, is_open: false, active_at: self.outcome.time });
    }

    /// Lets one step pass. Returns false if the download has ended.
    fn advance(&mut self) -> bool {
        let received_before = self.received;
        self.outcome.time += STEP;
        for mut connection in core::mem::take(&mut self.connections) {
            if self.scheduler.is_running(connection.id) {
                self.serve(&mut connection).into_iter().for_each(|event| self.report(event));
                self.connections.push(connection);
            }
        }
        let delay = ((self.received - received_before) * 1000 / self.bench.own_rate).saturating_sub(STEP);
        self.outcome.time += delay;
        self.connections.iter_mut().filter(|it| it.is_open).for_each(|connection| connection.active_at += delay);
        self.scheduler.record_own_delay(Duration::from_millis(delay));
        if self.scheduler.front().is_some() {
            return true;
        }
        assert_eq!(self.received, self.bench.size, "each byte is new exactly once");
        self.outcome.is_complete = !core::mem::take(&mut self.has_wrong_bytes);
        if self.outcome.is_complete {
            return false;
        }
        self.outcome.discarded += core::mem::take(&mut self.received);
        let reason = Restart::WrongDigest { suspects_peer: false };
        self.scheduler.start_over(self.now(), reason, Some(self.bench.size), &mut self.comparison)
    }

    fn serve(&mut self, connection: &mut Connection) -> Option<Event> {
        let server = &self.bench.servers[connection.server];
        let time = self.outcome.time;
        let id = connection.id;
        let silence = Duration::from_millis(time - connection.active_at);
        let is_holder = server.role.is_none();
        let is_faulty = !server.spares_new_connections || id.0 == 0;
        let is_paused = is_faulty && server.pause.contains(&time);
        // A holder's lie shows in the first block.
        if server.outage.contains(&time) || is_holder && server.lies {
            let kind = if connection.is_open { MirrorFailure::BadResponse } else { MirrorFailure::NoResponse };
            return Some(Event::Failed(id, Failure { kind, ..Failure::INTERRUPTED }));
        }
        if is_paused || !connection.is_open && silence < Duration::from_millis(server.latency) {
            if silence >= if is_holder { timeouts::BUSY_PEER } else { MIRROR_CONNECTION_TIMEOUT } {
                return Some(Event::Failed(id, Failure { kind: MirrorFailure::NoResponse, ..Failure::INTERRUPTED }));
            }
            return (connection.is_open && !is_holder && silence >= timeouts::DEADLINE).then_some(Event::Silent(id));
        }
        connection.active_at = time;
        if !core::mem::replace(&mut connection.is_open, true) {
            let body = if is_holder { Body::Peer { is_holder, is_far: false } } else { Body::Upstream };
            return Some(Event::Opened(id, connection.range.start, body));
        }
        if connection.range.is_empty() {
            return Some(Event::Ended { transfer: id, is_end_of_file: false });
        }
        let rate = server.rate / if is_faulty && server.fade.contains(&time) { 100 } else { 1 };
        let count = (rate * STEP / 1000).min(connection.range.end - connection.range.start);
        connection.range.start += count;
        self.outcome.sent[connection.server] += count;
        if let Some(new) =
            self.scheduler.record_bytes(self.now(), id, count, &mut self.comparison).filter(|it| !it.is_empty())
        {
            assert!(connection.range.start - count <= new.start && new.end <= connection.range.start);
            assert_eq!(new.start, self.received, "bytes are out of order");
            self.received += new.end - new.start;
            self.has_wrong_bytes |= server.lies;
            self.unrenewed_since = self.unrenewed_since.or(Some(time)).filter(|_| self.lease != HeldLease::None);
        }
        None
    }
}
