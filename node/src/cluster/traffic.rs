//! Tells a busy peer from a silent one.
//!
//! All requests to a peer share one connection, which carries a limited number of them at a time. A request can
//! therefore receive nothing for seconds although the peer is sending at full speed. If that counted as a failure, the
//! file would cross the uplink again. The same holds if this node is too busy to send the request or to read the response.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imirror_protocol::download::timeouts;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

/// A peer that sends this many bytes within a timeout is busy. Its keep-alive messages add up to much less.
const BUSY_PEER_BYTES_MIN: u64 = 16 * 1024;

/// The number of times that this node must get to run in the second half of a timeout. A request and its response pass
/// through several tasks, each of which waits for its turn on an overloaded node.
const TIMEOUT_STEPS: u32 = 10;

/// Counts the bytes that have been read from all request streams of one connection. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct LinkTraffic(Arc<AtomicU64>);

impl LinkTraffic {
    pub(super) fn record_received(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Awaits `work` with the timeout `limit`. The timeout starts again if the peer has sent data for other requests
    /// meanwhile, until `timeouts::BUSY_PEER` has passed.
    pub(super) async fn timeout_unless_busy<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let (mut work, started_at) = (pin!(work), Instant::now());
        loop {
            let before = self.0.load(Ordering::Relaxed);
            let is_busy = || self.0.load(Ordering::Relaxed) - before >= BUSY_PEER_BYTES_MIN;
            match timeout_without_own_delays(limit, &mut work).await {
                Err(_) if is_busy() && started_at.elapsed() < timeouts::BUSY_PEER => {}
                result => return result,
            }
        }
    }
}

/// Awaits `work` for `limit`, plus the time by which this node is late for its own timers. The first half is a single
/// step, so that an ordinary pause causes no wake-ups.
async fn timeout_without_own_delays<T>(
    limit: Duration,
    work: &mut (impl Future<Output = T> + Unpin),
) -> Result<T, Elapsed> {
    let mut result = timeout(limit / 2, &mut *work).await;
    for _ in 0..TIMEOUT_STEPS {
        if result.is_ok() {
            break;
        }
        result = timeout(limit / 2 / TIMEOUT_STEPS, &mut *work).await;
    }
    result
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn time_in_which_this_node_does_not_run_is_not_the_peers_silence() {
        let traffic = LinkTraffic::default();
        let (sender, response) = tokio::sync::oneshot::channel();
        let respond_after_own_delays = async {
            for _ in 0..3 {
                tokio::time::advance(LIMIT).await;
                tokio::time::sleep(LIMIT / 100).await;
            }
            sender.send(())
        };
        let (result, _) = tokio::join!(traffic.timeout_unless_busy(LIMIT, response), respond_after_own_delays);
        assert_eq!(result, Ok(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_extended_only_while_the_peer_sends_content() {
        for (bytes, writes, expected) in
            [(0, 0, LIMIT), (100, 100, LIMIT), (50_000, 5, 3 * LIMIT), (50_000, 100, timeouts::BUSY_PEER)]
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
