//! A download in progress. It writes to a file at the speed of its source, while any number of readers follow at their
//! own speed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::gaps::ExtraRangeRequests;
use super::peers::DownloadClusterState;
use super::reader::is_store_failure;
use super::{DownloadReader, Fetcher, PrefetchThrottle};
use crate::cluster::site::DownloadLease;
use crate::cluster::source::PeerSource;
use crate::content::{KeyHash, Url};
use crate::family::Class;
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::tasks;
use crate::rules::Version;
use crate::rules::resume::{self, BodyPosition, RangeRequest};
use crate::store::{Entry, ObjectId, ObjectPlan, PartialObject};
use crate::telemetry::{Hierarchy, Telemetry, status};
use crate::upstream::{Request, Timeouts, UpstreamResponse};

/// The number of trailing bytes that are withheld from readers until the expected digest has been verified.
pub const HELD_BACK_BYTES: u64 = 64 * 1024;

/// A download counts as too slow if it averages fewer bytes per second than this after `SLOW_DOWNLOAD_GRACE_PERIOD`.
const DOWNLOAD_BYTES_PER_SECOND_MIN: u64 = 100;
/// How long a download runs before its average rate is compared with `DOWNLOAD_BYTES_PER_SECOND_MIN`.
const SLOW_DOWNLOAD_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// With this many downloads in progress, clients get the last bytes of a new download only after it is committed to the
/// cache. This keeps a client that requests many small files from outrunning the disk.
pub(super) const BUSY_DOWNLOAD_COUNT: usize = 64;

/// The source of a download: an upstream server, or a peer.
pub enum DownloadSource {
    Upstream(Box<UpstreamResponse>),
    Peer(Box<PeerSource>),
}

