//! The link between the site and all mirrors. Connections share its rate equally.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

#[derive(Debug, Clone, Copy)]
pub(super) struct LinkSpeed {
    pub(super) bytes_per_second: usize,
    pub(super) round_trip: Duration,
}

impl LinkSpeed {
    pub(super) const FAST: Self = Self { bytes_per_second: 4_000_000, round_trip: Duration::from_millis(20) };
}

pub(super) struct Uplink {
    pub(super) speed: LinkSpeed,
    /// Tokio's mutex is fair, so the connections send alternately.
    turn: tokio::sync::Mutex<()>,
    outage_end: Mutex<Option<Instant>>,
}

impl Uplink {
    pub(super) fn new(speed: LinkSpeed) -> Self {
        Self { speed, turn: Default::default(), outage_end: Mutex::default() }
    }

    /// Delays all traffic for `duration`. The connections stay open.
    pub(super) fn interrupt(&self, duration: Duration) {
        *self.outage_end.lock() = Some(Instant::now() + duration);
    }

    pub(super) async fn wait_for_round_trip(&self) {
        self.wait_until_up().await;
        sleep(self.speed.round_trip).await;
    }

    /// Waits until `bytes` have crossed the link.
    pub(super) async fn carry(&self, bytes: usize) {
        let _turn = self.turn.lock().await;
        self.wait_until_up().await;
        sleep(transfer_time(bytes, self.speed.bytes_per_second)).await;
    }

    async fn wait_until_up(&self) {
        let outage_end = *self.outage_end.lock();
        if let Some(end) = outage_end {
            sleep_until(end).await;
        }
    }
}

pub(super) fn transfer_time(bytes: usize, bytes_per_second: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64)
}
