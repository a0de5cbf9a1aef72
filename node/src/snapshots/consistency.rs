//! Checks whether a mirror has the files that its new top-level metadata lists. A mirror that is synchronising can
//! publish the metadata first, which would make clients fail.
//!
//! A refresh must cost no more than it does directly, so the node checks only files that it would download anyway.
//! Only a failure holds new metadata back. A slow file does not, because clients can read it while it arrives.

use futures_util::stream::{self, StreamExt};
use http::StatusCode;
use imirror_protocol::download::timeouts;

use super::RepositorySnapshots;
use crate::family::{MetadataListing, classify_url};
use crate::fetch::{FetchOutcome, FetchRequest, MetadataSource, UpdateDelayReason};
use crate::os::clock::Timestamp;
use crate::repository::ListedFile;
use crate::store::CacheEntry;

const CONCURRENT_CHECKS_MAX: usize = 16;

/// A package index of up to this size is downloaded before the metadata is served, if the mirror overwrites it under the
/// same URL. The client then saves that round trip, and is protected if the mirror overwrites the index again.
pub(super) const DOWNLOADED_INDEX_BYTES_MAX: u64 = 64 * 1024;

impl RepositorySnapshots {
    /// Returns whether to keep serving the `cached` top-level metadata, because the mirror fails to deliver a file that
    /// `next` lists and whose previous version clients have requested. `entry` is the file of `next`.
    /// [`UpdateDelayReason`] limits that delay.
    pub(super) async fn should_wait_for_mirror(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        cached: &CacheEntry,
        entry: &CacheEntry,
        next: &MetadataListing,
    ) -> bool {
        let url = &fetch.url;
        let delayed_updates = &self.0.delayed_updates;
        let mut in_use = Vec::new();
        for change in self.0.generations.files_changed_by_new_metadata(url, next) {
            let is_checked = fetch.prefetch.is_some() || is_small_overwritten_index(next, &change.new);
            if is_checked && !in_use.contains(&change.new) && self.was_requested_by_client(&change.old).await {
                in_use.push(change.new);
            }
        }
        let checks =
            in_use.into_iter().map(|new| async move { (self.check_file(fetch, from, entry, next, &new).await, new) });
        let checks = stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS_MAX);
        let mut checks = checks.take_until(tokio::time::sleep(timeouts::DEADLINE)).boxed();
        let mut is_any_missing = false;
        while let Some((result, file)) = checks.next().await {
            let Err(reason) = result else { continue };
            // A file that is missing once is likely to be missing from the next update too, so its time limit starts
            // again only after an update without missing files.
            let since =
                if reason == UpdateDelayReason::Unfinished { cached.revalidated_at() } else { Timestamp::default() };
            if delayed_updates.should_delay_update(fetch.key, reason, since, self.0.clock.now()) {
                tracing::info!(%url, part = %file.url, "a file that the new repository metadata lists is not available yet; serving the previous metadata");
                return true;
            }
            tracing::warn!(%url, part = %file.url, "serving the new repository metadata although a file that it lists is missing upstream");
            is_any_missing = true;
        }
        if !is_any_missing {
            delayed_updates.reset_delay(fetch.key, UpdateDelayReason::MissingFiles);
            delayed_updates.reset_delay(fetch.key, UpdateDelayReason::Optional);
        }
        false
    }

    /// Returns whether a client has requested `file`. Such a file is cached under its URL or its `by-hash` URL, whereas
    /// the node's own downloads are cached only under their digests.
    async fn was_requested_by_client(&self, file: &ListedFile) -> bool {
        for url in [Some(&file.url), file.by_hash_url().as_ref()].into_iter().flatten() {
            let entry = self.0.store.lookup(url.key_hash()).await.unwrap_or_default();
            if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&file.checksum.digest)) {
                return true;
            }
        }
        false
    }

    /// Checks that clients can get `file`, which `entry`, the response to the fetch `top_level`, lists in `next`.
    async fn check_file(
        &self,
        top_level: &FetchRequest,
        from: &MetadataSource,
        entry: &CacheEntry,
        next: &MetadataListing,
        file: &ListedFile,
    ) -> Result<(), UpdateDelayReason> {
        let mut fetch =
            FetchRequest { headers: top_level.headers.clone(), ..self.fetch_for_listed_file(file, next.by_hash) };
        self.0.mirror_order.prefer_mirror_of_metadata(&mut fetch, &top_level.url, entry);
        // The peer may have the file without having announced it yet.
        if let (MetadataSource::Peer(peer), Some(key)) = (from, file.checksum.digest.content_cache_key()) {
            self.0.peers.replicate_from_peer(key, *peer).await;
        }
        let result = self.check_by_downloading(fetch).await;
        result.map_err(|reason| if is_package_index(next, file) { reason } else { UpdateDelayReason::Optional })
    }

    async fn check_by_downloading(&self, fetch: FetchRequest) -> Result<(), UpdateDelayReason> {
        let is_cached = async || self.0.copies.find_cached_entry(&fetch.url, &fetch.needed.expected).await.is_some();
        if is_cached().await {
            return Ok(());
        }
        let reason = match self.0.fetcher.fetch(fetch.clone()).await.outcome {
            FetchOutcome::Downloading(download) => {
                download.wait_for_completion().await;
                if download.could_not_be_cached() {
                    return Ok(());
                }
                UpdateDelayReason::Unfinished
            }
            // Upstream has the file, and it will be passed through to clients uncached.
            FetchOutcome::Unshared(_, StatusCode::OK) => return Ok(()),
            FetchOutcome::SmallResponse(_) | FetchOutcome::Unshared(..) => UpdateDelayReason::MissingFiles,
            _ => UpdateDelayReason::Unfinished,
        };
        if is_cached().await { Ok(()) } else { Err(reason) }
    }
}

fn is_package_index(listing: &MetadataListing, file: &ListedFile) -> bool {
    listing.package_index_digests().any(|digest| *digest == file.checksum.digest)
}

fn is_small_overwritten_index(listing: &MetadataListing, file: &ListedFile) -> bool {
    let is_overwritten = !listing.by_hash && classify_url(&file.url).digest.is_none();
    let is_small = file.checksum.size.is_some_and(|size| size <= DOWNLOADED_INDEX_BYTES_MAX);
    is_overwritten && is_small && is_package_index(listing, file)
}
