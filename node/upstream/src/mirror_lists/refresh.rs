//! Fetches the mirror lists whose URLs are in the configuration or in client requests. A configured list is refreshed
//! hourly, and any other list when it is used.
//!
//! The lists are saved to disk, so that the node can start without a network. If a refresh fails, the previous list
//! stays in use, or a later one from another server.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::data_dirs::DirectoryKind;
use imirror_base::os::files::{Durability, FileMode, TEMPORARY_FILE_SUFFIX, replace_file};
use imirror_base::os::tasks;
use imirror_cluster::queries::PeerQuery;
use imirror_cluster::site::Site;
use imirror_content::repository::metalink::{self, MirrorList};
use imirror_content::repository::{KnownRepositories, KnownRepository, MirrorListFetchAttempts};
use imirror_content::rules::access::{AccessRequest, Route};
use imirror_content::{Digest, Url};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::{HostHealth, Request, Routes, UnadmittedRequester, UpstreamClient};

/// The maximum size of a mirror list, in bytes. Those of the large distributions are about 50 KiB.
const MIRROR_LIST_BYTES_MAX: usize = 1024 * 1024;

const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
const REFRESH_RETRY_DELAY_MIN: Duration = Duration::from_secs(60);

/// The interval between checks for mirror lists that are due for a refresh.
const REFRESH_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Before the node serves a metalink that is older than this, it tries to download the metalink again. A metalink lists
/// the digests of `repomd.xml`, and a client would reject a newer `repomd.xml` that outdated digests do not match.
const REPOMD_DIGESTS_AGE_MAX: Duration = Duration::from_secs(60);
const REPOMD_DIGESTS_REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long startup waits for the mirror lists of configured repositories that have no mirrors yet.
const STARTUP_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client's request waits for a mirror list that the node has never fetched. The wait ends before a package
/// manager would time out.
const FIRST_LIST_FETCH_TIMEOUT: Duration = Duration::from_secs(25);
const FIRST_LIST_FETCH_RETRY_DELAY: Duration = Duration::from_secs(5);

const PEER_COPY_TIMEOUT: Duration = Duration::from_secs(1);

/// The prefixes of the two header lines in a saved mirror list, which hold the list's URL and the versions of
/// `repomd.xml` that the metalink accepts. Each remaining line contains one mirror, as in the files that older imirror
/// versions saved.
const LIST_URL_LINE_PREFIX: &str = "#list ";
const REPOMD_LINE_PREFIX: &str = "#root ";

/// The response to [`PeerQuery::MirrorList`].
#[derive(Serialize, Deserialize)]
pub struct MirrorListCopy {
    /// The list in the format of a saved file.
    text: String,
    /// The nodes' clocks may differ, so this is no timestamp.
    age_ms: u64,
}

/// Keeps the mirrors of all repositories that have a mirror list up to date.
pub struct MirrorListRefresher {
    repos: Arc<KnownRepositories>,
    routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    upstreams: Arc<UpstreamClient>,
    site: Site,
    /// The directory for saved mirror lists, with one file per list.
    dir: PathBuf,
    /// Signals the background task to refresh all mirror lists immediately.
    refresh_trigger: watch::Sender<()>,
    /// The requester of all mirror lists, which shows whether their servers are silent.
    requester: UnadmittedRequester,
    clock: Clock,
}

impl MirrorListRefresher {
    pub fn new(
        repos: Arc<KnownRepositories>,
        routes: Arc<Routes>,
        host_health: Arc<HostHealth>,
        upstreams: Arc<UpstreamClient>,
        site: Site,
        dir: PathBuf,
        clock: Clock,
    ) -> Arc<Self> {
        Arc::new(Self {
            repos,
            routes,
            host_health,
            upstreams,
            site,
            dir,
            refresh_trigger: watch::Sender::default(),
            requester: UnadmittedRequester::for_node(),
            clock,
        })
    }

    /// Loads the saved mirror lists and starts refreshing them in the background. Waits up to `STARTUP_FETCH_TIMEOUT`
    /// for configured repositories that have no mirrors yet.
    pub async fn start(self: &Arc<Self>) {
        self.load_saved_lists().await;
        let now = self.clock.now();
        let refreshes =
            self.refresh_mirror_lists_where(|repo, attempts| repo.name().is_some() || is_refresh_due(attempts, now));
        let waited_for = refreshes.into_iter().filter(|(repo, _)| repo.name().is_some() && repo.mirrors().is_empty());
        let _ = tokio::time::timeout(STARTUP_FETCH_TIMEOUT, join_all(waited_for.map(|(_, refresh)| refresh))).await;
        tasks::spawn("refresh mirror lists", self.clone().refresh_periodically());
    }

