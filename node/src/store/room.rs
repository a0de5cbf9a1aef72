//! Makes room: keeps the limit and the free reserve of the file system, evicts the least valuable objects, and reports trouble with the disk
//! once.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::MutexGuard;

use super::eviction::{self, Candidate, Copies, Room, Tier};
use super::files::Files;
use super::index::{Change, Superfluous};
use super::{Entry, Growing, Inner, ObjectId, Plan, Store};
use crate::config::CacheSize;
use crate::content::KeyHash;
use crate::fault::{Cause, Fault, Whose};
use crate::os::{disk, entropy};

/// Entries looked at to find those that go.
const SAMPLE: usize = 64;

/// Large ones that are looked at beside them.
const LARGE_SAMPLE: usize = 16;

/// Samples that are drawn to find something that is not the only copy in the site.
const SAMPLES_MAX: usize = 4;

/// Most objects that are evicted in one step, with one write of the index. Other downloads wait for that step.
const EVICTED_MAX: usize = 128;

/// Steps for which a download waits.
const STEPS_AT_ONCE: usize = 2;

/// Bytes to evict when a write fails for want of room although the file system reports free space.
const GIVEN_AT_ONCE: u64 = 8 * 1024 * 1024;

/// Downloads claim their room one after the other, each in less than this; an eviction may take longer.
const CLAIM_MAX: Duration = Duration::from_millis(1);

/// The thread that evicts in the background, until the store is closed.
pub(super) fn run(store: &Weak<Inner>, calls: &Receiver<()>) {
    while calls.recv().is_ok() {
        let Some(store) = store.upgrade().map(Store) else { return };
        store.evict_surplus();
    }
}

impl Store {
    /// Would [`Self::begin`] begin a download of this length at once, without waiting for the disk?
    pub fn is_ready_for(&self, bytes: u64) -> bool {
        let is_free = self.0.evicting.try_lock_for(CLAIM_MAX).is_some();
        let is_well = is_free && self.degraded().is_none() && self.is_in_place();
        is_well && self.room().is_ok_and(|room| room.surplus(bytes) == 0)
    }

    /// Begins a download. Blocks. Makes room first; `TooLarge` or `DiskFull` when there is none.
    pub fn begin(&self, plan: Plan) -> Result<Arc<Growing>, Fault> {
        let begin = || {
            self.return_to_place()?;
            let growing = self.claim(plan)?;
            growing.try_disk().map(|()| growing)
        };
        let began = begin();
        self.note(began.as_ref().err());
        began
    }

    /// Begins a download that [`Self::begin`] has refused, for readers who get its content elsewhere. Nothing of it is stored.
    pub fn begin_refused(&self, plan: Plan, why: Fault) -> Arc<Growing> {
        Growing::refused(self, plan, why)
    }

    /// Makes room for a download, and counts it as used.
    fn claim(&self, plan: Plan) -> Result<Arc<Growing>, Fault> {
        let _one_at_a_time = self.evicting();
        let least = plan.total.or_else(|| self.0.misfits.get(&plan.key)).unwrap_or(0);
        self.make_room(least, Tier::LAST).map(|()| Growing::begin(self, plan))
    }

    /// Makes room for an object that a peer has too, without evicting anything that only this node has. Returns whether there is room. Blocks.
    pub fn has_room_for_duplicate(&self, key: &KeyHash, bytes: u64) -> bool {
        let is_duplicate = self.0.watcher.get().is_some_and(|watcher| watcher.copies(key) != Copies::Sole);
        let _one_at_a_time = self.evicting();
        !is_duplicate || self.make_room(bytes, Tier::Kept(Copies::Duplicate)).is_ok()
    }

    pub(super) fn limit_bytes(&self) -> u64 {
        let limit = match self.0.size {
            CacheSize::Bytes(bytes) => bytes,
            CacheSize::Percent(percent) => {
                disk::space(self.0.files.root()).map_or(0, |space| space.total / 100 * u64::from(percent))
            }
        };
        limit.min(self.0.size_max)
    }

