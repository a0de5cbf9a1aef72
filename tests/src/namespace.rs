//! A private mount namespace, whose mounts disappear however the test ends.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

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
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
