//! HTTP/1.1 pipelining (RFC 9112 section 9.3.2), which sends several requests on one connection without waiting for
//! the responses.
//!
//! Only its position says which request a response belongs to, and some servers and proxies get the order wrong. A
//! response is therefore used only after its whole body has been identified as the requested file. After any other
//! response, the request is sent again on a connection of its own.

use std::time::Duration;

use bytes::{Buf, BytesMut};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderName, HeaderValue, Response, StatusCode, Version};
use imirror_common::hashing::digest_of;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use super::body::BodySource;
use super::connect::NextHop;
use super::exchange::Exchange;
use super::limiter::SMALL_FILE_BYTES_MAX;
use super::pool::{Connection, PoolRoute};
use super::stream::UpstreamStream;
use crate::content::{Digest, Url};
use crate::family::ExpectedChecksum;
use crate::fault::Fault;

/// A pipeline is abandoned if the server is silent for this long, because some servers drop pipelined requests.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Limits for the headers of a pipelined response. A request whose response exceeds them is sent again on its own.
const HEADER_BYTES_MAX: usize = 16 * 1024;
const HEADER_COUNT_MAX: usize = 100;

/// The way in which the response to a pipelined request is told from the responses to the other requests.
#[derive(Clone, Copy)]
pub(super) enum FileIdentity<'a> {
    Digest(&'a Digest),
    /// The file is an OpenPGP signature, and no other request in the pipeline is for a signature. pacman requests one
    /// with each package, and the repository lists no digest for it.
    OnlySignature,
}

impl<'a> FileIdentity<'a> {
    /// Returns the identity of a file, or `None` if the file may be large or cannot be identified.
    pub(super) fn of(url: &Url, checksum: Option<&'a ExpectedChecksum>) -> Option<Self> {
        let Some(ExpectedChecksum { digest, size }) = checksum else {
            return is_package_signature(url).then_some(Self::OnlySignature);
        };
        let is_small = size.is_some_and(|size| size <= SMALL_FILE_BYTES_MAX);
        (is_small && digest.identifies_exact_bytes()).then_some(Self::Digest(digest))
    }

    fn matches(self, body: &[u8]) -> bool {
        match self {
            Self::Digest(digest) => digest_of(digest.algorithm(), body).as_ref() == Some(digest),
            // These are the headers of a signature packet, in the old and new formats (RFC 9580 section 4.2).
            Self::OnlySignature => matches!(body.first(), Some(0x88..=0x8a | 0xc2)),
        }
    }
}

pub(super) fn is_package_signature(url: &Url) -> bool {
    url.path().ends_with(".sig") && url.path().contains(".pkg.tar")
}

/// The reason why a pipelined request has no usable response.
pub(super) enum PipelineFailure {
    /// No connection could be established.
    NoConnection(Fault),
    /// The server sent this error status, which may belong to another request.
    ErrorStatus(Box<Response<()>>),
    /// The connection ended before this request's response. The node keeps pipelining requests to this server.
    Interrupted,
    /// The server cannot be trusted with pipelines, or pipelining is useless for its responses.
    Mishandled(String),
}

use PipelineFailure::{Interrupted, Mishandled};

/// A connection that carries pipelined requests. Each request writes itself, and reads its own response when the
/// previous request passes on the reading half. A request that fails or is cancelled passes on nothing, which fails all
/// later requests. Dropping a pipeline whose responses have all been read returns the connection to the pool.
#[derive(Default)]
pub(super) struct Pipeline(Mutex<PipelineState>);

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
    hop: NextHop,
    route: PoolRoute,
}

impl OpenPipeline {
    fn new(Connection { stream, hop }: Connection, route: PoolRoute, is_new: bool) -> Self {
        let ((stream, writer), (sender, reader)) = (tokio::io::split(stream), oneshot::channel());
        let _ = sender.send(ResponseReader { stream, buffer: BytesMut::new(), is_unproven: is_new });
        Self { writer, reader, hop, route }
    }
}

