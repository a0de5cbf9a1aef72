//! The index: key → entry, on disk, written by one thread in batches. It can be lost: beside each object lie copies of
//! its entries, from which it is rebuilt.

mod database;
mod pending;
mod shares;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use redb::{AccessGuard, Database, ReadTransaction, ReadableDatabase, ReadableTable};
use rustix::fs::Access;
use rustix::io::Errno;

use super::ObjectId;
use super::files::{sealed, unsealed};
use super::filter::Filter;
use super::object::{Entry, EntryOnDisk};
use crate::content::KeyHash;
use crate::fault::Fault;
use crate::os::clock::Clock;
pub use shares::Share;

use database::{ENTRIES, OBJECTS, Open, TOTALS, fault, open_or_replace, totals};
use pending::Pending;

/// A change of the index.
#[derive(Debug, Clone)]
pub(super) enum Change {
    Put(Arc<Entry>),
    /// Only the times and the number of uses, if the key still names the same object.
    Touch(Arc<Entry>),
    Remove(KeyHash),
}

impl Change {
    fn key(&self) -> KeyHash {
        match self {
            Self::Put(entry) | Self::Touch(entry) => entry.key,
            Self::Remove(key) => *key,
        }
    }
}

/// The files that a batch of changes has made superfluous.
#[derive(Debug, Default)]
pub(super) struct Superfluous {
    /// Copies of entries: object and key.
    pub(super) entries: Vec<(ObjectId, KeyHash)>,
    /// Objects that no key names any more.
    pub(super) objects: Vec<ObjectId>,
}

#[derive(Debug)]
pub(super) struct Index {
    path: PathBuf,
    clock: Clock,
    /// redb refuses everything after a failed write, until it is opened anew: `None` when that failed, too.
    db: Mutex<Option<Arc<Open>>>,
    /// How often an empty file has taken the place of a damaged one.
    losses: AtomicU64,
    /// One batch at a time: the sums below belong to the last one.
    committing: Mutex<()>,
    pending: Mutex<Pending>,
    /// Of the keys on disk and the pending ones.
    filter: Filter,
    /// These change while `pending` is held, so that what is being written is counted once.
    objects: AtomicU64,
    bytes: AtomicU64,
    /// Bytes on disk of what is no distribution's.
    shares: Mutex<shares::Sums>,
}

impl Index {
    pub(super) fn open(path: &Path, clock: Clock) -> Result<Self, Fault> {
        let lacks_room =
            |error: &redb::Error| matches!(error, redb::Error::Io(e) if e.kind() == io::ErrorKind::StorageFull);
        let opened = open_or_replace(path, |error| !lacks_room(error));
        let ((db, objects, bytes), is_lost) = opened.map_err(fault)?;
        let index = Self {
            path: path.to_owned(),
            clock,
            db: Mutex::new(Some(db)),
            losses: u64::from(is_lost).into(),
            committing: Mutex::default(),
            pending: Mutex::default(),
            filter: Filter::new(objects == 0),
            objects: objects.into(),
            bytes: bytes.into(),
            shares: Mutex::default(),
        };
        index.read_shares();
        Ok(index)
    }

    /// How often it has lost all that was in it: whoever fills it remembers for which time that was.
    pub(super) fn losses(&self) -> u64 {
        self.losses.load(Ordering::Relaxed)
    }

    pub(super) fn objects(&self) -> u64 {
        self.objects.load(Ordering::Relaxed)
    }

    /// Bytes of all objects, also of those that are not on disk yet.
    pub(super) fn bytes(&self) -> u64 {
        let pending = self.pending();
        self.bytes.load(Ordering::Relaxed) + pending.new_bytes()
    }

    /// Makes a change visible to look-ups at once.
    pub(super) fn announce(&self, change: &Change) {
        match change {
            Change::Put(entry) => {
                self.filter.add(&entry.key);
                let is_waiting = self.pending().names(&entry.object);
                // A further name of what is on disk is no further object.
                let is_on_disk = !is_waiting && self.names(&entry.object);
                self.pending().put(entry.clone(), is_on_disk);
            }
            Change::Remove(key) => self.pending().remove(*key),
            Change::Touch(_) => {}
        }
    }

