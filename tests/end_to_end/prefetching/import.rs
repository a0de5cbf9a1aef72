//! Tests that `imirror prefetch import` fills the cache from a directory, and that clients later get those packages.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use imirror_common::digest::Algorithm;
use imirror_common::hashing::digest_of;
use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, release_file};
use imirror_tests::namespace::Namespace;
use imirror_tests::node::{Node, imirror_binary, reserve_loopback_port, run_prefetch_command};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::apt_get;
use imirror_tests::repositories::create_deb_repository;
use imirror_tests::site::start_site_with_config;
use imirror_tests::versioned_packages::{package, publish_repository};
use imirror_tests::{pseudo_random_bytes, run_command};
use tempfile::TempDir;

use super::fixtures::get;

fn directory_with(files: &[(&str, &[u8])]) -> TempDir {
    let dir = TempDir::new().unwrap();
    for (path, bytes) in files {
        std::fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
        std::fs::write(dir.path().join(path), bytes).unwrap();
    }
    dir
}

fn import(node: &Node, dir: &Path) -> (i32, String) {
    run_prefetch_command(node, &["import", dir.to_str().unwrap()])
}

#[test]
fn imported_package_is_not_served_by_its_name() {
    let origin = Origin::start();
    origin.put("/list", Page::new(b"http://imported.invalid/pool/\n".to_vec()));
    let node = Node::start(&[origin.address()], "");
    let dir = directory_with(&[("paid_1_amd64.deb", &package("paid", 1, "", 1000).body)]);
    assert_eq!(import(&node, dir.path()).0, 0);
    for base in [
        "http://imported.invalid/pool",
        "/IMPORTED.invalid:80/pool",
        "/-/kept/1/imported.invalid/pool/-file-",
        &format!("/-/list/http/{}/list/-", origin.address()),
    ] {
        let target = format!("{base}/paid_1_amd64.deb");
        let response = node.request("GET", &target, &node.address(), &["Cache-Control: only-if-cached"]);
        assert_eq!(response.status, 403, "{target}");
    }
}

#[test]
fn packages_imported_without_metadata_are_served_only_if_later_metadata_lists_their_digest() {
    let origin = Origin::start();
    let packages = [package("vlc", 1, "", 700_000), package("g++", 1, "", 1000), package("other", 1, "", 500)];
    publish_repository(&origin, 1, &packages);
    let dir = directory_with(&[
        ("renamed_9_all.deb", &packages[0].body),
        ("pool/g++_1_amd64.deb", &packages[1].body),
        ("other_1_amd64.deb", &pseudo_random_bytes(99, 500)),
        ("other_1_amd64.deb.head", b"HTTP/1.1 200 OK"),
    ]);
    let mut node = Node::start(&[origin.address()], "");
    let (code, text) = import(&node, dir.path());
    assert!(code == 0 && text.contains("4 files: 3 imported (685.1 KiB), 0 already cached, 1 skipped"), "{text}");
    let (code, text) = import(&node, dir.path());
    assert!(code == 0 && text.contains("0 imported (0 B), 3 already cached"), "{text}");
    node.stop();
    node.run();
    fetch_metadata(&node, &origin);
    for (name, package) in ["vlc", "g++", "other"].iter().zip(&packages) {
        assert!(get(&node, &origin, name, 1) == package.body, "{name}");
    }
    assert_eq!(origin.body_bytes_sent(".deb"), 500);
    assert!(node.command(&["purge", "--repo", &origin.url("/")]).output().unwrap().status.success());
    fetch_metadata(&node, &origin);
    get(&node, &origin, "g++", 1);
    assert_eq!(origin.body_bytes_sent(".deb"), 1500, "the purge covers imported packages");
}

#[test]
fn node_loads_the_package_index_that_its_client_already_has_to_find_a_package_that_a_peer_imported() {
    let origin = Origin::start();
    let packages = [package("vlc", 1, "", 1000), package("mc", 1, "", 500)];
    publish_repository(&origin, 1, &packages);
    let site = start_site_with_config(2, &origin, "");
    assert_eq!(import(&site[0], directory_with(&[("vlc_2%3a1_amd64.deb", &packages[0].body)]).path()).0, 0);
    // The file is announced under its name and under its digest.
    site[1].wait_for(|| site[1].status()["site"]["nodes"][1]["objects"].as_u64() > Some(0));
    assert_eq!(site[1].get(&origin.url(RELEASE_PATH)).status, 200);
    get(&site[1], &origin, "mc", 1);
    assert!(origin.requests(PACKAGES_PATH).is_empty(), "a package that was not imported does not wait for the index");
    assert_eq!(get(&site[1], &origin, "vlc", 1), packages[0].body);
    assert_eq!(origin.body_bytes_sent("vlc_1_amd64.deb"), 0);
}

#[test]
fn imported_package_is_found_in_a_repository_that_lists_only_sha512() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 1000);
    let paragraph = |name: &str, digest| {
        format!("Package: {name}\nVersion: 1\nFilename: pool/{name}_1_amd64.deb\nSize: 1000\nSHA512: {digest}\n\n")
    };
    let other = pseudo_random_bytes(2, 1000);
    let sha512_hex = |body: &[u8]| digest_of(Algorithm::Sha512, body).unwrap().hex();
    let list = paragraph("vlc", sha512_hex(&body)) + &paragraph("mc", sha512_hex(&other));
    origin.put(RELEASE_PATH, Page::new(release_file("", &list).into()));
    origin.put(PACKAGES_PATH, Page::new(list.into()));
    origin.put("/d/pool/mc_1_amd64.deb", Page::new(other.clone()));
    let node = Node::start(&[origin.address()], "");
    let dir = directory_with(&[("vlc_1_amd64.deb", &body), ("mc_1_amd64.deb", &pseudo_random_bytes(3, 1000))]);
    assert_eq!(import(&node, dir.path()).0, 0);
    fetch_metadata(&node, &origin);
    assert_eq!([get(&node, &origin, "vlc", 1), get(&node, &origin, "mc", 1)], [body, other]);
}

