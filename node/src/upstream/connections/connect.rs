//! Opens upstream connections. Each resolved address is checked against the rules for allowed destinations in
//! `destination.rs`, and exactly that address is dialled. One deadline covers name resolution, the TCP connection and
//! the parent proxy's CONNECT.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderMap;
use imirror_protocol::NodeId;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::destination::{self, HostSyntax, ListenAddress};
use super::detour::{Detours, DialProgress, DialState};
use super::dial::{dial, dial_stream};
use super::parent;
use super::pool::Connection;
use super::resolve::HostResolver;
use super::stream::UpstreamStream;
use super::tls::TlsClient;
use crate::config::{self, ParentProxy};
use crate::fault::{Cause, Fault};
use crate::os::net;
use crate::rules::access::{AccessRules, Step};
use crate::upstream::host_health::outages::PARENT_PROXY_KEY_PREFIX;
use crate::upstream::host_health::records::{HealthRecordKey, HealthRecordScope, HealthRecords};

/// How a request reached upstream: directly at this address, through this parent proxy, or through this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextHop {
    Direct(SocketAddr),
    Parent(String),
    Peer(DetourServer),
}

/// The other server through which a request has passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetourServer {
    pub(in crate::upstream) node: NodeId,
    pub(in crate::upstream) name: String,
}

impl std::fmt::Display for NextHop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Direct(address) => write!(f, "HIER_DIRECT/{}", address.ip()),
            Self::Parent(proxy) | Self::Peer(DetourServer { name: proxy, .. }) => write!(f, "FIRSTUP_PARENT/{proxy}"),
        }
    }
}

/// Opens connections to upstream servers and to the parent proxy.
pub(in crate::upstream) struct Connector {
    pub(in crate::upstream) config: config::Upstream,
    pub(in crate::upstream) access_rules: AccessRules,
    listen_address: ListenAddress,
    pub(in crate::upstream) resolver: HostResolver,
    pub(in crate::upstream) tls: TlsClient,
    pub(in crate::upstream) detours: OnceLock<Detours>,
    records: Arc<HealthRecords>,
    /// The host for which the parent proxy most recently accepted a request.
    last_accepted_host: Mutex<Option<Arc<str>>>,
}

impl Connector {
    pub(in crate::upstream) fn new(
        config: config::Upstream,
        listen_address: ListenAddress,
        resolver: HostResolver,
        tls: TlsClient,
        records: Arc<HealthRecords>,
        access_rules: AccessRules,
    ) -> Self {
        Self {
            config,
            listen_address,
            resolver,
            tls,
            access_rules,
            detours: OnceLock::new(),
            records,
            last_accepted_host: Mutex::default(),
        }
    }

    pub(in crate::upstream) fn decide(&self, step: Step<'_>) -> Result<(), String> {
        self.access_rules.decide(step)
    }

    pub(in crate::upstream) fn has_uplink(&self) -> bool {
        self.config.uplink
    }

    /// Returns the parent proxy that requests for this host use, if any.
    pub(in crate::upstream) fn parent_proxy_for(&self, host: &str) -> Option<&ParentProxy> {
        let proxy = self.config.proxy.as_ref()?;
        if !self.has_uplink() || parent::bypasses_parent(&self.config.no_proxy, host) {
            return None;
        }
        Some(proxy)
    }

