//! Renders the searchable list of the site's clients. The pages show how much each client has downloaded, but never
//! which files.

use clap::ValueEnum;
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::status::{
    BYPASS_ADVICE, BYPASS_REASONS, ClientActivity, ClientError, ClientQuery, ClientSortOrder, ClientStatistics,
    ClientWithLastNode, ClientsCommandOutput, RefusedClient, RequestsInMinute, Status,
};
use imirror_telemetry::text::{format_minutes_ago, quote_for_shell};

use super::Heading::{Plain, Unseen};
use super::markup::{
    Markup, QueryString, format_bytes, format_count_with_noun, format_number, html, message_to_html_sentence,
    render_copyable_command, render_small_print,
};
use super::savings::{TrafficRow, with_remainder_and_total_rows};
use super::slowness::{slow_client_table, slow_download_table};
use super::table::Column::{Minor, MinorProse, MinorText, Number, Prose, Terminal, Text};
use super::table::text::truncate;
use super::table::{Cell, Severity, SortingOnNode, TABLE_ROWS_MAX, Table};
use super::{OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot, render_page, render_section};
use crate::queries::client_query_string;

pub(super) const CLIENT_LIST_URL_PATH: &str = "/-/machines";

const CLIENTS_PER_PAGE: usize = 50;

/// The maximum number of systems that the search form offers. Clients choose the names of their systems.
const OFFERED_SYSTEMS_MAX: usize = 100;

/// The width of the column of host names in a terminal. One long name would otherwise widen every row.
const HOST_NAME_COLUMN_MAX: usize = 40;

pub(super) fn render_top_clients(snapshot: &SiteSnapshot<'_>) -> Markup {
    let mut clients = snapshot.status.site_clients();
    clients.sort_by_key(|(_, client)| std::cmp::Reverse(client.bytes));
    let row = |(_, client): &(&str, ClientStatistics)| {
        let name = Cell::from_html(render_client_name(client));
        vec![name, Cell::formatted_size(client.bytes), Cell::formatted_size(client.bytes_saved)]
    };
    let columns = [Text("Client"), Number("Received"), Minor("Saved")];
    Table::new("Top clients", &columns, clients.iter().take(OVERVIEW_TABLE_ROWS_MAX).map(row)).render()
}

/// Renders a link to the client's details, and a mark if the client bypasses the cache.
fn render_client_name(client: &ClientStatistics) -> Markup {
    let mark =
        client.has_unintended_bypass().then(|| html!(" {}", Cell::badge("bypassing", Severity::Warning).into_markup()));
    html!("{}{}", link_to_client(&client.name, client.display_name()), mark)
}

/// Renders `text` as a link to the details of the client at `address`.
pub(super) fn link_to_client(address: &str, text: &str) -> Markup {
    let query = ClientQuery { search: address.into(), ..ClientQuery::default() };
    html!("<a href=\"{}\">{}</a>", client_list_url(&query, 1), text)
}

fn client_list_url(query: &ClientQuery, page: usize) -> Markup {
    html!("{}?{}", CLIENT_LIST_URL_PATH, QueryString(client_query_string(query, page)))
}

/// Renders `/-/machines` with one page of `found`, the result of `query`. Pages are numbered from 1.
pub(crate) fn clients_page(
    status: &Status,
    query: &ClientQuery,
    page: usize,
    found: &ClientsCommandOutput,
    now: Timestamp,
) -> String {
    let (list, requests, errors) = match (&found.clients[..], &found.activity) {
        ([only], Some(activity)) => (
            render_client_details(only, found, now),
            render_client_requests(activity, &only.client.name, status.access_log_of(&only.node), now),
            client_error_table(activity, now).render(),
        ),
        _ => (render_client_list(status, query, page, found, now), Markup::default(), Markup::default()),
    };
    let list = render_section("clients", Unseen("Clients that were served"), list);
    let slow = match &found.activity {
        Some(activity) => slow_download_table(&activity.slow_downloads, now).render(),
        None => slow_client_table(&found.slow_clients, now).render_first(OVERVIEW_TABLE_ROWS_MAX),
    };
    let findings = render_section("bypass", Plain("Bypassing the cache"), render_bypasses(query, found, now))
        + render_section("slow", Plain("Slow downloads"), slow);
    // A long list of clients would hide the findings, but a single client's name must come before them.
    let content = if found.activity.is_some() {
        list + findings
            + render_section("client-errors", Plain("Recent errors"), errors)
            + render_section("client-requests", Plain("Recent requests"), requests)
            + search_form(query, found)
    } else {
        render_section("refused", Plain("Refused clients"), render_refused_clients(status, now))
            + search_form(query, found)
            + findings
            + list
    };
    render_page(status, now, CLIENT_LIST_URL_PATH, "Clients", content)
}

