//! Tests a cache disk that is full, read-only or inaccessible. Downloads continue, and the log tells the operator what
//! to do.

use std::process::Command;

use imirror_tests::content;
use imirror_tests::http::{Connection, request};
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, free_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};

use super::site::{configure_member, live_node_count};

/// Starts a node whose cache directory is a small separate file system. The memory cache is small, so hits come from
/// the disk.
fn small_disk(options: &str) -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::new(free_port(), &[origin.address()], "").with_variable("IMIRROR_MEMORY_SIZE", "1KiB");
    let namespace = Namespace::new();
    namespace.mount_memory(&node.dir().join("cache"), options);
    let mut node = node.inside(namespace);
    node.run();
    (origin, node)
}

fn health(node: &Node) -> (u16, String) {
    let response = request(&node.address(), "GET", "/-/health", &node.address(), &[]);
    (response.status, String::from_utf8(response.body).unwrap())
}

/// Publishes a package on the origin and downloads it through the node.
fn fetch(origin: &Origin, node: &Node, name: &str, body: &[u8]) {
    origin.put(name, Page::new(body.to_vec()));
    get(origin, node, name, body);
}

fn get(origin: &Origin, node: &Node, name: &str, body: &[u8]) {
    let response = node.get(&origin.url(name));
    assert!(response.complete && response.body == body, "{name}: {} of {} bytes", response.body.len(), body.len());
}

fn count_in_log(node: &Node, words: &str) -> usize {
    node.log().matches(words).count()
}

#[test]
fn file_that_does_not_fit_passes_through_whole() {
    let (origin, node) = small_disk("size=32m");
    let (small, big) = (content(1, 1_000_000), content(2, 40_000_000));
    fetch(&origin, &node, "/small_1.deb", &small);
    fetch(&origin, &node, "/big_1.deb", &big);
    // Without a `Content-Length`, the node finds out only during the download that the file does not fit.
    let long = Page::new(big.clone()).with_misbehaviour(Misbehaviour::Chunked);
    origin.put("/long_1.deb", long.clone());
    get(&origin, &node, "/long_1.deb", &big);
    let first = origin.sent("/long_1.deb");
    assert!(first > big.len() && first < 2 * big.len(), "only the remainder was requested: {first}");
    // On the second request, the node already knows that the file does not fit.
    get(&origin, &node, "/long_1.deb", &big);
    assert_eq!(origin.sent("/long_1.deb"), first + big.len());
    // Without a validator, the download cannot be resumed safely. The first response is truncated and the next one is
    // complete.
    origin.put("/nameless_1.deb", long.without_validators());
    let response = node.get(&origin.url("/nameless_1.deb"));
    assert!(!response.complete && big.starts_with(&response.body), "{}", response.body.len());
    get(&origin, &node, "/nameless_1.deb", &big);
    // The oversized files caused no eviction and were not treated as a disk failure.
    fetch(&origin, &node, "/small_1.deb", &small);
    assert_eq!(origin.sent("/small_1.deb"), small.len());
    assert_eq!(health(&node), (200, "ok\n".into()));
}

#[test]
fn cache_respects_its_size_limit_and_the_reserve() {
    for (name, size, most) in [("the file system", "1GiB", 32u64 << 20), ("cache_size", "8MiB", 8 << 20)] {
        let origin = Origin::start();
        let node = Node::new(free_port(), &[origin.address()], "").with_variable("IMIRROR_CACHE_SIZE", size);
        let namespace = Namespace::new();
        let cache = node.dir().join("cache");
        namespace.mount_memory(&cache, "size=32m");
        let mut node = node.inside(namespace);
        node.run();
        let cache = node.namespace().path(&cache);
        for i in 0..50 {
            let failure = if i % 3 == 0 { Misbehaviour::Chunked } else { Misbehaviour::None };
            let path = format!("/p{i}_1.deb");
            origin.put(&path, Page::new(content(i, 1_500_000)).with_misbehaviour(failure));
            get(&origin, &node, &path, &content(i, 1_500_000));
            let space = rustix::fs::statvfs(&cache).unwrap();
            let (total, free) = (space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize);
            assert!(free >= total / 20 - 65_536, "{name}: {free} of {total} free after {i}");
        }
        let bytes = node.status()["cache"]["bytes"].as_u64().unwrap();
        assert!(bytes <= most && bytes > most / 2, "{name}: {bytes}");
    }
}

