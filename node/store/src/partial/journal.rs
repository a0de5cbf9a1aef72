//! Records the progress of a download in a journal file, so that the download can be resumed after a restart.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::family::ContentClass;
use imirror_content::{Digest, KeyHash, Url};
use serde::{Deserialize, Serialize};

use super::super::blob::compute_block_hashes;
use super::super::blocks::HASH_BLOCK_BYTES;
use super::super::files::{self, ReplacementFile, verify_checksum, with_checksum};
use super::super::lazy_file::OpenDownloadFile;
use super::super::object::{NewObjectMetadata, decode_status_and_headers, encode_status_and_headers};
use super::{BYTES_PER_WRITE_MAX, PartialObject};
use crate::{Store, WritePurpose};

/// The journal file is updated only after at least this many new bytes have arrived.
pub(super) const BYTES_BETWEEN_JOURNAL_UPDATES_MIN: u64 = 8 * 1024 * 1024;

/// Minimum time between two updates of the journal file. Each update syncs all received data to disk.
pub(super) const JOURNAL_UPDATE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct ResumeJournal {
    url: String,
    key: KeyHash,
    class: ContentClass,
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    total: Option<u64>,
    digest: Option<Digest>,
    /// The received ranges, in ascending order. Release 0.15.0 and earlier ones can have written several, of which only
    /// the one at the start of the file is resumed.
    present: Vec<Range<u64>>,
}

/// A checksum of a download's received data, used to detect damage before resuming. It is stored after the
/// [`ResumeJournal`] in the same file, where earlier versions of imirror neither write nor read anything.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReceivedDataChecksum {
    /// Number of 64 KiB blocks at the start of the file for which the checksum covers the block's hash instead of its
    /// bytes. The download has already computed those hashes, so these blocks need not be read again.
    groups: usize,
    hash: [u8; 32],
}

impl ReceivedDataChecksum {
    /// Computes the checksum of a partial file. It covers `block_hashes`, the chaining values of the first 64 KiB
    /// blocks, followed by all received bytes after those blocks.
    fn compute(file: &File, block_hashes: &[ChainingValue], present: &[Range<u64>]) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(block_hashes.as_flattened());
        let hashed_len = block_hashes.len() as u64 * HASH_BLOCK_BYTES;
        let mut buffer = Vec::new();
        for range in present {
            for at in (range.start.max(hashed_len)..range.end).step_by(BYTES_PER_WRITE_MAX) {
                buffer.resize(usize::try_from(range.end - at).unwrap_or(usize::MAX).min(BYTES_PER_WRITE_MAX), 0);
                file.read_exact_at(&mut buffer, at)?;
                hasher.update(&buffer);
            }
        }
        Ok(Self { groups: block_hashes.len(), hash: *hasher.finalize().as_bytes() })
    }

    fn matches(&self, file: &File, present: &[Range<u64>]) -> bool {
        compute_block_hashes(file, self.groups as u64 * HASH_BLOCK_BYTES)
            .is_some_and(|block_hashes| Self::compute(file, &block_hashes, present).is_ok_and(|found| found == *self))
    }
}

impl PartialObject {
    /// Resumes an interrupted download if its data on disk is intact. Blocks while the data is verified.
    pub(crate) fn resume(store: &Store, key: KeyHash) -> Option<Arc<Self>> {
        let key_guard = store.mark_partial_file_in_use(key);
        let bytes = fs::read(store.files().download_journal_path(&key)).ok()?;
        let (journal, checksum) = postcard::take_from_bytes::<ResumeJournal>(verify_checksum(&bytes)?).ok()?;
        let metadata = NewObjectMetadata {
            url: Url::parse(&journal.url).ok()?,
            key: journal.key,
            class: journal.class,
            head: decode_status_and_headers(journal.status, &journal.fields)?,
            total: journal.total,
            digest: journal.digest,
            confirmed_at: None,
        };
        let file = files::open_for_writing(&store.files().partial_download_path(&key)).ok()?;
        let len = file.metadata().ok()?.len();
        let received_len = journal.present.first().filter(|range| range.start == 0)?.end;
        let is_consistent =
            metadata.key == key && received_len <= len && metadata.total.is_none_or(|total| total == len);
        let is_data_intact = || {
            let checksum = postcard::from_bytes::<ReceivedDataChecksum>(checksum);
            checksum.is_ok_and(|checksum| checksum.matches(&file, &journal.present))
        };
        if !is_consistent || !checksum.is_empty() && !is_data_intact() {
            return None;
        }
        let open_file = OpenDownloadFile::new(file, metadata.total).ok()?;
        Some(Self::new(store, metadata, WritePurpose::Needed, open_file.into(), received_len, Some(key_guard)))
    }

    /// Stops recording received bytes, so that a later download never resumes from bytes that arrive after this call.
    pub fn freeze_journal(&self) {
        self.is_journal_frozen.store(true, Ordering::Relaxed);
    }

    /// Returns whether enough data has arrived, and enough time has passed, to justify updating the download's journal.
    pub fn is_journal_update_due(&self) -> bool {
        let last = Timestamp(self.journalled_at.load(Ordering::Relaxed));
        !self.is_journal_frozen.load(Ordering::Relaxed)
            && !self.is_temporary()
            && self.received_len() >= self.journalled.load(Ordering::Relaxed) + BYTES_BETWEEN_JOURNAL_UPDATES_MIN
            && self.store.clock().now().since(last) >= JOURNAL_UPDATE_INTERVAL_MIN
    }

