//! Measures transfer rates from completed downloads. All rates are in bytes per second.
//!
//! The rates do not distinguish mirrors, so a fast local mirror makes a zone's uplink look fast.

use alloc::collections::VecDeque;
use core::time::Duration;

use crate::time::Instant;

/// The minimum number of bytes from which a transfer rate is calculated. Smaller transfers show the latency of a link
/// rather than its rate.
pub(super) const RATE_SAMPLE_BYTES_MIN: u64 = 1 << 20;
/// Time is divided into periods of this length, and the highest measured transfer rate is kept for the current and the
/// previous period. A measurement is therefore remembered for 12 to 24 hours.
const PEAK_RATE_WINDOW: Duration = Duration::from_secs(12 * 3600);
/// The number of recent downloads that can contribute to one measurement of a link's transfer rate.
const DOWNLOADS_PER_MEASUREMENT_MAX: usize = 32;

/// The highest transfer rate that was measured in the last day. The highest rate is used because a slow server or
/// competing traffic lowers individual measurements.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeakTransferRate {
    /// The best rate of the 12-hour period with the number `period`, and the best rate of the period before. Zero means
    /// that there was no measurement.
    rates: [u64; 2],
    period: u64,
}

impl PeakTransferRate {
    pub(super) fn record(&mut self, now: Instant, rate: u64) {
        let [current, previous] = self.current_and_previous_peak(now);
        *self = Self { rates: [current.max(rate), previous], period: window_number_at(now) };
    }

    pub(super) fn get(&self, now: Instant) -> Option<u64> {
        self.current_and_previous_peak(now).into_iter().max().filter(|rate| *rate > 0)
    }

    fn current_and_previous_peak(&self, now: Instant) -> [u64; 2] {
        match window_number_at(now).saturating_sub(self.period) {
            0 => self.rates,
            1 => [0, self.rates[0]],
            _ => [0, 0],
        }
    }
}

fn window_number_at(now: Instant) -> u64 {
    now.since(Instant::default()).as_secs() / PEAK_RATE_WINDOW.as_secs()
}

/// Measures the rate of a link by adding up the downloads that shared it.
#[derive(Clone, Debug, Default)]
pub(super) struct RateMeter {
    /// The start and the size of each recent download, in order of completion.
    downloads: VecDeque<(Instant, u64)>,
}

impl RateMeter {
    /// Records a download that has just ended. Returns the highest rate over any interval that ends now and contains
    /// enough data. Only downloads that lie entirely within an interval count, so the rate is never overestimated.
    pub(super) fn record(&mut self, now: Instant, bytes: u64, took: Duration) -> Option<u64> {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if self.downloads.len() == DOWNLOADS_PER_MEASUREMENT_MAX {
            self.downloads.pop_front();
        }
        self.downloads.push_back((Instant::from_micros(now.as_micros().saturating_sub(micros)), bytes));
        let rate_since = |since: Instant| {
            let within = self.downloads.iter().filter(|(start, _)| *start >= since);
            let bytes: u128 = within.map(|(_, bytes)| u128::from(*bytes)).sum();
            if bytes < u128::from(RATE_SAMPLE_BYTES_MIN) {
                return None;
            }
            let rate = (bytes * 1_000_000).checked_div(now.since(since).as_micros())?;
            u64::try_from(rate).ok()
        };
        // Consider only intervals that start at most twice this download's duration (or one second) ago. A longer
        // interval would probably include time in which the link was idle.
        let gap_max = took.saturating_mul(2).max(Duration::from_secs(1));
        let starts = self.downloads.iter().map(|(start, _)| *start).filter(|start| now.since(*start) <= gap_max);
        starts.filter_map(rate_since).max()
    }
}

/// Returns whether two transfer rates differ by more than 25%. Only such a change is reported to other nodes.
pub(super) fn rates_differ_significantly(one: u64, other: u64) -> bool {
    one.abs_diff(other) > one.min(other) / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn concurrent_downloads_are_added_and_small_ones_measure_nothing() {
        let mut meter = RateMeter::default();
        assert_eq!(meter.record(instant_at(11), 500_000, SECOND), None);
        assert_eq!(meter.record(instant_at(12), 1_500_000, 2 * SECOND), Some(1_000_000));
        assert_eq!(meter.record(instant_at(500), 500_000, SECOND), None, "the link was idle in between");
        assert_eq!(meter.record(instant_at(900), u64::MAX, Duration::ZERO), None);
    }

    #[test]
    fn best_rate_outlasts_slower_measurements_and_expires_within_a_day() {
        let mut best = PeakTransferRate::default();
        best.record(instant_at(10), 800);
        best.record(instant_at(13 * 3600), 100);
        assert_eq!([23, 25, 37].map(|hours| best.get(instant_at(hours * 3600))), [Some(800), Some(100), None]);
    }
}
