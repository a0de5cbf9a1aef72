//! HTTP/1.1 pipelining (RFC 9112 section 9.3.2), which sends several requests on one connection without waiting for
//! the responses.
//!
//! Only its position says which request a response belongs to, and some servers and proxies get the order wrong. A
//! response is therefore streamed only if no other requested file has its length, and its reader verifies the digest.
//! Otherwise it is used only after its whole body has been identified as the requested file, or if it redirects to a
//! file of the same name. After any other response, the request is sent again on a connection of its own.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderName, HeaderValue, Response, StatusCode, Version};
use imirror_base::fault::Fault;
use imirror_common::hashing::digest_of;
use imirror_content::family::ExpectedChecksum;
use imirror_content::{Digest, Url};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use super::exchange::Exchange;
use crate::body::BodySource;
use crate::connections::next_hop::NextHop;
use crate::connections::pool::{Connection, PoolRoute};
use crate::connections::stream::{ReceivedBytesCounter, UpstreamStream};
use crate::limits::limiter::{SMALL_FILE_BYTES_MAX, count};
use crate::limits::queue::Ticket;
use crate::redirect::is_redirect_to_same_name;
use crate::request::OutgoingRequest;

/// A request that the node has put behind others is sent again if the server is silent for this long, because some servers
/// drop pipelined requests.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Replaces [`SILENCE_MAX`] for a request that its client would have sent in the same way, because the server may just be
/// slow. The repetition can still succeed before apt gives up.
const OWN_REQUEST_SILENCE_MAX: Duration = Duration::from_secs(25);

const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A shorter response is not streamed, because clients get none of its bytes before its digest has been verified.
const STREAMED_BYTES_MIN: u64 = 64 * 1024;

/// Limits for the headers of a pipelined response. A request whose response exceeds them is sent again on its own.
const HEADER_BYTES_MAX: usize = 16 * 1024;
const HEADER_COUNT_MAX: usize = 100;

/// The way in which the response to a pipelined request is told from the responses to the other requests.
#[derive(Clone, Copy)]
pub(crate) enum FileIdentity<'a> {
    /// The file has this digest and length.
    Checksum(&'a Digest, u64),
    /// The file is an OpenPGP signature, and no other request in the pipeline is for a signature. pacman requests one
    /// with each package, and the repository lists no digest for it.
    OnlySignature,
}

impl<'a> FileIdentity<'a> {
    /// Returns the identity of a file, or `None` if the file cannot be identified.
    pub(crate) fn of(url: &Url, checksum: Option<&'a ExpectedChecksum>) -> Option<Self> {
        let Some(ExpectedChecksum { digest, size }) = checksum else {
            return is_package_signature(url).then_some(Self::OnlySignature);
        };
        digest.identifies_exact_bytes().then_some(Self::Checksum(digest, (*size)?))
    }

    fn matches(self, body: &[u8]) -> bool {
        match self {
            Self::Checksum(digest, _) => digest_of(digest.algorithm(), body).as_ref() == Some(digest),
            // These are the headers of a signature packet, in the old and new formats (RFC 9580 section 4.2).
            Self::OnlySignature => matches!(body.first(), Some(0x88..=0x8a | 0xc2)),
        }
    }
}

pub(crate) fn is_package_signature(url: &Url) -> bool {
    url.path().ends_with(".sig") && url.path().contains(".pkg.tar")
}

/// The reason why a pipelined request has no usable response.
pub(crate) enum PipelineFailure {
    /// No connection could be established.
    NoConnection(Fault),
    /// The server sent this error status, which may belong to another request.
    ErrorStatus(Box<Response<()>>),
    /// An earlier response has ended the connection or has stalled, so the request can join another pipeline.
    NotReached,
    /// The connection ended before this request's response. The node keeps pipelining requests to this server.
    Interrupted,
    /// The server cannot be trusted with pipelines, or pipelining is useless for its responses.
    Mishandled(String),
}

use PipelineFailure::{Interrupted, Mishandled, NotReached};

