//! Local copies of the peers' inventories. Each copy, called a replica, is a fingerprint table that is updated by
//! pulling changes from the peer that owns the inventory.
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

/// An inventory request is repeated if there is no response within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between requests for one peer's inventory changes, so that the changes of a busy peer arrive in
/// batches.
const PULL_INTERVAL: Duration = Duration::from_millis(100);
/// The retry delay for a table that did not fit within the memory limit.
const MEMORY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of concurrent inventory requests.
const OPEN_MAX: usize = 8;
/// The interval at which the page checksums of an inventory's replica are compared with those of the original.
const AUDIT_INTERVAL: Duration = Duration::from_secs(600);

/// The inventories of all peers.
#[derive(Clone, Debug)]
pub(crate) struct InventoryReplicas {
    replicas: BTreeMap<NodeId, Replica>,
    /// The memory limit for all tables together, in bytes.
    bytes_max: usize,
    /// When the next request can be sent to each peer. The peer that has waited longest comes first.
    waiting: Schedule<NodeId>,
    /// The open requests and their deadlines.
    open: BTreeMap<NodeId, (InventoryRequest, Instant)>,
}

#[derive(Clone, Debug)]
struct Replica {
    table: FingerprintTable,
    /// The epoch of the inventory that `table` copies, or zero if nothing has been copied yet.
    epoch: Incarnation,
    sequence: u64,
    /// The epoch, sequence number and key count that the owner last reported.
    head: (Incarnation, u64, u64),
    /// A table being filled page by page, to replace `table` when complete.
    fresh: Option<PendingTable>,
    /// The pages that must be fetched again because their checksums differ from the owner's.
    damaged: Vec<u16>,
    /// The pages that are newer than `sequence`, each with the sequence number of the last change that it already
    /// includes.
    repaired: BTreeMap<usize, u64>,
    not_before: Instant,
    audit_at: Instant,
}

#[derive(Clone, Debug)]
struct PendingTable {
    table: FingerprintTable,
    epoch: Incarnation,
    next: u16,
    /// The sequence number at which each page was fetched.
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

    /// Records the epoch, sequence number and key count from a live peer's newest `Head`.
    pub(crate) fn handle_announcement(
        &mut self,
        now: Instant,
        peer: NodeId,
        head: (Incarnation, u64, u64),
        random: &mut Random,
    ) {
        let audit_at = now + random.jitter(AUDIT_INTERVAL);
        self.replicas.entry(peer).or_insert_with(|| Replica::new(now, audit_at)).head = head;
        self.schedule(peer);
    }

    /// Drops the replica of a peer's inventory, because the peer is gone.
    pub(crate) fn remove_peer(&mut self, peer: NodeId) {
        self.replicas.remove(&peer);
        self.open.remove(&peer);
        self.schedule(peer);
    }

    /// Resumes inventory requests to a peer that has become reachable.
    pub(crate) fn reachable(&mut self, peer: NodeId) {
        self.schedule(peer);
    }

    /// Abandons the open request to a peer whose connection was lost.
    pub(crate) fn disconnected(&mut self, peer: NodeId) {
        self.open.remove(&peer);
        self.schedule(peer);
    }

    /// Returns whether `peer` probably has the key with this hash.
    pub(crate) fn holds(&self, peer: NodeId, short: u64) -> bool {
        self.replicas.get(&peer).is_some_and(|mirror| mirror.table.contains(short))
    }

