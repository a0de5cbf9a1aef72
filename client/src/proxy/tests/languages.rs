//! Tests how the local proxy serves Hugging Face files, conda packages and Go modules.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::Method;
use imirror_common::digest::Digest;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::mock::{
    MockNodeAndOrigin, ProxyClient, ReceivedResponse, Reply, ResponseFault, closed_port, new_certificate, send_request,
    sha256,
};
use crate::proxy::Settings;
use crate::proxy::adapters::ListenerRole;

const MODEL_COMMIT_ID: &str = "0123456789abcdef0123456789abcdef01234567";
const MODEL_PATH: &str = "/lab/tiny/resolve/main/model.bin";
const HEADERS_WITH_TOKEN: &[(&str, &str)] =
    &[("authorization", "Bearer secret"), ("user-agent", "hf/None; hf_hub/2.8.0; python/3")];

fn by_digest_path_on_node(mocks: &MockNodeAndOrigin, digest: &Digest, path: &str) -> String {
    format!("/by-digest/{digest}/{}{path}", mocks.origin.address)
}

fn model_path_at_commit() -> String {
    MODEL_PATH.replace("main", MODEL_COMMIT_ID)
}

/// Returns the redirect with which the Hugging Face Hub announces the digest and size of a large file with this
/// content.
fn lfs_redirect_reply(content: &[u8]) -> Reply {
    Reply::status(302)
        .header("location", "https://storage.example.org/signed")
        .header("x-linked-etag", format!("\"{}\"", sha256(content).hex()))
        .header("x-linked-size", content.len())
        .header("x-repo-commit", MODEL_COMMIT_ID)
        .header("x-xet-hash", "1")
}

async fn send_head_request(client: &ProxyClient, target: &str, headers: &[(&'static str, &str)]) -> ReceivedResponse {
    send_request(client.0.address(), Method::HEAD, target, headers, Bytes::new()).await
}

#[tokio::test]
async fn node_serves_public_model_at_the_resolved_commit_and_never_receives_the_token() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    mocks.origin.set_replies(MODEL_PATH, [lfs_redirect_reply(b"weights"), lfs_redirect_reply(b"newer weights")]);
    mocks.origin.set_replies(&model_path_at_commit(), [lfs_redirect_reply(b"weights")]);
    mocks.node.set_replies(
        &by_digest_path_on_node(&mocks, &sha256(b"weights"), &model_path_at_commit()),
        [Reply::ok("weights")],
    );
    let target = send_head_request(&client, MODEL_PATH, HEADERS_WITH_TOKEN).await.header("location").to_owned();
    let head_response = send_head_request(&client, &target, HEADERS_WITH_TOKEN).await;
    assert_eq!((head_response.header("x-repo-commit"), head_response.header("content-length")), (MODEL_COMMIT_ID, "7"));
    client.get(&target, HEADERS_WITH_TOKEN).await.assert_body_and_source(b"weights", "node");
    client.get(&target, &[("range", "bytes=3-")]).await.assert_body_and_source(b"weights", "node");
    mocks.origin.set_replies(&model_path_at_commit(), [Reply::ok("weights")]);
    assert_eq!(client.get(&target, &[("range", "bytes=0-1")]).await.body.unwrap(), "we");
    assert!(mocks.node.requests_containing("/").iter().all(|request| !request.headers().contains_key("authorization")));
}

#[tokio::test]
async fn node_that_announces_another_length_than_the_hub_is_bypassed() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    let digest = sha256(b"weights");
    mocks.origin.set_replies(&model_path_at_commit(), [Reply::ok("weights")]);
    mocks.node.set_replies(
        &by_digest_path_on_node(&mocks, &digest, &model_path_at_commit()),
        [Reply::ok(vec![0; 1 << 20]).with_fault(ResponseFault::Endless)],
    );
    let target = format!("/-/file/{}/7{}", digest.hex(), model_path_at_commit());
    client.get(&target, &[]).await.assert_body_and_source(b"weights", "origin");
}

