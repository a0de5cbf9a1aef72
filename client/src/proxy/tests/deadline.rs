//! Tests in virtual time when a response begins, and that an early response skips no check.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::Method;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::{Instant, advance, timeout};

use super::mock::{MockNodeAndOrigin, MockServer, Reply, ResponseFault, receive_headers, sha256};
use crate::proxy::adapters::ListenerRole;
use crate::proxy::deadline::DEADLINE;
use crate::proxy::{Proxy, Settings, server, spawn};

const CONTENT: &[u8] = b"the content of a layer";

/// A tool with a timeout of ten seconds can wait for one such response, but not for two.
const SLOW_RESPONSE: Duration = Duration::from_secs(6);

/// After this much real time, the virtual clock runs freely, so that a stuck test fails instead of hanging.
const STUCK_TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A local proxy that shares the test's clock, which moves only when the test advances it.
struct Fixture {
    mocks: MockNodeAndOrigin,
    address: SocketAddr,
    path: String,
    _clock_guard: mpsc::Sender<()>,
}

impl Fixture {
    async fn new() -> Self {
        // Unless a blocking task is running, tokio advances a paused clock while bytes are still in a socket.
        let (clock_guard, test_ended) = mpsc::channel();
        tokio::task::spawn_blocking(move || test_ended.recv_timeout(STUCK_TEST_TIMEOUT));

        let mocks = MockNodeAndOrigin::new().await;
        let proxy = Proxy::new(Settings { hold_back_time: DEADLINE, ..mocks.proxy_settings() });
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        spawn(server::serve(proxy, vec![(ListenerRole::Main, listener)], None).map(drop));
        Self { mocks, address, path: format!("/v2/team/a/blobs/{}", sha256(CONTENT)), _clock_guard: clock_guard }
    }

    /// Requests the file, and lets `time` pass once `server` has received `requests` requests for it. Asserts that the
    /// response begins without any further time passing, and returns its body.
    async fn body_after(&self, server: &MockServer, requests: usize, time: Duration) -> Incoming {
        let start = Instant::now();
        let target = format!("{}?ns={}", self.path, self.mocks.origin.address);
        let request = receive_headers(self.address, Method::GET, &target, &[], Bytes::new());
        let (response, ()) = tokio::join!(request, self.advance_after(server, requests, time));
        assert_eq!((response.status().as_u16(), start.elapsed()), (200, time));
        response.into_body()
    }

    async fn advance_after(&self, server: &MockServer, requests: usize, time: Duration) {
        timeout(STUCK_TEST_TIMEOUT, server.wait_for_requests(&self.path, requests)).await.unwrap();
        advance(time).await;
    }
}

#[tokio::test(start_paused = true)]
async fn two_slow_responses_of_the_origin_do_not_add_up() {
    let fixture = Fixture::new().await;
    let origin = &fixture.mocks.origin;
    let slow = Reply::ok(CONTENT).after(SLOW_RESPONSE);
    origin.set_replies(&fixture.path, [slow.clone().with_fault(ResponseFault::HangUpAfter(5)), slow]);

    let body = fixture.body_after(origin, 1, SLOW_RESPONSE).await;
    fixture.advance_after(origin, 2, SLOW_RESPONSE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), CONTENT);
}

#[tokio::test(start_paused = true)]
async fn deadline_releases_the_held_bytes_and_keeps_the_request_for_the_rest() {
    let fixture = Fixture::new().await;
    let origin = &fixture.mocks.origin;
    let interrupted = Reply::ok(CONTENT).with_fault(ResponseFault::HangUpAfter(5));
    origin.set_replies(&fixture.path, [interrupted.clone(), interrupted, Reply::ok(CONTENT).after(SLOW_RESPONSE)]);

    let mut body = fixture.body_after(origin, 3, DEADLINE).await;
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), CONTENT[..5]);
    advance(SLOW_RESPONSE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), CONTENT[5..]);
    assert_eq!(origin.requests_containing(&fixture.path).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn response_begins_at_the_deadline_while_the_body_is_stalled() {
    for offset in [0, 5] {
        let fixture = Fixture::new().await;
        let node = &fixture.mocks.node;
        node.set_replies(&fixture.path, [Reply::ok(CONTENT).with_fault(ResponseFault::StallAfter(offset))]);
        drop(fixture.body_after(node, 1, DEADLINE).await);
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_responds_after_the_deadline_is_not_bypassed() {
    let fixture = Fixture::new().await;
    let node = &fixture.mocks.node;
    node.set_replies(&fixture.path, [Reply::ok(CONTENT).after(SLOW_RESPONSE)]);

    let body = fixture.body_after(node, 1, SLOW_RESPONSE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), CONTENT);
    assert_eq!(fixture.mocks.origin.connection_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn digest_and_length_are_still_checked_after_the_deadline() {
    let forged = Reply::ok(vec![0; 1 << 20]);
    for reply in [forged.clone(), forged.with_fault(ResponseFault::Endless)] {
        let fixture = Fixture::new().await;
        let node = &fixture.mocks.node;
        node.set_replies(&fixture.path, [reply.after(DEADLINE)]);
        fixture.mocks.origin.set_replies(&fixture.path, [Reply::ok(CONTENT)]);

        let body = fixture.body_after(node, 1, DEADLINE).await;
        assert!(body.collect().await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn forged_empty_file_is_replaced_even_after_the_deadline() {
    let fixture = Fixture::new().await;
    let node = &fixture.mocks.node;
    node.set_replies(&fixture.path, [Reply::ok("").after(SLOW_RESPONSE)]);
    fixture.mocks.origin.set_replies(&fixture.path, [Reply::ok(CONTENT)]);

    let body = fixture.body_after(node, 1, SLOW_RESPONSE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), CONTENT);
}

#[tokio::test(start_paused = true)]
async fn wrong_file_from_a_late_node_is_replaced_by_the_origins() {
    let fixture = Fixture::new().await;
    let node = &fixture.mocks.node;
    node.set_replies(&fixture.path, [Reply::ok(CONTENT.to_ascii_uppercase()).after(SLOW_RESPONSE)]);
    fixture.mocks.origin.set_replies(&fixture.path, [Reply::ok(CONTENT)]);

    let body = fixture.body_after(node, 1, SLOW_RESPONSE).await;
    assert_eq!(body.collect().await.unwrap().to_bytes(), CONTENT);
}
