//! What a download does for the clients that request only a part of its file, and therefore cannot read it yet.
//!
//! Such a client briefly waits for the complete file, and is then forwarded to its mirror. The download pauses meanwhile,
//! unless somebody reads it. It finishes afterwards if the ranges amount to a download, so that the next client gets a hit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use imirror_base::os::tasks;
use imirror_content::family::ContentClass;
use imirror_protocol::download::timeouts;
use imirror_upstream::Requester;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Download;
use super::unread::CHECK_INTERVAL;

/// How long a download stays paused after a forwarded range, because the client usually requests another.
const PAUSE_AFTER_RANGE: Duration = Duration::from_secs(1);

/// The ranges of one download's file that have been forwarded.
#[derive(Default)]
pub(super) struct ForwardedRanges {
    running: watch::Sender<usize>,
    bytes: AtomicU64,
    keeps_download_running: AtomicBool,
}

impl Download {
    /// Waits until the download has ended, or until a range for `requester` should be forwarded instead. A request that
    /// cannot be forwarded waits for the end.
    pub async fn wait_for_range(self: &Arc<Self>, requester: &Requester, can_forward: bool) {
        self.add_waiter(requester);
        // The time counts from the download's start, so that a client with many ranges waits only once.
        let mut deadline =
            Instant::now() + timeouts::DEADLINE.saturating_sub(self.engine.clock.now().since(self.started));
        if self.spares_uplink() {
            deadline = deadline.max(requester.deadline());
        }
        if can_forward && deadline <= Instant::now() {
            return;
        }

        let _reader = self.unprotected_reader();
        if can_forward {
            let _ = timeout_at(deadline, self.wait_for_completion()).await;
        } else {
            self.wait_for_completion().await;
        }
    }

    /// Records that the client of `requester` gets `bytes` of the file from its mirror.
    pub fn record_forwarded_range(self: &Arc<Self>, requester: &Requester, bytes: u64) {
        let ranges = &self.forwarded_ranges;
        let forwarded = ranges.bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        let missing = self.total_len().unwrap_or(0).saturating_sub(self.partial.received_len());
        // The node needs the whole of an index of which clients read only the changed chunks.
        let is_worth_finishing = forwarded >= missing / 2 || self.object_metadata().class != ContentClass::Package;
        if is_worth_finishing && !ranges.keeps_download_running.swap(true, Ordering::Relaxed) {
            self.keep_running();
        }

        ranges.running.send_modify(|running| *running += 1);
        let download = self.clone();
        let requester = requester.to_unadmitted();
        tasks::spawn("wait for a forwarded range", async move {
            requester.wait_until_gone().await;
            sleep(PAUSE_AFTER_RANGE).await;
            download.forwarded_ranges.running.send_modify(|running| *running -= 1);
            download.updates.notify_waiters();
        });
    }

    /// Waits until the download should close its response, and leave the uplink to a forwarded range.
    pub(super) async fn wait_until_yielding_to_range(&self) {
        while !self.yields_to_range() {
            // The wait cannot fail, because `self` holds the sender.
            let _ = self.forwarded_ranges.running.subscribe().wait_for(|running| *running > 0).await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) async fn wait_while_yielding_to_range(&self) {
        self.wait_until(|| (!self.yields_to_range()).then_some(())).await;
    }

    fn yields_to_range(&self) -> bool {
        let is_forwarding = *self.forwarded_ranges.running.borrow() > 0;
        let can_resume = self.partial.total_length().is_some() && !self.has_all_bytes();
        is_forwarding && can_resume && !self.has_claimed_readers() && !self.spares_uplink()
    }

    /// Returns whether all or most bytes come from a cached file within the site. Such a download does not pause, and
    /// each range request waits for it until its own deadline.
    fn spares_uplink(&self) -> bool {
        let source = self.suppliers.lock().current.clone();
        source.is_assembled || (source.peer.is_some() && self.is_copy_of_cached_file())
    }
}
