//! Implements `imirror why`. It finds the files that match a name and collects what all nodes know about them from the
//! store, the package indexes, the access log and recent log events.

mod local;

use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_cluster::queries::PeerQuery;
use imirror_common::privacy::redact_login;
use imirror_content::family::{SearchPattern, display_name};
use imirror_proxy::spelling::canonical_spelling;
use imirror_telemetry::redaction::RedactSecrets;
use imirror_telemetry::status::{Audience, FileStateAndHistory, LoggedRequest, UrlLogEvent, WhyCommandResult};
use serde::{Deserialize, Serialize};

use super::FileSearch;
use super::scan::run_exclusive_scan;
use crate::statistics::member_name;
use local::{LocalSearch, SearchTarget};

/// The maximum number of files that `imirror why` describes in full. Further matching files are only counted.
const EXPLAINED_FILES_MAX: usize = 5;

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
    /// Fails if `name` is empty, too long or an invalid URL, or if the node is busy with other searches.
    pub(crate) async fn explain_matching_files(
        &self,
        name: &str,
        audience: Audience,
    ) -> Result<WhyCommandResult, Fault> {
        let name = name.trim();
        if name.is_empty() || name.len() > SEARCH_NAME_LEN_MAX {
            return Err(Fault::bad_request(format!(
                "specify a package name, a file name or a URL of at most {SEARCH_NAME_LEN_MAX} bytes"
            )));
        }
        let _turn = self.wait_for_turn(audience).await?;
        let (local, peer_histories) =
            tokio::join!(self.request_histories_matching(name, audience), self.peer_file_histories(name, audience));
        let mut files = merge_histories(local?, peer_histories);
        // A node that has no file with exactly this name reports files whose names contain it. Drop those partial
        // matches if another node has an exact match.
        let pattern = SearchPattern::new(name);
        let is_partial = !name.contains("://") && !files.iter().any(|file| pattern.matches_full_name(&file.url));
        files.retain(|file| is_partial || name.contains("://") || pattern.matches_full_name(&file.url));
        let mut result = WhyCommandResult {
            name: redact_login(name).into(),
            is_partial,
            more: files.len().saturating_sub(EXPLAINED_FILES_MAX) as u64,
            ..WhyCommandResult::default()
        };
        for FileRequestHistory { url, requests, reasons } in files.into_iter().take(EXPLAINED_FILES_MAX) {
            // The lookup can fail for a file that a peer reported from a repository that this node does not know.
            let Ok(state) = self.look_up_url(&url, audience).await else { continue };
            result.found.push(FileStateAndHistory { now: state, requests, reasons });
        }
        put_cached_copies_first(&mut result.found);
        Ok(result.hidden())
    }

    /// Returns the requests that [`Self::explain_matching_files`] finds for a visitor, for all matching files.
    pub(crate) async fn find_site_requests(&self, name: &str) -> Result<Vec<LoggedRequest>, Fault> {
        let audience = Audience::Visitor;
        let _turn = self.wait_for_turn(audience).await?;
        let (local, peer_histories) =
            tokio::join!(self.request_histories_matching(name, audience), self.peer_file_histories(name, audience));
        Ok(Vec::from_iter(merge_histories(local?, peer_histories).into_iter().flat_map(|file| file.requests)).hidden())
    }

    /// Queries all peers for their logged requests and events for the files that match `name`. Each result is paired
    /// with the peer's name.
    async fn peer_file_histories(&self, name: &str, audience: Audience) -> Vec<(String, Vec<FileRequestHistory>)> {
        let site = &self.site;
        let query = PeerQuery::FileHistory(name.into(), audience);
        let members = site.status().members;
        let histories = site.query_peers(&members, &query, FILE_HISTORY_QUERY_TIMEOUT).await;
        let name_of = |node| members.iter().find(|member| member.node == node).map(member_name);
        histories.into_iter().filter_map(|(node, histories)| Some((name_of(node)?, histories))).collect()
    }

    /// Returns this node's logged requests and events for each file that matches `name`, most recently requested file
    /// first.
    pub(crate) async fn request_histories_matching(
        &self,
        name: &str,
        audience: Audience,
    ) -> Result<Vec<FileRequestHistory>, Fault> {
        let target = if name.contains("://") {
            SearchTarget::Url(self.upstream_url_from_user_input(name).await?)
        } else {
            SearchTarget::Name(SearchPattern::new(name))
        };
        let store = self.store.clone();
        let repos = self.repos.clone();
        let generations = self.generations.clone();
        let telemetry = self.telemetry.clone();
        let lock = self.why_scan.clone().lock_owned().await;
        run_exclusive_scan("search the request history", lock, move |(), requester| {
            let mut histories = LocalSearch { store, repos, generations, telemetry, audience, requester }.run(&target);
            sort_histories(&mut histories);
            histories.truncate(MATCHING_FILES_PER_NODE_MAX);
            Ok(histories)
        })
        .await
    }
}

/// Moves a cached file before the same file's URLs at other mirrors, such as a dead one that a client has tried first.
fn put_cached_copies_first(files: &mut [FileStateAndHistory]) {
    let names: Vec<String> = files.iter().map(|file| display_name(&file.now.url)).collect();
    files.sort_by_cached_key(|file| {
        let name = display_name(&file.now.url);
        (names.iter().position(|other| *other == name), !file.is_cached())
    });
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
            let url = canonical_spelling(&peer_history.url);
            match files.iter_mut().find(|file| canonical_spelling(&file.url) == url) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_file_comes_before_its_url_at_a_dead_mirror_but_not_before_a_newer_file() {
        let file = |(url, nodes): (&str, usize)| {
            let now = imirror_telemetry::status::UrlLookupResult {
                url: format!("http://{url}.rpm"),
                nodes: vec!["lab2".into(); nodes],
                ..Default::default()
            };
            FileStateAndHistory { now, requests: Vec::new(), reasons: Vec::new() }
        };
        let mut files = [("dead/a-2", 0), ("dead/a-1", 0), ("live/a-1", 1)].map(file);
        put_cached_copies_first(&mut files);
        assert_eq!(files, [("dead/a-2", 0), ("live/a-1", 1), ("dead/a-1", 0)].map(file));
    }

    #[test]
    fn peer_results_are_merged_by_url_and_sorted() {
        let request = |at, client: &str| LoggedRequest {
            at: imirror_base::os::clock::Timestamp(at),
            client: client.into(),
            url: String::new(),
            status: 200,
            bytes: 1,
            elapsed_ms: None,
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
