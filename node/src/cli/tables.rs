//! Formats the tables that `imirror nodes`, `imirror clients` and `imirror list` print. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;

use super::screen::{format_bytes, format_percent, truncate};
use crate::os::clock::Timestamp;
use crate::telemetry::status::{
    CachedFile, ClientActivity, ClientError, ClientWithLastNode, ClientsCommandOutput, DownNode, FileListing,
    RequestsInMinute, SiteMemberStatus, SiteStatus,
};
use crate::telemetry::text::{format_link_speed, format_rough_duration, replace_control_characters};

/// Formats the site's nodes, including those that are down, followed by the zones and any other sites on the network.
pub(super) fn format_nodes(site: &SiteStatus) -> String {
    let headings = [
        "NODE",
        "ADDRESS",
        "STATE",
        "VERSION",
        "ZONE",
        "WEIGHT",
        "INTERFACE",
        "OBJECTS",
        "STORED",
        "LOAD",
        "RTT",
        "ID",
    ];
    let running = |node: &SiteMemberStatus| {
        [
            node.name.clone(),
            node.address.clone(),
            if node.details.is_workstation { format!("{} (workstation)", node.state) } else { node.state.clone() },
            node.details.version_label().into(),
            node.details.zone.clone(),
            node.details.weight.map(|weight| weight.to_string()).unwrap_or_default(),
            node.details.interface_rate.map(format_link_speed).unwrap_or_default(),
            node.objects.to_string(),
            format_bytes(node.bytes),
            format_percent(Some(node.load)),
            node.round_trip_ms.map(|ms| format!("{ms:.1} ms")).unwrap_or_default(),
            node.id.clone(),
        ]
    };
    let down = |node: &DownNode| {
        let (state, details) = (node.describe_state(), &node.details);
        let (version, zone) = (details.version_label(), details.zone.as_str());
        [node.name.as_str(), &node.address, &state, version, zone, "", "", "", "", "", "", &node.id].map(str::to_owned)
    };
    let table = format_table(headings, site.nodes.iter().map(running).chain(site.down.iter().map(down)));
    let zones: BTreeMap<&str, Vec<String>> = (site.nodes.iter())
        .map(|node| (node.details.zone.as_str(), node.details.describe_zone_link_speeds(site.own_zone())))
        .filter(|(_, links)| !links.is_empty())
        .collect();
    let mut notes: Vec<String> =
        zones.iter().map(|(zone, links)| format!("Zone {zone}: {}", links.join(", "))).collect();
    if !site.down.is_empty() {
        notes.push("If a node is gone for good, run `imirror nodes remove NODE`.".into());
    }
    notes.extend(site.describe_other_discovered_sites());
    format!("site {}\n\n{table}{}", site.id, format_table_footnotes(&notes))
}

/// The width of the column of host names, in characters. One long name would otherwise widen every row.
const HOST_NAME_COLUMN_MAX: usize = 40;

/// Formats the site's clients, the refused clients, and the configuration that would allow the refused ones.
pub(super) fn format_clients(clients: &ClientsCommandOutput, now: Timestamp) -> String {
    let row = |ClientWithLastNode { client, node }: &ClientWithLastNode| {
        [
            client.name.clone(),
            truncate(client.host_name.as_deref().unwrap_or_default(), HOST_NAME_COLUMN_MAX),
            client.system.clone().unwrap_or_default(),
            client.describe_node_discovery().unwrap_or_default().into(),
            client.client_version.clone().unwrap_or_default(),
            format_age(client.last_seen, now),
            client.requests.to_string(),
            format_bytes(client.bytes),
            format_bytes(client.bytes_saved),
            node.clone(),
        ]
    };
    let headings =
        ["CLIENT", "HOST NAME", "SYSTEM", "SETUP", "VERSION", "LAST SEEN", "REQUESTS", "RECEIVED", "SAVED", "NODE"];
    let mut screen = match clients.clients.is_empty() {
        true if clients.known > 0 => format!("None of the {} known clients matches.\n", clients.known),
        true => "No clients have used this node yet.\n".to_owned(),
        false => format_table(headings, clients.clients.iter().map(row)),
    };
    screen.extend(clients.activity.as_ref().map(|activity| format_client_activity(activity, now)));
    // A workstation's own machine is listed by name instead of by address, and is meant to have a fixed list.
    if clients
        .clients
        .iter()
        .any(|it| it.client.follows_site == Some(false) && it.client.name.parse::<IpAddr>().is_ok())
    {
        screen += "\nA client with a fixed list does not find new nodes. Run the setup command on that client again, \
            so that it updates its list of nodes automatically.\n";
    }
    if !clients.refused.is_empty() {
        screen += "\nThese clients were refused because they are not in `[clients] allow`:\n";
    }
    for client in &clients.refused {
        let times = if client.times == 1 { "once".to_owned() } else { format!("{} times", client.times) };
        // Writing to a `String` cannot fail.
        let _ = writeln!(screen, "  {}  {times}, last {}", client.name, format_age(client.last_seen, now));
    }
    if !clients.permit.is_empty() {
        let _ = write!(
            screen,
            "\nTo allow them, add these lines to the configuration and restart the node:\n  [clients]\n  {}\n",
            clients.permit
        );
    }
    screen
}

