//! The on-disk index that maps keys to entries, written in batches. A lost index is rebuilt from the entry files stored
//! next to each object.

mod database;
mod entry_bytes;
mod migration;
mod overlay;
mod pending;
mod shares;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_content::KeyHash;
use parking_lot::{Mutex, MutexGuard};
use redb::{AccessGuard, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable};
use rustix::fs::Access;
use rustix::io::Errno;

use super::ObjectId;
use super::filter::BloomFilter;
use super::object::{CacheEntry, EntryOnDisk};
pub(crate) use shares::DiskUsageCategory;

use database::{
    DatabaseWithTotals, ENTRIES_TABLE, OBJECTS_TABLE, OpenDatabase, TOTALS_TABLE, database_fault,
    open_or_replace_database, open_overlay, read_object_count_and_bytes,
};
use overlay::MemoryOverlay;
use pending::PendingChanges;

/// A change to the cache index.
#[derive(Debug, Clone)]
pub(super) enum IndexChange {
    Put(Arc<CacheEntry>),
    /// Updates only an entry's timestamps and use count, provided that its key still refers to the same object.
    Touch(Arc<CacheEntry>),
    Remove(KeyHash),
}

impl IndexChange {
    pub(super) fn key(&self) -> KeyHash {
        match self {
            Self::Put(entry) | Self::Touch(entry) => entry.key,
            Self::Remove(key) => *key,
        }
    }
}

/// The files that are no longer needed after a batch of index changes.
#[derive(Debug, Default)]
pub(super) struct UnreferencedFiles {
    /// The `.entry` files (copies of index entries) to delete, each identified by its object and key.
    pub(super) entries: Vec<(ObjectId, KeyHash)>,
    /// Objects that no key refers to any more.
    pub(super) objects: Vec<ObjectId>,
}

#[derive(Debug)]
pub(super) struct Index {
    path: PathBuf,
    clock: Clock,
    /// The open redb database. After a failed write, redb rejects all operations until it is reopened. `None` means
    /// that reopening failed too.
    db: Mutex<Option<Arc<OpenDatabase>>>,
    /// Whether `db` uses a [`MemoryOverlay`].
    is_read_only: AtomicBool,
    /// Number of times that the index file has been lost and replaced.
    replacements: AtomicU64,
    /// Serialises index commits, so that the totals in memory (`objects`, `bytes` and `category_totals`) always match
    /// the latest committed batch.
    commit_lock: Mutex<()>,
    pending: Mutex<PendingChanges>,
    /// A Bloom filter of all keys in the index, including those that have not been written to disk yet.
    filter: BloomFilter,
    /// The number of objects in the on-disk index. This count and `bytes` are updated under the `pending` lock, so that
    /// an object whose entry is being written is counted exactly once.
    objects: AtomicU64,
    bytes: AtomicU64,
    /// The disk space that the entries in the on-disk index need, apart from their objects.
    entry_bytes: AtomicU64,
    /// Bytes used by container images, Python packages, OSTree content and content requested by digest.
    category_totals: Mutex<shares::CategoryTotals>,
}

impl Index {
    pub(super) fn open(path: &Path, clock: Clock) -> Result<Self, Fault> {
        let is_disk_full =
            |error: &redb::Error| matches!(error, redb::Error::Io(e) if e.kind() == io::ErrorKind::StorageFull);
        let opened = open_or_replace_database(path, |error| !is_disk_full(error));
        let (database, is_lost) = opened.map_err(database_fault)?;
        Ok(Self { replacements: u64::from(is_lost).into(), ..Self::new(path, clock, database) }.with_saved_totals())
    }

    /// Opens the index on a read-only file system. The index is empty if its file is unusable.
    pub(super) fn open_read_only(path: &Path, has_current_format: bool, clock: Clock) -> Result<Self, Fault> {
        let file = if has_current_format { MemoryOverlay::over(path).ok() } else { None };
        let opened = open_overlay(file.unwrap_or_default()).or_else(|_| open_overlay(MemoryOverlay::default()));
        let database = opened.map_err(database_fault)?;
        Ok(Self { is_read_only: true.into(), ..Self::new(path, clock, database) }.with_saved_totals())
    }

