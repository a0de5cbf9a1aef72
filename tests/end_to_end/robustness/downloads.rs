//! Tests downloads in progress from sources that stall, disconnect, send wrong bytes or change the file.

use std::sync::Arc;

use imirror_tests::http::Connection;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

const RPM_PATH: &str = "/Packages/a-1-1.x86_64.rpm";

fn start_origin_and_node() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    (origin, node)
}

fn send_request(node: &Node, url: &str, headers: &str) -> Connection {
    let mut connection = Connection::open(&node.address());
    let host = url.split('/').nth(2).unwrap();
    connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"));
    connection
}

#[test]
fn slow_or_disconnected_client_does_not_affect_others() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 20_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    // One client stops reading after the headers, and another disconnects halfway.
    let mut slow = send_request(&node, &url, "");
    assert_eq!(slow.read_head().unwrap().0, 200);
    let mut leaving = send_request(&node, &url, "");
    leaving.read_head().unwrap();
    leaving.read(1000);
    drop(leaving);
    assert!(node.get(&url).body == body);
    assert!(slow.read(body.len()) == body);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
}

#[test]
fn late_client_gets_the_downloaded_part_at_once() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 4_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(2_000_000)));
    let url = origin.url(RPM_PATH);
    let mut first = send_request(&node, &url, "");
    first.read_head().unwrap();
    assert_eq!(first.read(2_000_000), body[..2_000_000]);
    // Upstream stalls until the second client has received the bytes downloaded so far.
    let mut second = send_request(&node, &url, "");
    second.read_head().unwrap();
    assert_eq!(second.read(2_000_000), body[..2_000_000]);
    origin.release_stalled_responses();
    assert!(first.read(2_000_000) == body[2_000_000..] && second.read(2_000_000) == body[2_000_000..]);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
}

#[test]
fn file_purged_during_its_download_is_not_stored() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 4_000_000);
    let url = origin.url(RPM_PATH);
    let dir = origin.url("/Packages");
    for arguments in [&["purge", &url][..], &["purge", "--repo", &dir]] {
        origin.stall_responses_again();
        origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(2_000_000)));
        let mut client = send_request(&node, &url, "");
        client.read_head().unwrap();
        client.read(2_000_000);
        assert!(node.command(arguments).status().unwrap().success());
        origin.release_stalled_responses();
        assert!(client.read(2_000_000) == body[2_000_000..], "a current reader can finish");
        node.wait_for(|| node.status()["flights"] == serde_json::json!([]));
        assert_eq!(node.status()["cache"]["objects"], 0, "{arguments:?}");
    }
}

#[test]
fn interrupted_download_resumes_with_a_range_of_the_same_version() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 5_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::CutAt(3_000_000, 1)));
    let response = node.get(&origin.url(RPM_PATH));
    assert!(response.complete && response.body == body);
    let requests = origin.requests(RPM_PATH);
    assert_eq!(requests.len(), 2);
    assert!(
        requests[1].headers["range"].starts_with("bytes=") && requests[1].headers.contains_key("if-range"),
        "{requests:?}"
    );
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
}

#[test]
fn interrupted_download_without_etag_or_date_still_reaches_the_client_whole() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(
        RPM_PATH,
        Page::new(body.clone()).without_validators().with_misbehaviour(Misbehaviour::CutAt(1_000_000, 1)),
    );
    let response = node.get(&origin.url(RPM_PATH));
    assert!(response.complete && response.body == body);
}

#[test]
fn closed_connection_is_not_taken_for_the_end_of_the_file() {
    let (origin, node) = start_origin_and_node();
    let whole = Page::new(pseudo_random_bytes(1, 500_000));
    let half = Page { body: Arc::new(whole.body[..200_000].to_vec()), ..whole.clone() };
    for path in [RPM_PATH, "/dists/stable/InRelease", "/extra/os/x86_64/extra.db"] {
        let url = origin.url(path);
        origin.put(path, half.clone().with_misbehaviour(Misbehaviour::NoLength));
        // The truncated response looks complete to the client, as it would without a node.
        assert_eq!(node.get(&url).body.len(), 200_000);
        assert!(node.cached_object_paths().is_empty(), "{path} may be truncated and must not be cached");
        origin.put(path, whole.clone());
        assert!((0..2).all(|_| node.get(&url).body == *whole.body), "{path}");
        node.command(&["purge", &url]).status().unwrap();
        // A final chunk proves that the body is complete.
        origin.put(path, whole.clone().with_misbehaviour(Misbehaviour::Chunked));
        assert!((0..2).all(|_| node.get(&url).body == *whole.body), "{path}");
        assert_eq!(node.cached_object_paths().len(), 1);
        node.command(&["purge", &url]).status().unwrap();
        // If the purged file is still being synced to disk, it is deleted only after that sync.
        node.wait_for(|| node.cached_object_paths().is_empty());
    }
    // This file name contains the file's digest, so the node can detect truncation even without a `Content-Length`.
    let path = format!("/repodata/{}-primary.xml.gz", imirror_tests::sha256_hex(&whole.body));
    for (page, complete, objects) in [(&half, false, 0), (&whole, true, 1)] {
        origin.put(&path, page.clone().with_misbehaviour(Misbehaviour::NoLength));
        assert_eq!((node.get(&origin.url(&path)).complete, node.cached_object_paths().len()), (complete, objects));
    }
}

