//! Tests `other = "rfc9111"`, which makes the node a shared HTTP cache. The assertions use the origin's request counts.

use imirror_tests::http::{Connection, Response, request};
use imirror_tests::node::{Node, flip_byte};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::pseudo_random_bytes;
use imirror_tests::wait::wait_until;

const PAGE_PATH: &str = "/site/page.html";
const FRESH_RESPONSE_HEADER: &str = "Cache-Control: max-age=600";
/// Headers of a response that is older than its one-minute freshness lifetime.
const STALE_RESPONSE_HEADERS: &str = "Cache-Control: max-age=60\r\nAge: 100";
const RFC9111_CONFIG: &str = "[freshness]\nother = \"rfc9111\"\n";

fn start_origin_and_node() -> (Origin, Node) {
    let origin = Origin::start();
    let node = Node::start(&[origin.address()], RFC9111_CONFIG);
    (origin, node)
}

fn page_with_headers(text: &str, line: &str) -> Page {
    Page::new(text.as_bytes().to_vec()).with_header(line)
}

fn send(node: &Node, method: &str, url: &str, headers: &[&str]) -> Response {
    request(&node.address(), method, url, url.split('/').nth(2).unwrap(), headers)
}

fn send_get_without_reading(node: &Node, url: &str) -> Connection {
    let mut connection = Connection::open(&node.address());
    connection.send(&format!("GET {url} HTTP/1.1\r\nHost: {}\r\n\r\n", url.split('/').nth(2).unwrap()));
    connection
}

fn body_text(response: &Response) -> &str {
    std::str::from_utf8(&response.body).unwrap()
}

fn age(response: &Response) -> u64 {
    response.header("age").unwrap_or_else(|| panic!("{response:?}")).parse().unwrap()
}

/// Requests `path` `times` times and returns how many requests reached the origin.
fn origin_requests_caused_by(origin: &Origin, node: &Node, path: &str, times: usize) -> usize {
    let before = origin.requests(path).len();
    for _ in 0..times {
        node.get(&origin.url(path));
    }
    origin.requests(path).len() - before
}

#[test]
fn fresh_response_is_not_requested_again() {
    let (origin, mut node) = start_origin_and_node();
    origin
        .put(PAGE_PATH, page_with_headers("page", FRESH_RESPONSE_HEADER).with_header("X-Any: 1").with_header("Age: 7"));
    let url = origin.url(PAGE_PATH);
    let first = node.get(&url);
    assert_eq!((first.status, body_text(&first), first.header("x-any")), (200, "page", Some("1")));
    assert!(first.header("cache-status").unwrap().contains("fwd=uri-miss; stored"), "{first:?}");
    for _ in 0..3 {
        let again = node.get(&url);
        assert_eq!((again.status, body_text(&again), again.header("x-any")), (200, "page", Some("1")));
        assert!(again.header("cache-status").unwrap().starts_with("lab1; hit"), "{again:?}");
        assert!(age(&again) >= 7 && again.header("date").is_some(), "{again:?}");
    }
    // The response is still fresh after a restart.
    node.stop();
    node.run();
    assert_eq!(body_text(&node.get(&url)), "page");
    assert_eq!(origin.requests(PAGE_PATH).len(), 1);
    let lookup = node.command(&["lookup", &url]).output().unwrap();
    let output = String::from_utf8(lookup.stdout).unwrap();
    assert!(output.contains("serve it from the cache without contacting upstream"), "{output}");
    // An origin without a clock sends only an expiry date.
    origin.put("/expires", page_with_headers("x", "Expires: Fri, 01 Jan 2100 00:00:00 GMT").without_validators());
    assert_eq!(origin_requests_caused_by(&origin, &node, "/expires", 3), 1);
}

