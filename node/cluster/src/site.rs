//! The interface through which the rest of the node works with the other nodes of the site. The state machine
//! `imirror_protocol::Cluster` makes the decisions, and `driver.rs` runs that state machine under a single, briefly
//! held lock.

mod backoff;
mod capacity;
mod chains;
mod connections;
mod demand;
mod detour;
mod driver;
mod host;
mod leases;
mod purge;
pub(super) mod reports;
mod roaming;
mod twins;
mod warnings;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use imirror_base::os::clock::Clock;
use imirror_base::os::{entropy, tasks};
use imirror_content::KeyHash;
use imirror_protocol::token::{SiteId, Token};
use imirror_protocol::{
    Cluster, Config, Incarnation, Input, Instant, Key, MemberStatus, NodeId, PeerDownloadPlan, PeerRequestOutcome,
    Status,
};
use imirror_telemetry::metrics::PeerTrafficCounters;
use parking_lot::{Mutex, MutexGuard};
use quinn::Endpoint;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use super::discovery::{
    Discovery, DiscoveryOptions, MdnsAnnouncement, OtherSiteNode, addresses_to_advertise,
    read_addresses_of_running_nodes,
};
use super::endpoint;
use super::identity::{Identity, RoleVerifier};
use super::links::{PeerLink, PeerStream, StreamKind};
use super::packet_filter::PacketFilter;

use connections::CONCURRENT_HANDSHAKES_MAX;
use driver::BackgroundJob;
use leases::{DownloadLeaseResponse, RevalidationResult};
use warnings::PeerWarning;

pub use chains::ChainLink;
pub use demand::{ObjectRequestCounter, ShortKey, short_key};
pub use detour::{DeclinedDetour, DetourPurpose, DetourRequest};
pub use host::{LoadAndCacheUsage, SiteCallbacks};
pub use leases::{DownloadLease, DownloadLeaseOutcome, RevalidationLease, RevalidationQueryOutcome};
pub use purge::PeerPurgeRequest;
pub(crate) use purge::PurgeResult;

/// The settings with which a node joins its site.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    pub name: String,
    /// The configured name of the node's zone, which is a group of nodes with fast links between them. See
    /// [`Config::zone`].
    pub zone: Option<String>,
    /// The listen address. Clients connect over TCP, and peers over UDP on the same port.
    pub listen: SocketAddr,
    /// The maximum number of copies of an object that the site creates automatically. See [`Config::copies_max`].
    pub copies_max: usize,
    /// See [`Config::is_workstation`].
    pub is_workstation: bool,
    pub network: NetworkSettings,
}

/// How a node uses the network. The default suits a machine that is always on and stays in one place.
#[derive(Debug, Clone, Copy)]
pub struct NetworkSettings {
    /// Whether the node announces itself to the clients on other machines, and measures its capacity for them.
    pub serves_other_machines: bool,
    /// Whether the node sends neither keep-alive packets nor statistics while it has no clients.
    pub is_silent_while_idle: bool,
    /// Whether the node searches for peers when it downloads, resumes from a suspension or joins another network.
    pub searches_on_demand: bool,
    /// The interval at which the node measures its load and free space for its peers.
    pub load_report_interval: Duration,
}

impl Default for NetworkSettings {
    fn default() -> Self {
        Self {
            serves_other_machines: true,
            is_silent_while_idle: false,
            searches_on_demand: false,
            load_report_interval: connections::LOAD_REPORT_INTERVAL,
        }
    }
}

/// Counters of cluster traffic since the node started.
#[derive(Debug, Default)]
struct AtomicTrafficCounters {
    handshakes_refused: AtomicU64,
    frames_received: AtomicU64,
    frames_sent: AtomicU64,
    misbehaved: AtomicU64,
}

/// A handle to this node's membership in the site. It is cheap to clone.
#[derive(Clone)]
pub struct Site(Arc<SiteInner>);

