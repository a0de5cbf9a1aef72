//! Fault scenarios. After the faults stop, each scenario checks that the site recovers within a time limit, and reports
//! any violations.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use imirror_protocol::{Input, Key, NodeId};
use serde::{Deserialize, Serialize};

use crate::checks::{
    all_nodes_know_object_locations, inventory_copies_are_current, member_lists_are_correct, safety_violations,
};
use crate::rng::Rng;
use crate::world::{MILLISECOND, Micros, SECOND, World, node_address};
use crate::{NetworkModel, report::Series};

mod copies;
mod crowds;
mod school;
mod zones;
pub use copies::{drain, node_loss_and_repair};
pub use crowds::{crowds, upgrade_in_rooms};
pub use school::school_week;
pub use zones::zones;

/// The result of one run of a scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScenarioOutcome {
    /// The name of the scenario.
    pub scenario: String,
    /// The number of nodes.
    pub nodes: usize,
    /// The random seed that reproduces this run.
    pub seed: u64,
    /// The measurements, by name. The name includes the unit.
    pub figures: BTreeMap<String, f64>,
    /// The gossip traffic of an idle site by message kind, in bytes per second per node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub idle_by_kind: BTreeMap<u8, f64>,
    /// The data series for charts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub series: Vec<Series>,
    /// A description of each check that failed. The run passed if this list is empty.
    pub wrongs: Vec<String>,
}

/// The nodes of a scenario. A plain number converts to that many servers.
#[derive(Clone, Copy, Debug)]
pub struct SiteSize {
    /// The number of servers, which get the scenario's clients and faults.
    pub servers: usize,
    /// The number of additional workstations without clients.
    pub idle_workstations: usize,
}

impl From<usize> for SiteSize {
    fn from(servers: usize) -> Self {
        Self { servers, idle_workstations: 0 }
    }
}

/// A function that runs one scenario, given the number of nodes and a random seed.
pub type Scenario = fn(usize, u64) -> ScenarioOutcome;

/// All scenarios with their names.
pub const ALL_SCENARIOS: &[(&str, Scenario)] = &[
    ("cold start", cold_start),
    ("cold start by one address", cold_start_from_one_address),
    ("churn", churn),
    ("split and heal", split_and_heal),
    ("release day", release_day),
    ("crowds", crowds),
    ("upgrade in rooms", upgrade_in_rooms),
    ("rolling upgrade", rolling_upgrade),
    ("lies", dishonest_nodes),
    ("clock jumps", clock_jumps),
    ("slow disk", slow_disk),
    ("drain", drain),
    ("loss and repair", node_loss_and_repair),
    ("zones", zones),
    ("school week", school_week),
];

const MB: u64 = 1 << 20;
/// The time within which the site must recover after the faults stop.
const RECOVERY_TIME_LIMIT: Duration = Duration::from_secs(90);

struct ScenarioRun {
    outcome: ScenarioOutcome,
    world: World,
    rng: Rng,
}

impl ScenarioRun {
    fn new(scenario: &'static str, site: impl Into<SiteSize>, seed: u64, network: NetworkModel) -> Self {
        let SiteSize { servers: nodes, idle_workstations } = site.into();
        let outcome = ScenarioOutcome {
            scenario: scenario.into(),
            nodes,
            seed,
            figures: BTreeMap::new(),
            idle_by_kind: BTreeMap::new(),
            series: Vec::new(),
            wrongs: Vec::new(),
        };
        let mut world = World::new(network, nodes + idle_workstations, seed);
        for node in nodes..nodes + idle_workstations {
            world.nodes[node].is_bystander = true;
            world.configure_node(node, |config| (config.is_workstation, config.seeds) = (true, vec![node_address(0)]));
            world.start_node(node);
        }
        Self { outcome, world, rng: Rng::seeded(!seed) }
    }

    /// Starts all nodes within 100 ms and waits until they agree on the members.
    fn with_running_site(scenario: &'static str, site: impl Into<SiteSize>, seed: u64, network: NetworkModel) -> Self {
        let mut run = Self::new(scenario, site, seed, network);
        run.start_all_nodes();
        run.expect_condition_within(
            "all nodes to discover each other",
            Duration::from_secs(30),
            member_lists_are_correct,
        );
        run
    }

