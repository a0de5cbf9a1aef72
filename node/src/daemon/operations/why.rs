//! Implements `imirror why`. It finds the files that match a name and collects what all nodes know about them from the
//! store, the package indexes, the access log and recent log events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::content::Url;
use crate::daemon::Components;
use crate::family::{NamePattern, package_name_from_path};
use crate::fault::Fault;
use crate::os::tasks;
use crate::repository::{Generations, package_request_url};
use crate::server::pages::Operations;
use crate::store::Store;
use crate::telemetry::redaction::{Hide, redact};
use crate::telemetry::status::{ExplainedFile, Explanation, Reason, Request};
use crate::telemetry::{Telemetry, reasons};

/// The maximum number of files that `imirror why` describes in full. Further matching files are only counted.
const EXPLAINED_FILES_MAX: usize = 5;

/// The maximum number of matching URLs that `imirror why` takes from the cache, and separately from the package
/// indexes.
const MATCHING_URLS_MAX: usize = 1000;

/// The maximum length of the name to search for, in bytes.
const SEARCH_NAME_LEN_MAX: usize = 1000;

/// The maximum number of matching files that one node reports for an `imirror why` query.
const FILES_PER_NODE_MAX: usize = 100;

/// One node's requests and log events for a file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::daemon) struct FileHistory {
    url: String,
    /// Past requests for the file, newest first.
    requests: Vec<Request>,
    reasons: Vec<Reason>,
}

impl Components {
    /// Explains how the package, file or URL `name` was served, using data from all nodes.
    ///
    /// # Errors
    /// Fails if `name` is empty, too long or an invalid URL.
    pub(super) async fn explain(&self, name: &str) -> Result<Explanation, Fault> {
        let name = name.trim();
        if name.is_empty() || name.len() > SEARCH_NAME_LEN_MAX {
            return Err(Fault::bad_request("specify a package name, a file name or a URL"));
        }
        let (here, elsewhere) = tokio::join!(self.file_histories(name), self.peer_file_histories(name));
        let mut files = merge_histories(here?, elsewhere);
        // A node that has no file with exactly this name reports files whose names contain it. Drop those partial
        // matches if another node has an exact match.
        let pattern = NamePattern::new(name);
        let is_partial = !name.contains("://") && !files.iter().any(|file| pattern.is_full_name_of_url(&file.url));
        files.retain(|file| is_partial || name.contains("://") || pattern.is_full_name_of_url(&file.url));
        let mut why = Explanation {
            name: name.into(),
            is_partial,
            more: files.len().saturating_sub(EXPLAINED_FILES_MAX) as u64,
            ..Explanation::default()
        };
        for FileHistory { url, requests, reasons } in files.into_iter().take(EXPLAINED_FILES_MAX) {
            // The lookup can fail for a file that a peer reported from a repository that this node does not know.
            let Ok(now) = self.lookup(url).await else { continue };
            why.found.push(ExplainedFile { now, requests, reasons });
        }
        Ok(why.hidden())
    }

    /// Returns this node's logged requests and events for each file that matches `name`, most recently requested file
    /// first.
    pub(in crate::daemon) async fn file_histories(&self, name: &str) -> Result<Vec<FileHistory>, Fault> {
        // Run one search at a time, because each search reads the cache index, the package indexes and the access log.
        let _turn = self.why_queries.lock().await;
        let files = match name.contains("://") {
            true => self.find_requests_for_url(self.resolve_url(name).await?).await?,
            false => self.find_files_by_name(name.to_owned()).await?,
        };
        let mut known: Vec<FileHistory> =
            files.into_iter().map(|(url, requests)| self.file_history(&url, requests)).collect();
        sort_histories(&mut known);
        known.truncate(FILES_PER_NODE_MAX);
        Ok(known)
    }

    /// Combines the requests for a file with its recent log events and failures.
    fn file_history(&self, url: &Url, requests: Vec<Request>) -> FileHistory {
        let names = [url_as_logged(self.repos.resolve(url).key.as_str()), url_as_logged(url.as_str())];
        let is_it = |url: &str| {
            let logged = url_as_logged(url);
            names.contains(&logged) || requests.iter().any(|request| request.url == logged)
        };
        let failures = self.telemetry.failures().into_iter().filter(|failure| is_it(&failure.what));
        let failures = failures.map(|failure| Reason { at: failure.at, url: failure.what, why: failure.why });
        let reasons = reasons::recent_events_for_urls(is_it).into_iter().chain(failures).collect();
        FileHistory { url: url.to_string(), requests, reasons }
    }

    async fn find_requests_for_url(&self, url: Url) -> Result<Vec<(Url, Vec<Request>)>, Fault> {
        let (telemetry, logged) = (self.telemetry.clone(), url_as_logged(url.as_str()));
        let search = move || search_access_log(&telemetry, &logged, |url| url == logged);
        Ok(vec![(url, tasks::run_blocking("what became of a URL", search).await.map_err(interrupted_search_fault)?)])
    }

