//! Removes objects from the cache because they are damaged, were purged, or no longer exist upstream.

use std::sync::Arc;

use imirror_base::fault::{Cause, Fault};
use imirror_content::KeyHash;

use super::changes::OBJECTS_PER_DELETE_BATCH;
use super::index::IndexChange;
use super::{CacheEntry, Store, files, run_blocking};

impl Store {
    /// Removes an object if the read error `fault` shows that the object is damaged, and returns whether it was
    /// removed. A read that failed because the object was replaced or evicted, or because its disk is unmounted,
    /// removes nothing.
    pub async fn remove_if_damaged(&self, entry: &Arc<CacheEntry>, fault: &Fault) -> bool {
        let store = self.clone();
        let entry = entry.clone();
        let fault = fault.clone();
        let remove = move || Ok(store.remove_if_damaged_blocking(&entry, &fault));
        run_blocking("remove a damaged file", remove).await.unwrap_or(false)
    }

    /// Like [`Self::remove_if_damaged`], but blocks the calling thread.
    pub(super) fn remove_if_damaged_blocking(&self, entry: &CacheEntry, fault: &Fault) -> bool {
        let is_damaged =
            matches!(fault.cause, Cause::Corrupt { .. }) && self.is_on_original_device() && self.remove_entry(entry);
        if is_damaged {
            tracing::warn!(url = %entry.url, %fault, "removed a corrupt file from the cache");
        }
        is_damaged
    }

    /// Removes a key from the cache. If the object is cached under both its URL and its digest, both keys are removed.
    /// Returns whether `key` existed.
    pub async fn remove(&self, key: KeyHash) -> Result<bool, Fault> {
        Ok(self.remove_without_waiting(vec![key], |_| true).await? > 0)
    }

    /// Removes those `keys` whose entries match `is_selected`, like [`Self::remove`], and returns their number. Waits
    /// for the removals to be written, so that a crash cannot undo them.
    pub async fn remove_where(
        &self,
        keys: Vec<KeyHash>,
        is_selected: impl Fn(&CacheEntry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        run_blocking("remove", move || {
            let removed = store.remove_keys(&keys, &is_selected)?;
            store.wait_until_removals_written()?;
            Ok(removed)
        })
        .await
    }

    /// Like [`Self::remove_where`], but does not wait for the index, which may be unwritable. The entries can then
    /// return after a restart.
    pub async fn remove_without_waiting(
        &self,
        keys: Vec<KeyHash>,
        is_selected: impl Fn(&CacheEntry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        run_blocking("remove", move || store.remove_keys(&keys, is_selected)).await
    }

    /// Removes all entries that match `is_selected` and whose URL starts with `prefix`, and returns their number. Waits
    /// for the removals to be written, so that a crash cannot undo them.
    pub async fn remove_by_url_prefix(
        &self,
        prefix: String,
        is_selected: impl Fn(&CacheEntry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        run_blocking("purge", move || {
            let mut keys = Vec::new();
            let mut removed = 0;
            let mut failed = None;
            let mut remove = |keys: &mut Vec<KeyHash>| {
                match store.remove_keys(keys, &is_selected) {
                    Ok(count) => removed += count,
                    Err(fault) => failed = Some(fault),
                }
                keys.clear();
            };
            let mut visit = |entry: Arc<CacheEntry>| {
                keys.extend(entry.url.as_str().starts_with(&prefix).then_some(entry.key));
                if keys.len() >= OBJECTS_PER_DELETE_BATCH {
                    remove(&mut keys);
                }
            };
            store.0.index.pending_entries().into_iter().for_each(&mut visit);
            store.for_each_written_entry(visit)?;
            remove(&mut keys);
            store.wait_until_removals_written()?;
            failed.map_or(Ok(removed), Err)
        })
        .await
    }

    /// Removes those `keys` whose entries match `is_selected`, and returns their number. Blocks the calling thread.
    pub(super) fn remove_keys(
        &self,
        keys: &[KeyHash],
        is_selected: impl Fn(&CacheEntry) -> bool,
    ) -> Result<u64, Fault> {
        // A download holds this lock while it is being committed to the cache. Wait for the lock, so that a newly
        // committed object under one of the `keys` is removed too.
        let _files_guard = self.lock_object_files();
        let mut removed = 0;
        let mut entry_files = Vec::new();
        for key in keys {
            let Some(entry) = self.0.index.look_up(key)?.filter(|entry| is_selected(entry)) else { continue };
            let entry_keys = [Some(entry.key), self.paired_url_or_digest_key(&entry)];
            removed += u64::from(self.remove_entry(&entry));
            // Delete the `.entry` files (on-disk copies of the index entry) now. After a crash, the index is rebuilt
            // from those files, which would otherwise restore the removed entry.
            entry_files
                .extend(entry_keys.into_iter().flatten().map(|key| self.0.files.entry_file_path(&entry.object, &key)));
        }
        files::remove_files_in_parallel(&entry_files);
        Ok(removed)
    }

    /// Removes `entry` from the cache. If the object is cached under both its URL and its digest, removes both keys. A
    /// key that now refers to another object is kept. Returns whether a key was removed. Blocks on the disk if the
    /// index is not in memory.
    pub(super) fn remove_entry(&self, entry: &CacheEntry) -> bool {
        let mut removed = false;
        for key in [Some(entry.key), self.paired_url_or_digest_key(entry)].into_iter().flatten() {
            let entry_guard = self.lock_entry_changes();
            // Also remove a key whose index entry cannot be read, because its object may be damaged.
            if self.key_refers_to_object(&entry_guard, &key, &entry.object).unwrap_or(true) {
                self.0.hot.remove(&key);
                self.lock_unwritten_hit_stats().remove(&key);
                self.queue_index_change(&entry_guard, IndexChange::Remove(key));
                removed = true;
            }
        }
        removed
    }

    /// Blocks until all removals so far are written to the index.
    ///
    /// # Errors
    /// Fails after ten seconds. The removals then stay in effect in memory, and the index writer keeps trying.
    fn wait_until_removals_written(&self) -> Result<(), Fault> {
        let mut removed = self.0.index.pending_removals();
        for _ in 0..2000 {
            removed.retain(|key| self.0.index.is_being_removed(key));
            if removed.is_empty() {
                return Ok(());
            }
            self.yield_to_index_writer();
        }
        tracing::warn!("the index cannot be written; files that were just purged may reappear after a crash");
        let detail = "this node has not saved the purge, so the files can return after a restart. Check whether the \
                      disk is full, read-only or overloaded, and then repeat the purge";
        Err(Fault::new(Cause::Disk { detail: detail.into() }))
    }
}
