//! The file system of the machine that is being set up. All paths are absolute paths inside that machine. Symbolic
//! links are resolved here, so that a link in an image under `--root` never leads to the host's files, and so
//! that root never uses a path that another user can change.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use imirror_common::hashing::sha256_hex;
use rustix::fs::{Access, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::exclusions::Exclusions;
use super::formats::ini::parse_ini;
use super::host::Host;
use super::ownership::is_controlled_by_user;
use crate::INSTALL_DIRECTORY;

/// The first line of every file that the setup creates. Later runs and `--undo` recognise their files by it.
pub(super) const WRITTEN_BY_IMIRROR_COMMENT: &str =
    "# Written by imirror; /usr/local/sbin/imirror-setup --undo deletes it.";

/// The text that precedes the checksum in a file's first line. `is_ours` in the setup script reads the checksum too.
const CHECKSUM_LABEL: &str = " sha256=";

/// The directory for the settings of tools that cannot fall back to upstream, and so fail without the local proxy.
pub(super) const PROXY_DEPENDENT_SETTINGS_DIRECTORY: &str = "/usr/local/lib/imirror/settings";

/// A link to [`PROXY_DEPENDENT_SETTINGS_DIRECTORY`] that exists only while systemd listens on the local proxy's port.
/// pip, uv and others read their imirror settings through this link, so they use upstream directly when it is missing.
pub(super) const PROXY_DEPENDENT_SETTINGS_LINK: &str = "/run/imirror-settings";

/// A mirror list is stored on the same volume as the file that refers to it, because a system rollback reverts /etc but
/// keeps /var.
pub(super) const MIRROR_LIST_DIRECTORIES: [&str; 2] = [FLATPAK_LIST_DIRECTORY, OSTREE_LIST_DIRECTORY];
pub(super) const FLATPAK_LIST_DIRECTORY: &str = "/var/lib/flatpak/imirror";
pub(super) const OSTREE_LIST_DIRECTORY: &str = "/etc/ostree/imirror";

/// The maximum size of a settings file. Larger files are not read.
const SETTINGS_FILE_BYTES_MAX: u64 = 16 << 20;

/// The maximum number of symbolic links that are followed in one path. The kernel has the same limit.
const SYMLINKS_PER_PATH_MAX: usize = 40;

/// The content of an existing path: a file with its mode, or the target of a symbolic link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FileOrSymlink {
    File { text: String, mode: u32 },
    Link(String),
}

impl FileOrSymlink {
    /// Describes a regular file with this text and mode 0644.
    pub(super) fn file(text: String) -> Self {
        Self::File { text, mode: 0o644 }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct FileChange {
    pub(super) path: String,
    /// The content of the path before the change, or `None` if the path did not exist.
    pub(super) before: Option<FileOrSymlink>,
    pub(super) after: Option<FileOrSymlink>,
}

pub(super) struct Machine<'a> {
    pub(super) root: PathBuf,
    pub(super) host: &'a dyn Host,
    /// Whether the setup is changing the running system. False for a system image in the `--root` directory, whose
    /// programs and services cannot be run.
    pub(super) is_running_system: bool,
    /// Whether paths that an ordinary user can change may be used. Must be false for work on behalf of all users.
    pub(super) trusts_users: bool,
    pub(super) exclusions: Exclusions,
}

impl<'a> Machine<'a> {
    /// Describes the system under `root`, or the running system, with the exclusions that are installed there.
    pub(super) fn new(root: Option<PathBuf>, host: &'a dyn Host) -> Self {
        let is_running_system = root.is_none();
        let root = root.unwrap_or_else(|| "/".into());
        let machine = Self { root, host, is_running_system, trusts_users: false, exclusions: Exclusions::default() };
        let exclusions = machine.read_lossy(&format!("{INSTALL_DIRECTORY}/exclusions")).unwrap_or_default();
        Self { exclusions: Exclusions::parse(&exclusions), ..machine }
    }

