//! Simulates a release day, when all clients download the same packages over slow links and a slow uplink. It compares
//! a site, a single node and no cache with the theoretical minimum time.
//!
//!     cargo run -p imirror-tests --example release_day -- [NODES [CLIENTS [LINK [UPLINK [SIZE]]]]]
//!
//! CLIENTS is the number of clients per node. LINK is the bandwidth of each node and UPLINK that of the internet
//! connection, both in MiB/s. SIZE is the total package size in MiB. Requires root. Set `IMIRROR_BIN` to measure
//! another binary, and `IMIRROR_SITE_ONLY` to skip the comparisons. This is a benchmark, so it reports timings without
//! judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::sync::Barrier;
use std::time::{Duration, Instant};

use imirror_tests::http::Connection;
use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;

const SITE_TOKEN: &str = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";
const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
/// A realistic mix of sizes: most packages are small, but a few large ones account for most of the bytes.
const PACKAGE_SIZES: [usize; 8] = [60 * KIB, 2 * MIB, 20 * KIB, 350 * KIB, 6 * MIB, 150 * KIB, 900 * KIB, 40 * KIB];

/// A package that every client downloads.
struct Package {
    path: String,
    size: usize,
}

fn main() {
    let mut options = std::env::args().skip(1).map(|word| word.parse::<usize>().expect("a number"));
    let mut wish = |default| options.next().unwrap_or(default).max(1);
    let (nodes, clients, line, uplink, list) = (wish(5), wish(4), wish(10), wish(40), wish(24));
    println!("{nodes} nodes with {clients} clients each, links of {line} MiB/s, an uplink of {uplink} MiB/s");
    let lan = Lan::new(nodes + 1);
    // The clients' own link is not throttled.
    let clients_host = lan.host(nodes);
    (0..nodes).for_each(|place| lan.limit_host_bandwidth(place, &format!("{}bit", line * MIB * 8)));
    lan.limit_uplink(&format!("{}bit", uplink * MIB * 8));
    let origin = Origin::start_on(lan.internet_host().listen());

    let packages = publish_packages(&origin, "new", list * MIB);
    let size = packages.iter().map(|package| package.size).sum::<usize>() as f64;
    let site: Vec<Node> = (0..nodes).map(|place| start_node(&lan, place)).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == nodes));
    let before: Vec<u64> = (0..nodes).map(|place| lan.bytes_sent_by(place)).collect();
    let gateways = (0..nodes * clients).map(|client| site[client % nodes].address());
    let times = time_concurrent_clients(clients_host, &origin, &packages, gateways);
    let sent: Vec<f64> = (0..nodes).map(|place| (lan.bytes_sent_by(place) - before[place]) as f64).collect();
    let (line, uplink) = ((line * MIB) as f64, (uplink * MIB) as f64);
    let share = (nodes - 1) as f64 / nodes as f64;
    print_measurement("site", &times, (size / uplink).max((clients as f64 + share) * size / line));
    let (most, mean) = (sent.iter().copied().fold(0.0, f64::max), sent.iter().sum::<f64>() / nodes as f64);
    println!("  busiest node / mean load {:>6.2}", most / mean);
    let copies = packages.iter().map(|package| origin.body_bytes_sent(&package.path)).sum::<usize>() as f64 / size;
    let requests = packages.iter().map(|package| origin.requests(&package.path).len()).sum::<usize>();
    println!("  copies from upstream     {copies:>6.2} ({requests} requests for {} packages)", packages.len());
    drop(site);
    if std::env::var_os("IMIRROR_SITE_ONLY").is_some() {
        return;
    }

    let all = nodes * clients;
    let packages = publish_packages(&origin, "one", list * MIB);
    let node = start_node(&lan, 0);
    let times = time_concurrent_clients(clients_host, &origin, &packages, (0..all).map(|_| node.address()));
    print_measurement("one node", &times, (size / uplink).max(all as f64 * size / line));
    let times =
        time_concurrent_clients(clients_host, &origin, &packages, (0..all).map(|_| origin.address().to_owned()));
    print_measurement("no cache", &times, all as f64 * size / uplink);
}

/// Publishes new packages of mixed sizes that total at least `bytes`.
fn publish_packages(origin: &Origin, name: &str, bytes: usize) -> Vec<Package> {
    let mut left = bytes;
    let mut packages = Vec::new();
    for (number, size) in PACKAGE_SIZES.iter().cycle().enumerate() {
        let path = format!("/Packages/{name}{number}-1-1.x86_64.rpm");
        // A node does not revalidate a package whose checksum it knows from repository metadata. This benchmark has no
        // metadata, so it prevents revalidation with a long `max-age`.
        origin.put(
            &path,
            Page::new(pseudo_random_bytes(number as u64, *size)).with_header("Cache-Control: max-age=86400"),
        );
        packages.push(Package { path, size: *size });
        left = left.saturating_sub(*size);
        if left == 0 {
            break;
        }
    }
    packages
}

/// Starts one client for each address in `gateways` (a node or the origin), all at once. Each client downloads every
/// package from its address on one connection. Returns the clients' durations, sorted.
fn time_concurrent_clients(
    from: &Host,
    origin: &Origin,
    packages: &[Package],
    gateways: impl ExactSizeIterator<Item = String>,
) -> Vec<Duration> {
    let barrier = Barrier::new(gateways.len());
    let mut times: Vec<Duration> = std::thread::scope(|scope| {
        let clients: Vec<_> = gateways
            .map(|gateway| {
                let barrier = &barrier;
                scope.spawn(move || {
                    let mut connection = Connection::from_stream(from.connect(gateway.parse().unwrap()).unwrap());
                    barrier.wait();
                    let began = Instant::now();
                    for Package { path, size } in packages {
                        let (url, host) = (origin.url(path), origin.address());
                        connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
                        let response = connection.read_response(false).expect("a response");
                        assert!(response.status == 200 && response.body.len() == *size, "{path}: {}", response.status);
                    }
                    began.elapsed()
                })
            })
            .collect();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    times.sort_unstable();
    times
}

fn start_node(lan: &Lan, place: usize) -> Node {
    let more = format!("[site]\nmdns = false\nseeds = [\"{}:3142\"]\n", lan.host(0).address());
    let mut node =
        Node::on_host(lan.host(place), &format!("n{place}"), &more).with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
    node.run();
    node
}

fn live_node_count(node: &Node) -> usize {
    let response = node.request("GET", "/-/api/status", &node.address(), &[]);
    let status: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    status["site"]["nodes"].as_array().unwrap().iter().filter(|node| node["state"] == "alive").count()
}

fn print_measurement(who: &str, times: &[Duration], need: f64) {
    let (median, last) = (times[times.len() / 2].as_secs_f64(), times[times.len() - 1].as_secs_f64());
    println!("{who}: theoretical minimum {need:.1} s");
    println!("  last client              {last:>6.1} s, {:.2} times the minimum", last / need);
    println!("  median client            {median:>6.1} s, {:.2} times the minimum", median / need);
}
