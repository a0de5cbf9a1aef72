//! The thread that writes the index. It gathers changes into batches, retries failed batches, and writes usage
//! statistics once a minute.

use std::sync::Weak;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use super::changes::CHANGES_MAX;
use super::index::IndexChange;
use super::lookup::TOUCH_INTERVAL;
use super::{Store, StoreInner};

/// How long the writer waits for more changes to write in the same batch.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// How soon a batch that could not be written is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the writer thread until the store is closed or dropped. Returns whether the last batch was written.
pub(super) fn run_index_writer(store: &Weak<StoreInner>, queue: &Receiver<IndexChange>) -> bool {
    let mut batch = Vec::new();
    let mut failing = false;
    let mut flushed_at = None;
    loop {
        let ended = match queue.recv_timeout(if failing { RETRY_DELAY } else { TOUCH_INTERVAL }) {
            Ok(change) => {
                batch.push(change);
                std::thread::sleep(BATCH_DELAY);
                batch.extend(queue.try_iter().take(CHANGES_MAX));
                false
            }
            Err(RecvTimeoutError::Timeout) => false,
            Err(RecvTimeoutError::Disconnected) => true,
        };
        let Some(store) = store.upgrade().map(Store) else { return false };
        let written = batch.is_empty() || store.write_batch(&batch);
        if written {
            batch.clear();
        } else {
            let surplus = batch.len().saturating_sub(CHANGES_MAX);
            store.discard_unwritten(&batch[..surplus]);
            batch.drain(..surplus);
        }
        if failing == written {
            failing = !written;
            match failing {
                true => tracing::error!("the index cannot be written; retrying until the write succeeds"),
                false => tracing::info!("the index is writable again"),
            }
        }
        store.refill_index();
        store.enforce_limit();
        let now = store.0.clock.now();
        if ended || now.since(*flushed_at.get_or_insert(now)) >= TOUCH_INTERVAL {
            flushed_at = Some(now);
            if written {
                store.flush_touched();
            }
            store.sweep_suspended();
            store.retry_disk();
        }
        if ended {
            return written;
        }
    }
}

impl Store {
    /// Writes a batch. Returns false if the batch must be retried.
    fn write_batch(&self, batch: &[IndexChange]) -> bool {
        match self.0.commit(batch) {
            Ok(()) => true,
            Err(fault) => {
                tracing::debug!(%fault, "a batch of changes was not written");
                false
            }
        }
    }

    /// Writes the statistics of recently used or revalidated entries, so that a crash loses at most a minute of them.
    pub(super) fn flush_touched(&self) {
        let now = self.0.clock.now();
        let touched: Vec<_> = {
            let mut touched = self.lock_touched();
            let all = touched.values().cloned().map(IndexChange::Touch).collect();
            // Keep recently used entries, because `touch` does not register an entry again while it is in constant use.
            touched.retain(|_, entry| now.since(entry.used_at()) <= TOUCH_INTERVAL);
            all
        };
        for batch in touched.chunks(CHANGES_MAX) {
            self.write_batch(batch);
        }
    }
}
