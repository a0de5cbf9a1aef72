//! Tests that the node's memory use does not grow with the amount of data served.

use imirror_tests::http::Connection;
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::wait::poll_until;

/// The limit on the anonymous memory of a node with one client, regardless of what it downloads.
const ANONYMOUS_MEMORY_MAX_MIB: u64 = 48;

/// The size of the block that is repeated to form a large test file. It is deliberately not a multiple of any block
/// size that the node uses.
const CHUNK_BYTES: usize = 1_000_003;

#[test]
fn memory_does_not_grow_with_the_size_of_an_object() {
    const CHUNK_COUNT: usize = 500;
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let chunk = pseudo_random_bytes(1, CHUNK_BYTES);
    origin.put("/image_1.deb", Page::new(chunk.clone()).with_repeated_body(CHUNK_COUNT));

    // The client reads nothing until the node has downloaded the whole file.
    let mut client = send_request(&node, &origin.url("/image_1.deb"));
    let is_downloaded = poll_until(std::time::Duration::from_secs(60), || {
        assert_memory_bounded(&node);
        origin.body_bytes_sent("/image_1.deb") >= CHUNK_COUNT * CHUNK_BYTES
    });
    assert!(is_downloaded, "the download must not wait for the client");
    let read = |node: &Node, client: &mut Connection| {
        for i in 0..CHUNK_COUNT {
            assert!(client.read(CHUNK_BYTES) == chunk, "piece {i}");
            assert_memory_bounded(node);
        }
        assert!(client.read(1).is_empty(), "the body has ended");
    };
    read(&node, &mut client);
    // Test a hit on a newly cached object, and then a hit that needs verification after a restart.
    read(&node, &mut send_request(&node, &origin.url("/image_1.deb")));
    node.stop();
    node.run();
    read(&node, &mut send_request(&node, &origin.url("/image_1.deb")));
    assert_eq!(origin.body_bytes_sent("/image_1.deb"), CHUNK_COUNT * CHUNK_BYTES);
}

#[test]
fn memory_does_not_grow_with_the_number_of_objects() {
    const OBJECT_COUNT: usize = 300;
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    // These objects are too large for the memory cache.
    let mut body = pseudo_random_bytes(1, 300_000);
    let mut client = Connection::open(&node.address());
    for i in 0..OBJECT_COUNT {
        let path = format!("/p{i}_1.deb");
        body[..size_of::<usize>()].copy_from_slice(&i.to_le_bytes());
        origin.put(&path, Page::new(body.clone()));
        client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&path), origin.address()));
        assert!(client.read_response(false).unwrap().body == body, "{path}");
        origin.remove(&path);
        // On a stalled disk, each unfinished commit would occupy a thread and its memory.
        if i % 10 == 0 {
            node.wait_for(|| node.cached_object_paths().len() > i);
        }
        assert_memory_bounded(&node);
    }
}

fn send_request(node: &Node, url: &str) -> Connection {
    let host = url.split('/').nth(2).unwrap();
    let mut client = Connection::open(&node.address());
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"));
    assert_eq!(client.read_head().unwrap().0, 200);
    client
}

fn assert_memory_bounded(node: &Node) {
    let anonymous = node.memory_mib("RssAnon");
    assert!(anonymous < ANONYMOUS_MEMORY_MAX_MIB, "{anonymous} MiB");
}
