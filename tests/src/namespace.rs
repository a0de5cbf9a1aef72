//! A private mount namespace, whose mounts disappear however the test ends.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

/// A mount namespace, held by a process that exits when its standard input closes.
pub struct Namespace {
    holder: Child,
}

impl Namespace {
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", "private"]);
        if !rustix::process::getuid().is_root() {
            unshare.arg("--map-root-user");
        }
        let mut holder = unshare.arg("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // The echoed byte shows that `cat` is running in the new namespace.
        holder.stdin.as_mut().unwrap().write_all(b".").unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("a mount namespace can be made");
        Self { holder }
    }

    /// Returns a command that runs in the namespace.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.holder.id().to_string()]);
        if !rustix::process::getuid().is_root() {
            command.args(["--user", "--preserve-credentials"]);
        }
        command.arg("--").arg(program);
        command
    }

    /// Runs a shell line in the namespace, with `path` as `$1`.
    pub fn shell(&self, line: &str, path: &Path) {
        let output = self.command("sh").args(["-ec", line, "sh"]).arg(path).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Creates a directory and mounts an empty tmpfs on it.
    pub fn mount_tmpfs(&self, dir: &Path, options: &str) {
        std::fs::create_dir_all(dir).unwrap();
        self.shell(&format!("mount -t tmpfs -o {options} tmpfs \"$1\""), dir);
    }

    /// Translates a path in the namespace into one that this process can open.
    pub fn path(&self, path: &Path) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        root.join(path.strip_prefix("/").unwrap())
    }

    /// Stops the GnuPG agents in the namespace. A package manager starts one when it imports a key. The agent would
    /// outlive the test, and keep the namespace's mounts in memory.
    fn stop_gpg_agents(&self) -> std::io::Result<()> {
        let namespace = std::fs::read_link(format!("/proc/{}/ns/mnt", self.holder.id()))?;
        for process in std::fs::read_dir("/proc")?.flatten() {
            let Ok(number) = process.file_name().to_string_lossy().parse::<i32>() else { continue };
            let Some(pid) = Pid::from_raw(number) else { continue };
            let dir = process.path();
            let is_in_namespace = std::fs::read_link(dir.join("ns/mnt")).is_ok_and(|link| link == namespace);
            if is_in_namespace && std::fs::read_to_string(dir.join("comm")).is_ok_and(|name| name == "gpg-agent\n") {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.stop_gpg_agents();
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::wait_until;

    #[test]
    #[ignore = "needs gpg and user namespaces"]
    fn gpg_agent_stops_with_its_namespace() {
        let dir = tempfile::tempdir().unwrap();
        let namespace = Namespace::new();
        namespace.shell("gpg-connect-agent --homedir \"$1\" 'getinfo pid' /bye >\"$1/response\"", dir.path());
        let response = std::fs::read_to_string(dir.path().join("response")).unwrap();
        let pid = response.split_whitespace().nth(1).unwrap();
        // A process that has exited has no namespace, even before it is reaped.
        let is_running = || std::fs::read_link(format!("/proc/{pid}/ns/mnt")).is_ok();
        assert!(is_running(), "{response}");
        drop(namespace);
        wait_until(|| !is_running());
    }
}
