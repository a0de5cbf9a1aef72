//! Pings the members that are suspected of being down, and checks peers' reports of dead members before accepting them.
//!
//! Plain SWIM declares a suspected member dead unless the member's denial (refutation) arrives by gossip in time.
//! Across a congested link, the refutation is often late. This node therefore pings a suspected member directly, and
//! any message from the member clears the suspicion.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use foca::Codec;

use super::{PacketCodec, SwimIdentity};
use crate::identity::NodeId;
use crate::schedule::TimerQueue;
use crate::time::Instant;

const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The size in bytes of the last two fields of a member's entry in a SWIM packet: the number of times that the member
/// has denied being down (its refutations), and its state (alive, suspect or down).
const MEMBER_ENTRY_TRAILER_BYTES: usize = 3;

/// The members that this node suspects of being down, and that have sent nothing since the suspicion began.
#[derive(Debug, Default)]
pub(super) struct SuspectedMembers {
    members: BTreeMap<NodeId, SuspectedMember>,
    pings: TimerQueue<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct SuspectedMember {
    identity: SwimIdentity,
    since: Instant,
    /// When the member is declared dead unless it responds. This is set only if a peer has reported its death.
    down_at: Option<Instant>,
}

/// The next step for a member that is suspected of being down.
pub(super) enum SuspectAction {
    Ping(SwimIdentity),
    DeclareDown(SwimIdentity),
}

impl SuspectedMembers {
    /// Starts to ping `identity`. If `down_at` is set, the member is declared down at that time unless it responds.
    pub(super) fn insert(&mut self, now: Instant, identity: SwimIdentity, down_at: Option<Instant>) {
        if let Some(suspect) = self.members.get_mut(&identity.node) {
            suspect.down_at = suspect.down_at.or(down_at);
            return;
        }
        self.members.insert(identity.node, SuspectedMember { identity, since: now, down_at });
        self.pings.set(identity.node, Some(now));
    }

    /// If a peer's report that `node` is dead is still being checked, stops waiting for `node` to respond and accepts
    /// the report.
    pub(super) fn accept_failure_report(&mut self, now: Instant, node: NodeId) {
        if let Some(down_at) = self.members.get_mut(&node).and_then(|suspect| suspect.down_at.as_mut()) {
            *down_at = now;
            self.pings.set(node, Some(now));
        }
    }

    pub(super) fn silent_since(&self, node: NodeId) -> Option<Instant> {
        self.members.get(&node).map(|suspect| suspect.since)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if self.members.remove(&node).is_some() {
            self.pings.set(node, None);
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pings.next_due_time()
    }

    /// Returns the next due action for a member that is suspected of being down: ping it, or declare it down.
    pub(super) fn poll(&mut self, now: Instant) -> Option<SuspectAction> {
        // Do not declare a member down if this timer fires late. This node may have been suspended, and the member's
        // response may be waiting to be read.
        let is_on_time = now.since(self.pings.next_due_time()?) < PING_INTERVAL;
        let node = self.pings.pop_due(now)?;
        let SuspectedMember { identity, down_at, .. } = self.members.get(&node).copied()?;
        if is_on_time && down_at.is_some_and(|at| at <= now) {
            self.members.remove(&node);
            return Some(SuspectAction::DeclareDown(identity));
        }
        self.pings.set(node, Some(now + PING_INTERVAL));
        Some(SuspectAction::Ping(identity))
    }
}

/// Returns the members that the SWIM packet reports as down, each with the offset at which its entry in the packet
/// ends.
pub(super) fn members_reported_down(packet: &[u8]) -> Vec<(SwimIdentity, usize)> {
    let mut rest = packet;
    let mut reports = Vec::new();
    if PacketCodec.decode_header(&mut rest).is_err() {
        return reports;
    }
    // Skip the two bytes with the number of entries. The entries run to the end of the packet.
    rest = rest.get(2..).unwrap_or_default();
    while let Ok(member) = PacketCodec.decode_member(&mut rest) {
        if member.state() == foca::State::Down {
            reports.push((*member.id(), packet.len() - rest.len()));
        }
    }
    reports
}

/// Makes the `foca` library ignore the report about one member in a received SWIM packet. The member's entry, which
/// ends at offset `end`, is rewritten as "alive, has never denied a suspicion". Such an entry never overrides what this
/// node already knows.
pub(super) fn overwrite_member_as_alive(packet: &mut [u8], end: usize) {
    packet[end - MEMBER_ENTRY_TRAILER_BYTES..end].fill(0);
}
