//! Connects the state machine to [`crate::zones::Zones`], which groups the nodes that have a fast network between them
//! into zones. Passes link measurements on, exchanges zone names and transfer rates with the peers, and answers queries
//! about zones.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::peers::PeerConnections;
use super::{Cluster, PEER_SCAN_INTERVAL_MIN};
use crate::download::timeouts;
use crate::identity::{Key, NodeId};
use crate::link::{Link, NetworkInterface};
use crate::message::{LinkMeasurement, Message, ZoneReport};
use crate::output::Output;
use crate::time::Instant;
use crate::zones::{PeerPathStats, Zones, has_zone_report_changed};

/// The minimum interval between two messages in which this node tells all peers the name of its zone and the rate at
/// which it can serve clients.
const ZONE_REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval in seconds at which the zones are recomputed even if nothing has changed, because measured rates
/// expire.
const ZONE_RECOMPUTE_INTERVAL_SECONDS: u64 = 60;
/// No node can detect a peer's failure faster than this. If another node reports a peer as down although this node
/// received a message from that peer within this time, the report is verified before it is accepted.
const FAILURE_DETECTION_TIME_MIN: Duration = Duration::from_secs(1);

/// What the local node knows about one node's place in the network: its zone, its transfer rates and its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNetworkInfo {
    /// The node's ID.
    pub node: NodeId,
    /// The name of the node's zone: the configured name, or else the alphabetically first node name in that zone. It is
    /// never empty.
    pub zone: String,
    /// Whether the described node is in the same zone as the local node.
    pub is_near: bool,
    /// The rate at which the node can serve clients, in Mbit/s. It is at least 1.
    pub weight: u32,
    /// The speed of the node's network interface in Mbit/s, if the interface reports one.
    pub interface_speed: Option<u32>,
    /// The best measured rate from upstream into the node's zone, in bytes per second.
    pub upstream_rate: Option<u64>,
    /// The best measured rate from the described node's zone to the local zone, in bytes per second. `None` if the
    /// described node is in the local zone.
    pub link_rate: Option<u64>,
    /// Whether the local zone downloads through the described node's zone instead of directly from upstream.
    pub is_parent: bool,
    /// Whether the node is a workstation. See [`crate::Config::is_workstation`].
    pub is_workstation: bool,
    /// The node's imirror version, or `None` until the node has reported it.
    pub version: Option<String>,
    /// The addresses at which the node serves clients, best first.
    pub client_addresses: Vec<SocketAddr>,
}

impl Cluster {
    /// Returns the zone, transfer rates and client addresses of `node`, which can be this node or a peer.
    pub fn node_network_info(&self, node: NodeId) -> NodeNetworkInfo {
        let own = (node == self.own).then(|| self.own_zone_report());
        let report = own.as_ref().or_else(|| self.zones.zone_report_of(node));
        let is_near = !self.zones.is_in_other_zone(node);
        let zone = match report.filter(|report| !report.zone.is_empty()) {
            Some(report) if !is_near || report.is_configured => report.zone.to_string(),
            _ if is_near => self.zones.view.name.clone(),
            _ => self.name_of(node).map_or_else(|| node.to_string(), String::from),
        };
        let profile = if node == self.own { Some(self.own_profile()) } else { self.profiles.get(&node).cloned() };
        NodeNetworkInfo {
            node,
            zone,
            is_near,
            weight: self.zones.load_balancing_weight(node, report.map(|report| report.weight)),
            interface_speed: report.and_then(|report| report.interface_speed),
            upstream_rate: self.zones.upstream_rate_in_zone_of(node),
            link_rate: self.zones.transfer_rate_from_zone_of(node),
            is_parent: self.zones.is_in_parent_zone(node),
            is_workstation: self.is_workstation(node),
            version: report.map(|report| report.version.to_string()),
            client_addresses: profile.unwrap_or_default().addresses_for_clients(),
        }
    }

    /// Returns the zone, transfer rates and client addresses of each node to which new clients can be sent, ordered by
    /// ID. These are this node and its live, connected peers, except draining nodes.
    pub fn client_facing_node_infos(&self) -> Vec<NodeNetworkInfo> {
        self.nodes_accepting_clients().into_iter().map(|(_, node, _)| self.node_network_info(node)).collect()
    }

    /// Returns whether slow links divide the site's nodes into several groups (zones), or different zone names are
    /// configured.
    pub fn has_multiple_zones(&self) -> bool {
        self.zones.view.has_multiple_zones()
    }

    /// Returns whether `peer` is outside this node's zone, which is the group of nodes that have a fast network between
    /// them.
    pub fn is_in_other_zone(&self, peer: NodeId) -> bool {
        self.zones.is_in_other_zone(peer)
    }

    /// Returns how long to allow for a response from `peer`. No timeout for that peer should be shorter. The result is
    /// zero for a responsive peer on the same LAN, for which the normal timeouts are sufficient.
    pub fn response_timeout_for(&self, peer: NodeId) -> Duration {
        self.membership.response_timeouts().for_peer(peer)
    }

