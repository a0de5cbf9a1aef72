//! The statistics of the whole site: this node's traffic history, the list of all known nodes, and the reports of the
//! peers. This module exchanges them with the peers, and saves them in the state directory.
//!
//! `reports.rs` requests a status report from each peer while somebody is viewing the site's status.
//! `cluster/src/queries.rs` lists all such queries between nodes. A node declines any query that it does not recognise.
//!
//! `records.rs` keeps the records that are needed to show a peer while that peer is down. These records are the peer's
//! entry in the list of all nodes (`cluster/src/roster.rs`) and a copy of its statistics (`telemetry/src/history/archive.rs`).
//!
//! A status report has only a node's most recent clients, so `clients.rs` requests the others for the list of clients,
//! and `telemetry/src/status/client_list.rs` searches that list.

mod clients;
mod host_names;
mod recorder;
mod records;
mod reports;
mod site_status;
mod state_file;
mod usage;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) use host_names::ClientHostNames;
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_cluster::queries::{RosterAndStatisticsMessage, StatusReportResponse};
use imirror_cluster::site::Site;
use imirror_protocol::NodeId;
use imirror_telemetry::Telemetry;
use imirror_telemetry::history::TotalsByNode;
use imirror_telemetry::status::{DailyAndAllTimeTraffic, TrafficSinceStart, TwinEncounter, TwinOutcome};
use parking_lot::Mutex;
use recorder::TrafficRecorder;
use records::{ONE_OFF_ROSTER_EXCHANGE_TIMEOUT, RosterAndPeerStatistics};
use reports::{PEER_STATUS_REPORT_TIMEOUT, PeerStatusReports};
pub(crate) use site_status::member_name;
use tokio::task::JoinError;

/// The number of traffic samples after which the statistics by package, client and server are saved, if they have
/// changed.
const SAMPLES_BETWEEN_USAGE_SAVES: u32 = 60;

/// The number of traffic samples after which the copies of the peers' statistics are saved, if they have changed.
const SAMPLES_BETWEEN_PEER_STATISTICS_SAVES: u32 = 150;

/// The number of traffic samples after which this node next exchanges its traffic totals, its statistics and its list
/// of known nodes with peers.
const SAMPLES_BETWEEN_STATISTICS_EXCHANGES: u32 = 30;

/// The number of randomly chosen peers whose statistics this node copies in each periodic exchange. The copies keep a
/// peer's traffic in the charts while that peer is down, except for any traffic after the last copy.
const PEERS_PER_STATISTICS_EXCHANGE: usize = 8;

/// The statistics of all nodes of the site, as far as this node knows them.
pub(crate) struct SiteStatistics {
    /// The name of this node.
    name: String,
    state_dir: PathBuf,
    site: Site,
    telemetry: Arc<Telemetry>,
    clock: Clock,
    recorder: TrafficRecorder,
    records: RosterAndPeerStatistics,
    reports: PeerStatusReports,
    /// The latest encounter with a node that had this node's private key.
    twin: Mutex<Option<TwinEncounter>>,
    peer_clients: clients::PeerClientLists,
    /// The bytes that this node had sent to clients when a periodic exchange of statistics was last due.
    bytes_at_last_exchange: AtomicU64,
    /// The fingerprint of the usage statistics that were last saved or restored. The lock also serialises their writes.
    saved_usage: tokio::sync::Mutex<Option<blake3::Hash>>,
}

/// Statistics that a peer has sent, in a query or in a response.
enum PeerReport {
    Status(NodeId, Box<StatusReportResponse>),
    TrafficTotals(TotalsByNode),
    RosterAndStatistics(Box<RosterAndStatisticsMessage>),
}

