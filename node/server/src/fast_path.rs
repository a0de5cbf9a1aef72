//! The fast path, which serves simple requests for recently used cached files without going through hyper.
//!
//! A response needs only a lookup of the request line (`proxy/src/fast_path.rs`) and two writes: the pre-rendered headers,
//! and the object with `sendfile`. An idle connection holds no buffer. A connection's first package waits for the
//! revalidation of its top-level metadata, like any other request.
//!
//! Any other request ends the fast path. hyper then takes over the connection permanently and receives all unhandled
//! bytes unchanged. The fast path's parser therefore never has to interpret a complex request the way hyper does.
//!
//! This second HTTP server exists because hyper needs more CPU time for the same prepared responses, and more memory
//! for idle connections. It serves the hooks too, over TLS. Without it, small hits fall behind those of nginx.
//! `docs/performance.md` has the benchmarks for hits.

use std::future::Future;
use std::io::{self, IoSlice, Write};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, HeaderName, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method};
use httparse::{Header, Status};
use imirror_base::os::clock::{CachedDateHeader, Timestamp};
use imirror_base::os::sendfile::SendfileStream;
use imirror_proxy::{FastPathHit, RequestLineRef};
use imirror_store::{Blob, VerifiedBytesLocation};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tokio::time::{Instant, Sleep};

use super::client::{ClientConnectionState, needs_keep_alive_header};
use super::connection_limit::{ConnectionLimiter, IDLE_TIMEOUT_AT_CONNECTION_LIMIT};
use super::meter::ResponseRecorder;

/// Size of the buffer into which the fast path reads requests. A request that does not fit is left to hyper, the
/// general HTTP server.
const REQUEST_BUFFER_BYTES: usize = 4096;

/// Maximum number of request headers on the fast path. Package managers send only a few.
const FAST_PATH_HEADER_COUNT_MAX: usize = 16;

/// Maximum size of a cached file that is served without hyper. hyper sends a larger file in chunks, so that the thread
/// can serve other connections between the chunks.
const FAST_PATH_OBJECT_BYTES_MAX: u64 = 256 * 1024;

/// A client connection that is served directly from the cache, without hyper, for as long as the client sends only
/// simple GET requests for recently used files.
pub(super) struct FastPathConnection<'a> {
    client: &'a Arc<ClientConnectionState>,
    stream: &'a mut SendfileStream,
    /// Input that has not been handled yet: an incomplete request, or requests pipelined after the current one.
    unread: Vec<u8>,
    sending: Option<PartlySentResponse>,
    /// The revalidation of top-level metadata for which the first request in `unread` is waiting.
    confirming: Option<BoxFuture<'static, ()>>,
    date: CachedDateHeader,
    timeout: IdleTimer,
}

/// The reason why the fast path ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FastPathExit {
    /// The connection has closed, failed or timed out.
    Closed,
    /// hyper handles all further requests.
    PassedToHyper,
}

/// A response that could not be written to the socket in one call.
struct PartlySentResponse {
    head: Bytes,
    body: Bytes,
    recorder: ResponseRecorder,
    /// Keeps the cached file from being evicted while the response is being sent.
    _blob: Arc<Blob>,
}

/// The idle timeout of a connection.
struct IdleTimer {
    limiter: ConnectionLimiter,
    idle_since: Timestamp,
    /// A request only updates `idle_since`, because resetting a timer for every request measurably slows down
    /// responses. When the timer fires, the real deadline is computed from `idle_since`, and the timer is set again if
    /// necessary.
    timer: Pin<Box<Sleep>>,
    is_armed: bool,
}

/// The result of handling one request on the fast path.
enum FastPathRequestOutcome {
    Sent,
    Pending,
    NeedsConfirmation,
    NeedsHyper,
    Failed,
}

impl<'a> FastPathConnection<'a> {
    pub(super) fn new(
        client: &'a Arc<ClientConnectionState>,
        stream: &'a mut SendfileStream,
        limiter: ConnectionLimiter,
    ) -> Self {
        let timer = Box::pin(tokio::time::sleep(IDLE_TIMEOUT_AT_CONNECTION_LIMIT));
        let timeout = IdleTimer { limiter, idle_since: client.service.clock.now(), timer, is_armed: false };
        Self {
            client,
            stream,
            unread: Vec::new(),
            sending: None,
            confirming: None,
            date: CachedDateHeader::default(),
            timeout,
        }
    }

