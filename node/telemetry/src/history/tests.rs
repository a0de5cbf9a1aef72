use super::*;
use proptest::prelude::*;

const DAY_MILLIS: u64 = 86_400_000;

/// Noon on an arbitrary day, in milliseconds since 1970.
const NOON_UNIX_MILLIS: u64 = 1_793_534_400_000;

fn totals_with_upstream_bytes(bytes: u64) -> TrafficTotals {
    TrafficTotals { bytes_from_upstream: bytes, bytes_to_clients: 4 * bytes, ..TrafficTotals::default() }
}

#[test]
fn constant_traffic_gives_the_same_rate_at_all_resolutions() {
    imirror_base::os::clock::TIME_ZONE_OF_TEST.set(Some(jiff::tz::TimeZone::UTC));
    let mut history = TrafficHistory::default();
    let mut at = NOON_UNIX_MILLIS;
    let mut counted = 0;
    // Simulate 1,000 bytes per second for forty days, sampled every ten seconds.
    while at <= NOON_UNIX_MILLIS + 40 * DAY_MILLIS {
        history.record_counter_sample(Timestamp(at), totals_with_upstream_bytes(counted));
        at += 10_000;
        counted += 10_000;
    }
    let now = Timestamp(at - 10_000);
    for (span, seconds) in
        [(ChartTimeSpan::Hour, 3600), (ChartTimeSpan::Days, 2 * 86_400), (ChartTimeSpan::Month, 31 * 86_400)]
    {
        let series = history.rate_series(span, now);
        assert_eq!(series.upstream.len() as u64 * series.step, seconds);
        assert_eq!(series.start + seconds, now.unix_seconds() / series.step * series.step + series.step);
        let (_, whole) = series.upstream.split_last().unwrap();
        assert!(whole.iter().all(|rate| *rate == Some(1000)), "{series:?}");
        assert!(series.memory.iter().all(|rate| *rate == Some(0)));
    }
    assert_eq!(history.all_time_totals().bytes_from_upstream, 40 * 86_400_000);
    let six = history.traffic_since(now.earlier_by(Duration::from_secs(6 * 3600)), now);
    assert_eq!(six.bytes_from_upstream, 6 * 3_600_000 + 10_000);
    let hours = history.hourly_totals(now, 3);
    assert_eq!(hours.iter().map(|(at, _)| now.since(*at).as_secs() / 3600).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(hours[1].1.bytes_from_upstream, 3_600_000);
}

#[test]
fn gaps_and_expired_intervals_have_no_rate() {
    let mut history = TrafficHistory::default();
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS), totals_with_upstream_bytes(0));
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS + 1000), totals_with_upstream_bytes(50));
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS + 30_000), totals_with_upstream_bytes(80));
    let series = history.rate_series(ChartTimeSpan::Hour, Timestamp(NOON_UNIX_MILLIS + 30_000));
    assert_eq!(series.upstream[356..], [Some(5), None, None, Some(15)], "30 bytes in the two seconds before");
    let recent = history.latest_two_intervals(ChartTimeSpan::Hour, Timestamp(NOON_UNIX_MILLIS + 30_000));
    assert_eq!((recent.start, recent.upstream), (NOON_UNIX_MILLIS / 1000 + 20, vec![None, Some(15)]));
    assert_eq!(series.upstream[355], None, "no data before the first sample");
    // An hour later, the ring buffer uses the same slots again. Their old contents must not be reported.
    let later = history.rate_series(ChartTimeSpan::Hour, Timestamp(NOON_UNIX_MILLIS + 30_000 + 3_600_000));
    assert!(later.upstream.iter().all(Option::is_none));
}

#[test]
fn savings_are_the_bytes_that_did_not_cross_the_uplink() {
    let mut history = TrafficHistory::default();
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS), TrafficTotals::default());
    // Two seconds of downloading are followed by two seconds of cache hits.
    history.record_counter_sample(
        Timestamp(NOON_UNIX_MILLIS + 2000),
        TrafficTotals { hits: 0, misses: 1, ..totals_with_upstream_bytes(1_000_000) },
    );
    let end = TrafficTotals {
        bytes_to_clients: 9_000_000,
        bytes_saved: 8_000_000,
        hits: 3,
        misses: 1,
        ..totals_with_upstream_bytes(1_000_000)
    };
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS + 4000), end);
    let total = history.all_time_totals();
    assert_eq!((total.bytes_saved, total.upstream_busy_ms), (8_000_000, 2000));
    assert_eq!(total.hit_ratio(), Some(0.75));
    assert_eq!(total.byte_hit_ratio(), Some(8.0 / 9.0));
    let nothing = TrafficTotals::default();
    assert_eq!((nothing.hit_ratio(), nothing.byte_hit_ratio()), (None, None));
}

