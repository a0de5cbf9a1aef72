//! Syncs new objects to disk before the index lists them. Only the index writer thread waits for that.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use super::index::IndexChange;
use super::{CacheEntry, Store, files};

/// Up to this many objects are synced one by one, which costs a disk flush each. For more, the whole file system is
/// synced at once, although that also waits for the data of running downloads and of other programs.
const SEPARATELY_SYNCED_OBJECTS_MAX: usize = 16;

impl Store {
    /// Syncs the content of the objects that `batch` adds. Their directories need no sync, because an index entry
    /// without its file is a miss. Blocks on the disk.
    pub(super) fn sync_new_objects(&self, batch: &[IndexChange]) {
        let entries = || batch.iter().filter_map(added_entry);
        let objects: BTreeSet<_> = entries().map(|entry| entry.object).collect();
        let sync_file_system = || File::open(self.files().cache_dir()).is_ok_and(|dir| rustix::fs::syncfs(dir).is_ok());
        if objects.len() > SEPARATELY_SYNCED_OBJECTS_MAX && sync_file_system() {
            return;
        }
        for object in objects {
            let file = files::open_regular_file(&self.files().object_path(&object));
            let Ok(Err(error)) = file.map(|file| file.sync_data()) else { continue };
            // The data may be lost even if a later sync succeeds.
            for entry in entries().filter(|entry| entry.object == object) {
                if self.remove_entry(entry) {
                    tracing::warn!(url = %entry.url, %error, "removed a file from the cache because syncing it to disk failed");
                }
            }
        }
    }
}

fn added_entry(change: &IndexChange) -> Option<&Arc<CacheEntry>> {
    if let IndexChange::Put(entry) = change { Some(entry) } else { None }
}