    /// Returns whether the connection is between two responses, with no partly sent response.
    pub(super) fn is_between_responses(&self) -> bool {
        self.sending.is_none()
    }

    /// Hands the connection to hyper, together with the unhandled input.
    pub(super) fn pass_to_hyper(&mut self) -> FastPathExit {
        self.stream.push_back_bytes(std::mem::take(&mut self.unread));
        FastPathExit::PassedToHyper
    }

    /// Serves simple requests from the cache. Returns `Ready` when the connection has closed or must be handed over to
    /// hyper.
    pub(super) fn poll_connection(&mut self, cx: &mut Context<'_>) -> Poll<FastPathExit> {
        let exit = self.poll_requests(cx);
        if exit.is_pending() && self.sending.is_none() && self.confirming.is_none() {
            let clock = &self.client.service.clock;
            return self.timeout.poll_expired(cx, || clock.now()).map(|()| FastPathExit::Closed);
        }
        exit
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<FastPathExit> {
        if let Some(sending) = &mut self.sending {
            let sent = ready!(sending.poll_send(cx, self.stream));
            self.timeout.idle_since = self.client.service.clock.now();
            self.sending = None;
            if sent.is_err() {
                return Poll::Ready(FastPathExit::Closed);
            }
        }
        if let Some(confirming) = &mut self.confirming {
            ready!(confirming.as_mut().poll(cx));
            self.confirming = None;
        }
        let mut buffer = [MaybeUninit::uninit(); REQUEST_BUFFER_BYTES];
        let mut input = ReadBuf::uninit(&mut buffer);
        input.put_slice(&self.unread);
        self.unread.clear();
        let mut consumed = 0;
        loop {
            let mut headers = [MaybeUninit::uninit(); FAST_PATH_HEADER_COUNT_MAX];
            match FastPathRequest::parse(&input.filled()[consumed..], &mut headers) {
                Some(Status::Complete((request, len))) => match self.respond(cx, &request) {
                    FastPathRequestOutcome::Sent => consumed += len,
                    FastPathRequestOutcome::Pending => {
                        self.unread.extend_from_slice(&input.filled()[consumed + len..]);
                        return Poll::Pending;
                    }
                    FastPathRequestOutcome::NeedsConfirmation => {
                        self.unread.extend_from_slice(&input.filled()[consumed..]);
                        cx.waker().wake_by_ref();
                        return Poll::Pending;
                    }
                    FastPathRequestOutcome::NeedsHyper => break,
                    FastPathRequestOutcome::Failed => return Poll::Ready(FastPathExit::Closed),
                },
                Some(Status::Partial) => {
                    let len = input.filled().len();
                    input.initialized_mut().copy_within(consumed..len, 0);
                    input.set_filled(len - std::mem::take(&mut consumed));
                    if input.remaining() == 0 {
                        break;
                    }
                    let before = input.filled().len();
                    match Pin::new(&mut *self.stream).poll_read(cx, &mut input) {
                        Poll::Ready(Ok(())) if input.filled().len() > before => {}
                        Poll::Ready(_) => return Poll::Ready(FastPathExit::Closed),
                        Poll::Pending => {
                            self.unread.extend_from_slice(input.filled());
                            return Poll::Pending;
                        }
                    }
                }
                None => break,
            }
        }
        self.unread.extend_from_slice(&input.filled()[consumed..]);
        Poll::Ready(self.pass_to_hyper())
    }

    fn respond(&mut self, cx: &mut Context<'_>, request: &FastPathRequest<'_, '_>) -> FastPathRequestOutcome {
        let service = &self.client.service;
        let now = service.clock.now();
        let client = self.client.connection.for_user_agent(find_header(request.headers, USER_AGENT.as_str()));
        let Some(hit) = service.proxy.fast_path().find_hit(request.line, client, now) else {
            self.confirming = service.proxy.fast_path().confirm_metadata(request.line, client, now);
            return match self.confirming {
                Some(_) => FastPathRequestOutcome::NeedsConfirmation,
                None => FastPathRequestOutcome::NeedsHyper,
            };
        };
        let blob = &hit.hot.blob;
        let len = hit.hot.entry.size;
        if len > FAST_PATH_OBJECT_BYTES_MAX {
            return FastPathRequestOutcome::NeedsHyper;
        }
        let Some(location) = blob.locate_verified_bytes(&(0..len), now) else {
            return FastPathRequestOutcome::NeedsHyper;
        };
        service.proxy.fast_path().record_hit_statistics(&hit, now);
        self.client.mark_request_received();
        self.timeout.idle_since = now;
        let mut recorder = ResponseRecorder::start(self.client, now, &Method::GET, |name| request.header(&name));
        recorder.record_fast_path_hit(&hit);
        recorder.add_sent_bytes(len);

        let constant_headers = hit.fast_path_entry.serialised_head(|headers| render_constant_headers(headers, len));
        let mut per_request_headers = [0; 160];
        let per_request_headers = self.write_per_request_headers(&mut per_request_headers, &hit, request, now);
        let head = [IoSlice::new(constant_headers), IoSlice::new(per_request_headers)];
        let sent = match location {
            VerifiedBytesLocation::File(mapping) => self.stream.poll_write_mapped(cx, &head, mapping, 0, len as usize),
            VerifiedBytesLocation::Memory(bytes) => {
                let [constant_headers, per_request_headers] = head;
                Pin::new(&mut *self.stream)
                    .poll_write_vectored(cx, &[constant_headers, per_request_headers, IoSlice::new(bytes)])
            }
        };
        let sent = match sent {
            Poll::Ready(Ok(sent)) => sent,
            Poll::Ready(Err(_)) => return FastPathRequestOutcome::Failed,
            Poll::Pending => 0,
        };
        let head_len = constant_headers.len() + per_request_headers.len();
        if sent == head_len + len as usize {
            recorder.mark_complete();
            return FastPathRequestOutcome::Sent;
        }
        let mut head = Bytes::from([constant_headers, per_request_headers].concat());
        let mut body = match location {
            VerifiedBytesLocation::File(mapping) => {
                self.client.sendfile_queue.register(mapping);
                mapping.bytes(0..len)
            }
            VerifiedBytesLocation::Memory(bytes) => bytes.clone(),
        };
        head.advance(sent.min(head_len));
        body.advance(sent.saturating_sub(head_len));
        let mut sending = PartlySentResponse { head, body, recorder, _blob: blob.clone() };
        match sending.poll_send(cx, self.stream) {
            Poll::Ready(Ok(())) => FastPathRequestOutcome::Sent,
            Poll::Ready(Err(_)) => FastPathRequestOutcome::Failed,
            Poll::Pending => {
                self.sending = Some(sending);
                FastPathRequestOutcome::Pending
            }
        }
    }

    /// Writes the response headers that change with each request (`Age`, `Date` and `Connection`) to `buffer`.
    /// Returns the filled part of the buffer.
    fn write_per_request_headers<'b>(
        &mut self,
        buffer: &'b mut [u8],
        hit: &FastPathHit,
        request: &FastPathRequest<'_, '_>,
        now: Timestamp,
    ) -> &'b [u8] {
        let len = buffer.len();
        let mut rest = &mut *buffer;
        let keep_alive_line = if request.needs_keep_alive_header { "Connection: keep-alive\r\n" } else { "" };
        let written = if hit.fast_path_entry.is_dated {
            write!(rest, "Age: {}\r\n{keep_alive_line}\r\n", hit.age)
        } else {
            write!(rest, "Age: {}\r\nDate: {}\r\n{keep_alive_line}\r\n", hit.age, self.date.text(now))
        };
        debug_assert!(written.is_ok(), "the buffer is large enough for these headers");
        let len = len - rest.len();
        &buffer[..len]
    }
}

