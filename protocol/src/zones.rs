//! Divides the site into zones: groups of nodes with a fast network between them, such as the nodes of one building.
//!
//! Each node decides for itself which peers are in its own zone (near) and which are in other zones (far). Nodes need
//! not agree, because a disagreement costs only an additional copy of an object. Each node tells its peers the name of
//! its zone, so that the peers can group the far nodes by zone and keep one transfer rate for each zone.

use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;
use core::time::Duration;

use crate::identity::NodeId;
use crate::message::{LinkMeasurement, ZoneReport};
use crate::time::Instant;

mod probes;
mod rates;
mod route;
mod view;
mod weight;

pub use probes::{SPEED_TEST_BYTES, SPEED_TEST_TIMEOUT};
pub use route::{DownloadRoute, LeaseRequestDetails};

use probes::{LinkSpeedTests, Subnet};
use rates::{PeakTransferRate, RateMeter};
use view::{Zone, ZoneTopology, rounded_micros};
use weight::ServingRateEstimator;

/// A peer in another subnet is in another zone if its minimum round-trip time is at least this long.
const SAME_ZONE_ROUTED_RTT_MAX: Duration = Duration::from_millis(2);
/// A peer in this node's subnet is in another zone if its minimum round-trip time is at least this long. The check is
/// needed because a subnet can span buildings. The limit is high enough to keep wireless nodes in the same zone.
const SAME_ZONE_ON_LINK_RTT_MAX: Duration = Duration::from_millis(10);
/// A peer in this node's subnet counts as being in the same zone for at least this long after it connects. The first
/// round-trip times of a connection are too high, because they include the handshake's CPU time.
const ROUND_TRIP_SETTLING_TIME: Duration = Duration::from_secs(5);
/// A link to another zone counts as busy if its current round-trip time exceeds its minimum round-trip time by at least
/// this delay and by at least 25%.
const BUSY_LINK_QUEUE_DELAY_MIN: Duration = Duration::from_millis(3);
/// Clients choose among the nodes of a zone in proportion to each node's weight, which is the estimated rate at which
/// it can serve them. The highest weight in a zone is at most this many times the lowest, so that an underestimated
/// node still gets enough clients to correct its estimate.
const LOAD_BALANCING_WEIGHT_RATIO_MAX: u32 = 16;

/// What QUIC has measured about the network path to a peer, and whether the peer is in a local subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerPathStats {
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The minimum round-trip time on the current connection.
    pub least_round_trip: Duration,
    /// Whether the peer's address is in a subnet to which this node is directly connected.
    pub is_on_link: bool,
}

/// What this node knows about the zone of each peer, and about the transfer rates between zones and from upstream.
#[derive(Debug)]
pub(crate) struct Zones {
    own: NodeId,
    is_workstation: bool,
    /// The configured name of this node's zone.
    configured: Option<String>,
    peers: BTreeMap<NodeId, PeerZoneState>,
    probes: LinkSpeedTests,
    upstream: PeakTransferRate,
    upstream_meter: RateMeter,
    /// A meter for the download rate from each other zone, by the zone's name.
    link_meters: BTreeMap<String, RateMeter>,
    /// The earliest time at which this node may again download a file from upstream, although another zone has it, in
    /// order to measure the rate from upstream.
    measure_at: Instant,
    pub(crate) capacity: ServingRateEstimator,
    /// The peers grouped by zone, as of the last time that the grouping was recomputed.
    pub(crate) view: ZoneTopology,
}

#[derive(Clone, Debug, Default)]
struct PeerZoneState {
    connected_at: Instant,
    subnet: Option<Subnet>,
    path: Option<PeerPathStats>,
    path_measured_at: Instant,
    /// The zone name and transfer rates that the peer last reported, or `None` if the peer runs an imirror version
    /// without zones.
    report: Option<ZoneReport>,
    is_far: bool,
    is_workstation: bool,
    /// The highest recent transfer rate from this peer to this node's zone, which serves as the speed of the link
    /// between the two zones.
    rate: PeakTransferRate,
}

