//! Fetches new metadata for the prefetcher.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::repository::ListedFile;
use imirror_fetch::{FetchOutcome, FetchRequest, PrefetchThrottle};

use super::MetadataFetcher;

impl MetadataFetcher {
    /// Checks for newer top-level metadata, unless a node of the site has checked within `age`, and prefetches the new
    /// versions of the files that clients use, apart from the package indexes.
    ///
    /// # Errors
    /// Fails if upstream is unreachable or does not send valid metadata. The cached version then stays in use.
    pub async fn prefetch_top_level_metadata(
        &self,
        top_level: &Url,
        age: Duration,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let (key, expected) = self.planner.cache_url_and_expected_content(top_level, None);
        let cached = self.copies.find_cached_entry(&key, &expected).await;
        if let Some((refresher, repo)) = self.mirror_list_of(&key) {
            refresher.refresh_now(&repo).await;
        }
        let fetch = self.planner.new_prefetch(self.repos.resolve(top_level), expected, age, throttle);
        // Do not share this fetch with client requests, which may require a fresher result than `age` allows.
        match self.fetch_without_collapsing(FetchRequest { cached: cached.clone(), ..fetch }).await {
            FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => return Err(fault),
            FetchOutcome::Downloading(download) => {
                if let Some(entry) = download.wait_until_stored().await {
                    self.copies.parse_metadata_if_new(&key, &entry).await;
                }
            }
            _ => {}
        }

        // The package indexes come last, so that an outage meanwhile is bridged with the previous, complete generation.
        let changes = cached.and_then(|previous| self.generations.files_changed_since(&key, &previous.object.0));
        for change in changes.into_iter().flatten().filter(|change| !change.is_package_index) {
            if self.was_requested_by_client(&change.old).await
                && let Err(fault) = self.prefetch_package_index(&change.new, throttle).await
            {
                tracing::info!(url = %change.new.url, %fault, "the prefetcher cannot get a file that new metadata lists");
            }
        }
        Ok(())
    }

    /// Returns whether a client has requested `file`. Such a file is cached under its URL or its `by-hash` URL, whereas
    /// the node's own downloads are cached only under their digests.
    async fn was_requested_by_client(&self, file: &ListedFile) -> bool {
        for url in [Some(&file.url), file.by_hash_url().as_ref()].into_iter().flatten() {
            let entry = self.store.lookup(url.key_hash()).await.unwrap_or_default();
            if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&file.checksum.digest)) {
                return true;
            }
        }
        false
    }

    /// Downloads and parses a package index that the top-level metadata lists.
    ///
    /// # Errors
    /// Fails if no source has the index, if it does not match its checksum, or if it cannot be cached.
    pub async fn prefetch_package_index(
        &self,
        package_index: &ListedFile,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<(), Fault> {
        let (key, expected) =
            self.planner.cache_url_and_expected_content(&package_index.url, Some(&package_index.checksum));
        // A copy on a peer is not enough, because this node has to parse the package index.
        if self.copies.find_cached_entry(&key, &expected).await.is_none() {
            self.file_prefetcher.prefetch(&package_index.url, Some(&package_index.checksum), throttle).await?;
        }
        if let Some(entry) = self.copies.find_cached_entry(&key, &expected).await {
            self.copies.parse_metadata_if_new(&key, &entry).await;
        }
        Ok(())
    }
}
