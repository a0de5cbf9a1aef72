//! Asks other nodes to copy objects, because the objects are popular or this node is draining, and handles the same
//! requests from other nodes. An object is copied within its zone, unless no node there can take it from a draining
//! node.

use alloc::vec::Vec;
use core::time::Duration;

use super::Cluster;
use crate::health::RequestOutcome;
use crate::identity::{Key, NodeId};
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::rendezvous::coordinator;
use crate::replication::{CopyTarget, choose_copy_route};
use crate::time::Instant;

/// Maximum number of copies that this node downloads at once.
const COPYING_MAX: usize = 64;
/// Maximum number of outstanding handover offers.
const OFFERS_MAX: usize = 64;
/// Timeout for a peer to complete an offered copy.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts to hand over one object.
const OFFER_ATTEMPTS_MAX: u8 = 3;

/// An outstanding request for a peer to take over one of this node's objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    to: NodeId,
    until: Instant,
    tries: u8,
}

impl Cluster {
    /// Requests additional copies of the popular objects that this node coordinates.
    pub(super) fn place_copies(&mut self) {
        let mut replication = core::mem::replace(&mut self.replication, crate::replication::Replication::new(0));
        let own = self.own;
        let is_coordinator =
            |key| coordinator(key, self.coordinators_in(self.first_scope()).iter().copied()) == Some(own);
        let copies = replication.decide(self.now, own, is_coordinator, |key| self.near(self.copy_targets(key)));
        self.replication = replication;
        for (to, key, from) in copies {
            if to == own {
                self.start_copy(own, key, from);
            } else {
                self.send(to, Message::Copy(key, from));
            }
        }
    }

    fn near(&self, mut targets: Vec<CopyTarget>) -> Vec<CopyTarget> {
        targets.retain(|target| !self.is_far(target.node));
        targets
    }

    /// Returns all nodes that could hold a copy of `key`, including this one.
    fn copy_targets(&self, key: Key) -> Vec<CopyTarget> {
        let own = CopyTarget {
            node: self.own,
            load: self.head.load,
            free_space: self.head.free_space,
            holds: self.inventory.holds(key.short_hash()),
            takes: !self.is_draining(),
        };
        let others = self.peers.greeted_peers().filter(|peer| self.is_live(*peer)).filter_map(|node| {
            let head = self.heads.get(node)?;
            Some(CopyTarget {
                node,
                load: head.load,
                free_space: head.free_space,
                // A draining node's copy does not count, because it is about to disappear.
                holds: !head.draining && self.replicas.holds(node, key.short_hash()),
                takes: !head.draining && !self.health.rank(self.now, node, head.load, key).0,
            })
        });
        core::iter::once(own).chain(others).collect()
    }

    /// Handles a request from a coordinator or a draining node to copy `key` from `source`.
    pub(super) fn handle_copy_request(&mut self, requester: NodeId, key: Key, source: NodeId) {
        // Coordinators that run an earlier imirror version request copies without regard to zones.
        let is_too_far = self.is_far(source) && !self.heads.get(source).is_some_and(|head| head.draining);
        if self.inventory.holds(key.short_hash()) {
            self.report_copy_to_coordinator(key);
            self.send(requester, Message::Copied(key, true));
        } else if self.is_draining() || source == self.own || is_too_far || !self.start_copy(requester, key, source) {
            self.send(requester, Message::Copied(key, false));
        }
    }

    fn start_copy(&mut self, requester: NodeId, key: Key, from: NodeId) -> bool {
        let free_space = self.copying.len() < COPYING_MAX && !self.copying.contains_key(&key);
        if free_space {
            self.copying.insert(key, requester);
            self.out.push(Output::Copy { key, from });
        }
        free_space
    }

    /// Tells the node that requested a copy of `key` whether this node has made the copy.
    pub(super) fn handle_copy_finished(&mut self, key: Key, done: bool) {
        let requester = self.copying.remove(&key);
        if done && requester.is_some() {
            self.report_copy_to_coordinator(key);
        }
        match requester {
            Some(requester) if requester == self.own => {
                self.replication.handle_copy_finished(self.now, self.own, key, done)
            }
            Some(requester) => self.send(requester, Message::Copied(key, done)),
            None => {}
        }
    }

    fn report_copy_to_coordinator(&mut self, key: Key) {
        self.with_leases(self.first_scope(), |leases, context, out| leases.report_copied(context, key, out));
    }

    /// Handles a peer's report of whether it made a requested copy.
    pub(super) fn handle_copy_result(&mut self, from: NodeId, key: Key, done: bool) {
        self.replication.handle_copy_finished(self.now, from, key, done);
        let Some(offer) = self.offers.get(&key).copied().filter(|offer| offer.to == from) else {
            return;
        };
        self.offers.remove(&key);
        if done {
            self.out.push(Output::HandedOver { key, to: Some(from) });
        } else {
            self.offer_to_next(key, offer.tries, Some(from));
        }
    }

    pub(super) fn set_draining(&mut self, draining: bool) {
        if self.head.draining != draining {
            self.head.draining = draining;
            self.refresh_coordinator(self.own);
            // Announce the change at once. Until all nodes know of it, both this node and the next coordinator may
            // grant a lease for the same key.
            self.announce_head();
        }
    }

    pub(super) fn offer(&mut self, key: Key) {
        if self.offers.contains_key(&key) {
            return;
        }
        if self.copies_elsewhere(key) > 0 || self.offers.len() >= OFFERS_MAX {
            self.out.push(Output::HandedOver { key, to: None });
            return;
        }
        self.offer_to_next(key, OFFER_ATTEMPTS_MAX, None);
    }

    fn offer_to_next(&mut self, key: Key, tries: u8, refused: Option<NodeId>) {
        let mut places = self.copy_targets(key);
        places.retain(|place| Some(place.node) != refused);
        places.iter_mut().for_each(|place| {
            place.holds = place.node == self.own;
            place.takes &= place.node != self.own;
        });
        match choose_copy_route(&self.near(places.clone()), 2)
            .or_else(|| choose_copy_route(&places, 2))
            .filter(|_| tries > 0)
        {
            Some((to, from)) => {
                self.offers.insert(key, Offer { to, until: self.now + OFFER_TIMEOUT, tries: tries - 1 });
                self.send(to, Message::Copy(key, from));
            }
            None => self.out.push(Output::HandedOver { key, to: None }),
        }
    }

    /// Offers an object to another node if the node to which it was offered is down or has timed out.
    pub(super) fn retry_offers(&mut self) {
        let now = self.now;
        let overdue: Vec<(Key, Offer)> = self
            .offers
            .iter()
            .filter(|(_, offer)| offer.until <= now || !self.is_live(offer.to))
            .map(|(key, offer)| (*key, *offer))
            .collect();
        for (key, offer) in overdue {
            self.offers.remove(&key);
            self.offer_to_next(key, offer.tries, Some(offer.to));
        }
    }

    /// Records the outcome of an object request to a peer.
    pub(super) fn record_outcome(&mut self, peer: NodeId, outcome: RequestOutcome) {
        self.health.request_finished(self.now, peer, outcome);
        if outcome == RequestOutcome::Wrong {
            self.out.misbehaved(peer, PeerFault::WrongBytes);
        }
    }
}
