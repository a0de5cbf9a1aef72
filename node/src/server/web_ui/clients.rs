//! Renders the tables of the site's clients. The tables show how much each client has downloaded, but never which
//! files.

use std::time::Duration;

use super::markup::{Markup, html, render_copyable_command, render_small_print};
use super::savings::{TrafficRow, with_remainder_and_total_rows};
use super::table::Column::{Minor, Number, Text};
use super::table::{Cell, TABLE_ROWS_MAX, Table};
use super::{OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot};
use crate::os::clock::Timestamp;
use crate::telemetry::status::{ClientStatistics, RefusedClient};

pub(super) fn render_top_clients(snapshot: &SiteSnapshot<'_>) -> Markup {
    let mut clients = snapshot.status.site_clients();
    clients.sort_by_key(|(_, client)| std::cmp::Reverse(client.bytes));
    let row = |(_, client): &(&str, ClientStatistics)| {
        let name = Cell::text(client.host_name.as_ref().unwrap_or(&client.name));
        vec![name, Cell::formatted_size(client.bytes), Cell::formatted_size(client.bytes_saved)]
    };
    let table = Table::new("Top clients", &[Text("Client"), Number("Received"), Minor("Saved")]);
    table.with_rows(OVERVIEW_TABLE_ROWS_MAX, clients.iter().take(OVERVIEW_TABLE_ROWS_MAX).map(row)).render()
}

pub(super) fn render_client_table(snapshot: &SiteSnapshot<'_>) -> Markup {
    let clients = snapshot.status.site_clients();
    if clients.is_empty() {
        return render_small_print(html!(
            "No clients have used this site yet. <a href=/-/clients>Set up a client</a>."
        ));
    }
    let amounts = |client: &ClientStatistics| TrafficRow {
        requests: client.requests,
        sent: client.bytes,
        saved: client.bytes_saved,
    };
    let row = |(node, client): &(&str, ClientStatistics)| {
        let name = match &client.host_name {
            Some(host) => Cell::from_html(html!("{}<small>{}</small>", host, client.name)),
            None => Cell::text(&client.name),
        };
        let style = if client.follows_site == Some(false) { "warn" } else { "" };
        let mut row = amounts(client).into_cells(name);
        row.extend([
            last_seen_cell(snapshot, client.last_seen),
            client.describe_node_discovery().map_or_else(|| Cell::text("–"), |setup| Cell::badge(setup, style)),
            Cell::text(client.client_version.as_deref().unwrap_or("–")),
            Cell::text(node),
        ]);
        row
    };
    let columns = [
        Text("Client"),
        Number("Requests"),
        Number("Received"),
        Number("Saved"),
        Number("Share saved"),
        Number("Last seen"),
        Text("Setup"),
        Text("Version"),
    ];
    let table = Table::new("Clients", &columns).with_column_if(snapshot.status.has_peers(), Text("Last node"));
    let listed = clients.iter().take(TABLE_ROWS_MAX).map(|(_, client)| amounts(client));
    let remainder = html!("Other<small>Refused and unfinished requests, and clients that are no longer listed</small>");
    let table = table.with_rows(TABLE_ROWS_MAX, clients.iter().map(row));
    let mut out = with_remainder_and_total_rows(table, listed, &snapshot.status.site.history.total, remainder).render();
    if clients.iter().any(|(_, client)| client.follows_site == Some(false)) {
        out += render_small_print(html!(
            "A client with a fixed list of nodes does not find new nodes. Run the <a href=/-/clients>setup command</a> \
             on that client, so that it updates its node list automatically."
        ));
    }
    out
}

/// Renders how long ago a client was last seen, in whole minutes. With seconds, a viewer could match the client to an
/// entry in the list of recent requests, and learn which file the client downloaded.
fn last_seen_cell(snapshot: &SiteSnapshot<'_>, at: Timestamp) -> Cell {
    match snapshot.now.since(at).as_secs() / 60 {
        0 => Cell::text("just now").with_sort_value(0),
        minutes => Cell::time_ago(Duration::from_secs(minutes * 60)),
    }
}

pub(super) fn render_refused_clients(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(node, client): &(&str, &RefusedClient)| {
        vec![
            Cell::text(&client.name),
            Cell::formatted_number(client.times),
            last_seen_cell(snapshot, client.last_seen),
            Cell::text(node),
        ]
    };
    let mut out = Table::new("Refused clients", &[Text("Client"), Number("Times"), Number("Last")])
        .with_column_if(snapshot.status.has_peers(), Text("Refused by"))
        .with_rows(TABLE_ROWS_MAX, snapshot.status.site_refused_clients().iter().map(row))
        .render();
    if !snapshot.status.permit.is_empty() {
        out += html!(
            "<p>To allow the clients that this node refused, add these lines to its configuration and restart it:</p>"
        );
        out += render_copyable_command(&format!("[clients]\n{}", snapshot.status.permit));
    }
    out
}
