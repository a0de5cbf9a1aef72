//! Tracks the live members of the site with the SWIM protocol. This is the only module that uses the `foca` crate.
//!
//! There are five additions to plain SWIM. A node keeps announcing itself to a connected peer until that peer is a
//! member. The caller exchanges full member lists. A node that was suspended gives its peers time to respond before it
//! declares any of them dead. The timers grow with the round trip to the member in question. A member is not declared
//! dead while it responds to this node (see [`suspects`]).
//!
//! SWIM runs only between servers. [`unprobed`] has the rules for all pairs of nodes that include a workstation.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::num::{NonZeroU8, NonZeroUsize};
use core::time::Duration;

use bytes::{Buf, BufMut, TryGetError};
use foca::{Codec, Foca, NoCustomBroadcast, Notification, Runtime, Timer};

use crate::identity::{Incarnation, NodeId};
use crate::message::{MemberState, SWIM_PAYLOAD_BYTES_MAX};
use crate::random::{Random, scramble_bits};
use crate::response_times::ResponseTimeouts;
use crate::schedule::TimerQueue;
use crate::time::Instant;

mod suspects;
mod unprobed;

use suspects::{SuspectAction, SuspectedMembers};

/// The maximum size of a membership packet, including the IDs of its sender and receiver. The IDs are stripped before
/// sending, because the connection identifies both nodes.
const SWIM_PACKET_BYTES_MAX: NonZeroUsize =
    NonZeroUsize::new(SWIM_PAYLOAD_BYTES_MAX + SENDER_AND_RECEIVER_ID_BYTES).expect("greater than zero");
const SENDER_AND_RECEIVER_ID_BYTES: usize = 32;
/// The maximum number of nodes remembered, including dead ones. Reports of further nodes are ignored.
const KNOWN_NODES_MAX: usize = 4096;
const JOIN_ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);
const SWIM_SUSPICION_TIMEOUT: Duration = Duration::from_millis(1100);
/// A member that is suspected of being down is declared dead only after at least this many times its expected response
/// time.
const SUSPICION_TIMEOUT_MULTIPLIER: u32 = 4;
/// A timer that fires this late indicates that this node was suspended.
const SUSPEND_TIMER_LAG_MIN: Duration = Duration::from_millis(700);
/// The maximum number of SWIM timers that are fired in one call, which bounds the time that the call takes.
const TIMERS_FIRED_PER_CALL_MAX: usize = 64;

/// Identifies a node in the SWIM membership protocol by its ID, its incarnation (run number) and its address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SwimIdentity {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) address: Option<SocketAddr>,
}

/// Another node's entry in this node's member list, which says whether that node is alive, suspected of being down, or
/// down.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberLiveness {
    pub(crate) identity: SwimIdentity,
    pub(crate) refutations: u16,
    pub(crate) state: MemberState,
}

/// An output of the SWIM membership protocol: a change in the list of live nodes, or a packet to send to a peer.
#[derive(Clone, Debug)]
pub(crate) enum MembershipEvent {
    Send(NodeId, Vec<u8>),
    Up(SwimIdentity),
    /// A member is down. The flag is true if this node detected the failure itself.
    Down(NodeId, bool),
    Rejoined(Incarnation),
}

/// A notification from `foca`, the library that implements the SWIM membership protocol.
enum SwimLibraryEvent {
    Event(MembershipEvent),
    /// A node has a new incarnation (run number). This notification from the `foca` library does not say whether the
    /// old or the new incarnation is alive.
    Renamed(SwimIdentity),
}

/// Tracks which nodes of the site are alive, using the SWIM gossip protocol.
pub(crate) struct Membership {
    foca: Foca<SwimIdentity, PacketCodec, Random, NoCustomBroadcast>,
    runtime: SwimLibraryRuntime,
    /// The peers that are connected, but that the SWIM protocol has not yet added to the list of live members.
    joining_peers: BTreeMap<NodeId, SwimIdentity>,
    /// When to send the next SWIM announcement to each connected peer that is not a member yet.
    announcements: TimerQueue<NodeId>,
    /// The live members, ordered by ID. These are the members of the `foca` library and the unprobed members.
    live: BTreeMap<NodeId, SwimIdentity>,
    live_checksum: u64,
    /// Whether this node is a workstation, and therefore probes nobody.
    pub(crate) is_workstation: bool,
    /// The nodes that SWIM does not watch, each with the last incarnation in which it has announced its shutdown.
    unprobed: BTreeMap<NodeId, Option<Incarnation>>,
}

