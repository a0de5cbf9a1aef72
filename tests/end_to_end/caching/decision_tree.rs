//! Tests how a running node decides between serving a cached file, revalidating it, downloading it and passing it
//! through.

use imirror_tests::http::request;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;

const DEB_PATH: &str = "/pool/main/a/a_1.0_amd64.deb";
const RELEASE_PATH: &str = "/dists/stable/InRelease";

fn start_origin_and_node() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "");
    (origin, node)
}

/// Starts a node that shows its cached copy whenever upstream fails.
fn start_origin_and_node_serving_stale() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "[freshness]\nalways_serve_stale = true");
    (origin, node)
}

#[test]
fn non_repository_content_passes_through_unchanged_and_uncached() {
    let (origin, node) = start_origin_and_node();
    origin.put("/form", Page::new(b"x".to_vec()));
    let mut page = Page::new(b"page".to_vec());
    page.headers = vec!["X-Anything: 1".into(), "Set-Cookie: a=b".into()];
    origin.put("/page.html", page);
    let url = origin.url("/form");
    let headers = ["Content-Length: 3\r\nX-Mine: yes\r\nAuthorization: Basic eDp5\r\nCookie: c=d\r\n\r\nabc"];
    let posted = request(&node.address(), "POST", &url, origin.address(), &headers);
    assert_eq!((posted.status, posted.complete), (201, true));
    assert!(String::from_utf8(posted.body).unwrap().starts_with("POST ba7816bf"));
    let forwarded = &origin.requests("/form")[0];
    for (name, value) in [("x-mine", "yes"), ("authorization", "Basic eDp5"), ("cookie", "c=d")] {
        assert_eq!(forwarded.headers.get(name).map(String::as_str), Some(value));
    }
    request(&node.address(), "OPTIONS", &url, origin.address(), &["Max-Forwards: 5"]);
    assert_eq!(origin.requests("/form")[1].headers.get("max-forwards").map(String::as_str), Some("4"));
    let not_forwarded = request(&node.address(), "OPTIONS", &url, origin.address(), &["Max-Forwards: 0"]);
    assert_eq!((not_forwarded.status, origin.requests("/form").len()), (200, 2));
    for _ in 0..2 {
        let page = node.get(&origin.url("/page.html"));
        assert_eq!((page.status, page.body.as_slice(), page.header("set-cookie")), (200, &b"page"[..], Some("a=b")));
    }
    assert_eq!(origin.requests("/page.html").len(), 2);
    assert!(node.cached_object_paths().is_empty());
}

#[test]
fn unreachable_upstream_serves_the_cached_copy_with_its_age() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 100_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    assert_eq!(node.get(&origin.url(DEB_PATH)).body, body);
    origin.set_down(true);
    for _ in 0..3 {
        let response = node.get(&origin.url(DEB_PATH));
        assert_eq!((response.status, &response.body), (200, &body));
        assert!(response.header("age").is_some());
        assert!(response.header("cache-status").unwrap().starts_with("lab1; hit"), "{response:?}");
    }
    origin.set_down(false);
    origin.put(DEB_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::Status(503)));
    assert_eq!(node.get(&origin.url(DEB_PATH)).status, 200);
}

#[test]
fn slow_upstream_serves_the_older_cached_copy() {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], "[freshness]\nalways_serve_stale = true");
    let old = pseudo_random_bytes(1, 20_000);
    let new = pseudo_random_bytes(2, 20_000);
    for path in ["/slow/dists/stable/InRelease", "/slow/extra.db"] {
        let url = origin.url(path);
        origin.put(path, Page::new(old.clone()));
        assert_eq!(node.get(&url).body, old);
        let newer = Page::new(new.clone()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT");
        origin.put(path, newer.clone().with_misbehaviour(Misbehaviour::NoResponse));
        assert_eq!(node.get(&url).body, old, "{path}");
        // One slow upstream response must not affect how the node serves other files from the same host.
        origin.put(DEB_PATH, Page::new(new.clone()));
        assert_eq!(node.get(&origin.url(DEB_PATH)).body, new);
        let request_count = origin.requests(path).len();
        origin.release_stalled_responses();
        // The next client gets the result of the upstream request that was already in progress.
        node.wait_for(|| node.get(&url).body == new);
        assert!(origin.requests(path)[..request_count].iter().any(|request| request.sent == new.len()), "{path}");
        origin.stall_responses_again();
    }
}

