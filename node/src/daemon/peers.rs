//! Connects the node to the cluster. It handles requests from peers, tells them which objects this node has cached or
//! removed, and builds the part of the status report that describes the cluster.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use imirror_protocol::{MemberStatus, NodeId};
use tokio::sync::Semaphore;

use super::Components;
use super::drain::DrainState;
use crate::cluster;
use crate::cluster::links::PeerStream;
use crate::cluster::site::{LoadAndCacheUsage, PeerPurgeRequest, SiteCallbacks};
use crate::content::KeyHash;
use crate::family::ContentClass;
use crate::os::load::CpuLoad;
use crate::proxy::Proxy;
use crate::repository::MetadataGenerations;
use crate::server::peer::{PeerTransferService, TransferLimits};
use crate::store::{CacheEntry, ReplicationStatus, StoreObserver, StoreUsage};
use crate::telemetry::status::{
    ClientWithLastNode, DownNode, NodeOfOtherSite, NodeVersionAndNetwork, SiteMemberStatus, SiteStatus,
    UpstreamServerTraffic,
};

/// Implements the `SiteCallbacks` callbacks through which the cluster serves, copies and purges this node's objects.
pub(super) struct ClusterCallbacks {
    proxy: Proxy,
    service: PeerTransferService,
    cpu_load: CpuLoad,
    components: Weak<Components>,
    /// Allows only one purge at a time, because a purge can scan the whole cache.
    purging: Arc<Semaphore>,
}

impl ClusterCallbacks {
    pub(super) fn new(components: &Arc<Components>) -> Self {
        let (fetcher, telemetry) = (components.proxy.fetcher.clone(), components.telemetry.clone());
        let service = PeerTransferService::new(fetcher, telemetry, components.clock.clone(), TransferLimits::default());
        let purging = Arc::new(Semaphore::new(1));
        Self {
            proxy: components.proxy.clone(),
            service,
            cpu_load: CpuLoad::default(),
            components: Arc::downgrade(components),
            purging,
        }
    }
}

impl SiteCallbacks for ClusterCallbacks {
    fn serve(&self, peer: NodeId, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        Box::pin(async move {
            let result = service.serve(peer, &mut stream).await;
            tracing::debug!(node = %peer, ended = ?result, "finished serving a request from another node");
            stream.wait_until_sent().await;
        })
    }

    fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool> {
        let fetcher = self.proxy.fetcher.clone();
        Box::pin(async move { fetcher.replicate_from_peer(key, from).await })
    }

    fn purge(&self, request: PeerPurgeRequest) -> BoxFuture<'static, u64> {
        let (fetcher, purging) = (self.proxy.fetcher.clone(), self.purging.clone());
        Box::pin(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = purging.acquire().await;
            fetcher.apply_purge_from_peer(&request).await
        })
    }

    fn load(&self) -> LoadAndCacheUsage {
        let usage = self.proxy.components().store.usage();
        let free = usage.limit_bytes.saturating_sub(usage.bytes) as f64 / usage.limit_bytes.max(1) as f64;
        LoadAndCacheUsage {
            load: scale_fraction_to_byte(self.cpu_load.current()),
            free_space: scale_fraction_to_byte(free),
            bytes: usage.bytes,
        }
    }

    fn bytes_sent_to_clients(&self) -> u64 {
        self.proxy.components().telemetry.traffic_since_start().bytes_to_clients
    }

    fn share_upstream_bandwidth_limit(&self, nodes: usize) -> bool {
        self.proxy.components().upstreams.divide_rate_limit_among_nodes(nodes)
    }

    fn report(&self, query: String) -> BoxFuture<'static, Option<String>> {
        let components = self.components.clone();
        Box::pin(async move { components.upgrade()?.respond_to_peer_query(&query).await })
    }
}

/// Tells the peers when this node caches or removes an object. Also tells the store whether peers have copies of an
/// object, which affects the order of eviction.
pub(super) struct StoreWatcher {
    pub(super) site: cluster::site::Site,
    pub(super) generations: Arc<MetadataGenerations>,
    pub(super) drain: DrainState,
}

impl StoreObserver for StoreWatcher {
    fn on_stored(&self, entry: &CacheEntry) {
        // Only packages and repository metadata are shared with peers.
        if entry.class.is_repository_content() {
            let is_new = self.drain.progress().is_some() && !self.site.advertises_key_as_cached(&entry.key);
            self.site.set_key_cached(&entry.key, true);
            if is_new {
                self.drain.queue_new_object(entry.key);
            }
        }
    }

    fn on_removed(&self, key: &KeyHash) {
        self.site.set_key_cached(key, false);
    }

    fn is_alone(&self) -> bool {
        self.site.has_no_peers()
    }

    fn copies(&self, key: &KeyHash) -> ReplicationStatus {
        match self.site.copies_in_own_zone(key) {
            0 => ReplicationStatus::Sole,
            _ if self.site.is_own_copy_redundant(key) => ReplicationStatus::Spare,
            _ => ReplicationStatus::Duplicate,
        }
    }

    fn is_superseded(&self, entry: &CacheEntry) -> bool {
        entry.class == ContentClass::Package && self.generations.is_package_superseded(&entry.url)
    }
}

/// Scales a fraction between 0 and 1 to the range 0 to 255.
fn scale_fraction_to_byte(fraction: f64) -> u8 {
    (fraction.clamp(0.0, 1.0) * 255.0).round() as u8
}

/// Returns a node's name, or its ID if it has not announced a name yet.
pub(super) fn member_name(member: &MemberStatus) -> String {
    if member.name.is_empty() { member.node.to_string() } else { member.name.clone() }
}

