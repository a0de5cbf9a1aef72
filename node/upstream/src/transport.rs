//! Prepares a request and validates its response. For an HTTP/1.1 exchange, also chooses the connection: an idle one, a
//! new one, one to another address of the same host, or a detour.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, FutureExt, ready};
use http::header::{CONTENT_LENGTH, HOST, HeaderValue, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TRANSFER_ENCODING};
use http::{HeaderMap, Method, StatusCode, Uri};
use imirror_base::config::ParentProxy;
use imirror_base::fault::{Cause, Fault, RetryPolicy};
use imirror_base::os::rate::RateLimiter;
use imirror_cluster::site::{DeclinedDetour, DetourPurpose};
use imirror_content::Url;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::rules::access::{
    Admitted, InternalReach, Route, check_not_forwarding_private_file, is_private_address,
};
use imirror_protocol::download::timeouts::NEW_CONNECTION;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::body::UpstreamBody;
use super::connections::connect::{ConnectDeadline, Connector};
use super::connections::detour::{Detour, DetourFailure, Detours, ERROR_FROM_HOST, is_route_failure};
use super::connections::dial::SLOW_HOST_RESPONSE_TIME;
use super::connections::next_hop::NextHop;
use super::connections::parent;
use super::connections::parent_limit::ParentLimit;
use super::connections::pool::{Connection, ConnectionPool, PoolRoute};
use super::connections::stream::UpstreamStream;
use super::credentials::Credentials;
use super::expectation::ResponseValidator;
use super::headers::{self, detach_headers_from_read_buffer};
use super::host_health::HostHealth;
use super::http_versions::exchange::{self, Exchange, RequestBody};
use super::limits::queue::Ticket;
use super::limits::requester::{Requester, UnadmittedRequester};
use super::request::{OutgoingRequest, Request, Sender, Timeouts, UpstreamResponse, origin_of};
use super::routes::Routes;
use super::routes::withholding::withhold_other_content;
use super::{blocked, strip_hop_by_hop};

/// Maximum size of one read from upstream when there is no rate limit. Large reads use the least CPU time.
const BYTES_PER_READ_MAX: usize = 1024 * 1024;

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

/// The server at the far end of a tunnel.
#[derive(Clone, Copy)]
struct TunnelServer<'a> {
    host: &'a str,
    port: u16,
    reach: InternalReach,
}

/// Sends single requests and opens tunnels, on this node's own route or on a detour.
pub struct HttpTransport {
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    connector: Arc<Connector>,
    parent_limit: ParentLimit,
    detours: Detours,
    pool: Arc<ConnectionPool>,
    rate_limiter: Arc<RateLimiter>,
    /// Limits what arrives through other servers. Their shares of the site's rate pay for it, so it takes none itself.
    detour_rate_limiter: Arc<RateLimiter>,
    /// Maximum size of one read from upstream: [`BYTES_PER_READ_MAX`], or less under a rate limit so that data arrives
    /// evenly.
    read_max: usize,
    latest_tunnels: Mutex<[Option<(Admitted, HeaderMap)>; 2]>,
}

impl HttpTransport {
    /// `rate_limit` is in bytes per second.
    pub(super) fn new(
        routes: Arc<Routes>,
        host_health: Arc<HostHealth>,
        connector: Arc<Connector>,
        parent_limit: ParentLimit,
        pool: Arc<ConnectionPool>,
        rate_limit: Option<u64>,
    ) -> Self {
        let detours = Detours::new(routes.clone(), connector.clone());
        let read_max = match rate_limit {
            Some(rate) => usize::try_from(rate / 4).unwrap_or(BYTES_PER_READ_MAX).clamp(8192, BYTES_PER_READ_MAX),
            None => BYTES_PER_READ_MAX,
        };
        Self {
            routes,
            host_health,
            connector,
            parent_limit,
            detours,
            pool,
            rate_limiter: Arc::new(RateLimiter::new(rate_limit)),
            detour_rate_limiter: Arc::new(RateLimiter::new(rate_limit)),
            read_max,
            latest_tunnels: Mutex::default(),
        }
    }

    /// Sends a request without waiting for the limiter of its host.
    pub(super) async fn send(&self, request: Request, sender: Sender) -> Result<UpstreamResponse, Fault> {
        let (request, body) = self.prepare(request, sender).await?;
        let exchange = self.exchange(&request, body).await?;
        self.validate(request, exchange).await
    }