impl DownloadSource {
    /// Returns the next bytes, or `None` at the end of a complete body. The bytes are counted in `telemetry`, if given.
    pub(super) async fn next_chunk(&mut self, telemetry: Option<&Telemetry>) -> Result<Option<Bytes>, Fault> {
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
    pub(super) fn has_known_end(&self) -> bool {
        match self {
            Self::Upstream(response) => response.body.has_known_end(),
            Self::Peer(_) => true,
        }
    }

    /// Returns the host or peer name to use in error messages.
    pub(super) fn host(&self) -> String {
        match self {
            Self::Upstream(response) => response.url.host().to_owned(),
            Self::Peer(peer) => peer.name().to_owned(),
        }
    }

    /// Describes the upstream server or peer for `imirror status` and the access log.
    pub(super) fn describe_for_log(&self) -> String {
        match self {
            Self::Upstream(response) => response.via.to_string(),
            Self::Peer(peer) => Hierarchy::Sibling(peer.name()).to_string(),
        }
    }
}

/// The parameters for starting a download.
pub struct NewDownload {
    pub plan: ObjectPlan,
    /// The server or peer that supplies the content, or only the missing rest if `resumed` is set.
    pub source: DownloadSource,
    /// A partial download to resume.
    pub resumed: Option<Arc<PartialObject>>,
    /// The download lease (the permission to download this file for the whole site or zone), if one was needed. A lease
    /// can also cover a download from a peer in another zone.
    pub lease: Option<DownloadLease>,
    /// The expected object ID, if a peer has reported one.
    pub object: Option<ObjectId>,
    /// The cache key under which the source peer has the content. The peer may use the key of the URL even if `plan`
    /// uses the key of the digest.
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
    /// Whether to cache the content. Content that peers have and that is rarely requested here is only passed through.
    pub keep: bool,
    /// Whether the download is a replica that no client requested. A replica is copied from a peer, and falls back to
    /// upstream only if a client starts to read it.
    pub is_copy: bool,
    /// Whether to withhold the last bytes from readers until the object is committed. The last bytes are always
    /// withheld if a digest must be verified.
    pub hold_back: bool,
    /// Called when the download ends, before readers are notified or get the withheld bytes.
    pub on_complete: Option<CompletionCallback>,
    /// Throttles the download while it has no readers. `None` means full speed.
    pub throttle: Option<Arc<PrefetchThrottle>>,
}

/// A callback that receives the cached entry or the error when a download ends. It must not block.
pub(super) type CompletionCallback = Box<dyn Fn(Result<&Arc<Entry>, &Fault>) + Send + Sync>;

/// The reason why a download could not start, and the upstream response if it can still be passed through.
pub(super) type StartFailure = (Fault, Option<Box<UpstreamResponse>>);

impl NewDownload {
    /// Creates the parameters for an unthrottled download that starts from the beginning and is cached.
    pub fn new(plan: ObjectPlan, source: DownloadSource, sources: Vec<Url>, headers: HeaderMap) -> Self {
        let options = DownloadOptions {
            sources,
            headers,
            keep: true,
            is_copy: false,
            hold_back: false,
            on_complete: None,
            throttle: None,
        };
        Self { plan, source, resumed: None, lease: None, object: None, peer_key: None, options }
    }
}

/// A download that is in progress or has just ended.
pub struct Download {
    pub(super) fetcher: Fetcher,
    pub(super) partial: Arc<PartialObject>,
    pub options: DownloadOptions,
    pub started: Timestamp,
    /// The cached entry or the error, which is set when the download ends.
    pub(super) outcome: OnceLock<Result<Arc<Entry>, Fault>>,
    pub(super) cluster: Mutex<DownloadClusterState>,
    /// Notified when bytes arrive, when readers join or leave, and when the download ends.
    pub(super) updates: Notify,
    pub(super) readers: AtomicUsize,
    pub(super) had_readers: AtomicBool,
    /// Whether the download has been so slow that it may never finish.
    pub(super) is_too_slow: AtomicBool,
    /// Whether any bytes have been requested from an upstream URL other than the first.
    pub(super) has_changed_source: AtomicBool,
    pub(super) side: Mutex<ExtraRangeRequests>,
    source: Mutex<Arc<str>>,
}

impl Download {
    /// Creates the partial file and adds the download to the table of running downloads. Blocks on disk I/O.
    pub(super) fn start(fetcher: &Fetcher, new: NewDownload) -> Result<(Arc<Self>, DownloadSource), StartFailure> {
        let (store, plan, mut source, mut options) = (&fetcher.services().store, new.plan, new.source, new.options);
        let is_from_peer = matches!(source, DownloadSource::Peer(_));
        // Do not cache a duplicate of a peer's object if that would evict the site's only copy of another object.
        let is_duplicate = is_from_peer && plan.class == Class::Package;
        options.keep &= !is_duplicate || store.make_space_for_duplicate(&plan.key, plan.total.unwrap_or(0));
        if options.is_copy && !options.keep {
            let detail = "storing a replica of a peer's file would evict files that no other node has".into();
            return Err((Fault::new(Cause::DiskFull { detail }), None));
        }
        // If the content cannot be written to disk, readers can still stream it from the peers that have it.
        let for_readers = (is_from_peer && !options.is_copy).then(|| plan.clone());
        let partial = match (new.resumed.map_or_else(|| store.begin_object(plan), Ok), for_readers) {
            (Ok(partial), _) => partial,
            (Err(fault), Some(plan)) if is_store_failure(&fault) => {
                options.keep = false;
                store.begin_unstored_download(plan, fault)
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
        // Reset the stall timeout. The request may have used the longer timeout that applies to uncached responses.
        if let DownloadSource::Upstream(response) = &mut source {
            response.body.set_stall_timeout(Timeouts::PACKAGE_MANAGER_DEFAULTS.stall);
        }
        let is_crowded = fetcher.services().downloads.in_progress().len() >= BUSY_DOWNLOAD_COUNT;
        options.hold_back |= partial.plan().digest.is_some() || is_crowded;
        let cluster = DownloadClusterState::begin(&source, new.lease, new.object, new.peer_key);
        let download = Self::new(fetcher, partial, options, cluster, &source);
        fetcher.services().downloads.in_progress().insert(download.key(), download.clone());
        Ok((download, source))
    }

    /// Streams content to a single reader without caching it, and returns that reader. No other request can join.
    pub(super) fn relay_without_storing(fetcher: &Fetcher, new: NewDownload) -> DownloadReader {
        // Report the content as too large to cache, so that the reader streams it directly, as it does when the disk is
        // full.
        let not_stored = Fault::new(Cause::TooLarge { limit: 0 });
        let partial = fetcher.services().store.begin_unstored_download(new.plan, not_stored.clone());
        let download = Self::new(
            fetcher,
            partial,
            DownloadOptions { keep: false, ..new.options },
            DownloadClusterState::default(),
            &new.source,
        );
        let _ = download.outcome.set(Err(not_stored));
        DownloadReader::from_response(download, new.source)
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
            started: fetcher.services().clock.now(),
            outcome: OnceLock::new(),
            cluster: Mutex::new(cluster),
            updates: Notify::new(),
            readers: AtomicUsize::new(0),
            had_readers: AtomicBool::new(false),
            is_too_slow: AtomicBool::new(false),
            has_changed_source: AtomicBool::new(false),
            side: Mutex::default(),
            source: Mutex::new(source.describe_for_log().into()),
            partial,
        })
    }

