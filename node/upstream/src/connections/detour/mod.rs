//! Sends a request through another server of the site if this node cannot reach a first hop, which is an upstream server
//! or the parent proxy. Only a missing connection causes a detour; a refusal by any rule or response never does. A
//! missing connection can be a firewall's policy, so the access rules decide which requests may take a detour.
//!
//! The rest of the node sees an ordinary exchange, so limits, revalidation, redirects and leases work as usual. A
//! request that arrives over a detour never takes another one, and therefore cannot loop.
//!
//! # A server without an uplink
//!
//! 1. If a connection to a mirror or the parent proxy fails or is late, this module asks another server for a stream
//!    (`cluster/src/site/detour.rs`). This node's own attempt keeps running until that server has responded.
//! 2. If that server can connect, `server/src/detour.rs` checks its rules, and forwards one request.
//! 3. If that server declines or its route fails, `failover.rs` repeats the request through the next one.

mod failover;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::hedge::HedgedAttempts;
use imirror_base::os::tasks;
use imirror_cluster::site::{DeclinedDetour, DetourPurpose, DetourRequest, Site};
use imirror_content::rules::access::{AccessRequest, Content, InternalReach};
use imirror_protocol::NodeId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::connect::{ConnectDeadline, Connector};
use super::detour_slots::{SLOTS_MAX, Slots};
use super::dial::{DOWN_HOST_CONNECT_TIMEOUT, SLOW_HOST_RESPONSE_TIME, is_no_connection};
use super::next_hop::NextHop;
use super::pool::Connection;
use super::stream::UpstreamStream;
use crate::limits::requester::Requester;
use crate::routes::Routes;
pub(crate) use failover::{DetourFailure, ERROR_FROM_HOST, is_route_failure};

const OWN_ROUTE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Opens this node's detours through the other servers, and probes the routes that they replace.
pub(crate) struct Detours {
    routes: Arc<Routes>,
    connector: Arc<Connector>,
    exchanges: Arc<Slots>,
    /// Tunnels have their own limits, because they can be idle for hours.
    tunnels: Arc<Slots>,
}

/// A connection that another server may have to provide.
#[derive(Clone, Copy)]
pub(crate) struct Detour<'a> {
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    pub(crate) purpose: DetourPurpose,
    pub(crate) access: &'a AccessRequest,
    pub(crate) requester: &'a Requester,
    pub(crate) timeout: Duration,
}

impl Detours {
    pub(crate) fn new(routes: Arc<Routes>, connector: Arc<Connector>) -> Self {
        Self { routes, connector, exchanges: Arc::default(), tunnels: Arc::default() }
    }

