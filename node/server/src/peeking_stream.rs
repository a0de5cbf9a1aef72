//! A client's stream, shared between hyper and the connection's `RequestPipeline`.
//!
//! hyper stops reading as soon as it has buffered a part of the next request. `RequestPeekingStream` keeps reading, so
//! that the `RequestPipeline` sees new requests and notices a client that disconnects. hyper later receives the same
//! bytes, unchanged.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use imirror_base::os::sendfile::SendfileStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::client::REQUEST_HEAD_BYTES_MAX;
use super::pipeline::{InputAfterQueuedRequests, RequestPipeline};

/// The maximum number of bytes of pipelined requests that one read from the client's socket returns.
const SOCKET_READ_BUFFER_BYTES: usize = 4096;

/// A client's stream that also passes incoming requests to the `RequestPipeline`. Clones refer to the same stream.
#[derive(Clone)]
pub(super) struct RequestPeekingStream(Arc<Mutex<RequestPeekingState>>);

struct RequestPeekingState {
    stream: SendfileStream,
    /// The queue that receives the client's pipelined requests. It becomes `None` once no later request may be started
    /// early, for example after a request with a body, where the start of the next request is unknown.
    pipeline: Option<Arc<RequestPipeline>>,
    /// The beginning of a request that has not arrived completely.
    incomplete: Vec<u8>,
    /// Bytes that have been read from the socket and shown to the `RequestPipeline`, but that hyper has not read yet.
    unread: BytesMut,
}

impl RequestPeekingStream {
    pub(super) fn new(stream: SendfileStream, pipeline: Arc<RequestPipeline>) -> Self {
        let inner =
            RequestPeekingState { stream, pipeline: Some(pipeline), incomplete: Vec::new(), unread: BytesMut::new() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Reads further pipelined requests from the client, until `REQUEST_HEAD_BYTES_MAX` bytes are buffered. Returns
    /// `Ready` when the client has disconnected.
    pub(super) fn poll_requests_until_disconnect(&self, cx: &mut Context<'_>) -> Poll<()> {
        let inner = &mut *self.0.lock();
        // Read only if pipelined requests are waiting. Otherwise, hyper is still reading from the socket itself.
        let has_queued_requests = inner.pipeline.as_ref().is_some_and(|pipeline| pipeline.has_queued_requests());
        while (has_queued_requests || !inner.incomplete.is_empty()) && inner.unread.len() < REQUEST_HEAD_BYTES_MAX {
            let mut buffer = [MaybeUninit::uninit(); SOCKET_READ_BUFFER_BYTES];
            let mut buf = ReadBuf::uninit(&mut buffer);
            if ready!(inner.poll_read(cx, &mut buf)).is_err() || buf.filled().is_empty() {
                return Poll::Ready(());
            }
            inner.unread.extend_from_slice(buf.filled());
        }
        Poll::Pending
    }
}

impl RequestPeekingState {
    /// Reads from the socket and queues the requests that are now complete.
    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let Some(pipeline) = &self.pipeline else { return Poll::Ready(Ok(())) };
        let mut joined = std::mem::take(&mut self.incomplete);
        let mut bytes = &buf.filled()[before..];
        if !joined.is_empty() {
            joined.extend_from_slice(bytes);
            bytes = &joined;
        }
        match pipeline.enqueue(bytes, |_| true) {
            InputAfterQueuedRequests::Incomplete(at) if bytes.len() - at <= REQUEST_HEAD_BYTES_MAX => {
                self.incomplete = bytes[at..].to_vec()
            }
            _ => self.pipeline = None,
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for RequestPeekingStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.0.lock();
        if inner.unread.is_empty() {
            return inner.poll_read(cx, buf);
        }
        let len = inner.unread.len().min(buf.remaining());
        buf.put_slice(&inner.unread[..len]);
        inner.unread.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RequestPeekingStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0.lock().stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_shutdown(cx)
    }
}
