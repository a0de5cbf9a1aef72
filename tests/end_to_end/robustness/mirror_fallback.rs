//! Tests that a file is delivered and cached as long as one mirror of its repository works.

use imirror_tests::http::{Connection, connect_from, request};
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, pool_path, publish_arch_repository, publish_deb_repository,
};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{start_site_with_config, wait_until_all_know_object_count};

/// Starts a node for a repository with one package, and has it read the repository's metadata.
fn start_node_for_mirrors(mirrors: &[Origin], package: &[u8]) -> Node {
    start_node_for_packages(mirrors, &[("tool", package)])
}

/// Like [`start_node_for_mirrors`], but the node serves its copy after a failure, and so never probes the other mirrors.
fn start_node_serving_stale(mirrors: &[Origin], package: &[u8]) -> Node {
    start_node_with_settings(mirrors, &[("tool", package)], "[freshness]\nalways_serve_stale = true\n")
}

fn start_node_for_packages(mirrors: &[Origin], packages: &[(&str, &[u8])]) -> Node {
    start_node_with_settings(mirrors, packages, "")
}

fn start_node_with_settings(mirrors: &[Origin], packages: &[(&str, &[u8])], settings: &str) -> Node {
    mirrors.iter().for_each(|mirror| publish_deb_repository(mirror, 1, packages));
    let urls: Vec<_> = mirrors.iter().map(|mirror| mirror.url("/d")).collect();
    let addresses: Vec<_> = mirrors.iter().map(Origin::address).collect();
    let node = Node::start(&addresses, &format!("{settings}[repos.lab]\nupstreams = {urls:?}\n"));
    fetch_metadata(&node, &mirrors[0]);
    node
}

#[test]
fn forwarded_request_for_a_package_reaches_the_mirror_that_has_it() {
    let mirrors = [(); 3].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"package");
    let path = pool_path("tool");
    let head = || request(&node.address(), "HEAD", &mirrors[0].url(&path), mirrors[0].address(), &[]).status;
    mirrors[..2].iter().for_each(|mirror| mirror.remove(&path));
    assert_eq!(head(), 200);
    mirrors[2].remove(&path);
    assert_eq!(head(), 404);
}

#[test]
fn third_mirror_is_tried_after_wrong_bytes_and_a_missing_file() {
    let mirrors = [(); 3].map(|()| Origin::start());
    let body = pseudo_random_bytes(1, 5000);
    let path = pool_path("tool");
    let node = start_node_for_mirrors(&mirrors, &body);
    mirrors[0].put(&path, Page::new(pseudo_random_bytes(2, 5000)));
    mirrors[1].remove(&path);
    let response = node.get(&mirrors[0].url(&path));
    assert!(response.complete && response.body == body);
}

#[test]
fn file_is_cached_after_one_mirror_has_refused_to_resume_it() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let body = pseudo_random_bytes(1, 500_000);
    let path = pool_path("tool");
    let node = start_node_for_mirrors(&mirrors, &body);
    let url = mirrors[0].url(&path);
    let cut = Page::new(body.clone()).with_misbehaviour(Misbehaviour::CutAt(200_000, usize::MAX));
    mirrors.iter().for_each(|mirror| mirror.put(&path, cut.clone()));
    assert!(!node.get(&url).complete);
    mirrors[0].put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(500)));
    mirrors[1].put(&path, Page::new(body.clone()));
    assert!(node.get(&url).body == body);
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: only-if-cached"]).status, 200);
}

fn weaknesses_of_first_mirror(node: &Node) -> String {
    node.status()["weak_mirrors"][0]["weaknesses"].to_string()
}

