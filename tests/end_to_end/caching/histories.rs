//! Plays short histories of a repository, in each of which a node has once served a client worse than no cache. Every
//! request comes on a new connection.

use imirror_tests::http::{Connection, Response};
use imirror_tests::metadata::{
    PACKAGES_PATH, RELEASE_PATH, http_date, pool_path, publish_arch_repository, publish_deb_repository,
};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::site::{start_site, wait_until_all_know_object_count};

const APT: &str = "User-Agent: Debian APT-HTTP/1.3 (2.6.1)";

/// One mirror with the package `hello`, and the nodes in front of it.
struct History {
    mirror: Origin,
    site: Vec<Node>,
    path: String,
}

fn build(number: u8) -> Vec<u8> {
    pseudo_random_bytes(number.into(), 140_000)
}

impl History {
    /// Starts with the first build, published on the first day.
    fn start(nodes: usize) -> Self {
        let mirror = Origin::start();
        let history = Self { site: start_site(nodes, &mirror), mirror, path: pool_path("hello") };
        history.publish(1, 1);
        history
    }

    fn publish(&self, day: u8, build_number: u8) {
        publish_deb_repository(&self.mirror, day, &[("hello", &build(build_number))]);
    }

    /// Publishes only the metadata, as a mirror does in the middle of a sync.
    fn publish_metadata(&self, day: u8, build_number: u8) {
        let package = self.mirror.page(&self.path);
        self.publish(day, build_number);
        self.mirror.put(&self.path, package);
    }

    /// Replaces the content of a file but not its validators, and returns the previous page.
    fn replace_body(&self, path: &str, body: Vec<u8>) -> Page {
        let page = self.mirror.page(path);
        self.mirror.put(path, Page { body: body.into(), ..page.clone() });
        page
    }

    fn get(&self, node: usize, path: &str, headers: &[&str]) -> Response {
        self.site[node].get_with_headers(&self.mirror.url(path), &[&[APT], headers].concat())
    }

    fn serves_current(&self, path: &str) -> bool {
        self.get(0, path, &["Cache-Control: max-age=0"]).body == *self.mirror.page(path).body
    }

    fn refresh(&self) {
        assert!(self.serves_current(RELEASE_PATH) && self.serves_current(PACKAGES_PATH));
        self.site[0].wait_for(|| self.site[0].status()["repos"][0]["roots"][0]["lists"] == 1);
    }

    /// Returns the number of the build that a client gets from `node`.
    fn install(&self, node: usize, headers: &[&str]) -> Option<u8> {
        let body = self.get(node, &self.path, headers).body;
        (1..=3).find(|number| build(*number) == body)
    }

    /// Requests the package and reads only the response's headers, while the mirror holds the body back.
    fn begin_slow_download(&self) -> Connection {
        self.mirror.put(&self.path, self.mirror.page(&self.path).with_misbehaviour(Misbehaviour::StallAt(1000)));
        let mut client = Connection::open(&self.site[0].address());
        client.send(&format!(
            "GET {} HTTP/1.1\r\nHost: {}\r\n\r\n",
            self.mirror.url(&self.path),
            self.mirror.address()
        ));
        assert_eq!(client.read_head().unwrap().0, 200);
        client
    }
}

#[test]
fn popular_package_is_replaced_for_a_client_that_has_refreshed_elsewhere() {
    let history = History::start(1);
    history.refresh();
    (0..4).for_each(|_| assert_eq!(history.install(0, &[]), Some(1)));
    assert_eq!(history.mirror.requests(&history.path).len(), 1, "a listed package costs no upstream request");
    history.publish(2, 2);
    assert_eq!(history.install(0, &[]), Some(2));
}

#[test]
fn old_build_of_a_peer_is_revalidated() {
    let history = History::start(2);
    assert_eq!(history.install(0, &[]), Some(1));
    wait_until_all_know_object_count(&history.site, 0, 1);
    history.publish(2, 2);
    assert_eq!(history.install(1, &[]), Some(2));
}

#[test]
fn unconfirmed_copy_of_a_peer_supplies_no_unconditional_range() {
    let history = History::start(2);
    assert_eq!(history.install(0, &[]), Some(1));
    wait_until_all_know_object_count(&history.site, 0, 1);
    history.mirror.set_down(true);
    assert_eq!(history.install(1, &["Range: bytes=70000-"]), Some(1));
}

