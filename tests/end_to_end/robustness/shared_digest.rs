//! Tests that requests for one digest at unrelated servers share a download, and that one server's failure does not
//! fail the request to the other.

use std::thread;

use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::start_site_for_origins;
use imirror_tests::{pseudo_random_bytes, sha256_hex};

/// Requests a file from a server that has `failure`, and then the same content from a healthy server through the last
/// node.
fn assert_healthy_server_delivers(failure: Misbehaviour, nodes: usize) {
    let failing = Origin::start();
    let healthy = Origin::start();
    let body = pseudo_random_bytes(1, 500_000);
    let site = start_site_for_origins(nodes, &[failing.address(), healthy.address()]);
    let first: &Node = &site[0];
    let second: &Node = &site[nodes - 1];
    let path = format!("/d/dists/stable/main/by-hash/SHA256/{}", sha256_hex(&body));
    failing.put(&path, Page::new(body.clone()).with_misbehaviour(failure));
    healthy.put(&path, Page::new(body.clone()));
    thread::scope(|scope| {
        scope.spawn(|| first.get(&failing.url(&path)));
        first.wait_for(|| !failing.requests(&path).is_empty());
        let response = second.get(&healthy.url(&path));
        failing.release_stalled_responses();
        assert!(response.complete && response.body == body, "{} with {} bytes", response.status, response.body.len());
    });
    assert_eq!(healthy.body_bytes_sent(&path), body.len() - resume_offset(&healthy, &path));
}

/// Returns the offset from which the node first requested `path` from `origin`, or 0 if it requested the whole file.
fn resume_offset(origin: &Origin, path: &str) -> usize {
    let start = |range: &str| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok();
    origin.requests(path).first().and_then(|request| start(request.headers.get("range")?)).unwrap_or(0)
}

#[test]
fn silent_server_does_not_block_the_same_digest_from_another_server() {
    assert_healthy_server_delivers(Misbehaviour::NoResponse, 1);
}

#[test]
fn silent_server_does_not_block_the_same_digest_on_another_node() {
    assert_healthy_server_delivers(Misbehaviour::NoResponse, 2);
}

#[test]
fn stalled_download_is_continued_from_the_second_clients_server() {
    assert_healthy_server_delivers(Misbehaviour::StallAt(200_000), 1);
}

#[test]
fn stalled_download_at_a_peer_is_continued_from_the_second_clients_server() {
    assert_healthy_server_delivers(Misbehaviour::StallAt(200_000), 2);
}
