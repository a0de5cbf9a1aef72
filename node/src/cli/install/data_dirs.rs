//! Removes a node's files from its state and cache directories. Such a directory can be a mount point or have other
//! files, so only the names that a node writes are removed.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use imirror_protocol::token::Token;

use super::SERVICE_DIRS;
use crate::config::Config;
use crate::os::files::TEMPORARY_FILE_SUFFIX;

/// The names that this version or an earlier one writes.
const STATE_NAMES: &[&str] = &[
    "access.log",
    "client-versions",
    "clients",
    "control.sock",
    "control.sock.public",
    "countme",
    "history",
    "known-nodes",
    "metalinks",
    "names",
    "node.key",
    "peers",
    "prefetched",
    "served",
    "site.keys",
    "token",
    "traffic",
    "traffic-of-peers",
    "traffic-of-site",
];
const CACHE_NAMES: &[&str] =
    &["catalogue", "clean", "format", "index.redb", "lock", "objects", "partial", "private-store", "scrub"];
/// The subdirectories that a node creates in `state_dir` and `cache_dir`. `uninstall` keeps all others.
const DIRECTORY_NAMES: &[&str] = &["catalogue", "metalinks", "objects", "partial", "private-store"];

/// A directory in which a node has files.
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    names: &'static [&'static str],
}

impl DataDir {
    /// Returns the service's default directories, and those in `config` that a node has used. A directory comes before
    /// the one that contains it.
    pub(super) fn all(config: Option<&Config>) -> Vec<Self> {
        let mut dirs = vec![
            Self { path: SERVICE_DIRS[1].into(), names: STATE_NAMES },
            Self { path: SERVICE_DIRS[2].into(), names: CACHE_NAMES },
        ];
        if let Some(Config { state_dir, cache_dir, .. }) = config {
            let read = |dir: &Path, name| fs::read_to_string(dir.join(name)).unwrap_or_default();
            if state_dir.join("site.keys").exists() || Token::parse(read(state_dir, "token").trim()).is_ok() {
                dirs.push(Self { path: state_dir.clone(), names: STATE_NAMES });
            }
            if read(cache_dir, "format").starts_with("imirror cache") {
                dirs.push(Self { path: cache_dir.clone(), names: CACHE_NAMES });
            }
        }
        dirs.sort_by(|a, b| b.path.cmp(&a.path));
        dirs
    }

    /// Removes the node's files, and the directory if it is then empty. A directory that remains passes from
    /// `service_user` to root, because another account can get that ID.
    pub(super) fn remove(&self, service_user: Option<u32>) -> io::Result<()> {
        let entries = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let file_name = entry.file_name().to_string_lossy().into_owned();
            let name = original_name(&file_name);
            if !self.names.contains(&name) {
                continue;
            }
            if !entry.file_type()?.is_dir() {
                fs::remove_file(entry.path())?;
            } else if DIRECTORY_NAMES.contains(&name) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        if fs::remove_dir(&self.path).is_err() && Some(fs::metadata(&self.path)?.uid()) == service_user {
            // Some file systems have fixed owners, which is no reason to fail.
            let _ = std::os::unix::fs::chown(&self.path, Some(0), Some(0));
        }
        Ok(())
    }
}

/// Returns the name of the file of which `name` is a temporary, discarded or rotated version, or else `name`.
fn original_name(name: &str) -> &str {
    let temporary = name.strip_prefix('.').and_then(|name| name.strip_suffix(TEMPORARY_FILE_SUFFIX));
    let rotated = (name == "access.log.1").then_some("access.log");
    temporary.or(name.strip_suffix(".unusable")).or(rotated).unwrap_or(name)
}

/// Lists the directories that exist, for a message.
pub(super) fn list_existing(dirs: &[DataDir]) -> Vec<String> {
    let mut paths: Vec<_> =
        dirs.iter().filter(|dir| dir.path.exists()).map(|dir| dir.path.display().to_string()).collect();
    paths.dedup();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_with_the_name_of_a_state_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["clients", "metalinks", "objects"] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("file"), "").unwrap();
        }
        fs::write(dir.path().join("token"), "").unwrap();
        DataDir { path: dir.path().to_owned(), names: STATE_NAMES }.remove(None).unwrap();
        for (path, is_kept) in [("clients/file", true), ("objects/file", true), ("metalinks", false), ("token", false)]
        {
            assert_eq!(dir.path().join(path).exists(), is_kept, "{path}");
        }
    }
}