#[test]
fn uncacheable_response_is_not_stored() {
    let (origin, node) = start_origin_and_node();
    let lines = [
        "Cache-Control: no-store, max-age=600",
        "Cache-Control: private, max-age=600",
        "Cache-Control: max-age=600\r\nSet-Cookie: a=b",
        "Cache-Control: max-age=600\r\nVary: *",
    ];
    for (i, line) in lines.iter().enumerate() {
        let path = format!("/{i}.html");
        origin.put(&path, page_with_headers("mine", line));
        assert_eq!(origin_requests_caused_by(&origin, &node, &path, 3), 3, "{line}");
    }
    // This response is never fresh and cannot be revalidated.
    origin.put("/useless.html", page_with_headers("x", "Cache-Control: no-cache").without_validators());
    assert_eq!(origin_requests_caused_by(&origin, &node, "/useless.html", 3), 3);
    // The client forbids storing the response.
    origin.put(PAGE_PATH, page_with_headers("page", FRESH_RESPONSE_HEADER));
    for _ in 0..2 {
        node.get_with_headers(&origin.url(PAGE_PATH), &["Cache-Control: no-store"]);
    }
    assert_eq!(origin.requests(PAGE_PATH).len(), 2);
    assert!(node.cached_object_paths().is_empty());
    // A public response is stored without its cookie and private headers. Only the first client receives those.
    let cache_control = "Cache-Control: public, max-age=600, private=\"X-Token\", no-cache=\"X-Once\"";
    let page = page_with_headers("x", cache_control)
        .with_header("Set-Cookie: a=b")
        .with_header("X-Token: 1")
        .with_header("X-Once: 1");
    origin.put("/public.html", page);
    for expected in [Some(()), None, None] {
        let response = node.get(&origin.url("/public.html"));
        for name in ["set-cookie", "x-token", "x-once"] {
            assert_eq!(response.header(name).map(|_| ()), expected, "{name}");
        }
    }
    assert_eq!(origin.requests("/public.html").len(), 1);
}

#[test]
fn cacheable_status_codes_are_cached_with_their_headers() {
    let (origin, node) = start_origin_and_node();
    origin.put(
        "/moved",
        page_with_headers("", FRESH_RESPONSE_HEADER).with_status(301).with_header("Location: /elsewhere"),
    );
    origin.put("/gone", page_with_headers("gone", FRESH_RESPONSE_HEADER).with_status(404));
    origin.put("/found", Page::new(vec![]).with_status(302).with_header("Location: /elsewhere"));
    node.get(&origin.url("/gone"));
    for _ in 0..3 {
        let moved = node.get(&origin.url("/moved"));
        assert_eq!((moved.status, moved.header("location")), (301, Some("/elsewhere")));
        // Ranges and preconditions do not apply to a cached error response.
        let since = "If-Modified-Since: Tue, 03 Jan 2023 03:04:05 GMT";
        let gone = node.get_with_headers(&origin.url("/gone"), &["Range: bytes=0-1", since]);
        assert_eq!((gone.status, body_text(&gone)), (404, "gone"));
        assert_eq!(node.get(&origin.url("/found")).status, 302);
    }
    let request_count = |path| origin.requests(path).len();
    assert_eq!((request_count("/moved"), request_count("/gone"), request_count("/found")), (1, 1, 3));
}

#[test]
fn stale_response_is_revalidated_and_a_304_updates_its_headers() {
    let (origin, node) = start_origin_and_node();
    origin.put(PAGE_PATH, page_with_headers("page", STALE_RESPONSE_HEADERS).with_header("X-Any: 1"));
    let url = origin.url(PAGE_PATH);
    node.get(&url);
    origin.put(
        PAGE_PATH,
        page_with_headers("page", FRESH_RESPONSE_HEADER)
            .with_header("X-Any: 2")
            .with_header("Content-Type: text/plain"),
    );
    let validated = node.get(&url);
    assert_eq!((validated.status, body_text(&validated), validated.header("x-any")), (200, "page", Some("2")));
    let requests = origin.requests(PAGE_PATH);
    assert!(requests[1].headers.contains_key("if-none-match") && requests[1].headers.contains_key("if-modified-since"));
    assert_eq!((origin.body_bytes_sent(PAGE_PATH), requests.len()), (4, 2));
    // The response is now fresh and has the updated headers.
    let hit = node.get(&url);
    assert_eq!((hit.header("x-any"), origin.requests(PAGE_PATH).len()), (Some("2"), 2));
    assert!(age(&hit) < 100, "{hit:?}");
    // A new version replaces the cached one.
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: no-cache"]).status, 200);
    origin.put(PAGE_PATH, page_with_headers("another", FRESH_RESPONSE_HEADER));
    assert_eq!(body_text(&node.get_with_headers(&url, &["Pragma: no-cache"])), "another");
    assert_eq!(body_text(&node.get(&url)), "another");
    assert_eq!(origin.requests(PAGE_PATH).len(), 4);
}

