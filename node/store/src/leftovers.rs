//! Suspended downloads are partial files that are kept for resuming. They count towards the cache size and are evicted
//! before any object.
//!
//! A file under `partial/` is a suspended download if no `ActiveDownloadGuard` exists for its key. A running download
//! holds such a guard until it is committed, or else until the download and all its readers have been dropped.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, UNIX_EPOCH};

use imirror_base::os::clock::Timestamp;
use imirror_base::os::data_dirs::DirectoryKind;

use super::files::{self, CacheFiles};
use super::{KeyHash, Store};

/// An interrupted download is deleted if its partial file has not been written for this long.
const SUSPENDED_DOWNLOAD_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The downloads that have files under `partial/`, by key.
#[derive(Debug, Default)]
pub(super) struct PartialDownloadFiles {
    /// Keys of the downloads that have a journal file, which records the received ranges for resuming.
    journalled: HashSet<KeyHash>,
    /// The number of `ActiveDownloadGuard`s for each key whose partial file is in use.
    in_use: HashMap<KeyHash, usize>,
    suspended: HashMap<KeyHash, SuspendedDownload>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SuspendedDownload {
    /// The disk space that the partial file occupies, in bytes.
    bytes: u64,
    /// When the partial file was last written.
    written_at: Timestamp,
}

impl SuspendedDownload {
    /// Describes the partial file for `key`, if there is one. Blocks on the disk.
    fn find(files: &CacheFiles, key: &KeyHash) -> Option<Self> {
        let meta = fs::symlink_metadata(files.partial_download_path(key)).ok()?;
        let since = meta.modified().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        let written_at = Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
        Some(Self { bytes: meta.blocks() * 512, written_at })
    }
}

impl PartialDownloadFiles {
    /// Scans `partial/` and deletes files that cannot be resumed. No download may be using the directory.
    pub(super) fn open(files: &CacheFiles) -> Self {
        let mut partials = Self { journalled: files.keys_with_download_journal().collect(), ..Self::default() };
        for file in fs::read_dir(files.path("partial")).into_iter().flatten().flatten() {
            let name = file.file_name();
            if !DirectoryKind::Partial.is_own_file(&name) {
                continue;
            }
            let path = file.path();
            let key = name.to_str().and_then(|name| KeyHash::from_hex(name.strip_suffix(".journal").unwrap_or(name)));
            let resumable = key.filter(|key| partials.has_journal(key));
            match resumable.and_then(|key| Some((key, SuspendedDownload::find(files, &key)?))) {
                Some((key, suspended)) => drop(partials.suspended.insert(key, suspended)),
                None => drop(fs::remove_file(path)),
            }
        }
        partials.journalled.retain(|key| partials.suspended.contains_key(key));
        partials
    }

    /// Returns whether the download for `key` has a journal file, from which it can be resumed.
    pub(super) fn has_journal(&self, key: &KeyHash) -> bool {
        self.journalled.contains(key)
    }

    pub(super) fn record_journal_written(&mut self, key: KeyHash) {
        self.journalled.insert(key);
    }

    pub(super) fn record_journal_deleted(&mut self, key: &KeyHash) {
        self.journalled.remove(key);
    }

    pub(super) fn running_download_count(&self) -> usize {
        self.in_use.len()
    }

    /// Returns the total size of all suspended downloads, in bytes.
    pub(super) fn suspended_download_bytes(&self) -> u64 {
        self.suspended.values().map(|suspended| suspended.bytes).sum()
    }

    fn oldest_suspended_download(&self) -> Option<(KeyHash, SuspendedDownload)> {
        self.suspended
            .iter()
            .min_by_key(|(key, suspended)| (suspended.written_at, key.0))
            .map(|(key, download)| (*key, *download))
    }
}

/// Marks a download as running. While this guard exists, the download's partial file does not count as an interrupted
/// download and cannot be evicted. Dropping it blocks on the disk.
pub(super) struct ActiveDownloadGuard {
    store: Store,
    key: KeyHash,
}

impl Drop for ActiveDownloadGuard {
    fn drop(&mut self) {
        let Self { store, key } = self;
        let _dir_guard = store.lock_partial_dir();
        let mut partials = store.lock_partial_files();
        if let Some(count @ 2..) = partials.in_use.remove(key) {
            partials.in_use.insert(*key, count - 1);
            return;
        }
        let has_journal = partials.has_journal(key);
        drop(partials);

        if !has_journal {
            // Such a file cannot be resumed.
            let _ = fs::remove_file(store.files().partial_download_path(key));
        } else if let Some(suspended) = SuspendedDownload::find(store.files(), key) {
            store.lock_partial_files().suspended.insert(*key, suspended);
        }
    }
}

impl Store {
    /// Blocks on the disk.
    pub(super) fn mark_partial_file_in_use(&self, key: KeyHash) -> ActiveDownloadGuard {
        let _dir_guard = self.lock_partial_dir();
        let mut partials = self.lock_partial_files();
        *partials.in_use.entry(key).or_default() += 1;
        partials.suspended.remove(&key);
        ActiveDownloadGuard { store: self.clone(), key }
    }

    /// Deletes the oldest suspended downloads until `needed` bytes are freed, and returns the number of bytes freed.
    /// Blocks the calling thread.
    pub(super) fn evict_suspended_downloads(&self, needed: u64) -> u64 {
        let mut freed = 0;
        while freed < needed
            && let Some(bytes) = self.delete_oldest_suspended_download(|_| true)
        {
            freed += bytes;
        }
        freed
    }

    /// Deletes suspended downloads that are older than `SUSPENDED_DOWNLOAD_AGE_MAX`. Blocks the calling thread.
    pub(super) fn delete_expired_suspended_downloads(&self) {
        let now = self.clock().now();
        while self
            .delete_oldest_suspended_download(|suspended| now.since(suspended.written_at) > SUSPENDED_DOWNLOAD_AGE_MAX)
            .is_some()
        {}
    }

    /// Deletes the oldest suspended download if `is_selected` accepts it, and returns its size. Returns `None` if
    /// nothing was deleted.
    fn delete_oldest_suspended_download(&self, is_selected: impl Fn(&SuspendedDownload) -> bool) -> Option<u64> {
        // Keep the partial file open until `partial_dir_lock` is released. The slow
        // part of a deletion happens only when the file is closed, so threads that wait for the lock are not delayed.
        let _open;
        let _dir_guard = self.lock_partial_dir();
        let oldest = self.lock_partial_files().oldest_suspended_download();
        let (key, suspended) = oldest.filter(|(_, suspended)| is_selected(suspended))?;
        let path = self.files().partial_download_path(&key);
        _open = files::open_regular_file(&path);
        let _ = fs::remove_file(self.files().download_journal_path(&key));
        self.lock_partial_files().record_journal_deleted(&key);
        match fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return None,
            _ => {}
        }
        self.lock_partial_files().suspended.remove(&key);
        Some(suspended.bytes)
    }
}
