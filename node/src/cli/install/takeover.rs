//! Lets the service take over the cache and the site membership of a node that a user has run manually.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use imirror_base::os::data_dirs::DirectoryKind;
use imirror_base::os::disk;
use rustix::net::UCred;
use rustix::process::{Signal, kill_process};

use crate::cli::control::{node_process_of_user, socket_peer_credentials, unprivileged_node_owner};
use crate::cli::machine::{self, User, invoking_user};
use crate::cli::screen::format_bytes;
use crate::cli::service::SERVICE_AND_USER_DIR_PAIRS;

/// While the service takes over the data of a manually started node, the previous contents of the service's state and
/// cache directories are kept in a subdirectory with this name, so that a failure can be rolled back.
const ROLLBACK_DIR_NAME: &str = ".before";

/// How long to wait for a node to exit after SIGTERM. The node first gives its clients ten seconds to finish.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(60);
const NODE_STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stops a node that root started manually, because such a node uses the same directories as the systemd service.
pub(super) fn stop_node_started_by_root(socket: &Path) -> anyhow::Result<()> {
    socket_peer_credentials(socket).map_or(Ok(()), |peer| stop_node(&peer, Path::new(SERVICE_AND_USER_DIR_PAIRS[0].0)))
}

/// Sends SIGTERM to a node and waits for it to exit, which releases the lock on its state directory.
fn stop_node(node: &UCred, state: &Path) -> anyhow::Result<()> {
    kill_process(node.pid, Signal::TERM).context("cannot stop the running node")?;
    let state = File::open(state).with_context(|| format!("cannot open {}", state.display()))?;
    for _ in 0..NODE_STOP_TIMEOUT.as_millis() / NODE_STOP_POLL_INTERVAL.as_millis() {
        if !matches!(state.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(());
        }
        std::thread::sleep(NODE_STOP_POLL_INTERVAL);
    }
    bail!("the running node did not stop. Stop process {} and try again.", node.pid)
}

/// A user who has run a node manually. The service can take over that node's cache and state directory.
pub(super) struct ManuallyStartedNode(User);

impl ManuallyStartedNode {
    /// Finds the data of a node that the user `name` has started with `imirror run`, whether or not it is still
    /// running.
    ///
    /// # Errors
    /// Fails if the user does not exist or has never run a node.
    pub(super) fn for_user(name: &str) -> anyhow::Result<Self> {
        let user = User::look_up(name).with_context(|| format!("there is no user `{name}` on this machine"))?;
        let state = user.home.join(SERVICE_AND_USER_DIR_PAIRS[0].1);
        // Reject symbolic links, because they could point to files that do not belong to this user.
        let is_owned_by_user = fs::symlink_metadata(&state).is_ok_and(|state| state.is_dir() && state.uid() == user.id);
        if !is_owned_by_user || !state.join("node.key").exists() {
            bail!("user {name} has not run a node on this machine: no node was found in {}", state.display());
        }
        Ok(Self(user))
    }

    /// Finds a manually started node whose cache the service could take over: the node of the user who ran sudo or
    /// doas, or else another user's running node.
    pub(super) fn find() -> Option<Self> {
        let users = invoking_user().map(|user| user.name).into_iter().chain(unprivileged_node_owner());
        users.into_iter().find_map(|name| Self::for_user(&name).ok())
    }

    pub(super) fn user(&self) -> &str {
        &self.0.name
    }

    /// Asks on the terminal whether the service should take over the cache and site membership of this user's node.
    /// Returns `None` if there is no terminal or no input.
    pub(super) fn confirm_takeover(&self) -> Option<bool> {
        let user = self.user();
        let question =
            format!("User {user} has run a node on this machine. Should the service take over its cache and site?");
        crate::cli::prompt::confirm(&question, true)
    }

    /// Stops the user's node and moves its cache and state to the service, which must not be running. The move can be
    /// rolled back until [`Takeover::commit`] is called.
    pub(super) fn move_data_to_service(&self) -> anyhow::Result<Takeover> {
        let home = &self.0.home;
        if let Some(node) = node_process_of_user(&self.0) {
            stop_node(&node, &home.join(SERVICE_AND_USER_DIR_PAIRS[0].1))?;
        }
        let mut takeover = Takeover { user: self.0.clone(), moves: Vec::new() };
        let moved =
            SERVICE_AND_USER_DIR_PAIRS.iter().try_for_each(|(to, _)| takeover.back_up_service_dir(Path::new(to)));
        match moved.and_then(|()| {
            SERVICE_AND_USER_DIR_PAIRS
                .iter()
                .try_for_each(|(to, from)| takeover.move_dir_contents(&home.join(from), Path::new(to)))
        }) {
            Ok(()) => Ok(takeover),
            Err(error) => {
                takeover.roll_back()?;
                Err(error)
            }
        }
    }
}

