//! One HTTP/1.1 exchange. The request that uses a connection also drives it, without a separate task or channel.

use std::error::Error;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use http::header::{CONNECTION, PROXY_AUTHORIZATION};
use http::{Response, Version};
use http_body::{Body, Frame};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use imirror_base::fault::{Cause, Fault};

use crate::body::BodySource;
use crate::connections::next_hop::NextHop;
use crate::connections::pool::{Connection, PoolRoute};
use crate::connections::read_size::ReadBufferShare;
use crate::connections::stream::UpstreamStream;
use crate::limits::queue::Ticket;
use crate::request::OutgoingRequest;

/// Maximum size of the response headers in bytes, the same limit as in curl.
pub(crate) const RESPONSE_HEADER_BYTES_MAX: usize = 300 * 1024;

const RESPONSE_HEADER_COUNT_MAX: usize = 512;

/// The streaming body of a request to upstream.
pub type RequestBody = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// A response whose body has not been read yet.
pub(crate) struct Exchange {
    pub(crate) response: Response<BodySource>,
    pub(crate) hop: NextHop,
    /// The lanes that the body occupies: at the parent proxy, if it forwards the request, and at the server.
    pub(crate) tickets: Vec<Ticket>,
}

/// A connection during an exchange.
struct BusyConnection {
    sender: http1::SendRequest<RequestBody>,
    /// The hyper future that performs the I/O, or `None` once the connection has ended.
    driver: Option<http1::Connection<TokioIo<UpstreamStream>, RequestBody>>,
    _read_buffer: ReadBufferShare,
}

impl BusyConnection {
    /// Performs pending I/O. An error is dropped here, because hyper also reports it through the response or its body.
    fn drive(&mut self, cx: &mut Context<'_>) {
        self.driver.take_if(|driver| driver.poll_unpin(cx).is_ready());
    }
}

/// The body of an HTTP/1.1 response. Dropping it closes the connection.
pub(crate) struct Http1Body {
    pub(crate) incoming: Incoming,
    connection: BusyConnection,
    hop: NextHop,
    route: PoolRoute,
}

impl Http1Body {
    /// Drives the connection and polls the body for its next frame. Both are polled twice, because hyper's connection
    /// delivers data only after the body has been polled for it.
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        for _ in 0..2 {
            self.connection.drive(cx);
            let polled = Pin::new(&mut self.incoming).poll_frame(cx);
            if polled.is_ready() {
                return polled;
            }
        }
        Poll::Pending
    }

    /// Returns the connection to the pool after the end of the body, if the connection can carry another request.
    pub(crate) fn pool_connection(mut self) {
        self.connection.drive(&mut Context::from_waker(Waker::noop()));
        let Some(driver) = self.connection.driver else { return };
        if !self.connection.sender.is_ready() {
            return;
        }
        let parts = driver.into_parts();
        if parts.read_buf.is_empty() {
            self.route.put(Connection { stream: parts.io.into_inner(), hop: self.hop });
        }
    }
}

/// Starts an HTTP/1.1 client on a stream. hyper's first reads are small, so that the start of a response reaches the
/// client quickly, and later reads grow up to `read_max` bytes.
async fn http_handshake(stream: UpstreamStream, host: &Arc<str>, read_max: usize) -> Result<BusyConnection, Fault> {
    let opened = http1::Builder::new()
        .title_case_headers(true)
        .max_header_size(RESPONSE_HEADER_BYTES_MAX)
        .max_buf_size(read_max)
        // Spaces after a header name are removed (RFC 9112 section 5.1).
        .allow_spaces_after_header_name_in_responses(true)
        // Accept folded and invalid header lines, as curl and apt do.
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(RESPONSE_HEADER_COUNT_MAX)
        .handshake(TokioIo::new(stream))
        .await;
    let (sender, driver) = opened.map_err(|error| fault_from_hyper_error(host, &error))?;
    Ok(BusyConnection { sender, driver: Some(driver), _read_buffer: ReadBufferShare::take() })
}

