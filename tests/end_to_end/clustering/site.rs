//! Tests several nodes that act as one mirror. They are real processes on loopback that find each other through seeds.

use std::net::SocketAddr;
use std::process::Command;

use imirror_tests::http::Connection;
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::{Node, reserve_loopback_port, send_get_without_reading};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{
    NODE_NAMES, SITE_TOKEN, configure_site_node, knows_object_count_of_peer, live_node_count, start_site,
    start_site_with_config, wait_until_all_know_object_count, wait_until_joined,
};

use super::corrupt_peer::CorruptPeer;
use super::fixtures::{IMMUTABLE_PACKAGES, RPM_PATH};

const ALWAYS_SERVE_STALE: &str = "[freshness]\nalways_serve_stale = true\n";
const REPOMD_PATH: &str = "/repodata/repomd.xml";

fn start_site_with_shipped_lease_timeout(nodes: usize, origin: &Origin) -> Vec<Node> {
    let addresses: Vec<_> = (0..nodes).map(|_| reserve_loopback_port()).collect();
    let configure = |index| configure_site_node(index, &addresses, &[origin.address()], "");
    let mut site: Vec<_> = (0..nodes).map(configure).map(Node::with_shipped_lease_timeout).collect();
    site.iter_mut().for_each(Node::run);
    wait_until_joined(site)
}

fn traffic_counter(node: &Node, name: &str) -> u64 {
    node.status()["traffic"][name].as_u64().unwrap()
}

#[test]
fn nodes_with_the_same_token_find_each_other_and_reconnect_after_a_crash() {
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let id = |node: &Node| node.status()["node"]["id"].as_str().unwrap().to_owned();
    let before = id(&site[2]);
    site[2].kill();
    site[0].wait_for(|| live_node_count(&site[0]) == 2);
    site[2].run();
    site.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 3));
    assert_eq!(id(&site[2]), before, "a node keeps its identity");
    let output = site[0].command(&["nodes"]).output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(NODE_NAMES[..3].iter().all(|name| output.contains(name)), "{output}");
    // A node that stops cleanly notifies its peers, so they do not have to wait for a timeout.
    site[1].stop();
    site[0].wait_for(|| live_node_count(&site[0]) == 2);
}

#[test]
fn node_with_a_foreign_token_is_rejected() {
    let origin = Origin::start();
    let site = start_site(2, &origin);
    let mut foreign_node = Node::new(reserve_loopback_port(), &[], "")
        .with_env_var("IMIRROR_NAME", "stranger")
        .with_env_var("IMIRROR_SITE_SEEDS", site[0].address());
    foreign_node.run();
    site[0].wait_for_log("was rejected because");
    assert_eq!((live_node_count(&site[0]), live_node_count(&foreign_node)), (2, 1));
    // The node with the wrong token keeps retrying, but the rejection is logged only once.
    let refused_handshakes = || {
        let metrics = imirror_tests::http::request(&site[0].address(), "GET", "/-/metrics", "lab1", &[]);
        let metrics = String::from_utf8(metrics.body).unwrap();
        let line = metrics.lines().find_map(|line| line.strip_prefix("imirror_handshakes_refused_total "));
        line.unwrap().parse::<u64>().unwrap()
    };
    site[0].wait_for(|| refused_handshakes() >= 3);
    assert_eq!(site[0].log().matches("was rejected because").count(), 1);
}

#[test]
fn machine_joins_a_site_with_one_command() {
    let origin = Origin::start();
    let mut first = Node::new(reserve_loopback_port(), &[], "").with_env_var("IMIRROR_NAME", "lab1");
    first.run();
    let site_info = first.command(&["site", "show", "--json"]).output().unwrap();
    let site_info: serde_json::Value = serde_json::from_slice(&site_info.stdout).unwrap();
    let token = site_info["token"].as_str().unwrap();
    assert!(!first.log().contains(token), "a secret is never logged");
    let mut second = Node::new(reserve_loopback_port(), &[origin.address()], "")
        .with_env_var("IMIRROR_NAME", "lab2")
        .with_env_var("IMIRROR_SITE_SEEDS", first.address());
    let mistyped_join =
        second.command(&["join", &token.replace(&token[9..10], if &token[9..10] == "a" { "b" } else { "a" })]);
    assert_eq!(exit_code_of(mistyped_join), 2, "a mistyped token is refused");
    assert_eq!(exit_code_of(second.command(&["join", token])), 0);
    second.run();
    second.wait_for(|| live_node_count(&second) == 2);
    assert_eq!(second.status()["site"]["id"], site_info["id"]);
}

