//! Takes a lease request through its stages, until the driver knows where to read the content.
//!
//! In a site with one zone, the only stage is the site's lease. Otherwise a node first requests its zone's lease. Only
//! the holder of that lease then looks for the content in other zones, and finally requests the site's lease.
//!
//! A node that knows the content's digest also requests the lease for the content's URL (the alias), in parallel with
//! each lease request. This finds a node that is downloading the same file without knowing the digest. It also directs
//! later nodes that know only the URL to this download.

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

/// Timeout for the additional lease request for the content's URL. Without a response, the download goes ahead.
const ALIAS_TIMEOUT: Duration = Duration::from_millis(200);

/// A lease request that has no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseRequest {
    details: LeaseDetails,
    /// The source that has just failed.
    broken: Option<NodeId>,
    /// Whether the zone's lease or the site's lease is being requested.
    scope: Scope,
    /// Whether this node already holds the zone's lease.
    has_zone_lease: bool,
    /// `None` until the download lease is granted. Then whether a coordinator granted it, so that other nodes know of
    /// the download.
    grant: Option<bool>,
    alias: AliasState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AliasState {
    Pending {
        coordinator: NodeId,
        until: Instant,
    },
    /// The node that is downloading the URL, if any.
    Answered(Option<NodeId>),
}

impl LeaseRequest {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        match self.alias {
            AliasState::Pending { until, .. } => Some(until),
            AliasState::Answered(_) => None,
        }
    }
}

impl Cluster {
    /// Starts a lease request for `key`, unless a request for that key is pending. One response then serves both.
    pub(super) fn request_lease(&mut self, key: Key, broken: Option<NodeId>, details: LeaseDetails) {
        if self.lease_requests.contains_key(&key) {
            return;
        }
        self.refresh_zones();
        let (scope, alias) = (self.first_scope(), AliasState::Answered(None));
        self.request_in_scope(key, LeaseRequest { details, broken, scope, has_zone_lease: false, grant: None, alias });
    }

    /// Returns which lease a download requests first: the zone's in a site with several zones, otherwise the site's.
    pub(super) fn first_scope(&self) -> Scope {
        if self.zones.view.has_far_zones() { Scope::Zone } else { Scope::Site }
    }

    /// Returns the nodes that can grant leases in `scope`.
    pub(super) fn coordinators_in(&self, scope: Scope) -> &[NodeId] {
        match scope {
            Scope::Site => &self.coordinators,
            Scope::Zone => &self.zones.view.coordinators,
        }
    }

    fn request_in_scope(&mut self, key: Key, mut request: LeaseRequest) {
        let LeaseRequest { broken, scope, .. } = request;
        // After a failure, the node that has the URL's lease may be the failed source itself.
        if let Some(alias) = request.details.alias.filter(|_| broken.is_none()) {
            request.alias = self.request_alias(scope, key, alias);
        }
        self.lease_requests.insert(key, request);
        let holder = (broken.is_none() && !request.has_zone_lease).then(|| self.holder_for(scope, self.own, key));
        self.with_leases(scope, |leases, context, out| {
            leases.request_lease(context, key, broken, holder.flatten(), out)
        });
    }

    fn request_alias(&mut self, scope: Scope, key: Key, alias: Key) -> AliasState {
        match self.with_leases(scope, |leases, context, _| leases.coordinator_for(context, alias)) {
            Some(coordinator) if coordinator == self.own => AliasState::Answered(
                self.with_leases(scope, |leases, context, _| leases.decide_alias(context.now, context.own, alias)),
            ),
            Some(coordinator) if self.zones.report(coordinator).is_some() => {
                self.send(coordinator, Message::AliasRequest(scope, key, alias));
                AliasState::Pending {
                    coordinator,
                    until: self.now + ALIAS_TIMEOUT.max(self.response_time(coordinator)),
                }
            }
            // A coordinator that runs an earlier imirror version would not respond. It learns of the download from the
            // lease renewals.
            _ => AliasState::Answered(None),
        }
    }

