//! A download in progress. It writes to a file at the speed of its source, while any number of readers (responses to
//! clients or peers) read that file at their own speed.

pub(super) mod active;
pub(super) mod gaps;
pub(super) mod hasher;
pub(super) mod multi_peer;
pub(super) mod peer_ranges;
pub(super) mod pump;
pub(super) mod reader;
pub(super) mod selector;
pub(super) mod stream;
pub(super) mod throttle;
pub(super) mod transfer;
pub(super) mod verifier;
pub(super) mod write_buffer;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::site::DownloadLease;
use crate::cluster::source::PeerDownload;
use crate::content::{KeyHash, Url};
use crate::family::ContentClass;
use crate::fault::{Cause, Fault};
use crate::fetch::{DownloadReader, Fetcher, PrefetchThrottle};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::rules::FileVersion;
use crate::rules::resume::{self, BodyPositionInFile, RangeRequest};
use crate::store::{CacheEntry, NewObjectMetadata, ObjectId, PartialObject};
use crate::telemetry::{SquidHierarchy, Telemetry, status};
use crate::upstream::{Request, Timeouts, UpstreamResponse};
use gaps::ParallelRangeRequests;
use peer_ranges::DownloadClusterState;
use reader::is_caching_failure;

/// The number of bytes at the end of a download that clients do not get until its digest has been verified. A client
/// therefore never receives a complete file with the wrong content.
pub const WITHHELD_TAIL_BYTES: u64 = 64 * 1024;

/// A download counts as too slow if it averages fewer bytes per second than this after `SLOW_DOWNLOAD_GRACE_PERIOD`.
const DOWNLOAD_BYTES_PER_SECOND_MIN: u64 = 100;
/// How long a download runs before its average rate is compared with `DOWNLOAD_BYTES_PER_SECOND_MIN`.
const SLOW_DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How many bytes of a body of unknown length are downloaded without a reader if no metadata lists the file's size. The
/// body may be endless, and would then evict the whole cache. The node does not parse larger top-level metadata.
const UNREAD_UNKNOWN_LENGTH_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// With this many downloads in progress, clients get the last bytes of a new download only after it is committed to the
/// cache. This keeps a client that requests many small files from outrunning the disk.
pub(in crate::fetch) const BACKPRESSURE_DOWNLOAD_COUNT: usize = 64;

/// The source of a download: an upstream server, or a peer.
pub enum DownloadSource {
    Upstream(Box<UpstreamResponse>),
    Peer(Box<PeerDownload>),
}

impl DownloadSource {
    /// Returns the next bytes, or `None` at the end of a complete body. The bytes are counted in `telemetry`, if given.
    pub(in crate::fetch) async fn next_chunk(&mut self, telemetry: Option<&Telemetry>) -> Result<Option<Bytes>, Fault> {
        let (chunk, count): (_, fn(&Telemetry, u64)) = match self {
            Self::Upstream(response) => (response.body.next_chunk().await?, Telemetry::count_bytes_from_upstream),
            Self::Peer(peer) => (peer.next_chunk().await?, Telemetry::count_bytes_from_peers),
        };
        if let (Some(chunk), Some(telemetry)) = (&chunk, telemetry) {
            count(telemetry, chunk.len() as u64);
        }
        Ok(chunk)
    }

    /// Returns whether the end of the body is marked by something other than the connection closing.
    pub(in crate::fetch) fn has_body_framing(&self) -> bool {
        match self {
            Self::Upstream(response) => response.body.has_body_framing(),
            Self::Peer(_) => true,
        }
    }

    /// Returns the host or peer name to use in error messages.
    pub(in crate::fetch) fn host_or_peer_name(&self) -> String {
        match self {
            Self::Upstream(response) => response.url.host().to_owned(),
            Self::Peer(peer) => peer.name().to_owned(),
        }
    }

    /// Describes the upstream server or peer for `imirror status` and the access log.
    pub(in crate::fetch) fn describe_for_log(&self) -> String {
        match self {
            Self::Upstream(response) => response.via.to_string(),
            Self::Peer(peer) => SquidHierarchy::Sibling(peer.name()).to_string(),
        }
    }
}

