//! A site in virtual time: the nodes, the network between them, and the event queue.
//!
//! The network delivers streams in order and datagrams in any order. Each message is delayed by latency and by the
//! bytes queued on the sender's link. The network can lose packets and can be partitioned. A crashed node sends
//! nothing, so peers detect the crash by timeouts, as they do with QUIC.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use imirror_protocol::comparison::SourceComparison;
use imirror_protocol::{
    Cluster, Config, ConnectionId, Incarnation, Input, Instant, Key, MessageTransport, NodeId, Output, PeerFault,
};

use crate::crowd::Lan;
use crate::data::DataPlane;
use crate::rng::Rng;
use crate::zones::{MAIN_ZONE, ZoneLink};

/// Microseconds since the start of the simulation.
pub type Micros = u64;

/// One second.
pub const SECOND: Micros = 1_000_000;
/// One millisecond.
pub const MILLISECOND: Micros = 1_000;

/// The idle timeout of a connection.
const CONNECTION_IDLE_TIMEOUT: Micros = 10 * SECOND;
/// Timeout for a connection attempt that gets no response.
const DIAL_TIMEOUT: Micros = SECOND;
/// The same timeout for a workstation. It is as long as the daemon's, because workstations dial many absent peers.
const WORKSTATION_DIAL_TIMEOUT: Micros = 5 * SECOND;
/// The size of the IP, UDP and QUIC headers of each message, in bytes.
const PACKET_HEADER_BYTES: u64 = 48;
/// The maximum number of outputs that a node's state machine may produce for one input. More outputs fail the
/// simulation run.
const STATE_MACHINE_OUTPUTS_MAX: usize = 20_000;

/// The parameters of the simulated network.
#[derive(Clone, Debug)]
pub struct NetworkModel {
    /// The minimum and maximum one-way latency.
    pub latency: (Micros, Micros),
    /// The packet loss rate, in parts per million.
    pub loss: u32,
    /// The bandwidth of each node's link, in bytes per second in each direction.
    pub link_rate: u64,
    /// The bandwidth of the site's uplink, in bytes per second.
    pub uplink: u64,
    /// The round-trip time to upstream.
    pub upstream_latency: Micros,
}

impl Default for NetworkModel {
    fn default() -> Self {
        Self {
            latency: (100, 500),
            loss: 0,
            link_rate: 125_000_000,
            uplink: 12_500_000,
            upstream_latency: 30 * MILLISECOND,
        }
    }
}

/// A simulated machine.
pub struct Node {
    /// The node's ID.
    pub id: NodeId,
    /// The node's state machine, or `None` while the node is down.
    pub cluster: Option<Cluster>,
    /// The offset of the node's monotonic clock from simulation time.
    clock: Micros,
    /// The node's simulated wall clock in milliseconds. It advances at every start of the node, which uses the value as
    /// its incarnation (run number).
    wall_clock: u64,
    started: Micros,
    /// The node's network partition. It can reach only nodes in the same partition.
    pub partition: u8,
    /// The number of the node's zone. See [`crate::zones`].
    pub zone: usize,
    frozen_until: Micros,
    wake: Option<Micros>,
    connections: BTreeMap<NodeId, Vec<u64>>,
    link_free_at: Micros,
    pub(crate) config: Config,
    /// The rates of the sources of all the node's downloads.
    pub(crate) comparison: SourceComparison,
    /// The peers that this node has ever connected to. The set survives a restart, like the daemon's file of peer
    /// addresses.
    known_peers: BTreeSet<usize>,
    /// The bytes that the node has sent in control messages, including packet headers.
    pub sent: u64,
    /// The number of messages that the node has sent, plus the number of its connection attempts.
    pub packets_sent: u64,
    /// The number of times that a timer of the node has fired.
    pub timer_wakeups: u64,
    /// The peers that the node reported as misbehaving, with the reasons.
    pub reported_faults: Vec<(NodeId, PeerFault)>,
    /// The number of times that the node reported that another node uses its ID.
    pub duplicates: u64,
    /// Whether the node has found that it must replace its private key. See [`World::replace_duplicate_keys`].
    pub needs_new_key: bool,
    /// Whether the node advertises objects falsely and serves corrupt bytes. See [`crate::data`].
    pub is_dishonest: bool,
    /// Whether the node's disk stalls every other second.
    pub slow_disk: bool,
    /// Whether the node only takes part in the protocol. Scenarios give it no clients or faults, and checks ignore it.
    pub is_bystander: bool,
}

