//! Points container tools, language package managers, snapd, Flatpak and OSTree at the local proxy.
//!
//! Each tool is one file that implements [`Tool`]. A tool only reads the machine and returns a [`ToolSetupPlan`]. The
//! `setup` module turns the plans into file changes, applies them through a journal, starts the proxy, and tests the
//! result. To add a tool, implement the trait and add it to [`SUPPORTED_TOOLS`].

mod changes;
pub(crate) mod commands;
mod environment;
mod exclusions;
pub(crate) mod exec;
mod formats;
mod host;
mod installations;
mod inventory;
mod journal;
mod lock;
mod machine;
mod ownership;
mod plan;
mod refresh;
mod report;
mod results;
mod service_settings;
mod setup;
mod uncached;
mod units;
mod verify;

mod conda;
mod containerd;
mod docker;
mod go;
mod huggingface;
mod pip;
mod podman;
mod registries;
mod remotes;
mod snap;
mod system_images;
mod uv;

#[cfg(test)]
mod tests;

use anyhow::Result;

use crate::{INSTALL_DIRECTORY, PROXY_ADDRESS};
pub(crate) use exclusions::Exclusions;
pub(crate) use formats::shell::parse_environment_file;
use machine::Machine;
use plan::{OwnedFiles, ThirdPartyFileEdit, ToolSetupPlan};

/// All programs that the setup can point at the local proxy, in the order in which they are set up.
const SUPPORTED_TOOLS: &[&dyn Tool] = &[
    &podman::Podman,
    &containerd::Containerd,
    &docker::Docker,
    &pip::Pip,
    &uv::Uv,
    &conda::Conda,
    &conda::Pixi,
    &go::Go,
    &huggingface::HuggingFace,
    &remotes::FLATPAK,
    &remotes::OSTREE,
    &snap::Snap,
];

/// The first line of every file that the setup creates. Later runs and `--undo` recognise their files by it.
const WRITTEN_BY_IMIRROR_COMMENT: &str = "# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.";

/// The groups of tools that `--family` accepts.
const ALL_GROUP: &str = "all";
const DEFAULT_GROUP: &str = "default";
const CONTAINER_GROUP: &str = "containers";

/// Returns the shell variables that list the tools. On a machine without the binary, the script takes a default tool
/// or snapd for installed if one of its paths exists.
pub(crate) fn tool_lists_for_setup_script() -> String {
    let members = |group| SUPPORTED_TOOLS.iter().filter(move |tool| tool.is_selected_by(group));
    let all: String = SUPPORTED_TOOLS.iter().flat_map(|tool| [" ", tool.name()]).collect();
    let [default, containers] = [DEFAULT_GROUP, CONTAINER_GROUP]
        .map(|group| members(group).flat_map(|tool| [" ", tool.name()]).collect::<String>());
    let paths: String = members(DEFAULT_GROUP)
        .chain(members(snap::Snap.name()))
        .flat_map(|tool| tool.watched_paths().iter().flat_map(|path| [" ", tool.name(), ":", path]))
        .collect();
    format!(
        "\nTOOLS='{all}'\nCONTAINER_GROUP='{containers}'\nDEFAULT_TOOLS='{default}'\nDEFAULT_TOOL_PATHS='{paths}'\n"
    )
}

/// A program that can download through the local proxy.
trait Tool {
    /// The tool's name in messages and for `--family`.
    fn name(&self) -> &'static str;

    /// The group for `--family` that includes the tool.
    fn group(&self) -> Option<&'static str> {
        self.opt_in_drawback().is_none().then_some(DEFAULT_GROUP)
    }

    /// Returns whether `--family` with this value selects the tool.
    fn is_selected_by(&self, family: &str) -> bool {
        family == ALL_GROUP || family == self.name() || Some(family) == self.group()
    }

    fn is_installed(&self, machine: &Machine) -> bool;

    /// Returns the drawbacks of using the cache with this tool, which the setup prints when it adds the tool. A tool
    /// that has any is set up only if `--family` names it.
    fn opt_in_drawback(&self) -> Option<&'static str> {
        None
    }

    /// For a tool that is set up only on request, returns whether the setup lists it among the tools that it has
    /// found and that `--family` can add.
    fn should_suggest_opt_in(&self, machine: &Machine) -> bool {
        self.is_installed(machine)
    }

    /// Decides which files to write and edit, based on the tool's current settings. This method runs no commands, and
    /// returns the same plan whether or not an earlier plan has been applied.
    ///
    /// # Errors
    /// Fails if the tool cannot safely use the local proxy. The error gives the reason, and any earlier setup of the
    /// tool is then removed.
    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan>;

    /// Returns `SUBJECT: REASON` for a use of the tool that its setup does not cover. This may run the tool.
    fn uncached_use(&self, _machine: &Machine) -> Option<&'static str> {
        None
    }

    /// Returns the file of the plan that would break the tool without the other files. It is written last and deleted
    /// first.
    fn dependent_file(&self) -> Option<&'static str> {
        None
    }

    /// Returns the edits that remove imirror's settings from the tool's own configuration files, such as Docker's
    /// daemon.json.
    fn revert(&self, _machine: &Machine) -> Result<Vec<ThirdPartyFileEdit>> {
        Ok(Vec::new())
    }

    /// Runs the tool to check that it accepts its configuration after the setup has changed it.
    fn validate(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns a message to print after the setup has changed one of the tool's own configuration files, such as a
    /// reminder to restart the tool.
    fn note_after_edit(&self) -> Option<&'static str> {
        None
    }

    /// Returns the tool's configuration files and directories from which imirror's files are derived. When one of them
    /// changes, systemd runs `imirror client refresh` to regenerate imirror's files.
    fn watched_paths(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the content that imirror's files for this tool should have now, for `imirror client refresh`. An
    /// installed file that is missing from the result is deleted, so that it cannot override a policy that the
    /// administrator added after the setup.
    fn regenerated_files(
        &self,
        machine: &Machine,
        _refresh_mode: remotes::MirrorListRefreshMode,
    ) -> Result<OwnedFiles> {
        Ok(self.plan(machine).map(|plan| plan.files).unwrap_or_default())
    }

    /// For a daemon that cannot fall back to upstream, waits a few seconds for its current work to end.
    ///
    /// # Errors
    /// Fails if the daemon stays busy. Its setup must then not be removed.
    fn wait_until_idle(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns whether the tool's daemon is running with outdated imirror settings, which [`Self::restart`] replaces.
    fn needs_restart(&self, _machine: &Machine) -> bool {
        false
    }

    /// Restarts the tool's daemon. Fails instead of interrupting its work.
    fn restart(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns an additional address on which the local proxy must listen, if this tool cannot share the main port.
    fn extra_listen_address(&self) -> Option<&'static str> {
        None
    }
}
