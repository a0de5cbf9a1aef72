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
use crate::family::{ContentClass, UrlClassification, classify_url, index_identity};
use crate::fetch::{FetchOutcome, FetchRequest};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::ListedFile;
use crate::rules::FetchPurpose;
use crate::store::CacheEntry;

/// How long a request for a package waits for the package index. apt and dnf wait 30 seconds for a response.
/// After the timeout, the package is downloaded, and the index continues to load for later requests.
const INDEX_LOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a package index that could not be loaded is not tried again.
const INDEX_RETRY_DELAY: Duration = Duration::from_secs(600);

const REMEMBERED_INDEX_ATTEMPTS_MAX: usize = 1024;

/// The last attempt to load or patch each package index, by its [`index_identity`]. The lock is held during an attempt, so
/// that pipelined requests do not all parse the index, and do not download an index that is being patched.
pub(super) struct IndexLoadAttempts(Cache<String, Arc<Mutex<LastAttempt>>>);

/// The digest of the file that the node last tried to load, and the time of that attempt.
#[derive(Default)]
pub(super) struct LastAttempt(Option<(Digest, Timestamp)>);

impl IndexLoadAttempts {
    pub(super) fn of(&self, index: &ListedFile) -> Arc<Mutex<LastAttempt>> {
        let Ok(attempt) =
            self.0.get_or_insert_with(&index_identity(index.url.as_str()), || Ok::<_, Infallible>(Arc::default()));
        attempt
    }
}

impl LastAttempt {
    /// Records an attempt to load `index` and returns true, unless the same file has been tried recently.
    pub(super) fn begin_if_due(&mut self, index: &ListedFile, now: Timestamp) -> bool {
        let digest = &index.checksum.digest;
        let is_due = self.0.as_ref().is_none_or(|(last, at)| last != digest || now.since(*at) >= INDEX_RETRY_DELAY);
        if is_due {
            self.0 = Some((digest.clone(), now));
        }
        is_due
    }
}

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
        let generations = &self.components().options.generations;
        if generations.listed_versions_after_parsing(url, &classify_url(url), |_| None).await.current.is_none() {
            let loading = tasks::run_to_completion("load indexes", self.clone().load_indexes_until_listed(url.clone()));
            let _ = timeout(INDEX_LOAD_TIMEOUT, loading).await;
        }
    }

    /// Loads the package indexes that may list the package at `url`, until one of them does.
    async fn load_indexes_until_listed(self, url: Url) {
        let generations = &self.components().options.generations;
        for index in generations.unparsed_indexes_for_package(&url) {
            let mut attempt = self.state.index_load_attempts.of(&index).lock_owned().await;
            if generations.current_checksum(&url).is_some() {
                return;
            }
            // The index may have been patched while this request was waiting for the lock.
            let is_unparsed = generations.unparsed_indexes_for_package(&url).contains(&index);
            if is_unparsed && attempt.begin_if_due(&index, self.components().clock.now()) {
                self.load_index(&index).await;
            }
        }
    }

    /// Downloads and parses a package index. The download is not throttled, because a client is waiting.
    async fn load_index(&self, index: &ListedFile) {
        let fetch = self.fetch_for_listed_file(index, false);
        if let Some(entry) = self.find_or_download(&fetch).await {
            self.fetcher.parse_metadata_if_new(&fetch.url, &entry).await;
        }
    }

    /// Builds the node's own fetch of `file`. `is_by_hash` says whether the repository has `by-hash` URLs.
    pub(super) fn fetch_for_listed_file(&self, file: &ListedFile, is_by_hash: bool) -> FetchRequest {
        let repos = &self.components().options.repos;
        let mut resolved = repos.resolve(&file.url);
        if let Some(hashed) = file.by_hash_url().filter(|_| is_by_hash) {
            // A mirror that is synchronising may have old content under the file name, but never under the `by-hash`
            // URL.
            resolved.sources.splice(0..0, repos.resolve(&hashed).sources);
        }
        let expected = classify_url(&resolved.key).expected_content().with_checksum(&file.checksum);
        self.components().new_fetch(resolved, expected, FetchPurpose::Node)
    }

    /// Returns the cached file of `fetch`, after downloading it if necessary.
    pub(super) async fn find_or_download(&self, fetch: &FetchRequest) -> Option<Arc<CacheEntry>> {
        let find = || self.components().find_cached_entry(&fetch.url, &fetch.needed.expected);
        if find().await.is_none()
            && let FetchOutcome::Downloading(download) = self.fetcher.fetch(fetch.clone()).await.0
        {
            download.wait_for_completion().await;
        }
        find().await
    }
}
