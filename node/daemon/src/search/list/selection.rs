//! Selects the files that `imirror list` shows from a stream of cache index entries, and merges the results of several
//! nodes. An object that is cached under several keys, or on several nodes, is listed as one file. This module does no
//! I/O.

use std::cmp::{Ordering, Reverse};
use std::collections::{HashMap, HashSet};

use imirror_base::os::clock::Timestamp;
use imirror_content::KeyHash;
use imirror_content::family::display_name;
use imirror_store::EntrySummary;
use imirror_telemetry::redaction::redact_secrets_in_urls;
use imirror_telemetry::status::{CachedFile, FileListQuery, FileSortOrder};
use serde::{Deserialize, Serialize};

/// The maximum number of cache keys whose hits `imirror list` adds up for one file. A file has one key for its digest
/// and one for its URL on each mirror.
const CACHE_KEYS_PER_FILE_MAX: usize = 8;

/// The first 64 bits of an object's hash, which are enough to tell apart the files that `imirror list` handles.
type ShortObjectId = u64;

/// A file that matches the search pattern, with the combined data of the nodes that have reported it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct MatchedFile {
    object: ShortObjectId,
    url: String,
    bytes: u64,
    pub(super) keys: Vec<KeyHash>,
    copies: u64,
    hits: u64,
    used_at: Timestamp,
}

/// One node's result for `imirror list`: its matching files, sorted and cut to the query's limit, and the total number
/// of its matching files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NodeSearchResult {
    files: Vec<MatchedFile>,
    total: u64,
}

/// The hit count and last use of one cache key on one node.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HitsAndLastUse {
    object: ShortObjectId,
    hits: u64,
    used_at: Timestamp,
}

/// A file's value in the column by which `imirror list` sorts. Lower values come first, unless the order is reversed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SortValue {
    Name(String),
    Number(Reverse<u64>),
}

/// Collects the files that sort first while the cache index is scanned for `imirror list`. To bound memory use, it
/// holds at most twice `query.limit` complete files, and only an eight-byte ID for every other matching file.
pub(super) struct TopNFilesCollector {
    query: FileListQuery,
    files: HashMap<ShortObjectId, MatchedFile>,
    /// The sort value of the last file that currently fits within `query.limit`. Files that sort after it are skipped.
    /// `None` until surplus files have been dropped for the first time.
    cutoff: Option<SortValue>,
    matched_objects: HashSet<ShortObjectId>,
}

impl HitsAndLastUse {
    pub(super) fn from_entry(entry: &EntrySummary<'_>) -> Self {
        let object = entry.object.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Self { object, hits: entry.hits, used_at: entry.used_at }
    }
}

impl SortValue {
    fn new(order: FileSortOrder, url: &str, bytes: u64, copies: u64, usage: HitsAndLastUse) -> Self {
        Self::Number(Reverse(match order {
            FileSortOrder::Name => return Self::Name(display_name(url).to_lowercase()),
            FileSortOrder::Size => bytes,
            FileSortOrder::Copies => copies,
            FileSortOrder::Hits => usage.hits,
            FileSortOrder::LastUsed => usage.used_at.0,
        }))
    }
}

impl MatchedFile {
    fn sort_value(&self, order: FileSortOrder) -> SortValue {
        let usage = HitsAndLastUse { object: self.object, hits: self.hits, used_at: self.used_at };
        SortValue::new(order, &self.url, self.bytes, self.copies, usage)
    }

    /// Merges `other`, which is the same object under another cache key or on another node, into this file.
    fn merge(&mut self, other: Self) {
        // The shortest URL is the most readable, such as the tag of an image instead of its digest.
        if (other.url.len(), &other.url) < (self.url.len(), &self.url) {
            self.url = other.url;
        }
        for key in other.keys {
            if self.keys.len() < CACHE_KEYS_PER_FILE_MAX && !self.keys.contains(&key) {
                self.keys.push(key);
            }
        }
        self.copies = self.copies.max(other.copies);
        self.hits = self.hits.saturating_add(other.hits);
        self.used_at = self.used_at.max(other.used_at);
    }
}

impl TopNFilesCollector {
    pub(super) fn new(query: &FileListQuery) -> Self {
        Self { query: query.clone(), files: HashMap::new(), cutoff: None, matched_objects: HashSet::new() }
    }