#[tokio::test]
async fn resumed_download_is_redirected_to_the_hub_only_if_it_began_there() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    let target = format!("/-/file/{}/7{}", sha256(b"weights").hex(), model_path_at_commit());
    let refused = client.get(&target, &[("range", "bytes=3-")]).await;
    assert!(refused.status == 502 && refused.header("x-error-message").contains("404"));
    assert_eq!(client.get(&target, &[]).await.status, 307);
    assert_eq!(client.get(&target, &[("range", "bytes=3-")]).await.status, 307);
}

#[tokio::test]
async fn forged_start_of_a_model_is_replaced_even_if_the_hub_then_refuses_anonymous_requests() {
    let mocks = MockNodeAndOrigin::new().await;
    let model = vec![1; 17 << 20];
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    let node_path = by_digest_path_on_node(&mocks, &sha256(&model), &model_path_at_commit());
    mocks.node.set_replies(&node_path, [Reply::ok(vec![0; model.len()])]);
    mocks.origin.set_replies(MODEL_PATH, [lfs_redirect_reply(&model)]);
    let target = send_head_request(&client, MODEL_PATH, &[]).await.header("location").to_owned();
    assert!(client.get(&target, &[]).await.body.is_none());
    assert_eq!(client.get(MODEL_PATH, &[("range", "bytes=3-")]).await.status, 502);
    for status in [429, 401] {
        mocks.origin.set_replies(&model_path_at_commit(), [Reply::status(status), Reply::ok(model.clone())]);
        let target = send_head_request(&client, MODEL_PATH, HEADERS_WITH_TOKEN).await.header("location").to_owned();
        let resumed = client.get(&target, &[HEADERS_WITH_TOKEN[0], ("range", "bytes=3-")]).await;
        resumed.assert_body_and_source(&model, "origin; the request has a query string or a token");
    }
    let downloads = mocks.origin.downloads_containing(&model_path_at_commit());
    assert!(downloads.iter().all(|request| request.headers().contains_key("authorization")));
}

#[tokio::test]
async fn request_for_xet_metadata_is_relayed_as_a_request_for_the_redirect() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    for path in [MODEL_PATH, &model_path_at_commit()] {
        mocks.origin.set_replies(path, [lfs_redirect_reply(b"weights")]);
    }
    let headers = [HEADERS_WITH_TOKEN, &[("accept", "application/vnd.xet-fileinfo+json")]].concat();
    assert_eq!(send_head_request(&client, MODEL_PATH, &headers).await.status, 307);
    assert!(mocks.origin.requests_containing("").iter().all(|request| !request.headers().contains_key("accept")));
}

#[tokio::test]
async fn bucket_listing_is_unchanged_and_a_browser_is_redirected_to_the_hub() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = "/api/buckets/lab/tiny/tree/data";
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    let listing = json!([{"size": 7, "xetHash": "1"}]).to_string();
    mocks.origin.set_replies(path, [Reply::ok(listing.clone())]);
    assert_eq!(client.get(path, HEADERS_WITH_TOKEN).await.body.unwrap(), listing);
    let response = client.get("/lab/tiny", &[("sec-fetch-site", "none")]).await;
    assert_eq!(response.header("location"), mocks.origin_url("/lab/tiny"));
}

#[tokio::test]
async fn gated_models_old_clients_and_uploads_bypass_the_cache() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    mocks.origin.set_replies(MODEL_PATH, [lfs_redirect_reply(b"weights")]);
    mocks.origin.set_replies(&model_path_at_commit(), [Reply::status(401)]);
    for headers in [HEADERS_WITH_TOKEN, &[("user-agent", "hf_hub/0.34.4; python/3")], &[("user-agent", "hf_hub/1.4.1")]]
    {
        let response = send_head_request(&client, MODEL_PATH, headers).await;
        assert_eq!((response.status, response.header("x-xet-hash")), (302, "1"), "{headers:?}");
    }
    send_request(client.0.address(), Method::POST, "/api/commit", HEADERS_WITH_TOKEN, "notes".into()).await;
    let upload = &mocks.origin.requests_containing("/api/commit")[0];
    assert_eq!(
        (&upload.body()[..], upload.headers()["authorization"].to_str().unwrap()),
        (&b"notes"[..], HEADERS_WITH_TOKEN[0].1)
    );
    assert!(mocks.node.requests_containing("tiny").is_empty());
}

