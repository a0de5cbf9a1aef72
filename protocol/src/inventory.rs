//! This node's inventory of cached keys, with a change log that peers can follow.
//!
//! Every change has a sequence number, and a peer requests the changes after the last change that it has received. If
//! the log no longer reaches back that far, the peer requests pages of fingerprints instead. An epoch identifies one
//! instance of the log, which begins empty and is filled when the node starts.

use alloc::collections::{BTreeSet, VecDeque};

use crate::fingerprints::{Page, TableDimensions, checksum_contribution};
use crate::identity::Incarnation;
use crate::message::{
    INVENTORY_CHANGES_PER_MESSAGE_MAX, InventoryChange, InventoryChecksums, InventoryDelta, InventoryPage,
    InventoryTableSize, PAGE_FINGERPRINT_BYTES_MAX,
};
use crate::wire::{BoundedBytes, BoundedVec};

/// The number of recent additions and removals of cached keys that this node logs, so that a peer can update its copy
/// of this node's key list without fetching the whole list.
const CHANGE_LOG_ENTRIES_MAX: usize = 16 * 1024;

/// The maximum number of keys advertised to peers. The cache can hold more, but peers do not learn about the excess.
const ADVERTISED_KEYS_MAX: usize = 6_000_000;

/// The set of keys that this node has cached and advertises to its peers, with a log of recent changes.
#[derive(Clone, Debug)]
pub(crate) struct Inventory {
    epoch: Incarnation,
    key_hashes: BTreeSet<u64>,
    /// The most recent additions and removals of keys. The last change has the sequence number `sequence`.
    log: VecDeque<InventoryChange>,
    sequence: u64,
    /// The cached keys are divided by their hash into 256 parts (pages), and these are the pages' checksums. If a peer
    /// requests checksums for fewer, larger pages, they are derived from these by XOR.
    sums: [u64; 1 << TableDimensions::PAGE_COUNT_LOG2_MAX],
}

impl Inventory {
    pub(crate) const fn new(epoch: Incarnation) -> Self {
        Self {
            epoch,
            key_hashes: BTreeSet::new(),
            log: VecDeque::new(),
            sequence: 0,
            sums: [0; 1 << TableDimensions::PAGE_COUNT_LOG2_MAX],
        }
    }

    /// Records that a key was added or removed. Returns whether the inventory changed.
    pub(crate) fn record_change(&mut self, short_hash: u64, added: bool) -> bool {
        let changed = if !added {
            self.key_hashes.remove(&short_hash)
        } else {
            self.key_hashes.len() < ADVERTISED_KEYS_MAX && self.key_hashes.insert(short_hash)
        };
        if changed {
            self.sequence += 1;
            self.log.push_back(InventoryChange::new(short_hash, added));
            if self.log.len() > CHANGE_LOG_ENTRIES_MAX {
                self.log.pop_front();
            }
            // Shift before narrowing, because `usize` may have only 32 bits.
            let page = short_hash >> (u64::BITS - u32::from(TableDimensions::PAGE_COUNT_LOG2_MAX));
            self.sums[page as usize] ^= checksum_contribution(short_hash);
        }
        changed
    }

    pub(crate) fn contains_hash(&self, short_hash: u64) -> bool {
        self.key_hashes.contains(&short_hash)
    }

    /// Gives the inventory's change log a new identifier (epoch) without changing the keys. Peers then copy the whole
    /// inventory again.
    pub(crate) const fn restart_change_log(&mut self, epoch: Incarnation) {
        self.epoch = epoch;
    }

    #[cfg(test)]
    pub(crate) const fn change_log_epoch(&self) -> Incarnation {
        self.epoch
    }

    pub(crate) const fn last_change_number(&self) -> u64 {
        self.sequence
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.key_hashes.len() as u64
    }

    /// Returns the inventory changes after sequence number `after`. The result is empty if `epoch` does not identify
    /// the current change log, or if the log does not reach back that far.
    pub(crate) fn changes_since(&self, epoch: Incarnation, after: u64) -> InventoryDelta {
        let missing = self.sequence.checked_sub(after).and_then(|missing| usize::try_from(missing).ok());
        let changes = match missing {
            Some(missing) if epoch == self.epoch && missing <= self.log.len() => BoundedVec::truncated(
                self.log.iter().skip(self.log.len() - missing).take(INVENTORY_CHANGES_PER_MESSAGE_MAX).copied(),
            ),
            _ => BoundedVec::truncated([]),
        };
        InventoryDelta { epoch: self.epoch, after, changes, last: self.sequence }
    }

