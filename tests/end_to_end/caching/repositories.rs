//! Tests the use of repository checksums. A package is one object on all mirrors, wrong bytes are never cached, and a
//! listed file is fetched from any mirror that has it.

use std::path::Path;

use imirror_tests::http::{Connection, Response, request};
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, http_date, pacman_database, pool_path, primary_xml,
    publish_deb_repository, repomd_xml, tar_archive,
};
use imirror_tests::node::Node;
use imirror_tests::origin::{Origin, Page};
use imirror_tests::package_managers::{apt_get, dnf_install, package_downloaded_by_dnf};
use imirror_tests::repositories::{create_deb_repository, create_rpm_repository};
use imirror_tests::site::start_site_with_config;
use imirror_tests::{pseudo_random_bytes, run_command, sha256_hex};
use tempfile::TempDir;

fn get(node: &Node, origin: &Origin, name: &str) -> Response {
    node.get(&origin.url(&pool_path(name)))
}

#[test]
fn package_from_two_mirrors_is_fetched_once() {
    let one = Origin::start();
    let two = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    let other = pseudo_random_bytes(2, 1000);
    for origin in [&one, &two] {
        publish_deb_repository(origin, 1, &[("hello", &body), ("other", &other)]);
    }
    let mut node = Node::start(&[one.address(), two.address()], "");
    fetch_metadata(&node, &one);
    assert!(get(&node, &one, "hello").body == body);
    fetch_metadata(&node, &two);
    let second_response = get(&node, &two, "hello");
    assert!(second_response.body == body);
    assert!(
        second_response.header("cache-status").is_some_and(|status| status.ends_with("; hit")),
        "{:?}",
        second_response.header("cache-status")
    );
    assert_eq!((one.body_bytes_sent(".deb"), two.body_bytes_sent(".deb")), (body.len(), 0));
    // A file that is listed in the metadata needs no revalidation.
    assert_eq!(one.requests(&pool_path("hello")).len(), 1);
    assert!(get(&node, &one, "hello").body == body);
    assert_eq!(one.requests(&pool_path("hello")).len(), 1);

    // The parsed metadata survives a restart.
    node.stop();
    node.run();
    assert!(get(&node, &two, "other").body == other);
    assert!(get(&node, &one, "other").body == other && get(&node, &one, "hello").body == body);
    assert_eq!((one.body_bytes_sent("other_1_amd64.deb"), two.body_bytes_sent("other_1_amd64.deb")), (0, other.len()));
    let repos = node.status()["repos"].clone();
    let packages = |i: usize| repos[i]["roots"][0]["packages"].clone();
    assert_eq!((packages(0), packages(1)), (2.into(), 2.into()), "{repos}");
}

#[test]
fn purge_of_one_url_removes_the_object_under_all_urls() {
    let one = Origin::start();
    let two = Origin::start();
    let body = pseudo_random_bytes(1, 100_000);
    let repo_config = format!("[repos.lab]\nupstreams = [\"{}\"]\n", one.url("/d"));
    let node = Node::start(&[one.address(), two.address()], &repo_config);
    for origin in [&one, &two] {
        publish_deb_repository(origin, 1, &[("hello", &body)]);
        fetch_metadata(&node, origin);
    }
    let path = pool_path("hello");
    let node_url = format!("http://{}", node.address());
    let urls = [
        one.url(&path),
        two.url(&path),
        format!("{node_url}/lab{}", &path[2..]),
        format!("{node_url}/{}{path}", two.address()),
    ];
    for (fetched, url) in (1..).zip(&urls) {
        for origin in [&one, &two] {
            assert!(get(&node, origin, "hello").body == body);
        }
        assert_eq!(
            one.body_bytes_sent(".deb") + two.body_bytes_sent(".deb"),
            fetched * body.len(),
            "before {url} is purged"
        );
        let lookup = node.command(&["lookup", url]).output().unwrap();
        assert!(String::from_utf8_lossy(&lookup.stdout).contains("serve it from the cache"), "{lookup:?}");
        let purged = node.command(&["purge", url]).output().unwrap();
        assert!(purged.stdout.starts_with(b"Purged 1 file "), "{url}: {purged:?}");
    }
    let purge_of_node_url = node.command(&["purge", &format!("{node_url}/-/health")]).output().unwrap();
    assert!(!purge_of_node_url.status.success(), "{purge_of_node_url:?}");
}