    /// Triggers an immediate refresh of all mirror lists.
    pub fn trigger_refresh_of_all_lists(&self) {
        self.refresh_trigger.send_replace(());
    }

    async fn refresh_periodically(self: Arc<Self>) {
        let mut refresh_trigger = self.refresh_trigger.subscribe();
        loop {
            let is_forced = tokio::select! {
                () = tokio::time::sleep(REFRESH_CHECK_INTERVAL) => false,
                _ = refresh_trigger.changed() => true,
            };
            let now = self.clock.now();
            self.refresh_mirror_lists_where(|repo, attempts| {
                is_forced || (repo.name().is_some() && is_refresh_due(attempts, now))
            });
        }
    }

    /// Starts a refresh of each mirror list that `is_wanted` selects, unless that list is already being refreshed.
    fn refresh_mirror_lists_where(
        self: &Arc<Self>,
        is_wanted: impl Fn(&KnownRepository, MirrorListFetchAttempts) -> bool,
    ) -> Vec<(Arc<KnownRepository>, JoinHandle<()>)> {
        let is_wanted =
            |repo: &Arc<KnownRepository>| repo.attempts.try_lock().is_ok_and(|attempts| is_wanted(repo, *attempts));
        let wanted = self.repos.repositories_with_mirror_lists().into_iter().filter(is_wanted);
        let start_refresh = |repo: Arc<KnownRepository>| {
            let refresher = self.clone();
            let task_repo = repo.clone();
            (
                repo,
                tasks::spawn("refresh a mirror list", async move {
                    refresher.refresh_mirror_list(&task_repo, Duration::ZERO).await
                }),
            )
        };
        wanted.map(start_refresh).collect()
    }

    /// Returns the repository whose mirrors come from the mirror list at the URL `list`. If no mirrors are known yet,
    /// fetches the list first. If the fetch fails, the returned repository has no mirrors and holds the error.
    ///
    /// # Errors
    /// Fails if the repository's files would be cached under the same keys as those of a repository with another mirror
    /// list.
    pub async fn repository_for_mirror_list(self: &Arc<Self>, list: &Url) -> Result<Arc<KnownRepository>, Fault> {
        let repo = self.repos.find_or_register_mirror_list(list, self.clock.now())?;
        if repo.mirrors().is_empty() {
            let started = tokio::time::Instant::now();
            let is_unfinished = self.refresh_or_ask_peers(&repo, FIRST_LIST_FETCH_RETRY_DELAY).await;
            if is_unfinished && repo.mirrors().is_empty() {
                let timeout = FIRST_LIST_FETCH_TIMEOUT.saturating_sub(started.elapsed());
                self.refresh_with_timeout(&repo, FIRST_LIST_FETCH_RETRY_DELAY, timeout).await;
            }
        } else if repo.attempts.try_lock().is_ok_and(|attempts| is_refresh_due(*attempts, self.clock.now())) {
            // The known mirrors serve this request, so it does not wait.
            self.refresh_with_timeout(&repo, REFRESH_RETRY_DELAY_MIN, Duration::ZERO).await;
        }
        Ok(repo)
    }

    /// Refreshes a mirror list unless it was downloaded within `REPOMD_DIGESTS_AGE_MAX`. If its server is silent
    /// for `REPOMD_DIGESTS_REFRESH_TIMEOUT`, the caller continues with the previous list.
    pub async fn refresh_if_stale(self: &Arc<Self>, repo: &Arc<KnownRepository>) {
        self.refresh_for_client(repo, None).await;
    }

    /// Like [`Self::refresh_if_stale`], but sooner if the list lacks the version of `repomd.xml` that a client has `stated`.
    pub async fn refresh_for_client(self: &Arc<Self>, repo: &Arc<KnownRepository>, stated: Option<&Digest>) {
        self.refresh_or_ask_peers(repo, age_max(repo, stated)).await;
    }

