//! Tests that a node's copy (replica) of a peer's inventory stays equal to the original, using the real protocol
//! messages.

use super::*;
use crate::inventory::Inventory;
use crate::random::scramble_bits;

const INVENTORY_OWNER: NodeId = NodeId([1; 16]);

struct InventoryAndPeerCopy {
    owner: Inventory,
    replicas: InventoryReplicas,
    now: Instant,
    random: Random,
    next: u64,
    /// The number of changes that are made to the original inventory between a request and its response, to exercise
    /// different interleavings.
    concurrent_changes: u64,
}

impl InventoryAndPeerCopy {
    fn new(seed: u64) -> Self {
        let owner = Inventory::new(Incarnation(5));
        Self {
            owner,
            replicas: InventoryReplicas::new(1 << 30),
            now: Instant::default(),
            random: Random::seeded(seed),
            next: 0,
            concurrent_changes: 0,
        }
    }

    fn add_and_remove_keys(&mut self, count: u64) {
        for _ in 0..count {
            self.next += 1;
            self.owner.record_change(scramble_bits(self.next), true);
            if self.next.is_multiple_of(5) {
                self.owner.record_change(scramble_bits(self.next / 2), false);
            }
        }
    }

    /// Responds to the replica's requests until it sends no more. Returns the number of requests sent.
    fn sync_replica(&mut self) -> usize {
        let reported_state = (self.owner.change_log_epoch(), self.owner.last_change_number(), self.owner.key_count());
        self.replicas.record_peer_inventory_state(self.now, INVENTORY_OWNER, reported_state, &mut self.random);
        for requests_sent in 0.. {
            self.now = self.now + Duration::from_millis(150);
            let mut out = Outbox::default();
            self.replicas.send_due_inventory_requests(self.now, |_| true, &mut out);
            let Some((_, request)) = out.take_messages().pop() else {
                return requests_sent;
            };
            let concurrent_changes = self.concurrent_changes;
            self.concurrent_changes /= 2;
            self.add_and_remove_keys(concurrent_changes);
            self.respond_to_inventory_request(request);
            assert!(requests_sent < 1000);
        }
        unreachable!()
    }

    fn respond_to_inventory_request(&mut self, request: Message) {
        let mut out = Outbox::default();
        match request {
            Message::InventoryRequest(epoch, after) => self.replicas.handle_inventory_changes(
                self.now,
                INVENTORY_OWNER,
                self.owner.changes_since(epoch, after),
                &mut out,
            ),
            Message::PageRequest(shape, index) => self.replicas.handle_inventory_page(
                self.now,
                INVENTORY_OWNER,
                &self.owner.build_page_for_peer(shape, index).unwrap(),
                &mut out,
            ),
            Message::AuditRequest(bits) => self.replicas.handle_page_checksums(
                self.now,
                INVENTORY_OWNER,
                &self.owner.page_checksums(bits).unwrap(),
                &mut self.random,
            ),
            other => panic!("{other:?}"),
        }
        assert!(out.pop().is_none(), "a correct owner was reported as faulty");
    }

    fn assert_replica_matches_original(&self) {
        let replica = &self.replicas.replicas[&INVENTORY_OWNER];
        assert_eq!(replica.sequence, self.owner.last_change_number());
        assert_eq!(replica.table.len() as u64, self.owner.key_count());
        let checksums = self.owner.page_checksums(replica.table.dimensions().page_bits).unwrap();
        assert!(checksums.sums.iter().enumerate().all(|(index, sum)| replica.table.page_checksum(index) == *sum));
    }
}

#[test]
fn inventory_replica_is_updated_when_the_original_changes() {
    let mut pair = InventoryAndPeerCopy::new(1);
    pair.add_and_remove_keys(10);
    pair.sync_replica();
    pair.assert_replica_matches_original();
    pair.add_and_remove_keys(30);
    assert_eq!(pair.sync_replica(), 1, "one pull");
    pair.assert_replica_matches_original();
}

#[test]
fn replica_older_than_the_change_log_is_fetched_again() {
    let mut pair = InventoryAndPeerCopy::new(2);
    pair.add_and_remove_keys(10);
    pair.sync_replica();
    pair.add_and_remove_keys(40_000);
    assert!(pair.sync_replica() > 20, "the table is fetched in pages");
    pair.assert_replica_matches_original();
}

#[test]
fn inventory_that_outgrows_its_reported_size_is_not_fetched_again_and_again() {
    let mut pair = InventoryAndPeerCopy::new(3);
    pair.add_and_remove_keys(10);
    pair.concurrent_changes = 200;
    assert!(pair.sync_replica() < 10);
    pair.assert_replica_matches_original();
}

