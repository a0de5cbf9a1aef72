//! Chooses the source of each node in a chain. That is its predecessor, unless a *shared source* could serve the whole
//! crowd faster. A node reads only from a node before it or from one outside the chain, so no cycle can form.

use alloc::vec::Vec;

use super::{Chain, Member};
use crate::chains::Assignment;
use crate::chains::bypass::Bypass;
use crate::chains::relays::Relays;
use crate::download::timeouts;
use crate::identity::NodeId;
use crate::time::Instant;

/// After this many downloads in a row have ended without a byte, all nodes are told to lead. The file is probably
/// missing, and the last node would otherwise learn that only after each of the others had asked upstream in turn.
const EMPTY_DOWNLOADS_MAX: u8 = 2;

/// A source that can have several readers.
#[derive(Clone, Copy)]
struct SharedSource {
    /// `None` stands for the source outside the chain, which each reader finds as a leader does.
    node: Option<NodeId>,
    /// The bytes per second that the source can send to all readers together.
    rate: u64,
}

impl Chain {
    /// Gives each node its source, and returns the assignments that have changed. `crowd` is the number of nodes that
    /// are downloading any file. A lone node leads, so that it can read from several peers at once.
    pub(in crate::chains) fn assign(
        &mut self,
        now: Instant,
        crowd: u64,
        bypass: Bypass,
        relays: &Relays,
    ) -> Vec<(NodeId, Assignment)> {
        let mut changes = Vec::new();
        if now < self.settles_at {
            return changes;
        }
        // Among equal nodes, the last is the best shared source, because it relays to no other fast node.
        let better_of = |best: Option<SharedSource>, node: NodeId| {
            let rate = relays.get(node).expected_rate();
            best.filter(|best| best.rate > rate).or(Some(SharedSource { node: Some(node), rate }))
        };
        let outside = self.outside_source.map(|link| SharedSource { node: None, rate: link.send_rate });
        let mut shared = self.finished.iter().rev().copied().fold(outside, better_of);
        for index in 0..self.members.len() {
            let Member { node, assignment: before, .. } = self.members[index];
            let predecessor = self.predecessor_for(index, crowd > 1, relays);
            let change = shared.zip(predecessor).filter(|(shared, predecessor)| {
                bypass.is_allowed()
                    && self.is_better_than_predecessor(*shared, &self.members[index], *predecessor, crowd, relays)
            });
            // The rate is recorded only if relaying is expected to be slower than the shared source. A change to
            // relaying is then tried only if that source turns out to be much slower than its interface reports.
            self.members[index].bypassed_rate = change.and_then(|(shared, predecessor)| {
                Some(relays.get(predecessor).link.relay_rate_in_crowd(crowd))
                    .filter(|it| *it < shared.rate / crowd.max(1))
            });
            shared = better_of(shared, node);
            let assignment = match change.map_or(predecessor, |(shared, _)| shared.node) {
                Some(source) => Assignment::Follow(source),
                None if self.members[index].leads() => continue,
                None if index > 0 => Assignment::Lead { replaces: None },
                None => Assignment::Lead { replaces: self.last_leader.replace(node).filter(|former| *former != node) },
            };
            if before != Some(assignment) {
                self.members[index].assignment = Some(assignment);
                changes.push((node, assignment));
            }
        }
        changes
    }

    fn is_better_than_predecessor(
        &self,
        shared: SharedSource,
        member: &Member,
        predecessor: NodeId,
        crowd: u64,
        relays: &Relays,
    ) -> bool {
        let reader = relays.get(member.node);
        let link = relays.get(predecessor).link;
        let is_faster = if link.is_wireless {
            // The crowd would have to share the channel as well.
            shared.rate > link.send_rate
        } else {
            (shared.rate / crowd.max(1)).min(reader.link.receive_rate) > link.send_rate
        };
        is_faster
            && shared.node.is_none_or(|node| match self.index_of(node) {
                Some(index) => {
                    !self.members[index].has_failed_a_reader && member.can_follow(&self.members[index], relays)
                }
                None => member.accepts_source(node),
            })
    }

    fn predecessor_for(&self, index: usize, is_crowded: bool, relays: &Relays) -> Option<NodeId> {
        if self.empty_downloads >= EMPTY_DOWNLOADS_MAX {
            return None;
        }
        let member = &self.members[index];
        let predecessors = &self.members[..index];
        let reader = relays.get(member.node);
        let is_healthy = |node: NodeId| !relays.is_doubtful_source(node, member.node);
        // A source whose download has ended still sends the rest. If it cannot, its reader reports that. A
        // demoted reader moves on, because it would take bandwidth from the nodes that have overtaken it.
        if let Some(Assignment::Follow(source)) = member.assignment
            && (predecessors.last().is_some_and(|it| it.node == source)
                || self.index_of(source).is_none() && is_healthy(source) && (index == 0 || is_healthy(member.node)))
        {
            return Some(source);
        }
        let rate_of = |node: NodeId| relays.get(node).link.send_rate;
        let best_rate =
            self.finished.front().map(|node| rate_of(*node)).max(self.outside_source.map(|it| it.send_rate));
        let is_good =
            |node: NodeId| is_healthy(node) && rate_of(node) >= reader.link.send_rate.min(best_rate.unwrap_or(0));
        let finished = || {
            let usable = self.finished.iter().copied().filter(|node| member.accepts_source(*node) && is_good(*node));
            usable.min_by_key(|node| reader.place.distance_from(relays.get(*node).place))
        };
        let running = predecessors.iter().rfind(|source| member.can_follow(source, relays)).map(|source| source.node);
        running
            .filter(|source| is_good(*source))
            .or_else(|| if is_crowded && !member.leads() { finished() } else { None })
            .or(running)
    }
}

impl Member {
    fn can_follow(&self, source: &Self, relays: &Relays) -> bool {
        self.assignment == Some(Assignment::Follow(source.node))
            || self.accepts_source(source.node) && !self.is_ahead_by(timeouts::CHAIN_REPAIR, source, relays)
    }
}