#[test]
fn miss_with_unreachable_upstream_gets_a_clear_error() {
    let closed_port = reserve_loopback_port().to_string();
    let node = Node::start(&[&closed_port], "");
    let response = node.get(&format!("http://{closed_port}{DEB_PATH}"));
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, 502, "{text}");
    assert!(text.starts_with("Connection refused") && text.contains(&closed_port), "{text}");
    let unknown = node.get(&format!("http://nowhere.invalid{DEB_PATH}"));
    let text = String::from_utf8(unknown.body).unwrap();
    assert_eq!(unknown.status, 504, "{text}");
    assert!(text.starts_with("Name not resolved") && text.contains("nowhere.invalid"), "{text}");
    assert!(node.cached_object_paths().is_empty());
}

#[test]
fn a_newer_version_replaces_the_old_one_only_when_it_is_whole() {
    let (origin, node) = start_origin_and_node_serving_stale();
    let old = pseudo_random_bytes(1, 300_000);
    let new = pseudo_random_bytes(2, 400_000);
    origin.put(RELEASE_PATH, Page::new(old.clone()));
    assert_eq!(node.get(&origin.url(RELEASE_PATH)).body, old);
    let newer = Page::new(new.clone()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT");
    origin.put(RELEASE_PATH, newer.clone().with_misbehaviour(Misbehaviour::TooShort));
    let broken = node.get(&origin.url(RELEASE_PATH));
    assert!(!broken.complete, "{} of {:?}", broken.body.len(), broken.header("content-length"));
    origin.put(RELEASE_PATH, Page::new(old.clone()).with_misbehaviour(Misbehaviour::Status(503)));
    let kept = node.get(&origin.url(RELEASE_PATH));
    assert_eq!((kept.status, &kept.body), (200, &old));
    origin.put(RELEASE_PATH, newer);
    let replaced = node.get(&origin.url(RELEASE_PATH));
    assert_eq!((&replaced.body, replaced.complete), (&new, true));
}

#[test]
fn same_or_newer_cached_version_is_not_downloaded_again() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 200_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    for _ in 0..3 {
        assert_eq!(node.get(&origin.url(DEB_PATH)).body, body);
    }
    assert_eq!((origin.body_bytes_sent(DEB_PATH), origin.requests(DEB_PATH).len()), (body.len(), 3));
    // If a lagging mirror has an older version, the node keeps the cached one.
    origin
        .put(DEB_PATH, Page::new(pseudo_random_bytes(2, 200_000)).with_last_modified("Sun, 01 Jan 2023 03:04:05 GMT"));
    assert_eq!(node.get(&origin.url(DEB_PATH)).body, body);
    // A file whose name contains its digest is served without revalidation.
    let list = pseudo_random_bytes(3, 50_000);
    let path = format!("/dists/stable/main/binary-amd64/by-hash/SHA256/{}", imirror_tests::sha256_hex(&list));
    origin.put(&path, Page::new(list.clone()));
    for _ in 0..3 {
        assert_eq!(node.get_with_headers(&origin.url(&path), &["Cache-Control: no-cache"]).body, list);
    }
    assert_eq!(origin.requests(&path).len(), 1);
}

#[test]
fn upstream_age_is_included_in_the_age_sent_to_clients() {
    let (origin, node) = start_origin_and_node();
    origin.put(
        DEB_PATH,
        Page::new(pseudo_random_bytes(1, 1000)).with_header("Age: 500").with_header("Cache-Control: max-age=3000"),
    );
    // Repeat the request, so that the node's shortcut for repeated hits (the fast path) is tested too.
    for _ in 0..4 {
        let age = node.get(&origin.url(DEB_PATH)).header("age").and_then(|age| age.parse::<u64>().ok());
        assert!(age.is_some_and(|age| age >= 500), "{age:?}");
    }
    assert_eq!(origin.requests(DEB_PATH).len(), 1);
}

