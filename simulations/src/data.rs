//! A coarse model of caches, downloads and clients, in which every link has limited bandwidth.
//!
//! All readers of a node share its link, and all upstream downloads share the site's uplink. A node that relays a
//! download never has more bytes than its source. A dishonest node (`is_dishonest`) advertises objects that it does not
//! have, serves corrupt bytes, and accepts download leases without downloading. Readers detect corrupt bytes
//! immediately, as per-group verification does, and detect silence by a timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use imirror_protocol::message::{PurgeCause, PurgeTarget};
use imirror_protocol::wire::BoundedVec;
use imirror_protocol::{Input, Key, LeaseDetails, NodeId, Output, RequestOutcome, Route, Version};

use crate::world::{MILLI, Micros, SECOND, World};
use crate::zones::Bottleneck;

/// A download gives up on a peer that has the whole object if the peer sends nothing for this long.
const STALL_TIMEOUT: Micros = 250 * MILLI;
/// A download gives up on a peer that is itself still downloading the object if the peer sends nothing for this long.
const PARTIAL_STALL_TIMEOUT: Micros = 2 * SECOND;
/// A client switches to another node if its node is unresponsive for this long.
const CLIENT_FAILOVER_TIMEOUT: Micros = SECOND;
/// Every request for a download lease must get a response within this time, whatever faults occur.
const LEASE_RESPONSE_TIME_MAX: Micros = 500 * MILLI;
/// For this long after a node starts or resumes, a late response to its lease request is not a violation.
const STARTUP_GRACE_PERIOD: Micros = SECOND;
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
    readers: Vec<ClientRequest>,
    /// The bytes downloaded from upstream, by key.
    pub upstream_bytes: BTreeMap<Key, u64>,
    /// The number of upstream downloads started, by key.
    pub upstream_fetches: BTreeMap<Key, u64>,
    /// The number of upstream downloads that started without a download lease, because no coordinator responded.
    pub alone: u64,
    /// The number of upstream downloads started while a reachable node had the object or was downloading it.
    pub redundant: u64,
    /// The number of repeated downloads of objects that no reachable node had any more, by reason.
    pub repeated: BTreeMap<&'static str, u64>,
    /// The number of revalidation requests sent upstream.
    pub questions: u64,
    /// The number of freshness checks that needed no upstream request of their own, because the site shared a
    /// revalidation.
    pub fresh: u64,
    /// The bytes that each node has sent to clients and peers.
    pub served: BTreeMap<usize, u64>,
    /// The serving node and the duration of each client request, in order of completion.
    pub waits: Vec<(usize, Micros)>,
    /// The number of times that a client had to switch to another node.
    pub retries: u64,
    /// The completed handovers of objects from draining nodes. Each has the draining node, the object's key, and the
    /// node that took the object, if any.
    pub handovers: Vec<(usize, Key, Option<NodeId>)>,
    /// The result of each purge: the number of objects removed on other nodes, the number of nodes that removed any,
    /// and the number of nodes that did not respond.
    pub purged: Vec<(u64, u32, usize)>,
    /// The number of times that corrupt data was detected.
    pub lies: u64,
    /// The keys of the objects that at least one node has evicted from its cache.
    evicted: BTreeSet<Key>,
    load_at: Micros,
}

#[derive(Debug)]
struct Download {
    source: Source,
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
enum Source {
    AwaitingLease,
    Upstream,
    /// A dishonest node holds the download lease and downloads nothing.
    Nothing,
    Peer(usize),
}

impl Source {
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
    got: u64,
    began: Micros,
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
    pub fn holders(&self, key: Key) -> Vec<usize> {
        self.stored.iter().filter(|(_, keys)| keys.contains(&key)).map(|(node, _)| *node).collect()
    }

    /// Returns the subset of `nodes` that have `key` in their cache.
    pub fn holders_among(&self, key: Key, nodes: &[usize]) -> Vec<usize> {
        nodes.iter().copied().filter(|node| self.has_cached(*node, key)).collect()
    }

