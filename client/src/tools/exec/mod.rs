//! `imirror client exec`, which runs one command with a local proxy of its own.
//!
//! All settings are environment variables of the command, or files in a temporary directory. `variables` configures
//! pip, uv and Hugging Face when the command starts. `wrappers` configures go, pixi and conda each time they are
//! called.

mod child;
mod variables;
mod wrappers;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, anyhow, bail};
use imirror_common::site_key::SiteKey;
use tempfile::TempDir;

use super::INSTALL_DIRECTORY;
use super::host::RealHost;
use super::machine::Machine;
use crate::nodes::{HostPort, InvalidHostPort, NodeQuery, NodeSettingsSource, choose_node};
use crate::proxy::TemporaryProxy;

/// The file in which the machine's hooks remember the site's nodes and its current key.
const MACHINE_STATE_PATH: &str = "/var/lib/imirror-client/state.json";

/// The arguments of `imirror client exec`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExecArguments {
    /// Use this node instead of the site that this machine is set up for (repeatable)
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_node_address)]
    site: Vec<String>,
    /// Use any node of the site that has this public key, and no other node
    #[arg(long, value_name = "KEY")]
    site_key: Option<String>,
    /// Print the chosen node, the tools that are left alone, and the local proxy's errors
    #[arg(long, short)]
    verbose: bool,
    /// The command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Accepts the same addresses as the setup script, including the URL that a node prints.
fn parse_node_address(text: &str) -> Result<String, InvalidHostPort> {
    Ok(text.trim_start_matches("http://").trim_end_matches('/').parse::<HostPort>()?.to_string())
}

/// The environment variables of the command, by name.
struct Environment(BTreeMap<OsString, OsString>);

impl Environment {
    /// Returns the value of a variable, unless it is unset or empty.
    fn get(&self, name: &str) -> Option<&OsStr> {
        self.0.get(OsStr::new(name)).map(OsString::as_os_str).filter(|value| !value.is_empty())
    }

    fn set(&mut self, name: &str, value: impl Into<OsString>) {
        self.0.insert(name.into(), value.into());
    }

    /// Puts `directory` first in the list `name`, which is `default` if the variable is unset.
    fn prepend_directory(&mut self, name: &str, directory: &str, default: &str) {
        let mut value = OsString::from(format!("{directory}:"));
        value.push(self.get(name).unwrap_or(default.as_ref()));
        self.set(name, value);
    }
}

/// A command that is ready to use the cache. The proxy and the files exist until this value is dropped.
struct PreparedCommand {
    command: Command,
    _proxy: TemporaryProxy,
    _directory: TempDir,
}

impl ExecArguments {
    /// Runs the command and returns its exit status. If the cache cannot be used, the command replaces this process.
    ///
    /// # Errors
    /// Fails if the site key is invalid.
    pub(crate) fn run(self) -> Result<ExitCode> {
        // The key is not parsed by clap, whose error would print it. It could be the secret token, given by mistake.
        let key = self.site_key.as_deref().map(str::parse::<SiteKey>).transpose();
        let key = key.map_err(|error| anyhow!("the site key is not valid: {error}"))?;
        let (program, arguments) = self.command.split_first().context("the command is empty")?;
        let result = match self.prepare(key, program, arguments) {
            Ok(mut prepared) => child::run_forwarding_signals(&mut prepared.command),
            Err(reason) => {
                self.explain(&format!("Running the command without the cache: {reason:#}"));
                Err(Command::new(program).args(arguments).exec())
            }
        };
        Ok(result.unwrap_or_else(|error| {
            let _ = writeln!(io::stderr(), "imirror: cannot run {}: {error}", program.display());
            // These are the statuses that shells and `env` use.
            ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
        }))
    }

    fn prepare(&self, key: Option<SiteKey>, program: &OsStr, arguments: &[OsString]) -> Result<PreparedCommand> {
        let temporary =
            tempfile::Builder::new().prefix("imirror-exec.").permissions(Permissions::from_mode(0o700)).tempdir();
        let temporary = temporary.context("cannot create a temporary directory")?;
        let directory = temporary.path().to_str().filter(|path| path.starts_with('/') && !path.contains(':'));
        let directory = directory.context("the path of the temporary directory cannot be added to PATH")?;
        let mut environment = Environment(std::env::vars_os().collect());
        variables::exempt_local_proxy_from_http_proxy(&mut environment)?;

        let nodes = self.node_settings(key, temporary.path())?;
        let choice = choose_node(&nodes, &NodeQuery::default());
        match choice.node() {
            Some(node) => self.explain(&format!("Using the node {node}")),
            None => bail!("no node was found. {}", choice.explanation.join(" ")),
        }
        let proxy = TemporaryProxy::start_for_command(nodes, self.verbose)?;

        let machine = Machine { trusts_users: true, ..Machine::new(None, &RealHost) };
        let context = variables::CommandContext {
            machine: &machine,
            directory,
            proxy_address: proxy.address().to_string(),
            hub_address: proxy.hub_address().to_string(),
            command_line: self.command.join(OsStr::new(" ")).to_string_lossy().into_owned(),
        };
        for (tool, reason) in context.configure_tools(&mut environment) {
            self.explain(&format!("Not cached: {tool}: {reason:#}"));
        }
        let program = wrappers::install(directory, &context.proxy_address, program, &mut environment)?;
        let mut command = Command::new(program);
        command.args(arguments).envs(environment.0);
        Ok(PreparedCommand { command, _proxy: proxy, _directory: temporary })
    }

    /// Returns the nodes to use. The search for a node keeps its state in `directory`, so that no other file changes.
    fn node_settings(&self, key: Option<SiteKey>, directory: &Path) -> Result<NodeSettingsSource> {
        match key {
            Some(key) => {
                let nodes: String = self.site.iter().map(|node| format!("node = {node}\n")).collect();
                fs::write(directory.join("site"), format!("key = {key}\n{nodes}"))?;
            }
            None if !self.site.is_empty() => return Ok(NodeSettingsSource::Fixed(self.site.clone())),
            None => {
                let copy = |source: &str, name: &str| match fs::copy(source, directory.join(name)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                    result => result.map(|_| true).with_context(|| format!("cannot read {source}")),
                };
                if !copy(&format!("{INSTALL_DIRECTORY}/site"), "site")?
                    && !copy(&format!("{INSTALL_DIRECTORY}/nodes"), "nodes")?
                {
                    bail!("imirror is not set up on this machine. Name a node with --site HOST:PORT");
                }
                // Without the state, the search starts from the configured nodes.
                let _ = copy(MACHINE_STATE_PATH, "state.json");
            }
        }
        Ok(NodeSettingsSource::Directory(directory.to_owned()))
    }

    fn explain(&self, message: &str) {
        if self.verbose {
            let _ = writeln!(io::stderr(), "imirror: {message}");
        }
    }
}

/// Writes the file `name` under `directory`, and creates its parent directories.
fn write_file(directory: &str, name: &str, text: &str) -> Result<()> {
    let path = Path::new(directory).join(name);
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, text));
    written.with_context(|| format!("cannot write {}", path.display()))
}
