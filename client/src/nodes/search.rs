//! Searches for the nodes of a pinned site: sends the requests that `decision.rs` calls for, falls back to mDNS, limits
//! the wait, and records the result in the state.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use imirror_common::node_list::ListRequest;
use imirror_common::site_key::SiteKey;

use super::decision::{Candidate, Reply, Situation, Step};
use super::probes::{Probes, milliseconds};
use super::source::Pin;
use super::state::{NetworkMemory, State};
use super::transport::{HostPort, Response, Transport};
use super::{Choice, Query, Route, TIMEOUT};

/// The number of remembered nodes that are asked at the start.
const NODES_ASKED_FIRST: usize = 8;
/// If no node is usable after this time, all other remembered nodes are asked, and the mDNS query is sent.
const FALLBACK_DELAY: Duration = Duration::from_millis(50);
/// The wait for responses to the mDNS query.
const MULTICAST_WAIT: Duration = Duration::from_millis(150);
/// The search timeout on a network where no node responded last time.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
/// How long `SHORT_TIMEOUT` applies before the full timeout is tried again, in case the nodes are only far away.
const SHORT_TIMEOUT_SECONDS: u64 = 24 * 3600;
/// An upstream server must be nearer than the node by this time, and by a quarter of the node's round trip, for
/// downloads to bypass the cache. The path to such a server does not lead through the node's network, so it does not
/// use the site's uplink.
const MIN_SERVER_ROUND_TRIP_ADVANTAGE: Duration = Duration::from_millis(5);
/// The longest time spent on measuring the round trip to the upstream server.
const SERVER_TIMEOUT: Duration = Duration::from_millis(300);
/// The wait for a node during the setup.
const PIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Chooses a node of the site, and updates `state`. `unix_time` may be wrong; it only decides how long to wait.
pub(super) fn choose(
    transport: &mut impl Transport,
    pin: &Pin,
    state: &mut State,
    query: &Query,
    nonce: String,
    unix_time: u64,
) -> Choice {
    let request = ListRequest { nonce, key: Some(state.key), last_node: state.last_node_id.clone() };
    let mut probes = Probes::new(Some(request.target()));
    let last_node = state.network(&transport.network().id()).last_node;
    for address in last_node.iter().chain(state.nodes.iter().take(NODES_ASKED_FIRST)) {
        probes.start(transport, *address);
    }
    for seed in &pin.seeds {
        probes.start_named(transport, seed);
    }
    let mut fallback_ends = None;
    loop {
        let (now, network) = (probes.now, transport.network().clone());
        let memory = state.network(&network.id());
        let mut situation = Situation {
            probes: &probes,
            state,
            network: &network,
            memory: &memory,
            except: &query.except,
            is_final: false,
        };
        let deadline = deadline(&situation, unix_time);
        situation.is_final = now >= deadline;
        let until = match (situation.next_step(), fallback_ends) {
            (Step::Ask(addresses), _) => {
                addresses.into_iter().for_each(|address| probes.start(transport, address));
                continue;
            }
            (Step::Wait(until), _) => until,
            (Step::Nothing, None) if !situation.is_final && probes.is_pending() && now < FALLBACK_DELAY => {
                FALLBACK_DELAY
            }
            (Step::Nothing, None) if !situation.is_final => {
                fallback_ends = Some(fall_back(transport, &mut probes, pin, state));
                continue;
            }
            (Step::Nothing, Some(_)) if !situation.is_final && probes.is_pending() => deadline,
            (Step::Nothing, Some(end)) if !situation.is_final && now < end => end,
            (step, _) => {
                let chosen = if let Step::Use(candidate) = step { Some(candidate) } else { None };
                let choice = conclude(transport, &situation, chosen, query);
                let used = chosen.filter(|_| choice.node().is_some()).map(|chosen| chosen.node.id.clone());
                *state = updated_state(&situation, chosen, unix_time);
                state.last_node_id = used.or(state.last_node_id.take());
                return choice;
            }
        };
        probes.wait(transport, until.min(deadline), |response| interpret(&request, response));
    }
}

