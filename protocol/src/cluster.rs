//! The protocol state machine of one node. It combines all protocol components and does no I/O itself. The code that
//! runs the state machine and does its I/O is called the I/O driver. It uses the protocol only through [`Cluster`].
//!
//! The I/O driver passes each event to [`Cluster::handle`], calls [`Cluster::poll_output`] until it returns `None`, and
//! then sleeps until [`Cluster::poll_deadline`] or the next event. No call can fail; a peer's misbehaviour is reported
//! as an output. Each call uses bounded time and memory, and the same seed and inputs always produce the same outputs.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::ops::RangeInclusive;
use core::time::Duration;

use crate::backoff::UpstreamBackoffs;
use crate::chains::{Reporter, Tracker};
use crate::dialling::Dialler;
use crate::freshness::SharedRevalidations;
use crate::heads::NodeStatusTable;
use crate::health::PeerHealth;
use crate::identity::{Incarnation, Key, NodeId};
use crate::inventory::Inventory;
use crate::leases::{DownloadLeases, LeaseContext};
use crate::membership::{Membership, SwimIdentity};
use crate::message::{
    ADVERTISED_ADDRESSES_MAX, LeaseScope, Message, NodeStatusSummary, PROTOCOL_VERSION_MIN, PopularityReport, VERSION,
    ZoneReport,
};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::popularity::{DecayingCounter, PACKAGE_COUNTER_HALF_LIFE, RequestCounters};
use crate::purge::PurgeTracker;
use crate::random::Random;
use crate::replicas::InventoryReplicas;
use crate::replication::Replication;
use crate::time::Instant;
use crate::uplink::UplinkUsers;
use crate::zones::{LeaseRequestDetails, Zones};

mod chains;
mod copies;
mod dispatch;
mod gossip;
mod input;
mod members;
mod peers;
mod placements;
mod presence;
mod profile;
mod query;
mod routing;
mod self_connection;
mod workstations;
mod zones;

pub use input::{ConnectionId, Input};
pub use query::{MemberStatus, Status};
pub use zones::NodeNetworkInfo;

use peers::PeerConnections;
pub(crate) use peers::{CONNECTED_PEERS_MAX, RATE_LIMIT_UNITS_PER_SECOND};
use placements::ClientAssignments;
use presence::PresenceChecks;
use profile::AdvertisedProfile;
use routing::LeaseRequest;
use self_connection::SelfConnections;

/// The interval at which the state machine runs its periodic tasks, such as expiring download leases.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// A workstation runs its periodic tasks less often, so that the CPU of an idle machine can sleep.
const WORKSTATION_HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(5);
/// The state machine regularly checks whether it must connect to a peer or request a peer's list of cached objects.
/// This is the minimum interval between two such checks.
const PEER_SCAN_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// After an event that may require dialling a peer or requesting its inventory of cached keys, further events are
/// collected for up to this long before all peers are checked. Each check costs CPU time, and such events arrive
/// constantly when a whole site starts at once.
const PEER_SCAN_BATCH_DELAY: Duration = Duration::from_millis(5);
/// A newly started node waits up to this long to connect to its known peers before it downloads an object from
/// upstream, because a peer may already have the object.
const STARTUP_WAIT_FOR_PEERS: Duration = Duration::from_secs(1);
/// If the housekeeping timer fires this late, the node assumes that its process or machine was suspended.
const SUSPEND_TIMER_LAG_MIN: Duration = Duration::from_millis(700);
/// After its process or machine was suspended, the node waits this long before it asks its peers for permission to
/// download an object (a download lease). The peers may have declared the node dead in the meantime, and the delay
/// gives the node time to learn of that.
const DOWNLOAD_DELAY_AFTER_SUSPEND: Duration = Duration::from_millis(50);
/// The maximum number of download lease requests that a node delays while it waits for its peers, just after it has
/// started or resumed from a suspension.
const DELAYED_LEASE_REQUESTS_MAX: usize = 1024;
/// The maximum number of package names for which requests are counted.
const COUNTED_PACKAGE_NAMES_MAX: usize = 8192;

