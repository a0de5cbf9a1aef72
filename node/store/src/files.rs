//! The layout of `cache_dir`, and crash-safe file operations.
//!
//! ```text
//! objects/ab/<blake3>              immutable content
//! objects/ab/<blake3>.groups       hashes of the 64 KiB blocks, if the object is too large to hash on opening
//! objects/ab/<blake3>.<key>.entry  copy of the index entry for a key that refers to the object
//! partial/<key>                    download that is in progress or was interrupted
//! partial/<key>.journal            ranges of the download that have been received
//! partial/<number>.new             temporary file that will replace another file
//! private-store/                   another store with this layout, for the files of logins
//! index.redb  lock  clean  format  scrub
//! ```
//! A new name must also be added to `os::data_dirs`, or such files are never cleaned up.

use std::cell::Cell;
use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::data_dirs::DirectoryKind;
use imirror_content::KeyHash;
use rustix::fs::{Access, OFlags};
use rustix::io::Errno;

use super::ObjectId;
use super::object::{CacheEntry, EntryOnDisk};
use super::ownership::check_cache_dir;

/// The contents of the `format` file in the cache directory. Increase the number when the layout changes in a way that
/// older or newer versions of imirror cannot read.
pub(super) const CACHE_FORMAT_MARKER: &str = "imirror cache 1\n";
/// The marker of every format begins with this text.
pub(super) const CACHE_FORMAT_PREFIX: &str = "imirror cache ";

/// File extension of temporary files that will replace other files.
pub(super) const TEMPORARY_FILE_EXTENSION: &str = "new";

#[derive(Debug, Clone)]
pub(super) struct CacheFiles {
    root: PathBuf,
}

impl CacheFiles {
    /// Creates the cache directories. An existing cache in a different format is moved aside, and a directory with
    /// foreign data is refused.
    pub(super) fn create(root: &Path) -> Result<Self, Fault> {
        let files = Self { root: root.to_owned() };
        check_cache_dir(root)?;
        make_dir(root)?;
        let format = fs::read_to_string(files.path("format")).ok();
        let is_current = format.as_deref() == Some(CACHE_FORMAT_MARKER);
        if !is_current && format.is_some_and(|format| format.starts_with(CACHE_FORMAT_PREFIX)) {
            files.rename_as_unusable(&["objects", "partial", "index.redb"])?;
        }
        for dir in ["objects", "partial"] {
            make_dir(&files.path(dir))?;
        }
        for first in 0..=255u8 {
            make_dir(&files.path("objects").join(format!("{first:02x}")))?;
        }
        if !is_current {
            // If a power cut emptied this file, the next start might not recognise the cache.
            let marker = files.write_temporary_file(CACHE_FORMAT_MARKER.as_bytes()).and_then(ReplacementFile::synced);
            marker
                .and_then(|marker| marker.replace(&files.path("format")))
                .map_err(|e| io_fault_with_advice("write to", root, &e))?;
        }
        files.check_writable().map_err(|e| io_fault_with_advice("write to", root, &e))?;
        Ok(files)
    }

    /// Returns the cache in `root` if that directory exists on a read-only file system.
    pub(super) fn on_read_only_file_system(root: &Path) -> Option<Self> {
        let files = Self { root: root.to_owned() };
        check_cache_dir(root).ok()?;
        let error = File::create(files.path("lock")).err()?;
        (error.kind() == ErrorKind::ReadOnlyFilesystem).then_some(files)
    }

    pub(super) fn has_current_format(&self) -> bool {
        fs::read_to_string(self.path("format")).is_ok_and(|format| format == CACHE_FORMAT_MARKER)
    }