struct Connection {
    ends: [usize; 2],
    open: [bool; 2],
    /// For each end of the connection, the time at which the last stream message to that end arrives. Later messages
    /// must not arrive earlier, because a stream is ordered.
    last_arrival: [Micros; 2],
    /// The time at which a crash or a partition cut the connection, or `None` while the connection works.
    cut: Option<Micros>,
    /// The stream messages that are held back while the connection is cut.
    held: Vec<(usize, Vec<u8>)>,
}

enum Event {
    Wake(usize),
    Dialled { from: usize, to: usize },
    Connected { at: usize, peer: usize, connection: u64, dialled: bool },
    DialFailed { at: usize, address: SocketAddr, incarnation: u64 },
    Deliver { at: usize, connection: u64, bytes: Vec<u8> },
    Closed { at: usize, connection: u64 },
    TimedOut { connection: u64, cut: Micros },
    UpstreamResponse { at: usize, key: Key, incarnation: u64 },
    DownloadStep,
}

/// The complete state of a simulation.
pub struct World {
    /// The network parameters.
    pub network: NetworkModel,
    /// The link from each other zone to the main zone, by zone number.
    pub(crate) zone_links: BTreeMap<usize, ZoneLink>,
    /// The number of times that a node has declared a running, reachable node dead.
    pub false_deaths: u64,
    /// The current simulation time.
    pub now: Micros,
    /// All nodes, including those that are down.
    pub nodes: Vec<Node>,
    /// The model of caches, downloads and clients.
    pub data: DataPlane,
    /// The switches of a [`crate::crowd::Crowd`], whose model of downloads then replaces `data`.
    pub(crate) lan: Option<Lan>,
    /// The outputs about downloads that the crowd has not carried out yet, each with its node.
    pub(crate) crowd_outputs: VecDeque<(usize, Output)>,
    pub(crate) rng: Rng,
    queue: BinaryHeap<Reverse<(Micros, u64)>>,
    events: BTreeMap<u64, Event>,
    next_event: u64,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    blocked_links: BTreeSet<(usize, usize)>,
    indices: BTreeMap<NodeId, usize>,
    is_download_step_scheduled: bool,
    /// The number of messages delivered.
    pub delivered: u64,
    /// The bytes sent by all nodes, including packet headers, by [`imirror_protocol::message::Message::kind`].
    pub sent_by_kind: BTreeMap<u8, u64>,
    /// A description of each safety check that has failed during the run.
    pub violations: Vec<String>,
    /// A hash of all delivered messages and their times. Two runs with the same seed must produce the same value.
    pub trace: u64,
}

