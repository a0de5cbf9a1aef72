//! Loads the configuration from files, environment variables and command-line flags.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use imirror_protocol::token::Token;

use super::raw::{ConfigProblem, RawSettings, RawValue, Setting, SettingOrigin};
use super::surroundings::{DefaultDirs, ProcessEnvironment};
use super::{Config, ConfigSources, Repo, SiteSettings, environment, keys, mistakes, no_proxy, units};
use crate::os::disk;
use crate::os::terminal::quote_for_shell;

/// The default `cache_size` is capped at this percentage of the file system.
const DEFAULT_CACHE_DISK_PERCENT_MAX: u64 = 80;

/// The maximum size of a token file, in bytes. A token is much shorter, so a larger file must be the wrong one.
const TOKEN_FILE_BYTES_MAX: u64 = 4096;

/// The share of the file system, in percent, to which a workstation's default `cache_size` is limited.
const WORKSTATION_CACHE_DISK_PERCENT_MAX: u64 = 20;

const CONTROL_SOCKET_NAME: &str = "control.sock";

/// The loaded configuration, together with the origin of each value and any warnings.
#[derive(Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// All keys in display order, with their values. Keys that are unset have no value.
    pub settings: Vec<DisplayedSetting>,
    /// The configuration files that were read.
    pub files: Vec<PathBuf>,
    pub warnings: Vec<String>,
    /// A warning for each overridden line. An override can be deliberate, so it does not fail `doctor --strict`.
    pub overridden: Vec<String>,
    /// The error if a site token is configured but is unreadable or invalid. The daemon must refuse to start in that
    /// case.
    pub token_problem: Option<ConfigProblem>,
    pub site_settings: SiteSettings,
    pub sources: ConfigSources,
}

/// One line of the output of `imirror config`, with secrets redacted.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct DisplayedSetting {
    pub key: String,
    /// The value in TOML syntax, or `None` if the key is unset.
    pub value: Option<String>,
    pub origin: String,
}

impl LoadedConfig {
    /// Returns the warnings, followed by the overridden lines.
    pub fn all_warnings(&self) -> Vec<String> {
        [self.warnings.as_slice(), &self.overridden].concat()
    }

    /// Fails with the problems that keep a node from starting, but do not affect the other subcommands.
    pub fn check_node_can_start(&self) -> Result<(), ConfigError> {
        self.token_problem.clone().map_or(Ok(()), |problem| Err(ConfigError(vec![problem])))
    }
}

/// All problems that were found in an invalid configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError(pub Vec<ConfigProblem>);

/// Settings from the command line.
#[derive(Debug, Clone, Default)]
pub struct CommandLineOverrides {
    /// A configuration file to read instead of the default files.
    pub file: Option<PathBuf>,
    pub socket: Option<PathBuf>,
    /// The configuration keys that flags override, as `(flag, key, value)`.
    pub settings: Vec<(String, String, String)>,
}

/// Loads and validates the configuration. Flags override environment variables, which override files. Nothing is
/// written to disk.
pub fn load(overrides: &CommandLineOverrides, process_env: &ProcessEnvironment) -> Result<LoadedConfig, ConfigError> {
    let mut raw = RawSettings::defaults();
    let dirs = process_env.default_dirs();
    set_machine_dependent_defaults(&mut raw, process_env, &dirs);
    let (sources, mut raw, files) = ConfigSources::read(raw, overrides, process_env);
    let is_workstation = raw.is_workstation();
    limit_default_cache_size(
        &mut raw,
        if is_workstation { WORKSTATION_CACHE_DISK_PERCENT_MAX } else { DEFAULT_CACHE_DISK_PERCENT_MAX },
    );
    let unsupported_proxy_variable = environment::apply_proxy_variables(&mut raw, process_env);
    raw.warnings.extend(no_proxy::mistaken_entries(&raw).iter().map(ToString::to_string));
    let (token, token_problem) = match read_token(&mut raw) {
        Ok(token) => (token, None),
        Err(problem) => (None, Some(problem)),
    };
    let mut config = match Config::read(&mut raw, "") {
        Ok(config) if raw.problems.is_empty() => config,
        _ => return Err(ConfigError(std::mem::take(&mut raw.problems))),
    };
    if is_workstation && !config.clients.permits(Ipv4Addr::LOCALHOST.into()) {
        // A workstation serves its own machine, whichever other clients are allowed.
        config.clients.allow.push(super::ClientNetwork::Net(IpAddr::from(Ipv4Addr::LOCALHOST).into()));
    }
    config.socket = control_socket_path(overrides, process_env, &raw, &dirs);
    // The public socket offers read-only queries to every local user, but most users cannot enter the service's state
    // directory. Under systemd, that socket is therefore always in the service's runtime directory.
    let service_socket = process_env.variable("RUNTIME_DIRECTORY").map(|_| dirs.run.join(CONTROL_SOCKET_NAME));
    config.public_socket = public_socket_path(service_socket.as_ref().unwrap_or(&config.socket));
    let warnings = mistakes::prefetch_package_list_warnings(&raw, &config);
    raw.warnings.extend(warnings);
    raw.warnings.extend(mistakes::missing_route_warning(&config));
    let is_service = ["NOTIFY_SOCKET", "STATE_DIRECTORY"].iter().any(|name| process_env.variable(name).is_some());
    let is_container = std::process::id() == 1;
    config.is_trial = files.is_empty() && !is_service && !is_container;
    config.site.token = token;
    config.unsupported_proxy_variable = unsupported_proxy_variable;
    let missing = missing_keyring_warnings(&raw, &config);
    raw.warnings.extend(missing);
    Ok(LoadedConfig {
        settings: displayed_settings(&raw, &config),
        site_settings: SiteSettings::of(&raw, &config),
        sources,
        config,
        files,
        overridden: mistakes::overridden_line_warnings(&raw),
        warnings: raw.warnings,
        token_problem,
    })
}

