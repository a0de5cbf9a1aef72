//! A download's file, created lazily. The first chunk of the download stays in memory until more data arrives, so that
//! disk I/O never delays the first byte of a response.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imirror_base::os::mapping::FileMapping;
use parking_lot::{Mutex, MutexGuard};

/// A download's file that is created on demand. Until then, the first chunk of the download is held in memory.
#[derive(Default)]
pub(super) struct LazyFile {
    /// The first chunk of the download, held here until the file has been created.
    first_bytes: Mutex<Bytes>,
    /// Held while the file is being created, which can be slow. Readers do not take this lock.
    creation_lock: Mutex<()>,
    file: OnceLock<OpenDownloadFile>,
}

/// A download's file after it has been created.
pub(super) struct OpenDownloadFile {
    pub(super) file: File,
    /// Maps the whole file for zero-copy reads, if the final length is known and the file system supports mapping.
    pub(super) mapping: Option<Arc<FileMapping>>,
}

impl OpenDownloadFile {
    /// Wraps a file. `total` is its final length, if known.
    pub(super) fn new(file: File, total: Option<u64>) -> io::Result<Self> {
        let mapping = total.map(|total| FileMapping::map_if_possible(file.try_clone()?, total)).transpose()?;
        let mapping = mapping.filter(|mapping| mapping.is_mapped());
        Ok(Self { file, mapping })
    }
}

impl From<OpenDownloadFile> for LazyFile {
    fn from(file: OpenDownloadFile) -> Self {
        Self { file: file.into(), ..Self::default() }
    }
}

impl LazyFile {
    pub(super) fn get(&self) -> Option<&OpenDownloadFile> {
        self.file.get()
    }

    /// Keeps the first chunk of the download in memory. Returns false if a chunk is already held, or if the file exists
    /// or is being created.
    pub(super) fn buffer_first_chunk(&self, chunk: &Bytes) -> bool {
        let Some(_creation_guard) = self.creation_lock.try_lock() else { return false };
        let mut first = self.lock_first_chunk();
        let can_buffer = self.file.get().is_none() && first.is_empty();
        if can_buffer {
            *first = chunk.clone();
        }
        can_buffer
    }

    /// Returns the download's file. If the file does not exist yet, `create` creates it and receives the first chunk
    /// that was held in memory. Blocks on the disk.
    pub(super) fn get_or_create(
        &self,
        create: impl FnOnce(&[u8]) -> io::Result<OpenDownloadFile>,
    ) -> io::Result<&OpenDownloadFile> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let _guard = self.lock_file_creation();
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let first = self.lock_first_chunk().clone();
        let file = create(&first)?;
        let file = self.file.get_or_init(|| file);
        // Drop the in-memory chunk only after the file is available, so that readers always find the data in memory or
        // in the file.
        self.drop_first_chunk();
        Ok(file)
    }

    /// Returns downloaded bytes from memory without blocking, or `None` if they must be read from the file.
    pub(super) fn try_read_bytes(&self, range: Range<u64>) -> Option<Bytes> {
        if self.file.get().is_none() {
            let first = self.lock_first_chunk();
            if let (Ok(start), Ok(end)) = (usize::try_from(range.start), usize::try_from(range.end))
                && start <= end
                && end <= first.len()
            {
                return Some(first.slice(start..end));
            }
        }
        Some(self.file.get()?.mapping.as_ref()?.bytes(range))
    }

    /// Drops the first chunk of the download, if it is held in memory.
    pub(super) fn drop_first_chunk(&self) {
        *self.lock_first_chunk() = Bytes::new();
    }

    /// Prevents the file from being created while the guard is held.
    pub(super) fn lock_file_creation(&self) -> MutexGuard<'_, ()> {
        self.creation_lock.lock()
    }

    fn lock_first_chunk(&self) -> MutexGuard<'_, Bytes> {
        self.first_bytes.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn create_file(first: &[u8]) -> io::Result<OpenDownloadFile> {
        let mut file = tempfile::tempfile()?;
        file.write_all(first)?;
        file.set_len(10)?;
        OpenDownloadFile::new(file, Some(10))
    }

    #[test]
    fn first_chunk_is_readable_before_and_after_file_creation() {
        let lazy_file = LazyFile::default();
        assert!(lazy_file.try_read_bytes(0..1).is_none() && lazy_file.get().is_none());
        let chunk = Bytes::from_static(b"01234");
        assert!(lazy_file.buffer_first_chunk(&chunk));
        assert!(!lazy_file.buffer_first_chunk(&chunk), "a chunk is already buffered");
        let held = lazy_file.try_read_bytes(1..3).unwrap();
        assert_eq!((&held[..], held.as_ptr()), (&b"12"[..], chunk[1..].as_ptr()), "the bytes are not copied");
        assert!(lazy_file.try_read_bytes(1..6).is_none(), "the range has not arrived yet");
        assert!(lazy_file.get_or_create(|_| Err(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(lazy_file.try_read_bytes(1..3).unwrap(), "12", "the buffer survives a failed creation");
        lazy_file
            .get_or_create(|first| {
                assert_eq!(lazy_file.try_read_bytes(1..3).unwrap(), "12", "readers do not wait for the disk");
                assert!(!lazy_file.buffer_first_chunk(&chunk), "nothing is buffered while the file is being created");
                create_file(first)
            })
            .unwrap();
        assert!(!lazy_file.buffer_first_chunk(&chunk));
        lazy_file.get_or_create(|_| panic!("the file is created only once")).unwrap();
        assert_eq!(lazy_file.try_read_bytes(1..3).unwrap(), "12");
        assert_eq!(held, "12");
    }

    #[test]
    fn first_chunk_can_be_buffered_again_after_it_was_dropped() {
        let lazy_file = LazyFile::default();
        assert!(lazy_file.buffer_first_chunk(&Bytes::from_static(b"a")));
        lazy_file.drop_first_chunk();
        assert!(lazy_file.buffer_first_chunk(&Bytes::from_static(b"b")));
        assert_eq!(lazy_file.try_read_bytes(0..1).unwrap(), "b");
    }
}
