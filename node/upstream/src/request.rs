//! The requests and responses that pass between the components.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, Method, StatusCode};
use imirror_base::config::ParentProxy;
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::family::ExpectedChecksum;
use imirror_content::rules::access::{Admitted, InternalReach, Route};
use parking_lot::Mutex;

use super::body::{BodySource, UpstreamBody};
use super::connections::next_hop::NextHop;
use super::connections::pool::PoolRoute;
use super::connections::tls::PrivateTls;
use super::expectation::ResponseValidator;
use super::http_versions::exchange::{self, RequestBody};
use super::limits::requester::Requester;

/// The timeouts of an upstream request.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Timeout for connecting, including name resolution, TLS and any tunnel through the parent proxy.
    pub connect: Duration,
    /// Timeout for the response headers, extended while the request body is still being sent.
    pub head: Duration,
    /// Maximum time between two chunks of the response body.
    pub stall: Duration,
}

impl Timeouts {
    /// The 30-second timeouts that dnf and apt use, both for the first byte of a response and between later bytes.
    pub const PACKAGE_MANAGER_DEFAULTS: Self =
        Self { connect: Duration::from_secs(30), head: Duration::from_secs(30), stall: Duration::from_secs(30) };

    /// Maven's timeouts, the longest of any client. Some repositories build an artifact at its first request, and some
    /// gateways scan a whole file before they respond. A request with these timeouts must end when its client has left.
    pub const LONGEST: Self = Self { head: Duration::from_secs(1800), ..Self::PACKAGE_MANAGER_DEFAULTS };
}

/// A request to upstream.
pub struct Request {
    pub method: Method,
    pub url: Url,
    /// End-to-end headers. `Host` is derived from the URL.
    pub headers: HeaderMap,
    pub body: Option<RequestBody>,
    pub timeouts: Timeouts,
    /// Whether the timeout for the response headers is extended for as long as a client waits for the request.
    pub waits_for_clients: bool,
    /// Whether an error counts only if a second request fails too. The request must not have a body.
    pub is_repeated_after_error: bool,
    pub requester: Requester,
    /// The digest and size of the requested file, if they are known. They allow the file to be pipelined.
    pub checksum: Option<ExpectedChecksum>,
}

impl Request {
    /// Creates a request with no body and the same timeouts as a package manager.
    pub fn new(method: Method, url: Url, headers: HeaderMap, requester: Requester) -> Self {
        let timeouts = Timeouts::PACKAGE_MANAGER_DEFAULTS;
        Self {
            method,
            url,
            headers,
            body: None,
            timeouts,
            waits_for_clients: false,
            is_repeated_after_error: false,
            requester,
            checksum: None,
        }
    }

    /// Copies the request for another attempt. The body cannot be replayed and is omitted.
    pub(super) fn clone_without_body(&self) -> Self {
        let method = self.method.clone();
        let url = self.url.clone();
        let headers = self.headers.clone();
        let requester = self.requester.clone();
        let checksum = self.checksum.clone();
        Self { method, url, headers, body: None, requester, checksum, ..*self }
    }

    /// Returns this request's admission, and fixes its facts, so that a redirect or a registry's token changes nothing.
    pub(super) fn settle_access(&mut self) -> Result<Admitted, Fault> {
        let admitted = self.requester.admission()?.sent_as(&self.url, &self.headers, self.body.is_some());
        self.requester = self.requester.admitted_as(admitted.clone());
        Ok(admitted)
    }
}

/// An upstream response with a streaming body.
pub struct UpstreamResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: UpstreamBody,
    /// The final URL, after redirects.
    pub url: Url,
    pub via: NextHop,
}

impl UpstreamResponse {
    /// Replaces the body, and the headers that describe it. A small body is read first, which keeps its connection.
    pub(super) async fn replace_body(&mut self, bytes: Bytes) {
        const DISCARDED_BYTES_MAX: usize = 64 << 10;
        let _ = self.body.read_up_to(DISCARDED_BYTES_MAX).await;
        for name in [CONTENT_ENCODING, CONTENT_RANGE, ETAG, LAST_MODIFIED] {
            self.headers.remove(name);
        }
        self.headers.insert(CONTENT_LENGTH, bytes.len().into());
        self.body = UpstreamBody::from_memory(BodySource::Buffered(bytes), &self.headers, self.url.host());
    }
}

/// Whose request the node sends. Only its own requests wait for the limiter of their host. Any other stands for one
/// connection that its sender would have opened itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Node,
    Client,
    /// Another server, over a detour.
    Peer,
}

/// An upstream request that is ready to be sent, with its destination and timeouts.
pub(super) struct OutgoingRequest<'a> {
    pub(super) url: Url,
    pub(super) host: Arc<str>,
    /// The scheme, host and port of the URL.
    pub(super) origin: String,
    pub(super) parent: Option<&'a ParentProxy>,
    pub(super) route: PoolRoute,
    /// The TLS settings of a login, which replace the node's own.
    pub(super) tls: Option<PrivateTls>,
    /// The request line and headers for HTTP/1.1.
    pub(super) head: http::Request<()>,
    /// Whether the request is idempotent and has no body. Only such a request reuses an idle connection, because the
    /// server may just have closed that connection, and the request must then be sent again.
    pub(super) is_repeatable: bool,
    pub(super) validator: ResponseValidator,
    pub(super) timeouts: Timeouts,
    pub(super) waits_for_clients: bool,
    pub(super) requester: Requester,
    pub(super) checksum: Option<ExpectedChecksum>,
    pub(super) access: Admitted,
    pub(super) reach: InternalReach,
    pub(super) sender: Sender,
    /// The server's address on the request's latest connection, if that is a direct one.
    pub(super) dialled: Mutex<Option<SocketAddr>>,
}

impl OutgoingRequest<'_> {
    /// Awaits the `response` headers, or fails once the request has timed out.
    pub(super) async fn within_head_timeout<T>(&self, response: impl Future<Output = T>) -> Result<T, Fault> {
        let result = self.requester.within_timeout(self.timeouts.head, self.waits_for_clients, response).await;
        result.map_err(|waited| exchange::no_response_fault(&self.host, waited))
    }

    pub(super) fn uses_login(&self) -> bool {
        self.access.facts().route == Route::Private
    }

    /// Returns the parent proxy if it receives the request itself, rather than a CONNECT for a tunnel.
    pub(super) fn forwarding_parent(&self) -> Option<&ParentProxy> {
        if self.url.is_https() { None } else { self.parent }
    }
}

/// Returns the scheme, host and port of a URL, which identify its server.
pub(super) fn origin_of(url: &Url) -> String {
    format!("{}://{}", url.scheme(), url.authority())
}
