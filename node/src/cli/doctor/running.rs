//! Reports the problems that the running node has detected in itself and its site, each with a remedy.

use std::path::Path;
use std::time::Duration;

use super::{Finding, failure_finding, ok_finding, warning_finding};
use crate::cli::control;
use crate::telemetry::status::{Health, NodeDownReason, Status, TwinOutcome};
use crate::web::endpoint::Endpoint;

/// The timeout for status requests to the running node. If the node takes longer, `imirror doctor` reports a failure.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries the node at the control socket `socket` for its status and health, and returns a finding for each problem.
pub(super) fn check_running_node(socket: &Path) -> Vec<Finding> {
    let get = |path| control::request_with_timeout(socket, "GET", path, Some(STATUS_REQUEST_TIMEOUT));
    let fetch_status = || {
        let status: Status = crate::cli::parse_node_response(get(Endpoint::Status.path())?)?;
        let health: Health = crate::cli::parse_node_response(get(Endpoint::HealthReport.path())?)?;
        anyhow::Ok((status, health))
    };
    match fetch_status() {
        Ok((status, health)) => health_findings(&status, &health),
        Err(error) => {
            let advice =
                "Check `journalctl -u imirror` for errors, and restart the node with `systemctl restart imirror`.";
            vec![failure_finding("running node", format!("{error:#}"), advice)]
        }
    }
}

fn health_findings(status: &Status, health: &Health) -> Vec<Finding> {
    let mut findings = Vec::new();
    for reason in &health.degraded {
        let advice =
            "Free some disk space, or remount the disk read-write. Until then, files are served but not cached.";
        findings.push(failure_finding("store", reason, advice));
    }
    for server in &health.unreachable {
        let advice = "Check the internet connection, the server's host name, `[upstream] proxy` and the proxy's rules. The \
         node retries automatically. Meanwhile, clients get cached files, and other files from other mirrors.";
        findings.push(warning_finding("upstream", server, advice));
    }
    for server in &health.checksum_mismatches {
        let advice = "The server responds, but sent a wrong file. The node tries other mirrors first. If this continues, \
         tell the server's operator or use another mirror.";
        findings.push(warning_finding("upstream", format!("checksum mismatch at {server}"), advice));
    }
    for node in &status.site.down {
        let verb = if node.state == NodeDownReason::Missing { "has been " } else { "" };
        let found = format!("{} {verb}{}; its address was {}", node.name, node.describe_state(), node.address);
        let advice =
            "Run `systemctl status imirror` on that machine. If it is gone for good, run `imirror nodes remove NODE`.";
        findings.push(warning_finding("node", found, advice));
    }
    for node in status.site.nodes.iter().filter(|node| node.state == "suspect") {
        let found = format!("{} at {} belongs to the site but is not connected to this node", node.name, node.address);
        findings.push(warning_finding("node", found, "Allow UDP on its port in both directions."));
    }
    for (node, reason) in status.degraded_peers() {
        findings.push(warning_finding("node", format!("{node}: {reason}"), "Run `imirror doctor` on that machine."));
    }
    if !status.has_peers() {
        findings.extend(
            status.site.describe_other_discovered_sites().into_iter().map(|found| ok_finding("other site", found)),
        );
    }
    findings.extend(status.site.twin.as_ref().map(|twin| match twin.outcome {
        TwinOutcome::KeptIdentity | TwinOutcome::TookNewIdentity => ok_finding("identity", twin.describe()),
        TwinOutcome::Failed(_) => {
            failure_finding("identity", twin.describe(), "Make the state directory writable, and restart the node.")
        }
    }));
    if findings.is_empty() {
        findings.push(ok_finding("running node", "reports no problems"));
    }
    findings.extend(status.site_client_notes().iter().map(|note| ok_finding("client", note.describe())));
    findings
}

#[cfg(test)]
mod tests {
    use super::super::{Verdict, format_findings};
    use super::*;
    use crate::telemetry::status::{DownNode, NodeOfOtherSite, PeerStatusReport};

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
        let (name, id, address) = ("lab3".into(), "x".into(), "192.0.2.3:3142".into());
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
        };
        insta::assert_snapshot!(format_findings(&health_findings(&status, &health)));
    }

    #[test]
    fn unresponsive_node_is_reported_as_failure() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("control.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || drop(listener.accept()));
        assert_eq!(check_running_node(&socket)[0].verdict, Verdict::Fail);
    }
}
