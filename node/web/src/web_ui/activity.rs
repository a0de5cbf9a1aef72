//! Renders the site's current activity: recent requests, downloads in progress and recent errors. For privacy, these
//! tables never identify a client.

use std::collections::BTreeSet;

use imirror_base::os::clock::Timestamp;
use imirror_content::family::display_name;
use imirror_content::rules::outcome::Outcome;
use imirror_telemetry::status::{DownloadProgress, LoggedRequest, Problem, RecentFailure, RecentRequest};
use imirror_telemetry::text::shorten_for_display;

use super::markup::{Markup, format_bytes, html, message_to_html, render_small_print};
use super::table::Column::{Minor, MinorText, Number, Prose, Terminal, Text};
use super::table::Severity::{Bad, Good, Warning};
use super::table::{Cell, Table};
use super::{ActivityFilter, OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot};

/// Maximum number of recent requests on the activity page.
const SHOWN_RECENT_REQUESTS_MAX: usize = 50;

/// A request from a node's list of recent requests, or from its access log.
struct ListedRequest<'a> {
    node: &'a str,
    at: Timestamp,
    url: &'a str,
    /// It is `None` if the log's format does not record it.
    outcome: Option<Outcome>,
    bytes: u64,
}

fn recent_requests<'a>(snapshot: &SiteSnapshot<'a>) -> impl Iterator<Item = ListedRequest<'a>> + use<'a> {
    let convert = |(node, request): (&'a str, &'a RecentRequest)| {
        let RecentRequest { at, url, outcome, bytes } = request;
        ListedRequest { node, at: *at, url, outcome: Some(*outcome), bytes: *bytes }
    };
    snapshot.status.site_recent_requests().into_iter().map(convert)
}

/// Returns the requests that match the filter, newest first.
fn matching_requests<'a>(snapshot: &SiteSnapshot<'a>) -> Vec<ListedRequest<'a>> {
    let is_from_upstream = |it: &ListedRequest<'_>| !it.outcome.is_some_and(Outcome::avoided_upstream_download);
    let convert = |request: &'a LoggedRequest| ListedRequest {
        node: request.node.as_deref().unwrap_or(&snapshot.status.node.name),
        at: request.at,
        url: &request.url,
        outcome: if request.status >= 400 { Some(Outcome::Error) } else { request.outcome },
        bytes: request.bytes,
    };
    let mut requests = Vec::from_iter(snapshot.found_requests.into_iter().flatten().flatten().map(convert));
    let logged = BTreeSet::from_iter(requests.iter().map(|it| (it.node, it.url)));
    requests.retain(|it| snapshot.filter.matches_source(is_from_upstream(it)));

    let others = recent_requests(snapshot).filter(|it| !logged.contains(&(it.node, it.url)));
    requests.extend(others.filter(|it| snapshot.filter.matches(it.node, it.url, is_from_upstream(it))));
    requests.sort_by_key(|it| std::cmp::Reverse(it.at));
    requests
}

pub(super) fn render_recent_requests_preview(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |request: ListedRequest<'_>| {
        request_row(snapshot, &request, Cell::text(&shorten_for_display(&display_name(request.url))))
    };
    let columns = [Text("File"), Text("Source"), Minor("Size"), Minor("When")];
    Table::new("Recent requests", &columns, recent_requests(snapshot).take(OVERVIEW_TABLE_ROWS_MAX).map(row)).render()
}

pub(super) fn render_recent_requests(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |request: &ListedRequest<'_>| {
        let mut row = request_row(snapshot, request, Cell::file_name_and_directory(request.url));
        row.push(Cell::text(request.node));
        row
    };
    let failure = match snapshot.found_requests {
        Some(Err(fault)) => render_small_print(html!("The access logs were not searched: {}", fault.to_string())),
        _ => Markup::default(),
    };
    let mut requests = matching_requests(snapshot);
    if *snapshot.filter == ActivityFilter::NONE {
        requests.truncate(SHOWN_RECENT_REQUESTS_MAX);
    } else if requests.is_empty() {
        return failure
            + render_small_print(html!("No recent request matches. <a href=/-/activity>Show all activity</a>"));
    }
    let node = MinorText("Node").shown_if(snapshot.status.has_peers());
    let columns = [Text("File"), Text("Source"), Minor("Size"), Minor("When"), node];
    Table::new("Recent requests", &columns, requests.iter().map(row)).render_first(SHOWN_RECENT_REQUESTS_MAX)
        + failure
        + render_small_print(html!(
            "Requests for packages, images and metadata appear here as they finish. For privacy, the list omits who \
             made them, and everything that bypassed the cache."
        ))
}

