//! Tests that the node starts a client's pipelined requests before their turn (read-ahead). The origin withholds its
//! responses until the test releases them, so the requests that the origin has received by then are concurrent.

use std::ops::Range;

use imirror_tests::http::Connection;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site;

/// The number of pipelined requests that the node starts at once on a new connection: the current request and the nine
/// after it.
const INITIAL_READ_AHEAD_WINDOW: usize = 10;

/// Allows so many connections that every request that is started early reaches the origin at once.
const MANY_CONNECTIONS: &str = "connections_per_host = 64\n";

fn start_origin_and_node() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], MANY_CONNECTIONS);
    (origin, node)
}

fn package_path(number: usize) -> String {
    format!("/pool/p{number}_1.0-1_all.deb")
}

fn package_body(number: usize) -> Vec<u8> {
    [b"!<arch>\n".to_vec(), pseudo_random_bytes(number as u64, 3000 + number)].concat()
}

fn publish_packages(origin: &Origin, numbers: Range<usize>, misbehaviour: &Misbehaviour) {
    for number in numbers {
        origin.put(
            &package_path(number),
            Page::new(package_body(number))
                .with_header("Cache-Control: max-age=3600")
                .with_misbehaviour(misbehaviour.clone()),
        );
    }
}

/// Returns a pipeline of proxy requests, one for each package number.
fn pipelined_get_requests(origin: &Origin, numbers: Range<usize>) -> String {
    let get =
        |number| format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&package_path(number)), origin.address());
    numbers.map(get).collect()
}

fn send(address: &str, requests: &str) -> Connection {
    let mut connection = Connection::open(address);
    connection.send(requests);
    connection
}

fn origin_request_count(origin: &Origin, numbers: Range<usize>) -> usize {
    numbers.map(|number| origin.requests(&package_path(number)).len()).sum()
}

fn assert_package_responses(connection: &mut Connection, numbers: Range<usize>) {
    for number in numbers {
        let response = connection.read_response(false).unwrap();
        assert!(
            response.status == 200 && response.body == package_body(number),
            "package {number}: {}",
            response.status
        );
    }
}

/// Checks that the first requests of a pipeline of 12 reach the origin together, and that each is sent only once.
fn assert_requests_start_early(origin: &Origin, node: &Node, connection: &mut Connection) {
    node.wait_for(|| origin_request_count(origin, 0..INITIAL_READ_AHEAD_WINDOW) == INITIAL_READ_AHEAD_WINDOW);
    origin.release_stalled_responses();
    assert_package_responses(connection, 0..12);
    assert_eq!(origin_request_count(origin, 0..12), 12);
}

/// Waits until the access log has at least `lines` entries for packages, and returns those entries.
fn wait_for_package_log_lines(node: &Node, lines: usize) -> String {
    let read = || -> String {
        let log = std::fs::read_to_string(node.dir().join("state/access.log")).unwrap_or_default();
        log.split_inclusive('\n').filter(|line| line.contains("/pool/")).collect()
    };
    node.wait_for(|| read().lines().count() >= lines);
    read()
}

#[test]
fn pipelined_package_requests_are_fetched_concurrently_and_logged_as_misses() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..12, &Misbehaviour::NoResponse);
    assert_requests_start_early(&origin, &node, &mut send(&node.address(), &pipelined_get_requests(&origin, 0..12)));
    let log = wait_for_package_log_lines(&node, 12);
    assert_eq!(log.lines().count(), 12, "{log}");
    for (number, line) in log.lines().enumerate() {
        assert!(line.contains("TCP_MISS/200") && line.contains(&package_path(number)), "{log}");
    }
}

#[test]
fn pipelined_mirror_requests_split_across_packets_are_started_early() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..12, &Misbehaviour::NoResponse);
    let get = |number| {
        format!("GET /{}{} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address(), package_path(number), node.address())
    };
    let requests: String = (0..12).map(get).collect();
    let (first, rest) = requests.split_at(get(0).len() + 10);
    let mut connection = send(&node.address(), first);
    node.wait_for(|| origin_request_count(&origin, 0..1) == 1);
    connection.send(rest);
    assert_requests_start_early(&origin, &node, &mut connection);
}

#[test]
fn pipelined_package_requests_are_started_early_in_front_of_a_central_proxy() {
    let origin = Origin::start();
    let central = Origin::start();
    let listen = reserve_loopback_port();
    let address = central.address();
    let section = format!(
        "[central_proxy]\nlisten = \"{listen}\"\naddress = \"{address}\"\nclient_address = \"x-forwarded-for\"\n\
         login_for_packages = false\n"
    );
    let node = Node::start(&[origin.address()], &[MANY_CONNECTIONS, &section].concat());
    publish_packages(&origin, 0..14, &Misbehaviour::NoResponse);
    central.put("/news", Page::new(b"news".to_vec()));
    let page = format!("GET {} HTTP/1.1\r\nHost: {address}\r\n\r\n", central.url("/news"));
    let mut connection = send(
        &listen.to_string(),
        &[pipelined_get_requests(&origin, 0..12), page, pipelined_get_requests(&origin, 12..14)].concat(),
    );
    assert_requests_start_early(&origin, &node, &mut connection);
    assert_eq!(connection.read_response(false).unwrap().body, b"news");
    assert_package_responses(&mut connection, 12..14);
    assert_eq!(origin_request_count(&origin, 0..14), 14);
}