    /// Returns the shortest silence after which a transfer from `peer` may fail. It is zero for an idle peer on a
    /// wired LAN.
    pub fn transfer_timeout_for(&self, peer: NodeId) -> Duration {
        let may_be_congested =
            self.has_busy_link(peer) || self.link_of(peer).is_wireless || self.link_of(self.own).is_wireless;
        let for_congestion = if may_be_congested { timeouts::CONGESTED_PEER } else { Duration::ZERO };
        for_congestion.max(2 * self.response_timeout_for(peer))
    }

    pub(super) fn has_busy_link(&self, peer: NodeId) -> bool {
        self.zones.zone_report_of(peer).is_some_and(|report| report.is_link_busy)
    }

    /// Returns how long to allow for a response from the peer that is slowest to reach. See
    /// [`Self::response_timeout_for`].
    pub fn longest_response_timeout(&self) -> Duration {
        self.membership.response_timeouts().longest()
    }

    /// Allows every peer at least `timeout` to respond to a lease request. This is for tests with real processes, in
    /// which a busy machine would otherwise cause a second download.
    pub fn set_lease_timeout_min(&mut self, timeout: Duration) {
        self.membership.response_timeouts_mut().lease_timeout_min = timeout;
    }

    /// Returns a node of another zone that can download `key` if upstream is unreachable from this node.
    pub fn node_for_upstream_fallback(&self, key: Key) -> Option<NodeId> {
        self.zones.node_for_upstream_fallback(key)
    }

    /// Returns the servers through which this node can try to reach upstream, best first: `last_used`, then those of
    /// its own zone, then the others.
    pub fn detour_servers(&self, last_used: Option<NodeId>) -> Vec<NodeId> {
        let peers = self.peers.introduced_peers();
        let mut servers: Vec<_> = peers.filter(|node| self.takes_work(*node) && !self.is_workstation(*node)).collect();
        servers.sort_by_key(|node| (Some(*node) != last_used, self.is_in_other_zone(*node), self.load_of(*node)));
        servers
    }

    /// Returns whether downloads from upstream cross a busy link to another zone, in which case background downloads
    /// should wait.
    pub fn is_link_to_upstream_busy(&self) -> bool {
        self.zones.is_link_to_upstream_busy()
    }

    pub(super) fn record_round_trips(&mut self, peer: NodeId, path: PeerPathStats) {
        if self.zones.record_round_trips(self.now, peer, path) {
            self.schedule_zone_recomputation();
        }
        self.update_response_timeout(peer);
    }

    pub(super) fn handle_zone_report(&mut self, from: NodeId, report: ZoneReport) {
        self.zones.record_zone_report(from, report);
        self.update_response_timeout(from);
        self.schedule_zone_recomputation();
    }

    pub(super) fn record_download_rate(&mut self, source: Option<NodeId>, bytes: u64, took: Duration) {
        if source.is_some_and(|peer| !self.is_in_other_zone(peer)) {
            return;
        }
        if let (Some(measurement), Some(peer)) =
            (self.zones.record_download_rate(self.now, source, bytes, took), source)
        {
            self.share_link_measurement(peer, measurement);
        }
        self.schedule_zone_recomputation();
    }

    pub(super) fn record_link_speed_test(&mut self, peer: NodeId, took: Duration) {
        let measurement = self.zones.evaluate_speed_test(peer, took);
        self.record_link_measurement(peer, measurement);
        self.share_link_measurement(peer, measurement);
    }

    /// Records a measurement of the link to `peer`, made by this node or by another node of its zone.
    pub(super) fn record_link_measurement(&mut self, peer: NodeId, measurement: LinkMeasurement) {
        for moved in self.zones.record_link_measurement(self.now, peer, measurement) {
            self.update_response_timeout(moved);
        }
        self.schedule_zone_recomputation();
    }

    /// Sends a measurement of the link to `peer` to the other nodes that use the same link. A download rate goes to all
    /// nodes of this zone. The result of a link speed test (probe) goes only to the zone's nodes in this node's subnet.
    fn share_link_measurement(&mut self, peer: NodeId, measurement: LinkMeasurement) {
        let zones = &self.zones;
        let uses_link = |node: &NodeId| match measurement {
            LinkMeasurement::Rate(_) => true,
            LinkMeasurement::Probe { .. } => zones.path_stats(*node).is_some_and(|path| path.is_on_link),
        };
        for neighbour in zones.view.coordinators.iter().copied().filter(uses_link).filter(|node| *node != self.own) {
            self.out.send(neighbour, Message::Measured(peer, measurement));
        }
    }

    fn update_response_timeout(&mut self, peer: NodeId) {
        if let Some(path) = self.zones.path_stats(peer)
            && self.peers.is_connected(peer)
        {
            self.membership.response_timeouts_mut().record_round_trip(
                peer,
                path.round_trip,
                self.zones.is_in_other_zone(peer),
            );
        }
    }

