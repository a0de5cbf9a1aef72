//! The body of an upstream response, with the same timeouts, rate limit and length checks for every transport.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http_body::{Body, Frame, SizeHint};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::rate::RateLimiter;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::Timeouts;
use super::http_versions::exchange::{Http1Body, fault_from_hyper_error};
use super::http_versions::http2::Http2Body;
use super::http_versions::pipelining::PipelinedBody;
use super::limits::queue::Ticket;

/// The transport that delivers a response body.
pub(super) enum BodySource {
    Http1(Box<Http1Body>),
    Http2(Http2Body),
    Pipelined(Box<PipelinedBody>),
    /// The complete body of a small pipelined response.
    Buffered(Bytes),
    /// A file that the node assembles from cached bytes and from the responses to range requests.
    Assembled(mpsc::Receiver<Bytes>),
    /// The body is empty, has been read or has failed.
    Ended,
}

impl BodySource {
    /// Returns whether the body still occupies a connection or a stream.
    pub(super) fn needs_connection(&self) -> bool {
        matches!(self, Self::Http1(_) | Self::Http2(_) | Self::Pipelined(_))
    }

    /// Returns the number of remaining bytes, if the transport enforces it.
    fn enforced_length(&self) -> Option<u64> {
        match self {
            Self::Http1(body) => body.incoming.size_hint().exact(),
            Self::Http2(_) | Self::Assembled(_) => None,
            Self::Pipelined(body) => Some(body.remaining),
            Self::Buffered(bytes) => Some(bytes.len() as u64),
            Self::Ended => Some(0),
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>, host: &Arc<str>) -> Poll<Option<Result<Frame<Bytes>, Cause>>> {
        match self {
            Self::Http1(body) => body.poll_frame(cx).map_err(|error| fault_from_hyper_error(host, &error).cause),
            Self::Http2(body) => body
                .poll_data(cx)
                .map_ok(Frame::data)
                .map_err(|error| Cause::Truncated { host: host.clone(), detail: format!("HTTP/2: {error}").into() }),
            Self::Pipelined(body) => body
                .poll_chunk(cx)
                .map(Some)
                .map_ok(Frame::data)
                .map_err(|error| Cause::Truncated { host: host.clone(), detail: error.to_string().into() }),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Assembled(chunks) => chunks.poll_recv(cx).map(|chunk| chunk.map(Frame::data).map(Ok)),
            Self::Ended => Poll::Ready(None),
        }
    }
}

/// A body that is dropped after this much silence counts as stalled. Its reader has given up before the stall timeout.
const SILENCE_OF_ABANDONED_BODY: Duration = Duration::from_secs(5);

/// Receives `None` for a complete body, and otherwise the fault that has ended it.
type EndObserver = Box<dyn FnOnce(Option<Fault>) + Send + Sync>;

/// A streaming response body. Dropping it before the end closes its connection or resets its stream.
pub struct UpstreamBody {
    /// Body bytes that were read ahead and have not been returned to the caller yet.
    first_chunk: Option<Bytes>,
    /// Number of bytes remaining, if the length is known but the transport does not enforce it.
    remaining: Option<u64>,
    source: BodySource,
    /// The lanes that the body occupies until its end. This field is declared after `source`, so that a connection is
    /// closed before another request can open one.
    tickets: Vec<Ticket>,
    host: Arc<str>,
    length: Option<u64>,
    has_framing: bool,
    is_assembled: bool,
    limiter: Arc<RateLimiter>,
    stall_timeout: Duration,
    /// The timer for the stall timeout, which fails the body if upstream sends nothing. It applies only while waiting
    /// for data.
    deadline: Pin<Box<Sleep>>,
    is_waiting: bool,
    /// The first error. Every later read repeats it, so that a broken body never appears complete.
    fault: Option<Fault>,
    /// The delay that the upstream rate limit imposes before the next read.
    pause: Option<Pin<Box<Sleep>>>,
    end_observer: Option<EndObserver>,
}

impl Drop for UpstreamBody {
    fn drop(&mut self) {
        if self.is_waiting
            && let Some(observe) = self.end_observer.take()
        {
            let silence = (Instant::now() + self.stall_timeout).saturating_duration_since(self.deadline.deadline());
            if silence >= SILENCE_OF_ABANDONED_BODY {
                let waited_ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
                observe(Some(Fault::new(Cause::Stalled { host: self.host.clone(), waited_ms })));
            }
        }
    }
}

impl UpstreamBody {
    /// Wraps a body whose validated `headers` still include `Transfer-Encoding`. `Content-Length` is enforced here if
    /// the transport ignores it. hyper ignores it, and reads until the connection closes, if there is a
    /// `Transfer-Encoding` such as `identity` that names no actual coding.
    pub(super) fn new(
        source: BodySource,
        headers: &HeaderMap,
        tickets: Vec<Ticket>,
        host: Arc<str>,
        limiter: Arc<RateLimiter>,
        stall_timeout: Duration,
    ) -> Self {
        let content_length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let is_chunked = headers.contains_key(TRANSFER_ENCODING);
        let remaining = if source.enforced_length().is_none() && !is_chunked { content_length } else { None };
        let length = source.enforced_length().or(remaining);
        let mut body = Self {
            first_chunk: None,
            remaining,
            length,
            has_framing: is_chunked || length.is_some() || matches!(source, BodySource::Http2(_)),
            is_assembled: matches!(source, BodySource::Assembled(_)),
            source,
            tickets,
            host,
            limiter,
            stall_timeout,
            deadline: Box::pin(tokio::time::sleep(stall_timeout)),
            is_waiting: false,
            fault: None,
            pause: None,
            end_observer: None,
        };
        body.report_bytes(0);
        body.finish_if_complete();
        body
    }

