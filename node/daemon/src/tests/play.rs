//! Plays a scenario, either through nodes or with direct requests.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesOrdered, StreamExt};
use http::StatusCode;
use imirror_base::os::{simulation, tasks};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::client::{self, Reception};
use super::mirror::Traffic;
use super::network::SimulatedNetwork;
use super::node::Node;
use super::repository::Version;
use super::scenario::{Client, Event, Expectation, Scenario};

/// The time for the nodes to connect to each other, and later for the metadata to need another revalidation.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// How long the mirrors keep counting after the last client, to reveal attempts that were not cancelled.
const BYTE_COUNTING_TIME: Duration = Duration::from_secs(10);
const REQUEST_COUNTING_TIME: Duration = Duration::from_secs(180);

/// How much longer than a direct client a client stays. This is enough to show the effect of a 30-second timeout.
const OBSERVED_DELAY_MAX: Duration = Duration::from_secs(33);

pub(super) struct Results {
    /// What each of the scenario's clients has received.
    pub(super) receptions: Vec<Reception>,
    /// The traffic of both mirrors for the requested files.
    pub(super) traffic: Traffic,
}

/// Returns what each client receives without a node, if its expectation depends on that.
///
/// A crowd is compared with a single direct client. Requests share the uplink only if they start together and are for
/// different files of one mirror.
pub(super) fn directly(scenario: &mut Scenario) -> Vec<Option<Reception>> {
    if scenario.is_compared_as_a_whole {
        return all_directly(scenario);
    }

    let without_node = |client: &Client| Client { node: 0, ..*client };
    let mut groups: BTreeMap<_, BTreeSet<Client>> = BTreeMap::new();
    for client in scenario.clients.iter().filter(|client| client.expectation == Expectation::SameAsDirect) {
        groups.entry((client.mirror, client.starts_at)).or_default().insert(without_node(client));
    }

    let mut receptions = BTreeMap::new();
    for ((_, starts_at), clients) in groups {
        let network = SimulatedNetwork::new(scenario);
        let events = scenario.events.iter().copied().filter(|(_, event)| event.affects_direct_clients()).collect();
        let request = |client: &Client| client::request_directly(*client, &network, pending::<()>());
        let received = simulation::run(network.clone(), async {
            tasks::spawn("events", apply_events(network.clone(), events));
            sleep(starts_at).await;
            join_all(clients.iter().map(request)).await
        });
        assert!(received.iter().all(|reception| reception.is_complete), "a direct request has failed");
        receptions.extend(clients.into_iter().zip(received));
    }
    scenario.clients.iter().map(|client| receptions.get(&without_node(client)).cloned()).collect()
}

/// Plays the whole scenario without nodes, and makes the resulting traffic its limit.
fn all_directly(scenario: &mut Scenario) -> Vec<Option<Reception>> {
    let network = SimulatedNetwork::new(scenario);
    let receptions = simulation::run(network.clone(), async {
        tasks::spawn("events", apply_events(network.clone(), scenario.events.clone()));
        run_clients(scenario, async |_, client, stop| client::request_directly(client, &network, stop).await).await
    });
    let traffic = total_traffic(scenario, &network);
    scenario.requests_max = Some(traffic.requests);
    let copies = traffic.body_bytes as f64 / scenario_bytes(scenario) as f64;
    scenario.copies_max.get_or_insert(copies);

    let is_compared = |client: &Client| client.expectation == Expectation::SameAsDirect;
    scenario.clients.iter().zip(receptions).map(|(client, it)| is_compared(client).then_some(it)).collect()
}

/// Returns the size of the requested files.
pub(super) fn scenario_bytes(scenario: &Scenario) -> usize {
    let files = scenario.requested_files().into_iter();
    files.filter_map(|file| scenario.repository.content(file, Version::Old)).map(|it| it.len()).sum::<usize>().max(1)
}

/// Makes each client leave once it has clearly failed, because the rest of a trickle would only cost CPU time.
pub(super) fn limit_waits(scenario: &mut Scenario, direct: &[Option<Reception>]) {
    for (client, direct) in scenario.clients.iter_mut().zip(direct) {
        if let Some(direct) = direct {
            client.leaves_after = direct.duration + OBSERVED_DELAY_MAX;
        }
    }
}

