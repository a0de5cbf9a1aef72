//! Tests the two ways in which a hook saves round trips: early requests for metadata, and a stated digest.

use imirror_tests::http::{Connection, Response};
use imirror_tests::metadata::{
    RELEASE_PATH, fetch_metadata, metalink_page, pool_path, publish_arch_repository, publish_deb_repository, repomd_xml,
};
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::{start_site_for_origins, wait_until_all_know_object_count};
use imirror_tests::{pseudo_random_bytes, sha256_hex};

const DATABASE_PATH: &str = "/core/core.db";
const MISSING_PATH: &str = "/suse/media.1/media";

/// A mirror, and a node that has cached the first version of its database.
struct Fixture {
    mirror: Origin,
    node: Node,
}

impl Fixture {
    fn new() -> Self {
        let mirror = Origin::start();
        let node = Node::start(&[mirror.address()], "");
        let lab = Self { mirror, node };
        lab.publish(1);
        assert_eq!(lab.get("live", DATABASE_PATH).status, 200);
        lab.node.wait_for_objects(1);
        lab
    }

    fn publish(&self, day: u8) -> Vec<u8> {
        publish_arch_repository(&self.mirror, day, &[day]);
        self.mirror.page(DATABASE_PATH).body.to_vec()
    }

    fn get(&self, prefix: &str, path: &str) -> Response {
        self.node.get(&format!("/-/{prefix}/{}{path}", self.mirror.address()))
    }
}

#[test]
fn early_request_replaces_one_request_and_a_retry_reaches_upstream() {
    let lab = Fixture::new();
    for (path, early_status, status, requests_after_repetition) in
        [(DATABASE_PATH, 200, 200, 2), ("/gone/gone.db", 424, 302, 2), (MISSING_PATH, 424, 404, 1)]
    {
        let before = lab.mirror.requests(path).len();
        let requests = || lab.mirror.requests(path).len() - before;
        assert_eq!((lab.get("early/command-1", path).status, requests()), (early_status, 1), "{path}");
        assert_eq!((lab.get("live/command-1", path).status, requests()), (status, 1), "{path}");
        assert_eq!((lab.get("early/command-1", path).status, requests()), (409, 1), "{path}");
        assert_eq!((lab.get("live/command-1", path).status, requests()), (status, requests_after_repetition), "{path}");
    }
    assert_eq!(lab.get("early/command-1", "/core/a-1-1-any.pkg.tar.zst").status, 400);
}

#[test]
fn early_request_also_replaces_one_head_request() {
    let lab = Fixture::new();
    assert_eq!(lab.get("early/command-1", DATABASE_PATH).status, 200);
    let url = format!("/-/live/command-1/{}{DATABASE_PATH}", lab.mirror.address());
    for requests in [2, 3] {
        assert_eq!(lab.node.request("HEAD", &url, &lab.node.address(), &[]).status, 200);
        assert_eq!(lab.mirror.requests(DATABASE_PATH).len(), requests);
    }
}

#[test]
fn confirmation_from_before_a_command_never_counts_for_it() {
    for later_command in [&["live"][..], &["live/command-2"], &["early/command-2", "live/command-2"], &["live/run-1"]] {
        let lab = Fixture::new();
        assert_eq!(lab.get("early/command-1", DATABASE_PATH).status, 200);
        let update = lab.publish(2);
        let mut responses: Vec<_> = later_command.iter().map(|prefix| lab.get(prefix, DATABASE_PATH)).collect();
        assert_eq!(responses.pop().unwrap().body, update, "{later_command:?}");
    }
}

