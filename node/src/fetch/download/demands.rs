//! Passes the needs of a download's readers to its scheduler.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::content::Url;

/// Maximum number of demands that wait for the scheduler. A reader whose demand is dropped is only served later.
const QUEUED_DEMANDS_MAX: usize = 256;

/// Something that would serve a reader sooner.
#[derive(PartialEq)]
pub(super) enum Demand {
    /// The reader waits for this range, which starts beyond the first missing byte.
    Range(Range<u64>),
    /// The reader's client has named this mirror, which may be faster than the download's source.
    Mirror(Url),
}

#[derive(Default)]
pub(super) struct Demands {
    queue: Mutex<VecDeque<Demand>>,
    added: Notify,
}

impl Demands {
    pub(super) fn add(&self, demand: Demand) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUED_DEMANDS_MAX && !queue.contains(&demand) {
            queue.push_back(demand);
            self.added.notify_one();
        }
    }

    pub(super) async fn next(&self) -> Demand {
        loop {
            if let Some(demand) = self.queue.lock().pop_front() {
                return demand;
            }
            self.added.notified().await;
        }
    }
}
