//! Verifies every object once a month, to find damage while upstream still has the file.
//!
//! Keys are hashes and therefore evenly distributed. An object's position in the key space determines when in the month
//! it is verified. This spreads the work evenly, and only the two numbers in a [`ScrubProgress`] must survive a
//! restart.

use std::sync::Weak;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::tasks;
use imirror_content::KeyHash;
use serde::{Deserialize, Serialize};

use super::files::{verify_checksum, with_checksum};
use super::{Blob, CacheEntry, Store, StoreInner};

/// Duration of one scrub pass, which verifies every cached object.
const SCRUB_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum rate at which the scrub reads objects, in bytes per second. The limit matters when many objects are overdue
/// for verification, such as after downtime.
const SCRUB_BYTES_PER_SECOND_MAX: u64 = 4 * 1024 * 1024;

/// Interval at which the scrub's progress is saved to disk, if it has changed.
const SCRUB_PROGRESS_SAVE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Delay before scrubbing begins, so that it does not compete with startup for the disk.
const SCRUB_START_DELAY: Duration = Duration::from_secs(60);

/// Maximum time that the scrub thread sleeps. A newly cached object can be due for verification earlier than the object
/// that the thread is waiting for.
const SCRUB_SLEEP_MAX: Duration = Duration::from_secs(3600);

/// The progress of one scrub pass, which verifies every cached object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ScrubProgress {
    started: Timestamp,
    /// The key of the next object to verify, as a number, or `None` if the scrub pass is complete.
    next: Option<u128>,
}

impl ScrubProgress {
    fn new(now: Timestamp) -> Self {
        Self { started: now, next: Some(0) }
    }

    /// Returns the time at which the object with this key is due for verification.
    fn verification_due_time(&self, key: u128) -> Timestamp {
        // The top 16 bits of the key select one of 65,536 time slots in the 30 days over which all objects are
        // verified.
        let slot = u32::try_from(key >> 112).unwrap_or(u32::MAX);
        self.started + SCRUB_PERIOD / 65_536 * slot
    }

    /// Starts a new scrub pass (a verification of all cached objects) if the current pass is complete and began at
    /// least `SCRUB_PERIOD` ago. Otherwise returns the current pass's progress unchanged.
    fn start_new_pass_if_due(self, now: Timestamp) -> Self {
        let is_due = self.next.is_none() && now.since(self.started) >= SCRUB_PERIOD;
        // A start time in the future means that the clock is or was wrong, so start a new scrub pass.
        if is_due || self.started > now { Self::new(now) } else { self }
    }
}