    /// Returns one part (page `index`) of this node's cached keys, in the form of the compact hash table in which a
    /// peer stores them. `shape` gives the size of the peer's table. Returns `None` if the page does not exist or would
    /// not fit in a message.
    pub(crate) fn build_page_for_peer(&self, shape: InventoryTableSize, index: u16) -> Option<InventoryPage> {
        let dimensions = TableDimensions::from(shape);
        if !dimensions.is_valid() || usize::from(index) >= dimensions.page_count() {
            return None;
        }
        let (first, last) = dimensions.hash_range_of_page(usize::from(index));
        // Count the keys before building the page, because a peer can request a large inventory as a single page that
        // would not fit in a message.
        if self.key_hashes.range(first..=last).take(PAGE_FINGERPRINT_BYTES_MAX / 2 + 1).count()
            > PAGE_FINGERPRINT_BYTES_MAX / 2
        {
            return None;
        }
        let page = Page::from_hashes(dimensions, self.key_hashes.range(first..=last).copied());
        let (counts, remainders, sum) = page.to_wire_fields();
        Some(InventoryPage {
            epoch: self.epoch,
            sequence: self.sequence,
            shape,
            index,
            counts: BoundedBytes::truncated(counts),
            remainders: BoundedBytes::truncated(&remainders),
            sum,
        })
    }

    /// Divides the inventory into `2^page_bits` pages and returns their checksums, with which a peer verifies its copy.
    /// Returns `None` if that exceeds the maximum number of pages.
    pub(crate) fn page_checksums(&self, page_bits: u8) -> Option<InventoryChecksums> {
        let pages_per_checksum =
            self.sums.len().checked_shr(u32::from(page_bits)).filter(|pages_per_checksum| *pages_per_checksum > 0)?;
        let sums =
            self.sums.chunks(pages_per_checksum).map(|chunk| chunk.iter().fold(0, |sum, checksum| sum ^ checksum));
        Some(InventoryChecksums { epoch: self.epoch, sequence: self.sequence, sums: BoundedVec::truncated(sums) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::scramble_bits;

    fn filled_inventory(count: u64) -> Inventory {
        let mut inventory = Inventory::new(Incarnation(5));
        (0..count).for_each(|number| assert!(inventory.record_change(scramble_bits(number), true)));
        inventory
    }

    #[test]
    fn change_that_leaves_the_key_set_unchanged_is_not_logged() {
        let mut inventory = filled_inventory(3);
        assert!(!inventory.record_change(scramble_bits(1), true));
        assert!(!inventory.record_change(scramble_bits(9), false));
        assert!(inventory.record_change(scramble_bits(1), false));
        assert_eq!(
            (inventory.last_change_number(), inventory.key_count(), inventory.contains_hash(scramble_bits(1))),
            (4, 2, false)
        );
    }

    #[test]
    fn changes_are_available_as_far_back_as_the_log_reaches() {
        let inventory = filled_inventory(CHANGE_LOG_ENTRIES_MAX as u64 + 10);
        let delta = inventory.changes_since(Incarnation(5), CHANGE_LOG_ENTRIES_MAX as u64);
        assert_eq!((delta.changes.len(), delta.last), (10, CHANGE_LOG_ENTRIES_MAX as u64 + 10));
        assert_eq!(delta.changes[0], InventoryChange::new(scramble_bits(CHANGE_LOG_ENTRIES_MAX as u64), true));
        assert_eq!(inventory.changes_since(Incarnation(5), 10).changes.len(), INVENTORY_CHANGES_PER_MESSAGE_MAX);
        assert!(inventory.changes_since(Incarnation(5), 9).changes.is_empty());
        assert!(inventory.changes_since(Incarnation(4), CHANGE_LOG_ENTRIES_MAX as u64).changes.is_empty());
        assert!(inventory.changes_since(Incarnation(5), u64::MAX).changes.is_empty());
    }

    #[test]
    fn checksum_in_each_page_matches_the_checksum_list() {
        let inventory = filled_inventory(5000);
        for page_bits in 0..=8 {
            let shape = InventoryTableSize { page_bits, buckets: 2048 };
            let checksums = inventory.page_checksums(page_bits).unwrap();
            assert_eq!(checksums.sums.len(), 1 << page_bits);
            for (index, sum) in checksums.sums.iter().enumerate() {
                assert_eq!(inventory.build_page_for_peer(shape, index as u16).unwrap().sum, *sum);
            }
        }
        assert_eq!(inventory.page_checksums(9), None);
        assert_eq!(inventory.page_checksums(255), None);
    }

    #[test]
    fn invalid_page_requests_are_refused() {
        let inventory = filled_inventory(30_000);
        assert_eq!(
            inventory.build_page_for_peer(InventoryTableSize { page_bits: 0, buckets: 4096 }, 0),
            None,
            "the page would not fit in one message"
        );
        assert_eq!(inventory.build_page_for_peer(InventoryTableSize { page_bits: 4, buckets: 0 }, 0), None);
        assert_eq!(inventory.build_page_for_peer(InventoryTableSize { page_bits: 4, buckets: 300 }, 16), None);
        assert!(inventory.build_page_for_peer(InventoryTableSize { page_bits: 4, buckets: 300 }, 15).is_some());
    }
}