#[test]
fn pipelined_package_requests_are_served_from_peers() {
    let origin = Origin::start();
    let nodes = start_site(2, &origin);
    publish_packages(&origin, 0..1, &Misbehaviour::NoResponse);
    publish_packages(&origin, 1..4, &Misbehaviour::None);
    assert_package_responses(&mut send(&nodes[0].address(), &pipelined_get_requests(&origin, 1..4)), 1..4);
    nodes[0].wait_for_objects(3);
    let mut connection = send(&nodes[1].address(), &pipelined_get_requests(&origin, 0..4));
    // The origin is still withholding the first response, so the node can have fetched the later packages only by
    // starting their pipelined requests early.
    let queued: u64 = (1..4).map(|number| package_body(number).len() as u64).sum();
    nodes[1].wait_for(|| nodes[1].status()["traffic"]["bytes_from_peers"].as_u64().unwrap() >= queued);
    origin.release_stalled_responses();
    assert_package_responses(&mut connection, 0..4);
    assert_eq!(origin_request_count(&origin, 0..4), 4);
}

#[test]
fn thousand_pipelined_requests_get_their_responses_in_order() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..100, &Misbehaviour::None);
    let mut connection = send(&node.address(), &pipelined_get_requests(&origin, 0..100).repeat(10));
    (0..10).for_each(|_| assert_package_responses(&mut connection, 0..100));
    assert_eq!(origin_request_count(&origin, 0..100), 100);
}

#[test]
fn package_requested_twice_in_a_pipeline_is_fetched_once() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..2, &Misbehaviour::NoResponse);
    let mut connection = send(&node.address(), &pipelined_get_requests(&origin, 0..2).repeat(2));
    node.wait_for(|| origin_request_count(&origin, 0..2) == 2);
    origin.release_stalled_responses();
    (0..2).for_each(|_| assert_package_responses(&mut connection, 0..2));
    assert_eq!(origin_request_count(&origin, 0..2), 2);
}

#[test]
fn uncacheable_packages_in_a_pipeline_are_fetched_once() {
    let (origin, node) = start_origin_and_node();
    for number in 0..12 {
        origin.put(
            &package_path(number),
            Page::new(package_body(number))
                .with_header("Cache-Control: no-store")
                .with_misbehaviour(Misbehaviour::NoResponse),
        );
    }
    assert_requests_start_early(&origin, &node, &mut send(&node.address(), &pipelined_get_requests(&origin, 0..12)));
}

#[test]
fn non_package_requests_are_not_started_early_and_an_upload_is_not_parsed_as_a_request() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..4, &Misbehaviour::NoResponse);
    origin.put("/form", Page::new(b"form".to_vec()));
    let form = origin.url("/form");
    let host = origin.address();
    let upload = pipelined_get_requests(&origin, 3..4);
    let page = format!("GET {form} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let post = format!("POST {form} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n{upload}", upload.len());
    let requests = [
        pipelined_get_requests(&origin, 0..1),
        page,
        pipelined_get_requests(&origin, 1..2),
        post,
        pipelined_get_requests(&origin, 2..3),
    ];
    let mut connection = send(&node.address(), &requests.concat());
    node.wait_for(|| origin_request_count(&origin, 0..2) == 2);
    assert!(origin.requests("/form").is_empty() && origin_request_count(&origin, 2..4) == 0);
    origin.release_stalled_responses();
    assert_package_responses(&mut connection, 0..1);
    assert_eq!(connection.read_response(false).unwrap().body, b"form");
    assert_package_responses(&mut connection, 1..2);
    assert_eq!(connection.read_response(false).unwrap().status, 201);
    assert_package_responses(&mut connection, 2..3);
    assert_eq!(origin.requests("/form")[1].body, upload.as_bytes());
    assert_eq!(origin_request_count(&origin, 3..4), 0);
}

#[test]
fn failures_and_redirects_in_a_pipeline_affect_only_their_own_requests() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..8, &Misbehaviour::None);
    origin.remove(&package_path(1));
    publish_packages(&origin, 2..3, &Misbehaviour::Status(500));
    publish_packages(&origin, 3..4, &Misbehaviour::MovedTo(origin.url("/moved")));
    origin.put("/moved", Page::new(package_body(3)));
    let mut connection = send(&node.address(), &pipelined_get_requests(&origin, 0..8));
    assert_package_responses(&mut connection, 0..1);
    assert_eq!(connection.read_response(false).unwrap().status, 404);
    assert!(connection.read_response(false).unwrap().status >= 500);
    assert_package_responses(&mut connection, 3..8);
    assert_eq!(origin_request_count(&origin, 1..2), 1);
    assert_eq!(wait_for_package_log_lines(&node, 8).lines().count(), 8);
}

