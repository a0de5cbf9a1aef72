//! Tests single downloads in virtual time. The simulations test downloads in chains.

use std::vec::Vec;

use super::*;
use crate::chains::{Assignment, LeaderSource};
use crate::comparison::SourceComparison;
use crate::identity::{Key, NodeId};
use crate::time::Instant;

mod bench;

use bench::{Bench, MB, NEVER, Outcome, Server, holder, mirror};

#[track_caller]
fn assert_completes_within(bench: &Bench, millis: u64) -> Outcome {
    let outcome = bench.run();
    assert!(outcome.is_complete && outcome.time <= millis, "{outcome:?}");
    outcome
}

#[test]
fn follower_does_not_blame_a_new_leader_for_the_silence_of_the_former() {
    let comparison = &mut SourceComparison::new(0);
    let key = Key([0; 16]);
    let [former, new] = [1, 2].map(|byte| NodeId([byte; 16]));
    let search = SourceSearch::new(key, ChainPlace::Following(former));
    let mut scheduler = Scheduler::new(Bench::new(MB, []).properties, search, Some(Source::Peer(former)), 0..MB);
    scheduler.add_mirror(key, MirrorRole::Own);
    let start = Instant::default();
    scheduler.adopt(start, Body::Peer { is_holder: false, is_far: false }, false);
    let awaited = Circumstances { is_awaited: true, ..Default::default() };
    scheduler.poll(start, &awaited, comparison);

    let assigned_at = start + timeouts::WAITING_RELAY;
    scheduler.handle(assigned_at, Event::Assigned(Assignment::Follow(new)), comparison);
    let mut asks_mirror = |now| {
        let actions = scheduler.poll(now, &awaited, comparison);
        actions.iter().any(|action| matches!(action, Action::Open { source: Source::Mirror(_), .. }))
    };
    assert!(!asks_mirror(assigned_at));
    assert!(asks_mirror(assigned_at + timeouts::WAITING_RELAY));
}

#[test]
fn follower_takes_the_lead_only_after_the_leaders_slow_start() {
    for (invited_at, latency, takes_lead) in [(1000, 50, true), (1000, 800, false), (7000, 800, true)] {
        let at = |millis: u64| Instant::from_micros(millis * 1000);
        let comparison = &mut SourceComparison::new(0);
        let key = Key([0; 16]);
        let leader = NodeId([1; 16]);
        let search = SourceSearch::new(key, ChainPlace::Following(leader));
        let properties = Bench::new(MB, []).properties;
        let mut scheduler = Scheduler::new(properties, search, Some(Source::Peer(leader)), 0..MB);
        scheduler.add_mirror(key, MirrorRole::Own);
        scheduler.adopt(at(0), Body::Peer { is_holder: false, is_far: false }, false);
        let invited = Circumstances { invitation: Some(LeaderSource::Upstream), ..Default::default() };
        let [Action::Open { transfer, .. }] = scheduler.poll(at(invited_at), &invited, comparison)[..] else {
            panic!("the follower requests the rest from its mirror")
        };
        scheduler.poll(at(invited_at + latency), &Circumstances::default(), comparison);
        scheduler.handle(at(invited_at + latency), Event::Opened(transfer, 0, Body::Upstream), comparison);
        assert_eq!(scheduler.source() == Some(Source::Mirror(0)), takes_lead, "{invited_at} ms, {latency} ms");
    }
}

