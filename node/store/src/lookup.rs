//! Looks up and opens objects, and records their use and revalidation.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::KeyHash;
use parking_lot::MutexGuard;

use super::blob::IN_MEMORY_OBJECT_BYTES_MAX;
use super::hot::HotObject;
use super::index::IndexChange;
use super::{Blob, CacheEntry, CachedResponseHead, NewObjectMetadata, ObjectId, Store, run_blocking};

/// Interval at which the use counts and timestamps of cached objects are written to the index.
pub(super) const HIT_STATS_WRITE_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of index entries whose use counts and timestamps are waiting to be written. Further entries are
/// updated only in memory.
const UNWRITTEN_HIT_STATS_MAX: usize = 65_536;

/// How long a hit waits to keep its object open. Downloads take the same lock to commit, and can hold it while the disk is
/// busy.
const KEEP_OPEN_WAIT_MAX: Duration = Duration::from_millis(100);

impl Store {
    /// Returns the object for `key` if the store has kept it open since a recent request. Does not access the disk.
    pub fn lookup_open_object(&self, key: &KeyHash) -> Option<Arc<HotObject>> {
        self.0.hot.get(key)
    }

    /// Returns the index entry for `key`. Reads the on-disk index unless the object is already open.
    pub async fn lookup(&self, key: KeyHash) -> Result<Option<Arc<CacheEntry>>, Fault> {
        if let Some(hot) = self.0.hot.get(&key) {
            return Ok(Some(hot.entry.clone()));
        }
        if self.0.index.is_definitely_absent(&key) {
            return Ok(None);
        }
        let store = self.clone();
        let found = run_blocking("look up", move || store.0.index.look_up(&key)).await?;
        if let Some(entry) = &found {
            self.update_last_used_time(entry, self.0.clock.now());
        }
        Ok(found)
    }

    /// Returns whether `key` is certainly not cached. Unlike a lookup, this does not count as a use. Blocks on the disk.
    pub fn lacks(&self, key: &KeyHash) -> bool {
        matches!(self.0.index.look_up(key), Ok(None)) && !self.is_index_lost()
    }

    /// Opens the object of an entry. If the object is missing or damaged, removes the entry and fails with `Corrupt`.
    pub async fn open_blob(&self, entry: &Arc<CacheEntry>) -> Result<Arc<Blob>, Fault> {
        if let Some(hot) = self.0.hot.get(&entry.key)
            && hot.entry.object == entry.object
        {
            return Ok(hot.blob.clone());
        }
        let store = self.clone();
        let entry = entry.clone();
        run_blocking("open an object", move || {
            let opened = Blob::open(&store.0.files, &entry, &store.0.clock);
            let blob = Arc::new(opened.inspect_err(|fault| _ = store.remove_if_damaged_blocking(&entry, fault))?);
            store.keep_object_open(&entry, &blob);
            Ok(blob)
        })
        .await
    }

    /// Keeps an object open for later requests, unless its index entry or its file has since been replaced or removed.
    /// Blocks on the disk.
    pub(super) fn keep_object_open(&self, entry: &Arc<CacheEntry>, blob: &Arc<Blob>) {
        let Some(_entry_guard) = self.0.entry_lock.try_lock_for(KEEP_OPEN_WAIT_MAX) else { return };
        let existing = self.0.index.look_up(&entry.key);
        if matches!(existing, Ok(Some(existing)) if existing.object == entry.object && existing.head == entry.head)
            && !blob.is_file_deleted()
        {
            self.0.hot.insert(entry.key, HotObject::new(entry.clone(), blob.clone()));
        }
    }

    /// Closes the former file of the object of `entry` under all keys, which frees its disk space. Those keys then
    /// use `replacement`, which need not be verified again.
    pub(super) fn close_replaced_file(&self, entry: &CacheEntry, replacement: Option<&Arc<Blob>>) {
        // A small object keeps no file open. It can have thousands of keys, and a search would delay every commit.
        if entry.size <= IN_MEMORY_OBJECT_BYTES_MAX {
            return;
        }
        let _entry_guard = self.lock_entry_changes();
        // Search the open objects, because a key can lack its `.entry` file. After a crash, the index may still have a
        // key whose files an eviction has deleted.
        let open: Vec<_> = self.0.hot.iter().filter(|(_, hot)| hot.entry.object == entry.object).collect();
        for (key, hot) in open {
            match replacement {
                Some(blob) => self.0.hot.insert(key, HotObject::new(hot.entry.clone(), blob.clone())),
                None => drop(self.0.hot.remove(&key)),
            }
        }
    }

