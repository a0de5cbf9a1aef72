//! Connects the node to the cluster. It handles requests from peers, announces changes in the store, and builds the
//! site section of the status.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use imirror_protocol::{MemberStatus, NodeId};
use tokio::sync::Semaphore;

use super::Components;
use super::drain::DrainState;
use crate::cluster;
use crate::cluster::links::PeerStream;
use crate::cluster::site::{Load, PurgeOrder, SiteHost};
use crate::content::KeyHash;
use crate::family::Class;
use crate::os::load::CpuLoad;
use crate::proxy::Proxy;
use crate::repository::Generations;
use crate::server::peer::{PeerService, TransferLimits};
use crate::store::{Copies, Entry, StoreObserver, StoreUsage};
use crate::telemetry::status::{DownNode, Member, MemberDetails, Neighbour, ServerSavings, Site, SiteClient};

/// Implements the `SiteHost` callbacks through which the cluster serves, copies and purges this node's objects.
pub(super) struct ClusterCallbacks {
    proxy: Proxy,
    service: PeerService,
    cpu_load: CpuLoad,
    components: Weak<Components>,
    /// Allows only one purge at a time, because a purge can scan the whole cache.
    purging: Arc<Semaphore>,
}

impl ClusterCallbacks {
    pub(super) fn new(components: &Arc<Components>) -> Self {
        let (fetcher, telemetry) = (components.proxy.fetcher.clone(), components.telemetry.clone());
        let service = PeerService::new(fetcher, telemetry, components.clock.clone(), TransferLimits::default());
        let forgetting = Arc::new(Semaphore::new(1));
        Self {
            proxy: components.proxy.clone(),
            service,
            cpu_load: CpuLoad::default(),
            components: Arc::downgrade(components),
            purging: forgetting,
        }
    }
}

impl SiteHost for ClusterCallbacks {
    fn serve(&self, peer: NodeId, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        Box::pin(async move {
            let ended = service.serve(peer, &mut stream).await;
            tracing::debug!(node = %peer, ?ended, "finished serving a request from another node");
            stream.wait_until_sent().await;
        })
    }

    fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool> {
        let fetcher = self.proxy.fetcher.clone();
        Box::pin(async move { fetcher.copy_from_peer(key, from).await })
    }

    fn purge(&self, order: PurgeOrder) -> BoxFuture<'static, u64> {
        let (fetcher, in_turn) = (self.proxy.fetcher.clone(), self.purging.clone());
        Box::pin(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _turn = in_turn.acquire().await;
            fetcher.apply_purge(&order).await
        })
    }

    fn load(&self) -> Load {
        let usage = self.proxy.services().store.usage();
        let free = usage.limit_bytes.saturating_sub(usage.bytes) as f64 / usage.limit_bytes.max(1) as f64;
        Load {
            load: scale_fraction_to_byte(self.cpu_load.current()),
            free_space: scale_fraction_to_byte(free),
            bytes: usage.bytes,
        }
    }

    fn bytes_sent_to_clients(&self) -> u64 {
        self.proxy.services().telemetry.traffic().bytes_to_clients
    }

    fn share_uplink(&self, nodes: usize) -> bool {
        self.proxy.services().upstreams.share_rate_limit(nodes)
    }

    fn report(&self, query: String) -> BoxFuture<'static, Option<String>> {
        let components = self.components.clone();
        Box::pin(async move { components.upgrade()?.respond_to_peer_query(&query).await })
    }
}

/// Announces changes in the store to the site, and gives the store the information that it needs for eviction.
pub(super) struct StoreWatcher {
    pub(super) site: cluster::site::Site,
    pub(super) generations: Arc<Generations>,
    pub(super) drain: DrainState,
}

impl StoreObserver for StoreWatcher {
    fn on_stored(&self, entry: &Entry) {
        // Only repository content is shared with peers.
        if entry.class.is_repository_content() {
            let is_new = self.drain.progress().is_some() && !self.site.advertises_key(&entry.key);
            self.site.set_cached(&entry.key, true);
            if is_new {
                self.drain.queue_new_object(entry.key);
            }
        }
    }

    fn on_removed(&self, key: &KeyHash) {
        self.site.set_cached(key, false);
    }