#[test]
fn follower_doubts_its_relay_only_after_the_first_byte_of_each_transfer_if_it_has_no_turn() {
    let at = |second: u64| Instant::from_micros(second * 1_000_000);
    let comparison = &mut SourceComparison::new(0);
    let key = Key([0; 16]);
    let relay = NodeId([1; 16]);
    // The first file gives the node's meter some bytes, which must not count for the second file.
    for (seconds, bytes, tries_upstream) in [(0..1, 1000, false), (1..15, 0, false), (15..29, 1000, true)] {
        let search = SourceSearch::new(key, ChainPlace::Following(relay));
        let properties = Bench::new(MB, []).properties;
        let mut scheduler = Scheduler::new(properties, search, Some(Source::Peer(relay)), 0..MB);
        scheduler.add_mirror(key, MirrorRole::Own);
        let body = Body::Peer { is_holder: false, is_far: false };
        let transfer = scheduler.adopt(at(seconds.start), body, false).unwrap();
        scheduler.record_bytes(at(seconds.start), transfer, bytes, comparison);
        let mut actions = Vec::new();
        for second in seconds.clone() {
            actions.extend(scheduler.poll(at(second), &Circumstances::default(), comparison));
        }
        scheduler.stop(at(seconds.end), comparison);
        let has_tried = actions.iter().any(|action| matches!(action, Action::Open { purpose: Purpose::Trial, .. }));
        assert_eq!(has_tried, tries_upstream, "{seconds:?}");
    }
}

#[test]
fn follower_tries_its_mirror_in_its_turn_if_the_relay_sends_no_byte() {
    let at = |millis: u64| Instant::from_micros(millis * 1000);
    let comparison = &mut SourceComparison::new(0);
    let key = Key([0; 16]);
    let relay = NodeId([1; 16]);
    let search = SourceSearch::new(key, ChainPlace::Following(relay));
    let mut scheduler = Scheduler::new(Bench::new(MB, []).properties, search, Some(Source::Peer(relay)), 0..MB);
    scheduler.add_mirror(key, MirrorRole::Own);
    scheduler.adopt(at(0), Body::Peer { is_holder: false, is_far: false }, false).unwrap();
    let tried_at = (0..10_000).step_by(250).find(|millis| {
        let circumstances = Circumstances { has_turn_to_compare: *millis >= 2000, ..Circumstances::default() };
        let actions = scheduler.poll(at(*millis), &circumstances, comparison);
        actions.iter().any(|action| matches!(action, Action::Open { purpose: Purpose::Trial, .. }))
    });
    assert_eq!(tried_at, Some(5000));
}

fn with_kind(kind: DownloadKind, bench: Bench) -> Bench {
    Bench { properties: DownloadProperties { kind, ..bench.properties }, ..bench }
}

fn without_digest(bench: Bench) -> Bench {
    Bench { properties: DownloadProperties { identity: Identity::Validator, ..bench.properties }, ..bench }
}

fn with_second_client(bench: Bench) -> Bench {
    Bench { joined_clients: 1, ..bench }
}

#[test]
fn healthy_source_gets_one_request() {
    assert_eq!(assert_completes_within(&Bench::new(20 * MB, [mirror(MB)]), 20_010).requests.len(), 1);
    assert_eq!(
        assert_completes_within(&Bench::new(MB, [mirror(9 * MB), holder(2 * MB), holder(MB)]), 510).sent,
        [0, MB, 0]
    );
}

#[test]
fn download_returns_from_a_slow_mirror_after_a_pause_of_its_own() {
    for pause in [7000, 20_000, 100_000] {
        let slow = Server { role: Some(MirrorRole::Fallback), ..mirror(50_000) };
        let bench = Bench::new(20 * MB, [Server { pause: 100..pause, ..mirror(20 * MB) }, slow]);
        assert!(assert_completes_within(&bench, pause + pause / 6 + 1500).sent[1] > 0);
    }
}

/// The bench checks the renewals of the lease.
#[test]
fn prefetch_without_a_digest_keeps_its_mirror_and_its_lease_after_a_pause() {
    let bench = without_digest(Bench::new(32 * MB, [Server { pause: 500..9500, ..mirror(9 * MB) }, mirror(90 * MB)]));
    let outcome = assert_completes_within(&Bench { own_rate: MB, ..bench }, 41_500);
    assert_eq!((outcome.sent, outcome.requests.len()), (std::vec![32 * MB, 0], 1));
}

#[test]
fn mirror_that_pauses_soon_after_a_failure_gets_a_second_connection() {
    let bench = Bench::new(4 * MB, [Server { outage: 100..110, pause: 2000..9000, ..mirror(MB) }]);
    assert_eq!(with_second_client(bench).run().requests.last(), Some(&(4990, 0, Purpose::Front)));
}

