//! Summarises the peers by zone, and finds the parent zone, through which this node's zone downloads.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use super::route::UPSTREAM_RATE_TEST_INTERVAL;
use super::{PeerZoneState, Zones};
use crate::identity::NodeId;
use crate::message::ZoneReach;
use crate::time::Instant;

/// This node shares revalidation results with other zones only if their round-trip time is at most this long. Querying
/// a more distant zone would delay every metadata request.
const SHARED_REVALIDATION_RTT_MAX: Duration = Duration::from_millis(25);
/// A zone can be the site's hub only if its round-trip time is at most this long. A more distant zone is probably
/// behind a VPN, so this zone's internet traffic does not pass through it.
const HUB_RTT_MAX: Duration = Duration::from_millis(25);
/// Round-trip times between zones are compared in steps of this many microseconds. Smaller differences are noise.
const ROUND_TRIP_STEP_MICROS: u32 = 500;

/// Converts a round-trip time to microseconds, rounded down to a multiple of `ROUND_TRIP_STEP_MICROS`.
pub(super) fn rounded_micros(round_trip: Duration) -> u32 {
    u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX) / ROUND_TRIP_STEP_MICROS * ROUND_TRIP_STEP_MICROS
}

/// The site's zones as this node sees them. Only live, connected nodes that are not draining are included.
#[derive(Clone, Debug, Default)]
pub(crate) struct ZoneTopology {
    /// The name of this node's zone.
    pub(crate) name: String,
    pub(super) own: Zone,
    pub(super) far: BTreeMap<String, Zone>,
    /// The name of the zone that downloads from upstream on behalf of this zone, or `None` if this zone contacts
    /// upstream itself.
    pub(crate) parent: Option<String>,
    /// The nodes of this zone that can grant the zone's download leases. They have this node's role.
    pub(crate) coordinators: Vec<NodeId>,
    /// The nodes with which this node shares revalidation results: the nodes of this zone and of nearby zones.
    pub(crate) revalidation_coordinators: Vec<NodeId>,
}

/// The nodes of one zone (a group of nodes with a fast network between them) and the zone's measured transfer rates, in
/// bytes per second.
#[derive(Clone, Debug, Default)]
pub(super) struct Zone {
    /// Each node of the zone, and whether it has sent its zone report.
    pub(super) members: Vec<(NodeId, bool)>,
    /// The peers in the zone that can download on behalf of another zone: the servers that have sent their report.
    pub(super) delegates: Vec<NodeId>,
    /// The highest download rate from upstream that any node of the zone has measured.
    pub(super) upstream_rate: Option<u64>,
    /// The highest measured transfer rate from this zone to the zone of the local node.
    pub(super) link_rate: Option<u64>,
    pub(super) round_trip: Option<Duration>,
    /// How far this zone is from the other zones, according to its best-connected node.
    reach: Option<ZoneReach>,
    pub(super) has_parent: bool,
    pub(super) weight_max: u32,
}

impl Zone {
    fn add_member(&mut self, now: Instant, node: NodeId, peer: &PeerZoneState) {
        self.members.push((node, peer.report.is_some()));
        self.delegates.extend((peer.report.is_some() && !peer.is_workstation).then_some(node));
        self.link_rate = self.link_rate.max(peer.rate.get(now));
        self.round_trip = self.round_trip.into_iter().chain(peer.path.map(|path| path.least_round_trip)).min();
        if let Some(report) = &peer.report {
            self.upstream_rate = self.upstream_rate.max(report.upstream_rate);
            self.reach =
                self.reach.into_iter().chain(report.reach).min_by_key(|it| (Reverse(it.zones), it.farthest_micros));
            self.has_parent |= report.has_parent;
            self.weight_max = self.weight_max.max(report.weight);
        }
    }