    fn start_all_nodes(&mut self) {
        let nodes = self.outcome.nodes;
        for node in 0..nodes {
            self.world.start_node(node);
            self.world.run(Duration::from_micros(100 * MILLISECOND / nodes as Micros));
        }
        self.world.announce_all_via_mdns();
    }

    fn record_upstream_fetch_measurements(&mut self) {
        let data = &self.world.data;
        let (fetches, redundant) = (data.upstream_fetches.values().sum::<u64>() as f64, data.redundant as f64);
        let objects = data.upstream_fetches.len().max(1) as f64;
        let repeated = data.repeated.clone();
        let (moved, sizes) = data.upstream_fetches.keys().fold((0, 0), |(moved, sizes), key| {
            let bytes = data.upstream_bytes.get(key).copied().unwrap_or(0);
            (moved + bytes, sizes + data.size_of(*key))
        });
        self.record_measurement("bytes from upstream / total object size", moved as f64 / sizes.max(1) as f64);
        repeated.into_iter().for_each(|(reason, count)| self.record_measurement(reason, count as f64 / objects));
        self.record_measurement("upstream downloads per object", fetches / objects);
        self.record_measurement("avoidable upstream downloads per object", redundant / objects);
    }

    fn record_measurement(&mut self, name: &'static str, value: f64) {
        self.outcome.figures.insert(name.into(), value);
    }

    /// Runs until `condition` holds, and records a violation if that takes longer than `limit`. Returns the
    /// elapsed time.
    fn expect_condition_within(
        &mut self,
        description: &'static str,
        limit: Duration,
        condition: impl FnMut(&World) -> bool,
    ) -> Duration {
        let took = self.world.run_until(limit, condition);
        if took.is_none() {
            self.outcome.wrongs.push(format!("timed out after {} s while waiting for {description}", limit.as_secs()));
        }
        took.unwrap_or(limit)
    }

    fn random_running_node(&mut self) -> Option<usize> {
        let running = self.world.running_nodes();
        self.rng.choose(&running).copied()
    }

    /// Checks that the site recovers, then makes all nodes request the same new object at once. Returns the run's
    /// outcome.
    fn check_recovery_and_finish(mut self) -> ScenarioOutcome {
        self.expect_condition_within("all member lists to be correct", RECOVERY_TIME_LIMIT, member_lists_are_correct);
        self.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
        self.expect_condition_within(
            "all nodes to learn their peers' cache contents",
            RECOVERY_TIME_LIMIT,
            inventory_copies_are_current,
        );
        // After a node has failed to respond to a download lease request, its peers ask other nodes for a second, which
        // can cause duplicate downloads. Wait until that period has passed.
        self.world.run(Duration::from_secs(3));
        self.check_site_shares_one_download();
        self.outcome.wrongs.extend(safety_violations(&self.world));
        self.outcome
    }

    fn check_site_shares_one_download(&mut self) {
        let key = key_from_number(u64::MAX);
        self.world.add_upstream_object(key, 2 * MB);
        let honest: Vec<usize> =
            self.world.running_nodes().into_iter().filter(|node| !self.world.nodes[*node].is_dishonest).collect();
        for node in honest {
            self.world.start_client_request(node, key);
        }
        self.expect_condition_within("the download in the final check to finish", RECOVERY_TIME_LIMIT, |world| {
            world.data.is_idle()
        });
        let fetches = self.world.data.upstream_fetches.get(&key).copied().unwrap_or(0);
        let lossy = self.world.network.loss > 0 || self.world.nodes.iter().any(|node| node.is_dishonest);
        if fetches != 1 && !lossy {
            self.outcome
                .wrongs
                .push(format!("one object that all nodes requested was downloaded {fetches} times from upstream"));
        }
        self.expect_condition_within(
            "all nodes to learn which peers have the new object",
            RECOVERY_TIME_LIMIT,
            |world| all_nodes_know_object_locations(world, key),
        );
        self.record_measurement("upstream downloads in the final check", fetches as f64);
    }

    /// Measures the gossip traffic of an idle site, in bytes per second per node.
    fn measure_idle_gossip(&mut self, seconds: u64) -> f64 {
        let sent = |world: &World| world.nodes.iter().map(|node| node.sent).sum::<u64>();
        let (before, kinds_before) = (sent(&self.world), self.world.sent_by_kind.clone());
        self.world.run(Duration::from_secs(seconds));
        let rate = |bytes: u64| bytes as f64 / seconds as f64 / self.outcome.nodes as f64;
        self.outcome.idle_by_kind.clear();
        for (kind, bytes) in &self.world.sent_by_kind {
            let new = rate(bytes - kinds_before.get(kind).copied().unwrap_or(0));
            if new > 0.0 {
                self.outcome.idle_by_kind.insert(*kind, new);
            }
        }
        rate(sent(&self.world) - before)
    }
}

