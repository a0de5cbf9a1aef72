//! Keeps the newest status summary (`Head`) of every node and spreads updates by gossip.
//!
//! An updated `Head` is forwarded for a few rounds, to a few members in each round. Nothing is sent while nothing
//! changes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::NodeId;
use crate::message::{HEADS_MAX, Head, Message};
use crate::outbox::Outbox;
use crate::random::Random;
use crate::time::Instant;
use crate::wire::ExtendedVec;

/// The interval between gossip rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// The number of members contacted in each round.
const FANOUT: usize = 3;

/// The newest `Head` of each node, and the updates that still have to be gossiped.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heads {
    newest: BTreeMap<NodeId, Head>,
    /// The number of gossip rounds left for each node's `Head`.
    rumours: BTreeMap<NodeId, u8>,
    next_round: Instant,
}

impl Heads {
    /// Records `head` and returns whether it is newer than the last known `Head` of the same node. An update is
    /// gossiped for a number of rounds that suits a site of `members` nodes.
    ///
    /// The first `Head` of a node is not gossiped. The node sends it directly to every peer, and at a cold start there
    /// would be one such update for every pair of nodes.
    pub(crate) fn record(&mut self, now: Instant, head: Head, members: usize) -> bool {
        let known = self.newest.get(&head.node).map(|known| (known.epoch, known.beat));
        let news = known.is_none_or(|known| (head.epoch, head.beat) > known);
        if news {
            self.newest.insert(head.node, head);
        }
        if news && known.is_some() {
            if self.rumours.is_empty() {
                self.next_round = self.next_round.max(now);
            }
            let rounds = (members + 1).ilog2() / 2 + 2;
            self.rumours.insert(head.node, rounds as u8);
        }
        news
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Head> {
        self.newest.get(&node)
    }

    /// Drops the `Head` of a node that is gone. If the node returns, it sends a new `Head`.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.newest.remove(&node);
        self.rumours.remove(&node);
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        (!self.rumours.is_empty()).then_some(self.next_round)
    }

    /// Runs a gossip round if one is due, preferring the most recent updates.
    pub(crate) fn gossip_round(&mut self, now: Instant, connected: &[NodeId], random: &mut Random, out: &mut Outbox) {
        if self.rumours.is_empty() || now < self.next_round {
            return;
        }
        self.next_round = now + ROUND_INTERVAL;
        let mut freshest: Vec<(u8, NodeId)> = self.rumours.iter().map(|(node, rounds)| (*rounds, *node)).collect();
        freshest.sort_unstable_by_key(|(rounds, node)| (core::cmp::Reverse(*rounds), *node));
        freshest.truncate(HEADS_MAX);
        let message = Message::Heads(ExtendedVec::truncated(
            freshest.iter().filter_map(|(_, node)| self.newest.get(node).copied()),
        ));
        for peer in random.pick(connected, FANOUT) {
            out.send(peer, message.clone());
        }
        for (rounds, node) in freshest {
            if rounds > 1 {
                self.rumours.insert(node, rounds - 1);
            } else {
                self.rumours.remove(&node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Incarnation;

    #[test]
    fn only_updates_after_the_first_head_are_gossiped() {
        let (mut heads, mut out, mut random) = (Heads::default(), Outbox::default(), Random::seeded(1));
        let now = Instant::from_micros(1_000_000);
        let node = NodeId([1; 16]);
        let head = Head {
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
        assert!(heads.record(now, head, 9));
        assert_eq!(heads.deadline(), None, "the owner has already sent its head to all peers");
        assert!(!heads.record(now, head, 9));
        assert!(heads.record(now, Head { beat: 2, ..head }, 9));
        let mut rounds = 0;
        while let Some(at) = heads.deadline() {
            heads.gossip_round(at, &[NodeId([2; 16])], &mut random, &mut out);
            rounds += 1;
        }
        assert_eq!((rounds, out.messages().len()), (3, 3));
    }
}
