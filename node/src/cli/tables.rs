//! Formats the tables that `imirror nodes`, `imirror clients` and `imirror list` print. This module does no I/O.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::IpAddr;

use imirror_common::privacy::redact_login;

use super::screen::{format_bytes, format_percent, text_width, truncate};
use crate::os::clock::Timestamp;
use crate::repository::IMPORTED_PACKAGES_BASE;
use crate::telemetry::status::{
    BYPASS_ADVICE, BYPASS_REASONS, CachedFile, ClientActivity, ClientError, ClientWithLastNode, ClientsCommandOutput,
    DownNode, FileListing, RequestsInMinute, SiteMemberStatus, SiteStatus, SlowClient, SlowDownload,
};
use crate::telemetry::text::{
    format_link_speed, format_minutes_ago, format_rough_duration, replace_control_characters,
};

/// Formats the site's nodes, including those that are down, followed by the zones and any other sites on the network.
pub(super) fn format_nodes(site: &SiteStatus, width: usize) -> String {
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
        let state = node.describe_state();
        let details = &node.details;
        let version = details.version_label();
        let zone = details.zone.as_str();
        [node.name.as_str(), &node.address, &state, version, zone, "", "", "", "", "", "", &node.id].map(str::to_owned)
    };
    let optional = ["ID", "INTERFACE", "WEIGHT", "OBJECTS", "RTT", "LOAD", "ZONE", "VERSION"];
    let table =
        format_table(headings, site.nodes.iter().map(running).chain(site.down.iter().map(down)), width, &optional);
    let zones: BTreeMap<&str, Vec<String>> = (site.nodes.iter())
        .map(|node| (node.details.zone.as_str(), node.details.describe_zone_link_speeds(site.own_zone())))
        .filter(|(_, links)| !links.is_empty())
        .collect();
    let mut notes: Vec<String> =
        zones.iter().map(|(zone, links)| format!("Zone {zone}: {}", links.join(", "))).collect();
    if !site.down.is_empty() {
        notes.push("If a node is gone for good, run `sudo imirror nodes remove NODE`.".into());
    }
    notes.extend(site.describe_other_discovered_sites());
    format!("site {}\n\n{table}{}", site.id, wrap_lines(&format_table_footnotes(&notes), width, 0))
}

/// The width of the column of host names, in characters. One long name would otherwise widen every row.
const HOST_NAME_COLUMN_MAX: usize = 40;

