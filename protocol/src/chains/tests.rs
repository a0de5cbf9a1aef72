//! Tests the tracker and the reporter with faulty partners. `simulations/tests/crowds.rs` tests their speed.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::identity::{Key, NodeId};
use crate::link::{Link, NetworkInterface};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::time::Instant;
use crate::wire::BoundedVec;

const KEY: Key = Key([1; 16]);
const LEAD: Assignment = Assignment::Lead { replaces: None };
const START: Instant = Instant::from_micros(0);

const fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

fn place(number: u8) -> (u128, Link) {
    (number.into(), Link::default())
}

/// Returns a reporter that has reported one new download to node 0.
fn waiting_reporter() -> (Reporter, Outbox) {
    let mut reporter = Reporter::default();
    let mut out = Outbox::default();
    reporter.handle(START, ChainInput::Join { key: KEY, size: None, mirror: None }, &mut out);
    reporter.take_report(START, node(0), Duration::ZERO);
    (reporter, out)
}

fn plan_to_follow(number: u8) -> ChainPlan {
    ChainPlan { assignments: BoundedVec::truncated([(KEY, Assignment::Follow(node(number)))]), ..ChainPlan::default() }
}

fn assignments(out: &mut Outbox) -> Vec<Assignment> {
    let assigned = |output| if let Output::Assigned { assignment, .. } = output { Some(assignment) } else { None };
    core::iter::from_fn(|| out.pop()).filter_map(assigned).collect()
}

#[test]
fn download_leads_if_the_tracker_is_silent_and_ignores_other_nodes() {
    let (mut reporter, mut out) = waiting_reporter();
    reporter.handle_plan(START, (node(1), &plan_to_follow(1)), |_| true, &mut out);
    let later = START + SILENCE_TIMEOUT;
    reporter.run_due_timers(later, &mut out);
    assert_eq!(assignments(&mut out), [LEAD]);
    assert!(reporter.skips(later, node(0)));
    assert_eq!(reporter.take_report(later, node(1), Duration::ZERO).events[0].1, ChainEvent::Joined(Some(LEAD)));
}

#[test]
fn download_stops_obeying_a_tracker_that_keeps_changing_its_source() {
    let (mut reporter, mut out) = waiting_reporter();
    for number in 1..200 {
        let now = START + REPORT_INTERVAL / 2 * number.into();
        reporter.handle_plan(now, (node(0), &plan_to_follow(number)), |_| true, &mut out);
    }
    let assignments = assignments(&mut out);
    assert_eq!((assignments.len(), assignments.last()), (2 * 64 + 1, Some(&LEAD)));
}

#[test]
fn banned_source_is_reported_instead_of_used() {
    let (mut reporter, mut out) = waiting_reporter();
    reporter.handle_plan(START, (node(0), &plan_to_follow(1)), |_| false, &mut out);
    assert_eq!(assignments(&mut out), []);
    assert_eq!(reporter.take_report(START, node(0), Duration::ZERO).events[0].1, ChainEvent::SourceFailed(node(1)));
}

#[test]
fn nodes_do_not_take_turns_to_request_a_missing_file() {
    let mut tracker = Tracker::default();
    let mut new_leaders_after = |number: u8, event| {
        let mut report = waiting_reporter().0.take_report(START, node(1), Duration::ZERO);
        report.events = BoundedVec::truncated([(report.events[0].0, event)]);
        tracker.handle_report(START, node(number), place(number), &report, |_| None);
        let plans = core::iter::from_fn(|| tracker.poll_plan(START));
        plans.filter(|(_, plan)| matches!(plan.assignments[..], [(_, Assignment::Lead { .. })])).count()
    };
    assert_eq!((0..20).map(|number| new_leaders_after(number, ChainEvent::Joined(None))).sum::<usize>(), 1);
    assert_eq!(new_leaders_after(0, ChainEvent::Ended { is_stored: false }), 0);
    assert_eq!(new_leaders_after(1, ChainEvent::SourceFailed(node(0))), 1);
    assert_eq!(new_leaders_after(1, ChainEvent::Ended { is_stored: false }), 18);
}

