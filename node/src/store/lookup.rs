//! Looks up and opens objects, and records their use and revalidation.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::MutexGuard;

use super::hot::HotObject;
use super::index::IndexChange;
use super::{Blob, Entry, Head, ObjectId, ObjectPlan, Store, run_blocking};
use crate::content::KeyHash;
use crate::fault::Fault;
use crate::os::clock::Timestamp;

/// Interval at which usage statistics are written to the index.
pub(super) const TOUCH_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of entries with unwritten statistics. Further entries are updated only in memory.
const TOUCHED_MAX: usize = 65_536;

impl Store {
    /// Finds an open object, without touching the disk.
    pub fn lookup_hot(&self, key: &KeyHash) -> Option<Arc<HotObject>> {
        self.0.hot.get(key)
    }

    /// Returns the entry for a key, reading the index if the entry is not hot.
    pub async fn lookup(&self, key: KeyHash) -> Result<Option<Arc<Entry>>, Fault> {
        if let Some(hot) = self.0.hot.get(&key) {
            return Ok(Some(hot.entry.clone()));
        }
        if self.0.index.is_definitely_absent(&key) {
            return Ok(None);
        }
        let store = self.clone();
        let found = run_blocking("look up", move || store.0.index.look_up(&key)).await?;
        if let Some(entry) = &found {
            self.record_lookup(entry, self.0.clock.now());
        }
        Ok(found)
    }

    /// Opens the object of an entry. If the object is missing or damaged, removes the entry and fails with `Corrupt`.
    pub async fn open_blob(&self, entry: &Arc<Entry>) -> Result<Arc<Blob>, Fault> {
        if let Some(hot) = self.0.hot.get(&entry.key)
            && hot.entry.object == entry.object
        {
            return Ok(hot.blob.clone());
        }
        let (store, wanted) = (self.clone(), entry.clone());
        let opened = run_blocking("open an object", move || {
            let blob = Arc::new(Blob::open(&store.0.files, &wanted, &store.0.clock)?);
            store.keep_hot(&wanted, &blob);
            Ok(blob)
        });
        opened.await.inspect_err(|fault| {
            self.drop_damaged(entry, fault);
        })
    }

    /// Adds an open object to the hot cache, unless its entry has since been replaced or removed. Blocks.
    pub(super) fn keep_hot(&self, entry: &Arc<Entry>, blob: &Arc<Blob>) {
        let _order = self.lock_order();
        let existing = self.0.index.look_up(&entry.key);
        if matches!(existing, Ok(Some(existing)) if existing.object == entry.object && existing.head == entry.head) {
            self.0.hot.insert(entry.key, HotObject::new(entry.clone(), blob.clone()));
        }
    }

    /// Records that an entry was read from the index. This protects the entry from eviction but does not count as a
    /// hit.
    fn record_lookup(&self, entry: &Arc<Entry>, now: Timestamp) {
        let unwritten = self.lock_touched().get(&entry.key).filter(|known| known.object == entry.object).cloned();
        entry.uses.fetch_max(unwritten.map_or(0, |known| known.use_count()), Ordering::Relaxed);
        if now.since(Timestamp(entry.used_at.swap(now.0, Ordering::Relaxed))) > TOUCH_INTERVAL {
            self.record_touched(entry);
        }
    }

    /// Records that a client was served from an entry.
    pub fn record_hit(&self, entry: &Arc<Entry>, now: Timestamp) {
        entry.touch(now);
        self.record_touched(entry);
    }

    /// Like [`Self::record_hit`], for an entry that has had a hit before. This function takes no lock while the entry
    /// is in constant use.
    pub fn touch(&self, entry: &Arc<Entry>, now: Timestamp) {
        let written = entry.used_at();
        entry.touch(now);
        if now.since(written) > TOUCH_INTERVAL {
            self.record_touched(entry);
        }
    }

    pub(super) fn record_touched(&self, entry: &Arc<Entry>) {
        let mut touched = self.lock_touched();
        if touched.len() < TOUCHED_MAX {
            touched.insert(entry.key, entry.clone());
        }
    }

    /// Records that upstream revalidated an entry at the time `then`.
    pub fn mark_revalidated_at(&self, entry: &Arc<Entry>, then: Timestamp) {
        entry.confirmed_at.fetch_max(then.0, Ordering::Relaxed);
        self.record_touched(entry);
    }

    /// Records that upstream has just revalidated an entry, optionally with updated headers. An entry that has since
    /// been replaced or removed is not restored. Blocks on the disk if the index is not in memory.
    pub fn mark_revalidated(&self, entry: &Arc<Entry>, head: Option<Head>) {
        let now = self.0.clock.now();
        entry.confirmed_at.store(now.0, Ordering::Relaxed);
        match head {
            Some(head) if head != entry.head => {
                let plan = ObjectPlan {
                    url: entry.url.clone(),
                    key: entry.key,
                    class: entry.class,
                    head,
                    total: Some(entry.size),
                    digest: entry.digest.clone(),
                    confirmed_at: None,
                };
                let mut updated = Entry::new(&plan, entry.object, entry.size, now);
                updated.stored_at = entry.stored_at;
                updated.uses = AtomicU64::new(entry.use_count());
                let order = self.lock_order();
                if self.key_refers_to(&order, &entry.key, &entry.object).unwrap_or(false) {
                    self.0.hot.remove(&entry.key);
                    self.queue_change(&order, IndexChange::Put(Arc::new(updated)));
                }
            }
            _ => self.record_touched(entry),
        }
    }

    /// Returns whether `key` still refers to `object`. The caller must hold the `lock_order` lock.
    pub(super) fn key_refers_to(
        &self,
        _order: &MutexGuard<'_, ()>,
        key: &KeyHash,
        object: &ObjectId,
    ) -> Result<bool, Fault> {
        Ok(self.0.index.look_up(key)?.is_some_and(|existing| existing.object == *object))
    }

    pub(super) fn lock_touched(&self) -> MutexGuard<'_, HashMap<KeyHash, Arc<Entry>>> {
        self.0.touched.lock()
    }
}
