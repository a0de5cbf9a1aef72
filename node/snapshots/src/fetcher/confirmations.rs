//! Gives each mirror of a repository its own period of `[freshness] metadata`.
//!
//! The mirrors share one stored copy, and with it one time of confirmation. A lagging mirror's 304 would therefore keep
//! renewing the period for the clients of a mirror that has an update.

use std::sync::Arc;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::rules::copies::Requirement;
use imirror_content::{KeyHash, Url};
use imirror_fetch::{FetchOutcome, FetchRequest};
use imirror_store::ObjectId;
use quick_cache::sync::Cache;

use super::MetadataFetcher;

/// A file without a record is revalidated.
const RECORDS_MAX: usize = 16 * 1024;

/// The version that was last fetched or revalidated for each URL on a mirror, and when.
pub(super) struct MirrorConfirmations(Cache<KeyHash, (ObjectId, Timestamp)>);

impl Default for MirrorConfirmations {
    fn default() -> Self {
        Self(Cache::new(RECORDS_MAX))
    }
}

/// Returns the URL that `fetch` requests first, if another mirror's confirmation could otherwise count for it.
fn url_with_own_period(fetch: &FetchRequest) -> Option<KeyHash> {
    let has_own_period = fetch.can_mirrors_differ() && fetch.needed.has_metadata_period();
    if has_own_period { fetch.sources.first().map(Url::key_hash) } else { None }
}

impl MetadataFetcher {
    /// Returns the requirement of `fetch`, for which only a confirmation by the client's mirror counts.
    pub async fn requirement_for_own_mirror(&self, fetch: FetchRequest) -> Requirement {
        let Some(url) = url_with_own_period(&fetch) else { return fetch.needed };
        let stored = self.store.lookup(fetch.key).await.unwrap_or_default();
        let confirmed_at = match self.confirmations.0.get(&url).zip(stored) {
            Some(((object, confirmed_at), stored)) if object == stored.object => confirmed_at,
            _ => Timestamp::default(),
        };
        fetch.needed.confirmed_no_later_than(confirmed_at)
    }

    /// Records what `outcome` shows about the mirror of `fetch`.
    pub(super) fn record_confirmation(self: &Arc<Self>, fetch: &FetchRequest, outcome: &FetchOutcome) {
        let Some(url) = url_with_own_period(fetch) else { return };
        match (outcome, &fetch.cached) {
            (FetchOutcome::Revalidated, Some(entry)) | (FetchOutcome::Replaced(entry), _) => {
                self.confirmations.0.insert(url, (entry.object, entry.revalidated_at()));
            }
            (FetchOutcome::Downloading(download), _) => {
                let state = self.clone();
                let download = download.clone();
                tasks::spawn("record a mirror's version", async move {
                    if let Some(entry) = download.wait_until_stored().await {
                        state.confirmations.0.insert(url, (entry.object, entry.revalidated_at()));
                    }
                });
            }
            _ => {}
        }
    }
}
