//! A coarse model of caches, downloads and clients, in which every link has limited bandwidth.
//!
//! All clients and peers that read from a node share its link, and all upstream downloads share the site's uplink. A
//! node that relays a download never has more bytes than its source. A dishonest node (`is_dishonest`) advertises
//! objects that it does not have, serves corrupt bytes, and accepts download leases without downloading. A node detects
//! corrupt bytes immediately, because the daemon verifies every 64 KiB block, and detects a silent peer by a timeout.
//!
//! As in a real site, some files have no digest, and some nodes know only download leases and join no chains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use imirror_protocol::chains::{Assignment, ChainInput, LeaderSource};
use imirror_protocol::download::HeldLease;
use imirror_protocol::message::{PurgeCause, PurgeTarget};
use imirror_protocol::wire::BoundedVec;
use imirror_protocol::{
    DownloadRoute, Input, Key, LeaseRequestDetails, NodeId, ObjectVersion, Output, PeerRequestOutcome,
};

use crate::download::{Download, DownloadRequest, Offer};
use crate::world::{MILLISECOND, Micros, SECOND, World};
use crate::zones::SharedLink;

/// One in this many files has no digest.
const FILES_PER_FILE_WITHOUT_DIGEST: u8 = 4;
/// One in this many nodes joins no chains, like a node of version 0.9.
const NODES_PER_NODE_WITHOUT_CHAINS: usize = 6;
/// A client switches to another node if its node is unresponsive for this long.
const CLIENT_FAILOVER_TIMEOUT: Micros = SECOND;
/// Every request for a download lease must get a response within this time, whatever faults occur.
const LEASE_RESPONSE_TIME_MAX: Micros = 500 * MILLISECOND;
/// A node that has just started or resumed first waits for its peers. For this long, a late response to its request for
/// a download lease therefore does not fail the simulation.
const LEASE_STARTUP_GRACE_PERIOD: Micros = SECOND;
const CACHE_CAPACITY_BYTES: u64 = 100 << 30;

/// The caches, downloads and clients of all simulated nodes.
#[derive(Default)]
pub struct DataPlane {
    sizes: BTreeMap<Key, u64>,
    /// For content that can be requested both by digest and by URL, maps the digest's cache key to the URL's cache key.
    aliases: BTreeMap<Key, Key>,
    /// The bytes that have crossed each zone's link in either direction, by key and zone.
    pub link_bytes: BTreeMap<(Key, usize), u64>,
    stored: BTreeMap<usize, BTreeSet<Key>>,
    downloads: BTreeMap<(usize, Key), Box<Download>>,
    /// The running downloads whose files are only passed on to their readers.
    temporary: BTreeSet<(usize, Key)>,
    client_requests: Vec<ClientRequest>,
    /// The bytes downloaded from upstream, by key.
    pub upstream_bytes: BTreeMap<Key, u64>,
    /// The number of upstream downloads started, by key.
    pub upstream_fetches: BTreeMap<Key, u64>,
    /// The number of upstream downloads that started without the other nodes' knowledge, because no node responded to
    /// the request for a download lease.
    pub unshared_fetches: u64,
    /// The number of upstream downloads started while a reachable node had the object or was downloading it.
    pub redundant: u64,
    /// The number of repeated downloads of objects that no reachable node had any more, by reason.
    pub repeated: BTreeMap<&'static str, u64>,
    /// The number of revalidation requests sent upstream.
    pub revalidations: u64,
    /// The number of times that a node used a recent revalidation result of the site instead of sending its own request
    /// upstream.
    pub shared_revalidations: u64,
    /// The bytes that each node has sent to clients and peers.
    pub served: BTreeMap<usize, u64>,
    /// The bytes that each node has sent to peers.
    pub sent_to_peers: BTreeMap<usize, u64>,
    /// The serving node and the duration of each client request, in order of completion.
    pub request_durations: Vec<(usize, Micros)>,
    /// The number of times that a client had to switch to another node.
    pub retries: u64,
    /// The completed handovers of objects from draining nodes. Each has the draining node, the object's key, and the
    /// node that took the object, if any.
    pub handovers: Vec<(usize, Key, Option<NodeId>)>,
    /// The result of each purge: the number of objects removed on other nodes, the number of nodes that removed any,
    /// and the number of nodes that did not respond.
    pub purged: Vec<(u64, u32, usize)>,
    /// The number of times that corrupt data was detected.
    pub corrupt_transfers: u64,
    /// The keys of the objects that at least one node has evicted from its cache.
    evicted: BTreeSet<Key>,
    /// Whether old versions, which any new file displaces, fill the rest of every cache.
    are_caches_full: bool,
    /// The nodes whose caches have nothing that a copy may displace.
    pub refusing_nodes: BTreeSet<usize>,
    /// The node and the key of each offer that one of `refusing_nodes` has received.
    pub refused_copies: Vec<(usize, Key)>,
    next_load_report_at: Micros,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DownloadCause {
    Client,
    /// Another node has asked this one to download on its behalf.
    Delegation,
    ReplicaOf(NodeId),
}

#[derive(Debug)]
struct ClientRequest {
    node: usize,
    key: Key,
    received: u64,
    started_at: Micros,
    progress_at: Micros,
}

impl DataPlane {
    /// Returns the keys in a node's cache.
    pub fn keys_cached_at(&self, node: usize) -> impl Iterator<Item = Key> {
        self.stored.get(&node).into_iter().flatten().copied()
    }

