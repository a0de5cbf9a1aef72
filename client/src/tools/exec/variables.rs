//! Configures pip, uv and Hugging Face for one command, unless the user has chosen other servers or proxies for them.
//!
//! pip and uv get a settings file in the first directories of `XDG_CONFIG_DIRS`. The user's own settings override
//! that file, including those that the command creates while it runs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Error, Result, bail, ensure};

use super::directory::{subdirectory_for, write_file};
use super::environment::Environment;
use crate::tools::machine::Machine;
use crate::tools::pip::{PypiHosts, check_config_sets_no_index, is_index_option};
use crate::tools::uv;

const XDG_CONFIG_DIRS_DEFAULT: &str = "/etc/xdg";

/// The variable from which the wrapper of `hf` derives `HF_ENDPOINT`. The command itself never gets `HF_ENDPOINT`: that
/// URL is plain HTTP, so a script that sets its own `http_proxy` and `no_proxy` would send the user's token to its proxy.
const HUB_ADDRESS_VARIABLE: &str = "_imirror_hub_address";

/// The variables with which a user gives uv another index, or makes it ignore the machine's `uv.toml`.
const UV_OWN_SETTINGS_VARIABLES: [&str; 6] =
    ["UV_PROXY_INDEX", "UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_CONFIG_FILE", "UV_NO_CONFIG", "UV_NO_SYSTEM_CONFIG"];

/// The command that is being configured, and the local proxy that it will use.
pub(super) struct CommandContext<'a> {
    pub(super) machine: &'a Machine<'a>,
    /// The user's directory for settings files.
    pub(super) directory: &'a str,
    pub(super) proxy_address: String,
    pub(super) hub_address: String,
    /// The command and its arguments, separated by spaces.
    pub(super) command_line: String,
}

