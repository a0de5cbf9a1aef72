//! Sets up Flatpak and OSTree. The `contenturl` of each remote names a mirror list that starts with the local proxy and
//! continues with the remote's own servers. Summaries, refs and signatures never use `contenturl`.
//!
//! The original `contenturl` is saved under another key, because Flatpak drops comments when it rewrites its file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use imirror_common::privacy::{is_private_mirror_list_url, is_private_url};
use imirror_common::url::Url;

use super::environment::check_login_proxy_variables;
use super::exclusions::EXCLUDED_REASON;
use super::formats::ini::{Line, LineKind, parse_ini};
use super::machine::{
    FLATPAK_LIST_DIRECTORY, FileOrSymlink, MIRROR_LIST_DIRECTORIES, Machine, OSTREE_LIST_DIRECTORY,
    file_with_imirror_header,
};
use super::tool::{
    MirrorListRefreshMode, OwnedFiles, ThirdPartyFileEdit, Tool, ToolSetupPlan, local_proxy_path_for_url,
};
use crate::PROXY_ADDRESS;

const CONTENT_URL_KEY: &str = "contenturl";
const SAVED_CONTENT_URL_KEY: &str = "x-imirror-contenturl";

/// If an OSTree remote has its own mirror list, at most this many of its servers are copied into the mirror list that
/// imirror writes.
const UPSTREAM_MIRRORS_PER_LIST_MAX: usize = 5;

/// The keys that configure the connection to an OSTree remote. The local proxy would ignore them, so a remote that sets
/// one is not cached.
const UNSUPPORTED_REMOTE_KEYS: [&str; 6] =
    ["proxy", "tls-client-cert-path", "tls-ca-path", "metalink", "custom-backend", "xa.authenticator-name"];

pub(super) const FLATPAK: OstreeBasedTool = OstreeBasedTool {
    name: "flatpak",
    config_glob: "/var/lib/flatpak/repo/config",
    mirror_list_directory: FLATPAK_LIST_DIRECTORY,
    watched: &["/var/lib/flatpak/repo/config"],
};

pub(super) const OSTREE: OstreeBasedTool = OstreeBasedTool {
    name: "ostree",
    config_glob: "/etc/ostree/remotes.d/*.conf",
    mirror_list_directory: OSTREE_LIST_DIRECTORY,
    watched: &["/etc/ostree/remotes.d"],
};

pub(super) struct OstreeBasedTool {
    name: &'static str,
    /// A glob pattern for the configuration files that define this tool's remotes (repositories).
    config_glob: &'static str,
    mirror_list_directory: &'static str,
    watched: &'static [&'static str],
}

