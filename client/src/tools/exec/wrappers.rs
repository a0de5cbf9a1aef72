//! Puts a wrapper script in front of go, pixi and conda. No variable can configure these tools safely for a whole
//! command: Makefiles pass `GOPROXY` on to other programs, and the settings of pixi depend on the working directory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{Access, access};

use super::{Environment, write_file};
use crate::scripts::EXEC_WRAPPER_SCRIPT;
use crate::tools::conda::{PLUGIN_FILES, PUBLIC_CHANNELS, channel_settings};

const WRAPPED_TOOLS: [&str; 3] = ["go", "pixi", "conda"];

/// Writes a wrapper for each of these tools that is in `PATH`, and puts the wrappers first in `PATH`. Returns the
/// program to run, which is a wrapper if `program` is one of the tools.
pub(super) fn install(
    directory: &str,
    proxy_address: &str,
    program: &OsStr,
    environment: &mut Environment,
) -> Result<OsString> {
    let (mut program_to_run, mut has_wrappers) = (program.to_owned(), false);
    for tool in WRAPPED_TOOLS {
        let is_program = Path::new(program).ends_with(tool);
        let Some(path) = find_executable(if is_program { program } else { tool.as_ref() }, environment) else {
            continue;
        };
        let quote = |text: &str| shlex::try_quote(text).map(String::from).context("a path contains a null byte");
        let script = EXEC_WRAPPER_SCRIPT
            .replacen("@ADDRESS@", proxy_address, 1)
            .replacen("@DIRECTORY@", &quote(directory)?, 1)
            .replacen("@PROGRAM@", &quote(path.to_str().context("the path of a tool is not valid UTF-8")?)?, 1);
        let wrapper = format!("{directory}/bin/{tool}");
        write_file(directory, &wrapper, &script)?;
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
        // The temporary directory can be on a file system that is mounted with `noexec`.
        if is_executable(wrapper.as_ref()) {
            has_wrappers = true;
            if is_program {
                program_to_run = wrapper.into();
            }
        }
    }
    if has_wrappers {
        write_files_for_wrappers(directory)?;
        environment.prepend_directory("PATH", &format!("{directory}/bin"), "/usr/bin:/bin");
    }
    Ok(program_to_run)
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

/// Returns the absolute path of the program that a shell would run for `name`.
fn find_executable(name: &OsStr, environment: &Environment) -> Option<PathBuf> {
    let path = match name.as_encoded_bytes().contains(&b'/') {
        true => Some(PathBuf::from(name)).filter(|path| is_executable(path)),
        false => {
            let directories = std::env::split_paths(environment.get("PATH")?);
            directories.map(|directory| directory.join(name)).find(|path| is_executable(path))
        }
    };
    std::path::absolute(path?).ok()
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && access(path, Access::EXEC_OK).is_ok()
}