    /// Adds a cache index entry that matches the pattern. `copies` is the number of nodes that have the file, and is
    /// used only if the list is sorted by that column.
    pub(super) fn add(&mut self, entry: &EntrySummary<'_>, copies: u64) {
        let usage @ HitsAndLastUse { object, hits, used_at } = HitsAndLastUse::from_entry(entry);
        self.matched_objects.insert(object);
        let sorts_before = if self.query.is_reversed { Ordering::Greater } else { Ordering::Less };
        let value = || SortValue::new(self.query.order, entry.url, entry.size, copies, usage);
        if self.cutoff.as_ref().is_some_and(|cutoff| value().cmp(cutoff) != sorts_before)
            && !self.files.contains_key(&object)
        {
            return;
        }
        let url = redact_secrets_in_urls(entry.url).into_owned();
        let bytes = entry.size;
        let keys = vec![entry.key];
        insert_or_merge_file(&mut self.files, MatchedFile { object, url, bytes, keys, copies, hits, used_at });
        if self.files.len() > 2 * self.query.limit {
            let first_files =
                first_files_in_sort_order(std::mem::take(&mut self.files).into_values().collect(), &self.query);
            self.cutoff = first_files.last().map(|last| last.sort_value(self.query.order));
            self.files = first_files.into_iter().map(|file| (file.object, file)).collect();
        }
    }

    /// Returns the first `query.limit` files in sort order. `copies_of` estimates how many nodes have a cache key.
    pub(super) fn finish(self, copies_of: impl Fn(&KeyHash) -> u64) -> NodeSearchResult {
        let mut files = first_files_in_sort_order(self.files.into_values().collect(), &self.query);
        files.iter_mut().for_each(|file| file.copies = file.keys.iter().map(&copies_of).max().unwrap_or(1));
        NodeSearchResult { files, total: self.matched_objects.len() as u64 }
    }
}

/// Merges the `imirror list` results of all nodes. Returns the first `query.limit` files in sort order, the number of
/// all matching files, and whether that number is exact.
pub(super) fn merge_node_search_results(
    nodes: Vec<NodeSearchResult>,
    query: &FileListQuery,
) -> (Vec<MatchedFile>, u64, bool) {
    let is_exact = nodes.iter().filter(|node| node.total > 0).count() <= 1
        || nodes.iter().all(|node| node.total == node.files.len() as u64);
    let most_on_one_node = nodes.iter().map(|node| node.total).max().unwrap_or(0);
    let mut files = HashMap::new();
    nodes.into_iter().flat_map(|node| node.files).for_each(|file| insert_or_merge_file(&mut files, file));
    let total = most_on_one_node.max(files.len() as u64);
    (first_files_in_sort_order(files.into_values().collect(), query), total, is_exact)
}

/// Replaces each file's copy count, hit count and last use with the values that the nodes report in `uses`. If
/// `have_all_responded` is false, some nodes did not respond, so the reported copies may be too few. The copy count is
/// then kept at least as high as its previous value, which was estimated from the peers' announcements of their cached
/// files.
pub(super) fn with_site_wide_hit_counts(
    mut files: Vec<MatchedFile>,
    uses: &[Vec<HitsAndLastUse>],
    have_all_responded: bool,
    query: &FileListQuery,
) -> Vec<CachedFile> {
    let mut by_object: HashMap<ShortObjectId, (HashSet<usize>, u64, Timestamp)> = HashMap::new();
    for (node, usage) in uses.iter().enumerate().flat_map(|(node, uses)| uses.iter().map(move |usage| (node, usage))) {
        let (nodes, hits, used_at) = by_object.entry(usage.object).or_default();
        nodes.insert(node);
        *hits = hits.saturating_add(usage.hits);
        *used_at = usage.used_at.max(*used_at);
    }
    files.retain_mut(|file| {
        let Some((nodes, hits, used_at)) = by_object.get(&file.object) else { return !have_all_responded };
        file.copies = (nodes.len() as u64).max(if have_all_responded { 0 } else { file.copies });
        file.hits = *hits;
        file.used_at = *used_at;
        true
    });
    let listed = |MatchedFile { url, bytes, copies, hits, used_at, .. }| CachedFile {
        name: display_name(&url),
        url,
        bytes,
        copies,
        hits,
        last_used: used_at,
    };
    first_files_in_sort_order(files, query).into_iter().map(listed).collect()
}

