//! Replaces files atomically. The cache directory has its own version of this in `store`.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

/// The suffix of the temporary file that [`replace_file`] writes. A crash can leave such a file behind, until the same
/// file is replaced again.
pub const TEMPORARY_FILE_SUFFIX: &str = ".new";

/// The permissions and the owner of a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileMode {
    /// The umask determines the permissions.
    Default,
    /// The file gets these permission bits, regardless of the umask.
    Exact(u32),
    /// Only the owner can read the file. A file that root writes is given to the owner of its directory, so that the
    /// service user can read the file.
    Private,
    /// Only the owner and the group with this ID can read the file.
    ForGroup(u32),
}

/// What a power cut can do to a file that has just been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The file and its directory are synced to disk, so the new content survives.
    Synced,
    /// The file can be empty afterwards. This is for data that is written often and can be recreated.
    Unsynced,
}

/// Replaces or creates the file at `path`, so that a reader sees either the old or the new content. Blocks on the disk.
/// The caller must not write the same path from two threads at once.
///
/// # Errors
/// Fails if the file cannot be written. No temporary file is left behind.
pub fn replace_file(path: &Path, bytes: &[u8], mode: FileMode, durability: Durability) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // The temporary file is hidden, so that programs that read every file in a configuration directory skip it.
    let mut name = OsString::from(".");
    name.push(path.file_name().ok_or(ErrorKind::InvalidInput)?);
    name.push(TEMPORARY_FILE_SUFFIX);
    let temporary_path = dir.join(name);
    let _ = fs::remove_file(&temporary_path);
    let write = || {
        let mut file = create_new_file(&temporary_path, dir, mode)?;
        file.write_all(bytes)?;
        if durability == Durability::Synced {
            file.sync_all()?;
        }
        fs::rename(&temporary_path, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(&temporary_path)))?;
    match durability {
        Durability::Synced => sync_directory(dir),
        Durability::Unsynced => Ok(()),
    }
}

fn create_new_file(path: &Path, dir: &Path, mode: FileMode) -> io::Result<File> {
    let initial_bits = if mode == FileMode::Default { 0o666 } else { 0o600 };
    // `create_new` does not follow a symbolic link that the directory's owner has put at `path`.
    let file = File::options().write(true).create_new(true).mode(initial_bits).open(path)?;
    match mode {
        FileMode::Exact(bits) => file.set_permissions(Permissions::from_mode(bits))?,
        FileMode::ForGroup(group) => {
            fchown(&file, None, Some(group))?;
            file.set_permissions(Permissions::from_mode(0o640))?;
        }
        FileMode::Private if rustix::process::geteuid().is_root() => {
            let dir = fs::metadata(dir)?;
            if dir.uid() != file.metadata()?.uid() {
                fchown(&file, Some(dir.uid()), Some(dir.gid()))?;
            }
        }
        FileMode::Private | FileMode::Default => {}
    }
    Ok(file)
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        // Some network and FUSE file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_file_has_the_new_content_and_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.conf");
        for (mode, bits) in [(FileMode::Exact(0o755), 0o755), (FileMode::Private, 0o600)] {
            replace_file(&path, format!("{mode:?}").as_bytes(), mode, Durability::Synced).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), format!("{mode:?}"));
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, bits);
        }
    }

    #[test]
    fn link_at_the_temporary_path_is_removed_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("other", dir.path().join(".a.new")).unwrap();
        replace_file(&dir.path().join("a"), b"text", FileMode::Default, Durability::Unsynced).unwrap();
        let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
        assert_eq!(names, ["a"]);
    }

    #[test]
    fn failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        assert!(replace_file(&dir.path().join("a"), b"text", FileMode::Default, Durability::Synced).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
