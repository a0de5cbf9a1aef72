//! Implements `imirror login`. Each login has two files in the configuration directory: its section in
//! `conf.d/login-NAME.toml`, and its URLs with their secrets in `logins/NAME`.

mod checks;
pub(super) mod input;

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use imirror_base::config::{
    self, ClientNetwork, CommandLineOverrides, Config, LoadedConfig, Login, ProcessEnvironment, units,
};
use imirror_base::os::clock::Clock;
use imirror_content::Url;
use imirror_proxy::logins::{LoadedLogin, LoginFiles};
use imirror_telemetry::status::{Health, Status};
use imirror_web::endpoint::Endpoint;
use rustix::fs::Mode;
use serde::Serialize;

use super::control::{self, parse_node_response};
use super::output::{OutputFormat, print_text_or_json, sanitise_for_terminal, write_stdout};
use super::service;
use super::usage::UsageError;
use checks::redact;

/// Red Hat's `redhat.repo` lists all repositories of an account, and can exceed a megabyte.
const INPUT_BYTES_MAX: usize = 8 << 20;

/// A node that hangs must not keep `imirror login list` from showing the files.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(super) enum LoginCommand {
    /// Test and save a login, or replace one.
    ///
    /// Reads the repositories from standard input: apt's auth.conf, .repo files, or HTTPS base URLs with their password
    /// or token, one on each line. If the vendor refuses the login, nothing is changed. The service is restarted unless
    /// only the URLs or their secrets have changed.
    #[command(after_help = "Example:\n  sudo imirror login add vendor --clients 192.0.2.0/24")]
    Add(AddArgs),
    /// List the logins of this server.
    ///
    /// Shows the networks, base URLs and state of each login, and when its certificate expires. Secrets are hidden.
    #[command(after_help = "Example:\n  sudo imirror login list")]
    List(OutputFormat),
    /// Remove a login and its cached files.
    ///
    /// Deletes the saved secrets and restarts the service, which then deletes the cached files. Certificates stay where
    /// they are.
    #[command(after_help = "Example:\n  sudo imirror login remove vendor")]
    Remove {
        /// The name of the login.
        name: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// A name for the login, such as the vendor's.
    name: String,
    /// Let every machine in these networks download everything that the login can.
    #[arg(long, required = true, value_name = "NETWORK,…", value_delimiter = ',')]
    clients: Vec<String>,
    /// Use the client certificate in this directory, which has exactly one NAME.pem with NAME-key.pem.
    #[arg(long, value_name = "DIR")]
    certificate_dir: Option<PathBuf>,
    /// Trust only the CA certificates in this file for the login's URLs.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Test the login with this file, instead of one URL below each base URL.
    #[arg(long, value_name = "URL")]
    test_url: Option<String>,
}

/// The files that `imirror login add` writes for one login.
pub(super) struct LoginPaths {
    section: PathBuf,
    urls: PathBuf,
}

