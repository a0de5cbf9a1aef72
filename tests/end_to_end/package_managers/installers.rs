//! Tests network installation files: kernels, images and netboot trees. Firmware requests them without reading a
//! checksum list.

use std::thread;

use imirror_tests::http::{Connection, Response};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::site::start_site;
use imirror_tests::{pseudo_random_bytes, sha256_hex};

const INSTALLATION_TREE_PATH: &str = "/f/41/x86_64/os";
const KERNEL_PATH: &str = "/f/41/x86_64/os/images/pxeboot/vmlinuz";
const RAMDISK_PATH: &str = "/f/41/x86_64/os/images/pxeboot/initrd.img";
const IMAGE_PATH: &str = "/f/41/x86_64/os/images/install.img";
const TREEINFO_PATH: &str = "/f/41/x86_64/os/.treeinfo";

/// Publishes an installation tree and its checksum list. The file contents are derived from `seed`.
fn publish_installation_tree(origin: &Origin, seed: u64) {
    let files = [(KERNEL_PATH, 40_000), (RAMDISK_PATH, 900_000), (IMAGE_PATH, 3_000_000)];
    let mut list = String::from("[checksums]\n");
    for (path, len) in files {
        let body = pseudo_random_bytes(seed, len);
        list += &format!("{} = sha256:{}\n", &path[INSTALLATION_TREE_PATH.len() + 1..], sha256_hex(&body));
        origin.put(path, Page::new(body));
    }
    origin.put(TREEINFO_PATH, Page::new(format!("{list}\n[general]\narch = x86_64\n").into_bytes()));
}

fn get(node: &Node, origin: &Origin, path: &str) -> Response {
    node.get(&origin.url(path))
}

fn has_complete_body(response: &Response, body: &[u8]) -> bool {
    response.status == 200 && response.complete && response.body == body
}

#[test]
fn thirty_network_installs_cause_one_upstream_download_of_each_file() {
    let origin = Origin::start();
    publish_installation_tree(&origin, 1);
    let site = start_site(2, &origin);
    thread::scope(|scope| {
        for machine in 0..30 {
            let node = &site[machine % 2];
            let origin = &origin;
            scope.spawn(move || {
                for (path, len) in
                    [(KERNEL_PATH, 40_000), (RAMDISK_PATH, 900_000), (TREEINFO_PATH, 0), (IMAGE_PATH, 3_000_000)]
                {
                    let response = get(node, origin, path);
                    assert!(response.status == 200 && response.complete, "{path}: {}", response.status);
                    assert!(len == 0 || response.body == pseudo_random_bytes(1, len), "{path}");
                }
            });
        }
    });
    for (path, len) in [(KERNEL_PATH, 40_000), (RAMDISK_PATH, 900_000), (IMAGE_PATH, 3_000_000)] {
        assert_eq!(origin.body_bytes_sent(path), len, "{path}");
    }
}

#[test]
fn installation_tree_is_cached_once_for_all_mirrors_and_corruption_is_detected() {
    let one = Origin::start();
    let two = Origin::start();
    publish_installation_tree(&one, 1);
    publish_installation_tree(&two, 1);
    let node = Node::start(&[one.address(), two.address()], "");
    assert!(has_complete_body(&get(&node, &one, IMAGE_PATH), &pseudo_random_bytes(1, 3_000_000)));
    assert!(has_complete_body(&get(&node, &two, IMAGE_PATH), &pseudo_random_bytes(1, 3_000_000)));
    assert_eq!(two.body_bytes_sent(IMAGE_PATH), 0, "the image is found by its digest");

    // One mirror has a damaged kernel. The client does not read the checksum list, so only the node can detect the
    // damage.
    one.put(KERNEL_PATH, Page::new(pseudo_random_bytes(9, 40_000)));
    let mirrors = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", one.url("/f"), two.url("/f"));
    let node = Node::start(&[one.address(), two.address()], &mirrors);
    assert!(has_complete_body(&get(&node, &one, KERNEL_PATH), &pseudo_random_bytes(1, 40_000)));
    assert_eq!((one.body_bytes_sent(KERNEL_PATH), two.body_bytes_sent(KERNEL_PATH)), (40_000, 40_000));
}

#[test]
fn updated_installation_tree_is_served_at_once() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "[freshness]\npackage = \"immutable\"\n");
    for seed in 1..=3 {
        publish_installation_tree(&origin, seed);
        assert!(has_complete_body(&get(&node, &origin, KERNEL_PATH), &pseudo_random_bytes(seed, 40_000)), "{seed}");
        assert!(has_complete_body(&get(&node, &origin, RAMDISK_PATH), &pseudo_random_bytes(seed, 900_000)), "{seed}");
    }
    // Updates are also detected in a tree without a checksum list.
    origin.remove(TREEINFO_PATH);
    for seed in 4..=6 {
        origin.put(KERNEL_PATH, Page::new(pseudo_random_bytes(seed, 40_000)));
        assert!(has_complete_body(&get(&node, &origin, KERNEL_PATH), &pseudo_random_bytes(seed, 40_000)), "{seed}");
    }
    origin.set_down(true);
    assert!(
        has_complete_body(&get(&node, &origin, KERNEL_PATH), &pseudo_random_bytes(6, 40_000)),
        "the stale copy is served"
    );
}

