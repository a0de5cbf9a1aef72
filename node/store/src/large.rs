//! Tracks large objects for eviction, which picks objects from a random sample. One container image layer can be as
//! large as a thousand packages. Large objects are few, so they rarely appear in a sample, and a thousand packages
//! would be evicted instead of one layer. A few large objects are therefore added to every sample.

use std::collections::BTreeSet;

use imirror_content::KeyHash;
use imirror_content::family::ContentClass;
use parking_lot::Mutex;

use super::CacheEntry;
use super::index::IndexChange;

/// Objects of at least this many bytes are tracked as large objects for eviction. Most packages are less than a tenth
/// of this size.
const LARGE_OBJECT_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Package indexes are few too, and most of them are soon replaced, so they are tracked from a smaller size.
const LARGE_INDEX_BYTES_MIN: u64 = 1024 * 1024;

/// Maximum number of large objects whose keys are tracked. Further large objects are evicted only if they happen to be
/// in the random sample of the whole index.
const TRACKED_LARGE_OBJECTS_MAX: usize = 64 * 1024;

/// The keys of the large cached objects, a few of which are added to every sample of eviction candidates.
#[derive(Default)]
pub(super) struct LargeObjects(Mutex<BTreeSet<KeyHash>>);

impl LargeObjects {
    pub(super) fn apply_index_change(&self, change: &IndexChange) {
        match change {
            IndexChange::Put(entry) => self.track_if_large(entry),
            IndexChange::Remove(key) => drop(self.0.lock().remove(key)),
            IndexChange::Touch(_) => {}
        }
    }

    pub(super) fn track_if_large(&self, entry: &CacheEntry) {
        let bytes_min = match entry.class {
            ContentClass::ImmutableMetadata | ContentClass::MutableMetadata => LARGE_INDEX_BYTES_MIN,
            ContentClass::Package | ContentClass::Other => LARGE_OBJECT_BYTES_MIN,
        };
        if entry.size >= bytes_min {
            let mut keys = self.0.lock();
            if keys.len() < TRACKED_LARGE_OBJECTS_MAX {
                keys.insert(entry.key);
            }
        }
    }

    /// Returns up to `max_count` keys, starting at `from`. Keys are hashes, so a random start yields a random sample.
    pub(super) fn sample_keys(&self, from: KeyHash, max_count: usize) -> Vec<KeyHash> {
        let keys = self.0.lock();
        keys.range(from..).chain(keys.range(..from)).take(max_count).copied().collect()
    }
}
