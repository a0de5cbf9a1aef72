//! Asks other nodes to copy objects, because the objects are popular or this node is draining, and handles the same
//! requests from other nodes. An object is copied only between nodes of the same zone. The exception is a draining
//! node, which hands an object to another zone if no node of its own zone can take the object.

use alloc::vec::Vec;
use core::time::Duration;

use super::Cluster;
use crate::health::PeerRequestOutcome;
use crate::identity::{Key, NodeId};
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::rendezvous::coordinator_for_key;
use crate::replication::{ReplicationCandidate, choose_copy_receiver_and_source};
use crate::time::Instant;

/// The maximum number of objects that this node copies from peers at the same time.
const CONCURRENT_OBJECT_COPIES_MAX: usize = 64;
/// The maximum number of objects that a draining node offers to its peers at the same time.
const CONCURRENT_HANDOVERS_MAX: usize = 64;
/// An object that a draining node has offered to a peer is offered to another peer after this long without progress.
const OBJECT_HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// An unanswered request in which this node, which is draining, has asked a peer to copy one of its objects.
#[derive(Clone, Debug)]
pub(super) struct PendingHandover {
    to: NodeId,
    until: Instant,
    /// The peers that have had the offer, including `to`. None of them gets it again.
    asked: Vec<NodeId>,
}

impl Cluster {
    /// Asks nodes to make additional copies of popular objects. Each object has one node that decides this (its
    /// coordinator), so only the objects that this node coordinates are considered.
    pub(super) fn replicate_popular_objects(&mut self) {
        let mut replication = core::mem::replace(&mut self.replication, crate::replication::Replication::new(0));
        let own = self.own;
        let is_coordinator = |key| {
            coordinator_for_key(key, self.lease_coordinators_in(self.initial_lease_scope()).iter().copied())
                == Some(own)
        };
        let copies = replication.plan_popular_object_copies(self.now, own, is_coordinator, |key| {
            self.candidates_in_own_zone(self.replication_candidates(key))
        });
        self.replication = replication;
        for (to, key, from) in copies {
            if to == own {
                self.try_start_object_copy(own, key, from);
            } else {
                self.send(to, Message::Copy(key, from));
            }
        }
    }

    fn candidates_in_own_zone(&self, mut candidates: Vec<ReplicationCandidate>) -> Vec<ReplicationCandidate> {
        candidates.retain(|candidate| !self.is_in_other_zone(candidate.node));
        candidates
    }

    /// Returns all nodes that could hold a copy of `key`, including this one.
    fn replication_candidates(&self, key: Key) -> Vec<ReplicationCandidate> {
        let own = ReplicationCandidate {
            node: self.own,
            load: self.own_status.load,
            free_space: self.own_status.free_space,
            has_copy: self.inventory.contains_hash(key.short_hash()),
            accepts_copy: !self.is_draining() && !self.config.is_workstation,
        };
        let others = self.peers.handshaken_peers().filter(|peer| self.is_live_member(*peer)).filter_map(|node| {
            let status = self.statuses.get(node)?;
            Some(ReplicationCandidate {
                node,
                load: status.load,
                free_space: status.free_space,
                // The copy of a draining node does not count, because it can disappear at any time.
                has_copy: !status.draining && self.replicas.peer_probably_has_key(node, key.short_hash()),
                accepts_copy: !status.draining
                    && !self.config.is_workstation
                    && !self.is_workstation(node)
                    && !self.health.source_sort_key(self.now, node, status.load, key).0,
            })
        });
        core::iter::once(own).chain(others).collect()
    }

    /// Handles a request to copy the object `key` from the node `source` into this node's cache. `requester` is either
    /// replicating a popular object, or is draining and handing its objects over.
    pub(super) fn handle_copy_request(&mut self, requester: NodeId, key: Key, source: NodeId) {
        // Refuse to copy an object from another zone, because links between zones are slow, unless the source is
        // draining. Peers with an earlier imirror version do not know about zones and can request such copies.
        let is_too_far =
            self.is_in_other_zone(source) && !self.statuses.get(source).is_some_and(|status| status.draining);
        if self.inventory.contains_hash(key.short_hash()) {
            self.report_copy_to_lease_coordinator(key);
            self.send(requester, Message::Copied(key, true));
        } else if self.is_draining()
            || source == self.own
            || is_too_far
            || !self.try_start_object_copy(requester, key, source)
        {
            self.send(requester, Message::Copied(key, false));
        }
    }

    fn try_start_object_copy(&mut self, requester: NodeId, key: Key, from: NodeId) -> bool {
        let can_start =
            self.running_copies.len() < CONCURRENT_OBJECT_COPIES_MAX && !self.running_copies.contains_key(&key);
        if can_start {
            self.running_copies.insert(key, requester);
            self.out.push(Output::Copy { key, from });
        }
        can_start
    }