    /// Is this still what look-ups see before it is written?
    pub(super) fn is_announced(&self, entry: &Arc<Entry>) -> bool {
        matches!(self.pending().get(&entry.key), Some(Some(known)) if Arc::ptr_eq(known, entry))
    }

    /// Nothing is known of the key, not even that it was removed a moment ago.
    pub(super) fn is_unknown(&self, key: &KeyHash) -> bool {
        let is_pending = self.pending().get(key).is_some();
        !is_pending && matches!(self.look_up(key), Ok(None))
    }

    /// The entries that are not on disk yet.
    pub(super) fn pending_entries(&self) -> Vec<Arc<Entry>> {
        self.pending().entries().cloned().collect()
    }

    /// The keys whose removal is not on disk yet.
    pub(super) fn pending_removals(&self) -> Vec<KeyHash> {
        self.pending().removals().copied().collect()
    }

    /// Is the removal of this key not on disk yet?
    pub(super) fn is_being_removed(&self, key: &KeyHash) -> bool {
        matches!(self.pending().get(key), Some(None))
    }

    /// Does an entry that is not on disk yet name this object?
    pub(super) fn is_awaited(&self, object: &ObjectId) -> bool {
        self.pending().names(object)
    }

    /// Are there entries that are not on disk yet?
    pub(super) fn awaits_entries(&self) -> bool {
        self.pending().entries().next().is_some()
    }

    /// Number of changes that are not on disk yet.
    pub(super) fn pending_len(&self) -> usize {
        self.pending().len()
    }

    /// Is it known, without looking on the disk, that there is no entry of this key?
    pub(super) fn lacks(&self, key: &KeyHash) -> bool {
        self.filter.lacks(key)
    }

    /// All entries have been read since the start: [`Self::lacks`] knows them from now on.
    pub(super) fn has_been_read(&self) {
        self.filter.complete();
    }

    /// The entry of a key. Blocks on the disk when it is not in redb's cache.
    pub(super) fn look_up(&self, key: &KeyHash) -> Result<Option<Arc<Entry>>, Fault> {
        if let Some(pending) = self.pending().get(key) {
            return Ok(pending.clone());
        }
        self.read(|read| {
            let bytes = read.open_table(ENTRIES)?.get(&key.0)?;
            Ok(bytes.map(|bytes| self.decode(key, bytes.value())).transpose()?.flatten().map(Arc::new))
        })
    }

    /// Reads what the sums are made of, so that damage is found before it counts; with `all` also the entries, which have to name each object as
    /// often as it says. Blocks on the disk.
    pub(super) fn check(&self, all: bool) -> Result<(), Fault> {
        // Names are hashes: where all names of all objects add up to the same on both sides, none is missing.
        let number = |object: &[u8; 32]| object.first_chunk().map_or(0, |half| u128::from_le_bytes(*half));
        self.read(|read| {
            let (mut count, mut bytes, mut names) = (0, 0_u64, 0u128);
            for object in read.open_table(OBJECTS)?.iter()? {
                let (object, known) = object?;
                let (named, size) = known.value();
                (count, bytes) = (count + 1, bytes.saturating_add(size));
                names = names.wrapping_add(number(object.value()).wrapping_mul(named.into()));
            }
            if all {
                for entry in read.open_table(ENTRIES)?.iter()? {
                    let (key, entry) = entry?;
                    names = names.wrapping_sub(number(&parse(&KeyHash(*key.value()), entry.value())?.object.0));
                }
            }
            match totals(read)? == (count, bytes) && (!all || names == 0) {
                true => Ok(()),
                false => Err(redb::Error::Corrupted("its totals are incorrect".into())),
            }
        })
    }