#[test]
fn client_never_gets_a_range_that_it_did_not_request() {
    // With `other = "rfc9111"`, downloads of other content are resumed too.
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "[freshness]\nother = \"rfc9111\"\n");
    let long = Page::new(pseudo_random_bytes(1, 3_000_000)).with_header("Cache-Control: max-age=600");
    let short = Page { body: Arc::new(long.body[..1_000_000].to_vec()), ..long.clone() };
    let short_with = |misbehaviour| short.clone().with_misbehaviour(misbehaviour);
    for path in [RPM_PATH, "/anything.bin"] {
        let url = origin.url(path);
        // Leave a partial download of a long file, and then replace the file upstream with a shorter one.
        for page in [short.clone(), short_with(Misbehaviour::AlwaysNotModified)] {
            origin.put(path, long.clone().with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
            let mut client = send_request(&node, &url, "");
            client.read_head().unwrap();
            assert_eq!(client.read(1_000_000), *short.body);
            drop(client);
            node.stop();
            origin.put(path, page.clone());
            node.run();
            let request_count = origin.requests(path).len();
            let response = node.get(&url);
            let requests = &origin.requests(path)[request_count..];
            assert!(
                requests[0].headers.contains_key("range") && !requests[1].headers.contains_key("range"),
                "{requests:?}"
            );
            match page.misbehaviour {
                Misbehaviour::None => {
                    assert!(response.status == 200 && response.body == *short.body, "{path}: {}", response.status)
                }
                _ => assert_eq!(response.status, 502, "the server responds with 304 to every request"),
            }
            node.command(&["purge", &url]).status().unwrap();
        }
    }
    // A body shorter than its `Content-Length` fails through the node too, but the failure is not cached.
    let url = origin.url("/promised_1.deb");
    origin.put("/promised_1.deb", short_with(Misbehaviour::TooShort));
    assert!(!node.get(&url).complete);
    origin.put("/promised_1.deb", short.clone());
    assert_eq!(node.get(&url).body, *short.body);
    origin.release_stalled_responses();
}

