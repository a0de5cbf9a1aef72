//! Tests of zones, of slow links, and of download leases for content that is requested both by URL and by digest.

use std::time::Duration;

use imirror_protocol::message::{MemberListEntry, MemberState, Message};
use imirror_protocol::wire::{BoundedVec, VecWithAppendedFields};
use imirror_protocol::{Cluster, Input, Key, NodeId};
use imirror_simulations::checks::{member_lists_are_correct, safety_violations};
use imirror_simulations::scenarios::zones;
use imirror_simulations::world::MILLISECOND;
use imirror_simulations::zones::ZoneLink;
use imirror_simulations::{NetworkModel, World};

const OBJECT_BYTES: u64 = 3 << 20;
/// The remote zone, which contains nodes 2 and 3. Nodes 0 and 1 are in the main zone.
const REMOTE_ZONE: usize = 1;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn key(number: u64) -> Key {
    Key(NodeId::of_public_key(&number.to_le_bytes()).0)
}

fn state_machine_of(world: &World, node: usize) -> &Cluster {
    world.nodes[node].cluster.as_ref().unwrap_or_else(|| panic!("node {node} is down"))
}

fn start_site(mut world: World) -> World {
    for node in 0..world.nodes.len() {
        world.configure_node(node, |config| config.name = format!("lab{node}"));
        world.start_node(node);
    }
    world.announce_all_via_mdns();
    assert!(world.run_until(seconds(20), member_lists_are_correct).is_some(), "the nodes did not discover each other");
    world.run(seconds(3));
    world
}

fn unstarted_two_zone_site(link: ZoneLink, seed: u64) -> World {
    let mut world = World::new(NetworkModel::default(), 4, seed);
    world.add_zone(link, [2, 3]);
    world
}

/// Requests an object from all of `nodes` at once. Waits until the downloads have ended and all nodes have learned of
/// the new copies.
fn request_and_wait(world: &mut World, object: u64, nodes: &[usize]) {
    world.add_upstream_object(key(object), OBJECT_BYTES);
    nodes.iter().for_each(|node| world.start_client_request(*node, key(object)));
    assert!(world.run_until(seconds(60), |world| world.data.is_idle()).is_some(), "the download did not end");
    world.run(seconds(2));
    assert_eq!(safety_violations(world), Vec::<String>::new());
}

/// Returns a site with two zones that have measured their uplinks and the link between them.
fn site_with_measured_links(link: ZoneLink, seed: u64) -> World {
    let mut world = start_site(unstarted_two_zone_site(link, seed));
    for (object, node) in [(1, 0), (1, 2), (2, 2), (2, 0)] {
        request_and_wait(&mut world, object, &[node]);
    }
    world
}

/// Returns how many times an object was downloaded from upstream, and how many times it has crossed the link between
/// the two zones.
fn upstream_and_link_transfer_counts(world: &World, object: u64) -> (f64, f64) {
    let copies = |bytes: Option<&u64>| bytes.copied().unwrap_or(0) as f64 / OBJECT_BYTES as f64;
    (
        copies(world.data.upstream_bytes.get(&key(object))),
        copies(world.data.link_bytes.get(&(key(object), REMOTE_ZONE))),
    )
}

fn zone_names_seen_by(world: &World, viewer: usize) -> Vec<String> {
    world.nodes.iter().map(|node| state_machine_of(world, viewer).node_network_info(node.id).zone).collect()
}

#[test]
fn each_object_crosses_the_uplink_and_each_slow_link_once() {
    for (nodes, seed) in (0..12).map(|seed| (4 + seed as usize, seed)).chain([(60, 0)]) {
        assert_eq!(zones(nodes, seed).wrongs, Vec::<String>::new(), "{nodes} nodes, seed {seed}");
    }
}

#[test]
fn link_with_a_short_round_trip_separates_zones_only_if_it_is_slow() {
    for (rate, expected) in [(12_500_000, ["lab0", "lab0", "lab2", "lab2"]), (125_000_000, ["lab0"; 4])] {
        let world = start_site(unstarted_two_zone_site(ZoneLink { rate, latency: 100, ..ZoneLink::SLOW_LINK }, 1));
        (0..4).for_each(|viewer| assert_eq!(zone_names_seen_by(&world, viewer), expected, "{rate} B/s"));
    }
}

