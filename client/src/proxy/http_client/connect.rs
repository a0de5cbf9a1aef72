//! Opens connections. An origin is reached through the machine's `https_proxy` if one is set. Otherwise it is reached
//! directly or, on a machine without internet access, through a node's CONNECT tunnel. The origin's certificate and
//! the node's site key are always verified here.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_ok};
use http::Uri;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use imirror_common::certificates::tls_client_config;
use imirror_common::proxy_url::ProxyUrl;
use imirror_common::site_key::SiteKey;
use imirror_common::url::Url;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use super::{ProxyVariables, with_timeout};
use crate::nodes::NodeTls;
use crate::proxy::failure::{Failure, FailureKind};
use crate::proxy::node_choice::NodeSelector;
use crate::proxy::response::Body;
use crate::proxy::spawn;

/// Timeout for connecting to a node, including TLS. It allows for one lost SYN, which Linux repeats after a second.
const NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for connecting to an origin, including TLS. It is shorter than pip's timeout of 15 seconds, so that the
/// local proxy can still redirect pip to the origin.
const ORIGIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a direct connection to an origin is tried before a CONNECT tunnel through a node is tried as well. Without
/// internet access, connection attempts often hang instead of failing.
const NODE_TUNNEL_FALLBACK_DELAY: Duration = Duration::from_secs(2);

/// For this long after an origin had to be reached through a node's CONNECT tunnel, new connections try a tunnel at
/// once, without waiting for the direct attempt.
const NODE_TUNNEL_PREFERENCE_PERIOD: Duration = Duration::from_secs(60);

/// How long sent data can remain unacknowledged before a connection is considered dead.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a connection's buffers, in bytes. This also limits the size of a response's headers.
const CONNECTION_BUFFER_BYTES_MAX: usize = 256 * 1024;

/// The port that tools written in Go or Python assume for a proxy URL without a port.
const DEFAULT_PROXY_PORT: u16 = 80;

type ConnectError = Box<dyn Error + Send + Sync>;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Opens TLS connections to the nodes that have `key`.
#[derive(Clone)]
struct NodeConnector {
    tcp: HttpConnector,
    key: Option<SiteKey>,
}

pub(in crate::proxy) struct Connector {
    tcp: HttpConnector,
    pub(super) upstream_proxies: ProxyVariables,
    nodes: Arc<NodeSelector>,
    tunnel_needed_at: Mutex<Option<Instant>>,
    fixed_tls: Option<Arc<ClientConfig>>,
    /// The TLS configuration for the machine's trust store, which is loaded on first use.
    machine_tls: tokio::sync::Mutex<Option<Arc<ClientConfig>>>,
}

