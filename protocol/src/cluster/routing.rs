//! Takes a request for a download lease through its stages, until it is decided from which peer or upstream the node
//! reads the content.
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
use crate::leases::{LeaseContext, Leases};
use crate::message::{Message, Scope};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::time::Instant;
use crate::zones::{LeaseDetails, Route};

/// A node that requests a download lease by digest also requests a lease for the file's URL. This is the timeout for
/// that second request. Without a response, the download goes ahead.
const URL_LEASE_TIMEOUT: Duration = Duration::from_millis(200);

/// A request for a download lease that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseRequest {
    details: LeaseDetails,
    /// The peer from which this node has just failed to read the object, if any.
    broken: Option<NodeId>,
    /// Whether the download lease is being requested for this node's zone or for the whole site.
    scope: Scope,
    /// Whether this node already holds the download lease of its own zone.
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
    /// The lease request for the URL is finished. The value is the node that is already downloading the URL, if any.
    Answered(Option<NodeId>),
}

impl LeaseRequest {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.alias {
            UrlLeaseState::Pending { until, .. } => Some(until),
            UrlLeaseState::Answered(_) => None,
        }
    }
}

impl Cluster {
    /// Starts a download lease request for `key`. If a request for that key is already pending, no second request is
    /// started, and the response to the pending request applies to both.
    pub(super) fn request_lease(&mut self, key: Key, broken: Option<NodeId>, details: LeaseDetails) {
        if self.lease_requests.contains_key(&key) {
            return;
        }
        self.refresh_zones();
        let (scope, alias) = (self.first_lease_scope(), UrlLeaseState::Answered(None));
        self.request_lease_in_scope(
            key,
            LeaseRequest { details, broken, scope, has_zone_lease: false, grant: None, alias },
        );
    }

    /// Returns the scope of the first lease that a download requests: this node's zone if the site has several zones,
    /// otherwise the whole site.
    pub(super) fn first_lease_scope(&self) -> Scope {
        if self.zones.view.has_multiple_zones() { Scope::Zone } else { Scope::Site }
    }

    /// Returns the nodes that can grant download leases for the whole site or for this node's zone, depending on
    /// `scope`.
    pub(super) fn coordinators_in(&self, scope: Scope) -> &[NodeId] {
        match scope {
            Scope::Site => &self.coordinators,
            Scope::Zone => &self.zones.view.coordinators,
        }
    }

    fn request_lease_in_scope(&mut self, key: Key, mut request: LeaseRequest) {
        let LeaseRequest { broken, scope, .. } = request;
        // Do not request the additional lease for the file's URL after a source has failed, because the node that holds
        // the URL's lease may be that failed source.
        if let Some(alias) = request.details.alias.filter(|_| broken.is_none()) {
            request.alias = self.request_url_lease(scope, key, alias);
        }
        self.lease_requests.insert(key, request);
        let holder =
            (broken.is_none() && !request.has_zone_lease).then(|| self.find_peer_with_object(scope, self.own, key));
        self.with_leases(scope, |leases, context, out| {
            leases.request_lease(context, key, broken, holder.flatten(), out)
        });
    }

    fn request_url_lease(&mut self, scope: Scope, key: Key, alias: Key) -> UrlLeaseState {
        match self.with_leases(scope, |leases, context, _| leases.coordinator_for(context, alias)) {
            Some(coordinator) if coordinator == self.own => {
                UrlLeaseState::Answered(self.with_leases(scope, |leases, context, _| {
                    leases.decide_url_lease_request(context.now, context.own, alias)
                }))
            }
            Some(coordinator) if self.zones.zone_report_of(coordinator).is_some() => {
                self.send(coordinator, Message::AliasRequest(scope, key, alias));
                UrlLeaseState::Pending {
                    coordinator,
                    until: self.now + URL_LEASE_TIMEOUT.max(self.response_time(coordinator)),
                }
            }
            // Do not request the URL's lease from a coordinator that runs an earlier imirror version, because it would
            // not respond. That coordinator learns of the download when this node renews its leases.
            _ => UrlLeaseState::Answered(None),
        }
    }

    pub(super) fn handle_lease_request(&mut self, scope: Scope, from: NodeId, key: Key, broken: Option<NodeId>) {
        let holder = self.find_peer_with_object(scope, from, key);
        self.with_leases(scope, |leases, context, out| {
            leases.handle_lease_request(context, from, key, broken, holder, out)
        });
    }

    pub(super) fn handle_url_lease_request(&mut self, scope: Scope, from: NodeId, key: Key, alias: Key) {
        let fetcher =
            self.with_leases(scope, |leases, context, _| leases.decide_url_lease_request(context.now, from, alias));
        self.send(from, Message::AliasVerdict(key, fetcher));
    }

