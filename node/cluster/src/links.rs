//! Establishes QUIC connections with other nodes and carries their traffic.
//!
//! Each side opens one control stream, which starts with the byte `CONTROL_STREAM_TAG` and then carries frames. A peer
//! counts as connected only once its control stream has arrived, because until then the handshake can still fail on the
//! peer's side. Messages that tolerate loss are sent as datagrams. Each request opens a bidirectional stream, whose
//! first byte identifies the kind of request.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use imirror_protocol::message::{Message, MessageTransport};
use imirror_protocol::{ConnectionId, NodeId, PeerFault, PeerPathStats};
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendDatagramError, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::discovery::is_on_link;
use super::identity::{TLS_SERVER_NAME, node_id_from_certificate};
use super::liveness::PeerLiveness;
use super::stream_limits::{Exemption, StreamLimits};

/// The first byte of a control stream, which is the QUIC stream that carries a node's protocol messages to a peer.
const CONTROL_STREAM_TAG: u8 = 1;

/// The first byte of a stream that requests an object.
const OBJECT_REQUEST_STREAM_TAG: u8 = 2;

/// The first byte of a stream that requests a text report, such as the peer's status, to show to a user.
const REPORT_REQUEST_STREAM_TAG: u8 = 3;

/// The first byte of a stream that requests test data to measure the link's speed.
const SPEED_TEST_STREAM_TAG: u8 = 4;
/// The first byte of a stream that leads to an upstream server through the peer.
const DETOUR_STREAM_TAG: u8 = 5;

/// Timeout for the handshake, from the first packet to the arrival of the peer's control stream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for opening a request stream to a peer, and for the first byte of a stream that a peer has opened.
const STREAM_START_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval at which a discarded connection to a peer is checked for whether any task still uses it. An unused
/// connection is closed after one to two intervals.
const UNUSED_CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of frames queued for one peer. The connection is closed if the queue overflows.
const QUEUED_FRAMES_PER_PEER_MAX: usize = 1024;

/// The priority of the control stream, which takes precedence over object transfers.
const CONTROL_STREAM_PRIORITY: i32 = 10;

/// A connection to an authenticated peer.
///
/// After the last clone of this value is dropped, the connection stays open until shortly after its last request ends.
/// A redundant connection can therefore be discarded without interrupting transfers, including those that the peer has
/// just started.
#[derive(Debug, Clone)]
pub(super) struct PeerLink {
    pub(super) id: ConnectionId,
    connection: Connection,
    frames: mpsc::Sender<Vec<u8>>,
    in_use: LinkUseGuard,
    limits: Arc<StreamLimits>,
    /// Whether the peer was in a subnet of this machine when the connection was established.
    is_on_link: bool,
}

/// The number of bytes sent and received on a connection to a peer, including QUIC headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkByteCounts {
    pub sent: u64,
    pub received: u64,
}

/// A reference count that every user of a connection holds, so that the connection stays open while it is in use.
type LinkUseGuard = Arc<PeerLiveness>;

/// A connection that has just completed its handshake.
pub(super) struct NewConnection {
    pub(super) peer: NodeId,
    pub(super) certificate: CertificateDer<'static>,
    connection: Connection,
    control: (SendStream, RecvStream),
}

/// The purpose of a stream that a peer opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    Object,
    /// A request for a text report, such as this node's status, which the peer shows to its user.
    Report,
    /// A request for a fixed amount of test data, with which the peer measures the speed of the network link.
    Probe,
    /// A request for a connection to an upstream server that the peer cannot reach itself.
    Detour,
}

/// An event on a connection with a peer.
pub(super) enum LinkEvent {
    Frame(Vec<u8>),
    /// The peer sent an invalid frame header, so its control stream is unusable.
    Garbled,
    Request(PeerStream),
}

/// Connects to the node at `address`.
///
/// # Errors
///
/// Fails if no node of this site responds.
pub(super) async fn dial(endpoint: &Endpoint, address: SocketAddr) -> anyhow::Result<NewConnection> {
    let connecting = endpoint.connect(address, TLS_SERVER_NAME)?;
    timeout(HANDSHAKE_TIMEOUT, async { open_control_stream(connecting.await?).await }).await?
}

