//! Sends a request through another server of the site if this node cannot reach a first hop, which is an upstream server
//! or the parent proxy. Only a missing connection causes a detour; a refusal by any rule or response never does. A
//! missing connection can be a firewall's policy, so the access rules decide which requests may take a detour.
//!
//! The rest of the node sees an ordinary exchange, so limits, revalidation, redirects and leases work as usual. A
//! request that arrives over a detour never takes another one, and therefore cannot loop.
//!
//! # A server without an uplink
//!
//! 1. If a connection to a mirror or the parent proxy fails or is late, this module asks the other servers for a stream
//!    (`cluster/site/detour.rs`). `race.rs` keeps this node's own attempt running until the response is usable.
//! 2. On the first server that can connect, `server/detour.rs` checks that server's rules, and forwards one request.
//! 3. If that server's route fails, `failover.rs` repeats the request through the next server. `interception.rs`
//!    does so if the route leads to a login page.

mod failover;
mod interception;
mod race;
mod slots;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either};
use http::{HeaderMap, HeaderValue};
use imirror_protocol::NodeId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connect::{ConnectDeadline, Connector, DetourServer, NextHop};
use super::pool::Connection;
use crate::cluster::site::{AcceptedDetour, DeclinedDetour, DetourPurpose, DetourRequest, Site};
use crate::config::ThroughPeers;
use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::os::tasks;
use crate::rules::access::{AccessRequest, Admitted, Content, Step};
use crate::upstream::attempt::Sender;
use crate::upstream::{
    DOWN_HOST_CONNECT_TIMEOUT, Request, Requester, SLOW_HOST_RESPONSE_TIME, Timeouts, UpstreamClient, UpstreamResponse,
    UpstreamStream,
};
pub(in crate::upstream) use failover::ERROR_FROM_HOST;
pub(in crate::upstream) use race::{DetourFailure, DialProgress, DialState, Usability};
use race::{OwnRoute, RaceFailure};
pub(in crate::upstream) use slots::DetourSlot;
use slots::{SLOTS_MAX, Slots};

const OWN_ROUTE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A blocked first hop stays an alarm from one daily update to the next.
const UNUSED_DETOUR_TTL: Duration = Duration::from_secs(25 * 3600);
const BLOCKED_HOPS_MAX: usize = 256;
/// Detours must leave some of the 32 streams to a server of version 0.11 for files.
const LIMITED_EXCHANGES_MAX: usize = 16;
const LIMITED_TUNNELS_MAX: usize = 8;

/// This node's detours through the other servers.
pub(in crate::upstream) struct Detours {
    site: Site,
    /// The first hops that a peer has reached and this node has not, by name.
    blocked: Mutex<BTreeMap<String, BlockedHop>>,
    exchanges: (Arc<Slots>, Arc<Semaphore>),
    /// Tunnels have their own limits, because they can be idle for hours.
    tunnels: (Arc<Slots>, Arc<Semaphore>),
}

#[derive(Clone)]
struct BlockedHop {
    server: NodeId,
    /// The server that has last delivered a usable response.
    preferred: Option<NodeId>,
    used_at: Instant,
    /// Why the last probe has failed. Until there is a result, this node's connection may just have been slow.
    fault: Option<Fault>,
}

/// A connection that another server may have to provide.
#[derive(Clone, Copy)]
pub(in crate::upstream) struct Detour<'a> {
    pub(in crate::upstream) host: &'a str,
    pub(in crate::upstream) port: u16,
    pub(in crate::upstream) purpose: DetourPurpose,
    pub(in crate::upstream) access: &'a AccessRequest,
    pub(in crate::upstream) requester: &'a Requester,
    pub(in crate::upstream) timeout: Duration,
    pub(in crate::upstream) avoided_servers: &'a [NodeId],
}

