//! Builds the signed node list, from which clients learn the site's current nodes. `imirror_common::node_list` defines
//! the format.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use imirror_base::fault::Fault;
use imirror_cluster::site::Site;
use imirror_cluster::site_keys::SiteSigningKeys;
use imirror_common::node_list::{ListedNode, NODES_PER_LIST_MAX, NodeList, NodeListRequest};
use imirror_protocol::{NodeId, NodeNetworkInfo};
use ipnet::IpNet;

use super::NodeListRequester;
use super::render::reachable_address;

/// The nodes of the site that clients may use, from which the signed node list is built.
#[derive(Debug, Default)]
struct NodeListCandidates {
    /// The ID of this node. While this node is being drained before its removal, it is left out of `nodes`, so that
    /// clients stop using it.
    own_id: String,
    /// The nodes, ordered by ID.
    nodes: Vec<NodeListCandidate>,
}

/// A node with all its addresses. It becomes a [`ListedNode`] once the best address for the requesting client is
/// chosen.
#[derive(Debug)]
struct NodeListCandidate {
    id: String,
    name: String,
    /// The addresses at which the node serves clients, best first.
    addresses: Vec<SocketAddr>,
    zone: String,
    weight: u32,
    signs: bool,
}

/// Returns the signed node list for a request with this query string.
pub(super) fn render_signed_node_list(
    query: &str,
    requester: &NodeListRequester<'_>,
    site: &Site,
    keys: &SiteSigningKeys,
    machine_id: Option<String>,
    offline: bool,
) -> Result<String, Fault> {
    let request = NodeListRequest::parse(query)
        .ok_or_else(|| Fault::bad_request("the node list request has a malformed nonce or site key"))?;
    let site = node_list_candidates(site);
    let signer = site.own_id.clone();
    let client = requester.address;
    let nodes = node_list_entries(site, requester.local, client);
    let machine = Some(machine_id.unwrap_or_default());
    let logins = requester.may_use_login;
    let list = NodeList {
        nonce: request.nonce,
        key: keys.current.public_key(),
        signer,
        client,
        machine,
        logins,
        offline,
        nodes,
    };
    Ok(list.sign(&keys.current, keys.former_keys_for(request.key)))
}

fn node_list_candidates(site: &Site) -> NodeListCandidates {
    // List the address at which this node reaches the peer before the addresses that the peer announces. A peer
    // behind NAT does not know its external address, so it cannot announce it.
    let reached_at: HashMap<NodeId, Option<SocketAddr>> = site.nodes_for_mirror_list(0).into_iter().collect();
    let site_node = |details: NodeNetworkInfo| NodeListCandidate {
        id: details.node.to_string(),
        name: site.node_display_name(details.node),
        addresses: reached_at
            .get(&details.node)
            .into_iter()
            .flatten()
            .copied()
            .chain(details.client_addresses)
            .collect(),
        zone: details.zone,
        weight: details.weight,
        signs: details.version.is_some(),
    };
    let nodes = site.nodes_accepting_clients().into_iter().map(site_node).collect();
    NodeListCandidates { own_id: site.own_node_id().to_string(), nodes }
}

/// Returns the node list entries for a client that has connected to the address `local`. This node is listed at `local`
/// rather than at the address in the `Host` header, which an attacker who relays the request could choose.
fn node_list_entries(site: NodeListCandidates, local: Option<SocketAddr>, client: IpAddr) -> Vec<ListedNode> {
    let own_address = local.map(|local| SocketAddr::new(local.ip().to_canonical(), local.port()));
    let listed = |NodeListCandidate { id, name, addresses, zone, weight, signs }| {
        let address = if id == site.own_id { own_address } else { best_address_for_client(&addresses, client) };
        Some(ListedNode { id, name, address: address?, zone, weight, signs })
    };
    truncate_node_list(site.nodes.into_iter().filter_map(listed).collect(), &site.own_id)
}

/// Returns the first address that the client can reach, preferring one that is likely to be in the client's subnet.
fn best_address_for_client(addresses: &[SocketAddr], client: IpAddr) -> Option<SocketAddr> {
    let subnet = IpNet::new(client, if client.is_ipv4() { 24 } else { 64 }).ok()?;
    let reachable = addresses.iter().filter_map(|address| reachable_address(*address, client));
    reachable.min_by_key(|address| (!subnet.contains(&address.ip()), address.is_ipv4() != client.is_ipv4()))
}

/// Shortens the signed node list of a very large site to `NODES_PER_LIST_MAX` entries. A zone is a group of nodes with
/// a fast network between them. Nodes in this node's zone have priority, because a client chooses its node from a list
/// that it received from its nearest zone. From every other zone, a client needs only a few nodes, to measure its
/// distance to that zone.
fn truncate_node_list(nodes: Vec<ListedNode>, own_id: &str) -> Vec<ListedNode> {
    if nodes.len() <= NODES_PER_LIST_MAX {
        return nodes;
    }
    let own_zone = nodes.iter().find(|node| node.id == own_id).map(|node| node.zone.clone());
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let rank = |node: ListedNode| {
        let rank_in_zone = counts.entry(node.zone.clone()).or_default();
        *rank_in_zone += 1;
        let is_first = *rank_in_zone == 1;
        ((node.id != own_id, !is_first, Some(&node.zone) != own_zone.as_ref(), *rank_in_zone), node)
    };
    let mut ranked: Vec<_> = nodes.into_iter().map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut nodes: Vec<ListedNode> = ranked.into_iter().take(NODES_PER_LIST_MAX).map(|(_, node)| node).collect();
    nodes.sort_by(|one, other| one.id.cmp(&other.id));
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_node(number: usize, addresses: &[&str]) -> NodeListCandidate {
        let id = format!("{number:04}");
        let addresses = addresses.iter().map(|it| it.parse().unwrap()).collect();
        NodeListCandidate { name: id.clone(), id, addresses, zone: (number % 20).to_string(), weight: 1, signs: true }
    }

    fn entries_for_example_client(own: usize, nodes: Vec<NodeListCandidate>) -> Vec<ListedNode> {
        let local = "[::ffff:192.0.2.1]:3142".parse().ok();
        node_list_entries(
            NodeListCandidates { own_id: format!("{own:04}"), nodes },
            local,
            "192.0.2.9".parse().unwrap(),
        )
    }

    #[test]
    fn each_node_is_listed_at_an_address_that_suits_the_client() {
        let nodes = vec![
            example_node(1, &["198.51.100.1:3142"]),
            example_node(2, &["[2001:db8::2]:3142", "198.51.100.2:3142", "192.0.2.2:3142"]),
            example_node(3, &["127.0.0.1:3142", "[2001:db8::3]:3142"]),
        ];
        let addresses: Vec<String> =
            entries_for_example_client(1, nodes).iter().map(|node| node.address.to_string()).collect();
        assert_eq!(addresses, ["192.0.2.1:3142", "192.0.2.2:3142"]);
    }

    #[test]
    fn list_of_a_large_site_has_the_own_zone_in_full_and_some_of_every_other_zone() {
        let nodes = entries_for_example_client(
            987,
            (0..1000).map(|number| example_node(number, &["192.0.2.2:3142"])).collect(),
        );
        let count = |zone: usize| nodes.iter().filter(|node| node.zone == zone.to_string()).count();
        assert_eq!((nodes.len(), count(7)), (NODES_PER_LIST_MAX, 50));
        assert!((0..20).all(|zone| count(zone) >= 10));
    }
}
