//! Local copies of the peers' inventories, which are the sets of keys that the peers have cached. Each copy, called a
//! replica, is a fingerprint table that is updated by pulling changes from the peer that owns the inventory.
//!
//! A replica is only a hint; the owner's response to an object request is authoritative. At most one inventory request
//! is open per peer, and only a few in total. After a peer restarts, its old table stays in use until the new table is
//! complete.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use crate::fingerprints::{FingerprintTable, Page, TableDimensions};
use crate::identity::{Incarnation, NodeId};
use crate::message::{InventoryChecksums, InventoryDelta, InventoryPage, Message};
use crate::outbox::Outbox;
use crate::output::PeerFault;
use crate::random::Random;
use crate::schedule::TimerQueue;
use crate::time::Instant;

/// A request for a peer's inventory of cached keys is repeated if there is no response within this time.
const INVENTORY_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between two requests for the changes to one peer's list of cached keys, so that the changes of
/// a busy peer arrive in batches.
const INVENTORY_UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If a local copy of a peer's list of cached keys would exceed the memory limit, this node tries to fetch the list
/// again after this delay.
const OVERSIZED_INVENTORY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of peers from which this node requests their lists of cached keys at the same time.
const CONCURRENT_INVENTORY_REQUESTS_MAX: usize = 8;
/// The interval at which this node verifies its copy of a peer's inventory of cached keys, by comparing page checksums
/// with that peer.
const INVENTORY_VERIFICATION_INTERVAL: Duration = Duration::from_secs(600);

/// This node's copies of the peers' inventories, which tell which keys each peer has cached.
#[derive(Clone, Debug)]
pub(crate) struct InventoryReplicas {
    replicas: BTreeMap<NodeId, PeerInventoryCopy>,
    /// The memory limit for this node's copies of all peers' lists of cached keys together, in bytes.
    bytes_max: usize,
    /// When this node can next ask each peer for an update of its list of cached keys. The peer that has waited longest
    /// comes first.
    waiting: TimerQueue<NodeId>,
    /// For each peer, the unanswered request for its list of cached keys, and the deadline for the response.
    open_requests: BTreeMap<NodeId, (InventoryRequest, Instant)>,
    /// Whether a copy that is up to date is verified at regular intervals, which causes traffic with every peer.
    pub(crate) verifies_periodically: bool,
}

#[derive(Clone, Debug)]
struct PeerInventoryCopy {
    table: FingerprintTable,
    /// Identifies the peer's log of added and removed keys that `table` is based on. The peer starts a new log when it
    /// restarts. Zero if nothing has been copied yet.
    epoch: Incarnation,
    sequence: u64,
    /// The state of its inventory that the peer last reported: the ID (epoch) of its change log, the last sequence
    /// number and the number of keys.
    reported_state: (Incarnation, u64, u64),
    /// A new copy of the peer's inventory that is being fetched page by page. It replaces `table` when it is complete.
    new_copy: Option<IncompleteInventoryCopy>,
    /// The pages of `table` that must be fetched again, because their checksums differ from those that the peer
    /// reported.
    damaged: Vec<u16>,
    /// The pages of `table` that were fetched after change number `sequence`, each with the number of the last change
    /// that it already includes. Those changes must not be applied to the page again.
    repaired: BTreeMap<usize, u64>,
    not_before: Instant,
    verify_at: Instant,
}