#[test]
fn package_cached_before_its_index_is_reused_for_other_mirrors() {
    let one = Origin::start();
    let two = Origin::start();
    let body = pseudo_random_bytes(1, 100_000);
    for origin in [&one, &two] {
        publish_deb_repository(origin, 1, &[("hello", &body)]);
    }
    let node = Node::start(&[one.address(), two.address()], "");
    assert!(get(&node, &one, "hello").body == body);
    fetch_metadata(&node, &one);
    assert!(get(&node, &one, "hello").body == body, "the cached package matches the metadata");
    assert_eq!(one.requests(&pool_path("hello")).len(), 1, "the comparison needs no upstream request");
    fetch_metadata(&node, &two);
    assert!(get(&node, &two, "hello").body == body);
    assert_eq!(two.body_bytes_sent(".deb"), 0);
}

#[test]
fn different_packages_with_the_same_file_name_are_cached_separately() {
    let one = Origin::start();
    let two = Origin::start();
    let first_body = pseudo_random_bytes(1, 50_000);
    let second_body = pseudo_random_bytes(2, 50_000);
    publish_deb_repository(&one, 1, &[("hello", &first_body)]);
    publish_deb_repository(&two, 2, &[("hello", &second_body)]);
    let node = Node::start(&[one.address(), two.address()], "");
    for (origin, body) in [(&one, &first_body), (&two, &second_body)] {
        fetch_metadata(&node, origin);
        assert!(get(&node, origin, "hello").body == *body);
    }
    assert!(get(&node, &one, "hello").body == first_body && get(&node, &two, "hello").body == second_body);
}

#[test]
fn cached_package_that_contradicts_the_metadata_is_fetched_again() {
    let origin = Origin::start();
    let wrong = pseudo_random_bytes(1, 50_000);
    let right = pseudo_random_bytes(2, 50_000);
    publish_deb_repository(&origin, 1, &[("hello", &right)]);
    origin.put(&pool_path("hello"), Page::new(wrong.clone()));
    let node = Node::start(&[origin.address()], "");
    assert!(get(&node, &origin, "hello").body == wrong, "the node has no checksum for the package yet");
    fetch_metadata(&node, &origin);
    origin.put(&pool_path("hello"), Page::new(right.clone()));
    assert!(get(&node, &origin, "hello").body == right);
    // Publish new content under the same package name.
    let newest = pseudo_random_bytes(3, 60_000);
    publish_deb_repository(&origin, 2, &[("hello", &newest)]);
    fetch_metadata(&node, &origin);
    assert!(get(&node, &origin, "hello").body == newest);
}

#[test]
fn rebuilt_package_is_served_although_the_cached_metadata_is_outdated() {
    let origin = Origin::start();
    publish_deb_repository(
        &origin,
        1,
        &[("hello", &pseudo_random_bytes(1, 50_000)), ("other", &pseudo_random_bytes(2, 50_000))],
    );
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    // The client obtained the new metadata without using the node.
    let longer = pseudo_random_bytes(3, 60_000);
    let other = pseudo_random_bytes(4, 50_000);
    publish_deb_repository(&origin, 2, &[("hello", &longer), ("other", &other)]);
    let response = get(&node, &origin, "hello");
    assert_eq!((response.status, response.body == longer), (200, true));
    assert!(get(&node, &origin, "other").body == other);

    // If the old and new package have the same length, the node would notice a checksum mismatch only at the last byte.
    // It therefore revalidates the top-level metadata before the download.
    let same = pseudo_random_bytes(5, 50_000);
    publish_deb_repository(&origin, 3, &[("hello", &longer), ("other", &same), ("third", &same)]);
    fetch_metadata(&node, &origin);
    let newest = pseudo_random_bytes(6, 50_000);
    publish_deb_repository(&origin, 4, &[("hello", &longer), ("other", &newest), ("third", &same)]);
    for _ in 0..2 {
        assert!(get(&node, &origin, "other").body == newest);
    }

    // If the file does not match the newest metadata either, the client gets upstream's file.
    origin.put(&pool_path("third"), Page::new(pseudo_random_bytes(7, 70_000)));
    for _ in 0..2 {
        assert!(get(&node, &origin, "third").body == pseudo_random_bytes(7, 70_000));
    }
}