#[test]
fn changes_between_pages_are_applied_once() {
    for seed in 0..20 {
        let mut pair = InventoryAndPeerCopy::new(seed);
        pair.add_and_remove_keys(5_000);
        pair.concurrent_changes = 400 + seed * 7;
        pair.sync_replica();
        pair.assert_replica_matches_original();
    }
}

#[test]
fn replica_is_fetched_again_after_its_owner_restarts() {
    let mut pair = InventoryAndPeerCopy::new(3);
    pair.add_and_remove_keys(3_000);
    pair.sync_replica();
    pair.owner = Inventory::new(Incarnation(6));
    pair.next = 0;
    pair.add_and_remove_keys(100);
    pair.sync_replica();
    pair.assert_replica_matches_original();
}

#[test]
fn checksum_comparison_finds_and_repairs_a_damaged_page() {
    let mut pair = InventoryAndPeerCopy::new(4);
    pair.add_and_remove_keys(5_000);
    pair.sync_replica();
    let replica = pair.replicas.replicas.get_mut(&INVENTORY_OWNER).unwrap();
    assert!(replica.table.remove(scramble_bits(4_999)));
    replica.verify_at = pair.now;
    pair.replicas.resume_inventory_requests(INVENTORY_OWNER);
    pair.concurrent_changes = 0;
    assert_eq!(pair.sync_replica(), 2, "an audit and a page");
    pair.assert_replica_matches_original();
}

#[test]
fn inventory_over_the_memory_limit_is_not_replicated() {
    let mut pair = InventoryAndPeerCopy::new(5);
    pair.replicas.bytes_max = 1000;
    pair.add_and_remove_keys(5_000);
    assert_eq!(pair.sync_replica(), 0);
    assert!(pair.replicas.size_bytes() < 1000);
    assert_eq!(pair.replicas.deadline(), Some(pair.now + OVERSIZED_INVENTORY_RETRY_DELAY), "the retry is delayed");
}

#[test]
fn no_inventory_request_is_scheduled_for_an_empty_or_disconnected_peer() {
    let mut pair = InventoryAndPeerCopy::new(7);
    assert_eq!(pair.sync_replica(), 0);
    assert_eq!(pair.replicas.deadline(), None, "an empty inventory needs no request");
    pair.add_and_remove_keys(10);
    pair.replicas.record_peer_inventory_state(pair.now, INVENTORY_OWNER, (Incarnation(5), 10, 10), &mut pair.random);
    pair.replicas.send_due_inventory_requests(pair.now, |_| false, &mut Outbox::default());
    assert_eq!(pair.replicas.deadline(), None, "the owner is not connected");
    pair.replicas.resume_inventory_requests(INVENTORY_OWNER);
    assert!(pair.sync_replica() > 0);
    pair.assert_replica_matches_original();
}

#[test]
fn change_after_the_highest_sequence_number_is_rejected() {
    let mut pair = InventoryAndPeerCopy::new(8);
    pair.add_and_remove_keys(1);
    pair.sync_replica();
    let delta = InventoryDelta { after: u64::MAX, ..pair.owner.changes_since(Incarnation(5), 0) };
    let replica = pair.replicas.replicas.get_mut(&INVENTORY_OWNER).unwrap();
    replica.sequence = u64::MAX;
    assert!(!replica.apply_inventory_delta(&delta));
}

#[test]
fn unsolicited_responses_are_ignored() {
    let mut pair = InventoryAndPeerCopy::new(6);
    pair.add_and_remove_keys(10);
    pair.sync_replica();
    pair.add_and_remove_keys(5);
    let delta = pair.owner.changes_since(Incarnation(5), 12);
    let mut out = Outbox::default();
    pair.replicas.handle_inventory_changes(pair.now, INVENTORY_OWNER, delta, &mut out);
    assert!(out.pop().is_none());
    pair.sync_replica();
    pair.assert_replica_matches_original();
}

#[test]
fn replica_is_emptied_when_its_owner_restarts_with_an_empty_cache() {
    let mut pair = InventoryAndPeerCopy::new(3);
    pair.add_and_remove_keys(1);
    pair.sync_replica();
    assert!(pair.replicas.peer_probably_has_key(INVENTORY_OWNER, scramble_bits(1)));
    pair.owner = Inventory::new(Incarnation(6));
    assert_eq!(pair.sync_replica(), 0);
    assert!(!pair.replicas.peer_probably_has_key(INVENTORY_OWNER, scramble_bits(1)));
}