    /// Returns the duration of the slowest client request, in seconds.
    pub fn slowest_request_seconds(&self) -> f64 {
        self.waits.iter().map(|(_, took)| *took).max().unwrap_or(0) as f64 / 1e6
    }

    /// Returns whether `node` has no downloads and no waiting clients.
    pub fn is_idle_at(&self, node: usize) -> bool {
        let fetches = self.downloads.keys().any(|(at, _)| *at == node);
        !fetches && !self.readers.iter().any(|reader| reader.node == node)
    }

    /// Returns whether the whole site has no downloads and no waiting clients.
    pub fn is_idle(&self) -> bool {
        self.downloads.is_empty() && self.readers.is_empty()
    }

    pub(crate) fn version_of(&self, key: Key) -> Version {
        Version(key.0)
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
        let under = |key: Key| match self.has_cached(node, key) {
            true => self.sizes.get(&key).copied(),
            false => self.downloads.get(&(node, key)).map(|download| download.present),
        };
        let other_key =
            |(digest, url): (&Key, &Key)| [(*digest, *url), (*url, *digest)].into_iter().find(|(one, _)| *one == key);
        under(key).or_else(|| under(self.aliases.iter().find_map(other_key)?.1))
    }
}

impl World {
    /// Makes an object of `size` bytes available upstream.
    pub fn publish(&mut self, key: Key, size: u64) {
        self.data.sizes.insert(key, size);
    }

    /// Makes an object available upstream. Some nodes request the object by its digest, and others by its URL.
    pub fn publish_with_alias(&mut self, digest: Key, url: Key, size: u64) {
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
        let (id, what) = (self.rng.next(), PurgeTarget::Keys(BoundedVec::truncated([key])));
        self.handle_input(node, Input::Purge { id, target: what, cause: PurgeCause::Purged, response: true });
    }

    /// Evicts an object from a node's cache.
    pub fn evict(&mut self, node: usize, key: Key) {
        if self.data.stored.get_mut(&node).is_some_and(|keys| keys.remove(&key)) {
            self.data.evicted.insert(key);
            self.handle_input(node, Input::Removed(key));
        }
    }

    /// Sends a client request for `key` to `node`.
    pub fn request(&mut self, node: usize, key: Key) {
        self.data.readers.push(ClientRequest { node, key, got: 0, began: self.now, progress_at: self.now });
        self.request_from_node(node, key);
        self.schedule_download_step(MILLI);
    }

    /// Makes `node` check whether any node has revalidated `key` with upstream within the last `age`, as a client
    /// request would.
    pub fn revalidate(&mut self, node: usize, key: Key, age: Duration) {
        self.handle_input(node, Input::QueryFreshness { key, age });
    }