/// A reproducibly built repository keeps the same `Last-Modified` date when it changes. The server in this test sends
/// no ETags either.
#[test]
fn metadata_updates_are_detected_although_the_date_never_changes() {
    let origin = Origin::start();
    let publish = |day: u8, body: &[u8]| {
        publish_deb_repository(&origin, day, &[("hello", body)]);
        for path in [RELEASE_PATH, PACKAGES_PATH, &pool_path("hello")] {
            origin.put(
                path,
                Page { etag: None, ..origin.page(path).with_last_modified("Mon, 02 Jan 2023 03:04:05 GMT") },
            );
        }
    };
    let first = pseudo_random_bytes(1, 50_000);
    let second = pseudo_random_bytes(2, 50_000);
    publish(1, &first);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    assert!(get(&node, &origin, "hello").body == first);
    // The client obtained the new metadata without using the node.
    publish(2, &second);
    assert!(get(&node, &origin, "hello").body == second);
}

#[test]
fn upstreams_package_is_served_when_two_indexes_list_different_digests() {
    let origin = Origin::start();
    let old = pseudo_random_bytes(1, 50_000);
    let new = pseudo_random_bytes(2, 50_000);
    // Two suites share a pool, and one of them still lists the old content.
    publish_deb_repository(&origin, 2, &[("hello", &old)]);
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        origin.put(&path.replace("stable", "frozen"), origin.page(path));
    }
    publish_deb_repository(&origin, 1, &[("hello", &new)]);
    let node = Node::start(&[origin.address()], "");
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        assert_eq!(node.get(&origin.url(&path.replace("stable", "frozen"))).status, 200);
    }
    fetch_metadata(&node, &origin);
    for _ in 0..2 {
        assert!(get(&node, &origin, "hello").body == new);
    }
}

#[test]
fn file_that_can_change_under_its_name_is_revalidated_on_every_request() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let path = "/flat/app_amd64.deb";
    for (day, validators) in [(1, true), (2, true), (3, false), (4, false)] {
        let body = pseudo_random_bytes(day, 10_000);
        let page =
            Page::new(body.clone()).with_last_modified(&format!("{} GMT", http_date(u8::try_from(day).unwrap())));
        let page = if validators { page } else { page.without_validators() };
        origin.put(path, page.with_header("Cache-Control: public, max-age=31536000"));
        for _ in 0..2 {
            assert!(node.get(&origin.url(path)).body == body, "{day}");
        }
    }
    // Change the content but not the `Last-Modified` date, as a reproducible build does.
    for seed in 5..7 {
        let body = pseudo_random_bytes(seed, 10_000);
        origin.put(path, Page { etag: None, ..Page::new(body.clone()) });
        assert!(node.get(&origin.url(path)).body == body, "{seed}");
    }
}

#[test]
fn package_removed_upstream_is_served_while_an_index_lists_it() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let index = tar_archive(&[("APKINDEX", "P:b\nV:1.0-r0\nA:x86_64\nS:1000\n\n")]);
    let index_path = "/v3/main/x86_64/APKINDEX.tar.gz";
    let package = "/v3/main/x86_64/b-1.0-r0.apk";
    origin.put(index_path, Page::new(index));
    origin.put(package, Page::new(pseudo_random_bytes(1, 1000)));
    assert_eq!(node.get(&origin.url(index_path)).status, 200);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["packages"] == 1);
    for _ in 0..2 {
        assert!(node.get(&origin.url(package)).body == pseudo_random_bytes(1, 1000));
        origin.remove(package);
    }
}