    pub(super) fn handle_lease_request(&mut self, scope: Scope, from: NodeId, key: Key, broken: Option<NodeId>) {
        let holder = self.holder_for(scope, from, key);
        self.with_leases(scope, |leases, context, out| leases.handle_request(context, from, key, broken, holder, out));
    }

    pub(super) fn handle_alias_request(&mut self, scope: Scope, from: NodeId, key: Key, alias: Key) {
        let fetcher = self.with_leases(scope, |leases, context, _| leases.decide_alias(context.now, from, alias));
        self.send(from, Message::AliasVerdict(key, fetcher));
    }

    pub(super) fn handle_alias_verdict(&mut self, from: NodeId, key: Key, fetcher: Option<NodeId>) {
        let Some(request) = self.lease_requests.get_mut(&key) else { return };
        if matches!(request.alias, AliasState::Pending { coordinator, .. } if coordinator == from) {
            request.alias = AliasState::Answered(fetcher);
            self.continue_request(key);
        }
    }

    /// Runs the timers of the leases and of the lease requests.
    pub(super) fn advance_leases(&mut self) {
        self.with_all_leases(|leases, context, out| leases.advance(context, out));
        let overdue = self.lease_requests.iter().filter_map(|(key, request)| match request.alias {
            AliasState::Pending { coordinator, until } if until <= self.now => Some((coordinator, *key)),
            _ => None,
        });
        for (coordinator, key) in overdue.collect::<Vec<_>>() {
            self.handle_alias_verdict(coordinator, key, None);
        }
    }

    /// Releases this node's zone and site leases for `key`, and cancels any pending lease request for `key`.
    pub(super) fn release_leases(&mut self, key: Key, stored: bool) {
        self.lease_requests.remove(&key);
        self.with_all_leases(|leases, context, out| leases.end_download(context, key, stored, out));
    }

    pub(super) fn with_all_leases(&mut self, action: impl Fn(&mut Leases, &LeaseContext<'_>, &mut Outbox)) {
        self.with_leases(Scope::Zone, &action);
        self.with_leases(Scope::Site, &action);
    }

    /// Runs `action` on the leases of `scope`, and continues the lease requests for which `action` produced a response.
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
                    self.continue_request(key);
                }
                Output::Follow { key, peer } => self.follow(key, peer),
                other => self.out.push(other),
            }
        }
        result
    }

    fn follow(&mut self, key: Key, peer: NodeId) {
        let Some(request) = self.lease_requests.remove(&key) else { return };
        if request.has_zone_lease {
            let route = self.zones.upstream_instead_of(peer).unwrap_or(Route::RunningDownload { peer, key });
            self.out.push(Output::Routed { key, route });
        } else {
            self.out.push(Output::Follow { key, peer });
        }
    }

    /// Takes the lease request for `key` to its next stage, once the lease is granted and the additional lease request
    /// for the content's URL has a response.
    fn continue_request(&mut self, key: Key) {
        let Some(&request) = self.lease_requests.get(&key) else { return };
        let (Some(shared), AliasState::Answered(fetcher)) = (request.grant, request.alias) else { return };
        self.lease_requests.remove(&key);
        if let Some((peer, alias)) = fetcher.zip(request.details.alias).filter(|(peer, _)| *peer != self.own) {
            let route = self.zones.upstream_instead_of(peer).unwrap_or(Route::RunningDownload { peer, key: alias });
            return self.out.push(Output::Routed { key, route });
        }
        if let Some(alias) = request.details.alias {
            self.with_leases(request.scope, |leases, context, out| leases.lease_alias(context, key, alias, out));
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
                return self.request_in_scope(
                    key,
                    LeaseRequest { scope: Scope::Site, has_zone_lease: true, grant: None, ..request },
                );
            }
        }
        self.out.push(Output::Granted { key, shared });
    }
}
