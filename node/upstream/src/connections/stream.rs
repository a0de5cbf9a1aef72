//! A TCP or TLS stream to a server or the parent proxy. It counts received bytes, so that a dead pooled connection can
//! be distinguished from an interrupted response. Silence on a reused connection can also be a slow server, so only a
//! missing TCP acknowledgement shows that a request was lost.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use imirror_base::os::net;
use imirror_cluster::links::PeerStream;
use imirror_protocol::download::timeouts::DEADLINE;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::detour_slots::DetourSlot;
use super::read_size::ReadBufferShare;
use super::tls::ALPN_HTTP2;
use crate::limits::queue::Ticket;

/// A shared counter of the bytes received on a stream. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceivedBytesCounter {
    total: Arc<AtomicU64>,
    /// Whether the next write needs an acknowledgement within [`DEADLINE`].
    is_reused: Arc<AtomicBool>,
}

impl ReceivedBytesCounter {
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// Makes the stream fail if TCP does not acknowledge the next request within [`DEADLINE`], as happens once a firewall
    /// has forgotten the connection. The limit ends with the next received byte, so that a download survives an outage.
    pub(crate) fn expect_acknowledgement(&self) {
        self.is_reused.store(true, Ordering::Relaxed);
    }
}

/// A TCP or TLS stream that counts the bytes it receives.
#[derive(Debug)]
pub struct UpstreamStream {
    transport: Box<dyn Transport>,
    received: ReceivedBytesCounter,
    is_http2: bool,
    awaits_acknowledgement: bool,
    /// The lane that a tunnel occupies at the parent proxy for as long as the tunnel is open.
    parent_ticket: Option<Ticket>,
    _detour_slot: Option<Arc<DetourSlot>>,
}

pub(crate) trait Transport: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {
    fn socket(&self) -> Option<&TcpStream>;
}

impl Transport for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl Transport for TlsStream<UpstreamStream> {
    fn socket(&self) -> Option<&TcpStream> {
        self.get_ref().0.transport.socket()
    }
}

impl Transport for PeerStream {
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

#[cfg(debug_assertions)]
impl Transport for tokio::io::DuplexStream {
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl UpstreamStream {
    pub(crate) fn plain(stream: impl Transport + 'static) -> Self {
        Self {
            transport: Box::new(stream),
            received: ReceivedBytesCounter::default(),
            is_http2: false,
            awaits_acknowledgement: false,
            parent_ticket: None,
            _detour_slot: None,
        }
    }

    pub(crate) fn detour(stream: PeerStream, slot: Arc<DetourSlot>) -> Self {
        Self { _detour_slot: Some(slot), ..Self::plain(stream) }
    }

    pub(crate) fn tls(mut stream: TlsStream<Self>) -> Self {
        let (inner, session) = stream.get_mut();
        let is_http2 = session.alpn_protocol() == Some(ALPN_HTTP2);
        let parent_ticket = inner.parent_ticket.take();
        Self { is_http2, parent_ticket, ..Self::plain(stream) }
    }

    pub(crate) fn with_parent_ticket(self, ticket: Ticket) -> Self {
        Self { parent_ticket: Some(ticket), ..self }
    }

    /// Returns whether the server selected HTTP/2 in the TLS handshake.
    pub(crate) fn is_http2(&self) -> bool {
        self.is_http2
    }

    /// Returns whether this stream is a tunnel, and other requests are waiting for a connection to the parent proxy.
    pub(crate) fn blocks_requests_to_parent(&self) -> bool {
        self.parent_ticket.as_ref().is_some_and(|ticket| ticket.queue().has_waiting_requests())
    }

    /// Returns whether the server has neither closed an idle stream nor sent anything on it.
    pub(crate) fn is_open_and_silent(&mut self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        Pin::new(self).poll_read(&mut cx, &mut ReadBuf::new(&mut [0])).is_pending()
    }

    pub(crate) fn has_lost_packets(&self) -> bool {
        self.transport.socket().is_some_and(net::has_lost_packets)
    }

    pub(crate) fn received_bytes_counter(&self) -> ReceivedBytesCounter {
        self.received.clone()
    }

    fn prepare_write(&mut self) {
        if self.received.is_reused.swap(false, Ordering::Relaxed) {
            self.set_acknowledgement_timeout(Some(DEADLINE));
        }
    }

    fn set_acknowledgement_timeout(&mut self, timeout: Option<Duration>) {
        self.awaits_acknowledgement = timeout.is_some();
        if let Some(socket) = self.transport.socket() {
            // If this fails, the request only waits for its usual timeout.
            let _ = socket2::SockRef::from(socket).set_tcp_user_timeout(timeout);
        }
    }
}

impl AsyncRead for UpstreamStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut (&mut self.transport).take(ReadBufferShare::bytes_max())).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        self.received.total.fetch_add(read as u64, Ordering::Relaxed);
        if self.awaits_acknowledgement {
            self.set_acknowledgement_timeout(None);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for UpstreamStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.prepare_write();
        Pin::new(&mut self.transport).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.prepare_write();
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
