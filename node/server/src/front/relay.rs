//! Relays bytes between a client and the central proxy.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::exchange::MessageBoundaryTracker;
use crate::copying::{CopyStopReason, poll_copy, poll_write_buffered_bytes};

/// Copies bytes in both directions between a client and the central proxy, and holds the bytes that either side has not
/// accepted yet.
pub(super) struct CentralProxyRelay<'a, C, P> {
    client: &'a mut C,
    central: &'a mut P,
    to_client: Bytes,
    to_central: Bytes,
    /// Whether the client is still sending and the central proxy still accepts data.
    is_sending: bool,
    /// Whether the client has disconnected or no longer accepts data.
    pub(super) is_client_gone: bool,
    /// Whether the central proxy has sent anything.
    pub(super) has_responded: bool,
}

/// How the relaying of one request and its response ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RelayOutcome {
    /// The connection is ready for the next request, which starts with these bytes.
    Next(Bytes),
    /// The connection has become a tunnel, or its messages can no longer be delimited. All further bytes must be
    /// relayed without parsing.
    Open,
    /// The end of the HTTP message cannot be determined. Relaying stops, because the client could otherwise smuggle in
    /// a request without the `X-Forwarded-For` header that identifies the client to the central proxy.
    Ambiguous,
    /// One side has closed its connection, or has announced that it will.
    Closed,
}

impl<'a, C, P> CentralProxyRelay<'a, C, P>
where
    C: AsyncRead + AsyncWrite + Unpin,
    P: AsyncRead + AsyncWrite + Unpin,
{
    /// Creates a relay that sends `initial_bytes` to the central proxy before anything else.
    pub(super) fn new(client: &'a mut C, central: &'a mut P, initial_bytes: Bytes) -> Self {
        Self {
            client,
            central,
            to_client: Bytes::new(),
            to_central: initial_bytes,
            is_sending: true,
            is_client_gone: false,
            has_responded: false,
        }
    }

    /// Relays one request and its response.
    pub(super) async fn relay_request_and_response(&mut self, exchange: &mut MessageBoundaryTracker) -> RelayOutcome {
        // Holds pipelined input that arrives before the response has ended.
        let mut next = Bytes::new();
        poll_fn(|cx| {
            if self.poll_copy_to_client(cx, |bytes| exchange.consume_response_bytes(bytes)).is_ready() {
                // The central proxy may have closed its connection as idle while a slow client was still reading the
                // response. If the response is complete, the client's connection stays usable.
                let keep_alive = exchange.permits_next_request() && self.is_sending && !self.is_client_gone;
                if keep_alive {
                    return Poll::Ready(RelayOutcome::Next(std::mem::take(&mut next)));
                }
                return Poll::Ready(RelayOutcome::Closed);
            }
            // Keep reading from the client until its next request begins, to detect a disconnect.
            if next.is_empty()
                && let Poll::Ready(excess) =
                    self.poll_copy_to_central_proxy(cx, |bytes| exchange.consume_request_bytes(bytes))
            {
                next = excess;
            }
            if exchange.is_relaying_unparsed() && exchange.forbids_unparsed_forwarding() {
                return Poll::Ready(RelayOutcome::Ambiguous);
            }
            if exchange.is_relaying_unparsed() {
                self.to_central = [&self.to_central[..], &next].concat().into();
                return Poll::Ready(RelayOutcome::Open);
            }
            let is_sent = self.to_central.is_empty()
                || poll_write_buffered_bytes(cx, &mut self.to_central, self.central).is_ready();
            let is_finished = exchange.is_complete() && is_sent && self.to_client.is_empty();
            if is_finished && self.is_sending && exchange.permits_next_request() {
                Poll::Ready(RelayOutcome::Next(std::mem::take(&mut next)))
            } else if is_finished || self.is_client_gone {
                Poll::Ready(RelayOutcome::Closed)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Relays all bytes until one side closes its connection.
    pub(super) async fn relay_until_closed(&mut self) {
        poll_fn(|cx| {
            if self.poll_copy_to_client(cx, |_| {}).is_ready() {
                return Poll::Ready(());
            }
            let _ = self.poll_copy_to_central_proxy(cx, <[u8]>::len);
            if self.is_client_gone { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sends nothing more to the central proxy, and forwards the rest of its response.
    pub(super) async fn forward_rest_of_response(&mut self) {
        let _ = self.central.shutdown().await;
        poll_fn(|cx| self.poll_copy_to_client(cx, |_| {})).await;
    }

    /// Relays data to the client. Returns `Ready` when the central proxy has closed or the client no longer
    /// accepts data.
    fn poll_copy_to_client(&mut self, cx: &mut Context<'_>, mut inspect: impl FnMut(&[u8])) -> Poll<()> {
        let has_responded = &mut self.has_responded;
        let stop = ready!(poll_copy(cx, &mut self.to_client, self.central, self.client, |bytes| {
            *has_responded = true;
            inspect(bytes);
            bytes.len()
        }));
        self.is_client_gone |= matches!(stop, CopyStopReason::Refused);
        Poll::Ready(())
    }

    /// Relays data to the central proxy, and forwards a half-close. Returns `Ready` with any bytes that follow the
    /// current request.
    fn poll_copy_to_central_proxy(
        &mut self,
        cx: &mut Context<'_>,
        bytes_to_forward: impl FnMut(&[u8]) -> usize,
    ) -> Poll<Bytes> {
        if !self.is_sending {
            return Poll::Pending;
        }
        match ready!(poll_copy(cx, &mut self.to_central, self.client, self.central, bytes_to_forward)) {
            CopyStopReason::ExcessBytes(bytes) => return Poll::Ready(bytes),
            CopyStopReason::Ended => {
                // Shutting down a TCP stream completes immediately, so one poll is enough.
                let _ = Pin::new(&mut *self.central).poll_shutdown(cx);
            }
            CopyStopReason::Lost => self.is_client_gone = true,
            // Keep reading from the central proxy, which may have sent an error response.
            CopyStopReason::Refused => self.to_central.clear(),
        }
        self.is_sending = false;
        Poll::Pending
    }
}
