//! Implements `imirror list` with two rounds of queries. In the first round, each node scans its cache index, sorts the
//! matching files, and reports the first `--limit` of them. These results are merged and again cut to `--limit` files.
//! In the second round, all nodes report their hits for exactly those files, so that the copy and hit counts of each
//! listed file cover the whole site.

mod selection;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::fault::Fault;
use imirror_cluster::queries::PeerQuery;
use imirror_content::KeyHash;
use imirror_content::family::SearchPattern;
use imirror_content::rules::build_files::RecordedStatus;
use imirror_protocol::MemberStatus;
use imirror_store::{EntrySummary, run_blocking};
use imirror_telemetry::status::{Audience, FileListQuery, FileListing, FileSortOrder};
use tokio::time::Instant;

use super::FileSearch;
use super::scan::run_exclusive_scan;
use crate::statistics::member_name;
use selection::{
    HitsAndLastUse, NodeSearchResult, TopNFilesCollector, merge_node_search_results, with_site_wide_hit_counts,
};

/// How long a peer can take to scan its cache index for `imirror list`.
const PEER_INDEX_SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a peer can take to look up the hit counts of the files that `imirror list` shows.
const FILE_HITS_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum length of a search pattern, in bytes.
const PATTERN_LEN_MAX: usize = 1000;

/// If the cache holds at least this many objects, scanning its index is slow, so `imirror list` reuses the results of
/// recent scans. The output still has current copy and hit counts and omits removed files, because every listed file is
/// looked up again after the scan.
const OBJECTS_FOR_SCAN_CACHING_MIN: u64 = 100_000;
const CACHED_SCAN_RESULTS_MAX: usize = 8;
const SCAN_RESULT_TTL: Duration = Duration::from_secs(60);

/// The results of recent cache index scans, newest first. The lock is held during a scan, so that only one scan runs at
/// a time.
#[derive(Default)]
pub(super) struct RecentIndexScans(Arc<tokio::sync::Mutex<VecDeque<(FileListQuery, Instant, NodeSearchResult)>>>);

impl FileSearch {
    /// Lists the packages and repository metadata that the nodes of the site have cached.
    ///
    /// # Errors
    /// Fails if the pattern is too long, the node is busy with other searches, or its index cannot be read.
    pub(crate) async fn list_site_files(&self, query: FileListQuery, audience: Audience) -> Result<FileListing, Fault> {
        let query = validate_query(query)?;
        let _turn = self.wait_for_turn(audience).await?;
        let site = &self.site;
        let members = site.members_sharing_details();
        let peer_query = PeerQuery::MatchingFiles(query.clone());
        let (own, others) = tokio::join!(
            self.scan_cache_index(query.clone()),
            site.query_peers::<NodeSearchResult>(&members, &peer_query, PEER_INDEX_SCAN_TIMEOUT)
        );
        let (responding, unanswered): (Vec<MemberStatus>, Vec<MemberStatus>) =
            members.into_iter().partition(|member| others.iter().any(|(node, _)| *node == member.node));
        let matches = std::iter::once(own?).chain(others.into_iter().map(|(_, matches)| matches)).collect();
        let (files, total, is_total_exact) = merge_node_search_results(matches, &query);

        let keys: Vec<KeyHash> = files.iter().flat_map(|file| file.keys.iter().copied()).collect();
        let peer_query = PeerQuery::FileHits(keys.clone());
        let (own, others) = tokio::join!(
            self.look_up_file_usage(keys),
            site.query_peers::<Vec<HitsAndLastUse>>(&responding, &peer_query, FILE_HITS_QUERY_TIMEOUT)
        );
        let timed_out = responding.iter().filter(|member| others.iter().all(|(node, _)| *node != member.node));
        let unanswered: Vec<String> = unanswered.iter().chain(timed_out).map(member_name).collect();
        let uses: Vec<Vec<HitsAndLastUse>> =
            std::iter::once(own?).chain(others.into_iter().map(|(_, uses)| uses)).collect();
        let files = with_site_wide_hit_counts(files, &uses, unanswered.is_empty(), &query);
        Ok(FileListing { files, total, is_total_exact, unanswered })
    }

    /// Returns this node's cached files that match `query`.
    pub(crate) async fn scan_cache_index(&self, query: FileListQuery) -> Result<NodeSearchResult, Fault> {
        let query = validate_query(query)?;
        let mut recent = self.recent_scans.0.clone().lock_owned().await;
        recent.retain(|(_, at, _)| at.elapsed() < SCAN_RESULT_TTL);
        if let Some((.., matches)) = recent.iter().find(|(cached_query, ..)| *cached_query == query) {
            return Ok(matches.clone());
        }
        let store = self.store.clone();
        let site = self.site.clone();
        run_exclusive_scan("list the cached files", recent, move |recent, requester| {
            let copies_of = |key: &KeyHash| 1 + site.copies_on_other_nodes(key) as u64;
            let pattern = SearchPattern::new(&query.pattern);
            let mut collector = TopNFilesCollector::new(&query);
            let add_entry = |entry: EntrySummary<'_>| {
                // List only packages and repository metadata, because other cached URLs would reveal what people
                // browse.
                if entry.class.is_repository_content() && !RecordedStatus::is_cache_url(entry.url) {
                    collector.add(&entry, if query.order == FileSortOrder::Copies { copies_of(&entry.key) } else { 1 });
                }
            };
            store.for_each_entry_summary(|url| !requester.has_left() && pattern.matches_url(url), add_entry)?;
            let matches = collector.finish(copies_of);
            if store.usage().objects >= OBJECTS_FOR_SCAN_CACHING_MIN && !requester.has_left() {
                recent.push_front((query, Instant::now(), matches.clone()));
                recent.truncate(CACHED_SCAN_RESULTS_MAX);
            }
            Ok(matches)
        })
        .await
    }

    /// Returns the hits and the last use of those `keys` that this node has cached.
    pub(crate) async fn look_up_file_usage(&self, keys: Vec<KeyHash>) -> Result<Vec<HitsAndLastUse>, Fault> {
        let store = self.store.clone();
        run_blocking("look up the listed files", move || {
            let mut uses = Vec::new();
            store.summarise_entries_for_keys(&keys, |entry| uses.push(HitsAndLastUse::from_entry(&entry)));
            Ok(uses)
        })
        .await
    }
}

fn validate_query(query: FileListQuery) -> Result<FileListQuery, Fault> {
    if query.pattern.len() > PATTERN_LEN_MAX {
        return Err(Fault::bad_request(format!("the search pattern is longer than {PATTERN_LEN_MAX} bytes")));
    }
    Ok(FileListQuery { limit: query.limit.clamp(1, FileListQuery::FILE_LIMIT_MAX), ..query })
}
