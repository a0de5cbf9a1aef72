//! Reads the size and usage statistics of index entries for display. A scan here is several times faster than one that
//! builds each [`CacheEntry`], because it skips an unwanted entry after reading only its URL and never copies the
//! headers.

use std::sync::Arc;

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::family::ContentClass;
use imirror_content::{Digest, KeyHash};
use serde::Deserialize;

use super::{CacheEntry, ObjectId, Store};

/// Number of index entries read per redb transaction. Transactions are kept short because redb cannot reuse freed pages
/// while one is open.
const ENTRIES_PER_READ_TRANSACTION: usize = 8192;

/// The URL, size and usage statistics of an index entry, without its HTTP headers.
#[derive(Debug, Clone, Copy)]
pub struct EntrySummary<'a> {
    pub url: &'a str,
    pub key: KeyHash,
    pub class: ContentClass,
    pub object: ObjectId,
    pub size: u64,
    /// The number of client requests that were served from this entry.
    pub hits: u64,
    pub used_at: Timestamp,
}

/// A view of `EntryOnDisk` that borrows from the index. It must have the same fields in the same order.
#[derive(Deserialize)]
struct BorrowedEntry<'a> {
    url: &'a str,
    key: KeyHash,
    class: ContentClass,
    object: ObjectId,
    size: u64,
    _status: u16,
    #[serde(borrow)]
    _headers: Vec<(&'a [u8], &'a [u8])>,
    _digest: Option<Digest>,
    _stored_at: Timestamp,
    _confirmed_at: Timestamp,
    used_at: Timestamp,
    uses: u64,
}

impl Store {
    /// Calls `visit` for every entry whose URL satisfies `is_wanted`. Blocks until the whole index has been read.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn for_each_entry_summary(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        mut visit: impl FnMut(EntrySummary<'_>),
    ) -> Result<(), Fault> {
        self.wait_until_entries_written();
        let unwritten = self.lock_unwritten_hit_stats().clone();
        let mut next = Some(KeyHash([0; 16]));
        while let Some(from) = next {
            next = self.0.index.visit_encoded_entries_from(from, ENTRIES_PER_READ_TRANSACTION, |bytes| {
                if postcard::take_from_bytes::<&str>(bytes).is_ok_and(|(url, _)| is_wanted(url))
                    && let Ok((entry, _)) = postcard::take_from_bytes::<BorrowedEntry<'_>>(bytes)
                {
                    let BorrowedEntry { url, key, class, object, size, used_at, uses, .. } = entry;
                    let summary =
                        EntrySummary { url, key, class, object, size, hits: hits_from_use_count(uses), used_at };
                    visit(self.with_unwritten_hits(summary, unwritten.get(&key)));
                }
            })?;
        }
        Ok(())
    }

    /// Calls `visit` with the summary of every key in `keys` that has an index entry. The entries' usage statistics are
    /// not updated. Blocks on the disk.
    pub fn summarise_entries_for_keys(&self, keys: &[KeyHash], mut visit: impl FnMut(EntrySummary<'_>)) {
        for entry in keys.iter().filter_map(|key| self.0.index.look_up(key).ok().flatten()) {
            let CacheEntry { key, class, object, size, .. } = *entry;
            let url = entry.url.as_str();
            let hits = hits_from_use_count(entry.use_count());
            let used_at = entry.last_used_at();
            let unwritten = self.lock_unwritten_hit_stats().get(&key).cloned();
            let summary = EntrySummary { url, key, class, object, size, hits, used_at };
            visit(self.with_unwritten_hits(summary, unwritten.as_ref()));
        }
    }

    /// Updates `summary` with recent hits that are recorded only in memory. Hits are written to the index only once a
    /// minute.
    fn with_unwritten_hits<'a>(
        &self,
        mut summary: EntrySummary<'a>,
        unwritten: Option<&Arc<CacheEntry>>,
    ) -> EntrySummary<'a> {
        let hot = self.0.hot.peek(&summary.key);
        for entry in hot.as_ref().map(|hot| &hot.entry).into_iter().chain(unwritten) {
            if entry.object == summary.object {
                summary.hits = summary.hits.max(hits_from_use_count(entry.use_count()));
                summary.used_at = summary.used_at.max(entry.last_used_at());
            }
        }
        summary
    }
}

/// Converts an index entry's use count into hits. The first use is the download that created the entry, which is not a
/// hit.
fn hits_from_use_count(uses: u64) -> u64 {
    uses.saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cache_content, open_store_in};

    #[tokio::test]
    async fn summaries_match_the_entries_and_include_unwritten_hits() {
        let dir = tempfile::tempdir().unwrap();
        let (store, clock) = open_store_in(&dir);
        cache_content(&store, "http://example.org/a", b"one").await;
        let entry = cache_content(&store, "http://example.org/b", b"three").await;
        store.wait_until_entries_written();
        (0..2).for_each(|_| store.record_hit(&entry, clock.now()));
        let mut found = Vec::new();
        let mut collect = |it: EntrySummary<'_>| found.push((it.key, it.object, it.size, it.hits, it.used_at));
        store.for_each_entry_summary(|url| url.ends_with("/b"), &mut collect).unwrap();
        store.summarise_entries_for_keys(&[entry.key, KeyHash([0; 16])], &mut collect);
        assert_eq!(found, [(entry.key, entry.object, 5, 2, clock.now()); 2]);
    }
}
