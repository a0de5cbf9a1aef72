//! Tests of individual state machine rules, in sites of a few nodes.

use std::time::Duration;

use imirror_protocol::{COUNTER_UNITS_PER_REQUEST, Input, Key, NodeId, PeerFault};
use imirror_simulations::checks::{
    all_nodes_know_object_locations, inventory_copies_are_current, member_lists_are_correct, safety_violations,
};
use imirror_simulations::{NetworkModel, World};

const OBJECT_KEY: Key = Key([7; 16]);
const MB: u64 = 1 << 20;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn start_site(count: usize, seed: u64) -> World {
    let mut world = World::new(NetworkModel::default(), count, seed);
    (0..count).for_each(|node| world.start_node(node));
    world.announce_all_via_mdns();
    assert!(world.run_until(seconds(5), member_lists_are_correct).is_some(), "the nodes did not agree on the members");
    world
}

fn key(number: u64) -> Key {
    Key(NodeId::of_public_key(&number.to_le_bytes()).0)
}

/// Returns a key for which the node `coordinator` grants the download leases.
fn key_coordinated_by(world: &World, coordinator: usize) -> Option<Key> {
    let cluster = world.nodes[coordinator].cluster.as_ref()?;
    (0..1000).map(key).find(|key| cluster.lease_coordinator_for(*key) == cluster.own_node_id())
}

#[track_caller]
fn assert_no_safety_violations(world: &World) {
    assert_eq!(safety_violations(world), Vec::<String>::new());
}

