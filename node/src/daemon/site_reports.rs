//! Collects status reports from peers, so that this node can display the whole site. Reports are requested only while
//! somebody is viewing the status.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use imirror_protocol::{MemberStatus, NodeId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::operations::FileRequestHistory;
use super::site_records::ROSTER_EXCHANGE_QUERY_PREFIX;
use super::{Components, peers};
use crate::os::clock::Timestamp;
use crate::os::entropy;
use crate::server::api::WebApiBackend;
use crate::snapshots::CHECKSUM_QUERY_PREFIX;
use crate::telemetry::history::{ChartTimeSpan, TotalsByNode, TrafficRateSeries, TrafficTotals};
use crate::telemetry::status::PeerStatusReport;

/// How long a status request waits for reports from peers.
pub(super) const PEER_STATUS_REPORT_TIMEOUT: Duration = Duration::from_millis(400);

/// The minimum interval between requests for the peers' status reports. Within the interval, the previous reports are
/// reused.
const STATUS_REPORT_REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(1500);

/// The age at which a peer's status report is discarded.
const PEER_STATUS_REPORT_TTL: Duration = Duration::from_secs(10);

/// The number of hours of traffic history in a status report. Peers that run older imirror versions need this history
/// for their traffic charts.
const TRAFFIC_HOURS_PER_STATUS_REPORT: usize = 24;
/// The length, in hours, of the hourly traffic history that this node displays: one month.
const HOURS_PER_MONTH: usize = 31 * 24;

/// The message that asks a peer for its current status report. The report does not include the peer's full traffic
/// history, which is requested separately.
const STATUS_REPORT_QUERY: &str = "now";

/// The prefix of the query with which a node sends a peer the traffic totals of all nodes that it knows. The peer
/// responds with the totals that it knows.
const TRAFFIC_TOTALS_QUERY_PREFIX: &str = "counted ";

/// The prefix of a query for a peer's `imirror why` data. The name to search for follows the prefix.
const FILE_HISTORY_QUERY_PREFIX: &str = "why ";

/// How long `imirror why` waits for peers. The timeout is longer than for status queries, because peers have to search
/// their logs.
const FILE_HISTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// A peer's response to the [`STATUS_REPORT_QUERY`] query.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct StatusReportResponse {
    report: PeerStatusReport,
    /// Hourly traffic totals, newest first.
    hours: Vec<(Timestamp, TrafficTotals)>,
    /// The peer's transfer rates for the two newest data points of the one-hour traffic chart.
    recent: Option<TrafficRateSeries>,
    /// The traffic totals of all nodes, as known to the peer.
    counted: TotalsByNode,
}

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

    fn lock_reports(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, StatusReportResponse)>> {
        self.reports.lock()
    }
}

impl Components {
    /// Requests new status reports from all peers, unless the last request was very recent. Waits at most
    /// [`PEER_STATUS_REPORT_TIMEOUT`] for responses.
    pub(super) async fn refresh_peer_status_reports(&self) {
        let mut last_refresh = self.site_reports.refresh_lock.lock().await;
        if last_refresh.is_some_and(|at| at.elapsed() < STATUS_REPORT_REFRESH_INTERVAL_MIN) {
            return;
        }
        let (reports, ()) = tokio::join!(
            self.query_all_peers::<StatusReportResponse>(STATUS_REPORT_QUERY),
            self.exchange_roster_and_statistics(usize::MAX, PEER_STATUS_REPORT_TIMEOUT, false)
        );
        *last_refresh = Some(Instant::now());
        for (node, response) in &reports {
            self.recorder.merge_peer_totals(&response.counted, self.clock.wall_time());
            // Peers that run older imirror versions leave `counted` empty, and report only their own traffic totals.
            self.recorder.merge_peer_totals(
                &TotalsByNode::from([(node.to_string(), response.report.history)]),
                self.clock.wall_time(),
            );
        }
        {
            let mut latest_reports = self.site_reports.lock_reports();
            latest_reports.retain(|_, (at, _)| at.elapsed() < PEER_STATUS_REPORT_TTL);
            latest_reports.extend(reports.into_iter().map(|(node, response)| (node, (Instant::now(), response))));
        }
        // Save the traffic totals before they are displayed. Otherwise, the totals after a crash could be lower than
        // totals that a user has already seen.
        self.recorder.record_sample(self.clock.wall_time(), &self.telemetry.traffic_since_start());
        self.recorder.save_if_changed().await;
        self.save_roster_and_peer_statistics(false).await;
        let clients = self.status().site_clients().iter().filter_map(|(_, client)| client.name.parse().ok()).collect();
        self.host_names.refresh(clients).await;
    }

    /// Sends the traffic totals of every known node to up to `peers_max` randomly chosen peers, and merges the totals
    /// with which they respond.
    pub(super) async fn exchange_traffic_totals(&self, peers_max: usize) {
        let counts = self.recorder.traffic_totals_by_node();
        let Ok(query) = serde_json::to_string(&counts).map(|counts| format!("{TRAFFIC_TOTALS_QUERY_PREFIX}{counts}"))
        else {
            return;
        };
        let members = self.random_peers(peers_max);
        let reports: Vec<(NodeId, TotalsByNode)> = self.query_peers(members, &query, PEER_STATUS_REPORT_TIMEOUT).await;
        reports.iter().for_each(|(_, counts)| self.recorder.merge_peer_totals(counts, self.clock.wall_time()));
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
        for (node, statistics) in self.site_records.statistics.lock().iter() {
            if peers.iter().all(|(peer, _)| peer != node) {
                own.add(&statistics.traffic.rate_series(span, self.clock.wall_time()));
            }
        }
        own
    }

