//! Accepts client connections and enforces their permissions and limits. `proxy::target` parses the request target,
//! [`Proxy`] produces the response, and this module writes it to the connection.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures_util::future::{self, BoxFuture, Either};
use http::header::{AUTHORIZATION, CONNECTION, HeaderName, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::ext::ReasonPhrase;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_base::config;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Clock;
use imirror_base::os::sendfile::{SendfileQueue, SendfileStream};
use imirror_base::os::{net, tasks};
use imirror_cluster::site::Site;
use imirror_common::privacy::redact_login;
use imirror_content::family::package_manager_for_user_agent;
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::access::PRIVATE_PATH;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
use imirror_fetch::SilenceWatch;
use imirror_proxy::logins::Logins;
use imirror_proxy::privacy::has_credentials;
use imirror_proxy::python_index::PythonIndexPages;
use imirror_proxy::read_ahead::ReadAheadLimiter;
use imirror_proxy::registries::RegistryCache;
use imirror_proxy::{ClientConnection, Proxy, ProxyResponse, RequestLineRef, ResponseContent};
use imirror_snapshots::RepositorySnapshots;
use imirror_store::Store;
use imirror_telemetry::Telemetry;
use imirror_upstream::mirror_lists::{CountmeReporter, MirrorListRefresher};
use imirror_upstream::{
    Connector, HostHealth, HttpTransport, RequestOrder, Routes, UnadmittedRequester, UplinkChecks, UpstreamClient,
    identify_client, original_parallelism,
};
use imirror_web::backend::NodeQueries;
use imirror_web::queries::percent_decode;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::coop;
use tokio_rustls::TlsAcceptor;

use super::body::ResponseBody;
use super::client_quota::{CONNECTIONS_PER_CLIENT_MAX, ClientQuota};
use super::connection_limit::{ConnectionLimiter, REQUEST_HEADERS_TIMEOUT, reject_with_503};
use super::early_requests::{EarlyRequests, EarlyResponse};
use super::fast_path::{FastPathConnection, FastPathExit};
use super::head_timer::HeaderTimeoutTimer;
use super::meter::{RequestTarget, ResponseRecorder};
use super::peeking_stream::RequestPeekingStream;
use super::pipeline::RequestPipeline;
use super::redirected::HostIsNodeCache;

/// Maximum number of concurrent client connections.
const CLIENT_CONNECTIONS_MAX: usize = 8192;

/// Maximum number of concurrent CONNECT tunnels. A tunnel does not count as a client connection, because the shutdown
/// waits for client connections and a tunnel can stay open indefinitely.
pub const CONNECT_TUNNELS_MAX: usize = 8192;

/// A connection is closed if the client reads nothing for this long. Mirrors typically allow one to a few minutes.
const CLIENT_WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// During shutdown, how long the node waits for the first request of a client that has already connected.
const SHUTDOWN_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a request's headers, in bytes.
pub(super) const REQUEST_HEAD_BYTES_MAX: usize = 64 * 1024;

pub(super) const REQUEST_HEADERS_MAX: usize = 64;

/// The state of one client connection. Each response holds an `Arc` of this struct rather than of the global
/// `ClientService`. If all connections updated one reference count, its cache line would bounce between CPU cores.
pub(super) struct ClientConnectionState {
    pub(super) service: Arc<ClientService>,
    pub(super) address: IpAddr,
    pub(super) connection: ClientConnection,
    /// The node's address on this connection.
    pub(super) local: Option<SocketAddr>,
    /// The client's original destination, which is another machine if a firewall redirected the connection.
    pub(super) destination: Option<IpAddr>,
    pub(super) permitted: bool,
    pub(super) sendfile_queue: SendfileQueue,
    is_active: AtomicBool,
    order: RequestOrder,
}

type HandlerResult = Result<Response<ResponseBody>, Infallible>;

/// A response that is ready, or a future that produces the response. The future is large and hyper moves it, so it is
/// boxed.
pub(super) type ResponseFuture = Either<future::Ready<HandlerResult>, BoxFuture<'static, HandlerResult>>;

/// Marks a response as an error that this node generated, rather than one that upstream sent. A node in front of a
/// central proxy such as Squid discards a response with this marker, and relays the request to that proxy instead.
#[derive(Clone)]
pub(super) struct NodeGeneratedErrorMarker;

/// The HTTP server for clients, with the state that all client connections share.
pub struct ClientService {
    pub proxy: Proxy,
    pub tls: TlsAcceptor,
    pub registries: Arc<RegistryCache>,
    pub python_pages: Arc<PythonIndexPages>,
    pub logins: Arc<Logins>,
    pub snapshots: RepositorySnapshots,
    pub store: Store,
    pub routes: Arc<Routes>,
    pub host_health: Arc<HostHealth>,
    pub connector: Arc<Connector>,
    pub transport: Arc<HttpTransport>,
    pub upstreams: Arc<UpstreamClient>,
    pub uplink_checks: Arc<UplinkChecks>,
    pub site: Site,
    pub generations: Arc<MetadataGenerations>,
    pub hops: Arc<NodeHeaderIdentity>,
    pub silence: Arc<SilenceWatch>,
    pub always_serve_stale: bool,
    pub repos: Arc<KnownRepositories>,
    pub clients: config::Clients,
    pub telemetry: Arc<Telemetry>,
    pub queries: Arc<dyn NodeQueries>,
    pub mirror_lists: Arc<MirrorListRefresher>,
    pub countme: CountmeReporter,
    pub name: String,
    pub public_address: Option<config::HostPort>,
    pub clock: Clock,
    pub run_reports: super::run_reports::RunReports,
    pub early_requests: EarlyRequests<EarlyResponse>,
    pub hosts: HostIsNodeCache,
    pub read_ahead: ReadAheadLimiter,
    /// Each open CONNECT tunnel holds one permit.
    pub tunnel_slots: Arc<Semaphore>,
    pub client_quota: ClientQuota,
}

impl ClientService {
    /// Serves connections until `stop` is set and the responses in progress have finished.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, stop: watch::Receiver<bool>) {
        self.accept_connections(ConnectionLimiter::new(CLIENT_CONNECTIONS_MAX), listener, stop).await;
    }

    pub(super) async fn accept_connections(
        self: Arc<Self>,
        limiter: ConnectionLimiter,
        listener: TcpListener,
        mut stop: watch::Receiver<bool>,
    ) {
        while let Some(queue_permit) = limiter.reserve_place_in_wait_queue().await {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = wait_for_shutdown_signal(&mut stop) => break,
            };
            match accepted {
                Ok((stream, peer)) => {
                    let service = self.clone();
                    let limiter = limiter.clone();
                    let stop = stop.clone();
                    tasks::spawn("client", async move {
                        let Some(_quota) = service.client_quota.try_acquire(peer.ip().to_canonical()) else {
                            let reason = format!(
                                "this client has reached the limit of {CONNECTIONS_PER_CLIENT_MAX} connections"
                            );
                            return Box::pin(service.reject_connection(stream, reason)).await;
                        };
                        match limiter.acquire_connection_slot(queue_permit).await {
                            Some(_slot) => service.serve_connection(stream, peer, &limiter, stop).await,
                            None => Box::pin(service.reject_connection(stream, limiter.rejection_reason())).await,
                        }
                    });
                }
                Err(error) => net::back_off_after_accept_error("the client port", &error).await,
            }
        }
        drop(listener);
        limiter.wait_until_all_connections_end().await;
    }

    async fn reject_connection(&self, stream: TcpStream, reason: String) {
        let fault = Fault::new(Cause::Limit { detail: reason.as_str().into() });
        self.telemetry.count_and_record_failure(self.clock.now(), "new client connections", &fault);
        reject_with_503(stream, &reason).await;
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        limiter: &ConnectionLimiter,
        mut stop: watch::Receiver<bool>,
    ) {
        let _ = stream.set_nodelay(true);
        let socket = SockRef::from(&stream);
        let _ = socket.set_tcp_user_timeout(Some(CLIENT_WRITE_TIMEOUT));
        // TCP keepalive also detects a CONNECT tunnel whose client has disappeared.
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(CLIENT_WRITE_TIMEOUT));
        let local = stream.local_addr().ok();
        let destination = net::original_destination(&stream);
        let mut stream = SendfileStream::with_optional_tls(stream, self.tls.clone());
        let sendfile_queue = stream.files_queued_for_sendfile();
        let address = peer.ip().to_canonical();
        let client = ClientConnectionState::new(self, address, local, destination, sendfile_queue);
        let stop_signal = stop.clone();
        let mut stopped = std::pin::pin!(coop::unconstrained(wait_for_shutdown_signal(&mut stop)));
        let mut is_waker_registered = false;
        let mut is_stopping = false;
        // Poll the shutdown signal once to register the waker, and afterwards only when the signal has changed. Polling
        // the signal on every wake-up measurably slows down cache hits.
        let mut poll_should_stop = |cx: &mut Context<'_>| {
            if !is_stopping && (!is_waker_registered || stop_signal.has_changed().unwrap_or(true)) {
                is_waker_registered = true;
                is_stopping = stopped.as_mut().poll(cx).is_ready();
            }
            is_stopping
        };
        if client.permitted {
            let mut fast_path = FastPathConnection::new(&client, &mut stream, limiter.clone());
            let exit = future::poll_fn(|cx| match fast_path.poll_connection(cx) {
                Poll::Pending if poll_should_stop(cx) && fast_path.is_between_responses() => {
                    Poll::Ready(fast_path.pass_to_hyper())
                }
                exit => exit,
            });
            if exit.await == FastPathExit::Closed {
                return;
            }
        }
        let pipeline = RequestPipeline::new(client.clone());
        let peeking_stream = RequestPeekingStream::new(stream, pipeline.clone());
        let service = service_fn(|request| pipeline.handle(request));
        let connection = http1::Builder::new()
            .timer(HeaderTimeoutTimer::new(limiter.clone()))
            .title_case_headers(true)
            .half_close(false)
            .header_read_timeout(REQUEST_HEADERS_TIMEOUT)
            .max_buf_size(REQUEST_HEAD_BYTES_MAX)
            .max_headers(REQUEST_HEADERS_MAX)
            .serve_connection(TokioIo::new(peeking_stream.clone()), service)
            .with_upgrades();
        let mut connection = std::pin::pin!(connection);
        let mut is_shutdown_started = false;
        let mut grace_period = None;
        let result = future::poll_fn(|cx| {
            if !is_shutdown_started && poll_should_stop(cx) {
                is_shutdown_started = true;
                grace_period = Some(Box::pin(tokio::time::sleep(SHUTDOWN_FIRST_REQUEST_TIMEOUT)));
            }
            let progress = connection.as_mut().poll(cx);
            if progress.is_pending() && !is_shutdown_started {
                if peeking_stream.poll_requests_until_disconnect(cx).is_ready() {
                    return Poll::Ready(Ok(()));
                }
                pipeline.start_queued_requests(cx);
            }
            if progress.is_ready() {
                return progress;
            }
            let Some(grace_timer) = grace_period.as_mut() else { return progress };
            if client.is_active.load(Ordering::Relaxed) || grace_timer.as_mut().poll(cx).is_ready() {
                grace_period = None;
                connection.as_mut().graceful_shutdown();
                return connection.as_mut().poll(cx);
            }
            progress
        })
        .await;
        if let Err(error) = result {
            tracing::debug!(%peer, %error, "a client connection ended with an error");
        }
    }
}