    /// Returns the size of the object for `key`, in bytes.
    pub fn size_of(&self, key: Key) -> u64 {
        self.sizes.get(&key).copied().unwrap_or(0)
    }

    /// Returns the nodes that have `key` in their cache.
    pub fn nodes_with_object(&self, key: Key) -> Vec<usize> {
        self.stored.iter().filter(|(_, keys)| keys.contains(&key)).map(|(node, _)| *node).collect()
    }

    /// Returns the nodes that are downloading `key` from upstream.
    pub fn nodes_reading_upstream(&self, key: Key) -> impl Iterator<Item = usize> {
        let downloads = self.downloads.values().filter(move |download| download.request.key == key);
        downloads.filter(|it| it.progress().source == Some(LeaderSource::Upstream)).map(|it| it.request.node)
    }

    /// Returns the subset of `nodes` that have `key` in their cache.
    pub fn nodes_with_object_among(&self, key: Key, nodes: &[usize]) -> Vec<usize> {
        nodes.iter().copied().filter(|node| self.has_cached(*node, key)).collect()
    }

    /// Returns the duration of the slowest client request, in seconds.
    pub fn slowest_request_seconds(&self) -> f64 {
        self.request_durations.iter().map(|(_, took)| *took).max().unwrap_or(0) as f64 / 1e6
    }

    /// Returns whether `node` has no downloads and no waiting clients.
    pub fn is_node_idle(&self, node: usize) -> bool {
        let is_downloading = self.downloads.keys().any(|(at, _)| *at == node);
        !is_downloading && !self.client_requests.iter().any(|request| request.node == node)
    }

    /// Returns whether the whole site has no downloads and no waiting clients.
    pub fn is_idle(&self) -> bool {
        self.downloads.is_empty() && self.client_requests.is_empty()
    }

    pub(crate) fn version_of(&self, key: Key) -> ObjectVersion {
        ObjectVersion(key.0)
    }

    /// Drops the running downloads of a crashed node. The node keeps its cached objects.
    pub(crate) fn drop_downloads_of(&mut self, node: usize) {
        self.downloads.retain(|(at, _), _| *at != node);
    }

    fn has_cached(&self, node: usize, key: Key) -> bool {
        self.stored.get(&node).is_some_and(|keys| keys.contains(&key))
    }

    /// Returns how many bytes of `key` can be read from `node` now.
    fn readable_bytes(&self, node: usize, key: Key) -> Option<u64> {
        let bytes_for = |key: Key| match self.has_cached(node, key) {
            true => self.sizes.get(&key).copied(),
            false => self.downloads.get(&(node, key)).map(|download| download.present()),
        };
        let other_key =
            |(digest, url): (&Key, &Key)| [(*digest, *url), (*url, *digest)].into_iter().find(|(one, _)| *one == key);
        bytes_for(key).or_else(|| bytes_for(self.aliases.iter().find_map(other_key)?.1))
    }
}

impl World {
    /// Makes an object of `size` bytes available upstream.
    pub fn add_upstream_object(&mut self, key: Key, size: u64) {
        self.data.sizes.insert(key, size);
    }

    /// Makes an object available upstream. Some nodes request the object by its digest, and others by its URL.
    pub fn add_upstream_object_with_url(&mut self, digest: Key, url: Key, size: u64) {
        self.data.sizes.extend([(digest, size), (url, size)]);
        self.data.aliases.insert(digest, url);
    }

    /// Puts an object into a node's cache without a download.
    pub fn put_in_cache(&mut self, node: usize, key: Key) {
        self.data.stored.entry(node).or_default().insert(key);
        self.handle_input(node, Input::Stored(key));
    }