/// Returns the `ADDRESS:PORT` at which a member serves clients, or an empty string if it is unknown.
pub(super) fn member_address_for_clients(member: &MemberStatus) -> String {
    member.client_address.map_or_else(String::new, |address| address.to_string())
}

/// Returns the details that `imirror nodes` shows for a peer or for this node: its imirror version, its zone (group of
/// nearby nodes), its weight (share of the zone's clients) and its link speeds.
pub(super) fn member_details(components: &Components, node: NodeId) -> NodeVersionAndNetwork {
    let details = components.site.node_details(node);
    NodeVersionAndNetwork {
        version: details.version,
        zone: details.zone,
        weight: Some(details.weight),
        interface_rate: details.interface_speed.map(|megabits| u64::from(megabits) * 1_000_000 / 8),
        upstream_rate: details.upstream_rate,
        link_rate: details.link_rate,
        is_parent: details.is_parent,
    }
}

/// Builds the part of the status report that describes the whole cluster. This node is listed first, followed by its
/// peers in order of their IDs.
pub(super) fn site_status(components: &Components, usage: &StoreUsage, address: &str) -> SiteStatus {
    components.update_roster();
    let status = components.site.status();
    let load = |load: u8| f64::from(load) / 255.0;
    let own = SiteMemberStatus {
        name: components.config.name.clone(),
        id: components.identity.node.to_string(),
        address: address.to_owned(),
        state: if status.head.draining { "draining" } else { "alive" }.into(),
        objects: usage.objects,
        bytes: usage.bytes,
        load: load(status.head.load),
        round_trip_ms: None,
        details: member_details(components, components.identity.node),
        today: None,
        report: None,
    };
    let member = |member: &MemberStatus| {
        let head = member.head;
        let report = components.site_reports.report_of(member.node);
        // There are two object counts for a peer, and both can be too high, so use the smaller one. `head.count` counts
        // cache keys, and an object can have several keys. The peer's status report counts each object once, but can
        // include objects that other nodes cannot request.
        let reported = report.as_ref().and_then(|report| report.cache.as_ref()).map_or(u64::MAX, |cache| cache.objects);
        let state = match head {
            _ if !member.connected => "suspect",
            Some(head) if head.draining => "draining",
            _ => "alive",
        };
        SiteMemberStatus {
            name: member_name(member),
            id: member.node.to_string(),
            address: member_address_for_clients(member),
            details: member_details(components, member.node),
            today: None,
            state: state.into(),
            objects: head.map_or(0, |head| head.count).min(reported),
            bytes: head.map_or(0, |head| head.bytes),
            load: head.map_or(0.0, |head| load(head.load)),
            round_trip_ms: components.site.round_trip_time_to(member.node).map(|time| time.as_secs_f64() * 1e3),
            report,
        }
    };
    let mut nodes: Vec<SiteMemberStatus> = std::iter::once(own).chain(status.members.iter().map(member)).collect();
    let (servers, clients_of_absent_nodes) = upstream_totals_and_saved_clients(components, &nodes);
    // Read the traffic totals after the per-server and per-client statistics. The counters keep growing between the two
    // reads, so the opposite order could make those statistics add up to more than the totals.
    components.recorder.record_sample(components.clock.wall_time(), &components.telemetry.traffic_since_start());
    let history = components.recorder.site_traffic_totals(components.clock.wall_time());
    let (down, gone) = {
        let (roster, now) = (components.site_records.roster.lock(), components.clock.now());
        (roster.down_nodes(now), roster.recently_missing_nodes(now))
    };
    let totals = components.recorder.traffic_totals_by_node();
    let today_of = |id: &str| totals.get(id).filter(|it| it.is_for_day(history.midnight)).map(|it| it.today);
    nodes.iter_mut().for_each(|node| node.today = today_of(&node.id));
    let with_traffic =
        |(_, node): (NodeId, DownNode)| DownNode { today: today_of(&node.id).unwrap_or_default(), ..node };
    let neighbours =
        components.site.nodes_of_other_sites().into_iter().map(|it| NodeOfOtherSite { site: it.site, name: it.name });
    SiteStatus {
        id: components.identity.site.to_string(),
        nodes,
        history,
        neighbours: neighbours.collect(),
        gone,
        down: down.into_iter().map(with_traffic).collect(),
        servers,
        clients_of_absent_nodes,
    }
}

/// Returns two lists. The first is the traffic by upstream server, summed over all nodes. The second has the clients of
/// the peers that have no current status report in `nodes`, such as peers that are down, taken from this node's saved
/// copy of their statistics.
fn upstream_totals_and_saved_clients(
    components: &Components,
    nodes: &[SiteMemberStatus],
) -> (Vec<UpstreamServerTraffic>, Vec<ClientWithLastNode>) {
    let own_servers = components.telemetry.all_time_server_totals();
    let (roster, statistics) = (components.site_records.roster.lock(), components.site_records.statistics.lock());
    let servers =
        UpstreamServerTraffic::sum_by_name(own_servers.iter().chain(statistics.values().flat_map(|it| &it.servers)));
    let has_report = |id: String| nodes.iter().any(|node| node.id == id && node.report.is_some());
    let absent = statistics.iter().filter(|(node, _)| !has_report(node.to_string()));
    let clients = absent.flat_map(|(node, statistics)| {
        let node = roster.name_of(*node);
        statistics.clients.iter().map(move |client| ClientWithLastNode { client: client.clone(), node: node.clone() })
    });
    (servers, clients.collect())
}