struct SiteInner {
    /// The details that discovery announces when it starts. The node's ID can change later.
    announcement: MdnsAnnouncement,
    network: NetworkSettings,
    /// `None` on a workstation, which cannot verify the role that a peer announces.
    role_verifier: Option<RoleVerifier>,
    discovery: Mutex<Option<Discovery>>,
    /// The QUIC endpoint, or `None` if UDP is not available, in which case the node has no peers.
    endpoint: Mutex<Option<Endpoint>>,
    started_at: tokio::time::Instant,
    state: Mutex<SiteState>,
    /// Wakes the task that runs the cluster state machine when the state machine's next deadline moves earlier.
    deadline_changed: Notify,
    /// The counters of client requests that have not been passed to the cluster state machine yet. They are passed in
    /// batches, so that a cache hit does not wake the state machine.
    pending_request_counters: Mutex<Vec<Arc<ObjectRequestCounter>>>,
    /// The cache key of the most recently requested file of each package, by package name. A thread that needs both
    /// this lock and the `state` lock must take this one first.
    latest_package_keys: Mutex<BTreeMap<Arc<str>, Key>>,
    recent_package_requests: Mutex<demand::RecentKeys>,
    jobs: mpsc::UnboundedSender<BackgroundJob>,
    /// The receiving end of the `jobs` channel. `Site::start` moves the receiver into the task that runs the jobs.
    job_receiver: Mutex<Option<mpsc::UnboundedReceiver<BackgroundJob>>>,
    next_connection_id: AtomicU64,
    handshakes: Arc<Semaphore>,
    /// The address at which each peer was last connected. A thread that needs both this lock and the `state` lock must
    /// take this one first.
    last_peer_addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// The addresses that the join command or an earlier run has saved, except those of nodes that had shut down.
    saved_addresses: Mutex<Vec<SocketAddr>>,
    warnings: Mutex<BTreeMap<PeerWarning, tokio::time::Instant>>,
    counters: AtomicTrafficCounters,
    packet_filter: Arc<PacketFilter>,
    has_no_peers: AtomicBool,
    changes: watch::Sender<u64>,
    /// Notified when this machine has resumed from a suspension or has joined another network.
    network_changes: watch::Sender<()>,
    /// Whether this node must replace its private key, according to the latest encounter with a node that has the same
    /// key.
    needs_new_key: watch::Sender<bool>,
    callbacks: OnceLock<Arc<dyn SiteCallbacks>>,
}

struct SiteState {
    cluster: Cluster,
    links: BTreeMap<NodeId, Vec<PeerLink>>,
    chain_links: BTreeMap<Key, watch::Sender<chains::LinkState>>,
    lease_requests: BTreeMap<Key, Vec<oneshot::Sender<DownloadLeaseResponse>>>,
    freshness_queries: BTreeMap<Key, Vec<oneshot::Sender<Option<RevalidationResult>>>>,
    pending_handovers: BTreeMap<Key, oneshot::Sender<Option<NodeId>>>,
    pending_purges: BTreeMap<u64, oneshot::Sender<PurgeResult>>,
    /// The nodes that announced their shutdown and have not returned.
    left: BTreeSet<NodeId>,
    /// The nodes that were refused for their version, with the address and time of their last connection.
    incompatible: BTreeMap<NodeId, (IpAddr, tokio::time::Instant)>,
    next_deadline: Option<Instant>,
}

