//! Tracks this node's connections and the misbehaviour of its peers.
//!
//! There is one connection per peer. If both nodes dial at the same time, both keep the connection dialled by the node
//! with the lower ID. Otherwise the newer connection is kept, because the peer would not have dialled if the older
//! connection still worked.

use alloc::collections::BTreeMap;
use core::net::SocketAddr;
use core::time::Duration;

use super::ConnectionId;
use crate::identity::{Incarnation, NodeId};
use crate::output::PeerFault;
use crate::popularity::{COUNTER_UNITS_PER_REQUEST, DecayingCounter};
use crate::time::Instant;

/// The maximum number of peers that can be connected at the same time.
pub(crate) const CONNECTED_PEERS_MAX: usize = 4096;
/// The maximum number of peers whose protocol violations are remembered.
const MISBEHAVING_PEERS_MAX: usize = 4096;
/// If two nodes dial each other and both connections are established within this time, the dials count as simultaneous.
/// Both nodes then keep the connection that the node with the lower ID dialled.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(3);
/// A new connection is closed if the peer's first message (`Hello`) does not arrive within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer is banned when its decaying count of protocol violations reaches this value. That takes about four violations
/// within ten seconds, or six within a minute.
const VIOLATION_BAN_THRESHOLD: u32 = 7 * COUNTER_UNITS_PER_REQUEST / 2;
/// How long a peer is banned after repeated protocol violations.
const BAN_DURATION: Duration = Duration::from_secs(60);
/// The delay before redialling a peer with an incompatible protocol version, which may have been upgraded by then.
const VERSION_MISMATCH_REDIAL_DELAY: Duration = Duration::from_secs(30);
/// The burst size of the rate limit for messages from one peer, in cost units. A small message costs about one unit,
/// and a message that causes more work costs more.
const RATE_LIMIT_BURST_UNITS: u32 = 20_000;
pub(crate) const RATE_LIMIT_UNITS_PER_SECOND: u64 = 5_000;
const MESSAGE_FLOOD_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The connections to all peers, and the records of their protocol violations, which outlive the connections.
#[derive(Debug, Default)]
pub(super) struct PeerConnections {
    peers: BTreeMap<NodeId, PeerConnection>,
    violations: BTreeMap<NodeId, ViolationRecord>,
}

/// The connection to one peer.
#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) connection: ConnectionId,
    pub(super) since: Instant,
    /// When the last message from the peer arrived.
    pub(super) last_received_at: Instant,
    dialler: NodeId,
    pub(super) address: Option<SocketAddr>,
    /// The peer's incarnation (run number) from its `Hello` message, or `None` until that message has arrived.
    pub(super) hello_incarnation: Option<Incarnation>,
    /// Whether the peer's certificate permits only the role of a workstation.
    pub(super) is_workstation: bool,
    /// Whether the peer has sent a `Hello` on a connection that this one has replaced.
    was_introduced: bool,
    /// Whether the peer has sent its own status summary on this connection. A summary that another node has relayed
    /// does not count, because it may be outdated.
    has_sent_status: bool,
    budget: u32,
    refilled_at: Instant,
    /// The earliest time at which the peer is reported again for exceeding its message rate limit. This happens at most
    /// once per second.
    next_flood_report_at: Instant,
}

#[derive(Debug)]
struct ViolationRecord {
    recent_count: DecayingCounter,
    total: u64,
    banned_until: Instant,
    /// Whether incoming connections from the peer are accepted before `banned_until`. This is true for a peer that has
    /// not misbehaved but has an incompatible protocol version: this node only postpones dialling such a peer.
    accepts_incoming: bool,
}

/// Whether to keep a new connection to a peer or to close it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConnectionDecision {
    /// Keep the new connection. The value is an older connection to the same peer that must be closed, if there is one.
    Accept(Option<ConnectionId>),
    /// Close the new connection.
    Refuse(PeerFault),
}

