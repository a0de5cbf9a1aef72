//! Limits for read-ahead, which starts the downloads for a client's pipelined requests before the earlier responses
//! have been sent (`server/pipeline.rs`).
//!
//! Read-ahead hides round trips. It gains nothing on a link that is already full, where it would only slow down the
//! response that the client is waiting for. Each connection therefore has a `ReadAheadWindow` that adapts to the link,
//! and all connections share the fixed number of slots in one `ReadAheadLimiter`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{ProxyResponse, ResponseContent};
use crate::fetch::Download;

/// Maximum number of files that the node downloads early for pipelined requests (read-ahead) at the same time. This is
/// lower than the limit on package connections to one host, so that read-ahead leaves connections for requests that
/// clients are waiting for.
const READ_AHEAD_FILES_MAX: usize = 18;

/// The number of pipelined requests that a new client connection may start early (the read-ahead window). Together with
/// the current request, this matches the ten requests that apt pipelines.
const INITIAL_READ_AHEAD_REQUESTS: usize = 9;

/// The number of pipelined requests that a client connection may start early when the upstream link is saturated:
/// enough for the current file and the next file.
const SATURATED_LINK_READ_AHEAD_REQUESTS: usize = 2;

/// A body that takes longer than this to arrive is limited by bandwidth rather than by round trips.
const BODY_TIME_INDICATING_SATURATION: Duration = Duration::from_secs(2);

/// The result of a pipelined request that was started early. It determines how many requests the connection may start
/// early from then on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAheadOutcome {
    /// The read-ahead request downloaded nothing.
    None,
    /// The body arrived in this time, measured from the response headers.
    Downloaded(Duration),
    /// The request failed, possibly because the server accepts only a few connections.
    Refused,
}

/// The number of pipelined requests that one client connection may start early at the same time.
#[derive(Debug, Clone, Copy)]
pub struct ReadAheadWindow {
    size: usize,
    /// The maximum size of the read-ahead window. The window never grows back to a size at which a server has refused a
    /// request.
    ceiling: usize,
}

impl Default for ReadAheadWindow {
    fn default() -> Self {
        Self { size: INITIAL_READ_AHEAD_REQUESTS, ceiling: READ_AHEAD_FILES_MAX }
    }
}

impl ReadAheadWindow {
    pub fn size(&self) -> usize {
        self.size
    }

    /// Adapts the window to the result of one request. `window_at_start` is a copy of the window from the time when
    /// that request was started.
    pub fn adjust(&mut self, feedback: ReadAheadOutcome, window_at_start: Self) {
        let size = match feedback {
            ReadAheadOutcome::None => self.size,
            ReadAheadOutcome::Downloaded(time) if time <= BODY_TIME_INDICATING_SATURATION => {
                self.size + INITIAL_READ_AHEAD_REQUESTS
            }
            ReadAheadOutcome::Downloaded(_) => (self.size / 2).max(SATURATED_LINK_READ_AHEAD_REQUESTS),
            // A server refuses all excess requests at once. The window has already been halved since this request was
            // started, so this refusal does not show that the smaller window is too large.
            ReadAheadOutcome::Refused if self.ceiling < window_at_start.ceiling => self.size,
            ReadAheadOutcome::Refused => {
                self.ceiling = self.size / 2;
                self.ceiling
            }
        };
        self.size = size.min(self.ceiling);
    }
}

/// Limits how many files the whole node downloads early for pipelined requests. Slots are granted first come, first
/// served.
pub struct ReadAheadLimiter {
    free: Arc<Semaphore>,
    /// The read-ahead slots in use, by request target. Clients that queue the same file share its download, and so its
    /// slot.
    taken: Mutex<HashMap<String, Weak<OwnedSemaphorePermit>>>,
}

/// The permission to download one file early for a pipelined request. Dropping the last clone frees the slot.
pub type ReadAheadSlot = Arc<OwnedSemaphorePermit>;

impl Default for ReadAheadLimiter {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(READ_AHEAD_FILES_MAX)), taken: Mutex::default() }
    }
}

