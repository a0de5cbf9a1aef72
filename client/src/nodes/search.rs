//! Searches for the nodes of a pinned site: sends the requests that `decision.rs` calls for, falls back to mDNS, limits
//! the wait, and records the result in the state.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use imirror_common::node_list::ListRequest;
use imirror_common::site_key::SiteKey;

use super::decision::{NodeListResponse, SearchSnapshot, SearchStep, UsableNode};
use super::probes::{Probes, format_milliseconds};
use super::source::PinnedSite;
use super::state::{NetworkHistory, State};
use super::transport::{HostPort, Response, Transport};
use super::{Choice, NODE_SEARCH_TIMEOUT, Query, Route};

/// How many of the nodes in the state file are probed at the start of a search.
const INITIALLY_PROBED_NODES_MAX: usize = 8;
/// If no usable node is found within this time, the search probes all other nodes in the state file and sends an mDNS
/// query.
const WIDER_SEARCH_DELAY: Duration = Duration::from_millis(50);
/// How long the search waits for responses to its mDNS query.
const MDNS_RESPONSE_TIMEOUT: Duration = Duration::from_millis(150);
/// The search timeout on a network where no node responded last time.
const SHORT_SEARCH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long `SHORT_SEARCH_TIMEOUT` applies after a failed search. Afterwards the full timeout is tried again, in case
/// the nodes are only slow to reach.
const SHORT_SEARCH_PERIOD_SECONDS: u64 = 24 * 3600;
/// Downloads bypass the cache if the round trip to the upstream server is shorter than the round trip to the node by at
/// least this time, and by at least a quarter. The path to such a server cannot lead through the node's network, so a
/// direct download does not use the site's uplink.
const SERVER_ROUND_TRIP_ADVANTAGE_MIN: Duration = Duration::from_millis(5);
/// The longest time spent on measuring the round trip to the upstream server.
const UPSTREAM_MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the setup waits for a node to respond with the site's key.
const SITE_PINNING_TIMEOUT: Duration = Duration::from_secs(5);

/// Chooses a node of the site, and updates `state`. `unix_time` only selects the short or the full search timeout, so a
/// wrong clock does no harm.
pub(super) fn choose(
    transport: &mut impl Transport,
    pin: &PinnedSite,
    state: &mut State,
    query: &Query,
    nonce: String,
    unix_time: u64,
) -> Choice {
    let request = ListRequest { nonce, key: Some(state.key), last_node: state.last_node_id.clone() };
    let mut probes = Probes::new(Some(request.path_and_query()));
    let last_node = state.history_of_network(&transport.network().id()).last_node;
    for address in last_node.iter().chain(state.nodes.iter().take(INITIALLY_PROBED_NODES_MAX)) {
        probes.start(transport, *address);
    }
    for seed in &pin.seeds {
        probes.start_for_host(transport, seed);
    }
    let mut fallback_ends = None;
    loop {
        let (now, network) = (probes.now, transport.network().clone());
        let memory = state.history_of_network(&network.id());
        let mut situation = SearchSnapshot {
            probes: &probes,
            state,
            network: &network,
            memory: &memory,
            except: &query.except,
            is_final: false,
        };
        let deadline = search_deadline(&situation, unix_time);
        situation.is_final = now >= deadline;
        let until = match (situation.next_step(), fallback_ends) {
            (SearchStep::Ask(addresses), _) => {
                addresses.into_iter().for_each(|address| probes.start(transport, address));
                continue;
            }
            (SearchStep::Wait(until), _) => until,
            (SearchStep::Nothing, None) if !situation.is_final && probes.is_pending() && now < WIDER_SEARCH_DELAY => {
                WIDER_SEARCH_DELAY
            }
            (SearchStep::Nothing, None) if !situation.is_final => {
                fallback_ends = Some(start_wider_search(transport, &mut probes, pin, state));
                continue;
            }
            (SearchStep::Nothing, Some(_)) if !situation.is_final && probes.is_pending() => deadline,
            (SearchStep::Nothing, Some(end)) if !situation.is_final && now < end => end,
            (step, _) => {
                let chosen = if let SearchStep::Use(candidate) = step { Some(candidate) } else { None };
                let choice = decide_and_explain_route(transport, &situation, chosen, query);
                let used = chosen.filter(|_| choice.node().is_some()).map(|chosen| chosen.node.id.clone());
                *state = state_after_search(&situation, chosen, unix_time);
                state.last_node_id = used.or(state.last_node_id.take());
                return choice;
            }
        };
        probes.wait(transport, until.min(deadline), |response| parse_node_list_response(&request, response));
    }
}