    pub(super) fn handle_url_lease_response(&mut self, from: NodeId, key: Key, fetcher: Option<NodeId>) {
        let Some(request) = self.lease_requests.get_mut(&key) else { return };
        if matches!(request.alias, UrlLeaseState::Pending { coordinator, .. } if coordinator == from) {
            request.alias = UrlLeaseState::Answered(fetcher);
            self.continue_lease_request(key);
        }
    }

    /// Renews this node's download leases if a renewal is due, and handles the lease requests that have timed out.
    pub(super) fn run_lease_timers(&mut self) {
        self.with_all_leases(|leases, context, out| leases.run_due_timers(context, out));
        let overdue = self.lease_requests.iter().filter_map(|(key, request)| match request.alias {
            UrlLeaseState::Pending { coordinator, until } if until <= self.now => Some((coordinator, *key)),
            _ => None,
        });
        for (coordinator, key) in overdue.collect::<Vec<_>>() {
            self.handle_url_lease_response(coordinator, key, None);
        }
    }

    /// Releases this node's zone and site leases for `key`, and cancels any pending lease request for `key`.
    pub(super) fn release_leases(&mut self, key: Key, stored: bool) {
        self.lease_requests.remove(&key);
        self.with_all_leases(|leases, context, out| leases.release_lease(context, key, stored, out));
    }

    pub(super) fn with_all_leases(&mut self, action: impl Fn(&mut Leases, &LeaseContext<'_>, &mut Outbox)) {
        self.with_leases(Scope::Zone, &action);
        self.with_leases(Scope::Site, &action);
    }

    /// Runs `action` on the download leases of the site or of this zone, depending on `scope`. If `action` produces the
    /// response to a pending lease request, that request moves on to its next stage.
    pub(super) fn with_leases<T>(
        &mut self,
        scope: Scope,
        action: impl FnOnce(&mut Leases, &LeaseContext<'_>, &mut Outbox) -> T,
    ) -> T {
        let (leases, coordinators) = match scope {
            Scope::Site => (&mut self.site_leases, &self.coordinators),
            Scope::Zone => (&mut self.zone_leases, &self.zones.view.coordinators),
        };
        let response_times = self.membership.response_times();
        let mut outputs = Outbox::default();
        let result =
            action(leases, &LeaseContext { now: self.now, own: self.own, coordinators, response_times }, &mut outputs);
        while let Some(output) = outputs.pop() {
            match output {
                Output::Granted { key, shared } => {
                    self.lease_requests.entry(key).and_modify(|request| request.grant = Some(shared));
                    self.continue_lease_request(key);
                }
                Output::Follow { key, peer } => self.resolve_lease_request_with_peer(key, peer),
                other => self.out.push(other),
            }
        }
        result
    }

    fn resolve_lease_request_with_peer(&mut self, key: Key, peer: NodeId) {
        let Some(request) = self.lease_requests.remove(&key) else { return };
        if request.has_zone_lease {
            let route = self.zones.upstream_route_if_faster(peer).unwrap_or(Route::RunningDownload { peer, key });
            self.out.push(Output::Routed { key, route });
        } else {
            self.out.push(Output::Follow { key, peer });
        }
    }

    /// Takes the download lease request for `key` to its next stage. Does nothing until the lease is granted and the
    /// additional lease request for the file's URL, if there is one, has a response.
    fn continue_lease_request(&mut self, key: Key) {
        let Some(&request) = self.lease_requests.get(&key) else { return };
        let (Some(shared), UrlLeaseState::Answered(fetcher)) = (request.grant, request.alias) else { return };
        self.lease_requests.remove(&key);
        if let Some((peer, alias)) = fetcher.zip(request.details.alias).filter(|(peer, _)| *peer != self.own) {
            let route =
                self.zones.upstream_route_if_faster(peer).unwrap_or(Route::RunningDownload { peer, key: alias });
            return self.out.push(Output::Routed { key, route });
        }
        if let Some(alias) = request.details.alias {
            self.with_leases(request.scope, |leases, context, out| leases.hold_url_lease(context, key, alias, out));
        }
        if request.scope == Scope::Zone {
            let keys = core::iter::once(key).chain(request.details.alias);
            let holders: Vec<(NodeId, Key)> = keys
                .flat_map(|key| self.plan_fetch(key).far_sources.into_iter().map(move |it| (it.peer, key)))
                .collect();
            if let Some(route) = self.zones.choose_route(self.now, key, request.details, &holders, request.broken) {
                return self.out.push(Output::Routed { key, route });
            }
            if self.zones.view.needs_site_lease() {
                return self.request_lease_in_scope(
                    key,
                    LeaseRequest { scope: Scope::Site, has_zone_lease: true, grant: None, ..request },
                );
            }
        }
        self.out.push(Output::Granted { key, shared });
    }
}