#[test]
fn stalled_or_trickling_connection_is_replaced_for_a_second_client() {
    let healthy = || Server { spares_new_connections: true, ..mirror(MB) };
    let stalling = || Server { pause: 500..NEVER, ..healthy() };
    for server in [stalling(), Server { ignores_ranges: true, ..stalling() }, Server { fade: 0..NEVER, ..healthy() }] {
        let bench = with_second_client(Bench::new(2 * MB, [server]));
        assert_completes_within(&bench, 5600);
        assert_completes_within(&without_digest(bench), 5600);
    }
}

#[test]
fn mirror_that_is_slow_on_every_connection_gets_one_short_race_if_clients_have_joined() {
    for (joined_clients, requests) in [(0, 1), (1, 2), (30, 2)] {
        let outcome =
            assert_completes_within(&Bench { joined_clients, ..Bench::new(2 * MB, [mirror(10_000)]) }, 200_100);
        assert!(outcome.requests.len() == requests && outcome.sent[0] < 2 * MB + MB / 15, "{outcome:?}");
    }
}

#[test]
fn unnamed_mirror_is_not_asked_while_a_parent_proxy_is_silent() {
    let fallback = Server { role: Some(MirrorRole::Fallback), ..mirror(MB) };
    let mut bench = Bench::new(2 * MB, [Server { pause: 500..9000, ..mirror(MB) }, fallback]);
    assert_eq!(bench.run().requests.len(), 2);
    bench.properties.is_behind_proxy = true;
    assert_eq!(bench.run().requests.len(), 1);
}

#[test]
fn resumed_request_is_also_sent_to_the_next_mirror() {
    let bench = Bench::new(8 * MB, [Server { outage: 100..110, pause: 110..NEVER, ..mirror(8 * MB) }, mirror(8 * MB)]);
    assert_completes_within(&bench, 4100);
    assert_completes_within(&without_digest(bench), 4100);
}

#[test]
fn stream_leaves_a_slow_mirror_but_does_not_blame_it_for_a_slow_client() {
    assert_completes_within(
        &with_kind(DownloadKind::Stream, Bench::new(40 * MB, [mirror(200_000), mirror(40 * MB)])),
        2500,
    );
    let bench = Bench { own_rate: 200_000, ..Bench::new(8 * MB, [mirror(40 * MB), holder(4 * MB)]) };
    assert_eq!(assert_completes_within(&with_kind(DownloadKind::Stream, bench), 41_000).sent[0], 0);
}

#[test]
fn holder_that_pauses_or_is_busy_is_not_left_for_upstream() {
    let upstream_bytes =
        |holder| assert_completes_within(&Bench::new(60 * MB, [mirror(10 * MB), holder]), 61_000).sent[0];
    for start in (0..2000).step_by(100) {
        assert!(upstream_bytes(Server { pause: start..start + 2000, ..holder(10 * MB) }) < 2 * MB, "{start}");
    }
    assert_eq!(upstream_bytes(Server { is_busy: true, ..holder(MB) }), 0);
    assert!(upstream_bytes(holder(MB)) > 55 * MB);
    assert!(upstream_bytes(Server { is_busy: true, ..holder(10_000) }) > 55 * MB);
}

#[test]
fn download_returns_to_a_holder_that_has_recovered() {
    let bench = Bench::new(60 * MB, [mirror(MB), Server { outage: 500..1500, ..holder(10 * MB) }]);
    assert!(assert_completes_within(&bench, 12_000).sent[0] < 6 * MB);
}

#[test]
fn slow_holder_is_left_only_for_a_much_faster_one() {
    let outcome = assert_completes_within(&Bench::new(100 * MB, [const { holder(10 * MB) }; 4]), 10_100);
    assert!(outcome.sent.iter().sum::<u64>() < 107 * MB, "{outcome:?}");
    assert_completes_within(&Bench::new(100 * MB, [holder(MB), holder(30 * MB)]), 6000);
}

