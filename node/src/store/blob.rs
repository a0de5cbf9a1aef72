//! An open object in the store. Its bytes are served only after they have been verified against the object's hash. They
//! are verified once after each start, and again when they are read from disk a day or more later. A file that has been
//! modified is never served.

mod mapped;
#[cfg(test)]
mod tests;
mod values;

use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use blake3::hazmat::ChainingValue;
use bytes::Bytes;

use super::files::{self, CacheFiles};
use super::groups::{self, GROUP_BYTES};
use super::object::{Entry, ObjectId};
use crate::fault::{Cause, Fault};
use crate::os::clock::{Clock, Timestamp};
use crate::os::mapping::Mapping;
use crate::os::tasks;
use mapped::{FileStamp, MappedFile, RESTAT_INTERVAL, SMALL_FILE_BYTES};
use values::load_chaining_values;

pub(super) use values::hash_file;

/// Hot objects up to this size are kept in memory. For larger objects, `sendfile` is cheaper than a copy.
const IN_MEMORY_MAX: u64 = 8 * 1024;

/// Maximum number of bytes that one call verifies.
const VERIFY_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// An open object that serves only verified bytes.
#[derive(Debug)]
pub struct Blob {
    object: ObjectId,
    len: u64,
    /// A small file is assumed to be fully in the page cache until this time, in milliseconds since the Unix epoch.
    resident_until: AtomicU64,
    /// Duplicates the mapping in `content`, so that most responses do not need to access `content`.
    mapping: Option<Arc<Mapping>>,
    /// Number of hot (open) cache entries that share this object.
    names: AtomicUsize,
    content: BlobContent,
    clock: Clock,
}

