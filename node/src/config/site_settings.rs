//! The settings that belong to a site: which of them a server reveals to other members, and which of those another
//! server takes over.

use std::collections::BTreeMap;

use imirror_common::privacy::is_private_mirror_list_url;
use serde::{Deserialize, Serialize};

use super::raw::{RawSettings, RawValue};
use super::{Config, KeyScope, LoadedConfig, is_valid_toml, keys, units};

/// A server's site-wide keys that do not have their default, each with its value in TOML syntax. Nodes of all versions
/// exchange this as JSON. A value is `None` if it is withheld, because every workstation can request it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SiteSettings {
    values: BTreeMap<String, Option<String>>,
}

/// What a server takes over from another server's [`SiteSettings`].
#[derive(Debug, Default)]
pub struct SettingsCopy {
    /// The settings, with one on each line.
    pub toml: String,
    /// A sentence for each setting or file that is not copied.
    pub notes: Vec<String>,
}

impl SiteSettings {
    pub(super) fn of(raw: &RawSettings, config: &Config) -> Self {
        let defaults = RawSettings::defaults().settings;
        let mut values = BTreeMap::new();
        for (key, setting) in raw.settings.iter().filter(|(key, _)| is_site_wide(key)) {
            let is_withheld = match (key.as_str(), &setting.value) {
                (_, value) if defaults.get(key).is_some_and(|default| default.value == *value) => continue,
                ("upstream.proxy", _) => {
                    let Some(proxy) = &config.upstream.proxy else { continue };
                    let is_local = proxy.host == "localhost"
                        || proxy.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
                    // A file cannot express the exceptions in `no_proxy`.
                    proxy.credentials.is_some() || is_local || !config.upstream.no_proxy.is_empty()
                }
                (_, RawValue::Text(text)) => is_secret_url(text),
                (_, RawValue::Texts(texts)) => texts.iter().any(|text| is_secret_url(text)),
                _ => false,
            };
            values.insert(key.clone(), (!is_withheld).then(|| setting.value.to_string()));
        }
        Self { values }
    }

    /// Returns a short hash of each value, by which servers compare their settings. All withheld values look alike.
    pub fn fingerprints(&self) -> BTreeMap<String, String> {
        let hash = |value: Option<&str>| blake3::hash(value.unwrap_or_default().as_bytes()).to_hex()[..8].to_owned();
        self.values.iter().map(|(key, value)| (key.clone(), hash(value.as_deref()))).collect()
    }

    /// Decides which of these settings the machine with the configuration `own` takes over. Returns `None` if they
    /// would make that configuration invalid.
    pub fn copy_for(&self, own: &LoadedConfig) -> Option<SettingsCopy> {
        let mut copy = SettingsCopy::default();
        let (known, unknown): (Vec<_>, Vec<_>) = self.values.iter().partition(|(key, _)| is_site_wide(key));
        let unsupported = |name: &str| {
            format!("Not copied: this version of imirror does not support the site's `{name}`. Upgrade this node.")
        };
        copy.notes.extend(unknown.iter().map(|(key, _)| unsupported(key)));
        for settings in known.chunk_by(|a, b| unit_of(a.0) == unit_of(b.0)) {
            let unit = unit_of(settings[0].0);
            let is_own = |key: &str| {
                own.sources.is_set_by_administrator(key) || keys::is_covered_by(key, &own.config.site.own_settings)
            };
            let lines: Option<String> = settings.iter().map(|(key, value)| toml_line(key, value.as_ref()?)).collect();
            if ["", ".upstreams", ".metalink"].iter().any(|key| is_own(&format!("{unit}{key}"))) {
                copy.notes.push(format!("Not copied: this machine keeps its own `{unit}`."));
            } else if settings.iter().any(|(_, value)| value.is_none()) {
                copy.notes.push(format!(
                    "Set `{unit}` manually, because it contains a secret or depends on the other machine."
                ));
            } else if let Some(lines) = lines.filter(|lines| is_valid_toml(lines)) {
                copy.toml += &lines;
                if let Some(Some(path)) = self.values.get(&format!("{unit}.keyring")) {
                    copy.notes.push(format!(
                        "Copy the file {path} manually. Without it, this node serves no metadata of `{unit}`."
                    ));
                }
            } else {
                copy.notes.push(unsupported(unit));
            }
        }
        own.sources.is_valid_with_copied_settings(&copy.toml).then_some(copy)
    }
}

