//! Renders the Prometheus metrics page. Metrics use base units, and counter names end in `_total`. The counters in
//! `Telemetry` carry their own names; this file defines the metrics that are sampled at scrape time.

use std::collections::BTreeMap;

use imirror_base::os::clock::Timestamp;
use imirror_base::os::process;
use imirror_content::repository::TopLevelMetadataStatus;

use super::Telemetry;
use super::exposition::MetricsPage;
use super::status::{BYPASS_REASONS, Health, Problem, ProblemKind, Status};

/// Counters for the traffic between this node and its peers since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub struct PeerTrafficCounters {
    pub handshakes_refused: u64,
    pub frames_received: u64,
    pub frames_sent: u64,
    pub misbehaved: u64,
    pub noise: u64,
}

/// Renders the response body for `/-/metrics`.
pub fn render_metrics(
    telemetry: &Telemetry,
    status: &Status,
    health: &Health,
    peer_counters: PeerTrafficCounters,
    now: Timestamp,
) -> String {
    let mut page = MetricsPage::default();
    write_node_status_metrics(&mut page, status, health);
    write_problem_metrics(&mut page, &status.problems_by_node(health, now));
    write_bypass_metrics(&mut page, status);
    write_repository_metrics(&mut page, status);
    write_peer_metrics(&mut page, peer_counters);
    for metric in telemetry.all_counters() {
        metric.export(&mut page);
    }
    let dropped = telemetry.access_log().map_or(0, |log| log.dropped_line_count());
    page.write_unlabelled_metric(
        "imirror_access_log_dropped_total",
        "counter",
        "Access log entries that were dropped.",
        dropped,
    );
    write_process_metrics(&mut page);
    page.into_text()
}

fn write_node_status_metrics(page: &mut MetricsPage, status: &Status, health: &Health) {
    let node = &status.node;
    page.start_metric_family("imirror_info", "gauge", "The name, ID and version of the node. The value is always 1.");
    page.write_sample(&[("name", &node.name), ("id", &node.id), ("version", &node.version)], 1);
    page.write_unlabelled_metric(
        "imirror_start_time_seconds",
        "gauge",
        "Start time of the node, in seconds since the Unix epoch.",
        node.started.0 as f64 / 1000.0,
    );
    page.write_unlabelled_metric(
        "imirror_cache_objects",
        "gauge",
        "Number of objects in the cache.",
        status.cache.objects,
    );
    page.write_unlabelled_metric("imirror_cache_bytes", "gauge", "Size of the cache in bytes.", status.cache.bytes);
    page.write_unlabelled_metric(
        "imirror_cache_limit_bytes",
        "gauge",
        "Maximum size of the cache in bytes.",
        status.cache.limit_bytes,
    );
    page.write_unlabelled_metric(
        "imirror_evictions_total",
        "counter",
        "Objects evicted to free disk space.",
        status.cache.evictions,
    );
    page.write_unlabelled_metric(
        "imirror_evicted_bytes_total",
        "counter",
        "Bytes evicted to free disk space.",
        status.cache.evicted_bytes,
    );
    page.write_unlabelled_metric(
        "imirror_evicted_in_use_bytes_total",
        "counter",
        "Bytes evicted within a week of their last request, except replaced versions and spare copies.",
        status.cache.evicted_in_use_bytes,
    );
    page.write_unlabelled_metric("imirror_flights", "gauge", "Downloads in progress.", status.downloads.len());
    page.write_unlabelled_metric(
        "imirror_flight_readers",
        "gauge",
        "Clients and peers that are reading a download in progress.",
        status.downloads.iter().map(|download| download.readers).sum::<u64>(),
    );
    page.write_unlabelled_metric(
        "imirror_site_nodes",
        "gauge",
        "Nodes of the site that are up.",
        status.site.nodes.iter().filter(|n| n.state == "alive").count(),
    );
    page.write_unlabelled_metric(
        "imirror_site_nodes_down",
        "gauge",
        "Nodes of the site that are stopped or missing.",
        status.site.down.len(),
    );
    page.write_unlabelled_metric(
        "imirror_degraded",
        "gauge",
        "Number of problems that currently degrade the node.",
        health.degraded.len(),
    );
    page.write_unlabelled_metric(
        "imirror_upstreams_unreachable",
        "gauge",
        "Upstream hosts that are marked as unreachable.",
        health.unreachable.len(),
    );
}

fn write_problem_metrics(page: &mut MetricsPage, problems: &[Problem]) {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    // Clients' addresses would make the number of time series unbounded.
    for problem in problems.iter().filter(|problem| !matches!(problem.kind, ProblemKind::Client | ProblemKind::Bypass))
    {
        *counts.entry((problem.kind, &problem.subject)).or_default() += 1;
    }
    let help = "Current problems of the whole site, by `node`, `kind` and `severity` (alarm or note).";
    page.start_metric_family("imirror_site_problems", "gauge", help);
    for ((kind, node), count) in counts {
        let severity = if kind.is_alarm() { "alarm" } else { "note" };
        page.write_sample(&[("node", node), ("kind", kind.name()), ("severity", severity)], count);
    }
}

fn write_bypass_metrics(page: &mut MetricsPage, status: &Status) {
    let help = "Clients of the whole site that report an unintended bypass of the cache, by reason.";
    page.start_metric_family("imirror_site_clients_bypassing", "gauge", help);
    let clients = status.site_clients();
    for reason in &BYPASS_REASONS {
        let count = clients.iter().filter(|(_, client)| client.bypasses_because_of(reason)).count();
        page.write_sample(&[("reason", reason.name)], count);
    }
}