    /// Returns the transfer rates over `span`, summed over all nodes, including those that are down.
    pub(super) async fn site_transfer_rates(&self, span: ChartTimeSpan) -> TrafficRateSeries {
        let peers = self.query_all_peers(span.name()).await;
        self.add_peer_transfer_rates(self.own_transfer_rates(span), span, &peers)
    }

    /// Returns the transfer rates for the two newest data points of the one-hour traffic chart, summed over all nodes.
    pub(super) fn site_recent_transfer_rates(&self) -> TrafficRateSeries {
        let peers: Vec<_> = (self.site_reports.lock_reports().iter())
            .filter_map(|(node, (_, report))| Some((*node, report.recent.clone()?)))
            .collect();
        self.add_peer_transfer_rates(self.own_recent_transfer_rates(), ChartTimeSpan::Hour, &peers)
    }

    /// Returns the hourly traffic totals of the whole site for the last month, newest first.
    pub(super) fn site_hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
        self.recorder.record_sample(self.clock.wall_time(), &self.telemetry.traffic_since_start());
        let mut totals_by_hour: BTreeMap<Timestamp, TrafficTotals> =
            self.own_hourly_traffic(HOURS_PER_MONTH).into_iter().collect();
        let (statistics, reports) = (self.site_records.statistics.lock(), self.site_reports.lock_reports());
        let recorded = statistics.values().flat_map(|statistics| statistics.traffic.hourly_totals());
        // Peers that run older imirror versions send no copy of their statistics, so use the 24 hours of traffic
        // history in their status reports instead.
        let unrecorded = reports.iter().filter(|(node, _)| !statistics.contains_key(*node));
        for (at, totals) in recorded.chain(unrecorded.flat_map(|(_, (_, report))| report.hours.iter().copied())) {
            let sum = totals_by_hour.entry(at).or_default();
            *sum = sum.plus(&totals);
        }
        totals_by_hour.into_iter().rev().collect()
    }

    /// Queries all peers for their logged requests and events for the files that match `name`. Each result is paired
    /// with the peer's name.
    pub(super) async fn peer_file_histories(&self, name: &str) -> Vec<(String, Vec<FileRequestHistory>)> {
        let members = self.site.status().members;
        let names: BTreeMap<NodeId, String> = members.iter().map(|it| (it.node, peers::member_name(it))).collect();
        let histories =
            self.query_peers(members, &format!("{FILE_HISTORY_QUERY_PREFIX}{name}"), FILE_HISTORY_QUERY_TIMEOUT).await;
        histories.into_iter().filter_map(|(node, histories)| Some((names.get(&node)?.clone(), histories))).collect()
    }

    /// Responds to a peer's query for this node's status, traffic statistics or file information. Returns `None` if the
    /// query is unknown or fails.
    pub(super) async fn respond_to_peer_query(&self, query: &str) -> Option<String> {
        if let Some(json) = query.strip_prefix(ROSTER_EXCHANGE_QUERY_PREFIX) {
            return self.respond_to_roster_exchange(json);
        }
        if let Some(name) = query.strip_prefix(FILE_HISTORY_QUERY_PREFIX) {
            return serde_json::to_string(&self.request_histories_matching(name).await.ok()?).ok();
        }
        if let Some(query) = query.strip_prefix(CHECKSUM_QUERY_PREFIX) {
            return self.proxy.snapshots.answer_checksum_query(query).await;
        }
        if let Some(span) = ChartTimeSpan::from_name(query) {
            return serde_json::to_string(&self.own_transfer_rates(span)).ok();
        }
        if let Some(counts) = query.strip_prefix(TRAFFIC_TOTALS_QUERY_PREFIX) {
            self.recorder.merge_peer_totals(&serde_json::from_str(counts).ok()?, self.clock.wall_time());
            return serde_json::to_string(&self.recorder.traffic_totals_by_node()).ok();
        }
        if query != STATUS_REPORT_QUERY {
            return self.respond_to_list_query(query).await;
        }
        let status = self.status();
        let report = StatusReportResponse {
            report: PeerStatusReport {
                history: self.recorder.own_traffic_totals(self.clock.wall_time()),
                // The list in `status` includes the highest figures that the peers have reported. If those were sent
                // back to the peers, they would circulate forever and could never decrease.
                popular: self.own_popular_packages(),
                ..PeerStatusReport::from_status(status, self.health())
            },
            hours: self.own_hourly_traffic(TRAFFIC_HOURS_PER_STATUS_REPORT),
            recent: Some(self.own_recent_transfer_rates()),
            counted: self.recorder.traffic_totals_by_node(),
        };
        serde_json::to_string(&report).ok()
    }

    /// Sends a query to all connected peers, and returns the responses that arrive in time and can be parsed.
    async fn query_all_peers<T: for<'a> Deserialize<'a>>(&self, query: &str) -> Vec<(NodeId, T)> {
        self.query_peers(self.site.status().members, query, PEER_STATUS_REPORT_TIMEOUT).await
    }

    pub(super) async fn query_peers<T: for<'a> Deserialize<'a>>(
        &self,
        members: Vec<MemberStatus>,
        query: &str,
        timeout: Duration,
    ) -> Vec<(NodeId, T)> {
        let queries = members.into_iter().filter(|member| member.connected).map(|member| async move {
            let response = self.site.request_report_from_peer(member.node, query, timeout).await?;
            Some((member.node, serde_json::from_slice(&response).ok()?))
        });
        join_all(queries).await.into_iter().flatten().collect()
    }
}
