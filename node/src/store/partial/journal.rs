//! Records the received ranges of a download in a journal file, so that the download can be resumed after a restart.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use serde::{Deserialize, Serialize};

use super::super::blob::hash_file;
use super::super::files::{self, verify_checksum, with_checksum};
use super::super::groups::GROUP_BYTES;
use super::super::lazy_file::CreatedFile;
use super::super::object::{ObjectPlan, head_from_disk, head_on_disk};
use super::super::ranges::RangeSet;
use super::PartialObject;
use crate::content::{Digest, KeyHash, Url};
use crate::family::Class;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::store::Store;

/// Minimum number of new bytes between two journal updates.
pub(super) const JOURNAL_BYTES: u64 = 8 * 1024 * 1024;

/// Minimum time between two journal updates, each of which syncs all received data.
pub(super) const JOURNAL_INTERVAL: Duration = Duration::from_secs(1);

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

/// A checksum of the received data, used to detect damage before resuming. It is stored after the [`Journal`], where
/// earlier versions neither write nor read anything.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct JournalChecksum {
    /// Number of leading 64 KiB groups for which the checksum covers the chaining values instead of the bytes. The
    /// download has already computed those values.
    groups: usize,
    hash: [u8; 32],
}

impl JournalChecksum {
    /// Hashes the chaining values of the leading groups, followed by all received bytes after those groups.
    fn compute(file: &File, values: &[ChainingValue], present: &RangeSet) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(values.as_flattened());
        let (mut at, mut buffer) = (values.len() as u64 * GROUP_BYTES, Vec::new());
        while let Some(part) = present.next_range(at) {
            // Read at most one group at a time.
            buffer.resize(usize::try_from((part.end - part.start).min(GROUP_BYTES)).unwrap_or(0), 0);
            file.read_exact_at(&mut buffer, part.start)?;
            hasher.update(&buffer);
            at = part.start + buffer.len() as u64;
        }
        Ok(Self { groups: values.len(), hash: *hasher.finalize().as_bytes() })
    }

    fn matches(&self, file: &File, present: &RangeSet) -> bool {
        let len = self.groups as u64 * GROUP_BYTES;
        let values = if len <= present.run_end(0) { hash_file(file, len) } else { None };
        values.is_some_and(|values| Self::compute(file, &values, present).is_ok_and(|found| found == *self))
    }
}

impl PartialObject {
    /// Resumes an interrupted download if its data on disk is intact. Blocks while the data is verified.
    pub(in crate::store) fn resume(store: &Store, key: KeyHash) -> Option<Arc<Self>> {
        let key_guard = store.guard_key(key);
        let bytes = fs::read(store.files().journal_path(&key)).ok()?;
        let (journal, check_sum) = postcard::take_from_bytes::<Journal>(verify_checksum(&bytes)?).ok()?;
        let plan = ObjectPlan {
            url: Url::parse(&journal.url).ok()?,
            key: journal.key,
            class: journal.class,
            head: head_from_disk(journal.status, &journal.fields)?,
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

    /// Returns whether enough data has arrived and enough time has passed to justify a journal update.
    pub fn is_journal_due(&self) -> bool {
        let last = Timestamp(self.journalled_at.load(Ordering::Relaxed));
        self.present_bytes() >= self.journalled.load(Ordering::Relaxed) + JOURNAL_BYTES
            && self.store.clock().now().since(last) >= JOURNAL_INTERVAL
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
        // From now on, only the download that resumes this file is allowed to write to it.
        *self.writable.lock() = Err(Fault::internal("received data after the end of the download"));
        if self.present_bytes() == 0 || self.ended.load(Ordering::Relaxed) {
            self.discard();
            return Ok(());
        }
        self.ensure_file()?;
        if !self.owns_path() {
            return Ok(());
        }
        self.write_journal(self.sync()?)
    }

    /// Syncs the file and returns the ranges that are now durable, which exclude bytes that arrived during the sync.
    pub(super) fn sync(&self) -> Result<RangeSet, Fault> {
        let present = self.lock_present().clone();
        self.sync_data()?;
        Ok(present)
    }

    /// Writes the journal. The hashing thread and the end of the download can call this concurrently; the journal that
    /// covers more bytes is kept.
    pub(super) fn write_journal(&self, present: RangeSet) -> Result<(), Fault> {
        let bytes_present = present.total_bytes();
        let error = |e: io::Error| Fault::disk("writing a journal", &e);
        let check_sum = {
            let hashing = self.lock_hasher();
            let whole = usize::try_from(present.run_end(0) / GROUP_BYTES).unwrap_or(0).min(hashing.values.len());
            JournalChecksum::compute(&self.ensure_file()?.file, &hashing.values[..whole], &present).map_err(error)?
        };
        let (status, headers) = head_on_disk(&self.plan.head);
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
        let journal = self.store.files().write_new(&with_checksum(&bytes)).map_err(error)?;
        // Hold the lock until the journal is renamed, so that no other download of this key can start in between.
        let mut partials = self.store.lock_partials();
        if !self.owns_path() || bytes_present < self.journalled.load(Ordering::Relaxed) {
            journal.remove();
            return Ok(());
        }
        journal.replace(&self.store.files().journal_path(&self.plan.key)).map_err(error)?;
        self.journalled.store(bytes_present, Ordering::Relaxed);
        partials.insert(self.plan.key);
        Ok(())
    }
}