#[test]
fn headers_of_a_304_are_cached_only_if_other_clients_may_see_them() {
    let (origin, node) = start_origin_and_node();
    for (i, cache_control) in ["private, max-age=600", "no-store, max-age=600"].iter().enumerate() {
        let path = format!("/{i}.html");
        origin.put(&path, page_with_headers("page", STALE_RESPONSE_HEADERS));
        node.get(&origin.url(&path));
        origin.put(&path, page_with_headers("page", &format!("Cache-Control: {cache_control}")));
        for _ in 0..3 {
            let before = origin.requests(&path).len();
            assert_eq!(body_text(&node.get(&origin.url(&path))), "page");
            assert!(origin.requests(&path).len() > before, "{cache_control}");
        }
    }
    // A response to a request with credentials is never served to other clients, even if it is marked public.
    for (path, cache_control, expected_requests) in [("/a", "max-age=600", 1), ("/b", "public, max-age=600", 0)] {
        for headers in ["Authorization: Basic eDp5", "Cookie: u=bob"] {
            let url = origin.url(path);
            origin.put(path, page_with_headers(headers, STALE_RESPONSE_HEADERS));
            node.get_with_headers(&url, &["Cache-Control: no-cache"]);
            let sent = origin.body_bytes_sent(path);
            let line = format!("Cache-Control: {cache_control}");
            origin.put(path, page_with_headers(headers, &line).with_header("X-User: bob"));
            let bobs_response = node.get_with_headers(&url, &[headers]);
            assert_eq!(
                (body_text(&bobs_response), bobs_response.header("x-user"), origin.body_bytes_sent(path)),
                (headers, Some("bob"), sent)
            );
            assert!(age(&bobs_response) < 100, "{bobs_response:?}");
            origin.put(path, page_with_headers(headers, FRESH_RESPONSE_HEADER));
            let before = origin.requests(path).len();
            let anonymous_response = node.get(&url);
            assert_eq!((body_text(&anonymous_response), anonymous_response.header("x-user")), (headers, None));
            assert_eq!(origin.requests(path).len() - before, expected_requests, "{path} {headers}");
        }
    }
}

#[test]
fn vary_variants_are_cached_separately_up_to_a_limit() {
    let (origin, node) = start_origin_and_node();
    let url = origin.url(PAGE_PATH);
    let get = |coding: &str, language: &str| {
        let headers = [format!("Accept-Encoding: {coding}"), format!("Accept-Language: {language}")];
        let headers: Vec<_> = headers.iter().map(String::as_str).collect();
        node.get_with_headers(&url, &headers)
    };
    let put = |text: &str, vary: &str| {
        origin.put(PAGE_PATH, page_with_headers(text, FRESH_RESPONSE_HEADER).with_header(vary))
    };
    put("gzipped", "Vary: Accept-Encoding");
    assert_eq!(body_text(&get("gzip, br", "de")), "gzipped");
    put("plain", "Vary: Accept-Encoding");
    assert_eq!(body_text(&get("identity", "de")), "plain");
    for language in ["de", "en"] {
        assert_eq!(body_text(&get("BR,gzip", language)), "gzipped");
        assert_eq!(body_text(&get("identity", language)), "plain");
    }
    assert_eq!(origin.requests(PAGE_PATH).len(), 2);
    // When `Vary` gains another header, all variants are fetched again.
    put("gallisch", "Vary: Accept-Encoding, Accept-Language");
    assert_eq!(body_text(&get("zstd", "fr")), "gallisch");
    put("Germanic", "Vary: Accept-Encoding, Accept-Language");
    assert_eq!(body_text(&get("gzip, br", "de")), "Germanic");
    assert_eq!((body_text(&get("zstd", "fr")), body_text(&get("gzip, br", "de"))), ("gallisch", "Germanic"));
    assert_eq!(origin.requests(PAGE_PATH).len(), 4);
    // When the variant limit is exceeded, the oldest variants are evicted.
    put("many", "Vary: Accept-Encoding");
    for i in 0..20 {
        get(&format!("coding-{i}"), "de");
    }
    let before = origin.requests(PAGE_PATH).len();
    get("coding-19", "de");
    assert_eq!(origin.requests(PAGE_PATH).len(), before);
    get("coding-0", "de");
    assert_eq!(origin.requests(PAGE_PATH).len(), before + 1);
    // Even without `Vary`, encoded content is not served to a client that does not accept the encoding.
    origin.put("/coded", page_with_headers("\x1f", FRESH_RESPONSE_HEADER).with_header("Content-Encoding: gzip"));
    node.get_with_headers(&origin.url("/coded"), &["Accept-Encoding: gzip"]);
    node.get_with_headers(&origin.url("/coded"), &["Accept-Encoding: gzip"]);
    assert_eq!(origin.requests("/coded").len(), 1);
    node.get(&origin.url("/coded"));
    assert_eq!(origin.requests("/coded").len(), 2);
}

