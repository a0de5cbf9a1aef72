//! Drives a download: moves bytes from a source into the growing file, and tries the next source when one fails.
//!
//! The main transfer receives, writes and hashes on a thread of the blocking pool, so a slow disk never blocks a thread
//! that serves clients. Digests that are slow to compute get their own thread ([`Hasher`]). Only the first chunk is
//! handled on the thread that received the response headers.

use std::ops::{ControlFlow, Range};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::download::StartFailure;
use super::gaps::run_extra_range_requests;
use super::hasher::Hasher;
use super::multi_source::MultiPeerDownload;
use super::transfer::{Transfer, build_range_request_for_gap, request_gap};
use super::{Download, DownloadSource, Fetcher, NewDownload};
use crate::fault::{Cause, ErrorSource, Fault, Retry};
use crate::os::tasks;
use crate::rules::resume::BodyPosition;
use crate::store::Entry;
use crate::telemetry::Hierarchy;

/// How long a download pauses after its first chunk, so that the client's task can send that chunk. The download then
/// continues on another thread, which may be scheduled on the same CPU. Committing an object there would delay the
/// client by more than it has waited so far.
const FIRST_CHUNK_SEND_PAUSE: Duration = Duration::from_millis(1);

/// A download fails after this many consecutive responses without new bytes, provided that every source has been tried.
const RESPONSES_WITHOUT_PROGRESS_MAX: u32 = 3;

/// Maximum number of consecutive peer failures without a new byte.
const CONSECUTIVE_PEER_FAILURES_MAX: u32 = 16;

/// Maximum total backoff time while no source delivers new bytes.
const TOTAL_BACKOFF_MAX: Duration = Duration::from_secs(30);

impl Fetcher {
    /// Starts a download. Bytes that arrived with the response headers are handled on this thread, so that the client
    /// gets them immediately. If the cache cannot accept the content, returns the error with the response, which can
    /// then be passed through.
    pub fn start_download(&self, new_download: NewDownload) -> Result<Arc<Download>, StartFailure> {
        // Starting a download does not block on disk I/O if the first chunk of a new download stays in memory and
        // nothing has to be evicted.
        let is_new = new_download.resumed.is_none() && matches!(new_download.source, DownloadSource::Upstream(_));
        let waits_for_no_disk = is_new
            && new_download.plan.total.is_some_and(|total| self.services().store.can_begin_without_blocking(total));
        let begin = || {
            let url = new_download.plan.url.clone();
            // Log only at info level, because the store reports a disk failure itself.
            let begun = Download::start(self, new_download);
            let (download, source) = begun.inspect_err(|(fault, _)| tracing::info!(%url, %fault, "not cached"))?;
            let mut running = run_download(download.clone(), source).boxed();
            let outcome = running.as_mut().now_or_never();
            Ok((download, running, outcome))
        };
        let (download, running, outcome) = if waits_for_no_disk { begin() } else { tasks::block_in_place(begin) }?;
        let begun = download.clone();
        tasks::spawn("download", async move {
            let outcome = match outcome {
                Some(outcome) => outcome,
                None => {
                    // If only the headers have arrived, there is nothing to send to the client first.
                    if download.partial.received_byte_count() > 0 {
                        tokio::time::sleep(FIRST_CHUNK_SEND_PAUSE).await;
                    }
                    let side = tasks::spawn("extra range requests", run_extra_range_requests(download.clone()));
                    let outcome = match download.is_complete() {
                        // The whole body has arrived and only the disk write remains, so use the bounded pool of commit
                        // threads.
                        true => download.fetcher.0.commits.run("landing", running).await,
                        false => tasks::run_on_own_thread("download", running).await.ok(),
                    };
                    side.abort();
                    outcome.unwrap_or_else(|| {
                        Err(Fault::internal("the download was interrupted because its thread stopped"))
                    })
                }
            };
            if let Err(fault) = &outcome {
                let url = &download.plan().url;
                match download.options.keep {
                    true => tracing::warn!(%url, %fault, "a download ended early"),
                    false => tracing::debug!(%url, %fault, "an uncached response ended early"),
                }
            }
            download.finish(outcome).await;
        });
        Ok(begun)
    }
}