/// Settings of a node that do not change while it runs.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's display name. Only the first 64 bytes are sent.
    pub name: String,
    /// The configured name of the node's zone, which is a group of nodes with a fast network between them. If no name
    /// is set, the node measures the links to its peers to find out which of them are in its zone.
    pub zone: Option<String>,
    /// Whether the node is a workstation, which serves only its own machine, takes no orders from its peers, and can be
    /// switched off at any time. All other nodes are servers.
    pub is_workstation: bool,
    /// The version of the node's software, for display.
    pub software_version: String,
    /// The TCP port on which the node serves clients, or zero if it is the port in `addresses`.
    pub client_port: u16,
    /// Addresses at which this node can be reached, best first. Only the first four are sent.
    pub addresses: Vec<SocketAddr>,
    /// The peer addresses from the configuration. The node keeps trying to connect to them, with no retry limit. Only
    /// the first 256 are used.
    pub seeds: Vec<SocketAddr>,
    /// The maximum number of copies of an object that the site creates automatically. A value of 1 disables
    /// replication.
    pub copies_max: usize,
    /// The memory limit in bytes for this node's copies of the peers' inventories, which list the keys that each peer
    /// has cached. Each key of each peer takes about 2.5 bytes.
    pub inventories_bytes_max: usize,
    /// The protocol versions that this node supports. Only tests change the default.
    pub versions: RangeInclusive<u16>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            name: String::new(),
            zone: None,
            is_workstation: false,
            software_version: String::new(),
            client_port: 0,
            addresses: Vec::new(),
            seeds: Vec::new(),
            copies_max: 3,
            inventories_bytes_max: 64 << 20,
            versions: PROTOCOL_VERSION_MIN..=VERSION,
        }
    }
}

/// The protocol state of one node.
pub struct Cluster {
    own: NodeId,
    config: Config,
    now: Instant,
    random: Random,
    out: Outbox,
    /// The protocol violations that were found in peers' responses about their cached objects. They are queued here,
    /// rather than reported at once, so that each violation is first counted towards a ban of the peer.
    inventory_violations: Outbox,

    peers: PeerConnections,
    dialler: Dialler,
    dial_check_at: Instant,
    /// When this node last checked whether any peer address must be dialled.
    dial_checked_at: Instant,
    membership: Membership,
    presence: PresenceChecks,
    /// The nodes that can get work from this node, sorted by ID. These are this node and the live, connected members
    /// from which it reads, except the nodes that are draining.
    working_nodes: Vec<NodeId>,
    /// The working nodes that have this node's role. They can act as coordinators, which grant download leases.
    coordinators: Vec<NodeId>,
    /// The nodes that have left the site, and when each one left. This node keeps its copy of a former member's
    /// inventory of cached keys for a while, in case the member returns.
    departed: BTreeMap<NodeId, Instant>,
    /// Names of the other nodes, and the addresses at which they serve clients.
    profiles: BTreeMap<NodeId, AdvertisedProfile>,
    /// The node assigned to each client that was set up through this node.
    client_assignments: ClientAssignments,
    /// The connections on which the peer presented this node's own certificate, because this node dialled itself or
    /// another node has a copy of its private key.
    self_connections: SelfConnections,
    /// Counts how often peers have reported a higher incarnation (run number) for this node than its current one.
    /// Frequent reports mean that another node has the same identity.
    incarnation_conflicts: DecayingCounter,
    /// The remaining allowance, in bytes, of the rate limit for sending member lists to peers.
    member_list_budget: usize,

    inventory: Inventory,
    /// The summary of its load, free space and cache contents that this node gossips to its peers.
    own_status: NodeStatusSummary,
    /// When to publish this node's next status summary, or `None` if nothing has changed since the last summary.
    status_due_at: Option<Instant>,
    /// When this node last published its status summary.
    status_sent_at: Instant,
    statuses: NodeStatusTable,
    replicas: InventoryReplicas,
    inventory_check_at: Instant,
    /// When this node last checked whether any peer's inventory of cached keys must be requested.
    inventory_checked_at: Instant,
    health: PeerHealth,

