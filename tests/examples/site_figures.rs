//! Measures a site of real nodes, each on its own simulated host: discovery time, idle traffic including packet headers
//! and acknowledgements, resource use per node, upstream requests, and the cost of a node failure.
//!
//!     cargo run -p imirror-tests --example site_figures -- [NODES [IDLE_SECONDS [SETTLING_SECONDS]]]
//!
//! Requires root. For more than 32 nodes, raise `net.ipv4.neigh.default.gc_thresh3`, because the kernel counts the
//! neighbours of all namespaces together. Set `IMIRROR_BIN` to measure another binary, such as that of another commit.
//! This is a benchmark, so it reports timings without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::time::{Duration, Instant};

use imirror_tests::http::Connection;
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, cpu_time};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use serde_json::Value;

const SITE_TOKEN: &str = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";
/// The number of clients per node that request the same package.
const CLIENTS_PER_NODE: usize = 4;
const MB: usize = 1_000_000;

fn main() {
    let mut options = std::env::args().skip(1).map(|word| word.parse::<u64>().expect("a number"));
    let nodes = options.next().unwrap_or(10).clamp(2, 200) as usize;
    let idle = Duration::from_secs(options.next().unwrap_or(30).max(1));
    // The delay before idle traffic is measured. Nodes repeat membership updates to their peers for a minute.
    let settling = Duration::from_secs(options.next().unwrap_or(75));
    let lan = Lan::new(nodes);
    let origin = Origin::start_on(lan.internet_host().listen());
    let alone = standalone_node_memory_kib(&lan);
    println!("{nodes} nodes");

    let began = Instant::now();
    let mut site: Vec<Node> = (0..nodes).map(|place| start_node(&lan, place)).collect();
    print_measurement("time to start all nodes", seconds_since(began), "s");
    wait_for_status_on_all_nodes(&site, |status| live_node_count(status) == nodes);
    print_measurement("time from first start until all nodes know each other", seconds_since(began), "s");

    measure_new_object_announcement(&origin, &site);
    measure_shared_download(&origin, &site);
    std::thread::sleep(settling);
    measure_idle_cost(&lan, &site, idle, alone);
    measure_sending_peer_failure(&lan, &origin, &mut site);
}

fn start_node(lan: &Lan, place: usize) -> Node {
    // A node finds all others through the address of the first node (the seed). Disabling mDNS keeps multicast out of
    // the measured traffic.
    let more = format!("[site]\nmdns = false\nseeds = [\"{}:3142\"]\n", lan.host(0).address());
    let mut node =
        Node::on_host(lan.host(place), &format!("n{place}"), &more).with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
    node.run();
    node
}

fn standalone_node_memory_kib(lan: &Lan) -> u64 {
    let node = start_node(lan, 0);
    std::thread::sleep(Duration::from_secs(2));
    resident_memory_kib(&node)
}

/// Caches an object on one node and measures how long it takes until all others know of it.
fn measure_new_object_announcement(origin: &Origin, site: &[Node]) {
    let path = "/Packages/known-1-1.x86_64.rpm";
    origin.put(path, Page::new(pseudo_random_bytes(1, 20_000)));
    site[0].get(&origin.url(path));
    let began = Instant::now();
    wait_for_status_on_all_nodes(&site[1..], |status| {
        nodes_of(status).any(|node| node["name"] == "n0" && node["objects"] == 1)
    });
    print_measurement(
        "time until all nodes know of a new object",
        seconds_since(began),
        "s (includes polling each node)",
    );
}

/// Requests the same uncached package from all nodes at once.
fn measure_shared_download(origin: &Origin, site: &[Node]) {
    let path = "/Packages/new-1-1.x86_64.rpm";
    let body = pseudo_random_bytes(2, 5 * MB);
    origin.put(path, Page::new(body.clone()));
    let url = origin.url(path);
    let some = &site[..site.len().min(5)];
    std::thread::scope(|scope| {
        for node in some.iter().flat_map(|node| std::iter::repeat_n(node, CLIENTS_PER_NODE)) {
            scope.spawn(|| assert!(node.get(&url).body == body));
        }
    });
    let what = format!("upstream requests for {} nodes x {CLIENTS_PER_NODE} clients", some.len());
    print_measurement(
        &what,
        origin.requests(path).len() as f64,
        &format!("({:.3} copies)", origin.body_bytes_sent(path) as f64 / body.len() as f64),
    );
}

