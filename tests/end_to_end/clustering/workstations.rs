//! Tests nodes with `role = "workstation"`, which serve only their own machine and do not trust their peers.

use std::net::SocketAddr;

use imirror_tests::http::request;
use imirror_tests::machine::Machine;
use imirror_tests::metadata::{PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::namespace::Namespace;
use imirror_tests::netns::Lan;
use imirror_tests::node::{Node, flip_byte, imirror_binary, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{
    SITE_TOKEN, configure_site_node, knows_object_count_of_peer, live_node_count, start_site_with_roles,
};
use sha2::{Digest, Sha256};

use super::corrupt_peer::{CorruptPeer, PeerBehaviour};
use super::fixtures::download_on_all_at_once;

#[test]
fn workstations_share_packages_with_and_without_a_server_but_get_top_level_metadata_themselves() {
    let origin = Origin::start();
    let bodies = [1, 2].map(|seed| pseudo_random_bytes(seed, 300_000));
    publish_deb_repository(&origin, 3, &[("first", &bodies[0]), ("second", &bodies[1])]);
    let mut site = start_site_with_roles(origin.address(), &["server", "workstation", "workstation"]);
    fetch_metadata(&site[0], &origin);
    let release_bytes = origin.body_bytes_sent(RELEASE_PATH);
    site[1..].iter().for_each(|node| fetch_metadata(node, &origin));
    assert_eq!(origin.body_bytes_sent(RELEASE_PATH), 3 * release_bytes);

    let download_once = |site: &[Node], name: &str, body: &[u8]| {
        site.iter().for_each(|node| assert!(node.get(&origin.url(&pool_path(name))).body == body));
        assert_eq!(origin.body_bytes_sent(&pool_path(name)), body.len(), "{name}");
    };
    download_once(&site[1..], "first", &bodies[0]);
    let has_first_package = |node: &Node| {
        let lookup = node.command(&["list", "--json"]).output().unwrap();
        String::from_utf8(lookup.stdout).unwrap().contains("first")
    };
    site[0].wait_for(|| has_first_package(&site[0]));
    let listed = request(&site[0].address(), "GET", "/-/nodes?nonce=a", &site[0].address(), &[]).body;
    let listed = String::from_utf8(listed).unwrap();
    assert!(listed.contains(&site[0].address()) && !listed.contains(&site[1].address()), "{listed}");

    let purge = site[0].command(&["purge", "--repo", &origin.url("/")]).output().unwrap();
    assert!(purge.status.success(), "{purge:?}");
    site[0].kill();
    download_once(&site[1..], "first", &bodies[0]);
    site[1..].iter().for_each(|node| node.wait_for(|| live_node_count(node) == 2));
    download_once(&site[1..], "second", &bodies[1]);
}

/// Starts a workstation that offers `content` for `url`, and waits until `node` knows of the offer.
fn start_faulty_peer(node: &Node, url: &str, content: &[u8], behaviour: PeerBehaviour) -> CorruptPeer {
    let behaviour = PeerBehaviour { is_workstation: true, ..behaviour };
    let peer = CorruptPeer::start_with_behaviour(
        SITE_TOKEN,
        reserve_loopback_port(),
        &node.address(),
        url,
        content,
        behaviour,
    );
    node.wait_for(|| knows_object_count_of_peer(node, "liar", 1));
    peer
}

fn sha256(content: &[u8]) -> Option<[u8; 32]> {
    Some(Sha256::digest(content).into())
}

fn bytes_from_peers(node: &Node) -> u64 {
    node.status()["traffic"]["bytes_from_peers"].as_u64().unwrap()
}

#[test]
fn workstation_serves_the_right_bytes_although_a_peer_has_wrong_ones() {
    let origin = Origin::start();
    let [by_digest, by_url, unlisted, forged] = [1, 2, 3, 4].map(|seed| pseudo_random_bytes(seed, 300_000));
    publish_deb_repository(&origin, 3, &[("digest", &by_digest), ("url", &by_url)]);
    origin.put(&pool_path("unlisted"), Page::new(unlisted.clone()));
    for (name, genuine, claimed_digest) in
        [("digest", &by_digest, sha256(&by_digest)), ("url", &by_url, None), ("unlisted", &unlisted, None)]
    {
        let site = start_site_with_roles(origin.address(), &["workstation"]);
        let url = origin.url(&pool_path(name));
        fetch_metadata(&site[0], &origin);
        let _liar =
            start_faulty_peer(&site[0], &url, &forged, PeerBehaviour { claimed_digest, ..PeerBehaviour::default() });
        let response = site[0].get(&url);
        assert!(response.complete && response.body == *genuine, "{name}: {}", site[0].log());
        assert_eq!(bytes_from_peers(&site[0]) == 0, name == "unlisted", "{name}");
    }
}

#[test]
fn chain_behind_a_liar_gets_the_right_bytes_and_keeps_sharing() {
    let origin = Origin::start();
    let [genuine, next, forged] = [1, 2, 3].map(|seed| pseudo_random_bytes(seed, 600_000));
    publish_deb_repository(&origin, 3, &[("hello", &genuine), ("next", &next)]);
    let site = start_site_with_roles(origin.address(), &["workstation"; 3]);
    let url = origin.url(&pool_path("hello"));
    site.iter().for_each(|node| fetch_metadata(node, &origin));
    let behaviour = PeerBehaviour { claimed_digest: sha256(&genuine), ..PeerBehaviour::default() };
    let _liar = start_faulty_peer(&site[0], &url, &forged, behaviour);
    site.iter().for_each(|node| node.wait_for(|| knows_object_count_of_peer(node, "liar", 1)));
    download_on_all_at_once(&site, &url, &genuine);
    assert!(site.iter().any(|node| node.log().contains("starts over")));
    download_on_all_at_once(&site, &origin.url(&pool_path("next")), &next);
    assert_eq!(origin.body_bytes_sent(&pool_path("next")), next.len(), "no honest relay is banned");
}

#[test]
fn byte_range_of_a_forged_copy_is_never_served() {
    let origin = Origin::start();
    // The forged copy takes longer to arrive than a whole file is held back.
    let [genuine, forged] = [1, 2].map(|seed| pseudo_random_bytes(seed, 200_000));
    publish_deb_repository(&origin, 3, &[("hello", &genuine)]);
    let site = start_site_with_roles(origin.address(), &["workstation"]);
    let url = origin.url(&pool_path("hello"));
    fetch_metadata(&site[0], &origin);
    let behaviour = PeerBehaviour { claimed_digest: sha256(&genuine), trickles: true, ..PeerBehaviour::default() };
    let _liar = start_faulty_peer(&site[0], &url, &forged, behaviour);
    let response = site[0].get_with_headers(&url, &["Range: bytes=1000-1999"]);
    assert!(response.status == 206 && response.body == genuine[1000..2000], "{}", site[0].log());
    assert!(bytes_from_peers(&site[0]) > 0);
}

/// Starts a workstation with a peer that needs twice the deadline to send `offered` as the package `hello`. Upstream has
/// `genuine`. Both must have about 130,000 bytes.
fn start_workstation_with_slow_peer(origin: &Origin, genuine: &[u8], offered: &[u8]) -> (Node, CorruptPeer) {
    publish_deb_repository(origin, 3, &[("hello", genuine)]);
    let node = start_site_with_roles(origin.address(), &["workstation"]).remove(0);
    fetch_metadata(&node, origin);
    let behaviour = PeerBehaviour { claimed_digest: sha256(genuine), trickles: true, ..PeerBehaviour::default() };
    let peer = start_faulty_peer(&node, &origin.url(&pool_path("hello")), offered, behaviour);
    (node, peer)
}

#[test]
fn range_that_reaches_the_end_of_a_forged_copy_is_never_completed_with_it() {
    let origin = Origin::start();
    let [genuine, forged] = [1, 2].map(|seed| pseudo_random_bytes(seed, 130_000));
    let (node, _liar) = start_workstation_with_slow_peer(&origin, &genuine, &forged);
    let response = node.get_with_headers(&origin.url(&pool_path("hello")), &["Range: bytes=1000-129999"]);
    assert!(!response.complete || response.body == genuine[1000..], "{}", node.log());
    assert!(bytes_from_peers(&node) > 0);
}

#[test]
fn ranges_of_a_slow_peers_copy_cause_no_request_for_the_whole_file() {
    for ranges in ["0-999", "0-9,-10"] {
        let origin = Origin::start();
        let genuine = pseudo_random_bytes(1, 130_000);
        let (node, _peer) = start_workstation_with_slow_peer(&origin, &genuine, &genuine);
        let response = node.get_with_headers(&origin.url(&pool_path("hello")), &[&format!("Range: bytes={ranges}")]);
        let has_first_range = response.body.windows(10).any(|bytes| bytes == &genuine[..10]);
        assert!(response.complete && has_first_range, "{ranges}: {}", node.log());
        for request in origin.requests(&pool_path("hello")) {
            let range = request.headers.get("range").map(String::as_str);
            assert!(!matches!(range, None | Some("bytes=0-" | "bytes=0-129999")), "{ranges} has caused {range:?}");
        }
    }
}

#[test]
fn range_that_cannot_be_forwarded_waits_for_a_slow_peers_copy() {
    let origin = Origin::start();
    let genuine = pseudo_random_bytes(1, 130_000);
    let (node, _peer) = start_workstation_with_slow_peer(&origin, &genuine, &genuine);
    origin.set_down(true);
    let headers = ["Range: bytes=1000-1999", "Cache-Control: only-if-cached"];
    let response = node.get_with_headers(&origin.url(&pool_path("hello")), &headers);
    assert!(response.complete && response.body == genuine[1000..2000], "{}", node.log());
}

#[test]
fn byte_range_of_a_damaged_file_is_not_replaced_with_forged_bytes() {
    let origin = Origin::start();
    let [genuine, forged] = [1, 2].map(|seed| pseudo_random_bytes(seed, 3_000_000));
    publish_deb_repository(&origin, 3, &[("hello", &genuine)]);
    let mut site = start_site_with_roles(origin.address(), &["workstation"]);
    let url = origin.url(&pool_path("hello"));
    let node = &mut site[0];
    fetch_metadata(node, &origin);
    assert!(node.get(&url).body == genuine);
    node.stop();
    let is_package = |path: &std::path::PathBuf| path.metadata().unwrap().len() == genuine.len() as u64;
    flip_byte(&node.cached_object_paths().into_iter().find(is_package).unwrap(), 2_500_500);
    node.run();
    let _liar = start_faulty_peer(node, &url, &forged, PeerBehaviour::default());
    let response = node.get_with_headers(&url, &["Range: bytes=2500000-2500999"]);
    assert!(response.status == 206 && response.body == genuine[2_500_000..2_501_000], "{}", node.log());
    assert!(bytes_from_peers(node) > 0);
    node.wait_for_log("a cached file is corrupt");
}

#[test]
fn size_that_only_a_peer_states_never_reaches_the_client() {
    let origin = Origin::start();
    let genuine = pseudo_random_bytes(1, 300_000);
    let forged = pseudo_random_bytes(2, 140_000);
    let path = format!("/debian/dists/stable/main/binary-amd64/by-hash/SHA256/{}", imirror_tests::sha256_hex(&genuine));
    origin.put(&path, Page::new(genuine.clone()));
    let site = start_site_with_roles(origin.address(), &["workstation"]);
    let url = origin.url(&path);
    let behaviour = PeerBehaviour { claimed_digest: sha256(&genuine), trickles: true, ..PeerBehaviour::default() };
    let _liar = start_faulty_peer(&site[0], &url, &forged, behaviour);
    let response = site[0].get(&url);
    // The length is missing only if the node has accepted the peer's offer, because upstream states its length.
    assert_eq!((response.status, response.header("content-length")), (200, None), "{}", site[0].log());
    assert!(!response.complete || response.body == genuine);
    let resumed = site[0].get_with_headers(&url, &["Range: bytes=200000-"]);
    assert!(resumed.status == 206 && resumed.body == genuine[200_000..], "{}", site[0].log());
}

#[test]
fn workstation_that_cannot_store_a_package_gets_it_from_upstream_instead_of_a_peer() {
    let origin = Origin::start();
    let [genuine, forged] = [1, 2].map(|seed| pseudo_random_bytes(seed, 3_000_000));
    publish_deb_repository(&origin, 3, &[("hello", &genuine)]);
    let node = configure_site_node(0, &[reserve_loopback_port()], &[origin.address()], "");
    let mut node = node.with_env_var("IMIRROR_ROLE", "workstation").with_env_var("IMIRROR_CACHE_SIZE", "2MiB");
    node.run();
    fetch_metadata(&node, &origin);
    let url = origin.url(&pool_path("hello"));
    let behaviour = PeerBehaviour { claimed_digest: sha256(&genuine), ..PeerBehaviour::default() };
    let _liar = start_faulty_peer(&node, &url, &forged, behaviour);
    let response = node.get(&url);
    assert!(response.complete && response.body == genuine, "{}", node.log());
}

#[test]
fn workstation_leaves_a_peer_that_trickles() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 3_000_000);
    publish_deb_repository(&origin, 3, &[("large", &body)]);
    let site = start_site_with_roles(origin.address(), &["workstation"]);
    let url = origin.url(&pool_path("large"));
    fetch_metadata(&site[0], &origin);
    let behaviour = PeerBehaviour { claimed_digest: sha256(&body), trickles: true, ..PeerBehaviour::default() };
    let _slow = start_faulty_peer(&site[0], &url, &body, behaviour);
    assert!(site[0].get(&url).body == body);
    assert!((1..body.len() as u64 / 2).contains(&bytes_from_peers(&site[0])), "{}", site[0].log());
}