/// The runtime for `foca`, the SWIM library. It queues the library's packets and notifications in order, and holds its
/// timers.
#[derive(Default)]
struct SwimLibraryRuntime {
    now: Instant,
    timers: BTreeMap<(Instant, u64), Timer<SwimIdentity>>,
    next_timer: u64,
    library_events: Vec<SwimLibraryEvent>,
    is_detecting_failure: bool,
    response_times: ResponseTimeouts,
    /// The expected response time of the member that SWIM is currently probing.
    probe_time: Duration,
    suspects: SuspectedMembers,
}

impl SwimLibraryRuntime {
    /// Returns how long `node` must stay silent, once it is suspected of being down, before it is declared dead.
    fn suspicion_timeout_of(&self, node: NodeId) -> Duration {
        SWIM_SUSPICION_TIMEOUT.max(self.response_times.for_peer(node) * SUSPICION_TIMEOUT_MULTIPLIER)
    }

    fn set_timer(&mut self, timer: Timer<SwimIdentity>, at: Instant) {
        self.next_timer += 1;
        self.timers.insert((at, self.next_timer), timer);
    }
}

impl Membership {
    pub(crate) fn new(own: SwimIdentity, random: Random) -> Self {
        let foca = Foca::new(own, swim_library_config(), random, PacketCodec);
        Self {
            foca,
            runtime: SwimLibraryRuntime::default(),
            joining_peers: BTreeMap::new(),
            announcements: TimerQueue::default(),
            live: BTreeMap::new(),
            live_checksum: 0,
            is_workstation: false,
            unprobed: BTreeMap::new(),
        }
    }

    pub(crate) fn own_swim_identity(&self) -> &SwimIdentity {
        self.foca.identity()
    }

    /// Returns the live members other than this node.
    pub(crate) const fn live_members(&self) -> &BTreeMap<NodeId, SwimIdentity> {
        &self.live
    }

    /// Returns the number of known nodes, including dead ones.
    pub(crate) fn known_node_count(&self) -> usize {
        self.foca.iter_membership_state().len() + self.unprobed.len()
    }

    /// Returns the state of every known node other than this one, including the dead nodes that SWIM has watched.
    pub(crate) fn liveness_of_members(&self) -> impl Iterator<Item = MemberLiveness> {
        let probed = self.foca.iter_membership_state().map(|member| MemberLiveness {
            identity: *member.id(),
            refutations: member.incarnation(),
            state: match member.state() {
                foca::State::Alive => MemberState::Alive,
                foca::State::Suspect => MemberState::Suspect,
                foca::State::Down => MemberState::Down,
            },
        });
        let unprobed = self.unprobed.keys().filter_map(|node| self.live.get(node).copied());
        probed.chain(unprobed.map(|identity| MemberLiveness { identity, refutations: 0, state: MemberState::Alive }))
    }

    /// Returns a checksum of the IDs and incarnations (run numbers) of the live members, including this node. Two nodes
    /// with equal checksums have equal member lists.
    pub(crate) fn member_list_checksum(&self) -> u64 {
        self.live_checksum ^ checksum_contribution(self.own_swim_identity())
    }