#[test]
fn corrupt_mirror_is_detected_and_avoided() {
    let bad = Origin::start();
    let good = Origin::start();
    let small = pseudo_random_bytes(1, 40_000);
    let large = pseudo_random_bytes(2, 3_000_000);
    let next = pseudo_random_bytes(3, 2_000_000);
    for origin in [&bad, &good] {
        publish_deb_repository(origin, 1, &[("small", &small), ("large", &large), ("next", &next)]);
    }
    let repo_config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", bad.url("/d"), good.url("/d"));
    let node = Node::start(&[bad.address(), good.address()], &repo_config);
    fetch_metadata(&node, &bad);
    let mut tampered = small.clone();
    tampered[20_000] ^= 1;
    bad.put(&pool_path("small"), Page::new(tampered));
    let mut tampered = large.clone();
    tampered[1_000_000] ^= 1;
    bad.put(&pool_path("large"), Page::new(tampered));

    // Most of a large file is sent before its digest can be checked. The client sees a truncated response and retries.
    let first = get(&node, &bad, "large");
    assert!(first.body.len() < large.len(), "{} bytes", first.body.len());
    assert!(get(&node, &bad, "large").body == large);
    assert!(node.log().contains("a host sent wrong bytes"), "{}", node.log());
    // From now on, the good mirror is tried first.
    assert!(get(&node, &bad, "next").body == next);
    assert_eq!((bad.body_bytes_sent("next_1_amd64.deb"), good.body_bytes_sent("next_1_amd64.deb")), (0, next.len()));
}

/// A package can contradict the node's copy of the index because that copy is outdated. The node therefore aborts only
/// the first download. It passes the next one through, and the client verifies the package itself.
#[test]
fn package_that_contradicts_its_index_is_aborted_once_then_passed_through() {
    let origin = Origin::start();
    let listed = pseudo_random_bytes(1, 3_000_000);
    let sent = pseudo_random_bytes(2, 3_000_000);
    publish_deb_repository(&origin, 1, &[("hello", &listed)]);
    origin.put(&pool_path("hello"), Page::new(sent.clone()));
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    let first = get(&node, &origin, "hello");
    assert!(
        !first.complete && first.body.len() < sent.len() && node.cached_object_paths().len() == 2,
        "{}",
        first.body.len()
    );
    let second = get(&node, &origin, "hello");
    assert!(second.complete && second.body == sent);
}

#[test]
fn wrong_bytes_of_a_small_package_reach_no_client() {
    let bad = Origin::start();
    let good = Origin::start();
    let small = pseudo_random_bytes(1, 40_000);
    for origin in [&bad, &good] {
        publish_deb_repository(origin, 1, &[("small", &small)]);
    }
    let node = Node::start(&[bad.address(), good.address()], "");
    fetch_metadata(&node, &bad);
    // The second mirror is not configured as an alternative, but it serves the same package index.
    fetch_metadata(&node, &good);
    let mut tampered = small.clone();
    tampered[20_000] ^= 1;
    bad.put(&pool_path("small"), Page::new(tampered));
    let response = get(&node, &bad, "small");
    assert_eq!((response.status, response.body == small), (200, true));
    let health = node.request("GET", "/-/api/health", &node.address(), &[]);
    assert!(String::from_utf8_lossy(&health.body).contains(bad.address()), "the bad mirror is reported");
}

