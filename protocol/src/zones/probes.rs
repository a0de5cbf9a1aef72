//! Decides when to probe another subnet, and whether the link to it is fast.
//!
//! A short round trip does not prove that a peer is in the same zone: a leased line across the street also has a short
//! round trip. The node therefore times a small transfer, called a probe. One result applies to the peer's whole
//! subnet, and nodes that use the same link share their results.

use alloc::collections::BTreeMap;
use core::net::IpAddr;
use core::time::Duration;

use crate::time::Instant;

/// The size of a probe, in bytes.
pub const PROBE_BYTES: usize = 256 * 1024;
/// The driver abandons a probe after this time, because the link is then certain to count as slow.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// The longest transfer time of a probe on a fast link, which corresponds to 140 Mbit/s. A link of 100 Mbit/s is thin,
/// that is, too slow for both ends to be in one zone.
const FAST_TRANSFER: Duration = Duration::from_millis(15);
/// The number of round trips that the request and the slow start add to the transfer time.
const STARTUP_ROUND_TRIPS: u32 = 3;
/// A link that was fast counts as thin after this many slow probes in a row, because other traffic can slow down a
/// single probe.
const FAILURES_MAX: u32 = 3;
const INTERVAL: Duration = Duration::from_secs(3600);
/// The minimum time between two probes of this node, and the first delay before a slow probe is repeated.
const PAUSE: Duration = Duration::from_secs(1);

/// An IPv4 /24 or IPv6 /64 network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subnet(bool, u64);

impl From<IpAddr> for Subnet {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self(false, u64::from(address.to_bits() >> 8)),
            IpAddr::V6(address) => Self(true, (address.to_bits() >> 64) as u64),
        }
    }
}

/// The probe results by subnet.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    subnets: BTreeMap<Subnet, ProbeHistory>,
    paused_until: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProbeHistory {
    was_ever_fast: bool,
    /// The number of slow probes since the last fast one.
    failures: u32,
    due_at: Instant,
}

/// Returns whether a probe that took `took` proves a fast link, given the minimum round-trip time on that link.
pub(super) fn is_fast(took: Duration, round_trip: Duration) -> bool {
    took <= FAST_TRANSFER + round_trip.saturating_mul(STARTUP_ROUND_TRIPS)
}

impl Probes {
    /// Returns whether the link to `subnet` is too slow for both ends to be in one zone, or `None` if the link has not
    /// been probed.
    pub(super) fn is_thin(&self, subnet: Subnet) -> Option<bool> {
        let tolerated = |history: &ProbeHistory| if history.was_ever_fast { FAILURES_MAX } else { 1 };
        self.subnets.get(&subnet).map(|history| history.failures >= tolerated(history))
    }

    pub(super) fn is_due(&self, now: Instant, subnet: Subnet) -> bool {
        now >= self.paused_until && self.subnets.get(&subnet).is_none_or(|history| now >= history.due_at)
    }

    pub(super) fn started(&mut self, now: Instant) {
        self.paused_until = now + PAUSE;
    }

    pub(super) fn record(&mut self, now: Instant, subnet: Subnet, is_fast: bool) {
        let history = self.subnets.entry(subnet).or_default();
        let delay = if is_fast { INTERVAL } else { PAUSE.saturating_mul(4u32.saturating_pow(history.failures)) };
        history.failures = if is_fast { 0 } else { history.failures.saturating_add(1) };
        history.was_ever_fast |= is_fast;
        history.due_at = now + delay.min(INTERVAL);
    }

    /// Drops the results that no probe has renewed, because their subnets have no peers any more.
    pub(super) fn expire(&mut self, now: Instant) {
        self.subnets.retain(|_, history| now.since(history.due_at) < INTERVAL);
    }
}
