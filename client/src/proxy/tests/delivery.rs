//! Tests the local proxy's digest check and its fallback to the origin, with nodes that send wrong content, stall or
//! disconnect. The content is an image layer.

use std::time::Duration;

use bytes::Bytes;

use super::mock::{MockNodeAndOrigin, ProxyClient, ReceivedResponse, Reply, ResponseFault, closed_port, sha256};
use crate::nodes::NodeSettingsSource;
use crate::proxy::Settings;

/// The size of a file that is too large for the proxy to buffer completely. At the offset
/// `OFFSET_BEYOND_INITIAL_BUFFER`, the proxy has already begun to send the file to the client.
const STREAMED_FILE_BYTES: usize = 20 << 20;
const OFFSET_BEYOND_INITIAL_BUFFER: usize = 19 << 20;

struct ImageLayer {
    bytes: Bytes,
    path: String,
}

impl ImageLayer {
    /// Creates an image layer of `length` bytes, and makes the mock origin serve it.
    fn new(mocks: &MockNodeAndOrigin, length: usize) -> Self {
        // The byte pattern repeats every 251 bytes, a prime number, so that content from a wrong offset does not match.
        let bytes = Bytes::from((0..251).collect::<Vec<u8>>().repeat(length / 251 + 1)).slice(..length);
        let layer = Self { path: format!("/v2/team/a/blobs/{}", sha256(&bytes)), bytes };
        mocks.origin.set_replies(&layer.path, [layer.correct_reply()]);
        layer
    }

    fn correct_reply(&self) -> Reply {
        Reply::ok(self.bytes.clone())
    }

    fn corrupted_reply(&self) -> Reply {
        Reply::ok([b"x", &self.bytes[1..]].concat())
    }

    async fn get(
        &self,
        mocks: &MockNodeAndOrigin,
        client: &ProxyClient,
        headers: &[(&'static str, &str)],
    ) -> ReceivedResponse {
        client.get(&format!("{}?ns={}", self.path, mocks.origin.address), headers).await
    }
}

#[tokio::test]
async fn content_comes_from_the_node_over_one_connection() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    for length in [0, 1, 100_000, STREAMED_FILE_BYTES] {
        let layer = ImageLayer::new(&mocks, length);
        mocks.node.set_replies(&layer.path, [layer.correct_reply()]);
        let received = layer.get(&mocks, &client, &[]).await;
        received.assert_body_and_source(&layer.bytes, &format!("node {}", mocks.node.address));
        assert_eq!(received.header("content-length"), length.to_string());
    }
    // The node has two connections: one for the downloads, and one from the search for a node.
    assert_eq!((mocks.node.connection_count(), mocks.origin.downloads_containing("").len()), (2, 0));
}

#[tokio::test]
async fn small_forged_file_is_replaced_and_its_node_is_avoided() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let layer = ImageLayer::new(&mocks, 100_000);
    mocks.node.set_replies(&layer.path, [layer.corrupted_reply(), layer.correct_reply()]);
    let received = layer.get(&mocks, &client, &[]).await;
    received.assert_body_and_source(&layer.bytes, "origin");
    assert!(received.header("imirror-source").contains("does not match sha256:"));
    layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, "origin; no node");
    assert_eq!(mocks.node.requests_containing(&layer.path).len(), 1);
}

#[tokio::test]
async fn large_forged_file_is_cut_short_and_the_retry_starts_again() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let layer = ImageLayer::new(&mocks, STREAMED_FILE_BYTES);
    mocks.node.set_replies(&layer.path, [layer.corrupted_reply()]);
    let received = layer.get(&mocks, &client, &[]).await;
    assert!(received.status == 200 && received.body.is_none());
    let resumed = layer.get(&mocks, &client, &[("range", &format!("bytes={OFFSET_BEYOND_INITIAL_BUFFER}-"))]).await;
    resumed.assert_body_and_source(&layer.bytes, "origin");
}

#[tokio::test]
async fn forged_first_bytes_abort_a_download_that_resumes_from_the_origin() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer = ImageLayer::new(&mocks, STREAMED_FILE_BYTES);
    mocks.node.set_replies(
        &layer.path,
        [layer.corrupted_reply().with_fault(ResponseFault::HangUpAfter(OFFSET_BEYOND_INITIAL_BUFFER))],
    );
    assert!(layer.get(&mocks, &mocks.start_local_proxy(), &[]).await.body.is_none());
}

#[tokio::test]
async fn response_continues_from_the_origin_after_the_node_hangs_up() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer = ImageLayer::new(&mocks, STREAMED_FILE_BYTES);
    mocks.node.set_replies(
        &layer.path,
        [layer.correct_reply().with_fault(ResponseFault::HangUpAfter(OFFSET_BEYOND_INITIAL_BUFFER))],
    );
    for reply in [layer.correct_reply(), layer.correct_reply().with_fault(ResponseFault::IgnoresRange)] {
        mocks.origin.set_replies(&layer.path, [reply]);
        layer.get(&mocks, &mocks.start_local_proxy(), &[]).await.assert_body_and_source(&layer.bytes, "node");
    }
    assert!(
        mocks.origin.downloads_containing(&layer.path).iter().all(|request| request.headers().contains_key("range"))
    );
}

#[tokio::test]
async fn download_completes_from_the_origin_if_the_node_stalls_trickles_or_disconnects() {
    let mocks = MockNodeAndOrigin::new().await;
    for (length, fault) in [
        (1000, ResponseFault::Silent),
        (1000, ResponseFault::StallAfter(0)),
        (1000, ResponseFault::StallAfter(999)),
        (1000, ResponseFault::HangUpAfter(500)),
        (1 << 20, ResponseFault::Trickle),
        (STREAMED_FILE_BYTES, ResponseFault::StallAfter(OFFSET_BEYOND_INITIAL_BUFFER)),
    ] {
        let layer = ImageLayer::new(&mocks, length);
        mocks.node.set_replies(&layer.path, [layer.correct_reply().with_fault(fault)]);
        let client = ProxyClient::start_with_settings(Settings {
            progress_check_interval: Duration::from_millis(20),
            ..mocks.proxy_settings()
        });
        layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, "");
    }
}

