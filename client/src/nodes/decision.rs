//! Decides, from the responses so far, which node to use or what to wait for. This module does no I/O.
//!
//! 1. A node is usable if it has signed a node list for this run, and the site confirms the node's address.
//! 2. The nearest usable node determines the zone. Among equally near nodes, one in the client's subnet wins.
//! 3. The nodes of that zone are ordered by weight, and the first one that is usable and near is chosen.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_common::node_list::{ListedNode, NodeList, VerifiedList};
use imirror_common::site_key::SiteKey;

use super::network::Network;
use super::order;
use super::probes::{Probe, Probes};
use super::state::{NetworkMemory, State};

/// A node is as near as the nearest one if its round trip is at most twice as long, plus this margin.
const NEAR_MARGIN: Duration = Duration::from_millis(2);
/// The extra wait for the preferred node's TCP handshake. A node behind a firewall delays the choice by only this long.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(20);
/// The wait for the response of a node that has accepted the connection, and so is probably only busy.
const RESPONSE_GRACE: Duration = Duration::from_millis(300);
/// The maximum number of zones whose distance is measured in one run.
const MAX_ZONES: usize = 16;
/// The number of listed nodes that are asked at once while no node is usable.
const MAX_LISTED_NODES_ASKED: usize = 16;

/// A valid response to the request for the node list.
pub(super) enum Reply {
    List(VerifiedList),
    /// The server does not know the request. It may be a node of an earlier version.
    NotFound,
}

/// The next step of the search.
pub(super) enum Step<'a> {
    Ask(Vec<SocketAddr>),
    /// Wait for more events, at most until this time.
    Wait(Duration),
    Use(Candidate<'a>),
    /// No node is usable, and every address in the node lists has been tried.
    Nothing,
}

/// A usable node.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    /// The address at which the node has responded.
    pub(super) address: SocketAddr,
    pub(super) node: &'a ListedNode,
    pub(super) distance: Duration,
    /// The node list that contains `node`. The node has signed this list itself, unless it cannot sign.
    pub(super) list: &'a NodeList,
}

/// Everything that the decision depends on.
pub(super) struct Situation<'a> {
    pub(super) probes: &'a Probes<Reply>,
    pub(super) state: &'a State,
    pub(super) network: &'a Network,
    pub(super) memory: &'a NetworkMemory,
    pub(super) except: &'a [String],
    /// Whether the search has timed out, so that no further request is sent or awaited.
    pub(super) is_final: bool,
}

impl<'a> Situation<'a> {
    /// Returns the site's current key, or `None` if no node of the site has responded. A new key is accepted only if no
    /// node still uses the known key, so that a node that moves to another site does not take clients with it.
    pub(super) fn current_key(&self) -> Option<SiteKey> {
        let trusted = self.verified_lists().filter(|(_, verified)| verified.is_trusted);
        trusted.map(|(_, verified)| verified.list.key).min_by_key(|key| *key != self.state.key)
    }