    /// Creates a body from `chunks`, which fails as truncated if they end before the `Content-Length` in `headers`.
    pub fn assembled(chunks: mpsc::Receiver<Bytes>, headers: &HeaderMap, host: &str) -> Self {
        Self::from_memory(BodySource::Assembled(chunks), headers, host)
    }

    pub(super) fn from_memory(source: BodySource, headers: &HeaderMap, host: &str) -> Self {
        let unlimited = Arc::new(RateLimiter::new(None));
        let stall_timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.stall;
        Self::new(source, headers, Vec::new(), host.into(), unlimited, stall_timeout)
    }

    /// Calls `observer` when the body has arrived or failed, but not if its reader merely loses interest.
    pub(super) fn observe_end(&mut self, observer: EndObserver) {
        self.end_observer = Some(observer);
        if !self.source.needs_connection() {
            self.report_end();
        }
    }

    fn report_end(&mut self) {
        if let Some(observe) = self.end_observer.take() {
            observe(self.fault.clone());
        }
    }

    /// Returns whether the bytes are [assembled](Self::assembled), and so do not measure upstream's traffic.
    pub fn is_assembled(&self) -> bool {
        self.is_assembled
    }

    /// Returns the length of the whole body, if upstream reported it.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns whether the body is delimited by a length or by chunked encoding. Otherwise a truncated body cannot be
    /// distinguished from a complete one.
    pub fn has_body_framing(&self) -> bool {
        self.has_framing
    }

    /// Reads up to `max_bytes` bytes. Returns them together with an error if the body is longer or could not be read
    /// completely.
    pub async fn read_up_to(&mut self, max_bytes: usize) -> (Bytes, Result<(), Fault>) {
        let mut buffer = BytesMut::new();
        let result = loop {
            match self.next_chunk().await {
                Ok(Some(chunk)) => buffer.extend_from_slice(&chunk),
                Ok(None) => break Ok(()),
                Err(fault) => break Err(fault),
            }
            if buffer.len() > max_bytes {
                buffer.truncate(max_bytes);
                let detail = format!("more than {max_bytes} bytes, which is too large for this type of file");
                break Err(Fault::malformed_response(self.host.clone(), detail));
            }
        };
        (buffer.freeze(), result)
    }

    /// Reads the whole body into memory. The next call of `next_chunk` returns it as one chunk.
    ///
    /// # Errors
    /// The same as for [`Self::next_chunk`].
    pub(super) async fn buffer_whole_body(&mut self) -> Result<(), Fault> {
        self.peek(usize::MAX).await.map(drop)
    }

    /// Lets other requests to the host proceed while this body stays unread, for a caller that needs such a request
    /// before it knows whether to use the body.
    pub(super) fn leave_queue(&mut self) {
        self.tickets.clear();
    }

    /// Returns a future that resolves when the body counts as stalled if it receives nothing from now on. That takes
    /// `silence`, or longer while the body shares a busy HTTP/2 connection. The result says whether the server is
    /// sending only the connection's other streams, in which case the node stops using HTTP/2 for that server.
    pub fn wait_until_stalled(&self, silence: Duration) -> impl Future<Output = bool> + use<> {
        // The node's own rate limit is not the server's silence.
        let pause = self.pause.as_ref().map_or(Duration::ZERO, |pause| pause.deadline() - Instant::now());
        let silence = silence + pause;
        let shared = match (&self.source, self.tickets.last()) {
            (BodySource::Http2(body), Some(ticket)) => {
                Some((body.connection.wait_until_stalled(silence), ticket.queue().clone()))
            }
            _ => None,
        };
        async move {
            let Some((stalled, queue)) = shared else {
                tokio::time::sleep(silence).await;
                return false;
            };
            let is_starved = stalled.await;
            if is_starved {
                queue.avoid_http2(&"the host sends its streams one after another");
            }
            is_starved
        }
    }

    /// Sets how long upstream may send no body data before reading fails, and restarts that timer.
    pub fn set_stall_timeout(&mut self, stall_timeout: Duration) {
        self.stall_timeout = stall_timeout;
        self.deadline.as_mut().reset(Instant::now() + stall_timeout);
    }

