//! The settings that belong to a site: which of them a server reveals to other members, and which of those another
//! server takes over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imirror_common::url::Url;
use serde::{Deserialize, Serialize};

use super::environment::has_exceptions_from_variable;
use super::raw::{RawSettings, toml_line};
use super::secrets::is_secret;
use super::{Config, KeyScope, LoadedConfig, is_valid_toml, keys, no_proxy};

/// A server's site-wide keys that do not have their default, each with its value in TOML syntax. Nodes of all versions
/// exchange this as JSON. A value is `None` if it is withheld: it is a secret, which every workstation could request,
/// or it is right only for this machine.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SiteSettings {
    values: BTreeMap<String, Option<String>>,
    /// The server's name.
    #[serde(default)]
    pub name: String,
    /// The keys and sections in which the server deliberately differs, so that it does not know the site's values.
    #[serde(default)]
    own: Vec<String>,
    /// Always true. A node of 0.15.0 would otherwise keep its copy of `upstream.no_proxy`.
    #[serde(default)]
    supports_no_proxy: bool,
    /// Whether the server is in front of a central proxy.
    #[serde(default)]
    pub has_central_proxy: bool,
    /// The names of the server's logins, which are never copied.
    #[serde(default)]
    logins: Vec<String>,
    /// The site-wide keys that are set on this machine, where a copy would not change them.
    #[serde(skip)]
    pub local: BTreeSet<String>,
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
        let mut site =
            Self { name: config.name.clone(), own: config.own_settings(), supports_no_proxy: true, ..Self::default() };
        site.has_central_proxy = config.central_proxy.address.is_some();
        site.logins = config.logins.keys().cloned().collect();
        for (key, setting) in raw.settings.iter().filter(|(key, _)| is_site_wide(key)) {
            site.local.extend(setting.origin.is_administrator().then(|| key.clone()));
            let depends_on_machine = match (key.as_str(), &setting.value) {
                (_, value) if defaults.get(key).is_some_and(|default| default.value == *value) => continue,
                // The variable `no_proxy` belongs to the machine, so it is withheld together with its proxy. Earlier
                // versions do the same, and therefore have the same fingerprints.
                (no_proxy::KEY, _) if has_exceptions_from_variable(raw) => continue,
                ("upstream.proxy", _) => {
                    let Some(proxy) = &config.upstream.proxy else { continue };
                    is_loopback(&proxy.host) || has_exceptions_from_variable(raw)
                }
                (_, value) => value.texts().iter().any(|it| Url::parse(it).is_ok_and(|url| is_loopback(url.host()))),
            };
            let is_withheld =
                depends_on_machine || is_secret(key, &setting.value) || keys::is_covered_by(key, &site.own);
            site.values.insert(key.clone(), (!is_withheld).then(|| setting.value.to_string()));
        }
        site
    }

    /// Returns whether `key` has a value that other servers cannot copy.
    pub fn is_withheld(&self, key: &str) -> bool {
        self.values.get(key).is_some_and(Option::is_none)
    }

    /// Returns whether the administrator has made no choice about `key` for this server.
    pub fn has_default(&self, key: &str) -> bool {
        !self.values.contains_key(key) && !self.local.contains(key) && !keys::is_covered_by(key, &self.own)
    }

    /// Returns the keys with which `other` refuses clients or requests, and for which this server has the default. A
    /// deliberate difference on either server does not count.
    pub fn missing_restrictions(&self, other: &Self) -> Vec<String> {
        let values = other.values.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        values
            .filter(|(key, value)| self.has_default(key) && is_restriction(key, value))
            .map(|(key, _)| key.clone())
            .collect()
    }

    /// Returns a short hash of each value, by which servers compare their settings.
    pub fn fingerprints(&self) -> BTreeMap<String, String> {
        self.values.iter().map(|(key, value)| (key.clone(), Self::fingerprint(value.as_deref()))).collect()
    }

    /// Returns the fingerprint of a value. All withheld values look alike.
    pub fn fingerprint(value: Option<&str>) -> String {
        blake3::hash(value.unwrap_or_default().as_bytes()).to_hex()[..8].to_owned()
    }

    /// Decides which of these settings the machine with the configuration `own` takes over. A setting that cannot be
    /// copied keeps the value of an earlier copy. Returns `None` if the result would make that configuration invalid.
    pub fn copy_for(&self, own: &LoadedConfig) -> Option<SettingsCopy> {
        let mut copy = SettingsCopy::default();
        let mut uncopied = self.own.clone();
        let (known, unknown): (Vec<_>, Vec<_>) = self.values.iter().partition(|(key, _)| is_site_wide(key));
        let unsupported = |name: &str| {
            format!("Not copied: this version of imirror does not support the site's `{name}`. Upgrade this node.")
        };
        copy.notes.extend(unknown.iter().map(|(key, _)| unsupported(key)));
        copy.notes.extend(self.own.iter().map(|name| {
            format!("Not copied: {} has its own `{name}`. If the site sets it, copy from another server.", self.name)
        }));
        for name in self.logins.iter().filter(|name| !own.config.logins.contains_key(*name)) {
            copy.notes.push(format!(
                "Not copied: the login `{name}` of {}. This server's clients download those files from the vendor until \
                 you run `sudo imirror login add {name}` here.",
                self.name
            ));
        }
        let own_settings = own.config.own_settings();
        let mut copied = Vec::new();
        for settings in known.chunk_by(|a, b| unit_of(a.0) == unit_of(b.0)) {
            let unit = unit_of(settings[0].0);
            let is_own =
                |key: &str| own.sources.is_set_by_administrator(key) || keys::is_covered_by(key, &own_settings);
            let lines: Option<String> = settings.iter().map(|(key, value)| toml_line(key, value.as_ref()?)).collect();
            if ["", ".upstreams", ".metalink"].iter().any(|key| is_own(&format!("{unit}{key}"))) {
                copy.notes.push(format!("Not copied: this machine keeps its own `{unit}`."));
            } else if let Some(lines) = lines.filter(|lines| is_valid_toml(lines)) {
                copy.toml += &lines;
                copied.push(unit);
                if let Some(Some(path)) = self.values.get(&format!("{unit}.keyring")) {
                    copy.notes.push(format!(
                        "Copy the file {path} manually. Without it, this node serves no metadata of `{unit}`."
                    ));
                }
            } else if !keys::is_covered_by(unit, &self.own) {
                uncopied.push(unit.into());
                let is_withheld = settings.iter().any(|(_, value)| value.is_none());
                copy.notes.push(if is_withheld { SettingsCopy::manual_setting_note(unit) } else { unsupported(unit) });
            }
        }
        copy.toml +=
            &own.sources.copied_lines(|key| keys::is_covered_by(key, &uncopied) && !copied.contains(&unit_of(key)));
        own.sources.is_valid_with_copied_settings(&copy.toml).then_some(copy)
    }
}

