//! The `imirror client` subcommands that point tools such as podman and pip at the local proxy, test their settings,
//! and undo the changes.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};

use super::exclusions::Exclusions;
use super::host::RealHost;
use super::inventory::{FILE_LIST_PATH, InstalledFiles};
use super::journal::restore_from_journal;
use super::lock::acquire_setup_lock;
use super::machine::Machine;
use super::refresh::{regenerate_files_of_all_tools, repeat_until_settings_are_stable};
use super::results::{Action, RunResults};
use super::setup::SetupRun;
use super::uncached::report_uncached_updates;

#[derive(Debug, Subcommand)]
pub(crate) enum ToolCommand {
    /// Point container tools, pip, Flatpak and others at the local proxy.
    ///
    /// This is a step of the setup script. Run imirror-setup instead.
    #[command(hide = true)]
    Setup(ToolSetupArguments),
    /// Stop container tools, pip, Flatpak and others from using the local proxy. This is a step of `imirror-setup
    /// --undo`.
    #[command(hide = true)]
    Undo(ToolSetupArguments),
    /// Test whether container tools, pip, Flatpak and others use the cache. This is a step of `imirror-setup --status`.
    #[command(hide = true)]
    Status(ToolSetupArguments),
    /// Restore the files that an unfinished `setup` or `undo` has changed.
    #[command(hide = true)]
    Restore {
        /// Work on the system under this directory.
        #[arg(long, value_name = "DIR")]
        root: Option<PathBuf>,
    },
    /// Regenerate imirror's files after the settings of a tool such as podman or Flatpak have changed.
    ///
    /// For example, the mirror list of a Flatpak remote follows the remote's URL. systemd runs this command when the
    /// settings change, at boot, and once a day.
    #[command(hide = true)]
    Refresh,
}

#[derive(Debug, Args)]
pub(crate) struct ToolSetupArguments {
    /// Work on the system under this directory, without running its programs.
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Read the list of files that imirror-setup has installed from this file.
    #[arg(long, value_name = "FILE")]
    installed: PathBuf,
    /// Exclude these space-separated hosts and repositories, instead of those that the installed setup excludes.
    #[arg(long, value_name = "LIST")]
    exclusions: Option<String>,
    /// Change nothing, and write the new content of each file under this directory instead.
    #[arg(long, value_name = "DIR")]
    dry_run: Option<PathBuf>,
    /// Write the messages to files in this directory.
    #[arg(long, value_name = "DIR")]
    results: PathBuf,
    /// Change nothing unless at least one of the tools works afterwards.
    #[arg(long)]
    require_tool: bool,
    /// Leave out the tools that failed their test during the last setup.
    #[arg(long)]
    skip_failed: bool,
    /// Limit the run to these tools, such as podman or pip. Names of system package managers, such as apt, are ignored.
    families: Vec<String>,
}

impl ToolCommand {
    pub(crate) fn run(self) -> Result<ExitCode> {
        match self {
            Self::Setup(arguments) => arguments.run(Action::Setup)?,
            Self::Undo(arguments) => arguments.run(Action::Undo)?,
            Self::Status(arguments) => arguments.run(Action::Status)?,
            Self::Restore { root } => restore_from_journal(&machine_at_root(root))?,
            Self::Refresh => return run_refresh_command(),
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl ToolSetupArguments {
    fn run(self, action: Action) -> Result<()> {
        let mut machine = machine_at_root(self.root);
        if let Some(exclusions) = &self.exclusions {
            machine.exclusions = Exclusions::parse(exclusions);
        }
        let run = SetupRun {
            machine: &machine,
            inventory: &read_installed_file_list(&self.installed)?,
            requested_tools: &self.families,
            is_dry_run: self.dry_run.is_some() || action == Action::Status,
            skips_failed_tools: self.skip_failed,
        };
        let (mut report, change_set) = match action {
            Action::Undo => run.undo()?,
            // For a status, a dry run finds the content that bypasses the cache.
            Action::Setup | Action::Status => run.set_up()?,
        };
        if action == Action::Status {
            report.append(run.status());
        }
        if let Some(directory) = self.dry_run {
            let preview = machine_at_root(Some(directory));
            for change in &change_set.changes {
                preview.replace_or_delete(&change.path, change.after.as_ref())?;
            }
        }
        if action != Action::Undo && run.covers_default_group() {
            report_uncached_updates(&machine, &change_set, &mut report);
        }
        RunResults::new(action, &run, &report, &change_set).conclude(&run, &self.results, self.require_tool)
    }
}

fn machine_at_root(root: Option<PathBuf>) -> Machine<'static> {
    Machine::new(root, &RealHost)
}

fn read_installed_file_list(path: &Path) -> Result<InstalledFiles> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(InstalledFiles::parse(&text))
}

fn run_refresh_command() -> Result<ExitCode> {
    let read_inventory = || read_installed_file_list(Path::new(FILE_LIST_PATH));
    let errors =
        repeat_until_settings_are_stable(&machine_at_root(None), &read_inventory().unwrap_or_default(), || {
            // systemd starts this command when the settings change, often while the setup is still editing them.
            let _lock = acquire_setup_lock()?;
            anyhow::Ok(regenerate_files_of_all_tools(&machine_at_root(None), &read_inventory()?))
        })?;
    for error in &errors {
        writeln!(io::stderr(), "imirror: {error:#}")?;
    }
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
