//! Publishes this node's status summary (`Head`), and keeps this node's copies of the peers' inventories up to date. An
//! inventory is the set of keys that a node has cached.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Cluster, PEER_CHECK_BATCH_DELAY, PEER_CHECK_INTERVAL_MIN};
use crate::identity::{Key, NodeId};
use crate::message::{Demand, Head, Message, NameDemand, PACKAGE_NAME_BYTES_MAX, TOP_REQUESTS_MAX, TopRequests};
use crate::output::Output;
use crate::wire::{BoundedBytes, BoundedVec, ExtendedVec};

/// The minimum interval between two status summaries (`Head`) that this node publishes.
const STATUS_PUBLISH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The interval in seconds at which this node resends a recently changed status summary (`Head`) directly to each peer,
/// in case gossip has lost the summary.
const RECENT_STATUS_RESEND_SECONDS: usize = 30;
/// How long a status summary counts as recently changed. The period is long enough to resend the summary twice.
const RECENT_STATUS_PERIOD: Duration = Duration::from_secs(2 * RECENT_STATUS_RESEND_SECONDS as u64);
/// The interval in seconds at which this node resends a status summary (`Head`) that has not changed recently, in case
/// all earlier messages with that summary were lost.
const UNCHANGED_STATUS_RESEND_SECONDS: usize = 600;
/// The interval in seconds at which each peer receives this node's most requested packages.
const TOP_REQUESTS_INTERVAL: usize = 60;
/// The smallest change in load or free space, both on a scale of 0 to 255, that makes this node publish a new status
/// summary.
const PUBLISHED_LOAD_CHANGE_MIN: u8 = 16;
/// This node publishes a new status summary if its cache size has changed by more than the last published size divided
/// by this number.
const CACHE_SIZE_CHANGE_DIVISOR: u64 = 64;

impl Cluster {
    /// Records that `key` was added to or removed from the cache.
    pub(super) fn set_cached(&mut self, key: Key, added: bool) {
        if self.inventory.record_change(key.short_hash(), added) {
            self.schedule_status_update();
        }
    }

    pub(super) fn set_load(&mut self, load: u8, free_space: u8, bytes: u64) {
        let moved = |before: u8, now: u8| before.abs_diff(now) >= PUBLISHED_LOAD_CHANGE_MIN;
        // Always publish a new status summary when the cache becomes full or stops being full. Small load changes are
        // not published, because on an idle node the gossip traffic itself causes such changes.
        let filled = (self.head.free_space == 0) != (free_space == 0);
        // The cache size is only displayed to users, so it can lag a little.
        let grown = self.head.bytes.abs_diff(bytes) > self.head.bytes / CACHE_SIZE_CHANGE_DIVISOR;
        if moved(self.head.load, load) || moved(self.head.free_space, free_space) || filled || grown {
            (self.head.load, self.head.free_space, self.head.bytes) = (load, free_space, bytes);
            self.schedule_status_update();
        }
    }

    /// Schedules the publication of a new status summary (`Head`) of this node.
    pub(super) fn schedule_status_update(&mut self) {
        self.head_at = self.head_at.or(Some(self.now));
    }

    /// Publishes this node's status summary (`Head`) if an update is due, and forwards recent summaries to a few peers
    /// if a gossip round is due.
    pub(super) fn gossip_status_if_due(&mut self) {
        let now = self.now;
        if self.head_at.is_some_and(|at| at <= now) {
            let next = self.head_sent_at + STATUS_PUBLISH_INTERVAL_MIN;
            if next <= now {
                self.update_own_status();
            } else {
                self.head_at = Some(next);
            }
        }
        if self.heads.deadline().is_some_and(|at| at <= now) {
            let connected: Vec<NodeId> = self.peers.peers_with_hello().collect();
            self.heads.gossip_round(now, &connected, &mut self.random, &mut self.out);
        }
    }

    /// Sends this node's updated status summary (`Head`) to every peer immediately, for changes that cannot wait for
    /// gossip.
    pub(super) fn broadcast_status(&mut self) {
        self.update_own_status();
        for peer in self.peers.peers_with_hello().collect::<Vec<_>>() {
            self.send_own_status(peer);
        }
    }

    /// Updates this node's status summary (`Head`) and queues the summary for gossip.
    fn update_own_status(&mut self) {
        self.head_at = None;
        self.head_sent_at = self.now;
        self.head.beat = self.head.beat.saturating_add(1);
        self.head.sequence = self.inventory.sequence();
        self.head.count = self.inventory.count();
        self.heads.record(self.now, self.head, self.membership.live_members().len());
    }

    /// Sends this node's status summary (`Head`) directly and reliably to `peer`, which is faster than gossip.
    pub(super) fn send_own_status(&mut self, peer: NodeId) {
        self.out.send_on_stream(peer, Message::Heads(ExtendedVec::truncated([self.head])));
    }