#[test]
fn hook_neither_waits_for_nor_relies_on_an_earlier_request() {
    for fault in [Misbehaviour::NoResponse, Misbehaviour::StallAt(10)] {
        for (nodes, is_cached) in [(1, false), (1, true), (2, false), (2, true)] {
            let mirror = Origin::start();
            let site = start_site_for_origins(nodes, &[mirror.address()]);
            let url = format!("/-/live/{}{DATABASE_PATH}", mirror.address());
            if is_cached {
                publish_arch_repository(&mirror, 1, &[1]);
                site.iter().for_each(|node| assert_eq!(node.get(&url).status, 200));
            }
            publish_arch_repository(&mirror, 2, &[2]);
            mirror.put(DATABASE_PATH, mirror.page(DATABASE_PATH).with_misbehaviour(fault.clone()));
            let _earlier = begin_request(&site[0], &mirror, &url);

            publish_arch_repository(&mirror, 3, &[3]);
            let response = site[nodes - 1].get(&url);
            assert!(
                response.body == *mirror.page(DATABASE_PATH).body,
                "{fault:?}, {nodes}, {is_cached}: {}",
                response.status
            );
        }
    }
}

#[test]
fn overlapping_hooks_share_the_download_of_one_version() {
    const DATABASE_BYTES: usize = 24 << 20;
    let lab = Fixture::new();
    for path in [DATABASE_PATH, "/extra/extra.db"] {
        let page =
            Page::new(pseudo_random_bytes(1, DATABASE_BYTES)).with_last_modified("Wed, 01 Jan 2025 00:00:00 GMT");
        lab.mirror.stall_responses_again();
        lab.mirror.put(path, page.with_misbehaviour(Misbehaviour::StallAt(1000)));
        let url = format!("/-/live/no-timeout/{}{path}", lab.mirror.address());
        let clients = [(); 3].map(|()| begin_request(&lab.node, &lab.mirror, &url));
        lab.mirror.release_stalled_responses();
        for mut client in clients {
            assert!(client.read_response(false).unwrap().body == *lab.mirror.page(path).body, "{path}");
        }
        assert!(lab.mirror.body_bytes_sent(path) < 2 * DATABASE_BYTES, "{path}: {}", lab.node.log());
    }
}

/// Requests `url` from `node`, and waits until that has caused a request to `mirror`.
fn begin_request(node: &Node, mirror: &Origin, url: &str) -> Connection {
    let count = || mirror.all_requests().iter().filter(|request| url.ends_with(&request.path)).count();
    let before = count();
    let mut client = Connection::open(&node.address());
    client.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", node.address()));
    node.wait_for(|| count() > before);
    client
}

#[test]
fn early_download_of_an_update_reaches_the_run_that_its_user_agent_names() {
    let lab = Fixture::new();
    let update = lab.publish(2);
    assert_eq!(lab.get("early/command-1f", DATABASE_PATH).status, 200);
    let url = format!("/-/live/{}{DATABASE_PATH}", lab.mirror.address());
    assert_eq!(lab.node.get_with_headers(&url, &["User-Agent: libdnf imirror-run/1f"]).body, update);
    assert_eq!(lab.mirror.requests(DATABASE_PATH).len(), 2);
}

#[test]
fn signature_is_requested_as_soon_as_a_run_has_its_database() {
    const SIGNATURE_PATH: &str = "/core/core.db.sig";
    // The node reuses a 404 for a signature during one command, but asks the mirror again after a 403.
    for (status, requests_after_repetition) in [(404, 1), (403, 2)] {
        let lab = Fixture::new();
        lab.mirror.put(SIGNATURE_PATH, Page::new(Vec::new()).with_status(status));
        let requests = || lab.mirror.requests(SIGNATURE_PATH).len();
        assert_eq!(lab.get("live/command-1", DATABASE_PATH).status, 200);
        lab.node.wait_for(|| requests() == 1);
        assert_eq!((lab.get("live/command-1", SIGNATURE_PATH).status, requests()), (status, 1));
        assert_eq!((lab.get("live/command-1", SIGNATURE_PATH).status, requests()), (status, requests_after_repetition));
    }
}

#[test]
fn signature_is_not_requested_for_a_missing_database() {
    let lab = Fixture::new();
    assert_eq!(lab.get("live/command-1", "/gone/gone.db").status, 302);
    // The node would refuse this request with 409 if it had sent its own.
    assert_eq!(lab.get("early/command-1", "/gone/gone.db.sig").status, 424);
}

