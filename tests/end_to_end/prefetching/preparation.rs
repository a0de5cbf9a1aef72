//! Tests that `imirror prefetch run PACKAGE…` prepares every server for an outage.

use std::path::Path;

use imirror_tests::metadata::{RELEASE_PATH, fetch_metadata};
use imirror_tests::node::{Node, reserve_loopback_port, run_prefetch_command};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::repositories::{create_pacman_repository, create_rpm_repository};
use imirror_tests::site::{start_site, start_site_with_config};
use imirror_tests::versioned_packages::{package, pool_path, publish_repository};
use imirror_tests::{find_files, pseudo_random_bytes, run_command};

use super::fixtures::get;

fn status(node: &Node) -> String {
    run_command(&mut node.command(&["status"]))
}

#[test]
fn one_command_prepares_all_servers_with_one_download_and_follows_an_update() {
    let origin = Origin::start();
    let version =
        |version| [package("vlc", version, "libvlc", 50_000), package("libvlc", 1, "", 9000), package("x", 1, "", 9)];
    publish_repository(&origin, 1, &version(1));
    let mut site = start_site(3, &origin);
    // The server on which the command runs has never seen the repository.
    fetch_metadata(&site[2], &origin);
    let (code, output) = run_prefetch_command(&site[0], &["run", "vlc"]);
    assert!(code == 0 && output.contains("ready for an outage until") && output.contains("the 2 packages"), "{output}");
    let sent = |name: &str| origin.body_bytes_sent(&format!("/{name}_amd64.deb"));
    assert_eq!(["vlc_1", "libvlc_1", "x_1"].map(sent), [50_000, 9000, 0]);

    publish_repository(&origin, 2, &version(2));
    fetch_metadata(&site[1], &origin);
    let new = origin.url(&pool_path("vlc", 2));
    for node in &site {
        node.wait_for(|| run_command(&mut node.command(&["lookup", "--json", &new])).contains("\"stored_at\""));
    }
    site[0].wait_for(|| status(&site[0]).contains(" ready for an outage until"));
    assert_eq!(sent("vlc_2"), 50_000);

    origin.stop_listening();
    site[1..].iter_mut().for_each(Node::stop);
    fetch_metadata(&site[0], &origin);
    assert_eq!(get(&site[0], &origin, "vlc", 2), version(2)[0].body);
    site[0].wait_for(|| {
        status(&site[0]).contains("not ready for an outage: vlc") && status(&site[0]).contains("lab2 is down")
    });
}

#[test]
#[ignore = "needs tests/install-dependencies"]
fn every_server_gets_the_signatures_and_the_file_lists_that_no_client_has_requested() {
    let (origin, tree) = (Origin::start(), tempfile::tempdir().unwrap());
    let packages = [create_rpm_repository, create_pacman_repository].map(|create| create(tree.path()));
    origin.serve_directory(&tree.path().join("repo"));
    let path_of = |file: &Path| format!("/{}", file.strip_prefix(tree.path().join("repo")).unwrap().display());
    let signatures = ["/repodata/repomd.xml.asc".to_owned(), format!("{}.sig", path_of(&packages[1]))];
    signatures.iter().for_each(|path| origin.put(path, Page::new(b"signature".to_vec())));
    let mut site = start_site(2, &origin);
    for path in ["/repodata/repomd.xml", "/lab.db"] {
        assert_eq!(site[0].get(&origin.url(path)).status, 200);
    }
    let (code, output) = run_prefetch_command(&site[0], &["run", "imirror-hello"]);
    assert_eq!(code, 0, "{output}");

    // Trailing zeros give the database another version with the same packages.
    let database = [&origin.page("/lab.db").body[..], &[0; 512]].concat();
    origin.put("/lab.db", Page::new(database.clone()).with_last_modified("Wed, 01 Jan 2031 10:00:00 GMT"));
    site[1].wait_for(|| site[1].get(&origin.url("/lab.db")).body == database);

    run_command(&mut site[0].command(&["offline"]));
    site[0].stop();
    let file_lists = path_of(&find_files(tree.path(), "-filelists.xml.gz")[0]);
    for path in signatures.iter().chain([&file_lists]) {
        let kept = format!("/-/kept/1/{}/-file-{path}", origin.address());
        assert_eq!(site[1].request("GET", &kept, &site[1].address(), &[]).status, 200, "{path}");
    }
}

