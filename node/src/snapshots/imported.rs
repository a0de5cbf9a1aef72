//! Connects a request with a package that `imirror prefetch import` has cached.
//!
//! An imported package is found by its SHA-256 digest, which the node takes from the repository's package index. That
//! needs help in two cases. A client whose own copy of the index is current never requests the index, so the node has
//! to fetch it. And some repositories list digests of another algorithm, which the node has to compute. The file name
//! of an imported package shows when this work is worthwhile. The name alone never causes a package to be served.

use std::sync::Arc;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use quick_cache::sync::Cache;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::RepositorySnapshots;
use crate::content::{Algorithm, Digest, Url};
use crate::family::{ContentClass, UrlClassification, classify_url};
use crate::fetch::FetchOutcome;
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::{ExpectedChecksum, ListedFile, package_request_url};
use crate::rules::FetchPurpose;
use crate::store::CacheEntry;

/// The directory in the URLs of imported packages. RFC 2606 reserves the domain, so no repository can have these URLs.
const IMPORTED_PACKAGES_BASE: &str = "http://imported.invalid/pool/";

/// How long a request for an imported package waits for the package index. apt and dnf wait 30 seconds for a response.
/// After the timeout, the package is downloaded, and the index continues to load for later requests.
const INDEX_LOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a package index that could not be loaded is not tried again.
const INDEX_RETRY_DELAY: Duration = Duration::from_secs(600);

const REMEMBERED_INDEX_ATTEMPTS_MAX: usize = 1024;

/// When the node last tried to load each package index for an imported package. The lock is held while indexes are
/// loaded, so that pipelined requests do not all parse the same index.
pub(super) struct IndexLoadAttempts(Mutex<Cache<Digest, Timestamp>>);

impl Default for IndexLoadAttempts {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(REMEMBERED_INDEX_ATTEMPTS_MAX)))
    }
}

/// Returns the URL under which an imported file with this name is cached, in addition to its digest. Returns `None` if
/// the file is not a package whose digest a repository would list.
pub fn imported_package_url(file_name: &str) -> Option<Url> {
    let url_of = |name: &str| package_request_url(IMPORTED_PACKAGES_BASE, name);
    let classification = classify_url(&url_of(file_name)?);
    let is_package = classification.class == ContentClass::Package && !classification.is_installer;
    let format = classification.family.filter(|_| is_package)?.metadata_format()?;
    url_of(&format.importable_file_name(file_name)?)
}

impl RepositorySnapshots {
    /// If a package with the file name in `url` has been imported, makes sure that the lookup for `url` finds that
    /// package if it has the checksum that the repository lists.
    pub(crate) async fn prepare_imported_package(&self, url: &Url, classification: &UrlClassification) {
        if classification.class != ContentClass::Package {
            return;
        }
        let components = self.components();
        let file_name = percent_decode_str(url.path().rsplit('/').next().unwrap_or_default()).decode_utf8_lossy();
        let Some(key) = imported_package_url(&file_name).map(|imported| imported.key_hash()) else { return };
        let entry = components.store.lookup(key).await.unwrap_or_default();
        if entry.is_none() && !components.site.is_available_from_peers(&key) {
            return;
        }
        let generations = &components.options.generations;
        if generations.expected_checksum(url, |_| None).await.is_none() {
            let loading = tasks::run_to_completion("load indexes", self.clone().load_indexes_until_listed(url.clone()));
            let _ = timeout(INDEX_LOAD_TIMEOUT, loading).await;
        }
        if let Some((entry, checksum)) = entry.zip(generations.current_checksum(url)) {
            self.link_if_other_digest_matches(&entry, url, &checksum).await;
        }
    }

    /// Loads the package indexes that may list the package at `url`, until one of them does.
    async fn load_indexes_until_listed(self, url: Url) {
        let (attempts, components) = (self.state.index_load_attempts.0.lock().await, self.components());
        let generations = &components.options.generations;
        for index in generations.unparsed_indexes_for_package(&url) {
            if generations.current_checksum(&url).is_some() {
                return;
            }
            let now = components.clock.now();
            if attempts.get(&index.checksum.digest).is_none_or(|at| now.since(at) >= INDEX_RETRY_DELAY) {
                attempts.insert(index.checksum.digest.clone(), now);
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

    /// Caches an imported package under `url` too, if `checksum` is not a SHA-256 digest and the package matches it.
    async fn link_if_other_digest_matches(&self, imported: &Arc<CacheEntry>, url: &Url, checksum: &ExpectedChecksum) {
        let (store, algorithm) = (&self.components().store, checksum.digest.algorithm());
        if algorithm == Algorithm::Sha256
            || checksum.size != Some(imported.size)
            || store.lookup(url.key_hash()).await.is_ok_and(|cached| cached.is_some())
        {
            return;
        }
        if let Ok(hashed) = store.entry_with_digest(imported, algorithm).await
            && hashed.digest.as_ref() == Some(&checksum.digest)
        {
            store.add_key_for_object(&hashed, url.key_hash(), url.clone()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packages_with_listed_digests_are_importable_under_their_name_in_the_repository() {
        for (file_name, expected) in [
            ("g++_12-3_amd64.deb", Some("g++_12-3_amd64.deb")),
            ("vlc_1%3a3.0-1_amd64.deb", Some("vlc_3.0-1_amd64.deb")),
            ("hello_2.10.orig.tar.gz", Some("hello_2.10.orig.tar.gz")),
            ("vlc-3.0-1.x86_64.rpm", Some("vlc-3.0-1.x86_64.rpm")),
            ("gtk4-1:4.16-1-x86_64.pkg.tar.zst", Some("gtk4-1:4.16-1-x86_64.pkg.tar.zst")),
            ("gtk4-1:4.16-1-x86_64.pkg.tar.zst.sig", None),
            ("busybox-1.36.1-r29.apk", None),
            ("vlc_3.0-1_amd64.deb.head", None),
            ("InRelease", None),
            ("install.iso", None),
        ] {
            let expected = expected.map(|name| format!("{IMPORTED_PACKAGES_BASE}{name}"));
            assert_eq!(imported_package_url(file_name).map(|url| url.to_string()), expected, "{file_name}");
        }
    }
}
