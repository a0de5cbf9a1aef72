//! Drives a download: moves bytes from a source into the growing file, and tries the next source when one fails.
//!
//! The main transfer receives, writes and hashes on a thread of the blocking pool, so a slow disk never blocks a thread
//! that serves clients. Digests that are slow to compute get their own thread ([`DownloadHasher`]). Only the first
//! chunk is handled on the thread that received the response headers.

use std::ops::{ControlFlow, Range};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::StartFailure;
use super::gaps::run_parallel_range_requests;
use super::hasher::DownloadHasher;
use super::multi_peer::MultiPeerDownload;
use super::transfer::{ResponseBodyReceiver, build_range_request_for_gap, request_missing_range};
use crate::fault::{Cause, ErrorSource, Fault, RetryPolicy};
use crate::fetch::{Download, DownloadParameters, DownloadSource, Fetcher};
use crate::os::tasks;
use crate::rules::resume::BodyPositionInFile;
use crate::store::CacheEntry;
use crate::telemetry::SquidHierarchy;

/// How long a download pauses after its first chunk, so that the chunk can be sent to the client first. The download
/// continues on another thread, which may run on the same CPU. Without the pause, that thread's disk writes could more
/// than double the client's time to first byte.
const PAUSE_AFTER_FIRST_CHUNK: Duration = Duration::from_millis(1);

/// A download fails after this many consecutive responses without new bytes, provided that every source has been tried.
const RESPONSES_WITHOUT_PROGRESS_MAX: u32 = 3;

/// Maximum number of consecutive peer failures without a new byte.
const CONSECUTIVE_PEER_FAILURES_MAX: u32 = 16;

/// Maximum total backoff time while no source delivers new bytes.
const TOTAL_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

impl Fetcher {
    /// Starts a download. Bytes that arrived with the response headers are handled on this thread, so that the client
    /// gets them immediately. If the cache cannot accept the content, returns the error with the response, which can
    /// then be passed through.
    pub fn start_download(&self, new_download: DownloadParameters) -> Result<Arc<Download>, StartFailure> {
        // Starting a download does not block on disk I/O if the first chunk of a new download stays in memory and
        // nothing has to be evicted.
        let is_new = new_download.resumed.is_none() && matches!(new_download.source, DownloadSource::Upstream(_));
        let is_non_blocking = is_new
            && new_download
                .metadata
                .total
                .is_some_and(|total| self.components().store.can_begin_download_immediately(total));
        let start = || {
            let url = new_download.metadata.url.clone();
            // Log only at info level, because the store reports a disk failure itself.
            let started = Download::start(self, new_download);
            let (download, source) = started.inspect_err(|(fault, _)| tracing::info!(%url, %fault, "not cached"))?;
            let mut running = run_download(download.clone(), source).boxed();
            let outcome = running.as_mut().now_or_never();
            Ok((download, running, outcome))
        };
        let (download, running, outcome) = if is_non_blocking { start() } else { tasks::block_in_place(start) }?;
        let started = download.clone();
        tasks::spawn("download", async move {
            let outcome = match outcome {
                Some(outcome) => outcome,
                None => {
                    // Pause so that the first body bytes can be sent to the client. If only the headers have arrived,
                    // there is nothing to send and no reason to pause.
                    if download.partial.received_byte_count() > 0 {
                        tokio::time::sleep(PAUSE_AFTER_FIRST_CHUNK).await;
                    }
                    let range_request_task =
                        tasks::spawn("extra range requests", run_parallel_range_requests(download.clone()));
                    let outcome = match download.has_all_bytes() {
                        // The whole body has arrived and only the disk write remains, so use the bounded pool of commit
                        // threads.
                        true => download.fetcher.0.commit_pool.run("landing", running).await,
                        false => tasks::run_on_own_thread("download", running).await.ok(),
                    };
                    range_request_task.abort();
                    outcome.unwrap_or_else(|| {
                        Err(Fault::internal("the download was interrupted because its thread stopped"))
                    })
                }
            };
            if let Err(fault) = &outcome {
                let url = &download.object_metadata().url;
                match download.options.keep {
                    true => tracing::warn!(%url, %fault, "a download ended early"),
                    false => tracing::debug!(%url, %fault, "an uncached response ended early"),
                }
            }
            download.finish(outcome).await;
        });
        Ok(started)
    }
}

