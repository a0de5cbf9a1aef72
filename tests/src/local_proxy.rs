//! Runs `imirror client proxy` as a process.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use imirror_common::ciphers::PreferredCipher;
use imirror_common::node_list::{FIXED_LIST_QUERY, NODE_LIST_PATH, NodeList};
use imirror_common::site_key::SigningKey;
use tempfile::TempDir;

use crate::node::{Node, imirror_binary, reserve_loopback_port};
use crate::origin::{Misbehaviour, Origin, Page};

/// Starts a server that a local proxy accepts as a node, so that a test can make a node misbehave.
pub fn start_mock_node() -> Origin {
    let key = SigningKey::from_seed(&[1; 32]).unwrap();
    let certificate =
        rcgen::CertificateParams::default().self_signed(&rcgen::KeyPair::try_from(&key.to_pkcs8()).unwrap());
    let config = rustls::ServerConfig::builder_with_provider(PreferredCipher::Aes.crypto_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let node = Origin::start_tls(
        config.with_single_cert(vec![certificate.unwrap().into()], key.to_pkcs8().into()).unwrap().into(),
    );
    let list = NodeList {
        nonce: String::new(),
        key: key.public_key(),
        signer: String::new(),
        client: [127, 0, 0, 1].into(),
        machine: None,
        logins: false,
        offline: false,
        nodes: Vec::new(),
    };
    node.put(
        &format!("{NODE_LIST_PATH}?{FIXED_LIST_QUERY}"),
        Page::new(list.sign(&key, None).into()).with_misbehaviour(Misbehaviour::NoLength),
    );
    node.put("/-/proxy.pac", Page::new("function FindProxyForURL() {}".into()));
    node
}

/// A local proxy on a free port. It is killed on drop.
pub struct LocalProxy {
    process: Child,
    address: String,
    hub_address: SocketAddr,
    dir: TempDir,
}

impl LocalProxy {
    /// Starts a proxy that uses `node` and trusts the certificate authorities in the file `authorities`.
    pub fn start(node: &Node, authorities: &Path) -> Self {
        Self::start_for_address(&node.address(), authorities)
    }

    /// Like [`Self::start`], for a real or mock node at the address `node`.
    pub fn start_for_address(node: &str, authorities: &Path) -> Self {
        let dir = TempDir::new().unwrap();
        let mut command = Command::new(imirror_binary());
        command.args(["client", "proxy", "--listen", "127.0.0.1:0", "--node", node]);
        let hub_address = reserve_loopback_port();
        command.args(["--listen", &format!("huggingface={hub_address}")]);
        command.env_clear().env("SSL_CERT_FILE", authorities).env("CACHE_DIRECTORY", dir.path().join("cache"));
        // Empty values override any proxy in this machine's /etc/environment.
        command.env("https_proxy", "").env("all_proxy", "");
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().expect("imirror is built");
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let proxy =
            Self { process, address: line.trim().trim_start_matches("Listening on ").to_owned(), hub_address, dir };
        assert!(!proxy.address.is_empty(), "the local proxy does not start: {}", proxy.log());
        proxy
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn hub_address(&self) -> SocketAddr {
        self.hub_address
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }
}

impl Drop for LocalProxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
