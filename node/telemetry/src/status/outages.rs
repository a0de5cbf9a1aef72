//! Describes the hosts that nodes cannot reach. All failures with the same kind of cause are one problem.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClientError, Health, Problem, ProblemKind, RepositoryStatus, SettingsStatus, Status};

pub(super) const REFUSED_HOST_HINT: &str = "Check `[upstream] no_proxy`";
pub(super) const INTERNAL_HOST_ADVICE: &str = "If the host is internal, add it to `[upstream] no_proxy`: run `sudo \
    imirror install --set upstream.no_proxy=HOST,HOST` with all your exceptions";

const CACHE_STILL_SERVES: &str = "Cached packages are still served";

/// Larger numbers of nodes or hosts are counted instead of named.
const NAMED_NODES_MAX: usize = 3;
const NAMED_HOSTS_MAX: usize = 1;

/// Nodes of all versions report their health as text, so these phrases must not change.
impl Health {
    pub const PROXY_LOGIN_REJECTED: &str = "the proxy rejected the user name and password (407)";
    pub const PROXY_LOGIN_MISSING: &str = "the proxy requires authentication (407)";
    pub const UNTRUSTED_CERTIFICATE: &str = "its certificate is not trusted";
    pub const PARENT_PROXY_PREFIX: &str = "parent ";
    pub const CENTRAL_PROXY_PREFIX: &str = "central proxy ";
    /// Precedes the name of the server that forwards this node's downloads.
    pub const DETOUR: &str = "; downloading through ";
}

/// The causes that have different effects or remedies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OutageCause {
    LoginRejected,
    LoginMissing,
    ParentProxy,
    CentralProxy,
    RefusedByProxy,
    /// The node's own route fails, and another server forwards its downloads.
    Detour,
    NoConnection,
    /// There is no connection to the host, while other hosts respond.
    SingleHost,
    Certificate,
    /// The host responds with errors, or asks the node to wait.
    BusyHost,
    /// The node uses another mirror instead.
    SkippedMirror,
}

/// One entry in a node's [`Health`].
#[derive(Clone, Copy)]
pub(super) struct Outage<'a> {
    node: &'a str,
    has_parent_proxy: bool,
    server: &'a str,
    reason: &'a str,
    cause: OutageCause,
}

/// What the nodes know about the hosts of a repository, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RepositoryState {
    Working,
    MirrorDown,
    Unreachable,
}

impl<'a> Outage<'a> {
    pub(super) fn all_of_node(node: &'a str, health: &'a Health, settings: &SettingsStatus) -> Vec<Self> {
        let parse = |entry: &'a String| {
            let (server, reason) = entry.split_once(": ").unwrap_or((entry, ""));
            let cause = match OutageCause::of(server, reason) {
                OutageCause::NoConnection if health.reaches_other_hosts => OutageCause::SingleHost,
                cause => cause,
            };
            Self { node, has_parent_proxy: settings.has_parent_proxy(), server, reason, cause }
        };
        let skipped =
            health.skipped_mirrors.iter().map(|entry| Self { cause: OutageCause::SkippedMirror, ..parse(entry) });
        health.unreachable.iter().map(parse).chain(skipped).collect()
    }

    fn short_reason(&self) -> &str {
        self.reason.split_once("; ").map_or(self.reason, |(short, _)| short)
    }

    fn effect_on(&self, servers: &BTreeSet<String>) -> RepositoryState {
        use OutageCause::*;
        match self.cause {
            LoginRejected | LoginMissing | ParentProxy => RepositoryState::Unreachable,
            CentralProxy | Detour => RepositoryState::Working,
            _ if !servers.contains(self.server) => RepositoryState::Working,
            SkippedMirror => RepositoryState::MirrorDown,
            RefusedByProxy | NoConnection | SingleHost | Certificate | BusyHost => RepositoryState::Unreachable,
        }
    }
}

impl OutageCause {
    fn of(server: &str, reason: &str) -> Self {
        if reason.contains(Health::PROXY_LOGIN_REJECTED) {
            Self::LoginRejected
        } else if reason.contains(Health::PROXY_LOGIN_MISSING) {
            Self::LoginMissing
        } else if server.starts_with(Health::CENTRAL_PROXY_PREFIX) {
            Self::CentralProxy
        } else if is_refused_by_proxy(reason) {
            Self::RefusedByProxy
        } else if reason.contains(Health::DETOUR) {
            Self::Detour
        } else if server.starts_with(Health::PARENT_PROXY_PREFIX) {
            Self::ParentProxy
        } else if reason.starts_with(Health::UNTRUSTED_CERTIFICATE) {
            Self::Certificate
        } else if ["status", "truncated", "malformed"]
            .into_iter()
            .any(|it| reason.starts_with(&ClientError::describe_cause_label(it)))
        {
            Self::BusyHost
        } else {
            Self::NoConnection
        }
    }
}

