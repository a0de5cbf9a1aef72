//! Tests sites that span several buildings, and the traffic that nodes cause on the links between them.

use std::sync::atomic::{AtomicU64, Ordering};

use imirror_tests::lan_site::{start_node, start_origin};
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::package_managers::{apt_get, apt_update};
use imirror_tests::repositories::create_deb_repository;
use imirror_tests::site::{SITE_TOKEN, live_node_count, start_site};
use imirror_tests::{pseudo_random_bytes, run_command};

use super::fixtures::RPM_PATH;

const DEB_PATH: &str = "/pool/imirror-hello_1.0_all.deb";

/// Moves the second and third host into a subnet of their own behind a link of 16 Mbit/s, and limits the uplink of the
/// first host to 80 Mbit/s. The slow link adds no delay, so the nodes can detect it only with a bandwidth probe.
const REMOTE_BUILDING_SETUP_SCRIPT: &str = "
echo 1 > /proc/sys/net/ipv4/ip_forward
ip link add br1 type bridge stp_state 0 forward_delay 0
ip addr add 10.77.0.254/32 dev br1
ip link set br1 up
ip route add 10.77.0.2/31 dev br1
ip link set p2 master br1
ip link set p3 master br1
for host in 1/32 2/31 3/31; do
  ip -n \"h${host%/*}\" addr flush dev eth0
  ip -n \"h${host%/*}\" addr add \"10.77.0.$host\" dev eth0
  ip -n \"h${host%/*}\" route replace default via 10.77.0.254 dev eth0 onlink
done
tc qdisc replace dev br0 root tbf rate 80mbit burst 16kb latency 50ms
tc qdisc replace dev br1 root tbf rate 16mbit burst 16kb latency 50ms";

/// Returns the bytes that have crossed the slow link to the second building (the annex) in both directions.
fn bytes_on_slow_link(lan: &Lan) -> u64 {
    let statistics: serde_json::Value =
        serde_json::from_str(&lan.shell("ip -json -stats link show dev br1", &[])).unwrap();
    ["rx", "tx"].iter().map(|direction| statistics[0]["stats64"][direction]["bytes"].as_u64().unwrap()).sum()
}

fn imirror_why_output(node: &Node, name: &str) -> String {
    run_command(&mut node.command(&["why", name]))
}

fn start_nodes(lan: &Lan, settings: &[&str]) -> Vec<Node> {
    let start = |(index, more)| {
        start_node(lan, index, SITE_TOKEN, &format!("{more}[upstream]\nthrough_peers = 'repositories'\n"))
    };
    let site: Vec<Node> = settings.iter().enumerate().map(start).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == settings.len()));
    site
}

