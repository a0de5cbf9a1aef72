//! Passes the mirrors that a download's later clients have named to its scheduler.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::content::Url;

/// Maximum number of requests that wait for the scheduler. A reader whose request is dropped is only served later.
const QUEUED_REQUESTS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct ReaderRequests {
    queue: Mutex<VecDeque<Url>>,
    added: Notify,
}

impl ReaderRequests {
    pub(super) fn add(&self, request: Url) {
        let mut queue = self.queue.lock();
        if queue.len() < QUEUED_REQUESTS_MAX && !queue.contains(&request) {
            queue.push_back(request);
            self.added.notify_one();
        }
    }

    pub(super) async fn next(&self) -> Url {
        loop {
            if let Some(request) = self.queue.lock().pop_front() {
                return request;
            }
            self.added.notified().await;
        }
    }
}