fn exit_code_of(mut command: Command) -> i32 {
    command.output().unwrap().status.code().unwrap()
}

#[test]
fn package_cached_on_a_peer_causes_no_upstream_download() {
    let origin = Origin::start();
    let site = start_site(3, &origin);
    // Peers verify a transfer in groups of 64 KiB. This size spans several groups and ends with a partial group.
    let body = pseudo_random_bytes(1, 3_000_001);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    assert!(site[0].get(&url).body == body);
    wait_until_all_know_object_count(&site, 0, 1);
    let response = site[1].get(&url);
    assert!(response.complete && response.body == body);
    let status = response.header("cache-status").unwrap();
    assert!(status.starts_with("lab1; hit, lab2; fwd=uri-miss"), "{status}");
    let range = site[2].get_with_headers(&url, &["Range: bytes=2000000-2000999"]);
    assert!(range.status == 206 && range.body == body[2_000_000..2_001_000]);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len());
    assert_eq!(origin.requests(RPM_PATH).len(), 3, "a package without a known digest is revalidated");
    assert_eq!(
        (traffic_counter(&site[1], "peer_hits"), traffic_counter(&site[1], "bytes_from_peers")),
        (1, body.len() as u64)
    );
    assert_eq!(traffic_counter(&site[1], "bytes_from_upstream"), 0);
    site[0].wait_for(|| traffic_counter(&site[0], "bytes_to_peers") >= body.len() as u64);
    // The site still serves the package when both upstream and the first node are down.
    origin.set_down(true);
    assert!(site[2].get(&url).body == body);
}

#[test]
fn concurrent_requests_across_the_site_share_one_fetch() {
    let origin = Origin::start();
    let site = start_site(4, &origin);
    let body = pseudo_random_bytes(1, 5_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    let url = origin.url(RPM_PATH);
    let mut clients: Vec<_> =
        site.iter().flat_map(|node| (0..5).map(|_| send_get_without_reading(node, &url))).collect();
    for client in &mut clients {
        assert_eq!(client.read_head().unwrap().0, 200);
        assert!(client.read(1_000_000) == body[..1_000_000], "all clients get the received bytes immediately");
    }
    origin.release_stalled_responses();
    assert!(clients.iter_mut().all(|client| client.read(4_000_000) == body[1_000_000..]));
    assert_eq!((origin.requests(RPM_PATH).len(), origin.body_bytes_sent(RPM_PATH)), (1, body.len()));
}

#[test]
fn shipped_lease_timeout_shares_downloads_and_survives_a_frozen_coordinator() {
    let origin = Origin::start();
    let site = start_site_with_shipped_lease_timeout(3, &origin);
    let count_downloads_of_new_file = |nodes: &[Node], number: u64| {
        let path = format!("/p{number}_1.deb");
        let body = pseudo_random_bytes(number, 200_000);
        origin.put(&path, Page::new(body.clone()));
        let mut clients: Vec<_> = nodes.iter().map(|node| send_get_without_reading(node, &origin.url(&path))).collect();
        clients.iter_mut().for_each(|client| assert_eq!(client.read_head().unwrap().0, 200));
        assert!(clients.iter_mut().all(|client| client.read(body.len()) == body));
        origin.requests(&path).len()
    };
    // On a busy machine, a lease request can time out and cause a second download, but not for every file.
    assert!((0..100).any(|number| count_downloads_of_new_file(&site, number) == 1));
    // The frozen node is the coordinator for about a third of the files.
    site[2].signal("-STOP");
    for number in 100..112 {
        assert!(count_downloads_of_new_file(&site[..2], number) <= 2);
    }
}

#[test]
fn another_node_resumes_the_download_when_the_fetching_node_dies() {
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let body = pseudo_random_bytes(1, 5_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(2_000_000)));
    let url = origin.url(RPM_PATH);
    let mut first = send_get_without_reading(&site[0], &url);
    assert!(first.read_head().is_some() && first.read(2_000_000) == body[..2_000_000]);
    let mut others: Vec<_> = site[1..].iter().map(|node| send_get_without_reading(node, &url)).collect();
    for client in &mut others {
        assert!(client.read_head().is_some() && client.read(2_000_000) == body[..2_000_000]);
    }
    // Remove the origin's injected fault before killing the node, because another node resumes the download
    // immediately.
    origin.put(RPM_PATH, Page::new(body.clone()));
    site[0].kill();
    for client in &mut others {
        assert!(client.read(3_000_000) == body[2_000_000..]);
    }
    let requests = origin.requests(RPM_PATH);
    assert_eq!(requests.len(), 2, "one node resumed the download for both: {requests:?}");
    assert!(requests[1].headers.contains_key("range") && requests[1].headers.contains_key("if-range"), "{requests:?}");
}