fn insert_or_merge_file(files: &mut HashMap<ShortObjectId, MatchedFile>, file: MatchedFile) {
    match files.get_mut(&file.object) {
        Some(known) => known.merge(file),
        None => drop(files.insert(file.object, file)),
    }
}

fn first_files_in_sort_order(mut files: Vec<MatchedFile>, query: &FileListQuery) -> Vec<MatchedFile> {
    files.sort_by_cached_key(|file| (file.sort_value(query.order), file.url.clone(), file.object));
    if query.is_reversed {
        files.reverse();
    }
    files.truncate(query.limit);
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use imirror_content::family::ContentClass;
    use imirror_store::ObjectId;

    /// Makes up two cache index entries for test file number `i`, one keyed by URL and one by digest, and passes both
    /// to `visit`. The file's size is `i` bytes.
    fn for_each_example_entry(i: u64, hits: u64, mut visit: impl FnMut(&EntrySummary<'_>)) {
        let mut object = [0; 32];
        object[..8].copy_from_slice(&i.to_le_bytes());
        let url = format!("http://example.org/p{i:06}.deb");
        let object = ObjectId(object);
        for (kind, hits) in [(0, hits), (1, 0)] {
            let key = KeyHash((u128::from(i) * 2 + kind).to_le_bytes());
            visit(&EntrySummary {
                url: &url,
                key,
                class: ContentClass::Package,
                object,
                size: i,
                hits,
                used_at: Timestamp(i),
            });
        }
    }

    fn scan_example_files(query: &FileListQuery, files: impl Iterator<Item = (u64, u64)>) -> NodeSearchResult {
        let mut collector = TopNFilesCollector::new(query);
        for (i, hits) in files {
            for_each_example_entry(i, hits, |entry| collector.add(entry, 1));
            assert!(collector.files.len() <= 2 * query.limit);
        }
        collector.finish(|_| 1)
    }

    #[test]
    fn scan_keeps_the_first_files_in_sort_order_and_counts_each_object_once() {
        for (order, is_reversed, expected) in [
            (FileSortOrder::Size, false, [10_006, 10_005]),
            (FileSortOrder::LastUsed, true, [0, 1]),
            (FileSortOrder::Name, false, [0, 1]),
            (FileSortOrder::Name, true, [10_006, 10_005]),
            (FileSortOrder::Hits, false, [0, 1]),
        ] {
            let query = FileListQuery { order, is_reversed, limit: 2, ..FileListQuery::default() };
            let shuffled = (0..10_007).map(|i| (i * 7919 + 5) % 10_007);
            let matches = scan_example_files(&query, shuffled.map(|i| (i, 20_000 - i)));
            assert_eq!(matches.files.iter().map(|file| file.bytes).collect::<Vec<_>>(), expected, "{order:?}");
            assert_eq!(matches.total, 10_007);
        }
    }

    #[test]
    fn hits_and_copies_include_nodes_whose_truncated_results_omit_the_file() {
        let query = FileListQuery { order: FileSortOrder::Hits, limit: 1, ..FileListQuery::default() };
        let nodes = [[(1, 50), (2, 3)], [(1, 4), (2, 5)]];
        let (files, total, is_exact) =
            merge_node_search_results(nodes.map(|files| scan_example_files(&query, files.into_iter())).into(), &query);
        assert_eq!((total, is_exact), (2, false));
        let uses = nodes.map(|[(i, hits), _]| {
            let mut uses = Vec::new();
            for_each_example_entry(i, hits, |entry| uses.push(HitsAndLastUse::from_entry(entry)));
            uses
        });
        let listed = with_site_wide_hit_counts(files.clone(), &uses, true, &query);
        assert_eq!((listed[0].name.as_str(), listed[0].copies, listed[0].hits), ("p000001.deb", 2, 54));
        assert_eq!(
            with_site_wide_hit_counts(files, &[], true, &query),
            [],
            "a file that was evicted meanwhile is dropped"
        );
    }
}
