//! Puts a wrapper script in front of go, pixi, conda and hf. No variable can configure these tools safely for a whole
//! command: Makefiles pass `GOPROXY` on to other programs, the settings of pixi depend on the working directory, and
//! `HF_ENDPOINT` must be exempt from any proxy that the command sets later.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{Access, access};

use super::directory::{subdirectory_for, write_file};
use super::environment::Environment;
use crate::scripts::EXEC_WRAPPER_SCRIPT;
use crate::tools::conda::{PLUGIN_FILES, PUBLIC_CHANNELS, channel_settings};

const WRAPPED_TOOLS: [&str; 5] = ["go", "pixi", "conda", "hf", "huggingface-cli"];

/// The programs that scripts expect in the same directory as a tool.
const COMPANION_PROGRAMS: [(&str, &str); 3] = [("go", "gofmt"), ("conda", "activate"), ("conda", "deactivate")];

/// Writes a wrapper for each of these tools that is in `PATH`, and puts it just before the tool in `PATH`. Returns the
/// program to run, which is a wrapper if `program` is the path of one of the tools.
pub(super) fn install(directory: &str, program: &OsStr, environment: &mut Environment) -> Result<OsString> {
    let mut search_path: Vec<PathBuf> = environment.get("PATH").into_iter().flat_map(std::env::split_paths).collect();
    let mut program_to_run = program.to_owned();
    for tool in WRAPPED_TOOLS {
        if let Some(index) = search_path.iter().position(|entry| is_executable(&entry.join(tool)))
            && let Some(wrapper_directory) = write_wrapper(directory, tool, &search_path[index].join(tool))?
        {
            search_path.insert(index, wrapper_directory);
            environment.set("PATH", std::env::join_paths(&search_path)?);
        }
        if program != tool
            && Path::new(program).ends_with(tool)
            && let Some(wrapper_directory) = write_wrapper(directory, tool, program.as_ref())?
        {
            program_to_run = wrapper_directory.join(tool).into();
        }
    }
    Ok(program_to_run)
}

/// Writes the wrapper for the `tool` at `path`, and returns the wrapper's directory. Returns `None` if `path` is
/// already a wrapper, or if it or its wrapper cannot run, for example on a file system that is mounted with `noexec`.
fn write_wrapper(directory: &str, tool: &str, path: &Path) -> Result<Option<PathBuf>> {
    if path.starts_with(directory) || !is_executable(path) {
        return Ok(None);
    }
    let real_path = path.canonicalize()?;
    let path = std::path::absolute(path)?;
    let program = path.to_str().context("the path of a tool is not valid UTF-8")?;
    let quote = |text: &str| shlex::try_quote(text).map(String::from).context("a path contains a null byte");
    let script =
        EXEC_WRAPPER_SCRIPT.replacen("@DIRECTORY@", &quote(directory)?, 1).replacen("@PROGRAM@", &quote(program)?, 1);
    let prefix = subdirectory_for(directory, tool, &format!("{program} {}", real_path.display()));
    write_file(&prefix, &format!("wrapper/{tool}"), &script)?;
    write_files_for_wrappers(directory)?;
    let wrapper_directory = Path::new(&prefix).join("wrapper");
    link_installation(tool, &real_path, &wrapper_directory);
    Ok(is_executable(&wrapper_directory.join(tool)).then_some(wrapper_directory))
}

/// Surrounds a wrapper with links to the installation of the `tool` at `path`. Scripts find files such as
/// `../etc/profile.d/conda.sh` from the path that `command -v` prints.
fn link_installation(tool: &str, path: &Path, wrapper_directory: &Path) {
    // Errors are ignored, because the links usually exist from an earlier command.
    let entries = path.ancestors().nth(2).and_then(|prefix| fs::read_dir(prefix).ok());
    for entry in entries.into_iter().flatten().flatten() {
        let _ = symlink(entry.path(), wrapper_directory.with_file_name(entry.file_name()));
    }
    for (owner, name) in COMPANION_PROGRAMS {
        if owner == tool && path.with_file_name(name).exists() {
            let _ = symlink(path.with_file_name(name), wrapper_directory.join(name));
        }
    }
}

fn write_files_for_wrappers(directory: &str) -> Result<()> {
    for (name, text) in PLUGIN_FILES {
        write_file(directory, &format!("conda/{name}"), text)?;
    }
    write_file(directory, "conda/condarc.yml", &channel_settings())?;
    // pixi prints the URLs of its default channels only for a workspace that uses them.
    let workspace = format!("[workspace]\nname = \"imirror\"\nchannels = {PUBLIC_CHANNELS:?}\nplatforms = []\n");
    write_file(directory, "pixi.toml", &workspace)
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, Access::EXEC_OK).is_ok()
}