    /// Fills all caches with old versions, so that no node reports any free space from now on.
    pub fn fill_caches_with_old_versions(&mut self) {
        self.data.are_caches_full = true;
        self.report_node_loads(true);
    }

    /// Starts a site-wide purge of `key` on `node`, as an operator would.
    pub fn purge(&mut self, node: usize, key: Key) {
        self.evict(node, key);
        let (id, target) = (self.rng.next(), PurgeTarget::Keys(BoundedVec::truncated([key])));
        self.handle_input(node, Input::Purge { id, target, cause: PurgeCause::Purged, response: true });
    }

    /// Evicts an object from a node's cache.
    pub fn evict(&mut self, node: usize, key: Key) {
        if self.data.stored.get_mut(&node).is_some_and(|keys| keys.remove(&key)) {
            self.data.evicted.insert(key);
            self.handle_input(node, Input::Removed(key));
        }
    }

    /// Sends a client request for `key` to `node`.
    pub fn start_client_request(&mut self, node: usize, key: Key) {
        self.data.client_requests.push(ClientRequest {
            node,
            key,
            received: 0,
            started_at: self.now,
            progress_at: self.now,
        });
        self.handle_client_request(node, key);
        self.schedule_download_step(MILLISECOND);
    }

    /// Makes `node` check whether any node has revalidated `key` with upstream within the last `age`, as a client
    /// request would.
    pub fn revalidate(&mut self, node: usize, key: Key, age: Duration) {
        self.handle_input(node, Input::QueryFreshness { key, age });
    }

    fn handle_client_request(&mut self, node: usize, key: Key) {
        // A frozen node cannot handle the request now. After the node resumes, `update_client_requests` finds the
        // waiting client and starts the download.
        if !self.is_responsive(node) {
            return;
        }
        self.handle_input(node, Input::Requested(key));
        if !self.data.has_cached(node, key) && !self.data.downloads.contains_key(&(node, key)) {
            self.begin_download(node, key, DownloadCause::Client);
        }
    }

    fn begin_download(&mut self, node: usize, key: Key, cause: DownloadCause) {
        let Some(cluster) = &self.nodes[node].cluster else { return };
        match cause == DownloadCause::Client && !cluster.plan_download_from_peers(key).keep {
            true => self.data.temporary.insert((node, key)),
            false => self.data.temporary.remove(&(node, key)),
        };
        let (size, alias) = (self.data.sizes.get(&key).copied().unwrap_or(1), self.data.aliases.get(&key).copied());
        let is_url =
            key.0[0].is_multiple_of(FILES_PER_FILE_WITHOUT_DIGEST) || self.data.aliases.values().any(|it| *it == key);
        let has_digest = alias.is_some() || !is_url;
        let request = DownloadRequest {
            node,
            key,
            size,
            mirror: Key([0; 16]),
            has_digest,
            joins_chain: has_digest
                && cause == DownloadCause::Client
                && !(node + 1).is_multiple_of(NODES_PER_NODE_WITHOUT_CHAINS),
            replica_of: if let DownloadCause::ReplicaOf(peer) = cause { Some(peer) } else { None },
            lease_details: LeaseRequestDetails { alias, size: Some(size), can_delegate: true },
        };
        self.data.downloads.insert((node, key), Box::new(Download::new(self, request)));
        self.advance_download(node, key, None);
        self.schedule_download_step(MILLISECOND);
    }

    /// Advances a download, after it has handled `output`.
    fn advance_download(&mut self, node: usize, key: Key, output: Option<&Output>) {
        let Some(mut download) = self.data.downloads.remove(&(node, key)) else {
            if let Some(Output::Granted { .. } | Output::Routed { .. }) = output {
                self.handle_input(node, Input::Ended { key, stored: false });
            }
            return;
        };
        output.into_iter().for_each(|output| download.handle_output(self, output));
        download.advance(self, |world, peer| match world.data.has_cached(peer, key) {
            true if world.nodes[peer].is_dishonest => Offer::Corrupt,
            true => Offer::Cached,
            false => world.data.readable_bytes(peer, key).map_or(Offer::Nothing, |_| Offer::RunningDownload),
        });
        if std::mem::take(&mut download.upstream_requests) > 0 && !self.nodes[node].is_dishonest {
            self.count_upstream_fetch(node, key);
        }
        if self.nodes[node].is_dishonest && download.lease != HeldLease::None {
            download.inputs.push(Input::Progress(key));
        }
        self.check_lease_response_time(&mut download);
        let inputs = std::mem::take(&mut download.inputs);
        self.data.downloads.insert((node, key), download);
        for input in inputs {
            self.data.corrupt_transfers +=
                u64::from(matches!(input, Input::RequestFinished { outcome: PeerRequestOutcome::Wrong, .. }));
            self.handle_input(node, input);
        }
    }