#[test]
fn configured_zone_names_override_the_measurements() {
    let mut world = unstarted_two_zone_site(ZoneLink { latency: 250 * MILLISECOND, ..ZoneLink::SLOW_LINK }, 1);
    for (node, zone) in [(0, "east"), (1, "west"), (2, "east")] {
        world.configure_node(node, |config| config.zone = Some(zone.into()));
    }
    let mut world = start_site(world);
    assert_eq!(
        zone_names_seen_by(&world, 0),
        ["east", "west", "east", "east"],
        "a node without a configured zone name adopts its neighbour's zone name"
    );
    assert_eq!([1, 2].map(|peer| state_machine_of(&world, 0).is_in_other_zone(world.nodes[peer].id)), [true, false]);
    request_and_wait(&mut world, 1, &[0, 1, 2]);
    assert_eq!((upstream_and_link_transfer_counts(&world, 1).0, world.false_deaths), (1.0, 0));
}

#[test]
fn zones_share_a_download_before_any_bandwidth_is_measured() {
    for seed in 0..10 {
        let mut world = start_site(unstarted_two_zone_site(ZoneLink::SLOW_LINK, seed));
        request_and_wait(&mut world, 1, &[0, 1, 2, 3]);
        assert_eq!(upstream_and_link_transfer_counts(&world, 1).0, 1.0, "seed {seed}");
    }
}

#[test]
fn branch_with_a_fast_uplink_avoids_the_slow_vpn() {
    let mut world = site_with_measured_links(ZoneLink::VPN, 1);
    for (object, first, second) in [(3, 0, 2), (4, 3, 1)] {
        request_and_wait(&mut world, object, &[first]);
        request_and_wait(&mut world, object, &[second]);
    }
    request_and_wait(&mut world, 5, &[0, 1, 2, 3]);
    assert_eq!([3, 4, 5].map(|object| upstream_and_link_transfer_counts(&world, object)), [(2.0, 0.0); 3]);
    let fallback_node =
        state_machine_of(&world, 2).node_for_upstream_fallback(key(6)).map(|peer| world.index_of_node(peer));
    assert!(matches!(fallback_node, Some(0 | 1)), "{fallback_node:?}");
}

#[test]
fn branch_that_never_requests_a_file_first_still_measures_its_uplink() {
    let mut world = start_site(unstarted_two_zone_site(ZoneLink::VPN, 1));
    for object in 1..=3 {
        request_and_wait(&mut world, object, &[0]);
        request_and_wait(&mut world, object, &[2]);
    }
    assert_eq!([1, 2, 3].map(|object| upstream_and_link_transfer_counts(&world, object).1), [1.0, 0.0, 0.0]);
}

/// Returns a site of three buildings with two nodes each. Nodes 0 and 1 are in the main building, whose uplink has
/// `uplink_mbits`. Nodes 2 and 3 are behind the link `east`, and nodes 4 and 5 are behind the link `west`.
fn site_with_two_annexes(uplink_mbits: u64, east: ZoneLink, west: ZoneLink, seed: u64) -> World {
    let mut world = World::new(NetworkModel { uplink: uplink_mbits * 125_000, ..NetworkModel::default() }, 6, seed);
    world.add_zone(east, [2, 3]);
    world.add_zone(west, [4, 5]);
    start_site(world)
}

fn annex_link(mbits: u64, latency: u64) -> ZoneLink {
    ZoneLink { rate: mbits * 125_000, latency, ..ZoneLink::SLOW_LINK }
}

/// Returns how many times an object has crossed the uplink, the east link and the west link.
fn transfer_counts_with_two_annexes(world: &World, object: u64) -> [f64; 3] {
    let (upstream, east) = upstream_and_link_transfer_counts(world, object);
    [upstream, east, world.data.link_bytes.get(&(key(object), 2)).copied().unwrap_or(0) as f64 / OBJECT_BYTES as f64]
}

