//! Runs `imirror client proxy` as a process.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::node::{Node, imirror_binary};

/// A local proxy on a free port. It is killed on drop.
pub struct LocalProxy {
    process: Child,
    address: String,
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
        command.env_clear().env("SSL_CERT_FILE", authorities).env("CACHE_DIRECTORY", dir.path().join("cache"));
        // Empty values override any proxy in this machine's /etc/environment.
        command.env("https_proxy", "").env("all_proxy", "");
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().expect("imirror is built");
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let proxy = Self { process, address: line.trim().trim_start_matches("Listening on ").to_owned(), dir };
        assert!(!proxy.address.is_empty(), "the local proxy does not start: {}", proxy.log());
        proxy
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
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
