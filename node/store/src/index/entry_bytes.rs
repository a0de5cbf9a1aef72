//! The disk space that the index entries themselves need. It counts towards the cache size, because clients choose the
//! URLs and their servers choose the headers, so the entries can be much larger than the objects.

use std::sync::atomic::Ordering;

use redb::ReadableTable;

use super::database::TOTALS_TABLE;
use super::{Index, migration};

/// The database key of the total. It must never change.
pub(super) const TOTAL_KEY: &str = "entry bytes";

impl Index {
    /// Returns the disk space that the entries in the on-disk index need apart from their objects, in bytes.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.entry_bytes.load(Ordering::Relaxed)
    }

    /// Loads the total from the index file.
    pub(super) fn load_entry_bytes(&self) {
        let total = self.with_read_transaction(|read| match read.open_table(TOTALS_TABLE)?.get(TOTAL_KEY)? {
            Some(total) => Ok(total.value()),
            None => migration::sum_entry_bytes(read),
        });
        self.entry_bytes.store(total.unwrap_or(0), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cache_content, open_store_in};

    #[tokio::test]
    async fn total_follows_the_entries_and_is_computed_for_an_index_that_lacks_it() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let short = cache_content(&store, "http://example.org/a", b"a").await;
        let long = cache_content(&store, &format!("http://example.org/{}", "b".repeat(5000)), b"b").await;
        let index = &store.0.index;
        while index.has_pending_entries() {
            store.wait_until_entries_written();
        }
        let total = short.entry_disk_usage() + long.entry_disk_usage();
        assert!(index.entry_bytes() == total && total > 4096 + 8192 + 5000, "{total}");

        let remove_total = |db: &redb::Database| {
            let write = db.begin_write()?;
            write.open_table(TOTALS_TABLE)?.remove(TOTAL_KEY)?;
            Ok(write.commit()?)
        };
        index.with_db(remove_total, || ()).unwrap();
        index.entry_bytes.store(0, Ordering::Relaxed);
        index.load_entry_bytes();
        assert_eq!(index.entry_bytes(), total);

        assert_eq!(store.remove_where(vec![long.key], |_| true).await.unwrap(), 1);
        assert_eq!(index.entry_bytes(), short.entry_disk_usage());
    }
}
