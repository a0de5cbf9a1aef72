//! Decides where this node gets an object that it must download. The node requests a download lease, which is the
//! permission to download the object on behalf of other nodes. It either gets the lease or is told which peer to read
//! from.
//!
//! In a site with one zone, the node requests only the site-wide download lease. In a site with several zones, the node
//! first requests the download lease of its own zone. Only the node that gets the zone's lease then looks for the
//! content in other zones, and finally requests the site-wide lease.
//!
//! A file has a key for its digest and a key for its URL. A node that knows the digest requests the download lease for
//! the URL's key (the alias) in parallel with the lease for the digest's key. The alias request finds a node that is
//! downloading the same file without knowing the digest. The request also directs later nodes that know only the URL to
//! this download.

use alloc::vec::Vec;
use core::time::Duration;

use super::Cluster;
use crate::identity::{Key, NodeId};
use crate::leases::{DownloadLeases, LeaseContext};
use crate::message::{LeaseScope, Message};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::time::Instant;
use crate::zones::{DownloadRoute, LeaseRequestDetails};

/// A node that requests a download lease by digest also requests a lease for the file's URL. This is the timeout for
/// that second request. Without a response, the download goes ahead.
const URL_LEASE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// This node's request for permission to download an object on behalf of other nodes (a download lease), while the
/// request is undecided.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseRequest {
    details: LeaseRequestDetails,
    /// The peer from which this node has just failed to read the object, if any.
    broken: Option<NodeId>,
    /// Whether the download lease is being requested for this node's zone or for the whole site.
    scope: LeaseScope,
    /// Whether this node has already been chosen to get the object for its own zone. In a site with several zones, a
    /// node needs that zone lease before it requests the site-wide download lease.
    has_zone_lease: bool,
    /// `None` until the download lease is granted. `Some(true)` means that a coordinator granted the lease, so other
    /// nodes know of the download. `Some(false)` means that no coordinator responded.
    grant: Option<bool>,
    alias: UrlLeaseState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UrlLeaseState {
    Pending {
        coordinator: NodeId,
        until: Instant,
    },
    /// The check whether another node is downloading the same file under its URL, rather than its digest, has finished.
    /// The value is that node, if there is one.
    Resolved(Option<NodeId>),
}

impl LeaseRequest {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.alias {
            UrlLeaseState::Pending { until, .. } => Some(until),
            UrlLeaseState::Resolved(_) => None,
        }
    }
}

impl Cluster {
    /// Starts a download lease request for `key`. If a request for that key is already pending, no second request is
    /// started, and the response to the pending request applies to both.
    pub(super) fn request_lease(&mut self, key: Key, broken: Option<NodeId>, details: LeaseRequestDetails) {
        if self.lease_requests.contains_key(&key) {
            return;
        }
        self.recompute_zones_if_changed();
        if let Some(route) = self.route_without_lease(key, broken, details) {
            return self.out.push(Output::Routed { key, route });
        }
        let scope = self.initial_lease_scope();
        let alias = UrlLeaseState::Resolved(None);
        self.request_lease_in_scope(
            key,
            LeaseRequest { details, broken, scope, has_zone_lease: false, grant: None, alias },
        );
    }

    /// Returns the scope of the first lease that a download requests: this node's zone if the site has several zones,
    /// otherwise the whole site.
    pub(super) fn initial_lease_scope(&self) -> LeaseScope {
        if self.zones.view.has_multiple_zones() { LeaseScope::Zone } else { LeaseScope::Site }
    }

    /// Returns the nodes that can grant download leases for the whole site or for this node's zone, depending on
    /// `scope`.
    pub(super) fn lease_coordinators_in(&self, scope: LeaseScope) -> &[NodeId] {
        match scope {
            LeaseScope::Site => &self.coordinators,
            LeaseScope::Zone => &self.zones.view.coordinators,
        }
    }