#[test]
fn conditional_and_range_requests_are_served_from_the_cache() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 300_000);
    origin.put(PAGE_PATH, Page::new(body.clone()).with_header(FRESH_RESPONSE_HEADER));
    let url = origin.url(PAGE_PATH);
    let first = node.get(&url);
    let etag = first.header("etag").unwrap().to_owned();
    let status = |headers: &[&str]| node.get_with_headers(&url, headers).status;
    assert_eq!(status(&[&format!("If-None-Match: {etag}")]), 304);
    assert_eq!(status(&["If-None-Match: \"x\"", &format!("If-None-Match: \"y\", {etag}")]), 304);
    assert_eq!(status(&["If-None-Match: \"x\""]), 200);
    assert_eq!(status(&["If-Modified-Since: Mon, 02 Jan 2023 03:04:05 GMT"]), 304);
    assert_eq!(status(&["If-Match: \"x\""]), 412);
    assert_eq!(status(&["Range: bytes=300000-"]), 416);
    let part = node.get_with_headers(&url, &["Range: bytes=100-199", &format!("If-Range: {etag}")]);
    assert_eq!((part.status, &part.body[..]), (206, &body[100..200]));
    assert_eq!(part.header("content-range"), Some("bytes 100-199/300000"));
    assert!(node.get_with_headers(&url, &["Range: bytes=100-199", "If-Range: \"x\""]).body == body);
    let head = send(&node, "HEAD", &url, &["Range: bytes=0-1"]);
    assert_eq!((head.status, head.header("content-length"), head.header("etag")), (200, Some("300000"), Some(&*etag)));
    assert_eq!(origin.requests(PAGE_PATH).len(), 1);
    // On a miss, a range request fetches the whole file only if the range covers all of it.
    origin.put("/big", Page::new(body.clone()).with_header(FRESH_RESPONSE_HEADER));
    let url = origin.url("/big");
    assert_eq!(node.get_with_headers(&url, &["Range: bytes=5-9"]).body, body[5..10]);
    assert_eq!((origin.body_bytes_sent("/big"), node.cached_object_paths().len()), (5, 1));
    assert_eq!(send(&node, "HEAD", &url, &[]).header("content-length"), Some("300000"));
    let whole = node.get_with_headers(&url, &["Range: bytes=0-"]);
    assert_eq!((whole.status, whole.body == body), (206, true));
    assert!(node.get_with_headers(&url, &["Range: bytes=5-9"]).body == body[5..10]);
    assert_eq!(origin.requests("/big").len(), 3);
}

#[test]
fn if_match_is_forwarded_upstream_when_the_response_is_uncacheable() {
    let (origin, node) = start_origin_and_node();
    origin.put(PAGE_PATH, page_with_headers("page", STALE_RESPONSE_HEADERS));
    let url = origin.url(PAGE_PATH);
    let condition = format!("If-Match: {}", node.get(&url).header("etag").unwrap());
    origin.put(PAGE_PATH, page_with_headers("another", "Cache-Control: no-store"));
    node.get_with_headers(&url, &[&condition]);
    assert_eq!(origin.requests(PAGE_PATH).last().unwrap().headers.get("if-match"), Some(&condition[10..].to_owned()));
}

#[test]
fn contradicting_head_response_invalidates_the_cached_copy() {
    let (origin, node) = start_origin_and_node();
    origin.put(PAGE_PATH, page_with_headers("page", "Cache-Control: max-age=60, stale-if-error=600\r\nAge: 100"));
    let url = origin.url(PAGE_PATH);
    node.get(&url);
    origin.put(PAGE_PATH, page_with_headers("another", FRESH_RESPONSE_HEADER));
    assert_eq!(send(&node, "HEAD", &url, &[]).header("content-length"), Some("7"));
    origin.set_down(true);
    assert_eq!(node.get(&url).status, 502);
}