#[test]
fn running_download_of_an_old_build_is_revalidated_and_still_serves_its_client() {
    for (refreshes, headers) in [(false, &["Cache-Control: no-cache"][..]), (true, &[])] {
        let history = History::start(1);
        let mut first_client = history.begin_slow_download();
        history.publish(2, 2);
        if refreshes {
            assert!(history.serves_current(RELEASE_PATH));
        }
        assert_eq!(history.install(0, headers), Some(2), "{headers:?}");
        history.mirror.release_stalled_responses();
        assert!(first_client.read(build(1).len()) == build(1));
        assert_eq!(history.install(0, &[]), Some(2), "the old download does not replace the new build");
    }
}

#[test]
fn build_that_was_confirmed_during_a_sync_is_replaced_afterwards() {
    let history = History::start(1);
    history.refresh();
    assert_eq!(history.install(0, &[]), Some(1));
    history.publish_metadata(2, 2);
    assert_eq!(history.install(0, &[]), Some(1), "a client with the old metadata gets the mirror's build");
    history.publish(2, 2);
    assert_eq!(history.install(0, &[]), Some(2));
}

#[test]
fn rebuilt_package_of_a_mirror_without_validators_is_downloaded_once() {
    let history = History::start(1);
    history.refresh();
    history.publish(2, 2);
    history.refresh();
    history.mirror.put(&history.path, history.mirror.page(&history.path).without_validators());
    (0..3).for_each(|_| assert_eq!(history.install(0, &[]), Some(2)));
    assert_eq!(history.mirror.body_bytes_sent(&history.path), build(2).len());
}

#[test]
fn half_synced_mirror_decides_between_two_listed_builds() {
    let history = History::start(1);
    history.refresh();
    history.publish_metadata(2, 2);
    history.refresh();
    assert_eq!(history.install(0, &[]), Some(1));
}

#[test]
fn upstream_decides_about_a_package_that_only_earlier_metadata_lists() {
    let history = History::start(1);
    history.refresh();
    assert_eq!(history.install(0, &[]), Some(1));
    history.publish(2, 2);
    publish_deb_repository(&history.mirror, 3, &[("other", b"another package")]);
    assert_eq!(history.install(0, &[]), Some(2));
}

#[test]
fn restored_build_with_an_earlier_date_is_served_after_new_metadata() {
    let history = History::start(1);
    let first = history.mirror.page(&history.path);
    history.publish(2, 2);
    assert_eq!(history.install(0, &[]), Some(2));
    history.publish(3, 1);
    history.mirror.put(&history.path, first);
    history.mirror.remove(PACKAGES_PATH);
    assert!(history.serves_current(RELEASE_PATH));
    assert_eq!(history.install(0, &[]), Some(1));
}

#[test]
fn rebuild_with_the_same_validators_is_found_through_its_index() {
    let history = History::start(1);
    history.refresh();
    assert_eq!(history.install(0, &[]), Some(1));
    history.publish_metadata(2, 2);
    history.replace_body(&history.path, build(2));
    assert_eq!(history.install(0, &[]), Some(2));
}

#[test]
fn package_that_only_newer_metadata_lists_is_verified_against_that_metadata() {
    let history = History::start(1);
    publish_deb_repository(&history.mirror, 1, &[("other", b"another package")]);
    history.refresh();
    history.publish(2, 1);
    assert_eq!(history.install(0, &[]), Some(1));
    history.publish_metadata(3, 2);
    history.replace_body(&history.path, build(2));
    assert_eq!(history.install(0, &[]), Some(2));
}

#[test]
fn old_build_is_not_served_while_a_new_database_is_arriving() {
    let mirror = Origin::start();
    let node = Node::start(&[mirror.address()], "");
    let database = "/core/core.db";
    let package = "/core/a-1-1-any.pkg.tar.zst";
    publish_arch_repository(&mirror, 1, &build(1));
    assert_eq!(node.get(&mirror.url(database)).status, 200);
    assert!(node.get(&mirror.url(package)).body == build(1));
    publish_arch_repository(&mirror, 2, &build(2));
    mirror.put(database, mirror.page(database).with_misbehaviour(Misbehaviour::StallAt(100)));
    assert!(node.get(&mirror.url(package)).body == build(2));
}

#[test]
fn client_does_not_resume_a_download_that_was_aborted_for_wrong_bytes() {
    let history = History::start(1);
    history.refresh();
    let intact = history.replace_body(&history.path, build(3));
    assert!(!history.get(0, &history.path, &[]).complete);
    history.mirror.put(&history.path, intact);
    let if_range = format!("If-Range: {} GMT", http_date(1));
    assert_eq!(history.install(0, &["Range: bytes=70000-", &if_range]), Some(1));
}