    /// Refreshes a list unless its server is known to be down. If that server fails, takes the latest copy of the other
    /// servers. Returns whether the refresh was skipped or is still waiting.
    async fn refresh_or_ask_peers(self: &Arc<Self>, repo: &Arc<KnownRepository>, min_interval: Duration) -> bool {
        let Some(list) = repo.mirror_list_url() else { return false };
        let mut outage = self.host_health.known_outage_error(list);
        if outage.is_none() {
            let refresh = self.refresh_with_timeout(repo, min_interval, FIRST_LIST_FETCH_TIMEOUT);
            if self.requester.unless_silent_for(REPOMD_DIGESTS_REFRESH_TIMEOUT, refresh).await.is_none() {
                let waited_ms = REPOMD_DIGESTS_REFRESH_TIMEOUT.as_secs() * 1000;
                outage = Some(Fault::new(Cause::NoResponse { host: list.host().into(), waited_ms }));
            }
        }
        let is_unfinished = outage.is_some();
        Box::pin(self.take_later_copy_from_peers(repo, outage)).await;
        is_unfinished
    }

    /// Does nothing unless there is an `outage`, or the last refresh has met one. A peer's copy is not saved, because it
    /// would pass for this node's own download after a restart.
    async fn take_later_copy_from_peers(&self, repo: &KnownRepository, outage: Option<Fault>) {
        let fault = outage.or_else(|| repo.mirror_list_error()).filter(Fault::is_upstream_unreachable);
        let Some((list, fault)) = repo.mirror_list_url().zip(fault) else { return };
        let query = PeerQuery::MirrorList(list.to_string());
        let copies =
            self.site.query_peers::<MirrorListCopy>(&self.site.trusted_peers(), &query, PEER_COPY_TIMEOUT).await;
        if let Some((_, copy)) = copies.into_iter().min_by_key(|(_, copy)| copy.age_ms) {
            let downloaded_at = self.clock.now().earlier_by(Duration::from_millis(copy.age_ms));
            repo.set_mirror_list_unless_older(parse_saved_mirror_list(&copy.text).1, downloaded_at, Some(fault));
        }
    }

    /// Returns this node's copy of the mirror list at `url`, without contacting upstream.
    pub fn copy_for_peer(&self, url: &str) -> Option<MirrorListCopy> {
        let url = Url::parse(url).ok()?;
        let repos = self.repos.repositories_with_mirror_lists();
        let (list, downloaded_at) = repos.iter().find(|it| it.mirror_list_url() == Some(&url))?.dated_mirror_list();
        let age_ms = self.clock.now().0.saturating_sub(downloaded_at.0);
        (!list.mirrors.is_empty()).then(|| MirrorListCopy { text: serialise_mirror_list(&url, &list), age_ms })
    }

    /// Returns why the repository's mirror list may be outdated: its last refresh has failed, or its server is down.
    pub fn refresh_failure(&self, repo: &KnownRepository) -> Option<Fault> {
        repo.mirror_list_error().or_else(|| self.host_health.known_outage_error(repo.mirror_list_url()?))
    }

    /// Refreshes a mirror list regardless of its age, for a caller that no client is waiting for.
    pub async fn refresh_now(self: &Arc<Self>, repo: &Arc<KnownRepository>) {
        self.refresh_with_timeout(repo, Duration::ZERO, FIRST_LIST_FETCH_TIMEOUT).await;
        self.take_later_copy_from_peers(repo, None).await;
    }

    async fn refresh_with_timeout(
        self: &Arc<Self>,
        repo: &Arc<KnownRepository>,
        min_interval: Duration,
        timeout: Duration,
    ) {
        let refresher = self.clone();
        let repo = repo.clone();
        // Without the box, the future of every request would contain several copies of this rarely used one.
        let refresh = Box::pin(async move { refresher.refresh_mirror_list(&repo, min_interval).await });
        // The download of the mirror list continues after this client stops waiting, because other clients need the
        // list too.
        let _ = tokio::time::timeout(timeout, tasks::run_to_completion("refresh a mirror list", refresh)).await;
    }

    /// Fetches a repository's mirror list, unless the last attempt was less than `min_interval` ago.
    async fn refresh_mirror_list(&self, repo: &KnownRepository, min_interval: Duration) {
        let Some(url) = repo.mirror_list_url() else { return };
        let mut attempts = repo.attempts.lock().await;
        if attempts.last.is_some_and(|last| self.clock.now().since(last) < min_interval) {
            return;
        }
        let fetched = self.fetch_mirror_list(url).await;
        attempts.last = Some(self.clock.now());
        match fetched {
            Ok(list) => {
                tracing::debug!(%url, mirrors = list.mirrors.len(), "downloaded the mirror list");
                attempts.failures = 0;
                self.save_mirror_list(url, &list).await;
                repo.set_mirror_list_unless_older(list, self.clock.now(), None);
            }
            Err(fault) => {
                tracing::warn!(%url, %fault, "cannot download the mirror list; keeping the previous list");
                attempts.failures = attempts.failures.saturating_add(1);
                repo.record_mirror_list_error(fault);
            }
        }
    }