#[derive(Clone, Debug)]
struct IncompleteInventoryCopy {
    table: FingerprintTable,
    epoch: Incarnation,
    next: u16,
    /// For each page, the sequence number of the peer's last inventory change at the time when the page was fetched.
    sequences: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InventoryRequest {
    Pull,
    Page(u16),
    Audit,
}

impl InventoryReplicas {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            replicas: BTreeMap::new(),
            bytes_max,
            waiting: TimerQueue::default(),
            open_requests: BTreeMap::new(),
            verifies_periodically: true,
        }
    }

    /// Records the state of a live peer's inventory from its newest status summary: the ID (epoch) of its change log,
    /// the last sequence number and the number of keys.
    pub(crate) fn record_peer_inventory_state(
        &mut self,
        now: Instant,
        peer: NodeId,
        reported_state: (Incarnation, u64, u64),
        random: &mut Random,
    ) {
        let verify_at = now + random.jitter(INVENTORY_VERIFICATION_INTERVAL);
        let replica = self.replicas.entry(peer).or_insert_with(|| PeerInventoryCopy::new(now, verify_at));
        // A peer that has restarted with an empty cache has no new table that could replace the old one.
        let (epoch, sequence, _) = reported_state;
        if sequence == 0 && epoch != replica.epoch {
            *replica = PeerInventoryCopy::new(now, verify_at);
            self.open_requests.remove(&peer);
        }
        replica.reported_state = reported_state;
        self.reschedule_next_request(peer);
    }

    /// Drops this node's copy of a peer's inventory, because the peer has left the site.
    pub(crate) fn remove_peer(&mut self, peer: NodeId) {
        self.replicas.remove(&peer);
        self.open_requests.remove(&peer);
        self.reschedule_next_request(peer);
    }

    /// Resumes the requests for a peer's list of cached keys, because the peer has become reachable.
    pub(crate) fn resume_inventory_requests(&mut self, peer: NodeId) {
        self.reschedule_next_request(peer);
    }

    /// Abandons the unanswered request for a peer's list of cached keys, because the connection to the peer was lost.
    pub(crate) fn abandon_inventory_request(&mut self, peer: NodeId) {
        self.open_requests.remove(&peer);
        self.reschedule_next_request(peer);
    }

    /// Returns whether `peer` probably has the key with this hash.
    pub(crate) fn peer_probably_has_key(&self, peer: NodeId, short_hash: u64) -> bool {
        self.replicas.get(&peer).is_some_and(|replica| replica.table.contains(short_hash))
    }

    /// Returns the peers that probably have the key with this hash, ordered by ID.
    pub(crate) fn peers_probably_with_key(&self, short_hash: u64) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().filter(move |(_, replica)| replica.table.contains(short_hash)).map(|(peer, _)| *peer)
    }

    /// Returns whether this node's copy of the list of keys that `peer` has cached includes every change that the peer
    /// has announced.
    pub(crate) fn is_up_to_date(&self, peer: NodeId) -> bool {
        self.replicas.get(&peer).is_some_and(|replica| replica.next_inventory_request().is_none())
    }

    /// Returns the memory used by this node's copies of all peers' lists of cached keys, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.replicas
            .values()
            .map(|replica| {
                replica.table.size_bytes() + replica.new_copy.as_ref().map_or(0, |new_copy| new_copy.table.size_bytes())
            })
            .sum()
    }

    /// Sends the due requests for the peers' lists of cached keys, up to the concurrency limit. A disconnected peer is
    /// skipped until the caller reports that the peer is reachable again.
    pub(crate) fn send_due_inventory_requests(
        &mut self,
        now: Instant,
        connected: impl Fn(NodeId) -> bool,
        out: &mut Outbox,
    ) {
        let timed_out = self.open_requests.iter().filter(|(_, (_, until))| *until <= now).map(|(peer, _)| *peer);
        for peer in timed_out.collect::<Vec<_>>() {
            self.open_requests.remove(&peer);
            self.reschedule_next_request(peer);
        }
        while self.open_requests.len() < CONCURRENT_INVENTORY_REQUESTS_MAX
            && let Some(peer) = self.waiting.pop_due(now)
        {
            if connected(peer) {
                self.send_inventory_request(now, peer, out);
            }
        }
    }

    fn send_inventory_request(&mut self, now: Instant, peer: NodeId, out: &mut Outbox) {
        let needed_bytes = self.replicas.get(&peer).and_then(PeerInventoryCopy::full_copy_size_estimate);
        let fits = needed_bytes.is_none_or(|bytes| bytes <= self.bytes_max.saturating_sub(self.size_bytes()));
        let Some(replica) = self.replicas.get_mut(&peer) else {
            return;
        };
        if !fits {
            // Do not fetch this peer's list of cached keys now, because it would exceed the memory limit. Without the
            // list, this node does not choose the peer as a source, although another node can still direct it to the
            // peer. The peer can also still grant download leases.
            replica.not_before = now + OVERSIZED_INVENTORY_RETRY_DELAY;
        } else if let Some(request) = replica.due_inventory_request(now) {
            out.send(peer, replica.prepare_inventory_request(request));
            self.open_requests.insert(peer, (request, now + INVENTORY_REQUEST_TIMEOUT));
        }
        self.reschedule_next_request(peer);
    }

    /// Returns when the next request for a peer's list of cached keys is due, or an unanswered request times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let can_request = self.open_requests.len() < CONCURRENT_INVENTORY_REQUESTS_MAX;
        let waiting = if can_request { self.waiting.next_due_time() } else { None };
        self.open_requests.values().map(|(_, until)| *until).chain(waiting).min()
    }

    /// Recomputes when this node must next ask `peer` for an update of its list of cached keys.
    fn reschedule_next_request(&mut self, peer: NodeId) {
        let replica = if self.open_requests.contains_key(&peer) { None } else { self.replicas.get(&peer) };
        let replica =
            replica.filter(|replica| self.verifies_periodically || replica.next_inventory_request().is_some());
        self.waiting.set(peer, replica.and_then(PeerInventoryCopy::next_request_at));
    }

    /// Applies a list of inventory changes that a peer sent in response to `Message::InventoryRequest`.
    pub(crate) fn handle_inventory_changes(
        &mut self,
        now: Instant,
        peer: NodeId,
        delta: InventoryDelta,
        out: &mut Outbox,
    ) {
        self.handle_inventory_response(now, peer, InventoryRequest::Pull, |replica| {
            if !replica.apply_inventory_delta(&delta) {
                out.report_misbehaviour(peer, PeerFault::Inventory);
            }
        });
    }

    /// Stores one part (page) of a peer's list of cached keys, which the peer sent in response to
    /// `Message::PageRequest`.
    pub(crate) fn handle_inventory_page(
        &mut self,
        now: Instant,
        peer: NodeId,
        response: &InventoryPage,
        out: &mut Outbox,
    ) {
        self.handle_inventory_response(now, peer, InventoryRequest::Page(response.index), |replica| {
            replica.not_before = now;
            let dimensions = TableDimensions::from(response.shape);
            match Page::from_wire_fields(dimensions, &response.counts, &response.remainders, response.sum) {
                Some(page) if dimensions.is_valid() => replica.apply_page(dimensions, response, page),
                _ => out.report_misbehaviour(peer, PeerFault::Inventory),
            }
        });
    }

    /// Compares the page checksums that a peer sent with this node's copy of the peer's inventory. Pages whose
    /// checksums differ are fetched again.
    pub(crate) fn handle_page_checksums(
        &mut self,
        now: Instant,
        peer: NodeId,
        checksums: &InventoryChecksums,
        random: &mut Random,
    ) {
        self.handle_inventory_response(now, peer, InventoryRequest::Audit, |replica| {
            replica.verify_at = now + random.jitter(INVENTORY_VERIFICATION_INTERVAL);
            replica.mark_mismatched_pages(checksums);
        });
    }

    /// Calls `apply` on this node's copy of the peer's inventory, if `request` is the request that is waiting for this
    /// peer's response. Unsolicited responses are ignored.
    fn handle_inventory_response(
        &mut self,
        now: Instant,
        peer: NodeId,
        request: InventoryRequest,
        apply: impl FnOnce(&mut PeerInventoryCopy),
    ) {
        let expected = self.open_requests.get(&peer).is_some_and(|(sent, _)| *sent == request);
        if !expected {
            return;
        }
        let Some(replica) = self.replicas.get_mut(&peer) else {
            return;
        };
        self.open_requests.remove(&peer);
        replica.not_before = now + INVENTORY_UPDATE_INTERVAL_MIN;
        apply(replica);
        self.reschedule_next_request(peer);
    }
}