#[test]
fn silent_mirror_is_shown_and_not_asked_first_for_the_next_package() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let packages: [(&str, &[u8]); 2] = [("first", b"one package"), ("second", b"another package")];
    let node = start_node_for_packages(&mirrors, &packages);
    for (name, body) in packages {
        let path = pool_path(name);
        mirrors[0].put(&path, mirrors[0].page(&path).with_misbehaviour(Misbehaviour::NoResponse));
        assert_eq!(node.get(&mirrors[0].url(&path)).body, body);
        // A response for any file would end the silence.
        mirrors[0].put(RELEASE_PATH, mirrors[0].page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    }
    assert!(mirrors[0].requests(&pool_path("second")).iter().all(|request| request.method == "HEAD"));
    assert_eq!(weaknesses_of_first_mirror(&node), "[\"silent\"]");
    let status = String::from_utf8(node.command(&["status"]).output().unwrap().stdout).unwrap();
    assert!(status.contains(&format!("{} is silent", mirrors[0].address())), "{status}");
}

#[test]
fn silence_of_one_mirror_is_not_recorded_for_another() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_serving_stale(&mirrors, b"old build");
    mirrors[1].put(RELEASE_PATH, mirrors[1].page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    for _ in 0..2 {
        assert_eq!(node.get_with_headers(&mirrors[1].url(RELEASE_PATH), &["Cache-Control: max-age=0"]).status, 200);
    }
    assert_eq!(node.status()["weak_mirrors"].as_array().unwrap().len(), 1);
}

#[test]
fn hook_gets_the_update_from_its_next_mirror_after_a_silent_one() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"old build");
    publish_deb_repository(&mirrors[0], 2, &[("tool", b"new build")]);
    mirrors[1].put(RELEASE_PATH, mirrors[1].page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    let [working, silent] = mirrors.each_ref().map(|mirror| format!("/{}{RELEASE_PATH}", mirror.address()));
    assert_eq!(node.get(&format!("/-/live{silent}")).status, 302);
    assert_eq!(node.get(&format!("/-/live{working}")).body, *mirrors[0].page(RELEASE_PATH).body);
}

#[test]
fn mirror_that_lacks_one_package_stays_the_first_choice() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let packages: [(&str, &[u8]); 2] = [("first", b"one package"), ("second", b"another package")];
    let node = start_node_for_packages(&mirrors, &packages);
    mirrors[0].remove(&pool_path("first"));
    for (name, body) in packages {
        assert_eq!(node.get(&mirrors[1].url(&pool_path(name))).body, body);
    }
    assert!(mirrors[1].requests(&pool_path("second")).is_empty());
}

#[test]
fn cached_packages_wait_only_once_for_a_silent_mirror_and_are_revalidated_after_its_recovery() {
    let mirror = Origin::start();
    let paths = ["first", "second"].map(pool_path);
    let node = Node::start(&[mirror.address()], "");
    for misbehaviour in [Misbehaviour::None, Misbehaviour::NoResponse] {
        for path in &paths {
            mirror.put(path, Page::new(path.clone().into()).with_misbehaviour(misbehaviour.clone()));
            assert_eq!(node.get(&mirror.url(path)).body, path.as_bytes());
        }
        node.wait_for_objects(2);
    }
    // The first revalidation may have had its second attempt by now.
    assert!(matches!(mirror.download_count(&paths[0]), 2 | 3));
    assert_eq!(mirror.download_count(&paths[1]), 1);
    mirror.release_stalled_responses();
    node.wait_for(|| weaknesses_of_first_mirror(&node) == "null");
    mirror.put(&paths[1], Page::new(b"another build".to_vec()));
    assert_eq!(node.get(&mirror.url(&paths[1])).body, b"another build");
}

#[test]
fn only_indexes_bypass_a_redirector_and_come_from_the_mirror_of_the_served_release() {
    let [redirector, current, lagging] = [(); 3].map(|()| Origin::start());
    publish_deb_repository(&current, 2, &[("tool", b"a package"), ("new", b"another package")]);
    publish_deb_repository(&lagging, 1, &[("tool", b"a package")]);
    let node = Node::start(&["127.0.0.1"], "");
    let paths = [RELEASE_PATH, PACKAGES_PATH, &pool_path("tool")];
    for (mirror, paths) in [(&current, &paths[..1]), (&lagging, &paths[..])] {
        for path in paths {
            redirector.put(path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(mirror.url(path))));
            assert_eq!(node.get(&redirector.url(path)).body, *current.page(path).body, "{path}");
        }
        node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
    }
    assert!(redirector.requests(PACKAGES_PATH).is_empty() && current.requests(&pool_path("tool")).is_empty());
}

