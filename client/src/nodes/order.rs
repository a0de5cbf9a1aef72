//! Spreads clients over nodes in proportion to the nodes' weights, without any coordination.

use std::collections::BTreeMap;
use std::net::IpAddr;

use imirror_common::node_list::ListedNode;

/// The multipliers with which client addresses are hashed: the fractional parts of the golden ratio and of the square
/// root of two, times 2^64. Consecutive multiples of either are spread evenly, so that even a few clients with
/// consecutive addresses are divided fairly among the nodes.
const GOLDEN_RATIO_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const SQRT_TWO_HASH_MULTIPLIER: u64 = 0x6a09_e667_f3bc_c909;

/// Hashes a client's addresses to a number that determines the order in which the client prefers the nodes. The hash
/// does not depend on any file, so machines cloned from one disk image get different hashes.
///
/// `local` is the client's own address, and `observed` is the address that nodes see. Behind NAT, many virtual machines
/// can have the same pair of addresses, so `boot_id` is used too.
pub(super) fn client_hash(local: IpAddr, observed: IpAddr, boot_id: u64) -> u64 {
    let nat_offset = if local == observed {
        0
    } else {
        address_to_u64(observed).wrapping_mul(SQRT_TWO_HASH_MULTIPLIER).wrapping_add(boot_id)
    };
    address_to_u64(local).wrapping_mul(GOLDEN_RATIO_HASH_MULTIPLIER).wrapping_add(nat_offset)
}

fn address_to_u64(ip: IpAddr) -> u64 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => (ip.to_bits() ^ (ip.to_bits() >> 64)) as u64,
    }
}

/// Returns `nodes` in one client's order of preference. `hash` is derived from the client's address, read as a
/// fraction of 2^64. Each node is the first choice of a share of all clients that is proportional to its weight, and
/// the same holds for the later choices. The clients of a failed node therefore spread over all remaining nodes.
pub(super) fn order_nodes_by_weight(mut nodes: Vec<&ListedNode>, mut hash: u64) -> Vec<&ListedNode> {
    let weight = |node: &ListedNode| u128::from(node.weight.max(1));
    let mut ordered = Vec::with_capacity(nodes.len());
    while !nodes.is_empty() {
        let mut offset = u128::from(hash) * nodes.iter().map(|node| weight(node)).sum::<u128>();
        let mut index = 0;
        while offset >= weight(nodes[index]) << 64 {
            offset -= weight(nodes[index]) << 64;
            index += 1;
        }
        // Each node owns a part of the hash range. Stretch the chosen node's part to the full range, which gives an
        // evenly distributed hash for choosing the next node.
        hash = (offset / weight(nodes[index])) as u64;
        ordered.push(nodes.remove(index));
    }
    ordered
}

/// Groups `nodes` by zone (a group of nodes near each other), and orders each zone with [`order_nodes_by_weight`].
pub(super) fn group_nodes_by_zone(nodes: &[ListedNode], hash: u64) -> Vec<Vec<&ListedNode>> {
    let mut zones: BTreeMap<_, Vec<&ListedNode>> = BTreeMap::new();
    for node in nodes {
        zones.entry(&node.zone).or_default().push(node);
    }
    zones.into_values().map(|zone| order_nodes_by_weight(zone, hash)).collect()
}

/// Returns the XOR of two IP addresses, which is smaller the longer their common prefix is. It serves as a guess at
/// distance, because addresses in one building usually share a long prefix.
pub(super) fn ip_xor_distance(one: IpAddr, other: IpAddr) -> u128 {
    let bits = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    bits(one) ^ bits(other)
}
