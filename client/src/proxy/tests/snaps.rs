use bytes::Bytes;
use http::Method;
use imirror_common::digest::Algorithm;
use imirror_common::hashing::digest_of;
use serde_json::json;

use super::mock::{MockNodeAndOrigin, ProxyClient, ReceivedResponse, Reply, ResponseFault, closed_port, send_request};
use crate::proxy::{ProxyVariables, Settings};

const SNAP: &[u8] = b"the content of a snap";
const REFRESH_PATH: &str = "/v2/snaps/refresh";
const CREDENTIALS: [(&str, &str); 2] = [("authorization", "Macaroon secret"), ("x-device-authorization", "secret")];

fn snap_digest() -> String {
    digest_of(Algorithm::Sha3_384, SNAP).unwrap().hex()
}

fn path_on_proxy(mocks: &MockNodeAndOrigin) -> String {
    format!("/snap/{}/-/file/{}/{}/a.snap", mocks.origin.address, snap_digest(), SNAP.len())
}

fn refresh_body(url: &str) -> String {
    let download = json!({"sha3-384": snap_digest(), "size": SNAP.len(), "url": url});
    json!({"results": [{"snap": {"private": false, "download": download}}]}).to_string()
}

async fn refresh(
    mocks: &MockNodeAndOrigin,
    client: &ProxyClient,
    reply: Reply,
    headers: &[(&'static str, &str)],
) -> ReceivedResponse {
    mocks.origin.set_replies(REFRESH_PATH, [reply]);
    let target = format!("/snap/{}{REFRESH_PATH}", mocks.origin.address);
    send_request(client.0.address(), Method::POST, &target, headers, "actions".into()).await
}

#[tokio::test]
async fn refresh_is_relayed_with_credentials_and_rewritten_unless_it_is_for_a_brand_store() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let body = refresh_body(&mocks.origin_url("/a.snap"));
    let response = refresh(&mocks, &client, Reply::ok(body.clone()), &CREDENTIALS).await;
    assert_eq!(
        response.body.unwrap(),
        refresh_body(&format!("http://{}{}", client.0.address(), path_on_proxy(&mocks)))
    );
    let request = &mocks.origin.requests_containing(REFRESH_PATH)[0];
    assert!(request.body() == "actions" && CREDENTIALS.iter().all(|(name, value)| request.headers()[*name] == value));
    let response = refresh(&mocks, &client, Reply::ok(body.clone()), &[("snap-device-store", "brand")]).await;
    assert_eq!(response.body.unwrap(), body);
}

#[tokio::test]
async fn errors_and_huge_or_invalid_responses_are_relayed_unchanged() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let huge = refresh_body(&mocks.origin_url("/a.snap")) + &" ".repeat(5 << 20);
    for body in [huge.into(), "<html>".into(), "[".repeat(100_000).into(), Bytes::from_static(b"\xff"), Bytes::new()] {
        assert!(refresh(&mocks, &client, Reply::ok(body.clone()), &[]).await.body == Some(body));
    }
    let response =
        refresh(&mocks, &client, Reply::status(401).header("www-authenticate", "needs_refresh=1"), &[]).await;
    assert_eq!((response.status, response.header("www-authenticate")), (401, "needs_refresh=1"));
    assert_eq!(response.body.unwrap(), "an error page");
}

#[tokio::test]
async fn redirect_within_the_store_stays_on_the_local_proxy() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let local = format!("http://{}/snap/{}/v3?a=%2F", client.0.address(), mocks.origin.address);
    for (location, expected) in [("/v3?a=%2F", local.as_str()), ("https://example.org/a", "https://example.org/a")] {
        let response = refresh(&mocks, &client, Reply::status(307).header("location", location), &[]).await;
        assert_eq!(response.header("location"), expected);
    }
}

#[tokio::test]
async fn unreachable_store_is_left_to_snapd_unless_that_would_drop_credentials() {
    let client = MockNodeAndOrigin::new().await.start_local_proxy();
    let (_socket, store) = closed_port();
    let target = format!("/snap/{store}/v2/snaps/find?q=a+b%26c");
    assert_eq!(client.get(&target, &[]).await.header("location"), target.replace("/snap/", "https://"));
    for header in CREDENTIALS {
        assert_eq!(client.get(&target, &[header]).await.status, 502);
    }
}

#[tokio::test]
async fn unusable_proxy_is_reported_instead_of_redirecting_snapd() {
    let mocks = MockNodeAndOrigin::new().await;
    let upstream_proxies = ProxyVariables::parse(|_| None, "all_proxy=socks5://proxy.example.org");
    let client = ProxyClient::start_with_settings(Settings { upstream_proxies, ..mocks.proxy_settings() });
    let response = client.get(&format!("/snap/{}/v2/snaps/find", mocks.origin.address), &[]).await;
    assert_eq!((response.status, mocks.origin.connection_count()), (502, 0));
    assert!(response.header("imirror-error").contains("all_proxy"));
}

#[tokio::test]
async fn snap_comes_from_the_node_without_credentials_or_else_from_the_store() {
    for (reply, source) in [
        (Reply::ok(SNAP), "node"),
        (Reply::status(400), "origin"),
        (Reply::ok(SNAP.to_ascii_uppercase()), "origin"),
        (Reply::ok(SNAP).with_fault(ResponseFault::HangUpAfter(5)), "origin"),
    ] {
        let mocks = MockNodeAndOrigin::new().await;
        let path_on_node = format!("/by-digest/sha3-384:{}/{}/a.snap", snap_digest(), mocks.origin.address);
        mocks.node.set_replies(&path_on_node, [reply]);
        mocks.origin.set_replies("/a.snap", [Reply::ok(SNAP)]);
        mocks.start_local_proxy().get(&path_on_proxy(&mocks), &CREDENTIALS).await.assert_body_and_source(SNAP, source);
        assert!(!format!("{:?}", mocks.node.requests_containing("/")).contains("secret"));
    }
}

#[tokio::test]
async fn download_that_fails_anonymously_is_relayed_with_credentials() {
    let mocks = MockNodeAndOrigin::new().await;
    mocks.origin.set_replies("/a.snap", [Reply::status(401), Reply::ok(SNAP)]);
    assert_eq!(mocks.start_local_proxy().get(&path_on_proxy(&mocks), &CREDENTIALS).await.body.unwrap(), SNAP);
    assert!(mocks.origin.requests_containing("/a.snap")[1].headers().contains_key("x-device-authorization"));
}

#[tokio::test]
async fn download_is_resumed_from_the_store_without_a_node() {
    let mocks = MockNodeAndOrigin::new().await;
    let nodes = crate::nodes::NodeSettingsSource::Unauthenticated(Vec::new());
    let client = ProxyClient::start_with_settings(Settings { nodes, ..mocks.proxy_settings() });
    mocks.origin.set_replies("/a.snap", [Reply::ok(SNAP)]);
    client.get(&path_on_proxy(&mocks), &[("range", "bytes=5-")]).await;
    assert_eq!(mocks.origin.requests_containing("/a.snap")[0].headers()["range"], "bytes=5-");
}
