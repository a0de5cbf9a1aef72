//! Tests nodes on a simulated LAN whose links are slow or have a small MTU.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use imirror_tests::http::Connection;
use imirror_tests::lan_site::{start_origin, start_site};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{NODE_NAMES, knows_object_count_of_peer, live_node_count};

use super::fixtures::RPM_PATH;

const CHUNK_BYTES: usize = 100_000;

/// Sends a request to the node on host `index` and returns the client connection.
fn send_request_to_node(lan: &Lan, index: usize, url: &str) -> Connection {
    let node = SocketAddr::new(lan.host(index).address(), 3142);
    let mut client = Connection::from_stream(lan.host(index).connect(node).unwrap());
    let authority = url.split('/').nth(2).unwrap();
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {authority}\r\n\r\n"));
    client
}

/// Caches a file on one node and waits until its peers know about it.
fn cache_file_on_one_node(site: &[Node], origin: &Origin, path: &str, size: usize, objects: u64) -> (String, Vec<u8>) {
    let body = pseudo_random_bytes(objects, size);
    origin.put(path, Page::new(body.clone()));
    let url = origin.url(path);
    assert!(site[0].get(&url).body == body);
    site[1..].iter().for_each(|node| node.wait_for(|| knows_object_count_of_peer(node, NODE_NAMES[0], objects)));
    (url, body)
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn control_messages_get_through_a_saturated_link() {
    const READER_COUNT: usize = 4;
    const FILE_BYTES: usize = 6_000_000;
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 3);
    let path = |n: usize| format!("/Packages/big{n}-1-1.x86_64.rpm");
    let big: Vec<_> =
        (0..READER_COUNT).map(|n| cache_file_on_one_node(&site, &origin, &path(n), FILE_BYTES, n as u64 + 1)).collect();
    // The transfer uses one connection and takes about ten seconds. Keep the link's queue short so that data waits in
    // the node; a long queue would delay all messages regardless of priority.
    let limit_bandwidth = "tc qdisc replace dev p1 root tbf rate 20mbit burst 32kb latency 20ms
        tc -n h1 qdisc replace dev eth0 root tbf rate 20mbit burst 32kb latency 20ms";
    lan.shell(limit_bandwidth, &[]);
    let received = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for (url, body) in &big {
            let lan = &lan;
            let received = &received;
            scope.spawn(move || {
                let mut client = send_request_to_node(lan, 1, url);
                assert!(client.read_head().is_some());
                for chunk in body.chunks(CHUNK_BYTES) {
                    assert!(client.read(chunk.len()) == chunk);
                    received.fetch_add(chunk.len(), Ordering::Relaxed);
                }
            });
        }
        site[1].wait_for(|| received.load(Ordering::Relaxed) > READER_COUNT * 500_000);
        // Three things must overtake the large transfer: the busy node's announcement of a new small file, the peer's
        // query for that file, and the file itself. Retry, because the peer downloads from upstream if the node that
        // coordinates the file's download responds too late.
        let tries = AtomicUsize::new(0);
        site[1].wait_for(|| {
            let number = tries.fetch_add(1, Ordering::Relaxed);
            let path = format!("/Packages/small{number}-1-1.x86_64.rpm");
            let (url, body) = cache_file_on_one_node(&site, &origin, &path, 20_000, (READER_COUNT + number + 1) as u64);
            assert!(site[1].get(&url).body == body);
            origin.body_bytes_sent(&path) == body.len()
        });
        assert!(
            received.load(Ordering::Relaxed) < READER_COUNT * FILE_BYTES,
            "the large transfer must still be running"
        );
    });
    assert!(
        site.iter().all(|node| live_node_count(node) == 3 && !node.log().contains("a node has left")),
        "no node was declared dead"
    );
    assert!((0..READER_COUNT).all(|n| origin.body_bytes_sent(&path(n)) == FILE_BYTES));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn transfer_keeps_the_queue_of_the_senders_interface_short() {
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 2);
    let (url, body) = cache_file_on_one_node(&site, &origin, RPM_PATH, 8_000_000, 1);
    // The queue drops a packet only if the node puts a megabyte into it.
    lan.shell("tc -n h1 qdisc replace dev eth0 root tbf rate 30mbit burst 32kb limit 1mb", &[]);
    assert!(site[1].get(&url).body == body);
    lan.shell("tc -n h1 -s qdisc show dev eth0 | tee /dev/stderr | grep -q 'dropped 0,'", &[]);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
}

/// Silently drops packets larger than `mtu` bytes on the link to host `index`.
fn set_mtu(lan: &Lan, index: usize, mtu: &str) {
    lan.shell("ip link set \"p$1\" mtu \"$2\"", &[&(index + 1).to_string(), mtu]);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn transfer_succeeds_over_a_small_mtu() {
    let lan = Lan::new(3);
    let origin = start_origin(&lan);
    set_mtu(&lan, 1, "1300");
    let site = start_site(&lan, 3);
    let (url, body) = cache_file_on_one_node(&site, &origin, RPM_PATH, 5_000_000, 1);
    assert!(site[1].get(&url).body == body && site[2].get(&url).body == body);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
    assert!(site.iter().all(|node| live_node_count(node) == 3 && !node.log().contains("a node has left")));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn peer_transfers_keep_working_when_the_path_mtu_shrinks() {
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 2);
    let (url, body) = cache_file_on_one_node(&site, &origin, RPM_PATH, 20_000_000, 1);
    // Limit the rate so that MTU discovery has finished, but the transfer has not, when the MTU is reduced.
    lan.limit_host_bandwidth(0, "60mbit");
    let mut client = send_request_to_node(&lan, 1, &url);
    assert!(client.read_head().is_some() && client.read(2_000_000) == body[..2_000_000]);
    set_mtu(&lan, 1, "1300");
    assert!(client.read(18_000_000) == body[2_000_000..]);
    // A stalled transfer falls back to upstream, but the nodes must remain in the site.
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    let (url, body) = cache_file_on_one_node(&site, &origin, "/Packages/b-1-1.x86_64.rpm", 1_000_000, 2);
    assert!(site[1].get(&url).body == body);
    assert_eq!(origin.body_bytes_sent("/Packages/b-1-1.x86_64.rpm"), body.len());
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn more_requests_than_a_peer_accepts_at_once_do_not_go_upstream() {
    // A peer accepts 32 requests at once, and those take about three seconds here.
    const FILES: u64 = 40;
    let lan = Lan::new(2);
    let origin = start_origin(&lan);
    let site = start_site(&lan, 2);
    let files: Vec<_> =
        (0..FILES).map(|n| (format!("/Packages/p{n}-1-1.x86_64.rpm"), pseudo_random_bytes(n, 200_000))).collect();
    for (path, body) in &files {
        origin.put(path, Page::new(body.clone()));
        assert!(site[0].get(&origin.url(path)).body == *body);
    }
    site[1].wait_for(|| knows_object_count_of_peer(&site[1], NODE_NAMES[0], FILES));
    lan.limit_host_bandwidth(0, "18mbit");
    let clients: Vec<_> = files.iter().map(|(path, _)| send_request_to_node(&lan, 1, &origin.url(path))).collect();
    for (mut client, (path, body)) in clients.into_iter().zip(&files) {
        assert!(client.read_response(false).unwrap().body == *body);
        assert_eq!(origin.body_bytes_sent(path), body.len(), "{}", site[1].log());
    }
}
