//! The user's directory for wrappers and settings files. It is permanent, because build files record the paths of
//! tools. Commands use it at the same time, so a file with other settings gets another path.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use imirror_common::hashing::sha256_hex;
use rustix::fs::{Access, access};

use super::environment::Environment;
use crate::tools::host::RealHost;
use crate::tools::machine::Machine;

/// Creates the directory in the user's home directory, or else in the temporary directory, and returns its path.
pub(super) fn create_user_directory(environment: &Environment) -> Result<String> {
    let machine = Machine::new(None, &RealHost);
    let user = rustix::process::geteuid().as_raw();
    let home = environment.get("HOME").map(Path::new).filter(|home| home.is_dir());
    let state = environment.get("XDG_STATE_HOME").map(PathBuf::from).or(home.map(|home| home.join(".local/state")));
    let fallback = std::env::temp_dir().join(format!("imirror-exec-{user}"));
    let create = |path: PathBuf| {
        // The path becomes an entry of PATH. Under sudo, HOME can belong to another user.
        let path = machine.resolve_symlinks(path.to_str().filter(|path| path.starts_with('/'))?).ok()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&path).ok()?;
        let metadata = fs::symlink_metadata(&path).ok()?;
        let is_private = metadata.uid() == user && metadata.mode() & 0o022 == 0;
        (is_private && !path.contains(':') && access(path.as_str(), Access::WRITE_OK).is_ok()).then_some(path)
    };
    let directory = state.map(|state| state.join("imirror-exec")).into_iter().chain([fallback]).find_map(create);
    directory.context("cannot create a directory that only you can change. Set XDG_STATE_HOME to such a directory")
}

/// Returns a path under `directory` that is the same whenever `name` and `key` are.
pub(super) fn subdirectory_for(directory: &str, name: &str, key: &str) -> String {
    format!("{directory}/{name}-{:.16}", sha256_hex(key))
}

/// Atomically writes the file `name` under `directory`, unless it is up to date. A script is made executable.
pub(super) fn write_file(directory: &str, name: &str, text: &str) -> Result<()> {
    let path = Path::new(directory).join(name);
    if fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    let write = || -> io::Result<()> {
        path.parent().map_or(Ok(()), |parent| DirBuilder::new().recursive(true).mode(0o700).create(parent))?;
        let permissions = Permissions::from_mode(if text.starts_with("#!") { 0o700 } else { 0o600 });
        let mut file = tempfile::Builder::new().permissions(permissions).tempfile_in(directory)?;
        file.write_all(text.as_bytes())?;
        Ok(file.into_temp_path().persist(&path)?)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
