//! Chooses the source for content that no node of this zone has. Only the node that holds the zone's download lease
//! makes this choice, so the content is transferred into the zone only once.

use core::time::Duration;

use super::Zones;
use super::rates::RATE_SAMPLE_BYTES_MIN;
use crate::identity::{Key, NodeId};
use crate::rendezvous::coordinator_for_key;
use crate::time::Instant;

/// The minimum time between two downloads that use upstream instead of another zone only in order to measure the rate
/// from upstream.
pub(super) const UPSTREAM_RATE_TEST_INTERVAL: Duration = Duration::from_secs(600);

/// What a node knows about the content for which it requests a download lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequestDetails {
    /// The key of the content's URL, if the download lease is requested for the key of the content's digest. A node
    /// that has not seen the repository's metadata does not know the digest, and requests the same content under the
    /// URL's key.
    pub alias: Option<Key>,
    /// The size in bytes, if it is known and the download will run at full speed.
    pub size: Option<u64>,
    /// Whether a node of another zone can download the content on this node's behalf.
    pub can_delegate: bool,
}

/// Where a node gets an object that it has been chosen to download for its zone: from a node of another zone, or from
/// upstream. Rates are in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownloadRoute {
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
    /// Ask the given node to download the content, and read the content from that node. The node is in the parent zone,
    /// through which this zone downloads, or is a server that downloads for this workstation.
    Parent(NodeId),
    /// Download from upstream although another zone has the content, because upstream is much faster.
    FasterUpstream {
        /// The measured download rate from upstream, in bytes per second.
        upstream_rate: u64,
        /// The measured download rate from the zone that has the content, in bytes per second.
        link_rate: u64,
    },
    /// Download from upstream although another zone has the content or could download it, in order to measure the still
    /// unknown rate from upstream.
    MeasureUpstream,
}

impl DownloadRoute {
    /// Returns the peer to read from and the key to request from that peer, or `None` if the source is upstream. `key`
    /// is the key for which the download lease was granted.
    pub const fn source_peer_and_key(self, key: Key) -> Option<(NodeId, Key)> {
        match self {
            Self::FarHolder { peer, key } | Self::RunningDownload { peer, key } => Some((peer, key)),
            Self::Parent(peer) => Some((peer, key)),
            Self::FasterUpstream { .. } | Self::MeasureUpstream => None,
        }
    }
}

impl Zones {
    /// Chooses where to get an object that this zone does not have. Returns `None` if no other zone can supply or
    /// download the object. `holders` lists the nodes of other zones that have the object, best first, each with the
    /// key under which it has the object. `broken` is the peer that has just failed as a source.
    pub(crate) fn choose_download_route(
        &mut self,
        now: Instant,
        key: Key,
        details: LeaseRequestDetails,
        holders: &[(NodeId, Key)],
        broken: Option<NodeId>,
    ) -> Option<DownloadRoute> {
        let has_parent_failed = broken
            .is_some_and(|broken| self.is_in_parent_zone(broken) && holders.iter().all(|(peer, _)| *peer != broken));
        let holder = holders.iter().copied().find(|(peer, _)| Some(*peer) != broken);
        let can_delegate = details.can_delegate && !has_parent_failed;
        let parent = if can_delegate { self.parent_zone() } else { None };
        let parent = parent.and_then(|zone| {
            coordinator_for_key(key, zone.delegates.iter().copied().filter(|peer| Some(*peer) != broken))
        });
        let source = parent.or(holder.map(|(peer, _)| peer));
        if source.is_some_and(|peer| self.try_start_upstream_rate_test(now, peer, details)) {
            return Some(DownloadRoute::MeasureUpstream);
        }
        match (holder, parent) {
            (Some((peer, key)), _) if self.is_in_parent_zone(peer) => Some(DownloadRoute::FarHolder { peer, key }),
            // Prefer the parent zone, through which this zone downloads, to a third zone that has the content. Reading
            // from the third zone would send the content over that zone's link a second time.
            (_, Some(parent)) => Some(DownloadRoute::Parent(parent)),
            (Some((peer, key)), None) => {
                Some(self.upstream_route_if_faster(peer).unwrap_or(DownloadRoute::FarHolder { peer, key }))
            }
            (None, None) => None,
        }
    }

    /// Returns the decision to download from upstream if upstream is much faster than the link to `peer`, and otherwise
    /// `None`.
    pub(crate) fn upstream_route_if_faster(&self, peer: NodeId) -> Option<DownloadRoute> {
        let zone =
            self.remote_zone_of(peer).filter(|zone| !zone.is_preferable_to_upstream(self.view.own.upstream_rate))?;
        Some(DownloadRoute::FasterUpstream { upstream_rate: self.view.own.upstream_rate?, link_rate: zone.link_rate? })
    }

    /// Returns a node of another zone that has its own internet access, and that may be able to download `key` while
    /// upstream is unreachable from this node.
    pub(crate) fn node_for_upstream_fallback(&self, key: Key) -> Option<NodeId> {
        // Skip zones that download through another zone (their parent), because they have no uplink of their own.
        let independent = self.view.far.values().filter(|zone| !zone.has_parent && !zone.delegates.is_empty());
        let best = independent.max_by_key(|zone| (zone.upstream_rate.is_some(), core::cmp::Reverse(zone.round_trip)));
        coordinator_for_key(key, self.parent_zone().or(best)?.delegates.iter().copied())
    }

    /// Returns whether this download should go to upstream in order to measure the rate from there. If another zone
    /// supplies each file, this zone would otherwise never find out that its own uplink is faster than the link to
    /// `source`.
    fn try_start_upstream_rate_test(&mut self, now: Instant, source: NodeId, details: LeaseRequestDetails) -> bool {
        let is_needed = self.view.own.upstream_rate.is_none() && self.transfer_rate_from_zone_of(source).is_some();
        let is_large = details.size.is_some_and(|size| size >= RATE_SAMPLE_BYTES_MIN + RATE_SAMPLE_BYTES_MIN / 4);
        let should_start = is_needed && is_large && now >= self.measure_at;
        if should_start {
            self.measure_at = now + UPSTREAM_RATE_TEST_INTERVAL;
        }
        should_start
    }
}