    fn is_alone(&self) -> bool {
        self.site.is_alone()
    }

    fn copies(&self, key: &KeyHash) -> Copies {
        match self.site.copies_in_own_zone(key) {
            0 => Copies::Sole,
            _ if self.site.is_redundant_copy(key) => Copies::Spare,
            _ => Copies::Duplicate,
        }
    }

    fn is_superseded(&self, entry: &Entry) -> bool {
        entry.class == Class::Package && self.generations.is_package_superseded(&entry.url)
    }
}

/// Scales a fraction between 0 and 1 to the range 0 to 255.
fn scale_fraction_to_byte(part: f64) -> u8 {
    (part.clamp(0.0, 1.0) * 255.0).round() as u8
}

/// Returns a node's name, or its ID if it has not announced a name yet.
pub(super) fn member_name(member: &MemberStatus) -> String {
    if member.name.is_empty() { member.node.to_string() } else { member.name.clone() }
}

/// Returns the `ADDRESS:PORT` at which a member serves clients, or an empty string if it is unknown.
pub(super) fn member_address_for_clients(member: &MemberStatus) -> String {
    member.client_address.map_or_else(String::new, |address| address.to_string())
}

/// Returns the version, zone, weight and link speeds of a peer or of this node.
pub(super) fn member_details(components: &Components, node: NodeId) -> MemberDetails {
    let details = components.site.node_details(node);
    MemberDetails {
        version: details.version,
        zone: details.zone,
        weight: Some(details.weight),
        interface_rate: details.interface_speed.map(|megabits| u64::from(megabits) * 1_000_000 / 8),
        upstream_rate: details.upstream_rate,
        link_rate: details.link_rate,
        is_parent: details.is_parent,
    }
}

/// Builds the site section of the status. This node is listed first, followed by its peers in order of their IDs.
pub(super) fn site_status(components: &Components, usage: &StoreUsage, address: &str) -> Site {
    components.update_roster();
    let status = components.site.status();
    let load = |load: u8| f64::from(load) / 255.0;
    let own = Member {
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
        Member {
            name: member_name(member),
            id: member.node.to_string(),
            address: member_address_for_clients(member),
            details: member_details(components, member.node),
            today: None,
            state: state.into(),
            objects: head.map_or(0, |head| head.count).min(reported),
            bytes: head.map_or(0, |head| head.bytes),
            load: head.map_or(0.0, |head| load(head.load)),
            round_trip_ms: components.site.round_trip(member.node).map(|time| time.as_secs_f64() * 1e3),
            report,
        }
    };
    let mut nodes: Vec<Member> = std::iter::once(own).chain(status.members.iter().map(member)).collect();
    let (servers, clients_of_absent_nodes) = server_totals_and_clients_of_absent_peers(components, &nodes);
    // Read the traffic totals after the per-server and per-client statistics. Traffic continues in between, so in this
    // order the statistics never add up to more than the totals.
    components.recorder.record_sample(components.clock.wall_time(), &components.telemetry.traffic());
    let history = components.recorder.site_totals(components.clock.wall_time());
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
        components.site.nodes_of_other_sites().into_iter().map(|it| Neighbour { site: it.site, name: it.name });
    Site {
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

/// Returns the site's traffic by upstream server, and the saved client statistics of each peer for which `nodes` has no
/// current status report, such as a peer that is down.
fn server_totals_and_clients_of_absent_peers(
    components: &Components,
    nodes: &[Member],
) -> (Vec<ServerSavings>, Vec<SiteClient>) {
    let own_servers = components.telemetry.upstream_servers_across_restarts();
    let (roster, statistics) = (components.site_records.roster.lock(), components.site_records.statistics.lock());
    let servers = ServerSavings::sum_by_name(own_servers.iter().chain(statistics.values().flat_map(|it| &it.servers)));
    let has_report = |id: String| nodes.iter().any(|node| node.id == id && node.report.is_some());
    let absent = statistics.iter().filter(|(node, _)| !has_report(node.to_string()));
    let clients = absent.flat_map(|(node, statistics)| {
        let node = roster.name_of(*node);
        statistics.clients.iter().map(move |client| SiteClient { client: client.clone(), node: node.clone() })
    });
    (servers, clients.collect())
}
