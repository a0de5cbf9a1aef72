//! Tests of choosing a node with real sockets, settings files and state files, against servers on the loopback
//! interface.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use imirror_common::ciphers::PreferredCipher;
use imirror_common::node_list::{ListedNode, NodeList, SIGNED_LIST_BYTES_MAX, machine_id_of_token};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::TempDir;

use super::simulation::signing_key_from_seed;
use crate::nodes::machine::RecordedMachine;
use crate::nodes::sockets::SocketTransport;
use crate::nodes::state::{DiscoveryState, StateDirectories};
use crate::nodes::{DownloadRoute, NodeQuery, NodeSettingsSource, choose_node};

/// Returns the TLS configuration of a node with the key for this seed.
pub(crate) fn tls_config_of_node(seed: u8) -> Arc<ServerConfig> {
    let key = signing_key_from_seed(seed).to_pkcs8();
    let pair = rcgen::KeyPair::try_from(&key).unwrap();
    let certificate = rcgen::CertificateParams::default().self_signed(&pair).unwrap();
    let builder = ServerConfig::builder_with_provider(PreferredCipher::Aes.crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    builder.with_single_cert(vec![certificate.into()], key.into()).unwrap().into()
}

pub(crate) fn list_of_single_node(address: SocketAddr, seed: u8) -> String {
    let node = ListedNode { id: "a".into(), name: "one".into(), address, zone: "z".into(), weight: 1, signs: true };
    let list = NodeList {
        nonce: String::new(),
        key: signing_key_from_seed(seed).public_key(),
        signer: "a".into(),
        client: address.ip(),
        machine: Some(String::new()),
        logins: false,
        offline: false,
        nodes: vec![node],
    };
    list.sign(&signing_key_from_seed(seed), None)
}

/// Starts a server with the key for the seed 1, and returns its address. For each request, `respond` receives the
/// server's address and the request target, and returns the response body.
fn start_https_server(respond: impl Fn(SocketAddr, &str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let config = tls_config_of_node(1);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), stream);
            let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
            let request_lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if let Some(target) = request_lines.first().and_then(|line| line.split(' ').nth(1)) {
                let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", respond(address, target));
                stream.conn.send_close_notify();
                let _ = stream.flush();
            }
        }
    });
    address
}

fn node_list_body(address: SocketAddr, _: &str) -> String {
    list_of_single_node(address, 1)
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
    let node = start_https_server(node_list_body);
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
    let node = start_https_server(node_list_body);
    let directory = directory_with_pinned_site(&node.to_string());
    fs::create_dir(directory.path().join("state.json")).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::Node(node.to_string()));
}

#[test]
fn server_of_another_site_receives_no_request() {
    let (sender, targets) = std::sync::mpsc::channel();
    let node = start_https_server(move |address, target| {
        sender.send(target.to_owned()).unwrap();
        node_list_body(address, target)
    });
    let directory = tempfile::tempdir().unwrap();
    let site = format!("key = {}\nnode = {node}", signing_key_from_seed(2).public_key());
    fs::write(directory.path().join("site"), site).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::NoNode);
    assert_eq!(targets.try_iter().count(), 0);
}

#[test]
fn oversized_node_list_makes_the_client_bypass_the_cache() {
    let directory =
        directory_with_pinned_site(&start_https_server(|_, _| "x".repeat(4 * SIGNED_LIST_BYTES_MAX)).to_string());
    let choice = choose_node(&NodeSettingsSource::Directory(directory.path().into()), &NodeQuery::default());
    assert!(choice.route == DownloadRoute::NoNode && choice.explanation[1].contains("135168 bytes"), "{choice:?}");
}

#[test]
fn fixed_list_needs_the_pinned_key() {
    let node = start_https_server(node_list_body);
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("nodes"), format!("{node}\n")).unwrap();
    assert_eq!(chosen_route(&directory), DownloadRoute::NoNode);
    for (seed, route) in [(2, DownloadRoute::NoNode), (1, DownloadRoute::Node(node.to_string()))] {
        let site = format!("key = {}\nfixed = true\nnode = {node}", signing_key_from_seed(seed).public_key());
        fs::write(directory.path().join("site"), site).unwrap();
        assert_eq!(chosen_route(&directory), route);
    }
}

#[test]
fn token_is_sent_only_if_the_node_has_recorded_another_machine() {
    let (sender, targets) = std::sync::mpsc::channel();
    let node = start_https_server(move |_, target| {
        sender.send(target.to_owned()).unwrap();
        String::new()
    });
    let recorded = RecordedMachine { node, id: machine_id_of_token("known") };
    for token in ["known", "new"] {
        recorded.correct(&mut SocketTransport::new(None).unwrap(), token, Duration::from_secs(60));
    }
    assert_eq!(Vec::from_iter(targets.try_iter()), ["/-/machine?new"]);
}
