//! Searches for the nodes of the site (cluster) whose public key this machine stored at setup. Sends the requests that
//! `decision.rs` calls for, falls back to mDNS, limits the wait, and records the result for the state file.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use imirror_common::node_list::{NODE_LIST_PATH, NodeList};
use imirror_common::site_key::SiteKey;

use super::decision::{NodeSearchSnapshot, NodeSearchStep, UsableNode};
use super::fixed::find_first_responding;
use super::machine::RecordedMachine;
use super::probes::{AddressProbes, format_milliseconds};
use super::source::PinnedSite;
use super::state::{DiscoveryState, NetworkSearchHistory};
use super::tls::OTHER_KEY_MESSAGE;
use super::transport::{HostPort, Response, Transport};
use super::{DownloadRoute, NODE_SEARCH_TIMEOUT, NodeChoice, NodeQuery};

/// How many of the nodes that the client remembers from earlier runs are contacted at the start of a search.
const INITIALLY_PROBED_NODES_MAX: usize = 8;
/// If no usable node is found within this time, the search contacts all other nodes that the client remembers from
/// earlier runs, and sends an mDNS query.
const FALLBACK_DISCOVERY_DELAY: Duration = Duration::from_millis(50);
/// How long the search waits for responses to its mDNS query.
const MDNS_RESPONSE_TIMEOUT: Duration = Duration::from_millis(150);
/// The shortened timeout for finding a node on a network where no node responded to the previous search.
const SEARCH_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_millis(200);
/// After a search has found no node, later searches on that network use a shortened timeout for this many seconds.
/// Afterwards the full timeout is tried again, in case the nodes are only slow to reach.
const FAILED_SEARCH_MEMORY_SECONDS: u64 = 24 * 3600;
/// Downloads bypass the cache if the round trip to the upstream server is shorter than the round trip to the node by at
/// least this time, and by at least a quarter. The path to such a server cannot lead through the node's network, so a
/// direct download does not use the site's uplink.
const UPSTREAM_ROUND_TRIP_ADVANTAGE_MIN: Duration = Duration::from_millis(5);
/// The longest time spent on measuring the round trip to the upstream server.
const UPSTREAM_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long `imirror client pin` waits for a node to send the site's public key, if no key was given.
const SITE_KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Chooses a node of the site in `pinned_site`, and records the nodes and round-trip times that it has seen in `state`.
/// `unix_time` is used only to shorten the timeout after a recent failed search, so a wrong clock does no harm.
/// Also returns the chosen node's record of this machine.
pub(super) fn find_best_node(
    transport: &mut impl Transport,
    pinned_site: &PinnedSite,
    state: &mut DiscoveryState,
    query: &NodeQuery,
    unix_time: u64,
) -> (NodeChoice, Option<RecordedMachine>) {
    let mut probes = AddressProbes::new(Some(NODE_LIST_PATH.to_owned()));
    let last_node = state.history_of_network(&transport.network().id()).last_node;
    for address in last_node.iter().chain(state.nodes.iter().take(INITIALLY_PROBED_NODES_MAX)) {
        probes.start(transport, *address);
    }
    for seed in &pinned_site.seeds {
        probes.start_for_host(transport, seed);
    }
    let mut mdns_deadline = None;
    loop {
        let now = probes.now;
        let network = transport.network().clone();
        let history = state.history_of_network(&network.id());
        let mut snapshot = NodeSearchSnapshot {
            probes: &probes,
            state,
            network: &network,
            history: &history,
            except: &query.except,
            has_timed_out: false,
        };
        let deadline = search_deadline(&snapshot, unix_time);
        snapshot.has_timed_out = now >= deadline;
        let until = match (snapshot.next_step(), mdns_deadline) {
            (NodeSearchStep::Probe(addresses), _) => {
                for address in addresses {
                    probes.start(transport, address);
                }
                continue;
            }
            (NodeSearchStep::Wait(until), _) => until,
            (NodeSearchStep::NoUsableNode, None)
                if !snapshot.has_timed_out && probes.has_pending_probes() && now < FALLBACK_DISCOVERY_DELAY =>
            {
                FALLBACK_DISCOVERY_DELAY
            }
            (NodeSearchStep::NoUsableNode, None) if !snapshot.has_timed_out => {
                mdns_deadline = Some(start_fallback_discovery(transport, &mut probes, pinned_site, state));
                continue;
            }
            (NodeSearchStep::NoUsableNode, Some(_)) if !snapshot.has_timed_out && probes.has_pending_probes() => {
                deadline
            }
            (NodeSearchStep::NoUsableNode, Some(end)) if !snapshot.has_timed_out && now < end => end,
            (step, _) => {
                let chosen = if let NodeSearchStep::Use(candidate) = step { Some(candidate) } else { None };
                let choice = decide_and_explain_route(transport, &snapshot, chosen, query);
                let recorded_machine =
                    chosen.and_then(|it| Some(RecordedMachine { node: it.address, id: it.list.machine.clone()? }));
                *state = state_after_search(&snapshot, chosen, unix_time);
                return (choice, recorded_machine);
            }
        };
        probes.wait(transport, until.min(deadline), parse_node_list_response);
    }
}

