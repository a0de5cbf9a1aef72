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

use crate::fingerprints::{FingerprintTable, Geometry, Page};
use crate::identity::{Incarnation, NodeId};
use crate::message::{Audit, Delta, Message, PageResponse};
use crate::outbox::Outbox;
use crate::output::PeerFault;
use crate::random::Random;
use crate::schedule::Schedule;
use crate::time::Instant;

/// A request for a peer's inventory of cached keys is repeated if there is no response within this time.
const INVENTORY_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between requests for one peer's inventory changes, so that the changes of a busy peer arrive in
/// batches.
const CHANGE_REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If the copy of a peer's inventory would exceed the memory limit, copying is tried again after this delay.
const MEMORY_LIMIT_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of peers from which this node requests inventory data at the same time.
const CONCURRENT_INVENTORY_REQUESTS_MAX: usize = 8;
/// The interval at which this node verifies its copy of a peer's inventory of cached keys, by comparing page checksums
/// with that peer.
const CHECKSUM_COMPARISON_INTERVAL: Duration = Duration::from_secs(600);

/// This node's copies of the peers' inventories, which tell which keys each peer has cached.
#[derive(Clone, Debug)]
pub(crate) struct InventoryReplicas {
    replicas: BTreeMap<NodeId, Replica>,
    /// The memory limit for the copies of all peers' inventories together, in bytes.
    bytes_max: usize,
    /// When the next inventory request can be sent to each peer. The peer that has waited longest comes first.
    waiting: Schedule<NodeId>,
    /// The unanswered inventory request to each peer, and its deadline.
    open: BTreeMap<NodeId, (InventoryRequest, Instant)>,
}

#[derive(Clone, Debug)]
struct Replica {
    table: FingerprintTable,
    /// The ID (epoch) of the peer's inventory change log that `table` is based on, or zero if nothing has been copied
    /// yet.
    epoch: Incarnation,
    sequence: u64,
    /// The state of its inventory that the peer last reported: the ID (epoch) of its change log, the last sequence
    /// number and the number of keys.
    head: (Incarnation, u64, u64),
    /// A new copy of the peer's inventory that is being fetched page by page. It replaces `table` when it is complete.
    fresh: Option<PendingTable>,
    /// The pages of `table` that must be fetched again, because their checksums differ from those that the peer
    /// reported.
    damaged: Vec<u16>,
    /// The pages of `table` that were fetched after change number `sequence`, each with the number of the last change
    /// that it already includes. Those changes must not be applied to the page again.
    repaired: BTreeMap<usize, u64>,
    not_before: Instant,
    audit_at: Instant,
}