    fn request_from_node(&mut self, node: usize, key: Key) {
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
        let plan = cluster.plan_fetch(key);
        let copy = copy_from.is_some();
        let mut sources: VecDeque<NodeId> = copy_from.into_iter().collect();
        if copy || !plan.has_single_source() {
            sources.extend(plan.sources.iter().map(|source| source.peer).filter(|peer| Some(*peer) != copy_from));
        }
        let size = self.data.sizes.get(&key).copied().unwrap_or(1);
        let download = Download {
            source: Source::AwaitingLease,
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
        self.schedule_download_step(MILLI);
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
        download.source = Source::AwaitingLease;
        download.keep = true;
        let details =
            LeaseDetails { alias: self.data.aliases.get(&key).copied(), size: Some(download.size), can_delegate: true };
        if std::mem::take(&mut download.leased) {
            self.handle_input(node, Input::Ended { key, stored: false });
        }
        self.handle_input(node, Input::RequestLease { key, broken, details });
    }

    fn download_from_peer(&mut self, node: usize, key: Key, peer: NodeId) {
        let (now, source) = (self.now, self.index_of_node(peer));
        let reply = 2 * (self.network.latency.1 + self.link_delay(node, source));
        if let Some(download) = self.data.downloads.get_mut(&(node, key)) {
            download.source = Source::Peer(source);
            download.ready_at = now + reply;
            download.source_since = (now, download.present);
            download.progress_at = now + reply;
            self.handle_input(node, Input::RequestStarted(peer));
        }
    }

    /// Carries out a state machine output that concerns caches or downloads.
    pub(crate) fn handle_output(&mut self, node: usize, output: Output) {
        match output {
            Output::Granted { key, shared } => self.handle_lease_granted(node, key, shared),
            Output::Follow { key, peer } if self.awaits_lease(node, key) => self.download_from_peer(node, key, peer),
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
            Output::Fresh { .. } => self.data.fresh += 1,
            Output::Purge { id, target: PurgeTarget::Keys(keys), .. } => {
                let had = keys.iter().filter(|key| self.data.has_cached(node, **key)).count();
                keys.iter().for_each(|key| self.evict(node, *key));
                self.handle_input(node, Input::Purged { id, objects: had as u64 });
            }
            Output::PurgeFinished { objects, nodes, silent, .. } => {
                self.data.purged.push((objects, nodes, silent.len()));
            }
            _ => {}
        }
    }

    fn download_via_route(&mut self, node: usize, key: Key, route: Route) {
        let Some((peer, _)) = route.source_peer_and_key(key).filter(|_| self.awaits_lease(node, key)) else {
            return self.handle_lease_granted(node, key, true);
        };
        self.data.downloads.entry((node, key)).and_modify(|download| download.leased = true);
        let parent = self.index_of_node(peer);
        if route == Route::Parent(peer) && self.is_responsive(parent) && self.data.readable_bytes(parent, key).is_none()
        {
            self.begin_download(parent, key, None);
            self.data.downloads.entry((parent, key)).and_modify(|download| download.keep = true);
        }
        self.download_from_peer(node, key, peer);
    }

    fn awaits_lease(&self, node: usize, key: Key) -> bool {
        self.data.downloads.get(&(node, key)).is_some_and(|download| download.source == Source::AwaitingLease)
    }

    fn handle_lease_granted(&mut self, node: usize, key: Key, shared: bool) {
        let needless = self.is_upstream_download_redundant(node, key);
        let lost = self.refetch_reason(key);
        let (ready_at, liar) = (self.now + self.network.upstream_latency, self.nodes[node].is_dishonest);
        let Some(download) =
            self.data.downloads.get_mut(&(node, key)).filter(|download| download.source == Source::AwaitingLease)
        else {
            return self.handle_input(node, Input::Ended { key, stored: false });
        };
        download.leased = true;
        download.ready_at = ready_at;
        download.source_since = (ready_at, download.present);
        download.progress_at = ready_at;
        download.source = if liar { Source::Nothing } else { Source::Upstream };
        if !liar {
            *self.data.upstream_fetches.entry(key).or_default() += 1;
            self.data.alone += u64::from(!shared);
            self.data.redundant += u64::from(needless);
            if self.data.upstream_fetches[&key] > 1 && !needless {
                *self.data.repeated.entry(lost).or_default() += 1;
            }
        }
    }

    /// Determines why `key` must be downloaded from upstream again, and returns the name of the counter for that
    /// reason.
    fn refetch_reason(&self, key: Key) -> &'static str {
        if !self.data.holders(key).is_empty() {
            "refetched per object: holders away"
        } else if self.data.evicted.contains(&key) {
            "refetched per object: last copy evicted"
        } else {
            "refetched per object: fetcher died"
        }
    }

    fn is_upstream_download_redundant(&self, node: usize, key: Key) -> bool {
        let fetches = |other: usize| {
            self.data.downloads.get(&(other, key)).is_some_and(|download| download.source == Source::Upstream)
        };
        let sound =
            |other: usize| self.can_reach(node, other) && self.is_responsive(other) && !self.nodes[other].is_dishonest;
        (0..self.nodes.len())
            .any(|other| other != node && sound(other) && (self.data.has_cached(other, key) || fetches(other)))
    }

