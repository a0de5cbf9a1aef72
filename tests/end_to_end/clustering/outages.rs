//! Tests that every server can use the site's latest mirror list and metadata while upstream is down.

use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, metalink_page, repomd_xml};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{start_site, wait_until_all_know_object_count};
use imirror_tests::versioned_packages::{package, publish_repository};

/// Publishes a version of an RPM repository behind a metalink, and returns its `repomd.xml`.
fn publish_behind_metalink(origin: &Origin, revision: u8) -> Vec<u8> {
    let repomd = repomd_xml(Some(revision), "repodata/primary.xml", b"<metadata/>").into_bytes();
    origin.put("/a/repodata/repomd.xml", Page::new(repomd.clone()));
    origin.put("/metalink", metalink_page(&[&repomd], &[origin.url("/a"), origin.url("/b")]));
    repomd
}

fn get_through_list(node: &Node, origin: &Origin, path: &str) -> (u16, Vec<u8>) {
    let response =
        node.request("GET", &format!("/-/list/http/{}/metalink/-{path}", origin.address()), &node.address(), &[]);
    (response.status, response.body)
}

#[test]
fn server_without_the_metalink_or_with_an_older_one_takes_that_of_a_peer() {
    const REPOMD: &str = "/repodata/repomd.xml";
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let old = publish_behind_metalink(&origin, 1);
    assert_eq!(get_through_list(&site[0], &origin, REPOMD), (200, old));
    let new = publish_behind_metalink(&origin, 2);
    assert_eq!(get_through_list(&site[1], &origin, REPOMD), (200, new.clone()));

    origin.stop_listening();
    // A list that is less than a minute old would not be refreshed.
    site[0].stop();
    for list in std::fs::read_dir(site[0].dir().join("state/metalinks")).unwrap() {
        let file = std::fs::File::options().write(true).open(list.unwrap().path()).unwrap();
        file.set_modified(std::time::SystemTime::now() - std::time::Duration::from_secs(600)).unwrap();
    }
    site[0].run();
    for node in [&site[2], &site[0]] {
        node.wait_for(|| get_through_list(node, &origin, REPOMD) == (200, new.clone()));
        // A service asks in this way, because it cannot show the warning about an old copy.
        assert_eq!(get_through_list(node, &origin, &format!("{REPOMD}?imirror-repomd=current")).0, 502);
    }
}

#[test]
fn newest_version_from_a_peer_is_no_old_copy() {
    const REPOMD: &str = "/repodata/repomd.xml";
    let origin = Origin::start();
    let site = start_site(2, &origin);
    let newest = publish_behind_metalink(&origin, 1);
    assert_eq!(get_through_list(&site[0], &origin, REPOMD).0, 200);
    wait_until_all_know_object_count(&site, 0, 1);
    assert_eq!(get_through_list(&site[1], &origin, &format!("{REPOMD}?imirror-repomd=current")), (200, newest));
    assert_eq!(origin.download_count(&format!("/a{REPOMD}")), 1);
}

#[test]
fn silent_metalink_server_does_not_keep_a_new_server_from_the_list_of_a_peer() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    publish_behind_metalink(&origin, 1);
    let mirrors = get_through_list(&site[0], &origin, "/");
    origin.put("/metalink", origin.page("/metalink").with_misbehaviour(Misbehaviour::NoResponse));
    assert_eq!(get_through_list(&site[1], &origin, "/"), mirrors);
}

#[test]
fn server_serves_the_later_metadata_of_a_peer_instead_of_its_own_but_only_as_an_old_copy() {
    let origin = Origin::start();
    let site = start_site(3, &origin);
    publish_repository(&origin, 1, &[package("vlc", 1, "", 100)]);
    site.iter().for_each(|node| fetch_metadata(node, &origin));
    publish_repository(&origin, 2, &[package("vlc", 2, "", 100)]);
    fetch_metadata(&site[0], &origin);
    let latest = [RELEASE_PATH, PACKAGES_PATH].map(|path| origin.page(path).body.to_vec());
    origin.stop_listening();

    let get = |node: &Node, path: String| node.request("GET", &path, &node.address(), &[]);
    let kept = |path: &str| get(&site[1], format!("/-/kept/1/{}/d/-file-{}", origin.address(), &path[2..])).body;
    site[1].wait_for(|| [RELEASE_PATH, PACKAGES_PATH].map(kept) == latest);
    let without_hook = |path| site[2].get_with_headers(&origin.url(path), &["Cache-Control: max-age=0"]).body;
    site[2].wait_for(|| [RELEASE_PATH, PACKAGES_PATH].map(without_hook) == latest);
    for node in &site {
        assert!(get(node, format!("/-/live/{}{RELEASE_PATH}", origin.address())).header("location").is_some());
    }
}
