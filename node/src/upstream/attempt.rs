//! Chooses the connection for a request: an idle one, a new one, or one to another address of the same host.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{FutureExt, select_ok};
use http::header::{CONTENT_LENGTH, HOST, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TRANSFER_ENCODING};
use http::{HeaderMap, Method, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;

use super::body::BodyHostAndPool;
use super::connect::{NextHop, address_health_key};
use super::exchange;
use super::expectation::ResponseValidator;
use super::host_limit::ConnectionPermit;
use super::pool::HttpConnection;
use super::records::{HEALTH_RECORD_TTL, ServerHealth};
use super::{
    Request, RequestBody, SLOW_HOST_RESPONSE_TIME, Timeouts, UpstreamBody, UpstreamClient, UpstreamResponse, blocked,
    headers, parent, strip_hop_by_hop,
};
use crate::config;
use crate::content::Url;
use crate::fault::{Cause, Fault};

/// An upstream request that is ready to be sent, with its destination and timeouts.
struct OutgoingRequest<'a> {
    url: &'a Url,
    host: &'a Arc<str>,
    head: http::Request<()>,
    timeouts: Timeouts,
}

/// A response and the connection from which its body is read.
type ExchangeResult = (http::Response<Incoming>, HttpConnection);

impl UpstreamClient {
    pub(super) async fn send_and_validate_response(
        &self,
        request: Request,
        permit: Option<ConnectionPermit>,
    ) -> Result<UpstreamResponse, Fault> {
        let Request { method, url, mut headers, body, timeouts, .. } = request;
        if method == Method::CONNECT {
            return Err(Fault::bad_request("CONNECT cannot be sent as an ordinary request"));
        }
        headers::prepare_request_headers(&mut headers, body.is_some());
        let validator = ResponseValidator::for_request(&headers);
        let host: Arc<str> = url.host().into();
        let parent = self.0.connector.parent_proxy_for(url.host()).filter(|_| !url.is_https());
        let route = self.parent_proxy_health_key(&url).filter(|_| parent.is_some());
        let route = route.unwrap_or_else(|| format!("{}://{}", url.scheme(), url.authority()));
        let outgoing = build_outgoing_request(&method, &url, headers, parent, body.is_some())?;
        let prepared = OutgoingRequest { url: &url, host: &host, head: outgoing, timeouts };
        let (response, mut connection) = match body.is_none() && method.is_idempotent() {
            // Only idempotent requests without a body reuse an idle connection. The server may just have closed the
            // connection, and the request must then be sent again.
            true => {
                let send = || self.send_with_fallback_address(&prepared, self.0.pool.take(&route)).boxed();
                let is_forbidden =
                    |(received, _): &ExchangeResult| blocked::is_squid_denial(received.status(), received.headers());
                self.retry_while_parent_at_connection_limit(url.host(), timeouts.connect, send, is_forbidden).await?
            }
            false => self.send_once(&prepared, None, body, &Mutex::default()).await?,
        };
        connection.permit = permit;
        if let NextHop::Direct(address) = connection.hop {
            self.0.records.remove(&address_health_key(&host, address));
        }
        let (parts, incoming) = response.into_parts();
        let mut headers = parts.headers;
        detach_headers_from_read_buffer(&mut headers);
        if let (Some(parent), StatusCode::PROXY_AUTHENTICATION_REQUIRED) = (parent, parts.status) {
            let challenges = headers.get_all(PROXY_AUTHENTICATE).iter().map(HeaderValue::as_bytes);
            return Err(parent::parent_proxy_fault(parent, parent::explain_407(parent, challenges)));
        }
        let status = validator.check(&host, parts.status, &mut headers)?;
        let is_chunked = headers.contains_key(TRANSFER_ENCODING);
        strip_hop_by_hop(&mut headers);
        let via = connection.hop.clone();
        let source = BodyHostAndPool { host, pool: self.0.pool.clone(), route };
        let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let limiter = self.0.limiter.clone();
        let body = UpstreamBody::new(incoming, is_chunked, length, connection, source, limiter, timeouts.stall);
        Ok(UpstreamResponse { status, headers, body, url, via })
    }

