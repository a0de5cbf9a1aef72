//! A compact copy of a peer's inventory, which is the set of keys that the peer has cached. The copy is a table of
//! 16-bit fingerprints that needs a little over two bytes per key.
//!
//! A key's hash determines a page, a bucket in that page, and a 16-bit remainder. Each page stores its buckets
//! contiguously, with the remainders of each bucket sorted. With up to twelve remainders per bucket, the false positive
//! rate is at most 12 in 65,536. Removal is exact as long as only inserted hashes are removed. Pages of the same
//! geometry can be compared by checksum. A table cannot grow; it is replaced by a larger one fetched from the peer.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use crate::random::scramble_bits;

/// A compact set of the 64-bit hashes of a peer's cached keys. Only a 16-bit fingerprint of each hash is stored, so
/// lookups can give false positives. The same hash can be inserted more than once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintTable {
    dimensions: TableDimensions,
    pages: Vec<Page>,
    len: usize,
}

/// The number of pages and buckets of a [`FingerprintTable`], the hash table in which a node keeps a compact copy of a
/// peer's list of cached keys. The sender and the receiver of a page must use the same numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableDimensions {
    /// The base-2 logarithm of the number of pages (separately transferred parts) of the hash table, at most
    /// [`Self::PAGE_COUNT_LOG2_MAX`].
    pub page_bits: u8,
    /// The number of hash buckets in each page of the table, from 1 to [`Self::BUCKETS_PER_PAGE_MAX`].
    pub buckets: u16,
}

/// One part of the hash table that holds a compact copy of a peer's list of cached keys. The table is transferred,
/// compared by checksum and repaired one page at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The number of 16-bit fingerprints (remainders) in each bucket.
    counts: Box<[u8]>,
    /// The 16-bit fingerprints of all buckets in bucket order, sorted within each bucket.
    remainders: Vec<u16>,
    /// The page's checksum: the XOR of `scramble_bits(hash)` over all hashes in this page.
    checksum: u64,
}

/// The average number of entries (16-bit fingerprints of cached keys) per bucket in a newly created hash table.
const INITIAL_FINGERPRINTS_PER_BUCKET: usize = 8;
/// If the hash table of a peer's cached keys has more entries per bucket than this on average, lookups give too many
/// false positives, and the table must be replaced by a larger one.
const FINGERPRINTS_PER_BUCKET_MAX: usize = 12;

impl TableDimensions {
    /// The base-2 logarithm of the maximum number of pages in a table. That many pages are enough for the largest
    /// number of cached keys that a node can advertise.
    pub const PAGE_COUNT_LOG2_MAX: u8 = 8;
    /// The maximum number of hash buckets per page. With the maximum number of pages, a table can then hold about
    /// twelve million keys.
    pub const BUCKETS_PER_PAGE_MAX: u16 = 4096;

    /// Returns the dimensions of a table that holds `count` keys and has space for 50% more.
    pub fn for_key_count(count: u64) -> Self {
        let count = usize::try_from(count).unwrap_or(usize::MAX).max(64);
        let page_bits =
            (count / 1024).checked_ilog2().map_or(0, |bits| (bits + 1).min(u32::from(Self::PAGE_COUNT_LOG2_MAX)));
        let buckets =
            (count >> page_bits).div_ceil(INITIAL_FINGERPRINTS_PER_BUCKET).min(usize::from(Self::BUCKETS_PER_PAGE_MAX));
        Self { page_bits: page_bits as u8, buckets: buckets as u16 }
    }

    /// Returns whether the numbers of pages and buckets are within their limits. Numbers that come from a peer must
    /// pass this check before they are used.
    pub const fn is_valid(self) -> bool {
        self.page_bits <= Self::PAGE_COUNT_LOG2_MAX && self.buckets >= 1 && self.buckets <= Self::BUCKETS_PER_PAGE_MAX
    }

    /// Returns the number of pages (separately transferred parts) into which the hash table is divided.
    pub const fn page_count(self) -> usize {
        1 << self.page_bits
    }

