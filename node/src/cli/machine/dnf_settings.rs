//! Reads the proxy and the repositories from the settings of dnf 4 and dnf5.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use imirror_base::config::units::DEFAULT_HTTP_PROXY_PORT;
use imirror_common::proxy_url::ProxyUrl;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

const DROP_IN_DIRS: [&str; 2] = ["usr/share/dnf5/libdnf.conf.d", "etc/dnf/libdnf5.conf.d"];
const OVERRIDE_DIRS: [&str; 2] = ["usr/share/dnf5/repos.override.d", "etc/dnf/repos.override.d"];
const DEFAULT_REPOSDIR: &str = "/etc/yum.repos.d,/etc/yum/repos.d,/etc/distro.repos.d,/usr/share/dnf5/repos.d";

/// The values of `proxy` that turn it off.
const NO_PROXY: [&str; 2] = ["", "_none_"];

pub(super) struct DnfSettings {
    main: BTreeMap<String, String>,
    enabled_repositories: Vec<Section>,
}

pub(in crate::cli) struct Section {
    name: String,
    pub(in crate::cli) options: BTreeMap<String, String>,
    /// The number of the line that sets `baseurl`.
    pub(in crate::cli) baseurl_line: usize,
}

impl DnfSettings {
    pub(super) fn read() -> Self {
        Self::read_under(Path::new("/"))
    }

    fn read_under(root: &Path) -> Self {
        let sections =
            read_dirs(root, &DROP_IN_DIRS, "conf").into_iter().chain(read_file(&root.join("etc/dnf/dnf.conf")));
        let (main, mut repositories): (Vec<_>, Vec<_>) = sections.partition(|section| section.name == "main");
        let main: BTreeMap<_, _> = main.into_iter().flat_map(|section| section.options).collect();

        let dirs = main.get("reposdir").map_or(DEFAULT_REPOSDIR, String::as_str).split([',', ' ']);
        for dir in dirs.filter_map(|dir| dir.strip_prefix('/')) {
            repositories.extend(read_dirs(root, &[dir], "repo"));
        }
        for Section { name: pattern, options, .. } in read_dirs(root, &OVERRIDE_DIRS, "repo") {
            for repository in repositories.iter_mut().filter(|it| it.matches(&pattern)) {
                repository.options.extend(options.clone());
            }
        }
        repositories.retain(Section::is_enabled);
        Self { main, enabled_repositories: repositories }
    }

    /// Returns the URL of the proxy in `[main]`.
    pub(super) fn proxy(&self) -> Option<String> {
        self.proxy_in(&self.main)
    }

    /// Returns the URL of the first proxy that a repository sets for itself, as all of subscription-manager's do.
    pub(super) fn repository_proxy(&self) -> Option<String> {
        self.enabled_repositories.iter().find_map(|repository| self.proxy_in(&repository.options))
    }

    /// The URL includes the login unless that is not UTF-8. The proxy test then asks for it.
    fn proxy_in(&self, options: &BTreeMap<String, String>) -> Option<String> {
        let proxy = options.get("proxy").filter(|proxy| !NO_PROXY.contains(&proxy.as_str()))?;
        let option = |name: &str| options.get(name).or_else(|| self.main.get(name));

        let mut url: ProxyUrl = proxy.parse().ok()?;
        let encoded = |name: &str| Some(utf8_percent_encode(option(name)?, NON_ALPHANUMERIC).to_string());
        if let Some(user) = encoded("proxy_username").filter(|user| !user.is_empty()) {
            url.login = Some(format!("{user}:{}", encoded("proxy_password").unwrap_or_default()));
        }
        let is_altered = |name: &str| option(name).is_some_and(|it| it.contains(char::REPLACEMENT_CHARACTER));
        url.login.take_if(|_| ["proxy", "proxy_username", "proxy_password"].into_iter().any(is_altered));
        Some(url.to_full_url(DEFAULT_HTTP_PROXY_PORT))
    }

    /// Returns the URLs of all repositories.
    pub(super) fn urls(&self) -> impl Iterator<Item = &str> {
        self.enabled_repositories.iter().flat_map(Section::urls)
    }

    /// Returns the URLs of the repositories that turn off the proxy.
    pub(super) fn direct_urls(&self) -> impl Iterator<Item = &str> {
        self.enabled_repositories.iter().filter(|it| it.has_value("proxy", &NO_PROXY)).flat_map(Section::urls)
    }
}

impl Section {
    pub(in crate::cli) fn is_enabled(&self) -> bool {
        !self.has_value("enabled", &["0", "false", "no", "off"])
    }

    pub(in crate::cli) fn list(&self, key: &str) -> impl Iterator<Item = &str> {
        self.options.get(key).into_iter().flat_map(|value| value.split([',', ' '])).filter(|item| !item.is_empty())
    }

    fn has_value(&self, key: &str, values: &[&str]) -> bool {
        self.options.get(key).is_some_and(|value| values.contains(&value.to_ascii_lowercase().as_str()))
    }

