//! Pings the members that are suspected of being down, and checks peers' reports of dead members before accepting them.
//!
//! SWIM alone declares a member dead unless the member's refutation arrives by gossip in time. Across a congested link,
//! the refutation is often late. A suspected member is therefore pinged directly, and any message from the member
//! clears the suspicion.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use foca::Codec;

use super::{Contact, PacketCodec};
use crate::identity::NodeId;
use crate::schedule::Schedule;
use crate::time::Instant;

const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The size of the refutation count and the state, which are the last fields of an encoded member.
const MEMBER_STATE_BYTES: usize = 3;

/// The members that have been silent since this node began to suspect them.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    silent: BTreeMap<NodeId, Suspect>,
    pings: Schedule<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Suspect {
    contact: Contact,
    since: Instant,
    /// When the member is declared dead unless it responds. This is set only if a peer has reported its death.
    down_at: Option<Instant>,
}

/// The next step for a member that is suspected of being down.
pub(super) enum SuspectAction {
    Ping(Contact),
    DeclareDown(Contact),
}

impl Suspects {
    /// Starts to ping `contact`. If `down_at` is set, the member is declared down at that time unless it responds.
    pub(super) fn insert(&mut self, now: Instant, contact: Contact, down_at: Option<Instant>) {
        if let Some(known) = self.silent.get_mut(&contact.node) {
            known.down_at = known.down_at.or(down_at);
            return;
        }
        self.silent.insert(contact.node, Suspect { contact, since: now, down_at });
        self.pings.set(contact.node, Some(now));
    }

    /// Accepts a pending report of the death of `node` at once.
    pub(super) fn accept_report(&mut self, now: Instant, node: NodeId) {
        if let Some(down_at) = self.silent.get_mut(&node).and_then(|suspect| suspect.down_at.as_mut()) {
            *down_at = now;
            self.pings.set(node, Some(now));
        }
    }

    pub(super) fn silent_since(&self, node: NodeId) -> Option<Instant> {
        self.silent.get(&node).map(|suspect| suspect.since)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        if self.silent.remove(&node).is_some() {
            self.pings.set(node, None);
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pings.next()
    }

    /// Returns the next action that is due.
    pub(super) fn poll(&mut self, now: Instant) -> Option<SuspectAction> {
        // If this node was suspended, the response may be waiting to be read.
        let is_on_time = now.since(self.pings.next()?) < PING_INTERVAL;
        let node = self.pings.pop(now)?;
        let Suspect { contact, down_at, .. } = self.silent.get(&node).copied()?;
        if is_on_time && down_at.is_some_and(|at| at <= now) {
            self.silent.remove(&node);
            return Some(SuspectAction::DeclareDown(contact));
        }
        self.pings.set(node, Some(now + PING_INTERVAL));
        Some(SuspectAction::Ping(contact))
    }
}

/// Returns the members that `packet` reports as down, each with the offset of the end of its entry.
pub(super) fn reported_deaths(packet: &[u8]) -> Vec<(Contact, usize)> {
    let (mut rest, mut deaths) = (packet, Vec::new());
    if PacketCodec.decode_header(&mut rest).is_err() {
        return deaths;
    }
    // Skip the two bytes with the number of entries. The entries run to the end of the packet.
    rest = rest.get(2..).unwrap_or_default();
    while let Ok(member) = PacketCodec.decode_member(&mut rest) {
        if member.state() == foca::State::Down {
            deaths.push((*member.id(), packet.len() - rest.len()));
        }
    }
    deaths
}

/// Rewrites the entry that ends at offset `end` as "alive without refutations", which overrides no other state.
pub(super) fn neutralise_entry(packet: &mut [u8], end: usize) {
    packet[end - MEMBER_STATE_BYTES..end].fill(0);
}
