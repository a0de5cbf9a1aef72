//! Tests of single rules of the limiter. `workloads.rs` compares it with direct connections on generated workloads.

mod model;
mod workloads;

use model::*;

use super::*;

const MIRROR: Mirror = Mirror {
    round_trip: 150,
    bytes_per_milli: 1000,
    uplink_bytes_per_milli: 1_000_000,
    connections_max: usize::MAX,
    limits_each_address: false,
    request_interval: 0,
    has_http2: false,
    outage: 0..0,
};
const TINY: File = File { bytes: 1000, is_missing: false };
const MEDIUM: File = File { bytes: 300_000, ..TINY };
/// A download of one minute.
const LARGE: File = File { bytes: 60_000_000, ..TINY };
const MISSING: File = File { is_missing: true, ..MEDIUM };

fn plan(tool: Tool, start: Millis, files: &[File]) -> ClientPlan {
    ClientPlan { tool, files: files.to_vec(), active: start..Millis::MAX, pause: None }
}

fn waiter(host: u8) -> Waiter {
    Waiter { client: ClientId::Address([10, 0, 0, host].into()), parallelism: Parallelism::Unchanged, is_early: false }
}

/// Enqueues a request, and returns it together with whether it has started.
fn send(limiter: &mut HostLimiter, profile: RequestProfile, waiters: &[Waiter]) -> (RequestId, bool) {
    let id = limiter.enqueue(profile, waiters.iter().copied().collect());
    limiter.schedule(Instant::now());
    (id, limiter.lane_of(id).is_some())
}

#[test]
fn single_client_keeps_its_raised_concurrency_without_further_connections() {
    for (tool, window) in [(Tool::Apt, 29), (DNF, 15), (PACMAN, 32)] {
        for has_http2 in [false, true] {
            let outcome = run_with_node(&Mirror { has_http2, ..MIRROR }, &[plan(tool, 0, &[TINY; 300])]);
            assert!(
                outcome.clients[0].ended_at <= MIRROR.round_trip * (300_u64.div_ceil(window) + 3),
                "{tool:?}: {outcome:?}"
            );
            assert_eq!(outcome.peak_connections, tool.direct_connections(), "{tool:?}");
        }
    }
}

#[test]
fn three_connections_carry_all_of_dnfs_requests_for_typical_packages() {
    let mirror = Mirror { bytes_per_milli: 1_000_000, ..MIRROR };
    let outcome = run_with_node(&mirror, &[plan(DNF, 0, &[File { bytes: 150_000, ..TINY }; 300])]);
    assert!(outcome.clients[0].ended_at <= mirror.round_trip * (300 / 15 + 4), "{outcome:?}");
    assert_eq!(outcome.peak_connections, DNF.direct_connections());
}

#[test]
fn queued_request_starts_when_an_idle_client_joins_and_keeps_its_lane_when_it_leaves() {
    let limiter = &mut HostLimiter::new(1);
    send(limiter, RequestProfile::default(), &[waiter(1)]);
    for owners in [&[][..], &[waiter(1)]] {
        let (id, has_started) = send(limiter, RequestProfile::default(), owners);
        limiter.set_waiting(id, waiter(2), true);
        assert!(!has_started && matches!(limiter.schedule(Instant::now())[..], [Action::Start(it, ..)] if it == id));
        limiter.set_waiting(id, waiter(2), false);
        assert_eq!(limiter.schedule(Instant::now()), []);
    }
}

#[test]
fn metadata_gets_one_connection_beside_the_downloads_of_its_address() {
    let limiter = &mut HostLimiter::new(1);
    let starts = |priority| send(limiter, RequestProfile { priority, ..Default::default() }, &[waiter(1)]).1;
    assert_eq!(
        [Priority::File, Priority::File, Priority::Metadata, Priority::Metadata].map(starts),
        [true, false, true, false]
    );
}