/// Adds the metrics for repositories and for the prefetcher.
fn write_repository_metrics(page: &mut MetricsPage, status: &Status) {
    // Remove duplicate URLs. Two URLs that differ only in a secret are identical after redaction, and Prometheus does
    // not allow the same time series twice.
    let top_level_files: BTreeMap<&str, &TopLevelMetadataStatus> =
        status.repos.iter().flat_map(|repo| &repo.roots).map(|top_level| (top_level.url.as_str(), top_level)).collect();
    let top_level_files = || top_level_files.values();
    page.start_metric_family(
        "imirror_repo_packages",
        "gauge",
        "Files listed in the parsed package indexes of a repository.",
    );
    for top_level in top_level_files() {
        page.write_sample(&[("root", &top_level.url)], top_level.packages);
    }
    page.start_metric_family(
        "imirror_repo_made_timestamp_seconds",
        "gauge",
        "Publication time stated in the repository's current metadata.",
    );
    for (top_level, published) in top_level_files().filter_map(|top_level| Some((top_level, top_level.made?))) {
        page.write_sample(&[("root", &top_level.url)], published);
    }
    page.start_metric_family(
        "imirror_repo_switched_timestamp_seconds",
        "gauge",
        "Time at which the node started serving the repository's current metadata.",
    );
    for top_level in top_level_files() {
        page.write_sample(&[("root", &top_level.url)], top_level.since.unix_seconds());
    }
    let prefetcher = &status.helper;
    for (name, help, value) in [
        ("imirror_helper_wanted_packages", "Packages selected for prefetching.", prefetcher.wanted),
        (
            "imirror_helper_present_packages",
            "Packages selected for prefetching that are cached in the site.",
            prefetcher.present,
        ),
        (
            "imirror_helper_wanted_bytes",
            "Total size of the packages selected for prefetching.",
            prefetcher.bytes_wanted,
        ),
        (
            "imirror_helper_present_bytes",
            "Total size of the selected packages that are cached in the site.",
            prefetcher.bytes_present,
        ),
        ("imirror_helper_failed_packages", "Packages whose last prefetch attempt failed.", prefetcher.failed),
    ] {
        page.write_unlabelled_metric(name, "gauge", help, value);
    }
}

fn write_peer_metrics(page: &mut MetricsPage, peer_counters: PeerTrafficCounters) {
    let families = [
        (
            "imirror_handshakes_refused_total",
            "Connections from other nodes that were refused during the handshake.",
            peer_counters.handshakes_refused,
        ),
        ("imirror_frames_received_total", "Messages received from other nodes.", peer_counters.frames_received),
        ("imirror_frames_sent_total", "Messages sent to other nodes.", peer_counters.frames_sent),
        ("imirror_misbehaved_total", "Protocol violations by other nodes.", peer_counters.misbehaved),
        ("imirror_noise_packets_total", "UDP packets received that did not come from a node.", peer_counters.noise),
    ];
    for (name, help, count) in families {
        page.write_unlabelled_metric(name, "counter", help, count);
    }
}

/// Adds the process metrics, under the standard names that Prometheus exporters use.
fn write_process_metrics(page: &mut MetricsPage) {
    let usage = process::resource_usage();
    page.write_unlabelled_metric(
        "process_cpu_seconds_total",
        "counter",
        "CPU time used by all threads, in seconds.",
        usage.cpu_seconds,
    );
    page.write_unlabelled_metric(
        "process_resident_memory_bytes",
        "gauge",
        "Resident memory in bytes, including mapped files.",
        usage.resident_bytes,
    );
    page.write_unlabelled_metric("process_open_fds", "gauge", "Number of open file descriptors.", usage.open_files);
    page.write_unlabelled_metric(
        "process_max_fds",
        "gauge",
        "Maximum number of open file descriptors.",
        usage.open_files_max,
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ByteSource;
    use imirror_content::rules::outcome::RequestedContentKind;

    #[test]
    fn every_sample_follows_its_family_header() {
        let telemetry = Telemetry::new(None);
        telemetry.count_bytes_sent_to_client(RequestedContentKind::Package, Some(ByteSource::Memory), 7);
        telemetry.count_bytes_from_upstream(9);
        telemetry.count_icp_response("hit");
        telemetry.count_invalid_icp_query("malformed");
        telemetry.count_and_record_failure(Timestamp(0), "/x", &imirror_base::fault::Fault::bad_request("x"));
        let mut status = Status::example();
        status.node.name = "a\"b".into();
        let page =
            render_metrics(&telemetry, &status, &Health::default(), PeerTrafficCounters::default(), Timestamp(0));
        let mut family = "";
        for line in page.lines() {
            match line.strip_prefix("# TYPE ") {
                Some(rest) => family = rest.split(' ').next().unwrap(),
                None if line.starts_with('#') => {}
                None => {
                    assert!(line.starts_with(family), "{line}");
                    let (_, value) = line.rsplit_once(' ').unwrap();
                    value.parse::<f64>().unwrap();
                }
            }
        }
        for line in [
            "imirror_info{name=\"a\\\"b\",id=\"b1946ac92492d234\",version=\"0.1.0\"} 1",
            "imirror_sent_bytes_total{class=\"package\"} 7",
            "imirror_source_bytes_total{source=\"memory\"} 7",
            "imirror_source_bytes_total{source=\"upstream\"} 9",
            "imirror_faults_total{cause=\"bad-request\"} 1",
            "imirror_faults_total{cause=\"corrupt\"} 0",
            "imirror_requests_total{outcome=\"hit\",class=\"package\"} 0",
            "imirror_icp_answers_total{answer=\"hit\"} 1",
            "imirror_icp_refused_total{reason=\"malformed\"} 1",
            "imirror_flights 1",
        ] {
            assert!(page.lines().any(|l| l == line), "{line} is not in\n{page}");
        }
    }
}
