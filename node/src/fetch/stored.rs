//! Looks up cached objects by URL, or else by digest, because the same content may have come from another mirror. Also
//! makes each newly cached file findable by both URL and digest, and parses new repository metadata.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::download::CompletionCallback;
use super::{FetchRequest, Fetcher, FileMismatch, SharedComponents};
use crate::content::{Digest, Url};
use crate::family::{DigestOrigin, ExpectedContent, classify_url};
use crate::fault::{Cause, Fault};
use crate::os::tasks;
use crate::repository::{ListedFile, MetadataParseJob};
use crate::rules::version::add_etags;
use crate::rules::{CachedResponseHead, FetchPurpose, cross_server};
use crate::store::{Blob, CacheEntry};

/// Once an object has this many keys, it is not registered under further URLs that only a client's request connects
/// with its digest. Such URLs are never contacted, so a client could invent any number of them. The object is still
/// served for them.
const CLAIMED_URLS_PER_OBJECT_MAX: usize = 16;

impl SharedComponents {
    /// Finds the cached object for a URL, provided that it matches the expected digest. An object that was cached
    /// before its digest was known is hashed once.
    pub(crate) async fn find_cached_entry(&self, url: &Url, expected: &ExpectedContent) -> Option<Arc<CacheEntry>> {
        let store = &self.store;
        let by_url = store.lookup(url.key_hash()).await.unwrap_or_default();
        let Some(digest) = expected.digest() else { return by_url };
        if let Some(entry) = by_url {
            let entry = store.entry_with_digest(&entry, digest.algorithm()).await.ok();
            if let Some(entry) = entry.filter(|entry| matches_digest(entry, expected)) {
                return Some(entry);
            }
        }
        match store.lookup(digest.content_cache_key()?).await.unwrap_or_default() {
            Some(entry) => {
                let may_share = cross_server::may_share_verified_file(digest, &entry.url, url);
                (may_share && matches_digest(&entry, expected)).then_some(entry)
            }
            None => self.find_cached_under_other_mirrors(url, expected).await,
        }
    }

    /// Finds a package that was cached from another mirror before the two mirrors were known to serve the same
    /// repository.
    async fn find_cached_under_other_mirrors(&self, url: &Url, expected: &ExpectedContent) -> Option<Arc<CacheEntry>> {
        let store = &self.store;
        let algorithm = expected.digest()?.algorithm();
        for other in self.options.generations.urls_on_other_mirrors(url) {
            // Wait for a complete download that is about to be committed.
            let _ = self.downloads.join_or_wait_for_commit(&other.key_hash()).await;
            let Some(entry) = store.lookup(other.key_hash()).await.unwrap_or_default() else { continue };
            // Compare the sizes first, because computing the digest reads the whole file.
            if expected.size().is_some_and(|size| size != entry.size) {
                continue;
            }
            let entry = store.entry_with_digest(&entry, algorithm).await.ok();
            if let Some(entry) = entry.filter(|entry| matches_digest(entry, expected)) {
                return Some(entry);
            }
        }
        None
    }

    /// Finds the cached file for a URL by that URL or by its digest. A file that was found by its digest is also
    /// registered under the URL, so that later lookups by URL find it.
    pub(crate) async fn find_cached_and_link_url(
        &self,
        url: &Url,
        expected: &ExpectedContent,
    ) -> Option<Arc<CacheEntry>> {
        let entry = self.find_cached_entry(url, expected).await?;
        // Register the file under the URL only if it is the build that the current metadata lists. An older build is
        // needed only by clients that still have older metadata.
        let is_current = || {
            self.options.generations.current_checksum(url).is_none_or(|it| Some(&it.digest) == entry.digest.as_ref())
        };
        let is_found_by_digest = entry.key != url.key_hash() && expected.digest().is_some();
        // If the URL cannot be registered, for example on a full disk, the file can still be served.
        if is_found_by_digest
            && is_current()
            && self.may_add_url(&entry, expected).await
            && let Some(linked) = self.store.add_key_for_object(&entry, url.key_hash(), url.clone()).await
        {
            self.options.generations.recognise_package_index(url, linked.digest.as_ref());
            return matches_digest(&linked, expected).then_some(linked);
        }
        Some(entry)
    }

    async fn may_add_url(&self, entry: &CacheEntry, expected: &ExpectedContent) -> bool {
        expected.digest_origin() == Some(DigestOrigin::Metadata)
            || self.store.count_keys_of_object(entry).await.is_ok_and(|keys| keys < CLAIMED_URLS_PER_OBJECT_MAX)
    }
}

impl Fetcher {
    /// Opens a file that this node has cached or can copy from a peer. Returns `None` if only upstream has it.
    pub(crate) async fn open_file_within_site(&self, file: &ListedFile) -> Option<Arc<Blob>> {
        let components = self.components();
        let (url, expected) = components.options.cache_url_and_expected_content(&file.url, Some(&file.checksum));
        let entry = match components.find_cached_entry(&url, &expected).await {
            Some(entry) => entry,
            None if components.site.is_available_from_peers(&expected.cache_lookup_key(&url)) => {
                let fetch = components.new_fetch(components.options.repos.resolve(&url), expected, FetchPurpose::Node);
                let download = self.fetch_only_from_peers(&fetch).await?;
                download.keep_running();
                download.wait_until_stored().await?
            }
            None => return None,
        };
        components.store.open_blob(&entry).await.ok()
    }