impl Status {
    /// Returns the worst state of `repo` at any node. `server_of` returns the `HOST:PORT` of a URL.
    pub fn repository_state(
        &self,
        health: &Health,
        repo: &RepositoryStatus,
        server_of: impl Fn(&str) -> Option<String>,
    ) -> RepositoryState {
        let servers = repo.urls().into_iter().filter_map(|url| server_of(url)).collect();
        let states = self.outages(health).into_iter().map(|outage| outage.effect_on(&servers));
        states.max().unwrap_or(RepositoryState::Working)
    }

    pub(super) fn outages<'a>(&'a self, health: &'a Health) -> Vec<Outage<'a>> {
        let mut outages = Outage::all_of_node(&self.node.name, health, &self.settings);
        for (node, report) in self.peer_status_reports() {
            outages.extend(Outage::all_of_node(node, &report.health, &report.settings));
        }
        outages
    }
}

/// Returns one problem for each cause.
pub(super) fn merged_problems(outages: Vec<Outage<'_>>) -> Vec<Problem> {
    let mut by_cause: BTreeMap<OutageCause, Vec<Outage<'_>>> = BTreeMap::new();
    for outage in outages {
        by_cause.entry(outage.cause).or_default().push(outage);
    }
    by_cause.values().filter_map(|outages| describe(outages)).collect()
}

