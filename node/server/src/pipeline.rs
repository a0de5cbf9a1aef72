//! Starts a client's pipelined HTTP requests early, which is called read-ahead.
//!
//! hyper reads a request only after it has sent the previous response, so every cache miss in a pipeline would cost a
//! round trip to upstream. A `RequestPipeline` sees the requests as they arrive, and starts the requests for repository
//! content early. Each such request is handled once, in the usual way, but its response is held back until hyper
//! reaches the request. Responses therefore stay in order, and are counted and logged as they would be without
//! read-ahead. `proxy/src/read_ahead.rs` has the limits.

use std::collections::VecDeque;
use std::mem::MaybeUninit;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, OptionFuture};
use futures_util::stream::FuturesUnordered;
use http::{HeaderName, HeaderValue, Method, Request};
use httparse::Status;
use hyper::body::Incoming;
use imirror_base::os::tasks;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_content::rules::carries_credentials;
use imirror_proxy::read_ahead::ReadAheadWindow;
use imirror_proxy::{ProxyResponse, RequestLineRef};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::client::{
    ClientConnectionState, REQUEST_HEADERS_MAX, ResponseFuture, into_http_response, response_needs_keep_alive_header,
};
use super::meter::ResponseRecorder;

/// Maximum number of pipelined requests per connection that are started before the earlier responses have been sent.
/// The limit exists because each response that waits to be sent keeps a file open.
const EARLY_STARTED_REQUESTS_MAX: usize = 32;

/// How long the upstream response to a pipelined request can stay unread while earlier responses are sent to the
/// client. After this time, the response is dropped and is requested again later. Otherwise, the upstream server would
/// close the stalled connection after about a minute, which would truncate the response.
const UNREAD_EARLY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request waits for its predecessor to reach the queue of an upstream server, where it may have to wait
/// for a connection. A predecessor that takes longer is probably waiting for a peer.
const ORDERING_WAIT_MAX: Duration = Duration::from_millis(5);

/// The pipelined requests that a client has sent on one connection and that hyper has not read yet. Dropping the
/// pipeline cancels the requests that have not started a download.
pub(super) struct RequestPipeline {
    client: Arc<ClientConnectionState>,
    queue: Mutex<PipelinedRequestQueue>,
}

#[derive(Default)]
struct PipelinedRequestQueue {
    requests: VecDeque<QueuedRequest>,
    /// The number of requests at the front of the queue that have either been started early, or been found unsuitable
    /// for an early start.
    considered: usize,
    /// Each task returns the time that its download took, if it has downloaded anything.
    running: FuturesUnordered<JoinHandle<Option<Duration>>>,
    window: ReadAheadWindow,
    /// Closes when the request after the last started one may begin.
    last_started: Option<oneshot::Receiver<()>>,
}

/// Makes the requests of a pipeline begin in order, and none while its predecessor waits for a connection. A request that
/// has begun holds the download lease for its file, so other nodes would wait for this client's whole queue.
struct StartOrder {
    predecessor: Option<oneshot::Receiver<()>>,
    successor: oneshot::Sender<()>,
}

struct QueuedRequest {
    /// The request line and the headers, as they were received.
    head: Box<[u8]>,
    started: Option<Box<EarlyStartedRequest>>,
}

struct EarlyStartedRequest {
    request: Request<()>,
    /// Receives the response from the task that handles the request early. This field is declared before `due_sender`,
    /// so that it is dropped first when the client disconnects. Otherwise, the task would see `due_sender` dropped
    /// first, and wrongly conclude that the response is about to be sent.
    response: oneshot::Receiver<(ProxyResponse, ResponseRecorder)>,
    /// Dropping this sender tells the task that handles the request that all earlier responses have been sent.
    due_sender: oneshot::Sender<()>,
}

/// Describes the client's input after the last complete pipelined request that was queued.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InputAfterQueuedRequests {
    /// An incomplete request begins at this offset.
    Incomplete(usize),
    /// The next request is malformed, has a body, ends the connection, or has an unsafe method (RFC 9112, section
    /// 9.3.2). No later request may be started early.
    Barrier,
}

impl RequestPipeline {
    pub(super) fn new(client: Arc<ClientConnectionState>) -> Arc<Self> {
        Arc::new(Self { client, queue: Mutex::default() })
    }

