//! Keeps the data with which a node can still display a peer that is down: the list of all known nodes (the roster),
//! and a copy of each peer's statistics. Peers exchange both once a minute, whenever somebody views the status, and
//! when a node stops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::files::{Durability, FileMode, replace_file};
use imirror_base::os::tasks;
use imirror_cluster::queries::{NodeStatistics, PeerQuery, RosterAndStatisticsMessage};
use imirror_cluster::roster::{NodeProfile, Roster, RosterUpdate};
use imirror_protocol::NodeId;
use imirror_telemetry::history::TrafficTotals;
use imirror_telemetry::status::{DownNode, RemovedNode};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::site_status::{member_address_for_clients, member_name};
use super::state_file::read_state_file;
use super::{PeerReport, SiteStatistics};

/// How long to wait for peers when sending them the list of known nodes and the statistics outside the periodic
/// exchange: before this node shuts down, or after `imirror nodes remove`.
pub(super) const ONE_OFF_ROSTER_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// This node keeps a copy of the statistics of at most this many peers, to display them while those peers are down. The
/// statistics of a busy peer take about 300 KB.
const PEER_STATISTICS_COPIES_MAX: usize = 128;

/// The files in the state directory that hold the list of all known nodes and the copies of the peers' statistics.
const ROSTER_FILE: &str = "known-nodes";
const PEER_STATISTICS_FILE: &str = "traffic-of-peers";

#[derive(Default)]
pub(super) struct RosterAndPeerStatistics {
    pub(super) roster: Mutex<Roster>,
    pub(super) statistics: Mutex<BTreeMap<NodeId, NodeStatistics>>,
    /// The traffic totals of each peer when the statistics were last saved. The lock also serialises writes to
    /// `ROSTER_FILE` and `PEER_STATISTICS_FILE`.
    saved_totals: tokio::sync::Mutex<Vec<TrafficTotals>>,
}

/// The content of `ROSTER_FILE` or `PEER_STATISTICS_FILE`. The file is ignored if `site` differs from this node's site
/// ID, which happens after the node has joined another site.
#[derive(Serialize, Deserialize)]
struct RosterOrStatisticsFile<T> {
    site: String,
    nodes: Vec<T>,
}

impl SiteStatistics {
    /// Updates the roster, which also lists nodes that are down, from the site's current members.
    pub(super) fn update_roster(&self) {
        let profile = |node: NodeId, name: String, address: String| {
            let details = self.member_details(node);
            NodeProfile {
                name,
                address,
                version: details.version,
                zone: details.zone,
                is_workstation: details.is_workstation,
            }
        };
        // Leave the address in this node's own roster entry empty. Only peers display that entry, and they already know
        // this node's address.
        let own = (self.site.own_node_id(), Some(profile(self.site.own_node_id(), self.name.clone(), String::new())));
        // Lock the roster before reading the members, so that a concurrent call cannot overwrite a newer member list
        // with an older one.
        let mut roster = self.records.roster.lock();
        let others = self.site.status().members.into_iter().map(|member| {
            let connected = member.connected.then(|| (member_name(&member), member_address_for_clients(&member)));
            (member.node, connected.map(|(name, address)| profile(member.node, name, address)))
        });
        roster.observe_members(
            others.chain([own]).collect(),
            |node| self.site.has_announced_shutdown(node),
            self.clock.now(),
        );
        for node in roster.drop_long_absent_workstations(self.clock.now()) {
            self.records.statistics.lock().remove(&node);
        }
        self.site.dial_servers_of(&mut roster);
    }

    /// Exchanges the list of known nodes (the roster) and the traffic statistics with up to `peers_max` randomly chosen
    /// peers. If `is_stopping` is set, the peers also receive this node's complete statistics.
    pub(super) async fn exchange_roster_and_statistics(&self, peers_max: usize, timeout: Duration, is_stopping: bool) {
        self.update_roster();
        let statistics = is_stopping.then(|| self.own_statistics(Timestamp::default()));
        let is_server = !self.site.is_workstation(self.site.own_node_id());
        let exchanges = self.random_peers(peers_max).into_iter().map(|member| {
            let is_visitor = is_server && member.is_workstation;
            let known = self.records.statistics.lock().get(&member.node).map(|it| (it.taken_at, it.totals.total));
            let exchange = RosterAndStatisticsMessage {
                roster: self.roster_update_for_peers(),
                statistics: statistics.clone().map(|own| if is_visitor { own.for_visitors() } else { own }),
                known,
            };
            async move {
                let query = PeerQuery::RosterAndStatistics(Box::new(exchange));
                if let Ok(response) = self.site.query_peer(member.node, &query, timeout).await {
                    self.merge_roster_and_statistics(response, is_visitor);
                }
            }
        });
        join_all(exchanges).await;
    }

