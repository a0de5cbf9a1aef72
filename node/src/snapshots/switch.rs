//! Switches a repository from one generation to the next. A generation is one version of the top-level metadata, with
//! the package indexes that it lists.
//!
//! New top-level metadata is served only after the new versions of the files that clients use are cached. Until then,
//! for example while a mirror is still synchronising, clients get the complete old generation. If the repository has a
//! metalink, only versions that the metalink permits are accepted.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use http::StatusCode;

use super::Snapshots;
use crate::content::{KeyHash, Url};
use crate::family::{self, Listing, classify};
use crate::fault::{Cause, Fault};
use crate::fetch::{
    Download, FetchOutcome, FetchRequest, HoldBackReason, MetadataSource, NewDownload, NewTopLevel, is_store_failure,
    merge_etags_and_revalidate,
};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::repository::metalink::RepomdVersions;
use crate::repository::{ExpectedChecksum, ListedFile, root};
use crate::store::{Entry, ObjectPlan, Store};

/// How long a client waits for the new metadata generation before it is served the old generation. The switch continues
/// in the background.
const GENERATION_SWITCH_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of concurrent downloads for the files of a new metadata generation.
const CONCURRENT_INDEX_DOWNLOADS_MAX: usize = 16;

/// Maximum number of `repomd.xml` versions from a metalink to try. Older versions are needed while the mirrors are
/// still synchronising.
const METALINK_VERSIONS_MAX: usize = 3;

impl Snapshots {
    /// Fetches the newest version of `repomd.xml` that the metalink permits and that the cache or any mirror has. If
    /// there is none, the cached version is kept.
    pub(super) async fn fetch_version_permitted_by_metalink(
        &self,
        fetch: FetchRequest,
        permitted: &RepomdVersions,
    ) -> FetchOutcome {
        let mut lacking = None;
        for (digest, size) in permitted.digests_and_sizes().take(METALINK_VERSIONS_MAX) {
            let expected = fetch.expected.clone().with_checksum(&ExpectedChecksum { digest, size });
            if let Some(entry) = self.services().find_stored(&fetch.url, &expected).await {
                if fetch.cached.as_ref().is_some_and(|cached| cached.object == entry.object) {
                    return FetchOutcome::Revalidated;
                }
                // The permitted version is already cached, possibly under another URL.
                let url = &fetch.url;
                let Some(linked) = self.services().store.add_key_for_object(&entry, url.key_hash(), url.clone()).await
                else {
                    return FetchOutcome::Failed(Fault::internal(
                        "The cached file was removed while this request was being handled. Try again.",
                    ));
                };
                self.fetcher.parse_metadata(url, &linked).await;
                return FetchOutcome::Replaced(linked);
            }
            // Fetch by digest, because peers may have a different version under the same URL.
            let key = expected.lookup_key(&fetch.url);
            let fetched = match self.fetch_and_switch_generation(FetchRequest { key, expected, ..fetch.clone() }).await
            {
                FetchOutcome::Downloading(download) => {
                    // The file is small, so verify it completely before serving any of it.
                    if let Some(entry) = download.wait_until_stored().await {
                        self.services().store.link_url_and_digest(&entry).await;
                        return FetchOutcome::Downloading(download);
                    }
                    if download.was_refused_by_store() {
                        return FetchOutcome::Downloading(download);
                    }
                    FetchOutcome::Failed(Fault::internal(
                        "no mirror has the version of repomd.xml that the metalink lists",
                    ))
                }
                FetchOutcome::Replaced(entry) => {
                    self.services().store.link_url_and_digest(&entry).await;
                    return FetchOutcome::Replaced(entry);
                }
                // The mirror has a version of the permitted length, but this node cannot store it.
                passed @ FetchOutcome::Unshared(_, StatusCode::OK) if self.services().store.is_degraded() => {
                    return passed;
                }
                other => other,
            };
            // If upstream is unreachable, stop, because trying an older version would fail too.
            let is_over = !is_missing_upstream(&fetched);
            let fetched = lacking.get_or_insert(fetched);
            if is_over {
                return fetched.clone();
            }
        }
        lacking.unwrap_or_else(|| {
            FetchOutcome::Failed(Fault::internal("the metalink lists no usable version of repomd.xml"))
        })
    }

    /// Fetches a file. If the file is a new version of top-level metadata, also fetches the files of its generation
    /// that clients use.
    pub(super) async fn fetch_and_switch_generation(&self, mut fetch: FetchRequest) -> FetchOutcome {
        let fetched = self.fetcher.fetch_without_joining(&mut fetch).await;
        let FetchOutcome::NewTopLevel(next) = &fetched else { return fetched };
        let Some(next) = next.lock().take() else { return FetchOutcome::UpstreamOlder };
        self.switch_generation(&fetch, *next).await
    }

