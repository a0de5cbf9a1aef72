//! Decides when to test the speed of the link to another subnet, and whether that link is fast.
//!
//! A short round trip does not prove that a peer is in the same zone: a leased line across the street also has a short
//! round trip. The node therefore times a small transfer, called a probe. One result applies to the peer's whole
//! subnet, and nodes that use the same link share their results.

use alloc::collections::BTreeMap;
use core::net::IpAddr;
use core::time::Duration;

use crate::time::Instant;

/// The number of bytes that are transferred in a probe, which tests the speed of the link to a peer.
pub const SPEED_TEST_BYTES: usize = 256 * 1024;
/// A link speed test is abandoned after this time, because the link is then certain to count as slow.
pub const SPEED_TEST_TIMEOUT: Duration = Duration::from_millis(50);

/// A link counts as fast if a speed test transfers its data within this time, which corresponds to 140 Mbit/s. A link
/// of 100 Mbit/s is therefore too slow for both ends to be in one zone.
const FAST_LINK_TEST_DURATION_MAX: Duration = Duration::from_millis(15);
/// A link speed test may take this many round trips longer than its pure transfer time and still count as fast. The
/// extra time covers the request and QUIC's slow start.
const SPEED_TEST_STARTUP_ROUND_TRIPS: u32 = 3;
/// A link that was once fast counts as slow only after this many slow speed tests in a row, because other traffic can
/// slow down a single test.
const CONSECUTIVE_SLOW_TESTS_MAX: u32 = 3;
const SPEED_TEST_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The minimum time between two link speed tests by this node. It is also the initial delay before a test with a slow
/// result is repeated.
const SPEED_TEST_INTERVAL_MIN: Duration = Duration::from_secs(1);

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

/// The results of the link speed tests (probes) for each subnet.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkSpeedTests {
    subnets: BTreeMap<Subnet, SpeedTestHistory>,
    paused_until: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
struct SpeedTestHistory {
    was_ever_fast: bool,
    /// The number of link speed tests with a slow result since the last test with a fast result.
    failures: u32,
    due_at: Instant,
}

/// Returns whether a link speed test that lasted `took` proves that the link is fast, given the link's minimum
/// round-trip time.
pub(super) fn proves_fast_link(took: Duration, round_trip: Duration) -> bool {
    took <= FAST_LINK_TEST_DURATION_MAX + round_trip.saturating_mul(SPEED_TEST_STARTUP_ROUND_TRIPS)
}

impl LinkSpeedTests {
    /// Returns whether the link to `subnet` is too slow for both ends to be in one zone, or `None` if the link has not
    /// been probed.
    pub(super) fn is_slow_link(&self, subnet: Subnet) -> Option<bool> {
        let tolerated = |history: &SpeedTestHistory| if history.was_ever_fast { CONSECUTIVE_SLOW_TESTS_MAX } else { 1 };
        self.subnets.get(&subnet).map(|history| history.failures >= tolerated(history))
    }

    pub(super) fn is_speed_test_due(&self, now: Instant, subnet: Subnet) -> bool {
        now >= self.paused_until && self.subnets.get(&subnet).is_none_or(|history| now >= history.due_at)
    }

    pub(super) fn record_speed_test_started(&mut self, now: Instant) {
        self.paused_until = now + SPEED_TEST_INTERVAL_MIN;
    }

    pub(super) fn record(&mut self, now: Instant, subnet: Subnet, is_fast: bool) {
        let history = self.subnets.entry(subnet).or_default();
        let delay = if is_fast {
            SPEED_TEST_INTERVAL_MAX
        } else {
            SPEED_TEST_INTERVAL_MIN.saturating_mul(4u32.saturating_pow(history.failures))
        };
        history.failures = if is_fast { 0 } else { history.failures.saturating_add(1) };
        history.was_ever_fast |= is_fast;
        history.due_at = now + delay.min(SPEED_TEST_INTERVAL_MAX);
    }

    /// Drops the link speed results that are long overdue for a new test, which happens when a subnet no longer has any
    /// peers.
    pub(super) fn expire(&mut self, now: Instant) {
        self.subnets.retain(|_, history| now.since(history.due_at) < SPEED_TEST_INTERVAL_MAX);
    }
}
