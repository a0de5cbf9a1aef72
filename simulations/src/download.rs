//! A download on a simulated node. The daemon's [`Scheduler`] takes every decision. This file models only the
//! connections, and leaves it to its owner to move the bytes.

use std::ops::Range;
use std::time::Duration;

use imirror_protocol::chains::{Assignment, ChainInput, DownloadProgress, LeaderSource};
use imirror_protocol::download::{
    Action, Body, Circumstances, DownloadKind, DownloadProperties, Event, Failure, HeldLease, Identity, MirrorRole,
    Purpose, Scheduler, SiteRequest, Source, SourceSearch, Standing, TransferId, WaitingClient, timeouts,
};
use imirror_protocol::{Input, Instant, Key, LeaseRequestDetails, NodeId, Output, PeerRequestOutcome};

use crate::world::{Micros, Node, World};

/// Why and how a node downloads a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DownloadRequest {
    pub(crate) node: usize,
    pub(crate) key: Key,
    pub(crate) size: u64,
    /// The hash of the origin of the client's mirror.
    pub(crate) mirror: Key,
    pub(crate) has_digest: bool,
    pub(crate) joins_chain: bool,
    /// The peer whose copy is replicated, if no client has requested the file.
    pub(crate) replica_of: Option<NodeId>,
    pub(crate) lease_details: LeaseRequestDetails,
}

/// What a peer that is up has of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    Nothing,
    RunningDownload,
    Cached,
    Corrupt,
}

#[derive(Debug)]
pub(crate) struct Download {
    pub(crate) request: DownloadRequest,
    scheduler: Scheduler,
    connections: Vec<Connection>,
    pub(crate) lease: HeldLease,
    /// When the unanswered request for the lease was sent.
    pub(crate) awaits_lease_since: Option<Micros>,
    invitation: Option<LeaderSource>,
    /// Whether the tracker chooses the source.
    is_follower: bool,
    pub(crate) has_peer_readers: bool,
    pub(crate) has_failed: bool,
    /// The number of times that the download has turned to upstream because it had no other source.
    pub(crate) upstream_requests: u64,
    /// What the node's state machine must learn. The owner passes these inputs on.
    pub(crate) inputs: Vec<Input>,
}

/// A request and its response.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: TransferId,
    /// The sending node, or `None` for upstream.
    pub(crate) peer: Option<usize>,
    /// The requested bytes that have not been sent yet.
    pub(crate) range: Range<u64>,
    purpose: Purpose,
    is_open: bool,
    responds_at: Micros,
    alive_at: Micros,
    delivered_at: Micros,
    received: u64,
    failure: Option<PeerRequestOutcome>,
}

impl Download {
    pub(crate) fn new(world: &World, request: DownloadRequest) -> Self {
        let DownloadRequest { node, key, size, mirror, joins_chain, replica_of, .. } = request;
        let holders = world.nodes[node].cluster.as_ref().map(|it| it.plan_download_from_peers(key)).unwrap_or_default();
        let properties = DownloadProperties {
            kind: if replica_of.is_some() { DownloadKind::Replica } else { DownloadKind::Shared },
            identity: if request.has_digest { Identity::Digest } else { Identity::Validator },
            listed_size: None,
            trusts_peers: !world.nodes[node].config.is_workstation,
            is_behind_proxy: false,
        };
        let search = SourceSearch::for_first_request(key, joins_chain, &holders);
        let mut scheduler = Scheduler::new(properties, search, replica_of.map(Source::Peer), 0..size);
        scheduler.add_mirror(mirror, MirrorRole::Own);
        Self {
            request,
            scheduler,
            connections: Vec::new(),
            lease: HeldLease::None,
            awaits_lease_since: None,
            invitation: None,
            is_follower: joins_chain,
            has_peer_readers: false,
            has_failed: false,
            upstream_requests: 0,
            inputs: Vec::from_iter(joins_chain.then_some(Input::Chain(ChainInput::Join {
                key,
                size: Some(size),
                mirror: Some(mirror),
            }))),
        }
    }

    /// Returns the key of the download that must handle `output`, if there is one.
    pub(crate) const fn key_in(output: &Output) -> Option<Key> {
        match output {
            Output::Assigned { key, .. }
            | Output::InvitedToLead { key, .. }
            | Output::Granted { key, .. }
            | Output::Follow { key, .. }
            | Output::Routed { key, .. } => Some(*key),
            _ => None,
        }
    }

    /// Returns the number of bytes that have arrived without a gap.
    pub(crate) fn present(&self) -> u64 {
        self.scheduler.front().unwrap_or(self.request.size)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.scheduler.front().is_none()
    }

