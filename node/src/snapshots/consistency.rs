//! Checks whether a mirror has the files that its new top-level metadata lists. A mirror that is synchronising can
//! publish the metadata first, which would make clients fail.
//!
//! Only a failure holds new metadata back. A slow file does not, because clients can read it while it arrives.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use http::header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED};
use http::{Method, StatusCode};

use super::RepositorySnapshots;
use crate::content::Url;
use crate::family::{MetadataListing, classify_url};
use crate::fault::Fault;
use crate::fetch::{FetchOutcome, FetchRequest, MetadataSource, UpdateDelayReason};
use crate::os::clock::Timestamp;
use crate::repository::ListedFile;
use crate::rules::resume::parse_decimal;
use crate::store::CacheEntry;
use crate::upstream::{Request, UpstreamResponse};

/// How long new top-level metadata waits for the checks of all its files together.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

const CONCURRENT_CHECKS_MAX: usize = 16;

/// A package index of up to this size is checked by downloading it, if the mirror overwrites it under the same URL. That
/// costs little more than a HEAD request, and protects clients if the mirror overwrites the index again.
const DOWNLOADED_INDEX_BYTES_MAX: u64 = 64 * 1024;

impl RepositorySnapshots {
    /// Returns whether to keep serving the `cached` top-level metadata, because the mirror fails to deliver a file that
    /// `next` lists and whose previous version clients have requested. [`UpdateDelayReason`] limits that delay.
    pub(super) async fn should_wait_for_mirror(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        cached: &CacheEntry,
        next: &MetadataListing,
    ) -> bool {
        let (url, delayed_updates) = (&fetch.url, &self.components().delayed_updates);
        let mut in_use = Vec::new();
        for change in self.components().options.generations.files_changed_by_new_metadata(url, next) {
            if !in_use.contains(&change.new) && self.was_requested_by_client(&change.old).await {
                in_use.push(change.new);
            }
        }
        let checks = in_use.into_iter().map(|new| async move { (self.check_file(fetch, from, next, &new).await, new) });
        let checks = stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS_MAX);
        let mut checks = checks.take_until(tokio::time::sleep(CHECK_TIMEOUT)).boxed();
        let mut is_any_missing = false;
        while let Some((result, file)) = checks.next().await {
            let Err(reason) = result else { continue };
            // A file that is missing once is likely to be missing from the next update too, so its time limit starts
            // again only after an update without missing files.
            let since =
                if reason == UpdateDelayReason::Unfinished { cached.revalidated_at() } else { Timestamp::default() };
            if delayed_updates.should_delay_update(fetch.key, reason, since, self.components().clock.now()) {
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
            let entry = self.components().store.lookup(url.key_hash()).await.unwrap_or_default();
            if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&file.checksum.digest)) {
                return true;
            }
        }
        false
    }

    /// Checks that clients can get `file`, which the response to the fetch `top_level` lists in `next`.
    async fn check_file(
        &self,
        top_level: &FetchRequest,
        from: &MetadataSource,
        next: &MetadataListing,
        file: &ListedFile,
    ) -> Result<(), UpdateDelayReason> {
        let fetch =
            FetchRequest { headers: top_level.headers.clone(), ..self.fetch_for_listed_file(file, next.by_hash) };
        let is_package_index = next.package_index_digests().any(|digest| *digest == file.checksum.digest);
        let is_overwritten = !next.by_hash && classify_url(&file.url).digest.is_none();
        let is_small = file.checksum.size.is_some_and(|size| size <= DOWNLOADED_INDEX_BYTES_MAX);
        let is_wanted = top_level.prefetch.is_some() || is_package_index && is_overwritten && is_small;
        match (from, file.checksum.digest.content_cache_key()) {
            // The peer may have the file without having announced it yet.
            (MetadataSource::Peer(peer), Some(key)) if is_wanted => {
                _ = self.fetcher.replicate_from_peer(key, *peer).await
            }
            _ if is_wanted => {}
            // The peer has already checked its mirror.
            (MetadataSource::Peer(_), _) => return Ok(()),
            (MetadataSource::Mirror(mirror), _) if self.passes_head_request(&fetch, mirror).await => return Ok(()),
            // Only a download is conclusive, because it tries all sources and some servers mishandle HEAD.
            (MetadataSource::Mirror(_), _) => {}
        }
        let result = self.check_by_downloading(fetch).await;
        result.map_err(|reason| if is_package_index { reason } else { UpdateDelayReason::Optional })
    }

    /// Returns false if a HEAD request to the server of `mirror` suggests that it lacks the file of `fetch`.
    async fn passes_head_request(&self, fetch: &FetchRequest, mirror: &Url) -> bool {
        let components = self.components();
        let Some(url) = fetch.sources.iter().find(|source| source.authority() == mirror.authority()) else {
            return true;
        };
        let request = Request { checksum: None, ..fetch.upstream_request(Method::HEAD, url, &components.hops) };
        let previous = components.store.lookup(fetch.url.key_hash()).await.unwrap_or_default();
        may_have_file(components.upstreams.fetch(request).await, fetch.needed.expected.size(), previous.as_deref())
    }

    async fn check_by_downloading(&self, fetch: FetchRequest) -> Result<(), UpdateDelayReason> {
        let is_cached =
            async || self.components().find_cached_entry(&fetch.url, &fetch.needed.expected).await.is_some();
        if is_cached().await {
            return Ok(());
        }
        let reason = match self.fetcher.fetch(fetch.clone()).await.0 {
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

/// Returns whether the result of a HEAD request is consistent with a file of `size` bytes. `previous` is the version
/// that is cached under the same URL.
fn may_have_file(result: Result<UpstreamResponse, Fault>, size: Option<u64>, previous: Option<&CacheEntry>) -> bool {
    let Ok(UpstreamResponse { status, headers, .. }) = result else { return false };
    if status != StatusCode::OK {
        // Servers refuse the method itself with these statuses.
        return matches!(status, StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED);
    }
    let length = headers.get(CONTENT_LENGTH).and_then(|length| parse_decimal(length.as_bytes()));
    let is_unchanged = |previous: &CacheEntry| {
        length == Some(previous.size)
            && [ETAG, LAST_MODIFIED].iter().all(|name| previous.head.headers.get(name) == headers.get(name))
    };
    length.zip(size).is_none_or(|(length, size)| length == size) && !previous.is_some_and(is_unchanged)
}
