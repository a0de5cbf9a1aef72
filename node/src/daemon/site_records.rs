//! The *site records*, which let a node show its peers while they are down: the roster of all nodes, and a copy of each
//! node's statistics. Peers exchange both once a minute, whenever somebody views the status, and when a node stops.
//! Nodes that run older versions ignore the exchange.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use imirror_protocol::NodeId;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::roster::{NodeProfile, Roster, RosterUpdate};
use super::statistics::{read_state_file, replace_state_file};
use super::{Components, peers};
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::telemetry::history::{TotalsByNode, TrafficArchive, TrafficTotals};
use crate::telemetry::status::{Client, PersistentTotals, RemovedNode, ServerSavings};

/// The prefix of a query that carries a [`RecordExchange`]. The response is a [`RecordExchange`] too.
pub(super) const EXCHANGE_QUERY: &str = "records ";

/// The timeout for an exchange of site records that cannot be repeated soon: before a shutdown, or after a node has
/// been removed.
pub(super) const FINAL_EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of peers whose statistics are kept. The statistics of a busy peer take about 300 KB.
const ARCHIVED_PEERS_MAX: usize = 128;

/// The names of the files in the state directory.
const ROSTER_FILE: &str = "known-nodes";
const STATISTICS_FILE: &str = "traffic-of-peers";

#[derive(Default)]
pub(super) struct SiteRecords {
    pub(super) roster: Mutex<Roster>,
    pub(super) statistics: Mutex<BTreeMap<NodeId, NodeStatistics>>,
    /// The traffic totals of each peer when the statistics were last saved. The lock also serialises writes to
    /// `ROSTER_FILE` and `STATISTICS_FILE`.
    saved_totals: tokio::sync::Mutex<Vec<TrafficTotals>>,
}

/// The statistics of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct NodeStatistics {
    node: NodeId,
    /// When the statistics were taken, by the clock of their node.
    taken_at: Timestamp,
    totals: PersistentTotals,
    pub(super) traffic: TrafficArchive,
    pub(super) servers: Vec<ServerSavings>,
    pub(super) clients: Vec<Client>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct RecordExchange {
    roster: RosterUpdate,
    /// The sender's statistics. A response omits them if they are unchanged, and a query includes them only when the
    /// sender is shutting down.
    statistics: Option<NodeStatistics>,
    /// The timestamp and traffic totals of the sender's existing copy of the receiver's statistics.
    known: Option<(Timestamp, TrafficTotals)>,
}

/// The content of `ROSTER_FILE` or `STATISTICS_FILE`. It is ignored after the node has joined another site.
#[derive(Serialize, Deserialize)]
struct SiteFile<T> {
    site: String,
    nodes: Vec<T>,
}

impl Components {
    /// Updates the roster from the current members.
    pub(super) fn update_roster(&self) {
        let profile = |node: NodeId, name: String, address: String| {
            let details = peers::member_details(self, node);
            NodeProfile { name, address, version: details.version, zone: details.zone }
        };
        // Leave this node's own address empty. Only peers display this entry, and they know the address.
        let own = (self.identity.node, Some(profile(self.identity.node, self.config.name.clone(), String::new())));
        // Take the lock first, so that an older list of members cannot overwrite a newer one.
        let mut roster = self.site_records.roster.lock();
        let others = self.site.status().members.into_iter().map(|member| {
            let connected = member.connected.then(|| (peers::member_name(&member), peers::client_address(&member)));
            (member.node, connected.map(|(name, address)| profile(member.node, name, address)))
        });
        roster.observe_members(others.chain([own]).collect(), |node| self.site.has_left(node), self.clock.now());
    }

    /// Exchanges the roster and statistics with up to `peers_max` randomly chosen peers. If `is_stopping` is set, the
    /// peers also receive this node's complete statistics.
    pub(super) async fn exchange_site_records(&self, peers_max: usize, timeout: Duration, is_stopping: bool) {
        self.update_roster();
        let statistics = is_stopping.then(|| self.own_statistics(Timestamp::default()));
        let exchanges = self.random_peers(peers_max).into_iter().map(|member| {
            let known = self.site_records.statistics.lock().get(&member.node).map(|it| (it.taken_at, it.totals.total));
            let exchange = RecordExchange { roster: self.roster_update(), statistics: statistics.clone(), known };
            async move {
                let query = format!("{EXCHANGE_QUERY}{}", serde_json::to_string(&exchange).ok()?);
                let response = self.site.request_report(member.node, &query, timeout).await?;
                serde_json::from_slice(&response).ok().map(|response| self.merge_site_records(response))
            }
        });
        join_all(exchanges).await;
    }

    /// Merges the JSON of a peer's [`EXCHANGE_QUERY`] and returns the response. Returns `None` if the JSON is invalid.
    pub(super) fn respond_to_exchange(&self, json: &str) -> Option<String> {
        let exchange: RecordExchange = serde_json::from_str(json).ok()?;
        let (known_at, known_total) = exchange.known.unwrap_or_default();
        self.update_roster();
        self.merge_site_records(exchange);
        // Send the complete statistics again if this node's clock has been set back.
        let since = if known_at > self.clock.wall_time() { Timestamp::default() } else { known_at };
        let statistics = Some(self.own_statistics(since)).filter(|own| own.totals.total != known_total);
        serde_json::to_string(&RecordExchange { roster: self.roster_update(), statistics, known: None }).ok()
    }

