//! A coarse model of caches, downloads and clients, in which every link has limited bandwidth.
//!
//! All clients and peers that read from a node share its link, and all upstream downloads share the site's uplink. A
//! node that relays a download never has more bytes than its source. A dishonest node (`is_dishonest`) advertises
//! objects that it does not have, serves corrupt bytes, and accepts download leases without downloading. A node detects
//! corrupt bytes immediately, because the daemon verifies every 64 KiB block, and detects a silent peer by a timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use imirror_protocol::message::{PurgeCause, PurgeTarget};
use imirror_protocol::wire::BoundedVec;
use imirror_protocol::{
    DownloadRoute, Input, Key, LeaseRequestDetails, NodeId, ObjectVersion, Output, PeerRequestOutcome,
};

use crate::world::{MILLISECOND, Micros, SECOND, World};
use crate::zones::SharedLink;

/// A download gives up on a peer that has the whole object if the peer sends nothing for this long.
const PEER_STALL_TIMEOUT: Micros = 250 * MILLISECOND;
/// A download gives up on a peer that is itself still downloading the object if the peer sends nothing for this long.
const RELAYING_PEER_STALL_TIMEOUT: Micros = 2 * SECOND;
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
    downloads: BTreeMap<(usize, Key), Download>,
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
    next_load_report_at: Micros,
}

