//! Read-only memory mappings of files. They provide zero-copy slices that the `sendfile` module recognises by their
//! address.
//!
//! Accessing a mapped page that the kernel cannot load kills the process with SIGBUS.
//! That happens if the file is truncated or the disk cannot read the page. The store never truncates files, but
//! disks fail. Data is therefore sent with `sendfile`, which returns an error instead, and code that accesses the bytes
//! directly calls [`FileMapping::read`] first. In a file that is still being downloaded, a range is read only after it
//! has been completely written.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use rustix::mm::{MapFlags, ProtFlags};

use super::tasks;

/// The system call number of `cachestat(2)`, available since Linux 6.5. The number is the same on all architectures
/// that Rust's standard library supports.
const SYS_CACHESTAT: libc::c_long = 451;

/// A read-only mapping of a file, together with the open file. `base` is null if nothing is mapped.
#[derive(Debug)]
pub struct FileMapping {
    base: *mut std::ffi::c_void,
    len: usize,
    file: ManuallyDrop<File>,
}

// SAFETY: the memory is read-only and stays mapped until the value is dropped, and `File` is `Send`.
unsafe impl Send for FileMapping {}
// SAFETY: the memory is read-only and stays mapped until the value is dropped, and `File` is `Sync`.
unsafe impl Sync for FileMapping {}

impl FileMapping {
    /// Maps the first `len` bytes of the file, and fails if the file is shorter. If `len` is 0, nothing is mapped.
    pub fn new(file: File, len: u64) -> io::Result<Arc<Self>> {
        let len = check_file_length(&file, len)?;
        let base = map_file(&file, len)?;
        Ok(Arc::new(Self { base, len, file: ManuallyDrop::new(file) }))
    }

    /// Like `new`, but succeeds even if `mmap` fails, for callers that can read the file instead. [`Self::is_mapped`]
    /// reports whether the file was mapped. Some file systems do not support `mmap`, and the number of mappings per
    /// process is limited.
    pub fn map_if_possible(file: File, len: u64) -> io::Result<Arc<Self>> {
        let len = check_file_length(&file, len)?;
        let base = map_file(&file, len).unwrap_or(std::ptr::null_mut());
        Ok(Arc::new(Self { base, len, file: ManuallyDrop::new(file) }))
    }

    /// Like `new`, but copies the contents into memory if the file cannot be mapped.
    pub fn map_or_copy_into_memory(file: File, len: u64) -> io::Result<Arc<Self>> {
        let len = check_file_length(&file, len)?;
        let base = map_file(&file, len).or_else(|_| copy_into_memory(&file, len))?;
        Ok(Arc::new(Self { base, len, file: ManuallyDrop::new(file) }))
    }

    /// Returns whether the contents are accessible as memory, without a `read` call on the file.
    pub fn is_mapped(&self) -> bool {
        self.len == 0 || !self.base.is_null()
    }

