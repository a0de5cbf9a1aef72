//! Repositories whose mirrors are known, either from the configuration or from a mirror list that a client uses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use imirror_base::config::Repo;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::Timestamp;
use imirror_common::by_digest::DigestRequest;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Mutex;

use super::ResolvedUrl;
use super::metalink::{self, MirrorList, RepomdVersions};
use crate::family::{UrlClassification, cache_key_url, classify_url};
use crate::rules::build_files;
use crate::{Digest, Url};

/// Maximum number of repositories that are not configured, but whose mirrors the node knows because a client has named
/// their mirror list. When the limit is reached, the least recently used repository is dropped.
const CLIENT_MIRROR_LISTS_MAX: usize = 256;

/// The repositories whose mirrors the node knows, either from the `[repos]` section of its configuration or from a
/// mirror list that a client has named.
#[derive(Debug, Default)]
pub struct KnownRepositories {
    /// The repositories from the `[repos]` section of the configuration, by name.
    configured: BTreeMap<String, Arc<KnownRepository>>,
    /// The repositories that are not configured, but whose mirror list a client has named. The map key is the URL
    /// prefix under which the repository's files are cached.
    client_supplied: RwLock<BTreeMap<String, Arc<KnownRepository>>>,
}

/// A repository with its mirrors.
#[derive(Debug)]
pub struct KnownRepository {
    /// The URL prefix of all cache keys of this repository. The prefix stays the same when the mirror list changes.
    base_url: Url,
    /// The name of the repository in the configuration.
    name: Option<String>,
    /// The URL of the mirror list or metalink.
    mirror_list_url: Option<Url>,
    /// The OpenPGP keyring. The repository's top-level metadata, such as `InRelease`, must be signed with one of its
    /// keys.
    keyring: Option<PathBuf>,
    /// How long a package is served without revalidation.
    keep_fresh: Option<Duration>,
    /// Whether the node refuses uploads.
    is_read_only: bool,
    /// The base URLs, without a trailing slash, that are served from the mirrors but never contacted.
    aliases: BTreeSet<String>,
    mirrors: RwLock<MirrorListState>,
    /// When a client last used this repository, in milliseconds since the Unix epoch.
    used_at: AtomicU64,
    /// This lock is held while the mirror list is being fetched.
    pub attempts: Mutex<MirrorListFetchAttempts>,
}

/// When the node last tried to fetch a mirror list, and how many attempts in a row have failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MirrorListFetchAttempts {
    pub last: Option<Timestamp>,
    /// The number of consecutive failed attempts.
    pub failures: u32,
}

#[derive(Debug, Clone, Default)]
struct MirrorListState {
    /// The mirrors' base URLs in order of preference. Empty until the mirror list has been fetched.
    bases: Vec<Url>,
    /// The error from the last failed attempt to fetch the mirror list.
    error: Option<Fault>,
    /// The versions of `repomd.xml` that the metalink lists as valid.
    repomd: Option<Arc<RepomdVersions>>,
    /// When this node or a peer downloaded the list.
    downloaded_at: Timestamp,
}

impl KnownRepository {
    fn from_config(name: &str, repo: &Repo) -> Result<Self, crate::BadUrl> {
        let parse = |url: &String| Url::parse(url.trim_end_matches('/'));
        let bases = repo.upstreams.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let list = repo.metalink.as_ref().map(|url| Url::parse(url)).transpose()?;
        let base_url = match (&list, bases.first()) {
            (Some(list), _) => cache_key_prefix_for_mirror_list(list)?,
            (None, Some(base)) => base.clone(),
            (None, None) => return Err(crate::BadUrl::Host),
        };
        let name = Some(name.to_owned());
        let keyring = repo.keyring.clone();
        let mirrors = MirrorListState { bases, ..MirrorListState::default() };
        let aliases =
            repo.aliases.iter().map(|alias| parse(alias).map(|url| url.as_str().trim_end_matches('/').to_owned()));
        let aliases = aliases.collect::<Result<_, _>>()?;
        let Repo { keep_fresh, read_only: is_read_only, .. } = *repo;
        Ok(Self { name, keyring, keep_fresh, is_read_only, aliases, ..Self::new(base_url, list, mirrors) })
    }

