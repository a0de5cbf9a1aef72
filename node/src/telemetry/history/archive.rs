//! A copy of one node's traffic history that other nodes keep, so that the site's charts stay complete while that node
//! is down.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{History, Series, TOTALS_FIELD_COUNT, TimeSpan, TrafficTotals};
use crate::os::clock::Timestamp;

/// A copy of a node's traffic history. For each [`TimeSpan`], it maps the start of an interval (in seconds since 1970)
/// to the traffic in that interval. Intervals without traffic are omitted. The totals are stored as arrays, because
/// with field names a month of history would not fit into one report between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficArchive([BTreeMap<u64, [u64; TOTALS_FIELD_COUNT]>; 3]);

impl History {
    /// Returns a copy of the intervals of the traffic history whose totals can have changed since the time `since`.
    pub fn archive(&self, since: Timestamp) -> TrafficArchive {
        TrafficArchive(self.rings.each_ref().map(|ring| {
            let first = since.unix_seconds() / ring.step * ring.step;
            let intervals =
                ring.intervals_starting_within(first..=u64::MAX).filter(|(_, sums)| **sums != TrafficTotals::default());
            intervals.map(|(start, sums)| (start, sums.to_field_array())).collect()
        }))
    }
}

impl TrafficArchive {
    /// Merges newer traffic history from the same node into this archive. Intervals that are too old or lie in the
    /// future at `now` are dropped, so the archive's size is bounded even if that node's clock is wrong.
    pub fn merge(&mut self, update: Self, now: Timestamp) {
        for ((span, intervals), update) in TimeSpan::ALL.into_iter().zip(&mut self.0).zip(update.0) {
            for (start, numbers) in update {
                let known = intervals.entry(start).or_default();
                *known = std::array::from_fn(|i| known[i].max(numbers[i]));
            }
            let ((step, len), now) = (span.interval_seconds_and_count(), now.unix_seconds());
            // Allow a few intervals in the future, because clocks differ slightly.
            let current = now.saturating_sub(step * len as u64)..=now + 6 * step;
            intervals.retain(|start, _| start.is_multiple_of(step) && current.contains(start));
        }
    }

    /// Returns the archived node's transfer rates, for the same intervals as [`History::series`].
    pub fn series(&self, span: TimeSpan, now: Timestamp) -> Series {
        let (step, len) = span.interval_seconds_and_count();
        let first = (now.unix_seconds() / step).saturating_sub(len as u64 - 1) * step;
        let totals = |i: usize| self.0[span as usize].get(&(first + i as u64 * step)).copied();
        let totals: Vec<_> = (0..len).map(|i| totals(i).map(TrafficTotals::from_field_array)).collect();
        Series::from_totals(first, step, &totals, now)
    }

    /// Returns the totals of each hour that had traffic.
    pub fn hourly_totals(&self) -> impl Iterator<Item = (Timestamp, TrafficTotals)> {
        let hours = self.0[TimeSpan::Month as usize].iter();
        hours.map(|(start, numbers)| (Timestamp(start.saturating_mul(1000)), TrafficTotals::from_field_array(*numbers)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_793_534_400_000;

    #[test]
    fn incremental_updates_reproduce_the_history_and_expire() {
        let (mut history, mut archive, mut since) = (History::default(), TrafficArchive::default(), Timestamp(0));
        for i in 1..=500 {
            let now = Timestamp(START + i * 17_000);
            history.record(now, TrafficTotals { bytes_from_disk: i * 1_000_000, ..TrafficTotals::default() });
            if i % 5 == 0 {
                // Receiving an update twice must not count it twice.
                (0..2).for_each(|_| archive.merge(history.archive(since), now));
                since = now;
            }
        }
        for span in TimeSpan::ALL {
            assert_eq!(archive.series(span, since), history.series(span, since), "{span:?}");
        }
        assert_eq!(archive.hourly_totals().map(|(_, sums)| sums.bytes_from_disk).sum::<u64>(), 500_000_000);
        archive.merge(TrafficArchive::default(), Timestamp(since.0 + 32 * 86_400_000));
        assert_eq!(archive, TrafficArchive::default());
        archive.merge(history.archive(Timestamp(0)), Timestamp(START - 86_400_000));
        assert_eq!(archive, TrafficArchive::default(), "intervals in the future are dropped");
    }
}
