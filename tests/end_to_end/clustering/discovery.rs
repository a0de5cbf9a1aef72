//! Tests the discovery component on the hosts of a simulated LAN, mostly without running whole nodes.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use imirror_cluster::discovery::{DiscoveredAddress, Discovery, DiscoveryMethod, DiscoveryOptions, MdnsAnnouncement};
use imirror_protocol::NodeId;
use imirror_protocol::token::Token;
use imirror_tests::lan_site;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::site::live_node_count;
use imirror_tests::wait::wait_until;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::Receiver;

/// A discovery instance with its own runtime on one host.
struct DiscoveryHarness {
    runtime: Runtime,
    discovery: Option<Discovery>,
    found: Receiver<DiscoveredAddress>,
    seen: Vec<DiscoveredAddress>,
    dir: TempDir,
}

impl DiscoveryHarness {
    fn start(host: &Host, node: u8, site: u8) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), host, node, site, true)
    }

    fn start_in(dir: TempDir, host: &Host, node: u8, site: u8, mdns: bool) -> Self {
        let announcement = MdnsAnnouncement {
            name: format!("srv{node}"),
            node: node_id(node),
            site: Token::from_entropy([site; 20]).site_id(),
            listen: "[::]:3142".parse().unwrap(),
            client_port: Some(3142),
        };
        let options =
            DiscoveryOptions { mdns, remembered_file: dir.path().join("peers"), ..DiscoveryOptions::default() };
        host.run_in_network_namespace(|| {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
            let (discovery, found) = runtime.block_on(async { Discovery::start(announcement, options) });
            Self { runtime, discovery: Some(discovery), found, seen: Vec::new(), dir }
        })
    }

    /// Waits until discovery reports a possible peer that satisfies `is_match`. Other reported peers are kept for
    /// later calls.
    fn wait_for_candidate(&mut self, description: &str, is_match: impl Fn(&DiscoveredAddress) -> bool) {
        let seen = &mut self.seen;
        while !seen.iter().any(&is_match) {
            let next =
                self.runtime.block_on(async { tokio::time::timeout(Duration::from_secs(30), self.found.recv()).await });
            seen.push(
                next.unwrap_or_else(|_| panic!("{description} was not discovered; found only {seen:?}")).unwrap(),
            );
        }
    }

    fn wait_for_node(&mut self, node: u8, address: &str) {
        let address: SocketAddr = address.parse().unwrap();
        let expected = DiscoveredAddress { address, peer: Some(node_id(node)), method: DiscoveryMethod::Mdns };
        self.wait_for_candidate(&format!("{expected:?}"), |candidate| *candidate == expected);
    }

    fn leave(mut self) -> TempDir {
        let discovery = self.discovery.take().unwrap();
        self.runtime.block_on(discovery.withdraw_announcement());
        self.dir
    }
}

fn node_id(node: u8) -> NodeId {
    NodeId([node; 16])
}

