//! The site's one list of problems. The web UI, `status`, `top`, `doctor` and the metrics only format it.

use std::fmt;
use std::time::Duration;

use imirror_base::os::clock::Timestamp;
use serde::{Serialize, Serializer};

use super::address_tests::port_of;
use super::outages::{self, INTERNAL_HOST_ADVICE, REFUSED_HOST_HINT, is_refused_by_proxy};
use super::{BYPASS_REASONS, DeclaredOutage, DownNode, Health, NodeDownReason, SettingsStatus, Status, TwinOutcome};
use crate::text::{format_minutes_ago, quote_for_shell, shorten_for_display};

/// How long a refused client is mentioned. The list of clients keeps showing it.
const REFUSAL_NOTE_LIFETIME: Duration = Duration::from_secs(600);

const NAMED_CLIENTS_MAX: usize = 5;

/// The first release whose hooks reach a node over TLS.
const FIRST_VERSION_WITH_TLS: &str = "0.16.0";

/// The kinds of problem, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    Degraded,
    /// A node shares its identity with a clone.
    Identity,
    Down,
    /// Clients cannot connect to a node's port or to its `public_address`.
    Address,
    Unreachable,
    /// A login is unusable, its vendor refuses it, or a server of its zone lacks it.
    Login,
    /// A server may serve what the site's rules forbid.
    Rules,
    /// A node's service will not start at boot.
    Disabled,
    Restart,
    /// An administrator has declared the site offline, which is intended and therefore no alarm.
    Offline,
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
            Self::Address => "address",
            Self::Login => "login",
            Self::Rules => "rules",
            Self::Disabled => "disabled",
            Self::Restart => "restart",
            Self::Offline => "offline",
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
    /// The name of the first node concerned, or a client's address for [`ProblemKind::Client`] and [`ProblemKind::Bypass`].
    pub subject: String,
    /// Whether the problem is in the health of the node that has produced the status. Names need not be unique.
    pub is_own: bool,
    pub summary: String,
    /// The cause in a few words, or an empty string.
    pub reason: String,
    /// The full error message, which is shown only on request, or an empty string.
    pub details: String,
    /// What this means for clients and what still works, or an empty string.
    pub effect: &'static str,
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
            effect: "",
            advice: advice.into(),
            hint: None,
        }
    }

    /// Sets the cause. Any text after its first semicolon becomes the details.
    pub(super) fn because(self, reason: &str) -> Self {
        let (reason, details) = reason.split_once("; ").unwrap_or((reason, ""));
        Self { reason: shorten_for_display(reason), details: shorten_for_display(details), ..self }
    }

    pub(super) fn with_effect(self, effect: &'static str) -> Self {
        Self { effect, ..self }
    }

    pub(super) fn with_hint(self, hint: &'static str) -> Self {
        Self { hint: Some(hint), ..self }
    }

    /// Returns the problem with its details.
    pub fn in_full(&self) -> String {
        // The details of an outage name its cause again, but not a consequence that follows the cause.
        let repeats_cause = self.kind == ProblemKind::Unreachable && !self.reason.contains(", so ");
        if self.details.is_empty() {
            self.to_string()
        } else if repeats_cause || self.details.starts_with(&self.reason) {
            format!("{}: {}", self.summary, self.details)
        } else {
            format!("{self}; {}", self.details)
        }
    }

    /// Returns the effect and the remedy as complete sentences.
    pub fn effect_and_advice(&self) -> String {
        let sentences = [self.effect, &self.advice].into_iter().filter(|text| !text.is_empty());
        Vec::from_iter(sentences.map(|text| format!("{text}."))).join(" ")
    }
}

