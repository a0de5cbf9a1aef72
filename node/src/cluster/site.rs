//! The interface through which the rest of the node works with the other nodes of the site. The state machine
//! `imirror_protocol::Cluster` makes the decisions, and `driver.rs` runs that state machine under a single, briefly
//! held lock.

mod backoff;
mod capacity;
mod connections;
mod demand;
mod driver;
mod host;
mod leases;
mod purge;
mod reports;
mod warnings;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imirror_protocol::token::{SiteId, Token};
use imirror_protocol::{Cluster, Config, FetchPlan, Incarnation, Input, Instant, Key, NodeId, RequestOutcome, Status};
use parking_lot::{Mutex, MutexGuard};
use quinn::Endpoint;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use super::discovery::{Announcement, Discovery, DiscoveryOptions, Neighbour, own_addresses};
use super::endpoint;
use super::identity::Identity;
use super::links::{Link, PeerStream, StreamKind};
use super::packet_filter::PacketFilter;
use crate::content::KeyHash;
use crate::os::clock::Clock;
use crate::os::{entropy, tasks};
use crate::telemetry::metrics::PeerTrafficCounters;

use connections::CONCURRENT_HANDSHAKES_MAX;
use driver::BackgroundJob;
use leases::{LeaseResponse, RevalidationResult};
use warnings::PeerWarning;

pub use demand::{PackagePopularity, RequestTally};
pub use host::{Load, SiteHost};
pub use leases::{DownloadLease, FreshnessOutcome, LeaseOutcome, RevalidationLease};
pub use purge::{PurgeOrder, PurgeResult};

/// The settings with which a node joins its site.
#[derive(Debug, Clone)]
pub struct NodeProfile {
    pub name: String,
    /// The configured name of the node's zone. See [`Config::zone`].
    pub zone: Option<String>,
    /// The listen address. Clients connect over TCP, and peers over UDP on the same port.
    pub listen: SocketAddr,
    /// The maximum number of copies of an object that the site creates automatically. See [`Config::copies_max`].
    pub copies_max: usize,
}

/// Counters of cluster traffic since the node started.
#[derive(Debug, Default)]
struct SiteCounters {
    handshakes_refused: AtomicU64,
    frames_received: AtomicU64,
    frames_sent: AtomicU64,
    misbehaved: AtomicU64,
}

/// A handle to this node's membership in the site. It is cheap to clone.
#[derive(Clone)]
pub struct Site(Arc<SiteInner>);

struct SiteInner {
    own: NodeId,
    announcement: Announcement,
    discovery: Mutex<Option<Discovery>>,
    /// The QUIC endpoint, or `None` if UDP is not available, in which case the node has no peers.
    endpoint: Option<Endpoint>,
    origin: tokio::time::Instant,
    state: Mutex<SiteState>,
    /// Wakes the task that runs the cluster state machine when the state machine's next deadline moves earlier.
    sooner: Notify,
    /// The counters of client requests that have not been passed to the cluster state machine yet. They are passed in
    /// batches, so that a cache hit does not wake the state machine.
    requests: Mutex<Vec<Arc<RequestTally>>>,
    /// The most recently requested object for each package name. Lock this before `state`.
    latest: Mutex<BTreeMap<Arc<str>, Key>>,
    jobs: mpsc::UnboundedSender<BackgroundJob>,
    /// The receiving end of `jobs`, until `start` takes it.
    job_receiver: Mutex<Option<mpsc::UnboundedReceiver<BackgroundJob>>>,
    connections: AtomicU64,
    handshakes: Arc<Semaphore>,
    /// The address at which each member was last connected. Lock this before `state`.
    met: Mutex<BTreeMap<NodeId, SocketAddr>>,
    warnings: Mutex<BTreeMap<PeerWarning, tokio::time::Instant>>,
    counters: SiteCounters,
    packet_filter: Arc<PacketFilter>,
    alone: AtomicBool,
    changes: watch::Sender<u64>,
    host: OnceLock<Arc<dyn SiteHost>>,
}

