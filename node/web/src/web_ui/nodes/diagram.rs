//! Draws today's traffic as SVG: from upstream on the left, through the nodes, to the clients on the right. All bands
//! have the same scale, so the difference between the two sides is the traffic saved.

use imirror_telemetry::text::format_link_speed;

use super::{DisplayedNode, group_nodes_by_zone};
use crate::web_ui::SiteSnapshot;
use crate::web_ui::markup::{Markup, format_bytes, html};
use crate::web_ui::table::render_omitted_count;

/// Maximum number of nodes in the diagram of the site on the Overview page.
const OVERVIEW_DIAGRAM_NODES_MAX: usize = 6;

/// Maximum number of nodes in the diagram of the site on the Nodes page.
const FULL_DIAGRAM_NODES_MAX: usize = 100;

/// The heights of the diagram's parts, in SVG units. The diagram is 360 units wide, which fits a phone.
const HEADER_HEIGHT: usize = 42;
const ZONE_HEADING_HEIGHT: usize = 18;
const NODE_ROW_HEIGHT: usize = 60;
const CLIENT_ICON_HEIGHT: usize = 20;
const BAND_HEIGHT_MAX: f64 = 26.0;

/// The number of characters of a node's or a zone's name that fit into the diagram.
const NAME_CHARS_MAX: usize = 15;

pub(in crate::web_ui) fn render_site_diagram_preview(snapshot: &SiteSnapshot<'_>) -> Markup {
    render_site_diagram(snapshot, OVERVIEW_DIAGRAM_NODES_MAX)
}

pub(in crate::web_ui) fn render_full_site_diagram(snapshot: &SiteSnapshot<'_>) -> Markup {
    render_site_diagram(snapshot, FULL_DIAGRAM_NODES_MAX)
}

fn render_site_diagram(snapshot: &SiteSnapshot<'_>, nodes_max: usize) -> Markup {
    let mut nodes = DisplayedNode::all(snapshot);
    let omitted = nodes.drain(nodes_max.min(nodes.len())..).count();
    let busiest = nodes.iter().map(|node| node.today.bytes_from_upstream.max(node.today.bytes_to_clients)).max();
    let zones = group_nodes_by_zone(&nodes);
    let mut rows = Markup::default();
    let mut y = 0;
    let draw = |node, y: usize| {
        html!("<g transform=\"translate(0 {})\">{}</g>", y, render_node(snapshot, node, busiest.unwrap_or(0)))
    };
    for (zone, nodes) in &zones {
        if zones.len() > 1 {
            let link_rate = nodes.iter().filter_map(|node| node.details.link_rate).max();
            let link_rate = link_rate.map(|rate| html!(", link {}", format_link_speed(rate)));
            rows += html!("<text x=170 y={}>Zone {}{}</text>", y + 14, shorten(zone), link_rate);
            y += ZONE_HEADING_HEIGHT;
        }
        rows += html!(
            "<path class=\"band peers\" stroke-width=4 d=\"M170 {}v{}\"></path>",
            y + 30,
            (nodes.len() - 1) * NODE_ROW_HEIGHT
        );
        for &node in nodes {
            rows += draw(node, y);
            y += NODE_ROW_HEIGHT;
        }
    }
    let down: Vec<_> = nodes.iter().filter(|node| node.member.is_none()).collect();
    if zones.len() > 1 && !down.is_empty() {
        rows += html!("<text x=170 y={}>Down</text>", y + 14);
        y += ZONE_HEADING_HEIGHT;
    }
    for node in down {
        rows += draw(node, y);
        y += NODE_ROW_HEIGHT;
    }
    let history = &snapshot.status.site.history;
    let clients = snapshot.status.site_clients().iter().filter(|(_, it)| it.last_seen >= history.midnight).count();
    let icons = clients.min(y / CLIENT_ICON_HEIGHT);
    let icon = |i: usize| {
        html!("M341 {}h17v11h-17zm4 14h9", (y - icons * CLIENT_ICON_HEIGHT) / 2 + i * CLIENT_ICON_HEIGHT + 3)
    };
    html!(
        "<svg class=map viewBox=\"0 -{header} 360 {height}\" role=group aria-label=\"Traffic from upstream to the clients\">\
         <g text-anchor=start><text y=-28>From upstream</text><text class=total y=-9>{upstream}</text></g>\
         <g text-anchor=end><text x=360 y=-28>To clients</text><text class=total x=360 y=-9>{sent}</text></g>{rows}\
         <path class=\"band upstream\" stroke-width=6 d=\"M3 0v{y}\"></path>\
         <path class=\"band to-clients\" stroke-width=6 d=\"M331 0v{y}\"></path>\
         <path class=\"band to-clients\" stroke-width=1.5 d=\"{icons}\"></path></svg>{omitted}",
        header = HEADER_HEIGHT,
        height = HEADER_HEIGHT + y,
        upstream = format_bytes(history.today.bytes_from_upstream),
        sent = format_bytes(history.today.bytes_to_clients),
        rows = rows,
        y = y,
        icons = (0..icons).map(icon).collect::<Markup>(),
        omitted = render_omitted_count(omitted),
    )
}

/// Draws a node and its two bands. `busiest` is the number of bytes that the widest band stands for.
fn render_node(snapshot: &SiteSnapshot<'_>, node: &DisplayedNode<'_>, busiest: u64) -> Markup {
    let band = |class: &str, x: usize, bytes: u64, meaning: &str| {
        let width = (bytes as f64 / busiest.max(1) as f64 * BAND_HEIGHT_MAX).max(0.5);
        html!(
            "<g><title>{}</title><path class=\"band {}\" stroke-width={:.1} d=\"M{} 34h92\"></path>\
             <text x={} y={:.1}>{}</text></g>",
            meaning,
            class,
            width,
            x,
            x + 46,
            30.0 - width / 2.0,
            format_bytes(bytes),
        )
    };
    let details = if node.state.0 == "alive" && snapshot.status.has_peers() {
        html!(
            "<text x=170 y=37>{} from nodes</text><text x=170 y=50>{} to nodes</text>",
            format_bytes(node.today.bytes_from_peers),
            format_bytes(node.today.bytes_to_peers)
        )
    } else {
        html!("<text x=170 y=42>{}</text>", node.state.1)
    };
    let upstream_class = if node.downloads.iter().all(|it| it.is_from_peer()) { "upstream" } else { "upstream active" };
    let from_upstream = if node.has_no_uplink {
        html!(
            "<g><title>From upstream, through another node</title><text x=51 y=30>no uplink</text>\
             <text x=51 y=43>{}</text></g>",
            format_bytes(node.today.bytes_from_upstream)
        )
    } else {
        band(upstream_class, 5, node.today.bytes_from_upstream, "From upstream")
    };
    html!(
        "<title>{}</title>{}{}<rect x=96 y=5 width=148 height=51 rx=6></rect><circle class={} cx=107 cy=18 r=4></circle>\
         <text class=name x=170 y=22>{}</text>{}",
        node.name,
        from_upstream,
        band("to-clients", 240, node.today.bytes_to_clients, "To clients"),
        node.state.0,
        node.link_to_web_ui(snapshot, &shorten(node.name)),
        details,
    )
}

/// Keeps both ends of a long name, because the machines of a site often differ only in a number at one of them.
fn shorten(name: &str) -> String {
    match name.chars().count().saturating_sub(NAME_CHARS_MAX) {
        0 => name.to_owned(),
        excess => {
            let kept = NAME_CHARS_MAX / 2;
            name.chars().take(kept).chain(['…']).chain(name.chars().skip(kept + excess + 1)).collect()
        }
    }
}