#[tokio::test]
async fn node_that_sends_more_than_the_length_that_the_origin_states_is_replaced() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer = ImageLayer::new(&mocks, 1000);
    let too_long = Reply::ok(vec![0; STREAMED_FILE_BYTES]);
    for reply in [too_long.clone(), too_long.with_fault(ResponseFault::Endless)] {
        mocks.node.set_replies(&layer.path, [reply]);
        layer.get(&mocks, &mocks.start_local_proxy(), &[]).await.assert_body_and_source(&layer.bytes, "origin");
    }
}

#[tokio::test]
async fn origin_that_keeps_hanging_up_is_resumed_until_the_file_is_complete() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer = ImageLayer::new(&mocks, 10_000);
    let interrupted = layer.correct_reply().with_fault(ResponseFault::HangUpAfter(1000));
    mocks.origin.set_replies(&layer.path, vec![interrupted; 9].into_iter().chain([layer.correct_reply()]));
    layer.get(&mocks, &mocks.start_local_proxy(), &[]).await.assert_body_and_source(&layer.bytes, "origin");
}

#[tokio::test]
async fn tool_resumes_a_download_whose_start_came_from_the_origin() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let layer = ImageLayer::new(&mocks, STREAMED_FILE_BYTES);
    let interrupted = layer.correct_reply().with_fault(ResponseFault::HangUpAfter(OFFSET_BEYOND_INITIAL_BUFFER));
    mocks.origin.set_replies(&layer.path, [interrupted, Reply::status(503), layer.correct_reply()]);
    assert!(layer.get(&mocks, &client, &[]).await.body.is_none());
    let resumed = layer.get(&mocks, &client, &[("range", "bytes=1000-")]).await;
    assert!(resumed.status == 206 && resumed.body == Some(layer.bytes.slice(1000..)));
}

#[tokio::test]
async fn excluded_host_is_never_requested_from_a_node() {
    let mocks = MockNodeAndOrigin::new().await;
    let layer = ImageLayer::new(&mocks, 1000);
    let exclusions = crate::tools::Exclusions::parse("127.0.0.1");
    let client = ProxyClient::start_with_settings(Settings { exclusions, ..mocks.proxy_settings() });
    layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, "origin; the URL is excluded");
    assert!(mocks.node.requests_containing(&layer.path).is_empty());
}

#[tokio::test]
async fn next_node_is_used_after_a_failure() {
    let mocks = MockNodeAndOrigin::new().await;
    let second = MockNodeAndOrigin::new().await.node;
    let layer = ImageLayer::new(&mocks, 1000);
    mocks.node.set_replies(&layer.path, [layer.corrupted_reply()]);
    second.set_replies(&layer.path, [layer.correct_reply()]);
    let nodes = NodeSettingsSource::Unauthenticated(vec![mocks.node.address.to_string(), second.address.to_string()]);
    let client = ProxyClient::start_with_settings(Settings { nodes, ..mocks.proxy_settings() });
    layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, "origin");
    layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, &format!("node {}", second.address));
}

#[tokio::test]
async fn download_from_the_origin_is_resumed_and_verified_while_the_node_is_down() {
    let mocks = MockNodeAndOrigin::new().await;
    let (_socket, closed) = closed_port();
    let client = ProxyClient::start_with_settings(Settings {
        nodes: NodeSettingsSource::Unauthenticated(vec![closed.to_string()]),
        ..mocks.proxy_settings()
    });
    let layer = ImageLayer::new(&mocks, 100_000);
    mocks.origin.set_replies(
        &layer.path,
        [
            layer.correct_reply().with_fault(ResponseFault::HangUpAfter(50_000)),
            layer.correct_reply(),
            layer.corrupted_reply(),
        ],
    );
    layer.get(&mocks, &client, &[]).await.assert_body_and_source(&layer.bytes, "origin; no node");
    let refused = layer.get(&mocks, &client, &[]).await;
    assert!(refused.status == 404 && refused.header("imirror-error").contains("does not match"));
}

#[tokio::test]
async fn proxy_forwards_neither_credentials_to_a_node_nor_its_401_or_redirect_to_the_client() {
    let mocks = MockNodeAndOrigin::new().await;
    let client = mocks.start_local_proxy();
    let layer = ImageLayer::new(&mocks, 1000);
    let challenge = Reply::status(401).header("www-authenticate", "Basic realm=\"node\"");
    let redirect = Reply::status(307).header("location", format!("http://{}/elsewhere", mocks.node.address));
    for reply in [challenge, redirect, Reply::status(500), layer.correct_reply().header("www-authenticate", "Basic")] {
        mocks.node.set_replies(&layer.path, [reply]);
        let received = layer.get(&mocks, &client, &[("authorization", "Basic c2VjcmV0"), ("cookie", "secret")]).await;
        received.assert_body_and_source(&layer.bytes, "");
        assert_eq!([received.header("www-authenticate"), received.header("location")], ["", ""]);
    }
    let requests = mocks.node.requests_containing(&layer.path);
    assert_eq!((requests.len(), mocks.node.requests_containing("elsewhere").len()), (4, 0));
    assert!(
        requests.iter().flat_map(|request| request.headers().keys()).all(|name| name == "host" || name == "user-agent")
    );
}
