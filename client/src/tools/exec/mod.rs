//! `imirror client exec`, which points a command at a local proxy and then replaces itself with that command.
//!
//! All settings are environment variables of the command, or files in a directory of the user. `variables` configures
//! pip and uv when the command starts. `wrappers` configures go, pixi, conda and Hugging Face's hf each time they are
//! called. The proxy's addresses and all paths are the same for each command, because tools record them in caches and
//! build files.

mod addresses;
mod directory;
mod environment;
mod site;
mod user_proxy;
mod variables;
mod wrappers;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, anyhow, bail};
use imirror_common::site_key::SiteKey;

use self::environment::Environment;
use self::site::SiteSettings;
pub(crate) use self::user_proxy::UserProxyArguments;
use super::host::RealHost;
use super::machine::Machine;
use crate::nodes::{NodeQuery, choose_node, parse_node_address};
use crate::proxy::ProxyVariables;

/// The variable from which the wrappers and conda's plugin read the local proxy's address.
const ADDRESS_VARIABLE: &str = "_imirror_proxy_address";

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

impl ExecArguments {
    /// Replaces this process with the command. Returns only if the command cannot be run.
    ///
    /// # Errors
    /// Fails if the site key is invalid.
    pub(crate) fn run(self) -> Result<ExitCode> {
        // The key is not parsed by clap, whose error would print it. It could be the secret token, given by mistake.
        let key = self.site_key.as_deref().map(str::parse::<SiteKey>).transpose();
        let key = key.map_err(|error| anyhow!("the site key is not valid: {error}"))?;
        let (program, arguments) = self.command.split_first().context("the command is empty")?;
        let mut command = self.prepare(key, program).unwrap_or_else(|reason| {
            self.explain(&format!("Running the command without the cache: {reason:#}"));
            Command::new(program)
        });
        let error = command.args(arguments).exec();
        let _ = writeln!(io::stderr(), "imirror: cannot run {}: {error}", program.display());
        // These are the statuses that shells and `env` use.
        Ok(ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }))
    }

    /// Returns `program` with the environment that makes it use the cache.
    fn prepare(&self, key: Option<SiteKey>, program: &OsStr) -> Result<Command> {
        // Unlike an absent node, an unusable proxy is reported without `--verbose`, because it never corrects itself.
        if let Some(Err(reason)) = ProxyVariables::of_user().proxy {
            let _ = writeln!(io::stderr(), "imirror: {reason}. Running the command without the cache.");
            return Ok(Command::new(program));
        }
        let mut environment = Environment(std::env::vars_os().collect());
        variables::exempt_local_proxy_from_http_proxy(&mut environment);

        let site = SiteSettings::new(key, &self.site)?;
        let (nodes, _state_directory) = site.write()?;
        let choice = choose_node(&nodes, &NodeQuery::default());
        match choice.node() {
            Some(node) => self.explain(&format!("Using the node {node}")),
            None => bail!("no node was found. {}", choice.explanation.join(" ")),
        }
        let directory = directory::create_user_directory(&environment)?;
        let is_machine_site = key.is_none() && self.site.is_empty();
        let [proxy_address, hub_address] = addresses::find_proxy(&site, is_machine_site, self.verbose)?;
        environment.set(ADDRESS_VARIABLE, &proxy_address);

        let context = variables::CommandContext {
            machine: &Machine { trusts_users: true, ..Machine::new(None, &RealHost) },
            directory: &directory,
            proxy_address,
            hub_address,
            command_line: self.command.join(OsStr::new(" ")).to_string_lossy().into_owned(),
        };
        for (tool, reason) in context.configure_tools(&mut environment) {
            self.explain(&format!("Not cached: {tool}: {reason:#}"));
        }
        let mut command = Command::new(wrappers::install(&directory, program, &mut environment)?);
        command.envs(environment.0);
        Ok(command)
    }

    fn explain(&self, message: &str) {
        if self.verbose {
            let _ = writeln!(io::stderr(), "imirror: {message}");
        }
    }
}