#[test]
fn file_without_etag_or_date_is_revalidated_by_its_length() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 200_000);
    origin.put(DEB_PATH, Page::new(body.clone()).without_validators());
    for _ in 0..3 {
        assert_eq!(node.get(&origin.url(DEB_PATH)).body, body);
    }
    assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len());
    let changed = pseudo_random_bytes(2, 200_001);
    origin.put(DEB_PATH, Page::new(changed.clone()).without_validators());
    assert_eq!(node.get(&origin.url(DEB_PATH)).body, changed);
}

#[test]
fn file_removed_upstream_is_removed_from_the_cache() {
    let (origin, node) = start_origin_and_node();
    origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 1000)));
    assert_eq!(node.get(&origin.url(DEB_PATH)).status, 200);
    origin.remove(DEB_PATH);
    assert_eq!(node.get(&origin.url(DEB_PATH)).status, 404);
    let lookup = node.command(&["lookup", "--json", &origin.url(DEB_PATH)]).output().unwrap();
    let found: serde_json::Value = serde_json::from_slice(&lookup.stdout).unwrap();
    assert!(found["stored"].is_null(), "{found}");
}

#[test]
fn concurrent_clients_share_one_upstream_request() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(DEB_PATH, Page::new(body.clone()).with_misbehaviour(Misbehaviour::StallAt(1_000_000)));
    let url = origin.url(DEB_PATH);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..32).map(|_| scope.spawn(|| node.get(&url))).collect();
        // Wait until the node reports that all 32 clients are reading from the same upstream download.
        loop {
            let status = node.command(&["status", "--json"]).output().unwrap();
            let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
            if status["flights"][0]["readers"] == 32 {
                break;
            }
        }
        origin.release_stalled_responses();
        for client in clients {
            let response = client.join().unwrap();
            assert!(response.complete && response.body == body);
        }
    });
    assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len());
}

#[test]
fn head_conditional_and_range_requests_for_a_package_get_standard_responses() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 500_000);
    origin.put(DEB_PATH, Page::new(body.clone()));
    let url = origin.url(DEB_PATH);
    let head = request(&node.address(), "HEAD", &url, origin.address(), &[]);
    assert_eq!((head.status, head.header("content-length")), (200, Some("500000")));
    assert!(node.cached_object_paths().is_empty());
    let first = node.get(&url);
    let tag = first.header("etag").unwrap().to_owned();
    assert_eq!(node.get_with_headers(&url, &[&format!("If-None-Match: {tag}")]).status, 304);
    assert_eq!(node.get_with_headers(&url, &["If-Modified-Since: Mon, 02 Jan 2023 03:04:05 GMT"]).status, 304);
    let part = node.get_with_headers(&url, &["Range: bytes=100-199"]);
    assert_eq!((part.status, &part.body[..]), (206, &body[100..200]));
    assert_eq!(part.header("content-range"), Some("bytes 100-199/500000"));
    let rest = node.get_with_headers(&url, &["Range: bytes=499000-", "If-Range: Mon, 02 Jan 2023 03:04:05 GMT"]);
    assert_eq!((rest.status, &rest.body[..]), (206, &body[499_000..]));
    assert_eq!(node.get_with_headers(&url, &["Range: bytes=0-1", "If-Range: \"other\""]).status, 200);
    assert_eq!(node.get_with_headers(&url, &["Range: bytes=500000-"]).status, 416);
    let ranges: Vec<String> = (0..256).map(|i| format!("{}-{}", i * 1000, i * 1000 + 9)).collect();
    let many = node.get_with_headers(&url, &[&format!("Range: bytes={}", ranges.join(","))]);
    let text = String::from_utf8_lossy(&many.body);
    assert_eq!((many.status, many.complete, text.matches("Content-Range: bytes ").count()), (206, true, 256));
    let almost_whole = node.get_with_headers(&url, &["Range: bytes=0-249999,250001-499999"]);
    assert_eq!(
        (almost_whole.status, almost_whole.body == body),
        (200, true),
        "a multipart body would be longer than the file"
    );
    assert_eq!(origin.body_bytes_sent(DEB_PATH), body.len());
}