    fn verified_lists(&self) -> impl Iterator<Item = (&'a Probe<Reply>, &'a VerifiedList)> + use<'a> {
        self.probes.all.iter().filter_map(|probe| match probe.response()? {
            Reply::List(verified) => Some((probe, verified)),
            Reply::NotFound => None,
        })
    }

    /// Returns the node lists that nodes of the site have signed for this run.
    pub(super) fn site_lists(&self) -> impl Iterator<Item = (&'a Probe<Reply>, &'a NodeList)> + use<'a> {
        let key = self.current_key();
        let lists = self.verified_lists().map(|(probe, verified)| (probe, &verified.list));
        lists.filter(move |(_, list)| Some(list.key) == key)
    }

    /// Returns the usable nodes.
    pub(super) fn candidates(&self) -> Vec<Candidate<'a>> {
        let lists: Vec<_> = self.site_lists().collect();
        let entries = || lists.iter().flat_map(|&(_, list)| list.nodes.iter().map(move |node| (node, list)));
        // Anybody can relay a valid node list, so the node's address must be confirmed too. A node does not know that a
        // port is forwarded to it, so such an address is accepted if the administrator has configured it.
        let is_confirmed = |probe: &Probe<Reply>| {
            entries().any(|(node, _)| node.address == probe.address)
                || probe.names.iter().any(|name| !self.state.listed_seeds.contains(&name.to_string()))
        };
        let signers = lists.iter().filter(|(probe, _)| is_confirmed(probe));
        let signers = signers.filter_map(|&(probe, list)| Some((probe, (list.signer_entry()?, list))));
        let earlier_versions = self.probes.all.iter().filter(|probe| matches!(probe.response(), Some(Reply::NotFound)));
        let earlier_versions = earlier_versions.filter_map(|probe| {
            Some((probe, entries().find(|(node, _)| node.address == probe.address && !node.signs)?))
        });
        let candidate = |(probe, (node, list)): (&Probe<Reply>, _)| {
            Some(Candidate { address: probe.address, node, distance: self.distance(probe)?, list })
        };
        signers.chain(earlier_versions).filter_map(candidate).filter(|it| !self.is_excepted(it.address)).collect()
    }

    pub(super) fn next_step(&self) -> Step<'a> {
        if self.current_key().is_some_and(|key| key != self.state.key) {
            // Any address that has not responded yet could be a node with the known key.
            let pending = self.probes.all.iter().filter(|probe| probe.outcome.is_none());
            if let Some(wait) = pending.filter_map(|probe| self.wait_until(probe.started + RESPONSE_GRACE)).next() {
                return wait;
            }
        }
        let candidates = self.candidates();
        let Some(shortest) = candidates.iter().map(|candidate| candidate.distance).min() else {
            return self.ask_listed_nodes();
        };
        let near = 2 * shortest + NEAR_MARGIN;
        let near_candidates = candidates.iter().filter(|candidate| candidate.distance <= near);
        let Some(&nearest) = near_candidates.min_by_key(|it| (self.rank(it.address, it.distance), &it.node.id)) else {
            return Step::Nothing;
        };
        self.measure_other_zones(nearest, &candidates, near)
            .unwrap_or_else(|| self.choose_in_zone(nearest, &candidates, near))
    }

    fn ask_listed_nodes(&self) -> Step<'a> {
        let listed =
            self.site_lists().flat_map(|(_, list)| self.asking_order(list).into_iter().take(MAX_LISTED_NODES_ASKED));
        self.ask(listed).unwrap_or(Step::Nothing)
    }

    /// Asks one node of each other zone, and waits for the nodes that can still turn out to be nearer than `nearest`.
    fn measure_other_zones(
        &self,
        nearest: Candidate<'a>,
        candidates: &[Candidate<'a>],
        near: Duration,
    ) -> Option<Step<'a>> {
        let best = self.rank(nearest.address, nearest.distance);
        if best == (false, Duration::ZERO) {
            return None;
        }
        let is_unmeasured = |zone: &Vec<&ListedNode>| {
            zone.iter().all(|node| node.zone != nearest.node.zone && candidates.iter().all(|it| it.node.id != node.id))
        };
        let has_not_failed = |node: &&ListedNode| self.probes.get(node.address).is_none_or(|it| it.outcome.is_none());
        let zones = self.zones(nearest.list).into_iter().take(MAX_ZONES).filter(is_unmeasured);
        let addresses: Vec<SocketAddr> =
            zones.filter_map(|zone| zone.into_iter().find(has_not_failed)).map(|node| node.address).collect();
        self.ask(addresses.iter().copied()).or_else(|| {
            let can_be_nearer =
                |probe: &&Probe<Reply>| self.distance(probe).is_none_or(|it| self.rank(probe.address, it) < best);
            let probes = addresses.iter().filter_map(|address| self.probes.get(*address));
            probes.filter(can_be_nearer).find_map(|probe| self.wait_for(probe, near, Duration::ZERO))
        })
    }

    fn choose_in_zone(&self, nearest: Candidate<'a>, candidates: &[Candidate<'a>], near: Duration) -> Step<'a> {
        let in_zone = nearest.list.nodes.iter().filter(|node| node.zone == nearest.node.zone);
        let mut order = order::by_weight(in_zone.collect(), self.position(nearest.list));
        order.sort_by_key(|node| !self.network.is_own(node.address.ip()));
        for (index, node) in order.iter().enumerate() {
            let responses = candidates.iter().filter(|candidate| candidate.node.id == node.id);
            let step = match responses.min_by_key(|candidate| self.rank(candidate.address, candidate.distance)) {
                Some(candidate) => (candidate.distance <= near).then_some(Step::Use(*candidate)),
                None => match self.probes.get(node.address) {
                    Some(probe) => self.wait_for(probe, near, HANDSHAKE_GRACE),
                    None if index == 0 => self.ask([node.address]),
                    // The preferred node has failed. Ask all others at once, so that further waits do not add up.
                    None => self.ask(order[index..].iter().map(|node| node.address)),
                },
            };
            if let Some(step) = step {
                return step;
            }
        }
        Step::Use(nearest)
    }

    /// Returns the addresses in `list`: one of each zone, then another of each zone, and so on.
    pub(super) fn asking_order(&self, list: &NodeList) -> Vec<SocketAddr> {
        let zones = self.zones(list).into_iter();
        let mut nodes: Vec<_> = zones.flat_map(|zone| zone.into_iter().enumerate()).collect();
        nodes.sort_by_key(|(place, _)| *place);
        nodes.into_iter().map(|(_, node)| node.address).collect()
    }

    /// Returns the zones in `list`, starting with those that are most likely to be near. Zones that were never measured
    /// come first, so that a few runs cover a site of any size.
    fn zones<'list>(&self, list: &'list NodeList) -> Vec<Vec<&'list ListedNode>> {
        let mut zones = order::by_zone(&list.nodes, self.position(list));
        zones.sort_by_cached_key(|zone| {
            let round_trip = zone.iter().filter_map(|node| self.memory.round_trip(node.address)).min();
            let difference = zone.iter().map(|node| order::address_difference(node.address.ip(), list.client)).min();
            (round_trip.unwrap_or_default(), difference)
        });
        zones
    }

    fn position(&self, list: &NodeList) -> u64 {
        let mut probes = self.site_lists().filter(|(_, other)| other.client == list.client);
        let local = probes.find_map(|(probe, _)| probe.connected).map_or(list.client, |(_, it)| it.local);
        order::client_position(local, list.client, self.network.boot_id)
    }

    fn distance(&self, probe: &Probe<Reply>) -> Option<Duration> {
        probe.connected.map(|(_, connection)| self.memory.distance(probe.address, connection.round_trip))
    }

    /// Returns a sort key that puts nodes in this machine's subnet first, and then orders nodes by distance.
    fn rank(&self, address: SocketAddr, distance: Duration) -> (bool, Duration) {
        (!self.network.is_on_link(address.ip()), distance)
    }

    fn is_excepted(&self, address: SocketAddr) -> bool {
        self.except.iter().any(|node| node.parse() == Ok(address))
    }

    /// Returns the step that asks those of `addresses` that have not been asked, if there are any.
    fn ask(&self, addresses: impl IntoIterator<Item = SocketAddr>) -> Option<Step<'a>> {
        let is_new = |address: &SocketAddr| self.probes.can_start(*address) && !self.is_excepted(*address);
        let addresses: Vec<SocketAddr> = addresses.into_iter().filter(is_new).collect();
        (!addresses.is_empty() && !self.is_final).then_some(Step::Ask(addresses))
    }

    /// Returns the step that waits for `probe`, unless it has ended, is overdue, or is farther away than `near`.
    fn wait_for(&self, probe: &Probe<Reply>, near: Duration, handshake_grace: Duration) -> Option<Step<'a>> {
        if probe.outcome.is_some() || self.is_excepted(probe.address) || self.distance(probe) > Some(near) {
            return None;
        }
        self.wait_until(match probe.connected {
            Some((since, _)) => since + near + RESPONSE_GRACE,
            None => probe.started + near + handshake_grace,
        })
    }

    fn wait_until(&self, time: Duration) -> Option<Step<'a>> {
        (self.probes.now < time && !self.is_final).then_some(Step::Wait(time))
    }
}
