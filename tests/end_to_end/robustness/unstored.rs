//! Tests that content that a node does not cache gets the same revalidation and digest checks as cached content.

use imirror_tests::http::Response;
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_arch_repository, publish_deb_repository,
};
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{configure_site_node, live_node_count, start_site_for_origins};

/// Starts a site of two nodes. The cache of the second is a small file system of its own.
fn site_with_small_disk(origin: &Origin) -> (Node, Node) {
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let [mut peer, small] = [0, 1].map(|index| configure_site_node(index, &addresses, &[origin.address()], ""));
    let namespace = Namespace::new();
    namespace.mount_tmpfs(&small.dir().join("cache"), "size=32m");
    let mut small = small.in_mount_namespace(namespace);
    peer.run();
    small.run();
    [&peer, &small].into_iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    (peer, small)
}

fn fill_disk(node: &Node) {
    node.namespace().shell("dd if=/dev/zero bs=4k of=\"$1\"/filler 2>/dev/null || :", &node.dir().join("cache"));
}

#[track_caller]
fn assert_body(response: &Response, body: &[u8]) {
    let summary = (response.status, response.complete, response.body.len(), response.header("cache-status"));
    assert!(response.status == 200 && response.complete && response.body == body, "{summary:?}");
}

fn with_flipped_bit(body: &[u8]) -> Vec<u8> {
    let mut damaged = body.to_vec();
    damaged[body.len() / 2] ^= 1;
    damaged
}

#[test]
fn third_node_revalidates_and_streams_a_file_that_two_peers_have() {
    let origin = Origin::start();
    let site = start_site_for_origins(3, &[origin.address()]);
    for size in [10_000, 1_000_000] {
        let path = format!("/pool/{size}/tool_amd64.deb");
        let body = pseudo_random_bytes(1, size);
        origin.put(&path, Page::new(body.clone()));
        for node in &site {
            assert_body(&node.get(&origin.url(&path)), &body);
            assert_body(&node.get_with_headers(&origin.url(&path), &["Cache-Control: no-cache"]), &body);
        }
        assert_eq!(origin.body_bytes_sent(&path), size, "upstream only revalidates the peers' copy");
    }
}

#[test]
fn outdated_peer_copy_is_replaced_with_upstreams_version() {
    let origin = Origin::start();
    let site = start_site_for_origins(2, &[origin.address()]);
    let path = "/pool/tool_amd64.deb";
    let new = pseudo_random_bytes(2, 300_000);
    origin.put(path, Page::new(pseudo_random_bytes(1, 300_000)));
    assert_eq!(site[0].get(&origin.url(path)).status, 200);
    origin.put(path, Page::new(new.clone()));
    for _ in 0..2 {
        assert_body(&site[1].get(&origin.url(path)), &new);
    }
    assert_eq!(origin.body_bytes_sent(path), 600_000, "the new version is stored");
}

#[test]
fn package_damaged_in_transit_is_not_served_after_the_mirror_recovers() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    publish_deb_repository(&origin, 1, &[("hello", &body)]);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    let url = origin.url(&pool_path("hello"));
    let intact = origin.page(&pool_path("hello"));
    origin.put(&pool_path("hello"), Page { body: with_flipped_bit(&body).into(), ..intact.clone() });
    for _ in 0..3 {
        node.get(&url);
    }
    origin.put(&pool_path("hello"), intact);
    assert_body(&node.get(&url), &body);
}

#[test]
fn package_that_contradicts_its_checksum_is_passed_through_only_from_the_clients_mirror() {
    let own = Origin::start();
    let other = Origin::start();
    let listed = pseudo_random_bytes(1, 20_000);
    let rebuilt = pseudo_random_bytes(2, 20_000);
    let node = Node::start(&[own.address(), other.address()], "");
    for (origin, body) in [(&own, rebuilt.clone()), (&other, with_flipped_bit(&listed))] {
        publish_deb_repository(origin, 1, &[("hello", &listed)]);
        fetch_metadata(&node, origin);
        origin.put(&pool_path("hello"), Page::new(body));
    }
    let responses: Vec<_> = (0..4).map(|_| node.get(&own.url(&pool_path("hello")))).collect();
    assert!(!other.requests(&pool_path("hello")).is_empty(), "the node looks for the listed package at both mirrors");
    let mut delivered = responses.iter().filter(|response| response.status == 200 && response.complete).peekable();
    assert!(delivered.peek().is_some(), "the client gets what its mirror serves");
    delivered.for_each(|response| assert_body(response, &rebuilt));
}

