//! Prepares a request and validates its response. For an HTTP/1.1 exchange, also chooses the connection: an idle one, a
//! new one, or one to another address of the same host.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{Either, FutureExt, ready};
use http::header::{CONTENT_LENGTH, HOST, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TRANSFER_ENCODING};
use http::{HeaderMap, Method, StatusCode, Uri};
use imirror_protocol::NodeId;
use imirror_protocol::download::timeouts::NEW_CONNECTION;
use parking_lot::Mutex;

use super::connections::connect::{ConnectDeadline, NextHop, address_health_key};
use super::connections::detour::{Detour, DetourFailure, DialProgress, ERROR_FROM_HOST, Usability};
use super::connections::parent;
use super::connections::pool::{Connection, PoolRoute};
use super::expectation::ResponseValidator;
use super::host_health::records::{HEALTH_RECORD_TTL, HealthRecordScope, ServerHealth};
use super::http_versions::exchange::{self, Exchange};
use super::limits::queue::Ticket;
use super::{
    Request, Requester, SLOW_HOST_RESPONSE_TIME, Timeouts, UpstreamBody, UpstreamClient, UpstreamResponse, blocked,
    headers, host_and_port, origin_of, strip_hop_by_hop,
};
use crate::cluster::site::{DeclinedDetour, DetourPurpose};
use crate::config::ParentProxy;
use crate::content::Url;
use crate::family::{ContentClass, ExpectedChecksum, classify_url};
use crate::fault::{Cause, Fault, RetryPolicy};
use crate::rules::access::Admitted;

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
    pub(super) url: &'a Url,
    pub(super) host: &'a Arc<str>,
    /// The scheme, host and port of the URL.
    pub(super) origin: String,
    pub(super) parent: Option<&'a ParentProxy>,
    pub(super) route: PoolRoute,
    /// The request line and headers for HTTP/1.1.
    pub(super) head: http::Request<()>,
    pub(super) timeouts: Timeouts,
    waits_for_clients: bool,
    pub(super) requester: &'a Requester,
    pub(super) checksum: Option<&'a ExpectedChecksum>,
    avoided_servers: &'a [NodeId],
    access: &'a Admitted,
    sender: Sender,
    /// The server's address on the request's latest connection, if that is a direct one.
    dialled: Mutex<Option<SocketAddr>>,
}

impl OutgoingRequest<'_> {
    /// Awaits the `response` headers, or fails once the request has timed out.
    pub(super) async fn within_head_timeout<T>(&self, response: impl Future<Output = T>) -> Result<T, Fault> {
        let result = self.requester.within_timeout(self.timeouts.head, self.waits_for_clients, response).await;
        result.map_err(|waited| exchange::no_response_fault(self.host, waited))
    }

    /// Returns whether the parent proxy receives the request itself, rather than a CONNECT for a tunnel.
    pub(super) fn is_forwarded_by_parent(&self) -> bool {
        self.parent.is_some() && !self.url.is_https()
    }
}

pub(super) enum AttemptResult {
    Response(Box<Exchange>),
    /// The server selected HTTP/2 for this new connection. The request has not been sent.
    Http2Selected(Connection),
}

impl AttemptResult {
    fn into_exchange(self) -> Result<Exchange, Fault> {
        match self {
            Self::Response(exchange) => Ok(*exchange),
            Self::Http2Selected(_) => Err(Fault::internal("the host selected HTTP/2, which was not offered")),
        }
    }
}

impl UpstreamClient {
    /// Returns the idle connections that a request for `url` can use.
    pub(super) fn pool_route(&self, url: &Url) -> PoolRoute {
        let is_for_package = classify_url(url).class == ContentClass::Package;
        if self.0.connector.parent_proxy_for(url.host()).is_some() && !url.is_https() {
            self.0.pool.route(&self.0.parent_queue.name, is_for_package)
        } else {
            self.0.pool.route(&origin_of(url), is_for_package)
        }
    }

