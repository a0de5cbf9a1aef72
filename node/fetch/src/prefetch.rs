//! Prefetches files at a throttled rate, and caches content that the node already has.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::repository::{ExpectedChecksum, KnownRepositories};
use imirror_store::{CacheEntry, NewObjectMetadata, PartialObject, Store, WritePurpose, run_blocking};

use super::joining::Fetcher;
use super::planner::FetchPlanner;
use super::{ActiveDownloads, FetchOutcome, NodeHandles, PrefetchThrottle};

/// Downloads single files that no client has requested yet.
pub struct FilePrefetcher {
    repos: Arc<KnownRepositories>,
    downloads: ActiveDownloads,
    planner: Arc<FetchPlanner>,
    fetcher: Arc<Fetcher>,
}

impl FilePrefetcher {
    pub(super) fn new(node: &NodeHandles, planner: &Arc<FetchPlanner>, fetcher: &Arc<Fetcher>) -> Arc<Self> {
        Arc::new(Self {
            repos: node.repos.clone(),
            downloads: node.downloads.clone(),
            planner: planner.clone(),
            fetcher: fetcher.clone(),
        })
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
        let (_, expected) = self.planner.cache_url_and_expected_content(url, checksum);
        let fetch = self.planner.new_prefetch(self.repos.resolve(url), expected, Duration::ZERO, throttle);
        match self.fetcher.fetch(fetch).await.outcome {
            FetchOutcome::Downloading(download) => {
                let entry = download
                    .wait_until_stored()
                    .await
                    .ok_or_else(|| Fault::internal("the download was interrupted"))?;
                // A download does not wait after its last chunk, so small files would otherwise escape the throttle.
                // The throttle does not apply to a file that a client has requested.
                if !download.has_had_readers() {
                    let clients_are_downloading = || self.downloads.has_clients_reading_upstream();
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
}

/// Caches `content` under the cache key and with the headers given in `metadata`.
///
/// # Errors
/// Fails if the content does not match the length or digest in `metadata`, or cannot be cached.
pub async fn copy_into_cache(
    store: &Store,
    metadata: NewObjectMetadata,
    content: Bytes,
) -> Result<Arc<CacheEntry>, Fault> {
    let store = store.clone();
    run_blocking("cache a response", move || {
        write_and_commit(&store.begin_download(metadata, WritePurpose::Needed)?, [content])
    })
    .await
}

/// Writes the whole content of a new object, and commits the object to the cache. This function blocks.
///
/// # Errors
/// The same as for [`copy_into_cache`]. The object is then discarded.
pub fn write_and_commit(
    partial: &Arc<PartialObject>,
    chunks: impl IntoIterator<Item = Bytes>,
) -> Result<Arc<CacheEntry>, Fault> {
    let write = || {
        for chunk in chunks {
            let at = partial.received_len();
            partial.append(&chunk)?;
            partial.hash_written_buffers(at, std::slice::from_ref(&chunk))?;
        }
        partial.finish_and_verify_hashes(partial.received_len())?;
        partial.commit_to_cache()
    };
    write().inspect_err(|_| partial.discard())
}