/// The systemd unit hides `/proc/meminfo` from the service.
#[test]
fn in_memory_cache_leaves_half_free_without_proc_meminfo() {
    let node = Node::new(free_port(), &[], "").with_variable("IMIRROR_CACHE_SIZE", "900TiB");
    let namespace = Namespace::new();
    namespace.mount_memory(&node.dir().join("cache"), "size=900t");
    namespace.shell("mount -t proc -o subset=pid proc /proc", node.dir());
    let mut node = node.inside(namespace);
    node.run();
    let kernel = rustix::system::sysinfo();
    let limit = node.status()["cache"]["limit_bytes"].as_u64().unwrap();
    assert!(limit <= kernel.totalram * u64::from(kernel.mem_unit) / 2, "{limit}");
}

#[test]
fn full_disk_is_reported_once_and_the_node_recovers() {
    let (origin, mut node) = small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..6).map(|i| content(i, 300_000)).collect();
    let name = |i: usize| format!("/p{i}_1.deb");
    (0..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    node.wait_for_objects(3);

    node.namespace().shell("dd if=/dev/zero bs=1M of=\"$1\"/filler 2>/dev/null || :", &cache);
    (3..6).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    assert_eq!(count_in_log(&node, "new files are served without being cached"), 1, "{}", node.log());
    let (status, reason) = health(&node);
    assert!(status == 503 && reason.contains("not enough disk space in the cache directory"), "{reason}");
    // Cached objects are still served, even after a restart with the disk full.
    for kill in [false, true] {
        if kill {
            node.kill();
        } else {
            node.stop();
        }
        node.run();
        (1..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
        assert_eq!(origin.sent("_1.deb"), 6 * 300_000, "killed: {kill}");
    }
    fetch(&origin, &node, &name(3), &bodies[3]);
    assert_eq!(
        count_in_log(&node, "new files are served without being cached"),
        2,
        "one warning for each run: {}",
        node.log()
    );
    // Repeat the check after a purge has tried to write to the index.
    let purged = node.command(&["purge", &origin.url(&name(0))]).output().unwrap();
    assert!(purged.status.success(), "{purged:?}");
    for _ in 0..3 {
        (1..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    }
    assert_eq!(origin.sent("_1.deb"), 7 * 300_000, "two packages were hits");
    node.namespace().shell("rm \"$1\"/filler", &cache);
    (3..6).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    (3..6).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    assert_eq!(origin.sent("_1.deb"), 10 * 300_000, "the packages are cached now");
    assert_eq!((health(&node).0, count_in_log(&node, "new files are being cached again")), (200, 1), "{}", node.log());
    node.wait_for_objects(5);
}

#[test]
fn ranges_in_any_order_are_right_when_the_disk_becomes_full() {
    let (origin, node) = small_disk("size=32m");
    let body = content(1, 20_000_000);
    origin.put("/a_1.deb", Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1000)));
    let url = origin.url("/a_1.deb");
    let mut client = Connection::open(&node.address());
    let ranges = "Range: bytes=900000-900099,50000-50099";
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n{ranges}\r\n\r\n", origin.address()));
    assert_eq!(client.read_head().unwrap().0, 206);
    node.namespace().shell("dd if=/dev/zero bs=1M of=\"$1\"/filler 2>/dev/null || :", &node.dir().join("cache"));
    origin.put("/a_1.deb", Page::new(body.clone()));
    origin.release();
    for start in [900_000, 50_000] {
        let head = format!("bytes {start}-{}/20000000\r\n\r\n", start + 99);
        let mut text = Vec::new();
        while !text.ends_with(head.as_bytes()) {
            text.extend(client.read(1));
        }
        assert_eq!(client.read(100), body[start..start + 100], "{start}");
    }
}

