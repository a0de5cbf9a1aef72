//! Tests unconfigured clients whose port 80 traffic a firewall redirects to a node.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use imirror_tests::http::{Connection, Response, request_on_connection};
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::apt_get;
use imirror_tests::pseudo_random_bytes;
use imirror_tests::relay::relay_connection;
use imirror_tests::repositories::create_deb_repository;
use tempfile::TempDir;

/// A script that enables routing, adds the addresses of an internet server, and adds the router address 10.77.0.253,
/// whose port 80 is forwarded to the node.
const NETWORK_SETUP_SCRIPT: &str = "
echo 1 > /proc/sys/net/ipv4/ip_forward
ip addr add 192.0.2.80/32 dev lo
ip addr add 2001:db8::80/128 dev lo nodad
ip addr add 10.77.0.253/32 dev br0";

/// Makes the router forward one of its own ports to the node.
const PORT_FORWARDING_SCRIPT: &str = "nft -f - <<'END'
table ip mapped {
  chain prerouting {
    type nat hook prerouting priority dstnat - 1;
    ip daddr 10.77.0.253 tcp dport 80 dnat to 10.77.0.2:3142
  }
}
END
";

/// Makes the node the default gateway of the first host.
const NODE_AS_GATEWAY_SCRIPT: &str = "
ip -n h1 route replace default via 10.77.0.2
ip -n h1 -6 route replace default via fd77::2
ip netns exec h2 sh -ec 'echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding
nft -f -' <<'END'
table inet imirror {
  chain prerouting {
    type nat hook prerouting priority dstnat;
    tcp dport 80 redirect to :3142
  }
}
END";

/// Node configuration for a repository whose name, `debian`, is also the name of a directory on the intercepted server.
const REPO_NAME_CLASH_CONFIG: &str = "[repos.debian]\nupstreams = [\"http://192.0.2.80/elsewhere\"]\n";

/// Returns the router rules from `docs/squid.md`.
fn documented_router_rules() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join("docs/squid.md");
    let page = std::fs::read_to_string(page).unwrap();
    let lines = page.lines().skip_while(|line| !line.starts_with("    table inet imirror"));
    let rules: Vec<&str> = lines.take_while(|line| line.starts_with("    ")).collect();
    assert!(!rules.is_empty());
    format!("{PORT_FORWARDING_SCRIPT}nft -f - <<'END'\n{}\nEND", rules.join("\n").replace("NODE", "10.77.0.2"))
}

struct RedirectedNetwork {
    lan: Lan,
    node: Node,
    origin: Origin,
}

impl RedirectedNetwork {
    fn with_firewall_rules(firewall: &str) -> Self {
        let lan = Lan::new(3);
        lan.shell(NETWORK_SETUP_SCRIPT, &[]);
        lan.shell(firewall, &[]);
        let listen = || TcpListener::bind("[::]:80").unwrap();
        let origin = Origin::start_on(lan.internet_host().run_in_network_namespace(listen));
        let mut node = Node::on_host(lan.host(1), "lab1", REPO_NAME_CLASH_CONFIG);
        node.run();
        Self { lan, node, origin }
    }

    /// Sends a client request to port 80 of `host`.
    fn get(&self, host: &str, path: &str) -> Response {
        get(self.lan.host(0), &format!("{host}:80"), host, path)
    }

    fn assert_serves_packages_and_forwards_the_rest(&self) {
        for (path, text) in [
            ("/", "home"),
            ("/index.html", "a page"),
            ("/-/status", "not the node's"),
            ("/v2/x", "no registry"),
            ("/debian/pool/a_1_all.deb", "the server's"),
            ("/elsewhere/pool/a_1_all.deb", "the repository's"),
        ] {
            self.origin.put(path, Page::new(text.into()));
            let response = self.get("192.0.2.80", path);
            assert_eq!((response.status, String::from_utf8_lossy(&response.body).as_ref()), (200, text), "{path}");
        }
        let tree = TempDir::new().unwrap();
        let package = std::fs::read(create_deb_repository(tree.path())).unwrap();
        self.origin.serve_directory(&tree.path().join("repo"));
        for _ in 0..2 {
            let dir = TempDir::new().unwrap();
            let install = || apt_get("http://192.0.2.80", "DIRECT", dir.path());
            assert!(self.lan.host(0).run_in_network_namespace(install) == package);
        }
        assert_eq!(
            self.origin.body_bytes_sent("imirror-hello_1.0_all.deb"),
            package.len(),
            "the package is downloaded once"
        );
    }