fn search_form(query: &ClientQuery, found: &ClientsCommandOutput) -> Markup {
    let chosen = Some(&query.system).filter(|system| !system.is_empty());
    let mut systems: std::collections::BTreeSet<_> = found.systems.iter().take(OFFERED_SYSTEMS_MAX).collect();
    systems.extend(chosen);
    let option = |system: &String| {
        html!("<option value=\"{0}\"{1}>{0}</option>", system, (Some(system) == chosen).then_some(" selected"))
    };
    let checkbox = |name: &str, label: &str, is_checked: bool| {
        html!("<label><input type=checkbox name={}{}>{}</label>", name, is_checked.then_some(" checked"), label)
    };
    html!(
        "<form action={} role=search class=filters><input name=search type=search value=\"{}\" \
         aria-label=\"Name or address\" placeholder=\"Name or address\" maxlength=253>\
         <select name=system aria-label=System><option value=\"\">All systems</option>{}</select>\
         {}{}{}{}<input type=hidden name=sort value={}>{}<button>Search</button></form>\n",
        CLIENT_LIST_URL_PATH,
        query.search,
        systems.into_iter().map(option).collect::<Markup>(),
        checkbox("outdated", "Out of date", query.outdated),
        checkbox("silent", "Silent for a week", query.silent),
        checkbox("fixed-list", "Fixed list", query.fixed_list),
        checkbox("bypassing", "Bypassing", query.bypassing),
        query.sort.to_possible_value().map(|order| order.get_name().to_owned()),
        query.reverse.then(|| html!("<input type=hidden name=reverse value=on>")),
    )
}

fn render_client_list(
    status: &Status,
    query: &ClientQuery,
    page: usize,
    found: &ClientsCommandOutput,
    now: Timestamp,
) -> Markup {
    if found.known == 0 {
        return render_small_print(html!(
            "No clients have used this site yet. <a href=/-/clients>Set up a client</a>."
        ));
    }
    let page_count = found.clients.len().div_ceil(CLIENTS_PER_PAGE);
    let page = page.clamp(1, page_count.max(1));
    let Some(shown) = found.clients.chunks(CLIENTS_PER_PAGE).nth(page - 1) else {
        return render_small_print(html!("No client matches. <a href={}>Show all clients</a>", CLIENT_LIST_URL_PATH));
    };
    let mut table = client_table(status, shown, &found.newest_version, now).sorted_on_node(client_list_sorting(query));
    if shown.len() == found.known {
        let listed = shown.iter().map(|it| traffic_of(&it.client));
        let remainder =
            html!("Other<small>Refused and unfinished requests, and clients that are no longer listed</small>");
        table = with_remainder_and_total_rows(table, listed, &status.site.history.total, remainder);
    }
    let page_link = |page: usize, relation: &str, text: &str| {
        let url = client_list_url(query, page);
        (1..=page_count).contains(&page).then(|| html!("<a rel={} href=\"{}\">{}</a>", relation, url, text))
    };
    let all = format_count_with_noun(found.known as u64, "client");
    let pages = html!(
        "<p class=pages><span>{}{}{}</span>{}{}</p>",
        (found.clients.len() < found.known).then(|| format!("{} of ", format_number(found.clients.len() as u64))),
        all,
        (page_count > 1).then(|| format!(", page {page} of {page_count}")),
        page_link(page - 1, "prev", "Previous"),
        page_link(page + 1, "next", "Next"),
    );
    let advice = shown.iter().any(|it| it.client.follows_site == Some(false)).then(render_fixed_list_advice);
    html!("{}{}{}{}", pages, table.render(), (page_count > 1).then_some(&pages), advice)
}

/// Returns the table of `clients`. Those with a version before `newest_version` are marked as out of date.
pub fn client_table(status: &Status, clients: &[ClientWithLastNode], newest_version: &str, now: Timestamp) -> Table {
    let row = |ClientWithLastNode { client, node }: &ClientWithLastNode| {
        let address = client.host_name.as_ref().map(|_| html!("<small>{}</small>", client.name));
        let name = Cell::new(&client.name, html!("{}{}", render_client_name(client), address));
        let host_name = truncate(client.host_name.as_deref().unwrap_or_default(), HOST_NAME_COLUMN_MAX);
        let mut row = traffic_of(client).into_cells(name);
        row.insert(1, Cell::text(&host_name));
        row.extend([
            last_seen_cell(client, now),
            Cell::optional_text(client.system.as_deref()),
            setup_cell(client),
            version_cell(client, newest_version),
            Cell::text(node),
        ]);
        row
    };
    let columns = [
        Text("Client"),
        Terminal("Host name"),
        Minor("Requests"),
        Number("Received"),
        Minor("Saved"),
        Minor("Share saved"),
        Number("Last seen"),
        MinorProse("System"),
        MinorText("Setup"),
        MinorText("Version"),
        MinorText("Last node").shown_if(status.has_peers()),
    ];
    Table::new("Clients", &columns, clients.iter().map(row))
}