#[test]
fn only_if_cached_miss_gets_504_and_credentials_bypass_the_cache() {
    let (origin, node) = start_origin_and_node();
    origin.put(DEB_PATH, Page::new(pseudo_random_bytes(1, 1000)));
    let url = origin.url(DEB_PATH);
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: only-if-cached"]).status, 504);
    assert_eq!(origin.requests(DEB_PATH).len(), 0);
    assert_eq!(node.get_with_headers(&url, &["Authorization: Basic eDp5"]).status, 200);
    let with_token = format!("{DEB_PATH}?token=sesame");
    origin.put(&with_token, origin.page(DEB_PATH));
    assert_eq!(node.get(&origin.url(&with_token)).status, 200);
    assert!(node.cached_object_paths().is_empty(), "a response to a request with credentials is not cached");
    assert_eq!(node.get(&url).status, 200);
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: only-if-cached"]).status, 200);
}

/// Simulates a captive portal that responds instead of upstream.
#[test]
fn captive_portal_page_does_not_replace_a_cached_file() {
    let (origin, node) = start_origin_and_node_serving_stale();
    let body = pseudo_random_bytes(1, 100_000);
    for path in [DEB_PATH, RELEASE_PATH] {
        let url = origin.url(path);
        origin.put(path, Page::new(body.clone()));
        assert_eq!(node.get(&url).body, body);
        let mut portal = Page::new(b"<html>Log in</html>".to_vec()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT");
        portal.headers = vec!["Content-Type: application/xhtml+xml; charset=utf-8".into()];
        origin.put("/login", portal.clone());
        let redirect = |to: &str| Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(to.into()));
        for failure in [portal.clone(), redirect(&origin.url("/login")), redirect(&url)] {
            origin.put(path, failure);
            let response = node.get(&url);
            assert_eq!((response.status, &response.body), (200, &body), "{path}");
            assert!(response.header("cache-status").unwrap().starts_with("lab1; hit"), "{response:?}");
        }
        // If nothing is cached, the portal page passes through and is not stored.
        let other = path.replace("stable", "testing").replace("a_1.0", "b_1.0");
        origin.put(&other, portal.clone());
        for _ in 0..2 {
            assert_eq!(node.get(&origin.url(&other)).body, b"<html>Log in</html>");
        }
        assert_eq!(origin.requests(&other).len(), 2);
    }
}

#[test]
fn upstream_304_for_another_version_does_not_revalidate_the_cached_copy() {
    let (origin, node) = start_origin_and_node_serving_stale();
    let old = pseudo_random_bytes(1, 100_000);
    let new = pseudo_random_bytes(2, 120_000);
    let newer = Page::new(new.clone()).with_last_modified("Tue, 03 Jan 2023 03:04:05 GMT");
    origin.put(RELEASE_PATH, Page::new(old.clone()));
    assert_eq!(node.get(&origin.url(RELEASE_PATH)).body, old);
    // A client that requests metadata again causes one unconditional request.
    assert_eq!(node.get(&origin.url(RELEASE_PATH)).body, old);
    // Upstream sends a 304 with an ETag that the node has not cached, and sends it again when the node retries
    // unconditionally.
    origin.put(RELEASE_PATH, newer.clone().with_misbehaviour(Misbehaviour::AlwaysNotModified));
    let stale = node.get(&origin.url(RELEASE_PATH));
    assert_eq!((stale.status, &stale.body), (200, &old));
    assert_eq!(origin.requests(RELEASE_PATH).len(), 4);
    assert!(!origin.requests(RELEASE_PATH)[3].headers.contains_key("if-none-match"));
    // This time the unconditional request returns the new version.
    origin.put(RELEASE_PATH, newer.with_misbehaviour(Misbehaviour::NotModified));
    assert_eq!(node.get(&origin.url(RELEASE_PATH)).body, new);
    // A 304 is not a valid response to an unconditional request.
    origin.put(DEB_PATH, Page::new(old).with_misbehaviour(Misbehaviour::AlwaysNotModified));
    let refused = node.get(&origin.url(DEB_PATH));
    assert_eq!(refused.status, 502, "{}", String::from_utf8_lossy(&refused.body));
}