fn format_client_activity(activity: &ClientActivity, now: Timestamp) -> String {
    let requests = |it: &RequestsInMinute| {
        [it.at.format_local("%F %H:%M"), it.from_cache.to_string(), it.from_upstream.to_string(), it.failed.to_string()]
    };
    let error = |it: &ClientError| {
        [format_age(it.at, now), it.times.to_string(), it.server_label().to_owned(), it.describe_cause()]
    };
    let mut screen = match activity.requests.is_empty() {
        true => "\nThis client has made no request since the nodes were started.\n".to_owned(),
        false => {
            let table = format_table(["MINUTE", "CACHE", "UPSTREAM", "FAILED"], activity.requests.iter().map(requests));
            format!("\nRecent requests:\n{table}")
        }
    };
    if !activity.errors.is_empty() {
        screen += "\nRecent errors:\n";
        screen += &format_table(["LAST", "TIMES", "SERVER", "ERROR"], activity.errors.iter().map(error));
    }
    screen
}

/// Formats the cached files. The name comes last, because its length varies most.
pub(super) fn format_cached_files(listing: &FileListing, pattern: &str, now: Timestamp) -> String {
    let row = |file: &CachedFile| {
        let server = file.url.split('/').nth(2).unwrap_or_default().to_owned();
        let (copies, hits) = (file.copies.to_string(), file.hits.to_string());
        [format_bytes(file.bytes), copies, hits, format_age(file.last_used, now), server, file.name.clone()]
    };
    let table = match (listing.files.is_empty(), pattern) {
        (true, "") => "Nothing has been cached yet.\n".into(),
        (true, _) => format!(
            "No cached file matches {}. Run `imirror why NAME` to see why a file was not cached.\n",
            replace_control_characters(pattern)
        ),
        _ => format_table(["SIZE", "COPIES", "HITS", "LAST USED", "SERVER", "FILE"], listing.files.iter().map(row)),
    };
    table + &format_table_footnotes(&listing.describe_omitted_files())
}

fn format_age(at: Timestamp, now: Timestamp) -> String {
    format!("{} ago", format_rough_duration(now.since(at)))
}

fn format_table_footnotes(notes: &[String]) -> String {
    let lines: String = notes.iter().map(|note| replace_control_characters(note) + "\n").collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// Formats a table in which each column is as wide as its widest cell. An empty cell is shown as `-`.
fn format_table<const N: usize>(headings: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows =
        rows.map(|row| row.map(|cell| if cell.is_empty() { "-".into() } else { replace_control_characters(&cell) }));
    let rows: Vec<[String; N]> = std::iter::once(headings.map(str::to_owned)).chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::status::{ClientStatistics, NodeVersionAndNetwork, Status};

    #[test]
    fn nodes_are_shown_with_version_zone_weight_and_link_speeds() {
        let mut site = Status::example().site;
        site.nodes[0].details.zone = "main".into();
        let details = NodeVersionAndNetwork {
            version: Some("0.2.0".into()),
            zone: "annex".into(),
            weight: Some(940),
            interface_rate: Some(125_000_000),
            link_rate: Some(1_250_000),
            ..NodeVersionAndNetwork::default()
        };
        site.nodes.push(SiteMemberStatus { name: "lab2".into(), details, ..site.nodes[0].clone() });
        let text = format_nodes(&site);
        assert!(text.contains("alive  0.2.0    annex  940     1 Gbit/s"), "{text}");
        assert!(text.contains("alive  older    main") && text.ends_with("\nZone annex: 10 Mbit/s to main\n"), "{text}");
    }

    #[test]
    fn client_table_marks_fixed_node_lists_and_replaces_control_characters() {
        let client_version = Some("1\nforged\x1b[2J".into());
        let client = ClientStatistics {
            name: "192.0.2.7".into(),
            follows_site: Some(false),
            client_version,
            ..ClientStatistics::default()
        };
        let clients = ClientsCommandOutput {
            clients: vec![ClientWithLastNode { client, node: "lab1".into() }],
            ..ClientsCommandOutput::default()
        };
        let text = format_clients(&clients, Timestamp(0));
        assert!(
            text.contains("  fixed list  1\u{fffd}forged\u{fffd}[2J") && text.contains("does not find new"),
            "{text}"
        );
    }
}
