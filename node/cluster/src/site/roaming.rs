//! Tells the cluster state machine when its peers may have changed, on a machine that sleeps or moves between networks.
//! A node that is silent while it is idle would not notice otherwise.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use imirror_base::os::clock::Clock;
use imirror_protocol::{Input, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Site;
use crate::discovery::describe_interface;
use crate::links::LinkByteCounts;

/// The interval of the periodic checks. It is long, so that the CPU of an idle machine sleeps.
const NETWORK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The machine has been suspended if the node's clock has advanced this much further than `Instant`.
const SUSPENSION_MIN: Duration = Duration::from_secs(2);

/// A download makes the node search for further peers by mDNS at most this often. Every peer responds to a search
/// with a multicast packet, which wakes all machines on the network.
const SEARCH_INTERVAL_WITH_PEERS: Duration = Duration::from_secs(3600);
const SEARCH_INTERVAL_WITHOUT_PEERS: Duration = Duration::from_secs(30);

impl Site {
    /// Returns a watch that changes when this machine has resumed from a suspension or has joined another network.
    pub fn watch_network_changes(&self) -> watch::Receiver<()> {
        self.0.network_changes.subscribe()
    }

    /// Searches for peers that the node may have missed, unless it has done so recently. Does not wait for them.
    pub(super) fn search_for_peers_if_due(&self) {
        let interval = if self.has_no_peers() { SEARCH_INTERVAL_WITHOUT_PEERS } else { SEARCH_INTERVAL_WITH_PEERS };
        if let Some(discovery) = self.0.lock_discovery().as_ref() {
            discovery.search_again_after(interval);
        }
    }

    /// Watches for suspensions, changes of `addresses` and dead connections, for as long as the node runs.
    pub(super) async fn watch_network(self, mut addresses: watch::Receiver<Vec<SocketAddr>>) {
        let clock = Clock::system();
        let mut traffic = BTreeMap::new();
        loop {
            self.0.feed_state_machine(Input::Interface(describe_interface(self.0.announcement.listen)));
            let clock_before = clock.now();
            let awake_since = Instant::now();
            let has_new_address = tokio::select! {
                () = tokio::time::sleep(NETWORK_CHECK_INTERVAL) => false,
                Ok(()) = addresses.changed() => true,
            };
            if has_new_address || clock.now().since(clock_before) >= awake_since.elapsed() + SUSPENSION_MIN {
                self.0.feed_state_machine(Input::NetworkChanged);
                if let Some(discovery) = self.0.lock_discovery().as_ref() {
                    discovery.search_again_after(Duration::ZERO);
                }
                self.0.network_changes.send_replace(());
            }
            traffic = self.report_unacknowledged_peers(&traffic);
        }
    }

    /// Reports the peers that have been sent packets but have sent none since the traffic was `before`. QUIC would
    /// otherwise keep retransmitting to them. Returns the current traffic.
    fn report_unacknowledged_peers(
        &self,
        before: &BTreeMap<NodeId, LinkByteCounts>,
    ) -> BTreeMap<NodeId, LinkByteCounts> {
        let current: BTreeMap<NodeId, LinkByteCounts> = (self.0.lock_state().links.iter())
            .filter_map(|(peer, links)| Some((*peer, links.last()?.byte_counts())))
            .collect();
        for (peer, now) in &current {
            if before.get(peer).is_some_and(|before| now.sent > before.sent && now.received == before.received) {
                self.0.feed_state_machine(Input::Unacknowledged(*peer));
            }
        }
        current
    }
}
