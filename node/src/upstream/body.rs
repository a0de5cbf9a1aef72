//! The body of an upstream response. Reading the body drives the connection directly, without a separate task or
//! channel.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep};

use super::exchange::fault_from_hyper_error;
use super::pool::{ConnectionPool, HttpConnection, PoolKey};
use crate::fault::{Cause, Fault};
use crate::os::rate::RateLimiter;

/// A streaming response body. Dropping it before the end closes the connection.
pub struct UpstreamBody {
    /// Body bytes that were read ahead and have not been returned to the caller yet.
    first_chunk: Option<Bytes>,
    /// Number of bytes remaining, if the length is known but hyper does not enforce it.
    remaining: Option<u64>,
    incoming: Incoming,
    length: Option<u64>,
    has_framing: bool,
    /// The connection that delivers the body, or `None` once it has failed or has been returned to the pool.
    connection: Option<HttpConnection>,
    source: BodyHostAndPool,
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
}

/// The host that sends a body, and the pool to which its connection is returned.
pub(super) struct BodyHostAndPool {
    pub(super) host: Arc<str>,
    pub(super) pool: Arc<ConnectionPool>,
    pub(super) route: PoolKey,
}

impl UpstreamBody {
    /// Wraps a hyper response body. `content_length`, from the response headers, is enforced here if hyper ignores it.
    /// hyper ignores it, and reads until the connection closes, if there is a `Transfer-Encoding` such as `identity`
    /// that names no actual coding.
    pub(super) fn new(
        incoming: Incoming,
        is_chunked: bool,
        content_length: Option<u64>,
        connection: HttpConnection,
        source: BodyHostAndPool,
        limiter: Arc<RateLimiter>,
        stall_timeout: Duration,
    ) -> Self {
        let hyper_length = incoming.size_hint().exact();
        let remaining = content_length.filter(|_| hyper_length.is_none() && !is_chunked);
        let length = hyper_length.or(remaining);
        let mut body = Self {
            first_chunk: None,
            remaining,
            length,
            has_framing: is_chunked || length.is_some(),
            incoming,
            connection: Some(connection),
            source,
            limiter,
            stall_timeout,
            deadline: Box::pin(tokio::time::sleep(stall_timeout)),
            is_waiting: false,
            fault: None,
            pause: None,
        };
        body.pool_connection_if_body_ended();
        body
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
                break Err(Fault::malformed_response(self.source.host.clone(), detail));
            }
        };
        (buffer.freeze(), result)
    }

    /// Reads the whole body into memory. The next call of `next_chunk` returns it as one chunk.
    ///
    /// # Errors
    /// The same as for [`Self::next_chunk`].
    pub(super) async fn buffer_whole_body(&mut self) -> Result<(), Fault> {
        let mut buffer = BytesMut::new();
        while let Some(chunk) = self.next_chunk().await? {
            buffer.extend_from_slice(&chunk);
        }
        self.first_chunk = Some(buffer.freeze()).filter(|buffer| !buffer.is_empty());
        Ok(())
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
        self.first_chunk = self.next_chunk().await?;
        Ok(self.first_chunk.clone().unwrap_or_default())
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
        if self.remaining == Some(0) {
            self.connection = None;
            return Poll::Ready(Ok(None));
        }
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        match self.poll_connection_and_body(cx) {
            Poll::Ready(Some(Ok(mut frame))) => {
                if let (Some(remaining), Some(data)) = (&mut self.remaining, frame.data_mut()) {
                    data.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
                    *remaining -= data.len() as u64;
                }
                let received = frame.data_ref().map_or(0, |data| data.len() as u64);
                self.is_waiting = false;
                let wait = self.limiter.reserve_bytes(received, Instant::now());
                self.pause = (!wait.is_zero()).then(|| Box::pin(tokio::time::sleep(wait)));
                self.pool_connection_if_body_ended();
                Poll::Ready(Ok(Some(frame)))
            }
            Poll::Ready(Some(Err(error))) => {
                let fault = fault_from_hyper_error(&self.source.host, &error);
                Poll::Ready(Err(self.abort(fault.cause)))
            }
            Poll::Ready(None) if self.remaining.is_some() => {
                let detail = "the server closed the connection early".into();
                Poll::Ready(Err(self.abort(Cause::Truncated { host: self.source.host.clone(), detail })))
            }
            Poll::Ready(None) => {
                self.return_connection_to_pool();
                Poll::Ready(Ok(None))
            }
            Poll::Pending => self.poll_stall_timeout(cx),
        }
    }

    /// Drives the connection and polls the body for its next frame. Both are polled twice, because hyper's connection
    /// delivers data only after the body has been polled for it.
    fn poll_connection_and_body(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        for _ in 0..2 {
            if let Some(connection) = &mut self.connection {
                // Ignore the result. If the connection has ended, polling the body returns the reason.
                let _ = connection.poll_connection(cx);
            }
            let polled = Pin::new(&mut self.incoming).poll_frame(cx);
            if polled.is_ready() {
                return polled;
            }
        }
        Poll::Pending
    }

    /// Waits for data, and fails when the stall timeout expires.
    fn poll_stall_timeout<T>(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, Fault>> {
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.deadline.as_mut().reset(Instant::now() + self.stall_timeout);
        }
        ready!(self.deadline.as_mut().poll(cx));
        let waited_ms = u64::try_from(self.stall_timeout.as_millis()).unwrap_or(u64::MAX);
        Poll::Ready(Err(self.abort(Cause::Stalled { host: self.source.host.clone(), waited_ms })))
    }

    fn abort(&mut self, cause: Cause) -> Fault {
        self.connection = None;
        self.fault.insert(Fault::new(cause)).clone()
    }

    /// Returns the connection to the pool as soon as the last byte of the body has arrived. A reader that knows the
    /// body's length stops polling at that point, so there is no later opportunity.
    fn pool_connection_if_body_ended(&mut self) {
        if self.incoming.is_end_stream() {
            self.return_connection_to_pool();
        }
    }

    fn return_connection_to_pool(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.source.pool.put(&self.source.route, connection);
        }
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = Fault;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.poll_next_frame(cx).map(Result::transpose)
    }

    fn is_end_stream(&self) -> bool {
        self.first_chunk.is_none() && (self.remaining == Some(0) || self.incoming.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let first = self.first_chunk.as_ref().map_or(0, |first| first.len() as u64);
        self.remaining
            .or(self.incoming.size_hint().exact())
            .map_or_else(SizeHint::default, |rest| SizeHint::with_exact(first + rest))
    }
}
