//! Keeps the files with which the site is prepared for an outage when upstream responds with 404.
//!
//! A node cannot tell a captive portal from a deleted repository. Clients therefore get the 404, as they would directly,
//! while the copy waits for the outage.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::repository::root;
use imirror_content::{KeyHash, Url};
use imirror_protocol::message::PurgeTarget;
use imirror_store::{CacheEntry, Store};
use imirror_upstream::HostHealth;
use quick_cache::sync::Cache;

use super::NodeHandles;

/// How long a copy is withheld after a 404. A hook asks for the old copy as soon as its own mirrors have responded.
const WITHHOLDING_PERIOD: Duration = Duration::from_secs(60);

const WITHHELD_FILES_MAX: usize = 4096;

/// Decides which copies outlast a 404, and when hooks can get them again.
pub struct PreparedCopies {
    store: Store,
    host_health: Arc<HostHealth>,
    clock: Clock,
    /// The time of each file's last 404, by the key of its URL.
    missing_at: Cache<KeyHash, Timestamp>,
}

impl PreparedCopies {
    pub(super) fn new(node: &NodeHandles) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            host_health: node.upstream.host_health.clone(),
            clock: node.clock.clone(),
            missing_at: Cache::new(WITHHELD_FILES_MAX),
        })
    }

    /// Withholds the file that upstream lacks if the site is prepared with it. Returns false if it must be purged instead.
    pub(super) async fn withhold(&self, target: &PurgeTarget) -> bool {
        let PurgeTarget::Keys(keys) = target else { return false };
        for key in keys.iter() {
            if let Ok(Some(entry)) = self.store.lookup(KeyHash(key.0)).await
                && self.store.is_protected(&entry)
                && !self.is_superseded(&entry).await
            {
                self.missing_at.insert(entry.url.key_hash(), self.clock.now());
                return true;
            }
        }
        false
    }

    /// Returns whether a hook must not get the copy of `url`, because it would hide the 404.
    pub fn is_withheld(&self, url: &Url) -> bool {
        self.missing_at.get(&url.key_hash()).is_some_and(|at| self.clock.now().since(at) < WITHHOLDING_PERIOD)
            && self.host_health.end_of_declared_outage().is_none()
    }

    /// Returns whether the repository has changed from `InRelease` to `Release`, which the old file would hide.
    async fn is_superseded(&self, entry: &CacheEntry) -> bool {
        let is_top_level = root::locate_top_level_metadata(&entry.url).is_some();
        let Some(fallback) = root::fallback_metadata_url(&entry.url).filter(|_| is_top_level) else { return false };
        let copy = self.store.lookup(fallback.key_hash()).await.unwrap_or_default();
        copy.is_some_and(|copy| copy.revalidated_at() > entry.revalidated_at())
    }
}