    pub(crate) fn progress(&self) -> DownloadProgress {
        let source =
            self.scheduler.source().map(|source| source.peer().map_or(LeaderSource::Upstream, LeaderSource::Peer));
        DownloadProgress { key: self.request.key, size: self.request.size, received: self.present(), source }
    }

    /// Returns the connections that can carry bytes.
    pub(crate) fn open_connections(&self) -> impl Iterator<Item = &Connection> {
        self.connections.iter().filter(|connection| connection.is_open)
    }

    pub(crate) fn handle_output(&mut self, world: &mut World, output: &Output) {
        let (lease, peer) = match *output {
            Output::Assigned { assignment, .. } => {
                self.is_follower = matches!(assignment, Assignment::Follow(_));
                return self.report(world, Event::Assigned(assignment));
            }
            Output::InvitedToLead { source, .. } => return self.invitation = Some(source),
            Output::Follow { peer, .. } => (HeldLease::None, Some(peer)),
            Output::Routed { key, route } => match route.source_peer_and_key(key) {
                Some((peer, _)) => (HeldLease::Relay, Some(peer)),
                None => (HeldLease::Upstream, None),
            },
            _ => (HeldLease::Upstream, None),
        };
        (self.lease, self.awaits_lease_since) = (lease, None);
        self.report(world, Event::LeaseResponse(peer));
    }

    /// Records that `count` bytes have arrived on a connection of the download on `node`.
    pub(crate) fn receive(&mut self, node: &mut Node, now: Micros, id: TransferId, count: u64) {
        if let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id && count > 0) {
            connection.range.start += count;
            (connection.received, connection.delivered_at) = (connection.received + count, now);
            self.scheduler.record_bytes(Instant::from_micros(now), id, count, &mut node.comparison);
        }
    }

    /// Reports what has happened on the connections, and carries out the scheduler's actions. `offer_of` tells what a
    /// node has of the file.
    pub(crate) fn advance(&mut self, world: &mut World, offer_of: impl Fn(&World, usize) -> Offer) {
        let (now, DownloadRequest { node, key, replica_of, .. }) = (Instant::from_micros(world.now), self.request);
        for index in 0..self.connections.len() {
            self.connections[index]
                .next_event(world, node, &offer_of)
                .into_iter()
                .for_each(|it| self.report(world, it));
        }
        while self.scheduler.deadline() <= now && !self.has_failed && !self.is_complete() {
            let Some(cluster) = &world.nodes[node].cluster else { return };
            let has_turn_to_compare = cluster.may_compare_chain_with_upstream();
            // The search for holders visits every peer, and a follower uses the result only in its turn.
            let needs_holders = !self.is_follower || has_turn_to_compare;
            let circumstances = Circumstances {
                holders: if needs_holders { cluster.plan_download_from_peers(key) } else { Default::default() },
                lease: self.lease,
                invitation: self.invitation.take(),
                has_turn_to_compare,
                is_relayed_from_own_mirror: false,
                has_readers: replica_of.is_none(),
                is_awaited: replica_of.is_none(),
                clients: Vec::from_iter(self.has_peer_readers.then_some(WaitingClient {
                    id: 0,
                    standing: Standing::Joined,
                    is_overdue: true,
                })),
                is_queued: false,
                is_throttled: replica_of.is_some(),
            };
            for action in self.scheduler.poll(now, &circumstances, &mut world.nodes[node].comparison) {
                match action {
                    Action::Open { transfer, source, range, purpose } => {
                        self.connect(world, transfer, source, range, purpose)
                    }
                    Action::Site(request) => self.ask_site(world, request),
                    Action::Fail => self.has_failed = true,
                }
            }
        }
        self.close_ended_connections(world);
    }

    /// Ends the download, and returns the last inputs for the node's state machine.
    pub(crate) fn finish(mut self, world: &mut World, is_stored: bool) -> Vec<Input> {
        let DownloadRequest { node, key, joins_chain, replica_of, .. } = self.request;
        let leave = ChainInput::Leave { progress: self.progress(), is_stored };
        self.scheduler.stop(Instant::from_micros(world.now), &mut world.nodes[node].comparison);
        self.close_ended_connections(world);
        self.inputs.extend((self.lease != HeldLease::None).then_some(Input::Ended { key, stored: is_stored }));
        self.inputs.extend(joins_chain.then_some(Input::Chain(leave)));
        self.inputs.extend(replica_of.map(|_| Input::Copied { key, done: is_stored }));
        self.inputs
    }

    fn report(&mut self, world: &mut World, event: Event) {
        self.scheduler.handle(Instant::from_micros(world.now), event, &mut world.nodes[self.request.node].comparison);
    }

    fn connect(&mut self, world: &World, id: TransferId, source: Source, range: Range<u64>, purpose: Purpose) {
        let peer = source.peer().map(|peer| world.index_of_node(peer));
        let round_trip = |peer| 2 * (world.network.latency.1 + world.inter_zone_delay(self.request.node, peer));
        let responds_at = world.now + peer.map_or(world.network.upstream_latency, round_trip);
        self.upstream_requests += u64::from(peer.is_none() && purpose == Purpose::Front);
        self.inputs.extend(source.peer().map(Input::RequestStarted));
        self.connections.push(Connection {
            id,
            peer,
            range: range.start..range.end.min(self.request.size),
            purpose,
            is_open: false,
            responds_at,
            alive_at: world.now,
            delivered_at: world.now,
            received: 0,
            failure: None,
        });
    }

    fn ask_site(&mut self, world: &World, request: SiteRequest) {
        let DownloadRequest { key, lease_details, .. } = self.request;
        let input = match request {
            SiteRequest::AwaitAssignment { failed: None } | SiteRequest::AbandonPeers => return,
            SiteRequest::AwaitAssignment { failed: Some(peer) } => Input::Chain(ChainInput::SourceFailed(key, peer)),
            SiteRequest::ReportTookLead => Input::Chain(ChainInput::TookLead(key)),
            SiteRequest::RequestLease { broken } => {
                self.awaits_lease_since = Some(world.now);
                let can_delegate = lease_details.can_delegate && self.present() == 0;
                Input::RequestLease { key, broken, details: LeaseRequestDetails { can_delegate, ..lease_details } }
            }
            SiteRequest::RenewLease => Input::Progress(key),
            SiteRequest::ReleaseLease => {
                self.lease = HeldLease::None;
                Input::Ended { key, stored: false }
            }
        };
        self.inputs.push(input);
    }

    fn close_ended_connections(&mut self, world: &World) {
        for connection in self.connections.extract_if(.., |connection| !self.scheduler.is_running(connection.id)) {
            let source = connection.peer.map(|peer| world.nodes[peer].id);
            let outcome = connection.failure.unwrap_or(PeerRequestOutcome::Served(Duration::from_millis(1)));
            self.inputs.extend(source.map(|peer| Input::RequestFinished { peer, outcome }));
            if connection.received > 0 && connection.purpose != Purpose::Trial {
                let took = Duration::from_micros(world.now - connection.responds_at);
                self.inputs.push(Input::Downloaded { source, bytes: connection.received, took });
            }
        }
    }
}