impl PartlySentResponse {
    fn poll_send(&mut self, cx: &mut Context<'_>, stream: &mut SendfileStream) -> Poll<io::Result<()>> {
        while self.head.has_remaining() || self.body.has_remaining() {
            let rest = [IoSlice::new(&self.head), IoSlice::new(&self.body)];
            let sent = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, &rest))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let head_bytes_sent = sent.min(self.head.len());
            self.head.advance(head_bytes_sent);
            self.body.advance(sent - head_bytes_sent);
        }
        self.recorder.mark_complete();
        Pin::new(stream).poll_flush(cx)
    }
}

impl IdleTimer {
    fn poll_expired(&mut self, cx: &mut Context<'_>, now: impl Fn() -> Timestamp) -> Poll<()> {
        while !self.is_armed || self.timer.is_elapsed() {
            let waited = now().since(self.idle_since);
            let Some(rest) = self.limiter.idle_timeout().checked_sub(waited).filter(|rest| !rest.is_zero()) else {
                return Poll::Ready(());
            };
            self.timer.as_mut().reset(Instant::now() + rest.min(IDLE_TIMEOUT_AT_CONNECTION_LIMIT));
            // Bypass tokio's cooperative scheduling budget. With an exhausted budget, the timer would not register this
            // task's waker.
            let mut timer = coop::unconstrained(self.timer.as_mut());
            self.is_armed = Pin::new(&mut timer).poll(cx).is_pending();
        }
        Poll::Pending
    }
}

