//! Sets up tools and removes their setup. If a tool fails, all files are restored, and the run is repeated without it.

use anyhow::{Context, Result, ensure};

use super::changes::{ChangeSet, PlannedTool};
use super::inventory::InstalledFiles;
use super::journal::{restore_from_journal, write_journal};
use super::machine::Machine;
use super::plan::Plan;
use super::report::{Kind, Report};
use super::verify::ProxyUnderTest;
use super::{TOOLS, Tool, units};

/// One run of `imirror client setup`, `undo` or `status`.
pub(super) struct SetupRun<'a> {
    pub(super) machine: &'a Machine<'a>,
    pub(super) inventory: &'a InstalledFiles,
    /// The tools that were named with `--family`. If there are none, the run covers the default tools.
    pub(super) named: &'a [String],
    pub(super) is_dry_run: bool,
}

/// The tools whose change has failed, each with the reason.
type ToolFailures = Vec<(&'static str, String)>;

impl SetupRun<'_> {
    pub(super) fn set_up(&self) -> Result<(Report, ChangeSet)> {
        self.recover_from_crash()?;
        let mut report = Report::default();
        // All tools share the local proxy, so all of them migrate from the Python proxy of earlier releases at once.
        let is_migration = self.machine.exists(units::LEGACY_PROXY_PATH);
        let mut plans = Vec::new();
        for &tool in TOOLS {
            let name = tool.name();
            let (is_installed, is_set_up) = (tool.is_installed(self.machine), self.inventory.is_set_up(name));
            let is_selected = match tool.opt_in_cost() {
                _ if is_set_up => self.is_tool_selected(tool) || is_migration,
                Some(cost) if self.named.is_empty() => {
                    if tool.is_offered(self.machine) {
                        let offer = format!("To cache {name} too, run `imirror-setup --family {name}`. {cost}");
                        report.add(name, Kind::Note, offer);
                    }
                    false
                }
                _ => is_installed && self.is_tool_selected(tool),
            };
            if is_selected {
                let plan = self.checked_plan(tool).unwrap_or_else(|reason| {
                    report.add(name, Kind::Refused, reason);
                    Plan::default()
                });
                plan.skipped.iter().for_each(|skipped| report.add(name, Kind::Skipped, skipped));
                plans.push((tool, plan));
            }
        }
        self.apply_plans(plans, report)
    }

    pub(super) fn undo(&self) -> Result<(Report, ChangeSet)> {
        self.recover_from_crash()?;
        let plans = self.selected_tools_that_are_set_up().map(|tool| (tool, Plan::default())).collect();
        self.apply_plans(plans, Report::default())
    }

    /// Tests the installed setup without changing or starting anything.
    pub(super) fn status(&self) -> Report {
        let mut report = Report::default();
        let proxy = ProxyUnderTest::connect_to_installed(self.machine);
        for tool in self.selected_tools_that_are_set_up() {
            let result = match &proxy {
                Ok(proxy) => tool.plan(self.machine).and_then(|plan| proxy.verify_tool(tool, &plan, &mut report)),
                Err(error) => Err(anyhow::anyhow!("{error:#}")),
            };
            if let Err(reason) = result {
                report.add(tool.name(), Kind::Failed, reason);
            }
        }
        report
    }

    fn recover_from_crash(&self) -> Result<()> {
        if self.is_dry_run { Ok(()) } else { restore_from_journal(self.machine) }
    }

    fn is_tool_selected(&self, tool: &dyn Tool) -> bool {
        self.named.is_empty() || self.named.iter().any(|name| name == tool.name())
    }

    fn selected_tools_that_are_set_up(&self) -> impl Iterator<Item = &'static dyn Tool> {
        TOOLS.iter().copied().filter(|tool| self.is_tool_selected(*tool) && self.inventory.is_set_up(tool.name()))
    }

    /// Returns the tool's plan. Fails if the tool or systemd is not installed, or if the plan would overwrite somebody
    /// else's file or edit a protected file.
    fn checked_plan(&self, tool: &dyn Tool) -> Result<Plan> {
        let machine = self.machine;
        ensure!(tool.is_installed(machine), "the tool is no longer installed");
        ensure!(units::is_systemd_installed(machine), "the local proxy requires systemd");
        let plan = tool.plan(machine)?;
        let own_paths: Vec<&str> = plan.files.keys().map(String::as_str).collect();
        for path in plan.files.keys().chain(units::shared_files(machine, &own_paths, &[]).keys()) {
            ensure!(
                !machine.has_foreign_file(path),
                "cannot write {path} because somebody else's file already exists there"
            );
        }
        for edit in &plan.edits {
            if machine.read(&edit.path)? != edit.text {
                machine.check_editable(&edit.path)?;
            }
        }
        Ok(plan)
    }

    fn apply_plans(&self, plans: Vec<(&'static dyn Tool, Plan)>, mut report: Report) -> Result<(Report, ChangeSet)> {
        let mut targets = Vec::new();
        for (tool, plan) in plans {
            report.add(tool.name(), Kind::Selected, "yes");
            match PlannedTool::new(self.machine, self.inventory, tool, plan) {
                Ok(target) => targets.push(target),
                Err(reason) => report.add(tool.name(), Kind::Failed, reason),
            }
        }
        loop {
            let set = ChangeSet::new(self.machine, self.inventory, &targets)?;
            let mut results = Report::default();
            let is_applied = !self.is_dry_run && !targets.is_empty();
            let failures = if is_applied { self.apply_and_verify(&targets, &set, &mut results)? } else { Vec::new() };
            if failures.is_empty() {
                if is_applied && set.files.is_empty() {
                    units::remove_runtime_files(self.machine);
                }
                report.append(results);
                self.describe_changes(&targets, &set, &mut report);
                return Ok((report, set));
            }
            restore_from_journal(self.machine)?;
            targets.retain(|target| failures.iter().all(|(name, _)| *name != target.tool.name()));
            failures.into_iter().for_each(|(name, reason)| report.add(name, Kind::Failed, reason));
        }
    }

    /// Applies the file changes, tests the tools, and returns the tools that have failed. Each failure names one of
    /// `targets`.
    fn apply_and_verify(&self, targets: &[PlannedTool], set: &ChangeSet, results: &mut Report) -> Result<ToolFailures> {
        let machine = self.machine;
        let blame = |is_affected: &dyn Fn(&PlannedTool) -> bool, error: anyhow::Error| -> Result<ToolFailures> {
            let affected = targets.iter().filter(|target| is_affected(target));
            let failures: ToolFailures = affected.map(|target| (target.tool.name(), format!("{error:#}"))).collect();
            if failures.is_empty() { Err(error) } else { Ok(failures) }
        };
        if !set.changes.is_empty() {
            write_journal(machine, set.changes.clone()).context("cannot write the setup's rollback journal")?;
        }
        for change in &set.changes {
            if let Err(error) = machine.replace(&change.path, change.after.as_ref()) {
                return blame(&|target| set.is_change_for_tool(change, target, self.inventory), error);
            }
        }
        let has_systemd = units::is_systemd_running(machine);
        let started = if has_systemd { units::apply_unit_changes(machine, &set.changes) } else { Ok(()) };
        // Skip the tests for an image under `--root`, and if this run only removes setups. A removal must succeed even
        // if the local proxy does not start for the remaining tools.
        if !machine.is_running_system || !targets.iter().any(PlannedTool::is_set_up) {
            return Ok(Vec::new());
        }
        let proxy = started.and_then(|()| match has_systemd {
            true => ProxyUnderTest::connect_to_installed(machine),
            false => ProxyUnderTest::start_temporary(machine, &set.changes),
        });
        let proxy = match proxy {
            Ok(proxy) => proxy,
            Err(error) => return blame(&PlannedTool::is_set_up, error),
        };
        let mut failures = Vec::new();
        for target in targets.iter().filter(|target| target.is_set_up()) {
            let name = target.tool.name();
            if let Err(reason) = proxy.verify_tool(target.tool, &target.plan, results) {
                failures.push((name, format!("{reason:#}")));
            } else if !has_systemd {
                results.add(name, Kind::Note, "systemd is not running, so the local proxy starts at the next boot.");
            }
        }
        Ok(failures)
    }

    fn describe_changes(&self, targets: &[PlannedTool], set: &ChangeSet, report: &mut Report) {
        for (name, files) in &set.files {
            files.iter().for_each(|path| report.add(name, Kind::File, path));
        }
        for target in targets {
            let name = target.tool.name();
            let changes: Vec<_> =
                set.changes.iter().filter(|change| set.is_change_for_tool(change, target, self.inventory)).collect();
            for change in &changes {
                report.add(name, Kind::Changed, &change.path);
                if let Some(unit) = units::unit_name(&change.path).filter(|_| change.before.is_none()) {
                    report.add(name, Kind::Unit, unit);
                }
            }
            if !changes.is_empty() && !self.is_dry_run {
                let after_edit = target.tool.note_after_edit().filter(|_| !target.edits.is_empty());
                let notes = target.plan.notes.iter().map(String::as_str).chain(after_edit);
                notes.for_each(|note| report.add(name, Kind::Note, note));
            }
        }
    }
}
