//! The site's one list of problems. The web UI, `status`, `top`, `doctor` and the metrics only format it.

use std::fmt;
use std::time::Duration;

use super::{BYPASS_REASONS, ClientError, Health, NodeDownReason, SettingsStatus, Status, TwinOutcome};
use crate::os::clock::Timestamp;
use crate::telemetry::text::{format_minutes_ago, quote_for_shell, shorten_for_display};

/// How long a refused client is mentioned. The list of clients keeps showing it.
const REFUSAL_NOTE_LIFETIME: Duration = Duration::from_secs(600);

const REFUSED_HOST_HINT: &str = "Check `[upstream] no_proxy`";
const INTERNAL_HOST_ADVICE: &str = "If the host is internal, add it to `[upstream] no_proxy`: run `sudo imirror install \
                                    --set upstream.no_proxy=HOST,HOST` with all your exceptions";

/// Nodes of all versions report their health as text, so these phrases must not change.
impl Health {
    pub const PROXY_LOGIN_REJECTED: &str = "the proxy rejected the user name and password (407)";
    pub const PROXY_LOGIN_MISSING: &str = "the proxy requires authentication (407)";
}

/// The kinds of problem, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    Degraded,
    /// A node shares its identity with a clone.
    Identity,
    Down,
    Unreachable,
    /// A server may serve what the site's rules forbid.
    Rules,
    Restart,
    Mismatch,
    Settings,
    /// Clients report an unintended bypass. That is only their claim, so it raises no alarm.
    Bypass,
    /// A client has requested a server that has never worked.
    Client,
    Refused,
    /// A node has met a clone, and they now have separate identities.
    Clone,
    OtherSite,
    /// A mirror is unreachable, and the node uses another one.
    Mirror,
}

impl ProblemKind {
    /// Returns whether the site needs attention. The other kinds are notes.
    pub fn is_alarm(self) -> bool {
        self <= Self::Restart
    }

    /// Returns the name of this kind in the metrics and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Degraded => "degraded",
            Self::Identity => "identity",
            Self::Down => "down",
            Self::Unreachable => "unreachable",
            Self::Rules => "rules",
            Self::Restart => "restart",
            Self::Mismatch => "mismatch",
            Self::Mirror => "mirror",
            Self::Settings => "settings",
            Self::Bypass => "bypass",
            Self::Client => "client",
            Self::Refused => "refused",
            Self::Clone => "clone",
            Self::OtherSite => "other site",
        }
    }

    /// Returns the name, in capitals for an alarm.
    pub fn label(self) -> String {
        if self.is_alarm() { self.name().to_uppercase() } else { self.name().into() }
    }
}

/// An alarm or a note. Its texts have no final full stop, and mark commands and keys with backticks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The name of the node concerned, or a client's address for [`ProblemKind::Client`] and [`ProblemKind::Bypass`].
    pub subject: String,
    /// Whether the problem is in the health of the node that has produced the status. Names need not be unique.
    pub is_own: bool,
    pub summary: String,
    /// The cause in a few words, or an empty string.
    pub reason: String,
    /// The full error message, which is shown only on request, or an empty string.
    pub details: String,
    /// The remedy, or an empty string.
    pub advice: String,
    /// The remedy in a few words, for a view that omits the advice.
    pub hint: Option<&'static str>,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, subject: &str, summary: String, advice: &str) -> Self {
        let (reason, details) = Default::default();
        Self {
            kind,
            subject: subject.into(),
            is_own: false,
            summary,
            reason,
            details,
            advice: advice.into(),
            hint: None,
        }
    }

    /// Sets the cause. Any text after its first semicolon becomes the details.
    pub(super) fn because(self, reason: &str) -> Self {
        let (reason, details) = reason.split_once("; ").unwrap_or((reason, ""));
        Self { reason: shorten_for_display(reason), details: shorten_for_display(details), ..self }
    }

    /// Returns the problem with its details.
    pub fn in_full(&self) -> String {
        if self.details.is_empty() { self.to_string() } else { format!("{self}; {}", self.details) }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.summary, if self.reason.is_empty() { "" } else { ": " }, self.reason)
    }
}

