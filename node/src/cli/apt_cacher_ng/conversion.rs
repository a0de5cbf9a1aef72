//! Converts apt-cacher-ng's settings into a node's, and names every setting that is not carried over.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;

use imirror_base::config::{self, units};
use imirror_common::proxy_url::ProxyUrl;
use imirror_content::Url;
use toml::{Table, Value};

use super::settings::Settings;
use super::tunnel_pattern;

/// The remapping rules that apt-cacher-ng is installed with. They are carried over only if they have been used or
/// have been given backends.
const PACKAGED_RULES: [&str; 11] =
    ["alxrep", "cygwin", "debrep", "epel", "fedora", "gentoo", "klxrep", "secdeb", "sfnet", "slrep", "uburep"];

/// The options that the steps take into account.
const CONVERTED_OPTIONS: [&str; 7] =
    ["bindaddress", "cachedir", "maxdlspeed", "passthroughpattern", "port", "proxy", "supportdir"];

/// The options that select the files that apt-cacher-ng serves.
const FILE_PATTERN_OPTIONS: [&str; 8] = [
    "pfilepattern",
    "pfilepatternex",
    "spfilepattern",
    "spfilepatternex",
    "svfilepattern",
    "svfilepatternex",
    "vfilepattern",
    "vfilepatternex",
];

/// The other options whose loss clients notice, each with the consequence.
const NOTICEABLE_OPTIONS: [(&[&str], &str); 7] = [
    (&["cafile", "capath"], "The node trusts only this machine's certificate authorities."),
    (&["forcemanaged"], "The node serves every repository. To restrict the upstream hosts, set `[upstream] hosts`."),
    (&["localdirs"], "The node does not serve local directories. Publish them with a web server."),
    (&["offlinemode"], "The node contacts upstream. To prevent that, set `[upstream] uplink = false`."),
    (&["nosslchecks"], "The node refuses hosts with an invalid certificate."),
    (&["requestappendix", "useragent"], "A host or proxy that requires these headers will refuse the node."),
    (&["usewrap"], "The node ignores hosts.allow and hosts.deny. To restrict the clients, set `[clients] allow`."),
];

/// The values with which such an option changes nothing for clients: off, the system's certificates, and the manual.
const HARMLESS_VALUES: [&str; 4] =
    ["0", "/etc/ssl/certs", "/etc/ssl/certs/ca-certificates.crt", "acng-doc /usr/share/doc/apt-cacher-ng"];

/// The flag with which a rule bypasses the proxy.
const DIRECT_FLAG: &str = "proxy=";

const DEFAULT_PORT: u16 = 3142;
const UNPRIVILEGED_PORT_MIN: u16 = 1024;

/// The default of `PassThroughPattern`, from `acng.conf`.
const DEFAULT_TUNNEL_PATTERN: &str = r"^(bugs\.debian\.org|changelogs\.ubuntu\.com):443$";

/// The port that apt-cacher-ng assumes for an `http://` proxy.
const DEFAULT_PROXY_PORT: u16 = 80;

/// Lists are wrapped at this width, because a rule can have hundreds of mirrors.
const LINE_WIDTH: usize = 160;