impl ReadAheadLimiter {
    /// Waits for a read-ahead slot for `target`. The result is never `None`, because the semaphore is never closed.
    pub async fn acquire(&self, target: String) -> Option<ReadAheadSlot> {
        let shared = self.taken.lock().get(&target).and_then(Weak::upgrade);
        if shared.is_some() {
            return shared;
        }
        let permit = self.free.clone().acquire_owned().await.ok()?;
        let mut taken = self.taken.lock();
        taken.retain(|_, slot| slot.strong_count() > 0);
        let slot = taken.get(&target).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(permit));
        taken.insert(target, Arc::downgrade(&slot));
        Some(slot)
    }
}

impl ProxyResponse {
    /// Returns whether the response is an error that an overloaded server can cause.
    pub fn may_indicate_server_overload(&self) -> bool {
        self.status.is_server_error() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// Returns the download from which the body is read, if there is one.
    pub fn download(&self) -> Option<Arc<Download>> {
        match &self.content {
            ResponseContent::Partial(reader, _) => Some(reader.download.clone()),
            _ => None,
        }
    }

    /// Returns whether the body is not cached, so that the upstream transfer stalls until the client reads the body.
    pub fn blocks_upstream_until_read(&self) -> bool {
        match &self.content {
            ResponseContent::Partial(reader, _) => reader.download.could_not_be_cached(),
            content => matches!(content, ResponseContent::PassedThrough(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const FAST_DOWNLOAD: ReadAheadOutcome = ReadAheadOutcome::Downloaded(BODY_TIME_INDICATING_SATURATION);
    const SLOW_DOWNLOAD: ReadAheadOutcome = ReadAheadOutcome::Downloaded(Duration::from_secs(3));

    /// Returns the window size after a series of requests, each of which starts when the previous one has ended.
    fn window_size_after(feedback: &[(ReadAheadOutcome, usize)]) -> usize {
        let mut window = ReadAheadWindow::default();
        for (feedback, times) in feedback {
            for _ in 0..*times {
                let window_at_start = window;
                window.adjust(*feedback, window_at_start);
            }
        }
        window.size()
    }

    #[test]
    fn read_ahead_window_grows_only_after_fast_downloads() {
        assert_eq!(window_size_after(&[(ReadAheadOutcome::None, 100)]), INITIAL_READ_AHEAD_REQUESTS);
        assert_eq!(window_size_after(&[(FAST_DOWNLOAD, 100)]), READ_AHEAD_FILES_MAX);
    }

    #[test]
    fn read_ahead_window_shrinks_on_saturated_link_and_recovers() {
        assert_eq!(window_size_after(&[(FAST_DOWNLOAD, 100), (SLOW_DOWNLOAD, 4)]), SATURATED_LINK_READ_AHEAD_REQUESTS);
        assert_eq!(window_size_after(&[(SLOW_DOWNLOAD, 100), (FAST_DOWNLOAD, 100)]), READ_AHEAD_FILES_MAX);
    }

    #[test]
    fn read_ahead_window_stays_small_after_refused_requests() {
        assert_eq!(
            window_size_after(&[(FAST_DOWNLOAD, 100), (ReadAheadOutcome::Refused, 1), (FAST_DOWNLOAD, 100)]),
            READ_AHEAD_FILES_MAX / 2
        );
        assert_eq!(window_size_after(&[(ReadAheadOutcome::Refused, 4), (FAST_DOWNLOAD, 100), (SLOW_DOWNLOAD, 1)]), 0);
    }

    #[test]
    fn burst_of_refusals_halves_the_read_ahead_window_once() {
        let mut window = ReadAheadWindow::default();
        for expected in [4, 2, 1, 0] {
            let window_at_start = window;
            for _ in 0..window_at_start.size() {
                window.adjust(ReadAheadOutcome::Refused, window_at_start);
            }
            window.adjust(FAST_DOWNLOAD, window_at_start);
            assert_eq!(window.size(), expected);
        }
    }

    #[tokio::test]
    async fn same_file_shares_read_ahead_slot_and_other_files_wait_in_order() {
        let slots = ReadAheadLimiter::default();
        let acquire = |name: usize| slots.acquire(name.to_string()).boxed();
        let mut taken: Vec<_> = (0..READ_AHEAD_FILES_MAX).map(|name| acquire(name).now_or_never().unwrap()).collect();
        assert!(acquire(0).now_or_never().is_some());
        let (mut first, mut second) = (acquire(100), acquire(101));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        taken.pop();
        assert!(second.as_mut().now_or_never().is_none());
        assert!(first.now_or_never().is_some());
    }
}
