//! Tests of download leases, which let one node download an object for all nodes. They cover both the node that grants
//! a lease and the node that requests it.

use super::*;
use crate::message::Message;

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

const KEY: Key = Key([9; 16]);

fn instant_at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn coordinator_after_lease_requests(requesters: impl Iterator<Item = u8>) -> (DownloadLeases, Vec<LeaseDecision>) {
    let mut leases = DownloadLeases::new(LeaseScope::Site);
    let coordinators = [node(1)];
    let context = LeaseContext {
        now: instant_at(0),
        own: node(1),
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    let decisions =
        requesters.map(|requester| leases.decide_lease_request(&context, node(requester), KEY, None, None)).collect();
    (leases, decisions)
}

#[test]
fn one_lease_is_granted_and_no_node_relays_to_more_than_two_others() {
    let (_, decisions) = coordinator_after_lease_requests(2..=100);
    assert_eq!(decisions.iter().filter(|decision| **decision == LeaseDecision::Granted).count(), 1);
    for source in 2..=100 {
        assert!(
            decisions.iter().filter(|decision| **decision == LeaseDecision::Follow(node(source))).count()
                <= usize::from(tree::READERS_PER_RELAY_MAX)
        );
    }
}

#[test]
fn first_node_to_report_a_failed_lease_holder_gets_the_lease() {
    let (mut leases, _) = coordinator_after_lease_requests(2..=9);
    let coordinators = [node(1)];
    let context = LeaseContext {
        now: instant_at(10),
        own: node(1),
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    assert_eq!(leases.decide_lease_request(&context, node(3), KEY, Some(node(2)), None), LeaseDecision::Granted);
    assert_eq!(
        leases.decide_lease_request(&context, node(4), KEY, Some(node(2)), None),
        LeaseDecision::Follow(node(3))
    );
}

#[test]
fn renewed_or_finished_download_is_remembered_until_it_expires() {
    let (mut leases, _) = coordinator_after_lease_requests(2..=2);
    let coordinators = [node(1)];
    let later = LeaseContext {
        now: instant_at(1900),
        own: node(1),
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    leases.handle_lease_renewal(later.now, node(2), &[KEY]);
    let context = LeaseContext { now: instant_at(3800), ..later };
    assert_eq!(leases.decide_lease_request(&context, node(3), KEY, None, None), LeaseDecision::Follow(node(2)));
    leases.record_download_ended(context.now, node(2), KEY, true);
    let context = LeaseContext { now: instant_at(13_000), ..context };
    assert_eq!(leases.decide_lease_request(&context, node(4), KEY, None, None), LeaseDecision::Follow(node(3)));
    let context = LeaseContext { now: instant_at(14_000), ..context };
    assert_eq!(leases.decide_lease_request(&context, node(5), KEY, None, None), LeaseDecision::Granted);
}

#[test]
fn node_downloads_on_its_own_when_no_coordinator_responds() {
    let coordinators = [node(1), node(2), node(3)];
    let (first, second) = coordinator_and_deputy(KEY, coordinators);
    let own = coordinators.into_iter().find(|node| Some(*node) != first && Some(*node) != second).unwrap();
    let mut leases = DownloadLeases::new(LeaseScope::Site);
    let mut out = Outbox::default();
    let context = |now| LeaseContext {
        now,
        own,
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    leases.request_lease(&context(instant_at(0)), KEY, None, None, &mut out);
    assert_eq!(out.take_messages(), [(first.unwrap(), Message::LeaseRequest(KEY, None))]);
    assert_eq!(leases.deadline(), Some(instant_at(200)));
    leases.run_due_timers(&context(instant_at(200)), &mut out);
    assert_eq!(out.take_messages(), [(second.unwrap(), Message::LeaseRequest(KEY, None))]);
    leases.run_due_timers(&context(instant_at(400)), &mut out);
    assert!(core::iter::from_fn(|| out.pop()).any(|output| output == Output::Granted { key: KEY, shared: false }));
    // A response that arrives after the timeout is ignored.
    leases.handle_lease_response(
        &context(instant_at(401)),
        second.unwrap(),
        KEY,
        LeaseDecision::Follow(node(7)),
        &mut out,
    );
    assert_eq!(out.pop(), None);
}

#[test]
fn suspended_requester_extends_its_timeout() {
    let coordinators = [node(1), node(2), node(3)];
    let (first, second) = coordinator_and_deputy(KEY, coordinators);
    let own = coordinators.into_iter().find(|node| Some(*node) != first && Some(*node) != second).unwrap();
    let mut leases = DownloadLeases::new(LeaseScope::Site);
    let mut out = Outbox::default();
    let context = |now| LeaseContext {
        now,
        own,
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    leases.request_lease(&context(instant_at(0)), KEY, None, None, &mut out);
    out.take_messages();
    leases.run_due_timers(&context(instant_at(4000)), &mut out);
    assert_eq!((out.pop(), leases.deadline()), (None, Some(instant_at(4200))));
    leases.handle_lease_response(
        &context(instant_at(4001)),
        first.unwrap(),
        KEY,
        LeaseDecision::Follow(node(7)),
        &mut out,
    );
    assert_eq!(out.pop(), Some(Output::Follow { key: KEY, peer: node(7) }));
}

#[test]
fn object_with_one_holder_is_relayed_by_its_readers() {
    let mut leases = DownloadLeases::new(LeaseScope::Site);
    let coordinators = [node(1)];
    let holder = Some(node(2));
    let context = LeaseContext {
        now: instant_at(0),
        own: node(1),
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    let sources = [3, 4, 5].map(|requester| leases.decide_lease_request(&context, node(requester), KEY, None, holder));
    assert_eq!(sources, [2, 3, 4].map(|source| LeaseDecision::Follow(node(source))));
    // The node that was believed to have the object no longer has it, so the requester gets the download lease.
    assert_eq!(leases.decide_lease_request(&context, node(3), KEY, holder, holder), LeaseDecision::Granted);
}

#[test]
fn requester_reads_from_a_peer_with_the_object_even_if_granted_the_lease() {
    let coordinators = [node(1), node(2), node(3)];
    let (first, _) = coordinator_and_deputy(KEY, coordinators);
    let own = coordinators.into_iter().find(|node| Some(*node) != first).unwrap();
    let context = |now| LeaseContext {
        now,
        own,
        coordinators: &coordinators,
        response_times: ResponseTimeouts::without_slow_peers(),
    };
    let expected = Some(Output::Follow { key: KEY, peer: node(7) });
    let mut leases = DownloadLeases::new(LeaseScope::Site);
    let mut out = Outbox::default();
    leases.request_lease(&context(instant_at(0)), KEY, None, Some(node(7)), &mut out);
    out.take_messages();
    leases.handle_lease_response(&context(instant_at(1)), first.unwrap(), KEY, LeaseDecision::Granted, &mut out);
    assert_eq!((out.pop(), out.pop()), (expected.clone(), None));
    // The node also reads from the peer that has the object if there is no node that could grant a lease.
    let without_coordinators = LeaseContext { coordinators: &[], ..context(instant_at(2)) };
    leases.request_lease(&without_coordinators, KEY, None, Some(node(7)), &mut out);
    assert_eq!((out.pop(), out.pop()), (expected, None));
}

#[test]
fn minimum_lease_timeout_extends_the_deadline_for_a_response() {
    let mut response_times = ResponseTimeouts::default();
    response_times.lease_timeout_min = Duration::from_secs(2);
    let context = LeaseContext { now: instant_at(0), own: node(1), coordinators: &[], response_times: &response_times };
    assert_eq!(context.response_deadline_for(node(2), LEASE_REQUEST_TIMEOUT), instant_at(2000));
    assert_eq!(response_times.for_peer(node(2)), Duration::ZERO, "failure detection is not delayed");
}
