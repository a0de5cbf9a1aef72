//! Implements `imirror why`. It finds the files that match a name and collects what all nodes know about them from the
//! store, the package indexes, the access log and recent log events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use super::FileSearch;
use crate::cluster::queries::PeerQuery;
use crate::content::Url;
use crate::family::{SearchPattern, package_name_from_path};
use crate::fault::Fault;
use crate::os::tasks;
use crate::repository::{MetadataGenerations, package_request_url};
use crate::statistics::member_name;
use crate::store::Store;
use crate::telemetry::redaction::{RedactSecrets, redact_secrets_in_urls};
use crate::telemetry::status::{FileStateAndHistory, LoggedRequest, UrlLogEvent, WhyCommandResult};
use crate::telemetry::{Telemetry, reasons};

/// The maximum number of files that `imirror why` describes in full. Further matching files are only counted.
const EXPLAINED_FILES_MAX: usize = 5;

/// The maximum number of matching URLs that `imirror why` takes from the cache, and separately from the package
/// indexes.
const MATCHING_URLS_MAX: usize = 1000;

/// The maximum length of the name to search for, in bytes.
const SEARCH_NAME_LEN_MAX: usize = 1000;

/// The maximum number of matching files that one node reports for an `imirror why` query.
const MATCHING_FILES_PER_NODE_MAX: usize = 100;

/// How long `imirror why` waits for peers, which have to search their logs.
const FILE_HISTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The client requests and log events that one node has recorded for a file, as shown by `imirror why`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FileRequestHistory {
    url: String,
    /// Past requests for the file, newest first.
    requests: Vec<LoggedRequest>,
    reasons: Vec<UrlLogEvent>,
}

impl FileSearch {
    /// Explains how the package, file or URL `name` was served, using data from all nodes.
    ///
    /// # Errors
    /// Fails if `name` is empty, too long or an invalid URL.
    pub(crate) async fn explain_matching_files(&self, name: &str) -> Result<WhyCommandResult, Fault> {
        let name = name.trim();
        if name.is_empty() || name.len() > SEARCH_NAME_LEN_MAX {
            return Err(Fault::bad_request("specify a package name, a file name or a URL"));
        }
        let (local, peer_histories) =
            tokio::join!(self.request_histories_matching(name), self.peer_file_histories(name));
        let mut files = merge_histories(local?, peer_histories);
        // A node that has no file with exactly this name reports files whose names contain it. Drop those partial
        // matches if another node has an exact match.
        let pattern = SearchPattern::new(name);
        let is_partial = !name.contains("://") && !files.iter().any(|file| pattern.matches_full_name(&file.url));
        files.retain(|file| is_partial || name.contains("://") || pattern.matches_full_name(&file.url));
        let mut result = WhyCommandResult {
            name: name.into(),
            is_partial,
            more: files.len().saturating_sub(EXPLAINED_FILES_MAX) as u64,
            ..WhyCommandResult::default()
        };
        for FileRequestHistory { url, requests, reasons } in files.into_iter().take(EXPLAINED_FILES_MAX) {
            // The lookup can fail for a file that a peer reported from a repository that this node does not know.
            let Ok(state) = self.look_up_url(&url).await else { continue };
            result.found.push(FileStateAndHistory { now: state, requests, reasons });
        }
        Ok(result.hidden())
    }

    /// Queries all peers for their logged requests and events for the files that match `name`. Each result is paired
    /// with the peer's name.
    async fn peer_file_histories(&self, name: &str) -> Vec<(String, Vec<FileRequestHistory>)> {
        let (site, query) = (&self.components().site, PeerQuery::FileHistory(name.into()));
        let members = site.status().members;
        let histories = site.query_peers(&members, &query, FILE_HISTORY_QUERY_TIMEOUT).await;
        let name_of = |node| members.iter().find(|member| member.node == node).map(member_name);
        histories.into_iter().filter_map(|(node, histories)| Some((name_of(node)?, histories))).collect()
    }

