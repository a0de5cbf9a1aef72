//! Reads the proxy and the repositories that this machine's own programs use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::net::ToSocketAddrs;
use std::path::Path;

use imirror_base::config::units::DEFAULT_HTTP_PROXY_PORT;
use imirror_base::config::{PROXY_VARIABLES, ParentProxy, ProcessEnvironment};
use imirror_common::proxy_url::ProxyUrl;
use imirror_content::Url;

use super::command_output;
use super::dnf_settings::DnfSettings;

// These are the sources of proxy settings, with the names that they have in messages.
pub(super) const APT: &str = "apt";
pub(super) const DNF: &str = "dnf";
pub(super) const ENVIRONMENT: &str = "the environment";
pub(super) const ENVIRONMENT_FILE: &str = "/etc/environment";

const APT_DEFAULT_PROXY_PORT: u16 = 80;

/// The files, and the directories of files, that list the repositories of package managers other than dnf.
const SOURCE_LISTS: [&str; 4] =
    ["/etc/apt/sources.list", "/etc/apt/sources.list.d", "/etc/zypp/repos.d", "/etc/pacman.conf"];

/// The texts that precede the path of a local mirror list in the sources of apt, of dnf and zypper, and of pacman.
const MIRROR_LIST_PREFIXES: [&str; 3] = ["mirror+file:", "mirrorlist=file:", "Include="];

const SOURCE_FILE_BYTES_MAX: u64 = 1 << 20;

/// A mirror list can have hundreds of servers, and a few show whether the machine has direct internet access.
const REPOSITORY_SERVERS_MAX: usize = 8;

/// A proxy in this machine's settings.
pub(in crate::cli) struct MachineProxy {
    /// The variable, file or program that names the proxy.
    pub(in crate::cli) source: String,
    /// The URL, which always has a port.
    pub(super) url: ProxyUrl,
}

impl MachineProxy {
    /// Returns the machine's HTTP proxies. Those of the package managers come first, because they allow the mirrors.
    pub(in crate::cli) fn all() -> Vec<Self> {
        let dnf = DnfSettings::read();
        let environment_file = fs::read_to_string(ENVIRONMENT_FILE).unwrap_or_default();
        let apt = command_output("apt-config", &["shell", "a", "Acquire::http::Proxy", "b", "Acquire::https::Proxy"]);
        let variables = ProcessEnvironment::capture().variables;
        let general =
            Self::parse(&apt.unwrap_or_default(), &dnf.proxy().unwrap_or_default(), &variables, &environment_file);
        Self::or_repository_proxy(general, &dnf.repository_proxy().unwrap_or_default())
    }

    /// A repository's own proxy may reach only that repository, so it counts only on a machine without a `general` one.
    fn or_repository_proxy(general: Vec<Self>, repository_proxy: &str) -> Vec<Self> {
        if general.is_empty() { Self::parse("", repository_proxy, &BTreeMap::new(), "") } else { general }
    }

    /// `apt` is the output of `apt-config shell`. sudo removes the variables, so their file is read as well.
    fn parse(apt: &str, dnf_proxy: &str, variables: &BTreeMap<String, String>, environment_file: &str) -> Vec<Self> {
        let mut proxies = Vec::new();
        let mut add = |source: &str, text: &str, default_port| {
            let url = text.parse::<ProxyUrl>().ok().filter(|url| !url.has_path && url.host != "_none_");
            let url = url.map(|url| ProxyUrl { port: Some(url.port_or(default_port)), ..url });
            proxies.extend(url.map(|url| Self { source: source.into(), url }));
        };
        // apt also accepts the words DIRECT and false.
        for text in assignments(apt).into_values().filter(|text| text.contains("://")) {
            add(APT, &text, APT_DEFAULT_PROXY_PORT);
        }
        add(DNF, dnf_proxy, DEFAULT_HTTP_PROXY_PORT);
        for (source, variables) in [(ENVIRONMENT, variables), (ENVIRONMENT_FILE, &assignments(environment_file))] {
            for text in PROXY_VARIABLES.iter().filter_map(|name| variables.get(*name)) {
                add(source, text, DEFAULT_HTTP_PROXY_PORT);
            }
        }
        proxies
    }

    pub(in crate::cli) fn address(&self) -> String {
        self.url.address(DEFAULT_HTTP_PROXY_PORT)
    }

    /// Returns whether this proxy is `parent`, possibly under another name.
    pub(super) fn is_same_server(&self, parent: &ParentProxy) -> bool {
        let resolve = |host: &str| Vec::from_iter((host, parent.port).to_socket_addrs().into_iter().flatten());
        let shares_address = || {
            let addresses = resolve(&parent.host);
            resolve(&self.url.host).iter().any(|address| addresses.contains(address))
        };
        self.url.port == Some(parent.port) && (self.url.host == parent.host || shares_address())
    }

    pub(in crate::cli) fn full_url(&self) -> String {
        self.url.to_full_url(DEFAULT_HTTP_PROXY_PORT)
    }