/// Returns the table of all clients, with the refused ones in its first rows.
pub fn refused_and_served_client_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let SiteSnapshot { status, now, .. } = *snapshot;
    let refused = status.site_refused_clients();
    let as_client = |(node, it): &(&str, &RefusedClient)| {
        let client = ClientStatistics { requests: it.times, last_seen: it.last_seen, ..ClientStatistics::default() };
        ClientWithLastNode { client, node: (*node).into() }
    };
    let mut found = ClientQuery::default().select(status, now);
    found.clients.splice(..0, refused.iter().map(as_client));

    let mut table = client_table(status, &found.clients, &found.newest_version, now);
    for (row, (node, client)) in table.rows.iter_mut().zip(refused) {
        let advice = format!("Run `imirror clients` on {node} to see how to allow this client.");
        row[0] = Cell::badge(&format!("{} (refused)", client.name), Severity::Bad).with_note(&advice);
    }
    table
}

fn traffic_of(client: &ClientStatistics) -> TrafficRow {
    TrafficRow { requests: client.requests, sent: client.bytes, saved: client.bytes_saved }
}

fn client_list_sorting(query: &ClientQuery) -> SortingOnNode {
    use ClientSortOrder::{LastSeen, Name, Node, Received, Requests, Saved, Setup, ShareSaved, System, Version};
    let order_of_each_column = [Name, Requests, Received, Saved, ShareSaved, LastSeen, System, Setup, Version, Node];
    let link = |sort| {
        client_list_url(&ClientQuery { sort, reverse: sort == query.sort && !query.reverse, ..query.clone() }, 1)
    };
    SortingOnNode {
        column: order_of_each_column.iter().position(|sort| *sort == query.sort).unwrap_or(0),
        is_ascending: matches!(query.sort, Name | System | Setup | Node) != query.reverse,
        links: order_of_each_column.map(link).into(),
    }
}

fn render_fixed_list_advice() -> Markup {
    render_small_print(html!(
        "A client with a fixed list of nodes does not find new nodes. Run the <a href=/-/clients>setup command</a> on \
         that client, so that it updates its node list automatically."
    ))
}

fn render_client_details(only: &ClientWithLastNode, found: &ClientsCommandOutput, now: Timestamp) -> Markup {
    let ClientWithLastNode { client, node } = only;
    let traffic = html!(
        "{} in {}, of which {} saved",
        format_bytes(client.bytes),
        format_count_with_noun(client.requests, "request"),
        format_bytes(client.bytes_saved)
    );
    let facts = [
        ("Address", html!("{}", client.name)),
        ("System", html!("{}", client.system.as_deref().unwrap_or("–"))),
        ("Setup", setup_cell(client).into_markup()),
        ("Repositories", render_repository_report(client, now)),
        ("Version", version_cell(client, &found.newest_version).into_markup()),
        ("Last seen", html!("{} at {}", last_seen_cell(client, now).into_markup(), node)),
        ("Received", traffic),
    ];
    html!(
        "<div class=head><h3>{}</h3><a href={}>All clients</a></div><dl class=facts>{}</dl>{}",
        client.display_name(),
        CLIENT_LIST_URL_PATH,
        facts.iter().map(|(label, fact)| html!("<dt>{}</dt><dd>{}</dd>", label, fact)).collect::<Markup>(),
        (client.follows_site == Some(false)).then(render_fixed_list_advice)
    )
}

fn render_repository_report(client: &ClientStatistics, now: Timestamp) -> Markup {
    match &client.repositories {
        Some(report) => html!("{}; reported {}", report.describe(), format_minutes_ago(report.at, now)),
        None => html!("not reported"),
    }
}

