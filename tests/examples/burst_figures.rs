//! Measures empty nodes under a burst: each client downloads three different packages of 2.5 MiB at once, and checks every
//! byte. One more client of each node requests cached files meanwhile, which the node has not opened since its start.
//!
//!     cargo run -p imirror-tests --example burst_figures -- [NODES [CLIENTS [SECONDS]]]
//!
//! The mirror takes `SECONDS` for each package. The default is 0, for a mirror that is faster than the nodes. With 1,000
//! clients, the run needs 8 GB of disk space and a limit of 20,000 open files. Set `IMIRROR_BIN` to measure another binary,
//! such as a release build. This is a benchmark, so it reports timings without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use imirror_tests::http::connect_from;
use imirror_tests::node::{Node, cpu_time, reserve_loopback_port};
use imirror_tests::site::{configure_site_node, wait_until_joined};
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use rustix::process::{Resource, Rlimit, setrlimit};
use sha2::{Digest, Sha256};

const PACKAGES_PER_CLIENT: usize = 3;
const PIECE_BYTES: usize = 128 << 10;
const PIECE_COUNT: u32 = 20;
const CACHED_FILE_COUNT: usize = 300;
const CACHED_FILE_BYTES: usize = 50_000;
const HIT_INTERVAL: Duration = Duration::from_millis(50);
const WATCHER_MODE: &str = "--time-hits";
const RELEASE_PATH: &str = "/debian/dists/stable/InRelease";
const INDEX_PATH: &str = "/debian/dists/stable/main/binary-amd64/Packages";

/// A repository whose packages repeat one piece and end with their number, so that they take no memory.
struct Mirror {
    address: String,
    piece: Vec<u8>,
    release: String,
    index: String,
    /// The file with each of these paths is the part of the piece that begins at the path's index.
    cached_paths: Vec<String>,
    pause_per_piece: Duration,
}

fn main() {
    if let [_, mode, node, urls @ ..] = &Vec::from_iter(std::env::args())[..]
        && mode == WATCHER_MODE
    {
        return time_hits(node, urls);
    }
    let argument = |place, default| std::env::args().nth(place).map_or(default, |word| word.parse().expect("a number"));
    let (node_count, client_count, seconds): (usize, usize, usize) =
        (argument(1, 1), argument(2, 1000), argument(3, 0));
    setrlimit(Resource::Nofile, Rlimit { current: Some(20_000), maximum: Some(20_000) }).unwrap();
    let package_count = client_count * PACKAGES_PER_CLIENT;
    let mirror = Mirror::start(package_count, Duration::from_secs(seconds as u64));
    let nodes = start_nodes(node_count, &mirror);

    let start = Barrier::new(package_count + node_count + 1);
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let download = |package: usize| {
            let client = package / PACKAGES_PER_CLIENT;
            let [high, low] = u16::try_from(client).unwrap().to_be_bytes();
            yield_cpu_to_watchers();
            start.wait();
            let stream = connect_from([127, 1, high, low], nodes[client % node_count].address().parse().unwrap());
            mirror.download_and_check(stream, package).inspect_err(|error| eprintln!("p{package}: {error}")).is_ok()
        };
        let downloads: Vec<_> = (0..package_count).map(|package| scope.spawn(move || download(package))).collect();
        let watchers: Vec<_> =
            nodes.iter().map(|node| scope.spawn(|| watch(node, &mirror, &start, &is_over))).collect();
        start.wait();
        let started_at = Instant::now();

        let intact = downloads.into_iter().map(|download| download.join().unwrap()).filter(|is_ok| *is_ok).count();
        is_over.store(true, Ordering::Relaxed);
        println!("{intact} of {package_count} packages are intact after {:.1} s", started_at.elapsed().as_secs_f64());
        watchers.into_iter().for_each(|watcher| println!("{}", watcher.join().unwrap()));
    });
}