/// Runs the download until it is committed or the node shuts down. A panic fails only this download.
async fn run_download(download: Arc<Download>, source: DownloadSource) -> Result<Arc<Entry>, Fault> {
    let downloads = &download.fetcher.services().downloads;
    let outcome = AssertUnwindSafe(downloads.run_unless_shutting_down(&download, fetch_and_commit(&download, source)));
    match outcome.catch_unwind().await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => Err(Fault::internal("the node is shutting down")),
        Err(_) => Err(Fault::internal("the download task panicked; please report this bug")),
    }
}

async fn fetch_and_commit(download: &Arc<Download>, source: DownloadSource) -> Result<Arc<Entry>, Fault> {
    let mut attempts = RetryState::default();
    let from = download.partial.end_of_received_data_at(0);
    let mut transfer = Transfer { source, part: BodyPosition { at: from, total: None }, compare_until: from };
    loop {
        let mut hasher = Hasher::new(download);
        let total = receive_with_retries(download, &mut hasher, transfer, &mut attempts).await?;
        let fault = match commit_download(download, hasher, total).await {
            Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => fault,
            completed => return completed,
        };
        let url = download.options.sources.get(attempts.source);
        if let Some(url) = url.filter(|_| download.peer().is_none()) {
            tracing::warn!(url = %download.plan().url, source = %url, %fault, "a server sent wrong bytes; other servers will be tried first");
            download.fetcher.services().upstreams.record_wrong_content_from_host(url, &fault);
        }
        // Restart at the next source only if no reader has received bytes, because versions must not be mixed.
        attempts.source += 1;
        if attempts.source >= download.options.sources.len() || !download.discard_bytes_if_unread() {
            return Err(fault);
        }
        let gap = 0..download.partial.total().unwrap_or(u64::MAX);
        transfer = request_gap(download, gap, attempts.source).await?;
    }
}

/// Receives all missing bytes, changing sources as needed, and returns the total length.
async fn receive_with_retries(
    download: &Download,
    hasher: &mut Hasher,
    mut transfer: Transfer,
    attempts: &mut RetryState,
) -> Result<u64, Fault> {
    loop {
        let had = download.partial.received_byte_count();
        let ended = match transfer.source {
            // The object's hashes are known, so ranges can come from several peers.
            DownloadSource::Peer(peer) if peer.group_list().is_some() => {
                MultiPeerDownload::new(download, *peer).run(hasher).await.map(|()| None)
            }
            _ => transfer.run(download, hasher).await,
        };
        if download.partial.received_byte_count() > had {
            *attempts = RetryState { source: attempts.source, ..RetryState::default() };
        }
        match ended {
            Ok(Some(total)) => return Ok(total),
            Ok(None) if download.partial.received_byte_count() == had && !download.is_complete() => {
                let (host, detail) = (
                    Hierarchy::address(&download.source_name()).into(),
                    "the response contained none of the missing bytes".into(),
                );
                attempts.wait_before_retry(download, Fault::new(Cause::Truncated { host, detail })).await?;
            }
            Ok(None) => {}
            Err(fault) => attempts.wait_before_retry(download, fault).await?,
        }
        match next_transfer(download, attempts).await? {
            ControlFlow::Continue(next) => transfer = next,
            ControlFlow::Break(total) => return Ok(total),
        }
    }
}

