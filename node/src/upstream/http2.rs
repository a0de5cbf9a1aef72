//! An HTTP/2 connection, which all requests to one host share.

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
use http::header::HOST;
use http::{Method, StatusCode, Uri};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use super::body::BodySource;
use super::connect::NextHop;
use super::exchange::{Exchange, RESPONSE_HEADER_BYTES_MAX};
use super::limiter::STREAMS_MAX;
use super::pool::Connection;
use super::stream::{ReceivedBytesCounter, UpstreamStream};
use crate::os::tasks;

/// The flow-control window of a stream, in bytes. It exceeds the largest TCP window that Linux uses by default, so it
/// does not slow down a download on a long link. [`ReadGate`] keeps the window from filling up in memory.
const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// The flow-control window of the connection, in bytes. A few streams that nobody reads must not block the others.
const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// A connection takes no more streams once this many received bytes are waiting for slow readers. The rest of its window
/// remains for the streams that are already running.
const UNREAD_BYTES_MAX: usize = CONNECTION_WINDOW_BYTES as usize / 2;

/// The number of bytes that are read from the socket while no stream is waiting for data.
const UNREQUESTED_BYTES_MAX: usize = 256 * 1024;

/// How long a stream can be silent while other streams receive data. On a slow link, streams take turns.
const STREAM_SILENCE_ON_BUSY_CONNECTION_MAX: Duration = Duration::from_secs(15);

/// A connection counts as busy if it has received data within this time.
const BUSY_CONNECTION_SILENCE_MAX: Duration = Duration::from_secs(1);

/// The time after which the server has normally announced how many concurrent streams it allows.
const STREAM_LIMIT_ARRIVAL_TIME: Duration = Duration::from_millis(500);

/// A handle to an HTTP/2 connection. The connection closes when all handles and response bodies have been dropped.
#[derive(Clone)]
pub(super) struct Http2Connection {
    sender: SendRequest<Bytes>,
    hop: NextHop,
    gate: Arc<Mutex<ReadGate>>,
    driver: Arc<Mutex<Driver>>,
    received: ReceivedBytesCounter,
    /// The number of streams that are waiting for their response headers.
    unanswered: Arc<AtomicUsize>,
    /// The flow-control state of each response body that has not been dropped.
    bodies: Arc<Mutex<HashMap<StreamId, FlowControl>>>,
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

/// Counts one stream as unanswered until it is dropped.
struct UnansweredStream(Arc<AtomicUsize>);

impl Drop for UnansweredStream {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Http2Connection {
    /// Starts HTTP/2 on a connection whose server has selected it. Does not wait for the server.
    pub(super) async fn start(Connection { stream, hop }: Connection) -> Result<Self, h2::Error> {
        let (gate, received) = (Arc::<Mutex<ReadGate>>::default(), stream.received_bytes_counter());
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(STREAMS_MAX)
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
        Ok(Self { sender, hop, gate, driver, received, unanswered: Arc::default(), bodies: Arc::default() })
    }

    /// Reads the frames that have already arrived, unless another task is doing so. A fast download then stays in one
    /// task, instead of waiting for the connection's task and flushing its buffer after every few frames.
    fn read_arrived_frames(&self) {
        if let Some(mut driver) = self.driver.try_lock() {
            self.gate.lock().unrequested_bytes = 0;
            let _ = driver.poll();
        }
    }

    /// Returns the number of concurrent streams to use. The server's limit is known once the server has responded.
    pub(super) fn streams_max(&self) -> usize {
        self.sender.current_max_send_streams().min(STREAMS_MAX)
    }

    /// Returns false once the connection has ended or the server has sent GOAWAY.
    pub(super) fn accepts_streams(&self) -> bool {
        let is_ready = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(is_ready, Poll::Ready(Ok(()))) && self.streams_max() > 0
    }

    /// Returns whether bodies that are read slowly or not at all hold so much of the connection's window that a further
    /// stream could be starved. A body that is not cached is read at its client's speed, so this can last indefinitely.
    pub(super) fn is_clogged(&self) -> bool {
        self.bodies.lock().values().map(FlowControl::used_capacity).sum::<usize>() >= UNREAD_BYTES_MAX
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.gate, &other.gate)
    }

