//! Tests simultaneous faults on different nodes of a site: a lost disk, a damaged index, an unusable environment and a
//! power cut.

use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, corrupt_pages, is_healthy, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{configure_site_node, live_node_count};

const FILE_BYTES: usize = 300_000;

#[test]
#[ignore = "needs user namespaces"]
fn site_keeps_serving_through_faults_and_recovers() {
    let origin = Origin::start();
    let addresses = [reserve_loopback_port(), reserve_loopback_port(), reserve_loopback_port()];
    let node = |index: usize| configure_site_node(index, &addresses, &[origin.address()], "");
    let disk = Namespace::new();
    let mut unmounted = node(0);
    disk.mount_tmpfs(&unmounted.dir().join("cache"), "size=64m");
    unmounted = unmounted.in_mount_namespace(disk);
    let mut site = [unmounted, node(1), node(2)];
    site.iter_mut().for_each(Node::run);
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));

    let package_path = |i: u64| format!("/p{i}_1.deb");
    let check = |site: &[Node], packages: std::ops::Range<u64>| {
        for (i, node) in packages.flat_map(|i| site.iter().map(move |node| (i, node))) {
            let response = node.get(&origin.url(&package_path(i)));
            assert!(
                response.complete && response.body == pseudo_random_bytes(i, FILE_BYTES),
                "{i}: {} {}",
                response.status,
                node.log()
            );
        }
    };
    let publish = |packages: std::ops::Range<u64>| {
        packages.for_each(|i| origin.put(&package_path(i), Page::new(pseudo_random_bytes(i, FILE_BYTES))))
    };
    publish(0..12);
    check(&site, 0..12);
    site[1].wait_for_objects(12);

    site[0].namespace().shell("umount -l \"$1\"", &site[0].dir().join("cache"));
    site[1].stop();
    corrupt_pages(&site[1].dir().join("cache/index.redb"), 7, 3);
    site[1].run();
    site[2].kill();
    publish(12..16);
    check(&site[..2], 0..16);
    site[2].run();
    check(&site, 0..16);
    assert!(!is_healthy(&site[0]), "the node reports its missing disk");

    site[0].namespace().mount_tmpfs(&site[0].dir().join("cache"), "size=64m");
    check(&site, 0..16);
    site.iter().for_each(|node| node.wait_for(|| is_healthy(node) && live_node_count(node) == 3));
    publish(16..20);
    check(&site, 16..20);
    (16..20).for_each(|i| {
        assert_eq!(origin.body_bytes_sent(&package_path(i)), FILE_BYTES, "{i}: the site still downloads each file once")
    });
}
