//! Tests of several `Membership` instances in virtual time, on a network that has no latency and can isolate nodes.

use alloc::collections::BTreeSet;
use alloc::vec;

use super::*;

struct SimulatedSite {
    now: Instant,
    nodes: Vec<Membership>,
    isolated: BTreeSet<usize>,
    bytes: usize,
}

fn swim_identity(number: usize, incarnation: u64) -> SwimIdentity {
    let address = Some(SocketAddr::from(([192, 0, 2, number as u8], 3142)));
    SwimIdentity { node: NodeId([number as u8; 16]), incarnation: Incarnation(incarnation), address }
}

impl SimulatedSite {
    /// Creates `count` nodes, each of which initially knows only the first node.
    fn new(count: usize) -> Self {
        let nodes =
            (0..count).map(|number| Membership::new(swim_identity(number, 1), Random::seeded(number as u64))).collect();
        let mut site = Self { now: Instant::default(), nodes, isolated: BTreeSet::new(), bytes: 0 };
        (1..count).for_each(|number| site.nodes[number].start_join_announcements(site.now, swim_identity(0, 1)));
        site
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(next) = self.nodes.iter().filter_map(Membership::deadline).min().filter(|next| *next <= end) {
            self.now = self.now.max(next);
            for number in 0..self.nodes.len() {
                let events = self.nodes[number].run_due_timers(self.now);
                self.deliver_packets(number, events);
            }
        }
        self.now = end;
    }

    fn deliver_packets(&mut self, from: usize, events: Vec<MembershipEvent>) {
        let mut packets: Vec<(usize, MembershipEvent)> = events.into_iter().map(|event| (from, event)).collect();
        while let Some((from, event)) = packets.pop() {
            let MembershipEvent::Send(to, packet) = event else {
                continue;
            };
            let to = usize::from(to.0[0]);
            if self.isolated.contains(&from) || self.isolated.contains(&to) {
                continue;
            }
            self.bytes += packet.len();
            let events = self.nodes[to]
                .handle_swim_packet(self.now, swim_identity(from, 0).node, &packet, |_| true)
                .expect("the packets are valid");
            packets.extend(events.into_iter().map(|event| (to, event)));
        }
    }

    fn live_member_counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| node.live_members().len()).collect()
    }
}

#[test]
fn nodes_that_know_one_seed_discover_all_members() {
    let mut site = SimulatedSite::new(10);
    site.run(Duration::from_secs(5));
    assert_eq!(site.live_member_counts(), [9; 10]);
    assert!(
        site.nodes.iter().all(|node| node.member_list_checksum() == site.nodes[0].member_list_checksum()),
        "equal member lists have equal checksums"
    );
    assert!(site.nodes.iter().flat_map(|node| node.live_members().values()).all(|identity| identity.address.is_some()));
}

#[test]
fn idle_membership_uses_little_bandwidth() {
    let mut site = SimulatedSite::new(10);
    site.run(Duration::from_secs(10));
    site.bytes = 0;
    site.run(Duration::from_secs(60));
    let bytes_per_node = site.bytes / 60 / 10;
    assert!(bytes_per_node < 400, "{bytes_per_node} B/s sent by each node");
}

#[test]
fn isolated_node_is_declared_dead_and_rejoins() {
    let mut site = SimulatedSite::new(10);
    site.run(Duration::from_secs(5));
    site.isolated.insert(3);
    site.run(Duration::from_secs(5));
    assert!(
        site.live_member_counts().iter().enumerate().all(|(number, live)| number == 3 || *live == 8),
        "{:?}",
        site.live_member_counts()
    );
    site.isolated.clear();
    // Introduce the nodes to each other, as `Hello` does on a new connection.
    let returned = *site.nodes[3].own_swim_identity();
    (0..10).filter(|number| *number != 3).for_each(|number| {
        let other = *site.nodes[number].own_swim_identity();
        site.nodes[3].start_join_announcements(site.now, other);
        site.nodes[number].start_join_announcements(site.now, returned);
    });
    site.run(Duration::from_secs(5));
    assert_eq!(site.live_member_counts(), [9; 10]);
}

