//! Renders the slow downloads of clients, and the rates of the upstream hosts.

use imirror_base::os::clock::Timestamp;
use imirror_telemetry::status::{SlowClient, SlowDownload, UpstreamRate};

use super::clients::{link_to_client, minutes_ago_cell};
use super::markup::{Markup, format_bytes};
use super::table::Column::{Minor, MinorText, Number, Prose, Terminal, Text};
use super::table::{Cell, Table};
use super::{OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot};

pub(super) fn render_slow_clients_of_site(snapshot: &SiteSnapshot<'_>) -> Markup {
    let clients = snapshot.status.slow_clients_among(&snapshot.status.site_clients());
    slow_client_table(&clients, snapshot.now).render_first(OVERVIEW_TABLE_ROWS_MAX)
}

/// Returns the table of the slowest download of each of `clients`.
pub fn slow_client_table(clients: &[SlowClient], now: Timestamp) -> Table {
    let row = |slow: &SlowClient| {
        vec![
            Cell::new(slow.display_name(), link_to_client(&slow.client, slow.display_name())),
            Cell::text(&slow.download.describe_cause()),
            time_and_rate_cell(&slow.download),
            Cell::formatted_rate(slow.download.rate),
            minutes_ago_cell(slow.download.at, now),
        ]
    };
    let columns = [Text("Client"), Prose("Waited for"), Number("Took"), Terminal("Rate"), Minor("When")];
    Table::new("Slow clients", &columns, clients.iter().map(row))
}

/// Returns the table of one client's slow downloads.
pub fn slow_download_table(downloads: &[SlowDownload], now: Timestamp) -> Table {
    let row = |download: &SlowDownload| {
        vec![
            Cell::text(&download.describe_cause()),
            Cell::formatted_number(download.requests),
            time_and_rate_cell(download),
            Cell::formatted_rate(download.rate),
            minutes_ago_cell(download.at, now),
        ]
    };
    let columns = [Text("Waited for"), Minor("Requests"), Number("Took"), Terminal("Rate"), Number("When")];
    Table::new("Slow downloads", &columns, downloads.iter().map(row))
}

fn time_and_rate_cell(download: &SlowDownload) -> Cell {
    let rate = format!("{}/s", format_bytes(download.rate));
    Cell::text(&download.describe_time()).with_note(&rate).with_sort_value(download.seconds)
}

pub(super) fn render_upstream_rates(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(node, upstream): (&str, &UpstreamRate)| {
        let rate = Cell::formatted_rate(upstream.rate);
        vec![Cell::text(&upstream.host), rate, minutes_ago_cell(upstream.at, snapshot.now), Cell::text(node)]
    };
    let node = MinorText("Node").shown_if(snapshot.status.has_peers());
    let columns = [Text("Host"), Number("Rate per download"), Minor("Measured"), node];
    Table::new("Upstream rates", &columns, snapshot.status.site_upstream_rates().into_iter().map(row)).render()
}