    /// Carries out a state machine output that concerns caches or downloads.
    pub(crate) fn handle_data_plane_output(&mut self, node: usize, output: Output) {
        if let Some(key) = Download::key_in(&output) {
            // Other nodes may depend on the copy of a node whose source the tracker or the coordinator has chosen.
            if !matches!(output, Output::Assigned { assignment: Assignment::Lead { replaces: None }, .. }) {
                self.data.temporary.remove(&(node, key));
            }
            self.advance_download(node, key, Some(&output));
        }
        match output {
            Output::Granted { shared, .. } => self.data.unshared_fetches += u64::from(!shared),
            Output::Routed { key, route: DownloadRoute::Parent(parent) } => {
                let parent = self.index_of_node(parent);
                if self.is_responsive(parent) && self.data.readable_bytes(parent, key).is_none() {
                    self.begin_download(parent, key, DownloadCause::Delegation);
                }
            }
            Output::MeasureProgress => {
                let downloads = self.data.downloads.range((node, Key([0; 16]))..(node + 1, Key([0; 16])));
                let progress = downloads.map(|(_, download)| download.progress()).collect();
                self.handle_input(node, Input::Chain(ChainInput::Progress(progress)));
            }
            Output::Copy { key, from } => {
                if self.data.has_cached(node, key) || self.data.downloads.contains_key(&(node, key)) {
                    let done = self.data.has_cached(node, key);
                    self.handle_input(node, Input::Copied { key, done });
                } else if self.data.refusing_nodes.contains(&node) {
                    self.data.refused_copies.push((node, key));
                    self.handle_input(node, Input::Copied { key, done: false });
                } else {
                    self.begin_download(node, key, DownloadCause::ReplicaOf(from));
                }
            }
            Output::HandedOver { key, to } => self.data.handovers.push((node, key, to)),
            Output::Fresh { .. } => self.data.shared_revalidations += 1,
            Output::Purge { id, target: PurgeTarget::Keys(keys), .. } => {
                let cached_count = keys.iter().filter(|key| self.data.has_cached(node, **key)).count();
                keys.iter().for_each(|key| self.evict(node, *key));
                self.handle_input(node, Input::Purged { id, objects: cached_count as u64 });
            }
            Output::PurgeFinished { objects, nodes, silent, .. } => {
                self.data.purged.push((objects, nodes, silent.len()));
            }
            _ => {}
        }
    }

    fn count_upstream_fetch(&mut self, node: usize, key: Key) {
        let (is_redundant, reason) = (self.is_upstream_download_redundant(node, key), self.refetch_reason(key));
        *self.data.upstream_fetches.entry(key).or_default() += 1;
        self.data.redundant += u64::from(is_redundant);
        if self.data.upstream_fetches[&key] > 1 && !is_redundant {
            *self.data.repeated.entry(reason).or_default() += 1;
        }
    }

    /// Returns the label of the measurement that counts a repeated upstream download of `key`. The label states why no
    /// copy was available in the site.
    fn refetch_reason(&self, key: Key) -> &'static str {
        if !self.data.nodes_with_object(key).is_empty() {
            "repeated downloads per object: no node with a copy was reachable"
        } else if self.data.evicted.contains(&key) {
            "repeated downloads per object: the last copy was evicted"
        } else {
            "repeated downloads per object: the downloading node failed"
        }
    }

    fn is_upstream_download_redundant(&self, node: usize, key: Key) -> bool {
        let downloading: Vec<usize> = self.data.nodes_reading_upstream(key).collect();
        let is_usable =
            |other: usize| self.can_reach(node, other) && self.is_responsive(other) && !self.nodes[other].is_dishonest;
        (0..self.nodes.len()).any(|other| {
            other != node && is_usable(other) && (self.data.has_cached(other, key) || downloading.contains(&other))
        })
    }

