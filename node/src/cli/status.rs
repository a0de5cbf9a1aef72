//! Formats the output of `imirror status`. The most important information comes first, and the output fits in 80
//! columns and 40 lines. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use imirror_content::family::display_name;
use imirror_telemetry::status::{
    ClientStatistics, DailyAndAllTimeTraffic, DownloadProgress, FileListing, Health, PopularPackage, Problem,
    Readiness, RecentFailure, RepositoryStatus, SiteMemberStatus, Status, UpstreamRate, UpstreamServerTraffic,
};
use imirror_telemetry::text::{format_minutes_ago, replace_control_characters, shorten_for_display};
use imirror_web::setup;
use imirror_web::web_ui::describe_upstreams;

use super::screen::{format_bytes, format_duration, format_percent, truncate};

/// The width of the label column.
const LABEL_COLUMN_WIDTH: usize = 12;

/// The columns that remain beside the labels in a terminal of 80 columns.
const SENTENCES_WIDTH: usize = 80 - LABEL_COLUMN_WIDTH - 2;

/// The text of `imirror status` while it is being built. Each line either starts with a label or continues the row
/// above it.
struct StatusScreen {
    text: String,
    /// The maximum line width, in columns.
    width: usize,
}

/// The output of `imirror status --json`.
#[derive(serde::Serialize)]
pub(super) struct StatusOutput<'a> {
    pub(super) problems: Vec<Problem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) readiness: Option<Readiness>,
    #[serde(flatten)]
    pub(super) status: &'a Status,
}

pub(super) const SHOWN_REPOSITORIES_MAX: usize = 3;

/// Formats the status, truncating rows to `width` columns. `is_service` is whether the node is the systemd service.
pub(super) fn format_status(
    status: &Status,
    health: &Health,
    cached_files: &BTreeMap<String, FileListing>,
    is_service: bool,
    now: Timestamp,
    width: usize,
) -> String {
    let node = &status.node;
    let header = format!("{}  imirror {}  http://{}", node.name, node.version, node.address);
    let mut screen =
        StatusScreen { text: format!("{header}  up {}\n\n", format_duration(now.since(node.started))), width };
    let problems = status.problems(health, now);
    add_problems(&mut screen, &problems, is_service);
    if let Some(readiness) = status.readiness() {
        screen.add_row("prefetch", &readiness.summary());
        screen.add_list("", 2, &readiness.obstacles(), ToString::to_string);
    }
    let is_healthy = !problems.iter().any(|problem| problem.kind.is_alarm());
    if is_healthy
        && status.site.history.total.requests == 0
        && !status.site.is_own_node_workstation()
        && let Some(key) = node.site_key
    {
        screen.add_row("next", "To set up a client, run this on it:");
        // Never truncate the setup command, because a partial command is useless.
        screen.text += &format!("    {}\n", setup::setup_command(&node.address, key));
    }
    add_site_statistics(&mut screen, status);
    for (name, text) in local_node_statistics_rows(status) {
        screen.add_row(name, &text);
    }
    if status.site.nodes.len() > 1 {
        screen.add_blank_line();
        screen.add_list("nodes", 3, &status.site.nodes, format_node_row);
    }
    let downloads = status.site_downloads();
    let clients = status.site_clients();
    let errors = status.site_errors();
    if !downloads.is_empty() {
        screen.add_blank_line();
        screen.add_list("downloads", 3, &downloads, |(_, download)| format_download(download));
    }
    let repos = status.site_repos();
    if !(status.popular.is_empty() && repos.is_empty()) {
        screen.add_blank_line();
        screen.add_list("popular", 3, &status.popular, format_popular_package);
        screen.add_list("repos", SHOWN_REPOSITORIES_MAX, &repos, |repo| {
            format_repository(repo, cached_files.get(&repo.name), now)
        });
    }
    if !(status.site.servers.is_empty() && clients.is_empty()) {
        screen.add_blank_line();
        screen.add_list("hosts", 3, &status.site.servers, format_upstream_server_row);
        screen.add_list("clients", 3, &clients, |(_, client)| format_client(client, now));
    }
    screen.add_list("slow", 2, &status.slow_clients_among(&clients), ToString::to_string);
    screen.add_list("upstream", 3, &status.site_upstream_rates(), |(_, rate)| format_upstream_rate(rate, now));
    screen.add_list("limits", 3, &status.upstream_limits, ToString::to_string);
    screen.add_list("mirrors", 3, &status.weak_mirrors, ToString::to_string);
    if !errors.is_empty() {
        screen.add_blank_line();
        screen.add_list("errors", 2, &errors, |(_, failure)| format_recent_error(failure, now));
    }
    if status.details_hidden {
        screen.add_blank_line();
        screen.add_row("details", "Run this command with sudo to see clients, packages and errors.");
    }
    screen.text
}