/// A connection that carries pipelined requests. Each request writes itself, and reads its own response when the
/// previous request passes on the reading half. A request that fails or is cancelled passes on nothing, which fails all
/// later requests. Dropping a pipeline whose responses have all been read returns the connection to the pool.
#[derive(Default)]
pub(crate) struct Pipeline {
    state: Mutex<PipelineState>,
    /// The lengths of the files whose responses have not begun, each with its number of requests.
    awaited_lengths: parking_lot::Mutex<BTreeMap<u64, usize>>,
}

#[derive(Default)]
enum PipelineState {
    #[default]
    Unconnected,
    Open(OpenPipeline),
    Broken,
}

struct OpenPipeline {
    writer: WriteHalf<UpstreamStream>,
    /// Receives the reading half when the responses to all requests so far have been read.
    reader: oneshot::Receiver<ResponseReader>,
    received: ReceivedBytesCounter,
    hop: NextHop,
    route: PoolRoute,
    /// The run number of the client that has sent all requests so far, or `None` once there have been several.
    only_client: Option<u64>,
}

impl OpenPipeline {
    fn new(Connection { stream, hop }: Connection, route: PoolRoute, is_new: bool, client: u64) -> Self {
        let received = stream.received_bytes_counter();
        let (stream, writer) = tokio::io::split(stream);
        let (sender, reader) = oneshot::channel();
        let _ = sender.send(ResponseReader {
            stream,
            buffer: BytesMut::new(),
            is_unproven: is_new,
            silence_max: SILENCE_MAX,
        });
        Self { writer, reader, received, hop, route, only_client: Some(client) }
    }
}

impl Pipeline {
    /// Sends a GET request and returns the response that matches `identity`. The first request takes an idle connection,
    /// or else awaits `connect`. A large body is read in pieces of about `read_max` bytes at most. `may_use` decides
    /// whether the request can use a connection that another request has opened.
    pub(crate) async fn exchange(
        &self,
        OutgoingRequest { url, head: request, route, requester, .. }: &OutgoingRequest<'_>,
        ticket: &Ticket,
        identity: FileIdentity<'_>,
        read_max: usize,
        connect: impl Future<Output = Result<Connection, Fault>>,
        may_use: impl Fn(&NextHop) -> bool,
    ) -> Result<Exchange, PipelineFailure> {
        let client = requester.run_number();
        let mut state = self.state.lock().await;
        let mut open = match std::mem::replace(&mut *state, PipelineState::Broken) {
            PipelineState::Open(open) => open,
            PipelineState::Broken => return Err(NotReached),
            PipelineState::Unconnected => match route.take() {
                Some(idle) => OpenPipeline::new(idle, route.clone(), false, client),
                None => OpenPipeline::new(
                    connect.await.map_err(PipelineFailure::NoConnection)?,
                    route.clone(),
                    true,
                    client,
                ),
            },
        };
        if !may_use(&open.hop) {
            *state = PipelineState::Open(open);
            return Err(Interrupted);
        }
        let streamed_length = match identity {
            FileIdentity::Checksum(_, length @ STREAMED_BYTES_MIN..) => Some(length),
            _ => None,
        };
        if let Some(length) = streamed_length {
            count(&mut self.awaited_lengths.lock(), length, 1);
        }
        let write = async {
            open.writer.write_all(&encode_request(request)).await?;
            open.writer.flush().await
        };
        timeout(SILENCE_MAX, write).await.map_err(|_| Interrupted)?.map_err(|_| Interrupted)?;
        let (to_next_request, receiver) = oneshot::channel();
        let from_previous_request = std::mem::replace(&mut open.reader, receiver);
        open.only_client = open.only_client.filter(|only| *only == client);
        let is_first = !from_previous_request.is_empty();
        let is_own_request = is_first || open.only_client.is_some() && requester.is_early();
        let hop = open.hop.clone();
        let received = open.received.clone();
        *state = PipelineState::Open(open);
        drop(state);

        let waiting = requester.count_pipelined();
        // A client that has joined this request would not have waited behind the earlier ones.
        let silence_max =
            || if is_own_request && !requester.is_shared() { OWN_REQUEST_SILENCE_MAX } else { SILENCE_MAX };
        let mut reader = wait_for_reader(from_previous_request, &received, silence_max).await.ok_or(NotReached)?;
        drop(waiting);
        reader.silence_max = if is_own_request { OWN_REQUEST_SILENCE_MAX } else { SILENCE_MAX };
        let head = reader.read_head().await?;
        let to_next_request = super::exchange::keeps_connection_open(&head).then_some(to_next_request);
        if let Some(length) = streamed_length {
            count(&mut self.awaited_lengths.lock(), length, -1);
        }
        if let Some(remaining) = streamed_length.filter(|length| !self.awaited_lengths.lock().contains_key(length))
            && head.status() == StatusCode::OK
            && body_length(&head) == Some(remaining)
        {
            let body = Box::new(PipelinedBody { reader, remaining, read_max, to_next_request });
            return Ok(Exchange { response: head.map(|()| BodySource::Pipelined(body)), hop, tickets: Vec::new() });
        }
        let _buffered = requester.count_buffered();
        let response = reader.read_small_body(head, ticket).await?;
        let is_error = response.status().as_u16() >= 400;
        let is_expected_file = response.status() == StatusCode::OK && identity.matches(response.body());
        if !is_error && !is_expected_file && !is_redirect_to_same_name(url, &response) {
            return Err(Mishandled("a response is not the expected file".into()));
        }
        if let Some(to_next_request) = to_next_request {
            let _ = to_next_request.send(reader);
        }
        if is_error {
            Err(PipelineFailure::ErrorStatus(Box::new(response.map(drop))))
        } else {
            let response = response.map(|body| BodySource::Buffered(body.freeze()));
            Ok(Exchange { response, hop, tickets: Vec::new() })
        }
    }
}

