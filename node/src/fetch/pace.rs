//! Throttles prefetch downloads. As soon as a client reads one, it runs at full speed.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::Download;
use crate::os::rate::Limiter;

/// Longest pause in prefetching while clients download from upstream. After a longer pause the server might close the
/// connection.
const YIELD_MAX: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The throttle that all prefetch downloads share.
#[derive(Debug)]
pub struct Pace {
    limiter: Limiter,
    is_open: watch::Sender<bool>,
}

impl Pace {
    /// Creates a throttle with a combined rate limit. `None` means unlimited.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { limiter: Limiter::new(bytes_per_second), is_open: watch::Sender::new(true) }
    }

    /// Resumes or pauses all throttled downloads.
    pub fn open(&self, is_open: bool) {
        self.is_open.send_if_modified(|was| std::mem::replace(was, is_open) != is_open);
    }

    /// Accounts for `bytes` received, and waits until the download may continue.
    async fn keep(&self, bytes: u64, clients_wait: impl Fn() -> bool) {
        tokio::time::sleep(self.limiter.take(bytes, Instant::now())).await;
        let yielded = async {
            while clients_wait() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(YIELD_MAX, yielded).await;
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_open.subscribe().wait_for(|is_open| *is_open).await;
    }
}

impl Download {
    /// Waits as long as the throttle requires, or until a reader joins.
    pub(super) async fn keep_pace(&self, bytes: u64) {
        let Some(pace) = &self.terms.pace else { return };
        tokio::select! {
            biased;
            () = self.until(|| self.is_read().then_some(())) => {}
            () = pace.keep(bytes, || self.fetcher.handles().downloads.clients_download()) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn throttle_waits_for_rate_limit_clients_and_window() {
        let pace = Pace::new(Some(1000));
        let start = Instant::now();
        for _ in 0..10 {
            pace.keep(1000, || false).await;
        }
        let taken = start.elapsed().as_millis();
        assert!((9_500..=10_000).contains(&taken), "{taken} ms for 10,000 bytes at 1,000 a second");

        let pace = Pace::new(None);
        let (start, busy) = (Instant::now(), Cell::new(10));
        pace.keep(1, || {
            busy.set(busy.get() - 1);
            busy.get() > 0
        })
        .await;
        assert_eq!(start.elapsed(), 9 * LOOK_EVERY, "until the clients have got theirs");
        let start = Instant::now();
        pace.keep(1, || true).await;
        assert_eq!(start.elapsed(), YIELD_MAX);

        pace.open(false);
        let closed = tokio::time::timeout(Duration::from_secs(3600), pace.keep(1, || false)).await;
        assert!(closed.is_err(), "nothing comes outside of the window");
        let (opened, kept) = (async { pace.open(true) }, pace.keep(1, || false));
        futures_util::future::join(kept, opened).await;
    }
}
