//! Counters, the access log and the traffic history. The code that handles requests records events here, and
//! administrators and monitoring systems read the results. This crate never influences how a request is handled.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod access_log;
mod client_system;
mod counter;
mod exposition;
mod failures;
mod format;
pub mod history;
mod log_search;
pub mod metrics;
pub mod reasons;
mod recent_requests;
pub mod redaction;
mod repository_savings;
mod savings;
pub mod status;
pub mod text;
mod upstream_rates;
pub mod waits;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub use access_log::AccessLog;
pub use status::Status;
pub(crate) use status::TrafficSinceStart;

use counter::{Counter, Metric, SingleLabelCounter};
use failures::RecentFailures;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::rules::outcome::{Outcome, RequestedContentKind};
use recent_requests::RecentRequests;
pub use repository_savings::RepositorySavings;
use savings::UsageStatistics;
pub use savings::{KNOWN_CLIENTS_MAX, NodeDiscoveryMethod, STATUS_CLIENTS_MAX};
use status::{
    ClientActivity, ClientNote, ClientStatistics, RecentFailure, RecentRequest, RefusedClient, RepositoryReport,
    SlowClient, UpstreamRate, UpstreamServerTraffic,
};
use upstream_rates::UpstreamRates;
use waits::TimedResponse;

/// The access log record of a finished request.
#[derive(Debug, Clone)]
pub struct AccessRecord<'a> {
    pub finished: Timestamp,
    /// The time from the first byte of the request to the last byte of the response.
    pub elapsed: Duration,
    pub client: IpAddr,
    pub method: &'a str,
    /// The URL as the client requested it.
    pub url: &'a str,
    pub status: u16,
    /// The number of response body bytes sent to the client.
    pub bytes: u64,
    pub outcome: Outcome,
    pub subject: RequestedContentKind,
    /// The server or peer that the request was forwarded to, if any, as a Squid hierarchy field such as
    /// `HIER_DIRECT/192.0.2.1`.
    pub from: Option<&'a str>,
    /// The `Content-Type` of the response.
    pub content_type: Option<&'a str>,
    pub user_agent: Option<&'a str>,
    pub referer: Option<&'a str>,
    /// Whether the client disconnected before the response was complete.
    pub aborted: bool,
    /// The kind of error (`Fault::cause_label`) that interrupted the response or was sent instead of it.
    pub fault: Option<&'static str>,
}

/// The source of transferred bytes, as reported in the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByteSource {
    Memory,
    Disk,
    Peers,
    Upstream,
}

const BYTE_SOURCE_LABELS: [&str; 4] = ["memory", "disk", "peers", "upstream"];
const OUTCOME_COUNT: usize = Outcome::ALL.len();
const CONTENT_KIND_COUNT: usize = RequestedContentKind::ALL.len();

/// All values of `Fault::cause_label`. They are listed here so that each one is exported as zero from startup.
const FAULT_LABELS: [&str; 27] = [
    "bad-request",
    "changed",
    "corrupt",
    "destination-forbidden",
    "disk",
    "disk-full",
    "forwarding-loop",
    "internal",
    "limit",
    "login",
    "long-url",
    "malformed",
    "name-not-found",
    "no-answer",
    "no-connection",
    "no-mirrors",
    "offline",
    "parent-proxy",
    "redirect-loop",
    "refused",
    "stalled",
    "status",
    "tls",
    "too-large",
    "too-slow",
    "truncated",
    "wrong-digest",
];
const ICP_RESPONSE_LABELS: [&str; 5] = ["denied", "error", "hit", "miss", "miss-nofetch"];
const INVALID_ICP_QUERY_LABELS: [&str; 4] = ["malformed", "opcode", "too-long", "version"];