    async fn fetch_mirror_list(&self, url: &Url) -> Result<MirrorList, Fault> {
        let mut headers = HeaderMap::new();
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("imirror/", env!("CARGO_PKG_VERSION"))));
        headers
            .insert(ACCEPT, HeaderValue::from_static("application/metalink4+xml, application/metalink+xml, */*;q=0.5"));
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        // After `max-age=0`, a parent Squid would still serve its old list while the list's server fails.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        let admitted = self.routes.admit(AccessRequest::for_lookup(None, Route::MirrorList, url))?;
        let request = Request::new(Method::GET, url.clone(), headers, self.requester.admitted_as(admitted));
        let mut response = self.upstreams.fetch(request).await?;
        let host: Arc<str> = response.url.authority().into();
        if response.status != StatusCode::OK {
            return Err(Fault::from_http_status(&host, response.status, &response.headers));
        }
        let (document, read_result) =
            self.requester.run_local_task(response.body.read_up_to(MIRROR_LIST_BYTES_MAX)).await;
        read_result?;
        metalink::parse_mirror_list(&document).map_err(|e| {
            let detail = format!("invalid mirror list: {e}").into();
            Fault::new(Cause::Malformed { host, detail })
        })
    }

    /// Loads the mirror lists that an earlier run saved.
    async fn load_saved_lists(&self) {
        let dir = self.dir.clone();
        let Ok(saved_lists) = tasks::run_blocking("load mirror lists", move || read_saved_mirror_lists(&dir)).await
        else {
            return;
        };
        let configured = self.repos.repositories_with_mirror_lists();
        let now = self.clock.now();
        for SavedMirrorList { name, text, at } in saved_lists {
            let (url, list) = parse_saved_mirror_list(&text);
            // Find the mirror list's repository by the file name first, because older imirror versions did not save the
            // list's URL in the file.
            let matches_file_name = |repo: &&Arc<KnownRepository>| {
                repo.mirror_list_url().is_some_and(|list| saved_list_file_name(list) == name)
            };
            let repo = configured.iter().find(matches_file_name).cloned();
            if let Some(repo) = repo.or_else(|| self.repos.find_or_register_mirror_list(&url?, at.min(now)).ok()) {
                repo.set_mirror_list_unless_older(list, if at <= now { at } else { Timestamp::default() }, None);
                // A time in the future comes from a clock that has since been corrected, so the list's age is unknown.
                repo.attempts.lock().await.last = if at <= now { Some(at) } else { None };
            }
        }
    }

    async fn save_mirror_list(&self, url: &Url, list: &MirrorList) {
        let dir = self.dir.clone();
        let name = saved_list_file_name(url);
        let text = serialise_mirror_list(url, list);
        let names_in_use = self
            .repos
            .repositories_with_mirror_lists()
            .iter()
            .filter_map(|repo| Some(saved_list_file_name(repo.mirror_list_url()?)))
            .collect();
        let written = tasks::run_blocking("save a mirror list", move || {
            std::fs::create_dir_all(&dir)?;
            replace_file(&dir.join(name), text.as_bytes(), FileMode::Default, Durability::Unsynced)?;
            remove_unused_lists(&dir, &names_in_use)
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot save the mirror list to disk; the node must download it again after a restart");
        }
    }
}

/// Returns how long the last attempt to download the list of `repo` counts for a client that may have `stated` a version.
fn age_max(repo: &KnownRepository, stated: Option<&Digest>) -> Duration {
    // After an outage, the previous metalink would hide the updates that were published in the meantime.
    let has_failed = repo.attempts.try_lock().is_ok_and(|attempts| attempts.failures > 0);
    let is_in_doubt = has_failed || stated.is_some_and(|digest| repo.metalink_lacks(digest));
    if is_in_doubt { FIRST_LIST_FETCH_RETRY_DELAY } else { REPOMD_DIGESTS_AGE_MAX }
}

/// Returns the file name for a saved mirror list. It is derived from the URL rather than from the repository name,
/// because the configuration can assign a different list to a repository.
fn saved_list_file_name(list: &Url) -> String {
    format!("{:?}", list.key_hash())
}

