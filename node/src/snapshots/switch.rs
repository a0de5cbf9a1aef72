//! Switches a repository from one generation to the next. A generation is one version of the top-level metadata
//! (`InRelease`, `repomd.xml`), with the package indexes that it lists.
//!
//! New top-level metadata is served only after the new versions of the files that clients use are cached. Until then,
//! for example while a mirror is still synchronising, clients get the complete old generation. If the repository has a
//! metalink, only versions that the metalink permits are accepted.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use http::StatusCode;

use super::RepositorySnapshots;
use crate::content::{KeyHash, Url};
use crate::family::{self, MetadataListing, classify_url};
use crate::fault::{Cause, Fault};
use crate::fetch::{
    Download, DownloadParameters, FetchOutcome, FetchRequest, MetadataSource, NewTopLevelMetadata, SharedFetchKey,
    SourceOutcome, UpdateDelayReason, is_caching_failure, merge_etags_and_mark_revalidated,
};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::metalink::RepomdVersions;
use crate::repository::{ExpectedChecksum, ListedFile, root};
use crate::rules::FetchPurpose;
use crate::store::{CacheEntry, NewObjectMetadata, Store};

/// How long a client waits for new repository metadata and its package indexes to be cached before it is served the old
/// metadata. The downloads continue in the background.
const NEW_METADATA_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of concurrent downloads of the package indexes and other files that new repository metadata lists.
const CONCURRENT_INDEX_DOWNLOADS_MAX: usize = 16;

/// Maximum number of `repomd.xml` versions from a metalink to try. Older versions are needed while the mirrors are
/// still synchronising.
const REPOMD_VERSIONS_TRIED_MAX: usize = 3;