impl ClientConnectionState {
    pub(super) fn new(
        service: Arc<ClientService>,
        address: IpAddr,
        local: Option<SocketAddr>,
        destination: Option<IpAddr>,
        sendfile_queue: SendfileQueue,
    ) -> Arc<Self> {
        let permitted = service.clients.permits(address) && service.routes.refusal_of_all_clients().is_none();
        let connection = ClientConnection::for_new_connection(address);
        let is_active = AtomicBool::new(false);
        let order = RequestOrder::default();
        Arc::new(Self { service, address, connection, local, destination, permitted, sendfile_queue, is_active, order })
    }

    /// Records that the client has sent a request on this connection. During shutdown, only a connection without any
    /// request is given extra time to send one.
    pub(super) fn mark_request_received(&self) {
        self.is_active.store(true, Ordering::Relaxed);
    }

    pub(super) fn handle(self: &Arc<Self>, request: Request<Incoming>) -> ResponseFuture {
        self.mark_request_received();
        if let Some(response) = self.try_serve_on_fast_path(&request) {
            return Either::Left(future::ready(Ok(response)));
        }
        let client = self.clone();
        Either::Right(Box::pin(async move { Ok(client.handle_without_fast_path(request).await) }))
    }

    /// Serves a request synchronously, without allocating a future, if the node has recently served the same request
    /// from its cache and still has the response ready. Returns `None` otherwise.
    pub(super) fn try_serve_on_fast_path(
        self: &Arc<Self>,
        request: &Request<Incoming>,
    ) -> Option<Response<ResponseBody>> {
        if !self.permitted {
            return None;
        }
        let line = RequestLineRef::from_request(request.method(), request.uri(), request.headers())?;
        let now = self.service.clock.now();
        let hit = self.service.proxy.fast_path().find_hit(line, self.connection.for_request(request.headers()), now)?;
        self.service.proxy.fast_path().record_hit_statistics(&hit, now);
        let mut recorder =
            ResponseRecorder::start(self, now, request.method(), |name| request.headers().get(name).cloned());
        recorder.record_fast_path_hit(&hit);
        Some(into_http_response(hit.response(), recorder, response_needs_keep_alive_header(request.headers())))
    }