#[test]
fn full_disk_makes_the_cache_evict_objects() {
    let (origin, mut node) = small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..16).map(|i| content(i, 1_000_000)).collect();
    let name = |i: usize| format!("/p{i}_1.deb");
    (0..12).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    node.wait_for_objects(12);
    node.namespace().shell("dd if=/dev/zero bs=4k of=\"$1\"/filler 2>/dev/null || :", &cache);
    (12..16).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    assert_eq!(
        (health(&node).0, count_in_log(&node, "new files are served without being cached")),
        (200, 0),
        "{}",
        node.log()
    );
    get(&origin, &node, &name(15), &bodies[15]);
    assert_eq!(origin.sent(&name(15)), 1_000_000, "the package was cached");
    // An evicted object is still a miss after the node has been killed.
    node.kill();
    node.run();
    (0..16).for_each(|i| get(&origin, &node, &name(i), &bodies[i]));
}

#[test]
fn read_only_disk_is_bypassed() {
    let (origin, node) = small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| content(i, 300_000)).collect();
    fetch(&origin, &node, "/a_1.deb", &bodies[0]);
    fetch(&origin, &node, "/c_1.deb", &bodies[2]);
    node.wait_for_objects(2);
    node.namespace().shell("mount --bind \"$1\" \"$1\"; mount -o remount,bind,ro \"$1\"", &cache);
    // The index remains readable although it cannot be written.
    let purged = node.command(&["purge", &origin.url("/c_1.deb")]).output().unwrap();
    assert!(purged.status.success(), "{purged:?}");
    for _ in 0..2 {
        fetch(&origin, &node, "/a_1.deb", &bodies[0]);
        fetch(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!((origin.sent("/a_1.deb"), origin.sent("/b_1.deb")), (300_000, 600_000), "{}", node.log());
    assert_eq!(count_in_log(&node, "new files are served without being cached"), 1, "{}", node.log());
    assert!(health(&node).1.contains("Read-only file system"), "{:?}", health(&node));
    node.namespace().shell("umount -l \"$1\"", &cache);
    for _ in 0..2 {
        fetch(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!((origin.sent("/b_1.deb"), health(&node).0), (900_000, 200));
}

#[test]
fn an_index_that_could_not_be_written_recovers() {
    let origin = Origin::start();
    let node = Node::new(free_port(), &[origin.address()], "").with_variable("IMIRROR_MEMORY_SIZE", "1KiB");
    // Ignoring `SIGXFSZ` makes writes beyond the limit fail instead of killing the process.
    let mut node = node.wrapped_in(&["env", "--ignore-signal=XFSZ"]);
    node.run();
    let limit = |bytes: &str| {
        let pid = node.pid().to_string();
        let set = Command::new("prlimit").args(["--pid", &pid, &format!("--fsize={bytes}:")]).status().unwrap();
        assert!(set.success());
    };
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| content(i, 300_000)).collect();
    let name = |i: usize| format!("/p{i}_1.deb");
    (0..2).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    node.wait_for_objects(2);

    limit("4096");
    assert!(node.command(&["purge", &origin.url(&name(0))]).status().unwrap().success());
    node.wait_for_log("the index cannot be written");
    (0..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    (0..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    let sent: Vec<usize> = (0..3).map(|i| origin.sent(&name(i)) / 300_000).collect();
    assert_eq!(sent, [3, 1, 2], "one package was a hit, and the others passed through: {}", node.log());

    limit("unlimited");
    (0..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    node.wait_for_objects(3);
    node.kill();
    node.run();
    (0..3).for_each(|i| fetch(&origin, &node, &name(i), &bodies[i]));
    let sent: Vec<usize> = (0..3).map(|i| origin.sent(&name(i)) / 300_000).collect();
    assert_eq!(sent, [4, 1, 3], "{}", node.log());
}

#[test]
fn emptied_cache_directory_is_used_again() {
    let (origin, mut node) = small_disk("size=32m");
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| content(i, 300_000)).collect();
    fetch(&origin, &node, "/a_1.deb", &bodies[0]);
    fetch(&origin, &node, "/b_1.deb", &bodies[1]);
    node.wait_for_objects(2);
    node.namespace().shell("rm -rf \"$1\"/*", &node.dir().join("cache"));
    for _ in 0..2 {
        fetch(&origin, &node, "/a_1.deb", &bodies[0]);
        fetch(&origin, &node, "/c_1.deb", &bodies[2]);
    }
    assert_eq!((origin.sent("/a_1.deb"), origin.sent("/c_1.deb")), (600_000, 300_000), "{}", node.log());
    node.wait_for(|| health(&node).0 == 200);
    // Removed files are no longer counted, and the remaining files are found after a restart.
    node.wait_for_objects(2);
    node.stop();
    node.run();
    fetch(&origin, &node, "/a_1.deb", &bodies[0]);
    assert_eq!(origin.sent("/a_1.deb"), 600_000);
}

#[test]
fn node_waits_for_an_unmounted_disk() {
    let (origin, node) = small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..2).map(|i| content(i, 300_000)).collect();
    fetch(&origin, &node, "/a_1.deb", &bodies[0]);
    node.wait_for_objects(1);
    node.namespace().shell("umount -l \"$1\"", &cache);
    for _ in 0..2 {
        fetch(&origin, &node, "/a_1.deb", &bodies[0]);
        fetch(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!(origin.sent("/b_1.deb"), 600_000, "the package passes through");
    assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 0, "nothing is written under the bare mount point");
    let (status, reason) = health(&node);
    assert!(status == 503 && reason.contains("is no longer mounted"), "{reason}");
    // The node also accepts a different disk at the same mount point.
    node.namespace().mount_memory(&cache, "size=32m");
    (0..2).for_each(|_| fetch(&origin, &node, "/b_1.deb", &bodies[1]));
    assert_eq!(origin.sent("/b_1.deb"), 900_000, "{}", node.log());
    node.wait_for(|| health(&node).0 == 200);
}

#[test]
fn inode_exhaustion_evicts_objects() {
    // About 130 inodes remain for the cache, and each object needs two.
    let (origin, node) = small_disk("size=64m,nr_inodes=400");
    let name = |i: u64| format!("/p{i}_1.deb");
    for i in 0..150 {
        fetch(&origin, &node, &name(i), &content(i, 20_000));
    }
    let last = 149;
    let sent = origin.sent(&name(last));
    get(&origin, &node, &name(last), &content(last, 20_000));
    assert_eq!((origin.sent(&name(last)), health(&node).0), (sent, 200), "the last package is cached: {}", node.log());
}

/// FUSE disk pools and directories on a NAS may not support `mmap`.
#[test]
fn cache_is_readable_on_a_file_system_without_mmap() {
    let origin = Origin::start();
    let node = Node::new(free_port(), &[origin.address()], "").with_variable("IMIRROR_MEMORY_SIZE", "1MiB");
    let (disk, cache) = (node.dir().join("disk"), node.dir().join("cache"));
    [&disk, &cache].into_iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
    let namespace = Namespace::new();
    // The parent-death signal stops bindfs even if the test is killed.
    let mut fuse = namespace.command("setpriv");
    fuse.args(["--pdeathsig", "KILL", "bindfs", "-f", "-o", "direct_io"]).arg(&disk).arg(&cache);
    let mut fuse = fuse.spawn().unwrap();
    std::fs::write(disk.join("mounted"), "").unwrap();
    node.wait_for(|| namespace.path(&cache).join("mounted").exists());
    let mut node = node.inside(namespace);
    node.run();
    assert_eq!(count_in_log(&node, "does not support memory mapping"), 1, "{}", node.log());
    let sizes = [3000, 50_000, 100_000, 3_000_000];
    let name = |size: usize| format!("/p{size}_1.deb");
    sizes.iter().for_each(|size| origin.put(&name(*size), Page::new(content(1, *size))));
    for round in 0..4 {
        sizes.iter().for_each(|size| get(&origin, &node, &name(*size), &content(1, *size)));
        let part = node.get_with(&origin.url(&name(3_000_000)), &["Range: bytes=70000-200000"]);
        assert!(part.status == 206 && part.body == content(1, 3_000_000)[70_000..=200_000]);
        if round == 1 {
            node.stop();
            node.run();
        }
    }
    sizes.iter().for_each(|size| assert_eq!(origin.sent(&name(*size)), *size, "once: {}", node.log()));
    let doctor = node.doctor();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("does not support memory-mapped files"), "{doctor:?}");
    node.stop();
    fuse.kill().unwrap();
    fuse.wait().unwrap();
}

#[test]
fn large_file_does_not_wait_for_all_small_files_to_be_evicted() {
    let (origin, node) = small_disk("size=32m");
    // All of these files must be evicted, which is more than the node evicts before a download starts.
    for i in 0..600 {
        fetch(&origin, &node, &format!("/p{i}_1.deb"), &content(i, 40_000));
    }
    node.wait_for_objects(600);
    let large = content(1, 24_000_000);
    fetch(&origin, &node, "/large_1.deb", &large);
    get(&origin, &node, "/large_1.deb", &large);
    assert_eq!((origin.sent("/large_1.deb"), health(&node).0), (large.len(), 200), "{}", node.log());
}

/// Starts a site of two nodes. The second node has a full disk.
pub(crate) fn holder_and_full_node(origins: &[&str], configure: impl Fn(Node) -> Node) -> [Node; 2] {
    let addresses = [free_port(), free_port()];
    let [mut holder, full] = [0, 1].map(|place| configure(configure_member(place, &addresses, origins, "")));
    holder.run();
    let (namespace, cache) = (Namespace::new(), full.dir().join("cache"));
    namespace.mount_memory(&cache, "size=32m");
    let mut full = full.inside(namespace);
    full.run();
    [&holder, &full].into_iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    full.namespace().shell("dd if=/dev/zero bs=1M of=\"$1\"/filler 2>/dev/null || :", &cache);
    [holder, full]
}

#[test]
fn node_with_a_full_disk_passes_through_a_file_from_a_peer() {
    let origin = Origin::start();
    let [holder, full] = holder_and_full_node(&[origin.address()], |node| node);
    let body = content(1, 5_000_000);
    fetch(&origin, &holder, "/a_1.deb", &body);
    (0..2).for_each(|_| get(&origin, &full, "/a_1.deb", &body));
    let ranges = full.get_with(&origin.url("/a_1.deb"), &["Range: bytes=3000000-3999999"]);
    assert!(ranges.status == 206 && ranges.body == body[3_000_000..4_000_000], "{}", ranges.status);
    assert_eq!(origin.sent("/a_1.deb"), body.len(), "{}", full.log());
    // Metadata also comes from the peer; upstream only revalidates it.
    let (path, list) = ("/dists/stable/InRelease", content(2, 200_000));
    fetch(&origin, &holder, path, &list);
    (0..2).for_each(|_| get(&origin, &full, path, &list));
    assert_eq!(origin.sent(path), list.len(), "{}", full.log());
    let newer = content(3, 100_000);
    fetch(&origin, &full, path, &newer);
}