    /// Returns the URL with a placeholder for its login.
    pub(in crate::cli) fn url_for_display(&self) -> String {
        let login = self.url.login.as_ref().map(|_| "USER:PASSWORD".into());
        ProxyUrl { login, ..self.url.clone() }.to_full_url(DEFAULT_HTTP_PROXY_PORT)
    }
}

/// Parses lines of the form `NAME=VALUE`, with the quotes of a shell.
pub(super) fn assignments(text: &str) -> BTreeMap<String, String> {
    let words = text.lines().filter_map(shlex::split).flatten();
    words.filter_map(|word| word.split_once('=').map(|(name, value)| (name.into(), value.into()))).collect()
}

/// Returns the top-level URL of each server from which this machine gets packages.
pub(in crate::cli) fn repository_servers() -> Vec<Url> {
    let files = SOURCE_LISTS.into_iter().map(Path::new).flat_map(|path| {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).chain([path.to_owned()])
    });
    let mut sources: Vec<String> = files.filter_map(|file| read_source_file(&file)).collect();
    sources.extend(DnfSettings::read().urls().map(|url| format!("mirrorlist={url}")));
    let sources = sources.join("\n");
    let mirror_lists = local_mirror_lists(&sources).into_iter().filter_map(|path| read_source_file(Path::new(&path)));
    servers_in(&mirror_lists.fold(sources.clone(), |text, list| text + "\n" + &list))
}

fn read_source_file(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    std::io::read_to_string(fs::File::open(path).ok()?.take(SOURCE_FILE_BYTES_MAX)).ok()
}

/// Returns the paths of the mirror lists that `sources` name.
fn local_mirror_lists(sources: &str) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for line in sources.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let line = Vec::from_iter(line.split('=').map(str::trim)).join("=");
        for word in line.split_whitespace() {
            let path = MIRROR_LIST_PREFIXES.iter().find_map(|prefix| word.strip_prefix(prefix));
            paths.extend(path.map(|path| format!("/{}", path.trim_start_matches('/'))));
        }
    }
    paths
}

pub(super) fn servers_in(sources: &str) -> Vec<Url> {
    let lines = sources.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut servers = Vec::new();
    for (scheme, rest) in lines.flat_map(|line| line.split([' ', '\t', '='])).filter_map(|word| word.split_once("://"))
    {
        let server = rest.split('/').next().and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
        let scheme = scheme.trim_start_matches("mirror+");
        let url = Url::parse(&format!("{scheme}://{server}/")).ok();
        servers.extend(url.filter(|url| !servers.contains(url) && servers.len() < REPOSITORY_SERVERS_MAX));
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_found_in_the_settings_of_apt_and_dnf_and_in_the_environment() {
        let proxies = MachineProxy::parse(
            "a='http://apt.example.org/'\nb='DIRECT'\n",
            "http://ann:a%40b@dnf.example.org:3128",
            &[("all_proxy".into(), "socks5://example.org".into()), ("https_proxy".into(), "example.net".into())].into(),
            "# http_proxy=http://old.example.org\nexport http_proxy=\"http://file.example.org:8080\"\n",
        );
        assert_eq!(
            Vec::from_iter(proxies.iter().map(MachineProxy::full_url)),
            [
                "http://apt.example.org:80",
                "http://ann:a%40b@dnf.example.org:3128",
                "http://example.net:1080",
                "http://file.example.org:8080"
            ]
        );
        assert_eq!(proxies[1].url_for_display(), "http://USER:PASSWORD@dnf.example.org:3128");
        assert!(MachineProxy::parse("", "_none_", &BTreeMap::new(), "http_proxy=").is_empty());
    }

    #[test]
    fn proxy_of_one_repository_does_not_replace_that_of_the_machine() {
        for (file, expected) in [("http_proxy=example.org:1", "http://example.org:1"), ("", "http://example.net:2")] {
            let general = MachineProxy::parse("", "", &BTreeMap::new(), file);
            let proxies = MachineProxy::or_repository_proxy(general, "http://example.net:2");
            assert_eq!(Vec::from_iter(proxies.iter().map(MachineProxy::full_url)), [expected]);
        }
    }

    #[test]
    fn mirror_list_can_be_in_any_file_or_on_a_server() {
        let sources = "deb [arch=amd64] mirror+file:/a stable main\nURIs: mirror+file:///b\n# deb mirror+file:/old x y\n\
                       mirrorlist = file:///c\ngpgkey=file:///key\nInclude = /d\ndeb mirror+http://example.org/list x y";
        assert_eq!(Vec::from_iter(local_mirror_lists(sources)), ["/a", "/b", "/c", "/d"]);
        assert_eq!(Vec::from_iter(servers_in(sources).iter().map(ToString::to_string)), ["http://example.org/"]);
    }

    #[test]
    fn each_server_of_the_sources_is_listed_once() {
        let sources = "deb http://ann:x@example.org/a b c\n# deb http://old.example.org\nURIs: http://example.org/b\n\
                       baseurl=https://example.net/$releasever\ngpgkey=file:///etc/key";
        let servers = Vec::from_iter(servers_in(sources).iter().map(ToString::to_string));
        assert_eq!(servers, ["http://example.org/", "https://example.net/"]);
    }
}