/// The node's counters and its access log. Recording an event never blocks on I/O.
///
/// To add a counter, add a field here, give it a name and a help text in [`Telemetry::new`], and add a method that
/// increments it. Values that are sampled at scrape time belong in the `metrics` module.
#[derive(Debug)]
pub struct Telemetry {
    requests: Counter<{ OUTCOME_COUNT * CONTENT_KIND_COUNT }>,
    bytes_to_clients: Counter<CONTENT_KIND_COUNT>,
    bytes_from: Counter<{ BYTE_SOURCE_LABELS.len() }>,
    bytes_saved: Counter,
    bytes_to_peers: Counter,
    bytes_tunnelled: Counter,
    revalidations: Counter,
    second_attempts: Counter,
    second_attempt_wins: Counter,
    client_aborts: Counter,
    faults: SingleLabelCounter,
    icp_responses: SingleLabelCounter,
    icp_refused: SingleLabelCounter,
    /// The body bytes that were sent to clients on other machines. This counter is not a Prometheus metric.
    bytes_to_remote_clients: AtomicU64,
    savings: UsageStatistics,
    repository_savings: parking_lot::Mutex<RepositorySavings>,
    recent_failures: RecentFailures,
    recent_requests: RecentRequests,
    upstream_rates: UpstreamRates,
    access_log: Option<AccessLog>,
}

impl Telemetry {
    /// Creates the telemetry with all counters at zero and an optional access log.
    pub fn new(access_log: Option<AccessLog>) -> Arc<Self> {
        Arc::new(Self {
            requests: Counter::with_labels(
                "imirror_requests_total",
                "Completed requests, by outcome and class.",
                |index| {
                    vec![
                        ("outcome", Outcome::ALL[index / CONTENT_KIND_COUNT].label()),
                        ("class", RequestedContentKind::ALL[index % CONTENT_KIND_COUNT].label()),
                    ]
                },
            ),
            bytes_to_clients: Counter::with_labels(
                "imirror_sent_bytes_total",
                "Response body bytes sent to clients, by class.",
                |index| vec![("class", RequestedContentKind::ALL[index].label())],
            ),
            bytes_from: Counter::with_labels(
                "imirror_source_bytes_total",
                "Response body bytes, by source.",
                |index| vec![("source", BYTE_SOURCE_LABELS[index])],
            ),
            bytes_saved: Counter::new(
                "imirror_saved_bytes_total",
                "Response body bytes sent to clients without another upstream download.",
            ),
            bytes_to_peers: Counter::new("imirror_peers_sent_bytes_total", "Object bytes sent to peers."),
            bytes_tunnelled: Counter::new(
                "imirror_tunnel_bytes_total",
                "Bytes relayed through CONNECT tunnels, in both directions.",
            ),
            revalidations: Counter::new("imirror_revalidations_total", "Revalidation requests sent to upstream."),
            second_attempts: Counter::new(
                "imirror_second_attempts_total",
                "Further requests sent to a mirror because a fetch was silent or slow.",
            ),
            second_attempt_wins: Counter::new(
                "imirror_second_attempt_wins_total",
                "Second attempts that took over from the silent or slow fetch.",
            ),
            client_aborts: Counter::new(
                "imirror_client_aborts_total",
                "Requests whose client disconnected before the response was complete.",
            ),
            faults: SingleLabelCounter::new("imirror_faults_total", "Errors, by cause.", "cause", &FAULT_LABELS),
            icp_responses: SingleLabelCounter::new(
                "imirror_icp_answers_total",
                "ICP queries, by response.",
                "answer",
                &ICP_RESPONSE_LABELS,
            ),
            icp_refused: SingleLabelCounter::new(
                "imirror_icp_refused_total",
                "Datagrams that were not valid ICP queries, by reason.",
                "reason",
                &INVALID_ICP_QUERY_LABELS,
            ),
            bytes_to_remote_clients: AtomicU64::new(0),
            savings: UsageStatistics::default(),
            repository_savings: Default::default(),
            recent_failures: RecentFailures::default(),
            recent_requests: RecentRequests::default(),
            upstream_rates: UpstreamRates::default(),
            access_log,
        })
    }

