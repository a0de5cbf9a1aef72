//! Collects status reports from peers, so that this node can display the whole site. Reports are requested only while
//! somebody is viewing the status.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::entropy;
use imirror_cluster::queries::{PeerQuery, StatusReportResponse};
use imirror_protocol::{MemberStatus, NodeId};
use imirror_telemetry::history::{ChartTimeSpan, TotalsByNode, TrafficRateSeries, TrafficTotals, start_of_local_hour};
use imirror_telemetry::status::PeerStatusReport;
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{PeerReport, SiteStatistics};

/// How long a status request waits for reports from peers.
pub(super) const PEER_STATUS_REPORT_TIMEOUT: Duration = Duration::from_millis(400);

/// The minimum interval between requests for the peers' status reports. Within the interval, the previous reports are
/// reused.
const STATUS_REPORT_REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(1500);

/// The age at which a peer's status report is discarded.
const PEER_STATUS_REPORT_TTL: Duration = Duration::from_secs(10);

/// The length, in hours, of the hourly traffic history that this node displays: one month.
const HOURS_PER_MONTH: usize = 31 * 24;

/// The most recent report from each peer.
#[derive(Default)]
pub(super) struct PeerStatusReports {
    reports: Mutex<BTreeMap<NodeId, (Instant, StatusReportResponse)>>,
    /// When the peers' status reports were last requested. The lock is held while waiting for the reports, so that
    /// concurrent callers use the same reports instead of requesting them again.
    refresh_lock: tokio::sync::Mutex<Option<Instant>>,
}

impl PeerStatusReports {
    /// Returns the most recent report from a peer, if there is one.
    pub(super) fn report_of(&self, node: NodeId) -> Option<PeerStatusReport> {
        self.lock_reports().get(&node).map(|(_, response)| response.report.clone())
    }

    /// Replaces the most recent report from a peer.
    pub(super) fn insert(&self, node: NodeId, response: StatusReportResponse) {
        self.lock_reports().insert(node, (Instant::now(), response));
    }

    pub(super) fn lock_reports(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, StatusReportResponse)>> {
        self.reports.lock()
    }
}

impl SiteStatistics {
    /// Requests new status reports from all peers, unless the last request was very recent. Waits at most
    /// [`PEER_STATUS_REPORT_TIMEOUT`] for responses. Returns whether the reports were requested.
    pub(crate) async fn refresh_peer_status_reports(&self) -> bool {
        let mut last_refresh = self.reports.refresh_lock.lock().await;
        if last_refresh.is_some_and(|at| at.elapsed() < STATUS_REPORT_REFRESH_INTERVAL_MIN) {
            return false;
        }
        let (reports, ()) = tokio::join!(
            self.query_all_peers(PeerQuery::Status),
            self.exchange_roster_and_statistics(usize::MAX, PEER_STATUS_REPORT_TIMEOUT, false)
        );
        *last_refresh = Some(Instant::now());
        self.merge_status_reports(reports);
        // Save the traffic totals before they are displayed. Otherwise, the totals after a crash could be lower than
        // totals that a user has already seen.
        self.record_traffic_sample();
        self.recorder.save_if_changed().await;
        self.save_roster_and_peer_statistics(false).await;
        true
    }

    /// Makes the next [`Self::refresh_peer_status_reports`] request new reports.
    pub(crate) async fn expire_peer_status_reports(&self) {
        *self.reports.refresh_lock.lock().await = None;
    }

    /// Requests new status reports from the servers whose last report is not very recent. This is for the metrics,
    /// which are scraped day and night, and so must neither wake workstations nor write to the disk.
    pub(crate) async fn refresh_server_status_reports(&self) {
        let is_recent = |(at, _): &(Instant, _)| at.elapsed() < STATUS_REPORT_REFRESH_INTERVAL_MIN;
        let mut servers = self.site.status().members;
        servers.retain(|it| !it.is_workstation && !self.reports.lock_reports().get(&it.node).is_some_and(is_recent));
        self.merge_status_reports(
            self.site.query_peers(&servers, &PeerQuery::Status, PEER_STATUS_REPORT_TIMEOUT).await,
        );
    }

    fn merge_status_reports(&self, reports: Vec<(NodeId, StatusReportResponse)>) {
        for (node, response) in reports {
            self.merge_peer_report(PeerReport::Status(node, Box::new(response)));
        }
        self.reports.lock_reports().retain(|_, (at, _)| at.elapsed() < PEER_STATUS_REPORT_TTL);
    }

    /// Sends the traffic totals of every known node to up to `peers_max` randomly chosen peers, and merges the totals
    /// with which they respond.
    pub(super) async fn exchange_traffic_totals(&self, peers_max: usize) {
        let members = self.random_peers(peers_max);
        let query = PeerQuery::TrafficTotals(self.recorder.traffic_totals_by_node());
        for (_, totals) in self.site.query_peers(&members, &query, PEER_STATUS_REPORT_TIMEOUT).await {
            self.merge_peer_report(PeerReport::TrafficTotals(totals));
        }
    }

