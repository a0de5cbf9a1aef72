//! Starts sites of several nodes on the loopback address. [`crate::lan_site`] starts them in a simulated LAN.

use std::net::SocketAddr;

use crate::namespace::Namespace;
use crate::node::{Node, reserve_loopback_port};
use crate::origin::Origin;

pub const SITE_TOKEN: &str = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";

pub const NODE_NAMES: [&str; 5] = ["lab1", "lab2", "lab3", "lab4", "lab5"];

/// Starts a site of `nodes` nodes and waits until they all know each other.
pub fn start_site(nodes: usize, origin: &Origin) -> Vec<Node> {
    start_site_with_config(nodes, origin, "")
}

/// Starts a site whose nodes have `extra_config` in their configuration, and waits until they all know each other.
pub fn start_site_with_config(nodes: usize, origin: &Origin, extra_config: &str) -> Vec<Node> {
    wait_until_joined(start_nodes_without_waiting(nodes, &[origin.address()], extra_config))
}

/// Starts a site whose nodes may fetch from all of `origins`, and waits until they all know each other.
pub fn start_site_for_origins(nodes: usize, origins: &[&str]) -> Vec<Node> {
    wait_until_joined(start_nodes_without_waiting(nodes, origins, ""))
}

/// Starts a node at each of `addresses`, and waits until they all know each other. `extra_config` returns the extra
/// configuration for each node.
pub fn start_site_at_addresses(
    addresses: &[SocketAddr],
    origins: &[&str],
    extra_config: impl Fn(usize) -> String,
) -> Vec<Node> {
    wait_until_joined(start_nodes(addresses, origins, extra_config))
}

/// Starts one node for each of `roles` on loopback, and waits until the nodes know each other.
pub fn start_site_with_roles(upstream: &str, roles: &[&str]) -> Vec<Node> {
    let addresses: Vec<SocketAddr> = roles.iter().map(|_| reserve_loopback_port()).collect();
    let start = |(index, role): (usize, &&str)| {
        let node = configure_site_node(index, &addresses, &[upstream], "");
        let mut node = node.with_env_var("IMIRROR_ROLE", *role);
        node.run();
        node
    };
    let site: Vec<Node> = roles.iter().enumerate().map(start).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == roles.len()));
    site
}

/// Starts a site of two nodes. The second node has a full disk.
pub fn start_site_with_one_full_disk(origins: &[&str], configure: impl Fn(Node) -> Node) -> [Node; 2] {
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let [mut holder, full] = [0, 1].map(|index| configure(configure_site_node(index, &addresses, origins, "")));
    holder.run();
    let namespace = Namespace::new();
    let cache = full.dir().join("cache");
    namespace.mount_tmpfs(&cache, "size=32m");
    let mut full = full.in_mount_namespace(namespace);
    full.run();
    [&holder, &full].into_iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    full.namespace().shell("dd if=/dev/zero bs=1M of=\"$1\"/filler 2>/dev/null || :", &cache);
    [holder, full]
}

/// Waits until the running nodes of `site` all know each other.
pub fn wait_until_joined(site: Vec<Node>) -> Vec<Node> {
    let nodes = site.len();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == nodes));
    site
}

fn start_nodes_without_waiting(nodes: usize, origins: &[&str], extra_config: &str) -> Vec<Node> {
    let addresses: Vec<_> = (0..nodes).map(|_| reserve_loopback_port()).collect();
    start_nodes(&addresses, origins, |_| extra_config.to_owned())
}

fn start_nodes(addresses: &[SocketAddr], origins: &[&str], extra_config: impl Fn(usize) -> String) -> Vec<Node> {
    let start = |index: usize| {
        let mut node = configure_site_node(index, addresses, origins, &extra_config(index));
        node.run();
        node
    };
    (0..addresses.len()).map(start).collect()
}

/// Creates, but does not start, node number `index` of a site at `addresses`.
pub fn configure_site_node(index: usize, addresses: &[SocketAddr], origins: &[&str], extra_config: &str) -> Node {
    let seeds: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    Node::new(addresses[index], origins, extra_config)
        .with_env_var("IMIRROR_NAME", NODE_NAMES[index])
        .with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN)
        .with_env_var("IMIRROR_SITE_SEEDS", seeds.join(","))
}

/// Returns the number of live nodes that `node` knows, including itself.
pub fn live_node_count(node: &Node) -> usize {
    let status = node.status();
    let nodes = status["site"]["nodes"].as_array().unwrap();
    nodes.iter().filter(|node| node["state"] == "alive").count()
}

/// Waits until all nodes know that node `holder` has `objects` objects.
pub fn wait_until_all_know_object_count(site: &[Node], holder: usize, objects: u64) {
    for node in site {
        node.wait_for(|| {
            let status = node.status();
            let nodes = status["site"]["nodes"].as_array().unwrap();
            nodes.iter().any(|node| node["name"] == NODE_NAMES[holder] && node["objects"] == objects)
        });
    }
}

pub fn knows_object_count_of_peer(node: &Node, holder: &str, objects: u64) -> bool {
    let status = node.status();
    let nodes = status["site"]["nodes"].as_array().unwrap();
    nodes.iter().any(|node| node["name"] == holder && node["objects"] == objects)
}
