//! Opens upstream connections. Each resolved address is checked against the rules for allowed destinations in
//! `destination.rs`, and exactly that address is dialled. One deadline covers name resolution, the TCP connection and
//! the parent proxy's CONNECT.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use imirror_base::config::{HostPort, ParentProxy};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::net;
use imirror_content::rules::access::InternalReach;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::dial::{dial, dial_stream};
use super::next_hop::NextHop;
use super::parent;
use super::pool::Connection;
use super::stream::UpstreamStream;
use super::tls::{PrivateTls, TlsClient};
use crate::host_health::HostHealth;
use crate::routes::Routes;

/// A first hop that has not accepted the connection after this time may be blocked. A detour must begin well before
/// the download is handed to another zone, or the node never learns that the hop is blocked.
const FIRST_HOP_LATE_AFTER: Duration = Duration::from_secs(1);

/// Opens connections to upstream servers and to proxies, on this node's own route.
pub struct Connector {
    routes: Arc<Routes>,
    /// Identifies the addresses of a host that are tried last.
    host_health: Arc<HostHealth>,
    tls: TlsClient,
}

impl Connector {
    pub(crate) fn new(routes: Arc<Routes>, host_health: Arc<HostHealth>, tls: TlsClient) -> Self {
        Self { routes, host_health, tls }
    }

    /// Loads the CA certificates in advance. Only HTTPS needs them.
    ///
    /// # Errors
    /// If none can be loaded, returns a message with the cause and the remedy.
    pub async fn load_ca_certificates(&self) -> Result<(), String> {
        self.tls.config().await.map(drop)
    }

    /// Connects to a host, directly or through the parent proxy. If `loop_headers` is given, the proxy is asked for a
    /// CONNECT tunnel, with the `Via` and `CDN-Loop` headers from `loop_headers`. Otherwise the caller sends plain HTTP
    /// requests to the proxy. `is_late` is notified only about the first hop, because a detour must not evade a parent
    /// proxy that is slow to refuse.
    pub(crate) async fn open_stream(
        &self,
        host: &str,
        port: u16,
        reach: InternalReach,
        loop_headers: Option<&HeaderMap>,
        is_late: &Notify,
        deadline: ConnectDeadline,
    ) -> Result<Connection, Fault> {
        let mut dialling = pin!(self.dial_first_hop(host, port, reach, deadline));
        let (mut stream, hop) = match timeout(FIRST_HOP_LATE_AFTER, &mut dialling).await {
            Ok(result) => result?,
            Err(_) => {
                is_late.notify_one();
                dialling.await?
            }
        };
        if let Some(loop_headers) = loop_headers
            && let Some(parent) = self.routes.parent_proxy_for(host)
        {
            let opening = parent::open_tunnel(parent, &mut stream, host, port, loop_headers);
            deadline
                .run_or_time_out(opening, |elapsed| {
                    parent::parent_proxy_fault(parent, format!("no tunnel to {host} was established {elapsed}"))
                })
                .await?;
        }
        Ok(Connection { stream, hop })
    }

    /// Connects to the parent proxy if requests for `host` use it, and otherwise to `host`.
    pub(crate) async fn dial_first_hop(
        &self,
        host: &str,
        port: u16,
        reach: InternalReach,
        deadline: ConnectDeadline,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        self.host_health.check_site_is_online()?;
        if !self.routes.has_uplink() {
            self.routes.check_host_allowed(host, port)?;
            let detail = "this node has no uplink (`[upstream] uplink = false`), and no other server has taken over";
            return Err(no_connection_fault(host, detail.into()));
        }
        let Some(parent) = self.routes.parent_proxy_for(host) else {
            // This counts as an outage, so that clients still get the cached files.
            self.routes.check_direct_route(host).map_err(|reason| no_connection_fault(host, reason))?;
            let (stream, address) = self.dial(host, port, reach, deadline).await?;
            return Ok((stream, NextHop::Direct(address)));
        };
        self.routes.check_request_to_parent(host, port, reach)?;
        Ok((self.dial_parent(parent, deadline).await?, NextHop::Parent(parent.host.clone())))
    }

