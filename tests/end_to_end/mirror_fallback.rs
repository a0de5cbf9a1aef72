//! Tests that a file is delivered and cached as long as one mirror of its repository works.

use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

use super::repositories::{fetch_metadata, pool_path, publish_deb_repository};

/// Starts a node for a repository with one package, and has it read the repository's metadata.
fn start_node_for_mirrors(mirrors: &[Origin], package: &[u8]) -> Node {
    mirrors.iter().for_each(|mirror| publish_deb_repository(mirror, 1, &[("tool", package)]));
    let urls: Vec<_> = mirrors.iter().map(|mirror| mirror.url("/d")).collect();
    let addresses: Vec<_> = mirrors.iter().map(Origin::address).collect();
    let node = Node::start(&addresses, &format!("[repos.lab]\nupstreams = {urls:?}\n"));
    fetch_metadata(&node, &mirrors[0]);
    node
}

#[test]
fn third_mirror_is_tried_after_wrong_bytes_and_a_missing_file() {
    let (mirrors, body, path) = ([(); 3].map(|()| Origin::start()), pseudo_random_bytes(1, 5000), pool_path("tool"));
    let node = start_node_for_mirrors(&mirrors, &body);
    mirrors[0].put(&path, Page::new(pseudo_random_bytes(2, 5000)));
    mirrors[1].remove(&path);
    let response = node.get(&mirrors[0].url(&path));
    assert!(response.complete && response.body == body);
}

#[test]
fn file_is_cached_after_one_mirror_has_refused_to_resume_it() {
    let (mirrors, body, path) = ([(); 2].map(|()| Origin::start()), pseudo_random_bytes(1, 500_000), pool_path("tool"));
    let (node, url) = (start_node_for_mirrors(&mirrors, &body), mirrors[0].url(&path));
    let cut = Page::new(body.clone()).with_misbehaviour(Misbehaviour::CutAt(200_000, usize::MAX));
    mirrors.iter().for_each(|mirror| mirror.put(&path, cut.clone()));
    assert!(!node.get(&url).complete);
    mirrors[0].put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(500)));
    mirrors[1].put(&path, Page::new(body.clone()));
    assert!(node.get(&url).body == body);
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: only-if-cached"]).status, 200);
}
