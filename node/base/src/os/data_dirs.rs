//! The names that a node writes in its cache and state directories.
//!
//! Such a directory can also have other people's files. Code that lists a directory in order to delete files therefore
//! deletes only these names.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::files::TEMPORARY_FILE_SUFFIX;

/// An empty file that identifies a state directory even after its keys have been deleted.
pub const STATE_MARKER_NAME: &str = "imirror-state";

/// The files that this version or an earlier one writes in `state_dir`.
pub const STATE_FILE_NAMES: &[&str] = &[
    "access.log",
    "access.log.1",
    "client-versions",
    "clients",
    "control.sock",
    "control.sock.public",
    "countme",
    "declarations",
    "history",
    STATE_MARKER_NAME,
    "known-nodes",
    "missing-restrictions",
    "names",
    "node.key",
    "peers",
    "prefetched",
    "served",
    "site.keys",
    "stale-period",
    "token",
    "traffic",
    "traffic-of-peers",
    "traffic-of-site",
];
const CACHE_FILE_NAMES: &[&str] = &["clean", "format", "index.redb", "index.redb.unusable", "lock", "scrub"];

const KEY_HEX_DIGITS: usize = 32;
const BLAKE3_HEX_DIGITS: usize = 64;

/// A directory that a node writes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryKind {
    /// `cache_dir`, or the private store in it.
    Cache,
    Objects,
    /// One of the 256 subdirectories of `objects/`.
    ObjectGroup,
    Partial,
    Catalogue,
    State,
    MirrorLists,
}

impl DirectoryKind {
    /// Returns whether a node writes a file with this name in such a directory.
    pub fn is_own_file(self, name: &OsStr) -> bool {
        let Some(name) = name.to_str() else { return false };
        // `replace_file` writes `.NAME.new` first.
        let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(TEMPORARY_FILE_SUFFIX)).unwrap_or(name);
        let parts: Vec<&str> = name.split('.').collect();
        match (self, &parts[..]) {
            (Self::Cache, _) => CACHE_FILE_NAMES.contains(&name),
            (Self::State, _) => STATE_FILE_NAMES.contains(&name),
            (Self::ObjectGroup, [object] | [object, "groups"]) => is_hex(object, BLAKE3_HEX_DIGITS),
            (Self::ObjectGroup, [object, key, "entry"]) => {
                is_hex(object, BLAKE3_HEX_DIGITS) && is_hex(key, KEY_HEX_DIGITS)
            }
            (Self::Partial, ["probe"]) => true,
            (Self::Partial, [number, "new"]) => number.parse::<u64>().is_ok(),
            (Self::Partial, [key] | [key, "journal"]) | (Self::MirrorLists, [key]) => is_hex(key, KEY_HEX_DIGITS),
            (Self::Catalogue, ["roots" | "mirrors"] | ["roots", "log"] | ["roots" | "mirrors", "new"]) => true,
            (Self::Catalogue, [object, "root"]) => is_hex(object, BLAKE3_HEX_DIGITS),
            (Self::Catalogue, [index, "list"] | [index, _, "new"]) => is_package_index_name(index),
            _ => false,
        }
    }

    /// Returns the kind of the subdirectory with this name, if a node creates one.
    pub fn subdirectory(self, name: &OsStr) -> Option<Self> {
        match (self, name.to_str()?) {
            (Self::Cache, "objects" | "objects.unusable") => Some(Self::Objects),
            (Self::Cache, "partial" | "partial.unusable") => Some(Self::Partial),
            (Self::Cache, "catalogue") => Some(Self::Catalogue),
            (Self::Cache, "private-store") => Some(Self::Cache),
            (Self::Objects, name) if is_hex(name, 2) => Some(Self::ObjectGroup),
            (Self::State, "metalinks") => Some(Self::MirrorLists),
            _ => None,
        }
    }

    /// Deletes the node's files under `dir`, and then `dir` itself unless it has other files or is a mount point.
    /// Symbolic links under `dir` are not followed.
    pub fn remove_own_files(self, dir: &Path) -> io::Result<()> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            if entry.file_type()?.is_dir() {
                self.subdirectory(&name).map_or(Ok(()), |kind| kind.remove_own_files(&entry.path()))?;
            } else if self.is_own_file(&name) {
                fs::remove_file(entry.path())?;
            }
        }
        let _ = fs::remove_dir(dir);
        Ok(())
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns whether `name` has the form `ALGORITHM-DIGEST`.
fn is_package_index_name(name: &str) -> bool {
    const MD5_HEX_DIGITS: usize = 32;
    name.rsplit_once('-').is_some_and(|(_, digest)| digest.len() >= MD5_HEX_DIGITS && is_hex(digest, digest.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_only_own_files_are_removed(kind: DirectoryKind, own: &[&str], foreign: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name.replace("HASH", "KEYKEY").replace("KEY", &"ab".repeat(16)));
        for name in own.iter().chain(foreign) {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), "content").unwrap();
        }
        kind.remove_own_files(dir.path()).unwrap();
        own.iter().for_each(|name| assert!(!path(name).exists(), "{name}"));
        foreign.iter().for_each(|name| assert!(path(name).exists(), "{name}"));
    }

    #[test]
    fn removal_of_a_cache_keeps_foreign_files() {
        let own = [
            "format",
            "index.redb.unusable",
            "objects/ab/HASH",
            "objects/ab/HASH.groups",
            "objects/ab/HASH.KEY.entry",
            "partial/KEY",
            "partial/KEY.journal",
            "partial/7.new",
            "catalogue/.roots.new",
            "catalogue/HASH.root",
            "catalogue/sha256-HASH.list",
            "catalogue/sha256-HASH.7.new",
            "private-store/objects/ab/HASH",
        ];
        let foreign = [
            "notes",
            "lost+found/HASH",
            "objects/ab/cdef0123456789abcdef0123456789abcdef01",
            "objects/ab/diary.entry",
            "objects/pack/HASH",
            "partial/thesis.new",
            "catalogue/price.list",
            "catalogue/spring.new",
            "private-store/photo.jpg",
        ];
        assert_only_own_files_are_removed(DirectoryKind::Cache, &own, &foreign);
    }

    #[test]
    fn removal_of_the_state_keeps_foreign_files() {
        let own = ["token", ".peers.new", "access.log.1", "metalinks/KEY"];
        let foreign = ["token.backup", "clients/file", "objects/ab/HASH", "metalinks/fedora.xml"];
        assert_only_own_files_are_removed(DirectoryKind::State, &own, &foreign);
    }

    #[test]
    fn removal_does_not_follow_links() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        fs::write(other.path().join("format"), "").unwrap();
        std::os::unix::fs::symlink(other.path(), dir.path().join("private-store")).unwrap();
        DirectoryKind::Cache.remove_own_files(dir.path()).unwrap();
        assert!(other.path().join("format").exists());
    }
}
