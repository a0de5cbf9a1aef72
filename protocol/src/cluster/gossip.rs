//! Publishes this node's status summary, and keeps this node's copies of the peers' inventories up to date. An
//! inventory is the set of keys that a node has cached.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Cluster, PEER_SCAN_BATCH_DELAY, PEER_SCAN_INTERVAL_MIN};
use crate::heads::DIRECT_UPDATE_INTERVAL_MIN;
use crate::identity::{Key, NodeId};
use crate::leases::FINISHED_DOWNLOAD_RECORD_TTL;
use crate::message::{
    Message, NodeStatusSummary, ObjectRequestCount, PACKAGE_NAME_BYTES_MAX, POPULARITY_REPORT_ENTRIES_MAX,
    PackageRequestCount, PopularityReport,
};
use crate::output::Output;
use crate::wire::{BoundedBytes, BoundedVec, VecWithAppendedFields};

/// The minimum interval between two status summaries, in which this node tells its peers about its load, free space and
/// cache contents.
const STATUS_PUBLISH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The time for each peer by which a follower in a relay chain delays its status summary.
const FOLLOWER_STATUS_DELAY_PER_PEER: Duration = Duration::from_millis(200);
/// The limit of a follower's delay. The follower may be the leader for other files, which the peers must know of before
/// the coordinators forget those downloads.
const FOLLOWER_STATUS_DELAY_MAX: Duration = FINISHED_DOWNLOAD_RECORD_TTL.saturating_sub(Duration::from_secs(3));
/// The interval in seconds at which this node resends a recently changed status summary directly to each peer, in case
/// gossip has lost the summary.
const CHANGED_STATUS_RESEND_SECONDS: usize = 30;
/// For this long after its status summary has changed, a node resends the summary to its peers more often, in case
/// gossip has lost it. The period is long enough for two resends.
const CHANGED_STATUS_RESEND_DURATION: Duration = Duration::from_secs(2 * CHANGED_STATUS_RESEND_SECONDS as u64);
/// The interval in seconds at which this node resends a status summary that has not changed recently, in case all
/// earlier messages with that summary were lost.
const UNCHANGED_STATUS_RESEND_SECONDS: usize = 600;
/// The interval in seconds at which this node sends each peer the list of the packages that this node's clients request
/// most.
const POPULARITY_REPORT_SECONDS: usize = 60;
/// The smallest change in load or free space, both on a scale of 0 to 255, that makes this node publish a new status
/// summary.
const PUBLISHED_LOAD_CHANGE_MIN: u8 = 16;
/// This node publishes a new status summary if its cache size has changed by more than the last published size divided
/// by this number.
const PUBLISHED_SIZE_CHANGE_DIVISOR: u64 = 64;

impl Cluster {
    /// Records that `key` was added to or removed from the cache.
    pub(super) fn record_cache_change(&mut self, key: Key, added: bool) {
        if self.inventory.record_change(key.short_hash(), added) {
            self.schedule_cache_status_update();
        }
    }

    pub(super) fn update_load_and_cache_usage(&mut self, load: u8, free_space: u8, bytes: u64) {
        let has_changed = |before: u8, now: u8| before.abs_diff(now) >= PUBLISHED_LOAD_CHANGE_MIN;
        // Always publish a new status summary when the cache becomes full or stops being full. Small load changes are
        // not published, because on an idle node the gossip traffic itself causes such changes.
        let fullness_changed = (self.own_status.free_space == 0) != (free_space == 0);
        // The cache size is only displayed to users, so it can lag a little.
        let size_changed =
            self.own_status.bytes.abs_diff(bytes) > self.own_status.bytes / PUBLISHED_SIZE_CHANGE_DIVISOR;
        if has_changed(self.own_status.load, load)
            || has_changed(self.own_status.free_space, free_space)
            || fullness_changed
            || size_changed
        {
            self.own_status.load = load;
            self.own_status.free_space = free_space;
            self.own_status.bytes = bytes;
            self.schedule_cache_status_update();
        }
    }

    /// Schedules a new status summary, which tells the peers about this node's load, free space and cache contents.
    pub(super) fn schedule_status_update(&mut self) {
        self.status_due_at = Some(self.now);
    }

    /// Schedules a status summary after a change of the cache or the load. Every peer then requests the changed keys,
    /// so the messages of a crowd would grow with the square of its size. Followers in relay chains therefore collect
    /// their changes for a while. Their leaders have already announced the same files.
    fn schedule_cache_status_update(&mut self) {
        let peers = if self.chain_reporter.is_following(self.now) { self.membership.live_members().len() } else { 0 };
        let due_at = self.now + (FOLLOWER_STATUS_DELAY_PER_PEER * peers as u32).min(FOLLOWER_STATUS_DELAY_MAX);
        self.status_due_at = Some(self.status_due_at.map_or(due_at, |at| at.min(due_at)));
    }

