//! Tells a busy peer from a silent one.
//!
//! All requests to a peer share one connection, which carries a limited number of them at a time. A request can
//! therefore receive nothing for seconds although the peer is sending at full speed. If that counted as a failure, the
//! file would cross the uplink again.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

/// A peer that sends this many bytes within a timeout is busy. Its keep-alive messages add up to much less.
const BUSY_PEER_BYTES_MIN: u64 = 16 * 1024;

/// How long a request waits for a busy peer. This leaves time for another source, because pacman gives up after ten
/// seconds without a byte.
const BUSY_PEER_WAIT_MAX: Duration = Duration::from_secs(6);

/// Counts the bytes that have been read from all request streams of one connection. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct LinkTraffic(Arc<AtomicU64>);

impl LinkTraffic {
    pub(super) fn record_received(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Awaits `work` with the timeout `limit`. The timeout starts again if the peer has sent data for other requests
    /// meanwhile, until `BUSY_PEER_WAIT_MAX` has passed.
    pub(super) async fn timeout_unless_busy<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let (mut work, started_at) = (pin!(work), Instant::now());
        loop {
            let before = self.0.load(Ordering::Relaxed);
            let is_busy = || self.0.load(Ordering::Relaxed) - before >= BUSY_PEER_BYTES_MIN;
            match timeout(limit, &mut work).await {
                Err(_) if is_busy() && started_at.elapsed() < BUSY_PEER_WAIT_MAX => {}
                result => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_is_extended_only_while_the_peer_sends_content() {
        const LIMIT: Duration = Duration::from_secs(1);
        for (bytes, writes, expected) in
            [(0, 0, LIMIT), (100, 100, LIMIT), (50_000, 5, 3 * LIMIT), (50_000, 100, BUSY_PEER_WAIT_MAX)]
        {
            let (traffic, started_at) = (LinkTraffic::default(), Instant::now());
            let other_requests = async {
                for _ in 0..writes {
                    tokio::time::sleep(Duration::from_millis(310)).await;
                    traffic.record_received(bytes);
                }
                pending::<()>().await
            };
            assert!(traffic.timeout_unless_busy(LIMIT, other_requests).await.is_err());
            assert_eq!(started_at.elapsed(), expected, "{writes} writes of {bytes} bytes");
        }
    }
}