#[test]
fn holder_on_the_same_channel_sends_only_if_no_wired_holder_can() {
    let laptop = || Server { shares_channel: true, ..holder(MB) };
    let share_beside = |first, time| assert_completes_within(&Bench::new(10 * MB, [first, laptop()]), time).sent[1];
    assert_eq!(share_beside(holder(MB), 10_500), 0);
    assert!(share_beside(Server { outage: 500..NEVER, ..holder(MB) }, 11_000) > 9 * MB);
}

#[test]
fn silent_holder_costs_only_the_wait_for_a_second_request() {
    let bench = Bench::new(20 * MB, [Server { pause: 50..NEVER, ..holder(100 * MB) }, holder(100 * MB)]);
    assert_eq!(assert_completes_within(&bench, 450).sent.iter().sum::<u64>(), 20 * MB);
}

#[test]
fn later_client_leaves_only_for_a_much_faster_mirror_which_never_writes_to_the_file() {
    for (rate, leaves) in [(8 * MB, true), (150_000, false)] {
        let later = Server { role: Some(MirrorRole::OtherClients), lies: true, ..mirror(rate) };
        let outcome = assert_completes_within(&Bench::new(8 * MB, [mirror(100_000), later]), 80_010);
        assert_eq!(outcome.leaving.is_some_and(|(from, _)| from < 2500), leaves, "{outcome:?}");
        assert!(outcome.leaving.is_some() == leaves && outcome.sent[1] < MB, "{outcome:?}");
    }
}

#[test]
fn later_client_leaves_a_silent_or_failing_mirror_until_that_recovers() {
    for faulty in [Server { pause: 500..9000, ..mirror(MB) }, Server { outage: 500..9000, ..mirror(MB) }] {
        let later = Server { role: Some(MirrorRole::OtherClients), ..mirror(MB) };
        let outcome = assert_completes_within(&Bench::new(20 * MB, [faulty, later]), 33_000);
        assert!(outcome.leaving.is_some_and(|(from, until)| from < 4000 && until < 15_000), "{outcome:?}");
    }
}

#[test]
fn each_mirror_gets_one_attempt_if_all_send_wrong_content() {
    let outcome = Bench::new(MB, [const { Server { lies: true, ..mirror(MB) } }; 3]).run();
    assert!(!outcome.is_complete && outcome.sent == [MB; 3], "{outcome:?}");
}

#[test]
fn download_waits_out_a_short_outage_but_a_stream_and_a_replica_do_not() {
    let until = |end| Bench::new(MB, [Server { outage: 500..end, ..mirror(MB) }]);
    assert_completes_within(&until(20_000), 24_000);
    assert!((30_000..35_000).contains(&until(NEVER).run().time));
    let stream = with_kind(DownloadKind::Stream, until(20_000)).run();
    assert!(!stream.is_complete && stream.requests.len() == 3, "{stream:?}");
    let bench = Bench::new(MB, [mirror(MB), Server { outage: 500..510, ..holder(MB) }, holder(MB)]);
    let replica = with_kind(DownloadKind::Replica, bench).run();
    assert!(!replica.is_complete && replica.requests.len() == 1, "{replica:?}");
}

#[test]
fn search_tries_the_chain_the_holders_the_coordinators_choice_and_then_upstream() {
    use {SearchStep::*, SiteRequest::*};
    let key = Key([1; 16]);
    let [predecessor, holder, named] = [1, 2, 3].map(|number| NodeId([number; 16]));
    let mut search = SourceSearch::new(key, ChainPlace::Following(predecessor));
    let next = |search: &mut SourceSearch, lease| search.next_step([(holder, key)], lease);
    assert_eq!(next(&mut search, HeldLease::Upstream), Site(ReleaseLease));
    assert_eq!(next(&mut search, HeldLease::None), Peer(predecessor, key));
    search.record_failure(predecessor, key);
    assert_eq!(next(&mut search, HeldLease::None), Site(AwaitAssignment { failed: Some(predecessor) }));
    search.record_assignment(Assignment::Lead { replaces: None });
    assert_eq!(next(&mut search, HeldLease::None), Peer(holder, key));
    search.record_failure(holder, key);
    assert_eq!(next(&mut search, HeldLease::None), Site(RequestLease { broken: Some(holder) }));
    search.record_lease_response(Some((named, key)));
    assert_eq!(next(&mut search, HeldLease::Relay), Peer(named, key));
    search.record_failure(named, key);
    assert_eq!(next(&mut search, HeldLease::Relay), Site(ReleaseLease));
    assert_eq!(next(&mut search, HeldLease::None), Site(RequestLease { broken: Some(named) }));
    assert_eq!(next(&mut search, HeldLease::Upstream), Upstream);
}

