//! Converts apt-cacher-ng's settings into a node's, and names every setting that is not carried over.

use std::collections::BTreeSet;
use std::path::Path;

use imirror_common::proxy_url::ProxyUrl;
use toml::{Table, Value};

use super::settings::Settings;
use super::tunnel_pattern;
use crate::config::{self, units};

/// The remapping rules that apt-cacher-ng is installed with. They are carried over only if they have been used or
/// have been given backends.
const PACKAGED_RULES: [&str; 11] =
    ["alxrep", "cygwin", "debrep", "epel", "fedora", "gentoo", "klxrep", "secdeb", "sfnet", "slrep", "uburep"];

/// The options that the steps take into account.
const CONVERTED_OPTIONS: [&str; 5] = ["cachedir", "maxdlspeed", "passthroughpattern", "proxy", "supportdir"];

/// The default of `PassThroughPattern`, from `acng.conf`.
const DEFAULT_TUNNEL_PATTERN: &str = r"^(bugs\.debian\.org|changelogs\.ubuntu\.com):443$";

/// The port that apt-cacher-ng assumes for an `http://` proxy.
const DEFAULT_PROXY_PORT: u16 = 80;

/// Lists are wrapped at this width, because a rule can have hundreds of mirrors.
const LINE_WIDTH: usize = 160;

/// A node's configuration, and notes about the settings that need the operator's attention.
pub(super) struct Conversion {
    pub(super) toml: String,
    pub(super) notes: Vec<String>,
}

impl Conversion {
    pub(super) fn of(settings: &Settings) -> Self {
        let mut converter = Converter { settings, config: Table::new(), notes: Vec::new(), dropped: BTreeSet::new() };
        converter.convert_upstream();
        converter.convert_restrictions();
        settings.rules.iter().for_each(|(rule, lines)| converter.convert_rule(rule, lines));
        let Converter { config, mut notes, mut dropped, .. } = converter;
        if let Some(addresses) = settings.option("bindaddress") {
            notes.push(format!("apt-cacher-ng listens only on {addresses}. To restrict the node too, set `listen`."));
        }
        // Only the names are shown, because a value can be a password.
        let others = settings.options.iter().filter(|(key, _)| !CONVERTED_OPTIONS.contains(&key.as_str()));
        dropped.extend(others.map(|(_, (name, _))| name.clone()));
        if !dropped.is_empty() {
            notes.push(format!("These options are not carried over: {}.", Vec::from_iter(dropped).join(", ")));
        }
        Self { toml: config.to_string().lines().filter(|line| !line.is_empty()).map(wrap_list).collect(), notes }
    }
}

struct Converter<'a> {
    settings: &'a Settings,
    config: Table,
    notes: Vec<String>,
    /// The names of the options that are not carried over.
    dropped: BTreeSet<String>,
}

