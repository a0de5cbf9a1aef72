//! Tests of the sockets and the files, against servers on the loopback interface.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use imirror_common::node_list::{ListRequest, ListedNode, NodeList, SIGNED_LIST_BYTES_MAX};
use tempfile::TempDir;

use super::simulation::key;
use crate::nodes::state::{State, StateDirectories};
use crate::nodes::{Query, Route, Source, choose};

/// Starts a server that responds with the body that `respond` returns for its own address and the request target.
fn start_http_server(respond: impl Fn(SocketAddr, &str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: Vec<String> =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            if let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) {
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", respond(address, target));
            }
        }
    });
    address
}

fn signed_list(address: SocketAddr, target: &str) -> String {
    let nonce = ListRequest::parse(target.split_once('?').unwrap().1).unwrap().nonce;
    let node = ListedNode { id: "a".into(), name: "one".into(), address, zone: "z".into(), weight: 1, signs: true };
    let list =
        NodeList { nonce, key: key(1).public_key(), signer: "a".into(), client: address.ip(), nodes: vec![node] };
    list.sign(&key(1), None)
}

fn directory_with_pinned_site(node: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let site = format!("# Comment\nkey={}\nlater = setting\n\n node = {node} # The first node\n", key(1).public_key());
    fs::write(directory.path().join("site"), site).unwrap();
    directory
}

fn chosen_route(directory: &TempDir) -> Route {
    choose(&Source::Directory(directory.path().into()), &Query::default()).route
}

#[test]
fn concurrent_runs_replace_a_damaged_state_file() {
    let node = start_http_server(signed_list);
    let directory = directory_with_pinned_site(&format!("localhost:{}", node.port()));
    fs::write(directory.path().join("state.json"), b"{\"pinned_key\": \xff").unwrap();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(chosen_route(&directory), Route::Node(node.to_string())));
        }
    });
    assert_eq!(StateDirectories::in_directory(directory.path()).load(key(1).public_key()).nodes, [node]);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2, "no temporary file is left");
    let other_key = key(2).public_key();
    assert_eq!(StateDirectories::in_directory(directory.path()).load(other_key), State::new(other_key));
}

#[test]
fn state_file_that_cannot_be_written_does_not_affect_the_choice() {
    let node = start_http_server(signed_list);
    let directory = directory_with_pinned_site(&node.to_string());
    fs::create_dir(directory.path().join("state.json")).unwrap();
    assert_eq!(chosen_route(&directory), Route::Node(node.to_string()));
}

#[test]
fn oversized_node_list_makes_the_client_bypass_the_cache() {
    let directory =
        directory_with_pinned_site(&start_http_server(|_, _| "x".repeat(4 * SIGNED_LIST_BYTES_MAX)).to_string());
    let choice = choose(&Source::Directory(directory.path().into()), &Query::default());
    assert!(choice.route == Route::NoNode && choice.explanation[1].contains("too large"), "{choice:?}");
}

#[test]
fn fixed_node_list_is_used_only_if_no_site_is_pinned() {
    let node = start_http_server(|_, _| "function FindProxyForURL".into());
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("nodes"), format!("{node}\n")).unwrap();
    assert_eq!(chosen_route(&directory), Route::Node(node.to_string()));
    fs::write(directory.path().join("site"), "key = damaged").unwrap();
    assert_eq!(chosen_route(&directory), Route::NoNode);
}