/// Returns how long after its start the search for a node gives up. The time is shorter if a recent search on this
/// network found no node.
fn search_deadline(snapshot: &NodeSearchSnapshot<'_>, unix_time: u64) -> Duration {
    // After the TCP handshake, TLS and the request each take a round trip.
    let connected = snapshot.probes.all.iter().filter_map(|probe| probe.connected.filter(|_| probe.outcome.is_none()));
    let longest_round_trip = connected.clone().map(|(_, it)| it.round_trip).max().unwrap_or_default();
    let full_timeout = (4 * longest_round_trip).clamp(NODE_SEARCH_TIMEOUT, 2 * NODE_SEARCH_TIMEOUT);
    if snapshot.current_site_key().is_some() || !was_site_unreachable_recently(snapshot.history, unix_time) {
        return full_timeout;
    }
    // A recent search found no node, so the timeout is short. Count it from the latest TCP handshake. Otherwise a busy
    // client, or a client whose node is far away, would time out in every search and never return to the full timeout.
    let latest_response = connected.map(|(since, it)| since + 2 * it.round_trip).max();
    let expected_handshake = snapshot.history.shortest_round_trip();
    (latest_response.max(expected_handshake).unwrap_or_default() + SEARCH_TIMEOUT_AFTER_FAILURE).min(full_timeout)
}

fn was_site_unreachable_recently(history: &NetworkSearchHistory, unix_time: u64) -> bool {
    history.unreachable_since.is_some_and(|since| since.abs_diff(unix_time) < FAILED_SEARCH_MEMORY_SECONDS)
}

/// Contacts all current and former nodes in the state file, and sends an mDNS query. Returns the time until which mDNS
/// responses can arrive.
fn start_fallback_discovery(
    transport: &mut impl Transport,
    probes: &mut AddressProbes<NodeList>,
    pinned_site: &PinnedSite,
    state: &DiscoveryState,
) -> Duration {
    for address in state.nodes.iter().chain(&state.former_nodes) {
        probes.start(transport, *address);
    }
    // Send no mDNS query if the only nodes that this client has ever known run on this machine.
    let is_local = |seed: &HostPort| seed.host == "localhost" || seed.address().is_some_and(|it| it.ip().is_loopback());
    if pinned_site.seeds.first().is_some_and(is_local)
        && probes.all.iter().all(|probe| probe.address.ip().is_loopback())
    {
        return Duration::ZERO;
    }
    transport.multicast();
    transport.now() + MDNS_RESPONSE_TIMEOUT
}

pub(super) fn parse_node_list_response(response: Response) -> Result<NodeList, String> {
    match response.status {
        200 => NodeList::parse(&response.body).map_err(|error| error.to_string()),
        403 => Err("denied access; `sudo imirror doctor` on that node names the setting to change".to_owned()),
        status => Err(format!("responded with status {status}")),
    }
}

fn decide_and_explain_route(
    transport: &mut impl Transport,
    snapshot: &NodeSearchSnapshot<'_>,
    chosen: Option<UsableNode<'_>>,
    query: &NodeQuery,
) -> NodeChoice {
    // A long round trip to a node in this machine's subnet means that the node is busy, not that it is far away.
    let is_in_own_subnet = chosen.is_some_and(|chosen| snapshot.network.is_in_own_subnet(chosen.address.ip()));
    let is_offline = chosen.is_some_and(|it| it.list.offline);
    let server =
        if is_in_own_subnet || is_offline { None } else { query.server.as_deref().and_then(HostPort::from_url) };
    let (route, reason) = match (chosen, server) {
        (None, _) => {
            (DownloadRoute::NoNode, "Downloads bypass the cache, because no node of the site responds.".to_owned())
        }
        (Some(UsableNode { distance, .. }), Some(server)) if is_upstream_much_nearer(transport, &server, distance) => {
            let distance = format_milliseconds(distance);
            let reason =
                format!("Downloads bypass the cache, because the node is {distance} away and {server} is much nearer.");
            (DownloadRoute::ServerIsNearer, reason)
        }
        (Some(UsableNode { address, node, .. }), _) => {
            let selection_reason = if snapshot.network.is_own_address(address.ip()) {
                "which runs on this machine"
            } else {
                "one of the nearest nodes; clients are distributed among them by node weight"
            };
            let name = node.name.escape_debug();
            (DownloadRoute::Node(address.to_string()), format!("Using {name} at {address}, {selection_reason}."))
        }
    };
    let key = snapshot.current_site_key();
    let describe = |list: &NodeList| match list.signing_node() {
        _ if Some(list.key) != key => "has moved to another site, or has got a new token before the others".to_owned(),
        Some(node) => {
            format!("{}, zone {}, weight {}", node.name.escape_debug(), node.zone.escape_debug(), node.weight)
        }
        None => "is draining, and accepts no new clients".to_owned(),
    };
    let has_chosen_node = matches!(route, DownloadRoute::Node(_));
    let details = snapshot.probes.all.iter().map(|probe| probe.describe_outcome(has_chosen_node, describe));
    let lacks_logins = chosen.is_some_and(|it| !it.list.logins);
    NodeChoice { route, key, lacks_logins, is_offline, explanation: [reason].into_iter().chain(details).collect() }
}