fn shell(host: &Host, line: &str) {
    assert!(host.command("sh").args(["-ec", line]).status().unwrap().success(), "{line}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn nodes_discover_their_own_site_only() {
    let lan = Lan::new(4);
    let mut other = DiscoveryHarness::start(lan.host(3), 4, 9);
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    let mut second = DiscoveryHarness::start(lan.host(1), 2, 7);
    for address in ["10.77.0.2:3142", "[fd77::2]:3142", "[fe80::2%2]:3142"] {
        first.wait_for_node(2, address);
    }
    second.wait_for_node(1, "10.77.0.1:3142");
    // An instance that starts later discovers the existing ones.
    let mut third = DiscoveryHarness::start(lan.host(2), 3, 7);
    third.wait_for_node(1, "10.77.0.1:3142");
    third.wait_for_node(2, "10.77.0.2:3142");
    first.wait_for_node(3, "10.77.0.3:3142");
    // A node that starts with the other site's token discovers the nodes of that site.
    let mut another = DiscoveryHarness::start(lan.host(0), 5, 9);
    other.wait_for_node(5, "10.77.0.1:3142");
    another.wait_for_node(4, "10.77.0.4:3142");
    for (harness, own, site) in
        [(first, 1, [1, 2, 3]), (second, 2, [1, 2, 3]), (third, 3, [1, 2, 3]), (other, 4, [4, 4, 5])]
    {
        for candidate in &harness.seen {
            let peer = candidate.peer.unwrap();
            assert!(peer != node_id(own) && site.map(node_id).contains(&peer), "node {own} discovered {candidate:?}");
            assert!(!candidate.address.ip().is_loopback(), "{candidate:?}");
        }
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn new_address_of_a_peer_is_discovered() {
    let lan = Lan::new(2);
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    let second = DiscoveryHarness::start(lan.host(1), 2, 7);
    first.wait_for_node(2, "10.77.0.2:3142");
    let mut own = second.discovery.as_ref().unwrap().watch_own_addresses();
    let as_strings = |addresses: &Vec<SocketAddr>| addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(as_strings(&own.borrow_and_update()), ["10.77.0.2:3142", "[fd77::2]:3142"]);
    shell(lan.host(1), "ip addr del 10.77.0.2/24 dev eth0; ip addr add 10.77.0.99/24 dev eth0");
    first.wait_for_node(2, "10.77.0.99:3142");
    second.runtime.block_on(own.wait_for(|own| as_strings(own) == ["10.77.0.99:3142", "[fd77::2]:3142"])).unwrap();
}

/// Announces node 2 from the uplink with only its IPv6 address, as if the IPv4 packet had been lost. The IPv4 address
/// is sent in response to queries.
fn announce_only_ipv6_address(lan: &Lan) {
    lan.shell("ip route add 224.0.0.0/4 dev br0", &[]);
    let socket = lan.internet_host().run_in_network_namespace(|| {
        let socket = UdpSocket::bind("0.0.0.0:5353").unwrap();
        socket.join_multicast_v4(&Ipv4Addr::new(224, 0, 0, 251), &Ipv4Addr::new(10, 77, 0, 254)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        // With multicast loopback enabled, the socket would respond to its own packets.
        socket.set_multicast_loop_v4(false).unwrap();
        socket
    });
    let name = |labels: &[&str]| -> Vec<u8> {
        let labels = labels.iter().flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
        labels.chain([0]).collect()
    };
    let record =
        |name: &[u8], kind: u8, data: &[u8]| [name, &[0, kind, 0, 1, 0, 0, 0, 120, 0, data.len() as u8], data].concat();
    let message =
        |records: &[Vec<u8>]| [&[0, 0, 0x84, 0, 0, 0, 0, records.len() as u8, 0, 0, 0, 0], &*records.concat()].concat();
    let id = node_id(2).to_string();
    let site = Token::from_entropy([7; 20]).site_id();
    let kind = name(&["_imirror", "_udp", "local"]);
    let host = name(&[&id, "local"]);
    let instance = name(&[&id, "_imirror", "_udp", "local"]);
    let txt_entries = [format!("id={id}"), "v=1".into(), format!("site={site}")];
    let txt_entries: Vec<u8> =
        txt_entries.iter().flat_map(|entry| [&[entry.len() as u8], entry.as_bytes()].concat()).collect();
    let announced = message(&[
        record(&kind, 12, &instance),
        record(&instance, 33, &[&[0, 0, 0, 0, 0x0c, 0x46], &*host].concat()),
        record(&instance, 16, &txt_entries),
        record(&host, 28, &Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0xfe).octets()),
    ]);
    let lost = message(&[record(&host, 1, &[10, 77, 0, 254])]);
    let request = [&*host, &[0, 1]].concat();
    std::thread::spawn(move || {
        let mut packet = [0; 9000];
        loop {
            let len = socket.recv(&mut packet).unwrap_or(0);
            let is_query = packet[2] & 0x80 == 0 && packet[..len].windows(request.len()).any(|part| part == request);
            let output = if is_query { &lost } else { &announced };
            socket.send_to(output, "224.0.0.251:5353").unwrap();
        }
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn address_missing_from_an_mdns_announcement_is_queried() {
    let lan = Lan::new(1);
    announce_only_ipv6_address(&lan);
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    first.wait_for_node(2, "[fd77::fe]:3142");
    first.wait_for_node(2, "10.77.0.254:3142");
}

fn doctor_output(node: &Node) -> String {
    String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn exclusive_use_of_the_mdns_port_is_detected() {
    let lan = Lan::new(1);
    let holder = lan.host(0).run_in_network_namespace(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
    let mut node = Node::on_host(lan.host(0), "lab1", "");
    node.run();
    node.wait_for_log("UDP port 5353 is in use by another program");
    let output = doctor_output(&node);
    assert!(output.contains("warn  multicast       another program has exclusive use of UDP port 5353"), "{output}");
    drop(holder);
    let output = doctor_output(&node);
    assert!(output.contains("ok    multicast       works on eth0"), "{output}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn doctor_finds_that_multicast_works_without_a_default_route() {
    let ipv4 = Lan::new(1);
    let ipv6 = Lan::ipv6_only(1);
    ipv4.shell("ip -n h1 route del default; ip -n h1 -6 address flush dev eth0", &[]);
    ipv6.shell("ip -n h1 -6 route del default", &[]);
    for lan in [ipv4, ipv6] {
        let output = doctor_output(&Node::on_host(lan.host(0), "lab1", ""));
        assert!(output.contains("ok    multicast       works on eth0"), "{output}");
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn doctor_probe_reaches_a_node_and_is_not_logged_as_a_rejected_peer() {
    let lan = Lan::new(2);
    let mut node = Node::on_host(lan.host(0), "lab1", "[site]\nmdns = false\n");
    node.run();
    let other = Node::on_host(lan.host(1), "lab2", "[site]\nmdns = false\nseeds = [\"10.77.0.1:3142\"]\n");
    let output = doctor_output(&other);
    assert!(output.contains("UDP to nodes    1 of 1 known addresses respond"), "{output}");
    assert!(!node.log().contains("was rejected because"), "{}", node.log());
}

fn output_of(node: &Node, subcommand: &str) -> String {
    String::from_utf8(node.command(&[subcommand]).output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_without_peers_reports_another_site_on_its_lan() {
    let lan = Lan::new(3);
    let mut site = lan_site::start_site(&lan, 2);
    let mut lone_node = Node::on_host(lan.host(2), "srv9", "");
    lone_node.run();
    let neighbours = |node: &Node| node.status()["site"]["neighbours"].as_array().map_or(0, Vec::len);
    lone_node.wait_for(|| neighbours(&lone_node) == 2);
    let found = "another site was found (lab1 and 1 more)";
    assert!(output_of(&lone_node, "nodes").contains(found), "{}", output_of(&lone_node, "nodes"));
    assert!(output_of(&lone_node, "status").contains(found), "{}", output_of(&lone_node, "status"));
    assert!(doctor_output(&lone_node).contains(found), "{}", doctor_output(&lone_node));
    // A node that has a peer does not report other sites, and a restarted member is not taken for another site.
    site[0].wait_for(|| neighbours(&site[0]) == 1);
    assert!(!output_of(&site[0], "status").contains("another site"));
    site[1].stop();
    site[1].run();
    site[0].wait_for(|| live_node_count(&site[0]) == 2);
    for node in site.iter().chain([&lone_node]) {
        assert!(
            !node.log().contains("was rejected because") && !node.log().contains("belongs to another site"),
            "{}",
            node.log()
        );
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn apt_finds_a_node_that_announces_itself() {
    let lan = Lan::new(2);
    let mut node = Node::on_host(lan.host(0), "lab1", "[site]\nmdns = false\n");
    node.run();
    let laptop = Node::on_host(lan.host(1), "laptop", "");
    let detected = || {
        let output = laptop.command(&["apt-proxy-detect"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    // The script can print either address, depending on which is discovered first.
    let node_found = || ["http://10.77.0.1:3142/\n", "http://[fd77::1]:3142/\n"].contains(&detected().as_str());
    assert_eq!(detected(), "DIRECT\n");
    let announced = DiscoveryHarness::start(lan.host(0), 1, 7);
    let mut other = DiscoveryHarness::start(lan.host(1), 2, 7);
    other.wait_for_node(1, "10.77.0.1:3142");
    assert!(node_found());
    // An announced node is not used unless it responds.
    node.kill();
    assert_eq!(detected(), "DIRECT\n");
    node.run();
    assert!(node_found());
    // A node that shuts down withdraws its mDNS announcement.
    announced.leave();
    assert_eq!(detected(), "DIRECT\n");
    node.stop();
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn discovery_works_without_ipv4_or_a_router() {
    let lan = Lan::ipv6_only(2);
    for i in [0, 1] {
        shell(
            lan.host(i),
            "ip -6 route del default; ip addr del fd77::$(($0 + 1))/64 dev eth0".replace("$0", &i.to_string()).as_str(),
        );
    }
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    let _second = DiscoveryHarness::start(lan.host(1), 2, 7);
    first.wait_for_node(2, "[fe80::2%2]:3142");
    assert!(
        first.discovery.as_ref().unwrap().watch_own_addresses().borrow().is_empty(),
        "link-local addresses are not advertised"
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn discovery_ignores_container_and_tunnel_interfaces() {
    let lan = Lan::new(2);
    // Add two more links, one of which is named like a container interface.
    for i in [0, 1] {
        let line = format!(
            "ip link add lan7 type veth peer name veth9; ip link set lan7 up; ip link set veth9 up
            ip addr add 10.99.{i}.1/24 dev lan7; ip addr add 10.88.{i}.1/24 dev veth9"
        );
        shell(lan.host(i), &line);
    }
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    let second = DiscoveryHarness::start(lan.host(1), 2, 7);
    first.wait_for_node(2, "10.77.0.2:3142");
    let own = second.discovery.as_ref().unwrap().watch_own_addresses().borrow().clone();
    let own: Vec<String> = own.iter().map(ToString::to_string).collect();
    assert_eq!(own, ["10.77.0.2:3142", "10.99.1.1:3142", "[fd77::2]:3142"]);
    second.leave();
    let discovered: Vec<String> = first.seen.iter().map(|candidate| candidate.address.to_string()).collect();
    assert!(
        !discovered.iter().any(|address| address.starts_with("10.88.") || address.starts_with("10.99.")),
        "{discovered:?}"
    );
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn discovery_uses_an_interface_that_comes_up_later() {
    let lan = Lan::new(2);
    let mut first = DiscoveryHarness::start(lan.host(0), 1, 7);
    shell(lan.host(1), "ip link set eth0 down");
    let mut second = DiscoveryHarness::start(lan.host(1), 2, 7);
    shell(lan.host(1), "ip link set eth0 up");
    // Accept any address of the peer, because not all of its addresses survive the link change.
    first.wait_for_candidate("the second", |candidate| candidate.peer == Some(node_id(2)));
    second.wait_for_candidate("the first", |candidate| candidate.peer == Some(node_id(1)));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn saved_peer_addresses_are_tried_again_after_a_restart() {
    let lan = Lan::new(1);
    let member_address: SocketAddr = "10.77.0.9:3142".parse().unwrap();
    let first = DiscoveryHarness::start_in(tempfile::tempdir().unwrap(), lan.host(0), 1, 7, false);
    first.discovery.as_ref().unwrap().save_member_addresses(vec![member_address], vec![]);
    let file = first.dir.path().join("peers");
    wait_until(|| std::fs::read_to_string(&file).unwrap_or_default() == "10.77.0.9:3142\n");
    let dir = first.leave();
    let mut restarted = DiscoveryHarness::start_in(dir, lan.host(0), 1, 7, false);
    restarted.wait_for_candidate("what was good", |c| {
        *c == DiscoveredAddress { address: member_address, peer: None, method: DiscoveryMethod::Remembered }
    });
}
