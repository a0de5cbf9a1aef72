//! Tests of one or two `Cluster` instances. The `simulations` crate tests larger sites.

use alloc::vec;

use proptest::prelude::*;

use super::*;
use crate::message::{Hello, MemberListEntry, MemberState, ZoneReport};
use crate::output::PeerFault;
use crate::wire::{BoundedBytes, BoundedVec, VecWithAppendedFields};

const PEER: NodeId = NodeId([9; 16]);
const KEY: Key = Key([3; 16]);

fn instant_at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn cluster_without_peers() -> Cluster {
    Cluster::new(Config::default(), NodeId([1; 16]), Incarnation(5), 1, instant_at(0))
}

fn take_outputs(cluster: &mut Cluster) -> Vec<Output> {
    core::iter::from_fn(|| cluster.poll_output()).collect()
}

/// Returns a node that has exchanged `Hello` messages with `PEER`.
fn cluster_with_peer() -> Cluster {
    let mut cluster = cluster_without_peers();
    connect_peer(&mut cluster, PEER);
    take_outputs(&mut cluster);
    cluster
}

/// Connects `peer` and delivers its `Hello`.
fn connect_peer(cluster: &mut Cluster, peer: NodeId) {
    let connection = ConnectionId(1);
    cluster.handle(
        instant_at(1),
        Input::Connected { peer, connection, address: None, dialled: false, is_workstation: false },
    );
    deliver_hello(cluster, peer, instant_at(2));
}

fn deliver_hello(cluster: &mut Cluster, peer: NodeId, now: Instant) {
    let hello = Hello {
        version: VERSION,
        oldest: PROTOCOL_VERSION_MIN,
        incarnation: Incarnation(7),
        addresses: BoundedVec::truncated(["192.0.2.9:3142".parse().unwrap()]),
        yours: Incarnation(0),
        members: 0,
        name: BoundedBytes::truncated(b"lab9"),
        client_port: 8080,
        is_workstation: false,
    };
    cluster.handle(now, Input::Received { from: peer, bytes: Message::Hello(hello).encode() });
}

/// Returns the status summary of a node with an empty cache.
fn empty_cache_status(node: NodeId) -> NodeStatusSummary {
    let epoch = Incarnation(7);
    NodeStatusSummary { node, epoch, beat: 0, sequence: 0, count: 0, load: 0, free_space: 9, draining: false, bytes: 0 }
}

#[test]
fn bye_message_is_reported_as_goodbye() {
    let mut cluster = cluster_with_peer();
    let bytes = Message::Goodbye(Incarnation(7)).encode();
    cluster.handle(instant_at(3), Input::Received { from: PEER, bytes });
    assert!(take_outputs(&mut cluster).contains(&Output::Goodbye(PEER)));
}

#[test]
fn server_remains_a_detour_while_its_connection_is_replaced() {
    let mut cluster = cluster_with_peer();
    assert_eq!(cluster.detour_servers(None), [PEER]);
    let connection = ConnectionId(2);
    cluster.handle(
        instant_at(3),
        Input::Connected { peer: PEER, connection, address: None, dialled: true, is_workstation: false },
    );
    assert!(take_outputs(&mut cluster).iter().any(|it| matches!(it, Output::Disconnect { why: PeerFault::Spare, .. })));
    assert_eq!(cluster.detour_servers(None), [PEER]);
}

