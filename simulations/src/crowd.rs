//! A model of many machines that download the same files at once. Each machine runs a node and its only client, so the
//! network between the nodes is all that limits them.
//!
//! Time advances in steps, and a byte moves on by one node in each step. A download reads from one source at a time,
//! and runs no trials of other sources. Packets have no headers and are not lost.

use std::time::Duration;

use imirror_protocol::chains::{Assignment, ChainInput, DownloadProgress, LeaderSource};
use imirror_protocol::{Input, Key, LeaseRequestDetails, NodeId, Output};

use crate::world::{MILLISECOND, Micros, SECOND, World};

mod lan;

use lan::Flow;
pub use lan::Lan;

/// The number of files that a client requests at once, as apt does.
const PIPELINE_DEPTH: usize = 10;

/// The time after which a download gives up on a peer that has lost power, as in the daemon.
const SILENT_PEER_TIMEOUT: Micros = 900 * MILLISECOND;

/// A run stops after this multiple of the time of one copy.
const TIME_LIMIT_FACTOR: f64 = 15.0;

/// The machines of a site, while they download one set of files.
pub struct Crowd<'a> {
    world: &'a mut World,
    /// The time that a node needs to pass a byte on.
    hop_delay: Micros,
    files: Vec<(Key, u64)>,
    /// The machines, by node number.
    pub machines: Vec<Machine>,
    started_at: Micros,
}

/// A node and its client.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The time from the start of the run until the client starts.
    pub delay: Micros,
    /// Whether the node knows only download leases, like a node of version 0.9.
    pub ignores_chains: bool,
    /// Whether the node reports that it is far ahead and very fast.
    pub exaggerates: bool,
    /// Whether the run ends without waiting for this machine.
    pub is_excused: bool,
    /// The bytes that the node has of each file that it has started.
    received: Vec<u64>,
    downloads: Vec<Download>,
    took: Option<Micros>,
}

#[derive(Clone, Copy, Debug)]
struct Download {
    file: usize,
    source: Source,
    is_following: bool,
    /// When the source's first byte can arrive, and later when the source was last known to be up.
    heard_at: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Undecided,
    Upstream,
    Peer(usize),
}

/// The result of a run. Bytes are counted in copies of all files together.
#[derive(Clone, Copy, Debug)]
pub struct CrowdOutcome {
    /// The time of the slowest client, as a multiple of the time of one copy on the uplink.
    pub time: f64,
    /// The copies that have crossed the uplink.
    pub uplink: f64,
    /// The copies that the busiest node has sent.
    pub busiest_node: f64,
    /// The most copies that have crossed a cable between switches in one direction.
    pub busiest_cable: f64,
}

/// Returns `count` sizes that add up to about `total` bytes. As in a real upgrade, a few files have most of the bytes.
pub fn long_tailed_sizes(count: u64, total: u64) -> Vec<u64> {
    // A large prime as the stride spreads the large files over the list.
    let weights = || (0..count).map(|number| (((number + 3) * 7919 % count + 1) as f64).powf(-1.1));
    let sum: f64 = weights().sum();
    weights().map(|weight| (total as f64 * weight / sum) as u64).collect()
}

impl<'a> Crowd<'a> {
    /// Connects the running nodes of `world` by `lan`, and publishes new files with these `sizes`.
    pub fn new(world: &'a mut World, lan: Lan, hop_delay: Micros, sizes: &[u64]) -> Self {
        world.lan = Some(lan);
        let mut new_key = || Key(NodeId::of_public_key(&world.rng.next().to_le_bytes()).0);
        let files = sizes.iter().map(|size| (new_key(), *size)).collect();
        let random_start = |_| Machine { delay: world.rng.next_below(100 * MILLISECOND), ..Machine::default() };
        let machines = (0..world.nodes.len()).map(random_start).collect();
        Self { started_at: world.now, world, hop_delay, files, machines }
    }

    /// Puts all files into the cache of `node`, and waits until gossip has told the others.
    pub fn give_files_to(&mut self, node: usize) {
        self.machines[node].received = self.files.iter().map(|(_, size)| *size).collect();
        self.files.iter().for_each(|(key, _)| self.world.handle_input(node, Input::Stored(*key)));
        self.world.handle_input(node, Input::Imported);
        let lan = self.world.lan.take();
        self.world.run(Duration::from_secs(2));
        self.world.lan = lan;
        self.started_at = self.world.now;
    }

    /// Switches a machine off without notice.
    pub fn cut_power(&mut self, node: usize) {
        self.world.crash_node(node);
        self.machines[node].is_excused = true;
    }

