//! Renders the slow downloads of clients, and the rates of the upstream hosts.

use super::clients::{link_to_client, minutes_ago_cell};
use super::markup::{Markup, format_bytes, html};
use super::table::Column::{Minor, MinorText, Number, Prose, Text};
use super::table::{Cell, TABLE_ROWS_MAX, Table};
use super::{OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot};
use crate::os::clock::Timestamp;
use crate::telemetry::status::{SlowClient, SlowDownload, UpstreamRate};

pub(super) fn render_slow_clients_of_site(snapshot: &SiteSnapshot<'_>) -> Markup {
    render_slow_clients(&snapshot.status.slow_clients_among(&snapshot.status.site_clients()), snapshot.now)
}

pub(super) fn render_slow_clients(clients: &[SlowClient], now: Timestamp) -> Markup {
    let row = |slow: &SlowClient| {
        let name = Cell::from_html(link_to_client(&slow.client, slow.display_name()));
        let download = &slow.download;
        vec![
            name,
            Cell::text(&download.describe_cause()),
            time_and_rate_cell(download),
            minutes_ago_cell(download.at, now),
        ]
    };
    let columns = [Text("Client"), Prose("Waited for"), Number("Took"), Minor("When")];
    Table::new("Slow clients", &columns).with_rows(OVERVIEW_TABLE_ROWS_MAX, clients.iter().map(row)).render()
}

pub(super) fn render_slow_downloads(downloads: &[SlowDownload], now: Timestamp) -> Markup {
    let row = |download: &SlowDownload| {
        let requests = Cell::formatted_number(download.requests);
        vec![
            Cell::text(&download.describe_cause()),
            requests,
            time_and_rate_cell(download),
            minutes_ago_cell(download.at, now),
        ]
    };
    let columns = [Text("Waited for"), Minor("Requests"), Number("Took"), Number("When")];
    Table::new("Slow downloads", &columns).with_rows(TABLE_ROWS_MAX, downloads.iter().map(row)).render()
}

fn time_and_rate_cell(download: &SlowDownload) -> Cell {
    let text = html!("{}<small>{}/s</small>", download.describe_time(), format_bytes(download.rate));
    Cell::from_html(text).with_sort_value(download.seconds)
}

pub(super) fn render_upstream_rates(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(node, upstream): (&str, &UpstreamRate)| {
        let rate = Cell::from_html(html!("{}/s", format_bytes(upstream.rate))).with_sort_value(upstream.rate);
        vec![Cell::text(&upstream.host), rate, minutes_ago_cell(upstream.at, snapshot.now), Cell::text(node)]
    };
    Table::new("Upstream rates", &[Text("Host"), Number("Rate per download"), Minor("Measured")])
        .with_column_if(snapshot.status.has_peers(), MinorText("Node"))
        .with_rows(TABLE_ROWS_MAX, snapshot.status.site_upstream_rates().into_iter().map(row))
        .render()
}