    /// Returns the peers that probably have the key with this hash, ordered by ID.
    pub(crate) fn holders(&self, short: u64) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().filter(move |(_, mirror)| mirror.table.contains(short)).map(|(peer, _)| *peer)
    }

    /// Returns whether the replica of the inventory of `peer` is up to date with that peer's newest `Head`.
    pub(crate) fn is_current(&self, peer: NodeId) -> bool {
        self.replicas.get(&peer).is_some_and(|mirror| mirror.next_request().is_none())
    }

    /// Returns the memory used by all tables, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.replicas
            .values()
            .map(|mirror| mirror.table.size_bytes() + mirror.fresh.as_ref().map_or(0, |fresh| fresh.table.size_bytes()))
            .sum()
    }

    /// Sends the requests that are due, up to the concurrency limit. A disconnected peer is skipped until
    /// [`Self::reachable`] is called for it.
    pub(crate) fn send_requests(&mut self, now: Instant, connected: impl Fn(NodeId) -> bool, out: &mut Outbox) {
        let late = self.open.iter().filter(|(_, (_, until))| *until <= now).map(|(peer, _)| *peer);
        for peer in late.collect::<Vec<_>>() {
            self.open.remove(&peer);
            self.schedule(peer);
        }
        while self.open.len() < OPEN_MAX
            && let Some(peer) = self.waiting.pop(now)
        {
            if connected(peer) {
                self.send_request(now, peer, out);
            }
        }
    }

    fn send_request(&mut self, now: Instant, peer: NodeId, out: &mut Outbox) {
        let needs = self.replicas.get(&peer).and_then(Replica::bytes_needed);
        let fits = needs.is_none_or(|bytes| bytes <= self.bytes_max.saturating_sub(self.size_bytes()));
        let Some(mirror) = self.replicas.get_mut(&peer) else {
            return;
        };
        if !fits {
            // Skip a table that would exceed the memory limit. The peer is then used only as a coordinator or as a
            // source that a coordinator assigns.
            mirror.not_before = now + MEMORY_RETRY_DELAY;
        } else if let Some(request) = mirror.due_request(now) {
            out.send(peer, mirror.begin_request(request));
            self.open.insert(peer, (request, now + REQUEST_TIMEOUT));
        }
        self.schedule(peer);
    }

    /// Returns when the next request is due or an open request times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let waiting = self.waiting.next().filter(|_| self.open.len() < OPEN_MAX);
        self.open.values().map(|(_, until)| *until).chain(waiting).min()
    }

    /// Recomputes when the next request to `peer` is due.
    fn schedule(&mut self, peer: NodeId) {
        let mirror = self.replicas.get(&peer).filter(|_| !self.open.contains_key(&peer));
        self.waiting.set(peer, mirror.and_then(Replica::due_at));
    }

    /// Handles the response to `Message::Pull`.
    pub(crate) fn handle_delta(&mut self, now: Instant, peer: NodeId, delta: Delta, out: &mut Outbox) {
        self.handle_response(now, peer, InventoryRequest::Pull, |mirror| {
            if !mirror.apply_delta_response(&delta) {
                out.misbehaved(peer, PeerFault::Inventory);
            }
        });
    }

    /// Handles the response to `Message::PageRequest`.
    pub(crate) fn handle_page(&mut self, now: Instant, peer: NodeId, response: &PageResponse, out: &mut Outbox) {
        self.handle_response(now, peer, InventoryRequest::Page(response.index), |mirror| {
            mirror.not_before = now;
            let geometry = Geometry::from(response.shape);
            match Page::from_parts(geometry, &response.counts, &response.remainders, response.sum) {
                Some(page) if geometry.is_valid() => mirror.apply_page(geometry, response, page),
                _ => out.misbehaved(peer, PeerFault::Inventory),
            }
        });
    }

    /// Handles the response to `Message::AuditRequest`. Pages whose checksums differ are fetched again.
    pub(crate) fn handle_audit(&mut self, now: Instant, peer: NodeId, audit: &Audit, random: &mut Random) {
        self.handle_response(now, peer, InventoryRequest::Audit, |mirror| {
            mirror.audit_at = now + random.jitter(AUDIT_INTERVAL);
            mirror.apply_audit(audit);
        });
    }

    /// Calls `take` on the replica of the peer's inventory if the response matches the open request. Unsolicited
    /// responses are ignored.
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
        mirror.not_before = now + PULL_INTERVAL;
        take(mirror);
        self.schedule(peer);
    }
}