/// Formats the site's clients, the refused clients, and the configuration that would allow the refused ones.
pub(super) fn format_clients(clients: &ClientsCommandOutput, now: Timestamp, width: usize) -> String {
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
    let mut screen = if !clients.clients.is_empty() {
        format_table(
            headings,
            clients.clients.iter().map(row),
            width,
            &["REQUESTS", "NODE", "VERSION", "SETUP", "SAVED", "SYSTEM"],
        )
    } else if clients.known > 0 {
        format!("None of the {} known clients matches.\n", clients.known)
    } else {
        "No clients have used this node yet.\n".to_owned()
    };
    screen += &wrap_lines(&format_repository_reports(clients, now), width, 2);
    screen += &match &clients.activity {
        Some(activity) => format_client_activity(activity, now, width),
        None => format_slow_clients(&clients.slow_clients, now, width),
    };
    // A workstation's own machine is listed by name instead of by address, and is meant to have a fixed list.
    if clients
        .clients
        .iter()
        .any(|it| it.client.follows_site == Some(false) && it.client.name.parse::<IpAddr>().is_ok())
    {
        screen += "\nA client with a fixed list does not find new nodes. Run the setup command on\n\
            that client again, so that it updates its list of nodes automatically.\n";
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

/// Formats the report of a single client, and the clients with an unintended bypass by reason.
fn format_repository_reports(output: &ClientsCommandOutput, now: Timestamp) -> String {
    let describe = |it: &ClientWithLastNode| match &it.client.repositories {
        Some(report) => format!("{}; reported {}", report.describe(), format_age(report.at, now)),
        None => "not reported".into(),
    };
    let mut text = String::new();
    if let ([only], Some(_)) = (&output.clients[..], &output.activity) {
        text += &format!("\nRepositories: {}\n", describe(only));
    }
    for reason in &BYPASS_REASONS {
        let affected = output.clients.iter().filter(|it| it.client.bypasses_because_of(reason));
        let lines: String = affected
            .map(|it| format!("  {} ({})\n", replace_control_characters(it.client.display_name()), describe(it)))
            .collect();
        if !lines.is_empty() {
            text += &format!("\nBypassing the cache, because {}:\n{lines}{}.\n", reason.description, reason.remedy);
        }
    }
    if output.clients.iter().any(|it| it.client.has_unintended_bypass()) {
        text += &format!("{BYPASS_ADVICE}.\n");
    }
    text
}

/// The number of slow clients that follow the list of clients.
const SHOWN_SLOW_CLIENTS_MAX: usize = 10;

fn format_slow_clients(clients: &[SlowClient], now: Timestamp, width: usize) -> String {
    if clients.is_empty() {
        return String::new();
    }
    let rows = clients.iter().take(SHOWN_SLOW_CLIENTS_MAX).map(|it| (it.display_name().to_owned(), &it.download));
    let table = format_slow_downloads("CLIENT", rows, now, width);
    format!("\nSlowest downloads of the last day (for more, run `imirror clients NAME`):\n{table}")
}

/// Formats a table whose first column has the given heading and texts.
fn format_slow_downloads<'a>(
    heading: &str,
    rows: impl Iterator<Item = (String, &'a SlowDownload)>,
    now: Timestamp,
    width: usize,
) -> String {
    let rows = rows.map(|(first, it)| {
        let age = format_minutes_ago(it.at, now);
        [first, age, it.describe_time(), format!("{}/s", format_bytes(it.rate)), it.describe_cause()]
    });
    format_table([heading, "WHEN", "TOOK", "RATE", "WAITED FOR"], rows, width, &["WHEN"])
}

fn format_client_activity(activity: &ClientActivity, now: Timestamp, width: usize) -> String {
    let requests = |it: &RequestsInMinute| {
        [it.at.format_local("%F %H:%M"), it.from_cache.to_string(), it.from_upstream.to_string(), it.failed.to_string()]
    };
    let error = |it: &ClientError| {
        [format_minutes_ago(it.at, now), it.times.to_string(), it.server_label().to_owned(), it.describe_cause()]
    };
    let mut screen = if activity.requests.is_empty() {
        "\nThis client has made no request since the nodes were started.\n".to_owned()
    } else {
        let table =
            format_table(["MINUTE", "CACHE", "UPSTREAM", "FAILED"], activity.requests.iter().map(requests), width, &[]);
        format!("\nRecent requests:\n{table}")
    };
    if !activity.slow_downloads.is_empty() {
        let rows = activity.slow_downloads.iter().map(|it| (it.requests.to_string(), it));
        screen += "\nRecent slow downloads:\n";
        screen += &format_slow_downloads("REQUESTS", rows, now, width);
    }
    if !activity.errors.is_empty() {
        screen += "\nRecent errors:\n";
        screen +=
            &format_table(["LAST", "TIMES", "HOST", "ERROR"], activity.errors.iter().map(error), width, &["TIMES"]);
    }
    screen
}

/// Formats the cached files. The name comes last, because its length varies most.
pub(super) fn format_cached_files(listing: &FileListing, pattern: &str, now: Timestamp, width: usize) -> String {
    let row = |file: &CachedFile| {
        let is_imported = file.url.starts_with(IMPORTED_PACKAGES_BASE);
        let server = if is_imported { "(imported)" } else { file.url.split('/').nth(2).unwrap_or_default() }.to_owned();
        let copies = file.copies.to_string();
        let hits = file.hits.to_string();
        [format_bytes(file.bytes), copies, hits, format_age(file.last_used, now), server, file.name.clone()]
    };
    let table = match (listing.files.is_empty(), pattern) {
        (true, "") => "Nothing has been cached yet.\n".into(),
        (true, _) => format!(
            "No cached file matches {}. Run `imirror why NAME` to see why a file was not cached.\n",
            replace_control_characters(&redact_login(pattern))
        ),
        _ => format_table(
            ["SIZE", "COPIES", "HITS", "LAST USED", "HOST", "FILE"],
            listing.files.iter().map(row),
            width,
            &["HOST", "LAST USED", "HITS"],
        ),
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

/// Formats a table in which each column is as wide as its widest cell. An empty cell is shown as `-`. A table that is
/// wider than `width` loses its `optional` columns, in that order, and then the ends of its longest cells.
fn format_table<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    width: usize,
    optional: &[&str],
) -> String {
    let rows =
        rows.map(|row| row.map(|cell| if cell.is_empty() { "-".into() } else { replace_control_characters(&cell) }));
    let rows: Vec<[String; N]> = std::iter::once(headings.map(str::to_owned)).chain(rows).collect();
    let mut widths: BTreeMap<usize, usize> =
        (0..N).map(|column| (column, rows.iter().map(|row| text_width(&row[column])).max().unwrap_or(0))).collect();
    let mut optional = optional.iter();
    while widths.values().map(|width| width + 2).sum::<usize>() > width.saturating_add(2) {
        match (optional.next(), widths.values_mut().max()) {
            (Some(heading), _) => widths.retain(|column, _| headings[*column] != *heading),
            (None, Some(widest)) if *widest > 1 => *widest -= 1,
            _ => break,
        }
    }
    let line = |row: &[String; N]| {
        let cell = |(column, width): (&usize, &usize)| {
            let text = truncate(&row[*column], *width);
            format!("{text}{}", " ".repeat(width - text_width(&text)))
        };
        format!("{}\n", widths.iter().map(cell).collect::<Vec<_>>().join("  ").trim_end())
    };
    let hint = if widths.len() < N { "(For all columns, add `| cat`.)\n" } else { "" };
    rows.iter().map(line).collect::<String>() + hint
}

/// Wraps each line at `width`, and indents the continuation lines. A command in backticks stays on one line.
pub(super) fn wrap_lines(text: &str, width: usize, indent: usize) -> String {
    let mut wrapped = String::new();
    for line in text.lines() {
        let mut column = 0;
        let mut is_in_command = false;
        let ends_word = |c: char| {
            is_in_command ^= c == '`';
            c == ' ' && !is_in_command
        };
        for word in line.split_inclusive(ends_word) {
            if column > indent && column + text_width(word.trim_end()) > width {
                wrapped = format!("{}\n{:indent$}", wrapped.trim_end(), "");
                column = indent;
            }
            wrapped += word;
            column += text_width(word);
        }
        wrapped.push('\n');
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::status::{ClientStatistics, NodeVersionAndNetwork, Status};

    #[test]
    fn long_cells_are_truncated_and_long_lines_are_wrapped_between_commands() {
        let table = format_table(["A", "B"], [["x".repeat(99), "y".into()]].into_iter(), 8, &[]);
        assert_eq!(table, "A      B\nxxx..  y\n");
        assert_eq!(wrap_lines("Run `imirror top` now.", 14, 1), "Run\n `imirror top`\n now.\n");
    }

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
        let narrow = format_nodes(&site, 80);
        assert!(narrow.lines().all(|line| line.len() <= 80) && narrow.contains("0.2.0"), "{narrow}");
        let text = format_nodes(&site, usize::MAX);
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
        let text = format_clients(&clients, Timestamp(0), usize::MAX);
        assert!(
            text.contains("  fixed list  1\u{fffd}forged\u{fffd}[2J") && text.contains("does not find new"),
            "{text}"
        );
    }

    #[test]
    fn wide_characters_keep_the_columns_aligned() {
        let table = |width| format_table(["A", "B"], [["図書館".into(), "1".into()]].into_iter(), width, &[]);
        assert_eq!([table(9), table(8)], ["A       B\n図書館  1\n", "A      B\n図..   1\n"]);
    }
}
