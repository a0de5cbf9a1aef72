//! Divides the site's upstream bandwidth limit among the nodes that are downloading.
//!
//! Each node with a bandwidth limit announces when it starts and stops downloading, and every downloading node takes an
//! equal share of the limit. The announcement goes directly to all peers, so that a new download does not have to wait
//! for gossip to get its share.

use alloc::collections::BTreeSet;

use crate::identity::NodeId;
use crate::message::Message;
use crate::outbox::Outbox;

/// Tracks which nodes are downloading from upstream.
#[derive(Clone, Debug, Default)]
pub(crate) struct UplinkUsers {
    is_downloading: bool,
    /// The connected peers that are downloading from upstream.
    downloading_peers: BTreeSet<NodeId>,
}

impl UplinkUsers {
    /// Records whether this node is downloading from upstream, and notifies `peers` of a change.
    pub(crate) fn set_own_downloading(
        &mut self,
        is_downloading: bool,
        peers: impl Iterator<Item = NodeId>,
        out: &mut Outbox,
    ) {
        if is_downloading != self.is_downloading {
            self.is_downloading = is_downloading;
            peers.for_each(|peer| out.send(peer, Message::UsesUplink(is_downloading)));
        }
    }

    /// If this node is downloading from upstream, tells a newly connected peer so. Without this message, the peer
    /// assumes that this node is not downloading.
    pub(crate) fn announce_to_new_peer(&self, peer: NodeId, out: &mut Outbox) {
        if self.is_downloading {
            out.send(peer, Message::UsesUplink(true));
        }
    }

    /// Records whether a peer is downloading from upstream.
    pub(crate) fn set_peer_downloading(&mut self, from: NodeId, is_downloading: bool) {
        if is_downloading {
            self.downloading_peers.insert(from);
        } else {
            self.downloading_peers.remove(&from);
        }
    }

    /// Stops counting a disconnected peer among the nodes that share the upstream bandwidth limit.
    pub(crate) fn peer_disconnected(&mut self, peer: NodeId) {
        self.downloading_peers.remove(&peer);
    }

    /// Returns the number of nodes that share the uplink. This node is always counted.
    pub(crate) fn sharing_node_count(&self) -> usize {
        self.downloading_peers.len() + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    #[test]
    fn uplink_use_is_announced_once_and_repeated_to_new_peers() {
        let mut uplink = UplinkUsers::default();
        let mut out = Outbox::default();
        let peers = || [node(2), node(3)].into_iter();
        uplink.set_own_downloading(false, peers(), &mut out);
        uplink.announce_to_new_peer(node(4), &mut out);
        assert_eq!(out.take_messages(), []);
        uplink.set_own_downloading(true, peers(), &mut out);
        uplink.set_own_downloading(true, peers(), &mut out);
        uplink.announce_to_new_peer(node(4), &mut out);
        let announcement = |node, is_downloading| (node, Message::UsesUplink(is_downloading));
        assert_eq!(
            out.take_messages(),
            [announcement(node(2), true), announcement(node(3), true), announcement(node(4), true)]
        );
        uplink.set_own_downloading(false, peers(), &mut out);
        assert_eq!(out.take_messages(), [announcement(node(2), false), announcement(node(3), false)]);
    }

    #[test]
    fn only_connected_downloading_peers_are_counted() {
        let mut uplink = UplinkUsers::default();
        assert_eq!(uplink.sharing_node_count(), 1);
        for (number, is_downloading) in [(2, true), (3, true), (2, true), (4, false)] {
            uplink.set_peer_downloading(node(number), is_downloading);
        }
        assert_eq!(uplink.sharing_node_count(), 3);
        uplink.set_peer_downloading(node(2), false);
        uplink.peer_disconnected(node(3));
        uplink.peer_disconnected(node(9));
        assert_eq!(uplink.sharing_node_count(), 1);
    }
}