impl Connector {
    /// Returns the result of `own`, which reports to `dial`. If that gets no connection, and `detour` is permitted,
    /// returns the result of `use_detour` instead.
    pub(in crate::upstream) async fn own_route_or_detour<'a, T: Send>(
        self: &Arc<Self>,
        detour: Option<Detour<'_>>,
        dial: &DialProgress,
        own: BoxFuture<'_, Result<Connection, Fault>>,
        use_detour: impl Fn(Connection) -> BoxFuture<'a, Result<T, DetourFailure>> + Send + Sync,
        usability: fn(&T) -> Usability,
    ) -> Result<Either<Connection, T>, Fault> {
        let detours = if !self.has_uplink() || self.has_other_servers() { self.detours.get() } else { None };
        let detour = detour.filter(|it| self.check_host_allowed(it.host, it.port).is_ok());
        let (Some(detours), Some(detour)) = (detours, detour) else { return own.await.map(Either::Left) };
        let hop = self.blocked_hop(detour.host, detour.port);
        let route = if self.has_uplink() {
            match &hop {
                Some(BlockedHop { fault: Some(_), .. }) => OwnRoute::Blocked,
                Some(_) => OwnRoute::Doubtful,
                None => OwnRoute::Working,
            }
        } else {
            OwnRoute::Blocked
        };
        if let Err(reason) = self.decide(Step::SendToPeer(detour.access)) {
            // With `through_peers = "nothing"`, a failure is an ordinary outage, in which clients get stale copies.
            let has_uplink = self.has_uplink();
            let uses_peers = self.config.through_peers != ThroughPeers::Nothing;
            return own.await.map(Either::Left).map_err(|fault| {
                if !is_no_connection(&fault) {
                    return fault;
                }
                match (has_uplink, uses_peers) {
                    (true, false) => fault,
                    (false, true) => Fault::forbidden(format!("this server has no uplink, and {reason}")),
                    _ => Fault { no_peer_reason: Some(reason.into()), ..fault },
                }
            });
        }
        // While the node holds back a peer's result, upstream is not silent, and a client must not get a stale copy.
        let held_back = || detour.requester.count_queued();
        let open = |excluded| self.open_detour(detours, detour, excluded).boxed();
        let use_detour = |first| {
            let result = failover::use_working_server(first, open, use_detour, usability).boxed();
            result.map(|result| result.map(|(server, result)| (server, result, held_back())))
        };
        match race::race(route, dial, own, open(Vec::new()), use_detour, |(_, result, _)| usability(result)).await {
            Ok(Either::Left(connection)) => Ok(Either::Left(connection)),
            Ok(Either::Right((server, result, _))) => {
                self.record_detour(detours, detour, server);
                if usability(&result) == Usability::Usable {
                    self.prefer_server(detour.host, detour.port, server);
                }
                Ok(Either::Right(result))
            }
            Err(RaceFailure::Own(fault) | RaceFailure::Both(_, DetourFailure::Failed(fault))) => Err(fault),
            Err(RaceFailure::Both(own, DetourFailure::Declined(declined))) => {
                let no_connection = |detail: &str| {
                    Fault::new(Cause::NoConnection { address: detour.host.into(), detail: detail.into() })
                };
                let own = own.or(hop.and_then(|hop| hop.fault)).unwrap_or_else(|| no_connection("no response"));
                Err(match (declined.refusal, declined.outage) {
                    (Some(refusal), None) if route == OwnRoute::Blocked => Fault::forbidden(refusal),
                    (Some(refusal), Some(outage)) if route == OwnRoute::Blocked => {
                        Fault::forbidden_during_outage(refusal, outage)
                    }
                    // The host may just be down, in which case the client can get a stale copy.
                    (Some(refusal), _) => Fault { no_peer_reason: Some(refusal.into()), ..own },
                    (None, Some(outage)) if !self.has_uplink() => no_connection(&outage),
                    (None, _) => own,
                })
            }
        }
    }

    async fn open_detour(
        &self,
        detours: &Detours,
        detour: Detour<'_>,
        excluded: Vec<NodeId>,
    ) -> Result<(NodeId, Connection), DetourFailure> {
        let Detour { host, port, purpose, access, requester, .. } = detour;
        let (slots, limited_streams) =
            if purpose == DetourPurpose::Tunnel { &detours.tunnels } else { &detours.exchanges };
        let deadline = Instant::now() + detour.timeout;
        let at_limit = |limit: &str| {
            let detail = format!("this server cannot connect to {host}, and has reached its limit of {limit}").into();
            DetourFailure::Failed(Fault::new(Cause::Limit { detail }))
        };
        let mut slot = match slots.try_take(access.client) {
            Some(slot) => slot,
            None => {
                let _queued = requester.count_queued();
                let limit = format!("{SLOTS_MAX} connections through other servers, or this client's share of them");
                timeout_at(deadline, slots.take(access.client)).await.map_err(|_| at_limit(&limit))?
            }
        };
        let request = DetourRequest {
            host: host.into(),
            port,
            purpose,
            repositories_only: access.content == Content::Repository,
            access: Some(access.for_peer()),
            needs_public_address: self.access_rules.needs_public_address(host),
        };
        loop {
            let preferred = self.blocked_hop(host, port).and_then(|hop| hop.preferred);
            let opening = async {
                let skipped = [&excluded[..], detour.avoided_servers].concat();
                let opened = detours.site.open_detour(&request, preferred, &skipped).await;
                // A request without any detour would make the host count as down.
                if opened.is_err() && excluded.is_empty() && !skipped.is_empty() {
                    return detours.site.open_detour(&request, preferred, &[]).await;
                }
                opened
            };
            let opened = timeout_at(deadline, opening).await;
            let AcceptedDetour { server, stream, is_within_stream_limit } =
                opened.unwrap_or(Err(DeclinedDetour::default())).map_err(DetourFailure::Declined)?;
            if is_within_stream_limit {
                slot.limited_stream = slot.limited_stream.take().or(limited_streams.clone().try_acquire_owned().ok());
            }
            if !is_within_stream_limit || slot.limited_stream.is_some() {
                requester.record_activity();
                let hop = NextHop::Peer(DetourServer { node: server, name: detours.site.node_display_name(server) });
                return Ok((server, Connection { stream: UpstreamStream::detour(stream, slot), hop }));
            }
            drop(stream);
            let _queued = requester.count_queued();
            let permit = timeout_at(deadline, limited_streams.clone().acquire_owned()).await;
            slot.limited_stream = permit.map_err(|_| at_limit("connections through a server of version 0.11"))?.ok();
        }
    }

    /// Remembers that `server` has reached a first hop. The host of a private request is never remembered, because it
    /// would be probed and shown.
    fn record_detour(
        self: &Arc<Self>,
        detours: &Detours,
        Detour { host, port, access, .. }: Detour<'_>,
        server: NodeId,
    ) {
        let mut blocked = detours.blocked.lock();
        let name = self.first_hop_name(host, port);
        let used_at = Instant::now();
        let names_private_host = access.is_private() && self.has_uplink() && self.parent_proxy_for(host).is_none();
        if let Some(hop) = blocked.get_mut(&name) {
            hop.server = server;
            hop.used_at = used_at;
        } else if blocked.len() < BLOCKED_HOPS_MAX && !names_private_host {
            blocked.insert(name, BlockedHop { server, preferred: None, used_at, fault: None });
            if self.has_uplink() {
                tasks::spawn("probe a blocked route", self.clone().probe_own_route(host.into(), port));
            }
        }
    }

    fn prefer_server(&self, host: &str, port: u16, server: NodeId) {
        if let Some(detours) = self.detours.get()
            && let Some(hop) = detours.blocked.lock().get_mut(&self.first_hop_name(host, port))
        {
            hop.preferred = Some(server);
        }
    }

    /// Ends the detours to a first hop as soon as this node can reach it, or no longer needs it.
    async fn probe_own_route(self: Arc<Self>, host: String, port: u16) {
        let Some(detours) = self.detours.get() else { return };
        let name = self.first_hop_name(&host, port);
        let probe = || async {
            // A slow name server does not block the route, so the lookup gets a longer timeout of its own.
            let first_hop = self.parent_proxy_for(&host).map_or(&host, |parent| &parent.host);
            let _ = timeout(DOWN_HOST_CONNECT_TIMEOUT, self.resolver.resolve(first_hop)).await;
            self.dial_first_hop(&host, port, ConnectDeadline::after(SLOW_HOST_RESPONSE_TIME)).await
        };
        while let Some(fault) = probe().await.err().filter(is_no_connection) {
            match detours.blocked.lock().get_mut(&name) {
                Some(hop) if hop.used_at.elapsed() < UNUSED_DETOUR_TTL => hop.fault = Some(fault),
                _ => break,
            }
            sleep(OWN_ROUTE_PROBE_INTERVAL).await;
        }
        detours.blocked.lock().remove(&name);
    }

    pub(in crate::upstream) fn has_other_servers(&self) -> bool {
        self.detours.get().is_some_and(|detours| detours.site.has_other_servers())
    }

    fn blocked_hop(&self, host: &str, port: u16) -> Option<BlockedHop> {
        self.detours.get()?.blocked.lock().get(&self.first_hop_name(host, port)).cloned()
    }

    pub(in crate::upstream) fn detour_server(&self, host: &str, port: u16) -> Option<NodeId> {
        self.blocked_hop(host, port).map(|hop| hop.server)
    }
}