#[test]
fn purge_is_confirmed_although_the_connection_is_replaced() {
    use crate::message::{Purge, PurgeCause, PurgeTarget};
    let target = PurgeTarget::Below(BoundedBytes::truncated(b"http://example.org/"));
    let cause = PurgeCause::Purged;
    let request = |age| Message::Purge(Purge { id: 7, age, cause, response: true, target: target.clone() }).encode();
    let sends = |outputs: Vec<Output>, message: Vec<u8>| {
        outputs.iter().any(|output| matches!(output, Output::Send { frame, .. } if *frame == message))
    };

    let mut issuer = cluster_with_peer();
    let connection = ConnectionId(2);
    let replaced = Input::Connected { peer: PEER, connection, address: None, dialled: true, is_workstation: false };
    issuer.handle(instant_at(3), replaced);
    issuer.handle(instant_at(4), Input::Purge { id: 7, target: target.clone(), cause, response: true });
    assert!(!take_outputs(&mut issuer).iter().any(|output| matches!(output, Output::PurgeFinished { .. })));
    deliver_hello(&mut issuer, PEER, instant_at(5));
    assert!(sends(take_outputs(&mut issuer), request(1)));

    // The repeated request gets no response until the purge has been applied.
    let mut receiver = cluster_with_peer();
    for age in [0, 1] {
        receiver.handle(instant_at(4 + age), Input::Received { from: PEER, bytes: request(age) });
    }
    assert!(!sends(take_outputs(&mut receiver), Message::Purged(7, 0).encode()));
    receiver.handle(instant_at(6), Input::Purged { id: 7, objects: 3 });
    assert!(sends(take_outputs(&mut receiver), Message::Purged(7, 3).encode()));

    let mut failing = cluster_with_peer();
    failing.handle(instant_at(4), Input::Received { from: PEER, bytes: request(0) });
    failing.handle(instant_at(5), Input::PurgeFailed { id: 7 });
    failing.handle(instant_at(6), Input::Received { from: PEER, bytes: request(2) });
    assert!(!sends(take_outputs(&mut failing), Message::Purged(7, 0).encode()));
}

#[test]
fn many_prefix_purges_from_one_peer_are_all_applied() {
    use crate::message::{Purge, PurgeCause, PurgeTarget};
    let mut cluster = cluster_with_peer();
    for id in 0..130 {
        let target = PurgeTarget::Below(BoundedBytes::truncated(alloc::format!("http://example.org/{id}/").as_bytes()));
        let bytes = Message::Purge(Purge { id, age: 0, cause: PurgeCause::Purged, response: true, target }).encode();
        cluster.handle(instant_at(3 + id), Input::Received { from: PEER, bytes });
    }
    assert_eq!(take_outputs(&mut cluster).iter().filter(|output| matches!(output, Output::Purge { .. })).count(), 130);
}

#[test]
fn handover_times_out_only_after_progress_has_stopped() {
    let mut cluster = cluster_with_peer();
    let bytes = Message::StatusSummaries(VecWithAppendedFields::truncated([empty_cache_status(PEER)])).encode();
    cluster.handle(instant_at(3), Input::Received { from: PEER, bytes });
    cluster.handle(instant_at(4), Input::Drain(true));
    cluster.handle(instant_at(4), Input::Offer(KEY));
    // Only the handover timer runs, because the peer does not respond to membership probes in this test.
    let mut has_failed_at = |seconds: u64, has_progressed: bool| {
        cluster.now = instant_at(seconds * 1000);
        if has_progressed {
            cluster.extend_handover_timeouts(PEER);
        }
        cluster.retry_overdue_handovers();
        take_outputs(&mut cluster).contains(&Output::HandedOver { key: KEY, to: None })
    };
    assert!((1..=100).all(|seconds| !has_failed_at(seconds, seconds % 20 == 0)));
    assert!(!has_failed_at(129, false) && has_failed_at(130, false));
}

#[test]
fn node_without_peers_grants_leases_and_revalidations_immediately() {
    let mut cluster = cluster_without_peers();
    cluster
        .handle(instant_at(0), Input::RequestLease { key: KEY, broken: None, details: LeaseRequestDetails::default() });
    cluster.handle(instant_at(0), Input::QueryFreshness { key: KEY, age: Duration::ZERO });
    let outputs = take_outputs(&mut cluster);
    assert!(outputs.contains(&Output::Granted { key: KEY, shared: true }));
    assert!(outputs.contains(&Output::Revalidate(KEY)));
    assert!(cluster.plan_download_from_peers(KEY).sources.is_empty());
}