/// Draws a download with up to three mirrors and three holders, most of which have a fault. Also returns the rate of
/// one of the client's own mirrors that has none.
fn draw_download(seed: u64) -> (Bench, u64) {
    let mut state = seed;
    let mut below = |bound: u64| {
        state = (state ^ state >> 29).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (state >> 32) % bound
    };
    let mirrors = 1 + below(3);
    let holders = below(4);
    let healthy = below(mirrors);
    let size = (1 + below(40)) * MB;
    let kind = match below(4) {
        0 => DownloadKind::Stream,
        1 if holders > 0 => DownloadKind::Replica,
        _ => DownloadKind::Shared,
    };
    let draw_server = |number| {
        let rate = 100_000 << below(8);
        let mut server = if number < mirrors { Server { latency: below(600), ..mirror(rate) } } else { holder(rate) };
        let start = below(8000);
        let period = start..[start + 20, start + below(15_000), NEVER][below(3) as usize];
        match below(6) {
            _ if number == healthy => {}
            0 => server.pause = period,
            1 if kind != DownloadKind::Replica => server.fade = period,
            2 => server.outage = period,
            3 => server.lies = number >= mirrors || kind == DownloadKind::Shared,
            4 => (server.role, server.pause) = (server.role.and(Some(MirrorRole::Fallback)), period),
            _ => {}
        }
        server
    };
    let servers: Vec<_> = (0..mirrors + holders).map(draw_server).collect();
    let rate = servers[healthy as usize].rate;
    let own_rate = if below(4) == 0 { MB } else { u64::MAX };
    (Bench { own_rate, ..with_kind(kind, Bench::new(size, servers)) }, rate.min(own_rate))
}

/// Set `IMIRROR_DOWNLOAD_SEEDS` to run another number of seeds. Six of the first 100,000 miss the limit for the time,
/// because an earlier trial has used up the budget before the healthy mirror's turn.
#[test]
fn download_with_generated_faults_stays_close_to_its_healthy_mirror() {
    let seeds = std::env::var("IMIRROR_DOWNLOAD_SEEDS").map_or(500, |count| count.parse().unwrap());
    let mut failures = Vec::new();
    for seed in 0..seeds {
        let (bench, rate) = draw_download(seed);
        let outcome = bench.run();
        let needed = bench.size + outcome.discarded;
        let sent = outcome.sent.iter().sum::<u64>();
        // A peer is kept while it has a third of a mirror's rate, and a short trial sees a distant mirror at half of its
        // rate. Each other source can cost the timeout of a trial and the samples before it.
        let time_limit = 6 * needed * 1000 / rate + 15_000 * (bench.servers.len() as u64 - 1) + 1000;
        // Beyond the budget for trials, each further request repeats at most what arrives while it is under way.
        let fastest = bench.servers.iter().map(|server| server.rate).max().unwrap();
        let under_way = |server: &Server| fastest * (server.latency + 10) / 1000 + MB / 5;
        let repeated: u64 = outcome.requests[1..].iter().map(|(_, server, _)| under_way(&bench.servers[*server])).sum();
        let byte_limit = needed + needed / 16 + repeated;
        let is_good = match bench.properties.kind {
            DownloadKind::Replica => outcome.requests.len() == 1,
            // After wrong content, finding the liar takes precedence over speed.
            _ if outcome.discarded > 0 => outcome.is_complete && sent <= byte_limit,
            _ => outcome.is_complete && outcome.time <= time_limit && sent <= byte_limit,
        };
        if !is_good {
            failures.push(std::format!("seed {seed}, limit {time_limit} ms: {outcome:?} for {bench:?}"));
        }
    }
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures[..failures.len().min(10)].join("\n"));
}
