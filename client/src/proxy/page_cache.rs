//! Keeps the pages of Python package indexes on disk, so that they can be revalidated. The rewritten pages have no
//! validator for pip's own cache, and the proxy exits when it is idle. A cached page is never served without
//! revalidation.
//!
//! A cache file has three parts: the SHA-256 of the other two parts, a [`PageHeaders`] as one line of JSON, and the
//! page as it was received.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use imirror_common::url::KeyHash;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::memory::MemoryBudget;

/// The total size to which eviction reduces the cache of index pages, in bytes.
const PAGE_CACHE_BYTES_MAX: u64 = 128 * 1024 * 1024;
const PAGE_FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Every cached page counts as at least this many bytes, so that the cache's size limit also limits the number of
/// files.
const ACCOUNTED_BYTES_PER_PAGE_MIN: u64 = 32 * 1024;

/// The cache of index pages is trimmed to its size limit at the first write, and again whenever this many bytes have
/// been written.
const BYTES_WRITTEN_BETWEEN_EVICTIONS: u64 = 8 * 1024 * 1024;

/// The URL and the response headers that are cached with a page of a Python package index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PageHeaders {
    /// The URL after all redirects, to which the page's links are relative.
    pub(super) url: String,
    pub(super) etag: Option<String>,
    pub(super) content_type: Option<String>,
    pub(super) cache_control: Option<String>,
    pub(super) is_gzip: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexPage {
    pub(super) headers: PageHeaders,
    pub(super) body: Bytes,
}

pub(super) struct IndexPageCache {
    directory: Option<PathBuf>,
    written_since_eviction: AtomicU64,
}

impl IndexPageCache {
    pub(super) fn new(directory: Option<PathBuf>) -> Self {
        Self { directory, written_since_eviction: AtomicU64::new(BYTES_WRITTEN_BETWEEN_EVICTIONS) }
    }

    /// Returns the page that is cached under `key`, unless it is missing or damaged.
    pub(super) async fn load(&self, key: KeyHash, memory: &MemoryBudget) -> Option<IndexPage> {
        let path = self.directory.as_ref()?.join(page_file_name(key));
        let mut reservation = memory.empty_reservation();
        let read = move || {
            let file = File::open(path).ok()?;
            let mut bytes = Vec::new();
            let length = file.metadata().ok()?.len().min(PAGE_FILE_BYTES_MAX);
            reservation.grow(usize::try_from(length).ok()?).ok()?;
            // Update the file's modification time, because eviction deletes the pages with the oldest modification time
            // first.
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let _ = rustix::fs::futimens(&file, &Timestamps { last_access: now, last_modification: now });
            file.take(length).read_to_end(&mut bytes).ok()?;
            decode_page_file(&reservation.attach_to_buffer(bytes))
        };
        spawn_blocking(read).await.ok()?
    }

    /// Caches `page` under `key`, with blocking file I/O. A failure is only logged, because the page can be downloaded
    /// again.
    pub(super) fn store(&self, key: KeyHash, page: &IndexPage) {
        let size = (page.body.len() as u64).max(ACCOUNTED_BYTES_PER_PAGE_MIN);
        if size >= PAGE_FILE_BYTES_MAX {
            return;
        }
        let Some(directory) = &self.directory else { return };
        if self.written_since_eviction.fetch_add(size, Ordering::Relaxed) >= BYTES_WRITTEN_BETWEEN_EVICTIONS {
            self.written_since_eviction.store(0, Ordering::Relaxed);
            evict_least_recently_used_pages(directory, PAGE_CACHE_BYTES_MAX);
        }
        if let Err(error) = write_page_file(directory, key, page) {
            tracing::warn!("Cannot cache an index page in {}: {error}", directory.display());
        }
    }
}

/// The suffix of the cache's file names. Eviction deletes only files with this suffix.
const PAGE_FILE_SUFFIX: &str = ".imirror-page";

fn page_file_name(key: KeyHash) -> String {
    format!("{key:?}{PAGE_FILE_SUFFIX}")
}

fn write_page_file(directory: &Path, key: KeyHash, page: &IndexPage) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let headers = serde_json::to_string(&page.headers)? + "\n";
    let mut checksum = Context::new(&SHA256);
    checksum.update(headers.as_bytes());
    checksum.update(&page.body);
    let mut file = tempfile::Builder::new().suffix(PAGE_FILE_SUFFIX).tempfile_in(directory)?;
    [checksum.finish().as_ref(), headers.as_bytes(), &page.body].iter().try_for_each(|part| file.write_all(part))?;
    file.persist(directory.join(page_file_name(key)))?;
    Ok(())
}

fn decode_page_file(file: &Bytes) -> Option<IndexPage> {
    let (checksum, rest) = file.split_at_checked(SHA256_OUTPUT_LEN)?;
    if digest(&SHA256, rest).as_ref() != checksum {
        return None;
    }
    let end = rest.iter().position(|byte| *byte == b'\n')?;
    Some(IndexPage {
        headers: serde_json::from_slice(&rest[..end]).ok()?,
        body: file.slice(SHA256_OUTPUT_LEN + end + 1..),
    })
}

/// Deletes the least recently used pages until the rest take at most `max_bytes`.
fn evict_least_recently_used_pages(directory: &Path, max_bytes: u64) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let pages =
        entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(PAGE_FILE_SUFFIX)).filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some((metadata.modified().ok()?, metadata.len().max(ACCOUNTED_BYTES_PER_PAGE_MIN), entry.path()))
        });
    let mut pages: Vec<_> = pages.collect();
    pages.sort_unstable();
    let mut total = 0;
    for (_, size, path) in pages.into_iter().rev() {
        total += size;
        if total > max_bytes {
            // A file that cannot be deleted is tried again at the next eviction.
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[tokio::test]
    async fn damaged_and_least_recently_used_pages_are_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let memory = MemoryBudget::new(1000);
        let cache = IndexPageCache::new(Some(directory.path().to_owned()));
        let url = "https://example.org/".to_owned();
        let headers = PageHeaders { url, etag: None, content_type: None, cache_control: None, is_gzip: false };
        let page = IndexPage { headers, body: Bytes::from("a\nb") };
        let keys = [0, 1, 2].map(|number| KeyHash([number; 16]));
        let path = |index: usize| directory.path().join(page_file_name(keys[index]));
        for (index, key) in keys.into_iter().enumerate() {
            cache.store(key, &page);
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(index as u64);
            File::open(path(index)).unwrap().set_modified(time).unwrap();
        }
        assert_eq!(cache.load(keys[0], &memory).await, Some(page));
        fs::write(directory.path().join("other"), "").unwrap();
        evict_least_recently_used_pages(directory.path(), 2 * ACCOUNTED_BYTES_PER_PAGE_MIN);
        assert_eq!([0, 1, 2].map(|index| path(index).exists()), [true, false, true]);
        assert!(directory.path().join("other").exists());
        fs::write(path(2), [fs::read(path(2)).unwrap(), b"x".to_vec()].concat()).unwrap();
        assert_eq!(cache.load(keys[2], &memory).await, None);
    }
}
