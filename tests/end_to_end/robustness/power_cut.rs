//! Tests what a power cut leaves on the disk. A copy of the image of a mounted file system has only the data that has
//! reached the disk.

use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, reserve_loopback_port, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

#[test]
#[ignore = "needs root and loop devices"]
fn download_resumes_after_a_power_cut() {
    let origin = Origin::start();
    let path = "/pool/a_1_all.deb";
    let body = pseudo_random_bytes(1, 12 << 20);
    origin.put(path, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(10 << 20)));
    // A download gets a journal only once it has run for a second, so the rate is limited.
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("IMIRROR_UPSTREAM_RATE_LIMIT", "4MiB/s").in_mount_namespace(Namespace::new());
    let shell = |node: &Node, script: &str| node.namespace().shell(&format!("cd \"$1\"\n{script}"), node.dir());
    shell(&node, "mkdir cache\ntruncate -s 128M disk\nmkfs.ext4 -q disk\nmount -o loop disk cache");
    node.run();
    let _client = send_get_without_reading(&node, &origin.url(path));
    let partial_dir = node.namespace().path(&node.dir().join("cache/partial"));
    let is_journal = |file: std::fs::DirEntry| file.path().extension().is_some_and(|extension| extension == "journal");
    node.wait_for(|| std::fs::read_dir(&partial_dir).unwrap().flatten().any(is_journal));
    node.kill();
    // Syncing the directory commits the journal's name, as the file system does by itself every five seconds.
    shell(&node, "sync cache/partial\ncp disk disk-after-cut\numount cache\nmount -o loop disk-after-cut cache");
    origin.release_stalled_responses();
    node.run();
    assert!(node.get(&origin.url(path)).body == body);
    let resent = origin.body_bytes_sent(path) - (10 << 20);
    assert!(resent <= 6 << 20, "{resent} bytes were sent after the power cut");
}

#[test]
#[ignore = "needs root and loop devices"]
fn indexed_files_survive_a_power_cut_and_later_files_are_never_wrong() {
    let origin = Origin::start();
    let path = |number: u64| format!("/pool/p{number}_1_all.deb");
    let body = |number| pseudo_random_bytes(number, 70_000);
    (0..120).for_each(|number| origin.put(&path(number), Page::new(body(number))));
    let mut node = Node::new(reserve_loopback_port(), &[origin.address()], "").in_mount_namespace(Namespace::new());
    let shell = |node: &Node, script: &str| node.namespace().shell(&format!("cd \"$1\"\n{script}"), node.dir());
    let get = |node: &Node, number| assert!(node.get(&origin.url(&path(number))).body == body(number), "{number}");
    shell(&node, "mkdir cache\ntruncate -s 128M disk\nmkfs.ext4 -q disk\nmount -o loop disk cache");
    node.run();
    (0..100).for_each(|number| get(&node, number));
    node.wait_for_objects(100);
    (100..120).for_each(|number| get(&node, number));
    node.kill();
    // Syncing a directory commits the names of the last files, but not their content.
    shell(&node, "sync cache/partial\ncp disk disk-after-cut\numount cache\nmount -o loop disk-after-cut cache");
    node.run();
    (0..120).for_each(|number| get(&node, number));
    assert!((0..100).all(|number| origin.body_bytes_sent(&path(number)) == 70_000));
}
