//! Tests a cache disk that is full, read-only or inaccessible. Downloads continue, and the log tells the operator what
//! to do.

use std::process::{Command, Output};

use imirror_tests::http::request;
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::start_site_with_one_full_disk;

/// Starts a node whose cache directory is a small separate file system. The memory cache is small, so hits come from
/// the disk.
fn start_node_with_small_disk(options: &str) -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_MEMORY_SIZE", "1KiB");
    let namespace = Namespace::new();
    namespace.mount_tmpfs(&node.dir().join("cache"), options);
    let mut node = node.in_mount_namespace(namespace);
    node.run();
    (origin, node)
}

fn get_health_response(node: &Node) -> (u16, String) {
    let response = request(&node.address(), "GET", "/-/health", &node.address(), &[]);
    (response.status, String::from_utf8(response.body).unwrap())
}

/// Publishes a package on the origin and downloads it through the node.
fn publish_and_download(origin: &Origin, node: &Node, path: &str, body: &[u8]) {
    origin.put(path, Page::new(body.to_vec()));
    assert_complete_download(origin, node, path, body);
}

fn assert_complete_download(origin: &Origin, node: &Node, path: &str, body: &[u8]) {
    let response = node.get(&origin.url(path));
    assert!(response.complete && response.body == body, "{path}: {} of {} bytes", response.body.len(), body.len());
}

fn reports_unsaved_purge(output: &Output) -> bool {
    !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("has not saved the purge")
}

fn count_in_log(node: &Node, text: &str) -> usize {
    node.log().matches(text).count()
}

#[test]
#[ignore = "needs user namespaces"]
fn file_too_large_for_the_cache_passes_through_whole() {
    let (origin, node) = start_node_with_small_disk("size=32m");
    let small = pseudo_random_bytes(1, 1_000_000);
    let big = pseudo_random_bytes(2, 40_000_000);
    publish_and_download(&origin, &node, "/small_1.deb", &small);
    publish_and_download(&origin, &node, "/big_1.deb", &big);
    // Without a `Content-Length`, the node finds out only during the download that the file does not fit.
    let long = Page::new(big.clone()).with_misbehaviour(Misbehaviour::Chunked);
    origin.put("/long_1.deb", long.clone());
    assert_complete_download(&origin, &node, "/long_1.deb", &big);
    let first = origin.body_bytes_sent("/long_1.deb");
    assert!(first > big.len() && first < 2 * big.len(), "only the remainder was requested: {first}");
    // On the second request, the node already knows that the file does not fit.
    assert_complete_download(&origin, &node, "/long_1.deb", &big);
    assert_eq!(origin.body_bytes_sent("/long_1.deb"), first + big.len());
    // Without a validator, the download cannot be resumed safely. The first response is truncated and the next one is
    // complete.
    origin.put("/nameless_1.deb", long.without_validators());
    let response = node.get(&origin.url("/nameless_1.deb"));
    assert!(!response.complete && big.starts_with(&response.body), "{}", response.body.len());
    assert_complete_download(&origin, &node, "/nameless_1.deb", &big);
    // The oversized files caused no eviction and were not treated as a disk failure.
    publish_and_download(&origin, &node, "/small_1.deb", &small);
    assert_eq!(origin.body_bytes_sent("/small_1.deb"), small.len());
    assert_eq!(get_health_response(&node), (200, "ok\n".into()));
}