impl RepositorySnapshots {
    /// Fetches the newest version of `repomd.xml` whose checksum the repository's metalink lists and that the cache or
    /// any mirror has. If there is none, the cached version is kept.
    pub(super) async fn fetch_repomd_listed_in_metalink(
        &self,
        fetch: FetchRequest,
        permitted: &RepomdVersions,
    ) -> FetchOutcome {
        let mut first_failure = None;
        for (digest, size) in permitted.digests_and_sizes().take(REPOMD_VERSIONS_TRIED_MAX) {
            // Fetch by digest, because peers may have a different version under the same URL.
            let listed = fetch.clone().with_checksum(&ExpectedChecksum { digest, size });
            if let Some(entry) = self.components().find_cached_entry(&fetch.url, &listed.expected).await {
                if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
                    return FetchOutcome::Revalidated;
                }
                // This version of `repomd.xml` is already cached, possibly under another URL, so register it under the
                // requested URL.
                let url = &fetch.url;
                let Some(linked) =
                    self.components().store.add_key_for_object(&entry, url.key_hash(), url.clone()).await
                else {
                    return FetchOutcome::Failed(Fault::internal(
                        "The cached file was removed while this request was being handled. Try again.",
                    ));
                };
                self.fetcher.parse_metadata_if_new(url, &linked).await;
                return FetchOutcome::Replaced(linked);
            }

            let outcome = match self.fetch_file_or_switch_metadata(listed).await {
                FetchOutcome::Downloading(download) => {
                    // The file is small, so verify it completely before serving any of it.
                    if let Some(entry) = download.wait_until_stored().await {
                        self.components().store.link_url_and_digest(&entry).await;
                        return FetchOutcome::Downloading(download);
                    }
                    if download.could_not_be_cached() {
                        return FetchOutcome::Downloading(download);
                    }
                    FetchOutcome::Failed(Fault::internal(
                        "no mirror has the version of repomd.xml that the metalink lists",
                    ))
                }
                FetchOutcome::Replaced(entry) => {
                    self.components().store.link_url_and_digest(&entry).await;
                    return FetchOutcome::Replaced(entry);
                }
                // The mirror's file has the length that the metalink lists, but this node's disk cannot store it, so
                // pass it through.
                passed @ FetchOutcome::Unshared(_, StatusCode::OK) if self.components().store.has_disk_problem() => {
                    return passed;
                }
                other => other,
            };
            // If upstream is unreachable, stop, because trying an older version would fail too.
            let should_stop = !is_missing_upstream(&outcome);
            let outcome = first_failure.get_or_insert(outcome);
            if should_stop {
                return outcome.clone();
            }
        }
        first_failure.unwrap_or_else(|| {
            FetchOutcome::Failed(Fault::internal("the metalink lists no usable version of repomd.xml"))
        })
    }

    /// Fetches a file. If the file is a new version of top-level metadata (`InRelease`, `repomd.xml`), also fetches the
    /// listed package indexes that clients use, and then starts to serve the new version.
    pub(super) async fn fetch_file_or_switch_metadata(&self, mut fetch: FetchRequest) -> FetchOutcome {
        let next = match self.fetcher.fetch_from_sources(&mut fetch).await {
            SourceOutcome::Final(outcome) => return outcome,
            SourceOutcome::NewTopLevel(next) => next,
        };
        let mut others =
            fetch.supplier_of_cached_version().map_or_else(|| fetch.sources.clone(), |it| vec![it.clone()]);
        others.retain(|other| !matches!(&next.from, MetadataSource::Mirror(mirror) if mirror == other));
        let Some(outcome) = self.switch_to_new_metadata(&fetch, *next).await else {
            return self.hold_update(&fetch.url);
        };
        if !matches!(outcome, FetchOutcome::UpstreamOlder) || others.is_empty() {
            return outcome;
        }
        // A lagging mirror must not hide an update or a withdrawal at the mirror that supplied the cached version.
        (fetch.sources, fetch.plan.may_use_peers) = (others, false);
        match self.fetcher.fetch_from_sources(&mut fetch).await {
            SourceOutcome::NewTopLevel(next) => {
                self.switch_to_new_metadata(&fetch, *next).await.unwrap_or_else(|| self.hold_update(&fetch.url))
            }
            SourceOutcome::Final(FetchOutcome::Revalidated) => FetchOutcome::Revalidated,
            SourceOutcome::Final(_) => outcome,
        }
    }

    /// Records that the package indexes for the new version of `top_level` are not all cached yet. The returned outcome
    /// makes the node keep serving the old version.
    fn hold_update(&self, top_level: &Url) -> FetchOutcome {
        self.state.held_updates.insert(top_level.key_hash(), self.components().clock.now());
        FetchOutcome::UpstreamOlder
    }

    /// Returns whether a fetch has found the next generation of `top_level` incomplete at or after the time `since`.
    pub(crate) fn has_held_update(&self, top_level: &Url, since: Timestamp) -> bool {
        self.state.held_updates.get(&top_level.key_hash()).is_some_and(|held_at| held_at >= since)
    }

    /// Downloads the new top-level metadata `next` and the listed package indexes that clients use, and then starts to
    /// serve them. Returns `None` if the downloads continue in the background.
    async fn switch_to_new_metadata(&self, fetch: &FetchRequest, next: NewTopLevelMetadata) -> Option<FetchOutcome> {
        let NewTopLevelMetadata { mut download, from, mut lease } = next;
        // Use a temporary cache key so that the old version stays available. The new version is parsed once the package
        // indexes that it lists are cached.
        let key = KeyHash::of(format!("next {}", fetch.url).as_bytes());
        download.metadata = NewObjectMetadata { key, digest: fetch.expected.digest().cloned(), ..download.metadata };
        (download.options.withhold_tail, download.options.on_complete, download.options.throttle) = (false, None, None);
        // If another request is already downloading new metadata for this repository, keep serving the cached version.
        let shared = self.fetcher.join_pending(SharedFetchKey::NextMetadata(fetch.url.key_hash()), fetch);
        if shared.joined().is_some() {
            return None;
        }
        let (snapshots, old) = (self.clone(), fetch.clone());
        let work = async move { snapshots.cache_metadata_or_pass_through(&old, &from, download).await };
        let switch = shared.run(work.boxed()).map(|outcome| outcome.unwrap_or_else(FetchOutcome::Failed));
        let outcome = match fetch.cached {
            Some(_) => match tokio::time::timeout(NEW_METADATA_WAIT_TIMEOUT, switch).await {
                Ok(FetchOutcome::Failed(fault)) => FetchOutcome::Stale(fault),
                Ok(outcome) => outcome,
                Err(_) => return None,
            },
            None => switch.await,
        };
        lease.report_revalidated_version(fetch, &outcome);
        Some(outcome)
    }

    /// Switches to new top-level metadata. If the store cannot cache the metadata, it is passed through, because
    /// clients would otherwise see no updates for as long as the disk is full.
    async fn cache_metadata_or_pass_through(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        download: DownloadParameters,
    ) -> FetchOutcome {
        let (fault, pass_through) = match self.fetcher.start_download(download) {
            Ok(download) => match self.finish_download_and_activate(fetch, from, &download).await {
                Ok(outcome) => return outcome,
                Err(fault) => {
                    let is_uncacheable = download.could_not_be_cached() || is_caching_failure(&fault);
                    (fault, is_uncacheable.then_some(FetchOutcome::Downloading(download)))
                }
            },
            Err((fault, response)) => (fault, response.map(FetchOutcome::for_single_client)),
        };
        match pass_through.filter(|_| fetch.plan.may_pass_through) {
            Some(outcome) => {
                // Discard the parsed old metadata, because clients now request the files that the new metadata lists.
                // The old checksums may not match those files.
                self.components().options.generations.remove_top_level_metadata(&fetch.url);
                outcome
            }
            None => FetchOutcome::Failed(fault),
        }
    }

    async fn finish_download_and_activate(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        download: &Arc<Download>,
    ) -> Result<FetchOutcome, Fault> {
        let entry = download
            .wait_until_stored()
            .await
            .ok_or_else(|| Fault::internal("the new top-level metadata could not be downloaded and cached"))?;
        let switched = match fetch.cached.as_ref().filter(|cached| cached.object == entry.object) {
            Some(cached) => {
                merge_etags_and_mark_revalidated(&self.components().store, cached, &entry.head);
                Ok(FetchOutcome::Revalidated)
            }
            None => self.activate_new_metadata(fetch, from, &entry).await,
        };
        let _ = self.components().store.remove(entry.key).await;
        switched
    }

    async fn activate_new_metadata(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        entry: &Arc<CacheEntry>,
    ) -> Result<FetchOutcome, Fault> {
        let (url, generations) = (&fetch.url, &self.components().options.generations);
        self.fetch_and_verify_signature(fetch, from, entry).await?;
        let location = root::locate_top_level_metadata(url)
            .ok_or_else(|| Fault::internal("the file is not top-level metadata"))?;
        let blob = self.components().store.open_blob(entry).await?;
        let parsed = tasks::run_blocking("read top-level metadata", move || {
            root::parse_top_level_metadata(location.kind, &root::read_top_level_metadata(blob.reader())?)
        });
        // Check the new metadata's age and listed files. Metadata that cannot be parsed is served without these checks.
        if let (Ok(Ok(listing)), Some(cached)) = (parsed.await, &fetch.cached) {
            if generations.is_older_than_served_metadata(url, &listing) && !self.is_withdrawn(fetch, from, cached) {
                tracing::info!(%url, "a mirror has older repository metadata than the cache; serving the cached version");
                return Ok(FetchOutcome::UpstreamOlder);
            }
            if !self.fetch_indexes_clients_use(fetch, from, cached, &listing).await {
                return Ok(self.hold_update(url));
            }
        }
        self.activate_signature(url, entry).await;
        // The checksums in the new metadata must be known before any client receives it.
        self.fetcher.parse_metadata_if_new(url, entry).await;
        let removed_error =
            || Fault::internal("the new top-level metadata was removed from the cache during the update");
        let linked = self
            .components()
            .store
            .add_key_for_object(entry, url.key_hash(), url.clone())
            .await
            .ok_or_else(removed_error)?;
        Ok(FetchOutcome::Replaced(linked))
    }

    /// Returns whether older metadata from the source `from` means that the publisher has withdrawn the `cached`
    /// version, and not that the source is lagging.
    fn is_withdrawn(&self, fetch: &FetchRequest, from: &MetadataSource, cached: &CacheEntry) -> bool {
        let is_named_by_metalink = fetch.expected.digest().is_some();
        is_named_by_metalink
            || match fetch.supplier_of_cached_version() {
                Some(supplier) => matches!(from, MetadataSource::Mirror(mirror) if mirror == supplier),
                None => !self.fetcher.should_ignore_older_version(fetch, cached),
            }
    }

    /// Fetches the files that the new metadata lists, if clients have requested their previous versions. Returns
    /// whether the new metadata can be served: either these files are cached, or the time limit for waiting for them
    /// has passed.
    async fn fetch_indexes_clients_use(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        cached: &CacheEntry,
        next: &MetadataListing,
    ) -> bool {
        let (url, delayed_updates) = (&fetch.url, &self.components().delayed_updates);
        let mut in_use = Vec::new();
        for (old, new) in self.components().options.generations.files_changed_by_new_metadata(url, next) {
            if was_requested_by_client(&self.components().store, &old).await {
                in_use.push(new);
            }
        }
        let downloads = in_use.into_iter().map(|new| async move {
            let is_package_index = next.package_index_digests().any(|digest| *digest == new.checksum.digest);
            let limit = if is_package_index { UpdateDelayReason::Unfinished } else { UpdateDelayReason::Optional }
                .longest_delay();
            let result = tokio::time::timeout(limit, self.fetch_listed_index(&new, next.by_hash, from)).await;
            (new, is_package_index, result)
        });
        let mut downloads = stream::iter(downloads).buffer_unordered(CONCURRENT_INDEX_DOWNLOADS_MAX);
        let mut is_any_missing = false;
        while let Some((new, is_package_index, result)) = downloads.next().await {
            let is_delayed = match result {
                Ok(Ok(())) => continue,
                Ok(Err(delay_reason)) => {
                    let delay_reason = if is_package_index { delay_reason } else { UpdateDelayReason::Optional };
                    // New metadata waits for a missing file only for a limited time. A file that is missing once is
                    // likely to be missing from the next update too, so that time limit starts again only after an
                    // update without missing files.
                    let since = if delay_reason == UpdateDelayReason::Unfinished {
                        cached.revalidated_at()
                    } else {
                        Timestamp::default()
                    };
                    delayed_updates.should_delay_update(fetch.key, delay_reason, since, self.components().clock.now())
                }
                // The download's timeout equals the longest time for which new metadata may be delayed, so serve the
                // metadata now.
                Err(_) => false,
            };
            if is_delayed {
                tracing::info!(%url, part = %new.url, "a file that the new repository metadata lists is not available yet; serving the previous metadata");
                return false;
            }
            tracing::warn!(%url, part = %new.url, "serving the new repository metadata although a file that it lists is missing upstream");
            is_any_missing = true;
        }
        if !is_any_missing {
            delayed_updates.reset_delay(fetch.key, UpdateDelayReason::MissingFiles);
            delayed_updates.reset_delay(fetch.key, UpdateDelayReason::Optional);
        }
        true
    }

    /// Caches a file that new metadata lists, or returns the reason why the file is unavailable.
    async fn fetch_listed_index(
        &self,
        listed: &ListedFile,
        is_by_hash: bool,
        from: &MetadataSource,
    ) -> Result<(), UpdateDelayReason> {
        let fetcher = &self.fetcher;
        let expected = classify_url(&listed.url).expected_content().with_checksum(&listed.checksum);
        // A peer that has the top-level metadata also has this file, even if the peer has not announced the file yet.
        if let (MetadataSource::Peer(peer), Some(key)) = (from, listed.checksum.digest.content_cache_key()) {
            fetcher.replicate_from_peer(key, *peer).await;
        }
        if fetcher.components().find_cached_entry(&listed.url, &expected).await.is_some() {
            return Ok(());
        }
        let mut resolved = self.components().options.repos.resolve(&listed.url);
        if let Some(hashed) = by_hash_url(listed).filter(|_| is_by_hash) {
            // A mirror that is synchronising may have old content under the file name, but never under the `by-hash`
            // URL.
            resolved.sources.splice(0..0, self.components().options.repos.resolve(&hashed).sources);
        }
        let fetch = self.components().new_fetch(resolved, expected.clone(), FetchPurpose::Node);
        let delay_reason = match fetcher.fetch(fetch).await.0 {
            FetchOutcome::Downloading(download) => {
                download.wait_for_completion().await;
                if download.could_not_be_cached() {
                    return Ok(());
                }
                UpdateDelayReason::Unfinished
            }
            // Upstream has the file, and it will be passed through to clients uncached.
            FetchOutcome::Unshared(_, StatusCode::OK) if self.components().store.has_disk_problem() => return Ok(()),
            FetchOutcome::SmallResponse(_) | FetchOutcome::Unshared(..) => UpdateDelayReason::MissingFiles,
            _ => UpdateDelayReason::Unfinished,
        };
        fetcher.components().find_cached_entry(&listed.url, &expected).await.map(|_| ()).ok_or(delay_reason)
    }
}

