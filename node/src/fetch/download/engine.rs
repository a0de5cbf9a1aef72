//! Starts downloads, and holds the resources that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connect::{OpenResponse, ReportedHashes};
use super::pump::run_download;
use super::rates::SourceRates;
use super::reader_requests::ReaderRequests;
use super::{
    ActiveDownloads, Destination, Download, DownloadParameters, DownloadSource, Ending, Suppliers, WITHHELD_TAIL_BYTES,
    is_caching_failure,
};
use crate::cluster::site::Site;
use crate::content::{Digest, Url};
use crate::fault::Fault;
use crate::os::clock::Clock;
use crate::os::rate::RateLimiter;
use crate::os::tasks;
use crate::os::workers::WorkerPool;
use crate::rules::Provenance;
use crate::rules::cross_server::UnverifiedDownload;
use crate::rules::resume::{self, BodyPositionInFile};
use crate::store::{CacheEntry, Store};
use crate::telemetry::Telemetry;
use crate::upstream::{HostHealth, HostLimits, Routes, Timeouts, UpstreamClient, UpstreamResponse};

/// How long a download pauses after its first chunk, so that the chunk can be sent to the client first. The download
/// continues on another thread, which may run on the same CPU. Without the pause, that thread's disk writes could more
/// than double the client's time to first byte.
const PAUSE_AFTER_FIRST_CHUNK: Duration = Duration::from_millis(1);

/// With this many downloads in progress, clients get the last bytes of a new download only after it is committed to the
/// cache. This keeps a client that requests many small files from outrunning the disk.
pub(super) const BACKPRESSURE_DOWNLOAD_COUNT: usize = 64;

/// Maximum number of threads that write small files to the cache. A file is small if its whole body arrived with the
/// response headers.
pub(super) const CACHE_COMMIT_THREADS_MAX: usize = 16;

/// The reason why a download could not start, and the upstream response if it can still be passed through.
pub(crate) type StartFailure = (Fault, Option<Box<UpstreamResponse>>);

/// The settings that apply to all downloads.
pub(crate) struct EngineOptions {
    /// The limit for all replicas together, in bytes per second. `None` means unlimited.
    pub(crate) replication_rate: Option<u64>,
    pub(crate) trusts_peers: bool,
    /// Returns whether any server has delivered wrong content for a digest.
    pub(crate) has_digest_failed: Box<dyn Fn(&Digest) -> bool + Send + Sync>,
}

/// The parts of the node that downloads use.
pub(crate) struct DownloadEngine {
    pub(super) store: Store,
    pub(super) upstreams: Arc<UpstreamClient>,
    pub(super) routes: Arc<Routes>,
    host_health: Arc<HostHealth>,
    pub(super) host_limits: Arc<HostLimits>,
    pub(super) site: Site,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) clock: Clock,
    pub(super) active: ActiveDownloads,
    /// Threads that write small files to disk once they are complete in memory.
    commit_pool: WorkerPool,
    pub(super) replication_limiter: RateLimiter,
    pub(crate) rates: SourceRates,
    pub(super) trusts_peers: bool,
    has_digest_failed: Box<dyn Fn(&Digest) -> bool + Send + Sync>,
}

impl DownloadEngine {
    #[allow(clippy::too_many_arguments)] // Each argument has a type of its own.
    pub(crate) fn new(
        store: Store,
        upstreams: Arc<UpstreamClient>,
        routes: Arc<Routes>,
        host_health: Arc<HostHealth>,
        host_limits: Arc<HostLimits>,
        site: Site,
        telemetry: Arc<Telemetry>,
        clock: Clock,
        active: ActiveDownloads,
        options: EngineOptions,
    ) -> Arc<Self> {
        let EngineOptions { replication_rate, trusts_peers, has_digest_failed } = options;
        let commit_pool = WorkerPool::new(CACHE_COMMIT_THREADS_MAX);
        let replication_limiter = RateLimiter::new(replication_rate);
        Arc::new(Self {
            store,
            upstreams,
            routes,
            host_health,
            host_limits,
            site,
            telemetry,
            clock,
            active,
            commit_pool,
            replication_limiter,
            rates: SourceRates::new(),
            trusts_peers,
            has_digest_failed,
        })
    }