    async fn handle_without_fast_path(self: Arc<Self>, mut request: Request<Incoming>) -> Response<ResponseBody> {
        if request.method() != Method::CONNECT
            && let Some((uri, authorization)) = extract_url_credentials(request.uri())
        {
            *request.uri_mut() = uri;
            request.headers_mut().entry(AUTHORIZATION).or_insert(authorization);
        }
        let recorder = self.start_response_recorder(&request);
        let needs_keep_alive = response_needs_keep_alive_header(request.headers());
        let (proxy_response, recorder) = self.build_response(request.map(Some), recorder).await;
        into_http_response(proxy_response, recorder, needs_keep_alive)
    }

    pub(super) fn start_response_recorder<B>(self: &Arc<Self>, request: &Request<B>) -> ResponseRecorder {
        let header = |name| request.headers().get(name).cloned();
        let mut recorder = ResponseRecorder::start(self, self.service.clock.now(), request.method(), header);
        // Record the request target before parsing it, so that an invalid target is logged too. Administrators search
        // the access log for mistyped URLs.
        let is_private_file = request.uri().path().starts_with(PRIVATE_PATH);
        let target =
            if is_private_file { PRIVATE_PATH.into() } else { redact_login(&request.uri().to_string()).into_owned() };
        recorder.set_request_target(RequestTarget::Text(target), RequestedContentKind::Other);
        recorder.set_has_credentials(has_credentials(request.headers()));
        recorder
    }