/// Returns one problem for each node and host. A wrong password is still only one problem for each node.
pub(super) fn separate_problems(outages: Vec<Outage<'_>>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for problem in outages.into_iter().filter_map(|outage| describe(&[outage])) {
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// Describes `outages`, which have the same cause.
fn describe(outages: &[Outage<'_>]) -> Option<Problem> {
    let first = outages.first()?;
    let node_names: BTreeSet<&str> = outages.iter().map(|outage| outage.node).collect();
    let host_names: BTreeSet<&str> = outages.iter().map(|outage| outage.server).collect();
    let nodes = name_or_count(&node_names, NAMED_NODES_MAX, "nodes");
    let hosts = name_or_count(&host_names, NAMED_HOSTS_MAX, "hosts");
    let subject = node_names.first()?;

    let (effect, hint, advice) = effect_and_remedy(outages, host_names.len());
    let alarm = |summary| Problem::new(ProblemKind::Unreachable, subject, summary, &advice).with_effect(effect);
    let mut problem = match first.cause {
        OutageCause::LoginRejected => {
            let password =
                if node_names.len() == 1 { format!("{nodes}'s password") } else { format!("the password of {nodes}") };
            return Some(alarm(format!("the proxy rejects {password}")).with_hint(hint));
        }
        OutageCause::LoginMissing => {
            return Some(alarm(format!("the proxy requires a password from {nodes}")).with_hint(hint));
        }
        OutageCause::SkippedMirror => {
            let verb = if node_names.len() == 1 { "uses" } else { "use" };
            Problem::new(ProblemKind::Mirror, subject, format!("{nodes} {verb} other mirrors instead of {hosts}"), "")
        }
        OutageCause::BusyHost => alarm(format!("{nodes} cannot download from {hosts}")).with_hint(hint),
        _ => alarm(format!("{nodes} cannot reach {hosts}")).with_hint(hint),
    };

    problem = problem.because(first.reason);
    if host_names.len() > NAMED_HOSTS_MAX {
        let example = if problem.details.is_empty() { &problem.reason } else { &problem.details };
        problem.details = format!("the hosts are {}. For {}: {example}", list(&host_names), first.server);
    }
    if outages.iter().any(|outage| outage.short_reason() != first.short_reason()) {
        problem.reason.clear();
    }
    if node_names.len() > NAMED_NODES_MAX {
        problem.details = format!("this affects {}; {}", list(&node_names), problem.details);
    }
    Some(problem)
}

/// Returns what still works, the remedy in a few words, and the whole remedy.
fn effect_and_remedy(outages: &[Outage<'_>], host_count: usize) -> (&'static str, &'static str, String) {
    use OutageCause::*;
    let route_advice = if outages.iter().any(|outage| outage.has_parent_proxy) {
        "Check the uplink and firewall, `[upstream] proxy` and the proxy's rules"
    } else {
        "Check the uplink and firewall. If the network requires a proxy, run `sudo imirror install --proxy URL`"
    };
    match outages.first().map(|outage| outage.cause) {
        Some(LoginRejected | LoginMissing) => (
            CACHE_STILL_SERVES,
            "Run `sudo imirror install --proxy URL` there",
            "Run `sudo imirror install --proxy 'http://USER:PASSWORD@HOST:PORT'` there".into(),
        ),
        Some(ParentProxy) => (
            CACHE_STILL_SERVES,
            "Check that proxy and `[upstream] proxy`",
            "Check that the proxy is running, and that `[upstream] proxy` and the firewall are right".into(),
        ),
        Some(CentralProxy) => (
            "Its clients get errors, even for packages unless `[central_proxy] login_for_packages` is off",
            "Check that proxy",
            "Check that the proxy is running, and that `[central_proxy] address` is right".into(),
        ),
        Some(RefusedByProxy) => (
            CACHE_STILL_SERVES,
            REFUSED_HOST_HINT,
            format!("Check the proxy's rules and `[upstream] proxy`. {INTERNAL_HOST_ADVICE}"),
        ),
        Some(Detour) => (
            "Another server forwards the downloads",
            "Check the uplink and firewall there",
            format!("{route_advice}. If a node is meant to have no uplink, set `[upstream] uplink = false`"),
        ),
        Some(NoConnection) if host_count > 1 => {
            ("The uplink may be down. Cached packages are still served", "Check the uplink", route_advice.into())
        }
        Some(NoConnection) => {
            ("That host or the uplink may be down. Cached packages are still served", "Check both", route_advice.into())
        }
        Some(SingleHost) => (
            "Other hosts respond. Cached packages are still served",
            "Check that host",
            "Check that host and the firewall's rules for it, or give the clients another mirror".into(),
        ),
        Some(Certificate) => (
            CACHE_STILL_SERVES,
            "Check that certificate",
            "Check the certificate and this machine's clock. If you trust the issuer, add it to the node's trust store"
                .into(),
        ),
        Some(BusyHost) => {
            (CACHE_STILL_SERVES, "Wait for that host", "Wait, or choose another mirror if this continues".into())
        }
        Some(SkippedMirror) | None => Default::default(),
    }
}

pub(super) fn is_refused_by_proxy(reason: &str) -> bool {
    reason.starts_with(&ClientError::describe_cause_label("parent-proxy"))
}

fn name_or_count(names: &BTreeSet<&str>, named_max: usize, plural: &str) -> String {
    if names.len() > named_max { format!("{} {plural}", names.len()) } else { list(names) }
}

/// Joins names as in `a, b and c`.
fn list(names: &BTreeSet<&str>) -> String {
    match Vec::from_iter(names.iter().copied()).split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.iter().copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{PeerStatusReport, SiteMemberStatus};
    use imirror_base::os::clock::Timestamp;

    /// Returns a site of three nodes, of which the second and the third have this `health`.
    fn site_whose_peers_have(health: &Health) -> Status {
        let mut status = Status::example();
        for name in ["lab2", "lab3"] {
            let report = Some(PeerStatusReport { health: health.clone(), ..PeerStatusReport::default() });
            status.site.nodes.push(SiteMemberStatus { name: name.into(), report, ..status.site.nodes[0].clone() });
        }
        status
    }

    #[test]
    fn outage_of_the_uplink_is_one_problem_but_counts_for_each_node_and_host_in_the_metrics() {
        let unreachable = ["org", "net"].map(|it| format!("example.{it}:80: no connection; timeout")).into();
        let health = Health { unreachable, ..Health::default() };
        let status = site_whose_peers_have(&health);
        let [problem] = &status.problems(&health, Timestamp(0))[..] else { panic!("not one problem") };
        assert_eq!(problem.to_string(), "lab1, lab2 and lab3 cannot reach 2 hosts: no connection");
        assert!(problem.effect.contains("uplink may be down") && !problem.advice.contains("[upstream] proxy"));
        assert!(problem.details.contains("example.net:80 and example.org:80"), "{problem:?}");
        assert_eq!(status.problems_by_node(&health, Timestamp(0)).len(), 6);
    }

    #[test]
    fn different_causes_stay_apart_and_decide_the_state_of_a_repository() {
        let health = Health {
            unreachable: vec!["example.org:80: refused".into(), "central proxy example.com:3128: refused".into()],
            skipped_mirrors: vec!["a.example.net:80: refused".into(), "b.example.net:80: refused".into()],
            ..Health::default()
        };
        let status = site_whose_peers_have(&health);
        let problems = status.problems(&Health::default(), Timestamp(0));
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| &problem.summary)),
            [
                "lab2 and lab3 cannot reach central proxy example.com:3128",
                "lab2 and lab3 cannot reach example.org:80",
                "lab2 and lab3 use other mirrors instead of 2 hosts"
            ]
        );
        let states = ["example.org:80", "a.example.net:80", "example.com:80"]
            .map(|server| status.repository_state(&Health::default(), &status.repos[0], |_| Some(server.into())));
        assert_eq!(states, [RepositoryState::Unreachable, RepositoryState::MirrorDown, RepositoryState::Working]);
    }
}