    /// Returns the last known incarnation (run number) of a node, whether the node is alive or dead.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Option<Incarnation> {
        let live = self.live.get(&node).map(|identity| identity.incarnation);
        live.or_else(|| *self.unprobed.get(&node)?).or_else(|| {
            self.foca.iter_membership_state().map(foca::Member::id).find(|id| id.node == node).map(|id| id.incarnation)
        })
    }

    /// Starts sending SWIM announcements (requests to join) to a connected peer. They are repeated until the peer
    /// appears in this node's list of live members.
    pub(crate) fn start_join_announcements(&mut self, now: Instant, peer: SwimIdentity) {
        if self.live.get(&peer.node).is_none_or(|member| member.incarnation < peer.incarnation) {
            self.joining_peers.insert(peer.node, peer);
            self.announcements.set(peer.node, Some(now));
        }
    }

    /// Stops sending SWIM announcements to a peer.
    fn stop_join_announcements(&mut self, peer: NodeId) {
        self.joining_peers.remove(&peer);
        self.announcements.set(peer, None);
    }

    pub(crate) const fn response_timeouts(&self) -> &ResponseTimeouts {
        &self.runtime.response_times
    }

    pub(crate) const fn response_timeouts_mut(&mut self) -> &mut ResponseTimeouts {
        &mut self.runtime.response_times
    }

    /// Records that a message from `peer` has arrived, so that `peer` is no longer suspected of being down.
    pub(crate) fn clear_suspicion(&mut self, peer: NodeId) {
        self.runtime.suspects.remove(peer);
    }

    /// Records that the connection to `peer` has closed. If another node has reported `peer` as dead, that report can
    /// no longer be checked with a ping, and is accepted.
    pub(crate) fn connection_closed(&mut self, now: Instant, peer: NodeId) {
        self.stop_join_announcements(peer);
        self.runtime.response_times.remove_peer(peer);
        self.runtime.suspects.accept_failure_report(now, peer);
    }

    /// Checks a peer's report that `identity` is down, instead of trusting it: `identity` is pinged, and declared down
    /// unless it responds. Returns false if `identity` is not a live member, so that there is nothing to check.
    pub(crate) fn verify_failure_report(&mut self, now: Instant, identity: SwimIdentity) -> bool {
        let is_live = self.live.get(&identity.node) == Some(&identity);
        if is_live {
            self.runtime.suspects.insert(now, identity, Some(now + self.runtime.suspicion_timeout_of(identity.node)));
        }
        is_live
    }

    /// Merges entries from a peer's member list into this node's member list. If `broadcast` is set, the resulting
    /// changes are also gossiped to other nodes.
    pub(crate) fn merge_member_list(
        &mut self,
        now: Instant,
        entries: impl IntoIterator<Item = MemberLiveness>,
        broadcast: bool,
    ) -> Vec<MembershipEvent> {
        let mut free_slots = KNOWN_NODES_MAX.saturating_sub(self.known_node_count());
        let own = self.own_swim_identity().node;
        let mut updates = Vec::new();
        for liveness in entries {
            let node = liveness.identity.node;
            if node != own && !self.probes(node) {
                match liveness.state {
                    MemberState::Down => self.record_unprobed_shutdown(liveness.identity),
                    MemberState::Alive | MemberState::Suspect => self.record_unprobed_alive(liveness.identity),
                }
                continue;
            }
            // Skip members that are already known to be alive. They make up most of a member list, and the `foca`
            // library does a linear search for each entry.
            let alive = liveness.state == MemberState::Alive && liveness.refutations == 0;
            let is_known = self.live.get(&node).is_some_and(|live| live.incarnation == liveness.identity.incarnation);
            if alive && is_known {
                continue;
            }
            let is_new_node = node != own && !self.live.contains_key(&node);
            if is_new_node && free_slots == 0 {
                continue;
            }
            free_slots -= usize::from(is_new_node);
            let state = match liveness.state {
                MemberState::Alive => foca::State::Alive,
                MemberState::Suspect => foca::State::Suspect,
                MemberState::Down => foca::State::Down,
            };
            updates.push(foca::Member::new(liveness.identity, liveness.refutations, state));
        }
        if !updates.is_empty() {
            self.runtime.now = now;
            // Ignore the result. Applying the member updates fails only if the `foca` library cannot encode a packet,
            // and there is nothing to undo in that case.
            let _ = self.foca.apply_many(updates.into_iter(), broadcast, &mut self.runtime);
        }
        self.take_events()
    }

    /// Handles a membership packet from a peer. Returns `None` if the packet is malformed. `is_credible` tells
    /// whether to accept the peer's report that a node is down without checking it.
    pub(crate) fn handle_swim_packet(
        &mut self,
        now: Instant,
        from: NodeId,
        packet: &[u8],
        is_credible: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<MembershipEvent>> {
        self.runtime.now = now;
        let mut full_packet = Vec::with_capacity(SENDER_AND_RECEIVER_ID_BYTES + packet.len());
        full_packet.extend_from_slice(&from.0);
        full_packet.extend_from_slice(&self.own_swim_identity().node.0);
        full_packet.extend_from_slice(packet);
        if !self.probes(from) {
            return self.handle_unprobed_packet(&full_packet);
        }
        if self.has_workstations() {
            full_packet = self.without_gossip_about_workstations(&full_packet).unwrap_or(full_packet);
        }
        for (identity, end) in suspects::members_reported_down(&full_packet) {
            if !is_credible(identity.node) && self.verify_failure_report(now, identity) {
                suspects::overwrite_member_as_alive(&mut full_packet, end);
            }
        }
        let can_accept_sender = self.known_node_count() < KNOWN_NODES_MAX || self.live.contains_key(&from);
        let is_well_formed = !can_accept_sender
            || !matches!(
                self.foca.handle_data(&full_packet, &mut self.runtime),
                Err(foca::Error::Decode(_) | foca::Error::MalformedPacket)
            );
        let mut events = self.take_events();
        // A server that cannot reach a workstation would otherwise keep probing it through this node.
        events.retain(|event| !matches!(event, MembershipEvent::Send(to, _) if !self.probes(*to)));
        is_well_formed.then_some(events)
    }

    /// Makes this node rejoin the site with a higher incarnation (run number), because peers consider its current
    /// incarnation obsolete or its address has changed.
    pub(crate) fn rejoin(&mut self, now: Instant, identity: SwimIdentity) -> Vec<MembershipEvent> {
        self.runtime.now = now;
        let _ = self.foca.change_identity(identity, &mut self.runtime);
        self.runtime.library_events.push(SwimLibraryEvent::Event(MembershipEvent::Rejoined(identity.incarnation)));
        self.take_events()
    }

    /// Notifies a few members that this node is leaving.
    pub(crate) fn leave(&mut self, now: Instant) -> Vec<MembershipEvent> {
        self.runtime.now = now;
        let _ = self.foca.leave_cluster(&mut self.runtime);
        self.take_events()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let timer = self.runtime.timers.keys().next().map(|(at, _)| *at);
        timer.into_iter().chain(self.announcements.next_due_time()).chain(self.runtime.suspects.deadline()).min()
    }

    /// Fires the SWIM timers and sends the SWIM announcements that are due.
    pub(crate) fn run_due_timers(&mut self, now: Instant) -> Vec<MembershipEvent> {
        self.runtime.now = now;
        for _ in 0..TIMERS_FIRED_PER_CALL_MAX {
            match self.runtime.timers.first_entry() {
                Some(entry) if entry.key().0 <= now => {
                    let ((due, _), timer) = entry.remove_entry();
                    self.fire_timer(now.since(due), timer);
                }
                _ => break,
            }
        }
        while let Some(peer) = self.announcements.pop_due(now) {
            self.announcements.set(peer, Some(now + JOIN_ANNOUNCEMENT_INTERVAL));
            if let Some(peer) = self.joining_peers.get(&peer) {
                let _ = self.foca.announce(*peer, &mut self.runtime);
            }
        }
        while let Some(action) = self.runtime.suspects.poll(now) {
            let _ = match action {
                // Ping the member with a SWIM announcement. Every imirror version responds to an announcement, and the
                // `foca` library has no other way to ping a chosen member.
                SuspectAction::Ping(identity) => self.foca.announce(identity, &mut self.runtime),
                SuspectAction::DeclareDown(identity) => {
                    self.foca.apply_many(core::iter::once(foca::Member::down(identity)), false, &mut self.runtime)
                }
            };
        }
        self.take_events()
    }

    fn fire_timer(&mut self, lateness: Duration, timer: Timer<SwimIdentity>) {
        if let Timer::ChangeSuspectToDown { member_id: SwimIdentity { node, .. }, .. } = timer {
            let Some(since) = self.runtime.suspects.silent_since(node) else { return };
            let since = if lateness > SUSPEND_TIMER_LAG_MIN { self.runtime.now } else { since };
            let due = since + self.runtime.suspicion_timeout_of(node);
            if self.runtime.now < due {
                return self.runtime.set_timer(timer, due);
            }
            self.runtime.suspects.remove(node);
            self.runtime.is_detecting_failure = true;
        }
        // Ignore the result. The only possible error is a SWIM probe that stayed incomplete because this node was
        // suspended, and the `foca` library has then already started the next probe.
        let _ = self.foca.handle_timer(timer, &mut self.runtime);
        self.runtime.is_detecting_failure = false;
    }

    /// Updates the list of live members from the `foca` library's notifications, and returns the resulting events.
    fn take_events(&mut self) -> Vec<MembershipEvent> {
        let own = self.own_swim_identity().node;
        if self
            .runtime
            .library_events
            .iter()
            .any(|library_event| matches!(library_event, SwimLibraryEvent::Event(MembershipEvent::Rejoined(_))))
        {
            // After this node rejoins with a new incarnation, the `foca` library sends no probes until it receives a
            // packet. Reactivate the library with an empty update, or a network partition at that moment would never be
            // detected.
            let _ = self.foca.apply_many(core::iter::empty(), false, &mut self.runtime);
        }
        let mut events = Vec::new();
        for library_event in core::mem::take(&mut self.runtime.library_events) {
            match library_event {
                // Ignore notifications about earlier runs (incarnations) of this node itself.
                SwimLibraryEvent::Event(
                    MembershipEvent::Up(SwimIdentity { node, .. }) | MembershipEvent::Down(node, _),
                ) if node == own => {}
                SwimLibraryEvent::Event(event) => {
                    self.update_live_members(&event);
                    events.push(event);
                }
                // A node has a new incarnation (run number). Events are needed only if the node is a live member. The
                // `foca` library itself follows up with `Up` if a dead node has come alive, and with `Down` if the new
                // incarnation of a live node is dead.
                SwimLibraryEvent::Renamed(new) if self.live.contains_key(&new.node) && new.node != own => {
                    // A running node that rejoins increases its incarnation (run number) by one. A restart increases it
                    // by more, because the new incarnation is taken from the clock.
                    let has_restarted =
                        self.live.get(&new.node).is_some_and(|old| old.incarnation.next() != new.incarnation);
                    for event in has_restarted
                        .then_some(MembershipEvent::Down(new.node, false))
                        .into_iter()
                        .chain([MembershipEvent::Up(new)])
                    {
                        self.update_live_members(&event);
                        events.push(event);
                    }
                }
                SwimLibraryEvent::Renamed(_) => {}
            }
        }
        events
    }

    fn update_live_members(&mut self, event: &MembershipEvent) {
        let old = match event {
            MembershipEvent::Up(identity) => {
                self.stop_join_announcements(identity.node);
                self.live_checksum ^= checksum_contribution(identity);
                self.live.insert(identity.node, *identity)
            }
            MembershipEvent::Down(node, _) => self.live.remove(node),
            MembershipEvent::Send(..) | MembershipEvent::Rejoined(_) => None,
        };
        if let Some(old) = old {
            self.live_checksum ^= checksum_contribution(&old);
            self.runtime.suspects.remove(old.node);
        }
    }
}