impl Site {
    /// Opens the QUIC endpoint. The node contacts no peers until [`Self::start`] is called. Requires a Tokio runtime.
    pub fn open(identity: &Identity, settings: NodeSettings, clock: &Clock) -> Self {
        let packet_filter = Arc::default();
        let endpoint = endpoint::open_endpoint_with_keep_alive(
            identity,
            settings.listen,
            &packet_filter,
            !settings.network.is_silent_while_idle,
        )
        .inspect_err(|error| tracing::error!("{error:#}; this node serves clients without peers"))
        .ok();
        let config = Config {
            name: settings.name.clone(),
            zone: settings.zone,
            software_version: imirror_common::build::version_with_commit(),
            client_port: settings.listen.port(),
            addresses: addresses_to_advertise(settings.listen),
            copies_max: settings.copies_max,
            is_workstation: settings.is_workstation,
            ..Config::default()
        };
        let [seed, _] = split_into_u64s(entropy::random_bytes());
        let incarnation = Incarnation(clock.now().0);
        let mut cluster = Cluster::new(config, identity.node, incarnation, seed, Instant::default());
        if cfg!(debug_assertions) {
            cluster.set_lease_timeout_min(leases::lease_timeout_for_tests().unwrap_or_default());
        }
        let listen = settings.listen;
        let client_port = settings.network.serves_other_machines.then_some(settings.listen.port());
        let announcement =
            MdnsAnnouncement { name: settings.name, node: identity.node, site: identity.site, listen, client_port };
        Self::new(announcement, endpoint, packet_filter, cluster, settings.network, identity.role_verifier.clone())
    }

    /// Returns a standalone node that never has peers, for tests and benchmarks.
    pub fn standalone() -> Self {
        let node = NodeId(entropy::random_bytes());
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let cluster = Cluster::new(Config::default(), node, Incarnation(1), 0, Instant::default());
        let name = String::new();
        let site = Token::from_entropy([0; 20]).site_id();
        Self::new(
            MdnsAnnouncement { name, node, site, listen, client_port: None },
            None,
            Arc::default(),
            cluster,
            NetworkSettings::default(),
            None,
        )
    }

    fn new(
        announcement: MdnsAnnouncement,
        endpoint: Option<Endpoint>,
        packet_filter: Arc<PacketFilter>,
        cluster: Cluster,
        network: NetworkSettings,
        role_verifier: Option<RoleVerifier>,
    ) -> Self {
        let (jobs, job_receiver) = mpsc::unbounded_channel();
        let state = SiteState {
            next_deadline: cluster.poll_deadline(),
            cluster,
            links: BTreeMap::new(),
            chain_links: BTreeMap::new(),
            lease_requests: BTreeMap::new(),
            freshness_queries: BTreeMap::new(),
            pending_handovers: BTreeMap::new(),
            pending_purges: BTreeMap::new(),
            left: BTreeSet::new(),
            incompatible: BTreeMap::new(),
        };
        Self(Arc::new(SiteInner {
            announcement,
            network,
            role_verifier,
            discovery: Mutex::default(),
            endpoint: Mutex::new(endpoint),
            started_at: tokio::time::Instant::now(),
            state: Mutex::new(state),
            deadline_changed: Notify::new(),
            pending_request_counters: Mutex::default(),
            latest_package_keys: Mutex::default(),
            recent_package_requests: Mutex::default(),
            jobs,
            job_receiver: Mutex::new(Some(job_receiver)),
            next_connection_id: AtomicU64::new(0),
            handshakes: Arc::new(Semaphore::new(CONCURRENT_HANDSHAKES_MAX)),
            last_peer_addresses: Mutex::default(),
            saved_addresses: Mutex::default(),
            warnings: Mutex::default(),
            counters: AtomicTrafficCounters::default(),
            packet_filter,
            has_no_peers: AtomicBool::new(true),
            changes: watch::Sender::new(0),
            network_changes: watch::Sender::new(()),
            needs_new_key: watch::Sender::new(false),
            callbacks: OnceLock::new(),
        }))
    }

