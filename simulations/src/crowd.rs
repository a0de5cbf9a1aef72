//! A model of many machines that download the same files at once. Each machine runs a node and its only client, so the
//! network between the nodes is all that limits them.
//!
//! Time advances in steps, and a byte moves on by one node in each step. Packets have no headers and are not lost.

use std::time::Duration;

use imirror_protocol::chains::{ChainInput, DownloadProgress};
use imirror_protocol::{Input, Key, LeaseRequestDetails, NodeId, Output};

use crate::download::{Download, DownloadRequest, Offer};
use crate::world::{MILLISECOND, Micros, SECOND, World};

mod lan;

use lan::Flow;
pub use lan::Lan;

/// The number of files that a client requests at once, as apt does.
const PIPELINE_DEPTH: usize = 10;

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
#[derive(Debug, Default)]
pub struct Machine {
    /// The time from the start of the run until the client starts.
    pub delay: Micros,
    /// Whether the node uses only download leases, as a baseline for the chains.
    pub ignores_chains: bool,
    /// Whether the node reports that it is far ahead and very fast.
    pub exaggerates: bool,
    /// The bytes per second that the client's mirror sends on each connection, unless it is the usual, fast mirror.
    pub mirror_rate: Option<u64>,
    /// Whether the run ends without waiting for this machine.
    pub is_excused: bool,
    /// The bytes that the node has of each file that it has started.
    received: Vec<u64>,
    /// The running downloads, each with the number of its file.
    downloads: Vec<(usize, Download)>,
    took: Option<Micros>,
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
    /// The most copies that have crossed a cable between switches in one direction, or the wireless channel.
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

    /// Makes a machine unresponsive for `duration`.
    pub fn freeze(&mut self, node: usize, duration: Micros) {
        self.world.freeze_node(node, duration);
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
            std::mem::take(&mut self.machines[node].downloads).into_iter().for_each(|(_, it)| self.end(node, it));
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
            self.advance_downloads(node, None);
            self.request_files(node);
        }
        while let Some((node, output)) = self.world.crowd_outputs.pop_front() {
            self.carry_out(node, output);
        }
    }

    fn move_bytes(&mut self) {
        let step = self.hop_delay;
        let (mut flows, mut receivers, mut relayed) = (Vec::new(), Vec::new(), Vec::new());
        for (to, machine) in self.machines.iter().enumerate().filter(|(node, _)| self.world.is_responsive(*node)) {
            for (index, (file, download)) in machine.downloads.iter().enumerate() {
                for connection in download.open_connections() {
                    let available = match connection.peer {
                        None => {
                            machine.mirror_rate.map_or(u64::MAX, |rate| connection.range.start + rate * step / SECOND)
                        }
                        Some(peer) if self.world.is_responsive(peer) => self.machines[peer].received[*file],
                        Some(_) => 0,
                    };
                    relayed.extend(connection.peer.map(|peer| (peer, *file)));
                    let wanted = available.min(connection.range.end).saturating_sub(connection.range.start);
                    if wanted > 0 {
                        flows.push(Flow { from: connection.peer, to, wanted, granted: 0 });
                        receivers.push((index, connection.id));
                    }
                }
            }
        }
        self.change_lan(|lan| lan.share(step, &mut flows));
        for (flow, (index, id)) in flows.iter().zip(receivers) {
            let machine = &mut self.machines[flow.to];
            let (file, download) = &mut machine.downloads[index];
            download.receive(&mut self.world.nodes[flow.to], self.world.now, id, flow.granted);
            machine.received[*file] = download.present();
        }
        self.machines
            .iter_mut()
            .flat_map(|it| &mut it.downloads)
            .for_each(|(_, download)| download.has_peer_readers = false);
        for (peer, file) in relayed {
            self.machines[peer]
                .downloads
                .iter_mut()
                .for_each(|(own, download)| download.has_peer_readers |= *own == file);
        }
    }

    /// Advances the downloads of `node`, after the one that `output` concerns has handled it.
    fn advance_downloads(&mut self, node: usize, output: Option<&Output>) {
        let mut downloads = std::mem::take(&mut self.machines[node].downloads);
        for (file, download) in &mut downloads {
            if let Some(output) = output.filter(|output| Download::key_in(output) == Some(download.request.key)) {
                download.handle_output(self.world, output);
            }
            download.advance(self.world, |_, peer| match self.machines[peer].received.get(*file) {
                None => Offer::Nothing,
                Some(received) if *received == self.files[*file].1 => Offer::Cached,
                Some(_) => Offer::RunningDownload,
            });
            download.inputs.drain(..).for_each(|input| self.world.handle_input(node, input));
        }
        downloads.extract_if(.., |(_, download)| download.is_complete()).for_each(|(_, it)| self.end(node, it));
        self.machines[node].downloads = downloads;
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
            let (joins_chain, lease_details) = (!machine.ignores_chains, LeaseRequestDetails::default());
            let mirror = Key(u128::from(machine.mirror_rate.unwrap_or(0)).to_le_bytes());
            let request = DownloadRequest {
                node,
                key,
                size,
                mirror,
                has_digest: true,
                joins_chain,
                replica_of: None,
                lease_details,
            };
            machine.downloads.push((file, Download::new(self.world, request)));
            self.advance_downloads(node, None);
        }
    }

    fn end(&mut self, node: usize, download: Download) {
        let is_stored = download.is_complete();
        if is_stored {
            self.world.handle_input(node, Input::Stored(download.request.key));
        }
        download.finish(self.world, is_stored).into_iter().for_each(|input| self.world.handle_input(node, input));
    }

    fn carry_out(&mut self, node: usize, output: Output) {
        if let Output::MeasureProgress = output {
            let factor = if self.machines[node].exaggerates { 100 } else { 1 };
            let downloads = self.machines[node].downloads.iter().map(|(_, download)| download.progress());
            let reported =
                downloads.map(|progress| DownloadProgress { received: factor * progress.received, ..progress });
            self.world.handle_input(node, Input::Chain(ChainInput::Progress(reported.collect())));
        } else if Download::key_in(&output).is_some() {
            self.advance_downloads(node, Some(&output));
        }
    }
}
