//! Fills the index from the files in the cache folder, after an unclean stop or damage to the index.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::index::Change;
use super::{ObjectId, Store};

/// Why the store does less than it should while the index is made again.
pub(super) const INDEX_LOST: &str =
    "the index was damaged and is being rebuilt; until then, some cached files may be downloaded again";

impl Store {
    /// After an unclean stop or with a new index: adds all objects in the folder to the index, and deletes files that no entry names. Blocks
    /// until that is done, while the store serves. Does nothing after a clean stop.
    pub fn reconcile(&self) {
        let _one_at_a_time = self.0.reading.lock();
        self.check_index(self.0.scanning.load(Ordering::Relaxed));
        let losses = self.0.index.losses();
        if !self.0.scanning.load(Ordering::Relaxed) && !self.is_index_lost() {
            return;
        }
        let is_needed = |object: &ObjectId| self.0.index.is_awaited(object) || self.0.index.names(object);
        let files = &self.0.files;
        let begun = self.0.clock.now();
        let scanned = files.scan(|path| self.take_in(path));
        let tidied = files.remove_orphans(|| self.naming(), is_needed);
        match tidied.and(scanned) {
            Ok(entries) => {
                let seconds = self.0.clock.now().since(begun).as_secs();
                tracing::info!("scanned the cache directory: {entries} entries in {seconds} s");
            }
            Err(error) => tracing::warn!(%error, "cannot read part of the cache directory"),
        }
        self.0.scanning.store(false, Ordering::Relaxed);
        self.0.filled.store(losses, Ordering::Relaxed);
        self.evict_behind();
    }

    /// Reads the index, so that damage is found while it can be mended; with `all` every entry. Blocks on the disk.
    pub(super) fn check_index(&self, all: bool) {
        if let Err(fault) = self.0.index.check(all) {
            tracing::warn!(%fault, "the index cannot be read");
        }
    }

    /// How often the index could not be used and has been made again since the start.
    pub fn index_losses(&self) -> u64 {
        self.0.index.losses()
    }

    /// Has the index lost what was in it, and has that not been found again yet?
    pub(super) fn is_index_lost(&self) -> bool {
        self.0.index.losses() != self.0.filled.load(Ordering::Relaxed)
    }

    /// Starts a thread that reads the folder, if the index is lost and nobody does so yet.
    pub(super) fn refill_index(&self) {
        if !self.is_index_lost() || self.0.reading.try_lock().is_none() {
            return;
        }
        let store = self.clone();
        let started = std::thread::Builder::new().name("refill".into()).spawn(move || store.reconcile());
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the scan of the cache directory");
        }
    }

    /// Adds an entry that a scan has found, unless it is known or was removed during the scan. A kill may leave two versions under one key: the
    /// newer one stays.
    pub(super) fn take_in(&self, path: &Path) {
        self.wait_for_writer();
        // It is neither just being published nor just being deleted.
        let _naming = self.naming();
        let entry = match self.0.files.read_entry(path, self.0.clock.now()) {
            Ok(Some(entry)) => entry,
            Ok(None) => return drop(std::fs::remove_file(path)),
            Err(error) => return tracing::warn!(%error, "cannot add {} to the index", path.display()),
        };
        let order = self.order();
        let is_wanted = match self.0.index.look_up(&entry.key) {
            Ok(Some(known)) if known.object != entry.object => {
                let is_newer = entry.stored_at > known.stored_at;
                if !is_newer {
                    let _ = std::fs::remove_file(path);
                }
                is_newer
            }
            _ => self.0.index.is_unknown(&entry.key),
        };
        if is_wanted {
            self.0.hot.remove(&entry.key);
            self.change(&order, Change::Put(Arc::new(entry)));
        }
    }
}