impl PeerZoneState {
    fn zone_name(&self, node: NodeId) -> Cow<'_, str> {
        match self.report.as_ref().filter(|report| !report.zone.is_empty()) {
            Some(report) => Cow::Borrowed(&report.zone),
            None => Cow::Owned(node.to_string()),
        }
    }

    fn configured_zone(&self) -> Option<&str> {
        self.report.as_ref().filter(|report| report.is_configured && !report.zone.is_empty()).map(|it| &*it.zone)
    }

    /// Returns the peer's subnet if a link speed test is needed to decide whether the peer is in the local zone. A test
    /// is needed if the peer is behind a router but has a short round-trip time, unless both nodes have a configured
    /// zone name.
    fn subnet_needing_speed_test(&self, own_zone: Option<&str>) -> Option<Subnet> {
        let is_decided_by_name = own_zone.is_some() && self.configured_zone().is_some();
        let is_close =
            self.path.is_some_and(|path| !path.is_on_link && path.least_round_trip < SAME_ZONE_ROUTED_RTT_MAX);
        if is_close && !is_decided_by_name { self.subnet } else { None }
    }

    /// Decides again whether the peer is in another zone (`is_far`), and returns whether the result has changed.
    fn update_zone_membership(&mut self, own_zone: Option<&str>, probes: &LinkSpeedTests) -> bool {
        let is_far = match (own_zone.zip(self.configured_zone()), self.path) {
            (Some((ours, theirs)), _) => ours != theirs,
            (None, None) => false,
            (None, Some(path)) if path.is_on_link => {
                path.least_round_trip >= SAME_ZONE_ON_LINK_RTT_MAX
                    && self.path_measured_at.since(self.connected_at) >= ROUND_TRIP_SETTLING_TIME
            }
            (None, Some(path)) if path.least_round_trip >= SAME_ZONE_ROUTED_RTT_MAX => true,
            // The peer is behind a router but has a short round-trip time, so a link speed test decides. Until there is
            // a test result, a peer that was in another zone stays there. The exception is a peer that runs an imirror
            // version without zones, because it cannot be tested.
            (None, Some(_)) => self
                .subnet
                .and_then(|subnet| probes.is_slow_link(subnet))
                .unwrap_or(self.is_far && self.report.is_some()),
        };
        core::mem::replace(&mut self.is_far, is_far) != is_far
    }
}

impl Zones {
    pub(crate) fn new(own: NodeId, configured: Option<String>, is_workstation: bool) -> Self {
        Self {
            own,
            is_workstation,
            configured,
            peers: BTreeMap::new(),
            probes: LinkSpeedTests::default(),
            upstream: PeakTransferRate::default(),
            upstream_meter: RateMeter::default(),
            link_meters: BTreeMap::new(),
            measure_at: Instant::default(),
            capacity: ServingRateEstimator::default(),
            view: ZoneTopology::default(),
        }
    }

    pub(crate) fn register_connected_peer(&mut self, now: Instant, node: NodeId, address: Option<IpAddr>) {
        let peer = self.peers.entry(node).or_default();
        peer.connected_at = now;
        peer.subnet = address.map(Subnet::from);
    }