#[test]
fn unread_uncacheable_responses_do_not_block_the_request_that_is_due() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "connections_per_host = 4\n");
    let held = |page: Page| page.with_header("Cache-Control: no-store").with_misbehaviour(Misbehaviour::NoResponse);
    // A short body would free its connection with the first read.
    let page = |number| held(Page::new(package_body(number)).with_repeated_body(100));
    (1..10).for_each(|number| origin.put(&package_path(number), page(number)));
    // The redirect puts the first request behind the others, whose responses can then occupy all connections.
    origin.put(&package_path(0), held(Page::new(Vec::new()).with_status(302).with_header("Location: /moved")));
    origin.put("/moved", Page::new(package_body(0)));
    let mut connection = send(&node.address(), &pipelined_get_requests(&origin, 0..10));
    node.wait_for(|| origin_request_count(&origin, 0..10) >= 4);
    origin.release_stalled_responses();
    assert_package_responses(&mut connection, 0..1);
    for number in 1..10 {
        assert!(connection.read_response(false).unwrap().body == package_body(number).repeat(100));
    }
}

#[test]
fn whole_pipeline_succeeds_when_the_mirror_accepts_few_connections() {
    for connections in [1, 3] {
        let (origin, node) = start_origin_and_node();
        origin.limit_connections(connections);
        publish_packages(&origin, 0..40, &Misbehaviour::NoResponse);
        let mut connection = send(&node.address(), &pipelined_get_requests(&origin, 0..40));
        // The first refusal holds back the requests that have not been sent yet, so it may be the only one.
        node.wait_for(|| origin.refused_connection_count() > 0);
        origin.release_stalled_responses();
        assert_package_responses(&mut connection, 0..40);
        // A request that was read ahead is sent again if it has given its connection to one that the client waits for.
        assert!(origin_request_count(&origin, 0..40) < 2 * 40);
    }
}

#[test]
fn long_pipelines_do_not_starve_another_client() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..500, &Misbehaviour::NoResponse);
    publish_packages(&origin, 500..501, &Misbehaviour::None);
    let _stuck: Vec<_> = (0..5)
        .map(|client| send(&node.address(), &pipelined_get_requests(&origin, client * 100..client * 100 + 100)))
        .collect();
    node.wait_for(|| origin_request_count(&origin, 0..500) >= 5 * INITIAL_READ_AHEAD_WINDOW);
    assert_package_responses(&mut send(&node.address(), &pipelined_get_requests(&origin, 500..501)), 500..501);
    assert_eq!(origin_request_count(&origin, 0..500), 5 * INITIAL_READ_AHEAD_WINDOW);
}

#[test]
fn disconnect_drops_the_queued_requests_that_have_not_started() {
    let (origin, node) = start_origin_and_node();
    publish_packages(&origin, 0..30, &Misbehaviour::NoResponse);
    let connection = send(&node.address(), &pipelined_get_requests(&origin, 0..30));
    node.wait_for(|| origin_request_count(&origin, 0..INITIAL_READ_AHEAD_WINDOW) == INITIAL_READ_AHEAD_WINDOW);
    drop(connection);
    wait_for_package_log_lines(&node, 1);
    origin.release_stalled_responses();
    node.wait_for_objects(INITIAL_READ_AHEAD_WINDOW as u64);
    assert_eq!(origin_request_count(&origin, 0..30), INITIAL_READ_AHEAD_WINDOW);
    assert_eq!(wait_for_package_log_lines(&node, 1).lines().count(), 1, "only the current request is logged");
}

#[test]
fn download_without_a_client_stops_and_keeps_its_bytes() {
    let origin = Origin::start();
    let other = Origin::start();
    let node = Node::start(&[origin.address(), other.address()], "");
    let large = Page::new(package_body(0).repeat(300)).with_header("Cache-Control: max-age=3600");
    origin.put(&package_path(0), large.with_misbehaviour(Misbehaviour::TrickleFrom(400_000)));
    publish_packages(&other, 1..2, &Misbehaviour::NoResponse);
    let cancelled = send(&node.address(), &pipelined_get_requests(&origin, 0..1));
    node.wait_for(|| node.status()["flights"][0]["bytes"].as_u64() >= Some(400_000));
    drop(cancelled);
    let _waiting = send(&node.address(), &pipelined_get_requests(&other, 1..2));
    node.wait_for(|| origin.connection_count() == 0);
    origin.release_stalled_responses();
    assert!(node.get(&origin.url(&package_path(0))).body == package_body(0).repeat(300));
    assert!(origin.requests(&package_path(0))[1].headers.contains_key("range"));
}
