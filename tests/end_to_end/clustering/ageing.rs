//! Tests a site that has aged: its caches are full, and repositories and servers have been removed.

use imirror_tests::node::Node;
use imirror_tests::origin::Origin;

use super::site::start_site;
use crate::caching::repositories::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, publish_deb_repository};

fn succeed(node: &Node, arguments: &[&str]) {
    let output = node.command(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn has_parsed_index(node: &Node) -> bool {
    let mut files = std::fs::read_dir(node.dir().join("cache/catalogue")).unwrap().flatten();
    files.any(|file| file.path().extension().is_some_and(|it| it == "list"))
}

fn start_site_with_repository(origin: &Origin) -> Vec<Node> {
    publish_deb_repository(origin, 1, &[("a", b"!<arch>\n")]);
    let site = start_site(2, origin);
    for node in &site {
        fetch_metadata(node, origin);
        node.wait_for(|| has_parsed_index(node));
    }
    site
}

#[test]
fn deleted_repository_is_not_served_by_any_node_even_after_a_restart() {
    let origin = Origin::start();
    let mut site = start_site_with_repository(&origin);
    origin.remove(RELEASE_PATH);
    origin.remove(PACKAGES_PATH);
    assert_eq!(site[0].get(&origin.url(RELEASE_PATH)).status, 404);
    site[1].wait_for(|| !site.iter().any(has_parsed_index));
    site[1].stop();
    site[1].run();
    for node in site.iter().rev() {
        assert_eq!(node.get(&origin.url(PACKAGES_PATH)).status, 404);
    }
}

#[test]
fn purged_repository_gives_back_all_its_space() {
    let origin = Origin::start();
    let site = start_site_with_repository(&origin);
    succeed(&site[0], &["purge", "--repo", &origin.url("/d")]);
    for node in &site {
        node.wait_for(|| node.status()["cache"]["bytes"] == 0 && !has_parsed_index(node));
    }
}