impl Status {
    /// Returns the problems of all nodes, most urgent first. `health` is that of the node that has produced this status.
    pub fn problems(&self, health: &Health, now: Timestamp) -> Vec<Problem> {
        let mut problems = problems_of_node(&self.node.name, health, &self.settings);
        for problem in &mut problems {
            problem.is_own = true;
        }
        problems
            .extend(self.peer_status_reports().flat_map(|(node, it)| problems_of_node(node, &it.health, &it.settings)));
        problems.extend([self.membership_problems(), self.setting_differences(), self.client_problems(now)].concat());
        problems.extend(self.bypass_problems(now));
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    fn membership_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for node in &self.site.down {
            let (verb, advice) = match node.state {
                NodeDownReason::Stopped => ("", "Start it again"),
                NodeDownReason::Missing => ("has been ", "Check that the node's machine is up and reachable"),
            };
            let summary = format!("{} {verb}{}", node.name, node.describe_state());
            let advice = format!("{advice}, or run `sudo imirror nodes remove {}`", quote_for_shell(&node.name));
            let reason = format!("its address was {}", node.address);
            problems.push(Problem::new(ProblemKind::Down, &node.name, summary, &advice).because(&reason));
        }
        for node in self.site.nodes.iter().filter(|node| node.state == "suspect") {
            let summary = format!("{} does not respond at {}", node.name, node.address);
            let advice = "If it is running, allow UDP on its port in both directions";
            problems.push(Problem::new(ProblemKind::Down, &node.name, summary, advice));
        }
        let own = &self.node.name;
        if let Some(twin) = &self.site.twin {
            let (kind, advice) = match twin.outcome {
                TwinOutcome::KeptIdentity | TwinOutcome::TookNewIdentity => (ProblemKind::Clone, ""),
                TwinOutcome::Failed(_) => {
                    (ProblemKind::Identity, "Make the state directory writable, and restart the node")
                }
            };
            problems.push(Problem::new(kind, own, twin.describe(), advice));
        }
        // Separate sites can share a network on purpose. Only a node without peers may have been meant to join one.
        if !self.has_peers() {
            let sites = self.site.describe_other_discovered_sites().into_iter();
            problems.extend(sites.map(|summary| Problem::new(ProblemKind::OtherSite, own, summary, "")));
        }
        problems
    }

    fn bypass_problems(&self, now: Timestamp) -> Vec<Problem> {
        let clients = self.site_clients();
        let mut problems = Vec::new();
        // The nodes know their current upstream problems, whereas a report outlives the repair.
        for reason in BYPASS_REASONS.iter().filter(|reason| reason.name != "upstream") {
            let affected = clients.iter().filter(|(_, client)| client.bypasses_because_of(reason));
            let reports: Vec<_> =
                affected.filter_map(|(_, client)| Some((client, client.repositories.as_ref()?.at))).collect();
            let Some((latest, at)) = reports.iter().max_by_key(|(_, at)| *at) else { continue };
            let name = latest.display_name();
            let age = format_minutes_ago(*at, now);
            let summary = match reports.len() - 1 {
                0 => format!("{name} reported {age} that a repository bypasses the cache"),
                others => format!("{name} ({age}) and {others} more reported that a repository bypasses the cache"),
            };
            problems.push(
                Problem::new(ProblemKind::Bypass, &latest.name, summary, reason.remedy).because(reason.description),
            );
        }
        problems
    }

    fn client_problems(&self, now: Timestamp) -> Vec<Problem> {
        let notes = self.site_client_notes().into_iter().map(|note| {
            let problem = |advice: &str| Problem::new(ProblemKind::Client, &note.first.client, note.describe(), advice);
            if is_refused_by_proxy(&note.first.why) {
                let advice =
                    format!("Check the proxy's rules and that client's package sources. {INTERNAL_HOST_ADVICE}");
                return Problem { hint: Some(REFUSED_HOST_HINT), ..problem(&advice) };
            }
            problem("Check the package sources there")
        });
        let mut refused = self.site_refused_clients();
        refused.retain(|(_, client)| now.since(client.last_seen) < REFUSAL_NOTE_LIFETIME);
        refused.dedup_by_key(|(node, _)| *node);
        let refusals = refused.into_iter().map(|(node, _)| {
            let summary = format!("{node} refused clients that are not in `[clients] allow`");
            Problem::new(ProblemKind::Refused, node, summary, "Run `imirror clients` on that machine for details")
        });
        notes.chain(self.earlier_hook_problem()).chain(refusals).collect()
    }

