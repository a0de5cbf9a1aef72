//! Prevents a 404 from deleting the files that `imirror prefetch run` has cached for an outage.
//!
//! A node cannot tell a captive portal from a deleted repository. Clients therefore get the 404, as they would directly,
//! but the cached copy is kept. It is briefly *withheld*: the hooks cannot use it as stale metadata.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::{Clock, Timestamp};
use imirror_content::repository::{MetadataGenerations, root};
use imirror_content::{KeyHash, Url};
use imirror_protocol::message::PurgeTarget;
use imirror_store::{CacheEntry, Store};
use imirror_upstream::HostHealth;
use quick_cache::sync::Cache;

use super::NodeHandles;

/// How long a copy is withheld after a 404. This covers the same run of the package manager, whose hook requests stale
/// metadata right after its mirrors have failed.
const WITHHOLDING_PERIOD: Duration = Duration::from_secs(60);

const WITHHELD_FILES_MAX: usize = 4096;

/// Decides which cached files are kept despite a 404, and when hooks may use them again.
pub struct PreparedCopies {
    store: Store,
    generations: Arc<MetadataGenerations>,
    host_health: Arc<HostHealth>,
    clock: Clock,
    /// The time of each file's last 404, by the key of its URL.
    missing_at: Cache<KeyHash, Timestamp>,
}

impl PreparedCopies {
    pub(super) fn new(node: &NodeHandles) -> Arc<Self> {
        Arc::new(Self {
            store: node.store.clone(),
            generations: node.generations.clone(),
            host_health: node.upstream.host_health.clone(),
            clock: node.clock.clone(),
            missing_at: Cache::new(WITHHELD_FILES_MAX),
        })
    }

    /// Handles a 404 for `target`. Returns true if the file is protected and is now withheld, or false if the caller must
    /// purge it.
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

    /// Returns whether hooks must not get the cached copy of `url`. With it, a deleted repository would cause no error.
    pub async fn is_withheld(&self, url: &Url) -> bool {
        let Some(missing_at) = self.missing_at.get(&url.key_hash()) else { return false };
        self.clock.now().since(missing_at) < WITHHOLDING_PERIOD
            && self.host_health.end_of_declared_outage().is_none()
            && self.copy_of(url).await.is_some_and(|copy| copy.revalidated_at() <= missing_at)
    }

    /// Returns whether `entry` is an `InRelease`, and its repository has published a newer `Release`. apt prefers
    /// `InRelease`, so it would not see the newer file.
    async fn is_superseded(&self, entry: &CacheEntry) -> bool {
        let date_of = |copy: &CacheEntry| self.generations.publication_time(&copy.url, &copy.object.0);
        let Some((date, fallback)) = date_of(entry).zip(root::fallback_metadata_url(&entry.url)) else { return false };
        self.copy_of(&fallback).await.is_some_and(|copy| date_of(&copy) > Some(date))
    }

    async fn copy_of(&self, url: &Url) -> Option<Arc<CacheEntry>> {
        self.store.lookup(url.key_hash()).await.unwrap_or_default()
    }
}
