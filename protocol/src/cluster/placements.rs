//! Remembers which node was assigned to each client that was set up through this node.
//!
//! Most clients of a site run the same setup command, which names one node, so that node can balance the assignments by
//! counting. If clients were assigned by address alone, the busiest of five nodes would have 20% more clients than
//! average, and would be the bottleneck when all clients download at once.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::net::SocketAddr;

use super::Cluster;
use super::query::{node_index_for_client, strip_load_values};
use crate::identity::NodeId;

/// The maximum number of clients whose assigned node is remembered. Further clients are assigned a node, but the
/// assignment is not recorded.
const CLIENT_ASSIGNMENTS_MAX: usize = 64 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct ClientAssignments {
    node_of: BTreeMap<u64, NodeId>,
    client_counts: BTreeMap<NodeId, usize>,
}

impl Cluster {
    /// Returns the nodes to offer to a client that is being set up, with the client's assigned node first. Unlike
    /// [`Self::nodes_by_load`], this ignores the current load, because the client will keep its first node for a long
    /// time. Every node gets about the same number of clients, and a returning client keeps its node. Nodes that
    /// cannot cache come last.
    pub fn nodes_for_new_client(&mut self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        let mut nodes = strip_load_values(self.nodes_accepting_clients());
        let ids: Vec<NodeId> = nodes.iter().map(|(node, _)| *node).collect();
        let first = self.client_assignments.assign_node(client, &ids, node_index_for_client(client, ids.len()));
        nodes.rotate_left(first);
        nodes.sort_by_key(|(node, _)| self.has_disk_problem(*node));
        nodes
    }
}

impl ClientAssignments {
    /// Chooses the node that `client` should use, and returns its index in `nodes`. A known client keeps its previous
    /// node, unless that node has at least two clients more than another node. In that case, and for a new client, the
    /// node with the fewest clients is chosen. Among equal nodes, the first one from index `start_index` onwards wins.
    pub(super) fn assign_node(&mut self, client: u64, nodes: &[NodeId], start_index: usize) -> usize {
        let clients = |index: usize| self.client_counts.get(&nodes[index]).copied().unwrap_or(0);
        let rotated_indices = (start_index..nodes.len()).chain(0..start_index);
        let Some(least_used) = rotated_indices.min_by_key(|index| clients(*index)) else { return 0 };
        let previous = self.node_of.get(&client).and_then(|node| nodes.binary_search(node).ok());
        if let Some(previous) = previous.filter(|previous| clients(*previous) <= clients(least_used) + 1) {
            return previous;
        }
        if let Some(clients) = self.node_of.remove(&client).and_then(|node| self.client_counts.get_mut(&node)) {
            *clients -= 1;
        }
        if self.node_of.len() < CLIENT_ASSIGNMENTS_MAX {
            self.node_of.insert(client, nodes[least_used]);
            *self.client_counts.entry(nodes[least_used]).or_default() += 1;
        }
        least_used
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn test_node_ids(count: u8) -> Vec<NodeId> {
        (0..count).map(|number| NodeId([number; 16])).collect()
    }

    fn clients_per_node(client_assignments: &mut ClientAssignments, nodes: &[NodeId], clients: &[u64]) -> Vec<usize> {
        let mut shares = alloc::vec![0; nodes.len()];
        clients.iter().for_each(|client| {
            shares[client_assignments.assign_node(*client, nodes, *client as usize % nodes.len())] += 1
        });
        shares
    }

    #[test]
    fn a_new_node_gets_its_share_when_clients_are_set_up_again() {
        let mut client_assignments = ClientAssignments::default();
        let clients = Vec::from_iter(0..40);
        assert_eq!(clients_per_node(&mut client_assignments, &test_node_ids(1), &clients), [40]);
        assert_eq!(clients_per_node(&mut client_assignments, &test_node_ids(2), &clients), [20, 20]);
        assert_eq!(
            clients_per_node(&mut client_assignments, &test_node_ids(1), &clients),
            [40],
            "the second node is down"
        );
    }

    proptest! {
        #[test]
        fn clients_are_distributed_evenly_and_keep_their_nodes(
            clients in prop::collection::btree_set(any::<u64>(), 1..200),
            count in 1u8..20,
        ) {
            let (mut client_assignments, clients, nodes) = (ClientAssignments::default(), Vec::from_iter(clients), test_node_ids(count));
            let even = clients.len() / nodes.len();
            prop_assert!(clients_per_node(&mut client_assignments, &nodes, &clients).iter().all(|share| (even..=even + 1).contains(share)));
            let previous = client_assignments.node_of.clone();
            clients_per_node(&mut client_assignments, &nodes, &clients);
            prop_assert_eq!(previous, client_assignments.node_of);
        }
    }
}