#[test]
fn unsafe_method_invalidates_the_cached_copy() {
    let (origin, node) = start_origin_and_node();
    let paths = ["/form", "/list", "/list-of-all", "/kept"];
    for path in paths {
        origin.put(path, page_with_headers("old", FRESH_RESPONSE_HEADER).with_header("Vary: Accept-Language"));
        assert_eq!(origin_requests_caused_by(&origin, &node, path, 2), 1);
        for language in ["de", "en"] {
            node.get_with_headers(&origin.url(path), &[&format!("Accept-Language: {language}")]);
        }
    }
    let locations = format!("Location: /list\r\nContent-Location: {}", origin.url("/list-of-all"));
    origin.put("/form", page_with_headers("new", FRESH_RESPONSE_HEADER).with_header(&locations));
    let posted = send(&node, "POST", &origin.url("/form"), &["Content-Length: 3\r\n\r\nabc"]);
    assert_eq!(posted.status, 201);
    for (path, expected_requests) in paths.into_iter().zip([1, 1, 1, 0]) {
        let before = origin.requests(path).len();
        node.get_with_headers(&origin.url(path), &["Accept-Language: de"]);
        assert_eq!(origin.requests(path).len() - before, expected_requests, "{path}");
    }
    // Failed requests and safe methods do not invalidate the cached copy.
    origin.put("/kept", page_with_headers("x", FRESH_RESPONSE_HEADER).with_misbehaviour(Misbehaviour::Status(409)));
    assert_eq!(send(&node, "PUT", &origin.url("/kept"), &["Content-Length: 3\r\n\r\nabc"]).status, 409);
    assert_eq!(send(&node, "OPTIONS", &origin.url("/kept"), &[]).status, 409);
    assert_eq!(body_text(&node.get_with_headers(&origin.url("/kept"), &["Accept-Language: de"])), "old");
}

#[test]
fn put_request_invalidates_a_cached_package() {
    for settings in ["", RFC9111_CONFIG] {
        let origin = Origin::start();
        let node = Node::start(&[origin.address()], settings);
        let path = "/pool/main/a/a_1.0_amd64.deb";
        let url = origin.url(path);
        origin.put(path, page_with_headers("old", FRESH_RESPONSE_HEADER));
        node.get(&url);
        origin.put(path, page_with_headers("new", FRESH_RESPONSE_HEADER));
        assert_eq!(body_text(&node.get(&url)), "old", "the cached response is still fresh");
        assert_eq!(send(&node, "PUT", &url, &["Content-Length: 3\r\n\r\nnew"]).status, 201);
        assert_eq!(body_text(&node.get(&url)), "new", "{settings:?}");
    }
}

#[test]
fn response_is_not_stored_if_the_resource_changes_during_its_download() {
    let old = pseudo_random_bytes(1, 200_000);
    let new = pseudo_random_bytes(2, 200_000);
    for misbehaviour in [Misbehaviour::StallAt(100_000), Misbehaviour::NoResponse] {
        let (origin, node) = start_origin_and_node();
        let url = origin.url(PAGE_PATH);
        origin.put(
            PAGE_PATH,
            Page::new(old.clone()).with_header(FRESH_RESPONSE_HEADER).with_misbehaviour(misbehaviour.clone()),
        );
        let mut first = send_get_without_reading(&node, &url);
        wait_until(|| !origin.requests(PAGE_PATH).is_empty());
        if misbehaviour != Misbehaviour::NoResponse {
            assert_eq!(first.read_head().unwrap().0, 200);
        }
        origin.put(PAGE_PATH, Page::new(new.clone()).with_header(FRESH_RESPONSE_HEADER));
        assert_eq!(send(&node, "POST", &url, &["Content-Length: 3\r\n\r\nabc"]).status, 201);
        origin.release_stalled_responses();
        let received = if misbehaviour == Misbehaviour::NoResponse {
            first.read_response(false).unwrap().body
        } else {
            first.read(old.len())
        };
        assert!(received == old, "an earlier client gets the complete old version: {} bytes", received.len());
        for _ in 0..2 {
            assert!(node.get(&url).body == new);
        }
        assert_eq!(origin.download_count(PAGE_PATH), 2);
    }
}

