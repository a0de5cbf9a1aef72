//! The pages of the web UI. They work without JavaScript, which adds live updates and sorting. Pages contain
//! no inline scripts or styles, and all untrusted text is escaped. Every figure covers the whole site.
//!
//! The command line shows the same tables as text.

mod activity;
mod activity_filter;
mod chart;
mod clients;
mod files;
mod markup;
mod nodes;
mod overview;
mod repositories;
mod savings;
mod savings_chart;
mod setup;
mod slowness;
pub mod table;
mod traffic;

use std::collections::BTreeMap;

pub use activity::{download_table, problem_and_error_table};
pub(crate) use activity_filter::ActivityFilter;
pub(super) use clients::clients_page;
pub use clients::{
    client_error_table, client_request_table, client_table, refused_and_served_client_table, refused_client_table,
};
pub use files::file_table;
pub(super) use files::{files_page, render_why_page};
use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_telemetry::history::{ChartTimeSpan, TrafficRateSeries, TrafficTotals};
use imirror_telemetry::status::{DeclaredOutage, Health, LoggedRequest, Status};
use imirror_telemetry::text::format_rough_duration;
use markup::{Markup, html, render_copyable_command, render_small_print};
pub use nodes::node_table;
pub use repositories::{describe_upstreams, popular_package_table, repository_table};
use serde::Serialize;
pub(super) use setup::setup_page;
pub use slowness::{slow_client_table, slow_download_table};

/// The maximum number of rows in each shortened table on the Overview page.
const OVERVIEW_TABLE_ROWS_MAX: usize = 6;

/// The status, health and traffic history of all nodes at one moment, from which the web UI's pages are rendered.
#[derive(Debug, Clone, Copy)]
pub struct SiteSnapshot<'a> {
    pub status: &'a Status,
    pub health: &'a Health,
    /// The site's traffic in each hour of the last month, the latest first.
    pub hours: &'a [(Timestamp, TrafficTotals)],
    /// Each node's traffic in the intervals of the last two days, and in those of the last hour.
    pub five_minutes: &'a [(Timestamp, TrafficTotals)],
    pub ten_seconds: &'a [(Timestamp, TrafficTotals)],
    /// The cached bytes by repository. They are measured only for the Repositories page.
    pub repository_sizes: Option<&'a BTreeMap<String, u64>>,
    pub filter: &'a ActivityFilter,
    /// The logged requests that match the filter, if the logs have been searched.
    pub found_requests: Option<&'a Result<Vec<LoggedRequest>, Fault>>,
    pub now: Timestamp,
}

impl<'a> SiteSnapshot<'a> {
    /// Creates a snapshot without the parts that only some pages need.
    pub fn new(
        status: &'a Status,
        health: &'a Health,
        hours: &'a [(Timestamp, TrafficTotals)],
        now: Timestamp,
    ) -> Self {
        static NO_FILTER: ActivityFilter = ActivityFilter::NONE;
        Self {
            status,
            health,
            hours,
            five_minutes: &[],
            ten_seconds: &[],
            repository_sizes: None,
            filter: &NO_FILTER,
            found_requests: None,
            now,
        }
    }
}

/// A page of the web UI whose contents the browser updates automatically, without a reload.
pub(super) struct AutoUpdatingPage {
    path: &'static str,
    title: &'static str,
    sections: &'static [Section],
}