#[test]
fn files_listed_in_metadata_are_fetched_from_any_mirror_that_has_them() {
    let lagging = Origin::start();
    let other = Origin::start();
    let body = pseudo_random_bytes(1, 100_000);
    for origin in [&lagging, &other] {
        publish_deb_repository(origin, 1, &[("hello", &body)]);
    }
    lagging.remove(&pool_path("hello"));
    let node = Node::start(&[lagging.address(), other.address()], "");
    fetch_metadata(&node, &lagging);
    assert_eq!(get(&node, &lagging, "hello").status, 404, "no other mirror is known");
    fetch_metadata(&node, &other);
    let response = get(&node, &lagging, "hello");
    assert_eq!((response.status, response.body == body), (200, true));
    // A mirror whose version has a different length is skipped before any of its bytes are served.
    let one = pseudo_random_bytes(2, 70_000);
    let two = pseudo_random_bytes(3, 70_001);
    publish_deb_repository(&lagging, 2, &[("added", &one)]);
    publish_deb_repository(&other, 2, &[("added", &one)]);
    lagging.put(&pool_path("added"), Page::new(two));
    fetch_metadata(&node, &lagging);
    fetch_metadata(&node, &other);
    assert!(get(&node, &lagging, "added").body == one);
}

#[test]
fn requested_mirrors_404_reaches_the_client_when_the_other_mirror_is_down() {
    let requested = Origin::start();
    let other = Origin::start();
    let body = pseudo_random_bytes(1, 100_000);
    let node = Node::start(&[requested.address(), other.address()], "");
    for origin in [&requested, &other] {
        publish_deb_repository(origin, 1, &[("hello", &body)]);
        fetch_metadata(&node, origin);
    }
    requested.remove(&pool_path("hello"));
    other.set_down(true);
    assert_eq!(get(&node, &requested, "hello").status, 404, "the client gets the 404 and can try its next mirror");
}

#[test]
fn malformed_metadata_passes_through_unchanged() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 50_000);
    publish_deb_repository(&origin, 1, &[("hello", &body)]);
    let release = b"Origin: nobody\n".to_vec();
    let index = b"no: list\nat all".to_vec();
    origin.put(RELEASE_PATH, Page::new(release.clone()));
    origin.put(PACKAGES_PATH, Page::new(index.clone()));
    let node = Node::start(&[origin.address()], "");
    assert!(node.get(&origin.url(RELEASE_PATH)).body == release && node.get(&origin.url(PACKAGES_PATH)).body == index);
    assert!(get(&node, &origin, "hello").body == body);
    node.wait_for(|| node.status()["errors"][0]["what"] == origin.url(RELEASE_PATH));
    assert!(node.log().contains("cannot parse the metadata"));
    // Binary garbage also passes through unchanged.
    origin.put(RELEASE_PATH, Page::new(pseudo_random_bytes(1, 100_000)));
    assert_eq!(
        node.get_with_headers(&origin.url(RELEASE_PATH), &["Cache-Control: max-age=0"]).body,
        pseudo_random_bytes(1, 100_000)
    );
}

#[test]
fn new_index_is_not_checked_against_old_checksums_when_the_release_file_is_uncacheable() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    publish_deb_repository(&origin, 1, &[("hello", &pseudo_random_bytes(1, 100))]);
    fetch_metadata(&node, &origin);
    publish_deb_repository(&origin, 2, &[("hello", &pseudo_random_bytes(2, 200))]);
    origin.put(RELEASE_PATH, origin.page(RELEASE_PATH).with_header("Cache-Control: no-store"));
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        let response = node.get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"]);
        assert!(response.body == origin.page(path).body.to_vec(), "{path}");
    }
}

#[test]
fn checksum_in_metadata_overrides_a_checksum_in_the_file_name() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let index = b"<metadata packages=\"0\"></metadata>".to_vec();
    let path = format!("repodata/{}-primary.xml", "ab".repeat(32));
    let repomd = repomd_xml(None, &path, &index);
    origin.put("/r/repodata/repomd.xml", Page::new(repomd.into_bytes()));
    origin.put(&format!("/r/{path}"), Page::new(index.clone()));
    assert_eq!(node.get(&origin.url("/r/repodata/repomd.xml")).status, 200);
    assert!(node.get(&origin.url(&format!("/r/{path}"))).body == index);
}

