//! Measures cache hits, alternating with nginx as a caching proxy. It also reports the node's memory after each kind of
//! load, and the time that a purge takes.
//!
//!     cargo run -p imirror-tests --example hit_figures -- [ROUNDS]
//!
//! Requires nginx, wrk and curl. Set `IMIRROR_BIN` to measure another binary, such as a release build. This is a
//! benchmark, so it reports timings without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, cpu_time};
use imirror_tests::pseudo_random_bytes;

const SECONDS_PER_MEASUREMENT: u32 = 4;

/// Files on the origin that have the same size, and are in a directory of their own.
#[derive(Clone, Copy)]
struct FileSet {
    directory: &'static str,
    count: usize,
    size: usize,
}

const SMALL_FILES: FileSet = FileSet { directory: "small", count: 2000, size: 20 << 10 };
const LARGE_FILES: FileSet = FileSet { directory: "large", count: 1, size: 256 << 20 };
const TINY_FILES: FileSet = FileSet { directory: "tiny", count: 20_000, size: 2000 };

/// A cache under test.
struct Cache {
    name: &'static str,
    address: SocketAddr,
    pid: u32,
}

fn main() {
    let rounds = std::env::args().nth(1).map_or(3, |word| word.parse::<usize>().expect("a number")).max(1);
    let dir = tempfile::tempdir().unwrap();
    for files in [SMALL_FILES, LARGE_FILES, TINY_FILES] {
        std::fs::write(dir.path().join(files.directory), pseudo_random_bytes(1, files.size)).unwrap();
    }
    let origin = Nginx::start_origin(&format!("root {}; rewrite ^(/[a-z]+) $1 break;", dir.path().display()));
    let nginx = Nginx::start_cache(origin.address());
    let node = Node::start(
        &[&origin.address().to_string()],
        "[freshness]\npackage = \"immutable\"\n[log]\naccess = \"off\"\n",
    );
    let caches = [
        Cache { name: "imirror", address: node.address().parse().unwrap(), pid: node.pid() },
        Cache { name: "nginx", address: nginx.address(), pid: nginx.pid() },
    ];
    print_memory(&node, "when idle");

    for (files, connection_counts) in [(SMALL_FILES, &[16, 512][..]), (LARGE_FILES, &[8])] {
        caches.iter().for_each(|cache| download_all(cache, origin.address(), files));
        let script = dir.path().join("requests.lua");
        std::fs::write(&script, wrk_script(origin.address(), files)).unwrap();
        for &connections in connection_counts {
            println!("hits of {} KiB on {connections} connections, median of {rounds}:", files.size >> 10);
            let samples: Vec<_> =
                (0..rounds).map(|_| caches.each_ref().map(|cache| measure_hits(cache, &script, connections))).collect();
            for (index, cache) in caches.iter().enumerate() {
                let [per_second, per_cpu_second] = [0, 1].map(|rate| median(samples.iter().map(|it| it[index][rate])));
                let gigabytes = files.size as f64 / 1e9;
                println!(
                    "  {:<8} {per_second:.0} per second ({:.1} GB/s), {per_cpu_second:.0} per CPU second ({:.2} s per GB)",
                    cache.name,
                    per_second * gigabytes,
                    1.0 / (per_cpu_second * gigabytes)
                );
            }
        }
    }
    print_memory(&node, "after the hits");

    let start = Instant::now();
    download_all(&caches[0], origin.address(), TINY_FILES);
    println!("{} misses of {} bytes: {:.1?}", TINY_FILES.count, TINY_FILES.size, start.elapsed());
    print_memory(&node, "after the misses");
    let start = Instant::now();
    let purge = node.command(&["purge", "--repo", &directory_url(origin.address(), TINY_FILES)]).output().unwrap();
    assert!(purge.status.success(), "{purge:?}");
    println!("{}: {:.1?}", String::from_utf8_lossy(&purge.stdout).lines().next().unwrap(), start.elapsed());
}

fn directory_url(origin: SocketAddr, files: FileSet) -> String {
    format!("http://{origin}/{}/", files.directory)
}

/// Downloads each file once through `cache`, 64 at a time.
fn download_all(cache: &Cache, origin: SocketAddr, files: FileSet) {
    let mut curl = Command::new("curl");
    curl.args(["-fs", "--no-progress-meter", "--parallel", "--parallel-max", "64", "--noproxy", ""]);
    curl.args(["--proxy", &cache.address.to_string()]);
    curl.arg(format!("{}p[1-{}]-1-1.x86_64.rpm", directory_url(origin, files), files.count));
    assert!(curl.stdout(Stdio::null()).status().expect("curl is installed").success());
}

/// Returns a script for wrk that requests the files one after the other, and then prints the number of files received
/// and the number of error responses. Files are counted by their bytes, so that unfinished downloads count in part.
fn wrk_script(origin: SocketAddr, files: FileSet) -> String {
    format!(
        r#"local requests, sent = {{}}, 0
        function init()
          for n = 1, {count} do
            requests[n] = wrk.format("GET", "{url}p" .. n .. "-1-1.x86_64.rpm", {{Host = "{origin}"}})
          end
        end
        function request() sent = sent + 1; return requests[sent % {count} + 1] end
        function done(summary) print(summary.bytes / {size} .. " " .. summary.errors.status) end"#,
        count = files.count,
        size = files.size,
        url = directory_url(origin, files),
    )
}

/// Returns the files served per second, and per second of the cache's CPU time.
fn measure_hits(cache: &Cache, script: &Path, connections: u32) -> [f64; 2] {
    let mut wrk = Command::new("wrk");
    wrk.args(["-t1", &format!("-c{connections}"), &format!("-d{SECONDS_PER_MEASUREMENT}"), "-s"]).arg(script);
    let before = cpu_time(cache.pid);
    let output = wrk.arg(format!("http://{}", cache.address)).output().expect("wrk is installed");
    let cpu_seconds = (cpu_time(cache.pid) - before).as_secs_f64();
    let output = String::from_utf8(output.stdout).unwrap();
    let (served, errors) = output.lines().last().and_then(|line| line.split_once(' ')).expect("the script's output");
    assert_eq!(errors, "0", "{output}");
    let served: f64 = served.parse().unwrap();
    [served / f64::from(SECONDS_PER_MEASUREMENT), served / cpu_seconds]
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Prints the node's own memory, which excludes the page cache.
fn print_memory(node: &Node, when: &str) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    println!("memory {when}: {} MiB", line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10);
}
