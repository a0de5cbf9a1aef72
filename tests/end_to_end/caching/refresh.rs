//! Tests that a refresh shows the current metadata, however slowly its files arrive.

use imirror_tests::http::Connection;
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, fetch_metadata, http_date, pool_path, publish_deb_repository,
};
use imirror_tests::node::{Node, flip_byte};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{start_site, wait_until_all_know_object_count};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

fn rebuilt_package(day: u8) -> Vec<u8> {
    pseudo_random_bytes(day.into(), 5000)
}

/// Publishes an index of more than 100 kB that grows every day. Only the package `rebuilt` changes its content.
fn publish(origin: &Origin, day: u8) {
    let names: Vec<_> = (0..700 + u16::from(day)).map(|n| format!("p{n}")).collect();
    let rebuilt = rebuilt_package(day);
    let unchanged = names.iter().map(|name| (name.as_str(), name.as_bytes()));
    publish_deb_repository(origin, day, &unchanged.chain([("rebuilt", &*rebuilt)]).collect::<Vec<_>>());
}

/// Starts a node that has cached and parsed the first day's metadata.
fn start_on_first_day() -> (Origin, Node) {
    let origin = Origin::start();
    publish(&origin, 1);
    let node = Node::start(&[origin.address()], "");
    fetch_metadata(&node, &origin);
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    (origin, node)
}

fn serves_current(node: &Node, origin: &Origin, path: &str) -> bool {
    node.get(&origin.url(path)).body == *origin.page(path).body
}

fn misbehave(origin: &Origin, path: &str, misbehaviour: Misbehaviour) {
    origin.put(path, origin.page(path).with_misbehaviour(misbehaviour));
}

#[test]
fn concurrent_clients_get_new_metadata_before_its_index_and_share_that_download() {
    let (origin, node) = start_on_first_day();
    let sent_before = origin.body_bytes_sent(PACKAGES_PATH);
    publish(&origin, 2);
    misbehave(&origin, PACKAGES_PATH, Misbehaviour::NoResponse);
    for path in [RELEASE_PATH, PACKAGES_PATH] {
        std::thread::scope(|scope| {
            (0..5).for_each(|_| drop(scope.spawn(|| assert!(serves_current(&node, &origin, path), "{path}"))));
        });
        origin.release_stalled_responses();
    }
    assert_eq!(origin.body_bytes_sent(PACKAGES_PATH) - sent_before, origin.page(PACKAGES_PATH).body.len());
}

/// Makes the second day's top-level metadata trickle, and returns it once a client has begun to receive it.
fn begin_slow_refresh(node: &Node, origin: &Origin) -> Vec<u8> {
    let release = [format!("Label: {}\n", "x".repeat(100_000)).as_bytes(), &origin.page(RELEASE_PATH).body].concat();
    let page = Page::new(release.clone()).with_last_modified(&format!("{} GMT", http_date(2)));
    origin.put(RELEASE_PATH, page.with_misbehaviour(Misbehaviour::TrickleFrom(100)));
    let mut client = Connection::open(&node.address());
    client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(RELEASE_PATH), origin.address()));
    let head = client.read_response(true).unwrap();
    assert_eq!(head.header("content-length"), Some(&*release.len().to_string()));
    release
}

#[test]
fn slow_top_level_metadata_is_streamed() {
    let (origin, node) = start_on_first_day();
    publish(&origin, 2);
    let release = begin_slow_refresh(&node, &origin);
    assert!(serves_current(&node, &origin, PACKAGES_PATH), "the old metadata's checksum no longer applies");
    origin.release_stalled_responses();
    assert_eq!(sha256_hex(&node.get(&origin.url(RELEASE_PATH)).body), sha256_hex(&release));
}

#[test]
fn new_metadata_costs_no_request_for_its_index() {
    let (origin, node) = start_on_first_day();
    publish(&origin, 2);
    assert!(serves_current(&node, &origin, RELEASE_PATH));
    assert_eq!(origin.requests(PACKAGES_PATH).len(), 1);
}