#[test]
fn unreadable_or_wrong_checksum_list_blocks_no_download() {
    let body = pseudo_random_bytes(1, 200_000);
    let iso = "/24.04/ubuntu-24.04-live-server-amd64.iso";
    let wrong = sha256_hex(b"another");
    for list in [
        format!("\u{feff}{wrong} *ubuntu-24.04-live-server-amd64.iso\n"),
        format!("{wrong} *ubuntu-24.04-live-server-amd64.iso\r\n"),
        "<html>404</html>\n".to_owned(),
        "\0\u{1}garbage".to_owned(),
    ] {
        let origin = Origin::start();
        origin.put(iso, Page::new(body.clone()));
        origin.put("/24.04/SHA256SUMS", Page::new(list.clone().into_bytes()));
        let node = Node::start(&[origin.address()], "");
        assert_eq!(get(&node, &origin, "/24.04/SHA256SUMS").body, list.as_bytes());
        for _ in 0..2 {
            assert!(has_complete_body(&get(&node, &origin, iso), &body), "{list:?}");
        }
        assert_eq!(origin.body_bytes_sent(iso), body.len());
    }
    // The checksum list is wrong. The installer has not read it, so it must get upstream's file by the second attempt.
    let origin = Origin::start();
    origin.put(iso, Page::new(body.clone()));
    origin.put("/24.04/SHA256SUMS", Page::new(format!("{wrong}  {}\n", &iso[7..]).into_bytes()));
    let node = Node::start(&[origin.address()], "");
    let _ = get(&node, &origin, iso);
    for _ in 0..2 {
        assert!(has_complete_body(&get(&node, &origin, iso), &body));
    }
}

#[test]
fn ranges_are_served_before_the_download_completes() {
    let origin = Origin::start();
    publish_installation_tree(&origin, 1);
    let node = Node::start(&[origin.address()], "");
    let image = pseudo_random_bytes(1, 3_000_000);
    // Firmware requests the length and then the file. A loop device over HTTP requests individual blocks.
    let head = node.request("HEAD", &origin.url(IMAGE_PATH), origin.address(), &[]);
    assert_eq!((head.status, head.header("content-length")), (200, Some("3000000")));
    for (range, expected) in [
        ("bytes=0-1023", &image[..1024]),
        ("bytes=2000000-2000999", &image[2_000_000..2_001_000]),
        ("bytes=-512", &image[2_999_488..]),
        ("bytes=1000000-", &image[1_000_000..]),
    ] {
        let response = node.get_with_headers(&origin.url(IMAGE_PATH), &[&format!("Range: {range}")]);
        assert!(
            response.status == 206 && response.complete && response.body == expected,
            "{range}: {}",
            response.status
        );
    }
    assert!(has_complete_body(&get(&node, &origin, IMAGE_PATH), &image));
}

#[test]
fn an_image_that_is_larger_than_the_cache_passes_through() {
    let origin = Origin::start();
    let piece = pseudo_random_bytes(1, 1 << 20);
    let small = "/i/debian-12-amd64-netinst.iso";
    let large = "/i/debian-12-amd64-DVD-1.iso";
    origin.put(small, Page::new(piece.clone()).with_repeated_body(6));
    origin.put(large, Page::new(piece.clone()).with_repeated_body(40));
    let node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", "16MiB");
    node.run();
    let count_pieces = |path: &str| {
        let mut connection = Connection::open(&node.address());
        connection.send(&format!("GET {} HTTP/1.1\r\nHost: a\r\n\r\n", origin.url(path)));
        let (status, _) = connection.read_head().unwrap();
        assert_eq!(status, 200);
        let pieces = (0..).take_while(|_| connection.read(1 << 20) == piece).take(if path == small { 6 } else { 40 });
        pieces.count()
    };
    assert_eq!((count_pieces(small), count_pieces(large), count_pieces(small)), (6, 40, 6));
    assert_eq!(origin.body_bytes_sent(small), 6 << 20, "an oversized file evicts nothing");
}

#[test]
fn non_installer_content_passes_through() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    for path in ["/photos/x.img", "/images/holiday.img", "/private/backup.iso", "/vm/disk.qcow2"] {
        origin.put(path, Page::new(pseudo_random_bytes(1, 1000)));
        for _ in 0..2 {
            let response = node.get_with_headers(&origin.url(path), &["X-Mine: yes"]);
            assert!(has_complete_body(&response, &pseudo_random_bytes(1, 1000)), "{path}");
        }
        let requests = origin.requests(path);
        assert!(requests.len() == 2 && requests.iter().all(|request| request.headers.contains_key("x-mine")), "{path}");
    }
}
