//! Chooses the first node that responds from a fixed list of nodes.

use std::time::Duration;

use imirror_common::node_list::{FIXED_LIST_QUERY, NODE_LIST_PATH, NodeList};
use imirror_common::site_key::SiteKey;

use super::probes::AddressProbes;
use super::search::parse_node_list_response;
use super::transport::{HostPort, Transport};
use super::{DownloadRoute, NODE_SEARCH_TIMEOUT, NodeChoice};

/// Prefers a node that still has `key`. Otherwise a node that moves to another site would take the client with it.
pub(super) fn choose_first_responding_node(
    transport: &mut impl Transport,
    key: Option<SiteKey>,
    nodes: &[HostPort],
    except: &[String],
) -> NodeChoice {
    let mut probes = AddressProbes::new(Some(format!("{NODE_LIST_PATH}?{FIXED_LIST_QUERY}")));
    let chosen = find_first_responding(transport, &mut probes, key, nodes, except, NODE_SEARCH_TIMEOUT);
    let reason = match &chosen {
        Some((address, _)) => format!("Using {address}, the first node of the fixed list that responds."),
        None => "Downloads bypass the cache, because no node of the fixed list responds.".to_owned(),
    };
    let details = probes.all.iter().map(|probe| probe.describe_outcome(chosen.is_some(), |_| "responded".to_owned()));
    NodeChoice {
        explanation: [reason].into_iter().chain(details).collect(),
        key: chosen.as_ref().map(|(_, list)| list.key),
        lacks_logins: chosen.as_ref().is_some_and(|(_, list)| !list.logins),
        is_offline: chosen.as_ref().is_some_and(|(_, list)| list.offline),
        route: chosen.map_or(DownloadRoute::NoNode, |(address, _)| DownloadRoute::Node(address)),
    }
}

/// Contacts all `nodes` at once. Returns the address and the node list of the first one in their order that responds
/// with `key`, or else of the first one that announces a new key.
pub(super) fn find_first_responding(
    transport: &mut impl Transport,
    probes: &mut AddressProbes<NodeList>,
    key: Option<SiteKey>,
    nodes: &[HostPort],
    except: &[String],
    timeout: Duration,
) -> Option<(String, NodeList)> {
    for node in nodes {
        probes.start_for_host(transport, node);
    }
    let mut first_with_new_key = None;
    for node in nodes {
        loop {
            let mut responses =
                probes.probes_for_host(node).filter_map(|it| Some((it.address.to_string(), it.response()?)));
            if let Some((address, list)) = responses.find(|(address, _)| !except.contains(address)) {
                if key.is_none_or(|key| key == list.key) {
                    return Some((address, list.clone()));
                }
                first_with_new_key.get_or_insert((address, list.clone()));
                break;
            }
            drop(responses);
            if probes.now >= timeout || !probes.is_awaiting_host(node) {
                break;
            }
            probes.wait(transport, timeout, parse_node_list_response);
        }
    }
    first_with_new_key
}