/// Returns the SWIM settings, which were chosen by measurement. All nodes detect a failure within about two seconds, at
/// a cost of about five small packets per second. Probing every 200 ms with a suspicion timeout of 1.5 s is no faster
/// and costs twice as much.
fn swim_library_config() -> foca::Config {
    let mut settings = foca::Config::simple();
    settings.probe_period = Duration::from_millis(400);
    settings.probe_rtt = Duration::from_millis(100);
    settings.suspect_to_down_after = SWIM_SUSPICION_TIMEOUT;
    settings.remove_down_after = Some(Duration::from_secs(3600));
    settings.max_transmissions = NonZeroU8::new(10).unwrap_or(NonZeroU8::MAX);
    settings.max_packet_size = SWIM_PACKET_BYTES_MAX;
    settings.notify_down_members = true;
    settings.periodic_gossip = NonZeroUsize::new(3)
        .map(|num_members| foca::PeriodicParams { frequency: Duration::from_millis(200), num_members });
    settings
}

fn checksum_contribution(identity: &SwimIdentity) -> u64 {
    let (low, high) = identity.node.to_u64_pair();
    scramble_bits(scramble_bits(low ^ scramble_bits(high)) ^ identity.incarnation.0)
}

impl PartialEq for SwimIdentity {
    /// Compares the node IDs and incarnations (run numbers) but not the addresses, because two values describe the same
    /// run of a node even if only one of them has the address.
    fn eq(&self, other: &Self) -> bool {
        (self.node, self.incarnation) == (other.node, other.incarnation)
    }
}