    /// Publishes this node's status summary if an update is due, and forwards recent summaries to a few peers if a
    /// gossip round is due.
    pub(super) fn gossip_status_if_due(&mut self) {
        let now = self.now;
        if self.status_due_at.is_some_and(|at| at <= now) {
            let interval =
                if self.config.is_workstation { DIRECT_UPDATE_INTERVAL_MIN } else { STATUS_PUBLISH_INTERVAL_MIN };
            match self.status_sent_at + interval {
                next if next > now => self.status_due_at = Some(next),
                _ => {
                    self.update_own_status();
                    self.statuses.schedule_direct_update();
                }
            }
        }
        if self.statuses.deadline().is_some_and(|at| at <= now) {
            // Only servers gossip, because gossip is unreliable among peers that can be off without anybody noticing.
            self.statuses.gossip_if_due(now, &self.probed_peers(), &mut self.random, &mut self.out);
            if self.statuses.take_due_direct_update(now) {
                self.unprobed_peers().into_iter().for_each(|peer| self.send_own_status(peer));
            }
        }
    }

    /// Sends this node's updated status summary to every peer immediately, for changes that cannot wait for gossip.
    pub(super) fn broadcast_status(&mut self) {
        self.update_own_status();
        for peer in self.peers.handshaken_peers().collect::<Vec<_>>() {
            self.send_own_status(peer);
        }
    }

    /// Updates this node's status summary and queues the summary for gossip.
    fn update_own_status(&mut self) {
        self.status_due_at = None;
        self.status_sent_at = self.now;
        self.own_status.beat = self.own_status.beat.saturating_add(1);
        self.own_status.sequence = self.inventory.last_change_number();
        self.own_status.count = self.inventory.key_count();
        self.statuses.record_if_newer(self.now, self.own_status, self.membership.live_members().len());
    }

    /// Sends this node's status summary directly and reliably to `peer`, which is faster than gossip.
    pub(super) fn send_own_status(&mut self, peer: NodeId) {
        self.out.send_on_stream(peer, Message::StatusSummaries(VecWithAppendedFields::truncated([self.own_status])));
    }

    /// Records a status summary that the peer `from` has sent. The summary can be about that peer, this node or a third
    /// node.
    pub(super) fn handle_status_summary(&mut self, from: NodeId, status: NodeStatusSummary) {
        let now = self.now;
        if status.node == from {
            self.peers.record_status_received(from);
        }
        if status.node == self.own {
            self.handle_status_about_self(status);
            return;
        }
        // Ignore a status summary that a peer relays for a node that is not a live member of the site, so that a peer
        // cannot fill this node's memory. Also ignore a summary with a higher incarnation (run number) than this node
        // knows for that member.
        let incarnation = self.membership.live_members().get(&status.node).map(|identity| identity.incarnation);
        let is_plausible = incarnation.map_or(status.node == from, |incarnation| status.epoch <= incarnation);
        if !is_plausible || !self.statuses.record_if_newer(now, status, self.membership.live_members().len()) {
            return;
        }
        if !self.membership.probes(status.node) {
            self.statuses.cancel_gossip(status.node);
        }
        self.replicas.record_peer_inventory_state(
            now,
            status.node,
            (status.epoch, status.sequence, status.count),
            &mut self.random,
        );
        self.schedule_inventory_requests();
        let is_working = self.working_nodes.binary_search(&status.node).is_ok();
        if is_working == status.draining {
            self.update_lease_coordinators(status.node);
        }
    }

    /// Handles a status summary that a peer has sent about this node. The received summary can appear newer than this
    /// node's own summary, because it is from an earlier run or is forged. This node then publishes a still newer
    /// summary to override it.
    fn handle_status_about_self(&mut self, status: NodeStatusSummary) {
        if status.epoch > self.own_status.epoch {
            if status.epoch > self.membership.own_swim_identity().incarnation {
                return;
            }
            // Peers order this node's status summaries by their epoch, which is the incarnation (run number) in which
            // the node began to log its cache changes. A peer has a summary with a later epoch than the real one, which
            // never happens in a healthy site. Start a new epoch, so that peers accept this node's summaries again.
            self.inventory.restart_change_log(self.membership.own_swim_identity().incarnation);
            self.own_status.epoch = self.membership.own_swim_identity().incarnation;
        } else if status.epoch < self.own_status.epoch || status.beat <= self.own_status.beat {
            return;
        }
        self.own_status.beat = status.beat;
        self.schedule_status_update();
    }

