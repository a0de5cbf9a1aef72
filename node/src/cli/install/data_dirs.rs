//! Removes a node's files from its state and cache directories. Such a directory can be a mount point or have other
//! files, so only the names that a node writes are removed.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use imirror_base::config::Config;
use imirror_base::os::data_dirs::DirectoryKind;
use imirror_protocol::token::Token;

use crate::cli::service::SERVICE_DIRS;

/// A directory in which a node has files.
pub(super) struct DataDir {
    pub(super) path: PathBuf,
    kind: DirectoryKind,
}

impl DataDir {
    /// Returns the service's default directories, and those in `config` that a node has used. A directory comes before
    /// the one that contains it.
    pub(super) fn all(config: Option<&Config>) -> Vec<Self> {
        let mut dirs = vec![
            Self { path: SERVICE_DIRS[1].into(), kind: DirectoryKind::State },
            Self { path: SERVICE_DIRS[2].into(), kind: DirectoryKind::Cache },
        ];
        if let Some(Config { state_dir, cache_dir, .. }) = config {
            let read = |dir: &Path, name| fs::read_to_string(dir.join(name)).unwrap_or_default();
            if state_dir.join("site.keys").exists() || Token::parse(read(state_dir, "token").trim()).is_ok() {
                dirs.push(Self { path: state_dir.clone(), kind: DirectoryKind::State });
            }
            if read(cache_dir, "format").starts_with("imirror cache") {
                dirs.push(Self { path: cache_dir.clone(), kind: DirectoryKind::Cache });
            }
        }
        dirs.sort_by(|a, b| b.path.cmp(&a.path));
        dirs
    }

    /// Removes the node's files, and the directory if it is then empty. A directory that remains passes from
    /// `service_user` to root, because another account can get that ID.
    pub(super) fn remove(&self, service_user: Option<u32>) -> io::Result<()> {
        self.kind.remove_own_files(&self.path)?;
        if fs::metadata(&self.path).is_ok_and(|dir| Some(dir.uid()) == service_user) {
            // Some file systems have fixed owners, which is no reason to fail.
            let _ = std::os::unix::fs::chown(&self.path, Some(0), Some(0));
        }
        Ok(())
    }
}

/// Names the `old` state directory if it still has the site's secrets after a move, because `uninstall` will not find it.
/// The directory is not deleted, since only it has the history and the signing keys of earlier tokens.
pub(super) fn note_about_moved_state(old: &Path, new: &Path) -> Option<String> {
    let has_secrets = ["token", "site.keys"].iter().any(|name| old.join(name).exists());
    (has_secrets && old.canonicalize().ok() != new.canonicalize().ok()).then(|| {
        let old = old.display();
        format!("Note: the node no longer uses {old}, which still has the site's token and keys. Delete them there.\n")
    })
}

/// Lists the directories that exist, for a message.
pub(super) fn list_existing(dirs: &[DataDir]) -> Vec<String> {
    let mut paths: Vec<_> =
        dirs.iter().filter(|dir| dir.path.exists()).map(|dir| dir.path.display().to_string()).collect();
    paths.dedup();
    paths
}
