//! Renders the tables of known repositories and of the most requested packages, and each node's progress in prefetching
//! packages.

use std::collections::BTreeMap;
use std::time::Duration;

use imirror_content::Url;
use imirror_content::family::display_name;
use imirror_telemetry::status::{PopularPackage, PrefetcherStatus, RepositoryState, RepositoryStatus};
use imirror_telemetry::text::format_rough_duration;

use super::SiteSnapshot;
use super::files::link_to_why_page;
use super::markup::{Markup, format_bytes, format_count_with_noun, format_number, html, render_small_print};
use super::table::Column::{Minor, MinorProse, Number, Text};
use super::table::{Cell, Severity, Table};

/// The web UI lists the packages that a node should prefetch but cannot find in any known repository. This is the
/// maximum length of each node's list.
const SHOWN_NOT_FOUND_PACKAGES_MAX: usize = 10;

/// Returns the table of the repositories that the site's clients use.
pub fn repository_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let savings = savings_by_repository(snapshot);
    let row = |repo: &&RepositoryStatus| {
        let mut name = Cell::text(repo.display_name());
        // A repository without a `[repos.NAME]` section is named by its URL, and the node has no `/NAME/` path for it.
        if !repo.name.contains('/') {
            name = name.with_note(&format!("http://{}/{}/", snapshot.status.node.address, repo.name));
        }
        let size = snapshot.repository_sizes.map(|sizes| sizes.get(&repo.name).copied());
        let is_unused = repo.roots.is_empty() && matches!(size, Some(None | Some(0)));
        let age = repo.newest_publication_time().map(|published| snapshot.now.since(published));
        let packages = repo.has_parsed_package_index().then(|| repo.package_count());
        vec![
            name,
            state_cell(snapshot, repo, is_unused),
            size.flatten().map_or_else(Cell::unknown_value, Cell::formatted_size),
            Cell::formatted_size(savings.get(repo.name.as_str()).copied().unwrap_or(0)),
            age.map_or_else(Cell::unknown_value, Cell::time_ago),
            packages.map_or_else(Cell::unknown_value, Cell::formatted_number),
            Cell::optional_text(describe_upstreams(repo).as_deref()),
        ]
    };
    let repos = snapshot.status.site_repos();
    let cached = Minor("Cached").shown_if(snapshot.repository_sizes.is_some());
    let upstream = MinorProse("Upstream").shown_if(repos.iter().any(|repo| describe_upstreams(repo).is_some()));
    let columns =
        [Text("Repository"), Text("State"), cached, Number("Saved"), Minor("Published"), Minor("Packages"), upstream];
    Table::new("Repositories", &columns, repos.iter().map(row))
}

/// Describes the mirrors of a named repository.
pub fn describe_upstreams(repo: &RepositoryStatus) -> Option<String> {
    match (&repo.metalink, repo.upstreams.as_slice()) {
        (Some(_), all) if repo.name.contains('/') => Some(format_count_with_noun(all.len() as u64, "mirror")),
        (Some(metalink), all) => {
            Some(format!("{} listed by {metalink}", format_count_with_noun(all.len() as u64, "mirror")))
        }
        (None, [only]) => Some(only.clone()),
        (None, [first, rest @ ..]) => Some(format!("{first} and {} more", rest.len())),
        (None, []) => None,
    }
}

pub(super) fn render_repositories(snapshot: &SiteSnapshot<'_>) -> Markup {
    let mut table = repository_table(snapshot);
    if table.rows.is_empty() {
        return render_small_print(html!("A repository appears here when a client first requests its metadata."));
    }

    let total = snapshot.status.site.history.total.bytes_saved;
    let rest = savings_by_repository(snapshot).into_values().fold(total, u64::saturating_sub);
    let columns = table.columns.clone();
    let footer = |subject, saved| {
        let cell = |heading| if heading == "Saved" { Cell::formatted_size(saved) } else { Cell::text("") };
        std::iter::once(subject).chain(columns.iter().skip(1).map(|column| cell(column.heading()))).collect()
    };
    if rest > 0 {
        let subject = html!("Other<small>Images, other content, and traffic whose repository was not recorded</small>");
        table = table.with_footer_row("other", footer(Cell::from_html(subject), rest));
    }
    table.with_footer_row("total", footer(Cell::text("Total"), total)).render()
        + render_small_print(html!("Sizes count the copy on each node."))
}

fn state_cell(snapshot: &SiteSnapshot<'_>, repo: &RepositoryStatus, is_unused: bool) -> Cell {
    let server_of = |url: &str| Url::parse(url).ok().map(|url| url.host_and_port());
    match snapshot.status.repository_state(snapshot.health, repo, server_of) {
        RepositoryState::Unreachable => Cell::badge("unreachable", Severity::Warning),
        RepositoryState::MirrorDown => Cell::badge("mirror down", Severity::Plain),
        RepositoryState::Working if is_unused => Cell::badge("unused", Severity::Plain),
        RepositoryState::Working if snapshot.status.offline.is_some() => Cell::badge("offline", Severity::Plain),
        RepositoryState::Working => Cell::badge("working", Severity::Good),
    }
}

fn savings_by_repository<'a>(snapshot: &SiteSnapshot<'a>) -> BTreeMap<&'a str, u64> {
    let names = Vec::from_iter(snapshot.status.site_repos().into_iter().map(|repo| repo.name.as_str()));
    snapshot.status.site.repository_savings.by_repository(&names)
}

/// Returns the table of the most requested packages.
pub fn popular_package_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let row = |package: &PopularPackage| {
        let copies = if package.copies == 0 { Cell::unknown_value() } else { Cell::formatted_number(package.copies) };
        let requests = Cell::formatted_number(package.demand.max(1.0).round() as u64);
        let name = package.display_name();
        vec![Cell::new(name, link_to_why_page(&package.name, name)), requests, copies]
    };
    let columns = [Text("Package"), Number("Recent requests"), Number("Copies")];
    Table::new("Popular packages", &columns, snapshot.status.popular.iter().map(row))
}

pub(super) fn render_prefetcher_progress(snapshot: &SiteSnapshot<'_>) -> Markup {
    let describe = |(node, prefetcher): (&str, &PrefetcherStatus)| {
        let heading = snapshot.status.has_peers().then(|| html!("<p><strong>{}</strong></p>", node));
        heading.unwrap_or_default() + describe_prefetcher(prefetcher)
    };
    let usage = snapshot.status.site_prefetched_bytes().describe(format_bytes);
    let usage = usage.map(|usage| html!("<p>Prefetched: {}.</p>", usage));
    let readiness = snapshot.status.readiness().map(|readiness| {
        let obstacles: Markup = readiness.obstacles().iter().map(|line| html!("<li>{}</li>", line)).collect();
        html!(
            "<p>The site is {}.</p>{}",
            readiness.summary(),
            (!obstacles.is_empty()).then(|| html!("<ul class=problems>{}</ul>", obstacles))
        )
    });
    readiness.into_iter().chain(usage).chain(snapshot.status.site_prefetchers().into_iter().map(describe)).collect()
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