    /// Starts the tasks that run the cluster state machine, discover other nodes and accept connections from peers.
    pub fn start(&self, callbacks: Arc<dyn SiteCallbacks>, options: DiscoveryOptions) {
        let jobs = self.0.job_receiver.lock().take();
        let Some(jobs) = jobs else { return };
        let _ = self.0.callbacks.set(callbacks.clone());
        tasks::spawn("cluster state machine", self.clone().run_state_machine(jobs, callbacks.clone()));
        if let Some(endpoint) = self.0.endpoint() {
            *self.0.saved_addresses.lock() = read_addresses_of_running_nodes(&options.remembered_file);
            let (discovery, mut candidates) = Discovery::start(self.0.announcement.clone(), options);
            // Report the saved addresses now, because a download does not wait for peers while no address is known.
            while let Ok(saved) = candidates.try_recv() {
                self.0.feed_state_machine(Input::Discovered { address: saved.address, peer: saved.peer });
            }
            if self.0.network.searches_on_demand {
                tasks::spawn("watch the network", self.clone().watch_network(discovery.watch_own_addresses()));
            }
            if self.0.network.serves_other_machines {
                tasks::spawn("measure capacity", self.clone().measure_client_bandwidth(callbacks.clone()));
            }
            tasks::spawn(
                "report load and addresses",
                self.clone().report_load_and_addresses(callbacks, discovery.watch_own_addresses(), candidates),
            );
            *self.0.lock_discovery() = Some(discovery);
            tasks::spawn("accept peers", self.clone().accept_peer_connections(endpoint));
        }
    }

    /// Returns this node's ID. The ID changes if the node meets another node with the same private key.
    pub fn own_node_id(&self) -> NodeId {
        self.0.lock_state().cluster.own_node_id()
    }

    /// Returns how this node uses the network.
    pub fn network_settings(&self) -> &NetworkSettings {
        &self.0.network
    }

    /// Returns the ID of this node's site.
    pub fn site_id(&self) -> SiteId {
        self.0.announcement.site
    }

    /// Returns whether another member of the site has this name.
    pub fn has_peer_named(&self, name: &str) -> bool {
        self.status().members.iter().any(|member| member.name == name)
    }

    pub fn peer_traffic_counters(&self) -> PeerTrafficCounters {
        let AtomicTrafficCounters { handshakes_refused, frames_received, frames_sent, misbehaved } = &self.0.counters;
        let [handshakes_refused, frames_received, frames_sent, misbehaved] =
            [handshakes_refused, frames_received, frames_sent, misbehaved].map(|count| count.load(Ordering::Relaxed));
        let noise = self.0.packet_filter.dropped_packet_count();
        PeerTrafficCounters { handshakes_refused, frames_received, frames_sent, misbehaved, noise }
    }

    /// Returns the status of the site's members, as far as this node knows it.
    pub fn status(&self) -> Status {
        self.0.lock_state().cluster.status()
    }

    /// Returns the members that let this node search their files and manage their clients. A server lets no workstation.
    pub fn members_sharing_details(&self) -> Vec<MemberStatus> {
        let mut members = self.status().members;
        if self.is_workstation(self.own_node_id()) {
            members.retain(|member| member.is_workstation);
        }
        members
    }

    /// Returns whether `node` announced its shutdown, which distinguishes a deliberate stop from a failure.
    pub fn has_announced_shutdown(&self, node: NodeId) -> bool {
        self.0.lock_state().left.contains(&node)
    }

    /// Returns the nodes of other sites on the local network.
    pub fn nodes_of_other_sites(&self) -> Vec<OtherSiteNode> {
        self.0.lock_discovery().as_ref().map_or_else(Vec::new, Discovery::nodes_of_other_sites)
    }

    /// Returns a counter that changes whenever a node joins or leaves.
    pub fn watch_membership_changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns the round-trip time to `peer`, if it is connected.
    pub fn round_trip_time_to(&self, peer: NodeId) -> Option<Duration> {
        self.0.lock_state().links.get(&peer).and_then(|links| links.last()).map(PeerLink::round_trip_time)
    }

    /// Returns a node's display name, or its ID if it has not sent a name.
    pub fn node_display_name(&self, node: NodeId) -> String {
        self.0.lock_state().cluster.name_of(node).map_or_else(|| node.to_string(), sanitise_node_name)
    }

