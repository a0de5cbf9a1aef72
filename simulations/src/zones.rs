//! The links between zones. Every zone has one link to the main zone, which has the site's uplink.
//!
//! Downloads share the rate of each link that they cross. Control messages get the link's latency, queueing delay and
//! loss, but take none of its bandwidth.

use std::time::Duration;

use imirror_protocol::{Input, PeerPathStats, SPEED_TEST_BYTES, SPEED_TEST_TIMEOUT};

use crate::world::{MILLISECOND, Micros, SECOND, World};

/// The zone that has the site's uplink.
pub const MAIN_ZONE: usize = 0;

/// The link between a zone and the main zone.
#[derive(Clone, Copy, Debug)]
pub struct ZoneLink {
    /// The bandwidth in each direction, in bytes per second.
    pub rate: u64,
    /// The one-way latency.
    pub latency: Micros,
    /// The time that each packet waits in the link's queue.
    pub queue: Micros,
    /// The packet loss rate, in parts per million.
    pub loss: u32,
    /// The bandwidth of the zone's own uplink, if it has one. Otherwise the zone reaches upstream through the link.
    pub uplink: Option<u64>,
}

impl ZoneLink {
    /// A link of 16 Mbit/s with a round trip of 4 ms.
    pub const SLOW_LINK: Self = Self { rate: 2_000_000, latency: 2 * MILLISECOND, queue: 0, loss: 0, uplink: None };
    /// A VPN of 8 Mbit/s with a round trip of 30 ms, to a zone that has an uplink of 100 Mbit/s.
    pub const VPN: Self =
        Self { rate: 1_000_000, latency: 15 * MILLISECOND, uplink: Some(12_500_000), ..Self::SLOW_LINK };
}

/// A part of the network whose bandwidth downloads share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SharedLink {
    Uplink(usize),
    LinkInto(usize),
    LinkOutOf(usize),
}

impl World {
    /// Moves `nodes` into a new zone behind `link`, and returns the zone's number. Call this before the nodes start.
    pub fn add_zone(&mut self, link: ZoneLink, nodes: impl IntoIterator<Item = usize>) -> usize {
        let zone = self.zone_links.len() + 1;
        self.zone_links.insert(zone, link);
        nodes.into_iter().for_each(|node| self.nodes[node].zone = zone);
        zone
    }

    /// Sets the queueing delay and the loss of a zone's link. The nodes' estimates of the round-trip time are updated
    /// only by the next call of [`Self::report_round_trip_times`].
    pub fn congest_zone_link(&mut self, zone: usize, queue: Micros, loss: u32) {
        self.zone_links.entry(zone).and_modify(|link| (link.queue, link.loss) = (queue, loss));
    }

    /// Reports to every node its current round-trip times to all other nodes.
    pub fn report_round_trip_times(&mut self) {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].cluster.is_some()).collect();
        for node in &running {
            let paths =
                running.iter().map(|peer| (self.nodes[*peer].id, self.path_stats_between(*node, *peer))).collect();
            self.handle_input(*node, Input::Paths(paths));
        }
    }

    pub(crate) fn path_stats_between(&self, from: usize, to: usize) -> PeerPathStats {
        let min_latency: Micros =
            self.network.latency.0 + self.links_between(from, to).map(|link| link.latency).sum::<Micros>();
        PeerPathStats {
            round_trip: Duration::from_micros(2 * (self.network.latency.1 + self.inter_zone_delay(from, to))),
            least_round_trip: Duration::from_micros(2 * min_latency),
            is_on_link: self.nodes[from].zone == self.nodes[to].zone,
        }
    }

    /// Returns the one-way delay that the inter-zone links add to a packet between two nodes.
    pub(crate) fn inter_zone_delay(&self, from: usize, to: usize) -> Micros {
        self.links_between(from, to).map(|link| link.latency + link.queue).sum()
    }

    pub(crate) fn inter_zone_loss(&self, from: usize, to: usize) -> u32 {
        self.links_between(from, to).map(|link| link.loss).sum()
    }

    /// Simulates a test of the link speed between `node` and `peer`, and reports the duration of the test to `node`.
    pub(crate) fn simulate_speed_test(&mut self, node: usize, peer: usize) {
        let rate = self.links_between(node, peer).map(|link| link.rate).fold(self.network.link_rate, u64::min);
        let took = Duration::from_micros(SPEED_TEST_BYTES as u64 * SECOND / rate)
            + self.path_stats_between(node, peer).round_trip;
        self.handle_input(node, Input::Probed { peer: self.nodes[peer].id, took: took.min(SPEED_TEST_TIMEOUT) });
    }

    /// Returns the links with shared bandwidth that a download to `node` crosses. The download comes from the peer
    /// `source`, or from upstream if `source` is `None`.
    pub(crate) fn shared_links_crossed(&self, source: Option<usize>, node: usize) -> Vec<SharedLink> {
        let to = self.nodes[node].zone;
        let has_uplink = self.zone_links.get(&to).is_none_or(|link| link.uplink.is_some());
        let from = source.map_or(if has_uplink { to } else { MAIN_ZONE }, |source| self.nodes[source].zone);
        let uplink = source.is_none().then_some(SharedLink::Uplink(from));
        let out_of = (from != to && from != MAIN_ZONE).then_some(SharedLink::LinkOutOf(from));
        let into = (from != to && to != MAIN_ZONE).then_some(SharedLink::LinkInto(to));
        [uplink, out_of, into].into_iter().flatten().collect()
    }

    /// Returns the bandwidth of `bottleneck`, in bytes per second.
    pub(crate) fn bandwidth_of(&self, bottleneck: SharedLink) -> u64 {
        match bottleneck {
            SharedLink::Uplink(zone) => {
                self.zone_links.get(&zone).and_then(|link| link.uplink).unwrap_or(self.network.uplink)
            }
            SharedLink::LinkInto(zone) | SharedLink::LinkOutOf(zone) => self.zone_links[&zone].rate,
        }
    }

    fn links_between(&self, from: usize, to: usize) -> impl Iterator<Item = &ZoneLink> {
        let zones = [self.nodes[from].zone, self.nodes[to].zone];
        zones.into_iter().filter(move |_| zones[0] != zones[1]).filter_map(|zone| self.zone_links.get(&zone))
    }
}