impl Eq for SwimIdentity {}

impl foca::Identity for SwimIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self { incarnation: self.incarnation.next(), ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.incarnation > adversary.incarnation
    }
}

impl Runtime<SwimIdentity> for SwimLibraryRuntime {
    fn notify(&mut self, notification: Notification<'_, SwimIdentity>) {
        let event = match notification {
            Notification::MemberUp(identity) => MembershipEvent::Up(*identity),
            Notification::MemberDown(identity) => MembershipEvent::Down(identity.node, self.is_detecting_failure),
            Notification::Rename(_, new) => return self.library_events.push(SwimLibraryEvent::Renamed(*new)),
            Notification::Rejoin(own) => MembershipEvent::Rejoined(own.incarnation),
            Notification::Active | Notification::Idle | Notification::Defunct => return,
        };
        self.library_events.push(SwimLibraryEvent::Event(event));
    }

    fn send_to(&mut self, to: SwimIdentity, data: &[u8]) {
        debug_assert!(
            data.len() >= SENDER_AND_RECEIVER_ID_BYTES,
            "a SWIM packet begins with the IDs of sender and receiver"
        );
        self.library_events.push(SwimLibraryEvent::Event(MembershipEvent::Send(
            to.node,
            data[SENDER_AND_RECEIVER_ID_BYTES.min(data.len())..].to_vec(),
        )));
    }

