//! Measures how long the first client of a site waits: a real apt downloads from a distant mirror, directly and through
//! empty caches. Then curl downloads many small files at once over HTTP/2, directly and through an empty node.
//!
//!     cargo run -p imirror-tests --example first_client_figures
//!
//! This program needs root and `tests/install-dependencies`. Set `IMIRROR_BIN` to measure a release binary. This is a
//! benchmark, not a test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use imirror_tests::namespace::Namespace;
use imirror_tests::nginx::Nginx;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use tempfile::TempDir;

const PACKAGE_COUNT: usize = 300;
const PACKAGE_SIZE: usize = 100_000;
const MIRROR_ROUND_TRIP: Duration = Duration::from_millis(150);

const SMALL_FILE_COUNT: usize = 100;
const SMALL_FILE_SIZE: usize = 20_000;
const PARALLEL_DOWNLOADS: usize = 50;

fn main() {
    measure_http2();
    measure_apt();
}

fn measure_http2() {
    let (authority, directory) = (CertificateAuthority::default(), TempDir::new().unwrap());
    let authority_file = directory.path().join("authority.pem");
    std::fs::write(&authority_file, authority.pem()).unwrap();
    for number in 1..=SMALL_FILE_COUNT {
        let body = [b"!<arch>\n".to_vec(), pseudo_random_bytes(number as u64, SMALL_FILE_SIZE - 8)].concat();
        std::fs::write(directory.path().join(format!("file{number}_1_all.deb")), body).unwrap();
    }
    let nginx = Nginx::start_http2_mirror(&authority, "", &format!("root {};", directory.path().display()));
    let mirror = start_delaying_relay(nginx.address()).to_string();
    let mut node = Node::new(reserve_loopback_port(), &[&mirror], "")
        .with_env_var("SSL_CERT_FILE", authority_file.to_str().unwrap());
    node.run();
    println!(
        "{SMALL_FILE_COUNT} files of {SMALL_FILE_SIZE} bytes over HTTP/2, {PARALLEL_DOWNLOADS} at a time, \
         with a round trip of {MIRROR_ROUND_TRIP:?}"
    );
    let mut direct = None;
    // curl multiplexes on its own connection to the mirror. The node speaks HTTP/1.1, so curl connects to it at once.
    for (path, base, mode) in [
        ("direct", format!("https://{mirror}"), "--http2"),
        ("empty node", format!("http://{}/HTTPS///{mirror}", node.address()), "--parallel-immediate"),
    ] {
        let (before, start) = (nginx.requests().len(), Instant::now());
        run_command(
            Command::new("curl")
                .args(["-fsS", "--fail-early", "--noproxy", "*", "--parallel", mode, "-o", "/dev/null"])
                .args(["--parallel-max", &PARALLEL_DOWNLOADS.to_string(), "--cacert", authority_file.to_str().unwrap()])
                .arg(format!("{base}/file[1-{SMALL_FILE_COUNT}]_1_all.deb")),
        );
        let seconds = start.elapsed().as_secs_f64();
        let ratio = seconds / *direct.get_or_insert(seconds);
        let connections: HashSet<u64> = nginx.requests()[before..].iter().map(|request| request.connection).collect();
        println!(
            "{path:<26} {seconds:5.2} s, {ratio:.2} times direct, connections to the mirror: {}",
            connections.len()
        );
    }
}

fn measure_apt() {
    let origin = start_debian_mirror();
    let mirror = start_delaying_relay(origin.address().parse().unwrap()).to_string();
    let proxy = |address: &str| format!("echo 'Acquire::http::Proxy \"http://{address}\";' >/etc/apt/apt.conf.d/proxy");
    let mut direct = None;
    let mut measure = |path: &str, setup: &str| {
        let before = origin.body_bytes_sent(".deb");
        let seconds = time_apt(&mirror, setup).as_secs_f64();
        let megabytes = (origin.body_bytes_sent(".deb") - before) as f64 / 1e6;
        let ratio = seconds / *direct.get_or_insert(seconds);
        println!("{path:<26} {seconds:5.1} s, {ratio:.2} times direct, {megabytes:.0} MB from the mirror");
    };
    println!(
        "apt-get update and {PACKAGE_COUNT} packages of {PACKAGE_SIZE} bytes, \
         with a round trip of {MIRROR_ROUND_TRIP:?}"
    );
    measure("direct", "");
    let node = Node::start(&[&mirror], "");
    measure(
        "empty node, setup script",
        &format!("curl -fsS http://{}/-/setup | sh -s -- --family apt", node.address()),
    );
    let node = Node::start(&[&mirror], "");
    measure("empty node, as a proxy", &proxy(&node.address()));
    let cacher = AptCacherNg::start();
    measure("empty apt-cacher-ng", &proxy(&cacher.address.to_string()));
}

