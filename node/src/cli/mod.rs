//! The command line. `imirror run` starts the node. The other subcommands either talk to a running node over its
//! control socket or work without one. The help, the manual pages and the shell completions are all generated from the
//! same clap definitions.

mod client_config;
mod control;
mod detect;
mod doctor;
mod install;
mod log;
mod meant;
mod prefetch;
mod progress;
mod screen;
mod session;
mod site;
mod squid;
mod status;
mod top;

use std::io::{self, IsTerminal, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::config::{self, ConfigError, Loaded, Overrides, Surroundings};
use crate::daemon;
use crate::family::Client;
use crate::os::clock::Clock;
use crate::server::pages::encoded;
use crate::telemetry::status::{Clients, Drain, Health, Lookup, Purged, Status, Verify, Why};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed
  2  wrong usage or configuration
  3  no node is running
  4  problems were found (doctor, verify, drain, client-config --undo)

Files:
  /etc/imirror, ~/.config/imirror            configuration: imirror.toml, then conf.d/*.toml
  /var/lib/imirror, ~/.local/state/imirror   identity and access log
  /var/cache/imirror, ~/.cache/imirror       what is stored
Every key can be set by a variable, too: IMIRROR_CACHE_SIZE, IMIRROR_UPSTREAM_PROXY, …";

/// A handful of ordinary machines act as one mirror of Linux packages.
#[derive(Debug, Parser)]
#[command(name = "imirror", version, after_help = EXIT_CODES, arg_required_else_help = true)]
struct Arguments {
    /// The log's level: error, warn, info, debug, trace, or a filter such as `imirror::fetch=debug`.
    #[arg(long, global = true, env = "IMIRROR_LOG", hide_env_values = true, value_name = "FILTER")]
    log: Option<String>,
    #[command(flatten)]
    settings: Settings,
    #[command(subcommand)]
    verb: Verb,
}

/// Flags that override the files and the environment.
#[derive(Debug, Args)]
#[command(next_help_heading = "Configuration")]
struct Settings {
    /// Read this file instead of the default ones.
    #[arg(long, global = true, env = "IMIRROR_CONFIG", hide_env_values = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The path of the control socket.
    #[arg(long, global = true, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Address and port for clients.
    #[arg(long, global = true, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// Folder of objects and index.
    #[arg(long, global = true, value_name = "FOLDER")]
    cache_dir: Option<String>,
    /// Folder of identity, token and access log.
    #[arg(long, global = true, value_name = "FOLDER")]
    state_dir: Option<String>,
    /// Most that is stored: `50GiB`, or `80%` of the file system.
    #[arg(long, global = true, value_name = "SIZE")]
    cache_size: Option<String>,
    /// The parent proxy, the only way out then.
    #[arg(long, global = true, value_name = "URL")]
    proxy: Option<String>,
    /// Any key of the configuration: `--set clients.connect_ports=443,8443`.
    #[arg(long = "set", global = true, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Run the node in the foreground.
    Run,
    /// Show what the node holds and does.
    Status(Output),
    /// Show the nodes of the site.
    Nodes(Output),
    /// Show who uses the site, and who is refused.
    Clients(Output),
    /// Say of a package, a file or a URL who has it, where it came from, and why it was not cached or an old one was sent.
    Why {
        /// `vlc`, `vlc_3.0.21-1_amd64.deb` or `http://…`.
        name: String,
        #[command(flatten)]
        output: Output,
    },
    /// Show the whole site at this terminal, live: `?` says which keys there are.
    Top,
    /// The site: the nodes that share one token.
    Site {
        #[command(subcommand)]
        verb: SiteVerb,
    },
    /// Make this machine part of a site.
    Join {
        /// As `imirror site show` says it on a machine of the site; `-` reads it from standard input.
        #[arg(value_name = "TOKEN|-")]
        token: String,
        /// A node of that site, for a network where multicast does not find it.
        #[arg(long, value_name = "ADDRESS:PORT")]
        node: Option<SocketAddr>,
    },
    /// Install this program as a service, as the packages do, or upgrade it.
    Install(install::Options),
    /// Remove what `install` has installed: service, settings, identity and store.
    Uninstall {
        /// Keep settings, identity and store.
        #[arg(long)]
        keep: bool,
    },
    /// Say what a URL is, where it is, and what would happen to a request for it.
    Lookup {
        url: String,
        #[command(flatten)]
        output: Output,
    },
    /// Forget a URL, or with --repo everything below it, at all nodes of the site.
    Purge {
        url: String,
        /// Forget everything that begins with the URL.
        #[arg(long)]
        repo: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Read everything that is stored and drop what is damaged.
    Verify(Output),
    /// Hand over what only this node has, so that it can be stopped without a loss.
    Drain {
        /// Stay after all.
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        output: Output,
    },
    /// The helper: what it has fetched before anybody asked, and what it will.
    Prefetch {
        #[command(subcommand)]
        verb: prefetch::PrefetchVerb,
    },
    /// Print the effective configuration and where each value came from, or check it.
    Config {
        #[command(subcommand)]
        verb: Option<ConfigVerb>,
        #[command(flatten)]
        output: Output,
    },
    /// Print what to write on a client, or write it: --apply, and --undo takes it back.
    ClientConfig {
        #[arg(value_parser = client_config::package_manager())]
        family: &'static Client,
        #[command(flatten)]
        options: client_config::Options,
    },
    /// Print the proxy for apt's Acquire::http::Proxy-Auto-Detect: the node here or one on this network, else DIRECT.
    AptProxyDetect {
        /// The URI that apt asks for; makes no difference.
        uri: Option<String>,
        /// Try these first, in order.
        #[arg(long, value_name = "HOST:PORT")]
        node: Vec<String>,
    },
    /// Print what a Squid needs in its configuration to use the nodes of this site.
    SquidConfig(squid::Configuring),
    /// For Squid's url_rewrite_program: packages come from the node while it lives.
    SquidRewrite(squid::Rewriting),
    /// For Squid's store_id_program: one name for a package, whichever mirror has it.
    SquidStoreId(squid::Naming),
    /// Look for what may keep the node from working, and say what to do.
    Doctor(Output),
    /// Print a completion script for a shell.
    Completions { shell: clap_complete::Shell },
    /// Print the manual page, or write those of all verbs into a folder.
    Man {
        #[arg(long, value_name = "FOLDER")]
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigVerb {
    /// Say whether the configuration is right.
    Check {
        /// Check this file instead of the ones that are in use.
        #[arg(conflicts_with = "config")]
        file: Option<PathBuf>,
    },
    /// Print a file that lists every key with its default and what it does.
    Example,
}

#[derive(Debug, Subcommand)]
enum SiteVerb {
    /// Found a site: make a token and keep it.
    New {
        /// Leave the site that this machine is part of.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Print the token, which is a secret, and how another machine joins.
    Show(Output),
}

#[derive(Debug, Clone, Copy, Args)]
struct Output {
    /// For programs: JSON; what fails is an object with `error`.
    #[arg(long, global = true)]
    json: bool,
}

/// Parses this process's arguments, runs the subcommand and returns its exit code.
pub fn main() -> ExitCode {
    let matches = Arguments::command().try_get_matches().unwrap_or_else(|error| give_up(error));
    let is_json = wants_json(&matches);
    match Arguments::from_arg_matches(&matches).map_or_else(|error| give_up(error), dispatch) {
        Ok(code) => code,
        Err(error) => {
            let code = exit_code(&error);
            if code != 0 {
                // Ignore write errors, because there is nowhere left to report them.
                let _ = writeln!(io::stderr(), "imirror: {error:#}");
                tell_of_quotes();
                if is_json {
                    let _ = writeln!(io::stdout(), "{:#}", in_json(&error));
                }
            }
            ExitCode::from(code)
        }
    }
}

/// Prints a usage error, or the requested help or version, and exits.
fn give_up(error: clap::Error) -> ! {
    let error = meant::explained(error);
    if error.use_stderr() {
        let _ = error.print();
        tell_of_quotes();
        std::process::exit(error.exit_code())
    }
    error.exit()
}

fn tell_of_quotes() {
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    if let Some(hint) = meant::of_quotes(words) {
        let _ = writeln!(io::stderr(), "imirror: {hint}");
    }
}

/// Returns whether `--json` was given at any level of subcommand.
fn wants_json(matches: &ArgMatches) -> bool {
    let is_set = matches.try_get_one("json").is_ok_and(|json| json == Some(&true));
    is_set || matches.subcommand().is_some_and(|(_, matches)| wants_json(matches))
}

fn in_json(error: &anyhow::Error) -> serde_json::Value {
    serde_json::json!({ "error": format!("{error:#}") })
}

fn exit_code(error: &anyhow::Error) -> u8 {
    match error {
        // A closed pipe, as in `imirror status | head`, is not a failure.
        e if e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == io::ErrorKind::BrokenPipe) => 0,
        e if e.is::<ConfigError>() || e.is::<WrongUsage>() => 2,
        e if e.is::<control::NotRunning>() => 3,
        _ => 1,
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WrongUsage(String);

fn dispatch(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let mut settings = arguments.settings;
    if let Verb::Config { verb: Some(ConfigVerb::Check { file: Some(file) }), .. } = &arguments.verb {
        settings.config = Some(file.clone());
    }
    let load = || load(&settings, &Surroundings::here());
    let load_for_site = || load().and_then(|loaded| site::check_user(&loaded).map(|()| loaded));
    match arguments.verb {
        Verb::Run => {
            log::start(arguments.log.as_deref())?;
            let loaded = load()?;
            loaded.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
            if let Some(problem) = loaded.token_problem {
                return Err(ConfigError(vec![problem]).into());
            }
            daemon::run(loaded.config)?;
        }
        Verb::Status(output) => {
            let node = load()?.config.socket;
            let (status, health): (Status, Health) =
                (ask(&node, "GET", "/-/api/status")?, ask(&node, "GET", "/-/api/health")?);
            print(&status, output, |status| status::screen(status, &health, Clock::system().now(), width()))?;
        }
        Verb::Nodes(output) => {
            let status: Status = ask(&load()?.config.socket, "GET", "/-/api/status")?;
            print(&status.site, output, screen::nodes)?;
        }
        Verb::Clients(output) => {
            let status: Status = ask(&load()?.config.socket, "GET", "/-/api/status")?;
            print(&Clients::from(status), output, |clients| screen::clients(clients, Clock::system().now()))?;
        }
        Verb::Why { name, output } => {
            let why: Why = ask(&load()?.config.socket, "GET", &format!("/-/api/why?{}", encoded(&name)))?;
            print(&why, output, |why| screen::why(why, Clock::system().now()))?;
            if why.found.is_empty() {
                tell_of_quotes();
                return Ok(ExitCode::FAILURE);
            }
        }
        Verb::Top => return top::run(&load()?.config.socket),
        Verb::Site { verb: SiteVerb::New { force, output } } => {
            print(&site::found(&load_for_site()?, force)?, output, site::screen)?;
        }
        Verb::Site { verb: SiteVerb::Show(output) } => print(&site::show(load_for_site()?)?, output, site::screen)?,
        Verb::Join { token, node } => write(&site::join(&load_for_site()?, &token, node)?)?,
        Verb::Install(options) => write(&install::install(&Arguments::command(), &options, load)?)?,
        Verb::Uninstall { keep } => write(&install::uninstall(&Arguments::command(), keep)?)?,
        Verb::Lookup { url, output } => {
            let path = format!("/-/api/lookup?{}", encoded(&url));
            let found: Lookup = ask(&load()?.config.socket, "GET", &path)?;
            print(&found, output, |found| screen::lookup(found, Clock::system().now()))?;
        }
        Verb::Purge { url, repo, output } => {
            let prefix = if repo { "prefix=" } else { "" };
            let path = format!("/-/api/purge?{prefix}{}", encoded(&url));
            let purged: Purged = ask(&load()?.config.socket, "POST", &path)?;
            print(&purged, output, |purged| screen::purged(purged, repo))?;
        }
        Verb::Verify(output) => {
            let report = verify(&load()?.config.socket, output)?;
            print(&report, output, screen::verify)?;
            return Ok(ExitCode::from(match report {
                Verify { failed: true, .. } => 1,
                Verify { dropped: 0, .. } => 0,
                _ => 4,
            }));
        }
        Verb::Drain { cancel: true, .. } => {
            let () = ask(&load()?.config.socket, "DELETE", "/-/api/drain")?;
            write("the node stays\n")?;
        }
        Verb::Drain { cancel: false, output } => {
            let report = drain(&load()?.config.socket, output)?;
            print(&report, output, screen::drained)?;
            return Ok(ExitCode::from(if report.left == 0 { 0 } else { 4 }));
        }
        Verb::Prefetch { verb } => return prefetch::dispatch(verb, &load()?.config.socket),
        Verb::Config { verb: None, output } => {
            let loaded = load()?;
            warn(&loaded);
            print(&loaded.shown, output, |shown| screen::configuration(shown, &loaded))?;
        }
        Verb::Config { verb: Some(ConfigVerb::Check { .. }), output } => check(&load()?, output)?,
        Verb::Config { verb: Some(ConfigVerb::Example), .. } => write(&config::keys::example_file())?,
        Verb::ClientConfig { family, options } => return client_config::dispatch(family, &options, load),
        Verb::AptProxyDetect { uri: _, node } => {
            let config = load().ok().map(|loaded| loaded.config);
            let mdns = config.as_ref().is_none_or(|config| config.site.mdns);
            write(&detect::proxy(&node, config.map(|config| config.listen), mdns))?;
        }
        Verb::SquidConfig(wanted) => {
            let config = load()?.config;
            if let Some(file) = wanted.watched() {
                return squid::keep(file, &wanted, &config).map(|()| ExitCode::SUCCESS);
            }
            let status: Status = ask(&config.socket, "GET", "/-/api/status")?;
            print(&wanted.snippet(&status, &config)?, wanted.output, |snippet| snippet.text.clone())?;
        }
        Verb::SquidRewrite(wanted) => squid::rewrite(&wanted)?,
        Verb::SquidStoreId(wanted) => squid::store_id(wanted)?,
        Verb::Doctor(output) => {
            let loaded = load()?;
            warn(&loaded);
            if let Err(error) = site::check_user(&loaded) {
                let _ = writeln!(io::stderr(), "imirror: warning: {error}");
            }
            let findings = doctor::examine(&loaded.config);
            print(&findings, output, |findings| doctor::screen(findings))?;
            return Ok(ExitCode::from(if doctor::is_well(&findings) { 0 } else { 4 }));
        }
        Verb::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "imirror", &mut script);
            io::stdout().write_all(&script)?;
        }
        Verb::Man { dir: None } => clap_mangen::Man::new(Arguments::command()).render(&mut io::stdout())?,
        Verb::Man { dir: Some(dir) } => {
            std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
            clap_mangen::generate_to(Arguments::command(), &dir)
                .with_context(|| format!("cannot write to {}", dir.display()))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn load(settings: &Settings, here: &Surroundings) -> anyhow::Result<Loaded> {
    let mut overrides =
        Overrides { file: settings.config.clone(), socket: settings.socket.clone(), settings: Vec::new() };
    let mut set = |flag: &str, key: &str, value: &Option<String>| {
        if let Some(value) = value {
            overrides.settings.push((flag.to_owned(), key.to_owned(), value.clone()));
        }
    };
    for pair in &settings.set {
        let (key, value) =
            pair.split_once('=').ok_or_else(|| WrongUsage(format!("--set {pair}: expected KEY=VALUE")))?;
        set("--set", key.trim(), &Some(value.to_owned()));
    }
    set("--listen", "listen", &settings.listen);
    set("--cache-dir", "cache_dir", &settings.cache_dir);
    set("--state-dir", "state_dir", &settings.state_dir);
    set("--cache-size", "cache_size", &settings.cache_size);
    set("--proxy", "upstream.proxy", &settings.proxy);
    Ok(config::load(&overrides, here)?)
}

fn ask<T: DeserializeOwned>(socket: &Path, method: &str, path: &str) -> anyhow::Result<T> {
    understood(control::ask(socket, method, path)?)
}

fn understood<T: DeserializeOwned>(answer: serde_json::Value) -> anyhow::Result<T> {
    serde_json::from_value(answer).context("the node answers in another way: is it of another version?")
}

/// Starts a verification of the cache and waits for the result. The node continues even if this process exits.
fn verify(node: &Path, output: Output) -> anyhow::Result<Verify> {
    let mut report: Verify = ask(node, "POST", "/-/api/verify")?;
    let mut progress = progress::Progress::new();
    let mut pause = Duration::from_millis(5);
    while !report.finished {
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(500));
        report = ask(node, "GET", "/-/api/verify")?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::verifying(&report));
        }
    }
    progress.end();
    Ok(report)
}

/// Starts a drain and waits for it to finish. The node continues even if this process exits.
fn drain(node: &Path, output: Output) -> anyhow::Result<Drain> {
    let mut report: Drain = ask(node, "POST", "/-/api/drain")?;
    let mut progress = progress::Progress::new();
    while !report.finished {
        std::thread::sleep(Duration::from_millis(100));
        report = ask(node, "GET", "/-/api/drain")?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::draining(&report));
        }
    }
    progress.end();
    Ok(report)
}

fn warn(loaded: &Loaded) {
    for warning in &loaded.warnings {
        let _ = writeln!(io::stderr(), "imirror: warning: {warning}");
    }
    if let Some(problem) = &loaded.token_problem {
        let _ = writeln!(io::stderr(), "imirror: warning: {problem}");
    }
}

/// The output of `imirror config check` for a valid configuration.
#[derive(Serialize)]
struct Checked<'a> {
    files: &'a [PathBuf],
    warnings: &'a [String],
}

fn check(loaded: &Loaded, output: Output) -> anyhow::Result<()> {
    if let Some(problem) = &loaded.token_problem {
        return Err(ConfigError(vec![problem.clone()]).into());
    }
    warn(loaded);
    let checked = Checked { files: &loaded.files, warnings: &loaded.warnings };
    print(&checked, output, |checked| screen::checked(checked.files))
}

/// Returns the address of the running node, or a guess based on the configuration if no node is running.
fn local_address(loaded: &Loaded) -> String {
    let running = control::ask(&loaded.config.socket, "GET", "/-/api/status").ok();
    let address = running.and_then(|status| Some(status["node"]["address"].as_str()?.to_owned()));
    address.unwrap_or_else(|| match loaded.config.listen {
        listen if listen.ip().is_unspecified() => format!("localhost:{}", listen.port()),
        listen => listen.to_string(),
    })
}

/// Returns the client addresses of the running node and of its peers that are up, limited to `NODES_MAX` in total.
fn site_addresses(socket: &Path) -> anyhow::Result<Vec<String>> {
    const NODES_MAX: usize = 4;
    let status: Status =
        ask(socket, "GET", "/-/api/status").map_err(|error| error.context("say which node: --node HOST:PORT"))?;
    let alive = status.site.nodes.into_iter().filter(|node| node.state == "alive" && node.id != status.node.id);
    let others = alive.map(|node| node.address).filter(|address| !address.is_empty());
    Ok(std::iter::once(status.node.address).chain(others).take(NODES_MAX).collect())
}

/// Returns the width of the terminal in columns, or `usize::MAX` if standard output is not a terminal.
fn width() -> usize {
    match io::stdout().is_terminal() {
        true => crossterm::terminal::size().map_or(80, |(columns, _)| usize::from(columns).max(40)),
        false => usize::MAX,
    }
}

fn print<T: Serialize>(value: &T, output: Output, human: impl Fn(&T) -> String) -> anyhow::Result<()> {
    match output.json {
        true => write(&format!("{}\n", serde_json::to_string_pretty(value)?)),
        false => write(&harmless(&human(value))),
    }
}

/// Replaces control characters, so that untrusted names cannot send escape sequences to the terminal.
fn harmless(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && !matches!(c, '\n' | '\t') { '\u{fffd}' } else { c }).collect()
}

fn write(text: &str) -> anyhow::Result<()> {
    Ok(io::stdout().write_all(text.as_bytes())?)
}

#[cfg(test)]
mod tests;
