//! Tests of sites that have workstations, with and without servers.

use std::time::Duration;

use imirror_protocol::message::Message;
use imirror_protocol::{Cluster, Input, Key, NetworkInterface};
use imirror_simulations::checks::{inventory_copies_are_current, member_lists_are_correct};
use imirror_simulations::scenarios::school_week;
use imirror_simulations::{NetworkModel, World};

const KEY: Key = Key([7; 16]);
const OTHER_KEY: Key = Key([8; 16]);
const SERVER: usize = 0;
const WORKSTATIONS: [usize; 3] = [1, 2, 3];

fn state_machine_of(world: &World, node: usize) -> &Cluster {
    world.nodes[node].cluster.as_ref().unwrap_or_else(|| panic!("node {node} is down"))
}

fn mixed_site(seed: u64) -> World {
    site(1, WORKSTATIONS.len(), seed)
}

/// Starts a site in which the servers have the lowest numbers.
fn site(servers: usize, workstations: usize, seed: u64) -> World {
    let mut world = World::new(NetworkModel::default(), servers + workstations, seed);
    for node in 0..servers + workstations {
        world.configure_node(node, |config| config.is_workstation = node >= servers);
        world.start_node(node);
    }
    world.announce_all_via_mdns();
    assert!(world.run_until(Duration::from_secs(20), member_lists_are_correct).is_some());
    world.run(Duration::from_secs(2));
    [KEY, OTHER_KEY].into_iter().for_each(|key| world.add_upstream_object(key, 1 << 20));
    world
}

fn download(world: &mut World, key: Key, nodes: &[usize]) {
    nodes.iter().for_each(|node| world.start_client_request(*node, key));
    assert!(world.run_until(Duration::from_secs(30), |world| world.data.is_idle()).is_some());
    world.run(Duration::from_secs(2));
}

#[test]
fn school_week_needs_few_downloads_and_spreads_the_load() {
    for (nodes, seed) in [(12, 0), (12, 1), (40, 2)] {
        assert_eq!(school_week(nodes, seed).wrongs, Vec::<String>::new(), "{nodes} nodes");
    }
}

#[test]
fn workstations_download_through_the_server_and_share_without_it() {
    for seed in 0..5 {
        let mut world = mixed_site(seed);
        WORKSTATIONS.into_iter().for_each(|node| download(&mut world, KEY, &[node]));
        assert_eq!(world.data.nodes_with_object(KEY), [0, 1, 2, 3], "every machine keeps its download");
        world.crash_node(SERVER);
        download(&mut world, OTHER_KEY, &WORKSTATIONS);
        assert_eq!([KEY, OTHER_KEY].map(|key| world.data.upstream_fetches[&key]), [1, 1], "seed {seed}");
    }
}

#[test]
fn wired_workstation_that_takes_the_lead_from_a_laptop_also_downloads_through_the_server() {
    for (seed, head_start) in (0..20).map(|seed| (seed, Duration::from_micros(200 * seed))) {
        let mut world = mixed_site(seed);
        world.handle_input(1, Input::Interface(NetworkInterface { speed: None, is_wireless: true }));
        world.handle_input(2, Input::Interface(NetworkInterface { speed: Some(1000), is_wireless: false }));
        world.run(Duration::from_secs(2));
        world.start_client_request(1, KEY);
        world.run(head_start);
        download(&mut world, KEY, &[2]);
        assert_eq!(world.data.upstream_fetches[&KEY], 1, "seed {seed}");
        assert_eq!(world.data.nodes_with_object(KEY), [0, 1, 2], "seed {seed}");
    }
}

#[test]
fn server_neither_sends_clients_to_workstations_nor_counts_their_copies() {
    let mut world = mixed_site(1);
    download(&mut world, KEY, &WORKSTATIONS);
    let server = state_machine_of(&world, SERVER);
    let offered: Vec<_> = server.nodes_by_load(0).into_iter().map(|(node, _)| node).collect();
    assert_eq!(offered, [server.own_node_id()]);
    assert_eq!((server.peer_copy_count(KEY), server.is_own_copy_redundant(KEY)), (0, false));
}

#[test]
fn purge_does_not_cross_between_a_workstation_and_other_nodes() {
    let mut world = mixed_site(1);
    download(&mut world, KEY, &WORKSTATIONS);
    world.purge(1, KEY);
    world.run(Duration::from_secs(2));
    assert_eq!(world.data.nodes_with_object(KEY), [0, 2, 3]);
    world.purge(SERVER, KEY);
    world.run(Duration::from_secs(2));
    assert_eq!(world.data.nodes_with_object(KEY), [2, 3]);
    assert_eq!(world.data.purged, [(0, 0, 0); 2], "no purge waits for a workstation");
}

#[test]
fn workstation_refuses_copies_and_backoffs_from_its_peers() {
    let mut world = mixed_site(1);
    download(&mut world, KEY, &[SERVER]);
    world.handle_input(SERVER, Input::RequestedOften { key: KEY, times: 5000 });
    world.inject_protocol_bytes(SERVER, 1, Message::Copy(KEY, world.nodes[SERVER].id).encode());
    world.inject_protocol_bytes(SERVER, 1, Message::BackOff(OTHER_KEY, 300).encode());
    world.run(Duration::from_secs(20));
    assert_eq!(world.data.nodes_with_object(KEY), [SERVER]);
    assert_eq!(state_machine_of(&world, 1).remaining_backoff(OTHER_KEY), Duration::ZERO);
}

