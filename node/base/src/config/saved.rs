//! Turns the settings on the command line of `imirror install` into a configuration file.

use std::path::Path;

use super::raw::{RawSettings, RawValue, SettingOrigin, toml_line};
use super::secrets::is_secret;
use super::{CommandLineOverrides, ConfigError};

const EXPLANATION: &str =
    "# The options of \"imirror install\". You can edit this file. Another installation keeps all other keys in it.\n";

/// A configuration file to which the settings of a command line have been added.
#[derive(Debug)]
pub struct SavedSettings {
    pub toml: String,
    /// The key of each added setting, and its line without secrets.
    pub added: Vec<(String, String)>,
}

impl SavedSettings {
    /// Adds the settings in `flags` to `earlier`, the content of the file at `path`.
    ///
    /// # Errors
    /// Fails if a key is unknown or a value has the wrong type. Values are not validated any further.
    pub fn merge(path: &Path, earlier: &str, flags: &CommandLineOverrides) -> Result<Self, ConfigError> {
        let mut raw = RawSettings::default();
        raw.read_toml(path, earlier);
        for (flag, key, value) in &flags.settings {
            raw.read_flag_or_variable(key, value, SettingOrigin::Flag(flag.clone()));
        }
        if !raw.problems.is_empty() {
            return Err(ConfigError(raw.problems));
        }
        let mut saved = Self { toml: EXPLANATION.into(), added: Vec::new() };
        for (key, setting) in &raw.settings {
            saved.toml.extend(toml_line(key, &setting.value.to_string()));
            if matches!(setting.origin, SettingOrigin::Flag(_)) {
                saved.added.push((key.clone(), format!("{key} = {}", without_secret(key, &setting.value))));
            }
        }
        Ok(saved)
    }
}

fn without_secret(key: &str, value: &RawValue) -> String {
    if !is_secret(key, value) {
        return value.to_string();
    }
    match value {
        RawValue::Text(url) if key == "upstream.proxy" => {
            let scheme = if url.to_ascii_lowercase().starts_with("https://") { "https" } else { "http" };
            format!("\"{scheme}://(secret)@{}\"", url.rsplit('@').next().unwrap_or_default())
        }
        _ => "\"(secret)\"".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::contains_secret;

    fn merge(earlier: &str, settings: &[(&str, &str)]) -> SavedSettings {
        let settings = settings.iter().map(|(key, value)| ("--set".into(), (*key).into(), (*value).into())).collect();
        SavedSettings::merge(Path::new("a"), earlier, &CommandLineOverrides { settings, ..Default::default() }).unwrap()
    }

    #[test]
    fn only_the_named_keys_change_and_no_password_is_shown() {
        let first = merge("", &[("upstream.proxy", r"ann\b:se@sa'me@example.org:3128"), ("prefetch.enabled", "yes")]);
        assert_eq!(first.added[1].1, r#"upstream.proxy = "http://(secret)@example.org:3128""#);
        let second = merge(&first.toml, &[("prefetch.enabled", "no")]);
        assert_eq!((second.added.len(), &second.toml), (1, &first.toml.replace("true", "false")));
        assert!(contains_secret(&second.toml));
        assert!(!contains_secret(&merge(&second.toml, &[("upstream.proxy", "")]).toml));
    }
}
