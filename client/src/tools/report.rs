//! What `imirror client setup`, `undo` and `status` have found and done. `results` turns a report into messages.

use std::collections::BTreeMap;
use std::fmt::Display;

use imirror_common::privacy::redact_secrets_in_urls;

use super::exclusions::EXCLUDED_REASON;

pub(super) const UNINSTALLED_REASON: &str = "the tool is no longer installed";
pub(super) const NO_SYSTEMD_REASON: &str = "the local proxy requires systemd";
pub(super) const NO_CRI_REASON: &str =
    "disables the CRI plugin, so this containerd does not pull images for Kubernetes";

/// The endings of the refusals that leave the administrator nothing to repair.
const UNSUPPORTED_REASONS: [&str; 3] = [UNINSTALLED_REASON, NO_SYSTEMD_REASON, NO_CRI_REASON];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportLineKind {
    /// This run sets up the tool or removes its setup.
    Selected,
    /// The tool is installed, but is set up only on request.
    Found,
    /// A path that was written, linked or deleted, or would be in a dry run.
    Changed,
    /// The name of a systemd unit that this run has added.
    Unit,
    /// The name of a registry, index or remote for which a test request through the local proxy and a node has
    /// succeeded.
    Cached,
    /// `SUBJECT: REASON` for content that bypasses the cache.
    Skipped,
    /// `SUBJECT: REASON` for a source of updates that bypasses the cache and belongs to none of this run's tools.
    Uncovered,
    /// The reason why the setup has declined to configure the tool at all.
    Refused,
    /// Why the tool's setup, undo or test failed. The tool's files are as they were before this run.
    Failed,
    /// The drawbacks of a tool that is set up only on request, and that this run adds.
    Drawback,
    /// A hint for the administrator, such as a reminder to restart a service.
    Note,
}

/// A reason for an unintended bypass. `scripts/setup/bypass.sh` has the same names in lower case.
#[derive(Debug, Clone, Copy)]
pub(super) enum BypassReason {
    Refused,
    Upstream,
    Hosts,
    Hook,
    Incomplete,
}

#[derive(Debug, Default)]
pub(super) struct SetupReport {
    lines: Vec<(&'static str, ReportLineKind, String)>,
    /// The reasons for the unintended ones among the [`ReportLineKind::Skipped`] lines, by their text.
    unintended: BTreeMap<String, BypassReason>,
}

impl SetupReport {
    pub(super) fn add(&mut self, tool: &'static str, kind: ReportLineKind, text: impl Display) {
        // Replace control characters. The text can quote files and the output of programs, and must not add lines to
        // the report or send escape sequences to the terminal.
        let text = redact_secrets_in_urls(&format!("{text:#}")).replace(char::is_control, " ");
        self.lines.push((tool, kind, text));
    }

    /// Adds a [`ReportLineKind::Skipped`] line for content that the setup is meant to cache.
    pub(super) fn add_bypass(&mut self, tool: &'static str, reason: BypassReason, text: impl Display) {
        self.add(tool, ReportLineKind::Skipped, text);
        self.unintended.extend(self.lines.last().map(|(_, _, text)| (text.clone(), reason)));
    }

    /// Returns how the setup script counts a line, if at all. Content that the setup leaves alone because of the tool's
    /// own settings is unsupported. The refusal of a whole tool is unintended, unless there is nothing to repair.
    pub(super) fn verdict(&self, kind: ReportLineKind, text: &str) -> Option<String> {
        if let Some(reason) = self.unintended.get(text) {
            return Some(format!("{reason:?}").to_lowercase());
        }
        let verdict = match kind {
            ReportLineKind::Cached => "cached",
            ReportLineKind::Skipped | ReportLineKind::Refused if text.contains(EXCLUDED_REASON) => "excluded",
            ReportLineKind::Refused if UNSUPPORTED_REASONS.iter().any(|it| text.ends_with(*it)) => "unsupported",
            ReportLineKind::Failed | ReportLineKind::Refused => "hook",
            ReportLineKind::Skipped => "unsupported",
            _ => return None,
        };
        Some(verdict.into())
    }

    pub(super) fn remove(&mut self, tool: &str, kind: ReportLineKind) {
        self.lines.retain(|line| (line.0, line.1) != (tool, kind));
    }

    pub(super) fn append(&mut self, other: Self) {
        self.lines.extend(other.lines);
        self.unintended.extend(other.unintended);
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = (&'static str, ReportLineKind, &str)> {
        self.lines.iter().map(|(tool, kind, text)| (*tool, *kind, text.as_str()))
    }

    /// Returns the tool of each line of this kind.
    pub(super) fn tools_with(&self, kind: ReportLineKind) -> Vec<&'static str> {
        self.lines().filter(|line| line.1 == kind).map(|line| line.0).collect()
    }

    pub(super) fn line_texts(&self, tool: &str, kind: ReportLineKind) -> Vec<&str> {
        let lines = self.lines.iter().filter(|line| line.0 == tool && line.1 == kind);
        lines.map(|(_, _, text)| text.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_count_as_unintended_bypasses() {
        let mut test = SetupReport::default();
        test.add_bypass("pip", BypassReason::Hosts, "example.org: another\naddress");
        let mut report = SetupReport::default();
        report.append(test);
        report.add("flatpak", ReportLineKind::Skipped, format!("apps: {EXCLUDED_REASON}"));
        for kind in [ReportLineKind::Refused, ReportLineKind::Failed, ReportLineKind::Uncovered, ReportLineKind::Cached]
        {
            report.add("podman", kind, "text");
        }
        report.add("docker", ReportLineKind::Refused, UNINSTALLED_REASON);
        report.add("flatpak", ReportLineKind::Refused, NO_SYSTEMD_REASON);
        report.add("containerd", ReportLineKind::Refused, format!("/etc/containerd/config.toml {NO_CRI_REASON}"));
        let verdicts: Vec<_> = report.lines().filter_map(|(_, kind, text)| report.verdict(kind, text)).collect();
        assert_eq!(
            verdicts,
            ["hosts", "excluded", "hook", "hook", "cached", "unsupported", "unsupported", "unsupported"]
        );
    }
}