    /// Returns whether the download has ended because the store could not cache it. Its readers still get the content.
    pub fn was_refused_by_store(&self) -> bool {
        self.outcome.get().is_some_and(|outcome| outcome.as_ref().is_err_and(is_store_failure))
    }

    pub fn key(&self) -> KeyHash {
        self.partial.plan().key
    }

    pub fn plan(&self) -> &ObjectPlan {
        self.partial.plan()
    }

    pub fn version(&self) -> Version<'_> {
        self.partial.version()
    }

    /// Returns the total length in bytes, once it is known.
    pub fn total_len(&self) -> Option<u64> {
        self.entry().map(|entry| entry.size).or_else(|| self.partial.total())
    }

    /// Creates a new reader of the content.
    pub fn reader(self: &Arc<Self>) -> DownloadReader {
        DownloadReader::new(self.clone())
    }

    /// Describes the upstream server or peer that currently supplies the download's bytes.
    pub fn source_name(&self) -> String {
        self.source.lock().to_string()
    }

    pub(super) fn set_source(&self, source: String) {
        *self.source.lock() = source.into();
    }

    /// Requests a byte range of `version` from upstream, with the headers of the original request.
    pub(super) async fn request_range(
        &self,
        url: &Url,
        version: Version<'_>,
        query: &RangeRequest,
        same_source: bool,
    ) -> Result<(UpstreamResponse, BodyPosition), Fault> {
        self.has_changed_source.fetch_or(self.options.sources.first() != Some(url), Ordering::Relaxed);
        let mut headers = self.options.headers.clone();
        headers.extend(query.headers.clone());
        let request = Request::new(Method::GET, url.clone(), headers);
        let response =
            self.fetcher.services().upstreams.fetch_with_redirect_policy(request, version.digest.is_some()).await?;
        let part = resume::locate_response_body_in_file(
            version,
            query,
            url.host(),
            response.status,
            &response.headers,
            same_source,
        )?;
        Ok((response, part))
    }

    pub(super) fn status(&self, now: Timestamp) -> status::Download {
        let (bytes, seconds) = (self.partial.received_byte_count(), now.since(self.started).as_secs_f64().max(0.001));
        status::Download {
            url: self.plan().url.to_string(),
            bytes,
            total: self.total_len(),
            readers: self.readers.load(Ordering::Relaxed) as u64,
            source: self.source_name(),
            rate: (bytes as f64 / seconds) as u64,
        }
    }

    /// Reports progress to the nodes that wait for this download, and records whether the download is too slow to
    /// finish.
    pub(super) fn report_progress(&self) {
        if let Some(lease) = &mut self.cluster.lock().download_lease {
            lease.report_progress();
        }
        let time = self.fetcher.services().clock.now().since(self.started);
        let is_too_slow = time >= SLOW_DOWNLOAD_GRACE_PERIOD
            && self.partial.received_byte_count() < DOWNLOAD_BYTES_PER_SECOND_MIN * time.as_secs();
        self.is_too_slow.store(is_too_slow, Ordering::Relaxed);
    }