    /// Queues the complete requests at the start of `bytes`, and returns what follows them. Queueing stops at the first
    /// request that `accepts` rejects.
    pub(super) fn enqueue(&self, bytes: &[u8], accepts: impl Fn(&[u8]) -> bool) -> InputAfterQueuedRequests {
        split_requests(bytes, |head| {
            let is_accepted = self.client.permitted && accepts(head);
            if is_accepted {
                self.queue.lock().requests.push_back(QueuedRequest { head: head.into(), started: None });
            }
            is_accepted
        })
    }

    /// Returns whether a request is queued.
    pub(super) fn has_queued_requests(&self) -> bool {
        !self.queue.lock().requests.is_empty()
    }

    /// Clears the queue of pipelined requests unless `head`, the request that is about to be served, is first in the
    /// queue. If the two differ, the first queued request was handled elsewhere, for example refused by the central
    /// proxy, and the queue is out of date.
    pub(super) fn clear_queue_unless_first_request_is(&self, head: &[u8]) {
        let queue = &mut *self.queue.lock();
        if queue.requests.front().is_some_and(|first| *first.head != *head) {
            queue.requests.clear();
            queue.considered = 0;
        }
    }

    /// Returns the total length of the queued requests, in bytes.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.lock().requests.iter().map(|queued| queued.head.len()).sum()
    }

    /// Starts handling queued pipelined requests before hyper has read them. The number of such requests that run at
    /// once is limited. The calling task is woken when more requests can be started.
    pub(super) fn start_queued_requests(&self, cx: &mut Context<'_>) {
        let queue = &mut *self.queue.lock();
        loop {
            while let Poll::Ready(Some(finished)) = queue.running.poll_next_unpin(cx) {
                if let Ok(Some(body_time)) = finished {
                    queue.window.adjust(body_time);
                }
            }
            if queue.considered >= EARLY_STARTED_REQUESTS_MAX || queue.running.len() >= queue.window.size() {
                return;
            }
            let Some(queued) = queue.requests.get_mut(queue.considered) else { return };
            queue.considered += 1;
            if let Some(mut request) = parse_request(&queued.head).filter(|request| self.should_start_early(request)) {
                let requester = self.client.requester_for(&request);
                requester.set_early(true);
                request.extensions_mut().insert(requester);
                let (due_sender, due_receiver) = oneshot::channel();
                let (response_sender, response) = oneshot::channel();
                let (successor, started) = oneshot::channel();
                let order = StartOrder { predecessor: queue.last_started.replace(started), successor };
                let work =
                    handle_request_early(self.client.clone(), request.clone(), order, due_receiver, response_sender);
                queue.running.push(tasks::spawn("read ahead", work));
                queued.started = Some(Box::new(EarlyStartedRequest { request, due_sender, response }));
            }
        }
    }

    fn should_start_early(&self, request: &Request<()>) -> bool {
        let service = &self.client.service;
        let line = RequestLineRef::from_request(request.method(), request.uri(), request.headers());
        let client = self.client.connection.for_request(request.headers());
        line.is_none_or(|line| service.proxy.fast_path().find_hit(line, client, service.clock.now()).is_none())
            && is_anonymous_repository_get(request)
    }

    /// Responds to the request that hyper has just parsed. If any pipelined requests are queued, this request is the
    /// first of them.
    pub(super) fn handle(self: &Arc<Self>, request: Request<Incoming>) -> ResponseFuture {
        let started = {
            let queue = &mut *self.queue.lock();
            queue.considered = queue.considered.saturating_sub(1);
            queue.requests.pop_front().and_then(|queued| queued.started)
        };
        // Use the response that was prepared early only if hyper has parsed exactly the same request.
        let Some(started) = started.filter(|started| is_same_request(&started.request, &request)) else {
            return self.client.handle(request);
        };
        self.client.mark_request_received();
        let pipeline = self.clone();
        let request = request.map(drop);
        Either::Right(Box::pin(async move {
            let (proxy_response, recorder) = pipeline.response_that_is_due(&request, *started).await;
            Ok(into_http_response(proxy_response, recorder, response_needs_keep_alive_header(request.headers())))
        }))
    }

    /// Returns the response that was prepared early, or handles the request again if that response was dropped.
    async fn response_that_is_due(
        &self,
        request: &Request<()>,
        started: EarlyStartedRequest,
    ) -> (ProxyResponse, ResponseRecorder) {
        let client = &self.client;
        // This recorder logs the request if the client disconnects before there is a response.
        let mut abort_recorder = client.start_response_recorder(request);
        client.requester_for(&started.request).set_early(false);
        drop(started.due_sender);
        let (proxy_response, mut recorder) = match started.response.await {
            Ok(prepared) => prepared,
            Err(_) => build_unrecorded_response(client, request.clone()).await,
        };
        abort_recorder.suspend_recording();
        recorder.resume_recording(abort_recorder.request_start_time());
        (proxy_response, recorder)
    }
}