    zones: Zones,
    /// When to recompute the zones (groups of nodes with a fast network between them), or `None` if nothing has changed
    /// since the last computation.
    zones_due_at: Option<Instant>,
    zones_refreshed_at: Instant,
    /// The last report in which this node told its peers the name of its zone and the rate at which it can serve
    /// clients.
    zone_report: ZoneReport,
    /// The earliest time at which this node can again tell its peers about a change of its zone or of the rate at which
    /// it can serve clients.
    zone_report_at: Instant,

    chain_reporter: Reporter,
    chain_tracker: Tracker,
    site_leases: DownloadLeases,
    zone_leases: DownloadLeases,
    lease_requests: BTreeMap<Key, LeaseRequest>,
    /// The download lease requests that are delayed because this node has just started or resumed from a suspension.
    /// They are sent at `delay_leases_until` at the latest.
    delayed_lease_requests: Vec<(Key, Option<NodeId>, LeaseRequestDetails)>,
    delay_leases_until: Instant,
    /// Whether this node knows the site's members: it has received a peer's member list, or has found that its own
    /// member list matches a peer's.
    has_member_list: bool,
    revalidations: SharedRevalidations,
    purges: PurgeTracker,
    uplink: UplinkUsers,
    backoffs: UpstreamBackoffs,
    replication: Replication,
    /// The objects that this node is copying, each with the node that requested the copy.
    running_copies: BTreeMap<Key, NodeId>,
    /// The objects that this node has asked other nodes to take over, because this node is draining.
    pending_handovers: BTreeMap<Key, copies::PendingHandover>,
    package_requests: RequestCounters<Vec<u8>>,
    /// The most requested packages on other nodes, with the time of each report.
    popularity_reports: BTreeMap<NodeId, (PopularityReport, Instant)>,

    housekeeping_at: Instant,
    ticks: u64,
    has_left: bool,
}

impl Cluster {
    /// Creates a node that knows no peers yet. `incarnation` must be higher than in the node's previous run, for
    /// example the wall-clock time in milliseconds. `seed` is used for choosing peers and for jitter.
    pub fn new(mut config: Config, own: NodeId, incarnation: Incarnation, seed: u64, now: Instant) -> Self {
        config.addresses.truncate(ADVERTISED_ADDRESSES_MAX);
        config.seeds.truncate(256);
        let incarnation = incarnation.min(Incarnation::MAX);
        let mut random = Random::seeded(seed);
        let identity = SwimIdentity { node: own, incarnation, address: config.addresses.first().copied() };
        let mut membership = Membership::new(identity, Random::seeded(random.next()));
        membership.is_workstation = config.is_workstation;
        let mut dialler = if config.is_workstation { Dialler::for_workstation() } else { Dialler::default() };
        let mut replicas = InventoryReplicas::new(config.inventories_bytes_max);
        replicas.verifies_periodically = !config.is_workstation;
        config.seeds.iter().for_each(|seed| dialler.add_seed_address(now, *seed));
        let own_status = NodeStatusSummary {
            node: own,
            epoch: incarnation,
            beat: 0,
            sequence: 0,
            count: 0,
            load: 0,
            free_space: 255,
            draining: false,
            bytes: 0,
        };
        // This node sends its first status summary to each peer when the peer connects, so only later summaries need to
        // be gossiped.
        let mut statuses = NodeStatusTable::default();
        statuses.record_if_newer(now, own_status, 0);
        let housekeeping_at = now + random.jitter(HOUSEKEEPING_INTERVAL / 2);
        let mut cluster = Self {
            own,
            now,
            out: Outbox::default(),
            inventory_violations: Outbox::default(),
            peers: PeerConnections::default(),
            dialler,
            dial_check_at: now,
            dial_checked_at: Instant::default(),
            membership,
            presence: PresenceChecks::default(),
            working_nodes: alloc::vec![own],
            coordinators: alloc::vec![own],
            departed: BTreeMap::new(),
            profiles: BTreeMap::new(),
            client_assignments: ClientAssignments::default(),
            self_connections: SelfConnections::default(),
            incarnation_conflicts: DecayingCounter::new(now),
            member_list_budget: members::MEMBER_LIST_BURST_BYTES,
            inventory: Inventory::new(incarnation),
            own_status,
            status_due_at: None,
            status_sent_at: now,
            statuses,
            replicas,
            inventory_check_at: now,
            inventory_checked_at: Instant::default(),
            health: PeerHealth::new(own),
            zones: Zones::new(own, config.zone.clone(), config.is_workstation),
            zones_due_at: Some(now),
            zones_refreshed_at: now,
            zone_report: ZoneReport::default(),
            zone_report_at: now,
            chain_reporter: Reporter::default(),
            chain_tracker: Tracker::default(),
            site_leases: DownloadLeases::new(LeaseScope::Site),
            zone_leases: DownloadLeases::new(LeaseScope::Zone),
            lease_requests: BTreeMap::new(),
            delayed_lease_requests: Vec::new(),
            delay_leases_until: now + STARTUP_WAIT_FOR_PEERS,
            has_member_list: false,
            revalidations: SharedRevalidations::default(),
            purges: PurgeTracker::default(),
            uplink: UplinkUsers::default(),
            backoffs: UpstreamBackoffs::default(),
            replication: Replication::new(config.copies_max),
            running_copies: BTreeMap::new(),
            pending_handovers: BTreeMap::new(),
            package_requests: RequestCounters::new(COUNTED_PACKAGE_NAMES_MAX, PACKAGE_COUNTER_HALF_LIFE),
            popularity_reports: BTreeMap::new(),
            housekeeping_at,
            ticks: 0,
            has_left: false,
            config,
            random,
        };
        cluster.recompute_zones_if_changed();
        cluster
    }

