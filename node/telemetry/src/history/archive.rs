//! A copy of one node's traffic history that other nodes keep, so that the site's charts stay complete while that node
//! is down.

use std::collections::BTreeMap;

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::{ChartTimeSpan, TOTALS_FIELD_COUNT, TrafficHistory, TrafficRateSeries, TrafficTotals};

/// A copy of a node's traffic history that is kept on another node. For each chart resolution, it maps the start of an
/// interval (in seconds since 1970) to the traffic in that interval. Intervals without traffic are omitted. The totals
/// are stored as arrays, because with JSON field names a month of history would exceed the size limit for a message
/// between nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficHistoryReplica([BTreeMap<u64, [u64; TOTALS_FIELD_COUNT]>; 3]);

impl TrafficHistory {
    /// Returns the part of this node's traffic history that can have changed since the time `since`. Other nodes merge
    /// the result into their copies of this history.
    pub fn replica_update_since(&self, since: Timestamp) -> TrafficHistoryReplica {
        TrafficHistoryReplica(self.rings.each_ref().map(|ring| {
            // An hour can be stored under an earlier time than its start.
            let since = if ring.step == 3600 { since.earlier_by(super::local_hour_offset(since)) } else { since };
            let first = since.unix_seconds() / ring.step * ring.step;
            let intervals =
                ring.intervals_starting_within(first..=u64::MAX).filter(|(_, sums)| **sums != TrafficTotals::default());
            intervals.map(|(start, sums)| (start, sums.to_field_array())).collect()
        }))
    }
}

impl TrafficHistoryReplica {
    /// Merges an update from the node whose traffic history this is. Intervals that are too old or lie in the future at
    /// `now` are dropped, so this copy stays bounded in size even if that node's clock is wrong.
    pub fn merge(&mut self, update: Self, now: Timestamp) {
        for ((span, intervals), update) in ChartTimeSpan::ALL.into_iter().zip(&mut self.0).zip(update.0) {
            for (start, numbers) in update {
                let known = intervals.entry(start).or_default();
                *known = std::array::from_fn(|i| known[i].max(numbers[i]));
            }
            let (step, len) = span.interval_seconds_and_count();
            let now = now.unix_seconds();
            // Allow a few intervals in the future, because clocks differ slightly.
            let current = now.saturating_sub(step * len as u64)..=now + 6 * step;
            intervals.retain(|start, _| start.is_multiple_of(step) && current.contains(start));
        }
    }

    /// Returns the transfer rates of the node whose history this is, for the last hour, two days or month.
    pub fn rate_series(&self, span: ChartTimeSpan, now: Timestamp) -> TrafficRateSeries {
        let now = super::time_in_history(span, now);
        let (step, len) = span.interval_seconds_and_count();
        let first = (now.unix_seconds() / step).saturating_sub(len as u64 - 1) * step;
        let totals = |i: usize| self.0[span as usize].get(&(first + i as u64 * step)).copied();
        let totals: Vec<_> = (0..len).map(|i| totals(i).map(TrafficTotals::from_field_array)).collect();
        TrafficRateSeries::from_totals(first, step, &totals, now)
    }

    /// Returns the totals of each interval of `span` that had traffic.
    pub fn interval_totals(&self, span: ChartTimeSpan) -> impl Iterator<Item = (Timestamp, TrafficTotals)> {
        let intervals = self.0[span as usize].iter();
        intervals
            .map(|(start, numbers)| (Timestamp(start.saturating_mul(1000)), TrafficTotals::from_field_array(*numbers)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_TIME_MILLIS: u64 = 1_793_534_400_000;

    #[test]
    fn replica_matches_the_history_after_incremental_updates_and_drops_old_intervals() {
        let mut history = TrafficHistory::default();
        let mut replica = TrafficHistoryReplica::default();
        let mut since = Timestamp(0);
        for i in 1..=500 {
            let now = Timestamp(START_TIME_MILLIS + i * 17_000);
            history.record_counter_sample(
                now,
                TrafficTotals { bytes_from_disk: i * 1_000_000, ..TrafficTotals::default() },
            );
            if i % 5 == 0 {
                // Receiving an update twice must not count it twice.
                (0..2).for_each(|_| replica.merge(history.replica_update_since(since), now));
                since = now;
            }
        }
        for span in ChartTimeSpan::ALL {
            assert_eq!(replica.rate_series(span, since), history.rate_series(span, since), "{span:?}");
        }
        assert_eq!(
            replica.interval_totals(ChartTimeSpan::Month).map(|(_, sums)| sums.bytes_from_disk).sum::<u64>(),
            500_000_000
        );
        replica.merge(TrafficHistoryReplica::default(), Timestamp(since.0 + 32 * 86_400_000));
        assert_eq!(replica, TrafficHistoryReplica::default());
        replica.merge(history.replica_update_since(Timestamp(0)), Timestamp(START_TIME_MILLIS - 86_400_000));
        assert_eq!(replica, TrafficHistoryReplica::default(), "intervals in the future are dropped");
    }
}