#[test]
fn raised_connections_per_host_multiplies_the_parallelism_that_a_hook_states() {
    for (connections_max, expected) in [(2, 2), (8, 3), (16, 6), (64, 24)] {
        let limiter = &mut HostLimiter::new(connections_max);
        let waiter = Waiter { parallelism: Parallelism::Stated(3), ..waiter(1) };
        let large = RequestProfile { size: Some(LARGE.bytes), ..RequestProfile::default() };
        assert_eq!((0..30).filter(|_| send(limiter, large, &[waiter]).1).count(), expected, "{connections_max}");
    }
}

#[test]
fn pipeline_carries_one_signature_at_a_time() {
    let limiter = &mut HostLimiter { supports_pipelining: true, ..HostLimiter::new(1) };
    let profile = |is_signature| RequestProfile { is_signature, can_pipeline: true, ..Default::default() };
    assert_eq!([true, false, true].map(|it| send(limiter, profile(it), &[waiter(1)]).1), [true, true, false]);
}

#[test]
fn client_that_exceeds_the_limit_of_a_mirror_gets_all_files() {
    for tool in [Tool::Apt, Tool::without_hook(30)] {
        for (connections_max, files) in [(1, &[MEDIUM; 30][..]), (3, &[TINY; 30]), (3, &[MEDIUM; 30]), (3, &[LARGE; 9])]
        {
            let outcome = run_with_node(&Mirror { connections_max, ..MIRROR }, &[plan(tool, 0, files)]);
            assert!(outcome.clients[0].failures.is_empty(), "{tool:?}, {connections_max}, {:?}: {outcome:?}", files[0]);
        }
    }
}

#[test]
fn clients_that_together_exceed_the_limit_of_a_mirror_take_turns() {
    let plans = vec![plan(Tool::without_hook(1), 0, &[MEDIUM; 20]); 12];
    let outcome = run_with_node(&Mirror { connections_max: 4, ..MIRROR }, &plans);
    assert!(outcome.clients.iter().all(|client| client.failures.is_empty()) && outcome.refusals < 60, "{outcome:?}");
}

#[test]
fn requests_above_the_limit_for_one_address_wait_for_long_downloads() {
    let plans = vec![plan(Tool::without_hook(1), 0, &[File { bytes: 20_000_000, ..TINY }]); 8];
    let outcome = run_with_node(&Mirror { connections_max: 4, limits_each_address: true, ..MIRROR }, &plans);
    assert!(outcome.clients.iter().all(|it| it.failures.is_empty() && it.timeouts == 0), "{outcome:?}");
}

#[test]
fn pipelined_request_is_sent_shortly_before_its_turn_and_never_behind_a_file_of_equal_length() {
    for (size, joins) in [(5_000_001, true), (5_000_000, false)] {
        let limiter = &mut HostLimiter { supports_pipelining: true, ..HostLimiter::new(8) };
        let profile = |size| RequestProfile { size: Some(size), can_pipeline: true, ..Default::default() };
        let [(first, _), (next, has_started)] =
            [5_000_000, size].map(|size| send(limiter, profile(size), &[Waiter { is_early: true, ..waiter(1) }]));
        assert!(!has_started);
        limiter.record_bytes(first, 3_000_000, 2_000_000, Instant::now());
        limiter.schedule(Instant::now());
        assert_eq!(limiter.lane_of(next), limiter.lane_of(first).filter(|_| joins));
    }
}

#[test]
fn simultaneous_retries_do_not_raise_a_confirmed_limit() {
    let plans = vec![plan(Tool::without_hook(1), 0, &[MEDIUM]); 12];
    let outcome = run_with_node(&Mirror { connections_max: 2, ..MIRROR }, &plans);
    assert!(outcome.clients.iter().all(|client| client.failures.is_empty()), "{outcome:?}");
}

#[test]
fn real_refusal_is_retried_once_and_only_beside_other_downloads() {
    let missing = plan(Tool::without_hook(1), 1000, &[MISSING]);
    assert_eq!(run_with_node(&MIRROR, std::slice::from_ref(&missing)).refusals, 1);
    for other in [Tool::without_hook(1), Tool::Apt, DNF] {
        let outcome = run_with_node(&MIRROR, &[missing.clone(), plan(other, 0, &[LARGE; 10])]);
        assert!(outcome.refusals == 2 && outcome.clients[0].ended_at <= 2200, "{other:?}: {outcome:?}");
    }
}