#[test]
fn new_node_delays_lease_requests_until_each_peer_sends_its_status() {
    let mut cluster = cluster_with_peer();
    let other = NodeId([8; 16]);
    let listed = |node| MemberListEntry {
        node,
        incarnation: Incarnation(7),
        refutations: 0,
        state: MemberState::Alive,
        addresses: BoundedVec::truncated([]),
        head: Some(empty_cache_status(node)),
        name: BoundedBytes::truncated(b""),
        client_port: 0,
    };
    let list = Message::Members(VecWithAppendedFields::truncated([listed(PEER), listed(other)])).encode();
    cluster.handle(instant_at(3), Input::Received { from: PEER, bytes: list });
    connect_peer(&mut cluster, other);
    cluster
        .handle(instant_at(4), Input::RequestLease { key: KEY, broken: None, details: LeaseRequestDetails::default() });
    let lease_requests = |cluster: &mut Cluster| {
        let is_lease_request = |output: &Output| match output {
            Output::Send { frame, .. } => matches!(Message::decode(frame), Ok((Some(Message::LeaseRequest(..)), _))),
            output => matches!(output, Output::Granted { .. }),
        };
        take_outputs(cluster).iter().filter(|output| is_lease_request(output)).count()
    };
    assert_eq!(lease_requests(&mut cluster), 0, "the second peer may have the object");
    cluster.handle(
        instant_at(5),
        Input::Received {
            from: other,
            bytes: Message::StatusSummaries(VecWithAppendedFields::truncated([empty_cache_status(other)])).encode(),
        },
    );
    assert_eq!(lease_requests(&mut cluster), 1);
}

#[test]
fn status_shows_name_addresses_and_cache_size_of_a_peer() {
    let mut cluster = cluster_with_peer();
    let head = NodeStatusSummary { beat: 1, sequence: 3, count: 3, bytes: 7 << 30, ..empty_cache_status(PEER) };
    cluster.handle(
        instant_at(3),
        Input::Received {
            from: PEER,
            bytes: Message::StatusSummaries(VecWithAppendedFields::truncated([head])).encode(),
        },
    );
    let client_address = Some("192.0.2.9:8080".parse().unwrap());
    let status = cluster.status();
    let member = &status.members[0];
    assert_eq!((member.name.as_str(), member.client_address), ("lab9", client_address));
    assert_eq!(member.address, Some("192.0.2.9:3142".parse().unwrap()));
    assert_eq!(member.head.map(|head| head.bytes), Some(7 << 30));
    assert!(cluster.nodes_by_load(1).contains(&(PEER, client_address)));
}

#[test]
fn small_load_changes_publish_no_status_update() {
    let mut cluster = cluster_without_peers();
    let mut beat = |seconds: u64, load, free_space| {
        cluster.handle(instant_at(seconds * 1000), Input::Load { load, free_space, bytes: 0 });
        cluster.handle(instant_at(seconds * 1000 + 500), Input::Tick);
        cluster.own_status_summary().beat
    };
    let first = beat(1, 0, 9);
    assert_eq!((2..20).map(|seconds| beat(seconds, (seconds % 2) as u8, 9)).max(), Some(first));
    assert!(beat(20, 40, 9) > first, "a large load change is published");
    assert!(beat(21, 40, 0) > first + 1, "a full cache is published");
}

#[test]
fn drain_is_announced_immediately() {
    let mut cluster = cluster_with_peer();
    cluster.handle(instant_at(10), Input::Drain(true));
    let announced_drain = |cluster: &mut Cluster| {
        let decode = |output| match output {
            Output::Send { to: PEER, frame, lane: crate::MessageTransport::Stream } => {
                Message::decode(&frame).ok().map(|(message, _)| message)
            }
            _ => None,
        };
        let draining = |message| match message {
            Some(Message::StatusSummaries(statuses)) => Some(statuses[0].draining),
            _ => None,
        };
        take_outputs(cluster).into_iter().filter_map(decode).find_map(draining)
    };
    assert_eq!(announced_drain(&mut cluster), Some(true));
    cluster.handle(instant_at(11), Input::Drain(true));
    assert_eq!(announced_drain(&mut cluster), None, "the drain was already announced");
    cluster.handle(instant_at(12), Input::Drain(false));
    assert_eq!(announced_drain(&mut cluster), Some(false));
}