/// Starts nodes that have the repository's metadata, and some other files on their disks.
fn start_nodes(count: usize, mirror: &Mirror) -> Vec<Node> {
    let addresses: Vec<_> = (0..count).map(|_| reserve_loopback_port()).collect();
    let fill_node = |index| {
        let node = configure_site_node(index, &addresses, &[&mirror.address], "");
        // In a session of its own, the node shares the CPU with this program instead of with each of its threads.
        let node = node.wrapped_in(&["setsid"]);
        let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", "20GiB").with_shipped_lease_timeout();
        node.run();
        (0..CACHED_FILE_COUNT).for_each(|file| assert_eq!(node.get(&mirror.cached_url(file)).status, 200));
        // The next node must not find these files at a peer.
        node.stop();
        node
    };
    let mut nodes: Vec<_> = (0..count).map(fill_node).collect();
    nodes.iter_mut().for_each(Node::run);
    let nodes = wait_until_joined(nodes);
    for node in &nodes {
        for path in [RELEASE_PATH, INDEX_PATH] {
            assert_eq!(node.get(&format!("http://{}{path}", mirror.address)).status, 200);
        }
    }
    nodes
}

/// Requests cached files from `node` until the burst is over, and describes their times and the node's resources.
fn watch(node: &Node, mirror: &Mirror, start: &Barrier, is_over: &AtomicBool) -> String {
    // A thread of this process would also wait for the locks that its thousands of other threads hold.
    let mut command = Command::new("setsid");
    command.arg(std::env::current_exe().unwrap()).args([WATCHER_MODE, &node.address()]);
    command.args((0..CACHED_FILE_COUNT).map(|file| mirror.cached_url(file)));
    let client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    start.wait();

    let mut anonymous_mib = 0;
    while !is_over.load(Ordering::Relaxed) {
        anonymous_mib = anonymous_mib.max(node.memory_mib("RssAnon"));
        thread::sleep(HIT_INTERVAL);
    }
    format!(
        "memory: {anonymous_mib} MiB anonymous, {} MiB in all; CPU time: {:.1} s; {}",
        node.memory_mib("VmHWM"),
        cpu_time(node.pid()).as_secs_f64(),
        String::from_utf8(client.wait_with_output().unwrap().stdout).unwrap()
    )
}

/// Requests `urls` from `node` until standard input ends, and prints the times to their first bytes.
fn time_hits(node: &str, urls: &[String]) {
    let input = thread::spawn(|| io::stdin().read_to_end(&mut Vec::new()));
    let mut waits = Vec::new();
    for url in urls.iter().cycle().take_while(|_| !input.is_finished()) {
        let started_at = Instant::now();
        let mut response = get(TcpStream::connect(node).unwrap(), url).unwrap();
        waits.push(started_at.elapsed().as_millis());
        response.read_exact(&mut vec![0; CACHED_FILE_BYTES]).unwrap();
        thread::sleep(HIT_INTERVAL);
    }
    waits.sort_unstable();
    let (median, longest) = (waits[waits.len() / 2], waits[waits.len() - 1]);
    print!("first byte of {} hits: {median} ms (median), {longest} ms at most", waits.len());
}