#[derive(Clone, Debug)]
struct PendingTable {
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
        Self { replicas: BTreeMap::new(), bytes_max, waiting: Schedule::default(), open: BTreeMap::new() }
    }

    /// Records the state of a live peer's inventory from its newest status summary: the ID (epoch) of its change log,
    /// the last sequence number and the number of keys.
    pub(crate) fn record_peer_inventory_state(
        &mut self,
        now: Instant,
        peer: NodeId,
        head: (Incarnation, u64, u64),
        random: &mut Random,
    ) {
        let audit_at = now + random.jitter(CHECKSUM_COMPARISON_INTERVAL);
        self.replicas.entry(peer).or_insert_with(|| Replica::new(now, audit_at)).head = head;
        self.reschedule_next_request(peer);
    }

    /// Drops this node's copy of a peer's inventory, because the peer has left the site.
    pub(crate) fn remove_peer(&mut self, peer: NodeId) {
        self.replicas.remove(&peer);
        self.open.remove(&peer);
        self.reschedule_next_request(peer);
    }

    /// Resumes inventory requests to a peer that has become reachable.
    pub(crate) fn resume_requests(&mut self, peer: NodeId) {
        self.reschedule_next_request(peer);
    }

    /// Abandons the unanswered inventory request to a peer whose connection was lost.
    pub(crate) fn abandon_request(&mut self, peer: NodeId) {
        self.open.remove(&peer);
        self.reschedule_next_request(peer);
    }

    /// Returns whether `peer` probably has the key with this hash.
    pub(crate) fn peer_has_hash(&self, peer: NodeId, short: u64) -> bool {
        self.replicas.get(&peer).is_some_and(|mirror| mirror.table.contains(short))
    }

    /// Returns the peers that probably have the key with this hash, ordered by ID.
    pub(crate) fn peers_with_hash(&self, short: u64) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().filter(move |(_, mirror)| mirror.table.contains(short)).map(|(peer, _)| *peer)
    }

    /// Returns whether this node's copy of the inventory of `peer` is up to date with that peer's newest status
    /// summary.
    pub(crate) fn is_up_to_date(&self, peer: NodeId) -> bool {
        self.replicas.get(&peer).is_some_and(|mirror| mirror.next_request().is_none())
    }

    /// Returns the memory used by the copies of all peers' inventories, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.replicas
            .values()
            .map(|mirror| mirror.table.size_bytes() + mirror.fresh.as_ref().map_or(0, |fresh| fresh.table.size_bytes()))
            .sum()
    }

    /// Sends the inventory requests that are due, up to the concurrency limit. A disconnected peer is skipped until
    /// requests to it are explicitly resumed.
    pub(crate) fn send_requests(&mut self, now: Instant, connected: impl Fn(NodeId) -> bool, out: &mut Outbox) {
        let late = self.open.iter().filter(|(_, (_, until))| *until <= now).map(|(peer, _)| *peer);
        for peer in late.collect::<Vec<_>>() {
            self.open.remove(&peer);
            self.reschedule_next_request(peer);
        }
        while self.open.len() < CONCURRENT_INVENTORY_REQUESTS_MAX
            && let Some(peer) = self.waiting.pop_due(now)
        {
            if connected(peer) {
                self.send_request(now, peer, out);
            }
        }
    }

    fn send_request(&mut self, now: Instant, peer: NodeId, out: &mut Outbox) {
        let needs = self.replicas.get(&peer).and_then(Replica::new_table_bytes);
        let fits = needs.is_none_or(|bytes| bytes <= self.bytes_max.saturating_sub(self.size_bytes()));
        let Some(mirror) = self.replicas.get_mut(&peer) else {
            return;
        };
        if !fits {
            // Do not copy this peer's inventory now, because the copy would exceed the memory limit. Without the copy,
            // this node reads from the peer only if the response to a download lease request says so. The peer can
            // still grant leases.
            mirror.not_before = now + MEMORY_LIMIT_RETRY_DELAY;
        } else if let Some(request) = mirror.due_request(now) {
            out.send(peer, mirror.begin_request(request));
            self.open.insert(peer, (request, now + INVENTORY_REQUEST_TIMEOUT));
        }
        self.reschedule_next_request(peer);
    }

    /// Returns when the next inventory request is due or an unanswered inventory request times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let waiting = self.waiting.next_due_time().filter(|_| self.open.len() < CONCURRENT_INVENTORY_REQUESTS_MAX);
        self.open.values().map(|(_, until)| *until).chain(waiting).min()
    }

    /// Recomputes when the next inventory request to `peer` is due.
    fn reschedule_next_request(&mut self, peer: NodeId) {
        let mirror = self.replicas.get(&peer).filter(|_| !self.open.contains_key(&peer));
        self.waiting.set(peer, mirror.and_then(Replica::next_request_at));
    }

    /// Applies a list of inventory changes that a peer sent in response to `Message::Pull`.
    pub(crate) fn handle_inventory_changes(&mut self, now: Instant, peer: NodeId, delta: Delta, out: &mut Outbox) {
        self.handle_response(now, peer, InventoryRequest::Pull, |mirror| {
            if !mirror.apply_delta_response(&delta) {
                out.report_misbehaviour(peer, PeerFault::Inventory);
            }
        });
    }

    /// Stores an inventory page that a peer sent in response to `Message::PageRequest`.
    pub(crate) fn handle_page(&mut self, now: Instant, peer: NodeId, response: &PageResponse, out: &mut Outbox) {
        self.handle_response(now, peer, InventoryRequest::Page(response.index), |mirror| {
            mirror.not_before = now;
            let geometry = Geometry::from(response.shape);
            match Page::from_parts(geometry, &response.counts, &response.remainders, response.sum) {
                Some(page) if geometry.is_valid() => mirror.apply_page(geometry, response, page),
                _ => out.report_misbehaviour(peer, PeerFault::Inventory),
            }
        });
    }

    /// Compares the page checksums that a peer sent with this node's copy of the peer's inventory. Pages whose
    /// checksums differ are fetched again.
    pub(crate) fn handle_page_checksums(&mut self, now: Instant, peer: NodeId, audit: &Audit, random: &mut Random) {
        self.handle_response(now, peer, InventoryRequest::Audit, |mirror| {
            mirror.audit_at = now + random.jitter(CHECKSUM_COMPARISON_INTERVAL);
            mirror.mark_damaged_pages(audit);
        });
    }

    /// Calls `take` on this node's copy of the peer's inventory, if `request` is the request that is waiting for this
    /// peer's response. Unsolicited responses are ignored.
    fn handle_response(
        &mut self,
        now: Instant,
        peer: NodeId,
        request: InventoryRequest,
        take: impl FnOnce(&mut Replica),
    ) {
        let expected = self.open.get(&peer).is_some_and(|(open, _)| *open == request);
        let Some(mirror) = self.replicas.get_mut(&peer).filter(|_| expected) else {
            return;
        };
        self.open.remove(&peer);
        mirror.not_before = now + CHANGE_REQUEST_INTERVAL_MIN;
        take(mirror);
        self.reschedule_next_request(peer);
    }
}