#[tokio::test]
async fn hub_file_listing_keeps_xet_hashes_only_for_huge_files_and_links_to_the_proxy() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = "/api/models/lab/tiny/tree/main";
    let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, mocks.proxy_settings());
    let huge = json!({"size": 60_000_000_000_u64, "xetHash": "2"});
    let listing = Reply::ok(json!([{"size": 7, "xetHash": "1"}, huge]).to_string());
    mocks.origin.set_replies(path, [listing.header("link", format!("<{}>; rel=\"next\"", mocks.origin_url("/2")))]);
    let response = client.get(path, HEADERS_WITH_TOKEN).await;
    assert_eq!(response.header("link"), format!("<http://{}/2>; rel=\"next\"", client.0.address()));
    assert_eq!(response.body.unwrap(), json!([{"size": 7}, huge]).to_string());

    let too_long_to_parse = format!("[{}{{\"size\":7,\"xetHash\":1}}]", "{},".repeat(50_000));
    mocks.origin.set_replies(path, [Reply::ok(too_long_to_parse.clone())]);
    assert!(client.get(path, HEADERS_WITH_TOKEN).await.body.unwrap() == too_long_to_parse);
}

#[tokio::test]
async fn unreachable_hub_closes_the_connection_but_an_invalid_certificate_is_explained() {
    let mocks = MockNodeAndOrigin::new().await;
    let (_socket, closed) = closed_port();
    let offline = || Settings { hub_host: closed.to_string(), ..mocks.proxy_settings() };
    let distrusting = Settings { tls: Some(new_certificate().1), ..mocks.proxy_settings() };
    for (settings, version, status) in
        [(offline(), 2, None), (offline(), 1, Some("502")), (distrusting, 2, Some("502"))]
    {
        let client = ProxyClient::start_with_role(ListenerRole::HuggingFace, settings);
        let mut stream = tokio::net::TcpStream::connect(client.0.address()).await.unwrap();
        let request = format!("GET /api/models HTTP/1.0\r\nUser-Agent: hf_hub/{version}.0\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response.split(' ').nth(1), status, "{response}");
    }
}

fn zstd_reply(bytes: &[u8]) -> Reply {
    Reply::ok(zstd::encode_all(bytes, 1).unwrap())
}

#[tokio::test]
async fn conda_package_is_verified_against_the_whole_index_which_reloads_for_a_new_release() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let files = ["a-b-1-0.conda", "a-b-2-0.conda"];
    let index = |file: &str| json!({"packages.conda": {file: {"sha256": sha256(file.as_bytes()).hex()}}}).to_string();
    mocks.origin.set_replies("/bio/noarch/repodata.json.zst", files.map(|file| zstd_reply(index(file).as_bytes())));
    for (file, from_node, source) in [(files[0], files[0], "node"), (files[1], "forged", "origin")] {
        let path = format!("/bio/noarch/{file}");
        mocks.origin.set_replies(&path, [Reply::ok(file)]);
        mocks
            .node
            .set_replies(&by_digest_path_on_node(&mocks, &sha256(file.as_bytes()), &path), [Reply::ok(from_node)]);
        client
            .get(&format!("/conda/{}{path}", mocks.origin.address), &[])
            .await
            .assert_body_and_source(file.as_bytes(), source);
    }
    for path in ["/bio/noarch/repodata.json", "/bio/noarch/unlisted-1-0.conda", "/t/secret/bio/noarch/a-b-1-0.conda"] {
        let response = client.get(&format!("/conda/{}{path}", mocks.origin.address), &[]).await;
        assert_eq!(response.header("location"), mocks.origin_url(path));
    }
}