/// The parameters for starting a download.
pub struct DownloadParameters {
    pub metadata: NewObjectMetadata,
    /// The server or peer that supplies the content, or only the missing rest if `resumed` is set.
    pub source: DownloadSource,
    /// A partial download to resume.
    pub resumed: Option<Arc<PartialObject>>,
    /// The download lease, if one was needed. The lease makes this node the only node in the cluster, or in its network
    /// zone, that downloads the file from upstream or from another zone.
    pub lease: Option<DownloadLease>,
    /// The BLAKE3 hash (object ID) that the content must have, if a peer has reported it.
    pub object: Option<ObjectId>,
    /// The cache key under which the source peer has the content. The peer may have cached the file by its URL even if
    /// this node caches it by its digest.
    pub peer_key: Option<KeyHash>,
    pub options: DownloadOptions,
}

/// Options that stay fixed for the lifetime of a download.
pub struct DownloadOptions {
    /// All URLs of the content, in order of preference. A retry starts with the first URL.
    pub sources: Vec<Url>,
    /// The headers of the original request, without ranges and conditions. Requests for missing ranges reuse these
    /// headers.
    pub headers: HeaderMap,
    /// The size that the repository's metadata lists for the file, if any.
    pub listed_size: Option<u64>,
    /// Whether to cache the content. Content that peers have and that is rarely requested here is only passed through.
    pub keep: bool,
    /// Whether the download is a replica that no client requested. A replica is copied from a peer, and falls back to
    /// upstream only if a client starts to read it.
    pub is_replica: bool,
    /// Whether clients get the last bytes of the file only after it has been committed to the cache. The last bytes are
    /// always withheld if a digest must be verified.
    pub withhold_tail: bool,
    /// Called when the download ends, before readers are notified or get the withheld bytes.
    pub on_complete: Option<CompletionCallback>,
    /// Called with the upstream URL that has delivered content with a wrong digest.
    pub on_wrong_content: Option<WrongContentCallback>,
    /// Limits the speed of a prefetch for as long as no client reads the download. `None` means full speed.
    pub throttle: Option<Arc<PrefetchThrottle>>,
}

/// A callback that receives the cached entry or the error when a download ends. It must not block.
pub(in crate::fetch) type CompletionCallback = Box<dyn Fn(Result<&Arc<CacheEntry>, &Fault>) + Send + Sync>;

/// A callback that receives an upstream URL and the error about its content. It must not block.
pub(in crate::fetch) type WrongContentCallback = Box<dyn Fn(&Url, &Fault) + Send + Sync>;

/// The reason why a download could not start, and the upstream response if it can still be passed through.
pub(in crate::fetch) type StartFailure = (Fault, Option<Box<UpstreamResponse>>);

impl DownloadParameters {
    /// Creates the parameters for an unthrottled download that starts from the beginning and is cached.
    pub fn new(metadata: NewObjectMetadata, source: DownloadSource, sources: Vec<Url>, headers: HeaderMap) -> Self {
        let options = DownloadOptions {
            sources,
            headers,
            listed_size: None,
            keep: true,
            is_replica: false,
            withhold_tail: false,
            on_complete: None,
            on_wrong_content: None,
            throttle: None,
        };
        Self { metadata, source, resumed: None, lease: None, object: None, peer_key: None, options }
    }
}

/// A download that is in progress or has just ended.
pub struct Download {
    pub(in crate::fetch) fetcher: Fetcher,
    pub(in crate::fetch) partial: Arc<PartialObject>,
    pub options: DownloadOptions,
    pub started: Timestamp,
    /// The cached entry or the error, which is set when the download ends.
    pub(in crate::fetch) outcome: OnceLock<Result<Arc<CacheEntry>, Fault>>,
    pub(in crate::fetch) cluster: Mutex<DownloadClusterState>,
    /// Notified when bytes arrive, when readers join or leave, and when the download ends.
    pub(in crate::fetch) updates: Notify,
    pub(in crate::fetch) readers: AtomicUsize,
    pub(in crate::fetch) had_readers: AtomicBool,
    /// Whether the download has been so slow that it may never finish.
    pub(in crate::fetch) is_too_slow: AtomicBool,
    /// Whether any bytes have been requested from an upstream URL other than the first.
    pub(in crate::fetch) has_changed_source: AtomicBool,
    pub(in crate::fetch) range_requests: Mutex<ParallelRangeRequests>,
    source: Mutex<Arc<str>>,
}

