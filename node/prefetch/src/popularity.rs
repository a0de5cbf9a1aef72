//! Adds up how often the clients of all nodes have requested each package. Nodes gossip only their few most requested
//! names, so the prefetcher queries its peers for their complete lists.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_protocol::{COUNTER_UNITS_PER_REQUEST, NodeId};

use super::plan::RequestCounts;

/// How long the counts of a peer that no longer responds are still used. A node may be switched off at night or over a
/// weekend, and its clients still need their updates afterwards.
const PEER_COUNTS_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// Maximum number of package names that are kept from one peer's response.
pub(super) const NAMES_PER_NODE_MAX: usize = 8192;

/// One node's request counts by package name, in which [`COUNTER_UNITS_PER_REQUEST`] stands for one request.
pub(super) type NodeRequestCounts = Vec<(String, u32)>;

/// The request counts that each peer has last reported, with the time of the report.
#[derive(Default)]
pub(super) struct PeerRequestCounts(BTreeMap<NodeId, (Timestamp, NodeRequestCounts)>);

impl PeerRequestCounts {
    /// Returns whether the peer's counts were received less than `age` ago.
    pub(super) fn are_newer_than(&self, peer: NodeId, age: Duration, now: Timestamp) -> bool {
        self.0.get(&peer).is_some_and(|(received_at, _)| now.since(*received_at) < age)
    }

    /// Replaces the counts of the peers that have responded, and drops expired counts.
    pub(super) fn update(&mut self, responses: Vec<(NodeId, NodeRequestCounts)>, now: Timestamp) {
        self.0.retain(|_, (received_at, _)| now.since(*received_at) < PEER_COUNTS_TTL);
        for (peer, mut counts) in responses {
            counts.truncate(NAMES_PER_NODE_MAX);
            self.0.insert(peer, (now, counts));
        }
    }

    /// Returns the sum of this node's counts and those of its peers. `gossiped` has the site's counts according to
    /// gossip, which includes the nodes that have not responded to the query. Both sums can lack some nodes,
    /// so the higher one is used.
    pub(super) fn site_totals(
        &self,
        own: &NodeRequestCounts,
        gossiped: impl IntoIterator<Item = (String, f64)>,
    ) -> RequestCounts {
        let mut totals = RequestCounts::new();
        for (name, amount) in self.0.values().flat_map(|(_, counts)| counts).chain(own) {
            *totals.entry(name.clone()).or_default() += f64::from(*amount) / f64::from(COUNTER_UNITS_PER_REQUEST);
        }
        for (name, count) in gossiped {
            let total = totals.entry(name).or_default();
            *total = total.max(count);
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_all_nodes_are_added_until_a_silent_peer_expires() {
        let once = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), COUNTER_UNITS_PER_REQUEST)).collect();
        let day = |day: u64| Timestamp(day * 24 * 3600 * 1000);
        let first = NodeId(imirror_base::os::entropy::random_bytes());
        let second = NodeId(imirror_base::os::entropy::random_bytes());
        let totals = |peers: &PeerRequestCounts| {
            let gossiped = [("a".to_owned(), 2.0), ("old".to_owned(), 5.0)];
            peers.site_totals(&once(&["a"]), gossiped).into_values().collect::<Vec<_>>()
        };
        let mut peers = PeerRequestCounts::default();
        peers.update(vec![(first, once(&["a", "b"])), (second, once(&["a", "b"]))], day(1));
        peers.update(vec![(first, once(&["a", "b"]))], day(4));
        assert_eq!(totals(&peers), [3.0, 2.0, 5.0]);
        let is_recent = |peer| peers.are_newer_than(peer, Duration::from_secs(60), day(4));
        assert_eq!([first, second].map(is_recent), [true, false]);
        peers.update(Vec::new(), day(9));
        assert_eq!(totals(&peers), [2.0, 1.0, 5.0]);
    }
}