#[test]
#[ignore = "needs tests/install-dependencies"]
fn prepared_pacman_package_gets_its_current_signature_and_not_an_earlier_copy() {
    let (origin, tree) = (Origin::start(), tempfile::tempdir().unwrap());
    let package = create_pacman_repository(tree.path());
    origin.serve_directory(&tree.path().join("repo"));
    let path = format!("/{}.sig", package.file_name().unwrap().display());
    let node = Node::start(&[origin.address()], "");
    origin.put(&path, Page::new(b"of an earlier build".to_vec()));
    assert_eq!(node.get(&origin.url(&path)).status, 200);
    node.wait_for_objects(1);
    origin.put(&path, Page::new(b"of this build".to_vec()));
    assert_eq!(node.get(&origin.url("/lab.db")).status, 200);
    let (code, output) = run_prefetch_command(&node, &["run", "imirror-hello"]);
    assert_eq!(code, 0, "{output}");

    run_command(&mut node.command(&["offline"]));
    let kept = format!("/-/kept/1/{}/-file-{path}", origin.address());
    assert_eq!(node.request("GET", &kept, &node.address(), &[]).body, b"of this build");
}

#[test]
fn unknown_and_oversized_packages_are_refused_before_any_download() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("inkscape", 1, "", 1000), package("huge", 1, "", 6 << 20)]);
    let mut site = start_site_with_config(2, &origin, "");
    let (code, output) = run_prefetch_command(&site[0], &["run", "inkscape"]);
    assert!(code == 1 && output.contains("Run `apt update` or `dnf makecache` once on a client"), "{output}");

    fetch_metadata(&site[0], &origin);
    let (code, output) = run_prefetch_command(&site[0], &["run", "inkscape", "inkskape"]);
    assert!(code == 1 && output.contains("has inkskape (did you mean inkscape?)"), "{output}");
    assert_eq!(run_prefetch_command(&site[0], &["run", "two words"]).0, 2);

    let mut small = site.remove(1).with_env_var("IMIRROR_CACHE_SIZE", "10MiB");
    small.stop();
    small.run();
    site[0].wait_for(|| site[0].status()["site"]["nodes"][1]["report"]["cache"]["limit_bytes"] == 10 << 20);
    let (code, output) = run_prefetch_command(&site[0], &["run", "huge"]);
    assert!(code == 1 && output.contains("lab2 can keep 5.0 MiB"), "{output}");
    assert_eq!(origin.body_bytes_sent(".deb"), 0);
    assert!(site[0].status()["preparation"].is_null());
}

#[test]
fn new_token_ends_the_offline_state_but_keeps_the_prepared_packages() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 100)]);
    let mut node = Node::new(reserve_loopback_port(), &[origin.address()], "");
    run_command(&mut node.command(&["site", "new"]));
    node.run();
    fetch_metadata(&node, &origin);
    assert_eq!(run_prefetch_command(&node, &["run", "vlc"]).0, 0);
    run_command(&mut node.command(&["offline"]));

    node.stop();
    run_command(&mut node.command(&["site", "new", "--force"]));
    node.run();
    node.wait_for(|| status(&node).contains(" ready for an outage until"));
    assert!(node.status()["offline"]["until"].is_null());
}

#[test]
fn prepared_metadata_outlasts_a_404_until_its_protection_ends() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 100)]);
    let site = start_site(2, &origin);
    fetch_metadata(&site[0], &origin);
    assert_eq!(run_prefetch_command(&site[0], &["run", "vlc"]).0, 0);
    let release = origin.page(RELEASE_PATH);
    origin.remove(RELEASE_PATH);
    let url = origin.url(RELEASE_PATH);
    let refresh = |node: &Node| node.get_with_headers(&url, &["Cache-Control: max-age=0"]).status;
    assert_eq!([&site[0], &site[1], &site[0]].map(refresh), [404; 3]);
    let kept = format!("/-/kept/1/{}/-file-{RELEASE_PATH}", origin.address());
    assert_eq!(site[0].request("GET", &kept, &site[0].address(), &[]).status, 404, "the copy must not hide the 404");

    run_command(&mut site[0].command(&["offline"]));
    for node in &site {
        assert_eq!(node.request("GET", &kept, &node.address(), &[]).body, *release.body);
    }

    run_command(&mut site[0].command(&["offline", "--end"]));
    origin.put(RELEASE_PATH, release);
    site[0]
        .wait_for(|| refresh(&site[0]) == 200 && site[0].request("GET", &kept, &site[0].address(), &[]).status == 200);

    origin.remove(RELEASE_PATH);
    assert_eq!(run_prefetch_command(&site[0], &["run", "vlc", "--for", "0s"]).0, 0);
    site[0].wait_for(|| {
        assert_eq!(refresh(&site[0]), 404);
        !run_command(&mut site[0].command(&["lookup", "--json", &url])).contains("\"stored_at\"")
    });
}

