//! Decides when a node gives up on a peer that sends too slowly. Without this limit, a peer could hold up a
//! download indefinitely by sending a byte now and then.

use std::time::Duration;

/// The longest time that a peer can be waited for without sending anything.
pub(super) const WAIT_ALLOWANCE_MAX: Duration = Duration::from_secs(10);

/// The lowest acceptable rate of all transfers from peers together, in bytes per second. It is low, because an honest
/// peer can be relaying from a slow uplink.
const BYTES_PER_SECOND_MIN: u64 = 64 * 1024;

/// The remaining time that one transfer may spend waiting for its peer. Received bytes replenish the time.
#[derive(Debug)]
pub(super) struct WaitAllowance(Duration);

impl WaitAllowance {
    pub(super) const FULL: Self = Self(WAIT_ALLOWANCE_MAX);

    pub(super) fn remaining(&self) -> Duration {
        self.0
    }

    /// Records that `bytes` have arrived after a wait, while `transfers` transfers from peers were sharing the network.
    pub(super) fn record(&mut self, waited: Duration, bytes: usize, transfers: usize) {
        let earned = Duration::from_secs_f64(bytes as f64 * transfers.max(1) as f64 / BYTES_PER_SECOND_MIN as f64);
        self.0 = (self.0.saturating_sub(waited) + earned).min(WAIT_ALLOWANCE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowance_runs_out_only_if_all_transfers_together_are_too_slow() {
        let seconds_until_exhausted = |bytes_per_second, transfers| {
            let mut allowance = WaitAllowance::FULL;
            allowance.record(Duration::ZERO, 1 << 30, 1);
            (1..1000).find(|_| {
                allowance.record(Duration::from_secs(1), bytes_per_second, transfers);
                allowance.remaining() < Duration::from_secs(1)
            })
        };
        assert_eq!(seconds_until_exhausted(1, 1), Some(10), "a fast start earns no more time");
        assert_eq!(seconds_until_exhausted(32 * 1024, 1), Some(19));
        assert_eq!(seconds_until_exhausted(64 * 1024, 1), None);
        assert_eq!(seconds_until_exhausted(8 * 1024, 10), None);
    }
}
