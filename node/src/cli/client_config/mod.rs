//! Implements `imirror client-config`. With `--apply`, it configures the package manager of this machine, or of another
//! root directory, to try the imirror nodes first and fall back to upstream. `--undo` reverts that. Both run the same
//! setup script that nodes serve to clients.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use imirror_base::config::LoadedConfig;
use imirror_common::privacy::redact_login;
use imirror_content::family::{PackageManagerInfo, package_managers};
use imirror_telemetry::status::Status;
use imirror_web::endpoint::Endpoint;
use imirror_web::setup;
use rustix::fs::{MemfdFlags, memfd_create};

use super::control::{local_node_address, request_node_api};
use super::output::write_stdout;
use super::usage::UsageError;

#[derive(Debug, Args)]
pub(super) struct ClientConfigArgs {
    /// Use this node. Repeat the option to list several nodes in order of preference (default: use all nodes of the
    /// local node's site, and update the list of nodes automatically).
    #[arg(long, value_name = "HOST:PORT")]
    node: Vec<String>,
    /// Configure this machine's package manager. It falls back to upstream when the nodes are down.
    #[arg(long, conflicts_with = "undo")]
    apply: bool,
    /// Revert the changes that --apply made.
    #[arg(long, conflicts_with_all = ["node", "base"])]
    undo: bool,
    /// Show what would change, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Change the files under this directory, such as a mounted system image.
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// Set the base URL of a dnf or zypper repository that is configured with only a mirror list.
    #[arg(long, value_name = "ID=URL")]
    base: Vec<String>,
}

/// Returns the clap parser for the name of a package manager.
pub(super) fn package_manager_parser() -> impl TypedValueParser<Value = &'static PackageManagerInfo> {
    let find = |name: String| package_managers().find(|it| it.name == name).ok_or("unsupported package manager");
    PossibleValuesParser::new(package_managers().map(|it| it.name)).try_map(find)
}

impl ClientConfigArgs {
    /// Returns whether the command needs the address of the node on this machine.
    pub(super) fn uses_local_node(&self) -> bool {
        self.node.is_empty() && !self.undo
    }

    /// Returns whether `--apply` or `--undo` was given, with or without `--dry-run`.
    fn has_apply_or_undo(&self) -> bool {
        self.apply || self.undo
    }

    /// Returns the first `--node` argument as a validated `HOST:PORT`, if there is one.
    pub(super) fn first_node_argument(&self) -> Result<Option<String>, UsageError> {
        self.node.first().map(|node| normalise_node_address(node)).transpose().map_err(UsageError)
    }

    /// Rejects flags that have no effect without `--apply` or `--undo`.
    fn check_flag_combination(&self) -> Result<(), UsageError> {
        let has_apply_only_flags = self.dry_run || !self.base.is_empty() || self.root != Path::new("/");
        if self.has_apply_or_undo() || !has_apply_only_flags {
            Ok(())
        } else {
            Err(UsageError("--dry-run, --root and --base require --apply or --undo".into()))
        }
    }
}

/// Runs `imirror client-config`, which prints the package manager's settings, or applies or reverts them.
pub(super) fn dispatch(
    package_manager: &PackageManagerInfo,
    options: &ClientConfigArgs,
    load: impl Fn() -> anyhow::Result<LoadedConfig>,
) -> anyhow::Result<ExitCode> {
    options.check_flag_combination()?;
    if !options.has_apply_or_undo() {
        let node =
            options.first_node_argument()?.map_or_else(|| load().map(|loaded| local_node_address(&loaded)), Ok)?;
        write_stdout(&setup::manual_setup_instructions(package_manager, &node))?;
        return Ok(ExitCode::SUCCESS);
    }
    let site_nodes = if options.apply && options.node.is_empty() {
        running_node_addresses(&load()?.config.socket)?
    } else {
        Vec::new()
    };
    let status = setup_script_command(package_manager, options, &site_nodes)?
        .status()
        .context("cannot start sh to run the setup script")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(1)))
}

/// Builds a command that runs the client setup script for the system under `root`. The script saves a copy of itself on
/// the client, so the shell gets it as an in-memory file, which unlike a pipe can be read twice. `--binary` makes the
/// script install the running imirror binary instead of downloading a binary.
pub(super) fn embedded_setup_script(root: &Path) -> anyhow::Result<Command> {
    let mut file = File::from(
        memfd_create("imirror-setup", MemfdFlags::CLOEXEC)
            .context("cannot create an in-memory file for the setup script")?,
    );
    file.write_all(setup::script().as_bytes())?;
    file.rewind()?;
    let mut sh = Command::new("sh");
    sh.args(["/dev/stdin", "--root"]).arg(root).stdin(file);
    sh.args(["--binary", &format!("/proc/{}/exe", std::process::id())]);
    Ok(sh)
}

fn setup_script_command(
    package_manager: &PackageManagerInfo,
    options: &ClientConfigArgs,
    site_nodes: &[String],
) -> anyhow::Result<Command> {
    let mut sh = embedded_setup_script(&options.root)?;
    sh.args(["--family", package_manager.name]);
    let flags = [("--undo", options.undo), ("--dry-run", options.dry_run)];
    sh.args(flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag));
    for (flag, values) in [("--site", site_nodes), ("--node", &options.node[..]), ("--base", &options.base[..])] {
        sh.args(values.iter().flat_map(|value| [flag, value]));
    }
    Ok(sh)
}

/// Normalises a node address to `HOST:PORT`. The address is later written to package manager configuration files, so
/// only characters that need no escaping in any of those files are accepted.
fn normalise_node_address(text: &str) -> Result<String, String> {
    let shown = redact_login(text);
    let invalid =
        |reason: &str| Err(format!("--node {shown}: {reason}; expected HOST:PORT, such as lab1.example.org:3142"));
    let name = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:[]".contains(c)) {
        return invalid("not a valid host name");
    }
    let (host, port) = match name.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (name, "3142"),
    };
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return invalid("an IPv6 address must be in brackets, as in [2001:db8::1]:3142");
    }
    match port.parse::<u16>() {
        Ok(1..) if !host.is_empty() => Ok(format!("{host}:{port}")),
        _ => invalid("not a valid port"),
    }
}

/// Returns the node addresses to write into a client's configuration: that of the node on this machine, then those of
/// its running peers, up to `CLIENT_SETUP_NODES_MAX` in all.
pub(super) fn running_node_addresses(socket: &Path) -> anyhow::Result<Vec<String>> {
    const CLIENT_SETUP_NODES_MAX: usize = 4;
    let status: Status = request_node_api(socket, "GET", Endpoint::Status.path())
        .map_err(|error| error.context("specify a node with --node HOST:PORT"))?;
    let alive = status.site.nodes.into_iter().filter(|node| node.state == "alive" && node.id != status.node.id);
    let others = alive.map(|node| node.address).filter(|address| !address.is_empty());
    Ok(std::iter::once(status.node.address).chain(others).take(CLIENT_SETUP_NODES_MAX).collect())
}
