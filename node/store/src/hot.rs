//! Hot objects: recently used objects that are kept open, together with their index entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use imirror_content::KeyHash;

use super::{Blob, CacheEntry};

/// Minimum number of bytes that an open cached file counts towards the configured memory budget (`memory_size`), for
/// its mapping, page tables and bookkeeping.
pub(super) const OPEN_FILE_OVERHEAD_BYTES_MIN: u64 = 8 * 1024;

/// The measured memory overhead of keeping a small object open, in bytes: its index entry, response headers and hash
/// table slots.
const SMALL_OBJECT_OVERHEAD_BYTES: u64 = 3584;

/// An index entry together with its open object. A `Weak` reference to a `HotObject` expires once the store has closed
/// the object, or has replaced or removed the entry.
#[derive(Debug)]
pub struct HotObject {
    pub entry: Arc<CacheEntry>,
    pub blob: Arc<Blob>,
}

impl HotObject {
    pub(super) fn new(entry: Arc<CacheEntry>, blob: Arc<Blob>) -> Arc<Self> {
        blob.open_key_count().fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { entry, blob })
    }

    /// Returns whether anyone is reading the object. The store itself holds one reference to the object for each key
    /// under which it is open, and those references do not count as readers.
    pub(super) fn has_readers(&self) -> bool {
        Arc::strong_count(&self.blob) > self.blob.open_key_count().load(Ordering::Relaxed)
    }
}

impl Drop for HotObject {
    fn drop(&mut self) {
        self.blob.open_key_count().fetch_sub(1, Ordering::Relaxed);
    }
}

/// Computes how many bytes each open (hot) object counts towards the memory limit. An open file counts as `open_file`
/// extra bytes, a value chosen so that the memory limit also caps the number of open files.
#[derive(Clone)]
pub(super) struct HotObjectMemoryWeighter {
    pub(super) open_file: u64,
}

impl quick_cache::Weighter<KeyHash, Arc<HotObject>> for HotObjectMemoryWeighter {
    fn weight(&self, _: &KeyHash, hot: &Arc<HotObject>) -> u64 {
        hot.blob.memory_overhead()
            + if hot.blob.is_held_in_memory() { SMALL_OBJECT_OVERHEAD_BYTES } else { self.open_file }
    }
}
