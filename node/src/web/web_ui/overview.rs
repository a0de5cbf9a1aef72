//! Renders the sections that appear only on the Overview page: the health of the site, the instructions for setting up
//! the first client, and the summary statistics.

use std::time::Duration;

use super::SiteSnapshot;
use super::clients::link_to_client;
use super::markup::{
    Markup, format_bytes, format_count_with_noun, format_number, format_percent, html, message_to_html_sentence,
    render_copyable_command, render_small_print,
};
use super::setup::loopback_address_warning;
use crate::telemetry::STATUS_CLIENTS_MAX;
use crate::telemetry::status::{Health, NodeDownReason};
use crate::telemetry::text::{quote_for_shell, shorten_for_display};
use crate::web::setup;

/// Maximum number of problems that the Overview page lists. For further problems, the page shows only their number.
const LISTED_PROBLEMS_MAX: usize = 6;

/// How long the Overview page mentions a refused client. The Clients page keeps listing it.
const REFUSAL_NOTE_LIFETIME: Duration = Duration::from_secs(600);

/// Renders "Healthy" or "Needs attention" for the whole site, followed by any problems.
pub(super) fn render_site_health(snapshot: &SiteSnapshot<'_>) -> Markup {
    let site = &snapshot.status.site;
    let summary = match (site.running_node_count(), site.nodes.len() + site.down.len()) {
        (1, 1) => format!("{} is running.", snapshot.status.node.name),
        (running, all) if running == all => format!("All {all} nodes are running."),
        (1, all) => format!("1 of {all} nodes is running."),
        (running, all) => format!("{running} of {all} nodes are running."),
    };
    let items = problem_messages(snapshot);
    let (class, icon, verdict) = match items.is_empty() {
        true => {
            ("healthy", html!("<circle cx=12 cy=12 r=10></circle><path d=\"M7.5 12.5l3 3 6-7\"></path>"), "Healthy")
        }
        false => ("attention", html!("<path d=\"M12 3L2 21h20zM12 10v4M12 17.5v.1\"></path>"), "Needs attention"),
    };
    html!(
        "<div class=\"verdict {class}\"><p><strong><svg viewBox=\"0 0 24 24\" aria-hidden=true>{icon}</svg>{verdict}\
         </strong><span>{summary}</span></p>{list}</div>{notes}",
        class = class,
        icon = icon,
        verdict = verdict,
        summary = summary,
        list = render_messages("problems", items),
        notes = render_messages("notes", informational_messages(snapshot)),
    )
}

fn render_messages(class: &str, mut items: Vec<Markup>) -> Option<Markup> {
    if items.len() > LISTED_PROBLEMS_MAX {
        let more = items.drain(LISTED_PROBLEMS_MAX..).count();
        items.push(html!("And {} more. Run <code>sudo imirror doctor</code> on a node to see them.", more));
    }
    let items: Markup = items.iter().map(|item| html!("<li>{}</li>", item)).collect();
    (!items.is_empty()).then(|| html!("<ul class={}>{}</ul>", class, items))
}

/// Returns a message for each problem that an administrator should fix, such as a stopped node or an unreachable
/// upstream server.
fn problem_messages(snapshot: &SiteSnapshot<'_>) -> Vec<Markup> {
    let site = &snapshot.status.site;
    let down = site.down.iter().map(|node| {
        let (verb, advice) = match node.state {
            NodeDownReason::Stopped => ("", "Start it again"),
            NodeDownReason::Missing => ("has been ", "Check that the node's machine is up and reachable"),
        };
        html!(
            "<strong>{name} {verb}{state}.</strong> {advice}, or run <code>sudo imirror nodes remove {word}</code>.",
            word = quote_for_shell(&node.name),
            name = node.name,
            verb = verb,
            state = node.describe_state(),
            advice = advice,
        )
    });
    let unconnected = site.nodes.iter().filter(|node| node.state == "suspect").map(|node| {
        html!(
            "<strong>{} does not respond.</strong> If it is running, allow UDP on its port in both directions.",
            node.name
        )
    });
    let problems = |list| snapshot.status.site_health_problems(snapshot.health, list).into_iter();
    let degraded = problems(|health| &health.degraded).map(|(node, reason)| {
        let reason = message_to_html_sentence(&shorten_for_display(reason));
        html!("<strong>{} is degraded.</strong> {} Run <code>sudo imirror doctor</code> on that machine.", node, reason)
    });
    let unreachable = problems(|health| &health.unreachable).map(|(node, entry)| {
        let (server, reason) = entry.split_once(": ").unwrap_or((entry, "no reason is known"));
        let advice = message_to_html_sentence(Health::PROXY_ADVICE);
        html!("<strong>{} cannot reach {}.</strong> {}. {}", node, server, shorten_for_display(reason), advice)
    });
    down.chain(unconnected).chain(degraded).chain(unreachable).collect()
}