    /// Downloads the new top-level metadata `next` and switches the repository to that generation.
    async fn switch_generation(&self, fetch: &FetchRequest, next: NewTopLevel) -> FetchOutcome {
        let NewTopLevel { mut download, from, mut lease } = next;
        // Use a temporary cache key so that the old version stays available. The new version is parsed once its
        // generation is cached.
        let key = KeyHash::of(format!("next {}", fetch.url).as_bytes());
        download.plan = ObjectPlan { key, digest: fetch.expected.digest().cloned(), ..download.plan };
        (download.options.hold_back, download.options.on_complete, download.options.throttle) = (false, None, None);
        // Another request may be switching to this metadata generation already.
        let (waiter, Some(leader)) = self.fetcher.join_or_register_fetch_in_slot(key, fetch) else {
            return FetchOutcome::UpstreamOlder;
        };
        let (snapshots, old) = (self.clone(), fetch.clone());
        let work = async move { leader.finish(snapshots.store_or_pass_through(&old, &from, download).await) };
        let brought = tasks::run_work_while_awaiting("fetch", Some(work.boxed()), waiter.wait_without_timeout());
        let fetched = match fetch.cached {
            Some(_) => match tokio::time::timeout(GENERATION_SWITCH_TIMEOUT, brought).await {
                Ok(FetchOutcome::Failed(fault)) => FetchOutcome::Stale(fault),
                Ok(fetched) => fetched,
                Err(_) => FetchOutcome::UpstreamOlder,
            },
            None => brought.await,
        };
        lease.report_version(fetch, &fetched);
        fetched
    }

    /// Switches to new top-level metadata. If the store cannot cache the metadata, it is passed through, because
    /// clients would otherwise see no updates for as long as the disk is full.
    async fn store_or_pass_through(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        download: NewDownload,
    ) -> FetchOutcome {
        let (fault, unstored) = match self.fetcher.start_download(download) {
            Ok(download) => match self.fetch_generation(fetch, from, &download).await {
                Ok(fetched) => return fetched,
                Err(fault) => {
                    let is_refused = download.was_refused_by_store() || is_store_failure(&fault);
                    (fault, is_refused.then_some(FetchOutcome::Downloading(download)))
                }
            },
            Err((fault, response)) => (fault, response.map(FetchOutcome::unshared)),
        };
        // A signature can be verified only for stored metadata.
        match unstored.filter(|_| self.services().options.keyring_for(&fetch.url).is_none()) {
            Some(fetched) => {
                // The checksums of the old generation do not apply to clients that have the new metadata.
                self.services().options.generations.remove_top_level_metadata(&fetch.url);
                fetched
            }
            None => FetchOutcome::Failed(fault),
        }
    }