    /// Returns all counters, for export to Prometheus.
    fn all_counters(&self) -> [&dyn Metric; 13] {
        // List every field without `..`, so that a new counter causes a compile error until it is exported here.
        let Self {
            requests,
            bytes_to_clients,
            bytes_from,
            bytes_saved,
            bytes_to_peers,
            bytes_tunnelled,
            revalidations,
            second_attempts,
            second_attempt_wins,
            client_aborts,
            faults,
            icp_responses,
            icp_refused,
            bytes_to_remote_clients: _,
            savings: _,
            repository_savings: _,
            recent_failures: _,
            recent_requests: _,
            upstream_rates: _,
            access_log: _,
        } = self;
        [
            requests,
            bytes_to_clients,
            bytes_from,
            bytes_saved,
            bytes_to_peers,
            bytes_tunnelled,
            revalidations,
            second_attempts,
            second_attempt_wins,
            client_aborts,
            faults,
            icp_responses,
            icp_refused,
        ]
    }

    /// Counts a finished request. Its bytes are counted separately by [`Telemetry::count_bytes_sent_to_client`] while
    /// they are being sent.
    pub fn count_request(
        &self,
        outcome: Outcome,
        content_kind: RequestedContentKind,
        is_aborted: bool,
        fault: Option<&'static str>,
    ) {
        self.requests.add_to_series(request_counter_index(outcome, content_kind), 1);
        if is_aborted {
            self.client_aborts.add(1);
        }
        if let Some(label) = fault {
            self.faults.add(label);
        }
    }

    /// Adds a response of `bytes` bytes to the statistics of the client and, if it is known, of the upstream `server`.
    pub fn record_served_response(
        &self,
        now: Timestamp,
        client: IpAddr,
        server: Option<&str>,
        outcome: Outcome,
        bytes: u64,
    ) {
        let saved = if outcome.avoided_upstream_download() { bytes } else { 0 };
        self.bytes_saved.add(saved);
        // Do not list a server for a failed or denied request, because its name may be a typo.
        let server = if matches!(outcome, Outcome::Error | Outcome::Denied) { None } else { server };
        self.savings.record_served_response(now, client, server, outcome, bytes);
    }

    /// Adds saved bytes to an account of [`RepositorySavings`].
    pub fn record_savings_of_repository(&self, account: &str, bytes: u64) {
        self.repository_savings.lock().add(account, bytes);
    }

    /// Returns this node's savings, including those from before its last restart.
    pub fn repository_savings(&self) -> RepositorySavings {
        self.repository_savings.lock().clone()
    }

    /// Replaces this node's savings by repository.
    pub fn restore_repository_savings(&self, savings: RepositorySavings) {
        *self.repository_savings.lock() = savings;
    }

    /// Records whether a client updates its list of nodes automatically or has fixed node addresses.
    pub fn record_node_discovery_method(&self, now: Timestamp, client: IpAddr, method: NodeDiscoveryMethod) {
        self.savings.record_node_discovery_method(now, client, method);
    }

    /// Records that the machine with this ID now has the address `client`. The ID is used only for display.
    /// Requests count for the machine that last identified itself from their address, so the statistics of machines
    /// behind one NAT address are approximate.
    pub fn record_machine(&self, now: Timestamp, client: IpAddr, machine_id: String, host_name: Option<String>) {
        self.savings.record_machine(now, client, machine_id, host_name);
    }

    /// Replaces a client's report of its repositories.
    pub fn record_repository_report(&self, client: IpAddr, report: RepositoryReport) {
        self.savings.record_repository_report(client, report);
    }

    /// Returns the ID of the machine that last identified itself from the address `client`.
    pub fn machine_at(&self, client: IpAddr) -> Option<String> {
        self.savings.machine_at(client)
    }

    /// Deletes the statistics of the clients that satisfy `is_selected`.
    pub fn remove_clients(&self, is_selected: impl Fn(ClientStatistics) -> bool) {
        self.savings.remove_clients(is_selected);
    }

    /// Records that a client was refused because the configuration does not allow its address.
    pub fn record_refused_client(&self, now: Timestamp, client: IpAddr) {
        self.savings.record_refused_client(now, client);
    }

    /// Records what a request for the repository metadata at `url` reveals about the client's operating system.
    pub fn record_client_system(&self, now: Timestamp, client: IpAddr, user_agent: &str, url: &str) {
        if let Some(evidence) = client_system::infer_system(user_agent, url) {
            self.savings.record_client_system(now, client, evidence);
        }
    }

