//! Tests that the node keeps serving when its parsed package indexes (the catalogue) or its cache index are damaged on
//! disk. The node can rebuild both.

use std::fs::File;

use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, corrupt_pages, is_healthy, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;

#[test]
fn damaged_index_pages_lose_no_cached_object() {
    let origin = Origin::start();
    let mut node = Node::start(&[origin.address()], "");
    let package_path = |i: u64| format!("/p{i}_1.deb");
    let check = |node: &Node, i: u64| {
        let response = node.get(&origin.url(&package_path(i)));
        assert!(
            response.status == 200 && response.body == pseudo_random_bytes(i, 3000),
            "{i}: {} {}",
            response.status,
            node.log()
        );
    };
    let mut stored = 40;
    (0..stored).for_each(|i| origin.put(&package_path(i), Page::new(pseudo_random_bytes(i, 3000))));
    (0..stored).for_each(|i| check(&node, i));
    for seed in 0..16 {
        node.stop();
        corrupt_pages(&node.dir().join("cache/index.redb"), seed, 1 + seed as usize % 3);
        node.run();
        // A new object must be stored immediately, regardless of the damage to the index.
        origin.put(&package_path(stored), Page::new(pseudo_random_bytes(stored, 3000)));
        stored += 1;
        (0..stored).rev().for_each(|i| check(&node, i));
        node.wait_for(|| is_healthy(&node));
        node.wait_for_objects(stored);
        let sent = origin.body_bytes_sent(".deb");
        (0..stored).for_each(|i| check(&node, i));
        assert_eq!(origin.body_bytes_sent(".deb"), sent, "seed {seed}: all objects are cached");
    }
    let reports = node.log().matches("the index is damaged").count();
    assert!((1..=16).contains(&reports), "each corruption is logged once: {reports}");
}

fn indexed_package_count(node: &Node) -> serde_json::Value {
    node.status()["repos"][0]["roots"][0]["packages"].clone()
}

#[test]
fn package_index_damaged_while_in_use_is_read_again() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 10_000);
    publish_deb_repository(&origin, 1, &[("a", &body), ("b", &body)]);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    node.wait_for(|| indexed_package_count(&node) == 2);
    // Simulate a disk read error by truncating the parsed package index. The node has mapped that file into memory, so
    // its next access raises SIGBUS, as a read error does.
    let files = std::fs::read_dir(node.dir().join("cache/catalogue")).unwrap().map(|file| file.unwrap().path());
    let list = files.into_iter().find(|path| path.extension().is_some_and(|it| it == "list")).unwrap();
    File::options().write(true).open(&list).unwrap().set_len(0).unwrap();
    let get = |name: &str| node.get(&origin.url(&pool_path(name)));
    assert!(get("a").body == body && get("b").body == body);
    fetch_metadata(&node, &origin);
    node.wait_for(|| list.metadata().is_ok_and(|list| list.len() > 0));
    assert_eq!((indexed_package_count(&node), node.log().matches("is damaged").count()), (2.into(), 1));
}

/// The test simulates unreadable sectors with a disk image. Sectors beyond the end of the image cannot be read,
/// although the file system refers to them.
#[test]
#[ignore = "needs root and loop devices"]
fn unreadable_sectors_do_not_stop_the_node() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 100_000);
    publish_deb_repository(&origin, 1, &[("a", &body), ("b", &body)]);
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let namespace = Namespace::new();
    let shell = |line: &str| namespace.shell(&format!("cd \"$1\"\n{line}"), node.dir());
    shell("mkdir cache\ntruncate -s 64M disk\nmkfs.ext4 -q -O ^has_journal disk\nmount -o loop disk cache");
    let mut node = node.in_mount_namespace(namespace);
    node.run();
    let get = |node: &Node, name: &str| node.get(&origin.url(&pool_path(name)));
    fetch_metadata(&node, &origin);
    node.wait_for(|| indexed_package_count(&node) == 2);
    assert!(get(&node, "a").body == body);
    node.wait_for_objects(3);
    node.stop();
    // Rewriting the files moves them behind all other data in the disk image. The script also drops their pages from
    // the kernel's page cache.
    let damage_script = r#"
        cd "$1"
        for file in cache/catalogue/*.list cache/index.redb; do
            cp "$file" cache/copy
            mv cache/copy "$file"
            sync "$file"
        done
        first=$(for file in cache/catalogue/*.list cache/index.redb; do
            filefrag -b4096 -v "$file" | awk '$1 == "0:" { print int($4) }'
        done | sort -n | head -n1)
        truncate -s $((first * 4096)) disk
        for file in cache/catalogue/*.list cache/index.redb; do
            dd of="$file" oflag=nocache conv=notrunc,fdatasync count=0 status=none
            if cat "$file" >/dev/null 2>&1; then exit 1; fi
        done"#;
    node.namespace().shell(damage_script, node.dir());
    node.run();
    for damaged in ["a package index is damaged", "the index is damaged"] {
        assert_eq!(node.log().matches(damaged).count(), 1, "{damaged}: {}", node.log());
    }
    assert!(get(&node, "a").body == body && get(&node, "b").body == body);
    fetch_metadata(&node, &origin);
    node.wait_for(|| indexed_package_count(&node) == 2 && is_healthy(&node));
}
