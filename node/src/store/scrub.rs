//! Verifies every object once a month, to find damage while upstream still has the file.
//!
//! Keys are hashes and therefore evenly distributed. An object's position in the key space determines when in the month
//! it is due. This spreads the work evenly, and only the two numbers in a [`ScrubProgress`] must survive a restart.

use std::sync::Weak;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::files::{verify_checksum, with_checksum};
use super::{Blob, Entry, Store, StoreInner};
use crate::content::KeyHash;
use crate::os::clock::Timestamp;
use crate::os::tasks;

/// Duration of one pass over all objects.
const SCRUB_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum read rate in bytes per second. It matters when many objects are overdue, such as after downtime.
const RATE_MAX: u64 = 4 * 1024 * 1024;

/// Interval at which progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Delay before scrubbing begins, so that it does not compete with startup for the disk.
const START_DELAY: Duration = Duration::from_secs(60);

/// Maximum sleep time, because a newly stored object can be due earlier than the one being waited for.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// The progress of one pass over all objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ScrubProgress {
    started: Timestamp,
    /// The next key to verify, as a number, or `None` if the pass is complete.
    next: Option<u128>,
}

impl ScrubProgress {
    fn new(now: Timestamp) -> Self {
        Self { started: now, next: Some(0) }
    }

    /// Returns the time at which this key is due.
    fn due_at(&self, key: u128) -> Timestamp {
        // The top 16 bits of the key select one of 65,536 time slots.
        let part = u32::try_from(key >> 112).unwrap_or(u32::MAX);
        self.started + SCRUB_PERIOD / 65_536 * part
    }

    /// Returns the progress of the pass in effect at `now`. A new pass starts once this one is complete and its month
    /// has passed.
    fn at(self, now: Timestamp) -> Self {
        let over = self.next.is_none() && now.since(self.started) >= SCRUB_PERIOD;
        // A start time in the future means that the clock is or was wrong, so start again.
        if over || self.started > now { Self::new(now) } else { self }
    }
}

/// Runs the scrub thread until the store is closed or dropped.
pub(super) fn run_scrubber(store: &Weak<StoreInner>, stop: &Receiver<()>) {
    tasks::lowest_priority();
    let mut wait = START_DELAY;
    let mut round = None;
    let mut saved_at = Timestamp::default();
    loop {
        let stopped = !matches!(stop.recv_timeout(wait.min(DELAY_MAX)), Err(RecvTimeoutError::Timeout));
        let Some(store) = store.upgrade().map(Store) else { return };
        let now = store.0.clock.now();
        let current = round.get_or_insert_with(|| store.load_scrub_progress());
        if !stopped {
            wait = store.scrub(current, |nap| !matches!(stop.recv_timeout(nap), Err(RecvTimeoutError::Timeout)));
        }
        if stopped || now.since(saved_at) >= SAVE_INTERVAL {
            saved_at = now;
            store.save_scrub_progress(current);
        }
        if stopped {
            return;
        }
    }
}

impl Store {
    fn load_scrub_progress(&self) -> ScrubProgress {
        let saved = std::fs::read(self.0.files.path("scrub")).ok();
        let round = saved.and_then(|bytes| postcard::from_bytes(verify_checksum(&bytes)?).ok());
        round.unwrap_or_else(|| ScrubProgress::new(self.0.clock.now()))
    }

    fn save_scrub_progress(&self, round: &ScrubProgress) {
        // Errors are ignored, because lost progress only causes objects to be verified again.
        if let Ok(bytes) = postcard::to_allocvec(round) {
            let _ = self.0.files.write_atomically(&self.0.files.path("scrub"), &with_checksum(&bytes));
        }
    }