impl Serialize for Problem {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { kind, subject, summary, reason, details, effect, advice, .. } = self;
        let fields = serde_json::json!({
            "kind": kind.name(), "is_alarm": kind.is_alarm(), "subject": subject, "summary": summary,
            "reason": reason, "details": details, "effect": effect, "advice": advice,
        });
        fields.serialize(serializer)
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
        self.problems_including(outages::merged_problems(self.outages(health)), health, now)
    }

    /// Like [`Self::problems`], but an outage counts once for each node and host, as it does in the metrics.
    pub(crate) fn problems_by_node(&self, health: &Health, now: Timestamp) -> Vec<Problem> {
        self.problems_including(outages::separate_problems(self.outages(health)), health, now)
    }

    fn problems_including(&self, outages: Vec<Problem>, health: &Health, now: Timestamp) -> Vec<Problem> {
        let mut problems = problems_of_node(&self.node.name, health, &self.settings);
        for problem in &mut problems {
            problem.is_own = true;
        }
        problems
            .extend(self.peer_status_reports().flat_map(|(node, it)| problems_of_node(node, &it.health, &it.settings)));
        problems.extend(self.site.nodes.iter().filter_map(|node| self.address_problem(node)));
        problems.extend([self.membership_problems(), self.setting_differences(), self.client_problems(now)].concat());
        problems.extend(self.missing_logins());
        problems.extend(self.bypass_problems(now));
        problems.extend(self.hooks_without_tls(now));
        problems.extend(outages);
        problems.extend(self.offline.map(|outage| {
            const END: &str = "Run `sudo imirror offline --end` when the uplink works again";
            Problem::new(ProblemKind::Offline, &self.node.name, outage.describe(), END)
                .with_effect(DeclaredOutage::EFFECT)
                .with_hint(END)
        }));
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    fn down_node_problem(&self, node: &DownNode) -> Problem {
        let problem = |verb: &str, advice: &str, hint| {
            let summary = format!("{} {verb}{}", node.name, node.describe_state());
            let advice = format!("{advice}, or run `sudo imirror nodes remove {}`", quote_for_shell(&node.name));
            Problem::new(ProblemKind::Down, &node.name, summary, &advice)
                .with_effect("Clients use the other nodes")
                .with_hint(hint)
        };
        let last_address = format!("its address was {}", node.address);
        match node.state {
            NodeDownReason::Stopped => problem("", "Start it again", "Start that node").because(&last_address),
            NodeDownReason::Missing if self.responds_over_tcp(node) => {
                let advice = format!("Allow UDP port {} between the nodes in the firewalls", port_of(&node.address));
                problem("has been ", &advice, "Allow UDP between the nodes")
                    .with_effect("It still serves clients, but does not share its cache")
                    .because(&format!("{} responds over TCP but not over UDP", node.address))
            }
            NodeDownReason::Missing if self.is_hanging(node) => {
                let advice = "Check its disk and memory, and restart its service";
                problem("has been ", advice, "Restart that node")
                    .because(&format!("its machine is up at {}, but its process does not respond", node.address))
            }
            NodeDownReason::Missing => {
                let advice = "Check its machine, service and firewall";
                problem("has been ", advice, "Check that machine and its firewall").because(&last_address)
            }
        }
    }

    fn membership_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.site.down.iter().map(|node| self.down_node_problem(node)));
        for node in &self.site.incompatible {
            let summary = format!("{node} runs an incompatible version of imirror");
            let advice = "Upgrade the older node. This node works only with peers of 0.15.0 or later";
            let problem = Problem::new(ProblemKind::Down, node, summary, advice);
            problems.push(problem.with_effect("The two nodes share no files").with_hint("Upgrade the older node"));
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
            let advice = "To join it, run `sudo imirror site show` there, and run the command that it prints on this \
                          node's machine";
            problems.extend(sites.map(|summary| {
                Problem::new(ProblemKind::OtherSite, own, summary, advice).with_effect("Separate sites share no files")
            }));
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

    fn hooks_without_tls(&self, now: Timestamp) -> Option<Problem> {
        let mut clients = self.site_clients();
        clients.retain(|(_, client)| {
            let lacks_binary = client.follows_site.is_some() && client.client_version.is_none();
            // A machine gets another ID with each token, and its earlier row then has no address.
            let is_current = !client.is_silent(now) && client.machine_id.as_ref() != Some(&client.name);
            is_current && (lacks_binary || client.is_older_than(FIRST_VERSION_WITH_TLS))
        });
        let mut names = Vec::from_iter(clients.iter().take(NAMED_CLIENTS_MAX).map(|(_, it)| it.display_name()));
        names.extend((clients.len() > NAMED_CLIENTS_MAX).then_some("and others"));
        let summary = "some clients' hooks use plain HTTP".into();
        let advice = "Run the setup command again there, without `--no-binary`. `sudo imirror clients` shows each \
                      client's version";
        let problem = Problem::new(ProblemKind::Client, &clients.first()?.1.name, summary, advice);
        Some(problem.because(&names.join(", ")).with_hint("Repeat their setup"))
    }

    fn client_problems(&self, now: Timestamp) -> Vec<Problem> {
        let notes = self.site_client_notes().into_iter().map(|note| {
            let problem = |advice: &str| Problem::new(ProblemKind::Client, &note.first.client, note.describe(), advice);
            if is_refused_by_proxy(&note.first.why) {
                let advice =
                    format!("Check the proxy's rules and that client's package sources. {INTERNAL_HOST_ADVICE}");
                return problem(&advice).with_hint(REFUSED_HOST_HINT);
            }
            problem("Check the package sources there")
        });
        let mut refused = self.site_refused_clients();
        refused.retain(|(_, client)| now.since(client.last_seen) < REFUSAL_NOTE_LIFETIME);
        let refusals = refused.chunk_by(|a, b| a.0 == b.0).map(|clients| {
            let node = clients[0].0;
            let names = Vec::from_iter(clients.iter().take(NAMED_CLIENTS_MAX).map(|(_, client)| client.name.as_str()));
            let summary = format!("{node} refused clients that are not in `[clients] allow`");
            let advice = "To serve them, add their network. `sudo imirror clients` on that machine prints the line";
            Problem::new(ProblemKind::Refused, node, summary, advice).because(&names.join(", "))
        });
        notes.chain(refusals).collect()
    }
}

