//! An HTTP/2 connection, which the short requests of one client can share.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{FlowControl, Reason, RecvStream, StreamId};
use http::header::{HOST, HeaderValue};
use http::{Method, StatusCode, Uri};
use imirror_base::os::tasks;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use super::exchange::{Exchange, RESPONSE_HEADER_BYTES_MAX};
use crate::body::BodySource;
use crate::connections::next_hop::NextHop;
use crate::connections::pool::Connection;
use crate::connections::stream::{ReceivedBytesCounter, UpstreamStream};
use crate::limits::limiter::LANE_REQUESTS_MAX;

/// The flow-control window of a stream, in bytes. It exceeds the largest TCP window that Linux uses by default, so it
/// does not slow down a download on a long link. [`ReadGate`] keeps the window from filling up in memory.
const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The flow-control window of the connection, in bytes. A few streams that nobody reads must not block the others.
const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// The limit for the received bytes that wait for slow readers, on all HTTP/2 connections of the node together. At this
/// limit, the node stops reading from the clogged connections.
const NODE_UNREAD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A connection counts as clogged once this many received bytes are waiting for their readers.
const CLOGGED_CONNECTION_BYTES_MIN: usize = 512 * 1024;

/// The number of bytes that are read from the socket before a stream must ask for more.
const UNREQUESTED_BYTES_MAX: usize = 256 * 1024;

/// How long a stream can be silent while other streams receive data. On a slow link, streams take turns.
const STREAM_SILENCE_ON_BUSY_CONNECTION_MAX: Duration = Duration::from_secs(10);

/// A connection counts as busy if it has received data within this time.
const BUSY_CONNECTION_SILENCE_MAX: Duration = Duration::from_secs(1);

/// A handle to an HTTP/2 connection. The connection closes when all handles and response bodies have been dropped.
#[derive(Clone)]
pub(crate) struct Http2Connection {
    sender: SendRequest<Bytes>,
    hop: NextHop,
    gate: Arc<Mutex<ReadGate>>,
    driver: Arc<Mutex<Driver>>,
    received: ReceivedBytesCounter,
}

/// Moves frames between the socket and the streams.
struct Driver {
    /// `None` once the connection has ended.
    connection: Option<h2::client::Connection<GatedStream>>,
    /// The waker of the connection's own task, which continues after a wait even if another task has polled last.
    waker: Waker,
}

impl Driver {
    fn poll(&mut self) -> Poll<()> {
        if let Some(connection) = &mut self.connection {
            // The result is not needed, because each stream reports an error of the connection.
            let _ = ready!(Pin::new(connection).poll(&mut Context::from_waker(&self.waker)));
            self.connection = None;
            self.waker.wake_by_ref();
        }
        Poll::Ready(())
    }
}

impl Http2Connection {
    /// Starts HTTP/2 on a connection whose server has selected it. Does not wait for the server. All connections of a
    /// node share the counter `node_unread_bytes`.
    pub(crate) async fn start(
        Connection { stream, hop }: Connection,
        node_unread_bytes: Arc<AtomicUsize>,
    ) -> Result<Self, h2::Error> {
        let gate = Arc::new(Mutex::new(ReadGate { node_unread_bytes, ..ReadGate::default() }));
        let received = stream.received_bytes_counter();
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(LANE_REQUESTS_MAX)
            .max_header_list_size(u32::try_from(RESPONSE_HEADER_BYTES_MAX).unwrap_or(u32::MAX))
            .enable_push(false)
            .handshake(GatedStream { stream, gate: gate.clone() })
            .await?;
        let driver = Arc::new(Mutex::new(Driver { connection: Some(connection), waker: Waker::noop().clone() }));
        let shared = driver.clone();
        let drive = poll_fn(move |cx| {
            let mut driver = shared.lock();
            driver.waker.clone_from(cx.waker());
            driver.poll()
        });
        tasks::spawn("drive an HTTP/2 connection", drive);
        Ok(Self { sender, hop, gate, driver, received })
    }

    pub(crate) fn hop(&self) -> &NextHop {
        &self.hop
    }

    /// Reads the frames that have already arrived, unless another task is doing so. A fast download then stays in one
    /// task, instead of waiting for the connection's task and flushing its buffer after every few frames.
    fn read_arrived_frames(&self) {
        if let Some(mut driver) = self.driver.try_lock() {
            self.gate.lock().unrequested_bytes = 0;
            let _ = driver.poll();
        }
    }

    /// Returns whether further requests can join the running ones. The server's stream limit is assumed to be high enough
    /// until the server has announced it.
    pub(crate) fn can_be_shared(&self) -> bool {
        self.accepts_streams()
            && self.sender.current_max_send_streams() >= LANE_REQUESTS_MAX
            && !self.gate.lock().is_clogged()
    }

    /// Returns false once the connection has ended or the server has sent GOAWAY.
    pub(crate) fn accepts_streams(&self) -> bool {
        let is_ready = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(is_ready, Poll::Ready(Ok(()))) && self.sender.current_max_send_streams() > 0
    }

    /// Sends a request without a body to the absolute URL `uri`, and waits for the response headers. The caller must
    /// apply a timeout.
    pub(crate) async fn send(&self, mut request: http::Request<()>, uri: Uri) -> Result<Exchange, h2::Error> {
        *request.uri_mut() = uri;
        request.headers_mut().remove(HOST);
        // Without this header, a server should send its responses one after another (RFC 9218 section 10).
        request.headers_mut().insert("priority", HeaderValue::from_static("i"));
        let is_head = request.method() == Method::HEAD;
        if self.received.total() > 0 {
            self.received.expect_acknowledgement();
        }
        let (mut response, _) = self.sender.clone().send_request(request, true)?;
        let response = poll_fn(|cx| {
            let polled = Pin::new(&mut response).poll(cx);
            if polled.is_pending() {
                self.gate.lock().open_for(cx.waker());
            }
            polled
        })
        .await?;
        let has_body = !is_head && !matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let response = response.map(|stream| {
            if has_body { BodySource::Http2(Http2Body::new(stream, self.clone())) } else { BodySource::Ended }
        });
        Ok(Exchange { response, hop: self.hop.clone(), tickets: Vec::new() })
    }