#[test]
fn older_build_is_not_served_stale_to_a_client_whose_index_lists_another() {
    let origin = Origin::start();
    let old = pseudo_random_bytes(1, 100_000);
    let node = Node::start(&[origin.address()], "");
    let url = origin.url(&pool_path("hello"));
    publish_deb_repository(&origin, 1, &[("hello", &old)]);
    fetch_metadata(&node, &origin);
    assert_body(&node.get(&url), &old);
    publish_deb_repository(&origin, 2, &[("hello", &pseudo_random_bytes(2, 100_000))]);
    fetch_metadata(&node, &origin);
    origin.put(&pool_path("hello"), Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(503)));
    assert_eq!(node.get(&url).status, 503);
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_serves_new_metadata_and_the_rebuilt_package() {
    let origin = Origin::start();
    let old = pseudo_random_bytes(1, 300_000);
    let new = pseudo_random_bytes(2, 300_000);
    let (peer, full) = site_with_small_disk(&origin);
    let url = origin.url(&pool_path("hello"));
    publish_deb_repository(&origin, 1, &[("hello", &old)]);
    [&peer, &full].into_iter().for_each(|node| fetch_metadata(node, &origin));
    assert_body(&peer.get(&url), &old);
    fill_disk(&full);
    publish_deb_repository(&origin, 2, &[("hello", &new)]);
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        assert_body(&full.get(&origin.url(path)), &origin.page(path).body);
    }
    assert_body(&full.get(&url), &new);
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_serves_a_package_that_it_has_under_another_name() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    let (_peer, full) = site_with_small_disk(&origin);
    publish_deb_repository(&origin, 1, &[("hello", &body), ("twin", &body)]);
    fetch_metadata(&full, &origin);
    assert_body(&full.get(&origin.url(&pool_path("hello"))), &body);
    full.wait_for(|| {
        full.get(&origin.url(&pool_path("hello"))).header("cache-status").is_some_and(|it| it.contains("hit"))
    });
    fill_disk(&full);
    assert_body(&full.get(&origin.url(&pool_path("twin"))), &body);
    assert!(origin.requests(&pool_path("twin")).is_empty());
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_resumes_an_interrupted_package_and_rejects_a_damaged_one() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 3_000_000);
    let (_peer, full) = site_with_small_disk(&origin);
    publish_deb_repository(&origin, 1, &[("cut", &body), ("damaged", &pseudo_random_bytes(2, 3_000_000))]);
    fetch_metadata(&full, &origin);
    fill_disk(&full);
    origin.put(
        &pool_path("cut"),
        Page::new(body.clone()).without_validators().with_misbehaviour(Misbehaviour::CutAt(1_000_000, 1)),
    );
    assert_body(&full.get(&origin.url(&pool_path("cut"))), &body);
    origin.put(&pool_path("damaged"), Page::new(with_flipped_bit(&pseudo_random_bytes(2, 3_000_000))));
    let damaged = full.get(&origin.url(&pool_path("damaged")));
    assert!(!damaged.complete && damaged.body.len() < 3_000_000, "{}", damaged.body.len());
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_serves_new_metadata_after_the_old_release_file_is_purged() {
    let origin = Origin::start();
    let (_peer, full) = site_with_small_disk(&origin);
    publish_deb_repository(&origin, 1, &[("hello", &pseudo_random_bytes(1, 1000))]);
    fetch_metadata(&full, &origin);
    assert!(full.command(&["purge", &origin.url(RELEASE_PATH)]).output().unwrap().status.success());
    fill_disk(&full);
    publish_deb_repository(
        &origin,
        2,
        &[("hello", &pseudo_random_bytes(1, 1000)), ("other", &pseudo_random_bytes(2, 1000))],
    );
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        assert_body(&full.get(&origin.url(path)), &origin.page(path).body);
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn peers_unconfirmed_metadata_is_stale_on_a_node_with_a_full_disk() {
    let origin = Origin::start();
    let (peer, full) = site_with_small_disk(&origin);
    let path = "/core/core.db";
    publish_arch_repository(&origin, 1, b"build");
    let database = origin.page(path);
    fill_disk(&full);
    assert_body(&peer.get(&origin.url(path)), &database.body);
    origin.put(path, database.clone().with_misbehaviour(Misbehaviour::Status(500)));

    let kept = format!("/-/kept/1/{}/-file-{path}", origin.address());
    full.wait_for(|| full.get(&kept).body == *database.body);
    assert_eq!(full.get(&origin.url(path)).status, 502);
    assert_eq!(full.get(&format!("/-/live/{}{path}", origin.address())).status, 302);
}