    /// Merges the list of known nodes (the roster) and the statistics that a peer sent, and returns this node's roster
    /// and statistics. `is_visitor` is set if this node is a server, and the peer is a workstation.
    pub(crate) fn respond_to_roster_exchange(
        &self,
        exchange: Box<RosterAndStatisticsMessage>,
        is_visitor: bool,
    ) -> RosterAndStatisticsMessage {
        let (known_at, known_total) = exchange.known.unwrap_or_default();
        self.update_roster();
        self.merge_roster_and_statistics(exchange, is_visitor);
        // If the peer's copy of this node's statistics is dated in the future, this node's clock has been set back.
        // Send the complete traffic history in that case.
        let since = if known_at > self.clock.wall_time() { Timestamp::default() } else { known_at };
        let statistics = Some(self.own_statistics(since)).filter(|own| own.totals.total != known_total);
        let statistics = if is_visitor { statistics.map(NodeStatistics::for_visitors) } else { statistics };
        RosterAndStatisticsMessage { roster: self.roster_update_for_peers(), statistics, known: None }
    }

    fn merge_roster_and_statistics(&self, mut message: Box<RosterAndStatisticsMessage>, is_from_visitor: bool) {
        // The roster decides which servers this node dials and reports as down.
        if is_from_visitor {
            message.roster = RosterUpdate::default();
        }
        self.merge_peer_report(PeerReport::RosterAndStatistics(message));
    }

    /// Implements `imirror nodes remove`, which removes a node from the list of known nodes. `name` is the name, ID or
    /// address of a node that is down, or `None` for this node.
    ///
    /// # Errors
    /// Fails unless `name` identifies exactly one node that is down.
    pub(crate) async fn remove_from_roster(&self, name: Option<String>) -> Result<RemovedNode, Fault> {
        self.exchange_roster_and_statistics(usize::MAX, ONE_OFF_ROSTER_EXCHANGE_TIMEOUT, false).await;
        let node = name.map_or(Ok(self.site.own_node_id()), |name| self.find_down_node(&name))?;
        let name = {
            let mut roster = self.records.roster.lock();
            roster.remove(node);
            roster.name_of(node)
        };
        self.save_roster_and_peer_statistics(false).await;
        self.exchange_roster_and_statistics(usize::MAX, ONE_OFF_ROSTER_EXCHANGE_TIMEOUT, false).await;
        Ok(RemovedNode { name, id: node.to_string() })
    }

    /// Returns the names of the known nodes that are down.
    pub(crate) fn names_of_down_nodes(&self) -> BTreeSet<String> {
        self.down_nodes().into_iter().map(|(_, node)| node.name).collect()
    }

    pub(crate) fn down_nodes(&self) -> Vec<(NodeId, DownNode)> {
        self.update_roster();
        self.records.roster.lock().down_nodes(self.clock.now())
    }

    fn find_down_node(&self, name: &str) -> Result<NodeId, Fault> {
        let mut down = self.records.roster.lock().down_nodes(self.clock.now());
        down.retain(|(_, it)| [&it.name, &it.id, &it.address].iter().any(|known| known.eq_ignore_ascii_case(name)));
        let problem = match &down[..] {
            [(node, _)] => return Ok(*node),
            [] if name == self.name || self.site.has_peer_named(name) => {
                format!(
                    "{name} is running, and only a node that is down can be removed. Stop it first, or uninstall \
                    it"
                )
            }
            [] => format!("no node that is down has the name {name}. Run `imirror nodes` to list the nodes"),
            _ => format!("several nodes have the name {name}. Specify an ID from `imirror nodes` instead"),
        };
        Err(Fault::bad_request(problem))
    }

    /// Loads the list of known nodes and the copies of the peers' statistics that were saved before the last restart.
    pub(super) async fn restore_roster_and_peer_statistics(&self) {
        let records = self.read_roster_or_statistics(ROSTER_FILE).await;
        *self.records.roster.lock() = Roster::from_records(records);
        let statistics: Vec<NodeStatistics> = self.read_roster_or_statistics(PEER_STATISTICS_FILE).await;
        *self.records.statistics.lock() = statistics.into_iter().map(|it| (it.node, it)).collect();
        let totals = self.peer_totals();
        *self.records.saved_totals.lock().await = totals;
    }

