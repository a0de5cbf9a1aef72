//! The congestion control between nodes: Cubic, with the bytes in flight limited by the measured throughput.
//!
//! Cubic alone fills a link's queue until packets are lost. A relay can forward nothing while it waits for a
//! retransmission, and cannot make up for the pause on a link that is as fast as its source. The pauses of all hops of a
//! chain would therefore add up.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The delivered bytes are counted over the path's shortest round trip plus this time.
const INTERVAL_MARGIN: Duration = Duration::from_millis(20);

/// The limit never falls below this, so a transfer keeps a share of a link whose queue other traffic has filled.
const WINDOW_LIMIT_BYTES_MIN: u64 = 64 * 1024;

pub(super) struct LimitedCubicFactory;

impl ControllerFactory for LimitedCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LimitedCubic { cubic: Arc::new(CubicConfig::default()).build(now, mtu), limit: WindowLimit::new(now) })
    }
}

struct LimitedCubic {
    cubic: Box<dyn Controller>,
    limit: WindowLimit,
}

/// Allows twice as many bytes in flight as were delivered in one interval. The limit therefore grows on an idle path,
/// and stops growing when a round trip takes two intervals.
#[derive(Clone, Copy)]
struct WindowLimit {
    interval_start: Instant,
    current_bytes: u64,
    previous_bytes: u64,
}

impl WindowLimit {
    fn new(now: Instant) -> Self {
        Self { interval_start: now, current_bytes: 0, previous_bytes: 0 }
    }

    fn record_delivery(&mut self, now: Instant, bytes: u64, shortest_round_trip: Duration) {
        let (elapsed, interval) = (now.duration_since(self.interval_start), shortest_round_trip + INTERVAL_MARGIN);
        if elapsed >= interval {
            let previous_bytes = (self.current_bytes as f64 * interval.div_duration_f64(elapsed)) as u64;
            *self = Self { previous_bytes, ..Self::new(now) };
        }
        self.current_bytes += bytes;
    }

    fn bytes(&self) -> u64 {
        (2 * self.previous_bytes).max(self.current_bytes).max(WINDOW_LIMIT_BYTES_MIN)
    }
}

impl Controller for LimitedCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.limit.record_delivery(now, bytes, rtt.min());
        // Cubic's window must not grow while it is unused, or a loss would not reduce the rate.
        self.cubic.on_ack(now, sent, bytes, is_app_limited || self.cubic.window() > self.limit.bytes(), rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().min(self.limit.bytes())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), limit: self.limit })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit after 30 round trips on a path with `rate` bytes per second and an endless queue.
    fn settled_limit(rate: u64, shortest_round_trip: Duration) -> u64 {
        let mut now = tokio::time::Instant::now().into_std();
        let mut limit = WindowLimit::new(now);
        for _ in 0..30 {
            let window = limit.bytes();
            let round_trip = Duration::from_secs_f64(window as f64 / rate as f64).max(shortest_round_trip);
            for _ in 0..100 {
                now += round_trip / 100;
                limit.record_delivery(now, window / 100, shortest_round_trip);
            }
        }
        limit.bytes()
    }

    #[test]
    fn window_fills_the_path_but_keeps_its_queue_short() {
        assert_eq!(settled_limit(1_250_000, Duration::from_millis(1)), WINDOW_LIMIT_BYTES_MIN);
        for (rate, round_trip_millis) in [(12_500_000, 1), (125_000_000, 1), (12_500_000, 80)] {
            let window_millis = settled_limit(rate, Duration::from_millis(round_trip_millis)) * 1000 / rate;
            assert!((round_trip_millis + 10..2 * round_trip_millis + 50).contains(&window_millis), "{window_millis}");
        }
    }
}