#[test]
fn unrequested_index_is_downloaded_only_when_cached_packages_have_saved_its_size() {
    let (origin, node) = start_on_first_day();
    let index_bytes = origin.body_bytes_sent(PACKAGES_PATH);
    let packages = ["first", "second"].map(pool_path);
    for path in &packages {
        origin.put(path, Page::new(pseudo_random_bytes(1, index_bytes * 2 / 3)));
        assert!(serves_current(&node, &origin, path));
    }
    node.wait_for(|| node.status()["flights"].as_array().unwrap().is_empty());
    // After a restart, the next requests do not count as repetitions.
    let mut node = node;
    node.stop();
    node.run();
    publish(&origin, 2);
    assert!(serves_current(&node, &origin, RELEASE_PATH) && serves_current(&node, &origin, &packages[0]));
    assert_eq!(origin.body_bytes_sent(PACKAGES_PATH), index_bytes);
    assert!(serves_current(&node, &origin, &packages[1]));
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
}

#[test]
fn machine_that_requests_an_unverified_package_again_gets_a_new_download_until_the_index_has_arrived() {
    let (origin, node) = start_on_first_day();
    publish(&origin, 2);
    assert!(serves_current(&node, &origin, RELEASE_PATH));
    misbehave(&origin, PACKAGES_PATH, Misbehaviour::NoResponse);
    let path = pool_path("rebuilt");
    let intact = origin.page(&pool_path("rebuilt"));
    origin.put(&path, Page { body: vec![0; 6000].into(), ..intact.clone() });
    assert!(serves_current(&node, &origin, &path));
    node.wait_for(|| node.status()["flights"].as_array().unwrap().is_empty());
    origin.put(&path, intact);
    assert!(serves_current(&node, &origin, &path));
    origin.release_stalled_responses();
    node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
    let sent = origin.body_bytes_sent(&path);
    assert!(serves_current(&node, &origin, &path));
    assert_eq!(origin.body_bytes_sent(&path), sent);
}

#[test]
fn outage_serves_the_last_generation_whose_index_has_arrived() {
    for last_complete_day in [1, 2, 5] {
        let (origin, mut node) = start_on_first_day();
        for day in 2..=5 {
            publish(&origin, day);
            assert!(serves_current(&node, &origin, RELEASE_PATH));
            if day == last_complete_day {
                assert!(serves_current(&node, &origin, PACKAGES_PATH));
                node.wait_for(|| node.status()["repos"][0]["roots"][0]["lists"] == 1);
            }
        }
        origin.stop_listening();
        node.stop();
        node.run();
        let has_newest = format!("If-Modified-Since: {} GMT", http_date(5));
        assert_eq!(node.get_with_headers(&origin.url(RELEASE_PATH), &[&has_newest]).status, 304);
        let [release, index] = [RELEASE_PATH, PACKAGES_PATH].map(|path| node.get(&origin.url(path)).body);
        let release = String::from_utf8(release).unwrap();
        assert!(release.contains(&http_date(last_complete_day)) && release.contains(&sha256_hex(&index)), "{release}");
    }
}

#[test]
fn older_response_of_the_supplier_rolls_nothing_back_unless_a_second_mirror_agrees() {
    for copied_on_day in [1, 3] {
        let supplier = Origin::start();
        let other = Origin::start();
        let config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", supplier.url("/d"), other.url("/d"));
        let node = Node::start(&[supplier.address(), other.address()], &config);
        [&supplier, &other].into_iter().for_each(|origin| publish(origin, 2));
        fetch_metadata(&node, &supplier);
        publish(&supplier, 1);
        let copied_at = format!("{} GMT", http_date(copied_on_day));
        supplier.put(RELEASE_PATH, supplier.page(RELEASE_PATH).with_last_modified(&copied_at));
        for misbehaviour in [Misbehaviour::None, Misbehaviour::None, Misbehaviour::Status(500)] {
            misbehave(&other, RELEASE_PATH, misbehaviour);
            assert_eq!(node.get(&supplier.url(RELEASE_PATH)).body, *other.page(RELEASE_PATH).body);
        }
        publish(&other, 1);
        assert!(serves_current(&node, &supplier, RELEASE_PATH));
    }
}

#[test]
fn damaged_metadata_with_valid_validators_is_replaced_when_its_client_tries_again() {
    for (intact, damaged) in [("stable", "stXble"), ("SHA256:", "SHA256X")] {
        let (origin, node) = start_on_first_day();
        publish(&origin, 2);
        let page = origin.page(RELEASE_PATH);
        let body = String::from_utf8_lossy(&page.body).replace(intact, damaged).into_bytes().into();
        origin.put(RELEASE_PATH, Page { body, ..page.clone() });
        assert!(serves_current(&node, &origin, RELEASE_PATH));
        origin.put(RELEASE_PATH, page);
        assert!(serves_current(&node, &origin, RELEASE_PATH), "{damaged}");

        let sent = origin.body_bytes_sent(RELEASE_PATH);
        let condition = format!("If-Modified-Since: {} GMT", http_date(2));
        assert_eq!(node.get_with_headers(&origin.url(RELEASE_PATH), &[&condition]).status, 304);
        assert_eq!(
            origin.body_bytes_sent(RELEASE_PATH),
            sent,
            "a client that has accepted the file causes no download"
        );
    }
}