impl Replica {
    fn new(now: Instant, audit_at: Instant) -> Self {
        Self {
            table: FingerprintTable::new(Geometry::for_count(0)),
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

    /// Returns the next request needed to bring the replica up to date, if any.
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

    /// Returns when the next request is due, or `None` if there is nothing to fetch or audit.
    fn due_at(&self) -> Option<Instant> {
        let audit = || (self.epoch == self.head.0).then_some(self.audit_at);
        self.next_request().map(|_| self.not_before).or_else(audit)
    }

    /// Returns the request that is due now, if any.
    fn due_request(&self, now: Instant) -> Option<InventoryRequest> {
        self.due_at().filter(|due| *due <= now).map(|_| self.next_request().unwrap_or(InventoryRequest::Audit))
    }

    /// Returns the estimated size of a new table in bytes, if the next request starts one.
    fn bytes_needed(&self) -> Option<usize> {
        let (epoch, _, count) = self.head;
        let repairs = self.epoch == epoch && !self.table.is_overfull();
        let begins = self.fresh.is_none() && !repairs && self.next_request().is_some();
        begins.then(|| usize::try_from(count).unwrap_or(usize::MAX).saturating_mul(3))
    }

    /// Builds the message for a request, and allocates a new table if the request starts one.
    fn begin_request(&mut self, request: InventoryRequest) -> Message {
        if self.bytes_needed().is_some() {
            let (epoch, _, count) = self.head;
            let geometry = Geometry::for_count(count);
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

    /// Applies a delta. Returns false if the delta contradicts the table. The table is then fetched again from scratch.
    fn apply_delta_response(&mut self, delta: &Delta) -> bool {
        if delta.epoch != self.epoch || delta.after != self.sequence {
            self.behind(delta.epoch, delta.last);
        } else if delta.changes.is_empty() && delta.last != self.sequence {
            // The owner's log no longer reaches back this far. Resetting the epoch causes the whole table to be fetched
            // again.
            self.behind(delta.epoch, delta.last);
            self.epoch = Incarnation::default();
        } else if !self.apply(delta) {
            self.epoch = Incarnation::default();
            return false;
        }
        true
    }

    /// Marks the pages whose checksums differ from the owner's as damaged.
    fn apply_audit(&mut self, audit: &Audit) {
        let comparable = audit.epoch == self.epoch
            && audit.sequence == self.sequence
            && audit.sums.len() == self.table.geometry().page_count();
        if comparable {
            let differs =
                |(index, sum): (usize, &u64)| (self.table.page_checksum(index) != *sum).then_some(index as u16);
            self.damaged = audit.sums.iter().enumerate().filter_map(differs).collect();
        }
    }

    /// Updates `head` if a response shows that the owner has a different epoch or a later sequence number.
    fn behind(&mut self, epoch: Incarnation, last: u64) {
        if epoch != self.head.0 || last > self.head.1 {
            self.head = (epoch, last, self.head.2);
        }
    }

    /// Applies consecutive changes. Returns false if they contradict the table, which means that the owner or the table
    /// is faulty.
    fn apply(&mut self, delta: &Delta) -> bool {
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
        self.behind(delta.epoch, delta.last);
        sound
    }

    fn apply_page(&mut self, geometry: Geometry, response: &PageResponse, page: Page) {
        let index = usize::from(response.index);
        let Some(mut fresh) = self.fresh.take() else {
            if response.epoch == self.epoch && geometry == self.table.geometry() && self.table.replace(index, page) {
                self.damaged.retain(|damaged| *damaged != response.index);
                self.repaired.insert(index, response.sequence);
                self.behind(response.epoch, response.sequence);
            }
            return;
        };
        if response.epoch != fresh.epoch || geometry != fresh.table.geometry() {
            // The owner has restarted during the transfer. Start again with its new epoch.
            self.behind(response.epoch, response.sequence);
            return;
        }
        fresh.table.replace(index, page);
        fresh.sequences[index] = response.sequence;
        fresh.next += 1;
        if usize::from(fresh.next) < geometry.page_count() {
            self.fresh = Some(fresh);
        } else {
            self.complete(fresh);
        }
    }

    /// Replaces the current table with `fresh`, whose pages have all arrived. The replica takes the sequence number of
    /// the oldest page, and `repaired` records the pages that are newer.
    fn complete(&mut self, fresh: PendingTable) {
        let oldest = fresh.sequences.iter().copied().min().unwrap_or(0);
        self.repaired =
            fresh.sequences.iter().copied().enumerate().filter(|(_, sequence)| *sequence > oldest).collect();
        self.table = fresh.table;
        self.epoch = fresh.epoch;
        self.sequence = oldest;
        self.damaged.clear();
        let newest = fresh.sequences.iter().copied().max().unwrap_or(0);
        self.behind(fresh.epoch, newest);
    }
}

#[cfg(test)]
mod tests;
