//! Renders the tables of known repositories and of the most requested packages, and each node's progress in prefetching
//! packages.

use std::collections::BTreeSet;
use std::time::Duration;

use super::SiteSnapshot;
use super::files::link_to_why_page;
use super::markup::{Markup, format_bytes, format_count_with_noun, format_number, html, render_small_print};
use super::table::Column::{Minor, MinorProse, Number, Text};
use super::table::{Cell, TABLE_ROWS_MAX, Table};
use crate::content::Url;
use crate::family::display_name;
use crate::telemetry::status::{PopularPackage, PrefetcherStatus, RepositoryState, RepositoryStatus};
use crate::telemetry::text::format_rough_duration;
use crate::upstream::host_and_port;

/// The web UI lists the packages that a node should prefetch but cannot find in any known repository. This is the
/// maximum length of each node's list.
const SHOWN_NOT_FOUND_PACKAGES_MAX: usize = 10;

pub(super) fn repository_table(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |repo: &&RepositoryStatus| {
        // A repository without a `[repos.NAME]` section is named by its URL, and the node has no `/NAME/` path for it.
        let name = if repo.name.contains('/') {
            html!("{}", repo.name)
        } else {
            html!("{0}<small>http://{1}/{0}/</small>", repo.name, snapshot.status.node.address)
        };
        let upstream = match (&repo.metalink, repo.upstreams.as_slice()) {
            (Some(metalink), all) => {
                format!("{} listed by {metalink}", format_count_with_noun(all.len() as u64, "mirror"))
            }
            (None, [first]) => first.clone(),
            (None, [first, rest @ ..]) => format!("{first} and {} more", rest.len()),
            (None, []) => "–".into(),
        };
        vec![
            Cell::from_html(name),
            state_cell(snapshot, repo),
            snapshot
                .repository_sizes
                .get(&repo.name)
                .map_or_else(Cell::unknown_value, |size| Cell::formatted_size(*size)),
            savings_cell(snapshot, repo),
            repo.newest_publication_time()
                .map_or_else(Cell::unknown_value, |published| Cell::time_ago(snapshot.now.since(published))),
            if repo.has_parsed_package_index() {
                Cell::formatted_number(repo.package_count())
            } else {
                Cell::unknown_value()
            },
            Cell::text(&upstream),
        ]
    };
    let repos = snapshot.status.site_repos();
    if repos.is_empty() {
        return render_small_print(html!("A repository appears here when a client first requests its metadata."));
    }
    let columns =
        [Text("Repository"), Text("State"), Number("Cached"), Minor("Saved"), Minor("Published"), Minor("Packages")];
    let has_named_repository = repos.iter().any(|repo| repo.metalink.is_some() || !repo.upstreams.is_empty());
    Table::new("Repositories", &columns)
        .with_column_if(has_named_repository, MinorProse("Upstream"))
        .with_rows(TABLE_ROWS_MAX, repos.iter().map(row))
        .render()
        + render_small_print(html!(
            "Sizes count the copy on each node. Savings are recorded by upstream host, so repositories on one host show \
             the same figure."
        ))
}

fn state_cell(snapshot: &SiteSnapshot<'_>, repo: &RepositoryStatus) -> Cell {
    let server_of = |url: &str| Url::parse(url).ok().map(|url| host_and_port(&url));
    let is_unused = repo.roots.is_empty() && snapshot.repository_sizes.get(&repo.name).is_none_or(|size| *size == 0);
    match snapshot.status.repository_state(snapshot.health, repo, server_of) {
        RepositoryState::Unreachable => Cell::badge("unreachable", "warn"),
        RepositoryState::MirrorDown => Cell::badge("mirror down", ""),
        RepositoryState::Working if is_unused => Cell::badge("unused", ""),
        RepositoryState::Working => Cell::badge("working", "good"),
    }
}

fn savings_cell(snapshot: &SiteSnapshot<'_>, repo: &RepositoryStatus) -> Cell {
    let hosts: BTreeSet<_> =
        repo.urls().into_iter().filter_map(|url| Some(Url::parse(url).ok()?.host().to_owned())).collect();
    let servers = snapshot.status.site.servers.iter().filter(|server| hosts.contains(&server.name));
    servers
        .map(|server| server.bytes_saved)
        .reduce(u64::saturating_add)
        .map_or_else(Cell::unknown_value, Cell::formatted_size)
}

pub(super) fn render_popular_packages(snapshot: &SiteSnapshot<'_>, limit: usize) -> Markup {
    let row = |package: &PopularPackage| {
        let copies = if package.copies == 0 { Cell::unknown_value() } else { Cell::formatted_number(package.copies) };
        let requests = Cell::formatted_number(package.demand.max(1.0).round() as u64);
        vec![Cell::from_html(link_to_why_page(&package.name, package.display_name())), requests, copies]
    };
    let table = Table::new("Popular packages", &[Text("Package"), Number("Recent requests"), Number("Copies")]);
    table.with_rows(limit, snapshot.status.popular.iter().take(limit).map(row)).render()
}

pub(super) fn render_prefetcher_progress(snapshot: &SiteSnapshot<'_>) -> Markup {
    let describe = |(node, prefetcher): (&str, &PrefetcherStatus)| {
        let heading = snapshot.status.has_peers().then(|| html!("<p><strong>{}</strong></p>", node));
        heading.unwrap_or_default() + describe_prefetcher(prefetcher)
    };
    let usage = snapshot.status.site_prefetched_bytes().describe(format_bytes);
    let usage = usage.map(|usage| html!("<p>Prefetched: {}.</p>", usage));
    usage.into_iter().chain(snapshot.status.site_prefetchers().into_iter().map(describe)).collect()
}

fn describe_prefetcher(prefetcher: &PrefetcherStatus) -> Markup {
    let mut out = html!(
        "<p><progress max={} value={} aria-label=\"Packages present\"></progress>\
         {} of {} selected packages are cached; {}.</p>",
        prefetcher.wanted.max(1),
        prefetcher.present,
        format_number(prefetcher.present),
        format_number(prefetcher.wanted),
        prefetcher.doing
    );
    if let Some(current) = &prefetcher.current {
        let left =
            prefetcher.seconds_left.map(|left| format!(", {} left", format_rough_duration(Duration::from_secs(left))));
        out += html!("<p>Downloading {} at {}/s{}.</p>", display_name(&current.url), format_bytes(current.rate), left);
    }
    if !prefetcher.missing.is_empty() {
        let items = prefetcher.missing.iter().take(SHOWN_NOT_FOUND_PACKAGES_MAX).map(|name| html!("<li>{}</li>", name));
        out += html!("<p>Not found in any repository that clients use:</p><ul>{}</ul>", items.collect::<Markup>());
    }
    out
}