#[test]
#[ignore = "needs user namespaces"]
fn cache_respects_its_size_limit_and_leaves_reserved_disk_space_free() {
    for (name, size, bytes_max) in [("the file system", "1GiB", 32u64 << 20), ("cache_size", "8MiB", 8 << 20)] {
        let origin = Origin::start();
        let node = Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_CACHE_SIZE", size);
        let namespace = Namespace::new();
        let cache = node.dir().join("cache");
        namespace.mount_tmpfs(&cache, "size=32m");
        let mut node = node.in_mount_namespace(namespace);
        node.run();
        let cache = node.namespace().path(&cache);
        for i in 0..50 {
            let misbehaviour = if i % 3 == 0 { Misbehaviour::Chunked } else { Misbehaviour::None };
            let path = format!("/p{i}_1.deb");
            origin.put(&path, Page::new(pseudo_random_bytes(i, 1_500_000)).with_misbehaviour(misbehaviour));
            assert_complete_download(&origin, &node, &path, &pseudo_random_bytes(i, 1_500_000));
            let space = rustix::fs::statvfs(&cache).unwrap();
            let total = space.f_blocks * space.f_frsize;
            let free = space.f_bavail * space.f_frsize;
            assert!(free >= total / 20 - 65_536, "{name}: {free} of {total} free after {i}");
        }
        let bytes = node.status()["cache"]["bytes"].as_u64().unwrap();
        assert!(bytes <= bytes_max && bytes > bytes_max / 2, "{name}: {bytes}");
    }
}

/// The systemd unit hides `/proc/meminfo` from the service.
#[test]
#[ignore = "needs root"]
fn tmpfs_cache_is_limited_to_half_of_ram_even_without_proc_meminfo() {
    let node = Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_CACHE_SIZE", "900TiB");
    let namespace = Namespace::new();
    namespace.mount_tmpfs(&node.dir().join("cache"), "size=900t");
    namespace.shell("mount -t proc -o subset=pid proc /proc", node.dir());
    let mut node = node.in_mount_namespace(namespace);
    node.run();
    let kernel = rustix::system::sysinfo();
    let limit = node.status()["cache"]["limit_bytes"].as_u64().unwrap();
    assert!(limit <= kernel.totalram * u64::from(kernel.mem_unit) / 2, "{limit}");
}