    /// Advances all transfers by one time step.
    pub(crate) fn advance_downloads(&mut self) {
        if self.data.is_idle() {
            return self.report_node_loads(true);
        }
        let step = match self.data.downloads.len() + self.data.client_requests.len() {
            0..=64 => 5 * MILLISECOND,
            // The step is also the delay of each hop, so a longer one makes the end of a long chain time out.
            _ => 20 * MILLISECOND,
        };
        self.transfer_bytes_for_step(step);
        self.check_all_downloads();
        self.update_client_requests();
        self.report_node_loads(false);
        self.schedule_download_step(step);
    }

    fn transfer_bytes_for_step(&mut self, step: Micros) {
        let now = self.now;
        let can_work = |node: usize| self.is_responsive(node) && self.is_disk_responsive(node);
        let (mut flows, mut relayed) = (Vec::new(), BTreeSet::new());
        for (&(node, key), download) in self.data.downloads.iter().filter(|((node, _), _)| can_work(*node)) {
            for connection in download.open_connections() {
                relayed.extend(connection.peer.map(|peer| (peer, key)));
                let available = match connection.peer {
                    _ if self.nodes[connection.peer.unwrap_or(node)].is_dishonest => None,
                    None => Some(u64::MAX),
                    Some(peer) => {
                        self.data.readable_bytes(peer, key).filter(|_| self.can_reach(node, peer) && can_work(peer))
                    }
                };
                let wanted = available.unwrap_or(0).min(connection.range.end).saturating_sub(connection.range.start);
                flows.extend((wanted > 0).then_some((node, connection.peer, key, connection.id, wanted)));
            }
        }
        let active_requests: Vec<usize> = (0..self.data.client_requests.len())
            .filter(|index| {
                let request = &self.data.client_requests[*index];
                self.is_responsive(request.node)
                    && self.is_disk_responsive(request.node)
                    && self
                        .data
                        .readable_bytes(request.node, request.key)
                        .is_some_and(|available| available > request.received)
            })
            .collect();
        let mut users: BTreeMap<usize, u64> = BTreeMap::new();
        flows.iter().filter_map(|(_, source, ..)| *source).for_each(|peer| *users.entry(peer).or_default() += 1);
        active_requests.iter().for_each(|index| *users.entry(self.data.client_requests[*index].node).or_default() += 1);
        let mut link_users: BTreeMap<SharedLink, u64> = BTreeMap::new();
        for (node, source, ..) in &flows {
            self.shared_links_crossed(*source, *node)
                .into_iter()
                .for_each(|it| *link_users.entry(it).or_default() += 1);
        }
        let link_bytes_per_step = self.network.link_rate * step / SECOND;
        self.data.downloads.iter_mut().for_each(|(id, download)| download.has_peer_readers = relayed.contains(id));
        for (node, source, key, id, wanted) in flows {
            let share = source.map_or(u64::MAX, |peer| link_bytes_per_step / users[&peer]);
            let bottlenecks = self.shared_links_crossed(source, node);
            let share = bottlenecks
                .iter()
                .map(|it| self.bandwidth_of(*it) * step / SECOND / link_users[it])
                .fold(share, u64::min);
            let Some(download) = self.data.downloads.get_mut(&(node, key)) else { continue };
            let bytes = share.clamp(1, wanted);
            download.receive(&mut self.nodes[node], now, id, bytes);
            match source {
                Some(peer) => {
                    *self.data.served.entry(peer).or_default() += bytes;
                    *self.data.sent_to_peers.entry(peer).or_default() += bytes;
                }
                None => *self.data.upstream_bytes.entry(key).or_default() += bytes,
            }
            for bottleneck in bottlenecks {
                if let SharedLink::LinkInto(zone) | SharedLink::LinkOutOf(zone) = bottleneck {
                    *self.data.link_bytes.entry((key, zone)).or_default() += bytes;
                }
            }
        }
        for index in active_requests {
            let (node, key) = (self.data.client_requests[index].node, self.data.client_requests[index].key);
            let available = self.data.readable_bytes(node, key).unwrap_or(0);
            let request = &mut self.data.client_requests[index];
            let bytes =
                (link_bytes_per_step / users[&node].max(1)).max(1).min(available.saturating_sub(request.received));
            request.received += bytes;
            request.progress_at = now;
            *self.data.served.entry(node).or_default() += bytes;
        }
    }

    fn check_all_downloads(&mut self) {
        let running = self.data.downloads.iter().filter(|((node, _), _)| self.is_responsive(*node));
        let states: Vec<_> =
            running.map(|(id, download)| (*id, download.is_complete() || download.has_failed)).collect();
        for ((node, key), has_ended) in states {
            if has_ended { self.end_download(node, key) } else { self.advance_download(node, key, None) }
        }
    }