    /// Calls `each` for entries in the order of their hashes from `from` on, and from the beginning after the last one,
    /// until it says stop or all have been seen.
    pub(super) fn walk(&self, from: KeyHash, mut each: impl FnMut(Arc<Entry>) -> bool) -> Result<(), Fault> {
        self.read(|read| {
            let entries = read.open_table(ENTRIES)?;
            let tail = entries.range::<&[u8; 16]>(&from.0..)?;
            let head = entries.range::<&[u8; 16]>(..&from.0)?;
            for item in tail.chain(head) {
                let (key, value) = item?;
                let key = KeyHash(*key.value());
                self.filter.add(&key);
                if self.pending().get(&key).is_some() {
                    continue;
                }
                if let Some(entry) = self.decode(&key, value.value())?
                    && !each(Arc::new(entry))
                {
                    break;
                }
            }
            Ok(())
        })
    }

    /// The first entries in the order of their hashes from `from` on, at most so many.
    pub(super) fn page(&self, from: KeyHash, most: usize) -> Result<Vec<Arc<Entry>>, Fault> {
        let mut page = Vec::with_capacity(most);
        self.walk(from, |entry| {
            // Past the last one it would begin again.
            let is_ahead = entry.key.0 >= from.0;
            if is_ahead {
                page.push(entry);
            }
            is_ahead && page.len() < most
        })?;
        Ok(page)
    }

    fn read<T>(&self, mut work: impl FnMut(&ReadTransaction) -> Result<T, redb::Error>) -> Result<T, Fault> {
        self.with_db(|db| work(&db.begin_read()?), || self.committing())
    }

    /// Writes a batch, durably, and says what nobody needs any more.
    pub(super) fn commit(&self, batch: &[Change]) -> Result<Superfluous, Fault> {
        // After a write that fails redb wants to be opened anew, which it cannot be where nothing can be written: then nothing would be found.
        rustix::fs::access(&self.path, Access::WRITE_OK)
            .or_else(|error| if error == Errno::ROFS { Err(error) } else { Ok(()) })
            .map_err(|error| Fault::disk("the index", &error.into()))?;
        let mut superfluous = {
            let _one_at_a_time = self.committing();
            let committed = self.with_db(|db| self.commit_to(db, batch), || ());
            committed.inspect_err(|_| self.open_anew())?
        };
        // An object that a later change of the same batch has brought back is needed.
        let put = |change: &Change| if let Change::Put(entry) = change { Some(entry.object) } else { None };
        let again: HashSet<ObjectId> = batch.iter().filter_map(put).collect();
        superfluous.objects.retain(|object| !again.contains(object) || !self.names(object));
        // Files are deleted folder by folder.
        superfluous.entries.sort_unstable();
        superfluous.objects.sort_unstable();
        Ok(superfluous)
    }