    /// Returns the index of the page that `hash` belongs to.
    pub const fn page_index_for_hash(self, hash: u64) -> usize {
        // Shift in two steps, because a shift by 64 would overflow.
        (hash >> 1 >> (63 - self.page_bits)) as usize
    }

    /// Returns the first and the last hash that belong to `page`.
    pub const fn hash_range_of_page(self, page: usize) -> (u64, u64) {
        let width = u64::MAX >> self.page_bits;
        let first = if self.page_bits == 0 { 0 } else { (page as u64) << (64 - self.page_bits) };
        (first, first + width)
    }

    fn bucket_index_for_hash(self, hash: u64) -> usize {
        let hash_within_page = hash << self.page_bits;
        ((u128::from(hash_within_page) * u128::from(self.buckets)) >> 64) as usize
    }
}

impl FingerprintTable {
    /// Creates an empty table. `dimensions` must be valid.
    pub fn new(dimensions: TableDimensions) -> Self {
        debug_assert!(dimensions.is_valid(), "a geometry from a peer must be validated when it is decoded");
        Self { dimensions, pages: vec![Page::default(); dimensions.page_count()], len: 0 }
    }

    /// Adds one occurrence of `hash`. Returns false if its bucket is full, which does not happen with random hashes.
    pub fn insert(&mut self, hash: u64) -> bool {
        let inserted = self.pages[self.dimensions.page_index_for_hash(hash)].insert(self.dimensions, hash);
        self.len += usize::from(inserted);
        inserted
    }

    /// Removes one occurrence of `hash`. Returns false if the table does not contain it.
    pub fn remove(&mut self, hash: u64) -> bool {
        let removed = self.pages[self.dimensions.page_index_for_hash(hash)].remove(self.dimensions, hash);
        self.len -= usize::from(removed);
        removed
    }

    /// Replaces the page at `index` with a page received from the peer. Returns false if `index` is out of range.
    pub fn replace_page(&mut self, index: usize, page: Page) -> bool {
        let Some(slot) = self.pages.get_mut(index) else {
            return false;
        };
        self.len = self.len - slot.remainders.len() + page.remainders.len();
        *slot = page;
        true
    }

    /// Returns whether the table contains `hash`. There are no false negatives, and at most 2 false positives in 10,000
    /// lookups.
    pub fn contains(&self, hash: u64) -> bool {
        self.pages[self.dimensions.page_index_for_hash(hash)].contains(self.dimensions, hash)
    }

    /// Returns the checksum of the page at `index`, or zero if `index` is out of range.
    pub fn page_checksum(&self, index: usize) -> u64 {
        self.pages.get(index).map_or(0, |page| page.checksum)
    }

    /// Returns the number of hashes in the table.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the table is empty.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the dimensions of the table.
    pub const fn dimensions(&self) -> TableDimensions {
        self.dimensions
    }

    /// Returns whether the table is too full to keep its false positive rate and should be replaced by a larger one.
    pub const fn is_overfull(&self) -> bool {
        self.len > self.dimensions.page_count() * self.dimensions.buckets as usize * FINGERPRINTS_PER_BUCKET_MAX
    }

    /// Returns the memory used by the table, in bytes.
    pub fn size_bytes(&self) -> usize {
        let page = |page: &Page| size_of::<Page>() + page.counts.len() + page.remainders.capacity() * 2;
        self.pages.iter().map(page).sum::<usize>() + size_of::<Self>()
    }
}

impl Page {
    /// Builds a page from `hashes`, which must all belong to the same page.
    pub fn from_hashes(dimensions: TableDimensions, hashes: impl IntoIterator<Item = u64>) -> Self {
        let mut page = Self::default();
        for hash in hashes {
            page.insert(dimensions, hash);
        }
        page
    }