/// A node's configuration, and a report on the settings that it lacks.
#[derive(Default)]
pub(super) struct Conversion {
    pub(super) toml: String,
    /// The differences that clients will notice.
    pub(super) warnings: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Conversion {
    pub(super) fn of(settings: &Settings) -> Self {
        let (config, result, dropped) = Default::default();
        let mut converter = Converter { settings, config, result, dropped, direct_hosts: BTreeSet::new() };
        converter.convert_address();
        converter.convert_upstream();
        converter.convert_restrictions();
        for (rule, lines) in &settings.rules {
            converter.convert_rule(rule, lines);
        }
        if !converter.direct_hosts.is_empty() {
            let hosts = Vec::from_iter(converter.direct_hosts.clone());
            converter.set(DIRECT_FLAG, "upstream", "no_proxy", hosts);
        }
        converter.report_other_options();
        let Converter { config, mut result, dropped, .. } = converter;
        if !dropped.is_empty() {
            result.notes.push(format!("These options are not carried over: {}.", Vec::from_iter(dropped).join(", ")));
        }
        Self { toml: config.to_string().lines().filter(|line| !line.is_empty()).map(wrap_list).collect(), ..result }
    }
}

struct Converter<'a> {
    settings: &'a Settings,
    config: Table,
    result: Conversion,
    /// The names of the options that are not carried over, and that clients will not miss.
    dropped: BTreeSet<String>,
    /// The hosts of the rules that have [`DIRECT_FLAG`].
    direct_hosts: BTreeSet<String>,
}