    fn request_lease_in_scope(&mut self, key: Key, mut request: LeaseRequest) {
        let LeaseRequest { broken, scope, .. } = request;
        // A download by digest normally also requests the download lease for the file's URL, to find a node that
        // downloads the file without knowing its digest. Skip that after a source has failed, because the node that is
        // found may be the failed source.
        if let Some(alias) = request.details.alias
            && broken.is_none()
        {
            request.alias = self.request_url_lease(scope, key, alias);
        }
        self.lease_requests.insert(key, request);
        let holder = (!request.has_zone_lease).then(|| match broken {
            None => self.find_peer_with_object(scope, self.own, key),
            Some(broken) => self.find_replacement_source(key, broken),
        });
        self.update_leases_in_scope(scope, |leases, context, out| {
            leases.request_lease(context, key, broken, holder.flatten(), out)
        });
    }

    fn request_url_lease(&mut self, scope: LeaseScope, key: Key, alias: Key) -> UrlLeaseState {
        match self.update_leases_in_scope(scope, |leases, context, _| leases.responsive_coordinator_for(context, alias))
        {
            Some(coordinator) if coordinator == self.own => {
                UrlLeaseState::Resolved(self.update_leases_in_scope(scope, |leases, context, _| {
                    leases.decide_url_lease_request(context.now, context.own, alias)
                }))
            }
            Some(coordinator) => {
                self.send(coordinator, Message::UrlLeaseRequest(scope, key, alias));
                UrlLeaseState::Pending {
                    coordinator,
                    until: self.now
                        + URL_LEASE_RESPONSE_TIMEOUT
                            .max(self.membership.response_timeouts().for_lease_from(coordinator)),
                }
            }
            None => UrlLeaseState::Resolved(None),
        }
    }

    pub(super) fn handle_lease_request(&mut self, scope: LeaseScope, from: NodeId, key: Key, broken: Option<NodeId>) {
        let holder = self.find_peer_with_object(scope, from, key);
        self.update_leases_in_scope(scope, |leases, context, out| {
            leases.handle_lease_request(context, from, key, broken, holder, out)
        });
    }

    pub(super) fn handle_url_lease_request(&mut self, scope: LeaseScope, from: NodeId, key: Key, alias: Key) {
        let downloader = self.update_leases_in_scope(scope, |leases, context, _| {
            leases.decide_url_lease_request(context.now, from, alias)
        });
        self.send(from, Message::UrlLeaseResponse(key, downloader));
    }

    pub(super) fn handle_url_lease_response(&mut self, from: NodeId, key: Key, downloader: Option<NodeId>) {
        let Some(request) = self.lease_requests.get_mut(&key) else { return };
        if matches!(request.alias, UrlLeaseState::Pending { coordinator, .. } if coordinator == from) {
            request.alias = UrlLeaseState::Resolved(downloader);
            self.proceed_if_lease_granted(key);
        }
    }

    /// Renews this node's download leases if a renewal is due, and handles the lease requests that have timed out.
    pub(super) fn run_lease_timers(&mut self) {
        self.update_leases_in_both_scopes(|leases, context, out| leases.run_due_timers(context, out));
        let overdue = self.lease_requests.iter().filter_map(|(key, request)| match request.alias {
            UrlLeaseState::Pending { coordinator, until } if until <= self.now => Some((coordinator, *key)),
            _ => None,
        });
        for (coordinator, key) in overdue.collect::<Vec<_>>() {
            self.handle_url_lease_response(coordinator, key, None);
        }
    }

    /// Gives up this node's permission to download `key` for its zone and for the whole site (its download leases), and
    /// cancels any pending request for such a lease.
    pub(super) fn release_download_leases(&mut self, key: Key, stored: bool) {
        self.lease_requests.remove(&key);
        self.update_leases_in_both_scopes(|leases, context, out| leases.release_lease(context, key, stored, out));
    }