#[test]
fn early_304_never_reaches_a_client_without_that_version() {
    let lab = Fixture::new();
    let url = format!("/-/early/command-1/{}{DATABASE_PATH}", lab.mirror.address());
    assert_eq!(lab.node.get_with_headers(&url, &["If-Modified-Since: Sat, 01 Nov 2025 10:11:12 GMT"]).status, 200);
    assert_eq!(lab.get("live/command-1", DATABASE_PATH).body, *lab.mirror.page(DATABASE_PATH).body);
}

#[test]
fn refusal_of_an_early_request_is_never_the_result() {
    for status in [429, 503] {
        let lab = Fixture::new();
        lab.mirror.put(DATABASE_PATH, Page::new(Vec::new()).with_status(status).with_header("Retry-After: 60"));
        assert_eq!(lab.get("early/command-1", DATABASE_PATH).status, 503);
        let update = lab.publish(2);
        assert_eq!(lab.get("live/command-1", DATABASE_PATH).body, update, "{status}");
    }
}

#[test]
fn client_waits_only_once_for_a_silent_mirror() {
    let lab = Fixture::new();
    lab.mirror.put(DATABASE_PATH, lab.mirror.page(DATABASE_PATH).with_misbehaviour(Misbehaviour::NoResponse));
    assert_eq!(lab.get("early/command-1", DATABASE_PATH).status, 424);

    // A repeated request would get this update.
    lab.publish(2);
    assert_eq!(lab.get("live/command-1", DATABASE_PATH).status, 302);
}

#[test]
fn small_uncacheable_response_is_set_aside() {
    let lab = Fixture::new();
    let path = "/private/private.db";
    lab.mirror.put(path, lab.mirror.page(DATABASE_PATH).with_header("Cache-Control: no-store, private"));
    assert_eq!(lab.get("early/command-1", path).status, 200);
    assert_eq!(lab.get("live/command-1", path).body, *lab.mirror.page(path).body);
    assert_eq!(lab.mirror.requests(path).len(), 1);
}

#[test]
fn early_request_that_cannot_be_registered_does_not_reach_upstream() {
    let lab = Fixture::new();
    let statuses: Vec<_> =
        (0..130).map(|run| lab.get(&format!("early/command-{run:x}"), MISSING_PATH).status).collect();
    assert_eq!(statuses.last(), Some(&409));
    assert_eq!(lab.mirror.requests(MISSING_PATH).len(), statuses.iter().filter(|status| **status != 409).count());
}

fn get_expecting(node: &Node, mirror: &Origin, name: &str, content: &[u8]) -> Vec<u8> {
    node.get(&format!("/-/expect/sha256:{}/{}{}", sha256_hex(content), mirror.address(), pool_path(name))).body
}

#[test]
fn stated_digest_needs_no_request_whether_or_not_the_node_has_the_index() {
    for has_index in [false, true] {
        let mirror = Origin::start();
        let node = Node::start(&[mirror.address()], "");
        publish_deb_repository(&mirror, 1, &[("a", b"build")]);
        if has_index {
            fetch_metadata(&node, &mirror);
        }
        assert_eq!(get_expecting(&node, &mirror, "a", b"build"), b"build");
        node.wait_for_objects(if has_index { 3 } else { 1 });

        let requests = || [RELEASE_PATH, &pool_path("a")].map(|path| mirror.requests(path).len());
        let before = requests();
        assert_eq!(get_expecting(&node, &mirror, "a", b"build"), b"build");
        assert_eq!(requests(), before, "{has_index}");
    }
}