impl Replica {
    fn new(now: Instant, audit_at: Instant) -> Self {
        Self {
            table: FingerprintTable::new(Geometry::for_key_count(0)),
            epoch: Incarnation::default(),
            sequence: 0,
            head: (Incarnation::default(), 0, 0),
            fresh: None,
            damaged: Vec::new(),
            repaired: BTreeMap::new(),
            not_before: now,
            audit_at,
        }
    }

    /// Returns the next request that is needed to bring this copy of a peer's inventory up to date, if any.
    fn next_request(&self) -> Option<InventoryRequest> {
        let (epoch, sequence, _) = self.head;
        if let Some(fresh) = &self.fresh {
            Some(InventoryRequest::Page(fresh.next))
        } else if epoch != self.epoch || self.table.is_overfull() {
            // An empty inventory does not need to be fetched.
            (sequence > 0).then_some(InventoryRequest::Page(0))
        } else if sequence > self.sequence {
            Some(InventoryRequest::Pull)
        } else {
            self.damaged.first().map(|page| InventoryRequest::Page(*page))
        }
    }

    /// Returns when the next inventory request to the peer is due, or `None` if there is nothing to fetch or verify.
    fn next_request_at(&self) -> Option<Instant> {
        let audit = || (self.epoch == self.head.0).then_some(self.audit_at);
        self.next_request().map(|_| self.not_before).or_else(audit)
    }

    /// Returns the inventory request that must be sent to the peer now, if any.
    fn due_request(&self, now: Instant) -> Option<InventoryRequest> {
        self.next_request_at().filter(|due| *due <= now).map(|_| self.next_request().unwrap_or(InventoryRequest::Audit))
    }

    /// If the next request starts to copy the peer's whole inventory into a new table, returns the estimated size of
    /// that table in bytes.
    fn new_table_bytes(&self) -> Option<usize> {
        let (epoch, _, count) = self.head;
        let repairs = self.epoch == epoch && !self.table.is_overfull();
        let begins = self.fresh.is_none() && !repairs && self.next_request().is_some();
        begins.then(|| usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(3))
    }

    /// Builds the message for an inventory request. If the request starts to copy the peer's whole inventory, also
    /// allocates the new table.
    fn begin_request(&mut self, request: InventoryRequest) -> Message {
        if self.new_table_bytes().is_some() {
            let (epoch, _, count) = self.head;
            let geometry = Geometry::for_key_count(count);
            let sequences = vec![0; geometry.page_count()];
            self.fresh = Some(PendingTable { table: FingerprintTable::new(geometry), epoch, next: 0, sequences });
        }
        match request {
            InventoryRequest::Pull => Message::Pull(self.epoch, self.sequence),
            InventoryRequest::Page(index) => {
                let geometry = self.fresh.as_ref().map_or(self.table.geometry(), |fresh| fresh.table.geometry());
                Message::PageRequest(geometry.into(), index)
            }
            InventoryRequest::Audit => Message::AuditRequest(self.table.geometry().page_bits),
        }
    }

