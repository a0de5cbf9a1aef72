//! A scriptable server that stands in for a node, an origin or an upstream proxy, and a local proxy that is configured
//! to use these mock servers.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderName, Method};
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use imirror_common::certificates::tls_client_config;
use imirror_common::digest::{Algorithm, Digest};
use imirror_common::hashing::digest_of;
use parking_lot::Mutex;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use crate::nodes::NodeSettingsSource;
use crate::nodes::tests::loopback::{list_of_single_node, tls_config_of_node};
use crate::proxy::adapters::ListenerRole;
use crate::proxy::failure::Failure;
use crate::proxy::response::{self, Response, full_body, streaming_body};
use crate::proxy::{Request, Settings, TemporaryProxy, spawn};

pub(super) fn sha256(bytes: &[u8]) -> Digest {
    digest_of(Algorithm::Sha256, bytes).unwrap()
}

/// A response of a [`MockServer`].
#[derive(Clone)]
pub(super) struct Reply {
    status: u16,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    fault: Option<ResponseFault>,
    delay: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum ResponseFault {
    /// Never sends the headers.
    Silent,
    /// Closes the connection after this many bytes of the body.
    HangUpAfter(usize),
    /// Sends nothing more after this many bytes of the body.
    StallAfter(usize),
    /// Sends one byte every ten milliseconds.
    Trickle,
    /// Repeats the body without end.
    Endless,
    /// Sends the whole body in response to a range request.
    IgnoresRange,
}

impl Reply {
    pub(super) fn ok(body: impl Into<Bytes>) -> Self {
        Self { status: 200, headers: Vec::new(), body: body.into(), fault: None, delay: None }
    }

    pub(super) fn status(status: u16) -> Self {
        Self { status, ..Self::ok("an error page") }
    }

    pub(super) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(super) fn with_fault(self, fault: ResponseFault) -> Self {
        Self { fault: Some(fault), ..self }
    }

    /// Delays the headers, for a test in virtual time.
    pub(super) fn after(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Applies the request's `Range` header.
    fn apply_range(self, request: &HeaderMap) -> Self {
        let range = request.get("range").and_then(|range| range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
        let supports_ranges = self.status == 200 && !matches!(self.fault, Some(ResponseFault::IgnoresRange));
        let Some((start, end)) = range.filter(|_| supports_ranges) else { return self };
        let start = start.parse().unwrap();
        let end = end.parse().unwrap_or(usize::MAX).min(self.body.len() - 1);
        let length = self.body.len();
        Self { status: 206, body: self.body.slice(start..=end), ..self }
            .header("content-range", format!("bytes {start}-{end}/{length}"))
    }

    async fn into_response(self) -> Response {
        if let Some(delay) = self.delay {
            tokio::time::sleep(delay).await;
        }
        let start = |length: usize| stream::iter([Ok(self.body.slice(..length))]);
        let mut response = http::Response::builder().status(self.status);
        let body = match self.fault {
            Some(ResponseFault::Silent) => std::future::pending().await,
            Some(ResponseFault::HangUpAfter(length)) => streaming_body(start(length).chain(stream::once(async {
                // Let hyper write what it has buffered.
                tokio::task::yield_now().await;
                Err(Failure::declined("hanging up"))
            }))),
            Some(ResponseFault::StallAfter(length)) => streaming_body(start(length).chain(stream::pending())),
            Some(ResponseFault::Trickle) => streaming_body(stream::iter(self.body.clone()).then(|byte| async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                Ok(Bytes::from(vec![byte]))
            })),
            Some(ResponseFault::Endless) => streaming_body(stream::repeat(Ok(self.body.clone()))),
            Some(ResponseFault::IgnoresRange) | None => full_body(self.body.clone()),
        };
        if !matches!(self.fault, Some(ResponseFault::Endless)) {
            response = response.header("content-length", self.body.len());
        }
        self.headers.iter().fold(response, |response, (name, value)| response.header(*name, value)).body(body).unwrap()
    }
}

#[derive(Default)]
struct MockState {
    replies: HashMap<String, VecDeque<Reply>>,
    requests: Vec<http::Request<Bytes>>,
    request_arrived: Arc<Notify>,
    connections: usize,
    tunnel_target: Option<SocketAddr>,
}

/// A server on a loopback port. It responds with 404 to every path for which it has no reply.
pub(super) struct MockServer {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<MockState>>,
}

impl MockServer {
    pub(super) async fn start(tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self { address: listener.local_addr().unwrap(), state: Arc::default() };
        let state = server.state.clone();
        spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = state.clone();
                let tls = tls.clone();
                state.lock().connections += 1;
                stream.set_nodelay(true).unwrap();
                spawn(async move {
                    let Some(tls) = tls else { return serve_connection(stream, state).await };
                    if let Ok(stream) = tls.accept(stream).await {
                        serve_connection(stream, state).await;
                    }
                });
            }
        });
        server
    }

    /// Starts a server that proves a site key, and responds to the requests with which a client finds and tests a node.
    pub(super) async fn start_node() -> Self {
        let node = Self::start(Some(tls_config_of_node(1).into())).await;
        node.set_replies("/-/nodes", [Reply::ok(list_of_single_node(node.address, 1))]);
        node.set_replies("/-/proxy.pac", [Reply::ok("function FindProxyForURL() {}")]);
        node
    }

    /// Sets the responses for `path`, in order. The last one is repeated.
    pub(super) fn set_replies(&self, path: &str, replies: impl IntoIterator<Item = Reply>) {
        self.state.lock().replies.insert(path.to_owned(), replies.into_iter().collect());
    }

    /// Accepts CONNECT requests, and connects each of them to `target`.
    pub(super) fn tunnel_to(&self, target: SocketAddr) {
        self.state.lock().tunnel_target = Some(target);
    }

    /// Returns the received requests whose target contains `text`.
    pub(super) fn requests_containing(&self, text: &str) -> Vec<http::Request<Bytes>> {
        self.state.lock().requests.iter().filter(|request| request.uri().to_string().contains(text)).cloned().collect()
    }

    /// Returns the received GET requests whose target contains `text`.
    pub(super) fn downloads_containing(&self, text: &str) -> Vec<http::Request<Bytes>> {
        self.requests_containing(text).into_iter().filter(|request| request.method() == Method::GET).collect()
    }

    /// Waits until `count` requests whose target contains `text` have arrived.
    pub(super) async fn wait_for_requests(&self, text: &str, count: usize) {
        let request_arrived = self.state.lock().request_arrived.clone();
        while self.requests_containing(text).len() < count {
            request_arrived.notified().await;
        }
    }

    pub(super) fn connection_count(&self) -> usize {
        self.state.lock().connections
    }
}