impl Tool for OstreeBasedTool {
    fn name(&self) -> &'static str {
        self.name
    }

    fn is_installed(&self, machine: &Machine) -> bool {
        // A file that cannot be read may have remotes, and `plan` reports why it cannot be read.
        let has_no_remotes = |path: &String| machine.read_lossy(path).is_ok_and(|text| parse_remotes(&text).is_empty());
        !machine.glob(self.config_glob).iter().all(has_no_remotes)
    }

    fn plan(&self, machine: &Machine) -> Result<ToolSetupPlan> {
        check_login_proxy_variables(machine)?;
        let mut plan = ToolSetupPlan::default();
        for path in machine.glob(self.config_glob) {
            let text = machine.read(&path)?.unwrap_or_default();
            if let Some(index) = parse_ini(&text, &['=']).iter().position(|line| line.kind == LineKind::Other) {
                bail!("{path} is invalid in line {}", index + 1);
            }
            let mut lists = BTreeMap::new();
            for remote in parse_remotes(&text).iter().filter(|remote| !remote.is_disabled()) {
                let list_path = self.mirror_list_path_for(remote);
                match remote
                    .check_cacheable(machine)
                    .and_then(|()| remote.content_server_urls(machine, &list_path, MirrorListRefreshMode::Reuse))
                {
                    // The unused mirror list stays, because later runs recognise this case by it.
                    Ok(servers) if remote.generated_mirror_list_path().is_none() && machine.exists(&list_path) => {
                        plan.add_imirror_file(&list_path, &remote.format_mirror_list(&servers, true));
                        plan.record_removed_key(
                            self.name,
                            format_args!("[{}] in {path}", remote.name),
                            CONTENT_URL_KEY,
                        );
                    }
                    Ok(servers) => {
                        if remote.generated_mirror_list_path().is_none() {
                            let reason = "it was added or enabled after the setup. Run `imirror-setup` to add it";
                            let line = format!("{} remote [{}]: {reason}", self.name, remote.name);
                            plan.pending.insert(remote.name.to_owned(), line);
                        }
                        plan.add_test_request(
                            remote.name,
                            Url::parse(&servers[0]).as_ref().map_or("", Url::host),
                            format!("{}/config", local_proxy_path_for_url(servers[0].trim_end_matches('/'))),
                        );
                        plan.add_imirror_file(&list_path, &remote.format_mirror_list(&servers, true));
                        lists.insert(remote.name, list_path);
                    }
                    Err(reason) => plan.record_uncached_source(format_args!("[{}] in {path}", remote.name), reason),
                }
            }
            if !lists.is_empty() {
                plan.add_third_party_file_edit(&path, point_remotes_at_mirror_lists(&text, &lists));
            }
        }
        Ok(plan)
    }

    fn revert(&self, machine: &Machine) -> Result<Vec<ThirdPartyFileEdit>> {
        let mut edits = Vec::new();
        for path in machine.glob(self.config_glob) {
            if machine.read_lossy(&path)?.contains("imirror") {
                let text = machine.read(&path)?.map(|text| point_remotes_at_mirror_lists(&text, &BTreeMap::new()));
                edits.push(ThirdPartyFileEdit { path, text });
            }
        }
        Ok(edits)
    }

    fn validate(&self, machine: &Machine) -> Result<()> {
        let arguments = if self.name == "flatpak" {
            vec!["remotes", "--system", "--columns=name"]
        } else if machine.exists("/ostree/repo/config") {
            vec!["remote", "list", "--repo=/ostree/repo"]
        } else {
            return Ok(());
        };
        let Some(program) = machine.find_program(self.name) else { return Ok(()) };
        machine.host.run(&[vec![program.as_str()], arguments].concat()).map(drop)
    }

    fn watched_paths(&self) -> &'static [&'static str] {
        self.watched
    }

    /// Regenerates the mirror list file of each remote whose `contenturl` points at one. Even a remote that can no
    /// longer be cached keeps the file, without the local proxy in it, because OSTree fails if the file is missing.
    fn regenerated_files(&self, machine: &Machine, refresh_mode: MirrorListRefreshMode) -> Result<OwnedFiles> {
        let can_use_proxy = check_login_proxy_variables(machine).is_ok();
        // Keep even the mirror lists to which no remote refers, because a text editor may have moved the remote's
        // configuration file away for a moment while saving it.
        let mut files = OwnedFiles::new();
        for path in machine.glob(&format!("{}/{}-*", self.mirror_list_directory, self.name)) {
            files.extend(machine.read_file_or_symlink(&path)?.map(|content| (path, content)));
        }
        for path in machine.glob(self.config_glob) {
            for remote in parse_remotes(&machine.read_lossy(&path)?) {
                let Some(list_path) = remote.generated_mirror_list_path() else { continue };
                let text = match remote.content_server_urls(machine, list_path, refresh_mode) {
                    Ok(servers) => {
                        remote.format_mirror_list(&servers, can_use_proxy && remote.check_cacheable(machine).is_ok())
                    }
                    Err(_) => format!("{}\n", remote.url()),
                };
                // The remote's URL may contain a password, so the mirror list gets the same permissions as the file
                // that defines the remote.
                let list = match (
                    file_with_imirror_header(&text),
                    machine.read_file_or_symlink(&machine.resolve_symlinks(&path)?)?,
                ) {
                    (FileOrSymlink::File { text, .. }, Some(FileOrSymlink::File { mode, .. })) => {
                        FileOrSymlink::File { text, mode }
                    }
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
        format!("{}/{}-{}", self.mirror_list_directory, self.name, remote.name)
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
    fn generated_mirror_list_path(&self) -> Option<&'a str> {
        parse_generated_list_path(self.get(CONTENT_URL_KEY)?)
    }

    /// Returns the remote's content URL as it would be without imirror: either a URL, or `mirrorlist=` followed by a
    /// URL.
    fn original_content_url(&self) -> &'a str {
        self.get(if self.generated_mirror_list_path().is_some() { SAVED_CONTENT_URL_KEY } else { CONTENT_URL_KEY })
            .unwrap_or(self.url())
    }

    fn check_cacheable(&self, machine: &Machine) -> Result<()> {
        let is_excluded = |url| machine.exclusions.covers(self.name, url);
        ensure!(!is_excluded(self.url()) && !is_excluded(self.original_content_url()), EXCLUDED_REASON);
        let is_plain_name = self.name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        ensure!(is_plain_name, "the remote's name has characters other than letters, digits, '.', '_' and '-'");
        if let Some(key) = UNSUPPORTED_REMOTE_KEYS.iter().find(|key| self.get(key).is_some()) {
            bail!("the remote sets {key}, which the local proxy does not support");
        }
        ensure!(!self.url().starts_with("oci+"), "the remote is an OCI registry, and only OSTree remotes are cached");
        let source = self.original_content_url();
        let list_url = self.original_content_url().strip_prefix("mirrorlist=");
        let is_https = |url: &str| url.starts_with("https://");
        ensure!(
            is_https(self.url()) && is_https(list_url.unwrap_or(source)),
            "the remote is not an OSTree repository at an https:// URL"
        );
        ensure!(
            is_public_url(self.url()) && list_url.map_or(is_public_url(source), |url| !is_private_mirror_list_url(url)),
            "its URL contains a user name, a query string or a token, which are never sent to a node"
        );
        Ok(())
    }

    /// Returns the URLs from which the remote's objects can be downloaded: its content URL, or the servers on its
    /// upstream mirror list. The result is never empty.
    fn content_server_urls(
        &self,
        machine: &Machine,
        list_path: &str,
        refresh_mode: MirrorListRefreshMode,
    ) -> Result<Vec<String>> {
        let Some(list_url) = self.original_content_url().strip_prefix("mirrorlist=") else {
            return Ok(vec![self.original_content_url().to_owned()]);
        };
        let installed = machine.read_lossy(list_path)?;
        let reusable = installed
            .split_once(&self.mirror_list_header_comment())
            .map(|(_, servers)| public_urls_in_mirror_list(servers));
        let download = || -> Result<Vec<String>> {
            let response = machine.host.get(list_url).with_context(|| format!("cannot download {list_url}"))?;
            let mut servers = public_urls_in_mirror_list(if response.status == 200 { &response.body } else { "" });
            ensure!(!servers.is_empty(), "the mirror list {list_url} lists no https:// mirror");
            servers.retain(|server| server != self.url());
            servers.truncate(UPSTREAM_MIRRORS_PER_LIST_MAX);
            // The remote's own server comes last, in case all mirrors have gone.
            servers.push(self.url().to_owned());
            Ok(servers)
        };
        match reusable.filter(|servers| !servers.is_empty()) {
            Some(servers) if refresh_mode == MirrorListRefreshMode::Reuse => Ok(servers),
            Some(servers) => Ok(download().unwrap_or(servers)),
            None => download(),
        }
    }

    /// Returns the comment line in imirror's mirror list that records the remote's URL and original content URL. Later
    /// runs reuse the listed servers only if this line is unchanged.
    fn mirror_list_header_comment(&self) -> String {
        format!("# For {} with content from {}\n", self.url(), self.original_content_url())
    }

    fn format_mirror_list(&self, servers: &[String], uses_proxy: bool) -> String {
        let proxy = uses_proxy.then(|| format!("http://{PROXY_ADDRESS}{}", local_proxy_path_for_url(&servers[0])));
        proxy.iter().chain(servers).fold(self.mirror_list_header_comment(), |text, server| text + server + "\n")
    }
}

fn is_public_url(url: &str) -> bool {
    url.starts_with("https://") && !url.contains(char::is_whitespace) && !is_private_url(url)
}

fn public_urls_in_mirror_list(list: &str) -> Vec<String> {
    list.lines().map(str::trim).filter(|line| is_public_url(line)).map(str::to_owned).collect()
}

fn parse_generated_list_path(content_url: &str) -> Option<&str> {
    let path = content_url.strip_prefix("mirrorlist=file://")?;
    MIRROR_LIST_DIRECTORIES.into_iter().any(|directory| path.starts_with(directory)).then_some(path)
}

fn remote_name<'a>(line: &Line<'a>) -> Option<&'a str> {
    line.section.strip_prefix("remote \"")?.strip_suffix('"')
}

