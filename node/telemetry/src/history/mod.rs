//! This node's traffic history: all-time totals, and ring buffers that cover up to a month at three resolutions.
//!
//! The counters are sampled every few seconds. The web UI's chart and the savings figures are computed from this data.
//! Only the `file` submodule does I/O.

mod archive;
mod file;
mod ring;
mod site;

use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::status::TrafficSinceStart;
pub use archive::TrafficHistoryReplica;
pub use file::{HistoryChanges, HistoryFile};
use ring::TrafficRingBuffer;
pub use site::{SiteTrafficTotals, TotalsByNode};

/// Traffic totals for some period, such as one interval or the time since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficTotals {
    pub bytes_from_memory: u64,
    pub bytes_from_disk: u64,
    pub bytes_from_peers: u64,
    pub bytes_from_upstream: u64,
    pub bytes_to_clients: u64,
    pub bytes_to_peers: u64,
    pub requests: u64,
    /// Requests served by this node or a peer without a download from upstream, including stale responses.
    pub hits: u64,
    pub misses: u64,
    pub errors: u64,
    /// The time spent downloading from upstream, in milliseconds, excluding periods with very little traffic. Dividing
    /// `bytes_from_upstream` by this time estimates the speed of the internet link.
    pub upstream_busy_ms: u64,
    /// Bytes sent to clients that did not need an additional download from upstream.
    pub bytes_saved: u64,
}

/// The node estimates the speed of its internet link by sampling its byte counters every few seconds. The time between
/// two samples counts as download time only if at least this many bytes arrived from upstream. Smaller amounts come
/// from small responses, which leave the link idle most of the time.
const UPLINK_SPEED_SAMPLE_BYTES_MIN: u64 = 16 << 10;

/// The number of fields in [`TrafficTotals`].
const TOTALS_FIELD_COUNT: usize = 12;

/// The time range and resolution of a traffic chart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChartTimeSpan {
    /// One hour in intervals of 10 seconds.
    Hour,
    /// Two days in intervals of 5 minutes.
    Days,
    /// 31 days in intervals of one hour.
    Month,
}

/// Transfer rates by source, oldest interval first. A rate is `None` if the node was not running in that interval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficRateSeries {
    /// The start of the first interval, in seconds since 1970.
    pub start: u64,
    /// The length of each interval, in seconds.
    pub step: u64,
    /// Bytes per second served from memory. The following fields give the rates from disk, peers and upstream.
    pub memory: Vec<Option<u64>>,
    pub disk: Vec<Option<u64>>,
    pub peers: Vec<Option<u64>>,
    pub upstream: Vec<Option<u64>>,
}

impl TrafficRateSeries {
    /// Converts the totals of consecutive intervals to rates. The last interval contains `now`.
    fn from_totals(start: u64, step: u64, totals: &[Option<TrafficTotals>], now: Timestamp) -> Self {
        // The last interval is still in progress, so divide its bytes by the time elapsed so far. Use at least two
        // seconds, because the counters are sampled about every two seconds.
        let elapsed = (now.unix_seconds() % step).clamp(2, step);
        let seconds = |i: usize| if i + 1 == totals.len() { elapsed } else { step };
        let rates = |pick: fn(&TrafficTotals) -> u64| {
            totals.iter().enumerate().map(|(i, sums)| sums.map(|sums| pick(&sums) / seconds(i))).collect()
        };
        Self {
            start,
            step,
            memory: rates(|sums| sums.bytes_from_memory),
            disk: rates(|sums| sums.bytes_from_disk),
            peers: rates(|sums| sums.bytes_from_peers),
            upstream: rates(|sums| sums.bytes_from_upstream),
        }
    }

    /// Adds another node's rates to the intervals with the same start times. The two nodes' clocks are assumed to
    /// agree.
    pub fn add(&mut self, other: &Self) {
        if other.step != self.step || self.step == 0 {
            return;
        }
        let add = |to: &mut Vec<Option<u64>>, from: &[Option<u64>]| {
            for (i, rate) in from.iter().enumerate() {
                let slot = (other.start / other.step + i as u64).checked_sub(self.start / self.step);
                let slot = slot.and_then(|slot| to.get_mut(usize::try_from(slot).ok()?));
                if let (Some(slot), Some(rate)) = (slot, rate) {
                    *slot = Some(slot.unwrap_or(0).saturating_add(*rate));
                }
            }
        };
        add(&mut self.memory, &other.memory);
        add(&mut self.disk, &other.disk);
        add(&mut self.peers, &other.peers);
        add(&mut self.upstream, &other.upstream);
    }
}

/// The traffic history of this node, including earlier runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficHistory {
    rings: [TrafficRingBuffer; 3],
    total: TrafficTotals,
    /// The time and the counter values of the previous sample.
    last: Option<(Timestamp, TrafficTotals)>,
}

