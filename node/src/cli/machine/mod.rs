//! Inspects this machine's users, packages and proxy settings, and runs its system tools.

pub(super) mod dnf_settings;
pub(super) mod proxy;
pub(super) mod proxy_exceptions;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use imirror_base::os::process;
use rustix::fs::Access;
use rustix::io::Errno;

pub(super) const INSTALLED_BINARY_PATH: &str = "/usr/bin/imirror";

/// The timeout for system tools such as `systemctl`. The timeout is long because `systemctl restart` waits until the
/// node is ready, and a node that has lost its cache index may first have to read the whole cache.
const SYSTEM_TOOL_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// The name of the service account. An existing account with this name is assumed to belong to a person unless its home
/// directory is `SERVICE_USER_HOME`.
pub(super) const SERVICE_USER: &str = "imirror";
const SERVICE_USER_HOME: &str = "/var/lib/imirror";

/// The package manager (dpkg or rpm) that installed the imirror binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PackageManager {
    Dpkg,
    Rpm,
}

impl PackageManager {
    pub(super) fn owner_of_installed_binary() -> Option<Self> {
        if command_output("dpkg-query", &["--search", INSTALLED_BINARY_PATH]).is_some() {
            return Some(Self::Dpkg);
        }
        command_output("rpm", &["--query", "--file", INSTALLED_BINARY_PATH]).map(|_| Self::Rpm)
    }

    pub(super) fn removal_command(self) -> &'static str {
        match self {
            Self::Dpkg => {
                "apt-get purge imirror (or apt-get remove imirror, which keeps the cache and the node identity)"
            }
            Self::Rpm => "dnf remove imirror, or zypper remove imirror",
        }
    }
}

/// Checks that the service can be installed on this machine.
///
/// # Errors
/// The error explains what prevents the installation.
pub(super) fn check_installable() -> anyhow::Result<()> {
    require_root()?;
    if !Path::new("/run/systemd/system").is_dir() {
        bail!(
            "cannot install the service because systemd is not running on this machine. In a container, use the \
             container image instead."
        );
    }
    if rustix::fs::access("/usr/bin", Access::WRITE_OK) == Err(Errno::ROFS) {
        bail!(
            "cannot install the service because /usr is read-only. On an image-based system, add the package to \
             the image, or use the container image."
        );
    }
    if let Some(User { home, .. }) = User::look_up(SERVICE_USER)
        && home != Path::new(SERVICE_USER_HOME)
    {
        bail!(
            "a user `imirror` already exists with the home directory {}. The imirror service needs that name for its \
             own account, so rename or remove the user.",
            home.display()
        );
    }
    Ok(())
}

pub(super) fn require_root() -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("this command requires root. Run it again with sudo.");
    }
    Ok(())
}

/// A user account on this machine.
#[derive(Debug, Clone)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) id: u32,
    pub(super) group: u32,
    pub(super) home: PathBuf,
}

impl User {
    /// Looks up a user by name or by numeric ID.
    pub(super) fn look_up(name: &str) -> Option<Self> {
        let line = command_output("getent", &["passwd", "--", name])?;
        let mut fields = line.trim().split(':');
        Some(Self {
            name: fields.next()?.into(),
            id: fields.nth(1)?.parse().ok()?,
            group: fields.next()?.parse().ok()?,
            home: fields.nth(1)?.into(),
        })
    }
}

/// Returns the user who ran this program through sudo or doas.
pub(super) fn invoking_user() -> Option<User> {
    ["SUDO_USER", "DOAS_USER"].into_iter().find_map(|name| User::look_up(&std::env::var(name).ok()?))
}

/// Returns whether the service's user is unable to read a file. Returns false if that cannot be tested, because the
/// caller is not root or the user does not exist.
pub(super) fn is_unreadable_for_service(file: &Path) -> bool {
    let as_service = ["--reuid", SERVICE_USER, "--regid", SERVICE_USER, "--init-groups", "test", "!", "-r"];
    system_tool_command("setpriv", &as_service).arg(file).output().is_ok_and(|output| output.status.success())
}

/// Recursively changes the ownership of the directories to `user` and that user's primary group.
pub(super) fn chown_recursive(dirs: &[&Path], user: &str) -> anyhow::Result<()> {
    let dirs = dirs.iter().filter_map(|dir| dir.to_str());
    let options = ["--recursive", "--no-dereference", "--"];
    let owner = format!("{user}:");
    run_system_tool("chown", &options.into_iter().chain([&*owner]).chain(dirs).collect::<Vec<_>>())
}

/// Returns the disk space that a directory uses, in bytes.
pub(super) fn disk_usage(dir: &Path) -> anyhow::Result<u64> {
    let output = command_output("du", &["--summarize", "--block-size=1", "--", &dir.display().to_string()]);
    let bytes = output.as_deref().and_then(|output| output.split_whitespace().next()?.parse().ok());
    bytes.with_context(|| format!("cannot determine the size of {}", dir.display()))
}

/// Copies a file or a directory tree. There is no timeout, because a cache can be large.
pub(super) fn copy_tree(from: &Path, to: &Path) -> anyhow::Result<()> {
    let output =
        system_tool_command("cp", &["--archive", "--"]).args([from, to]).stdin(Stdio::null()).output().context("cp")?;
    if !output.status.success() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// The `PATH` for system tools. After a plain `su`, the inherited `PATH` may lack the `sbin` directories, which contain
/// tools such as `userdel`.
const SYSTEM_TOOL_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

fn system_tool_command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", SYSTEM_TOOL_PATH);
    command
}

/// Runs a system tool and returns its standard output, or `None` if the tool is missing or fails.
pub(super) fn command_output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = system_tool_command(program, arguments).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(super) fn is_tool_installed(program: &str) -> bool {
    SYSTEM_TOOL_PATH.split(':').any(|dir| Path::new(dir).join(program).exists())
}

/// Runs a system tool and waits for it to finish.
///
/// # Errors
/// Fails if the tool is missing, times out or exits with an error. In the last case, the message includes the tool's
/// standard error.
pub(super) fn run_system_tool(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let line = || format!("{program} {}", arguments.join(" "));
    let output = process::run_with_timeout(&mut system_tool_command(program, arguments), SYSTEM_TOOL_TIMEOUT)
        .with_context(line)?;
    if !output.status.success() {
        bail!("{}: {}", line(), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}