struct SiteState {
    cluster: Cluster,
    links: BTreeMap<NodeId, Vec<Link>>,
    lease_requests: BTreeMap<Key, Vec<oneshot::Sender<LeaseResponse>>>,
    freshness_queries: BTreeMap<Key, Vec<oneshot::Sender<Option<RevalidationResult>>>>,
    offers: BTreeMap<Key, oneshot::Sender<Option<NodeId>>>,
    orders: BTreeMap<u64, oneshot::Sender<PurgeResult>>,
    /// The nodes that announced their shutdown and have not returned.
    left: BTreeSet<NodeId>,
    planned: Option<Instant>,
}

impl Site {
    /// Opens the QUIC endpoint. The node contacts no peers until [`Self::start`] is called. Requires a Tokio runtime.
    pub fn open(identity: &Identity, profile: NodeProfile, clock: &Clock) -> Self {
        let noise = Arc::default();
        let endpoint = endpoint::open(identity, profile.listen, &noise)
            .inspect_err(|error| tracing::error!("{error:#}; this node serves clients without peers"))
            .ok();
        let config = Config {
            name: profile.name.clone(),
            zone: profile.zone,
            software_version: env!("CARGO_PKG_VERSION").into(),
            client_port: profile.listen.port(),
            addresses: own_addresses(profile.listen),
            copies_max: profile.copies_max,
            ..Config::default()
        };
        let [seed, _] = split_into_u64s(entropy::random_bytes());
        let incarnation = Incarnation(clock.now().0);
        let cluster = Cluster::new(config, identity.node, incarnation, seed, Instant::default());
        let (listen, client_port) = (profile.listen, Some(profile.listen.port()));
        let announcement =
            Announcement { name: profile.name, node: identity.node, site: identity.site, listen, client_port };
        Self::new(announcement, endpoint, noise, cluster)
    }

    /// Returns a standalone node that never has peers, for tests and benchmarks.
    pub fn standalone() -> Self {
        let node = NodeId(entropy::random_bytes());
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let cluster = Cluster::new(Config::default(), node, Incarnation(1), 0, Instant::default());
        let (name, site) = (String::new(), Token::from_entropy([0; 20]).site_id());
        Self::new(Announcement { name, node, site, listen, client_port: None }, None, Arc::default(), cluster)
    }

    fn new(announcement: Announcement, endpoint: Option<Endpoint>, noise: Arc<PacketFilter>, cluster: Cluster) -> Self {
        let (jobs, job_receiver) = mpsc::unbounded_channel();
        let state = SiteState {
            planned: cluster.poll_deadline(),
            cluster,
            links: BTreeMap::new(),
            lease_requests: BTreeMap::new(),
            freshness_queries: BTreeMap::new(),
            offers: BTreeMap::new(),
            orders: BTreeMap::new(),
            left: BTreeSet::new(),
        };
        Self(Arc::new(SiteInner {
            own: announcement.node,
            announcement,
            discovery: Mutex::default(),
            endpoint,
            origin: tokio::time::Instant::now(),
            state: Mutex::new(state),
            sooner: Notify::new(),
            requests: Mutex::default(),
            latest: Mutex::default(),
            jobs,
            job_receiver: Mutex::new(Some(job_receiver)),
            connections: AtomicU64::new(0),
            handshakes: Arc::new(Semaphore::new(CONCURRENT_HANDSHAKES_MAX)),
            met: Mutex::default(),
            warnings: Mutex::default(),
            counters: SiteCounters::default(),
            packet_filter: noise,
            alone: AtomicBool::new(true),
            changes: watch::Sender::new(0),
            host: OnceLock::new(),
        }))
    }

    /// Starts the tasks that run the cluster state machine, discover other nodes and accept connections from peers.
    pub fn start(&self, host: Arc<dyn SiteHost>, wanted: DiscoveryOptions) {
        let jobs = self.0.job_receiver.lock().take();
        let Some(jobs) = jobs else { return };
        let _ = self.0.host.set(host.clone());
        tasks::spawn("site", self.clone().run_state_machine(jobs, host.clone()));
        if let Some(endpoint) = self.0.endpoint.clone() {
            let (discovery, candidates) = Discovery::start(self.0.announcement.clone(), wanted);
            tasks::spawn("measure capacity", self.clone().measure_capacity(host.clone()));
            tasks::spawn(
                "look around",
                self.clone().report_load_and_addresses(host, discovery.addresses(), candidates),
            );
            *self.0.lock_discovery() = Some(discovery);
            tasks::spawn("peers", self.clone().accept_peer_connections(endpoint));
        }
    }