impl Download {
    /// Creates the partial file and adds the download to the table of running downloads. Blocks on disk I/O.
    pub(in crate::fetch) fn start(
        fetcher: &Fetcher,
        parameters: DownloadParameters,
    ) -> Result<(Arc<Self>, DownloadSource), StartFailure> {
        let (store, metadata, mut source, mut options) =
            (&fetcher.components().store, parameters.metadata, parameters.source, parameters.options);
        let is_from_peer = matches!(source, DownloadSource::Peer(_));
        // Do not cache a package that a peer already has if making space for it would evict a file that no other node
        // has.
        let is_duplicate = is_from_peer && metadata.class == ContentClass::Package;
        options.keep &= !is_duplicate || store.make_space_for_replica(&metadata.key, metadata.total.unwrap_or(0));
        if options.is_replica && !options.keep {
            let detail = "storing a replica of a peer's file would evict files that no other node has".into();
            return Err((Fault::new(Cause::DiskFull { detail }), None));
        }
        // If the content cannot be written to disk, readers can still stream it from the peers that have it.
        let uncached_metadata = (is_from_peer && !options.is_replica).then(|| metadata.clone());
        let partial = match (parameters.resumed.map_or_else(|| store.begin_download(metadata), Ok), uncached_metadata) {
            (Ok(partial), _) => partial,
            (Err(fault), Some(metadata)) if is_caching_failure(&fault) => {
                options.keep = false;
                store.begin_uncached_download(metadata, fault)
            }
            (Err(fault), _) => {
                let response = match source {
                    DownloadSource::Upstream(response) => Some(response),
                    DownloadSource::Peer(_) => None,
                };
                return Err((fault, response));
            }
        };
        if !options.keep {
            // The content will not be cached. Readers use the open file descriptor, so the file can be unlinked now.
            partial.discard();
        }
        // Use the normal timeout for a stalled body from now on. The request may have been sent with the longer timeout
        // for responses that are passed through uncached.
        if let DownloadSource::Upstream(response) = &mut source {
            response.body.set_stall_timeout(Timeouts::PACKAGE_MANAGER_DEFAULTS.stall);
        }
        let needs_backpressure =
            fetcher.components().downloads.lock_running_downloads().len() >= BACKPRESSURE_DOWNLOAD_COUNT;
        options.withhold_tail |= partial.metadata().digest.is_some() || needs_backpressure;
        let cluster =
            DownloadClusterState::for_new_download(&source, parameters.lease, parameters.object, parameters.peer_key);
        let download = Self::new(fetcher, partial, options, cluster, &source);
        fetcher.components().downloads.lock_running_downloads().insert(download.cache_key(), download.clone());
        Ok((download, source))
    }

    /// Streams content to a single reader without caching it, and returns that reader. No other request can join.
    pub(in crate::fetch) fn stream_without_caching(
        fetcher: &Fetcher,
        parameters: DownloadParameters,
    ) -> DownloadReader {
        // Mark the download as failed with `TooLarge`. A reader handles that error, like a full disk, by streaming from
        // the source instead of reading the cache file.
        let not_stored = Fault::new(Cause::TooLarge { limit: 0 });
        let partial = fetcher.components().store.begin_uncached_download(parameters.metadata, not_stored.clone());
        let download = Self::new(
            fetcher,
            partial,
            DownloadOptions { keep: false, ..parameters.options },
            DownloadClusterState::default(),
            &parameters.source,
        );
        let _ = download.outcome.set(Err(not_stored));
        DownloadReader::from_response(download, parameters.source)
    }

    fn new(
        fetcher: &Fetcher,
        partial: Arc<PartialObject>,
        options: DownloadOptions,
        cluster: DownloadClusterState,
        source: &DownloadSource,
    ) -> Arc<Self> {
        Arc::new(Self {
            fetcher: fetcher.clone(),
            options,
            started: fetcher.components().clock.now(),
            outcome: OnceLock::new(),
            cluster: Mutex::new(cluster),
            updates: Notify::new(),
            readers: AtomicUsize::new(0),
            had_readers: AtomicBool::new(false),
            is_too_slow: AtomicBool::new(false),
            has_changed_source: AtomicBool::new(false),
            range_requests: Mutex::default(),
            source: Mutex::new(source.describe_for_log().into()),
            partial,
        })
    }

    /// Returns whether the download has ended because the store could not cache it. Its readers still get the content.
    pub fn could_not_be_cached(&self) -> bool {
        self.outcome.get().is_some_and(|outcome| outcome.as_ref().is_err_and(is_caching_failure))
    }

    pub fn cache_key(&self) -> KeyHash {
        self.partial.metadata().key
    }

