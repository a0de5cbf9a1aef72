//! How long to wait for each peer. Every timeout that depends on a peer is at least that peer's response time, so a
//! long or congested link is not mistaken for a failure.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::identity::NodeId;

/// The time allowed for a peer's response, as a multiple of the round-trip time to that peer.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 4;
/// The minimum time allowed for a response from a peer in another zone. A minimum is needed because the queue of a slow
/// link can fill faster than the smoothed round-trip time rises.
const OTHER_ZONE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// A peer's response time is recorded only if it exceeds this value. No timeout is shorter than this, so a shorter
/// response time would have no effect.
const RECORDED_TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// The time to allow for a response from each peer that is slower to reach than a peer on a LAN.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponseTimeouts {
    slow_peers: BTreeMap<NodeId, Duration>,
    /// See [`crate::Cluster::set_lease_timeout_min`].
    pub(crate) lease_timeout_min: Duration,
}

impl ResponseTimeouts {
    /// Returns an empty table, which stands for a site in which every peer responds within the usual timeouts.
    #[cfg(test)]
    pub(crate) fn without_slow_peers() -> &'static Self {
        static NO_SLOW_PEERS: ResponseTimeouts =
            ResponseTimeouts { slow_peers: BTreeMap::new(), lease_timeout_min: Duration::ZERO };
        &NO_SLOW_PEERS
    }

    /// Records the smoothed round-trip time to `peer`.
    pub(crate) fn record_round_trip(&mut self, peer: NodeId, round_trip: Duration, is_in_other_zone: bool) {
        let minimum = if is_in_other_zone { OTHER_ZONE_TIMEOUT_MIN } else { Duration::ZERO };
        match round_trip.saturating_mul(ROUND_TRIPS_PER_TIMEOUT).clamp(minimum, RESPONSE_TIMEOUT_MAX) {
            time if time > RECORDED_TIMEOUT_MIN => self.slow_peers.insert(peer, time),
            _ => self.slow_peers.remove(&peer),
        };
    }

    pub(crate) fn remove_peer(&mut self, peer: NodeId) {
        self.slow_peers.remove(&peer);
    }

    /// Returns the time that a response from `peer` may take, or zero if the usual timeouts are sufficient.
    pub(crate) fn for_peer(&self, peer: NodeId) -> Duration {
        self.slow_peers.get(&peer).copied().unwrap_or_default()
    }

    /// Returns the time that `peer` may take to respond to a request for a download or revalidation lease.
    pub(crate) fn for_lease_from(&self, peer: NodeId) -> Duration {
        self.for_peer(peer).max(self.lease_timeout_min)
    }

    /// Returns the response time of the slowest peer.
    pub(crate) fn longest(&self) -> Duration {
        self.slow_peers.values().copied().max().unwrap_or_default()
    }
}
