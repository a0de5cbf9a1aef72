//! Lets the service take over the cache and the site membership of a node that a user has run manually.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::net::UCred;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Signal, kill_process};

use super::machine::{self, User};
use crate::cli::screen::bytes;
use crate::os::disk;

/// The service's state and cache directories, each with its counterpart relative to a user's home directory.
const FOLDERS: [(&str, &str); 2] =
    [("/var/lib/imirror", ".local/state/imirror"), ("/var/cache/imirror", ".cache/imirror")];

/// The subdirectory that holds the previous contents of each service directory until the takeover has succeeded.
const ASIDE: &str = ".before";

/// How long to wait for a node to exit after SIGTERM. The node first gives its clients ten seconds to finish.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Returns the name of an unprivileged user whose node is running on this machine, if there is one.
pub(in crate::cli) fn user_of_running_node() -> Option<String> {
    let sessions = fs::read_dir("/run/user").into_iter().flatten().flatten();
    let users = sessions.filter_map(|session| User::named(session.file_name().to_str()?));
    // Also check the calling user, who has no directory in /run/user without a login session, as happens after `su`.
    users.chain(caller()).filter(|user| user.id != 0).find(|user| process(user).is_some()).map(|user| user.name)
}

/// Returns the user who ran this program through sudo or doas.
fn caller() -> Option<User> {
    ["SUDO_USER", "DOAS_USER"].into_iter().find_map(|name| User::named(&std::env::var(name).ok()?))
}

/// Returns the process credentials of the node that `user` started manually, read from its control socket.
fn process(user: &User) -> Option<UCred> {
    let sockets = [PathBuf::from(format!("/run/user/{}/imirror", user.id)), user.home.join(FOLDERS[0].1)];
    let peers = sockets.into_iter().filter_map(|folder| peer(&folder.join("control.sock")));
    peers.into_iter().find(|peer| peer.uid.as_raw() == user.id)
}

fn peer(socket: &Path) -> Option<UCred> {
    socket_peercred(UnixStream::connect(socket).ok()?).ok()
}

/// Stops a node that root started manually, because it uses the same directories as the service.
pub(super) fn end_of_root(socket: &Path) -> anyhow::Result<()> {
    peer(socket).map_or(Ok(()), |peer| end(&peer, Path::new(FOLDERS[0].0)))
}

/// Sends SIGTERM to a node and waits for it to exit, which releases the lock on its state directory.
fn end(node: &UCred, state: &Path) -> anyhow::Result<()> {
    kill_process(node.pid, Signal::TERM).context("cannot stop the running node")?;
    let state = File::open(state).with_context(|| format!("cannot open {}", state.display()))?;
    for _ in 0..PATIENCE.as_millis() / LOOK_EVERY.as_millis() {
        if !matches!(state.try_lock(), Err(TryLockError::WouldBlock)) {
            return Ok(());
        }
        std::thread::sleep(LOOK_EVERY);
    }
    bail!("the running node did not stop. Stop process {} and try again.", node.pid)
}

/// A user who has run a node manually, and whose files the service can take over.
pub(super) struct Trial(User);

impl Trial {
    /// Finds the node that the user `name` has run.
    ///
    /// # Errors
    /// Fails if the user does not exist or has never run a node.
    pub(super) fn of(name: &str) -> anyhow::Result<Self> {
        let user = User::named(name).with_context(|| format!("there is no user `{name}` on this machine"))?;
        let state = user.home.join(FOLDERS[0].1);
        // Reject symbolic links, because they could point to files that do not belong to this user.
        let is_his = fs::symlink_metadata(&state).is_ok_and(|state| state.is_dir() && state.uid() == user.id);
        if !is_his || !state.join("node.key").exists() {
            bail!("user {name} has not run a node on this machine: no node was found in {}", state.display());
        }
        Ok(Self(user))
    }

    /// Finds the node of the user who started the installation, or else that of a user whose node is running.
    pub(super) fn found() -> Option<Self> {
        let users = caller().map(|user| user.name).into_iter().chain(user_of_running_node());
        users.into_iter().find_map(|name| Self::of(&name).ok())
    }

    pub(super) fn user(&self) -> &str {
        &self.0.name
    }

    /// Prompts on the terminal for confirmation of the takeover. Returns `None` if there is no terminal or no input.
    pub(super) fn is_wanted(&self) -> Option<bool> {
        let mut terminal = File::options().read(true).write(true).open("/dev/tty").ok()?;
        let user = self.user();
        let question = format!(
            "User {user} has run a node on this machine. Should the service take over its cache and site? [Y/n] "
        );
        terminal.write_all(question.as_bytes()).ok()?;
        let mut answer = String::new();
        BufReader::new(terminal.take(100)).read_line(&mut answer).ok().filter(|length| *length > 0)?;
        Some(!answer.trim_start().to_lowercase().starts_with('n'))
    }

