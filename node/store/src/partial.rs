//! The file of a download in progress. One writer appends to it while any number of readers read the data that has
//! arrived. The completed file becomes a cached object. An interrupted download can be resumed after a restart.

mod commit;
mod journal;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::IoSlice;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Timestamp;
use imirror_base::os::mapping::FileMapping;
use imirror_base::os::tasks;
use imirror_content::rules::FileVersion;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FallocateFlags;

use super::files;
use super::hashing::ContentHasher;
use super::lazy_file::{LazyFile, OpenDownloadFile};
use super::leftovers::ActiveDownloadGuard;
use super::object::NewObjectMetadata;
use super::{ObjectId, Store, WritePurpose};

/// Maximum number of bytes in one write to a download's file. The kernel caches the data in folios (groups of pages) of
/// up to this size, and larger folios are cheaper to write and to send. The size is limited because a virtual machine
/// may first have to obtain large blocks of memory from its host.
pub const BYTES_PER_WRITE_MAX: usize = 256 * 1024;

/// Disk space reserved for a download of unknown length grows in powers of two up to this size, and then in multiples
/// of this size.
const DISK_RESERVATION_STEP_BYTES: u64 = 8 * 1024 * 1024;

/// A partially downloaded object that can be read while it is being written.
pub struct PartialObject {
    store: Store,
    metadata: NewObjectMetadata,
    purpose: WritePurpose,
    file: LazyFile,
    /// Held during each write. Contains an error if the download has ended or the store has refused it.
    writable: Mutex<Result<(), Fault>>,
    received_len: AtomicU64,
    journalled: AtomicU64,
    /// When the last update of the download's journal began, in milliseconds since the Unix epoch. Before the first
    /// update, this is when the download began.
    journalled_at: AtomicU64,
    /// Bytes of disk space that are reserved for this download.
    reserved: AtomicU64,
    hashing: Mutex<ContentHasher>,
    verified: Mutex<Option<(ObjectId, u64)>>,
    ended: AtomicBool,
    is_journal_frozen: AtomicBool,
    is_temporary: AtomicBool,
    /// When upstream confirmed that the version being downloaded is current.
    confirmed_at: Timestamp,
    /// `None` if the download has no file under `partial/`, because it is uncached or has been committed.
    key_guard: Mutex<Option<ActiveDownloadGuard>>,
}

impl PartialObject {
    /// Starts a download. Its file is not created until the second chunk of data arrives.
    pub(super) fn begin(store: &Store, metadata: NewObjectMetadata, purpose: WritePurpose) -> Arc<Self> {
        let key_guard = store.mark_partial_file_in_use(metadata.key);
        Self::new(store, metadata, purpose, LazyFile::default(), 0, Some(key_guard))
    }

    /// Creates a download that stores nothing. Every write fails with `reason`. Does not access the disk.
    pub(super) fn new_uncached(store: &Store, metadata: NewObjectMetadata, reason: Fault) -> Arc<Self> {
        let partial = Self::new(store, metadata, WritePurpose::Needed, LazyFile::default(), 0, None);
        *partial.writable.lock() = Err(reason);
        partial.ended.store(true, Ordering::Relaxed);
        partial.release_reservation();
        partial
    }

    /// If the disk may be failing, creates the download's file immediately, which blocks. An error is then found early
    /// enough for the caller to forward the response without caching it.
    pub(super) fn create_file_now_if_disk_is_suspect(&self) -> Result<(), Fault> {
        let is_suspect = self.store.lock_disk_problem().is_some() || !self.store.files().is_partial_dir_writable();
        if is_suspect { self.ensure_file().map(drop) } else { Ok(()) }
    }

    /// Returns the file, creating it if necessary. Blocks while the file is being created.
    fn ensure_file(&self) -> Result<&OpenDownloadFile, Fault> {
        let result = self
            .store
            .write_evicting_if_full(self.purpose, || self.file.get_or_create(|first| self.create_mapped_file(first)));
        result
            .map_err(|e| {
                Fault::from_disk_error(self.store.files().partial_download_path(&self.metadata.key).display(), &e)
            })
            .inspect_err(|fault| self.store.record_write_result(Some(fault)))
    }

