//! Keeps a download for which nobody waits from taking bandwidth or a connection from clients.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Download;
use crate::upstream::SMALL_FILE_BYTES_MAX;

/// How long a download continues on an idle node after its last client has gone. The client may try again, but the node
/// cannot see who else uses the uplink.
const ABANDONED_TRANSFER_TIME_MAX: Duration = Duration::from_secs(5);

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Download {
    fn is_awaited(&self) -> bool {
        self.has_readers() || self.options.requester.is_awaited()
    }

    /// Returns whether everybody has left a download that would still take much of the uplink. A prefetch has its own
    /// throttle instead.
    pub(super) fn is_abandoned(&self) -> bool {
        let is_long = self.partial.total_length() > Some(self.partial.received_byte_count() + SMALL_FILE_BYTES_MAX);
        is_long && !self.is_awaited() && self.options.throttle.is_none() && !self.is_copy_of_cached_file()
    }

    /// Waits until the current response should be closed. The download keeps its bytes, and requests the rest once it is
    /// not abandoned.
    pub(super) async fn wait_until_in_the_way(&self) {
        if self.options.throttle.is_some() {
            loop {
                self.options.requester.wait_until_blocking_demand().await;
                if !self.is_awaited() && self.partial.total_length().is_some() {
                    return;
                }
            }
        }
        let mut abandoned_at: Option<Instant> = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            match abandoned_at {
                _ if !self.is_abandoned() => abandoned_at = None,
                None => abandoned_at = Some(Instant::now()),
                Some(at) if at.elapsed() >= ABANDONED_TRANSFER_TIME_MAX || self.engine.upstreams.has_demand() => return,
                Some(_) => {}
            }
        }
    }
}