#[test]
fn one_follower_with_another_mirror_gets_a_turn_while_no_byte_arrives() {
    let mut tracker = Tracker::default();
    let mut report = waiting_reporter().0.take_report(START, node(1), Duration::ZERO);
    let mut turns = BTreeMap::new();
    for second in 0..10 {
        let now = START + Duration::from_secs(second);
        tracker.run_due_timers(now);
        let event = if second == 0 { ChainEvent::Joined(None) } else { ChainEvent::Running };
        report.events = BoundedVec::truncated([(report.events[0].0, event)]);
        for number in 0..20 {
            report.mirror = Some(Key([u8::from(number >= 5); 16]));
            tracker.handle_report(now, node(number), place(number), &report, |_| None);
        }
        for (follower, _) in core::iter::from_fn(|| tracker.poll_plan(now)).filter(|(_, plan)| plan.may_compare) {
            turns.entry(follower).or_insert(second);
        }
    }
    assert_eq!(turns, BTreeMap::from([(node(5), 2)]));
}

#[test]
fn node_that_was_slow_earlier_keeps_the_lead_of_a_small_file_only() {
    for (size, leader) in [(260_000, 0), (50_000_000, 1)] {
        let mut relays = relays::Relays::default();
        let mut chain = chain::Chain::new(START, ChainEvent::Joined(None), None);
        relays.record_report(START, node(0), place(0), Some(1000));
        relays.record_slow_sender(START, node(0), node(1));
        for number in 0..2 {
            let progress = DownloadProgress { key: KEY, size, received: 0, source: None };
            chain.record(START, node(number), (progress, ChainEvent::Joined(None)), &relays);
            chain.assign(START, 3, bypass::Bypass::default(), &relays);
        }
        assert_eq!(chain.members[0].node, node(leader));
    }
}

/// Plays a crowd of nine nodes, in which node 1 reads slowly. `room_in_round` returns the nodes that a round of a survey
/// finds behind a queue. Returns the number of rounds that began before node 1 got another source.
fn survey_rounds_before_demotion(room_in_round: impl Fn(usize) -> &'static [u8]) -> usize {
    let mut tracker = Tracker::default();
    let mut rounds = 0;
    for step in 0..80 {
        let now = START + REPORT_INTERVAL * step;
        tracker.run_due_timers(now);
        for number in 0..9 {
            let rate = if number == 0 { 2_000_000 } else { 500_000 };
            let progress =
                DownloadProgress { key: KEY, size: 1 << 30, received: rate * u64::from(step) / 4, source: None };
            let event = if step == 0 { ChainEvent::Joined(None) } else { ChainEvent::Running };
            let room = room_in_round(rounds.max(1) - 1);
            let micros = |peer| if room.contains(&number) == room.contains(&peer) { 0 } else { 50_000 };
            let report = ChainReport {
                events: BoundedVec::truncated([(progress, event)]),
                rate: Some(rate),
                round_trips: BoundedVec::truncated((0..9).map(|peer| (node(peer), micros(peer)))),
                mirror: None,
            };
            tracker.handle_report(now, node(number), place(number), &report, |_| None);
        }

        let plans: BTreeMap<_, _> = core::iter::from_fn(|| tracker.poll_plan(now)).collect();
        let follows_another = |(_, source): &(Key, Assignment)| *source != Assignment::Follow(node(0));
        if plans[&node(1)].assignments.iter().any(follows_another) {
            return rounds;
        }
        rounds += usize::from(plans[&node(0)].starts_survey);
    }
    panic!("the slow reader was never moved");
}

#[test]
fn room_behind_a_second_cable_is_sought_before_a_slow_reader_is_demoted() {
    // Each room takes two rounds, and the last round finds no further one.
    let rooms: [&[u8]; 5] = [&[2, 5, 8], &[2, 5, 8], &[3, 6, 7], &[3, 6, 7], &[]];
    assert_eq!(survey_rounds_before_demotion(|round| rooms[round]), rooms.len());
}

#[test]
fn surveys_that_never_agree_do_not_keep_a_slow_reader_in_its_place() {
    let rooms: [&[u8]; 2] = [&[2, 5, 8], &[3, 5, 7]];
    assert_eq!(survey_rounds_before_demotion(|round| rooms[round / 2 % 2]), 2 * 6);
}