    /// Processes one input and runs the timers that are due. If `now` is earlier than in a previous call, the previous
    /// time is used.
    pub fn handle(&mut self, now: Instant, input: Input) {
        self.now = now.max(self.now);
        if self.has_left {
            return;
        }
        if self.now.since(self.housekeeping_at) > SUSPEND_TIMER_LAG_MIN {
            self.delay_leases_until = self.now + DOWNLOAD_DELAY_AFTER_SUSPEND;
            self.has_member_list = false;
            self.look_for_peers_again();
        }
        self.handle_input(input);
        self.run_due_timers();
    }

    /// Returns the next action that the caller must perform, or the next notification. After each [`Self::handle`],
    /// call this method until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop()
    }

    /// Returns when [`Self::handle`] must next be called, with [`Input::Tick`] if nothing else happens. Returns `None`
    /// once the node has left the site.
    pub fn poll_deadline(&self) -> Option<Instant> {
        let deadlines = [
            Some(self.housekeeping_at),
            Some(self.dial_check_at),
            Some(self.inventory_check_at),
            self.status_due_at,
            (!self.delayed_lease_requests.is_empty()).then(|| self.delay_leases_until.max(self.presence.wait_until)),
            self.membership.deadline(),
            self.presence.deadline(),
            self.statuses.deadline(),
            self.zones_due_at,
            self.chain_deadline(),
            self.site_leases.deadline(),
            self.zone_leases.deadline(),
            self.lease_requests.values().filter_map(LeaseRequest::deadline).min(),
            self.revalidations.deadline(),
            self.purges.deadline(),
            self.replication.deadline(),
        ];
        if self.has_left { None } else { deadlines.into_iter().flatten().min() }
    }

    fn handle_input(&mut self, input: Input) {
        let now = self.now;
        match input {
            Input::Tick => {}
            Input::Discovered { address, peer } => {
                // Dial the discovered address even if it was announced with this node's own ID. The announcement may
                // come from another node that has a copy of this node's private key, and connecting detects that.
                if !self.config.addresses.contains(&address) {
                    self.dialler.add_discovered_address(now, self.own, address, peer);
                }
                self.schedule_dial_check();
            }
            Input::ExpectServers(expected) => self.expect_servers(expected),
            Input::ServerRemoved(node, addresses) => self.dialler.remove_peer(node, &addresses),
            Input::Addresses(addresses) => self.advertise_new_addresses(addresses),
            Input::Connected { peer, connection, address, dialled, is_workstation } => {
                self.handle_peer_connected(peer, connection, address, dialled, is_workstation);
            }
            Input::DialFailed(address) => self.handle_dial_failure(address),
            Input::Disconnected { peer, connection } => {
                if peer == self.own {
                    self.handle_self_connection_closed(connection);
                } else if self.peers.remove_connection(peer, connection) {
                    self.handle_peer_disconnected(peer);
                }
            }
            Input::Received { from, bytes } => self.handle_received_frames(from, &bytes),
            Input::Unacknowledged(peer) => self.check_peer_if_quiet(peer),
            Input::NetworkChanged => self.look_for_peers_again(),
            Input::Garbled(peer) => self.report_protocol_violation(peer, crate::output::PeerFault::Malformed),
            Input::Paths(paths) => paths.into_iter().for_each(|(peer, path)| self.record_round_trips(peer, path)),
            Input::Probed { peer, took } => self.record_link_speed_test(peer, took),
            Input::Downloaded { source, bytes, took } => self.record_download_rate(source, bytes, took),
            Input::Interface(interface) => self.record_interface(interface),
            Input::ClientTraffic { bytes_per_second, waiting_clients } => {
                self.zones.capacity.record_client_traffic(now, bytes_per_second, waiting_clients);
            }
            Input::Stored(key) => self.record_cache_change(key, true),
            Input::Imported => self.schedule_status_update(),
            Input::Removed(key) => self.record_cache_change(key, false),
            Input::Load { load, free_space, bytes } => self.update_load_and_cache_usage(load, free_space, bytes),
            Input::DiskProblem(has_problem) => self.record_disk_problem(has_problem),
            Input::UsesUplink(is_used) => {
                self.uplink.set_own_downloading(is_used, self.peers.handshaken_peers(), &mut self.out)
            }
            Input::BackOff { upstream, time } => {
                self.backoffs.start_and_announce(now, (upstream, time), self.peers.handshaken_peers(), &mut self.out);
            }
            Input::Requested(key) => self.replication.record_requests(now, key, 1),
            Input::RequestedOften { key, times } => self.replication.record_requests(now, key, times),
            Input::RequestedName { name, amount } => self.count_package_requests(&name, amount),
            Input::Chain(input) => self.handle_chain_input(input),
            Input::RequestLease { key, broken, details } => {
                self.check_peers_before_download();
                self.delayed_lease_requests.push((key, broken, details));
            }
            Input::Progress(key) => {
                self.update_leases_in_both_scopes(|leases, _, _| leases.record_download_progress(now, key))
            }
            Input::Ended { key, stored } => self.release_download_leases(key, stored),
            Input::QueryFreshness { key, age } => {
                self.recompute_zones_if_changed();
                self.update_revalidation_state(|revalidations, context, out| {
                    revalidations.query_freshness(context, key, age, out)
                });
            }
            Input::Revalidated { key, version, ago } => {
                self.update_revalidation_state(|revalidations, context, out| {
                    revalidations.report_revalidation(context, key, version, ago, out)
                });
            }
            Input::Purge { id, target, cause, response } => {
                let shares_purges = |peer: &NodeId| self.shares_purges_with(*peer);
                let peers: Vec<NodeId> = self.peers.introduced_peers().filter(shares_purges).collect();
                let members = self.members().filter(shares_purges).collect();
                self.purges.send_to_peers(now, (id, target, cause), response, (peers, members), &mut self.out);
            }
            Input::Purged { id, objects } => self.purges.report_purge_applied(id, objects, &mut self.out),
            Input::PurgeFailed { id } => self.purges.record_failed_purge(id),
            Input::RequestStarted(peer) => {
                self.check_quiet_peers();
                self.health.request_started(now, peer);
            }
            Input::RequestFinished { peer, outcome } => self.record_peer_request_outcome(peer, outcome),
            Input::Copied { key, done } => self.handle_own_copy_finished(key, done),
            Input::Drain(draining) => self.set_draining(draining),
            Input::Offer(key) => self.start_object_handover(key, None),
            Input::OfferTo(key, peer) => self.start_object_handover(key, Some(peer)),
            Input::NewIdentity(node) => self.adopt_new_identity(node),
            Input::HandoverProgress(peer) => self.extend_handover_timeouts(peer),
            Input::Leave => self.leave_site(),
        }
    }

    /// Runs the timers and deferred work that are due.
    fn run_due_timers(&mut self) {
        let now = self.now;
        let events = self.membership.run_due_timers(now);
        self.handle_membership_events(events);
        self.run_presence_timers();
        if self.zones_due_at.is_some_and(|at| at <= now) {
            self.recompute_zones_if_changed();
        }
        self.run_chain_timers();
        self.send_delayed_lease_requests();
        self.run_lease_timers();
        self.revalidations.handle_query_timeouts(now, &mut self.out);
        self.purges.run_due_timers(now, &mut self.out);
        let coordinators = match self.initial_lease_scope() {
            LeaseScope::Site => &self.coordinators,
            LeaseScope::Zone => &self.zones.view.coordinators,
        };
        let coordinator = |key| crate::rendezvous::coordinator_for_key(key, coordinators.iter().copied());
        self.replication.report_request_counts(now, self.own, coordinator, &mut self.out);
        self.gossip_status_if_due();
        if now >= self.housekeeping_at {
            self.run_housekeeping();
        }
        if now >= self.dial_check_at {
            self.dial_due_addresses();
        }
        if now >= self.inventory_check_at {
            self.request_peer_inventories();
        }
    }

    /// Sends the delayed download lease requests to the nodes that grant the leases. The requests stay queued while
    /// this node is still waiting for its peers after a start, a suspension or a ping, unless the queue is full.
    fn send_delayed_lease_requests(&mut self) {
        if self.delayed_lease_requests.is_empty()
            || (self.is_awaiting_peers() && self.delayed_lease_requests.len() < DELAYED_LEASE_REQUESTS_MAX)
        {
            return;
        }
        for (key, broken, details) in core::mem::take(&mut self.delayed_lease_requests) {
            self.request_lease(key, broken, details);
        }
    }

    /// Returns whether this node should not choose a coordinator or a tracker yet, because it is about to learn which
    /// peers are up.
    fn is_awaiting_peers(&self) -> bool {
        self.is_awaiting_peer_state() || self.presence.is_awaiting_responses(self.now)
    }

    fn update_revalidation_state(
        &mut self,
        action: impl FnOnce(&mut SharedRevalidations, &LeaseContext<'_>, &mut Outbox),
    ) {
        let coordinators = &self.zones.view.revalidation_coordinators;
        let response_times = self.membership.response_timeouts();
        let context = LeaseContext { now: self.now, own: self.own, coordinators, response_times };
        action(&mut self.revalidations, &context, &mut self.out);
    }

    /// Returns whether this node has just started or resumed from a suspension, and is still waiting for the site's
    /// member list or for a peer's inventory of cached keys.
    fn is_awaiting_peer_state(&self) -> bool {
        if self.now >= self.delay_leases_until || !self.dialler.has_untried_address() {
            return false;
        }
        let lacks_peer_state =
            |member: &NodeId| !self.peers.has_sent_status(*member) || self.lacks_inventory_of(*member);
        !self.has_member_list || self.membership.live_members().keys().any(lacks_peer_state)
    }

    /// Runs the periodic tasks, such as dropping expired state and replicating popular objects.
    fn run_housekeeping(&mut self) {
        let now = self.now;
        let is_workstation = self.config.is_workstation;
        self.housekeeping_at =
            now + if is_workstation { WORKSTATION_HOUSEKEEPING_INTERVAL } else { HOUSEKEEPING_INTERVAL };
        self.ticks += 1;
        self.dial_check_at = now;
        self.update_leases_in_both_scopes(|leases, _, _| leases.expire_leases(now));
        self.run_zone_housekeeping();
        self.revalidations.expire_revalidation_results(now);
        self.purges.expire_history(now);
        self.peers.expire_violation_records(now);
        self.run_membership_housekeeping();
        self.run_presence_housekeeping();
        self.expire_self_connections();
        // A workstation sends no periodic messages.
        if !is_workstation {
            self.compare_member_lists_if_due();
            self.resend_status_round_robin();
        }
        self.replicate_popular_objects();
        self.retry_overdue_handovers();
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.out.send(to, message);
    }

    fn is_draining(&self) -> bool {
        self.own_status.draining
    }
}

#[cfg(test)]
mod tests;