    /// Performs the TLS handshake with `host`. The timeout message refers to the host as `name`.
    pub(crate) async fn start_tls(
        &self,
        host: &str,
        stream: UpstreamStream,
        name: &str,
        offers_http2: bool,
        private: Option<&PrivateTls>,
        deadline: ConnectDeadline,
    ) -> Result<UpstreamStream, Fault> {
        let late = |late| no_connection_fault(name, format!("the TLS handshake did not complete {late}"));
        deadline.run_or_time_out(self.tls.handshake(host, stream, offers_http2, private), late).await
    }

    async fn dial(
        &self,
        host: &str,
        port: u16,
        reach: InternalReach,
        deadline: ConnectDeadline,
    ) -> Result<(UpstreamStream, SocketAddr), Fault> {
        let mut refusal = None;
        let mut permitted = Vec::new();
        for ip in self.resolve(host, deadline).await? {
            let address = self.routes.permitted_address(host, ip, port);
            match address.and_then(|address| self.routes.check_reach(host, address, reach).map(|()| address)) {
                Ok(address) => permitted.push(address),
                Err(reason) => refusal = Some(reason),
            }
        }
        permitted.sort_by_cached_key(|address| self.host_health.is_address_avoided(host, *address));
        match refusal {
            Some(reason) if permitted.is_empty() => Err(Fault::forbidden(reason)),
            _ => dial_before_deadline(host, dial_stream(&permitted), deadline).await,
        }
    }

    async fn dial_parent(&self, parent: &ParentProxy, deadline: ConnectDeadline) -> Result<UpstreamStream, Fault> {
        let dialled = self.dial_proxy(&parent.host, parent.port, deadline).await;
        let stream =
            dialled.map_err(|fault| parent::name_proxy_in_fault(&parent::describe_parent_proxy(parent), fault))?;
        let stream = UpstreamStream::plain(stream);
        if !parent.is_tls {
            return Ok(stream);
        }
        self.start_tls(&parent.host, stream, &parent::describe_parent_proxy(parent), false, None, deadline).await
    }

    /// Connects to a proxy from the configuration. Any address is allowed, including loopback, except for this node's
    /// own listening address.
    pub(crate) async fn dial_proxy(
        &self,
        host: &str,
        port: u16,
        deadline: ConnectDeadline,
    ) -> Result<TcpStream, Fault> {
        let addresses = self.resolve(host, deadline).await?;
        let mut addresses: Vec<_> = addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
        prefer_own_ip_family(net::primary_own_address(), &mut addresses);
        if addresses.iter().any(|address| self.routes.is_own_listen_address(*address)) {
            return Err(parent::proxy_is_this_node_fault(host, port));
        }
        dial_before_deadline(host, dial(&addresses), deadline).await.map(|(stream, _)| stream)
    }

    async fn resolve(&self, host: &str, deadline: ConnectDeadline) -> Result<Vec<IpAddr>, Fault> {
        let late = |late| {
            let detail = format!("the DNS resolver did not respond {late}").into();
            Fault::new(Cause::NameNotFound { host: host.into(), detail })
        };
        deadline.run_or_time_out(self.routes.resolver().resolve(host), late).await
    }

    /// Connects to the organisation's proxy that the `[central_proxy]` configuration section names, to relay a client's
    /// traffic. Error messages refer to the proxy as `name`.
    ///
    /// # Errors
    /// Fails if no connection is established within `timeout`.
    pub async fn connect_to_central_proxy(
        &self,
        proxy: &HostPort,
        name: &str,
        timeout: Duration,
    ) -> Result<TcpStream, Fault> {
        let dialled = self.dial_proxy(&proxy.host, proxy.port, ConnectDeadline::after(timeout)).await;
        dialled.map_err(|fault| parent::name_proxy_in_fault(name, fault))
    }

