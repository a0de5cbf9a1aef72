//! Formats the output of `imirror nodes`, `imirror clients` and `imirror list`: the web UI's tables as text, with notes
//! and advice. This module does no I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;

use imirror_base::os::clock::Timestamp;
use imirror_common::privacy::redact_login;
use imirror_telemetry::status::{
    BYPASS_ADVICE, BYPASS_REASONS, ClientWithLastNode, ClientsCommandOutput, FileListing, Health, Status,
};
use imirror_telemetry::text::{format_minutes_ago, replace_control_characters};
use imirror_web::web_ui::table::Table;
use imirror_web::web_ui::{self, SiteSnapshot};

use super::screen::wrap_lines;

/// The number of slow clients that follow the list of clients.
const SHOWN_SLOW_CLIENTS_MAX: usize = 10;

/// Formats the site's nodes, including those that are down, followed by the zones and any other sites on the network.
pub(super) fn format_nodes(status: &Status, now: Timestamp, width: usize) -> String {
    let site = &status.site;
    // Only the HTML of the table depends on the health.
    let table = web_ui::node_table(&SiteSnapshot::new(status, &Health::default(), &[], now)).to_text(width);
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

/// Formats the site's clients, the refused clients, and the configuration that would allow the refused ones.
pub(super) fn format_clients(status: &Status, clients: &ClientsCommandOutput, now: Timestamp, width: usize) -> String {
    let section = |title: &str, table: Table| {
        if table.rows.is_empty() { String::new() } else { format!("\n{title}:\n{}", table.to_text(width)) }
    };
    let mut screen = if !clients.clients.is_empty() {
        web_ui::client_table(status, &clients.clients, &clients.newest_version, now).to_text(width)
    } else if clients.known > 0 {
        format!("None of the {} known clients matches.\n", clients.known)
    } else {
        "No clients have used this node yet.\n".to_owned()
    };
    screen += &wrap_lines(&format_repository_reports(clients, now), width, 2);

    if let Some(activity) = &clients.activity {
        if activity.requests.is_empty() {
            screen += "\nThis client has made no request since the nodes were started.\n";
        }
        screen += &section("Recent requests", web_ui::client_request_table(activity, now));
        screen += &section("Recent slow downloads", web_ui::slow_download_table(&activity.slow_downloads, now));
        screen += &section("Recent errors", web_ui::client_error_table(activity, now));
    } else {
        let table = web_ui::slow_client_table(&clients.slow_clients, now).truncated(SHOWN_SLOW_CLIENTS_MAX);
        screen += &section("Slowest downloads of the last day (for more, run `imirror clients NAME`)", table);
    }

    // A workstation's own machine is listed by name instead of by address, and is meant to have a fixed list.
    if clients
        .clients
        .iter()
        .any(|it| it.client.follows_site == Some(false) && it.client.name.parse::<IpAddr>().is_ok())
    {
        screen += "\nA client with a fixed list does not find new nodes. Run the setup command on\n\
            that client again, so that it updates its list of nodes automatically.\n";
    }
    let refused = web_ui::refused_client_table(status, now);
    screen += &section("These clients were refused because they are not in `[clients] allow`", refused);
    if !clients.permit.is_empty() {
        screen +=
            "\nTo allow the clients that this node refused, add these lines to its\nconfiguration and restart it:\n";
        screen += &format!("  [clients]\n  {}\n", clients.permit);
    }
    screen
}

/// Formats the report of a single client, and the clients with an unintended bypass by reason.
fn format_repository_reports(output: &ClientsCommandOutput, now: Timestamp) -> String {
    let describe = |it: &ClientWithLastNode| match &it.client.repositories {
        Some(report) => format!("{}; reported {}", report.describe(), format_minutes_ago(report.at, now)),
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

pub(super) fn format_cached_files(listing: &FileListing, pattern: &str, now: Timestamp, width: usize) -> String {
    let table = match (listing.files.is_empty(), pattern) {
        (true, "") => "Nothing has been cached yet.\n".into(),
        (true, _) => format!(
            "No cached file matches {}. Run `imirror why NAME` to see why a file was not cached.\n",
            replace_control_characters(&redact_login(pattern))
        ),
        _ => web_ui::file_table(listing, now).to_text(width),
    };
    table + &format_table_footnotes(&listing.describe_omitted_files())
}

fn format_table_footnotes(notes: &[String]) -> String {
    let lines: String = notes.iter().map(|note| replace_control_characters(note) + "\n").collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_telemetry::status::{ClientStatistics, NodeVersionAndNetwork, RefusedClient, SiteMemberStatus};

    #[test]
    fn long_lines_are_wrapped_between_commands() {
        assert_eq!(wrap_lines("Run `imirror top` now.", 14, 1), "Run\n `imirror top`\n now.\n");
    }

    #[test]
    fn nodes_are_shown_with_version_zone_weight_and_link_speeds() {
        let mut status = Status::example();
        let site = &mut status.site;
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
        let narrow = format_nodes(&status, Timestamp(0), 80);
        assert!(narrow.lines().all(|line| line.len() <= 80) && narrow.contains("0.2.0"), "{narrow}");
        let text = format_nodes(&status, Timestamp(0), usize::MAX);
        assert!(text.contains("alive  0.2.0    annex") && text.contains("940   1 Gbit/s"), "{text}");
        assert!(text.contains("alive  -        main") && text.ends_with("\nZone annex: 10 Mbit/s to main\n"), "{text}");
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
        let text = format_clients(&Status::example(), &clients, Timestamp(0), usize::MAX);
        assert!(
            text.contains("  fixed list  1\u{fffd}forged\u{fffd}[2J") && text.contains("does not find new"),
            "{text}"
        );
    }

    #[test]
    fn refused_clients_are_listed_with_the_lines_that_allow_them() {
        let refused = vec![RefusedClient { name: "192.0.2.7".into(), times: 2, last_seen: Timestamp(0) }];
        let clients = ClientsCommandOutput { permit: "allow = []".into(), ..ClientsCommandOutput::default() };
        let text = format_clients(&Status { refused, ..Status::example() }, &clients, Timestamp(0), 80);
        assert!(text.contains("192.0.2.7      2  just now\n") && text.ends_with("[clients]\n  allow = []\n"), "{text}");
    }
}