    pub(super) async fn send_and_validate_response(
        &self,
        mut request: Request,
        sender: Sender,
    ) -> Result<UpstreamResponse, Fault> {
        let access = request.settle_access()?;
        let Request {
            method,
            url,
            mut headers,
            body,
            timeouts,
            waits_for_clients,
            requester,
            checksum,
            avoided_servers,
            ..
        } = request;
        if method == Method::CONNECT {
            return Err(Fault::bad_request("CONNECT cannot be sent as an ordinary request"));
        }
        headers::prepare_request_headers(&mut headers, body.is_some());
        let validator = ResponseValidator::for_request(&headers);
        let host: Arc<str> = url.host().into();
        let origin = origin_of(&url);
        let parent = self.0.connector.parent_proxy_for(url.host());
        let forwarding_parent = if url.is_https() { None } else { parent };
        if forwarding_parent.is_some() {
            // All destinations share the connections to the parent proxy, so a check when connecting is not enough.
            self.0.connector.check_host_allowed(url.host(), url.port())?;
        }
        let request = OutgoingRequest {
            url: &url,
            host: &host,
            route: self.pool_route(&url),
            origin,
            parent,
            head: build_outgoing_request(&method, &url, headers, forwarding_parent, body.is_some())?,
            timeouts,
            waits_for_clients,
            requester: &requester,
            checksum: checksum.as_ref(),
            avoided_servers: &avoided_servers,
            access: &access,
            sender,
            dialled: Mutex::default(),
        };
        // Only idempotent requests without a body reuse an idle connection. The server may just have closed the
        // connection, and the request must then be sent again.
        let Exchange { response, hop, tickets } = if body.is_some() || !method.is_idempotent() {
            let connection = self.connect_or_open_detour(&request, None).boxed().await?;
            exchange::send_request_on_connection(connection, &request, body, self.0.read_max).await?
        } else if sender == Sender::Node {
            self.send_within_limits(&request).await?
        } else {
            self.send_idempotent(&request, None, false).boxed().await?.into_exchange()?
        };
        if let NextHop::Direct(address) = hop {
            self.0.records.remove(&address_health_key(&host, address));
        }
        requester.record_activity();
        let (parts, source) = response.into_parts();
        let mut headers = parts.headers;
        detach_headers_from_read_buffer(&mut headers);
        if let (Some(parent), StatusCode::PROXY_AUTHENTICATION_REQUIRED) = (forwarding_parent, parts.status) {
            let challenges = headers.get_all(PROXY_AUTHENTICATE).iter().map(HeaderValue::as_bytes);
            return Err(parent::parent_proxy_fault(parent, parent::explain_407(parent, challenges)));
        }
        if let Some(fault) = forwarding_parent.and_then(|it| blocked::unresolved_host_fault(it, &host, &headers)) {
            return Err(fault);
        }
        let status = validator.check(&host, parts.status, &mut headers)?;
        let rate = if let NextHop::Peer(_) = hop { &self.0.detour_rate_limiter } else { &self.0.rate_limiter };
        let body = UpstreamBody::new(source, &headers, tickets, host, rate.clone(), timeouts.stall);
        strip_hop_by_hop(&mut headers);
        headers.remove(ERROR_FROM_HOST);
        Ok(UpstreamResponse { status, headers, body, url, via: hop })
    }

    /// Sends an idempotent request without a body on a connection of its own. `ticket` is the request's place in the
    /// queue of its host. If `offers_http2` is set, a new connection offers HTTP/2.
    pub(super) async fn send_idempotent(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: Option<&Ticket>,
        offers_http2: bool,
    ) -> Result<AttemptResult, Fault> {
        let send = || self.send_with_fallback_address(request, ticket, offers_http2).boxed();
        let forwarding_parent = if request.is_forwarded_by_parent() { request.parent } else { None };
        let Some(parent) = forwarding_parent else { return send().await };
        let send = || send().map(|result| result?.into_exchange()).boxed();
        let is_forbidden = |sent: &Exchange| blocked::is_squid_denial(sent.response.status(), sent.response.headers());
        let (mut exchange, parent_ticket) = self
            .within_parent_limit(parent, request.host, request.requester, request.timeouts.connect, send, is_forbidden)
            .await?;
        exchange.tickets.push(parent_ticket);
        Ok(AttemptResult::Response(Box::new(exchange)))
    }

