//! Starts a node and an origin in an isolated network, and checks the node after bad input.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;

use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::Node;

use super::origin::Origin;
use super::player::{self, Timeouts};

/// The limit on the node's peak memory use.
const MEMORY_MAX_MIB: u64 = 200;

/// A package path, which the node caches.
pub(super) const PACKAGE_PATH: &str = "/pool/a_1.0_amd64.deb";

/// Runs a test in an isolated network namespace. Addresses that the node must never contact are assigned to its
/// loopback interface, so that the test can detect connections to them.
pub(super) fn run_in_isolated_network(test: impl FnOnce() + Send + 'static) {
    with_loopback_only(move || {
        // Without `nodad`, nothing can listen on the address until duplicate address detection has finished.
        let v6 = "addr add fd00:ec2::254/128 dev lo nodad";
        for arguments in ["addr add 169.254.169.254/32 dev lo", v6] {
            assert!(
                Command::new("ip").args(arguments.split(' ')).status().expect("iproute2").success(),
                "ip {arguments}"
            );
        }
        test();
    });
}

/// Starts an origin, listeners that the node must never contact, and a node that is allowed to reach only the origin.
/// `more` is extra node configuration.
pub(super) fn start_origin_and_node(more: &str) -> (Arc<Origin>, Node) {
    let origin = Origin::start();
    for address in ["169.254.169.254:80", "[fd00:ec2::254]:80"] {
        origin
            .clone()
            .record_forbidden_connections(TcpListener::bind(address).expect("the address exists in the namespace"));
    }
    let node = Node::start(&[&origin.authority()], more);
    (origin, node)
}

/// Checks that the node still handles a normal request.
pub(super) fn check_node_still_serves(node: &str, origin: &Origin, index: usize) -> Result<(), String> {
    let host = origin.authority();
    let target = format!("http://{host}/alive/{index}");
    let script = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    let exchange = player::run_client_script(node, &script, Timeouts::ORDINARY);
    match exchange.final_response() {
        Some(response) if response.status == 200 && response.contains_text(&format!("TARGET=/alive/{index}\n")) => {
            Ok(())
        }
        other => Err(format!("afterwards an ordinary request is answered {:?}", other.map(|response| response.status))),
    }
}

/// Asserts that the node contacted no forbidden address, stayed within its memory limit, did not panic and shuts down
/// on request.
pub(super) fn assert_node_behaved_safely(node: &mut Node, origin: &Origin) {
    assert_eq!(origin.forbidden_connections(), Vec::<String>::new());
    let peak = node.memory_mib("VmHWM");
    assert!(peak < MEMORY_MAX_MIB, "the node used {peak} MiB");
    node.stop();
    assert!(!node.log().contains("panicked"), "{}", node.log());
}