    /// Checks that files can be created in the cache directory. A full disk is not an error, because cached objects can
    /// still be served.
    pub(super) fn check_writable(&self) -> io::Result<()> {
        let probe = self.path("partial").join("probe");
        private_file_options().write(true).create(true).open(&probe).and_then(|_| fs::remove_file(&probe)).or_else(
            |e| match e.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Ok(()),
                _ => Err(e),
            },
        )
    }

    /// Returns whether `partial/`, the directory for downloads in progress, exists and is writable. Does not wait for
    /// the disk.
    pub(super) fn is_partial_dir_writable(&self) -> bool {
        rustix::fs::access(self.path("partial"), Access::WRITE_OK).is_ok()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub(super) fn cache_dir(&self) -> &Path {
        &self.root
    }

    pub(super) fn object_path(&self, object: &ObjectId) -> PathBuf {
        let hex = object.to_string();
        self.root.join("objects").join(&hex[..2]).join(hex)
    }

    pub(super) fn block_hashes_path(&self, object: &ObjectId) -> PathBuf {
        self.object_path(object).with_extension("groups")
    }

    pub(super) fn entry_file_path(&self, object: &ObjectId, key: &KeyHash) -> PathBuf {
        self.object_path(object).with_extension(format!("{key:?}.entry"))
    }

    /// Returns the cache keys that refer to `object`, according to the `.entry` files in the object's directory.
    pub(super) fn keys_of_object(&self, object: &ObjectId) -> io::Result<Vec<KeyHash>> {
        let path = self.object_path(object);
        let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Ok(Vec::new());
        };
        let key = |file: &str| KeyHash::from_hex(file.strip_prefix(name)?.strip_prefix('.')?.strip_suffix(".entry")?);
        let files = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
        Ok(files.iter().filter_map(|file| key(file.file_name().to_str()?)).collect())
    }

    pub(super) fn partial_download_path(&self, key: &KeyHash) -> PathBuf {
        self.root.join("partial").join(format!("{key:?}"))
    }

    pub(super) fn download_journal_path(&self, key: &KeyHash) -> PathBuf {
        self.partial_download_path(key).with_extension("journal")
    }

    /// Returns the keys of all interrupted downloads that have a journal file under `partial/`.
    pub(super) fn keys_with_download_journal(&self) -> impl Iterator<Item = KeyHash> {
        let dir = fs::read_dir(self.path("partial")).into_iter().flatten().flatten();
        dir.filter_map(|file| KeyHash::from_hex(file.file_name().to_str()?.strip_suffix(".journal")?))
    }

    /// Returns a unique path for a temporary file.
    pub(super) fn temporary_path(&self) -> PathBuf {
        static NEXT_TEMPORARY_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_TEMPORARY_NUMBER.fetch_add(1, Ordering::Relaxed);
        self.path("partial").join(format!("{number}.{TEMPORARY_FILE_EXTENSION}"))
    }

    /// Writes a temporary file that will replace another file. If a crash leaves the temporary file behind, it is
    /// deleted when the node next starts.
    pub(super) fn write_temporary_file(&self, bytes: &[u8]) -> io::Result<ReplacementFile> {
        let file = ReplacementFile { new: self.temporary_path() };
        let mut opened = private_file_options().write(true).create(true).truncate(true).open(&file.new)?;
        opened.write_all(bytes).inspect_err(|_| file.remove())?;
        Ok(file)
    }

    /// Replaces a file atomically. Concurrent calls for the same path are safe.
    pub(super) fn write_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.write_temporary_file(bytes)?.replace(path)
    }

    /// Writes a copy of an index entry to a temporary file. The copy is stored next to its object so that a lost index
    /// can be rebuilt.
    pub(super) fn write_temporary_entry_file(&self, entry: &CacheEntry) -> io::Result<ReplacementFile> {
        self.write_temporary_file(&EntryOnDisk::from(entry).encode()?)
    }

    /// Calls `visit` with the path of every `.entry` file (a copy of an index entry), and returns the number of such
    /// files.
    pub(super) fn for_each_entry_file(&self, visit: impl Fn(&Path)) -> io::Result<u64> {
        let entries = Cell::new(0);
        self.for_each_object_dir(|dir| {
            for path in list_object_dir(dir)? {
                if path.extension().is_some_and(|extension| extension == "entry") {
                    visit(&path);
                    entries.set(entries.get() + 1);
                }
            }
            Ok(())
        })?;
        Ok(entries.get())
    }

    /// Calls `visit` for all 256 subdirectories of `objects/`, continuing after errors. Returns the last error.
    fn for_each_object_dir(&self, visit: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let mut outcome = Ok(());
        for first in 0..=255u8 {
            let dir = self.path("objects").join(format!("{first:02x}"));
            outcome = visit(&dir).and(outcome);
        }
        outcome
    }

    /// Deletes orphans: object files that have no `.entry` file and for which `is_needed` is false. An orphan remains
    /// when the process is killed between deleting an `.entry` file and deleting its object. `lock` is called only for
    /// directories that appear to contain orphans.
    pub(super) fn remove_orphaned_objects<G>(
        &self,
        lock: impl Fn() -> G,
        is_needed: impl Fn(&ObjectId) -> bool,
    ) -> io::Result<()> {
        self.for_each_object_dir(|dir| {
            if find_orphaned_objects(dir)?.is_empty() {
                return Ok(());
            }
            // The directory was listed without the lock, so an object that looked orphaned may have gained an `.entry`
            // file since. List the directory again under the lock before deleting anything.
            let _locked = lock();
            let object = |path: &Path| ObjectId::from_hex(path.file_stem()?.to_str()?);
            let is_orphan = |path: &&PathBuf| !object(path).is_some_and(|object| is_needed(&object));
            find_orphaned_objects(dir)?.iter().filter(is_orphan).try_for_each(fs::remove_file)
        })
    }

    /// Reads the copy of an index entry from an `.entry` file. Returns `None` unless the file is intact and its object
    /// exists with the expected size.
    ///
    /// # Errors
    /// Fails if the file cannot be read at the moment, in which case the entry may still be valid.
    pub(super) fn read_entry_file(&self, path: &Path, now: Timestamp) -> io::Result<Option<CacheEntry>> {
        let read = || {
            let entry = EntryOnDisk::decode(&fs::read(path)?);
            let Some(entry) = entry.and_then(|entry| entry.into_entry(now)) else { return Ok(None) };
            let len = fs::metadata(self.object_path(&entry.object))?.len();
            Ok(Some(entry).filter(|it| len == it.size && self.entry_file_path(&it.object, &it.key) == path))
        };
        read().or_else(|error| if means_file_is_damaged_or_missing(&error) { Ok(None) } else { Err(error) })
    }

    /// Renames unusable files or directories to `NAME.unusable`, replacing any that were moved aside earlier.
    pub(super) fn rename_as_unusable(&self, names: &[&str]) -> Result<(), Fault> {
        for name in names {
            let from = self.path(name);
            let to = self.path(&format!("{name}.unusable"));
            if !from.exists() {
                continue;
            }
            if let Some(kind) = DirectoryKind::Cache.subdirectory(name.as_ref()) {
                // If files remain, the rename fails and reports that.
                let _ = kind.remove_own_files(&to);
            }
            fs::rename(&from, &to).map_err(|e| io_fault_with_advice("rename", &from, &e))?;
            tracing::warn!(
                from = %from.display(),
                to = %to.display(),
                "moved aside cache data that this version of imirror cannot read"
            );
        }
        Ok(())
    }
}