    /// Checks requests that are sent directly to the node's address and port.
    fn assert_serves_direct_requests(&self) {
        let get_directly = |path: &str| get(self.lan.host(0), "10.77.0.2:3142", "10.77.0.2:3142", path);
        assert_eq!(get_directly("/-/health").body, b"ok\n");
        assert_eq!(get_directly("/debian/pool/a_1_all.deb").body, b"the repository's");
        assert_eq!(get_directly("/192.0.2.80/debian/pool/a_1_all.deb").body, b"the server's");
    }
}

fn get(from: &Host, address: &str, host: &str, path: &str) -> Response {
    let stream = from.connect(address.parse().unwrap()).unwrap();
    request_on_connection(Connection::from_stream(stream), "GET", path, host, &[])
}

#[test]
#[ignore = "needs root, apt-utils, iproute2 and nftables"]
fn traffic_redirected_by_a_router_is_served() {
    let network = RedirectedNetwork::with_firewall_rules(&documented_router_rules());
    network.assert_serves_packages_and_forwards_the_rest();
    network.assert_serves_direct_requests();
    assert_eq!(network.origin.requests("/-/health").len(), 1, "a host is probed only once");

    // Cached files are served even if the server is down and cannot be probed.
    let mut network = network;
    network.origin.set_down(true);
    network.node.stop();
    network.node.run();
    assert_eq!(network.get("192.0.2.80", "/elsewhere/pool/a_1_all.deb").body, b"the repository's");
}

#[test]
#[ignore = "needs root, apt-utils, iproute2 and nftables"]
fn traffic_intercepted_by_a_gateway_node_is_served() {
    let network = RedirectedNetwork::with_firewall_rules(NODE_AS_GATEWAY_SCRIPT);
    network.assert_serves_packages_and_forwards_the_rest();
    network.assert_serves_direct_requests();
    assert_eq!(network.get("[2001:db8::80]", "/index.html").body, b"a page");
    assert!(network.origin.requests("/-/health").is_empty(), "the original destination makes a probe unnecessary");
    let response = network.get("192.0.2.80", "/");
    assert!(response.header("via").is_some_and(|via| via.contains("lab1 (imirror)")));
    // A forged `Host` header must not reach services on the node's loopback interface.
    let refused = get(network.lan.host(0), "192.0.2.80:80", "127.0.0.1", "/a.deb");
    assert_eq!(refused.status, 403, "{}", String::from_utf8_lossy(&refused.body));
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn requests_through_a_reverse_proxy_or_port_forward_are_not_taken_for_intercepted_traffic() {
    let network = RedirectedNetwork::with_firewall_rules(&documented_router_rules());
    network.origin.put("/elsewhere/pool/a_1_all.deb", Page::new(pseudo_random_bytes(1, 50_000)));
    // Start a reverse proxy that forwards the `Host` header and does not identify itself.
    let proxy = network.lan.host(2).clone();
    let node: SocketAddr = "10.77.0.2:3142".parse().unwrap();
    let listener = proxy.run_in_network_namespace(|| TcpListener::bind("10.77.0.3:80").unwrap());
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = proxy.connect(node).unwrap();
            std::thread::spawn(move || relay_connection(&client, &node, |_| {}));
        }
    });
    // The router maps a port of its own to the node.
    for name in ["10.77.0.3", "10.77.0.253"] {
        assert_eq!(network.get(name, "/-/health").body, b"ok\n", "{name}");
        assert_eq!(network.get(name, "/debian/pool/a_1_all.deb").body, pseudo_random_bytes(1, 50_000), "{name}");
        assert_eq!(
            network.get(name, "/192.0.2.80/elsewhere/pool/a_1_all.deb").body,
            pseudo_random_bytes(1, 50_000),
            "{name}"
        );
        assert_eq!(network.get(name, "/v2/").status, 200, "{name}");
    }
}