#[test]
fn node_that_has_left_produces_no_output() {
    let mut cluster = cluster_with_peer();
    cluster.handle(instant_at(10), Input::Leave);
    assert!(take_outputs(&mut cluster).iter().any(|output| matches!(output, Output::Send { to: PEER, .. })));
    cluster.handle(
        instant_at(20),
        Input::RequestLease { key: KEY, broken: None, details: LeaseRequestDetails::default() },
    );
    assert_eq!((take_outputs(&mut cluster), cluster.poll_deadline()), (vec![], None));
}

#[test]
fn peer_without_hello_is_disconnected() {
    let mut cluster = cluster_without_peers();
    let connection = ConnectionId(1);
    cluster.handle(
        instant_at(1),
        Input::Connected { peer: PEER, connection, address: None, dialled: false, is_workstation: false },
    );
    while let Some(deadline) = cluster.poll_deadline().filter(|deadline| *deadline < instant_at(8000)) {
        cluster.handle(deadline, Input::Tick);
    }
    assert!(take_outputs(&mut cluster).contains(&Output::Disconnect {
        peer: PEER,
        connection,
        why: PeerFault::Silent
    }));
}

#[test]
fn own_address_is_not_dialled_again() {
    let mut cluster = cluster_without_peers();
    let address = "192.0.2.1:3142".parse().unwrap();
    cluster.handle(instant_at(0), Input::Discovered { address, peer: None });
    assert_eq!(take_outputs(&mut cluster), [Output::Dial(address)]);
    let peer = cluster.own_node_id();
    let connection = ConnectionId(1);
    cluster.handle(
        instant_at(1),
        Input::Connected { peer, connection, address: Some(address), dialled: true, is_workstation: false },
    );
    let [Output::Send { frame, .. }] = &take_outputs(&mut cluster)[..] else { panic!("expected one Hello") };
    cluster.handle(instant_at(1), Input::Received { from: peer, bytes: frame.clone() });
    assert_eq!(take_outputs(&mut cluster), [Output::Disconnect { peer, connection, why: PeerFault::SelfConnection }]);
    cluster.handle(instant_at(2), Input::Discovered { address, peer: None });
    cluster.handle(instant_at(60_000), Input::Tick);
    assert!(!take_outputs(&mut cluster).contains(&Output::Dial(address)));
}

#[test]
fn earlier_time_does_not_move_the_clock_back() {
    let mut cluster = cluster_with_peer();
    cluster.handle(instant_at(5000), Input::Tick);
    cluster.handle(
        instant_at(10),
        Input::RequestLease { key: KEY, broken: None, details: LeaseRequestDetails::default() },
    );
    assert!(cluster.poll_deadline() >= Some(instant_at(5000)));
}

/// Returns the messages in `outputs` that are addressed to `peer`.
fn messages_to(peer: NodeId, outputs: Vec<Output>) -> Vec<Message> {
    let frame = |output| match output {
        Output::Send { to, frame, .. } if to == peer => Some(frame),
        _ => None,
    };
    outputs.into_iter().filter_map(frame).filter_map(|frame| Message::decode(&frame).ok()?.0).collect()
}

/// Returns a key for which `node` grants the download leases. `node` must be one of the two nodes in
/// [`cluster_with_peer`].
fn key_coordinated_by(node: NodeId) -> Key {
    (0..=u8::MAX)
        .map(|n| Key([n; 16]))
        .find(|key| crate::rendezvous::coordinator_for_key(*key, [NodeId([1; 16]), PEER]) == Some(node))
        .unwrap()
}

