//! Keeps very large files that clients request by digest, such as model weights, from displacing packages.

use std::time::Duration;

use super::eviction::Capacity;
use super::{Entry, ObjectPlan, Store, UsageCategory};
use crate::content::KeyHash;
use crate::fault::{Cause, Fault};
use crate::os::entropy;

/// A file no larger than the cache size divided by this number can evict any object, as a package can.
const ORDINARY_FILE_DIVISOR: u64 = 100;

/// A larger file can also evict any object while all content requested by digest fits in the cache size divided by this
/// number.
const GUARANTEED_SHARE_DIVISOR: u64 = 10;

/// After this long without a request, any object can be evicted for a very large file. Otherwise a cache that has once
/// filled with packages could never store a large model.
const UNUSED_AFTER: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Maximum number of eviction candidates that are collected for one large file. This bounds memory use.
const MAX_CANDIDATES: usize = 200_000;

/// Returns whether a file of `size` bytes can evict any object. `by_digest_bytes` is the space used by content
/// requested by digest.
fn competes_like_a_package(capacity: &Capacity, size: u64, by_digest_bytes: u64) -> bool {
    size <= capacity.limit / ORDINARY_FILE_DIVISOR
        || size.saturating_add(by_digest_bytes) <= capacity.limit / GUARANTEED_SHARE_DIVISOR
}

fn is_by_digest(url: &str) -> bool {
    UsageCategory::from_url(url) == UsageCategory::ByDigest
}

impl Store {
    /// Checks whether a download of unknown length may grow by `more` bytes, to `size` bytes.
    ///
    /// # Errors
    /// Fails with `TooLarge` if it has become a very large file by digest that would have to evict something.
    pub(super) fn check_growth(&self, plan: &ObjectPlan, size: u64, more: u64) -> Result<(), Fault> {
        if !is_by_digest(plan.url.as_str()) {
            return Ok(());
        }
        let capacity = self.capacity()?;
        match capacity.surplus(more) == 0 || competes_like_a_package(&capacity, size, self.stored_bytes_by_digest()) {
            true => Ok(()),
            false => Err(Fault::new(Cause::TooLarge { limit: size - more })),
        }
    }

    fn stored_bytes_by_digest(&self) -> u64 {
        let usage = self.usage_by_category().into_iter();
        usage.filter(|(category, _)| *category == UsageCategory::ByDigest).map(|(_, bytes)| bytes).sum()
    }

    /// If `plan` is a very large file requested by digest, frees space for it by evicting only unused objects and other
    /// content requested by digest. Does nothing for any other download. Blocks.
    ///
    /// # Errors
    /// Fails with `TooLarge`, without evicting anything, if that does not free enough space.
    pub(super) fn make_space_for_large_file(&self, plan: &ObjectPlan) -> Result<(), Fault> {
        let Some(size) = plan.total.filter(|_| is_by_digest(plan.url.as_str())) else { return Ok(()) };
        let capacity = self.capacity()?;
        let by_digest_bytes = self.stored_bytes_by_digest() + self.reserved_bytes();
        let needed = capacity.surplus(size).saturating_sub(self.lock_partials().suspended_bytes());
        if needed == 0 || size > capacity.largest_fit() || competes_like_a_package(&capacity, size, by_digest_bytes) {
            return Ok(());
        }
        let now = self.0.clock.now();
        let gives_way = |entry: &Entry| is_by_digest(entry.url.as_str()) || now.since(entry.used_at()) > UNUSED_AFTER;
        // The walk may visit the whole index, so it runs before the eviction lock is taken.
        let mut candidates = Vec::new();
        self.0.index.walk(KeyHash(entropy::random_bytes()), |entry| {
            if gives_way(&entry) && self.is_evictable(&entry) {
                candidates.push((entry.used_at(), entry.key, entry.size));
            }
            candidates.len() < MAX_CANDIDATES
        })?;
        let available: u64 = candidates.iter().map(|(.., size)| size).sum();
        if available < needed {
            return Err(Fault::new(Cause::TooLarge { limit: size.saturating_sub(needed - available) }));
        }
        candidates.sort_by_key(|(used_at, ..)| *used_at);
        let mut oldest_first = candidates.into_iter().filter_map(|(_, key, _)| self.0.index.look_up(&key).ok()?);
        let mut freed = 0;
        while freed < needed {
            let _one_at_a_time = self.lock_eviction();
            match self.evict_selected(needed - freed, |_| Ok(oldest_first.next().into_iter().collect()))? {
                0 => break,
                bytes => freed += bytes,
            }
        }
        Ok(())
    }
}