    /// Connects to a host, directly or through the parent proxy. If `loop_headers` is given, the proxy is asked for a
    /// CONNECT tunnel, with the `Via` and `CDN-Loop` headers from `loop_headers`. Otherwise the caller sends plain HTTP
    /// requests to the proxy.
    pub(in crate::upstream) async fn open_stream(
        &self,
        host: &str,
        port: u16,
        loop_headers: Option<&HeaderMap>,
        dial: &DialProgress,
        deadline: ConnectDeadline,
    ) -> Result<Connection, Fault> {
        dial.send_replace(DialState::Dialling);
        let (mut stream, hop) = self.dial_first_hop(host, port, deadline).await?;
        dial.send_replace(DialState::Connected);
        if let (NextHop::Parent(_), Some(parent), Some(loop_headers)) = (&hop, &self.config.proxy, loop_headers) {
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
    pub(in crate::upstream) async fn dial_first_hop(
        &self,
        host: &str,
        port: u16,
        deadline: ConnectDeadline,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        if !self.has_uplink() {
            self.check_host_allowed(host, port)?;
            let detail = "this node has no uplink (`[upstream] uplink = false`), and no other server has taken over";
            return Err(no_connection_fault(host, detail.into()));
        }
        let Some(parent) = self.parent_proxy_for(host) else {
            let (stream, address) = self.dial(host, port, deadline).await?;
            return Ok((stream, NextHop::Direct(address)));
        };
        self.check_host_allowed(host, port)?;
        Ok((self.dial_parent(parent, deadline).await?, NextHop::Parent(parent.host.clone())))
    }

    /// Returns the name under which the health of the first hop for `host` is recorded and shown.
    pub(in crate::upstream) fn first_hop_name(&self, host: &str, port: u16) -> String {
        if !self.has_uplink() {
            return "upstream".into();
        }
        match self.parent_proxy_for(host) {
            Some(it) => format!("{PARENT_PROXY_KEY_PREFIX}{}", parent::format_host_and_port(&it.host, it.port)),
            None => parent::format_host_and_port(host, port),
        }
    }

    /// Performs the TLS handshake with `host`. The timeout message refers to the host as `name`.
    pub(in crate::upstream) async fn start_tls(
        &self,
        host: &str,
        stream: UpstreamStream,
        name: &str,
        offers_http2: bool,
        deadline: ConnectDeadline,
    ) -> Result<UpstreamStream, Fault> {
        let late = |late| no_connection_fault(name, format!("the TLS handshake did not complete {late}"));
        deadline.run_or_time_out(self.tls.handshake(host, stream, offers_http2), late).await
    }

    async fn dial(
        &self,
        host: &str,
        port: u16,
        deadline: ConnectDeadline,
    ) -> Result<(UpstreamStream, SocketAddr), Fault> {
        let mut refusal = None;
        let mut permitted = Vec::new();
        for address in self.resolve(host, deadline).await? {
            let mut address = SocketAddr::new(address.to_canonical(), port);
            if destination::is_own_hostname_on_loopback(host, address) && self.check_address_allowed(address).is_err() {
                address.set_ip(net::own_address_preferring_family(address.is_ipv4()).unwrap_or(address.ip()));
            }
            let checked = self.check_address_allowed(address).map_err(|it| blocked_address_message(host, address, it));
            match checked.and_then(|()| self.decide(Step::Connect(host, address.ip()))) {
                Ok(()) => permitted.push(address),
                Err(reason) => refusal = Some(reason),
            }
        }
        permitted.sort_by_cached_key(|address| self.records.get(&address_health_key(host, *address)).is_some());
        match refusal {
            Some(reason) if permitted.is_empty() => Err(Fault::forbidden(reason)),
            _ => dial_before_deadline(host, dial_stream(&permitted), deadline).await,
        }
    }

    pub(in crate::upstream) async fn dial_parent(
        &self,
        parent: &ParentProxy,
        deadline: ConnectDeadline,
    ) -> Result<UpstreamStream, Fault> {
        let dialled = self.dial_proxy(&parent.host, parent.port, deadline).await;
        let stream =
            dialled.map_err(|fault| parent::name_proxy_in_fault(&parent::describe_parent_proxy(parent), fault))?;
        let stream = UpstreamStream::plain(stream);
        if !parent.is_tls {
            return Ok(stream);
        }
        self.start_tls(&parent.host, stream, &parent::describe_parent_proxy(parent), false, deadline).await
    }

    pub(in crate::upstream) fn record_host_accepted_by_parent(&self, host: &str) {
        let mut last = self.last_accepted_host.lock();
        if last.as_deref() != Some(host) {
            *last = Some(host.into());
        }
    }

    pub(in crate::upstream) fn last_host_accepted_by_parent(&self) -> Option<Arc<str>> {
        self.last_accepted_host.lock().clone()
    }

    /// Connects to a proxy from the configuration. Any address is allowed, including loopback, except for this node's
    /// own listening address.
    pub(in crate::upstream) async fn dial_proxy(
        &self,
        host: &str,
        port: u16,
        deadline: ConnectDeadline,
    ) -> Result<TcpStream, Fault> {
        let addresses = self.resolve(host, deadline).await?;
        let mut addresses: Vec<_> = addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
        prefer_own_ip_family(net::primary_own_address(), &mut addresses);
        if addresses.iter().any(|address| self.is_own_listen_address(*address)) {
            return Err(parent::proxy_is_this_node_fault(host, port));
        }
        dial_before_deadline(host, dial(&addresses), deadline).await.map(|(stream, _)| stream)
    }

    async fn resolve(&self, host: &str, deadline: ConnectDeadline) -> Result<Vec<IpAddr>, Fault> {
        let late = |late| {
            let detail = format!("the DNS resolver did not respond {late}").into();
            Fault::new(Cause::NameNotFound { host: host.into(), detail })
        };
        deadline.run_or_time_out(self.resolver.resolve(host), late).await
    }

    fn check_address_allowed(&self, address: SocketAddr) -> Result<(), &'static str> {
        destination::check_address_allowed(address.ip(), address.port(), &self.config.allow, &self.listen_address)?;
        if !address.ip().is_loopback() && self.is_own_listen_address(address) {
            return Err(destination::OWN_ADDRESS_BLOCKED_REASON);
        }
        Ok(())
    }

    /// Returns whether `address` is this node's own listening address.
    fn is_own_listen_address(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let is_local_ip = || self.listen_address.addresses.contains(&ip) || net::is_own_address(ip);
        address.port() == self.listen_address.port && is_local_ip()
    }

    pub(in crate::upstream) fn check_host_allowed(&self, host: &str, port: u16) -> Result<(), Fault> {
        destination::check_host_allowed(host, port, &self.config.allow, &self.listen_address)
            .map_err(|reason| Fault::forbidden(format!("{host}: {reason}")))?;
        match destination::classify_host(host) {
            HostSyntax::Address(address) => self.decide(Step::Connect(host, address)).map_err(Fault::forbidden),
            HostSyntax::Name | HostSyntax::Invalid => Ok(()),
        }
    }
}

/// Sorts a proxy's addresses so that those in the same IP family (IPv4 or IPv6) as this node's own address come first.
/// The proxy's access rules may allow only that address, and reject this node when it connects over the other IP
/// family.
pub(in crate::upstream) fn prefer_own_ip_family(own: Option<IpAddr>, addresses: &mut [SocketAddr]) {
    addresses.sort_by_key(|address| own.is_some_and(|own| own.is_ipv4() != address.is_ipv4()));
}

/// Returns the key under which failures of one IP address of a host are recorded. The key includes the host name, so
/// that a failure does not affect other hosts at the same address.
pub(in crate::upstream) fn address_health_key(host: &str, address: SocketAddr) -> HealthRecordKey {
    (HealthRecordScope::Address, format!("{host} at {address}"))
}

async fn dial_before_deadline<T>(
    host: &str,
    dialling: impl Future<Output = Result<T, Fault>>,
    deadline: ConnectDeadline,
) -> Result<T, Fault> {
    deadline.run_or_time_out(dialling, |late| no_connection_fault(host, format!("no response {late}"))).await
}

/// Explains why an address is blocked and, if possible, how to allow it.
fn blocked_address_message(host: &str, address: SocketAddr, reason: &str) -> String {
    let ip = address.ip().to_string();
    let message = if ip == host { ip } else { format!("{host} is {ip}") };
    match reason {
        destination::OWN_ADDRESS_BLOCKED_REASON => format!("{message}: {reason}"),
        _ => format!("{message}: {reason} (the administrator can add \"{address}\" to `[upstream] allow`)"),
    }
}

fn no_connection_fault(address: &str, detail: String) -> Fault {
    Fault::new(Cause::NoConnection { address: address.into(), detail: detail.into() })
}

/// The deadline for establishing a connection, and the original timeout for error messages.
#[derive(Clone, Copy)]
pub(in crate::upstream) struct ConnectDeadline {
    at: Instant,
    timeout: Duration,
}

impl ConnectDeadline {
    pub(in crate::upstream) fn after(timeout: Duration) -> Self {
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