#[test]
fn slow_refusal_is_not_retried() {
    for is_slow in [false, true] {
        let limiter = &mut HostLimiter::new(8);
        let [_, (id, _)] = [1, 2].map(|host| send(limiter, RequestProfile::default(), &[waiter(host)]));
        assert_eq!(limiter.refuse(id, Refusal { is_slow, ..Refusal::default() }, Instant::now()), !is_slow);
    }
}

#[test]
fn refusal_that_concerns_the_file_is_final_and_leaves_no_limit() {
    let limiter = &mut HostLimiter::new(8);
    let now = Instant::now();
    let [(download, _), (id, _)] = [1, 2].map(|host| send(limiter, RequestProfile::default(), &[waiter(host)]));
    limiter.accept(download, now);
    assert!(limiter.refuse(id, Refusal::default(), now) && limiter.has_limit(now));
    limiter.schedule(now + RETRY_PAUSE);
    assert!(!limiter.refuse(id, Refusal { concerns_file: true, ..Refusal::default() }, now + RETRY_PAUSE));
    assert!(!limiter.has_limit(now) && !limiter.is_demand_blocked());
}

#[test]
fn mirror_that_refuses_everything_fails_all_requests_quickly() {
    let outcome =
        run_with_node(&Mirror { outage: 0..Millis::MAX, ..MIRROR }, &[plan(Tool::without_hook(8), 0, &[MEDIUM; 8])]);
    assert!(outcome.clients[0].ended_at <= 2500, "{outcome:?}");
}

#[test]
fn outage_reaches_the_clients_although_a_long_download_continues() {
    let mirror = Mirror { outage: 5000..Millis::MAX, limits_each_address: true, ..MIRROR };
    let single = Tool::without_hook(1);
    let three_at_once = plan(Tool::without_hook(3), 1000, &[File { bytes: 1_000_000, ..TINY }; 3]);
    for (long_start, earlier) in [(0, &three_at_once), (4000, &three_at_once), (0, &plan(single, 400, &[TINY]))] {
        for (tool, count) in [(single, 1), (single, 30), (Tool::Apt, 1), (DNF, 5)] {
            let mut plans = vec![plan(single, long_start, &[LARGE]), earlier.clone()];
            plans.extend(vec![plan(tool, 20_000, &[MEDIUM]); count]);
            let outcome = run_with_node(&mirror, &plans);
            assert!(outcome.clients[2..].iter().all(|it| it.ended_at < 27_000), "{tool:?}: {outcome:?}");
        }
    }
}

#[test]
fn response_that_may_have_replaced_another_does_not_show_room_for_both() {
    let mut limiter = HostLimiter::new(8);
    let [ending, next] = [1, 2].map(|host| send(&mut limiter, RequestProfile::default(), &[waiter(host)]).0);
    let mut now = Instant::now();
    limiter.accept(ending, now);
    limiter.accept(next, now);
    limiter.remove(ending, now);
    let (refused, _) = send(&mut limiter, RequestProfile::default(), &[waiter(3)]);
    for _ in 0..10 {
        assert!(limiter.refuse(refused, Refusal::default(), now));
        now += Duration::from_secs(3);
        limiter.schedule(now);
    }
}

/// A limiter that scans its queue for each event needs many minutes for this test.
#[test]
fn ten_thousand_queued_requests_are_all_served() {
    for clients in [1, 200] {
        let limiter = &mut HostLimiter::new(CONNECTIONS_MAX);
        let hosts = (0..clients).cycle().take(10_000);
        let ids: Vec<_> = hosts.map(|host| send(limiter, RequestProfile::default(), &[waiter(host)]).0).collect();
        for id in ids {
            assert!(limiter.lane_of(id).is_some());
            limiter.remove(id, Instant::now());
            limiter.schedule(Instant::now());
        }
    }
}