    /// Returns the files named `name`, each with its past requests. If there are none, returns the files whose names
    /// contain `name`.
    async fn find_files_by_name(&self, name: String) -> Result<Vec<(Url, Vec<Request>)>, Fault> {
        let (store, generations, telemetry) =
            (self.proxy.services().store.clone(), self.generations.clone(), self.telemetry.clone());
        let search = move || {
            let pattern = NamePattern::new(&name);
            let find = |matches: fn(&NamePattern, &str) -> bool| {
                let is_match = |url: &str| matches(&pattern, url);
                let mut urls = cached_urls_matching(&store, is_match);
                urls.extend(package_index_urls_matching(&generations, is_match));
                (urls, search_access_log(&telemetry, pattern.keyword(), is_match))
            };
            let (urls, requests) = find(NamePattern::is_full_name_of_url);
            if urls.is_empty() && requests.is_empty() {
                find(NamePattern::is_part_of_content_name)
            } else {
                (urls, requests)
            }
        };
        let (urls, past_requests) =
            tasks::run_blocking("files of a name", search).await.map_err(interrupted_search_fault)?;
        // Group by cache key, so that the same file on different mirrors appears once.
        let mut files: BTreeMap<Url, Vec<Request>> = BTreeMap::new();
        for url in urls {
            files.entry(self.repos.resolve(&url).key).or_default();
        }
        let by_logged_url: BTreeMap<String, Url> =
            files.keys().map(|file| (url_as_logged(file.as_str()), file.clone())).collect();
        for request in past_requests {
            let Ok(url) = Url::parse(&request.url) else { continue };
            let key = self.repos.resolve(&url).key;
            // Also compare the redacted form, because the access log omits the secrets in a URL.
            let known = if files.contains_key(&key) { None } else { by_logged_url.get(&request.url).cloned() };
            files.entry(known.unwrap_or(key)).or_default().push(request);
        }
        Ok(files.into_iter().collect())
    }
}

fn interrupted_search_fault(error: JoinError) -> Fault {
    Fault::internal(format!("the search for `imirror why` was interrupted: {error}"))
}

/// Returns a URL as it appears in the access log: redacted and without its query string.
fn url_as_logged(url: &str) -> String {
    redact(url.split_inclusive('?').next().unwrap_or_default()).into_owned()
}

/// Merges the results from peers into this node's results, so that each file appears once.
fn merge_histories(mut files: Vec<FileHistory>, elsewhere: Vec<(String, Vec<FileHistory>)>) -> Vec<FileHistory> {
    for (node, known) in elsewhere {
        for mut theirs in known {
            theirs.requests.iter_mut().for_each(|request| request.node = Some(node.clone()));
            match files.iter_mut().find(|file| file.url == theirs.url) {
                Some(file) => {
                    file.requests.append(&mut theirs.requests);
                    file.reasons.append(&mut theirs.reasons);
                }
                None => files.push(theirs),
            }
        }
    }
    sort_histories(&mut files);
    files
}

/// Sorts each file's requests and log events newest first, and the files by their most recent request.
fn sort_histories(files: &mut [FileHistory]) {
    for file in &mut *files {
        file.requests.sort_by_key(|request| std::cmp::Reverse(request.at));
        file.reasons.sort_by_key(|reason| std::cmp::Reverse(reason.at));
    }
    files.sort_by_cached_key(|file| {
        (std::cmp::Reverse(file.requests.first().map(|request| request.at)), std::cmp::Reverse(file.url.clone()))
    });
}

fn search_access_log(telemetry: &Arc<Telemetry>, part: &str, wanted: impl Fn(&str) -> bool) -> Vec<Request> {
    telemetry.access_log().map_or_else(Vec::new, |log| log.search(part, wanted))
}

fn cached_urls_matching(store: &Store, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
    let mut found = Vec::new();
    // If the store's index cannot be read, the search just finds nothing there.
    let _ = store.for_each_summary(is_match, |entry| {
        if found.len() < MATCHING_URLS_MAX {
            found.extend(Url::parse(entry.url));
        }
    });
    found
}

/// Returns the URL of the newest version of each matching package in each package index.
fn package_index_urls_matching(generations: &Generations, is_match: impl Fn(&str) -> bool) -> Vec<Url> {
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
        let request = |at, client: &str| Request {
            at: crate::os::clock::Timestamp(at),
            client: client.into(),
            url: String::new(),
            status: 200,
            bytes: 1,
            outcome: None,
            from: None,
            node: None,
        };
        let known = |url: &str, requests| FileHistory { url: url.into(), requests, reasons: Vec::new() };
        let here = vec![known("a", vec![request(3, "x")])];
        let there = vec![known("a", vec![request(4, "y"), request(1, "z")]), known("b", vec![request(9, "y")])];
        let files = merge_histories(here, vec![("lab2".into(), there)]);
        let said = |file: &FileHistory| -> Vec<String> {
            let node = |request: &Request| request.node.clone().unwrap_or_default();
            file.requests.iter().map(|request| format!("{} {}", request.client, node(request))).collect()
        };
        assert_eq!(files.iter().map(|file| file.url.as_str()).collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(said(&files[1]), ["y lab2", "x ", "z lab2"]);
    }
}