#[test]
fn damaged_package_without_an_index_is_replaced_after_a_refresh() {
    let history = History::start(1);
    let intact = history.replace_body(&history.path, build(3));
    assert_eq!(history.install(0, &[]), Some(3));
    history.mirror.put(&history.path, intact);
    assert_eq!(history.get(0, RELEASE_PATH, &[&format!("If-Modified-Since: {} GMT", http_date(1))]).status, 304);
    assert_eq!(history.install(0, &[]), Some(1));
    let replacement = history.mirror.requests(&history.path).pop().unwrap();
    assert_eq!(replacement.headers["cache-control"], "no-cache", "a parent cache may have the damaged file too");
}

#[test]
fn index_that_has_been_damaged_is_requested_past_a_parent_cache() {
    let history = History::start(1);
    let size = history.mirror.page(PACKAGES_PATH).body.len();
    let intact = history.replace_body(PACKAGES_PATH, vec![b'x'; size]);
    assert!(history.serves_current(RELEASE_PATH));
    assert!(!history.get(0, PACKAGES_PATH, &[]).complete);
    history.mirror.put(PACKAGES_PATH, intact.clone());
    history.site[0].wait_for(|| history.site[0].status()["flights"].as_array().unwrap().is_empty());
    assert_eq!(history.get(0, PACKAGES_PATH, &[]).body, *intact.body);
    assert_eq!(history.mirror.requests(PACKAGES_PATH).pop().unwrap().headers["cache-control"], "no-cache");
}

#[test]
fn client_that_resumes_its_complete_release_file_gets_the_index_of_that_file() {
    let history = History::start(1);
    history.refresh();
    history.publish(2, 2);
    let range = format!("Range: bytes={}-", history.mirror.page(RELEASE_PATH).body.len());
    let response = history.get(0, RELEASE_PATH, &[&range, &format!("If-Range: {} GMT", http_date(2))]);
    assert_eq!(response.body, *history.mirror.page(RELEASE_PATH).body, "the client's own file may be damaged");
    assert!(history.serves_current(PACKAGES_PATH));
}

#[test]
fn damaged_metadata_is_replaced_however_often_clients_have_tried_before_the_repair() {
    let history = History::start(1);
    let damaged = String::from_utf8_lossy(&history.mirror.page(RELEASE_PATH).body).replace("stable", "stXble");
    let intact = history.replace_body(RELEASE_PATH, damaged.into_bytes());
    (0..4).for_each(|_| assert!(history.serves_current(RELEASE_PATH)));
    history.mirror.put(RELEASE_PATH, intact);
    assert!(history.serves_current(RELEASE_PATH));
}

#[test]
fn withdrawn_release_file_and_its_signature_are_replaced_at_the_second_refresh() {
    let history = History::start(1);
    let release = RELEASE_PATH.replace("InRelease", "Release");
    let signature = RELEASE_PATH.replace("InRelease", "Release.gpg");
    let publish = |day: u8| {
        history.publish(day, day);
        let page = history.mirror.page(RELEASE_PATH);
        history.mirror.put(&signature, Page::new(vec![day; 100]).with_last_modified(page.modified.as_ref().unwrap()));
        history.mirror.put(&release, page);
    };
    publish(2);
    assert!(history.serves_current(&release));
    history.site[0].wait_for(|| history.site[0].status()["repos"][0]["roots"][0].is_object());
    publish(1);
    assert!(!history.serves_current(&release), "one older response may come from a lagging server");
    assert_eq!(history.get(0, &signature, &[]).status, 502);
    assert!(history.serves_current(&release) && history.serves_current(&signature));
    assert_eq!(history.install(0, &[]), Some(1));
}

#[test]
fn newer_metadata_whose_index_is_out_of_reach_gives_way_to_the_previous_version() {
    let lagging = Origin::start();
    let current = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", current.url("/d"), lagging.url("/d"));
    let node = Node::start(&[lagging.address(), current.address()], &config);
    let packages = [("a", &b"a package"[..]), ("b", b"another package")];
    [&lagging, &current].into_iter().for_each(|origin| publish_deb_repository(origin, 1, &packages));
    let history = History { mirror: lagging, site: vec![node], path: String::new() };
    history.refresh();
    publish_deb_repository(&current, 2, &packages[1..]);
    assert_eq!(history.site[0].get(&current.url(RELEASE_PATH)).body, *current.page(RELEASE_PATH).body);
    current.set_down(true);
    assert!(history.serves_current(RELEASE_PATH) && history.serves_current(PACKAGES_PATH));
}