    pub(super) fn update_leases_in_both_scopes(
        &mut self,
        action: impl Fn(&mut DownloadLeases, &LeaseContext<'_>, &mut Outbox),
    ) {
        self.update_leases_in_scope(LeaseScope::Zone, &action);
        self.update_leases_in_scope(LeaseScope::Site, &action);
    }

    /// Runs `action` on the download leases of the site or of this zone, depending on `scope`. If `action` produces the
    /// response to a pending lease request, that request moves on to its next stage.
    pub(super) fn update_leases_in_scope<T>(
        &mut self,
        scope: LeaseScope,
        action: impl FnOnce(&mut DownloadLeases, &LeaseContext<'_>, &mut Outbox) -> T,
    ) -> T {
        let (leases, coordinators) = match scope {
            LeaseScope::Site => (&mut self.site_leases, &self.coordinators),
            LeaseScope::Zone => (&mut self.zone_leases, &self.zones.view.coordinators),
        };
        let response_times = self.membership.response_timeouts();
        let mut outputs = Outbox::default();
        let result =
            action(leases, &LeaseContext { now: self.now, own: self.own, coordinators, response_times }, &mut outputs);
        while let Some(output) = outputs.pop() {
            match output {
                Output::Granted { key, shared } => {
                    self.lease_requests.entry(key).and_modify(|request| request.grant = Some(shared));
                    self.proceed_if_lease_granted(key);
                }
                Output::Follow { key, peer } => self.direct_download_to_peer(key, peer),
                other => self.out.push(other),
            }
        }
        result
    }

    fn direct_download_to_peer(&mut self, key: Key, peer: NodeId) {
        let Some(request) = self.lease_requests.remove(&key) else { return };
        if self.avoids_source(peer) {
            self.out.push(Output::Granted { key, shared: false });
        } else if request.has_zone_lease {
            let route =
                self.zones.upstream_route_if_faster(peer).unwrap_or(DownloadRoute::RunningDownload { peer, key });
            self.out.push(Output::Routed { key, route });
        } else {
            self.out.push(Output::Follow { key, peer });
        }
    }

    /// Acts on a granted download lease for `key`: tells the caller where to download from, or goes on from the zone's
    /// lease to request the site-wide lease. A download by digest also requests a lease for the file's URL, and nothing
    /// happens until that request has a response too.
    fn proceed_if_lease_granted(&mut self, key: Key) {
        let Some(&request) = self.lease_requests.get(&key) else { return };
        let (Some(shared), UrlLeaseState::Resolved(downloader)) = (request.grant, request.alias) else { return };
        self.lease_requests.remove(&key);
        let downloader = downloader.filter(|peer| !self.avoids_source(*peer));
        if let Some((peer, alias)) = downloader.zip(request.details.alias).filter(|(peer, _)| *peer != self.own) {
            let route = self
                .zones
                .upstream_route_if_faster(peer)
                .unwrap_or(DownloadRoute::RunningDownload { peer, key: alias });
            return self.out.push(Output::Routed { key, route });
        }
        if let Some(alias) = request.details.alias {
            self.update_leases_in_scope(request.scope, |leases, context, out| {
                leases.hold_url_lease(context, key, alias, out)
            });
        }
        if request.scope == LeaseScope::Zone {
            let keys = core::iter::once(key).chain(request.details.alias);
            let holders: Vec<(NodeId, Key)> = keys
                .flat_map(|key| {
                    self.plan_download_from_peers(key).far_sources.into_iter().map(move |it| (it.peer, key))
                })
                .collect();
            if let Some(route) =
                self.zones.choose_download_route(self.now, key, request.details, &holders, request.broken)
            {
                return self.out.push(Output::Routed { key, route });
            }
            if self.zones.view.needs_site_wide_download_lease() {
                return self.request_lease_in_scope(
                    key,
                    LeaseRequest { scope: LeaseScope::Site, has_zone_lease: true, grant: None, ..request },
                );
            }
        }
        self.out.push(Output::Granted { key, shared });
    }
}