impl World {
    /// Creates a simulation with `count` nodes, all of which are down.
    pub fn new(network: NetworkModel, count: usize, seed: u64) -> Self {
        let mut rng = Rng::seeded(seed);
        let node = |number: usize| Node {
            id: NodeId::of_public_key(&[seed.to_le_bytes(), (number as u64).to_le_bytes()].concat()),
            cluster: None,
            clock: rng.next_below(1 << 40),
            wall_clock: (1 << 40) + rng.next_below(1000),
            started: 0,
            partition: 0,
            zone: MAIN_ZONE,
            frozen_until: 0,
            wake: None,
            connections: BTreeMap::new(),
            link_free_at: 0,
            config: Config { addresses: vec![node_address(number)], ..Config::default() },
            comparison: SourceComparison::new(0),
            known_peers: BTreeSet::new(),
            sent: 0,
            packets_sent: 0,
            timer_wakeups: 0,
            reported_faults: Vec::new(),
            duplicates: 0,
            needs_new_key: false,
            is_dishonest: false,
            slow_disk: false,
            is_bystander: false,
        };
        let nodes: Vec<Node> = (0..count).map(node).collect();
        let indices = nodes.iter().enumerate().map(|(number, node)| (node.id, number)).collect();
        Self {
            network,
            zone_links: BTreeMap::new(),
            false_deaths: 0,
            now: 0,
            nodes,
            data: DataPlane::default(),
            lan: None,
            crowd_outputs: VecDeque::new(),
            rng,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            next_event: 0,
            connections: BTreeMap::new(),
            next_connection: 0,
            blocked_links: BTreeSet::new(),
            indices,
            is_download_step_scheduled: false,
            delivered: 0,
            sent_by_kind: BTreeMap::new(),
            violations: Vec::new(),
            trace: 0,
        }
    }

    /// Changes the configuration that a node uses at its next start.
    pub fn configure_node(&mut self, node: usize, change: impl FnOnce(&mut Config)) {
        change(&mut self.nodes[node].config);
    }

    /// Gives node `to` the identity of node `from`, as if its private key had been copied.
    pub fn copy_node_identity(&mut self, from: usize, to: usize) {
        self.nodes[to].id = self.nodes[from].id;
    }

    /// Gives a new identity to each node that has found that it needs one, as the daemon does. Returns their number.
    pub fn replace_duplicate_keys(&mut self) -> usize {
        let numbers: Vec<usize> = (0..self.nodes.len()).filter(|number| self.nodes[*number].needs_new_key).collect();
        for &number in &numbers {
            let id = NodeId::of_public_key(&self.rng.next().to_le_bytes());
            self.handle_input(number, Input::NewIdentity(id));
            (self.nodes[number].id, self.nodes[number].needs_new_key) = (id, false);
            self.indices.extend(self.nodes.iter().enumerate().map(|(number, node)| (node.id, number)));
        }
        numbers.len()
    }

    /// Starts a node that is down. The node keeps its cache, and knows its configured seeds and the peers from earlier
    /// runs.
    pub fn start_node(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        assert!(node.cluster.is_none(), "the node is already running");
        node.wall_clock += 10_000;
        node.started = self.now;
        let now = Instant::from_micros(self.now + node.clock);
        let cluster = Cluster::new(node.config.clone(), node.id, Incarnation(node.wall_clock), self.rng.next(), now);
        node.cluster = Some(cluster);
        node.comparison = SourceComparison::new(node.id.0[0]);
        node.wake = None;
        let stored: Vec<Key> = self.data.keys_cached_at(number).collect();
        for key in stored {
            self.handle_input(number, Input::Stored(key));
        }
        self.handle_input(number, Input::Tick);
        for other in self.nodes[number].known_peers.clone() {
            self.handle_input(number, Input::Discovered { address: node_address(other), peer: None });
        }
    }

    /// Starts a node whose wall clock has gone back since its previous run.
    pub fn start_with_clock_set_back(&mut self, number: usize) {
        self.jump_wall_clock(number, -50_000);
        self.start_node(number);
    }

    /// Moves a node's wall clock by `millis` milliseconds. This takes effect at its next start.
    pub fn jump_wall_clock(&mut self, number: usize, millis: i64) {
        let node = &mut self.nodes[number];
        node.wall_clock = node.wall_clock.saturating_add_signed(millis);
    }

    /// Announces every node to all others, as mDNS would.
    pub fn announce_all_via_mdns(&mut self) {
        for number in 0..self.nodes.len() {
            self.announce_via_mdns(number);
        }
    }