#[test]
fn response_with_status_203_passes_through_uncached() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 200_000);
    origin.put(DEB_PATH, Page::new(body.clone()).with_status(203));
    let response = node.get(&origin.url(DEB_PATH));
    assert_eq!((response.status, response.complete, response.body == body), (203, true, true));
    assert!(node.cached_object_paths().is_empty());
}

#[test]
fn changed_metadata_with_the_same_date_is_detected() {
    let (origin, node) = start_origin_and_node();
    // A reproducibly built file keeps its `Last-Modified` date, and often its length, when its content changes.
    for path in [RELEASE_PATH, "/dists/stable/main/binary-amd64/Packages", "/core/os/x86_64/core.db"] {
        for seed in 1..4 {
            let body = pseudo_random_bytes(seed, 50_000);
            origin.put(path, Page { etag: None, ..Page::new(body.clone()) });
            for _ in 0..2 {
                assert!(node.get(&origin.url(path)).body == body, "{path} {seed}");
            }
        }
    }
}

#[test]
fn retry_after_header_of_a_busy_upstream_reaches_the_client() {
    let (origin, node) = start_origin_and_node();
    for (status, path) in [(429, DEB_PATH), (503, RELEASE_PATH)] {
        origin.put(path, Page::new(b"busy".to_vec()).with_status(status).with_header("Retry-After: 7"));
        let response = node.get(&origin.url(path));
        assert_eq!((response.status, response.header("retry-after")), (status, Some("7")), "{response:?}");
    }
}

/// Servers behind one host name send different ETags if they derive them from inode numbers.
#[test]
fn file_with_a_different_etag_on_each_server_is_downloaded_once_per_etag() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 100_000);
    let put = |path: &str, tag: &str, page: Page| origin.put(path, Page { etag: Some(format!("\"{tag}\"")), ..page });
    for path in ["/core/os/x86_64/core.db", RELEASE_PATH] {
        for server in ["a", "b", "c"].into_iter().cycle().take(9) {
            put(path, server, Page::new(body.clone()));
            let response = node.get(&origin.url(path));
            assert!(response.body == body && response.headers.iter().filter(|(name, _)| name == "etag").count() == 1);
        }
        assert_eq!(origin.body_bytes_sent(path), 3 * body.len(), "{path}");
        // A new version is detected on any server, even if its date and length are unchanged.
        put(path, "d", Page::new(pseudo_random_bytes(2, 100_000)));
        assert!(node.get(&origin.url(path)).body == pseudo_random_bytes(2, 100_000));
    }
    // If the ETag changes with every response, an unchanged `Last-Modified` date is enough to revalidate the file for a
    // client that itself relies on dates.
    let path = "/extra/os/x86_64/extra.db";
    let large = Page::new(pseudo_random_bytes(3, 1_000_000)).with_repeated_body(40);
    let request_with_etag = |tag: &str| {
        put(path, tag, large.clone());
        let since = format!("If-Modified-Since: {}", large.modified.as_ref().unwrap());
        let status = node.get_with_headers(&origin.url(path), &[&since]).status;
        node.wait_for(|| node.status()["flights"].as_array().unwrap().is_empty());
        status
    };
    assert_eq!(["1", "2"].map(request_with_etag), [304; 2]);
    let sent = origin.body_bytes_sent(path);
    assert_eq!(request_with_etag("3"), 304);
    let extra_bytes = origin.body_bytes_sent(path) - sent;
    assert!(extra_bytes < 30_000_000, "the download is cancelled after the headers: {extra_bytes}");
}