fn problems_of_node(node: &str, health: &Health, settings: &SettingsStatus) -> Vec<Problem> {
    let of_settings = [settings.restart_problem(node), settings.copy_problem(node), settings.service_problem(node)];
    let mut problems = Vec::from_iter(of_settings.into_iter().flatten());
    for reason in &health.degraded {
        let advice = "Free some disk space, or remount the disk read-write";
        problems.push(
            Problem::new(ProblemKind::Degraded, node, format!("{node} is degraded"), advice)
                .because(reason)
                .with_effect("It serves files without caching them")
                .with_hint("Check its disk"),
        );
    }
    for entry in &health.logins {
        let (name, reason) = entry.split_once(": ").unwrap_or((entry, ""));
        let advice = "Check the subscription, and run `sudo imirror login add` again on that server";
        problems.push(
            Problem::new(ProblemKind::Login, node, format!("the login {name} of {node} does not work"), advice)
                .because(reason)
                .with_effect("Clients download its files from the vendor")
                .with_hint("Renew the login"),
        );
    }
    for entry in &health.refused_hosts {
        let (host, reason) = entry.split_once(": ").unwrap_or((entry, ""));
        let summary = format!("{node} refused a request for {host}");
        problems.push(Problem::new(ProblemKind::Refused, node, summary, &format!("The reason was: {reason}")));
    }
    for entry in &health.checksum_mismatches {
        let (server, reason) = entry.split_once(": ").unwrap_or((entry, ""));
        let summary = format!("checksum mismatch at {server}");
        let advice =
            format!("The node {node} now tries other mirrors first. If this continues, tell the host's operator");
        problems.push(Problem::new(ProblemKind::Mismatch, node, summary, &advice).because(reason));
    }
    problems
}