/// A file or directory that was moved while the service took over the data of a manually started node.
struct MovedFile {
    from: PathBuf,
    to: PathBuf,
    /// Whether the file had to be copied because `to` is on another file system. The original then still exists.
    is_copy: bool,
}

/// The files that were moved from a user's node to the service, so that the move can be committed or rolled back.
pub(super) struct Takeover {
    user: User,
    moves: Vec<MovedFile>,
}

impl Takeover {
    fn back_up_service_dir(&mut self, dir: &Path) -> anyhow::Result<()> {
        let backup = dir.join(ROLLBACK_DIR_NAME);
        // An interrupted installation may have left the backup directory behind.
        discard_backup(dir);
        let existing = dir_entries(dir)?.into_iter().filter(|path| *path != backup);
        fs::create_dir_all(&backup).with_context(|| format!("cannot create {}", backup.display()))?;
        for from in existing {
            let to = backup.join(from.file_name().unwrap_or_default());
            fs::rename(&from, &to).with_context(|| format!("cannot move {}", from.display()))?;
            self.moves.push(MovedFile { from, to, is_copy: false });
        }
        Ok(())
    }

    /// Moves the contents of one of the user's directories into `to`. A missing directory counts as empty.
    fn move_dir_contents(&mut self, dir: &Path, to: &Path) -> anyhow::Result<()> {
        // The user controls this path, and could link it to a system directory, which root would then move.
        if fs::metadata(dir).is_ok_and(|target| target.uid() != self.user.id) {
            bail!(
                "{} does not belong to user {}. Install without taking over the cache.",
                dir.display(),
                self.user.name
            );
        }
        check_disk_space(dir, to)?;
        for from in dir_entries(dir)? {
            let to = to.join(from.file_name().unwrap_or_default());
            let is_copy = fs::rename(&from, &to).is_err();
            self.moves.push(MovedFile { from: from.clone(), to: to.clone(), is_copy });
            if is_copy {
                machine::copy_tree(&from, &to)?;
            }
        }
        Ok(())
    }

    /// Makes the move of a user's node data to the service permanent, by deleting the backup of the service's previous
    /// files and the user's original directories. Returns a message for the user.
    pub(super) fn commit(self) -> String {
        let copied = self.moves.into_iter().filter(|moved| moved.is_copy).map(|moved| moved.from);
        let emptied = SERVICE_AND_USER_DIR_PAIRS.iter().map(|(_, from)| self.user.home.join(from));
        for path in copied.chain(emptied) {
            drop(remove_file_or_tree(&path));
        }
        for (service_dir, _) in SERVICE_AND_USER_DIR_PAIRS {
            discard_backup(Path::new(service_dir));
        }
        let name = &self.user.name;
        let settings = self.user.home.join(".config/imirror");
        let settings = if settings.exists() {
            format!(
                "The configuration in {} no longer applies. To keep those settings, move the files to /etc/imirror.\n",
                settings.display()
            )
        } else {
            String::new()
        };
        format!("The service took over the cache and site of {name}'s node.\n{settings}")
    }

    /// Moves the cache and state files back to the user's directories, and restores the service's previous files.
    pub(super) fn roll_back(self) -> anyhow::Result<()> {
        for MovedFile { from, to, is_copy } in self.moves.into_iter().rev() {
            let restore_result = if is_copy { remove_file_or_tree(&to) } else { fs::rename(&to, &from) };
            restore_result.with_context(|| format!("cannot move {} back to {}", to.display(), from.display()))?;
        }
        for (to, from) in SERVICE_AND_USER_DIR_PAIRS {
            let _ = fs::remove_dir(Path::new(to).join(ROLLBACK_DIR_NAME));
            let user_dir = self.user.home.join(from);
            if user_dir.exists() {
                machine::chown_recursive(&[&user_dir], &self.user.name)?;
            }
        }
        Ok(())
    }
}

