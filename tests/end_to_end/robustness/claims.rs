//! Tests that one client's server cannot harm clients of other servers, and that content with a wrong digest never
//! arrives whole.

use std::thread;

use imirror_tests::http::Connection;
use imirror_tests::metadata::{fetch_metadata, pool_path, publish_deb_repository};
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::site::start_site_for_origins;
use imirror_tests::{gzip, pseudo_random_bytes, sha256_hex};

const ONLY_IF_CACHED: &str = "Cache-Control: only-if-cached";

/// Returns a path that claims the digest of `body`.
fn claiming_path(directory: &str, body: &[u8]) -> String {
    format!("/{directory}/dists/stable/main/by-hash/SHA256/{}", sha256_hex(body))
}

#[test]
fn headers_from_another_clients_server_are_not_served() {
    for nodes in [1, 2] {
        let mirror = Origin::start();
        let other = Origin::start();
        let body = pseudo_random_bytes(1, 5000);
        let site = start_site_for_origins(nodes, &[mirror.address(), other.address()]);
        let path = claiming_path("d", &body);
        let node = &site[nodes - 1];
        publish_deb_repository(&mirror, 1, &[("tool", &body)]);
        other.put(&path, Page::new(body.clone()).with_last_modified("yesterday").with_header("X-Other: yes"));
        assert_eq!(site[0].get(&other.url(&path)).header("x-other"), Some("yes"));
        fetch_metadata(node, &mirror);
        let package = mirror.url(&pool_path("tool"));
        node.wait_for(|| {
            let response = node.get_with_headers(&package, &[ONLY_IF_CACHED]);
            assert_eq!((response.header("x-other"), response.header("last-modified")), (None, None));
            response.body == body
        });
        let response = node.get(&package);
        assert!(response.body == body && response.header("x-other").is_none());
        assert!(mirror.requests(&pool_path("tool")).is_empty());
    }
}

#[test]
fn wrong_bytes_from_another_clients_server_do_not_reach_a_concurrent_request() {
    for nodes in [1, 2] {
        let mirror = Origin::start();
        let other = Origin::start();
        let body = pseudo_random_bytes(1, 500_000);
        let site = start_site_for_origins(nodes, &[mirror.address(), other.address()]);
        let path = claiming_path("d", &body);
        let node = &site[nodes - 1];
        publish_deb_repository(&mirror, 1, &[("tool", &body)]);
        fetch_metadata(node, &mirror);
        other.put(&path, Page::new(pseudo_random_bytes(2, 500_000)).with_misbehaviour(Misbehaviour::StallAt(300_000)));
        thread::scope(|scope| {
            scope.spawn(|| site[0].get(&other.url(&path)));
            site[0].wait_for(|| site[0].status()["flights"][0]["bytes"] == 300_000);
            let response = node.get(&mirror.url(&pool_path("tool")));
            other.release_stalled_responses();
            assert!(
                response.complete && response.body == body,
                "{} with {} bytes",
                response.status,
                response.body.len()
            );
        });
    }
}

#[test]
fn invented_digest_does_not_count_against_a_mirror() {
    let preferred = Origin::start();
    let reserve = Origin::start();
    let config = format!("[repos.lab]\nupstreams = [\"{}\", \"{}\"]\n", preferred.url("/d"), reserve.url("/d"));
    let node = Node::start(&[preferred.address(), reserve.address()], &config);
    let invented = claiming_path("other", b"invented");
    let package = "/d/pool/tool_1_all.deb";
    preferred.put(&invented, Page::new(b"actual".to_vec()));
    [&preferred, &reserve].iter().for_each(|mirror| mirror.put(package, Page::new(b"package".to_vec())));
    assert!(!node.get(&preferred.url(&invented)).complete);
    assert_eq!(node.get(&preferred.url(package)).body, b"package");
    assert!(reserve.requests(package).is_empty());
}

#[test]
fn index_page_cannot_choose_the_content_of_a_file_on_another_server() {
    let mirror = Origin::start();
    let other = Origin::start();
    let node = Node::start(&[mirror.address(), other.address()], "");
    let wheel = "/files/tool-1.0-py3-none-any.whl";
    let planted = claiming_path("d", b"planted");
    mirror.put(wheel, Page::new(b"genuine".to_vec()));
    other.put(&planted, Page::new(b"planted".to_vec()));
    let link = format!("<a href=\"{}#sha256={}\">tool</a>", mirror.url(wheel), sha256_hex(b"planted"));
    other.put("/simple/tool/", Page::new(link.into_bytes()).with_header("Content-Type: text/html"));
    assert_eq!(node.get(&other.url(&planted)).body, b"planted");
    let page =
        node.request("GET", &format!("/{}/simple/tool/", other.address()), &node.address(), &["User-Agent: pip/25"]);
    assert_eq!(page.status, 200);
    assert_eq!(node.get(&mirror.url(wheel)).body, b"genuine");
}