#[test]
fn rebuilt_package_comes_from_the_mirror_of_the_served_metadata() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"old build");
    publish_deb_repository(&mirrors[1], 2, &[("tool", b"new build")]);
    mirrors[0].remove(RELEASE_PATH);
    fetch_metadata(&node, &mirrors[0]);
    assert_eq!(node.get(&mirrors[0].url(&pool_path("tool"))).body, b"new build");
}

const PACMAN: &str = "User-Agent: pacman/6.0.2 (Linux x86_64) libalpm/13.0.2";
const DATABASE_PATH: &str = "/core/core.db";

/// Requests the database as pacman does, and returns it from the first of `mirrors` for which that succeeds.
fn sync_database(node: &Node, mirrors: &[Origin]) -> Option<Vec<u8>> {
    let mut responses = mirrors.iter().map(|mirror| node.get_with_headers(&mirror.url(DATABASE_PATH), &[PACMAN]));
    responses.find(|response| response.status == 200).map(|response| response.body)
}

fn database_on(mirror: &Origin) -> Option<Vec<u8>> {
    Some(mirror.page(DATABASE_PATH).body.to_vec())
}

#[test]
fn pacman_without_a_hook_gets_a_stale_database_only_if_the_administrator_chooses_that() {
    let mirrors = [(); 2].map(|()| Origin::start());
    publish_arch_repository(&mirrors[0], 1, b"first build");
    publish_arch_repository(&mirrors[1], 2, b"second build");
    let mut node = Node::start(&["127.0.0.1"], "");
    assert_eq!(sync_database(&node, &mirrors), database_on(&mirrors[0]));
    node.wait_for_objects(1);
    mirrors.iter().for_each(|mirror| mirror.set_down(true));
    assert_eq!(sync_database(&node, &mirrors), None);
    mirrors[1].set_down(false);
    (0..3).for_each(|_| assert_eq!(sync_database(&node, &mirrors), database_on(&mirrors[1])));
    for _ in 0..2 {
        let error = node.get_with_headers(&mirrors[0].url(DATABASE_PATH), &[PACMAN]);
        let text = String::from_utf8(error.body).unwrap();
        assert!(
            error.status == 502 && text.contains("always_serve_stale") && text.contains("the setup command"),
            "{text}"
        );
    }

    node.stop();
    let mut node = node.with_env_var("IMIRROR_FRESHNESS_ALWAYS_SERVE_STALE", "true");
    node.run();
    assert_eq!(sync_database(&node, &mirrors), database_on(&mirrors[0]));
}

/// Starts a node that has cached the metadata of apt and pacman from `mirror`, which then becomes unreachable.
fn start_node_with_unreachable_mirror(mirror: &Origin, config: &str) -> Node {
    publish_deb_repository(mirror, 1, &[("tool", b"build")]);
    publish_arch_repository(mirror, 1, b"build");
    let node = Node::start(&["127.0.0.1"], config);
    assert_eq!(statuses_of_metadata(&node, mirror), [200, 200]);
    node.wait_for_objects(2);
    mirror.stop_listening();
    node
}

fn statuses_of_metadata(node: &Node, mirror: &Origin) -> [u16; 2] {
    [RELEASE_PATH, DATABASE_PATH].map(|path| node.get(&mirror.url(path)).status)
}

#[test]
fn stale_metadata_of_the_only_host_is_served_until_another_host_works() {
    let [dead, working] = [(); 2].map(|()| Origin::start());
    let node = start_node_with_unreachable_mirror(&dead, "");
    assert_eq!(statuses_of_metadata(&node, &dead), [200, 200]);
    publish_deb_repository(&working, 2, &[("tool", b"fix")]);
    fetch_metadata(&node, &working);
    assert_eq!(statuses_of_metadata(&node, &dead), [502, 502]);
}

