//! Tests which client connections the local proxy accepts, and how it connects to origins.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_common::url::Url;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::mock::{MockNodeAndOrigin, MockServer, ProxyClient, Reply, closed_port, send_request};
use crate::proxy::adapters::ListenerRole;
use crate::proxy::relay::{relay_request_to_origin, stream_origin_response};
use crate::proxy::{Proxy, Settings, server, spawn};

#[tokio::test]
async fn browser_requests_and_post_requests_are_refused() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    for (header, status) in [
        (("host", "localhost:3143"), 200),
        (("host", "[::1]:3143"), 200),
        (("host", "rebound.example.org:3143"), 403),
        (("origin", "https://example.org"), 403),
        (("sec-fetch-site", "cross-site"), 403),
    ] {
        assert_eq!(client.get("/-/health", &[header]).await.status, status, "{header:?}");
    }
    assert_eq!(
        send_request(client.0.address(), Method::POST, "/v2/a/blobs/uploads/", &[], Bytes::new()).await.status,
        405
    );
}

#[tokio::test]
async fn tls_handshake_is_rejected_at_once() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let mut stream = TcpStream::connect(client.0.address()).await.unwrap();
    stream.write_all(b"\x16\x03\x01\x02\x00").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
}

#[tokio::test]
async fn check_endpoint_reports_whether_the_node_serves_a_public_path() {
    let mocks = MockNodeAndOrigin::new().await;
    mocks.node.set_replies(&mocks.proxied_origin_path("/repo/config"), [Reply::ok("")]);
    let client = mocks.start_local_proxy();
    for (path, status) in [("/repo/config", 200), ("/missing/config", 502), ("/hV7sQ2pLx9KdTz4R/config", 502)] {
        assert_eq!(
            client.get(&format!("/-/check{}", mocks.proxied_origin_path(path)), &[]).await.status,
            status,
            "{path}"
        );
    }

    mocks.node.set_replies("/-/health", [Reply::status(503)]);
    let check = client.get(&format!("/-/check{}", mocks.proxied_origin_path("/repo/config")), &[]).await;
    assert!(check.header("imirror-error").contains("cannot write to its cache"));
    assert_eq!(mocks.node.requests_containing("config").len(), 2);
}

#[tokio::test]
async fn registry_is_reported_only_if_neither_a_tunnel_nor_a_direct_connection_works() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let path = format!("/-/check/registries/{},127.0.0.1:9", mocks.origin.address);
    client.get(&path, &[]).await.assert_body_and_source(b"", "");
    mocks.node.set_replies("/-/tunnels/127.0.0.1", [Reply::status(403)]);
    client.get(&path, &[]).await.assert_body_and_source(b"127.0.0.1:9 127.0.0.1:9\n", "");
}

#[tokio::test]
async fn host_is_reported_as_refused_only_after_a_403_from_the_node() {
    let mocks = MockNodeAndOrigin::new().await;
    let package = "packages/00/00/00/sample-1.0-py3-none-any.whl";
    let by_digest = |host: &str| format!("/by-digest/sha256:{}/{host}/{package}", "00".repeat(32));
    mocks.node.set_replies(&by_digest("allowed.example.org"), [Reply::status(504)]);
    mocks.node.set_replies(&by_digest("other.example.org"), [Reply::status(403)]);
    let response = mocks.start_local_proxy().get("/-/check/refused/allowed.example.org,other.example.org", &[]).await;
    response.assert_body_and_source(b"other.example.org\n", "");
}

#[tokio::test]
async fn configured_upstream_proxy_is_used_and_never_bypassed() {
    let mocks = MockNodeAndOrigin::new().await;
    let upstream = MockServer::start(None).await;
    mocks.origin.set_replies("/simple/a/", [Reply::ok("page")]);
    mocks.node.tunnel_to(mocks.origin.address);
    let upstream_proxies = crate::proxy::ProxyVariables::parse(
        |_| None,
        &format!("https_proxy=http://user:password@{}", upstream.address),
    );
    let client = ProxyClient::start_with_settings(Settings { upstream_proxies, ..mocks.proxy_settings() });
    let refused = client.get(&mocks.proxied_origin_path("/simple/a/"), &[]).await;
    assert_eq!((refused.status, mocks.origin.connection_count()), (307, 0));
    assert!(!refused.header("imirror-error").contains("password"));
    upstream.tunnel_to(mocks.origin.address);
    client.get(&mocks.proxied_origin_path("/simple/a/"), &[]).await.assert_body_and_source(b"page", "");
    assert!(upstream.requests_containing("")[1].headers().contains_key("proxy-authorization"));
}

#[tokio::test]
async fn unreachable_origin_is_reached_through_the_nodes_tunnel() {
    let mocks = MockNodeAndOrigin::new().await;
    let (_socket, unreachable) = closed_port();
    mocks.origin.set_replies("/simple/a/", [Reply::ok("page")]);
    mocks.node.tunnel_to(mocks.origin.address);
    let client = mocks.start_local_proxy();
    for _ in 0..3 {
        client.get(&format!("/HTTPS///{unreachable}/simple/a/"), &[]).await.assert_body_and_source(b"page", "");
    }
    assert_eq!(mocks.origin.connection_count(), 1);
}

#[tokio::test]
async fn relay_passes_method_credentials_and_bodies_through() {
    let mocks = MockNodeAndOrigin::new().await;
    mocks.origin.set_replies("/upload", [Reply::status(302).header("location", "/elsewhere")]);
    let proxy = Proxy::new(mocks.proxy_settings());
    let url = Url::parse(&mocks.origin_url("/upload")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = service_fn(move |request| {
        let proxy = proxy.clone();
        let url = url.clone();
        async move {
            Ok::<_, Infallible>(stream_origin_response(relay_request_to_origin(&proxy, request, &url).await.unwrap()))
        }
    });
    spawn(async move {
        let stream = TokioIo::new(listener.accept().await.unwrap().0);
        let _ = hyper::server::conn::http1::Builder::new().serve_connection(stream, service).await;
    });
    let upload = Bytes::from(vec![7; 1 << 20]);
    let received = send_request(address, Method::PUT, "/", &[("authorization", "Bearer secret")], upload.clone()).await;
    assert_eq!((received.status, received.header("location")), (302, "/elsewhere"));
    assert_eq!(received.body, Some(Bytes::from("an error page")));
    let request = &mocks.origin.requests_containing("/upload")[0];
    assert!(request.method() == Method::PUT && *request.body() == upload);
    assert_eq!(request.headers()["authorization"], "Bearer secret");
}

#[tokio::test(start_paused = true)]
async fn proxy_exits_when_idle_but_not_while_a_connection_is_open() {
    let mocks = MockNodeAndOrigin::new().await;
    let idle_timeout = Duration::from_secs(1);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let connection = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let serving =
        server::serve(Proxy::new(mocks.proxy_settings()), vec![(ListenerRole::Main, listener)], Some(idle_timeout));
    let mut serving = std::pin::pin!(serving);
    assert!(tokio::time::timeout(10 * idle_timeout, &mut serving).await.is_err());
    drop(connection);
    serving.await.unwrap();
}