/// The location of verified bytes that can be sent without blocking.
#[derive(Debug, Clone, Copy)]
pub enum ReadyBytes<'a> {
    Memory(&'a Bytes),
    File(&'a Arc<Mapping>),
}

#[derive(Debug)]
enum BlobContent {
    Memory(Bytes),
    File(Box<MappedFile>),
}

impl Blob {
    /// Returns the counter of hot entries that share this object.
    pub(super) fn name_count(&self) -> &AtomicUsize {
        &self.names
    }

    /// Opens the object of an entry. Blocks.
    pub(super) fn open(files: &CacheFiles, entry: &Entry, clock: &Clock) -> Result<Self, Fault> {
        let path = files.object_path(&entry.object);
        let corrupt = || corruption_fault(&entry.object);
        let unreadable = |e| read_fault(&entry.object, &e);
        let file = files::open_plain(&path).map_err(unreadable)?;
        let stamp = FileStamp::from_file(&file).map_err(unreadable)?;
        if stamp.size != entry.size {
            return Err(corrupt());
        }
        let content = if entry.size <= IN_MEMORY_MAX {
            let mut bytes = vec![0; usize::try_from(entry.size).unwrap_or(0)];
            file.read_exact_at(&mut bytes, 0).map_err(unreadable)?;
            if blake3::hash(&bytes).as_bytes() != &entry.object.0 {
                return Err(corrupt());
            }
            BlobContent::Memory(bytes.into())
        } else {
            let values = load_chaining_values(files, entry, &file).ok_or_else(corrupt)?;
            let mapping = Mapping::new_or_unmapped(file, entry.size).map_err(unreadable)?;
            BlobContent::File(Box::new(MappedFile::new(mapping, stamp, values)))
        };
        Ok(Self::new(entry.object, entry.size, content, clock))
    }

    /// Wraps an object that has just been written and hashed, and therefore counts as verified.
    pub(super) fn from_new_object(
        object: ObjectId,
        mapping: &Arc<Mapping>,
        values: Vec<ChainingValue>,
        clock: &Clock,
    ) -> Option<Self> {
        let len = mapping.len();
        let content = if len <= IN_MEMORY_MAX {
            let mut bytes = vec![0; usize::try_from(len).ok()?];
            mapping.file().read_exact_at(&mut bytes, 0).ok()?;
            (blake3::hash(&bytes).as_bytes() == &object.0).then_some(BlobContent::Memory(bytes.into()))?
        } else {
            let mapped = MappedFile::new(mapping.clone(), FileStamp::from_file(mapping.file()).ok()?, values);
            mapped.all_checked.store(true, Ordering::Release);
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
        let (resident_until, names) = (AtomicU64::new(0), AtomicUsize::new(0));
        Self { object, len, resident_until, mapping, names, content, clock: clock.clone() }
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn in_memory(&self) -> bool {
        matches!(self.content, BlobContent::Memory(_))
    }

    /// Returns the concatenated BLAKE3 chaining values of the object's 64 KiB groups, from which a [`super::GroupList`]
    /// is built. The result is empty for an object of at most one group.
    pub fn group_list(&self) -> &[u8] {
        match &self.content {
            BlobContent::File(mapped) if self.len > GROUP_BYTES => mapped.values.as_flattened(),
            _ => &[],
        }
    }

    /// Returns the file mapping, or `None` if the object is held in memory.
    pub fn mapping(&self) -> Option<&Arc<Mapping>> {
        self.mapping.as_ref()
    }

    /// Returns the approximate heap memory, in bytes, that is needed to keep this object open.
    pub(super) fn memory_overhead(&self) -> u64 {
        match &self.content {
            BlobContent::Memory(bytes) => bytes.len() as u64,
            BlobContent::File(mapped) => (mapped.values.len() * size_of::<ChainingValue>()) as u64,
        }
    }

    /// Returns the bytes in `range` if they are verified and in memory. Never waits for the disk.
    pub fn ready_bytes(&self, range: Range<u64>, now: Timestamp) -> Option<Bytes> {
        match self.ready_bytes_in(&range, now)? {
            ReadyBytes::Memory(bytes) => Some(bytes.slice(to_usize(&range)?)),
            ReadyBytes::File(mapping) => Some(mapping.bytes(range)),
        }
    }

    /// Returns the location of the bytes in `range` if they are verified and in memory. Never waits for the disk.
    pub fn ready_bytes_in(&self, range: &Range<u64>, now: Timestamp) -> Option<ReadyBytes<'_>> {
        // Fast path: a small file that was recently found in the page cache needs no further checks.
        if let Some(mapping) = &self.mapping
            && now.0 < self.resident_until.load(Ordering::Relaxed)
        {
            return Some(ReadyBytes::File(mapping));
        }
        match &self.content {
            BlobContent::Memory(bytes) => Some(ReadyBytes::Memory(bytes)),
            BlobContent::File(mapped) => {
                let checked_at = mapped.is_ready(range, now)?;
                if *range == (0..self.len) && self.len <= SMALL_FILE_BYTES {
                    self.resident_until.store((checked_at + RESTAT_INTERVAL).0, Ordering::Relaxed);
                }
                Some(ReadyBytes::File(&mapped.mapping))
            }
        }
    }

    /// Returns the first bytes of `range`, verified and loaded into memory, so that they are safe to read through the
    /// mapping. One call verifies at most 4 MiB. A `Corrupt` error means that the object is unusable.
    pub async fn read_bytes(self: &Arc<Self>, range: Range<u64>) -> Result<Bytes, Fault> {
        if let Some(bytes) = self.ready_bytes(range.clone(), self.clock.now()).filter(|_| self.is_read(&range)) {
            return Ok(bytes);
        }
        let blob = self.clone();
        let checked = tasks::run_blocking("check an object", move || blob.read_and_verify(range)).await;
        checked.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string())))
    }

    /// Reads up to `VERIFY_BYTES_MAX` bytes of `range` and verifies them, unless they were verified recently. Blocks.
    pub(super) fn read_and_verify(&self, range: Range<u64>) -> Result<Bytes, Fault> {
        let BlobContent::File(mapped) = &self.content else {
            return self
                .ready_bytes(range, self.clock.now())
                .ok_or_else(|| Fault::internal("the range is outside the object"));
        };
        let range = range.start..range.end.min(range.start + VERIFY_BYTES_MAX).min(self.len);
        let now = self.clock.now();
        if (mapped.is_ready(&range, now).is_some() && self.is_read(&range)) || mapped.read_again(&range, now) {
            return Ok(mapped.mapping.bytes(range));
        }
        self.verify_again(mapped, range)
    }

    /// Returns whether the pages in `range` have been read successfully. `sendfile` reports an error for a page that
    /// the disk cannot read, but accessing that page through the mapping would kill the process.
    fn is_read(&self, range: &Range<u64>) -> bool {
        self.mapping.as_ref().is_none_or(|mapping| to_usize(range).is_some_and(|range| mapping.is_up_to_date(&range)))
    }

    fn verify_again(&self, mapped: &MappedFile, range: Range<u64>) -> Result<Bytes, Fault> {
        let noted = |fault: Fault| {
            if matches!(fault.cause, Cause::Corrupt { .. }) {
                mapped.damaged.store(true, Ordering::Relaxed);
                self.resident_until.store(0, Ordering::Relaxed);
            }
            fault
        };
        let unreadable = |e| noted(read_fault(&self.object, &e));
        let corrupt = || noted(corruption_fault(&self.object));
        if mapped.damaged.load(Ordering::Relaxed) {
            return Err(corrupt());
        }
        if FileStamp::from_file(mapped.mapping.file()).map_err(unreadable)? != mapped.stamp {
            return Err(corrupt());
        }
        let (mut buffer, mut read) = (Vec::new(), Vec::new());
        for index in range.start / GROUP_BYTES..range.end.div_ceil(GROUP_BYTES) {
            let group = index * GROUP_BYTES..((index + 1) * GROUP_BYTES).min(self.len);
            buffer.resize(usize::try_from(group.end - group.start).unwrap_or(0), 0);
            mapped.mapping.file().read_exact_at(&mut buffer, group.start).map_err(unreadable)?;
            let value = usize::try_from(index).ok().and_then(|i| mapped.values.get(i));
            if value != Some(&groups::chaining_value(index, &buffer)) {
                return Err(corrupt());
            }
            if !mapped.mapping.is_mapped() {
                read.extend_from_slice(&buffer);
            }
            mapped.mark_verified(group, self.clock.now());
        }
        mapped.checked_at.store(self.clock.now().0, Ordering::Relaxed);
        if !mapped.mapping.is_mapped() {
            let offset = |at: u64| usize::try_from(at - range.start / GROUP_BYTES * GROUP_BYTES).unwrap_or(0);
            return Ok(Bytes::from(read).slice(offset(range.start)..offset(range.end)));
        }
        Ok(mapped.mapping.bytes(range))
    }

    /// Returns a reader that verifies the object as it reads from the start. Each read can block.
    pub fn reader(self: Arc<Self>) -> impl std::io::Read {
        BlobReader { blob: self, at: 0 }
    }

    /// Verifies the whole file, including ranges that were verified earlier. Blocks.
    pub(super) fn verify_all(&self) -> Result<(), Fault> {
        let BlobContent::File(mapped) = &self.content else { return Ok(()) };
        let mut at = 0;
        while at < self.len {
            let end = (at + VERIFY_BYTES_MAX).min(self.len);
            self.verify_again(mapped, at..end)?;
            at = end;
        }
        Ok(())
    }
}

fn corruption_fault(object: &ObjectId) -> Fault {
    Fault::new(Cause::Corrupt { object: object.to_string().into() })
}

/// Converts a read error into a corruption fault if the error concerns this particular file, and into a disk fault
/// otherwise.
fn read_fault(object: &ObjectId, error: &std::io::Error) -> Fault {
    if files::is_lost(error) { corruption_fault(object) } else { Fault::disk("reading an object", error) }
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

fn to_usize(range: &Range<u64>) -> Option<Range<usize>> {
    let (start, end) = (usize::try_from(range.start).ok()?, usize::try_from(range.end).ok()?);
    (start <= end).then_some(start..end)
}
