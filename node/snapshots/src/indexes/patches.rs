//! Keeps the node's parsed package indexes current when its clients download only apt's patches (pdiffs). The node
//! applies the same patches to its own copy, and so learns the digests of new packages without downloading the index.
//!
//! The result is cached as the base for the next patch. It is never served, because clients need the mirror's compressed
//! file.
//!
//! The list of patches also has the digest of each patch, with which mirrors and workstations can share it.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use http::HeaderMap;
use imirror_base::os::tasks;
use imirror_content::family::pdiff::{ListedPatch, PatchList, locate_patched_index};
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::repository::patching::{PATCH_BYTES_MAX, apply_patches};
use imirror_content::repository::{ExpectedChecksum, ListedFile};
use imirror_content::rules::packages;
use imirror_content::{Digest, KeyHash, Url};
use imirror_fetch::FetchRequest;
use imirror_store::{Blob, CacheEntry, NewObjectMetadata, PartialObject, WritePurpose};

use super::IndexLoader;
use crate::verification::read_metadata_into_memory;

/// How many versions the node's copy of an index can be behind. Debian keeps the patches for 56 versions.
const VERSIONS_BEHIND_MAX: usize = 64;

const WRITE_BUFFER_BYTES: usize = 1024 * 1024;

/// A list of up to this size is parsed for each request of a patch. It needs about 400 bytes for each patch.
const SEARCHED_LIST_BYTES_MAX: u64 = 256 * 1024;

impl IndexLoader {
    /// Returns the checksum of the patch `name` in the cached list that has the checksum `list`.
    pub(crate) async fn checksum_of_patch(
        &self,
        list_url: &Url,
        list: Option<ExpectedChecksum>,
        name: &str,
    ) -> Option<ExpectedChecksum> {
        let expected = classify_url(list_url).expected_content().with_checksum(&list?);
        let entry = self.copies.find_cached_entry(list_url, &expected).await?;
        if entry.size > SEARCHED_LIST_BYTES_MAX {
            return None;
        }
        let text = read_metadata_into_memory(&self.store, &entry).await.ok()?;
        PatchList::parse(&text).ok()?.checksum_of(name).cloned()
    }

    /// If a client has requested a patch for a package index at `url`, updates that index in the background.
    pub(crate) fn follow_patch_request(self: &Arc<Self>, url: &Url) {
        let Some((index, list)) = locate_patched_index(url) else { return };
        let generations = &self.generations;
        let listed = |url: Url| Some(ListedFile { checksum: generations.current_checksum(&url)?, url });
        let (Some(index), Some(list)) = (listed(index), listed(list)) else { return };
        let digest_in_url = classify_url(url).digest;
        let is_patch = *url != list.url && digest_in_url.as_ref() != Some(&list.checksum.digest);
        let formats = generations.formats_of_index(&index.url, &index.checksum.digest);
        if !is_patch || formats.iter().any(|format| generations.has_parsed_index(format)) {
            return;
        }
        let Ok(mut attempt) = self.last_attempt(&index).try_lock_owned() else { return };
        if attempt.begin_if_due(&index, self.clock.now()) {
            let this = self.clone();
            tasks::spawn("patch a package index", async move {
                if let Err(error) = this.patch_index(&index, &list, digest_in_url.is_some()).await {
                    tracing::info!(url = %index.url, %error, "cannot patch a package index, so its packages will be revalidated");
                }
                drop(attempt);
            });
        }
    }

    async fn patch_index(&self, index: &ListedFile, list: &ListedFile, is_by_hash: bool) -> io::Result<()> {
        let store = &self.store;
        let generations = &self.generations;
        let entry = self.download_for_patching(&self.metadata.fetch_for_listed_file(list, is_by_hash)).await?;
        let patch_list = PatchList::parse(&read_metadata_into_memory(store, &entry).await.map_err(io::Error::other)?)?;
        let (base_digest, base, listed_patches) = self.open_newest_base(index, &patch_list).await?;
        let mut patches = Vec::new();
        for patch in listed_patches {
            let entry = self.download_for_patching(&self.fetch_for_patch(list, patch, is_by_hash)?).await?;
            patches.push(store.open_blob(&entry).await.map_err(io::Error::other)?);
        }
        // The job exists before the result does, so that requests for packages already wait for their checksums.
        let digest = Some(&index.checksum.digest);
        let Some(parse_job) = generations.parse_job_for_cached_metadata(&index.url, entry.object.0, digest) else {
            return Ok(());
        };
        let patched = self.cache_patched_index(index, base, patches).await?;
        self.copies.run_metadata_parse_job(&patched, parse_job).await;
        if patched.key != patched_index_key(base_digest) {
            let _ = store.remove(patched_index_key(base_digest)).await;
        }
        Ok(())
    }