    /// Tells the node that requested a copy of `key` whether this node has made the copy.
    pub(super) fn handle_own_copy_finished(&mut self, key: Key, done: bool) {
        let requester = self.running_copies.remove(&key);
        if done && requester.is_some() {
            self.report_copy_to_lease_coordinator(key);
        }
        match requester {
            Some(requester) if requester == self.own => {
                self.replication.handle_copy_finished(self.now, self.own, key, done)
            }
            Some(requester) => self.send(requester, Message::Copied(key, done)),
            None => {}
        }
    }

    fn report_copy_to_lease_coordinator(&mut self, key: Key) {
        self.update_leases_in_scope(self.initial_lease_scope(), |leases, context, out| {
            leases.report_object_copied(context, key, out)
        });
    }

    /// Handles a peer's report of whether it has copied the object `key` into its cache, as this node requested.
    pub(super) fn handle_peer_copy_result(&mut self, from: NodeId, key: Key, done: bool) {
        self.replication.handle_copy_finished(self.now, from, key, done);
        if self.pending_handovers.get(&key).is_none_or(|handover| handover.to != from) {
            return;
        }
        let Some(handover) = self.pending_handovers.remove(&key) else { return };
        if done {
            self.out.push(Output::HandedOver { key, to: Some(from) });
        } else {
            self.offer_object_to_next_peer(key, handover.asked);
        }
    }

    pub(super) fn set_draining(&mut self, draining: bool) {
        if self.own_status.draining != draining {
            self.own_status.draining = draining;
            self.update_lease_coordinators(self.own);
            // Tell all peers at once that the drain has started or ended. A draining node stops granting download
            // leases and another node takes over, so until all peers know, two nodes can grant a lease for the same
            // key.
            self.broadcast_status();
        }
    }

    pub(super) fn start_object_handover(&mut self, key: Key, first_peer: Option<NodeId>) {
        if self.pending_handovers.contains_key(&key) {
            return;
        }
        if self.peer_copy_count(key) > 0 || self.pending_handovers.len() >= CONCURRENT_HANDOVERS_MAX {
            self.out.push(Output::HandedOver { key, to: None });
            return;
        }
        match first_peer {
            Some(peer) => self.offer_object(key, peer, Vec::new()),
            None => self.offer_object_to_next_peer(key, Vec::new()),
        }
    }

    fn offer_object(&mut self, key: Key, to: NodeId, mut asked: Vec<NodeId>) {
        asked.push(to);
        self.pending_handovers.insert(key, PendingHandover { to, until: self.now + OBJECT_HANDOVER_TIMEOUT, asked });
        self.send(to, Message::Copy(key, self.own));
    }

    fn offer_object_to_next_peer(&mut self, key: Key, asked: Vec<NodeId>) {
        let mut candidates = self.replication_candidates(key);
        candidates.retain(|candidate| !asked.contains(&candidate.node));
        candidates.iter_mut().for_each(|candidate| {
            candidate.has_copy = candidate.node == self.own;
            candidate.accepts_copy &= candidate.node != self.own;
        });
        match choose_copy_receiver_and_source(&self.candidates_in_own_zone(candidates.clone()), 2)
            .or_else(|| choose_copy_receiver_and_source(&candidates, 2))
        {
            Some((to, _)) => self.offer_object(key, to, asked),
            None => self.out.push(Output::HandedOver { key, to: None }),
        }
    }

    /// Restarts the timeout of all handovers to `peer`. The peer's copies share one rate limit, so progress on one copy
    /// shows that the others are only waiting for their turn.
    pub(super) fn extend_handover_timeouts(&mut self, peer: NodeId) {
        for handover in self.pending_handovers.values_mut().filter(|handover| handover.to == peer) {
            handover.until = self.now + OBJECT_HANDOVER_TIMEOUT;
        }
    }

    /// Retries the handover of objects during a drain. An object is offered to a different peer if the previously
    /// chosen peer is down or has stopped making progress.
    pub(super) fn retry_overdue_handovers(&mut self) {
        let now = self.now;
        let overdue: Vec<(Key, PendingHandover)> = self
            .pending_handovers
            .iter()
            .filter(|(_, handover)| handover.until <= now || !self.is_live_member(handover.to))
            .map(|(key, handover)| (*key, handover.clone()))
            .collect();
        for (key, handover) in overdue {
            self.pending_handovers.remove(&key);
            self.offer_object_to_next_peer(key, handover.asked);
        }
    }

    /// Records how an attempt to download an object from `peer` has ended. The outcome affects how the peer is ranked
    /// as a source for later downloads.
    pub(super) fn record_peer_request_outcome(&mut self, peer: NodeId, outcome: PeerRequestOutcome) {
        self.health.request_finished(self.now, peer, outcome);
        if outcome == PeerRequestOutcome::Wrong {
            self.out.report_misbehaviour(peer, PeerFault::WrongBytes);
        }
    }
}
