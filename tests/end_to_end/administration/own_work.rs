//! Tests that the access rules apply to the requests that a node makes itself, and refuse none that its clients need.
//!
//! An unlisted host is reachable only at a public address. A parent proxy therefore responds for hosts in 192.0.2.0/24.

use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH};
use imirror_tests::node::{Node, reserve_loopback_port, run_prefetch_command};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::registry::Registry;
use imirror_tests::site::{configure_site_node, live_node_count};
use imirror_tests::tls::CertificateAuthority;
use imirror_tests::versioned_packages::{package, publish_repository};

const LISTED: &str = "http://192.0.2.1";
const UNLISTED: &str = "http://192.0.2.202";
const PREFETCH: &str = "[prefetch]\nrate_limit = '0'\nprepopulate = ['vlc']\n";

fn package_path(version: u8) -> String {
    format!("/d/pool/vlc_{version}_amd64.deb")
}

/// Lets `proxy` serve a version of a repository under `server`.
fn publish(proxy: &Origin, server: &str, version: u8) {
    publish_repository(proxy, version, &[package("vlc", version, "", 1000)]);
    for path in [RELEASE_PATH, PACKAGES_PATH, &package_path(version)] {
        proxy.put(&format!("{server}{path}"), proxy.page(path));
    }
}

fn get(node: &Node, path: &str) -> u16 {
    node.request("GET", path, &node.address(), &["User-Agent: libdnf"]).status
}

fn fetch_metadata(node: &Node, prefix: &str) {
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        assert_eq!(get(node, &format!("{prefix}{path}")), 200, "{prefix}{path}");
    }
}

/// Runs `test` on a node with `hosts` and `repositories_only`, and again on one that downloads through such a server.
fn on_restricted_nodes(settings: &str, test: impl Fn(&Node, &Origin)) {
    for count in [1, 2] {
        let proxy = Origin::start();
        let site = start_restricted_site(count, settings, ("IMIRROR_UPSTREAM_PROXY", &proxy.url("")));
        test(&site[count - 1], &proxy);
    }
}

/// Only the first server has an uplink and the environment variable.
fn start_restricted_site(count: usize, settings: &str, (variable, value): (&'static str, &str)) -> Vec<Node> {
    let addresses: Vec<_> = (0..count).map(|_| reserve_loopback_port()).collect();
    let start = |index| {
        let rules = "hosts = ['192.0.2.1', '127.0.0.1']\n[clients]\nrepositories_only = true";
        let prefetch = if index == count - 1 { PREFETCH } else { "" };
        let config = format!("uplink = {}\n{rules}\n{prefetch}{settings}", index == 0);
        let mut node = configure_site_node(index, &addresses, &["127.0.0.1"], &config);
        if index == 0 {
            node = node.with_env_var(variable, value);
        }
        node.run();
        node
    };
    let site: Vec<_> = (0..count).map(start).collect();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == count));
    site
}

fn assert_update_is_prefetched_from_unlisted_host(node: &Node, proxy: &Origin, prefix: &str) {
    publish(proxy, UNLISTED, 1);
    fetch_metadata(node, prefix);
    publish(proxy, UNLISTED, 2);
    node.wait_for(|| {
        run_prefetch_command(node, &["run"]);
        proxy.body_bytes_sent(&package_path(2)) > 0
    });
    let report = String::from_utf8(node.command(&["doctor"]).output().unwrap().stdout).unwrap();
    assert!(report.contains("the node reaches 192.0.2."), "{report}");
}

#[test]
fn host_that_is_removed_from_the_list_gets_no_further_request() {
    let proxy = Origin::start();
    let mut node = Node::start(&[], &format!("proxy = '{}'\n", proxy.address()));
    for server in [LISTED, UNLISTED] {
        publish(&proxy, server, 1);
        fetch_metadata(&node, &server["http:/".len()..]);
    }
    node.stop();
    let request_counts = || {
        [RELEASE_PATH, PACKAGES_PATH, &package_path(1), &package_path(2)]
            .map(|path| proxy.requests(&format!("{UNLISTED}{path}")).len())
    };
    let before = request_counts();
    let missing = format!("{LISTED}{}", package_path(1));
    proxy.remove(&missing);
    let mut node =
        node.with_env_var("IMIRROR_UPSTREAM_HOSTS", "192.0.2.1").with_env_var("IMIRROR_PREFETCH_PREPOPULATE", "vlc");
    node.run();
    assert_eq!(node.get(&missing).status, 404, "the other known mirror is no fallback");
    publish(&proxy, LISTED, 1);
    publish(&proxy, UNLISTED, 2);
    let (code, output) = run_prefetch_command(&node, &["run"]);
    assert_eq!(code, 0, "{output}");
    get(&node, &format!("/-/metalink/192.0.2.202{RELEASE_PATH}"));
    node.command(&["doctor"]).output().unwrap();
    assert_eq!(request_counts(), before);
}

#[test]
fn named_repository_is_prefetched_and_checked_without_an_entry_in_the_list() {
    on_restricted_nodes(&format!("[repos.lab]\nupstreams = ['{UNLISTED}']"), |node, proxy| {
        assert_update_is_prefetched_from_unlisted_host(node, proxy, "/lab");
    });
}

#[test]
fn listed_mirror_list_gets_countme_and_its_unlisted_mirror_is_prefetched() {
    on_restricted_nodes("", |node, proxy| {
        proxy.put(&format!("{LISTED}/list"), Page::new(format!("{UNLISTED}/\n").into_bytes()));
        assert_update_is_prefetched_from_unlisted_host(node, proxy, "/-/list/http/192.0.2.1/list/-");
        assert_eq!(get(node, "/-/list/http/192.0.2.1/list/-/?countme=1"), 200);
        node.wait_for(|| !proxy.requests(&format!("{LISTED}/list?countme=1")).is_empty());
    });
}

#[test]
fn unlisted_target_of_a_redirect_is_probed_after_a_failure() {
    on_restricted_nodes("", |node, proxy| {
        // The proxy refuses every tunnel, and each probe requests another.
        let redirect = Misbehaviour::MovedTo("https://192.0.2.202/storage?token=sesame".into());
        proxy.put(&format!("{LISTED}/a_1_all.deb"), Page::new(Vec::new()).with_misbehaviour(redirect));
        proxy.put("192.0.2.202:443", Page::new(Vec::new()).with_status(503));
        assert!(get(node, "/192.0.2.1/a_1_all.deb") >= 500);
        let tunnels = proxy.requests("192.0.2.202:443").len();
        node.wait_for(|| proxy.requests("192.0.2.202:443").len() > tunnels);
    });
}

#[test]
fn restricted_node_gets_a_registrys_token() {
    let authority = CertificateAuthority::default();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, authority.pem()).unwrap();
    let registry = Registry::start(&authority);
    let layer = registry.store_content(vec![1; 1000]);
    for count in [1, 2] {
        let site = start_restricted_site(count, "", ("SSL_CERT_FILE", file.path().to_str().unwrap()));
        assert_eq!(get(&site[count - 1], &format!("/v2/{}/lab/image/blobs/{layer}", registry.name())), 200);
    }
}