/// Runs the download until it is committed or the node shuts down. A panic fails only this download.
async fn run_download(download: Arc<Download>, source: DownloadSource) -> Result<Arc<CacheEntry>, Fault> {
    let downloads = &download.fetcher.components().downloads;
    let outcome = AssertUnwindSafe(downloads.run_unless_shutting_down(&download, fetch_and_commit(&download, source)));
    match outcome.catch_unwind().await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => Err(Fault::internal("the node is shutting down")),
        Err(_) => Err(Fault::internal("the download task panicked; please report this bug")),
    }
}

async fn fetch_and_commit(download: &Arc<Download>, source: DownloadSource) -> Result<Arc<CacheEntry>, Fault> {
    let mut retry_state = DownloadRetryState::default();
    let from = download.partial.end_of_received_data_at(0);
    let mut transfer =
        ResponseBodyReceiver { source, position: BodyPositionInFile { at: from, total: None }, compare_until: from };
    loop {
        let mut hasher = DownloadHasher::new(download);
        let total = receive_with_retries(download, &mut hasher, transfer, &mut retry_state).await?;
        let fault = match commit_download(download, hasher, total).await {
            Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => fault,
            completed => return completed,
        };
        let url = download.upstream_url(retry_state.source);
        if let Some(url) = url.filter(|_| download.source_peer().is_none()) {
            download.report_wrong_content(url, &fault);
        }
        // Download the file again from the next mirror, but only if no client has received any of the wrong bytes. Such
        // a client would get a mixture of two versions.
        retry_state.source += 1;
        if retry_state.source >= download.options.sources.len() || !download.discard_bytes_if_unread() {
            return Err(fault);
        }
        let gap = 0..download.partial.total_length().unwrap_or(u64::MAX);
        transfer = request_missing_range(download, gap, retry_state.source).await?;
    }
}

/// Receives all missing bytes, changing sources as needed, and returns the total length.
async fn receive_with_retries(
    download: &Download,
    hasher: &mut DownloadHasher,
    mut transfer: ResponseBodyReceiver,
    retry_state: &mut DownloadRetryState,
) -> Result<u64, Fault> {
    loop {
        let bytes_before = download.partial.received_byte_count();
        let result = match transfer.source {
            // The hashes of the file's blocks are known, so each range can be verified separately and can come from a
            // different peer.
            DownloadSource::Peer(peer) if peer.block_hashes().is_some() => {
                MultiPeerDownload::new(download, *peer).run(hasher).await.map(|()| None)
            }
            _ => transfer.run(download, hasher).await,
        };
        if download.partial.received_byte_count() > bytes_before {
            *retry_state = DownloadRetryState { source: retry_state.source, ..DownloadRetryState::default() };
        }
        match result {
            Ok(Some(total)) => return Ok(total),
            Ok(None) if download.partial.received_byte_count() == bytes_before && !download.has_all_bytes() => {
                let (host, detail) = (
                    SquidHierarchy::extract_host(&download.source_name()).into(),
                    "the response contained none of the missing bytes".into(),
                );
                retry_state.wait_before_retry(download, Fault::new(Cause::Truncated { host, detail })).await?;
            }
            Ok(None) => {}
            Err(fault) => retry_state.wait_before_retry(download, fault).await?,
        }
        match request_next_missing_range(download, retry_state).await? {
            ControlFlow::Continue(next) => transfer = next,
            ControlFlow::Break(total) => return Ok(total),
        }
    }
}

