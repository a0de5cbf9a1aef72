//! Tests relay chains and the comparison of sources with real nodes, by counting bytes. `simulations/tests/crowds.rs`
//! tests larger crowds, rooms and slow relays in virtual time.

use imirror_tests::http::Connection;
use imirror_tests::lan_site::{start_origin, start_site};
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

use super::fixtures::download_on_all_at_once;

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn readers_of_two_holders_relay_the_file_to_each_other() {
    let lan = Lan::new(5);
    let body = pseudo_random_bytes(1, 2_000_000);
    let path = pool_path("large");
    let origin = start_origin(&lan);
    publish_deb_repository(&origin, 3, &[("large", &body)]);
    let site = start_site(&lan, 5);
    site.iter().for_each(|node| fetch_metadata(node, &origin));
    download_on_all_at_once(&site[..2], &origin.url(&path), &body);
    // Upstream would win the comparison with the slow holders.
    origin.put(&path, origin.page(&path).with_misbehaviour(Misbehaviour::Status(404)));
    (0..2).for_each(|holder| lan.limit_host_bandwidth(holder, "8mbit"));
    let sent_by_holders = || lan.bytes_sent_by(0) + lan.bytes_sent_by(1);
    let before = sent_by_holders();
    download_on_all_at_once(&site[2..], &origin.url(&path), &body);
    let copies = (sent_by_holders() - before) as f64 / body.len() as f64;
    assert!(copies < 2.0, "the holders have sent {copies} copies to three readers");
}

#[test]
fn slow_mirror_is_left_and_not_used_for_the_next_file() {
    let [slow, fast] = [Origin::start(), Origin::start()];
    let [first, next] = [1, 2].map(|seed| pseudo_random_bytes(seed, 1_000_000));
    for origin in [&slow, &fast] {
        publish_deb_repository(origin, 3, &[("first", &first), ("next", &next)]);
    }
    let path = pool_path("first");
    slow.put(&path, slow.page(&path).with_misbehaviour(Misbehaviour::StallAt(1000)));
    let repository = format!("[repos.debian]\nupstreams = [{:?}, {:?}]\n", slow.url("/d"), fast.url("/d"));
    let node = Node::start(&[slow.address(), fast.address()], &repository);
    fetch_metadata(&node, &slow);
    assert!(node.get(&slow.url(&path)).body == first && node.get(&slow.url(&pool_path("next"))).body == next);
    assert_eq!((slow.body_bytes_sent(&path), slow.body_bytes_sent(&pool_path("next"))), (1000, 0));
    assert!(fast.body_bytes_sent(&path) < first.len() * 105 / 100);
}

/// A node with two mirrors of one package, and a client whose download from the first mirror trickles.
struct SlowSharedDownload {
    node: Node,
    slow: Origin,
    fast: Origin,
    first_client: Connection,
}

impl SlowSharedDownload {
    fn start(body: &[u8], body_of_fast_mirror: &[u8]) -> Self {
        let [slow, fast] = [Origin::start(), Origin::start()];
        let path = pool_path("large");
        let node = Node::start(&[slow.address(), fast.address()], "");
        for origin in [&slow, &fast] {
            publish_deb_repository(origin, 3, &[("large", body)]);
            fetch_metadata(&node, origin);
        }
        slow.put(&path, slow.page(&path).with_misbehaviour(Misbehaviour::TrickleFrom(1000)));
        fast.put(&path, Page::new(body_of_fast_mirror.to_vec()));
        let first_client = request_package(&node, &slow);
        node.wait_for(|| !slow.requests(&path).is_empty());
        Self { node, slow, fast, first_client }
    }
}

fn request_package(node: &Node, mirror: &Origin) -> Connection {
    let mut client = Connection::open(&node.address());
    let url = mirror.url(&pool_path("large"));
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", mirror.address()));
    client
}

#[test]
fn clients_of_a_fast_mirror_leave_another_clients_slow_download() {
    let body = pseudo_random_bytes(1, 1_000_000);
    let SlowSharedDownload { node, slow, fast, mut first_client } = SlowSharedDownload::start(&body, &body);
    let others: Vec<_> = (0..3).map(|_| request_package(&node, &fast)).collect();
    for mut client in others {
        assert!(client.read_response(false).unwrap().body == body);
    }
    assert!(fast.body_bytes_sent(&pool_path("large")) < 4 * body.len(), "{}", node.log());
    slow.release_stalled_responses();
    assert!(first_client.read_response(false).unwrap().body == body);
}

#[test]
fn fast_mirror_with_wrong_content_does_not_reach_the_clients_of_other_mirrors() {
    let body = pseudo_random_bytes(1, 1_000_000);
    let SlowSharedDownload { node, slow, fast, mut first_client } =
        SlowSharedDownload::start(&body, &pseudo_random_bytes(2, body.len()));
    assert!(!request_package(&node, &fast).read_response(false).unwrap().complete, "{}", node.log());
    slow.release_stalled_responses();
    assert!(first_client.read_response(false).unwrap().body == body);
}

#[test]
fn client_that_leaves_a_download_is_not_completed_with_its_wrong_start() {
    let body = pseudo_random_bytes(1, 1_000_000);
    let SlowSharedDownload { node, slow, fast, first_client: _first } = SlowSharedDownload::start(&body, &body);
    let path = pool_path("large");
    node.wait_for(|| slow.body_bytes_sent(&path) > 2000);
    let forged = Page::new(pseudo_random_bytes(2, body.len())).with_misbehaviour(Misbehaviour::StallAt(200_000));
    slow.put(&path, forged);
    node.wait_for(|| slow.body_bytes_sent(&path) > 150_000);

    assert!(!request_package(&node, &fast).read_response(false).unwrap().complete);
    assert!(node.log().contains("a client leaves a silent or slow download"), "{}", node.log());
}
