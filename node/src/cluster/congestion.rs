//! The congestion control between nodes: Cubic, with the bytes in flight limited by the measured throughput.
//!
//! Cubic alone fills a link's queue until packets are lost. A relay can forward nothing while it waits for a
//! retransmission, and cannot make up for the pause on a link that is as fast as its source. The pauses of all hops of a
//! chain would therefore add up. If other traffic fills the queue anyway, the limit would only give the link away, so it
//! is lifted for a while.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The delivered bytes are counted over the path's shortest round trip plus this time.
const INTERVAL_MARGIN: Duration = Duration::from_millis(20);

/// The limit never falls below this. On a link of 10 Mbit/s, so many bytes queue for less than two intervals.
const WINDOW_LIMIT_BYTES_MIN: u64 = 40 * 1024;

/// If a queue keeps the limit near its minimum for this long, other traffic has filled that queue, or the link has less
/// than 8 Mbit/s. The limit helps in neither case.
const STARVATION_TIME: Duration = Duration::from_millis(300);

/// How long the limit is then lifted. Only a limited window can show whether the other traffic has ended.
const COMPETITION_TIME: Duration = Duration::from_secs(10);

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
    /// When the transfer last had either a short round trip or a limit well above the minimum.
    unhindered_at: Instant,
    lifted_until: Instant,
}

impl WindowLimit {
    fn new(now: Instant) -> Self {
        Self { interval_start: now, current_bytes: 0, previous_bytes: 0, unhindered_at: now, lifted_until: now }
    }

    fn record_delivery(&mut self, now: Instant, bytes: u64, round_trip: Duration, shortest_round_trip: Duration) {
        let (elapsed, interval) = (now.duration_since(self.interval_start), shortest_round_trip + INTERVAL_MARGIN);
        if elapsed >= interval {
            let previous_bytes = (self.current_bytes as f64 * interval.div_duration_f64(elapsed)) as u64;
            (self.interval_start, self.current_bytes, self.previous_bytes) = (now, 0, previous_bytes);
        }
        self.current_bytes += bytes;
        let was_idle = elapsed > 2 * round_trip;
        if was_idle || round_trip <= 2 * interval || self.bytes() > 2 * WINDOW_LIMIT_BYTES_MIN {
            self.unhindered_at = now;
        } else if now.duration_since(self.unhindered_at) >= STARVATION_TIME {
            self.lifted_until = now + COMPETITION_TIME;
        }
    }

    fn bytes(&self) -> u64 {
        if self.interval_start < self.lifted_until {
            return u64::MAX;
        }
        (2 * self.previous_bytes).max(self.current_bytes).max(WINDOW_LIMIT_BYTES_MIN)
    }
}

impl Controller for LimitedCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool, rtt: &RttEstimator) {
        self.limit.record_delivery(now, bytes, now.duration_since(sent), rtt.min());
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
                limit.record_delivery(now, window / 100, round_trip, shortest_round_trip);
            }
        }
        limit.bytes()
    }

    #[test]
    fn limit_is_lifted_for_a_while_if_other_traffic_fills_the_queue() {
        let (mut now, step) = (tokio::time::Instant::now().into_std(), Duration::from_millis(1));
        let mut limit = WindowLimit::new(now);
        let mut is_lifted_after = |time: Duration, round_trip| {
            for _ in 0..time.as_millis() {
                now += step;
                limit.record_delivery(now, 800, round_trip, step);
            }
            limit.bytes() == u64::MAX
        };
        assert!(!is_lifted_after(COMPETITION_TIME, step), "a relay of a slow download sees no queue");
        assert!(!is_lifted_after(STARVATION_TIME / 2, 50 * step));
        assert!(is_lifted_after(STARVATION_TIME, 50 * step));
        assert!(!is_lifted_after(COMPETITION_TIME, step));
    }

    #[test]
    fn window_fills_the_path_but_keeps_its_queue_short() {
        for (rate, round_trip_millis) in [(1_250_000, 1), (12_500_000, 1), (125_000_000, 1), (12_500_000, 80)] {
            let window_millis = settled_limit(rate, Duration::from_millis(round_trip_millis)) * 1000 / rate;
            assert!((round_trip_millis + 10..2 * round_trip_millis + 50).contains(&window_millis), "{window_millis}");
        }
    }
}