/// Opens a transfer for the next missing range, or returns the total length if no bytes are missing.
async fn request_next_missing_range(
    download: &Download,
    retry_state: &mut DownloadRetryState,
) -> Result<ControlFlow<u64, ResponseBodyReceiver>, Fault> {
    loop {
        let total = download.partial.total_length();
        let gap = match total {
            Some(_) => download.unrequested_gaps().into_iter().next(),
            None => Some(download.partial.end_of_received_data_at(0)..u64::MAX),
        };
        if let (Some(total), None) = (total, &gap)
            && download.has_all_bytes()
        {
            return Ok(ControlFlow::Break(total));
        }
        // Wait if parallel range requests are already fetching all missing bytes. Also wait if they are still fetching
        // the bytes just before the gap. The next request repeats those bytes and compares them, to detect that the
        // file has changed upstream.
        let overlap = |gap: &Range<u64>| build_range_request_for_gap(download, gap, retry_state.source).from..gap.start;
        let Some(gap) = gap.filter(|gap| download.partial.first_missing_range(overlap(gap)).is_none()) else {
            download.wait_for_state_change().await;
            continue;
        };
        match request_missing_range(download, gap, retry_state.source).await {
            Ok(transfer) => return Ok(ControlFlow::Continue(transfer)),
            Err(fault) => retry_state.wait_before_retry(download, fault).await?,
        }
    }
}

/// Verifies a complete download and commits it to the cache.
async fn commit_download(
    download: &Arc<Download>,
    hasher: DownloadHasher,
    total: u64,
) -> Result<Arc<CacheEntry>, Fault> {
    hasher.finish().await?;
    let object = download.partial.finish_and_verify_hashes(total).map_err(|mut fault| {
        if let Cause::WrongDigest { host, .. } = &mut fault.cause {
            *host = SquidHierarchy::extract_host(&download.source_name()).into();
        }
        fault
    })?;
    if download.expected_object_id().is_some_and(|expected| expected != object) {
        return Err(Fault::new(Cause::Changed { host: SquidHierarchy::extract_host(&download.source_name()).into() }));
    }
    download.partial.commit_to_cache()
}

/// The retry state of a download, which determines the next source and the backoff.
#[derive(Debug, Default)]
struct DownloadRetryState {
    source: usize,
    without_progress: u32,
    unreachable: u32,
    peer_failures: u32,
    waited: Duration,
}

impl DownloadRetryState {
    /// Chooses the next source after a failure and waits for the backoff. Returns `fault` if the download should give
    /// up.
    async fn wait_before_retry(&mut self, download: &Download, fault: Fault) -> Result<(), Fault> {
        tracing::info!(url = %download.object_metadata().url, %fault, "a server or peer failed during a download");
        let delay = self.retry_delay(&fault, download.options.sources.len()).ok_or(fault)?;
        tokio::time::sleep(delay).await;
        self.waited += delay;
        Ok(())
    }

    fn retry_delay(&mut self, fault: &Fault, sources: usize) -> Option<Duration> {
        // A peer's failure says nothing about other peers or upstream, so continue without a delay.
        if fault.error_source == ErrorSource::Peer {
            self.peer_failures += 1;
            return (self.peer_failures <= CONSECUTIVE_PEER_FAILURES_MAX).then_some(Duration::ZERO);
        }
        let is_permanent = match &fault.cause {
            Cause::Changed { .. } | Cause::WrongDigest { .. } => sources < 2 || self.without_progress > 0,
            Cause::Status { status, .. } => *status < 500 && sources < 2,
            _ => fault.retry == RetryPolicy::Never || fault.error_source == ErrorSource::Disk,
        };
        if is_permanent {
            return None;
        }
        let connected = matches!(
            fault.cause,
            Cause::Truncated { .. } | Cause::Malformed { .. } | Cause::Status { .. } | Cause::Changed { .. }
        );
        let failures = if connected { &mut self.without_progress } else { &mut self.unreachable };
        *failures += 1;
        if fault.retry == RetryPolicy::OtherSource || self.without_progress + self.unreachable > 1 {
            self.source += 1;
        }
        let rounds = (self.without_progress + self.unreachable) / u32::try_from(sources.max(1)).unwrap_or(1);
        if self.without_progress >= RESPONSES_WITHOUT_PROGRESS_MAX.max(u32::try_from(sources).unwrap_or(u32::MAX))
            || self.waited >= TOTAL_RETRY_DELAY_MAX
        {
            return None;
        }
        Some(Duration::from_millis(if rounds == 0 { 0 } else { 200 << rounds.min(4) }))
    }
}