/// Returns the time at which the search ends.
fn search_deadline(situation: &SearchSnapshot<'_>, unix_time: u64) -> Duration {
    if situation.current_site_key().is_some() || !was_site_unreachable_recently(situation.memory, unix_time) {
        return NODE_SEARCH_TIMEOUT;
    }
    // The short timeout counts from the latest TCP handshake. Otherwise a busy client, or a client whose node is far
    // away, would time out in every search and never return to the full timeout.
    let pending = situation.probes.all.iter().filter(|probe| probe.outcome.is_none());
    let latest_handshake = pending.filter_map(|probe| probe.connected).map(|(since, it)| since + it.round_trip).max();
    let expected_handshake = situation.memory.shortest_round_trip();
    (latest_handshake.max(expected_handshake).unwrap_or_default() + SHORT_SEARCH_TIMEOUT).min(NODE_SEARCH_TIMEOUT)
}

fn was_site_unreachable_recently(memory: &NetworkHistory, unix_time: u64) -> bool {
    memory.unreachable_since.is_some_and(|since| since.abs_diff(unix_time) < SHORT_SEARCH_PERIOD_SECONDS)
}

/// Probes all current and former nodes in the state file, and sends an mDNS query. Returns the time until which mDNS
/// responses can arrive.
fn start_wider_search(
    transport: &mut impl Transport,
    probes: &mut Probes<NodeListResponse>,
    pin: &PinnedSite,
    state: &State,
) -> Duration {
    for address in state.nodes.iter().chain(&state.former_nodes) {
        probes.start(transport, *address);
    }
    // Send no mDNS query if the only nodes that this client has ever known run on this machine.
    let is_local = |seed: &HostPort| seed.host == "localhost" || seed.address().is_some_and(|it| it.ip().is_loopback());
    if pin.seeds.first().is_some_and(is_local) && probes.all.iter().all(|probe| probe.address.ip().is_loopback()) {
        return Duration::ZERO;
    }
    transport.multicast();
    transport.now() + MDNS_RESPONSE_TIMEOUT
}

fn parse_node_list_response(request: &ListRequest, response: Response) -> Result<NodeListResponse, String> {
    match response.status {
        200 => request.verify(&response.body).map(NodeListResponse::List).map_err(|error| error.to_string()),
        404 => Ok(NodeListResponse::NotFound),
        403 => Err("denied access; add this machine to `[clients] allow` on the node".to_owned()),
        status => Err(format!("responded with status {status}")),
    }
}

fn decide_and_explain_route(
    transport: &mut impl Transport,
    situation: &SearchSnapshot<'_>,
    chosen: Option<UsableNode<'_>>,
    query: &Query,
) -> Choice {
    // A long round trip to a node in this machine's subnet means that the node is busy, not that it is far away.
    let is_in_own_subnet = chosen.is_some_and(|chosen| situation.network.is_in_own_subnet(chosen.address.ip()));
    let server = query.server.as_deref().and_then(HostPort::from_url).filter(|_| !is_in_own_subnet);
    let (route, reason) = match (chosen, server) {
        (None, _) => (Route::NoNode, "Downloads bypass the cache, because no node of the site responds.".to_owned()),
        (Some(UsableNode { distance, .. }), Some(server)) if is_upstream_much_nearer(transport, &server, distance) => {
            let distance = format_milliseconds(distance);
            let reason =
                format!("Downloads bypass the cache, because the node is {distance} away and {server} is much nearer.");
            (Route::ServerIsNearer, reason)
        }
        (Some(UsableNode { address, node, .. }), _) => {
            let how = match situation.network.is_own_address(address.ip()) {
                true => "which runs on this machine",
                false => "chosen by weight among the nearest nodes of the site",
            };
            (Route::Node(address.to_string()), format!("Using {} at {address}, {how}.", node.name.escape_debug()))
        }
    };
    let key = situation.current_site_key();
    let describe = |reply: &NodeListResponse| match reply {
        NodeListResponse::List(verified) if Some(verified.list.key) != key => "belongs to another site".to_owned(),
        NodeListResponse::List(verified) => match verified.list.signer_entry() {
            Some(node) => {
                format!("{}, zone {}, weight {}", node.name.escape_debug(), node.zone.escape_debug(), node.weight)
            }
            None => "is draining, and accepts no new clients".to_owned(),
        },
        NodeListResponse::NotFound => "does not serve a signed node list".to_owned(),
    };
    let details = situation.probes.all.iter().map(|probe| probe.describe_outcome(describe));
    Choice { route, explanation: [reason].into_iter().chain(details).collect() }
}