    /// Advances all transfers by one time step.
    pub(crate) fn advance_downloads(&mut self) {
        if self.data.is_idle() {
            return self.report_loads(true);
        }
        let step = match self.data.downloads.len() + self.data.readers.len() {
            0..=64 => 5 * MILLI,
            65..=4000 => 20 * MILLI,
            // Thousands of clients wait for several minutes, so a coarse time step loses little precision.
            _ => 100 * MILLI,
        };
        self.transfer_bytes_for_step(step);
        self.check_all_downloads();
        self.update_client_requests();
        self.report_loads(false);
        self.schedule_download_step(step);
    }

    fn transfer_bytes_for_step(&mut self, step: Micros) {
        let now = self.now;
        let able = |world: &Self, node: usize, source: Source, key: Key, present: u64| match source {
            Source::Upstream => true,
            Source::Peer(peer) => {
                world.can_reach(node, peer)
                    && world.is_responsive(peer)
                    && world.is_disk_responsive(peer)
                    && !world.nodes[peer].is_dishonest
                    && world.data.readable_bytes(peer, key).is_some_and(|there| there > present)
            }
            Source::AwaitingLease | Source::Nothing => false,
        };
        let moving: Vec<(usize, Key, Source)> = self
            .data
            .downloads
            .iter()
            .filter(|(_, download)| download.ready_at <= now && download.present < download.size)
            .filter(|((node, key), download)| {
                self.is_responsive(*node)
                    && self.is_disk_responsive(*node)
                    && able(self, *node, download.source, *key, download.present)
            })
            .map(|((node, key), download)| (*node, *key, download.source))
            .collect();
        let reading: Vec<usize> = (0..self.data.readers.len())
            .filter(|place| {
                let reader = &self.data.readers[*place];
                self.is_responsive(reader.node)
                    && self.is_disk_responsive(reader.node)
                    && self.data.readable_bytes(reader.node, reader.key).is_some_and(|there| there > reader.got)
            })
            .collect();
        let mut users: BTreeMap<usize, u64> = BTreeMap::new();
        for (_, _, source) in &moving {
            if let Source::Peer(peer) = source {
                *users.entry(*peer).or_default() += 1;
            }
        }
        reading.iter().for_each(|place| *users.entry(self.data.readers[*place].node).or_default() += 1);
        let mut sharers: BTreeMap<Bottleneck, u64> = BTreeMap::new();
        for (node, _, source) in &moving {
            self.bottlenecks(source.peer(), *node).into_iter().for_each(|it| *sharers.entry(it).or_default() += 1);
        }
        let line = self.network.line * step / SECOND;
        for (node, key, source) in moving {
            let (share, there) = match source {
                Source::Peer(peer) => (line / users[&peer].max(1), self.data.readable_bytes(peer, key).unwrap_or(0)),
                _ => (u64::MAX, u64::MAX),
            };
            let bottlenecks = self.bottlenecks(source.peer(), node);
            let share =
                bottlenecks.iter().map(|it| self.bandwidth_of(*it) * step / SECOND / sharers[it]).fold(share, u64::min);
            let Some(download) = self.data.downloads.get_mut(&(node, key)) else { continue };
            let bytes = share.max(1).min(download.size.min(there).saturating_sub(download.present));
            download.present += bytes;
            download.progress_at = now;
            match source {
                Source::Peer(peer) => *self.data.served.entry(peer).or_default() += bytes,
                _ => *self.data.upstream_bytes.entry(key).or_default() += bytes,
            }
            for bottleneck in bottlenecks {
                if let Bottleneck::LinkInto(zone) | Bottleneck::LinkOutOf(zone) = bottleneck {
                    *self.data.link_bytes.entry((key, zone)).or_default() += bytes;
                }
            }
        }
        for place in reading {
            let (node, key) = (self.data.readers[place].node, self.data.readers[place].key);
            let there = self.data.readable_bytes(node, key).unwrap_or(0);
            let reader = &mut self.data.readers[place];
            let bytes = (line / users[&node].max(1)).max(1).min(there.saturating_sub(reader.got));
            reader.got += bytes;
            reader.progress_at = now;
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
        // As in the daemon, timeouts grow with the response times of the peers.
        let allowance = self.nodes[node].cluster.as_ref().map_or(Duration::ZERO, |cluster| match download.source {
            Source::Peer(peer) => 2 * cluster.response_time(self.nodes[peer].id),
            _ => 4 * cluster.longest_response_time(),
        });
        let (source, silent) =
            (download.source, now.saturating_sub(download.progress_at + allowance.as_micros() as Micros));
        match source {
            Source::AwaitingLease
                if silent > LEASE_RESPONSE_TIME_MAX
                    && self.has_been_responsive_for(node, LEASE_RESPONSE_TIME_MAX + STARTUP_GRACE_PERIOD) =>
            {
                self.violations
                    .push(format!("a lease request of node {node} had no response for {silent} µs at {now}"));
                self.switch_to_next_source(node, key, None);
            }
            Source::Peer(peer) if download.ready_at <= now => {
                self.switch_source_if_peer_failed(node, key, peer, silent)
            }
            _ => {}
        }
    }

    fn switch_source_if_peer_failed(&mut self, node: usize, key: Key, peer: usize, silent: Micros) {
        let there = self.data.readable_bytes(peer, key);
        let alive = self.can_reach(node, peer) && self.is_responsive(peer);
        let outcome = match there {
            _ if alive && self.nodes[peer].is_dishonest && self.data.has_cached(peer, key) => {
                self.data.lies += 1;
                Some(RequestOutcome::Wrong)
            }
            None if alive => Some(RequestOutcome::NotHere),
            _ if !alive && silent > STALL_TIMEOUT => Some(RequestOutcome::Broken),
            _ if self.data.has_cached(peer, key) && silent > STALL_TIMEOUT => Some(RequestOutcome::Stalled),
            _ if silent > PARTIAL_STALL_TIMEOUT => Some(RequestOutcome::Stalled),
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
        if let Source::Peer(peer) = download.source {
            let outcome = RequestOutcome::Served(Duration::from_millis(1));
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
            for reader in self.data.readers.iter_mut().filter(|reader| reader.node == node && reader.key == key) {
                reader.got = download.size;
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
        let mut waits = Vec::new();
        self.data.readers.retain(|reader| {
            let done = reader.got >= sizes.get(&reader.key).copied().unwrap_or(1);
            if done {
                waits.push((reader.node, now - reader.began));
            }
            !done
        });
        self.data.waits.extend(waits);
        let lost: Vec<usize> = (0..self.data.readers.len())
            .filter(|place| {
                let reader = &self.data.readers[*place];
                !self.is_responsive(reader.node) && now - reader.progress_at > CLIENT_FAILOVER_TIMEOUT
            })
            .collect();
        let running: Vec<usize> = self.running_nodes().into_iter().filter(|node| self.is_responsive(*node)).collect();
        for place in lost {
            let Some(node) = self.rng.choose(&running).copied() else { return };
            let reader = &mut self.data.readers[place];
            reader.node = node;
            reader.got = 0;
            reader.progress_at = now;
            let key = reader.key;
            self.data.retries += 1;
            self.request_from_node(node, key);
        }
        // Start a download for any client whose node neither has the object nor is downloading it.
        let orphans: Vec<(usize, Key)> = self
            .data
            .readers
            .iter()
            .filter(|reader| {
                self.is_responsive(reader.node) && self.data.readable_bytes(reader.node, reader.key).is_none()
            })
            .map(|reader| (reader.node, reader.key))
            .collect();
        for (node, key) in orphans {
            if !self.data.downloads.contains_key(&(node, key)) {
                self.begin_download(node, key, None);
            }
        }
    }

    fn report_loads(&mut self, idle: bool) {
        if self.now < self.data.load_at && !idle {
            return;
        }
        self.data.load_at = self.now + SECOND;
        let mut users: BTreeMap<usize, usize> = BTreeMap::new();
        for download in self.data.downloads.values() {
            if let Source::Peer(peer) = download.source {
                *users.entry(peer).or_default() += 1;
            }
        }
        self.data.readers.iter().for_each(|reader| *users.entry(reader.node).or_default() += 1);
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
