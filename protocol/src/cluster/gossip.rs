//! Publishes this node's status summary (`Head`), and keeps the copies of the peers' inventories up to date.

use alloc::vec::Vec;
use core::time::Duration;

use super::{BATCH_DELAY, Cluster, RECHECK_INTERVAL};
use crate::identity::{Key, NodeId};
use crate::message::{Demand, Head, Message, NAME_MAX, NameDemand, TOPS_MAX, TopRequests};
use crate::output::Output;
use crate::wire::{BoundedBytes, BoundedVec, ExtendedVec};

/// The minimum interval between two published `Head` updates of this node.
const HEAD_INTERVAL: Duration = Duration::from_millis(200);
/// The interval in seconds at which a new `Head` is also sent directly to each peer, twice, in case gossip loses it.
const DIRECT_HEAD_INTERVAL: usize = 30;
const NEW_HEAD_PERIOD: Duration = Duration::from_secs(2 * DIRECT_HEAD_INTERVAL as u64);
/// The interval in seconds at which an older `Head` is repeated, in case the direct messages were lost too.
const REPEAT_INTERVAL: usize = 600;
/// The interval in seconds at which each peer receives this node's most requested packages.
const TOP_REQUESTS_INTERVAL: usize = 60;
/// The smallest change in load or free space that triggers a new `Head`.
const LOAD_STEP: u8 = 16;
/// A change in the cache size triggers a new `Head` if it exceeds the previous size divided by this.
const BYTES_STEP: u64 = 64;

impl Cluster {
    /// Records that `key` was added to or removed from the cache.
    pub(super) fn set_cached(&mut self, key: Key, added: bool) {
        if self.inventory.record_change(key.short_hash(), added) {
            self.schedule_head();
        }
    }

    pub(super) fn set_load(&mut self, load: u8, free_space: u8, bytes: u64) {
        let moved = |before: u8, now: u8| before.abs_diff(now) >= LOAD_STEP;
        // Small load changes are ignored, because gossip itself causes them on an idle node. Becoming full, or no
        // longer full, is always published.
        let filled = (self.head.free_space == 0) != (free_space == 0);
        // The cache size is only displayed to users, so it can lag a little.
        let grown = self.head.bytes.abs_diff(bytes) > self.head.bytes / BYTES_STEP;
        if moved(self.head.load, load) || moved(self.head.free_space, free_space) || filled || grown {
            (self.head.load, self.head.free_space, self.head.bytes) = (load, free_space, bytes);
            self.schedule_head();
        }
    }

    /// Schedules the publication of a new `Head`.
    pub(super) fn schedule_head(&mut self) {
        self.head_at = self.head_at.or(Some(self.now));
    }

    /// Publishes this node's `Head` and runs a gossip round, if either is due.
    pub(super) fn gossip(&mut self) {
        let now = self.now;
        if self.head_at.is_some_and(|at| at <= now) {
            let next = self.head_sent_at + HEAD_INTERVAL;
            if next <= now {
                self.renew_head();
            } else {
                self.head_at = Some(next);
            }
        }
        if self.heads.deadline().is_some_and(|at| at <= now) {
            let connected: Vec<NodeId> = self.peers.greeted_peers().collect();
            self.heads.gossip_round(now, &connected, &mut self.random, &mut self.out);
        }
    }

    /// Sends an updated `Head` to every peer immediately, for changes that cannot wait for gossip.
    pub(super) fn announce_head(&mut self) {
        self.renew_head();
        for peer in self.peers.greeted_peers().collect::<Vec<_>>() {
            self.send_own_head(peer);
        }
    }

    /// Updates this node's `Head` and queues it for gossip.
    fn renew_head(&mut self) {
        self.head_at = None;
        self.head_sent_at = self.now;
        self.head.beat = self.head.beat.saturating_add(1);
        self.head.sequence = self.inventory.sequence();
        self.head.count = self.inventory.count();
        self.heads.record(self.now, self.head, self.membership.live_members().len());
    }

    /// Sends this node's `Head` directly and reliably to `peer`, which is faster than gossip.
    pub(super) fn send_own_head(&mut self, peer: NodeId) {
        self.out.send_on_stream(peer, Message::Heads(ExtendedVec::truncated([self.head])));
    }

