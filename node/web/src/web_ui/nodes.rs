//! Renders the nodes of the site as tables and as a diagram. The diagram groups the nodes by zone, which is a set of
//! nodes with a fast network between them.

pub(super) mod diagram;

use std::collections::BTreeMap;

use imirror_telemetry::history::TrafficTotals;
use imirror_telemetry::status::{
    CacheUsage, DownNode, DownloadProgress, NodeDownReason, NodeVersionAndNetwork, SiteMemberStatus,
};
use imirror_telemetry::text::format_link_speed;

use super::SiteSnapshot;
use super::markup::{Markup, format_bytes, html, render_small_print};
use super::table::Column::{Minor, MinorText, Number, Prose, Terminal, Text};
use super::table::{Cell, Severity, Table};

/// A node that is up or down, with the data that the web UI shows about it.
struct DisplayedNode<'a> {
    id: &'a str,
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
    has_no_uplink: bool,
}

impl<'a> DisplayedNode<'a> {
    /// Returns all nodes, sorted by zone and name.
    fn all(snapshot: &SiteSnapshot<'a>) -> Vec<Self> {
        let status = snapshot.status;
        let running = status.site.nodes.iter().map(|member| {
            let (cache, downloads, settings, health) = if member.id == status.node.id {
                (Some(&status.cache), &status.downloads[..], Some(&status.settings), Some(snapshot.health))
            } else if let Some(report) = &member.report {
                (report.cache.as_ref(), &report.downloads[..], Some(&report.settings), Some(&report.health))
            } else {
                (None, &[][..], None, None)
            };
            let today = member.today.unwrap_or_default();
            let (class, description) = match member.state.as_str() {
                "alive" if health.is_some_and(|health| !health.degraded.is_empty()) => ("faulty", "degraded"),
                "alive" if status.address_problem(member).is_some() => ("faulty", "address problem"),
                "alive" => ("alive", "running"),
                "suspect" => ("suspect", "not responding"),
                state => (state, state),
            };
            let SiteMemberStatus { id, name, address, details, .. } = member;
            let state = (class, description.to_owned());
            let has_no_uplink = settings.is_some_and(|settings| settings.has_no_uplink);
            Self { id, name, address, state, details, member: Some(member), cache, today, downloads, has_no_uplink }
        });
        let down = status.site.down.iter().map(|node| {
            let DownNode { id, name, address, details, today, .. } = node;
            let state =
                (if node.state == NodeDownReason::Stopped { "stopped" } else { "missing" }, node.describe_state());
            Self {
                id,
                name,
                address,
                state,
                details,
                member: None,
                cache: None,
                today: *today,
                downloads: &[],
                has_no_uplink: false,
            }
        });
        let mut all: Vec<Self> = running.chain(down).collect();
        all.sort_by_key(|node| (node.details.zone.as_str(), node.name));
        all
    }

    /// Renders `text`, as a link to the node's web UI if the node is another running server.
    fn link_to_web_ui(&self, snapshot: &SiteSnapshot<'_>, text: &str) -> Markup {
        let is_peer = self.member.is_some_and(|member| member.id != snapshot.status.node.id);
        if is_peer && !self.details.is_workstation && !self.address.is_empty() {
            html!("<a href=\"http://{}/-/\">{}</a>", self.address, text)
        } else {
            html!("{}", text)
        }
    }

    /// Returns the cell for the state. A terminal shows a running node's state as the JSON output spells it.
    fn state_cell(&self) -> Cell {
        let (class, description) = &self.state;
        let (text, severity) = match self.member.map(|member| member.state.as_str()) {
            Some("alive") => ("alive", Severity::Good),
            Some("dead") => ("dead", Severity::Bad),
            Some(state) => (state, Severity::Warning),
            None => (description.as_str(), Severity::Bad),
        };
        let role = if self.details.is_workstation { " (workstation)" } else { "" };
        let markup = html!("<span class=\"state {}\">{}</span>", class, description);
        Cell::new(&format!("{text}{role}"), markup).with_severity(severity)
    }
}

