//! The systemd units and the login script that the setup installs once for all tools that use the local proxy.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::environment;
use super::machine::{
    FileChange, FileOrSymlink, Machine, PROXY_DEPENDENT_SETTINGS_DIRECTORY, PROXY_DEPENDENT_SETTINGS_LINK,
    file_with_imirror_header, split_path,
};
use super::tool::{OwnedFiles, Tool};
use crate::{INSTALLED_BINARY_PATH, PROXY_ADDRESS};

const UNIT_DIRECTORY: &str = "/etc/systemd/system";
const PROXY_SOCKET: &str = "imirror-proxy.socket";
const PROXY_SERVICE: &str = "imirror-proxy.service";
pub(super) const SETTINGS_SYMLINK_SERVICE: &str = "imirror-settings.service";
const CONFIG_REFRESH_SERVICE: &str = "imirror-refresh.service";
const CONFIG_REFRESH_PATH_UNIT: &str = "imirror-refresh.path";
const CONFIG_REFRESH_TIMER: &str = "imirror-refresh.timer";

const LOGIN_PROFILE: &str = "/etc/profile.d/imirror.sh";

/// The first version of systemd that supports `FlushPending=`.
const FLUSH_PENDING_SYSTEMD_VERSION_MIN: u32 = 247;

/// Returns whether `path` is installed for all tools together: a systemd unit or the login script.
pub(super) fn is_shared_between_tools(path: &str) -> bool {
    let is_imirror_unit = Path::new(path).starts_with(UNIT_DIRECTORY) && split_path(path).1.starts_with("imirror-");
    is_imirror_unit || path == LOGIN_PROFILE
}

/// Returns the name of the unit that `path` defines.
pub(super) fn unit_name(path: &str) -> Option<&str> {
    let (directory, name) = split_path(path);
    (directory == UNIT_DIRECTORY).then_some(name)
}

/// Returns the systemd units and the login script that a tool needs. `own_paths` are the paths of the tool's own files,
/// and `all_tools` are all tools that are set up.
pub(super) fn files_shared_between_tools(machine: &Machine, own_paths: &[&str], all_tools: &[&dyn Tool]) -> OwnedFiles {
    let extra_addresses: Vec<&str> = all_tools.iter().filter_map(|tool| tool.extra_listen_address()).collect();
    let can_flush = systemd_version(machine).is_some_and(|version| version >= FLUSH_PENDING_SYSTEMD_VERSION_MIN);
    let mut units = vec![
        (PROXY_SOCKET, proxy_socket_unit_text(&extra_addresses, can_flush), Some("sockets.target")),
        (PROXY_SERVICE, proxy_service_unit_text(can_flush), None),
        (CONFIG_REFRESH_SERVICE, refresh_service_unit_text(), Some("multi-user.target")),
        (CONFIG_REFRESH_PATH_UNIT, refresh_path_unit_text(all_tools), Some("multi-user.target")),
        (CONFIG_REFRESH_TIMER, refresh_timer_unit_text(), Some("timers.target")),
    ];
    let mut files = OwnedFiles::new();
    let settings: Vec<&&str> =
        own_paths.iter().filter(|path| split_path(path).0 == PROXY_DEPENDENT_SETTINGS_DIRECTORY).collect();
    if !settings.is_empty() {
        units.push((SETTINGS_SYMLINK_SERVICE, settings_symlink_unit_text(), Some(PROXY_SOCKET)));
    }
    if settings.iter().any(|path| path.ends_with(".sh")) {
        files.insert(LOGIN_PROFILE.to_owned(), file_with_imirror_header(&login_profile_script()));
    }
    for (name, mut text, wanted_by) in units {
        let path = format!("{UNIT_DIRECTORY}/{name}");
        if let Some(target) = wanted_by {
            text += &format!("\n[Install]\nWantedBy={target}\n");
            // This is the link that `systemctl enable` would create.
            files.insert(format!("{UNIT_DIRECTORY}/{target}.wants/{name}"), FileOrSymlink::Link(path.clone()));
        }
        files.insert(path, file_with_imirror_header(&text));
    }
    files
}

/// Returns the text of the proxy's socket unit. If the proxy cannot start, `FlushPending` closes the waiting
/// connections, so that tools fall back at once and systemd can keep the port. Older versions of systemd would restart
/// the proxy in a loop, so they keep their rate limits.
fn proxy_socket_unit_text(extra_addresses: &[&str], can_flush: bool) -> String {
    let addresses = [PROXY_ADDRESS].iter().chain(extra_addresses);
    let listen: String = addresses.map(|address| format!("ListenStream={address}\n")).collect();
    let flush = if can_flush { "FlushPending=yes\nTriggerLimitIntervalSec=0\n" } else { "" };
    format!("[Unit]\nDescription=IntelligentMirror local proxy socket\n\n[Socket]\n{listen}{flush}")
}

