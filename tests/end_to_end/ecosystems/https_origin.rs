//! Starts an HTTPS origin, and nodes that trust it.

use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::Origin;
use imirror_tests::site::{configure_site_node, live_node_count};
use imirror_tests::tls::CertificateAuthority;
use tempfile::{NamedTempFile, TempDir};

/// Starts an HTTPS origin and a node that trusts it. The directory contains `ca.pem`.
pub(super) fn start_origin_and_node() -> (Origin, Node, TempDir) {
    let authority = CertificateAuthority::default();
    let dir = TempDir::new().unwrap();
    let bundle = dir.path().join("ca.pem");
    std::fs::write(&bundle, authority.pem()).unwrap();
    let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap());
    node.run();
    (origin, node, dir)
}

/// An HTTPS server, and a site of nodes that trust it.
pub(super) struct SiteWithHttpsOrigin {
    pub(super) origin: Origin,
    pub(super) nodes: Vec<Node>,
    pub(super) bundle: NamedTempFile,
}

impl SiteWithHttpsOrigin {
    pub(super) fn start(nodes: usize, cache_size: &str) -> Self {
        let authority = CertificateAuthority::default();
        let bundle = NamedTempFile::new().unwrap();
        std::fs::write(bundle.path(), authority.pem()).unwrap();
        let origin = Origin::start_tls(authority.server_config("127.0.0.1", (2000, 2100)));
        let addresses: Vec<_> = (0..nodes).map(|_| reserve_loopback_port()).collect();
        let start = |index| {
            let mut node = configure_site_node(index, &addresses, &[origin.address()], "")
                .with_env_var("SSL_CERT_FILE", bundle.path().to_str().unwrap())
                .with_env_var("IMIRROR_CACHE_SIZE", cache_size);
            node.run();
            node
        };
        let started: Vec<_> = (0..nodes).map(start).collect();
        started.iter().for_each(|node| node.wait_for(|| nodes == 1 || live_node_count(node) == nodes));
        Self { origin, nodes: started, bundle }
    }
}
