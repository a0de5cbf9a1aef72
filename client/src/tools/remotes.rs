//! Flatpak and OSTree. The `contenturl` of each remote names a mirror list that starts with the local proxy and
//! continues with the remote's own servers. Summaries, refs and signatures never use `contenturl`.
//!
//! The original `contenturl` is saved under another key, because Flatpak drops comments when it rewrites its file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use imirror_common::privacy::{is_private, is_private_mirror_list};

use super::environment::check_login_proxies;
use super::formats::ini::{Line, LineKind, parse_ini};
use super::machine::{Content, Machine};
use super::plan::{ForeignFileEdit, OwnedFiles, Plan, file_with_owner_marker, proxy_path};
use super::{PROXY_ADDRESS, Tool};

pub(super) const MIRROR_LIST_DIRECTORY: &str = "/etc/ostree/imirror";

const CONTENT_URL_KEY: &str = "contenturl";
const SAVED_CONTENT_URL_KEY: &str = "x-imirror-contenturl";

/// How many servers are copied from upstream's mirror list.
const COPIED_MIRRORS_MAX: usize = 5;

/// The keys that configure the connection to an OSTree remote. The local proxy would ignore them, so a remote that sets
/// one is not cached.
const CONNECTION_KEYS: [&str; 6] =
    ["proxy", "tls-client-cert-path", "tls-ca-path", "metalink", "custom-backend", "xa.authenticator-name"];

pub(super) const FLATPAK: OstreeBasedTool = OstreeBasedTool {
    name: "flatpak",
    configs: "/var/lib/flatpak/repo/config",
    watched: &["/var/lib/flatpak/repo/config"],
};

pub(super) const OSTREE: OstreeBasedTool =
    OstreeBasedTool { name: "ostree", configs: "/etc/ostree/remotes.d/*.conf", watched: &["/etc/ostree/remotes.d"] };

/// Whether to download upstream's mirror lists again. A setup reuses them, because upstream may return other mirrors
/// each time, and a second setup must change nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MirrorListPolicy {
    Reuse,
    Download,
}

pub(super) struct OstreeBasedTool {
    name: &'static str,
    /// A pattern for the files that define remotes.
    configs: &'static str,
    watched: &'static [&'static str],
}

impl Tool for OstreeBasedTool {
    fn name(&self) -> &'static str {
        self.name
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        let has_remotes = |path: &String| machine.read_lossy(path).is_ok_and(|text| !parse_remotes(&text).is_empty());
        machine.glob(self.configs).iter().any(has_remotes)
    }

    fn plan(&self, machine: &Machine) -> Result<Plan> {
        check_login_proxies(machine)?;
        let mut plan = Plan::default();
        for path in machine.glob(self.configs) {
            let text = machine.read(&path)?.unwrap_or_default();
            if let Some(index) = parse_ini(&text, &['=']).iter().position(|line| line.kind == LineKind::Other) {
                bail!("{path} is invalid in line {}", index + 1);
            }
            let mut lists = BTreeMap::new();
            for remote in parse_remotes(&text).iter().filter(|remote| !remote.is_disabled()) {
                let list_path = self.mirror_list_path_for(remote);
                match remote
                    .check_cacheable()
                    .and_then(|()| remote.content_servers(machine, &list_path, MirrorListPolicy::Reuse))
                {
                    Ok(servers) => {
                        plan.add_probe(remote.name, format!("{}/config", proxy_path(servers[0].trim_end_matches('/'))));
                        plan.add_owned_file(&list_path, &remote.format_mirror_list(&servers, true));
                        lists.insert(remote.name, list_path);
                    }
                    Err(reason) => plan.record_skipped(format_args!("[{}] in {path}", remote.name), reason),
                }
            }
            if !lists.is_empty() {
                plan.add_edit(&path, with_mirror_list_urls(&text, &lists));
            }
        }
        Ok(plan)
    }

    fn revert(&self, machine: &Machine) -> Result<Vec<ForeignFileEdit>> {
        let mut edits = Vec::new();
        for path in machine.glob(self.configs) {
            if machine.read_lossy(&path)?.contains("imirror") {
                let text = machine.read(&path)?.map(|text| with_mirror_list_urls(&text, &BTreeMap::new()));
                edits.push(ForeignFileEdit { path, text });
            }
        }
        Ok(edits)
    }

    fn validate(&self, machine: &Machine) -> Result<()> {
        let arguments = match self.name {
            "flatpak" => vec!["remotes", "--system", "--columns=name"],
            _ if machine.exists("/ostree/repo/config") => vec!["remote", "list", "--repo=/ostree/repo"],
            _ => return Ok(()),
        };
        let Some(program) = machine.find_program(self.name) else { return Ok(()) };
        machine.host.run(&[vec![program.as_str()], arguments].concat()).map(drop)
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        self.watched
    }

    /// Returns the current mirror list for each remote that refers to one, because that file must exist. If a remote
    /// can no longer be cached, its mirror list omits the local proxy.
    fn refreshed_files(&self, machine: &Machine, mirror_lists: MirrorListPolicy) -> Result<OwnedFiles> {
        let can_use_proxy = check_login_proxies(machine).is_ok();
        // Keep a mirror list that seems unused, because an editor may have moved its remote's file away for a moment.
        let mut files = OwnedFiles::new();
        for path in machine.glob(&format!("{MIRROR_LIST_DIRECTORY}/{}-*", self.name)) {
            files.extend(machine.content(&path)?.map(|content| (path, content)));
        }
        for path in machine.glob(self.configs) {
            for remote in parse_remotes(&machine.read_lossy(&path)?) {
                let Some(list_path) = remote.imirror_list_path() else { continue };
                let text = match remote.content_servers(machine, list_path, mirror_lists) {
                    Ok(servers) => {
                        remote.format_mirror_list(&servers, can_use_proxy && remote.check_cacheable().is_ok())
                    }
                    Err(_) => format!("{}\n", remote.url()),
                };
                // The remote's URL may contain a password, so the mirror list gets the same permissions as the file
                // that defines the remote.
                let list = match (file_with_owner_marker(&text), machine.content(&machine.resolve(&path)?)?) {
                    (Content::File { text, .. }, Some(Content::File { mode, .. })) => Content::File { text, mode },
                    (list, _) => list,
                };
                files.insert(list_path.to_owned(), list);
            }
        }
        Ok(files)
    }
}

