//! Tests of choosing a node with real sockets, settings files and state files, against servers on the loopback
//! interface.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use imirror_common::node_list::{ListedNode, NodeList, NodeListRequest, SIGNED_LIST_BYTES_MAX};
use tempfile::TempDir;

use super::simulation::signing_key_from_seed;
use crate::nodes::single_request::request_once;
use crate::nodes::sockets::SocketTransport;
use crate::nodes::state::{DiscoveryState, StateDirectories};
use crate::nodes::{DownloadRoute, NodeQuery, NodeSettingsSource, choose_node};

/// Starts an HTTP server and returns its address. For each request, `respond` receives the server's address and the
/// request target, and returns the response body.
fn start_http_server(respond: impl Fn(SocketAddr, &str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let request_lines: Vec<String> =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            if let Some(target) = request_lines.first().and_then(|line| line.split(' ').nth(1)) {
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", respond(address, target));
            }
        }
    });
    address
}

fn signed_node_list_body(address: SocketAddr, target: &str) -> String {
    let nonce = NodeListRequest::parse(target.split_once('?').unwrap().1).unwrap().nonce;
    let node = ListedNode { id: "a".into(), name: "one".into(), address, zone: "z".into(), weight: 1, signs: true };
    let list = NodeList {
        nonce,
        key: signing_key_from_seed(1).public_key(),
        signer: "a".into(),
        client: address.ip(),
        machine: Some(String::new()),
        logins: false,
        nodes: vec![node],
    };
    list.sign(&signing_key_from_seed(1), None)
}

fn directory_with_pinned_site(node: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let site = format!(
        "# Comment\nkey={}\nlater = setting\n\n node = {node} # The first node\n",
        signing_key_from_seed(1).public_key()
    );
    fs::write(directory.path().join("site"), site).unwrap();
    directory
}

fn chosen_route(directory: &TempDir) -> DownloadRoute {
    choose_node(&NodeSettingsSource::Directory(directory.path().into()), &NodeQuery::default()).route
}

#[test]
fn concurrent_runs_replace_a_damaged_state_file() {
    let node = start_http_server(signed_node_list_body);
    let directory = directory_with_pinned_site(&format!("localhost:{}", node.port()));
    fs::write(directory.path().join("state.json"), b"{\"pinned_key\": \xff").unwrap();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(chosen_route(&directory), DownloadRoute::Node(node.to_string())));
        }
    });
    assert_eq!(
        StateDirectories::in_directory(directory.path()).load(signing_key_from_seed(1).public_key()).nodes,
        [node]
    );
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2, "no temporary file is left");
    let other_key = signing_key_from_seed(2).public_key();
    assert_eq!(StateDirectories::in_directory(directory.path()).load(other_key), DiscoveryState::new(other_key));
}

#[test]
fn state_file_that_cannot_be_written_does_not_affect_the_choice() {
    let node = start_http_server(signed_node_list_body);
    let directory = directory_with_pinned_site(&node.to_string());
    fs::create_dir(directory.path().join("state.json")).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::Node(node.to_string()));
}

#[test]
fn server_of_another_site_receives_no_machine_token() {
    let (sender, targets) = std::sync::mpsc::channel();
    let node = start_http_server(move |address, target| {
        sender.send(target.to_owned()).unwrap();
        signed_node_list_body(address, target)
    });
    let directory = tempfile::tempdir().unwrap();
    let site = format!("key = {}\nnode = {node}", signing_key_from_seed(2).public_key());
    fs::write(directory.path().join("site"), site).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::NoNode);
    assert_eq!(targets.try_iter().count(), 1);
}

#[test]
fn oversized_node_list_makes_the_client_bypass_the_cache() {
    let directory =
        directory_with_pinned_site(&start_http_server(|_, _| "x".repeat(4 * SIGNED_LIST_BYTES_MAX)).to_string());
    let choice = choose_node(&NodeSettingsSource::Directory(directory.path().into()), &NodeQuery::default());
    assert!(choice.route == DownloadRoute::NoNode && choice.explanation[1].contains("135168 bytes"), "{choice:?}");
}

#[test]
fn fixed_node_list_is_used_only_if_no_site_is_pinned() {
    let node = start_http_server(|_, _| "function FindProxyForURL".into());
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("nodes"), format!("{node}\n")).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::Node(node.to_string()));
    fs::write(directory.path().join("site"), "key = damaged").unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::NoNode);
}

#[test]
fn single_request_returns_the_status() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = listener.local_addr().unwrap().to_string().parse().unwrap();
    let server = thread::spawn(move || {
        for status in [200, 502] {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request_lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            assert!(request_lines[0].starts_with("GET /a?b "), "{request_lines:?}");
            write!(stream, "HTTP/1.0 {status} Status\r\n\r\n").unwrap();
        }
    });
    let status = || request_once(&mut SocketTransport::new(), &node, "/a?b");
    assert_eq!([status(), status()], [Some(200), Some(502)]);
    server.join().unwrap();
    assert_eq!(status(), None, "the node is down");
}