    pub fn len(&self) -> u64 {
        self.len as u64
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns a slice that keeps the mapping alive. The slice is empty if the range is out of bounds or the file is
    /// not mapped.
    pub fn bytes(self: &Arc<Self>, range: Range<u64>) -> Bytes {
        match (usize::try_from(range.start), usize::try_from(range.end)) {
            (Ok(start), Ok(end)) if start < end && end <= self.as_slice().len() => {
                let mut bytes = Bytes::from_owner(MappedSlice(self.clone()));
                bytes.truncate(end);
                bytes.advance(start);
                bytes
            }
            _ => Bytes::new(),
        }
    }

    /// Returns the file offset that corresponds to `pointer`, or `None` if it points outside this mapping.
    pub(crate) fn file_offset_of(&self, pointer: *const u8) -> Option<u64> {
        let offset = (pointer as usize).checked_sub(self.base as usize)?;
        (offset < self.as_slice().len()).then_some(offset as u64)
    }

    /// Returns whether the range is in the page cache, so that sending it will not block on the disk.
    ///
    /// Before Linux 6.5, only one page every 256 KiB and the last page are checked. This is usually enough, because
    /// pages that were read together tend to be evicted together.
    pub fn is_in_page_cache(&self, range: Range<u64>) -> bool {
        let range = range.start..range.end.min(self.len());
        if range.is_empty() || !self.is_mapped() {
            return self.is_mapped();
        }
        let page = rustix::param::page_size() as u64;
        let is_loaded = |at| usize::try_from(at).is_ok_and(|at| self.has_valid_pages_in_memory(&(at..at + 1)));
        match self.count_cached_pages(&range) {
            // The count includes pages that are still being read. Files are read in order, so the last page is among them.
            Some(cached) => cached >= range.end.div_ceil(page) - range.start / page && is_loaded(range.end - 1),
            None => page_cache_probe_offsets(range).all(is_loaded),
        }
    }

    /// Returns how many pages of the range are in the page cache, or `None` if the kernel lacks `cachestat(2)`. The
    /// query is one system call, whose cost grows with the number of folios (groups of pages) rather than pages.
    fn count_cached_pages(&self, range: &Range<u64>) -> Option<u64> {
        static IS_CACHESTAT_AVAILABLE: AtomicBool = AtomicBool::new(true);
        if !IS_CACHESTAT_AVAILABLE.load(Ordering::Relaxed) {
            return None;
        }
        // The arrays stand for `struct cachestat_range` and `struct cachestat` from linux/mman.h. The first field of
        // `struct cachestat` is `nr_cache`.
        let request = [range.start, range.end - range.start];
        let mut result = [0_u64; 5];
        let file = self.file.as_raw_fd();
        // SAFETY: both arrays have the size of the kernel's structures and outlive the call.
        let status = unsafe { libc::syscall(SYS_CACHESTAT, file, request.as_ptr(), result.as_mut_ptr(), 0) };
        if status != 0 {
            IS_CACHESTAT_AVAILABLE.store(false, Ordering::Relaxed);
            return None;
        }
        Some(result[0])
    }

    /// Loads the range into the page cache by sending it to `/dev/null`. Blocks on the disk.
    ///
    /// `sendfile` is used because it copies nothing and triggers the kernel's read-ahead, which allocates large folios
    /// (groups of pages). Large folios are cheaper to send than the single pages that `fadvise` loads. An error means
    /// that the disk failed or the file was truncated.
    pub fn load_into_page_cache(&self, range: Range<u64>) -> io::Result<()> {
        let dev_null = File::options().write(true).open("/dev/null")?;
        let mut at = range.start;
        while at < range.end {
            let remaining = usize::try_from(range.end - at).unwrap_or(usize::MAX);
            if rustix::fs::sendfile(&dev_null, self.file(), Some(&mut at), remaining)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Returns a range of the file as a slice that is safe to access. Missing pages are loaded first, which can block
    /// on the disk.
    ///
    /// # Errors
    /// Fails if the disk cannot read the data, the file was truncated, or the range is out of bounds.
    pub fn read(&self, range: Range<usize>) -> io::Result<&[u8]> {
        let bytes = self.as_slice().get(range.clone()).ok_or(io::ErrorKind::UnexpectedEof)?;
        if !self.has_valid_pages_in_memory(&range) {
            self.load_into_page_cache(range.start as u64..range.end as u64)?;
        }
        Ok(bytes)
    }

    /// Returns whether every page of the range is in memory and holds valid data. Unlike [`Self::is_in_page_cache`],
    /// this checks each page and detects pages that are cached but empty because the disk read failed.
    pub fn has_valid_pages_in_memory(&self, range: &Range<usize>) -> bool {
        let page = rustix::param::page_size();
        let end = range.end.min(self.len);
        let from = range.start / page * page;
        if from >= end || !self.is_mapped() {
            return self.is_mapped();
        }
        let mut state = vec![0; (end - from).div_ceil(page)];
        // SAFETY: the pages are within the mapping, and `state` has one byte for each page.
        let result = unsafe { libc::mincore(self.base.byte_add(from), end - from, state.as_mut_ptr()) };
        result == 0 && state.iter().all(|page| page & 1 == 1)
    }

    fn as_slice(&self) -> &[u8] {
        if self.base.is_null() {
            return &[];
        }
        // SAFETY: `base` points to a valid read-only mapping of `len` bytes, and the store never truncates files.
        unsafe { std::slice::from_raw_parts(self.base.cast::<u8>(), self.len) }
    }
}

impl Drop for FileMapping {
    fn drop(&mut self) {
        if !self.base.is_null() {
            // SAFETY: no slice of the mapping remains, because every slice holds a reference to `self`.
            let _ = unsafe { rustix::mm::munmap(self.base, self.len) };
        }
        // SAFETY: the field is not used again.
        let file = unsafe { ManuallyDrop::take(&mut self.file) };
        // Closing a deleted file frees its blocks, which waits for the disk.
        if tasks::is_serving_thread() && file.metadata().is_ok_and(|file| file.nlink() == 0) {
            tasks::run_off_serving_thread("close a deleted file", move || drop(file));
        }
    }
}

/// Converts `len` to `usize`, and fails if the file is shorter than `len` bytes.
fn check_file_length(file: &File, len: u64) -> io::Result<usize> {
    if file.metadata()?.len() < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    usize::try_from(len).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

fn map_file(file: &File, len: usize) -> io::Result<*mut std::ffi::c_void> {
    if len == 0 {
        return Ok(std::ptr::null_mut());
    }
    // SAFETY: the kernel chooses the address of the new mapping, so it cannot overlap existing memory.
    Ok(unsafe { rustix::mm::mmap(std::ptr::null_mut(), len, ProtFlags::READ, MapFlags::SHARED, file, 0)? })
}

fn copy_into_memory(file: &File, len: usize) -> io::Result<*mut std::ffi::c_void> {
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses the address of the new mapping, so it cannot overlap existing memory.
    let base = unsafe { rustix::mm::mmap_anonymous(std::ptr::null_mut(), len, protection, MapFlags::PRIVATE)? };
    // SAFETY: `base` points to `len` writable bytes, and no other reference to them exists yet.
    let bytes = unsafe { std::slice::from_raw_parts_mut(base.cast::<u8>(), len) };
    file.read_exact_at(bytes, 0).inspect_err(|_| {
        // SAFETY: the mapping has not been shared and is not used after this call.
        let _ = unsafe { rustix::mm::munmap(base, len) };
    })?;
    Ok(base)
}

/// Returns the offsets at which to check whether `range` is in the page cache: one every 256 KiB, and the last byte.
fn page_cache_probe_offsets(range: Range<u64>) -> impl Iterator<Item = u64> {
    let last = range.end.checked_sub(1).filter(|last| *last >= range.start);
    range.step_by(256 * 1024).chain(last)
}

struct MappedSlice(Arc<FileMapping>);

impl AsRef<[u8]> for MappedSlice {
    fn as_ref(&self) -> &[u8] {
        self.0.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::disk::temp_dir_on_disk;
    use std::io::Write;

    #[test]
    fn slice_keeps_its_mapping_alive_and_resolves_to_its_file_offset() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"0123456789").unwrap();
        let mapping = FileMapping::new(file, 10).unwrap();
        let slice = mapping.bytes(3..6);
        assert_eq!(mapping.file_offset_of(slice.as_ptr()), Some(3));
        assert_eq!(mapping.bytes(6..11), Bytes::new());
        drop(mapping);
        assert_eq!(slice, "345");
    }

    #[test]
    fn freshly_written_file_is_in_page_cache() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&vec![1; 10_000_000]).unwrap();
        let mapping = FileMapping::new(file, 10_000_000).unwrap();
        assert!(mapping.is_in_page_cache(0..10_000_000));
        assert!(mapping.is_in_page_cache(9_999_999..20_000_000));
        let cached = mapping.count_cached_pages(&(5000..9000));
        assert!(cached.is_none_or(|pages| pages == 2), "{cached:?}");
        assert!(FileMapping::new(tempfile::tempfile().unwrap(), 0).unwrap().is_in_page_cache(0..0));
    }

    #[test]
    fn hole_in_sparse_file_is_not_in_page_cache() {
        let dir = temp_dir_on_disk();
        let file = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        file.as_file().set_len(1_000_000).unwrap();
        let mapping = FileMapping::new(file.reopen().unwrap(), 1_000_000).unwrap();
        assert!(!mapping.is_in_page_cache(0..10));
    }

    #[test]
    fn range_is_resident_after_loading_into_the_page_cache() {
        let dir = temp_dir_on_disk();
        let file = tempfile::NamedTempFile::new_in(dir.path()).unwrap();
        file.as_file().write_all(&vec![1; 3_000_000]).unwrap();
        file.as_file().sync_all().unwrap();
        rustix::fs::fadvise(file.as_file(), 0, None, rustix::fs::Advice::DontNeed).unwrap();
        let mapping = FileMapping::new(file.reopen().unwrap(), 3_000_000).unwrap();
        mapping.load_into_page_cache(1_000_000..2_900_000).unwrap();
        assert!(mapping.is_in_page_cache(1_000_000..2_900_000));
        file.as_file().set_len(1_500_000).unwrap();
        assert!(mapping.load_into_page_cache(1_000_000..2_900_000).is_err(), "the file was truncated");
    }

    #[test]
    fn unmapped_file_has_no_slices_but_can_be_copied() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"0123456789").unwrap();
        let unmapped =
            FileMapping { base: std::ptr::null_mut(), len: 10, file: ManuallyDrop::new(file.try_clone().unwrap()) };
        let unmapped = Arc::new(unmapped);
        assert!(!unmapped.is_mapped() && unmapped.bytes(0..10).is_empty() && unmapped.read(0..10).is_err());
        assert!(!unmapped.is_in_page_cache(0..10) && !unmapped.has_valid_pages_in_memory(&(0..10)));
        assert_eq!(unmapped.file_offset_of(std::ptr::without_provenance(3)), None);
        let base = copy_into_memory(&file, 10).unwrap();
        let copied = Arc::new(FileMapping { base, len: 10, file: ManuallyDrop::new(file) });
        assert_eq!((copied.read(2..5).unwrap(), copied.bytes(7..10)), (&b"234"[..], Bytes::from_static(b"789")));
    }

    #[test]
    fn mapping_beyond_the_end_of_the_file_fails() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(FileMapping::new(file, 1).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(FileMapping::new(tempfile::tempfile().unwrap(), 0).unwrap().is_empty());
    }
}