#[test]
#[ignore = "needs root, apt-utils, iproute2 and nftables"]
fn package_crosses_a_slow_link_once_although_the_remote_zone_requests_it_first() {
    let lan = Lan::new(3);
    lan.shell(REMOTE_BUILDING_SETUP_SCRIPT, &[]);
    let origin = start_origin(&lan);
    let dir = tempfile::tempdir().unwrap();
    let package = std::fs::read(create_deb_repository(dir.path())).unwrap();
    origin.serve_directory(&dir.path().join("repo"));
    let site = start_nodes(&lan, &["[site]\nmdns = false\nseeds = [\"10.77.0.1:3142\"]\n"; 3]);
    site.iter().for_each(|node| node.wait_for_log("the site has 2 zones"));

    // Download some files, because the nodes of each building (zone) estimate their internet bandwidth from ordinary
    // downloads.
    let files = AtomicU64::new(0);
    let download = |node: &Node| {
        let path = format!("/Packages/warm{}-1-1.x86_64.rpm", files.fetch_add(1, Ordering::Relaxed));
        origin.put(&path, Page::new(pseudo_random_bytes(2, 1_500_000)));
        assert!(node.get(&origin.url(&path)).complete);
    };
    download(&site[1]);
    site[0].wait_for(|| {
        download(&site[0]);
        site[1..].iter().all(|node| node.log().contains("is in zone lab2 and downloads through zone lab1"))
    });

    let before = bytes_on_slow_link(&lan);
    let install = |index: usize| {
        let proxy = format!("http://{}", site[index].address());
        let client_dir = dir.path().join(format!("client{index}"));
        assert!(lan.host(index).run_in_network_namespace(|| apt_get(&origin.url(""), &proxy, &client_dir)) == package);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| install(1));
        install(2);
    });
    install(0);
    let copies = (bytes_on_slow_link(&lan) - before) as f64 / package.len() as f64;
    assert!((1.0..1.5).contains(&copies), "{copies} copies crossed the thin link");
    assert_eq!(origin.body_bytes_sent(DEB_PATH), package.len());
    let explanation = imirror_why_output(&site[0], "imirror-hello");
    assert!(explanation.contains("fetched through lab1 in zone lab1"), "{explanation}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn zone_without_an_uplink_downloads_through_another_zone() {
    let lan = Lan::new(2);
    lan.shell("ip -n h2 route add unreachable 10.77.0.254/32", &[]);
    let origin = start_origin(&lan);
    let site = start_nodes(&lan, &["[site]\nzone = \"main\"\n", "[site]\nzone = \"branch\"\n"]);
    site[1].wait_for_log("the site has 2 zones; this node is in zone branch");
    assert_eq!(site[1].get(&origin.url("/repodata/repomd.xml")).status, 404);
    let body = pseudo_random_bytes(1, 500_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    assert!(site[1].get(&url).body == body && site[0].get(&url).body == body);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
    let explanation = imirror_why_output(&site[1], &url);
    assert!(explanation.contains("read from lab1 in zone main, because upstream did not respond"), "{explanation}");
}

#[test]
#[ignore = "needs apt-utils"]
fn node_without_the_metadata_shares_the_download_of_a_node_that_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let package = std::fs::read(create_deb_repository(dir.path())).unwrap();
    for [first, second] in [[0, 1], [1, 0]] {
        let origin = Origin::start();
        origin.serve_directory(&dir.path().join("repo"));
        origin.put(DEB_PATH, Page::new(package.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
        let site = start_site(2, &origin);
        let proxy = format!("http://{}", site[0].address());
        apt_update(&origin.url(""), &proxy, &dir.path().join(format!("client{first}")));
        // `imirror why` shows the package once the node has parsed the package index. From then on, the node knows the
        // package's digest.
        site[0].wait_for(|| imirror_why_output(&site[0], "imirror-hello").contains("imirror-hello_1.0_all.deb"));
        let clients = [first, second].map(|index| {
            let mut client = send_get_without_reading(&site[index], &origin.url(DEB_PATH));
            assert!(client.read_head().is_some() && client.read(100_000) == package[..100_000]);
            client
        });
        origin.release_stalled_responses();
        for mut client in clients {
            assert!(client.read(package.len() - 100_000) == package[100_000..]);
        }
        assert_eq!(origin.requests(DEB_PATH).len(), 1, "node {first} came first");
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn replication_traffic_stays_within_its_rate_limit() {
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let site = start_nodes(&lan, &["[replication]\nrate_limit = \"200KiB/s\"\n"; 2]);
    origin.put(RPM_PATH, Page::new(pseudo_random_bytes(1, 5_000_000)));
    (0..30).for_each(|_| assert!(site[0].get(&origin.url(RPM_PATH)).complete));
    // The receiver accepts data at the permitted rate. The sender must never be far ahead of it.
    let counter = |node: &Node, name: &str| node.status()["traffic"][name].as_u64().unwrap();
    site[1].wait_for(|| {
        let sent = counter(&site[0], "bytes_to_peers");
        let accepted = counter(&site[1], "bytes_from_peers");
        assert!(sent <= accepted + 200_000, "{sent} bytes were sent, but only {accepted} accepted");
        assert!(accepted < 5_000_000, "the copy was not limited");
        accepted > 300_000
    });
}
