//! Renders the nodes of the site as tables and as a diagram. The diagram groups the nodes by zone, which is a set of
//! nodes with a fast network between them.

use std::collections::BTreeMap;

use super::SiteSnapshot;
use super::markup::{Markup, format_bytes, html, render_small_print};
use super::table::Column::{Number, Prose, Text};
use super::table::{Cell, TABLE_ROWS_MAX, Table, render_omitted_count};
use crate::telemetry::history::TrafficTotals;
use crate::telemetry::status::{
    CacheUsage, DownNode, DownloadProgress, NodeDownReason, NodeVersionAndNetwork, SiteMemberStatus,
};
use crate::telemetry::text::format_link_speed;

/// Maximum number of nodes in the diagram of the site on the Overview page.
const OVERVIEW_DIAGRAM_NODES_MAX: usize = 6;

/// Maximum number of nodes in the diagram of the site on the Nodes page.
const FULL_DIAGRAM_NODES_MAX: usize = 100;

/// A node that is up or down, with the data that the web UI shows about it.
struct DisplayedNode<'a> {
    name: &'a str,
    address: &'a str,
    /// The CSS class for the node's state, and the text that describes the state.
    state: (&'a str, String),
    details: &'a NodeVersionAndNetwork,
    /// The node's current status, or `None` if the node is down.
    member: Option<&'a SiteMemberStatus>,
    cache: Option<&'a CacheUsage>,
    today: TrafficTotals,
    downloads: &'a [DownloadProgress],
}

impl<'a> DisplayedNode<'a> {
    /// Returns all nodes, sorted by zone and name.
    fn all(snapshot: &SiteSnapshot<'a>) -> Vec<Self> {
        let status = snapshot.status;
        let running = status.site.nodes.iter().map(|member| {
            let (cache, downloads) = match &member.report {
                _ if member.id == status.node.id => (Some(&status.cache), &status.downloads[..]),
                Some(report) => (report.cache.as_ref(), &report.downloads[..]),
                None => (None, &[][..]),
            };
            let today = member.today.unwrap_or_default();
            let description = match member.state.as_str() {
                "alive" => "running",
                "suspect" => "not responding",
                state => state,
            };
            let SiteMemberStatus { name, address, details, .. } = member;
            let state = (member.state.as_str(), description.to_owned());
            Self { name, address, state, details, member: Some(member), cache, today, downloads }
        });
        let down = status.site.down.iter().map(|node| {
            let DownNode { name, address, details, today, .. } = node;
            let state =
                (if node.state == NodeDownReason::Stopped { "stopped" } else { "missing" }, node.describe_state());
            Self { name, address, state, details, member: None, cache: None, today: *today, downloads: &[] }
        });
        let mut all: Vec<Self> = running.chain(down).collect();
        all.sort_by_key(|node| (node.details.zone.as_str(), node.name));
        all
    }

    /// Renders the node's name. The name of a running server links to its web UI.
    fn name_with_web_ui_link(&self, snapshot: &SiteSnapshot<'_>) -> Markup {
        let is_peer = self.member.is_some_and(|member| member.id != snapshot.status.node.id);
        match is_peer && !self.details.is_workstation && !self.address.is_empty() {
            true => html!("<a href=\"http://{}/-/\">{}</a>", self.address, self.name),
            false => html!("{}", self.name),
        }
    }

    fn with_state_indicator(&self, label: Markup) -> Markup {
        html!("<span class=\"state {}\">{}</span>", self.state.0, label)
    }
}