    /// Changes the network.
    pub fn change_lan(&mut self, change: impl FnOnce(&mut Lan)) {
        self.world.lan.as_mut().map(change);
    }

    /// Advances the run by `duration`.
    pub fn run_for(&mut self, duration: Micros) {
        (0..duration / self.hop_delay).for_each(|_| self.step());
    }

    /// Runs until every client that is not excused has all files, and then cancels the remaining downloads.
    pub fn finish(mut self) -> CrowdOutcome {
        let total = self.files.iter().map(|(_, size)| *size as f64).sum::<f64>();
        let bound = total * SECOND as f64 / self.world.lan.as_ref().map_or(1, Lan::uplink_rate) as f64;
        let limit = (TIME_LIMIT_FACTOR * bound) as Micros;
        let slowest = |machines: &[Machine]| {
            machines.iter().filter(|it| !it.is_excused).map(|it| it.took.unwrap_or(limit)).max().unwrap_or(0)
        };
        while slowest(&self.machines) >= limit && self.world.now < self.started_at + limit {
            self.step();
        }
        for node in 0..self.machines.len() {
            self.machines[node].downloads.clone().into_iter().for_each(|download| self.end(node, download, false));
        }
        // Let the nodes notice that they are idle.
        self.machines.iter_mut().for_each(|machine| machine.received.resize(self.files.len(), 0));
        let time = slowest(&self.machines) as f64 / bound;
        self.run_for(SECOND);
        let counters = self.world.lan.take().map(|lan| lan.counters()).unwrap_or_default();
        let [uplink, busiest_node, busiest_cable] = counters.map(|bytes| bytes as f64 / total);
        CrowdOutcome { time, uplink, busiest_node, busiest_cable }
    }

    fn step(&mut self) {
        self.world.run(Duration::from_micros(self.hop_delay));
        self.move_bytes();
        for node in self.world.running_nodes() {
            self.check_downloads(node);
            self.request_files(node);
        }
        while let Some((node, output)) = self.world.crowd_outputs.pop_front() {
            self.carry_out(node, output);
        }
    }

    fn move_bytes(&mut self) {
        let (mut flows, mut files) = (Vec::new(), Vec::new());
        for (to, machine) in self.machines.iter().enumerate().filter(|(node, _)| self.world.is_responsive(*node)) {
            for &Download { file, source, .. } in machine.downloads.iter().filter(|it| it.heard_at <= self.world.now) {
                let (from, available) = match source {
                    Source::Upstream => (None, self.files[file].1),
                    Source::Peer(peer) if self.world.is_responsive(peer) => {
                        (Some(peer), self.machines[peer].received.get(file).copied().unwrap_or(0))
                    }
                    _ => continue,
                };
                if available > machine.received[file] {
                    flows.push(Flow { from, to, wanted: available - machine.received[file], granted: 0 });
                    files.push(file);
                }
            }
        }
        let step = self.hop_delay;
        self.change_lan(|lan| lan.share(step, &mut flows));
        flows.iter().zip(files).for_each(|(flow, file)| self.machines[flow.to].received[file] += flow.granted);
    }

    fn check_downloads(&mut self, node: usize) {
        for index in (0..self.machines[node].downloads.len()).rev() {
            let (download, now) = (self.machines[node].downloads[index], self.world.now);
            let (key, size) = self.files[download.file];
            if self.machines[node].received[download.file] == size {
                self.end(node, download, true);
            } else if let Source::Peer(peer) = download.source {
                if self.world.is_responsive(peer) && download.file < self.machines[peer].received.len() {
                    self.machines[node].downloads[index].heard_at = now.max(download.heard_at);
                } else if now >= download.heard_at + SILENT_PEER_TIMEOUT || self.world.is_responsive(peer) {
                    let peer = self.world.nodes[peer].id;
                    self.set_source(node, key, Source::Undecided, download.is_following);
                    match download.is_following {
                        true => self.report(node, ChainInput::SourceFailed(key, peer)),
                        false => self.lead(node, key, Some(peer)),
                    }
                }
            }
        }
    }

    fn request_files(&mut self, node: usize) {
        let Some(elapsed) = self.world.now.checked_sub(self.started_at + self.machines[node].delay) else { return };
        while self.machines[node].downloads.len() < PIPELINE_DEPTH {
            let machine = &mut self.machines[node];
            let file = machine.received.len();
            let Some(&(key, size)) = self.files.get(file) else {
                machine.took = machine.took.or(machine.downloads.is_empty().then_some(elapsed));
                return;
            };
            machine.received.push(0);
            machine.downloads.push(Download { file, source: Source::Undecided, is_following: false, heard_at: 0 });
            match machine.ignores_chains {
                true => self.lead(node, key, None),
                false => self.report(node, ChainInput::Join { key, size: Some(size) }),
            }
        }
    }

