//! The site's clients. The tables show how much each client has downloaded, but never what.

use std::time::Duration;

use super::markup::{HtmlEscaped, Markup, command_block, note};
use super::savings::{Amounts, with_total};
use super::table::Column::{Minor, Number, Text};
use super::table::{Cell, ROWS_MAX, Table};
use super::{PREVIEW_ROWS, View};
use crate::os::clock::Timestamp;
use crate::telemetry::status::{Client, RefusedClient};

const NO_CLIENTS: &str = "No clients have used this site yet. <a href=/-/clients>Set up a client</a>.";

pub(super) fn client_preview(view: &View<'_>) -> Markup {
    let mut clients = view.status.site_clients();
    clients.sort_by_key(|(_, client)| std::cmp::Reverse(client.bytes));
    let row = |(_, client): &(&str, Client)| {
        let name = Cell::text(client.host_name.as_ref().unwrap_or(&client.name));
        vec![name, Cell::bytes(client.bytes), Cell::bytes(client.bytes_saved)]
    };
    let table = Table::new("Top clients", &[Text("Client"), Number("Received"), Minor("Saved")]);
    table.with_rows(PREVIEW_ROWS, clients.iter().take(PREVIEW_ROWS).map(row)).render()
}

pub(super) fn all_clients(view: &View<'_>) -> Markup {
    let clients = view.status.site_clients();
    if clients.is_empty() {
        return note(NO_CLIENTS);
    }
    let amounts =
        |client: &Client| Amounts { requests: client.requests, sent: client.bytes, saved: client.bytes_saved };
    let row = |(node, client): &(&str, Client)| {
        let name = match &client.host_name {
            Some(host) => Cell::markup(format!("{}<small>{}</small>", HtmlEscaped(host), HtmlEscaped(&client.name))),
            None => Cell::text(&client.name),
        };
        let style = if client.follows_site == Some(false) { "warn" } else { "" };
        let mut row = amounts(client).row(name);
        row.extend([
            last_seen_cell(view, client.last_seen),
            client.describe_setup().map_or_else(|| Cell::text("–"), |setup| Cell::tag(setup, style)),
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
    let table = Table::new("Clients", &columns).with_column_if(view.status.has_peers(), Text("Last node"));
    let listed = clients.iter().take(ROWS_MAX).map(|(_, client)| amounts(client));
    let remainder = "Other<small>Refused and unfinished requests, and clients that are no longer on record</small>";
    let table = table.with_rows(ROWS_MAX, clients.iter().map(row));
    let mut out = with_total(table, listed, &view.status.site.history.total, remainder).render();
    if clients.iter().any(|(_, client)| client.follows_site == Some(false)) {
        out += &note(
            "A client with a fixed list does not find new nodes. Run the <a href=/-/clients>setup command</a> on it to \
             make it follow the site.",
        );
    }
    out
}

/// Renders when a client was last seen, in whole minutes. Seconds would tie the client to a line in the list of recent
/// requests.
fn last_seen_cell(view: &View<'_>, at: Timestamp) -> Cell {
    match view.now.since(at).as_secs() / 60 {
        0 => Cell::text("just now").with_value(0),
        minutes => Cell::age(Duration::from_secs(minutes * 60)),
    }
}

pub(super) fn refused_clients(view: &View<'_>) -> Markup {
    let row = |(node, client): &(&str, &RefusedClient)| {
        vec![
            Cell::text(&client.name),
            Cell::count(client.times),
            last_seen_cell(view, client.last_seen),
            Cell::text(node),
        ]
    };
    let mut out = Table::new("Refused clients", &[Text("Client"), Number("Times"), Number("Last")])
        .with_column_if(view.status.has_peers(), Text("Refused by"))
        .with_rows(ROWS_MAX, view.status.site_refused().iter().map(row))
        .render();
    if !view.status.permit.is_empty() {
        out +=
            "<p>To allow the clients that this node refused, add these lines to its configuration and restart it:</p>";
        out += &command_block(&format!("[clients]\n{}", view.status.permit));
    }
    out
}
