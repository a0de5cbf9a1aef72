//! Rebuilds the index from the files in the cache directory after an unclean shutdown or damage to the index.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::index::IndexChange;
use super::{ObjectId, Store};

/// The message that `imirror status` shows while the index is being rebuilt.
pub(super) const INDEX_REBUILD_MESSAGE: &str =
    "the index was damaged and is being rebuilt; until then, some cached files may be downloaded again";

impl Store {
    /// Checks the index for damage. After an unclean shutdown or the loss of the index, also adds all objects in the
    /// cache directory to the index and deletes orphaned files. Blocks the caller, but the store keeps serving.
    pub fn reconcile_index_with_files(&self) {
        // A read-only index cannot record the result. It is rebuilt when it becomes writable.
        if self.0.index.is_read_only() {
            return;
        }
        let _guard = self.0.scan_lock.lock();
        self.check_index_for_damage(self.0.needs_scan.load(Ordering::Relaxed));
        let replacements = self.0.index.replacement_count();
        if !self.0.needs_scan.load(Ordering::Relaxed) && !self.is_index_lost() {
            return;
        }
        let is_needed = |object: &ObjectId| {
            self.0.index.has_pending_entry_for_object(object) || self.0.index.references_object(object)
        };
        let files = &self.0.files;
        let started = self.0.clock.now();
        let scanned = files.for_each_entry_file(|path| self.index_entry_file(path));
        let cleaned = files.remove_orphaned_objects(|| self.lock_object_files(), is_needed);
        match cleaned.and(scanned) {
            Ok(entries) => {
                let seconds = self.0.clock.now().since(started).as_secs();
                tracing::info!("scanned the cache directory: {entries} entries in {seconds} s");
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot read part of the cache directory; its files may be missing from the index"
            ),
        }
        self.0.needs_scan.store(false, Ordering::Relaxed);
        self.0.rebuilt_replacements.store(replacements, Ordering::Relaxed);
        self.evict_in_background();
    }

    /// Blocks until the index lists all cached files. That is not the case while the index is being rebuilt.
    pub fn wait_until_index_is_complete(&self) {
        if self.0.needs_scan.load(Ordering::Relaxed) || self.is_index_lost() {
            self.reconcile_index_with_files();
        }
    }

    /// Checks the index so that damage is found early. With `check_entries`, reads every entry. Blocks the calling
    /// thread.
    pub(super) fn check_index_for_damage(&self, check_entries: bool) {
        if let Err(fault) = self.0.index.check_consistency(check_entries) {
            tracing::warn!(%fault, "the index cannot be read from the cache directory");
        }
    }

    /// Returns how many times an unusable index has been replaced since the store was opened.
    pub fn index_replacement_count(&self) -> u64 {
        self.0.index.replacement_count()
    }

    /// Returns whether the index was lost and has not been rebuilt yet.
    pub(super) fn is_index_lost(&self) -> bool {
        self.0.index.replacement_count() != self.0.rebuilt_replacements.load(Ordering::Relaxed)
    }

    /// Starts rebuilding the index in the background if the index was lost, unless the cache directory is already being
    /// scanned.
    pub(super) fn start_index_rebuild_if_lost(&self) {
        if !self.is_index_lost() || self.0.scan_lock.try_lock().is_none() {
            return;
        }
        let store = self.clone();
        let started =
            std::thread::Builder::new().name("rebuild-index".into()).spawn(move || store.reconcile_index_with_files());
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the thread that rebuilds the cache index");
        }
    }

    /// Adds the entry in the `.entry` file at `path` to the index, unless the entry is already indexed or was removed
    /// during the directory scan. If a crash left two versions under one key, the newer version is kept.
    pub(super) fn index_entry_file(&self, path: &Path) {
        self.wait_for_index_writer();
        // Lock the object files, so that no other thread adds or deletes this object while its entry is being indexed.
        let _files_guard = self.lock_object_files();
        let entry = match self.0.files.read_entry_file(path, self.0.clock.now()) {
            Ok(Some(entry)) => entry,
            Ok(None) => return drop(std::fs::remove_file(path)),
            Err(error) => return tracing::warn!(%error, "cannot add {} to the cache index", path.display()),
        };
        let entry_guard = self.lock_entry_changes();
        let should_index = match self.0.index.look_up(&entry.key) {
            Ok(Some(indexed)) if indexed.object != entry.object => {
                let is_newer = entry.stored_at > indexed.stored_at;
                if !is_newer {
                    let _ = std::fs::remove_file(path);
                }
                is_newer
            }
            _ => self.0.index.has_no_entry_or_pending_change(&entry.key),
        };
        if should_index {
            self.0.hot.remove(&entry.key);
            self.queue_index_change(&entry_guard, IndexChange::Put(Arc::new(entry)));
        }
    }
}
