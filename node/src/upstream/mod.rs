//! The HTTP/1.1 client for all requests that leave the site. Callers decide what to request, and when.
//!
//! [`Upstreams::send`] performs one exchange: `connect` opens a stream to a permitted address, `exchange` sends the
//! request and waits for the response headers, `expectation` validates them, and `body` streams the content.
//! [`Upstreams::fetch`] also follows redirects. `records` stores why a server is avoided, and `health` contains the
//! rules for avoiding it.

mod attempt;
mod blocked;
mod body;
mod connect;
pub mod destination;
mod dial;
mod exchange;
mod expectation;
mod headers;
mod health;
mod host_limit;
mod parent;
mod parent_limit;
mod pool;
mod records;
mod redirect;
mod registries;
mod resolve;
mod stream;
mod tls;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode};

pub use body::UpstreamBody;
pub use connect::Hop;
pub use destination::ListenAddress;
pub use exchange::RequestBody;
pub use headers::client_identity_headers;
pub use imirror_common::headers::strip_hop_by_hop;
pub use redirect::{resolve_reference, same_server};
pub use registries::registry_key;
pub use stream::Stream;

use crate::config;
use crate::content::Url;
use crate::fault::{Cause, ErrorSource, Fault};
use crate::os::clock::Clock;
use crate::os::rate::RateLimiter;
use connect::{Connector, Deadline};
use health::{host_of, is_busy};
use host_limit::{ConnectionPermit, HostLimit, RequestPurpose};
use pool::ConnectionPool;
use records::{FailureScope, ServerRecords};
use registries::TokenCache;
use resolve::HostResolver;
use tls::TlsClient;

/// Maximum size of one read from upstream when there is no rate limit. Large reads use the least CPU time.
const READ_MAX: usize = 1024 * 1024;

/// If a request gets no response within this time, another IP address of the host is tried. If no connection is
/// established within this time, the host counts as down.
const PAUSE_DURATION: Duration = Duration::from_secs(5);

/// Connect timeout for a host that is recorded as unreachable. An unresponsive DNS server can take up 5 seconds of this
/// time.
const DOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The timeouts of an upstream request.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Timeout for connecting, including name resolution, TLS and any tunnel through the parent proxy.
    pub connect: Duration,
    /// Timeout for the response headers, extended while the request body is still being sent.
    pub head: Duration,
    /// Maximum time between two pieces of the response body.
    pub stall: Duration,
}

impl Timeouts {
    /// The timeouts that dnf and apt use for the first byte and between later bytes.
    pub const LIKE_CLIENTS: Self =
        Self { connect: Duration::from_secs(30), head: Duration::from_secs(30), stall: Duration::from_secs(30) };
}

/// A request to upstream.
pub struct Request {
    pub method: Method,
    pub url: Url,
    /// End-to-end headers. `Host` is derived from the URL.
    pub headers: HeaderMap,
    pub body: Option<RequestBody>,
    pub timeouts: Timeouts,
}

impl Request {
    /// Creates a request with no body and the same timeouts as a package manager.
    pub fn new(method: Method, url: Url, headers: HeaderMap) -> Self {
        Self { method, url, headers, body: None, timeouts: Timeouts::LIKE_CLIENTS }
    }

    /// Copies the request for another attempt. The body cannot be replayed and is omitted.
    fn try_clone(&self) -> Self {
        let (method, url, headers) = (self.method.clone(), self.url.clone(), self.headers.clone());
        Self { method, url, headers, body: None, timeouts: self.timeouts }
    }
}

/// An upstream response with a streaming body.
pub struct UpstreamResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: UpstreamBody,
    /// The final URL, after redirects.
    pub url: Url,
    pub via: Hop,
}

/// The upstream HTTP client. Cheap to clone.
#[derive(Clone)]
pub struct Upstreams(Arc<UpstreamsInner>);

struct UpstreamsInner {
    connector: Connector,
    pool: Arc<ConnectionPool>,
    host_limit: HostLimit,
    records: Arc<ServerRecords>,
    tokens: TokenCache,
    limiter: Arc<RateLimiter>,
    /// Maximum read size: [`READ_MAX`], or less under a rate limit so that data arrives evenly.
    read_max: usize,
    clock: Clock,
}

impl Upstreams {
    pub fn new(config: &config::Upstream, own: ListenAddress, clock: Clock) -> Self {
        Self::from_parts(config, own, HostResolver::new(clock.clone()), TlsClient::default(), clock)
    }

    fn from_parts(
        config: &config::Upstream,
        own: ListenAddress,
        resolver: HostResolver,
        tls: TlsClient,
        clock: Clock,
    ) -> Self {
        let records = Arc::new(ServerRecords::new(clock.clone()));
        Self(Arc::new(UpstreamsInner {
            connector: Connector::new(config.clone(), own, resolver, tls, records.clone()),
            pool: Arc::new(ConnectionPool::new(clock.clone())),
            host_limit: HostLimit::default(),
            records,
            tokens: TokenCache::default(),
            limiter: Arc::new(RateLimiter::new(config.rate_limit)),
            read_max: config
                .rate_limit
                .map_or(READ_MAX, |rate| usize::try_from(rate / 4).unwrap_or(READ_MAX).clamp(8192, READ_MAX)),
            clock,
        }))
    }

    /// Resolves a host name. Returns an empty list if resolution fails.
    pub async fn resolved_addresses(&self, host: &str) -> Vec<IpAddr> {
        self.0.connector.resolver.resolve(host).await.unwrap_or_default()
    }

