//! Prefetches files at a throttled rate, and imports local files into the cache.

use std::io::Read;
use std::sync::Arc;

use std::time::Duration;

use super::{FetchOutcome, Fetcher, PrefetchThrottle};
use crate::content::Url;
use crate::fault::Fault;
use crate::repository::ExpectedChecksum;
use crate::store::{CacheEntry, NewObjectMetadata, Store, run_blocking};

/// Size of the read buffer for an import, in bytes.
const IMPORT_CHUNK_BYTES: usize = 256 * 1024;

impl Fetcher {
    /// Returns whether this node, or a peer that this node would download from, has the content that a repository lists
    /// at `url`.
    pub async fn is_cached_on_any_node(&self, url: &Url, checksum: Option<&ExpectedChecksum>) -> bool {
        let (key, expected) = self.components().options.cache_url_and_expected_content(url, checksum);
        self.components().find_cached_entry(&key, &expected).await.is_some()
            || self.components().site.is_available_from_peers(&expected.cache_lookup_key(&key))
    }

    /// Prefetches the content that a repository lists at `url` into this node's cache. Returns its size in bytes if it
    /// was downloaded from upstream, and `None` if this node or a peer supplied it.
    ///
    /// # Errors
    /// Fails if no source has the content, if it does not match the expected checksum, or if it cannot be cached.
    pub async fn prefetch(
        &self,
        url: &Url,
        checksum: Option<&ExpectedChecksum>,
        throttle: &Arc<PrefetchThrottle>,
    ) -> Result<Option<u64>, Fault> {
        let (_, expected) = self.components().options.cache_url_and_expected_content(url, checksum);
        let fetch = self.components().new_prefetch(
            self.components().options.repos.resolve(url),
            expected,
            Duration::ZERO,
            throttle,
        );
        match self.fetch(fetch).await.0 {
            FetchOutcome::Downloading(download) => {
                let entry = download
                    .wait_until_stored()
                    .await
                    .ok_or_else(|| Fault::internal("the download was interrupted"))?;
                // A download does not wait after its last chunk, so small files would otherwise escape the throttle.
                // The throttle does not apply to a file that a client has requested.
                if !download.has_had_readers() {
                    let clients_are_downloading = || self.components().downloads.has_clients_reading_upstream();
                    throttle.wait_until_prefetch_may_continue(0, clients_are_downloading).await;
                }
                Ok(download.source_peer().is_none().then_some(entry.size))
            }
            FetchOutcome::Failed(fault) | FetchOutcome::Stale(fault) => Err(fault),
            FetchOutcome::SmallResponse(response) => {
                Err(Fault::from_http_status(url.authority(), response.status, &response.headers))
            }
            FetchOutcome::Unshared(..) => {
                Err(Fault::internal("the upstream response cannot be stored in a shared cache"))
            }
            FetchOutcome::Revalidated
            | FetchOutcome::AlreadyStored
            | FetchOutcome::UpstreamOlder
            | FetchOutcome::Replaced(_) => Ok(None),
        }
    }

    /// Copies `file` into the cache as [`copy_into_cache`] does, but on the calling thread, which it blocks.
    pub(crate) fn copy_into_cache_blocking(
        &self,
        metadata: NewObjectMetadata,
        file: impl Read,
    ) -> Result<Arc<CacheEntry>, Fault> {
        copy_blocking(&self.components().store, metadata, file)
    }
}

/// Copies `file` into the cache, under the cache key and with the headers given in `metadata`.
///
/// # Errors
/// Fails if the content does not match the plan's length or digest, or cannot be read or cached.
pub(crate) async fn copy_into_cache(
    store: &Store,
    metadata: NewObjectMetadata,
    file: impl Read + Send + 'static,
) -> Result<Arc<CacheEntry>, Fault> {
    let store = store.clone();
    run_blocking("import", move || copy_blocking(&store, metadata, file)).await
}

fn copy_blocking(store: &Store, metadata: NewObjectMetadata, mut file: impl Read) -> Result<Arc<CacheEntry>, Fault> {
    let partial = store.begin_download(metadata)?;
    let stored = (|| {
        let mut buffer = vec![0; IMPORT_CHUNK_BYTES];
        let mut at = 0;
        loop {
            let read = file
                .read(&mut buffer)
                .map_err(|error| Fault::from_disk_error("cannot read the file to import", &error))?;
            if read == 0 || at >= partial.metadata().total.unwrap_or(u64::MAX) {
                break;
            }
            partial.write_at(at, &buffer[..read])?;
            at += read as u64;
        }
        partial.hash_received_blocks()?;
        partial.finish_and_verify_hashes(at)?;
        partial.commit_to_cache()
    })();
    stored.inspect_err(|_| partial.discard())
}