impl ChartTimeSpan {
    const ALL: [Self; 3] = [Self::Hour, Self::Days, Self::Month];

    /// Parses `hour`, `days` or `month`, the values of the `span` parameter of `/-/api/history`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|span| span.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Days => "days",
            Self::Month => "month",
        }
    }

    /// Returns the length of an interval in seconds, and the number of intervals.
    const fn interval_seconds_and_count(self) -> (u64, usize) {
        match self {
            Self::Hour => (10, 360),
            Self::Days => (300, 576),
            Self::Month => (3600, 744),
        }
    }
}

impl Default for TrafficHistory {
    fn default() -> Self {
        Self {
            rings: ChartTimeSpan::ALL.map(|span| TrafficRingBuffer::new(span.interval_seconds_and_count())),
            total: TrafficTotals::default(),
            last: None,
        }
    }
}

impl TrafficHistory {
    /// Adds the traffic since the previous call to the history. `counters` holds the totals since the node process
    /// started.
    ///
    /// All traffic since the previous call is attributed to the interval that contains `now`. The shortest interval is
    /// 10 seconds, so the history is accurate only if this function is called at least that often.
    pub fn record_counter_sample(&mut self, now: Timestamp, counters: TrafficTotals) {
        let (previous_time, previous_counters) = self.last.unwrap_or((now, TrafficTotals::default()));
        // When two callers sample the counters concurrently, the older values can arrive last. Never let a counter
        // decrease.
        let counters = counters.fieldwise_max(&previous_counters);
        let mut delta = counters.minus(&previous_counters);
        if delta.bytes_from_upstream >= UPLINK_SPEED_SAMPLE_BYTES_MIN {
            delta.upstream_busy_ms = u64::try_from(now.since(previous_time).as_millis()).unwrap_or(u64::MAX);
        }
        self.last = Some((now, counters));
        self.total = self.total.plus(&delta);
        for (span, ring) in ChartTimeSpan::ALL.into_iter().zip(&mut self.rings) {
            ring.add(time_in_history(span, now).unix_seconds(), &delta);
        }
    }

    /// Returns the totals since the history was first created.
    pub fn all_time_totals(&self) -> TrafficTotals {
        self.total
    }

    /// Raises each all-time total to at least its value in `total`. Other nodes keep a copy of this node's totals, and
    /// that copy restores the totals if the history file was lost.
    pub fn raise_totals_to(&mut self, total: &TrafficTotals) {
        self.total = self.total.fieldwise_max(total);
    }

    /// Returns the traffic between `since` and `now`, to a precision of 5 minutes. Only the last two days are covered.
    pub fn traffic_since(&self, since: Timestamp, now: Timestamp) -> TrafficTotals {
        let range = since.unix_seconds()..=now.unix_seconds();
        self.ring_buffer_for(ChartTimeSpan::Days)
            .intervals_starting_within(range)
            .fold(TrafficTotals::default(), |sum, (_, sums)| sum.plus(sums))
    }

    /// Returns the rates for the last hour, two days or month, ending with the interval that contains `now`.
    pub fn rate_series(&self, span: ChartTimeSpan, now: Timestamp) -> TrafficRateSeries {
        let (ring, now) = (self.ring_buffer_for(span), time_in_history(span, now));
        let (start, sums) = ring.intervals_until(now.unix_seconds());
        TrafficRateSeries::from_totals(start, ring.step, &sums, now)
    }

    /// Returns the transfer rates of the current interval and the one before it, with which the web UI updates its
    /// chart.
    pub fn latest_two_intervals(&self, span: ChartTimeSpan, now: Timestamp) -> TrafficRateSeries {
        let mut series = self.rate_series(span, now);
        let skipped = series.memory.len().saturating_sub(2);
        series.start += series.step * skipped as u64;
        for rates in [&mut series.memory, &mut series.disk, &mut series.peers, &mut series.upstream] {
            rates.drain(..skipped);
        }
        series
    }

    /// Returns hourly totals for the last `hours` hours, newest first. Hours in which the node was not running
    /// are omitted.
    pub fn hourly_totals(&self, now: Timestamp, hours: usize) -> Vec<(Timestamp, TrafficTotals)> {
        let first =
            now.earlier_by(Duration::from_secs(3600) * u32::try_from(hours.saturating_sub(1)).unwrap_or(u32::MAX));
        let from = first.unix_seconds() / 3600 * 3600;
        let ring = self.ring_buffer_for(ChartTimeSpan::Month);
        let mut found: Vec<_> = ring
            .intervals_starting_within(from..=now.unix_seconds())
            .map(|(at, s)| (Timestamp(at * 1000), *s))
            .collect();
        found.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        found
    }

