use super::*;
use proptest::prelude::*;

const DAY_MILLIS: u64 = 86_400_000;

/// Noon on an arbitrary day, in milliseconds since 1970.
const NOON: u64 = 1_793_534_400_000;

fn upstream(bytes: u64) -> TrafficTotals {
    TrafficTotals { bytes_from_upstream: bytes, bytes_to_clients: 4 * bytes, ..TrafficTotals::default() }
}

#[test]
fn constant_traffic_gives_the_same_rate_at_all_resolutions() {
    let mut history = History::default();
    let (mut at, mut counted) = (NOON, 0);
    // Simulate 1,000 bytes per second for forty days, sampled every ten seconds.
    while at <= NOON + 40 * DAY_MILLIS {
        history.record(Timestamp(at), upstream(counted));
        at += 10_000;
        counted += 10_000;
    }
    let now = Timestamp(at - 10_000);
    for (span, seconds) in [(TimeSpan::Hour, 3600), (TimeSpan::Days, 2 * 86_400), (TimeSpan::Month, 31 * 86_400)] {
        let series = history.series(span, now);
        assert_eq!(series.upstream.len() as u64 * series.step, seconds);
        assert_eq!(series.start + seconds, now.unix_seconds() / series.step * series.step + series.step);
        let (_, whole) = series.upstream.split_last().unwrap();
        assert!(whole.iter().all(|rate| *rate == Some(1000)), "{series:?}");
        assert!(series.memory.iter().all(|rate| *rate == Some(0)));
    }
    assert_eq!(history.total().bytes_from_upstream, 40 * 86_400_000);
    let six = history.since(now.earlier_by(Duration::from_secs(6 * 3600)), now);
    assert_eq!(six.bytes_from_upstream, 6 * 3_600_000 + 10_000);
    let hours = history.hourly_totals(now, 3);
    assert_eq!(hours.iter().map(|(at, _)| now.since(*at).as_secs() / 3600).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(hours[1].1.bytes_from_upstream, 3_600_000);
}

#[test]
fn gaps_and_expired_intervals_have_no_rate() {
    let mut history = History::default();
    history.record(Timestamp(NOON), upstream(0));
    history.record(Timestamp(NOON + 1000), upstream(50));
    history.record(Timestamp(NOON + 30_000), upstream(80));
    let series = history.series(TimeSpan::Hour, Timestamp(NOON + 30_000));
    assert_eq!(series.upstream[356..], [Some(5), None, None, Some(15)], "30 bytes in the two seconds before");
    let recent = history.latest_two_intervals(TimeSpan::Hour, Timestamp(NOON + 30_000));
    assert_eq!((recent.start, recent.upstream), (NOON / 1000 + 20, vec![None, Some(15)]));
    assert_eq!(series.upstream[355], None, "no data before the first sample");
    // An hour later, the ring buffer uses the same slots again. Their old contents must not be reported.
    let later = history.series(TimeSpan::Hour, Timestamp(NOON + 30_000 + 3_600_000));
    assert!(later.upstream.iter().all(Option::is_none));
}

#[test]
fn savings_are_the_bytes_that_did_not_cross_the_uplink() {
    let mut history = History::default();
    history.record(Timestamp(NOON), TrafficTotals::default());
    // Two seconds of downloading are followed by two seconds of cache hits.
    history.record(Timestamp(NOON + 2000), TrafficTotals { hits: 0, misses: 1, ..upstream(1_000_000) });
    let end = TrafficTotals {
        bytes_to_clients: 9_000_000,
        bytes_saved: 8_000_000,
        hits: 3,
        misses: 1,
        ..upstream(1_000_000)
    };
    history.record(Timestamp(NOON + 4000), end);
    let total = history.total();
    assert_eq!((total.bytes_saved, total.upstream_busy_ms), (8_000_000, 2000));
    assert_eq!(total.time_saved(), Some(Duration::from_secs(16)), "at 500 kB a second");
    assert_eq!(total.hit_ratio(), Some(0.75));
    assert_eq!(total.byte_hit_ratio(), Some(8.0 / 9.0));
    let nothing = TrafficTotals::default();
    assert_eq!((nothing.hit_ratio(), nothing.byte_hit_ratio(), nothing.time_saved()), (None, None, None));
}

#[test]
fn small_responses_do_not_affect_the_uplink_speed() {
    let mut history = History::default();
    history.record(Timestamp(NOON), TrafficTotals::default());
    let (bytes_from_upstream, bytes_to_clients, bytes_saved) = (477, 30_000_000, 20_000_000);
    let small = TrafficTotals { bytes_from_upstream, bytes_to_clients, bytes_saved, ..TrafficTotals::default() };
    history.record(Timestamp(NOON + 2000), small);
    assert_eq!(history.total().time_saved(), None);
    // The earlier small response must not lower the speed that is measured for a large download.
    let both = TrafficTotals { bytes_from_upstream: 10_000_477, ..small };
    history.record(Timestamp(NOON + 4000), both);
    assert_eq!(history.total().time_saved().map(|time| time.as_secs()), Some(3), "20 MB at 5 MB a second");
}

#[test]
fn out_of_order_samples_are_not_counted_twice() {
    let mut history = History::default();
    for counted in [10, 30, 20, 40] {
        history.record(Timestamp(NOON), upstream(counted));
    }
    assert_eq!(history.total().bytes_from_upstream, 40);
}

#[test]
fn span_names_round_trip() {
    for span in TimeSpan::ALL {
        assert_eq!(TimeSpan::from_name(span.name()), Some(span));
    }
    assert_eq!(TimeSpan::from_name("year"), None);
}

proptest! {
    /// Whenever the samples are taken, no traffic is lost or counted twice.
    #[test]
    fn totals_match_the_counters_for_any_sample_times(steps in prop::collection::vec((0u64..100_000, 0u64..1000), 1..100)) {
        let mut history = History::default();
        let (mut at, mut counted) = (NOON, 0);
        for (time, bytes) in steps {
            at += time;
            counted += bytes;
            history.record(Timestamp(at), upstream(counted));
        }
        prop_assert_eq!(history.total().bytes_from_upstream, counted);
        // A hundred steps span less than two days, so `since` covers all of them.
        prop_assert_eq!(history.since(Timestamp(NOON - 300_000), Timestamp(at)).bytes_from_upstream, counted);
    }
}

#[test]
fn series_of_two_nodes_are_added_by_interval_start() {
    let series = |start: u64, rates: [Option<u64>; 3]| Series {
        start,
        step: 10,
        memory: vec![None; 3],
        disk: rates.to_vec(),
        peers: vec![Some(0); 3],
        upstream: Vec::new(),
    };
    let own = series(1000, [Some(1), None, Some(u64::MAX)]);
    let sum = |other: Series| {
        let mut all = own.clone();
        all.add(&other);
        (all.start, all.disk)
    };
    assert_eq!(sum(series(1000, [Some(5), Some(6), Some(7)])), (1000, vec![Some(6), Some(6), Some(u64::MAX)]));
    assert_eq!(sum(series(1010, [Some(5), None, Some(7)])), (1000, vec![Some(1), Some(5), Some(u64::MAX)]));
    assert_eq!(sum(series(980, [Some(5), Some(6), Some(7)])), (1000, vec![Some(8), None, Some(u64::MAX)]));
    // A series from a node with a wrong clock, or with an invalid step, is ignored.
    for other in [series(0, [Some(5); 3]), series(u64::MAX, [Some(5); 3]), Series { step: 0, ..own.clone() }] {
        assert_eq!(sum(other), (1000, own.disk.clone()));
    }
}