/// Runs `client` once for each of two mirrors of one repository.
fn run_client_for_each_of_two_mirrors(
    tree: &Path,
    package: &Path,
    suffix: &str,
    client: impl Fn(&Node, &Origin, &Path) -> Vec<u8>,
) {
    let one = Origin::start();
    let two = Origin::start();
    one.serve_directory(tree);
    two.serve_directory(tree);
    let node = Node::start(&[one.address(), two.address()], "");
    let expected = std::fs::read(package).unwrap();
    for origin in [&one, &two] {
        let dir = tempfile::tempdir().unwrap();
        assert!(client(&node, origin, dir.path()) == expected);
    }
    assert_eq!(
        (one.body_bytes_sent(suffix), two.body_bytes_sent(suffix)),
        (expected.len(), 0),
        "two clients, one download"
    );
}

#[test]
#[ignore = "needs apt-utils"]
fn apt_with_two_mirrors_causes_one_download() {
    let tree = TempDir::new().unwrap();
    let package = create_deb_repository(tree.path());
    run_client_for_each_of_two_mirrors(&tree.path().join("repo"), &package, ".deb", |node, origin, dir| {
        apt_get(&format!("http://{}", origin.address()), &format!("http://{}", node.address()), dir)
    });
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn dnf_with_two_mirrors_causes_one_download() {
    let tree = TempDir::new().unwrap();
    let package = create_rpm_repository(tree.path());
    run_client_for_each_of_two_mirrors(&tree.path().join("repo"), &package, ".rpm", |node, origin, dir| {
        let lines = format!("baseurl=http://{}\nproxy=http://{}\n", origin.address(), node.address());
        run_command(&mut dnf_install(&lines, dir));
        package_downloaded_by_dnf(dir)
    });
}

/// Publishes an RPM repository whose index lists `package`, if given.
fn publish_rpm_repository(origin: &Origin, base: &str, package: Option<(&str, &[u8])>) {
    let index = primary_xml(package.as_slice()).into_bytes();
    let repomd = repomd_xml(None, "repodata/primary.xml", &index);
    origin.put(&format!("{base}/repodata/primary.xml"), Page::new(index));
    origin.put(&format!("{base}/repodata/repomd.xml"), Page::new(repomd.into_bytes()));
}

#[test]
fn packages_outside_a_configured_repository_directory_are_served() {
    let origin = Origin::start();
    let other = Origin::start();
    publish_rpm_repository(&origin, "/yum/repos/lab", None);
    publish_rpm_repository(&other, "/other", None);
    let body = pseudo_random_bytes(1, 50_000);
    let other_body = pseudo_random_bytes(2, 50_000);
    origin.put("/yum/pool/a-1-1.x86_64.rpm", Page::new(body.clone()));
    other.put("/pool/a-1-1.x86_64.rpm", Page::new(other_body.clone()));
    let repo_config = format!(
        "[repos.lab]\nupstreams = [\"{}\"]\n[repos.other]\nupstreams = [\"{}\"]\n",
        origin.url("/yum/repos/lab"),
        other.url("/other")
    );
    let node = Node::start(&[origin.address(), other.address()], &repo_config);
    let get = |path: &str| request(&node.address(), "GET", path, &node.address(), &[]);
    // Clients normalise `/lab/../../pool/a-1-1.x86_64.rpm` to this path.
    let path = "/pool/a-1-1.x86_64.rpm";
    assert_eq!(get(path).status, 400, "no known repository lists this path yet");
    assert_eq!(get("/lab/repodata/repomd.xml").status, 200);
    node.wait_for(|| get(path).status == 200);
    for _ in 0..3 {
        assert!(get(path).body == body);
    }
    assert_eq!(origin.body_bytes_sent(".rpm"), body.len());
    assert_eq!(get("/other/repodata/repomd.xml").status, 200);
    node.wait_for(|| get(path).body == other_body);
    assert_eq!(get("/none/here").status, 404);
}

/// Amazon Linux stores its packages outside the repository directory, so its index lists paths that start with `../`.
#[test]
fn packages_outside_the_repository_directory_are_matched_to_its_index() {
    let one = Origin::start();
    let two = Origin::start();
    let body = pseudo_random_bytes(1, 50_000);
    let repo_config = format!("[repos.lab]\nupstreams = [\"{}\"]\n", two.url("/x/yum/repos/lab"));
    let node = Node::start(&[one.address(), two.address()], &repo_config);
    let is_parsed = |repository: usize| node.status()["repos"][repository]["roots"][0]["packages"] == 1;
    for (origin, prefix) in [(&one, ""), (&two, "/x")] {
        publish_rpm_repository(
            origin,
            &format!("{prefix}/yum/repos/lab"),
            Some(("../../pool/ab/a-1-1.x86_64.rpm", &body)),
        );
        origin.put(&format!("{prefix}/yum/pool/ab/a-1-1.x86_64.rpm"), Page::new(body.clone()));
        for file in ["repomd.xml", "primary.xml"] {
            assert_eq!(node.get(&origin.url(&format!("{prefix}/yum/repos/lab/repodata/{file}"))).status, 200);
        }
    }
    node.wait_for(|| is_parsed(0) && is_parsed(1));
    assert!(node.get(&one.url("/yum/pool/ab/a-1-1.x86_64.rpm")).body == body);
    // `imirror lookup` has no side effects, and reports the same caching time for both URLs of the package.
    let lookup = |url: String| {
        let output = node.command(&["lookup", &url, "--json"]).output().unwrap().stdout;
        let output: serde_json::Value = serde_json::from_slice(&output).unwrap();
        output["stored"]["stored_at"].as_str().expect("the package is cached").to_owned()
    };
    let stored_at = lookup(one.url("/yum/pool/ab/a-1-1.x86_64.rpm"));
    assert!(lookup(two.url("/x/yum/pool/ab/a-1-1.x86_64.rpm")) <= stored_at);
    assert!(node.get(&two.url("/x/yum/pool/ab/a-1-1.x86_64.rpm")).body == body);
    let explanation = String::from_utf8(node.command(&["why", "a"]).output().unwrap().stdout).unwrap();
    assert!(
        explanation.contains(&one.url("/yum/pool/ab/a-1-1.x86_64.rpm")) && !explanation.contains("/../"),
        "{explanation}"
    );
    // Clients normalise `/lab/../../pool/ab/a-1-1.x86_64.rpm` to this path.
    assert!(request(&node.address(), "GET", "/pool/ab/a-1-1.x86_64.rpm", &node.address(), &[]).body == body);
    assert_eq!(
        (one.body_bytes_sent(".rpm"), two.body_bytes_sent(".rpm")),
        (body.len(), 0),
        "one package, one download"
    );
}

#[test]
fn package_cached_without_its_index_is_not_fetched_again() {
    let origin = Origin::start();
    let hello = pseudo_random_bytes(1, 300_000);
    let other = pseudo_random_bytes(2, 200_000);
    let changed = pseudo_random_bytes(3, 300_000);
    publish_deb_repository(&origin, 1, &[("hello", &hello), ("other", &other)]);
    let site = start_site_with_config(2, &origin, "");
    assert!(get(&site[0], &origin, "hello").body == hello);
    fetch_metadata(&site[1], &origin);
    // Wait until the second node has learned that its peer holds the package.
    let only_if_cached = ["Cache-Control: only-if-cached"];
    site[1].wait_for(|| site[1].get_with_headers(&origin.url(&pool_path("hello")), &only_if_cached).status == 200);
    assert!(get(&site[1], &origin, "hello").body == hello);
    assert!(get(&site[1], &origin, "other").body == other);
    site[0].wait_for(|| site[0].get_with_headers(&origin.url(&pool_path("other")), &only_if_cached).status == 200);
    assert!(get(&site[0], &origin, "other").body == other);
    assert_eq!(origin.body_bytes_sent(".deb"), hello.len() + other.len());
    // A rebuilt package with the same name and length must not be mistaken for the cached one.
    publish_deb_repository(&origin, 2, &[("hello", &changed), ("other", &other)]);
    fetch_metadata(&site[1], &origin);
    let response = get(&site[1], &origin, "hello");
    assert!(response.complete && response.body == changed);
}

/// A pacman database is itself the package index, so a client requests packages immediately after receiving it.
#[test]
fn package_digests_are_known_as_soon_as_a_pacman_database_arrives() {
    let one = Origin::start();
    let two = Origin::start();
    let node = Node::start(&[one.address(), two.address()], "");
    for number in 0..12 {
        let body = pseudo_random_bytes(number, 20_000);
        let file = format!("a-{number}-1-x86_64.pkg.tar.zst");
        let database = pacman_database(&[(&file, &body)]);
        let database_path = format!("/{number}/lab.db");
        let package = format!("/{number}/{file}");
        for origin in [&one, &two] {
            origin.put(&database_path, Page::new(database.clone()));
            origin.put(&package, Page::new(body.clone()));
        }
        let get = |connection: &mut Connection, origin: &Origin, path: &str| {
            connection.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(path), origin.address()));
            connection.read_response(false).unwrap().body
        };
        for origin in [&one, &two] {
            let mut connection = Connection::open(&node.address());
            get(&mut connection, origin, &database_path);
            assert!(get(&mut connection, origin, &package) == body);
        }
    }
    assert_eq!(two.body_bytes_sent(".zst"), 0);
}