#[test]
fn clients_of_two_mirrors_share_the_download_of_an_index_by_hash() {
    let origins = [Origin::start(), Origin::start()];
    let node = Node::start(&[origins[0].address(), origins[1].address()], "");
    let responses = origins.each_ref().map(|origin| {
        publish(origin, 1);
        let index = origin.page(PACKAGES_PATH).with_misbehaviour(Misbehaviour::TrickleFrom(90_000));
        let path = PACKAGES_PATH.replace("Packages", &format!("by-hash/SHA256/{}", sha256_hex(&index.body)));
        origin.put(&path, index);
        assert!(serves_current(&node, origin, RELEASE_PATH));
        let mut client = Connection::open(&node.address());
        client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&path), origin.address()));
        (client.read_response(true).unwrap(), client)
    });
    let status = responses[1].0.header("cache-status").unwrap();
    assert!(status.contains("collapsed") || status.contains("hit"), "{status}");
}

#[test]
fn connections_of_one_run_share_the_confirmation_of_the_metadata() {
    let (origin, node) = start_on_first_day();
    let get_in_run = |run: u8, path: &str| {
        let agent = format!("User-Agent: pacman/7 imirror-run/{run} imirror-parallel/5");
        node.get_with_headers(&origin.url(path), &[&agent]).body
    };
    let package = pool_path("rebuilt");
    let before = origin.requests(RELEASE_PATH).len();
    for _ in 0..3 {
        assert!(get_in_run(1, &package) == rebuilt_package(1));
    }
    get_in_run(2, RELEASE_PATH);
    assert!(get_in_run(2, &package) == rebuilt_package(1));
    assert_eq!(origin.requests(RELEASE_PATH).len() - before, 2, "one revalidation for each run");
    publish(&origin, 2);
    assert!(get_in_run(3, &package) == rebuilt_package(2));
}

#[test]
fn parallel_connections_of_one_run_all_get_a_frequently_requested_package() {
    let (origin, node) = start_on_first_day();
    let url = origin.url(&pool_path("rebuilt"));
    for run in 0..10 {
        let agent = format!("User-Agent: libdnf imirror-run/{run} imirror-parallel/8");
        let get = || assert!(node.get_with_headers(&url, &[&agent]).body == rebuilt_package(1));
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(get))));
    }
}

/// Publishes only a Release file that is as large as a package database, and has the same size on every day.
fn publish_large_release(origin: &Origin, day: u8) {
    let files = (0..12_500).map(|number| format!(" {} 1 main/Contents-{number}\n", sha256_hex(&[day])));
    let release = format!("Date: {} UTC\nSHA256:\n{}", http_date(day), files.collect::<Vec<_>>().concat());
    origin.put(RELEASE_PATH, Page::new(release.into()).with_last_modified(&format!("{} GMT", http_date(day))));
}

/// Refreshes as apt does after the first day. An unconditional request could make the node suspect damage.
fn refresh_release(node: &Node, origin: &Origin, day_of_own_copy: u8) -> Vec<u8> {
    let condition = format!("If-Modified-Since: {} GMT", http_date(day_of_own_copy));
    node.get_with_headers(&origin.url(RELEASE_PATH), &[&condition]).body
}

fn redirect_release(redirector: &Origin, mirror: &Origin) {
    let redirect = Misbehaviour::MovedTo(mirror.url(RELEASE_PATH));
    redirector.put(RELEASE_PATH, Page::new(Vec::new()).with_misbehaviour(redirect));
}

#[test]
fn redirector_cannot_supply_the_release_of_its_mirror() {
    let [redirector, mirror] = [(); 2].map(|()| Origin::start());
    publish_large_release(&mirror, 2);
    publish_large_release(&redirector, 3);
    let mut with_same_validators = mirror.page(RELEASE_PATH);
    with_same_validators.body = redirector.page(RELEASE_PATH).body;
    redirector.put(RELEASE_PATH, with_same_validators);
    let node = Node::start(&["127.0.0.1"], "");
    assert!(serves_current(&node, &redirector, RELEASE_PATH));
    redirect_release(&redirector, &mirror);
    refresh_release(&node, &redirector, 2);
    assert!(serves_current(&node, &mirror, RELEASE_PATH));
}

