//! The result of one check, and its form in the terminal and in JSON.

use imirror_telemetry::status::ProblemKind;
use imirror_telemetry::text::replace_control_characters;
use serde::Serialize;

/// The column in which the text and the advice of a finding start.
pub(in crate::cli) const TEXT_COLUMN: usize = 22;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Ok,
    /// Information that needs no action. Scripts know only the other verdicts.
    #[serde(rename = "ok")]
    Note,
    Warn,
    Fail,
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct Finding {
    /// The subject of the check.
    #[serde(serialize_with = "serialize_subject")]
    pub(super) what: &'static str,
    pub(super) verdict: Verdict,
    /// What the check found, and why that matters.
    pub(super) found: String,
    /// The remedy, or an empty string if there is nothing to do.
    pub(super) advice: String,
}

/// Writes the subject of a finding as JSON. Scripts select findings by subject, so the JSON keeps the spelling of the
/// first release.
fn serialize_subject<S: serde::Serializer>(subject: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(match subject {
        "cache directory" => "cache folder",
        "state directory" => "state folder",
        "disk space" => "room",
        other => other,
    })
}

impl Finding {
    /// Returns the problem and its remedy, or `None` if the check passed.
    pub(in crate::cli) fn describe_problem(&self) -> Option<String> {
        matches!(self.verdict, Verdict::Warn | Verdict::Fail)
            .then(|| format!("{}: {}. {}", self.what, self.found, self.advice))
    }

    /// Like [`Self::describe_problem`], but includes the notes about a firewall, which a new node has yet to open, and
    /// about a site that it could join.
    pub(in crate::cli) fn describe_for_new_node(&self) -> Option<String> {
        if ["firewall", ProblemKind::OtherSite.name()].contains(&self.what) && self.verdict == Verdict::Note {
            return Some(format!("{}: {}. {}", self.what, self.found, self.advice));
        }
        self.describe_problem()
    }
}

pub(in crate::cli) fn has_no_failed_check(findings: &[Finding]) -> bool {
    findings.iter().all(|finding| finding.verdict != Verdict::Fail)
}

pub(in crate::cli) fn format_findings(findings: &[Finding]) -> String {
    let lines = findings.iter().map(|finding| {
        let mark = match finding.verdict {
            Verdict::Ok => "ok  ",
            Verdict::Note => "note",
            Verdict::Warn => "warn",
            Verdict::Fail => "FAIL",
        };
        let advice: String = finding.advice.lines().map(|line| format!("{:TEXT_COLUMN$}{line}\n", "")).collect();
        format!("{mark}  {:<15} {}\n{advice}", finding.what, replace_control_characters(&finding.found))
    });
    lines.collect()
}

pub(super) fn ok_finding(subject: &'static str, found: impl Into<String>) -> Finding {
    Finding { what: subject, verdict: Verdict::Ok, found: found.into(), advice: String::new() }
}

/// Builds a finding about something that may need attention, although no test or request has failed.
pub(super) fn note_finding(subject: &'static str, found: impl Into<String>, advice: &'static str) -> Finding {
    Finding { what: subject, verdict: Verdict::Note, found: found.into(), advice: advice.into() }
}

pub(super) fn warning_finding(subject: &'static str, found: impl Into<String>, advice: &'static str) -> Finding {
    Finding { what: subject, verdict: Verdict::Warn, found: found.into(), advice: advice.into() }
}

pub(super) fn failure_finding(subject: &'static str, found: impl Into<String>, advice: &'static str) -> Finding {
    Finding { what: subject, verdict: Verdict::Fail, found: found.into(), advice: advice.into() }
}