/// Returns whether a client has requested this file, which an earlier version of the repository metadata lists.
///
/// A requested file is cached under its URL or its `by-hash` URL, whereas a prefetched file is cached only under its
/// digest. A file therefore stops being prefetched once no client has requested it in any of the metadata versions that
/// the node remembers.
async fn was_requested_by_client(store: &Store, listed: &ListedFile) -> bool {
    for url in [Some(&listed.url), by_hash_url(listed).as_ref()].into_iter().flatten() {
        let entry = store.lookup(url.key_hash()).await.unwrap_or_default();
        if entry.is_some_and(|entry| entry.digest.as_ref() == Some(&listed.checksum.digest)) {
            return true;
        }
    }
    false
}

/// Returns the `by-hash` URL of a file on a Debian mirror.
fn by_hash_url(listed: &ListedFile) -> Option<Url> {
    Url::parse(&family::by_hash_path(listed.url.as_str(), &listed.checksum.digest)).ok()
}

/// Returns whether the mirrors were reachable but did not have the requested version.
fn is_missing_upstream(outcome: &FetchOutcome) -> bool {
    use Cause::*;
    match outcome {
        FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => !matches!(
            fault.cause,
            NameNotFound { .. } | Refused { .. } | NoConnection { .. } | Tls { .. } | NoResponse { .. }
        ),
        FetchOutcome::SmallResponse(_) | FetchOutcome::Unshared(..) => true,
        _ => false,
    }
}
