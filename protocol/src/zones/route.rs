//! Chooses the source for content that no node of this zone has. Only the node with the zone's download lease makes
//! this choice, so the content enters the zone once.

use core::time::Duration;

use super::Zones;
use super::rates::SAMPLE_BYTES;
use crate::identity::{Key, NodeId};
use crate::rendezvous::coordinator;
use crate::time::Instant;

/// The minimum time between two downloads that go upstream only to measure the rate.
const MEASURING_INTERVAL: Duration = Duration::from_secs(600);

/// What the driver knows about the content for which it requests a download lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseDetails {
    /// The key of the URL, if the lease is for the key of a digest. A node that has not seen the repository's metadata
    /// requests the same content under this key.
    pub alias: Option<Key>,
    /// The size in bytes, if it is known and the download will run at full speed.
    pub size: Option<u64>,
    /// Whether a node of another zone can download the content on this node's behalf.
    pub can_delegate: bool,
}

/// The source that the holder of a download lease should use. Rates are in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Read from a node of another zone that has the content under `key`.
    FarHolder {
        /// The node to read from.
        peer: NodeId,
        /// The key to request.
        key: Key,
    },
    /// Read from a node that is downloading the content under `key`, or has just done so.
    RunningDownload {
        /// The node to read from.
        peer: NodeId,
        /// The key to request.
        key: Key,
    },
    /// Have this node of the parent zone download the content, and read it from there.
    Parent(NodeId),
    /// Download from upstream although another zone has the content, because upstream is much faster.
    FasterUpstream {
        /// The rate from upstream.
        upstream_rate: u64,
        /// The rate from the other zone.
        link_rate: u64,
    },
    /// Download from upstream although another zone has the content, because the rate from upstream is unknown.
    MeasureUpstream,
}

impl Route {
    /// Returns the peer to read from and the key to request there, or `None` if the source is upstream. `key` is the
    /// key of the lease.
    pub const fn peer(self, key: Key) -> Option<(NodeId, Key)> {
        match self {
            Self::FarHolder { peer, key } | Self::RunningDownload { peer, key } => Some((peer, key)),
            Self::Parent(peer) => Some((peer, key)),
            Self::FasterUpstream { .. } | Self::MeasureUpstream => None,
        }
    }
}

impl Zones {
    /// Returns the route for `key`, or `None` if no other zone helps. `holders` lists the nodes of other zones that
    /// have the content, best first, each with its key. `broken` is the source that has just failed.
    pub(crate) fn choose_route(
        &mut self,
        now: Instant,
        key: Key,
        details: LeaseDetails,
        holders: &[(NodeId, Key)],
        broken: Option<NodeId>,
    ) -> Option<Route> {
        let has_parent_failed = broken
            .is_some_and(|broken| self.is_in_parent_zone(broken) && holders.iter().all(|(peer, _)| *peer != broken));
        let holder = holders.iter().copied().find(|(peer, _)| Some(*peer) != broken);
        // A node of this zone that runs an earlier imirror version uses only the site's lease, which a delegation to
        // the parent zone would bypass.
        let can_delegate = details.can_delegate && !has_parent_failed && !self.view.has_legacy_neighbour;
        let parent = self.parent().filter(|_| can_delegate);
        let parent = parent.and_then(|zone| coordinator(key, zone.delegates().filter(|peer| Some(*peer) != broken)));
        match (holder, parent) {
            (Some((peer, key)), _) if self.is_in_parent_zone(peer) => Some(Route::FarHolder { peer, key }),
            // Reading from a sibling zone would send the content over that zone's link a second time.
            (_, Some(parent)) => Some(Route::Parent(parent)),
            (Some((peer, _)), None) if self.starts_measuring_upstream(now, peer, details) => {
                Some(Route::MeasureUpstream)
            }
            (Some((peer, key)), None) => Some(self.upstream_instead_of(peer).unwrap_or(Route::FarHolder { peer, key })),
            (None, None) => None,
        }
    }

    /// Returns the route to upstream if that is much faster than reading from `peer`.
    pub(crate) fn upstream_instead_of(&self, peer: NodeId) -> Option<Route> {
        let zone = self.far_zone(peer).filter(|zone| !zone.is_worth_reading(self.view.own.upstream_rate))?;
        Some(Route::FasterUpstream { upstream_rate: self.view.own.upstream_rate?, link_rate: zone.link_rate? })
    }

    /// Returns a node of another zone that may reach upstream while this node cannot.
    pub(crate) fn detour(&self, key: Key) -> Option<NodeId> {
        // A zone with a parent has no uplink of its own.
        let independent = self.view.far.values().filter(|zone| !zone.has_parent && zone.delegates().next().is_some());
        let best = independent.max_by_key(|zone| (zone.upstream_rate.is_some(), core::cmp::Reverse(zone.round_trip)));
        coordinator(key, self.parent().or(best)?.delegates())
    }

    /// Returns whether this download should go to upstream in order to measure the rate from there. If another zone
    /// always gets each file first, this zone would otherwise never find out that its own uplink is faster than the
    /// link to `holder`.
    fn starts_measuring_upstream(&mut self, now: Instant, holder: NodeId, details: LeaseDetails) -> bool {
        let is_needed = self.view.own.upstream_rate.is_none() && self.link_rate(holder).is_some();
        let is_large = details.size.is_some_and(|size| size >= SAMPLE_BYTES + SAMPLE_BYTES / 4);
        let starts = is_needed && is_large && now >= self.measure_at;
        if starts {
            self.measure_at = now + MEASURING_INTERVAL;
        }
        starts
    }
}