    fn new(base_url: Url, list: Option<Url>, mirrors: MirrorListState) -> Self {
        Self {
            base_url,
            name: None,
            mirror_list_url: list,
            keyring: None,
            keep_fresh: None,
            is_read_only: false,
            aliases: BTreeSet::new(),
            mirrors: RwLock::new(mirrors),
            used_at: AtomicU64::default(),
            attempts: Mutex::default(),
        }
    }

    /// Returns the repository's name in the configuration, if it is configured there.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the URL of the mirror list, if the repository has one.
    pub fn mirror_list_url(&self) -> Option<&Url> {
        self.mirror_list_url.as_ref()
    }

    /// Returns the base URLs of the current mirrors, in order of preference.
    pub fn mirrors(&self) -> Vec<Url> {
        self.read_mirror_state(|mirrors| mirrors.bases.clone())
    }

    /// Returns the versions of `repomd.xml` that the most recent metalink lists as valid.
    pub fn repomd_versions_from_metalink(&self) -> Option<Arc<RepomdVersions>> {
        self.read_mirror_state(|mirrors| mirrors.repomd.clone())
    }

    /// Returns whether the repository has a metalink, and that lists no `repomd.xml` with this digest.
    pub fn metalink_lacks(&self, digest: &Digest) -> bool {
        let lacks_digest =
            |versions: &RepomdVersions| versions.digests_and_sizes().all(|(listed, _)| listed != *digest);
        self.repomd_versions_from_metalink().is_some_and(|versions| lacks_digest(&versions))
    }

    #[cfg(test)]
    fn set_mirror_list(&self, list: MirrorList) {
        self.set_mirror_list_unless_older(list, self.read_mirror_state(|mirrors| mirrors.downloaded_at), None);
    }

    /// Replaces the mirrors with those in `list`, unless it is empty or the current list was downloaded later. `error` is
    /// the reason why `list` may be outdated.
    pub fn set_mirror_list_unless_older(&self, list: MirrorList, downloaded_at: Timestamp, error: Option<Fault>) {
        self.update_mirror_state(|mirrors| {
            if !list.mirrors.is_empty() && downloaded_at >= mirrors.downloaded_at {
                let repomd = list.repomd.map(Arc::new);
                *mirrors = MirrorListState { bases: list.mirrors, error, repomd, downloaded_at };
            }
        });
    }

    /// Returns the current mirror list, and when it was downloaded.
    pub fn dated_mirror_list(&self) -> (MirrorList, Timestamp) {
        self.read_mirror_state(|it| {
            (MirrorList { mirrors: it.bases.clone(), repomd: it.repomd.as_deref().cloned() }, it.downloaded_at)
        })
    }

    /// Records why the mirror list could not be fetched. The previous mirrors stay in use.
    pub fn record_mirror_list_error(&self, fault: Fault) {
        self.update_mirror_state(|mirrors| mirrors.error = Some(fault));
    }

    /// Returns the error of the last attempt to fetch the mirror list, if that attempt has failed.
    pub fn mirror_list_error(&self) -> Option<Fault> {
        self.read_mirror_state(|mirrors| mirrors.error.clone())
    }

    /// Returns when a client last used this repository.
    pub(crate) fn last_used_at(&self) -> Timestamp {
        Timestamp(self.used_at.load(Ordering::Relaxed))
    }

