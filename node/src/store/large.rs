//! Tracks large objects for eviction. One container image layer can be as large as a thousand packages, but it rarely
//! appears in a random sample, so a thousand packages would be evicted instead. A few large objects are therefore added
//! to every sample.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use super::Entry;
use super::index::IndexChange;
use crate::content::KeyHash;

/// Minimum size of a large object, in bytes. Most packages are less than a tenth of this size.
const LARGE_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Maximum number of tracked keys. Further large objects appear only in the ordinary random sample.
const KEYS_MAX: usize = 64 * 1024;

/// The keys of large objects.
#[derive(Default)]
pub(super) struct LargeObjects(Mutex<BTreeSet<KeyHash>>);

impl LargeObjects {
    pub(super) fn apply_change(&self, change: &IndexChange) {
        match change {
            IndexChange::Put(entry) => self.record_stored(entry),
            IndexChange::Remove(key) => drop(self.0.lock().remove(key)),
            IndexChange::Touch(_) => {}
        }
    }

    pub(super) fn record_stored(&self, entry: &Entry) {
        if entry.size >= LARGE_BYTES_MIN {
            let mut keys = self.0.lock();
            if keys.len() < KEYS_MAX {
                keys.insert(entry.key);
            }
        }
    }

    /// Returns up to `most` keys, starting at `from`. Keys are hashes, so a random start yields a random sample.
    pub(super) fn sample(&self, from: KeyHash, most: usize) -> Vec<KeyHash> {
        let keys = self.0.lock();
        keys.range(from..).chain(keys.range(..from)).take(most).copied().collect()
    }
}