/// Deletes the previous node's files from the backup in `dir`, and moves all other files back. A file whose name is now
/// taken stays in the backup.
fn discard_backup(dir: &Path) {
    let backup = dir.join(ROLLBACK_DIR_NAME);
    // The service user could link the backup to a system directory, whose files root would then move.
    if backup.is_symlink() {
        let _ = fs::remove_file(&backup);
        return;
    }
    for kind in [DirectoryKind::State, DirectoryKind::Cache] {
        let _ = kind.remove_own_files(&backup);
    }
    for from in dir_entries(&backup).unwrap_or_default() {
        let to = dir.join(from.file_name().unwrap_or_default());
        if fs::symlink_metadata(&to).is_err() {
            let _ = fs::rename(&from, &to);
        }
    }
    let _ = fs::remove_dir(&backup);
}

fn dir_entries(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let read = || fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.with_context(|| format!("cannot read {}", dir.display())),
    }
}

fn remove_file_or_tree(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Checks that `to` has enough free space for the contents of `from`. Space is needed only if they are on different
/// file systems, because the files must then be copied.
fn check_disk_space(from: &Path, to: &Path) -> anyhow::Result<()> {
    let device = |path: &Path| fs::metadata(path).map(|dir| dir.dev()).ok();
    let (Some(old), Some(new)) = (device(from), device(to)) else { return Ok(()) };
    let (needed, free) = if old == new { (0, 0) } else { (machine::disk_usage(from)?, disk::disk_space(to)?.free) };
    if needed > free {
        let needed = format_bytes(needed);
        let free = format_bytes(free);
        bail!(
            "{} needs {needed}, but {} has only {free} available. Free some disk space, or install without taking \
             over the cache.",
            from.display(),
            to.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_of_a_takeover_restores_both_directories() {
        let dir = tempfile::tempdir().unwrap();
        let user_dir = dir.path().join("his");
        let service = dir.path().join("service");
        for (directory, text) in [(&user_dir, "his"), (&service, "old")] {
            fs::create_dir_all(directory.join("objects")).unwrap();
            fs::write(directory.join("objects/a"), text).unwrap();
        }
        let user =
            User { name: "student".into(), id: rustix::process::geteuid().as_raw(), group: 0, home: dir.path().into() };
        let mut takeover = Takeover { user, moves: Vec::new() };
        takeover.back_up_service_dir(&service).unwrap();
        takeover.move_dir_contents(&user_dir, &service).unwrap();
        let read = |directory: &Path| fs::read_to_string(directory.join("objects/a")).unwrap_or_default();
        assert_eq!((read(&user_dir), read(&service)), (String::new(), "his".into()));
        takeover.roll_back().unwrap();
        assert_eq!((read(&user_dir), read(&service)), ("his".into(), "old".into()));
    }

    #[test]
    fn discarded_backup_returns_foreign_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["notes", "token", "format"] {
            fs::write(path(name), "old").unwrap();
        }
        let user = User { name: "student".into(), id: 0, group: 0, home: dir.path().into() };
        Takeover { user, moves: Vec::new() }.back_up_service_dir(dir.path()).unwrap();
        fs::write(path("token"), "new").unwrap();
        discard_backup(dir.path());
        let read = |name| fs::read_to_string(path(name)).unwrap_or_default();
        assert_eq!(["notes", "token", "format"].map(read), ["old", "new", ""]);
        assert!(!path(ROLLBACK_DIR_NAME).exists());
    }

    #[test]
    fn takeover_refuses_a_link_to_another_users_directory() {
        let dir = tempfile::tempdir().unwrap();
        let [link, foreign, service] = ["link", "foreign", "service"].map(|name| dir.path().join(name));
        fs::create_dir_all(foreign.join("data")).unwrap();
        fs::create_dir(&service).unwrap();
        std::os::unix::fs::symlink(&foreign, &link).unwrap();
        let user = User {
            name: "student".into(),
            id: rustix::process::geteuid().as_raw() + 1,
            group: 0,
            home: dir.path().into(),
        };
        let error = Takeover { user, moves: Vec::new() }.move_dir_contents(&link, &service).unwrap_err();
        assert!(error.to_string().contains("does not belong to user student"), "{error}");
        assert!(foreign.join("data").exists());
    }
}