    /// Returns the cache key and the mirror URLs for a path in this repository. `path` starts with a slash.
    ///
    /// # Errors
    /// Fails if no mirror is known or the path is malformed.
    pub fn resolve_path(&self, path: &str) -> Result<ResolvedUrl, Fault> {
        let mirrors = self.read_mirror_state(MirrorListState::clone);
        if mirrors.bases.is_empty() {
            let list = match (&self.name, &self.mirror_list_url) {
                (Some(name), _) => format!("[repos.{name}]"),
                (None, list) => list.as_ref().map(ToString::to_string).unwrap_or_default(),
            };
            let reason = mirrors.error.map_or_else(|| "not fetched yet".to_owned(), |fault| fault.to_string());
            return Err(Fault::new(Cause::NoMirrors { list: list.into(), detail: reason.into() }));
        }
        let sources: Result<Vec<_>, _> = mirrors.bases.iter().map(|base| join_url(base, path)).collect();
        let resolved = sources
            .and_then(|sources| Ok(ResolvedUrl { key: cache_key_url(&join_url(&self.base_url, path)?), sources }));
        resolved.map_err(Fault::from)
    }

    fn read_mirror_state<T>(&self, read: impl FnOnce(&MirrorListState) -> T) -> T {
        read(&self.mirrors.read())
    }

    fn update_mirror_state(&self, change: impl FnOnce(&mut MirrorListState)) {
        change(&mut self.mirrors.write());
    }

    /// Returns the path of `url` relative to this repository or one of its mirrors or aliases, with the leading slash.
    fn relative_path<'u>(&self, url: &'u Url) -> Option<&'u str> {
        let path_under = |base: &Url| {
            url.as_str().strip_prefix(base.as_str().trim_end_matches('/')).filter(|rest| rest.starts_with('/'))
        };
        let under_mirror = path_under(&self.base_url)
            .or_else(|| self.read_mirror_state(|mirrors| mirrors.bases.iter().find_map(path_under)));
        let mut splits = url.as_str().rmatch_indices('/').map(|(at, _)| url.as_str().split_at(at));
        let under_alias = splits.find_map(|(base, path)| self.aliases.contains(base).then_some(path));
        under_mirror.into_iter().chain(under_alias).min_by_key(|path| path.len())
    }
}

impl KnownRepositories {
    pub fn new(repos: &BTreeMap<String, Repo>) -> Result<Self, Fault> {
        let mut configured = BTreeMap::new();
        for (name, repo) in repos {
            let repository = KnownRepository::from_config(name, repo);
            let repository = repository.map_err(|e| Fault::bad_request(format!("[repos.{name}]: {e}")))?;
            configured.insert(name.clone(), Arc::new(repository));
        }
        Ok(Self { configured, client_supplied: RwLock::default() })
    }

    pub fn configured_repository_names(&self) -> impl Iterator<Item = &str> {
        self.configured.keys().map(String::as_str)
    }

    pub fn has_configured_repository(&self, name: &str) -> bool {
        self.configured.contains_key(name)
    }

    /// Returns all repositories that use a mirror list.
    pub fn repositories_with_mirror_lists(&self) -> Vec<Arc<KnownRepository>> {
        let configured = self.configured.values().filter(|repo| repo.mirror_list_url.is_some()).cloned();
        configured.chain(self.lock_client_mirror_lists().values().cloned()).collect()
    }

    /// Returns the repository for the mirror list at `list`, registering it if necessary, and marks it as used.
    ///
    /// # Errors
    /// Fails if the repository's cache keys would collide with those of another mirror list.
    pub fn find_or_register_mirror_list(&self, list: &Url, now: Timestamp) -> Result<Arc<KnownRepository>, Fault> {
        if let Some(repo) = self.configured.values().find(|repo| repo.mirror_list_url.as_ref() == Some(list)) {
            return Ok(repo.clone());
        }
        let base_url = cache_key_prefix_for_mirror_list(list)?;
        let name = base_url.as_str().trim_end_matches('/').to_owned();
        let existing = self.lock_client_mirror_lists().get(&name).cloned();
        let repo = existing.unwrap_or_else(|| {
            let mut client_supplied = self.client_supplied.write();
            if client_supplied.len() >= CLIENT_MIRROR_LISTS_MAX && !client_supplied.contains_key(&name) {
                // Prefer to evict a repository whose mirror list was never fetched successfully.
                let eviction_rank = |repo: &KnownRepository| {
                    (repo.read_mirror_state(|mirrors| !mirrors.bases.is_empty()), repo.last_used_at())
                };
                let victim =
                    client_supplied.iter().min_by_key(|(_, repo)| eviction_rank(repo)).map(|(name, _)| name.clone());
                victim.and_then(|name| client_supplied.remove(&name));
            }
            let new = || Arc::new(KnownRepository::new(base_url, Some(list.clone()), MirrorListState::default()));
            client_supplied.entry(name).or_insert_with(new).clone()
        });
        if repo.mirror_list_url.as_ref() != Some(list) {
            return Err(Fault::bad_request(
                "cannot use this mirror list: its cache keys would collide with those of another mirror list, \
                 whose URL differs only by a `/` or `?`",
            ));
        }
        repo.used_at.store(now.0, Ordering::Relaxed);
        Ok(repo)
    }

