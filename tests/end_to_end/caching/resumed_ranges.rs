//! Tests clients that read a range of a package while the node has to resume its download.

use imirror_tests::http::Connection;
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{configure_site_node, knows_object_count_of_peer, start_site};

const PACKAGE_BYTES: usize = 600_000;

/// Publishes a package in which every byte is 1, and waits until `nodes` know its checksum.
fn publish_package(origin: &Origin, nodes: &[Node]) {
    publish_package_of_size(origin, nodes, PACKAGE_BYTES);
}

fn publish_package_of_size(origin: &Origin, nodes: &[Node], bytes: usize) {
    publish_deb_repository(origin, 1, &[("big", &vec![1; bytes])]);
    for node in nodes {
        fetch_metadata(node, origin);
        node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    }
}

/// Requests `range` of the package, and reads the response's head and first byte.
fn begin_range(node: &Node, origin: &Origin, range: &str) -> Connection {
    let mut client = Connection::open(&node.address());
    let url = origin.url(&pool_path("big"));
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\nRange: bytes={range}\r\n\r\n", origin.address()));
    assert_eq!((client.read_head().unwrap().0, client.read(1)), (206, vec![1]));
    client
}

#[test]
fn resuming_client_keeps_receiving_from_a_mirror_without_validators() {
    let origin = Origin::start();
    let nodes = [Node::start(&[origin.address()], "")];
    publish_package(&origin, &nodes);
    let page = origin.page(&pool_path("big")).without_validators();
    origin.put(&pool_path("big"), page.clone().with_misbehaviour(Misbehaviour::TrickleFrom(200_000)));
    let mut client = begin_range(&nodes[0], &origin, "100000-");

    origin.put(&pool_path("big"), page.with_misbehaviour(Misbehaviour::StallAt(500_000)));
    assert_eq!(client.read(299_999).len(), 299_999, "the range must not wait for the end of the file");
    origin.release_stalled_responses();
    assert!(client.read(200_000) == [1; 200_000]);
}

#[test]
fn range_through_a_second_node_is_cut_short_if_the_mirror_replaces_the_file() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    publish_package(&origin, &nodes);
    let path = pool_path("big");
    origin.put(&path, origin.page(&path).with_misbehaviour(Misbehaviour::TrickleFrom(200_000)));
    let _first_client = begin_range(&nodes[0], &origin, "0-");
    let mut client = begin_range(&nodes[1], &origin, "100000-299999");

    origin.put(&path, Page::new(vec![2; PACKAGE_BYTES]));
    let rest = client.read(199_999);
    assert!(rest.len() < 199_999 && rest.iter().all(|byte| *byte == 1), "the range mixes two versions");
}

#[test]
fn uncached_range_from_a_peer_is_cut_short_if_it_would_continue_with_a_replaced_file() {
    // The file fits neither into the first node's cache nor into the buffers between the nodes and the client.
    const FILE_BYTES: usize = 64 << 20;
    let origin = Origin::start();
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let mut nodes = [(0, "16MiB"), (1, "1GiB")].map(|(index, cache_size)| {
        let node = configure_site_node(index, &addresses, &[origin.address()], "");
        let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", cache_size);
        node.run();
        node
    });
    publish_package_of_size(&origin, &nodes, FILE_BYTES);
    let path = pool_path("big");
    assert_eq!(nodes[1].get(&origin.url(&path)).status, 200);
    nodes[1].wait_for_objects(3);
    nodes[0].wait_for(|| knows_object_count_of_peer(&nodes[0], "lab2", 3));

    let replacement = Page::new(vec![2; FILE_BYTES]).with_last_modified("Wed, 01 Jan 2025 00:00:00 GMT");
    origin.put(&path, replacement);
    let mut client = begin_range(&nodes[0], &origin, &format!("0-{}", FILE_BYTES - 2));
    nodes[1].kill();
    let rest = client.read(FILE_BYTES - 2);
    assert!(rest.len() < FILE_BYTES - 2 && !rest.contains(&2), "the range mixes two versions");
}