    /// Makes a node and all other nodes discover each other, as mDNS would.
    pub fn announce_via_mdns(&mut self, number: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != number) {
            self.handle_input(
                other,
                Input::Discovered { address: node_address(number), peer: Some(self.nodes[number].id) },
            );
            self.handle_input(
                number,
                Input::Discovered { address: node_address(other), peer: Some(self.nodes[other].id) },
            );
        }
    }

    /// Makes a workstation discover the running nodes, as its mDNS query does. Idle workstations do not listen for
    /// announcements, so the other nodes discover nothing.
    pub fn search_via_mdns(&mut self, number: usize) {
        for other in self.running_nodes().into_iter().filter(|other| *other != number) {
            if self.can_reach(number, other) {
                let (address, peer) = (node_address(other), Some(self.nodes[other].id));
                self.handle_input(number, Input::Discovered { address, peer });
            }
        }
    }

    /// Stops a node without notifying its peers, like `kill -9`.
    pub fn crash_node(&mut self, number: usize) {
        self.crash_nodes(&[number]);
    }

    /// Like [`Self::crash_node`], but faster for many nodes.
    pub fn crash_nodes(&mut self, numbers: &[usize]) {
        for &number in numbers {
            self.nodes[number].cluster = None;
            self.nodes[number].connections.clear();
            self.data.drop_downloads_of(number);
        }
        self.cut_or_restore_connections();
    }

    /// Shuts a node down cleanly, notifying its peers.
    pub fn shut_down_node(&mut self, number: usize) {
        self.announce_shutdown(number);
        self.crash_node(number);
    }

    /// Makes a node notify its peers and close its connections. The caller then stops the node.
    pub(crate) fn announce_shutdown(&mut self, number: usize) {
        self.handle_input(number, Input::Leave);
        let open: Vec<u64> = self.nodes[number].connections.values().flatten().copied().collect();
        for connection in open {
            // Close the connection after a short delay, as the daemon does, so that the messages that announce the
            // shutdown (`Goodbye`) arrive first.
            self.close_connection(number, connection, 50 * MILLISECOND);
        }
    }

    /// Suspends a node for `micros` microseconds. The node handles its queued events when it resumes.
    pub fn freeze_node(&mut self, number: usize, micros: Micros) {
        let node = &mut self.nodes[number];
        node.frozen_until = node.frozen_until.max(self.now + micros);
    }

    /// Moves a node's monotonic clock forward.
    pub fn jump_monotonic_clock(&mut self, number: usize, micros: Micros) {
        self.nodes[number].clock += micros;
        self.handle_input(number, Input::Tick);
    }

    /// Moves a node to a network partition.
    pub fn set_partition(&mut self, number: usize, partition: u8) {
        self.nodes[number].partition = partition;
        self.cut_or_restore_connections();
    }

    /// Drops all packets between two nodes, as a firewall would. Both nodes still reach all others.
    pub fn block_link(&mut self, first: usize, second: usize) {
        self.blocked_links.extend([(first, second), (second, first)]);
        self.cut_or_restore_connections();
    }

    /// Returns whether packets from node `from` reach node `to`.
    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        let is_blocked = self.blocked_links.contains(&(from, to));
        let (from, to) = (&self.nodes[from], &self.nodes[to]);
        !is_blocked && from.partition == to.partition && from.cluster.is_some() && to.cluster.is_some()
    }

    /// Returns whether a node is running and not frozen.
    pub fn is_responsive(&self, number: usize) -> bool {
        self.nodes[number].cluster.is_some() && self.nodes[number].frozen_until <= self.now
    }

    /// Returns whether a node's disk is responsive at this moment.
    pub fn is_disk_responsive(&self, number: usize) -> bool {
        !self.nodes[number].slow_disk || (self.now / SECOND).is_multiple_of(2)
    }

    /// Returns whether a node has been running without a freeze for at least `micros`.
    pub fn has_been_responsive_for(&self, number: usize, micros: Micros) -> bool {
        let node = &self.nodes[number];
        node.cluster.is_some() && node.frozen_until.max(node.started) + micros <= self.now
    }

    /// Returns the indices of all running nodes, except bystanders.
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|number| self.nodes[*number].cluster.is_some() && !self.nodes[*number].is_bystander)
            .collect()
    }

    /// Returns the index of the node with this ID.
    pub fn index_of_node(&self, id: NodeId) -> usize {
        self.indices[&id]
    }

    /// Advances the simulation by `duration`.
    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration.as_micros() as Micros;
        while let Some(Reverse((at, number))) = self.queue.peek().copied().filter(|Reverse((at, _))| *at <= end) {
            self.queue.pop();
            self.now = at;
            if let Some(event) = self.events.remove(&number) {
                self.handle_event(event);
            }
        }
        self.now = end;
    }

    /// Advances the simulation until `condition` holds, checking every 10 ms at first and less often later.
    /// Returns the elapsed time, or `None` if `limit` is reached first.
    pub fn run_until(&mut self, limit: Duration, mut condition: impl FnMut(&Self) -> bool) -> Option<Duration> {
        let start = self.now;
        while !condition(self) {
            if self.now - start >= limit.as_micros() as Micros {
                return None;
            }
            let waited = self.now - start;
            self.run(Duration::from_micros((waited / 50).max(10 * MILLISECOND)));
        }
        Some(Duration::from_micros(self.now - start))
    }

    /// Passes `input` to a node and carries out the resulting outputs.
    pub fn handle_input(&mut self, number: usize, input: Input) {
        let node = &mut self.nodes[number];
        let now = Instant::from_micros(self.now + node.clock);
        let Some(cluster) = &mut node.cluster else { return };
        cluster.handle(now, input);
        let outputs: Vec<Output> = std::iter::from_fn(|| cluster.poll_output()).collect();
        let deadline = cluster.poll_deadline().map(|at| (at.as_micros() - node.clock).max(self.now));
        if outputs.len() > STATE_MACHINE_OUTPUTS_MAX {
            self.violations
                .push(format!("the state machine produced {} outputs for one input, which is too many", outputs.len()));
        }
        if let Some(at) = deadline.filter(|at| node.wake.is_none_or(|wake| *at < wake)) {
            node.wake = Some(at);
            self.schedule(at, Event::Wake(number));
        }
        for output in outputs {
            self.execute_output(number, output);
        }
    }

    /// Sends arbitrary bytes from node `from` to node `to` on the stream that carries their protocol messages, to
    /// simulate a faulty peer.
    pub fn inject_protocol_bytes(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        let to = self.nodes[to].id;
        self.send(from, to, bytes, MessageTransport::Stream);
    }

    /// Schedules upstream's response to a node's revalidation request.
    fn schedule_revalidation_response(&mut self, number: usize, key: Key) {
        self.data.revalidations += 1;
        let incarnation = self.nodes[number].wall_clock;
        self.schedule(
            self.now + self.network.upstream_latency,
            Event::UpstreamResponse { at: number, key, incarnation },
        );
    }

    fn execute_output(&mut self, number: usize, output: Output) {
        match output {
            Output::Send { to, frame, lane } => self.send(number, to, frame, lane),
            Output::Dial(address) => self.dial(number, address),
            Output::Disconnect { connection, .. } => self.close_connection(number, connection.0, 0),
            Output::Misbehaved { peer, why: fault } => self.nodes[number].reported_faults.push((peer, fault)),
            Output::DuplicateIdentity { needs_new_key } => {
                self.nodes[number].duplicates += 1;
                self.nodes[number].needs_new_key |= needs_new_key;
            }
            Output::Revalidate(key) => self.schedule_revalidation_response(number, key),
            Output::Probe(peer) => self.simulate_speed_test(number, self.index_of_node(peer)),
            Output::MemberDown(peer) => {
                self.false_deaths += u64::from(self.can_reach(number, self.index_of_node(peer)))
            }
            other if self.lan.is_some() => self.crowd_outputs.push_back((number, other)),
            other => self.handle_data_plane_output(number, other),
        }
    }

    fn dial(&mut self, from: usize, address: SocketAddr) {
        self.nodes[from].packets_sent += 1;
        let to = node_index_at_address(address);
        let latency = self.random_latency();
        match to.filter(|to| self.can_reach(from, *to) && !self.rng.random_bool_per_million(self.network.loss)) {
            Some(to) => {
                self.schedule(self.now + latency + self.inter_zone_delay(from, to), Event::Dialled { from, to })
            }
            None => self.schedule_dial_failure(from, address),
        }
    }

    fn schedule_dial_failure(&mut self, at: usize, address: SocketAddr) {
        let incarnation = self.nodes[at].wall_clock;
        let timeout = if self.nodes[at].config.is_workstation { WORKSTATION_DIAL_TIMEOUT } else { DIAL_TIMEOUT };
        self.schedule(self.now + timeout, Event::DialFailed { at, address, incarnation });
    }

    fn send(&mut self, from: usize, to: NodeId, bytes: Vec<u8>, lane: MessageTransport) {
        let node = &mut self.nodes[from];
        let Some(number) = node.connections.get(&to).and_then(|all| all.last()).copied() else { return };
        let size = bytes.len() as u64 + PACKET_HEADER_BYTES;
        node.sent += size;
        node.packets_sent += 1;
        *self.sent_by_kind.entry(bytes.first().copied().unwrap_or_default()).or_default() += size;
        node.link_free_at = node.link_free_at.max(self.now) + size * SECOND / self.network.link_rate;
        let ready = node.link_free_at;
        let Some(ends) = self.connections.get(&number).map(|connection| connection.ends) else { return };
        let end = usize::from(ends[0] == from);
        let (at, link_delay) = (ends[end], self.inter_zone_delay(from, ends[end]));
        let lost = self.rng.random_bool_per_million(self.network.loss + self.inter_zone_loss(from, at));
        let latency =
            self.random_latency() + link_delay + self.lan.as_mut().map_or(0, |lan| lan.carry_message(from, at, size));
        let Some(connection) = self.connections.get_mut(&number) else { return };
        if lane == MessageTransport::Datagram {
            if connection.cut.is_none() && !lost {
                self.schedule(ready + latency, Event::Deliver { at, connection: number, bytes });
            }
        } else if connection.cut.is_some() {
            connection.held.push((end, bytes));
        } else {
            // A lost stream packet is retransmitted after a delay.
            let arrival = ready + latency + if lost { 50 * MILLISECOND + 2 * link_delay } else { 0 };
            connection.last_arrival[end] = connection.last_arrival[end].max(arrival);
            let arrival = connection.last_arrival[end];
            self.schedule(arrival, Event::Deliver { at, connection: number, bytes });
        }
    }

    /// Closes one end of a connection. The other end is notified after `delay`, unless the connection is cut.
    fn close_connection(&mut self, number: usize, id: u64, delay: Micros) {
        let latency = self.random_latency() + delay;
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let end = usize::from(connection.ends[1] == number && connection.open[1]);
        connection.open[end] = false;
        let other = connection.ends[1 - end];
        let reached = connection.cut.is_none();
        self.remove_connection_from_node(number, id);
        if reached {
            self.schedule(self.now + latency, Event::Closed { at: other, connection: id });
        }
    }

    fn remove_connection_from_node(&mut self, number: usize, id: u64) {
        let node = &mut self.nodes[number];
        node.connections.values_mut().for_each(|all| all.retain(|known| *known != id));
        node.connections.retain(|_, all| !all.is_empty());
        if self.connections.get(&id).is_some_and(|connection| connection.open == [false; 2]) {
            self.connections.remove(&id);
        }
    }

    /// Updates which connections can carry packets, after a node has crashed or moved to another network partition.
    fn cut_or_restore_connections(&mut self) {
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            let Some(connection) = self.connections.get(&id) else { continue };
            let [a, b] = connection.ends;
            let is_intact = self.can_reach(a, b) && self.node_has_connection(a, id) && self.node_has_connection(b, id);
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            if is_intact && connection.cut.is_some() {
                connection.cut = None;
                for (end, bytes) in std::mem::take(&mut connection.held) {
                    let at = self.connections[&id].ends[end];
                    self.schedule(self.now + 50 * MILLISECOND, Event::Deliver { at, connection: id, bytes });
                }
            } else if !is_intact && connection.cut.is_none() {
                connection.cut = Some(self.now);
                let cut = self.now;
                // A connection between two workstations has no idle timeout.
                if [a, b].iter().any(|end| !self.nodes[*end].config.is_workstation) {
                    self.schedule(self.now + CONNECTION_IDLE_TIMEOUT, Event::TimedOut { connection: id, cut });
                } else if [a, b].iter().all(|end| !self.node_has_connection(*end, id)) {
                    self.connections.remove(&id);
                }
            }
        }
    }

    fn node_has_connection(&self, number: usize, id: u64) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        let other = connection.ends[usize::from(connection.ends[0] == number)];
        self.nodes[number].connections.get(&self.nodes[other].id).is_some_and(|known| known.contains(&id))
    }

    fn handle_event(&mut self, event: Event) {
        let at = match &event {
            Event::Wake(at)
            | Event::Connected { at, .. }
            | Event::DialFailed { at, .. }
            | Event::Deliver { at, .. }
            | Event::Closed { at, .. }
            | Event::UpstreamResponse { at, .. } => Some(*at),
            Event::Dialled { to, .. } => Some(*to),
            Event::TimedOut { .. } | Event::DownloadStep => None,
        };
        if let Some(until) = at.map(|at| self.nodes[at].frozen_until).filter(|until| *until > self.now) {
            return self.schedule(until, event);
        }
        match event {
            Event::Wake(at) => {
                if self.nodes[at].wake.is_some_and(|wake| wake <= self.now) {
                    self.nodes[at].wake = None;
                    self.nodes[at].timer_wakeups += 1;
                    self.handle_input(at, Input::Tick);
                }
            }
            Event::Dialled { from, to } => self.handle_dial_arrival(from, to),
            Event::Connected { at, peer, connection, dialled } => {
                self.handle_connection_established(at, peer, connection, dialled)
            }
            Event::DialFailed { at, address, incarnation } => {
                if self.nodes[at].wall_clock == incarnation {
                    self.handle_input(at, Input::DialFailed(address));
                }
            }
            Event::Deliver { at, connection, bytes } => self.deliver_message(at, connection, bytes),
            Event::Closed { at, connection } => self.handle_connection_closed(at, connection),
            Event::TimedOut { connection, cut } => {
                if let Some(known) = self.connections.get(&connection).filter(|known| known.cut == Some(cut)) {
                    let ends = known.ends;
                    ends.into_iter().for_each(|end| self.handle_connection_closed(end, connection));
                    self.connections.remove(&connection);
                }
            }
            Event::UpstreamResponse { at, key, incarnation } => {
                if self.nodes[at].wall_clock == incarnation {
                    let version = Some(self.data.version_of(key));
                    let ago = Duration::from_micros(self.network.upstream_latency);
                    self.handle_input(at, Input::Revalidated { key, version, ago });
                }
            }
            Event::DownloadStep => {
                self.is_download_step_scheduled = false;
                self.advance_downloads();
            }
        }
    }

    fn handle_dial_arrival(&mut self, from: usize, to: usize) {
        if !self.can_reach(from, to) {
            return self.schedule_dial_failure(from, node_address(to));
        }
        let id = self.next_connection;
        self.next_connection += 1;
        let (dialler_ready_at, return_delay) = (
            self.now + self.random_latency() + self.inter_zone_delay(from, to),
            self.random_latency() + self.inter_zone_delay(from, to),
        );
        let last = [dialler_ready_at, dialler_ready_at + return_delay];
        let connection =
            Connection { ends: [from, to], open: [true; 2], last_arrival: last, cut: None, held: Vec::new() };
        self.connections.insert(id, connection);
        self.schedule(dialler_ready_at, Event::Connected { at: from, peer: to, connection: id, dialled: true });
        self.schedule(
            dialler_ready_at + return_delay,
            Event::Connected { at: to, peer: from, connection: id, dialled: false },
        );
    }

    fn handle_connection_established(&mut self, at: usize, peer: usize, connection: u64, dialled: bool) {
        if self.nodes[at].cluster.is_none() || !self.connections.contains_key(&connection) {
            return;
        }
        let peer_id = self.nodes[peer].id;
        self.nodes[at].connections.entry(peer_id).or_default().push(connection);
        self.nodes[at].known_peers.insert(peer);
        let id = ConnectionId(connection);
        // Only a server can verify a peer's role.
        let is_workstation = self.nodes[peer].config.is_workstation && !self.nodes[at].config.is_workstation;
        self.handle_input(
            at,
            Input::Connected {
                peer: peer_id,
                connection: id,
                address: Some(node_address(peer)),
                dialled,
                is_workstation,
            },
        );
        if !self.zone_links.is_empty() {
            self.handle_input(at, Input::Paths(vec![(peer_id, self.path_stats_between(at, peer))]));
        }
        if !self.can_reach(at, peer) {
            self.cut_or_restore_connections();
        }
    }

    fn deliver_message(&mut self, at: usize, connection: u64, bytes: Vec<u8>) {
        if !self.node_has_connection(at, connection) {
            return;
        }
        let Some(known) = self.connections.get(&connection) else { return };
        let from = known.ends[usize::from(known.ends[0] == at)];
        let from = self.nodes[from].id;
        self.delivered += 1;
        let sum = bytes.iter().fold(self.now ^ (at as u64) << 48, |sum, byte| sum.rotate_left(5) ^ u64::from(*byte));
        self.trace = Rng::seeded(self.trace ^ sum).next();
        self.handle_input(at, Input::Received { from, bytes });
    }

    fn handle_connection_closed(&mut self, at: usize, connection: u64) {
        let Some(known) = self.connections.get_mut(&connection) else { return };
        let end = usize::from(known.ends[1] == at);
        known.open[end] = false;
        let peer = self.nodes[known.ends[1 - end]].id;
        if self.node_has_connection(at, connection) {
            self.remove_connection_from_node(at, connection);
            self.handle_input(at, Input::Disconnected { peer, connection: ConnectionId(connection) });
        }
    }

    /// Schedules the next time step of the downloads, unless a step is already scheduled.
    pub(crate) fn schedule_download_step(&mut self, after: Micros) {
        if !self.is_download_step_scheduled {
            self.is_download_step_scheduled = true;
            self.schedule(self.now + after, Event::DownloadStep);
        }
    }

    fn random_latency(&mut self) -> Micros {
        let (min, max) = self.network.latency;
        min + self.rng.next_below(max - min + 1)
    }

    fn schedule(&mut self, at: Micros, event: Event) {
        self.next_event += 1;
        self.queue.push(Reverse((at, self.next_event)));
        self.events.insert(self.next_event, event);
    }
}

/// Returns the address of a node.
pub fn node_address(number: usize) -> SocketAddr {
    let [_, _, high, low] = (number as u32).to_be_bytes();
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, high, low)), 3142)
}

fn node_index_at_address(address: SocketAddr) -> Option<usize> {
    match address.ip() {
        IpAddr::V4(ip) if ip.octets()[0] == 10 => {
            let [_, _, high, low] = ip.octets();
            Some(usize::from(u16::from_be_bytes([high, low])))
        }
        _ => None,
    }
}