/// Starts all nodes at once, then measures how fast all nodes learn of a cached object and how much an idle site
/// gossips.
pub fn cold_start(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::new("cold start", site, seed, NetworkModel::default());
    run.start_all_nodes();
    let mut points = Vec::new();
    let start = run.world.now;
    let took = run.expect_condition_within("all nodes to discover each other", Duration::from_secs(30), |world| {
        let known: usize = world.running_nodes().iter().map(|node| member_count_seen_by(world, *node)).sum();
        points.push(((world.now - start) as f64 / 1e6, known as f64 / (nodes * (nodes - 1).max(1)) as f64));
        member_lists_are_correct(world)
    });
    run.record_measurement("time to discover all nodes (s)", took.as_secs_f64());
    run.outcome.series.push(Series { name: format!("{nodes} nodes"), points });
    run.record_measurement(
        "startup traffic per node (bytes)",
        run.world.nodes.iter().map(|node| node.sent).sum::<u64>() as f64 / nodes as f64,
    );
    run.world.run(Duration::from_secs(3));
    let stored = key_from_number(1);
    run.world.put_in_cache(0, stored);
    let took = run.expect_condition_within("all nodes to learn of a cached object", Duration::from_secs(10), |world| {
        all_nodes_know_object_locations(world, stored)
    });
    run.record_measurement("time to advertise a cached object (s)", took.as_secs_f64());
    run.world.run(Duration::from_secs(5));
    let gossip = run.measure_idle_gossip(20);
    run.record_measurement("first-minute gossip (B/s per node)", gossip);
    // Nodes keep resending a changed status summary for a minute, so wait before measuring the steady state.
    run.world.run(Duration::from_secs(40));
    let gossip = run.measure_idle_gossip(20);
    run.record_measurement("steady-state gossip (B/s per node)", gossip);
    run.check_recovery_and_finish()
}

/// Starts all nodes at once without mDNS. Each node is configured only with the address of the first node.
pub fn cold_start_from_one_address(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::new("cold start by one address", site, seed, NetworkModel::default());
    for node in 0..nodes {
        run.world.configure_node(node, |config| config.seeds = vec![node_address(0)]);
        run.world.start_node(node);
    }
    let took = run.expect_condition_within(
        "all nodes to discover each other",
        Duration::from_secs(30),
        member_lists_are_correct,
    );
    run.record_measurement("time to discover all nodes (s)", took.as_secs_f64());
    run.check_recovery_and_finish()
}

/// Crashes, freezes and restarts nodes while clients send requests.
pub fn churn(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut network_rng = Rng::seeded(seed ^ 0xc4);
    let network = NetworkModel {
        latency: (100, 200 + network_rng.next_below(4 * MILLISECOND)),
        loss: (network_rng.next_below(3) * 10_000) as u32,
        ..NetworkModel::default()
    };
    let mut run = ScenarioRun::with_running_site("churn", site, seed, network);
    let seeds = vec![node_address(0), node_address(nodes - 1)];
    (0..nodes).for_each(|node| run.world.configure_node(node, |config| config.seeds = seeds.clone()));
    let keys: Vec<Key> = (0..30).map(key_from_number).collect();
    for key in &keys {
        let size = 100_000 + run.rng.next_below(10 * MB);
        run.world.add_upstream_object(*key, size);
    }
    for _ in 0..120 {
        // Skew the requests towards the first few keys.
        let key_index = run.rng.next_below(30) * run.rng.next_below(30) / 30;
        if let Some(node) = run.random_running_node() {
            run.world.start_client_request(node, keys[key_index as usize]);
        }
        let node = run.rng.next_below(nodes as u64) as usize;
        let up = run.world.nodes[node].cluster.is_some();
        match run.rng.next_below(12) {
            0 if up && run.world.running_nodes().len() > 1 => run.world.crash_node(node),
            1 if up && run.world.running_nodes().len() > 1 => run.world.shut_down_node(node),
            2 if up => {
                let micros = run.rng.next_below(6 * SECOND);
                run.world.freeze_node(node, micros);
            }
            3..=7 if !up => run.world.start_node(node),
            8 if up && run.world.is_responsive(node) => {
                // Evict in the same order as the daemon. Objects that other nodes also have go first, and among them
                // the objects that another node is responsible for keeping.
                let mut stored: Vec<Key> = run.world.data.keys_cached_at(node).collect();
                let cluster = run.world.nodes[node].cluster.as_ref();
                let eviction_rank =
                    |key| cluster.map(|cluster| (cluster.peer_copy_count(key) > 0, cluster.is_own_copy_redundant(key)));
                stored.sort_by_key(|key| Reverse(eviction_rank(*key)));
                stored.into_iter().take(3).for_each(|key| run.world.evict(node, key));
            }
            _ => {}
        }
        let pause = run.rng.next_below(SECOND);
        run.world.run(Duration::from_micros(pause));
    }
    (0..nodes)
        .filter(|node| run.world.nodes[*node].cluster.is_none())
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|node| run.world.start_node(node));
    run.record_upstream_fetch_measurements();
    run.check_recovery_and_finish()
}

