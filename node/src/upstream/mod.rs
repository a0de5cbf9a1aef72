//! The HTTP client for all requests to upstream servers and the parent proxy. Callers decide what to request.
//!
//! [`UpstreamClient::send`] performs one exchange, as far as `access` permits: `connections` opens a stream,
//! `http_versions` sends the request and waits for the response headers, `expectation` validates them, and `body`
//! streams the content. `host_health` tracks which servers to avoid.
//!
//! [`UpstreamClient::fetch`] also follows redirects, and uses `limits` to keep within the limits of each host.
//! Silence alone never makes this module repeat a request; `fetch/attempts.rs` decides that.

mod access;
mod attempt;
mod blocked;
mod body;
mod byteranges;
mod connections;
mod expectation;
mod headers;
mod host_health;
mod http_versions;
mod limits;
mod redirect;
mod registries;
mod repetition;

use std::net::IpAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::ready;
use http::header::LOCATION;
use http::{HeaderMap, Method, StatusCode};
use imirror_protocol::NodeId;

pub use body::UpstreamBody;
pub use byteranges::RangesReader;
pub use connections::connect::NextHop;
pub use connections::destination::{ListenAddress, is_ordinary_destination};
pub use connections::stream::UpstreamStream;
pub use headers::{
    identify_client, original_parallelism, package_manager_user_agent, run_of_request, run_of_user_agent,
};
pub use host_health::outages::host_and_port;
pub use http_versions::exchange::RequestBody;
pub use http_versions::http2::unless_starved;
pub use imirror_common::headers::strip_hop_by_hop;
pub use limits::limiter::{ClientId, Parallelism, SMALL_FILE_BYTES_MAX};
pub use limits::order::RequestOrder;
pub use limits::requester::{ClientPresence, Requester, UnadmittedRequester};
pub use redirect::resolve_reference;
pub use registries::registry_key;

use crate::cluster::site::DetourPurpose;
use crate::config;
use crate::content::{Url, is_same_origin};
use crate::family::ExpectedChecksum;
use crate::fault::{Cause, ErrorSource, Fault};
use crate::os::clock::Clock;
use crate::os::rate::RateLimiter;
use crate::rules::access::{AccessRules, Admitted};
use crate::telemetry::status::UpstreamLimit;
use attempt::Sender;
use connections::connect::{ConnectDeadline, Connector};
use connections::detour::{Detour, DialProgress, Usability};
use connections::pool::{Connection, ConnectionPool, IDLE_CONNECTION_TIMEOUT};
use connections::resolve::HostResolver;
use connections::tls::TlsClient;
use host_health::outages::{PublicServers, ReachabilityProbes, is_overload_status};
use host_health::records::{HealthRecordScope, HealthRecords};
use host_health::weaknesses::MirrorRecords;
use limits::queue::{HostQueue, HostQueues};
use limits::repository_pauses::RepositoryPauses;
use registries::RegistryTokensAndBackoffs;

/// Maximum size of one read from upstream when there is no rate limit. Large reads use the least CPU time.
const BYTES_PER_READ_MAX: usize = 1024 * 1024;

/// If no connection is established within this time, the host is marked as down.
const SLOW_HOST_RESPONSE_TIME: Duration = Duration::from_secs(5);