/// Starts a mirror. apt only downloads the packages, so their content is arbitrary.
fn start_debian_mirror() -> Origin {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    // Accepted connections inherit `TCP_NODELAY`. Without that option, a response can wait for a delayed ACK.
    rustix::net::sockopt::set_tcp_nodelay(&listener, true).unwrap();
    let origin = Origin::start_on(listener);
    let mut index = String::new();
    for number in 1..=PACKAGE_COUNT {
        let (path, body) =
            (format!("pool/package{number}_1_all.deb"), pseudo_random_bytes(number as u64, PACKAGE_SIZE));
        index.push_str(&format!(
            "Package: package{number}\nVersion: 1\nArchitecture: all\nFilename: {path}\nSize: {PACKAGE_SIZE}\nSHA256: {}\n\n",
            sha256_hex(&body)
        ));
        origin.put(&format!("/debian/{path}"), Page::new(body));
    }
    let release = format!(
        "Suite: stable\nDate: Mon, 02 Jan 2023 03:04:05 UTC\nArchitectures: amd64\nComponents: main\n\
         SHA256:\n {} {} main/binary-amd64/Packages\n",
        sha256_hex(index.as_bytes()),
        index.len()
    );
    origin.put("/debian/dists/stable/main/binary-amd64/Packages", Page::new(index.into_bytes()));
    origin.put("/debian/dists/stable/InRelease", Page::new(clear_sign(&release)));
    origin
}

/// Clear-signs `text` with a throwaway key. apt does not know the key and accepts the source through `trusted=yes`, but
/// the signature makes apt send the same requests as for a real repository.
fn clear_sign(text: &str) -> Vec<u8> {
    let home = TempDir::new().unwrap();
    std::fs::write(home.path().join("Release"), text).unwrap();
    let script = "trap 'gpgconf --kill gpg-agent' EXIT
        gpg --batch --passphrase '' --quick-generate-key mirror@example.org ed25519 sign; gpg --batch --clearsign Release";
    run_command(Command::new("sh").args(["-ec", script]).env("GNUPGHOME", home.path()).current_dir(home.path()));
    std::fs::read(home.path().join("Release.asc")).unwrap()
}

/// Returns an address that relays to `server` with the delay of a distant link. The link's bandwidth is not limited.
fn start_delaying_relay(server: SocketAddr) -> SocketAddr {
    let listener = low_port_listener();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(server).unwrap();
            // The TCP handshake takes one round trip.
            let established = Instant::now() + MIRROR_ROUND_TRIP;
            forward_with_delay(client.try_clone().unwrap(), server.try_clone().unwrap(), established);
            forward_with_delay(server, client, established);
        }
    });
    address
}

/// Listens on a free port below 32768, because apt-cacher-ng 3.7 fails to resolve an address with a higher port.
fn low_port_listener() -> TcpListener {
    (20_000..32_768).find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok()).expect("a free port")
}

/// Copies one direction of a connection. Every byte arrives half a round trip after it was sent.
fn forward_with_delay(mut from: TcpStream, mut to: TcpStream, established: Instant) {
    to.set_nodelay(true).unwrap();
    let (link, in_flight) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 17];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ = link.send((Instant::now().max(established) + MIRROR_ROUND_TRIP / 2, buffer[..length].to_vec()));
        }
    });
    std::thread::spawn(move || {
        for (arrival, bytes) in in_flight {
            std::thread::sleep(arrival.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Runs `setup` on a new client and times its downloads. The client is an overlay of this machine whose changes stay in
/// memory.
fn time_apt(mirror: &str, setup: &str) -> Duration {
    let (namespace, directory) = (Namespace::new(), TempDir::new().unwrap());
    let mount = "mount -t tmpfs tmpfs \"$1\"; cd \"$1\"; mkdir upper work root
        mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
        mount --rbind /dev root/dev; mount -t proc proc root/proc";
    namespace.shell(mount, directory.path());
    let shell = |script: &str| {
        run_command(namespace.command("chroot").arg(directory.path().join("root")).args(["sh", "-ec", script]));
    };
    shell(&format!(
        "rm -rf /etc/apt/* /var/lib/apt/lists/* /var/cache/apt/*; mkdir /etc/apt/apt.conf.d; : >/var/lib/dpkg/status
         echo 'deb [trusted=yes arch=amd64] http://{mirror}/debian stable main' >/etc/apt/sources.list
         {setup}"
    ));
    let start = Instant::now();
    shell(&format!("apt-get -q update; apt-get -qy --download-only install $(seq -f package%g {PACKAGE_COUNT})"));
    start.elapsed()
}

fn run_command(command: &mut Command) {
    let output = command.env_remove("http_proxy").env_remove("no_proxy").output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// An apt-cacher-ng with an empty cache and default settings. It is killed when dropped.
struct AptCacherNg {
    address: SocketAddr,
    process: Child,
    _directory: TempDir,
}

impl AptCacherNg {
    fn start() -> Self {
        let (directory, address) = (TempDir::new().unwrap(), low_port_listener().local_addr().unwrap());
        let path = directory.path().display();
        let unpacked = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/apt-cacher-ng/usr");
        let process = Command::new(format!("{unpacked}/sbin/apt-cacher-ng"))
            .env("LD_LIBRARY_PATH", format!("{unpacked}/lib/{}-linux-gnu", std::env::consts::ARCH))
            .args(["ForeGround=1", "BindAddress=127.0.0.1", "AllowUserPorts=0"])
            .args([format!("Port={}", address.port()), format!("SocketPath={path}/socket")])
            .args([format!("CacheDir={path}"), format!("LogDir={path}")])
            .spawn()
            .expect("tests/install-dependencies has unpacked apt-cacher-ng");
        let cacher = Self { address, process, _directory: directory };
        let deadline = Instant::now() + Duration::from_secs(10);
        while TcpStream::connect(address).is_err() {
            assert!(Instant::now() < deadline, "apt-cacher-ng did not start");
            std::thread::yield_now();
        }
        cacher
    }
}

impl Drop for AptCacherNg {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}
