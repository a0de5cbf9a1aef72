//! Points tools such as podman and pip at the local proxy, and undoes that. If the setup of one tool fails, all files
//! are restored, and the run is repeated without that tool.

use anyhow::{Context, Result, ensure};

use super::changes::{FileChangeSet, ToolWithPlan};
use super::inventory::InstalledFiles;
use super::journal::{restore_from_journal, write_rollback_journal};
use super::machine::Machine;
use super::report::{BypassReason, NO_SYSTEMD_REASON, ReportLineKind, SetupReport, UNINSTALLED_REASON};
use super::tool::{ALL_GROUP, DEFAULT_GROUP, Tool, ToolSetupPlan};
use super::verify::ProxyUnderTest;
use super::{SUPPORTED_TOOLS, units};

/// One run of `imirror client setup`, `undo` or `status`.
pub(super) struct SetupRun<'a> {
    pub(super) machine: &'a Machine<'a>,
    pub(super) inventory: &'a InstalledFiles,
    /// The tools and groups that were named with `--family`. If there are none, the run covers Flatpak, OSTree, and the
    /// tools that are already set up.
    pub(super) requested_tools: &'a [String],
    pub(super) is_dry_run: bool,
    /// Whether to leave out the tools that failed their test during the last setup, and would probably fail again.
    /// `--status` and `--check` set this, because they describe the installed setup.
    pub(super) skips_failed_tools: bool,
}

