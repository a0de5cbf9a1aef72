//! The panels (tabs) of `imirror top`, and the table that each one shows. This module does no I/O.

use std::time::Duration;

use imirror_content::family::display_name;
use imirror_telemetry::status::PrefetcherStatus;
use imirror_web::web_ui::table::Column::Text;
use imirror_web::web_ui::table::{Cell, Severity, Table};
use imirror_web::web_ui::{self, SiteSnapshot};

use crate::cli::screen::{format_bytes, format_duration};

pub(super) struct Panel {
    pub(super) title: &'static str,
    pub(super) table: fn(&SiteSnapshot<'_>) -> Table,
    /// Whether the tab shows the number of rows.
    pub(super) is_counted: bool,
    /// The message to display if the table has no rows.
    pub(super) empty_message: &'static str,
}

impl Panel {
    const fn new(title: &'static str, table: fn(&SiteSnapshot<'_>) -> Table, empty_message: &'static str) -> Self {
        Self { title, table, is_counted: true, empty_message }
    }
}

pub(super) const PANELS: [Panel; 7] = [
    Panel::new("Nodes", web_ui::node_table, "No nodes are known."),
    Panel::new("Downloads", web_ui::download_table, "No downloads are in progress."),
    Panel::new("Popular", web_ui::popular_package_table, "No packages have been requested yet."),
    Panel::new("Repos", web_ui::repository_table, "No repository metadata has been requested yet."),
    Panel {
        title: "Prefetch",
        table: prefetcher_table,
        is_counted: false,
        empty_message: "The prefetcher is disabled. To enable it, set `prefetch.enabled` to true.",
    },
    Panel::new("Errors", web_ui::problem_and_error_table, "No recent errors."),
    Panel::new("Clients", web_ui::refused_and_served_client_table, "No clients have been served yet."),
];

fn prefetcher_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let mut rows = Vec::new();
    for (node, prefetcher) in snapshot.status.site_prefetchers() {
        for (severity, item, status) in prefetcher_facts(prefetcher) {
            rows.push(vec![Cell::text(node), Cell::text(item).with_severity(severity), Cell::text(&status)]);
        }
    }
    Table::new("Prefetchers", &[Text("Node"), Text("Item"), Text("Status")], rows)
}

fn prefetcher_facts(prefetcher: &PrefetcherStatus) -> Vec<(Severity, &'static str, String)> {
    use Severity::{Bad, Plain, Warning};
    let bytes = format!("{} of {}", format_bytes(prefetcher.bytes_present), format_bytes(prefetcher.bytes_wanted));
    let mut facts = vec![
        (Plain, "state", prefetcher.doing.clone()),
        (Plain, "packages cached", format!("{} of {} selected", prefetcher.present, prefetcher.wanted)),
        (Plain, "bytes cached", bytes),
    ];
    if let Some(current) = &prefetcher.current {
        facts.push((Plain, "fetching", format!("{} at {}/s", display_name(&current.url), format_bytes(current.rate))));
    }
    if let Some(seconds) = prefetcher.seconds_left {
        facts.push((Plain, "time left", format_duration(Duration::from_secs(seconds))));
    }
    if prefetcher.failed > 0 {
        facts.push((Bad, "failed", format!("{} (see `imirror prefetch list`)", prefetcher.failed)));
    }
    if prefetcher.is_cut {
        facts.push((Warning, "over the limit", "low-priority packages are skipped".into()));
    }
    facts.extend(prefetcher.missing.iter().map(|missing| (Warning, "not found", missing.clone())));
    facts
}