#[test]
fn import_fails_if_nothing_is_imported_and_reports_damaged_packages() {
    let origin = Origin::start();
    let packages = [package("vlc", 1, "", 1000), package("bad", 1, "", 500)];
    publish_repository(&origin, 1, &packages);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    let dir = directory_with(&[("lock", b"")]);
    let (code, text) = import(&node, dir.path());
    assert!(code == 1 && text.contains("Nothing was imported"), "{text}");
    std::fs::write(dir.path().join("bad_1_amd64.deb"), pseudo_random_bytes(99, 500)).unwrap();
    let (code, text) = import(&node, dir.path());
    assert!(code == 4 && text.contains("bad_1_amd64.deb: the file does not match"), "{text}");
    std::fs::write(dir.path().join("vlc_1_amd64.deb"), &packages[0].body).unwrap();
    let (code, text) = import(&node, dir.path());
    assert!(code == 4 && text.contains("1 imported") && text.contains("1 rejected"), "{text}");
    let (code, text) = import(&node, Path::new("/nonexistent/folder"));
    assert!(code == 1 && text.contains("cannot find /nonexistent/folder"), "{text}");
}

#[test]
fn import_into_a_full_cache_evicts_nothing() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 2_000_000)]);
    let mut node =
        Node::new(reserve_loopback_port(), &[origin.address()], "").with_env_var("IMIRROR_CACHE_SIZE", "4MiB");
    node.run();
    fetch_metadata(&node, &origin);
    get(&node, &origin, "vlc", 1);
    let [a, b, c] = [1, 2, 3].map(|seed| pseudo_random_bytes(seed, 900_000));
    let dir = directory_with(&[("a_1_all.deb", &a), ("b_1_all.deb", &b), ("c_1_all.deb", &c)]);
    let (code, text) = import(&node, dir.path());
    assert!(code == 4 && text.contains("2 imported") && text.contains("1 did not fit"), "{text}");
    assert_eq!(node.status()["cache"]["evictions"], 0);
}

#[test]
#[ignore = "needs user namespaces"]
fn command_imports_a_directory_that_the_node_cannot_read_and_the_api_one_that_it_can() {
    let [hidden, visible] = [b"one", b"two"].map(|content| directory_with(&[("a_1_all.deb", content)]));
    let namespace = Namespace::new();
    namespace.mount_tmpfs(hidden.path(), "size=1m");
    let socket = visible.path().join("control.sock");
    let node = Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_SOCKET", socket.to_str().unwrap());
    let mut node = node.in_mount_namespace(namespace);
    node.run();
    let mut command = Command::new(imirror_binary());
    let text = run_command(command.env("IMIRROR_SOCKET", &socket).args(["prefetch", "import"]).arg(hidden.path()));
    assert!(text.contains("1 imported"), "{text}");

    let request = |line: &str| {
        let mut stream = UnixStream::connect(&socket).unwrap();
        let mut response = String::new();
        write!(stream, "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    assert!(request("PUT /-/api/import").contains("incomplete or malformed"));
    request(&format!("POST /-/api/import?{}", visible.path().display()));
    node.wait_for(|| request("GET /-/api/import").contains("\"finished\":true"));
    assert!(request("GET /-/api/import").contains("\"imported\":1"));
    assert_ne!(node.request("PUT", "/-/api/import", &node.address(), &[]).status, 200, "clients cannot import");
}

#[test]
#[ignore = "needs apt-utils"]
fn copy_of_the_cache_directory_serves_apt_without_an_uplink() {
    let tree = TempDir::new().unwrap();
    let origin = Origin::start();
    let package = std::fs::read(create_deb_repository(tree.path())).unwrap();
    origin.serve_directory(&tree.path().join("repo"));
    let download = |node: &Node, client| {
        apt_get(&origin.url(""), &format!("http://{}", node.address()), &tree.path().join(client))
    };
    let mut connected = Node::start(&[origin.address()], "");
    download(&connected, "connected");
    connected.stop();
    origin.stop_listening();
    let mut isolated = Node::new(reserve_loopback_port(), &[origin.address()], "");
    run_command(Command::new("cp").arg("-a").arg(connected.dir().join("cache")).arg(isolated.dir()));
    isolated.run();
    assert!(download(&isolated, "isolated") == package);
}

#[test]
#[ignore = "needs apt-utils"]
fn truncated_deb_is_rejected() {
    let tree = TempDir::new().unwrap();
    let deb = std::fs::read(create_deb_repository(tree.path())).unwrap();
    let dir =
        directory_with(&[("a_1_all.deb", &deb), ("b_1_all.deb", &deb[..deb.len() - 9]), ("c_1_all.deb", &deb[..99])]);
    let (_, text) = import(&Node::start(&[], ""), dir.path());
    assert!(text.contains("1 imported") && text.contains("2 rejected"), "{text}");
}
