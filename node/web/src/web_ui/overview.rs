//! Renders the sections that appear only on the Overview page: the health of the site, the instructions for setting up
//! the first client, and the summary statistics.

use imirror_telemetry::STATUS_CLIENTS_MAX;
use imirror_telemetry::status::{Problem, ProblemKind};

use super::SiteSnapshot;
use super::clients::link_to_client;
use super::markup::{
    Markup, capitalise, format_bytes, format_count_with_noun, format_number, format_percent, html, message_to_html,
    message_to_html_sentence, render_copyable_command,
};
use super::setup::{SHOW_SITE_COMMAND, loopback_address_warning};

/// Maximum number of problems that the Overview page lists. For further problems, the page shows only their number.
const LISTED_PROBLEMS_MAX: usize = 6;

/// Renders "Healthy" or "Needs attention" for the whole site, followed by any problems.
pub(super) fn render_site_health(snapshot: &SiteSnapshot<'_>) -> Markup {
    let site = &snapshot.status.site;
    let summary = match (site.running_node_count(), site.nodes.len() + site.down.len()) {
        (1, 1) => format!("{} is running.", snapshot.status.node.name),
        (running, all) if running == all => format!("All {all} nodes are running."),
        (1, all) => format!("1 of {all} nodes is running."),
        (running, all) => format!("{running} of {all} nodes are running."),
    };
    let mut problems = snapshot.status.problems(snapshot.health, snapshot.now);
    // Every page has a banner for this.
    problems.retain(|problem| problem.kind != ProblemKind::Offline);
    let (alarms, notes): (Vec<_>, Vec<_>) = problems.into_iter().partition(|problem| problem.kind.is_alarm());
    let (class, icon, verdict) = if alarms.is_empty() {
        let verdict = if snapshot.status.offline.is_some() { "Serving from the cache" } else { "Healthy" };
        ("healthy", html!("<circle cx=12 cy=12 r=10></circle><path d=\"M7.5 12.5l3 3 6-7\"></path>"), verdict)
    } else {
        ("attention", html!("<path d=\"M12 3L2 21h20zM12 10v4M12 17.5v.1\"></path>"), "Needs attention")
    };
    html!(
        "<div class=\"verdict {class}\"><p><strong><svg viewBox=\"0 0 24 24\" aria-hidden=true>{icon}</svg>{verdict}\
         </strong><span>{summary}</span></p>{list}</div>{notes}",
        class = class,
        icon = icon,
        verdict = verdict,
        summary = summary,
        list = render_messages("problems", &alarms),
        notes = render_notes(&notes),
    )
}

/// Folds several notes into one line, because they need no action.
fn render_notes(notes: &[Problem]) -> Option<Markup> {
    let list = render_messages("notes", notes)?;
    Some(match notes.len() {
        1 => list,
        count => html!("<details id=notes><summary>There are {} notes.</summary>{}</details>", count, list),
    })
}

fn render_messages(class: &str, problems: &[Problem]) -> Option<Markup> {
    let mut items: Vec<_> = problems.iter().map(render_problem).collect();
    if items.len() > LISTED_PROBLEMS_MAX {
        let more = items.drain(LISTED_PROBLEMS_MAX..).count();
        items.push(html!("And {} more. Run <code>sudo imirror doctor</code> on a node to see them.", more));
    }
    let items: Markup = items.iter().map(|item| html!("<li>{}</li>", item)).collect();
    (!items.is_empty()).then(|| html!("<ul class={}>{}</ul>", class, items))
}

fn render_problem(problem: &Problem) -> Markup {
    let Problem { kind, subject, summary, reason, details, effect, advice, .. } = problem;
    let summary = match kind {
        ProblemKind::Client => link_to_client(subject, summary),
        ProblemKind::Bypass => html!("<a href=\"/-/machines?bypassing=on\">{}</a>", summary),
        ProblemKind::Refused => html!("<a href=/-/machines>{}</a>", message_to_html(summary)),
        // The name of a node is never capitalised.
        _ if summary.strip_prefix(subject).is_some_and(|rest| rest.starts_with([' ', ','])) => message_to_html(summary),
        _ => message_to_html(&capitalise(summary)),
    };
    let summary = if kind.is_alarm() { html!("<strong>{}</strong>", summary) } else { summary };
    let reason = (!reason.is_empty()).then(|| html!(": {}", message_to_html(reason)));
    let sentence = |text: &str| (!text.is_empty()).then(|| html!(" {}", message_to_html_sentence(text)));
    let text = html!("{}{}.{}{}", summary, reason, sentence(effect), sentence(advice));
    // A `summary` element must not contain a link.
    if details.is_empty() || matches!(kind, ProblemKind::Client | ProblemKind::Bypass | ProblemKind::Refused) {
        return html!("{}{}", text, sentence(details));
    }
    html!("<details><summary>{}</summary>{}</details>", text, message_to_html_sentence(details))
}

/// Renders setup instructions for a new site. They disappear after the first client request.
pub(super) fn render_initial_setup_instructions(snapshot: &SiteSnapshot<'_>) -> Markup {
    if snapshot.status.site.history.total.requests > 0 || snapshot.status.site.is_own_node_workstation() {
        return Markup::default();
    }
    let address = &snapshot.status.node.address;
    html!(
        "<p>No clients have used this site yet. Run this on the node's machine. It prints the commands that set up a \
         client and that add another node.</p>{}{}",
        render_copyable_command(SHOW_SITE_COMMAND),
        loopback_address_warning(address),
    )
}

pub(super) fn render_summary_statistics(snapshot: &SiteSnapshot<'_>) -> Markup {
    let site = &snapshot.status.site;
    let today = &snapshot.status.site.history.today;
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
    let cached_files = if snapshot.status.has_peers() {
        format!("{}, counting the copy on each node", format_count_with_noun(objects, "file"))
    } else {
        format!(
            "{}, limit {}",
            format_count_with_noun(objects, "file"),
            format_bytes(snapshot.status.cache.limit_bytes)
        )
    };
    let sent = format!("of {} sent to clients", format_bytes(today.bytes_to_clients));
    let tiles = [
        tile("Saved today", format_bytes(today.bytes_saved), sent),
        tile("Requests today", format_number(today.requests), hit_ratio),
        if snapshot.status.details_hidden {
            Markup::default()
        } else {
            tile("Clients today", clients_today, known_clients)
        },
        tile("Disk space used", format_bytes(bytes), cached_files),
    ];
    html!("<dl class=tiles>{}</dl>", Markup::from_iter(tiles))
}