impl Mirror {
    fn start(package_count: usize, time_per_package: Duration) -> Arc<Self> {
        let piece = [b"!<arch>\n", &pseudo_random_bytes(1, PIECE_BYTES - 8)[..]].concat();
        let common = Sha256::new_with_prefix(piece.repeat(PIECE_COUNT as usize));
        let paragraph = |number: usize| {
            let digest = HEXLOWER.encode(&common.clone().chain_update(number.to_le_bytes()).finalize());
            let file = format!("Filename: pool/p{number}_1_all.deb\nSize: {}\nSHA256: {digest}", package_bytes());
            format!("Package: p{number}\nVersion: 1\nArchitecture: all\n{file}\n\n")
        };
        let index: String = (0..package_count).map(paragraph).collect();
        let listed = format!("{} {} main/binary-amd64/Packages", sha256_hex(index.as_bytes()), index.len());
        let release = format!("Suite: stable\nDate: Sat, 01 Nov 2025 00:00:00 UTC\nSHA256:\n {listed}\n");

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        rustix::net::listen(&listener, 4096).unwrap();
        // A real mirror's unsent data is on another machine. Here it would exhaust `tcp_mem`, and the kernel would then
        // drop the packets of all connections.
        rustix::net::sockopt::set_socket_send_buffer_size(&listener, 64 << 10).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let cached_path = |file| format!("/debian/dists/old/by-hash/SHA256/{}", sha256_hex(file));
        let cached_paths = piece.windows(CACHED_FILE_BYTES).take(CACHED_FILE_COUNT).map(cached_path).collect();
        let mirror = Arc::new(Self {
            address,
            piece,
            release,
            index,
            cached_paths,
            pause_per_piece: time_per_package / PIECE_COUNT,
        });
        let server = mirror.clone();
        thread::spawn(move || {
            yield_cpu_to_watchers();
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                thread::spawn(move || server.respond(&stream));
            }
        });
        mirror
    }

    fn respond(&self, mut stream: &TcpStream) -> io::Result<()> {
        let request = read_head(&mut BufReader::new(stream))?;
        let path = request.split(' ').nth(1).unwrap_or_default();
        let head = |length: usize| {
            format!("HTTP/1.1 200 OK\r\nETag: \"1\"\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n")
        };
        let number = path.strip_prefix("/debian/pool/p").and_then(|name| name.strip_suffix("_1_all.deb"));
        let Some(number) = number.and_then(|number| number.parse::<usize>().ok()) else {
            let body = match path {
                RELEASE_PATH => self.release.as_bytes(),
                INDEX_PATH => self.index.as_bytes(),
                _ => {
                    let start = self.cached_paths.iter().position(|it| it == path).ok_or(io::ErrorKind::NotFound)?;
                    &self.piece[start..][..CACHED_FILE_BYTES]
                }
            };
            return stream.write_all(&[head(body.len()).as_bytes(), body].concat());
        };

        stream.write_all(head(package_bytes()).as_bytes())?;
        for _ in 0..PIECE_COUNT {
            stream.write_all(&self.piece)?;
            thread::sleep(self.pause_per_piece);
        }
        stream.write_all(&number.to_le_bytes())
    }

    /// Returns the URL of a file that needs no revalidation, because its URL contains its digest.
    fn cached_url(&self, number: usize) -> String {
        format!("http://{}{}", self.address, self.cached_paths[number % CACHED_FILE_COUNT])
    }

    fn download_and_check(&self, stream: TcpStream, number: usize) -> io::Result<()> {
        let mut body = get(stream, &format!("http://{}/debian/pool/p{number}_1_all.deb", self.address))?;
        let mut buffer = vec![0; PIECE_BYTES];
        let end = number.to_le_bytes();
        for expected in std::iter::repeat_n(&self.piece[..], PIECE_COUNT as usize).chain([&end[..]]) {
            let received = &mut buffer[..expected.len()];
            body.read_exact(received)?;
            if received != expected {
                return Err(io::Error::other("wrong bytes"));
            }
        }
        Ok(())
    }
}

/// Requests `url` through the node at the other end of `stream`, and returns the body of a successful response.
fn get(mut stream: TcpStream, url: &str) -> io::Result<BufReader<TcpStream>> {
    // This is how long apt and dnf wait for the next byte.
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    let host = url.split('/').nth(2).unwrap();
    stream.write_all(format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes())?;
    let mut response = BufReader::new(stream);
    let head = read_head(&mut response)?;
    if head.starts_with("HTTP/1.1 200 ") { Ok(response) } else { Err(io::Error::other(head)) }
}

/// Lowers the priority of this thread and its later children, so that a hit's time is not spent waiting for them.
fn yield_cpu_to_watchers() {
    rustix::process::setpriority_process(None, 19).unwrap();
}

fn package_bytes() -> usize {
    PIECE_BYTES * PIECE_COUNT as usize + size_of::<usize>()
}

fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    Ok(head)
}
