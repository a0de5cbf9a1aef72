//! The command line. `imirror run` starts the node. The other subcommands either talk to a running node over its
//! control socket or work without one.
//!
//! A module imports only from earlier ones in this order: helpers such as `output`, `usage` and `machine`, then
//! `service`, `control`, the subcommands, `arguments`, `unused_options` and this file. Among the subcommands, `doctor`
//! comes after `site`, and `install` is last.

mod apt_cacher_ng;
mod arguments;
mod client_config;
mod control;
mod demo;
mod detect;
mod doctor;
mod help;
mod http_client;
mod install;
mod log;
mod login;
mod machine;
mod offline;
mod output;
mod prefetch;
mod prepare;
mod progress;
mod prompt;
mod readers;
mod screen;
mod service;
mod session;
mod site;
mod site_settings;
mod squid;
mod status;
mod tables;
mod top;
mod unused_options;
mod usage;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use imirror_common::privacy::redact_login;
use serde::Serialize;

// This parser is public only for its fuzz target.
#[doc(hidden)]
pub use self::login::input::convert_to_url_file;

use imirror_base::config::{self, ConfigError, LoadedConfig, ProcessEnvironment};
use imirror_base::os::clock::Clock;
use imirror_telemetry::status::{
    CacheVerificationProgress, DrainProgress, Health, PurgeSummary, Status, UrlLookupResult,
};
use imirror_telemetry::text::{quote_for_shell, replace_control_characters};
use imirror_web::endpoint::Endpoint;
use imirror_web::queries::percent_encode;

use self::arguments::{Arguments, Command, ConfigCommand, ConfigFlags, SiteCommand, overrides};
use self::control::{parse_node_response, request_node_api};
use self::output::{
    OutputFormat, escape_json_for_terminal, print_text_or_json, sanitise_for_terminal, terminal_width, write_stdout,
};
use self::usage::{UsageError, print_curly_quote_hint};

/// Parses this process's arguments, runs the subcommand and returns its exit code.
pub fn main() -> ExitCode {
    // Package manager hooks run `imirror client` for every download, so its startup must be fast. Skip building the
    // node's much larger argument parser.
    if let Some(arguments) = imirror_client::cli::client_arguments(std::env::args_os()) {
        return imirror_client::cli::main(arguments);
    }
    let command = Arguments::command().version(&*imirror_common::build::version_flag_text().leak());
    let matches = help::hide_unused_options(command).try_get_matches().unwrap_or_else(|error| exit_with_usage(error));
    let is_json = has_json_flag(&matches);
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_usage(error));
    for option in unused_options::find(&matches, &arguments) {
        let option = sanitise_for_terminal(&redact_login(&option));
        let _ = writeln!(io::stderr(), "imirror: warning: {option} has no effect on this command, and is not saved");
    }
    match dispatch(arguments) {
        Ok(code) => code,
        Err(error) => {
            let code = exit_code(&error);
            if code != 0 {
                // Ignore write errors, because there is nowhere left to report them.
                let _ = writeln!(io::stderr(), "imirror: {}", sanitise_for_terminal(&format!("{error:#}")));
                print_curly_quote_hint();
                if is_json {
                    let _ =
                        writeln!(io::stdout(), "{}", escape_json_for_terminal(&format!("{:#}", error_json(&error))));
                }
            }
            ExitCode::from(code)
        }
    }
}

