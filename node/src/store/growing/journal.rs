//! Records the received ranges of a download beside it, so that it can be taken up after a restart.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blake3::hazmat::ChainingValue;
use serde::{Deserialize, Serialize};

use super::super::blob::hash_file;
use super::super::files::{self, sealed, unsealed};
use super::super::groups::GROUP;
use super::super::late_file::Made;
use super::super::object::{Plan, head_from_disk, head_on_disk};
use super::super::ranges::Ranges;
use super::Growing;
use crate::content::{Digest, KeyHash, Url};
use crate::family::Class;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::store::Store;

/// Bytes between two records of what is there, at least.
pub(super) const JOURNAL_EVERY: u64 = 8 * 1024 * 1024;

/// Time between two such records, at least: for each all that has come is synced.
pub(super) const JOURNAL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Journal {
    url: String,
    key: KeyHash,
    class: Class,
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    total: Option<u64>,
    digest: Option<Digest>,
    present: Ranges,
}

/// Tells whether a file still has what had come. It stands behind the [`Journal`]; earlier versions wrote none, and do not look there.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CheckSum {
    /// Whole groups from the beginning of the file of which only the chaining values are hashed: they are known while it comes.
    groups: usize,
    hash: [u8; 32],
}

impl CheckSum {
    /// Of the values of the first groups, and of all bytes that are there behind them.
    fn of(file: &File, values: &[ChainingValue], present: &Ranges) -> io::Result<Self> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(values.as_flattened());
        let (mut at, mut buffer) = (values.len() as u64 * GROUP, Vec::new());
        while let Some(part) = present.next(at) {
            // At most a group.
            buffer.resize(usize::try_from((part.end - part.start).min(GROUP)).unwrap_or(0), 0);
            file.read_exact_at(&mut buffer, part.start)?;
            hasher.update(&buffer);
            at = part.start + buffer.len() as u64;
        }
        Ok(Self { groups: values.len(), hash: *hasher.finalize().as_bytes() })
    }

    fn is_right(&self, file: &File, present: &Ranges) -> bool {
        let len = self.groups as u64 * GROUP;
        let values = if len <= present.until(0) { hash_file(file, len) } else { None };
        values.is_some_and(|values| Self::of(file, &values, present).is_ok_and(|found| found == *self))
    }
}

impl Growing {
    /// Takes up what an earlier run or download has left, if the disk still has it as it came. Blocks while that is read.
    pub(in crate::store) fn take_up(store: &Store, key: KeyHash) -> Option<Arc<Self>> {
        let in_hand = store.take_in_hand(key);
        let bytes = fs::read(store.files().journal(&key)).ok()?;
        let (journal, check_sum) = postcard::take_from_bytes::<Journal>(unsealed(&bytes)?).ok()?;
        let plan = Plan {
            url: Url::parse(&journal.url).ok()?,
            key: journal.key,
            class: journal.class,
            head: head_from_disk(journal.status, &journal.fields)?,
            total: journal.total,
            digest: journal.digest,
            confirmed_at: None,
        };
        let file = files::open_for_writing(&store.files().partial(&key)).ok()?;
        let len = file.metadata().ok()?.len();
        let sound = plan.key == key && journal.present.is_sound(len) && plan.total.is_none_or(|total| total == len);
        let is_as_it_came = || {
            let check_sum = postcard::from_bytes::<CheckSum>(check_sum);
            check_sum.is_ok_and(|check_sum| check_sum.is_right(&file, &journal.present))
        };
        if !sound || !check_sum.is_empty() && !is_as_it_came() {
            return None;
        }
        let made = Made::new(file, plan.total).ok()?;
        Some(Self::new(store, plan, made.into(), journal.present, in_hand))
    }

    /// Is there so much more than what has been recorded that it is worth a record?
    pub fn is_record_due(&self) -> bool {
        let last = Timestamp(self.journalled_at.load(Ordering::Relaxed));
        self.present_bytes() >= self.journalled.load(Ordering::Relaxed) + JOURNAL_EVERY
            && self.store.clock().now().since(last) >= JOURNAL_PAUSE
    }

    /// Records what is there, so that it can be taken up after a kill. Without a record it cannot be: no reason to end the download.
    /// Blocks as long as the disk takes.
    ///
    /// # Errors
    /// The received bytes could not be synced.
    pub fn record(&self) -> Result<(), Fault> {
        self.journalled_at.store(self.store.clock().now().0, Ordering::Relaxed);
        let synced = self.sync()?;
        let _ = self.write_journal(synced);
        Ok(())
    }

    /// Records what is there, to be taken up later. Blocks.
    pub fn suspend(&self) -> Result<(), Fault> {
        // Only the one that takes it up may write.
        *self.writable.lock() = Err(Fault::internal("received data after the end of the download"));
        if self.present_bytes() == 0 || self.ended.load(Ordering::Relaxed) {
            self.discard();
            return Ok(());
        }
        self.made()?;
        if !self.has_its_name() {
            return Ok(());
        }
        self.write_journal(self.sync()?)
    }

    /// Returns the ranges that are on disk for certain: bytes that arrive during the sync are for the next time.
    pub(super) fn sync(&self) -> Result<Ranges, Fault> {
        let present = self.present().clone();
        self.sync_data()?;
        Ok(present)
    }

    /// The thread that hashes and the end of the download may do so at the same time: the record of more stays.
    pub(super) fn write_journal(&self, present: Ranges) -> Result<(), Fault> {
        let bytes_present = present.bytes();
        let error = |e: io::Error| Fault::disk("writing a journal", &e);
        let check_sum = {
            let hashing = self.hashing();
            let whole = usize::try_from(present.until(0) / GROUP).unwrap_or(0).min(hashing.values.len());
            CheckSum::of(&self.made()?.file, &hashing.values[..whole], &present).map_err(error)?
        };
        let (status, fields) = head_on_disk(&self.plan.head);
        let journal = Journal {
            url: self.plan.url.to_string(),
            key: self.plan.key,
            class: self.plan.class,
            status,
            fields,
            total: self.plan.total,
            digest: self.plan.digest.clone(),
            present,
        };
        let bytes = postcard::to_allocvec(&(journal, check_sum)).map_err(|e| Fault::internal(e.to_string()))?;
        let journal = self.store.files().write_new(&sealed(&bytes)).map_err(error)?;
        // Until it has its name nobody may begin another download under it.
        let mut partials = self.store.partials();
        if !self.has_its_name() || bytes_present < self.journalled.load(Ordering::Relaxed) {
            journal.remove();
            return Ok(());
        }
        journal.replace(&self.store.files().journal(&self.plan.key)).map_err(error)?;
        self.journalled.store(bytes_present, Ordering::Relaxed);
        partials.insert(self.plan.key);
        Ok(())
    }
}
