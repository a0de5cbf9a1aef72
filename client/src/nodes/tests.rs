//! Tests of choosing a node: in a simulated network with virtual time, and with real sockets on the loopback interface.

pub(crate) mod loopback;
mod simulation;

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use simulation::{ServerBehaviour, SimulatedClient, SimulatedNetwork, SimulatedServer, millis, signing_key_from_seed};

/// Returns a simulated network with `count` nodes in the client's subnet.
fn site_on_lan(count: u8) -> SimulatedNetwork {
    SimulatedNetwork::new((1..=count).map(|host| SimulatedServer::node(&format!("10.0.1.{host}"))).collect())
}

fn route_through_node(ip: &str) -> DownloadRoute {
    DownloadRoute::Node(format!("{ip}:3142"))
}

/// Lets each client choose a node, and returns the number of clients per chosen node, ordered by the node's address.
fn clients_per_node(simulation: &SimulatedNetwork, clients: impl IntoIterator<Item = SimulatedClient>) -> Vec<usize> {
    let mut client_counts: BTreeMap<String, usize> = BTreeMap::new();
    for mut client in clients {
        *client_counts.entry(client.search_for_node(simulation).choice.node().unwrap().to_owned()).or_default() += 1;
    }
    client_counts.into_values().collect()
}

fn clients_in_one_subnet(count: u8) -> Vec<SimulatedClient> {
    (0..count).map(|host| SimulatedClient::with_ip(&format!("10.0.1.{}", 100 + host))).collect()
}

#[test]
fn healthy_lan_costs_one_request_and_leaves_the_state_unchanged() {
    let simulation = site_on_lan(20);
    let mut client = SimulatedClient::with_ip("10.0.1.100");
    let first = client.search_for_node(&simulation);
    client.search_for_node(&simulation);
    let state = client.state.clone();
    let second = client.search_for_node(&simulation);
    assert_eq!((&second.choice.route, &client.state), (&first.choice.route, &state));
    assert!(second.elapsed < millis(1) && !second.has_sent_mdns_query && second.contacted.len() <= 9, "{second:?}");
}

#[test]
fn added_node_gets_its_share_of_clients_at_the_next_run() {
    let mut clients = clients_in_one_subnet(8);
    clients.iter_mut().for_each(|client| drop(client.search_for_node(&site_on_lan(1))));
    assert!(matches!(clients_per_node(&site_on_lan(2), clients)[..], [3..=5, 3..=5]));
}

#[test]
fn low_weight_node_gets_fewer_clients_and_clients_of_a_dead_node_spread_evenly() {
    let mut simulation = site_on_lan(3);
    simulation.servers[2].weight = 100;
    assert!(matches!(clients_per_node(&simulation, clients_in_one_subnet(105))[..], [48..=52, 48..=52, 4..=6]));
    let mut simulation = site_on_lan(3);
    simulation.servers[1].behaviour = ServerBehaviour::Refuses;
    assert!(matches!(clients_per_node(&simulation, clients_in_one_subnet(100))[..], [46..=54, 46..=54]));
}

#[test]
fn cloned_machines_with_the_same_address_behind_nat_choose_different_nodes() {
    let cloned_machine = |nat_address: u8, boot: u64| {
        let mut client = SimulatedClient::with_ip("10.0.2.15");
        client.nat_address = Some([10, 0, 1, nat_address].into());
        client.network.boot_id = boot.wrapping_mul(0xb504_f333_f9de_6484);
        client
    };
    assert!(matches!(
        clients_per_node(&site_on_lan(2), (100..140).map(|nat_address| cloned_machine(nat_address, 0)))[..],
        [17..=23, 17..=23]
    ));
    assert!(matches!(
        clients_per_node(&site_on_lan(2), (0..40).map(|boot| cloned_machine(100, boot)))[..],
        [17..=23, 17..=23]
    ));
}

#[test]
fn machine_that_is_a_node_uses_itself() {
    for host in 1..=4 {
        let ip = format!("10.0.1.{host}");
        assert_eq!(
            SimulatedClient::with_ip(&ip).search_for_node(&site_on_lan(4)).choice.route,
            route_through_node(&ip)
        );
    }
}