#[test]
fn upstream_error_serves_stale_content_only_where_permitted() {
    let (origin, node) = start_origin_and_node();
    let path = |name: &str| format!("/{name}.html");
    let pages = [
        ("silent", "max-age=60"),
        ("granted", "max-age=60, stale-if-error=600"),
        ("spent", "max-age=10, stale-if-error=20"),
        ("strict", "max-age=60, must-revalidate"),
        ("shared", "s-maxage=60"),
    ];
    let get = |name: &str| node.get(&origin.url(&path(name)));
    for (name, cache_control) in pages {
        origin.put(&path(name), page_with_headers(name, &format!("Cache-Control: {cache_control}\r\nAge: 100")));
        get(name);
        origin.put(&path(name), page_with_headers(name, "").with_misbehaviour(Misbehaviour::Status(503)));
    }
    for (name, status) in [("silent", 503), ("granted", 200), ("spent", 503), ("strict", 503), ("shared", 503)] {
        let response = get(name);
        assert_eq!(response.status, status, "{name}");
        assert!(status != 200 || age(&response) >= 100 && body_text(&response) == name, "{response:?}");
    }
    origin.set_down(true);
    for (name, status) in [("silent", 200), ("granted", 200), ("spent", 502), ("strict", 502), ("shared", 502)] {
        assert_eq!(get(name).status, status, "{name}");
    }
}

#[test]
fn stale_while_revalidate_revalidates_in_the_background() {
    let (origin, node) = start_origin_and_node();
    for len in [3, 3_000_000] {
        let old = pseudo_random_bytes(1, len);
        let new = pseudo_random_bytes(2, len);
        let path = format!("/{len}");
        let url = origin.url(&path);
        let line = "Cache-Control: max-age=60, stale-while-revalidate=600\r\nAge: 100";
        origin.put(&path, Page::new(old.clone()).with_header(line));
        assert!(node.get(&url).body == old);
        origin.put(&path, Page::new(new.clone()).with_header(FRESH_RESPONSE_HEADER));
        let stale = node.get(&url);
        assert!(stale.body == old && age(&stale) >= 100);
        // The new version is downloaded in the background, without delaying any client.
        wait_until(|| node.get(&url).body == new);
        assert!(node.get(&url).body == new);
        assert_eq!(origin.requests(&path).len(), 2);
    }
}

#[test]
fn only_if_cached_never_contacts_upstream() {
    let (origin, node) = start_origin_and_node();
    origin.put(PAGE_PATH, page_with_headers("page", FRESH_RESPONSE_HEADER));
    let url = origin.url(PAGE_PATH);
    let only_if_cached = ["Cache-Control: only-if-cached"];
    assert_eq!((node.get_with_headers(&url, &only_if_cached).status, origin.requests(PAGE_PATH).len()), (504, 0));
    node.get(&url);
    assert_eq!(node.get_with_headers(&url, &only_if_cached).status, 200);
    assert_eq!(node.get_with_headers(&url, &["Cache-Control: only-if-cached, no-cache"]).status, 504);
    assert_eq!(origin.requests(PAGE_PATH).len(), 1);
}

#[test]
fn hop_by_hop_headers_are_not_forwarded() {
    let (origin, node) = start_origin_and_node();
    origin.put(
        PAGE_PATH,
        page_with_headers("page", FRESH_RESPONSE_HEADER).with_header(
            "Connection: keep-alive, X-Hop, Vary\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\nVary: Accept-Language",
        ),
    );
    let url = origin.url(PAGE_PATH);
    for _ in 0..2 {
        let response = node.get_with_headers(&url, &["Connection: X-Mine", "X-Mine: 1", "Accept-Language: de"]);
        assert_eq!((response.header("x-hop"), response.header("keep-alive")), (None, None));
        assert_eq!(response.header("vary"), Some("Accept-Language"), "Vary is preserved");
    }
    assert_eq!(origin.requests(PAGE_PATH).len(), 1);
    assert!(!origin.requests(PAGE_PATH)[0].headers.contains_key("x-mine"));
}