impl Converter<'_> {
    /// Sets the key that replaces `option`. If a node would refuse the value, reports the option as lost instead.
    fn set(&mut self, option: &str, section: &str, key: &str, value: impl Into<Value>) {
        let mut config = self.config.clone();
        if let Value::Table(section) = config.entry(section).or_insert(Table::new().into()) {
            section.insert(key.into(), value.into());
        }
        if config::is_valid_toml(&config.to_string()) {
            self.config = config;
        } else {
            self.report_loss(option, &format!("It is not valid as `{section}.{key}`."))
        }
    }

    fn report_loss(&mut self, subject: &str, explanation: &str) {
        let warning = format!("{subject} is not carried over. {explanation}");
        if !self.result.warnings.contains(&warning) {
            self.result.warnings.push(warning);
        }
    }

    /// Shows only the names of the options, because a value can be a password.
    fn report_other_options(&mut self) {
        let file_advice = "The node refuses files that it does not recognise as repository content. If clients need \
                           them, set `[clients] repositories_only = false`.";
        let file_patterns = (!self.serves_all_files()).then_some((&FILE_PATTERN_OPTIONS[..], file_advice));
        for (key, (name, value)) in &self.settings.options {
            let loss = NOTICEABLE_OPTIONS.into_iter().chain(file_patterns).find(|(keys, _)| keys.contains(&&**key));
            let is_harmless = value.is_empty() || HARMLESS_VALUES.contains(&&**value);
            if !is_harmless && let Some((_, explanation)) = loss {
                self.report_loss(name, explanation);
            } else if !CONVERTED_OPTIONS.contains(&&**key) {
                self.dropped.insert(name.clone());
            }
        }
    }

    fn convert_address(&mut self) {
        let port = self.settings.option("port").map_or(Some(DEFAULT_PORT), |port| port.parse().ok());
        let port = port.filter(|port| *port != 0).unwrap_or_else(|| {
            self.report_loss("Port", "It is not a valid port, so the node listens on 3142.");
            DEFAULT_PORT
        });
        if port < UNPRIVILEGED_PORT_MIN {
            self.result.warnings.push(format!(
                "Port {port} is privileged, and the service does not run as root. Before you start it, set the kernel \
                 parameter net.ipv4.ip_unprivileged_port_start to {port}."
            ));
        }
        let any = IpAddr::from(Ipv6Addr::UNSPECIFIED);
        let address = self.settings.option("bindaddress").map_or(Ok(any), str::parse).unwrap_or_else(|_| {
            let advice = "It is not a single IP address, so the node listens on all addresses. To restrict the node, \
                          set `listen` or `[clients] allow`.";
            self.report_loss("BindAddress", advice);
            any
        });
        if (address, port) != (any, DEFAULT_PORT) {
            self.config.insert("listen".into(), SocketAddr::new(address, port).to_string().into());
        }
    }

    fn convert_upstream(&mut self) {
        match self.settings.option("proxy").map(str::parse::<ProxyUrl>) {
            Some(Ok(proxy)) => {
                self.set("Proxy", "upstream", "proxy", proxy.to_full_url(DEFAULT_PROXY_PORT));
            }
            Some(Err(error)) => {
                let advice = format!("It {error}. Set `[upstream] proxy`, or the node will connect directly.");
                self.report_loss("Proxy", &advice);
            }
            None => {}
        }
        if let Some(rate) = self.settings.option("maxdlspeed").filter(|rate| *rate != "0") {
            self.set("MaxDlSpeed", "upstream", "rate_limit", format!("{rate}KiB/s"));
        }
    }

    fn serves_all_files(&self) -> bool {
        let matches_all = |pattern: &str| matches!(pattern.trim_matches(['^', '$', '(', ')']), "." | ".*" | ".+");
        FILE_PATTERN_OPTIONS.iter().filter_map(|name| self.settings.option(name)).any(matches_all)
    }

    /// Makes the node refuse the requests and tunnels that apt-cacher-ng refuses.
    fn convert_restrictions(&mut self) {
        if !self.serves_all_files() {
            self.set("PFilePattern", "clients", "repositories_only", true);
            self.result.notes.push(
                "Like apt-cacher-ng, the node will refuse web pages. For a general proxy, remove [clients].".into(),
            );
        }
        let pattern = self.settings.option("passthroughpattern").unwrap_or(DEFAULT_TUNNEL_PATTERN);
        let destinations = tunnel_pattern::destinations(pattern).unwrap_or_else(|| {
            self.report_loss(
                "PassThroughPattern",
                "It is not a simple list of hosts, so all tunnels will be refused. Add its hosts to `connect_hosts` \
                 and its ports to `connect_ports`.",
            );
            Vec::new()
        });
        if destinations.iter().any(|(_, port)| port.is_none()) {
            self.result
                .warnings
                .push("PassThroughPattern allows any port. Add those that you need to `connect_ports`.".into());
        }
        let (hosts, ports): (BTreeSet<_>, BTreeSet<_>) =
            destinations.into_iter().map(|(host, port)| (host, i64::from(port.unwrap_or(443)))).unzip();
        self.set("PassThroughPattern", "clients", "connect_hosts", Vec::from_iter(hosts));
        self.set("PassThroughPattern", "clients", "connect_ports", Vec::from_iter(ports));
    }

    /// Converts the lines `REQUESTED URLS ; BACKENDS ; FLAGS` of one rule into named repositories.
    fn convert_rule(&mut self, rule: &str, lines: &[String]) {
        let settings = self.settings;
        let option = format!("Remap-{rule}");
        let words =
            |field| lines.iter().filter_map(move |line| line.split(';').nth(field)).flat_map(str::split_whitespace);
        if words(2).any(|flag| flag == DIRECT_FLAG) {
            // A rule without backends downloads from the requested URLs.
            let field = usize::from(words(1).next().is_some());
            let urls = self.base_urls(&option, words(field).filter(|word| !word.starts_with('/')));
            self.direct_hosts.extend(urls.iter().filter_map(|url| Some(Url::parse(url).ok()?.host().to_owned())));
        }
        if words(2).any(|flag| flag != DIRECT_FLAG) {
            self.report_loss(&format!("The third field of {option}"), "The node ignores its proxy and other flags.");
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
        for name in invalid {
            self.report_loss(&format!("/{name} in {option}"), "It is not a valid repository name.");
        }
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
            if urls.is_empty() {
                self.report_loss(&format!("{word} in {option}"), "No URLs were found in it.");
            }
            for url in urls {
                match units::parse_base_url(&url) {
                    Some(base) if bases.contains(&base) => {}
                    Some(base) => bases.push(base),
                    None => self.report_loss(&format!("A URL in {option}"), "It has a password or is malformed."),
                }
            }
        }
        bases
    }
}

/// Breaks a line of TOML between the strings of a list, and ends it with a newline.
fn wrap_list(line: &str) -> String {
    let mut text = String::new();
    let mut width = 0;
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
