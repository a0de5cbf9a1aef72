//! The files that neither eviction nor a 404 from upstream may remove.

use std::collections::HashSet;

use imirror_content::KeyHash;
use imirror_store::CacheEntry;
use parking_lot::RwLock;
use tokio::sync::Notify;

/// The declared packages and their metadata, by the keys of their digests or URLs.
#[derive(Default)]
pub struct ProtectedFiles {
    keys: RwLock<HashSet<KeyHash>>,
    /// Signals that such a file has been purged, replaced or found damaged.
    pub(super) removal: Notify,
}

impl ProtectedFiles {
    pub(super) fn add(&self, key: KeyHash) {
        self.keys.write().insert(key);
    }

    pub(super) fn replace(&self, keys: HashSet<KeyHash>) {
        *self.keys.write() = keys;
    }

    /// Returns whether `entry` is one of the files, under any of its keys.
    pub fn contains(&self, entry: &CacheEntry) -> bool {
        let keys = self.keys.read();
        let has_digest =
            || entry.digest.as_ref().and_then(|it| it.content_cache_key()).is_some_and(|it| keys.contains(&it));
        !keys.is_empty() && (keys.contains(&entry.key) || has_digest() || keys.contains(&entry.url.key_hash()))
    }

    pub fn record_removal(&self, key: &KeyHash) {
        if self.keys.read().contains(key) {
            self.removal.notify_one();
        }
    }
}