#[test]
fn object_crosses_the_link_of_each_annex_once_although_the_main_building_has_no_clients() {
    let layouts = [(50, 2, 2), (50, 1, 8), (50, 8, 1), (25, 2, 2)];
    for (seed, (uplink, east_millis, west_millis)) in (0..).zip(layouts.repeat(3)) {
        let (east, west) = (annex_link(12, east_millis * MILLISECOND), annex_link(20, west_millis * MILLISECOND));
        let mut world = site_with_two_annexes(uplink, east, west, seed);
        (1..=5).for_each(|object| request_and_wait(&mut world, object, &[2, 3, 4, 5]));
        for (object, order) in [(6, [2, 4]), (7, [5, 3])] {
            order.into_iter().for_each(|node| request_and_wait(&mut world, object, &[node]));
        }
        let counts = [1, 2, 3, 4, 5, 6, 7].map(|object| transfer_counts_with_two_annexes(&world, object));
        // If the uplink is hardly faster than the west link, the west annex downloads one object to measure its rate.
        let repeated_max = usize::from(uplink < 30);
        assert!(counts.iter().filter(|count| **count != [1.0; 3]).count() <= repeated_max, "seed {seed}: {counts:?}");
    }
}

#[test]
fn annex_does_not_download_through_a_faster_annex_that_is_equally_near() {
    for seed in 0..5 {
        let mut world = site_with_two_annexes(50, annex_link(12, 0), annex_link(20, 0), seed);
        for (object, node) in [(1, 0), (2, 4), (3, 2)] {
            request_and_wait(&mut world, object, &[node]);
        }
        request_and_wait(&mut world, 4, &[2, 3, 4, 5]);
        assert_eq!(transfer_counts_with_two_annexes(&world, 4), [1.0; 3], "seed {seed}");
    }
}

#[test]
fn branch_with_a_fast_uplink_stops_downloading_through_a_nearby_hub() {
    let branch = ZoneLink { latency: 5 * MILLISECOND, ..ZoneLink::VPN };
    let mut world = site_with_two_annexes(50, branch, ZoneLink::SLOW_LINK, 1);
    request_and_wait(&mut world, 1, &[2]);
    world.run(seconds(600));
    (2..=3).for_each(|object| request_and_wait(&mut world, object, &[2]));
    assert_eq!([1, 2, 3].map(|object| upstream_and_link_transfer_counts(&world, object).1), [1.0, 0.0, 0.0]);
}

#[test]
fn zone_with_the_uplink_stops_downloading_through_a_hub_that_has_none() {
    // The hub's uplink is as slow as its link to the east, as if the hub's internet traffic crossed that link.
    let east = ZoneLink { uplink: Some(6_250_000), ..annex_link(16, 2 * MILLISECOND) };
    let mut world = site_with_two_annexes(16, east, ZoneLink::SLOW_LINK, 1);
    request_and_wait(&mut world, 1, &[2]);
    let uses_hub = |node| state_machine_of(&world, node).node_network_info(world.nodes[0].id).is_parent;
    assert_eq!([2, 3].map(uses_hub), [false, false]);
}

#[test]
fn remote_zone_finishes_download_when_its_parent_zone_crashes() {
    let mut world = site_with_measured_links(ZoneLink::SLOW_LINK, 1);
    world.add_upstream_object(key(3), OBJECT_BYTES);
    [2, 3].into_iter().for_each(|node| world.start_client_request(node, key(3)));
    world.run(Duration::from_millis(500));
    [0, 1].into_iter().for_each(|node| world.crash_node(node));
    assert!(world.run_until(seconds(30), |world| world.data.is_idle()).is_some());
    assert_eq!(
        (world.data.nodes_with_object_among(key(3), &[2, 3]).len(), upstream_and_link_transfer_counts(&world, 3).1),
        (2, 1.0)
    );
    assert!(
        world.run_until(seconds(30), member_lists_are_correct).is_some(),
        "real deaths in another zone are detected"
    );
}

#[test]
fn replication_and_prefetching_do_not_cross_the_slow_link() {
    let mut world = site_with_measured_links(ZoneLink::SLOW_LINK, 1);
    request_and_wait(&mut world, 3, &[0]);
    world.handle_input(0, Input::RequestedOften { key: key(3), times: 5000 });
    world.run(seconds(20));
    assert_eq!(
        (world.data.nodes_with_object(key(3)), upstream_and_link_transfer_counts(&world, 3).1),
        (vec![0, 1], 0.0)
    );

    let prefetchers = (0..4).filter(|node| state_machine_of(&world, *node).should_prefetch(key(4)));
    assert!(matches!(prefetchers.collect::<Vec<_>>()[..], [0 | 1]));
    let must_wait = |world: &World| [0, 2].map(|node| state_machine_of(world, node).is_link_to_upstream_busy());
    assert_eq!(must_wait(&world), [false, false]);
    world.congest_zone_link(REMOTE_ZONE, 20 * MILLISECOND, 0);
    world.report_round_trip_times();
    assert_eq!(must_wait(&world), [false, true]);
}