#[test]
fn small_responses_do_not_affect_the_uplink_speed() {
    let mut history = TrafficHistory::default();
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS), TrafficTotals::default());
    let bytes_from_upstream = 477;
    let bytes_to_clients = 30_000_000;
    let bytes_saved = 20_000_000;
    let small = TrafficTotals { bytes_from_upstream, bytes_to_clients, bytes_saved, ..TrafficTotals::default() };
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS + 2000), small);
    assert_eq!(history.all_time_totals().upstream_busy_ms, 0);
    // The earlier small response must not lower the speed that is measured for a large download.
    let both = TrafficTotals { bytes_from_upstream: 10_000_477, ..small };
    history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS + 4000), both);
    assert_eq!(history.all_time_totals().upstream_busy_ms, 2000);
}

#[test]
fn out_of_order_samples_are_not_counted_twice() {
    let mut history = TrafficHistory::default();
    for counted in [10, 30, 20, 40] {
        history.record_counter_sample(Timestamp(NOON_UNIX_MILLIS), totals_with_upstream_bytes(counted));
    }
    assert_eq!(history.all_time_totals().bytes_from_upstream, 40);
}

#[test]
fn time_span_names_round_trip() {
    for span in ChartTimeSpan::ALL {
        assert_eq!(ChartTimeSpan::from_name(span.name()), Some(span));
    }
    assert_eq!(ChartTimeSpan::from_name("year"), None);
}

proptest! {
    /// No matter at which times the counters are sampled, no traffic is lost or counted twice.
    #[test]
    fn totals_match_the_counters_for_any_sample_times(steps in prop::collection::vec((0u64..100_000, 0u64..1000), 1..100)) {
        let mut history = TrafficHistory::default();
        let (mut at, mut counted) = (NOON_UNIX_MILLIS, 0);
        for (time, bytes) in steps {
            at += time;
            counted += bytes;
            history.record_counter_sample(Timestamp(at), totals_with_upstream_bytes(counted));
        }
        prop_assert_eq!(history.all_time_totals().bytes_from_upstream, counted);
        // The query covers only the last two days, but the at most 100 samples of this test all fall within that time.
        prop_assert_eq!(history.traffic_since(Timestamp(NOON_UNIX_MILLIS - 300_000), Timestamp(at)).bytes_from_upstream, counted);
    }
}

#[test]
fn series_of_two_nodes_are_added_by_interval_start() {
    let series = |start: u64, rates: [Option<u64>; 3]| TrafficRateSeries {
        start,
        step: 10,
        memory: vec![None; 3],
        disk: rates.to_vec(),
        peers: vec![Some(0); 3],
        upstream: Vec::new(),
    };
    let own = series(1000, [Some(1), None, Some(u64::MAX)]);
    let sum = |other: TrafficRateSeries| {
        let mut all = own.clone();
        all.add(&other);
        (all.start, all.disk)
    };
    assert_eq!(sum(series(1000, [Some(5), Some(6), Some(7)])), (1000, vec![Some(6), Some(6), Some(u64::MAX)]));
    assert_eq!(sum(series(1010, [Some(5), None, Some(7)])), (1000, vec![Some(1), Some(5), Some(u64::MAX)]));
    assert_eq!(sum(series(980, [Some(5), Some(6), Some(7)])), (1000, vec![Some(8), None, Some(u64::MAX)]));
    // A series from a node with a wrong clock, or with an invalid step, is ignored.
    for other in [series(0, [Some(5); 3]), series(u64::MAX, [Some(5); 3]), TrafficRateSeries { step: 0, ..own.clone() }]
    {
        assert_eq!(sum(other), (1000, own.disk.clone()));
    }
}