impl PeerConnection {
    fn is_introduced(&self) -> bool {
        self.was_introduced || self.hello_incarnation.is_some()
    }
}

impl PeerConnections {
    /// Decides whether to keep a new connection to a peer, which may be banned or already connected. A connection that
    /// is kept becomes the peer's current connection.
    pub(super) fn register_connection(
        &mut self,
        now: Instant,
        dialler: NodeId,
        peer: NodeId,
        connection: ConnectionId,
        address: Option<SocketAddr>,
        is_workstation: bool,
    ) -> ConnectionDecision {
        if self.violations.get(&peer).is_some_and(|record| now < record.banned_until && !record.accepts_incoming) {
            return ConnectionDecision::Refuse(PeerFault::Banned);
        }
        if self.peers.len() >= CONNECTED_PEERS_MAX && !self.peers.contains_key(&peer) {
            return ConnectionDecision::Refuse(PeerFault::TooMany);
        }
        let new = PeerConnection {
            connection,
            since: now,
            last_received_at: now,
            dialler,
            address,
            hello_incarnation: None,
            is_workstation,
            was_introduced: false,
            has_sent_status: false,
            budget: RATE_LIMIT_BURST_UNITS,
            refilled_at: now,
            next_flood_report_at: now,
        };
        let Some(old) = self.peers.get_mut(&peer) else {
            self.peers.insert(peer, new);
            return ConnectionDecision::Accept(None);
        };
        let is_simultaneous = now.since(old.since) < SIMULTANEOUS_DIAL_WINDOW && old.dialler != dialler;
        if is_simultaneous && old.dialler < dialler {
            return ConnectionDecision::Refuse(PeerFault::Spare);
        }
        let replaced = old.connection;
        // Carry the state of the peer's message rate limit over to the new connection, so that a peer cannot reset the
        // limit by reconnecting.
        *old = PeerConnection {
            was_introduced: old.is_introduced() && old.is_workstation == is_workstation,
            budget: old.budget,
            refilled_at: old.refilled_at,
            next_flood_report_at: old.next_flood_report_at,
            ..new
        };
        ConnectionDecision::Accept(Some(replaced))
    }

    /// Removes a closed connection. Returns false if it was not the peer's current connection.
    pub(super) fn remove_connection(&mut self, peer: NodeId, connection: ConnectionId) -> bool {
        let is_current = self.peers.get(&peer).is_some_and(|known| known.connection == connection);
        if is_current {
            self.peers.remove(&peer);
        }
        is_current
    }

    pub(super) fn get(&self, peer: NodeId) -> Option<&PeerConnection> {
        self.peers.get(&peer)
    }