    /// Returns this node's logged requests and events for each file that matches `name`, most recently requested file
    /// first.
    pub(crate) async fn request_histories_matching(&self, name: &str) -> Result<Vec<FileRequestHistory>, Fault> {
        // Run one search at a time, because each search reads the cache index, the package indexes and the access log.
        let _guard = self.why_queries.lock().await;
        let files = match name.contains("://") {
            true => self.logged_requests_for_url(self.upstream_url_from_user_input(name).await?).await?,
            false => self.find_files_by_name(name.to_owned()).await?,
        };
        let mut histories: Vec<FileRequestHistory> =
            files.into_iter().map(|(url, requests)| self.file_history(&url, requests)).collect();
        sort_histories(&mut histories);
        histories.truncate(MATCHING_FILES_PER_NODE_MAX);
        Ok(histories)
    }

    /// Combines the requests for a file with its recent log events and failures.
    fn file_history(&self, url: &Url, requests: Vec<LoggedRequest>) -> FileRequestHistory {
        let names =
            [url_as_logged(self.components().options.repos.resolve(url).key.as_str()), url_as_logged(url.as_str())];
        let is_same_file = |url: &str| {
            let logged = url_as_logged(url);
            names.contains(&logged) || requests.iter().any(|request| request.url == logged)
        };
        let failures =
            self.components().telemetry.recent_failures().into_iter().filter(|failure| is_same_file(&failure.what));
        let failures = failures.map(|failure| UrlLogEvent { at: failure.at, url: failure.what, why: failure.why });
        let reasons = reasons::recent_log_events_for_urls(is_same_file).into_iter().chain(failures).collect();
        FileRequestHistory { url: url.to_string(), requests, reasons }
    }

    async fn logged_requests_for_url(&self, url: Url) -> Result<Vec<(Url, Vec<LoggedRequest>)>, Fault> {
        let (telemetry, logged) = (self.components().telemetry.clone(), url_as_logged(url.as_str()));
        let search = move || search_access_log(&telemetry, &logged, |url| url == logged);
        Ok(vec![(url, tasks::run_blocking("search for a URL", search).await.map_err(interrupted_search_fault)?)])
    }

    /// Returns the files named `name`, each with its past requests. If there are none, returns the files whose names
    /// contain `name`.
    async fn find_files_by_name(&self, name: String) -> Result<Vec<(Url, Vec<LoggedRequest>)>, Fault> {
        let (store, generations, telemetry) = (
            self.components().store.clone(),
            self.components().options.generations.clone(),
            self.components().telemetry.clone(),
        );
        let search = move || {
            let pattern = SearchPattern::new(&name);
            let find = |matches: fn(&SearchPattern, &str) -> bool| {
                let is_match = |url: &str| matches(&pattern, url);
                let mut urls = cached_urls_matching(&store, is_match);
                urls.extend(package_index_urls_matching(&generations, is_match));
                (urls, search_access_log(&telemetry, pattern.required_keyword(), is_match))
            };
            let (urls, requests) = find(SearchPattern::matches_full_name);
            if urls.is_empty() && requests.is_empty() {
                find(SearchPattern::matches_part_of_display_name)
            } else {
                (urls, requests)
            }
        };
        let (urls, past_requests) =
            tasks::run_blocking("search for a name", search).await.map_err(interrupted_search_fault)?;
        // Group by cache key, so that the same file on different mirrors appears once.
        let mut files: BTreeMap<Url, Vec<LoggedRequest>> = BTreeMap::new();
        for url in urls {
            files.entry(self.components().options.repos.resolve(&url).key).or_default();
        }
        let by_logged_url: BTreeMap<String, Url> =
            files.keys().map(|file| (url_as_logged(file.as_str()), file.clone())).collect();
        for request in past_requests {
            let Ok(url) = Url::parse(&request.url) else { continue };
            let key = self.components().options.repos.resolve(&url).key;
            // The access log omits the secrets in a URL, so also match the logged request against the redacted URLs of
            // the files found so far.
            let matching_url = if files.contains_key(&key) { None } else { by_logged_url.get(&request.url).cloned() };
            files.entry(matching_url.unwrap_or(key)).or_default().push(request);
        }
        Ok(files.into_iter().collect())
    }
}

fn interrupted_search_fault(error: JoinError) -> Fault {
    Fault::internal(format!("the search for `imirror why` was interrupted: {error}"))
}