/// Waits until the earlier responses have been read. Returns `None` if one of them fails, or is not being read. That takes
/// longer than `silence_max`, so that the request whose turn it is reports a silent server first.
async fn wait_for_reader(
    mut from_previous_request: oneshot::Receiver<ResponseReader>,
    received: &ReceivedBytesCounter,
    silence_max: impl Fn() -> Duration,
) -> Option<ResponseReader> {
    let mut silence = Duration::ZERO;
    while silence <= silence_max() {
        let before = received.total();
        match timeout(SILENCE_CHECK_INTERVAL, &mut from_previous_request).await {
            Ok(reader) => return reader.ok(),
            Err(_) if received.total() > before => silence = Duration::ZERO,
            Err(_) => silence += SILENCE_CHECK_INTERVAL,
        }
    }
    None
}

/// The body of a streamed response. Dropping it before its end fails the later requests of the pipeline.
pub(crate) struct PipelinedBody {
    reader: ResponseReader,
    pub(crate) remaining: u64,
    read_max: usize,
    to_next_request: Option<oneshot::Sender<ResponseReader>>,
}

impl PipelinedBody {
    /// Returns the next bytes. Must be called only while some remain.
    pub(crate) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let ResponseReader { stream, buffer, .. } = &mut self.reader;
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        if buffer.capacity() == 0 {
            buffer.reserve(remaining.min(self.read_max));
        }
        if buffer.is_empty() && ready!(pin!(stream.read_buf(buffer)).poll(cx))? == 0 {
            return Poll::Ready(Err(io::Error::other("the host closed the connection early")));
        }
        let chunk = buffer.split_to(remaining.min(buffer.len()));
        self.remaining -= chunk.len() as u64;
        Poll::Ready(Ok(chunk.freeze()))
    }

    /// Lets the next request read its response, after the end of this body.
    pub(crate) fn pass_connection_on(self) {
        if let Some(to_next_request) = self.to_next_request {
            let _ = to_next_request.send(self.reader);
        }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        if let PipelineState::Open(mut open) = std::mem::take(self.state.get_mut())
            && let Ok(reader) = open.reader.try_recv()
            && reader.buffer.is_empty()
        {
            open.route.put(Connection { stream: reader.stream.unsplit(open.writer), hop: open.hop });
        }
    }
}

/// Encodes a GET request. Header names are in title case, as in the node's other HTTP/1.1 requests.
fn encode_request(request: &http::Request<()>) -> Vec<u8> {
    let mut bytes = format!("GET {} HTTP/1.1\r\n", request.uri()).into_bytes();
    for (name, value) in request.headers() {
        for byte in name.as_str().bytes() {
            let starts_word = matches!(bytes.last(), Some(b'\n' | b'-'));
            bytes.push(if starts_word { byte.to_ascii_uppercase() } else { byte });
        }
        bytes.extend([b": ", value.as_bytes(), b"\r\n"].concat());
    }
    bytes.extend(b"\r\n");
    bytes
}