fn proxy_service_unit_text(can_flush: bool) -> String {
    let start_limit = if can_flush { "StartLimitIntervalSec=0\n" } else { "" };
    format!(
        "\
[Unit]
Description=IntelligentMirror local proxy
Requires={PROXY_SOCKET}
After={PROXY_SOCKET}
{start_limit}
[Service]
ExecStart={INSTALLED_BINARY_PATH} client proxy --cache-dir /var/cache/imirror-proxy
# If the binary no longer runs, hide the settings of the tools that cannot fall back to upstream.
ExecStopPost=-+/bin/sh -c '{INSTALLED_BINARY_PATH} client --help >/dev/null || rm -f {PROXY_DEPENDENT_SETTINGS_LINK}'
CacheDirectory=imirror-proxy
StateDirectory=imirror-proxy
DynamicUser=yes
MemoryMax=512M
LimitNOFILE=16384
CapabilityBoundingSet=
LockPersonality=yes
MemoryDenyWriteExecute=yes
NoNewPrivileges=yes
PrivateDevices=yes
ProtectControlGroups=yes
ProtectHome=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_NETLINK AF_UNIX
RestrictNamespaces=yes
RestrictRealtime=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service
"
    )
}

fn settings_symlink_unit_text() -> String {
    format!(
        "\
[Unit]
Description=Settings that need the IntelligentMirror local proxy
BindsTo={PROXY_SOCKET}
After={PROXY_SOCKET}

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStartPre=/bin/sh -c '{INSTALLED_BINARY_PATH} client --help >/dev/null'
ExecStart=/bin/ln -sfn {PROXY_DEPENDENT_SETTINGS_DIRECTORY} {PROXY_DEPENDENT_SETTINGS_LINK}
ExecStop=/bin/rm -f {PROXY_DEPENDENT_SETTINGS_LINK}
"
    )
}

fn refresh_service_unit_text() -> String {
    format!(
        "\
[Unit]
Description=Update IntelligentMirror's files after a tool's settings have changed
StartLimitIntervalSec=0

[Service]
ExecStart={INSTALLED_BINARY_PATH} client refresh
NoNewPrivileges=yes
PrivateDevices=yes
ProtectHome=read-only
"
    )
}

fn refresh_path_unit_text(tools: &[&dyn Tool]) -> String {
    let mut paths: Vec<&str> = tools.iter().flat_map(|tool| tool.watched_paths()).copied().collect();
    paths.extend(environment::PROXY_VARIABLE_PATHS);
    paths.sort_unstable();
    paths.dedup();
    let watches: String = paths.iter().map(|path| format!("PathChanged={path}\n")).collect();
    format!("[Unit]\nDescription=Watch the settings of tools that use IntelligentMirror\n\n[Path]\n{watches}")
}

fn refresh_timer_unit_text() -> String {
    "[Unit]\nDescription=Daily update of IntelligentMirror's files\n\n\
     [Timer]\nOnCalendar=daily\nRandomizedDelaySec=6h\n"
        .to_owned()
}

