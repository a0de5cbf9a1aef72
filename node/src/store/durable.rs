//! Syncs (fsync) the files of completed downloads to disk on a background thread. Downloads never wait for this thread:
//! when its queue is full, further objects are indexed without a sync.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use super::{CacheEntry, PartialObject, files};
use crate::fault::Fault;

/// Maximum number of objects waiting to be synced to disk. Each of them holds an open file.
pub(super) const FSYNC_QUEUE_OBJECTS_MAX: usize = 1024;

/// Maximum number of objects that are synced to disk in one batch. Each directory is synced once per batch.
const OBJECTS_PER_FSYNC_BATCH_MAX: usize = 256;

/// A completed download and its index entry. Lookups already see the entry, but the file has not been synced to disk.
pub(super) type UnsyncedObject = (Arc<PartialObject>, Arc<CacheEntry>);

/// Runs the sync thread, which syncs queued objects to disk until the queue is closed.
pub(super) fn run_fsync_worker(queue: &Receiver<UnsyncedObject>) {
    while let Ok(first) = queue.recv() {
        let mut dirs: BTreeMap<PathBuf, Vec<UnsyncedObject>> = BTreeMap::new();
        for (partial, entry) in std::iter::once(first).chain(queue.try_iter().take(OBJECTS_PER_FSYNC_BATCH_MAX - 1)) {
            match partial.sync_data() {
                Ok(()) => dirs.entry(partial.object_dir(&entry)).or_default().push((partial, entry)),
                Err(fault) => remove_after_failed_fsync(&partial, &entry, &fault),
            }
        }
        for (dir, objects) in dirs {
            // Some file systems cannot sync a directory. The objects are kept, because their data is on disk. At worst,
            // a power cut loses a file's name, and an index entry without its file is treated as a miss.
            if let Err(error) = files::sync_dir(&dir) {
                tracing::debug!(%error, "cannot sync the directory {} to disk", dir.display());
            }
            for (partial, entry) in objects {
                partial.store().index_entry_or_delete_if_replaced(&entry);
            }
        }
    }
}

/// Removes an object from the cache after its fsync failed. The data may be lost even if a later fsync succeeds.
fn remove_after_failed_fsync(partial: &PartialObject, entry: &Arc<CacheEntry>, fault: &Fault) {
    tracing::warn!(url = %entry.url, %fault, "removed a file from the cache because syncing it to disk failed");
    partial.store().remove_entry(entry);
    partial.store().index_entry_or_delete_if_replaced(entry);
}
