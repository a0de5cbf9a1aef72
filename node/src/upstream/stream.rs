//! A TCP or TLS stream to a server or the parent proxy. It counts received bytes, so that a dead pooled connection can
//! be distinguished from an interrupted response.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The first bytes of each upstream response, up to this many, are read in a small read of their own, so that they
/// reach the client quickly. Later reads fill the caller's whole buffer.
const FIRST_RESPONSE_READ_BYTES: usize = 16 * 1024;

/// A shared counter of the bytes received on a stream. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ReceivedBytesCounter {
    total: Arc<AtomicU64>,
    /// The byte count (`total`) up to which reads are kept small, so that the start of the current response reaches the
    /// client quickly. See `FIRST_RESPONSE_READ_BYTES`.
    small_reads_until: Arc<AtomicU64>,
}

impl ReceivedBytesCounter {
    pub(super) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Marks the start of a new response. Its first `FIRST_RESPONSE_READ_BYTES` are then read in a small read, so that
    /// they reach the client quickly.
    pub(super) fn begin_response(&self) {
        self.small_reads_until.store(self.total() + FIRST_RESPONSE_READ_BYTES as u64, Ordering::Relaxed);
    }

    /// Returns how many of the first `FIRST_RESPONSE_READ_BYTES` of the current response have not been read yet.
    fn remaining_first_read_bytes(&self) -> usize {
        let remaining = self.small_reads_until.load(Ordering::Relaxed).saturating_sub(self.total());
        usize::try_from(remaining).unwrap_or(FIRST_RESPONSE_READ_BYTES)
    }
}

/// A TCP or TLS stream that counts the bytes it receives.
#[derive(Debug)]
pub struct UpstreamStream {
    transport: Box<dyn Transport>,
    received: ReceivedBytesCounter,
    /// Counts this stream as a connection to the parent proxy while the stream is open. See `parent_limit.rs`.
    _parent_connection_token: Option<Arc<()>>,
}

trait Transport: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> Transport for T {}

impl UpstreamStream {
    pub(super) fn plain(stream: TcpStream) -> Self {
        Self { transport: Box::new(stream), received: ReceivedBytesCounter::default(), _parent_connection_token: None }
    }

    pub(super) fn to_parent_proxy(stream: TcpStream, token: Arc<()>) -> Self {
        Self { _parent_connection_token: Some(token), ..Self::plain(stream) }
    }

    pub(super) fn tls(stream: TlsStream<Self>) -> Self {
        Self { transport: Box::new(stream), received: ReceivedBytesCounter::default(), _parent_connection_token: None }
    }

    pub(super) fn received_bytes_counter(&self) -> ReceivedBytesCounter {
        self.received.clone()
    }
}

impl AsyncRead for UpstreamStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        match self.received.remaining_first_read_bytes() {
            remaining @ 1..=FIRST_RESPONSE_READ_BYTES if remaining < buf.remaining() => {
                let mut buffer = [0; FIRST_RESPONSE_READ_BYTES];
                let mut small_read = ReadBuf::new(&mut buffer[..remaining]);
                ready!(Pin::new(&mut self.transport).poll_read(cx, &mut small_read))?;
                buf.put_slice(small_read.filled());
            }
            _ => ready!(Pin::new(&mut self.transport).poll_read(cx, buf))?,
        }
        let read = buf.filled().len() - before;
        self.received.total.fetch_add(read as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for UpstreamStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(cx)
    }
}