    /// Returns whether another zone, whose own rate from upstream is `upstream_rate`, should read content from this
    /// zone instead of from upstream. Reading from this zone saves uplink traffic, so it is preferred even if it takes
    /// up to three times as long. A link with an unknown rate is also preferred, so that its rate gets measured.
    pub(super) fn is_preferable_to_upstream(&self, upstream_rate: Option<u64>) -> bool {
        upstream_rate.zip(self.link_rate).is_none_or(|(upstream, link)| upstream / 3 <= link)
    }

    /// Returns whether this zone is a hub for the local node, whose distance from the other zones is `own_reach`. A hub
    /// lies between the local node and a third zone, so its farthest zone is nearer than the local node's.
    fn is_hub_for(&self, own_reach: Option<ZoneReach>) -> bool {
        let Some((own, hub)) = own_reach.zip(self.reach) else { return false };
        // A zone that cannot reach all the other zones only appears to be near them.
        let has_common_third_zone = own.zones >= 2 && hub.zones >= own.zones;
        has_common_third_zone
            && self.round_trip.is_some_and(|round_trip| round_trip <= HUB_RTT_MAX)
            && own.farthest_micros.saturating_sub(hub.farthest_micros) >= 2 * ROUND_TRIP_STEP_MICROS
    }

    /// Returns whether the measured rates suggest that this zone's internet traffic runs through the local zone, whose
    /// rate from upstream is `own_rate`. That happens in a chain of buildings that has its uplink at one end.
    fn may_depend_on_local_uplink(&self, own_rate: Option<u64>) -> bool {
        match own_rate {
            Some(_) => is_clearly_faster(own_rate, self.upstream_rate) == Some(true),
            None => is_clearly_faster(self.upstream_rate, self.link_rate) == Some(false),
        }
    }
}

/// Returns whether `rate` is at least 1.5 times `other`, or `None` if either rate is unknown.
fn is_clearly_faster(rate: Option<u64>, other: Option<u64>) -> Option<bool> {
    rate.zip(other).map(|(rate, other)| rate / 3 >= other / 2 && rate > other)
}

impl ZoneTopology {
    pub(crate) fn has_multiple_zones(&self) -> bool {
        !self.far.is_empty()
    }

    /// Returns the peers in this node's zone that can download on behalf of a workstation.
    pub(crate) fn own_servers(&self) -> impl Iterator<Item = NodeId> {
        self.own.delegates.iter().copied()
    }

    pub(crate) fn zone_count(&self) -> usize {
        self.far.len() + 1
    }

    pub(crate) const fn downloads_through_other_zone(&self) -> bool {
        self.parent.is_some()
    }

    /// Returns how far this node is from the other zones, or `None` if there are none.
    pub(super) fn own_reach(&self) -> Option<ZoneReach> {
        let farthest = self.far.values().filter_map(|zone| zone.round_trip).max()?;
        let zones = u32::try_from(self.far.len()).unwrap_or(u32::MAX);
        Some(ZoneReach { zones, farthest_micros: rounded_micros(farthest) })
    }

    /// Returns the name of the zone through which this zone should download: the nearest zone that has a clearly faster
    /// uplink or is a hub.
    ///
    /// A hub needs no measured rate, because it would never measure one if only its annexes had clients. The annexes
    /// would then read from each other, and each file would cross an annex's link once inwards and once outwards.
    ///
    /// Parent zones cannot form a loop: a hub is chosen only if it has no parent, and any other parent has a higher
    /// rate than its child.
    /// A download therefore passes through at most one hub, and is not relayed along a chain of zones unless their
    /// uplinks are successively faster.
    fn choose_parent_zone(&self) -> Option<String> {
        let own_reach = self.own_reach();
        let own_rate = self.own.upstream_rate;
        let is_suitable = |zone: &Zone| {
            let is_hub = zone.is_hub_for(own_reach) && !zone.has_parent && !zone.may_depend_on_local_uplink(own_rate);
            let has_faster_uplink = is_clearly_faster(zone.upstream_rate, own_rate) == Some(true);
            // If the link is much slower than this zone's direct downloads, those downloads do not cross the link.
            let is_link_fast_enough = own_rate.zip(zone.link_rate).is_none_or(|(own, link)| own / 2 <= link);
            (is_hub || has_faster_uplink) && is_link_fast_enough && !zone.delegates.is_empty()
        };
        let rank = |zone: &Zone| (zone.round_trip.map(|time| time.as_millis()), Reverse(zone.upstream_rate));
        let suitable = self.far.iter().filter(|(_, zone)| is_suitable(zone));
        suitable.min_by_key(|(_, zone)| rank(zone)).map(|(name, _)| name.clone())
    }

