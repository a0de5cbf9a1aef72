//! Chooses the first node that responds from a fixed list of nodes. These nodes are not authenticated.

use super::probes::AddressProbes;
use super::transport::{HostPort, Response, Transport};
use super::{DownloadRoute, NODE_SEARCH_TIMEOUT, NodeChoice};

/// The path that the client requests to test whether a node is up. Nodes of all versions serve this path, even when
/// their disk is full.
const NODE_HEALTH_CHECK_PATH: &str = "/-/proxy.pac";

pub(super) fn choose_first_responding_node(
    transport: &mut impl Transport,
    nodes: &[HostPort],
    except: &[String],
) -> NodeChoice {
    let nodes: Vec<&HostPort> = nodes.iter().filter(|node| !except.contains(&node.to_string())).collect();
    let mut probes = AddressProbes::new(Some(NODE_HEALTH_CHECK_PATH.to_owned()));
    for node in &nodes {
        probes.start_for_host(transport, node);
    }
    let chosen = loop {
        let has_responded = |node: &HostPort| probes.probes_for_host(node).any(|probe| probe.response().is_some());
        let can_respond = |node: &HostPort| probes.now < NODE_SEARCH_TIMEOUT && probes.is_awaiting_host(node);
        match nodes.iter().find(|node| has_responded(node) || can_respond(node)) {
            Some(node) if !has_responded(node) => {
                probes.wait(transport, NODE_SEARCH_TIMEOUT, check_response_is_from_node)
            }
            chosen => break chosen,
        }
    };
    let (route, reason) = match chosen {
        Some(node) => (
            DownloadRoute::Node(node.to_string()),
            format!("Using {node}, the first node of the fixed list that responds."),
        ),
        None => (
            DownloadRoute::NoNode,
            "Downloads bypass the cache, because no node of the fixed list responds.".to_owned(),
        ),
    };
    let details = probes.all.iter().map(|probe| probe.describe_outcome(chosen.is_some(), |()| "responded".to_owned()));
    NodeChoice { route, lacks_logins: false, explanation: [reason].into_iter().chain(details).collect() }
}

/// Checks that the response comes from an imirror node. The body is checked too, because on another network the address
/// may belong to a server that accepts any request.
fn check_response_is_from_node(response: Response) -> Result<(), String> {
    match response.status {
        200 if String::from_utf8_lossy(&response.body).contains("FindProxyForURL") => Ok(()),
        200 => Err("not an imirror node".to_owned()),
        status => Err(format!("responded with status {status}")),
    }
}
