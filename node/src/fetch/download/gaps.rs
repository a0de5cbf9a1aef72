//! Tracks the missing ranges of a download, and fetches some of them with range requests that run in parallel with the
//! download's main response. Such a request serves a client that reads far ahead of the received bytes, or fetches the
//! remainder when the source stalls.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};

use super::sources::Source;
use super::{Download, DownloadSource};
use crate::fault::Fault;
use crate::os::tasks;
use crate::rules::resume;

/// How long a download that has paused because no client reads it waits for a client before it ends. A later
/// fetch can resume the file.
const UNREAD_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a download of unknown length waits for a new reader after the last one has left.
const UNREAD_UNKNOWN_LENGTH_TIMEOUT: Duration = Duration::from_secs(1);

/// If a client requests a range that starts at least this many bytes beyond the bytes downloaded so far, that range is
/// fetched with a parallel range request.
const PARALLEL_RANGE_DISTANCE_BYTES_MIN: u64 = 1024 * 1024;

/// Maximum number of concurrent parallel range requests per download.
const CONCURRENT_RANGE_REQUESTS_MAX: usize = 4;

/// Maximum number of ranges that are queued for a parallel range request.
const QUEUED_RANGE_REQUESTS_MAX: usize = 256;

/// The range requests of a download that run in parallel with its main response, for clients that read far ahead or
/// after a stall.
#[derive(Default)]
pub(super) struct ParallelRangeRequests {
    queued: VecDeque<Range<u64>>,
    /// Whether a range request for the rest of the file has been queued because the source stalled.
    is_source_stalled: bool,
    pub(super) in_progress: Vec<Range<u64>>,
    /// Whether a parallel range request has failed, after which no more are queued. Typical causes are a server that
    /// ignores `Range` or has no validator for `If-Range`.
    has_failed: bool,
    wakeup: Arc<Notify>,
}

impl Download {
    /// Returns the first part of `gap` that no parallel range request is fetching.
    pub(super) fn first_unrequested_subrange(&self, gap: Range<u64>) -> Option<Range<u64>> {
        let range_requests = self.range_requests.lock();
        let mut start = gap.start;
        while let Some(requested) = range_requests.in_progress.iter().find(|r| r.contains(&start)) {
            start = requested.end;
        }
        let end = range_requests
            .in_progress
            .iter()
            .map(|r| r.start)
            .filter(|s| *s > start)
            .min()
            .unwrap_or(gap.end)
            .min(gap.end);
        (start < end).then_some(start..end)
    }

    /// Returns all missing ranges that no parallel range request is fetching. The result is empty if the file's length
    /// is unknown.
    pub(super) fn unrequested_gaps(&self) -> Vec<Range<u64>> {
        let (mut gaps, mut at) = (Vec::new(), 0);
        let total = self.partial.total_length().unwrap_or(0);
        while let Some(gap) = self.partial.first_missing_range(at..total) {
            match self.first_unrequested_subrange(gap.clone()) {
                Some(unrequested) => {
                    at = unrequested.end;
                    gaps.push(unrequested);
                }
                None => at = gap.end,
            }
        }
        gaps
    }

    /// Returns how many bytes can be written at offset `at` before reaching bytes that are already present.
    pub(super) fn gap_length_at(&self, at: u64) -> u64 {
        let Some(total) = self.partial.total_length() else { return u64::MAX };
        match self.partial.first_missing_range(at..total) {
            Some(gap) if gap.start == at => gap.end - at,
            _ => 0,
        }
    }

    pub(super) async fn wait_for_state_change(&self) {
        // Use a timeout, so that a missed notification delays the caller by at most 100 ms.
        let _ = tokio::time::timeout(Duration::from_millis(100), self.updates.notified()).await;
    }

    /// Pauses a download that no client reads and that is not worth caching otherwise. Returns when the download is
    /// needed again, usually because a client has started to read it. Fails after a timeout.
    pub(super) async fn wait_for_reader(&self) -> Result<(), Fault> {
        let needed_again = self.wait_until(|| (self.should_continue() && !self.is_abandoned()).then_some(()));
        // A body of unknown length may never end, so abandon it soon after its last reader leaves. The short delay
        // covers a request that has joined but has not started to read.
        let may_be_endless = self.partial.total_length().is_none() && self.has_had_readers();
        let timeout = if may_be_endless { UNREAD_UNKNOWN_LENGTH_TIMEOUT } else { UNREAD_DOWNLOAD_TIMEOUT };
        tokio::time::timeout(timeout, needed_again)
            .await
            .map_err(|_| Fault::internal("the download was cancelled because all clients disconnected"))
    }

