//! Applies changes to the store. Lookups see a change immediately; the index and the files are updated later.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::repository::Standing;
use imirror_content::{KeyHash, Url};
use parking_lot::MutexGuard;

use super::hot::HotObject;
use super::index::{IndexChange, UnreferencedFiles};
use super::{Blob, CacheEntry, ObjectId, Store, StoreInner, files};

/// Maximum number of queued index changes that the index writer thread collects for one batch.
pub(super) const INDEX_CHANGES_PER_BATCH_MAX: usize = 4096;

/// Bulk operations on the store pause while at least this many changes are waiting to be written to the index.
pub(super) const UNWRITTEN_INDEX_CHANGES_MAX: usize = 2 * INDEX_CHANGES_PER_BATCH_MAX;

/// Number of objects whose files are deleted in one batch. Batches are small because each one holds the lock on the
/// object files (`object_files_lock`), which finished downloads need in order to enter the cache.
pub(super) const OBJECTS_PER_DELETE_BATCH: usize = 256;

/// Receives notifications of stored and removed index entries, and tells the store which objects other nodes hold. The
/// store calls these methods while it holds locks, so they must return immediately and must not call back into the
/// store.
pub trait StoreObserver: Send + Sync {
    /// Called when an index entry has become visible to lookups. The same entry can be reported more than once.
    fn on_stored(&self, entry: &CacheEntry);
    /// Called when the index entry for `key` has been removed and lookups no longer find it.
    fn on_removed(&self, key: &KeyHash);
    /// Returns whether another node holds this object and is responsible for keeping it. Of several holders, exactly one
    /// is responsible, so that they do not all treat their copies as spare.
    fn is_kept_by_peer(&self, key: &KeyHash) -> bool;
    /// Returns whether an administrator has asked the node to keep this file.
    fn is_protected(&self, _: &CacheEntry) -> bool {
        false
    }
    /// Returns whether one of this node's package indexes lists the package.
    fn is_listed(&self, _package: &Url) -> bool {
        false
    }
    /// Returns whether a repository still lists this file, or has replaced it since its last use.
    fn standing(&self, _: &CacheEntry, _used_at: Timestamp) -> Standing {
        Standing::Unknown
    }
}

impl Store {
    /// Registers the observer that is notified of all future changes to the store. Use
    /// [`Self::report_all_entries_to_observer`] to report the existing index entries to it.
    pub fn set_observer(&self, observer: Arc<dyn StoreObserver>) {
        let _ = self.0.observer.set(observer);
    }

    /// Returns whether an administrator has asked the node to keep this file.
    pub fn is_protected(&self, entry: &CacheEntry) -> bool {
        self.0.observer.get().is_some_and(|observer| observer.is_protected(entry))
    }

    /// Makes an index change visible to lookups before it is written to disk. The caller must hold the lock from
    /// `lock_entry_changes`, which serialises such changes.
    pub(super) fn make_change_visible_to_lookups(&self, change: &IndexChange) {
        self.0.index.add_pending_change(change);
        self.0.large.apply_index_change(change);
        if matches!(change, IndexChange::Put(_)) {
            self.0.insertion_count.fetch_add(1, Ordering::Release);
        }
        let Some(observer) = self.0.observer.get() else { return };
        match change {
            IndexChange::Put(entry) => observer.on_stored(entry),
            IndexChange::Remove(key) => observer.on_removed(key),
            IndexChange::Touch(_) => {}
        }
    }

    /// Returns how many index entries have been added or replaced since the store was opened. While this count is
    /// unchanged, a key that was missing is still missing, so callers need not repeat the lookup.
    pub fn entry_insertion_count(&self) -> u64 {
        self.0.insertion_count.load(Ordering::Acquire)
    }

    /// Adds the entry of a completed download. If `blob` is given, the object is also kept open in the in-memory cache of
    /// hot objects.
    pub(super) fn add_entry(&self, entry: &Arc<CacheEntry>, blob: Option<Arc<Blob>>) {
        let entry_guard = self.lock_entry_changes();
        self.queue_index_change(&entry_guard, IndexChange::Put(entry.clone()));
        if self.lock_change_queue().is_none() {
            // The store is already closed, so the next start must scan the cache directory to find the object.
            self.0.needs_scan.store(true, Ordering::Relaxed);
            let _ = std::fs::remove_file(self.0.files.path("clean"));
        }
        match blob {
            Some(blob) => self.0.hot.insert(entry.key, HotObject::new(entry.clone(), blob)),
            None => drop(self.0.hot.remove(&entry.key)),
        }
    }