/// Builds the response to a request without counting or logging the request, because the response may never be sent.
/// The request is logged only if `resume_recording` is called on the returned recorder.
async fn build_unrecorded_response(
    client: &Arc<ClientConnectionState>,
    request: Request<()>,
) -> (ProxyResponse, ResponseRecorder) {
    let mut recorder = client.start_response_recorder(&request);
    recorder.suspend_recording();
    client.build_response(request.map(|()| None), recorder).await
}

/// Handles a pipelined request while the responses to earlier requests are still being sent. The node limits the number
/// of such early requests over all connections, and this request counts towards that limit until it goes upstream or
/// its response body has arrived. Returns the time that the body took, if there was a download. If the task ends without
/// sending a response, the request is handled again when it is due.
async fn handle_request_early(
    client: Arc<ClientConnectionState>,
    request: Request<()>,
    StartOrder { predecessor, successor }: StartOrder,
    mut due_receiver: oneshot::Receiver<()>,
    mut response_sender: oneshot::Sender<(ProxyResponse, ResponseRecorder)>,
) -> Option<Duration> {
    let acquire_slot = async {
        OptionFuture::from(predecessor).await;
        client.service.read_ahead.acquire(request.uri().to_string()).await
    };
    // The node limits how many pipelined requests it handles early. Stop waiting for that limit once all earlier
    // responses have been sent, because the request is then no longer early.
    let slot = tokio::select! {
        biased;
        _ = &mut due_receiver => None,
        slot = acquire_slot => slot,
    };
    let requester = client.requester_for(&request);
    let release_slot = async {
        requester.wait_until_begun().await;
        if let Some(slot) = &slot {
            slot.release();
        }
        std::future::pending().await
    };
    let start_successor = async {
        let _ = timeout(ORDERING_WAIT_MAX, requester.wait_until_begun()).await;
        requester.wait_until_sent().await;
        drop(successor);
        std::future::pending().await
    };
    let (proxy_response, recorder) = tokio::select! {
        biased;
        never = release_slot => never,
        never = start_successor => never,
        () = response_sender.closed() => return None,
        prepared = build_unrecorded_response(&client, request) => prepared,
    };
    let download = proxy_response.download();
    let download_start = Instant::now();
    let is_early = slot.is_some() && due_receiver.try_recv() == Err(oneshot::error::TryRecvError::Empty);
    if is_early && proxy_response.may_indicate_server_overload() {
        // Without a node, this request would not have competed with the client's earlier requests.
        return None;
    }
    if is_early && proxy_response.blocks_upstream_until_read() {
        tokio::select! {
            biased;
            _ = due_receiver => {}
            () = requester.wait_until_blocking_demand() => return None,
            () = sleep(UNREAD_EARLY_RESPONSE_TIMEOUT) => return Some(UNREAD_EARLY_RESPONSE_TIMEOUT),
        }
    }
    let _ = response_sender.send((proxy_response, recorder));
    download?.wait_for_completion().await;
    Some(download_start.elapsed())
}

/// Passes each complete request at the start of `bytes` to `accept`. Stops when `accept` returns false, or at a request
/// after which nothing may be started early.
fn split_requests(bytes: &[u8], mut accept: impl FnMut(&[u8]) -> bool) -> InputAfterQueuedRequests {
    let mut at = 0;
    while at < bytes.len() {
        let mut headers = [MaybeUninit::uninit(); REQUEST_HEADERS_MAX];
        let mut request = httparse::Request::new(&mut []);
        match request.parse_with_uninit_headers(&bytes[at..], &mut headers) {
            Ok(Status::Partial) => break,
            Ok(Status::Complete(len)) if !forbids_starting_later_requests(&request) && accept(&bytes[at..at + len]) => {
                at += len
            }
            _ => return InputAfterQueuedRequests::Barrier,
        }
    }
    InputAfterQueuedRequests::Incomplete(at)
}

