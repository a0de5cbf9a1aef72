//! Points container tools, language package managers, Flatpak and OSTree at the local proxy.
//!
//! Each tool is one file that implements [`Tool`]. A tool only reads the machine and returns a [`Plan`]. The `setup`
//! module turns the plans into file changes, applies them through a journal, starts the proxy, and tests the result.
//! To add a tool, implement the trait, add it to [`TOOLS`], and add one `add_tool` line to `scripts/setup/tools.sh`.

mod changes;
pub(crate) mod commands;
mod environment;
mod formats;
mod host;
mod installations;
mod inventory;
mod journal;
mod machine;
mod plan;
mod refresh;
mod report;
mod service_settings;
mod setup;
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
mod uv;

#[cfg(test)]
mod tests;

use anyhow::Result;

use crate::{INSTALL_DIRECTORY, PROXY_ADDRESS};
pub(crate) use formats::shell::parse_environment_file;
use machine::Machine;
use plan::{ForeignFileEdit, OwnedFiles, Plan};

/// All tools, in the order in which they are set up.
const TOOLS: &[&dyn Tool] = &[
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
];

/// The first line of every file that the setup creates. Later runs and `--undo` recognise their files by it.
const OWNED_FILE_MARKER: &str = "# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.";

/// A program that can download through the local proxy.
trait Tool {
    /// The tool's name in messages and for `--family`.
    fn name(&self) -> &'static str;

    fn is_installed(&self, machine: &Machine) -> bool;

    /// For a tool that is set up only on request, returns a sentence that explains the drawback of setting it up.
    fn opt_in_cost(&self) -> Option<&'static str> {
        None
    }

    /// Returns whether the setup's output suggests enabling this opt-in tool when `--family` does not name it.
    fn is_offered(&self, machine: &Machine) -> bool {
        self.is_installed(machine)
    }

    /// Decides which files to write and edit, based on the tool's current settings. This method runs no commands, and
    /// returns the same plan whether or not an earlier plan has been applied.
    ///
    /// # Errors
    /// Fails if the tool must be left alone. The message gives the reason, and an earlier setup is reverted.
    fn plan(&self, machine: &Machine) -> Result<Plan>;

    /// Returns the edits that remove the keys of any earlier setup from files that imirror does not own.
    fn revert(&self, _machine: &Machine) -> Result<Vec<ForeignFileEdit>> {
        Ok(Vec::new())
    }

    /// Lets the tool itself check its configuration, after the plan has been applied.
    fn validate(&self, _machine: &Machine) -> Result<()> {
        Ok(())
    }

    /// Returns what the administrator has to do after a file was edited or an edit was reverted.
    fn note_after_edit(&self) -> Option<&'static str> {
        None
    }

    /// Returns the files and directories that `plan` reads. When one of them changes, systemd runs `imirror client
    /// refresh`.
    fn watched_paths(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the content that imirror's files for this tool should have now, for `imirror client refresh`. An
    /// installed file that is missing from the result is deleted, so that it cannot override a policy that the
    /// administrator added after the setup.
    fn refreshed_files(&self, machine: &Machine, _mirror_lists: remotes::MirrorListPolicy) -> Result<OwnedFiles> {
        Ok(self.plan(machine).map(|plan| plan.files).unwrap_or_default())
    }

    /// A second address on which the proxy has to listen for this tool.
    fn extra_address(&self) -> Option<&'static str> {
        None
    }
}
