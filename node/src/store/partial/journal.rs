//! Records the received ranges of a download in a journal file, so that the download can be resumed after a restart.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use serde::{Deserialize, Serialize};

use super::super::blob::compute_chaining_values;
use super::super::files::{self, verify_checksum, with_checksum};
use super::super::groups::GROUP_BYTES;
use super::super::lazy_file::CreatedFile;
use super::super::object::{ObjectPlan, decode_status_and_headers, encode_status_and_headers};
use super::super::ranges::RangeSet;
use super::PartialObject;
use crate::content::{Digest, KeyHash, Url};
use crate::family::Class;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::store::Store;

/// A download's journal is updated only after at least this many new bytes have arrived.
pub(super) const BYTES_BETWEEN_JOURNAL_UPDATES_MIN: u64 = 8 * 1024 * 1024;

/// Minimum time between two updates of a download's journal. Each update syncs all received data to disk.
pub(super) const JOURNAL_UPDATE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Journal {
    url: String,
    key: KeyHash,
    class: Class,
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    total: Option<u64>,
    digest: Option<Digest>,
    present: RangeSet,
}

/// A checksum of a download's received data, used to detect damage before resuming. It is stored after the [`Journal`]
/// in the same file, where earlier versions of imirror neither write nor read anything.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct JournalChecksum {
    /// Number of 64 KiB groups at the start of the file that are included in the checksum through their BLAKE3 chaining
    /// values. The download has already computed those values, so these bytes need not be read again.
    groups: usize,
    hash: [u8; 32],
}

impl JournalChecksum {
    /// Computes the checksum of a partial file. It covers `values`, the chaining values of the first 64 KiB groups,
    /// followed by all received bytes after those groups.
    fn compute(file: &File, values: &[ChainingValue], present: &RangeSet) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(values.as_flattened());
        let (mut at, mut buffer) = (values.len() as u64 * GROUP_BYTES, Vec::new());
        while let Some(part) = present.next_range(at) {
            // Read at most 64 KiB (one group) at a time.
            buffer.resize(usize::try_from((part.end - part.start).min(GROUP_BYTES)).unwrap_or(0), 0);
            file.read_exact_at(&mut buffer, part.start)?;
            hasher.update(&buffer);
            at = part.start + buffer.len() as u64;
        }
        Ok(Self { groups: values.len(), hash: *hasher.finalize().as_bytes() })
    }

    fn matches(&self, file: &File, present: &RangeSet) -> bool {
        let len = self.groups as u64 * GROUP_BYTES;
        let values = if len <= present.end_of_range_containing(0) { compute_chaining_values(file, len) } else { None };
        values.is_some_and(|values| Self::compute(file, &values, present).is_ok_and(|found| found == *self))
    }
}

impl PartialObject {
    /// Resumes an interrupted download if its data on disk is intact. Blocks while the data is verified.
    pub(in crate::store) fn resume(store: &Store, key: KeyHash) -> Option<Arc<Self>> {
        let key_guard = store.mark_partial_file_in_use(key);
        let bytes = fs::read(store.files().journal_path(&key)).ok()?;
        let (journal, check_sum) = postcard::take_from_bytes::<Journal>(verify_checksum(&bytes)?).ok()?;
        let plan = ObjectPlan {
            url: Url::parse(&journal.url).ok()?,
            key: journal.key,
            class: journal.class,
            head: decode_status_and_headers(journal.status, &journal.fields)?,
            total: journal.total,
            digest: journal.digest,
            confirmed_at: None,
        };
        let file = files::open_for_writing(&store.files().partial_path(&key)).ok()?;
        let len = file.metadata().ok()?.len();
        let sound = plan.key == key && journal.present.is_valid(len) && plan.total.is_none_or(|total| total == len);
        let is_as_it_came = || {
            let check_sum = postcard::from_bytes::<JournalChecksum>(check_sum);
            check_sum.is_ok_and(|check_sum| check_sum.matches(&file, &journal.present))
        };
        if !sound || !check_sum.is_empty() && !is_as_it_came() {
            return None;
        }
        let made = CreatedFile::new(file, plan.total).ok()?;
        Some(Self::new(store, plan, made.into(), journal.present, key_guard))
    }