/// Lists the cache's own files in a subdirectory of `objects/`.
fn list_object_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for file in fs::read_dir(dir)? {
        let file = file?;
        if DirectoryKind::ObjectGroup.is_own_file(&file.file_name()) {
            paths.push(file.path());
        }
    }
    Ok(paths)
}

/// Returns the object files and block hash files (`.groups`) in `dir` that no cache key refers to, that is, those
/// without an `.entry` file.
fn find_orphaned_objects(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = list_object_dir(dir)?;
    let (entries, others): (Vec<_>, Vec<_>) =
        paths.into_iter().partition(|path| path.extension().is_some_and(|extension| extension == "entry"));
    // Entry files are named `<blake3>.<key>.entry`.
    let referenced: HashSet<_> = entries.iter().filter_map(|path| Path::new(path.file_stem()?).file_stem()).collect();
    let is_object_file = |path: &PathBuf| path.extension().is_none_or(|extension| extension == "groups");
    Ok(others
        .into_iter()
        .filter(|path| is_object_file(path) && path.file_stem().is_some_and(|object| !referenced.contains(object)))
        .collect())
}

/// Returns whether the error means that this particular file is damaged or missing. Other errors indicate a system
/// problem, and the file may be intact.
pub(super) fn means_file_is_damaged_or_missing(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    // An error without an errno means that the file is too short or is not a regular file.
    let damaged = [Errno::NOENT, Errno::IO, Errno::NODATA, Errno::REMOTEIO, Errno::BADMSG, Errno::UCLEAN, Errno::LOOP];
    errno.is_none_or(|errno| damaged.contains(&errno))
}

/// Returns `bytes` followed by the first 16 bytes of their BLAKE3 hash.
pub(super) fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [bytes, &blake3::hash(bytes).as_bytes()[..16]].concat()
}

