//! Connects through another server of the site if this node cannot reach a first hop, which is an upstream server or
//! the parent proxy. Only a missing connection causes a detour; a refusal by any rule or response never does.
//!
//! The rest of the node sees an ordinary connection, so revalidation, redirects and leases work as usual. A request
//! that arrives over a detour never takes another one, and therefore cannot loop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::FusedFuture;
use http::HeaderMap;
use imirror_protocol::NodeId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::attempt::Sender;
use super::connect::{ConnectDeadline, Connector, NextHop};
use super::pool::Connection;
use super::{Request, Requester, SLOW_HOST_RESPONSE_TIME, Timeouts, UpstreamClient, UpstreamResponse, UpstreamStream};
use crate::cluster::site::{DetourPurpose, DetourRequest, Site};
use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::os::tasks;

/// How long this node tries to connect before it also asks the other servers.
const OWN_ROUTE_HEAD_START: Duration = Duration::from_secs(1);
/// How long the less promising route can delay the error after the other route has failed.
const LAST_RESORT_TIMEOUT: Duration = Duration::from_secs(2);
const OWN_ROUTE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A blocked first hop stays an alarm from one daily update to the next.
const UNUSED_DETOUR_TTL: Duration = Duration::from_secs(25 * 3600);
const BLOCKED_HOPS_MAX: usize = 256;
/// Detours must leave some of the 32 streams to a peer for files. Tunnels have their own limit, because they can be
/// idle for hours.
const EXCHANGES_MAX: usize = 16;
const TUNNELS_MAX: usize = 8;

/// This node's detours through the other servers.
pub(super) struct Detours {
    site: Site,
    repositories_only: bool,
    /// The first hops that a peer has reached and this node has not, by name.
    blocked: Mutex<BTreeMap<String, BlockedHop>>,
    exchanges: Arc<Semaphore>,
    tunnels: Arc<Semaphore>,
}

#[derive(Clone)]
struct BlockedHop {
    server: NodeId,
    used_at: Instant,
    /// Why the last probe has failed. Until there is a result, this node's connection may just have been slow.
    fault: Option<Fault>,
}

impl Connector {
    /// Connects to the first hop for `host`, or else opens a detour if there is a `purpose` for one.
    pub(super) async fn dial_or_detour(
        self: &Arc<Self>,
        host: &str,
        port: u16,
        purpose: Option<DetourPurpose>,
        deadline: ConnectDeadline,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        let mut own = self.dial_first_hop(host, port, deadline).boxed();
        let Some(purpose) = purpose.filter(|_| self.check_host_allowed(host, port).is_ok()) else { return own.await };
        let mut detour = self.open_detour(host, port, purpose).boxed().fuse();
        if let Some(blocked) = self.blocked_hop(host, port) {
            return match (tokio::time::timeout_at(deadline.at, detour).await, blocked.fault) {
                (Ok(Some(opened)), _) => Ok(opened),
                (_, Some(fault)) => timeout(LAST_RESORT_TIMEOUT, own).await.unwrap_or(Err(fault)),
                (_, None) => own.await,
            };
        }
        let result = tokio::select! {
            biased;
            result = &mut own => result,
            Some(opened) = sleep(OWN_ROUTE_HEAD_START).then(|()| &mut detour) => return Ok(opened),
        };
        match result {
            Err(fault) if is_no_connection(&fault) && !detour.is_terminated() => {
                timeout(LAST_RESORT_TIMEOUT, detour).await.ok().flatten().ok_or(fault)
            }
            result => result,
        }
    }

    async fn open_detour(
        self: &Arc<Self>,
        host: &str,
        port: u16,
        purpose: DetourPurpose,
    ) -> Option<(UpstreamStream, NextHop)> {
        let detours = self.detours.get()?;
        let slots = if purpose == DetourPurpose::Tunnel { &detours.tunnels } else { &detours.exchanges };
        let slot = slots.clone().acquire_owned().await.ok()?;
        let request = DetourRequest { host: host.into(), port, purpose, repositories_only: detours.repositories_only };
        let (server, stream) = detours.site.open_detour(&request, self.detour_server(host, port)).await?;

        let (mut blocked, name, used_at) = (detours.blocked.lock(), self.first_hop_name(host, port), Instant::now());
        if let Some(hop) = blocked.get_mut(&name) {
            (hop.server, hop.used_at) = (server, used_at);
        } else if blocked.len() < BLOCKED_HOPS_MAX {
            blocked.insert(name, BlockedHop { server, used_at, fault: None });
            tasks::spawn("probe a blocked route", self.clone().probe_own_route(host.into(), port));
        }
        drop(blocked);
        Some((UpstreamStream::detour(stream, slot), NextHop::Peer(detours.site.node_display_name(server))))
    }

