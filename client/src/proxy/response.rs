//! Builds the HTTP responses that the local proxy sends to its clients.

use bytes::Bytes;
use futures_util::Stream;
use futures_util::TryStreamExt;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderName, HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};

use super::failure::Failure;

/// The response header that states where content came from: `node HOST:PORT`, or `origin; REASON`. If the source
/// changes during a response, the header names the first source.
pub(super) const CONTENT_SOURCE_HEADER: HeaderName = HeaderName::from_static("imirror-source");

/// The response header that states why a request failed. Most tools do not show the body of an error.
pub(super) const ERROR_HEADER: HeaderName = HeaderName::from_static("imirror-error");

/// Maximum number of characters in a [`CONTENT_SOURCE_HEADER`] or [`ERROR_HEADER`] header.
const HEADER_VALUE_CHARS_MAX: usize = 500;

/// The body of a response or of a relayed request. If the body stream fails, the connection is closed before the body
/// is complete.
pub(super) type Body = UnsyncBoxBody<Bytes, Failure>;

pub(super) type Response = http::Response<Body>;

pub(super) fn full_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn streaming_body(chunks: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Body {
    StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()
}

/// Returns a response without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(full_body(Bytes::new()));
    *response.status_mut() = status;
    response
}

/// Returns a 200 response with this body.
pub(super) fn ok_with_body(content_type: HeaderValue, bytes: Bytes) -> Response {
    let length = bytes.len();
    let mut response = Response::new(full_body(bytes));
    response.headers_mut().extend([(CONTENT_TYPE, content_type), (CONTENT_LENGTH, length.into())]);
    response
}

/// Converts any text to a header value, replacing all characters other than printable ASCII.
pub(super) fn sanitised_header_value(text: &str) -> HeaderValue {
    let printable = text.chars().take(HEADER_VALUE_CHARS_MAX).map(|c| if matches!(c, ' '..='~') { c } else { '?' });
    HeaderValue::try_from(printable.collect::<String>()).unwrap_or(HeaderValue::from_static(""))
}
