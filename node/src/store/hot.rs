//! Hot objects: recently used objects that are kept open, together with their index entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Blob, Entry};
use crate::content::KeyHash;

/// Minimum number of bytes that an open file counts towards `memory_size`, for its mapping, page tables and
/// bookkeeping.
pub(super) const OPEN_FILE_WEIGHT: u64 = 8 * 1024;

/// Measured memory overhead of a small object, in bytes: its entry, response headers and table slots.
const ENTRY_WEIGHT: u64 = 3584;

/// An entry together with its open object. A `Weak` reference to it expires once the store has dropped, replaced or
/// removed the entry.
#[derive(Debug)]
pub struct HotObject {
    pub entry: Arc<Entry>,
    pub blob: Arc<Blob>,
}

impl HotObject {
    pub(super) fn new(entry: Arc<Entry>, blob: Arc<Blob>) -> Arc<Self> {
        blob.name_count().fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { entry, blob })
    }

    /// Returns whether the object has readers. Other hot entries that share the object do not count.
    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.blob) > self.blob.name_count().load(Ordering::Relaxed)
    }
}

impl Drop for HotObject {
    fn drop(&mut self) {
        self.blob.name_count().fetch_sub(1, Ordering::Relaxed);
    }
}

/// Computes how many bytes each open (hot) object counts towards the memory limit. An open file counts as `open_file`
/// extra bytes, a value chosen so that the memory limit also caps the number of open files.
#[derive(Clone)]
pub(super) struct HotWeighter {
    pub(super) open_file: u64,
}

impl quick_cache::Weighter<KeyHash, Arc<HotObject>> for HotWeighter {
    fn weight(&self, _: &KeyHash, hot: &Arc<HotObject>) -> u64 {
        hot.blob.memory_overhead() + if hot.blob.in_memory() { ENTRY_WEIGHT } else { self.open_file }
    }
}
