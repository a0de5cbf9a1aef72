//! Reads the files, variables and flags in their order, and remembers what they contained.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use super::raw::{ConfigProblem, RawSettings, Setting, SettingOrigin, toml_line};
use super::surroundings::COPIED_SETTINGS_FILE;
use super::{CommandLineOverrides, Config, CopyRecord, ProcessEnvironment, mistakes};

/// The places from which a configuration was loaded.
pub struct ConfigSources {
    defaults: RawSettings,
    overrides: CommandLineOverrides,
    process_env: ProcessEnvironment,
    /// The settings at the time of loading.
    loaded: BTreeMap<String, Setting>,
}

impl ConfigSources {
    /// Reads all sources. Also returns their settings, and the files that were read.
    pub(super) fn read(
        defaults: RawSettings,
        overrides: &CommandLineOverrides,
        process_env: &ProcessEnvironment,
    ) -> (Self, RawSettings, Vec<PathBuf>) {
        let sources =
            Self { defaults, overrides: overrides.clone(), process_env: process_env.clone(), loaded: BTreeMap::new() };
        let (raw, files) = sources.read_current();
        (Self { loaded: raw.settings.clone(), ..sources }, raw, files)
    }

    fn read_current(&self) -> (RawSettings, Vec<PathBuf>) {
        let (mut raw, mut files) = self.read_files_and_overrides();
        if raw.is_workstation() {
            // The machine may have been a server, whose copied settings would open it to the site's clients.
            files.retain(|path| !path.ends_with(COPIED_SETTINGS_FILE));
            raw.named_sections.retain(|_, origin| !origin.is_copy());
            raw.settings.retain(|_, setting| !setting.origin.is_copy());
            raw.settings = self.defaults.settings.clone().into_iter().chain(raw.settings).collect();
            set_workstation_defaults(&mut raw);
        }
        (raw, files)
    }

    fn read_files_and_overrides(&self) -> (RawSettings, Vec<PathBuf>) {
        let mut raw = self.defaults.clone();
        let Self { overrides, process_env, .. } = self;
        let files = match &overrides.file {
            Some(path) => {
                raw.warnings.extend(mistakes::drop_ins_beside_named_file_warnings(path));
                vec![path.clone()]
            }
            None => {
                raw.warnings
                    .extend(process_env.config_dirs().iter().flat_map(|dir| mistakes::ignored_drop_in_warnings(dir)));
                process_env.config_files()
            }
        };
        for path in &files {
            match std::fs::read_to_string(path) {
                Ok(text) => raw.read_toml(path, &text),
                Err(error) => raw.problems.push(ConfigProblem {
                    origin: SettingOrigin::File(path.as_path().into(), 1),
                    message: format!("cannot be read: {error}"),
                }),
            }
        }
        raw.read_environment_variables(&process_env.variables);
        for (flag, key, value) in &overrides.settings {
            raw.read_flag_or_variable(key, value, SettingOrigin::Flag(flag.clone()));
        }
        (raw, files)
    }

    /// Reads the files again, and returns the keys that have changed since they were loaded. Returns `None` if the
    /// configuration has become invalid.
    pub fn changed_keys(&self) -> Option<BTreeSet<String>> {
        // A pipe cannot be read twice.
        if self.overrides.file.as_ref().is_some_and(|file| !file.is_file()) {
            return Some(BTreeSet::new());
        }
        let (mut raw, _) = self.read_current();
        Config::read(&mut raw, "").ok()?;
        if !raw.problems.is_empty() {
            return None;
        }
        let has_changed =
            |key: &&String| self.loaded.get(*key).map(|it| &it.value) != raw.settings.get(*key).map(|it| &it.value);
        Some(self.loaded.keys().chain(raw.settings.keys()).filter(has_changed).cloned().collect())
    }

    /// Returns the file for the settings that are copied from the site, or `None` if only one named file is read.
    pub fn copied_settings_file(&self) -> Option<PathBuf> {
        Some(self.config_dir()?.join(COPIED_SETTINGS_FILE))
    }

    /// Returns the directory in which a command adds settings, or `None` if only one named file is read.
    pub fn config_dir(&self) -> Option<PathBuf> {
        let dirs = self.process_env.config_dirs();
        // A user's first file would hide the files in /etc.
        let dir = if self.process_env.config_files().is_empty() { dirs.first() } else { dirs.last() };
        if self.overrides.file.is_some() {
            return None;
        }
        dir.cloned()
    }

    /// Reads the record of the settings that were copied from the site, if there is one.
    pub fn copy_record(&self) -> Option<CopyRecord> {
        CopyRecord::parse(&std::fs::read_to_string(self.copied_settings_file()?).ok()?)
    }

    /// Returns the copied settings that are in effect and whose keys satisfy `is_selected`, as lines of a file.
    pub fn copied_lines(&self, is_selected: impl Fn(&str) -> bool) -> String {
        let copied = self.loaded.iter().filter(|(key, setting)| setting.origin.is_copy() && is_selected(key));
        copied.filter_map(|(key, setting)| toml_line(key, &setting.value.to_string())).collect()
    }

    /// Returns whether a file or a variable sets `key` for this machine. A flag applies only to one command.
    pub fn is_set_by_administrator(&self, key: &str) -> bool {
        let is_lasting =
            |origin: &SettingOrigin| origin.is_administrator() && !matches!(origin, SettingOrigin::Flag(_));
        self.loaded.get(key).is_some_and(|setting| is_lasting(&setting.origin))
    }

    /// Returns whether the configuration would be valid with `text` as the settings that are copied from the site.
    pub(super) fn is_valid_with_copied_settings(&self, text: &str) -> bool {
        let mut raw = self.defaults.clone();
        raw.read_toml(Path::new(COPIED_SETTINGS_FILE), text);
        raw.settings.extend(self.loaded.clone().into_iter().filter(|(_, it)| it.origin.is_administrator()));
        Config::read(&mut raw, "").is_ok() && raw.problems.is_empty()
    }
}

/// Omits the contents, which include passwords.
impl fmt::Debug for ConfigSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigSources").finish_non_exhaustive()
    }
}

/// Replaces the defaults that differ on a workstation.
fn set_workstation_defaults(raw: &mut RawSettings) {
    let is_default =
        |raw: &RawSettings, key| raw.settings.get(key).is_none_or(|it| it.origin == SettingOrigin::Default);
    for (key, value) in [("cache_size", "10GiB"), ("memory_size", "16MiB"), ("clients.allow", "127.0.0.0/8,::1")] {
        if is_default(raw, key) {
            raw.read_flag_or_variable(key, value, SettingOrigin::Default);
        }
    }
}