    /// Updates the last-used time of an entry that was read from the index. This makes eviction of the entry less
    /// likely, but does not count as a hit.
    fn update_last_used_time(&self, entry: &Arc<CacheEntry>, now: Timestamp) {
        let unwritten =
            self.lock_unwritten_hit_stats().get(&entry.key).filter(|queued| queued.object == entry.object).cloned();
        entry.uses.fetch_max(unwritten.map_or(0, |queued| queued.use_count()), Ordering::Relaxed);
        if now.since(Timestamp(entry.used_at.swap(now.0, Ordering::Relaxed))) > HIT_STATS_WRITE_INTERVAL {
            self.queue_hit_stats_write(entry);
        }
    }

    /// Records a cache hit on `entry`, by updating its use count and last-used time.
    pub fn record_hit(&self, entry: &Arc<CacheEntry>, now: Timestamp) {
        entry.record_use(now);
        self.queue_hit_stats_write(entry);
    }

    /// Like [`Self::record_hit`], for an index entry that has had a hit before. Takes no lock if the entry was last
    /// used within `HIT_STATS_WRITE_INTERVAL`, because its statistics are then already queued for writing.
    pub fn record_repeated_hit(&self, entry: &Arc<CacheEntry>, now: Timestamp) {
        let written = entry.last_used_at();
        entry.record_use(now);
        if now.since(written) > HIT_STATS_WRITE_INTERVAL {
            self.queue_hit_stats_write(entry);
        }
    }

    pub(super) fn queue_hit_stats_write(&self, entry: &Arc<CacheEntry>) {
        let mut unwritten = self.lock_unwritten_hit_stats();
        if unwritten.len() < UNWRITTEN_HIT_STATS_MAX {
            unwritten.insert(entry.key, entry.clone());
        }
    }

    /// Records that upstream revalidated an entry at the time `revalidated_at`.
    pub fn mark_revalidated_at(&self, entry: &Arc<CacheEntry>, revalidated_at: Timestamp) {
        entry.confirmed_at.fetch_max(revalidated_at.0, Ordering::Relaxed);
        self.queue_hit_stats_write(entry);
    }

    /// Records that upstream has just revalidated an entry.
    pub fn mark_revalidated(&self, entry: &Arc<CacheEntry>) {
        entry.confirmed_at.store(self.0.clock.now().0, Ordering::Relaxed);
        self.queue_hit_stats_write(entry);
    }

    /// Like [`Self::mark_revalidated`], and saves the new headers with [`Self::update_head`].
    pub async fn mark_revalidated_with_head(&self, entry: &Arc<CacheEntry>, head: CachedResponseHead) {
        self.mark_revalidated(entry);
        if head != entry.head {
            let store = self.clone();
            let entry = entry.clone();
            let _ = tasks::run_disk_job("update headers", move || store.update_head(&entry, head)).await;
        }
    }

    /// Saves an entry with new headers. An entry that has since been replaced or removed is not restored. Blocks on the
    /// disk.
    pub fn update_head(&self, entry: &Arc<CacheEntry>, head: CachedResponseHead) {
        if head == entry.head {
            return;
        }
        let metadata = NewObjectMetadata {
            url: entry.url.clone(),
            key: entry.key,
            class: entry.class,
            head,
            total: Some(entry.size),
            digest: entry.digest.clone(),
            confirmed_at: None,
        };
        let mut updated = CacheEntry::new(&metadata, entry.object, entry.size, self.0.clock.now());
        updated.confirmed_at = AtomicU64::new(entry.revalidated_at().0);
        updated.stored_at = entry.stored_at;
        updated.uses = AtomicU64::new(entry.use_count());
        updated.was_listed = entry.was_listed().into();
        let entry_guard = self.lock_entry_changes();
        if self.key_refers_to_object(&entry_guard, &entry.key, &entry.object).unwrap_or(false) {
            self.0.hot.remove(&entry.key);
            self.queue_index_change(&entry_guard, IndexChange::Put(Arc::new(updated)));
        }
    }

    /// Returns whether `key` still refers to `object` in the index. The caller must hold the lock from
    /// `lock_entry_changes`, so that the entry cannot change meanwhile.
    pub(super) fn key_refers_to_object(
        &self,
        _entry_guard: &MutexGuard<'_, ()>,
        key: &KeyHash,
        object: &ObjectId,
    ) -> Result<bool, Fault> {
        Ok(self.0.index.look_up(key)?.is_some_and(|existing| existing.object == *object))
    }

    pub(super) fn lock_unwritten_hit_stats(&self) -> MutexGuard<'_, HashMap<KeyHash, Arc<CacheEntry>>> {
        self.0.unwritten_hit_stats.lock()
    }
}
