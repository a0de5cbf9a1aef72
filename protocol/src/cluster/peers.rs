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
use crate::popularity::{DecayingCounter, REQUEST_WEIGHT};
use crate::time::Instant;

/// The maximum number of concurrent connections.
const CONNECTED_MAX: usize = 4096;
/// The maximum number of peers whose protocol violations are remembered.
const OFFENDERS_MAX: usize = 4096;
/// Two connections in opposite directions count as simultaneous if they are established within this time.
const SIMULTANEOUS_WINDOW: Duration = Duration::from_secs(3);
/// A connection is closed if no `Hello` arrives within this time.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The threshold for banning a peer: about four offences within ten seconds, or six within a minute.
const OFFENCES_MAX: u32 = 7 * REQUEST_WEIGHT / 2;
/// The length of a ban.
const BAN_DURATION: Duration = Duration::from_secs(60);
/// The delay before redialling a peer with an incompatible protocol version, which may have been upgraded by then.
const INCOMPATIBLE_REDIAL_DELAY: Duration = Duration::from_secs(30);
/// The burst limit for the work that a peer can cause on this node. A small message costs about one unit.
const MESSAGE_BUDGET: u32 = 20_000;
const BUDGET_PER_SECOND: u64 = 5_000;
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The connections to all peers, and the records of their protocol violations, which outlive the connections.
#[derive(Debug, Default)]
pub(super) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    offenders: BTreeMap<NodeId, Offender>,
}

/// The connection to one peer.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) connection: ConnectionId,
    pub(super) since: Instant,
    /// When the last message from the peer arrived.
    pub(super) heard_at: Instant,
    dialler: NodeId,
    pub(super) address: Option<SocketAddr>,
    /// The peer's incarnation, once its `Hello` has arrived.
    pub(super) greeted: Option<Incarnation>,
    /// Whether the peer has sent its own `Head` on this connection. A `Head` relayed by another node may be outdated.
    has_sent_head: bool,
    budget: u32,
    budget_at: Instant,
    /// The earliest time at which the peer is reported again for exceeding its message rate limit. This happens at most
    /// once per second.
    warn_at: Instant,
}

#[derive(Debug)]
struct Offender {
    offences: DecayingCounter,
    total: u64,
    banned_until: Instant,
    /// Whether incoming connections from the peer are accepted before `banned_until`.
    may_come: bool,
}

/// The decision about a new connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConnectionDecision {
    /// Use the new connection, and close the given previous one, if any.
    Take(Option<ConnectionId>),
    /// Close the new connection.
    Refuse(PeerFault),
}

impl Peers {
    /// Decides whether to keep a new connection, and registers it if so.
    pub(super) fn connected(
        &mut self,
        now: Instant,
        dialler: NodeId,
        peer: NodeId,
        connection: ConnectionId,
        address: Option<SocketAddr>,
    ) -> ConnectionDecision {
        if self.offenders.get(&peer).is_some_and(|offender| now < offender.banned_until && !offender.may_come) {
            return ConnectionDecision::Refuse(PeerFault::Banned);
        }
        if self.peers.len() >= CONNECTED_MAX && !self.peers.contains_key(&peer) {
            return ConnectionDecision::Refuse(PeerFault::TooMany);
        }
        let new = Peer {
            connection,
            since: now,
            heard_at: now,
            dialler,
            address,
            greeted: None,
            has_sent_head: false,
            budget: MESSAGE_BUDGET,
            budget_at: now,
            warn_at: now,
        };
        let Some(old) = self.peers.get_mut(&peer) else {
            self.peers.insert(peer, new);
            return ConnectionDecision::Take(None);
        };
        let same_time = now.since(old.since) < SIMULTANEOUS_WINDOW && old.dialler != dialler;
        if same_time && old.dialler < dialler {
            return ConnectionDecision::Refuse(PeerFault::Spare);
        }
        let spare = old.connection;
        // Keep the remaining message budget, so that a peer cannot reset its rate limit by reconnecting.
        *old = Peer { budget: old.budget, budget_at: old.budget_at, warn_at: old.warn_at, ..new };
        ConnectionDecision::Take(Some(spare))
    }