    /// Creates the download's file, at its final length if that is known, and writes the first chunk to it.
    fn create_mapped_file(&self, first: &[u8]) -> std::io::Result<OpenDownloadFile> {
        let file = self.create_file()?;
        let total = self.metadata.total;
        if let Some(total) = total {
            file.set_len(total)?;
        }
        let open_file = OpenDownloadFile::new(file, total)?;
        // If the first chunk is the whole file, no disk space needs to be preallocated.
        let reserved = match total.filter(|total| *total > first.len() as u64) {
            // The file will fit only after the eviction thread has freed more space. Preallocation would fail now, so
            // skip it.
            Some(total)
                if self.store.usage_and_limits().is_ok_and(|capacity| {
                    capacity.space.free < total && capacity.largest_download_that_fits_on_disk() >= total
                }) =>
            {
                Ok(())
            }
            Some(total) => preallocate_file(&open_file.file, total),
            None => Ok(()),
        };
        if let Err(error) = reserved.and_then(|()| open_file.file.write_all_at(first, 0)) {
            if self.is_file_at_partial_path(&open_file.file) {
                let _ = fs::remove_file(self.store.files().partial_download_path(&self.metadata.key));
            }
            return Err(error);
        }
        Ok(open_file)
    }

    /// Creates a new partial file for this download's key. An older file for the same key may still have readers, so
    /// that file is unlinked rather than truncated.
    fn create_file(&self) -> std::io::Result<File> {
        let files = self.store.files();
        let key = &self.metadata.key;
        let _dir_guard = self.store.lock_partial_dir();
        if self.ended.load(Ordering::Relaxed) {
            // The download has already ended, so create an anonymous (unlinked) file, which can neither be resumed nor
            // enter the cache.
            let path = files.temporary_path();
            let file = files::create_new(&path)?;
            fs::remove_file(path)?;
            return Ok(file);
        }
        let path = files.partial_download_path(key);
        let journal = files.download_journal_path(key);
        if !self.store.has_resumable_download(key) {
            match files::create_new(&path) {
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
                created => return created,
            }
        }
        // Keep the old partial file open while unlinking it. The slow freeing of its disk space then happens when the
        // file is closed, not during the unlink.
        let _old = files::open_regular_file(&path);
        for old in [&path, &journal] {
            match fs::remove_file(old) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => return Err(e),
                _ => {}
            }
        }
        self.store.lock_partial_files().record_journal_deleted(key);
        files::create_new(&path)
    }

    fn new(
        store: &Store,
        metadata: NewObjectMetadata,
        purpose: WritePurpose,
        file: LazyFile,
        received_len: u64,
        key_guard: Option<ActiveDownloadGuard>,
    ) -> Arc<Self> {
        let reserved = metadata.total.unwrap_or(received_len);
        store.add_download_reservation(reserved, purpose);
        let hashing = ContentHasher::for_digest(metadata.digest.as_ref());
        Arc::new(Self {
            store: store.clone(),
            received_len: AtomicU64::new(received_len),
            journalled: AtomicU64::new(received_len),
            journalled_at: AtomicU64::new(store.clock().now().0),
            reserved: AtomicU64::new(reserved),
            writable: Mutex::new(Ok(())),
            hashing: Mutex::new(hashing),
            verified: Mutex::new(None),
            ended: AtomicBool::new(false),
            is_journal_frozen: AtomicBool::new(false),
            is_temporary: AtomicBool::new(purpose.is_temporary()),
            confirmed_at: metadata.confirmed_at.unwrap_or_else(|| store.clock().now()),
            metadata,
            purpose,
            file,
            key_guard: Mutex::new(key_guard),
        })
    }

    pub fn metadata(&self) -> &NewObjectMetadata {
        &self.metadata
    }

    pub fn total_length(&self) -> Option<u64> {
        self.metadata.total
    }

    /// Returns the headers, length and digest that identify the version of the file being downloaded.
    pub fn version_identifiers(&self) -> FileVersion<'_> {
        let digest = self.metadata.digest.as_ref().filter(|digest| digest.identifies_exact_bytes());
        FileVersion { headers: &self.metadata.head.headers, total: self.metadata.total, digest }
    }

    pub fn mapping(&self) -> Option<&Arc<FileMapping>> {
        self.file.get()?.mapping.as_ref()
    }

    /// Appends bytes and makes them visible to readers. Blocks the calling thread.
    pub fn append(&self, bytes: &[u8]) -> Result<(), Fault> {
        let _write_guard = self.lock_writer()?;
        bytes.chunks(BYTES_PER_WRITE_MAX).try_for_each(|chunk| self.append_slices(&[chunk]))
    }

    /// Like [`Self::append`], for up to [`BYTES_PER_WRITE_MAX`] bytes in several buffers. The first chunk of a download
    /// stays in memory until the next chunk arrives, so that clients do not wait for the disk.
    ///
    /// `offset` is the place of the bytes in the file. After a failed write, they would otherwise take the place of the
    /// missing ones.
    pub fn append_buffers(&self, offset: u64, parts: &[Bytes]) -> Result<(), Fault> {
        let _write_guard = self.lock_writer()?;
        if offset != self.received_len() {
            return Err(Fault::new(Cause::Disk { detail: "an earlier write of this download has failed".into() }));
        }
        if let ([first], 0) = (parts, self.received_len()) {
            self.ensure_space_up_to(first.len() as u64)?;
            if self.file.buffer_first_chunk(first) {
                self.received_len.store(first.len() as u64, Ordering::Release);
                return Ok(());
            }
        }
        let parts: Vec<_> = parts.iter().map(|part| &part[..]).collect();
        self.append_slices(&parts)
    }

    /// Takes the exclusive write lock. Fails if the download no longer accepts data.
    fn lock_writer(&self) -> Result<MutexGuard<'_, Result<(), Fault>>, Fault> {
        tasks::assert_may_wait_for_disk();
        let writable = self.writable.lock();
        writable.clone().map(|()| writable)
    }

    fn append_slices(&self, parts: &[&[u8]]) -> Result<(), Fault> {
        let offset = self.received_len();
        let end = offset.saturating_add(parts.iter().map(|part| part.len() as u64).sum());
        self.ensure_space_up_to(end)?;
        let file = &self.ensure_file()?.file;
        let write = || {
            let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
            write_all_at(file, &mut slices, offset)
        };
        (self.store.write_evicting_if_full(self.purpose, write))
            .map_err(|e| Fault::from_disk_error("writing a download", &e))
            .inspect_err(|fault| self.store.record_write_result(Some(fault)))?;
        self.received_len.store(end, Ordering::Release);
        Ok(())
    }

    fn ensure_space_up_to(&self, end: u64) -> Result<(), Fault> {
        match self.metadata.total {
            Some(total) if end > total => Err(Fault::new(Cause::TooLarge { limit: total })),
            Some(_) => Ok(()),
            None => self.reserve_space(end),
        }
    }

    /// Reserves disk space for the first `end` bytes of a download of unknown length. The reservation grows in fixed
    /// steps, so that eviction does not depend on the size of the chunks in which data arrives. Only one writer calls
    /// this at a time.
    fn reserve_space(&self, end: u64) -> Result<(), Fault> {
        let reserved = self.reserved.load(Ordering::Relaxed);
        if end > reserved {
            let new_reservation = if end < DISK_RESERVATION_STEP_BYTES {
                end.next_power_of_two()
            } else {
                end.next_multiple_of(DISK_RESERVATION_STEP_BYTES)
            };
            let more = new_reservation - reserved;
            self.store.check_download_may_grow(&self.metadata, new_reservation, more)?;
            self.store
                .reserve_more_disk_space(&self.metadata, more, self.purpose)
                .inspect_err(|_| self.store.remember_oversized_download(self.metadata.key, new_reservation))?;
            self.reserved.fetch_add(more, Ordering::Relaxed);
        }
        Ok(())
    }

    fn release_reservation(&self) {
        self.store.release_download_reservation(self.reserved.swap(0, Ordering::Relaxed), self.purpose);
    }

    /// Returns the number of bytes that have arrived.
    pub fn received_len(&self) -> u64 {
        self.received_len.load(Ordering::Acquire)
    }

    /// Returns received bytes that can be sent without copying or blocking. Returns `None` if they have not arrived or if
    /// [`Self::read_bytes`] must read them from the file, as it must for a reader that has fallen far behind.
    pub fn try_read_bytes(&self, range: Range<u64>) -> Option<Bytes> {
        let is_cached = self.mapping().is_none_or(|mapping| mapping.is_in_page_cache(range.clone()));
        if is_cached { self.received_bytes(range) } else { None }
    }

    fn received_bytes(&self, range: Range<u64>) -> Option<Bytes> {
        (self.received_len() >= range.end).then(|| self.file.try_read_bytes(range))?
    }

    /// Like `try_read_bytes`, but for callers that read the bytes from memory instead of using `sendfile`. Returns
    /// `None` if mapped pages are not in the page cache, because a disk error while loading them would kill the
    /// process.
    pub fn bytes_if_in_memory(&self, range: Range<u64>) -> Option<Bytes> {
        let is_in_memory = self.mapping().is_none_or(|mapping| {
            let start = usize::try_from(range.start);
            let end = usize::try_from(range.end);
            start.is_ok_and(|start| end.is_ok_and(|end| mapping.has_valid_pages_in_memory(&(start..end))))
        });
        if is_in_memory { self.received_bytes(range) } else { None }
    }

    /// Returns received bytes that are safe to access directly. Copies them from the file if necessary, which blocks.
    pub fn read_bytes(&self, range: Range<u64>) -> Result<Bytes, Fault> {
        if let Some(bytes) = self.bytes_if_in_memory(range.clone()) {
            return Ok(bytes);
        }
        if self.received_len() < range.end {
            return Err(Fault::internal("the requested bytes of the download have not arrived yet"));
        }
        // A copy would stay in memory until a slow client has read it.
        if self.mapping().is_some_and(|mapping| mapping.load_into_page_cache(range.clone()).is_ok())
            && let Some(bytes) = self.bytes_if_in_memory(range.clone())
        {
            return Ok(bytes);
        }
        let mut bytes = vec![0; usize::try_from(range.end - range.start).unwrap_or(0)];
        let read = self.ensure_file()?.file.read_exact_at(&mut bytes, range.start);
        read.map_err(|e| Fault::from_disk_error("reading a download", &e))?;
        Ok(bytes.into())
    }

    /// Discards the received data, so that the download can start again from the first byte. Returns false if the
    /// download has ended or its length is unknown. Must not be called during a write or while hashing.
    pub fn reset(&self) -> bool {
        if self.has_ended() || self.metadata.total.is_none() {
            return false;
        }
        self.received_len.store(0, Ordering::Release);
        self.file.drop_first_chunk();
        self.journalled.store(0, Ordering::Relaxed);
        *self.lock_hasher() = ContentHasher::for_digest(self.metadata.digest.as_ref());
        true
    }

    /// Returns whether the file will be deleted instead of being cached or resumed.
    pub fn is_temporary(&self) -> bool {
        self.is_temporary.load(Ordering::Relaxed)
    }

    /// Turns a temporary file into an ordinary download, unless it has ended. Other objects are evicted for it only
    /// afterwards, in the background.
    pub fn keep(&self) {
        self.is_temporary.fetch_and(self.has_ended(), Ordering::Relaxed);
    }

    /// Returns whether the path under `partial/` for this download's key still refers to this download's file. A newer
    /// download of the same key may have replaced the file.
    fn is_own_file_in_place(&self) -> bool {
        self.file.get().is_some_and(|open_file| self.is_file_at_partial_path(&open_file.file))
    }

    fn is_file_at_partial_path(&self, file: &File) -> bool {
        let at_path = fs::metadata(self.store.files().partial_download_path(&self.metadata.key));
        matches!((at_path, file.metadata()), (Ok(a), Ok(b)) if a.ino() == b.ino() && a.dev() == b.dev())
    }

    /// Returns whether the download has been committed or discarded, so that further bytes would not be cached.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Abandons the download and deletes its files. Existing readers can still read the received data. Blocks on the disk.
    pub fn discard(&self) {
        self.ended.store(true, Ordering::Relaxed);
        let _creation_guard = self.file.lock_file_creation();
        let _dir_guard = self.store.lock_partial_dir();
        if self.is_own_file_in_place() {
            let _ = fs::remove_file(self.store.files().partial_download_path(&self.metadata.key));
            let _ = fs::remove_file(self.store.files().download_journal_path(&self.metadata.key));
            self.store.lock_partial_files().record_journal_deleted(&self.metadata.key);
        }
    }

    /// Like [`Self::discard`], but does not wait for the disk. The download can no longer be committed or resumed.
    pub fn discard_in_background(self: &Arc<Self>) {
        if self.ended.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.journalled.load(Ordering::Relaxed) > 0 {
            self.store.lock_partial_files().record_journal_deleted(&self.metadata.key);
        }
        let partial = self.clone();
        tasks::run_off_serving_thread("discard a download", move || partial.discard());
    }

    fn lock_hasher(&self) -> MutexGuard<'_, ContentHasher> {
        self.hashing.lock()
    }
}

impl Drop for PartialObject {
    fn drop(&mut self) {
        self.release_reservation();
        if let Some(key_guard) = self.key_guard.get_mut().take() {
            // The guard deletes a file that cannot be resumed. Its blocks are freed afterwards, without the guard's lock.
            let file = std::mem::take(&mut self.file);
            tasks::run_off_serving_thread("close a download", move || drop((key_guard, file)));
        }
    }
}

/// Preallocates the whole file so that a full disk is detected early. If the file system does not support
/// preallocation, the file stays sparse.
fn preallocate_file(file: &File, total: u64) -> std::io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, total) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS | rustix::io::Errno::INVAL) => Ok(()),
        other => Ok(other?),
    }
}

fn write_all_at(file: &File, mut parts: &mut [IoSlice<'_>], mut offset: u64) -> std::io::Result<()> {
    IoSlice::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        match rustix::io::retry_on_intr(|| rustix::io::pwritev(file, parts, offset))? {
            0 => return Err(std::io::ErrorKind::WriteZero.into()),
            written => {
                IoSlice::advance_slices(&mut parts, written);
                offset += written as u64;
            }
        }
    }
    Ok(())
}