    /// Returns the requester that is stored in the request's extensions, or else creates one.
    pub(super) fn requester_for<B>(&self, request: &Request<B>) -> UnadmittedRequester {
        let client = identify_client(self.address, self.connection.number(), request.headers());
        let new = || UnadmittedRequester::next_in_order(client, original_parallelism(request.headers()), &self.order);
        request.extensions().get().cloned().unwrap_or_else(new)
    }

    /// Builds the response to a client's request. The request body is `None` for a pipelined request that is started
    /// early, before hyper has parsed it.
    pub(super) async fn build_response(
        &self,
        mut request: Request<Option<Incoming>>,
        mut recorder: ResponseRecorder,
    ) -> (ProxyResponse, ResponseRecorder) {
        // Later pipelined requests can start at the first `await`, so this request must enter `self.order` before that.
        let requester = self.requester_for(&request);
        request.extensions_mut().insert(requester.clone());
        let head_only = request.method() == Method::HEAD;
        let is_connect = request.method() == Method::CONNECT;
        let service = &self.service;
        // The setup script requests this invalid path to find out whether the node supports requests by digest.
        let is_setup_probe = request.uri() == "/by-digest/";
        let user_agent = request.headers().get(USER_AGENT).cloned();
        let mut proxy_response = if self.permitted {
            service.route(request, self, &mut recorder).await.unwrap_or_else(|fault| {
                if !is_setup_probe {
                    return service.record_and_report_fault(&fault, &recorder);
                }
                recorder.set_own_page("/by-digest/".into());
                ProxyResponse {
                    outcome: Outcome::Own,
                    ..ProxyResponse::from_fault(&fault, "this request", &service.name)
                }
            })
        } else {
            service.access_denied_response(self.address, request.uri().path())
        };
        requester.record_source();
        recorder.record_client_system(user_agent.as_ref());
        if head_only {
            proxy_response.content = ResponseContent::Empty;
        }
        if is_connect && !proxy_response.status.is_success() {
            // After a refused CONNECT, close the connection. Otherwise, data that the client has already sent for the
            // tunnel would be parsed as further requests.
            proxy_response.headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        (proxy_response, recorder)
    }
}

/// Moves the credentials in a URL into an `Authorization` value. apt puts a repository's password in the URL when it
/// uses a proxy.
fn extract_url_credentials(uri: &Uri) -> Option<(Uri, HeaderValue)> {
    let (userinfo, host) = uri.authority()?.as_str().rsplit_once('@')?;
    let colon = if userinfo.contains(':') { "" } else { ":" };
    let credentials = BASE64.encode(percent_decode(userinfo) + colon);
    let mut parts = uri.clone().into_parts();
    parts.authority = Some(host.parse().ok()?);
    Some((Uri::from_parts(parts).ok()?, HeaderValue::try_from(format!("Basic {credentials}")).ok()?))
}

pub(super) fn into_http_response(
    proxy_response: ProxyResponse,
    mut recorder: ResponseRecorder,
    needs_keep_alive: bool,
) -> Response<ResponseBody> {
    recorder.record_response(&proxy_response);
    let mut response = Response::new(ResponseBody::new(proxy_response.content, recorder));
    if proxy_response.outcome == Outcome::Tunnel {
        // Use the customary reason phrase for CONNECT. With any other phrase, librepo (dnf's download library) mistakes
        // this response for the response to its download, and then rejects a redirect.
        response.extensions_mut().insert(ReasonPhrase::from_static(b"Connection established"));
    }
    if (proxy_response.outcome, proxy_response.status) == (Outcome::Own, http::StatusCode::NOT_ACCEPTABLE) {
        // auto-apt-proxy recognises a proxy by this reason phrase.
        response.extensions_mut().insert(ReasonPhrase::from_static(b"Usage Information"));
    }
    if matches!(proxy_response.outcome, Outcome::Error | Outcome::Denied) {
        response.extensions_mut().insert(NodeGeneratedErrorMarker);
    }
    *response.status_mut() = proxy_response.status;
    *response.headers_mut() = proxy_response.headers;
    if needs_keep_alive {
        response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("keep-alive"));
    }
    response
}