    /// Removes a node from the site's roster. `name` is the name, ID or address of a node that is down, or `None` for
    /// this node.
    ///
    /// # Errors
    /// Fails unless `name` identifies exactly one node that is down.
    pub(super) async fn remove_from_roster(&self, name: Option<String>) -> Result<RemovedNode, Fault> {
        self.exchange_site_records(usize::MAX, FINAL_EXCHANGE_TIMEOUT, false).await;
        let node = name.map_or(Ok(self.identity.node), |name| self.find_down_node(&name))?;
        let name = {
            let mut roster = self.site_records.roster.lock();
            roster.remove(node);
            roster.name_of(node)
        };
        self.save_site_records(false).await;
        self.exchange_site_records(usize::MAX, FINAL_EXCHANGE_TIMEOUT, false).await;
        Ok(RemovedNode { name, id: node.to_string() })
    }

    fn find_down_node(&self, name: &str) -> Result<NodeId, Fault> {
        let mut down = self.site_records.roster.lock().down_nodes(self.clock.now());
        down.retain(|(_, it)| [&it.name, &it.id, &it.address].iter().any(|known| known.eq_ignore_ascii_case(name)));
        let problem = match &down[..] {
            [(node, _)] => return Ok(*node),
            [] if name == self.config.name || self.site.has_peer_named(name) => {
                format!("{name} is running. Stop it first, or uninstall it")
            }
            [] => format!("no node that is down has the name {name}. Run `imirror nodes` to list the nodes"),
            _ => format!("several nodes have the name {name}. Specify an ID from `imirror nodes` instead"),
        };
        Err(Fault::bad_request(problem))
    }

    /// Restores the roster and the peers' statistics that an earlier run saved.
    pub(super) async fn restore_site_records(&self) {
        let records = self.read_site_file(ROSTER_FILE).await;
        *self.site_records.roster.lock() = Roster::from_records(records);
        let statistics: Vec<NodeStatistics> = self.read_site_file(STATISTICS_FILE).await;
        *self.site_records.statistics.lock() = statistics.into_iter().map(|it| (it.node, it)).collect();
    }

    /// Saves the roster and the peers' statistics if a node has come or gone. If `is_due` is set, also saves them if
    /// only timestamps or traffic have changed.
    pub(super) async fn save_site_records(&self, is_due: bool) {
        let mut saved_totals = self.site_records.saved_totals.lock().await;
        let Some(records) = self.site_records.roster.lock().take_unsaved(is_due) else { return };
        self.write_site_file(ROSTER_FILE, records).await;
        let statistics: Vec<NodeStatistics> = self.site_records.statistics.lock().values().cloned().collect();
        let totals: Vec<TrafficTotals> = statistics.iter().map(|it| it.totals.total).collect();
        if totals != *saved_totals {
            *saved_totals = totals;
            self.write_site_file(STATISTICS_FILE, statistics).await;
        }
    }

    fn roster_update(&self) -> RosterUpdate {
        self.site_records.roster.lock().update_for_peers(self.clock.now())
    }

    fn own_statistics(&self, since: Timestamp) -> NodeStatistics {
        // Read the totals last, so that the tables never add up to more than the totals.
        let (servers, clients) = (self.telemetry.servers_of_all_runs(), self.telemetry.clients());
        let now = self.clock.wall_time();
        self.recorder.record_sample(now, &self.telemetry.traffic());
        // A concurrent sample can carry a slightly earlier time, so overlap with the previous update.
        let traffic = self.recorder.with_history(|history| history.archive(since.earlier_by(Duration::from_secs(10))));
        let totals = self.recorder.own_totals(now);
        NodeStatistics { node: self.identity.node, taken_at: now, totals, traffic, servers, clients }
    }

    fn merge_site_records(&self, exchange: RecordExchange) {
        self.site_records.roster.lock().merge(exchange.roster, self.clock.now());
        let Some(mut update) = exchange.statistics.filter(|it| it.node != self.identity.node) else { return };
        let now = self.clock.wall_time();
        self.recorder.merge_peer_totals(&TotalsByNode::from([(update.node.to_string(), update.totals)]), now);
        let mut all = self.site_records.statistics.lock();
        let mut traffic = all.remove(&update.node).map(|known| known.traffic).unwrap_or_default();
        traffic.merge(std::mem::take(&mut update.traffic), now);
        all.insert(update.node, NodeStatistics { traffic, ..update });
        if all.len() > ARCHIVED_PEERS_MAX
            && let Some(oldest) = all.values().min_by_key(|it| it.taken_at).map(|it| it.node)
        {
            all.remove(&oldest);
        }
    }

    async fn read_site_file<T: DeserializeOwned + Send + 'static>(&self, name: &str) -> Vec<T> {
        let path = self.config.state_dir.join(name);
        let read = move || serde_json::from_slice::<SiteFile<T>>(&read_state_file(&path)?).ok();
        let file = tasks::run_blocking("read the site's records", read).await.ok().flatten();
        file.filter(|file| file.site == self.identity.site.to_string()).map_or_else(Vec::new, |file| file.nodes)
    }

    async fn write_site_file<T: Serialize + Send + 'static>(&self, name: &str, nodes: Vec<T>) {
        let (path, file) = (self.config.state_dir.join(name), SiteFile { site: self.identity.site.to_string(), nodes });
        let write = move || replace_state_file(&path, &serde_json::to_vec(&file)?);
        if let Ok(Err(error)) = tasks::run_blocking("write the site's records", write).await {
            tracing::warn!(%error, file = name, "cannot save what is known about the other nodes");
        }
    }
}