#[test]
fn index_page_keeps_a_damaged_file_on_another_server_out_of_the_cache_but_removes_no_cached_file() {
    let files = Origin::start();
    let index = Origin::start();
    let node = Node::start(&[files.address(), index.address()], "");
    let earlier = "/files/earlier-1.0-py3-none-any.whl";
    let wheel = "/files/tool-1.0-py3-none-any.whl";
    files.put(earlier, Page::new(b"earlier".to_vec()));
    assert_eq!(node.get(&files.url(earlier)).body, b"earlier");
    let link = |path| format!("<a href=\"{}#sha256={}\">tool</a>", files.url(path), sha256_hex(b"genuine"));
    let page = Page::new([link(earlier), link(wheel)].concat().into_bytes());
    index.put("/simple/tool/", page.with_header("Content-Type: text/html"));
    let page_path = format!("/{}/simple/tool/", index.address());
    assert_eq!(node.request("GET", &page_path, &node.address(), &["User-Agent: pip/25"]).status, 200);

    // A damaged copy that stayed in the cache would be fresh for an hour.
    let version =
        |content: &[u8]| Page::new(content.to_vec()).without_validators().with_header("Cache-Control: max-age=3600");
    files.put(wheel, version(b"damaged"));
    assert_eq!(node.get(&files.url(wheel)).body, b"damaged");
    files.put(wheel, version(b"genuine"));
    node.wait_for(|| node.get(&files.url(wheel)).body == b"genuine");
    assert_eq!(node.get(&files.url(earlier)).body, b"earlier");
    for (path, content) in [(earlier, b"earlier"), (wheel, b"genuine")] {
        node.wait_for(|| node.get_with_headers(&files.url(path), &[ONLY_IF_CACHED]).body == content);
    }
}

#[test]
fn post_to_another_server_does_not_purge_content_with_the_same_digest() {
    let mirror = Origin::start();
    let other = Origin::start();
    let node = Node::start(&[mirror.address(), other.address()], "");
    let path = claiming_path("d", b"index");
    [&mirror, &other].iter().for_each(|origin| origin.put(&path, Page::new(b"index".to_vec())));
    assert_eq!(node.get(&mirror.url(&path)).body, b"index");
    assert_eq!(node.request("POST", &other.url(&path), other.address(), &["Content-Length: 0"]).status, 201);
    assert_eq!(node.get_with_headers(&mirror.url(&path), &[ONLY_IF_CACHED]).body, b"index");
}

#[test]
fn invented_urls_for_one_digest_add_only_a_few_entries() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    origin.put(&claiming_path("d", b"index"), Page::new(b"index".to_vec()));
    assert_eq!(node.get(&origin.url(&claiming_path("d", b"index"))).body, b"index");
    for number in 0..40 {
        assert_eq!(node.get(&origin.url(&claiming_path(&number.to_string(), b"index"))).body, b"index");
    }
    let directory = node.cached_object_paths()[0].parent().unwrap().read_dir().unwrap();
    let entries = directory.filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|it| it == "entry"));
    assert!(entries.count() <= 17);
}

#[test]
fn long_urls_of_tiny_files_count_towards_the_cache_size() {
    let origin = Origin::start();
    let mut node = Node::new(imirror_tests::node::reserve_loopback_port(), &[origin.address()], "")
        .with_env_var("IMIRROR_CACHE_SIZE", "1MiB");
    node.run();
    for number in 0..150 {
        let path = format!("/{}/pool/p{number}_1_all.deb", "x".repeat(5000));
        origin.put(&path, Page::new(number.to_string().into_bytes()));
        assert_eq!(node.get(&origin.url(&path)).status, 200);
    }
    // Each entry needs more than 13,000 bytes.
    node.wait_for(|| node.cached_object_paths().len() <= 80);
}