    fn check_lease_response_time(&mut self, download: &mut Download) {
        let (node, now) = (download.request.node, self.now);
        let Some((since, cluster)) = download.awaits_lease_since.zip(self.nodes[node].cluster.as_ref()) else { return };
        let waited = now.saturating_sub(since + cluster.extra_lease_response_time().as_micros() as Micros);
        if waited > LEASE_RESPONSE_TIME_MAX
            && self.has_been_responsive_for(node, LEASE_RESPONSE_TIME_MAX + LEASE_STARTUP_GRACE_PERIOD)
        {
            self.violations
                .push(format!("node {node} waited {waited} µs for a download lease (simulation time: {now} µs)"));
            download.awaits_lease_since = None;
        }
    }

    fn end_download(&mut self, node: usize, key: Key) {
        // The peers that read a temporary file keep it open until they have all of it.
        let is_temporary = self.data.temporary.contains(&(node, key));
        let Some(download) = self.data.downloads.remove(&(node, key)) else { return };
        let is_stored = download.is_complete() && !is_temporary;
        if is_stored {
            self.put_in_cache(node, key);
        } else if download.is_complete() && download.has_peer_readers {
            self.data.downloads.insert((node, key), download);
            return;
        } else if download.is_complete() {
            let requests = self.data.client_requests.iter_mut().filter(|it| it.node == node && it.key == key);
            requests.for_each(|request| request.received = download.request.size);
        }
        download.finish(self, is_stored).into_iter().for_each(|input| self.handle_input(node, input));
    }

    fn update_client_requests(&mut self) {
        let now = self.now;
        let sizes = &self.data.sizes;
        let mut request_durations = Vec::new();
        self.data.client_requests.retain(|request| {
            let done = request.received >= sizes.get(&request.key).copied().unwrap_or(1);
            if done {
                request_durations.push((request.node, now - request.started_at));
            }
            !done
        });
        self.data.request_durations.extend(request_durations);
        let timed_out: Vec<usize> = (0..self.data.client_requests.len())
            .filter(|index| {
                let request = &self.data.client_requests[*index];
                !self.is_responsive(request.node) && now - request.progress_at > CLIENT_FAILOVER_TIMEOUT
            })
            .collect();
        let running: Vec<usize> = self.running_nodes().into_iter().filter(|node| self.is_responsive(*node)).collect();
        for index in timed_out {
            let Some(node) = self.rng.choose(&running).copied() else { return };
            let request = &mut self.data.client_requests[index];
            request.node = node;
            request.received = 0;
            request.progress_at = now;
            let key = request.key;
            self.data.retries += 1;
            self.handle_client_request(node, key);
        }
        // Start a download for any client whose node neither has the object nor is downloading it.
        let orphans: Vec<(usize, Key)> = self
            .data
            .client_requests
            .iter()
            .filter(|request| {
                self.is_responsive(request.node) && self.data.readable_bytes(request.node, request.key).is_none()
            })
            .map(|request| (request.node, request.key))
            .collect();
        for (node, key) in orphans {
            if !self.data.downloads.contains_key(&(node, key)) {
                self.begin_download(node, key, DownloadCause::Client);
            }
        }
    }

    fn report_node_loads(&mut self, idle: bool) {
        if self.now < self.data.next_load_report_at && !idle {
            return;
        }
        self.data.next_load_report_at = self.now + SECOND;
        let mut users: BTreeMap<usize, usize> = BTreeMap::new();
        let connections = self.data.downloads.values().flat_map(|download| download.open_connections());
        connections.filter_map(|connection| connection.peer).for_each(|peer| *users.entry(peer).or_default() += 1);
        self.data.client_requests.iter().for_each(|request| *users.entry(request.node).or_default() += 1);
        let awake: Vec<usize> = self.running_nodes().into_iter().filter(|node| self.is_responsive(*node)).collect();
        for node in awake {
            let users = users.get(&node).copied().unwrap_or(0);
            let bytes: u64 = self
                .data
                .keys_cached_at(node)
                .filter_map(|key| self.data.sizes.get(&key))
                .sum::<u64>()
                .min(CACHE_CAPACITY_BYTES);
            let bytes = if self.data.are_caches_full { CACHE_CAPACITY_BYTES } else { bytes };
            let load = if idle { 0 } else { (users * 8).min(255) as u8 };
            self.handle_input(
                node,
                Input::Load { load, free_space: 255 - (bytes * 255 / CACHE_CAPACITY_BYTES) as u8, bytes },
            );
        }
    }
}