    fn earlier_hook_problem(&self) -> Option<Problem> {
        const NAMED_CLIENTS_MAX: usize = 5;
        let at_peers = self.peer_status_reports().flat_map(|(_, report)| &report.earlier_hooks);
        let mut clients: Vec<&str> = self.earlier_hooks.iter().chain(at_peers).map(String::as_str).collect();
        clients.sort_unstable();
        clients.dedup();

        let first = *clients.first()?;
        let names = clients[..clients.len().min(NAMED_CLIENTS_MAX)].join(", ");
        let subject = match clients.len() {
            1 => format!("{names} has"),
            ..=NAMED_CLIENTS_MAX => format!("{names} have"),
            count => format!("{names} and {} more have", count - NAMED_CLIENTS_MAX),
        };
        let summary = format!("{subject} a hook of imirror 0.14.0 or earlier");
        let problem = Problem::new(ProblemKind::Client, first, summary, "Run the setup command there again");
        Some(problem.because("that hook gets no cached metadata while only its mirrors are down"))
    }
}

fn problems_of_node(node: &str, health: &Health, settings: &SettingsStatus) -> Vec<Problem> {
    let mut problems = Vec::from_iter(settings.restart_problem(node).into_iter().chain(settings.copy_problem(node)));
    let mut add = |kind, summary, reason: &str, advice: &str| {
        problems.push(Problem::new(kind, node, summary, advice).because(reason))
    };
    for reason in &health.degraded {
        let advice =
            "Free some disk space, or remount the disk read-write. Until then, files are served but not cached";
        add(ProblemKind::Degraded, format!("{node} is degraded"), reason, advice);
    }
    for entry in &health.checksum_mismatches {
        let (server, reason) = entry.split_once(": ").unwrap_or((entry, ""));
        let advice =
            format!("The node {node} now tries other mirrors first. If this continues, tell the host's operator");
        add(ProblemKind::Mismatch, format!("checksum mismatch at {server}"), reason, &advice);
    }
    for entry in &health.skipped_mirrors {
        let (server, reason) = entry.split_once(": ").unwrap_or((entry, ""));
        add(ProblemKind::Mirror, format!("{node} uses other mirrors instead of {server}"), reason, "");
    }
    for problem in health.unreachable.iter().map(|entry| unreachable_problem(node, entry)) {
        // A wrong password is one problem, however many hosts it affects.
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// Describes an entry of [`Health::unreachable`], with the remedy for its cause.
fn unreachable_problem(node: &str, entry: &str) -> Problem {
    let (server, reason) = entry.split_once(": ").unwrap_or((entry, ""));
    let problem = |summary, advice: &str, hint| Problem {
        hint: Some(hint),
        ..Problem::new(ProblemKind::Unreachable, node, summary, advice)
    };
    let login_problem = |summary| {
        let advice = format!("Run `sudo imirror install --proxy 'http://USER:PASSWORD@HOST:PORT'` on {node}");
        problem(summary, &advice, "Run `sudo imirror install --proxy URL` on that node")
    };
    if reason.contains(Health::PROXY_LOGIN_REJECTED) {
        return login_problem(format!("the proxy rejects {node}'s password"));
    }
    if reason.contains(Health::PROXY_LOGIN_MISSING) {
        return login_problem(format!("the proxy requires a password from {node}"));
    }
    let summary = format!("{node} cannot reach {server}");
    if is_refused_by_proxy(reason) {
        let advice = format!("Check the proxy's rules and `[upstream] proxy`. {INTERNAL_HOST_ADVICE}");
        return problem(summary, &advice, REFUSED_HOST_HINT).because(reason);
    }
    let advice = "Check that machine's uplink and firewall, `[upstream] proxy` and the proxy's rules. If it is meant to \
                  have no uplink, set `[upstream] uplink = false`";
    problem(summary, advice, "Check `[upstream] proxy`").because(reason)
}

fn is_refused_by_proxy(reason: &str) -> bool {
    reason.starts_with(&ClientError::describe_cause_label("parent-proxy"))
}