impl Connection {
    fn next_event(&mut self, world: &World, node: usize, offer_of: impl Fn(&World, usize) -> Offer) -> Option<Event> {
        if world.now < self.responds_at {
            return None;
        }
        if self.range.is_empty() {
            return Some(Event::Ended { transfer: self.id, is_end_of_file: false });
        }
        let Some(peer) = self.peer else { return self.open(|| Body::Upstream) };
        let (cluster, peer_id) = (world.nodes[node].cluster.as_ref()?, world.nodes[peer].id);
        let has_passed = |timeout: Duration, since: Micros| Duration::from_micros(world.now - since) >= timeout;
        let offer = (world.can_reach(node, peer) && world.is_responsive(peer)).then(|| offer_of(world, peer));
        self.failure = Some(match offer {
            None => {
                let timeout = if self.is_open { timeouts::PEER_SILENCE } else { timeouts::PEER_RESPONSE };
                let timeout = timeout.max(cluster.transfer_timeout_for(peer_id));
                has_passed(timeout, self.alive_at).then_some(PeerRequestOutcome::Broken)?
            }
            Some(Offer::Nothing) => PeerRequestOutcome::NotHere,
            Some(Offer::Corrupt) => PeerRequestOutcome::Wrong,
            Some(Offer::Cached) if has_passed(timeouts::BUSY_PEER, self.delivered_at) => PeerRequestOutcome::Stalled,
            Some(_) if has_passed(timeouts::WAITING_RELAY, self.delivered_at) => PeerRequestOutcome::Stalled,
            Some(offer) => {
                self.alive_at = world.now;
                return self.open(|| Body::Peer {
                    is_holder: offer == Offer::Cached,
                    is_far: cluster.is_in_other_zone(peer_id),
                });
            }
        });
        Some(Event::Failed(self.id, Failure::INTERRUPTED))
    }

    fn open(&mut self, body: impl FnOnce() -> Body) -> Option<Event> {
        (!std::mem::replace(&mut self.is_open, true)).then(|| Event::Opened(self.id, self.range.start, body()))
    }
}