#[test]
fn peers_response_that_upstream_completes_is_logged_as_a_miss() {
    let origin = Origin::start();
    let mut site = start_site(2, &origin);
    let body = pseudo_random_bytes(1, 500_000);
    origin.put(RPM_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(200_000)));
    let [_first, mut second] = [0, 1].map(|node| {
        let mut client = send_get_without_reading(&site[node], &origin.url(RPM_PATH));
        assert!(client.read_head().is_some() && client.read(200_000) == body[..200_000]);
        client
    });
    origin.put(RPM_PATH, Page::new(body.clone()));
    site[0].kill();
    assert!(second.read(300_000) == body[200_000..]);
    let access_log = || std::fs::read_to_string(site[1].dir().join("state/access.log")).unwrap_or_default();
    site[1].wait_for(|| access_log().contains(RPM_PATH));
    assert!(access_log().contains("HIER_DIRECT") && !access_log().contains("SIBLING_HIT"), "{}", access_log());
}

#[test]
fn transfer_continues_from_another_source_when_the_sending_peer_dies_or_freezes() {
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let page = Page::new(pseudo_random_bytes(1, 1_000_000)).with_repeated_body(300);
    let body = pseudo_random_bytes(1, 1_000_000).repeat(300);
    origin.put(RPM_PATH, page);
    let url = origin.url(RPM_PATH);
    assert!(site[0].get(&url).body == body);
    wait_until_all_know_object_count(&site, 0, 1);
    let mut clients: Vec<_> = site[1..].iter().map(|node| send_get_without_reading(node, &url)).collect();
    for client in &mut clients {
        assert!(client.read_head().is_some() && client.read(1_000_000) == body[..1_000_000]);
    }
    site[0].signal("-STOP");
    let receives_rest = |client: &mut Connection| client.read(body.len() - 1_000_000) == body[1_000_000..];
    assert!(receives_rest(&mut clients[0]) && receives_rest(&mut clients[1]));
    let sent = origin.body_bytes_sent(RPM_PATH);
    assert!(sent < body.len() * 205 / 100, "at most 5% was downloaded again: {sent}");
    site[0].kill();
}