    fn new(path: &Path, clock: Clock, (db, objects, bytes): DatabaseWithTotals) -> Self {
        Self {
            path: path.to_owned(),
            clock,
            db: Mutex::new(Some(db)),
            is_read_only: AtomicBool::new(false),
            replacements: AtomicU64::new(0),
            commit_lock: Mutex::default(),
            pending: Mutex::default(),
            filter: BloomFilter::new(objects == 0),
            objects: objects.into(),
            bytes: bytes.into(),
            entry_bytes: AtomicU64::new(0),
            category_totals: Mutex::default(),
        }
    }

    fn with_saved_totals(self) -> Self {
        self.migrate_totals();
        self.read_usage_by_category();
        self.load_entry_bytes();
        self
    }

    /// Returns whether the index was opened on a read-only file system, and has not been reopened since.
    pub(super) fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    /// Returns how many times the index file has been lost and replaced. A rebuild notes this count when it starts, to
    /// detect whether the index was lost again meanwhile.
    pub(super) fn replacement_count(&self) -> u64 {
        self.replacements.load(Ordering::Relaxed)
    }

    pub(super) fn object_count(&self) -> u64 {
        self.objects.load(Ordering::Relaxed)
    }

    /// Returns the total size of all objects in bytes, including objects whose entries have not been written to disk
    /// yet.
    pub(super) fn total_bytes(&self) -> u64 {
        let pending = self.lock_pending();
        self.bytes.load(Ordering::Relaxed) + pending.unindexed_object_bytes()
    }

    /// Makes an index change visible to lookups immediately, by holding it in memory until it is written.
    pub(super) fn add_pending_change(&self, change: &IndexChange) {
        match change {
            IndexChange::Put(entry) => {
                self.filter.add(&entry.key);
                let is_pending = self.lock_pending().references_object(&entry.object);
                // Check whether the index already has this object under another key. If so, the object's size must not
                // be counted a second time.
                let is_on_disk = !is_pending && self.references_object(&entry.object);
                self.lock_pending().put(entry.clone(), is_on_disk);
            }
            IndexChange::Remove(key) => self.lock_pending().remove(*key),
            IndexChange::Touch(_) => {}
        }
    }

    /// Returns whether the index has neither an entry nor an unwritten removal for `key`.
    pub(super) fn has_no_entry_or_pending_change(&self, key: &KeyHash) -> bool {
        let is_pending = self.lock_pending().get(key).is_some();
        !is_pending && matches!(self.look_up(key), Ok(None))
    }

    /// Returns the entries that have not been written to the on-disk index yet.
    pub(super) fn pending_entries(&self) -> Vec<Arc<CacheEntry>> {
        self.lock_pending().entries().cloned().collect()
    }

    /// Returns the keys whose removal has not been written to the on-disk index yet.
    pub(super) fn pending_removals(&self) -> Vec<KeyHash> {
        self.lock_pending().removals().copied().collect()
    }

    /// Returns whether a removal of `key` is waiting to be written to the on-disk index.
    pub(super) fn is_being_removed(&self, key: &KeyHash) -> bool {
        matches!(self.lock_pending().get(key), Some(None))
    }

    /// Returns whether an entry that is waiting to be written to the index refers to `object`.
    pub(super) fn has_pending_entry_for_object(&self, object: &ObjectId) -> bool {
        self.lock_pending().references_object(object)
    }

    /// Returns whether any entries are waiting to be written to the on-disk index.
    pub(super) fn has_pending_entries(&self) -> bool {
        self.lock_pending().entries().next().is_some()
    }

    /// Returns the number of changes that have not been written to the on-disk index yet.
    pub(super) fn pending_change_count(&self) -> usize {
        self.lock_pending().len()
    }

    /// Returns true if the Bloom filter shows that the key has no entry. Does not access the disk.
    pub(super) fn is_definitely_absent(&self, key: &KeyHash) -> bool {
        self.filter.is_definitely_absent(key)
    }

    /// Records that every index entry has been read since the store was opened. The Bloom filter then contains all
    /// keys, which enables [`Self::is_definitely_absent`].
    pub(super) fn mark_bloom_filter_complete(&self) {
        self.filter.mark_all_keys_added();
    }