#[test]
fn prepared_inrelease_is_purged_once_it_would_hide_a_later_release() {
    let origin = Origin::start();
    let packages = [package("vlc", 1, "", 100)];
    publish_repository(&origin, 1, &packages);
    let plain = RELEASE_PATH.replace("InRelease", "Release");
    let node = Node::start(&[origin.address()], "");
    let refresh = |path: &str| node.get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"]).status;
    fetch_metadata(&node, &origin);
    assert_eq!(run_prefetch_command(&node, &["run", "vlc"]).0, 0);
    let is_cached =
        || run_command(&mut node.command(&["lookup", "--json", &origin.url(RELEASE_PATH)])).contains("stored_at");

    let publish_without_inrelease = |day| {
        publish_repository(&origin, day, &packages);
        origin.put(&plain, origin.page(RELEASE_PATH));
        origin.remove(RELEASE_PATH);
        assert_eq!(refresh(&plain), 200);
    };
    publish_without_inrelease(1);
    assert!(refresh(RELEASE_PATH) == 404 && is_cached());
    publish_without_inrelease(2);
    node.wait_for(|| refresh(RELEASE_PATH) == 404 && !is_cached());
}

#[test]
fn command_and_status_name_a_package_that_is_missing() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "libvlc", 1000), package("libvlc", 1, "", 1000)]);
    let library = origin.page(&pool_path("libvlc", 1));
    origin.remove(&pool_path("libvlc", 1));
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    let (code, output) = run_prefetch_command(&node, &["run", "vlc"]);
    assert!(code == 4 && output.contains("missing on lab1: libvlc:amd64 1: ") && output.contains("404"), "{output}");

    origin.put(&pool_path("libvlc", 1), library);
    assert_eq!(run_prefetch_command(&node, &["run", "vlc"]).0, 0);
    origin.stop_listening();
    run_command(&mut node.command(&["purge", &origin.url(&pool_path("vlc", 1))]));
    node.wait_for(|| status(&node).contains("missing on lab1: vlc:amd64 1: "));
}

#[test]
fn prepared_packages_are_not_evicted_even_after_a_restart_until_their_protection_ends() {
    let origin = Origin::start();
    publish_repository(&origin, 1, &[package("vlc", 1, "", 4 << 20)]);
    let address = reserve_loopback_port();
    let mut node = Node::new(address, &[origin.address()], "").with_env_var("IMIRROR_CACHE_SIZE", "10MiB");
    node.run();
    fetch_metadata(&node, &origin);
    assert_eq!(run_prefetch_command(&node, &["run", "vlc"]).0, 0);
    node.stop();
    node.run();
    node.wait_for(|| node.status()["preparation"]["is_finished"] == true);

    let downloads = std::cell::Cell::new(0);
    let download_another_package = || {
        let path = format!("/other/pool/p{}_1_amd64.deb", downloads.replace(downloads.get() + 1));
        origin.put(&path, Page::new(pseudo_random_bytes(downloads.get(), 1 << 20)));
        assert_eq!([(); 3].map(|()| node.get(&origin.url(&path)).status), [200; 3]);
        origin.remove(&path);
    };
    let url = origin.url(&pool_path("vlc", 1));
    let is_cached = || run_command(&mut node.command(&["lookup", "--json", &url])).contains("\"stored_at\"");
    while node.status()["cache"]["evicted_bytes"].as_u64() < Some(15 << 20) {
        download_another_package();
    }
    assert!(is_cached() && origin.download_count(&pool_path("vlc", 1)) == 1);

    assert_eq!(run_prefetch_command(&node, &["run", "vlc", "--for", "0s"]).0, 0);
    node.wait_for(|| {
        download_another_package();
        !is_cached()
    });
}
