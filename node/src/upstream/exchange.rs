//! Sends one request on a connection and receives the response headers.

use std::error::Error;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::connect::NextHop;
use super::pool::HttpConnection;
use super::stream::UpstreamStream;
use crate::fault::{Cause, Fault};

/// Maximum size of the response headers in bytes, the same limit as in curl.
const RESPONSE_HEADER_BYTES_MAX: usize = 300 * 1024;

const RESPONSE_HEADER_COUNT_MAX: usize = 512;

/// The streaming body of a request to upstream.
pub type RequestBody = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// Starts an HTTP/1.1 client on a stream. Each read returns at most `read_max` bytes.
pub(super) async fn http_handshake(
    stream: UpstreamStream,
    hop: NextHop,
    host: &Arc<str>,
    read_max: usize,
) -> Result<HttpConnection, Fault> {
    let received = stream.received_bytes_counter();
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
    Ok(HttpConnection::new(sender, driver, received, hop))
}

/// Sends a request and waits up to `timeout` for the response headers. The timeout is extended while an upload makes
/// progress.
pub(super) async fn send_request_on_connection(
    mut connection: HttpConnection,
    request: http::Request<()>,
    body: Option<RequestBody>,
    host: &Arc<str>,
    timeout: Duration,
) -> Result<(Response<Incoming>, HttpConnection), Fault> {
    let received_before = connection.received.total();
    connection.received.begin_response();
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
    let mut pending_response = pin!(connection.sender.send_request(request.map(|()| body)));
    loop {
        let frames_before = frames_sent.load(Ordering::Relaxed);
        let fault =
            match tokio::time::timeout(timeout, connection.await_while_driving_io(pending_response.as_mut())).await {
                Ok(Ok(response)) => return Ok((response, connection)),
                Ok(Err(error)) => fault_from_hyper_error(host, &error),
                Err(_) if frames_sent.load(Ordering::Relaxed) > frames_before => continue,
                Err(_) => {
                    let waited_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                    Fault::new(Cause::NoResponse { host: host.clone(), waited_ms })
                }
            };
        return Err(match fault.cause {
            Cause::Truncated { host, .. } if connection.received.total() == received_before => {
                Fault::new(Cause::Truncated {
                    host,
                    detail: "the server closed the connection without a response".into(),
                })
            }
            _ => fault,
        });
    }
}

/// Converts a hyper error into a fault.
pub(super) fn fault_from_hyper_error(host: &Arc<str>, error: &hyper::Error) -> Fault {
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
    let (host, detail) = (host.clone(), detail.into());
    Fault::new(match is_malformed {
        true => Cause::Malformed { host, detail },
        false => Cause::Truncated { host, detail },
    })
}