#[test]
fn client_keeps_finding_the_site_while_all_nodes_are_replaced() {
    let mut client = SimulatedClient::with_ip("10.0.9.100");
    for first in 1..5 {
        let simulation = SimulatedNetwork::new(
            [first, first + 1].map(|host| SimulatedServer::node(&format!("10.0.1.{host}"))).into(),
        );
        let run = client.search_for_node(&simulation);
        assert!(run.choice.node().is_some() && run.elapsed < millis(2), "{run:?}");
    }
}

#[test]
fn node_that_was_missing_from_the_last_list_is_still_found() {
    let mut client = SimulatedClient::with_ip("10.0.9.100");
    client.search_for_node(&site_on_lan(2));
    client.search_for_node(&site_on_lan(1));
    assert_eq!(
        client.search_for_node(&SimulatedNetwork::new(vec![SimulatedServer::node("10.0.1.2")])).choice.route,
        route_through_node("10.0.1.2")
    );
}

#[test]
fn node_at_a_new_address_is_found_by_mdns_among_foreign_servers() {
    let foreign_node = |ip| SimulatedServer { key: 9, ..SimulatedServer::node(ip) };
    let simulation = SimulatedNetwork::new(vec![
        foreign_node("10.0.1.1"),
        foreign_node("10.0.1.2"),
        SimulatedServer::node("10.0.1.77"),
    ]);
    let run = SimulatedClient::with_ip("10.0.1.100").search_for_node(&simulation);
    assert_eq!((run.choice.route, run.has_sent_mdns_query), (route_through_node("10.0.1.77"), true));
}

/// Returns a site whose only node is in a container. The machine at `host` forwards its port to the container.
fn site_in_container(host: &str) -> SimulatedNetwork {
    SimulatedNetwork::new(vec![
        SimulatedServer { behaviour: ServerBehaviour::Unreachable, ..SimulatedServer::node("172.17.0.2") },
        SimulatedServer { behaviour: ServerBehaviour::RelaysTo(0), key: 9, ..SimulatedServer::node(host) },
    ])
}

#[test]
fn node_that_moves_into_a_container_is_still_used() {
    // The first address is configured, and the client knows the second address only from a signed list.
    for host in ["10.0.1.1", "10.0.1.2"] {
        let mut client = SimulatedClient::with_ip("10.0.9.100");
        client.search_for_node(&site_on_lan(2));
        let [first, second, third] = [(); 3].map(|()| client.search_for_node(&site_in_container(host)));
        assert!([&first, &second, &third].iter().all(|run| run.choice.route == route_through_node(host)), "{first:?}");
        assert!(second.elapsed < millis(1) && third.elapsed < millis(1), "{second:?}");
    }
}

#[test]
fn forwarded_port_is_never_accepted_for_another_site() {
    let mut client = SimulatedClient::with_ip("10.0.1.100");
    let mut simulation = site_in_container("10.0.1.1");
    client.search_for_node(&site_on_lan(1));
    client.search_for_node(&simulation);
    simulation.servers[0].key = 2;
    assert_eq!(client.search_for_node(&simulation).choice.route, DownloadRoute::NoNode);
}

#[test]
fn configured_host_that_forwards_its_port_to_a_node_is_chosen() {
    let container = SimulatedServer { behaviour: ServerBehaviour::Unreachable, ..SimulatedServer::node("172.17.0.2") };
    let host = SimulatedServer { behaviour: ServerBehaviour::RelaysTo(0), key: 9, ..SimulatedServer::node("10.0.1.1") };
    let mut simulation = SimulatedNetwork::new(vec![container, host]);
    let mut client = SimulatedClient::with_ip("10.0.1.100");
    simulation.names.insert("cache.example.org", "10.0.1.1");
    client.pin.seeds = vec!["cache.example.org".parse().unwrap()];
    for _ in 0..2 {
        assert_eq!(client.search_for_node(&simulation).choice.route, route_through_node("10.0.1.1"));
    }
}