/// A section of a page that is updated live. The initial page and the live updates both call `render`, so rendering and
/// escaping are implemented only once. If `render` returns nothing, the section is hidden.
struct Section {
    id: &'static str,
    heading: Heading,
    render: fn(&SiteSnapshot<'_>) -> Markup,
    /// Whether visitors see this section.
    is_public: bool,
}

impl Section {
    fn body(&self, snapshot: &SiteSnapshot<'_>) -> Markup {
        if snapshot.status.details_hidden && !self.is_public { Markup::default() } else { (self.render)(snapshot) }
    }
}

#[derive(Clone, Copy)]
enum Heading {
    Plain(&'static str),
    /// A heading for screen readers only.
    Unseen(&'static str),
    /// A heading, and the path and text of a link to the page with the details.
    Linked(&'static str, &'static str, &'static str),
}

const fn page_section(id: &'static str, heading: Heading, render: fn(&SiteSnapshot<'_>) -> Markup) -> Section {
    Section { id, heading, render, is_public: false }
}

const fn public_section(id: &'static str, heading: Heading, render: fn(&SiteSnapshot<'_>) -> Markup) -> Section {
    Section { id, heading, render, is_public: true }
}

use Heading::{Linked, Plain, Unseen};

const OVERVIEW_PAGE: AutoUpdatingPage = AutoUpdatingPage {
    path: "/-/",
    title: "Overview",
    sections: &[
        public_section("state", Unseen("State of the site"), overview::render_site_health),
        public_section("start", Plain("Set up the first client"), overview::render_initial_setup_instructions),
        public_section(
            "month",
            Linked("Internet traffic saved", "/-/savings", "Details"),
            savings_chart::render_total_savings_and_chart,
        ),
        public_section(
            "map",
            Linked("Traffic today", "/-/site", "All nodes"),
            nodes::diagram::render_site_diagram_preview,
        ),
        public_section("figures", Unseen("Key figures"), overview::render_summary_statistics),
        public_section("visitor", Plain("Details for administrators"), |snapshot| {
            if snapshot.status.details_hidden { render_instructions_for_visitors() } else { Markup::default() }
        }),
        page_section(
            "slow",
            Linked("Slow downloads", "/-/activity#rates", "Upstream rates"),
            slowness::render_slow_clients_of_site,
        ),
        page_section(
            "requests",
            Linked("Recent requests", "/-/activity", "All activity"),
            activity::render_recent_requests_preview,
        ),
        page_section("clients", Linked("Top clients", "/-/machines", "All clients"), clients::render_top_clients),
        page_section("downloads", Plain("Downloads in progress"), |snapshot| {
            download_table(snapshot).render_first(OVERVIEW_TABLE_ROWS_MAX)
        }),
        page_section("errors", Linked("Recent errors", "/-/activity", "All errors"), |snapshot| {
            activity::error_table(snapshot).render_first(4)
        }),
        page_section("popular", Linked("Popular packages", "/-/repositories", "All packages"), |snapshot| {
            popular_package_table(snapshot).truncated(OVERVIEW_TABLE_ROWS_MAX).render()
        }),
    ],
};

const ACTIVITY_PAGE: AutoUpdatingPage = AutoUpdatingPage {
    path: "/-/activity",
    title: "Activity",
    sections: &[
        page_section("downloads", Plain("Downloads in progress"), |snapshot| download_table(snapshot).render()),
        page_section("requests", Plain("Recent requests"), activity::render_recent_requests),
        page_section("errors", Plain("Recent errors"), |snapshot| activity::error_table(snapshot).render_first(100)),
        page_section("rates", Plain("Upstream rates"), slowness::render_upstream_rates),
    ],
};

const REPOSITORIES_URL_PATH: &str = "/-/repositories";

static AUTO_UPDATING_PAGES: [AutoUpdatingPage; 5] = [
    OVERVIEW_PAGE,
    ACTIVITY_PAGE,
    AutoUpdatingPage {
        path: "/-/site",
        title: "Nodes",
        sections: &[
            public_section("nodes", Unseen("All nodes"), nodes::render_nodes),
            public_section("zones", Plain("Zones and link speeds"), nodes::zone_table),
            public_section("map", Plain("Traffic today"), nodes::diagram::render_full_site_diagram),
        ],
    },
    AutoUpdatingPage {
        path: "/-/savings",
        title: "Savings",
        sections: &[
            page_section("servers", Plain("By upstream host"), savings::render_savings_by_server),
            public_section("days", Plain("By day"), savings::render_savings_by_day),
            public_section("hours", Plain("Today by hour"), savings::render_savings_by_hour),
        ],
    },
    AutoUpdatingPage {
        path: REPOSITORIES_URL_PATH,
        title: "Repositories",
        sections: &[
            page_section("repositories", Unseen("All repositories"), repositories::render_repositories),
            page_section("prefetcher", Plain("Prefetcher"), repositories::render_prefetcher_progress),
            page_section("popular", Plain("Popular packages"), |snapshot| popular_package_table(snapshot).render()),
        ],
    },
];

/// The path and text of each link in the navigation.
const NAVIGATION_LINKS: [(&str, &str); 8] = [
    ("/-/", "Overview"),
    ("/-/activity", "Activity"),
    ("/-/files", "Files"),
    ("/-/machines", "Clients"),
    ("/-/site", "Nodes"),
    ("/-/savings", "Savings"),
    ("/-/repositories", "Repositories"),
    ("/-/clients", "Set up a client"),
];

impl AutoUpdatingPage {
    /// Returns the automatically updating page at the URL path `path`, which must not have a query string.
    pub(super) fn at_path(path: &str) -> Option<&'static Self> {
        let path = if matches!(path, "/" | "/-") { OVERVIEW_PAGE.path } else { path };
        AUTO_UPDATING_PAGES.iter().find(|page| page.path == path)
    }

