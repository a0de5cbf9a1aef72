//! Manages disk space. Evicts the least valuable objects, so that the cache stays within its size limit and leaves some
//! disk space free for other programs. Logs each disk problem once.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};

use imirror_base::config::CacheSize;
use imirror_base::fault::{Cause, ErrorSource, Fault};
use imirror_base::os::disk::{self, DiskSpace};
use imirror_base::os::{entropy, tasks};
use imirror_content::KeyHash;
use imirror_content::repository::Standing;
use parking_lot::MutexGuard;

use super::eviction::{self, EvictionCandidate, EvictionScope, UsageAndLimits};
use super::files::CacheFiles;
use super::index::{IndexChange, UnreferencedFiles};
use super::{CacheEntry, NewObjectMetadata, ObjectId, PartialObject, Store, StoreInner, WritePurpose};

/// Number of index entries in the random sample from which objects are chosen for eviction.
const EVICTION_SAMPLE_ENTRIES: usize = 64;

/// The size of the sample if objects are evicted by their last use. That order does not prefer large objects, so one
/// download can displace many small ones, and would use up the old objects of a smaller sample.
const LRU_EVICTION_SAMPLE_ENTRIES: usize = 256;

/// Number of large objects that are added to each random sample of eviction candidates.
const LARGE_OBJECTS_PER_EVICTION_SAMPLE: usize = 16;

/// Maximum number of random samples that eviction draws while looking for an object that the write may evict.
const EVICTION_SAMPLES_MAX: usize = 4;

/// Maximum number of keys that are evicted in one step, which is a single index write. The step is kept short because
/// other downloads wait for it.
const KEYS_PER_EVICTION_STEP_MAX: usize = 128;

/// Maximum number of eviction steps (index writes) that a download waits for. The background eviction thread frees the
/// rest of the space.
const EVICTION_STEPS_PER_DOWNLOAD_MAX: usize = 2;

/// Temporary files may exceed the cache size by this percentage, so that a full node can still relay.
const TEMPORARY_FILE_ALLOWANCE_PERCENT: u64 = 5;

/// Number of bytes to evict when a write fails with "disk full" although the file system reports free space.
const BYTES_EVICTED_ON_DISK_FULL: u64 = 8 * 1024 * 1024;

/// Runs the background eviction thread until the store is closed.
pub(super) fn run_eviction_worker(store: &Weak<StoreInner>, wakeups: &Receiver<()>) {
    while wakeups.recv().is_ok() {
        let Some(store) = store.upgrade().map(Store) else { return };
        store.evict_until_within_limits();
    }
}

impl Store {
    /// Frees as much disk space as `purpose` allows, and starts a download. Fails with `TooLarge` or `DiskFull` if the
    /// download does not fit. Blocks the calling thread.
    pub fn begin_download(
        &self,
        metadata: NewObjectMetadata,
        purpose: WritePurpose,
    ) -> Result<Arc<PartialObject>, Fault> {
        let begin = || {
            self.reopen_cache_dir_if_replaced()?;
            let partial = self.reserve_space_and_begin_download(metadata, purpose)?;
            partial.create_file_now_if_disk_is_suspect().map(|()| partial)
        };
        let result = begin();
        self.record_write_result(result.as_ref().err());
        result
    }

    /// Returns whether a temporary file was recently requested for `key`, so that its content was served but not cached.
    pub fn was_passed_on(&self, key: &KeyHash) -> bool {
        self.0.passed_on.peek(key).is_some()
    }

    /// Creates a placeholder for content that is streamed without being stored. Every write to the placeholder fails.
    pub fn begin_uncached_download(&self, metadata: NewObjectMetadata) -> Arc<PartialObject> {
        PartialObject::new_uncached(self, metadata, Fault::internal("an uncached stream has no file to write to"))
    }

