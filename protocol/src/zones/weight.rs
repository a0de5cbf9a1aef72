//! Estimates the rate at which a node can send to its clients. This rate is the node's weight: clients choose among the
//! nodes of a zone in proportion to it.

use core::time::Duration;

use super::rates::PeakTransferRate;
use crate::link::{ASSUMED_INTERFACE_MBITS, NetworkInterface};
use crate::time::Instant;

/// The node's link counts as saturated if unsent data is queued for at least this many clients at once. The bottleneck
/// is then more likely the node's link than the clients' links. A higher number would often not be reached: two clients
/// fill the link's queue, and later clients avoid the node because its round-trip time has grown.
const WAITING_CLIENTS_FOR_SATURATION_MIN: usize = 2;

/// How long a link counts as busy after clients have last filled it. That outlasts the rates which peers have measured.
const BUSY_LINK_TTL: Duration = Duration::from_secs(3);

/// The speed of this node's network interface, and the highest rates at which the node has sent data to clients.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServingRateEstimator {
    pub(crate) interface: NetworkInterface,
    pub(crate) has_disk_problem: bool,
    sent: PeakTransferRate,
    sent_while_saturated: PeakTransferRate,
    busy_until: Instant,
}

impl ServingRateEstimator {
    /// Records the rate at which the node sent to clients during the last interval, and the number of clients for which
    /// data was waiting on the network throughout that interval.
    pub(crate) fn record_client_traffic(&mut self, now: Instant, bytes_per_second: u64, waiting_clients: usize) {
        self.sent.record(now, bytes_per_second);
        if waiting_clients >= WAITING_CLIENTS_FOR_SATURATION_MIN {
            self.sent_while_saturated.record(now, bytes_per_second);
        }
        if waiting_clients > 0 && bytes_per_second / 125_000 >= u64::from(self.estimated_serving_mbits(now)).div_ceil(2)
        {
            self.busy_until = now + BUSY_LINK_TTL;
        }
    }

    /// Returns whether waiting clients have just taken at least half of the link, so that peers get less than usual.
    pub(crate) fn is_link_busy(&self, now: Instant) -> bool {
        now < self.busy_until
    }

    /// Returns the estimated rate at which this node can serve clients, in Mbit/s. The estimate is the interface speed.
    /// If the node's link has been saturated without ever reaching half of that speed, the estimate is the highest rate
    /// reached.
    pub(crate) fn estimated_serving_mbits(&self, now: Instant) -> u32 {
        let speed = self.interface.speed.unwrap_or(ASSUMED_INTERFACE_MBITS);
        let reached = self.sent_while_saturated.get(now).and(self.sent.get(now));
        let reached = reached.and_then(|rate| u32::try_from(rate / 125_000).ok());
        reached.filter(|reached| *reached < speed / 2).unwrap_or(speed).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_busy_for_a_while_after_clients_have_filled_it() {
        let mut capacity = ServingRateEstimator::default();
        let now = Instant::default();
        capacity.record_client_traffic(now, 2_500_000, 1);
        assert!(!capacity.is_link_busy(now), "one slow client does not fill the link");
        capacity.record_client_traffic(now, 100_000_000, 1);
        assert!(capacity.is_link_busy(now) && !capacity.is_link_busy(now + BUSY_LINK_TTL));
    }

    #[test]
    fn weight_drops_only_after_saturation_and_recovers_with_a_faster_transfer() {
        let mut capacity = ServingRateEstimator::default();
        let now = Instant::default();
        let mut weight_after = |bytes_per_second, waiting_clients| {
            capacity.record_client_traffic(now, bytes_per_second, waiting_clients);
            capacity.estimated_serving_mbits(now)
        };
        assert_eq!(weight_after(2_500_000, 1), 1000, "one slow client says nothing about the node");
        assert_eq!(weight_after(2_400_000, 2), 20);
        assert_eq!(weight_after(25_000_000, 0), 200);
        assert_eq!(weight_after(117_000_000, 9), 1000);
    }
}