    /// Builds a page from the form in which peers send it. `counts` has the number of fingerprints in each bucket, and
    /// `remainders` has the fingerprints as little-endian 16-bit values. Returns `None` if the parts are inconsistent
    /// with each other or with `dimensions`.
    pub fn from_wire_fields(
        dimensions: TableDimensions,
        counts: &[u8],
        remainders: &[u8],
        checksum: u64,
    ) -> Option<Self> {
        let total: usize = counts.iter().map(|count| usize::from(*count)).sum();
        let has_valid_bucket_count = counts.len() == usize::from(dimensions.buckets) || counts.is_empty();
        if !has_valid_bucket_count || total * 2 != remainders.len() {
            return None;
        }
        let remainders: Vec<u16> = remainders.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
        let mut from = 0;
        for count in counts {
            let bucket = &remainders[from..from + usize::from(*count)];
            if !bucket.is_sorted() {
                return None;
            }
            from += bucket.len();
        }
        Some(Self { counts: counts.into(), remainders, checksum })
    }

    /// Returns the page's bucket sizes, fingerprints and checksum in the form that [`Self::from_wire_fields`] accepts.
    pub fn to_wire_fields(&self) -> (&[u8], Vec<u8>, u64) {
        let remainders = self.remainders.iter().flat_map(|remainder| remainder.to_le_bytes()).collect();
        (&self.counts, remainders, self.checksum)
    }

    fn insert(&mut self, dimensions: TableDimensions, hash: u64) -> bool {
        if self.counts.is_empty() {
            self.counts = vec![0; usize::from(dimensions.buckets)].into();
        }
        let (bucket, start, end) = self.locate_bucket(dimensions, hash);
        if self.counts[bucket] == u8::MAX {
            return false;
        }
        if self.remainders.len() == self.remainders.capacity() {
            // Grow in small steps, because doubling the capacity would dominate the table's memory use.
            self.remainders.reserve_exact(self.remainders.len() / 8 + 8);
        }
        let remainder = hash as u16;
        let index = start + self.remainders[start..end].partition_point(|other| *other < remainder);
        self.remainders.insert(index, remainder);
        self.counts[bucket] += 1;
        self.checksum ^= scramble_bits(hash);
        true
    }

    fn remove(&mut self, dimensions: TableDimensions, hash: u64) -> bool {
        let (bucket, start, end) = self.locate_bucket(dimensions, hash);
        let Ok(index) = self.remainders[start..end].binary_search(&(hash as u16)) else {
            return false;
        };
        self.remainders.remove(start + index);
        self.counts[bucket] -= 1;
        self.checksum ^= scramble_bits(hash);
        true
    }

    fn contains(&self, dimensions: TableDimensions, hash: u64) -> bool {
        let (_, start, end) = self.locate_bucket(dimensions, hash);
        self.remainders[start..end].contains(&(hash as u16))
    }

    /// Returns the bucket of `hash`, and the start and end of that bucket in `remainders`.
    fn locate_bucket(&self, dimensions: TableDimensions, hash: u64) -> (usize, usize, usize) {
        let bucket = dimensions.bucket_index_for_hash(hash);
        let Some(count) = self.counts.get(bucket) else {
            return (bucket, 0, 0);
        };
        let start = self.counts[..bucket].iter().map(|count| usize::from(*count)).sum();
        (bucket, start, start + usize::from(*count))
    }
}

