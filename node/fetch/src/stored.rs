//! Looks up cached objects by URL, or else by digest, because the same content may have come from another mirror, and
//! judges them by the rule in `rules/copies.rs`. Also makes each newly cached file findable by both URL and digest, and
//! parses new repository metadata.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_content::family::{DigestOrigin, ExpectedContent, classify_url};
use imirror_content::repository::signature::MetadataSignature;
use imirror_content::repository::{MetadataGenerations, MetadataParseJob, root};
use imirror_content::rules::copies::{CopyFacts, Permit, Requirement, Verdict, judge};
use imirror_content::rules::packages::is_plain_file;
use imirror_content::rules::version::add_etags;
use imirror_content::rules::{CachedResponseHead, FileVersion, cross_server};
use imirror_content::{Digest, Url};
use imirror_store::{CacheEntry, Store};
use imirror_telemetry::Telemetry;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::download::CompletionCallback;
use super::{ActiveDownloads, ChecksumMismatches, FetchRequest, FileMismatch, NodeHandles, matches_digest};

/// Once an object has this many keys, it is not registered under further URLs that only a client's request connects
/// with its digest. Such URLs are never contacted, so a client could invent any number of them. The object is still
/// served for them.
const CLAIMED_URLS_PER_OBJECT_MAX: usize = 16;

/// How long a hit waits for its URL to be registered. That write queues behind the downloads.
const URL_REGISTRATION_WAIT_MAX: Duration = Duration::from_millis(250);

/// A stored copy that may be what a request needs.
pub struct UsableCopy {
    pub entry: Arc<CacheEntry>,
    /// `None` if the copy must be revalidated first.
    pub permit: Option<Permit>,
}

/// Finds and registers the copies in this node's cache.
pub struct StoredCopies {
    store: Store,
    generations: Arc<MetadataGenerations>,
    downloads: ActiveDownloads,
    checksum_mismatches: Arc<ChecksumMismatches>,
    telemetry: Arc<Telemetry>,
    clock: Clock,
}

impl StoredCopies {
    pub(super) fn new(node: &NodeHandles) -> Arc<Self> {
        node.store.set_bytes_used_by_other_modules(node.generations.disk_usage_bytes());
        Arc::new(Self {
            store: node.store.clone(),
            generations: node.generations.clone(),
            downloads: node.downloads.clone(),
            checksum_mismatches: node.checksum_mismatches.clone(),
            telemetry: node.telemetry.clone(),
            clock: node.clock.clone(),
        })
    }