    pub(crate) fn record_role(&mut self, node: NodeId, is_workstation: bool) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_workstation = is_workstation;
        }
    }

    /// Returns whether `node` is a workstation, or `None` if this node has not been connected to it recently.
    pub(crate) fn is_workstation(&self, node: NodeId) -> Option<bool> {
        self.peers.get(&node).map(|peer| peer.is_workstation)
    }

    /// Drops the zone name and rates that a disconnected peer has reported, because the peer may return with an imirror
    /// version without zones. The download rate that was measured from the peer is kept.
    pub(crate) fn drop_zone_report(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.report = None;
        }
    }

    pub(crate) fn remove_peer(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Records the round-trip times to a peer. Returns whether the peer has moved into or out of this node's zone, or
    /// the distance to the peer's zone may have changed.
    pub(crate) fn record_round_trips(&mut self, now: Instant, node: NodeId, path: PeerPathStats) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let distance = |path: PeerPathStats| rounded_micros(path.least_round_trip);
        let has_distance_changed = peer.path.replace(path).map(distance) != Some(distance(path));
        peer.path_measured_at = now;
        peer.update_zone_membership(self.configured.as_deref(), &self.probes) || (peer.is_far && has_distance_changed)
    }

    pub(crate) fn record_zone_report(&mut self, node: NodeId, report: ZoneReport) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.report = Some(report);
            peer.update_zone_membership(self.configured.as_deref(), &self.probes);
        }
    }

    /// Records a completed download from the peer `source`, or from upstream if `source` is `None`. Returns the
    /// measured rate from the peer's zone if it is clearly higher than the known rate, so that the caller can share it
    /// with the other nodes of this zone.
    pub(crate) fn record_download_rate(
        &mut self,
        now: Instant,
        source: Option<NodeId>,
        bytes: u64,
        took: Duration,
    ) -> Option<LinkMeasurement> {
        let Some(node) = source else {
            self.upstream.record(now, self.upstream_meter.record(now, bytes, took)?);
            return None;
        };
        let known = self.transfer_rate_from_zone_of(node).unwrap_or(0);
        let peer = self.peers.get_mut(&node).filter(|peer| peer.is_far)?;
        let rate = self.link_meters.entry(peer.zone_name(node).into_owned()).or_default().record(now, bytes, took)?;
        peer.rate.record(now, rate);
        (rate > known && rates::rates_differ_significantly(rate, known)).then_some(LinkMeasurement::Rate(rate))
    }

    /// Evaluates a link speed test to `node` whose transfer lasted `took`, and returns whether the link counts as fast.
    pub(crate) fn evaluate_speed_test(&self, node: NodeId, took: Duration) -> LinkMeasurement {
        let round_trip = self.path_stats(node).map_or(Duration::ZERO, |path| path.least_round_trip);
        LinkMeasurement::Probe { is_fast: probes::proves_fast_link(took, round_trip) }
    }

    /// Records a measurement of the link to `node`, made by this node or by another node of its zone. Returns the peers
    /// that have moved into or out of this node's zone as a result.
    pub(crate) fn record_link_measurement(
        &mut self,
        now: Instant,
        node: NodeId,
        measurement: LinkMeasurement,
    ) -> Vec<NodeId> {
        let Some(peer) = self.peers.get_mut(&node) else { return Vec::new() };
        match (measurement, peer.subnet) {
            (LinkMeasurement::Rate(rate), _) => peer.rate.record(now, rate),
            (LinkMeasurement::Probe { is_fast }, Some(subnet)) => self.probes.record(now, subnet, is_fast),
            (LinkMeasurement::Probe { .. }, None) => {}
        }
        let own_zone = self.configured.as_deref();
        let probes = &self.probes;
        self.peers
            .iter_mut()
            .filter_map(|(node, peer)| peer.update_zone_membership(own_zone, probes).then_some(*node))
            .collect()
    }

    /// Returns a peer whose link speed should be tested now, if any. `choose` picks one of the candidate peers.
    pub(crate) fn start_due_speed_test(
        &mut self,
        now: Instant,
        choose: impl FnOnce(&[NodeId]) -> Option<NodeId>,
    ) -> Option<NodeId> {
        let is_due = |peer: &PeerZoneState| {
            let subnet = peer.subnet_needing_speed_test(self.configured.as_deref());
            peer.report.is_some() && subnet.is_some_and(|subnet| self.probes.is_speed_test_due(now, subnet))
        };
        let candidates: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(id, _)| *id).collect();
        if candidates.is_empty() {
            return None;
        }
        self.probes.record_speed_test_started(now);
        choose(&candidates)
    }

    /// Returns the report that tells the peers this node's zone name, its download rate from upstream and the rate at
    /// which it can serve clients.
    pub(crate) fn own_zone_report(&self, now: Instant, version: &str) -> ZoneReport {
        ZoneReport {
            zone: self.view.name.as_str().into(),
            is_configured: self.configured.is_some(),
            has_parent: self.view.downloads_through_other_zone(),
            weight: if self.capacity.has_disk_problem { 0 } else { self.capacity.estimated_serving_mbits(now) },
            interface_speed: self.capacity.interface.speed,
            upstream_rate: self.upstream.get(now),
            version: version.into(),
            reach: self.view.own_reach(),
            supports_chains: true,
            is_wireless: self.capacity.interface.is_wireless,
            is_link_busy: self.capacity.is_link_busy(now),
        }
    }

    pub(crate) fn zone_report_of(&self, node: NodeId) -> Option<&ZoneReport> {
        self.peers.get(&node)?.report.as_ref()
    }

    pub(crate) fn path_stats(&self, node: NodeId) -> Option<PeerPathStats> {
        self.peers.get(&node)?.path
    }

    pub(crate) fn is_in_other_zone(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_far)
    }

    pub(crate) fn is_in_parent_zone(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node).filter(|peer| peer.is_far);
        peer.is_some_and(|peer| self.view.parent.as_deref() == Some(&*peer.zone_name(node)))
    }

    /// Returns the best measured transfer rate from the zone of `node` to this node's zone. Returns `None` if `node` is
    /// in this node's zone or no rate has been measured.
    pub(crate) fn transfer_rate_from_zone_of(&self, node: NodeId) -> Option<u64> {
        self.remote_zone_of(node)?.link_rate
    }

    /// Returns the highest recently measured download rate from upstream into the zone of `node`, in bytes per second.
    pub(crate) fn upstream_rate_in_zone_of(&self, node: NodeId) -> Option<u64> {
        self.zone_of(node)?.upstream_rate
    }

    /// Returns the weight (serving rate in Mbit/s) by which clients should choose `node`, given the weight that `node`
    /// has reported. A node that has reported no weight gets the highest weight in its zone. A node that cannot cache
    /// gets the lowest possible weight, so that it remains a last resort.
    pub(crate) fn load_balancing_weight(&self, node: NodeId, reported: Option<u32>) -> u32 {
        if reported == Some(0) {
            return 1;
        }
        let highest = self.zone_of(node).map_or(0, |zone| zone.weight_max);
        reported.unwrap_or(highest).max(highest / LOAD_BALANCING_WEIGHT_RATIO_MAX).max(1)
    }

    /// Returns whether this zone's downloads from upstream cross a busy link to another zone. Until this zone has
    /// measured its own rate from upstream, it does not know which link its downloads use. The result is then true if
    /// the link to any zone with its own measured uplink is busy.
    pub(crate) fn is_link_to_upstream_busy(&self) -> bool {
        let is_queued = |node: NodeId| {
            self.path_stats(node).is_some_and(|path| {
                path.round_trip.saturating_sub(path.least_round_trip)
                    >= BUSY_LINK_QUEUE_DELAY_MIN.max(path.least_round_trip / 4)
            })
        };
        let is_busy =
            |zone: &Zone| 2 * zone.members.iter().filter(|(node, _)| is_queued(*node)).count() >= zone.members.len();
        match self.view.own.upstream_rate {
            Some(_) => self.parent_zone().is_some_and(is_busy),
            None => self.view.far.values().filter(|zone| zone.upstream_rate.is_some() && !zone.has_parent).any(is_busy),
        }
    }

    fn parent_zone(&self) -> Option<&Zone> {
        self.view.far.get(self.view.parent.as_ref()?)
    }

    fn zone_of(&self, node: NodeId) -> Option<&Zone> {
        if self.is_in_other_zone(node) { self.remote_zone_of(node) } else { Some(&self.view.own) }
    }

    fn remote_zone_of(&self, node: NodeId) -> Option<&Zone> {
        self.view.far.get(&*self.peers.get(&node).filter(|peer| peer.is_far)?.zone_name(node))
    }
}