impl UpstreamClient {
    /// Lets this node connect through the other servers of `site`, which it must trust.
    pub fn enable_detours(&self, site: Site) {
        let [exchanges, tunnels] =
            [LIMITED_EXCHANGES_MAX, LIMITED_TUNNELS_MAX].map(|max| (Arc::default(), Arc::new(Semaphore::new(max))));
        self.0.connector.detours.get_or_init(|| Detours { site, blocked: Mutex::default(), exchanges, tunnels });
    }

    /// Returns the server through which this node currently reaches `host`, if it needs one.
    pub fn detour_server(&self, host: &str, port: u16) -> Option<NodeId> {
        self.0.connector.detour_server(host, port)
    }

    /// Returns whether this node is expected to reach `host` itself.
    pub fn has_own_route(&self, host: &str, port: u16) -> bool {
        self.0.connector.has_uplink() && self.detour_server(host, port).is_none()
    }

    /// Lists the first hops that this node reaches only through another server, with the reason and that server. The
    /// list is empty if the node is declared to have no uplink.
    pub fn blocked_hops(&self) -> Vec<(String, Fault, NodeId)> {
        let blocked = self.0.connector.detours.get().map(|it| it.blocked.lock().clone()).unwrap_or_default();
        blocked.into_iter().filter_map(|(name, hop)| Some((name, hop.fault?, hop.server))).collect()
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
        let connector = &self.0.connector;
        let host = url.host();
        let route = self.pool_route(url);
        connector.check_host_allowed(host, url.port())?;
        let deadline = ConnectDeadline::after(Timeouts::PACKAGE_MANAGER_DEFAULTS.connect);
        let connection = match route.take() {
            Some(idle) => idle,
            None if url.is_https() => {
                let (stream, hop) = self.open_tunnel_for_peer(admitted, host, url.port(), loop_headers).await?;
                Connection { stream: connector.start_tls(host, stream, host, false, deadline).await?, hop }
            }
            None => connector.open_stream(host, url.port(), None, &DialProgress::default(), deadline).await?,
        };
        route.put(connection);
        Ok(())
    }

    /// Like [`Self::send`], for a request that has arrived over a detour.
    ///
    /// # Errors
    /// The same as for [`Self::send`].
    pub async fn send_for_peer(&self, request: Request) -> Result<UpstreamResponse, Fault> {
        let mut response = self.send_and_validate_response(request, Sender::Peer).await?;
        let is_from_host = response.url.is_https() || matches!(response.via, NextHop::Direct(_));
        if is_from_host && Usability::of_response(response.status, &response.headers) == Usability::RouteFailure {
            response.headers.insert(ERROR_FROM_HOST, HeaderValue::from_static("1"));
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
        let timeout = Timeouts::PACKAGE_MANAGER_DEFAULTS.connect;
        let dial = DialProgress::default();
        let opened = self
            .open_own_tunnel(&Requester::for_all_clients(admitted), host, port, loop_headers, &dial, timeout)
            .await?;
        Ok((opened.stream, opened.hop))
    }
}

pub(in crate::upstream) fn is_no_connection(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::NameNotFound { .. } | Cause::Refused { .. } | Cause::NoConnection { .. })
}
