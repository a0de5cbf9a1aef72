//! Tests relay chains and the comparison of sources with real nodes, by counting bytes. `simulations/tests/crowds.rs`
//! tests larger crowds, rooms and slow relays in virtual time.

use imirror_tests::netns::Lan;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin};
use imirror_tests::pseudo_random_bytes;

use crate::lan_site::{start_origin, start_site};
use crate::repositories::{fetch_metadata, pool_path, publish_deb_repository};

pub(crate) fn download_on_all_at_once(nodes: &[Node], url: &str, body: &[u8]) {
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(move || assert!(node.get(url).body == body, "{}", node.log()));
        }
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn readers_of_two_holders_relay_the_file_to_each_other() {
    let (lan, body, path) = (Lan::new(5), pseudo_random_bytes(1, 2_000_000), pool_path("large"));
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
