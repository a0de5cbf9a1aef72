//! A download's file, created lazily. The first chunk of the download stays in memory until more data arrives, so that
//! disk I/O never delays the first byte of a response.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::os::mapping::Mapping;

/// A download's file that is created on demand. Until then, the first chunk of the download is held in memory.
#[derive(Default)]
pub(super) struct LazyFile {
    /// The first chunk of the download, held here until the file has been created.
    first_bytes: Mutex<Bytes>,
    /// Held while the file is being created, which can be slow. Readers do not take this lock.
    creation_lock: Mutex<()>,
    made: OnceLock<CreatedFile>,
}

/// A download's file after it has been created.
pub(super) struct CreatedFile {
    pub(super) file: File,
    /// Maps the whole file for zero-copy reads, if the final length is known and the file system supports mapping.
    pub(super) mapping: Option<Arc<Mapping>>,
}

impl CreatedFile {
    /// Wraps a file. `total` is its final length, if known.
    pub(super) fn new(file: File, total: Option<u64>) -> io::Result<Self> {
        let mapping = total.map(|total| Mapping::new_or_unmapped(file.try_clone()?, total)).transpose()?;
        let mapping = mapping.filter(|mapping| mapping.is_mapped());
        Ok(Self { file, mapping })
    }
}

impl From<CreatedFile> for LazyFile {
    fn from(made: CreatedFile) -> Self {
        Self { made: made.into(), ..Self::default() }
    }
}

impl LazyFile {
    pub(super) fn get(&self) -> Option<&CreatedFile> {
        self.made.get()
    }

    /// Keeps the first chunk of the download in memory. Returns false if a chunk is already held, or if the file exists
    /// or is being created.
    pub(super) fn buffer_in_memory(&self, piece: &Bytes) -> bool {
        let Some(_nobody_makes_it) = self.creation_lock.try_lock() else { return false };
        let mut first = self.lock_first_bytes();
        let holds = self.made.get().is_none() && first.is_empty();
        if holds {
            *first = piece.clone();
        }
        holds
    }

    /// Returns the download's file. If the file does not exist yet, `make` creates it and receives the first chunk that
    /// was held in memory. Blocks on the disk.
    pub(super) fn get_or_create(
        &self,
        make: impl FnOnce(&[u8]) -> io::Result<CreatedFile>,
    ) -> io::Result<&CreatedFile> {
        if let Some(made) = self.made.get() {
            return Ok(made);
        }
        let _one_at_a_time = self.block_creation();
        if let Some(made) = self.made.get() {
            return Ok(made);
        }
        let first = self.lock_first_bytes().clone();
        let made = make(&first)?;
        let made = self.made.get_or_init(|| made);
        // Drop the in-memory chunk only after the file is available, so that readers always find the data in memory or
        // in the file.
        self.clear();
        Ok(made)
    }

    /// Returns received bytes without blocking, or `None` if they must be read from the file.
    pub(super) fn ready_bytes(&self, range: Range<u64>) -> Option<Bytes> {
        if self.made.get().is_none() {
            let first = self.lock_first_bytes();
            if let (Ok(start), Ok(end)) = (usize::try_from(range.start), usize::try_from(range.end))
                && start <= end
                && end <= first.len()
            {
                return Some(first.slice(start..end));
            }
        }
        Some(self.made.get()?.mapping.as_ref()?.bytes(range))
    }

    /// Drops the first chunk of the download, if it is held in memory.
    pub(super) fn clear(&self) {
        *self.lock_first_bytes() = Bytes::new();
    }

    /// Prevents the file from being created while the guard is held.
    pub(super) fn block_creation(&self) -> MutexGuard<'_, ()> {
        self.creation_lock.lock()
    }

    fn lock_first_bytes(&self) -> MutexGuard<'_, Bytes> {
        self.first_bytes.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn create_file(first: &[u8]) -> io::Result<CreatedFile> {
        let mut file = tempfile::tempfile()?;
        file.write_all(first)?;
        file.set_len(10)?;
        CreatedFile::new(file, Some(10))
    }

    #[test]
    fn first_piece_is_readable_before_and_after_file_creation() {
        let late = LazyFile::default();
        assert!(late.ready_bytes(0..1).is_none() && late.get().is_none());
        let piece = Bytes::from_static(b"01234");
        assert!(late.buffer_in_memory(&piece));
        assert!(!late.buffer_in_memory(&piece), "a chunk is already buffered");
        let held = late.ready_bytes(1..3).unwrap();
        assert_eq!((&held[..], held.as_ptr()), (&b"12"[..], piece[1..].as_ptr()), "the bytes are not copied");
        assert!(late.ready_bytes(1..6).is_none(), "the range has not arrived yet");
        assert!(late.get_or_create(|_| Err(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(late.ready_bytes(1..3).unwrap(), "12", "the buffer survives a failed creation");
        late.get_or_create(|first| {
            assert_eq!(late.ready_bytes(1..3).unwrap(), "12", "readers do not wait for the disk");
            assert!(!late.buffer_in_memory(&piece), "nothing is buffered while the file is being created");
            create_file(first)
        })
        .unwrap();
        assert!(!late.buffer_in_memory(&piece));
        late.get_or_create(|_| panic!("the file is created only once")).unwrap();
        assert_eq!(late.ready_bytes(1..3).unwrap(), "12");
        assert_eq!(held, "12");
    }

    #[test]
    fn cleared_first_piece_can_be_buffered_again() {
        let late = LazyFile::default();
        assert!(late.buffer_in_memory(&Bytes::from_static(b"a")));
        late.clear();
        assert!(late.buffer_in_memory(&Bytes::from_static(b"b")));
        assert_eq!(late.ready_bytes(0..1).unwrap(), "b");
    }
}
