//! Keeps very large files that clients request by digest, such as model weights, from displacing packages.

use std::time::Duration;

use super::eviction::UsageAndLimits;
use super::{CacheEntry, DiskUsageCategory, NewObjectMetadata, Store};
use crate::content::KeyHash;
use crate::fault::{Cause, Fault};
use crate::os::entropy;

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
    /// Returns whether `bytes` more bytes fit in the cache and on its disk without evicting anything.
    pub fn has_free_space_for(&self, bytes: u64) -> bool {
        self.usage_and_limits().is_ok_and(|capacity| capacity.bytes_to_evict_for(bytes) == 0)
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
        match capacity.bytes_to_evict_for(more) == 0
            || file_may_displace_packages(&capacity, size, self.digest_addressed_bytes())
        {
            true => Ok(()),
            false => Err(Fault::new(Cause::TooLarge { limit: size - more })),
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
        let Some(size) = metadata.total.filter(|_| is_requested_by_digest(metadata.url.as_str())) else {
            return Ok(());
        };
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