    /// Records the name that a client has stated for its system.
    pub fn record_stated_system(&self, now: Timestamp, client: IpAddr, name: &str) {
        if let Some(evidence) = client_system::SystemEvidence::from_release_name(name.to_owned()) {
            self.savings.record_client_system(now, client, evidence);
        }
    }

    /// Adds an error to a client's recent activity. The arguments are described in [`status::ClientError`].
    pub fn record_client_error(&self, now: Timestamp, client: IpAddr, server: Option<String>, cause: &str) {
        self.savings.record_client_error(now, client, server, cause);
    }

    /// Records how long a known client has waited for a response.
    pub fn record_client_wait(&self, client: IpAddr, response: TimedResponse) {
        self.savings.record_client_wait(client, response);
    }

    /// Returns the clients with the longest slow downloads of the last day.
    pub fn slow_clients(&self, now: Timestamp) -> Vec<SlowClient> {
        self.savings.slow_clients(now)
    }

    /// Records that `host` has taken `time` to send `bytes` bytes of public repository content.
    pub fn record_upstream_transfer(&self, now: Timestamp, host: &str, bytes: u64, time: Duration) {
        self.upstream_rates.record(now, host, bytes, time);
    }

    pub fn upstream_rates(&self) -> Vec<UpstreamRate> {
        self.upstream_rates.latest()
    }

    /// Returns a client's recent requests and errors at this node.
    pub fn client_activity(&self, client: IpAddr) -> ClientActivity {
        self.savings.client_activity(client)
    }

    /// Returns the clients that requested an unreachable server within the last day, except for servers (`HOST:PORT`)
    /// that satisfy `has_worked`.
    pub fn client_notes(
        &self,
        now: Timestamp,
        age_max: Duration,
        has_worked: impl Fn(&str) -> bool,
    ) -> Vec<ClientNote> {
        self.savings.client_notes(now, age_max, has_worked)
    }

    /// Returns up to [`STATUS_CLIENTS_MAX`] clients, most recently seen first.
    pub fn client_statistics(&self) -> Vec<ClientStatistics> {
        self.savings.client_statistics(STATUS_CLIENTS_MAX)
    }

    /// Returns all known clients, most recently seen first.
    pub fn all_client_statistics(&self) -> Vec<ClientStatistics> {
        self.savings.client_statistics(KNOWN_CLIENTS_MAX)
    }

    /// Returns the first `limit` clients whose address is greater than `after`, in the order of their addresses.
    pub fn client_statistics_by_address(&self, after: Option<IpAddr>, limit: usize) -> Vec<ClientStatistics> {
        self.savings.client_statistics_by_address(after, limit)
    }

    /// Restores the client statistics that an earlier run saved.
    pub fn restore_client_statistics(&self, clients: Vec<ClientStatistics>) {
        self.savings.restore_client_statistics(clients);
    }

    /// Returns the clients that were refused since the node started, most recent first.
    pub fn refused_clients(&self) -> Vec<RefusedClient> {
        self.savings.refused_clients()
    }

    /// Returns the upstream servers whose content accounts for the most bytes served.
    pub fn top_upstream_servers(&self) -> Vec<UpstreamServerTraffic> {
        self.savings.top_servers_for_status()
    }

    /// Returns the traffic of the busiest upstream servers, including the traffic from before the node's last restart.
    pub fn all_time_server_totals(&self) -> Vec<UpstreamServerTraffic> {
        self.savings.all_time_server_totals()
    }

    /// Restores the traffic totals per upstream server that were saved before the node's last restart.
    pub fn restore_upstream_server_totals(&self, servers: Vec<UpstreamServerTraffic>) {
        self.savings.restore_server_totals(servers);
    }

    /// Adds a successful request to the web UI's list of recent requests. Requests that bypassed the cache or are not
    /// for repository content are left out, because they may be private.
    pub fn record_recent_request(
        &self,
        now: Timestamp,
        url: &str,
        content_kind: RequestedContentKind,
        outcome: Outcome,
        bytes: u64,
    ) {
        self.recent_requests.record(now, url, content_kind, outcome, bytes);
    }

