//! Tests that many downloads or a stalled disk make a node slower, but never stop it.

use std::process::{Child, Command};

use imirror_tests::http::{Connection, connect_from};
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, is_healthy, reserve_loopback_port, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{pseudo_random_bytes, sha256_hex};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const CACHED_CONTENT: &[u8] = &[7; 5000];

/// A package of this size is hashed by a second job, for which its download waits.
const PACKAGE_BYTES: usize = 1_100_000;

/// The part of each package that the mirror sends at once. It is enough to start the hashing job.
const FIRST_PART_BYTES: usize = 400_000;

#[test]
fn more_downloads_than_writers_hold_no_threads_and_delay_no_hit() {
    download_different_packages_at_once(100);
}

#[test]
#[ignore = "needs a hard limit of 4,096 open files"]
fn more_downloads_than_blocking_threads_hold_no_threads_and_delay_no_hit() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    download_different_packages_at_once(600);
}

fn download_different_packages_at_once(count: usize) {
    let origin = Origin::start();
    let mut node = start_node_with_cached_file(&origin, |node| node);
    // After a restart, the file has to be read from the disk.
    node.stop();
    node.run();

    let start = pseudo_random_bytes(1, PACKAGE_BYTES);
    let packages: Vec<_> = (0..count).map(|i| (format!("p{i}"), [&start[..], &i.to_le_bytes()].concat())).collect();
    let listed: Vec<_> = packages.iter().map(|(name, body)| (name.as_str(), &body[..])).collect();
    publish_deb_repository(&origin, 1, &listed);
    fetch_metadata(&node, &origin);
    let mut clients = Vec::new();
    for (number, (name, _)) in packages.iter().enumerate() {
        let path = pool_path(name);
        origin.put(&path, origin.page(&path).with_misbehaviour(Misbehaviour::StallAt(FIRST_PART_BYTES)));
        clients.push(send_get_from(client_address(number), &node, &origin, &path));
    }
    for client in &mut clients {
        assert_eq!(client.read_head().unwrap().0, 200);
        assert!(client.read(FIRST_PART_BYTES) == start[..FIRST_PART_BYTES]);
    }

    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().count();
    let cores = std::thread::available_parallelism().unwrap().get();
    assert!(threads < count + cores - 20, "{threads} threads");
    assert_is_hit(&node, &origin);
    assert!(is_healthy(&node));

    origin.release_stalled_responses();
    for (mut client, (name, body)) in clients.into_iter().zip(&packages) {
        let rest = &body[FIRST_PART_BYTES..];
        assert!(client.read(rest.len()) == rest, "{name}");
    }
}

#[test]
fn download_beyond_a_limit_gets_503_while_hits_and_shared_downloads_succeed() {
    let origin = Origin::start();
    let node = start_node_with_cached_file(&origin, |node| node.with_env_var("TEST_DOWNLOADS_MAX", "8"));
    origin.set_handler(|_| Page::new(vec![1; 1000]).with_misbehaviour(Misbehaviour::StallAt(500)));
    let request = |client, package: usize| {
        let mut connection = send_get_from(client_address(client), &node, &origin, &format!("/p{package}_1_all.deb"));
        (connection.read_head().unwrap().0, connection)
    };
    let assert_refusal = |client, reason: &str| {
        let mut connection = send_get_from(client_address(client), &node, &origin, "/further_1_all.deb");
        let response = connection.read_response(false).unwrap();
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 503 && text.contains(reason), "{text}");
    };

    let mut running: Vec<_> = (0..7).map(|package| request(1, package)).collect();
    assert_refusal(1, "this client has reached its limit of 7 simultaneous downloads");
    running.push(request(2, 7));
    assert_refusal(3, "this node has reached its limit of 8 simultaneous downloads");
    running.push(request(3, 0));
    assert_is_hit(&node, &origin);
    assert!(is_healthy(&node));

    origin.release_stalled_responses();
    for (status, mut connection) in running {
        assert_eq!((status, connection.read(1000)), (200, vec![1; 1000]));
    }
    node.wait_for(|| request(1, 8).0 == 200);
}

#[test]
#[ignore = "needs root and strace"]
fn node_with_a_stalled_disk_serves_hits_reports_the_stall_and_passes_misses_through() {
    for calls in ["rename,renameat,renameat2", "pwritev,pwrite64", "statfs"] {
        let origin = Origin::start();
        // A size in percent depends on a query of the file system.
        let node = start_node_with_cached_file(&origin, |node| node.with_env_var("IMIRROR_CACHE_SIZE", "50%"));
        let body = pseudo_random_bytes(2, 100_000);
        for path in ["/first_1_all.deb", "/passed_1_all.deb", "/later_1_all.deb"] {
            origin.put(path, Page::new(body.clone()));
        }

        let stall = StalledCalls::begin(&node, calls);
        let mut first = send_get_without_reading(&node, &origin.url("/first_1_all.deb"));
        node.wait_for(|| {
            assert_is_hit(&node, &origin);
            !is_healthy(&node)
        });
        let health = node.request("GET", "/-/health", &node.address(), &[]);
        assert!(health.status == 503 && String::from_utf8_lossy(&health.body).contains("stalled"), "{calls}");
        assert!(node.get(&origin.url("/passed_1_all.deb")).body == body, "{calls}");

        drop(stall);
        assert!(first.read_response(false).unwrap().body == body, "{calls}");
        node.wait_for(|| is_healthy(&node));
        assert!(node.get(&origin.url("/later_1_all.deb")).body == body, "{calls}");
        node.wait_for(|| node.cached_object_paths().len() == 2);
    }
}

/// Blocks some system calls of a node until it is dropped.
struct StalledCalls(Child);

impl StalledCalls {
    fn begin(node: &Node, calls: &str) -> Self {
        let pid = node.pid();
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-f", "-o", "/dev/null", "-p", &pid.to_string()]);
        strace.arg(format!("--trace={calls}")).arg(format!("--inject={calls}:delay_enter=600s"));
        let stall = Self(strace.spawn().unwrap());
        node.wait_for(|| {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
            let mut statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
            statuses.all(|status| !status.contains("TracerPid:\t0\n"))
        });
        stall
    }
}

impl Drop for StalledCalls {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_node_with_cached_file(origin: &Origin, configure: impl FnOnce(Node) -> Node) -> Node {
    let mut node = configure(Node::new(reserve_loopback_port(), &[origin.address()], ""));
    node.run();
    origin.put(&cached_path(), Page::new(CACHED_CONTENT.into()));
    assert_is_hit(&node, origin);
    node.wait_for_objects(1);
    node
}

/// The digest in this path makes a revalidation unnecessary.
fn cached_path() -> String {
    format!("/other/dists/stable/main/by-hash/SHA256/{}", sha256_hex(CACHED_CONTENT))
}

fn assert_is_hit(node: &Node, origin: &Origin) {
    assert_eq!(node.get(&origin.url(&cached_path())).body, CACHED_CONTENT);
    assert_eq!(origin.requests(&cached_path()).len(), 1);
}

/// Returns a loopback address for each client, because the node opens only a few upstream connections for one address.
fn client_address(number: usize) -> [u8; 4] {
    let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
    [127, 1, high, low]
}

fn send_get_from(address: [u8; 4], node: &Node, origin: &Origin, path: &str) -> Connection {
    let mut connection = Connection::from_stream(connect_from(address, node.address().parse().unwrap()));
    connection.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(path), origin.address()));
    connection
}