/// Returns the contribution of one hash to the checksum of its page.
pub(crate) const fn checksum_contribution(hash: u64) -> u64 {
    scramble_bits(hash)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::random::Random;

    fn filled_table(count: u64, random: &mut Random) -> (FingerprintTable, Vec<u64>) {
        let mut table = FingerprintTable::new(TableDimensions::for_key_count(count));
        let hashes: Vec<u64> = (0..count).map(|_| random.next()).collect();
        assert!(hashes.iter().all(|hash| table.insert(*hash)));
        (table, hashes)
    }

    #[test]
    fn a_million_keys_take_little_more_than_two_megabytes() {
        let (table, hashes) = filled_table(1_000_000, &mut Random::seeded(1));
        assert!(table.size_bytes() < 2_500_000, "{}", table.size_bytes());
        assert!(hashes.iter().all(|hash| table.contains(*hash)));
    }

    #[test]
    fn full_table_keeps_the_false_positive_bound() {
        let mut random = Random::seeded(2);
        let (mut table, _) = filled_table(100_000, &mut random);
        while !table.is_overfull() {
            table.insert(random.next());
        }
        let false_positives = (0..1_000_000).filter(|_| table.contains(random.next())).count();
        assert!(false_positives < 220, "{false_positives} false positives in a million at full load");
    }

    #[test]
    fn new_table_has_fifty_percent_headroom() {
        for count in [0, 1, 63, 64, 1000, 1024, 5000, 1_000_000] {
            let dimensions = TableDimensions::for_key_count(count);
            assert!(dimensions.is_valid());
            let capacity = dimensions.page_count() * usize::from(dimensions.buckets) * FINGERPRINTS_PER_BUCKET_MAX;
            assert!(capacity as u64 >= count + count / 2, "{count}: {capacity}");
        }
        assert!(TableDimensions::for_key_count(u64::MAX).is_valid());
    }

    #[test]
    fn pages_cover_all_hashes_once() {
        for page_bits in 0..=8 {
            let dimensions = TableDimensions { page_bits, buckets: 9 };
            let mut next = 0u64;
            for page in 0..dimensions.page_count() {
                let (first, last) = dimensions.hash_range_of_page(page);
                assert_eq!(first, next);
                assert_eq!((dimensions.page_index_for_hash(first), dimensions.page_index_for_hash(last)), (page, page));
                next = last.wrapping_add(1);
            }
            assert_eq!(next, 0);
        }
    }

    #[test]
    fn full_bucket_refuses_inserts() {
        let mut table = FingerprintTable::new(TableDimensions::for_key_count(0));
        let inserted = (0..1000).filter(|_| table.insert(42)).count();
        assert_eq!((inserted, table.len()), (255, 255));
    }

    proptest! {
        #[test]
        fn table_behaves_like_a_multiset(steps in prop::collection::vec((0u64..40, any::<bool>()), 0..300)) {
            let mut table = FingerprintTable::new(TableDimensions { page_bits: 2, buckets: 3 });
            let mut model = alloc::collections::BTreeMap::<u64, usize>::new();
            for (number, add) in steps {
                let hash = scramble_bits(number);
                let count = model.entry(hash).or_default();
                if add {
                    prop_assert!(table.insert(hash));
                    *count += 1;
                } else if *count > 0 {
                    prop_assert!(table.remove(hash));
                    *count -= 1;
                }
            }
            prop_assert_eq!(table.len(), model.values().sum::<usize>());
            prop_assert!(model.iter().all(|(hash, count)| *count == 0 || table.contains(*hash)));
            // Inserting the same hashes in another order gives the same table.
            let mut other = FingerprintTable::new(table.dimensions());
            for (hash, count) in model.iter().rev() {
                (0..*count).for_each(|_| { other.insert(*hash); });
            }
            prop_assert!(table.pages.iter().zip(&other.pages).all(|(a, b)| a.remainders == b.remainders && a.checksum == b.checksum));
        }

        #[test]
        fn pages_round_trip_through_the_wire_form(hashes in prop::collection::vec(any::<u64>(), 0..200)) {
            let dimensions = TableDimensions { page_bits: 0, buckets: 20 };
            let page = Page::from_hashes(dimensions, hashes);
            let (counts, remainders, checksum) = page.to_wire_fields();
            prop_assert_eq!(Page::from_wire_fields(dimensions, counts, &remainders, checksum), Some(page.clone()));
        }

        #[test]
        fn arbitrary_page_parts_do_not_panic(counts: Vec<u8>, remainders: Vec<u8>, hash: u64) {
            let dimensions = TableDimensions { page_bits: 0, buckets: 4 };
            if let Some(page) = Page::from_wire_fields(dimensions, &counts, &remainders, 0) {
                let mut table = FingerprintTable::new(dimensions);
                table.replace_page(0, page);
                table.insert(hash);
                table.remove(hash);
            }
        }
    }
}