    /// Schedules a recomputation of the zones. Changes are batched, because a recomputation visits all peers.
    pub(super) fn schedule_zone_recomputation(&mut self) {
        self.zones_due_at = self.zones_due_at.or(Some(self.now.max(self.zones_refreshed_at + PEER_SCAN_INTERVAL_MIN)));
    }

    /// Recomputes which peers share a zone and through which zone this node downloads, if a change has scheduled that.
    pub(super) fn recompute_zones_if_changed(&mut self) {
        if self.zones_due_at.take().is_none() {
            return;
        }
        self.zones_refreshed_at = self.now;
        let own = self.own;
        let own_name = self.own_profile().name;
        let profiles = &self.profiles;
        let name_of = |node| {
            let name = if node == own { Some(&own_name) } else { profiles.get(&node).map(|profile| &profile.name) };
            name.map(|name| &**name).filter(|name| !name.is_empty())
        };
        let coordinators_before = core::mem::take(&mut self.zones.view.coordinators);
        let before = (self.zones.view.zone_count(), self.zones.view.parent.clone());
        self.zones.rebuild_topology(self.now, &self.working_nodes, name_of);
        let zones = self.zones.view.zone_count();
        let parent = self.zones.view.parent.clone();
        if (zones, &parent) != (before.0, &before.1) {
            self.out.push(Output::ZonesChanged { zones, own: self.zones.view.name.clone(), parent });
        }
        if self.zones.view.coordinators != coordinators_before {
            self.zone_leases.schedule_immediate_renewal(self.now);
        }
        self.send_due_zone_messages();
    }

    /// Periodically regroups the peers into zones, and sends any zone report or link speed test that is due. Call this
    /// once per second.
    pub(super) fn run_zone_housekeeping(&mut self) {
        if self.ticks.is_multiple_of(ZONE_RECOMPUTE_INTERVAL_SECONDS) {
            self.schedule_zone_recomputation();
        }
        self.send_due_zone_messages();
    }

    fn send_due_zone_messages(&mut self) {
        let now = self.now;
        let report = self.own_zone_report();
        if now >= self.zone_report_at && has_zone_report_changed(&self.zone_report, &report) {
            self.zone_report = report;
            self.zone_report_at = now + ZONE_REPORT_INTERVAL_MIN;
            self.schedule_zone_recomputation();
            for peer in self.peers.handshaken_peers() {
                self.out.send(peer, Message::Zone(self.zone_report.clone()));
            }
        }
        let random = &mut self.random;
        if let Some(peer) =
            self.zones.start_due_speed_test(now, |candidates| random.choose_distinct(candidates, 1).pop())
        {
            self.out.push(Output::Probe(peer));
        }
    }

    /// Reports a changed interface at once, because an idle workstation runs no housekeeping.
    pub(super) fn record_interface(&mut self, interface: NetworkInterface) {
        if core::mem::replace(&mut self.zones.capacity.interface, interface) != interface {
            self.zone_report_at = self.now;
            self.send_due_zone_messages();
        }
    }

    pub(super) fn record_disk_problem(&mut self, has_problem: bool) {
        if core::mem::replace(&mut self.zones.capacity.has_disk_problem, has_problem) != has_problem {
            self.zone_report_at = self.now;
            self.send_due_zone_messages();
        }
    }

    /// Returns whether `node`, which can be this node or a peer, cannot cache new files.
    pub(super) fn has_disk_problem(&self, node: NodeId) -> bool {
        if node == self.own {
            return self.zones.capacity.has_disk_problem;
        }
        self.zones.zone_report_of(node).is_some_and(|report| report.weight == 0)
    }

    /// Returns what the network interface of `node` permits, which can be this node or a peer.
    pub(super) fn link_of(&self, node: NodeId) -> Link {
        let reported = |it: &ZoneReport| NetworkInterface { speed: it.interface_speed, is_wireless: it.is_wireless };
        let interface = if node == self.own {
            self.zones.capacity.interface
        } else {
            self.zones.zone_report_of(node).map(reported).unwrap_or_default()
        };
        Link::new(interface, self.is_workstation(node))
    }

    fn own_zone_report(&self) -> ZoneReport {
        self.zones.own_zone_report(self.now, &self.config.software_version)
    }
}

/// Returns whether the peer `reporter` can be trusted, without a check, when it reports that `node` is down. A check is
/// needed in particular if `reporter` is behind a congested or broken link, because it then loses contact with whole
/// zones that are healthy.
pub(super) fn is_failure_report_credible(
    peers: &PeerConnections,
    zones: &Zones,
    now: Instant,
    reporter: NodeId,
    node: NodeId,
) -> bool {
    if reporter == node {
        return true;
    }
    let Some(peer) = peers.get(node) else { return true };
    let zone =
        |node| if zones.is_in_other_zone(node) { zones.zone_report_of(node).map(|report| &report.zone) } else { None };
    let is_close = !zones.is_in_other_zone(reporter) || zone(reporter).is_some_and(|name| Some(name) == zone(node));
    is_close && now.since(peer.last_received_at) >= FAILURE_DETECTION_TIME_MIN
}