    /// So many bytes that others have under the store's folder count as used.
    pub fn set_aside(&self, bytes: u64) {
        self.0.aside_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that can go when room is needed: objects and remains of downloads.
    pub(super) fn movable_bytes(&self) -> u64 {
        self.0.index.bytes() + self.partials().left_bytes()
    }

    /// Returns the bytes of other things.
    pub(super) fn unmovable_bytes(&self) -> u64 {
        self.0.growing_bytes.load(Ordering::Relaxed) + self.0.aside_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn grow(&self, by: u64) {
        self.0.growing_bytes.fetch_add(by, Ordering::Relaxed);
    }

    pub(super) fn shrink(&self, by: u64) {
        self.0.growing_bytes.fetch_sub(by, Ordering::Relaxed);
    }

    /// The content of this key, of unknown length, needs so much room at least.
    pub(super) fn remember_misfit(&self, key: KeyHash, least: u64) {
        self.0.misfits.insert(key, least);
    }

    /// Room for so many bytes more of a download whose length was not known. Blocks.
    pub(super) fn more_room(&self, bytes: u64) -> Result<(), Fault> {
        let _one_at_a_time = self.evicting();
        let made = self.make_room(bytes, Tier::LAST);
        self.note(made.as_ref().err());
        made.map(|()| self.grow(bytes))
    }

    /// Notes whether the last write succeeded. Logs only when trouble begins or ends.
    pub(super) fn note(&self, fault: Option<&Fault>) {
        if fault.is_some_and(|fault| fault.whose != Whose::Disk) {
            return;
        }
        let reason = fault.map(ToString::to_string);
        let before = std::mem::replace(&mut *self.degraded(), reason.clone());
        match (before, reason) {
            (None, Some(reason)) => tracing::error!(
                "new files are served without being cached: {reason}. Free disk space or repair {}",
                self.0.files.root().display()
            ),
            (Some(_), None) => tracing::info!("new files are being cached again"),
            _ => {}
        }
    }

    /// Was the trouble with the disk mended meanwhile?
    pub(super) fn try_again(&self) {
        if self.degraded().is_none() {
            return;
        }
        // Also where only some of the folders are missing.
        let written = self.return_to_place().and_then(|()| Files::create(self.0.files.root()).map(drop));
        let _one_at_a_time = self.evicting();
        self.note(written.and_then(|()| self.make_room(0, Tier::LAST)).err().as_ref());
    }

    pub(super) fn room(&self) -> Result<Room, Fault> {
        Ok(Room {
            stored: self.movable_bytes(),
            unmovable: self.unmovable_bytes(),
            limit: self.limit_bytes(),
            space: disk::space(self.0.files.root()).map_err(|e| Fault::disk("the file system", &e))?,
        })
    }

    /// Evicts until `incoming` more bytes fit into the limit and the reserve of the file system stays free; nothing of a later tier than
    /// `last` goes. Nothing goes for what would not fit anyway.
    ///
    /// A download waits for this, so it evicts only what the download needs, and not for long. The background thread does the rest, for example
    /// after the limit was lowered.
    pub(super) fn make_room(&self, incoming: u64, last: Tier) -> Result<(), Fault> {
        let before = self.room()?;
        let (mut room, mut evicted) = (before, 0);
        for step in 0..10_000 {
            let surplus = room.surplus(incoming);
            if surplus == 0 {
                return Ok(());
            }
            if surplus > room.stored {
                return Err(Fault::new(match room.most_on_disk() {
                    0 => {
                        let (free, reserve) = (room.space.free >> 20, room.space.reserve() >> 20);
                        let detail = format!("{free} MiB are free, and {reserve} MiB are reserved for other programs");
                        Cause::DiskFull { detail: detail.into() }
                    }
                    _ => Cause::TooLarge { limit: room.most() },
                }));
            }
            let needed = surplus.saturating_sub(before.surplus(0));
            if needed == 0 || last == Tier::LAST && step == STEPS_AT_ONCE {
                self.evict_behind();
                return Ok(());
            }
            let mut freed = self.evict(needed, last)?;
            if freed == 0 {
                // Objects that are not on disk yet cannot be chosen.
                self.settle();
                freed = self.evict(needed, last)?;
            }
            if freed == 0 {
                let detail = format!("{needed} more bytes are needed, but nothing more can be evicted");
                return Err(Fault::new(Cause::DiskFull { detail: detail.into() }));
            }
            tracing::debug!(freed, incoming, ?room, "freed disk space");
            evicted += freed;
            room = self.room()?.reckoned(&before, evicted);
        }
        Ok(())
    }

    /// Has the thread behind look whether anything is too much.
    pub(super) fn evict_behind(&self) {
        if let Some(evictor) = &*self.0.evictor.lock() {
            // Full: it has been told already.
            let _ = evictor.queue.try_send(());
        }
    }

    /// Wakes the eviction thread if the cache exceeds its size. That thread gives up while the remaining objects are in
    /// use or not yet in the index, so the writer thread repeats this check after each batch, and once a minute.
    pub(super) fn enforce_limit(&self) {
        if self.movable_bytes() + self.unmovable_bytes() > self.limit_bytes() {
            self.evict_behind();
        }
    }

    /// Evicts in steps until nothing is too much, or nothing can be done about it.
    fn evict_surplus(&self) {
        while self.0.evictor.lock().is_some() {
            let _one_at_a_time = self.evicting();
            let Ok(room) = self.room() else { return };
            let surplus = room.surplus(0);
            let is_possible = surplus > 0 && surplus <= room.stored;
            if !is_possible || !self.evict(surplus, Tier::LAST).is_ok_and(|freed| freed > 0) {
                return;
            }
        }
    }

    /// Writes something for a download. The file system may refuse it although it reports free space: no inodes may be left, or the user may have
    /// a quota. Then this evicts some objects and tries once more.
    pub(super) fn with_room<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let written = write();
        let is_full = |error: &io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if !written.as_ref().is_err_and(is_full) {
            return written;
        }
        let gave_way = {
            let _one_at_a_time = self.evicting();
            self.evict(GIVEN_AT_ONCE, Tier::LAST).is_ok_and(|freed| freed > 0)
        };
        if gave_way { write() } else { written }
    }

    /// Deletes leftovers; where there are none, evicts the least worthy of random samples until `needed` bytes have gone or there are as
    /// many as are written at once. Returns how many bytes went.
    fn evict(&self, needed: u64, last: Tier) -> Result<u64, Fault> {
        let left = self.drop_leftovers(needed);
        if left > 0 {
            return Ok(left);
        }
        let (mut batch, mut copies) = (Vec::new(), Vec::new());
        let (mut freed, mut evicted) = (0, 0);
        while freed < needed && batch.len() < EVICTED_MAX {
            let going = match self.least_worthy(needed - freed, last) {
                Ok(going) => going,
                Err(fault) if batch.is_empty() => return Err(fault),
                Err(_) => break,
            };
            if going.is_empty() {
                break;
            }
            freed += going.iter().map(|entry| entry.size.max(1)).sum::<u64>();
            evicted += going.len() as u64;
            for entry in going {
                let keys = [Some(entry.key), self.digest_key_evicted_with(&entry)];
                let _order = self.order();
                for key in keys.into_iter().flatten() {
                    copies.push((entry.object, key));
                    // Look-ups do not see it any more, and neither does the next sample.
                    let removal = Change::Remove(key);
                    self.reveal(&removal);
                    self.0.hot.remove(&key);
                    batch.push(removal);
                }
            }
        }
        if batch.is_empty() {
            return Ok(0);
        }
        match self.0.commit(&batch) {
            Err(Fault { cause: Cause::DiskFull { .. }, .. }) => self.evict_from_full_disk(&batch, copies)?,
            // Files that could not be removed are there again.
            committed => committed.inspect_err(|_| self.0.index.forget_pending(&batch))?,
        }
        self.0.evictions.fetch_add(evicted, Ordering::Relaxed);
        Ok(freed)
    }

    /// The index needs free space even to remove an entry. Without any, the files are deleted first: an entry without its object is a miss, also
    /// after a crash.
    fn evict_from_full_disk(&self, batch: &[Change], copies: Vec<(ObjectId, KeyHash)>) -> Result<(), Fault> {
        let going: HashSet<_> = copies.iter().map(|(object, _)| *object).collect();
        self.0.delete(&Superfluous { entries: copies, objects: Vec::new() });
        // An object with another name has a copy of that entry beside it, and stays.
        let deleted = self.0.files.remove_orphans(|| self.naming(), |object| !going.contains(object));
        deleted.map_err(|e| Fault::disk("evicting objects", &e)).and_then(|()| self.0.commit(batch)).inspect_err(|_| {
            // They are gone all the same: the writer tells the index as soon as it can.
            let order = self.order();
            batch.iter().for_each(|change| self.change(&order, change.clone()));
        })
    }

    /// The first that should go, as far as random samples show: as many as it takes for `needed` bytes, all of one tier and none of a
    /// later one than `last`, and of a sample only the worse half of that tier.
    fn least_worthy(&self, needed: u64, last: Tier) -> Result<Vec<Arc<Entry>>, Fault> {
        let watcher = self.0.watcher.get();
        let samples = if watcher.is_none_or(|watcher| watcher.is_alone()) { 1 } else { SAMPLES_MAX };
        let mut found = Vec::new();
        for _ in 0..samples {
            let (tier, least) = self.least_of_sample(last)?;
            if found.is_empty() || tier < Tier::LAST {
                found = least;
            }
            if tier < Tier::LAST {
                break;
            }
        }
        let mut bytes = 0;
        found.retain(|entry| {
            let is_wanted = bytes < needed;
            bytes += entry.size.max(1);
            is_wanted
        });
        Ok(found)
    }

    /// The first tier of a random sample, and the worse half of it.
    fn least_of_sample(&self, last: Tier) -> Result<(Tier, Vec<Arc<Entry>>), Fault> {
        let (now, watcher) = (self.0.clock.now(), self.0.watcher.get());
        let may_go = |entry: &Arc<Entry>| {
            let in_use = self.0.hot.peek(&entry.key).is_some_and(|hot| hot.is_in_use());
            // Eviction writes to the index directly and would overtake an entry that is waiting for the writer thread.
            // The writer would then restore that entry after its space had been given to another download.
            let is_unwritten = self.0.index.is_awaited(&entry.object);
            !(in_use || is_unwritten || self.is_kept_by_url(entry))
        };
        let from = KeyHash(entropy::random_bytes());
        let large = self.0.large.draw(from, LARGE_SAMPLE);
        let large = large.iter().filter_map(|key| self.0.index.look_up(key).ok()?).filter(&may_go);
        let mut sample: Vec<_> = large.collect();
        let drawn = sample.len();
        self.0.index.walk(from, |entry| {
            if may_go(&entry) && sample[..drawn].iter().all(|large| large.key != entry.key) {
                sample.push(entry);
            }
            sample.len() < drawn + SAMPLE
        })?;
        let candidate = |entry: Arc<Entry>| {
            let candidate = Candidate {
                class: entry.class,
                size: entry.size,
                uses: entry.uses(),
                stored_at: entry.stored_at,
                used_at: entry.used_at(),
                copies: watcher.map_or(Copies::Sole, |watcher| watcher.copies(&entry.key)),
                is_superseded: watcher.is_some_and(|watcher| watcher.is_superseded(&entry)),
            };
            (candidate, entry)
        };
        Ok(eviction::least(sample.into_iter().map(candidate), last, now))
    }

    pub(super) fn evicting(&self) -> MutexGuard<'_, ()> {
        self.0.evicting.lock()
    }

    /// Returns whether a disk problem currently keeps the store from taking new content.
    pub fn is_degraded(&self) -> bool {
        self.degraded().is_some()
    }

    pub(super) fn degraded(&self) -> MutexGuard<'_, Option<String>> {
        self.0.degraded.lock()
    }
}
