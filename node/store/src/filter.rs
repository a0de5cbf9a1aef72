//! An in-memory Bloom filter (Bloom, CACM 1970) of the keys in the index. Most keys that a cache miss looks up are
//! absent, and without the filter each of those lookups would read the disk. Keys are already hashes, so a single hash
//! function is enough.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use imirror_content::KeyHash;

/// Number of bits in the Bloom filter, which takes 2 MiB. With a million keys, the false positive rate is about one in
/// sixteen.
const BLOOM_FILTER_BITS: usize = 1 << 24;

/// A Bloom filter of the keys in the index. Keys are never removed.
#[derive(Debug)]
pub(super) struct BloomFilter {
    words: Box<[AtomicU64]>,
    is_complete: AtomicBool,
}

impl BloomFilter {
    /// Creates an empty Bloom filter. Pass true for `is_complete` if the index is empty too, so that no key is missing
    /// from the filter.
    pub(super) fn new(is_complete: bool) -> Self {
        let words = (0..BLOOM_FILTER_BITS / 64).map(|_| AtomicU64::new(0)).collect();
        Self { words, is_complete: is_complete.into() }
    }

    pub(super) fn add(&self, key: &KeyHash) {
        let (word, bit) = self.bit_position(key);
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Release);
        }
    }

    /// Records that all keys in the index have been added, which enables `is_definitely_absent`.
    pub(super) fn mark_all_keys_added(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    /// Records that the index may contain keys that the Bloom filter lacks, which disables `is_definitely_absent`.
    pub(super) fn mark_keys_missing(&self) {
        self.is_complete.store(false, Ordering::Release);
    }

    /// Returns true if the key is definitely absent. If this returns false, the key may or may not be present.
    pub(super) fn is_definitely_absent(&self, key: &KeyHash) -> bool {
        let (word, bit) = self.bit_position(key);
        self.is_complete.load(Ordering::Acquire) && word.load(Ordering::Acquire) & bit == 0
    }

    fn bit_position(&self, key: &KeyHash) -> (&AtomicU64, u64) {
        let [a, b, c, ..] = key.0;
        let position = u32::from_le_bytes([a, b, c, 0]) as usize;
        (&self.words[position / 64], 1 << (position % 64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_key(number: u64) -> KeyHash {
        let mut key = [0; 16];
        key.copy_from_slice(&blake3::hash(&number.to_le_bytes()).as_bytes()[..16]);
        KeyHash(key)
    }

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let filter = BloomFilter::new(false);
        assert!(!filter.is_definitely_absent(&example_key(0)), "the filter is not complete yet");
        (0..100_000).for_each(|number| filter.add(&example_key(number)));
        filter.mark_all_keys_added();
        assert!((0..100_000).all(|number| !filter.is_definitely_absent(&example_key(number))));
        let absent = (100_000..200_000).filter(|number| filter.is_definitely_absent(&example_key(*number))).count();
        assert!(absent > 99_000, "{absent}");
    }
}