fn measure_idle_cost(lan: &Lan, site: &[Node], idle: Duration, alone: u64) {
    let sums = || {
        let wire = (0..site.len())
            .map(|place| lan.sent_bytes_and_packets(place))
            .fold((0, 0), |(a, b), (c, d)| (a + c, b + d));
        (wire, site.iter().map(|node| cpu_time(node.pid())).sum::<Duration>())
    };
    let ((bytes, packets), busy) = sums();
    let began = Instant::now();
    std::thread::sleep(idle);
    let ((bytes_then, packets_then), busy_then) = sums();
    let each = |count: u64| count as f64 / site.len() as f64 / seconds_since(began);
    print_measurement("idle traffic per node, including packet headers", each(bytes_then - bytes), "B/s");
    print_measurement("idle packets sent per node", each(packets_then - packets), "/s");
    print_measurement("idle CPU time per node", each((busy_then - busy).as_millis() as u64), "ms/s");
    let most = site.iter().map(resident_memory_kib).max().unwrap_or(0);
    print_measurement(
        "highest resident memory of any node",
        most as f64 / 1024.0,
        &format!("MiB (standalone node: {:.1})", alone as f64 / 1024.0),
    );
}

/// Kills the node that has an object while a client of another node is downloading it.
fn measure_sending_peer_failure(lan: &Lan, origin: &Origin, site: &mut [Node]) {
    let path = "/Packages/long-1-1.x86_64.rpm";
    let body = pseudo_random_bytes(3, MB);
    origin.put(path, Page::new(body).with_repeated_body(100));
    let url = origin.url(path);
    site[0].get(&url);
    wait_for_status_on_all_nodes(&site[1..2], |status| {
        nodes_of(status).any(|node| node["name"] == "n0" && node["objects"] == 3)
    });
    lan.limit_host_bandwidth(0, "200mbit");
    let address = site[1].address().parse().unwrap();
    let mut client = Connection::from_stream(lan.host(1).connect(address).unwrap());
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.address()));
    client.read_head().unwrap();
    client.read(10 * MB);
    site[0].kill();
    let died = Instant::now();
    let rest = std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut longest = Duration::ZERO;
            let mut got = 10 * MB;
            let mut last = Instant::now();
            while got < 100 * MB {
                let read = client.read((100 * MB - got).min(64 * 1024)).len();
                assert!(read > 0, "the response ended after {got} bytes");
                longest = longest.max(last.elapsed());
                (got, last) = (got + read, Instant::now());
            }
            longest
        });
        wait_for_status_on_all_nodes(&site[1..], |status| {
            nodes_of(status).all(|node| node["name"] != "n0" || node["state"] == "suspect")
        });
        print_measurement("time until all peers suspect or drop a killed node", seconds_since(died), "s");
        wait_for_status_on_all_nodes(&site[1..], |status| nodes_of(status).all(|node| node["name"] != "n0"));
        print_measurement("time until all peers drop a killed node", seconds_since(died), "s");
        reader.join().unwrap()
    });
    print_measurement("longest client stall after the sending peer is killed", rest.as_secs_f64(), "s");
}

/// Waits until the status of every node satisfies `is_expected`. The nodes are polled concurrently, because a status
/// request can wait 0.4 seconds for a dead peer or for reverse DNS.
fn wait_for_status_on_all_nodes(site: &[Node], is_expected: impl Fn(&Value) -> bool + Sync) {
    std::thread::scope(|scope| {
        for node in site {
            scope.spawn(|| node.wait_for(|| is_expected(&status(node))));
        }
    });
}

fn status(node: &Node) -> Value {
    let response = node.request("GET", "/-/api/status", &node.address(), &[]);
    serde_json::from_slice(&response.body).unwrap()
}

fn nodes_of(status: &Value) -> impl Iterator<Item = &Value> {
    status["site"]["nodes"].as_array().unwrap().iter()
}

fn live_node_count(status: &Value) -> usize {
    nodes_of(status).filter(|node| node["state"] == "alive").count()
}

/// Returns the resident memory of a node, in KiB.
fn resident_memory_kib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

fn seconds_since(since: Instant) -> f64 {
    since.elapsed().as_secs_f64()
}

fn print_measurement(what: &str, figure: f64, unit: &str) {
    println!("{what:<55} {figure:>10.3} {unit}");
}
