//! Tests that a workstation's token gives it the files of the servers, but none of their powers.

use imirror_tests::http::request;
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::sha256_hex;
use imirror_tests::site::{SITE_TOKEN, knows_object_count_of_peer, live_node_count, start_site_with_roles};
use serde_json::Value;

use super::corrupt_peer::{CorruptPeer, PeerBehaviour};

fn site_info(node: &Node) -> Value {
    serde_json::from_slice(&node.command(&["site", "show", "--json"]).output().unwrap().stdout).unwrap()
}

#[test]
fn workstation_keeps_no_secret_of_the_servers_and_cannot_start_as_one() {
    let server = Node::start(&[], "");
    let site = site_info(&server);
    let [token, workstation_token] = ["token", "workstation_token"].map(|field| site[field].as_str().unwrap());
    let mut node = Node::new(reserve_loopback_port(), &[], "");
    let join = |node: &Node, token| node.command(&["join", token, "--node", &server.address()]).output().unwrap();
    assert!(String::from_utf8(join(&node, workstation_token).stderr).unwrap().contains("--workstation"));

    // A former server has the same files as a workstation of version 0.15.0.
    assert!(join(&node, token).status.success());
    node.run();
    node.stop();
    let mut node = node.with_env_var("IMIRROR_ROLE", "workstation");
    node.run();
    node.wait_for(|| live_node_count(&node) == 2);
    let state = node.dir().join("state");
    let saved_token = || std::fs::read_to_string(state.join("token")).unwrap();
    assert!(saved_token().trim() == workstation_token && !state.join("site.keys").exists());
    assert!(join(&node, token).status.success() && saved_token().trim() == workstation_token);
    let own = site_info(&node);
    assert!(own["id"] == site["id"] && own["key"] != site["key"], "{own}");

    node.stop();
    let node = node.with_env_var("IMIRROR_ROLE", "server");
    let refusal = node.command(&["run"]).output().unwrap();
    assert!(!refusal.status.success() && String::from_utf8(refusal.stderr).unwrap().contains("workstation token"));
    assert!(join(&node, token).status.success() && saved_token().trim() == token);
}

#[test]
fn server_takes_nothing_from_a_holder_of_the_workstation_token_that_claims_to_be_a_server() {
    let origin = Origin::start();
    let [genuine, forged] = [1, 2].map(|seed| pseudo_random_bytes(seed, 300_000));
    let url = origin.url(&pool_path("unlisted"));
    origin.put(&pool_path("unlisted"), Page::new(genuine.clone()));
    let server = start_site_with_roles(origin.address(), &["server"]).remove(0);
    let token = site_info(&server)["workstation_token"].as_str().unwrap().to_owned();
    let address = reserve_loopback_port();
    let _liar =
        CorruptPeer::start_with_behaviour(&token, address, &server.address(), &url, &forged, PeerBehaviour::default());
    server.wait_for(|| knows_object_count_of_peer(&server, "liar", 1));

    assert!(server.get(&url).body == genuine);
    assert_eq!(server.status()["site"]["nodes"][1]["is_workstation"], true);
    let listed = request(&server.address(), "GET", "/-/nodes?nonce=a", &server.address(), &[]).body;
    assert!(!String::from_utf8(listed).unwrap().contains("liar"));
    let joining = Node::new(reserve_loopback_port(), &[], "");
    let output = joining.command(&["join", SITE_TOKEN, "--node", &address.to_string()]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("is a workstation. Name a server"), "{output:?}");
}

#[test]
fn server_without_metadata_caches_a_workstations_package_under_its_url_and_its_digest() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    let url = origin.url(&pool_path("hello"));
    publish_deb_repository(&origin, 3, &[("hello", &body)]);
    let mut site = start_site_with_roles(origin.address(), &["server", "workstation"]);
    fetch_metadata(&site[1], &origin);
    assert!(site[1].get(&url).body == body);
    site[1].stop();

    let server = &site[0];
    let only_cached = ["Cache-Control: only-if-cached"];
    let by_digest = format!("/by-digest/sha256:{}/example.org/hello", sha256_hex(&body));
    server.wait_for(|| server.get_with_headers(&url, &only_cached).body == body);
    server.wait_for(|| server.request("GET", &by_digest, &server.address(), &only_cached).body == body);
    assert_eq!(origin.body_bytes_sent(&pool_path("hello")), body.len());
}

#[test]
fn workstation_gets_the_servers_cached_files_but_not_its_details() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    publish_deb_repository(&origin, 3, &[("hello", &body)]);
    origin.put("/secret_1_all.deb", Page::new(vec![1; 10]));
    let site = start_site_with_roles(origin.address(), &["server", "workstation"]);
    site[0].get(&origin.url("/secret_1_all.deb"));
    for node in &site {
        fetch_metadata(node, &origin);
        assert!(node.get(&origin.url(&pool_path("hello"))).body == body);
    }
    assert_eq!(origin.body_bytes_sent(&pool_path("hello")), body.len());

    site[1].wait_for(|| site[1].status()["site"]["nodes"][1]["report"].is_object());
    let status = site[1].status();
    assert_eq!(status["site"]["nodes"][1]["report"]["clients"], serde_json::json!([]));
    let listing = site[1].command(&["list"]).output().unwrap();
    assert!(listing.status.success() && listing.stderr.is_empty(), "{listing:?}");
    assert!(!format!("{status}{listing:?}").contains("secret"), "{status}{listing:?}");
}