    /// Returns the callback to run when the download for `fetch` ends.
    pub(super) fn download_completion_callback(&self, fetch: &FetchRequest) -> CompletionCallback {
        let fetcher = self.clone();
        let url = fetch.url.clone();
        let previous = fetch.cached.clone();
        let expected = fetch.needed.expected.clone();
        let links_url_and_digest = fetch.plan.registers_url;
        Box::new(move |completed| {
            let entry = match completed {
                Ok(entry) => entry,
                Err(fault) => {
                    if let (Cause::WrongDigest { .. }, Some(digest)) = (&fault.cause, expected.digest()) {
                        let mismatches = &fetcher.components().checksum_mismatches;
                        mismatches.record_digest(digest);
                        // Only a checksum from repository metadata can be outdated. One that is part of the URL cannot.
                        if expected.digest_origin() == Some(DigestOrigin::Metadata)
                            && classify_url(&url).digest.is_none()
                        {
                            mismatches.record_file(&url, digest, FileMismatch::SomeMirrorsTried);
                        }
                    }
                    return;
                }
            };
            if let Some(digest) = expected.digest() {
                fetcher.components().checksum_mismatches.forget_file(&url, digest);
            }
            if let Some(previous) = previous.as_ref().filter(|previous| previous.object == entry.object) {
                fetcher.components().store.update_head(entry, Some(head_with_merged_etags(entry, &previous.head)));
            }
            let parse_job = fetcher.components().options.generations.parse_job_for_cached_metadata(
                &entry.url,
                entry.object.0,
                entry.digest.as_ref(),
            );
            let is_found_by_digest = entry.digest.as_ref().and_then(Digest::content_cache_key).is_some();
            if parse_job.is_none() && !is_found_by_digest {
                return;
            }
            let fetcher = fetcher.clone();
            let entry = entry.clone();
            tasks::spawn("register a cached file", async move {
                if links_url_and_digest {
                    fetcher.components().store.link_url_and_digest(&entry).await;
                }
                if let Some(parse_job) = parse_job {
                    fetcher.run_metadata_parse_job(&entry, parse_job).await;
                }
            });
        })
    }

    /// Parses a cached object if it is metadata that has not been parsed yet.
    pub(crate) async fn parse_metadata_if_new(&self, url: &Url, entry: &Arc<CacheEntry>) {
        if let Some(parse_job) = self.components().options.generations.parse_job_for_cached_metadata(
            url,
            entry.object.0,
            entry.digest.as_ref(),
        ) {
            self.run_metadata_parse_job(entry, parse_job).await;
        }
    }

    /// Parses cached metadata, and then any package indexes that it lists and that are already cached.
    pub(crate) fn run_metadata_parse_job<'a>(
        &'a self,
        entry: &'a Arc<CacheEntry>,
        parse_job: MetadataParseJob,
    ) -> BoxFuture<'a, ()> {
        async move {
            let Ok(blob) = self.components().store.open_blob(entry).await else { return };
            let now = self.components().clock.now();
            let parsed = tasks::run_blocking("parse metadata", move || parse_job.run(blob.reader(), now)).await;
            match parsed.unwrap_or_else(|panic| Err(std::io::Error::other(panic.to_string()))) {
                Ok(listed) => {
                    self.components()
                        .store
                        .set_bytes_used_by_other_modules(self.components().options.generations.disk_usage_bytes());
                    for index in listed {
                        let expected = classify_url(&index.url).expected_content().with_checksum(&index.checksum);
                        let Some(entry) = self.components().find_cached_entry(&index.url, &expected).await else {
                            continue;
                        };
                        // Record the URL under which the package index is cached, which may belong to another mirror.
                        self.components()
                            .options
                            .generations
                            .recognise_package_index(&entry.url, entry.digest.as_ref());
                        self.parse_metadata_if_new(&index.url, &entry).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(url = %entry.url, %error, "cannot parse the metadata; serving it unchanged");
                    let detail = format!("cannot parse the metadata; serving it unchanged: {error}");
                    let fault = Fault::malformed_response(entry.url.authority(), detail);
                    self.components().telemetry.count_and_record_failure(now, entry.url.as_str(), &fault);
                }
            }
        }
        .boxed()
    }
}

/// Returns the headers of a cache entry whose unchanged content was downloaded again, with the entity tags from `other`.
/// Servers can use different tags for the same content, and would keep resending it unless conditional requests carry all
/// the tags.
pub(crate) fn head_with_merged_etags(entry: &CacheEntry, other: &CachedResponseHead) -> CachedResponseHead {
    let mut head = entry.head.clone();
    add_etags(&mut head.headers, &other.headers);
    head
}

/// Returns whether the entry has the expected digest, or no digest is expected.
pub(crate) fn matches_digest(entry: &CacheEntry, expected: &ExpectedContent) -> bool {
    expected.digest().is_none() || entry.digest.as_ref() == expected.digest()
}