    pub(super) fn has_public_sections(&self) -> bool {
        self.sections.iter().any(|section| section.is_public)
    }

    pub(super) fn has_traffic_chart(&self) -> bool {
        self.path == ACTIVITY_PAGE.path
    }

    pub(super) fn has_repository_sizes(&self) -> bool {
        self.path == REPOSITORIES_URL_PATH
    }

    /// Renders the page. If `traffic` is given, the page starts with its chart and with the form for the filter.
    pub(super) fn render(
        &self,
        snapshot: &SiteSnapshot<'_>,
        traffic: Option<(ChartTimeSpan, TrafficRateSeries)>,
    ) -> String {
        let chart_and_form = traffic.map(|(span, rates)| {
            let chart = traffic::render_traffic_chart(span, &rates, snapshot.filter);
            render_section("chart", Plain("Traffic by source"), chart) + snapshot.filter.render_form(span)
        });
        // `page.js` keeps a section that a reload omits.
        let lacks_search_results = snapshot.filter.search().is_some() && snapshot.found_requests.is_none();
        let sections = self.sections.iter().filter(|it| !(lacks_search_results && it.id == "requests"));
        let content = html!(
            "{}{}<noscript><p class=note>Reload the page to update the numbers.</p></noscript>",
            chart_and_form,
            sections.map(|it| render_section(it.id, it.heading, it.body(snapshot))).collect::<Markup>()
        );
        render_page(snapshot.status, snapshot.now, self.path, self.title, content)
    }
}

/// Renders the page that a visitor gets instead of the administrators' page at `path`.
pub(super) fn refusal_page(status: &Status, path: &str, now: Timestamp) -> String {
    let content = html!("<section>{}</section>", render_instructions_for_visitors());
    render_page_with_updates(status, now, path, "Only for administrators", content, false)
}

fn render_instructions_for_visitors() -> Markup {
    html!(
        "<p>Only administrators see clients, repositories, files and errors. To see them, run this command on a node, \
         and open the link that it prints:</p>{}{}",
        render_copyable_command("sudo imirror site show"),
        render_small_print(html!(
            "A link expires after a day. The networks in <code>[clients] web_ui</code> need no link."
        )),
    )
}

/// Renders a section whose `body` `page.js` replaces during live updates. A section with an empty body is hidden.
fn render_section(id: &str, heading: Heading, body: Markup) -> Markup {
    let heading = match heading {
        Plain(text) => html!("<div class=head><h2 id={}-heading>{}</h2></div>", id, text),
        Unseen(text) => html!("<h2 id={}-heading class=unseen>{}</h2>", id, text),
        Linked(text, path, link) => {
            html!("<div class=head><h2 id={}-heading>{}</h2><a href={}>{}</a></div>", id, text, path, link)
        }
    };
    html!(
        "<section id={id} aria-labelledby={id}-heading{hidden}>{heading}<div class=body>{body}</div></section>\n",
        id = id,
        hidden = body.is_empty().then_some(" hidden"),
        heading = heading,
        body = body,
    )
}

/// A server-sent event with the current contents of the Overview page. Other live pages reload their sections whenever
/// such an event arrives.
#[derive(Serialize)]
struct LiveUpdateEvent<'a> {
    /// The current HTML of each section, by element ID.
    sections: BTreeMap<&'static str, Markup>,
    up: String,
    offline: Markup,
    /// The latest data points of `/-/api/history?span=hour`, for scripts.
    recent: &'a TrafficRateSeries,
}

