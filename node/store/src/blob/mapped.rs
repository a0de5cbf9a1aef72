//! A memory-mapped file and the record of which of its ranges have been verified.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::mapping::FileMapping;
use parking_lot::{Mutex, MutexGuard};

use super::super::ranges::RangeSet;

/// After this interval, an open cached file is checked again before it is served, because the file may have been
/// truncated or dropped from the page cache.
pub(super) const FILE_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long after verification a cached file can be reread from disk without being hashed again. Only hashing detects a
/// disk that returns wrong data. Hashing on every read is avoided because it costs three times as much as sending the
/// data.
pub(super) const HASH_VERIFICATION_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// For cached files larger than this, every request checks that its byte range is in the page cache. For smaller files,
/// the result of that check is reused for `FILE_RECHECK_INTERVAL`.
pub(super) const ASSUMED_RESIDENT_FILE_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug)]
pub(super) struct MappedFile {
    pub(super) mapping: Arc<FileMapping>,
    pub(super) stamp: SizeAndMtime,
    /// The hash (BLAKE3 chaining value) of each 64 KiB block of the file.
    pub(super) block_hashes: Vec<ChainingValue>,
    pub(super) verified: Mutex<VerifiedRanges>,
    /// Whether the whole file has been verified, either while it was written or while it was read.
    pub(super) is_fully_verified: AtomicBool,
    pub(super) checked_at: AtomicU64,
    pub(super) damaged: AtomicBool,
}

/// The byte ranges of a cached file that have been read and verified against the object's hash.
#[derive(Debug, Default)]
pub(super) struct VerifiedRanges {
    ranges: RangeSet,
    /// When the first of the ranges in `ranges` was verified.
    since: Timestamp,
}

/// The size and modification time of a file, used to detect changes after verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SizeAndMtime {
    pub(super) size: u64,
    modified: (i64, i64),
}

impl SizeAndMtime {
    pub(super) fn from_file(file: &File) -> std::io::Result<Self> {
        let meta = file.metadata()?;
        Ok(Self { size: meta.size(), modified: (meta.mtime(), meta.mtime_nsec()) })
    }
}

impl MappedFile {
    pub(super) fn new(mapping: Arc<FileMapping>, stamp: SizeAndMtime, block_hashes: Vec<ChainingValue>) -> Self {
        Self {
            mapping,
            stamp,
            block_hashes,
            verified: Mutex::default(),
            is_fully_verified: AtomicBool::new(false),
            checked_at: AtomicU64::new(0),
            damaged: AtomicBool::new(false),
        }
    }

    /// Checks that `range` is verified and in the page cache, and that the file is unmodified. If so, returns when the
    /// file was last checked. Takes about a microsecond and does not access the disk.
    pub(super) fn confirm_range_is_sendable(&self, range: &Range<u64>, now: Timestamp) -> Option<Timestamp> {
        if !self.mapping.is_mapped() || self.damaged.load(Ordering::Relaxed) || !self.is_range_verified(range) {
            return None;
        }
        let checked_at = Timestamp(self.checked_at.load(Ordering::Relaxed));
        let is_recent = now.since(checked_at) < FILE_RECHECK_INTERVAL;
        if is_recent {
            // `checked_at` must not advance here. Otherwise frequent requests would postpone the next check forever.
            let is_resident =
                self.len() <= ASSUMED_RESIDENT_FILE_BYTES_MAX || self.mapping.is_in_page_cache(range.clone());
            return is_resident.then_some(checked_at);
        }
        let is_unmodified = SizeAndMtime::from_file(self.mapping.file()).is_ok_and(|stamp| stamp == self.stamp);
        let is_sendable = is_unmodified && self.mapping.is_in_page_cache(range.clone());
        if is_sendable {
            self.checked_at.store(now.0, Ordering::Relaxed);
        }
        is_sendable.then_some(now)
    }

    pub(super) fn len(&self) -> u64 {
        self.mapping.len()
    }

    pub(super) fn is_range_verified(&self, range: &Range<u64>) -> bool {
        self.is_fully_verified.load(Ordering::Acquire) || self.lock_verified_ranges().ranges.covers(range)
    }

    pub(super) fn lock_verified_ranges(&self) -> MutexGuard<'_, VerifiedRanges> {
        self.verified.lock()
    }

    pub(super) fn mark_verified(&self, block: Range<u64>, now: Timestamp) {
        let mut verified = self.lock_verified_ranges();
        if verified.ranges.is_empty() {
            verified.since = now;
        }
        verified.ranges.insert(block);
        if verified.ranges.covers(&(0..self.len())) {
            self.is_fully_verified.store(true, Ordering::Release);
        }
    }

    /// Reloads `range` into the page cache if it was recently read from the unmodified file and verified. Returns
    /// whether the range was reloaded. Blocks the calling thread.
    pub(super) fn reload_if_recently_verified(&self, range: &Range<u64>, now: Timestamp) -> bool {
        if !self.mapping.is_mapped() || self.damaged.load(Ordering::Relaxed) || !self.was_verified_recently(range, now)
        {
            return false;
        }
        let is_unmodified = SizeAndMtime::from_file(self.mapping.file()).is_ok_and(|stamp| stamp == self.stamp);
        is_unmodified && self.mapping.load_into_page_cache(range.clone()).is_ok()
    }

    pub(super) fn was_verified_recently(&self, range: &Range<u64>, now: Timestamp) -> bool {
        let mut verified = self.lock_verified_ranges();
        if now.since(verified.since) >= HASH_VERIFICATION_TTL && !verified.ranges.is_empty() {
            verified.ranges = RangeSet::default();
            self.is_fully_verified.store(false, Ordering::Release);
        }
        verified.ranges.covers(range)
    }
}