    /// Returns whether the parent proxy's access rules allow this node to request a URL on `server`.
    ///
    /// # Errors
    /// Fails if the proxy is unreachable or rejects the login.
    pub(crate) async fn probe_parent_proxy(
        &self,
        parent: &ParentProxy,
        server: &str,
        time_limit: Duration,
    ) -> Result<bool, Fault> {
        let request = parent::build_probe_request(parent, server);
        let head = self.send_probe(parent, &request, time_limit).await?;
        parent::check_probe_response(parent, &head)
    }

    /// Returns whether `parent` is an ordinary web server, which has the same page for `server` as for a host that
    /// cannot exist, and does not support tunnels.
    pub(crate) async fn is_web_server(&self, parent: &ParentProxy, server: &str, time_limit: Duration) -> bool {
        const NO_SERVER: &str = "imirror.invalid:443";
        let status = async |request: String| {
            parent::parse_status_code(&self.send_probe(parent, &request, time_limit).await.ok()?)
        };
        let page = status(parent::build_probe_request(parent, server)).await;
        matches!(page, Some(..400 | 404))
            && status(parent::build_probe_request(parent, NO_SERVER)).await == page
            && matches!(
                status(format!("CONNECT {NO_SERVER} HTTP/1.1\r\nHost: {NO_SERVER}\r\n\r\n")).await,
                Some(400 | 405 | 501)
            )
    }

    /// Sends `request` on a new connection, and returns the beginning of the response.
    async fn send_probe(&self, parent: &ParentProxy, request: &str, time_limit: Duration) -> Result<Vec<u8>, Fault> {
        let mut stream = self.dial_parent(parent, ConnectDeadline::after(time_limit)).await?;
        let mut head = vec![0; parent::PROXY_RESPONSE_HEADER_BYTES_MAX];
        let exchange = async {
            stream.write_all(request.as_bytes()).await?;
            stream.read(&mut head).await
        };
        let silence = |_| {
            parent::parent_proxy_fault(parent, format!("the proxy did not respond within {} s", time_limit.as_secs()))
        };
        let length = timeout(time_limit, exchange).await.map_err(silence)?.unwrap_or(0);
        head.truncate(length);
        Ok(head)
    }
}

/// Sorts a proxy's addresses so that those in the same IP family (IPv4 or IPv6) as this node's own address come first.
/// The proxy's access rules may allow only that address, and reject this node when it connects over the other IP
/// family.
pub(crate) fn prefer_own_ip_family(own: Option<IpAddr>, addresses: &mut [SocketAddr]) {
    addresses.sort_by_key(|address| own.is_some_and(|own| own.is_ipv4() != address.is_ipv4()));
}

async fn dial_before_deadline<T>(
    host: &str,
    dialling: impl Future<Output = Result<T, Fault>>,
    deadline: ConnectDeadline,
) -> Result<T, Fault> {
    deadline.run_or_time_out(dialling, |late| no_connection_fault(host, format!("no response {late}"))).await
}

fn no_connection_fault(address: &str, detail: String) -> Fault {
    Fault::new(Cause::NoConnection { address: address.into(), detail: detail.into() })
}

/// The deadline for establishing a connection, and the original timeout for error messages.
#[derive(Clone, Copy)]
pub(crate) struct ConnectDeadline {
    at: Instant,
    timeout: Duration,
}

impl ConnectDeadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, timeout }
    }

    /// Runs `work` until the deadline. On timeout, `on_timeout` builds the fault from a phrase such as "within 500 ms".
    async fn run_or_time_out<T>(
        self,
        work: impl Future<Output = Result<T, Fault>>,
        on_timeout: impl FnOnce(String) -> Fault,
    ) -> Result<T, Fault> {
        let result = timeout_at(self.at, work).await;
        result.unwrap_or_else(|_| Err(on_timeout(format!("within {} ms", self.timeout.as_millis()))))
    }
}