impl SiteStatistics {
    /// Loads the statistics that an earlier run of the node `name` saved in `state_dir`. The statistics in a missing or
    /// damaged file start again from zero.
    pub(crate) async fn open(
        name: String,
        state_dir: &Path,
        site: Site,
        telemetry: Arc<Telemetry>,
        clock: Clock,
    ) -> Result<Self, JoinError> {
        let dir = state_dir.to_owned();
        let site_id = site.site_id().to_string();
        let own_id = site.own_node_id().to_string();
        let now = clock.wall_time();
        let open = move || TrafficRecorder::open(&dir, site_id, own_id, now);
        let recorder = tasks::run_blocking("load the traffic history", open).await?;
        let state_dir = state_dir.to_owned();
        let records = Default::default();
        let reports = Default::default();
        let (twin, peer_clients, bytes_at_last_exchange, saved_usage) = Default::default();
        let statistics = Self {
            name,
            state_dir,
            site,
            telemetry,
            clock,
            recorder,
            records,
            reports,
            twin,
            peer_clients,
            bytes_at_last_exchange,
            saved_usage,
        };
        statistics.restore_usage_statistics().await;
        statistics.restore_roster_and_peer_statistics().await;
        Ok(statistics)
    }

    /// Adds a sample of the traffic counters to the history, and updates the list of known nodes.
    pub(crate) fn sample(&self) {
        self.record_traffic_sample();
        self.update_roster();
    }

    /// Records an encounter with a node that had this node's private key. Both nodes have the statistics from before
    /// the cloning, so a node that has taken a new identity leaves them to the other node.
    pub(crate) fn record_twin_encounter(&self, encounter: TwinEncounter) {
        if encounter.outcome == TwinOutcome::TookNewIdentity {
            let site_id = self.site.site_id().to_string();
            let own_id = self.site.own_node_id().to_string();
            self.recorder.continue_under_new_id(site_id, own_id, self.clock.wall_time());
            self.telemetry.restore_upstream_server_totals(Vec::new());
            self.telemetry.restore_repository_savings(Default::default());
        }
        *self.twin.lock() = Some(encounter);
    }

    /// Adds `traffic` to the history as a sample, and returns this node's traffic totals.
    pub(crate) fn own_totals_including(&self, traffic: &TrafficSinceStart) -> DailyAndAllTimeTraffic {
        self.recorder.sample_and_get_totals(self.clock.wall_time(), traffic)
    }

    /// Exchanges statistics with peers and saves them, as far as either is due after `sample_count` periodic samples.
    /// The passing of time alone causes no write, so that the disk of an idle node can sleep.
    pub(crate) async fn exchange_and_save_if_due(&self, sample_count: u32) {
        if sample_count.is_multiple_of(SAMPLES_BETWEEN_STATISTICS_EXCHANGES) && !self.must_stay_silent() {
            tokio::join!(
                self.exchange_traffic_totals(1),
                self.exchange_roster_and_statistics(PEERS_PER_STATISTICS_EXCHANGE, PEER_STATUS_REPORT_TIMEOUT, false)
            );
        }
        let are_peers_due = sample_count.is_multiple_of(SAMPLES_BETWEEN_PEER_STATISTICS_SAVES);
        self.save_roster_and_peer_statistics(are_peers_due && self.has_unsaved_peer_traffic().await).await;
        self.recorder.save_if_changed().await;
        if sample_count.is_multiple_of(SAMPLES_BETWEEN_USAGE_SAVES) && self.has_unsaved_usage().await {
            self.save_usage_statistics().await;
        }
    }

    /// Returns whether this node is silent while it is idle, and has served nothing since the previous call.
    fn must_stay_silent(&self) -> bool {
        let bytes = self.telemetry.traffic_since_start().bytes_to_clients;
        self.site.network_settings().is_silent_while_idle
            && self.bytes_at_last_exchange.swap(bytes, Ordering::Relaxed) == bytes
    }