    /// Keeps the download lease while the request for the rest of the file waits for a connection. Returns an error if
    /// that takes long and no client reads the download, which occupies a thread. A later fetch can resume the file.
    pub(super) async fn wait_until_abandoned_in_queue(&self) -> Fault {
        let mut unread_seconds = 0;
        while unread_seconds < UNREAD_DOWNLOAD_TIMEOUT.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if self.options.requester.is_queued() {
                self.sources.renew_lease();
                unread_seconds = if self.has_readers() { 0 } else { unread_seconds + 1 };
            }
        }
        Fault::internal("the download was suspended, because no client reads it and others need its connection")
    }

    /// Returns the length of the file, or `None` if the download makes no parallel range requests at present.
    fn length_for_parallel_requests(&self) -> Option<u64> {
        self.partial.total_length().filter(|_| !self.suppliers.lock().current.is_assembled)
    }

    /// Queues a parallel range request for a range that a client is waiting for, if the range starts far beyond the
    /// bytes downloaded so far.
    pub(super) fn queue_range_if_far_ahead(&self, range: Range<u64>) {
        let contiguous_end = self.partial.end_of_received_data_at(0);
        let Some(total) = self.length_for_parallel_requests() else { return };
        if range.start < contiguous_end.saturating_add(PARALLEL_RANGE_DISTANCE_BYTES_MIN) || range.start >= total {
            return;
        }
        let mut range_requests = self.range_requests.lock();
        let is_known =
            range_requests.in_progress.iter().chain(&range_requests.queued).any(|known| known.contains(&range.start));
        // If the queue of range requests is full, the client waits until the sequential download reaches its range.
        if !range_requests.has_failed && !is_known && range_requests.queued.len() < QUEUED_RANGE_REQUESTS_MAX {
            range_requests.queued.push_back(range.start..range.end.min(total));
            range_requests.wakeup.notify_one();
        }
    }

    /// Queues a parallel range request for the rest of the file, if possible, because the source has stalled at offset
    /// `at`.
    pub(super) fn queue_request_for_remainder(&self, at: u64) {
        let Some(total) = self.length_for_parallel_requests() else { return };
        let mut range_requests = self.range_requests.lock();
        if !range_requests.has_failed {
            range_requests.is_source_stalled = true;
            range_requests.queued.push_back(at..total);
            range_requests.wakeup.notify_one();
        }
    }
}

/// Runs the queued parallel range requests for as long as the download is in progress.
pub(super) async fn run_parallel_range_requests(download: Arc<Download>) {
    let permits = Arc::new(Semaphore::new(CONCURRENT_RANGE_REQUESTS_MAX));
    let wakeup = download.range_requests.lock().wakeup.clone();
    loop {
        let range = download.range_requests.lock().queued.pop_front();
        let Some(range) = range else {
            wakeup.notified().await;
            continue;
        };
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let Some(gap) =
            download.partial.first_missing_range(range).and_then(|gap| download.first_unrequested_subrange(gap))
        else {
            continue;
        };
        download.range_requests.lock().in_progress.push(gap.clone());
        let download = download.clone();
        tasks::spawn("extra range request", async move {
            let result = {
                let (download, gap) = (download.clone(), gap.clone());
                tasks::run_on_own_thread("extra range request", async move {
                    download
                        .engine
                        .active
                        .run_unless_shutting_down(&download, fetch_parallel_range(&download, gap))
                        .await
                })
                .await
            };
            download.range_requests.lock().in_progress.retain(|r| *r != gap);
            if !matches!(result, Ok(Some(Ok(())))) {
                download.range_requests.lock().has_failed = true;
            }
            download.updates.notify_waiters();
            drop(permit);
        });
    }
}

async fn fetch_parallel_range(download: &Download, gap: Range<u64>) -> Result<(), Fault> {
    let version = download.content_version();
    // Nothing watches the speed of a parallel request, so an untrusted peer could hold it up for ever.
    let source = match download.current_peer_candidate().filter(|_| download.engine.trusts_peers) {
        Some(candidate) => Source::Peer(candidate),
        None if resume::strong_validator(version.headers).is_none() && version.digest.is_none() => {
            return Err(Fault::internal("cannot request a range: the file has no strong validator or digest"));
        }
        None => {
            // Switch to another mirror only if a digest can confirm that it has the same content.
            let avoid_first = download.range_requests.lock().is_source_stalled && version.digest.is_some();
            let no_mirror = || Fault::internal("the download has no upstream URL to request the missing range from");
            Source::Upstream(download.sources.mirror_for_parallel_request(avoid_first).ok_or_else(no_mirror)?)
        }
    };
    let response = download.open_range(&source, &gap, version).await?;
    if response.position.at != gap.start {
        return Err(Fault::internal("the upstream server does not support range requests"));
    }
    download.add_supplier(&response.supplier);
    write_range_to_download(download, response.body, gap).await
}

async fn write_range_to_download(
    download: &Download,
    mut source: DownloadSource,
    gap: Range<u64>,
) -> Result<(), Fault> {
    let mut at = gap.start;
    while let Some(chunk) = source.next_chunk(Some(&download.engine.telemetry)).await? {
        let write_len = chunk.len().min(usize::try_from(gap.end - at).unwrap_or(usize::MAX));
        let is_new = download.partial.write_at(at, &chunk[..write_len])?;
        at += write_len as u64;
        download.updates.notify_waiters();
        if !is_new || download.partial.first_missing_range(at..gap.end).is_none() {
            // The range is complete, or the main transfer has overtaken this parallel range request.
            break;
        }
    }
    Ok(())
}