    /// Applies the inventory changes that the peer sent. Returns false if the changes contradict this node's copy of
    /// the inventory. The whole inventory is then fetched again.
    fn apply_delta_response(&mut self, delta: &Delta) -> bool {
        if delta.epoch != self.epoch || delta.after != self.sequence {
            self.update_reported_state(delta.epoch, delta.last);
        } else if delta.changes.is_empty() && delta.last != self.sequence {
            // The peer's change log no longer has the changes that this node needs. Resetting `epoch` causes the whole
            // inventory to be fetched again.
            self.update_reported_state(delta.epoch, delta.last);
            self.epoch = Incarnation::default();
        } else if !self.apply_changes(delta) {
            self.epoch = Incarnation::default();
            return false;
        }
        true
    }

    /// Marks each page whose checksum differs from the peer's checksum as damaged, so that the page is fetched again.
    fn mark_damaged_pages(&mut self, audit: &Audit) {
        let comparable = audit.epoch == self.epoch
            && audit.sequence == self.sequence
            && audit.sums.len() == self.table.geometry().page_count();
        if comparable {
            let differs =
                |(index, sum): (usize, &u64)| (self.table.page_checksum(index) != *sum).then_some(index as u16);
            self.damaged = audit.sums.iter().enumerate().filter_map(differs).collect();
        }
    }

    /// Updates the known state of the peer's inventory if a response shows a different change log (epoch) or a later
    /// sequence number.
    fn update_reported_state(&mut self, epoch: Incarnation, last: u64) {
        if epoch != self.head.0 || last > self.head.1 {
            self.head = (epoch, last, self.head.2);
        }
    }

    /// Applies consecutive inventory changes to the table. Returns false if the changes contradict the table, which
    /// means that the peer or this node's table is faulty.
    fn apply_changes(&mut self, delta: &Delta) -> bool {
        let mut sound = true;
        for change in delta.changes.iter() {
            self.sequence += 1;
            let hash = change.hash();
            let included = self
                .repaired
                .get(&self.table.geometry().page_of(hash))
                .is_some_and(|sequence| self.sequence <= *sequence);
            if !included {
                sound &= if change.added { self.table.insert(hash) } else { self.table.remove(hash) };
            }
        }
        let sequence = self.sequence;
        self.repaired.retain(|_, included| *included > sequence);
        self.update_reported_state(delta.epoch, delta.last);
        sound
    }

    fn apply_page(&mut self, geometry: Geometry, response: &PageResponse, page: Page) {
        let index = usize::from(response.index);
        let Some(mut fresh) = self.fresh.take() else {
            if response.epoch == self.epoch && geometry == self.table.geometry() && self.table.replace_page(index, page)
            {
                self.damaged.retain(|damaged| *damaged != response.index);
                self.repaired.insert(index, response.sequence);
                self.update_reported_state(response.epoch, response.sequence);
            }
            return;
        };
        if response.epoch != fresh.epoch || geometry != fresh.table.geometry() {
            // The peer restarted while its inventory was being copied. Start again with its new inventory.
            self.update_reported_state(response.epoch, response.sequence);
            return;
        }
        fresh.table.replace_page(index, page);
        fresh.sequences[index] = response.sequence;
        fresh.next += 1;
        if usize::from(fresh.next) < geometry.page_count() {
            self.fresh = Some(fresh);
        } else {
            self.install_new_table(fresh);
        }
    }

    /// Replaces the copy of the peer's inventory with the new table `fresh`, whose pages have all arrived. The pages
    /// were fetched at different times, so changes are next requested from the sequence number of the oldest page.
    /// `repaired` records the newer pages, so that no change is applied to them twice.
    fn install_new_table(&mut self, fresh: PendingTable) {
        let oldest = fresh.sequences.iter().copied().min().unwrap_or(0);
        self.repaired =
            fresh.sequences.iter().copied().enumerate().filter(|(_, sequence)| *sequence > oldest).collect();
        self.table = fresh.table;
        self.epoch = fresh.epoch;
        self.sequence = oldest;
        self.damaged.clear();
        let newest = fresh.sequences.iter().copied().max().unwrap_or(0);
        self.update_reported_state(fresh.epoch, newest);
    }
}

#[cfg(test)]
mod tests;