/// Partitions the site into two halves that keep serving, and then heals the partition.
pub fn split_and_heal(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("split and heal", site, seed, NetworkModel::default());
    let keys: Vec<Key> = (0..10).map(key_from_number).collect();
    keys.iter().for_each(|key| run.world.add_upstream_object(*key, MB));
    for round in 0..2 {
        (0..nodes).filter(|node| node % 2 == 1).for_each(|node| run.world.set_partition(node, 1));
        for key in &keys {
            let node = run.rng.next_below(nodes as u64) as usize;
            run.world.start_client_request(node, *key);
            run.world.run(Duration::from_millis(300));
        }
        let took = run.expect_condition_within(
            "both halves to detect the partition",
            RECOVERY_TIME_LIMIT,
            member_lists_are_correct,
        );
        run.record_measurement("time to detect the partition (s)", took.as_secs_f64() + 3.0);
        // The partition lasts for a random time, which can be shorter or longer than the idle timeout of connections.
        let pause = 1 + run.rng.next_below(20);
        run.world.run(Duration::from_secs(pause));
        (0..nodes).for_each(|node| run.world.set_partition(node, 0));
        let took = run.expect_condition_within(
            "the two halves of the site to merge",
            RECOVERY_TIME_LIMIT,
            member_lists_are_correct,
        );
        run.record_measurement(
            if round == 0 {
                "time to merge after the first partition (s)"
            } else {
                "time to merge after the second partition (s)"
            },
            took.as_secs_f64(),
        );
    }
    run.check_recovery_and_finish()
}

/// Runs the release day scenario, in which twenty clients per node request the same uncached 500 MB object at once.
pub fn release_day(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    release_day_with_load(site, 20 * nodes, 500 * MB, seed)
}

