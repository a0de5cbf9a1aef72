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
pub(in crate::upstream) mod interception;
mod race;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either};
use imirror_protocol::NodeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connect::{ConnectDeadline, Connector};
use super::detour_slots::{SLOTS_MAX, Slots};
use super::dial::{DOWN_HOST_CONNECT_TIMEOUT, DialProgress, SLOW_HOST_RESPONSE_TIME, is_no_connection};
use super::next_hop::{DetourServer, NextHop};
use super::pool::Connection;
use super::stream::UpstreamStream;
use crate::cluster::site::{AcceptedDetour, DeclinedDetour, DetourPurpose, DetourRequest, Site};
use crate::fault::{Cause, Fault};
use crate::os::tasks;
use crate::rules::access::{AccessRequest, Content, InternalReach};
use crate::upstream::limits::requester::Requester;
use crate::upstream::routes::{BlockedHop, Routes};
pub(in crate::upstream) use failover::ERROR_FROM_HOST;
pub(in crate::upstream) use race::{DetourFailure, Usability};
use race::{OwnRoute, RaceFailure};

const OWN_ROUTE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Opens this node's detours through the other servers, and probes the routes that they replace.
pub(in crate::upstream) struct Detours {
    routes: Arc<Routes>,
    connector: Arc<Connector>,
    exchanges: Arc<Slots>,
    /// Tunnels have their own limits, because they can be idle for hours.
    tunnels: Arc<Slots>,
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

impl Detours {
    pub(in crate::upstream) fn new(routes: Arc<Routes>, connector: Arc<Connector>) -> Self {
        Self { routes, connector, exchanges: Arc::default(), tunnels: Arc::default() }
    }

    /// Returns the result of `own`, which reports to `dial`. If that gets no connection, and `detour` is permitted,
    /// returns the result of `use_detour` instead.
    pub(in crate::upstream) async fn own_route_or_detour<'a, T: Send>(
        &self,
        detour: Option<Detour<'_>>,
        dial: &DialProgress,
        own: BoxFuture<'_, Result<Connection, Fault>>,
        use_detour: impl Fn(Connection) -> BoxFuture<'a, Result<T, DetourFailure>> + Send + Sync,
        usability: fn(&T) -> Usability,
    ) -> Result<Either<Connection, T>, Fault> {
        let has_uplink = self.routes.has_uplink();
        let site = if !has_uplink || self.routes.has_other_servers() { self.routes.detour_site() } else { None };
        let detour = detour.filter(|it| self.routes.check_host_allowed(it.host, it.port).is_ok());
        let (Some(site), Some(detour)) = (site, detour) else { return own.await.map(Either::Left) };

        let hop = self.routes.blocked_hop(detour.host, detour.port);
        let route = if has_uplink {
            match &hop {
                Some(BlockedHop { fault: Some(_), .. }) => OwnRoute::Blocked,
                Some(_) => OwnRoute::Doubtful,
                None => OwnRoute::Working,
            }
        } else {
            OwnRoute::Blocked
        };
        if let Err(reason) = self.routes.check_detour_allowed(detour.access) {
            // With `through_peers = "nothing"`, a failure is an ordinary outage, in which clients get stale copies.
            let uses_peers = self.routes.uses_peers();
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
        let open = |excluded| self.open_detour(site, detour, excluded).boxed();
        let use_detour = |first| {
            let result = failover::use_working_server(first, open, use_detour, usability).boxed();
            result.map(|result| result.map(|(server, result)| (server, result, held_back())))
        };
        match race::race(route, dial, own, open(Vec::new()), use_detour, |(_, result, _)| usability(result)).await {
            Ok(Either::Left(connection)) => Ok(Either::Left(connection)),
            Ok(Either::Right((server, result, _))) => {
                let is_newly_blocked = self.routes.record_detour(detour.host, detour.port, detour.access, server);
                if is_newly_blocked && has_uplink {
                    let probe =
                        probe_own_route(self.routes.clone(), self.connector.clone(), detour.host.into(), detour.port);
                    tasks::spawn("probe a blocked route", probe);
                }
                if usability(&result) == Usability::Usable {
                    self.routes.prefer_server(detour.host, detour.port, server);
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
                    (None, Some(outage)) if !has_uplink => no_connection(&outage),
                    (None, _) => own,
                })
            }
        }
    }

    async fn open_detour(
        &self,
        site: &Site,
        detour: Detour<'_>,
        excluded: Vec<NodeId>,
    ) -> Result<(NodeId, Connection), DetourFailure> {
        let Detour { host, port, purpose, access, requester, .. } = detour;
        let slots = if purpose == DetourPurpose::Tunnel { &self.tunnels } else { &self.exchanges };
        let deadline = Instant::now() + detour.timeout;
        let slot = match slots.try_take(access.client) {
            Some(slot) => slot,
            None => {
                let _queued = requester.count_queued();
                timeout_at(deadline, slots.take(access.client)).await.map_err(|_| {
                    let detail = format!(
                        "this server cannot connect to {host}, and has reached its limit of {SLOTS_MAX} connections through \
                         other servers, or this client's share of them"
                    );
                    DetourFailure::Failed(Fault::new(Cause::Limit { detail: detail.into() }))
                })?
            }
        };
        let request = DetourRequest {
            host: host.into(),
            port,
            purpose,
            repositories_only: access.content == Content::Repository,
            access: access.for_peer(),
            needs_public_address: self.routes.needs_public_address(host),
        };
        let preferred = self.routes.blocked_hop(host, port).and_then(|hop| hop.preferred);
        let opening = async {
            let skipped = [&excluded[..], detour.avoided_servers].concat();
            let opened = site.open_detour(&request, preferred, &skipped).await;
            // A request without any detour would make the host count as down.
            if opened.is_err() && excluded.is_empty() && !skipped.is_empty() {
                return site.open_detour(&request, preferred, &[]).await;
            }
            opened
        };
        let opened = timeout_at(deadline, opening).await;
        let AcceptedDetour { server, stream } =
            opened.unwrap_or(Err(DeclinedDetour::default())).map_err(DetourFailure::Declined)?;
        requester.record_activity();
        let hop = NextHop::Peer(DetourServer { node: server, name: site.node_display_name(server) });
        Ok((server, Connection { stream: UpstreamStream::detour(stream, slot), hop }))
    }
}

/// Ends the detours to a first hop as soon as this node can reach it, or no longer needs it.
async fn probe_own_route(routes: Arc<Routes>, connector: Arc<Connector>, host: String, port: u16) {
    let probe = || async {
        // A slow name server does not block the route, so the lookup gets a longer timeout of its own.
        let first_hop = routes.parent_proxy_for(&host).map_or(&host, |parent| &parent.host);
        let _ = timeout(DOWN_HOST_CONNECT_TIMEOUT, routes.resolver().resolve(first_hop)).await;
        let deadline = ConnectDeadline::after(SLOW_HOST_RESPONSE_TIME);
        connector.dial_first_hop(&host, port, InternalReach::Everywhere, deadline).await
    };
    while let Some(fault) = probe().await.err().filter(is_no_connection) {
        if !routes.confirm_blocked_hop(&host, port, fault) {
            break;
        }
        sleep(OWN_ROUTE_PROBE_INTERVAL).await;
    }
    routes.remove_blocked_hop(&host, port);
}
