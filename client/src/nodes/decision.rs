//! Decides, from the responses so far, which node to use or what to wait for. This module does no I/O.
//!
//! 1. A node is usable if it has proved the site's key, and has sent a list of the site's nodes that includes itself.
//! 2. The nearest usable node determines the zone (group of nearby nodes). A near node in the client's subnet wins.
//! 3. The client orders that zone's nodes by their share of clients (weight), and takes the first usable, near node.

use std::net::SocketAddr;
use std::time::Duration;

use imirror_common::node_list::{ListedNode, NodeList};
use imirror_common::site_key::SiteKey;

use super::network::LocalNetwork;
use super::probes::{AddressProbe, AddressProbes};
use super::state::{DiscoveryState, NetworkSearchHistory};
use super::{NODE_SEARCH_TIMEOUT, order};

/// A node counts as near if its round-trip time is at most twice that of the nearest node, plus this margin.
const NEAR_NODE_ROUND_TRIP_MARGIN: Duration = Duration::from_millis(2);
/// How long the client waits for the TCP handshake of the node that it prefers, in addition to the expected round trip.
/// If a firewall drops the packets to that node, choosing another node is delayed by only this long.
const HANDSHAKE_GRACE_PERIOD: Duration = Duration::from_millis(20);
/// How long the client waits for the HTTP response of a node that has accepted the TCP connection. Such a node is
/// probably up, but busy.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// The maximum number of zones (groups of nodes near each other) whose round-trip time the client measures while it
/// chooses a node.
const MEASURED_ZONES_MAX: usize = 16;
/// Each node responds with a list of the site's nodes. If no responding node can be used, the client contacts at
/// most this many nodes from each list.
const NODES_PROBED_PER_LIST_MAX: usize = 16;

/// The next step of the search for a node.
pub(super) enum NodeSearchStep<'a> {
    Probe(Vec<SocketAddr>),
    /// Wait for more responses, at most until this time after the start of the search.
    Wait(Duration),
    Use(UsableNode<'a>),
    /// No node is usable, and every address in the node lists has been tried.
    NoUsableNode,
}

/// A node that belongs to the site and has responded, so the client can choose it.
#[derive(Clone, Copy)]
pub(super) struct UsableNode<'a> {
    /// The address at which the node has responded.
    pub(super) address: SocketAddr,
    pub(super) node: &'a ListedNode,
    pub(super) distance: Duration,
    /// The list of the site's nodes that `node` has sent.
    pub(super) list: &'a NodeList,
}

/// Everything that is known at one moment of the search for a node, from which the next step is decided.
pub(super) struct NodeSearchSnapshot<'a> {
    pub(super) probes: &'a AddressProbes<NodeList>,
    pub(super) state: &'a DiscoveryState,
    pub(super) network: &'a LocalNetwork,
    pub(super) history: &'a NetworkSearchHistory,
    pub(super) except: &'a [String],
    /// Whether the search has timed out, so that no further request is sent or awaited.
    pub(super) has_timed_out: bool,
}

impl<'a> NodeSearchSnapshot<'a> {
    /// Returns the public key that the nodes of this machine's site (cluster) now have, or `None` if none of them
    /// has responded. A node can announce a change of key, but the client accepts the new key only if no responding
    /// node still uses the old key. Otherwise a node that moves to another site would take the clients with it.
    pub(super) fn current_site_key(&self) -> Option<SiteKey> {
        self.probes.all.iter().filter_map(|probe| Some(probe.response()?.key)).min_by_key(|key| *key != self.state.key)
    }

