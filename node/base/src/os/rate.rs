//! Bandwidth limiting. A caller that has exceeded the rate waits until the average is back within the limit.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A token bucket that allows bursts of a quarter of a second at the configured rate.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: Option<u64>,
    /// The number of rate limiters that share `bytes_per_second` equally, including this limiter.
    sharers: AtomicUsize,
    /// The time at which the token bucket will be full again, given all bytes transferred so far.
    refilled_at: Mutex<Option<Instant>>,
}

impl RateLimiter {
    /// Creates a rate limiter. A rate of `None` means unlimited.
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, sharers: AtomicUsize::new(1), refilled_at: Mutex::new(None) }
    }

    /// Returns the number of bytes in one burst, or `None` if there is no limit.
    pub fn burst_bytes(&self) -> Option<u64> {
        self.bytes_per_second.filter(|rate| *rate > 0).map(|rate| rate / 4)
    }

    /// Divides the rate equally among `sharers` users, each of which has its own `RateLimiter`.
    pub fn divide_rate_among(&self, sharers: usize) {
        self.sharers.store(sharers.max(1), Ordering::Relaxed);
    }

    /// Returns whether rate-limited data was transferred within the last second. Always false if there is no rate
    /// limit.
    pub fn was_used_recently(&self, now: Instant) -> bool {
        let refilled_at = self.refilled_at.lock();
        refilled_at.is_some_and(|until| until + Duration::from_secs(1) > now)
    }

    /// Counts `bytes` against the rate limit, and returns how long the caller must wait before transferring more.
    pub fn reserve_bytes(&self, bytes: u64, now: Instant) -> Duration {
        let Some(rate) = self.bytes_per_second.filter(|rate| *rate > 0) else { return Duration::ZERO };
        let sharers = self.sharers.load(Ordering::Relaxed);
        let mut refilled_at = self.refilled_at.lock();
        let begin = refilled_at.map_or(now, |t| t.max(now));
        let end = begin + Duration::from_secs_f64(bytes as f64 * sharers as f64 / rate as f64);
        *refilled_at = Some(end);
        end.saturating_duration_since(now).saturating_sub(Duration::from_millis(250))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn average_rate_stays_at_the_limit() {
        let limiter = RateLimiter::new(Some(1000));
        let start = Instant::now();
        let mut now = start;
        for _ in 0..100 {
            now += limiter.reserve_bytes(100, now);
        }
        let seconds = (now - start).as_secs_f64();
        assert!((9.0..=10.0).contains(&seconds), "{seconds}");
        assert!(RateLimiter::new(None).reserve_bytes(1 << 40, now).is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn shared_rate_is_divided_equally_among_limiters() {
        let limiter = RateLimiter::new(Some(1000));
        let start = Instant::now();
        assert!(!limiter.was_used_recently(start));
        limiter.divide_rate_among(4);
        let mut now = start;
        for _ in 0..10 {
            now += limiter.reserve_bytes(100, now);
        }
        let seconds = (now - start).as_secs_f64();
        assert!((3.0..=4.0).contains(&seconds), "{seconds}");
        assert!(limiter.was_used_recently(now) && !limiter.was_used_recently(now + Duration::from_secs(2)));
        // A rate limiter with an unlimited rate never reports recent use, even after a transfer.
        let unlimited = RateLimiter::new(None);
        unlimited.reserve_bytes(100, now);
        assert!(!unlimited.was_used_recently(now));
    }
}