    /// Returns the repository that the `repomd.xml` at `url` belongs to, if that repository uses a mirror list or
    /// metalink. `url` must be the file's cache key, not its URL on a mirror.
    pub fn find_by_repomd_url(&self, url: &Url) -> Option<Arc<KnownRepository>> {
        let base = url.as_str().strip_suffix(metalink::REPOMD_PATH)?;
        let has_base = |repo: &&Arc<KnownRepository>| {
            repo.mirror_list_url.is_some() && repo.base_url.as_str().trim_end_matches('/') == base
        };
        self.configured.values().find(has_base).cloned().or_else(|| self.lock_client_mirror_lists().get(base).cloned())
    }

    /// Returns the base URLs of a configured repository's current mirrors, in order of preference.
    pub fn mirrors(&self, name: &str) -> Vec<Url> {
        self.configured.get(name).map(|repo| repo.mirrors()).unwrap_or_default()
    }

    /// Resolves the request path `/NAME/PATH` for a configured repository. `path` starts with a slash.
    pub fn resolve_path(&self, name: &str, path: &str) -> Result<ResolvedUrl, Fault> {
        let repo = self
            .configured
            .get(name)
            .ok_or_else(|| Fault::bad_request(format!("unknown repository: {name} is not configured under [repos]")))?;
        repo.resolve_path(path)
    }

    /// Returns the keyring of the configured repository that contains `url`, if it has one.
    pub fn keyring_for_url(&self, url: &Url) -> Option<&Path> {
        self.find_configured_for_url(url)?.1.keyring.as_deref()
    }

    /// Classifies `url` by its path and by the settings of the repository that contains it.
    pub fn classify(&self, url: &Url) -> UrlClassification {
        build_files::classify(url, self.keep_fresh_for_url(url).is_some())
    }

    /// Returns whether `url` is a file for a build tool, such as Maven or npm.
    pub fn is_build_file(&self, url: &Url) -> bool {
        build_files::is_build_file(url, self.keep_fresh_for_url(url).is_some())
    }

    /// Returns the `keep_fresh` period of the configured repository that contains `url`, if it has one.
    pub fn keep_fresh_for_url(&self, url: &Url) -> Option<Duration> {
        self.find_configured_for_url(url)?.1.keep_fresh
    }

    /// Returns whether `url` belongs to a configured repository with `read_only`.
    pub fn is_read_only(&self, url: &Url) -> bool {
        self.find_configured_for_url(url).is_some_and(|(_, repo, _)| repo.is_read_only)
    }

    /// Returns the number of `upstreams` that are configured for the repository that contains `url`.
    pub fn configured_upstream_count(&self, url: &Url) -> usize {
        let repo = self.find_configured_for_url(url).filter(|(_, repo, _)| repo.mirror_list_url.is_none());
        repo.map_or(0, |(_, repo, _)| repo.read_mirror_state(|mirrors| mirrors.bases.len()))
    }

