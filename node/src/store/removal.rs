//! Removes objects from the cache because they are damaged, were purged, or no longer exist upstream.

use std::sync::Arc;
use std::time::Duration;

use super::changes::OBJECTS_PER_DELETE_BATCH;
use super::index::IndexChange;
use super::{Entry, Store, files, run_blocking};
use crate::content::KeyHash;
use crate::fault::{Cause, Fault};

impl Store {
    /// Removes an object if the read error `fault` shows that the object is damaged, and returns whether it was
    /// removed. A read that failed because the object was replaced or evicted, or because its disk is unmounted,
    /// removes nothing.
    pub fn remove_if_damaged(&self, entry: &Entry, fault: &Fault) -> bool {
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
        let store = self.clone();
        run_blocking("remove", move || Ok(store.remove_keys(&[key], |_| true)? > 0)).await
    }

    /// Removes those `keys` whose entries match `is_selected`, like [`Self::remove`], and returns their number. Waits
    /// for the removals to be written, so that a crash cannot undo them.
    pub async fn remove_where(
        &self,
        keys: Vec<KeyHash>,
        is_selected: impl Fn(&Entry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        run_blocking("remove", move || {
            let removed = store.remove_keys(&keys, &is_selected)?;
            store.flush_removals();
            Ok(removed)
        })
        .await
    }

    /// Removes all entries that match `is_selected` and whose URL starts with `prefix`, and returns their number. Waits
    /// for the removals to be written, so that a crash cannot undo them.
    pub async fn remove_by_url_prefix(
        &self,
        prefix: String,
        is_selected: impl Fn(&Entry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let store = self.clone();
        run_blocking("purge", move || {
            let (mut keys, mut removed, mut failed) = (Vec::new(), 0, None);
            let mut remove = |keys: &mut Vec<KeyHash>| {
                match store.remove_keys(keys, &is_selected) {
                    Ok(count) => removed += count,
                    Err(fault) => failed = Some(fault),
                }
                keys.clear();
            };
            let mut look = |entry: Arc<Entry>| {
                keys.extend(entry.url.as_str().starts_with(&prefix).then_some(entry.key));
                if keys.len() >= OBJECTS_PER_DELETE_BATCH {
                    remove(&mut keys);
                }
            };
            store.0.index.pending_entries().into_iter().for_each(&mut look);
            store.for_each_written_entry(look)?;
            remove(&mut keys);
            store.flush_removals();
            failed.map_or(Ok(removed), Err)
        })
        .await
    }

    /// Removes those `keys` whose entries match `is_selected`, and returns their number. Blocks.
    pub(super) fn remove_keys(&self, keys: &[KeyHash], is_selected: impl Fn(&Entry) -> bool) -> Result<u64, Fault> {
        // Take the `naming` lock to wait for any download that is being committed to the cache, so that its object is
        // removed too.
        let _naming = self.lock_object_files();
        let (mut removed, mut copies) = (0, Vec::new());
        for key in keys {
            let Some(entry) = self.0.index.look_up(key)?.filter(|entry| is_selected(entry)) else { continue };
            let names = [Some(entry.key), self.paired_url_or_digest_key(&entry)];
            removed += u64::from(self.remove_entry(&entry));
            // Delete the `.entry` files now. Otherwise, if the entry has not reached the index yet, the directory scan
            // after a crash would restore it from those files.
            copies.extend(names.into_iter().flatten().map(|key| self.0.files.entry_path(&entry.object, &key)));
        }
        files::remove_all(&copies);
        Ok(removed)
    }

    /// Removes an entry's key and the object's matching URL key or digest key, unless they now refer to another object.
    /// Returns whether a key was removed. Blocks on the disk if the index is not in memory.
    pub(super) fn remove_entry(&self, entry: &Entry) -> bool {
        let mut removed = false;
        for key in [Some(entry.key), self.paired_url_or_digest_key(entry)].into_iter().flatten() {
            let order = self.lock_entry_changes();
            // Also remove a key whose index entry cannot be read, because its object may be damaged.
            if self.key_refers_to(&order, &key, &entry.object).unwrap_or(true) {
                self.0.hot.remove(&key);
                self.lock_unwritten_usage().remove(&key);
                self.queue_index_change(&order, IndexChange::Remove(key));
                removed = true;
            }
        }
        removed
    }

    /// Blocks until all removals so far are written to the index, for at most ten seconds.
    pub(super) fn flush_removals(&self) {
        let mut removed = self.0.index.pending_removals();
        for _ in 0..2000 {
            removed.retain(|key| self.0.index.is_being_removed(key));
            if removed.is_empty() {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        tracing::warn!("the index cannot be written; files that were just purged may reappear after a crash");
    }
}