#[test]
fn download_continues_from_upstream_if_the_sending_workstation_is_suspended() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 1_000_000);
    let path = pool_path("large");
    publish_deb_repository(&origin, 3, &[("large", &body)]);
    let site = start_site_with_roles(origin.address(), &["workstation", "workstation"]);
    site.iter().for_each(|node| fetch_metadata(node, &origin));
    let page = origin.page(&path);
    let url = origin.url(&path);
    let before = bytes_from_peers(&site[1]);
    origin.put(&path, page.clone().with_misbehaviour(Misbehaviour::StallAt(500_000)));
    std::thread::scope(|scope| {
        scope.spawn(|| site[0].get(&url));
        site[0].wait_for(|| !origin.requests(&path).is_empty());
        let follower = scope.spawn(|| site[1].get(&url));
        site[1].wait_for(|| bytes_from_peers(&site[1]) > before);
        site[0].signal("-STOP");
        origin.put(&path, page);
        let response = follower.join();
        origin.release_stalled_responses();
        site[0].signal("-CONT");
        assert!(response.unwrap().body == body);
    });
}

#[test]
fn workstation_loads_the_index_that_its_package_manager_has_not_requested() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    publish_deb_repository(&origin, 3, &[("hello", &body)]);
    let site = start_site_with_roles(origin.address(), &["workstation", "workstation"]);
    site.iter().for_each(|node| assert_eq!(node.get(&origin.url(RELEASE_PATH)).status, 200));
    origin.put(PACKAGES_PATH, origin.page(PACKAGES_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    std::thread::scope(|scope| {
        scope.spawn(|| site[0].get(&origin.url(&pool_path("hello"))));
        site[0].wait_for(|| !origin.requests(PACKAGES_PATH).is_empty());
        // A package of another repository does not wait for the index, as the first package does.
        assert_eq!(site[0].get(&origin.url("/vendor/tool_1_all.deb")).status, 404);
        assert!(origin.requests(&pool_path("hello")).is_empty());
        origin.release_stalled_responses();
    });
    for node in &site {
        assert!(node.get(&origin.url(&pool_path("hello"))).body == body);
    }
    assert_eq!(origin.body_bytes_sent(&pool_path("hello")), body.len());
}

#[test]
fn stalled_downloads_of_a_workstation_do_not_delay_another_workstation() {
    let origin = Origin::start();
    let body = pseudo_random_bytes(1, 300_000);
    let packages: Vec<_> = (0..8).map(|seed| (format!("slow{seed}"), pseudo_random_bytes(seed, 300_001))).collect();
    let listed = packages.iter().map(|(name, body)| (name.as_str(), &body[..])).chain([("hello", &body[..])]);
    publish_deb_repository(&origin, 3, &listed.collect::<Vec<_>>());
    let site = start_site_with_roles(origin.address(), &["server", "workstation", "workstation"]);
    let paths: Vec<_> = packages.iter().map(|(name, _)| pool_path(name)).collect();
    let stall = |path: &str| origin.put(path, origin.page(path).with_misbehaviour(Misbehaviour::NoResponse));
    paths.iter().for_each(|path| stall(path));
    site[1..].iter().for_each(|node| fetch_metadata(node, &origin));
    std::thread::scope(|scope| {
        let downloads: Vec<_> = paths.iter().map(|path| scope.spawn(|| site[1].get(&origin.url(path)))).collect();
        site[0].wait_for(|| paths.iter().all(|path| !origin.requests(path).is_empty()));
        assert!(site[2].get(&origin.url(&pool_path("hello"))).body == body);
        assert_eq!(bytes_from_peers(&site[2]) / body.len() as u64, 1, "the server has downloaded the package");
        assert!(downloads.iter().all(|download| !download.is_finished()));
        origin.release_stalled_responses();
    });
}

#[test]
fn absent_workstation_is_not_reported_and_keeps_its_name_in_the_statistics() {
    let origin = Origin::start();
    origin.put("/a_1.deb", Page::new(vec![1; 1000]));
    let mut site = start_site_with_roles(origin.address(), &["server", "workstation"]);
    site[1].get(&origin.url("/a_1.deb"));
    site[1].wait_for(|| site[1].status()["clients"][0]["name"] == "lab2");
    site[1].stop();
    site[0].wait_for_log("a node has left");
    let status = site[0].status();
    assert!(status["site"]["nodes"].as_array().unwrap().len() == 1 && status["site"]["down"].is_null(), "{status}");
    assert_eq!(status["site"]["clients_of_absent_nodes"][0]["name"], "lab2", "{status}");
}

#[test]
#[ignore = "needs user namespaces"]
fn workstation_frees_disk_space_and_still_serves() {
    let origin = Origin::start();
    let namespace = Namespace::new();
    let body = pseudo_random_bytes(1, 2_000_000);
    let url = origin.url(&pool_path("hello"));
    publish_deb_repository(&origin, 3, &[("hello", &body)]);
    let addresses = [reserve_loopback_port(), reserve_loopback_port()];
    let [mut peer, node] = [0, 1].map(|index| {
        configure_site_node(index, &addresses, &[origin.address()], "").with_env_var("IMIRROR_ROLE", "workstation")
    });
    let cache = node.dir().join("cache");
    namespace.mount_tmpfs(&cache, "size=128m");
    let mut node = node.in_mount_namespace(namespace);
    peer.run();
    node.run();
    node.wait_for(|| live_node_count(&node) == 2);
    for machine in [&peer, &node] {
        fetch_metadata(machine, &origin);
        machine.get(&url);
    }
    let cached_bytes = || node.status()["cache"]["bytes"].as_u64().unwrap();
    node.wait_for(|| cached_bytes() > body.len() as u64);
    let fill_all_but_one_mebibyte = r#"fallocate -l "$(($(df --output=avail -k "$1" | tail -n 1) - 1024))K" "$1/film""#;
    node.namespace().shell(fill_all_but_one_mebibyte, &cache);
    node.wait_for(|| cached_bytes() < body.len() as u64);
    assert!(node.get(&url).body == body);
}

#[test]
#[ignore = "needs root and tests/install-dependencies"]
fn one_command_installs_a_workstation_that_guests_cannot_reach_and_uninstalling_undoes_it() {
    let lan = Lan::new(2);
    let machine = Machine::start(lan.host(0), "desk");
    std::fs::copy(imirror_binary(), machine.shared_dir().join("imirror")).unwrap();
    machine.shell("rm -rf /etc/apt/sources.list.d/* /etc/dnf /etc/zypp /etc/pacman.conf; : > /etc/apt/sources.list");
    let output = machine.shell("./imirror install --workstation");
    assert!(output.contains("http://127.0.0.1:3142/-/"), "{output}");
    let is_set_up = || machine.shell_succeeds("grep -qx 127.0.0.1:3142 /usr/local/lib/imirror/nodes");
    assert!(is_set_up() && machine.shell("imirror site show").contains("imirror install --workstation --join im1"));
    assert!(lan.host(1).connect(SocketAddr::new(lan.host(0).address(), 3142)).is_err());

    // The key alone decides whether the package managers are set up.
    for (role, expected) in [("server", false), ("workstation", true)] {
        machine.shell(&format!(
            "echo 'role = \"{role}\"' > /etc/imirror/conf.d/workstation.toml; imirror site new --force; \
             systemctl restart imirror"
        ));
        machine
            .wait_for("the role to take effect", || machine.path("/var/lib/imirror-workstation").exists() == expected);
        assert_eq!(is_set_up(), expected, "{role}");
    }
    machine.shell("imirror uninstall");
    assert!(!is_set_up() && !machine.path("/var/lib/imirror-workstation").exists());
}
