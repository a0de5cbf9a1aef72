//! The tree along which nodes relay a download to each other.
//!
//! It is a chain in a small site and a narrow tree in a large one. No node sends the same bytes to more than two
//! others, so the link of the node that downloads from upstream does not become a bottleneck.

use alloc::collections::BTreeMap;

use crate::identity::NodeId;

/// The maximum number of nodes that read from one node.
pub(super) const FOLLOWERS_MAX: u8 = 2;
/// The maximum number of nodes between a reader and upstream. Each delays the first byte by a few milliseconds. With
/// two followers per node, this depth allows thousands of nodes.
const DEPTH_MAX: u8 = 12;
/// The maximum number of nodes in the tree. Further nodes are given a source but are not recorded.
const SEATS_MAX: usize = 1024;

/// The nodes that take part in one download.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    fetcher: NodeId,
    seats: BTreeMap<NodeId, Seat>,
}

#[derive(Clone, Copy, Debug)]
struct Seat {
    /// The node that this node reads from. The fetcher is its own source.
    source: NodeId,
    depth: u8,
    followers: u8,
}

impl Tree {
    pub(super) fn of(fetcher: NodeId) -> Self {
        let root = Seat { source: fetcher, depth: 0, followers: 0 };
        Self { fetcher, seats: BTreeMap::from([(fetcher, root)]) }
    }

    pub(super) const fn fetcher(&self) -> NodeId {
        self.fetcher
    }

    /// Assigns a source to `asker`, which must not be the fetcher. Picks the node with the fewest followers, and among
    /// those the one closest to upstream. Never picks a node that reads from `asker`.
    pub(super) fn seat(&mut self, asker: NodeId) -> NodeId {
        self.detach(asker);
        let mut best = None;
        for (node, seat) in &self.seats {
            let order = (seat.followers, seat.depth);
            let is_free = seat.followers < FOLLOWERS_MAX && seat.depth < DEPTH_MAX;
            if is_free && best.is_none_or(|(least, _)| order < least) && !self.reads_from(*node, asker) {
                best = Some((order, *node));
            }
        }
        let source = best.map_or(self.fetcher, |(_, node)| node);
        let followers = self.seats.get(&asker).map_or(0, |seat| seat.followers);
        let is_seated = self.seats.len() < SEATS_MAX || self.seats.contains_key(&asker);
        if let Some(above) = self.seats.get_mut(&source).filter(|_| is_seated) {
            above.followers = above.followers.saturating_add(1);
            let depth = above.depth.saturating_add(1);
            self.seats.insert(asker, Seat { source, depth, followers });
        }
        source
    }

    /// Removes a node that is gone or has failed as a source. Its followers request a new source themselves.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.detach(node);
        self.seats.remove(&node);
    }

    /// Returns whether `node` is `source` or reads from it, directly or indirectly.
    fn reads_from(&self, node: NodeId, source: NodeId) -> bool {
        let mut at = node;
        for _ in 0..=self.seats.len() {
            if at == source {
                return true;
            }
            match self.seats.get(&at) {
                Some(seat) if seat.source != at => at = seat.source,
                _ => return false,
            }
        }
        true
    }

    /// Decrements the follower count of the node that `node` reads from.
    fn detach(&mut self, node: NodeId) {
        let source = self.seats.get(&node).map(|seat| seat.source).filter(|source| *source != node);
        if let Some(above) = source.and_then(|source| self.seats.get_mut(&source)) {
            above.followers = above.followers.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::of_public_key(&number.to_le_bytes())
    }

    fn with_followers(count: u16) -> Tree {
        let mut tree = Tree::of(node(0));
        for number in 1..=count {
            tree.seat(node(number));
        }
        tree
    }

    #[test]
    fn a_small_site_is_a_chain() {
        let mut tree = Tree::of(node(0));
        let sources: Vec<_> = (1..=9).map(|number| tree.seat(node(number))).collect();
        assert_eq!(sources, (0..9).map(node).collect::<Vec<_>>());
    }

    #[test]
    fn large_tree_has_bounded_fanout_and_depth() {
        let tree = with_followers(1000);
        assert!(tree.seats.values().all(|seat| seat.followers <= FOLLOWERS_MAX && seat.depth <= DEPTH_MAX));
        let busy = tree.seats.values().filter(|seat| seat.followers == FOLLOWERS_MAX).count();
        assert!(busy < 300, "most feed one or none: {busy}");
    }

    proptest! {
        #[test]
        fn reassigning_sources_never_creates_a_loop(
            count in 2u16..60,
            events in prop::collection::vec((1u16..60, prop::option::of(1u16..60)), 0..200),
        ) {
            let mut tree = with_followers(count);
            for (asker, broken) in events {
                broken.into_iter().for_each(|broken| tree.remove(node(broken)));
                let source = tree.seat(node(asker));
                prop_assert!(!tree.reads_from(source, node(asker)));
            }
        }
    }
}