#[test]
fn completed_copy_is_reported_to_the_coordinator_and_used_as_a_source() {
    let other = NodeId([8; 16]);
    let mut cluster = cluster_with_peer();
    let key = key_coordinated_by(PEER);
    cluster.handle(instant_at(10), Input::Received { from: PEER, bytes: Message::Copy(key, other).encode() });
    assert!(take_outputs(&mut cluster).contains(&Output::Copy { key, from: other }));
    cluster.handle(instant_at(11), Input::Stored(key));
    take_outputs(&mut cluster);
    cluster.handle(instant_at(11), Input::Copied { key, done: true });
    let output = messages_to(PEER, take_outputs(&mut cluster));
    assert_eq!(output, [Message::DownloadEnded(key, true), Message::Copied(key, true)]);
    // If the node is asked to copy an object that it already has, it still reports the object to the node that grants
    // the object's download leases. The copy request shows that other nodes do not know of this copy yet.
    cluster.handle(instant_at(12), Input::Received { from: PEER, bytes: Message::Copy(key, other).encode() });
    assert_eq!(
        messages_to(PEER, take_outputs(&mut cluster)),
        [Message::DownloadEnded(key, true), Message::Copied(key, true)]
    );

    let mut coordinator = cluster_with_peer();
    connect_peer(&mut coordinator, other);
    take_outputs(&mut coordinator);
    let key = key_coordinated_by(coordinator.own_node_id());
    coordinator
        .handle(instant_at(10), Input::Received { from: other, bytes: Message::DownloadEnded(key, true).encode() });
    coordinator
        .handle(instant_at(11), Input::Received { from: PEER, bytes: Message::LeaseRequest(key, None).encode() });
    let response = Message::LeaseResponse(key, crate::message::LeaseDecision::Follow(other));
    assert_eq!(messages_to(PEER, take_outputs(&mut coordinator)), [response]);
}

/// Two connected nodes, and a record of all frames that the second has sent to the first.
struct ConnectedNodePair {
    first: Cluster,
    second: Cluster,
    recorded_frames: Vec<Vec<u8>>,
    now: u64,
}

impl ConnectedNodePair {
    fn new() -> Self {
        let new = |number| Cluster::new(Config::default(), NodeId([number; 16]), Incarnation(5), 1, instant_at(0));
        let mut pair = Self { first: new(1), second: new(9), recorded_frames: Vec::new(), now: 0 };
        let connection = ConnectionId(1);
        let first = pair.first.own_node_id();
        let second = pair.second.own_node_id();
        pair.first.handle(
            instant_at(0),
            Input::Connected { peer: second, connection, address: None, dialled: false, is_workstation: false },
        );
        pair.second.handle(
            instant_at(0),
            Input::Connected { peer: first, connection, address: None, dialled: true, is_workstation: false },
        );
        pair.run(1000);
        pair
    }

    fn run(&mut self, millis: u64) {
        let end = self.now + millis;
        while self.now < end {
            let first = self.first.own_node_id();
            let second = self.second.own_node_id();
            self.first.handle(instant_at(self.now), Input::Tick);
            self.second.handle(instant_at(self.now), Input::Tick);
            for output in take_outputs(&mut self.first) {
                if let Output::Send { frame, .. } = output {
                    self.second.handle(instant_at(self.now), Input::Received { from: first, bytes: frame });
                }
            }
            for output in take_outputs(&mut self.second) {
                if let Output::Send { frame, .. } = output {
                    self.recorded_frames.push(frame.clone());
                    self.first.handle(instant_at(self.now), Input::Received { from: second, bytes: frame });
                }
            }
            self.now += 1;
        }
    }
}