#[test]
fn stale_metadata_of_the_only_host_is_withheld_while_a_tunnel_works() {
    let [dead, list_server] = [(); 2].map(|()| Origin::start());
    let address = list_server.address();
    let port = address.rsplit(':').next().unwrap();
    let config = format!("[clients]\nconnect_hosts = ['127.0.0.1']\nconnect_ports = [{port}]");
    let node = start_node_with_unreachable_mirror(&dead, &config);
    let mut tunnel = Connection::open(&node.address());
    tunnel.send(&format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n"));
    assert_eq!(tunnel.read_response(true).unwrap().status, 200);
    assert_eq!(statuses_of_metadata(&node, &dead), [502, 502]);
    list_server.stop_listening();
    assert_eq!(statuses_of_metadata(&node, &dead), [200, 200]);
}

#[test]
fn stale_metadata_of_the_only_host_ends_after_its_period_despite_a_restart() {
    let mirror = Origin::start();
    let mut node = start_node_with_unreachable_mirror(&mirror, "");
    assert_eq!(statuses_of_metadata(&node, &mirror), [200, 200]);
    node.stop();
    // The file has the length of the server's name, that name, and the end of the period, which now becomes 1970.
    let file = node.dir().join("state/stale-period");
    let saved = std::fs::read(&file).unwrap();
    std::fs::write(&file, [&saved[..=mirror.address().len()], &[0]].concat()).unwrap();
    node.run();
    assert_eq!(statuses_of_metadata(&node, &mirror), [502, 502]);
}

#[test]
fn stale_metadata_of_the_only_host_is_served_while_the_parent_proxy_cannot_reach_it() {
    let proxy = Origin::start();
    let url = format!("http://192.0.2.1{DATABASE_PATH}");
    let node = Node::start(&[], &format!("proxy = 'http://{}'", proxy.address()));
    proxy.put(&url, Page::new(b"database".into()));
    assert_eq!(node.get(&url).status, 200);
    node.wait_for_objects(1);
    proxy.put(&url, Page::new(Vec::new()).with_status(503));
    assert_eq!(node.get(&url).body, b"database");
}

#[test]
fn named_repository_serves_stale_metadata_although_another_host_works() {
    let [dead, other] = [(); 2].map(|()| Origin::start());
    let node = start_node_with_unreachable_mirror(&dead, &format!("[repos.lab]\nupstreams = ['{}']", dead.url("")));
    publish_deb_repository(&other, 1, &[("other", b"build")]);
    fetch_metadata(&node, &other);
    assert_eq!(statuses_of_metadata(&node, &dead), [502, 502]);
    assert_eq!([RELEASE_PATH, DATABASE_PATH].map(|path| node.get(&format!("/lab{path}")).status), [200, 200]);
}

#[test]
fn no_user_agent_or_earlier_request_makes_the_node_serve_stale_metadata() {
    let dead = Origin::start();
    let path = "/repodata/repomd.xml";
    let node = Node::start(&["127.0.0.1"], "");
    dead.put(path, Page::new(b"<repomd></repomd>".into()));
    assert_eq!(node.get(&dead.url(path)).status, 200);
    node.wait_for_objects(1);
    dead.put(path, dead.page(path).with_misbehaviour(Misbehaviour::Status(500)));

    let path_on_node = format!("/{}{path}", dead.address());
    let mut connection = Connection::open(&node.address());
    for agent in ["libdnf", "libdnf", "curl/8", "ZYpp 17", "libdnf imirror-run/1 imirror-parallel/3"] {
        for target in [&dead.url(path), &path_on_node] {
            connection
                .send(&format!("GET {target} HTTP/1.1\r\nHost: {}\r\nUser-Agent: {agent}\r\n\r\n", node.address()));
            assert_eq!(connection.read_response(false).unwrap().status, 502, "{agent} {target}");
        }
    }
}

#[test]
fn stale_database_of_the_only_host_is_served_while_the_parent_proxy_accepts_no_connection() {
    let mirrors = [Origin::start()];
    let mut node = Node::start(&["127.0.0.1"], "");
    publish_arch_repository(&mirrors[0], 1, b"build");
    assert_eq!(sync_database(&node, &mirrors), database_on(&mirrors[0]));
    node.wait_for_objects(1);
    node.stop();
    let mut node = node.with_env_var("IMIRROR_UPSTREAM_PROXY", format!("http://{}", reserve_loopback_port()));
    node.run();
    assert_eq!(sync_database(&node, &mirrors), database_on(&mirrors[0]));
    assert_eq!(mirrors[0].requests(DATABASE_PATH).len(), 1);
}

#[test]
fn lagging_first_mirror_of_a_named_repository_does_not_speak_for_the_requested_one() {
    for refreshes_through_node in [true, false] {
        let mirrors = [(); 2].map(|()| Origin::start());
        let node = start_node_for_mirrors(&mirrors, b"old build");
        let install = || node.get(&mirrors[1].url(&pool_path("tool"))).body;
        (0..3).for_each(|_| assert_eq!(install(), b"old build"));
        publish_deb_repository(&mirrors[1], 2, &[("tool", b"new build")]);
        if refreshes_through_node {
            assert_eq!(node.get(&mirrors[1].url(RELEASE_PATH)).body, *mirrors[1].page(RELEASE_PATH).body);
        }
        assert_eq!(install(), b"new build", "{refreshes_through_node}");
    }
}

#[test]
fn lagging_mirror_does_not_confirm_metadata_while_the_requested_one_is_slow() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_serving_stale(&mirrors, b"old build");
    publish_deb_repository(&mirrors[1], 2, &[("tool", b"new build")]);
    mirrors[1].put(RELEASE_PATH, mirrors[1].page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    let requests_before = mirrors[0].requests(RELEASE_PATH).len();
    assert_eq!(node.get_with_headers(&mirrors[1].url(RELEASE_PATH), &["Cache-Control: max-age=0"]).status, 200);
    assert_eq!(mirrors[0].requests(RELEASE_PATH).len(), requests_before);
    assert_eq!(node.get(&mirrors[0].url(RELEASE_PATH)).status, 200);
    assert!(mirrors[0].requests(RELEASE_PATH).len() > requests_before, "another client's mirror is still asked");
    mirrors[1].release_stalled_responses();
    node.wait_for(|| node.get(&mirrors[1].url(RELEASE_PATH)).body == *mirrors[1].page(RELEASE_PATH).body);
}

#[test]
fn silent_mirror_does_not_hold_back_the_next_after_the_requested_one_has_failed() {
    let mirrors = [(); 3].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"old build");
    let [silent, failing, working] = &mirrors;
    silent.put(RELEASE_PATH, silent.page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    failing.put(RELEASE_PATH, failing.page(RELEASE_PATH).with_misbehaviour(Misbehaviour::Status(500)));
    assert_eq!(node.get_with_headers(&failing.url(RELEASE_PATH), &["Cache-Control: max-age=0"]).status, 200);
    assert!(!working.requests(RELEASE_PATH).is_empty());
}

#[test]
fn client_of_a_lagging_mirror_gets_the_cached_release_file_while_its_supplier_is_silent() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"old build");
    let [lagging, supplier] = &mirrors;
    publish_deb_repository(supplier, 2, &[("tool", b"new build")]);
    fetch_metadata(&node, supplier);
    supplier.put(RELEASE_PATH, supplier.page(RELEASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    let path = format!("/{}{RELEASE_PATH}", lagging.address());
    assert_eq!(node.get(&path).body, *supplier.page(RELEASE_PATH).body);
}

#[test]
fn client_gets_the_database_of_its_own_mirror_although_a_silent_mirror_gave_a_later_date() {
    let [supplier, lagging] = [(); 2].map(|()| Origin::start());
    publish_arch_repository(&supplier, 2, b"second build");
    publish_arch_repository(&lagging, 1, b"first build");
    let urls = [supplier.url(""), lagging.url("")];
    let node = Node::start(&["127.0.0.1"], &format!("[repos.lab]\nupstreams = {urls:?}\n"));
    let refresh = |mirror: &Origin| node.get_with_headers(&mirror.url(DATABASE_PATH), &[PACMAN]);
    assert_eq!(refresh(&supplier).status, 200);
    node.wait_for(|| node.status()["repos"][0]["roots"][0].is_object());
    supplier.put(DATABASE_PATH, supplier.page(DATABASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    assert_eq!(refresh(&supplier).status, 502, "a client of the silent mirror keeps its failover");
    for _ in 0..2 {
        assert_eq!(Some(refresh(&lagging).body), database_on(&lagging));
    }
}

#[test]
fn period_for_metadata_counts_only_for_the_mirror_that_has_confirmed_it() {
    let [lagging, current] = [(); 2].map(|()| Origin::start());
    publish_arch_repository(&lagging, 1, b"first build");
    publish_arch_repository(&current, 2, b"second build");
    let urls = [lagging.url(""), current.url("")];
    let config = format!("[freshness]\nmetadata = '1h'\n[repos.lab]\nupstreams = {urls:?}\n");
    let node = Node::start(&["127.0.0.1"], &config);
    for mirror in [&lagging, &current] {
        let is_served_without_a_request = || {
            let requests = mirror.requests(DATABASE_PATH).len();
            assert_eq!(Some(node.get(&mirror.url(DATABASE_PATH)).body), database_on(mirror));
            mirror.requests(DATABASE_PATH).len() == requests
        };
        node.wait_for(is_served_without_a_request);
    }
}

#[test]
fn metadata_from_a_peer_follows_the_rule_for_stale_copies_while_upstream_is_silent() {
    const MARKED_PACMAN: &str = "User-Agent: pacman/6.0.2 imirror-run/a1";
    for (path, agent, status) in
        [(RELEASE_PATH, "User-Agent: Debian APT-HTTP/1.3", 200), (DATABASE_PATH, MARKED_PACMAN, 502)]
    {
        let mirror = Origin::start();
        publish_deb_repository(&mirror, 1, &[("tool", b"build")]);
        publish_arch_repository(&mirror, 1, b"build");
        let site = start_site_with_config(2, &mirror, "");
        assert_eq!(site[0].get(&mirror.url(path)).status, 200);
        wait_until_all_know_object_count(&site, 0, 1);
        mirror.put(path, mirror.page(path).with_misbehaviour(Misbehaviour::NoResponse));
        assert_eq!(site[1].get_with_headers(&mirror.url(path), &[agent]).status, status);
        assert_eq!(site[1].status()["weak_mirrors"][0]["weaknesses"][0], "silent", "a timeout would not record this");
    }
}

#[test]
fn repository_without_inrelease_is_served_from_a_peer_during_an_outage() {
    let mirror = Origin::start();
    publish_deb_repository(&mirror, 1, &[("tool", b"build")]);
    let plain_release = RELEASE_PATH.replace("InRelease", "Release");
    mirror.put(&plain_release, mirror.page(RELEASE_PATH));
    mirror.remove(RELEASE_PATH);
    let site = start_site_with_config(2, &mirror, "");
    assert_eq!(site[0].get(&mirror.url(&plain_release)).status, 200);
    wait_until_all_know_object_count(&site, 0, 1);
    mirror.stop_listening();
    assert_eq!(site[1].get(&mirror.url(RELEASE_PATH)).status, 404);
    assert_eq!(site[1].get(&mirror.url(&plain_release)).status, 200);
}

#[test]
fn uplink_is_probed_while_pacman_still_waits_for_its_database() {
    let [other, mirror] = [(); 2].map(|()| Origin::start());
    let node = Node::start(&[other.address(), mirror.address()], "");
    publish_deb_repository(&other, 1, &[("tool", b"build")]);
    fetch_metadata(&node, &other);
    publish_arch_repository(&mirror, 1, b"build");
    mirror.put(DATABASE_PATH, mirror.page(DATABASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    let mut pacman = Connection::open(&node.address());
    let url = mirror.url(DATABASE_PATH);
    pacman.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n{PACMAN}\r\n\r\n", mirror.address()));
    node.wait_for(|| other.requests(RELEASE_PATH).iter().any(|request| request.method == "HEAD"));
}

#[test]
fn denial_by_the_parent_proxy_names_the_key_for_exceptions() {
    let [proxy, mirror] = [(); 2].map(|()| Origin::start());
    proxy.set_handler(|_| Page::new(Vec::new()).with_status(403).with_header("X-Squid-Error: ERR_ACCESS_DENIED 0"));
    let node = Node::start(&["127.0.0.1"], &format!("proxy = '{}'", proxy.address()));
    for agent in [PACMAN, "User-Agent: Debian APT-HTTP/1.3", "User-Agent: ZYpp 17"] {
        let response = node.get_with_headers(&format!("/{}{RELEASE_PATH}", mirror.address()), &[agent]);
        assert!(response.header("proxy-status").unwrap().contains("`[upstream] no_proxy`"), "{agent}");
    }
}

/// Caches the first version of a database. The first mirror then has the second version but stalls, and the other mirror
/// has the third.
fn start_node_before_two_updates() -> (Node, [Origin; 2]) {
    let mirrors = [(); 2].map(|()| Origin::start());
    mirrors.iter().for_each(|mirror| publish_arch_repository(mirror, 1, b"first build"));
    let urls = [mirrors[1].url(""), mirrors[0].url("")];
    let node = Node::start(&["127.0.0.1"], &format!("[repos.lab]\nupstreams = {urls:?}\n"));
    assert_eq!(node.get(&mirrors[1].url(DATABASE_PATH)).status, 200);
    node.wait_for_objects(1);
    publish_arch_repository(&mirrors[0], 2, b"second build");
    publish_arch_repository(&mirrors[1], 3, b"third build");
    mirrors[0].put(DATABASE_PATH, mirrors[0].page(DATABASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    (node, mirrors)
}

fn send_database_request(node: &Node, mirror: &Origin) -> Connection {
    let mut connection = Connection::open(&node.address());
    connection.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", mirror.url(DATABASE_PATH), mirror.address()));
    connection
}

#[test]
fn concurrent_update_from_a_lagging_mirror_does_not_speak_for_the_requested_one() {
    let (node, [lagging, current]) = start_node_before_two_updates();
    let _first = send_database_request(&node, &lagging);
    node.wait_for(|| !lagging.requests(DATABASE_PATH).is_empty());
    let mut second = send_database_request(&node, &current);
    // A round trip lets the node read the second request.
    node.get("/-/health");
    lagging.release_stalled_responses();
    assert_eq!(second.read_response(false).map(|response| response.body), database_on(&current));
}

#[test]
fn arriving_update_from_a_lagging_mirror_does_not_speak_for_the_requested_one() {
    let (node, [lagging, current]) = start_node_before_two_updates();
    lagging.put(DATABASE_PATH, lagging.page(DATABASE_PATH).with_misbehaviour(Misbehaviour::StallAt(100)));
    let mut first = send_database_request(&node, &lagging);
    assert!(first.read_head().is_some());
    assert_eq!(Some(node.get(&current.url(DATABASE_PATH)).body), database_on(&current));
    lagging.release_stalled_responses();
    let older = database_on(&lagging).unwrap();
    assert_eq!(first.read(older.len()), older);
}

#[test]
fn missing_signature_of_a_database_is_not_requested_from_other_mirrors() {
    let (node, [other, own]) = start_node_before_two_updates();
    let signature = format!("{DATABASE_PATH}.sig");
    assert_eq!(node.get_with_headers(&own.url(&signature), &[PACMAN]).status, 404);
    assert!(other.requests(&signature).is_empty());
}

#[test]
fn late_update_from_a_lagging_mirror_reaches_only_its_own_client() {
    let (node, [lagging, current]) = start_node_before_two_updates();
    let mut late = send_database_request(&node, &lagging);
    node.wait_for(|| !lagging.requests(DATABASE_PATH).is_empty());
    let url = current.url(DATABASE_PATH);
    assert_eq!(Some(node.get(&url).body), database_on(&current));
    lagging.release_stalled_responses();
    assert_eq!(late.read_response(false).map(|response| response.body), database_on(&lagging));
    assert_eq!(Some(node.get(&url).body), database_on(&current));
}

#[test]
fn client_of_a_silent_mirror_gets_the_update_at_its_second_attempt() {
    let (node, [silent, current]) = start_node_before_two_updates();
    assert_eq!(node.get(&silent.url(DATABASE_PATH)).status, 502);
    assert_eq!(Some(node.get(&silent.url(DATABASE_PATH)).body), database_on(&current));
}

#[test]
fn empty_mirror_costs_the_site_no_cached_package() {
    let mirror = Origin::start();
    let site = start_site_with_config(2, &mirror, "");
    let package = pool_path("tool");
    let publish = || publish_deb_repository(&mirror, 1, &[("tool", b"build")]);
    let install = |node: &Node| assert_eq!(node.get(&mirror.url(&package)).body, b"build");
    publish();
    for node in &site {
        fetch_metadata(node, &mirror);
        node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
        install(node);
    }

    [RELEASE_PATH, PACKAGES_PATH, &package].into_iter().for_each(|path| mirror.remove(path));
    for node in &site {
        assert_eq!([RELEASE_PATH, PACKAGES_PATH].map(|path| node.get(&mirror.url(path)).status), [404, 404]);
    }
    site.iter().for_each(install);

    publish();
    for node in &site {
        fetch_metadata(node, &mirror);
        install(node);
    }
    assert_eq!(mirror.body_bytes_sent(&package), b"build".len());
}

#[test]
fn cached_package_is_recognised_under_a_new_mirror_after_a_restart() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let mut node = Node::start(&["127.0.0.1"], "");
    let package = pool_path("tool");
    mirrors.iter().for_each(|mirror| publish_deb_repository(mirror, 1, &[("tool", b"build")]));
    fetch_metadata(&node, &mirrors[0]);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    assert_eq!(node.get(&mirrors[0].url(&package)).body, b"build");
    node.wait_for_objects(3);
    node.stop();
    node.run();
    assert_eq!(node.get(&mirrors[1].url(&package)).body, b"build");
    assert!(mirrors[1].requests(&package).iter().all(|request| request.method == "HEAD"));
}

#[test]
fn hook_gets_its_own_mirrors_signature_after_another_hook_has_changed_the_stored_version() {
    let mirrors = [(); 2].map(|()| Origin::start());
    let node = start_node_for_mirrors(&mirrors, b"old build");
    publish_deb_repository(&mirrors[1], 2, &[("tool", b"new build")]);
    let signature = format!("{RELEASE_PATH}.gpg");
    let get = |mirror: &Origin, path: &str| {
        let client = [127, 0, 0, if mirror.address() == mirrors[0].address() { 8 } else { 9 }];
        let mut connection = Connection::from_stream(connect_from(client, node.address().parse().unwrap()));
        connection.send(&format!(
            "GET /-/live/{}{path} HTTP/1.1\r\nHost: {}\r\n\r\n",
            mirror.address(),
            node.address()
        ));
        connection.read_response(false).unwrap().body
    };
    for mirror in &mirrors {
        mirror.put(&signature, Page::new(mirror.address().into()));
    }
    for (own, other) in [(&mirrors[0], &mirrors[1]), (&mirrors[1], &mirrors[0])] {
        assert_eq!(get(own, RELEASE_PATH), *own.page(RELEASE_PATH).body);
        assert_eq!(get(other, RELEASE_PATH), *other.page(RELEASE_PATH).body);
        assert_eq!(get(other, &signature), other.address().as_bytes());
        assert_eq!(get(own, &signature), own.address().as_bytes());
    }
}