impl Converter<'_> {
    /// Sets the key that replaces `option`. If a node would refuse the value, reports the option as dropped instead.
    fn set(&mut self, option: &str, section: &str, key: &str, value: impl Into<Value>) {
        let mut config = self.config.clone();
        if let Value::Table(section) = config.entry(section).or_insert(Table::new().into()) {
            section.insert(key.into(), value.into());
        }
        match config::is_valid_toml(&config.to_string()) {
            true => self.config = config,
            false => _ = self.dropped.insert(format!("{option} (not valid as `{section}.{key}`)")),
        }
    }

    fn convert_upstream(&mut self) {
        match self.settings.option("proxy").map(str::parse::<ProxyUrl>) {
            Some(Ok(proxy)) => {
                self.set("Proxy", "upstream", "proxy", proxy.to_full_url(DEFAULT_PROXY_PORT));
            }
            Some(Err(error)) => {
                self.notes.push(format!("Proxy {error}. Set `[upstream] proxy`, or the node will connect directly."));
            }
            None => {}
        }
        if let Some(rate) = self.settings.option("maxdlspeed").filter(|rate| *rate != "0") {
            self.set("MaxDlSpeed", "upstream", "rate_limit", format!("{rate}KiB/s"));
        }
    }

    /// Makes the node refuse the requests and tunnels that apt-cacher-ng refuses.
    fn convert_restrictions(&mut self) {
        let file_patterns = ["pfilepattern", "pfilepatternex", "vfilepattern", "vfilepatternex"];
        let matches_all = |pattern: &str| matches!(pattern.trim_matches(['^', '$', '(', ')']), "." | ".*" | ".+");
        if !file_patterns.iter().filter_map(|name| self.settings.option(name)).any(matches_all) {
            self.set("PFilePattern", "clients", "repositories_only", true);
            self.notes.push(
                "Like apt-cacher-ng, the node will refuse web pages. For a general proxy, remove [clients].".into(),
            );
        }
        let pattern = self.settings.option("passthroughpattern").unwrap_or(DEFAULT_TUNNEL_PATTERN);
        let destinations = tunnel_pattern::destinations(pattern).unwrap_or_else(|| {
            self.notes.push(
                "PassThroughPattern is not a simple list of hosts, so it is not carried over, and all tunnels will be \
                 refused. Add its hosts to `connect_hosts` and its ports to `connect_ports`."
                    .into(),
            );
            Vec::new()
        });
        if destinations.iter().any(|(_, port)| port.is_none()) {
            self.notes.push("PassThroughPattern allows any port. Add those that you need to `connect_ports`.".into());
        }
        let (hosts, ports): (BTreeSet<_>, BTreeSet<_>) =
            destinations.into_iter().map(|(host, port)| (host, i64::from(port.unwrap_or(443)))).unzip();
        self.set("PassThroughPattern", "clients", "connect_hosts", Vec::from_iter(hosts));
        self.set("PassThroughPattern", "clients", "connect_ports", Vec::from_iter(ports));
    }

    /// Converts the lines `REQUESTED URLS ; BACKENDS ; FLAGS` of one rule into named repositories.
    fn convert_rule(&mut self, rule: &str, lines: &[String]) {
        let (settings, option) = (self.settings, format!("Remap-{rule}"));
        let words =
            |field| lines.iter().filter_map(move |line| line.split(';').nth(field)).flat_map(str::split_whitespace);
        if words(2).next().is_some() {
            self.dropped.insert(format!("the flags of {option}"));
        }
        // A rule without backends only merges the caches of mirrors, which a node does by itself.
        if words(1).next().is_none() {
            return;
        }
        let is_used =
            Path::new(settings.cache_dir()).join(rule).is_dir() || words(1).any(|word| settings.is_own_list(word));
        if PACKAGED_RULES.contains(&rule) && !is_used {
            self.dropped.insert(format!("{option} (never used)"));
            return;
        }
        let upstreams = self.base_urls(&option, words(1));
        let mut aliases = self.base_urls(&option, words(0).filter(|word| !word.starts_with('/')));
        aliases.retain(|alias| !upstreams.contains(alias));
        let paths = words(0).filter(|word| word.starts_with('/')).map(|path| path.trim_matches('/').to_owned());
        let (mut names, invalid): (Vec<_>, Vec<_>) = paths.partition(|name| units::is_repo_name(name));
        self.dropped.extend(invalid.iter().map(|name| format!("/{name} in {option} (not a valid repository name)")));
        if names.is_empty() {
            names.push(rule.replace('.', "-"));
        }
        for name in names {
            let mut repo = Table::from_iter([("upstreams".into(), upstreams.clone().into())]);
            if !aliases.is_empty() {
                repo.insert("aliases".into(), std::mem::take(&mut aliases).into());
            }
            self.set(&option, "repos", &name, repo);
        }
    }

    /// Returns the distinct base URLs that the `words` of the rule `option` stand for.
    fn base_urls<'w>(&mut self, option: &str, words: impl Iterator<Item = &'w str>) -> Vec<String> {
        let mut bases = Vec::new();
        for word in words {
            let urls = self.settings.urls(word);
            self.dropped.extend(urls.is_empty().then(|| format!("{word} in {option} (no URLs found)")));
            for url in urls {
                match units::parse_base_url(&url) {
                    Some(base) if bases.contains(&base) => {}
                    Some(base) => bases.push(base),
                    None => _ = self.dropped.insert(format!("a URL in {option} (it has a password or is malformed)")),
                }
            }
        }
        bases
    }
}

/// Breaks a line of TOML between the strings of a list, and ends it with a newline.
fn wrap_list(line: &str) -> String {
    let (mut text, mut width) = (String::new(), 0);
    for item in line.split_inclusive("\",") {
        if width > 0 && width + item.len() > LINE_WIDTH {
            text.push('\n');
            width = 0;
        }
        text += item;
        width += item.len();
    }
    text + "\n"
}