/// Returns the time at which the search ends.
fn deadline(situation: &Situation<'_>, unix_time: u64) -> Duration {
    if situation.current_key().is_some() || !was_unreachable_recently(situation.memory, unix_time) {
        return TIMEOUT;
    }
    // The timeout restarts after a TCP handshake. Otherwise a busy client, or one whose node is far away, would stay on
    // the short timeout.
    let pending = situation.probes.all.iter().filter(|probe| probe.outcome.is_none());
    let latest_handshake = pending.filter_map(|probe| probe.connected).map(|(since, it)| since + it.round_trip).max();
    let expected_handshake = situation.memory.shortest_round_trip();
    (latest_handshake.max(expected_handshake).unwrap_or_default() + SHORT_TIMEOUT).min(TIMEOUT)
}

fn was_unreachable_recently(memory: &NetworkMemory, unix_time: u64) -> bool {
    memory.unreachable_since.is_some_and(|since| since.abs_diff(unix_time) < SHORT_TIMEOUT_SECONDS)
}

/// Tries every other way to find a node. Returns the time until which mDNS responses can arrive.
fn fall_back(transport: &mut impl Transport, probes: &mut Probes<Reply>, pin: &Pin, state: &State) -> Duration {
    for address in state.nodes.iter().chain(&state.former_nodes) {
        probes.start(transport, *address);
    }
    // A site that has only ever been on this machine is not looked for on the network.
    let is_local = |seed: &HostPort| seed.host == "localhost" || seed.address().is_some_and(|it| it.ip().is_loopback());
    if pin.seeds.first().is_some_and(is_local) && probes.all.iter().all(|probe| probe.address.ip().is_loopback()) {
        return Duration::ZERO;
    }
    transport.multicast();
    transport.now() + MULTICAST_WAIT
}

fn interpret(request: &ListRequest, response: Response) -> Result<Reply, String> {
    match response.status {
        200 => request.verify(&response.body).map(Reply::List).map_err(|error| error.to_string()),
        404 => Ok(Reply::NotFound),
        403 => Err("refuses this machine; see `[clients] allow` on the node".to_owned()),
        status => Err(format!("responded with status {status}")),
    }
}

fn conclude(
    transport: &mut impl Transport,
    situation: &Situation<'_>,
    chosen: Option<Candidate<'_>>,
    query: &Query,
) -> Choice {
    // A long round trip to a node in this machine's subnet means that the node is busy, not that it is far away.
    let is_on_link = chosen.is_some_and(|chosen| situation.network.is_on_link(chosen.address.ip()));
    let server = query.server.as_deref().and_then(HostPort::of_url).filter(|_| !is_on_link);
    let (route, reason) = match (chosen, server) {
        (None, _) => (Route::NoNode, "Downloads bypass the cache, because no node of the site responds.".to_owned()),
        (Some(Candidate { distance, .. }), Some(server)) if is_server_nearer(transport, &server, distance) => {
            let distance = milliseconds(distance);
            let reason =
                format!("Downloads bypass the cache, because the site is {distance} away and {server} is much nearer.");
            (Route::ServerIsNearer, reason)
        }
        (Some(Candidate { address, node, .. }), _) => {
            let how = match situation.network.is_own(address.ip()) {
                true => "which runs on this machine",
                false => "chosen by weight among the nearest nodes of the site",
            };
            (Route::Node(address.to_string()), format!("Using {} at {address}, {how}.", node.name.escape_debug()))
        }
    };
    let key = situation.current_key();
    let describe = |reply: &Reply| match reply {
        Reply::List(verified) if Some(verified.list.key) != key => "belongs to another site".to_owned(),
        Reply::List(verified) => match verified.list.signer_entry() {
            Some(node) => {
                format!("{}, zone {}, weight {}", node.name.escape_debug(), node.zone.escape_debug(), node.weight)
            }
            None => "is draining".to_owned(),
        },
        Reply::NotFound => "does not serve a signed list".to_owned(),
    };
    let details = situation.probes.all.iter().map(|probe| probe.explain(describe));
    Choice { route, explanation: [reason].into_iter().chain(details).collect() }
}