fn is_site_wide(key: &str) -> bool {
    keys::find_key(key).is_some_and(|key| key.scope == KeyScope::Site)
}

fn is_secret_url(text: &str) -> bool {
    text.contains("://") && is_private_mirror_list_url(text)
}

/// Returns the name of the settings that are copied together with `key`: its repository, or else the key alone.
fn unit_of(key: &str) -> &str {
    key.rsplit_once('.').filter(|_| key.starts_with("repos.")).map_or(key, |(repo, _)| repo)
}

/// Formats a setting from a peer. Both parts are parsed first, so that neither can smuggle in another key.
fn toml_line(key: &str, value: &str) -> Option<String> {
    let quote = |part: &str| {
        units::is_repo_name(part).then(|| if part.contains('+') { format!("\"{part}\"") } else { part.into() })
    };
    let parts: Vec<String> = key.split('.').map(quote).collect::<Option<_>>()?;
    Some(format!("{} = {}\n", parts.join("."), value.parse::<toml::Value>().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{CommandLineOverrides, ProcessEnvironment, load};

    fn load_files(main: &str, copied: &str) -> LoadedConfig {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("etc/imirror");
        std::fs::create_dir_all(dir.join("conf.d")).unwrap();
        std::fs::write(dir.join("imirror.toml"), main).unwrap();
        std::fs::write(dir.join("conf.d/00-from-site.toml"), copied).unwrap();
        let environment = ProcessEnvironment {
            variables: BTreeMap::new(),
            is_root: true,
            host: "h".into(),
            root: root.path().into(),
        };
        load(&CommandLineOverrides::default(), &environment).unwrap()
    }

    #[test]
    fn secrets_and_keys_of_the_machine_are_not_sent() {
        let first = "cache_size = '1GiB'\nupstream.proxy = 'ann:sesame@example.org:3128'\n\
                     repos.paid.metalink = 'https://example.org/list?token=sesame'\n\
                     repos.'c++' = { upstreams = ['http://example.org/c'], keyring = '/etc/c.asc' }";
        let sent = load_files(first, "").site_settings;
        assert!(!serde_json::to_string(&sent).unwrap().contains("sesame"));
        let copy = sent.copy_for(&load_files("", "")).unwrap();
        assert_eq!(
            copy.toml,
            "repos.\"c++\".keyring = \"/etc/c.asc\"\nrepos.\"c++\".upstreams = [\"http://example.org/c\"]\n"
        );
        for name in ["\"/etc/c.asc\"", "`repos.paid`", "`upstream.proxy`"] {
            assert!(copy.notes.concat().contains(&format!("{name} manually")), "{copy:?}");
        }
    }

    #[test]
    fn settings_of_the_administrator_win_before_and_after_the_copy() {
        let first = "upstream.http2 = false\nprefetch.enabled = true\nrepos.a.upstreams = ['http://example.org']";
        let own = "upstream.http2 = true\nsite.own_settings = ['prefetch']\nrepos.a.metalink = 'http://example.org'";
        let copy = load_files(first, "").site_settings.copy_for(&load_files(own, "")).unwrap();
        assert_eq!((copy.toml.as_str(), copy.notes.len()), ("", 3));
        assert!(load_files("upstream.http2 = true", first).config.upstream.http2);
        assert!(SiteSettings::default().copy_for(&load_files("repos.a.keyring = '/a'", first)).is_none());
    }

    #[test]
    fn unknown_and_invalid_settings_are_named_and_the_rest_is_copied() {
        for (key, value) in [
            ("clients.later", "1"),
            ("freshness.other", "'later'"),
            ("state_dir", "'/etc'"),
            ("upstream.http2", "true\nstate_dir = '/etc'"),
            ("repos.a.upstreams = ['http://example.org']\nstate_dir = '/etc'\n#.aliases", "[]"),
        ] {
            let values = [(key, value), ("prefetch.enabled", "true")].map(|(key, it)| (key.into(), Some(it.into())));
            let copy = SiteSettings { values: values.into() }.copy_for(&load_files("", "")).unwrap();
            assert_eq!((copy.toml.as_str(), copy.notes.len()), ("prefetch.enabled = true\n", 1), "{key}");
        }
    }
}
