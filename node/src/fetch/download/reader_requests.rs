//! Passes the needs of a download's readers to its scheduler.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::content::Url;

/// Maximum number of requests that wait for the scheduler. A reader whose request is dropped is only served later.
const QUEUED_REQUESTS_MAX: usize = 256;

/// A range or a mirror that a reader asks the scheduler to consider.
#[derive(PartialEq)]
pub(super) enum ReaderRequest {
    /// The reader waits for this range, which starts beyond the first missing byte.
    Range(Range<u64>),
    /// The reader's client has named this mirror, which the download does not use.
    Mirror(Url),
}

#[derive(Default)]
pub(super) struct ReaderRequests {
    queue: Mutex<VecDeque<ReaderRequest>>,
    added: Notify,
}

impl ReaderRequests {
    pub(super) fn add(&self, request: ReaderRequest) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUED_REQUESTS_MAX && !queue.contains(&request) {
            queue.push_back(request);
            self.added.notify_one();
        }
    }

    pub(super) async fn next(&self) -> ReaderRequest {
        loop {
            if let Some(request) = self.queue.lock().pop_front() {
                return request;
            }
            self.added.notified().await;
        }
    }
}