impl Pipeline {
    /// Sends a GET request and returns the complete response, whose body matches `identity`. The first request takes a
    /// connection from `route`, or else awaits `connect`.
    pub(super) async fn exchange(
        &self,
        request: &http::Request<()>,
        identity: FileIdentity<'_>,
        route: &PoolRoute,
        connect: impl Future<Output = Result<Connection, Fault>>,
    ) -> Result<Exchange, PipelineFailure> {
        let mut state = self.0.lock().await;
        let mut open = match std::mem::replace(&mut *state, PipelineState::Broken) {
            PipelineState::Open(open) => open,
            PipelineState::Broken => return Err(Interrupted),
            PipelineState::Unconnected => match route.take() {
                Some(idle) => OpenPipeline::new(idle, route.clone(), false),
                None => OpenPipeline::new(connect.await.map_err(PipelineFailure::NoConnection)?, route.clone(), true),
            },
        };
        let write = async {
            open.writer.write_all(&encode_request(request)).await?;
            open.writer.flush().await
        };
        timeout(SILENCE_MAX, write).await.map_err(|_| Interrupted)?.map_err(|_| Interrupted)?;
        let (to_next_request, receiver) = oneshot::channel();
        let (from_previous_request, hop) = (std::mem::replace(&mut open.reader, receiver), open.hop.clone());
        *state = PipelineState::Open(open);
        drop(state);

        let mut reader = from_previous_request.await.map_err(|_| Interrupted)?;
        let response = reader.read_response().await?;
        let is_error = response.status().as_u16() >= 400;
        let is_expected_file = response.status() == StatusCode::OK && identity.matches(response.body());
        if !is_error && !is_expected_file {
            return Err(Mishandled("a response is not the expected file".into()));
        }
        if super::exchange::keeps_connection_open(&response) {
            let _ = to_next_request.send(reader);
        }
        match is_error {
            true => Err(PipelineFailure::ErrorStatus(Box::new(response.map(drop)))),
            false => {
                let response = response.map(|body| BodySource::Buffered(body.freeze()));
                Ok(Exchange { response, hop, tickets: Vec::new() })
            }
        }
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        if let PipelineState::Open(mut open) = std::mem::take(self.0.get_mut())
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
}

impl ResponseReader {
    async fn read_response(&mut self) -> Result<Response<BytesMut>, PipelineFailure> {
        let head = loop {
            match parse_head(&self.buffer).map_err(Mishandled)? {
                Some((head, length)) => {
                    self.buffer.advance(length);
                    break head;
                }
                None => self.fill_buffer(HEADER_BYTES_MAX).await?,
            }
        };
        let length = match body_length(&head) {
            Some(length) => length,
            None if head.status().as_u16() >= 400 => return Err(PipelineFailure::ErrorStatus(Box::new(head))),
            None => return Err(Mishandled("a response does not have the length of a small file".into())),
        };
        while self.buffer.len() < length {
            self.fill_buffer(length - self.buffer.len()).await?;
        }
        Ok(head.map(|()| self.buffer.split_to(length)))
    }

    /// Reads at least one byte, into a buffer with room for at least `room` bytes.
    async fn fill_buffer(&mut self, room: usize) -> Result<(), PipelineFailure> {
        self.buffer.reserve(room);
        match timeout(SILENCE_MAX, self.stream.read_buf(&mut self.buffer)).await {
            Ok(Ok(1..)) => {
                self.is_unproven = false;
                Ok(())
            }
            Ok(_) if self.is_unproven => Err(Interrupted),
            Ok(_) => Err(Mishandled("the server closed the connection without notice".into())),
            Err(_) => Err(Mishandled("the server stopped responding".into())),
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

/// Returns the length of the body, if a single `Content-Length` gives it and the body is small.
fn body_length(head: &Response<()>) -> Option<usize> {
    let mut values = head.headers().get_all(CONTENT_LENGTH).iter();
    let length: usize = values.next()?.to_str().ok()?.parse().ok()?;
    let is_unambiguous = values.next().is_none() && !head.headers().contains_key(TRANSFER_ENCODING);
    (is_unambiguous && length as u64 <= SMALL_FILE_BYTES_MAX).then_some(length)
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