impl OstreeBasedTool {
    fn mirror_list_path_for(&self, remote: &Remote) -> String {
        format!("{MIRROR_LIST_DIRECTORY}/{}-{}", self.name, remote.name)
    }
}

struct Remote<'a> {
    name: &'a str,
    keys: BTreeMap<&'a str, &'a str>,
}

impl<'a> Remote<'a> {
    fn get(&self, key: &str) -> Option<&'a str> {
        self.keys.get(key).copied().filter(|value| !value.is_empty())
    }

    fn url(&self) -> &'a str {
        self.get("url").unwrap_or_default()
    }

    fn is_disabled(&self) -> bool {
        matches!(self.get("xa.disable"), Some("true" | "1"))
    }

    /// Returns the path of the mirror list that imirror has written, if the remote uses one.
    fn imirror_list_path(&self) -> Option<&'a str> {
        imirror_list_path_in_content_url(self.get(CONTENT_URL_KEY)?)
    }

    /// Returns the remote's content URL as it would be without imirror: either a URL, or `mirrorlist=` followed by a
    /// URL.
    fn original_content_url(&self) -> &'a str {
        self.get(if self.imirror_list_path().is_some() { SAVED_CONTENT_URL_KEY } else { CONTENT_URL_KEY })
            .unwrap_or(self.url())
    }

    fn check_cacheable(&self) -> Result<()> {
        let is_plain_name = self.name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        ensure!(is_plain_name, "the remote's name has characters other than letters, digits, '.', '_' and '-'");
        if let Some(key) = CONNECTION_KEYS.iter().find(|key| self.get(key).is_some()) {
            bail!("the remote sets {key}, which the local proxy does not support");
        }
        let (source, list_url) = (self.original_content_url(), self.original_content_url().strip_prefix("mirrorlist="));
        let is_https = |url: &str| url.starts_with("https://");
        ensure!(
            is_https(self.url()) && is_https(list_url.unwrap_or(source)),
            "the remote is not an OSTree repository at an https:// URL"
        );
        ensure!(
            is_public_url(self.url()) && list_url.map_or(is_public_url(source), |url| !is_private_mirror_list(url)),
            "its URL contains a user name, a query string or a token, which are never sent to a node"
        );
        Ok(())
    }

    /// Returns at least one server that has the remote's content.
    fn content_servers(
        &self,
        machine: &Machine,
        list_path: &str,
        mirror_lists: MirrorListPolicy,
    ) -> Result<Vec<String>> {
        let Some(list_url) = self.original_content_url().strip_prefix("mirrorlist=") else {
            return Ok(vec![self.original_content_url().to_owned()]);
        };
        let installed = machine.read_lossy(list_path)?;
        let reusable = installed.split_once(&self.source_comment()).map(|(_, servers)| public_urls(servers));
        let download = || -> Result<Vec<String>> {
            let response = machine.host.get(list_url).with_context(|| format!("cannot download {list_url}"))?;
            let mut servers = public_urls(if response.status == 200 { &response.body } else { "" });
            ensure!(!servers.is_empty(), "the mirror list {list_url} lists no https:// server");
            servers.retain(|server| server != self.url());
            servers.truncate(COPIED_MIRRORS_MAX);
            // The remote's own server comes last, in case all mirrors have gone.
            servers.push(self.url().to_owned());
            Ok(servers)
        };
        match reusable.filter(|servers| !servers.is_empty()) {
            Some(servers) if mirror_lists == MirrorListPolicy::Reuse => Ok(servers),
            Some(servers) => Ok(download().unwrap_or(servers)),
            None => download(),
        }
    }

    /// Returns the comment line that records from which of the remote's settings a mirror list was derived.
    fn source_comment(&self) -> String {
        format!("# For {} with content from {}\n", self.url(), self.original_content_url())
    }

    fn format_mirror_list(&self, servers: &[String], uses_proxy: bool) -> String {
        let proxy = uses_proxy.then(|| format!("http://{PROXY_ADDRESS}{}", proxy_path(&servers[0])));
        proxy.iter().chain(servers).fold(self.source_comment(), |text, server| text + server + "\n")
    }
}

