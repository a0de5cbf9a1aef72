//! Passes requests and responses between a client and the origin without caching or verifying them. This is for
//! requests that cannot be redirected to the origin, such as those of the Hugging Face client.

use bytes::Bytes;
use http::HeaderMap;
use http::header::{CONTENT_LENGTH, EXPECT, HOST};
use http_body::Body as _;
use http_body_util::BodyExt;
use imirror_common::headers::strip_hop_by_hop;
use imirror_common::url::Url;

use super::failure::{Failure, FailureKind};
use super::http_client::UpstreamResponse;
use super::response::{Response, full_body, streaming_body};
use super::{Proxy, Request};

/// Sends a client's request to the origin's HTTPS `url`, with its method, credentials and body. Redirects are not
/// followed. The credentials never reach a node: even if a node tunnels the connection with CONNECT, it sees only TLS.
pub(super) async fn relay_request_to_origin(
    proxy: &Proxy,
    request: Request,
    url: &Url,
) -> Result<UpstreamResponse, Failure> {
    if !url.is_https() {
        return Err(Failure::declined("credentials are relayed only over HTTPS"));
    }
    let (mut parts, body) = request.into_parts();
    strip_hop_by_hop(&mut parts.headers);
    parts.headers.remove(HOST);
    parts.headers.remove(EXPECT);
    let interrupted =
        |error: hyper::Error| Failure::caused_by(FailureKind::Interrupted, "the upload failed".into(), &error);
    let body = (!body.is_end_stream()).then(|| body.map_err(interrupted).boxed_unsync());
    proxy.http.send_to_origin(parts.method, url, parts.headers, body).await
}

/// Streams an origin's response to the client without verifying it. Never call this function with a node's response,
/// because nodes are not trusted.
pub(super) fn stream_origin_response(upstream: UpstreamResponse) -> Response {
    let UpstreamResponse { status, mut headers, body, url } = upstream;
    strip_hop_by_hop(&mut headers);
    let chunks = futures_util::stream::try_unfold((body, url), |(mut body, url)| async move {
        let chunk = body.next_chunk().await.inspect_err(|failure| failure.log(&url, "Aborting the response for"))?;
        Ok(chunk.map(|chunk| (chunk, (body, url))))
    });
    let mut response = Response::new(streaming_body(chunks));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

/// Returns a 200 response with an origin's `headers` and a rewritten `body`.
pub(super) fn rewritten_origin_response(mut headers: HeaderMap, body: Bytes) -> Response {
    strip_hop_by_hop(&mut headers);
    headers.insert(CONTENT_LENGTH, body.len().into());
    let mut response = Response::new(full_body(body));
    *response.headers_mut() = headers;
    response
}