    pub(super) fn remove(&mut self, peer: NodeId) -> Option<PeerConnection> {
        self.peers.remove(&peer)
    }

    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns whether `peer` is connected and has introduced itself with `Hello`, the first message on a connection.
    pub(super) fn has_sent_hello(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.hello_incarnation.is_some())
    }

    /// Returns the peers that have sent a `Hello`, on their current connection or on one that it has replaced.
    pub(super) fn introduced_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_introduced()).map(|(node, _)| *node)
    }

    /// Returns all connected peers, including those that have not introduced themselves yet.
    pub(super) fn connected_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.keys().copied()
    }

    /// Returns the connected peers that have introduced themselves with `Hello`, the first message on a connection,
    /// ordered by ID.
    pub(super) fn handshaken_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.hello_incarnation.is_some()).map(|(id, _)| *id)
    }

    /// Records the incarnation (run number) from a peer's `Hello` message. Returns true for the first `Hello` on the
    /// connection.
    pub(super) fn record_hello(&mut self, peer: NodeId, incarnation: Incarnation) -> bool {
        self.peers.get_mut(&peer).is_some_and(|peer| peer.hello_incarnation.replace(incarnation).is_none())
    }

    /// Records that `peer` has sent a summary of its own load and cache contents on the current connection.
    pub(super) fn record_status_received(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.has_sent_status = true;
        }
    }

    /// Returns whether `peer` has sent a summary of its own load and cache contents on the current connection.
    pub(super) fn has_sent_status(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.has_sent_status)
    }

    /// Subtracts the `cost` of a message from the peer's message budget (its rate limit). Returns whether the budget
    /// was sufficient, and whether to report the peer for flooding. The caller drops the message if the budget was not
    /// sufficient.
    pub(super) fn charge_rate_limit(&mut self, now: Instant, peer: NodeId, cost: u32) -> (bool, bool) {
        let Some(peer) = self.peers.get_mut(&peer) else {
            return (false, false);
        };
        peer.last_received_at = now;
        let refill = now.since(peer.refilled_at).as_millis() as u64 * RATE_LIMIT_UNITS_PER_SECOND / 1000;
        if refill > 0 {
            peer.budget = u32::try_from(u64::from(peer.budget) + refill)
                .unwrap_or(RATE_LIMIT_BURST_UNITS)
                .min(RATE_LIMIT_BURST_UNITS);
            peer.refilled_at = now;
        }
        if peer.budget >= cost {
            peer.budget -= cost;
            return (true, false);
        }
        let report_flood = now >= peer.next_flood_report_at;
        if report_flood {
            peer.next_flood_report_at = now + MESSAGE_FLOOD_REPORT_INTERVAL;
        }
        (false, report_flood)
    }

    /// Counts a protocol violation by `peer`. Returns true if the peer is now banned.
    pub(super) fn record_protocol_violation(&mut self, now: Instant, peer: NodeId) -> bool {
        let Some(record) = self.violation_record_mut(now, peer) else {
            return false;
        };
        record.recent_count.add(now, COUNTER_UNITS_PER_REQUEST);
        record.total += 1;
        let is_banned = record.recent_count.amount(now) >= VIOLATION_BAN_THRESHOLD;
        if is_banned {
            record.banned_until = now + BAN_DURATION;
            record.accepts_incoming = false;
            record.recent_count = DecayingCounter::new(now);
        }
        is_banned
    }

    /// Records that `peer` has an incompatible protocol version. Returns when it can be dialled again.
    pub(super) fn record_incompatible_version(&mut self, now: Instant, peer: NodeId) -> Instant {
        let until = now + VERSION_MISMATCH_REDIAL_DELAY;
        if let Some(record) = self.violation_record_mut(now, peer) {
            record.banned_until = record.banned_until.max(until);
            record.accepts_incoming = true;
        }
        until
    }

    /// Returns the end of the peer's ban, if it is banned.
    pub(super) fn banned_until(&self, now: Instant, peer: NodeId) -> Option<Instant> {
        self.violations.get(&peer).map(|record| record.banned_until).filter(|until| now < *until)
    }

    /// Returns the total number of protocol violations recorded for `peer`.
    pub(super) fn protocol_violation_count(&self, peer: NodeId) -> u64 {
        self.violations.get(&peer).map_or(0, |record| record.total)
    }

    /// Returns the connected peers that have not sent their first message (`Hello`) within `HELLO_TIMEOUT`.
    pub(super) fn peers_with_overdue_hello(&self, now: Instant) -> alloc::vec::Vec<NodeId> {
        let is_overdue =
            |peer: &PeerConnection| peer.hello_incarnation.is_none() && now.since(peer.since) >= HELLO_TIMEOUT;
        self.peers.iter().filter(|(_, peer)| is_overdue(peer)).map(|(id, _)| *id).collect()
    }

    /// Drops the expired records of protocol violations. Calling this once per second is enough.
    pub(super) fn expire_violation_records(&mut self, now: Instant) {
        let peers = &self.peers;
        self.violations.retain(|id, record| {
            now < record.banned_until || record.recent_count.amount(now) > 0 || peers.contains_key(id)
        });
    }

    fn violation_record_mut(&mut self, now: Instant, peer: NodeId) -> Option<&mut ViolationRecord> {
        if self.violations.len() >= MISBEHAVING_PEERS_MAX && !self.violations.contains_key(&peer) {
            return None;
        }
        let new_record = || ViolationRecord {
            recent_count: DecayingCounter::new(now),
            total: 0,
            banned_until: now,
            accepts_incoming: false,
        };
        Some(self.violations.entry(peer).or_insert_with(new_record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW_NODE_ID: NodeId = NodeId([1; 16]);
    const HIGH_NODE_ID: NodeId = NodeId([9; 16]);

    fn instant_at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    fn connect(peers: &mut PeerConnections, now: Instant, dialler: NodeId, number: u64) -> ConnectionDecision {
        peers.register_connection(now, dialler, HIGH_NODE_ID, ConnectionId(number), None, false)
    }

    #[test]
    fn simultaneous_dials_keep_the_connection_of_the_lower_id() {
        for (first, second, kept) in [(LOW_NODE_ID, HIGH_NODE_ID, 1), (HIGH_NODE_ID, LOW_NODE_ID, 2)] {
            let mut peers = PeerConnections::default();
            assert_eq!(connect(&mut peers, instant_at(0), first, 1), ConnectionDecision::Accept(None));
            connect(&mut peers, instant_at(100), second, 2);
            assert_eq!(peers.get(HIGH_NODE_ID).map(|peer| peer.connection), Some(ConnectionId(kept)));
        }
    }

    #[test]
    fn later_connection_replaces_the_earlier_one() {
        let mut peers = PeerConnections::default();
        connect(&mut peers, instant_at(0), LOW_NODE_ID, 1);
        assert_eq!(
            connect(&mut peers, instant_at(10_000), HIGH_NODE_ID, 2),
            ConnectionDecision::Accept(Some(ConnectionId(1)))
        );
        assert!(
            !peers.remove_connection(HIGH_NODE_ID, ConnectionId(1)),
            "closing the replaced connection changes nothing"
        );
        assert!(peers.remove_connection(HIGH_NODE_ID, ConnectionId(2)));
    }

    #[test]
    fn repeated_offences_cause_a_temporary_ban() {
        let mut peers = PeerConnections::default();
        connect(&mut peers, instant_at(0), LOW_NODE_ID, 1);
        assert!((0..3).all(|_| !peers.record_protocol_violation(instant_at(0), HIGH_NODE_ID)));
        assert!(peers.record_protocol_violation(instant_at(0), HIGH_NODE_ID));
        assert_eq!(
            connect(&mut peers, instant_at(1000), HIGH_NODE_ID, 2),
            ConnectionDecision::Refuse(PeerFault::Banned)
        );
        assert_eq!(
            connect(&mut peers, instant_at(60_000), HIGH_NODE_ID, 2),
            ConnectionDecision::Accept(Some(ConnectionId(1)))
        );
        assert_eq!(peers.protocol_violation_count(HIGH_NODE_ID), 4);
        // One protocol violation per minute never gets a peer banned.
        assert!(
            (1..20).all(|minute| !peers.record_protocol_violation(instant_at(60_000 + minute * 60_000), HIGH_NODE_ID))
        );
    }

    #[test]
    fn flood_is_dropped_and_reported_once_per_second() {
        let mut peers = PeerConnections::default();
        connect(&mut peers, instant_at(0), LOW_NODE_ID, 1);
        let responses: alloc::vec::Vec<_> =
            (0..RATE_LIMIT_BURST_UNITS * 2).map(|_| peers.charge_rate_limit(instant_at(1), HIGH_NODE_ID, 1)).collect();
        assert_eq!(responses.iter().filter(|(done, _)| *done).count(), RATE_LIMIT_BURST_UNITS as usize);
        assert_eq!(responses.iter().filter(|(_, report_flood)| *report_flood).count(), 1);
        assert_eq!(peers.charge_rate_limit(instant_at(1000), HIGH_NODE_ID, 1000), (true, false));
    }
}