/// Returns a URL as it appears in the access log: redacted and without its query string.
fn url_as_logged(url: &str) -> String {
    redact_secrets_in_urls(url.split_inclusive('?').next().unwrap_or_default()).into_owned()
}

/// Merges the request histories that peers reported for `imirror why` into this node's histories, so that each file
/// appears once.
fn merge_histories(
    mut files: Vec<FileRequestHistory>,
    peer_histories: Vec<(String, Vec<FileRequestHistory>)>,
) -> Vec<FileRequestHistory> {
    for (node, histories) in peer_histories {
        for mut peer_history in histories {
            peer_history.requests.iter_mut().for_each(|request| request.node = Some(node.clone()));
            match files.iter_mut().find(|file| file.url == peer_history.url) {
                Some(file) => {
                    file.requests.append(&mut peer_history.requests);
                    file.reasons.append(&mut peer_history.reasons);
                }
                None => files.push(peer_history),
            }
        }
    }
    sort_histories(&mut files);
    files
}

/// Sorts each file's requests and log events newest first, and the files by their most recent request.
fn sort_histories(files: &mut [FileRequestHistory]) {
    for file in &mut *files {
        file.requests.sort_by_key(|request| std::cmp::Reverse(request.at));
        file.reasons.sort_by_key(|reason| std::cmp::Reverse(reason.at));
    }
    files.sort_by_cached_key(|file| {
        (std::cmp::Reverse(file.requests.first().map(|request| request.at)), std::cmp::Reverse(file.url.clone()))
    });
}

fn search_access_log(telemetry: &Arc<Telemetry>, keyword: &str, is_match: impl Fn(&str) -> bool) -> Vec<LoggedRequest> {
    telemetry.access_log().map_or_else(Vec::new, |log| log.search(keyword, is_match))
}

fn cached_urls_matching(store: &Store, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
    let mut found = Vec::new();
    // Ignore errors. If the cache index cannot be read, `imirror why` still reports matches from the package indexes
    // and the access log.
    let _ = store.for_each_entry_summary(is_match, |entry| {
        if found.len() < MATCHING_URLS_MAX {
            found.extend(Url::parse(entry.url));
        }
    });
    found
}

/// Returns the URL of the newest version of each matching package in each package index.
fn package_index_urls_matching(generations: &MetadataGenerations, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
    let mut found = Vec::new();
    for view in generations.repository_views() {
        for catalogue in &view.catalogues {
            let packages = (0..catalogue.len()).filter_map(|index| catalogue.package_summary(index));
            let packages = packages
                .filter(|package| is_match(&format!("{}/{}", view.base.as_str().trim_end_matches('/'), package.path)));
            let mut packages: Vec<_> = packages.take(MATCHING_URLS_MAX).collect();
            packages.sort_by(|a, b| catalogue.metadata_format().compare_versions(b.version, a.version));
            let mut names = BTreeSet::new();
            packages.retain(|package| names.insert(package_name_from_path(package.path)));
            found.extend(packages.iter().filter_map(|package| package_request_url(&view.base, package.path)));
        }
    }
    found.truncate(MATCHING_URLS_MAX);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_results_are_merged_by_url_and_sorted() {
        let request = |at, client: &str| LoggedRequest {
            at: crate::os::clock::Timestamp(at),
            client: client.into(),
            url: String::new(),
            status: 200,
            bytes: 1,
            outcome: None,
            from: None,
            node: None,
        };
        let history = |url: &str, requests| FileRequestHistory { url: url.into(), requests, reasons: Vec::new() };
        let local = vec![history("a", vec![request(3, "x")])];
        let remote = vec![history("a", vec![request(4, "y"), request(1, "z")]), history("b", vec![request(9, "y")])];
        let files = merge_histories(local, vec![("lab2".into(), remote)]);
        let describe_requests = |file: &FileRequestHistory| -> Vec<String> {
            let node = |request: &LoggedRequest| request.node.clone().unwrap_or_default();
            file.requests.iter().map(|request| format!("{} {}", request.client, node(request))).collect()
        };
        assert_eq!(files.iter().map(|file| file.url.as_str()).collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(describe_requests(&files[1]), ["y lab2", "x ", "z lab2"]);
    }
}