/// Renders the current contents of the Overview page as the JSON of a server-sent event.
pub(crate) fn render_live_update_json(snapshot: &SiteSnapshot<'_>, recent: &TrafficRateSeries) -> String {
    let sections = OVERVIEW_PAGE.sections.iter().map(|section| (section.id, section.body(snapshot))).collect();
    let up = format_rough_duration(snapshot.now.since(snapshot.status.node.started));
    let offline = render_offline_banner(snapshot.status);
    serde_json::to_string(&LiveUpdateEvent { sections, up, offline, recent }).unwrap_or_default()
}

fn render_offline_banner(status: &Status) -> Markup {
    let render = |outage: DeclaredOutage| {
        html!(
            "<p class=banner><strong>{}.</strong> {}. To end this, run <code>sudo imirror offline --end</code> on a node.</p>",
            markup::capitalise(&outage.describe()),
            DeclaredOutage::EFFECT
        )
    };
    status.offline.map(render).unwrap_or_default()
}

/// Renders a complete HTML page, with the page header and footer around `content`. `path` selects the navigation link
/// that is marked as current.
fn render_page(status: &Status, now: Timestamp, path: &str, title: &str, content: Markup) -> String {
    let is_live = AutoUpdatingPage::at_path(path).is_some() || path == clients::CLIENT_LIST_URL_PATH;
    render_page_with_updates(status, now, path, title, content, is_live)
}

fn render_page_with_updates(
    status: &Status,
    now: Timestamp,
    path: &str,
    title: &str,
    content: Markup,
    is_live: bool,
) -> String {
    let link = |(target, text): (&str, &str)| {
        html!("<a href={}{}>{}</a>", target, (target == path).then_some(" aria-current=page"), text)
    };
    let is_overview = path == OVERVIEW_PAGE.path;
    html!(
        "<!doctype html>\n<html lang=en><head><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width, initial-scale=1\">\
         <meta name=color-scheme content=\"light dark\"><title>{title}, {name}: imirror</title>\
         <link rel=icon href=/-/assets/icon.svg type=image/svg+xml><link rel=stylesheet href=/-/assets/page.css></head>\n\
         <body><a class=skip href=#main>Skip to the content</a>\n\
         <header><p class=brand><img src=/-/assets/icon.svg alt=\"\" width=24 height=24>imirror</p>\
         <nav aria-label=Pages>{navigation}</nav>{live}</header>\n\
         <main id=main tabindex=-1{main_class}><h1{heading_class}>{title}</h1>\n{lost}<div id=offline{offline_hidden}>{offline}</div>{content}</main>\n\
         <footer><p>Figures cover the whole site. Shown by {name} at {address}, imirror {version}, \
         up <span id=up>{up}</span>.</p>\
         <p>For scripts: <code>/-/api/status</code>, <code>/-/metrics</code>, <code>/-/health</code></p></footer>\
         <script src=/-/assets/page.js defer></script></body></html>\n",
        title = title,
        navigation = NAVIGATION_LINKS.into_iter().map(link).collect::<Markup>(),
        live = is_live.then(|| html!("<span id=live role=status></span>")),
        lost = is_live.then(|| html!(
            "<p id=lost class=banner hidden><strong>{} does not respond.</strong> The figures on this page are \
             <span id=age></span> old.</p>",
            status.node.name
        )),
        offline_hidden = status.offline.is_none().then_some(" hidden"),
        offline = render_offline_banner(status),
        main_class = is_overview.then_some(" class=overview"),
        heading_class = is_overview.then_some(" class=unseen"),
        content = content,
        name = status.node.name,
        address = status.node.address,
        version = status.node.version,
        up = format_rough_duration(now.since(status.node.started)),
    )
    .into_string()
}

#[cfg(test)]
mod tests;