/// Sends a request and waits for the response headers. The timeout is extended while an upload makes progress.
pub(crate) async fn send_request_on_connection(
    Connection { stream, hop }: Connection,
    request: &OutgoingRequest<'_>,
    body: Option<RequestBody>,
    read_max: usize,
) -> Result<Exchange, Fault> {
    let host = &request.host;
    let received = stream.received_bytes_counter();
    let received_before = received.total();
    let mut connection = http_handshake(stream, host, read_max).await?;
    let frames_sent = Arc::new(AtomicU64::new(0));
    let body = match body {
        None => Empty::new().map_err(|never| match never {}).boxed_unsync(),
        Some(body) => {
            let frames_sent = frames_sent.clone();
            let count = move |frame| {
                frames_sent.fetch_add(1, Ordering::Relaxed);
                frame
            };
            body.map_frame(count).boxed_unsync()
        }
    };
    let mut head = request.head.clone();
    if matches!(hop, NextHop::Peer(_)) {
        head.headers_mut().remove(PROXY_AUTHORIZATION);
    }
    let mut pending_response = pin!(connection.sender.send_request(head.map(|()| body)));
    loop {
        let frames_before = frames_sent.load(Ordering::Relaxed);
        let response = std::future::poll_fn(|cx| {
            connection.drive(cx);
            pending_response.as_mut().poll(cx)
        });
        let fault = match request.within_head_timeout(response).await {
            Ok(Ok(response)) => {
                let response = response.map(|incoming| {
                    let hop = hop.clone();
                    let route = request.route.clone();
                    BodySource::Http1(Box::new(Http1Body { incoming, connection, hop, route }))
                });
                return Ok(Exchange { response, hop, tickets: Vec::new() });
            }
            Ok(Err(error)) => fault_from_hyper_error(host, &error),
            Err(_) if frames_sent.load(Ordering::Relaxed) > frames_before => continue,
            Err(fault) => fault,
        };
        return Err(match fault.cause {
            Cause::Truncated { host, .. } if received.total() == received_before => Fault::new(Cause::Truncated {
                host,
                detail: "the host closed the connection without a response".into(),
            }),
            _ => fault,
        });
    }
}

/// Returns whether the server keeps an HTTP/1.1 connection open after this response.
pub(crate) fn keeps_connection_open<B>(response: &Response<B>) -> bool {
    let values = response.headers().get_all(CONNECTION).iter();
    let mut options = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    response.version() == Version::HTTP_11 && !options.any(|option| option.trim_ascii().eq_ignore_ascii_case(b"close"))
}

pub(crate) fn no_response_fault(host: &Arc<str>, waited: Duration) -> Fault {
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    Fault::new(Cause::NoResponse { host: host.clone(), waited_ms })
}

/// Converts a hyper error into a fault.
pub(crate) fn fault_from_hyper_error(host: &Arc<str>, error: &hyper::Error) -> Fault {
    let mut detail = error.to_string();
    let mut kind = None;
    let mut source = Error::source(error);
    while let Some(inner) = source {
        kind = kind.or_else(|| inner.downcast_ref::<io::Error>().map(io::Error::kind));
        detail = format!("{detail}: {inner}");
        source = inner.source();
    }
    if error.is_user() {
        return Fault::bad_request(format!("the upload was interrupted: {detail}"));
    }
    if error.is_parse_too_large() {
        let detail = format!(
            "the response headers from {host} exceed the limit of {RESPONSE_HEADER_BYTES_MAX} bytes or \
             {RESPONSE_HEADER_COUNT_MAX} headers"
        );
        return Fault::new(Cause::Limit { detail: detail.into() });
    }
    // hyper reports invalid chunked encoding as an I/O error.
    let is_malformed =
        error.is_parse() || matches!(kind, Some(io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput));
    let host = host.clone();
    let detail = detail.into();
    Fault::new(if is_malformed { Cause::Malformed { host, detail } } else { Cause::Truncated { host, detail } })
}