    /// Describes a download for `url`, including whether its server or its `digest` has had wrong content before.
    pub(crate) fn describe_unverified<'a>(
        &self,
        url: &'a Url,
        provenance: &'a Provenance,
        total: Option<u64>,
        digest: Option<&Digest>,
    ) -> UnverifiedDownload<'a> {
        let has_failed_before = self.host_health.has_host_sent_wrong_content(provenance.other_server().unwrap_or(url))
            || digest.is_some_and(|digest| (self.has_digest_failed)(digest));
        UnverifiedDownload { url, provenance, total, has_failed_before }
    }

    /// Starts a download. Bytes that arrived with the response headers are handled on this thread, so that the client
    /// gets them immediately.
    ///
    /// # Errors
    /// Fails if the store cannot accept a replica or an upstream response. A client's file from a peer is streamed
    /// instead.
    pub(crate) fn start(self: &Arc<Self>, parameters: DownloadParameters) -> Result<Arc<Download>, StartFailure> {
        // Starting does not block on the disk if the first chunk stays in memory and nothing has to be evicted.
        let is_cached_copy = matches!(&parameters.source, DownloadSource::Peer(peer) if peer.block_hashes().is_some());
        let is_new = parameters.resumed.is_none() && !is_cached_copy;
        let is_non_blocking = parameters.destination == Destination::Stream
            || is_new
                && parameters.metadata.total.is_some_and(|total| self.store.can_begin_download_immediately(total));
        let start = || {
            let (download, response) = self.create_download(parameters)?;
            if download.destination == Destination::Stream {
                *download.unread_response.lock() = Some(response);
                let _ = download.ending.set(Ending::Streamed);
                drop((download.sources.take_lease(), download.sources.take_chain()));
                return Ok(download);
            }
            if let Some(chain) = download.sources.chain() {
                chain.set_file(download.partial.clone());
            }
            self.active.register(&download);
            let mut running = run_download(download.clone(), response).boxed();
            let outcome = running.as_mut().now_or_never();
            tasks::spawn("download", supervise(download.clone(), running, outcome));
            Ok(download)
        };
        if is_non_blocking { start() } else { tasks::block_in_place(start) }
    }

    /// Creates the download and its file.
    fn create_download(
        self: &Arc<Self>,
        parameters: DownloadParameters,
    ) -> Result<(Arc<Download>, OpenResponse), StartFailure> {
        let DownloadParameters {
            metadata,
            mut source,
            provenance,
            sources,
            mut destination,
            resumed,
            object,
            mut options,
        } = parameters;
        let partial = match resumed.map_or_else(|| destination.create_file(&self.store, &metadata), Ok) {
            Ok(partial) => partial,
            Err(fault) => {
                // Log only at info level, because the store reports a disk failure itself.
                tracing::info!(url = %metadata.url, %fault, "not cached");
                if let DownloadSource::Upstream(response) = source {
                    return Err((fault, Some(response)));
                }
                // A stream cannot hold back an untrusted peer's bytes until they have been verified.
                if destination.is_replica() || provenance.is_untrusted_peer() || !is_caching_failure(&fault) {
                    return Err((fault, None));
                }
                destination = Destination::Stream;
                self.store.begin_uncached_download(metadata)
            }
        };
        let blocks = match &mut source {
            DownloadSource::Peer(peer) => peer.block_hashes().cloned(),
            // The request may have been sent with the longer timeout for responses that are passed through.
            DownloadSource::Upstream(response) => {
                response.body.set_stall_timeout(Timeouts::PACKAGE_MANAGER_DEFAULTS.stall);
                None
            }
        };
        options.withhold_tail |=
            partial.metadata().digest.is_some() || self.active.count() >= BACKPRESSURE_DOWNLOAD_COUNT;
        let position = BodyPositionInFile { at: partial.end_of_received_data_at(0), total: None };
        let has_earlier_bytes = partial.received_byte_count() > 0;
        let is_same_version = match &source {
            DownloadSource::Upstream(rest) if position.at > 0 => {
                resume::has_same_validators(partial.version_identifiers(), &rest.headers, true)
            }
            _ => true,
        };
        let response =
            OpenResponse::new(source, provenance.clone(), sources.mirrors().first(), position, is_same_version);
        let download = Download {
            engine: self.clone(),
            partial,
            sources: Arc::new(sources),
            destination,
            has_reliable_length: provenance.has_reliable_length(options.listed_size),
            options,
            started: self.clock.now(),
            reconfirmed_at: Mutex::default(),
            ending: OnceLock::new(),
            set_aside_key: OnceLock::new(),
            unread_response: Mutex::new(None),
            // The earlier bytes of a resumed download may have come from any source.
            suppliers: Mutex::new(Suppliers {
                current: response.supplier.clone(),
                are_several: has_earlier_bytes,
                untrusted_peers: BTreeMap::new(),
                provenance,
            }),
            reported_hashes: Mutex::new(ReportedHashes { object, blocks }),
            updates: Notify::new(),
            readers: AtomicUsize::new(0),
            peer_readers: AtomicUsize::new(0),
            attempt: Mutex::default(),
            had_readers: AtomicBool::new(false),
            is_too_slow: AtomicBool::new(false),
            has_unconfirmed_version: AtomicBool::new(false),
            reader_requests: ReaderRequests::default(),
            rests: Mutex::default(),
            upstream_supplier: OnceLock::new(),
        };
        download.record_version_of(&response.supplier);
        Ok((Arc::new(download), response))
    }
}

type DownloadResult = Result<Arc<CacheEntry>, Fault>;

/// Runs a download to its end, unless its first poll has already produced the `outcome`, and reports the result.
async fn supervise(
    download: Arc<Download>,
    running: BoxFuture<'static, DownloadResult>,
    outcome: Option<DownloadResult>,
) {
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => run_in_background(&download, running).await,
    };
    if let Err(fault) = &outcome {
        let url = &download.object_metadata().url;
        if download.destination.is_cache() {
            tracing::warn!(%url, %fault, "a download ended early")
        } else {
            tracing::debug!(%url, %fault, "an uncached response ended early")
        }
    }
    download.finish(outcome).await;
}

async fn run_in_background(download: &Arc<Download>, running: BoxFuture<'static, DownloadResult>) -> DownloadResult {
    // There is no reason to pause if only the headers have arrived, or only bytes that clients must not get yet.
    if download.end_without_tail(0, WITHHELD_TAIL_BYTES) > 0 {
        tokio::time::sleep(PAUSE_AFTER_FIRST_CHUNK).await;
    }
    let outcome = if download.has_all_bytes() {
        // Only the disk write remains, so use the bounded pool of commit threads.
        download.engine.commit_pool.run("commit a download", running).await
    } else {
        tasks::run_on_own_thread("download", running).await.ok()
    };
    outcome.unwrap_or_else(|| Err(Fault::internal("the download was interrupted because its thread stopped")))
}