    pub fn object_metadata(&self) -> &NewObjectMetadata {
        self.partial.metadata()
    }

    pub fn content_version(&self) -> FileVersion<'_> {
        self.partial.version_identifiers()
    }

    /// Returns the total length in bytes, once it is known.
    pub fn total_len(&self) -> Option<u64> {
        self.committed_cache_entry().map(|entry| entry.size).or_else(|| self.partial.total_length())
    }

    /// Creates a new reader of the content.
    pub fn reader(self: &Arc<Self>) -> DownloadReader {
        DownloadReader::new(self.clone())
    }

    /// Describes the upstream server or peer that currently supplies the download's bytes.
    pub fn source_name(&self) -> String {
        self.source.lock().to_string()
    }

    pub(in crate::fetch) fn set_source_name(&self, source: String) {
        *self.source.lock() = source.into();
    }

    /// Reports that the content from `mirror` does not match the expected digest.
    pub(in crate::fetch) fn report_wrong_content(&self, mirror: &Url, fault: &Fault) {
        if let Some(on_wrong_content) = &self.options.on_wrong_content {
            on_wrong_content(mirror, fault);
        }
    }

    /// Requests a byte range of `version` from upstream, with the headers of the original request.
    pub(in crate::fetch) async fn request_range(
        &self,
        url: &Url,
        version: FileVersion<'_>,
        range_request: &RangeRequest,
        same_source: bool,
    ) -> Result<(UpstreamResponse, BodyPositionInFile), Fault> {
        self.has_changed_source.fetch_or(self.options.sources.first() != Some(url), Ordering::Relaxed);
        let mut headers = self.options.headers.clone();
        headers.extend(range_request.headers.clone());
        let request = Request::new(Method::GET, url.clone(), headers);
        let response =
            self.fetcher.components().upstreams.fetch_with_redirect_policy(request, version.digest.is_some()).await?;
        let position = resume::locate_response_body_in_file(
            version,
            range_request,
            url.host(),
            response.status,
            &response.headers,
            same_source,
        )?;
        Ok((response, position))
    }

    pub(in crate::fetch) fn status(&self, now: Timestamp) -> status::DownloadProgress {
        let (bytes, seconds) = (self.partial.received_byte_count(), now.since(self.started).as_secs_f64().max(0.001));
        status::DownloadProgress {
            url: self.object_metadata().url.to_string(),
            bytes,
            total: self.total_len(),
            readers: self.readers.load(Ordering::Relaxed) as u64,
            source: self.source_name(),
            rate: (bytes as f64 / seconds) as u64,
        }
    }

    /// Reports progress to the nodes that wait for this download, and records whether the download is too slow to
    /// finish.
    pub(in crate::fetch) fn report_progress(&self) {
        if let Some(lease) = &mut self.cluster.lock().download_lease {
            lease.report_progress();
        }
        let elapsed = self.fetcher.components().clock.now().since(self.started);
        let is_too_slow = elapsed >= SLOW_DOWNLOAD_GRACE_PERIOD
            && self.partial.received_byte_count() < DOWNLOAD_BYTES_PER_SECOND_MIN * elapsed.as_secs();
        self.is_too_slow.store(is_too_slow, Ordering::Relaxed);
    }

    /// Returns the offset up to which a client that is at `offset` may read. This is the end of the received bytes,
    /// except that the last bytes of the file are withheld until its digest has been verified.
    pub(in crate::fetch) fn readable_end_offset(&self, offset: u64) -> u64 {
        let received = self.partial.end_of_received_data_at(offset);
        if matches!(self.outcome.get(), Some(Ok(_))) || !self.options.withhold_tail {
            return received;
        }
        let limit = self.partial.total_length().unwrap_or(received).saturating_sub(WITHHELD_TAIL_BYTES);
        received.min(limit).max(offset)
    }

    pub(in crate::fetch) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the download should continue. A package is normally finished even without readers, because it is
    /// likely to be requested again.
    pub(in crate::fetch) fn should_continue(&self) -> bool {
        let received = self.partial.received_byte_count();
        match self.partial.total_length() {
            _ if self.has_readers() => true,
            // Commit a download that has all its bytes even if no client reads it. New requests wait for that commit
            // before they start to read, so pausing until a client reads would deadlock.
            _ if self.has_all_bytes() => true,
            _ if !self.options.keep || self.is_too_slow.load(Ordering::Relaxed) => false,
            // The length is unknown. New metadata and prefetched files are downloaded before any client reads them, so
            // such a download must continue without a reader, up to a size limit.
            None => {
                self.object_metadata().class.is_repository_content()
                    && !self.had_readers.load(Ordering::Relaxed)
                    && received <= self.options.listed_size.unwrap_or(UNREAD_UNKNOWN_LENGTH_BYTES_MAX)
            }
            Some(total) => self.object_metadata().class != ContentClass::Other || received >= total / 2,
        }
    }

    /// Discards the bytes received so far, unless a reader may have seen any of them. Returns whether they were
    /// discarded.
    pub(in crate::fetch) fn discard_bytes_if_unread(&self) -> bool {
        let may_have_been_read = self.partial.total_length().is_none_or(|total| total > WITHHELD_TAIL_BYTES)
            && self.had_readers.load(Ordering::Relaxed);
        !may_have_been_read && self.partial.reset()
    }

    /// Returns whether all bytes have been received.
    pub(in crate::fetch) fn has_all_bytes(&self) -> bool {
        self.partial.total_length().is_some_and(|total| self.partial.first_missing_range(0..total).is_none())
    }

    /// Returns the cache entry of the downloaded file, or `None` if the download has not been committed.
    pub fn committed_cache_entry(&self) -> Option<Arc<CacheEntry>> {
        self.outcome.get()?.as_ref().ok().cloned()
    }

    /// Waits until `check` returns a value. `check` is called again whenever bytes arrive, readers join or leave, or
    /// the download ends.
    pub(in crate::fetch) async fn wait_until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            let mut updated = std::pin::pin!(self.updates.notified());
            updated.as_mut().enable();
            if let Some(found) = check() {
                return found;
            }
            updated.await;
        }
    }

    /// Waits until the download has succeeded or failed.
    pub async fn wait_for_completion(&self) {
        self.wait_until(|| self.outcome.get().map(drop)).await;
    }

    /// Waits until the download has ended, and returns the cached entry if there is one.
    pub async fn wait_until_stored(&self) -> Option<Arc<CacheEntry>> {
        self.wait_for_completion().await;
        self.committed_cache_entry()
    }

    /// Waits at most `limit` for the download to end, and returns whether its content is now in the cache.
    pub(crate) async fn is_stored_within(&self, limit: Duration) -> bool {
        tokio::time::timeout(limit, self.wait_until_stored())
            .await
            .is_ok_and(|entry| entry.is_some() && self.options.keep)
    }

    /// Unregisters the download and reports `outcome` to its readers. After a failure, the partial file is either kept
    /// for resuming or discarded.
    pub(in crate::fetch) async fn finish(self: &Arc<Self>, outcome: Result<Arc<CacheEntry>, Fault>) {
        if let Err(fault) = &outcome {
            // Resuming cannot fix these errors. Disk errors are included, because bytes that the disk cannot read now
            // will be unreadable next time too.
            let cannot_resume = matches!(
                fault.cause,
                Cause::Changed { .. } | Cause::WrongDigest { .. } | Cause::TooLarge { .. } | Cause::Disk { .. }
            );
            // An interrupted body of unknown length cannot be resumed, because the missing range is unknown.
            let cannot_resume = cannot_resume || self.partial.total_length().is_none();
            let partial = self.partial.clone();
            let _ = tasks::run_blocking("end a download", move || {
                if cannot_resume || partial.suspend().is_err() {
                    partial.discard();
                }
            })
            .await;
        }
        if let Some(on_complete) = self.options.on_complete.as_ref().filter(|_| self.options.keep) {
            on_complete(outcome.as_ref());
        }
        let mut in_progress = self.fetcher.components().downloads.lock_running_downloads();
        // A newer download may have been registered under the same key by now.
        if in_progress.get(&self.cache_key()).is_some_and(|other| Arc::ptr_eq(other, self)) {
            in_progress.remove(&self.cache_key());
        }
        drop(in_progress);
        // Release the download lease (this node's exclusive right to download the file) only after the table of
        // downloads is unlocked. Releasing the lease locks the cluster state in `Site`, and the two locks must not be
        // nested.
        let lease = self.cluster.lock().download_lease.take();
        if let (Some(lease), Ok(_), true) = (lease, &outcome, self.options.keep) {
            lease.release_as_cached();
        }
        let _ = self.outcome.set(outcome);
        self.updates.notify_waiters();
    }
}
