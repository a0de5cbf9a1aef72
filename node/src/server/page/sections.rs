//! Renders the sections of the overview. A section with nothing to show is empty. The initial page and the live updates
//! use the same functions, so rendering and escaping are implemented only once.

use super::View;
use super::markup::{
    Column, HtmlEscaped, Markup, command_block, format_bytes, format_duration, format_number, format_percent,
    pluralise, push, sentence, table, text,
};
use crate::os::clock::Timestamp;
use crate::server::setup;
use crate::telemetry::history::TrafficTotals;
use crate::telemetry::status::{
    Client, Download, Failure, Member, PopularPackage, Prefetcher, RefusedClient, Repo, ServerSavings,
};

/// Maximum number of errors shown. Each node of the site can report about twenty.
const ERRORS_SHOWN: usize = 30;

/// A part of the overview.
pub(super) struct Section {
    pub(super) id: &'static str,
    /// The heading, or an empty string for none.
    pub(super) heading: &'static str,
    pub(super) render: fn(&View<'_>) -> Markup,
}

/// All sections, in page order.
pub(super) const SECTIONS: [Section; 13] = [
    Section { id: "start", heading: "Set up the first client", render: getting_started_section },
    Section { id: "trouble", heading: "", render: problems_section },
    Section { id: "unreachable", heading: "Unreachable servers", render: unreachable_section },
    Section { id: "figures", heading: "", render: statistics_section },
    Section { id: "downloads", heading: "Downloads in progress", render: downloads_section },
    Section { id: "nodes", heading: "Nodes", render: nodes_section },
    Section { id: "clients", heading: "Clients", render: clients_section },
    Section { id: "popular", heading: "Popular", render: popular_section },
    Section { id: "repositories", heading: "Repositories", render: repositories_section },
    Section { id: "helper", heading: "Prefetcher", render: prefetchers_section },
    Section { id: "servers", heading: "Savings by server", render: servers_section },
    Section { id: "errors", heading: "Recent errors", render: errors_section },
    Section { id: "traffic", heading: "Traffic per hour", render: traffic_section },
];

/// Renders setup instructions for a new site. They disappear after the first client request.
fn getting_started_section(view: &View<'_>) -> Markup {
    if view.status.site.history.total.requests > 0 {
        return Markup::new();
    }
    format!(
        "<p>No clients have used this node yet. Run this command on each client:</p>{}\
         <p>To add another node, run <code>imirror site show</code> on this machine and follow the instructions.</p>",
        command_block(&text(&setup::command(&view.status.node.address)))
    )
}

fn problems_section(view: &View<'_>) -> Markup {
    let mut out = Markup::new();
    for reason in &view.health.degraded {
        push(&mut out, format_args!("<p class=bad><strong>Degraded.</strong> {}</p>", HtmlEscaped(reason)));
    }
    for (node, reason) in view.status.degraded_peers() {
        push(
            &mut out,
            format_args!(
                "<p class=bad><strong>{} is degraded.</strong> {}</p>",
                HtmlEscaped(node),
                HtmlEscaped(reason)
            ),
        );
    }
    if !out.is_empty() {
        out += "<p>Run <code>imirror doctor</code> on that machine for advice.</p>";
    }
    for node in &view.status.site.gone {
        push(
            &mut out,
            format_args!(
                "<p class=bad><strong>{} has been missing for {}.</strong> Its address was {}. Run <code>systemctl status imirror</code> on that machine.</p>",
                HtmlEscaped(&node.name),
                format_duration(std::time::Duration::from_secs(node.seconds)),
                HtmlEscaped(&node.address)
            ),
        );
    }
    // Mention other sites only to a lone node, whose administrator may have forgotten to join one.
    if !view.status.has_peers() {
        for site in view.status.site.other_sites() {
            push(&mut out, format_args!("<p class=note>{}</p>", sentence(&site)));
        }
    }
    out
}

fn clients_section(view: &View<'_>) -> Markup {
    use Column::{Head, Number, Text};
    let ago = |at: Timestamp| format!("{} ago", format_duration(view.now.since(at)));
    let row = |(node, it): &(&str, Client)| {
        let mut row = vec![
            text(&it.name),
            ago(it.last_seen),
            format_number(it.requests),
            format_bytes(it.bytes),
            format_bytes(it.bytes_saved),
        ];
        row.extend(node_cell(view, node));
        row
    };
    let mut columns =
        vec![Head("Client"), Number("Last seen"), Number("Requests"), Number("Received"), Number("Saved")];
    columns.extend(view.status.has_peers().then_some(Text("From")));
    let mut out = table("Clients", &columns, &view.status.site_clients().iter().map(row).collect::<Vec<_>>());
    let row = |(node, it): &(&str, &RefusedClient)| {
        let mut row = vec![text(&it.name), ago(it.last_seen), format_number(it.times)];
        row.extend(node_cell(view, node));
        row
    };
    let mut columns = vec![Head("Refused"), Number("Last"), Number("Times")];
    columns.extend(view.status.has_peers().then_some(Text("By")));
    out += &table("Refused clients", &columns, &view.status.site_refused().iter().map(row).collect::<Vec<_>>());
    if !view.status.permit.is_empty() {
        out +=
            "<p>To allow the clients that this node refused, add these lines to its configuration and restart it:</p>";
        out += &command_block(&text(&format!("[clients]\n{}", view.status.permit)));
    }
    out
}

fn servers_section(view: &View<'_>) -> Markup {
    let row = |it: &ServerSavings| {
        let saved = (it.bytes > 0).then(|| it.bytes_saved as f64 / it.bytes as f64);
        vec![
            text(&it.name),
            format_number(it.requests),
            format_bytes(it.bytes),
            format_bytes(it.bytes_saved),
            format_percent(saved),
        ]
    };
    let columns = [
        Column::Head("Server"),
        Column::Number("Requests"),
        Column::Number("To clients"),
        Column::Number("Saved"),
        Column::Number("Share"),
    ];
    table("Savings by server", &columns, &view.status.servers.iter().map(row).collect::<Vec<_>>())
}

/// Renders a headline number with a short explanation.
fn statistic(name: &str, value: &str, note: &str) -> Markup {
    format!("<div><dt>{name}</dt><dd>{value}</dd><dd class=note>{note}</dd></div>")
}

fn statistics_section(view: &View<'_>) -> Markup {
    let (cache, history) = (&view.status.cache, &view.status.site.history);
    let time = |sums: &TrafficTotals| match sums.time_saved() {
        Some(time) if time.as_secs() > 0 => format!("about {} of download time", format_duration(time)),
        _ => "of upstream traffic".into(),
    };
    let today = &history.today;
    let mut out = Markup::from("<dl>");
    out += &statistic("Saved today", &format_bytes(today.bytes_saved), &time(today));
    out += &statistic("Saved in total", &format_bytes(history.total.bytes_saved), &time(&history.total));
    let asked = format!("of {} today", pluralise(today.hits + today.misses, "request"));
    out += &statistic("Hits by request", &format_percent(today.hit_ratio()), &asked);
    let sent = format!("of {} today", format_bytes(today.bytes_to_clients));
    out += &statistic("Hits by byte", &format_percent(today.byte_hit_ratio()), &sent);
    let fill = format!(
        "<meter min=0 max={1} value={0} aria-label=\"Cache usage\"></meter> of {2}{3}",
        cache.bytes,
        cache.limit_bytes.max(1),
        format_bytes(cache.limit_bytes),
        cache.shares(format_bytes).map(|shares| format!(": {shares}")).unwrap_or_default(),
    );
    out += &statistic("Cached on this node", &format_bytes(cache.bytes), &fill);
    out += &statistic("Objects on this node", &format_number(cache.objects), "packages, metadata and images");
    let nodes = &view.status.site.nodes;
    if nodes.len() > 1 {
        let (objects, stored) = nodes.iter().fold((0, 0), |(o, b), node| (o + node.objects, b + node.bytes));
        let note = format!("{} on {}", pluralise(objects, "object"), pluralise(nodes.len() as u64, "node"));
        out += &statistic("Cached in the site", &format_bytes(stored), &note);
    }
    out + "</dl>"
}

fn downloads_section(view: &View<'_>) -> Markup {
    use Column::{Head, Number, Text};
    let row = |(node, download): &(&str, &Download)| {
        let (done, bar) = match download.total.filter(|total| *total > 0) {
            Some(total) => (
                format!("{} of {}", format_bytes(download.bytes), format_bytes(total)),
                format!("<progress max={total} value={} aria-label=\"Progress\"></progress>", download.bytes),
            ),
            None => (format_bytes(download.bytes), Markup::new()),
        };
        let mut row = vec![
            file_cell(&download.url),
            format!("{bar} {done}"),
            format!("{}/s", format_bytes(download.rate)),
            format_number(download.readers),
            download_source_cell(download),
        ];
        row.extend(node_cell(view, node));
        row
    };
    let mut columns = vec![Head("File"), Text("So far"), Number("Rate"), Number("Readers"), Text("From")];
    columns.extend(view.status.has_peers().then_some(Text("To")));
    table("Downloads in progress", &columns, &view.status.site_downloads().iter().map(row).collect::<Vec<_>>())
}

/// Returns the node's name for a table cell, or `None` if the site has only one node.
fn node_cell(view: &View<'_>, node: &str) -> Option<Markup> {
    view.status.has_peers().then(|| text(node))
}

/// Renders a download's source, with a label unless the source is upstream.
fn download_source_cell(download: &Download) -> Markup {
    match download.origin() {
        (host, "upstream") => text(host),
        (host, what) => format!("{} <small>{what}</small>", HtmlEscaped(host)),
    }
}

/// Renders a URL as its file name, followed by the directory in small print.
fn file_cell(url: &str) -> Markup {
    let url = url.split('?').next().unwrap_or_default();
    match url.rsplit_once('/') {
        Some((dir, name)) if !name.is_empty() => {
            format!("{}<small>{}/</small>", HtmlEscaped(name), HtmlEscaped(dir))
        }
        _ => text(url),
    }
}

fn nodes_section(view: &View<'_>) -> Markup {
    use Column::{Head, Number, Text};
    let own = &view.status.node.id;
    let row = |node: &Member| {
        let name = match (node.id == *own, node.address.is_empty()) {
            (true, _) => format!("{} <small>this node</small>", HtmlEscaped(&node.name)),
            (false, true) => text(&node.name),
            (false, false) => {
                format!("<a href=\"http://{}/-/\">{}</a>", HtmlEscaped(&node.address), HtmlEscaped(&node.name))
            }
        };
        let state = format!("<span class=\"state {0}\">{0}</span>", HtmlEscaped(&node.state));
        vec![
            name,
            state,
            text(&node.address),
            format_bytes(node.bytes),
            format_number(node.objects),
            format_percent(Some(node.load)),
            node.round_trip_ms.map_or_else(|| "–".into(), |ms| format!("{ms:.1} ms")),
        ]
    };
    let columns = [
        Head("Node"),
        Text("State"),
        Text("Address"),
        Number("Stored"),
        Number("Objects"),
        Number("Load"),
        Number("Round trip"),
    ];
    let mut members: Vec<&Member> = view.status.site.nodes.iter().collect();
    members.sort_by_key(|node| (node.id != *own, &node.name));
    table("Nodes of the site", &columns, &members.into_iter().map(row).collect::<Vec<_>>())
}

fn popular_section(view: &View<'_>) -> Markup {
    let copies = |copies: u64| if copies == 0 { "–".into() } else { format_number(copies) };
    let row = |p: &PopularPackage| vec![text(&p.name), format!("{:.0}", p.demand.max(1.0)), copies(p.copies)];
    let columns = [Column::Head("Package"), Column::Number("Requests"), Column::Number("Copies")];
    table("Popular packages", &columns, &view.status.popular.iter().map(row).collect::<Vec<_>>())
}

fn repositories_section(view: &View<'_>) -> Markup {
    use Column::{Head, Number, Text};
    let node = &view.status.node.address;
    let row = |repo: &Repo| {
        let made = repo.published();
        // A repository that is not configured is named by its URL.
        let here = match repo.name.contains('/') {
            true => text(&repo.name),
            false => format!("{0}<small>http://{1}/{0}/</small>", HtmlEscaped(&repo.name), HtmlEscaped(node)),
        };
        let from = match (&repo.metalink, repo.upstreams.as_slice()) {
            (Some(metalink), all) => {
                format!("{} listed by {}", pluralise(all.len() as u64, "mirror"), HtmlEscaped(metalink))
            }
            (None, [first]) => text(first),
            (None, [first, rest @ ..]) => format!("{} and {} more", HtmlEscaped(first), rest.len()),
            (None, []) => "–".into(),
        };
        let known = if repo.is_read() { format_number(repo.packages()) } else { "–".into() };
        vec![
            here,
            made.map_or_else(|| "–".into(), Timestamp::local_minute),
            made.map_or_else(|| "–".into(), |made| format_duration(view.now.since(made))),
            known,
            from,
        ]
    };
    let columns = [Head("Repository"), Text("Published"), Number("Age"), Number("Packages"), Text("Upstream")];
    table("Repositories", &columns, &view.status.site_repos().into_iter().map(row).collect::<Vec<_>>())
}

fn prefetchers_section(view: &View<'_>) -> Markup {
    let one = |(node, it): (&str, &Prefetcher)| match node_cell(view, node) {
        Some(node) => format!("<h3>{node}</h3>{}", prefetcher_summary(it)),
        None => prefetcher_summary(it),
    };
    view.status.site_prefetchers().into_iter().map(one).collect()
}

fn prefetcher_summary(prefetcher: &Prefetcher) -> Markup {
    let current = prefetcher.current.as_ref().map_or_else(String::new, |current| {
        let left = prefetcher.seconds_left.map_or_else(String::new, |seconds| {
            format!(", {} left", format_duration(std::time::Duration::from_secs(seconds)))
        });
        format!("<p>{} at {}/s{left}</p>", file_cell(&current.url), format_bytes(current.rate))
    });
    let missing = prefetcher.missing.iter().take(10).map(|missing| format!("<li>{}</li>", text(missing)));
    let missing: String = missing.collect();
    let missing = match missing.is_empty() {
        true => String::new(),
        false => format!("<p>Not found in any repository that clients use:</p><ul>{missing}</ul>"),
    };
    format!(
        "<p><progress max={} value={} aria-label=\"Packages present\"></progress> {} of {} selected packages are cached; {}.</p>{current}{missing}",
        prefetcher.wanted.max(1),
        prefetcher.present,
        format_number(prefetcher.present),
        format_number(prefetcher.wanted),
        text(&prefetcher.doing)
    )
}

fn unreachable_section(view: &View<'_>) -> Markup {
    let row = |host: &String| {
        let (host, why) = host.split_once(": ").unwrap_or((host, ""));
        vec![text(host), text(why)]
    };
    let columns = [Column::Head("Server"), Column::Text("Why")];
    table("Unreachable servers", &columns, &view.health.unreachable.iter().map(row).collect::<Vec<_>>())
}

fn errors_section(view: &View<'_>) -> Markup {
    let row = |(node, failure): &(&str, &Failure)| {
        let ago = format!("{} ago", format_duration(view.now.since(failure.at)));
        let at = node_cell(view, node).map_or_else(Markup::new, |node| format!("<small>at {node}</small>"));
        vec![file_cell(&failure.what) + &at, text(&failure.why), format_number(failure.times), ago]
    };
    let columns = [Column::Head("Request"), Column::Text("Error"), Column::Number("Times"), Column::Number("Last")];
    let errors = view.status.site_errors();
    table("Recent errors", &columns, &errors.iter().take(ERRORS_SHOWN).map(row).collect::<Vec<_>>())
}

/// Renders the chart's data as a table, which is also accessible to screen readers.
fn traffic_section(view: &View<'_>) -> Markup {
    let row = |(at, sums): &(Timestamp, TrafficTotals)| {
        vec![
            at.local_minute(),
            format_bytes(sums.bytes_to_clients),
            format_bytes(sums.bytes_from_memory + sums.bytes_from_disk),
            format_bytes(sums.bytes_from_peers),
            format_bytes(sums.bytes_from_upstream),
            format_number(sums.requests),
            format_percent(sums.hit_ratio()),
        ]
    };
    let columns = [
        Column::Head("Hour"),
        Column::Number("To clients"),
        Column::Number("From this node"),
        Column::Number("From peers"),
        Column::Number("From upstream"),
        Column::Number("Requests"),
        Column::Number("Hits"),
    ];
    table("Traffic per hour", &columns, &view.hours.iter().map(row).collect::<Vec<_>>())
}