    /// Returns this node's ID.
    pub fn own_node_id(&self) -> NodeId {
        self.0.own
    }

    /// Returns the ID of this node's site.
    pub fn site_id(&self) -> SiteId {
        self.0.announcement.site
    }

    /// Returns whether another member of the site has this name.
    pub fn has_peer_named(&self, name: &str) -> bool {
        self.status().members.iter().any(|member| member.name == name)
    }

    pub fn counts(&self) -> PeerTrafficCounters {
        let SiteCounters { handshakes_refused, frames_received, frames_sent, misbehaved } = &self.0.counters;
        let [handshakes_refused, frames_received, frames_sent, misbehaved] =
            [handshakes_refused, frames_received, frames_sent, misbehaved].map(|count| count.load(Ordering::Relaxed));
        let noise = self.0.packet_filter.dropped_packet_count();
        PeerTrafficCounters { handshakes_refused, frames_received, frames_sent, misbehaved, noise }
    }

    /// Returns this node's view of the site.
    pub fn status(&self) -> Status {
        self.0.lock_state().cluster.status()
    }

    /// Returns whether `node` announced its shutdown, in which case it should not be reported as missing.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.0.lock_state().left.contains(&node)
    }

    /// Returns the nodes of other sites on the local network.
    pub fn nodes_of_other_sites(&self) -> Vec<Neighbour> {
        self.0.lock_discovery().as_ref().map_or_else(Vec::new, Discovery::nodes_of_other_sites)
    }

    /// Returns a counter that changes whenever a node joins or leaves.
    pub fn subscribe_to_changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns the round-trip time to `peer`, if it is connected.
    pub fn round_trip(&self, peer: NodeId) -> Option<Duration> {
        self.0.lock_state().links.get(&peer).and_then(|links| links.last()).map(Link::round_trip)
    }

    /// Returns a node's display name, or its ID if it has not sent a name.
    pub fn name_of(&self, node: NodeId) -> String {
        self.0.lock_state().cluster.name_of(node).map_or_else(|| node.to_string(), sanitise_name)
    }

    /// Returns the nodes for a mirror list served to a client. See [`Cluster::nodes_by_load`].
    pub fn nodes_by_load(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        self.0.lock_state().cluster.nodes_by_load(client)
    }

    /// Returns the nodes for a client that is being set up. See [`Cluster::nodes_for_new_client`].
    pub fn nodes_for_new_client(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        self.0.lock_state().cluster.nodes_for_new_client(client)
    }

    /// Returns whether this node has no peers, in which case the caller can skip asking other nodes.
    pub fn is_alone(&self) -> bool {
        self.0.alone.load(Ordering::Relaxed)
    }

    /// Returns the peers that probably have `key`, best first.
    pub fn plan_fetch(&self, key: &KeyHash) -> FetchPlan {
        match self.is_alone() {
            true => FetchPlan::default(),
            false => self.0.lock_state().cluster.plan_fetch(protocol_key(key)),
        }
    }

    /// Opens a stream for an object request to `peer`.
    ///
    /// # Errors
    ///
    /// Fails if the peer is not connected or no stream can be opened.
    pub async fn open_request_stream(&self, peer: NodeId) -> std::io::Result<PeerStream> {
        self.open_stream(peer, StreamKind::Object).await
    }

    async fn open_stream(&self, peer: NodeId, request: StreamKind) -> std::io::Result<PeerStream> {
        let link = self.0.lock_state().links.get(&peer).and_then(|links| links.last().cloned());
        link.ok_or(std::io::ErrorKind::NotConnected)?.open_stream(request).await
    }

    /// Records the start of an object request to `peer`. Call [`Self::request_finished`] when the request ends.
    pub fn request_started(&self, peer: NodeId) {
        self.0.handle_input(Input::RequestStarted(peer));
    }

    pub fn request_finished(&self, peer: NodeId, outcome: RequestOutcome) {
        self.0.handle_input(Input::RequestFinished { peer, outcome });
    }

    /// Returns whether this node should be the first to prefetch `key`. See [`Cluster::should_prefetch`].
    pub fn should_prefetch(&self, key: &KeyHash) -> bool {
        self.0.lock_state().cluster.should_prefetch(protocol_key(key))
    }

    /// Records that `key` was added to or removed from this node's cache, so that the peers learn of the change.
    pub fn set_cached(&self, key: &KeyHash, stored: bool) {
        self.0.handle_input(if stored { Input::Stored(protocol_key(key)) } else { Input::Removed(protocol_key(key)) });
    }

    /// Returns whether this node advertises to its peers that it has cached `key`.
    pub fn advertises_key(&self, key: &KeyHash) -> bool {
        self.0.lock_state().cluster.has_cached(protocol_key(key))
    }

    /// Returns how many other nodes probably have `key`.
    pub fn copies_elsewhere(&self, key: &KeyHash) -> usize {
        if self.is_alone() { 0 } else { self.0.lock_state().cluster.copies_elsewhere(protocol_key(key)) }
    }

    /// Returns whether another node of this zone is responsible for keeping the zone's last copy of `key`, so that this
    /// node can evict its own copy.
    pub fn is_redundant_copy(&self, key: &KeyHash) -> bool {
        !self.is_alone() && self.0.lock_state().cluster.is_redundant_copy(protocol_key(key))
    }

    /// Starts or cancels a drain. A draining node gets no new work but continues to serve requests.
    pub fn set_draining(&self, draining: bool) {
        self.0.handle_input(Input::Drain(draining));
    }

    /// Asks the other nodes to take over the object `key`, because this node is draining. Returns the node that took
    /// the object, or `None` if no node can take it or other copies already exist. At most 64 objects can be on offer
    /// at once.
    pub async fn hand_over_object(&self, key: &KeyHash) -> Option<NodeId> {
        let (response, answered) = oneshot::channel();
        self.0.lock_state().offers.insert(protocol_key(key), response);
        self.0.handle_input(Input::Offer(protocol_key(key)));
        answered.await.ok().flatten()
    }

    /// Announces this node's shutdown to all peers and closes all connections.
    pub async fn leave(&self) {
        let discovery = self.0.lock_discovery().take();
        self.0.handle_input(Input::Leave);
        if let Some(discovery) = discovery {
            discovery.leave().await;
        }
        if let Some(endpoint) = &self.0.endpoint {
            // Give the `Bye` messages time to be sent before the connections close.
            tokio::time::sleep(Duration::from_millis(50)).await;
            endpoint.close(0u32.into(), b"this node is shutting down");
            let _ = tokio::time::timeout(Duration::from_millis(500), endpoint.wait_idle()).await;
        }
    }
}

impl SiteInner {
    fn lock_state(&self) -> MutexGuard<'_, SiteState> {
        self.state.lock()
    }

    fn lock_discovery(&self) -> MutexGuard<'_, Option<Discovery>> {
        self.discovery.lock()
    }

    fn lock_latest(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Key>> {
        self.latest.lock()
    }

    fn now(&self) -> Instant {
        Instant::from_micros(u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }
}

impl std::fmt::Debug for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Site({})", self.0.own)
    }
}

/// Replaces the characters in a node name that are not safe in HTTP headers and logs.
pub(super) fn sanitise_name(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    name.chars().map(|c| if is_plain(c) { c } else { '_' }).collect()
}

fn protocol_key(key: &KeyHash) -> Key {
    Key(key.0)
}

fn split_into_u64s(bytes: [u8; 16]) -> [u64; 2] {
    let whole = u128::from_le_bytes(bytes);
    [whole as u64, (whole >> 64) as u64]
}

#[cfg(test)]
mod tests;