fn is_public_url(url: &str) -> bool {
    url.starts_with("https://") && !url.contains(char::is_whitespace) && !is_private(url)
}

fn public_urls(list: &str) -> Vec<String> {
    list.lines().map(str::trim).filter(|line| is_public_url(line)).map(str::to_owned).collect()
}

fn imirror_list_path_in_content_url(content_url: &str) -> Option<&str> {
    content_url.strip_prefix("mirrorlist=file://").filter(|path| path.starts_with(MIRROR_LIST_DIRECTORY))
}

fn remote_name<'a>(line: &Line<'a>) -> Option<&'a str> {
    line.section.strip_prefix("remote \"")?.strip_suffix('"')
}

/// Parses the remotes in a file. As in GLib, sections with the same name are merged, and the last value of a key
/// counts.
fn parse_remotes(text: &str) -> Vec<Remote<'_>> {
    let mut remotes: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for line in parse_ini(text, &['=']) {
        if let Some(name) = remote_name(&line) {
            remotes.entry(name).or_default().extend(line.entry());
        }
    }
    remotes.into_iter().map(|(name, keys)| Remote { name, keys }).collect()
}

/// Returns `text` with the remotes in `lists` pointing at the given mirror lists, and with the `contenturl` of all
/// other remotes restored. A remote that is already in the wanted state is not touched.
fn with_mirror_list_urls(text: &str, lists: &BTreeMap<&str, String>) -> String {
    let remotes = parse_remotes(text);
    let mut added = BTreeSet::new();
    let mut edited = String::new();
    for line in parse_ini(text, &['=']) {
        let Some(remote) = remotes.iter().find(|remote| Some(remote.name) == remote_name(&line)) else {
            edited += line.text;
            continue;
        };
        let (current, wanted) = (remote.imirror_list_path(), lists.get(remote.name).map(String::as_str));
        match line.entry() {
            // If the administrator has replaced imirror's `contenturl`, the saved original is obsolete.
            Some((SAVED_CONTENT_URL_KEY, _)) if current.is_none() => {}
            _ if current == wanted && current.is_some() => edited += line.text,
            Some((CONTENT_URL_KEY, value)) if imirror_list_path_in_content_url(value).is_some() => {}
            Some((CONTENT_URL_KEY, _)) if wanted.is_some() => {
                edited += &line.text.replacen(CONTENT_URL_KEY, SAVED_CONTENT_URL_KEY, 1)
            }
            Some((SAVED_CONTENT_URL_KEY, _)) if wanted.is_none() => {
                edited += &line.text.replacen(SAVED_CONTENT_URL_KEY, CONTENT_URL_KEY, 1);
            }
            _ => edited += line.text,
        }
        if let Some(list) = wanted.filter(|_| current != wanted && added.insert(remote.name)) {
            edited += &format!("{CONTENT_URL_KEY}=mirrorlist=file://{list}\n");
        }
    }
    edited
}