/// Returns whether a node would accept `text` as its only configuration file.
pub fn is_valid_toml(text: &str) -> bool {
    let mut raw = RawSettings::defaults();
    let process_env = ProcessEnvironment::capture();
    set_machine_dependent_defaults(&mut raw, &process_env, &process_env.default_dirs());
    raw.read_toml(Path::new(""), text);
    Config::read(&mut raw, "").is_ok() && raw.problems.is_empty()
}

fn set_machine_dependent_defaults(raw: &mut RawSettings, process_env: &ProcessEnvironment, dirs: &DefaultDirs) {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let host_label: String =
        process_env.host.split('.').next().unwrap_or_default().chars().filter(|c| is_allowed(*c)).take(63).collect();
    let name =
        if host_label.trim_start_matches('-').is_empty() { "imirror" } else { host_label.trim_start_matches('-') };
    raw.set("name", RawValue::Text(name.into()), SettingOrigin::Derived("the host name".into()));
    for (key, dir) in [("state_dir", &dirs.state), ("cache_dir", &dirs.cache)] {
        raw.set(key, RawValue::Text(dir.display().to_string()), SettingOrigin::Default);
    }
}

/// Lowers the default `cache_size` if it would take up more than `percent_max` of the file system.
fn limit_default_cache_size(raw: &mut RawSettings, percent_max: u64) {
    let is_default = raw.settings.get("cache_size").is_some_and(|s| s.origin == SettingOrigin::Default);
    let text = |key: &str| raw.settings.get(key).map(|s| s.value.clone());
    let (Some(RawValue::Text(dir)), Some(RawValue::Text(default))) = (text("cache_dir"), text("cache_size")) else {
        return;
    };
    // The cache directory may not exist yet, so use its nearest existing ancestor.
    let Some(space) = Path::new(&dir).ancestors().find_map(|directory| disk::disk_space(directory).ok()) else {
        return;
    };
    let bytes_max = space.total / 100 * percent_max;
    if is_default && units::parse_size(&default).is_some_and(|bytes| bytes > bytes_max) {
        let origin = SettingOrigin::Derived(format!("{default}, limited to {percent_max} % of the file system"));
        raw.set("cache_size", RawValue::Text(units::format_size(bytes_max >> 20 << 20)), origin);
    }
}

/// Reads the site token from `site.token`, from `site.token_file` or from the state directory, in that order.
fn read_token(raw: &mut RawSettings) -> Result<Option<Token>, ConfigProblem> {
    let text = |key: &str| match raw.settings.get(key) {
        Some(Setting { value: RawValue::Text(text), origin }) => Some((text.clone(), origin.clone())),
        _ => None,
    };
    if let Some((token, origin)) = text("site.token") {
        return parse_token(raw, &token, Some("site.token")).map_err(|message| ConfigProblem { origin, message });
    }
    let token_file = text("site.token_file");
    let (path, origin) = match (&token_file, text("state_dir")) {
        (Some((path, origin)), _) => (PathBuf::from(path), origin.clone()),
        (None, Some((state, origin))) => (Path::new(&state).join("token"), origin),
        (None, None) => return Ok(None),
    };
    let problem =
        |reason: String| ConfigProblem { origin, message: format!("site token file {}: {reason}", path.display()) };
    match read_token_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && token_file.is_none() => Ok(None),
        Err(error) => Err(problem(format!("cannot be read: {error}"))),
        Ok((token, _)) if token.is_empty() => Err(problem("the file is empty".into())),
        Ok((token, is_private)) => {
            if !is_private {
                let path = quote_for_shell(&path.to_string_lossy());
                raw.warnings.push(format!("other users can read the site token. Run: chmod 600 {path}"));
            }
            parse_token(raw, &token, token_file.map(|_| "site.token_file")).map_err(problem)
        }
    }
}