    /// Returns whether enough data has arrived, and enough time has passed, to justify updating the download's journal.
    pub fn is_journal_update_due(&self) -> bool {
        let last = Timestamp(self.journalled_at.load(Ordering::Relaxed));
        self.received_byte_count() >= self.journalled.load(Ordering::Relaxed) + BYTES_BETWEEN_JOURNAL_UPDATES_MIN
            && self.store.clock().now().since(last) >= JOURNAL_UPDATE_INTERVAL_MIN
    }

    /// Syncs the received data and updates the journal, so that the download can be resumed after a crash. A failed
    /// journal write is ignored, because it only prevents resuming. Blocks.
    ///
    /// # Errors
    /// Fails if the received data cannot be synced.
    pub fn update_journal(&self) -> Result<(), Fault> {
        self.journalled_at.store(self.store.clock().now().0, Ordering::Relaxed);
        let synced = self.sync()?;
        let _ = self.write_journal(synced);
        Ok(())
    }

    /// Stops accepting data and writes the journal, so that the download can be resumed later. Blocks.
    pub fn suspend(&self) -> Result<(), Fault> {
        // Reject all further writes through this handle. Only a later download that resumes the partial file may write
        // to it.
        *self.writable.lock() = Err(Fault::internal("received data after the end of the download"));
        if self.received_byte_count() == 0 || self.ended.load(Ordering::Relaxed) {
            self.discard();
            return Ok(());
        }
        self.ensure_file()?;
        if !self.still_owns_partial_path() {
            return Ok(());
        }
        self.write_journal(self.sync()?)
    }

    /// Syncs the file and returns the ranges that are now durable, which exclude bytes that arrived during the sync.
    pub(super) fn sync(&self) -> Result<RangeSet, Fault> {
        let present = self.lock_received_ranges().clone();
        self.sync_data()?;
        Ok(present)
    }

    /// Writes the journal, which records that the ranges in `present` have been received. The hashing thread and the
    /// code that ends the download can call this concurrently. The journal that covers more bytes is then kept.
    pub(super) fn write_journal(&self, present: RangeSet) -> Result<(), Fault> {
        let bytes_present = present.total_bytes();
        let error = |e: io::Error| Fault::disk("writing the resume journal of a download", &e);
        let check_sum = {
            let hashing = self.lock_hasher();
            let whole = usize::try_from(present.end_of_range_containing(0) / GROUP_BYTES)
                .unwrap_or(0)
                .min(hashing.values.len());
            JournalChecksum::compute(&self.ensure_file()?.file, &hashing.values[..whole], &present).map_err(error)?
        };
        let (status, headers) = encode_status_and_headers(&self.plan.head);
        let journal = Journal {
            url: self.plan.url.to_string(),
            key: self.plan.key,
            class: self.plan.class,
            status,
            fields: headers,
            total: self.plan.total,
            digest: self.plan.digest.clone(),
            present,
        };
        let bytes = postcard::to_allocvec(&(journal, check_sum)).map_err(|e| Fault::internal(e.to_string()))?;
        let journal = self.store.files().write_temporary_file(&with_checksum(&bytes)).map_err(error)?;
        // Hold the `partials` lock until the journal file is renamed into place, so that no other download of this key
        // can start in between.
        let mut partials = self.store.lock_partial_files();
        if !self.still_owns_partial_path() || bytes_present < self.journalled.load(Ordering::Relaxed) {
            journal.remove();
            return Ok(());
        }
        journal.replace(&self.store.files().journal_path(&self.plan.key)).map_err(error)?;
        self.journalled.store(bytes_present, Ordering::Relaxed);
        partials.insert(self.plan.key);
        Ok(())
    }
}
