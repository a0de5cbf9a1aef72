//! The result of a run, as lines of the form `TOOL KIND TEXT` for `scripts/setup/tools.sh`.

use std::fmt::{self, Display};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// This run sets up the tool or removes its setup.
    Selected,
    /// The path of a file that belongs to the tool after this run.
    File,
    /// A path that was written, linked or deleted, or would be in a dry run.
    Changed,
    /// The name of a systemd unit that did not exist before.
    Unit,
    /// The name of a registry, index or remote for which a test request through the local proxy and a node has
    /// succeeded.
    Cached,
    /// `SUBJECT: REASON` for content that bypasses the cache.
    Skipped,
    /// The reason why the setup has declined to configure the tool at all.
    Refused,
    /// Why the change failed. The tool's files are as they were before this run.
    Failed,
    /// A sentence for the administrator.
    Note,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    lines: Vec<(&'static str, Kind, String)>,
}

impl Report {
    pub(super) fn add(&mut self, tool: &'static str, kind: Kind, text: impl Display) {
        // Replace control characters. The text can quote files and the output of programs, and must not add lines to
        // the report or send escape sequences to the terminal.
        let text = format!("{text:#}").replace(char::is_control, " ");
        self.lines.push((tool, kind, text));
    }

    pub(super) fn append(&mut self, other: Self) {
        self.lines.extend(other.lines);
    }

    #[cfg(test)]
    pub(super) fn texts(&self, tool: &str, kind: Kind) -> Vec<&str> {
        let lines = self.lines.iter().filter(|line| line.0 == tool && line.1 == kind);
        lines.map(|(_, _, text)| text.as_str()).collect()
    }
}

impl Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (tool, kind, text) in &self.lines {
            writeln!(formatter, "{tool} {} {text}", format!("{kind:?}").to_lowercase())?;
        }
        Ok(())
    }
}
