//! Starts downloads, and holds the resources that they share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use imirror_base::fault::Fault;
use imirror_base::os::clock::Clock;
use imirror_base::os::rate::RateLimiter;
use imirror_cluster::site::Site;
use imirror_content::rules::Provenance;
use imirror_content::rules::cross_server::UnverifiedDownload;
use imirror_content::rules::resume::BodyPositionInFile;
use imirror_content::{Digest, Url};
use imirror_store::{PartialObject, Store};
use imirror_telemetry::Telemetry;
use imirror_upstream::{HostHealth, HostLimits, Routes, Timeouts, UpstreamClient, UpstreamResponse};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::active::StartingDownload;
use super::connect::{OpenResponse, ReportedHashes};
use super::forwarded_ranges::ForwardedRanges;
use super::pump::run_download;
use super::rates::SourceRates;
use super::{
    ActiveDownloads, Destination, Download, DownloadParameters, DownloadSource, Ending, Suppliers, WITHHELD_TAIL_BYTES,
    is_caching_failure,
};

/// How long a download pauses after its first chunk, so that the chunk can be sent to the client first. The download
/// runs on another thread, which may run on the same CPU. Without the pause, that thread's disk writes could more
/// than double the client's time to first byte.
const PAUSE_AFTER_FIRST_CHUNK: Duration = Duration::from_millis(1);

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

    /// Starts a download in the store's pool of writers, and returns once the bytes that arrived with the response headers
    /// can be read.
    ///
    /// # Errors
    /// Fails if the store cannot accept a replica or an upstream response. A client's file from a peer is streamed
    /// instead.
    pub(crate) async fn start(self: &Arc<Self>, parameters: DownloadParameters) -> Result<Arc<Download>, StartFailure> {
        // The response for a resumed download has only a part of the file, so it cannot be passed through.
        if let Some(fault) = self.store.stall_fault()
            && parameters.resumed.is_none()
        {
            return self.create_download(parameters, Err(fault)).map(|(download, _)| download);
        }

        let requester = parameters.options.requester.clone();
        let (sender, started) = oneshot::channel();
        let starting = self.active.mark_starting(parameters.metadata.key);
        self.store
            .writers()
            .spawn("download", self.clone().start_and_run(Box::new(parameters), starting, sender).boxed());
        let started = requester.run_local_task(started).await;
        started.unwrap_or_else(|_| Err((Fault::internal("the download could not start; please report this bug"), None)))
    }

    /// Starts a download that has no file. Its first reader takes over the response.
    ///
    /// # Errors
    /// The same as for [`Self::start`].
    pub(crate) fn start_stream(
        self: &Arc<Self>,
        parameters: DownloadParameters,
    ) -> Result<Arc<Download>, StartFailure> {
        let file = self.store.begin_uncached_download(parameters.metadata.clone());
        let parameters = DownloadParameters { destination: Destination::Stream, ..parameters };
        self.create_download(parameters, Ok(file)).map(|(download, _)| download)
    }

    /// Runs a download from its start, which it reports to `started`, to its end. Blocks on the disk.
    async fn start_and_run(
        self: Arc<Self>,
        mut parameters: Box<DownloadParameters>,
        starting: StartingDownload,
        started: oneshot::Sender<Result<Arc<Download>, StartFailure>>,
    ) {
        let file = match parameters.resumed.take() {
            Some(file) => Ok(file),
            None => parameters.destination.create_file(&self.store, &parameters.metadata),
        };
        // A fetch is cancelled if another one has found a source for the same file.
        if started.is_closed() {
            return;
        }
        let (download, response) = match self.create_download(*parameters, file) {
            Ok((download, Some(response))) => (download, response),
            other => return drop(started.send(other.map(|(stream, _)| stream))),
        };

        if let Some(chain) = download.sources.chain() {
            chain.set_file(download.partial.clone());
        }
        self.active.register(&download);
        drop(starting);
        let mut running = run_download(download.clone(), response).boxed();
        let early_outcome = running.as_mut().now_or_never();
        let _ = started.send(Ok(download.clone()));

        let outcome = match early_outcome {
            Some(outcome) => outcome,
            None => {
                // There is no reason to pause if only the headers have arrived, or only bytes that clients must not get yet.
                if download.end_without_tail(0, WITHHELD_TAIL_BYTES) > 0 {
                    tokio::time::sleep(PAUSE_AFTER_FIRST_CHUNK).await;
                }
                running.await
            }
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

    /// Creates the download for `file`. Also returns the response, unless the download is a stream, which keeps it.
    fn create_download(
        self: &Arc<Self>,
        parameters: DownloadParameters,
        file: Result<Arc<PartialObject>, Fault>,
    ) -> Result<(Arc<Download>, Option<OpenResponse>), StartFailure> {
        let DownloadParameters {
            metadata,
            mut source,
            provenance,
            sources,
            mut destination,
            resumed: _,
            object,
            mut options,
        } = parameters;
        let partial = match file {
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
        options.withhold_tail |= partial.metadata().digest.is_some();
        let position = BodyPositionInFile { at: partial.received_len(), total: None };
        let has_earlier_bytes = partial.received_len() > 0;
        let response = OpenResponse::new(source, provenance.clone(), sources.mirrors().first(), position);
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
                has_several_responses: has_earlier_bytes,
                untrusted_peers: BTreeMap::new(),
                provenance,
            }),
            reported_hashes: Mutex::new(ReportedHashes { object, blocks }),
            updates: Notify::new(),
            reader_left: Notify::new(),
            readers: AtomicUsize::new(0),
            unclaimed_readers: AtomicUsize::new(0),
            attempt: Mutex::default(),
            had_readers: AtomicBool::new(false),
            is_too_slow: AtomicBool::new(false),
            forwarded_ranges: ForwardedRanges::default(),
            later_mirrors: Mutex::default(),
            upstream_supplier: OnceLock::new(),
            slot: Mutex::default(),
        };
        if destination != Destination::Stream {
            return Ok((Arc::new(download), Some(response)));
        }

        *download.unread_response.lock() = Some(response);
        let _ = download.ending.set(Ending::Streamed);
        drop((download.sources.take_lease(), download.sources.take_chain()));
        Ok((Arc::new(download), None))
    }
}