    fn end(&mut self, node: usize, download: Download, is_stored: bool) {
        let progress = self.progress_of(node, &download);
        self.machines[node].downloads.retain(|running| running.file != download.file);
        if is_stored {
            self.world.handle_input(node, Input::Stored(progress.key));
        }
        self.world.handle_input(node, Input::Ended { key: progress.key, stored: is_stored });
        self.report(node, ChainInput::Leave { progress, is_stored });
    }

    fn progress_of(&self, node: usize, download: &Download) -> DownloadProgress {
        let (machine, (key, size)) = (&self.machines[node], self.files[download.file]);
        let source = match download.source {
            Source::Undecided => None,
            Source::Upstream => Some(LeaderSource::Upstream),
            Source::Peer(peer) => Some(LeaderSource::Peer(self.world.nodes[peer].id)),
        };
        let received = machine.received[download.file] * if machine.exaggerates { 100 } else { 1 };
        DownloadProgress { key, size, received, source }
    }

    fn report(&mut self, node: usize, input: ChainInput) {
        self.world.handle_input(node, Input::Chain(input));
    }

    fn download_mut(&mut self, node: usize, key: Key) -> Option<&mut Download> {
        self.machines[node].downloads.iter_mut().find(|download| self.files[download.file].0 == key)
    }

    /// Returns whether the download of `key` reads from outside the chain, or has ended.
    fn is_leading(&mut self, node: usize, key: Key) -> bool {
        self.download_mut(node, key).is_none_or(|it| !it.is_following && it.source != Source::Undecided)
    }

    fn set_source(&mut self, node: usize, key: Key, source: Source, is_following: bool) {
        let latency = if source == Source::Upstream { self.world.network.upstream_latency } else { self.hop_delay };
        let heard_at = self.world.now + latency;
        if let Some(download) = self.download_mut(node, key) {
            *download = Download { source, is_following, heard_at, ..*download };
        }
    }

    fn source_for(&self, peer: Option<NodeId>) -> Source {
        peer.map_or(Source::Upstream, |peer| Source::Peer(self.world.index_of_node(peer)))
    }

    /// Gets a file from a peer that has it, or else requests the download lease.
    fn lead(&mut self, node: usize, key: Key, broken: Option<NodeId>) {
        let Some(plan) = self.world.nodes[node].cluster.as_ref().map(|it| it.plan_download_from_peers(key)) else {
            return;
        };
        let asks_coordinator = self.machines[node].ignores_chains && plan.has_single_source();
        match plan.sources.iter().find(|holder| Some(holder.peer) != broken && !asks_coordinator) {
            Some(holder) => self.set_source(node, key, self.source_for(Some(holder.peer)), false),
            None => {
                self.set_source(node, key, Source::Undecided, false);
                self.request_lease(node, key, broken);
            }
        }
    }

    fn request_lease(&mut self, node: usize, key: Key, broken: Option<NodeId>) {
        self.world.handle_input(node, Input::RequestLease { key, broken, details: LeaseRequestDetails::default() });
    }

    fn handle_lease_response(&mut self, node: usize, key: Key, peer: Option<NodeId>) {
        if self.download_mut(node, key).is_some_and(|it| it.source == Source::Undecided && !it.is_following) {
            self.set_source(node, key, self.source_for(peer), false);
        }
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        match output {
            Output::Assigned { key, assignment: Assignment::Follow(peer) } => {
                self.world.handle_input(node, Input::Ended { key, stored: false });
                self.set_source(node, key, self.source_for(Some(peer)), true);
            }
            Output::Assigned { key, assignment: Assignment::Lead { replaces } } if !self.is_leading(node, key) => {
                self.lead(node, key, replaces);
            }
            Output::InvitedToLead { key, source } => {
                if let Some(&mut Download { source: Source::Peer(leader), .. }) = self.download_mut(node, key) {
                    self.set_source(node, key, self.source_for(source.peer()), false);
                    self.report(node, ChainInput::TookLead(key));
                    self.request_lease(node, key, Some(self.world.nodes[leader].id));
                }
            }
            Output::MeasureProgress => {
                let downloads = self.machines[node].downloads.iter().map(|it| self.progress_of(node, it)).collect();
                self.report(node, ChainInput::Progress(downloads));
            }
            Output::Granted { key, .. } => self.handle_lease_response(node, key, None),
            Output::Follow { key, peer } => self.handle_lease_response(node, key, Some(peer)),
            _ => {}
        }
    }
}