    /// Verifies the next object if it is due, and returns how long to wait before the next call. `nap` sleeps and
    /// returns true if scrubbing should stop.
    fn scrub(&self, round: &mut ScrubProgress, mut nap: impl FnMut(Duration) -> bool) -> Duration {
        let now = self.0.clock.now();
        if *round != round.at(now) {
            *round = round.at(now);
            self.check_index(true);
        }
        let Some(from) = round.next else { return (round.started + SCRUB_PERIOD).since(now) };
        let mut found = None;
        let walked = self.0.index.walk(KeyHash(from.to_be_bytes()), |entry| {
            found = Some(entry);
            false
        });
        let key = |entry: &Entry| u128::from_be_bytes(entry.key.0);
        let Some(entry) = found.filter(|entry| key(entry) >= from) else {
            // No key is left, so the pass is complete, unless the index could not be read.
            round.next = round.next.filter(|_| walked.is_err());
            return DELAY_MAX;
        };
        let wait = round.due_at(key(&entry)).since(now);
        if !wait.is_zero() {
            return wait;
        }
        let read = Blob::open(&self.0.files, &entry, &self.0.clock).and_then(|blob| {
            let mut at = 0;
            while at < blob.len() {
                let len = blob.read_and_verify(at..blob.len())?.len() as u64;
                at += len.max(1);
                if nap(Duration::from_millis(len * 1000 / RATE_MAX)) {
                    return Ok(false);
                }
            }
            Ok(true)
        });
        match read {
            // The scrub was interrupted, so this object is verified again next time.
            Ok(false) => return Duration::ZERO,
            Ok(true) => {}
            Err(fault) => {
                self.drop_damaged(&entry, &fault);
            }
        }
        round.next = key(&entry).checked_add(1);
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::{corrupt_byte, put, store_in};

    #[test]
    fn scrub_times_of_keys_are_spread_evenly_over_the_month() {
        let round = ScrubProgress::new(Timestamp(1000));
        assert_eq!(round.due_at(0), Timestamp(1000));
        let middle = round.due_at(u128::MAX / 2 + 1).since(round.started);
        assert!(middle.abs_diff(SCRUB_PERIOD / 2) < Duration::from_secs(60), "{middle:?}");
        let last = round.due_at(u128::MAX).since(round.started);
        assert!(last < SCRUB_PERIOD && SCRUB_PERIOD - last < Duration::from_secs(60), "{last:?}");
    }

    #[test]
    fn scrub_pass_restarts_after_a_month_or_when_clock_goes_back() {
        let (start, late) = (Timestamp(5), Timestamp(5) + SCRUB_PERIOD);
        let round = ScrubProgress { started: start, next: Some(7) };
        assert_eq!(round.at(late), round, "a late round continues from its position");
        let done = ScrubProgress { next: None, ..round };
        assert_eq!(done.at(Timestamp(late.0 - 1)), done);
        assert_eq!(done.at(late), ScrubProgress::new(late));
        assert_eq!(ScrubProgress::new(late).at(start), ScrubProgress::new(start));
    }

    #[tokio::test]
    async fn scrub_covers_all_objects_across_restarts_and_removes_damaged_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, clock) = store_in(&dir);
        for i in 0..20u8 {
            put(&store, &format!("http://example.org/p{i}"), &vec![i; 100_000]).await;
        }
        store.flush();
        corrupt_byte(&store, "http://example.org/p3", 70_000);
        let start = clock.now();
        store.save_scrub_progress(&ScrubProgress::new(start));
        let (mut napped, mut hours_with_work) = (Duration::ZERO, 0);
        for hour in 0..=30 * 24 {
            if hour % 100 == 0 {
                // Simulate a restart.
                store.close();
                drop(store);
                store = Store::open(crate::store::tests::options(&dir, &clock)).unwrap();
            }
            let mut round = store.load_scrub_progress();
            let before = round.next;
            while store.scrub(&mut round, |nap| {
                napped += nap;
                false
            }) == Duration::ZERO
            {}
            hours_with_work += u32::from(round.next != before);
            store.save_scrub_progress(&round);
            clock.advance(Duration::from_secs(3600));
        }
        assert_eq!(store.load_scrub_progress(), ScrubProgress::new(start + SCRUB_PERIOD), "the next round has begun");
        assert!(hours_with_work > 15, "scrubbing was spread over {hours_with_work} hours");
        // Only the 19 intact objects count towards the rate limit.
        assert_eq!(napped, Duration::from_millis(100_000 * 1000 / RATE_MAX) * 19);
        store.flush();
        assert_eq!(store.usage().objects, 19);
    }

    #[tokio::test]
    async fn interrupted_scrub_repeats_current_object() {
        let dir = tempfile::tempdir().unwrap();
        let (store, clock) = store_in(&dir);
        put(&store, "http://example.org/p", &vec![1; 100_000]).await;
        store.flush();
        let mut round = ScrubProgress::new(clock.now());
        clock.advance(SCRUB_PERIOD);
        let before = round;
        assert_eq!(store.scrub(&mut round, |_| true), Duration::ZERO);
        assert_eq!(round, before);
        assert_eq!(store.scrub(&mut round, |_| false), Duration::ZERO);
        assert_ne!(round.next, before.next);
    }
}