    /// Sends a request, and repeats it on another address of the host if the first address fails or has not responded
    /// within `SLOW_HOST_RESPONSE_TIME`.
    async fn send_with_fallback_address(
        &self,
        request: &OutgoingRequest<'_>,
        idle: Option<HttpConnection>,
    ) -> Result<ExchangeResult, Fault> {
        let dialled = Mutex::default();
        let mut first = self.send_once(request, idle, None, &dialled).boxed();
        let early_fault = match tokio::time::timeout(SLOW_HOST_RESPONSE_TIME, &mut first).await {
            Ok(Err(fault)) if matches!(fault.cause, Cause::Truncated { .. } | Cause::Tls { .. }) => Some(fault),
            Ok(result) => return result,
            Err(_) => None,
        };
        // Retry on another address only if the first attempt has connected and the host has several addresses. While
        // the first attempt is still connecting, it already tries every address.
        let suspect_address =
            dialled.lock().filter(|_| self.0.connector.resolver.cached_addresses(request.url.host()).len() > 1);
        let Some(address) = suspect_address else {
            return match early_fault {
                Some(fault) => Err(fault),
                None => first.await,
            };
        };
        let health = ServerHealth::Unresponsive(request.url.clone());
        self.0.records.insert(address_health_key(request.host, address), health, HEALTH_RECORD_TTL);
        let second_dialled = Mutex::default();
        let second = self.send_once(request, None, None, &second_dialled).boxed();
        if let Some(fault) = early_fault {
            return second.await.map_err(|_| fault);
        }
        select_ok([first, second]).await.map(|(result, _)| result)
    }

    /// Sends a request on the idle connection, if given, or on a new one. Stores the server's address in `dialled`.
    async fn send_once(
        &self,
        request: &OutgoingRequest<'_>,
        idle: Option<HttpConnection>,
        body: Option<RequestBody>,
        dialled: &Mutex<Option<SocketAddr>>,
    ) -> Result<ExchangeResult, Fault> {
        let OutgoingRequest { url, host, head, timeouts } = request;
        if let Some(idle) = idle {
            if let NextHop::Direct(address) = idle.hop {
                dialled.lock().replace(address);
            }
            let (received, before) = (idle.received.clone(), idle.received.total());
            match exchange::send_request_on_connection(idle, head.clone(), None, host, timeouts.head).await {
                // The server closed the idle connection just as it was reused, so send the request again on a new
                // connection.
                Err(Fault { cause: Cause::Truncated { .. }, .. }) if received.total() == before => {}
                result => return result,
            }
        }
        let mut connecting = self.0.connector.connect(url, head.headers(), timeouts.connect, dialled).boxed();
        let (stream, hop) = match tokio::time::timeout(SLOW_HOST_RESPONSE_TIME, &mut connecting).await {
            Ok(connected) => connected?,
            Err(_) => {
                // Connecting is slow. Keep trying, but mark the host as down, so that other clients get a cached
                // version without waiting.
                let detail = format!("no response after {} ms", SLOW_HOST_RESPONSE_TIME.as_millis()).into();
                let fault = Fault::new(Cause::NoConnection { address: url.authority().into(), detail });
                self.record_host_failure(url, head.headers().clone(), &fault);
                connecting.await?
            }
        };
        let connection = exchange::http_handshake(stream, hop, host, self.0.read_max).await?;
        exchange::send_request_on_connection(connection, head.clone(), body, host, timeouts.head).await
    }
}

/// Copies header values out of hyper's read buffer. Otherwise, keeping one value would keep the whole buffer allocated,
/// which is up to [`super::BYTES_PER_READ_MAX`] bytes.
pub(super) fn detach_headers_from_read_buffer(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
}

/// Builds the request line and headers to send.
fn build_outgoing_request(
    method: &Method,
    url: &Url,
    mut headers: HeaderMap,
    parent: Option<&config::ParentProxy>,
    has_body: bool,
) -> Result<http::Request<()>, Fault> {
    let malformed = |part: &str| Fault::bad_request(format!("{part} cannot be sent in a request"));
    let target = if parent.is_some() { url.as_str() } else { url.path_and_query() };
    let uri: Uri = target.parse().map_err(|_| malformed("the URL"))?;
    if let Some(value) = parent.and_then(parent::proxy_authorization) {
        let value = HeaderValue::try_from(value).map_err(|_| malformed("the parent proxy's password"))?;
        headers.insert(PROXY_AUTHORIZATION, value);
    }
    if has_body && !headers.contains_key(CONTENT_LENGTH) {
        // Set `Transfer-Encoding` explicitly, because hyper assumes that a GET without a length has no body.
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let mut request = http::Request::new(());
    *request.method_mut() = method.clone();
    *request.uri_mut() = uri;
    // `Host` goes first (RFC 9110 section 7.2).
    let host = HeaderValue::try_from(url.authority()).map_err(|_| malformed("the host"))?;
    request.headers_mut().insert(HOST, host);
    request.headers_mut().extend(headers);
    Ok(request)
}