/// Simulates the day of a new release: `clients` clients request the same uncached object of `size` bytes at once.
pub fn release_day_with_load(site: impl Into<SiteSize>, clients: usize, size: u64, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("release day", site, seed, NetworkModel::default());
    let key = key_from_number(1);
    run.world.add_upstream_object(key, size);
    // Every client has a random address and is set up through the same node, which assigns each client the node that it
    // then uses.
    let setup_node = run.rng.next_below(nodes as u64) as usize;
    for client in 0..clients {
        let address = run.rng.next();
        let site = run.world.nodes[setup_node].cluster.as_mut();
        let first = site.and_then(|cluster| cluster.nodes_for_new_client(address).first().copied());
        let node = first.map_or(setup_node, |(id, _)| run.world.index_of_node(id));
        run.world.start_client_request(node, key);
        if client % nodes == 0 {
            run.world.run(Duration::from_millis(10));
        }
    }
    run.expect_condition_within("all clients to receive the object", Duration::from_secs(3600), |world| {
        world.data.is_idle()
    });
    let data = &run.world.data;
    let bytes = data.upstream_bytes.get(&key).copied().unwrap_or(0);
    let served: Vec<u64> = (0..nodes).map(|node| data.served.get(&node).copied().unwrap_or(0)).collect();
    let mean = served.iter().sum::<u64>() as f64 / nodes as f64;
    let busiest = served.iter().copied().max().unwrap_or(0) as f64;
    let mut durations: Vec<f64> = data.request_durations.iter().map(|(_, took)| *took as f64 / 1e6).collect();
    durations.sort_unstable_by(f64::total_cmp);
    let Some(&last) = durations.last() else { return run.outcome };
    let median = durations[durations.len() / 2];
    // Compute the theoretical minimum download time. The uplink carries the object once. Each node's link carries the
    // object once per client and, on average, once more for a peer.
    let mut clients_of = vec![0; nodes];
    data.request_durations.iter().for_each(|(node, _)| clients_of[*node] += 1);
    let uplink_seconds = size as f64 / run.world.network.uplink as f64;
    let minimum_seconds =
        |clients: u64| (((clients + 1) * size) as f64 / run.world.network.link_rate as f64).max(uplink_seconds);
    let minimum = minimum_seconds(clients_of.iter().copied().max().unwrap_or(0));
    let slowdown =
        data.request_durations.iter().map(|(node, took)| *took as f64 / 1e6 / minimum_seconds(clients_of[*node]));
    let slowdown = slowdown.fold(0.0, f64::max);
    let mut sorted: Vec<u64> = served.clone();
    sorted.sort_unstable();
    let points =
        sorted.iter().enumerate().map(|(index, served)| (index as f64 / nodes as f64, *served as f64 / mean)).collect();
    run.outcome.series.push(Series { name: format!("{nodes} nodes"), points });
    run.record_measurement("bytes from upstream / object size", bytes as f64 / size as f64);
    run.record_measurement("bytes sent by the busiest node / mean of all nodes", busiest / mean);
    run.record_measurement("longest download time (s)", last);
    run.record_measurement("longest download time / theoretical minimum", last / minimum);
    run.record_measurement("median download time / theoretical minimum", median / minimum);
    run.record_measurement("highest ratio of download time to the theoretical minimum for the client's node", slowdown);
    if bytes > size * 105 / 100 {
        run.outcome.wrongs.push(format!(
            "the object was downloaded from upstream {:.2} times instead of once",
            bytes as f64 / size as f64
        ));
    }
    run.check_recovery_and_finish()
}

/// Restarts each node with a newer protocol version, one at a time and under load.
pub fn rolling_upgrade(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("rolling upgrade", site, seed, NetworkModel::default());
    run.world.fill_caches_with_old_versions();
    let keys: Vec<Key> = (0..10).map(key_from_number).collect();
    keys.iter().for_each(|key| run.world.add_upstream_object(*key, MB));
    let seeds = vec![node_address(0), node_address(nodes - 1)];
    for node in 0..nodes {
        run.world.configure_node(node, |config| {
            config.versions = *config.versions.start()..=config.versions.end() + 1;
            config.seeds = seeds.clone();
        });
        drain_and_offer_all_objects(&mut run.world, node);
        run.world.run(Duration::from_secs(1));
        run.world.shut_down_node(node);
        for _ in 0..3 {
            let key = keys[run.rng.next_below(10) as usize];
            if let Some(at) = run.random_running_node() {
                run.world.start_client_request(at, key);
            }
            run.world.run(Duration::from_millis(400));
        }
        run.world.start_node(node);
        // Clients send requests to the restarted node as soon as it is up.
        let key = keys[run.rng.next_below(10) as usize];
        run.world.start_client_request(node, key);
        run.world.run(Duration::from_secs(2));
    }
    let fetches: u64 = run.world.data.upstream_fetches.values().sum();
    let objects = run.world.data.upstream_fetches.len();
    run.record_upstream_fetch_measurements();
    if fetches as usize > objects {
        run.outcome.wrongs.push(format!("{objects} objects caused {fetches} upstream downloads instead of one each"));
    }
    run.check_recovery_and_finish()
}

