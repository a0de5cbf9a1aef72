//! Syncs published objects to disk on a background thread. Downloads never wait for this thread: when its queue is
//! full, further objects are not synced.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use super::{Entry, PartialObject, files};
use crate::fault::Fault;

/// Maximum number of objects waiting to be synced. Each holds an open file.
pub(super) const WAITING_MAX: usize = 1024;

/// Maximum number of objects in a batch. Each directory is synced once per batch.
const BATCH_MAX: usize = 256;

/// An object that is already visible to lookups but has not been synced.
pub(super) type PublishedObject = (Arc<PartialObject>, Arc<Entry>);

/// Syncs queued objects until the sender is dropped.
pub(super) fn run_sync_worker(queue: &Receiver<PublishedObject>) {
    while let Ok(first) = queue.recv() {
        let mut dirs: BTreeMap<PathBuf, Vec<PublishedObject>> = BTreeMap::new();
        for (partial, entry) in std::iter::once(first).chain(queue.try_iter().take(BATCH_MAX - 1)) {
            match partial.sync_data() {
                Ok(()) => dirs.entry(partial.object_dir(&entry)).or_default().push((partial, entry)),
                Err(fault) => drop_unsynced(&partial, &entry, &fault),
            }
        }
        for (dir, published) in dirs {
            let synced = files::sync_dir(&dir).map_err(|e| Fault::disk(dir.display(), &e));
            for (partial, entry) in published {
                match &synced {
                    Ok(()) => partial.store().put_or_delete(&entry),
                    Err(fault) => drop_unsynced(&partial, &entry, fault),
                }
            }
        }
    }
}

/// Removes an object whose sync failed. Its data may be lost even if a later sync succeeds.
fn drop_unsynced(partial: &PartialObject, entry: &Arc<Entry>, fault: &Fault) {
    tracing::warn!(url = %entry.url, %fault, "removed a file from the cache because syncing it failed");
    partial.store().remove_entry(entry);
    partial.store().put_or_delete(entry);
}