    /// Returns the offset up to which a reader at `offset` may read: the end of the received bytes, excluding the
    /// trailing bytes that are withheld until the download is verified.
    pub(super) fn readable_end_offset(&self, offset: u64) -> u64 {
        let present = self.partial.end_of_received_data_at(offset);
        if matches!(self.outcome.get(), Some(Ok(_))) || !self.options.hold_back {
            return present;
        }
        let limit = self.partial.total().unwrap_or(present).saturating_sub(HELD_BACK_BYTES);
        present.min(limit).max(offset)
    }

    pub(super) fn has_readers(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the download should continue. A package is normally finished even without readers, because it is
    /// likely to be requested again.
    pub(super) fn is_worth_finishing(&self) -> bool {
        let present = self.partial.received_byte_count();
        match self.partial.total() {
            _ if self.has_readers() => true,
            // A download that has all its bytes must be committed even without readers. New readers wait for that
            // commit, so waiting for a reader here would deadlock.
            _ if self.is_complete() => true,
            _ if !self.options.keep || self.is_too_slow.load(Ordering::Relaxed) => false,
            None => false,
            Some(total) => self.plan().class != Class::Other || present >= total / 2,
        }
    }

    /// Discards the bytes received so far, unless a reader may have seen any of them. Returns whether they were
    /// discarded.
    pub(super) fn discard_bytes_if_unread(&self) -> bool {
        let shown = self.partial.total().is_none_or(|total| total > HELD_BACK_BYTES)
            && self.had_readers.load(Ordering::Relaxed);
        !shown && self.partial.reset()
    }

    /// Returns whether all bytes have been received.
    pub(super) fn is_complete(&self) -> bool {
        self.partial.total().is_some_and(|total| self.partial.first_missing_range(0..total).is_none())
    }

    /// Returns the cache entry of the downloaded file, or `None` if the download has not been committed.
    pub fn entry(&self) -> Option<Arc<Entry>> {
        self.outcome.get()?.as_ref().ok().cloned()
    }

    /// Waits until `look` returns a value. `look` is called again whenever bytes arrive, readers join or leave, or the
    /// download ends.
    pub(super) async fn wait_until<T>(&self, mut look: impl FnMut() -> Option<T>) -> T {
        loop {
            let mut updated = std::pin::pin!(self.updates.notified());
            updated.as_mut().enable();
            if let Some(found) = look() {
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
    pub async fn wait_until_stored(&self) -> Option<Arc<Entry>> {
        self.wait_for_completion().await;
        self.entry()
    }

    /// Unregisters the download and reports `outcome` to its readers. After a failure, the partial file is either kept
    /// for resuming or discarded.
    pub(super) async fn finish(self: &Arc<Self>, outcome: Result<Arc<Entry>, Fault>) {
        if let Err(fault) = &outcome {
            // Resuming cannot fix these errors. Disk errors are included, because bytes that the disk cannot read now
            // will be unreadable next time too.
            let worthless = matches!(
                fault.cause,
                Cause::Changed { .. } | Cause::WrongDigest { .. } | Cause::TooLarge { .. } | Cause::Disk { .. }
            );
            // An interrupted body of unknown length cannot be resumed, because the missing range is unknown.
            let worthless = worthless || self.partial.total().is_none();
            let partial = self.partial.clone();
            let _ = tasks::run_blocking("end a download", move || {
                if worthless || partial.suspend().is_err() {
                    partial.discard();
                }
            })
            .await;
        }
        if let Some(on_complete) = self.options.on_complete.as_ref().filter(|_| self.options.keep) {
            on_complete(outcome.as_ref());
        }
        let mut in_progress = self.fetcher.services().downloads.in_progress();
        // A newer download may have been registered under the same key by now.
        if in_progress.get(&self.key()).is_some_and(|other| Arc::ptr_eq(other, self)) {
            in_progress.remove(&self.key());
        }
        drop(in_progress);
        // Release the download lease only after the table of downloads is unlocked, because releasing it takes the lock
        // of `Site`.
        let lease = self.cluster.lock().download_lease.take();
        if let (Some(lease), Ok(_), true) = (lease, &outcome, self.options.keep) {
            lease.report_stored();
        }
        let _ = self.outcome.set(outcome);
        self.updates.notify_waiters();
    }
}