/// An entry in the output of `imirror login list`.
#[derive(Serialize)]
struct ListedLogin {
    name: String,
    clients: Vec<String>,
    urls: Vec<String>,
    state: LoginState,
    /// Why the login is unusable or refused.
    problem: Option<String>,
    /// When the client certificate expires, in RFC 3339 format.
    expires: Option<String>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum LoginState {
    /// The node uses the login, and knows of no refusal.
    Active,
    /// The node reports a problem, although this command can use the files.
    Failing,
    Unusable,
    /// The node does not respond, or has started before the login was added.
    NotLoaded,
}

pub(super) fn dispatch(
    command: LoginCommand,
    loaded: &LoadedConfig,
    flags: CommandLineOverrides,
) -> anyhow::Result<()> {
    match command {
        LoginCommand::Add(arguments) => write_stdout(&sanitise_for_terminal(&add(&arguments, loaded, flags)?)),
        LoginCommand::List(output) => print_text_or_json(&list(&loaded.config), output, |it| format_list(it)),
        LoginCommand::Remove { name } => write_stdout(&remove(&name, loaded)?),
    }
}

fn add(arguments: &AddArgs, loaded: &LoadedConfig, flags: CommandLineOverrides) -> anyhow::Result<String> {
    let AddArgs { name, clients, .. } = arguments;
    let paths = LoginPaths::find(name, loaded)?;
    let is_service = service::is_systemd_service_config(loaded);
    let (config, login) = configure(arguments, &paths, flags, is_service).context("nothing was changed")?;
    let urls = read_urls().context("nothing was changed")?;
    let tested = check(arguments, &config, &login, &urls, is_service).context("nothing was changed")?;

    let section = format_section(name, clients, &login);
    let needs_restart = fs::read_to_string(&paths.section).ok().as_ref() != Some(&section);
    let action = if paths.section.exists() { "Replaced" } else { "Saved" };
    paths.write(&section, &urls, is_service)?;

    let mut report = format!(
        "{tested}{action} the login {name} in {}.\nEvery machine in {} can now download everything that this login can \
         below its URLs, even without a subscription.\n",
        paths.section.display(),
        clients.join(", ")
    );
    if needs_restart {
        report += &restart_node(loaded)?;
    }
    Ok(report)
}

/// Returns the node's configuration with the new login, and that login.
fn configure(
    arguments: &AddArgs,
    paths: &LoginPaths,
    mut flags: CommandLineOverrides,
    is_service: bool,
) -> anyhow::Result<(Config, Login)> {
    let name = &arguments.name;
    for (key, value) in [("clients", arguments.clients.join(",")), ("url_file", paths.urls.display().to_string())] {
        flags.settings.push(("--clients".into(), format!("logins.{name}.{key}"), value));
    }
    let loaded = if is_service {
        service::load_as_service(&flags)?
    } else {
        config::load(&flags, &ProcessEnvironment::capture())?
    };
    let config = loaded.config;
    let mut login = config.logins.get(name).context("the configuration lacks the new login")?.clone();
    login.certificate_dir = arguments.certificate_dir.as_deref().map(std::path::absolute).transpose()?;
    login.ca_file = arguments.ca_file.as_deref().map(std::path::absolute).transpose()?;

    for network in &login.clients {
        if let ClientNetwork::Net(network) = network
            && !config.clients.permits(network.network())
            && !config.clients.allow.iter().any(|it| matches!(it, ClientNetwork::Net(it) if network.contains(it)))
        {
            bail!(UsageError(format!("this node does not serve {network}. Add it to `[clients] allow` first")));
        }
    }
    Ok((config, login))
}

/// Returns the content of the URL file for standard input.
fn read_urls() -> anyhow::Result<String> {
    let unusable = |reason: &str| {
        let expected = "Expected apt's auth.conf, .repo files, or one HTTPS URL on each line";
        UsageError(format!("standard input is not usable: {reason}. {expected}"))
    };
    ensure!(!io::stdin().is_terminal(), unusable("it is a terminal, so redirect a file with `<`"));
    let mut bytes = Vec::new();
    io::stdin().take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).context("cannot read standard input")?;
    ensure!(bytes.len() <= INPUT_BYTES_MAX, unusable("it is too large"));
    Ok(input::convert_to_url_file(&bytes).map_err(|reason| unusable(&reason))?)
}

