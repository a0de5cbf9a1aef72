//! Renders the Prometheus metrics page. Metrics use base units, and counter names end in `_total`. The counters in
//! `Telemetry` carry their own names; this file defines the metrics that are sampled at scrape time.

use std::collections::BTreeMap;

use super::Telemetry;
use super::exposition::Page;
use super::status::{Health, Root, Status};
use crate::os::process;

/// Counters for the traffic between this node and its peers since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub struct SiteCounts {
    pub handshakes_refused: u64,
    pub frames_received: u64,
    pub frames_sent: u64,
    pub misbehaved: u64,
    pub noise: u64,
}

/// Renders the response body for `/-/metrics`.
pub fn render(telemetry: &Telemetry, status: &Status, health: &Health, site: SiteCounts) -> String {
    let mut page = Page::default();
    info(&mut page, status, health);
    repositories(&mut page, status);
    between_nodes(&mut page, site);
    telemetry.metrics().into_iter().for_each(|metric| metric.export(&mut page));
    let dropped = telemetry.access_log().map_or(0, |log| log.dropped());
    page.value("imirror_access_log_dropped_total", "counter", "Lines of the access log that were lost.", dropped);
    resources(&mut page);
    page.into_text()
}

fn info(page: &mut Page, status: &Status, health: &Health) {
    let node = &status.node;
    page.family("imirror_info", "gauge", "The node; always 1.");
    page.sample(&[("name", &node.name), ("id", &node.id), ("version", &node.version)], 1);
    page.value(
        "imirror_start_time_seconds",
        "gauge",
        "When the node started, since 1970.",
        node.started.0 as f64 / 1000.0,
    );
    page.value("imirror_cache_objects", "gauge", "Objects in the store.", status.cache.objects);
    page.value("imirror_cache_bytes", "gauge", "Bytes in the store.", status.cache.bytes);
    page.value("imirror_cache_limit_bytes", "gauge", "Bytes that the store may hold.", status.cache.limit_bytes);
    page.value("imirror_flights", "gauge", "Downloads in progress.", status.downloads.len());
    page.value(
        "imirror_flight_readers",
        "gauge",
        "Clients and peers that read a download in progress.",
        status.downloads.iter().map(|download| download.readers).sum::<u64>(),
    );
    page.value(
        "imirror_site_nodes",
        "gauge",
        "Nodes of the site that are alive.",
        status.site.nodes.iter().filter(|n| n.state == "alive").count(),
    );
    page.value("imirror_degraded", "gauge", "Reasons why the node does less than it should.", health.degraded.len());
    page.value("imirror_upstreams_unreachable", "gauge", "Hosts remembered as unreachable.", health.unreachable.len());
}

/// Adds the metrics for repositories and for the prefetcher.
fn repositories(page: &mut Page, status: &Status) {
    // URLs that differ only in a secret are identical after redaction, and a series must not appear twice.
    let roots: BTreeMap<&str, &Root> =
        status.repos.iter().flat_map(|repo| &repo.roots).map(|root| (root.url.as_str(), root)).collect();
    let roots = || roots.values();
    page.family("imirror_repo_packages", "gauge", "Files in the lists of a repository that have been read.");
    roots().for_each(|root| page.sample(&[("root", &root.url)], root.packages));
    page.family("imirror_repo_made_timestamp_seconds", "gauge", "When the current generation was made, as it says.");
    for (root, made) in roots().filter_map(|root| Some((root, root.made?))) {
        page.sample(&[("root", &root.url)], made);
    }
    page.family("imirror_repo_switched_timestamp_seconds", "gauge", "Since when the current generation is served.");
    roots().for_each(|root| page.sample(&[("root", &root.url)], root.since.unix_seconds()));
    let helper = &status.helper;
    for (name, help, value) in [
        ("imirror_helper_wanted_packages", "Packages that the helper wants to have.", helper.wanted),
        ("imirror_helper_present_packages", "Those of them that the site has.", helper.present),
        ("imirror_helper_wanted_bytes", "Bytes that the helper wants to have.", helper.bytes_wanted),
        ("imirror_helper_present_bytes", "Those of them that the site has.", helper.bytes_present),
        ("imirror_helper_failed_packages", "Packages that could not be had when last tried.", helper.failed),
    ] {
        page.value(name, "gauge", help, value);
    }
}

fn between_nodes(page: &mut Page, site: SiteCounts) {
    let families = [
        ("imirror_handshakes_refused_total", "Connections of nodes that were not let in.", site.handshakes_refused),
        ("imirror_frames_received_total", "Messages from other nodes.", site.frames_received),
        ("imirror_frames_sent_total", "Messages to other nodes.", site.frames_sent),
        ("imirror_misbehaved_total", "How often a node did what no sound node does.", site.misbehaved),
        ("imirror_noise_packets_total", "UDP packets that were of no node.", site.noise),
    ];
    for (name, help, count) in families {
        page.value(name, "counter", help, count);
    }
}

/// Adds the process metrics, under the standard names that Prometheus exporters use.
fn resources(page: &mut Page) {
    let usage = process::usage();
    page.value("process_cpu_seconds_total", "counter", "Processor time of all threads.", usage.cpu_seconds);
    page.value("process_resident_memory_bytes", "gauge", "Memory in use, mapped files included.", usage.resident_bytes);
    page.value("process_open_fds", "gauge", "Open files and connections.", usage.open_files);
    page.value("process_max_fds", "gauge", "Files and connections that may be open.", usage.open_files_max);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::{Origin, Subject};

    #[test]
    fn every_sample_follows_its_family_header() {
        let telemetry = Telemetry::new(None);
        telemetry.sent(Subject::Package, Some(Origin::Memory), 7);
        telemetry.received_from_upstream(9);
        telemetry.icp_answered("hit");
        telemetry.icp_refused("malformed");
        telemetry.failed(crate::os::clock::Timestamp(0), "/x", &crate::fault::Fault::bad_request("x"));
        let mut status = Status::example();
        status.node.name = "a\"b".into();
        let page = render(&telemetry, &status, &Health::default(), SiteCounts::default());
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