    /// Returns the first chunk of the body without consuming it. The chunk is empty if the body is empty.
    ///
    /// # Errors
    /// The same as for [`Self::next_chunk`].
    pub async fn peek_first_chunk(&mut self) -> Result<Bytes, Fault> {
        self.peek(1).await
    }

    /// Returns at least `bytes_min` bytes of the body without consuming them, or all of a shorter body.
    ///
    /// # Errors
    /// The same as for [`Self::next_chunk`].
    pub(super) async fn peek(&mut self, bytes_min: usize) -> Result<Bytes, Fault> {
        let mut start = self.next_chunk().await?.unwrap_or_default();
        while start.len() < bytes_min
            && let Some(chunk) = self.next_chunk().await?
        {
            let mut joined = BytesMut::from(start);
            joined.extend_from_slice(&chunk);
            start = joined.freeze();
        }
        self.first_chunk = Some(start.clone()).filter(|start| !start.is_empty());
        Ok(start)
    }

    /// Returns the next chunk of the body, or `None` at its end.
    ///
    /// # Errors
    /// Fails with `Stalled`, `Truncated` or `Malformed`, and closes the connection.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            let Some(frame) = std::future::poll_fn(|cx| self.poll_next_frame(cx)).await? else { return Ok(None) };
            if let Ok(data) = frame.into_data()
                && !data.is_empty()
            {
                return Ok(Some(data));
            }
        }
    }

    fn poll_next_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Fault>> {
        if let Some(first) = self.first_chunk.take() {
            return Poll::Ready(Ok(Some(Frame::data(first))));
        }
        if let Some(fault) = &self.fault {
            return Poll::Ready(Err(fault.clone()));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        match self.source.poll_frame(cx, &self.host) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let (Some(remaining), Some(data)) = (&mut self.remaining, frame.data_mut()) {
                    data.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
                    *remaining -= data.len() as u64;
                }
                let received = frame.data_ref().map_or(0, |data| data.len() as u64);
                self.is_waiting = false;
                self.report_bytes(received);
                let wait = self.limiter.reserve_bytes(received, Instant::now());
                self.pause = (!wait.is_zero()).then(|| Box::pin(tokio::time::sleep(wait)));
                self.finish_if_complete();
                Poll::Ready(Ok(Some(frame)))
            }
            Poll::Ready(Some(Err(cause))) => Poll::Ready(Err(self.abort(cause))),
            Poll::Ready(None) if self.remaining.is_some_and(|remaining| remaining > 0) => {
                let detail = "the host closed the connection early".into();
                Poll::Ready(Err(self.abort(Cause::Truncated { host: self.host.clone(), detail })))
            }
            Poll::Ready(None) => {
                self.finish();
                Poll::Ready(Ok(None))
            }
            Poll::Pending => self.poll_stall_timeout(cx),
        }
    }

    /// Waits for data, and fails when the stall timeout expires.
    fn poll_stall_timeout<T>(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, Fault>> {
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.deadline.as_mut().reset(Instant::now() + self.stall_timeout);
        }
        ready!(self.deadline.as_mut().poll(cx));
        let waited_ms = u64::try_from(self.stall_timeout.as_millis()).unwrap_or(u64::MAX);
        Poll::Ready(Err(self.abort(Cause::Stalled { host: self.host.clone(), waited_ms })))
    }

    fn abort(&mut self, cause: Cause) -> Fault {
        if let (BodySource::Http2(_), Some(ticket)) = (&self.source, self.tickets.last()) {
            ticket.queue().avoid_http2(&cause);
        }
        self.source = BodySource::Ended;
        self.tickets.clear();
        let fault = self.fault.insert(Fault::new(cause)).clone();
        self.report_end();
        fault
    }

    /// Returns the number of bytes that the transport has yet to deliver, if that number is known.
    fn bytes_to_come(&self) -> Option<u64> {
        if self.fault.is_some() {
            return None;
        }
        self.remaining.or(self.source.enforced_length())
    }

    fn report_bytes(&self, received: u64) {
        self.tickets.iter().for_each(|ticket| ticket.record_bytes(received, self.bytes_to_come().unwrap_or(0)));
    }

    /// Frees the connection as soon as the last byte of the body has arrived. A reader that knows the body's length
    /// stops polling at that point, so there is no later opportunity.
    fn finish_if_complete(&mut self) {
        if self.bytes_to_come() == Some(0) {
            self.finish();
        }
    }

    /// Returns the connection to the pool, and only then frees the lanes, so that the next request can reuse it.
    fn finish(&mut self) {
        match std::mem::replace(&mut self.source, BodySource::Ended) {
            BodySource::Http1(body) => body.pool_connection(),
            BodySource::Pipelined(body) => body.pass_connection_on(),
            _ => {}
        }
        self.tickets.clear();
        self.report_end();
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = Fault;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.poll_next_frame(cx).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.first_chunk.is_none() && self.bytes_to_come() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        let first = self.first_chunk.as_ref().map_or(0, |first| first.len() as u64);
        self.bytes_to_come().map_or_else(SizeHint::default, |rest| SizeHint::with_exact(first + rest))
    }
}
