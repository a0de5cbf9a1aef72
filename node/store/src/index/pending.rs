//! Changes that have not been written to the index yet. Lookups see them, and their objects count towards the cache
//! size.

use std::collections::HashMap;
use std::sync::Arc;

use imirror_content::KeyHash;

use super::super::ObjectId;
use super::super::object::CacheEntry;

/// The changes that have not been written to the on-disk index yet. Lookups and totals take constant time, because
/// every download queries them.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    /// The unwritten entry for each changed key, or `None` for a key that is being removed.
    changes: HashMap<KeyHash, Option<Arc<CacheEntry>>>,
    /// The objects that the unwritten entries refer to.
    objects: HashMap<ObjectId, PendingObject>,
    /// Total size of the objects that are not in the on-disk index.
    new_bytes: u64,
}

#[derive(Debug)]
struct PendingObject {
    references: usize,
    size: u64,
    /// Whether the on-disk index already has this object under any key.
    is_on_disk: bool,
}

impl PendingChanges {
    /// Adds an entry that is waiting to be written. `is_on_disk` states whether the on-disk index already has the
    /// entry's object, and is ignored if another waiting entry refers to that object.
    pub(super) fn put(&mut self, entry: Arc<CacheEntry>, is_on_disk: bool) {
        let pending = self.objects.entry(entry.object).or_insert_with(|| {
            self.new_bytes += if is_on_disk { 0 } else { entry.size };
            PendingObject { references: 0, size: entry.size, is_on_disk }
        });
        pending.references += 1;
        let old = self.changes.insert(entry.key, Some(entry));
        self.release_object_reference(old.flatten());
    }

    pub(super) fn remove(&mut self, key: KeyHash) {
        let old = self.changes.insert(key, None);
        self.release_object_reference(old.flatten());
    }

    /// Drops the pending change for a key, normally because it has been written.
    pub(super) fn mark_written(&mut self, key: &KeyHash) {
        let old = self.changes.remove(key);
        self.release_object_reference(old.flatten());
    }

    /// Records that an object was added to or removed from the on-disk index.
    pub(super) fn set_object_is_on_disk(&mut self, object: &ObjectId, is_on_disk: bool) {
        if let Some(pending) = self.objects.get_mut(object)
            && std::mem::replace(&mut pending.is_on_disk, is_on_disk) != is_on_disk
        {
            if is_on_disk {
                self.new_bytes -= pending.size;
            } else {
                self.new_bytes += pending.size;
            }
        }
    }

    fn release_object_reference(&mut self, entry: Option<Arc<CacheEntry>>) {
        let Some(entry) = entry else { return };
        let Some(pending) = self.objects.get_mut(&entry.object) else { return };
        pending.references -= 1;
        if pending.references == 0 {
            self.new_bytes -= if pending.is_on_disk { 0 } else { pending.size };
            self.objects.remove(&entry.object);
        }
    }

    /// Returns the unwritten change for `key`: `Some(Some(entry))` for a new entry, and `Some(None)` for a removal.
    pub(super) fn get(&self, key: &KeyHash) -> Option<&Option<Arc<CacheEntry>>> {
        self.changes.get(key)
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Arc<CacheEntry>> {
        self.changes.values().flatten()
    }

    pub(super) fn removals(&self) -> impl Iterator<Item = &KeyHash> {
        self.changes.iter().filter(|(_, entry)| entry.is_none()).map(|(key, _)| key)
    }

    /// Returns whether any unwritten entry refers to `object`.
    pub(super) fn references_object(&self, object: &ObjectId) -> bool {
        self.objects.contains_key(object)
    }

    /// Returns the total size of the objects that are not in the on-disk index, counting each object once.
    pub(super) fn unindexed_object_bytes(&self) -> u64 {
        self.new_bytes
    }
}