    /// Returns the entry for a key. Blocks on the disk if the entry is not in redb's cache.
    pub(super) fn look_up(&self, key: &KeyHash) -> Result<Option<Arc<CacheEntry>>, Fault> {
        if let Some(pending) = self.lock_pending().get(key) {
            return Ok(pending.clone());
        }
        self.with_read_transaction(|read| {
            let entries = read.open_table(ENTRIES_TABLE)?;
            let bytes = entries.get(&key.0)?;
            Ok(bytes.map(|bytes| self.decode_entry(key, bytes.value())).transpose()?.flatten().map(Arc::new))
        })
    }

    /// Checks the index for damage, by comparing the stored object count and total size with the object table. With
    /// `check_entries`, also compares each object's reference count with the entries that refer to it. Blocks on the
    /// disk.
    pub(super) fn check_consistency(&self, check_entries: bool) -> Result<(), Fault> {
        // Compare the two tables by adding up object IDs: once per counted reference in the object table, and once per
        // entry in the entry table. The IDs are hashes, so equal sums mean that no reference is missing.
        let number = |object: &[u8; 32]| object.first_chunk().map_or(0, |half| u128::from_le_bytes(*half));
        self.with_read_transaction(|read| {
            let mut count = 0;
            let mut bytes = 0_u64;
            let mut id_sum = 0u128;
            for object in read.open_table(OBJECTS_TABLE)?.iter()? {
                let (object, existing) = object?;
                let (references, size) = existing.value();
                count += 1;
                bytes = bytes.saturating_add(size);
                id_sum = id_sum.wrapping_add(number(object.value()).wrapping_mul(references.into()));
            }
            if check_entries {
                for entry in read.open_table(ENTRIES_TABLE)?.iter()? {
                    let (key, entry) = entry?;
                    id_sum = id_sum.wrapping_sub(number(&parse_entry(&KeyHash(*key.value()), entry.value())?.object.0));
                }
            }
            if read_object_count_and_bytes(read)? == (count, bytes) && (!check_entries || id_sum == 0) {
                Ok(())
            } else {
                Err(redb::Error::Corrupted("the index's totals do not match its entries".into()))
            }
        })
    }

