//! Determines the default configuration files and directories from the current user and the environment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use imirror_common::proxy_url::proxy_variable_text;

/// The file in the configuration directory with the settings that a server has copied from its site.
pub(super) const COPIED_SETTINGS_FILE: &str = "conf.d/00-from-site.toml";

/// The properties of the machine and the user that affect the configuration.
#[derive(Debug, Clone)]
pub struct ProcessEnvironment {
    pub variables: BTreeMap<String, String>,
    pub is_root: bool,
    pub host: String,
    /// The directory that contains `etc`, `run` and `var`. It is `/` except in tests.
    pub root: PathBuf,
}

/// The default state, cache and runtime directories, which apply unless the configuration overrides them.
pub(super) struct DefaultDirs {
    pub(super) state: PathBuf,
    pub(super) cache: PathBuf,
    pub(super) run: PathBuf,
}

impl ProcessEnvironment {
    /// Captures the environment and user of this process. Environment variables that are not valid UTF-8 are ignored.
    pub fn capture() -> Self {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            let name = name.into_string().ok()?;
            let is_proxy = name.to_ascii_lowercase().ends_with("_proxy");
            Some((name, if is_proxy { proxy_variable_text(&value) } else { value.into_string().ok()? }))
        };
        Self {
            variables: std::env::vars_os().filter_map(text).collect(),
            is_root: rustix::process::geteuid().is_root(),
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            root: "/".into(),
        }
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    /// Returns the `imirror` directory under the XDG base directory in the variable `name`. If the variable is unset or
    /// relative, `fallback` under the home directory is the base.
    fn xdg_dir(&self, name: &str, fallback: &str) -> PathBuf {
        let configured = self.variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let home = || PathBuf::from(self.variable("HOME").unwrap_or("/tmp"));
        configured.unwrap_or_else(|| home().join(fallback)).join("imirror")
    }

    /// Returns the default configuration files: the main file, then the drop-ins. Later files override earlier ones. If
    /// an unprivileged user has their own files, those replace the system-wide files.
    pub(super) fn config_files(&self) -> Vec<PathBuf> {
        self.config_dirs().last().map(|dir| config_files_in(dir)).unwrap_or_default()
    }

    /// Returns the directories that are searched for configuration files: an unprivileged user's own directory, and
    /// then `/etc/imirror` unless the user's directory contains configuration files.
    pub(super) fn config_dirs(&self) -> Vec<PathBuf> {
        let user_dir = (!self.is_root).then(|| self.xdg_dir("XDG_CONFIG_HOME", ".config"));
        let system_dir = user_dir
            .as_ref()
            .is_none_or(|user_dir| config_files_in(user_dir).is_empty())
            .then(|| self.root.join("etc/imirror"));
        user_dir.into_iter().chain(system_dir).collect()
    }

    /// Returns the default state, cache and runtime directories. Directories that systemd created for the service take
    /// precedence. Otherwise, root and users with write access get the system directories, and other users get their
    /// XDG directories.
    pub(super) fn default_dirs(&self) -> DefaultDirs {
        let systemd = |name: &str| {
            let first = self.variable(name)?.split(':').next()?;
            Some(PathBuf::from(first))
        };
        let system_or_user_dir = |path: &str, user_dir: &dyn Fn() -> PathBuf| {
            let path = self.root.join(path);
            if self.is_root || is_writable(&path) { path } else { user_dir() }
        };
        let state = || self.xdg_dir("XDG_STATE_HOME", ".local/state");
        let run =
            || if self.variable("XDG_RUNTIME_DIR").is_some() { self.xdg_dir("XDG_RUNTIME_DIR", "") } else { state() };
        DefaultDirs {
            state: systemd("STATE_DIRECTORY").unwrap_or_else(|| system_or_user_dir("var/lib/imirror", &state)),
            cache: systemd("CACHE_DIRECTORY").unwrap_or_else(|| {
                system_or_user_dir("var/cache/imirror", &|| self.xdg_dir("XDG_CACHE_HOME", ".cache"))
            }),
            run: systemd("RUNTIME_DIRECTORY").unwrap_or_else(|| system_or_user_dir("run/imirror", &run)),
        }
    }
}

/// Returns `imirror.toml` and the sorted `conf.d/*.toml` files in a directory, omitting those that do not exist. The
/// settings from the site come first, so that every file of the administrator overrides them.
fn config_files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> =
        std::iter::once(dir.join("imirror.toml")).chain(drop_in_files(dir)).filter(|path| path.exists()).collect();
    files.sort_by_key(|path| !path.ends_with(COPIED_SETTINGS_FILE));
    files
}

/// Returns the files `conf.d/*.toml` in a directory, sorted by name.
pub(super) fn drop_in_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("conf.d"));
    let mut drop_ins: Vec<PathBuf> = entries.map(|all| all.flatten().map(|e| e.path()).collect()).unwrap_or_default();
    drop_ins.retain(|path| path.extension().is_some_and(|extension| extension == "toml"));
    drop_ins.sort();
    drop_ins
}

fn is_writable(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
}