/// Completes the handshake of an incoming connection.
///
/// # Errors
///
/// Fails if the peer does not belong to this site or does not complete the handshake in time.
pub(super) async fn accept(incoming: quinn::Incoming) -> anyhow::Result<NewConnection> {
    timeout(HANDSHAKE_TIMEOUT, async { open_control_stream(incoming.accept()?.await?).await }).await?
}

/// Returns whether a connection failed because the two certificates belong to different sites. The side that detects
/// the mismatch sends a TLS alert, which QUIC maps to a range of error codes (RFC 9001, section 4.8).
pub(super) fn is_wrong_site_error(error: &anyhow::Error) -> bool {
    const TLS_ALERT_CODES: std::ops::Range<u64> = 0x100..0x200;
    let code = match error.chain().find_map(|cause| cause.downcast_ref::<ConnectionError>()) {
        Some(ConnectionError::TransportError(error)) => error.code,
        Some(ConnectionError::ConnectionClosed(close)) => close.error_code,
        _ => return false,
    };
    TLS_ALERT_CODES.contains(&u64::from(code))
}

async fn open_control_stream(connection: Connection) -> anyhow::Result<NewConnection> {
    let certificates = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    let certificate = certificates.and_then(|chain| chain.first().cloned());
    let peer = certificate.as_ref().and_then(node_id_from_certificate);
    let (peer, certificate) =
        peer.zip(certificate).ok_or_else(|| anyhow::anyhow!("the peer presented no certificate"))?;
    let mut send = connection.open_uni().await?;
    send.set_priority(CONTROL_STREAM_PRIORITY)?;
    send.write_all(&[CONTROL_STREAM_TAG]).await?;
    let mut receive = connection.accept_uni().await?;
    anyhow::ensure!(receive.read_u8().await? == CONTROL_STREAM_TAG, "the peer's first stream is not a control stream");
    Ok(NewConnection { peer, certificate, connection, control: (send, receive) })
}

impl NewConnection {
    /// Returns a `PeerLink` for this connection, and the future that reads and writes the connection. The caller must
    /// poll the future, which completes when the connection has closed. `on_event` receives the peer's events in order.
    pub(super) fn into_link(
        self,
        id: ConnectionId,
        on_event: impl Fn(LinkEvent) + Sync,
    ) -> (PeerLink, impl Future<Output = ()>) {
        let (frames, queued_frames) = mpsc::channel(QUEUED_FRAMES_PER_PEER_MAX);
        let in_use = LinkUseGuard::new(PeerLiveness::of(self.connection.clone()));
        let limits = StreamLimits::of(self.connection.clone());
        let users = in_use.clone();
        let accepted_limits = limits.clone();
        let connection = self.connection.clone();
        let (send, receive) = self.control;
        let io_task = async move {
            tokio::select! {
                () = write_control_frames(send, queued_frames, &users) => {}
                () = read_control_frames(receive, &on_event) => {}
                _ = receive_datagrams(&connection, &on_event) => {}
                _ = accept_request_streams(&connection, &users, &accepted_limits, &on_event) => {}
                _ = connection.closed() => {}
            }
            // Close the connection, because it is useless once any of its reading or writing futures has ended.
            connection.close(VarInt::from_u32(0), b"");
        };
        let is_on_link = is_on_link(self.connection.remote_address().ip().to_canonical());
        (PeerLink { id, connection: self.connection, frames, in_use, limits, is_on_link }, io_task)
    }
}