    /// Sends a request, and repeats it at another address of the host if the first address closes the connection.
    async fn send_with_fallback_address(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: Option<&Ticket>,
        offers_http2: bool,
    ) -> Result<AttemptResult, Fault> {
        let idle = if request.requester.is_second_attempt() { None } else { request.route.take() };
        let mut first = self.send_once(request, idle, ticket, offers_http2).boxed();
        let result = match tokio::time::timeout(NEW_CONNECTION, &mut first).await {
            Ok(result) => result,
            Err(_) => {
                // Other clients could get another address from DNS, so their attempts must not all meet this one.
                self.prefer_other_address(request);
                first.await
            }
        };
        match result {
            Err(fault @ Fault { cause: Cause::Truncated { .. } | Cause::Tls { .. }, .. })
                if self.prefer_other_address(request) =>
            {
                self.send_once(request, None, None, false).boxed().await.map_err(|_| fault)
            }
            result => result,
        }
    }

    /// Makes new connections avoid the address to which `request` has been sent. Returns false if the host has no other
    /// address, or if the request is still connecting and therefore already tries every address.
    fn prefer_other_address(&self, request: &OutgoingRequest<'_>) -> bool {
        let Some(address) = request.dialled.lock().take() else { return false };
        if self.0.connector.resolver.cached_addresses(request.url.host()).len() < 2 {
            return false;
        }
        let health = ServerHealth::Unresponsive(request.url.clone());
        self.0.records.insert(address_health_key(request.host, address), health, HEALTH_RECORD_TTL);
        true
    }

    /// Sends a request on the idle connection, if given, or on a new one.
    async fn send_once(
        &self,
        request: &OutgoingRequest<'_>,
        idle: Option<Connection>,
        ticket: Option<&Ticket>,
        offers_http2: bool,
    ) -> Result<AttemptResult, Fault> {
        let send = async |connection| {
            let exchange = exchange::send_request_on_connection(connection, request, None, self.0.read_max).await?;
            Ok(AttemptResult::Response(Box::new(exchange)))
        };
        if let Some(idle) = idle {
            if let NextHop::Direct(address) = idle.hop {
                request.dialled.lock().replace(address);
            }
            let received = idle.stream.received_bytes_counter();
            let before = received.total();
            match send(idle).await {
                // The server closed the idle connection just as it was reused, or the request never reached it.
                Err(Fault { cause: Cause::Truncated { .. }, .. }) if received.total() == before => {}
                result => return result,
            }
        }
        let detour = self.detour_for(request, ticket);
        let dial = &DialProgress::default();
        let own = self.connect(request, ticket, offers_http2, dial).boxed();
        let use_detour = |connection| self.send_on_detour(request, connection).boxed();
        let result = self.0.connector.own_route_or_detour(detour, dial, own, use_detour, |it| usability(it)).await;
        if !request.access.facts().is_private() {
            self.update_detour_alarm(request.url, &result);
        }
        match result? {
            Either::Left(connection) if connection.stream.is_http2() => Ok(AttemptResult::Http2Selected(connection)),
            Either::Left(connection) => send(connection).await,
            Either::Right(exchange) => Ok(AttemptResult::Response(exchange)),
        }
    }

    /// Raises an alarm if no other server has got a usable response, until one does. The host does not count as down,
    /// because the error can concern a single file.
    fn update_detour_alarm(&self, url: &Url, result: &Result<Either<Connection, Box<Exchange>>, Fault>) {
        let key = (HealthRecordScope::BlockPage, host_and_port(url));
        let fault = match result {
            Ok(Either::Right(exchange)) => {
                let status = exchange.response.status();
                match usability(exchange) {
                    Usability::Usable => return self.0.records.remove(&key),
                    Usability::RouteFailure if status.is_server_error() => {}
                    _ => return,
                }
                let detail =
                    format!("requests through the other servers fail with {status}; check their uplinks and proxies");
                Fault::new(Cause::NoConnection { address: url.host().into(), detail: detail.into() })
            }
            Err(fault @ Fault { cause: Cause::DestinationForbidden { .. }, .. }) if fault.is_upstream_unreachable() => {
                fault.clone()
            }
            _ => return,
        };
        self.0.records.insert(key, ServerHealth::Fault(fault), HEALTH_RECORD_TTL);
    }

    async fn send_on_detour(
        &self,
        request: &OutgoingRequest<'_>,
        connection: Connection,
    ) -> Result<Box<Exchange>, DetourFailure> {
        let sent = exchange::send_request_on_connection(connection, request, None, self.0.read_max).await;
        let exchange = sent.map_err(DetourFailure::Failed)?;
        match &exchange.hop {
            NextHop::Peer(server)
                if blocked::is_squid_denial(exchange.response.status(), exchange.response.headers()) =>
            {
                let reason = format!("the parent proxy of {} denies the request", server.name);
                Err(DetourFailure::Declined(DeclinedDetour { refusal: Some(reason), outage: None }))
            }
            _ => Ok(Box::new(exchange)),
        }
    }

