//! Complaints of the running node about itself and its site, each with advice.

use std::path::Path;
use std::time::Duration;

use super::{Finding, fail, ok, warn};
use crate::cli::control;
use crate::cli::screen::duration;
use crate::telemetry::status::{Health, Status};

/// A node that says nothing for so long is in trouble itself.
const PATIENCE: Duration = Duration::from_secs(10);

/// Asks the node at this socket.
pub(super) fn examine(socket: &Path) -> Vec<Finding> {
    let ask = |path| control::ask_within(socket, "GET", path, Some(PATIENCE));
    let told = || {
        let status: Status = crate::cli::understood(ask("/-/api/status")?)?;
        let health: Health = crate::cli::understood(ask("/-/api/health")?)?;
        anyhow::Ok((status, health))
    };
    match told() {
        Ok((status, health)) => judge(&status, &health),
        Err(error) => {
            let advice = "`journalctl -u imirror` may say why; `systemctl restart imirror` starts it anew.";
            vec![fail("running node", format!("{error:#}"), advice)]
        }
    }
}

fn judge(status: &Status, health: &Health) -> Vec<Finding> {
    let mut findings = Vec::new();
    for reason in &health.degraded {
        let advice = "Make room on the disk, or mount it so that the node can write. Until then files are passed on and not stored.";
        findings.push(fail("store", reason, advice));
    }
    for server in &health.unreachable {
        let advice = "Is the uplink up, the server's name right, and does the proxy on the way permit it? The node asks it again by itself. Until \
                      it answers, clients get what is stored, and the rest from other mirrors.";
        findings.push(warn("upstream", server, advice));
    }
    for node in &status.site.gone {
        let ago = duration(Duration::from_secs(node.seconds));
        let found = format!("{} has been missing for {ago}; it was at {}", node.name, node.address);
        findings.push(warn(
            "node",
            found,
            "`systemctl status imirror` on that machine says why, if the machine is up.",
        ));
    }
    for node in status.site.nodes.iter().filter(|node| node.state == "suspect") {
        let found = format!("{} at {} is a member, and there is no connection with it", node.name, node.address);
        findings.push(warn("node", found, "Let UDP on its port pass in both directions."));
    }
    for (node, reason) in status.others_degraded() {
        findings.push(warn("node", format!("{node}: {reason}"), "Run `imirror doctor` on that machine."));
    }
    if !status.has_others() {
        let advice = "Type what it prints on this machine. If the two are to stay apart, nothing has to be done.";
        findings.extend(status.site.other_sites().into_iter().map(|found| warn("other site", found, advice)));
    }
    if findings.is_empty() {
        findings.push(ok("running node", "complains of nothing"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::{Verdict, screen};
    use super::*;
    use crate::telemetry::status::{Gone, Neighbour, Report};

    #[test]
    fn each_complaint_of_status_comes_with_advice() {
        let mut status = Status::example();
        assert_eq!(judge(&status, &Health::default()).iter().map(|it| it.verdict).collect::<Vec<_>>(), [Verdict::Ok]);
        let neighbour = |site: &str, name: &str| Neighbour { site: site.into(), name: name.into() };
        status.site.neighbours = vec![neighbour("a", "srv3"), neighbour("a", "srv2"), neighbour("b", "srv9")];
        let alone = screen(&judge(&status, &Health::default()));
        assert!(
            alone.contains("another site was found (srv2 and 1 more). To join it, run `imirror site show` there"),
            "{alone}"
        );
        assert!(alone.contains("another site was found (srv9). To join it"), "{alone}");
        let (name, id, address) = ("lab3".into(), "x".into(), "192.0.2.3:3142".into());
        status.site.gone.push(Gone { name, id, address, seconds: 300 });
        let left_alone = screen(&judge(&status, &Health::default()));
        assert!(!left_alone.contains("another site"), "its own is not forgotten: {left_alone}");
        let mut other = status.site.nodes[0].clone();
        (other.name, other.state) = ("lab2".into(), "suspect".into());
        other.report = Some(Report { degraded: vec!["disk full".into()], ..Report::default() });
        status.site.nodes.push(other);
        let health = Health { degraded: vec!["read-only".into()], unreachable: vec!["example.org:80: refused".into()] };
        insta::assert_snapshot!(screen(&judge(&status, &health)));
    }

    #[test]
    fn a_node_that_does_not_answer_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("control.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        std::thread::spawn(move || drop(listener.accept()));
        assert_eq!(examine(&socket)[0].verdict, Verdict::Fail);
    }
}