impl PeerLink {
    /// Sends an encoded protocol message (a frame) to the peer, or drops the frame if the connection has closed. Closes
    /// the connection if the send queue is full because the peer is not reading.
    pub(super) fn send(&self, frame: Vec<u8>, transport: MessageTransport) {
        let frame = match transport {
            MessageTransport::Datagram => match self.connection.send_datagram(Bytes::from(frame.clone())) {
                Err(
                    SendDatagramError::TooLarge | SendDatagramError::UnsupportedByPeer | SendDatagramError::Disabled,
                ) => frame,
                Ok(()) | Err(SendDatagramError::ConnectionLost(_)) => return,
            },
            MessageTransport::Stream => frame,
        };
        if let Err(mpsc::error::TrySendError::Full(_)) = self.frames.try_send(frame) {
            tracing::warn!(address = %self.connection.remote_address(), "disconnected a peer that is not reading its messages");
            self.connection.close(VarInt::from_u32(1), b"the peer is not reading its messages");
        }
    }

    /// Closes the connection because this machine no longer has the IP address that the connection uses.
    pub(super) fn close_after_address_loss(&self) {
        self.connection.close(VarInt::from_u32(0), b"");
    }

    /// Closes the connection and sends the reason to the peer.
    pub(super) fn close(&self, fault: PeerFault) {
        self.connection.close(VarInt::from_u32(2), fault.to_string().as_bytes());
    }

    /// Returns the round-trip time to the peer.
    pub(super) fn round_trip_time(&self) -> Duration {
        self.connection.rtt()
    }

    pub(super) fn latency_measurements(&self) -> PeerPathStats {
        PeerPathStats {
            round_trip: self.round_trip_time(),
            least_round_trip: self.connection.min_rtt(),
            is_on_link: self.is_on_link,
        }
    }

    pub(super) fn byte_counts(&self) -> LinkByteCounts {
        let stats = self.connection.stats();
        LinkByteCounts { sent: stats.udp_tx.bytes, received: stats.udp_rx.bytes }
    }

    /// Returns the local IP address of the connection, if known.
    pub(super) fn local_ip(&self) -> Option<IpAddr> {
        self.connection.local_ip().map(|ip| ip.to_canonical())
    }

    pub(super) fn remote_ip(&self) -> IpAddr {
        self.connection.remote_address().ip().to_canonical()
    }

    /// Opens a stream for one request.
    ///
    /// # Errors
    ///
    /// Fails if the connection has closed or has too many requests in progress.
    pub(super) async fn open_stream(&self, kind: StreamKind) -> io::Result<PeerStream> {
        let (mut send, receive) = self
            .in_use
            .timeout_unless_alive(STREAM_START_TIMEOUT, self.connection.open_bi())
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        let tag = match kind {
            StreamKind::Object => OBJECT_REQUEST_STREAM_TAG,
            StreamKind::Report => REPORT_REQUEST_STREAM_TAG,
            StreamKind::Probe => SPEED_TEST_STREAM_TAG,
            StreamKind::Detour => DETOUR_STREAM_TAG,
        };
        send.write_all(&[tag]).await?;
        Ok(PeerStream { send, receive, in_use: self.in_use.clone(), limits: self.limits.clone(), _exemption: None })
    }
}

async fn write_control_frames(mut stream: SendStream, mut frames: mpsc::Receiver<Vec<u8>>, in_use: &LinkUseGuard) {
    while let Some(frame) = frames.recv().await {
        if stream.write_all(&frame).await.is_err() {
            return;
        }
    }
    // All senders of control frames have been dropped, but object requests may still be running on the connection. Keep
    // the control stream open, because ending that stream would close the connection.
    wait_until_connection_unused(in_use).await
}