    /// Sends a request without a body to the absolute URL `uri`, and waits for the response headers. The caller must
    /// apply a timeout.
    pub(super) async fn send(&self, mut request: http::Request<()>, uri: Uri) -> Result<Exchange, h2::Error> {
        *request.uri_mut() = uri;
        request.headers_mut().remove(HOST);
        let is_head = request.method() == Method::HEAD;
        let _waiting = WaitingStream::new(&self.gate);
        let response = self.sender.clone().send_request(request, true)?.0.await?;
        let has_body = !is_head && !matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let response = response.map(|stream| match has_body {
            true => BodySource::Http2(Http2Body::new(stream, self.clone())),
            false => BodySource::Ended,
        });
        Ok(Exchange { response, hop: self.hop.clone(), tickets: Vec::new() })
    }

    /// Returns only if a stream that starts now turns out to exceed the server's limit. The first streams start before
    /// the server has announced that limit, and would then wait behind the others.
    pub(super) async fn wait_until_found_over_limit(&self) {
        let position = self.unanswered.fetch_add(1, Ordering::Relaxed);
        let _counted = UnansweredStream(self.unanswered.clone());
        loop {
            sleep(STREAM_LIMIT_ARRIVAL_TIME).await;
            if position >= self.streams_max() {
                return;
            }
        }
    }

    /// Waits until a stream that receives nothing from now on counts as stalled. That takes `silence`, or longer while
    /// the connection is busy with other streams.
    pub(super) fn wait_until_stalled(&self, silence: Duration) -> impl Future<Output = ()> + use<> {
        let received = self.received.clone();
        async move {
            let deadline = Instant::now() + STREAM_SILENCE_ON_BUSY_CONNECTION_MAX;
            sleep(silence.saturating_sub(BUSY_CONNECTION_SILENCE_MAX)).await;
            let mut total = None;
            while total.replace(received.total()) != total && Instant::now() < deadline {
                sleep(BUSY_CONNECTION_SILENCE_MAX).await;
            }
        }
    }
}

/// Returns whether a request failed in a way that a correct server causes: the server has closed the connection, has
/// sent GOAWAY without an error, or has declined a stream above its limit.
pub(super) fn is_routine_failure(error: &h2::Error) -> bool {
    match error.reason() {
        Some(Reason::NO_ERROR) => error.is_go_away(),
        Some(reason) => reason == Reason::REFUSED_STREAM,
        None => true,
    }
}

/// The body of an HTTP/2 response. Dropping it before the end resets the stream.
pub(super) struct Http2Body {
    stream: RecvStream,
    pub(super) connection: Http2Connection,
    waiting: Option<WaitingStream>,
}

impl Http2Body {
    fn new(mut stream: RecvStream, connection: Http2Connection) -> Self {
        connection.bodies.lock().insert(stream.stream_id(), stream.flow_control().clone());
        Self { stream, connection, waiting: None }
    }

    pub(super) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        let mut polled = self.stream.poll_data(cx);
        if polled.is_pending() && self.waiting.is_none() {
            self.connection.read_arrived_frames();
            polled = self.stream.poll_data(cx);
        }
        let Poll::Ready(data) = polled else {
            self.waiting.get_or_insert_with(|| WaitingStream::new(&self.connection.gate));
            return Poll::Pending;
        };
        self.waiting = None;
        if let Some(Ok(data)) = &data {
            // This fails only for more bytes than the stream has received.
            let _ = self.stream.flow_control().release_capacity(data.len());
        }
        Poll::Ready(data)
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        self.connection.bodies.lock().remove(&self.stream.stream_id());
    }
}

/// Stops reading from the socket while no stream is waiting for data. A download that is limited by the disk or by the
/// rate limit then slows down the server through TCP, as with HTTP/1.1, instead of filling its window in memory.
#[derive(Default)]
struct ReadGate {
    waiting_streams: usize,
    /// The number of bytes that have been read since a stream last waited for data.
    unrequested_bytes: usize,
    reader: Option<Waker>,
}

/// Keeps a [`ReadGate`] open for as long as this value exists.
struct WaitingStream(Arc<Mutex<ReadGate>>);

impl WaitingStream {
    fn new(gate: &Arc<Mutex<ReadGate>>) -> Self {
        let mut state = gate.lock();
        state.waiting_streams += 1;
        state.unrequested_bytes = 0;
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
        Self(gate.clone())
    }
}

impl Drop for WaitingStream {
    fn drop(&mut self) {
        self.0.lock().waiting_streams -= 1;
    }
}

struct GatedStream {
    stream: UpstreamStream,
    gate: Arc<Mutex<ReadGate>>,
}

impl AsyncRead for GatedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut gate = self.gate.lock();
        if gate.unrequested_bytes >= UNREQUESTED_BYTES_MAX {
            gate.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        drop(gate);
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let mut gate = self.gate.lock();
        if gate.waiting_streams == 0 {
            gate.unrequested_bytes += buf.filled().len() - before;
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