pub(super) fn through_nodes(scenario: &Scenario) -> Results {
    let network = SimulatedNetwork::new(scenario);
    simulation::run(network.clone(), async {
        let nodes = start_site(scenario).await;
        download_known_metadata(scenario, &nodes).await;
        for mirror in &network.mirrors {
            mirror.traffic.lock().clear();
        }

        tracing::debug!("time zero of {}", scenario.name);
        tasks::spawn("events", apply_events(network.clone(), scenario.events.clone()));
        let request = async |number, client, stop: BoxFuture<'static, ()>| {
            request_from_node(scenario, &nodes, number, client, stop).await
        };
        let receptions = run_clients(scenario, request).await;

        if scenario.copies_max.is_some() && !scenario.is_compared_as_a_whole {
            sleep(BYTE_COUNTING_TIME).await;
            // One more request costs another copy unless the file has been cached. It comes from a new client,
            // because a repeated request can make a node suspect that its copy is damaged.
            let number = scenario.clients.len();
            request_from_node(scenario, &nodes, number, scenario.clients[number - 1], pending::<()>()).await;
        }
        if scenario.requests_max.is_some() {
            sleep(REQUEST_COUNTING_TIME).await;
        }
        Results { receptions, traffic: total_traffic(scenario, &network) }
    })
}

async fn start_site(scenario: &Scenario) -> Vec<Node> {
    let mut nodes = Vec::new();
    for number in 0..scenario.nodes.len() {
        nodes.push(Node::start(scenario, number).await);
        // Nodes that start together would have all their timers in the same millisecond, and thus in a random order.
        sleep(Duration::from_millis(37)).await;
    }
    sleep(SETTLING_TIME).await;
    assert!(nodes.iter().all(|node| node.connected_peer_count() == nodes.len() - 1), "the site has not formed");
    nodes
}

async fn download_known_metadata(scenario: &Scenario, nodes: &[Node]) {
    for (number, client) in scenario.clients.iter().enumerate() {
        for file in scenario.known_metadata {
            let client = Client { node: client.node, mirror: client.mirror, ..Client::new(*file) };
            let reception = request_from_node(scenario, nodes, number, client, pending::<()>()).await;
            assert!(reception.is_complete && reception.status == Some(StatusCode::OK), "{file:?}: {reception}");
        }
    }
    sleep(SETTLING_TIME).await;
}

async fn apply_events(network: Arc<SimulatedNetwork>, events: Vec<(Duration, Event)>) {
    let zero = Instant::now();
    for (at, event) in events {
        sleep_until(zero + at).await;
        network.apply(event);
    }
}

/// Calls `request` with each client's number, the client, and a future that resolves when the client should leave.
async fn run_clients(
    scenario: &Scenario,
    request: impl AsyncFn(usize, Client, BoxFuture<'static, ()>) -> Reception,
) -> Vec<Reception> {
    let request = &request;
    let must_finish = |client: &Client| client.expectation != Expectation::MayFail;
    let unfinished = &watch::Sender::new(scenario.clients.iter().filter(|client| must_finish(client)).count());
    let clients = scenario.clients.iter().enumerate().map(|(number, client)| async move {
        // The offset makes the clients of a crowd arrive in the same order in every run.
        sleep(client.starts_at + Duration::from_millis(7) * number as u32).await;
        let mut count = unfinished.subscribe();
        let others_have_finished = async move { _ = count.wait_for(|count| *count == 0).await };
        let reception = request(number, *client, Box::pin(others_have_finished)).await;
        if must_finish(client) {
            unfinished.send_modify(|count| *count -= 1);
        }
        reception
    });
    // Unlike `join_all`, this polls only the clients that have been woken.
    clients.collect::<FuturesOrdered<_>>().collect().await
}

async fn request_from_node(
    scenario: &Scenario,
    nodes: &[Node],
    number: usize,
    client: Client,
    stop: impl Future,
) -> Reception {
    let Client { node, mirror, method, file, .. } = client;
    tracing::debug!(node, ?mirror, "client {number} sends {method} {file:?}");
    let reception = client::request(client, scenario.route, nodes[node].connect(number), stop).await;
    tracing::debug!("client {number} got {reception}");
    reception
}

fn total_traffic(scenario: &Scenario, network: &SimulatedNetwork) -> Traffic {
    let mut total = Traffic::default();
    for mirror in &network.mirrors {
        for file in scenario.requested_files() {
            let traffic = mirror.traffic.lock().get(&file).copied().unwrap_or_default();
            total.requests += traffic.requests;
            total.body_bytes += traffic.body_bytes;
        }
    }
    total
}
