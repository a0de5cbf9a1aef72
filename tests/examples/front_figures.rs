//! Measures the overhead of a node in front of a central proxy (`[central_proxy]`): the added latency for pages and
//! tunnels, and the memory of idle tunnels. HAProxy is measured in the same role if it is installed. The simulated
//! central proxy responds immediately.
//!
//!     cargo run -p imirror-tests --example front_figures -- [REQUESTS [TUNNELS]]
//!
//! Set `IMIRROR_BIN` to measure another binary, such as a release build. This is a benchmark, so it reports timings
//! without judging them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use imirror::os::net::raise_open_file_limit;
use imirror_tests::node::{Node, reserve_loopback_port};

const PAGE_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
const GET_REQUEST: &str = "GET http://example.org/ HTTP/1.1\r\nHost: example.org\r\nUser-Agent: x\r\n\r\n";
const CONNECT_REQUEST: &str = "CONNECT example.org:443 HTTP/1.1\r\nHost: example.org:443\r\n\r\n";
const CONNECT_RESPONSE: &str = "HTTP/1.1 200 OK\r\n\r\n";

/// A minimal HAProxy configuration that also routes package requests to the node.
const HAPROXY_CONFIG: &str = "
global
  maxconn 8000
defaults
  mode http
  timeout connect 2s
  timeout client 1h
  timeout server 1h
frontend proxy
  bind LISTEN
  acl package path_end .deb .rpm
  use_backend nodes if package
  default_backend central
backend nodes
  server node NODE
backend central
  server central CENTRAL send-proxy
";

fn main() {
    raise_open_file_limit();
    let mut options = std::env::args().skip(1).map(|word| word.parse::<usize>().expect("a number"));
    let requests = options.next().unwrap_or(2000).max(10);
    let tunnels = options.next().unwrap_or(5000);
    let plain = start_central_proxy(false);
    let introduced = start_central_proxy(true);
    let listen = reserve_loopback_port();
    let section =
        format!("[central_proxy]\nlisten = \"{listen}\"\naddress = \"{introduced}\"\nlogin_for_packages = false\n");
    let node = Node::start(&[], &section);
    let haproxy = start_haproxy(introduced, &node);
    println!("{requests} sequential requests and {tunnels} idle tunnels");
    let mut ways = vec![("central proxy alone", plain, None), ("node in front", listen, Some(node.pid()))];
    ways.extend(haproxy.as_ref().map(|(process, address)| ("HAProxy in front", *address, Some(process.0.id()))));
    for (name, address, process) in ways {
        println!("{name}");
        let mut connection = open(address);
        print_measurement("GET on a reused connection", requests, || {
            send_request(&mut connection, GET_REQUEST, PAGE_RESPONSE)
        });
        print_measurement("GET on a new connection", requests, || {
            send_request(&mut open(address), GET_REQUEST, PAGE_RESPONSE)
        });
        print_measurement("opening a CONNECT tunnel", requests, || {
            send_request(&mut open(address), CONNECT_REQUEST, CONNECT_RESPONSE)
        });
        let mut tunnel = open(address);
        send_request(&mut tunnel, CONNECT_REQUEST, CONNECT_RESPONSE);
        print_measurement("round trip in a tunnel", requests, || send_request(&mut tunnel, "x", "x"));
        let Some(process) = process else { continue };
        let before = resident_memory_kib(process);
        let open: Vec<TcpStream> = (0..tunnels)
            .map(|_| {
                let mut tunnel = open(address);
                send_request(&mut tunnel, CONNECT_REQUEST, CONNECT_RESPONSE);
                tunnel
            })
            .collect();
        let after = resident_memory_kib(process);
        let count = open.len().max(1) as u64;
        println!(
            "  memory: {} MiB without idle tunnels, {} MiB with them, {} KiB per tunnel",
            before >> 10,
            after >> 10,
            (after - before) / count
        );
    }
}

/// Starts a proxy with canned responses. With `expects_proxy_header`, it expects each connection to start with a PROXY
/// protocol header.
fn start_central_proxy(expects_proxy_header: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = move || serve(stream, expects_proxy_header);
            std::thread::Builder::new().stack_size(64 << 10).spawn(serve).unwrap();
        }
    });
    address
}

fn serve(stream: TcpStream, expects_proxy_header: bool) {
    stream.set_nodelay(true).unwrap();
    let mut lines = BufReader::with_capacity(512, &stream);
    let mut line = String::new();
    if expects_proxy_header {
        let _ = lines.read_line(&mut line);
        assert!(line.is_empty() || line.starts_with("PROXY TCP4 "), "{line}");
    }
    loop {
        line.clear();
        if lines.read_line(&mut line).unwrap_or(0) == 0 {
            return;
        }
        let is_tunnel = line.starts_with("CONNECT");
        while line != "\r\n" {
            line.clear();
            if lines.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
        }
        if (&stream).write_all(if is_tunnel { CONNECT_RESPONSE } else { PAGE_RESPONSE }.as_bytes()).is_err() {
            return;
        }
        let mut byte = [0];
        if is_tunnel {
            while lines.read_exact(&mut byte).is_ok() && (&stream).write_all(&byte).is_ok() {}
            return;
        }
    }
}

/// A child process that is killed when dropped.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts HAProxy, or returns `None` if it is not installed.
fn start_haproxy(central: SocketAddr, node: &Node) -> Option<(KillOnDrop, SocketAddr)> {
    let listen = reserve_loopback_port();
    let file = node.dir().join("haproxy.cfg");
    let words = [("LISTEN", listen.to_string()), ("NODE", node.address()), ("CENTRAL", central.to_string())];
    let config = words.iter().fold(HAPROXY_CONFIG.to_owned(), |text, (word, address)| text.replace(word, address));
    std::fs::write(&file, config).unwrap();
    let mut command = Command::new("haproxy");
    let started = command.arg("-db").arg("-f").arg(file).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let process = KillOnDrop(started.ok()?);
    while TcpStream::connect(listen).is_err() {
        std::thread::sleep(Duration::from_millis(10));
    }
    Some((process, listen))
}

fn open(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends `request` and reads until the response ends with the same bytes as `response`.
fn send_request(stream: &mut TcpStream, request: &str, response: &str) {
    stream.write_all(request.as_bytes()).unwrap();
    let end = &response.as_bytes()[response.len().saturating_sub(5)..];
    let mut read = Vec::new();
    let mut buffer = [0; 1024];
    while !read.ends_with(end) {
        let len = stream.read(&mut buffer).unwrap();
        assert!(len > 0, "{}", String::from_utf8_lossy(&read));
        read.extend_from_slice(&buffer[..len]);
    }
}

fn print_measurement(what: &str, times: usize, mut ask: impl FnMut()) {
    let mut took: Vec<Duration> = (0..times)
        .map(|_| {
            let began = Instant::now();
            ask();
            began.elapsed()
        })
        .collect();
    took.sort_unstable();
    let at = |percent: usize| took[(took.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
    println!("  {what:<28} {:>7.3} ms (p10) {:>7.3} (p50) {:>7.3} (p90)", at(10), at(50), at(90));
}

/// Returns the resident memory of a process, in KiB.
fn resident_memory_kib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}