#[test]
fn resting_workstations_agree_on_coordinators_after_most_of_them_have_lost_power() {
    for seed in 0..20 {
        let mut world = site(0, 20, seed);
        download(&mut world, KEY, &[0, 10, 11, 12]);
        world.run(Duration::from_secs(60));
        (6..20).for_each(|node| world.crash_node(node));
        world.run(Duration::from_secs(60));
        // Nodes 4 and 5 stay at rest, and still count the 14 absent machines as members.
        download(&mut world, KEY, &[1]);
        download(&mut world, OTHER_KEY, &[0, 1, 2, 3]);
        assert_eq!([KEY, OTHER_KEY].map(|key| world.data.upstream_fetches[&key]), [1, 1], "seed {seed}");
        assert!(world.data.slowest_request_seconds() < 0.6, "seed {seed}");
        assert_eq!([0, 5].map(|node| state_machine_of(&world, node).members().len()), [5, 19]);
    }
}

#[test]
fn workstation_that_returns_from_another_network_shares_again() {
    for seed in 0..10 {
        let mut world = site(0, 4, seed);
        world.set_partition(3, 1);
        world.run(Duration::from_secs(10));
        download(&mut world, KEY, &[0]);
        download(&mut world, OTHER_KEY, &[3]);
        world.run(Duration::from_secs(7200));
        world.set_partition(3, 0);
        world.handle_input(3, Input::NetworkChanged);
        world.run(Duration::from_secs(3));
        download(&mut world, KEY, &[3]);
        download(&mut world, OTHER_KEY, &[0, 1, 2]);
        assert_eq!([KEY, OTHER_KEY].map(|key| world.data.upstream_fetches[&key]), [1, 1], "seed {seed}");
    }
}

#[test]
fn workstation_gets_its_file_from_another_peer_if_one_lies() {
    for seed in 0..10 {
        let mut world = site(0, 4, seed);
        download(&mut world, KEY, &[0, 1]);
        world.nodes[0].is_dishonest = true;
        world.run(Duration::from_secs(60));
        download(&mut world, KEY, &[2, 3]);
        assert_eq!(world.data.upstream_fetches[&KEY], 1, "seed {seed}");
    }
}

#[test]
fn servers_notice_each_others_failure_and_let_the_workstations_rest() {
    let mut world = site(2, 3, 1);
    world.run(Duration::from_secs(100));
    let before = world.nodes[2].packets_sent;
    world.run(Duration::from_secs(1000));
    assert!(world.nodes[2].packets_sent - before < 50);
    world.crash_node(1);
    let has_noticed = |world: &World| state_machine_of(world, 0).members().len() == 3;
    assert!(world.run_until(Duration::from_millis(2200), has_noticed).is_some());
}

#[test]
fn blocked_link_between_two_servers_removes_no_member_and_wakes_no_workstation() {
    for workstations in [0, 1, 12] {
        let mut world = site(4, workstations, 1);
        world.run(Duration::from_secs(30));
        let sent_by_workstations = |world: &World| world.nodes[4..].iter().map(|node| node.packets_sent).sum::<u64>();
        let before = sent_by_workstations(&world);
        world.block_link(0, 1);
        let lacks_member =
            |world: &World| (0..4).any(|node| state_machine_of(world, node).members().len() < 3 + workstations);
        assert_eq!(world.run_until(Duration::from_secs(60), lacks_member), None, "{workstations} workstations");
        assert_eq!(sent_by_workstations(&world), before);
    }
}

#[test]
fn node_rejoins_in_another_role_and_with_its_clock_set_back() {
    for says_goodbye in [false, true] {
        let mut world = site(2, 2, 1);
        for (number, is_workstation) in (0..).zip([true, false, true, false]) {
            if says_goodbye {
                world.shut_down_node(3)
            } else {
                world.crash_node(3)
            }
            world.run(Duration::from_secs(1));
            world.configure_node(3, |config| config.is_workstation = is_workstation);
            world.start_with_clock_set_back(3);
            world.put_in_cache(3, Key([number; 16]));
            world.run(Duration::from_secs(30));
            assert!(
                member_lists_are_correct(&world) && inventory_copies_are_current(&world),
                "{says_goodbye}, {number}"
            );
        }
        world.crash_node(3);
        assert!(world.run_until(Duration::from_secs(3), |it| state_machine_of(it, 0).members().len() == 2).is_some());
    }
}

#[test]
fn server_takes_neither_files_nor_orders_from_a_workstation() {
    let mut world = mixed_site(1);
    download(&mut world, KEY, &[SERVER]);
    world.put_in_cache(1, OTHER_KEY);
    world.inject_protocol_bytes(1, SERVER, Message::Copy(OTHER_KEY, world.nodes[1].id).encode());
    world.inject_protocol_bytes(1, SERVER, Message::BackOff(KEY, 300).encode());
    world.run(Duration::from_secs(20));
    assert_eq!(world.data.nodes_with_object(OTHER_KEY), [1]);
    let server = state_machine_of(&world, SERVER);
    assert_eq!(server.remaining_backoff(KEY), Duration::ZERO);
    assert!((0..=255).all(|byte| server.lease_coordinator_for(Key([byte; 16])) == server.own_node_id()));

    download(&mut world, OTHER_KEY, &[SERVER]);
    assert_eq!(world.data.upstream_fetches[&OTHER_KEY], 1);
}