    /// Returns `/NAME/PATH` for the `target` of a redirect, if it is under the first upstream of `requested`'s repository.
    pub fn path_on_node(&self, target: &Url, requested: &Url) -> Option<String> {
        let name = self.configured_name_for_url(requested)?;
        let mirrors = self.mirrors(name);
        let rest = target.as_str().strip_prefix(mirrors.first()?.as_str().trim_end_matches('/'))?;
        rest.starts_with('/').then(|| format!("/{name}{rest}"))
    }

    /// Returns the name of the configured repository that contains `url`.
    pub fn configured_name_for_url(&self, url: &Url) -> Option<&str> {
        let base = format!("{}/", url.as_str().trim_end_matches('/'));
        let url = Url::parse(&base).ok()?;
        self.find_configured_for_url(&url).map(|(name, ..)| name)
    }

    /// Returns the name under which the savings for the file with the cache key `key` are counted: that of its named
    /// repository, or else a directory within its repository. This needs no metadata, which only a peer may have.
    pub fn savings_account_for(&self, key: &Url) -> Option<Box<str>> {
        let by_digest = DigestRequest::from_cache_url(key.as_str());
        let url = by_digest.as_ref().map_or(key, |request| &request.url);
        if let Some((name, ..)) = self.find_configured_for_url(url) {
            return Some(name.into());
        }
        classify_url(url).family?.metadata_format()?;
        let path = url.as_str().split('?').next()?;
        // These directories have thousands of subdirectories.
        let large_dir = ["/pool/", "/dists/", "/Packages/"].into_iter().filter_map(|dir| path.rfind(dir)).max();
        Some(path[..=large_dir.or(path.rfind('/'))?].into())
    }

    /// Returns the configured repository that contains `url`, with its name and the path of `url` within it. If
    /// repositories overlap, the innermost one is chosen, and among equals one that has a keyring.
    fn find_configured_for_url<'u>(&self, url: &'u Url) -> Option<(&str, &KnownRepository, &'u str)> {
        let containing =
            self.configured.iter().filter_map(|(name, repo)| Some((name.as_str(), &**repo, repo.relative_path(url)?)));
        containing.min_by_key(|(_, repo, path)| (path.len(), repo.keyring.is_none()))
    }

    /// Returns the cache key for any URL, and the upstream URLs from which its content can be fetched. All mirrors of a
    /// configured repository share the same cache keys.
    ///
    /// The mirrors in a mirror list that a client supplied do not share cache keys when clients request their URLs
    /// directly. Anyone can write such a list, and its author could otherwise control what other clients receive when
    /// they request a URL on one of those mirrors.
    pub fn resolve(&self, url: &Url) -> ResolvedUrl {
        if let Some(request) = DigestRequest::from_cache_url(url.as_str()) {
            return ResolvedUrl { key: url.clone(), sources: vec![request.url] };
        }
        let configured = || {
            let (_, repo, path) = self.find_configured_for_url(url)?;
            let mut resolved = repo.resolve_path(path).ok()?;
            // A client that names an HTTPS mirror has not accepted HTTP mirrors, unless the administrator has left no other.
            if url.is_https() && resolved.sources.iter().any(Url::is_https) {
                resolved.sources.retain(Url::is_https);
            }
            Some(resolved)
        };
        let listed = || {
            let listed = self.lock_client_mirror_lists();
            if listed.is_empty() {
                return None;
            }
            let text = url.as_str();
            let mut dirs = text.rmatch_indices('/');
            dirs.find_map(|(at, _)| listed.get(&text[..at])?.resolve_path(&text[at..]).ok())
        };
        configured()
            .or_else(listed)
            .unwrap_or_else(|| ResolvedUrl { key: cache_key_url(url), sources: vec![url.clone()] })
    }

    fn lock_client_mirror_lists(&self) -> RwLockReadGuard<'_, BTreeMap<String, Arc<KnownRepository>>> {
        self.client_supplied.read()
    }
}

/// Returns the cache key prefix for a repository that uses a mirror list. Mirrors change over time and differ between
/// nodes, so the prefix is the URL of the mirror list itself, with the query string turned into a directory.
fn cache_key_prefix_for_mirror_list(list: &Url) -> Result<Url, crate::BadUrl> {
    Url::parse(list.as_str().replacen('?', "/", 1).trim_end_matches('/'))
}