/// Connect timeout for a host that is recorded as unreachable. It allows for an unresponsive DNS server, which alone
/// can take 5 seconds.
const DOWN_HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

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
    /// The servers through which a detour leads only if all others decline it.
    pub avoided_servers: Vec<NodeId>,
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
            avoided_servers: Vec::new(),
        }
    }

    /// Copies the request for another attempt. The body cannot be replayed and is omitted.
    fn clone_without_body(&self) -> Self {
        let method = self.method.clone();
        let url = self.url.clone();
        let headers = self.headers.clone();
        let requester = self.requester.clone();
        let checksum = self.checksum.clone();
        Self {
            method,
            url,
            headers,
            body: None,
            requester,
            checksum,
            avoided_servers: self.avoided_servers.clone(),
            ..*self
        }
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

/// The upstream HTTP client. Cheap to clone.
#[derive(Clone)]
pub struct UpstreamClient(Arc<UpstreamClientInner>);

struct UpstreamClientInner {
    connector: Arc<Connector>,
    pool: Arc<ConnectionPool>,
    queues: HostQueues,
    /// The queue for connections to the parent proxy. It has no limit until the proxy refuses connections.
    parent_queue: Arc<HostQueue>,
    allows_http2: bool,
    /// The number of bytes that have arrived over HTTP/2 and are waiting for their readers.
    unread_bytes: Arc<AtomicUsize>,
    records: Arc<HealthRecords>,
    mirror_records: MirrorRecords,
    public_servers: PublicServers,
    reachability_probes: ReachabilityProbes,
    tokens: RegistryTokensAndBackoffs,
    repository_pauses: OnceLock<RepositoryPauses>,
    release_redirects: redirect::ReleaseRedirects,
    rate_limiter: Arc<RateLimiter>,
    /// Limits what arrives through other servers. Their shares of the site's rate pay for it, so it takes none itself.
    detour_rate_limiter: Arc<RateLimiter>,
    /// Maximum size of one read from upstream: [`BYTES_PER_READ_MAX`], or less under a rate limit so that data arrives
    /// evenly.
    read_max: usize,
    clock: Clock,
}

impl UpstreamClient {
    pub fn new(config: &config::Upstream, listen_address: ListenAddress, clock: Clock, rules: AccessRules) -> Self {
        Self::from_parts(config, listen_address, HostResolver::new(clock.clone()), TlsClient::default(), clock, rules)
    }

    fn from_parts(
        config: &config::Upstream,
        listen_address: ListenAddress,
        resolver: HostResolver,
        tls: TlsClient,
        clock: Clock,
        rules: AccessRules,
    ) -> Self {
        let records = Arc::new(HealthRecords::new(clock.clone()));
        let parent_name = config.proxy.as_ref().map(connections::parent::describe_parent_proxy).unwrap_or_default();
        Self(Arc::new(UpstreamClientInner {
            connector: Arc::new(Connector::new(config.clone(), listen_address, resolver, tls, records.clone(), rules)),
            pool: Arc::new(ConnectionPool::new(clock.clone())),
            queues: HostQueues::new(config.connections_per_host.into()),
            parent_queue: HostQueue::new(&parent_name, usize::MAX),
            // A server fills the windows of all HTTP/2 streams at full speed, however slowly the node reads each of them.
            allows_http2: config.http2 && config.rate_limit.is_none(),
            unread_bytes: Arc::default(),
            records,
            mirror_records: MirrorRecords::default(),
            public_servers: PublicServers::default(),
            reachability_probes: ReachabilityProbes::default(),
            tokens: RegistryTokensAndBackoffs::default(),
            repository_pauses: OnceLock::new(),
            release_redirects: redirect::ReleaseRedirects::default(),
            rate_limiter: Arc::new(RateLimiter::new(config.rate_limit)),
            detour_rate_limiter: Arc::new(RateLimiter::new(config.rate_limit)),
            read_max: config.rate_limit.map_or(BYTES_PER_READ_MAX, |rate| {
                usize::try_from(rate / 4).unwrap_or(BYTES_PER_READ_MAX).clamp(8192, BYTES_PER_READ_MAX)
            }),
            clock,
        }))
    }

    /// Resolves a host name. Returns an empty list if resolution fails.
    pub async fn resolved_addresses(&self, host: &str) -> Vec<IpAddr> {
        self.0.connector.resolver.resolve(host).await.unwrap_or_default()
    }

    /// Divides the upstream rate limit among `nodes` nodes, including this node. Returns whether this node is currently
    /// using its share of the bandwidth, which is always false if there is no rate limit.
    pub fn divide_rate_limit_among_nodes(&self, nodes: usize) -> bool {
        self.0.rate_limiter.divide_rate_among(nodes);
        self.0.rate_limiter.was_used_recently(tokio::time::Instant::now())
    }

    /// Returns whether anybody waits for repository content from any upstream server.
    pub fn has_demand(&self) -> bool {
        self.0.queues.all().iter().any(|queue| queue.has_demand())
    }

    /// Periodically closes connections that have been idle for too long. Never returns.
    pub async fn run_idle_connection_cleanup(self) {
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        loop {
            tick.tick().await;
            self.close_expired_connections();
        }
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn close_expired_connections(&self) {
        let is_parent_full = self.0.parent_queue.has_waiting_requests();
        self.close_idle_connections(if is_parent_full { Duration::ZERO } else { IDLE_CONNECTION_TIMEOUT });
    }

    /// Closes the connections that have been idle for `timeout`, and returns whether there were any.
    pub(crate) fn close_idle_connections(&self, timeout: Duration) -> bool {
        self.0.pool.close_idle_connections(timeout) | self.0.queues.close_idle_connections(timeout)
    }

    /// Lists the hosts that have recently refused further concurrent downloads, each with the number of downloads that
    /// it accepts. With `url`, lists only the URL's server and the parent proxy.
    pub fn learned_limits(&self, url: Option<&Url>) -> Vec<UpstreamLimit> {
        let mut queues = match url {
            Some(url) => self.0.queues.get(&origin_of(url)).into_iter().collect(),
            None => self.0.queues.all(),
        };
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues.push(self.0.parent_queue.clone());
        let limit = |queue: &Arc<HostQueue>| {
            Some(UpstreamLimit { host: queue.name.to_string(), downloads: queue.learned_limit()? })
        };
        queues.iter().filter_map(limit).collect()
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
    /// This function forwards clients' requests for arbitrary pages, and one slow or overloaded page says little about
    /// its host. A response timeout, a 429 or a 503 is therefore not recorded. Only connection failures mark the host
    /// as down.
    ///
    /// # Errors
    /// Fails if no response headers are received, or with `Malformed` if the response does not match the request.
    pub async fn send(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.send_and_record_health(request, false).await
    }

    /// Sends one request and records whether the host is up or down. A response timeout, a 429 or a 503 is recorded
    /// only if `is_own_request` is set, which means that the node makes the request itself instead of forwarding it for
    /// a client.
    async fn send_and_record_health(
        &self,
        mut request: Request,
        is_own_request: bool,
    ) -> Result<UpstreamResponse, Fault> {
        let url = request.url.clone();
        let headers = request.headers.clone();
        let access = request.settle_access()?;
        let sender = if is_own_request { Sender::Node } else { Sender::Client };
        // The host may refuse a second attempt only because it is serving the first.
        let records_failure = !request.requester.is_second_attempt();
        let result = if request.is_repeated_after_error && records_failure {
            self.send_with_repetition(request, sender).await
        } else {
            self.send_and_validate_response(request, sender).await
        };
        if !records_failure && !result.as_ref().is_ok_and(|response| response.status.as_u16() < 400) {
            return result;
        }
        if is_own_request && let Ok(response) = &result {
            self.record_download_status(&url, response);
        }
        match &result {
            Ok(response) if is_own_request || !is_overload_status(response.status) => {
                self.record_host_response(&url, access.facts(), response)
            }
            Err(fault) if is_own_request || !matches!(fault.cause, Cause::NoResponse { .. }) => {
                self.record_host_failure(&url, &access, headers, fault);
            }
            _ => {}
        }
        result
    }

    /// Sends a GET or HEAD request and follows redirects. Each redirect target must be a destination that the node is
    /// allowed to connect to.
    ///
    /// # Errors
    /// The same as for [`Self::send`], and `RedirectLoop`.
    pub async fn fetch(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.fetch_with_redirect_policy(request, false).await
    }

    /// Like [`Self::fetch`]. Set `is_verified_by_digest` if the content will be verified against a digest: redirects
    /// from HTTPS to plain HTTP are then followed too. Otherwise such a redirect is passed to the client.
    ///
    /// # Errors
    /// The same as for [`Self::fetch`].
    pub async fn fetch_with_redirect_policy(
        &self,
        request: Request,
        is_verified_by_digest: bool,
    ) -> Result<UpstreamResponse, Fault> {
        let mut server = None;
        let result = self.follow_redirects(request.clone_without_body(), is_verified_by_digest, &mut server).await;
        match server {
            Some(server) => Box::pin(self.repeat_if_intercepted(request, is_verified_by_digest, server, result)).await,
            None => result,
        }
    }

    /// Sets `detour_server` if the first response arrives through another server.
    async fn follow_redirects(
        &self,
        mut request: Request,
        is_verified_by_digest: bool,
        detour_server: &mut Option<NodeId>,
    ) -> Result<UpstreamResponse, Fault> {
        let target = if is_verified_by_digest { redirect::parse_location } else { redirect::safe_redirect_target };
        if self.0.records.fault_if_host_down(&(HealthRecordScope::Host, host_and_port(&request.url))).is_some() {
            request.timeouts.connect = request.timeouts.connect.min(DOWN_HOST_CONNECT_TIMEOUT);
        }
        request.settle_access()?;
        let mut visited = vec![request.url.clone()];
        let mut redirect = None;
        loop {
            let response = match (self.send_with_registry_token(request.clone_without_body()).await, redirect.take()) {
                (Ok(response), _) => response,
                // The redirect's target is blocked for this node, or its TLS handshake failed. Pass the redirect to the
                // client, which may be allowed to reach the target or may trust its certificate.
                (Err(fault), Some(redirect)) if is_blocked_destination_or_tls_failure(&fault) => return Ok(redirect),
                // The client did not choose the redirect's target, so attribute the error to upstream.
                (Err(fault), _) if visited.len() > 1 => {
                    return Err(Fault { error_source: ErrorSource::Upstream, ..fault });
                }
                (Err(fault), _) => return Err(fault),
            };
            if let (NextHop::Peer(server), [_]) = (&response.via, &visited[..]) {
                *detour_server = Some(server.node);
            }
            let is_redirect = redirect::is_followed_redirect(response.status);
            let location = if is_redirect { response.headers.get(LOCATION) } else { None };
            let host: Arc<str> = request.url.host().into();
            // A redirect that the node does not follow is passed through unchanged.
            let Some(target) = location.and_then(|location| target(&request.url, location.as_bytes())) else {
                self.0.release_redirects.record(&visited[0], &response);
                self.pause_repository_if_limited(&visited[0], &response);
                return Ok(response);
            };
            if visited.contains(&target) || visited.len() > redirect::REDIRECTS_MAX {
                return Err(Fault::new(Cause::RedirectLoop { host }));
            }
            if !is_same_origin(&request.url, &target) {
                headers::remove_client_identifying_headers(&mut request.headers);
            }
            redirect = redirect::buffer_redirect_body(response).await;
            visited.push(target.clone());
            request.url = target;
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
        let requester = &UnadmittedRequester::for_node().admitted_as(admitted.clone());
        let dial = &DialProgress::default();
        let own = self.open_own_tunnel(requester, host, port, loop_headers, dial, timeout).boxed();
        let detour = Some(Detour {
            avoided_servers: &[],
            host,
            port,
            purpose: DetourPurpose::Tunnel,
            access,
            requester,
            timeout,
        });
        let opened =
            self.0.connector.own_route_or_detour(detour, dial, own, |it| ready(Ok(it)).boxed(), |_| Usability::Usable);
        let Connection { stream, hop } = opened.await?.into_inner();
        Ok((stream, hop))
    }

    async fn open_own_tunnel(
        &self,
        requester: &Requester,
        host: &str,
        port: u16,
        loop_headers: &HeaderMap,
        dial: &DialProgress,
        timeout: Duration,
    ) -> Result<Connection, Fault> {
        let open = || {
            self.0.connector.open_stream(host, port, Some(loop_headers), dial, ConnectDeadline::after(timeout)).boxed()
        };
        let Some(parent) = self.0.connector.parent_proxy_for(host) else { return open().await };
        let (Connection { stream, hop }, ticket) =
            self.within_parent_limit(parent, host, requester, timeout, open, |_| false).await?;
        Ok(Connection { stream: stream.with_parent_ticket(ticket), hop })
    }
}

/// Returns the scheme, host and port of a URL, which identify its server.
fn origin_of(url: &Url) -> String {
    format!("{}://{}", url.scheme(), url.authority())
}

/// Returns whether the request failed because this node blocks the destination, or because of TLS. The client might
/// succeed with the same request.
fn is_blocked_destination_or_tls_failure(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::DestinationForbidden { .. } | Cause::Tls { .. })
}

#[cfg(test)]
mod tests;
