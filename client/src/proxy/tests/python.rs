//! Tests how the local proxy serves Python package indexes.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use http::Method;
use imirror_common::digest::Algorithm;
use imirror_common::hashing::digest_of;

use super::mock::{MockNodeAndOrigin, ProxyClient, Reply, ResponseFault, new_certificate, send_request, sha256};
use crate::proxy::Settings;

const INDEX_PAGE_PATH: &str = "/simple/a/";

async fn fetch_index_page_text(mocks: &MockNodeAndOrigin, client: &ProxyClient) -> String {
    let received = client.get(&mocks.proxied_origin_path(INDEX_PAGE_PATH), &[]).await;
    assert_eq!(received.status, 200, "{:?}", received.headers);
    String::from_utf8(received.body.unwrap().into()).unwrap()
}

#[tokio::test]
async fn files_are_delivered_by_the_digests_on_their_index_page() {
    let mocks = MockNodeAndOrigin::new().await;
    let wheel = sha256(b"wheel").hex();
    let metadata = sha256(b"metadata").hex();
    let page = format!(
        r#"{{"files": [{{"url": "/a.whl", "hashes": {{"sha256": "{wheel}"}}, "core-metadata": {{"sha256": "{metadata}"}}}},
        {{"url": "/b.whl", "hashes": {{}}}}, {{"url": "/c.whl?key=1", "hashes": {{"sha256": "{wheel}"}}}}]}}"#
    );
    mocks.origin.set_replies(INDEX_PAGE_PATH, [Reply::ok(page)]);
    mocks.origin.set_replies("/a.whl.metadata", [Reply::ok("metadata")]);
    mocks.node.set_replies(&mocks.proxied_origin_path("/a.whl"), [Reply::ok("wheel")]);
    mocks.node.set_replies(&mocks.proxied_origin_path("/a.whl.metadata"), [Reply::ok("forged")]);
    let client = mocks.start_local_proxy();
    let unlisted = client.get(&mocks.proxied_origin_path("/a.whl"), &[]).await;
    assert_eq!((unlisted.status, unlisted.header("location")), (307, &*mocks.origin_url("/a.whl")));

    let text = fetch_index_page_text(&mocks, &client).await;
    for link in [
        mocks.proxied_origin_path(&format!("/a.whl#sha256={wheel}")),
        mocks.origin_url("/b.whl"),
        mocks.origin_url(&format!("/c.whl?key=1#sha256={wheel}")),
    ] {
        assert!(text.contains(&format!("\"{link}\"")), "{link} in {text}");
    }
    client.get(&mocks.proxied_origin_path("/a.whl"), &[]).await.assert_body_and_source(b"wheel", "node");
    client.get(&mocks.proxied_origin_path("/a.whl.metadata"), &[]).await.assert_body_and_source(b"metadata", "origin");
    assert!(mocks.node.requests_containing(INDEX_PAGE_PATH).is_empty());
}

#[tokio::test]
async fn file_from_a_lock_file_is_delivered_by_the_digest_in_its_path_unless_its_url_is_private() {
    let mocks = MockNodeAndOrigin::new().await;
    let hex = digest_of(Algorithm::Blake2b256, b"wheel").unwrap().hex();
    let path = format!("/packages/{}/{}/{}/a.whl", &hex[..2], &hex[2..4], &hex[4..]);
    let private = format!("/hV7sQ2pLx9KdTz4R{path}");
    mocks.node.set_replies(&mocks.proxied_origin_path(&path), [Reply::ok("wheel")]);
    mocks.origin.set_replies(&path, [Reply::ok("wheel")]);
    mocks.origin.set_replies(&private, [Reply::ok("wheel")]);
    let client = mocks.start_local_proxy();
    let wheel = client.get(&mocks.proxied_origin_path(&path), &[]).await;
    wheel.assert_body_and_source(b"wheel", "node");
    assert!(wheel.header("cache-control").contains("immutable"));
    for secret in [private, format!("{path}?key=1")] {
        client.get(&mocks.proxied_origin_path(&secret), &[]).await.assert_body_and_source(b"wheel", "origin");
    }
    assert_eq!(mocks.node.requests_containing("a.whl").len(), 1);
}

/// uv reads a wheel's metadata with these two requests, and downloads the whole wheel if either is redirected.
#[tokio::test]
async fn head_and_closed_range_get_the_origins_response_unless_it_requires_a_login() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    mocks.origin.set_replies("/a.whl", [Reply::status(302).header("location", "/moved.whl")]);
    mocks.origin.set_replies("/moved.whl", [Reply::ok("wheel").header("accept-ranges", "bytes")]);
    mocks.origin.set_replies("/private.whl", [Reply::status(401)]);
    for prefix in [mocks.proxied_origin_path(""), format!("/conda/{}", mocks.origin.address)] {
        let send = async |method, name: &str, headers| {
            send_request(client.0.address(), method, &format!("{prefix}{name}"), headers, "".into()).await
        };
        let head = send(Method::HEAD, "/a.whl", &[]).await;
        assert_eq!((head.status, head.header("content-length"), head.header("accept-ranges")), (200, "5", "bytes"));
        let part = send(Method::GET, "/a.whl", &[("range", "bytes=3-4"), ("if-range", "\"1\"")]).await;
        assert_eq!(mocks.origin.requests_containing("/moved.whl").last().unwrap().headers()["if-range"], "\"1\"");
        assert_eq!((part.status, part.header("content-range")), (206, "bytes 3-4/5"));
        assert_eq!(part.body.unwrap(), "el");
        let private = send(Method::HEAD, "/private.whl", &[]).await;
        assert_eq!((private.status, private.header("location")), (307, &*mocks.origin_url("/private.whl")));
    }
    assert!(mocks.node.requests_containing(".whl").is_empty());
}