#[test]
#[ignore = "needs user namespaces"]
fn full_disk_is_reported_once_and_the_node_recovers() {
    let (origin, mut node) = start_node_with_small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..6).map(|i| pseudo_random_bytes(i, 300_000)).collect();
    let package_path = |i: usize| format!("/p{i}_1.deb");
    (0..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    node.wait_for_objects(3);

    node.namespace().shell("dd if=/dev/zero bs=1M of=\"$1\"/filler 2>/dev/null || :", &cache);
    (3..6).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    assert_eq!(count_in_log(&node, "new files are served without being cached"), 1, "{}", node.log());
    let (status, reason) = get_health_response(&node);
    assert!(status == 503 && reason.contains("not enough disk space in the cache directory"), "{reason}");
    // Cached objects are still served, even after a restart with the disk full.
    for kill in [false, true] {
        if kill {
            node.kill();
        } else {
            node.stop();
        }
        node.run();
        (1..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
        assert_eq!(origin.body_bytes_sent("_1.deb"), 6 * 300_000, "killed: {kill}");
    }
    publish_and_download(&origin, &node, &package_path(3), &bodies[3]);
    assert_eq!(
        count_in_log(&node, "new files are served without being cached"),
        2,
        "one warning for each run: {}",
        node.log()
    );
    // Cached objects must still be served after a purge has tried to write to the cache index on the full disk.
    let purged = node.command(&["purge", &origin.url(&package_path(0))]).output().unwrap();
    // The write succeeds only if the index file has enough unused pages.
    assert!(purged.status.success() || reports_unsaved_purge(&purged), "{purged:?}");
    for _ in 0..3 {
        (1..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    }
    assert_eq!(origin.body_bytes_sent("_1.deb"), 7 * 300_000, "two packages were hits");
    node.namespace().shell("rm \"$1\"/filler", &cache);
    (3..6).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    (3..6).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    assert_eq!(origin.body_bytes_sent("_1.deb"), 10 * 300_000, "the packages are cached now");
    assert_eq!(
        (get_health_response(&node).0, count_in_log(&node, "new files are being cached again")),
        (200, 1),
        "{}",
        node.log()
    );
    node.wait_for_objects(5);
}

#[test]
#[ignore = "needs user namespaces"]
fn full_disk_makes_the_cache_evict_objects() {
    let (origin, mut node) = start_node_with_small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..16).map(|i| pseudo_random_bytes(i, 1_000_000)).collect();
    let package_path = |i: usize| format!("/p{i}_1.deb");
    (0..12).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    node.wait_for_objects(12);
    node.namespace().shell("dd if=/dev/zero bs=4k of=\"$1\"/filler 2>/dev/null || :", &cache);
    (12..16).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    assert_eq!(
        (get_health_response(&node).0, count_in_log(&node, "new files are served without being cached")),
        (200, 0),
        "{}",
        node.log()
    );
    assert_complete_download(&origin, &node, &package_path(15), &bodies[15]);
    assert_eq!(origin.body_bytes_sent(&package_path(15)), 1_000_000, "the package was cached");
    // An evicted object is still a miss after the node has been killed.
    node.kill();
    node.run();
    (0..16).for_each(|i| assert_complete_download(&origin, &node, &package_path(i), &bodies[i]));
}

#[test]
#[ignore = "needs user namespaces"]
fn read_only_disk_is_bypassed() {
    let (origin, node) = start_node_with_small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| pseudo_random_bytes(i, 300_000)).collect();
    publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
    publish_and_download(&origin, &node, "/c_1.deb", &bodies[2]);
    node.wait_for_objects(2);
    node.namespace().shell("mount --bind \"$1\" \"$1\"; mount -o remount,bind,ro \"$1\"", &cache);
    // The cache index remains readable although the node cannot write to it.
    let purged = node.command(&["purge", &origin.url("/c_1.deb")]).output().unwrap();
    assert!(reports_unsaved_purge(&purged), "{purged:?}");
    for _ in 0..2 {
        publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
        publish_and_download(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!(
        (origin.body_bytes_sent("/a_1.deb"), origin.body_bytes_sent("/b_1.deb")),
        (300_000, 600_000),
        "{}",
        node.log()
    );
    assert_eq!(count_in_log(&node, "new files are served without being cached"), 1, "{}", node.log());
    assert!(get_health_response(&node).1.contains("Read-only file system"), "{:?}", get_health_response(&node));
    node.namespace().shell("umount -l \"$1\"", &cache);
    for _ in 0..2 {
        publish_and_download(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!((origin.body_bytes_sent("/b_1.deb"), get_health_response(&node).0), (900_000, 200));
}

#[test]
#[ignore = "needs user namespaces"]
fn node_starts_on_a_read_only_disk_serves_its_files_and_caches_again_after_the_repair() {
    let clean_stop: fn(&mut Node) = Node::stop;
    for (stop, damage, downloads) in [
        (clean_stop, ":", 1),
        (Node::kill, ":", 1),
        (Node::kill, "echo damaged > index.redb", 2),
        (Node::kill, "rm -r ./*", 2),
    ] {
        let (origin, mut node) = start_node_with_small_disk("size=32m");
        let cache = node.dir().join("cache");
        let [old, new] = [1, 2].map(|seed| pseudo_random_bytes(seed, 300_000));
        publish_and_download(&origin, &node, "/old_1.deb", &old);
        node.wait_for_objects(1);
        stop(&mut node);
        node.namespace().shell(&format!("cd \"$1\" && {damage} && mount -o remount,bind,ro \"$1\""), &cache);
        node.namespace()
            .shell("mount --bind \"$1\" \"$1\"; mount -o remount,bind,ro \"$1\"", &node.dir().join("state"));
        let socket = node.dir().join("other.sock");
        let mut node = node.with_env_var("IMIRROR_SOCKET", socket.to_str().unwrap());
        node.run();
        assert!(get_health_response(&node).1.contains("Read-only file system"), "{}", node.log());
        assert_complete_download(&origin, &node, "/old_1.deb", &old);
        publish_and_download(&origin, &node, "/new_1.deb", &new);
        assert_eq!(origin.body_bytes_sent("/old_1.deb"), downloads * old.len(), "{damage}");
        assert_eq!(get_health_response(&node).0, 503);

        origin.remove("/old_1.deb");
        assert_eq!(node.get(&origin.url("/old_1.deb")).status, 404);
        assert!(!node.log().contains("files that were just purged"), "the client has waited for the index");

        node.namespace().shell("mount -o remount,bind,rw \"$1\"", &cache);
        assert_complete_download(&origin, &node, "/new_1.deb", &new);
        publish_and_download(&origin, &node, "/old_1.deb", &old);
        node.wait_for_objects(2);
        node.wait_for(|| get_health_response(&node).0 == 200);
    }
}

#[test]
fn cache_index_recovers_after_a_write_failure() {
    let origin = Origin::start();
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_MEMORY_SIZE", "1KiB");
    // Ignoring `SIGXFSZ` makes writes beyond the file size limit fail instead of killing the process.
    let mut node = node.wrapped_in(&["sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"]);
    node.run();
    let limit = |bytes: &str| {
        let pid = node.pid().to_string();
        let set = Command::new("prlimit").args(["--pid", &pid, &format!("--fsize={bytes}:")]).status().unwrap();
        assert!(set.success());
    };
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| pseudo_random_bytes(i, 300_000)).collect();
    let package_path = |i: usize| format!("/p{i}_1.deb");
    (0..2).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    node.wait_for_objects(2);

    limit("4096");
    let purged = node.command(&["purge", &origin.url(&package_path(0))]).output().unwrap();
    assert!(reports_unsaved_purge(&purged), "{purged:?}");
    node.wait_for_log("the index cannot be written");
    (0..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    (0..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    let sent: Vec<usize> = (0..3).map(|i| origin.body_bytes_sent(&package_path(i)) / 300_000).collect();
    assert_eq!(sent, [3, 1, 2], "one package was a hit, and the others passed through: {}", node.log());

    limit("unlimited");
    (0..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    node.wait_for_objects(3);
    node.kill();
    node.run();
    (0..3).for_each(|i| publish_and_download(&origin, &node, &package_path(i), &bodies[i]));
    let sent: Vec<usize> = (0..3).map(|i| origin.body_bytes_sent(&package_path(i)) / 300_000).collect();
    assert_eq!(sent, [4, 1, 3], "{}", node.log());
}

#[test]
#[ignore = "needs user namespaces"]
fn caching_resumes_after_the_cache_directory_is_emptied() {
    assert_caching_resumes_after("rm -rf \"$1\"/*");
}

#[test]
#[ignore = "needs user namespaces"]
fn caching_resumes_after_all_but_the_lock_file_and_the_index_is_deleted() {
    assert_caching_resumes_after("rm -rf \"$1\"/objects \"$1\"/partial");
}

/// Runs the shell command `deletion`, with the cache directory of a running node as `$1`.
fn assert_caching_resumes_after(deletion: &str) {
    let (origin, mut node) = start_node_with_small_disk("size=32m");
    let bodies: Vec<Vec<u8>> = (0..3).map(|i| pseudo_random_bytes(i, 300_000)).collect();
    publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
    publish_and_download(&origin, &node, "/b_1.deb", &bodies[1]);
    node.wait_for_objects(2);
    node.namespace().shell(deletion, &node.dir().join("cache"));
    for _ in 0..2 {
        publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
        publish_and_download(&origin, &node, "/c_1.deb", &bodies[2]);
    }
    assert_eq!(
        (origin.body_bytes_sent("/a_1.deb"), origin.body_bytes_sent("/c_1.deb")),
        (600_000, 300_000),
        "{}",
        node.log()
    );
    node.wait_for(|| get_health_response(&node).0 == 200);
    // Removed files are no longer counted, and the remaining files are found after a restart.
    node.wait_for_objects(2);
    node.stop();
    node.run();
    publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
    assert_eq!(origin.body_bytes_sent("/a_1.deb"), 600_000);
}

#[test]
#[ignore = "needs user namespaces"]
fn unmounted_cache_disk_is_bypassed_until_a_disk_is_mounted_again() {
    let (origin, node) = start_node_with_small_disk("size=32m");
    let cache = node.dir().join("cache");
    let bodies: Vec<Vec<u8>> = (0..2).map(|i| pseudo_random_bytes(i, 300_000)).collect();
    publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
    node.wait_for_objects(1);
    node.namespace().shell("umount -l \"$1\"", &cache);
    for _ in 0..2 {
        publish_and_download(&origin, &node, "/a_1.deb", &bodies[0]);
        publish_and_download(&origin, &node, "/b_1.deb", &bodies[1]);
    }
    assert_eq!(origin.body_bytes_sent("/b_1.deb"), 600_000, "the package passes through");
    assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 0, "nothing is written under the bare mount point");
    let (status, reason) = get_health_response(&node);
    assert!(status == 503 && reason.contains("is no longer mounted"), "{reason}");
    // The node also accepts a different disk at the same mount point.
    node.namespace().mount_tmpfs(&cache, "size=32m");
    (0..2).for_each(|_| publish_and_download(&origin, &node, "/b_1.deb", &bodies[1]));
    assert_eq!(origin.body_bytes_sent("/b_1.deb"), 900_000, "{}", node.log());
    node.wait_for(|| get_health_response(&node).0 == 200);
}

#[test]
#[ignore = "needs user namespaces"]
fn inode_exhaustion_evicts_objects() {
    // About 130 inodes remain for the cache, and each object needs two.
    let (origin, node) = start_node_with_small_disk("size=64m,nr_inodes=400");
    let package_path = |i: u64| format!("/p{i}_1.deb");
    for i in 0..150 {
        publish_and_download(&origin, &node, &package_path(i), &pseudo_random_bytes(i, 20_000));
    }
    let last = 149;
    let sent = origin.body_bytes_sent(&package_path(last));
    assert_complete_download(&origin, &node, &package_path(last), &pseudo_random_bytes(last, 20_000));
    assert_eq!(
        (origin.body_bytes_sent(&package_path(last)), get_health_response(&node).0),
        (sent, 200),
        "the last package is cached: {}",
        node.log()
    );
}

#[test]
#[ignore = "needs user namespaces"]
fn failed_writes_of_concurrent_downloads_cause_no_wrong_byte() {
    // The downloads take each other's inodes, so a write can fail although the next one would succeed.
    let (origin, node) = start_node_with_small_disk("size=64m,nr_inodes=280");
    std::thread::scope(|scope| {
        for client in 0..30 {
            let (origin, node) = (&origin, &node);
            scope.spawn(move || {
                for seed in client * 5..client * 5 + 5 {
                    let (path, body) = (format!("/p{seed}_1.deb"), pseudo_random_bytes(seed, 300_000));
                    origin.put(&path, Page::new(body.clone()));
                    let response = node.get(&origin.url(&path));
                    assert!(response.status == 200 && body.starts_with(&response.body), "{path}");
                }
            });
        }
    });
}

/// FUSE disk pools and directories on a NAS may not support `mmap`.
#[test]
#[ignore = "needs root and bindfs"]
fn cache_is_readable_on_a_file_system_without_mmap() {
    let origin = Origin::start();
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_MEMORY_SIZE", "1MiB");
    let disk = node.dir().join("disk");
    let cache = node.dir().join("cache");
    [&disk, &cache].into_iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
    let namespace = Namespace::new();
    // The parent-death signal stops bindfs even if the test is killed.
    let mut fuse = namespace.command("setpriv");
    fuse.args(["--pdeathsig", "KILL", "bindfs", "-f", "-o", "direct_io"]).arg(&disk).arg(&cache);
    let mut fuse = fuse.spawn().unwrap();
    std::fs::write(disk.join("mounted"), "").unwrap();
    node.wait_for(|| namespace.path(&cache).join("mounted").exists());
    let mut node = node.in_mount_namespace(namespace);
    node.run();
    assert_eq!(count_in_log(&node, "does not support memory mapping"), 1, "{}", node.log());
    let sizes = [3000, 50_000, 100_000, 3_000_000];
    let package_path = |size: usize| format!("/p{size}_1.deb");
    sizes.iter().for_each(|size| origin.put(&package_path(*size), Page::new(pseudo_random_bytes(1, *size))));
    for round in 0..4 {
        sizes.iter().for_each(|size| {
            assert_complete_download(&origin, &node, &package_path(*size), &pseudo_random_bytes(1, *size))
        });
        let part = node.get_with_headers(&origin.url(&package_path(3_000_000)), &["Range: bytes=70000-200000"]);
        assert!(part.status == 206 && part.body == pseudo_random_bytes(1, 3_000_000)[70_000..=200_000]);
        if round == 1 {
            node.stop();
            node.run();
        }
    }
    sizes
        .iter()
        .for_each(|size| assert_eq!(origin.body_bytes_sent(&package_path(*size)), *size, "once: {}", node.log()));
    let doctor = node.doctor();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("does not support memory-mapped files"), "{doctor:?}");
    node.stop();
    fuse.kill().unwrap();
    fuse.wait().unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn large_file_does_not_wait_for_all_small_files_to_be_evicted() {
    let (origin, node) = start_node_with_small_disk("size=32m");
    // The large file fits only if all of these small files are evicted. That is more than the node evicts before it
    // starts a download.
    for i in 0..600 {
        publish_and_download(&origin, &node, &format!("/p{i}_1.deb"), &pseudo_random_bytes(i, 40_000));
    }
    node.wait_for_objects(600);
    let large = pseudo_random_bytes(1, 24_000_000);
    publish_and_download(&origin, &node, "/large_1.deb", &large);
    assert_complete_download(&origin, &node, "/large_1.deb", &large);
    assert_eq!(
        (origin.body_bytes_sent("/large_1.deb"), get_health_response(&node).0),
        (large.len(), 200),
        "{}",
        node.log()
    );
}

#[test]
#[ignore = "needs user namespaces"]
fn node_with_a_full_disk_passes_through_a_file_from_a_peer() {
    let origin = Origin::start();
    let [holder, full] = start_site_with_one_full_disk(&[origin.address()], |node| node);
    let body = pseudo_random_bytes(1, 5_000_000);
    publish_and_download(&origin, &holder, "/a_1.deb", &body);
    (0..2).for_each(|_| assert_complete_download(&origin, &full, "/a_1.deb", &body));
    assert_eq!(origin.body_bytes_sent("/a_1.deb"), body.len(), "{}", full.log());
    // The node has no complete file, so it forwards a range.
    let ranges = full.get_with_headers(&origin.url("/a_1.deb"), &["Range: bytes=3000000-3999999"]);
    assert!(ranges.status == 206 && ranges.body == body[3_000_000..4_000_000], "{}", ranges.status);
    // Metadata also comes from the peer; upstream only revalidates it.
    let path = "/dists/stable/InRelease";
    let list = pseudo_random_bytes(2, 200_000);
    publish_and_download(&origin, &holder, path, &list);
    (0..2).for_each(|_| assert_complete_download(&origin, &full, path, &list));
    assert_eq!(origin.body_bytes_sent(path), list.len(), "{}", full.log());
    let newer = pseudo_random_bytes(3, 100_000);
    publish_and_download(&origin, &full, path, &newer);
}
