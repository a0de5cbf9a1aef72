//! The thread that writes the index. It gathers changes into batches, retries failed batches, and writes usage
//! statistics once a minute.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use imirror_base::os::clock::Clock;

use super::changes::INDEX_CHANGES_PER_BATCH_MAX;
use super::index::IndexChange;
use super::lookup::HIT_STATS_WRITE_INTERVAL;
use super::{Store, StoreInner};

/// The bounds of the time for which the index writer thread waits for more changes to write in the same batch. A power
/// cut loses the files of that time.
const BATCHING_DELAY_MIN: Duration = Duration::from_millis(50);
const BATCHING_DELAY_MAX: Duration = Duration::from_secs(5);

/// After a batch, the disk is left to the clients for this many times as long as the batch took. A slow disk therefore
/// gets few, large batches.
const PAUSE_TO_WRITE_TIME_RATIO: u32 = 10;

/// Delay before the index writer thread retries a batch of changes that could not be written.
const INDEX_WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the index writer thread until the store is closed or dropped. Returns whether the last batch of changes was
/// written.
pub(super) fn run_index_writer(store: &Weak<StoreInner>, queue: &Receiver<IndexChange>, clock: &Clock) -> bool {
    let mut batch = Vec::new();
    let mut failing = false;
    let mut flushed_at = None;
    let mut write_time = Duration::ZERO;
    let mut written_at = clock.now();
    loop {
        let ended = match queue.recv_timeout(if failing { INDEX_WRITE_RETRY_DELAY } else { HIT_STATS_WRITE_INTERVAL }) {
            Ok(change) => {
                batch.push(change);
                std::thread::park_timeout(batching_delay(write_time, clock.now().since(written_at)));
                batch.extend(queue.try_iter().take(INDEX_CHANGES_PER_BATCH_MAX));
                false
            }
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => true,
        };
        let Some(store) = store.upgrade().map(Store) else { return false };
        let started_at = clock.now();
        let has_evicted = store.0.has_unsynced_evictions.swap(false, Ordering::Relaxed);
        let has_nothing_to_write = batch.is_empty() && !has_evicted;
        let written = has_nothing_to_write || store.write_index_batch(&batch);
        written_at = clock.now();
        // A full batch leaves a backlog, which a pause would only increase.
        write_time =
            if batch.len() < INDEX_CHANGES_PER_BATCH_MAX { written_at.since(started_at) } else { Duration::ZERO };
        if written {
            batch.clear();
        } else {
            let excess = batch.len().saturating_sub(INDEX_CHANGES_PER_BATCH_MAX);
            store.discard_unwritten_changes(&batch[..excess]);
            batch.drain(..excess);
        }
        if failing == written {
            failing = !written;
            if failing {
                tracing::error!("the index cannot be written to the cache directory; retrying until the write succeeds")
            } else {
                tracing::info!("the cache index is writable again")
            }
        }
        store.start_index_rebuild_if_lost();
        store.start_eviction_if_over_limit();
        let now = clock.now();
        if ended || now.since(*flushed_at.get_or_insert(now)) >= HIT_STATS_WRITE_INTERVAL {
            flushed_at = Some(now);
            if written {
                store.write_hit_stats();
            }
            store.delete_expired_suspended_downloads();
            store.resume_caching_if_disk_recovered();
        }
        if ended {
            return written;
        }
    }
}

/// Returns how long to gather changes if the previous batch took `write_time` and ended `elapsed` ago.
fn batching_delay(write_time: Duration, elapsed: Duration) -> Duration {
    let pause = write_time.saturating_mul(PAUSE_TO_WRITE_TIME_RATIO).min(BATCHING_DELAY_MAX);
    pause.saturating_sub(elapsed).max(BATCHING_DELAY_MIN)
}

impl Store {
    /// Makes the index writer thread write its next batch without waiting for more changes.
    pub(super) fn hurry_index_writer(&self) {
        if let Some(writer) = &*self.0.writer.lock() {
            writer.thread().unpark();
        }
    }

    /// Hurries the index writer thread, and blocks for five milliseconds.
    pub(super) fn yield_to_index_writer(&self) {
        self.hurry_index_writer();
        std::thread::sleep(Duration::from_millis(5));
    }

    /// Writes a batch of changes to the index. Returns false if the write failed and must be retried.
    fn write_index_batch(&self, batch: &[IndexChange]) -> bool {
        self.sync_new_objects(batch);
        match self.0.commit_index_changes(batch) {
            Ok(()) => true,
            Err(fault) => {
                tracing::debug!(%fault, "cannot write a batch of changes to the cache index");
                false
            }
        }
    }

    /// Writes the use counts and timestamps of recently used or revalidated entries to the index. It runs once a
    /// minute, so a crash loses at most a minute of these statistics.
    pub(super) fn write_hit_stats(&self) {
        let now = self.0.clock.now();
        let used = {
            let mut unwritten = self.lock_unwritten_hit_stats();
            let all: Vec<_> = unwritten.values().cloned().collect();
            // Keep recently used entries queued, so that their statistics are written next time too. To avoid taking a
            // lock, `record_repeated_hit` assumes that an entry used within the last interval is still queued.
            unwritten.retain(|_, entry| now.since(entry.last_used_at()) <= HIT_STATS_WRITE_INTERVAL);
            all
        };
        used.iter().for_each(|entry| self.record_listing(entry));
        let unwritten: Vec<_> = used.into_iter().map(IndexChange::Touch).collect();
        for batch in unwritten.chunks(INDEX_CHANGES_PER_BATCH_MAX) {
            self.write_index_batch(batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_and_busy_disk_delays_the_next_batch() {
        let delay = |write, elapsed| batching_delay(Duration::from_millis(write), Duration::from_millis(elapsed));
        assert_eq!(delay(1, 0), BATCHING_DELAY_MIN);
        assert_eq!(delay(200, 500), Duration::from_millis(1500));
        assert_eq!(delay(60_000, 0), BATCHING_DELAY_MAX);
        assert_eq!(delay(60_000, 5000), BATCHING_DELAY_MIN);
    }
}
