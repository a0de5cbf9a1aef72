//! Asks other nodes to copy objects, because the objects are popular or this node is draining, and handles the same
//! requests from other nodes. An object is copied only between nodes of the same zone. The exception is a draining
//! node, which hands an object to another zone if no node of its own zone can take the object.

use alloc::vec::Vec;
use core::time::Duration;

use super::Cluster;
use crate::health::RequestOutcome;
use crate::identity::{Key, NodeId};
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::rendezvous::coordinator;
use crate::replication::{ReplicationCandidate, choose_copy_receiver_and_source};
use crate::time::Instant;

/// The maximum number of objects that this node copies from peers at the same time.
const CONCURRENT_COPIES_MAX: usize = 64;
/// The maximum number of objects that a draining node offers to its peers at the same time.
const HANDOVER_OFFERS_MAX: usize = 64;
/// The time that a peer has to copy an object that a draining node has offered to it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts that a draining node makes to hand one object over to a peer.
const HANDOVER_ATTEMPTS_MAX: u8 = 3;

/// An outstanding request for a peer to take over one of this node's objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    to: NodeId,
    until: Instant,
    tries: u8,
}

impl Cluster {
    /// Asks nodes to make additional copies of popular objects. Only objects for which this node is the coordinator are
    /// considered.
    pub(super) fn replicate_popular_objects(&mut self) {
        let mut replication = core::mem::replace(&mut self.replication, crate::replication::Replication::new(0));
        let own = self.own;
        let is_coordinator =
            |key| coordinator(key, self.coordinators_in(self.first_lease_scope()).iter().copied()) == Some(own);
        let copies = replication.plan_copies(self.now, own, is_coordinator, |key| {
            self.filter_to_own_zone(self.replication_candidates(key))
        });
        self.replication = replication;
        for (to, key, from) in copies {
            if to == own {
                self.start_copy(own, key, from);
            } else {
                self.send(to, Message::Copy(key, from));
            }
        }
    }

    fn filter_to_own_zone(&self, mut targets: Vec<ReplicationCandidate>) -> Vec<ReplicationCandidate> {
        targets.retain(|target| !self.is_in_other_zone(target.node));
        targets
    }

    /// Returns all nodes that could hold a copy of `key`, including this one.
    fn replication_candidates(&self, key: Key) -> Vec<ReplicationCandidate> {
        let own = ReplicationCandidate {
            node: self.own,
            load: self.head.load,
            free_space: self.head.free_space,
            holds: self.inventory.contains_hash(key.short_hash()),
            takes: !self.is_draining(),
        };
        let others = self.peers.peers_with_hello().filter(|peer| self.is_live(*peer)).filter_map(|node| {
            let head = self.heads.get(node)?;
            Some(ReplicationCandidate {
                node,
                load: head.load,
                free_space: head.free_space,
                // A draining node's copy does not count, because it is about to disappear.
                holds: !head.draining && self.replicas.peer_has_hash(node, key.short_hash()),
                takes: !head.draining && !self.health.source_sort_key(self.now, node, head.load, key).0,
            })
        });
        core::iter::once(own).chain(others).collect()
    }

    /// Handles a request from a coordinator or a draining node to copy `key` from `source`.
    pub(super) fn handle_copy_request(&mut self, requester: NodeId, key: Key, source: NodeId) {
        // Refuse to copy from another zone unless the source is draining. The check is needed because earlier imirror
        // versions request copies without regard to zones.
        let is_too_far = self.is_in_other_zone(source) && !self.heads.get(source).is_some_and(|head| head.draining);
        if self.inventory.contains_hash(key.short_hash()) {
            self.report_copy_to_coordinator(key);
            self.send(requester, Message::Copied(key, true));
        } else if self.is_draining() || source == self.own || is_too_far || !self.start_copy(requester, key, source) {
            self.send(requester, Message::Copied(key, false));
        }
    }

    fn start_copy(&mut self, requester: NodeId, key: Key, from: NodeId) -> bool {
        let free_space = self.copying.len() < CONCURRENT_COPIES_MAX && !self.copying.contains_key(&key);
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
        self.with_leases(self.first_lease_scope(), |leases, context, out| leases.report_copied(context, key, out));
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
            self.offer_to_next_peer(key, offer.tries, Some(from));
        }
    }

    pub(super) fn set_draining(&mut self, draining: bool) {
        if self.head.draining != draining {
            self.head.draining = draining;
            self.update_coordinator_eligibility(self.own);
            // Tell all peers at once that the drain has started or ended. A draining node stops granting download
            // leases and another node takes over, so until all peers know, two nodes can grant a lease for the same
            // key.
            self.broadcast_status();
        }
    }

    pub(super) fn start_handover(&mut self, key: Key) {
        if self.offers.contains_key(&key) {
            return;
        }
        if self.copies_elsewhere(key) > 0 || self.offers.len() >= HANDOVER_OFFERS_MAX {
            self.out.push(Output::HandedOver { key, to: None });
            return;
        }
        self.offer_to_next_peer(key, HANDOVER_ATTEMPTS_MAX, None);
    }

    fn offer_to_next_peer(&mut self, key: Key, tries: u8, refused: Option<NodeId>) {
        let mut places = self.replication_candidates(key);
        places.retain(|place| Some(place.node) != refused);
        places.iter_mut().for_each(|place| {
            place.holds = place.node == self.own;
            place.takes &= place.node != self.own;
        });
        match choose_copy_receiver_and_source(&self.filter_to_own_zone(places.clone()), 2)
            .or_else(|| choose_copy_receiver_and_source(&places, 2))
            .filter(|_| tries > 0)
        {
            Some((to, from)) => {
                self.offers.insert(key, Offer { to, until: self.now + HANDOVER_TIMEOUT, tries: tries - 1 });
                self.send(to, Message::Copy(key, from));
            }
            None => self.out.push(Output::HandedOver { key, to: None }),
        }
    }

    /// Retries the handover of objects during a drain. An object is offered to a different peer if the previously
    /// chosen peer is down or has not copied the object in time.
    pub(super) fn retry_overdue_handovers(&mut self) {
        let now = self.now;
        let overdue: Vec<(Key, Offer)> = self
            .offers
            .iter()
            .filter(|(_, offer)| offer.until <= now || !self.is_live(offer.to))
            .map(|(key, offer)| (*key, *offer))
            .collect();
        for (key, offer) in overdue {
            self.offers.remove(&key);
            self.offer_to_next_peer(key, offer.tries, Some(offer.to));
        }
    }

    /// Records the outcome of an object request to a peer.
    pub(super) fn record_peer_request_outcome(&mut self, peer: NodeId, outcome: RequestOutcome) {
        self.health.request_finished(self.now, peer, outcome);
        if outcome == RequestOutcome::Wrong {
            self.out.report_misbehaviour(peer, PeerFault::WrongBytes);
        }
    }
}
