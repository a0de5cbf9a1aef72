//! Implements `imirror list` with two rounds of queries. In the first round, each node scans its cache index, sorts the
//! matching files, and reports as many as the list can show. These results are merged and cut to the same length. In
//! the second round, all nodes look up the remaining files, so that the copy and hit counts of each listed file cover
//! the whole site.

mod selection;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use imirror_protocol::MemberStatus;
use tokio::time::Instant;

use crate::content::KeyHash;
use crate::daemon::{Components, peers};
use crate::family::NamePattern;
use crate::fault::Fault;
use crate::store::{EntrySummary, run_blocking};
use crate::telemetry::status::{FileListing, ListOrder, ListQuery};
use selection::{FileUsage, NodeSearchResult, TopFilesCollector, merge_node_search_results, with_site_wide_usage};

/// The prefix of a query for a peer's first matching files in sort order. A [`ListQuery`] follows as JSON.
const MATCHING_FILES_QUERY_PREFIX: &str = "list ";

/// The prefix of a query for a peer's hit count and last use of certain files. Their cache keys follow as JSON.
const FILE_USAGE_QUERY_PREFIX: &str = "use ";

/// How long a peer can take to scan its cache index for `imirror list`.
const PEER_INDEX_SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a peer can take to look up the hit counts of the files that `imirror list` shows.
const PEER_FILE_USAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum length of a search pattern, in bytes.
const PATTERN_LEN_MAX: usize = 1000;

/// The number of objects from which a scan of the cache index takes noticeable time, so that `imirror list` reuses the
/// results of recent scans. The output still has current copy and hit counts and omits removed files, because every
/// listed file is looked up again after the scan.
const SCAN_REUSE_OBJECTS_MIN: u64 = 100_000;
const REUSED_SCANS_MAX: usize = 8;
const SCAN_RESULT_TTL: Duration = Duration::from_secs(60);

/// The results of recent cache index scans, newest first. The lock is held during a scan, so that only one scan runs at
/// a time.
#[derive(Default)]
pub(in crate::daemon) struct RecentIndexScans(
    Arc<tokio::sync::Mutex<VecDeque<(ListQuery, Instant, NodeSearchResult)>>>,
);

impl Components {
    /// Lists the repository content that the nodes of the site have cached.
    ///
    /// # Errors
    /// Fails if the pattern is too long, or if this node's index cannot be read.
    pub(super) async fn list_site_files(&self, query: ListQuery) -> Result<FileListing, Fault> {
        let query = validate_query(query)?;
        let members = self.site.status().members;
        let text = format!("{MATCHING_FILES_QUERY_PREFIX}{}", serde_json::to_string(&query).unwrap_or_default());
        let (own, others) = tokio::join!(
            self.scan_cache_index(query.clone()),
            self.query_peers::<NodeSearchResult>(members.clone(), &text, PEER_INDEX_SCAN_TIMEOUT)
        );
        let (answered, unanswered): (Vec<MemberStatus>, Vec<MemberStatus>) =
            members.into_iter().partition(|member| others.iter().any(|(node, _)| *node == member.node));
        let matches = std::iter::once(own?).chain(others.into_iter().map(|(_, matches)| matches)).collect();
        let (files, total, is_total_exact) = merge_node_search_results(matches, &query);

        let keys: Vec<KeyHash> = files.iter().flat_map(|file| file.keys.iter().copied()).collect();
        let text = format!("{FILE_USAGE_QUERY_PREFIX}{}", serde_json::to_string(&keys).unwrap_or_default());
        let (own, others) = tokio::join!(
            self.look_up_file_usage(keys),
            self.query_peers::<Vec<FileUsage>>(answered.clone(), &text, PEER_FILE_USAGE_TIMEOUT)
        );
        let silent = answered.iter().filter(|member| others.iter().all(|(node, _)| *node != member.node));
        let unanswered: Vec<String> = unanswered.iter().chain(silent).map(peers::member_name).collect();
        let uses: Vec<Vec<FileUsage>> = std::iter::once(own?).chain(others.into_iter().map(|(_, uses)| uses)).collect();
        let files = with_site_wide_usage(files, &uses, unanswered.is_empty(), &query);
        Ok(FileListing { files, total, is_total_exact, unanswered })
    }

    /// Responds to a peer's `MATCHING_FILES_QUERY_PREFIX` or `FILE_USAGE_QUERY_PREFIX`. Returns `None` for other
    /// queries and on failure.
    pub(in crate::daemon) async fn respond_to_list_query(&self, query: &str) -> Option<String> {
        if let Some(json) = query.strip_prefix(FILE_USAGE_QUERY_PREFIX) {
            return serde_json::to_string(&self.look_up_file_usage(serde_json::from_str(json).ok()?).await.ok()?).ok();
        }
        let query =
            validate_query(serde_json::from_str(query.strip_prefix(MATCHING_FILES_QUERY_PREFIX)?).ok()?).ok()?;
        serde_json::to_string(&self.scan_cache_index(query).await.ok()?).ok()
    }

    async fn scan_cache_index(&self, query: ListQuery) -> Result<NodeSearchResult, Fault> {
        // The scan task takes ownership of the lock guard, because the scan keeps running if the requester disconnects.
        let mut recent = self.recent_scans.0.clone().lock_owned().await;
        recent.retain(|(_, at, _)| at.elapsed() < SCAN_RESULT_TTL);
        if let Some((.., matches)) = recent.iter().find(|(known, ..)| *known == query) {
            return Ok(matches.clone());
        }
        let (store, site) = (self.proxy.services().store.clone(), self.site.clone());
        run_blocking("list the cached files", move || {
            let copies_of = |key: &KeyHash| 1 + site.copies_elsewhere(key) as u64;
            let (pattern, mut selection) = (NamePattern::new(&query.pattern), TopFilesCollector::new(&query));
            let add_entry = |entry: EntrySummary<'_>| {
                // List only repository content, because other cached content would reveal what people browse.
                if entry.class.is_repository_content() {
                    selection.add(&entry, if query.order == ListOrder::Copies { copies_of(&entry.key) } else { 1 });
                }
            };
            store.for_each_summary(|url| pattern.matches_url(url), add_entry)?;
            let matches = selection.finish(copies_of);
            if store.usage().objects >= SCAN_REUSE_OBJECTS_MIN {
                recent.push_front((query, Instant::now(), matches.clone()));
                recent.truncate(REUSED_SCANS_MAX);
            }
            Ok(matches)
        })
        .await
    }

    async fn look_up_file_usage(&self, keys: Vec<KeyHash>) -> Result<Vec<FileUsage>, Fault> {
        let store = self.proxy.services().store.clone();
        run_blocking("look up the listed files", move || {
            let mut uses = Vec::new();
            store.summarise_keys(&keys, |entry| uses.push(FileUsage::from_entry(&entry)));
            Ok(uses)
        })
        .await
    }
}

fn validate_query(query: ListQuery) -> Result<ListQuery, Fault> {
    if query.pattern.len() > PATTERN_LEN_MAX {
        return Err(Fault::bad_request(format!("the search pattern is longer than {PATTERN_LEN_MAX} bytes")));
    }
    Ok(ListQuery { limit: query.limit.clamp(1, ListQuery::LIMIT_MAX), ..query })
}