pub(super) fn node_table(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |node: &DisplayedNode<'_>| {
        let suffix =
            if node.member.is_some_and(|member| member.id == snapshot.status.node.id) { ", this node" } else { "" };
        let measured = |cell: &dyn Fn(&SiteMemberStatus) -> Option<Cell>| {
            node.member.and_then(cell).unwrap_or_else(Cell::unknown_value)
        };
        let round_trip = |ms: f64| Cell::text(&format!("{ms:.1} ms")).with_sort_value((ms * 1e3) as u64);
        vec![
            Cell::from_html(html!("{}<small>{}{}</small>", node.name_with_web_ui_link(snapshot), node.address, suffix)),
            Cell::from_html(node.with_state_indicator(html!("{}", node.state.1))),
            Cell::text(node.details.version_label()),
            Cell::text(&node.details.zone),
            measured(&|member| member.details.weight.map(|weight| Cell::formatted_number(weight.into()))),
            measured(&|member| member.details.interface_rate.map(link_speed_cell)),
            measured(&|member| Some(cache_usage_cell(member.bytes, node.cache))),
            measured(&|member| Some(Cell::formatted_number(member.objects))),
            measured(&|member| Some(Cell::percent(Some(member.load)))),
            measured(&|member| member.round_trip_ms.map(round_trip)),
        ]
    };
    let columns = [
        Text("Node"),
        Text("State"),
        Text("Version"),
        Text("Zone"),
        Number("Weight"),
        Number("Interface"),
        Number("Cached"),
        Number("Objects"),
        Number("Load"),
        Number("Round trip"),
    ];
    let shares = snapshot
        .status
        .cache
        .describe_usage_by_content_kind(format_bytes)
        .map(|shares| html!(" This node's cache contains: {}.", shares));
    Table::new("Nodes of the site", &columns)
        .with_rows(TABLE_ROWS_MAX, DisplayedNode::all(snapshot).iter().map(row))
        .render()
        + render_small_print(html!(
            "A node's weight is its estimated capacity in Mbit/s. Clients choose among the nearby nodes in proportion \
             to these weights. Round-trip times are measured from this node.{}",
            shares
        ))
}

fn link_speed_cell(bytes_per_second: u64) -> Cell {
    Cell::text(&format_link_speed(bytes_per_second)).with_sort_value(bytes_per_second)
}

fn cache_usage_cell(bytes: u64, cache: Option<&CacheUsage>) -> Cell {
    let Some(limit) = cache.map(|cache| cache.limit_bytes.max(1)) else { return Cell::formatted_size(bytes) };
    let meter = html!("<meter max={} value={} aria-label=\"Cache usage\"></meter>", limit, bytes);
    Cell::from_html(html!("{}{}<small>of {}</small>", meter, format_bytes(bytes), format_bytes(limit)))
        .with_sort_value(bytes)
}

fn group_nodes_by_zone<'a, 'n>(nodes: &'a [DisplayedNode<'n>]) -> BTreeMap<&'n str, Vec<&'a DisplayedNode<'n>>> {
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    nodes.iter().for_each(|node| zones.entry(node.details.zone.as_str()).or_default().push(node));
    zones
}

pub(super) fn zone_table(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(zone, nodes): (&str, Vec<&DisplayedNode<'_>>)| {
        let best = |rate: fn(&NodeVersionAndNetwork) -> Option<u64>| {
            nodes.iter().filter_map(|node| rate(node.details)).max().map_or_else(Cell::unknown_value, link_speed_cell)
        };
        let role = match nodes.iter().any(|node| node.details.is_parent) {
            _ if zone == snapshot.status.site.own_zone() => "This node's zone",
            true => "Parent zone: downloads from upstream on behalf of this node's zone",
            false => "",
        };
        let count = Cell::formatted_number(nodes.len() as u64);
        vec![Cell::text(zone), count, best(|it| it.upstream_rate), best(|it| it.link_rate), Cell::text(role)]
    };
    let columns =
        [Text("Zone"), Number("Nodes"), Number("From upstream"), Number("To this node's zone"), Prose("Role")];
    let nodes = DisplayedNode::all(snapshot);
    Table::new("Zones", &columns).with_rows(TABLE_ROWS_MAX, group_nodes_by_zone(&nodes).into_iter().map(row)).render()
        + render_small_print(html!(
            "A zone is a group of nodes that are near each other. Speeds are the highest recently measured."
        ))
}