    /// Returns the node lists received in this search that name the current key of this machine's site, each
    /// with the request that returned it.
    pub(super) fn node_lists_of_own_site(
        &self,
    ) -> impl Iterator<Item = (&'a AddressProbe<NodeList>, &'a NodeList)> + use<'a> {
        let key = self.current_site_key();
        let lists = self.probes.all.iter().filter_map(|probe| Some((probe, probe.response()?)));
        lists.filter(move |(_, list)| Some(list.key) == key)
    }

    /// Returns the nodes that the client can choose: those that have responded, belong to this machine's site, and are
    /// not excluded by the caller.
    pub(super) fn usable_nodes(&self) -> Vec<UsableNode<'a>> {
        let lists = self.node_lists_of_own_site().filter(|(probe, _)| !self.is_node_excluded(probe.address));
        let usable = |(probe, list): (&AddressProbe<NodeList>, &'a NodeList)| {
            let distance = self.round_trip_to_probed_node(probe)?;
            Some(UsableNode { address: probe.address, node: list.signing_node()?, distance, list })
        };
        lists.filter_map(usable).collect()
    }

    pub(super) fn next_step(&self) -> NodeSearchStep<'a> {
        // If a node has presented a new site key, wait for all pending probes, because one of those nodes may still use
        // the known key.
        if self.current_site_key().is_some_and(|key| key != self.state.key)
            && self.probes.all.iter().any(|probe| probe.outcome.is_none())
            && let Some(wait) = self.wait_unless_deadline_passed(NODE_SEARCH_TIMEOUT)
        {
            return wait;
        }
        let candidates = self.usable_nodes();
        let Some(shortest_distance) = candidates.iter().map(|candidate| candidate.distance).min() else {
            return self.probe_listed_nodes();
        };
        let near_limit = 2 * shortest_distance + NEAR_NODE_ROUND_TRIP_MARGIN;
        let near_candidates = candidates.iter().filter(|candidate| candidate.distance <= near_limit);
        let Some(&nearest) =
            near_candidates.min_by_key(|it| (self.proximity_sort_key(it.address, it.distance), &it.node.id))
        else {
            return NodeSearchStep::NoUsableNode;
        };
        self.probe_nodes_in_other_zones(nearest, &candidates, near_limit)
            .unwrap_or_else(|| self.choose_node_in_zone(nearest, &candidates, near_limit))
    }

    fn probe_listed_nodes(&self) -> NodeSearchStep<'a> {
        let listed = self
            .node_lists_of_own_site()
            .flat_map(|(_, list)| self.addresses_in_probe_order(list).into_iter().take(NODES_PROBED_PER_LIST_MAX));
        self.probe_new_addresses(listed).unwrap_or(NodeSearchStep::NoUsableNode)
    }

    /// Looks for a node nearer than `nearest` by contacting one node in each other zone (group of nearby nodes).
    /// Returns the step that sends or awaits those requests, or `None` once no such node can turn out to be nearer.
    fn probe_nodes_in_other_zones(
        &self,
        nearest: UsableNode<'a>,
        candidates: &[UsableNode<'a>],
        near_limit: Duration,
    ) -> Option<NodeSearchStep<'a>> {
        let best_sort_key = self.proximity_sort_key(nearest.address, nearest.distance);
        if best_sort_key == (false, Duration::ZERO) {
            return None;
        }
        let is_unmeasured = |zone: &Vec<&ListedNode>| {
            zone.iter().all(|node| node.zone != nearest.node.zone && candidates.iter().all(|it| it.node.id != node.id))
        };
        let has_not_failed = |node: &&ListedNode| self.probes.get(node.address).is_none_or(|it| it.outcome.is_none());
        let zones =
            self.zones_by_likely_distance(nearest.list).into_iter().take(MEASURED_ZONES_MAX).filter(is_unmeasured);
        let addresses: Vec<SocketAddr> =
            zones.filter_map(|zone| zone.into_iter().find(has_not_failed)).map(|node| node.address).collect();
        self.probe_new_addresses(addresses.iter().copied()).or_else(|| {
            let can_be_nearer = |probe: &&AddressProbe<NodeList>| {
                self.round_trip_to_probed_node(probe)
                    .is_none_or(|it| self.proximity_sort_key(probe.address, it) < best_sort_key)
            };
            let probes = addresses.iter().filter_map(|address| self.probes.get(*address));
            probes
                .filter(can_be_nearer)
                .find_map(|probe| self.wait_if_probe_can_still_win(probe, near_limit, Duration::ZERO))
        })
    }

    fn choose_node_in_zone(
        &self,
        nearest: UsableNode<'a>,
        candidates: &[UsableNode<'a>],
        near_limit: Duration,
    ) -> NodeSearchStep<'a> {
        let in_zone = nearest.list.nodes.iter().filter(|node| node.zone == nearest.node.zone);
        let mut order = order::order_nodes_by_weight(in_zone.collect(), self.load_balancing_hash(nearest.list));
        order.sort_by_key(|node| !self.network.is_own_address(node.address.ip()));
        for (index, node) in order.iter().enumerate() {
            let responses = candidates.iter().filter(|candidate| candidate.node.id == node.id);
            let step = match responses
                .min_by_key(|candidate| self.proximity_sort_key(candidate.address, candidate.distance))
            {
                Some(candidate) => (candidate.distance <= near_limit).then_some(NodeSearchStep::Use(*candidate)),
                None => match self.probes.get(node.address) {
                    Some(probe) => self.wait_if_probe_can_still_win(probe, near_limit, HANDSHAKE_GRACE_PERIOD),
                    None if index == 0 => self.probe_new_addresses([node.address]),
                    // The preferred node has failed. Probe all remaining nodes of the zone at once, so that their
                    // timeouts do not add up.
                    None => self.probe_new_addresses(order[index..].iter().map(|node| node.address)),
                },
            };
            if let Some(step) = step {
                return step;
            }
        }
        NodeSearchStep::Use(nearest)
    }

    /// Returns the node addresses in `list` in the order in which the client contacts them: one node of each zone
    /// (group of nearby nodes), then a second node of each zone, and so on.
    pub(super) fn addresses_in_probe_order(&self, list: &NodeList) -> Vec<SocketAddr> {
        let zones = self.zones_by_likely_distance(list).into_iter();
        let mut nodes: Vec<_> = zones.flat_map(|zone| zone.into_iter().enumerate()).collect();
        nodes.sort_by_key(|(rank, _)| *rank);
        nodes.into_iter().map(|(_, node)| node.address).collect()
    }

    /// Groups the nodes in `list` by zone, starting with the zones that are most likely to be near. Zones whose
    /// round-trip time was never measured come first, so that a few searches measure all zones of even a large site.
    fn zones_by_likely_distance<'list>(&self, list: &'list NodeList) -> Vec<Vec<&'list ListedNode>> {
        let mut zones = order::group_nodes_by_zone(&list.nodes, self.load_balancing_hash(list));
        zones.sort_by_cached_key(|zone| {
            let round_trip = zone.iter().filter_map(|node| self.history.round_trip(node.address)).min();
            let address_distance = zone.iter().map(|node| order::ip_xor_distance(node.address.ip(), list.client)).min();
            (round_trip.unwrap_or_default(), address_distance)
        });
        zones
    }

    fn load_balancing_hash(&self, list: &NodeList) -> u64 {
        let mut probes = self.node_lists_of_own_site().filter(|(_, other)| other.client == list.client);
        let local = probes.find_map(|(probe, _)| probe.connected).map_or(list.client, |(_, it)| it.local);
        order::client_hash(local, list.client, self.network.boot_id)
    }

    fn round_trip_to_probed_node(&self, probe: &AddressProbe<NodeList>) -> Option<Duration> {
        probe.connected.map(|(_, connection)| self.history.smoothed_round_trip(probe.address, connection.round_trip))
    }

    /// Returns a sort key that puts nodes in this machine's subnet first, and then orders nodes by distance.
    fn proximity_sort_key(&self, address: SocketAddr, distance: Duration) -> (bool, Duration) {
        (!self.network.is_in_own_subnet(address.ip()), distance)
    }

    fn is_node_excluded(&self, address: SocketAddr) -> bool {
        self.except.iter().any(|node| node.parse() == Ok(address))
    }

    /// Returns the search step that contacts those `addresses` that this search has not contacted yet, or `None` if
    /// there are none.
    fn probe_new_addresses(&self, addresses: impl IntoIterator<Item = SocketAddr>) -> Option<NodeSearchStep<'a>> {
        let is_new = |address: &SocketAddr| self.probes.can_start_probe(*address) && !self.is_node_excluded(*address);
        let addresses: Vec<SocketAddr> = addresses.into_iter().filter(is_new).collect();
        (!addresses.is_empty() && !self.has_timed_out).then_some(NodeSearchStep::Probe(addresses))
    }

    /// Returns the search step that waits for the response to `probe`. Returns `None` if the request has ended or is
    /// overdue, or if the node is excluded or its round trip is longer than `near_limit`.
    fn wait_if_probe_can_still_win(
        &self,
        probe: &AddressProbe<NodeList>,
        near_limit: Duration,
        handshake_grace: Duration,
    ) -> Option<NodeSearchStep<'a>> {
        if probe.outcome.is_some()
            || self.is_node_excluded(probe.address)
            || self.round_trip_to_probed_node(probe) > Some(near_limit)
        {
            return None;
        }
        self.wait_unless_deadline_passed(match probe.connected {
            Some((since, _)) => since + near_limit + RESPONSE_GRACE_PERIOD,
            None => probe.started + near_limit + handshake_grace,
        })
    }

    fn wait_unless_deadline_passed(&self, time: Duration) -> Option<NodeSearchStep<'a>> {
        (self.probes.now < time && !self.has_timed_out).then_some(NodeSearchStep::Wait(time))
    }
}