#[tokio::test]
async fn conda_package_digest_is_found_in_sharded_repodata() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = "/forge/noarch/a-b-1-0.tar.bz2";
    let digest = sha256(b"package");
    let shard = sha256(b"shard").hex();
    let index = json!({"info": {"shards_base_url": "./shards"}, "shards": {"a-b": shard}});
    let records = json!({"packages": {"a-b-1-0.tar.bz2": {"sha256": digest.hex()}}});
    for (file, content) in [("repodata_shards".to_owned(), index), (format!("shards/{shard}"), records)] {
        mocks.origin.set_replies(
            &format!("/forge/noarch/{file}.msgpack.zst"),
            [zstd_reply(&rmp_serde::to_vec(&content).unwrap())],
        );
    }
    mocks.node.set_replies(&by_digest_path_on_node(&mocks, &digest, path), [Reply::ok("package")]);
    let client = mocks.start_local_proxy();
    client.get(&format!("/conda/{}{path}", mocks.origin.address), &[]).await.assert_body_and_source(b"package", "node");
}

#[tokio::test]
async fn silent_conda_channel_does_not_delay_another_channel() {
    let mocks = MockNodeAndOrigin::new().await;
    let index = json!({"packages": {"a-1-0.conda": {"sha256": sha256(b"package").hex(), "size": 7}}}).to_string();
    mocks.origin.set_replies("/fast/noarch/repodata.json.zst", [zstd_reply(index.as_bytes())]);
    mocks.origin.set_replies("/fast/noarch/a-1-0.conda", [Reply::ok("package")]);
    mocks
        .origin
        .set_replies("/slow/noarch/repodata_shards.msgpack.zst", [Reply::ok("").with_fault(ResponseFault::Silent)]);
    let client = mocks.start_local_proxy();
    let get =
        async |channel| client.get(&format!("/conda/{}/{channel}/noarch/a-1-0.conda", mocks.origin.address), &[]).await;
    let fast = async {
        while mocks.origin.requests_containing("/slow/").is_empty() {
            tokio::task::yield_now().await;
        }
        get("fast").await
    };
    tokio::select! {
        _ = get("slow") => panic!("the request to the silent channel ended first"),
        response = fast => response.assert_body_and_source(b"package", "origin"),
    }
}

#[tokio::test]
async fn conda_resumes_at_a_channel_that_the_proxy_cannot_read() {
    let mocks = MockNodeAndOrigin::new().await;
    let path = "/forge/noarch/a-1-0.conda";
    let target = format!("/conda/{}{path}", mocks.origin.address);
    let response = mocks.start_local_proxy().get(&target, &[("range", "bytes=3-")]).await;
    assert_eq!(response.header("location"), mocks.origin_url(path));
}

#[tokio::test]
async fn go_gets_404_for_private_modules_other_files_and_archives_that_do_not_match() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let host = mocks.origin.address;
    let digest = BASE64_STANDARD.encode([7; 32]);
    let record = format!("1\nexample.org/m v1.0.0/go.mod h1:AA==\nexample.org/m v1.0.0 h1:{digest}\n");
    mocks.origin.set_replies("/lookup/example.org/m@v1.0.0", [Reply::ok(record)]);
    mocks.origin.set_replies("/example.org/m/@v/v1.0.0.zip", [Reply::ok("not the archive")]);
    for file in ["m/@v/list", "private/@v/v1.0.0.zip", "m/@v/v1.0.0.zip"] {
        assert_eq!(client.get(&format!("/go/{host}/{host}/example.org/{file}"), &[]).await.status, 404, "{file}");
    }
    let requests = mocks.node.requests_containing("example.org");
    let expected = format!("/by-digest/h1:{}/{host}/example.org/m/@v/v1.0.0.zip", "07".repeat(32));
    assert_eq!(requests.iter().map(|request| request.uri().to_string()).collect::<Vec<_>>(), [expected]);
}
