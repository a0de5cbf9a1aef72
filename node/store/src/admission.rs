//! Decides what a write may evict. That depends on why the write is made. In addition, very large files that clients
//! request by digest, such as model weights, are kept from displacing packages.

use std::time::Duration;

use imirror_base::fault::{Cause, Fault};
use imirror_base::os::entropy;
use imirror_content::KeyHash;

use super::eviction::{EvictionScope, UsageAndLimits};
use super::{CacheEntry, DiskUsageCategory, NewObjectMetadata, Store};

/// A file whose size is at most the cache size divided by this number is treated like a package: any cached object can
/// be evicted to make space for the file.
const CACHE_TO_LARGE_FILE_SIZE_RATIO: u64 = 100;

/// Files that clients request by digest, such as model weights, have a quota of the cache size divided by this number.
/// While all such files together fit in that quota, any cached object can be evicted to make space for one of them,
/// however large it is.
const CACHE_TO_DIGEST_QUOTA_RATIO: u64 = 10;

/// An object that has not been requested for this long can be evicted to make space for a very large file. Otherwise a
/// cache that has once filled with packages could never store a large model.
const IDLE_TIME_BEFORE_DISPLACEMENT: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Maximum number of eviction candidates that are collected for one large file. This bounds memory use.
const EVICTION_CANDIDATES_MAX: usize = 200_000;

/// An import leaves this percentage of the cache size free. Otherwise, the metadata that clients request next would
/// evict packages at once.
const CACHE_PERCENT_LEFT_FREE_BY_IMPORT: u64 = 2;

/// A new object usually gets two index entries: one for its URL and one for its digest.
const ENTRIES_PER_OBJECT: u64 = 2;

/// Why an object is written to the store, which determines what may be evicted for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePurpose {
    /// A client or the prefetcher needs the file on this node.
    Needed,
    /// A client has requested a peer's file, which is worth a copy only if no useful file is lost for it.
    Duplicate,
    /// Clients or peers read the file while it arrives. It is then deleted, unless [`super::PartialObject::keep`] was
    /// called. Such files may exceed the cache size by a small allowance.
    Temporary,
    /// Another node has offered the file because it is popular.
    Replica,
    /// A draining node has offered the site's only copy of the file.
    Handover,
    /// The administrator is importing the file.
    Import,
}

impl WritePurpose {
    /// Returns the objects that the write may evict.
    pub(super) fn eviction_scope(self) -> EvictionScope {
        match self {
            Self::Needed => EvictionScope::Everything,
            Self::Handover => EvictionScope::SpareCopies,
            Self::Duplicate | Self::Temporary | Self::Replica => EvictionScope::IdleSpareCopies,
            Self::Import => EvictionScope::DeadFiles,
        }
    }

    pub(super) fn is_temporary(self) -> bool {
        self == Self::Temporary
    }
}

/// Returns whether any cached object may be evicted to make space for a file of `size` bytes that is requested by
/// digest. `by_digest_bytes` is the disk space that content requested by digest already uses.
fn file_may_displace_packages(capacity: &UsageAndLimits, size: u64, by_digest_bytes: u64) -> bool {
    size <= capacity.limit / CACHE_TO_LARGE_FILE_SIZE_RATIO
        || size.saturating_add(by_digest_bytes) <= capacity.limit / CACHE_TO_DIGEST_QUOTA_RATIO
}

fn is_requested_by_digest(url: &str) -> bool {
    DiskUsageCategory::from_url(url) == DiskUsageCategory::ByDigest
}

impl Store {
    /// Frees `bytes` bytes for the object that `metadata` describes, evicting only what `purpose` allows. The caller must
    /// hold the eviction lock until it has reserved the space.
    ///
    /// # Errors
    /// Fails with `TooLarge` if the bytes do not fit. Only a needed file can fail with `DiskFull`, because the refusal of
    /// any other write does not show that the node has stopped caching.
    pub(super) fn make_space(
        &self,
        metadata: &NewObjectMetadata,
        bytes: u64,
        purpose: WritePurpose,
    ) -> Result<(), Fault> {
        if purpose == WritePurpose::Needed {
            return self.evict_to_fit(bytes, EvictionScope::Everything, || self.usage_and_limits());
        }
        // The background eviction removes any excess later, and spares nothing. This write must therefore still fit
        // after all running writes have ended.
        let entry_bytes = metadata.entry_disk_usage();
        let mut limit = self.size_limit_bytes();
        if purpose.is_temporary() {
            limit = limit.saturating_add(self.temporary_file_allowance().saturating_sub(self.reserved_bytes(purpose)));
        }
        let usage = || self.usage_after_running_writes(entry_bytes).map(|usage| UsageAndLimits { limit, ..usage });
        let mut incoming = bytes.saturating_add(ENTRIES_PER_OBJECT * entry_bytes);
        if purpose == WritePurpose::Import {
            incoming = incoming.saturating_add(limit / 100 * CACHE_PERCENT_LEFT_FREE_BY_IMPORT);
        }
        let shortfall = usage()?.bytes_to_evict_for(incoming);
        if shortfall == 0 || self.evict_to_fit(incoming, purpose.eviction_scope(), usage).is_ok() {
            Ok(())
        } else {
            Err(Fault::new(Cause::TooLarge { limit: bytes.saturating_sub(shortfall) }))
        }
    }

