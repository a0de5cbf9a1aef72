//! An open object in the store. Its bytes are served only after they have been verified against the object's hash. They
//! are verified once after each start of the node, and again when they are read from disk a day or more later. A file
//! that has been modified is never served.

mod mapped;
#[cfg(test)]
mod tests;
mod values;

use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use blake3::hazmat::ChainingValue;
use bytes::Bytes;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::mapping::FileMapping;
use imirror_base::os::tasks;

use super::blocks::{self, HASH_BLOCK_BYTES};
use super::files::{self, CacheFiles};
use super::object::{CacheEntry, ObjectId};
use mapped::{ASSUMED_RESIDENT_FILE_BYTES_MAX, FILE_RECHECK_INTERVAL, MappedFile, SizeAndMtime};
pub(super) use values::HASHED_ON_OPEN_BYTES_MAX;
use values::load_or_compute_block_hashes;

pub(super) use values::compute_block_hashes;

/// Open objects up to this size, in bytes, are copied into memory. For larger objects, `sendfile` is cheaper than a
/// copy.
pub(super) const IN_MEMORY_OBJECT_BYTES_MAX: u64 = 8 * 1024;

/// Maximum number of bytes that one read of a cached object verifies against the object's hash.
const VERIFIED_BYTES_PER_READ_MAX: u64 = 4 * 1024 * 1024;

/// An open cached object. It serves only bytes that have been verified against the object's hash.
#[derive(Debug)]
pub struct Blob {
    object: ObjectId,
    len: u64,
    /// Until this time, in milliseconds since the Unix epoch, the object is assumed to be in the page cache, so
    /// requests skip that check. Only set for small files.
    resident_until: AtomicU64,
    /// A second reference to the file mapping that the `content` field holds. It lets most responses reach the mapping
    /// without following the pointer in `content`.
    mapping: Option<Arc<FileMapping>>,
    /// Number of cache keys under which the store keeps this object open, such as its URL and its digest. Each key has
    /// its own `HotObject`.
    key_count: AtomicUsize,
    content: BlobContent,
    clock: Clock,
}