/// Returns messages about events that do not make the site unhealthy, such as a checksum mismatch at a mirror or a
/// refused client.
fn informational_messages(snapshot: &SiteSnapshot<'_>) -> Vec<Markup> {
    let mismatches = snapshot.status.site_health_problems(snapshot.health, |health| &health.checksum_mismatches);
    let mismatches = mismatches.into_iter().map(|(node, entry)| {
        html!(
            "<strong>Checksum mismatch at {}.</strong> {} rejected a file from that server, and now tries other \
             mirrors first.",
            entry.split(": ").next().unwrap_or(entry),
            node
        )
    });
    let mut notices: Vec<Markup> = mismatches.collect();
    notices.extend(snapshot.status.site_client_notes().iter().map(|note| {
        html!(
            "{}{} requested {}, which has never worked ({}). Check the package sources there.",
            link_to_client(&note.first.client, &note.client_name),
            note.describe_other_clients(),
            note.first.server,
            note.first.why
        )
    }));
    let refused = snapshot.status.site_refused_clients();
    if refused.iter().any(|(_, client)| snapshot.now.since(client.last_seen) < REFUSAL_NOTE_LIFETIME) {
        notices.push(html!(
            "<a href=/-/machines>Some clients were refused</a>, because <code>[clients] allow</code> does not \
             include their addresses."
        ));
    }
    // Separate sites can deliberately share a network. Mention other sites only if this node has no peers, because its
    // administrator may then have meant to join one of those sites.
    if !snapshot.status.has_peers() {
        notices.extend(
            snapshot.status.site.describe_other_discovered_sites().iter().map(|site| message_to_html_sentence(site)),
        );
    }
    notices
}

/// Renders setup instructions for a new site. They disappear after the first client request.
pub(super) fn render_initial_setup_instructions(snapshot: &SiteSnapshot<'_>) -> Markup {
    if snapshot.status.site.history.total.requests > 0 || snapshot.status.site.is_own_node_workstation() {
        return Markup::default();
    }
    let address = &snapshot.status.node.address;
    html!(
        "<p>No clients have used this site yet. Run this command on each client:</p>{}{}{}",
        render_copyable_command(&setup::setup_command(address)),
        loopback_address_warning(address),
        render_small_print(html!(
            "To add another node, run <code>sudo imirror site show</code> on this machine and follow the instructions."
        )),
    )
}

pub(super) fn render_summary_statistics(snapshot: &SiteSnapshot<'_>) -> Markup {
    let (site, today) = (&snapshot.status.site, &snapshot.status.site.history.today);
    let tile = |name: &str, value: String, note: String| {
        html!("<div><dt>{}</dt><dd>{}</dd><dd class=note>{}</dd></div>", name, value, note)
    };
    let clients = snapshot.status.site_clients();
    let clients_today = clients.iter().filter(|(_, client)| client.last_seen >= site.history.midnight).count();
    let is_truncated = snapshot.status.may_omit_clients();
    let clients_today = format_number(clients_today as u64)
        + if is_truncated && clients_today >= STATUS_CLIENTS_MAX { "+" } else { "" };
    let known_clients =
        format!("of {}{} known", if is_truncated { "at least " } else { "" }, format_number(clients.len() as u64));
    let (objects, bytes) = site.nodes.iter().fold((0u64, 0u64), |(objects, bytes), node| {
        (objects.saturating_add(node.objects), bytes.saturating_add(node.bytes))
    });
    let hit_ratio = match today.hit_ratio() {
        None => "no requests for cacheable content".into(),
        ratio => format!("{} of cacheable requests were hits", format_percent(ratio)),
    };
    let cached_files = match snapshot.status.has_peers() {
        true => format!("{}, counting the copy on each node", format_count_with_noun(objects, "file")),
        false => format!(
            "{}, limit {}",
            format_count_with_noun(objects, "file"),
            format_bytes(snapshot.status.cache.limit_bytes)
        ),
    };
    let sent = format!("of {} sent to clients", format_bytes(today.bytes_to_clients));
    let tiles = [
        tile("Saved today", format_bytes(today.bytes_saved), sent),
        tile("Requests today", format_number(today.requests), hit_ratio),
        tile("Clients today", clients_today, known_clients),
        tile("Disk space used", format_bytes(bytes), cached_files),
    ];
    html!("<dl class=tiles>{}</dl>", Markup::from_iter(tiles))
}
