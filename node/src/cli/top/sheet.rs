//! Builds and sorts the table in each panel (tab) of `imirror top`. This module does no I/O and is independent of the
//! terminal.

use std::cmp::Ordering;
use std::time::Duration;

use super::model::{Panel, PanelState, StatusSnapshot};
use crate::cli::screen::{format_bytes, format_duration};
use crate::family::display_name;
use crate::os::clock::Timestamp;
use crate::telemetry::status::{DownloadProgress, PrefetcherStatus};
use crate::telemetry::text::shorten_for_display;

/// The table that one panel of `imirror top` displays.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PanelTable {
    pub(super) columns: &'static [Column],
    pub(super) rows: Vec<TableRow>,
    /// The message to display if the table has no rows.
    pub(super) empty_message: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Column {
    Text(&'static str),
    /// A numeric column, which is right-aligned and sorted in descending order.
    Number(&'static str),
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct TableRow {
    pub(super) cells: Vec<Cell>,
    pub(super) severity: Severity,
    /// The full description of the row. It is displayed while the row is selected, because cells can be truncated.
    pub(super) detail: String,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Cell {
    Text(String),
    /// A numeric sort key and the text to display.
    Number(f64, String),
}

/// The severity of a table row, which determines the row's colour. The row's text must convey the severity too, because
/// not every terminal has colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    Plain,
    Good,
    Warning,
    Bad,
}

use Column::{Number, Text};

const NODE_COLUMNS: &[Column] = &[
    Text("NODE"),
    Text("STATE"),
    Text("ADDRESS"),
    Number("STORED"),
    Number("OBJECTS"),
    Number("LOAD"),
    Number("ROUND TRIP"),
];
const DOWNLOAD_COLUMNS: &[Column] =
    &[Text("FILE"), Number("SO FAR"), Number("DONE"), Number("RATE"), Number("READERS"), Text("FROM"), Text("TO")];
const POPULAR_PACKAGE_COLUMNS: &[Column] = &[Text("PACKAGE"), Number("DEMAND"), Number("COPIES")];
const REPOSITORY_COLUMNS: &[Column] =
    &[Text("REPOSITORY"), Text("GENERATION"), Number("AGE"), Number("PACKAGES"), Text("FROM")];
const PREFETCHER_COLUMNS: &[Column] = &[Text("NODE"), Text("ITEM"), Text("STATUS")];
const CLIENT_COLUMNS: &[Column] =
    &[Text("CLIENT"), Number("LAST SEEN"), Number("REQUESTS"), Number("RECEIVED"), Number("SAVED"), Text("NODE")];
const ERROR_COLUMNS: &[Column] = &[Number("LAST"), Number("TIMES"), Text("NODE"), Text("REQUEST"), Text("ERROR")];

impl PanelTable {
    /// Returns the number of columns in a panel's table.
    pub(super) fn column_count(panel: Panel) -> usize {
        panel_columns(panel).len()
    }

    /// Returns the number of rows in a panel's table.
    pub(super) fn row_count(panel: Panel, snapshot: &StatusSnapshot) -> usize {
        Self::for_panel(panel, snapshot, Timestamp::default()).rows.len()
    }

    /// Builds a panel's table with the rows in their default order.
    pub(super) fn for_panel(panel: Panel, snapshot: &StatusSnapshot, now: Timestamp) -> Self {
        let (rows, empty_message) = match panel {
            Panel::Nodes => (node_rows(snapshot), "No nodes are known."),
            Panel::Downloads => (download_rows(snapshot), "No downloads are in progress."),
            Panel::Popular => (popular_package_rows(snapshot), "No packages have been requested yet."),
            Panel::Repositories => (repository_rows(snapshot, now), "No repository metadata has been requested yet."),
            Panel::Prefetcher => (
                site_prefetcher_rows(snapshot),
                "The prefetcher is disabled. To enable it, set `prefetch.enabled` to true.",
            ),
            Panel::Errors => (error_rows(snapshot, now), "No recent errors."),
            Panel::Clients => (client_rows(snapshot, now), "No clients have been served yet."),
        };
        Self { columns: panel_columns(panel), rows, empty_message }
    }

    pub(super) fn sorted(mut self, state: PanelState) -> Self {
        if let Some(column) = state.sort {
            // The sort is stable, so rows with equal keys keep their default order.
            self.rows.sort_by(|a, b| compare_cells(&a.cells[column], &b.cells[column]));
        }
        if state.is_reversed {
            self.rows.reverse();
        }
        self
    }
}

impl Column {
    pub(super) fn title(self) -> &'static str {
        match self {
            Text(title) | Number(title) => title,
        }
    }
}

impl Cell {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(text) | Self::Number(_, text) => text,
        }
    }

    fn count(count: u64) -> Self {
        Self::Number(count as f64, count.to_string())
    }

    fn bytes(count: u64) -> Self {
        Self::Number(count as f64, format_bytes(count))
    }

    /// Returns a cell for an unknown number, which sorts after all counts and sizes.
    fn unknown() -> Self {
        Self::Number(-1.0, "-".into())
    }
}