pub(super) fn render_site_diagram_preview(snapshot: &SiteSnapshot<'_>) -> Markup {
    render_site_diagram(snapshot, OVERVIEW_DIAGRAM_NODES_MAX)
}

pub(super) fn render_full_site_diagram(snapshot: &SiteSnapshot<'_>) -> Markup {
    render_site_diagram(snapshot, FULL_DIAGRAM_NODES_MAX)
}

/// Renders the diagram of the site. Each node has one line to a bar that represents upstream, and one line to a bar
/// that represents the other nodes. A line is labelled with today's bytes, and is animated during a download.
fn render_site_diagram(snapshot: &SiteSnapshot<'_>, nodes_max: usize) -> Markup {
    let mut nodes = DisplayedNode::all(snapshot);
    let omitted = nodes.drain(nodes_max.min(nodes.len())..).count();
    let (today, has_peers) = (&snapshot.status.site.history.today, snapshot.status.has_peers());
    let peer_bytes = |today: &TrafficTotals| today.bytes_from_peers.saturating_add(today.bytes_to_peers);
    let busiest = nodes.iter().map(|node| node.today.bytes_from_upstream.max(peer_bytes(&node.today))).max();
    let link = |kind: &str, bytes: u64, is_active: bool, labels: Markup| {
        let width = (bytes as f64 / busiest.unwrap_or(0).max(1) as f64 * 4.0).ceil();
        html!("<div class=\"link {} w{}{}\">{}</div>", kind, width, is_active.then_some(" active"), labels)
    };
    let label = |meaning: &str, text: String| html!("<span><span class=unseen>{} </span>{}</span>", meaning, text);
    let draw_node = |node: &&DisplayedNode<'_>| {
        let TrafficTotals { bytes_from_upstream, bytes_from_peers, bytes_to_peers, bytes_to_clients, .. } = node.today;
        let is_downloading = |from_peer: bool| node.downloads.iter().any(|it| it.is_from_peer() == from_peer);
        let upstream = label("From upstream:", format!("{} →", format_bytes(bytes_from_upstream)));
        let upstream = link("upstream", bytes_from_upstream, is_downloading(false), upstream);
        let peers = label("From other nodes:", format!("← {}", format_bytes(bytes_from_peers)))
            + label("To other nodes:", format!("{} →", format_bytes(bytes_to_peers)));
        let peers = has_peers.then(|| link("peers", peer_bytes(&node.today), is_downloading(true), peers));
        html!(
            "<li>{}<div class=node>{}{}<small>{} to clients</small></div>{}</li>",
            upstream,
            node.with_state_indicator(node.name_with_web_ui_link(snapshot)),
            (node.state.0 != "alive").then(|| html!("<small>{}</small>", node.state.1)),
            format_bytes(bytes_to_clients),
            peers,
        )
    };
    let draw_zone = |(zone, nodes): (&str, Vec<&DisplayedNode<'_>>)| {
        let link_rate = nodes.iter().filter_map(|node| node.details.link_rate).max();
        let link_rate = link_rate.map(|rate| html!(", link {}", format_link_speed(rate)));
        let heading = has_peers.then(|| html!("<h3>Zone {}{}</h3>", zone, link_rate));
        html!("<div class=zone>{}<ul>{}</ul></div>", heading, nodes.iter().map(draw_node).collect::<Markup>())
    };
    let rail = |class: &str, label: &str, bytes: u64| {
        html!("<p class=\"rail {}\">{} <b>{}</b></p>", class, label, format_bytes(bytes))
    };
    html!(
        "<div class=\"map{}\">{}<div class=zones>{}</div>{}</div>{}",
        (!has_peers).then_some(" alone"),
        rail("upstream", "Upstream", today.bytes_from_upstream),
        group_nodes_by_zone(&nodes).into_iter().map(draw_zone).collect::<Markup>(),
        has_peers.then(|| rail("peers", "Between nodes", today.bytes_from_peers)),
        render_omitted_count(omitted)
    )
}
