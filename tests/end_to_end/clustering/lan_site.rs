//! Tests how nodes on a simulated LAN discover each other and handle network failures. The origin is attached to the
//! bridge, and the assertions use its byte counts.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use imirror_tests::http::{Connection, Response};
use imirror_tests::lan_site::{start_node, start_origin, start_site};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{NODE_NAMES, SITE_TOKEN, knows_object_count_of_peer, live_node_count};

use super::corrupt_peer::CorruptPeer;
use super::fixtures::{IMMUTABLE_PACKAGES, RPM_PATH};

fn assert_peer_hit(site: &[Node], origin: &Origin) {
    let body = pseudo_random_bytes(1, 2_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    assert!(site[0].get(&url).body == body);
    for node in &site[1..] {
        node.wait_for(|| knows_object_count_of_peer(node, NODE_NAMES[0], 1));
        assert!(node.get(&url).body == body);
    }
    // The other nodes only revalidate the package, whose digest they do not know.
    assert_eq!((origin.requests(RPM_PATH).len(), origin.body_bytes_sent(RPM_PATH)), (site.len(), body.len()));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn nodes_configured_with_only_a_token_share_their_caches() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    assert_peer_hit(&start_site(&lan, 3), &origin);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn site_forms_with_only_ipv6_link_local_addresses() {
    let lan = Lan::ipv6_only(2);
    // Allow only link-local traffic between hosts. Each host can still reach itself and the origin.
    let rules = "nft add table bridge local && nft add chain bridge local f '{ type filter hook forward priority 0; }' && \
                 nft add rule bridge local f ip6 saddr fd77::/16 drop";
    lan.shell(rules, &[]);
    let origin = start_origin(&lan);
    assert_peer_hit(&start_site(&lan, 2), &origin);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn cloned_node_takes_a_new_identity_and_shares_downloads_with_the_original() {
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let original = start_node(&lan, 0, SITE_TOKEN, "");
    let original_id = original.status()["node"]["id"].clone();
    let mut clone = Node::on_host(lan.host(1), NODE_NAMES[1], "").with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
    std::fs::create_dir(clone.dir().join("state")).unwrap();
    std::fs::copy(original.dir().join("state/node.key"), clone.dir().join("state/node.key")).unwrap();
    clone.run();
    let mut site = [original, clone];
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    assert_peer_hit(&site, &origin);
    let report = String::from_utf8(site[1].doctor().stdout).unwrap();
    assert!(report.contains("is a clone of the other. This node has taken a new identity"), "{report}");

    let ids = site.each_ref().map(|node| node.status()["node"]["id"].clone());
    assert!(ids[0] == original_id && ids[1] != original_id, "{ids:?}");
    site[1].stop();
    site[1].run();
    assert_eq!(site[1].status()["node"]["id"], ids[1], "the new identity survives a restart");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn nodes_find_each_other_through_seed_addresses_without_multicast() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let seeds = format!("[site]\nmdns = false\nseeds = [\"{}:3142\"]\n", lan.host(0).address());
    let site: Vec<Node> = (0..3).map(|index| start_node(&lan, index, SITE_TOKEN, &seeds)).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
    assert_peer_hit(&site, &origin);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn machine_behind_a_router_joins_the_site_with_the_printed_join_command() {
    let lan = Lan::new(2);
    let multicast = "nft add table bridge router && nft add chain bridge router f '{ type filter hook forward priority 0; }' && \
                     nft add rule bridge router f udp dport 5353 drop";
    lan.shell(multicast, &[]);
    let first = start_node(&lan, 0, SITE_TOKEN, "");
    let output = String::from_utf8(first.command(&["site", "show"]).output().unwrap().stdout).unwrap();
    let line = output.lines().find_map(|line| line.strip_prefix("sudo imirror ")).unwrap();
    let mut second = Node::on_host(lan.host(1), "lab2", "");
    let joined = second.command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    assert!(joined.status.success(), "{joined:?}");
    second.run();
    second.wait_for(|| live_node_count(&second) == 2);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn two_sites_on_one_lan_stay_separate() {
    let lan = Lan::new(4);
    let other = imirror_protocol::token::Token::from_entropy([7; 20]).to_text();
    let nodes: Vec<Node> =
        (0..4).map(|index| start_node(&lan, index, if index < 2 { SITE_TOKEN } else { &other }, "")).collect();
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    let id = |node: &Node| node.status()["site"]["id"].as_str().unwrap().to_owned();
    assert!(id(&nodes[0]) == id(&nodes[1]) && id(&nodes[2]) == id(&nodes[3]) && id(&nodes[0]) != id(&nodes[2]));
    // A node does not even try to connect to a node that announces another site.
    assert!(nodes.iter().all(|node| !node.log().contains("was rejected because")));
}

/// Returns the value of one of the node's metrics.
fn counter_value(node: &Node, name: &str) -> u64 {
    let metrics = String::from_utf8(node.request("GET", "/-/metrics", &node.address(), &[]).body).unwrap();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn node_with_a_foreign_token_is_rejected_on_a_lan() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 2);
    let other = imirror_protocol::token::Token::from_entropy([7; 20]).to_text();
    // The node with the other token ignores this site's mDNS announcements, so give it a peer's address (a seed) to
    // make it attempt a connection.
    let seeds = format!("[site]\nseeds = [\"{}:3142\"]\n", lan.host(0).address());
    let foreign_node = start_node(&lan, 2, &other, &seeds);
    site[0].wait_for(|| counter_value(&site[0], "imirror_handshakes_refused_total ") >= 3);
    assert_eq!(site[0].log().matches("was rejected because").count(), 1, "the rejection is logged once");
    // No content is shared with the other site's node in either direction.
    assert_peer_hit(&site, &origin);
    let body = pseudo_random_bytes(1, 2_000_000);
    assert!(foreign_node.get(&origin.url(RPM_PATH)).body == body);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), 2 * body.len());
    let second_path = "/Packages/b-1-1.x86_64.rpm";
    let body = pseudo_random_bytes(2, 100_000);
    origin.put(second_path, Page::new(body.clone()));
    for node in [&foreign_node, &site[0], &site[1]] {
        assert!(node.get(&origin.url(second_path)).body == body);
    }
    assert_eq!(origin.body_bytes_sent(second_path), 2 * body.len());
    assert_eq!([live_node_count(&site[0]), live_node_count(&site[1]), live_node_count(&foreign_node)], [2, 2, 1]);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn wrong_bytes_from_a_lan_peer_are_detected_before_they_are_served() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    // A revalidation would reject the corrupt peer's copy before any of its bytes are read.
    let site: Vec<Node> = (0..2).map(|index| start_node(&lan, index, SITE_TOKEN, IMMUTABLE_PACKAGES)).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    let seed = format!("{}:3142", lan.host(0).address());
    let listen = (lan.host(2).address(), 3142).into();
    let _corrupt_peer =
        lan.host(2).run_in_network_namespace(|| CorruptPeer::start(SITE_TOKEN, listen, &seed, &url, &body, 2_000_000));
    site.iter().for_each(|node| node.wait_for(|| knows_object_count_of_peer(node, "liar", 1)));
    // The client runs on a different host from the node.
    let response = try_get_through_node(&lan, (lan.host(0).address(), 3142).into(), &url).unwrap();
    assert!(response.complete && response.body == body);
    assert_eq!(origin.requests(RPM_PATH).len(), 1, "the same response continued from upstream");
    site[0].wait_for_log("a peer violated the protocol: it sent object data that does not match the digest");
    assert_eq!(counter_value(&site[0], "imirror_misbehaved_total "), 1);
    assert!(site[1].get(&url).body == body);
    let violation_count = |node: &Node| node.log().matches("a peer violated the protocol").count();
    assert!(violation_count(&site[0]) == 1 && violation_count(&site[1]) <= 1);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn transfer_survives_a_disconnected_peer_and_the_peer_rejoins_later() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 3);
    let body = pseudo_random_bytes(1, 1_000_000).repeat(30);
    origin.put(RPM_PATH, Page::new(pseudo_random_bytes(1, 1_000_000)).with_repeated_body(30));
    let url = origin.url(RPM_PATH);
    assert!(site[0].get(&url).body == body);
    site[1].wait_for(|| knows_object_count_of_peer(&site[1], NODE_NAMES[0], 1));
    // Limit the rate so that the transfer is still running when the link is cut.
    lan.limit_host_bandwidth(0, "40mbit");
    let mut client = Connection::from_stream(lan.host(1).connect((lan.host(1).address(), 3142).into()).unwrap());
    let host = url.split('/').nth(2).unwrap();
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    assert!(client.read_head().is_some() && client.read(1_000_000) == body[..1_000_000]);
    lan.disconnect_host(0);
    assert!(client.read(29_000_000) == body[1_000_000..]);
    let fetched = origin.body_bytes_sent(RPM_PATH);
    assert!(fetched > body.len() && fetched < 2 * body.len(), "the rest came from upstream: {fetched}");
    site[1].wait_for(|| live_node_count(&site[1]) == 2);
    lan.reconnect_host(0);
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn five_nodes_share_one_fetch_over_a_slow_uplink() {
    let lan = Lan::new(5);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 5);
    let body = pseudo_random_bytes(1, 4_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    // Downloads run at 16 Mbit/s.
    (0..5).for_each(|index| lan.limit_host_bandwidth(index, "16mbit"));
    std::thread::scope(|scope| {
        for client in 0..10 {
            let node = &site[client % 5];
            let url = &url;
            let body = &body;
            scope.spawn(move || assert!(node.get(url).body == *body, "client {client}"));
        }
    });
    let requests = origin.requests(RPM_PATH).len();
    let sent = origin.body_bytes_sent(RPM_PATH);
    assert!(requests == 1 && sent == body.len(), "{requests} requests, {sent} bytes");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn popular_object_stays_cached_after_the_node_that_fetched_it_is_lost() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let mut site = start_site(&lan, 3);
    let body = pseudo_random_bytes(1, 300_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    for _ in 0..20 {
        assert!(site[0].get(&url).body == body);
    }
    // The random node IDs decide which node gets the copy. Both remaining nodes must know about that copy.
    for node in &site[1..] {
        node.wait_for(|| NODE_NAMES[1..3].iter().any(|holder| knows_object_count_of_peer(node, holder, 1)));
    }
    site[0].kill();
    origin.set_down(true);
    assert!(site[1].get(&url).body == body && site[2].get(&url).body == body);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn drained_node_copies_its_objects_to_its_peers() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let mut site = start_site(&lan, 3);
    let body = |n| pseudo_random_bytes(n, 200_000 + n as usize);
    let path = |n| format!("/Packages/p{n}-1-1.x86_64.rpm");
    for n in 0..20 {
        origin.put(&path(n), Page::new(body(n)));
        assert!(site[0].get(&origin.url(&path(n))).body == body(n));
    }
    site[0].wait_for_objects(20);
    let drained = site[0].command(&["drain"]).output().unwrap();
    let output = String::from_utf8_lossy(&drained.stdout).into_owned();
    assert!(drained.status.success() && output.contains("20 handed over"), "{output}");
    // The drained node still serves requests but is no longer in any mirror list.
    assert!(site[0].get(&origin.url(&path(0))).body == body(0));
    let listed = || site[1].request("GET", "/-/mirrorlist/x", &site[1].address(), &[]);
    let own = site[0].address();
    site[1].wait_for(|| !String::from_utf8_lossy(&listed().body).contains(&own));
    site[0].stop();
    origin.set_down(true);
    for n in 0..20 {
        assert!(site[1].get(&origin.url(&path(n))).body == body(n), "{n}");
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn rolling_restart_under_load_causes_no_client_error() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let mut site = start_site(&lan, 3);
    let paths: Vec<String> = (0..40).map(|n| format!("/Packages/p{n}-1-1.x86_64.rpm")).collect();
    let body = |n: usize| pseudo_random_bytes(n as u64, 100_000 + n);
    paths.iter().enumerate().for_each(|(n, path)| origin.put(path, Page::new(body(n))));
    let addresses: Vec<_> = (0..3).map(|index| SocketAddr::new(lan.host(index).address(), 3142)).collect();
    let stop = AtomicBool::new(false);
    let request_count = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for client in 0..4 {
            let lan = &lan;
            let origin = &origin;
            let paths = &paths;
            let addresses = &addresses;
            let stop = &stop;
            let request_count = &request_count;
            scope.spawn(move || {
                let mut n = client * 10;
                while !stop.load(Ordering::Relaxed) {
                    n = (n + 1) % paths.len();
                    // Like a client with a mirror list, use the first node that responds, starting at a different one
                    // each time.
                    let response = (0..3).find_map(|next| {
                        let url = origin.url(&paths[n]);
                        try_get_through_node(lan, addresses[(n + client + next) % 3], &url)
                    });
                    let response = response.unwrap_or_else(|| panic!("no node responded for {}", paths[n]));
                    assert!(
                        response.status == 200 && response.complete && response.body == body(n),
                        "{n}: {}",
                        response.status
                    );
                    request_count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for index in 0..3 {
            let before = request_count.load(Ordering::Relaxed);
            site[index].wait_for(|| request_count.load(Ordering::Relaxed) > before + 20);
            site[index].stop();
            site[index].run();
            site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
        }
        stop.store(true, Ordering::Relaxed);
    });
    // Check that the clients made enough requests. Upstream traffic is not checked: without `imirror drain`, objects
    // that only a restarting node has are downloaded again.
    assert!(request_count.load(Ordering::Relaxed) > 60);
}

/// Requests `url` through `node`. Returns `None` if the connection fails or closes before a response. A real client
/// would then try the next node.
fn try_get_through_node(lan: &Lan, node: SocketAddr, url: &str) -> Option<Response> {
    let mut stream = lan.internet_host().connect(node).ok()?;
    let host = url.split('/').nth(2).unwrap();
    stream.write_all(format!("GET {url} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes()).ok()?;
    Connection::from_stream(stream).read_response(false)
}

/// Changes the address of `h2`, the second host, while its node is running.
fn change_second_host_address(lan: &Lan, node: &mut Node) {
    let line = "ip -n h2 addr del 10.77.0.2/24 dev eth0; ip -n h2 addr add 10.77.0.99/24 dev eth0
        ip -n h2 route replace default via 10.77.0.254";
    lan.shell(line, &[]);
    node.set_ip_address([10, 77, 0, 99].into());
}

fn check_site_survives_address_change(more: &[&str; 3]) {
    let lan = Lan::new(3);
    // Disable IPv6, so that the nodes can communicate only through the address that changes.
    lan.shell(
        "for h in h1 h2 h3; do ip netns exec $h sh -c 'echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6'; done",
        &[],
    );
    let origin = start_origin(&lan);
    let mut site: Vec<Node> = (0..3).map(|index| start_node(&lan, index, SITE_TOKEN, more[index])).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
    change_second_host_address(&lan, &mut site[1]);
    let knows_new_address = |node: &Node| {
        let status = node.status();
        let nodes = status["site"]["nodes"].as_array().unwrap();
        nodes.iter().any(|node| node["address"] == "10.77.0.99:3142" && node["state"] == "alive")
    };
    for node in [&site[0], &site[2]] {
        node.wait_for(|| knows_new_address(node) && live_node_count(node) == 3);
    }
    // While its address changed, the node was unreachable and considered its peers dead. Some requests go upstream
    // until all nodes have recovered.
    let attempts = AtomicUsize::new(0);
    for (holder, reader) in [(1, 0), (1, 2), (0, 1)] {
        site[reader].wait_for(|| {
            let path = format!("/Packages/m{}-1-1.x86_64.rpm", attempts.fetch_add(1, Ordering::Relaxed));
            let url = origin.url(&path);
            let body = pseudo_random_bytes(1, 200_000);
            origin.put(&path, Page::new(body.clone()));
            assert!(site[holder].get(&url).body == body && site[reader].get(&url).body == body);
            origin.body_bytes_sent(&path) == body.len()
        });
    }
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_node_that_gets_another_address_while_it_runs_stays_in_the_site() {
    check_site_survives_address_change(&["", "", ""]);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn seed_node_that_changes_address_stays_in_the_site_without_multicast() {
    let seeds = "[site]\nmdns = false\nseeds = [\"10.77.0.2:3142\"]\n";
    check_site_survives_address_change(&[seeds; 3]);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn blocked_udp_leaves_each_node_serving_alone_without_delay() {
    let lan = Lan::new(2);
    let rules = "nft add table bridge noudp && nft add chain bridge noudp f '{ type filter hook forward priority 0; }' && \
                 nft add rule bridge noudp f meta l4proto udp drop";
    lan.shell(rules, &[]);
    let origin = start_origin(&lan);
    let seeds = format!("[site]\nmdns = false\nseeds = [\"{}:3142\"]\n", lan.host(0).address());
    let site: Vec<Node> = (0..2).map(|index| start_node(&lan, index, SITE_TOKEN, &seeds)).collect();
    site[1].wait_for_log("responds over TCP but not over UDP");
    let url = origin.url(RPM_PATH);
    origin.put(RPM_PATH, Page::new(pseudo_random_bytes(1, 500_000)));
    for node in &site {
        let response = node.get(&url);
        assert!(
            response.body == pseudo_random_bytes(1, 500_000)
                && response.header("cache-status").unwrap().contains("fwd=uri-miss")
        );
        assert_eq!(live_node_count(node), 1);
    }
    assert_eq!(origin.requests(RPM_PATH).len(), 2, "each node downloads separately");
    assert_eq!(site[1].log().matches("responds over TCP but not over UDP").count(), 1, "the warning is logged once");
    let doctor = site[1].command(&["doctor"]).output().unwrap();
    let output = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert!(output.contains(&format!("{}:3142 responds over TCP but not over UDP", lan.host(0).address())), "{output}");
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn packages_use_the_connection_of_the_metadata_unless_it_has_lost_packets() {
    const LOSE_PACKETS: &str = "nft add rule bridge lan out oifname p1 meta length gt 1000 numgen inc mod 8 eq 1 drop";
    const PATHS: [&str; 3] = ["/dists/stable/main/Contents-all", "/pool/a_1_all.deb", "/pool/b_1_all.deb"];
    for (script, connections) in [(":", 1), (LOSE_PACKETS, 2)] {
        let lan = Lan::new(1);
        let origin = start_origin(&lan);
        let node = start_node(&lan, 0, SITE_TOKEN, "");
        lan.shell(script, &[]);
        for (path, count) in PATHS.into_iter().zip(1..) {
            origin.put(path, Page::new(pseudo_random_bytes(count, 500_000)));
            assert_eq!(node.get(&origin.url(path)).body.len(), 500_000);
            node.wait_for_objects(count);
        }
        let accepted = lan.shell("nstat -asz TcpPassiveOpens | awk '/^Tcp/ { print $2 }'", &[]);
        assert_eq!(accepted.trim().parse(), Ok(connections), "{script}");
    }
}