#[test]
fn resumed_download_never_combines_two_versions_of_a_file() {
    let (origin, node) = start_origin_and_node();
    let old = pseudo_random_bytes(1, 3_000_000);
    let new = pseudo_random_bytes(2, 3_000_000);
    origin.put(RPM_PATH, Page::new(old.clone()).with_misbehaviour(Misbehaviour::CutAt(1_000_000, 1)));
    let url = origin.url(RPM_PATH);
    let mut client = send_request(&node, &url, "");
    client.read_head().unwrap();
    let mut received = client.read(500_000);
    origin.put(RPM_PATH, Page::new(new.clone()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT"));
    received.extend(client.read(3_000_000));
    assert!(received == old[..received.len()] || received == old, "the body mixes two versions");
    let next = node.get(&url);
    assert!(next.complete && (next.body == new || next.body == old));
    assert!(node.get(&url).body == new);
}

#[test]
fn interrupted_download_continues_from_another_mirror() {
    let first = Origin::start();
    let second = Origin::start();
    let config =
        format!("[repos.lab]\nupstreams = [\"http://{}/one\", \"http://{}/two\"]\n", first.address(), second.address());
    let node = Node::start(&[first.address(), second.address()], &config);
    let body = pseudo_random_bytes(1, 4_000_000);
    first.put("/one/a.rpm", Page::new(body.clone()).with_misbehaviour(Misbehaviour::CutAt(1_500_000, 100)));
    second.put("/two/a.rpm", Page::new(body.clone()));
    let response = imirror_tests::http::request(&node.address(), "GET", "/lab/a.rpm", &node.address(), &[]);
    assert!(response.complete && response.body == body, "{} bytes", response.body.len());
    assert!(second.body_bytes_sent("a.rpm") < 3_000_000);
    // The same file is also served under the second mirror's URL, because both URLs refer to one cached object.
    assert!(node.get(&second.url("/two/a.rpm")).body == body);
    second.put("/two/b.rpm", Page::new(body.clone()));
    let response = imirror_tests::http::request(&node.address(), "GET", "/lab/b.rpm", &node.address(), &[]);
    assert_eq!(response.status, 200, "a 404 from one mirror leads to the next");
}

#[test]
fn stalled_download_continues_from_a_mirror_with_another_etag() {
    let first = Origin::start();
    let second = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", first.url("/d"), second.url("/d"));
    let node = Node::start(&[first.address(), second.address()], &config);
    let body = pseudo_random_bytes(1, 300_000);
    let path = format!("/d/repodata/{}-primary.xml.gz", imirror_tests::sha256_hex(&body));
    first.put(&path, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(150_000)));
    second.put(&path, Page { etag: Some("\"second\"".into()), ..Page::new(body.clone()) });
    let response = node.get(&first.url(&path));
    assert!(response.complete && response.body == body, "{} bytes", response.body.len());
    let requests = second.requests(&path);
    assert!(requests.iter().all(|request| !request.headers.contains_key("if-range")), "{requests:?}");
    first.release_stalled_responses();
}

#[test]
fn digest_mismatch_never_yields_a_complete_response() {
    let (origin, node) = start_origin_and_node();
    let correct = pseudo_random_bytes(1, 300_000);
    let path = format!("/repodata/{}-primary.xml.gz", imirror_tests::sha256_hex(&correct));
    let mut wrong = correct.clone();
    wrong[150_000] ^= 1;
    origin.put(&path, Page::new(wrong));
    let response = node.get(&origin.url(&path));
    assert!(!response.complete, "status {}, {} bytes", response.status, response.body.len());
    assert!(node.cached_object_paths().is_empty());
    origin.put(&path, Page::new(correct.clone()));
    assert!(node.get(&origin.url(&path)).body == correct);
}

#[test]
fn digest_mismatch_after_retries_is_blamed_on_the_mirror() {
    let (origin, node) = start_origin_and_node();
    let path = format!("/repodata/{}-primary.xml.gz", imirror_tests::sha256_hex(b"other content"));
    // After the second interruption, the node moves on to the next mirror, which is the same mirror again.
    origin.put(&path, Page::new(pseudo_random_bytes(1, 300_000)).with_misbehaviour(Misbehaviour::CutAt(150_000, 2)));
    assert!(!node.get(&origin.url(&path)).complete);
    node.wait_for(|| node.log().contains("a host sent wrong bytes"));
}

#[test]
fn shutdown_during_downloads_is_clean() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "connections_per_host = 20\n");
    let mut clients = Vec::new();
    for i in 0..20 {
        let path = format!("/Packages/p{i}-1-1.x86_64.rpm");
        origin.put(
            &path,
            Page::new(pseudo_random_bytes(i, 2_000_000)).with_misbehaviour(Misbehaviour::StallAt(1_000_000)),
        );
        let mut client = send_request(&node, &origin.url(&path), "");
        client.read_head().unwrap();
        assert_eq!(client.read(1_000_000).len(), 1_000_000);
        clients.push(client);
    }
    drop(clients);
    node.stop();
    assert!(!node.log().contains("panicked"), "{}", node.log());
    origin.release_stalled_responses();
}

#[test]
fn a_partial_download_survives_a_kill_and_is_resumed() {
    let (origin, mut node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 40_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(30_000_000)));
    let url = origin.url(RPM_PATH);
    let mut client = send_request(&node, &url, "");
    client.read_head().unwrap();
    assert!(client.read(30_000_000) == body[..30_000_000]);
    drop(client);
    node.stop();
    origin.put(RPM_PATH, Page::new(body.clone()));
    node.run();
    let before = origin.requests(RPM_PATH).len();
    assert!(node.get(&url).body == body);
    let resumed = &origin.requests(RPM_PATH)[before..];
    assert!(resumed[0].headers.contains_key("range"), "{resumed:?}");
    origin.release_stalled_responses();
}

#[test]
fn partial_download_damaged_on_disk_is_never_served() {
    let (origin, mut node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(2_000_000)));
    let url = origin.url(RPM_PATH);
    let mut client = send_request(&node, &url, "");
    client.read_head().unwrap();
    assert!(client.read(2_000_000) == body[..2_000_000]);
    drop(client);
    node.stop();
    let partial = std::fs::read_dir(node.dir().join("cache/partial")).unwrap().map(|file| file.unwrap().path());
    let partial = partial.into_iter().find(|path| path.extension().is_none()).unwrap();
    imirror_tests::node::flip_byte(&partial, 1_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    node.run();
    assert!((0..2).all(|_| node.get(&url).body == body));
    origin.release_stalled_responses();
}
