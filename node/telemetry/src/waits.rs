//! Decides what a response has waited for, and which of a client's downloads were slow. A slow mirror can cost a minute
//! with packages that take a second each, so consecutive downloads are judged together.

use std::time::Duration;

use imirror_base::os::clock::Timestamp;

use super::status::{SlowDownload, WaitCause, start_of_minute};

/// A shorter delay is not attributed to the client or to the node. Hits that take less time are not examined at all.
pub const NOTICEABLE_DELAY: Duration = Duration::from_secs(1);

/// A series of downloads that takes less time is not slow, whatever its rate.
const SLOW_TIME_MIN: Duration = Duration::from_secs(5);

/// A series with this many bytes per second is merely large.
const FAST_RATE_MIN: u64 = 10 << 20;

/// A longer pause ends a series of downloads.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The number of slow series that are kept for each client, and also the number of series that can still become slow.
pub(super) const SERIES_MAX: usize = 5;

/// How a response has spent its time.
#[derive(Debug, Clone, Copy)]
pub struct ResponseTimes {
    pub total: Duration,
    /// The part of `total` in which the node had nothing to send.
    pub without_data: Duration,
    /// The part of `without_data` in which the request was waiting for a connection to upstream.
    pub queued: Duration,
}

impl ResponseTimes {
    /// Returns the cause of the longest wait, for a response whose bytes came from `source`.
    pub fn main_cause(self, source: WaitCause) -> WaitCause {
        let for_client = self.total.saturating_sub(self.without_data);
        if for_client >= NOTICEABLE_DELAY && for_client > self.without_data {
            WaitCause::Client
        } else if self.queued > self.without_data / 2 {
            WaitCause::Queue
        } else {
            source
        }
    }
}

/// A response that has just ended. [`SlowDownload`] describes `cause` and `source`.
#[derive(Debug)]
pub struct TimedResponse {
    pub started: Timestamp,
    pub ended: Timestamp,
    pub bytes: u64,
    pub cause: WaitCause,
    pub source: String,
}

#[derive(Debug)]
struct DownloadSeries {
    /// The first start, the last end and the bytes of all responses.
    whole: TimedResponse,
    requests: u64,
    summed_time: Duration,
}

impl DownloadSeries {
    /// The sum counts parallel downloads twice, and the span includes pauses, so the smaller is closer to the wait.
    fn time(&self) -> Duration {
        self.summed_time.min(self.whole.ended.since(self.whole.started))
    }

    fn rate(&self) -> u64 {
        bytes_per_second(self.whole.bytes, self.time())
    }

    fn is_slow(&self) -> bool {
        self.time() >= SLOW_TIME_MIN && self.rate() < FAST_RATE_MIN
    }

    fn is_continued_by(&self, next: &TimedResponse) -> bool {
        let has_same_cause = self.whole.cause == next.cause && self.whole.source == next.source;
        has_same_cause && next.started.since(self.whole.ended) <= PAUSE_MAX
    }
}

/// The latest series of downloads of one client, newest first.
#[derive(Debug, Default)]
pub(super) struct ClientWaits(Vec<DownloadSeries>);

impl ClientWaits {
    pub(super) fn record(&mut self, response: TimedResponse) {
        let summed_time = response.ended.since(response.started);
        let mut series = DownloadSeries { whole: response, requests: 1, summed_time };
        if let Some(index) = self.0.iter().position(|known| known.is_continued_by(&series.whole)) {
            let earlier = self.0.remove(index);
            series.whole.started = series.whole.started.min(earlier.whole.started);
            series.whole.bytes += earlier.whole.bytes;
            series.requests += earlier.requests;
            series.summed_time += earlier.summed_time;
        }
        // A series displaces only others of its kind, so that fast downloads do not erase the slow ones.
        let is_slow = series.is_slow();
        let mut same_kind = self.0.iter().enumerate().filter(|(_, known)| known.is_slow() == is_slow);
        if let Some((oldest, _)) = same_kind.nth(SERIES_MAX - 1) {
            self.0.remove(oldest);
        }
        self.0.insert(0, series);
    }

    pub(super) fn slow_downloads(&self) -> impl Iterator<Item = SlowDownload> {
        self.0.iter().filter(|series| series.is_slow()).map(|series| SlowDownload {
            at: start_of_minute(series.whole.ended),
            requests: series.requests,
            seconds: series.time().as_secs(),
            rate: round_to_two_digits(series.rate()),
            cause: series.whole.cause,
            source: series.whole.source.clone(),
        })
    }
}

/// Returns the rate of a transfer, which is assumed to have taken at least a millisecond.
pub(super) fn bytes_per_second(bytes: u64, time: Duration) -> u64 {
    (bytes as f64 / time.as_secs_f64().max(0.001)) as u64
}

fn round_to_two_digits(number: u64) -> u64 {
    let unit = 10u64.pow(number.max(10).ilog10() - 1);
    (number + unit / 2) / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(start: u64, end: u64, bytes: u64) -> TimedResponse {
        let [started, ended] = [start, end].map(|second| Timestamp(second * 1000));
        TimedResponse { started, ended, bytes, cause: WaitCause::Upstream, source: "example.org".into() }
    }

    #[test]
    fn longest_wait_names_the_cause() {
        use WaitCause::*;
        for (milliseconds, source, expected) in [
            ([9000, 8900, 0], Upstream, Upstream),
            ([9000, 8900, 3000], Upstream, Upstream),
            ([9000, 8900, 6000], Upstream, Queue),
            ([9000, 8900, 0], Peer, Peer),
            ([9000, 500, 400], Upstream, Client),
            ([9000, 0, 0], Node, Client),
            ([5, 0, 0], Upstream, Upstream),
        ] {
            let [total, without_data, queued] = milliseconds.map(Duration::from_millis);
            assert_eq!(ResponseTimes { total, without_data, queued }.main_cause(source), expected, "{milliseconds:?}");
        }
    }

    #[test]
    fn consecutive_and_parallel_downloads_are_judged_together() {
        for (downloads, expected) in [
            (&[(0, 40, 12_345_678)][..], Some((40, 310_000))),
            (&[(0, 30, 0)], Some((30, 0))),
            (&[(0, 40, 4 << 30)], None),
            (&[(0, 4, 10)], None),
            (&[(0, 2, 200), (2, 4, 200), (6, 8, 200)], Some((6, 100))),
            (&[(0, 4, 10), (0, 4, 10)], None),
            (&[(1, 8, 500), (0, 10, 500)], Some((10, 100))),
            (&[(0, 4, 10), (60, 64, 10)], None),
        ] {
            let mut waits = ClientWaits::default();
            downloads.iter().for_each(|&(start, end, bytes)| waits.record(response(start, end, bytes)));
            assert_eq!(waits.slow_downloads().next().map(|it| (it.seconds, it.rate)), expected, "{downloads:?}");
        }
    }

    #[test]
    fn series_are_bounded_and_fast_ones_do_not_displace_slow_ones() {
        let mut waits = ClientWaits::default();
        (0..50).for_each(|minute| waits.record(response(minute * 60, minute * 60 + 9, 1)));
        (50..99).for_each(|minute| waits.record(response(minute * 60, minute * 60, 1)));
        assert_eq!(Vec::from_iter(waits.slow_downloads().map(|it| it.at.0 / 60_000)), [49, 48, 47, 46, 45]);
        assert_eq!(waits.0.len(), 2 * SERIES_MAX);
    }
}
