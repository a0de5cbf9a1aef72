//! The properties that the simulations check. Safety properties must always hold; liveness properties must hold once
//! the faults have stopped.

use std::collections::{BTreeMap, BTreeSet};

use imirror_protocol::{Key, NodeId, PeerFault};

use crate::world::World;

/// Returns whether the member list of every running node consists of exactly the other nodes in its network partition,
/// and whether the node is connected to all of those members.
pub fn member_lists_are_correct(world: &World) -> bool {
    let mut partitions: BTreeMap<u8, BTreeSet<NodeId>> = BTreeMap::new();
    for number in world.running_nodes() {
        partitions.entry(world.nodes[number].partition).or_default().insert(world.nodes[number].id);
    }
    let bystanders: Vec<NodeId> = world.nodes.iter().filter(|node| node.is_bystander).map(|node| node.id).collect();
    let counts = |id: &NodeId| !bystanders.contains(id);
    world.running_nodes().iter().all(|number| {
        let node = &world.nodes[*number];
        let Some(cluster) = &node.cluster else { return false };
        let expected = partitions[&node.partition].iter().filter(|id| **id != node.id);
        cluster.members().filter(counts).eq(expected.clone().copied())
            && cluster.reachable_members().filter(counts).count() == expected.count()
    })
}

/// Returns whether every node has an up-to-date copy of every member's inventory (the list of its cached objects).
pub fn inventory_copies_are_current(world: &World) -> bool {
    let running = || world.nodes.iter().filter_map(|node| node.cluster.as_ref());
    let sequences: BTreeMap<NodeId, u64> =
        running().map(|cluster| (cluster.own_node_id(), cluster.own_status_summary().sequence)).collect();
    // Building the status of every node is slow, but `all` usually stops early, at the first node with an outdated copy
    // of a peer's key list.
    running().all(|cluster| {
        cluster.status().members.iter().all(|member| {
            member.current && member.head.is_some_and(|head| sequences.get(&member.node) == Some(&head.sequence))
        })
    })
}

/// Returns whether every honest node knows which peers have cached `key`. A node's download sources must be real
/// holders of the object, and must include every holder if there are at most eight. Dishonest nodes are ignored.
pub fn all_nodes_know_object_locations(world: &World, key: Key) -> bool {
    let holders = world.data.nodes_with_object(key);
    let running: Vec<usize> =
        world.running_nodes().into_iter().filter(|number| !world.nodes[*number].is_dishonest).collect();
    let dishonest: BTreeSet<NodeId> = world.nodes.iter().filter(|node| node.is_dishonest).map(|node| node.id).collect();
    let live: BTreeSet<NodeId> =
        holders.iter().filter(|number| running.contains(number)).map(|number| world.nodes[*number].id).collect();
    running.iter().all(|number| {
        let node = &world.nodes[*number];
        let Some(cluster) = &node.cluster else { return false };
        let sources: BTreeSet<NodeId> = cluster
            .plan_download_from_peers(key)
            .sources
            .iter()
            .map(|source| source.peer)
            .filter(|peer| !dishonest.contains(peer))
            .collect();
        let expected: BTreeSet<NodeId> = live.iter().copied().filter(|id| *id != node.id).collect();
        if expected.len() > 8 { sources.is_subset(&expected) } else { sources == expected }
    })
}

/// Returns a description of every safety violation so far.
pub fn safety_violations(world: &World) -> Vec<String> {
    let mut violations = world.violations.clone();
    for node in &world.nodes {
        for (peer, fault) in &node.reported_faults {
            let culprit = &world.nodes[world.index_of_node(*peer)];
            // It is a violation if an honest node reports another honest node as faulty, except for an incompatible
            // protocol version.
            if !culprit.is_dishonest && !node.is_dishonest && *fault != PeerFault::Version {
                violations.push(format!("node {:?} reported an honest peer as faulty: {fault}", node.id));
            }
        }
    }
    violations
}
