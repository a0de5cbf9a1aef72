//! Reports the problems that the running node has detected in itself and its site, each with a remedy.

use std::path::Path;
use std::time::Duration;

use imirror_base::os::clock::Clock;
use imirror_telemetry::status::{Health, Problem, ProblemKind, SiteStatus, Status};
use imirror_web::endpoint::Endpoint;

use super::finding::{Finding, Verdict, failure_finding, ok_finding};
use crate::cli::control;

/// The timeout for status requests to the running node. If the node takes longer, `imirror doctor` reports a failure.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries the node at the control socket `socket` for its status and health. Returns a finding for each problem, and
/// the state of the site.
pub(super) fn check_running_node(socket: &Path) -> (Vec<Finding>, Option<SiteStatus>) {
    let get = |path| control::request_with_timeout(socket, "GET", path, Some(STATUS_REQUEST_TIMEOUT));
    let fetch_status = || {
        let status: Status = control::parse_node_response(get(Endpoint::Status.path())?)?;
        let health: Health = control::parse_node_response(get(Endpoint::HealthReport.path())?)?;
        anyhow::Ok((status, health))
    };
    match fetch_status() {
        Ok((status, health)) => (health_findings(&status, &health), Some(status.site)),
        Err(error) => {
            let advice = "Check `sudo journalctl -u imirror` for errors, and restart the node with `sudo systemctl restart imirror`.";
            (vec![failure_finding("running node", format!("{error:#}"), advice)], None)
        }
    }
}

fn health_findings(status: &Status, health: &Health) -> Vec<Finding> {
    let mut findings: Vec<_> = status.problems(health, Clock::system().now()).iter().map(finding_for).collect();
    if findings.iter().all(|finding| finding.verdict == Verdict::Note) {
        findings.insert(0, ok_finding("running node", "reports no problems"));
    }
    findings.extend(super::mirrors::suggest_named_repositories(&status.site_repos()));
    findings
}

/// Scripts depend on the subjects and verdicts, so they differ from the names and severities in the other views.
fn finding_for(problem: &Problem) -> Finding {
    use ProblemKind::*;
    let by_severity = if problem.kind.is_alarm() { Verdict::Warn } else { Verdict::Note };
    let (what, verdict) = match problem.kind {
        Degraded if problem.is_own => ("store", Verdict::Fail),
        Mismatch if problem.is_own => ("upstream", Verdict::Warn),
        Identity => ("identity", Verdict::Fail),
        Clone => ("identity", by_severity),
        Degraded | Down | Address | Disabled => ("node", by_severity),
        Unreachable | Mismatch => ("upstream", by_severity),
        kind => (kind.name(), by_severity),
    };
    Finding { what, verdict, found: problem.in_full(), advice: problem.effect_and_advice() }
}

#[cfg(test)]
mod tests {
    use super::super::finding::format_findings;
    use super::*;
    use imirror_telemetry::status::{DownNode, NodeDownReason, NodeOfOtherSite, PeerStatusReport};

    #[test]
    fn each_health_problem_has_advice() {
        let mut status = Status::example();
        assert_eq!(
            health_findings(&status, &Health::default()).iter().map(|it| it.verdict).collect::<Vec<_>>(),
            [Verdict::Ok]
        );
        let other_site_node = |site: &str, name: &str| NodeOfOtherSite { site: site.into(), name: name.into() };
        status.site.neighbours =
            vec![other_site_node("a", "srv3"), other_site_node("a", "srv2"), other_site_node("b", "srv9")];
        let alone = format_findings(&health_findings(&status, &Health::default()));
        assert!(alone.contains("another site was found (srv2 and 1 more)"), "{alone}");
        assert!(alone.contains("another site was found (srv9)") && !alone.contains("warn"), "{alone}");
        assert_eq!(serde_json::json!(Verdict::Note), "ok");
        let name = "lab3".into();
        let id = "x".into();
        let address = "192.0.2.3:3142".into();
        let (details, today) = Default::default();
        status.site.down.push(DownNode {
            name,
            id,
            address,
            state: NodeDownReason::Missing,
            seconds: 300,
            details,
            today,
        });
        let with_peer_down = format_findings(&health_findings(&status, &Health::default()));
        assert!(!with_peer_down.contains("another site"), "its own is not forgotten: {with_peer_down}");
        let mut other = status.site.nodes[0].clone();
        (other.name, other.state) = ("lab2".into(), "suspect".into());
        other.report = Some(PeerStatusReport {
            health: Health { degraded: vec!["disk full".into()], ..Health::default() },
            ..PeerStatusReport::default()
        });
        status.site.nodes.push(other);
        let health = Health {
            degraded: vec!["read-only".into()],
            unreachable: vec!["example.org:80: refused".into()],
            checksum_mismatches: vec!["example.net:80: wrong digest".into()],
            ..Health::default()
        };
        insta::assert_snapshot!(format_findings(&health_findings(&status, &health)));
    }

    #[test]
    fn unresponsive_node_is_reported_as_failure() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("control.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || drop(listener.accept()));
        assert_eq!(check_running_node(&socket).0[0].verdict, Verdict::Fail);
    }
}