/// Returns the names of the enabled remotes in the `text` of a repository's configuration.
pub(super) fn enabled_remote_names(text: &str) -> impl Iterator<Item = &str> {
    parse_remotes(text).into_iter().filter(|remote| !remote.is_disabled()).map(|remote| remote.name)
}

/// Parses the remotes in a file. As in GLib, sections with the same name are merged, and the last value of a key
/// counts.
fn parse_remotes(text: &str) -> Vec<Remote<'_>> {
    let mut remotes: BTreeMap<&str, BTreeMap<&str, &str>> = BTreeMap::new();
    for line in parse_ini(text, &['=']) {
        if let Some(name) = remote_name(&line) {
            remotes.entry(name).or_default().extend(line.key_and_value());
        }
    }
    remotes.into_iter().map(|(name, keys)| Remote { name, keys }).collect()
}

/// Returns `text` with the remotes in `lists` pointing at the given mirror lists, and with the `contenturl` of all
/// other remotes restored. A remote that is already in the wanted state is not touched.
fn point_remotes_at_mirror_lists(text: &str, lists: &BTreeMap<&str, String>) -> String {
    let remotes = parse_remotes(text);
    let mut updated_remotes = BTreeSet::new();
    let mut edited = String::new();
    for line in parse_ini(text, &['=']) {
        let Some(remote) = remotes.iter().find(|remote| Some(remote.name) == remote_name(&line)) else {
            edited += line.text;
            continue;
        };
        let current = remote.generated_mirror_list_path();
        let desired = lists.get(remote.name).map(String::as_str);
        match line.key_and_value() {
            // Drop the backup of the remote's original `contenturl` if the administrator has since replaced the value
            // that imirror set.
            Some((SAVED_CONTENT_URL_KEY, _)) if current.is_none() => {}
            _ if current == desired && current.is_some() => edited += line.text,
            Some((CONTENT_URL_KEY, value)) if parse_generated_list_path(value).is_some() => {}
            Some((CONTENT_URL_KEY, _)) if desired.is_some() => {
                edited += &line.text.replacen(CONTENT_URL_KEY, SAVED_CONTENT_URL_KEY, 1)
            }
            Some((SAVED_CONTENT_URL_KEY, _)) if desired.is_none() => {
                edited += &line.text.replacen(SAVED_CONTENT_URL_KEY, CONTENT_URL_KEY, 1);
            }
            _ => edited += line.text,
        }
        if let Some(list) = desired
            && current != desired
            && updated_remotes.insert(remote.name)
        {
            edited += &format!("{CONTENT_URL_KEY}=mirrorlist=file://{list}\n");
        }
    }
    edited
}
