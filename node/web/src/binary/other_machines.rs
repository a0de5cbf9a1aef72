//! Reads the imirror binaries for other CPU architectures from a directory. An administrator can replace a binary while
//! the node runs, so each binary is copied into memory instead of being memory-mapped.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use imirror_common::hashing::sha256_hex;
use parking_lot::Mutex;

use super::{BINARY_NAME_PREFIX, BinaryInfo};

/// The maximum size of an imirror binary that the node serves. Larger files are ignored, because the setup script
/// refuses to download them.
const MAX_BINARY_BYTES: u64 = 512 << 20;

/// Returns the path of each file named `imirror-TARGET` in `directory`, by target. A directory that is missing or
/// unreadable has none.
pub fn binary_paths_by_architecture(directory: &Path) -> BTreeMap<String, PathBuf> {
    let binary = |entry: fs::DirEntry| {
        let architecture = entry.file_name().to_str()?.strip_prefix(BINARY_NAME_PREFIX)?.to_owned();
        // Accept only letters, digits and `_`, because the architecture name is inserted into a shell script. This
        // check also excludes leftover files such as `imirror-aarch64.dpkg-new`.
        let is_shell_safe =
            !architecture.is_empty() && architecture.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let metadata = fs::metadata(entry.path()).ok()?;
        (is_shell_safe && metadata.is_file() && metadata.len() <= MAX_BINARY_BYTES)
            .then(|| (architecture, entry.path()))
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(binary).collect()
}

/// The directory with the imirror binaries for other CPU architectures. All methods block on disk reads.
pub(super) struct BinaryDirectory {
    path: PathBuf,
    files: Mutex<BTreeMap<PathBuf, ChecksummedBinary>>,
}

struct ChecksummedBinary {
    /// The length and modification time of the binary when its checksum was computed. A change in either value shows
    /// that the file has been replaced.
    version: (u64, SystemTime),
    sha256: String,
    /// The bytes of the binary, which stay in memory only while a client is downloading them. Concurrent downloads
    /// share one copy.
    content: Weak<Vec<u8>>,
}

struct SharedBinaryBytes(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedBinaryBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl BinaryDirectory {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, files: Mutex::default() }
    }

    /// Returns the URL path, architecture and checksum of each readable binary in the directory.
    pub(super) fn describe_binaries(&self) -> Vec<BinaryInfo> {
        let describe = |(architecture, path): (String, PathBuf)| {
            let sha256 = self.with_current_checksum(&path, |file| Ok(file.sha256.clone()));
            let warn = |error: &_| tracing::warn!("cannot read {}: {error}", path.display());
            let sha256 = sha256.inspect_err(warn).ok()?;
            Some(BinaryInfo::new(&architecture, &sha256))
        };
        binary_paths_by_architecture(&self.path).into_iter().filter_map(describe).collect()
    }

    /// Returns the binary for an architecture, or `None` if there is none.
    pub(super) fn read_binary(&self, architecture: &str) -> io::Result<Option<Bytes>> {
        let Some(path) = binary_paths_by_architecture(&self.path).remove(architecture) else { return Ok(None) };
        self.with_current_checksum(&path, |file| {
            let content = match file.content.upgrade() {
                Some(content) => content,
                None => Arc::new(fs::read(&path)?),
            };
            file.content = Arc::downgrade(&content);
            Ok(Some(Bytes::from_owner(SharedBinaryBytes(content))))
        })
    }

    /// Calls `use_file` with the remembered checksum and content of the binary at `path`. If the file has changed on
    /// disk, its checksum is computed again first.
    fn with_current_checksum<T>(
        &self,
        path: &Path,
        use_file: impl FnOnce(&mut ChecksummedBinary) -> io::Result<T>,
    ) -> io::Result<T> {
        let metadata = fs::metadata(path)?;
        let version = (metadata.len(), metadata.modified()?);
        let mut files = self.files.lock();
        let file = match files.remove(path).filter(|file| file.version == version) {
            Some(file) => file,
            None => ChecksummedBinary { version, sha256: sha256_hex(fs::read(path)?), content: Weak::new() },
        };
        use_file(files.entry(path.to_owned()).or_insert(file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_binary_gets_a_new_checksum_and_other_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["imirror-aarch64", "imirror-aarch64.dpkg-new", "imirror-'$(x)", "imirror-", "README"] {
            fs::write(dir.path().join(name), "one").unwrap();
        }
        let binaries = BinaryDirectory::new(dir.path().into());
        assert_eq!(binaries.describe_binaries(), [BinaryInfo::new("aarch64", &sha256_hex(b"one"))]);
        let first = binaries.read_binary("aarch64").unwrap().unwrap();
        let second = binaries.read_binary("aarch64").unwrap().unwrap();
        assert_eq!(first.as_ptr(), second.as_ptr(), "concurrent downloads share one copy");
        fs::write(dir.path().join("imirror-aarch64"), "another").unwrap();
        assert_eq!(binaries.describe_binaries(), [BinaryInfo::new("aarch64", &sha256_hex(b"another"))]);
        assert_eq!(binaries.read_binary("aarch64").unwrap().unwrap(), "another");
        assert_eq!(binaries.read_binary("../README").unwrap(), None);
    }
}