    /// Returns the start and the totals of the recorded intervals of `span`, in no particular order.
    pub fn interval_totals(&self, span: ChartTimeSpan) -> Vec<(Timestamp, TrafficTotals)> {
        let intervals = self.ring_buffer_for(span).intervals_starting_within(0..=u64::MAX);
        intervals.map(|(start, sums)| (Timestamp(start.saturating_mul(1000)), *sums)).collect()
    }

    fn ring_buffer_for(&self, span: ChartTimeSpan) -> &TrafficRingBuffer {
        &self.rings[span as usize]
    }
}

/// Returns how long after the hours of UTC those of the local day of `time` begin, such as 30 minutes in India. The
/// hourly history is shifted by this much, so that none of its intervals contains a midnight.
fn local_hour_offset(time: Timestamp) -> Duration {
    Duration::from_secs(time.start_of_local_day().unix_seconds() % 3600)
}

/// Returns the time under which the history for `span` stores `time`.
fn time_in_history(span: ChartTimeSpan, time: Timestamp) -> Timestamp {
    if span == ChartTimeSpan::Month { time.earlier_by(local_hour_offset(time)) } else { time }
}

/// Returns the real start of the hour that the history stores under the time `interval`.
pub fn start_of_local_hour(interval: Timestamp) -> Timestamp {
    interval + local_hour_offset(interval + Duration::from_secs(3599))
}

impl TrafficTotals {
    /// Fills in a missing `bytes_saved` the way older versions computed it: bytes sent to clients minus bytes received
    /// from upstream.
    fn with_estimated_bytes_saved(self) -> Self {
        let saved = self.bytes_to_clients.saturating_sub(self.bytes_from_upstream);
        Self { bytes_saved: if self.bytes_saved == 0 { saved } else { self.bytes_saved }, ..self }
    }

    /// Returns the fraction of hits among hits and misses, from 0 to 1, or `None` if there were neither.
    pub fn hit_ratio(&self) -> Option<f64> {
        let all = self.hits + self.misses;
        (all > 0).then(|| self.hits as f64 / all as f64)
    }

    /// Returns the fraction of the bytes sent to clients that did not cross the uplink, or `None` if nothing was sent.
    pub fn byte_hit_ratio(&self) -> Option<f64> {
        (self.bytes_to_clients > 0).then(|| self.bytes_saved as f64 / self.bytes_to_clients as f64)
    }

    /// Adds two sets of totals, field by field.
    pub fn plus(&self, other: &Self) -> Self {
        self.combine_fieldwise(other, u64::saturating_add)
    }

    fn minus(&self, earlier: &Self) -> Self {
        self.combine_fieldwise(earlier, u64::saturating_sub)
    }

    /// Returns the field-by-field maximum.
    fn fieldwise_max(&self, other: &Self) -> Self {
        self.combine_fieldwise(other, u64::max)
    }

    fn combine_fieldwise(&self, other: &Self, combine: fn(u64, u64) -> u64) -> Self {
        let a = self.to_field_array();
        let b = other.to_field_array();
        Self::from_field_array(std::array::from_fn(|i| combine(a[i], b[i])))
    }

    /// Returns the fields in declaration order, which is also their order in the history file.
    fn to_field_array(self) -> [u64; TOTALS_FIELD_COUNT] {
        let s = self;
        [
            s.bytes_from_memory,
            s.bytes_from_disk,
            s.bytes_from_peers,
            s.bytes_from_upstream,
            s.bytes_to_clients,
            s.bytes_to_peers,
            s.requests,
            s.hits,
            s.misses,
            s.errors,
            s.upstream_busy_ms,
            s.bytes_saved,
        ]
    }

    fn from_field_array(n: [u64; TOTALS_FIELD_COUNT]) -> Self {
        Self {
            bytes_from_memory: n[0],
            bytes_from_disk: n[1],
            bytes_from_peers: n[2],
            bytes_from_upstream: n[3],
            bytes_to_clients: n[4],
            bytes_to_peers: n[5],
            requests: n[6],
            hits: n[7],
            misses: n[8],
            errors: n[9],
            upstream_busy_ms: n[10],
            bytes_saved: n[11],
        }
    }
}

impl From<&TrafficSinceStart> for TrafficTotals {
    fn from(traffic: &TrafficSinceStart) -> Self {
        Self {
            bytes_from_memory: traffic.bytes_from_memory,
            bytes_from_disk: traffic.bytes_from_disk,
            bytes_from_peers: traffic.bytes_from_peers,
            bytes_from_upstream: traffic.bytes_from_upstream,
            bytes_to_clients: traffic.bytes_to_clients,
            bytes_to_peers: traffic.bytes_to_peers,
            requests: traffic.requests,
            hits: traffic.hits + traffic.peer_hits + traffic.stale,
            misses: traffic.misses,
            errors: traffic.errors,
            upstream_busy_ms: 0,
            bytes_saved: traffic.bytes_saved,
        }
    }
}

#[cfg(test)]
mod tests;