    /// Returns a high estimate of the usage once all running writes are on disk and in the index, if each of their index
    /// entries takes `entry_bytes` bytes.
    fn usage_after_running_writes(&self, entry_bytes: u64) -> Result<UsageAndLimits, Fault> {
        // While a download is being committed, its bytes are briefly neither reserved nor in the index.
        let _files_guard = self.lock_object_files();
        let running = self.lock_partial_files().running_download_count() as u64;
        let entries = ENTRIES_PER_OBJECT * running + self.0.index.pending_change_count() as u64;
        let mut usage = self.usage_and_limits()?;
        usage.unevictable += entries * entry_bytes;
        let reserved = self.bytes_reserved_for_downloads() + self.reserved_bytes(WritePurpose::Temporary);
        usage.space.free = usage.space.free.saturating_sub(reserved + entries * entry_bytes);
        Ok(usage)
    }

    /// Checks whether a download of unknown length may grow by `more` bytes, to `size` bytes.
    ///
    /// # Errors
    /// Fails with `TooLarge` if the download was requested by digest, has become very large, and could continue only by
    /// evicting other objects.
    pub(super) fn check_download_may_grow(
        &self,
        metadata: &NewObjectMetadata,
        size: u64,
        more: u64,
    ) -> Result<(), Fault> {
        if !is_requested_by_digest(metadata.url.as_str()) {
            return Ok(());
        }
        let capacity = self.usage_and_limits()?;
        if capacity.bytes_to_evict_for(more) == 0
            || file_may_displace_packages(&capacity, size, self.digest_addressed_bytes())
        {
            Ok(())
        } else {
            Err(Fault::new(Cause::TooLarge { limit: size - more }))
        }
    }

    fn digest_addressed_bytes(&self) -> u64 {
        let usage = self.usage_by_category().into_iter();
        usage.filter(|(category, _)| *category == DiskUsageCategory::ByDigest).map(|(_, bytes)| bytes).sum()
    }