    /// Records a status summary (`Head`) that the peer `from` has sent. The summary can be about that peer, this node
    /// or a third node.
    pub(super) fn handle_status_summary(&mut self, from: NodeId, head: Head) {
        let now = self.now;
        if head.node == from {
            self.peers.record_status_received(from);
        }
        if head.node == self.own {
            self.handle_echoed_own_status(head);
            return;
        }
        // To bound memory use, ignore a status summary that a peer relays for a node that is not a member. Also ignore
        // a summary that claims to be from a later run (incarnation) of a member than the run that this node knows.
        let life = self.membership.live_members().get(&head.node).map(|contact| contact.incarnation);
        let sensible = life.map_or(head.node == from, |life| head.epoch <= life);
        if !sensible || !self.heads.record(now, head, self.membership.live_members().len()) {
            return;
        }
        self.replicas.record_peer_inventory_state(
            now,
            head.node,
            (head.epoch, head.sequence, head.count),
            &mut self.random,
        );
        self.schedule_inventory_requests();
        let coordinator = self.coordinators.binary_search(&head.node).is_ok();
        if coordinator == head.draining {
            self.update_coordinator_eligibility(head.node);
        }
    }

    /// Handles a status summary (`Head`) that a peer has sent about this node. The received summary can appear newer
    /// than this node's own summary, because it is from an earlier run or is forged. This node then publishes a still
    /// newer summary to override it.
    fn handle_echoed_own_status(&mut self, head: Head) {
        if head.epoch > self.head.epoch {
            if head.epoch > self.membership.own_contact().incarnation {
                return;
            }
            // The received summary claims that this node's inventory log began in a later run (epoch) than it did,
            // which never happens in a healthy site. Start a new epoch, so that peers accept this node's summaries
            // again.
            self.inventory.start_new_epoch(self.membership.own_contact().incarnation);
            self.head.epoch = self.membership.own_contact().incarnation;
        } else if head.epoch < self.head.epoch || head.beat <= self.head.beat {
            return;
        }
        self.head.beat = head.beat;
        self.schedule_status_update();
    }

    /// Handles a peer's response to a request for its inventory of cached keys: a list of changes, a page or checksums.
    pub(super) fn handle_inventory_response(&mut self, from: NodeId, message: Message) {
        let now = self.now;
        match message {
            Message::Delta(delta) => self.replicas.handle_inventory_changes(now, from, delta, &mut self.suspicions),
            Message::Page(page) => self.replicas.handle_page(now, from, &page, &mut self.suspicions),
            Message::Audit(audit) => self.replicas.handle_page_checksums(now, from, &audit, &mut self.random),
            _ => {}
        }
        while let Some(output) = self.suspicions.pop() {
            if let Output::Misbehaved { peer, why } = output {
                self.report_violation(peer, why);
            }
        }
        self.schedule_inventory_requests();
    }

    /// Schedules a check of whether any peer's inventory of cached keys must be requested.
    pub(super) fn schedule_inventory_requests(&mut self) {
        self.request_at = self.request_at.min(self.now.max(self.requested_at + PEER_CHECK_BATCH_DELAY));
    }

    /// Requests updates of the peers' inventories of cached keys, from each peer for which a request is due.
    pub(super) fn request_inventories(&mut self) {
        let now = self.now;
        let (peers, members) = (&self.peers, self.membership.live_members());
        let connected = |peer| peers.has_sent_hello(peer) && members.contains_key(&peer);
        self.replicas.send_requests(now, connected, &mut self.out);
        self.requested_at = now;
        let next = self.replicas.deadline().unwrap_or(self.tick_at);
        self.request_at = next.max(now + PEER_CHECK_INTERVAL_MIN);
    }

    /// Sends this node's status summary (`Head`) and its most requested packages to a rotating subset of the peers, in
    /// case gossip has lost an update.
    pub(super) fn repeat_status_to_next_peers(&mut self) {
        let greeted: Vec<NodeId> = self.peers.peers_with_hello().collect();
        let new = self.now.since(self.head_sent_at) <= RECENT_STATUS_PERIOD;
        for peer in peers_for_tick(
            &greeted,
            self.ticks,
            if new { RECENT_STATUS_RESEND_SECONDS } else { UNCHANGED_STATUS_RESEND_SECONDS },
        ) {
            self.send(peer, Message::Heads(ExtendedVec::truncated([self.head])));
        }
        let tops = self.own_top_requests();
        if tops.objects.is_empty() && tops.names.is_empty() {
            return;
        }
        for peer in peers_for_tick(&greeted, self.ticks, TOP_REQUESTS_INTERVAL) {
            self.send(peer, Message::Tops(tops.clone()));
        }
    }

    fn own_top_requests(&self) -> TopRequests {
        let objects = self.replication.local_popularity().most_requested(self.now, TOP_REQUESTS_MAX);
        let names = self.names.most_requested(self.now, TOP_REQUESTS_MAX);
        TopRequests {
            objects: BoundedVec::truncated(objects.into_iter().map(|(key, amount)| Demand { key, amount })),
            names: BoundedVec::truncated(
                names.into_iter().map(|(name, amount)| NameDemand { name: BoundedBytes::truncated(&name), amount }),
            ),
        }
    }

    pub(super) fn count_package_requests(&mut self, name: &str, amount: u32) {
        let bytes = name.as_bytes();
        self.names.add(self.now, bytes[..bytes.len().min(PACKAGE_NAME_BYTES_MAX)].to_vec(), amount);
    }
}

/// Returns the peers to contact on this tick, such that each peer is chosen once in `every` ticks.
fn peers_for_tick(peers: &[NodeId], tick: u64, every: usize) -> Vec<NodeId> {
    let place = (tick % every as u64) as usize;
    peers[peers.len() * place / every..peers.len() * (place + 1) / every].to_vec()
}
