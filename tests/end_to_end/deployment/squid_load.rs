//! Measures Squid's CPU time, bytes and requests for the same downloads in each setup. Only the deterministic values
//! are asserted: the bytes that pass through Squid and over the uplink.

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site_at_addresses;
use imirror_tests::squid::{Squid, deploy_file, free_loopback_addresses, generated_squid_config};

const PACKAGE_COUNT: u64 = 20;
const PACKAGE_BYTES: usize = 2_000_000;
/// The number of clients. Each downloads all packages sequentially.
const CLIENT_COUNT: usize = 8;

struct Measurements {
    cpu_seconds: f64,
    /// The bytes that Squid sent to clients, including headers.
    sent: u64,
    requests: usize,
    uplink: usize,
    stored: u64,
}

fn package_path(number: u64) -> String {
    format!("/pool/p{number}_1_amd64.deb")
}

/// Downloads a package through Squid. A redirect is followed directly, bypassing Squid.
fn download(squid: &mut Connection, origin: &Origin, number: u64) {
    let url = origin.url(&package_path(number));
    let host = origin.address();
    squid.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    let mut response = squid.read_response(false).expect("a response");
    if let Some(location) = response.header("location").map(ToOwned::to_owned) {
        let node = location.split('/').nth(2).unwrap().to_owned();
        let path = location.strip_prefix(&format!("http://{node}")).unwrap();
        response = imirror_tests::http::request(&node, "GET", path, &node, &[]);
    }
    let Response { status, body, .. } = response;
    assert_eq!((status, body == pseudo_random_bytes(number, PACKAGE_BYTES)), (200, true), "{url}");
}

fn measure_squid_load(lines: &str, origin: &Origin, squid: &mut Squid) -> Measurements {
    let before = origin.body_bytes_sent(".deb");
    squid.configure(&format!("{lines}http_access allow localhost\n"));
    let initialised = squid.command(&["-N", "-z"]).status().unwrap();
    assert!(initialised.success());
    squid.run();
    let idle = squid.cpu_seconds();
    std::thread::scope(|scope| {
        for _ in 0..CLIENT_COUNT {
            scope.spawn(|| {
                let mut connection = Connection::open(squid.address());
                (0..PACKAGE_COUNT).for_each(|number| download(&mut connection, origin, number));
            });
        }
    });
    let expected_requests = CLIENT_COUNT * usize::try_from(PACKAGE_COUNT).unwrap();
    // Skip the log line of the readiness check.
    let log = || -> Vec<String> {
        squid.read_file("access.log").lines().filter(|line| line.contains(" GET ")).map(ToOwned::to_owned).collect()
    };
    squid.wait_for("the log", || log().len() >= expected_requests);
    let log = log();
    let measurements = Measurements {
        cpu_seconds: squid.cpu_seconds() - idle,
        sent: log.iter().map(|line| line.split_whitespace().nth(4).unwrap().parse::<u64>().unwrap()).sum(),
        requests: log.len(),
        uplink: origin.body_bytes_sent(".deb") - before,
        stored: stored_bytes(&squid.dir().join("cache")),
    };
    squid.stop();
    measurements
}

/// Returns the total size of the files in `dir`.
fn stored_bytes(dir: &std::path::Path) -> u64 {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .map(|file| match file.path() {
            path if path.is_dir() => stored_bytes(&path),
            path => path.metadata().map_or(0, |file| if path.ends_with("swap.state") { 0 } else { file.len() }),
        })
        .sum()
}

fn start_two_nodes(origin: &Origin) -> Vec<Node> {
    start_site_at_addresses(&free_loopback_addresses(2), &[origin.address()], |_| String::new())
}

#[test]
#[ignore = "needs Squid"]
fn node_reduces_the_load_on_squid() {
    let origin = Origin::start();
    (0..PACKAGE_COUNT)
        .for_each(|number| origin.put(&package_path(number), Page::new(pseudo_random_bytes(number, PACKAGE_BYTES))));
    let total_bytes = PACKAGE_BYTES * usize::try_from(PACKAGE_COUNT).unwrap();
    let print_row = |name: &str, it: &Measurements| {
        eprintln!(
            "{name:28} {:6.2} CPU-s, {:6.1} MB in {} answers by Squid, {:5.1} MB stored by it, {:6.1} MB over the uplink",
            it.cpu_seconds,
            it.sent as f64 / 1e6,
            it.requests,
            it.stored as f64 / 1e6,
            it.uplink as f64 / 1e6
        );
    };
    let mut squid = Squid::new();
    let disk_cache_config = format!(
        "cache_dir ufs {}/cache 1000 16 16\nmaximum_object_size 100 MB\ncache_mem 8 MB\n",
        squid.dir().display()
    );
    let alone = measure_squid_load(&disk_cache_config, &origin, &mut squid);
    print_row("Squid alone", &alone);

    let site = start_two_nodes(&origin);
    let mut squid = Squid::new();
    let parents = measure_squid_load(&generated_squid_config(&site[0], &[]), &origin, &mut squid);
    print_row("nodes as parents", &parents);
    assert_eq!((parents.uplink, parents.stored), (total_bytes, 0));
    assert!(parents.sent > (total_bytes * CLIENT_COUNT) as u64);
    drop(site);

    let site = start_two_nodes(&origin);
    let mut squid = Squid::new();
    let program =
        format!("{} squid-rewrite --node {} --all --redirect", squid.imirror_binary_for_squid(), site[0].address());
    let lines = deploy_file("rewrite.conf", &[("/usr/bin/imirror squid-rewrite", &program)]);
    let redirected = measure_squid_load(&lines, &origin, &mut squid);
    print_row("redirected to the nodes", &redirected);
    assert_eq!(redirected.stored, 0);
    // On a busy machine, the Squid helper can time out and bypass a node. Squid then fetches that package itself.
    let fetched: u64 = site.iter().map(|node| node.status()["traffic"]["bytes_from_upstream"].as_u64().unwrap()).sum();
    assert!(fetched <= total_bytes as u64 && fetched > 0, "the nodes fetched {fetched} bytes");
    assert!(
        redirected.uplink as u64 <= fetched + redirected.sent,
        "{} in all, {fetched} by the nodes",
        redirected.uplink
    );
}