    /// Returns the nodes to put into a mirror list for `client`, in the order in which the client should try them. See
    /// [`Cluster::nodes_by_load`].
    pub fn nodes_for_mirror_list(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        self.0.lock_state().cluster.nodes_by_load(client)
    }

    /// Returns the nodes to offer to a client that is being set up, starting with the node assigned to that client. See
    /// [`Cluster::nodes_for_new_client`].
    pub fn nodes_for_new_client(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        self.0.lock_state().cluster.nodes_for_new_client(client)
    }

    /// Returns whether this node has no peers, in which case the caller can skip asking other nodes.
    pub fn has_no_peers(&self) -> bool {
        self.0.has_no_peers.load(Ordering::Relaxed)
    }

    /// Returns the peers that probably have `key`, best first.
    pub fn peers_to_fetch_from(&self, key: &KeyHash) -> PeerDownloadPlan {
        if self.has_no_peers() {
            PeerDownloadPlan::default()
        } else {
            self.0.lock_state().cluster.plan_download_from_peers(to_protocol_key(key))
        }
    }

    /// Opens a stream for an object request to `peer`.
    ///
    /// # Errors
    ///
    /// Fails if the peer is not connected or no stream can be opened, and on a server if the peer is a workstation.
    pub(crate) async fn open_object_request_stream(&self, peer: NodeId) -> std::io::Result<PeerStream> {
        self.open_stream(peer, StreamKind::Object).await
    }

    async fn open_stream(&self, peer: NodeId, kind: StreamKind) -> std::io::Result<PeerStream> {
        let link = {
            let state = self.0.lock_state();
            // Whichever way a server has come to choose a workstation as a source, it gets no content from there.
            let is_permitted = matches!(kind, StreamKind::Report | StreamKind::Probe) || state.cluster.reads_from(peer);
            state.links.get(&peer).filter(|_| is_permitted).and_then(|links| links.last().cloned())
        };
        link.ok_or(std::io::ErrorKind::NotConnected)?.open_stream(kind).await
    }

    /// Records the start of an object request to `peer`. Call [`Self::record_peer_request_finished`] when the request
    /// ends.
    pub(crate) fn record_peer_request_started(&self, peer: NodeId) {
        self.0.feed_state_machine(Input::RequestStarted(peer));
    }

    pub(crate) fn record_peer_request_finished(&self, peer: NodeId, outcome: PeerRequestOutcome) {
        self.0.feed_state_machine(Input::RequestFinished { peer, outcome });
    }

    /// Returns whether this node should be the first to prefetch `key`. See [`Cluster::should_prefetch`].
    pub fn is_first_to_prefetch(&self, key: &KeyHash) -> bool {
        self.0.lock_state().cluster.should_prefetch(to_protocol_key(key))
    }

    /// Records that `key` was added to or removed from this node's cache, so that the peers learn of the change.
    pub fn set_key_cached(&self, key: &KeyHash, stored: bool) {
        let key = to_protocol_key(key);
        self.0.feed_state_machine(if stored { Input::Stored(key) } else { Input::Removed(key) });
    }

    /// Tells the peers without delay of the objects that an import has added to the cache.
    pub fn announce_import(&self) {
        self.0.feed_state_machine(Input::Imported);
    }

    /// Returns whether this node advertises to its peers that it has cached `key`.
    pub fn advertises_key_as_cached(&self, key: &KeyHash) -> bool {
        self.0.lock_state().cluster.has_cached(to_protocol_key(key))
    }

    /// Returns how many other nodes probably have `key`.
    pub fn copies_on_other_nodes(&self, key: &KeyHash) -> usize {
        if self.has_no_peers() { 0 } else { self.0.lock_state().cluster.peer_copy_count(to_protocol_key(key)) }
    }