    /// If `metadata` describes a very large file requested by digest, frees space for it by evicting only objects that
    /// have not been requested for 30 days and other content requested by digest. Does nothing for any other download.
    /// Blocks the calling thread.
    ///
    /// # Errors
    /// Fails with `TooLarge`, and evicts nothing, if the objects that may be evicted are too small in total.
    pub(super) fn make_space_for_large_file(&self, metadata: &NewObjectMetadata) -> Result<(), Fault> {
        let Some(size) = metadata.total else { return Ok(()) };
        if !is_requested_by_digest(metadata.url.as_str()) {
            return Ok(());
        }
        let capacity = self.usage_and_limits()?;
        let by_digest_bytes = self.digest_addressed_bytes() + self.bytes_reserved_for_downloads();
        let needed =
            capacity.bytes_to_evict_for(size).saturating_sub(self.lock_partial_files().suspended_download_bytes());
        if needed == 0
            || size > capacity.largest_download_that_fits()
            || file_may_displace_packages(&capacity, size, by_digest_bytes)
        {
            return Ok(());
        }
        let now = self.0.clock.now();
        let may_be_evicted = |entry: &CacheEntry| {
            is_requested_by_digest(entry.url.as_str())
                || now.since(entry.last_used_at()) > IDLE_TIME_BEFORE_DISPLACEMENT
        };
        // Collecting the eviction candidates may read the whole index, so do it before taking the eviction lock.
        let mut candidates = Vec::new();
        self.0.index.walk_entries_from(KeyHash(entropy::random_bytes()), |entry| {
            if may_be_evicted(&entry) && self.is_evictable(&entry) {
                candidates.push((entry.last_used_at(), entry.key, entry.size));
            }
            candidates.len() < EVICTION_CANDIDATES_MAX
        })?;
        let available: u64 = candidates.iter().map(|(.., size)| size).sum();
        if available < needed {
            return Err(Fault::new(Cause::TooLarge { limit: size.saturating_sub(needed - available) }));
        }
        candidates.sort_by_key(|(used_at, ..)| *used_at);
        let mut oldest_first = candidates.into_iter().filter_map(|(_, key, _)| self.0.index.look_up(&key).ok()?);
        let mut freed = 0;
        while freed < needed {
            let _guard = self.lock_eviction();
            match self.evict_selected(needed - freed, |_| Ok(oldest_first.next().into_iter().collect()))? {
                0 => break,
                bytes => freed += bytes,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cache_content, example_metadata, open_store_in, wait_until_indexed};

    #[tokio::test]
    async fn concurrent_optional_writes_stay_within_the_limit_and_evict_no_sole_copy() {
        for purpose in [WritePurpose::Duplicate, WritePurpose::Replica, WritePurpose::Handover, WritePurpose::Import] {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = open_store_in(&dir);
            let kept_free = if purpose == WritePurpose::Import { CACHE_PERCENT_LEFT_FREE_BY_IMPORT } else { 0 };
            store.set_bytes_used_by_other_modules(store.size_limit_bytes() / 100 * (100 - kept_free) - 200_000);
            cache_content(&store, "http://example.org/sole", &[0; 100_000]).await;
            let begin = |number: u8, total| {
                store.begin_download(example_metadata(&format!("http://example.org/{number}"), total), purpose)
            };
            assert!(begin(0, None).unwrap().append(&[0; 120_000]).is_err(), "{purpose:?} of unknown length");
            // The index entries of these files are much larger than their content.
            let writes: Vec<_> = (1..50).map_while(|number| begin(number, Some(1)).ok()).collect();
            assert!((5..=11).contains(&writes.len()), "{purpose:?}: {}", writes.len());
            assert!(store.usage().evictions == 0 && !store.has_disk_problem(), "{purpose:?}");
        }
    }

    #[tokio::test]
    async fn full_cache_accepts_temporary_files_up_to_the_allowance_and_evicts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        store.set_bytes_used_by_other_modules(store.size_limit_bytes() - 200_000);
        cache_content(&store, "http://example.org/sole", &[0; 100_000]).await;
        let half = example_metadata("http://example.org/half", Some(store.temporary_file_allowance() / 2));
        let begin = || store.begin_download(half.clone(), WritePurpose::Temporary);
        let first = begin().unwrap();
        let _second = begin().unwrap();
        assert!(begin().is_err());
        drop(first);
        assert!(begin().is_ok());
        cache_content(&store, "http://example.org/needed", &[1; 10_000]).await;
        assert_eq!(store.usage().evictions, 0);
    }

    #[test]
    fn temporary_file_beyond_the_allowance_counts_towards_the_cache_size() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let file = |percent| example_metadata("http://example.org/a", Some(store.size_limit_bytes() / 100 * percent));
        let _temporary = store.begin_download(file(60), WritePurpose::Temporary).unwrap();
        for purpose in [WritePurpose::Needed, WritePurpose::Temporary] {
            assert_eq!([44, 46].map(|percent| store.begin_download(file(percent), purpose).is_ok()), [true, false]);
        }
    }

    #[tokio::test]
    async fn temporary_file_leaves_nothing_behind_unless_it_is_kept() {
        for (is_kept, is_completed) in [(false, false), (false, true), (true, false), (true, true)] {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = open_store_in(&dir);
            let metadata = example_metadata("http://example.org/a", Some(4));
            let key = metadata.key;
            let file = store.begin_download(metadata, WritePurpose::Temporary).unwrap();
            file.append(b"file").unwrap();
            if is_kept {
                file.keep();
            }
            if is_completed {
                drop(file.finish_and_verify_hashes(4).and_then(|_| file.commit_to_cache()).unwrap())
            } else {
                file.suspend().unwrap()
            }
            drop(file);
            assert_eq!(store.lookup(key).await.unwrap().is_some(), is_kept && is_completed);
            assert_eq!(store.has_resumable_download(&key), is_kept && !is_completed);
            assert_eq!(store.usage().bytes > 0, is_kept);
        }
    }

    #[tokio::test]
    async fn every_optional_write_displaces_dead_files() {
        for purpose in [WritePurpose::Duplicate, WritePurpose::Replica, WritePurpose::Handover, WritePurpose::Import] {
            let dir = tempfile::tempdir().unwrap();
            let (store, clock) = open_store_in(&dir);
            store.set_bytes_used_by_other_modules(store.size_limit_bytes() - 2_100_000);
            cache_content(&store, "http://example.org/dead", &vec![0; 2_000_000]).await;
            wait_until_indexed(&store);
            clock.advance(Duration::from_secs(100 * 86_400));
            assert!(store.begin_download(example_metadata("http://example.org/new", Some(200_000)), purpose).is_ok());
            assert_eq!((store.usage().evictions, store.usage().evicted_in_use_bytes), (1, 0), "{purpose:?}");
        }
    }
}