#[test]
fn stated_digest_that_the_metadata_lists_selects_a_peers_copy() {
    let mirror = Origin::start();
    let site = start_site_for_origins(2, &[mirror.address()]);
    publish_deb_repository(&mirror, 1, &[("a", b"build")]);
    fetch_metadata(&site[0], &mirror);
    assert_eq!(get_expecting(&site[0], &mirror, "a", b"build"), b"build");
    wait_until_all_know_object_count(&site, 0, 3);
    fetch_metadata(&site[1], &mirror);
    site[1].wait_for(|| site[1].status()["repos"][0]["roots"][0]["lists"] == 1);

    let before = mirror.requests(RELEASE_PATH).len();
    assert_eq!(get_expecting(&site[1], &mirror, "a", b"build"), b"build");
    assert_eq!([RELEASE_PATH, &pool_path("a")].map(|path| mirror.requests(path).len()), [before, 1]);
}

#[test]
fn wrong_stated_digest_changes_nothing_for_other_clients() {
    for has_index in [false, true] {
        let [mirror, hostile] = [(); 2].map(|()| Origin::start());
        let node = Node::start(&["127.0.0.1"], "");
        publish_deb_repository(&mirror, 1, &[("a", b"build")]);
        if has_index {
            fetch_metadata(&node, &mirror);
        }
        hostile.put(&pool_path("a"), Page::new(b"other".into()));
        assert_eq!(get_expecting(&node, &hostile, "a", b"build"), b"other");
        let metadata_objects = if has_index { 2 } else { 0 };
        node.wait_for_objects(metadata_objects + 1);

        // The first claim meets an empty cache, and the others meet the mirror's file.
        for claim in [b"false", b"other", b"false"] {
            let selected = get_expecting(&node, &mirror, "a", claim);
            assert!(selected == b"build" || selected == claim, "{has_index}");
            assert_eq!(node.get(&mirror.url(&pool_path("a"))).body, b"build", "{has_index}");
            assert_eq!(get_expecting(&node, &mirror, "a", b"build"), b"build", "{has_index}");
            node.wait_for_objects(metadata_objects + 2);
        }
        // Without an index, any repeated request makes the node suspect damage.
        assert!(!has_index || mirror.download_count(&pool_path("a")) == 1);
    }
}

const REPOMD_PATH: &str = "/repodata/repomd.xml";

/// A mirror with a metalink, and a node whose copies of that metalink and of `first` are five minutes old.
struct MetalinkFixture {
    mirror: Origin,
    node: Node,
    first: Vec<u8>,
}

impl MetalinkFixture {
    fn new() -> Self {
        let mirror = Origin::start();
        let node = Node::start(&[mirror.address()], "");
        let mut lab = Self { mirror, node, first: Vec::new() };
        lab.first = lab.publish(1);
        assert_eq!(lab.get_repomd(None).body, lab.first);

        lab.node.stop();
        let mut backdate = std::process::Command::new("find");
        backdate.arg(lab.node.dir()).args(["-path", "*/metalinks/*", "-type", "f"]);
        assert!(backdate.args(["-exec", "touch", "-d", "5 minutes ago", "{}", "+"]).status().unwrap().success());
        lab.node.run();
        lab
    }

    fn publish(&self, revision: u8) -> Vec<u8> {
        let repomd = repomd_xml(Some(revision), "repodata/primary.xml", b"index").into_bytes();
        self.mirror.put("/repodata/primary.xml", Page::new(b"index".into()));
        self.mirror.put(REPOMD_PATH, Page::new(repomd.clone()));
        self.mirror.put("/metalink", metalink_page(&[&repomd], &[self.mirror.url("")]));
        repomd
    }

    fn get_repomd(&self, stated: Option<&[u8]>) -> Response {
        let stated = stated.map(|content| format!("&imirror-repomd={}", sha256_hex(content))).unwrap_or_default();
        self.node.get(&format!("/-/list/http/{}/metalink/-{REPOMD_PATH}?countme=0{stated}", self.mirror.address()))
    }
}

#[test]
fn digest_from_the_clients_metalink_selects_repomd_for_that_client_alone() {
    let lab = MetalinkFixture::new();
    let second = lab.publish(2);
    let before = lab.mirror.requests("/metalink").len();
    assert_eq!(lab.get_repomd(Some(&lab.first)).body, lab.first);
    assert_eq!(lab.mirror.requests("/metalink").len(), before);
    assert_eq!(lab.get_repomd(None).body, second);
}