    /// Returns the latest requests for repository content, newest first.
    pub fn recent_requests(&self) -> Vec<RecentRequest> {
        self.recent_requests.latest()
    }

    /// Returns whether content from this upstream server has ever been served.
    pub fn has_served_from_upstream_server(&self, server: &str) -> bool {
        self.savings.has_served_from_server(server)
    }

    /// Counts response body bytes that were written to a client connection. `source` is where the bytes were read from.
    /// Pass `None` for the bytes of a running download, because their source was already counted when they arrived.
    pub fn count_bytes_sent_to_client(
        &self,
        content_kind: RequestedContentKind,
        source: Option<ByteSource>,
        bytes: u64,
    ) {
        self.bytes_to_clients.add_to_series(content_kind as usize, bytes);
        if let Some(source) = source {
            self.bytes_from.add_to_series(source as usize, bytes);
        }
    }

    /// Counts body bytes for a client on another machine. Call this in addition to [`Self::count_bytes_sent_to_client`].
    pub fn count_bytes_sent_to_remote_client(&self, bytes: u64) {
        self.bytes_to_remote_clients.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the number of body bytes that clients on other machines have received since the node started.
    pub fn bytes_sent_to_remote_clients(&self) -> u64 {
        self.bytes_to_remote_clients.load(Ordering::Relaxed)
    }

    /// Counts body bytes received from upstream, regardless of who requested them.
    pub fn count_bytes_from_upstream(&self, bytes: u64) {
        self.bytes_from.add_to_series(ByteSource::Upstream as usize, bytes);
    }

    pub fn count_bytes_from_peers(&self, bytes: u64) {
        self.bytes_from.add_to_series(ByteSource::Peers as usize, bytes);
    }

    pub fn count_bytes_to_peers(&self, bytes: u64) {
        self.bytes_to_peers.add(bytes);
    }

    /// Counts bytes that passed through a tunnel in either direction.
    pub fn count_tunnelled_bytes(&self, bytes: u64) {
        self.bytes_tunnelled.add(bytes);
    }

    /// Counts a revalidation of a cached object with upstream.
    pub fn count_revalidation(&self) {
        self.revalidations.add(1);
    }

    /// Counts and logs a further request for `url`, which is sent because of `reason`.
    pub fn record_second_attempt(&self, url: &str, reason: &str) {
        tracing::debug!(%url, "sending a second attempt, because {reason}");
        self.second_attempts.add(1);
    }

    /// Counts and logs that the second attempt for `url` has taken over.
    pub fn record_second_attempt_win(&self, url: &str) {
        tracing::debug!(%url, "the second attempt has taken over");
        self.second_attempt_wins.add(1);
    }

    /// Counts an error in the metrics and adds it to the list of recent failures. This covers errors such as a refused
    /// request, a failed background refresh or a peer error. An error that interrupts a client's response is counted by
    /// `count_request` instead. `subject` names the requested resource.
    pub fn count_and_record_failure(&self, now: Timestamp, subject: &str, fault: &Fault) {
        self.faults.add(fault.cause_label());
        self.add_to_recent_failures(now, subject, fault);
    }

    /// Counts an ICP response of the type `label`.
    pub fn count_icp_response(&self, label: &'static str) {
        self.icp_responses.add(label);
    }

    /// Counts a datagram that was not a valid ICP query. `label` is the reason.
    pub fn count_invalid_icp_query(&self, label: &'static str) {
        self.icp_refused.add(label);
    }

    /// Adds an error to the list of recent failures, but not to the metrics. This is for an error that interrupts a
    /// response, which `count_request` counts when the request ends.
    pub fn add_to_recent_failures(&self, now: Timestamp, subject: &str, fault: &Fault) {
        self.recent_failures.record(now, subject, fault);
    }

    /// Returns the recent failures, newest first.
    pub fn recent_failures(&self) -> Vec<RecentFailure> {
        self.recent_failures.latest()
    }

    /// Returns the traffic totals for `imirror status`.
    pub fn traffic_since_start(&self) -> TrafficSinceStart {
        let requests = |include: &dyn Fn(Outcome) -> bool| -> u64 {
            let outcomes = Outcome::ALL.into_iter().filter(|o| include(*o));
            outcomes
                .flat_map(|o| {
                    RequestedContentKind::ALL.map(|s| self.requests.series_value(request_counter_index(o, s)))
                })
                .sum()
        };
        let count = |outcome: Outcome| requests(&|o| o == outcome);
        let bytes_from = |source: ByteSource| self.bytes_from.series_value(source as usize);
        TrafficSinceStart {
            requests: requests(&|o| o != Outcome::Own),
            hits: requests(&Outcome::is_hit),
            peer_hits: count(Outcome::PeerHit),
            misses: count(Outcome::Miss) + count(Outcome::RefreshModified),
            stale: count(Outcome::Stale),
            errors: count(Outcome::Error),
            bytes_to_clients: (RequestedContentKind::ALL.into_iter())
                .filter(|s| *s != RequestedContentKind::Own)
                .map(|s| self.bytes_to_clients.series_value(s as usize))
                .sum(),
            bytes_from_memory: bytes_from(ByteSource::Memory),
            bytes_from_disk: bytes_from(ByteSource::Disk),
            bytes_from_peers: bytes_from(ByteSource::Peers),
            bytes_from_upstream: bytes_from(ByteSource::Upstream),
            bytes_to_peers: self.bytes_to_peers.unlabelled_value(),
            bytes_saved: self.bytes_saved.unlabelled_value(),
        }
    }

    /// Returns the access log, or `None` if it is disabled.
    pub fn access_log(&self) -> Option<&AccessLog> {
        self.access_log.as_ref()
    }
}

fn request_counter_index(outcome: Outcome, content_kind: RequestedContentKind) -> usize {
    outcome as usize * CONTENT_KIND_COUNT + content_kind as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_totals_match_the_recorded_events() {
        let telemetry = Telemetry::new(None);
        for outcome in Outcome::ALL {
            telemetry.count_request(outcome, RequestedContentKind::Package, false, None);
        }
        telemetry.count_request(Outcome::Hit, RequestedContentKind::MutableMetadata, false, None);
        telemetry.count_bytes_sent_to_client(RequestedContentKind::Package, Some(ByteSource::Memory), 1);
        telemetry.count_bytes_sent_to_client(RequestedContentKind::Other, Some(ByteSource::Disk), 20);
        telemetry.count_bytes_sent_to_client(RequestedContentKind::Package, None, 300);
        telemetry.count_bytes_sent_to_client(RequestedContentKind::Own, None, 1_000_000);
        telemetry.count_bytes_from_upstream(4000);
        telemetry.count_bytes_from_peers(50_000);
        telemetry.count_bytes_to_peers(600_000);
        for outcome in [Outcome::Miss, Outcome::Collapsed, Outcome::PeerHit] {
            telemetry.record_served_response(
                Timestamp(1),
                IpAddr::from([192, 0, 2, 7]),
                Some("example.org"),
                outcome,
                7,
            );
        }
        assert_eq!(
            telemetry.traffic_since_start(),
            TrafficSinceStart {
                requests: 13,
                hits: 5,
                peer_hits: 1,
                misses: 2,
                stale: 1,
                errors: 1,
                bytes_to_clients: 321,
                bytes_from_memory: 1,
                bytes_from_disk: 20,
                bytes_from_peers: 50_000,
                bytes_from_upstream: 4000,
                bytes_to_peers: 600_000,
                bytes_saved: 14,
            }
        );
    }

    /// Compares `FAULT_LABELS` with the labels in the source of `Fault::cause_label`. A label that is missing from
    /// `FAULT_LABELS` would not be exported until its first occurrence.
    #[test]
    fn every_fault_label_is_exported_from_startup() {
        let source = include_str!("../../base/src/fault.rs");
        let (_, labels) = source.split_once("fn cause_label(").unwrap();
        let (labels, _) = labels.split_once("\n    }\n").unwrap();
        let mut labels: Vec<_> = labels.lines().filter_map(|line| line.split('"').nth(1)).collect();
        labels.sort_unstable();
        assert_eq!(labels, FAULT_LABELS);
    }
}