/// Adds the site's problems, which come first in the output.
fn add_problems(screen: &mut StatusScreen, problems: &[Problem], is_service: bool) {
    let mut problems = Vec::from_iter(problems);
    problems.sort_by_key(|problem| (problem.kind, problem.effect, problem.hint));
    // The last hint can share its line with the reference to `doctor`.
    let mut sentences = Vec::new();
    for similar in problems.chunk_by(|a, b| (a.kind, a.effect, a.hint) == (b.kind, b.effect, b.hint)) {
        screen.add_sentences(&sentences);
        let first = similar[0];
        screen.add_list(&first.kind.label(), 2, similar, ToString::to_string);
        sentences = first.effect.split_terminator(". ").chain(first.hint).collect();
    }
    let is_complete = |problem: &&Problem| {
        problem.advice.is_empty()
            || problem.hint.is_some_and(|hint| hint.starts_with("Run `") || hint == problem.advice)
    };
    if !problems.iter().all(is_complete) {
        sentences.push(if is_service {
            "Run `sudo imirror doctor` for advice"
        } else {
            "Run `imirror doctor` for advice"
        });
    }
    screen.add_sentences(&sentences);
}

impl StatusScreen {
    fn add_row(&mut self, name: &str, text: &str) {
        let text = truncate(
            &replace_control_characters(&shorten_for_display(text)),
            self.width.saturating_sub(LABEL_COLUMN_WIDTH + 2),
        );
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.text, "  {name:<LABEL_COLUMN_WIDTH$}{text}");
    }

    /// Continues the row above with `sentences`, as many on each line as fit into 80 columns.
    fn add_sentences(&mut self, sentences: &[&str]) {
        let mut line = String::new();
        for sentence in sentences {
            if !line.is_empty() && line.len() + sentence.len() >= SENTENCES_WIDTH {
                self.add_row("", std::mem::take(&mut line).trim_end());
            }
            line += &format!("{sentence}. ");
        }
        if !line.is_empty() {
            self.add_row("", line.trim_end());
        }
    }

    /// Adds up to `lines_max` items under the label `name`, followed by a count of any remaining items.
    fn add_list<T>(&mut self, name: &str, lines_max: usize, items: &[T], line: impl Fn(&T) -> String) {
        for (i, item) in items.iter().take(lines_max).enumerate() {
            self.add_row(if i == 0 { name } else { "" }, &line(item));
        }
        if items.len() > lines_max {
            self.add_row("", &format!("and {} more", items.len() - lines_max));
        }
    }

    fn add_blank_line(&mut self) {
        self.text.push('\n');
    }
}

fn add_site_statistics(screen: &mut StatusScreen, status: &Status) {
    let site = &status.site;
    let today = &status.site.history.today;
    if status.has_peers() {
        let running = site.running_node_count();
        let all = site.nodes.len() + site.down.len();
        let stored = format_bytes(site.nodes.iter().map(|node| node.bytes).fold(0, u64::saturating_add));
        let load = site.nodes.iter().map(|node| node.load).sum::<f64>() / site.nodes.len() as f64;
        screen.add_row(
            "site",
            &format!(
                "{running} of {all} nodes up, {stored} cached including copies, load {}",
                format_percent(Some(load))
            ),
        );
    }
    screen.add_row("saved", &format_upstream_traffic_saved(&site.history));
    let hits = format!(
        "{} of {}, {} of {} to clients",
        format_percent(today.hit_ratio()),
        pluralise(today.hits + today.misses, "cacheable request"),
        format_percent(today.byte_hit_ratio()),
        format_bytes(today.bytes_to_clients)
    );
    screen.add_row("hits today", &hits);
}

/// Returns the rows of `imirror status` that cover only this node. All other rows cover the whole site.
fn local_node_statistics_rows(status: &Status) -> Vec<(&'static str, String)> {
    let cache = &status.cache;
    let traffic = &status.traffic;
    let filled = (cache.limit_bytes > 0).then(|| cache.bytes as f64 / cache.limit_bytes as f64);
    let objects = pluralise(cache.objects, "object");
    let stored = format!(
        "{objects}, {} of {} ({})",
        format_bytes(cache.bytes),
        format_bytes(cache.limit_bytes),
        format_percent(filled)
    );
    let mut rows = vec![("this node", "its cache, and its requests since it started:".into()), ("  cached", stored)];
    rows.extend(cache.describe_usage_by_content_kind(format_bytes).map(|shares| ("", shares)));
    rows.extend([
        (
            "  requests",
            format!(
                "{} ({}): {}, {} from peers, {}, {} stale",
                traffic.requests,
                pluralise(traffic.errors, "error"),
                pluralise(traffic.hits, "hit"),
                traffic.peer_hits,
                if traffic.misses == 1 { "1 miss".into() } else { format!("{} misses", traffic.misses) },
                traffic.stale,
            ),
        ),
        (
            "  sources",
            format!(
                "memory {}, disk {}, peers {}, upstream {}",
                format_bytes(traffic.bytes_from_memory),
                format_bytes(traffic.bytes_from_disk),
                format_bytes(traffic.bytes_from_peers),
                format_bytes(traffic.bytes_from_upstream)
            ),
        ),
    ]);
    let categorised = traffic.hits + traffic.peer_hits + traffic.misses + traffic.stale + traffic.errors;
    let others = traffic.requests.saturating_sub(categorised);
    if others > 0 {
        let text = format!("{}: HTTPS tunnels, other content or refused requests", pluralise(others, "request"));
        rows.insert(rows.len() - 1, ("  uncached", text));
    }
    let prefetcher = &status.helper;
    if prefetcher.enabled || prefetcher.wanted > 0 {
        let left = prefetcher
            .seconds_left
            .map_or_else(String::new, |left| format!(", {} left", format_duration(Duration::from_secs(left))));
        let doing = &prefetcher.doing;
        let present = prefetcher.present;
        let wanted = prefetcher.wanted;
        rows.push(("  prefetch", format!("{doing}, {present} of {wanted} packages cached{left}")));
    }
    rows
}