#[test]
fn invalid_responses_make_the_client_bypass_the_cache_within_two_seconds() {
    use ServerBehaviour::*;
    for behaviour in [Hangs, Unreachable, Refuses, Status(403), Status(404), Status(200)] {
        let mut simulation = site_on_lan(1);
        simulation.servers[0].behaviour = behaviour;
        let run = SimulatedClient::with_ip("10.0.1.100").search_for_node(&simulation);
        assert!(
            run.choice.route == DownloadRoute::NoNode && run.elapsed <= NODE_SEARCH_TIMEOUT,
            "{behaviour:?}: {run:?}"
        );
    }
}

#[test]
fn unreachable_and_hanging_nodes_delay_the_choice_only_briefly() {
    for (behaviour, max_millis) in [(ServerBehaviour::Unreachable, 50), (ServerBehaviour::Hangs, 650)] {
        let mut simulation = site_on_lan(20);
        simulation.servers[1..].iter_mut().for_each(|server| server.behaviour = behaviour);
        for mut client in clients_in_one_subnet(5) {
            let run = client.search_for_node(&simulation);
            assert!(run.choice.route == route_through_node("10.0.1.1") && run.elapsed < millis(max_millis), "{run:?}");
        }
    }
}

#[test]
fn laptop_uses_the_node_of_its_building_among_many_zones() {
    let site = |current_zone: usize| {
        let node = |zone: usize| {
            SimulatedServer::node(&format!("10.{zone}.1.1"))
                .with_zone_and_delay(&zone.to_string(), if zone == current_zone { 0 } else { 4 })
        };
        SimulatedNetwork::new((0..40).map(node).collect())
    };
    let mut laptop = SimulatedClient::with_ip("10.0.7.100");
    for current_zone in [0, 33, 5, 0] {
        laptop.network = SimulatedClient::with_ip(&format!("10.{current_zone}.7.100")).network;
        assert_eq!(
            laptop.search_for_node(&site(current_zone)).choice.route,
            route_through_node(&format!("10.{current_zone}.1.1"))
        );
    }
}

#[test]
fn client_prefers_node_in_its_subnet_and_avoids_distant_node_of_the_same_zone() {
    let mut simulation = SimulatedNetwork::new(vec![
        SimulatedServer::node("10.0.1.1"),
        SimulatedServer::node("10.0.2.1").with_zone_and_delay("annex", 1),
    ]);
    assert_eq!(
        SimulatedClient::with_ip("10.0.2.100").search_for_node(&simulation).choice.route,
        route_through_node("10.0.2.1")
    );
    simulation.servers[1] = SimulatedServer::node("10.0.2.1").with_zone_and_delay("main", 30);
    assert_eq!(clients_per_node(&simulation, clients_in_one_subnet(8)), [8]);
}

#[test]
fn client_changes_nodes_after_a_lasting_rise_in_latency_but_not_after_jitter() {
    let site = |main| {
        SimulatedNetwork::new(vec![
            SimulatedServer::node("10.0.1.1").with_zone_and_delay("main", main),
            SimulatedServer::node("10.0.2.1").with_zone_and_delay("annex", 6),
        ])
    };
    let mut client = SimulatedClient::with_ip("10.0.9.100");
    let routes = [1, 9, 1, 9].map(|main| client.search_for_node(&site(main)).choice.route);
    assert!(routes.iter().all(|route| *route == route_through_node("10.0.1.1")), "{routes:?}");
    assert!((0..20).any(|_| client.search_for_node(&site(9)).choice.route == route_through_node("10.0.2.1")));
}

