//! The process that runs a local proxy beside a user's commands. It exits when the commands have ended and no process
//! has one of its addresses in its environment, because another user can then open its ports.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::Result;
use imirror_common::hashing::sha256_hex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, geteuid, setsid, test_kill_process};

use super::site::SiteSettings;
use crate::proxy::{ProxyVariables, TemporaryProxy};

/// The stable ports are pairs above the range from which Linux chooses free ports.
const FIRST_STABLE_PORT: u16 = 61_000;
const STABLE_PORT_PAIRS: u16 = 2_200;

/// How many stable pairs are tried before random ports. Jobs that cannot share a proxy still reuse a few addresses.
const STABLE_PORT_ATTEMPTS: u16 = 4;

const USAGE_CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

/// The proxy exits after this many checks in a row without a user. One check can miss a process that is just starting.
const UNUSED_CHECKS_MAX: u32 = 3;

/// Digests of the user, the site, the HTTP proxy and the certificate authorities. Commands share a local proxy only if
/// all of these are equal.
pub(super) struct ProxyIdentity {
    /// Leaves out the login for the HTTP proxy, because other users can see the socket names and ports that it yields.
    pub(super) public: String,
    pub(super) private: String,
}

impl ProxyIdentity {
    pub(super) fn new(site: &SiteSettings) -> Self {
        let ProxyVariables { proxy, exceptions } = ProxyVariables::of_user();
        let (address, login) = proxy.and_then(Result::ok).map(|proxy| (proxy.address(0), proxy.login)).unzip();
        let user = geteuid().as_raw();
        let certificates = certificate_variables();
        let public = sha256_hex(format!("{user} {:?} {address:?} {exceptions:?} {certificates:?}", site.text));
        Self { private: sha256_hex(format!("{public} {login:?}")), public }
    }

    fn stable_ports(&self) -> impl Iterator<Item = [u16; 2]> {
        let first = u16::from_str_radix(&format!("{:.4}", self.public), 16).unwrap_or(0) % STABLE_PORT_PAIRS;
        (first..first + STABLE_PORT_ATTEMPTS).map(|pair| [0, 1].map(|offset| FIRST_STABLE_PORT + 2 * pair + offset))
    }
}

/// Returns the variables with which the user has chosen certificate authorities, with absolute paths.
pub(super) fn certificate_variables() -> Vec<(&'static str, OsString)> {
    let read = |name| Some((name, std::path::absolute(std::env::var_os(name)?).ok()?.into_os_string()));
    ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(read).collect()
}

/// Starts the proxy, which announces its addresses to each command that connects to `listener`. An intermediate process
/// keeps the proxy from becoming a child of the command, which might wait for it.
pub(super) fn start(listener: UnixListener, site: &SiteSettings, is_verbose: bool) -> Result<()> {
    let mut command = proxy_command(site, is_verbose, true)?;
    // The rest of the environment could have the address of another proxy, and would keep that proxy running.
    let is_needed = |name: &str| name.to_ascii_lowercase().ends_with("_proxy") || name == "LD_LIBRARY_PATH";
    command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_needed)));
    command.envs(certificate_variables()).env("TMPDIR", std::path::absolute(std::env::temp_dir())?).current_dir("/");
    command.stdin(OwnedFd::from(listener)).stdout(Stdio::null());
    command.stderr(if is_verbose { Stdio::inherit() } else { Stdio::null() });
    // Waiting fails if the caller ignores SIGCHLD. A proxy that has not started is noticed at its socket.
    let _ = command.spawn()?.wait();
    Ok(())
}

fn proxy_command(site: &SiteSettings, is_verbose: bool, should_detach: bool) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("imirror").args(["client", "exec-proxy"]);
    command.args(is_verbose.then_some("--verbose")).args(should_detach.then_some("--detach"));
    command.arg("--").arg(&site.kind).arg(&site.text);
    Ok(command)
}

/// The arguments of `imirror client exec-proxy`, whose standard input is the listening Unix socket.
#[derive(Debug, clap::Args)]
pub(crate) struct UserProxyArguments {
    #[arg(long)]
    verbose: bool,
    /// Start the proxy in a new session, and exit
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    site: SiteSettings,
}

impl UserProxyArguments {
    pub(crate) fn run(self) -> Result<()> {
        if self.detach {
            setsid()?;
            close_inherited_files_on_exec()?;
            return Ok(proxy_command(&self.site, self.verbose, false)?.spawn().map(drop)?);
        }
        let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        let identity = ProxyIdentity::new(&self.site);
        let (nodes, _directory) = self.site.write()?;
        let listen = |ports| TemporaryProxy::start_for_command(nodes.clone(), ports, self.verbose);
        let proxy = identity.stable_ports().find_map(|ports| listen(ports).ok()).map_or_else(|| listen([0, 0]), Ok)?;
        let addresses = [proxy.address(), proxy.hub_address()].map(|address| address.to_string());
        Ok(announce_while_in_use(&listener, &identity, &addresses)?)
    }
}

/// Keeps the proxy from inheriting the caller's pipes and locks, which it would hold after the command has ended.
#[expect(unsafe_code, reason = "the standard library has no access to inherited file descriptors")]
fn close_inherited_files_on_exec() -> io::Result<()> {
    for descriptor in numbered_entries("/proc/self/fd")?.filter(|descriptor| *descriptor > libc::STDERR_FILENO) {
        // SAFETY: The call only sets a flag. It accesses no memory, and closes no descriptor of this process.
        unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    Ok(())
}

fn announce_while_in_use(listener: &UnixListener, identity: &ProxyIdentity, addresses: &[String]) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut users = Vec::new();
    let mut unused_checks = 0;
    while unused_checks < UNUSED_CHECKS_MAX {
        let _ = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&USAGE_CHECK_INTERVAL));
        if let Ok((mut stream, _)) = listener.accept()
            && let Ok(peer) = socket_peercred(&stream)
            && peer.uid == geteuid()
        {
            users.push(peer.pid);
            // The command may have been interrupted in the meantime.
            let _ = writeln!(stream, "{} {}", identity.private, addresses.join(" "));
        }
        users.retain(|process| is_running(*process));
        if users.is_empty() {
            users.extend(find_process_that_names(addresses));
        }
        unused_checks = if users.is_empty() { unused_checks + 1 } else { 0 };
    }
    Ok(())
}

/// Returns whether `process` exists and is not a zombie. /proc can hide a command that has become another user's.
fn is_running(process: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).unwrap_or_default();
    test_kill_process(process) != Err(Errno::SRCH) && !status.contains("\nState:\tZ")
}

/// Returns a process that has one of `addresses` in its environment.
fn find_process_that_names(addresses: &[String]) -> Option<Pid> {
    let names_address = |process: &i32| {
        let environment = fs::read(format!("/proc/{process}/environ")).unwrap_or_default();
        addresses.iter().any(|address| String::from_utf8_lossy(&environment).contains(address.as_str()))
    };
    numbered_entries("/proc").ok()?.find(names_address).and_then(Pid::from_raw)
}

fn numbered_entries(directory: &str) -> io::Result<impl Iterator<Item = i32>> {
    Ok(fs::read_dir(directory)?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()))
}