/// Makes one node in five dishonest. These nodes advertise objects falsely, serve corrupt bytes, ignore their download
/// leases and send invalid messages.
pub fn dishonest_nodes(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("lies", site, seed, NetworkModel::default());
    let keys: Vec<Key> = (0..20).map(key_from_number).collect();
    keys.iter().for_each(|key| run.world.add_upstream_object(*key, MB));
    let dishonest_count = (nodes / 5).max(1);
    (0..dishonest_count).for_each(|node| {
        run.world.nodes[node].is_dishonest = true;
        keys.iter().for_each(|key| run.world.put_in_cache(node, *key));
    });
    run.world.run(Duration::from_secs(3));
    for key in &keys {
        for _ in 0..3 {
            let node = dishonest_count + run.rng.next_below((nodes - dishonest_count) as u64) as usize;
            run.world.start_client_request(node, *key);
        }
        let (sender, victim) =
            (run.rng.next_below(dishonest_count as u64) as usize, run.rng.next_below(nodes as u64) as usize);
        let noise: Vec<u8> = (0..run.rng.next_below(40)).map(|_| run.rng.next() as u8).collect();
        run.world.inject_protocol_bytes(sender, victim, noise);
        run.world.run(Duration::from_millis(500));
    }
    run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
    run.record_measurement("corrupt transfers detected", run.world.data.corrupt_transfers as f64);
    run.record_upstream_fetch_measurements();
    run.check_recovery_and_finish()
}

/// Makes clocks jump forward, and restarts nodes with clocks that have gone back.
pub fn clock_jumps(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("clock jumps", site, seed, NetworkModel::default());
    let keys: Vec<Key> = (0..10).map(key_from_number).collect();
    keys.iter().for_each(|key| run.world.add_upstream_object(*key, MB));
    for key in &keys {
        let node = run.rng.next_below(nodes as u64) as usize;
        let jump = 1 << run.rng.next_below(42);
        match run.rng.next_below(3) {
            0 => {
                run.world.crash_node(node);
                run.world.run(Duration::from_millis(500));
                run.world.start_with_clock_set_back(node);
                run.world.announce_via_mdns(node);
            }
            _ => run.world.jump_monotonic_clock(node, jump),
        }
        if let Some(at) = run.random_running_node() {
            run.world.start_client_request(at, *key);
            run.world.revalidate(at, *key, Duration::from_secs(1));
        }
        run.world.run(Duration::from_secs(1));
    }
    run.check_recovery_and_finish()
}

/// Gives one node in five a disk that stalls every other second. Healthy nodes have copies of the same objects.
pub fn slow_disk(site: impl Into<SiteSize>, seed: u64) -> ScenarioOutcome {
    let site @ SiteSize { servers: nodes, .. } = site.into();
    let mut run = ScenarioRun::with_running_site("slow disk", site, seed, NetworkModel::default());
    let keys: Vec<Key> = (0..20).map(key_from_number).collect();
    let slow = (nodes / 5).max(1);
    let random_healthy_node = |rng: &mut Rng| slow + rng.next_below((nodes - slow) as u64) as usize;
    (0..slow).for_each(|node| run.world.nodes[node].slow_disk = true);
    for (number, key) in keys.iter().enumerate() {
        run.world.add_upstream_object(*key, MB);
        run.world.put_in_cache(number % slow, *key);
        let other = random_healthy_node(&mut run.rng);
        run.world.put_in_cache(other, *key);
    }
    run.world.run(Duration::from_secs(3));
    for key in &keys {
        for _ in 0..3 {
            let node = random_healthy_node(&mut run.rng);
            run.world.start_client_request(node, *key);
        }
        run.world.run(Duration::from_millis(300));
    }
    run.expect_condition_within("all downloads to finish", RECOVERY_TIME_LIMIT, |world| world.data.is_idle());
    let slowest = run.world.data.slowest_request_seconds();
    run.record_measurement("longest download time (s)", slowest);
    run.record_upstream_fetch_measurements();
    if !run.world.data.upstream_fetches.is_empty() {
        run.outcome.wrongs.push("an object was downloaded from upstream although a healthy node had cached it".into());
    }
    (0..slow).for_each(|node| run.world.nodes[node].slow_disk = false);
    run.check_recovery_and_finish()
}

fn member_count_seen_by(world: &World, node: usize) -> usize {
    world.nodes[node].cluster.as_ref().map_or(0, |cluster| cluster.members().len())
}

/// Returns a pseudo-random key derived from `number`.
pub fn key_from_number(number: u64) -> Key {
    Key(NodeId::of_public_key(&number.to_le_bytes()).0)
}

/// Starts a drain on `node` and offers all its objects to the other nodes.
fn drain_and_offer_all_objects(world: &mut World, node: usize) {
    let stored: Vec<Key> = world.data.keys_cached_at(node).collect();
    world.handle_input(node, Input::Drain(true));
    stored.into_iter().for_each(|key| world.handle_input(node, Input::Offer(key)));
}