pub(super) fn response_needs_keep_alive_header(headers: &HeaderMap) -> bool {
    needs_keep_alive_header(|name| headers.get(name).map(HeaderValue::as_bytes))
}

/// Returns whether the client is a package manager that reuses a connection only if the response has an explicit
/// `Connection: keep-alive` header.
pub(super) fn needs_keep_alive_header<'a>(header: impl Fn(HeaderName) -> Option<&'a [u8]>) -> bool {
    header(USER_AGENT).and_then(package_manager_for_user_agent).is_some_and(|client| client.needs_keep_alive)
        && header(CONNECTION).is_none()
}

async fn wait_for_shutdown_signal(stop: &mut watch::Receiver<bool>) {
    // An error means that the daemon has dropped the sender of the shutdown signal, which also means shutdown.
    let _ = stop.wait_for(|stop| *stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_credentials_become_authorization_header() {
        let extract = |uri: &'static str| extract_url_credentials(&Uri::from_static(uri));
        let (uri, header) = extract("http://lab:s3%40ret@example.org:81/a?b").unwrap();
        assert_eq!(
            (uri.to_string().as_str(), header.to_str().unwrap()),
            ("http://example.org:81/a?b", "Basic bGFiOnMzQHJldA==")
        );
        assert_eq!(extract("http://lab@example.org/").unwrap().1, "Basic bGFiOg==");
        assert!(extract("http://example.org/").is_none() && extract("/a@b").is_none());
    }
}