    /// Returns one of the nodes that [`Self::copies_on_other_nodes`] counts.
    pub fn find_peer_with_copy(&self, key: &KeyHash) -> Option<NodeId> {
        self.0.lock_state().cluster.reliable_peers_with_object(to_protocol_key(key)).next()
    }

    /// Returns whether this node's copy of `key` is redundant. When several nodes of a zone (nodes with fast links
    /// between them) cache an object, one of them is chosen to keep it, and the copies on the others are redundant.
    pub fn is_own_copy_redundant(&self, key: &KeyHash) -> bool {
        !self.has_no_peers() && self.0.lock_state().cluster.is_own_copy_redundant(to_protocol_key(key))
    }

    /// Returns whether `peer` has announced that it is draining.
    pub fn is_peer_draining(&self, peer: NodeId) -> bool {
        self.status().members.iter().any(|member| member.node == peer && member.head.is_some_and(|head| head.draining))
    }

    /// Starts or cancels a drain. A draining node is preparing to leave the site: it is given no new clients or
    /// downloads, but continues to serve requests.
    pub fn set_draining(&self, draining: bool) {
        self.0.feed_state_machine(Input::Drain(draining));
    }

    /// Asks the other nodes to take over the object `key`, because this node is draining. Returns the node that took
    /// the object, or `None` if no node can take it or other copies already exist. At most 64 of these handovers can be
    /// in progress at once. The peer `first` is asked first.
    pub async fn hand_object_to_peer(&self, key: &KeyHash, first: Option<NodeId>) -> Option<NodeId> {
        let key = to_protocol_key(key);
        let (sender, receiver) = oneshot::channel();
        self.0.lock_state().pending_handovers.insert(key, sender);
        self.0.feed_state_machine(first.map_or(Input::Offer(key), |peer| Input::OfferTo(key, peer)));
        receiver.await.ok().flatten()
    }

    /// Records that `peer` is still receiving the objects that this node has handed to it.
    pub fn record_handover_progress(&self, peer: NodeId) {
        self.0.feed_state_machine(Input::HandoverProgress(peer));
    }

    /// Announces this node's shutdown to all peers and closes all connections.
    pub async fn leave(&self) {
        let discovery = self.0.lock_discovery().take();
        self.0.feed_state_machine(Input::Leave);
        if let Some(discovery) = discovery {
            discovery.withdraw_announcement().await;
        }
        if let Some(endpoint) = self.0.endpoint() {
            // Give the shutdown announcements (`Goodbye` messages) time to be sent before the connections close.
            tokio::time::sleep(Duration::from_millis(50)).await;
            endpoint.close(0u32.into(), b"this node is shutting down");
            let _ = tokio::time::timeout(Duration::from_millis(500), endpoint.wait_idle()).await;
        }
    }
}

impl SiteInner {
    fn endpoint(&self) -> Option<Endpoint> {
        self.endpoint.lock().clone()
    }

    fn lock_state(&self) -> MutexGuard<'_, SiteState> {
        self.state.lock()
    }

    fn lock_discovery(&self) -> MutexGuard<'_, Option<Discovery>> {
        self.discovery.lock()
    }

    fn lock_latest_package_objects(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Key>> {
        self.latest_package_keys.lock()
    }

    fn now(&self) -> Instant {
        Instant::from_micros(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX))
    }
}

impl std::fmt::Debug for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Site({})", self.0.announcement.name)
    }
}

/// Replaces the characters in a node name that are not safe in HTTP headers and logs.
pub(super) fn sanitise_node_name(name: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    name.chars().map(|c| if is_plain(c) { c } else { '_' }).collect()
}

fn to_protocol_key(key: &KeyHash) -> Key {
    Key(key.0)
}

fn split_into_u64s(bytes: [u8; 16]) -> [u64; 2] {
    let whole = u128::from_le_bytes(bytes);
    [whole as u64, (whole >> 64) as u64]
}

#[cfg(test)]
mod tests;