/// Measures whether the upstream `server` is much nearer than a node at `distance`. The server is not contacted if the
/// node is too near for that to be possible.
fn is_server_nearer(transport: &mut impl Transport, server: &HostPort, distance: Duration) -> bool {
    let limit = distance.saturating_sub(MIN_SERVER_ROUND_TRIP_ADVANTAGE.max(distance / 4));
    if limit.is_zero() {
        return false;
    }
    let mut probes = Probes::<()>::new(None);
    let deadline = transport.now() + SERVER_TIMEOUT;
    probes.start_named(transport, server);
    loop {
        if probes.all.iter().any(|probe| probe.connected.is_some_and(|(_, it)| it.round_trip < limit)) {
            return true;
        }
        // Once the name is resolved, a handshake that takes longer than `limit` is of no interest.
        let until = probes.all.last().map_or(deadline, |probe| deadline.min(probe.started + limit));
        if probes.now >= until || !probes.is_pending() {
            return false;
        }
        probes.wait(transport, until, |_| Ok(()));
    }
}

fn updated_state(situation: &Situation<'_>, chosen: Option<Candidate<'_>>, unix_time: u64) -> State {
    let (mut state, mut memory) = (situation.state.clone(), situation.memory.clone());
    state.key = situation.current_key().unwrap_or(state.key);
    match chosen.map(|chosen| chosen.list).or_else(|| situation.site_lists().map(|(_, list)| list).next()) {
        Some(list) => {
            state.set_nodes(situation.asking_order(list));
            memory.unreachable_since = None;
        }
        None if was_unreachable_recently(&memory, unix_time) || !situation.is_final => {}
        None => memory.unreachable_since = Some(unix_time),
    }
    for (probe, list) in situation.site_lists() {
        if list.signer_entry().is_some_and(|node| node.address == probe.address) {
            state.listed_seeds.extend(probe.names.iter().map(ToString::to_string));
        }
    }
    // A far node has rarely responded by now, but its handshake already shows the distance.
    let candidates = situation.candidates();
    let is_usable = |address: SocketAddr| candidates.iter().any(|it| it.address == address);
    for probe in situation.probes.all.iter().filter(|probe| probe.outcome.is_none() || is_usable(probe.address)) {
        if let Some((_, connection)) = probe.connected.filter(|_| chosen.is_some()) {
            memory.record_round_trip(probe.address, connection.round_trip);
        }
    }
    memory.last_node = chosen.map(|chosen| chosen.address).or(memory.last_node);
    state.set_network(memory);
    state
}

/// Returns the settings that pin a site: the site with `key`, or else the site of the first of `seeds` that responds.
///
/// With a key, no node has to respond, so that an image can be prepared away from the site.
pub(super) fn pin(
    transport: &mut impl Transport,
    key: Option<SiteKey>,
    seeds: Vec<HostPort>,
    nonce: String,
) -> anyhow::Result<Pin> {
    let request = ListRequest { nonce, key, last_node: None };
    let mut probes = Probes::new(Some(request.target()));
    for seed in &seeds {
        probes.start_named(transport, seed);
    }
    let key_of = |probes: &Probes<Reply>, seed: &HostPort| {
        probes.named(seed).find_map(|probe| match probe.response()? {
            Reply::List(verified) if key.is_none() || verified.is_trusted => Some(key.unwrap_or(verified.list.key)),
            _ => None,
        })
    };
    let deadline = if key.is_some() { TIMEOUT } else { PIN_TIMEOUT };
    let found = loop {
        let can_respond = |seed: &HostPort| probes.now < deadline && probes.is_pending_for(seed);
        match seeds
            .iter()
            .map(|seed| (seed, key_of(&probes, seed)))
            .find(|(seed, key)| key.is_some() || can_respond(seed))
        {
            Some((_, None)) => probes.wait(transport, deadline, |response| interpret(&request, response)),
            found => break found.and_then(|(_, key)| key),
        }
    };
    let responder = probes.all.iter().find_map(|probe| Some((probe.address, probe.response()?)));
    match (found.or(key.filter(|_| responder.is_none())), responder) {
        (Some(key), _) => Ok(Pin { key, seeds }),
        (None, Some((address, Reply::List(_)))) => {
            bail!("the node at {address} belongs to a site with another key. Compare the key with `imirror site show`")
        }
        (None, Some((address, Reply::NotFound))) => {
            bail!("the server at {address} does not serve a signed node list. If it is an imirror node, upgrade it")
        }
        (None, None) => {
            let details: String =
                probes.all.iter().map(|probe| format!("\n{}", probe.explain(|_| String::new()))).collect();
            bail!("no node responds with a signed node list{details}")
        }
    }
}
