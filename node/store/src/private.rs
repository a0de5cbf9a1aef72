//! The second store, for the files that a login has downloaded. It shares only disk space with the main store.
//!
//! Peers, digests, pages and earlier versions of imirror know only the main store, so none of them needs a rule for
//! private files.

use std::sync::Arc;

use imirror_base::config::CacheSize;
use imirror_base::fault::Fault;
use imirror_base::os::data_dirs::DirectoryKind;

use super::ownership::check_cache_dir;
use super::{CacheEntry, Store, StoreOptions};

const DIRECTORY_NAME: &str = "private-store";

/// Private files displace public ones up to the cache size divided by this number. Neither store can compare the use of
/// its files with the other's.
const CACHE_TO_PRIVATE_SIZE_RATIO: u64 = 2;

/// Each use of a private file waits for upstream, so keeping many of them open would gain nothing.
const MEMORY_BYTES: u64 = 8 << 20;
const OPEN_FILES_MAX: u64 = 32;

impl Store {
    /// Opens the private store, whose files then count towards this store's size. Blocks the calling thread.
    pub fn open_private_store(&self) -> Result<Self, Fault> {
        let private = Self::open(StoreOptions {
            dir: self.files().path(DIRECTORY_NAME),
            size: CacheSize::Bytes(self.size_limit_bytes() / CACHE_TO_PRIVATE_SIZE_RATIO),
            memory_size: MEMORY_BYTES,
            open_files: OPEN_FILES_MAX,
            clock: self.clock().clone(),
        })?;
        private.reconcile_index_with_files();
        let _ = private.0.main_store.set(Arc::downgrade(&self.0));
        let _ = self.0.private_store.set(private.clone());
        Ok(private)
    }

    /// Removes the private files that match `is_selected`, and returns their number.
    /// A download that is still running is not affected, and is cached when it ends.
    pub async fn remove_private_files(
        &self,
        is_selected: impl Fn(&CacheEntry) -> bool + Send + 'static,
    ) -> Result<u64, Fault> {
        let Some(private) = self.0.private_store.get() else { return Ok(0) };
        private.remove_by_url_prefix(String::new(), is_selected).await
    }

    /// Deletes the private store, which must not be open. Blocks the calling thread.
    pub fn delete_private_store(&self) -> Result<(), Fault> {
        let dir = self.files().path(DIRECTORY_NAME);
        // A directory that only has the name of the private store is somebody else's.
        if check_cache_dir(&dir).is_err() {
            return Ok(());
        }
        DirectoryKind::Cache.remove_own_files(&dir).map_err(|error| Fault::from_disk_error(dir.display(), &error))
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{cache_content, open_store_in, wait_until_indexed};
    use imirror_base::fault::Fault;

    #[tokio::test]
    async fn private_file_takes_space_in_the_main_store_but_is_not_found_there() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let private = store.open_private_store().unwrap();
        let entry = cache_content(&private, "https://example.org/a.rpm", &[1; 100_000]).await;
        wait_until_indexed(&private);

        assert!(store.lookup(entry.key).await.unwrap().is_none());
        assert!(store.usage().objects == 0 && store.usage().bytes >= 100_000);
        assert_eq!(private.usage().limit_bytes, store.usage().limit_bytes / 2);
    }

    #[tokio::test]
    async fn main_store_reports_the_disk_problem_of_its_private_store() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let private = store.open_private_store().unwrap();
        private.record_write_result(Some(&Fault::from_disk_error("a file", &std::io::ErrorKind::StorageFull.into())));
        assert!(store.has_disk_problem() && store.usage().degraded.is_some());

        private.resume_caching_if_disk_recovered();
        assert!(!store.has_disk_problem() && store.usage().degraded.is_none());
    }
}