    /// Opens the newest earlier version of `index` that the site has. Also returns its digest and the patches it needs.
    async fn open_newest_base<'l>(
        &self,
        index: &ListedFile,
        list: &'l PatchList,
    ) -> io::Result<(&'l Digest, Arc<Blob>, &'l [ListedPatch])> {
        let store = &self.store;
        let generations = &self.generations;
        for (digest, patches) in list.upgrade_paths().take(VERSIONS_BEHIND_MAX) {
            if patches.iter().filter_map(|patch| patch.checksum.size).fold(0, u64::saturating_add) > PATCH_BYTES_MAX {
                break;
            }
            if let Ok(Some(entry)) = store.lookup(patched_index_key(digest)).await
                && let Ok(blob) = store.open_blob(&entry).await
            {
                return Ok((digest, blob, patches));
            }
            for format in generations.formats_of_index(&index.url, digest) {
                if let Some(blob) = self.peers.open_file_within_site(&format).await {
                    return Ok((digest, blob, patches));
                }
            }
        }
        Err(io::Error::other("no client has downloaded a recent version of the whole index through this node"))
    }

    /// Builds a fetch of `patch` by its digest, so that the node and its client share one download.
    fn fetch_for_patch(&self, list: &ListedFile, patch: &ListedPatch, is_by_hash: bool) -> io::Result<FetchRequest> {
        let dir = list.url.as_str().trim_end_matches(|c| c != '/');
        let url = Url::parse(&format!("{dir}{}", patch.file_name)).map_err(io::Error::other)?;
        Ok(self.metadata.fetch_for_listed_file(&ListedFile { url, checksum: patch.checksum.clone() }, is_by_hash))
    }

    async fn download_for_patching(&self, fetch: &FetchRequest) -> io::Result<Arc<CacheEntry>> {
        self.metadata
            .find_or_download(fetch)
            .await
            .ok_or_else(|| io::Error::other(format!("cannot cache {}", fetch.url)))
    }

    async fn cache_patched_index(
        &self,
        index: &ListedFile,
        base: Arc<Blob>,
        patches: Vec<Arc<Blob>>,
    ) -> io::Result<Arc<CacheEntry>> {
        let store = self.store.clone();
        let ListedFile { url, checksum } = index.clone();
        let head = packages::status_and_headers_to_cache(&HeaderMap::new(), self.clock.now());
        let metadata = NewObjectMetadata::new(
            url,
            patched_index_key(&checksum.digest),
            ContentClass::ImmutableMetadata,
            head,
            None,
        );
        let _permit = self.patching_slot.acquire().await;
        let patch = move || {
            let partial = store.begin_download(metadata, WritePurpose::Needed).map_err(io::Error::other)?;
            let output = BufWriter::with_capacity(WRITE_BUFFER_BYTES, Appender(&partial));
            let commit = |()| {
                partial
                    .finish_and_verify_hashes(partial.received_len())
                    .and_then(|_| partial.commit_to_cache())
                    .map_err(io::Error::other)
            };
            let written = apply_patches(base.reader(), patches.into_iter().map(Blob::reader), &checksum, output);
            written.and_then(commit).inspect_err(|_| partial.discard())
        };
        tasks::run_blocking("patch a package index", patch).await?
    }
}

/// Returns the cache key of the patched index whose uncompressed content has `digest`.
fn patched_index_key(digest: &Digest) -> KeyHash {
    KeyHash::of(format!("patched {}", digest.hex()).as_bytes())
}

/// Writes to the end of a new object.
struct Appender<'a>(&'a PartialObject);

impl Write for Appender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.append(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