    /// Divides the upstream rate limit among `nodes` nodes, including this one. Returns whether this node is currently
    /// using its share, which is always false if there is no limit.
    pub fn share_rate_limit(&self, nodes: usize) -> bool {
        self.0.limiter.share_among(nodes);
        self.0.limiter.is_in_use(tokio::time::Instant::now())
    }

    /// Periodically closes connections that have been idle for too long. Never returns.
    pub async fn close_idle(self) {
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        loop {
            tick.tick().await;
            self.0.pool.close_expired();
        }
    }

    /// Loads the CA certificates in advance. Only HTTPS needs them.
    ///
    /// # Errors
    /// If none can be loaded, returns a message with the cause and the remedy.
    pub async fn load_ca_certificates(&self) -> Result<(), String> {
        self.0.connector.tls.config().await.map(drop)
    }

    /// Sends one request without following redirects. Any response that is valid HTTP is passed through.
    ///
    /// Clients can request arbitrary pages, so a slow or busy page does not count against its host. Only connection
    /// failures are recorded.
    ///
    /// # Errors
    /// Fails if no response headers are received, or with `Malformed` if the response does not match the request.
    pub async fn send(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.send_and_record(request, None, false).await
    }

    /// Sends one request and records the host's health. Timeouts and busy responses count only for requests that the
    /// node makes itself (`is_own`).
    async fn send_and_record(
        &self,
        request: Request,
        permit: Option<ConnectionPermit>,
        is_own: bool,
    ) -> Result<UpstreamResponse, Fault> {
        let (url, headers) = (request.url.clone(), request.headers.clone());
        let sent = self.exchange(request, permit).await;
        match &sent {
            Ok(response) if is_own || !is_busy(response.status) => self.record_response(&url, response),
            Err(fault) if is_own || !matches!(fault.cause, Cause::NoResponse { .. }) => {
                self.record_failure(&url, headers, fault);
            }
            _ => {}
        }
        sent
    }

    /// Sends a GET or HEAD request and follows redirects, checking each target against the destination rules.
    ///
    /// # Errors
    /// The same as for [`Self::send`], and `RedirectLoop`.
    pub async fn fetch(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.fetch_known(request, false).await
    }

    /// Like [`Self::fetch`]. With `by_digest`, also follows redirects from HTTPS to plain HTTP, because the content
    /// will be verified. Otherwise such a redirect is left to the client.
    ///
    /// # Errors
    /// The same as for [`Self::fetch`].
    pub async fn fetch_known(&self, mut request: Request, by_digest: bool) -> Result<UpstreamResponse, Fault> {
        let target = if by_digest { redirect::parse_location } else { redirect::safe_target };
        if self.0.records.outage_fault(&(FailureScope::Host, host_of(&request.url))).is_some() {
            request.timeouts.connect = request.timeouts.connect.min(DOWN_TIMEOUT);
        }
        let mut seen = vec![request.url.clone()];
        let mut redirect = None;
        loop {
            let response = match (self.send_with_token(request.try_clone()).await, redirect.take()) {
                (Ok(response), _) => response,
                // Pass the redirect to the client, which may be allowed to reach the target or may trust its
                // certificate.
                (Err(fault), Some(redirect)) if is_destination_refusal(&fault) => return Ok(redirect),
                // The client did not choose the redirect's target, so attribute the error to upstream.
                (Err(fault), _) if seen.len() > 1 => {
                    return Err(Fault { error_source: ErrorSource::Upstream, ..fault });
                }
                (Err(fault), _) => return Err(fault),
            };
            let location = response.headers.get(LOCATION).filter(|_| redirect::is_redirect(response.status));
            let host: Arc<str> = request.url.host().into();
            // A redirect that the node does not follow is passed through unchanged.
            let Some(target) = location.and_then(|location| target(&request.url, location.as_bytes())) else {
                return Ok(response);
            };
            if seen.contains(&target) || seen.len() > redirect::MAX_REDIRECTS {
                return Err(Fault::new(Cause::RedirectLoop { host }));
            }
            if !same_server(&request.url, &target) {
                headers::keep_only_safe(&mut request.headers);
            }
            redirect = redirect::buffer_redirect_body(response).await;
            seen.push(target.clone());
            request.url = target;
        }
    }

    /// Sends one of the node's own requests as soon as the host's connection limit allows.
    async fn send_with_permit(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        let purpose = RequestPurpose::from_request(&request.method, &request.url);
        // A parent proxy limits the connections to itself, regardless of the destination.
        let host = self.parent_of(&request.url).unwrap_or_else(|| host_of(&request.url));
        let permit = self.0.host_limit.acquire(host, purpose, request.timeouts.connect).await?;
        self.send_and_record(request, Some(permit), true).await
    }

    /// Opens a stream for a CONNECT request, directly or through the parent proxy, which receives the loop detection
    /// headers from `hops`.
    ///
    /// # Errors
    /// Fails if no connection is established within `timeout`.
    pub async fn open_tunnel(
        &self,
        host: &str,
        port: u16,
        hops: &HeaderMap,
        timeout: Duration,
    ) -> Result<(Stream, Hop), Fault> {
        let reach = || self.0.connector.open_stream(host, port, Some(hops), Deadline::after(timeout)).boxed();
        self.retry_until_accepted(host, timeout, reach, |_| false).await
    }
}

/// Returns whether the fault is specific to this node's destination rules or TLS, so that the client might still
/// succeed.
fn is_destination_refusal(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::DestinationForbidden { .. } | Cause::Tls { .. })
}

#[cfg(test)]
mod tests;