#[derive(Debug)]
struct Download {
    source: DownloadSource,
    present: u64,
    size: u64,
    /// The peers to try next if the current source of the download fails.
    sources: VecDeque<NodeId>,
    leased: bool,
    keep: bool,
    copy: bool,
    ready_at: Micros,
    /// The time at which the download switched to its current source, and the number of bytes that it had by then.
    source_since: (Micros, u64),
    progress_at: Micros,
    reported_at: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DownloadSource {
    AwaitingLease,
    Upstream,
    /// The download has no source, because the node is simulated as dishonest: it has agreed to download the object for
    /// all nodes, but does not do so.
    Nothing,
    Peer(usize),
}

impl DownloadSource {
    const fn peer(self) -> Option<usize> {
        match self {
            Self::Peer(peer) => Some(peer),
            _ => None,
        }
    }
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
            false => self.downloads.get(&(node, key)).map(|download| download.present),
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
            self.begin_download(node, key, None);
        }
    }

    fn begin_download(&mut self, node: usize, key: Key, copy_from: Option<NodeId>) {
        let Some(cluster) = &self.nodes[node].cluster else { return };
        let plan = cluster.plan_download_from_peers(key);
        let copy = copy_from.is_some();
        let mut sources: VecDeque<NodeId> = copy_from.into_iter().collect();
        if copy || !plan.has_single_source() {
            sources.extend(plan.sources.iter().map(|source| source.peer).filter(|peer| Some(*peer) != copy_from));
        }
        let size = self.data.sizes.get(&key).copied().unwrap_or(1);
        let download = Download {
            source: DownloadSource::AwaitingLease,
            present: 0,
            size,
            sources,
            leased: false,
            keep: plan.keep || copy,
            copy,
            ready_at: self.now,
            source_since: (self.now, 0),
            progress_at: self.now,
            reported_at: self.now,
        };
        self.data.downloads.insert((node, key), download);
        self.switch_to_next_source(node, key, None);
        self.schedule_download_step(MILLISECOND);
    }

    /// Switches a download to its next candidate peer, or requests a download lease if no candidate is left.
    fn switch_to_next_source(&mut self, node: usize, key: Key, broken: Option<NodeId>) {
        let own = self.nodes[node].id;
        let now = self.now;
        let Some(download) = self.data.downloads.get_mut(&(node, key)) else { return };
        download.progress_at = now;
        if let Some(peer) = download.sources.pop_front().filter(|peer| *peer != own) {
            return self.download_from_peer(node, key, peer);
        }
        if download.copy {
            self.data.downloads.remove(&(node, key));
            return self.handle_input(node, Input::Copied { key, done: false });
        }
        download.source = DownloadSource::AwaitingLease;
        download.keep = true;
        let details = LeaseRequestDetails {
            alias: self.data.aliases.get(&key).copied(),
            size: Some(download.size),
            can_delegate: true,
        };
        if std::mem::take(&mut download.leased) {
            self.handle_input(node, Input::Ended { key, stored: false });
        }
        self.handle_input(node, Input::RequestLease { key, broken, details });
    }

    fn download_from_peer(&mut self, node: usize, key: Key, peer: NodeId) {
        let (now, source) = (self.now, self.index_of_node(peer));
        let round_trip = 2 * (self.network.latency.1 + self.inter_zone_delay(node, source));
        if let Some(download) = self.data.downloads.get_mut(&(node, key)) {
            download.source = DownloadSource::Peer(source);
            download.ready_at = now + round_trip;
            download.source_since = (now, download.present);
            download.progress_at = now + round_trip;
            self.handle_input(node, Input::RequestStarted(peer));
        }
    }

    /// Carries out a state machine output that concerns caches or downloads.
    pub(crate) fn handle_data_plane_output(&mut self, node: usize, output: Output) {
        match output {
            Output::Granted { key, shared } => self.handle_lease_granted(node, key, shared),
            Output::Follow { key, peer } if self.is_awaiting_download_lease(node, key) => {
                self.download_from_peer(node, key, peer)
            }
            Output::Routed { key, route } => self.download_via_route(node, key, route),
            Output::Copy { key, from } => {
                if self.data.has_cached(node, key) || self.data.downloads.contains_key(&(node, key)) {
                    let done = self.data.has_cached(node, key);
                    self.handle_input(node, Input::Copied { key, done });
                } else {
                    self.begin_download(node, key, Some(from));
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

    fn download_via_route(&mut self, node: usize, key: Key, route: DownloadRoute) {
        let Some((peer, _)) = route.source_peer_and_key(key).filter(|_| self.is_awaiting_download_lease(node, key))
        else {
            return self.handle_lease_granted(node, key, true);
        };
        self.data.downloads.entry((node, key)).and_modify(|download| download.leased = true);
        let parent = self.index_of_node(peer);
        if route == DownloadRoute::Parent(peer)
            && self.is_responsive(parent)
            && self.data.readable_bytes(parent, key).is_none()
        {
            self.begin_download(parent, key, None);
            self.data.downloads.entry((parent, key)).and_modify(|download| download.keep = true);
        }
        self.download_from_peer(node, key, peer);
    }

    fn is_awaiting_download_lease(&self, node: usize, key: Key) -> bool {
        self.data.downloads.get(&(node, key)).is_some_and(|download| download.source == DownloadSource::AwaitingLease)
    }

    fn handle_lease_granted(&mut self, node: usize, key: Key, shared: bool) {
        let is_redundant = self.is_upstream_download_redundant(node, key);
        let refetch_reason = self.refetch_reason(key);
        let (ready_at, is_dishonest) = (self.now + self.network.upstream_latency, self.nodes[node].is_dishonest);
        let Some(download) = self
            .data
            .downloads
            .get_mut(&(node, key))
            .filter(|download| download.source == DownloadSource::AwaitingLease)
        else {
            return self.handle_input(node, Input::Ended { key, stored: false });
        };
        download.leased = true;
        download.ready_at = ready_at;
        download.source_since = (ready_at, download.present);
        download.progress_at = ready_at;
        download.source = if is_dishonest { DownloadSource::Nothing } else { DownloadSource::Upstream };
        if !is_dishonest {
            *self.data.upstream_fetches.entry(key).or_default() += 1;
            self.data.unshared_fetches += u64::from(!shared);
            self.data.redundant += u64::from(is_redundant);
            if self.data.upstream_fetches[&key] > 1 && !is_redundant {
                *self.data.repeated.entry(refetch_reason).or_default() += 1;
            }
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
        let is_downloading = |other: usize| {
            self.data.downloads.get(&(other, key)).is_some_and(|download| download.source == DownloadSource::Upstream)
        };
        let is_usable =
            |other: usize| self.can_reach(node, other) && self.is_responsive(other) && !self.nodes[other].is_dishonest;
        (0..self.nodes.len()).any(|other| {
            other != node && is_usable(other) && (self.data.has_cached(other, key) || is_downloading(other))
        })
    }

    /// Advances all transfers by one time step.
    pub(crate) fn advance_downloads(&mut self) {
        if self.data.is_idle() {
            return self.report_node_loads(true);
        }
        let step = match self.data.downloads.len() + self.data.client_requests.len() {
            0..=64 => 5 * MILLISECOND,
            65..=4000 => 20 * MILLISECOND,
            // With thousands of transfers, each takes minutes, so a coarse time step loses little precision.
            _ => 100 * MILLISECOND,
        };
        self.transfer_bytes_for_step(step);
        self.check_all_downloads();
        self.update_client_requests();
        self.report_node_loads(false);
        self.schedule_download_step(step);
    }

    fn transfer_bytes_for_step(&mut self, step: Micros) {
        let now = self.now;
        let can_receive = |world: &Self, node: usize, source: DownloadSource, key: Key, present: u64| match source {
            DownloadSource::Upstream => true,
            DownloadSource::Peer(peer) => {
                world.can_reach(node, peer)
                    && world.is_responsive(peer)
                    && world.is_disk_responsive(peer)
                    && !world.nodes[peer].is_dishonest
                    && world.data.readable_bytes(peer, key).is_some_and(|available| available > present)
            }
            DownloadSource::AwaitingLease | DownloadSource::Nothing => false,
        };
        let active_downloads: Vec<(usize, Key, DownloadSource)> = self
            .data
            .downloads
            .iter()
            .filter(|(_, download)| download.ready_at <= now && download.present < download.size)
            .filter(|((node, key), download)| {
                self.is_responsive(*node)
                    && self.is_disk_responsive(*node)
                    && can_receive(self, *node, download.source, *key, download.present)
            })
            .map(|((node, key), download)| (*node, *key, download.source))
            .collect();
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
        for (_, _, source) in &active_downloads {
            if let DownloadSource::Peer(peer) = source {
                *users.entry(*peer).or_default() += 1;
            }
        }
        active_requests.iter().for_each(|index| *users.entry(self.data.client_requests[*index].node).or_default() += 1);
        let mut link_users: BTreeMap<SharedLink, u64> = BTreeMap::new();
        for (node, _, source) in &active_downloads {
            self.shared_links_crossed(source.peer(), *node)
                .into_iter()
                .for_each(|it| *link_users.entry(it).or_default() += 1);
        }
        let link_bytes_per_step = self.network.link_rate * step / SECOND;
        for (node, key, source) in active_downloads {
            let (share, available) = match source {
                DownloadSource::Peer(peer) => {
                    (link_bytes_per_step / users[&peer].max(1), self.data.readable_bytes(peer, key).unwrap_or(0))
                }
                _ => (u64::MAX, u64::MAX),
            };
            let bottlenecks = self.shared_links_crossed(source.peer(), node);
            let share = bottlenecks
                .iter()
                .map(|it| self.bandwidth_of(*it) * step / SECOND / link_users[it])
                .fold(share, u64::min);
            let Some(download) = self.data.downloads.get_mut(&(node, key)) else { continue };
            let bytes = share.max(1).min(download.size.min(available).saturating_sub(download.present));
            download.present += bytes;
            download.progress_at = now;
            match source {
                DownloadSource::Peer(peer) => {
                    *self.data.served.entry(peer).or_default() += bytes;
                    *self.data.sent_to_peers.entry(peer).or_default() += bytes;
                }
                _ => *self.data.upstream_bytes.entry(key).or_default() += bytes,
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
        let keys: Vec<(usize, Key)> = self.data.downloads.keys().copied().collect();
        for (node, key) in keys {
            if self.is_responsive(node) {
                self.check_download_progress(node, key);
            }
        }
    }

    fn check_download_progress(&mut self, node: usize, key: Key) {
        let now = self.now;
        let Some(download) = self.data.downloads.get_mut(&(node, key)) else { return };
        if download.leased && now >= download.reported_at + SECOND && download.present < download.size {
            download.reported_at = now;
            self.handle_input(node, Input::Progress(key));
        }
        let Some(download) = self.data.downloads.get(&(node, key)) else { return };
        if download.present >= download.size {
            return self.complete_download(node, key);
        }
        // Extend the download's timeout if the peer is slow to reach, as the daemon does.
        let allowance = self.nodes[node].cluster.as_ref().map_or(Duration::ZERO, |cluster| match download.source {
            DownloadSource::Peer(peer) => 2 * cluster.response_timeout_for(self.nodes[peer].id),
            _ => cluster.extra_lease_response_time(),
        });
        let (source, silent_for) =
            (download.source, now.saturating_sub(download.progress_at + allowance.as_micros() as Micros));
        match source {
            DownloadSource::AwaitingLease
                if silent_for > LEASE_RESPONSE_TIME_MAX
                    && self.has_been_responsive_for(node, LEASE_RESPONSE_TIME_MAX + LEASE_STARTUP_GRACE_PERIOD) =>
            {
                self.violations.push(format!(
                    "node {node} waited {silent_for} µs for a download lease (simulation time: {now} µs)"
                ));
                self.switch_to_next_source(node, key, None);
            }
            DownloadSource::Peer(peer) if download.ready_at <= now => {
                self.switch_source_if_peer_failed(node, key, peer, silent_for)
            }
            _ => {}
        }
    }

    fn switch_source_if_peer_failed(&mut self, node: usize, key: Key, peer: usize, silent_for: Micros) {
        let available = self.data.readable_bytes(peer, key);
        let alive = self.can_reach(node, peer) && self.is_responsive(peer);
        let outcome = match available {
            _ if alive && self.nodes[peer].is_dishonest && self.data.has_cached(peer, key) => {
                self.data.corrupt_transfers += 1;
                Some(PeerRequestOutcome::Wrong)
            }
            None if alive => Some(PeerRequestOutcome::NotHere),
            _ if !alive && silent_for > PEER_STALL_TIMEOUT => Some(PeerRequestOutcome::Broken),
            _ if self.data.has_cached(peer, key) && silent_for > PEER_STALL_TIMEOUT => {
                Some(PeerRequestOutcome::Stalled)
            }
            _ if silent_for > RELAYING_PEER_STALL_TIMEOUT => Some(PeerRequestOutcome::Stalled),
            _ => None,
        };
        if let Some(outcome) = outcome {
            let id = self.nodes[peer].id;
            self.handle_input(node, Input::RequestFinished { peer: id, outcome });
            self.switch_to_next_source(node, key, Some(id));
        }
    }

    fn complete_download(&mut self, node: usize, key: Key) {
        let Some(download) = self.data.downloads.remove(&(node, key)) else { return };
        if let DownloadSource::Peer(peer) = download.source {
            let outcome = PeerRequestOutcome::Served(Duration::from_millis(1));
            self.handle_input(node, Input::RequestFinished { peer: self.nodes[peer].id, outcome });
        }
        let (since, present_before) = download.source_since;
        let source = download.source.peer().map(|peer| self.nodes[peer].id);
        let took = Duration::from_micros(self.now.saturating_sub(since));
        self.handle_input(node, Input::Downloaded { source, bytes: download.size - present_before, took });
        if download.keep {
            self.put_in_cache(node, key);
        } else {
            // The object was streamed to the node's clients without being cached.
            for request in
                self.data.client_requests.iter_mut().filter(|request| request.node == node && request.key == key)
            {
                request.received = download.size;
            }
        }
        if download.leased {
            self.handle_input(node, Input::Ended { key, stored: true });
        }
        if download.copy {
            self.handle_input(node, Input::Copied { key, done: true });
        }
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
                self.begin_download(node, key, None);
            }
        }
    }

    fn report_node_loads(&mut self, idle: bool) {
        if self.now < self.data.next_load_report_at && !idle {
            return;
        }
        self.data.next_load_report_at = self.now + SECOND;
        let mut users: BTreeMap<usize, usize> = BTreeMap::new();
        for download in self.data.downloads.values() {
            if let DownloadSource::Peer(peer) = download.source {
                *users.entry(peer).or_default() += 1;
            }
        }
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
            let load = if idle { 0 } else { (users * 8).min(255) as u8 };
            self.handle_input(
                node,
                Input::Load { load, free_space: 255 - (bytes * 255 / CACHE_CAPACITY_BYTES) as u8, bytes },
            );
        }
    }
}