    /// Handles a peer's response to a request for its list of cached keys (its inventory). The response has the recent
    /// changes to the list, one part of the list, or checksums of the list.
    pub(super) fn handle_inventory_response(&mut self, from: NodeId, message: Message) {
        let now = self.now;
        match message {
            Message::InventoryDelta(delta) => {
                self.replicas.handle_inventory_changes(now, from, delta, &mut self.inventory_violations)
            }
            Message::Page(page) => {
                self.replicas.handle_inventory_page(now, from, &page, &mut self.inventory_violations)
            }
            Message::Audit(checksums) => self.replicas.handle_page_checksums(now, from, &checksums, &mut self.random),
            _ => {}
        }
        while let Some(output) = self.inventory_violations.pop() {
            if let Output::Misbehaved { peer, why } = output {
                self.report_protocol_violation(peer, why);
            }
        }
        self.schedule_inventory_requests();
    }

    /// Returns whether this node needs a newer copy of the peer's inventory of cached keys.
    pub(super) fn lacks_inventory_of(&self, peer: NodeId) -> bool {
        self.reads_from(peer) && !self.replicas.is_up_to_date(peer)
    }

    /// Schedules a check of whether any peer's inventory of cached keys must be requested.
    pub(super) fn schedule_inventory_requests(&mut self) {
        self.inventory_check_at =
            self.inventory_check_at.min(self.now.max(self.inventory_checked_at + PEER_SCAN_BATCH_DELAY));
    }

    /// Requests updates of the peers' inventories of cached keys, from each peer for which a request is due.
    pub(super) fn request_peer_inventories(&mut self) {
        let now = self.now;
        let members = self.membership.live_members();
        let is_source = |peer| self.config.is_workstation || self.zones.is_workstation(peer) != Some(true);
        let connected = |peer| self.peers.has_sent_hello(peer) && members.contains_key(&peer) && is_source(peer);
        self.replicas.send_due_inventory_requests(now, connected, &mut self.out);
        self.inventory_checked_at = now;
        let next = self.replicas.deadline().unwrap_or(self.housekeeping_at);
        self.inventory_check_at = next.max(now + PEER_SCAN_INTERVAL_MIN);
    }

    /// Sends this node's status summary and its most requested packages to a rotating subset of the peers, in case
    /// gossip has lost an update.
    pub(super) fn resend_status_round_robin(&mut self) {
        let peers: Vec<NodeId> = self.peers.handshaken_peers().collect();
        let changed_recently = self.now.since(self.status_sent_at) <= CHANGED_STATUS_RESEND_DURATION;
        for peer in round_robin_peers(
            &peers,
            self.ticks,
            if changed_recently { CHANGED_STATUS_RESEND_SECONDS } else { UNCHANGED_STATUS_RESEND_SECONDS },
        ) {
            self.send(peer, Message::StatusSummaries(VecWithAppendedFields::truncated([self.own_status])));
        }
        let report = self.own_popularity_report();
        if report.objects.is_empty() && report.names.is_empty() {
            return;
        }
        for peer in round_robin_peers(&peers, self.ticks, POPULARITY_REPORT_SECONDS) {
            self.send(peer, Message::PopularityReport(report.clone()));
        }
    }

    fn own_popularity_report(&self) -> PopularityReport {
        let objects = self.replication.local_request_counters().most_requested(self.now, POPULARITY_REPORT_ENTRIES_MAX);
        let names = self.package_requests.most_requested(self.now, POPULARITY_REPORT_ENTRIES_MAX);
        PopularityReport {
            objects: BoundedVec::truncated(objects.into_iter().map(|(key, amount)| ObjectRequestCount { key, amount })),
            names: BoundedVec::truncated(
                names
                    .into_iter()
                    .map(|(name, amount)| PackageRequestCount { name: BoundedBytes::truncated(&name), amount }),
            ),
        }
    }

    pub(super) fn count_package_requests(&mut self, name: &str, amount: u32) {
        let bytes = name.as_bytes();
        self.package_requests.add(self.now, bytes[..bytes.len().min(PACKAGE_NAME_BYTES_MAX)].to_vec(), amount);
    }
}

/// Returns the subset of `peers` to send a periodic message to in the one-second housekeeping round number `tick`. Each
/// peer is chosen once in `period` rounds, which spreads the messages over time.
fn round_robin_peers(peers: &[NodeId], tick: u64, period: usize) -> Vec<NodeId> {
    let slot = (tick % period as u64) as usize;
    peers[peers.len() * slot / period..peers.len() * (slot + 1) / period].to_vec()
}