/// Returns the order of a chain that `leader` leads, after `surveys` have found their rooms among `count` nodes.
fn order_after_surveys(count: u8, surveys: &[&[&[u8]]], leader: u8) -> Vec<u8> {
    let mut relays = relays::Relays::default();
    (0..count).for_each(|number| relays.record_report(START, node(number), place(number), None));
    for rooms in surveys {
        relays.adopt_rooms(rooms.iter().map(|room| room.iter().copied().map(node).collect()).collect());
    }

    let mut order: Vec<u8> = (0..count).collect();
    order.sort_by_key(|number| relays.get(node(*number)).place.distance_from(relays.get(node(leader)).place));
    order
}

#[test]
fn leader_in_an_unknown_room_follows_the_ring_through_known_rooms() {
    let rooms: &[&[u8]] = &[&[1, 2, 0], &[3], &[4, 5, 6], &[7], &[8]];
    assert_eq!(order_after_surveys(9, &[rooms], 3), [3, 4, 5, 6, 7, 8, 1, 2, 0]);
    assert_eq!(order_after_surveys(9, &[rooms], 5), [5, 6, 4, 7, 8, 1, 2, 0, 3]);
}

#[test]
fn machines_that_start_later_join_the_largest_room() {
    let surveys: [&[&[u8]]; 2] = [&[&[0, 1, 2, 3], &[6, 7, 8]], &[&[0, 1, 2, 3, 4, 5], &[6, 7, 8]]];
    for count in [1, 2] {
        assert_eq!(order_after_surveys(9, &surveys[..count], 4), [4, 5, 0, 1, 2, 3, 6, 7, 8], "{count} surveys");
    }
}

fn any_amount() -> impl Strategy<Value = u64> {
    prop_oneof![0..10_000_000u64, Just(0), Just(u64::MAX)]
}

proptest! {
    #[test]
    fn arbitrary_reports_leave_no_node_waiting_or_in_a_cycle(
        steps in prop::collection::vec((0u8..6, 0u8..12, any_amount(), any_amount(), any_amount(), 0u8..12), 0..60),
        speeds in prop::array::uniform12(prop::option::of(prop::sample::select(&[10, 1000, u32::MAX][..]))),
    ) {
        let link = |number: u8| {
            let speed = speeds[usize::from(number)];
            Link::new(NetworkInterface { speed, is_wireless: speed.is_none() }, true)
        };
        let (mut tracker, mut now) = (Tracker::default(), START);
        let mut running: BTreeMap<NodeId, Option<Assignment>> = BTreeMap::new();
        for (number, kind, size, received, rate, other) in steps {
            // All steps together are shorter than the time after which the tracker drops a silent node.
            now = now + Duration::from_millis(40);
            let (event, assignment) = match (running.get(&node(number)).copied(), kind) {
                (None, 0) => (ChainEvent::Joined(Some(LEAD)), Some(Some(LEAD))),
                (None, _) => (ChainEvent::Joined(None), Some(None)),
                (Some(Some(Assignment::Follow(peer))), 0 | 1) => (ChainEvent::SourceFailed(peer), Some(None)),
                (_, 2) => (ChainEvent::TookLead, Some(Some(LEAD))),
                (_, 3) => (ChainEvent::Ended { is_stored: other > 3 }, None),
                (assignment, _) => (ChainEvent::Running, assignment),
            };
            running.remove(&node(number));
            running.extend(assignment.map(|assignment| (node(number), assignment)));
            let progress = DownloadProgress { key: KEY, size, received, source: Some(LeaderSource::Peer(node(other))) };
            let report = ChainReport {
                events: BoundedVec::truncated([(progress, event)]),
                rate: Some(rate),
                round_trips: BoundedVec::truncated([(node(other), size as u32)]),
                mirror: Some(Key([other; 16])),
            };
            let outside_source = |_| (kind > 5).then(|| link(other));
            tracker.handle_report(now, node(number), (number.into(), link(number)), &report, outside_source);
            tracker.run_due_timers(now);
            while let Some((node, plan)) = tracker.poll_plan(now) {
                running.extend(plan.assignments.iter().map(|(_, assignment)| (node, Some(*assignment))));
            }
            let source_of = |node: &NodeId| match running.get(node)? {
                Some(Assignment::Follow(source)) => Some(*source),
                _ => None,
            };
            for (node, assignment) in &running {
                prop_assert!(assignment.is_some() && core::iter::successors(Some(*node), source_of).nth(7).is_none());
            }
        }
    }
}