async fn read_control_frames(mut stream: RecvStream, on_event: &impl Fn(LinkEvent)) {
    let mut bytes = Vec::with_capacity(4096);
    loop {
        // The frame header contains the frame's length, which is checked against the maximum for that kind of message
        // before any memory is allocated.
        let header = match Message::parse_frame_header(&bytes) {
            Ok(header) => header,
            Err(_) => return on_event(LinkEvent::Garbled),
        };
        let missing_bytes = match header {
            Some(header) if bytes.len() >= header.head + header.body => {
                let rest = bytes.split_off(header.head + header.body);
                on_event(LinkEvent::Frame(std::mem::replace(&mut bytes, rest)));
                continue;
            }
            Some(header) => header.head + header.body - bytes.len(),
            None => 1,
        };
        bytes.reserve(missing_bytes.max(4096));
        match stream.read_buf(&mut bytes).await {
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}

async fn receive_datagrams(connection: &Connection, on_event: &impl Fn(LinkEvent)) -> Option<()> {
    loop {
        on_event(LinkEvent::Frame(connection.read_datagram().await.ok()?.to_vec()));
    }
}

/// Completes when the caller has been the only holder of the connection's reference count `in_use` for
/// [`UNUSED_CONNECTION_CHECK_INTERVAL`].
async fn wait_until_connection_unused(in_use: &LinkUseGuard) {
    let mut idle = false;
    while !idle || Arc::strong_count(in_use) > 1 {
        idle = Arc::strong_count(in_use) == 1;
        tokio::time::sleep(UNUSED_CONNECTION_CHECK_INTERVAL).await;
    }
}

/// Accepts the streams that the peer opens. Bidirectional request streams are passed to `on_event`. Unidirectional
/// streams are dropped, because they are only pings (`liveness.rs`).
async fn accept_request_streams(
    connection: &Connection,
    in_use: &LinkUseGuard,
    limits: &Arc<StreamLimits>,
    on_event: &impl Fn(LinkEvent),
) -> Option<()> {
    loop {
        tokio::select! {
            opened = connection.accept_bi() => {
                let (send, receive) = opened.ok()?;
                let in_use = in_use.clone();
                let limits = limits.clone();
                on_event(LinkEvent::Request(PeerStream { send, receive, in_use, limits, _exemption: None }));
            }
            // Dropping the stream tells the peer that it will not be read.
            opened = connection.accept_uni() => drop(opened.ok()?),
        }
    }
}

/// The bidirectional stream of one request. Dropping it early cancels the request.
#[derive(Debug)]
pub struct PeerStream {
    send: SendStream,
    receive: RecvStream,
    in_use: LinkUseGuard,
    limits: Arc<StreamLimits>,
    _exemption: Option<Exemption>,
}

impl PeerStream {
    /// Keeps this stream from counting towards the limits of its connection. Returns `None` if too many streams do.
    pub(super) fn exempt_from_limits(self) -> Option<Self> {
        Some(Self { _exemption: Some(self.limits.exempt_one_stream()?), ..self })
    }

    pub(super) fn liveness(&self) -> PeerLiveness {
        PeerLiveness::clone(&self.in_use)
    }

    /// Reads the stream's first byte, which specifies what the peer requests.
    /// Returns `None` for an unknown kind, an error or a timeout.
    pub(super) async fn read_stream_kind(&mut self) -> Option<StreamKind> {
        match timeout(STREAM_START_TIMEOUT, self.receive.read_u8()).await {
            Ok(Ok(OBJECT_REQUEST_STREAM_TAG)) => Some(StreamKind::Object),
            Ok(Ok(REPORT_REQUEST_STREAM_TAG)) => Some(StreamKind::Report),
            Ok(Ok(SPEED_TEST_STREAM_TAG)) => Some(StreamKind::Probe),
            Ok(Ok(DETOUR_STREAM_TAG)) => Some(StreamKind::Detour),
            _ => None,
        }
    }

    /// Waits until the peer has cancelled its request or has disconnected.
    pub(super) async fn wait_until_cancelled(&mut self) {
        let _ = self.send.stopped().await;
    }

    /// Waits until the peer has received all data or has stopped reading. If the peer stops, resets the stream so that
    /// the buffered data, up to a full stream window, is not sent. Merely dropping the stream would not discard that
    /// data.
    pub async fn wait_until_sent(mut self) {
        // An error means that the stream was already finished or reset.
        let _ = self.send.finish();
        if let Ok(Some(error_code)) = self.send.stopped().await {
            let _ = self.send.reset(error_code);
        }
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.receive), cx, buffer)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.send), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(&mut self.send), cx)
    }
}