/// Measures whether the upstream `server` is much nearer than a node at `distance`. The server is not contacted if the
/// node is too near for that to be possible.
fn is_upstream_much_nearer(transport: &mut impl Transport, server: &HostPort, distance: Duration) -> bool {
    let limit = distance.saturating_sub(SERVER_ROUND_TRIP_ADVANTAGE_MIN.max(distance / 4));
    if limit.is_zero() {
        return false;
    }
    let mut probes = Probes::<()>::new(None);
    let deadline = transport.now() + UPSTREAM_MEASUREMENT_TIMEOUT;
    probes.start_for_host(transport, server);
    loop {
        if probes.all.iter().any(|probe| probe.connected.is_some_and(|(_, it)| it.round_trip < limit)) {
            return true;
        }
        // Once the server's name is resolved, wait only for `limit`. A slower handshake means that the server is not
        // near enough.
        let until = probes.all.last().map_or(deadline, |probe| deadline.min(probe.started + limit));
        if probes.now >= until || !probes.is_pending() {
            return false;
        }
        probes.wait(transport, until, |_| Ok(()));
    }
}

fn state_after_search(situation: &SearchSnapshot<'_>, chosen: Option<UsableNode<'_>>, unix_time: u64) -> State {
    let (mut state, mut memory) = (situation.state.clone(), situation.memory.clone());
    state.key = situation.current_site_key().unwrap_or(state.key);
    match chosen.map(|chosen| chosen.list).or_else(|| situation.signed_lists_of_site().map(|(_, list)| list).next()) {
        Some(list) => {
            state.record_listed_nodes(situation.addresses_in_probe_order(list));
            memory.unreachable_since = None;
        }
        None if was_site_unreachable_recently(&memory, unix_time) || !situation.is_final => {}
        None => memory.unreachable_since = Some(unix_time),
    }
    for (probe, list) in situation.signed_lists_of_site() {
        if list.signer_entry().is_some_and(|node| node.address == probe.address) {
            state.listed_seeds.extend(probe.names.iter().map(ToString::to_string));
        }
    }
    // A distant node has usually not responded yet, but its TCP handshake already gives a round-trip time to record.
    let candidates = situation.usable_nodes();
    let is_usable = |address: SocketAddr| candidates.iter().any(|it| it.address == address);
    for probe in situation.probes.all.iter().filter(|probe| probe.outcome.is_none() || is_usable(probe.address)) {
        if let Some((_, connection)) = probe.connected.filter(|_| chosen.is_some()) {
            memory.record_round_trip(probe.address, connection.round_trip);
        }
    }
    memory.last_node = chosen.map(|chosen| chosen.address).or(memory.last_node);
    state.record_network_history(memory);
    state
}

/// Returns the settings that pin a site: the site with `key`, or else the site of the first of `seeds` that responds.
///
/// If `key` is given, no node has to respond, so that a disk image can be prepared outside the site's network.
pub(super) fn pin_site(
    transport: &mut impl Transport,
    key: Option<SiteKey>,
    seeds: Vec<HostPort>,
    nonce: String,
) -> anyhow::Result<PinnedSite> {
    let request = ListRequest { nonce, key, last_node: None };
    let mut probes = Probes::new(Some(request.path_and_query()));
    for seed in &seeds {
        probes.start_for_host(transport, seed);
    }
    let key_of = |probes: &Probes<NodeListResponse>, seed: &HostPort| {
        probes.probes_for_host(seed).find_map(|probe| match probe.response()? {
            NodeListResponse::List(verified) if key.is_none() || verified.is_trusted => {
                Some(key.unwrap_or(verified.list.key))
            }
            _ => None,
        })
    };
    let deadline = if key.is_some() { NODE_SEARCH_TIMEOUT } else { SITE_PINNING_TIMEOUT };
    let found = loop {
        let can_respond = |seed: &HostPort| probes.now < deadline && probes.is_pending_for(seed);
        match seeds
            .iter()
            .map(|seed| (seed, key_of(&probes, seed)))
            .find(|(seed, key)| key.is_some() || can_respond(seed))
        {
            Some((_, None)) => {
                probes.wait(transport, deadline, |response| parse_node_list_response(&request, response))
            }
            found => break found.and_then(|(_, key)| key),
        }
    };
    let responder = probes.all.iter().find_map(|probe| Some((probe.address, probe.response()?)));
    match (found.or(key.filter(|_| responder.is_none())), responder) {
        (Some(key), _) => Ok(PinnedSite { key, seeds }),
        (None, Some((address, NodeListResponse::List(_)))) => {
            bail!("the node at {address} belongs to a site with another key. Compare the key with `imirror site show`")
        }
        (None, Some((address, NodeListResponse::NotFound))) => {
            bail!("the server at {address} does not serve a signed node list. If it is an imirror node, upgrade it")
        }
        (None, None) => {
            let details: String =
                probes.all.iter().map(|probe| format!("\n{}", probe.describe_outcome(|_| String::new()))).collect();
            bail!("no node responds with a signed node list{details}")
        }
    }
}