/// Prints a usage error, or the requested help or version, and exits.
fn exit_with_usage(error: clap::Error) -> ! {
    let error = usage::add_subcommand_hint(imirror_client::cli::redact_usage_error(error));
    if error.use_stderr() {
        let _ = error.print();
        print_curly_quote_hint();
        std::process::exit(error.exit_code())
    }
    error.exit()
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

fn dispatch(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let mut settings = arguments.settings;
    if let Command::Config { command: Some(ConfigCommand::Check { file: Some(file) }), .. } = &arguments.command {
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
    match arguments.command {
        Command::Demo { node: false } => demo::run()?,
        Command::Demo { node: true } => demo::run_node(load()?)?,
        Command::Run => {
            log::init_logging(arguments.log.as_deref())?;
            let loaded = load()?;
            for warning in loaded.all_warnings() {
                tracing::warn!("{warning}");
            }
            loaded.check_node_can_start()?;
            let listen = loaded.config.listen;
            imirror_daemon::run(loaded).map_err(|error| apt_cacher_ng::explain_port_conflict(error, listen))?;
        }
        Command::Status(output) => {
            let socket = socket_for_read_only_command()?;
            let status: Status = request_node_api(&socket, "GET", Endpoint::Status.path())?;
            let health: Health = request_node_api(&socket, "GET", Endpoint::HealthReport.path())?;
            let is_service = socket.parent() == Path::new(control::SERVICE_CONTROL_SOCKET).parent();
            let now = Clock::system().now();
            let with_problems = status::StatusOutput {
                status: &status,
                problems: status.problems(&health, now),
                readiness: status.readiness(),
            };
            print_text_or_json(&with_problems, output, |_| {
                let counts = readers::count_cached_files(&socket, &status);
                status::format_status(&status, &health, &counts, is_service, now, terminal_width())
            })?;
        }
        Command::Nodes { command: None, output } => readers::show_nodes(&socket_for_read_only_command()?, output)?,
        Command::Nodes { command: Some(readers::NodesCommand::Remove { node, .. }), output } => {
            let removed = readers::remove_node(&load()?.config.socket, node.as_deref())?;
            print_text_or_json(&removed, output, |it| {
                format!("Removed {} from the list of nodes.\n", replace_control_characters(&it.name))
            })?;
        }
        Command::Clients { command: Some(readers::ClientsCommand::Remove { client }), output, .. } => {
            return readers::remove_client(&load()?.config.socket, &client, output);
        }
        Command::Clients { command: None, query, output } => {
            readers::show_clients(&socket_for_read_only_command()?, &query, output)?
        }
        Command::List(arguments) => readers::list_files(&socket_for_read_only_command()?, arguments)?,
        Command::Why { name, verbose, output } => {
            return readers::show_why_output(&socket_for_read_only_command()?, &name, verbose, output);
        }
        Command::Top => return top::run(&socket_for_read_only_command()?),
        Command::Site { command: SiteCommand::New { force, output } } => {
            print_text_or_json(&site::create_site(&load_for_site()?, force)?, output, site::format_site_info)?;
        }
        Command::Site { command: SiteCommand::Show(output) } => {
            print_text_or_json(&site::show_site(load_for_site()?)?, output, site::format_site_info)?
        }
        Command::Site { command: SiteCommand::CopySettings { node } } => {
            write_stdout(&site_settings::copy_on_request(&load_for_site()?, node)?)?
        }
        Command::Site { command: SiteCommand::DropFormerKeys } => {
            write_stdout(&site::delete_former_signing_keys(&load_for_site()?)?)?
        }
        Command::Join { token, node, yes } => write_stdout(&site::join_site(&load_for_site()?, &token, node, yes)?)?,
        Command::Login { command } => login::dispatch(command, &load_for_site()?, overrides(&settings)?)?,
        Command::Install(options) => {
            write_stdout(&install::install(&Arguments::command(), &options, overrides(&settings)?)?)?
        }
        Command::Uninstall { keep, yes } => write_stdout(&install::uninstall(&Arguments::command(), keep, yes)?)?,
        Command::Lookup { url, output } => {
            let path = Endpoint::Lookup.with_query(&percent_encode(&url));
            let found: UrlLookupResult = request_node_api(&socket_for_read_only_command()?, "GET", &path)?;
            print_text_or_json(&found, output, |found| screen::format_url_lookup(found, Clock::system().now()))?;
        }
        Command::Purge { url, repo, output } => {
            let prefix = if repo { "prefix=" } else { "" };
            let path = Endpoint::Purge.with_query(&format!("{prefix}{}", percent_encode(&url)));
            let purged: PurgeSummary = request_node_api(&load()?.config.socket, "POST", &path)?;
            print_text_or_json(&purged, output, |purged| screen::format_purge_result(purged, repo))?;
            return Ok(ExitCode::from(if purged.unanswered.is_empty() { 0 } else { 4 }));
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
        Command::Drain { cancel: true, output } => {
            let () = request_node_api(&load()?.config.socket, "DELETE", Endpoint::Drain.path())?;
            print_text_or_json(&serde_json::json!({ "cancelled": true }), output, |_| {
                "Drain cancelled. The node remains in service.\n".into()
            })?;
        }
        Command::Drain { cancel: false, output } => {
            let report = drain_node_and_wait(&load()?.config.socket, output)?;
            print_text_or_json(&report, output, screen::format_drain_result)?;
            return Ok(ExitCode::from(match report {
                DrainProgress { failed: true, .. } => 1,
                DrainProgress { left: 0, .. } => 0,
                _ => 4,
            }));
        }
        Command::Offline(arguments) => return offline::run(&arguments, &load()?.config.socket),
        Command::Prefetch { command: subcommand } => return prefetch::dispatch(subcommand, &load()?.config.socket),
        Command::Config { command: None | Some(ConfigCommand::Show), output } => {
            let loaded = load_config_to_show(&settings)?;
            print_config_warnings(&loaded);
            warn_of_pending_restart(&loaded);
            print_text_or_json(&loaded.settings, output, |_| screen::format_configuration(&loaded.settings, &loaded))?;
        }
        Command::Config { command: Some(ConfigCommand::Check { .. }), output } => check_config(&load()?, output)?,
        Command::Config { command: Some(ConfigCommand::Example), .. } => {
            write_stdout(&config::keys::example_config_file())?
        }
        Command::ClientConfig { family, options } => return client_config::dispatch(family, &options, load),
        Command::Client { arguments } => return Ok(imirror_client::cli::main(arguments)),
        Command::AptProxyDetect { uri: _, node } => {
            let config = load().ok().map(|loaded| loaded.config);
            let mdns = config.as_ref().is_none_or(|config| config.site.mdns);
            write_stdout(&detect::detect_proxy_for_apt(&node, config.map(|config| config.listen), mdns))?;
        }
        Command::SquidConfig(args) => {
            let config = load()?.config;
            if let Some(file) = args.file_to_keep_updated() {
                return squid::keep_squid_config_updated(file, &args, &config).map(|()| ExitCode::SUCCESS);
            }
            let status: Status = request_node_api(&config.socket, "GET", Endpoint::Status.path())?;
            print_text_or_json(&args.generate_squid_config(&status, &config)?, args.output, |snippet| {
                snippet.text.clone()
            })?;
        }
        Command::SquidRewrite(args) => squid::run_rewrite_helper(&args)?,
        Command::SquidStoreId(args) => squid::run_store_id_helper(args)?,
        Command::Doctor { strict, output } => {
            let loaded = load()?;
            print_config_warnings(&loaded);
            let findings = doctor::run_checks_as_caller(&loaded);
            print_text_or_json(&findings, output, |findings| {
                screen::wrap_lines(
                    &doctor::finding::format_findings(findings),
                    terminal_width(),
                    doctor::finding::TEXT_COLUMN,
                )
            })?;
            let has_warning =
                !loaded.warnings.is_empty() || findings.iter().any(|finding| finding.describe_problem().is_some());
            let has_failed = !doctor::finding::has_no_failed_check(&findings) || (strict && has_warning);
            return Ok(ExitCode::from(if has_failed { 4 } else { 0 }));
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

fn load_config(settings: &ConfigFlags, environment: &ProcessEnvironment) -> anyhow::Result<LoadedConfig> {
    Ok(config::load(&overrides(settings)?, environment)?)
}

/// Loads the configuration for `imirror config`. A user without a node or files of their own gets that of the service.
fn load_config_to_show(settings: &ConfigFlags) -> anyhow::Result<LoadedConfig> {
    let environment = ProcessEnvironment::capture();
    let own = load_config(settings, &environment)?;
    let has_own_files = own.files.iter().any(|file| !file.starts_with("/etc/imirror"));
    if environment.is_root || has_own_files || site::check_caller_owns_node(&own).is_ok() {
        return Ok(own);
    }
    let of_service = load_config(settings, &ProcessEnvironment { is_root: true, ..environment })?;
    // This user is not meant to read the service's token.
    Ok(LoadedConfig { token_problem: None, ..of_service })
}

/// Warns if this configuration's node is running with other settings than those in its files.
fn warn_of_pending_restart(loaded: &LoadedConfig) {
    let request = |socket: PathBuf| {
        control::request_with_timeout(&socket, "GET", Endpoint::Status.path(), Some(Duration::from_secs(5)))
    };
    let socket = readers::socket_for_read_only_command(Ok(loaded.config.socket.clone()), false);
    if let Ok(status) = socket.and_then(request).and_then(parse_node_response::<Status>)
        && let Some(problem) = status.settings.restart_problem(&status.node.name)
    {
        let _ = writeln!(io::stderr(), "imirror: warning: {problem}. {}.", problem.advice);
    }
}

/// Makes the node compare every cached file with its digest, and waits for the result. The node continues the check
/// even if this process exits.
fn verify_cache_and_wait(socket: &Path, output: OutputFormat) -> anyhow::Result<CacheVerificationProgress> {
    let mut report: CacheVerificationProgress = request_node_api(socket, "POST", Endpoint::Verify.path())?;
    let mut progress = progress::ProgressDisplay::new();
    let mut pause = Duration::from_millis(5);
    while !report.finished {
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(500));
        report = request_node_api(socket, "GET", Endpoint::Verify.path())?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::format_verify_progress(&report));
        }
    }
    progress.erase_line();
    Ok(report)
}

/// Makes the node copy its cached files to other nodes (a drain), and waits for the result. The node continues the
/// drain even if this process exits.
fn drain_node_and_wait(socket: &Path, output: OutputFormat) -> anyhow::Result<DrainProgress> {
    let mut report: DrainProgress = request_node_api(socket, "POST", Endpoint::Drain.path())?;
    let mut progress = progress::ProgressDisplay::new();
    while !report.finished {
        std::thread::sleep(Duration::from_millis(100));
        report = request_node_api(socket, "GET", Endpoint::Drain.path())?;
        if !output.json {
            progress.show(report.objects, report.objects_total, &screen::format_drain_progress(&report));
        }
    }
    progress.erase_line();
    Ok(report)
}

fn print_config_warnings(loaded: &LoadedConfig) {
    for warning in loaded.all_warnings() {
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
    loaded.check_node_can_start()?;
    let mut service_files = loaded.files.iter().filter(|file| file.starts_with("/etc/imirror"));
    if let Some(file) = service_files.find(|file| machine::is_unreadable_for_service(file)) {
        let file = quote_for_shell(&file.to_string_lossy());
        let remedy = format!("sudo chgrp imirror {file} && sudo chmod 640 {file}");
        return Err(UsageError(format!("the service's user cannot read {file}. Run: {remedy}")).into());
    }
    print_config_warnings(loaded);
    let checked = ConfigCheckOutput { files: &loaded.files, warnings: &loaded.all_warnings() };
    print_text_or_json(&checked, output, |checked| screen::format_config_check_result(checked.files))
}

#[cfg(test)]
mod tests;