fn refresh_alone(site: &[Node], server: usize, origin: &Origin) -> Vec<u8> {
    let release = refresh_release(&site[server], origin, 1);
    wait_until_all_know_of_refresh(site, server, origin);
    release
}

/// Waits until all nodes know of a package that `server` has cached after its refresh. The next refresh could otherwise
/// join that one, whose end is reported asynchronously.
fn wait_until_all_know_of_refresh(site: &[Node], server: usize, origin: &Origin) {
    let marker = pool_path(&format!("marker{}", origin.requests(RELEASE_PATH).len()));
    origin.put(&marker, Page::new(marker.clone().into()));
    assert!(serves_current(&site[server], origin, &marker));
    for node in site {
        node.wait_for(|| node.get_with_headers(&origin.url(&marker), &["Cache-Control: only-if-cached"]).status == 200);
    }
}

/// Starts three servers with the first day's Release file, of which only the first has also received the second day's.
fn start_servers_with_one_ahead(origin: &Origin) -> Vec<Node> {
    publish_large_release(origin, 1);
    let site = start_site(3, origin);
    for (index, node) in site.iter().enumerate() {
        assert!(serves_current(node, origin, RELEASE_PATH));
        wait_until_all_know_object_count(&site, index, 1);
    }
    wait_until_all_know_of_refresh(&site, 2, origin);
    publish_large_release(origin, 2);
    assert!(refresh_alone(&site, 0, origin) == *origin.page(RELEASE_PATH).body);
    site
}

#[test]
fn servers_share_a_new_release_with_one_upstream_request_each() {
    let origin = Origin::start();
    let site = start_servers_with_one_ahead(&origin);
    let release = origin.page(RELEASE_PATH).body;
    let earlier_requests = origin.requests(RELEASE_PATH).len();
    (1..3).for_each(|server| assert!(refresh_alone(&site, server, &origin) == *release));
    assert_eq!(origin.body_bytes_sent(RELEASE_PATH), 2 * release.len());
    assert_eq!(origin.requests(RELEASE_PATH).len(), earlier_requests + 2);
    // Varnish compares the whole header with its tag.
    let tag = origin.page(RELEASE_PATH).etag;
    for request in &origin.requests(RELEASE_PATH)[earlier_requests..] {
        assert_eq!(request.headers.get("if-none-match"), tag.as_ref());
    }
}

#[test]
fn release_of_another_server_is_not_served_unless_the_mirror_has_it() {
    let origin = Origin::start();
    let site = start_servers_with_one_ahead(&origin);
    publish_large_release(&origin, 1);
    assert!(refresh_alone(&site, 1, &origin).is_empty());
    for (day, server) in [(3, 2), (4, 1)] {
        publish_large_release(&origin, day);
        assert!(refresh_alone(&site, server, &origin) == *origin.page(RELEASE_PATH).body);
    }
}

#[test]
fn mirror_completes_a_release_that_is_damaged_on_the_other_server() {
    for offset in [10, 150_000] {
        let origin = Origin::start();
        let site = start_servers_with_one_ahead(&origin);
        let release = origin.page(RELEASE_PATH).body;
        let mut paths = site[0].cached_object_paths().into_iter();
        flip_byte(&paths.find(|path| std::fs::read(path).is_ok_and(|bytes| bytes == *release)).unwrap(), offset);
        assert!(refresh_release(&site[1], &origin, 1) == *release, "{}", site[1].log());
    }
}

#[test]
fn clients_that_join_the_fetch_of_a_peers_new_release_get_it_as_current() {
    let origin = Origin::start();
    let site = start_site(3, &origin);
    // Only a client that joins after the peer has stored the file is affected, which happens only in some rounds.
    for round in 0..30 {
        let path = format!("/{round}/dists/stable/Release");
        origin.put(&path, Page::new(b"Suite: stable\n".to_vec()).with_last_modified(&http_date(1)));
        let url = &origin.url(&path);
        std::thread::scope(|scope| {
            for node in site.iter().cycle().take(12) {
                scope.spawn(move || assert_eq!(node.get(url).status, 200, "{url}"));
            }
        });
    }
}