fn format_upstream_traffic_saved(history: &DailyAndAllTimeTraffic) -> String {
    format!("{} today, {} in total", format_bytes(history.today.bytes_saved), format_bytes(history.total.bytes_saved))
}

fn pluralise(count: u64, singular: &str) -> String {
    format!("{count} {singular}{}", if count == 1 { "" } else { "s" })
}

fn format_node_row(node: &SiteMemberStatus) -> String {
    let name = truncate(&node.name, 14);
    let stored = format_bytes(node.bytes);
    let load = format_percent(Some(node.load));
    format!("{name:<14} {:<8} {stored:>10}  load {load:<5} {}", node.state, node.address)
}

/// Formats a download. The file name comes last, because the end of the line may be truncated.
fn format_download(download: &DownloadProgress) -> String {
    let done = match download.total.filter(|total| *total > 0) {
        Some(total) => {
            format!("{} of {}", format_percent(Some(download.bytes as f64 / total as f64)), format_bytes(total))
        }
        None => format_bytes(download.bytes),
    };
    let (host, _) = download.source_host_and_role();
    let rate = format_bytes(download.rate);
    let readers = pluralise(download.readers, "reader");
    format!("{done}, {rate}/s, {readers}, {host}  {}", display_name(&download.url))
}

fn format_popular_package(popular: &PopularPackage) -> String {
    let copies = match popular.copies {
        // Zero copies means that no running node is known to have the package.
        0 => String::new(),
        1 => ", 1 copy".into(),
        copies => format!(", {copies} copies"),
    };
    let times = if popular.demand < 1.5 { "once".into() } else { format!("{:.0} times", popular.demand) };
    format!("{:<34} requested {times}{copies}", truncate(popular.display_name(), 34))
}

fn format_upstream_server_row(server: &UpstreamServerTraffic) -> String {
    let saved = (server.bytes > 0).then(|| server.bytes_saved as f64 / server.bytes as f64);
    format!("{:<34} {:>10}, {} saved", truncate(&server.name, 34), format_bytes(server.bytes), format_percent(saved))
}

fn format_upstream_rate(upstream: &UpstreamRate, now: Timestamp) -> String {
    let age = format_minutes_ago(upstream.at, now);
    format!("{:<34} {:>10}/s, {age}", truncate(&upstream.host, 34), format_bytes(upstream.rate))
}

fn format_client(client: &ClientStatistics, now: Timestamp) -> String {
    let seen = format!("{} ago", format_duration(now.since(client.last_seen)));
    format!(
        "{:<20} {seen:<16} {:>10}, {} saved",
        truncate(client.display_name(), 20),
        format_bytes(client.bytes),
        format_bytes(client.bytes_saved)
    )
}

fn format_repository(repo: &RepositoryStatus, cached_files: Option<&FileListing>, now: Timestamp) -> String {
    let age = repo
        .newest_publication_time()
        .map_or_else(String::new, |published| format!(", published {} ago", format_duration(now.since(published))));
    let packages = if let Some(files) = cached_files {
        format!("{}{}", if files.is_total_exact { "" } else { "at least " }, pluralise(files.total, "cached file"))
    } else if repo.roots.is_empty() {
        "no package index".to_owned()
    } else if repo.has_parsed_package_index() {
        format!("{}{age}", pluralise(repo.package_count(), "package"))
    } else {
        format!("package index not read yet{age}")
    };
    let from = describe_upstreams(repo).map(|upstreams| format!("  from {upstreams}")).unwrap_or_default();
    format!("{}  {packages}{from}", repo.display_name())
}

fn format_recent_error(failure: &RecentFailure, now: Timestamp) -> String {
    let ago = format_duration(now.since(failure.at));
    format!("{ago} ago, {}  {}: {}", pluralise(failure.times, "time"), display_name(&failure.what), failure.why)
}

#[cfg(test)]
mod tests;