impl CommandContext<'_> {
    /// Points the tools at the local proxy. Returns the tools that are left alone, each with the reason.
    pub(super) fn configure_tools(&self, environment: &mut Environment) -> Vec<(&'static str, Error)> {
        let mut results = match self.read_pypi_hosts(environment) {
            Ok(pypi) => {
                vec![("pip", self.configure_pip(&pypi, environment)), ("uv", self.configure_uv(&pypi, environment))]
            }
            Err(error) => vec![("pip and uv", Err(error))],
        };
        results.push(("Hugging Face", self.configure_huggingface(environment)));
        results.into_iter().filter_map(|(tool, result)| Some((tool, result.err()?))).collect()
    }

    fn read_pypi_hosts(&self, environment: &Environment) -> Result<PypiHosts> {
        PypiHosts::read(self.machine, &python_prefixes(environment)).or_else(|error| {
            // A version manager such as pyenv puts only a script in PATH, so the installation is elsewhere.
            let mut python = Command::new("python3");
            python.args(["-I", "-B", "-c", "import sys; print(sys.base_prefix)"]).stdin(Stdio::null());
            let Ok(output) = python.output() else { return Err(error) };
            PypiHosts::read(self.machine, &[String::from_utf8_lossy(&output.stdout).trim().to_owned()])
        })
    }

    fn configure_pip(&self, pypi: &PypiHosts, environment: &mut Environment) -> Result<()> {
        let is_locking = ["pip", "pip3"].iter().any(|pip| self.has_word(pip)) && self.has_word("lock");
        ensure!(
            !is_locking && !["pipenv", "pip-compile", "piptools"].iter().any(|program| self.has_word(program)),
            "the command would write the local proxy's address into the project's files"
        );
        ensure!(!self.has_word("--proxy"), "the command has the option --proxy");
        for name in environment.0.keys().filter_map(|name| name.to_str()) {
            ensure!(!name.strip_prefix("PIP_").is_some_and(is_index_option), "{name} is set");
        }
        let mut files: Vec<PathBuf> = vec!["/etc/pip.conf".into(), "/usr/share/pip/pip.conf".into()];
        let directories = system_config_directories(environment).chain(user_config_directory(environment));
        files.extend(directories.map(|directory| directory.join("pip/pip.conf")));
        files.extend(environment.get("HOME").map(|home| Path::new(home).join(".pip/pip.conf")));
        files.extend(python_prefixes(environment).iter().map(|prefix| Path::new(prefix).join("pip.conf")));
        files.extend(environment.get("PIP_CONFIG_FILE").map(PathBuf::from));
        for (path, text) in self.read_files(files) {
            check_config_sets_no_index(&path, &text)?;
        }
        let settings = format!("[global]\nindex-url = {}\n", pypi.index_url_on_proxy(&self.proxy_address));
        self.add_settings_file("pip/pip.conf", &settings, environment)
    }

    fn configure_uv(&self, pypi: &PypiHosts, environment: &mut Environment) -> Result<()> {
        if let Some(name) = UV_OWN_SETTINGS_VARIABLES.iter().find(|name| environment.get(name).is_some()) {
            bail!("{name} is set");
        }
        ensure!(!self.has_word("--no-config") && !self.has_word("--config-file"), "the command chooses uv's settings");
        // uv reads only the first machine-wide file that it finds, so a file from imirror would hide an existing one.
        let system_files = system_config_directories(environment).chain(["/etc".into()]);
        if let Some((path, _)) = self.read_files(system_files.map(|directory| directory.join("uv/uv.toml"))).next() {
            bail!("{path} exists");
        }
        let working_directory = std::env::current_dir().unwrap_or_default();
        let project_files =
            working_directory.ancestors().flat_map(|it| [it.join("uv.toml"), it.join("pyproject.toml")]);
        let user_file = user_config_directory(environment).map(|directory| directory.join("uv/uv.toml"));
        for (path, text) in self.read_files(project_files.chain(user_file)) {
            ensure!(
                !["http-proxy", "https-proxy", "proxy-index"].iter().any(|key| text.contains(key)),
                "{path} sets a proxy"
            );
        }
        self.add_settings_file("uv/uv.toml", &uv::settings_file(pypi), environment)?;
        for (name, value) in uv::variables(pypi, &self.proxy_address) {
            environment.set(name, value);
        }
        Ok(())
    }

    fn configure_huggingface(&self, environment: &mut Environment) -> Result<()> {
        ensure!(environment.get("HF_ENDPOINT").is_none(), "HF_ENDPOINT is set");
        // The local proxy relays every request to the Hub, and would not trust the certificates in these files.
        for name in ["REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"] {
            let is_known = environment.get(name).is_none_or(|file| environment.get("SSL_CERT_FILE") == Some(file));
            ensure!(is_known, "{name} is set, and SSL_CERT_FILE does not name the same file");
        }
        environment.set(HUB_ADDRESS_VARIABLE, &self.hub_address);
        Ok(())
    }

    fn add_settings_file(&self, name: &str, text: &str, environment: &mut Environment) -> Result<()> {
        let directory = subdirectory_for(self.directory, "settings", text);
        write_file(&directory, name, text)?;
        environment.prepend_directory("XDG_CONFIG_DIRS", &directory, XDG_CONFIG_DIRS_DEFAULT);
        Ok(())
    }

    /// Returns whether the command line has `word` as an argument, as the name of an option or as the name of a file.
    fn has_word(&self, word: &str) -> bool {
        self.command_line.split([' ', '\n', '=', ';', '&']).any(|part| part.rsplit('/').next() == Some(word))
    }

    /// Returns the path and the text of each file that exists and can be read.
    fn read_files(&self, paths: impl IntoIterator<Item = PathBuf>) -> impl Iterator<Item = (String, String)> {
        paths.into_iter().filter_map(|path| {
            let path = std::path::absolute(path).ok()?.to_str()?.to_owned();
            if !self.machine.exists(&path) {
                return None;
            }
            let text = self.machine.read_lossy(&path).ok()?;
            Some((path, text))
        })
    }
}

/// Makes the command's requests for 127.0.0.1 bypass the user's HTTP proxy. The local proxy uses that proxy instead.
pub(super) fn exempt_local_proxy_from_http_proxy(environment: &mut Environment) {
    if ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"].iter().all(|name| environment.get(name).is_none()) {
        return;
    }
    // Programs disagree on which spelling takes precedence, so a new variable must not hide an existing one.
    let existing =
        ["no_proxy", "NO_PROXY"].map(|name| environment.get(name).map(|it| it.to_string_lossy().into_owned()));
    for (name, hosts) in ["no_proxy", "NO_PROXY"].into_iter().zip(&existing) {
        match hosts {
            Some(hosts) if hosts != "*" => environment.set(name, format!("{hosts},127.0.0.1")),
            None if existing == [None, None] => environment.set(name, "127.0.0.1"),
            _ => {}
        }
    }
}

/// Returns the directories above those in `PATH`, which include the active virtual environment.
fn python_prefixes(environment: &Environment) -> Vec<String> {
    let directories = environment.get("PATH").into_iter().flat_map(std::env::split_paths);
    directories.filter(|path| path.is_absolute()).filter_map(|path| Some(path.parent()?.to_str()?.to_owned())).collect()
}

fn system_config_directories(environment: &Environment) -> impl Iterator<Item = PathBuf> {
    std::env::split_paths(environment.get("XDG_CONFIG_DIRS").unwrap_or(XDG_CONFIG_DIRS_DEFAULT.as_ref()))
}

fn user_config_directory(environment: &Environment) -> Option<PathBuf> {
    let default = || environment.get("HOME").map(|home| Path::new(home).join(".config"));
    environment.get("XDG_CONFIG_HOME").map(PathBuf::from).or_else(default)
}