fn forbids_starting_later_requests(request: &httparse::Request<'_, '_>) -> bool {
    let changes_framing = |header: &httparse::Header<'_>| {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        let may_close = is("connection") && !header.value.eq_ignore_ascii_case(b"keep-alive");
        may_close || ["content-length", "transfer-encoding", "upgrade"].into_iter().any(is)
    };
    !matches!(request.method, Some("GET" | "HEAD"))
        || request.version != Some(1)
        || request.headers.iter().any(changes_framing)
}

fn parse_request(head: &[u8]) -> Option<Request<()>> {
    let mut headers = [MaybeUninit::uninit(); REQUEST_HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    parsed.parse_with_uninit_headers(head, &mut headers).ok()?;
    let mut request = Request::builder().method(parsed.method?).uri(parsed.path?).body(()).ok()?;
    for header in parsed.headers.iter() {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        request.headers_mut().append(name, HeaderValue::from_bytes(header.value).ok()?);
    }
    Some(request)
}

/// Returns whether this is a GET request without credentials whose path looks like a package or repository metadata.
fn is_anonymous_repository_get<B>(request: &Request<B>) -> bool {
    let uri = request.uri();
    let url = || Url::from_parts(false, uri.host().unwrap_or("localhost"), uri.path_and_query()?.as_str()).ok();
    request.method() == Method::GET
        && uri.authority().is_none_or(|authority| !authority.as_str().contains('@'))
        && !request.headers().keys().any(carries_credentials)
        && url().is_some_and(|url| classify_url(&url).class.is_repository_content())
}

fn is_same_request(queued: &Request<()>, parsed: &Request<Incoming>) -> bool {
    (queued.method(), queued.uri(), queued.headers()) == (parsed.method(), parsed.uri(), parsed.headers())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET_REQUEST: &str = "GET /a.deb HTTP/1.1\r\nHost: example.org\r\n\r\n";

    fn count_queued_requests(text: &str) -> (usize, InputAfterQueuedRequests) {
        let mut heads = 0;
        let rest = split_requests(text.as_bytes(), |_| {
            heads += 1;
            true
        });
        (heads, rest)
    }

    #[test]
    fn incomplete_pipelined_request_is_not_queued() {
        assert_eq!(
            count_queued_requests(&GET_REQUEST.repeat(2)),
            (2, InputAfterQueuedRequests::Incomplete(2 * GET_REQUEST.len()))
        );
        assert_eq!(
            count_queued_requests(&format!("{GET_REQUEST}GET /b.deb HTTP/1.1\r\nHo")),
            (1, InputAfterQueuedRequests::Incomplete(GET_REQUEST.len()))
        );
    }

    #[test]
    fn queueing_stops_at_a_request_with_a_body_an_unsafe_method_or_connection_close() {
        for barrier in [
            "DELETE /a.deb HTTP/1.1",
            "CONNECT example.org:443 HTTP/1.1",
            "GET /a.deb HTTP/1.1\r\nContent-Length: 42",
            "GET /a.deb HTTP/1.1\r\nTransfer-Encoding: chunked",
            "GET /a.deb HTTP/1.1\r\nConnection: close",
            "GET /a.deb HTTP/1.0",
            "GET /a.deb HTTP/1.1\r\nBad name: x",
        ] {
            assert_eq!(
                count_queued_requests(&format!("{GET_REQUEST}{barrier}\r\n\r\n{GET_REQUEST}")),
                (1, InputAfterQueuedRequests::Barrier),
                "{barrier}"
            );
        }
    }

    #[test]
    fn only_anonymous_gets_of_repository_content_are_started_early() {
        for (head, expected) in [
            ("GET http://example.org/pool/a_1_all.deb HTTP/1.1", true),
            ("GET /HTTPS///example.org/dists/stable/InRelease HTTP/1.1", true),
            ("HEAD http://example.org/pool/a_1_all.deb HTTP/1.1", false),
            ("GET http://example.org/news HTTP/1.1", false),
            ("GET http://user:secret@example.org/pool/a_1_all.deb HTTP/1.1", false),
            ("GET http://example.org/pool/a_1_all.deb HTTP/1.1\r\nAuthorization: Basic eDp5", false),
        ] {
            let request = parse_request(format!("{head}\r\n\r\n").as_bytes()).unwrap();
            assert_eq!(is_anonymous_repository_get(&request), expected, "{head}");
        }
    }
}