    /// Converts a path inside the target machine to the real path under `root`. Symbolic links in `path` must already
    /// be resolved.
    fn host_path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Converts a path inside the target machine to the real path under `root`. Resolves all symbolic links except in
    /// the last component.
    pub(super) fn host_path_no_follow(&self, path: &str) -> Result<PathBuf> {
        let (directory, name) = split_path(path);
        Ok(self.host_path(&self.resolve_symlinks(directory)?).join(name))
    }

    /// Resolves all symbolic links in `path`, which does not have to exist. Unless `trusts_users` is set, fails if
    /// an ordinary user can change any of the directories, links or files on the way.
    pub(super) fn resolve_symlinks(&self, path: &str) -> Result<String> {
        let mut pending: Vec<String> = path.rsplit('/').map(str::to_owned).collect();
        let mut resolved = String::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            match name.as_str() {
                "" | "." => {}
                ".." => resolved.truncate(split_path(&resolved).0.len()),
                name => {
                    let next = format!("{resolved}/{name}");
                    let real_path = self.host_path(&next);
                    let is_unsafe = |metadata| is_controlled_by_user(&self.root, &next, &metadata);
                    ensure!(
                        self.trusts_users || !real_path.symlink_metadata().is_ok_and(is_unsafe),
                        "a user other than root can change {next}. Make root its owner, and remove the write \
                         permission of other users"
                    );
                    let Ok(target) = fs::read_link(real_path) else {
                        resolved = next;
                        continue;
                    };
                    links += 1;
                    ensure!(links <= SYMLINKS_PER_PATH_MAX, "{path} is a loop of symbolic links");
                    if target.is_absolute() {
                        resolved.clear();
                    }
                    pending.extend(target.to_string_lossy().rsplit('/').map(str::to_owned));
                }
            }
        }
        Ok(resolved)
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.resolve_symlinks(path).is_ok_and(|resolved| self.host_path(&resolved).exists())
    }

    /// Returns the path of a program in one of the system's directories.
    pub(super) fn find_program(&self, name: &str) -> Option<String> {
        let directories = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
        directories.iter().map(|directory| format!("{directory}/{name}")).find(|path| self.exists(path))
    }

    /// Returns the sorted paths that match `pattern`, in which each component can have one `*`. A directory that
    /// cannot be resolved yields one unreadable path, so that a caller does not mistake it for an empty directory.
    pub(super) fn glob(&self, pattern: &str) -> Vec<String> {
        let mut paths = vec![String::new()];
        for component in pattern.split('/').filter(|component| !component.is_empty()) {
            paths = paths.iter().flat_map(|directory| self.glob_in_directory(directory, component)).collect();
        }
        paths.sort();
        paths
    }