    /// Returns whether a download from upstream needs the site-wide download lease in addition to this zone's lease.
    /// That is so if a node of another zone could share the download. Zones that download through a parent zone do not
    /// count, because they send their requests to that parent.
    pub(crate) fn needs_site_wide_download_lease(&self) -> bool {
        self.far.values().any(|zone| !zone.has_parent && zone.is_preferable_to_upstream(self.own.upstream_rate))
    }
}

impl Zones {
    /// Regroups the nodes by zone and chooses the parent zone. `working_nodes` lists the live, connected nodes that are
    /// not draining. `name_of` returns the display name of any node, including this one.
    pub(crate) fn rebuild_topology<'a>(
        &mut self,
        now: Instant,
        working_nodes: &[NodeId],
        name_of: impl Fn(NodeId) -> Option<&'a str>,
    ) {
        let own = Zone {
            upstream_rate: self.upstream.get(now),
            weight_max: self.capacity.estimated_serving_mbits(now),
            ..Zone::default()
        };
        let mut view = ZoneTopology { own, ..ZoneTopology::default() };
        for node in working_nodes.iter().copied() {
            match self.peers.get(&node) {
                Some(peer) if peer.is_far => {
                    view.far.entry(peer.zone_name(node).into_owned()).or_default().add_member(now, node, peer);
                }
                Some(peer) => view.own.add_member(now, node, peer),
                None => view.own.members.push((node, node == self.own)),
            }
        }
        view.name = self.choose_zone_name(&view.own, name_of);
        view.coordinators =
            view.own.members.iter().filter_map(|(node, has_reported)| has_reported.then_some(*node)).collect();
        view.coordinators.retain(|node| self.is_workstation(*node).is_none_or(|it| it == self.is_workstation));
        let upstream_rate = view.own.upstream_rate;
        view.parent = view.choose_parent_zone();
        if view.parent.is_some() && self.view.parent.is_none() {
            // A hub is usually the right parent, so do not repeat any of the first downloads only to check that.
            self.measure_at = now + UPSTREAM_RATE_TEST_INTERVAL;
        }
        let is_close = |zone: &&Zone| {
            zone.is_preferable_to_upstream(upstream_rate) && zone.round_trip <= Some(SHARED_REVALIDATION_RTT_MAX)
        };
        let close = view.far.values().filter(is_close).chain([&view.own]);
        view.revalidation_coordinators = close.flat_map(|zone| &zone.members).map(|(node, _)| *node).collect();
        self.link_meters.retain(|name, _| view.far.contains_key(name));
        self.probes.expire(now);
        self.view = view;
    }

    /// Returns the name of this node's zone: the name configured on this node, or else a name configured on another
    /// node of the zone, or else the alphabetically first node name in the zone. Servers do not count the
    /// workstations, so neither does a workstation whose zone has a server.
    fn choose_zone_name<'a>(&self, zone: &Zone, name_of: impl Fn(NodeId) -> Option<&'a str>) -> String {
        let counts = |node: &NodeId| !self.is_workstation || zone.delegates.is_empty() || zone.delegates.contains(node);
        let nodes = || zone.members.iter().map(|(node, _)| *node).chain([self.own]).filter(counts);
        let configured = || nodes().filter_map(|node| self.peers.get(&node)?.configured_zone()).min();
        match self.configured.as_deref().or_else(configured) {
            Some(name) => name.into(),
            None => match nodes().filter_map(name_of).min() {
                Some(name) => name.into(),
                None => nodes().min().unwrap_or(self.own).to_string(),
            },
        }
    }
}