    /// Ends the detours to a first hop as soon as this node can reach it, or no longer needs it.
    async fn probe_own_route(self: Arc<Self>, host: String, port: u16) {
        let (Some(detours), name) = (self.detours.get(), self.first_hop_name(&host, port)) else { return };
        let probe = || self.dial_first_hop(&host, port, ConnectDeadline::after(SLOW_HOST_RESPONSE_TIME));
        while let Some(fault) = probe().await.err().filter(is_no_connection) {
            match detours.blocked.lock().get_mut(&name) {
                Some(hop) if hop.used_at.elapsed() < UNUSED_DETOUR_TTL => hop.fault = Some(fault),
                _ => break,
            }
            sleep(OWN_ROUTE_PROBE_INTERVAL).await;
        }
        detours.blocked.lock().remove(&name);
    }

    fn blocked_hop(&self, host: &str, port: u16) -> Option<BlockedHop> {
        self.detours.get()?.blocked.lock().get(&self.first_hop_name(host, port)).cloned()
    }

    pub(super) fn detour_server(&self, host: &str, port: u16) -> Option<NodeId> {
        self.blocked_hop(host, port).map(|hop| hop.server)
    }
}

impl UpstreamClient {
    /// Lets this node connect through the other servers of `site`, which it must trust.
    pub fn enable_detours(&self, site: Site, repositories_only: bool) {
        let [exchanges, tunnels] = [EXCHANGES_MAX, TUNNELS_MAX].map(Semaphore::new).map(Arc::new);
        self.0.connector.detours.get_or_init(|| Detours {
            site,
            repositories_only,
            blocked: Mutex::default(),
            exchanges,
            tunnels,
        });
    }

    /// Returns the server through which this node currently reaches `host`, if it needs one.
    pub fn detour_server(&self, host: &str, port: u16) -> Option<NodeId> {
        self.0.connector.detour_server(host, port)
    }

    /// Lists the first hops that this node reaches only through another server, with the reason and that server.
    pub fn blocked_hops(&self) -> Vec<(String, Fault, NodeId)> {
        let blocked = self.0.connector.detours.get().map(|it| it.blocked.lock().clone()).unwrap_or_default();
        blocked.into_iter().filter_map(|(name, hop)| Some((name, hop.fault?, hop.server))).collect()
    }

    /// Makes sure that an idle connection for `url` is ready for [`Self::send_for_peer`].
    ///
    /// # Errors
    /// Fails if this node cannot or must not connect.
    pub async fn connect_for_peer(&self, url: &Url, loop_headers: &HeaderMap) -> Result<(), Fault> {
        let (connector, host, route) = (&self.0.connector, url.host(), self.pool_route(url));
        connector.check_host_allowed(host, url.port())?;
        let deadline = ConnectDeadline::after(Timeouts::PACKAGE_MANAGER_DEFAULTS.connect);
        let (stream, hop) = match route.take() {
            Some(idle) => (idle.stream, idle.hop),
            None if url.is_https() => {
                let (stream, hop) = self.open_tunnel_for_peer(host, url.port(), loop_headers).await?;
                (connector.start_tls(host, stream, host, false, deadline).await?, hop)
            }
            None => connector.open_stream(host, url.port(), None, None, deadline).await?,
        };
        route.put(Connection { stream, hop });
        Ok(())
    }

    /// Like [`Self::send`], for a request that has arrived over a detour. The peer applies the site's rate limit.
    ///
    /// # Errors
    /// The same as for [`Self::send`].
    pub async fn send_for_peer(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        self.send_and_validate_response(request, Sender::Peer).await
    }

    /// Like [`Self::open_tunnel`], for a detour.
    ///
    /// # Errors
    /// Fails if this node cannot or must not connect.
    pub async fn open_tunnel_for_peer(
        &self,
        host: &str,
        port: u16,
        loop_headers: &HeaderMap,
    ) -> Result<(UpstreamStream, NextHop), Fault> {
        let timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.connect;
        self.open_tunnel_for(&Requester::default(), host, port, loop_headers, None, timeout).await
    }
}

pub(super) fn is_no_connection(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::NameNotFound { .. } | Cause::Refused { .. } | Cause::NoConnection { .. })
}