/// Strips the checksum that `with_checksum` appended. Returns `None` if the checksum does not match.
pub(super) fn verify_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, sum) = bytes.split_at_checked(bytes.len().checked_sub(16)?)?;
    (&blake3::hash(content).as_bytes()[..16] == sum).then_some(content)
}

/// A fully written temporary file that is ready to replace another file.
pub(super) struct ReplacementFile {
    new: PathBuf,
}

impl ReplacementFile {
    /// Atomically replaces `path`: readers see either the old file or the new one.
    pub(super) fn replace(self, path: &Path) -> io::Result<()> {
        fs::rename(&self.new, path).inspect_err(|_| self.remove())
    }

    /// Syncs the content to disk. Without this, a power cut can leave an empty file under the new name.
    pub(super) fn synced(self) -> io::Result<Self> {
        open_regular_file(&self.new).and_then(|file| file.sync_data()).inspect_err(|_| self.remove())?;
        Ok(self)
    }

    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.new);
    }
}

/// Opens a regular file for reading. Refuses to follow a symbolic link, which an attacker could have planted.
pub(super) fn open_regular_file(path: &Path) -> io::Result<File> {
    let file = private_file_options().read(true).open(path).inspect(disable_access_time_updates)?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(ErrorKind::InvalidInput.into()) }
}

/// Number of threads that delete files in parallel.
const FILE_DELETION_THREADS: usize = 8;

/// Deletes files, ignoring errors. Deletions run in parallel because each one waits for the disk.
pub(super) fn remove_files_in_parallel(paths: &[PathBuf]) {
    let remove = |paths: &[PathBuf]| paths.iter().for_each(|path| drop(fs::remove_file(path)));
    let mut parts = paths.chunks(paths.len().div_ceil(FILE_DELETION_THREADS).max(1));
    let first_part = parts.next().unwrap_or_default();
    thread::scope(|scope| {
        for part in parts {
            if thread::Builder::new().spawn_scoped(scope, move || remove(part)).is_err() {
                remove(part);
            }
        }
        remove(first_part);
    });
}

/// Creates a file for reading and writing. Fails if the file already exists.
pub(super) fn create_new(path: &Path) -> io::Result<File> {
    private_file_options().read(true).write(true).create_new(true).open(path).inspect(disable_access_time_updates)
}

/// Opens an existing file for reading and writing.
pub(super) fn open_for_writing(path: &Path) -> io::Result<File> {
    private_file_options().read(true).write(true).open(path).inspect(disable_access_time_updates)
}

/// Disables access time updates, which would cause a disk write for every response. Errors are ignored, because only a
/// file's owner can set `O_NOATIME` and some file systems assign a different owner.
fn disable_access_time_updates(file: &File) {
    let _ = rustix::fs::fcntl_getfl(file).and_then(|flags| rustix::fs::fcntl_setfl(file, flags | OFlags::NOATIME));
}

/// Returns open options that create files with mode 0600 and do not follow symbolic links.
pub(super) fn private_file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600).custom_flags(i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0));
    options
}

fn make_dir(path: &Path) -> Result<(), Fault> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|e| io_fault_with_advice("create the directory", path, &e))
}

fn io_fault_with_advice(operation: &str, path: &Path, error: &io::Error) -> Fault {
    let advice = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "the file system is read-only, or the cache's disk is not mounted. Mount it read-write, add the path to \
             ReadWritePaths= in the systemd unit"
        }
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory => {
            "part of the path is not a directory. Move that file away"
        }
        ErrorKind::PermissionDenied => "check that its disk is mounted, make the user that runs imirror its owner",
        _ => "fix the file system error",
    };
    Fault::from_disk_error(
        format!("cannot {operation} {}: {advice}, or set `cache_dir` to another directory", path.display()),
        error,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_detects_truncation_and_damage_at_every_byte() {
        let whole = with_checksum(b"some entry");
        assert_eq!(verify_checksum(&whole), Some(&b"some entry"[..]));
        for end in 0..whole.len() {
            assert_eq!(verify_checksum(&whole[..end]), None);
        }
        for i in 0..whole.len() {
            let mut tampered = whole.clone();
            tampered[i] ^= 1;
            assert_eq!(verify_checksum(&tampered), None);
        }
    }

    #[test]
    fn symbolic_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("a");
        let link = dir.path().join("b");
        fs::write(&target, b"x").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert!(open_regular_file(&target).is_ok());
        assert!(open_regular_file(&link).is_err());
        assert!(open_regular_file(dir.path()).is_err());
    }
}