    /// Calls `visit` for the index entries in key order, starting at `from` and wrapping around, until `visit` returns
    /// false or all entries have been visited. Keys with unwritten changes are skipped.
    pub(super) fn walk_entries_from(
        &self,
        from: KeyHash,
        mut visit: impl FnMut(Arc<CacheEntry>) -> bool,
    ) -> Result<(), Fault> {
        self.with_read_transaction(|read| {
            let entries = read.open_table(ENTRIES_TABLE)?;
            let tail = entries.range(&from.0..)?;
            let head = entries.range(..&from.0)?;
            for item in tail.chain(head) {
                let (key, value) = item?;
                let key = KeyHash(*key.value());
                self.filter.add(&key);
                if self.lock_pending().get(&key).is_some() {
                    continue;
                }
                if let Some(entry) = self.decode_entry(&key, value.value())?
                    && !visit(Arc::new(entry))
                {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Returns up to `max_count` entries in key order, starting at `from`.
    pub(super) fn read_entries_from(&self, from: KeyHash, max_count: usize) -> Result<Vec<Arc<CacheEntry>>, Fault> {
        let mut page = Vec::with_capacity(max_count);
        self.walk_entries_from(from, |entry| {
            // Stop when the iteration wraps around from the highest key to the lowest.
            let is_before_wraparound = entry.key.0 >= from.0;
            if is_before_wraparound {
                page.push(entry);
            }
            is_before_wraparound && page.len() < max_count
        })?;
        Ok(page)
    }

    /// Calls `visit` with up to `max_count` serialised index entries in key order, starting at `from`. Returns the key
    /// at which to continue. Unwritten changes are ignored, and the entries' checksums are not verified.
    pub(super) fn visit_encoded_entries_from(
        &self,
        from: KeyHash,
        max_count: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<Option<KeyHash>, Fault> {
        self.with_read_transaction(|read| {
            let entries = read.open_table(ENTRIES_TABLE)?;
            for (i, item) in entries.range(&from.0..)?.enumerate() {
                let (key, value) = item?;
                if i == max_count {
                    return Ok(Some(KeyHash(*key.value())));
                }
                visit(value.value());
            }
            Ok(None)
        })
    }

    fn with_read_transaction<T>(
        &self,
        mut work: impl FnMut(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, Fault> {
        self.with_db(|db| work(&db.begin_read()?), || self.lock_commits())
    }

    /// Writes a batch of changes durably to the index, and returns the files that are no longer needed.
    pub(super) fn commit(&self, batch: &[IndexChange]) -> Result<UnreferencedFiles, Fault> {
        self.commit_selected(batch, Durability::Immediate, |_| true)
    }

    /// Like [`Self::commit`], but writes only the changes that `is_selected` accepts. No other batch is written between
    /// that decision and this write.
    pub(super) fn commit_selected(
        &self,
        batch: &[IndexChange],
        durability: Durability,
        is_selected: impl Fn(&IndexChange) -> bool,
    ) -> Result<UnreferencedFiles, Fault> {
        // Do not attempt a write on a read-only file system. After a failed write, redb must be reopened. Reopening is
        // impossible on such a file system, so all later lookups would fail.
        if self.is_read_only() || rustix::fs::access(&self.path, Access::WRITE_OK) == Err(Errno::ROFS) {
            return Err(Fault::from_disk_error("the index", &Errno::ROFS.into()));
        }
        let mut unreferenced = {
            let _guard = self.lock_commits();
            let selected: Vec<_> = batch.iter().filter(|change| is_selected(change)).cloned().collect();
            let committed = self.with_db(|db| self.write_batch_to_database(db, &selected, durability), || ());
            committed.inspect_err(|_| self.reopen_after_failure())?
        };
        // One change in the batch can remove an object that a later change adds again. Do not delete the files of such
        // an object.
        let put = |change: &IndexChange| if let IndexChange::Put(entry) = change { Some(entry.object) } else { None };
        let added: HashSet<ObjectId> = batch.iter().filter_map(put).collect();
        unreferenced.objects.retain(|object| !added.contains(object) || !self.references_object(object));
        // Sort the files, so that those in the same directory are deleted together.
        unreferenced.entries.sort_unstable();
        unreferenced.objects.sort_unstable();
        Ok(unreferenced)
    }

    fn lock_commits(&self) -> MutexGuard<'_, ()> {
        self.commit_lock.lock()
    }

    fn write_batch_to_database(
        &self,
        db: &Database,
        batch: &[IndexChange],
        durability: Durability,
    ) -> Result<UnreferencedFiles, redb::Error> {
        let mut unreferenced = UnreferencedFiles::default();
        let mut write = db.begin_write()?;
        write.set_quick_repair(matches!(durability, Durability::Immediate));
        write.set_durability(durability)?;
        let mut count = self.object_count();
        let mut bytes = self.bytes.load(Ordering::Relaxed);
        let mut entry_bytes = self.entry_bytes();
        let mut deltas = shares::UsageDeltasByCategory::default();
        let sums;
        // `presence_changes` lists, in order, the objects that this batch adds to the index (true) or removes from it
        // (false).
        let mut presence_changes = Vec::with_capacity(batch.len());
        {
            let mut entries = write.open_table(ENTRIES_TABLE)?;
            let mut objects = write.open_table(OBJECTS_TABLE)?;
            for change in batch {
                let key = change.key();
                let old = |value: Option<AccessGuard<'_, &[u8]>>| {
                    value.map(|value| parse_entry(&key, value.value())).transpose()
                };
                let old = match change {
                    IndexChange::Touch(entry) => {
                        let existing =
                            old(entries.get(&key.0)?)?.and_then(|existing| existing.into_entry(self.clock.now()));
                        if let Some(existing) = existing.filter(|existing| existing.object == entry.object) {
                            existing.merge_hit_stats(entry);
                            entries.insert(&key.0, &encode_entry(&existing)?[..])?;
                        }
                        continue;
                    }
                    IndexChange::Put(entry) => {
                        self.filter.add(&key);
                        let value = encode_entry(entry)?;
                        entry_bytes += entry.entry_disk_usage();
                        let old = old(entries.insert(&key.0, &value[..])?)?;
                        let references = objects.get(&entry.object.0)?.map(|v| v.value().0);
                        if references.is_none() {
                            count += 1;
                            bytes += entry.size;
                            deltas.add(entry.url.as_str(), to_i64(entry.size));
                        }
                        objects.insert(&entry.object.0, (references.unwrap_or(0) + 1, entry.size))?;
                        presence_changes.push((entry.object, true));
                        old
                    }
                    IndexChange::Remove(_) => old(entries.remove(&key.0)?)?,
                };
                let Some(old) = old else { continue };
                entry_bytes = entry_bytes.saturating_sub(old.entry_disk_usage());
                let same_object = matches!(change, IndexChange::Put(entry) if entry.object == old.object);
                if !same_object {
                    unreferenced.entries.push((old.object, key));
                }
                let references = objects.get(&old.object.0)?.map_or(0, |v| v.value().0);
                if references <= 1 {
                    objects.remove(&old.object.0)?;
                    count = count.saturating_sub(1);
                    bytes = bytes.saturating_sub(old.size);
                    deltas.add(&old.url, -to_i64(old.size));
                    unreferenced.objects.push(old.object);
                    presence_changes.push((old.object, false));
                } else {
                    objects.insert(&old.object.0, (references - 1, old.size))?;
                }
            }
            let mut totals = write.open_table(TOTALS_TABLE)?;
            totals.insert("objects", count)?;
            totals.insert("bytes", bytes)?;
            sums = deltas.write(&mut totals)?;
            totals.insert(entry_bytes::TOTAL_KEY, entry_bytes)?;
        }
        write.commit()?;
        let mut pending = self.lock_pending();
        presence_changes.iter().for_each(|(object, is_present)| pending.set_object_is_on_disk(object, *is_present));
        self.objects.store(count, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
        self.entry_bytes.store(entry_bytes, Ordering::Relaxed);
        *self.category_totals.lock() = sums;
        Ok(unreferenced)
    }

    /// Removes the changes in `batch` from the in-memory set of unwritten changes, except for keys that have since
    /// changed again.
    pub(super) fn clear_pending_changes(&self, batch: &[IndexChange]) {
        let mut pending = self.lock_pending();
        for change in batch {
            let done = match (change, pending.get(&change.key())) {
                (IndexChange::Put(entry), Some(Some(newest))) => Arc::ptr_eq(entry, newest),
                (IndexChange::Remove(_), Some(None)) => true,
                _ => false,
            };
            if done {
                pending.mark_written(&change.key());
            }
        }
    }

    /// Returns whether any key in the on-disk index refers to `object`. Returns true if the index cannot be read.
    pub(super) fn references_object(&self, object: &ObjectId) -> bool {
        !matches!(self.count_keys_of_object(object), Ok(0))
    }

    /// Returns the number of keys in the on-disk index that refer to `object`. Unwritten changes are not counted.
    pub(super) fn count_keys_of_object(&self, object: &ObjectId) -> Result<u64, Fault> {
        self.with_read_transaction(|read| {
            let objects = read.open_table(OBJECTS_TABLE)?;
            Ok(objects.get(&object.0)?.map_or(0, |v| v.value().0.into()))
        })
    }

    /// Decodes a serialised index entry. Returns `None` if this version of imirror cannot parse its URL or headers.
    fn decode_entry(&self, key: &KeyHash, bytes: &[u8]) -> Result<Option<CacheEntry>, redb::Error> {
        Ok(parse_entry(key, bytes)?.into_entry(self.clock.now()))
    }

    fn lock_pending(&self) -> MutexGuard<'_, PendingChanges> {
        self.pending.lock()
    }
}

fn to_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

fn encode_entry(entry: &CacheEntry) -> Result<Vec<u8>, redb::Error> {
    EntryOnDisk::from(entry).encode().map_err(redb::Error::Io)
}

/// Parses a serialised index entry and verifies the checksum that follows it, if there is one.
fn parse_entry(key: &KeyHash, bytes: &[u8]) -> Result<EntryOnDisk, redb::Error> {
    let parsed = EntryOnDisk::decode(bytes).or_else(|| EntryOnDisk::decode_without_checksum(bytes));
    let parsed = parsed.filter(|entry| entry.key == *key);
    parsed.ok_or_else(|| redb::Error::Corrupted("an index entry cannot be parsed or has a wrong checksum".into()))
}