/// Tests the login's files, and then the vendor's response. Returns a report.
fn check(arguments: &AddArgs, config: &Config, login: &Login, urls: &str, is_service: bool) -> anyhow::Result<String> {
    let files = LoginFiles::read_with_urls(login, urls.into());
    let parsed = files.and_then(|files| files.parse(Clock::system().now())).map_err(|it| UsageError(it.to_string()))?;
    let without_secret = parsed.base_urls().iter().find(|base| !base.has_password() && !base.has_query());
    if let (Some(base), None) = (without_secret, &login.certificate_dir) {
        let url = redact(&base.url);
        bail!(UsageError(format!("{url} has no password or token. If it needs a certificate, add --certificate-dir")));
    }
    if is_service {
        checks::check_service_can_read(login)?;
    }

    let test_url = arguments.test_url.as_deref().map(Url::parse).transpose().ok();
    let test_url = test_url.filter(|url| url.as_ref().is_none_or(|url| url.query().is_none()));
    let test_url = test_url.ok_or(UsageError("--test-url must be a URL without a password or a query".into()))?;
    checks::check_vendor_accepts(config, &parsed, test_url.as_ref())
}

fn format_section(name: &str, clients: &[String], login: &Login) -> String {
    let mut section = format!(
        "# Written by \"imirror login add\".\n[logins.\"{name}\"]\nclients = {}\n",
        toml::Value::from(clients.to_vec())
    );
    for (key, path) in [
        ("url_file", Some(&login.url_file)),
        ("certificate_dir", login.certificate_dir.as_ref()),
        ("ca_file", login.ca_file.as_ref()),
    ] {
        if let Some(path) = path {
            section += &format!("{key} = {}\n", toml::Value::from(path.display().to_string()));
        }
    }
    section
}

fn list(config: &Config) -> Vec<ListedLogin> {
    let get = |page: Endpoint| control::request_with_timeout(&config.socket, "GET", page.path(), Some(NODE_TIMEOUT));
    let status = get(Endpoint::Status).and_then(parse_node_response::<Status>);
    let loaded = status.ok().and_then(|status| status.settings.logins).unwrap_or_default();
    let health = get(Endpoint::HealthReport).and_then(parse_node_response::<Health>).unwrap_or_default();

    let describe = |(name, login): (&String, &Login)| {
        let parsed = LoginFiles::read(login).and_then(|files| files.parse(Clock::system().now()));
        let clients = login.clients.iter().map(|network| match network {
            ClientNetwork::Net(network) => network.to_string(),
            ClientNetwork::DirectlyConnected => "this machine and its IPv6 LANs".into(),
        });
        let reported = health.logins.iter().find_map(|entry| entry.strip_prefix(&format!("{name}: ")));
        let (state, problem) = match (&parsed, reported) {
            (Err(error), _) => (LoginState::Unusable, Some(error.to_string())),
            (Ok(_), Some(reason)) => (LoginState::Failing, Some(reason.into())),
            (Ok(_), None) if loaded.contains(name) => (LoginState::Active, None),
            (Ok(_), None) => (LoginState::NotLoaded, None),
        };
        let expiry = parsed.as_ref().ok().and_then(LoadedLogin::expiry);
        ListedLogin {
            name: name.clone(),
            clients: clients.collect(),
            urls: parsed.iter().flat_map(|login| login.base_urls()).map(|base| redact(&base.url)).collect(),
            state,
            problem,
            expires: expiry.map(|time| time.format_local("%Y-%m-%dT%H:%M:%S%:z")),
        }
    };
    config.logins.iter().map(describe).collect()
}

fn format_list(logins: &[ListedLogin]) -> String {
    if logins.is_empty() {
        return "This node has no logins. To add one, see `imirror help login add`.\n".into();
    }
    let mut text = String::new();
    for ListedLogin { name, clients, urls, state, problem, expires } in logins {
        text += &format!("{name}, for {}\n", clients.join(", "));
        text.extend(urls.iter().map(|url| format!("  {url}\n")));
        let problem = problem.as_deref().unwrap_or_default();
        text += &match state {
            LoginState::Active => "  Active, with no known problem\n".into(),
            LoginState::Failing => format!("  Failing: {problem}\n"),
            LoginState::Unusable => format!("  Not usable: {problem}\n"),
            LoginState::NotLoaded => "  Not loaded: the node does not respond, or needs a restart\n".into(),
        };
        let expiry_date = expires.as_deref().and_then(|time| time.split('T').next());
        text.extend(expiry_date.map(|date| format!("  The certificate expires on {date}\n")));
    }
    text
}