    /// Frees and reserves disk space for a download.
    fn reserve_space_and_begin_download(
        &self,
        metadata: NewObjectMetadata,
        purpose: WritePurpose,
    ) -> Result<Arc<PartialObject>, Fault> {
        match purpose {
            WritePurpose::Needed => self.make_space_for_large_file(&metadata)?,
            WritePurpose::Temporary => self.0.passed_on.insert(metadata.key, ()),
            _ => {}
        }
        let min_bytes = metadata.total.or_else(|| self.0.oversized.get(&metadata.key)).unwrap_or(0);
        let make_space = || {
            let guard = self.lock_eviction();
            self.make_space(&metadata, min_bytes, purpose).map(|()| guard)
        };
        let _guard = match make_space() {
            // The space for unwritten index entries is overestimated, and an import has time to wait for them.
            Err(_) if purpose == WritePurpose::Import => {
                self.wait_until_entries_written();
                make_space()?
            }
            result => result?,
        };
        Ok(PartialObject::begin(self, metadata, purpose))
    }

    pub(super) fn size_limit_bytes(&self) -> u64 {
        let limit = match self.0.size {
            CacheSize::Bytes(bytes) => bytes,
            CacheSize::Percent(percent) => self.0.disk_space.lock().total / 100 * u64::from(percent),
        };
        limit.min(self.0.size_max)
    }