#[test]
fn short_suspension_removes_no_member() {
    let mut site = SimulatedSite::new(5);
    site.run(Duration::from_secs(5));
    let suspended = site.nodes.swap_remove(4);
    let from = site.now;
    site.nodes.push(Membership::new(swim_identity(4, 1), Random::seeded(9)));
    site.isolated.insert(4);
    site.run(Duration::from_millis(900));
    site.nodes[4] = suspended;
    site.isolated.clear();
    assert!(site.now > from);
    site.run(Duration::from_secs(5));
    assert_eq!(site.live_member_counts(), [4; 5]);
}

/// A report that some run (incarnation) of a node is dead must not add a member, whether the report is about this node
/// or another node.
#[test]
fn new_incarnation_of_a_dead_node_stays_dead() {
    let mut node = Membership::new(swim_identity(0, 5), Random::seeded(1));
    for other in [0, 1] {
        for incarnation in [2, 3, 4] {
            let liveness = MemberLiveness {
                identity: swim_identity(other, incarnation),
                refutations: 0,
                state: MemberState::Down,
            };
            let events = node.merge_member_list(Instant::default(), [liveness], true);
            assert!(!events.iter().any(|event| matches!(event, MembershipEvent::Up(_))), "{events:?}");
        }
    }
    assert!(node.live_members().is_empty());
    let alive = MemberLiveness { identity: swim_identity(1, 5), refutations: 0, state: MemberState::Alive };
    node.merge_member_list(Instant::default(), [alive], true);
    assert_eq!(node.live_members().len(), 1);
    let moved = MemberLiveness { identity: swim_identity(1, 6), ..alive };
    node.merge_member_list(Instant::default(), [moved], true);
    assert_eq!(node.live_members()[&swim_identity(1, 6).node].incarnation, Incarnation(6));
    let mut fresh = Membership::new(swim_identity(0, 5), Random::seeded(1));
    fresh.merge_member_list(Instant::default(), [moved], true);
    assert_eq!(node.member_list_checksum(), fresh.member_list_checksum());
    let dead = MemberLiveness { identity: swim_identity(1, 7), state: MemberState::Down, ..alive };
    node.merge_member_list(Instant::default(), [dead], true);
    assert!(node.live_members().is_empty());
}

#[test]
fn oversized_member_list_is_truncated() {
    let mut node = Membership::new(swim_identity(0, 1), Random::seeded(1));
    let fake_members = (0..10_000u32).map(|number| {
        let mut id = [7; 16];
        id[..4].copy_from_slice(&number.to_le_bytes());
        let identity = SwimIdentity { node: NodeId(id), incarnation: Incarnation(1), address: None };
        MemberLiveness { identity, refutations: 0, state: MemberState::Alive }
    });
    node.merge_member_list(Instant::default(), fake_members, false);
    assert_eq!(node.live_members().len(), KNOWN_NODES_MAX);
}

proptest::proptest! {
    #[test]
    fn arbitrary_packets_do_not_panic(packet in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..200)) {
        let mut node = Membership::new(swim_identity(0, 1), Random::seeded(1));
        let _ = node.handle_swim_packet(Instant::default(), NodeId([1; 16]), &packet, |_| true);
    }

    #[test]
    fn corrupted_packets_do_not_panic(at: proptest::sample::Index, to: u8) {
        let (mut one, mut other) = (Membership::new(swim_identity(0, 1), Random::seeded(1)), Membership::new(swim_identity(1, 1), Random::seeded(2)));
        one.start_join_announcements(Instant::default(), swim_identity(1, 1));
        let mut packets = vec![];
        for event in one.run_due_timers(Instant::default()) {
            if let MembershipEvent::Send(_, packet) = event { packets.push(packet) }
        }
        for mut packet in packets {
            let index = at.index(packet.len());
            packet[index] = to;
            let _ = other.handle_swim_packet(Instant::default(), NodeId([0; 16]), &packet, |_| true);
        }
    }
}

#[test]
fn partition_during_an_incarnation_change_is_detected() {
    let mut site = SimulatedSite::new(3);
    site.run(Duration::from_secs(5));
    site.isolated.insert(0);
    let events = site.nodes[0].rejoin(site.now, swim_identity(0, 2));
    site.deliver_packets(0, events);
    site.run(Duration::from_secs(20));
    assert_eq!(site.live_member_counts(), [0, 1, 1]);
}