fn panel_columns(panel: Panel) -> &'static [Column] {
    match panel {
        Panel::Nodes => NODE_COLUMNS,
        Panel::Downloads => DOWNLOAD_COLUMNS,
        Panel::Popular => POPULAR_PACKAGE_COLUMNS,
        Panel::Repositories => REPOSITORY_COLUMNS,
        Panel::Prefetcher => PREFETCHER_COLUMNS,
        Panel::Errors => ERROR_COLUMNS,
        Panel::Clients => CLIENT_COLUMNS,
    }
}

fn compare_cells(a: &Cell, b: &Cell) -> Ordering {
    match (a, b) {
        (Cell::Number(a, _), Cell::Number(b, _)) => b.total_cmp(a),
        _ => a.text().cmp(b.text()),
    }
}

fn node_rows(snapshot: &StatusSnapshot) -> Vec<TableRow> {
    let own = &snapshot.status.node.id;
    let mut members: Vec<_> = snapshot.status.site.nodes.iter().collect();
    members.sort_by_key(|node| (node.id != *own, &node.name));
    let line = |node: &&crate::telemetry::status::SiteMemberStatus| {
        let is_own = node.id == *own;
        let severity = match node.state.as_str() {
            "alive" => Severity::Good,
            "dead" => Severity::Bad,
            _ => Severity::Warning,
        };
        let cells = vec![
            Cell::Text(node.name.clone()),
            Cell::Text(node.state.clone()),
            Cell::Text(node.address.clone()),
            Cell::bytes(node.bytes),
            Cell::count(node.objects),
            Cell::Number(node.load, format!("{:.0} %", node.load * 100.0)),
            node.round_trip_ms.map_or_else(Cell::unknown, |ms| Cell::Number(ms, format!("{ms:.1} ms"))),
        ];
        let own_marker = if is_own { ", this node" } else { "" };
        let detail = format!("{} at {}: {}, id {}{own_marker}", node.name, node.address, node.state, node.id);
        TableRow { cells, severity, detail }
    };
    let down = snapshot.status.site.down.iter().map(|node| TableRow {
        cells: [Cell::Text(node.name.clone()), Cell::Text(node.describe_state()), Cell::Text(node.address.clone())]
            .into_iter()
            .chain(std::iter::repeat_with(Cell::unknown).take(4))
            .collect(),
        severity: Severity::Bad,
        detail: format!("{} at {}: {}, id {}", node.name, node.address, node.describe_state(), node.id),
    });
    members.iter().map(line).chain(down).collect()
}

fn download_rows(snapshot: &StatusSnapshot) -> Vec<TableRow> {
    let line = |(node, download): &(&str, &DownloadProgress)| {
        let (host, role) = download.source_host_and_role();
        let done = match download.total.filter(|total| *total > 0) {
            Some(total) => {
                let percent = download.bytes as f64 * 100.0 / total as f64;
                Cell::Number(percent, format!("{percent:.0} %"))
            }
            None => Cell::unknown(),
        };
        let cells = vec![
            Cell::Text(display_name(&download.url)),
            Cell::bytes(download.bytes),
            done,
            Cell::Number(download.rate as f64, format!("{}/s", format_bytes(download.rate))),
            Cell::count(download.readers),
            Cell::Text(host.to_owned()),
            Cell::Text((*node).to_owned()),
        ];
        let total = download.total.map_or_else(String::new, |total| format!(" of {}", format_bytes(total)));
        let detail = format!("{}{total} from {role} {host} to {node}: {}", format_bytes(download.bytes), download.url);
        TableRow { cells, severity: Severity::Plain, detail }
    };
    snapshot.status.site_downloads().iter().map(line).collect()
}

fn popular_package_rows(snapshot: &StatusSnapshot) -> Vec<TableRow> {
    let popular = snapshot.status.popular.iter().map(|popular| TableRow {
        cells: vec![
            Cell::Text(popular.display_name().to_owned()),
            Cell::Number(popular.demand, format!("{:.1}", popular.demand)),
            if popular.copies == 0 { Cell::unknown() } else { Cell::count(popular.copies) },
        ],
        severity: Severity::Plain,
        detail: format!(
            "{}: requested {:.0} times in recent weeks, {} in the site",
            popular.name,
            popular.demand,
            format_copy_count(popular.copies)
        ),
    });
    popular.collect()
}

fn format_copy_count(copies: u64) -> String {
    if copies == 1 { "1 copy".into() } else { format!("{copies} copies") }
}

fn repository_rows(snapshot: &StatusSnapshot, now: Timestamp) -> Vec<TableRow> {
    let repos = snapshot.status.site_repos().into_iter().map(|repo| {
        let published = repo.newest_publication_time();
        let age = published.map_or_else(Cell::unknown, |published| {
            let age = now.since(published);
            Cell::Number(age.as_secs_f64(), format_duration(age))
        });
        let from = match (&repo.metalink, repo.upstreams.as_slice()) {
            (Some(metalink), mirrors) => format!("{} mirrors listed by {metalink}", mirrors.len()),
            (None, []) => "-".into(),
            (None, [only]) => only.clone(),
            (None, [first, rest @ ..]) => format!("{first} and {} more", rest.len()),
        };
        let detail = format!("{} from {from}", repo.name);
        let cells = vec![
            Cell::Text(repo.name.clone()),
            Cell::Text(published.map_or_else(|| "-".into(), Timestamp::format_local_to_minute)),
            age,
            if repo.roots.is_empty() { Cell::unknown() } else { Cell::count(repo.package_count()) },
            Cell::Text(from),
        ];
        TableRow { cells, severity: Severity::Plain, detail }
    });
    repos.collect()
}

