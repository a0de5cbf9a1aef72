//! Points container tools, language package managers, snapd, Flatpak and OSTree at the local proxy.
//!
//! Each tool is one file that implements [`Tool`]. A tool only reads the machine and returns a plan. The
//! `setup` module turns the plans into file changes, applies them through a journal, starts the proxy, and tests the
//! result. To add a tool, implement the trait and add it to [`SUPPORTED_TOOLS`].
//!
//! A file imports only from earlier ones in this order: `machine`, `tool`, `units`, the tools, this file, and the steps
//! of a run, which end with `setup`, `results` and `commands`.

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
mod refresh;
mod report;
mod results;
mod service_settings;
mod setup;
mod tool;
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

pub(crate) use exclusions::Exclusions;
pub(crate) use formats::shell::parse_environment_file;
use tool::{CONTAINER_GROUP, DEFAULT_GROUP, Tool};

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