impl Connector {
    pub(in crate::proxy) fn new(
        upstream_proxies: ProxyVariables,
        fixed_tls: Option<Arc<ClientConfig>>,
        nodes: Arc<NodeSelector>,
    ) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));
        let (tunnel_needed_at, machine_tls) = Default::default();
        Self { tcp, upstream_proxies, nodes, tunnel_needed_at, fixed_tls, machine_tls }
    }

    /// Connects to the server of `url`. An HTTPS URL names an origin, and an HTTP URL names a node.
    pub(super) async fn connect(&self, url: &Url) -> Result<SendRequest<Body>, Failure> {
        let connect = async {
            let server: Uri = format!("{}://{}/", url.scheme(), url.authority()).parse()?;
            if url.is_https() {
                let (stream, tls) = tokio::try_join!(self.connect_to_origin(&server), self.tls_config())?;
                let stream =
                    TlsConnector::from(tls).connect(ServerName::try_from(url.host().to_owned())?, stream).await;
                if stream.is_err() {
                    // The TLS handshake has failed. Reload the CA certificates for the next connection, in case the
                    // administrator adds a certificate authority.
                    *self.machine_tls.lock().await = None;
                }
                start_http_connection(stream?).await
            } else {
                start_http_connection(self.node_connector().call(server).await?.into_inner()).await
            }
        };
        let connect = connect.map(|result: Result<_, ConnectError>| {
            let context = || format!("cannot connect to {}", url.authority());
            result.map_err(|error| Failure::caused_by(FailureKind::NoResponse, context(), &*error))
        });
        let timeout = if url.is_https() { ORIGIN_CONNECT_TIMEOUT } else { NODE_CONNECT_TIMEOUT };
        // Boxing keeps this large and rarely needed future out of every request.
        with_timeout(timeout, FailureKind::NoResponse, url, connect.boxed()).await
    }

    async fn connect_to_origin(&self, origin: &Uri) -> Result<Box<dyn Stream>, ConnectError> {
        // If the machine has an HTTP proxy for this origin, use only that proxy. A node's tunnel must not circumvent
        // the proxy's access rules.
        if let Some(proxy) = self.upstream_proxies.proxy_for(origin)? {
            let context = |error: ConnectError| {
                Failure::caused_by(
                    FailureKind::NoResponse,
                    format!("through the proxy {}", proxy.address(DEFAULT_PROXY_PORT)),
                    &*error,
                )
            };
            return Ok(Box::new(self.tunnel_through_proxy(&proxy, origin).await.map_err(context)?));
        }
        let prefers_tunnel =
            self.tunnel_needed_at.lock().is_some_and(|time| time.elapsed() < NODE_TUNNEL_PREFERENCE_PERIOD);
        let mut direct = pin!(self.connect_directly(origin));
        let tunnel = async {
            let node = self.nodes.node_for_origin(None).await?;
            let stream =
                Tunnel::new(format!("http://{}/", node.address()).parse()?, self.node_connector()).call(origin.clone());
            let stream: Box<dyn Stream> = Box::new(stream.await?.into_inner());
            if !prefers_tunnel {
                *self.tunnel_needed_at.lock() = Some(Instant::now());
            }
            Ok::<_, ConnectError>(stream)
        };
        match timeout(if prefers_tunnel { Duration::ZERO } else { NODE_TUNNEL_FALLBACK_DELAY }, &mut direct).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => tunnel.await.map_err(|_| error),
            Err(_) => Ok(select_ok([direct.boxed(), tunnel.boxed()]).await?.0),
        }
    }

    async fn tunnel_through_proxy(&self, proxy: &ProxyUrl, origin: &Uri) -> Result<TcpStream, ConnectError> {
        let mut tunnel =
            Tunnel::new(format!("http://{}/", proxy.address(DEFAULT_PROXY_PORT)).parse()?, self.tcp.clone());
        if let Some(credentials) = proxy.credentials() {
            tunnel = tunnel.with_auth(format!("Basic {}", BASE64_STANDARD.encode(credentials)).parse()?);
        }
        Ok(tunnel.call(origin.clone()).await?.into_inner())
    }

    async fn connect_directly(&self, server: &Uri) -> Result<Box<dyn Stream>, ConnectError> {
        Ok(Box::new(self.tcp.clone().call(server.clone()).await?.into_inner()))
    }

    fn node_connector(&self) -> NodeConnector {
        NodeConnector { tcp: self.tcp.clone(), key: self.nodes.site_key() }
    }

    async fn tls_config(&self) -> Result<Arc<ClientConfig>, ConnectError> {
        let mut loaded = self.machine_tls.lock().await;
        if let Some(config) = self.fixed_tls.as_ref().or(loaded.as_ref()) {
            return Ok(config.clone());
        }
        let load = || tls_client_config(rustls_native_certs::load_native_certs().certs);
        let config = tokio::task::spawn_blocking(load).await??;
        let config =
            config.ok_or("this machine has no trusted CA certificates; install the package ca-certificates")?;
        Ok(loaded.insert(config).clone())
    }
}

impl Service<Uri> for NodeConnector {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, node: Uri) -> Self::Future {
        let Self { mut tcp, key } = self.clone();
        Box::pin(async move {
            let tls = NodeTls::new(Some(key.ok_or("no node has proved a site key")?))?;
            Ok(TokioIo::new(tls.handshake(tcp.call(node).await?.into_inner()).await?))
        })
    }
}

pub(in crate::proxy) async fn start_http_connection(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Body>, ConnectError> {
    let handshake = http1::Builder::new().max_buf_size(CONNECTION_BUFFER_BYTES_MAX).handshake(TokioIo::new(stream));
    let (sender, connection) = handshake.await?;
    // The connection's errors are reported to the request that is using it, so they are ignored here.
    spawn(connection.map(drop));
    Ok(sender)
}
