//! Sets up a workstation, whose package managers use the node on the same machine.
//!
//! The node runs without privileges, so a separate unit that starts with the node sets up the package managers. The key
//! `role` is therefore enough to make a workstation, whether `imirror install`, a package or a disk image provides it.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, ensure};
use clap::Command;
use imirror_base::config::Config;
use imirror_cluster::{identity, site_keys};
use imirror_common::hashing::sha256_hex;
use imirror_protocol::token::Token;
use imirror_web::setup;

use super::files::{self, ReplacedFiles};
use crate::cli::client_config::embedded_setup_script;
use crate::cli::machine::{SERVICE_USER, run_system_tool};
use crate::cli::service::{SERVICE_UNIT_NAME, write_file_atomically};
use crate::cli::site;

const ROLE_FILE: &str = "etc/imirror/conf.d/workstation.toml";
const ROLE_FILE_TEXT: &str = "role = \"workstation\"\n";
const STATE_DIR: &str = "var/lib/imirror";
const DEFAULT_NODE_ADDRESS: &str = "127.0.0.1:3142";

/// This file exists while the package managers are set up for the workstation's node. It records the node's address and key, and
/// the version of the setup, so that the setup is repeated only when one of them changes. The file is outside the state
/// directory, which the node's user controls.
const CLIENT_SETUP_RECORD_FILE: &str = "var/lib/imirror-workstation";
const CLIENT_SETUP_LOCK_FILE: &str = "/run/imirror-workstation.lock";

/// Who has started the setup of the package managers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetupRun {
    /// An administrator, on the running system.
    Manual,
    /// The service, or the build of an image. The setup then installs no packages, because a package manager may be
    /// running, and it is not repeated if it is up to date.
    Unattended,
}

/// Keeps other processes from setting up the package managers, until this value is dropped.
pub(super) struct ClientSetupLock {
    _file: File,
}

impl Drop for ClientSetupLock {
    fn drop(&mut self) {
        // A file that remains does no harm, because only its lock matters.
        let _ = fs::remove_file(CLIENT_SETUP_LOCK_FILE);
    }
}

/// Waits until no other process is setting up the package managers.
pub(super) fn lock_client_setup() -> anyhow::Result<ClientSetupLock> {
    let acquire = || loop {
        let file = File::options().create(true).append(true).mode(0o600).open(CLIENT_SETUP_LOCK_FILE)?;
        file.lock()?;
        // The previous holder has deleted the file before releasing it, and a deleted file excludes nobody.
        if file.metadata()?.nlink() > 0 {
            return std::io::Result::Ok(ClientSetupLock { _file: file });
        }
    };
    acquire().with_context(|| format!("cannot lock {CLIENT_SETUP_LOCK_FILE}"))
}

pub(super) fn install_role_file(replaced: &mut ReplacedFiles) -> anyhow::Result<()> {
    let path = Path::new("/").join(ROLE_FILE);
    replaced.install(path, ROLE_FILE_TEXT.as_bytes()).with_context(|| format!("cannot write /{ROLE_FILE}"))
}

/// Sets up the package managers after the node has started. The caller must hold [`lock_client_setup`].
pub(super) fn finish_installation(config: &Config) -> anyhow::Result<()> {
    ensure!(
        config.is_workstation(),
        "the node is running as a server, because another setting overrides `role` in /{ROLE_FILE}. Run `imirror \
         config` to find that setting"
    );
    set_up_running_system(config, SetupRun::Manual)
        .context("the node is running, but the package managers are not set up. Repeat this command to try again")
}