fn render_bypasses(query: &ClientQuery, found: &ClientsCommandOutput, now: Timestamp) -> Markup {
    let clients: Vec<_> = found.clients.iter().map(|it| &it.client).filter(|it| it.has_unintended_bypass()).collect();
    if clients.is_empty() {
        return Markup::default();
    }
    let row = |client: &ClientStatistics| {
        let link = link_to_client(&client.name, client.display_name());
        let name = html!("{}<small>{}</small>", link, render_repository_report(client, now));
        let reasons = BYPASS_REASONS.iter().filter(|reason| client.bypasses_because_of(reason)).map(|reason| {
            html!(
                "{}<small>{}</small>",
                message_to_html_sentence(reason.description),
                message_to_html_sentence(reason.remedy)
            )
        });
        vec![Cell::from_html(name), Cell::from_html(reasons.collect())]
    };
    let limit = if query.bypassing { TABLE_ROWS_MAX } else { OVERVIEW_TABLE_ROWS_MAX };
    Table::new("Bypasses", &[Text("Client"), Prose("Reason and remedy")], clients.into_iter().map(row))
        .render_first(limit)
        + render_small_print(message_to_html_sentence(BYPASS_ADVICE))
}

/// Returns the table of one client's requests in each minute.
pub fn client_request_table(activity: &ClientActivity, now: Timestamp) -> Table {
    let row = |minute: &RequestsInMinute| {
        let mut when = minutes_ago_cell(minute.at, now);
        when.text = minute.at.format_local("%F %H:%M");
        let counts = [minute.from_cache, minute.from_upstream, minute.failed];
        std::iter::once(when).chain(counts.map(|count| Cell::formatted_number(count.into()))).collect()
    };
    let columns = [Text("When"), Number("Cache"), Number("Upstream"), Number("Failed")];
    Table::new("Requests per minute", &columns, activity.requests.iter().map(row))
}

fn render_client_requests(activity: &ClientActivity, address: &str, log: Option<&str>, now: Timestamp) -> Markup {
    // A node of an earlier release does not report its path.
    let log = quote_for_shell(log.unwrap_or("/var/lib/imirror/access.log"));
    client_request_table(activity, now).render()
        + render_small_print(html!(
            "{}For privacy, the web UI does not show which files a client requested. To see them, run this on the \
             client's node:",
            activity.requests.is_empty().then_some("This client has made no request since the nodes were started. ")
        ))
        // The address has been parsed as an IP address, so it is safe in a shell command.
        + render_copyable_command(&format!("sudo grep -wF {address} {log}"))
}

/// Returns the table of one client's recent errors.
pub fn client_error_table(activity: &ClientActivity, now: Timestamp) -> Table {
    let row = |error: &ClientError| {
        let server = Cell::text(error.server_label());
        let cause = Cell::text(&error.describe_cause());
        vec![server, cause, Cell::formatted_number(error.times), minutes_ago_cell(error.at, now)]
    };
    let columns = [Text("Host"), Prose("Error"), Minor("Times"), Number("Last")];
    Table::new("Errors of the client", &columns, activity.errors.iter().map(row))
}

fn last_seen_cell(client: &ClientStatistics, now: Timestamp) -> Cell {
    let cell = minutes_ago_cell(client.last_seen, now);
    if client.is_silent(now) { cell.into_badge(Severity::Warning) } else { cell }
}

fn setup_cell(client: &ClientStatistics) -> Cell {
    let cell = Cell::optional_text(client.describe_node_discovery());
    if client.follows_site == Some(false) { cell.into_badge(Severity::Warning) } else { cell }
}

fn version_cell(client: &ClientStatistics, newest_version: &str) -> Cell {
    match client.client_version.as_deref() {
        Some(version) if client.is_older_than(newest_version) => {
            Cell::badge(&format!("{version}, out of date"), Severity::Warning)
        }
        version => Cell::optional_text(version),
    }
}

pub(super) fn minutes_ago_cell(at: Timestamp, now: Timestamp) -> Cell {
    Cell::text(&format_minutes_ago(at, now)).with_sort_value(now.since(at).as_secs() / 60)
}

/// Returns the table of the clients that any node has refused.
pub fn refused_client_table(status: &Status, now: Timestamp) -> Table {
    let row = |(node, client): &(&str, &RefusedClient)| {
        let last_seen = minutes_ago_cell(client.last_seen, now);
        vec![Cell::text(&client.name), Cell::formatted_number(client.times), last_seen, Cell::text(node)]
    };
    let columns = [Text("Client"), Number("Times"), Number("Last"), Text("Refused by").shown_if(status.has_peers())];
    Table::new("Refused clients", &columns, status.site_refused_clients().iter().map(row))
}

fn render_refused_clients(status: &Status, now: Timestamp) -> Markup {
    let mut out = refused_client_table(status, now).render();
    if !status.permit.is_empty() {
        out += html!(
            "<p>To allow the clients that this node refused, add these lines to its configuration and restart it:</p>"
        );
        out += render_copyable_command(&format!("[clients]\n{}", status.permit));
    }
    out
}