    /// Opens a connection for a request that cannot be tried on both routes.
    pub(super) async fn connect_or_open_detour(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: Option<&Ticket>,
    ) -> Result<Connection, Fault> {
        let detour = self.detour_for(request, ticket);
        let dial = &DialProgress::default();
        let own = self.connect(request, ticket, false, dial).boxed();
        let opened = self.0.connector.own_route_or_detour(
            detour,
            dial,
            own,
            |it| ready(Ok(it)).boxed(),
            |_| Usability::Doubtful,
        );
        Ok(opened.await?.into_inner())
    }

    fn detour_for<'a>(&self, request: &OutgoingRequest<'a>, ticket: Option<&Ticket>) -> Option<Detour<'a>> {
        let &OutgoingRequest { url, access, requester, timeouts, sender, .. } = request;
        let host = url.host();
        let port = url.port();
        // A host that serves this node's other connections is enforcing a limit, which a detour would evade.
        let is_limited = ticket.is_some_and(Ticket::may_be_over_limit) && self.has_own_route(host, port);
        let purpose = if url.is_https() { DetourPurpose::Https } else { DetourPurpose::Http };
        (sender != Sender::Peer && !is_limited).then_some(Detour {
            host,
            port,
            purpose,
            access: access.facts(),
            requester,
            timeout: timeouts.connect,
            avoided_servers: request.avoided_servers,
        })
    }

    /// Opens this node's own connection for a request.
    async fn connect(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: Option<&Ticket>,
        offers_http2: bool,
        dial: &DialProgress,
    ) -> Result<Connection, Fault> {
        let OutgoingRequest { url, head, timeouts, requester, .. } = request;
        // The new connection replaces an idle one that this request cannot use.
        drop(ticket.and_then(|ticket| ticket.queue().take_idle_http2()));
        let has_advanced = AtomicBool::new(true);
        let record_step = || {
            has_advanced.store(true, Ordering::Relaxed);
            // A connection without a ticket repeats a request that has failed.
            if ticket.is_some() {
                requester.record_activity();
            }
        };
        let connecting = async {
            let connector = &self.0.connector;
            let deadline = || ConnectDeadline::after(timeouts.connect);
            let Connection { mut stream, hop } = if request.parent.is_some() && url.is_https() {
                self.open_own_tunnel(requester, url.host(), url.port(), head.headers(), dial, timeouts.connect).await?
            } else {
                connector.open_stream(url.host(), url.port(), None, dial, deadline()).await?
            };
            if let NextHop::Direct(address) = hop {
                request.dialled.lock().replace(address);
            }
            record_step();
            if url.is_https() {
                stream = connector.start_tls(url.host(), stream, url.host(), offers_http2, deadline()).await?;
                record_step();
            }
            Ok(Connection { stream, hop })
        };
        let mut connecting = connecting.boxed();
        while has_advanced.swap(false, Ordering::Relaxed) {
            if let Ok(connected) = tokio::time::timeout(SLOW_HOST_RESPONSE_TIME, &mut connecting).await {
                return connected;
            }
        }
        if request.parent.is_some() && self.0.parent_queue.is_restricted() {
            // The delay comes from the parent proxy's connection limit, and says nothing about the host.
            return connecting.await;
        }
        if !self.has_own_route(url.host(), url.port()) {
            return connecting.await;
        }
        let detail = format!("no response after {} ms", SLOW_HOST_RESPONSE_TIME.as_millis()).into();
        let fault = Fault::new(Cause::NoConnection { address: url.authority().into(), detail });
        if ticket.is_some_and(Ticket::may_be_over_limit) {
            // The host serves other connections, so its firewall may be dropping those above a limit.
            return Err(Fault { retry: RetryPolicy::SameSource, ..fault });
        }
        // Keep trying, but mark the host as down, so that other clients get a cached version without waiting.
        if !request.access.facts().is_private() || !self.0.connector.has_other_servers() {
            self.record_host_failure(url, request.access, head.headers().clone(), &fault);
        }
        connecting.await
    }
}

fn usability(exchange: &Exchange) -> Usability {
    Usability::of_response(exchange.response.status(), exchange.response.headers())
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
    parent: Option<&ParentProxy>,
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