struct ResponseReader {
    stream: ReadHalf<UpstreamStream>,
    buffer: BytesMut,
    /// Whether the server has sent nothing on this connection yet. It may then close the connection because of a limit.
    is_unproven: bool,
    /// How long the request whose turn it is waits for a byte.
    silence_max: Duration,
}

impl ResponseReader {
    async fn read_head(&mut self) -> Result<Response<()>, PipelineFailure> {
        loop {
            match parse_head(&self.buffer).map_err(Mishandled)? {
                Some((head, length)) => {
                    self.buffer.advance(length);
                    return Ok(head);
                }
                None => self.fill_buffer(HEADER_BYTES_MAX).await?,
            }
        }
    }

    async fn read_small_body(
        &mut self,
        head: Response<()>,
        ticket: &Ticket,
    ) -> Result<Response<BytesMut>, PipelineFailure> {
        let length = body_length(&head).filter(|length| *length <= SMALL_FILE_BYTES_MAX);
        let length = match length.and_then(|length| usize::try_from(length).ok()) {
            Some(length) => length,
            None if head.status().as_u16() >= 400 => return Err(PipelineFailure::ErrorStatus(Box::new(head))),
            None => return Err(Mishandled("a response does not have the expected length".into())),
        };
        while self.buffer.len() < length {
            self.fill_buffer(length - self.buffer.len()).await?;
            ticket.record_progress();
        }
        ticket.record_bytes(length as u64, 0);
        Ok(head.map(|()| self.buffer.split_to(length)))
    }

    /// Reads at least one byte, into a buffer with room for at least `room` bytes.
    async fn fill_buffer(&mut self, room: usize) -> Result<(), PipelineFailure> {
        self.buffer.reserve(room);
        match timeout(self.silence_max, self.stream.read_buf(&mut self.buffer)).await {
            Ok(Ok(1..)) => {
                self.is_unproven = false;
                Ok(())
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => Err(Interrupted),
            Ok(_) if self.is_unproven => Err(Interrupted),
            Ok(_) => Err(Mishandled("the host closed the connection without notice".into())),
            // A pause within a response has nothing to do with pipelining.
            Err(_) if !self.buffer.is_empty() => Err(Interrupted),
            Err(_) => Err(Mishandled("the host stopped responding".into())),
        }
    }
}

/// Parses the status line and headers at the start of `bytes`. Returns them with their length, or `None` if they are
/// incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<(Response<()>, usize)>, String> {
    const INVALID: &str = "a response has invalid headers";
    let too_large =
        || format!("a response exceeds the limit of {HEADER_COUNT_MAX} headers or {HEADER_BYTES_MAX} header bytes");
    let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
    let mut parsed = httparse::Response::new(&mut headers);
    let length = match parsed.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < HEADER_BYTES_MAX => return Ok(None),
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => return Err(too_large()),
        Err(_) => return Err(INVALID.into()),
    };
    let mut head = Response::new(());
    *head.status_mut() = parsed.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or(INVALID)?;
    *head.version_mut() = if parsed.version == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 };
    for header in parsed.headers.iter() {
        let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(|_| INVALID)?;
        head.headers_mut().append(name, HeaderValue::from_bytes(header.value).map_err(|_| INVALID)?);
    }
    Ok(Some((head, length)))
}

/// Returns the length of the body, if a single `Content-Length` gives it.
fn body_length(head: &Response<()>) -> Option<u64> {
    let mut values = head.headers().get_all(CONTENT_LENGTH).iter();
    let length = values.next()?.to_str().ok()?.parse().ok()?;
    let is_unambiguous = values.next().is_none() && !head.headers().contains_key(TRANSFER_ENCODING);
    is_unambiguous.then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_oversized_headers_names_the_limits() {
        for headers in ["a: b\r\n".repeat(HEADER_COUNT_MAX + 1), "a".repeat(HEADER_BYTES_MAX)] {
            let error = parse_head(format!("HTTP/1.1 200 OK\r\n{headers}").as_bytes()).unwrap_err();
            assert!(error.ends_with("100 headers or 16384 header bytes"), "{error}");
        }
    }
}
