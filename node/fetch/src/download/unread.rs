//! Keeps a download for which nobody waits from taking bandwidth or a connection from clients.

use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_upstream::SMALL_FILE_BYTES_MAX;
use tokio::time::{Instant, sleep};

use super::Download;

/// How long a download continues on an idle node after its last client has gone. The client may try again, but the node
/// cannot see who else uses the uplink.
pub const ABANDONED_TRANSFER_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a download that has paused because no client reads it waits for a client before it ends. A later
/// fetch can resume the file.
const UNREAD_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a download of unknown length waits for a new reader after the last one has left.
const UNREAD_UNKNOWN_LENGTH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Download {
    pub(super) fn is_awaited(&self) -> bool {
        self.has_readers() || self.options.requester.is_awaited()
    }

    /// Returns whether everybody has left a download that would still take much of the uplink. A prefetch has its own
    /// throttle instead.
    pub(super) fn is_abandoned(&self) -> bool {
        let is_long = self.partial.total_length() > Some(self.partial.received_len() + SMALL_FILE_BYTES_MAX);
        is_long && !self.is_awaited() && self.options.throttle.is_none() && !self.is_copy_of_cached_file()
    }

    /// Pauses a download that no client reads and that is not worth caching otherwise. Returns when the download is
    /// needed again, usually because a client has started to read it. Fails after a timeout.
    pub(super) async fn wait_for_reader(&self) -> Result<(), Fault> {
        let needed_again = self.wait_until(|| (self.should_continue() && !self.is_abandoned()).then_some(()));
        // A body of unknown length may never end, so abandon it soon after its last reader leaves. The short delay
        // covers a request that has joined but has not started to read.
        let may_be_endless = self.partial.total_length().is_none() && self.has_had_readers() && !self.has_readers();
        let timeout = if may_be_endless { UNREAD_UNKNOWN_LENGTH_TIMEOUT } else { UNREAD_DOWNLOAD_TIMEOUT };
        tokio::time::timeout(timeout, needed_again)
            .await
            .map_err(|_| Fault::internal("the download was cancelled because all clients disconnected"))
    }

    /// Returns an error once the request for the rest of the file has long waited for a connection without a reader. A
    /// later fetch can resume the file.
    pub(super) async fn wait_until_abandoned_in_queue(&self) -> Fault {
        let mut unread_seconds = 0;
        while unread_seconds < UNREAD_DOWNLOAD_TIMEOUT.as_secs() {
            sleep(Duration::from_secs(1)).await;
            let is_unread = self.options.requester.is_queued() && !self.has_readers();
            unread_seconds = if is_unread { unread_seconds + 1 } else { 0 };
        }
        Fault::internal("the download was suspended, because no client reads it and others need its connection")
    }

    /// Waits until the current response should be closed. The download keeps its bytes, and requests the rest once it is
    /// not abandoned.
    pub(super) async fn wait_until_in_the_way(&self) {
        if self.options.throttle.is_some() {
            loop {
                self.options.requester.wait_until_blocking_demand().await;
                if !self.is_awaited() && !self.options.requester.is_queued() && self.partial.total_length().is_some() {
                    return;
                }
            }
        }
        let mut abandoned_at: Option<Instant> = None;
        loop {
            while self.has_readers() {
                abandoned_at = None;
                self.reader_left.notified().await;
            }
            sleep(CHECK_INTERVAL).await;
            if !self.is_abandoned() {
                abandoned_at = None;
                continue;
            }
            match abandoned_at {
                None => abandoned_at = Some(Instant::now()),
                Some(at) if at.elapsed() >= ABANDONED_TRANSFER_TIME_MAX || self.engine.host_limits.has_demand() => {
                    return;
                }
                Some(_) => {}
            }
        }
    }
}
