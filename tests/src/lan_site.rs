//! Starts nodes, an upstream server and clients on the hosts of a simulated LAN. Requires root.

use tempfile::TempDir;

use crate::netns::{Host, Lan};
use crate::node::{Node, imirror_binary};
use crate::origin::Origin;
use crate::site::{NODE_NAMES, SITE_TOKEN, live_node_count};

pub fn start_node(lan: &Lan, index: usize, token: &str, more: &str) -> Node {
    let mut node = Node::on_host(lan.host(index), NODE_NAMES[index], more).with_env_var("IMIRROR_SITE_TOKEN", token);
    node.run();
    node
}

/// Starts `nodes` nodes configured with only the token, and waits until they have discovered each other.
pub fn start_site(lan: &Lan, nodes: usize) -> Vec<Node> {
    let site: Vec<Node> = (0..nodes).map(|index| start_node(lan, index, SITE_TOKEN, "")).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == nodes));
    site
}

pub fn start_origin(lan: &Lan) -> Origin {
    Origin::start_on(lan.internet_host().listen())
}

/// The `imirror client` program on one simulated host, with its own settings and state directory. It accepts only the
/// nodes of one site.
pub struct SiteBoundClient<'a> {
    host: &'a Host,
    pub directory: TempDir,
}

impl<'a> SiteBoundClient<'a> {
    pub fn bound_to_site_of(node: &Node, host: &'a Host) -> Self {
        let pin = host.command(imirror_binary()).args(["client", "pin", &node.address()]).output().unwrap();
        assert!(pin.status.success(), "{pin:?}");
        let directory = TempDir::new().unwrap();
        std::fs::write(directory.path().join("site"), pin.stdout).unwrap();
        Self { host, directory }
    }

    pub fn choose_node(&self, options: &[&str]) -> Option<String> {
        let mut command = self.host.command(imirror_binary());
        command.args(["client", "choose", "--directory"]).arg(self.directory.path()).args(options);
        let output = command.output().unwrap();
        let node = String::from_utf8(output.stdout).unwrap().lines().next().map(str::to_owned);
        assert_eq!((output.status.code(), output.stderr), (Some(if node.is_some() { 0 } else { 3 }), Vec::new()));
        node
    }
}