    fn submit_after(&mut self, event: Timer<SwimIdentity>, after: Duration) {
        let min_delay = match &event {
            Timer::SendIndirectProbe { probed_id, .. } => {
                self.probe_time = self.response_times.for_peer(probed_id.node);
                self.probe_time / 2
            }
            // The start of the next SWIM probe is also the deadline of the current probe, so delay it by the response
            // time of the member that is being probed.
            Timer::ProbeRandomMember(_) => core::mem::take(&mut self.probe_time),
            Timer::ChangeSuspectToDown { member_id, .. } => {
                self.suspects.insert(self.now, *member_id, None);
                self.suspicion_timeout_of(member_id.node)
            }
            _ => Duration::ZERO,
        };
        self.set_timer(event, self.now + after.max(min_delay));
    }
}

/// The codec for membership packets. The two node IDs come first, so that they can be stripped before sending.
struct PacketCodec;

#[derive(Debug)]
struct BadPacket;

impl core::fmt::Display for BadPacket {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("the data is not a valid SWIM membership packet")
    }
}

impl core::error::Error for BadPacket {}

impl From<TryGetError> for BadPacket {
    fn from(_: TryGetError) -> Self {
        Self
    }
}

impl Codec<SwimIdentity> for PacketCodec {
    type Error = BadPacket;