    /// Waits until a stream that receives nothing from now on counts as stalled. That takes `silence`, or longer while
    /// the connection is busy with other streams. Returns whether the connection was still busy.
    pub(crate) fn wait_until_stalled(&self, silence: Duration) -> impl Future<Output = bool> + use<> {
        let received = self.received.clone();
        async move {
            let deadline = Instant::now() + STREAM_SILENCE_ON_BUSY_CONNECTION_MAX;
            sleep(silence.saturating_sub(BUSY_CONNECTION_SILENCE_MAX)).await;
            let mut total = None;
            while total.replace(received.total()) != total {
                if Instant::now() >= deadline {
                    return true;
                }
                sleep(BUSY_CONNECTION_SILENCE_MAX).await;
            }
            false
        }
    }
}

/// Awaits `work` on a stream. Returns `None` if `stalled` reports that only the connection's other streams advance.
pub async fn unless_starved<T>(stalled: impl Future<Output = bool>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = work => Some(output),
        true = stalled => None,
    }
}

/// Returns whether a request failed in a way that a correct server causes: the server has closed the connection, has
/// sent GOAWAY without an error, or has declined a stream above its limit.
pub(crate) fn is_routine_failure(error: &h2::Error) -> bool {
    match error.reason() {
        Some(Reason::NO_ERROR) => error.is_go_away(),
        Some(reason) => reason == Reason::REFUSED_STREAM,
        None => true,
    }
}

/// The body of an HTTP/2 response. Dropping it before the end resets the stream.
pub(crate) struct Http2Body {
    stream: RecvStream,
    pub(crate) connection: Http2Connection,
    is_waiting: bool,
}

impl Http2Body {
    fn new(mut stream: RecvStream, connection: Http2Connection) -> Self {
        connection.gate.lock().bodies.insert(stream.stream_id(), stream.flow_control().clone());
        Self { stream, connection, is_waiting: false }
    }

    pub(crate) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut polled = self.stream.poll_data(cx);
        if polled.is_pending() && !self.is_waiting {
            self.connection.read_arrived_frames();
            polled = self.stream.poll_data(cx);
        }
        self.is_waiting = polled.is_pending();
        let Poll::Ready(data) = polled else {
            self.connection.gate.lock().open_for(cx.waker());
            return Poll::Pending;
        };
        if let Some(Ok(data)) = &data {
            // This fails only for more bytes than the stream has received.
            let _ = self.stream.flow_control().release_capacity(data.len());
        }
        Poll::Ready(data)
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        let mut gate = self.connection.gate.lock();
        gate.bodies.remove(&self.stream.stream_id());
        gate.count_unread_bytes();
        gate.unrequested_bytes = 0;
        if let Some(reader) = gate.reader.take() {
            reader.wake();
        }
    }
}

/// Stops reading from the socket while no stream is waiting for data. A download that is limited by the disk or by its
/// client then slows down the server through TCP, as with HTTP/1.1, instead of filling its window in memory.
#[derive(Default)]
struct ReadGate {
    /// The tasks that were waiting for data. They are woken when the gate closes, and open it again if they still wait.
    /// A task that is slow to collect its response therefore cannot keep the gate open.
    waiters: Vec<Waker>,
    /// The number of bytes that have been read since a stream last asked for data.
    unrequested_bytes: usize,
    reader: Option<Waker>,
    /// The flow-control state of each response body that has not been dropped.
    bodies: HashMap<StreamId, FlowControl>,
    /// This connection's part of `node_unread_bytes`.
    unread_bytes: usize,
    node_unread_bytes: Arc<AtomicUsize>,
}

impl ReadGate {
    fn open_for(&mut self, waiter: &Waker) {
        self.unrequested_bytes = 0;
        if !self.waiters.iter().any(|known| known.will_wake(waiter)) {
            self.waiters.push(waiter.clone());
        }
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn count_unread_bytes(&mut self) {
        let unread_bytes = self.bodies.values().map(FlowControl::used_capacity).sum();
        self.node_unread_bytes.fetch_add(unread_bytes, Ordering::Relaxed);
        self.node_unread_bytes.fetch_sub(std::mem::replace(&mut self.unread_bytes, unread_bytes), Ordering::Relaxed);
    }

    fn is_clogged(&self) -> bool {
        self.unread_bytes >= CLOGGED_CONNECTION_BYTES_MIN
    }

    fn is_closed(&self) -> bool {
        if self.unrequested_bytes >= UNREQUESTED_BYTES_MAX {
            return true;
        }
        self.is_clogged() && self.node_unread_bytes.load(Ordering::Relaxed) >= NODE_UNREAD_BYTES_MAX
    }
}

struct GatedStream {
    stream: UpstreamStream,
    gate: Arc<Mutex<ReadGate>>,
}

impl AsyncRead for GatedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut gate = self.gate.lock();
        gate.count_unread_bytes();
        if gate.is_closed() {
            gate.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        drop(gate);
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let mut gate = self.gate.lock();
        gate.unrequested_bytes += buf.filled().len() - before;
        if gate.unrequested_bytes >= UNREQUESTED_BYTES_MAX {
            gate.waiters.drain(..).for_each(Waker::wake);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for GatedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