#[test]
fn laptop_bypasses_the_cache_only_if_upstream_is_much_nearer() {
    for (to_node, to_server, is_direct) in
        [(30, 1, true), (30, 20, true), (30, 28, false), (30, 90, false), (4, 0, false)]
    {
        let server =
            SimulatedServer { key: 9, ..SimulatedServer::node("198.51.100.1").with_zone_and_delay("", to_server) };
        let mut simulation =
            SimulatedNetwork::new(vec![SimulatedServer::node("10.0.1.1").with_zone_and_delay("main", to_node), server]);
        simulation.names.insert("mirror.example.org", "198.51.100.1");
        let mut laptop = SimulatedClient::with_ip("192.168.0.7");
        laptop.query.server = Some("http://mirror.example.org:3142/debian".into());
        let run = laptop.search_for_node(&simulation);
        assert_eq!(
            run.choice.route,
            if is_direct { DownloadRoute::ServerIsNearer } else { route_through_node("10.0.1.1") },
            "{run:?}"
        );
        assert!(run.elapsed <= millis(4 * to_node + 1), "{run:?}");
        assert_eq!(run.contacted.len(), if to_node > 5 { 2 } else { 1 });
    }
}

#[test]
fn congested_node_in_the_own_subnet_is_not_mistaken_for_a_far_one() {
    let server = SimulatedServer { key: 9, ..SimulatedServer::node("198.51.100.1") };
    let simulation =
        SimulatedNetwork::new(vec![SimulatedServer::node("10.0.1.1").with_zone_and_delay("main", 50), server]);
    let mut client = SimulatedClient::with_ip("10.0.1.100");
    client.query.server = Some("http://198.51.100.1:3142".into());
    assert_eq!(client.search_for_node(&simulation).choice.route, route_through_node("10.0.1.1"));
}

#[test]
fn only_first_search_without_nodes_waits_for_full_timeout_even_with_wrong_clock() {
    let hotel = SimulatedNetwork::new(Vec::new());
    let mut laptop = SimulatedClient::with_ip("192.168.0.7");
    let mut wait = |unix_time: u64| {
        laptop.unix_time = unix_time;
        laptop.search_for_node(&hotel).elapsed
    };
    let long = NODE_SEARCH_TIMEOUT;
    let short = millis(200);
    assert_eq!([4_000_000_000, 4_000_000_060, 0, 0, 90_000].map(&mut wait), [long, short, long, short, long]);
    laptop.network.tunnels.push("tun0".into());
    let satellite = SimulatedNetwork::new(vec![SimulatedServer::node("10.0.1.1").with_zone_and_delay("main", 600)]);
    assert_eq!(
        laptop.search_for_node(&satellite).choice.route,
        route_through_node("10.0.1.1"),
        "a VPN makes it another network"
    );
    laptop.search_for_node(&hotel);
    assert_eq!(
        laptop.search_for_node(&satellite).choice.route,
        route_through_node("10.0.1.1"),
        "the short wait allows for the known distance"
    );
}

#[test]
fn client_adopts_a_new_site_key_only_when_no_node_uses_the_old_key() {
    let node_with_new_key = |ip| SimulatedServer { key: 2, former_key: Some(1), ..SimulatedServer::node(ip) };
    let mut client = SimulatedClient::with_ip("10.0.9.100");
    client.search_for_node(&site_on_lan(2));
    let half_migrated = SimulatedNetwork::new(vec![
        node_with_new_key("10.0.1.1"),
        SimulatedServer::node("10.0.1.2").with_zone_and_delay("main", 200),
    ]);
    assert_eq!(
        (client.search_for_node(&half_migrated).choice.route, client.state.key),
        (route_through_node("10.0.1.2"), signing_key_from_seed(1).public_key())
    );
    let merged = SimulatedNetwork::new(vec![
        node_with_new_key("10.0.1.1").with_zone_and_delay("annex", 9),
        SimulatedServer { key: 2, ..SimulatedServer::node("10.0.3.1") },
    ]);
    client.search_for_node(&merged);
    assert_eq!(client.state.key, signing_key_from_seed(2).public_key());
    assert_eq!(client.search_for_node(&merged).choice.route, route_through_node("10.0.3.1"));
    let choice = client.search_for_node(&site_on_lan(2)).choice;
    assert_eq!(choice.route, DownloadRoute::NoNode, "the former key is no longer trusted");
    assert!(choice.explanation.concat().contains("undo the setup and repeat it"), "{choice:?}");
}