fn join_url(base: &Url, path: &str) -> Result<Url, crate::BadUrl> {
    base.with_path_and_query(&format!("{}{path}", base.path().trim_end_matches('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirrors_of_one_repository_share_their_cache_keys() {
        let repo = Repo {
            aliases: Vec::new(),
            upstreams: vec![
                "https://mirror1.example.org/pub/fedora/".into(),
                "http://mirror2.example.org/fedora".into(),
            ],
            metalink: None,
            keyring: None,
            keep_fresh: None,
            read_only: false,
        };
        let repos = KnownRepositories::new(&BTreeMap::from([("fedora".to_owned(), repo)])).unwrap();
        let resolved = repos.resolve_path("fedora", "/a/b?c").unwrap();
        assert_eq!(resolved.key.as_str(), "https://mirror1.example.org/pub/fedora/a/b?c");
        assert_eq!(resolved.sources[1].as_str(), "http://mirror2.example.org/fedora/a/b?c");
        assert_eq!(repos.resolve(&Url::parse("http://mirror2.example.org/fedora/a/b?c").unwrap()), resolved);
        let other = Url::parse("http://mirror2.example.org/fedora2/a").unwrap();
        assert_eq!(repos.resolve(&other), ResolvedUrl { key: other.clone(), sources: vec![other] });
        assert!(repos.resolve_path("debian", "/").is_err());
    }

    #[test]
    fn innermost_of_overlapping_repositories_provides_the_keyring() {
        let repo = |upstream: &str, keyring: Option<&str>| Repo {
            aliases: Vec::new(),
            upstreams: vec![upstream.into()],
            metalink: None,
            keyring: keyring.map(Into::into),
            keep_fresh: None,
            read_only: false,
        };
        let repos = KnownRepositories::new(&BTreeMap::from([
            ("all".to_owned(), repo("http://example.org/", None)),
            ("debian".to_owned(), repo("http://example.org/debian", Some("/keys.gpg"))),
        ]))
        .unwrap();
        let release = url("http://example.org/debian/dists/stable/InRelease");
        assert_eq!(repos.keyring_for_url(&release), Some(Path::new("/keys.gpg")));
        assert_eq!(repos.configured_name_for_url(&release), Some("debian"));
        assert_eq!(repos.configured_name_for_url(&url("http://example.org/ubuntu")), Some("all"));
    }

    fn url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    fn mirror_list(mirrors: &[&Url]) -> MirrorList {
        MirrorList { mirrors: mirrors.iter().map(|url| (*url).clone()).collect(), repomd: None }
    }

    #[test]
    fn cache_keys_stay_the_same_when_the_mirrors_of_a_metalink_change() {
        let metalink = "https://lists.example.org/metalink?repo=fedora-41&arch=x86_64".to_owned();
        let repo = Repo {
            aliases: Vec::new(),
            upstreams: vec![],
            metalink: Some(metalink.clone()),
            keyring: None,
            keep_fresh: None,
            read_only: false,
        };
        let repos = KnownRepositories::new(&BTreeMap::from([("fedora".to_owned(), repo)])).unwrap();
        let fedora = repos.repositories_with_mirror_lists().pop().unwrap();
        assert_eq!((fedora.name(), fedora.mirror_list_url()), (Some("fedora"), Some(&url(&metalink))));
        let label = |fault: Fault| (fault.cause_label(), fault.to_string());
        let (cause_label, text) = label(repos.resolve_path("fedora", "/a").unwrap_err());
        assert_eq!((cause_label, text.ends_with("[repos.fedora]: not fetched yet")), ("no-mirrors", true), "{text}");
        fedora.record_mirror_list_error(Fault::internal("it rained"));
        assert!(label(repos.resolve_path("fedora", "/a").unwrap_err()).1.ends_with("it rained"));

        let one = url("http://one.example.org/f");
        let two = url("https://two.example.org/");
        fedora.set_mirror_list(mirror_list(&[&one, &two]));
        let first = repos.resolve_path("fedora", "/a?b").unwrap();
        assert_eq!(first.sources, [url("http://one.example.org/f/a?b"), url("https://two.example.org/a?b")]);
        fedora.record_mirror_list_error(Fault::internal("it rained"));
        assert_eq!(repos.resolve_path("fedora", "/a?b").unwrap(), first, "the previous mirror list stays in use");
        fedora.set_mirror_list(mirror_list(&[]));
        assert_eq!(repos.mirrors("fedora"), [one, two.clone()]);

        fedora.set_mirror_list(mirror_list(&[&two]));
        let second = repos.resolve_path("fedora", "/a?b").unwrap();
        assert_eq!((&second.key, second.sources.len()), (&first.key, 1));
        assert_eq!(repos.resolve(&url("https://two.example.org/a?b")), second);
        assert_eq!(repos.resolve(&first.key), second, "a cache key resolves to the same repository");
        assert_eq!(repos.resolve(&url(&metalink)).key, url(&metalink));
        assert_eq!(repos.resolve(&url("http://one.example.org/f/a")).key, url("http://one.example.org/f/a"));
        // A client that uses the same metalink URL gets the configured repository.
        assert!(Arc::ptr_eq(&repos.find_or_register_mirror_list(&url(&metalink), Timestamp(1)).unwrap(), &fedora));
    }

    #[test]
    fn client_mirror_list_does_not_affect_direct_mirror_urls() {
        let repos = KnownRepositories::default();
        let lab = url("https://lists.example.org/metalink?repo=lab");
        let mirror = url("http://one.example.org/lab");
        let repo = repos.find_or_register_mirror_list(&lab, Timestamp(1)).unwrap();
        assert!(repo.resolve_path("/a").unwrap_err().to_string().contains(lab.as_str()));
        repo.set_mirror_list(mirror_list(&[&mirror]));
        let resolved = repo.resolve_path("/repodata/repomd.xml").unwrap();
        assert_eq!(resolved.sources, [url("http://one.example.org/lab/repodata/repomd.xml")]);
        assert_eq!(repos.resolve(&resolved.key), resolved, "a cache key resolves to the same repository");
        assert!(Arc::ptr_eq(&repos.find_by_repomd_url(&resolved.key).unwrap(), &repo));
        assert!(repos.find_by_repomd_url(&resolved.sources[0]).is_none());
        let direct_url = url("http://one.example.org/lab/a");
        assert_eq!(repos.resolve(&direct_url), ResolvedUrl { key: direct_url.clone(), sources: vec![direct_url] });
        assert!(
            repos
                .find_or_register_mirror_list(&url("https://lists.example.org/metalink/repo=lab"), Timestamp(2))
                .is_err()
        );
    }

    #[test]
    fn too_many_mirror_lists_evict_the_least_recently_used() {
        let repos = KnownRepositories::default();
        let at = |n: usize| url(&format!("https://lists.example.org/{n}"));
        let register = |n: usize| repos.find_or_register_mirror_list(&at(n), Timestamp(n as u64)).unwrap();
        let existing =
            |n: usize| repos.repositories_with_mirror_lists().iter().any(|repo| repo.mirror_list_url() == Some(&at(n)));
        for n in 0..CLIENT_MIRROR_LISTS_MAX {
            // The mirror list of repository number 100 never yields any mirrors.
            register(n).set_mirror_list(if n == 100 { mirror_list(&[]) } else { mirror_list(&[&at(n)]) });
        }
        register(CLIENT_MIRROR_LISTS_MAX).set_mirror_list(mirror_list(&[&at(0)]));
        assert!(existing(0) && !existing(100));
        register(CLIENT_MIRROR_LISTS_MAX + 1);
        assert!(!existing(0) && existing(1));
        assert_eq!(repos.repositories_with_mirror_lists().len(), CLIENT_MIRROR_LISTS_MAX);
    }
}