    /// Finds the cached object for a URL, provided that it matches the expected digest. An object that was cached
    /// before its digest was known is hashed once.
    pub async fn find_cached_entry(&self, url: &Url, expected: &ExpectedContent) -> Option<Arc<CacheEntry>> {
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
        for other in self.generations.urls_on_other_mirrors(url) {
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
    pub async fn find_cached_and_link_url(&self, url: &Url, expected: &ExpectedContent) -> Option<Arc<CacheEntry>> {
        let entry = self.find_cached_entry(url, expected).await?;
        // Register the file under the URL only if it is the build that the current metadata lists. An older build is
        // needed only by clients that still have older metadata.
        let is_current =
            || self.generations.current_checksum(url).is_none_or(|it| Some(&it.digest) == entry.digest.as_ref());
        let is_found_by_digest = entry.key != url.key_hash() && expected.digest().is_some();
        // If the URL cannot be registered, for example on a full or stalled disk, the file can still be served.
        if is_found_by_digest
            && is_current()
            && self.store.stall_fault().is_none()
            && let Ok(Ok(Some(linked))) =
                timeout(URL_REGISTRATION_WAIT_MAX, self.register_url(&entry, url, expected)).await
        {
            return matches_digest(&linked, expected).then_some(linked);
        }
        Some(entry)
    }

    /// Starts to register `entry` under `url`, and returns a receiver for the new entry.
    fn register_url(
        &self,
        entry: &Arc<CacheEntry>,
        url: &Url,
        expected: &ExpectedContent,
    ) -> oneshot::Receiver<Option<Arc<CacheEntry>>> {
        let is_listed = expected.digest_origin() == Some(DigestOrigin::Metadata);
        let store = self.store.clone();
        let generations = self.generations.clone();
        let entry = entry.clone();
        let url = url.clone();
        self.store.writers().spawn("register a URL", async move {
            if !is_listed && store.count_keys_of_object(&entry).ok()? >= CLAIMED_URLS_PER_OBJECT_MAX {
                return None;
            }
            let linked = store.add_key_for_object_blocking(&entry, url.key_hash(), url.clone()).ok()??;
            generations.recognise_package_index(&url, linked.digest.as_ref());
            Some(linked)
        })
    }

    /// Returns the callback to run when the download for `fetch` ends.
    pub(super) fn download_completion_callback(self: &Arc<Self>, fetch: &FetchRequest) -> CompletionCallback {
        let copies = self.clone();
        let url = fetch.url.clone();
        let previous = fetch.cached.clone();
        let expected = fetch.needed.expected.clone();
        let links_url_and_digest = fetch.plan.registers_url();
        Box::new(move |completed| {
            let entry = match completed {
                Ok(entry) => entry,
                Err(fault) => {
                    if let (Cause::WrongDigest { .. }, Some(digest)) = (&fault.cause, expected.digest()) {
                        let mismatches = &copies.checksum_mismatches;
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
                copies.checksum_mismatches.forget_file(&url, digest);
            }
            if let Some(previous) = previous.as_ref().filter(|previous| previous.object == entry.object) {
                copies.store.update_head(entry, head_with_merged_etags(entry, &previous.head));
            }
            let parse_job =
                copies.generations.parse_job_for_cached_metadata(&entry.url, entry.object.0, entry.digest.as_ref());
            let is_found_by_digest = entry.digest.as_ref().and_then(Digest::content_cache_key).is_some();
            if parse_job.is_none() && !is_found_by_digest {
                return;
            }
            let writers = copies.store.writers();
            let copies = copies.clone();
            let entry = entry.clone();
            writers.spawn("register a cached file", async move {
                if links_url_and_digest {
                    // The file is still found under its own key if this fails, for example on a full disk.
                    let _ = copies.store.link_url_and_digest_blocking(&entry);
                }
                if let Some(parse_job) = parse_job {
                    copies.run_metadata_parse_job(&entry, parse_job).await;
                }
            });
        })
    }

    /// Parses a cached object if it is metadata that has not been parsed yet.
    pub async fn parse_metadata_if_new(&self, url: &Url, entry: &Arc<CacheEntry>) {
        if let Some(parse_job) =
            self.generations.parse_job_for_cached_metadata(url, entry.object.0, entry.digest.as_ref())
        {
            self.run_metadata_parse_job(entry, parse_job).await;
        }
    }

    /// Parses cached metadata, and then any package indexes that it lists and that are already cached.
    pub fn run_metadata_parse_job<'a>(
        &'a self,
        entry: &'a Arc<CacheEntry>,
        parse_job: MetadataParseJob,
    ) -> BoxFuture<'a, ()> {
        async move {
            let Ok(blob) = self.store.open_blob(entry).await else { return };
            let now = self.clock.now();
            let parsed = tasks::run_blocking("parse metadata", move || parse_job.run(blob.reader(), now)).await;
            match parsed.unwrap_or_else(|panic| Err(std::io::Error::other(panic.to_string()))) {
                Ok(listed) => {
                    self.store.set_bytes_used_by_other_modules(self.generations.disk_usage_bytes());
                    let store = self.store.clone();
                    tasks::run_blocking("record listed packages", move || store.record_new_listings());
                    for index in listed {
                        let expected = classify_url(&index.url).expected_content().with_checksum(&index.checksum);
                        let Some(entry) = self.find_cached_entry(&index.url, &expected).await else {
                            continue;
                        };
                        // Record the URL under which the package index is cached, which may belong to another mirror.
                        self.generations.recognise_package_index(&entry.url, entry.digest.as_ref());
                        self.parse_metadata_if_new(&index.url, &entry).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(url = %entry.url, %error, "cannot parse the metadata; serving it unchanged");
                    let detail = format!("cannot parse the metadata; serving it unchanged: {error}");
                    let fault = Fault::malformed_response(entry.url.authority(), detail);
                    self.telemetry.count_and_record_failure(now, entry.url.as_str(), &fault);
                }
            }
        }
        .boxed()
    }

    /// Returns the stored copy of `url`, unless there is none or the rule refuses it.
    pub async fn find_usable_copy(&self, url: &Url, needed: &Requirement) -> Option<UsableCopy> {
        self.judge_stored(needed, self.find_cached_entry(url, &needed.expected).await?).await
    }

    /// Judges a stored copy, and hashes it if the rule requires that. Returns `None` if it is refused or unreadable.
    pub async fn judge_stored(&self, needed: &Requirement, mut entry: Arc<CacheEntry>) -> Option<UsableCopy> {
        let mut verdict = judge(needed, facts_of_entry(&entry));
        if let Verdict::Verify(digest) = verdict {
            entry = self.store.entry_with_digest(&entry, digest.algorithm()).await.ok()?;
            verdict = judge(needed, facts_of_entry(&entry));
        }
        match verdict {
            Verdict::Serve(_) | Verdict::Revalidate => Some(UsableCopy { entry, permit: verdict.permit() }),
            Verdict::Verify(_) | Verdict::Refuse => None,
        }
    }

    /// Looks up `url` in the cache. A client can send its next request before the file that it has received is committed.
    pub async fn lookup_after_commit(&self, url: &Url) -> Option<Arc<CacheEntry>> {
        let key = url.key_hash();
        let _ = self.downloads.join_or_wait_for_commit(&key).await;
        self.store.lookup(key).await.ok()?
    }

    /// Returns whether a new version of this file must wait until its signature and its date are checked, instead
    /// of being streamed to clients at once. This applies to top-level metadata (`InRelease`, `repomd.xml`) that is
    /// already in use or whose signature must be verified.
    pub(super) async fn needs_staged_metadata_update(&self, fetch: &FetchRequest) -> bool {
        if fetch.plan.needs_signature_check() {
            return true;
        }
        if fetch.cached.is_none() || !self.generations.has_top_level_metadata(&fetch.url) {
            return false;
        }
        // If a detached signature is cached, new metadata must wait for its new signature too, because each client
        // needs the signature that matches its version of the metadata.
        let signature = MetadataSignature::for_metadata_url(&fetch.url).and_then(|signature| match signature {
            MetadataSignature::Detached(signature_url) => Some(signature_url),
            MetadataSignature::Inline => None,
        });
        root::has_separate_package_indexes(&fetch.url) || self.is_url_cached(signature).await
    }

    pub(super) async fn is_url_cached(&self, url: Option<Url>) -> bool {
        let Some(url) = url else { return false };
        self.store.lookup(url.key_hash()).await.is_ok_and(|entry| entry.is_some())
    }
}

/// Returns the headers of a cache entry whose unchanged content was downloaded again, with the entity tags from `other`.
/// Servers can use different tags for the same content, and would keep resending it unless conditional requests carry all
/// the tags.
pub fn head_with_merged_etags(entry: &CacheEntry, other: &CachedResponseHead) -> CachedResponseHead {
    let mut head = entry.head.clone();
    add_etags(&mut head.headers, &other.headers);
    head
}

pub fn facts_of_entry(entry: &CacheEntry) -> CopyFacts<'_> {
    let version = FileVersion { digest: entry.digest.as_ref(), ..entry.version_identifiers() };
    let is_plain_file = is_plain_file(&entry.url, entry.class, &entry.head);
    CopyFacts {
        version,
        confirmed_at: entry.revalidated_at(),
        is_arriving: false,
        is_confirmed_during_request: false,
        is_plain_file,
    }
}