/// Parses a token, and checks that it suits the role. `key` is the setting that has supplied the token, if any.
fn parse_token(raw: &mut RawSettings, text: &str, key: Option<&str>) -> Result<Option<Token>, String> {
    let token = Token::parse(text).map_err(|bad| bad.to_string())?;
    match (raw.is_workstation(), token.is_for_workstation(), key) {
        (false, true, _) => {
            return Err(
                "this is a workstation token, with which a node cannot be a server. Set `role = \"workstation\"`, \
                        join with the token that `imirror site show` prints on a server, or start a new site with \
                        `imirror site new --force`"
                    .into(),
            );
        }
        // The node replaces a site token in its state directory, but must not change the administrator's files.
        (true, false, Some(key)) => raw.warnings.push(format!(
            "`{key}` gives this workstation the site token, with which its users can act as a server. Replace that \
             token with the workstation token that `imirror site show` prints"
        )),
        _ => {}
    }
    Ok(Some(token))
}

/// Returns a warning for each configured keyring file that does not exist. A missing keyring is not an error, because
/// the node can still serve the other repositories. A keyring that this user cannot access is not reported, because the
/// file may exist.
fn missing_keyring_warnings(raw: &RawSettings, config: &Config) -> Vec<String> {
    let missing = |(name, repo): (&String, &Repo)| {
        let path = repo.keyring.as_ref()?;
        let error = std::fs::metadata(path).err().filter(|error| error.kind() == io::ErrorKind::NotFound)?;
        let key = format!("repos.{name}.keyring");
        let origin = &raw.settings.get(&key)?.origin;
        Some(format!(
            "{origin}: `{key}` = {:?}: {error}. Metadata that needs this keyring will not be served.",
            path.display().to_string()
        ))
    };
    config.repos.iter().filter_map(missing).collect()
}

/// Reads the file that holds the site token. Returns the trimmed contents, and whether only the file's owner can access
/// it.
fn read_token_file(path: &Path) -> io::Result<(String, bool)> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > TOKEN_FILE_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("not a regular file of at most {TOKEN_FILE_BYTES_MAX} bytes"),
        ));
    }
    let text = std::fs::read_to_string(path)?;
    Ok((text.trim().to_owned(), metadata.permissions().mode() & 0o077 == 0))
}

/// Returns the path of the control socket. With a custom `state_dir`, the socket defaults to that directory, so that
/// several nodes can run on one machine.
fn control_socket_path(
    overrides: &CommandLineOverrides,
    process_env: &ProcessEnvironment,
    raw: &RawSettings,
    dirs: &DefaultDirs,
) -> PathBuf {
    let explicit_path = overrides.socket.clone().or_else(|| process_env.variable("IMIRROR_SOCKET").map(PathBuf::from));
    let state = match raw.settings.get("state_dir").map(|s| &s.value) {
        Some(RawValue::Text(state)) => PathBuf::from(state),
        _ => dirs.state.clone(),
    };
    let dir = if state == dirs.state { &dirs.run } else { &state };
    explicit_path.unwrap_or_else(|| dir.join(CONTROL_SOCKET_NAME))
}

/// Returns the path of a node's public socket, which offers read-only queries to every local user, given the path of
/// the node's control socket.
pub fn public_socket_path(control_socket: &Path) -> PathBuf {
    let mut path = control_socket.as_os_str().to_owned();
    path.push(".public");
    path.into()
}

/// Returns the settings that `imirror config` prints: all built-in keys in the order of their definition, followed by
/// the keys of the repositories and logins.
fn displayed_settings(raw: &RawSettings, config: &Config) -> Vec<DisplayedSetting> {
    let valid_keys = keys::all_keys().map(|key| key.name.to_owned());
    let named = raw.settings.keys().filter(|key| keys::split_group(key).is_some()).cloned();
    let show = |key: String| {
        let setting = raw.settings.get(&key);
        let value = setting.map(|setting| match (key.as_str(), &config.upstream.proxy) {
            ("site.token", _) => "\"(secret)\"".into(),
            ("upstream.proxy", Some(proxy)) => {
                let user = if proxy.credentials.is_some() { "(secret)@" } else { "" };
                let host = if proxy.host.contains(':') { format!("[{}]", proxy.host) } else { proxy.host.clone() };
                let scheme = if proxy.is_tls { "https" } else { "http" };
                format!("\"{scheme}://{user}{host}:{}\"", proxy.port)
            }
            _ => setting.value.to_string(),
        });
        let origin = setting.map_or_else(|| "default: unset".into(), |setting| setting.origin.to_string());
        DisplayedSetting { key, value, origin }
    };
    valid_keys.chain(named).map(show).collect()
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the configuration is invalid")?;
        self.0.iter().try_for_each(|problem| write!(f, "\n  {problem}"))
    }
}

#[cfg(test)]
mod tests;
