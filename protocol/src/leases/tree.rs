//! The tree along which nodes relay a download to each other.
//!
//! The tree is a chain in a small site and a narrow tree in a large site. No node sends the same bytes to more than two
//! other nodes, so the link of the node that downloads from upstream does not become a bottleneck.

use alloc::collections::BTreeMap;

use crate::identity::NodeId;

/// The maximum number of nodes to which one node relays a download.
pub(super) const READERS_PER_RELAY_MAX: u8 = 2;
/// The maximum number of nodes that relay a download between upstream and the last reader. Each relaying node delays
/// the first byte by a few milliseconds. With two readers per node, this depth allows thousands of nodes.
const RELAY_DEPTH_MAX: u8 = 12;
/// The maximum number of nodes in the relay tree of one download. Further nodes are given a source but are not
/// recorded.
const RELAY_TREE_NODES_MAX: usize = 1024;

/// The nodes that take part in one download, and the node from which each of them reads.
#[derive(Clone, Debug)]
pub(super) struct RelayTree {
    downloader: NodeId,
    nodes: BTreeMap<NodeId, RelayTreeEntry>,
}

#[derive(Clone, Copy, Debug)]
struct RelayTreeEntry {
    /// The node that this node reads from. The root of the tree, which downloads from upstream, is its own source.
    source: NodeId,
    depth: u8,
    readers: u8,
}

impl RelayTree {
    pub(super) fn new(downloader: NodeId) -> Self {
        let root = RelayTreeEntry { source: downloader, depth: 0, readers: 0 };
        Self { downloader, nodes: BTreeMap::from([(downloader, root)]) }
    }

    pub(super) const fn root_node(&self) -> NodeId {
        self.downloader
    }

    /// Chooses the node from which `requester` reads the download. `requester` must not be the root of the tree. Picks
    /// the node with the fewest readers, and among those the node closest to upstream. Never picks a node that reads
    /// from `requester`.
    pub(super) fn assign_relay_source(&mut self, requester: NodeId) -> NodeId {
        self.detach_from_source(requester);
        let mut best = None;
        for (node, entry) in &self.nodes {
            let rank = (entry.readers, entry.depth);
            let has_capacity = entry.readers < READERS_PER_RELAY_MAX && entry.depth < RELAY_DEPTH_MAX;
            if has_capacity && best.is_none_or(|(best_rank, _)| rank < best_rank) && !self.reads_from(*node, requester)
            {
                best = Some((rank, *node));
            }
        }
        let source = best.map_or(self.downloader, |(_, node)| node);
        let readers = self.nodes.get(&requester).map_or(0, |entry| entry.readers);
        let is_tracked = self.nodes.len() < RELAY_TREE_NODES_MAX || self.nodes.contains_key(&requester);
        if let Some(source_entry) = self.nodes.get_mut(&source)
            && is_tracked
        {
            source_entry.readers = source_entry.readers.saturating_add(1);
            let depth = source_entry.depth.saturating_add(1);
            self.nodes.insert(requester, RelayTreeEntry { source, depth, readers });
        }
        source
    }

    /// Removes a node that has left the site or has failed to relay the download. The nodes that were reading from it
    /// are not reassigned here, because each of them notices the failure and requests a new source.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.detach_from_source(node);
        self.nodes.remove(&node);
    }

    /// Returns whether `node` is `source` or reads from it, directly or indirectly.
    fn reads_from(&self, node: NodeId, source: NodeId) -> bool {
        let mut at = node;
        for _ in 0..=self.nodes.len() {
            if at == source {
                return true;
            }
            match self.nodes.get(&at) {
                Some(entry) if entry.source != at => at = entry.source,
                _ => return false,
            }
        }
        true
    }

    /// Decrements the number of readers of the node that `node` reads from.
    fn detach_from_source(&mut self, node: NodeId) {
        let source = self.nodes.get(&node).map(|entry| entry.source).filter(|source| *source != node);
        if let Some(source_entry) = source.and_then(|source| self.nodes.get_mut(&source)) {
            source_entry.readers = source_entry.readers.saturating_sub(1);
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

    fn tree_with_readers(count: u16) -> RelayTree {
        let mut tree = RelayTree::new(node(0));
        for number in 1..=count {
            tree.assign_relay_source(node(number));
        }
        tree
    }

    #[test]
    fn small_site_relays_in_a_chain() {
        let mut tree = RelayTree::new(node(0));
        let sources: Vec<_> = (1..=9).map(|number| tree.assign_relay_source(node(number))).collect();
        assert_eq!(sources, (0..9).map(node).collect::<Vec<_>>());
    }

    #[test]
    fn large_tree_has_bounded_fanout_and_depth() {
        let tree = tree_with_readers(1000);
        assert!(
            tree.nodes.values().all(|entry| entry.readers <= READERS_PER_RELAY_MAX && entry.depth <= RELAY_DEPTH_MAX)
        );
        let busy = tree.nodes.values().filter(|entry| entry.readers == READERS_PER_RELAY_MAX).count();
        assert!(busy < 300, "most nodes have at most one follower: {busy}");
    }

    proptest! {
        #[test]
        fn reassigning_sources_never_creates_a_loop(
            count in 2u16..60,
            events in prop::collection::vec((1u16..60, prop::option::of(1u16..60)), 0..200),
        ) {
            let mut tree = tree_with_readers(count);
            for (requester, broken) in events {
                broken.into_iter().for_each(|broken| tree.remove(node(broken)));
                let source = tree.assign_relay_source(node(requester));
                prop_assert!(!tree.reads_from(source, node(requester)));
            }
        }
    }
}