    /// Merges the traffic totals that a peer sent, and returns the totals of all nodes that this node knows.
    pub(crate) fn respond_to_traffic_totals(&self, totals: TotalsByNode) -> TotalsByNode {
        self.merge_peer_report(PeerReport::TrafficTotals(totals));
        self.recorder.traffic_totals_by_node()
    }

    /// Returns up to `count` randomly chosen peers that are connected.
    pub(super) fn random_peers(&self, count: usize) -> Vec<MemberStatus> {
        let mut members = self.site.status().members;
        members.retain(|member| member.connected);
        members.sort_by_cached_key(|_| entropy::random_bytes());
        members.truncate(count);
        members
    }

    /// Adds the transfer rates of the other nodes to this node's rates in `own`. `peers` has the rates of the peers
    /// that responded. For a peer that did not respond, the rates come from this node's saved copy of that peer's
    /// statistics.
    fn add_peer_transfer_rates(
        &self,
        mut own: TrafficRateSeries,
        span: ChartTimeSpan,
        peers: &[(NodeId, TrafficRateSeries)],
    ) -> TrafficRateSeries {
        peers.iter().for_each(|(_, series)| own.add(series));
        for (node, statistics) in self.records.statistics.lock().iter() {
            if peers.iter().all(|(peer, _)| peer != node) {
                own.add(&statistics.traffic.rate_series(span, self.clock.wall_time()));
            }
        }
        own
    }

    /// Returns the transfer rates over `span`, summed over all nodes, including those that are down.
    pub(crate) async fn site_transfer_rates(&self, span: ChartTimeSpan) -> TrafficRateSeries {
        let peers = self.query_all_peers(PeerQuery::TransferRates(span)).await;
        self.add_peer_transfer_rates(self.own_transfer_rates(span), span, &peers)
    }

    /// Returns the transfer rates for the two newest data points of the one-hour traffic chart, summed over all nodes.
    pub(crate) fn site_recent_transfer_rates(&self) -> TrafficRateSeries {
        let peers: Vec<_> = (self.reports.lock_reports().iter())
            .filter_map(|(node, (_, report))| Some((*node, report.recent.clone()?)))
            .collect();
        self.add_peer_transfer_rates(self.own_recent_transfer_rates(), ChartTimeSpan::Hour, &peers)
    }

    /// Returns the hourly traffic totals of the whole site for the last month, newest first.
    pub(crate) fn site_hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
        self.record_traffic_sample();
        let mut totals_by_hour: BTreeMap<Timestamp, TrafficTotals> = self
            .recorder
            .with_history(|history| history.hourly_totals(self.clock.wall_time(), HOURS_PER_MONTH))
            .into_iter()
            .collect();
        let statistics = self.records.statistics.lock();
        let recorded =
            statistics.values().flat_map(|statistics| statistics.traffic.interval_totals(ChartTimeSpan::Month));
        for (at, totals) in recorded {
            let sum = totals_by_hour.entry(at).or_default();
            *sum = sum.plus(&totals);
        }
        totals_by_hour.into_iter().rev().map(|(at, totals)| (start_of_local_hour(at), totals)).collect()
    }

    /// Returns the intervals of `span` that the nodes have recorded. Each node has its own entry for an interval.
    pub(crate) fn site_interval_traffic(&self, span: ChartTimeSpan) -> Vec<(Timestamp, TrafficTotals)> {
        let mut intervals = self.recorder.with_history(|history| history.interval_totals(span));
        intervals.extend(self.records.statistics.lock().values().flat_map(|it| it.traffic.interval_totals(span)));
        intervals
    }

    /// Adds this node's traffic history to its status `report`, for a peer that has requested the status.
    pub(crate) fn respond_to_status_query(&self, report: PeerStatusReport) -> StatusReportResponse {
        StatusReportResponse {
            report: PeerStatusReport { history: self.recorder.own_traffic_totals(self.clock.wall_time()), ..report },
            recent: Some(self.own_recent_transfer_rates()),
            counted: self.recorder.traffic_totals_by_node(),
        }
    }

    /// Returns this node's transfer rates over `span`.
    pub(crate) fn own_transfer_rates(&self, span: ChartTimeSpan) -> TrafficRateSeries {
        self.recorder.with_history(|history| history.rate_series(span, self.clock.wall_time()))
    }

    fn own_recent_transfer_rates(&self) -> TrafficRateSeries {
        self.recorder.with_history(|history| history.latest_two_intervals(ChartTimeSpan::Hour, self.clock.wall_time()))
    }

    async fn query_all_peers<T: DeserializeOwned>(&self, query: PeerQuery) -> Vec<(NodeId, T)> {
        self.site.query_peers(&self.site.status().members, &query, PEER_STATUS_REPORT_TIMEOUT).await
    }
}