fn site_prefetcher_rows(snapshot: &StatusSnapshot) -> Vec<TableRow> {
    let prefetchers = snapshot.status.site_prefetchers();
    prefetchers.into_iter().flat_map(|(node, it)| node_prefetcher_rows(node, it)).collect()
}

fn node_prefetcher_rows(node: &str, prefetcher: &PrefetcherStatus) -> Vec<TableRow> {
    let line = |severity: Severity, item: &str, status: String| TableRow {
        detail: format!("{node}: {item}: {status}"),
        cells: vec![Cell::Text(node.into()), Cell::Text(item.into()), Cell::Text(status)],
        severity,
    };
    let plain = |item: &str, status: String| line(Severity::Plain, item, status);
    let mut lines = vec![
        plain("state", prefetcher.doing.clone()),
        plain("packages cached", format!("{} of {} selected", prefetcher.present, prefetcher.wanted)),
        plain(
            "bytes cached",
            format!("{} of {}", format_bytes(prefetcher.bytes_present), format_bytes(prefetcher.bytes_wanted)),
        ),
    ];
    if let Some(current) = &prefetcher.current {
        lines.push(plain("fetching", format!("{} at {}/s", display_name(&current.url), format_bytes(current.rate))));
    }
    if let Some(seconds) = prefetcher.seconds_left {
        lines.push(plain("time left", format_duration(Duration::from_secs(seconds))));
    }
    if prefetcher.failed > 0 {
        let status = format!("{} (see `imirror prefetch list`)", prefetcher.failed);
        lines.push(line(Severity::Bad, "failed", status));
    }
    if prefetcher.is_cut {
        lines.push(line(Severity::Warning, "over the limit", "low-priority packages are skipped".into()));
    }
    lines.extend(prefetcher.missing.iter().map(|missing| line(Severity::Warning, "not found", missing.clone())));
    lines
}

fn client_rows(snapshot: &StatusSnapshot, now: Timestamp) -> Vec<TableRow> {
    // Negate the age, so that the most recently seen client sorts first.
    let seen = |at: Timestamp| {
        let ago = now.since(at);
        Cell::Number(-ago.as_secs_f64(), format!("{} ago", format_duration(ago)))
    };
    let refused = snapshot.status.site_refused_clients().into_iter().map(|(node, it)| TableRow {
        cells: vec![
            Cell::Text(it.name.clone()),
            seen(it.last_seen),
            Cell::count(it.times),
            Cell::unknown(),
            Cell::unknown(),
            Cell::Text(node.to_owned()),
        ],
        severity: Severity::Bad,
        detail: format!(
            "{} was refused by {node}. Run `imirror clients` on that node to see how to allow the client.",
            it.name
        ),
    });
    let clients = snapshot.status.site_clients().into_iter().map(|(node, it)| TableRow {
        detail: format!(
            "{} received {} ({} saved), most recently from {node}",
            it.name,
            format_bytes(it.bytes),
            format_bytes(it.bytes_saved)
        ),
        cells: vec![
            Cell::Text(it.host_name.unwrap_or(it.name)),
            seen(it.last_seen),
            Cell::count(it.requests),
            Cell::bytes(it.bytes),
            Cell::bytes(it.bytes_saved),
            Cell::Text(node.to_owned()),
        ],
        severity: Severity::Plain,
    });
    refused.chain(clients).collect()
}

fn error_rows(snapshot: &StatusSnapshot, now: Timestamp) -> Vec<TableRow> {
    let errors = snapshot.status.site_errors();
    let failures = errors.iter().map(|(node, failure)| {
        let ago = now.since(failure.at);
        // Negate the age, so that the most recent failure sorts first.
        let cells = vec![
            Cell::Number(-ago.as_secs_f64(), format!("{} ago", format_duration(ago))),
            Cell::count(failure.times),
            Cell::Text((*node).to_owned()),
            Cell::Text(display_name(&failure.what)),
            Cell::Text(shorten_for_display(&failure.why)),
        ];
        TableRow { cells, severity: Severity::Bad, detail: format!("at {node}: {}: {}", failure.what, failure.why) }
    });
    let problems = snapshot.status.problems(&snapshot.health, now).into_iter().map(|problem| {
        let cells = vec![
            Cell::Number(0.0, "now".into()),
            Cell::unknown(),
            Cell::Text(problem.subject.clone()),
            Cell::Text(problem.kind.label()),
            Cell::Text(problem.to_string()),
        ];
        TableRow {
            cells,
            severity: Severity::Warning,
            detail: format!("{}. {}", problem.in_full(), problem.effect_and_advice()),
        }
    });
    problems.chain(failures).collect()
}
