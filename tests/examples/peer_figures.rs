//! Measures the overhead of peers, using real nodes on loopback. It reports idle memory, the latency of a peer hit
//! compared with a local hit, and the latency of a miss compared with that on a standalone node.
//!
//!     cargo run -p imirror-tests --example peer_figures -- [OBJECTS [NODES]]
//!
//! Set `IMIRROR_BIN` to measure another binary, such as a release build. This is a benchmark, so it reports timings
//! without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use imirror_tests::http::Connection;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;

const SITE_TOKEN: &str = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";
const OBJECT_BYTES: usize = 100_000;
/// The time to wait until all nodes know which objects their peers have, and new objects have reached the disk.
const PEER_SYNC_DELAY: Duration = Duration::from_secs(2);

/// Timeout for all nodes to discover each other.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(180);

fn main() {
    let mut options = std::env::args().skip(1).map(|word| word.parse::<usize>().expect("a number"));
    let objects = options.next().unwrap_or(500).max(10);
    let nodes = options.next().unwrap_or(3).clamp(2, 200);
    let origin = Origin::start();
    let paths = |kind: &str| -> Vec<String> {
        let path = |n| format!("/Packages/{kind}{n}-1-1.x86_64.rpm");
        let paths: Vec<String> = (0..objects).map(path).collect();
        (1..).zip(&paths).for_each(|(seed, path)| origin.put(path, Page::new(pseudo_random_bytes(seed, OBJECT_BYTES))));
        paths
    };
    let addresses: Vec<SocketAddr> = (0..nodes).map(|_| reserve_loopback_port()).collect();
    let seeds = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let site: Vec<Node> = addresses.iter().map(|address| start_node(&origin, *address, &seeds)).collect();
    let lone = start_node(&origin, reserve_loopback_port(), "");
    let deadline = Instant::now() + DISCOVERY_TIMEOUT;
    for node in &site {
        while node.status()["site"]["nodes"].as_array().unwrap().len() < nodes {
            assert!(Instant::now() < deadline, "the nodes did not discover each other");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    std::thread::sleep(PEER_SYNC_DELAY);
    println!("{nodes} nodes, {objects} objects of {OBJECT_BYTES} bytes, one client");
    let most = site.iter().map(|node| node.memory_mib("VmRSS")).max().unwrap_or(0);
    let alone = lone.memory_mib("VmRSS");
    println!("resident memory: at most {most} MiB per node in the site, {alone} MiB for a standalone node");

    let stored = paths("stored");
    let mut holder = Client::connect(&site[0], &origin);
    for path in &stored {
        holder.time_to_first_byte(path);
    }
    site[1].wait_for(|| {
        let status = site[1].status();
        status["site"]["nodes"].as_array().unwrap().iter().any(|node| node["objects"] == objects as u64)
    });
    std::thread::sleep(PEER_SYNC_DELAY);
    let mut client = Client::connect(&site[1], &origin);
    let mut peer: Vec<Duration> = stored.iter().map(|path| client.time_to_first_byte(path)).collect();
    std::thread::sleep(PEER_SYNC_DELAY);
    let mut own: Vec<Duration> = stored.iter().map(|path| client.time_to_first_byte(path)).collect();
    let by_peers = site[1].status()["traffic"]["peer_hits"].as_u64().unwrap();
    print_measurement("local hit, first byte", &mut own);
    print_measurement(&format!("peer hit, first byte ({by_peers} peer hits counted)"), &mut peer);

    let mut lone = Client::connect(&lone, &origin);
    let mut member = Client::connect(&site[1], &origin);
    let mut alone = Vec::new();
    let mut among = Vec::new();
    for (one, other) in paths("alone").iter().zip(paths("among")) {
        alone.push(lone.time_to_first_byte(one));
        among.push(member.time_to_first_byte(&other));
    }
    print_measurement("miss on a standalone node, first byte", &mut alone);
    print_measurement("miss on all nodes of the site, first byte", &mut among);
}

fn start_node(origin: &Origin, address: SocketAddr, seeds: &str) -> Node {
    let more = "[freshness]\npackage = \"immutable\"\n";
    let mut node = Node::new(address, &[origin.address()], more).with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
    if !seeds.is_empty() {
        node = node.with_env_var("IMIRROR_SITE_SEEDS", seeds);
    }
    node.run();
    node
}

/// A client that sends all its requests on one connection.
struct Client<'a> {
    connection: Connection,
    origin: &'a Origin,
}

impl<'a> Client<'a> {
    fn connect(node: &Node, origin: &'a Origin) -> Self {
        Self { connection: Connection::open(&node.address()), origin }
    }

    /// Downloads a file and returns the time to the first byte of its body.
    fn time_to_first_byte(&mut self, path: &str) -> Duration {
        let url = self.origin.url(path);
        let host = self.origin.address();
        let began = Instant::now();
        self.connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
        let (status, _) = self.connection.read_head().unwrap();
        assert!(status == 200 && self.connection.read(1).len() == 1);
        let took = began.elapsed();
        assert_eq!(self.connection.read(OBJECT_BYTES - 1).len(), OBJECT_BYTES - 1);
        took
    }
}

fn print_measurement(what: &str, times: &mut [Duration]) {
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
    println!("{what:<55} {:>7.3} ms (p10) {:>7.3} (p50) {:>7.3} (p90) {:>7.3} (p99)", at(10), at(50), at(90), at(99));
}
