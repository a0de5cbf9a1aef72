//! The `imirror client` subcommands. Package manager hooks run some of them for every download, so this command line is
//! parsed separately from the node's, before the node reads its configuration or starts a runtime.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{Parser, Subcommand};
use imirror_common::privacy::redact_login;

/// Connect this machine to an imirror site.
///
/// To set up a client, check it or undo its setup, use the setup script, which is installed as
/// /usr/local/sbin/imirror-setup. That script, the package manager hooks and the systemd units run further subcommands,
/// which are not listed here.
#[derive(Debug, Parser)]
#[command(name = "client", bin_name = "imirror client", no_binary_name = true, arg_required_else_help = true)]
struct ClientArguments {
    #[command(subcommand)]
    command: ClientCommand,
}

#[derive(Debug, Subcommand)]
enum ClientCommand {
    /// Run one command with the cache for pip, uv, conda, pixi, Go and Hugging Face.
    ///
    /// Runs a local proxy beside the command, and configures only the tools that use their public default hosts.
    /// Changes none of your settings, and needs neither root nor systemd. If no node responds, the command runs
    /// unchanged. On a client that is set up, `imirror-exec` is a short name for this subcommand.
    Exec(crate::tools::exec::ExecArguments),
    /// Run the local proxy for `exec`, which starts this subcommand itself.
    #[command(hide = true)]
    ExecProxy(crate::tools::exec::UserProxyArguments),
    /// Add the package manager hooks to a step of an image build. The wrapper for the OCI runtime runs this.
    #[command(hide = true)]
    BuildStep(crate::build_step::BuildStepArguments),
    #[command(flatten)]
    Tools(crate::tools::commands::ToolCommand),
    #[command(flatten)]
    Nodes(crate::nodes::NodeCommand),
    /// Choose a node, and start a relay to it in the background.
    ///
    /// Prints the relay's address and the node's, followed by `offline` if the site is declared offline, and by
    /// `no-logins` if the node has no login for this machine. Prints nothing if downloads should bypass the cache.
    #[command(hide = true)]
    Relay(crate::relay::RelayArguments),
    /// Test whether a node serves a path.
    ///
    /// Exits with status 0 if the node responds with 200, with status 3 if it does not respond within two seconds, and
    /// with status 5 if it sends any other response.
    #[command(hide = true)]
    Probe(crate::relay::ProbeArguments),
    /// Run the local proxy for container tools, pip and Flatpak.
    ///
    /// The local proxy gets content from a node, verifies its digest, and falls back to the origin. systemd starts it
    /// when a tool connects. It logs every failure to stderr.
    #[command(hide = true)]
    Proxy(crate::proxy::Args),
}

/// If the process's `command_line` runs a client subcommand, returns the arguments for [`main`]. That is the case for
/// `imirror client`, and for a link to the binary that is named `imirror-exec`.
pub fn client_arguments(mut command_line: impl Iterator<Item = OsString>) -> Option<Vec<OsString>> {
    if Path::new(&command_line.next()?).ends_with("imirror-exec") {
        return Some(std::iter::once("exec".into()).chain(command_line).collect());
    }
    (command_line.next()? == "client").then(|| command_line.collect())
}

/// Runs the subcommand in `arguments`, which are the words after `imirror client`. Returns the subcommand's exit code,
/// or 1 after an error. Exits with 2 if the arguments are invalid.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments = ClientArguments::try_parse_from(arguments).unwrap_or_else(|error| redact_usage_error(error).exit());
    run_command(arguments.command).unwrap_or_else(|error| {
        // Ignore write errors, because there is nowhere left to report them.
        let _ = writeln!(io::stderr(), "imirror: {error:#}");
        ExitCode::FAILURE
    })
}

/// Removes logins from the arguments that a usage error repeats.
pub fn redact_usage_error(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(argument)) = error.get(kind) {
            error.insert(kind, ContextValue::String(redact_login(argument).into_owned()));
        }
    }
    error
}

fn run_command(command: ClientCommand) -> anyhow::Result<ExitCode> {
    match command {
        ClientCommand::Exec(arguments) => arguments.run(),
        ClientCommand::ExecProxy(arguments) => arguments.run().map(|()| ExitCode::SUCCESS),
        ClientCommand::BuildStep(arguments) => arguments.run().map(|()| ExitCode::SUCCESS),
        ClientCommand::Tools(command) => command.run(),
        ClientCommand::Nodes(command) => command.run(),
        ClientCommand::Relay(arguments) => arguments.run().map(|()| ExitCode::SUCCESS),
        ClientCommand::Probe(arguments) => Ok(arguments.run()),
        ClientCommand::Proxy(args) => crate::proxy::run(args).map(|()| ExitCode::SUCCESS),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_consistent() {
        super::ClientArguments::command().debug_assert();
    }

    #[test]
    fn malformed_node_address_is_a_usage_error() {
        for [subcommand, option] in [["proxy", "--node"], ["choose", "--except"]] {
            let parse = |node| super::ClientArguments::command().try_get_matches_from([subcommand, option, node]);
            assert!(parse("http://lab1:3142/").is_ok() && parse("http://lab1:port").is_err(), "{option}");
        }
    }
}