    /// `pattern` can have one `*`.
    fn matches(&self, pattern: &str) -> bool {
        let Some((start, end)) = pattern.split_once('*') else { return self.name == pattern };
        self.name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
    }

    /// Omits `gpgkey`, which often still names the distribution's server after the packages have moved to another.
    fn urls(&self) -> impl Iterator<Item = &str> {
        ["baseurl", "metalink", "mirrorlist"].into_iter().flat_map(|key| self.list(key))
    }
}

/// Reads files in the order of their names. A file hides one with the same name in an earlier directory.
fn read_dirs(root: &Path, dirs: &[&str], extension: &str) -> Vec<Section> {
    let entries = dirs.iter().flat_map(|dir| fs::read_dir(root.join(dir))).flatten().flatten();
    let mut files: BTreeMap<_, _> = entries.map(|entry| (entry.file_name(), entry.path())).collect();
    files.retain(|_, path| path.extension().is_some_and(|it| it == extension));
    files.values().flat_map(|path| read_file(path)).collect()
}

fn read_file(path: &Path) -> Vec<Section> {
    parse_sections(&String::from_utf8_lossy(&fs::read(path).unwrap_or_default()))
}

/// Parses one file, or several that follow each other.
pub(in crate::cli) fn parse_sections(text: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let mut key = "";
    for (number, line) in (1..).zip(text.lines().map(|line| line.trim_start_matches('\u{feff}'))) {
        if line.trim_ascii_start().starts_with(['#', ';']) {
            continue;
        }
        if let Some((name, _)) = line.trim_ascii_start().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push(Section { name: name.into(), options: BTreeMap::new(), baseurl_line: 0 });
            continue;
        }
        let Some(Section { options, baseurl_line, .. }) = sections.last_mut() else { continue };
        if line.starts_with([' ', '\t'])
            && let Some(value) = options.get_mut(key)
        {
            let continuation = line.trim_ascii();
            if !value.is_empty() && !continuation.is_empty() {
                value.push(' ');
            }
            value.push_str(continuation);
        } else if let Some((name, value)) = line.split_once('=') {
            key = name.trim_ascii();
            options.insert(key.into(), value.trim_ascii().into());
            if key == "baseurl" {
                *baseurl_line = number;
            }
        }
    }

    // Quotes can enclose several lines.
    for value in sections.iter_mut().flat_map(|section| section.options.values_mut()) {
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        if let Some(unquoted) = unquoted {
            *value = unquoted.to_owned();
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_that_is_not_utf8_is_omitted_instead_of_altered() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc/dnf")).unwrap();
        let text = b"[main]\nproxy=http://example.org:3128\nproxy_username=ann\nproxy_password=s\xe9same";
        fs::write(root.path().join("etc/dnf/dnf.conf"), text).unwrap();
        assert!(!DnfSettings::read_under(root.path()).proxy().unwrap().contains('@'));
    }

    #[test]
    fn proxy_and_sources_of_enabled_repositories_are_read_from_all_directories() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("usr/share/dnf5/libdnf.conf.d/a.conf", "[main]\nproxy = http://example.org:3128\nproxy_username=joe"),
            ("etc/dnf/dnf.conf", "[main]\nproxy_username=ann\nproxy_password='a@b'\n[x]\nproxy=_none_"),
            ("etc/yum.repos.d/a.repo", "[a]\nbaseurl=http://a,\n http://b\ngpgkey=http://k\n http://l\nproxy = _none_"),
            ("etc/yum.repos.d/a.repo.rpmsave", "[old]\nbaseurl=http://old"),
            ("usr/share/dnf5/repos.d/c.repo", "[c]\nmetalink=http://c\n#proxy=\n[c-debug]\nbaseurl=http://d\nproxy="),
            ("etc/dnf/repos.override.d/a.repo", "[*-debug]\nenabled=False"),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let settings = DnfSettings::read_under(root.path());
        assert_eq!(settings.proxy().unwrap(), "http://ann:a%40b@example.org:3128");
        assert_eq!(Vec::from_iter(settings.urls()), ["http://a", "http://b", "http://c"]);
        assert_eq!(Vec::from_iter(settings.direct_urls()), ["http://a", "http://b"]);
    }

    #[test]
    fn proxy_of_an_enabled_repository_is_found_with_its_login() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc/dnf")).unwrap();
        let repositories = "[off]\nenabled=0\nproxy=http://example.org:1\n[direct]\nproxy=_none_\n\
                            [os]\nproxy = http://example.org:2\nproxy_username = ann\nproxy_password = a\n";
        fs::write(root.path().join("etc/dnf/dnf.conf"), repositories).unwrap();
        let settings = DnfSettings::read_under(root.path());
        assert_eq!(settings.proxy(), None);
        assert_eq!(settings.repository_proxy().unwrap(), "http://ann:a@example.org:2");
    }
}