    /// Records a status summary (`Head`) that the peer `from` has sent. The summary can be about that peer, this node
    /// or a third node.
    pub(super) fn handle_head(&mut self, from: NodeId, head: Head) {
        let now = self.now;
        if head.node == from {
            self.peers.sent_head(from);
        }
        if head.node == self.own {
            self.handle_own_head(head);
            return;
        }
        // To bound memory use, ignore second-hand reports about non-members, and epochs beyond a member's known
        // incarnation.
        let life = self.membership.live_members().get(&head.node).map(|contact| contact.incarnation);
        let sensible = life.map_or(head.node == from, |life| head.epoch <= life);
        if !sensible || !self.heads.record(now, head, self.membership.live_members().len()) {
            return;
        }
        self.replicas.handle_announcement(now, head.node, (head.epoch, head.sequence, head.count), &mut self.random);
        self.schedule_inventory_requests();
        let coordinator = self.coordinators.binary_search(&head.node).is_ok();
        if coordinator == head.draining {
            self.refresh_coordinator(head.node);
        }
    }

    /// Handles a received `Head` that describes this node. If the received `Head` appears newer than this node's own,
    /// because it is from an earlier run or is forged, this node publishes a still newer `Head`.
    fn handle_own_head(&mut self, head: Head) {
        if head.epoch > self.head.epoch {
            if head.epoch > self.membership.own_contact().incarnation {
                return;
            }
            // This does not happen in a healthy site, where no `Head` has a later epoch than the node's current one.
            self.inventory.start_new_epoch(self.membership.own_contact().incarnation);
            self.head.epoch = self.membership.own_contact().incarnation;
        } else if head.epoch < self.head.epoch || head.beat <= self.head.beat {
            return;
        }
        self.head.beat = head.beat;
        self.schedule_head();
    }

    /// Handles the response to an inventory request.
    pub(super) fn handle_inventory_response(&mut self, from: NodeId, message: Message) {
        let now = self.now;
        match message {
            Message::Delta(delta) => self.replicas.handle_delta(now, from, delta, &mut self.suspicions),
            Message::Page(page) => self.replicas.handle_page(now, from, &page, &mut self.suspicions),
            Message::Audit(audit) => self.replicas.handle_audit(now, from, &audit, &mut self.random),
            _ => {}
        }
        while let Some(output) = self.suspicions.pop() {
            if let Output::Misbehaved { peer, why } = output {
                self.report_violation(peer, why);
            }
        }
        self.schedule_inventory_requests();
    }

    /// Schedules a check for due inventory requests.
    pub(super) fn schedule_inventory_requests(&mut self) {
        self.request_at = self.request_at.min(self.now.max(self.requested_at + BATCH_DELAY));
    }

    /// Sends the inventory requests that are due.
    pub(super) fn request_inventories(&mut self) {
        let now = self.now;
        let (peers, members) = (&self.peers, self.membership.live_members());
        let connected = |peer| peers.is_greeted(peer) && members.contains_key(&peer);
        self.replicas.send_requests(now, connected, &mut self.out);
        self.requested_at = now;
        let next = self.replicas.deadline().unwrap_or(self.tick_at);
        self.request_at = next.max(now + RECHECK_INTERVAL);
    }

    /// Sends this node's `Head` and its most requested packages to a rotating subset of the peers, in case gossip lost
    /// an update.
    pub(super) fn repeat_status_to_next_peers(&mut self) {
        let greeted: Vec<NodeId> = self.peers.greeted_peers().collect();
        let new = self.now.since(self.head_sent_at) <= NEW_HEAD_PERIOD;
        for peer in peers_for_tick(&greeted, self.ticks, if new { DIRECT_HEAD_INTERVAL } else { REPEAT_INTERVAL }) {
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
        let objects = self.replication.local_popularity().most_requested(self.now, TOPS_MAX);
        let names = self.names.most_requested(self.now, TOPS_MAX);
        TopRequests {
            objects: BoundedVec::truncated(objects.into_iter().map(|(key, amount)| Demand { key, amount })),
            names: BoundedVec::truncated(
                names.into_iter().map(|(name, amount)| NameDemand { name: BoundedBytes::truncated(&name), amount }),
            ),
        }
    }

    pub(super) fn requested_name(&mut self, name: &str, amount: u32) {
        let bytes = name.as_bytes();
        self.names.add(self.now, bytes[..bytes.len().min(NAME_MAX)].to_vec(), amount);
    }
}

/// Returns the peers to contact on this tick, such that each peer is chosen once in `every` ticks.
fn peers_for_tick(peers: &[NodeId], tick: u64, every: usize) -> Vec<NodeId> {
    let place = (tick % every as u64) as usize;
    peers[peers.len() * place / every..peers.len() * (place + 1) / every].to_vec()
}