    /// Makes an index change visible to lookups, and queues it for the index writer thread.
    pub(super) fn queue_index_change(&self, _entry_guard: &MutexGuard<'_, ()>, change: IndexChange) {
        self.make_change_visible_to_lookups(&change);
        if let Some(changes) = &*self.lock_change_queue() {
            let _ = changes.send(change);
        }
    }

    /// Discards changes that could not be written to the index. At its next start, the node scans the cache directory
    /// and adds the affected objects to the index again.
    pub(super) fn discard_unwritten_changes(&self, changes: &[IndexChange]) {
        self.0.needs_scan.store(true, Ordering::Relaxed);
        self.0.index.clear_pending_changes(changes);
    }

    /// Blocks until the index writer thread has a short enough backlog, which throttles bulk operations. Calling this
    /// while holding a lock that the writer thread needs would deadlock.
    pub(super) fn wait_for_index_writer(&self) {
        while self.0.index.pending_change_count() >= UNWRITTEN_INDEX_CHANGES_MAX && self.lock_change_queue().is_some() {
            self.yield_to_index_writer();
        }
    }

    /// Blocks until all entries that lookups see have been written to the on-disk index, but for at most two seconds.
    pub(super) fn wait_until_entries_written(&self) {
        for _ in 0..400 {
            if !self.0.index.has_pending_entries() {
                return;
            }
            self.yield_to_index_writer();
        }
    }

    pub(super) fn lock_entry_changes(&self) -> MutexGuard<'_, ()> {
        tasks::assert_may_wait_for_disk();
        self.0.entry_lock.lock()
    }

    /// Takes the lock that prevents an object's files from being added to the cache and deleted at the same time.
    pub(super) fn lock_object_files(&self) -> MutexGuard<'_, ()> {
        tasks::assert_may_wait_for_disk();
        self.0.object_files_lock.lock()
    }

    pub(super) fn lock_change_queue(&self) -> MutexGuard<'_, Option<Sender<IndexChange>>> {
        self.0.changes.lock()
    }
}

impl StoreInner {
    /// Writes changes to the index and deletes the files that are no longer needed. A removal stays marked as pending
    /// until its files are deleted, so that a concurrent scan of the cache directory does not add the entry back.
    pub(super) fn commit_index_changes(&self, batch: &[IndexChange]) -> Result<(), Fault> {
        self.delete_unreferenced_files(&self.index.commit(batch)?);
        self.index.clear_pending_changes(batch);
        Ok(())
    }

    /// Like [`Self::commit_index_changes`], for removals that bypass the index writer's queue. A key that has been
    /// cached again meanwhile is kept, because the writer may already have written its new entry.
    ///
    /// A download is waiting, so the removals reach the disk only with the writer's next batch. A crash before that
    /// leaves index entries without files, which are misses.
    pub(super) fn commit_evictions(&self, removals: &[IndexChange]) -> Result<(), Fault> {
        let is_current = |removal: &IndexChange| self.index.is_being_removed(&removal.key());
        self.delete_unreferenced_files(&self.index.commit_selected(removals, redb::Durability::None, is_current)?);
        self.index.clear_pending_changes(removals);
        self.has_unsynced_evictions.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Deletes the files of removed entries and objects, unless the index refers to them again. The lock on the object
    /// files (`object_files_lock`) is held for only a few files at a time, because finished downloads need the same
    /// lock to enter the cache.
    pub(super) fn delete_unreferenced_files(&self, unreferenced: &UnreferencedFiles) {
        for entries in unreferenced.entries.chunks(OBJECTS_PER_DELETE_BATCH) {
            let _files_guard = self.object_files_lock.lock();
            let is_referenced = |(object, key): &&(ObjectId, KeyHash)| {
                self.index.look_up(key).map_or(true, |indexed| indexed.is_some_and(|indexed| indexed.object == *object))
            };
            let unneeded = entries.iter().filter(|entry| !is_referenced(entry));
            files::remove_files_in_parallel(
                &unneeded.map(|(object, key)| self.files.entry_file_path(object, key)).collect::<Vec<_>>(),
            );
        }
        for objects in unreferenced.objects.chunks(OBJECTS_PER_DELETE_BATCH) {
            let _files_guard = self.object_files_lock.lock();
            let is_needed = |object: &ObjectId| {
                self.index.has_pending_entry_for_object(object) || self.index.references_object(object)
            };
            let unneeded = objects.iter().filter(|object| !is_needed(object));
            let paths =
                unneeded.flat_map(|object| [self.files.object_path(object), self.files.block_hashes_path(object)]);
            files::remove_files_in_parallel(&paths.collect::<Vec<_>>());
        }
    }
}
