//! Tests `imirror client relay`, through which the hooks reach a node.

use std::process::Command;

use imirror_tests::binary::imirror_binary;
use imirror_tests::http::{Connection, Response, request};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::relay::{RecordingRelay, RunningRelay};
use imirror_tests::site::start_site;
use imirror_tests::wait::wait_until;

const PACKAGE_PATH: &str = "/pool/main/s/secret/secret_1_all.deb";

fn get_package(relay: &RunningRelay, origin: &Origin, headers: &[&str]) -> Response {
    request(&relay.address, "GET", &format!("/{}{PACKAGE_PATH}", origin.address()), &relay.address, headers)
}

fn send_package_request(relay: &RunningRelay, origin: &Origin) -> Connection {
    let mut connection = Connection::open(&relay.address);
    connection.send(&format!("GET /{}{PACKAGE_PATH} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address(), relay.address));
    connection
}

fn read_in_subdirectories(directory: &str, name: &str) -> impl Iterator<Item = String> {
    let subdirectories = std::fs::read_dir(directory).unwrap().flatten();
    subdirectories.filter_map(move |entry| std::fs::read_to_string(entry.path().join(name)).ok())
}

fn origin_with_package(misbehaviour: Misbehaviour) -> (Origin, Vec<u8>) {
    let origin = Origin::start();
    let bytes = pseudo_random_bytes(1, 3_000_001);
    origin.put(PACKAGE_PATH, Page::new(bytes.clone()).with_misbehaviour(misbehaviour));
    (origin, bytes)
}

#[test]
fn relay_delivers_a_miss_a_hit_and_a_range_through_a_forwarded_port_without_showing_the_name() {
    let (origin, bytes) = origin_with_package(Misbehaviour::None);
    let node = Node::start(&[origin.address()], "");
    let link = RecordingRelay::start(node.address().parse().unwrap());
    let relay = RunningRelay::start(&[link.address().to_string()]);
    assert!(get_package(&relay, &origin, &[]).body == bytes);
    node.wait_for_objects(1);
    assert!(get_package(&relay, &origin, &[]).body == bytes);
    assert!(get_package(&relay, &origin, &["Range: bytes=70001-2000000"]).body == bytes[70_001..=2_000_000]);
    assert_eq!(origin.body_bytes_sent(PACKAGE_PATH), bytes.len());
    assert!(link.has_seen_only_tls() && !link.sent_text().concat().contains("secret"));
}

#[test]
fn relay_ends_with_its_owner() {
    let node = Node::start(&[], "");
    let mut relay = RunningRelay::start(&[node.address()]);
    // Another test's relay can take the port, so only the list of processes shows the end.
    let arguments = format!("relay\0--owner\0{}\0", relay.owner.id());
    let is_running = || read_in_subdirectories("/proc", "cmdline").any(|line| line.contains(&arguments));
    assert!(is_running());
    relay.owner.wait().unwrap();
    wait_until(|| !is_running());
}

#[test]
fn relay_resets_the_connections_of_a_frozen_node_and_continues_with_the_next_node() {
    let (origin, bytes) = origin_with_package(Misbehaviour::None);
    let site = start_site(2, &origin);
    assert_eq!(site[1].get(&origin.url(PACKAGE_PATH)).status, 200);
    site[1].wait_for_objects(1);
    let relay = RunningRelay::start(&[site[0].address(), site[1].address()]);
    let mut connection = Connection::open(&relay.address);
    let probe = "GET /-/proxy.pac HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
    connection.send(probe);
    assert_eq!(connection.read_response(false).unwrap().status, 200);

    site[0].signal("-STOP");
    // Each thread stops only when it next runs.
    let threads = format!("/proc/{}/task", site[0].pid());
    wait_until(|| read_in_subdirectories(&threads, "stat").all(|line| line.contains(") T ")));
    connection.send(probe);
    assert!(connection.read_head().is_none());
    assert!(get_package(&relay, &origin, &[]).body == bytes);
}

#[test]
fn relay_finds_its_node_again_after_an_outage() {
    let mut node = Node::start(&[], "");
    let relay = RunningRelay::start(&[node.address()]);
    let responds = || {
        Command::new(imirror_binary())
            .args(["client", "probe", &relay.address, "/-/proxy.pac"])
            .status()
            .unwrap()
            .success()
    };
    node.stop();
    assert!(!responds());
    node.run();
    wait_until(responds);
}

#[test]
fn relay_waits_for_a_node_whose_mirror_is_silent() {
    let (origin, bytes) = origin_with_package(Misbehaviour::NoResponse);
    let node = Node::start(&[origin.address()], "");
    let link = RecordingRelay::start(node.address().parse().unwrap());
    let relay = RunningRelay::start(&[link.address().to_string()]);
    let mut connection = send_package_request(&relay, &origin);
    wait_until(|| !origin.requests(PACKAGE_PATH).is_empty());
    // Four tests of the node take longer than it takes to give up a dead one.
    let connections = link.sent_text().len();
    wait_until(|| link.sent_text().len() >= connections + 4);
    origin.release_stalled_responses();
    assert!(connection.read_response(false).unwrap().body == bytes);
}