    /// Returns the result of `own`. If that gets no connection or notifies `is_late`, and `detour` is permitted, returns
    /// the result of `use_detour` instead.
    ///
    /// A node whose own connection is merely slow can therefore take another server's response, even one from that
    /// server's filter, unless `has_route_failed` recognises it.
    pub(crate) async fn own_route_or_detour<'a, T: Send>(
        &self,
        detour: Option<Detour<'_>>,
        is_late: &Notify,
        own: BoxFuture<'_, Result<Connection, Fault>>,
        use_detour: impl Fn(Connection) -> BoxFuture<'a, Result<T, DetourFailure>> + Send + Sync,
        has_route_failed: fn(&T) -> bool,
    ) -> Result<Either<Connection, T>, Fault> {
        let has_uplink = self.routes.has_uplink();
        let site = if !has_uplink || self.routes.has_other_servers() { self.routes.detour_site() } else { None };
        let detour = detour.filter(|it| self.routes.check_host_allowed(it.host, it.port).is_ok());
        let (Some(site), Some(detour)) = (site, detour) else { return own.await.map(Either::Left) };
        if let Err(reason) = self.routes.check_detour_allowed(detour.access) {
            return own.await.map(Either::Left).map_err(|fault| self.explain_missing_detour(fault, reason));
        }

        let is_blocked = !self.routes.has_own_route(detour.host, detour.port);
        if is_blocked {
            is_late.notify_one();
        }
        let through_peers = self.send_through_peers(site, detour, use_detour, has_route_failed);
        let attempts = [own.map(Either::Left).boxed(), through_peers.map(Either::Right).boxed()];
        let mut attempts = HedgedAttempts::new(Duration::ZERO, attempts);
        let mut own_fault = self.routes.blocked_hop(detour.host, detour.port).map(|hop| hop.fault);
        let mut peer_result = Err(DetourFailure::Declined(DeclinedDetour::default()));
        while let Some(result) = attempts.next_with_timer(|_| is_late.notified()).await {
            match result {
                Either::Left(Err(fault)) if is_no_connection(&fault) => own_fault = Some(fault),
                Either::Left(result) => return result.map(Either::Left),
                Either::Right(result) => {
                    let has_succeeded = result.as_ref().is_ok_and(|(_, response)| !has_route_failed(response));
                    peer_result = result;
                    // A peer's failure must not end a request that this node may still serve itself.
                    if has_succeeded || is_blocked {
                        break;
                    }
                }
            }
        }

        let no_connection =
            |detail: &str| Fault::new(Cause::NoConnection { address: detour.host.into(), detail: detail.into() });
        let own_fault = own_fault.unwrap_or_else(|| no_connection("no response"));
        match peer_result {
            Ok((server, response)) => {
                self.record_detour(detour, server, own_fault);
                Ok(Either::Right(response))
            }
            Err(DetourFailure::Failed(fault)) => Err(fault),
            Err(DetourFailure::Declined(declined)) => Err(match (declined.refusal, declined.outage) {
                (Some(refusal), None) if is_blocked => Fault::forbidden(refusal),
                (Some(refusal), Some(outage)) if is_blocked => Fault::forbidden_during_outage(refusal, outage),
                // The host may just be down, in which case the client can get a stale copy.
                (Some(refusal), _) => Fault { no_peer_reason: Some(refusal.into()), ..own_fault },
                (None, Some(outage)) if !has_uplink => no_connection(&outage),
                (None, _) => own_fault,
            }),
        }
    }

    /// Adds the `reason` why no detour is permitted to a fault that a detour could have avoided.
    fn explain_missing_detour(&self, fault: Fault, reason: String) -> Fault {
        if !is_no_connection(&fault) {
            return fault;
        }
        // With `through_peers = "nothing"`, a failure is an ordinary outage, in which clients get stale copies.
        match (self.routes.has_uplink(), self.routes.uses_peers()) {
            (true, false) => fault,
            (false, true) => Fault::forbidden(format!("this server has no uplink, and {reason}")),
            _ => Fault { no_peer_reason: Some(reason.into()), ..fault },
        }
    }

    fn record_detour(&self, Detour { host, port, access, .. }: Detour<'_>, server: NodeId, own_fault: Fault) {
        let is_newly_blocked = self.routes.record_detour(host, port, access, server, own_fault);
        if is_newly_blocked && self.routes.has_uplink() {
            let probe = probe_own_route(self.routes.clone(), self.connector.clone(), host.into(), port);
            tasks::spawn("probe a blocked route", probe);
        }
    }

    /// Tries the other servers, beginning with the one that has provided the last detour.
    async fn send_through_peers<'a, T: Send>(
        &self,
        site: &Site,
        Detour { host, port, purpose, access, requester, timeout }: Detour<'_>,
        use_detour: impl Fn(Connection) -> BoxFuture<'a, Result<T, DetourFailure>> + Send + Sync,
        has_route_failed: fn(&T) -> bool,
    ) -> Result<(NodeId, T), DetourFailure> {
        let slots = if purpose == DetourPurpose::Tunnel { &self.tunnels } else { &self.exchanges };
        let deadline = Instant::now() + timeout;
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
        let slot = &Arc::new(slot);

        let request = &DetourRequest {
            host: host.into(),
            port,
            purpose,
            repositories_only: access.content == Content::Repository,
            access: access.for_peer(),
            needs_public_address: self.routes.needs_public_address(host),
        };
        let use_detour = &use_detour;
        let send_through = |server| async move {
            let opened = timeout_at(deadline, site.open_detour(server, request)).await.ok().flatten();
            let stream = opened.unwrap_or(Err(DeclinedDetour::default())).map_err(DetourFailure::Declined)?;
            requester.record_activity();
            let stream = UpstreamStream::detour(stream, slot.clone());
            let hop = NextHop::Peer(site.node_display_name(server));
            Ok((server, use_detour(Connection { stream, hop }).await?))
        };
        let servers = site.detour_servers(self.routes.detour_server(host, port));
        let attempts = servers.into_iter().map(|server| send_through(server).boxed()).collect();
        // Each open detour shares the slot.
        failover::use_working_server(attempts, || Arc::strong_count(slot) > 1, has_route_failed).await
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