#[test]
fn only_one_of_two_nodes_with_an_object_may_evict_it() {
    let mut pair = ConnectedNodePair::new();
    let redundant =
        |pair: &ConnectedNodePair| [pair.first.is_own_copy_redundant(KEY), pair.second.is_own_copy_redundant(KEY)];
    pair.first.handle(instant_at(pair.now), Input::Stored(KEY));
    pair.run(1000);
    assert_eq!(redundant(&pair), [false, true], "a copy on the second node would be redundant");
    pair.second.handle(instant_at(pair.now), Input::Stored(KEY));
    pair.run(1000);
    assert_eq!(redundant(&pair), [false, true]);
    pair.first.handle(instant_at(pair.now), Input::Drain(true));
    pair.run(1000);
    assert_eq!(redundant(&pair), [false, false], "a draining node's copy does not count");
    pair.first.handle(instant_at(pair.now), Input::Drain(false));
    pair.first.handle(instant_at(pair.now), Input::Removed(KEY));
    pair.run(1000);
    assert_eq!(redundant(&pair), [false, false], "the only copy is not redundant");
}

#[test]
fn replayed_messages_change_nothing() {
    let mut pair = ConnectedNodePair::new();
    let peer = pair.second.own_node_id();
    let third = NodeId([8; 16]);
    let sources = |pair: &ConnectedNodePair| pair.first.plan_download_from_peers(KEY).sources.len();
    pair.second.handle(instant_at(pair.now), Input::Stored(KEY));
    pair.run(1000);
    assert_eq!(sources(&pair), 1);
    pair.second.handle(instant_at(pair.now), Input::Removed(KEY));
    pair.run(1000);
    assert_eq!(sources(&pair), 0);

    connect_peer(&mut pair.first, third);
    take_outputs(&mut pair.first);
    let member_statuses = |pair: &ConnectedNodePair| {
        pair.first.status().members.iter().map(|member| (member.node, member.head)).collect::<Vec<_>>()
    };
    let before = member_statuses(&pair);
    let frames = core::mem::take(&mut pair.recorded_frames);
    let kinds: Vec<u8> = frames.iter().map(|frame| frame[0]).collect();
    // The recorded traffic includes the message kinds `Hello`, `Swim`, `StatusSummaries`, `InventoryDelta` and `Page`.
    assert!([1, 2, 4, 6, 8].iter().all(|kind| kinds.contains(kind)), "{kinds:?}");
    for (from, bytes) in [peer, third].into_iter().flat_map(|from| frames.iter().map(move |bytes| (from, bytes))) {
        pair.first.handle(instant_at(pair.now), Input::Received { from, bytes: bytes.clone() });
        let is_fault = |output: &Output| matches!(output, Output::Misbehaved { .. } | Output::Disconnect { .. });
        assert!(!take_outputs(&mut pair.first).iter().any(is_fault), "{from:?} {bytes:?}");
        assert_eq!(sources(&pair), 0);
    }
    assert_eq!(member_statuses(&pair), before);
    pair.run(3000);
    assert_eq!(sources(&pair), 0);
    assert!(pair.first.members().any(|member| member == peer));
}

