//! Keeps the newest status summary of every node, which describes the node's load, free space and cache contents, and
//! spreads updates by gossip.
//!
//! An updated summary is forwarded for a few rounds, to a few members in each round. Nothing is sent while no summary
//! changes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::NodeId;
use crate::message::{Message, NODE_STATUSES_PER_DATAGRAM_MAX, NodeStatusSummary};
use crate::outbox::Outbox;
use crate::random::Random;
use crate::time::Instant;
use crate::wire::VecWithAppendedFields;

/// The interval at which a node forwards recent changes of the nodes' load and cache contents to a few random peers.
const GOSSIP_ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The number of members to which status summaries are sent in each gossip round.
const GOSSIP_FANOUT: usize = 3;

/// The minimum interval at which a node sends its summary directly to the peers that take no part in gossip.
pub(crate) const DIRECT_UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The newest status summary of each node, and the updated summaries that still have to be gossiped.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatusTable {
    newest: BTreeMap<NodeId, NodeStatusSummary>,
    /// For each node whose status summary has changed, the number of gossip rounds in which the summary will still be
    /// sent.
    gossip_rounds_left: BTreeMap<NodeId, u8>,
    next_round: Instant,
    /// Whether the peers that take no part in gossip lack this node's newest summary.
    is_direct_update_pending: bool,
    next_direct_update: Instant,
}

impl NodeStatusTable {
    /// Records a status summary, and returns whether it is newer than the last known summary of the same node.
    /// A newer summary is gossiped for a number of rounds that grows with the site's size, `member_count`.
    ///
    /// The first summary of a node is not gossiped, because the node sends it directly to every peer. When a whole site
    /// starts at once, gossiping first summaries would add one update for every pair of nodes.
    pub(crate) fn record_if_newer(&mut self, now: Instant, status: NodeStatusSummary, member_count: usize) -> bool {
        let known = self.newest.get(&status.node).map(|known| (known.epoch, known.beat));
        let is_newer = known.is_none_or(|known| (status.epoch, status.beat) > known);
        if is_newer {
            self.newest.insert(status.node, status);
        }
        if is_newer && known.is_some() {
            if self.gossip_rounds_left.is_empty() {
                self.next_round = self.next_round.max(now);
            }
            let rounds = (member_count + 1).ilog2() / 2 + 2;
            self.gossip_rounds_left.insert(status.node, rounds as u8);
        }
        is_newer
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&NodeStatusSummary> {
        self.newest.get(&node)
    }

    /// Drops the status summary of a node that has left the site. If the node returns, it sends a new summary.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.newest.remove(&node);
        self.gossip_rounds_left.remove(&node);
    }

    /// Keeps the newest summary of `node` from being gossiped.
    pub(crate) fn cancel_gossip(&mut self, node: NodeId) {
        self.gossip_rounds_left.remove(&node);
    }

    /// Records that this node's summary must be sent to the peers that take no part in gossip.
    pub(crate) const fn schedule_direct_update(&mut self) {
        self.is_direct_update_pending = true;
    }

    /// Returns whether the scheduled direct update is due. The caller must then send it.
    pub(crate) fn take_due_direct_update(&mut self, now: Instant) -> bool {
        let is_due = self.is_direct_update_pending && self.next_direct_update <= now;
        if is_due {
            self.is_direct_update_pending = false;
            self.next_direct_update = now + DIRECT_UPDATE_INTERVAL_MIN;
        }
        is_due
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let round = (!self.gossip_rounds_left.is_empty()).then_some(self.next_round);
        round.into_iter().chain(self.is_direct_update_pending.then_some(self.next_direct_update)).min()
    }

    /// If a gossip round is due, sends the most recently updated status summaries to a few random peers.
    pub(crate) fn gossip_if_due(&mut self, now: Instant, connected: &[NodeId], random: &mut Random, out: &mut Outbox) {
        if self.gossip_rounds_left.is_empty() || now < self.next_round {
            return;
        }
        self.next_round = now + GOSSIP_ROUND_INTERVAL;
        let mut freshest: Vec<(u8, NodeId)> =
            self.gossip_rounds_left.iter().map(|(node, rounds)| (*rounds, *node)).collect();
        freshest.sort_unstable_by_key(|(rounds, node)| (core::cmp::Reverse(*rounds), *node));
        freshest.truncate(NODE_STATUSES_PER_DATAGRAM_MAX);
        let message = Message::StatusSummaries(VecWithAppendedFields::truncated(
            freshest.iter().filter_map(|(_, node)| self.newest.get(node).copied()),
        ));
        for peer in random.choose_distinct(connected, GOSSIP_FANOUT) {
            out.send(peer, message.clone());
        }
        for (rounds, node) in freshest {
            if rounds > 1 {
                self.gossip_rounds_left.insert(node, rounds - 1);
            } else {
                self.gossip_rounds_left.remove(&node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Incarnation;

    #[test]
    fn only_updates_after_the_first_status_summary_are_gossiped() {
        let mut table = NodeStatusTable::default();
        let mut out = Outbox::default();
        let mut random = Random::seeded(1);
        let now = Instant::from_micros(1_000_000);
        let node = NodeId([1; 16]);
        let status = NodeStatusSummary {
            node,
            epoch: Incarnation(1),
            beat: 1,
            sequence: 0,
            count: 0,
            load: 0,
            free_space: 0,
            draining: false,
            bytes: 0,
        };
        assert!(table.record_if_newer(now, status, 9));
        assert_eq!(table.deadline(), None, "the owner has already sent its head to all peers");
        assert!(!table.record_if_newer(now, status, 9));
        assert!(table.record_if_newer(now, NodeStatusSummary { beat: 2, ..status }, 9));
        let mut rounds = 0;
        while let Some(at) = table.deadline() {
            table.gossip_if_due(at, &[NodeId([2; 16])], &mut random, &mut out);
            rounds += 1;
        }
        assert_eq!((rounds, out.take_messages().len()), (3, 3));
    }
}