    /// Sets the number of bytes that other parts of imirror store under the cache directory, such as parsed package
    /// indexes. These bytes count towards the size limit.
    pub fn set_bytes_used_by_other_modules(&self, bytes: u64) {
        self.0.external_bytes_stored.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of objects and interrupted downloads.
    pub(super) fn content_bytes(&self) -> u64 {
        self.0.index.total_bytes() + self.lock_partial_files().suspended_download_bytes()
    }

    /// Returns the bytes that can be evicted: objects, their index entries, and interrupted downloads.
    fn evictable_bytes(&self) -> u64 {
        self.content_bytes() + self.0.index.entry_bytes()
    }

    /// Returns the bytes that cannot be evicted: downloads in progress, temporary files beyond their allowance, and the
    /// files of other modules and of the private store.
    pub(super) fn unevictable_bytes(&self) -> u64 {
        let temporary = self.reserved_bytes(WritePurpose::Temporary).saturating_sub(self.temporary_file_allowance());
        let private = self.0.private_store.get().map_or(0, |it| it.evictable_bytes() + it.unevictable_bytes());
        self.bytes_reserved_for_downloads() + temporary + private + self.0.external_bytes_stored.load(Ordering::Relaxed)
    }

    /// Returns the bytes of temporary files that do not count towards the cache size.
    pub(super) fn temporary_file_allowance(&self) -> u64 {
        self.size_limit_bytes() / 100 * TEMPORARY_FILE_ALLOWANCE_PERCENT
    }

    /// Returns the bytes that are reserved for the downloads in progress that will be cached.
    pub(super) fn bytes_reserved_for_downloads(&self) -> u64 {
        self.reserved_bytes(WritePurpose::Needed)
    }

    /// Returns the bytes that are reserved for all writes that share a limit with `purpose`.
    pub(super) fn reserved_bytes(&self, purpose: WritePurpose) -> u64 {
        self.reservation_counter(purpose).load(Ordering::Relaxed)
    }

    pub(super) fn add_download_reservation(&self, bytes: u64, purpose: WritePurpose) {
        self.reservation_counter(purpose).fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn release_download_reservation(&self, bytes: u64, purpose: WritePurpose) {
        self.reservation_counter(purpose).fetch_sub(bytes, Ordering::Relaxed);
    }

    fn reservation_counter(&self, purpose: WritePurpose) -> &AtomicU64 {
        if purpose.is_temporary() { &self.0.temporary_bytes } else { &self.0.reserved_bytes }
    }

    /// Remembers that the download for `key`, whose length is unknown, did not fit and needs at least `min_bytes`
    /// bytes.
    pub(super) fn remember_oversized_download(&self, key: KeyHash, min_bytes: u64) {
        self.0.oversized.insert(key, min_bytes);
    }

    /// Reserves more disk space for a download of unknown length. Blocks the calling thread.
    pub(super) fn reserve_more_disk_space(
        &self,
        metadata: &NewObjectMetadata,
        bytes: u64,
        purpose: WritePurpose,
    ) -> Result<(), Fault> {
        let _guard = self.lock_eviction();
        let result = self.make_space(metadata, bytes, purpose);
        self.record_write_result(result.as_ref().err());
        result.map(|()| self.add_download_reservation(bytes, purpose))
    }

    /// Records whether a write to the cache succeeded (`None`) or failed. Logs only when a disk problem begins or ends.
    pub(super) fn record_write_result(&self, fault: Option<&Fault>) {
        if fault.is_some_and(|fault| fault.error_source != ErrorSource::Disk) {
            return;
        }
        let reason = fault.map(ToString::to_string);
        let before = std::mem::replace(&mut *self.lock_disk_problem(), reason.clone());
        match (before, reason) {
            (None, Some(reason)) => tracing::error!(
                "nothing new is stored, and new files are served without being cached: {reason}. Check the free \
                 space and the state of the cache directory {}",
                self.0.files.cache_dir().display()
            ),
            (Some(_), None) => tracing::info!("new files are being cached again"),
            _ => {}
        }
    }

    /// If a disk problem has stopped the caching of new files, checks the disk again, and resumes caching if the
    /// problem is gone.
    pub(super) fn resume_caching_if_disk_recovered(&self) {
        if self.lock_disk_problem().is_none() {
            return;
        }
        // `CacheFiles::create` also recreates any subdirectory of the cache that is missing.
        let written =
            self.reopen_cache_dir_if_replaced().and_then(|()| CacheFiles::create(self.0.files.cache_dir()).map(drop));
        let _guard = self.lock_eviction();
        let result = written.and_then(|()| self.evict_to_fit(0, EvictionScope::Everything, || self.usage_and_limits()));
        self.record_write_result(result.err().as_ref());
    }

    /// Returns how many bytes can be written without an eviction. Does not access the disk.
    pub fn free_bytes(&self) -> u64 {
        let space = *self.0.disk_space.lock();
        let usage = self.usage_and_limits_for(space);
        usage.largest_download_that_fits().saturating_sub(usage.evictable)
    }

    /// Measures the free disk space, which blocks.
    pub(super) fn usage_and_limits(&self) -> Result<UsageAndLimits, Fault> {
        tasks::assert_may_wait_for_disk();
        let space =
            disk::disk_space(self.0.files.cache_dir()).map_err(|e| Fault::from_disk_error("the file system", &e))?;
        *self.0.disk_space.lock() = space;
        Ok(self.usage_and_limits_for(space))
    }

    fn usage_and_limits_for(&self, space: DiskSpace) -> UsageAndLimits {
        UsageAndLimits {
            evictable: self.evictable_bytes(),
            unevictable: self.unevictable_bytes(),
            limit: self.size_limit_bytes(),
            space,
        }
    }

    /// Evicts objects until `incoming` more bytes fit within the cache size limit and leave enough disk space for other
    /// programs. Only objects in `scope` are evicted. Nothing is evicted for a download that cannot fit anyway.
    ///
    /// A download is waiting for this call, so the call evicts only as much as that download needs, in a limited number
    /// of steps. The background eviction thread removes any other excess, for example after the size limit was lowered.
    pub(super) fn evict_to_fit(
        &self,
        incoming: u64,
        scope: EvictionScope,
        measure_usage: impl Fn() -> Result<UsageAndLimits, Fault>,
    ) -> Result<(), Fault> {
        let before = measure_usage()?;
        let mut usage = before;
        let mut evicted = 0;
        for step in 0..10_000 {
            let excess = usage.bytes_to_evict_for(incoming);
            if excess == 0 {
                return Ok(());
            }
            if excess > usage.evictable {
                return Err(Fault::new(match usage.largest_download_that_fits_on_disk() {
                    0 => {
                        let free = usage.space.free >> 20;
                        let reserve = usage.space.bytes_to_keep_free() >> 20;
                        let detail = format!("{free} MiB are free, and {reserve} MiB are reserved for other programs");
                        Cause::DiskFull { detail: detail.into() }
                    }
                    _ => Cause::TooLarge { limit: usage.largest_download_that_fits() },
                }));
            }
            let needed = excess.saturating_sub(before.bytes_to_evict_for(0));
            let is_at_step_limit = scope == EvictionScope::Everything && step == EVICTION_STEPS_PER_DOWNLOAD_MAX;
            if needed == 0 || is_at_step_limit {
                self.evict_in_background();
                return Ok(());
            }
            let mut freed = self.evict(needed, scope)?;
            if freed == 0 && scope == EvictionScope::Everything {
                // Entries that are not yet in the on-disk index cannot be evicted, so wait until they are written. The
                // wait blocks all new downloads, which is not justified for an optional copy of a peer's file.
                self.wait_until_entries_written();
                freed = self.evict(needed, scope)?;
            }
            if freed == 0 {
                let detail = format!("the cache needs {needed} more bytes, but no more cached files can be evicted");
                return Err(Fault::new(Cause::DiskFull { detail: detail.into() }));
            }
            tracing::debug!(freed, incoming, room = ?usage, "evicted cached files to free disk space");
            evicted += freed;
            usage = measure_usage()?.with_evicted_bytes_counted_as_free(&before, evicted);
        }
        Ok(())
    }

    /// Evicts objects if other programs have used up the disk space that the cache leaves free, even if the cache is too
    /// small to restore all of that space. Blocks on the disk.
    pub fn release_disk_space_if_low(&self) {
        while self.0.evictor.lock().is_some() {
            let _guard = self.lock_eviction();
            let excess = self.usage_and_limits().map_or(0, |usage| usage.bytes_to_evict_for(0).min(usage.evictable));
            if excess == 0 || !self.evict(excess, EvictionScope::Everything).is_ok_and(|freed| freed > 0) {
                return;
            }
        }
    }

    /// Wakes the background eviction thread.
    pub(super) fn evict_in_background(&self) {
        if let Some(evictor) = &*self.0.evictor.lock() {
            // Ignore the error: if the channel is full, the eviction thread already has a wake-up pending.
            let _ = evictor.queue.try_send(());
        }
    }

    /// Wakes the eviction thread if the cache exceeds its size limit. The eviction thread gives up when all remaining
    /// objects are in use or not yet in the index. The index writer thread therefore calls this again after each batch,
    /// and once a minute.
    pub(super) fn start_eviction_if_over_limit(&self) {
        if let Some(main) = self.0.main_store.get().and_then(Weak::upgrade) {
            Store(main).start_eviction_if_over_limit();
        }
        if self.usage_and_limits().is_ok_and(|usage| usage.evictable + usage.unevictable > usage.limit) {
            self.evict_in_background();
        }
    }

    /// Evicts objects in batches until the cache is within its size and free-space limits, or nothing more can be
    /// evicted.
    fn evict_until_within_limits(&self) {
        while self.0.evictor.lock().is_some() {
            let _guard = self.lock_eviction();
            let Ok(capacity) = self.usage_and_limits() else { return };
            let excess = capacity.bytes_to_evict_for(0);
            let is_possible = excess > 0 && excess <= capacity.evictable;
            if !is_possible || !self.evict(excess, EvictionScope::Everything).is_ok_and(|freed| freed > 0) {
                return;
            }
        }
    }

    /// Runs `write`. If it fails because the disk is full, evicts some objects and retries once. A disk can be full
    /// despite reporting free space, when its inodes or the user's quota are exhausted.
    pub(super) fn write_evicting_if_full<T>(
        &self,
        purpose: WritePurpose,
        mut write: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let written = write();
        let is_full = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if !written.as_ref().is_err_and(is_full) {
            return written;
        }
        let has_evicted = {
            let _guard = self.lock_eviction();
            self.evict(BYTES_EVICTED_ON_DISK_FULL, purpose.eviction_scope()).is_ok_and(|freed| freed > 0)
        };
        if has_evicted { write() } else { written }
    }

    /// Frees disk space and returns the number of bytes freed. Deletes interrupted downloads if there are any.
    /// Otherwise evicts the least valuable objects from random samples of the index, until `needed` bytes are freed or
    /// `KEYS_PER_EVICTION_STEP_MAX` keys are evicted.
    fn evict(&self, needed: u64, scope: EvictionScope) -> Result<u64, Fault> {
        let freed = self.evict_suspended_downloads(needed);
        if freed > 0 {
            return Ok(freed);
        }
        self.evict_selected(needed, |bytes| self.eviction_candidates(bytes, scope))
    }

    /// Evicts the index entries that `select` returns, and returns the number of bytes freed. `select` is called
    /// repeatedly with the number of bytes still needed. Eviction stops when `needed` bytes are freed,
    /// `KEYS_PER_EVICTION_STEP_MAX` keys are evicted, or `select` returns no entries.
    pub(super) fn evict_selected(
        &self,
        needed: u64,
        mut select: impl FnMut(u64) -> Result<Vec<Arc<CacheEntry>>, Fault>,
    ) -> Result<u64, Fault> {
        let mut batch = Vec::new();
        let mut entry_files = Vec::new();
        let mut freed = 0;
        let mut evicted = 0;
        let mut evicted_bytes = 0;
        let mut evicted_in_use_bytes = 0;
        while freed < needed && batch.len() < KEYS_PER_EVICTION_STEP_MAX {
            let victims = match select(needed - freed) {
                Ok(victims) => victims,
                Err(fault) if batch.is_empty() => return Err(fault),
                Err(_) => break,
            };
            if victims.is_empty() {
                break;
            }
            freed += victims.iter().map(|entry| entry.disk_usage()).sum::<u64>();
            evicted += victims.len() as u64;
            evicted_bytes += victims.iter().map(|entry| entry.size).sum::<u64>();
            for entry in victims {
                if self.describe_for_eviction(&entry).is_needed(self.0.clock.now()) {
                    evicted_in_use_bytes += entry.size;
                }
                let keys = [Some(entry.key), self.digest_key_to_evict_with(&entry)];
                let _entry_guard = self.lock_entry_changes();
                for key in keys.into_iter().flatten() {
                    entry_files.push((entry.object, key));
                    // Hide the index entry from lookups and from the next sample of eviction candidates.
                    let removal = IndexChange::Remove(key);
                    self.make_change_visible_to_lookups(&removal);
                    self.0.hot.remove(&key);
                    batch.push(removal);
                }
            }
        }
        if batch.is_empty() {
            return Ok(0);
        }
        match self.0.commit_evictions(&batch) {
            Err(Fault { cause: Cause::DiskFull { .. }, .. }) => self.evict_from_full_disk(&batch, entry_files)?,
            // If the index write fails, cancel the pending removals, so that lookups find the entries again.
            committed => committed.inspect_err(|_| self.0.index.clear_pending_changes(&batch))?,
        }
        self.0.evictions.fetch_add(evicted, Ordering::Relaxed);
        self.0.evicted_bytes.fetch_add(evicted_bytes, Ordering::Relaxed);
        self.0.evicted_in_use_bytes.fetch_add(evicted_in_use_bytes, Ordering::Relaxed);
        Ok(freed)
    }

    /// Evicts objects from a full disk. Their files are deleted before the index is updated, because the index needs
    /// free space even to remove an entry. A crash in between is safe: an index entry without its file is treated as a
    /// miss.
    fn evict_from_full_disk(&self, batch: &[IndexChange], entry_files: Vec<(ObjectId, KeyHash)>) -> Result<(), Fault> {
        let victims: HashSet<_> = entry_files.iter().map(|(object, _)| *object).collect();
        self.0.delete_unreferenced_files(&UnreferencedFiles { entries: entry_files, objects: Vec::new() });
        // Delete the evicted objects that no other cache key refers to, that is, those without an `.entry` file.
        let deleted =
            self.0.files.remove_orphaned_objects(|| self.lock_object_files(), |object| !victims.contains(object));
        // The disk space is free only once the deleted files are closed. After a crash, a file can still be open under
        // a cache key that has no `.entry` file.
        self.0.hot.retain(|_, hot| !(victims.contains(&hot.entry.object) && hot.blob.is_file_deleted()));
        deleted
            .map_err(|e| Fault::from_disk_error("evicting objects", &e))
            .and_then(|()| self.0.commit_evictions(batch))
            .inspect_err(|_| {
                // The index could not be updated, but the evicted objects' files are already deleted. Queue the
                // removals for the index writer thread, which retries them.
                let entry_guard = self.lock_entry_changes();
                let current = batch.iter().filter(|removal| self.0.index.is_being_removed(&removal.key()));
                current.for_each(|change| self.queue_index_change(&entry_guard, change.clone()));
            })
    }

    /// Selects the least valuable objects in `scope` from a random sample of the index, until their sizes add up to
    /// `needed` bytes.
    fn eviction_candidates(&self, needed: u64, scope: EvictionScope) -> Result<Vec<Arc<CacheEntry>>, Fault> {
        let now = self.0.clock.now();
        let mut found = Vec::new();
        for _ in 0..EVICTION_SAMPLES_MAX {
            let from = KeyHash(entropy::random_bytes());
            found = self.sample_eviction_candidates(scope, from, EVICTION_SAMPLE_ENTRIES)?;
            if found.first().is_some_and(|entry| self.describe_for_eviction(entry).is_ranked_by_last_use(now)) {
                found = self.sample_eviction_candidates(scope, from, LRU_EVICTION_SAMPLE_ENTRIES)?;
            }
            if !found.is_empty() {
                break;
            }
        }
        let mut bytes = 0;
        found.retain(|entry| {
            let is_needed = bytes < needed;
            bytes += entry.disk_usage();
            is_needed
        });
        Ok(found)
    }

    pub(super) fn is_evictable(&self, entry: &CacheEntry) -> bool {
        let in_use = self.0.hot.peek(&entry.key).is_some_and(|hot| hot.has_readers());
        // Do not evict an object whose entry is still queued for the index writer thread. Eviction writes to the index
        // directly, so the queued entry would be written after the removal. The entry would then reappear although its
        // disk space had been given to another download.
        let is_unwritten = self.0.index.has_pending_entry_for_object(&entry.object);
        !(in_use || is_unwritten || self.is_protected(entry) || self.is_digest_alias_of_url(entry))
    }

    /// Samples `count` index entries, starting at the key `from`, and returns the least valuable ones in `scope`.
    fn sample_eviction_candidates(
        &self,
        scope: EvictionScope,
        from: KeyHash,
        count: usize,
    ) -> Result<Vec<Arc<CacheEntry>>, Fault> {
        let now = self.0.clock.now();
        let is_evictable = |entry: &Arc<CacheEntry>| self.is_evictable(entry);
        let large = self.0.large.sample_keys(from, LARGE_OBJECTS_PER_EVICTION_SAMPLE);
        let large = large.iter().filter_map(|key| self.0.index.look_up(key).ok()?).filter(&is_evictable);
        let mut sample: Vec<_> = large.collect();
        let drawn = sample.len();
        self.0.index.walk_entries_from(from, |entry| {
            if is_evictable(&entry) && sample[..drawn].iter().all(|large| large.key != entry.key) {
                sample.push(entry);
            }
            sample.len() < drawn + count
        })?;
        let candidates = sample.into_iter().map(|entry| (self.describe_for_eviction(&entry), entry));
        Ok(eviction::select_least_valuable_objects(candidates, scope, now))
    }

    fn describe_for_eviction(&self, entry: &CacheEntry) -> EvictionCandidate {
        let observer = self.0.observer.get();
        // The index lags by up to a minute, and an object that has just been requested must not count as idle.
        let recent_use = self.lock_unwritten_hit_stats().get(&entry.key).map(|recent| recent.last_used_at());
        let used_at = entry.last_used_at().max(recent_use.unwrap_or_default());
        EvictionCandidate {
            class: entry.class,
            size: entry.size,
            uses: entry.use_count(),
            stored_at: entry.stored_at,
            used_at,
            is_kept_by_peer: observer.is_some_and(|observer| observer.is_kept_by_peer(&entry.key)),
            standing: observer.map_or(Standing::Unknown, |observer| observer.standing(entry, used_at)),
        }
    }

    /// Returns whether the file has been replaced or is long unused, so that any write may evict it.
    pub fn is_dead(&self, entry: &CacheEntry) -> bool {
        self.describe_for_eviction(entry).is_dead(self.0.clock.now())
    }

    pub(super) fn lock_eviction(&self) -> MutexGuard<'_, ()> {
        tasks::assert_may_wait_for_disk();
        self.0.eviction_lock.lock()
    }

    /// Returns whether a disk problem currently prevents the store from caching new content.
    pub fn has_disk_problem(&self) -> bool {
        self.disk_problem().is_some()
    }

    /// Returns the disk problem of this store, or else that of its private store, which is on the same disk.
    pub(super) fn disk_problem(&self) -> Option<String> {
        let own = self.stall_fault().map(|fault| fault.to_string()).or_else(|| self.lock_disk_problem().clone());
        own.or_else(|| self.0.private_store.get()?.disk_problem())
    }

    pub(super) fn lock_disk_problem(&self) -> MutexGuard<'_, Option<String>> {
        self.0.disk_problem.lock()
    }
}