/// A simple HTTP/1.1 GET request that can be served from the cache without hyper.
pub struct FastPathRequest<'h, 'b> {
    pub line: RequestLineRef<'b>,
    headers: &'h [Header<'b>],
    needs_keep_alive_header: bool,
}

impl<'h, 'b> FastPathRequest<'h, 'b> {
    /// Parses a request and returns it with its length. Returns `None` for a complex or invalid request, which hyper
    /// must handle.
    pub fn parse(input: &'b [u8], header_buffer: &'h mut [MaybeUninit<Header<'b>>]) -> Option<Status<(Self, usize)>> {
        let mut request = httparse::Request::new(&mut []);
        let len = match request.parse_with_uninit_headers(input, header_buffer).ok()? {
            Status::Complete(len) => len,
            Status::Partial => return Some(Status::Partial),
        };
        let method = request.method?;
        let target = request.path?;
        let headers = &*request.headers;
        let line =
            RequestLineRef::from_parts(method, target, headers.iter().map(|header| (header.name, header.value)))?;
        let needs_keep_alive = needs_keep_alive_header(|name| find_header(headers, name.as_str()));
        let parsed = Self { line, headers, needs_keep_alive_header: needs_keep_alive };
        (request.version == Some(1)).then_some(Status::Complete((parsed, len)))
    }

    fn header(&self, name: &HeaderName) -> Option<HeaderValue> {
        HeaderValue::from_bytes(find_header(self.headers, name.as_str())?).ok()
    }
}

fn find_header<'b>(headers: &[Header<'b>], name: &str) -> Option<&'b [u8]> {
    headers.iter().find(|header| header.name.eq_ignore_ascii_case(name)).map(|header| header.value)
}

/// Renders the status line and the headers that are the same in every response for a cached file, formatted exactly as
/// hyper would format them.
fn render_constant_headers(headers: &HeaderMap, length: u64) -> Box<[u8]> {
    let mut text = b"HTTP/1.1 200 OK\r\n".to_vec();
    for (name, value) in headers.iter().filter(|(name, _)| *name != CONTENT_LENGTH) {
        let mut is_word_start = true;
        text.extend(name.as_str().bytes().map(|byte| {
            let byte = if is_word_start { byte.to_ascii_uppercase() } else { byte };
            is_word_start = byte == b'-';
            byte
        }));
        text.extend_from_slice(b": ");
        text.extend_from_slice(value.as_bytes());
        text.extend_from_slice(b"\r\n");
    }
    text.extend_from_slice(format!("Content-Length: {length}\r\n").as_bytes());
    text.into()
}

#[cfg(test)]
mod tests;
