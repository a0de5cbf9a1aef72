//! Tests how the local proxy serves container images.

use bytes::Bytes;
use http::Method;

use super::mock::{MockNodeAndOrigin, MockServer, ProxyClient, Reply, ResponseFault, send_request, sha256};
use crate::nodes::NodeSettingsSource;
use crate::proxy::Settings;

const MANIFEST: &str = r#"{"mediaType": "application/vnd.oci.image.manifest.v1+json", "layers": []}"#;
const MANIFEST_BY_TAG_PATH: &str = "/v2/team/a/manifests/latest";

fn manifest_path() -> String {
    format!("/v2/team/a/manifests/{}", sha256(MANIFEST.as_bytes()))
}

fn bearer_auth_challenge(mocks: &MockNodeAndOrigin) -> Reply {
    Reply::status(401).header("www-authenticate", format!("Bearer realm=\"{}\"", mocks.origin_url("/token")))
}

/// Returns the registry API `path` as podman requests it from a mirror, with the registry's address after `/v2/`.
fn podman_request_target(mocks: &MockNodeAndOrigin, path: &str) -> String {
    path.replacen("/v2/", &format!("/v2/{}/", mocks.origin.address), 1)
}

#[tokio::test]
async fn registry_resolves_the_tag_and_the_node_serves_the_manifest() {
    let mocks = MockNodeAndOrigin::new().await;
    let digest = sha256(MANIFEST.as_bytes());
    mocks.origin.set_replies(
        MANIFEST_BY_TAG_PATH,
        [bearer_auth_challenge(&mocks), Reply::ok("").header("docker-content-digest", &digest)],
    );
    mocks.origin.set_replies("/token", [Reply::ok(format!(r#"{{"token": "anonymous", "expires_in": {}}}"#, u64::MAX))]);
    mocks.node.set_replies(&manifest_path(), [Reply::ok(MANIFEST).header("content-type", "text/html")]);
    let client = mocks.start_local_proxy();
    assert_eq!(client.get("/v2/", &[]).await.status, 200);
    let received = client.get(&podman_request_target(&mocks, MANIFEST_BY_TAG_PATH), &[]).await;
    received.assert_body_and_source(MANIFEST.as_bytes(), "node");
    assert_eq!(received.header("content-type"), "application/vnd.oci.image.manifest.v1+json");
    let head_response = send_request(
        client.0.address(),
        Method::HEAD,
        &podman_request_target(&mocks, MANIFEST_BY_TAG_PATH),
        &[],
        Bytes::new(),
    )
    .await;
    assert_eq!(head_response.header("docker-content-digest"), digest.to_string());
    assert_eq!(head_response.header("content-length"), MANIFEST.len().to_string());

    let lookups = mocks.origin.requests_containing(MANIFEST_BY_TAG_PATH);
    assert!(lookups.iter().all(|request| request.method() == Method::HEAD));
    assert_eq!(lookups[2].headers()["authorization"], "Bearer anonymous");
    assert_eq!(
        (mocks.origin.requests_containing("/token").len(), mocks.node.requests_containing("latest").len()),
        (1, 0)
    );
    assert!(mocks.node.requests_containing("").iter().all(|request| !request.headers().contains_key("authorization")));
}

#[tokio::test]
async fn manifest_by_digest_is_verified_completely() {
    let mocks = MockNodeAndOrigin::new().await;
    for bad_reply in
        [Reply::ok(MANIFEST.replace("[]", "{}")), Reply::ok(vec![b' '; 1 << 16]).with_fault(ResponseFault::Endless)]
    {
        mocks.node.set_replies(&manifest_path(), [bad_reply.clone()]);
        mocks.origin.set_replies(&manifest_path(), [Reply::ok(MANIFEST), bad_reply]);
        let client = mocks.start_local_proxy();
        let target = podman_request_target(&mocks, &manifest_path());
        client.get(&target, &[]).await.assert_body_and_source(MANIFEST.as_bytes(), "origin");
        assert_eq!(client.get(&target, &[]).await.status, 404);
    }
}

#[tokio::test]
async fn private_image_missing_node_or_invalid_request_gets_404() {
    let mocks = MockNodeAndOrigin::new().await;
    mocks.origin.set_replies(MANIFEST_BY_TAG_PATH, [bearer_auth_challenge(&mocks)]);
    let client = mocks.start_local_proxy();
    for token in
        [Reply::ok(r#"{"token": "refused"}"#), Reply::ok(vec![b' '; 1 << 16]).with_fault(ResponseFault::Endless)]
    {
        mocks.origin.set_replies("/token", [token]);
        let private = client.get(&podman_request_target(&mocks, MANIFEST_BY_TAG_PATH), &[]).await;
        assert_eq!((private.status, private.header("www-authenticate")), (404, ""));
    }
    assert!(mocks.node.requests_containing("/v2/").is_empty());
    let without_node = ProxyClient::start_with_settings(Settings {
        nodes: NodeSettingsSource::Unauthenticated(Vec::new()),
        ..mocks.proxy_settings()
    });
    assert_eq!(without_node.get("/v2/", &[]).await.status, 404);
    assert_eq!(without_node.get(&podman_request_target(&mocks, MANIFEST_BY_TAG_PATH), &[]).await.status, 404);
    for invalid_target in
        ["/v2/a/manifests/1?ns=%00", "/v2/a/manifests/1?ns=a%0Ab", "/v2/a/manifests/%0A", "/v2/a/tags/list?ns=@"]
    {
        assert_eq!(client.get(invalid_target, &[]).await.status, 404, "{invalid_target}");
    }
}

#[tokio::test]
async fn layer_download_forwards_429_and_follows_a_redirect_without_the_token() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = format!("/v2/team/a/blobs/{}", sha256(b"layer"));
    let storage = MockServer::start(Some(mocks.acceptor.clone())).await;
    storage.set_replies("/signed", [Reply::ok("layer")]);
    let redirect = Reply::status(307).header("location", format!("https://{}/signed?key=1", storage.address));
    mocks
        .origin
        .set_replies(&path, [Reply::status(429).header("retry-after", 7), bearer_auth_challenge(&mocks), redirect]);
    mocks.origin.set_replies("/token", [Reply::ok(r#"{"token": "anonymous"}"#)]);
    let client = mocks.start_local_proxy();
    let target = podman_request_target(&mocks, &path);
    let limited = client.get(&target, &[]).await;
    assert_eq!((limited.status, limited.header("retry-after")), (429, "7"));
    client.get(&target, &[]).await.assert_body_and_source(b"layer", "origin");
    assert!(!storage.requests_containing("/signed")[0].headers().contains_key("authorization"));

    // A part of a file cannot be verified against the file's digest, so it never comes from a node.
    let part = client.get(&target, &[("range", "bytes=1-2")]).await;
    assert_eq!((part.status, part.body), (206, Some(Bytes::from("ay"))));
    assert_eq!(mocks.node.requests_containing(&path).len(), 2);
}

#[tokio::test]
async fn rate_limit_for_a_platform_manifest_is_forwarded_and_the_next_attempt_uses_the_registry() {
    let mocks = MockNodeAndOrigin::new().await;
    let index =
        format!(r#"{{"manifests": [{{"digest": "{}", "size": {}}}]}}"#, sha256(MANIFEST.as_bytes()), MANIFEST.len());
    let index_path = format!("/v2/team/a/manifests/{}", sha256(index.as_bytes()));
    mocks.node.set_replies(&index_path, [Reply::ok(index)]);
    mocks.origin.set_replies(&manifest_path(), [Reply::status(429), Reply::ok(MANIFEST)]);
    let client = mocks.start_local_proxy();
    let get = async |path: &str| client.get(&podman_request_target(&mocks, path), &[]).await;
    assert_eq!(get(&index_path).await.status, 200);
    let limited = get(&manifest_path()).await;
    assert!(limited.status == 429 && String::from_utf8_lossy(&limited.body.unwrap()).contains("TOOMANYREQUESTS"));
    assert_eq!(get(&index_path).await.status, 404);
    // Once the rate limit has ended, the index is served again.
    assert_eq!([get(&manifest_path()).await.status, get(&index_path).await.status], [200, 200]);
}

#[tokio::test]
async fn temporary_registry_error_is_forwarded_only_for_content_requested_by_digest() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer_path = format!("/v2/team/a/blobs/{}", sha256(b"layer"));
    let client = mocks.start_local_proxy();
    let manifest_path = manifest_path();
    for (status, for_layer, for_manifest) in [(429, 429, 404), (502, 502, 502), (504, 504, 504), (403, 404, 404)] {
        for (path, expected) in
            [(layer_path.as_str(), for_layer), (manifest_path.as_str(), for_manifest), (MANIFEST_BY_TAG_PATH, 404)]
        {
            mocks.origin.set_replies(path, [Reply::status(status).header("retry-after", 60)]);
            let received = client.get(&podman_request_target(&mocks, path), &[]).await;
            assert_eq!(received.status, expected, "{status} for {path}");
        }
    }
}

#[tokio::test]
async fn signature_gets_the_status_of_the_registry_even_without_a_node() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = "/v2/team/a/manifests/sha256-1.sig";
    let nodes = NodeSettingsSource::Unauthenticated(Vec::new());
    let client = ProxyClient::start_with_settings(Settings { nodes, ..mocks.proxy_settings() });
    for (status, expected) in [(200, 200), (404, 404), (429, 429), (401, 404)] {
        mocks.origin.set_replies(path, [Reply::status(status)]);
        assert_eq!(client.get(&podman_request_target(&mocks, path), &[]).await.status, expected);
    }
}