fn remove(name: &str, loaded: &LoadedConfig) -> anyhow::Result<String> {
    let paths = LoginPaths::find(name, loaded)?;
    ensure!(
        loaded.config.logins.contains_key(name),
        UsageError(format!("there is no login {name}. `imirror login list` shows the names"))
    );
    fs::remove_file(&paths.section).with_context(|| format!("cannot remove {}", paths.section.display()))?;
    let removed = paths.remove_urls().with_context(|| format!("cannot remove {}", paths.urls.display()));
    let restarted = restart_node(loaded)?;
    removed?;
    Ok(format!("Removed the login {name}. The node deletes its cached files when it starts.\n{restarted}"))
}

/// Restarts the service if it is running. Returns a message, which for any other node says how to restart it.
fn restart_node(loaded: &LoadedConfig) -> anyhow::Result<String> {
    if service::is_systemd_service_config(loaded)
        && service::restart_running_service().context("the change is saved, but the service did not restart")?
    {
        return Ok("The service was restarted.\n".into());
    }
    Ok(format!("To apply the change, restart the node: {}\n", service::node_restart_hint(loaded)))
}

impl LoginPaths {
    fn new(config_dir: &Path, name: &str) -> Self {
        Self {
            section: config_dir.join(format!("conf.d/login-{name}.toml")),
            urls: config_dir.join("logins").join(name),
        }
    }

    /// Returns the paths of the login whose section is in the file `section`, if it has such a name.
    pub(super) fn of_section(section: &Path) -> Option<Self> {
        let name = section.file_name()?.to_str()?.strip_prefix("login-")?.strip_suffix(".toml")?;
        units::is_repo_name(name).then_some(Self::new(section.parent()?.parent()?, name))
    }

    /// Returns the paths for `name`. Fails if this command cannot manage that login.
    fn find(name: &str, loaded: &LoadedConfig) -> Result<Self, UsageError> {
        if !units::is_repo_name(name) {
            return Err(UsageError("a login name can contain only letters, digits, `-`, `_` and `+`".into()));
        }
        let dir = loaded.sources.config_dir().ok_or_else(|| {
            UsageError(format!("the node reads only the file that --config names. Edit [logins.{name}] in that file"))
        })?;
        let paths = Self::new(&dir, name);

        let mut settings = loaded.settings.iter().filter(|it| it.key.starts_with(&format!("logins.{name}.")));
        match settings.find(|setting| !setting.origin.starts_with(&*paths.section.to_string_lossy())) {
            Some(other) => Err(UsageError(format!("{} sets `{}`. Edit the login there", other.origin, other.key))),
            None => Ok(paths),
        }
    }

    /// Writes both files, or neither. They inherit the SELinux label of the configuration directory.
    fn write(&self, section: &str, urls: &str, is_service: bool) -> anyhow::Result<()> {
        let failure = |path: &Path| format!("nothing was changed: cannot write {}", path.display());
        // The service must be able to enter a new directory.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
        let earlier_urls = fs::read(&self.urls);
        service::write_secret_file(&self.urls, urls.as_bytes(), is_service).with_context(|| failure(&self.urls))?;

        let written = service::write_file_atomically(&self.section, section.as_bytes());
        if written.is_err() {
            match earlier_urls {
                Ok(urls) => service::write_secret_file(&self.urls, &urls, is_service)?,
                Err(_) => self.remove_urls()?,
            }
        }
        written.with_context(|| failure(&self.section))
    }

    /// Removes the URL file, and its directory if that is then empty.
    pub(super) fn remove_urls(&self) -> io::Result<()> {
        match fs::remove_file(&self.urls) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let _ = self.urls.parent().map(fs::remove_dir);
        Ok(())
    }
}
