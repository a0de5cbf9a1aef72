//! Measures how long a crowd of machines needs for one new package, with a node on each machine and with BitTorrent.
//!
//!     cargo run -p imirror-tests --example crowd_figures -- [MACHINES [RATE [SIZE]]]
//!
//! RATE is the speed of every link and of the uplink in Mbit/s, and SIZE is the package's size in MB. Requires root and
//! Debian's python3-libtorrent. Set `IMIRROR_BIN` to measure another binary. This is a benchmark, so it reports timings
//! without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

use imirror_tests::netns::{Host, Lan};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

const SITE_TOKEN: &str = "im1or3wk3tupeqhgzldojsxiidcpf2gk4zb33e5pn72";
const PACKAGE_PATH: &str = "pool/large_1_amd64.deb";
const INDEX_PATH: &str = "main/binary-amd64/Packages";

/// Each BitTorrent peer contacts the peers that are this many places after it, which gives short paths between all.
const SWARM_NEIGHBOURS: [usize; 4] = [1, 3, 7, 12];

fn main() {
    let mut arguments = std::env::args().skip(1).map(|word| word.parse::<usize>().expect("a number"));
    let [machines, megabits, megabytes] = [32, 10, 8].map(|default| arguments.next().unwrap_or(default).max(1));
    let package = pseudo_random_bytes(1, megabytes * 1_000_000);
    let bound = (megabytes * 8) as f64 / megabits as f64;
    println!("{machines} machines, {megabits} Mbit/s, {megabytes} MB: one copy takes {bound:.1} s");
    // The last host is upstream.
    let lan = Lan::new(machines + 1);
    (0..=machines).for_each(|host| lan.limit_host_bandwidth_with_queue(host, &format!("{megabits}mbit"), "50ms"));
    for (name, run) in [("imirror", run_nodes as fn(&Lan, usize, &[u8]) -> Vec<f64>), ("libtorrent", run_swarm)] {
        let before = lan.bytes_sent_by(machines);
        let mut seconds = run(&lan, machines, &package);
        seconds.sort_by(f64::total_cmp);
        let median = seconds[machines / 2];
        let last = seconds[machines - 1];
        let copies = (lan.bytes_sent_by(machines) - before) as f64 / package.len() as f64;
        println!("{name}: median {median:.1} s, last {last:.1} s, {copies:.2} copies on the uplink");
    }
}

/// Runs `download` for all `machines` at once, and returns the seconds that each took.
fn time_each<T: Send>(machines: &mut [T], download: impl Fn(&mut T) + Sync) -> Vec<f64> {
    let started = Instant::now();
    let timed = |machine| {
        download(machine);
        started.elapsed().as_secs_f64()
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = machines.iter_mut().map(|machine| scope.spawn(move || timed(machine))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn run_nodes(lan: &Lan, machines: usize, package: &[u8]) -> Vec<f64> {
    let origin = Origin::start_on(lan.host(machines).listen());
    let size = package.len();
    let digest = sha256_hex(package);
    let index = format!("Package: large\nVersion: 1\nFilename: {PACKAGE_PATH}\nSize: {size}\nSHA256: {digest}\n\n");
    let release = format!("Suite: stable\nSHA256:\n {} {} {INDEX_PATH}\n", sha256_hex(index.as_bytes()), index.len());
    let metadata = [("Release", release), (INDEX_PATH, index)].map(|(name, text)| {
        let path = format!("/debian/dists/stable/{name}");
        origin.put(&path, Page::new(text.into_bytes()));
        origin.url(&path)
    });
    let path = format!("/debian/{PACKAGE_PATH}");
    origin.put(&path, Page::new(package.to_vec()));
    let start = |number| {
        let node = Node::on_host(lan.host(number), &format!("n{number}"), "");
        let mut node = node.with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN);
        node.run();
        node
    };
    let mut nodes: Vec<Node> = (0..machines).map(start).collect();
    for node in &nodes {
        let metrics = || String::from_utf8(node.request("GET", "/-/metrics", &node.address(), &[]).body).unwrap();
        node.wait_for(|| metrics().contains(&format!("imirror_site_nodes {machines}\n")));
        metadata.iter().for_each(|url| assert_eq!(node.get(url).status, 200));
    }
    time_each(&mut nodes, |node| assert!(node.get(&origin.url(&path)).body == package))
}

fn run_swarm(lan: &Lan, machines: usize, package: &[u8]) -> Vec<f64> {
    let directories: Vec<_> = (0..=machines).map(|_| tempfile::tempdir().unwrap()).collect();
    let original = directories[machines].path().join("package");
    std::fs::write(&original, package).unwrap();
    let start = |number: usize| {
        let neighbours = SWARM_NEIGHBOURS.map(|step| lan.host((number + step) % (machines + 1)));
        start_peer(lan.host(number), &original, directories[number].path(), &neighbours)
    };
    let mut peers: Vec<Child> = (0..=machines).map(start).collect();
    peers.iter_mut().for_each(read_empty_line);
    let seconds = time_each(&mut peers[..machines], |peer| {
        peer.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        read_empty_line(peer);
    });
    for mut peer in peers {
        peer.kill().and_then(|()| peer.wait()).unwrap();
    }
    seconds
}

fn start_peer(host: &Host, original: &Path, directory: &Path, neighbours: &[&Host]) -> Child {
    let mut command = host.command("/usr/bin/python3");
    command.args(["-c", include_str!("crowd_swarm.py"), &host.address().to_string()]).args([original, directory]);
    command.args(neighbours.iter().map(|neighbour| neighbour.address().to_string()));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
}

fn read_empty_line(peer: &mut Child) {
    peer.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("a running peer; is python3-libtorrent installed?");
}