#[test]
fn frames_after_a_ban_in_the_same_input_are_ignored() {
    let mut cluster = cluster_with_peer();
    let malformed = [0];
    for time in 10..13 {
        cluster.handle(instant_at(time), Input::Received { from: PEER, bytes: malformed.to_vec() });
    }
    // The first frame can be decoded, but its message is invalid. A later frame is malformed.
    let two_offences = [2, 6, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
    cluster.handle(instant_at(13), Input::Received { from: PEER, bytes: two_offences.to_vec() });
    let outputs = take_outputs(&mut cluster);
    assert_eq!(outputs.iter().filter(|output| matches!(output, Output::Misbehaved { .. })).count(), 4);
    assert!(outputs.iter().any(|output| matches!(output, Output::Disconnect { why: PeerFault::Banned, .. })));
}

proptest! {
    /// The fourth protocol violation bans the peer, and the peer's later packets are ignored.
    #[test]
    fn arbitrary_bytes_do_not_panic_and_the_fourth_offence_bans_the_peer(packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..60), 1..40)) {
        let mut cluster = cluster_with_peer();
        for (number, bytes) in packets.into_iter().enumerate() {
            cluster.handle(instant_at(10 + number as u64), Input::Received { from: PEER, bytes });
        }
        let outputs = take_outputs(&mut cluster);
        let offences = outputs.iter().filter(|output| matches!(output, Output::Misbehaved { .. })).count();
        let is_banned = outputs.iter().any(|output| matches!(output, Output::Disconnect { why: PeerFault::Banned, .. }));
        prop_assert!(offences <= 4);
        prop_assert_eq!(is_banned, offences == 4);
    }

    /// A member sends well-framed messages with arbitrary bodies in arbitrary order.
    #[test]
    fn arbitrary_message_bodies_do_not_panic(kinds in prop::collection::vec((1u8..26, prop::collection::vec(any::<u8>(), 0..80)), 1..60)) {
        let mut cluster = cluster_with_peer();
        for (number, (kind, body)) in kinds.into_iter().enumerate() {
            let bytes = crate::wire::encode_frame(kind, &body);
            cluster.handle(instant_at(10 + number as u64 * 3000), Input::Received { from: PEER, bytes });
            let connection = ConnectionId(number as u64 + 2);
            cluster.handle(instant_at(11 + number as u64 * 3000), Input::Connected { peer: PEER, connection, address: None, dialled: true, is_workstation: false });
            prop_assert!(take_outputs(&mut cluster).len() < 1000);
        }
    }
}

#[test]
fn new_address_is_not_reported_as_a_rejoin() {
    let mut cluster = cluster_without_peers();
    cluster.handle(instant_at(1), Input::Addresses(vec!["192.0.2.1:3142".parse().unwrap()]));
    assert!(!take_outputs(&mut cluster).iter().any(|output| matches!(output, Output::Rejoined(_))));
    assert_eq!(cluster.status().incarnation, Incarnation(6));
}

#[test]
fn only_a_server_dials_an_absent_server() {
    let address = "192.0.2.9:3142".parse().unwrap();
    for is_workstation in [false, true] {
        let config = Config { is_workstation, ..Config::default() };
        let mut cluster = Cluster::new(config, NodeId([1; 16]), Incarnation(5), 1, instant_at(0));
        let expected = crate::ExpectedServers { nodes: [PEER].into(), addresses: [(address, Some(PEER))].into() };
        cluster.handle(instant_at(1), Input::ExpectServers(expected));
        cluster.handle(instant_at(60_000), Input::Tick);
        assert_eq!(take_outputs(&mut cluster).contains(&Output::Dial(address)), !is_workstation);
    }
}

#[test]
fn node_with_a_disk_problem_has_the_lowest_weight_and_is_listed_last() {
    let mut cluster = cluster_with_peer();
    let own = NodeId([1; 16]);
    cluster.handle(instant_at(2), Input::DiskProblem(true));
    assert_eq!(cluster.node_network_info(own).weight, 1);
    for client in 0..4 {
        assert_eq!(cluster.nodes_by_load(client).last().unwrap().0, own);
        assert_eq!(cluster.nodes_for_new_client(client).last().unwrap().0, own);
    }
    cluster.handle(instant_at(3), Input::DiskProblem(false));
    assert!(cluster.node_network_info(own).weight > 1);
}

#[test]
fn peer_of_a_release_before_0_15_is_refused() {
    let report =
        |version: &str| Message::Zone(ZoneReport { version: version.into(), ..ZoneReport::default() }).encode();
    let is_refused = |bytes: Vec<u8>| {
        let mut cluster = cluster_with_peer();
        cluster.handle(instant_at(3), Input::Received { from: PEER, bytes });
        take_outputs(&mut cluster).iter().any(|it| matches!(it, Output::Disconnect { why: PeerFault::Version, .. }))
    };
    assert_eq!(
        ["0.9.0", "0.14.0+1a2b3c4d", "0.15.0+1a2b3c4d", "1.0.0"].map(|it| is_refused(report(it))),
        [true, true, false, false]
    );
    assert!(is_refused(vec![1, 2, 1, 1]), "a Hello that ends after its versions");
}