/// Returns whether this node's zone name or transfer rates (`current`) differ enough from those that it last reported
/// (`sent`) to be reported to the peers again.
pub(crate) fn has_zone_report_changed(sent: &ZoneReport, current: &ZoneReport) -> bool {
    let numbers = |report: &ZoneReport| [u64::from(report.weight), report.upstream_rate.unwrap_or(0)];
    let has_moved = numbers(sent)
        .into_iter()
        .zip(numbers(current))
        .any(|(before, now)| rates::rates_differ_significantly(before, now));
    has_moved || *sent != ZoneReport { weight: sent.weight, upstream_rate: sent.upstream_rate, ..current.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_of_the_handshake_never_moves_a_neighbour_to_another_zone() {
        let mut zones = Zones::new(NodeId([1; 16]), None, false);
        let peer = NodeId([2; 16]);
        let start = Instant::default();
        let round_trip = 5 * SAME_ZONE_ON_LINK_RTT_MAX;
        let path = PeerPathStats { round_trip, least_round_trip: round_trip, is_on_link: true };
        zones.register_connected_peer(start, peer, None);
        zones.record_round_trips(start, peer, path);
        zones.record_zone_report(peer, ZoneReport::default());
        assert!(!zones.peers[&peer].is_far);
        zones.record_round_trips(start + ROUND_TRIP_SETTLING_TIME, peer, path);
        assert!(zones.peers[&peer].is_far);
    }
}
