//! Throttles prefetch downloads. A download runs at full speed as soon as a client reads it.

use std::time::Duration;

use imirror_base::os::rate::RateLimiter;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Download;

/// Prefetch downloads pause while clients download from upstream, but for at most this long at a time. After a longer
/// pause the server might close the connection.
const PREFETCH_PAUSE_MAX: Duration = Duration::from_secs(20);
const CLIENT_DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The throttle that all prefetch downloads share.
#[derive(Debug)]
pub struct PrefetchThrottle {
    limiter: RateLimiter,
    is_allowed: watch::Sender<bool>,
}

impl PrefetchThrottle {
    /// Creates a throttle with a combined rate limit. `None` means unlimited.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { limiter: RateLimiter::new(bytes_per_second), is_allowed: watch::Sender::new(true) }
    }

    /// Resumes or pauses all throttled downloads.
    pub fn set_downloads_allowed(&self, is_allowed: bool) {
        self.is_allowed.send_if_modified(|current| std::mem::replace(current, is_allowed) != is_allowed);
    }

    /// Counts `bytes` against the prefetch rate limit, and waits until the download may continue.
    pub(crate) async fn wait_until_prefetch_may_continue(
        &self,
        bytes: u64,
        clients_are_downloading: impl Fn() -> bool,
    ) {
        tokio::time::sleep(self.limiter.reserve_bytes(bytes, Instant::now())).await;
        let clients_finished = async {
            while clients_are_downloading() {
                tokio::time::sleep(CLIENT_DOWNLOAD_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(PREFETCH_PAUSE_MAX, clients_finished).await;
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.is_allowed.subscribe().wait_for(|is_allowed| *is_allowed).await;
    }
}

impl Download {
    /// Returns whether the node slows the download down on purpose.
    pub(super) fn is_throttled(&self) -> bool {
        (self.options.throttle.is_some() || self.destination.is_replica()) && !self.has_readers()
    }

    /// Waits as long as the prefetch throttle requires, until a client starts to read the download, or until the whole
    /// file has arrived. Requests and a shutdown wait for the commit of a complete file without reading it.
    pub(super) async fn wait_for_prefetch_throttle(&self, bytes: u64) {
        let Some(throttle) = &self.options.throttle else { return };
        tokio::select! {
            biased;
            () = self.wait_until(|| self.has_readers().then_some(())) => {}
            () = throttle.wait_until_prefetch_may_continue(bytes, || self.engine.active.has_clients_reading_upstream()) => {}
            // This branch comes last, so that the last chunk still counts against the rate limit.
            () = self.wait_until(|| self.has_all_bytes().then_some(())) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn prefetch_waits_for_rate_limit_client_downloads_and_time_window() {
        let throttle = PrefetchThrottle::new(Some(1000));
        let start = Instant::now();
        for _ in 0..10 {
            throttle.wait_until_prefetch_may_continue(1000, || false).await;
        }
        let elapsed = start.elapsed().as_millis();
        assert!((9_500..=10_000).contains(&elapsed), "{elapsed} ms for 10,000 bytes at 1,000 a second");

        let throttle = PrefetchThrottle::new(None);
        let start = Instant::now();
        let busy = Cell::new(10);
        throttle
            .wait_until_prefetch_may_continue(1, || {
                busy.set(busy.get() - 1);
                busy.get() > 0
            })
            .await;
        assert_eq!(start.elapsed(), 9 * CLIENT_DOWNLOAD_POLL_INTERVAL, "the prefetch waits for client downloads");
        let start = Instant::now();
        throttle.wait_until_prefetch_may_continue(1, || true).await;
        assert_eq!(start.elapsed(), PREFETCH_PAUSE_MAX);

        throttle.set_downloads_allowed(false);
        let closed =
            tokio::time::timeout(Duration::from_secs(3600), throttle.wait_until_prefetch_may_continue(1, || false))
                .await;
        assert!(closed.is_err(), "nothing is downloaded outside the prefetch window");
        let opened = async { throttle.set_downloads_allowed(true) };
        let waiting = throttle.wait_until_prefetch_may_continue(1, || false);
        futures_util::future::join(waiting, opened).await;
    }
}
