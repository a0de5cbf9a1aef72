//! The recent rate of each upstream host, for display.

use std::collections::VecDeque;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use parking_lot::Mutex;

use super::status::{UpstreamRate, start_of_minute};
use super::waits::bytes_per_second;

const HOSTS_MAX: usize = 100;

/// A transfer below both limits may have arrived together with its headers, so its time says nothing about the host.
const MEASURABLE_BYTES_MIN: u64 = 256 * 1024;
const MEASURABLE_TIME_MIN: Duration = Duration::from_millis(100);

/// The weighted sums of each host's transfers, most recently used host first.
#[derive(Debug, Default)]
pub(super) struct UpstreamRates(Mutex<VecDeque<HostTransfers>>);

#[derive(Debug)]
struct HostTransfers {
    host: String,
    bytes: u64,
    time: Duration,
    at: Timestamp,
}

impl UpstreamRates {
    pub(super) fn record(&self, now: Timestamp, host: &str, bytes: u64, time: Duration) {
        if bytes < MEASURABLE_BYTES_MIN && time < MEASURABLE_TIME_MIN {
            return;
        }
        let mut sums = HostTransfers { host: host.into(), bytes, time, at: start_of_minute(now) };
        let mut hosts = self.0.lock();
        let index = hosts.iter().position(|known| known.host == host);
        if let Some(earlier) = index.and_then(|index| hosts.remove(index)) {
            // Earlier transfers lose half of their weight each minute.
            let divisor = 1u32 << (sums.at.since(earlier.at).as_secs() / 60).min(31);
            sums.bytes += earlier.bytes / u64::from(divisor);
            sums.time += earlier.time / divisor;
        }
        hosts.push_front(sums);
        hosts.truncate(HOSTS_MAX);
    }

    pub(super) fn latest(&self) -> Vec<UpstreamRate> {
        let describe = |sums: &HostTransfers| UpstreamRate {
            host: sums.host.clone(),
            rate: bytes_per_second(sums.bytes, sums.time),
            at: sums.at,
        };
        self.0.lock().iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_the_latest_measurable_transfers_and_hosts_are_bounded() {
        let rates = UpstreamRates::default();
        for (minute, bytes, milliseconds, expected) in
            [(0, 1000, 1000, 1000), (0, 3000, 1000, 2000), (60, 9000, 1, 2000), (60, 500, 1000, 500)]
        {
            rates.record(Timestamp(minute * 60_000), "example.org", bytes, Duration::from_millis(milliseconds));
            assert_eq!(rates.latest()[0].rate, expected);
        }
        (0..999)
            .for_each(|number| rates.record(Timestamp(0), &format!("{number}.example.org"), 1, MEASURABLE_TIME_MIN));
        assert_eq!(rates.latest().len(), HOSTS_MAX);
    }
}