    /// Syncs the received data and updates the journal, so that the download can be resumed after a crash. A failed
    /// journal write is ignored, because it only prevents resuming. Blocks the calling thread.
    ///
    /// # Errors
    /// Fails if the received data cannot be synced.
    pub fn update_journal(&self) -> Result<(), Fault> {
        self.journalled_at.store(self.store.clock().now().0, Ordering::Relaxed);
        let synced = self.fsync_received_bytes()?;
        let _ = self.write_journal(synced);
        Ok(())
    }

    /// Stops accepting data and writes the journal, so that the download can be resumed later. Blocks the calling
    /// thread.
    pub fn suspend(&self) -> Result<(), Fault> {
        // Reject all further writes through this handle. Only a later download that resumes the partial file may write
        // to it.
        *self.writable.lock() = Err(Fault::internal("received data after the end of the download"));
        let resumable_bytes = if self.is_journal_frozen.load(Ordering::Relaxed) {
            self.journalled.load(Ordering::Relaxed)
        } else {
            self.received_len()
        };
        if resumable_bytes == 0 || self.is_temporary() || self.ended.load(Ordering::Relaxed) {
            self.discard();
            return Ok(());
        }
        self.ensure_file()?;
        if !self.is_own_file_in_place() {
            return Ok(());
        }
        self.write_journal(self.fsync_received_bytes()?)
    }

    /// Syncs the file and returns the length that is now durable, which excludes bytes that arrived during the sync.
    pub(super) fn fsync_received_bytes(&self) -> Result<u64, Fault> {
        let synced_len = self.received_len();
        self.ensure_file()?.file.sync_data().map_err(|e| Fault::from_disk_error("syncing a download", &e))?;
        Ok(synced_len)
    }

    /// Writes the journal, which records that `bytes_present` bytes have been received. The hashing job and the
    /// code that ends the download can call this concurrently. The journal that covers more bytes is then kept.
    pub(super) fn write_journal(&self, bytes_present: u64) -> Result<(), Fault> {
        if self.is_journal_frozen.load(Ordering::Relaxed) {
            return Ok(());
        }
        let present = Vec::from_iter(Some(0..bytes_present));
        let error = |e: io::Error| Fault::from_disk_error("writing the resume journal of a download", &e);
        let checksum = {
            let hashing = self.lock_hasher();
            let hashed_blocks =
                usize::try_from(bytes_present / HASH_BLOCK_BYTES).unwrap_or(0).min(hashing.block_hashes.len());
            ReceivedDataChecksum::compute(&self.ensure_file()?.file, &hashing.block_hashes[..hashed_blocks], &present)
                .map_err(error)?
        };
        let (status, headers) = encode_status_and_headers(&self.metadata.head);
        let journal = ResumeJournal {
            url: self.metadata.url.to_string(),
            key: self.metadata.key,
            class: self.metadata.class,
            status,
            fields: headers,
            total: self.metadata.total,
            digest: self.metadata.digest.clone(),
            present,
        };
        let bytes = postcard::to_vec(&(journal, checksum)).map_err(|e| Fault::internal(e.to_string()))?;
        let journal = self.store.files().write_temporary_file(&with_checksum(&bytes));
        let journal = journal.and_then(ReplacementFile::synced).map_err(error)?;
        // Hold `partial_dir_lock` until the journal file is renamed into place, so that no other download of this key
        // can start in between.
        let _dir_guard = self.store.lock_partial_dir();
        if self.has_ended() || !self.is_own_file_in_place() || bytes_present < self.journalled.load(Ordering::Relaxed) {
            journal.remove();
            return Ok(());
        }
        journal.replace(&self.store.files().download_journal_path(&self.metadata.key)).map_err(error)?;
        self.journalled.store(bytes_present, Ordering::Relaxed);
        self.store.lock_partial_files().record_journal_written(self.metadata.key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{example_metadata, open_store_in};

    #[test]
    fn earlier_journal_with_a_gap_is_resumed_at_the_gap() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let metadata = example_metadata("http://example.org/p", Some(100));
        let key = metadata.key;
        let partial = store.begin_download(metadata, WritePurpose::Needed).unwrap();
        partial.append(&[1; 100]).unwrap();
        partial.suspend().unwrap();

        let path = store.files().download_journal_path(&key);
        let bytes = fs::read(&path).unwrap();
        let (journal, _) = postcard::take_from_bytes::<ResumeJournal>(verify_checksum(&bytes).unwrap()).unwrap();
        let journal = ResumeJournal { present: vec![0..10, 50..70], ..journal };
        let checksum = ReceivedDataChecksum { groups: 0, hash: *blake3::hash(&[1; 30]).as_bytes() };
        fs::write(&path, with_checksum(&postcard::to_vec(&(journal, checksum)).unwrap())).unwrap();

        let resumed = store.resume_download(key).unwrap();
        resumed.append(&[2; 90]).unwrap();
        assert_eq!(resumed.read_bytes(0..100).unwrap(), [&[1; 10][..], &[2; 90]].concat());
    }
}
