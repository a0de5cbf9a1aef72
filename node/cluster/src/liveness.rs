//! Distinguishes a busy peer from one that has stopped or is unreachable.
//!
//! A request can receive nothing for seconds although the peer is alive: it may be sending other files, waiting for its
//! disk, or recovering lost packets on a congested link. If that counted as a failure, the file would cross the uplink
//! again. A peer is therefore pinged during a pause. Its acknowledgements are exempt from congestion control (RFC 9002
//! section 7), so they arrive even when its data cannot.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use imirror_protocol::download::timeouts;
use quinn::Connection;
use tokio::time::{Instant, timeout};

/// The number of steps in the second half of a timeout. Each step sends a ping, because some may be lost. Each also waits
/// until this node gets to run, so that its own overload does not count as the peer's silence.
const TIMEOUT_STEPS: u32 = 10;

/// Checks whether the peer of one connection is alive. `Default` gives a value without a connection,
/// which never extends a timeout.
#[derive(Clone)]
pub struct PeerLiveness {
    /// Sends a ping, and returns the number of packets that have arrived so far.
    ping: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl PeerLiveness {
    pub(super) fn of(connection: Connection) -> Self {
        let ping = move || {
            // quinn cannot send a PING frame on request, but every release of imirror ignores an empty stream.
            drop(connection.open_uni().now_or_never());
            connection.stats().udp_rx.datagrams
        };
        Self { ping: Arc::new(ping) }
    }

    /// Awaits `work` with the timeout `limit`. The timeout starts again if any packet has arrived from the peer in its
    /// second half, until `timeouts::BUSY_PEER` has passed. An ordinary pause ends in the first half, and costs nothing.
    ///
    /// # Errors
    ///
    /// Returns the total waiting time if the timeout has expired.
    pub(super) async fn timeout_unless_alive<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        let mut work = pin!(work);
        let started_at = Instant::now();
        loop {
            if let Ok(result) = timeout(limit / 2, &mut work).await {
                return Ok(result);
            }
            let packets_before = (self.ping)();
            let mut is_alive = false;
            for _ in 0..TIMEOUT_STEPS {
                if let Ok(result) = timeout(limit / 2 / TIMEOUT_STEPS, &mut work).await {
                    return Ok(result);
                }
                is_alive = is_alive || (self.ping)() > packets_before;
            }
            if !is_alive || started_at.elapsed() >= timeouts::BUSY_PEER {
                return Err(started_at.elapsed());
            }
        }
    }
}

impl Default for PeerLiveness {
    fn default() -> Self {
        Self { ping: Arc::new(|| 0) }
    }
}

impl fmt::Debug for PeerLiveness {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PeerLiveness").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn time_in_which_this_node_does_not_run_is_not_the_peers_silence() {
        let liveness = PeerLiveness::default();
        let (sender, response) = tokio::sync::oneshot::channel();
        let respond_after_own_delays = async {
            for _ in 0..3 {
                tokio::time::advance(LIMIT).await;
                tokio::time::sleep(LIMIT / 100).await;
            }
            sender.send(())
        };
        let (result, _) = tokio::join!(liveness.timeout_unless_alive(LIMIT, response), respond_after_own_delays);
        assert_eq!(result, Ok(Ok(())));
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_extended_only_while_the_peer_acknowledges_some_pings() {
        for (lifetime, expected) in
            [(Duration::ZERO, LIMIT), (2 * LIMIT, 3 * LIMIT), (Duration::MAX, timeouts::BUSY_PEER)]
        {
            let pings = AtomicU64::new(0);
            let started_at = Instant::now();
            // The link loses four of five pings.
            let ping = move || pings.fetch_add((started_at.elapsed() < lifetime).into(), Ordering::Relaxed) / 5;
            let liveness = PeerLiveness { ping: Arc::new(ping) };
            let result = liveness.timeout_unless_alive(LIMIT, pending::<()>()).await;
            assert_eq!(result, Err(expected), "alive for {lifetime:?}");
        }
    }
}