/// Returns the script in /etc/profile.d that loads imirror's environment variables for Go, uv and Hugging Face. Its
/// `if` keeps zsh from reporting a pattern that matches nothing.
fn login_profile_script() -> String {
    format!(
        "\
# These files are visible only while the local proxy is available.
if ls {PROXY_DEPENDENT_SETTINGS_LINK}/ 2>/dev/null | grep -q '[.]sh$'; then
  for imirror_file in {PROXY_DEPENDENT_SETTINGS_LINK}/*.sh; do . \"$imirror_file\"; done
  unset imirror_file
fi
"
    )
}

pub(super) fn is_systemd_installed(machine: &Machine) -> bool {
    ["/run/systemd/system", "/usr/lib/systemd/systemd", "/lib/systemd/systemd"].iter().any(|path| machine.exists(path))
}

/// Reads systemd's version from the file name of its library, which also works for an image under `--root`.
fn systemd_version(machine: &Machine) -> Option<u32> {
    let libraries = ["/usr/lib*", "/usr/lib/*", "/lib"]
        .iter()
        .flat_map(|directory| machine.glob(&format!("{directory}/systemd/libsystemd-shared-*.so")));
    libraries.filter_map(|path| split_path(&path).1.split(['-', '.', '~']).nth(2)?.parse().ok()).min()
}

/// Returns whether systemd can start services. In a chroot, `systemctl` ignores commands and reports success.
pub(super) fn is_systemd_running(machine: &Machine) -> bool {
    machine.is_running_system
        && machine.exists("/run/systemd/system")
        && systemctl(machine, "show", &["--property=Version"]).is_ok_and(|output| output.starts_with("Version="))
}

/// Stops the units whose files have changed, and starts the enabled ones.
pub(super) fn apply_unit_changes(machine: &Machine, changes: &[FileChange]) -> Result<()> {
    let changed: Vec<&str> = changes.iter().filter_map(|change| unit_name(&change.path)).collect();
    if !changed.is_empty() {
        // Ignore errors, because `stop` and `reset-failed` fail for units that systemd has not loaded.
        let _ = systemctl(machine, "stop", &changed);
        let _ = systemctl(machine, "reset-failed", &changed);
    }
    if changes.iter().any(|change| Path::new(&change.path).starts_with(UNIT_DIRECTORY)) {
        systemctl(machine, "daemon-reload", &[])?;
    }
    if is_proxy_binary_replaced(machine) {
        stop_proxy_service(machine)?;
    }
    let mut enabled = vec![PROXY_SOCKET, SETTINGS_SYMLINK_SERVICE, CONFIG_REFRESH_PATH_UNIT, CONFIG_REFRESH_TIMER];
    enabled.retain(|unit| !machine.glob(&format!("{UNIT_DIRECTORY}/*.wants/{unit}")).is_empty());
    // The proxy's unit deletes the link if the binary is broken. The service that created the link is then still
    // active, so starting it would do nothing. `stop` fails if systemd has not loaded the unit, which `start` then
    // reports.
    if enabled.contains(&SETTINGS_SYMLINK_SERVICE) && !machine.exists(PROXY_DEPENDENT_SETTINGS_LINK) {
        let _ = systemctl(machine, "stop", &[SETTINGS_SYMLINK_SERVICE]);
    }
    if !enabled.is_empty() {
        systemctl(machine, "start", &enabled)
            .with_context(|| format!("systemd cannot start the local proxy (is {PROXY_ADDRESS} in use?)"))?;
    }
    Ok(())
}

/// Stops the local proxy. Its socket stays open, so the next request starts it again.
pub(super) fn stop_proxy_service(machine: &Machine) -> Result<()> {
    systemctl(machine, "stop", &[PROXY_SERVICE]).map(drop)
}

/// Fails if a tool with these `files` reads its settings through [`PROXY_DEPENDENT_SETTINGS_LINK`], and that link is
/// missing.
pub(super) fn check_settings_are_visible(machine: &Machine, files: &OwnedFiles) -> Result<()> {
    let needs_link = files.keys().any(|path| split_path(path).0 == PROXY_DEPENDENT_SETTINGS_DIRECTORY);
    ensure!(
        !needs_link || machine.exists(PROXY_DEPENDENT_SETTINGS_LINK),
        "{PROXY_DEPENDENT_SETTINGS_LINK} is missing, so the tool bypasses the cache"
    );
    Ok(())
}

fn is_proxy_binary_replaced(machine: &Machine) -> bool {
    let executable = main_process_directory(machine, PROXY_SERVICE).and_then(|path| path.join("exe").read_link().ok());
    executable.is_some_and(|target| target.to_string_lossy().ends_with(" (deleted)"))
}

/// Returns the directory under /proc of a service's main process, or `None` if the service is not running. The result
/// is a real path, because `Machine` refuses the files of a service's user.
pub(super) fn main_process_directory(machine: &Machine, service: &str) -> Option<PathBuf> {
    let output =
        machine.is_running_system.then(|| systemctl(machine, "show", &["--property=MainPID", service]))?.ok()?;
    let pid = output.trim().strip_prefix("MainPID=").filter(|pid| *pid != "0")?;
    Some(machine.root.join("proc").join(pid))
}

pub(super) fn systemctl(machine: &Machine, command: &str, arguments: &[&str]) -> Result<String> {
    machine.host.run(&[&["systemctl", command], arguments].concat())
}

/// Deletes the cache, the state and the settings link that imirror's systemd units have created at run time.
pub(super) fn remove_runtime_files(machine: &Machine) {
    for path in [
        PROXY_DEPENDENT_SETTINGS_LINK,
        "/var/cache/imirror-proxy",
        "/var/cache/private/imirror-proxy",
        "/var/lib/imirror-proxy",
        "/var/lib/private/imirror-proxy",
    ] {
        // `remove_dir_all` removes a link without following it. The paths usually do not all exist.
        let _ = machine.host_path_no_follow(path).map(std::fs::remove_dir_all);
    }
}