/// Where the verified bytes of an object can be read without waiting for the disk: a buffer or a mapped file.
#[derive(Debug, Clone, Copy)]
pub enum VerifiedBytesLocation<'a> {
    Memory(&'a Bytes),
    File(&'a Arc<FileMapping>),
}

#[derive(Debug)]
enum BlobContent {
    Memory(Bytes),
    File(Box<MappedFile>),
}

impl Blob {
    /// Returns the counter of the cache keys under which the store keeps this object open, such as its URL and its
    /// digest.
    pub(super) fn open_key_count(&self) -> &AtomicUsize {
        &self.key_count
    }

    /// Opens the cached file that an index entry refers to. Blocks on the disk.
    pub(super) fn open(files: &CacheFiles, entry: &CacheEntry, clock: &Clock) -> Result<Self, Fault> {
        let path = files.object_path(&entry.object);
        let corrupt = || corruption_fault(&entry.object);
        let unreadable = |e| fault_from_read_error(&entry.object, &e);
        let file = files::open_regular_file(&path).map_err(unreadable)?;
        let stamp = SizeAndMtime::from_file(&file).map_err(unreadable)?;
        if stamp.size != entry.size {
            return Err(corrupt());
        }
        let content = if entry.size <= IN_MEMORY_OBJECT_BYTES_MAX {
            let mut bytes = vec![0; usize::try_from(entry.size).unwrap_or(0)];
            file.read_exact_at(&mut bytes, 0).map_err(unreadable)?;
            if blake3::hash(&bytes).as_bytes() != &entry.object.0 {
                return Err(corrupt());
            }
            BlobContent::Memory(bytes.into())
        } else {
            let block_hashes = load_or_compute_block_hashes(files, entry, &file).ok_or_else(corrupt)?;
            let mapping = FileMapping::map_if_possible(file, entry.size).map_err(unreadable)?;
            BlobContent::File(Box::new(MappedFile::new(mapping, stamp, block_hashes)))
        };
        Ok(Self::new(entry.object, entry.size, content, clock))
    }

    /// Wraps an object that has just been written and hashed, and therefore counts as verified.
    pub(super) fn from_new_object(
        object: ObjectId,
        mapping: &Arc<FileMapping>,
        block_hashes: Vec<ChainingValue>,
        clock: &Clock,
    ) -> Option<Self> {
        let len = mapping.len();
        let content = if len <= IN_MEMORY_OBJECT_BYTES_MAX {
            let mut bytes = vec![0; usize::try_from(len).ok()?];
            mapping.file().read_exact_at(&mut bytes, 0).ok()?;
            (blake3::hash(&bytes).as_bytes() == &object.0).then_some(BlobContent::Memory(bytes.into()))?
        } else {
            let mapped = MappedFile::new(mapping.clone(), SizeAndMtime::from_file(mapping.file()).ok()?, block_hashes);
            mapped.is_fully_verified.store(true, Ordering::Release);
            mapped.checked_at.store(clock.now().0, Ordering::Relaxed);
            BlobContent::File(Box::new(mapped))
        };
        Some(Self::new(object, len, content, clock))
    }

    fn new(object: ObjectId, len: u64, content: BlobContent, clock: &Clock) -> Self {
        let mapping = match &content {
            BlobContent::Memory(_) => None,
            BlobContent::File(mapped) => Some(mapped.mapping.clone()),
        };
        let resident_until = AtomicU64::new(0);
        let key_count = AtomicUsize::new(0);
        Self { object, len, resident_until, mapping, key_count, content, clock: clock.clone() }
    }

    /// Returns whether the object keeps a file open that has been deleted or replaced.
    pub(super) fn is_file_deleted(&self) -> bool {
        self.mapping.as_ref().is_some_and(|mapping| mapping.file().metadata().is_ok_and(|file| file.nlink() == 0))
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn is_held_in_memory(&self) -> bool {
        matches!(self.content, BlobContent::Memory(_))
    }

    /// Returns the concatenated hashes (BLAKE3 chaining values) of the object's 64 KiB blocks. A [`super::BlockHashes`]
    /// is built from these values. The result is empty for an object of at most 64 KiB.
    pub fn block_hash_bytes(&self) -> &[u8] {
        match &self.content {
            BlobContent::File(mapped) if self.len > HASH_BLOCK_BYTES => mapped.block_hashes.as_flattened(),
            _ => &[],
        }
    }

    /// Returns the file mapping, or `None` if the object is held in memory.
    pub fn mapping(&self) -> Option<&Arc<FileMapping>> {
        self.mapping.as_ref()
    }

    /// Returns the approximate heap memory, in bytes, that is needed to keep this object open.
    pub(super) fn memory_overhead(&self) -> u64 {
        match &self.content {
            BlobContent::Memory(bytes) => bytes.len() as u64,
            BlobContent::File(mapped) => (mapped.block_hashes.len() * size_of::<ChainingValue>()) as u64,
        }
    }

    /// Returns the bytes in `range` if they are verified and in memory. Never waits for the disk.
    pub fn try_read_bytes(&self, range: Range<u64>, now: Timestamp) -> Option<Bytes> {
        match self.locate_verified_bytes(&range, now)? {
            VerifiedBytesLocation::Memory(bytes) => Some(bytes.slice(to_usize_range(&range)?)),
            VerifiedBytesLocation::File(mapping) => Some(mapping.bytes(range)),
        }
    }

    /// Returns the location of the bytes in `range` if they are verified and in memory. Never waits for the disk.
    pub fn locate_verified_bytes(&self, range: &Range<u64>, now: Timestamp) -> Option<VerifiedBytesLocation<'_>> {
        // Fast path: a small file that was recently found in the page cache needs no further checks.
        if let Some(mapping) = &self.mapping
            && now.0 < self.resident_until.load(Ordering::Relaxed)
        {
            return Some(VerifiedBytesLocation::File(mapping));
        }
        match &self.content {
            BlobContent::Memory(bytes) => Some(VerifiedBytesLocation::Memory(bytes)),
            BlobContent::File(mapped) => {
                let checked_at = mapped.confirm_range_is_sendable(range, now)?;
                if *range == (0..self.len) && self.len <= ASSUMED_RESIDENT_FILE_BYTES_MAX {
                    self.resident_until.store((checked_at + FILE_RECHECK_INTERVAL).0, Ordering::Relaxed);
                }
                Some(VerifiedBytesLocation::File(&mapped.mapping))
            }
        }
    }

    /// Returns the first bytes of `range`, verified and loaded into memory, so that they are safe to read through the
    /// mapping. One call verifies at most 4 MiB. A `Corrupt` error means that the object is unusable.
    pub async fn read_bytes(self: &Arc<Self>, range: Range<u64>) -> Result<Bytes, Fault> {
        if let Some(bytes) = self.try_read_bytes(range.clone(), self.clock.now())
            && self.are_pages_loaded(&range)
        {
            return Ok(bytes);
        }
        let blob = self.clone();
        let checked = tasks::run_disk_job("check an object", move || blob.read_and_verify(range)).await;
        checked.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string())))
    }

    /// Reads up to `VERIFIED_BYTES_PER_READ_MAX` bytes of `range` and verifies them against the object's hash, unless
    /// they were verified recently. Blocks on the disk.
    pub(super) fn read_and_verify(&self, range: Range<u64>) -> Result<Bytes, Fault> {
        let BlobContent::File(mapped) = &self.content else {
            return self
                .try_read_bytes(range, self.clock.now())
                .ok_or_else(|| Fault::internal("the requested byte range is outside the cached file"));
        };
        let range = range.start..range.end.min(range.start + VERIFIED_BYTES_PER_READ_MAX).min(self.len);
        let now = self.clock.now();
        if (mapped.confirm_range_is_sendable(&range, now).is_some() && self.are_pages_loaded(&range))
            || mapped.reload_if_recently_verified(&range, now)
        {
            return Ok(mapped.mapping.bytes(range));
        }
        self.verify_range_from_file(mapped, range)
    }

    /// Returns whether the pages in `range` have been read successfully. `sendfile` reports an error for a page that
    /// the disk cannot read, but accessing that page through the mapping would kill the process.
    fn are_pages_loaded(&self, range: &Range<u64>) -> bool {
        self.mapping
            .as_ref()
            .is_none_or(|mapping| to_usize_range(range).is_some_and(|range| mapping.has_valid_pages_in_memory(&range)))
    }

    fn verify_range_from_file(&self, mapped: &MappedFile, range: Range<u64>) -> Result<Bytes, Fault> {
        let record_damage = |fault: Fault| {
            if matches!(fault.cause, Cause::Corrupt { .. }) {
                mapped.damaged.store(true, Ordering::Relaxed);
                self.resident_until.store(0, Ordering::Relaxed);
            }
            fault
        };
        let unreadable = |e| record_damage(fault_from_read_error(&self.object, &e));
        let corrupt = || record_damage(corruption_fault(&self.object));
        if mapped.damaged.load(Ordering::Relaxed) {
            return Err(corrupt());
        }
        if SizeAndMtime::from_file(mapped.mapping.file()).map_err(unreadable)? != mapped.stamp {
            return Err(corrupt());
        }
        let mut buffer = Vec::new();
        let mut read = Vec::new();
        for index in range.start / HASH_BLOCK_BYTES..range.end.div_ceil(HASH_BLOCK_BYTES) {
            let block = index * HASH_BLOCK_BYTES..((index + 1) * HASH_BLOCK_BYTES).min(self.len);
            buffer.resize(usize::try_from(block.end - block.start).unwrap_or(0), 0);
            mapped.mapping.file().read_exact_at(&mut buffer, block.start).map_err(unreadable)?;
            let value = usize::try_from(index).ok().and_then(|i| mapped.block_hashes.get(i));
            if value != Some(&blocks::block_hash(index, &buffer)) {
                return Err(corrupt());
            }
            if !mapped.mapping.is_mapped() {
                read.extend_from_slice(&buffer);
            }
            mapped.mark_verified(block, self.clock.now());
        }
        mapped.checked_at.store(self.clock.now().0, Ordering::Relaxed);
        if !mapped.mapping.is_mapped() {
            let offset = |at: u64| usize::try_from(at - range.start / HASH_BLOCK_BYTES * HASH_BLOCK_BYTES).unwrap_or(0);
            return Ok(Bytes::from(read).slice(offset(range.start)..offset(range.end)));
        }
        Ok(mapped.mapping.bytes(range))
    }

    /// Returns a reader that verifies the object as it reads from the start. Each read can block.
    pub fn reader(self: Arc<Self>) -> impl std::io::Read {
        self.reader_from(0)
    }

    /// Like [`Self::reader`], but begins at `offset`.
    pub fn reader_from(self: Arc<Self>, offset: u64) -> impl std::io::Read {
        BlobReader { at: offset.min(self.len), blob: self }
    }

    /// Verifies the whole file, including ranges that were verified earlier. Blocks the calling thread.
    pub(super) fn verify_whole_file(&self) -> Result<(), Fault> {
        let BlobContent::File(mapped) = &self.content else { return Ok(()) };
        let mut at = 0;
        while at < self.len {
            let end = (at + VERIFIED_BYTES_PER_READ_MAX).min(self.len);
            self.verify_range_from_file(mapped, at..end)?;
            at = end;
        }
        Ok(())
    }
}

fn corruption_fault(object: &ObjectId) -> Fault {
    Fault::new(Cause::Corrupt { object: object.to_string().into() })
}

/// Converts an error from reading a cached object into a fault: `Corrupt` if this particular file is damaged or
/// missing, and a general disk fault otherwise.
fn fault_from_read_error(object: &ObjectId, error: &std::io::Error) -> Fault {
    if files::means_file_is_damaged_or_missing(error) {
        corruption_fault(object)
    } else {
        Fault::from_disk_error("reading a cached file", error)
    }
}

struct BlobReader {
    blob: Arc<Blob>,
    at: u64,
}

impl std::io::Read for BlobReader {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let end = (self.at + buf.len() as u64).min(self.blob.len());
        if self.at == end {
            return Ok(0);
        }
        let bytes =
            self.blob.read_and_verify(self.at..end).map_err(|fault| std::io::Error::other(fault.to_string()))?;
        buf[..bytes.len()].copy_from_slice(&bytes);
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }
}

fn to_usize_range(range: &Range<u64>) -> Option<Range<usize>> {
    let start = usize::try_from(range.start).ok()?;
    let end = usize::try_from(range.end).ok()?;
    (start <= end).then_some(start..end)
}