#[test]
fn wrong_package_index_does_not_corrupt_the_cache() {
    let origin = Origin::start();
    let right = pseudo_random_bytes(1, 300_000);
    let wrong = pseudo_random_bytes(2, 300_000);
    // Two suites share a pool, and one of them lists a digest that was never correct.
    publish_deb_repository(&origin, 1, &[("hello", &wrong)]);
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        origin.put(&path.replace("stable", "broken"), origin.page(path));
    }
    publish_deb_repository(&origin, 1, &[("hello", &right)]);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    let mut connection = Connection::open(&node.address());
    for path in
        [RELEASE_PATH.replace("stable", "broken"), PACKAGES_PATH.replace("stable", "broken"), pool_path("hello")]
    {
        connection.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&path), origin.address()));
        let response = connection.read_response(false).unwrap();
        assert!(
            response.complete && response.body == *origin.page(&path).body,
            "{path}: the client gets upstream's content"
        );
    }
    let response = get(&node, &origin, "hello");
    assert!(response.complete && response.body == right);
}

#[test]
#[ignore = "needs root, createrepo_c, dnf and rpmbuild"]
fn generated_metalink_names_the_current_metadata() {
    let tree = TempDir::new().unwrap();
    let package = std::fs::read(create_rpm_repository(tree.path())).unwrap();
    let origin = Origin::start();
    origin.serve_directory(&tree.path().join("repo"));
    let repomd = tree.path().join("repo/repodata/repomd.xml");
    let node = Node::start(&[origin.address()], &format!("[repos.lab]\nupstreams = [\"{}\"]\n", origin.url("")));
    let metalink = || request(&node.address(), "GET", "/-/metalink/lab", &node.address(), &[]).body;
    let metalink_lists = |repomd: &[u8]| {
        String::from_utf8(metalink()).unwrap().contains(&format!("<hash type=\"sha256\">{}", sha256_hex(repomd)))
    };
    assert!(metalink_lists(&std::fs::read(&repomd).unwrap()));
    let dir = TempDir::new().unwrap();
    run_command(&mut dnf_install(&format!("metalink=http://{}/-/metalink/lab", node.address()), dir.path()));
    assert!(package_downloaded_by_dnf(dir.path()) == package);
    // If the mirror is down, the metalink is not delayed for long and describes the cached metadata.
    origin.set_down(true);
    assert!(metalink_lists(&std::fs::read(&repomd).unwrap()));
}
