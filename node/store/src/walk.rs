//! Iterates over everything in the store.

use std::collections::HashSet;
use std::sync::Arc;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::KeyHash;
use serde::Serialize;

use super::index::IndexChange;
use super::{Blob, CacheEntry, Store, run_blocking};

/// Number of entries read per transaction when iterating over the whole index.
const ENTRIES_PER_READ_TRANSACTION: usize = 256;

/// The results of verifying all cached objects with [`Store::verify_all_objects`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct VerifyReport {
    pub checked: u64,
    pub bytes: u64,
    /// URLs whose objects were damaged or missing, and have been removed from the cache.
    pub damaged: Vec<String>,
}

impl Store {
    /// Calls `visit` for every entry, including the entries that are not in the on-disk index yet. Blocks until all
    /// entries have been read.
    pub fn for_each_entry(&self, mut visit: impl FnMut(Arc<CacheEntry>)) -> Result<(), Fault> {
        let unwritten = self.0.index.pending_entries();
        let visited: HashSet<KeyHash> = unwritten.iter().map(|entry| entry.key).collect();
        unwritten.into_iter().for_each(&mut visit);
        self.for_each_written_entry(|entry| {
            if !visited.contains(&entry.key) {
                visit(entry);
            }
        })
    }

    /// Reports every index entry to the registered `StoreObserver`. Blocks until all entries have been read.
    pub fn report_all_entries_to_observer(&self) -> Result<(), Fault> {
        let Some(observer) = self.0.observer.get() else { return Ok(()) };
        self.for_each_written_entry(|entry| {
            // The entry may have been removed since it was read from the index, so look it up again while holding the
            // lock that serialises changes to entries.
            let entry_guard = self.lock_entry_changes();
            if self.0.index.look_up(&entry.key).is_ok_and(|indexed| indexed.is_some()) {
                observer.on_stored(&entry);
                self.0.large.track_if_large(&entry);
                // A confirmation in the future is read as none. Unless that is saved, it counts once its time has come.
                if entry.revalidated_at() == Timestamp::default() {
                    self.queue_index_change(&entry_guard, IndexChange::Touch(entry.clone()));
                }
            }
        })
    }

    /// Verifies all objects and removes the damaged ones. Calls `progress` with the report so far after each object.
    pub async fn verify_all_objects(
        &self,
        progress: impl Fn(&VerifyReport) + Send + 'static,
    ) -> Result<VerifyReport, Fault> {
        let store = self.clone();
        run_blocking("verify", move || {
            store.wait_until_entries_written();
            let mut report = VerifyReport::default();
            let mut intact = HashSet::new();
            store.for_each_written_entry(|entry| {
                // Most objects have two keys, a URL and a digest, but need to be verified only once.
                if intact.contains(&entry.object) {
                    return;
                }
                report.checked += 1;
                report.bytes += entry.size;
                let checked =
                    Blob::open(&store.0.files, &entry, &store.0.clock).and_then(|blob| blob.verify_whole_file());
                match checked {
                    Ok(_) => drop(intact.insert(entry.object)),
                    Err(fault) if store.remove_if_damaged_blocking(&entry, &fault) => {
                        report.damaged.push(entry.url.to_string())
                    }
                    Err(_) => {}
                }
                progress(&report);
            })?;
            Ok(report)
        })
        .await
    }

    /// Calls `visit` for every entry in the on-disk index that has no unwritten change. No transaction is open during
    /// the calls, so redb can reuse freed pages. Blocks on the disk.
    pub(super) fn for_each_written_entry(&self, mut visit: impl FnMut(Arc<CacheEntry>)) -> Result<(), Fault> {
        let mut next = Some(0u128);
        while let Some(from) = next {
            let page = self.0.index.read_entries_from(KeyHash(from.to_be_bytes()), ENTRIES_PER_READ_TRANSACTION)?;
            next = page.last().and_then(|last| u128::from_be_bytes(last.key.0).checked_add(1));
            for entry in page {
                self.wait_for_index_writer();
                visit(entry);
            }
        }
        self.0.index.mark_bloom_filter_complete();
        Ok(())
    }
}