#[test]
fn metadata_from_a_peer_is_revalidated_before_it_is_served() {
    let origin = Origin::start();
    let site = start_site_with_config(2, &origin, ALWAYS_SERVE_STALE);
    origin.put(REPOMD_PATH, Page::new(b"<repomd>1</repomd>".to_vec()));
    let url = origin.url(REPOMD_PATH);
    assert_eq!(site[0].get(&url).body, b"<repomd>1</repomd>");
    wait_until_all_know_object_count(&site, 0, 1);
    assert_eq!(site[1].get(&url).body, b"<repomd>1</repomd>");
    let requests = origin.requests(REPOMD_PATH);
    assert!(requests.len() == 2 && requests[1].headers.contains_key("if-none-match"), "{requests:?}");
    origin.put(
        REPOMD_PATH,
        Page::new(b"<repomd>2</repomd>".to_vec()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT"),
    );
    assert_eq!(site[1].get(&url).body, b"<repomd>2</repomd>");
    assert_eq!(site[0].get(&url).body, b"<repomd>2</repomd>");
    // If upstream is down, the site serves its cached copy.
    origin.set_down(true);
    assert_eq!(site[0].get(&url).body, b"<repomd>2</repomd>");
}

#[test]
fn file_that_no_node_has_gets_upstreams_404_or_a_gateway_error() {
    let origin = Origin::start();
    let site = start_site_with_shipped_lease_timeout(2, &origin);
    let url = origin.url("/Packages/none-1-1.x86_64.rpm");
    assert_eq!((site[0].get(&url).status, site[1].get(&url).status), (404, 404));
    origin.set_down(true);
    let response = site[0].get(&origin.url(RPM_PATH));
    assert!(response.status >= 502, "{}", response.status);
}

#[test]
fn popular_object_is_replicated_without_an_upstream_request() {
    let origin = Origin::start();
    let site = start_site(3, &origin);
    let body = pseudo_random_bytes(1, 500_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    let url = origin.url(RPM_PATH);
    for _ in 0..30 {
        assert!(site[0].get(&url).body == body);
    }
    let copies = || site.iter().filter(|node| !node.cached_object_paths().is_empty()).count();
    site[0].wait_for(|| copies() >= 2);
    assert_eq!(origin.body_bytes_sent(RPM_PATH), body.len(), "a copy is read from a peer");
}

#[test]
fn corrupt_peer_data_never_reaches_a_client() {
    let body = pseudo_random_bytes(1, 3_000_000);
    // Corrupt a different part of the peer's response in each round: its header, its list of hashes, the first 64 KiB
    // group of content, and a later group.
    for at in [3, 600, 40_000, 2_000_000] {
        let origin = Origin::start();
        origin.put(RPM_PATH, Page::new(body.clone()));
        let url = origin.url(RPM_PATH);
        let site = start_site_with_config(2, &origin, IMMUTABLE_PACKAGES);
        let _corrupt_peer =
            CorruptPeer::start(SITE_TOKEN, reserve_loopback_port(), &site[0].address(), &url, &body, at);
        for node in &site {
            node.wait_for(|| {
                node.status()["site"]["nodes"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|n| n["name"] == "liar" && n["objects"] == 1)
            });
        }
        let response = site[0].get(&url);
        assert!(response.complete && response.body == body, "{at}");
        assert_eq!(origin.requests(RPM_PATH).len(), 1, "{at}: the same response continued from upstream");
        site[0].wait_for_log("a peer violated the protocol: it sent object data that does not match the digest");
        // The other node's client also gets correct bytes, whether that node detects the fault itself or is notified.
        assert!(site[1].get(&url).body == body, "{at}");
    }
}

#[test]
fn two_nodes_together_cache_more_objects_than_one_node() {
    const FILE_BYTES: usize = 2_000_000;
    let origin = Origin::start();
    let path = |name: &str| format!("/Packages/{name}-1-1.x86_64.rpm");
    let body =
        |name: &str| pseudo_random_bytes(name.bytes().fold(7, |sum, byte| sum * 31 + u64::from(byte)), FILE_BYTES);
    let duplicated = ["b1", "b2", "b3"];
    let first = ["f1", "f2"];
    let second = ["s1", "s2"];
    let new = ["n1", "n2", "n3"];
    let all = [&duplicated[..], &first, &second, &new].concat();
    all.iter().for_each(|name| origin.put(&path(name), Page::new(body(name))));
    let seed = reserve_loopback_port();
    let start = |address: SocketAddr, name: &str| {
        // Disable replication, which would copy popular objects even to a nearly full node.
        let mut node = Node::new(address, &[origin.address()], "[replication]\nenabled = false\n")
            .with_env_var("IMIRROR_NAME", name)
            .with_env_var("IMIRROR_SITE_TOKEN", SITE_TOKEN)
            .with_env_var("IMIRROR_SITE_SEEDS", seed.to_string())
            .with_env_var("IMIRROR_CACHE_SIZE", "11MiB");
        node.run();
        node
    };
    let site = wait_until_joined(vec![start(seed, NODE_NAMES[0]), start(reserve_loopback_port(), NODE_NAMES[1])]);
    let get =
        |index: usize, name: &str| assert!(site[index].get(&origin.url(&path(name))).body == body(name), "{name}");
    let is_cached = |index: usize, name: &str| {
        let output = site[index].command(&["lookup", "--json", &origin.url(&path(name))]).output().unwrap();
        !serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["stored"].is_null()
    };
    for name in duplicated {
        get(0, name);
        wait_until_all_know_object_count(&site, 0, 1 + duplicated.iter().position(|it| *it == name).unwrap() as u64);
        get(1, name);
    }
    first.iter().for_each(|name| get(0, name));
    second.iter().for_each(|name| get(1, name));
    (0..2).for_each(|index| wait_until_all_know_object_count(&site, index, 5));
    // Each node has space for five objects.
    for name in new {
        get(0, name);
        site[0].wait_for(|| is_cached(0, name));
    }
    let cached: Vec<&str> = all.iter().copied().filter(|name| is_cached(0, name)).collect();
    assert_eq!(cached, [&first[..], &new].concat(), "objects without another copy are kept");
    // The first node has evicted the objects that both nodes had. The site therefore still has all ten objects,
    // although each node has space for only five.
    origin.set_down(true);
    first.iter().chain(&new).for_each(|name| get(0, name));
    duplicated.iter().chain(&second).for_each(|name| get(1, name));
    assert!(all.iter().all(|name| origin.body_bytes_sent(&path(name)) == FILE_BYTES));
    // One request for a large file does not justify evicting the only copy of another object.
    get(1, "f1");
    assert!(!is_cached(1, "f1"));
}

#[test]
fn head_request_for_an_object_on_a_peer_transfers_no_content() {
    let origin = Origin::start();
    let site = start_site_with_config(2, &origin, &format!("{IMMUTABLE_PACKAGES}\nalways_serve_stale = true"));
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(RPM_PATH, Page::new(body.clone()));
    origin.put(REPOMD_PATH, Page::new(b"<repomd>1</repomd>".to_vec()));
    for path in [RPM_PATH, REPOMD_PATH] {
        assert_eq!(site[0].get(&origin.url(path)).status, 200);
    }
    wait_until_all_know_object_count(&site, 0, 2);
    let head = |path: &str, headers: &[&str]| site[1].request("HEAD", &origin.url(path), origin.address(), headers);
    let response = head(RPM_PATH, &[]);
    assert_eq!((response.status, response.header("content-length")), (200, Some("3000000")), "{response:?}");
    let etag = response.header("etag").unwrap().to_owned();
    assert!(response.header("cache-status").unwrap().starts_with("lab1; hit, lab2; fwd=uri-miss"), "{response:?}");
    let not_modified = head(RPM_PATH, &[&format!("If-None-Match: {etag}")]);
    assert_eq!(not_modified.status, 304, "{not_modified:?}");
    assert_eq!((origin.requests(RPM_PATH).len(), traffic_counter(&site[1], "bytes_from_peers")), (1, 0));
    // Metadata is revalidated upstream. If upstream is down, the cached version is used.
    assert_eq!(head(REPOMD_PATH, &[]).status, 200);
    assert_eq!(origin.requests(REPOMD_PATH).last().unwrap().method, "HEAD");
    origin.set_down(true);
    let response = head(REPOMD_PATH, &[]);
    assert_eq!((response.status, response.header("content-length")), (200, Some("18")), "{response:?}");
    assert_eq!(head(RPM_PATH, &[]).status, 200);
    assert_eq!(traffic_counter(&site[1], "bytes_from_peers"), 0);
    assert!(site[1].cached_object_paths().is_empty(), "a HEAD request caches nothing");
}

fn purge(node: &Node, arguments: &[&str]) -> serde_json::Value {
    let full_arguments: Vec<_> = ["purge", "--json"].iter().chain(arguments).copied().collect();
    let purged = node.command(&full_arguments).output().unwrap();
    assert!(purged.status.success(), "{purged:?}");
    serde_json::from_slice(&purged.stdout).unwrap()
}

#[test]
fn purge_reaches_all_nodes_including_one_that_was_down() {
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let other_path = "/Packages/b-1-1.x86_64.rpm";
    origin.put(RPM_PATH, Page::new(pseudo_random_bytes(1, 300_000)));
    origin.put(other_path, Page::new(pseudo_random_bytes(2, 300_000)));
    let url = origin.url(RPM_PATH);
    let other_url = origin.url(other_path);
    for node in &site {
        // Repeat the requests until each node keeps its own copy.
        node.wait_for(|| {
            assert!(
                node.get(&url).body == pseudo_random_bytes(1, 300_000)
                    && node.get(&other_url).body == pseudo_random_bytes(2, 300_000)
            );
            node.status()["cache"]["objects"] == 2
        });
    }
    site[2].kill();
    site[0].wait_for(|| live_node_count(&site[0]) == 2);
    let incomplete = site[0].command(&["purge", "--json", &url]).output().unwrap();
    assert_eq!(
        (incomplete.status.code(), serde_json::from_slice(&incomplete.stdout).unwrap()),
        (Some(4), serde_json::json!({ "forgotten": 2, "here": 1, "nodes": 2, "unanswered": ["lab3"] }))
    );
    site[..2].iter().for_each(|node| node.wait_for_objects(1));
    let output = String::from_utf8(site[0].command(&["purge", &url]).output().unwrap().stdout).unwrap();
    assert!(
        output.starts_with("Purged 0 files from 0 nodes\nThe purge is incomplete: no response from lab3."),
        "{output}"
    );
    // A node that was down returns with its old copy, and must learn of the purge before that copy is served.
    origin.put(RPM_PATH, Page::new(pseudo_random_bytes(3, 300_000)));
    site[2].run();
    site[1].wait_for(|| live_node_count(&site[1]) == 3);
    assert!(site[1].get(&url).body == pseudo_random_bytes(3, 300_000));
    site[2].wait_for(|| live_node_count(&site[2]) == 3);
    assert!(site[2].get(&url).body == pseudo_random_bytes(3, 300_000));
    assert_eq!(origin.body_bytes_sent(RPM_PATH), 600_000, "the package was downloaded again once");
    // Purge everything under a directory, on all nodes.
    let dir = origin.url("/Packages");
    let result = purge(&site[1], &["--repo", &dir]);
    assert_eq!((&result["nodes"], &result["unanswered"]), (&3.into(), &serde_json::json!([])));
    site.iter().for_each(|node| node.wait_for_objects(0));
    assert_eq!(
        String::from_utf8_lossy(&site[0].command(&["purge", &url]).output().unwrap().stdout),
        "No node has cached this URL. To purge every URL with this prefix, add --repo.\n"
    );
    let invalid_purge = site[0].command(&["purge", "--repo", "http://"]).output().unwrap();
    assert!(!invalid_purge.status.success(), "{invalid_purge:?}");
}

#[test]
fn file_removed_upstream_is_removed_from_every_node() {
    let origin = Origin::start();
    let mut site = start_site_with_config(3, &origin, ALWAYS_SERVE_STALE);
    origin.put(REPOMD_PATH, Page::new(b"<repomd>1</repomd>".to_vec()));
    let url = origin.url(REPOMD_PATH);
    for node in &site {
        assert_eq!(node.get(&url).body, b"<repomd>1</repomd>");
    }
    site.iter().for_each(|node| node.wait_for_objects(1));
    site[2].kill();
    site[0].wait_for(|| live_node_count(&site[0]) == 2);
    // A server error does not mean that the file was removed.
    origin.put(REPOMD_PATH, Page::new(Vec::new()).with_status(503));
    assert_eq!(site[0].get(&url).body, b"<repomd>1</repomd>");
    assert!(site[..2].iter().all(|node| node.status()["cache"]["objects"] == 1));
    origin.remove(REPOMD_PATH);
    assert_eq!(site[0].get(&url).status, 404);
    site[..2].iter().for_each(|node| node.wait_for_objects(0));
    site[2].run();
    site[2].wait_for_objects(0);
    // No node has a stale copy left to serve.
    origin.set_down(true);
    assert!(site.iter().all(|node| node.get(&url).status >= 500));
}

#[test]
fn object_cached_during_a_drain_is_also_copied_to_a_peer() {
    let origin = Origin::start();
    let mut site = start_site(3, &origin);
    let body = |n| pseudo_random_bytes(n, 400_000 + n as usize);
    let path = |n| format!("/Packages/p{n}-1-1.x86_64.rpm");
    for n in 0..4 {
        origin.put(&path(n), Page::new(body(n)));
    }
    for n in 0..2 {
        assert!(site[0].get(&origin.url(&path(n))).body == body(n));
    }
    site[0].wait_for_objects(2);
    // A client is in the middle of a download when the node begins to leave.
    origin.put(&path(2), Page::new(body(2)).with_misbehaviour(Misbehaviour::StallAt(100_000)));
    let mut client = send_get_without_reading(&site[0], &origin.url(&path(2)));
    assert!(client.read_head().is_some() && client.read(100_000) == body(2)[..100_000]);
    let drain = site[0].command(&["drain"]).stdout(std::process::Stdio::piped()).spawn().unwrap();
    let peers_have_objects = |objects: u64| {
        site[1..].iter().map(|node| node.status()["cache"]["objects"].as_u64().unwrap()).sum::<u64>() == objects
    };
    site[1].wait_for(|| peers_have_objects(2));
    origin.release_stalled_responses();
    assert!(client.read(300_002) == body(2)[100_000..], "a download in progress is not affected");
    let drained = drain.wait_with_output().unwrap();
    let output = String::from_utf8_lossy(&drained.stdout).into_owned();
    assert!(drained.status.success() && output.contains("3 handed over"), "each object is counted once: {output}");
    // Objects cached during the drain are handed over before the node stops.
    assert!(site[0].get(&origin.url(&path(3))).body == body(3));
    site[1].wait_for(|| peers_have_objects(4));
    site[0].stop();
    origin.set_down(true);
    for n in 0..4 {
        assert!(site[1].get(&origin.url(&path(n))).body == body(n), "{n}");
    }
}

#[test]
fn full_node_keeps_its_sole_copies_until_a_peers_large_package_is_requested_again() {
    const MIB: usize = 1 << 20;
    let origin = Origin::start();
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let nodes = [(0, "16MiB"), (1, "1GiB")].map(|(index, cache_size)| {
        let node = configure_site_node(index, &addresses, &[origin.address()], "");
        let mut node = node.with_env_var("IMIRROR_CACHE_SIZE", cache_size);
        node.run();
        node
    });
    nodes.iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    for seed in 0..15 {
        let path = format!("/pool/sole{seed}_1_all.deb");
        origin.put(&path, Page::new(pseudo_random_bytes(seed, MIB)));
        assert_eq!(nodes[0].get(&origin.url(&path)).status, 200);
    }
    nodes[0].wait_for_objects(15);
    let path = "/pool/large_1_all.deb";
    let large = pseudo_random_bytes(99, 8 * MIB);
    origin.put(path, Page::new(large.clone()));
    assert!(nodes[1].get(&origin.url(path)).body == large);
    nodes[1].wait_for_objects(1);
    nodes[0].wait_for(|| knows_object_count_of_peer(&nodes[0], "lab2", 1));
    assert!(nodes[0].get(&origin.url(path)).body == large);
    assert_eq!((nodes[0].cached_object_paths().len(), origin.body_bytes_sent(path)), (15, large.len()));

    // Only the full node knows this package's digest, so it must verify the peer's copy before serving it.
    let path = pool_path("listed");
    let listed = pseudo_random_bytes(98, 2 * MIB);
    publish_deb_repository(&origin, 3, &[("listed", &listed)]);
    assert!(nodes[1].get(&origin.url(&path)).body == listed);
    nodes[0].wait_for(|| knows_object_count_of_peer(&nodes[0], "lab2", 2));
    fetch_metadata(&nodes[0], &origin);
    assert!(nodes[0].get(&origin.url(&path)).body == listed);
    assert_eq!(origin.body_bytes_sent(&path), listed.len());
    assert_eq!(nodes[0].status()["cache"]["evictions"], 0);

    assert!(nodes[0].get(&origin.url(&path)).body == listed);
    let is_listed = |file: &std::path::PathBuf| std::fs::read(file).is_ok_and(|content| content == listed);
    nodes[0].wait_for(|| nodes[0].cached_object_paths().iter().any(is_listed));
    assert_eq!(origin.body_bytes_sent(&path), listed.len());

    let sole_copies = || {
        let files = nodes[0].cached_object_paths();
        files.iter().filter(|file| file.metadata().is_ok_and(|file| file.len() == MIB as u64)).count()
    };
    let before = sole_copies();
    assert_eq!(nodes[1].command(&["drain"]).output().unwrap().status.code(), Some(4));
    assert_eq!(sole_copies(), before);
}