#[test]
fn only_copy_in_a_zone_is_not_redundant_despite_copies_in_other_zones() {
    let mut world = site_with_measured_links(ZoneLink::SLOW_LINK, 1);
    [0, 2].into_iter().for_each(|node| world.put_in_cache(node, key(3)));
    world.run(seconds(2));
    assert_eq!([0, 2].map(|node| state_machine_of(&world, node).is_own_copy_redundant(key(3))), [false, false]);
}

#[test]
fn no_running_node_is_declared_dead_when_a_link_is_congested() {
    for seed in 0..10 {
        let mut world = start_site(unstarted_two_zone_site(ZoneLink::SLOW_LINK, seed));
        // Congest the link between the zones without updating the nodes' estimates of the round-trip time. This is the
        // worst case, because their timeouts do not grow.
        world.congest_zone_link(REMOTE_ZONE, 700 * MILLISECOND, 50_000);
        world.run(seconds(60));
        assert_eq!(world.false_deaths, 0, "seed {seed}");
    }
}

#[test]
fn outage_of_a_link_does_not_make_neighbours_declare_each_other_dead() {
    for seed in 0..10 {
        let mut world = start_site(unstarted_two_zone_site(ZoneLink::SLOW_LINK, seed));
        [2, 3].into_iter().for_each(|node| world.set_partition(node, 1));
        world.run(seconds(9));
        [2, 3].into_iter().for_each(|node| world.set_partition(node, 0));
        let has_lost_neighbour = |world: &World| {
            (0..4).any(|node| !state_machine_of(world, node).members().any(|peer| peer == world.nodes[node ^ 1].id))
        };
        assert_eq!(world.run_until(seconds(15), has_lost_neighbour), None, "seed {seed}");
        assert!(member_lists_are_correct(&world), "seed {seed}");
    }
}

#[test]
fn node_failure_reported_by_another_zone_is_verified_locally() {
    for has_crashed in [false, true] {
        let mut world = start_site(unstarted_two_zone_site(ZoneLink::SLOW_LINK, 1));
        let (node, incarnation) = (world.nodes[1].id, state_machine_of(&world, 1).status().incarnation);
        if has_crashed {
            world.crash_node(1);
        }
        let (addresses, name) = (BoundedVec::truncated([]), Default::default());
        let dead = MemberListEntry {
            node,
            incarnation,
            refutations: 0,
            state: MemberState::Down,
            addresses,
            head: None,
            name,
            client_port: 0,
        };
        world.inject_protocol_bytes(2, 0, Message::Members(VecWithAppendedFields::truncated([dead])).encode());
        world.run(seconds(3));
        assert_eq!(
            (state_machine_of(&world, 0).members().any(|peer| peer == node), world.false_deaths),
            (!has_crashed, 0)
        );
    }
}

#[test]
fn nodes_with_and_without_the_digest_share_one_download() {
    let (digest, url) = (key(11), key(12));
    // Each bit of `digest_mask` decides whether one node knows the digest. The requests arrive at once or one after
    // another.
    for (digest_mask, pause) in (0..16).flat_map(|digest_mask| [0, 200, 20_000].map(|pause| (digest_mask, pause))) {
        let lan = start_site(World::new(NetworkModel::default(), 4, digest_mask));
        for mut world in [lan, site_with_measured_links(ZoneLink::SLOW_LINK, digest_mask)] {
            world.add_upstream_object_with_url(digest, url, OBJECT_BYTES);
            let fetched_before = world.data.upstream_fetches.values().sum::<u64>();
            for node in 0..4 {
                world.start_client_request(node, if digest_mask >> node & 1 == 1 { digest } else { url });
                world.run(Duration::from_micros(pause));
            }
            assert!(
                world.run_until(seconds(3), |world| world.data.is_idle()).is_some(),
                "{digest_mask:04b}, {pause} µs"
            );
            let fetched = world.data.upstream_fetches.values().sum::<u64>() - fetched_before;
            assert_eq!(fetched, 1, "{digest_mask:04b}, {pause} µs");
        }
    }
}