/// Measures whether the upstream `server` is much nearer than a node at `distance`. The server is not contacted if the
/// node is too near for that to be possible.
fn is_upstream_much_nearer(transport: &mut impl Transport, server: &HostPort, distance: Duration) -> bool {
    let limit = distance.saturating_sub(UPSTREAM_ROUND_TRIP_ADVANTAGE_MIN.max(distance / 4));
    if limit.is_zero() {
        return false;
    }
    let mut probes = AddressProbes::<()>::new(None);
    let deadline = transport.now() + UPSTREAM_PROBE_TIMEOUT;
    probes.start_for_host(transport, server);
    loop {
        if probes.all.iter().any(|probe| probe.connected.is_some_and(|(_, it)| it.round_trip < limit)) {
            return true;
        }
        // Once the upstream server's name is resolved, wait only `limit` for the TCP handshake. A slower handshake
        // means that the server is not much nearer than the node.
        let until = probes.all.last().map_or(deadline, |probe| deadline.min(probe.started + limit));
        if probes.now >= until || !probes.has_pending_probes() {
            return false;
        }
        probes.wait(transport, until, |_| Ok(()));
    }
}

fn state_after_search(
    snapshot: &NodeSearchSnapshot<'_>,
    chosen: Option<UsableNode<'_>>,
    unix_time: u64,
) -> DiscoveryState {
    let mut state = snapshot.state.clone();
    let mut history = snapshot.history.clone();
    state.key = snapshot.current_site_key().unwrap_or(state.key);
    match chosen.map(|chosen| chosen.list).or_else(|| snapshot.node_lists_of_own_site().map(|(_, list)| list).next()) {
        Some(list) => {
            state.replace_known_nodes(snapshot.addresses_in_probe_order(list));
            history.unreachable_since = None;
        }
        None if was_site_unreachable_recently(&history, unix_time) || !snapshot.has_timed_out => {}
        None => history.unreachable_since = Some(unix_time),
    }
    // A distant node has usually not responded yet, but its TCP handshake already gives a round-trip time to record.
    let candidates = snapshot.usable_nodes();
    let is_usable = |address: SocketAddr| candidates.iter().any(|it| it.address == address);
    for probe in snapshot.probes.all.iter().filter(|probe| probe.outcome.is_none() || is_usable(probe.address)) {
        if let Some((_, connection)) = probe.connected
            && chosen.is_some()
        {
            history.record_round_trip(probe.address, connection.round_trip);
        }
    }
    if let Some(chosen) = chosen {
        history.last_node = Some(chosen.address);
    }
    state.record_network_history(history);
    state
}

/// Returns the key to pin: `key`, which `transport` must verify, or else that of the first responding node in `seeds`.
///
/// If `key` is given, no node has to respond, so that a disk image can be prepared outside the site's network.
pub(super) fn find_site_key(
    transport: &mut impl Transport,
    key: Option<SiteKey>,
    seeds: &[HostPort],
) -> anyhow::Result<SiteKey> {
    let mut probes = AddressProbes::new(Some(NODE_LIST_PATH.to_owned()));
    let timeout = if key.is_some() { NODE_SEARCH_TIMEOUT } else { SITE_KEY_REQUEST_TIMEOUT };
    if let Some((_, list)) = find_first_responding(transport, &mut probes, None, seeds, &[], timeout) {
        return Ok(key.unwrap_or(list.key));
    }
    if let Some(probe) = probes.all.iter().find(|probe| probe.outcome == Some(Err(OTHER_KEY_MESSAGE.to_owned()))) {
        let address = probe.address;
        bail!("the node at {address} belongs to a site with another key. Compare the key with `imirror site show`")
    }
    key.with_context(|| {
        let details = probes.all.iter().map(|probe| format!("\n{}", probe.describe_outcome(false, |_| String::new())));
        format!("no node responds with its site key{}", String::from_iter(details))
    })
}