#[test]
fn clients_first_mirror_decides_between_the_newest_version_and_an_alternate() {
    let [lists, lagging, current, unlisted] = [(); 4].map(|()| Origin::start());
    let [old, new] = [1, 2].map(|revision| repomd_xml(Some(revision), "repodata/primary.xml", b"index").into_bytes());
    for (mirror, repomd) in [(&lagging, &old), (&current, &new), (&unlisted, &new)] {
        mirror.put("/repodata/primary.xml", Page::new(b"index".into()));
        mirror.put(REPOMD_PATH, Page::new(repomd.clone()));
    }
    lists.put("/metalink", metalink_page(&[&new, &old], &[lagging.url(""), current.url("")]));
    let mut node = Node::new(reserve_loopback_port(), &["127.0.0.1"], "").with_env_var("IMIRROR_LOG", "debug");
    node.run();
    let request = |version: &str, first: &Origin| {
        let query = format!("countme=0{version}&imirror-mirror={}", first.address());
        node.get(&format!("/-/list/http/{}/metalink/-{REPOMD_PATH}?{query}", lists.address()))
    };
    let digest = format!("&imirror-repomd={}", sha256_hex(&new));
    let get_repomd = |first: &Origin| request(&digest, first).body;

    // Only the client's own mirror can confirm an alternate. Services and microdnf state no digest.
    current.put(REPOMD_PATH, Page::new(new.clone()).with_misbehaviour(Misbehaviour::FailsForNodes));
    for version in [&digest, "&imirror-repomd=current", ""] {
        assert_eq!([&unlisted, &current].map(|first| request(version, first).status), [502; 2], "{version}");
        assert_eq!(request(version, &lagging).body, old, "{version}");
    }
    current.put(REPOMD_PATH, Page::new(new.clone()));
    assert_eq!(request("&imirror-spare", &lagging).status, 404);

    // A client does not join another client's request to the lagging mirror.
    lagging.put(REPOMD_PATH, Page::new(old).with_misbehaviour(Misbehaviour::NoResponse));
    let request_count = lagging.requests(REPOMD_PATH).len();
    std::thread::scope(|scope| {
        scope.spawn(|| get_repomd(&lagging));
        node.wait_for(|| lagging.requests(REPOMD_PATH).len() > request_count);
        assert_eq!(get_repomd(&current), new);
        assert!(!node.log().contains("joined a pending fetch"));
        lagging.release_stalled_responses();
    });
    assert_eq!([&lagging, &unlisted].map(get_repomd), [new.clone(), new]);
    assert!(unlisted.all_requests().is_empty() && lists.all_requests().iter().all(|it| it.path == "/metalink"));
}

#[test]
fn client_is_left_to_its_mirrors_if_the_nodes_metalink_lacks_its_stated_version() {
    for misbehaviour in [Misbehaviour::None, Misbehaviour::FailsForNodes] {
        let lab = MetalinkFixture::new();
        let earlier_metalink = lab.mirror.page("/metalink");
        let second = lab.publish(2);
        lab.mirror.put("/metalink", earlier_metalink.with_misbehaviour(misbehaviour));
        assert_eq!(lab.get_repomd(Some(&second)).status, 502);
        assert_eq!(lab.get_repomd(None).body, lab.first);
    }
}

#[test]
fn stated_version_is_served_soon_after_the_node_has_downloaded_an_earlier_metalink() {
    let lab = MetalinkFixture::new();
    assert_eq!(lab.get_repomd(None).body, lab.first);
    let second = lab.publish(2);
    lab.node.wait_for(|| {
        let response = lab.get_repomd(Some(&second));
        assert!(response.status == 502 || response.body == second);
        response.status == 200
    });
    assert_eq!(lab.mirror.requests(REPOMD_PATH).len(), 2);
}