#[cfg(test)]
mod tests {
    use imirror_base::os::clock::Timestamp;

    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use super::*;
    use crate::StoreObserver;
    use crate::tests::{cache_content, key_of_url, open_store_in, wait_until_indexed};

    const REPLICA_URL: &str = "http://example.org/replica";

    /// Counts the eviction candidates that the store examines.
    #[derive(Default)]
    struct CandidateCounter(AtomicUsize);

    impl StoreObserver for CandidateCounter {
        fn on_stored(&self, _: &CacheEntry) {}
        fn on_removed(&self, _: &KeyHash) {}
        fn is_kept_by_peer(&self, _: &KeyHash) -> bool {
            false
        }
        fn standing(&self, _: &CacheEntry, _: Timestamp) -> Standing {
            self.0.fetch_add(1, Ordering::Relaxed);
            Standing::Listed
        }
    }

    #[tokio::test]
    async fn replica_that_does_not_fit_is_refused_without_waiting_and_searching_again() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let candidates = Arc::new(CandidateCounter::default());
        store.set_observer(candidates.clone());
        let sole = cache_content(&store, "http://example.org/sole", &[1; 100_000]).await;
        wait_until_indexed(&store);
        let url = imirror_content::Url::parse(REPLICA_URL).unwrap();
        let replica = NewObjectMetadata::new(
            url,
            key_of_url(REPLICA_URL),
            sole.class,
            sole.head.clone(),
            Some(store.size_limit_bytes() - 50_000),
        );
        assert!(store.begin_download(replica, WritePurpose::Replica).is_err());
        assert!(!store.has_disk_problem());
        assert_eq!(candidates.0.load(Ordering::Relaxed), EVICTION_SAMPLES_MAX);
    }

    #[tokio::test]
    async fn download_that_displaces_many_idle_files_evicts_the_least_recently_used() {
        let dir = tempfile::tempdir().unwrap();
        let (store, clock) = open_store_in(&dir);
        let mut entries = Vec::new();
        for number in 0..100_u8 {
            entries.push(cache_content(&store, &format!("http://example.org/{number}"), &[number]).await);
            clock.advance(Duration::from_secs(3600));
        }
        wait_until_indexed(&store);
        clock.advance(Duration::from_secs(8 * 86_400));

        let oldest = &entries[..20];
        let needed = oldest.iter().map(|entry| entry.disk_usage()).sum();
        let victims = store.eviction_candidates(needed, EvictionScope::Everything).unwrap();
        let urls = |entries: &[Arc<CacheEntry>]| entries.iter().map(|entry| entry.url.clone()).collect::<Vec<_>>();
        assert_eq!(urls(&victims), urls(oldest));
    }

    #[tokio::test]
    async fn eviction_from_a_full_disk_closes_the_file_under_a_key_without_an_entry_file() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let victim = cache_content(&store, "http://example.org/victim", &[1; 20_000]).await;
        let other = cache_content(&store, "http://example.org/other", &[1; 20_000]).await;
        wait_until_indexed(&store);
        std::fs::remove_file(store.files().entry_file_path(&other.object, &other.key)).unwrap();
        assert!(store.lookup_open_object(&other.key).is_some());
        let removal = IndexChange::Remove(victim.key);
        store.make_change_visible_to_lookups(&removal);
        store.evict_from_full_disk(&[removal], vec![(victim.object, victim.key)]).unwrap();
        assert!(store.lookup_open_object(&other.key).is_none());
    }
}