/// Installs a workstation in the system under `root`, without starting anything. Returns a summary for the user.
pub(super) fn install_under_root(
    root: &Path,
    command: &Command,
    join: Option<&str>,
    node: Option<SocketAddr>,
) -> anyhow::Result<String> {
    let token = join.map(|text| site::read_token(text, true)).transpose()?;
    files::stage_node_package(root, command)
        .and_then(|()| write_file_atomically(&root.join(ROLE_FILE), ROLE_FILE_TEXT.as_bytes()))
        .with_context(|| format!("cannot write to {}", root.display()))?;
    let state_dir = root.join(STATE_DIR);
    // Create the token now, because each copy of a disk image would otherwise start a site of its own.
    if token.is_some() || !identity::site_token_path(&state_dir).exists() {
        let token = token.map_or_else(identity::generate_site_token, Ok)?;
        identity::save_site_token(&state_dir, &token.for_workstation(), true)?;
    }
    site_keys::discard_server_secrets(&state_dir)?;
    node.map_or(Ok(()), |node| site::save_peer_address(&state_dir, node))?;
    eprintln!("The node is not running yet, so the setup of the package managers will warn that no node responds.");
    let token = Token::parse(&fs::read_to_string(identity::site_token_path(&state_dir))?)?;
    set_up_clients(root, DEFAULT_NODE_ADDRESS, &token, SetupRun::Unattended)?;
    let start = match enable_service_under_root(root) {
        Ok(()) => "The node starts when that system boots.".into(),
        Err(error) => format!("The service is not enabled, so start the node with `imirror run`. Reason: {error:#}"),
    };
    Ok(format!("imirror is installed as a workstation under {}.\n{start}\n", root.display()))
}

/// Creates the service account in the system under `root`, gives it the state directory, and enables the service.
fn enable_service_under_root(root: &Path) -> anyhow::Result<()> {
    let root_option = format!("--root={}", std::path::absolute(root)?.display());
    run_system_tool("systemd-sysusers", &[&root_option, "imirror.conf"])?;
    let users = fs::read_to_string(root.join("etc/passwd"))?;
    let ids = users.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
        [SERVICE_USER, _, user, group, ..] => user.parse().ok().zip(group.parse().ok()),
        _ => None,
    });
    let (user, group) = ids.context("the service account was not created")?;
    let state_dir = root.join(STATE_DIR);
    for path in fs::read_dir(&state_dir)?.flatten().map(|entry| entry.path()).chain([state_dir]) {
        std::os::unix::fs::lchown(path, Some(user), Some(group))?;
    }
    run_system_tool("systemctl", &[&root_option, "enable", SERVICE_UNIT_NAME])
}

/// Sets up this machine's package managers if the node is a workstation, and undoes that setup if it no longer is one.
pub(super) fn apply_role(config: &Config) -> anyhow::Result<()> {
    if !config.is_workstation() {
        return undo_client_setup();
    }
    let _lock = lock_client_setup()?;
    set_up_running_system(config, SetupRun::Unattended)
}

fn set_up_running_system(config: &Config, run: SetupRun) -> anyhow::Result<()> {
    let token = config.site.token.as_ref().context("the node has no token yet. Restart the service")?;
    set_up_clients(Path::new("/"), &config.address_for_own_machine().to_string(), token, run)
}

fn set_up_clients(root: &Path, node: &str, token: &Token, run: SetupRun) -> anyhow::Result<()> {
    let key = site_keys::site_public_key(&token.for_workstation())?.to_string();
    let record_file = root.join(CLIENT_SETUP_RECORD_FILE);
    let record =
        format!("{node} {key} {} {}\n", imirror_common::build::version_with_commit(), sha256_hex(setup::script()));
    if run == SetupRun::Unattended && fs::read_to_string(&record_file).is_ok_and(|saved| saved == record) {
        return Ok(());
    }
    let mut arguments = vec!["--node", node, "--site-key", &key, "--force"];
    arguments.extend((run == SetupRun::Unattended).then_some("--no-install"));
    run_setup_script(root, &arguments)?;
    write_file_atomically(&record_file, record.as_bytes())
        .with_context(|| format!("cannot write {}", record_file.display()))
}

/// Undoes the setup of the package managers, if it was made for a workstation's node.
pub(super) fn undo_client_setup() -> anyhow::Result<()> {
    let record_file = Path::new("/").join(CLIENT_SETUP_RECORD_FILE);
    if !record_file.exists() {
        return Ok(());
    }
    let _lock = lock_client_setup()?;
    run_setup_script(Path::new("/"), &["--undo"])?;
    fs::remove_file(&record_file).with_context(|| format!("cannot remove {}", record_file.display()))
}

fn run_setup_script(root: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let status = embedded_setup_script(root)?.args(arguments).status().context("cannot run the client setup script")?;
    ensure!(status.success(), "the client setup script failed ({status}). Its messages give the reason");
    Ok(())
}
