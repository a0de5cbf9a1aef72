//! Saves the settings that `imirror install` is given, so that the service runs with them.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use imirror_base::config::{self, CacheSize, CommandLineOverrides, Config, SavedSettings};
use imirror_base::os::disk;

use super::files::ReplacedFiles;
use crate::cli::control::running_node_status;
use crate::cli::machine::{SERVICE_USER, User};
use crate::cli::output::sanitise_for_terminal;
use crate::cli::screen::format_bytes;
use crate::cli::service::{SERVICE_DIRS, load_as_service, write_file_atomically};
use crate::cli::usage::UsageError;

/// `deploy/tmpfiles.d/imirror.conf` sets the group of this file in a disk image.
const SETTINGS_PATH: &str = "/etc/imirror/conf.d/install.toml";

/// The systemd drop-in that lets the service write to directories other than its default ones.
pub(super) const DIRECTORIES_DROP_IN_PATH: &str = "/etc/systemd/system/imirror.service.d/install.conf";

/// Returns a warning for each variable that sets a key for this process, but would not reach the service.
pub(super) fn unsaved_variable_warnings() -> String {
    let is_set = |key: &&config::Key| std::env::var_os(config::keys::environment_variable_name(key.name)).is_some();
    let warning = |key: &config::Key| {
        let variable = config::keys::environment_variable_name(key.name);
        format!("Warning: the service does not get {variable}. Add `--set {}=VALUE` to this command.\n", key.name)
    };
    config::keys::all_keys().filter(is_set).map(warning).collect()
}

/// Returns a note if `flags` gives the running node a cache size that its file system cannot provide.
pub(super) fn cache_size_note(flags: &CommandLineOverrides, config: &Config) -> Option<String> {
    let CacheSize::Bytes(size) = config.cache_size else { return None };
    if !flags.settings.iter().any(|(_, key, _)| key == "cache_size") {
        return None;
    }
    let space = disk::disk_space(&config.cache_dir).ok()?;
    let available = running_node_status(config)?.cache.bytes + space.free.saturating_sub(space.bytes_to_keep_free());
    (available < size).then(|| {
        format!(
            "Note: {} has space for only {}, so the node will evict files before it reaches `cache_size`.\n",
            config.cache_dir.display(),
            format_bytes(available)
        )
    })
}

/// Saves `flags` for the service, and returns a message that lists them.
///
/// # Errors
/// Fails if another file overrides one of them. The caller must then roll back `replaced`.
pub(super) fn save(flags: &CommandLineOverrides, replaced: &mut ReplacedFiles) -> anyhow::Result<String> {
    let intended = load_as_service(flags)?;
    let (message, keys) = write(Path::new(SETTINGS_PATH), flags, |path, bytes| replaced.install(path.into(), bytes))?;
    let actual = load_as_service(&CommandLineOverrides::default())?;
    for setting in actual.settings.iter().filter(|setting| keys.contains(&setting.key)) {
        // Two secrets can look alike without being the same.
        let is_same = |it: &config::DisplayedSetting| {
            it.key == setting.key && it.value == setting.value && !it.value.iter().any(|it| it.contains("(secret)"))
        };
        ensure!(
            setting.origin.starts_with(SETTINGS_PATH) || intended.settings.iter().any(is_same),
            "{} overrides `{}` in {SETTINGS_PATH}. Change or remove the key there",
            setting.origin,
            setting.key
        );
    }
    Ok(message)
}

/// Saves `flags` in the system under `root`, and returns a message that lists them.
pub(super) fn save_under_root(root: &Path, flags: &CommandLineOverrides) -> anyhow::Result<String> {
    let path = root.join(SETTINGS_PATH.trim_start_matches('/'));
    let file = Some(if path.exists() { path.clone() } else { "/dev/null".into() });
    load_as_service(&CommandLineOverrides { file, ..flags.clone() })?;
    Ok(write(&path, flags, write_file_atomically)?.0)
}

/// Adds `flags` to the file at `path`. Returns a message that lists them, and their keys.
fn write(
    path: &Path,
    flags: &CommandLineOverrides,
    write: impl FnOnce(&Path, &[u8]) -> io::Result<()>,
) -> anyhow::Result<(String, Vec<String>)> {
    if flags.settings.is_empty() {
        return Ok(Default::default());
    }
    let earlier = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        result => result.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let SavedSettings { toml, added } = SavedSettings::merge(path, &earlier, flags)?;
    write(path, toml.as_bytes()).with_context(|| format!("cannot write {}", path.display()))?;
    let (keys, lines): (_, String) = added.into_iter().map(|(key, line)| (key, format!("  {line}\n"))).unzip();
    Ok((sanitise_for_terminal(&format!("Saved these settings in {}:\n{lines}", path.display())), keys))
}

/// Returns the cache and state directories in `config` that systemd does not provide.
fn custom_dirs(config: &Config) -> impl Iterator<Item = &PathBuf> {
    let is_custom = |dir: &&PathBuf| !SERVICE_DIRS[1..].iter().any(|default| dir.starts_with(default));
    [&config.cache_dir, &config.state_dir].into_iter().filter(is_custom)
}

/// Returns the directories that must be given to the service, if `flags` names a cache or state directory.
///
/// # Errors
/// Fails if such a directory has other content, because changing its owner could break the machine.
pub(super) fn dirs_to_prepare(flags: &CommandLineOverrides, config: &Config) -> anyhow::Result<Option<Vec<PathBuf>>> {
    if !flags.settings.iter().any(|(_, key, _)| key == "cache_dir" || key == "state_dir") {
        return Ok(None);
    }
    let service_user = User::look_up(SERVICE_USER).map(|user| user.id);
    for dir in custom_dirs(config) {
        let is_empty = || fs::read_dir(dir).is_ok_and(|all| all.flatten().all(|it| it.file_name() == "lost+found"));
        let problem = match fs::metadata(dir) {
            _ if dir.is_relative() || dir.to_string_lossy().contains(char::is_control) => {
                "is not a plain absolute path. Specify one such as /srv/imirror"
            }
            Ok(found) if Some(found.uid()) != service_user && !is_empty() => {
                "is in use and does not belong to the user imirror. Specify a new or empty directory"
            }
            _ => continue,
        };
        return Err(UsageError(format!("nothing was changed, because {} {problem}.", dir.display())).into());
    }
    Ok(Some(custom_dirs(config).cloned().collect()))
}

/// Creates `dirs` for the service's user, and lets the service write to them.
pub(super) fn prepare_dirs(dirs: &[PathBuf], replaced: &mut ReplacedFiles) -> anyhow::Result<()> {
    let user = User::look_up(SERVICE_USER).context("the service account was not created")?;
    let mut unit = "# Written by \"imirror install\" for its cache and state directories.\n".to_owned();
    for dir in dirs {
        fs::create_dir_all(dir)
            .and_then(|()| std::os::unix::fs::chown(dir, Some(user.id), Some(user.group)))
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let quoted = dir.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
        // The dash lets the node start and explain the problem if the directory is missing.
        unit += &format!("[Unit]\nRequiresMountsFor=\"{quoted}\"\n[Service]\nReadWritePaths=\"-{quoted}\"\n");
    }
    replaced
        .install(DIRECTORIES_DROP_IN_PATH.into(), unit.as_bytes())
        .with_context(|| format!("cannot write {DIRECTORIES_DROP_IN_PATH}"))
}