#[test]
fn joining_nodes_learn_each_others_inventory() {
    let mut world = World::new(NetworkModel::default(), 2, 1);
    world.start_node(0);
    (0..3000u64).for_each(|number| {
        let mut key = [0; 16];
        key[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        world.put_in_cache(0, Key(key));
    });
    world.put_in_cache(0, OBJECT_KEY);
    world.run(seconds(2));
    world.start_node(1);
    world.announce_via_mdns(1);
    world.run_until(seconds(2), member_lists_are_correct).expect("the nodes agree on the members");
    world
        .run_until(seconds(2), |world| {
            inventory_copies_are_current(world) && all_nodes_know_object_locations(world, OBJECT_KEY)
        })
        .expect("the inventories converge");
    world.evict(0, OBJECT_KEY);
    world
        .run_until(seconds(2), |world| all_nodes_know_object_locations(world, OBJECT_KEY))
        .expect("all nodes learn of the eviction");
    assert_no_safety_violations(&world);
}

#[test]
fn concurrent_requests_cause_one_upstream_download() {
    let mut world = start_site(3, 2);
    world.add_upstream_object(OBJECT_KEY, 20 * MB);
    (0..3).for_each(|node| world.start_client_request(node, OBJECT_KEY));
    world.run_until(seconds(30), |world| world.data.is_idle()).expect("all requests are served");
    assert_eq!(world.data.upstream_fetches[&OBJECT_KEY], 1);
    assert_eq!(world.data.upstream_bytes[&OBJECT_KEY], 20 * MB);
    assert_eq!(world.data.unshared_fetches, 0);
    assert_no_safety_violations(&world);
}

#[test]
fn peer_resumes_from_upstream_when_the_downloading_node_crashes() {
    for coordinator in 0..3 {
        let mut world = start_site(3, 3);
        let key = key_coordinated_by(&world, coordinator).unwrap();
        world.add_upstream_object(key, 50 * MB);
        world.start_client_request(1, key);
        world.run(seconds(1));
        world.start_client_request(2, key);
        world.start_client_request(0, key);
        // By then, the first two nodes of the chain have changed places.
        world.run(seconds(2));
        let leader = world.data.nodes_reading_upstream(key).next().unwrap();
        world.crash_node(leader);
        world.run_until(seconds(30), |world| world.data.is_idle()).expect("all requests are served");
        assert_eq!(world.data.upstream_fetches[&key], 2, "the coordinator is {coordinator}");
        // The node that takes over the download requests only the bytes that it had not yet received from the crashed
        // node.
        assert!(world.data.upstream_bytes[&key] < 55 * MB, "{} bytes", world.data.upstream_bytes[&key]);
        assert_no_safety_violations(&world);
    }
}

#[test]
fn download_proceeds_when_the_coordinator_has_crashed() {
    let mut world = start_site(3, 4);
    let key = key_coordinated_by(&world, 0).unwrap();
    world.add_upstream_object(key, MB);
    world.crash_node(0);
    // Send the requests before any node has detected the crash.
    world.start_client_request(1, key);
    world.start_client_request(2, key);
    world.run_until(seconds(5), |world| world.data.is_idle()).expect("all requests are served");
    assert_eq!(world.data.upstream_fetches[&key], 1);
    assert_no_safety_violations(&world);
}

#[test]
fn concurrent_freshness_queries_cause_one_revalidation() {
    let mut world = start_site(3, 5);
    (0..3).for_each(|node| world.revalidate(node, OBJECT_KEY, seconds(10)));
    world.run(seconds(1));
    (0..3).for_each(|node| world.revalidate(node, OBJECT_KEY, seconds(10)));
    world.run(seconds(1));
    assert_eq!((world.data.revalidations, world.data.shared_revalidations), (1, 5));
    world.run(seconds(10));
    world.revalidate(1, OBJECT_KEY, seconds(10));
    world.run(seconds(1));
    assert_eq!(world.data.revalidations, 2);
    assert_no_safety_violations(&world);
}

#[test]
fn popular_object_is_replicated_and_a_lost_copy_replaced() {
    let mut world = start_site(4, 6);
    world.fill_caches_with_old_versions();
    world.add_upstream_object(OBJECT_KEY, MB);
    world.put_in_cache(0, OBJECT_KEY);
    world.run(seconds(2));
    for _ in 0..20 {
        world.start_client_request(0, OBJECT_KEY);
        world.run(seconds(3));
    }
    assert_eq!(
        world.data.nodes_with_object(OBJECT_KEY).len(),
        2,
        "a popular object gets a second copy within a minute"
    );
    assert_eq!(world.data.upstream_fetches.get(&OBJECT_KEY), None);
    world.crash_node(0);
    world
        .run_until(seconds(30), |world| world.data.nodes_with_object(OBJECT_KEY).len() >= 3)
        .expect("the lost copy is replaced");
    assert_no_safety_violations(&world);
}

#[test]
fn each_full_peer_gets_one_offer_until_one_accepts() {
    for (is_drain, accepting) in [false, true].into_iter().flat_map(|it| (0..6).map(move |node| (it, node))) {
        let mut world = start_site(6, 7);
        world.fill_caches_with_old_versions();
        world.data.refusing_nodes = (1..6).filter(|node| *node != accepting).collect();
        world.add_upstream_object(OBJECT_KEY, MB);
        world.put_in_cache(0, OBJECT_KEY);
        world.run(seconds(3));
        if is_drain {
            world.handle_input(0, Input::Drain(true));
            world.handle_input(0, Input::Offer(OBJECT_KEY));
        } else {
            world.handle_input(0, Input::RequestedOften { key: OBJECT_KEY, times: 100 });
        }
        world.run(seconds(40));
        assert!(world.data.nodes_with_object(OBJECT_KEY).contains(&accepting));
        world.data.refused_copies.sort();
        assert!(world.data.refused_copies.is_sorted_by(|a, b| a < b), "{:?}", world.data.refused_copies);
    }
}

#[test]
fn draining_node_hands_over_objects_that_no_other_node_has() {
    let mut world = start_site(3, 7);
    world.fill_caches_with_old_versions();
    let keys: Vec<Key> = (0..20).map(key).collect();
    for key in &keys {
        world.add_upstream_object(*key, MB);
        world.put_in_cache(0, *key);
    }
    world.add_upstream_object(OBJECT_KEY, MB);
    world.put_in_cache(0, OBJECT_KEY);
    world.put_in_cache(1, OBJECT_KEY);
    world.run(seconds(2));
    world.handle_input(0, Input::Drain(true));
    world.handle_input(0, Input::Offer(OBJECT_KEY));
    keys.iter().for_each(|key| world.handle_input(0, Input::Offer(*key)));
    world.run_until(seconds(10), |world| world.data.handovers.len() == 21).expect("every offer gets a response");
    assert!(
        world.data.handovers.iter().all(|(_, key, to)| to.is_none() == (*key == OBJECT_KEY)),
        "{:?}",
        world.data.handovers
    );
    world.shut_down_node(0);
    world.run(seconds(1));
    assert!(member_lists_are_correct(&world), "a departure is noticed immediately");
    for key in keys {
        world.start_client_request(1, key);
    }
    world.run_until(seconds(10), |world| world.data.is_idle()).expect("all requests are served");
    assert!(world.data.upstream_fetches.is_empty());
    assert_no_safety_violations(&world);
}

#[test]
fn partitioned_site_keeps_serving_and_merges_again() {
    let mut world = start_site(3, 8);
    world.add_upstream_object(OBJECT_KEY, MB);
    world.set_partition(2, 1);
    world.run_until(seconds(10), member_lists_are_correct).expect("each half agrees on its members");
    world.start_client_request(2, OBJECT_KEY);
    world.start_client_request(0, OBJECT_KEY);
    world.run_until(seconds(5), |world| world.data.is_idle()).expect("all requests are served");
    assert_eq!(world.data.upstream_fetches[&OBJECT_KEY], 2, "each half fetches the object once");
    world.run(seconds(60));
    world.set_partition(2, 0);
    world
        .run_until(seconds(60), |world| {
            member_lists_are_correct(world) && all_nodes_know_object_locations(world, OBJECT_KEY)
        })
        .expect("the halves merge");
    assert_no_safety_violations(&world);
}

#[test]
fn node_with_incompatible_version_is_refused_until_upgraded() {
    let mut world = World::new(NetworkModel::default(), 3, 9);
    world.configure_node(2, |config| config.versions = 5..=6);
    (0..3).for_each(|node| world.start_node(node));
    world.announce_all_via_mdns();
    world.run(seconds(60));
    let members = |node: usize| world.nodes[node].cluster.as_ref().unwrap().status().members.len();
    assert_eq!([members(0), members(1), members(2)], [1, 1, 0]);
    assert!(world.nodes[0].sent < 60_000, "rejected nodes retry rarely: {} bytes", world.nodes[0].sent);
    assert_no_safety_violations(&world);
    // After an upgrade to a compatible version, the node can join.
    world.crash_node(2);
    world.configure_node(2, |config| config.versions = 1..=6);
    world.start_node(2);
    world.announce_via_mdns(2);
    world.run_until(seconds(60), member_lists_are_correct).expect("the node joins");
}

#[test]
fn misbehaving_peer_is_banned_without_disrupting_the_site() {
    let mut world = start_site(3, 10);
    world.nodes[2].is_dishonest = true;
    for _ in 0..10 {
        world.inject_protocol_bytes(2, 0, vec![3, 5, 255, 255, 255, 255, 255]);
        world.run(Duration::from_millis(50));
    }
    let malformed = world.nodes[0].reported_faults.iter().filter(|(_, fault)| *fault == PeerFault::Malformed).count();
    assert_eq!(malformed, 4, "the peer is banned after four violations");
    assert!(world.nodes[0].cluster.as_ref().unwrap().reachable_members().eq([world.nodes[1].id]));
    world.add_upstream_object(OBJECT_KEY, MB);
    world.start_client_request(0, OBJECT_KEY);
    world.start_client_request(1, OBJECT_KEY);
    world.run_until(seconds(5), |world| world.data.is_idle()).expect("all requests are served");
    assert_eq!(world.data.upstream_fetches[&OBJECT_KEY], 1);
    world.run_until(seconds(120), member_lists_are_correct).expect("the ban expires");
    assert_no_safety_violations(&world);
}

#[test]
fn request_flood_is_rate_limited() {
    let mut world = start_site(2, 11);
    world.nodes[1].is_dishonest = true;
    // Flood the node with batches of 50 requests for its whole list of cached keys.
    let requests = [7, 4, 0, 128, 1, 0].repeat(50);
    for _ in 0..2000 {
        world.inject_protocol_bytes(1, 0, requests.clone());
        world.run(Duration::from_millis(1));
    }
    assert!(world.nodes[0].reported_faults.iter().any(|(_, fault)| *fault == PeerFault::Flood));
    assert!(world.nodes[0].sent < 1_000_000, "{} bytes", world.nodes[0].sent);
    assert_no_safety_violations(&world);
}

#[test]
fn duplicate_identity_is_detected_through_a_third_node() {
    let mut world = World::new(NetworkModel::default(), 3, 12);
    world.copy_node_identity(1, 2);
    (0..3).for_each(|node| world.start_node(node));
    world.announce_via_mdns(0);
    world.run(seconds(30));
    assert!(world.nodes[1].duplicates + world.nodes[2].duplicates > 0);
    assert_eq!(world.nodes[0].duplicates, 0);
}

#[test]
fn duplicate_identity_is_detected_without_a_third_node() {
    for (seed, by_seed) in [(21, true), (22, false)] {
        let mut world = World::new(NetworkModel::default(), 2, seed);
        world.copy_node_identity(0, 1);
        if by_seed {
            world.configure_node(1, |config| config.seeds = vec![imirror_simulations::world::node_address(0)]);
        }
        (0..2).for_each(|node| world.start_node(node));
        if !by_seed {
            world.announce_via_mdns(0);
        }
        world.run(seconds(30));
        assert_eq!(
            (world.nodes[0].duplicates, world.nodes[1].duplicates),
            (1, 1),
            "each node reports the duplicate once"
        );
        assert!(world.nodes[0].sent < 20_000, "{} bytes", world.nodes[0].sent);
        assert_ne!(world.nodes[0].needs_new_key, world.nodes[1].needs_new_key, "only one node gives up the identity");
        world.run(seconds(90));
        assert!(world.nodes[0].duplicates > 1, "a duplicate identity that persists is reported again");
        assert!(world.nodes.iter().all(|node| node.needs_new_key), "a node does not wait forever for its twin to act");
    }
}

#[test]
fn clones_take_new_identities_and_keep_offering_their_objects() {
    for (seed, (clones, others)) in (0..).zip([(2, 0), (2, 2), (5, 0), (5, 2)].repeat(4)) {
        let mut world = World::new(NetworkModel::default(), clones + others, seed);
        (1..clones).for_each(|clone| world.copy_node_identity(0, clone));
        world.add_upstream_object(OBJECT_KEY, MB);
        (0..clones + others).for_each(|node| world.start_node(node));
        (0..clones).for_each(|clone| world.put_in_cache(clone, OBJECT_KEY));
        world.announce_all_via_mdns();
        let mut new_keys = 0;
        for _ in 0..300 {
            world.run(Duration::from_millis(100));
            new_keys += world.replace_duplicate_keys();
        }
        assert_eq!(new_keys, clones - 1, "seed {seed}");
        assert!(member_lists_are_correct(&world) && all_nodes_know_object_locations(&world, OBJECT_KEY), "seed {seed}");
    }
}

#[test]
fn node_that_connects_to_itself_reports_no_duplicate_identity() {
    let mut world = World::new(NetworkModel::default(), 1, 23);
    let own = imirror_simulations::world::node_address(0);
    // Configure the node's own address as a peer address, without the node knowing that the address is its own.
    world.configure_node(0, |config| {
        config.addresses = vec![];
        config.seeds = vec![own];
    });
    world.start_node(0);
    world.run(seconds(60));
    assert!(world.nodes[0].sent > 0, "the node has connected to itself");
    assert_eq!(world.nodes[0].duplicates, 0);
    let sent = world.nodes[0].sent;
    world.run(seconds(600));
    assert_eq!(world.nodes[0].sent, sent, "the node does not dial itself again");
}

#[test]
fn node_rejoins_after_its_wall_clock_went_back() {
    let mut world = start_site(3, 13);
    world.add_upstream_object(OBJECT_KEY, MB);
    world.put_in_cache(1, OBJECT_KEY);
    world.run(seconds(2));
    world.crash_node(1);
    world.run(seconds(1));
    world.start_with_clock_set_back(1);
    world.announce_via_mdns(1);
    let has_converged = |world: &World| {
        member_lists_are_correct(world)
            && inventory_copies_are_current(world)
            && all_nodes_know_object_locations(world, OBJECT_KEY)
    };
    world.run_until(seconds(10), has_converged).expect("the node joins");
    assert_no_safety_violations(&world);
}

#[test]
fn clock_errors_of_a_day_do_not_disrupt_the_site() {
    const DAY_MILLIS: i64 = 86_400_000;
    let mut world = start_site(3, 24);
    world.add_upstream_object(OBJECT_KEY, MB);
    world.put_in_cache(1, OBJECT_KEY);
    let has_converged = |world: &World| {
        member_lists_are_correct(world)
            && inventory_copies_are_current(world)
            && all_nodes_know_object_locations(world, OBJECT_KEY)
    };
    world.run_until(seconds(10), has_converged).expect("all nodes learn which peers have the object");
    // The clock goes back a day, is corrected, goes forward a day, and is corrected again.
    for jump in [-DAY_MILLIS, DAY_MILLIS, DAY_MILLIS, -DAY_MILLIS] {
        world.crash_node(1);
        world.run(seconds(1));
        world.jump_wall_clock(1, jump);
        world.start_node(1);
        world.announce_via_mdns(1);
        world.run_until(seconds(10), has_converged).expect("the node joins");
        assert!(world.nodes.iter().all(|node| node.duplicates == 0), "{jump}");
    }
    // A machine's monotonic clock jumps forward like this when the machine resumes from suspend.
    world.jump_monotonic_clock(2, DAY_MILLIS as u64 * 1000);
    world.run_until(seconds(10), has_converged).expect("the site recovers from the clock jump");
    world.start_client_request(0, OBJECT_KEY);
    world.start_client_request(2, OBJECT_KEY);
    world.run_until(seconds(10), |world| world.data.is_idle()).expect("all requests are served");
    assert!(world.data.upstream_fetches.is_empty());
    assert_no_safety_violations(&world);
}

#[test]
fn node_survives_a_short_freeze_and_rejoins_after_a_long_one() {
    let mut world = start_site(3, 14);
    world.freeze_node(1, 900_000);
    world.run(seconds(4));
    assert!(member_lists_are_correct(&world));
    world.freeze_node(1, 8_000_000);
    world.run(seconds(7));
    assert!(!member_lists_are_correct(&world), "the frozen node is considered dead");
    world
        .run_until(seconds(10), |world| member_lists_are_correct(world) && inventory_copies_are_current(world))
        .expect("the frozen node rejoins");
    world.jump_monotonic_clock(2, 3_600_000_000);
    world
        .run_until(seconds(10), |world| member_lists_are_correct(world) && inventory_copies_are_current(world))
        .expect("the site recovers from the clock jump");
    assert_no_safety_violations(&world);
}

#[test]
fn resumed_node_catches_up_before_downloading_from_upstream() {
    for seed in 0..10 {
        let mut world = start_site(3, seed);
        world.add_upstream_object(OBJECT_KEY, MB);
        world.freeze_node(0, 4_000_000);
        // Wait long enough for the peers to declare the frozen node dead.
        world.run(Duration::from_millis(3000));
        world.start_client_request(1, OBJECT_KEY);
        world.run(Duration::from_millis(900));
        world.start_client_request(0, OBJECT_KEY);
        world.run_until(seconds(2), |world| world.data.is_idle()).expect("all requests are served");
        assert_eq!(world.data.upstream_fetches[&OBJECT_KEY], 1, "seed {seed}");
        assert_no_safety_violations(&world);
    }
}

#[test]
fn peers_learn_of_a_changed_node_address() {
    let mut world = start_site(3, 15);
    world.handle_input(1, Input::Addresses(vec!["10.9.9.9:3142".parse().unwrap()]));
    world.run(seconds(2));
    assert!(member_lists_are_correct(&world));
    let status = world.nodes[0].cluster.as_ref().unwrap().status();
    assert!(status.members.iter().any(|member| member.address == Some("10.9.9.9:3142".parse().unwrap())));
    assert_no_safety_violations(&world);
}

#[test]
fn nodes_join_through_a_seed_without_mdns() {
    let mut world = World::new(NetworkModel::default(), 3, 16);
    (1..3).for_each(|node| {
        world.configure_node(node, |config| config.seeds = vec![imirror_simulations::world::node_address(0)]);
    });
    [2, 1, 0].into_iter().for_each(|node| {
        world.start_node(node);
        world.run(seconds(3));
    });
    world.run_until(seconds(10), member_lists_are_correct).expect("the node joins");
    assert_no_safety_violations(&world);
}

#[test]
fn same_seed_reproduces_the_same_run() {
    let trace = |seed| {
        let mut world = start_site(3, seed);
        world.add_upstream_object(OBJECT_KEY, MB);
        world.start_client_request(1, OBJECT_KEY);
        world.run(seconds(5));
        (world.trace, world.delivered)
    };
    assert_eq!(trace(17), trace(17));
    assert_ne!(trace(17), trace(18));
}

#[test]
fn upstream_backoff_applies_to_all_nodes_until_it_expires() {
    let mut world = World::new(NetworkModel::default(), 4, 25);
    (0..3).for_each(|node| world.start_node(node));
    world.announce_all_via_mdns();
    world.run_until(seconds(5), member_lists_are_correct).expect("the nodes agree on the members");
    world.handle_input(0, Input::BackOff { upstream: OBJECT_KEY, time: seconds(60) });
    let left = |world: &World, node: usize| world.nodes[node].cluster.as_ref().unwrap().remaining_backoff(OBJECT_KEY);
    world.run(seconds(1));
    (0..3).for_each(|node| assert!(left(&world, node) > seconds(50), "node {node}"));
    world.run(seconds(10));
    world.start_node(3);
    world.announce_via_mdns(3);
    world.run_until(seconds(5), member_lists_are_correct).expect("the fourth node joins");
    world.run(seconds(1));
    assert!(
        (seconds(40)..seconds(50)).contains(&left(&world, 3)),
        "a new member learns the remaining backoff: {:?}",
        left(&world, 3)
    );
    world.run(seconds(50));
    (0..4).for_each(|node| assert_eq!(left(&world, node), Duration::ZERO, "node {node}"));
    assert_no_safety_violations(&world);
}

#[test]
fn package_requests_are_counted_for_the_whole_site() {
    let mut world = start_site(3, 18);
    for node in 0..3 {
        (0..4).for_each(|_| {
            world.handle_input(
                node,
                Input::RequestedName { name: "vlc.x86_64".into(), amount: COUNTER_UNITS_PER_REQUEST },
            )
        });
    }
    world.handle_input(0, Input::RequestedName { name: "mc.x86_64".into(), amount: COUNTER_UNITS_PER_REQUEST });
    world.run(seconds(61));
    for node in &world.nodes[..3] {
        let names = node.cluster.as_ref().unwrap().popular_package_names(5);
        assert_eq!(names[0].0, "vlc.x86_64");
        assert!(names[0].1 >= 4 * 256, "{names:?}");
    }
}

#[test]
fn purge_reaches_all_nodes_including_those_that_were_down() {
    for seed in 0..20 {
        let mut world = start_site(4, 100 + seed);
        world.add_upstream_object(OBJECT_KEY, MB);
        (0..4).for_each(|node| world.put_in_cache(node, OBJECT_KEY));
        world
            .run_until(seconds(5), |world| all_nodes_know_object_locations(world, OBJECT_KEY))
            .expect("all nodes learn which peers have the object");
        // Issue the purge while one node is down and another is frozen.
        world.crash_node(3);
        world.freeze_node(2, 3_000_000);
        world.purge(0, OBJECT_KEY);
        world
            .run_until(seconds(10), |world| world.data.nodes_with_object(OBJECT_KEY) == [3])
            .expect("all running nodes purge the object");
        let [(objects, nodes, _)] = world.data.purged[..] else { panic!("{:?}", world.data.purged) };
        assert!((1..=2).contains(&objects) && u64::from(nodes) == objects, "seed {seed}: {:?}", world.data.purged);
        // The node that issued the purge is down by the time the last node returns.
        world.run(seconds(60));
        world.crash_node(0);
        world.run(seconds(5));
        world.start_node(3);
        world.announce_via_mdns(3);
        world
            .run_until(seconds(5), |world| world.data.nodes_with_object(OBJECT_KEY).is_empty())
            .expect("the restarted node learns of the purge");
        // The purge must not remove a copy of the object that is downloaded later.
        world.run(seconds(5));
        world.start_client_request(1, OBJECT_KEY);
        world.run_until(seconds(30), |world| world.data.is_idle()).expect("all requests are served");
        world.start_node(0);
        world.announce_via_mdns(0);
        world.run(seconds(20));
        assert_eq!(
            (world.data.upstream_fetches[&OBJECT_KEY], world.data.nodes_with_object(OBJECT_KEY)),
            (1, vec![1]),
            "seed {seed}"
        );
        assert_no_safety_violations(&world);
    }
}