#[test]
fn explanation_names_the_node() {
    let simulation = site_on_lan(1);
    let mut client = SimulatedClient::with_ip("10.0.1.1");
    client.search_for_node(&simulation);
    let explanation = client.search_for_node(&simulation).choice.explanation;
    assert_eq!(explanation[0], "Using node-10.0.1.1 at 10.0.1.1:3142, which runs on this machine.");
}

#[test]
fn excluded_and_draining_nodes_are_not_chosen() {
    let mut clients = clients_in_one_subnet(4);
    clients.iter_mut().for_each(|client| client.query.except = vec!["10.0.1.1:3142".into()]);
    assert!(
        clients
            .iter_mut()
            .all(|client| client.search_for_node(&site_on_lan(2)).choice.route == route_through_node("10.0.1.2"))
    );
    let mut simulation = site_on_lan(2);
    simulation.servers[0].is_draining = true;
    assert!(
        clients_in_one_subnet(4)
            .iter_mut()
            .all(|client| client.search_for_node(&simulation).choice.route == route_through_node("10.0.1.2"))
    );
}

#[test]
fn first_responding_node_of_a_fixed_node_list_is_chosen() {
    let mut simulation = site_on_lan(3);
    simulation.servers[0].round_trip = Duration::from_millis(300);
    let nodes = ["nowhere.example.org", "10.0.1.1", "10.0.1.2", "10.0.1.3"].map(|node| node.parse().unwrap());
    let chosen = |simulation: &SimulatedNetwork| {
        fixed::choose_first_responding_node(
            &mut simulation.connect(&SimulatedClient::with_ip("10.0.1.100")),
            Some(signing_key_from_seed(1).public_key()),
            &nodes,
            &[],
        )
        .route
    };
    assert_eq!(chosen(&simulation), route_through_node("10.0.1.1"));
    let moved = |ip| SimulatedServer { key: 2, former_key: Some(1), ..SimulatedServer::node(ip) };
    for (second, expected) in [(SimulatedServer::node("10.0.1.2"), "10.0.1.2"), (moved("10.0.1.2"), "10.0.1.1")] {
        assert_eq!(chosen(&SimulatedNetwork::new(vec![moved("10.0.1.1"), second])), route_through_node(expected));
    }
    (simulation.servers[0].behaviour, simulation.servers[1].behaviour) =
        (ServerBehaviour::Hangs, ServerBehaviour::Status(200));
    assert_eq!(chosen(&simulation), route_through_node("10.0.1.3"));
}

#[test]
fn pinning_takes_the_site_key_from_the_node_or_checks_the_given_key() {
    let pin = |simulation: &SimulatedNetwork, seed: Option<u8>| {
        let transport = &mut simulation.connect(&SimulatedClient::with_ip("10.0.1.100"));
        let key = seed.map(|seed| signing_key_from_seed(seed).public_key());
        transport.key = key;
        search::find_site_key(transport, key, &["10.0.1.1".parse().unwrap()]).map_err(|it| it.to_string())
    };
    let expected = SimulatedClient::with_ip("10.0.1.100").pin;
    assert_eq!(expected.to_string().parse::<PinnedSite>().unwrap(), expected);
    for (simulation, seed) in [(site_on_lan(1), None), (site_on_lan(1), Some(1)), (site_on_lan(0), Some(1))] {
        assert_eq!(pin(&simulation, seed), Ok(expected.key));
    }
    assert!(pin(&site_on_lan(1), Some(2)).unwrap_err().contains("another key"));
    assert!(pin(&site_on_lan(0), None).unwrap_err().contains("no node responds"));
}

#[test]
fn every_configured_node_is_kept() {
    let seeds = (1..=100).map(|port| format!("example.org:{port}").parse().unwrap()).collect();
    let site = PinnedSite { seeds, is_fixed: true, ..SimulatedClient::with_ip("10.0.1.100").pin };
    assert_eq!(site.to_string().parse::<PinnedSite>().unwrap(), site);
}
