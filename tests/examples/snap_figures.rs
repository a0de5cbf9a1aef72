//! Measures how long `snap download` takes for a snap of 500 MB from a warm node, alternating with nginx as a plain
//! HTTP server on the node's host. It also reports the peak memory of the local proxy.
//!
//!     cargo run -p imirror-tests --example snap_figures -- [ROUNDS]
//!
//! Requires root, nginx and `tests/install-dependencies`. Set `IMIRROR_BIN` to measure another binary, such as a
//! release build. This is a benchmark, so it reports timings without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::time::Instant;

use imirror_tests::local_proxy::LocalProxy;
use imirror_tests::netns::Lan;
use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, memory_mib};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::snap_store::{SnapStore, downloaded_snap_path, snap_download};
use imirror_tests::tls::CertificateAuthority;

const MEGABYTE: usize = 1_000_000;
const SNAP_MEGABYTES: usize = 500;

fn main() {
    let rounds = std::env::args().nth(1).map_or(5, |word| word.parse::<usize>().expect("a number")).max(1);
    let lan = Lan::new(2);
    let dir = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::default();
    let server = lan.host(0);
    let client = lan.host(1);
    let host = lan.internet_host().address().to_string();
    let bundle = dir.path().join("ca.pem");
    fs::write(&bundle, authority.pem()).unwrap();
    let listener = lan.internet_host().run_in_network_namespace(|| TcpListener::bind((host.as_str(), 443)).unwrap());
    let direct_url = format!("https://{host}");
    let store = SnapStore::start(
        Origin::start_tls_on(listener, authority.server_config(&host, (2000, 2100))),
        &direct_url,
        &direct_url,
    );
    for name in ["cached", "plain"] {
        store.publish(name, Page::new(pseudo_random_bytes(1, MEGABYTE)).with_repeated_body(SNAP_MEGABYTES));
    }

    let mut node = Node::on_host(server, "node", "")
        .with_env_var("SSL_CERT_FILE", bundle.to_str().unwrap())
        .with_env_var("IMIRROR_CACHE_SIZE", "4GiB");
    node.run();
    let proxy = client.run_in_network_namespace(|| LocalProxy::start(&node, &bundle));
    let proxy_url = format!("http://{}/snap/{host}/", proxy.address());
    // The first download fills the node's cache, and provides the file that nginx serves.
    client.run_in_network_namespace(|| snap_download(&proxy_url, &bundle, dir.path(), "cached"));
    fs::rename(downloaded_snap_path(dir.path(), "cached"), dir.path().join("snap")).unwrap();
    let address = SocketAddr::new(server.address(), 80);
    let root = format!("root {};", dir.path().display());
    let _nginx = server.run_in_network_namespace(|| Nginx::start_origin_at(address, &root));
    store.edit("plain", |snap| snap["download"]["url"] = format!("http://{address}/snap").into());

    let seconds_for = |api_url: &str, name: &str| {
        let target = tempfile::tempdir().unwrap();
        let start = Instant::now();
        client.run_in_network_namespace(|| snap_download(api_url, &bundle, target.path(), name));
        start.elapsed().as_secs_f64()
    };
    for rate in ["1gbit", "10gbit"] {
        lan.limit_host_bandwidth(1, rate);
        let (ours, theirs) =
            (0..rounds).map(|_| (seconds_for(&proxy_url, "cached"), seconds_for(&direct_url, "plain"))).unzip();
        println!("{rounds} downloads of {SNAP_MEGABYTES} MB each over a link of {rate}");
        println!("ratio   {:.2}", print_median("imirror", ours) / print_median("nginx", theirs));
    }
    println!("peak memory of the local proxy: {} MiB", memory_mib(proxy.pid(), "VmHWM"));
    assert_eq!(store.bytes_sent("cached"), SNAP_MEGABYTES * MEGABYTE, "the node was bypassed: {}", proxy.log());
}

/// Prints the median and the range of `seconds`, and returns the median.
fn print_median(who: &str, mut seconds: Vec<f64>) -> f64 {
    seconds.sort_by(f64::total_cmp);
    let median = seconds[seconds.len() / 2];
    println!("{who:<7} {median:.2} s (median), {:.2} to {:.2}", seconds[0], seconds[seconds.len() - 1]);
    median
}
