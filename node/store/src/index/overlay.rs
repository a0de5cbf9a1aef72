//! Lets redb open an index on a read-only file system. A disk error leaves the file in a state that redb must repair
//! before it reads anything, so its own read-only mode is not enough.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::RwLock;
use redb::BackendError;

/// A file whose changes stay in memory. Only opening and closing the database change it, because the index refuses
/// commits while it uses an overlay. The default is an empty file.
#[derive(Debug, Default)]
pub(super) struct MemoryOverlay {
    file: Option<File>,
    changes: RwLock<Changes>,
}

#[derive(Debug, Default)]
struct Changes {
    len: u64,
    /// The length of the part of the real file that has never been truncated.
    file_len: u64,
    /// The offset and the bytes of each write, oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

impl MemoryOverlay {
    pub(super) fn over(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        Ok(Self { file: Some(file), changes: RwLock::new(Changes { len, file_len: len, writes: Vec::new() }) })
    }
}

/// Returns the number of bytes from `start` to `end`, within the range from zero to `max`.
fn distance(start: u64, end: u64, max: usize) -> usize {
    usize::try_from(end.saturating_sub(start)).map_or(max, |bytes| bytes.min(max))
}

impl redb::StorageBackend for MemoryOverlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes.read().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes.read();
        let len = out.len();
        if distance(offset, changes.len, len) < len {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        out.fill(0);
        if let Some(file) = &self.file {
            file.read_exact_at(&mut out[..distance(offset, changes.file_len, len)], offset)?;
        }
        for (start, bytes) in &changes.writes {
            let source = &bytes[distance(*start, offset, bytes.len())..];
            let target = &mut out[distance(offset, *start, len)..];
            let overlap = source.len().min(target.len());
            target[..overlap].copy_from_slice(&source[..overlap]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut changes = self.changes.write();
        changes.len = len;
        changes.file_len = changes.file_len.min(len);
        for (start, bytes) in &mut changes.writes {
            bytes.truncate(distance(*start, len, bytes.len()));
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.changes.write().writes.push((offset, data.to_vec()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use redb::StorageBackend;

    use super::*;

    #[test]
    fn reads_show_all_changes_and_the_file_has_none() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "abcdefgh").unwrap();
        let overlay = MemoryOverlay::over(file.path()).unwrap();
        for (offset, text) in [(0, "123"), (2, "4"), (5, "567")] {
            overlay.write(offset, text.as_bytes()).unwrap();
        }
        overlay.set_len(6).unwrap();
        overlay.set_len(9).unwrap();
        let mut read = [1; 8];
        overlay.read(1, &mut read).unwrap();
        assert_eq!(&read, b"24de5\0\0\0");
        assert!(overlay.read(2, &mut read).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"abcdefgh");
    }
}