    fn encode_header(&mut self, header: &foca::Header<SwimIdentity>, mut buf: impl BufMut) -> Result<(), BadPacket> {
        use foca::Message as M;
        let mut bytes = Vec::with_capacity(96);
        bytes.extend_from_slice(&header.src.node.0);
        bytes.extend_from_slice(&header.dst.node.0);
        let (kind, probe, third_party) = match &header.message {
            M::Ping(probe) => (0, Some(probe), None),
            M::Ack(probe) => (1, Some(probe), None),
            M::PingReq { target, probe_number } => (2, Some(probe_number), Some(target)),
            M::IndirectPing { origin, probe_number } => (3, Some(probe_number), Some(origin)),
            M::IndirectAck { target, probe_number } => (4, Some(probe_number), Some(target)),
            M::ForwardedAck { origin, probe_number } => (5, Some(probe_number), Some(origin)),
            M::Announce => (6, None, None),
            M::Feed => (7, None, None),
            M::Gossip => (8, None, None),
            M::Broadcast => (9, None, None),
            M::TurnUndead => (10, None, None),
        };
        bytes.push(kind);
        bytes.extend(probe);
        write_incarnation(&mut bytes, header.src.incarnation);
        bytes.extend_from_slice(&header.src_incarnation.to_le_bytes());
        write_address(&mut bytes, header.src.address);
        write_incarnation(&mut bytes, header.dst.incarnation);
        if let Some(third_party) = third_party {
            write_swim_identity(&mut bytes, third_party);
        }
        write_bytes_if_they_fit(&bytes, &mut buf)
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<foca::Header<SwimIdentity>, BadPacket> {
        use foca::Message as M;
        let src = read_node_id(&mut buf)?;
        let dst = read_node_id(&mut buf)?;
        let kind = buf.try_get_u8()?;
        let probe_number = if kind < 6 { buf.try_get_u8()? } else { 0 };
        let src_node_incarnation = read_incarnation(&mut buf)?;
        let src_incarnation = buf.try_get_u16_le()?;
        let src_address = read_address(&mut buf)?;
        let dst_node_incarnation = read_incarnation(&mut buf)?;
        let message = match kind {
            0 => M::Ping(probe_number),
            1 => M::Ack(probe_number),
            2 => M::PingReq { target: read_swim_identity(&mut buf)?, probe_number },
            3 => M::IndirectPing { origin: read_swim_identity(&mut buf)?, probe_number },
            4 => M::IndirectAck { target: read_swim_identity(&mut buf)?, probe_number },
            5 => M::ForwardedAck { origin: read_swim_identity(&mut buf)?, probe_number },
            6 => M::Announce,
            7 => M::Feed,
            8 => M::Gossip,
            9 => M::Broadcast,
            10 => M::TurnUndead,
            _ => return Err(BadPacket),
        };
        let src = SwimIdentity { node: src, incarnation: src_node_incarnation, address: src_address };
        let dst = SwimIdentity { node: dst, incarnation: dst_node_incarnation, address: None };
        Ok(foca::Header { src, src_incarnation, dst, message })
    }

    fn encode_member(&mut self, member: &foca::Member<SwimIdentity>, mut buf: impl BufMut) -> Result<(), BadPacket> {
        let mut bytes = Vec::with_capacity(48);
        write_swim_identity(&mut bytes, member.id());
        bytes.extend_from_slice(&member.incarnation().to_le_bytes());
        bytes.push(match member.state() {
            foca::State::Alive => 0,
            foca::State::Suspect => 1,
            foca::State::Down => 2,
        });
        write_bytes_if_they_fit(&bytes, &mut buf)
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<foca::Member<SwimIdentity>, BadPacket> {
        let identity = read_swim_identity(&mut buf)?;
        let refutations = buf.try_get_u16_le()?;
        let state = match buf.try_get_u8()? {
            0 => foca::State::Alive,
            1 => foca::State::Suspect,
            2 => foca::State::Down,
            _ => return Err(BadPacket),
        };
        Ok(foca::Member::new(identity, refutations, state))
    }
}

/// Writes either all of `bytes` or nothing, as the `foca` library requires of a codec.
fn write_bytes_if_they_fit(bytes: &[u8], buf: &mut impl BufMut) -> Result<(), BadPacket> {
    if buf.remaining_mut() < bytes.len() {
        return Err(BadPacket);
    }
    buf.put_slice(bytes);
    Ok(())
}

fn write_swim_identity(bytes: &mut Vec<u8>, identity: &SwimIdentity) {
    bytes.extend_from_slice(&identity.node.0);
    write_incarnation(bytes, identity.incarnation);
    write_address(bytes, identity.address);
}

fn read_swim_identity(buf: &mut impl Buf) -> Result<SwimIdentity, BadPacket> {
    Ok(SwimIdentity { node: read_node_id(buf)?, incarnation: read_incarnation(buf)?, address: read_address(buf)? })
}

fn read_node_id(buf: &mut impl Buf) -> Result<NodeId, BadPacket> {
    let mut id = [0; 16];
    buf.try_copy_to_slice(&mut id)?;
    Ok(NodeId(id))
}

fn write_incarnation(bytes: &mut Vec<u8>, incarnation: Incarnation) {
    bytes.extend_from_slice(&incarnation.0.min(Incarnation::MAX.0).to_le_bytes()[..6]);
}

fn read_incarnation(buf: &mut impl Buf) -> Result<Incarnation, BadPacket> {
    Ok(Incarnation(buf.try_get_uint_le(6)?))
}

fn write_address(bytes: &mut Vec<u8>, address: Option<SocketAddr>) {
    let Some(address) = address else {
        bytes.push(0);
        return;
    };
    match address.ip() {
        IpAddr::V4(ip) => {
            bytes.push(4);
            bytes.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            bytes.push(6);
            bytes.extend_from_slice(&ip.octets());
        }
    }
    bytes.extend_from_slice(&address.port().to_le_bytes());
}

fn read_address(buf: &mut impl Buf) -> Result<Option<SocketAddr>, BadPacket> {
    let ip: IpAddr = match buf.try_get_u8()? {
        0 => return Ok(None),
        4 => {
            let mut octets = [0; 4];
            buf.try_copy_to_slice(&mut octets)?;
            octets.into()
        }
        6 => {
            let mut octets = [0; 16];
            buf.try_copy_to_slice(&mut octets)?;
            octets.into()
        }
        _ => return Err(BadPacket),
    };
    Ok(Some(SocketAddr::new(ip, buf.try_get_u16_le()?)))
}

#[cfg(test)]
mod tests;
