//! Turns the report of a run into finished messages, and appends them to files in the setup script's temporary
//! directory.
//!
//! `scripts/setup/messages.sh` prints the files `messages`, `notes`, `warnings`, `added`, `changed` and `cached`. After
//! a dry run, `previewed` has the paths that would change. `tools` has a line `TOOL CACHED_CONTENT` for each tool that
//! is set up. That file is written last: if it exists and the journal does not, the run has committed.
//! `scripts/setup/bypass.sh` counts the lines of `verdicts`.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};

use super::SUPPORTED_TOOLS;
use super::changes::FileChangeSet;
use super::journal::{delete_journal, restore_from_journal};
use super::report::{ReportLineKind as Kind, SetupReport};
use super::setup::SetupRun;
use super::tool::DEFAULT_GROUP;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Setup,
    Undo,
    Status,
}

/// The lines for the script, by file name.
#[derive(Default)]
pub(super) struct RunResults {
    lines: BTreeMap<&'static str, Vec<String>>,
    working_tools: Vec<String>,
    has_found_tool: bool,
}

impl RunResults {
    pub(super) fn new(action: Action, run: &SetupRun, report: &SetupReport, change_set: &FileChangeSet) -> Self {
        let mut results = Self::default();
        for (tool, kind, text) in report.lines() {
            results.has_found_tool |= matches!(kind, Kind::Selected | Kind::Skipped);
            let (file, line) = match kind {
                Kind::Failed if action == Action::Undo => ("messages", format!("Not reverted: {tool}: {text}")),
                Kind::Failed if action == Action::Status => {
                    ("messages", format!("Not cached: {tool}: {text}. Run imirror-setup to repair the setup"))
                }
                Kind::Failed if !run.is_dry_run && run.inventory.is_tool_set_up(tool) => {
                    ("warnings", format!("{tool}: the earlier settings were restored: {text}"))
                }
                Kind::Failed | Kind::Refused => ("messages", format!("Not cached: {tool}: {text}")),
                Kind::Skipped | Kind::Uncovered => ("messages", format!("Not cached: {text}")),
                Kind::Cached => ("cached", format!("{tool}: {text}")),
                Kind::Changed if !run.is_dry_run => ("changed", text.to_owned()),
                Kind::Unit if !run.is_dry_run => ("added", format!("systemd unit {text}")),
                Kind::Drawback => ("notes", format!("Drawbacks of caching {tool}: {text}")),
                Kind::Note => ("notes", text.to_owned()),
                Kind::Selected | Kind::Found | Kind::Changed | Kind::Unit => continue,
            };
            if let Some(verdict) = report.verdict(kind, text) {
                results.add("verdicts", format!("{verdict} {tool} {line}"));
            }
            results.add(file, line);
        }
        for tool in report.tools_with(Kind::Selected) {
            let is_broken = action == Action::Status && report.tools_with(Kind::Failed).contains(&tool);
            if change_set.files.contains_key(tool) && !is_broken {
                results.working_tools.push(format!("{tool} {}", report.line_texts(tool, Kind::Cached).join(", ")));
            }
        }
        if run.is_dry_run {
            results.lines.entry("previewed").or_default();
            for change in &change_set.changes {
                results.add("previewed", change.path.clone());
            }
        }
        if action != Action::Undo {
            results.describe_other_tools(run, report);
        }
        results
    }

    /// Names the tools that were requested but not found, and those that were found but not requested.
    fn describe_other_tools(&mut self, run: &SetupRun, report: &SetupReport) {
        let is_requested = |name: &str| run.requested_tools.iter().any(|requested| requested == name);
        for tool in SUPPORTED_TOOLS {
            let name = tool.name();
            if is_requested(name) && report.lines().all(|line| line.0 != name) {
                let reason = if tool.is_selected_by(DEFAULT_GROUP) {
                    "it has no remote repositories"
                } else {
                    "it was not found in a place that only root can change"
                };
                self.add("messages", format!("Skipped: {name} is not installed: {reason}"));
            }
        }
        let found = report.tools_with(Kind::Found);
        if !found.is_empty() && (run.requested_tools.is_empty() || is_requested(DEFAULT_GROUP)) {
            let names = found.join(", ");
            let options = found.join(" --family ");
            let note = format!(
                "Also found, and set up only on request: {names}. To add them, run:\n  imirror-setup --family \
                 {options}\nFor pip, uv, conda, pixi, Go and Hugging Face, `imirror-exec COMMAND` uses the cache \
                 without changing any settings."
            );
            self.add("notes", note);
        }
    }

    fn add(&mut self, file: &'static str, line: String) {
        let lines = self.lines.entry(file).or_default();
        if !lines.contains(&line) {
            lines.push(line);
        }
    }

    /// Writes the results to `directory` and commits the run. With `requires_tool`, reverts the run instead if it has
    /// found tools and none of them works.
    pub(super) fn conclude(&self, run: &SetupRun, directory: &Path, requires_tool: bool) -> Result<()> {
        for warning in self.lines.get("warnings").into_iter().flatten() {
            writeln!(io::stdout(), "imirror: warning: {warning}")?;
        }
        for (name, lines) in &self.lines {
            append_lines(&directory.join(name), lines)?;
        }
        let is_success = !(requires_tool && self.has_found_tool && self.working_tools.is_empty());
        if is_success {
            append_lines(&directory.join("tools"), &self.working_tools)?;
        }
        if run.is_dry_run {
            return Ok(());
        }
        if is_success { delete_journal(run.machine) } else { restore_from_journal(run.machine) }
    }
}

fn append_lines(path: &Path, lines: &[String]) -> Result<()> {
    let text: String = lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
    let file = OpenOptions::new().append(true).create(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}
