//! Records which cached packages one of this node's package indexes has listed. Only those can count as replaced.
//!
//! A copy from a peer can arrive before the index that lists it. The store therefore queues the latest such copies in
//! memory, and checks them again whenever metadata has been parsed.
//!
//! A package that its repository has replaced just before a drain is listed by none of the receiving peer's indexes.
//! That peer can therefore evict current packages before the replaced one.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::Ordering;

use imirror_content::family::{ContentClass, classify_url};
use imirror_content::{KeyHash, Url};
use parking_lot::Mutex;

use super::index::IndexChange;
use super::{CacheEntry, Store};

/// Maximum number of keys that wait for an index to list their package. Most packages have two. A full queue takes about
/// 3 MiB, and 0.4 s of CPU time for each check.
const UNLISTED_KEYS_MAX: usize = 16_384;

/// The keys and URLs of the packages that wait for an index to list them, oldest first.
#[derive(Debug, Default)]
pub(super) struct UnlistedPackages(Mutex<VecDeque<(KeyHash, Url)>>);

impl Store {
    /// Sets [`CacheEntry::was_listed`] if `entry` is a package that an index lists now.
    pub(super) fn record_listing(&self, entry: &CacheEntry) {
        if entry.class == ContentClass::Package && !entry.was_listed() && self.is_listed(&entry.url) {
            entry.was_listed.store(true, Ordering::Relaxed);
        }
    }

    /// Like [`Self::record_listing`] for a new entry. An unlisted package with a digest, such as a peer's, is queued.
    pub(super) fn record_listing_or_queue(&self, entry: &CacheEntry) {
        self.record_listing(entry);
        let has_indexes = || classify_url(&entry.url).family.is_some_and(|family| family.metadata_format().is_some());
        if entry.class == ContentClass::Package && !entry.was_listed() && entry.digest.is_some() && has_indexes() {
            let mut unlisted = self.0.unlisted.0.lock();
            if unlisted.len() == UNLISTED_KEYS_MAX {
                unlisted.pop_front();
            }
            unlisted.push_back((entry.key, entry.url.clone()));
        }
    }

    /// Checks the queued packages. Call this after metadata has been parsed. Blocks on the disk.
    pub fn record_new_listings(&self) {
        let unlisted = self.0.unlisted.0.lock().clone();
        let mut recorded = HashSet::new();
        for (key, url) in unlisted.into_iter().filter(|(_, url)| self.is_listed(url)) {
            self.wait_for_index_writer();
            let entry_guard = self.lock_entry_changes();
            // A key without an entry keeps waiting, because its download may be about to be committed.
            let Some(entry) = self.0.index.look_up(&key).ok().flatten().filter(|entry| entry.url == url) else {
                continue;
            };
            entry.was_listed.store(true, Ordering::Relaxed);
            if let Some(hot) = self.0.hot.peek(&key) {
                hot.entry.was_listed.store(true, Ordering::Relaxed);
            }
            self.queue_index_change(&entry_guard, IndexChange::Touch(entry));
            recorded.insert(key);
        }
        self.0.unlisted.0.lock().retain(|(key, _)| !recorded.contains(key));
    }

    fn is_listed(&self, package: &Url) -> bool {
        self.0.observer.get().is_some_and(|observer| observer.is_listed(package))
    }
}
