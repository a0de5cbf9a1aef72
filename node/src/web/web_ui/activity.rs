//! Renders the site's current activity: recent requests, downloads in progress and recent errors. For privacy, these
//! tables never identify a client.

use super::markup::{Markup, format_bytes, html, message_to_html, render_small_print};
use super::table::Column::{Minor, MinorText, Prose, Text};
use super::table::{Cell, Table};
use super::{ActivityFilter, OVERVIEW_TABLE_ROWS_MAX, SiteSnapshot};
use crate::family::display_name;
use crate::telemetry::Outcome;
use crate::telemetry::status::{DownloadProgress, RecentFailure, RecentRequest};
use crate::telemetry::text::shorten_for_display;

/// Maximum number of recent requests on the activity page.
const SHOWN_RECENT_REQUESTS_MAX: usize = 50;

pub(super) fn render_recent_requests_preview(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(_, request): &(&str, &RecentRequest)| {
        request_row(snapshot, request, Cell::text(&shorten_for_display(&display_name(&request.url))))
    };
    let table = Table::new("Recent requests", &[Text("File"), Text("Source"), Minor("Size"), Minor("When")]);
    table
        .with_rows(
            OVERVIEW_TABLE_ROWS_MAX,
            snapshot.status.site_recent_requests().iter().take(OVERVIEW_TABLE_ROWS_MAX).map(row),
        )
        .render()
}

pub(super) fn render_recent_requests(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(node, request): &(&str, &RecentRequest)| {
        let mut row = request_row(snapshot, request, Cell::file_name_and_directory(&request.url));
        row.push(Cell::text(node));
        row
    };
    let mut requests = snapshot.status.site_recent_requests();
    requests.retain(|(node, it)| snapshot.filter.matches(node, &it.url, !it.outcome.avoided_upstream_download()));
    if requests.is_empty() && *snapshot.filter != ActivityFilter::NONE {
        return render_small_print(html!("No recent request matches. <a href=/-/activity>Show all activity</a>"));
    }
    let table = Table::new("Recent requests", &[Text("File"), Text("Source"), Minor("Size"), Minor("When")])
        .with_column_if(snapshot.status.has_peers(), MinorText("Node"))
        .with_rows(SHOWN_RECENT_REQUESTS_MAX, requests.iter().take(SHOWN_RECENT_REQUESTS_MAX).map(row));
    table.render()
        + render_small_print(html!(
            "Requests for packages, images and metadata appear here as they finish. For privacy, the list omits who \
             made them, and everything that bypassed the cache."
        ))
}

fn request_row(snapshot: &SiteSnapshot<'_>, request: &RecentRequest, file: Cell) -> Vec<Cell> {
    let source = match request.outcome {
        Outcome::PeerHit => Cell::badge("other node", "good"),
        Outcome::Collapsed => Cell::badge("shared download", "good"),
        Outcome::Stale => Cell::badge("cache, stale", "warn"),
        outcome if outcome.is_hit() => Cell::badge("cache", "good"),
        _ => Cell::badge("upstream", "warn"),
    };
    vec![file, source, Cell::formatted_size(request.bytes), Cell::time_ago(snapshot.now.since(request.at))]
}

pub(super) fn render_downloads(snapshot: &SiteSnapshot<'_>, limit: usize) -> Markup {
    let row = |(node, download): &(&str, &DownloadProgress)| {
        let progress = match download.total.filter(|total| *total > 0) {
            Some(total) => html!(
                "<progress max={} value={} aria-label=Progress></progress>{} of {}",
                total,
                download.bytes,
                format_bytes(download.bytes),
                format_bytes(total)
            ),
            None => html!("{}", format_bytes(download.bytes)),
        };
        let source = match download.source_host_and_role() {
            (host, "upstream") => Cell::text(host),
            (host, role) => Cell::from_html(html!("{}<small>{}</small>", host, role)),
        };
        vec![
            Cell::file_name_and_directory(&download.url),
            Cell::from_html(progress).with_sort_value(download.bytes),
            Cell::from_html(html!("{}/s", format_bytes(download.rate))).with_sort_value(download.rate),
            Cell::formatted_number(download.readers),
            source,
            Cell::text(node),
        ]
    };
    let mut downloads = snapshot.status.site_downloads();
    downloads.retain(|(node, it)| snapshot.filter.matches(node, &it.url, !it.is_from_peer()));
    Table::new(
        "Downloads in progress",
        &[Text("File"), Text("Progress"), Minor("Rate"), Minor("Readers"), MinorText("From")],
    )
    .with_column_if(snapshot.status.has_peers(), MinorText("To"))
    .with_rows(limit, downloads.iter().map(row))
    .render()
}

pub(super) fn render_recent_errors(snapshot: &SiteSnapshot<'_>, limit: usize) -> Markup {
    let row = |(node, failure): &(&str, &RecentFailure)| {
        let node = snapshot.status.has_peers().then(|| html!("<small>at {}</small>", node));
        let reason = Cell::from_html(html!("{}{}", message_to_html(&shorten_for_display(&failure.why)), node));
        vec![
            Cell::file_name_and_directory(&failure.what),
            reason,
            Cell::formatted_number(failure.times),
            Cell::time_ago(snapshot.now.since(failure.at)),
        ]
    };
    let table = Table::new("Recent errors", &[Text("Request"), Prose("Error"), Minor("Times"), Minor("Last")]);
    let mut errors = snapshot.status.site_errors();
    errors.retain(|(node, failure)| snapshot.filter.matches(node, &failure.what, true));
    table.with_rows(limit, errors.iter().map(row)).render()
}