    fn committing(&self) -> MutexGuard<'_, ()> {
        self.committing.lock()
    }

    fn commit_to(&self, db: &Database, batch: &[Change]) -> Result<Superfluous, redb::Error> {
        let mut superfluous = Superfluous::default();
        let mut write = db.begin_write()?;
        write.set_quick_repair(true);
        let (mut count, mut bytes) = (self.objects(), self.bytes.load(Ordering::Relaxed));
        let mut shares = shares::Changed::default();
        let sums;
        // Objects that come and go, in that order.
        let mut moved = Vec::with_capacity(batch.len());
        {
            let mut entries = write.open_table(ENTRIES)?;
            let mut objects = write.open_table(OBJECTS)?;
            for change in batch {
                let key = change.key();
                let old =
                    |value: Option<AccessGuard<'_, &[u8]>>| value.map(|value| parse(&key, value.value())).transpose();
                let old = match change {
                    Change::Touch(entry) => {
                        let known = old(entries.get(&key.0)?)?.and_then(|known| known.into_entry(self.clock.now()));
                        if let Some(known) = known.filter(|known| known.object == entry.object) {
                            known.touched_as(entry);
                            entries.insert(&key.0, &encode(&known)?[..])?;
                        }
                        continue;
                    }
                    Change::Put(entry) => {
                        self.filter.add(&key);
                        let value = encode(entry)?;
                        let old = old(entries.insert(&key.0, &value[..])?)?;
                        let named = objects.get(&entry.object.0)?.map(|v| v.value().0);
                        if named.is_none() {
                            (count, bytes) = (count + 1, bytes + entry.size);
                            shares.add(entry.url.as_str(), signed(entry.size));
                        }
                        objects.insert(&entry.object.0, (named.unwrap_or(0) + 1, entry.size))?;
                        moved.push((entry.object, true));
                        old
                    }
                    Change::Remove(_) => old(entries.remove(&key.0)?)?,
                };
                let Some(old) = old else { continue };
                let same_object = matches!(change, Change::Put(entry) if entry.object == old.object);
                if !same_object {
                    superfluous.entries.push((old.object, key));
                }
                let named = objects.get(&old.object.0)?.map_or(0, |v| v.value().0);
                if named <= 1 {
                    objects.remove(&old.object.0)?;
                    (count, bytes) = (count.saturating_sub(1), bytes.saturating_sub(old.size));
                    shares.add(&old.url, -signed(old.size));
                    superfluous.objects.push(old.object);
                    moved.push((old.object, false));
                } else {
                    objects.insert(&old.object.0, (named - 1, old.size))?;
                }
            }
            let mut totals = write.open_table(TOTALS)?;
            totals.insert("objects", count)?;
            totals.insert("bytes", bytes)?;
            sums = shares.write(&mut totals)?;
        }
        write.commit()?;
        let mut pending = self.pending();
        moved.iter().for_each(|(object, has_come)| pending.is_on_disk(object, *has_come));
        self.objects.store(count, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
        *self.shares.lock() = sums;
        Ok(superfluous)
    }

    /// Drops the batch's changes from the pending ones, unless newer ones have come meanwhile.
    pub(super) fn forget_pending(&self, batch: &[Change]) {
        let mut pending = self.pending();
        for change in batch {
            let done = match (change, pending.get(&change.key())) {
                (Change::Put(entry), Some(Some(newest))) => Arc::ptr_eq(entry, newest),
                (Change::Remove(_), Some(None)) => true,
                _ => false,
            };
            if done {
                pending.forget(&change.key());
            }
        }
    }

    /// Does any key on disk name it? Where that cannot be read one may.
    pub(super) fn names(&self, object: &ObjectId) -> bool {
        !matches!(self.key_count(object), Ok(0))
    }

    /// Returns the number of keys on disk that refer to `object`. Pending changes are not counted.
    pub(super) fn key_count(&self, object: &ObjectId) -> Result<u64, Fault> {
        self.read(|read| {
            let objects = read.open_table(OBJECTS)?;
            Ok(objects.get(&object.0)?.map_or(0, |v| v.value().0.into()))
        })
    }

    /// Nothing where this program cannot use it.
    fn decode(&self, key: &KeyHash, bytes: &[u8]) -> Result<Option<Entry>, redb::Error> {
        Ok(parse(key, bytes)?.into_entry(self.clock.now()))
    }

    fn pending(&self) -> MutexGuard<'_, Pending> {
        self.pending.lock()
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

fn encode(entry: &Entry) -> Result<Vec<u8>, redb::Error> {
    let entry = postcard::to_allocvec(&EntryOnDisk::from(entry));
    entry.map(|entry| sealed(&entry)).map_err(|e| redb::Error::Io(io::Error::other(e)))
}

/// An entry with its check sum. Earlier versions wrote none, and do not look at what stands behind an entry.
fn parse(key: &KeyHash, bytes: &[u8]) -> Result<EntryOnDisk, redb::Error> {
    let parsed = postcard::take_from_bytes::<EntryOnDisk>(bytes).ok();
    let is_right =
        |(entry, rest): &(EntryOnDisk, &[u8])| entry.key == *key && (rest.is_empty() || unsealed(bytes).is_some());
    let parsed = parsed.filter(is_right).map(|(entry, _)| entry);
    parsed.ok_or_else(|| redb::Error::Corrupted("an entry is invalid".into()))
}