impl PeerInventoryCopy {
    fn new(now: Instant, verify_at: Instant) -> Self {
        Self {
            table: FingerprintTable::new(TableDimensions::for_key_count(0)),
            epoch: Incarnation::default(),
            sequence: 0,
            reported_state: (Incarnation::default(), 0, 0),
            new_copy: None,
            damaged: Vec::new(),
            repaired: BTreeMap::new(),
            not_before: now,
            verify_at,
        }
    }

    /// Returns the next request that is needed to bring this copy of a peer's inventory up to date, if any.
    fn next_inventory_request(&self) -> Option<InventoryRequest> {
        let (epoch, sequence, _) = self.reported_state;
        if let Some(new_copy) = &self.new_copy {
            Some(InventoryRequest::Page(new_copy.next))
        } else if epoch != self.epoch || self.table.is_overfull() {
            // If the peer has never logged a cached key, its list is empty and does not need to be fetched.
            (sequence > 0).then_some(InventoryRequest::Page(0))
        } else if sequence > self.sequence {
            Some(InventoryRequest::Pull)
        } else {
            self.damaged.first().map(|page| InventoryRequest::Page(*page))
        }
    }

    /// Returns when this copy of a peer's list of cached keys must next be updated or verified, or `None` if there is
    /// nothing to fetch or verify.
    fn next_request_at(&self) -> Option<Instant> {
        let verification_time = || (self.epoch == self.reported_state.0).then_some(self.verify_at);
        self.next_inventory_request().map(|_| self.not_before).or_else(verification_time)
    }