/// Opens a transfer for the next missing range, or returns the total length if no bytes are missing.
async fn next_transfer(download: &Download, attempts: &mut RetryState) -> Result<ControlFlow<u64, Transfer>, Fault> {
    loop {
        let total = download.partial.total();
        let gap = match total {
            Some(_) => download.unrequested_gaps().into_iter().next(),
            None => Some(download.partial.end_of_received_data_at(0)..u64::MAX),
        };
        if let (Some(total), None) = (total, &gap)
            && download.is_complete()
        {
            return Ok(ControlFlow::Break(total));
        }
        // Wait if extra range requests are already fetching all missing bytes. Also wait if they are still fetching the
        // bytes just before the gap, because the response will overlap those bytes and be compared with them.
        let compared = |gap: &Range<u64>| build_range_request_for_gap(download, gap, attempts.source).from..gap.start;
        let Some(gap) = gap.filter(|gap| download.partial.first_missing_range(compared(gap)).is_none()) else {
            download.wait_for_update().await;
            continue;
        };
        match request_gap(download, gap, attempts.source).await {
            Ok(transfer) => return Ok(ControlFlow::Continue(transfer)),
            Err(fault) => attempts.wait_before_retry(download, fault).await?,
        }
    }
}

/// Verifies a complete download and commits it to the cache.
async fn commit_download(download: &Arc<Download>, hasher: Hasher, total: u64) -> Result<Arc<Entry>, Fault> {
    hasher.finish().await?;
    let object = download.partial.seal(total).map_err(|mut fault| {
        if let Cause::WrongDigest { host, .. } = &mut fault.cause {
            *host = Hierarchy::address(&download.source_name()).into();
        }
        fault
    })?;
    if download.expected_object().is_some_and(|expected| expected != object) {
        return Err(Fault::new(Cause::Changed { host: Hierarchy::address(&download.source_name()).into() }));
    }
    download.partial.publish()
}

/// The retry state of a download, which determines the next source and the backoff.
#[derive(Debug, Default)]
struct RetryState {
    source: usize,
    without_progress: u32,
    unreachable: u32,
    peers: u32,
    waited: Duration,
}

impl RetryState {
    /// Chooses the next source after a failure and waits for the backoff. Returns `fault` if the download should give
    /// up.
    async fn wait_before_retry(&mut self, download: &Download, fault: Fault) -> Result<(), Fault> {
        tracing::info!(url = %download.plan().url, %fault, "a server or peer failed during a download");
        let delay = self.retry_delay(&fault, download.options.sources.len()).ok_or(fault)?;
        tokio::time::sleep(delay).await;
        self.waited += delay;
        Ok(())
    }

    fn retry_delay(&mut self, fault: &Fault, sources: usize) -> Option<Duration> {
        // A peer's failure says nothing about other peers or upstream, so continue without a delay.
        if fault.error_source == ErrorSource::Peer {
            self.peers += 1;
            return (self.peers <= CONSECUTIVE_PEER_FAILURES_MAX).then_some(Duration::ZERO);
        }
        let final_fault = match &fault.cause {
            Cause::Changed { .. } | Cause::WrongDigest { .. } => sources < 2 || self.without_progress > 0,
            Cause::Status { status, .. } => *status < 500 && sources < 2,
            _ => fault.retry == Retry::Never || fault.error_source == ErrorSource::Disk,
        };
        if final_fault {
            return None;
        }
        let connected = matches!(
            fault.cause,
            Cause::Truncated { .. } | Cause::Malformed { .. } | Cause::Status { .. } | Cause::Changed { .. }
        );
        let failures = if connected { &mut self.without_progress } else { &mut self.unreachable };
        *failures += 1;
        if fault.retry == Retry::OtherSource || self.without_progress + self.unreachable > 1 {
            self.source += 1;
        }
        let rounds = (self.without_progress + self.unreachable) / u32::try_from(sources.max(1)).unwrap_or(1);
        if self.without_progress >= RESPONSES_WITHOUT_PROGRESS_MAX.max(u32::try_from(sources).unwrap_or(u32::MAX))
            || self.waited >= TOTAL_BACKOFF_MAX
        {
            return None;
        }
        Some(Duration::from_millis(if rounds == 0 { 0 } else { 200 << rounds.min(4) }))
    }
}