/// Runs the scrub thread until the store is closed or dropped.
pub(super) fn run_scrubber(store: &Weak<StoreInner>, stop: &Receiver<()>) {
    tasks::set_lowest_thread_priority();
    let mut wait = SCRUB_START_DELAY;
    let mut progress = None;
    let mut saved_at = Timestamp::default();
    let mut saved = None;
    loop {
        let stopped = !matches!(stop.recv_timeout(wait.min(SCRUB_SLEEP_MAX)), Err(RecvTimeoutError::Timeout));
        let Some(store) = store.upgrade().map(Store) else { return };
        let now = store.0.clock.now();
        let current = progress.get_or_insert_with(|| store.load_scrub_progress());
        if !stopped {
            wait = store.verify_next_object_if_due(current, |delay| {
                !matches!(stop.recv_timeout(delay), Err(RecvTimeoutError::Timeout))
            });
        }
        if saved != Some(*current) && (stopped || now.since(saved_at) >= SCRUB_PROGRESS_SAVE_INTERVAL) {
            saved_at = now;
            saved = Some(*current);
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
        let progress = saved.and_then(|bytes| postcard::from_bytes(verify_checksum(&bytes)?).ok());
        progress.unwrap_or_else(|| ScrubProgress::new(self.0.clock.now()))
    }

    fn save_scrub_progress(&self, progress: &ScrubProgress) {
        // Write errors are ignored. If the scrub's progress is lost, some objects are merely verified again.
        if let Ok(bytes) = postcard::to_vec(progress) {
            let _ = self.0.files.write_atomically(&self.0.files.path("scrub"), &with_checksum(&bytes));
        }
    }

    /// Verifies the next cached object if its scheduled time has come, and returns how long to wait before the next
    /// call. The callback `throttle` sleeps to limit the read rate, and returns true if scrubbing should stop.
    fn verify_next_object_if_due(
        &self,
        progress: &mut ScrubProgress,
        mut throttle: impl FnMut(Duration) -> bool,
    ) -> Duration {
        let now = self.0.clock.now();
        if *progress != progress.start_new_pass_if_due(now) {
            *progress = progress.start_new_pass_if_due(now);
            self.check_index_for_damage(true);
        }
        let Some(from) = progress.next else { return (progress.started + SCRUB_PERIOD).since(now) };
        let mut found = None;
        let walked = self.0.index.walk_entries_from(KeyHash(from.to_be_bytes()), |entry| {
            found = Some(entry);
            false
        });
        let key = |entry: &CacheEntry| u128::from_be_bytes(entry.key.0);
        let Some(entry) = found.filter(|entry| key(entry) >= from) else {
            // No key is left, so the scrub pass is complete. If the index could not be read, keep the position and try
            // again later.
            if walked.is_ok() {
                progress.next = None;
            }
            return SCRUB_SLEEP_MAX;
        };
        let wait = progress.verification_due_time(key(&entry)).since(now);
        if !wait.is_zero() {
            return wait;
        }
        let read = Blob::open(&self.0.files, &entry, &self.0.clock).and_then(|blob| {
            let mut at = 0;
            while at < blob.len() {
                let len = blob.read_and_verify(at..blob.len())?.len() as u64;
                at += len.max(1);
                if throttle(Duration::from_millis(len * 1000 / SCRUB_BYTES_PER_SECOND_MAX)) {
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
                self.remove_if_damaged_blocking(&entry, &fault);
            }
        }
        progress.next = key(&entry).checked_add(1);
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cache_content, corrupt_cached_byte, open_store_in, wait_until_indexed};

    #[test]
    fn scrub_times_of_keys_are_spread_evenly_over_the_month() {
        let progress = ScrubProgress::new(Timestamp(1000));
        assert_eq!(progress.verification_due_time(0), Timestamp(1000));
        let middle = progress.verification_due_time(u128::MAX / 2 + 1).since(progress.started);
        assert!(middle.abs_diff(SCRUB_PERIOD / 2) < Duration::from_secs(60), "{middle:?}");
        let last = progress.verification_due_time(u128::MAX).since(progress.started);
        assert!(last < SCRUB_PERIOD && SCRUB_PERIOD - last < Duration::from_secs(60), "{last:?}");
    }

    #[test]
    fn scrub_pass_restarts_after_a_month_or_when_clock_goes_back() {
        let start = Timestamp(5);
        let late = Timestamp(5) + SCRUB_PERIOD;
        let progress = ScrubProgress { started: start, next: Some(7) };
        assert_eq!(progress.start_new_pass_if_due(late), progress, "a late round continues from its position");
        let done = ScrubProgress { next: None, ..progress };
        assert_eq!(done.start_new_pass_if_due(Timestamp(late.0 - 1)), done);
        assert_eq!(done.start_new_pass_if_due(late), ScrubProgress::new(late));
        assert_eq!(ScrubProgress::new(late).start_new_pass_if_due(start), ScrubProgress::new(start));
    }

    #[tokio::test]
    async fn scrub_covers_all_objects_across_restarts_and_removes_damaged_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, clock) = open_store_in(&dir);
        for i in 0..20u8 {
            cache_content(&store, &format!("http://example.org/p{i}"), &vec![i; 100_000]).await;
        }
        wait_until_indexed(&store);
        corrupt_cached_byte(&store, "http://example.org/p3", 70_000);
        let start = clock.now();
        store.save_scrub_progress(&ScrubProgress::new(start));
        let mut slept = Duration::ZERO;
        let mut hours_with_work = 0;
        for hour in 0..=30 * 24 {
            if hour % 100 == 0 {
                // Simulate a restart.
                store.close();
                drop(store);
                store = Store::open(crate::tests::example_store_options(&dir, &clock)).unwrap();
            }
            let mut progress = store.load_scrub_progress();
            let before = progress.next;
            while store.verify_next_object_if_due(&mut progress, |delay| {
                slept += delay;
                false
            }) == Duration::ZERO
            {}
            hours_with_work += u32::from(progress.next != before);
            store.save_scrub_progress(&progress);
            clock.advance(Duration::from_secs(3600));
        }
        assert_eq!(store.load_scrub_progress(), ScrubProgress::new(start + SCRUB_PERIOD), "the next round has begun");
        assert!(hours_with_work > 15, "scrubbing was spread over {hours_with_work} hours");
        // The scrub sleeps after each intact object to limit its read rate, and 19 of the objects are intact.
        assert_eq!(slept, Duration::from_millis(100_000 * 1000 / SCRUB_BYTES_PER_SECOND_MAX) * 19);
        wait_until_indexed(&store);
        assert_eq!(store.usage().objects, 19);
    }

    #[tokio::test]
    async fn interrupted_scrub_repeats_current_object() {
        let dir = tempfile::tempdir().unwrap();
        let (store, clock) = open_store_in(&dir);
        cache_content(&store, "http://example.org/p", &vec![1; 100_000]).await;
        wait_until_indexed(&store);
        let mut progress = ScrubProgress::new(clock.now());
        clock.advance(SCRUB_PERIOD);
        let before = progress;
        assert_eq!(store.verify_next_object_if_due(&mut progress, |_| true), Duration::ZERO);
        assert_eq!(progress, before);
        assert_eq!(store.verify_next_object_if_due(&mut progress, |_| false), Duration::ZERO);
        assert_ne!(progress.next, before.next);
    }
}