#[tokio::test]
async fn page_is_compressed_and_is_revalidated_after_a_restart() {
    let mocks = MockNodeAndOrigin::new().await;
    let directory = tempfile::tempdir().unwrap();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(b"first").unwrap();
    let first = Reply::ok(gzip.finish().unwrap()).header("content-encoding", "gzip").header("etag", "\"1\"");
    mocks.origin.set_replies(INDEX_PAGE_PATH, [first, Reply::status(304), Reply::ok("second")]);
    for expected in ["first", "first", "second"] {
        let client = ProxyClient::start_with_settings(Settings {
            cache_dir: Some(directory.path().join("pages")),
            ..mocks.proxy_settings()
        });
        assert_eq!(fetch_index_page_text(&mocks, &client).await, expected);
    }
    let requests = mocks.origin.requests_containing(INDEX_PAGE_PATH);
    assert_eq!(requests[0].headers()["accept-encoding"], "gzip");
    assert_eq!(requests[1].headers()["if-none-match"], "\"1\"");
}

#[tokio::test]
async fn broken_or_oversized_index_page_gets_502_with_the_reason() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    for (reply, reason) in [
        (Reply::ok(vec![b' '; 100_000]).with_fault(ResponseFault::HangUpAfter(50_000)), "interrupted"),
        (Reply::ok(vec![b' '; 1 << 20]).with_fault(ResponseFault::Endless), "exceeds"),
        (Reply::ok(format!("{{{}", "[".repeat(100))), "nesting"),
        (Reply::ok("not gzip").header("content-encoding", "gzip"), "decompressed"),
    ] {
        mocks.origin.set_replies(INDEX_PAGE_PATH, [reply]);
        let received = client.get(&mocks.proxied_origin_path(INDEX_PAGE_PATH), &[]).await;
        assert!(received.status == 502 && received.header("imirror-error").contains(reason), "{:?}", received.headers);
    }
    assert_eq!(client.get(&mocks.proxied_origin_path("/simple/missing/"), &[]).await.status, 404);
}

#[tokio::test]
async fn installer_is_redirected_to_an_index_that_the_proxy_cannot_read() {
    let mocks = MockNodeAndOrigin::new().await;
    mocks.origin.set_replies(INDEX_PAGE_PATH, [Reply::status(401)]);
    let client_without_ca =
        ProxyClient::start_with_settings(Settings { tls: Some(new_certificate().1), ..mocks.proxy_settings() });
    for (client, reason) in [(mocks.start_local_proxy(), "401"), (client_without_ca, "certificate")] {
        let received = client.get(&mocks.proxied_origin_path(INDEX_PAGE_PATH), &[]).await;
        assert_eq!((received.status, received.header("location")), (307, &*mocks.origin_url(INDEX_PAGE_PATH)));
        assert!(received.header("imirror-error").contains(reason), "{:?}", received.headers);
    }
}

#[tokio::test]
async fn file_bypasses_a_node_that_does_not_confirm_the_address_in_the_hosts_file() {
    let mocks = MockNodeAndOrigin::new().await;
    let hex = digest_of(Algorithm::Blake2b256, b"wheel").unwrap().hex();
    let path = format!("/packages/{}/{}/{}/a.whl", &hex[..2], &hex[2..4], &hex[4..]);
    mocks.node.set_replies(&mocks.proxied_origin_path(&path), [Reply::ok("wheel")]);
    mocks.origin.set_replies(&path, [Reply::ok("wheel")]);
    // The mock origin has no name, so its address stands in for one.
    mocks.node.set_replies("/-/resolves/127.0.0.1", [Reply::ok("same"), Reply::status(409)]);
    let file = tempfile::NamedTempFile::new().unwrap();
    let client =
        ProxyClient::start_with_settings(Settings { hosts_file: file.path().into(), ..mocks.proxy_settings() });
    for (hosts, source) in [
        ("127.0.0.1 localhost\n192.0.2.1 127.0.0.10 # 127.0.0.1\n", "node"),
        ("192.0.2.1\texample.org 127.0.0.1\r\n 2001:db8::1 127.0.0.1#comment", "node"),
        ("192.0.2.2 127.0.0.1", "origin; /etc/hosts has an address"),
    ] {
        std::fs::write(&file, hosts).unwrap();
        client.get(&mocks.proxied_origin_path(&path), &[]).await.assert_body_and_source(b"wheel", source);
        assert_eq!(client.get("/-/check/hosts/127.0.0.1", &[]).await.status == 200, source == "node");
    }
    let requests = mocks.node.requests_containing("/-/resolves/");
    let queries: Vec<_> = requests.iter().filter_map(|request| request.uri().query()).collect();
    assert_eq!(queries, ["192.0.2.1,2001:db8::1", "192.0.2.2"]);
}