/// Serialises a mirror list into its on-disk format.
fn serialise_mirror_list(url: &Url, list: &MirrorList) -> String {
    let repomd = list.repomd.as_ref().and_then(|repomd| serde_json::to_string(repomd).ok());
    let repomd = repomd.map(|repomd| format!("{REPOMD_LINE_PREFIX}{repomd}\n")).unwrap_or_default();
    let mirrors: String = list.mirrors.iter().map(|mirror| format!("{mirror}\n")).collect();
    format!("{LIST_URL_LINE_PREFIX}{url}\n{repomd}{mirrors}")
}

fn parse_saved_mirror_list(text: &str) -> (Option<Url>, MirrorList) {
    let value_of = |prefix: &str| text.lines().find_map(|line| line.strip_prefix(prefix));
    let mirrors = text.lines().filter_map(|line| Url::parse(line).ok()).take(metalink::MIRRORS_PER_LIST_MAX).collect();
    let repomd = value_of(REPOMD_LINE_PREFIX).and_then(|repomd| serde_json::from_str(repomd).ok());
    (value_of(LIST_URL_LINE_PREFIX).and_then(|url| Url::parse(url).ok()), MirrorList { mirrors, repomd })
}

/// A mirror list file that an earlier run saved.
struct SavedMirrorList {
    name: String,
    text: String,
    /// The modification time of the file.
    at: Timestamp,
}

fn read_saved_mirror_lists(dir: &Path) -> Vec<SavedMirrorList> {
    let read = |file: DirEntry| {
        let metadata = file
            .metadata()
            .ok()
            .filter(|metadata| metadata.is_file() && metadata.len() <= MIRROR_LIST_BYTES_MAX as u64)?;
        let name = file.file_name().into_string().ok()?;
        let text = std::fs::read_to_string(file.path()).ok()?;
        Some(SavedMirrorList { name, text, at: Timestamp::from_system_time(metadata.modified().ok()?) })
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(read).collect()
}

/// Deletes the saved mirror lists in `dir` whose file names are not in `names_in_use`.
fn remove_unused_lists(dir: &Path, names_in_use: &BTreeSet<String>) -> io::Result<()> {
    for file in std::fs::read_dir(dir)?.flatten() {
        let name = file.file_name();
        let is_in_use =
            name.to_str().is_some_and(|name| names_in_use.contains(name) || name.ends_with(TEMPORARY_FILE_SUFFIX));
        if DirectoryKind::MirrorLists.is_own_file(&name) && !is_in_use {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

fn is_refresh_due(attempts: MirrorListFetchAttempts, now: Timestamp) -> bool {
    attempts.last.is_none_or(|last| now.since(last) >= refresh_delay(attempts.failures))
}

/// Returns the delay before a mirror list is next refreshed, given the number of consecutive failed refreshes.
fn refresh_delay(failures: u32) -> Duration {
    match failures {
        0 => REFRESH_INTERVAL,
        _ => REFRESH_RETRY_DELAY_MIN.saturating_mul(1 << (failures - 1).min(8)).min(REFRESH_INTERVAL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_refresh_is_retried_with_exponential_backoff() {
        let seconds: Vec<u64> = [0, 1, 2, 3, 6, 7, 8, 100, u32::MAX].map(|n| refresh_delay(n).as_secs()).to_vec();
        assert_eq!(seconds, [3600, 60, 120, 240, 1920, 3600, 3600, 3600, 3600]);
    }

    #[test]
    fn saved_mirror_list_can_be_read_back() {
        let url = |text: &str| Url::parse(text).unwrap();
        let list = url("https://lists.example.org/metalink?repo=lab&arch=x86_64");
        let mirrors = vec![url("https://one.example.org/lab"), url("http://two.example.org/")];
        let version =
            metalink::RepomdVersion { size: Some(1), hashes: vec![("sha256".into(), "ab".into())], timestamp: None };
        let repomd = Some(metalink::RepomdVersions { current: version.clone(), older: vec![version] });
        for repomd in [repomd, None] {
            let mirror_list = MirrorList { mirrors: mirrors.clone(), repomd };
            assert_eq!(
                parse_saved_mirror_list(&serialise_mirror_list(&list, &mirror_list)),
                (Some(list.clone()), mirror_list)
            );
        }
        // Parsing must handle a file saved by an older imirror version, and a corrupt file.
        let old_format = "https://one.example.org/lab\nhttp://two.example.org/\n";
        assert_eq!(parse_saved_mirror_list(old_format), (None, MirrorList { mirrors, repomd: None }));
        assert_eq!(parse_saved_mirror_list("#list x\n#root {\n\0"), (None, MirrorList::default()));
    }
}