    fn glob_in_directory(&self, directory: &str, pattern: &str) -> Vec<String> {
        let Ok(real_path) = self.resolve_symlinks(directory).map(|resolved| self.host_path(&resolved)) else {
            return vec![format!("{directory}/{pattern}")];
        };
        let names: Vec<String> = match pattern.split_once('*') {
            None => real_path.join(pattern).symlink_metadata().into_iter().map(|_| pattern.to_owned()).collect(),
            Some((start, end)) => (fs::read_dir(real_path).into_iter().flatten().flatten())
                .map(|entry| entry.file_name().to_string_lossy().into_owned())
                .filter(|name| name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)))
                .filter(|name| !name.starts_with('.'))
                .collect(),
        };
        names.iter().map(|name| format!("{directory}/{name}")).collect()
    }

    /// Reads a text file, following links. Returns `None` if it does not exist.
    pub(super) fn read(&self, path: &str) -> Result<Option<String>> {
        let text = self.read_bytes(path)?.map(String::from_utf8).transpose();
        text.ok().with_context(|| format!("{path} is not UTF-8 text"))
    }

    /// Reads a text file that the caller will not write back. A missing file yields an empty string, and invalid UTF-8
    /// is replaced.
    pub(super) fn read_lossy(&self, path: &str) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.read_bytes(path)?.unwrap_or_default()).into_owned())
    }

    /// Returns the values of `key` in the readable INI files that match `pattern`.
    pub(super) fn ini_values(&self, pattern: &str, key: &str) -> Vec<String> {
        let texts: Vec<String> = self.glob(pattern).iter().filter_map(|path| self.read_lossy(path).ok()).collect();
        let entries = texts.iter().flat_map(|text| parse_ini(text, &['='])).filter_map(|line| line.key_and_value());
        entries.filter(|(name, _)| *name == key).map(|(_, value)| value.to_owned()).collect()
    }

    fn read_bytes(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let resolved = self.resolve_symlinks(path)?;
        // A link to /dev/null is the usual way to mask a file.
        if resolved == "/dev/null" {
            return Ok(None);
        }
        let read = || {
            // Without O_NONBLOCK, opening a FIFO would wait for a writer.
            let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(self.host_path(&resolved))?;
            let metadata = file.metadata()?;
            if !metadata.is_file() || metadata.len() > SETTINGS_FILE_BYTES_MAX {
                return Err(io::Error::other("not a regular file of at most 16 MiB"));
            }
            let mut bytes = Vec::new();
            file.take(SETTINGS_FILE_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
        };
        none_if_missing(read()).with_context(|| format!("cannot read {path}"))
    }

    /// Returns the text and mode of the file at `path`, or the link's target if `path` is a symbolic link. Returns
    /// `None` if `path` does not exist.
    pub(super) fn read_file_or_symlink(&self, path: &str) -> Result<Option<FileOrSymlink>> {
        let real_path = self.host_path_no_follow(path)?;
        let metadata = none_if_missing(real_path.symlink_metadata()).with_context(|| format!("cannot read {path}"))?;
        Ok(match metadata {
            None => None,
            Some(metadata) if metadata.is_symlink() => {
                Some(FileOrSymlink::Link(fs::read_link(real_path)?.to_string_lossy().into_owned()))
            }
            Some(metadata) => self.read(path)?.map(|text| FileOrSymlink::File { text, mode: metadata.mode() & 0o7777 }),
        })
    }

    /// Returns whether something exists at `path` that the setup has not created, or that the administrator has edited
    /// since.
    pub(super) fn has_non_imirror_file(&self, path: &str) -> bool {
        if is_reserved_for_imirror(path) {
            return false;
        }
        match self.read_file_or_symlink(path) {
            Ok(None) => false,
            Ok(Some(FileOrSymlink::Link(target))) => !target.contains("imirror"),
            Ok(Some(FileOrSymlink::File { text, .. })) => !is_unedited_imirror_text(&text),
            Err(_) => true,
        }
    }

    /// Fails if `path` is read-only or immutable, or if it is a link that leads to no regular file.
    pub(super) fn check_editable(&self, path: &str) -> Result<()> {
        let resolved = self.resolve_symlinks(path)?;
        let real_path = self.host_path(&resolved);
        match real_path.metadata() {
            Ok(metadata) if metadata.is_file() => {
                // Missing write permission is not an error, because users other than root can do a dry run.
                let access = rustix::fs::access(&real_path, Access::WRITE_OK);
                let is_protected =
                    metadata.permissions().readonly() || matches!(access, Err(Errno::ROFS | Errno::PERM));
                ensure!(!is_protected, "{path} is read-only");
            }
            _ if self.host_path_no_follow(path)?.is_symlink() => {
                bail!("{path} is a link to {resolved}, which is not a file")
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the parent directories of `path` that do not exist yet, innermost first.
    pub(super) fn missing_directories<'p>(&self, path: &'p str) -> Vec<&'p str> {
        let ancestors = std::iter::successors(Some(split_path(path).0), |directory| Some(split_path(directory).0));
        ancestors.take_while(|directory| !directory.is_empty() && !self.exists(directory)).collect()
    }

    /// Replaces or deletes `path` atomically and durably. A replaced file keeps its owner and its extended attributes.
    pub(super) fn replace_or_delete(&self, path: &str, content: Option<&FileOrSymlink>) -> Result<()> {
        let target = self.host_path_no_follow(path)?;
        let temporary = target.with_file_name(format!(".{}.imirror.new", split_path(path).1));
        // Remove a temporary file that an interrupted run may have left. An error can be ignored, because creating the
        // file then reports it.
        let _ = fs::remove_file(&temporary);
        let result = match content {
            Some(content) => {
                create_with_attributes_of(&temporary, content, &target).and_then(|()| fs::rename(&temporary, &target))
            }
            None => none_if_missing(fs::remove_file(&target)).map(drop),
        };
        let _ = fs::remove_file(&temporary);
        // Flush the directory, so that a power cut cannot reorder this change and the next one. Some file systems do
        // not support that, and the directory of a deleted file may be missing.
        let _ = target.parent().map(|directory| File::open(directory).and_then(|directory| directory.sync_all()));
        result.with_context(|| format!("cannot change {path}"))
    }

    /// Removes the temporary file that an interrupted write of `path` may have left in the same directory.
    pub(super) fn remove_temporary_file(&self, path: &str) {
        let (directory, name) = split_path(path);
        let _ = self.replace_or_delete(&format!("{directory}/.{name}.imirror.new"), None);
    }

    /// Removes a directory, unless it is missing or contains something.
    pub(super) fn remove_directory_if_empty(&self, path: &str) {
        let _ = self.host_path_no_follow(path).map(fs::remove_dir);
    }
}

/// Returns whether `path` is in a directory whose files belong to imirror whatever they contain. The settings directory
/// is an exception, because an administrator who edits pip.conf writes to that directory through a link.
pub(super) fn is_reserved_for_imirror(path: &str) -> bool {
    let is_under = |directory: &str| Path::new(path).starts_with(directory);
    (is_under(INSTALL_DIRECTORY) && !is_under(PROXY_DEPENDENT_SETTINGS_DIRECTORY))
        || MIRROR_LIST_DIRECTORIES.into_iter().any(is_under)
}

/// Returns `text` as a file that starts with the "Written by imirror" comment, by which later runs recognise imirror's
/// files.
pub(super) fn file_with_imirror_header(text: &str) -> FileOrSymlink {
    FileOrSymlink::file(format!("{WRITTEN_BY_IMIRROR_COMMENT} Do not edit: imirror overwrites this file.\n{text}"))
}

/// Returns `text` as a file whose "Written by imirror" comment has a checksum, by which later runs detect edits.
pub(super) fn file_with_checksum(text: &str) -> FileOrSymlink {
    FileOrSymlink::file(format!(
        "{WRITTEN_BY_IMIRROR_COMMENT} If you edit this file, imirror no longer updates or deletes it.\
         {CHECKSUM_LABEL}{}\n{text}",
        sha256_hex(text)
    ))
}

/// Returns whether `text` starts with the "Written by imirror" comment and matches the checksum in that comment. Some
/// files have no checksum, such as systemd units.
fn is_unedited_imirror_text(text: &str) -> bool {
    let (header, body) = text.split_once('\n').unwrap_or((text, ""));
    header.starts_with("# Written by imirror")
        && header.split_once(CHECKSUM_LABEL).is_none_or(|(_, checksum)| checksum == sha256_hex(body))
}

/// Splits a path into its directory, which is empty for the root directory, and its last component.
pub(super) fn split_path(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

fn none_if_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Creates `path` with the owner and the extended attributes of `template`, if that is a file.
fn create_with_attributes_of(path: &Path, content: &FileOrSymlink, template: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    match content {
        FileOrSymlink::Link(target) => symlink(target, path),
        FileOrSymlink::File { text, mode } => {
            let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
            if let Some(metadata) = template.symlink_metadata().ok().filter(|metadata| metadata.is_file()) {
                fchown(&file, Some(metadata.uid()), Some(metadata.gid()))?;
                copy_extended_attributes(template, &file);
            }
            file.write_all(text.as_bytes())?;
            file.set_permissions(Permissions::from_mode(*mode))?;
            file.sync_all()
        }
    }
}

/// Copies the SELinux label and the access control list, where the file system supports them.
fn copy_extended_attributes(source: &Path, target: &File) {
    let mut value = [0_u8; 4096];
    for name in ["security.selinux", "system.posix_acl_access"] {
        if let Ok(length) = rustix::fs::getxattr(source, name, &mut value[..]) {
            let _ = rustix::fs::fsetxattr(target, name, &value[..length], XattrFlags::empty());
        }
    }
}
