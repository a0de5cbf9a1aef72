//! Measures the CPU time of a large cache miss, alternating with nginx as a caching proxy and with BLAKE3 hashing
//! alone.
//!
//!     cargo run -p imirror-tests --example miss_figures -- [ROUNDS]
//!
//! Requires nginx. Set `IMIRROR_BIN` to measure another binary, such as a release build. This is a benchmark, so it
//! reports timings without judging them.
//!
//! A hypervisor may reclaim a guest's free memory, and faulting it back in can cost more than the miss itself. The
//! benchmark therefore touches the memory just before each miss and removes the cached file afterwards.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::fs::File;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, cpu_time, reserve_loopback_port};
use imirror_tests::pseudo_random_bytes;
use rustix::net::{RecvFlags, recv};
use rustix::time::{ClockId, clock_gettime};

const FILE_BYTES: usize = 256 << 20;
const CHUNK_BYTES: usize = 1 << 20;

fn main() {
    let rounds = std::env::args().nth(1).map_or(15, |word| word.parse::<usize>().expect("a number")).max(1);
    let dir = tempfile::tempdir().unwrap();
    let piece = pseudo_random_bytes(1, CHUNK_BYTES);
    write_repeated_chunk(&dir.path().join("package"), &piece, FILE_BYTES);
    let origin = Nginx::start_origin(&format!("root {}; rewrite ^ /package break;", dir.path().display()));
    let upstream = origin.address();
    let nginx = Nginx::start_cache(upstream);
    let mut node = Node::new(reserve_loopback_port(), &[&upstream.to_string()], "[log]\naccess = \"off\"\n");
    node.run();

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let mut hashing = Vec::new();
    let spare = dir.path().join("spare");
    let use_memory = || {
        for _ in 0..2 {
            write_repeated_chunk(&spare, &piece, 4 * FILE_BYTES);
            std::fs::remove_file(&spare).unwrap();
        }
    };
    for round in 0..rounds {
        let path = format!("/{round}/hello-1-1.x86_64.rpm");
        let url = format!("http://{upstream}{path}");
        ours.push(cpu_time_of(node.pid(), || {
            use_memory();
            download_and_discard(node.address().parse().unwrap(), &url);
        }));
        assert!(node.command(&["purge", &url]).output().unwrap().status.success());
        theirs.push(cpu_time_of(nginx.pid(), || {
            use_memory();
            download_and_discard(nginx.address(), &path);
        }));
        nginx.clear_cache();
        let before = clock_gettime(ClockId::ThreadCPUTime);
        let mut hasher = blake3::Hasher::new();
        for _ in 0..FILE_BYTES / CHUNK_BYTES {
            hasher.update(&piece);
        }
        std::hint::black_box(hasher.finalize());
        let taken = clock_gettime(ClockId::ThreadCPUTime) - before;
        hashing.push(Duration::try_from(taken).unwrap());
    }
    println!("{rounds} misses of {} MiB each; CPU time per GB", FILE_BYTES >> 20);
    print_measurement("imirror", ours);
    print_measurement("nginx", theirs);
    print_measurement("BLAKE3 alone", hashing);
}

/// Returns the CPU time that process `pid` uses from the start of `work` until the process is idle again.
fn cpu_time_of(pid: u32, work: impl FnOnce()) -> Duration {
    let rest = || {
        let mut last = cpu_time(pid);
        loop {
            std::thread::sleep(Duration::from_millis(300));
            let now = cpu_time(pid);
            if now == last {
                return now;
            }
            last = now;
        }
    };
    let before = rest();
    work();
    rest() - before
}

/// Downloads a file and discards it in the kernel (`MSG_TRUNC`, see tcp(7)), so that the client uses little CPU time.
fn download_and_discard(address: SocketAddr, target: &str) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut got = 0;
    loop {
        match recv(&stream, buffer.as_mut_slice(), RecvFlags::TRUNC).unwrap() {
            (_, 0) => break,
            (_, more) => got += more,
        }
    }
    assert!(got > FILE_BYTES, "only {got} bytes arrived");
}

fn write_repeated_chunk(path: &Path, piece: &[u8], size: usize) {
    let mut file = File::create(path).unwrap();
    (0..size / CHUNK_BYTES).for_each(|_| file.write_all(piece).unwrap());
}

fn print_measurement(who: &str, mut costs: Vec<Duration>) {
    costs.sort_unstable();
    let at = |place: usize| costs[place].as_secs_f64() / (FILE_BYTES as f64 / 1e9);
    println!("{who:<13} {:.2} s (median), {:.2} to {:.2}", at(costs.len() / 2), at(0), at(costs.len() - 1));
}