    async fn fetch_generation(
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
                merge_etags_and_revalidate(&self.services().store, cached, &entry.head);
                Ok(FetchOutcome::Revalidated)
            }
            None => self.activate_new_top_level(fetch, from, &entry).await,
        };
        let _ = self.services().store.remove(entry.key).await;
        switched
    }

    async fn activate_new_top_level(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        entry: &Arc<Entry>,
    ) -> Result<FetchOutcome, Fault> {
        let (url, generations) = (&fetch.url, &self.services().options.generations);
        self.fetch_and_verify_signature(fetch, from, entry).await?;
        let place = root::locate_top_level_metadata(url)
            .ok_or_else(|| Fault::internal("the file is not top-level metadata"))?;
        let blob = self.services().store.open_blob(entry).await?;
        let read = tasks::run_blocking("read top-level metadata", move || {
            root::parse_top_level(place.kind, &root::read_top_level_bytes(blob.reader())?)
        });
        // Check the new metadata's age and listed files. Metadata that cannot be parsed is served without these checks.
        if let (Ok(Ok(listing)), Some(cached)) = (read.await, &fetch.cached) {
            // With several mirrors, one mirror may lag indefinitely, so older metadata is never accepted.
            let outlasts = || fetch.sources.len() > 1 || self.fetcher.should_ignore_older_version(fetch, cached);
            if generations.is_older_than_served_metadata(url, &listing) && outlasts() {
                tracing::info!(%url, "a mirror has an older generation of the metadata; serving the cached version");
                return Ok(FetchOutcome::UpstreamOlder);
            }
            if !self.fetch_required_files(fetch, from, cached, &listing).await {
                return Ok(FetchOutcome::UpstreamOlder);
            }
        }
        // The checksums in the new metadata must be known before any client receives it.
        self.fetcher.parse_metadata(url, entry).await;
        let gone = || Fault::internal("the new top-level metadata was removed from the cache during the update");
        let linked =
            self.services().store.add_key_for_object(entry, url.key_hash(), url.clone()).await.ok_or_else(gone)?;
        Ok(FetchOutcome::Replaced(linked))
    }

    /// Fetches the files of the next metadata generation whose previous versions clients use. Returns whether the
    /// generation is complete enough to serve.
    async fn fetch_required_files(
        &self,
        fetch: &FetchRequest,
        from: &MetadataSource,
        cached: &Entry,
        next: &Listing,
    ) -> bool {
        let (url, held_back) = (&fetch.url, &self.services().held_back);
        let mut in_use = Vec::new();
        for (old, new) in self.services().options.generations.files_changed_in_next_generation(url, next) {
            if was_requested_by_client(&self.services().store, &old).await {
                in_use.push(new);
            }
        }
        let bringing = in_use.into_iter().map(|new| async move {
            let is_list = next.package_index_digests().any(|digest| *digest == new.checksum.digest);
            let limit = if is_list { HoldBackReason::Unfinished } else { HoldBackReason::Optional }.time_limit();
            let fetched = tokio::time::timeout(limit, self.fetch_required_file(&new, next.by_hash, from)).await;
            (new, is_list, fetched)
        });
        let mut bringing = stream::iter(bringing).buffer_unordered(CONCURRENT_INDEX_DOWNLOADS_MAX);
        let mut lacks_any = false;
        while let Some((new, is_list, fetched)) = bringing.next().await {
            let is_held_back = match fetched {
                Ok(Ok(())) => continue,
                Ok(Err(hold_back_reason)) => {
                    let hold_back_reason = if is_list { hold_back_reason } else { HoldBackReason::Optional };
                    // A file that is missing from one generation is likely to be missing from the next too, so the
                    // period for which new metadata is withheld restarts only after a generation without missing files.
                    let since = if hold_back_reason == HoldBackReason::Unfinished {
                        cached.confirmed_at()
                    } else {
                        Timestamp::default()
                    };
                    held_back.should_hold_back(fetch.key, hold_back_reason, since, self.services().clock.now())
                }
                // The download timed out, which has already taken as long as the new metadata may be withheld.
                Err(_) => false,
            };
            if is_held_back {
                tracing::info!(%url, part = %new.url, "the new metadata generation is still incomplete; serving the previous one");
                return false;
            }
            tracing::warn!(%url, part = %new.url, "serving the new metadata generation although some of its files are missing upstream");
            lacks_any = true;
        }
        if !lacks_any {
            held_back.clear(fetch.key, HoldBackReason::MissingFiles);
            held_back.clear(fetch.key, HoldBackReason::Optional);
        }
        true
    }

    /// Ensures that a listed file is available to clients, or returns the reason why it is not.
    async fn fetch_required_file(
        &self,
        listed: &ListedFile,
        is_by_hash: bool,
        from: &MetadataSource,
    ) -> Result<(), HoldBackReason> {
        let fetcher = &self.fetcher;
        let expected = classify(&listed.url).expected_content().with_checksum(&listed.checksum);
        // A peer that has the top-level metadata also has this file, even if the peer has not announced the file yet.
        if let (MetadataSource::Peer(peer), Some(key)) = (from, listed.checksum.digest.content_key()) {
            fetcher.copy_from_peer(key, *peer).await;
        }
        if fetcher.services().find_stored(&listed.url, &expected).await.is_some() {
            return Ok(());
        }
        let mut named = self.services().options.repos.resolve(&listed.url);
        if let Some(hashed) = by_hash_url(listed).filter(|_| is_by_hash) {
            // A mirror that is synchronising may have old content under the file name, but never under the `by-hash`
            // URL.
            named.sources.splice(0..0, self.services().options.repos.resolve(&hashed).sources);
        }
        let hold_back_reason = match fetcher.fetch(FetchRequest::new(named, expected.clone())).await.0 {
            FetchOutcome::Downloading(download) => {
                download.wait_for_completion().await;
                if download.was_refused_by_store() {
                    return Ok(());
                }
                HoldBackReason::Unfinished
            }
            // Upstream has the file, and it will be passed through to clients uncached.
            FetchOutcome::Unshared(_, StatusCode::OK) if self.services().store.is_degraded() => return Ok(()),
            FetchOutcome::SmallResponse(_) | FetchOutcome::Unshared(..) => HoldBackReason::MissingFiles,
            _ => HoldBackReason::Unfinished,
        };
        fetcher.services().find_stored(&listed.url, &expected).await.map(|_| ()).ok_or(hold_back_reason)
    }
}

/// Returns whether a client has requested this file of an earlier metadata generation.
///
/// A requested file is cached under its URL or its `by-hash` URL, whereas a prefetched file is cached only under its
/// digest. A file therefore stops being prefetched once no client has requested it in any remembered generation.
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
fn is_missing_upstream(fetched: &FetchOutcome) -> bool {
    use Cause::*;
    match fetched {
        FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => !matches!(
            fault.cause,
            NameNotFound { .. } | Refused { .. } | NoConnection { .. } | Tls { .. } | NoResponse { .. }
        ),
        FetchOutcome::SmallResponse(_) | FetchOutcome::Unshared(..) => true,
        _ => false,
    }
}
