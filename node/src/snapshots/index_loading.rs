//! Loads the package index that lists a requested package, for the cases in which the node needs the package's digest.
//! A client never requests an index if its own copy is current or is updated with patches.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quick_cache::sync::Cache;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::RepositorySnapshots;
use crate::content::{Digest, Url};
use crate::family::{ContentClass, UrlClassification};
use crate::fetch::FetchOutcome;
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::ListedFile;
use crate::rules::FetchPurpose;

/// How long a request for a package waits for the package index. apt and dnf wait 30 seconds for a response.
/// After the timeout, the package is downloaded, and the index continues to load for later requests.
const INDEX_LOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a package index that could not be loaded is not tried again.
const INDEX_RETRY_DELAY: Duration = Duration::from_secs(600);

const REMEMBERED_INDEX_ATTEMPTS_MAX: usize = 1024;

/// When the node last tried to load each package index. An index's lock is held while that index is loaded, so that
/// pipelined requests do not all parse it.
pub(super) struct IndexLoadAttempts(Cache<Digest, Arc<Mutex<Option<Timestamp>>>>);

impl Default for IndexLoadAttempts {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_INDEX_ATTEMPTS_MAX))
    }
}

impl RepositorySnapshots {
    /// If peers are untrusted, looks up the digest of the package at `url`, without which no peer's copy is accepted.
    pub(crate) async fn prepare_sharing_with_untrusted_peers(&self, url: &Url, classification: &UrlClassification) {
        let site = &self.components().site;
        let lacks_digest = classification.class == ContentClass::Package && classification.digest.is_none();
        if lacks_digest && !self.components().options.trusts_peers && !site.has_no_peers() {
            self.load_index_that_lists(url).await;
        }
    }

    /// Loads package indexes until one lists the package at `url`, unless its checksum is already known.
    pub(super) async fn load_index_that_lists(&self, url: &Url) {
        if self.components().options.generations.expected_checksum(url, |_| None).await.is_none() {
            let loading = tasks::run_to_completion("load indexes", self.clone().load_indexes_until_listed(url.clone()));
            let _ = timeout(INDEX_LOAD_TIMEOUT, loading).await;
        }
    }

    /// Loads the package indexes that may list the package at `url`, until one of them does.
    async fn load_indexes_until_listed(self, url: Url) {
        let (attempts, components) = (&self.state.index_load_attempts.0, self.components());
        let generations = &components.options.generations;
        for index in generations.unparsed_indexes_for_package(&url) {
            let Ok(attempt) =
                attempts.get_or_insert_with(&index.checksum.digest, || Ok::<_, Infallible>(Arc::default()));
            let mut attempted_at = attempt.lock().await;
            if generations.current_checksum(&url).is_some() {
                return;
            }
            let now = components.clock.now();
            if attempted_at.is_none_or(|at| now.since(at) >= INDEX_RETRY_DELAY) {
                *attempted_at = Some(now);
                self.load_index(&index).await;
            }
        }
    }

    /// Downloads and parses a package index. The download is not throttled, because a client is waiting.
    async fn load_index(&self, index: &ListedFile) {
        let components = self.components();
        let (key, expected) = components.options.cache_url_and_expected_content(&index.url, Some(&index.checksum));
        if components.find_cached_entry(&key, &expected).await.is_none() {
            let request = components.new_fetch(
                components.options.repos.resolve(&index.url),
                expected.clone(),
                FetchPurpose::Node,
            );
            if let FetchOutcome::Downloading(download) = self.fetcher.fetch(request).await.0 {
                download.wait_until_stored().await;
            }
        }
        if let Some(entry) = components.find_cached_entry(&key, &expected).await {
            self.fetcher.parse_metadata_if_new(&key, &entry).await;
        }
    }
}