impl SettingsCopy {
    /// Returns the note about a setting that the other server has withheld.
    pub fn manual_setting_note(name: &str) -> String {
        let example =
            if name == "upstream.proxy" { " For the service, run `sudo imirror install --proxy URL`." } else { "" };
        format!("Set `{name}` manually, because it contains a secret or depends on the other machine.{example}")
    }
}

/// Returns whether `value`, which is in TOML syntax, refuses something that the key's default permits.
fn is_restriction(key: &str, value: &str) -> bool {
    let Ok(table) = format!("value = {value}").parse::<toml::Table>() else { return false };
    let Some(value) = table.get("value") else { return false };
    let entries = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    let has = |text: &str| entries.iter().any(|it| it.as_str().map_or_else(|| it.to_string() == text, |it| it == text));
    match key {
        "clients.allow" => !has("private") && !has("0.0.0.0/0"),
        "clients.connect_ports" => !has("443") || !has("8443"),
        "clients.connect_hosts" | "upstream.hosts" => !entries.is_empty() && !has("*"),
        "clients.repositories_only" => has("true"),
        _ => false,
    }
}

fn is_site_wide(key: &str) -> bool {
    keys::find_key(key).is_some_and(|key| key.scope == KeyScope::Site)
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the name of the settings that are copied together with `key`: its repository, or else the key alone.
fn unit_of(key: &str) -> &str {
    if !key.starts_with("repos.") {
        return key;
    }
    key.rsplit_once('.').map_or(key, |(repo, _)| repo)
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
    fn restriction_is_missing_only_where_the_default_permits_more() {
        let restricted = "clients.allow = ['10.0.0.0/24']";
        for (own, other, is_missing) in [
            ("", restricted, true),
            ("", "clients.repositories_only = true", true),
            ("", "clients.connect_ports = [443]", true),
            ("", "upstream.hosts = ['example.org']", true),
            ("", "clients.allow = ['private', '192.0.2.0/24']", false),
            ("", "clients.connect_ports = [22, 443, 8443]", false),
            ("", "clients.connect_hosts = ['*']", false),
            ("", "clients.repositories_only = true\nsite.own_settings = ['clients']", false),
            ("clients.allow = ['10.0.1.0/24']", restricted, false),
            ("clients.allow = ['private']", restricted, false),
            ("site.own_settings = ['clients.allow']", restricted, false),
        ] {
            let missing = load_files(own, "").site_settings.missing_restrictions(&load_files(other, "").site_settings);
            assert_eq!(!missing.is_empty(), is_missing, "{own:?} beside {other:?}");
        }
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
    fn setting_that_cannot_be_copied_keeps_its_earlier_value() {
        let earlier = "repos.a.upstreams = [\"http://example.org\"]\nupstream.proxy = \"example.org:3128\"\n";
        for (first, expected, notes) in [
            ("upstream.proxy = 'ann:sesame@example.org'\nrepos.a.upstreams = ['http://[::1]:8080']", earlier, 2),
            ("upstream.proxy = 'example.net'\nsite.own_settings = ['upstream.proxy', 'repos']", earlier, 2),
            ("upstream.uplink = false\nrepos.a.metalink = 'http://localhost/list'", earlier, 3),
            ("", "", 0),
        ] {
            let sent = serde_json::to_string(&load_files(first, "").site_settings).unwrap();
            assert!(!sent.contains("example.net"), "an earlier version would copy it: {sent}");
            let copy = serde_json::from_str::<SiteSettings>(&sent).unwrap().copy_for(&load_files("", earlier)).unwrap();
            assert_eq!((copy.toml.as_str(), copy.notes.len()), (expected, notes), "{first}");
        }
    }

    #[test]
    fn exceptions_are_copied_without_the_password() {
        let copied = "upstream.no_proxy = [\"example.org\", \"localhost\"]\n";
        let first = "upstream.proxy = 'ann:sesame@example.org'\nupstream.no_proxy = 'example.org, localhost'";
        assert_eq!(load_files(first, "").site_settings.copy_for(&load_files("", "")).unwrap().toml, copied);
        assert_eq!(load_files("", "").site_settings.copy_for(&load_files("", copied)).unwrap().toml, "");
    }

    #[test]
    fn workstation_ignores_what_it_has_copied_as_a_server() {
        let copied =
            "clients.allow = ['192.0.2.0/24']\nupstream.http2 = false\nrepos.a.metalink = 'http://example.org'";
        let config = load_files("role = 'workstation'", copied).config;
        assert!(!config.clients.permits([192, 0, 2, 1].into()) && config.upstream.http2 && config.repos.is_empty());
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
            let copy =
                SiteSettings { values: values.into(), ..Default::default() }.copy_for(&load_files("", "")).unwrap();
            assert_eq!((copy.toml.as_str(), copy.notes.len()), ("prefetch.enabled = true\n", 1), "{key}");
        }
    }
}