#[test]
fn reader_that_was_slow_avoids_its_source_and_is_restored_when_that_source_is_demoted() {
    let mut relays = relays::Relays::default();
    (0..3).for_each(|number| relays.record_report(START, node(number), place(0), None));
    relays.record_slow_hop(START, node(1), node(2));
    assert_eq!([0, 2].map(|reader| relays.is_doubtful_source(node(1), node(reader))), [false, true]);
    relays.record_slow_hop(START, node(0), node(1));
    assert_eq!([1, 2].map(|number| relays.get(node(number)).demotion.is_some()), [true, false]);
}

#[test]
fn demotion_is_undone_if_the_next_reader_stays_slow() {
    for (next_rate, stays) in [(Some(500), false), (Some(1300), false), (Some(1500), true), (None, true)] {
        let mut relays = relays::Relays::default();
        let mut repairs = repairs::Repairs::default();
        (0..2).for_each(|number| relays.record_report(START, node(number), place(number), Some(1000)));
        repairs.record(START, 1000, [node(2)], relays.changed_by_slow_hop(node(0), node(1)), &relays);
        relays.record_slow_hop(START, node(0), node(1));
        let later = START + Duration::from_secs(3);
        relays.record_report(later, node(2), place(2), next_rate);
        if let Some(before) = repairs.review(later, &relays) {
            relays.restore_demotions(later, &before);
        }
        assert_eq!(relays.get(node(1)).demotion.is_some(), stays, "{next_rate:?}");
        assert_eq!(repairs.are_allowed(later), stays, "{next_rate:?}");
    }
}

#[test]
fn failed_attempt_undoes_all_its_demotions_but_no_proven_one() {
    let mut relays = relays::Relays::default();
    let mut repairs = repairs::Repairs::default();
    (0..5).for_each(|number| relays.record_report(START, node(number), place(number), Some(1000)));
    // Nodes 5 and 6 begin to download during the attempt.
    for (source, reader) in [(0, 1), (1, 5), (0, 6)] {
        relays.record_report(START, node(reader), place(reader), Some(1000));
        repairs.record(START, 1000, [node(2)], relays.changed_by_slow_hop(node(source), node(reader)), &relays);
        relays.record_slow_hop(START, node(source), node(reader));
    }
    // The repairs have changed node 0, but not node 3.
    relays.record_slow_sender(START, node(0), node(2));
    repairs.exempt(&[node(0), node(2)]);
    relays.record_slow_sender(START, node(3), node(4));
    let later = START + Duration::from_secs(3);
    let before = repairs.review(later, &relays).unwrap();
    relays.restore_demotions(later, &before);
    let demoted: Vec<_> = (0..7).filter(|number| relays.get(node(*number)).demotion.is_some()).collect();
    assert_eq!(demoted, [0, 3]);
}

#[test]
fn attempts_and_pauses_double_while_repairs_do_not_help() {
    let mut relays = relays::Relays::default();
    relays.record_report(START, node(0), place(0), Some(1000));
    let mut repairs = repairs::Repairs::default();
    let mut failed_at = Vec::new();
    for second in 0..200 {
        let now = START + Duration::from_secs(second);
        if repairs.review(now, &relays).is_some() {
            failed_at.push(second);
        }
        if repairs.are_allowed(now) {
            repairs.record(now, 1000, [node(0)], [], &relays);
        }
    }
    assert_eq!(failed_at, [3, 17, 45, 101, 189]);
}

#[test]
fn all_readers_leave_a_slow_leader_when_one_of_them_takes_the_lead() {
    let mut relays = relays::Relays::default();
    let mut chain = chain::Chain::new(START, ChainEvent::Joined(None), None);
    let progress = |received| DownloadProgress { key: KEY, size: 50_000_000, received, source: None };
    for (number, received) in [(0, 20_000_000), (1, 0), (2, 0)] {
        relays.record_report(START, node(number), place(number), None);
        chain.record(START, node(number), (progress(received), ChainEvent::Joined(None)), &relays);
        chain.assign(START, 3, bypass::Bypass::default(), &relays);
    }
    relays.record_slow_sender(START, node(0), node(1));
    chain.record(START, node(1), (progress(0), ChainEvent::TookLead), &relays);
    assert!(chain.members.iter().map(|member| member.node).eq([1, 2, 0].map(node)));
}