    /// Returns the request that must be sent now to update or verify this copy of a peer's list of cached keys, if any.
    fn due_inventory_request(&self, now: Instant) -> Option<InventoryRequest> {
        self.next_request_at()
            .filter(|due| *due <= now)
            .map(|_| self.next_inventory_request().unwrap_or(InventoryRequest::Audit))
    }

    /// Returns the number of keys for which a new table is sized. The copy can be newer than the peer's last status
    /// summary, and a table for the reported number would then be overfull again at once.
    fn expected_key_count(&self) -> u64 {
        let (epoch, _, count) = self.reported_state;
        if epoch == self.epoch { count.max(self.table.len() as u64) } else { count }
    }

    /// If the next request starts to copy the peer's whole inventory into a new table, returns the estimated size of
    /// that table in bytes.
    fn full_copy_size_estimate(&self) -> Option<usize> {
        let epoch = self.reported_state.0;
        let count = self.expected_key_count();
        let is_repair = self.epoch == epoch && !self.table.is_overfull();
        let starts_full_copy = self.new_copy.is_none() && !is_repair && self.next_inventory_request().is_some();
        starts_full_copy.then(|| usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(3))
    }

    /// Builds the message that requests data about a peer's list of cached keys. If the request starts to fetch the
    /// whole list, also allocates the new table for it.
    fn prepare_inventory_request(&mut self, request: InventoryRequest) -> Message {
        if self.full_copy_size_estimate().is_some() {
            let epoch = self.reported_state.0;
            let count = self.expected_key_count();
            let dimensions = TableDimensions::for_key_count(count);
            let sequences = vec![0; dimensions.page_count()];
            self.new_copy =
                Some(IncompleteInventoryCopy { table: FingerprintTable::new(dimensions), epoch, next: 0, sequences });
        }
        match request {
            InventoryRequest::Pull => Message::InventoryRequest(self.epoch, self.sequence),
            InventoryRequest::Page(index) => {
                let dimensions =
                    self.new_copy.as_ref().map_or(self.table.dimensions(), |new_copy| new_copy.table.dimensions());
                Message::PageRequest(dimensions.into(), index)
            }
            InventoryRequest::Audit => Message::AuditRequest(self.table.dimensions().page_bits),
        }
    }

    /// Applies the inventory changes that the peer sent. Returns false if the changes contradict this node's copy of
    /// the inventory. The whole inventory is then fetched again.
    fn apply_inventory_delta(&mut self, delta: &InventoryDelta) -> bool {
        if delta.epoch != self.epoch || delta.after != self.sequence {
            self.update_peer_log_position(delta.epoch, delta.last);
        } else if delta.changes.is_empty() && delta.last != self.sequence {
            // The peer's change log no longer has the changes that this node needs. Resetting `epoch` causes the whole
            // inventory to be fetched again.
            self.update_peer_log_position(delta.epoch, delta.last);
            self.epoch = Incarnation::default();
        } else if !self.apply_changes(delta) {
            self.epoch = Incarnation::default();
            return false;
        }
        true
    }