    /// Like [`Self::prepare`], and adds `credentials`. The request's `url` never contains a secret.
    pub(super) async fn prepare_with_credentials(
        &self,
        request: Request,
        credentials: &Credentials,
    ) -> Result<OutgoingRequest<'_>, Fault> {
        let (mut request, _) = self.prepare(request, Sender::Client).await?;
        if !request.uses_login() || !request.url.is_https() {
            return Err(Fault::internal("a login is only for HTTPS requests on the private route"));
        }
        credentials.add_to(&mut request.head)?;
        if let Some(tls) = &credentials.tls {
            request.route = self.pool.route(&format!("{} with login {}", request.origin, tls.id), false);
            request.tls = Some(tls.clone());
        }
        Ok(request)
    }

    /// Checks that `request` may be sent, and builds its head. Returns its body separately.
    pub(super) async fn prepare(
        &self,
        mut request: Request,
        sender: Sender,
    ) -> Result<(OutgoingRequest<'_>, Option<RequestBody>), Fault> {
        let access = request.settle_access()?;
        let Request { method, url, mut headers, body, .. } = request;
        if method == Method::CONNECT {
            return Err(Fault::bad_request("CONNECT cannot be sent as an ordinary request"));
        }
        check_not_forwarding_private_file(&url).map_err(Fault::forbidden)?;
        self.host_health.check_site_is_online()?;
        let parent = self.routes.parent_proxy_for(url.host());
        let forwarding_parent = if url.is_https() { None } else { parent };
        let reach = self.routes.access_rules().reach_of_request(&access, &method, &url, body.is_some());
        if parent.is_some() {
            self.routes.look_up_internal_name(url.host(), reach).await;
        }
        self.routes.check_request_to_parent(url.host(), url.port(), reach)?;
        self.routes.check_proxy_login(access.facts(), url.host())?;

        headers::prepare_request_headers(&mut headers, body.is_some());
        let validator = ResponseValidator::for_request(&headers);
        let outgoing = OutgoingRequest {
            host: url.host().into(),
            origin: origin_of(&url),
            parent,
            route: self.pool_route(&url),
            tls: None,
            head: build_outgoing_request(&method, &url, headers, forwarding_parent, body.is_some())?,
            url,
            is_repeatable: body.is_none() && method.is_idempotent(),
            validator,
            timeouts: request.timeouts,
            waits_for_clients: request.waits_for_clients,
            requester: request.requester,
            checksum: request.checksum,
            access,
            reach,
            sender,
            dialled: Mutex::default(),
        };
        Ok((outgoing, body))
    }

    /// Sends a prepared request over HTTP/1.1, and waits for the response headers.
    pub(super) async fn exchange(
        &self,
        request: &OutgoingRequest<'_>,
        body: Option<RequestBody>,
    ) -> Result<Exchange, Fault> {
        if request.is_repeatable {
            return self.send_idempotent(request, None, false).boxed().await?.into_exchange();
        }
        let connection = self.connect_or_open_detour(request, None).boxed().await?;
        exchange::send_request_on_connection(connection, request, body, self.read_max).await
    }

    /// Returns the response in `exchange` if it matches `request`, without any content that the client must not get.
    pub(super) async fn validate(
        &self,
        request: OutgoingRequest<'_>,
        exchange: Exchange,
    ) -> Result<UpstreamResponse, Fault> {
        let mut response = self.check_response(&request, exchange)?;
        if request.head.method() == Method::GET {
            let repeat = |headers| self.repeat_with_headers(&request, headers).boxed();
            withhold_other_content(&self.routes, &request, &mut response, repeat).boxed().await?;
        }
        Ok(response)
    }

    /// Sends `original` again with other `headers`. The request does not wait for the host's limiter, because the
    /// response to `original` may occupy the last place there.
    async fn repeat_with_headers(
        &self,
        original: &OutgoingRequest<'_>,
        headers: HeaderMap,
    ) -> Result<UpstreamResponse, Fault> {
        let requester = Requester::for_all_clients(&original.access);
        let request = Request::new(Method::GET, original.url.clone(), headers, requester);
        let (request, _) = self.prepare(request, original.sender).await?;
        let exchange = self.exchange(&request, None).await?;
        self.check_response(&request, exchange)
    }

    /// Checks that the response in `exchange` matches `request`, and puts its body under the rate limit.
    fn check_response(&self, request: &OutgoingRequest<'_>, exchange: Exchange) -> Result<UpstreamResponse, Fault> {
        let Exchange { response, hop, tickets } = exchange;
        if let NextHop::Direct(address) = hop {
            self.host_health.record_address_response(&request.host, address);
        }
        request.requester.record_response();

        let (parts, source) = response.into_parts();
        let mut headers = parts.headers;
        detach_headers_from_read_buffer(&mut headers);
        if let Some(parent) = request.forwarding_parent() {
            if parts.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
                let challenges = headers.get_all(PROXY_AUTHENTICATE).iter().map(HeaderValue::as_bytes);
                return Err(parent::parent_proxy_fault(parent, parent::explain_407(parent, challenges)));
            }
            if let Some(fault) = blocked::unresolved_host_fault(parent, &request.host, &headers) {
                return Err(fault);
            }
        }
        let status = request.validator.check(&request.host, parts.status, &mut headers)?;

        let rate = if let NextHop::Peer(_) = hop { &self.detour_rate_limiter } else { &self.rate_limiter };
        let body =
            UpstreamBody::new(source, &headers, tickets, request.host.clone(), rate.clone(), request.timeouts.stall);
        strip_hop_by_hop(&mut headers);
        headers.remove(ERROR_FROM_HOST);
        Ok(UpstreamResponse { status, headers, body, url: request.url.clone(), via: hop })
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
        let Some(parent) = request.forwarding_parent() else { return send().await };
        let send = || send().map(|result| result?.into_exchange()).boxed();
        let is_forbidden = |sent: &Exchange| blocked::is_squid_denial(sent.response.status(), sent.response.headers());
        let (mut exchange, parent_ticket) = self
            .parent_limit
            .run(parent, &request.host, &request.requester, request.timeouts.connect, send, is_forbidden)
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
        if self.routes.resolver().cached_addresses(request.url.host()).len() < 2 {
            return false;
        }
        self.host_health.avoid_address(&request.url, address);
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
            let exchange = exchange::send_request_on_connection(connection, request, None, self.read_max).await?;
            Ok(AttemptResult::Response(Box::new(exchange)))
        };
        let is_permitted =
            |idle: &Connection| self.routes.check_open_connection(&request.host, &idle.hop, request.reach).is_ok();
        if let Some(idle) = idle.filter(is_permitted) {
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
        let is_late = &Notify::new();
        let own = self.connect(request, ticket, offers_http2, is_late).boxed();
        let use_detour = |connection| self.send_on_detour(request, connection).boxed();
        let result =
            self.detours.own_route_or_detour(detour, is_late, own, use_detour, |it| has_route_failed(it)).await;
        if !request.access.facts().is_private() {
            self.update_detour_alarm(&request.url, &result);
        }
        match result? {
            Either::Left(connection) if connection.stream.is_http2() => Ok(AttemptResult::Http2Selected(connection)),
            Either::Left(connection) => send(connection).await,
            Either::Right(exchange) => Ok(AttemptResult::Response(exchange)),
        }
    }

    /// Raises an alarm if no other server has got a usable response, until one does.
    fn update_detour_alarm(&self, url: &Url, result: &Result<Either<Connection, Box<Exchange>>, Fault>) {
        let fault = match result {
            Ok(Either::Right(exchange)) => {
                let status = exchange.response.status();
                if status.as_u16() < 400 {
                    return self.host_health.end_detour_alarm(url);
                }
                if !status.is_server_error() || !has_route_failed(exchange) {
                    return;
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
        self.host_health.raise_detour_alarm(url, fault);
    }

    async fn send_on_detour(
        &self,
        request: &OutgoingRequest<'_>,
        connection: Connection,
    ) -> Result<Box<Exchange>, DetourFailure> {
        let sent = exchange::send_request_on_connection(connection, request, None, self.read_max).await;
        let exchange = sent.map_err(DetourFailure::Failed)?;
        match &exchange.hop {
            NextHop::Peer(server)
                if blocked::is_squid_denial(exchange.response.status(), exchange.response.headers()) =>
            {
                let reason = format!("the parent proxy of {server} denies the request");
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
        let is_late = &Notify::new();
        let own = self.connect(request, ticket, false, is_late).boxed();
        let opened = self.detours.own_route_or_detour(detour, is_late, own, |it| ready(Ok(it)).boxed(), |_| false);
        Ok(opened.await?.into_inner())
    }

    fn detour_for<'a>(&self, request: &'a OutgoingRequest<'_>, ticket: Option<&Ticket>) -> Option<Detour<'a>> {
        let OutgoingRequest { url, access, requester, timeouts, sender, .. } = request;
        let host = url.host();
        let port = url.port();
        // A host that serves this node's other connections is enforcing a limit, which a detour would evade.
        let is_limited = ticket.is_some_and(Ticket::may_be_over_limit) && self.routes.has_own_route(host, port);
        if *sender == Sender::Peer || is_limited || access.facts().route == Route::Private {
            return None;
        }
        let purpose = if url.is_https() { DetourPurpose::Https } else { DetourPurpose::Http };
        Some(Detour { host, port, purpose, access: access.facts(), requester, timeout: timeouts.connect })
    }

    /// Opens this node's own connection for a request.
    async fn connect(
        &self,
        request: &OutgoingRequest<'_>,
        ticket: Option<&Ticket>,
        offers_http2: bool,
        is_late: &Notify,
    ) -> Result<Connection, Fault> {
        let OutgoingRequest { url, head, timeouts, requester, reach, .. } = request;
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
            let connector = &self.connector;
            let deadline = || ConnectDeadline::after(timeouts.connect);
            let Connection { mut stream, hop } = if request.parent.is_some() && url.is_https() {
                let server = TunnelServer { host: url.host(), port: url.port(), reach: *reach };
                self.open_own_tunnel(requester, server, head.headers(), is_late, timeouts.connect).await?
            } else {
                connector.open_stream(url.host(), url.port(), *reach, None, is_late, deadline()).await?
            };
            if let NextHop::Direct(address) = hop {
                request.dialled.lock().replace(address);
            }
            record_step();
            if url.is_https() {
                let tls = request.tls.as_ref();
                stream = connector.start_tls(url.host(), stream, url.host(), offers_http2, tls, deadline()).await?;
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
        if request.parent.is_some() && self.parent_limit.queue().is_restricted() {
            // The delay comes from the parent proxy's connection limit, and says nothing about the host.
            return connecting.await;
        }
        if !self.routes.has_own_route(url.host(), url.port()) || request.access.facts().route == Route::Private {
            return connecting.await;
        }
        let detail = format!("no response after {} ms", SLOW_HOST_RESPONSE_TIME.as_millis()).into();
        let fault = Fault::new(Cause::NoConnection { address: url.authority().into(), detail });
        if ticket.is_some_and(Ticket::may_be_over_limit) {
            // The host serves other connections, so its firewall may be dropping those above a limit.
            return Err(Fault { retry: RetryPolicy::SameSource, ..fault });
        }
        // Keep trying, but mark the host as down, so that other clients get a cached version without waiting.
        if !request.access.facts().is_private() || !self.routes.has_other_servers() {
            self.host_health.record_host_failure(url, &request.access, head.headers().clone(), &fault);
        }
        connecting.await
    }

    /// Returns the idle connections that a request for `url` can use.
    fn pool_route(&self, url: &Url) -> PoolRoute {
        let is_for_package = classify_url(url).class == ContentClass::Package;
        if self.routes.uses_parent_proxy(url) && !url.is_https() {
            self.pool.route(&self.parent_limit.queue().name, is_for_package)
        } else {
            self.pool.route(&origin_of(url), is_for_package)
        }
    }

    /// Opens a stream for a client's CONNECT request, directly or through the parent proxy. The parent proxy receives
    /// the `Via` and `CDN-Loop` headers from `loop_headers`, for loop detection.
    ///
    /// # Errors
    /// Fails if no connection is established within `timeout`.
    pub async fn open_tunnel(
        &self,
        admitted: &Admitted,
        loop_headers: &HeaderMap,
        timeout: Duration,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        let access = admitted.facts();
        let host = &*access.host;
        let port = access.port;
        self.routes.check_proxy_login(access, host)?;
        self.host_health.check_site_is_online()?;
        let requester = &UnadmittedRequester::for_node().admitted_as(admitted.clone());
        let is_late = &Notify::new();
        let server = TunnelServer { host, port, reach: self.routes.access_rules().reach_of_tunnel(host) };
        let own = self.open_own_tunnel(requester, server, loop_headers, is_late, timeout).boxed();
        let detour = Some(Detour { host, port, purpose: DetourPurpose::Tunnel, access, requester, timeout });
        let opened = self.detours.own_route_or_detour(detour, is_late, own, |it| ready(Ok(it)).boxed(), |_| false);
        let Connection { stream, hop } = opened.await?.into_inner();
        let is_internal = matches!(hop, NextHop::Direct(address) if is_private_address(address.ip()));
        self.latest_tunnels.lock()[usize::from(is_internal)] = Some((admitted.clone(), loop_headers.clone()));
        Ok((stream, hop))
    }

    /// Returns the arguments of the last successful calls of [`Self::open_tunnel`] for an external and an internal server.
    pub(super) fn latest_tunnels(&self) -> Vec<(Admitted, HeaderMap)> {
        self.latest_tunnels.lock().iter().flatten().cloned().collect()
    }

    async fn open_own_tunnel(
        &self,
        requester: &Requester,
        TunnelServer { host, port, reach }: TunnelServer<'_>,
        loop_headers: &HeaderMap,
        is_late: &Notify,
        timeout: Duration,
    ) -> Result<Connection, Fault> {
        let open = || {
            self.connector
                .open_stream(host, port, reach, Some(loop_headers), is_late, ConnectDeadline::after(timeout))
                .boxed()
        };
        let Some(parent) = self.routes.parent_proxy_for(host) else { return open().await };
        self.routes.look_up_internal_name(host, reach).await;
        let (Connection { stream, hop }, ticket) =
            self.parent_limit.run(parent, host, requester, timeout, open, |_| false).await?;
        Ok(Connection { stream: stream.with_parent_ticket(ticket), hop })
    }

    /// Makes sure that an idle connection for `url` is ready for [`Self::send_for_peer`].
    ///
    /// # Errors
    /// Fails if this node cannot or must not connect.
    pub async fn connect_for_peer(
        &self,
        admitted: &Admitted,
        url: &Url,
        loop_headers: &HeaderMap,
    ) -> Result<(), Fault> {
        let connector = &self.connector;
        let host = url.host();
        let route = self.pool_route(url);
        self.routes.check_host_allowed(host, url.port())?;
        self.routes.check_proxy_login(admitted.facts(), host)?;
        let timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.connect;
        let deadline = ConnectDeadline::after(timeout);
        // The request's path is not known yet. It is checked when the request takes the connection.
        let reach = InternalReach::Everywhere;
        let is_late = &Notify::new();
        let connection = match route.take() {
            Some(idle) => idle,
            None if url.is_https() => {
                let server = TunnelServer { host, port: url.port(), reach };
                let requester = Requester::for_all_clients(admitted);
                let Connection { stream, hop } =
                    self.open_own_tunnel(&requester, server, loop_headers, is_late, timeout).await?;
                Connection { stream: connector.start_tls(host, stream, host, false, None, deadline).await?, hop }
            }
            None => connector.open_stream(host, url.port(), reach, None, is_late, deadline).await?,
        };
        route.put(connection);
        Ok(())
    }

    /// Sends a request that has arrived over a detour. It follows no redirects, and takes no further detour.
    ///
    /// # Errors
    /// Fails if no response headers are received, or with `Malformed` if the response does not match the request.
    pub async fn send_for_peer(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        let mut response = self.send(request, Sender::Peer).await?;
        let is_from_host = response.url.is_https() || matches!(response.via, NextHop::Direct(_));
        if is_from_host && is_route_failure(response.status, &response.headers) {
            response.headers.insert(ERROR_FROM_HOST, HeaderValue::from_static("1"));
        }
        // An error makes the peer try its next server.
        if !is_from_host && blocked::is_page_instead_of_file(&mut response).await? {
            return Err(Fault::malformed_response(response.url.host(), "a web page instead of a repository's file"));
        }
        Ok(response)
    }

    /// Like [`Self::open_tunnel`], for a detour.
    ///
    /// # Errors
    /// Fails if this node cannot or must not connect.
    pub async fn open_tunnel_for_peer(
        &self,
        admitted: &Admitted,
        host: &str,
        port: u16,
        loop_headers: &HeaderMap,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        self.routes.check_proxy_login(admitted.facts(), host)?;
        let timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.connect;
        let server = TunnelServer { host, port, reach: self.routes.access_rules().reach_of_tunnel(host) };
        let opened = self
            .open_own_tunnel(&Requester::for_all_clients(admitted), server, loop_headers, &Notify::new(), timeout)
            .await?;
        Ok((opened.stream, opened.hop))
    }

    /// Divides the upstream rate limit among `nodes` nodes, including this node. Returns whether this node is currently
    /// using its share of the bandwidth, which is always false if there is no rate limit.
    pub fn divide_rate_limit_among_nodes(&self, nodes: usize) -> bool {
        self.rate_limiter.divide_rate_among(nodes);
        self.rate_limiter.was_used_recently(tokio::time::Instant::now())
    }

    pub(super) fn read_max(&self) -> usize {
        self.read_max
    }

    #[cfg(test)]
    pub(super) fn rate_limiter(&self) -> &RateLimiter {
        &self.rate_limiter
    }
}

fn has_route_failed(exchange: &Exchange) -> bool {
    is_route_failure(exchange.response.status(), exchange.response.headers())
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
