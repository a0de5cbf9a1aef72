//! Limits for read-ahead, which starts the downloads for a client's pipelined requests before the earlier responses
//! have been sent (`server/src/pipeline.rs`).
//!
//! Read-ahead hides round trips. It gains nothing on a link that is already full, where it would only slow down the
//! response that the client is waiting for. Each connection therefore has a `ReadAheadWindow` that adapts to the link,
//! and all connections share the fixed number of slots in one `ReadAheadLimiter`. A request that goes upstream frees
//! its slot, because the limiter in `upstream/` then decides, and a slow server must not hold up requests to others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::StatusCode;
use imirror_fetch::Download;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{ProxyResponse, ResponseContent};

/// Maximum number of files that one client connection reads ahead, and that the node reads ahead from peers. Each
/// download takes a file, and may take one of the streams that a peer allows.
const READ_AHEAD_FILES_MAX: usize = 28;

/// The number of pipelined requests that a new client connection may start early (the read-ahead window). Together with
/// the current request, this matches the ten requests that apt pipelines.
const INITIAL_READ_AHEAD_REQUESTS: usize = 9;

/// The number of pipelined requests that a client connection may start early when the upstream link is saturated:
/// enough for the current file and the next file.
const SATURATED_LINK_READ_AHEAD_REQUESTS: usize = 2;

/// A body that takes longer than this to arrive is limited by bandwidth rather than by round trips.
const BODY_TIME_INDICATING_SATURATION: Duration = Duration::from_secs(2);

/// The number of pipelined requests that one client connection may start early at the same time.
#[derive(Debug, Clone, Copy)]
pub struct ReadAheadWindow(usize);

impl Default for ReadAheadWindow {
    fn default() -> Self {
        Self(INITIAL_READ_AHEAD_REQUESTS)
    }
}

impl ReadAheadWindow {
    pub fn size(&self) -> usize {
        self.0
    }

    /// Adapts the window to a download whose body arrived in `body_time`, measured from the response headers.
    pub fn adjust(&mut self, body_time: Duration) {
        self.0 = if body_time <= BODY_TIME_INDICATING_SATURATION {
            (self.0 + INITIAL_READ_AHEAD_REQUESTS).min(READ_AHEAD_FILES_MAX)
        } else {
            (self.0 / 2).max(SATURATED_LINK_READ_AHEAD_REQUESTS)
        };
    }
}

/// Limits how many files the whole node downloads early for pipelined requests. Slots are granted first come, first
/// served.
pub struct ReadAheadLimiter {
    free: Arc<Semaphore>,
    /// The read-ahead slots in use, by request target. Clients that queue the same file share its download, and so its
    /// slot.
    taken: Mutex<HashMap<String, Weak<ReadAheadSlot>>>,
}

/// The permission to download one file early for a pipelined request. Dropping it frees the slot.
pub struct ReadAheadSlot(Mutex<Option<OwnedSemaphorePermit>>);

impl ReadAheadSlot {
    /// Frees the slot for another file, on behalf of all requests that share it.
    pub fn release(&self) {
        self.0.lock().take();
    }
}

impl Default for ReadAheadLimiter {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(READ_AHEAD_FILES_MAX)), taken: Mutex::default() }
    }
}

impl ReadAheadLimiter {
    /// Waits for a read-ahead slot for `target`. The result is never `None`, because the semaphore is never closed.
    pub async fn acquire(&self, target: String) -> Option<Arc<ReadAheadSlot>> {
        let shared = self.taken.lock().get(&target).and_then(Weak::upgrade);
        if shared.is_some() {
            return shared;
        }
        let permit = self.free.clone().acquire_owned().await.ok()?;
        let mut taken = self.taken.lock();
        // Cleaning up only before the map grows keeps the average cost constant.
        if taken.len() == taken.capacity() {
            taken.retain(|_, slot| slot.strong_count() > 0);
        }
        let slot =
            taken.get(&target).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(ReadAheadSlot(Some(permit).into())));
        taken.insert(target, Arc::downgrade(&slot));
        Some(slot)
    }
}

impl ProxyResponse {
    /// Returns whether the response is an error that an overloaded server can cause.
    pub fn may_indicate_server_overload(&self) -> bool {
        self.status.is_server_error() || matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::FORBIDDEN)
    }

    /// Returns the download from which the body is read, if there is one.
    pub fn download(&self) -> Option<Arc<Download>> {
        match &self.content {
            ResponseContent::Partial(reader, ..) => Some(reader.download.clone()),
            ResponseContent::Streamed(stream, _) => Some(stream.reader().download.clone()),
            _ => None,
        }
    }

    /// Returns whether the body is not cached, so that the upstream transfer stalls until the client reads the body.
    pub fn blocks_upstream_until_read(&self) -> bool {
        match &self.content {
            ResponseContent::Partial(reader, ..) => reader.download.could_not_be_cached(),
            content => matches!(content, ResponseContent::Streamed(..) | ResponseContent::PassedThrough(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const FAST_DOWNLOAD: Duration = BODY_TIME_INDICATING_SATURATION;
    const SLOW_DOWNLOAD: Duration = Duration::from_secs(3);

    fn window_size_after(downloads: &[(Duration, usize)]) -> usize {
        let mut window = ReadAheadWindow::default();
        for (body_time, times) in downloads {
            (0..*times).for_each(|_| window.adjust(*body_time));
        }
        window.size()
    }

    #[test]
    fn read_ahead_window_shrinks_on_saturated_link_and_recovers() {
        assert_eq!(window_size_after(&[]), INITIAL_READ_AHEAD_REQUESTS);
        assert_eq!(window_size_after(&[(FAST_DOWNLOAD, 100), (SLOW_DOWNLOAD, 4)]), SATURATED_LINK_READ_AHEAD_REQUESTS);
        assert_eq!(window_size_after(&[(SLOW_DOWNLOAD, 100), (FAST_DOWNLOAD, 100)]), READ_AHEAD_FILES_MAX);
    }

    #[tokio::test]
    async fn same_file_shares_read_ahead_slot_and_other_files_wait_in_order() {
        let slots = ReadAheadLimiter::default();
        let acquire = |name: usize| slots.acquire(name.to_string()).boxed();
        let mut taken: Vec<_> = (0..READ_AHEAD_FILES_MAX).map(|name| acquire(name).now_or_never().unwrap()).collect();
        assert!(acquire(0).now_or_never().is_some());
        let mut first = acquire(100);
        let mut second = acquire(101);
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        taken.pop();
        assert!(second.as_mut().now_or_never().is_none());
        assert!(first.now_or_never().is_some());
    }
}