    /// Sends this node's final statistics to all peers, and saves everything except the traffic history. Call this
    /// before the node leaves the site, and [`Self::save_traffic_history`] afterwards.
    pub(crate) async fn share_and_save_before_leaving(&self) {
        self.save_usage_statistics().await;
        self.record_traffic_sample();
        tokio::join!(
            self.exchange_traffic_totals(usize::MAX),
            self.exchange_roster_and_statistics(usize::MAX, ONE_OFF_ROSTER_EXCHANGE_TIMEOUT, true)
        );
        self.save_roster_and_peer_statistics(true).await;
    }

    /// Saves this node's traffic history and the traffic totals of all nodes.
    pub(crate) async fn save_traffic_history(&self) {
        self.recorder.save().await;
    }

    fn record_traffic_sample(&self) {
        self.recorder.record_sample(self.clock.wall_time(), &self.telemetry.traffic_since_start());
    }

    /// Merges what a peer has reported into this node's statistics. All statistics from peers pass through here.
    fn merge_peer_report(&self, report: PeerReport) {
        let now = self.clock.wall_time();
        match report {
            PeerReport::TrafficTotals(totals) => self.recorder.merge_peer_totals(&totals, now),
            PeerReport::Status(node, response) => {
                self.recorder.merge_peer_totals(&response.counted, now);
                self.reports.insert(node, *response);
            }
            PeerReport::RosterAndStatistics(message) => {
                self.records.roster.lock().merge(message.roster, self.clock.now());
                if let Some(update) = message.statistics.filter(|it| it.node != self.site.own_node_id()) {
                    self.recorder
                        .merge_peer_totals(&TotalsByNode::from([(update.node.to_string(), update.totals)]), now);
                    self.update_statistics_copy(update, now);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_base::os::clock::Timestamp;
    use imirror_telemetry::history::TrafficTotals;

    #[tokio::test]
    async fn totals_that_a_peer_reports_by_two_routes_count_once_and_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::standalone();
        let clock = Clock::manual(Timestamp(1_793_526_185_007));
        let open =
            || SiteStatistics::open("lab1".into(), dir.path(), site.clone(), Telemetry::new(None), clock.clone());
        let site_hits = |statistics: &SiteStatistics| statistics.recorder.site_traffic_totals(clock.now()).total.hits;
        let peer = NodeId([2; 16]);
        let total = TrafficTotals { hits: 7, ..TrafficTotals::default() };
        let totals = DailyAndAllTimeTraffic { total, ..DailyAndAllTimeTraffic::default() };

        let statistics = open().await.unwrap();
        statistics.respond_to_traffic_totals(TotalsByNode::from([(peer.to_string(), totals)]));
        let mut status = StatusReportResponse::default();
        status.report.history = totals;
        statistics.merge_peer_report(PeerReport::Status(peer, Box::new(status)));
        assert_eq!(site_hits(&statistics), 7);
        assert!(statistics.reports.report_of(peer).is_some());

        statistics.save_traffic_history().await;
        drop(statistics);
        assert_eq!(site_hits(&open().await.unwrap()), 7);
    }

    #[tokio::test]
    async fn statistics_are_saved_only_after_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let site = Site::standalone();
        let clock = Clock::manual(Timestamp(1_793_526_185_007).start_of_local_day());
        let opened = SiteStatistics::open("lab1".into(), dir.path(), site.clone(), Telemetry::new(None), clock.clone());
        let statistics = opened.await.unwrap();
        let files_written_in_ten_minutes = async || {
            for sample_count in 1..=300 {
                clock.advance(std::time::Duration::from_secs(2));
                statistics.sample();
                statistics.exchange_and_save_if_due(sample_count).await;
            }
            let files: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path()).collect();
            files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
            files
        };
        assert!(!files_written_in_ten_minutes().await.contains(&dir.path().join("names")));
        site.count_served_package(&"hello".into(), &imirror_content::KeyHash([1; 16]));
        assert!(files_written_in_ten_minutes().await.contains(&dir.path().join("names")));
        assert_eq!(files_written_in_ten_minutes().await, Vec::<PathBuf>::new());
    }
}