/// The tools whose setup or undo has failed, each with the reason.
type ToolFailures = Vec<(&'static str, String)>;

impl SetupRun<'_> {
    pub(super) fn set_up(&self) -> Result<(SetupReport, FileChangeSet)> {
        self.recover_from_crash()?;
        let mut report = SetupReport::default();
        let mut plans = Vec::new();
        for &tool in SUPPORTED_TOOLS {
            let name = tool.name();
            let is_installed = tool.is_installed(self.machine);
            let is_set_up = self.inventory.is_tool_set_up(name);
            let is_opt_in = tool.opt_in_drawback().is_some();
            let is_selected = if is_set_up {
                self.is_tool_selected(tool)
            } else {
                is_installed && self.is_tool_selected(tool) && !(is_opt_in && self.requested_tools.is_empty())
            };
            if is_opt_in && !is_set_up && !is_selected && tool.should_suggest_opt_in(self.machine) {
                report.add(name, ReportLineKind::Found, "yes");
            }
            if let Some(failure) = self.inventory.last_failure(name)
                && is_selected
                && self.skips_failed_tools
            {
                let reason = format!("{failure} (at the last setup; run imirror-setup to repeat the test)");
                report.add_bypass(name, BypassReason::Hook, reason);
            } else if is_selected {
                let plan = self.plan_and_check_preconditions(tool).unwrap_or_else(|reason| {
                    report.add(name, ReportLineKind::Refused, reason);
                    ToolSetupPlan::default()
                });
                for skipped in &plan.skipped {
                    report.add(name, ReportLineKind::Skipped, skipped);
                }
                if is_set_up && self.skips_failed_tools {
                    for line in plan.pending.values() {
                        report.add_bypass(name, BypassReason::Incomplete, line);
                    }
                }
                plans.push((tool, plan));
            }
        }
        self.apply_plans(plans, report)
    }

    pub(super) fn undo(&self) -> Result<(SetupReport, FileChangeSet)> {
        self.recover_from_crash()?;
        let plans = self.selected_tools_that_are_set_up().map(|tool| (tool, ToolSetupPlan::default())).collect();
        self.apply_plans(plans, SetupReport::default())
    }

    /// Tests the installed setup without changing or starting anything.
    pub(super) fn status(&self) -> SetupReport {
        let mut report = SetupReport::default();
        let proxy = ProxyUnderTest::connect_to_systemd_service(self.machine);
        for tool in self.selected_tools_that_are_set_up() {
            let result = match &proxy {
                Ok(proxy) => tool.plan(self.machine).and_then(|mut plan| {
                    units::check_settings_are_visible(self.machine, &plan.files)?;
                    ensure!(!tool.needs_restart(self.machine), "its service has not been restarted since the setup");
                    plan.test_requests.retain(|request| !plan.pending.contains_key(&request.name()));
                    proxy.test_tool_setup(tool, &plan, &mut report)
                }),
                Err(error) => Err(anyhow::anyhow!("{error:#}")),
            };
            if let Err(reason) = result {
                report.add(tool.name(), ReportLineKind::Failed, reason);
            }
        }
        report
    }

    fn recover_from_crash(&self) -> Result<()> {
        if self.is_dry_run { Ok(()) } else { restore_from_journal(self.machine) }
    }

    /// Returns whether the run is about the whole machine's updates, and not only about some named tools.
    pub(super) fn covers_default_group(&self) -> bool {
        self.requested_tools.is_empty()
            || self.requested_tools.iter().any(|name| name == DEFAULT_GROUP || name == ALL_GROUP)
    }

    fn is_tool_selected(&self, tool: &dyn Tool) -> bool {
        let is_set_up = self.inventory.is_tool_set_up(tool.name());
        let selects = |name: &String| tool.is_selected_by(name) || (name == ALL_GROUP && is_set_up);
        self.requested_tools.is_empty() || self.requested_tools.iter().any(selects)
    }

    fn selected_tools_that_are_set_up(&self) -> impl Iterator<Item = &'static dyn Tool> {
        SUPPORTED_TOOLS
            .iter()
            .copied()
            .filter(|tool| self.is_tool_selected(*tool) && self.inventory.is_tool_set_up(tool.name()))
    }

    /// Returns the tool's plan. Fails if the tool or systemd is not installed, or if the plan would overwrite somebody
    /// else's file or edit a protected file, or write to a directory that a user controls.
    fn plan_and_check_preconditions(&self, tool: &dyn Tool) -> Result<ToolSetupPlan> {
        let machine = self.machine;
        ensure!(tool.is_installed(machine), UNINSTALLED_REASON);
        ensure!(units::is_systemd_installed(machine), NO_SYSTEMD_REASON);
        let plan = tool.plan(machine)?;
        let own_paths: Vec<&str> = plan.files.keys().map(String::as_str).collect();
        for path in plan.files.keys().chain(units::files_shared_between_tools(machine, &own_paths, &[]).keys()) {
            machine.host_path_no_follow(path)?;
            ensure!(
                !machine.has_non_imirror_file(path),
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

    fn apply_plans(
        &self,
        plans: Vec<(&'static dyn Tool, ToolSetupPlan)>,
        mut report: SetupReport,
    ) -> Result<(SetupReport, FileChangeSet)> {
        let mut targets = Vec::new();
        for (tool, plan) in plans {
            report.add(tool.name(), ReportLineKind::Selected, "yes");
            let is_removed = !self.is_dry_run && plan.files.is_empty() && self.inventory.is_tool_set_up(tool.name());
            let idle = if is_removed { tool.wait_until_idle(self.machine) } else { Ok(()) };
            match idle.and_then(|()| ToolWithPlan::new(self.machine, self.inventory, tool, plan)) {
                Ok(target) => targets.push(target),
                Err(reason) => report.add(tool.name(), ReportLineKind::Failed, reason),
            }
        }
        loop {
            let mut change_set = FileChangeSet::new(self.machine, self.inventory, &targets)?;
            change_set.add_file_list_changes(self.machine, self.inventory, self.file_list_with_failures(&report));
            let mut test_report = SetupReport::default();
            let has_work = !targets.is_empty() || !change_set.changes.is_empty();
            let is_applied = has_work && !self.is_dry_run;
            let failures = if is_applied {
                self.apply_changes_and_test_tools(&targets, &change_set, &mut test_report)?
            } else {
                Vec::new()
            };
            if failures.is_empty() {
                if is_applied && change_set.files.is_empty() {
                    units::remove_runtime_files(self.machine);
                }
                report.append(test_report);
                if is_applied {
                    self.restart_outdated_daemons(&targets, &mut report);
                }
                self.add_changes_to_report(&targets, &change_set, &mut report);
                return Ok((report, change_set));
            }
            restore_from_journal(self.machine)?;
            targets.retain(|target| failures.iter().all(|(name, _)| *name != target.tool.name()));
            for (name, reason) in failures {
                report.add(name, ReportLineKind::Failed, reason);
            }
        }
    }

    /// Runs after all tests have passed, so that a rollback never leaves a daemon with settings that were reverted.
    fn restart_outdated_daemons(&self, targets: &[ToolWithPlan], report: &mut SetupReport) {
        for target in targets.iter().filter(|target| target.tool.needs_restart(self.machine)) {
            if let Err(reason) = target.tool.restart(self.machine) {
                let name = target.tool.name();
                report.remove(name, ReportLineKind::Cached);
                let line = format!("{name}: its service still has the earlier settings: {reason:#}");
                if target.will_be_set_up() {
                    report.add_bypass(name, BypassReason::Incomplete, line);
                } else {
                    report.add(name, ReportLineKind::Note, line);
                }
            }
        }
    }

    /// Returns the list of installed files with the reasons why this run could not add tools.
    fn file_list_with_failures(&self, report: &SetupReport) -> InstalledFiles {
        let mut list = self.inventory.clone();
        for name in report.tools_with(ReportLineKind::Selected) {
            let reason = report.line_texts(name, ReportLineKind::Failed).pop();
            list.set_last_failure(name, if self.inventory.is_tool_set_up(name) { None } else { reason });
        }
        list
    }

    /// Applies the file changes in `change_set` and tests each tool in `targets`. Returns the name and the error of
    /// each of those tools that has failed.
    fn apply_changes_and_test_tools(
        &self,
        targets: &[ToolWithPlan],
        change_set: &FileChangeSet,
        test_report: &mut SetupReport,
    ) -> Result<ToolFailures> {
        let machine = self.machine;
        let fail_affected_tools = |is_affected: &dyn Fn(&ToolWithPlan) -> bool,
                                   error: anyhow::Error|
         -> Result<ToolFailures> {
            let affected = targets.iter().filter(|target| is_affected(target));
            let failures: ToolFailures = affected.map(|target| (target.tool.name(), format!("{error:#}"))).collect();
            if failures.is_empty() { Err(error) } else { Ok(failures) }
        };
        if !change_set.changes.is_empty() {
            write_rollback_journal(machine, change_set.changes.clone())
                .context("cannot write the setup's rollback journal")?;
        }
        for change in &change_set.changes {
            if let Err(error) = machine.replace_or_delete(&change.path, change.after.as_ref()) {
                return fail_affected_tools(
                    &|target| change_set.is_change_for_tool(change, target, self.inventory),
                    error,
                );
            }
        }
        let has_systemd = units::is_systemd_running(machine);
        let start_result = if has_systemd { units::apply_unit_changes(machine, &change_set.changes) } else { Ok(()) };
        // Skip the tests if the target is a system image under `--root`, or if this run only undoes setups. An undo
        // must succeed even if the local proxy does not start for the remaining tools.
        if !machine.is_running_system || !targets.iter().any(ToolWithPlan::will_be_set_up) {
            return Ok(Vec::new());
        }
        let proxy = start_result.and_then(|()| {
            if has_systemd {
                ProxyUnderTest::connect_to_systemd_service(machine).map(ProxyUnderTest::allow_service_restart)
            } else {
                ProxyUnderTest::start_temporary(machine)
            }
        });
        let proxy = match proxy {
            Ok(proxy) => proxy,
            Err(error) => return fail_affected_tools(&ToolWithPlan::will_be_set_up, error),
        };
        let mut failures = Vec::new();
        for target in targets.iter().filter(|target| target.will_be_set_up()) {
            let name = target.tool.name();
            if let Err(reason) = proxy.test_tool_setup(target.tool, &target.plan, test_report) {
                failures.push((name, format!("{reason:#}")));
            } else if !has_systemd {
                test_report.add(
                    name,
                    ReportLineKind::Note,
                    "systemd is not running, so the local proxy starts at the next boot.",
                );
            }
        }
        Ok(failures)
    }

    fn add_changes_to_report(&self, targets: &[ToolWithPlan], change_set: &FileChangeSet, report: &mut SetupReport) {
        for target in targets {
            let name = target.tool.name();
            let changes: Vec<_> = change_set
                .changes
                .iter()
                .filter(|change| change_set.is_change_for_tool(change, target, self.inventory))
                .collect();
            for change in &changes {
                report.add(name, ReportLineKind::Changed, &change.path);
                if let Some(unit) = units::unit_name(&change.path)
                    && change.before.is_none()
                {
                    report.add(name, ReportLineKind::Unit, unit);
                }
            }
            if target.will_be_set_up()
                && !self.inventory.is_tool_set_up(name)
                && let Some(drawback) = &target.tool.opt_in_drawback()
            {
                report.add(name, ReportLineKind::Drawback, drawback);
            }
            if !changes.is_empty() && !self.is_dry_run {
                let after_edit = if target.edits.is_empty() { None } else { target.tool.note_after_edit() };
                let notes = target.plan.notes.iter().map(String::as_str).chain(after_edit);
                for note in notes {
                    report.add(name, ReportLineKind::Note, note);
                }
            }
        }
    }
}