    /// Removes a closed connection. Returns false if it was not the peer's current connection.
    pub(super) fn disconnected(&mut self, peer: NodeId, connection: ConnectionId) -> bool {
        let used = self.peers.get(&peer).is_some_and(|known| known.connection == connection);
        if used {
            self.peers.remove(&peer);
        }
        used
    }

    pub(super) fn get(&self, peer: NodeId) -> Option<&Peer> {
        self.peers.get(&peer)
    }

    pub(super) fn remove(&mut self, peer: NodeId) -> Option<Peer> {
        self.peers.remove(&peer)
    }

    pub(super) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns whether `peer` is connected and has sent its `Hello`.
    pub(super) fn is_greeted(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.greeted.is_some())
    }

    /// Returns the peers that have sent their `Hello`, ordered by ID.
    pub(super) fn greeted_peers(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.greeted.is_some()).map(|(id, _)| *id)
    }

    /// Records the incarnation from a peer's `Hello`. Returns true for the first `Hello` on the connection.
    pub(super) fn record_hello(&mut self, peer: NodeId, incarnation: Incarnation) -> bool {
        self.peers.get_mut(&peer).is_some_and(|peer| peer.greeted.replace(incarnation).is_none())
    }

    /// Records that `peer` has sent its own `Head`.
    pub(super) fn sent_head(&mut self, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.has_sent_head = true;
        }
    }

    /// Returns whether `peer` has sent its own `Head` on the current connection.
    pub(super) fn has_sent_head(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|peer| peer.has_sent_head)
    }

    /// Subtracts the `cost` of a message from the peer's message budget (its rate limit). Returns whether the budget
    /// was sufficient, and whether to report the peer for flooding. The caller drops the message if the budget was not
    /// sufficient.
    pub(super) fn charge_budget(&mut self, now: Instant, peer: NodeId, cost: u32) -> (bool, bool) {
        let Some(peer) = self.peers.get_mut(&peer) else {
            return (false, false);
        };
        peer.heard_at = now;
        let earned = now.since(peer.budget_at).as_millis() as u64 * BUDGET_PER_SECOND / 1000;
        if earned > 0 {
            peer.budget = u32::try_from(u64::from(peer.budget) + earned).unwrap_or(MESSAGE_BUDGET).min(MESSAGE_BUDGET);
            peer.budget_at = now;
        }
        if peer.budget >= cost {
            peer.budget -= cost;
            return (true, false);
        }
        let complain = now >= peer.warn_at;
        if complain {
            peer.warn_at = now + WARNING_INTERVAL;
        }
        (false, complain)
    }

    /// Counts a protocol violation by `peer`. Returns true if the peer is now banned.
    pub(super) fn record_offence(&mut self, now: Instant, peer: NodeId) -> bool {
        let Some(offender) = self.offender(now, peer) else {
            return false;
        };
        offender.offences.add(now, REQUEST_WEIGHT);
        offender.total += 1;
        let too_many = offender.offences.amount(now) >= OFFENCES_MAX;
        if too_many {
            offender.banned_until = now + BAN_DURATION;
            offender.may_come = false;
            offender.offences = DecayingCounter::new(now);
        }
        too_many
    }

    /// Records that `peer` has an incompatible protocol version. Returns when it can be dialled again.
    pub(super) fn record_incompatible_version(&mut self, now: Instant, peer: NodeId) -> Instant {
        let until = now + INCOMPATIBLE_REDIAL_DELAY;
        if let Some(offender) = self.offender(now, peer) {
            offender.banned_until = offender.banned_until.max(until);
            offender.may_come = true;
        }
        until
    }

    /// Returns the end of the peer's ban, if it is banned.
    pub(super) fn banned_until(&self, now: Instant, peer: NodeId) -> Option<Instant> {
        self.offenders.get(&peer).map(|offender| offender.banned_until).filter(|until| now < *until)
    }

    /// Returns the total number of protocol violations recorded for `peer`.
    pub(super) fn offence_count(&self, peer: NodeId) -> u64 {
        self.offenders.get(&peer).map_or(0, |offender| offender.total)
    }

    /// Returns the peers whose `Hello` is overdue.
    pub(super) fn overdue_hellos(&self, now: Instant) -> alloc::vec::Vec<NodeId> {
        let late = |peer: &Peer| peer.greeted.is_none() && now.since(peer.since) >= HELLO_TIMEOUT;
        self.peers.iter().filter(|(_, peer)| late(peer)).map(|(id, _)| *id).collect()
    }

    /// Drops the expired records of protocol violations. Calling this once per second is enough.
    pub(super) fn expire(&mut self, now: Instant) {
        let peers = &self.peers;
        self.offenders.retain(|id, offender| {
            now < offender.banned_until || offender.offences.amount(now) > 0 || peers.contains_key(id)
        });
    }

    fn offender(&mut self, now: Instant, peer: NodeId) -> Option<&mut Offender> {
        if self.offenders.len() >= OFFENDERS_MAX && !self.offenders.contains_key(&peer) {
            return None;
        }
        let fresh = || Offender { offences: DecayingCounter::new(now), total: 0, banned_until: now, may_come: false };
        Some(self.offenders.entry(peer).or_insert_with(fresh))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: NodeId = NodeId([1; 16]);
    const HIGH: NodeId = NodeId([9; 16]);

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    fn connect(peers: &mut Peers, now: Instant, dialler: NodeId, number: u64) -> ConnectionDecision {
        peers.connected(now, dialler, HIGH, ConnectionId(number), None)
    }

    #[test]
    fn simultaneous_dials_keep_the_connection_of_the_lower_id() {
        for (first, second, kept) in [(LOW, HIGH, 1), (HIGH, LOW, 2)] {
            let mut peers = Peers::default();
            assert_eq!(connect(&mut peers, at(0), first, 1), ConnectionDecision::Take(None));
            connect(&mut peers, at(100), second, 2);
            assert_eq!(peers.get(HIGH).map(|peer| peer.connection), Some(ConnectionId(kept)));
        }
    }

    #[test]
    fn later_connection_replaces_the_earlier_one() {
        let mut peers = Peers::default();
        connect(&mut peers, at(0), LOW, 1);
        assert_eq!(connect(&mut peers, at(10_000), HIGH, 2), ConnectionDecision::Take(Some(ConnectionId(1))));
        assert!(!peers.disconnected(HIGH, ConnectionId(1)), "the end of the old one is no news");
        assert!(peers.disconnected(HIGH, ConnectionId(2)));
    }

    #[test]
    fn repeated_offences_cause_a_temporary_ban() {
        let mut peers = Peers::default();
        connect(&mut peers, at(0), LOW, 1);
        assert!((0..3).all(|_| !peers.record_offence(at(0), HIGH)));
        assert!(peers.record_offence(at(0), HIGH));
        assert_eq!(connect(&mut peers, at(1000), HIGH, 2), ConnectionDecision::Refuse(PeerFault::Banned));
        assert_eq!(connect(&mut peers, at(60_000), HIGH, 2), ConnectionDecision::Take(Some(ConnectionId(1))));
        assert_eq!(peers.offence_count(HIGH), 4);
        // Infrequent offences never lead to a ban.
        assert!((1..20).all(|minute| !peers.record_offence(at(60_000 + minute * 60_000), HIGH)));
    }

    #[test]
    fn flood_is_dropped_and_reported_once_per_second() {
        let mut peers = Peers::default();
        connect(&mut peers, at(0), LOW, 1);
        let responses: alloc::vec::Vec<_> =
            (0..MESSAGE_BUDGET * 2).map(|_| peers.charge_budget(at(1), HIGH, 1)).collect();
        assert_eq!(responses.iter().filter(|(done, _)| *done).count(), MESSAGE_BUDGET as usize);
        assert_eq!(responses.iter().filter(|(_, complain)| *complain).count(), 1);
        assert_eq!(peers.charge_budget(at(1000), HIGH, 1000), (true, false));
    }
}