    /// Marks each page whose checksum differs from the peer's checksum as damaged, so that the page is fetched again.
    fn mark_mismatched_pages(&mut self, checksums: &InventoryChecksums) {
        let comparable = checksums.epoch == self.epoch
            && checksums.sequence == self.sequence
            && checksums.sums.len() == self.table.dimensions().page_count();
        if comparable {
            let differs =
                |(index, sum): (usize, &u64)| (self.table.page_checksum(index) != *sum).then_some(index as u16);
            self.damaged = checksums.sums.iter().enumerate().filter_map(differs).collect();
        }
    }

    /// Records how far a peer's log of added and removed keys has advanced, as shown by one of the peer's responses.
    /// The record changes only if the peer has started a new log (`epoch`) or `last` is a later sequence number.
    fn update_peer_log_position(&mut self, epoch: Incarnation, last: u64) {
        if epoch != self.reported_state.0 || last > self.reported_state.1 {
            self.reported_state = (epoch, last, self.reported_state.2);
        }
    }

    /// Applies consecutive inventory changes to the table. Returns false if the changes contradict the table, which
    /// means that the peer or this node's table is faulty.
    fn apply_changes(&mut self, delta: &InventoryDelta) -> bool {
        let mut is_consistent = true;
        for change in delta.changes.iter() {
            let Some(sequence) = self.sequence.checked_add(1) else { return false };
            self.sequence = sequence;
            let hash = change.hash();
            let included = self
                .repaired
                .get(&self.table.dimensions().page_index_for_hash(hash))
                .is_some_and(|sequence| self.sequence <= *sequence);
            if !included {
                is_consistent &= if change.added { self.table.insert(hash) } else { self.table.remove(hash) };
            }
        }
        let sequence = self.sequence;
        self.repaired.retain(|_, included| *included > sequence);
        self.update_peer_log_position(delta.epoch, delta.last);
        is_consistent
    }

    fn apply_page(&mut self, dimensions: TableDimensions, response: &InventoryPage, page: Page) {
        let index = usize::from(response.index);
        let Some(mut new_copy) = self.new_copy.take() else {
            if response.epoch == self.epoch
                && dimensions == self.table.dimensions()
                && self.table.replace_page(index, page)
            {
                self.damaged.retain(|damaged| *damaged != response.index);
                self.repaired.insert(index, response.sequence);
                self.update_peer_log_position(response.epoch, response.sequence);
            }
            return;
        };
        if response.epoch != new_copy.epoch || dimensions != new_copy.table.dimensions() {
            // The peer restarted while its inventory was being copied. Start again with its new inventory.
            self.update_peer_log_position(response.epoch, response.sequence);
            return;
        }
        new_copy.table.replace_page(index, page);
        new_copy.sequences[index] = response.sequence;
        new_copy.next += 1;
        if usize::from(new_copy.next) < dimensions.page_count() {
            self.new_copy = Some(new_copy);
        } else {
            self.install_completed_copy(new_copy);
        }
    }

    /// Replaces the copy of the peer's inventory with the new table `new_copy`, whose pages have all arrived. The pages
    /// were fetched at different times, so changes are next requested from the sequence number of the oldest page.
    /// `repaired` records the newer pages, so that no change is applied to them twice.
    fn install_completed_copy(&mut self, new_copy: IncompleteInventoryCopy) {
        let oldest = new_copy.sequences.iter().copied().min().unwrap_or(0);
        self.repaired =
            new_copy.sequences.iter().copied().enumerate().filter(|(_, sequence)| *sequence > oldest).collect();
        self.table = new_copy.table;
        self.epoch = new_copy.epoch;
        self.sequence = oldest;
        self.damaged.clear();
        let newest = new_copy.sequences.iter().copied().max().unwrap_or(0);
        self.update_peer_log_position(new_copy.epoch, newest);
    }
}

#[cfg(test)]
mod tests;