#[test]
fn response_to_a_request_with_credentials_is_not_served_to_other_clients() {
    let (origin, node) = start_origin_and_node();
    let login = ["Authorization: Basic eDp5"];
    let cookie = ["Cookie: a=b"];
    let count = |path: &str, headers: &[&str]| {
        let before = origin.requests(path).len();
        for _ in 0..2 {
            assert_eq!(node.get_with_headers(&origin.url(path), headers).status, 200);
        }
        origin.requests(path).len() - before
    };
    origin.put("/a", page_with_headers("a", FRESH_RESPONSE_HEADER));
    assert_eq!((count("/a", &login), count("/a", &cookie)), (2, 2));
    assert!(node.cached_object_paths().is_empty());
    // A response to an anonymous request is cached, and is also served to clients with cookies. A request with a login
    // still goes upstream for revalidation.
    assert_eq!((count("/a", &[]), count("/a", &cookie)), (1, 0));
    let before = origin.body_bytes_sent("/a");
    assert_eq!(
        (count("/a", &login), origin.body_bytes_sent("/a")),
        (2, before),
        "the response is revalidated with the client's credentials"
    );
    origin.put("/public", page_with_headers("p", "Cache-Control: public, max-age=600"));
    assert_eq!((count("/public", &login), count("/public", &cookie), count("/public", &[])), (1, 0, 0));
    assert_eq!(origin.requests("/public")[0].headers["authorization"], "Basic eDp5");
}

#[test]
fn unkeyed_headers_cannot_poison_the_cache() {
    let (origin, node) = start_origin_and_node();
    origin.put(PAGE_PATH, page_with_headers("made for evil.example.org", FRESH_RESPONSE_HEADER));
    let url = origin.url(PAGE_PATH);
    node.get_with_headers(&url, &["X-Forwarded-Host: evil.example.org"]);
    assert_eq!(
        origin.requests(PAGE_PATH)[0].headers["x-forwarded-host"],
        "evil.example.org",
        "the header is forwarded"
    );
    origin.put(PAGE_PATH, page_with_headers("right", FRESH_RESPONSE_HEADER));
    assert_eq!(body_text(&node.get(&url)), "right");
    assert_eq!(body_text(&node.get_with_headers(&url, &["X-Forwarded-Host: evil.example.org"])), "right");
    assert_eq!(origin.requests(PAGE_PATH).len(), 2);
}

#[test]
fn npm_request_headers_do_not_prevent_caching() {
    let (origin, node) = start_origin_and_node();
    let url = origin.url(PAGE_PATH);
    let get = |command: &str| node.get_with_headers(&url, &[&format!("Npm-Command: {command}")]);
    origin.put(PAGE_PATH, page_with_headers("for all", FRESH_RESPONSE_HEADER));
    for command in ["install", "ci", "install"] {
        assert_eq!(body_text(&get(command)), "for all");
    }
    assert_eq!(origin.requests(PAGE_PATH).len(), 1);
    assert_eq!(origin.requests(PAGE_PATH)[0].headers["npm-command"], "install");
    // If these headers affect the response, the origin lists them in `Vary`.
    let publish_with_vary = |text: &str| {
        origin.put(PAGE_PATH, page_with_headers(text, FRESH_RESPONSE_HEADER).with_header("Vary: Npm-Command"))
    };
    publish_with_vary("to install");
    assert_eq!(
        body_text(&node.get_with_headers(&url, &["Npm-Command: install", "Cache-Control: no-cache"])),
        "to install"
    );
    publish_with_vary("for a build");
    assert_eq!((body_text(&get("ci")), body_text(&get("install"))), ("for a build", "to install"));
}

#[test]
fn concurrent_clients_share_one_origin_request() {
    let (origin, node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 3_000_000);
    origin.put(
        "/a.iso",
        Page::new(body.clone()).with_header(FRESH_RESPONSE_HEADER).with_misbehaviour(Misbehaviour::StallAt(1_000_000)),
    );
    let url = origin.url("/a.iso");
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..24).map(|_| scope.spawn(|| node.get(&url))).collect();
        wait_until(|| node.status()["flights"][0]["readers"] == 24);
        origin.release_stalled_responses();
        for client in clients {
            let response = client.join().unwrap();
            assert!(response.complete && response.body == body);
        }
    });
    assert_eq!((origin.body_bytes_sent("/a.iso"), origin.requests("/a.iso").len()), (body.len(), 1));
}

#[test]
fn concurrent_clients_share_the_wait_for_a_miss_or_revalidation() {
    for (cached_headers, outcome) in [(None, "collapsed"), (Some(STALE_RESPONSE_HEADERS), "fwd-status=304")] {
        let (origin, node) = start_origin_and_node();
        let url = origin.url(PAGE_PATH);
        if let Some(line) = cached_headers {
            origin.put(PAGE_PATH, page_with_headers("page", line));
            node.get(&url);
        }
        let earlier_requests = origin.requests(PAGE_PATH).len();
        origin.put(
            PAGE_PATH,
            page_with_headers("page", FRESH_RESPONSE_HEADER).with_misbehaviour(Misbehaviour::NoResponse),
        );
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..8).map(|_| scope.spawn(|| node.get(&url))).collect();
            wait_until(|| origin.requests(PAGE_PATH).len() > earlier_requests);
            origin.release_stalled_responses();
            let responses: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
            assert!(responses.iter().all(|response| body_text(response) == "page"));
            let first = responses.iter().filter(|a| a.header("cache-status").unwrap().contains(outcome)).count();
            assert!(cached_headers.is_none() || first > 0, "{responses:?}");
        });
        assert_eq!(origin.requests(PAGE_PATH).len(), earlier_requests + 1);
    }
}