#[test]
fn content_with_a_wrong_digest_never_arrives_whole_and_the_right_content_does() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    let uncacheable = |body: &[u8]| Page::new(body.to_vec()).with_header("Cache-Control: no-store");
    let right = pseudo_random_bytes(1, 20_000);
    let wrong = pseudo_random_bytes(2, 20_000);
    let cases = |body: &[u8]| {
        [
            ("status-203", Page::new(body.to_vec()).with_status(203), None),
            ("identity", uncacheable(body).with_header("Content-Encoding: identity"), None),
            ("gzip", Page::new(gzip(body)).with_header("Content-Encoding: gzip"), None),
            ("html", uncacheable(body).with_header("Content-Type: text/html"), None),
            ("chunked", uncacheable(body).with_misbehaviour(Misbehaviour::Chunked), None),
            ("no-length", uncacheable(body).with_misbehaviour(Misbehaviour::NoLength), None),
            ("whole-range", uncacheable(body), Some("Range: bytes=0-")),
        ]
    };
    let empty = [
        ("empty", Page::new(Vec::new()), None),
        ("empty-uncacheable", uncacheable(b""), None),
        ("status-204", Page::new(Vec::new()).with_status(204), None),
    ];
    let get = |name: &str, page: Page, header: Option<&str>| {
        let path = claiming_path(name, &right);
        let sent = page.body.to_vec();
        origin.put(&path, page);
        (node.get_with_headers(&origin.url(&path), header.as_slice()), sent)
    };
    for (name, page, header) in cases(&wrong).into_iter().chain(empty) {
        let (response, sent) = get(name, page, header);
        assert!(response.status >= 500 || !response.complete && response.body.len() < sent.len(), "{name}");
    }
    for (name, page, header) in cases(&right) {
        let (response, sent) = get(name, page, header);
        assert!(response.complete && response.body == sent, "{name}");
    }
}

#[test]
fn mirror_that_has_sent_wrong_bytes_is_not_used_for_clients_of_other_mirrors() {
    let mirror = Origin::start();
    let other = Origin::start();
    let path = pool_path("tool");
    let node = Node::start(&[mirror.address(), other.address()], "");
    let body = pseudo_random_bytes(1, 500_000);
    for origin in [&mirror, &other] {
        publish_deb_repository(origin, 1, &[("tool", &body)]);
        fetch_metadata(&node, origin);
    }
    other.put(&path, Page::new(pseudo_random_bytes(2, 500_000)));
    mirror.put(&path, Page::new(Vec::new()).with_misbehaviour(Misbehaviour::Status(503)));
    assert!(node.get(&mirror.url(&path)).body != *other.page(&path).body);
    let requests = other.requests(&path).len();
    assert_eq!(node.get(&mirror.url(&path)).status, 503);
    assert!(requests > 0 && other.requests(&path).len() == requests);
}

#[test]
fn failure_of_a_shared_fetch_does_not_reach_the_client_of_a_mirror_that_was_not_tried() {
    let mirror = Origin::start();
    let other = Origin::start();
    let path = pool_path("tool");
    let node = Node::start(&[mirror.address(), other.address()], "");
    let body = pseudo_random_bytes(1, 5000);
    publish_deb_repository(&mirror, 1, &[("tool", &body)]);
    publish_deb_repository(&other, 1, &[("tool", &body)]);
    other.put(&path, Page::new(Vec::new()).with_status(503).with_misbehaviour(Misbehaviour::NoResponse));
    let [_first, mut second] = [&other, &mirror].map(|origin| {
        fetch_metadata(&node, origin);
        let mut client = Connection::open(&node.address());
        client.send(&format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", origin.url(&path), origin.address()));
        node.wait_for(|| !other.requests(&path).is_empty());
        client
    });
    // The node does not report that a request has joined a fetch. This round trip lets it read the second request first.
    node.status();
    other.release_stalled_responses();
    assert!(second.read_response(false).unwrap().body == body);
}

#[test]
fn peers_download_from_another_server_is_copied_but_not_served_before_it_is_verified() {
    let mirror = Origin::start();
    let other = Origin::start();
    let body = pseudo_random_bytes(1, 500_000);
    let site = start_site_for_origins(2, &[mirror.address(), other.address()]);
    let path = claiming_path("d", &body);
    other.put(&path, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(300_000)));
    mirror.put(&path, Page::new(body.clone()).with_misbehaviour(Misbehaviour::NoResponse));
    thread::scope(|scope| {
        scope.spawn(|| site[0].get(&other.url(&path)));
        site[0].wait_for(|| site[0].status()["flights"][0]["bytes"] == 300_000);
        let client = scope.spawn(|| site[1].get(&mirror.url(&path)));
        site[1].wait_for(|| site[1].status()["flights"][0]["bytes"].as_u64().is_some_and(|bytes| bytes > 0));
        assert_eq!(site[1].status()["flights"][0]["readers"], 0);
        [&other, &mirror].iter().for_each(|origin| origin.release_stalled_responses());
        assert!(client.join().unwrap().body == body);
    });
}