/// Returns the table of the site's nodes, including those that are down.
pub fn node_table(snapshot: &SiteSnapshot<'_>) -> Table {
    let row = |node: &DisplayedNode<'_>| {
        let suffix = if node.id == snapshot.status.node.id { ", this node" } else { "" };
        let name = Cell::new(node.name, node.link_to_web_ui(snapshot, node.name));
        let measured = |cell: &dyn Fn(&SiteMemberStatus) -> Option<Cell>| {
            node.member.and_then(cell).unwrap_or_else(Cell::unknown_value)
        };
        let round_trip = |ms: f64| Cell::text(&format!("{ms:.1} ms")).with_sort_value((ms * 1e3) as u64);
        vec![
            name.with_note(&format!("{}{suffix}", node.address)),
            Cell::text(node.address),
            node.state_cell(),
            Cell::optional_text(node.details.version.as_deref()),
            Cell::text(&node.details.zone),
            measured(&|member| Some(cache_usage_cell(member.bytes, node.cache))),
            measured(&|member| Some(Cell::percent(member.load))),
            measured(&|member| member.round_trip_ms.map(round_trip)),
            measured(&|member| Some(Cell::formatted_number(member.objects))),
            measured(&|member| member.details.weight.map(|weight| Cell::formatted_number(weight.into()))),
            measured(&|member| member.details.interface_rate.map(link_speed_cell)),
            Cell::text(node.id),
        ]
    };
    let columns = [
        Text("Node"),
        Terminal("Address"),
        Prose("State"),
        MinorText("Version"),
        MinorText("Zone"),
        Number("Cached"),
        Minor("Load"),
        Minor("Round trip"),
        Minor("Objects"),
        Minor("Weight"),
        Minor("Interface"),
        Terminal("ID"),
    ];
    Table::new("Nodes of the site", &columns, DisplayedNode::all(snapshot).iter().map(row))
}

pub(super) fn render_nodes(snapshot: &SiteSnapshot<'_>) -> Markup {
    let shares = snapshot
        .status
        .cache
        .describe_usage_by_content_kind(format_bytes)
        .map(|shares| html!(" This node's cache contains: {}.", shares));
    node_table(snapshot).render()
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
    let size = format_bytes(bytes);
    Cell::new(&size, html!("{}{}<small>of {}</small>", meter, size, format_bytes(limit))).with_sort_value(bytes)
}

/// Groups the nodes that are up. A zone can be named after a node, and gets another name while that node is down.
fn group_nodes_by_zone<'a, 'n>(nodes: &'a [DisplayedNode<'n>]) -> BTreeMap<&'n str, Vec<&'a DisplayedNode<'n>>> {
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.member.is_some()) {
        zones.entry(node.details.zone.as_str()).or_default().push(node);
    }
    zones
}

pub(super) fn zone_table(snapshot: &SiteSnapshot<'_>) -> Markup {
    let row = |(zone, nodes): (&str, Vec<&DisplayedNode<'_>>)| {
        let best = |rate: fn(&NodeVersionAndNetwork) -> Option<u64>| {
            nodes.iter().filter_map(|node| rate(node.details)).max().map_or_else(Cell::unknown_value, link_speed_cell)
        };
        let role = if zone == snapshot.status.site.own_zone() {
            "This node's zone"
        } else if nodes.iter().any(|node| node.details.is_parent) {
            "Parent zone: downloads from upstream on behalf of this node's zone"
        } else {
            ""
        };
        let count = Cell::formatted_number(nodes.len() as u64);
        vec![Cell::text(zone), count, best(|it| it.upstream_rate), best(|it| it.link_rate), Cell::text(role)]
    };
    let columns =
        [Text("Zone"), Number("Nodes"), Number("From upstream"), Minor("To this node's zone"), MinorText("Role")];
    let nodes = DisplayedNode::all(snapshot);
    Table::new("Zones", &columns, group_nodes_by_zone(&nodes).into_iter().map(row)).render()
        + render_small_print(html!(
            "A zone is a group of nodes that are near each other. Speeds are the highest recently measured."
        ))
}