async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, state: Arc<Mutex<MockState>>) {
    let service = service_fn(move |request| {
        let state = state.clone();
        async move { Ok::<_, Infallible>(respond(request, state).await) }
    });
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await;
}

async fn respond(mut request: Request, state: Arc<Mutex<MockState>>) -> Response {
    let upgrade = hyper::upgrade::on(&mut request);
    let (parts, body) = request.into_parts();
    let request = http::Request::from_parts(parts, body.collect().await.unwrap().to_bytes());
    let (reply, tunnel_target) = {
        let mut state = state.lock();
        state.requests.push(request.clone());
        state.request_arrived.notify_one();
        let replies = state.replies.get_mut(request.uri().path());
        let reply =
            replies.and_then(|replies| if replies.len() > 1 { replies.pop_front() } else { replies.front().cloned() });
        (reply, state.tunnel_target.filter(|_| request.method() == Method::CONNECT))
    };
    let Some(target) = tunnel_target else {
        return reply.unwrap_or(Reply::status(404)).apply_range(request.headers()).into_response().await;
    };
    spawn(async move {
        let mut client = TokioIo::new(upgrade.await.unwrap());
        let mut server = TcpStream::connect(target).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    response::empty(http::StatusCode::OK)
}

/// Returns a TLS acceptor with a new self-signed certificate for 127.0.0.1, and a client configuration that trusts it.
pub(super) fn new_certificate() -> (TlsAcceptor, Arc<ClientConfig>) {
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let chain = vec![generated.cert.der().clone()];
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    let builder =
        ServerConfig::builder_with_provider(Arc::new(imirror_common::ciphers::PreferredCipher::Aes.crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    (
        Arc::new(builder.with_single_cert(chain.clone(), key.into()).unwrap()).into(),
        tls_client_config(chain).unwrap().unwrap(),
    )
}

/// Returns an address that refuses connections for as long as the socket is kept.
pub(super) fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// A mock node and a mock HTTPS origin server.
pub(super) struct MockNodeAndOrigin {
    pub(super) node: MockServer,
    pub(super) origin: MockServer,
    /// The TLS acceptor for additional mock servers. The proxy trusts its certificate.
    pub(super) acceptor: TlsAcceptor,
    tls: Arc<ClientConfig>,
}

impl MockNodeAndOrigin {
    pub(super) async fn new() -> Self {
        let (acceptor, tls) = new_certificate();
        let node = MockServer::start_node().await;
        let origin = MockServer::start(Some(acceptor.clone())).await;
        Self { node, origin, acceptor, tls }
    }

    /// Returns local proxy settings that use the mock node and origin, and with which a node never times out, however
    /// slow this machine is.
    pub(super) fn proxy_settings(&self) -> Settings {
        Settings {
            nodes: NodeSettingsSource::Unauthenticated(vec![self.node.address.to_string()]),
            exclusions: Default::default(),
            hosts_file: Default::default(),
            cache_dir: None,
            upstream_proxies: crate::proxy::ProxyVariables::default(),
            tls: Some(self.tls.clone()),
            progress_check_interval: Duration::from_secs(3600),
            hold_back_time: Duration::from_secs(3600),
            hub_host: self.origin.address.to_string(),
            is_private: false,
        }
    }

    pub(super) fn start_local_proxy(&self) -> ProxyClient {
        ProxyClient::start_with_settings(self.proxy_settings())
    }

    /// Returns the path under which the proxy and the node serve the origin's `path`.
    pub(super) fn proxied_origin_path(&self, path: &str) -> String {
        format!("/HTTPS///{}{path}", self.origin.address)
    }

    pub(super) fn origin_url(&self, path: &str) -> String {
        format!("https://{}{path}", self.origin.address)
    }
}

/// A running local proxy, with methods that send requests to it as podman or pip would.
pub(super) struct ProxyClient(pub(super) TemporaryProxy);

/// A response that the test client has received from the local proxy.
pub(super) struct ReceivedResponse {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    /// The body, or `None` if it was interrupted.
    pub(super) body: Option<Bytes>,
}

impl ReceivedResponse {
    /// Returns the value of a header, or an empty string.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// Asserts that the response is 200 with this body, and that its `imirror-source` header starts with `source`.
    #[track_caller]
    pub(super) fn assert_body_and_source(&self, body: &[u8], source: &str) {
        assert_eq!(self.status, 200, "{:?}", self.headers);
        assert!(self.body.as_deref() == Some(body), "wrong or incomplete body: {:?}", self.headers);
        assert!(self.header("imirror-source").starts_with(source), "{:?}", self.headers);
    }
}

impl ProxyClient {
    pub(super) fn start_with_settings(settings: Settings) -> Self {
        Self::start_with_role(ListenerRole::Main, settings)
    }

    pub(super) fn start_with_role(role: ListenerRole, settings: Settings) -> Self {
        Self(TemporaryProxy::with_settings(&[(role, "127.0.0.1:0".parse().unwrap())], settings).unwrap())
    }

    pub(super) async fn get(&self, target: &str, headers: &[(&'static str, &str)]) -> ReceivedResponse {
        send_request(self.0.address(), Method::GET, target, headers, Bytes::new()).await
    }
}

pub(super) async fn send_request(
    server: SocketAddr,
    method: Method,
    target: &str,
    headers: &[(&'static str, &str)],
    body: Bytes,
) -> ReceivedResponse {
    let (parts, body) = receive_headers(server, method, target, headers, body).await.into_parts();
    ReceivedResponse {
        status: parts.status.as_u16(),
        headers: parts.headers,
        body: body.collect().await.ok().map(|it| it.to_bytes()),
    }
}

/// Sends a request, and returns as soon as its response has begun.
pub(super) async fn receive_headers(
    server: SocketAddr,
    method: Method,
    target: &str,
    headers: &[(&'static str, &str)],
    body: Bytes,
) -> http::Response<hyper::body::Incoming> {
    let stream = TokioIo::new(TcpStream::connect(server).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    spawn(async { drop(connection.await) });
    let request = http::Request::builder().method(method).uri(target).header("host", server.to_string());
    let mut request = request.body(full_body(body)).unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(HeaderName::from_static(name), value.parse().unwrap());
    }
    sender.send_request(request).await.unwrap()
}