fn request_row(snapshot: &SiteSnapshot<'_>, request: &ListedRequest<'_>, file: Cell) -> Vec<Cell> {
    let source = match request.outcome {
        None | Some(Outcome::Own) => Cell::unknown_value(),
        Some(Outcome::PeerHit) => Cell::badge("other node", Good),
        Some(Outcome::Collapsed) => Cell::badge("shared download", Good),
        Some(Outcome::Stale) => Cell::badge("cache, stale", Warning),
        Some(Outcome::Error) => Cell::badge("failed", Warning),
        Some(outcome) if outcome.is_hit() => Cell::badge("cache", Good),
        Some(_) => Cell::badge("upstream", Warning),
    };
    vec![file, source, Cell::formatted_size(request.bytes), Cell::time_ago(snapshot.now.since(request.at))]
}

/// Returns the table of the downloads in progress that match the snapshot's filter.
pub fn download_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let row = |(node, download): &(&str, &DownloadProgress)| {
        let progress = match download.total.filter(|total| *total > 0) {
            Some(total) => {
                let text = format!("{} of {}", format_bytes(download.bytes), format_bytes(total));
                let bar = html!("<progress max={} value={} aria-label=Progress></progress>", total, download.bytes);
                Cell::new(&text, html!("{}{}", bar, text)).with_sort_value(download.bytes)
            }
            None => Cell::formatted_size(download.bytes),
        };
        let source = match download.source_host_and_role() {
            (host, "upstream") => Cell::text(host),
            (host, role) => Cell::text(host).with_note(role),
        };
        vec![
            Cell::file_name_and_directory(&download.url),
            progress,
            Cell::formatted_rate(download.rate),
            Cell::formatted_number(download.readers),
            source,
            Cell::text(node),
        ]
    };
    let mut downloads = snapshot.status.site_downloads();
    downloads.retain(|(node, it)| snapshot.filter.matches(node, &it.url, !it.is_from_peer()));
    let to = MinorText("To").shown_if(snapshot.status.has_peers());
    let columns = [Text("File"), Text("Progress"), Minor("Rate"), Minor("Readers"), MinorText("From"), to];
    Table::new("Downloads in progress", &columns, downloads.iter().map(row))
}

pub(super) fn error_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let row = |(node, failure): &(&str, &RecentFailure)| {
        let why = shorten_for_display(&failure.why);
        let location = snapshot.status.has_peers().then(|| html!("<small>at {}</small>", node));
        vec![
            Cell::file_name_and_directory(&failure.what),
            Cell::new(&why, html!("{}{}", message_to_html(&why), location)).with_severity(Bad),
            Cell::formatted_number(failure.times),
            Cell::time_ago(snapshot.now.since(failure.at)),
            Cell::text(node),
        ]
    };
    let mut errors = snapshot.status.site_errors();
    errors.retain(|(node, failure)| snapshot.filter.matches(node, &failure.what, true));
    let columns = [Text("Request"), Prose("Error"), Minor("Times"), Number("Last"), Terminal("Node")];
    Table::new("Recent errors", &columns, errors.iter().map(row))
}

/// Returns the table of recent errors, with the site's current problems in its first rows.
pub fn problem_and_error_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let row = |problem: Problem| {
        let details = format!("{}. {}", problem.in_full(), problem.effect_and_advice());
        vec![
            Cell::text(&problem.kind.label()).with_severity(Warning).with_note(&details),
            Cell::text(&problem.to_string()),
            Cell::unknown_value(),
            Cell::text("now").with_sort_value(0),
            Cell::text(&problem.subject),
        ]
    };
    let mut table = error_table(snapshot);
    table.rows.splice(..0, snapshot.status.problems(snapshot.health, snapshot.now).into_iter().map(row));
    table
}
