//! The command line. `imirror run` starts the node. The other subcommands either talk to a running node over its
//! control socket or work without one. The help, the manual pages and the shell completions are all generated from the
//! same clap definitions.

mod client_config;
mod control;
mod detect;
mod doctor;
mod help;
mod hints;
mod install;
mod log;
mod prefetch;
mod progress;
mod readers;
mod screen;
mod session;
mod site;
mod squid;
mod status;
mod tables;
mod top;

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::{self, CommandLineOverrides, ConfigError, LoadedConfig, ProcessEnvironment};
use crate::daemon;
use crate::family::PackageManagerInfo;
use crate::os::clock::Clock;
use crate::server::pages::percent_encode;
use crate::telemetry::status::{
    CacheVerificationProgress, DrainProgress, Health, PurgeSummary, Status, UrlLookupResult,
};
use crate::telemetry::text::{replace_control_character, replace_control_characters};

const HELP_FOOTER: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  no node is running
  4  problems were found (doctor, verify, drain, prefetch, client-config --undo)

Files:
  /etc/imirror, ~/.config/imirror            configuration: imirror.toml, then conf.d/*.toml
  /var/lib/imirror, ~/.local/state/imirror   node identity, site token and access log
  /var/cache/imirror, ~/.cache/imirror       cache
Each configuration key also has an environment variable, such as IMIRROR_CACHE_SIZE.";

/// Cache Linux packages, container images and Python packages for a LAN.
#[derive(Debug, Parser)]
#[command(name = "imirror", version, after_help = HELP_FOOTER, arg_required_else_help = true)]
#[command(help_template = help::help_template())]
struct Arguments {
    /// Set the log level: error, warn, info, debug, trace, or a filter such as `imirror::fetch=debug`.
    #[arg(long, global = true, env = "IMIRROR_LOG", hide_env_values = true, value_name = "FILTER")]
    log: Option<String>,
    #[command(flatten)]
    settings: ConfigFlags,
    #[command(subcommand)]
    verb: Command,
}

/// Flags that override the configuration files and the environment variables.
#[derive(Debug, Args)]
#[command(next_help_heading = "Configuration")]
struct ConfigFlags {
    /// Read this configuration file instead of the default files.
    #[arg(long, global = true, env = "IMIRROR_CONFIG", hide_env_values = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Use the control socket at this path.
    #[arg(long, global = true, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Listen for clients on this address and port.
    #[arg(long, global = true, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Store the cache in this directory.
    #[arg(long, global = true, value_name = "DIR")]
    cache_dir: Option<String>,
    /// Store the node identity, site token and access log in this directory.
    #[arg(long, global = true, value_name = "DIR")]
    state_dir: Option<String>,
    /// Limit the cache to a size (`50GiB`) or a share of the file system (`80%`).
    #[arg(long, global = true, value_name = "SIZE")]
    cache_size: Option<String>,
    /// Send all upstream requests through this proxy.
    #[arg(long, global = true, value_name = "URL")]
    proxy: Option<String>,
    /// Set any configuration key, for example `--set clients.connect_ports=443,8443`.
    #[arg(long = "set", global = true, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node in the foreground.
    ///
    /// The node needs no configuration. It prints its address, the client setup command and the URL of its web UI, and
    /// runs until you press Ctrl-C. To run it as a service, use `imirror install`.
    #[command(after_help = "Example:\n  imirror run --cache-size 20GiB")]
    Run,
    /// Show cache usage, hit rates and current problems.
    ///
    /// Problems are listed first, followed by the size of the cache, the traffic saved, downloads in progress and
    /// recent errors. For a live view, use `imirror top`.
    #[command(after_help = "Examples:\n  imirror status\n  imirror status --json")]
    Status(OutputFormat),
    /// List the nodes of the site.
    ///
    /// A site is a cluster of nodes that share a token. The list shows the address, state, version, zone, weight, cache
    /// size and load of each node, and the link speeds of each zone. A node that is down stays listed until it is
    /// uninstalled or removed.
    #[command(after_help = "Examples:\n  imirror nodes\n  sudo imirror nodes remove lab3")]
    Nodes {
        #[command(subcommand)]
        verb: Option<readers::NodesCommand>,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// List the files that the site has cached.
    ///
    /// Shows the size of each package, image layer or metadata file, how many nodes have it, how often they have served
    /// it from their caches, and when it was last used.
    #[command(after_help = "Examples:\n  imirror list vlc\n  imirror list --sort size --limit 20")]
    List(readers::ListArgs),
    /// List the clients that were served or refused.
    ///
    /// The list shows the host name and version of each client, whether it updates its node list automatically or has a
    /// fixed list of nodes, when it was last seen and how much it downloaded. If clients were refused, the output
    /// includes the configuration lines that would allow them.
    #[command(after_help = "Example:\n  imirror clients")]
    Clients(OutputFormat),
    /// Explain how a package, file or URL was served.
    ///
    /// Shows which nodes have the file, where it was downloaded from, who requested it, and why it was not cached or a
    /// stale copy was served. Exits with 1 if nothing matches.
    #[command(after_help = "Example:\n  imirror why vlc")]
    Why {
        /// A package (`vlc`), a Python project (`numpy`), an image (`alpine:3.20`), a file name or a URL. Letter case
        /// is ignored. If no name matches exactly, names that contain this text are shown.
        name: String,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Monitor the whole site live in the terminal.
    ///
    /// Shows traffic, nodes, downloads, popular packages, repositories, errors and clients. Press `?` for a list of
    /// keys and `q` to quit.
    #[command(after_help = "Example:\n  imirror top")]
    Top,
    /// Create a site or show its token.
    ///
    /// A site is a cluster of nodes that share a token and serve each other's cached files. To add a machine, run
    /// `imirror site show` on an existing node and follow the instructions.
    #[command(after_help = "Example:\n  imirror site show")]
    Site {
        #[command(subcommand)]
        verb: SiteCommand,
    },
    /// Add this machine to an existing site.
    ///
    /// Saves the site's token on this machine. To get the token, run `imirror site show` on a node of that site. A node
    /// that is already running joins the site when it restarts.
    #[command(after_help = "Example:\n  imirror join - --node 192.0.2.1:3142")]
    Join {
        /// The token that `imirror site show` prints, or `-` to read it from standard input.
        #[arg(value_name = "TOKEN|-")]
        token: String,
        /// Contact this node of the site. Use it if multicast discovery does not work on your network.
        #[arg(long, value_name = "ADDRESS:PORT")]
        node: Option<SocketAddr>,
    },
    /// Install or upgrade imirror as a systemd service.
    ///
    /// Installs this binary with the same files as the deb and RPM packages, and starts the service. An upgrade keeps
    /// the configuration, identity and cache. If the installation fails, its changes are reverted. Requires root.
    #[command(after_help = "Examples:\n  sudo imirror install\n  sudo imirror install --join -")]
    Install(install::InstallArgs),
    /// Remove the service and its data.
    ///
    /// Reverts `imirror install`, and deletes the node's configuration, identity and cache unless you add --keep. If
    /// imirror was installed from a package, use the package manager instead. Requires root.
    #[command(after_help = "Example:\n  sudo imirror uninstall --keep")]
    Uninstall {
        /// Keep the configuration, identity and cache.
        #[arg(long)]
        keep: bool,
    },
    /// Show the cache state of a URL.
    ///
    /// Shows how the URL is classified, which nodes have cached it, whether it matches the repository's checksum, and
    /// how the next request for it would be handled.
    #[command(after_help = "Example:\n  imirror lookup http://example.org/debian/dists/stable/InRelease")]
    Lookup {
        /// The upstream URL, or the URL that clients request from a node.
        url: String,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Remove a URL from the cache on all nodes.
    ///
    /// The file is downloaded again when a client next requests it. Nodes that do not respond receive the purge when
    /// they reconnect.
    #[command(after_help = "Example:\n  imirror purge --repo http://example.org/fedora/")]
    Purge {
        /// The URL to purge, or a URL prefix with --repo.
        url: String,
        /// Purge every URL that starts with this prefix.
        #[arg(long)]
        repo: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Check the cache and remove damaged files.
    ///
    /// Reads every cached file on this node and compares it with its digest. The check continues in the node if you
    /// interrupt this command. Exits with 4 if damaged files were found.
    #[command(after_help = "Example:\n  imirror verify")]
    Verify(OutputFormat),
    /// Copy files to other nodes before stopping this one.
    ///
    /// Copies the files that only this node has cached to other nodes, so that the site does not lose them. The drain
    /// continues in the node if you interrupt this command. Exits with 4 if some files could not be copied.
    #[command(after_help = "Examples:\n  imirror drain\n  imirror drain --cancel")]
    Drain {
        /// Cancel a drain that is in progress.
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Download packages before clients request them.
    ///
    /// The prefetcher downloads new versions of the packages that clients use, and the packages listed in `[helper]
    /// prepopulate`. It runs automatically only if `[helper] enabled` is true.
    #[command(after_help = "Example:\n  imirror prefetch run")]
    Prefetch {
        #[command(subcommand)]
        verb: prefetch::PrefetchCommand,
    },
    /// Show or check the configuration.
    ///
    /// Without a subcommand, prints the effective value of every key and the file, variable or flag that set it.
    /// Secrets are hidden.
    #[command(after_help = "Examples:\n  imirror config\n  imirror config check")]
    Config {
        #[command(subcommand)]
        verb: Option<ConfigCommand>,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Configure a package manager to use the cache.
    ///
    /// Prints the settings for the package manager. With --apply, configures this machine so that it tries the nodes
    /// first and falls back to upstream. Use --undo to revert the changes.
    #[command(
        after_help = "Examples:\n  imirror client-config apt\n  sudo imirror client-config dnf --apply --node lab1.example.org:3142"
    )]
    ClientConfig {
        /// The package manager to configure.
        #[arg(value_parser = client_config::package_manager_parser())]
        family: &'static PackageManagerInfo,
        #[command(flatten)]
        options: client_config::ClientConfigArgs,
    },
    /// Run the local proxy and the client's helper commands.
    ///
    /// The setup script, the package manager hooks and the systemd units on a client run these subcommands.
    /// `imirror client --help` lists them.
    #[command(after_help = "Example:\n  imirror client help", disable_help_flag = true)]
    Client {
        /// The client subcommand and its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Find a node for apt's proxy auto-detection.
    ///
    /// Prints the URL of a node on this machine or on the local network, or DIRECT if there is none. It is intended for
    /// apt's Acquire::http::Proxy-Auto-Detect option.
    #[command(after_help = "Example:\n  imirror apt-proxy-detect --node lab1.example.org:3142")]
    AptProxyDetect {
        /// The URI that apt passes to the command. It is ignored.
        uri: Option<String>,
        /// Try this node first. Repeat the option to try several nodes in order.
        #[arg(long, value_name = "HOST:PORT")]
        node: Vec<String>,
    },
    /// Generate Squid configuration for this site.
    ///
    /// Prints the lines that make Squid use the nodes of the site. Save them to a file and include that file in
    /// squid.conf. With --watch, keeps the file up to date as nodes join and leave.
    #[command(
        after_help = "Examples:\n  imirror squid-config --kind sibling\n  imirror squid-config --watch /etc/squid/imirror.conf"
    )]
    SquidConfig(squid::SquidConfigArgs),
    /// Run as Squid's URL rewrite helper.
    ///
    /// Rewrites package and metadata URLs so that they are fetched from a node. URLs are left unchanged while no node
    /// is up. Set this command as url_rewrite_program in squid.conf.
    #[command(after_help = "Example:\n  imirror squid-rewrite --node lab1.example.org:3142")]
    SquidRewrite(squid::SquidRewriteArgs),
    /// Run as Squid's store ID helper.
    ///
    /// Gives a package the same store ID on every mirror, so that Squid caches it only once. Set this command as
    /// store_id_program in squid.conf.
    #[command(after_help = "Example:\n  imirror squid-store-id --node lab1.example.org:3142")]
    SquidStoreId(squid::SquidStoreIdArgs),
    /// Diagnose problems and suggest fixes.
    ///
    /// Checks directories, disk space, ports, the firewall, DNS, proxies and the connections to other nodes. It also
    /// works when the node is not running. Exits with 4 if a check fails.
    #[command(after_help = "Examples:\n  sudo imirror doctor\n  sudo imirror doctor --strict")]
    Doctor {
        /// Also exit with 4 on warnings, such as an unreachable upstream server or a node that is down.
        #[arg(long, alias = "fail-on-warnings")]
        strict: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Print a shell completion script.
    ///
    /// Save the script in the directory from which your shell loads completions.
    #[command(after_help = "Example:\n  imirror completions bash")]
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Generate the manual pages.
    ///
    /// Prints the main manual page in roff format. With --dir, writes one page for each subcommand as well.
    #[command(after_help = "Example:\n  imirror man --dir man1")]
    Man {
        /// Write all manual pages to this directory.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Check the configuration for errors.
    ///
    /// Reports each error with its file and line. Exits with 2 if the configuration is invalid.
    #[command(after_help = "Example:\n  imirror config check /etc/imirror/imirror.toml")]
    Check {
        /// Check this file instead of the active configuration.
        #[arg(conflicts_with = "config")]
        file: Option<PathBuf>,
    },
    /// Print an example configuration file.
    ///
    /// The file lists every key with its description and its default value, commented out.
    #[command(after_help = "Example:\n  imirror config example")]
    Example,
}

#[derive(Debug, Subcommand)]
enum SiteCommand {
    /// Create a site with a new token.
    ///
    /// Generates a token, saves it on this machine and prints it. A node that is already running moves to the new site
    /// when it restarts.
    #[command(after_help = "Example:\n  imirror site new")]
    New {
        /// Replace the existing token, so that this machine leaves its current site.
        ///
        /// Clients adopt the new site key once no node uses the old token any more. If the old token has leaked, see
        /// `imirror site drop-former-keys`.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Show the site's token and how to add machines.
    ///
    /// Prints the token and the commands that add a node or set up a client. Anyone who has the token can join the
    /// site, so treat it like a password.
    #[command(after_help = "Example:\n  imirror site show")]
    Show(OutputFormat),
    /// Stop signing node lists with the keys of earlier tokens.
    ///
    /// Clients verify the site's node list with a key that is derived from the site token. After the token has changed,
    /// a node also signs the list with the former key, so that clients can adopt the new key. Once the former keys are
    /// dropped on all nodes, a client that has not adopted the new key bypasses the cache. Such a client still trusts
    /// the former key, so run the setup command on it again.
    #[command(after_help = "Example:\n  imirror site drop-former-keys")]
    DropFormerKeys,
}

#[derive(Debug, Clone, Copy, Args)]
struct OutputFormat {
    /// Print JSON. A failure is printed as an object with an `error` field.
    #[arg(long, global = true)]
    json: bool,
}

/// Parses this process's arguments, runs the subcommand and returns its exit code.
pub fn main() -> ExitCode {
    // Package manager hooks run `imirror client` for every download, so its startup must be fast. Skip building the
    // node's much larger argument parser.
    if std::env::args_os().nth(1).is_some_and(|word| word == "client") {
        return imirror_client::cli::main(std::env::args_os().skip(2));
    }
    let matches = Arguments::command().try_get_matches().unwrap_or_else(|error| exit_with_usage(error));
    let is_json = has_json_flag(&matches);
    match Arguments::from_arg_matches(&matches).map_or_else(|error| exit_with_usage(error), dispatch) {
        Ok(code) => code,
        Err(error) => {
            let code = exit_code(&error);
            if code != 0 {
                // Ignore write errors, because there is nowhere left to report them.
                let _ = writeln!(io::stderr(), "imirror: {}", sanitise_for_terminal(&format!("{error:#}")));
                print_curly_quote_hint();
                if is_json {
                    let _ = writeln!(io::stdout(), "{:#}", error_json(&error));
                }
            }
            ExitCode::from(code)
        }
    }
}

/// Prints a usage error, or the requested help or version, and exits.
fn exit_with_usage(error: clap::Error) -> ! {
    let error = hints::add_subcommand_hint(error);
    if error.use_stderr() {
        let _ = error.print();
        print_curly_quote_hint();
        std::process::exit(error.exit_code())
    }
    error.exit()
}

fn print_curly_quote_hint() {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    if let Some(hint) = hints::curly_quote_hint(words) {
        let _ = writeln!(io::stderr(), "imirror: {hint}");
    }
}

/// Returns whether `--json` was given at any level of subcommand.
fn has_json_flag(matches: &ArgMatches) -> bool {
    let is_set = matches.try_get_one("json").is_ok_and(|json| json == Some(&true));
    is_set || matches.subcommand().is_some_and(|(_, matches)| has_json_flag(matches))
}

fn error_json(error: &anyhow::Error) -> serde_json::Value {
    serde_json::json!({ "error": format!("{error:#}") })
}

fn exit_code(error: &anyhow::Error) -> u8 {
    match error {
        // A closed pipe, as in `imirror status | head`, is not a failure.
        e if e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == io::ErrorKind::BrokenPipe) => 0,
        e if e.is::<ConfigError>() || e.is::<UsageError>() => 2,
        e if e.is::<control::NodeConnectionError>() => 3,
        _ => 1,
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UsageError(String);

fn dispatch(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let mut settings = arguments.settings;
    if let Command::Config { verb: Some(ConfigCommand::Check { file: Some(file) }), .. } = &arguments.verb {
        settings.config = Some(file.clone());
    }
    let load = || load_config(&settings, &ProcessEnvironment::capture());
    let load_for_site = || load().and_then(|loaded| site::check_caller_owns_node(&loaded).map(|()| loaded));
    let socket_for_read_only_command = || {
        let names_node = settings.config.is_some()
            || settings.socket.is_some()
            || settings.state_dir.is_some()
            || settings.set.iter().any(|pair| pair.trim_start().starts_with("state_dir"))
            || ["IMIRROR_SOCKET", "IMIRROR_STATE_DIR"].iter().any(|name| std::env::var_os(name).is_some());
        readers::socket_for_read_only_command(load().map(|loaded| loaded.config.socket), !names_node)
    };
    match arguments.verb {
        Command::Run => {
            log::init_logging(arguments.log.as_deref())?;
            let loaded = load()?;
            loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            if let Some(problem) = loaded.token_problem {
                return Err(ConfigError(vec![problem]).into());
            }
            daemon::run(loaded.config)?;
        }
        Command::Status(output) => {
            let node = socket_for_read_only_command()?;
            let (status, health): (Status, Health) =
                (request_node_api(&node, "GET", "/-/api/status")?, request_node_api(&node, "GET", "/-/api/health")?);
            print_text_or_json(&status, output, |status| {
                status::format_status(status, &health, Clock::system().now(), terminal_width())
            })?;
        }
        Command::Nodes { verb: None, output } => readers::show_nodes(&socket_for_read_only_command()?, output)?,
        Command::Nodes { verb: Some(readers::NodesCommand::Remove { node, .. }), output } => {
            let removed = readers::remove_node(&load()?.config.socket, node.as_deref())?;
            print_text_or_json(&removed, output, |it| {
                format!("Removed {} from the list of nodes.\n", replace_control_characters(&it.name))
            })?;
        }
        Command::Clients(output) => readers::show_clients(&socket_for_read_only_command()?, output)?,
        Command::List(arguments) => readers::list_files(&socket_for_read_only_command()?, arguments)?,
        Command::Why { name, output } => {
            return readers::show_why_output(&socket_for_read_only_command()?, &name, output);
        }
        Command::Top => return top::run(&socket_for_read_only_command()?),
        Command::Site { verb: SiteCommand::New { force, output } } => {
            print_text_or_json(&site::create_site(&load_for_site()?, force)?, output, site::format_site_info)?;
        }
        Command::Site { verb: SiteCommand::Show(output) } => {
            print_text_or_json(&site::show_site(load_for_site()?)?, output, site::format_site_info)?
        }
        Command::Site { verb: SiteCommand::DropFormerKeys } => {
            write_stdout(&site::delete_former_signing_keys(&load_for_site()?)?)?
        }
        Command::Join { token, node } => write_stdout(&site::join_site(&load_for_site()?, &token, node)?)?,
        Command::Install(options) => write_stdout(&install::install(&Arguments::command(), &options, load)?)?,
        Command::Uninstall { keep } => write_stdout(&install::uninstall(&Arguments::command(), keep)?)?,
        Command::Lookup { url, output } => {
            let path = format!("/-/api/lookup?{}", percent_encode(&url));
            let found: UrlLookupResult = request_node_api(&socket_for_read_only_command()?, "GET", &path)?;
            print_text_or_json(&found, output, |found| screen::format_url_lookup(found, Clock::system().now()))?;
        }
        Command::Purge { url, repo, output } => {
            let prefix = if repo { "prefix=" } else { "" };
            let path = format!("/-/api/purge?{prefix}{}", percent_encode(&url));
            let purged: PurgeSummary = request_node_api(&load()?.config.socket, "POST", &path)?;
            print_text_or_json(&purged, output, |purged| screen::format_purge_result(purged, repo))?;
        }
        Command::Verify(output) => {
            let report = verify_cache_and_wait(&load()?.config.socket, output)?;
            print_text_or_json(&report, output, screen::format_verify_result)?;
            return Ok(ExitCode::from(match report {
                CacheVerificationProgress { failed: true, .. } => 1,
                CacheVerificationProgress { dropped: 0, .. } => 0,
                _ => 4,
            }));
        }
        Command::Drain { cancel: true, .. } => {
            let () = request_node_api(&load()?.config.socket, "DELETE", "/-/api/drain")?;
            write_stdout("Drain cancelled. The node remains in service.\n")?;
        }
        Command::Drain { cancel: false, output } => {
            let report = drain_node_and_wait(&load()?.config.socket, output)?;
            print_text_or_json(&report, output, screen::format_drain_result)?;
            return Ok(ExitCode::from(if report.left == 0 { 0 } else { 4 }));
        }
        Command::Prefetch { verb: subcommand } => return prefetch::dispatch(subcommand, &load()?.config.socket),
        Command::Config { verb: None, output } => {
            let loaded = load()?;
            print_config_warnings(&loaded);
            print_text_or_json(&loaded.settings, output, |shown| screen::format_configuration(shown, &loaded))?;
        }
        Command::Config { verb: Some(ConfigCommand::Check { .. }), output } => check_config(&load()?, output)?,
        Command::Config { verb: Some(ConfigCommand::Example), .. } => {
            write_stdout(&config::keys::example_config_file())?
        }
        Command::ClientConfig { family, options } => return client_config::dispatch(family, &options, load),
        Command::Client { arguments } => return Ok(imirror_client::cli::main(arguments)),
        Command::AptProxyDetect { uri: _, node } => {
            let config = load().ok().map(|loaded| loaded.config);
            let mdns = config.as_ref().is_none_or(|config| config.site.mdns);
            write_stdout(&detect::detect_proxy_for_apt(&node, config.map(|config| config.listen), mdns))?;
        }
        Command::SquidConfig(wanted) => {
            let config = load()?.config;
            if let Some(file) = wanted.file_to_keep_updated() {
                return squid::keep_squid_config_updated(file, &wanted, &config).map(|()| ExitCode::SUCCESS);
            }
            let status: Status = request_node_api(&config.socket, "GET", "/-/api/status")?;
            print_text_or_json(&wanted.generate_squid_config(&status, &config)?, wanted.output, |snippet| {
                snippet.text.clone()
            })?;
        }
        Command::SquidRewrite(wanted) => squid::run_rewrite_helper(&wanted)?,
        Command::SquidStoreId(wanted) => squid::run_store_id_helper(wanted)?,
        Command::Doctor { strict, output } => {
            let loaded = load()?;
            print_config_warnings(&loaded);
            if let Err(error) = site::check_caller_owns_node(&loaded) {
                let _ = writeln!(io::stderr(), "imirror: warning: {error}");
            }
            let findings = doctor::run_checks(&loaded.config);
            print_text_or_json(&findings, output, |findings| doctor::format_findings(findings))?;
            let has_warning =
                !loaded.warnings.is_empty() || findings.iter().any(|finding| finding.describe_problem().is_some());
            return Ok(ExitCode::from(if !doctor::has_no_failed_check(&findings) || strict && has_warning {
                4
            } else {
                0
            }));
        }
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "imirror", &mut script);
            io::stdout().write_all(&script)?;
        }
        Command::Man { dir: None } => clap_mangen::Man::new(Arguments::command()).render(&mut io::stdout())?,
        Command::Man { dir: Some(dir) } => {
            std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
            clap_mangen::generate_to(Arguments::command(), &dir)
                .with_context(|| format!("cannot write to {}", dir.display()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn load_config(settings: &ConfigFlags, here: &ProcessEnvironment) -> anyhow::Result<LoadedConfig> {
    let mut overrides =
        CommandLineOverrides { file: settings.config.clone(), socket: settings.socket.clone(), settings: Vec::new() };
    let mut set = |flag: &str, key: &str, value: &Option<String>| {
        if let Some(value) = value {
            overrides.settings.push((flag.to_owned(), key.to_owned(), value.clone()));
        }
    };
    for pair in &settings.set {
        let (key, value) =
            pair.split_once('=').ok_or_else(|| UsageError(format!("--set {pair}: expected KEY=VALUE")))?;
        set("--set", key.trim(), &Some(value.to_owned()));
    }
    set("--listen", "listen", &settings.listen);
    set("--cache-dir", "cache_dir", &settings.cache_dir);
    set("--state-dir", "state_dir", &settings.state_dir);
    set("--cache-size", "cache_size", &settings.cache_size);
    set("--proxy", "upstream.proxy", &settings.proxy);
    Ok(config::load(&overrides, here)?)
}

fn request_node_api<T: DeserializeOwned>(socket: &Path, method: &str, path: &str) -> anyhow::Result<T> {
    parse_node_response(control::request_without_timeout(socket, method, path)?)
}

fn parse_node_response<T: DeserializeOwned>(response: serde_json::Value) -> anyhow::Result<T> {
    serde_json::from_value(response)
        .context("cannot parse the node's response; check that the node runs the same version as this command")
}

/// Makes the node compare every cached file with its digest, and waits for the result. The node continues the check
/// even if this process exits.
fn verify_cache_and_wait(node: &Path, output: OutputFormat) -> anyhow::Result<CacheVerificationProgress> {
    let mut report: CacheVerificationProgress = request_node_api(node, "POST", "/-/api/verify")?;
    let mut progress = progress::ProgressDisplay::new();
    let mut pause = Duration::from_millis(5);
    while !report.finished {
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(500));
        report = request_node_api(node, "GET", "/-/api/verify")?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::format_verify_progress(&report));
        }
    }
    progress.erase_line();
    Ok(report)
}

/// Makes the node copy its cached files to other nodes (a drain), and waits for the result. The node continues the
/// drain even if this process exits.
fn drain_node_and_wait(node: &Path, output: OutputFormat) -> anyhow::Result<DrainProgress> {
    let mut report: DrainProgress = request_node_api(node, "POST", "/-/api/drain")?;
    let mut progress = progress::ProgressDisplay::new();
    while !report.finished {
        std::thread::sleep(Duration::from_millis(100));
        report = request_node_api(node, "GET", "/-/api/drain")?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::format_drain_progress(&report));
        }
    }
    progress.erase_line();
    Ok(report)
}

fn print_config_warnings(loaded: &LoadedConfig) {
    for warning in &loaded.warnings {
        let _ = writeln!(io::stderr(), "imirror: warning: {warning}");
    }
    if let Some(problem) = &loaded.token_problem {
        let _ = writeln!(io::stderr(), "imirror: warning: {problem}");
    }
}

/// The output of `imirror config check` for a valid configuration.
#[derive(Serialize)]
struct ConfigCheckOutput<'a> {
    files: &'a [PathBuf],
    warnings: &'a [String],
}

fn check_config(loaded: &LoadedConfig, output: OutputFormat) -> anyhow::Result<()> {
    if let Some(problem) = &loaded.token_problem {
        return Err(ConfigError(vec![problem.clone()]).into());
    }
    print_config_warnings(loaded);
    let checked = ConfigCheckOutput { files: &loaded.files, warnings: &loaded.warnings };
    print_text_or_json(&checked, output, |checked| screen::format_config_check_result(checked.files))
}

/// Returns the address of the running node, or a guess based on the configuration if no node is running.
fn local_node_address(loaded: &LoadedConfig) -> String {
    let running = control::request_without_timeout(&loaded.config.socket, "GET", "/-/api/status").ok();
    let address = running.and_then(|status| Some(status["node"]["address"].as_str()?.to_owned()));
    address.unwrap_or_else(|| match loaded.config.listen {
        listen if listen.ip().is_unspecified() => format!("localhost:{}", listen.port()),
        listen => listen.to_string(),
    })
}

/// Returns the node addresses to write into a client's configuration: that of the node on this machine, then those of
/// its running peers, up to `CLIENT_SETUP_NODES_MAX` in all.
fn running_node_addresses(socket: &Path) -> anyhow::Result<Vec<String>> {
    const CLIENT_SETUP_NODES_MAX: usize = 4;
    let status: Status = request_node_api(socket, "GET", "/-/api/status")
        .map_err(|error| error.context("specify a node with --node HOST:PORT"))?;
    let alive = status.site.nodes.into_iter().filter(|node| node.state == "alive" && node.id != status.node.id);
    let others = alive.map(|node| node.address).filter(|address| !address.is_empty());
    Ok(std::iter::once(status.node.address).chain(others).take(CLIENT_SETUP_NODES_MAX).collect())
}

/// Returns the width of the terminal in columns, or `usize::MAX` if standard output is not a terminal.
fn terminal_width() -> usize {
    match io::stdout().is_terminal() {
        true => crossterm::terminal::size().map_or(80, |(columns, _)| usize::from(columns).max(40)),
        false => usize::MAX,
    }
}

fn print_text_or_json<T: Serialize>(
    value: &T,
    output: OutputFormat,
    human: impl Fn(&T) -> String,
) -> anyhow::Result<()> {
    match output.json {
        true => write_stdout(&format!("{}\n", serde_json::to_string_pretty(value)?)),
        false => write_stdout(&sanitise_for_terminal(&human(value))),
    }
}

/// Replaces control characters, so that untrusted names cannot send escape sequences to the terminal.
fn sanitise_for_terminal(text: &str) -> String {
    text.chars().map(|c| if matches!(c, '\n' | '\t') { c } else { replace_control_character(c) }).collect()
}

fn write_stdout(text: &str) -> anyhow::Result<()> {
    Ok(io::stdout().write_all(text.as_bytes())?)
}

#[cfg(test)]
mod tests;