    /// Stops the user's node and moves its cache and state to the service, which must not be running. The move can be
    /// rolled back until [`HandedOver::keep`] is called.
    pub(super) fn hand_over(&self) -> anyhow::Result<HandedOver> {
        let home = &self.0.home;
        if let Some(node) = process(&self.0) {
            end(&node, &home.join(FOLDERS[0].1))?;
        }
        let mut handed = HandedOver { user: self.0.clone(), moves: Vec::new() };
        let brought = FOLDERS.iter().try_for_each(|(to, _)| handed.put_aside(Path::new(to)));
        match brought
            .and_then(|()| FOLDERS.iter().try_for_each(|(to, from)| handed.bring(&home.join(from), Path::new(to))))
        {
            Ok(()) => Ok(handed),
            Err(error) => {
                handed.take_back()?;
                Err(error)
            }
        }
    }
}

/// A file or directory that was moved during the takeover.
struct Move {
    from: PathBuf,
    to: PathBuf,
    /// Whether it was copied to another file system, in which case the original still exists.
    is_copy: bool,
}

/// A record of the files that a takeover has moved, so that it can be committed or rolled back.
pub(super) struct HandedOver {
    user: User,
    moves: Vec<Move>,
}

impl HandedOver {
    fn put_aside(&mut self, folder: &Path) -> anyhow::Result<()> {
        let aside = folder.join(ASIDE);
        // An interrupted installation may have left this directory behind.
        let _ = fs::remove_dir_all(&aside);
        let had = entries(folder)?;
        fs::create_dir_all(&aside).with_context(|| format!("cannot create {}", aside.display()))?;
        for from in had {
            let to = aside.join(from.file_name().unwrap_or_default());
            fs::rename(&from, &to).with_context(|| format!("cannot move {}", from.display()))?;
            self.moves.push(Move { from, to, is_copy: false });
        }
        Ok(())
    }

    /// Moves the contents of one of the user's directories into `to`. A missing directory counts as empty.
    fn bring(&mut self, folder: &Path, to: &Path) -> anyhow::Result<()> {
        check_room(folder, to)?;
        for from in entries(folder)? {
            let to = to.join(from.file_name().unwrap_or_default());
            let is_copy = fs::rename(&from, &to).is_err();
            self.moves.push(Move { from: from.clone(), to: to.clone(), is_copy });
            if is_copy {
                machine::copy(&from, &to)?;
            }
        }
        Ok(())
    }

    /// Commits the takeover by deleting the service's previous files and the user's originals. Returns a message for
    /// the user.
    pub(super) fn keep(self) -> String {
        let copied = self.moves.into_iter().filter(|moved| moved.is_copy).map(|moved| moved.from);
        let emptied = FOLDERS.iter().map(|(_, from)| self.user.home.join(from));
        let aside = FOLDERS.iter().map(|(to, _)| Path::new(to).join(ASIDE));
        copied.chain(emptied).chain(aside).for_each(|path| drop(remove(&path)));
        let (name, settings) = (&self.user.name, self.user.home.join(".config/imirror"));
        let settings = match settings.exists() {
            true => format!(
                "The configuration in {} no longer applies. To keep it, move it to /etc/imirror.\n",
                settings.display()
            ),
            false => String::new(),
        };
        format!("The service took over the cache and site of {name}'s node.\n{settings}")
    }

    /// Rolls back the takeover by returning all files to their original locations.
    pub(super) fn take_back(self) -> anyhow::Result<()> {
        for Move { from, to, is_copy } in self.moves.into_iter().rev() {
            let is_back = if is_copy { remove(&to) } else { fs::rename(&to, &from) };
            is_back.with_context(|| format!("cannot move {} back to {}", to.display(), from.display()))?;
        }
        for (to, from) in FOLDERS {
            let _ = fs::remove_dir(Path::new(to).join(ASIDE));
            let his = self.user.home.join(from);
            if his.exists() {
                machine::give(&[&his], &self.user.name)?;
            }
        }
        Ok(())
    }
}

fn entries(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let read = || fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.with_context(|| format!("cannot read {}", folder.display())),
    }
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Checks that `to` has enough free space for the contents of `from`. Space is needed only if they are on different
/// file systems, because the files must then be copied.
fn check_room(from: &Path, to: &Path) -> anyhow::Result<()> {
    let device = |path: &Path| fs::metadata(path).map(|folder| folder.dev()).ok();
    let (Some(old), Some(new)) = (device(from), device(to)) else { return Ok(()) };
    let (needed, free) = if old == new { (0, 0) } else { (machine::size(from)?, disk::space(to)?.free) };
    if needed > free {
        let (needed, free) = (bytes(needed), bytes(free));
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
        let (his, service) = (dir.path().join("his"), dir.path().join("service"));
        for (folder, text) in [(&his, "his"), (&service, "old")] {
            fs::create_dir_all(folder.join("objects")).unwrap();
            fs::write(folder.join("objects/a"), text).unwrap();
        }
        let user = User { name: "root".into(), id: 0, home: dir.path().into() };
        let mut handed = HandedOver { user, moves: Vec::new() };
        handed.put_aside(&service).unwrap();
        handed.bring(&his, &service).unwrap();
        let read = |folder: &Path| fs::read_to_string(folder.join("objects/a")).unwrap_or_default();
        assert_eq!((read(&his), read(&service)), (String::new(), "his".into()));
        handed.take_back().unwrap();
        assert_eq!((read(&his), read(&service)), ("his".into(), "old".into()));
    }
}