#[test]
fn clients_do_not_wait_for_an_unshareable_response() {
    let (origin, node) = start_origin_and_node();
    let private = "Cache-Control: private";
    for misbehaviour in [Misbehaviour::StallAt(2), Misbehaviour::NoResponse] {
        let path = format!("/{misbehaviour:?}");
        let url = origin.url(&path);
        origin.put(&path, page_with_headers("first", private).with_misbehaviour(misbehaviour));
        let first = send_get_without_reading(&node, &url);
        wait_until(|| !origin.requests(&path).is_empty());
        origin.put(&path, page_with_headers("second", private));
        // The first request remains stalled until these requests have completed.
        for _ in 0..3 {
            assert_eq!(body_text(&node.get(&url)), "second");
        }
        assert_eq!(origin.requests(&path).len(), 4);
        drop(first);
    }
}

#[test]
fn interrupted_download_resumes_with_the_original_request_headers() {
    let (origin, mut node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 30_000_000);
    let page = Page::new(body.clone()).with_header(FRESH_RESPONSE_HEADER).with_header("Vary: Accept-Language");
    // After an interruption, the rest is requested with the same headers.
    origin.put("/cut.iso", page.clone().with_misbehaviour(Misbehaviour::CutAt(3_000_000, 1)));
    let german = ["Accept-Language: de"];
    let response = node.get_with_headers(&origin.url("/cut.iso"), &german);
    assert!(response.complete && response.body == body);
    let requests = origin.requests("/cut.iso");
    assert_eq!((requests.len(), origin.body_bytes_sent("/cut.iso")), (2, body.len()));
    assert!(
        requests[1].headers.contains_key("if-range") && requests[1].headers["accept-language"] == "de",
        "{requests:?}"
    );
    // After a restart, the next request resumes the download if the version is unchanged.
    for (path, is_unchanged) in [("/stopped.iso", true), ("/changed.iso", false)] {
        origin.put(path, page.clone().with_misbehaviour(Misbehaviour::StallAt(20_000_000)));
        let mut client = Connection::open(&node.address());
        let url = origin.url(path);
        let host = origin.address();
        client.send(&format!("GET {url} HTTP/1.1\r\nHost: {host}\r\nAccept-Language: de\r\n\r\n"));
        client.read_head().unwrap();
        assert!(client.read(20_000_000) == body[..20_000_000]);
        drop(client);
        node.stop();
        let current_body = if is_unchanged { body.clone() } else { pseudo_random_bytes(2, 30_000_000) };
        origin.put(
            path,
            Page::new(current_body.clone()).with_header(FRESH_RESPONSE_HEADER).with_header("Vary: Accept-Language"),
        );
        node.run();
        let before = origin.body_bytes_sent(path);
        assert!(node.get_with_headers(&url, &german).body == current_body);
        assert!(origin.requests(path).last().unwrap().headers.contains_key("range"));
        assert_eq!(origin.body_bytes_sent(path) - before < 15_000_000, is_unchanged);
        assert!(node.get_with_headers(&url, &german).body == current_body);
        assert_eq!(origin.requests(path).len(), 2);
    }
    origin.release_stalled_responses();
}

#[test]
fn content_corrupted_on_disk_is_never_served() {
    let (origin, mut node) = start_origin_and_node();
    let body = pseudo_random_bytes(1, 2_000_000);
    origin.put("/a.iso", Page::new(body.clone()).with_header(FRESH_RESPONSE_HEADER));
    assert!(node.get(&origin.url("/a.iso")).body == body);
    node.stop();
    flip_byte(&node.cached_object_paths()[0], 1_500_000);
    node.run();
    let response = node.get(&origin.url("/a.iso"));
    assert!(response.complete && response.body == body);
    assert_eq!(origin.requests("/a.iso").len(), 2);
}