    pub(super) async fn has_unsaved_peer_traffic(&self) -> bool {
        *self.records.saved_totals.lock().await != self.peer_totals()
    }

    fn peer_totals(&self) -> Vec<TrafficTotals> {
        self.records.statistics.lock().values().map(|it| it.totals.total).collect()
    }

    /// Saves the list of known nodes and the copies of the peers' statistics if a node has joined, stopped or changed
    /// its details. If `is_due` is set, a change of only timestamps or traffic totals is saved too.
    pub(super) async fn save_roster_and_peer_statistics(&self, is_due: bool) {
        let mut saved_totals = self.records.saved_totals.lock().await;
        let Some(records) = self.records.roster.lock().take_entries_to_save(is_due) else { return };
        self.write_roster_or_statistics(ROSTER_FILE, records).await;
        let totals = self.peer_totals();
        if totals != *saved_totals {
            *saved_totals = totals;
            let statistics: Vec<NodeStatistics> = self.records.statistics.lock().values().cloned().collect();
            self.write_roster_or_statistics(PEER_STATISTICS_FILE, statistics).await;
        }
    }

    /// Saves the copies of the peers' statistics, even if their traffic totals are unchanged.
    pub(super) async fn save_peer_statistics(&self) {
        let _writing = self.records.saved_totals.lock().await;
        let statistics: Vec<NodeStatistics> = self.records.statistics.lock().values().cloned().collect();
        self.write_roster_or_statistics(PEER_STATISTICS_FILE, statistics).await;
    }

    fn roster_update_for_peers(&self) -> RosterUpdate {
        self.records.roster.lock().build_update_for_peers(self.clock.now())
    }

    fn own_statistics(&self, since: Timestamp) -> NodeStatistics {
        // Read the traffic totals after the per-server and per-client statistics. The counters keep growing between the
        // two reads, so the opposite order could make those statistics add up to more than the totals.
        let servers = self.telemetry.all_time_server_totals();
        let repositories = self.telemetry.repository_savings();
        let clients = self.own_clients();
        let now = self.clock.wall_time();
        self.recorder.record_sample(now, &self.telemetry.traffic_since_start());
        // The peer already has the traffic history up to `since`. Send the last ten seconds of it again, because
        // another thread may have recorded a sample with a slightly earlier timestamp after the peer got its copy.
        let traffic = self
            .recorder
            .with_history(|history| history.replica_update_since(since.earlier_by(Duration::from_secs(10))));
        let totals = self.recorder.own_traffic_totals(now);
        NodeStatistics { node: self.site.own_node_id(), taken_at: now, totals, traffic, servers, repositories, clients }
    }

    /// Updates this node's copy of a peer's statistics.
    pub(super) fn update_statistics_copy(&self, mut update: NodeStatistics, now: Timestamp) {
        let mut statistics_by_node = self.records.statistics.lock();
        let mut traffic = statistics_by_node.remove(&update.node).map(|known| known.traffic).unwrap_or_default();
        traffic.merge(std::mem::take(&mut update.traffic), now);
        statistics_by_node.insert(update.node, NodeStatistics { traffic, ..update });
        if statistics_by_node.len() > PEER_STATISTICS_COPIES_MAX
            && let Some(oldest) = statistics_by_node.values().min_by_key(|it| it.taken_at).map(|it| it.node)
        {
            statistics_by_node.remove(&oldest);
        }
    }

    async fn read_roster_or_statistics<T: DeserializeOwned + Send + 'static>(&self, name: &str) -> Vec<T> {
        let path = self.state_dir.join(name);
        let read = move || serde_json::from_slice::<RosterOrStatisticsFile<T>>(&read_state_file(&path)?).ok();
        let file = tasks::run_blocking("load the roster or peer statistics", read).await.ok().flatten();
        file.filter(|file| file.site == self.site.site_id().to_string()).map_or_else(Vec::new, |file| file.nodes)
    }

    async fn write_roster_or_statistics<T: Serialize + Send + 'static>(&self, name: &str, nodes: Vec<T>) {
        let path = self.state_dir.join(name);
        let file = RosterOrStatisticsFile { site: self.site.site_id().to_string(), nodes };
        let write = move || replace_file(&path, &serde_json::to_vec(&file)?, FileMode::Default, Durability::Synced);
        if let Ok(Err(error)) = tasks::run_blocking("save the roster or peer statistics", write).await {
            tracing::warn!(%error, file = name, "cannot save the list of known nodes or their statistics");
        }
    }
}
