//! Drives a download: moves bytes from a source into the growing file, and tries the next source when one fails.
//!
//! The main transfer receives, writes and hashes on a thread of the blocking pool, so a slow disk never blocks a thread
//! that serves clients. Digests that are slow to compute get their own thread ([`DownloadHasher`]). Only the first
//! chunk is handled on the thread that received the response headers.

use std::ops::{ControlFlow, Range};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;

use super::connect::OpenResponse;
use super::hasher::DownloadHasher;
use super::multi_peer::MultiPeerDownload;
use super::transfer::ResponseBodyReceiver;
use super::{Download, DownloadSource, is_caching_failure};
use crate::fault::{Cause, Fault};
use crate::store::CacheEntry;

/// Runs the download until it is committed or the node shuts down. A panic fails only this download.
pub(super) async fn run_download(download: Arc<Download>, response: OpenResponse) -> Result<Arc<CacheEntry>, Fault> {
    let downloads = &download.engine.active;
    let outcome =
        AssertUnwindSafe(downloads.run_unless_shutting_down(&download, fetch_and_commit(&download, response)));
    match outcome.catch_unwind().await {
        Ok(Some(outcome)) => outcome,
        Ok(None) => Err(Fault::internal("the node is shutting down")),
        Err(_) => Err(Fault::internal("the download task panicked; please report this bug")),
    }
}

async fn fetch_and_commit(download: &Arc<Download>, response: OpenResponse) -> Result<Arc<CacheEntry>, Fault> {
    let mut transfer = ResponseBodyReceiver { compare_until: response.position.at, response };
    loop {
        let hasher = DownloadHasher::new(download);
        let total = receive_with_retries(download, &hasher, transfer).await.inspect_err(|fault| {
            // Content with a digest cannot change, so a peer has lied about its bytes or its size.
            if matches!(fault.cause, Cause::Changed { .. }) {
                download.blame_untrusted_peer();
            }
        })?;
        let fault = match commit_download(download, hasher, total).await {
            Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => fault,
            completed => return completed,
        };
        if let Some(supplier) = download.sole_supplier() {
            download.report_wrong_content(&supplier, &fault);
        }
        download.blame_untrusted_peer();
        // Download the file again from the next mirror, but only if no client has received any of the wrong bytes. Such
        // a client would get a mixture of two versions.
        if !download.sources.skip_mirror() || !download.discard_bytes_if_unread() {
            return Err(fault);
        }
        let Ok(ControlFlow::Continue(next)) = request_next_missing_range(download).await else { return Err(fault) };
        transfer = next;
    }
}

/// Receives all missing bytes, changing sources as needed, and returns the total length.
async fn receive_with_retries(
    download: &Download,
    hasher: &DownloadHasher,
    mut transfer: ResponseBodyReceiver,
) -> Result<u64, Fault> {
    loop {
        let bytes_before = download.partial.received_byte_count();
        download.change_supplier(transfer.response.supplier.clone());
        let result = match transfer.response.body {
            // The hashes of the file's blocks are known, so each range can be verified separately and can come from a
            // different peer.
            DownloadSource::Peer(peer) if peer.block_hashes().is_some() => {
                MultiPeerDownload::new(download, *peer).run(hasher).await.map(|()| None)
            }
            _ => transfer.run(download, hasher).await,
        };
        let has_progressed = download.partial.received_byte_count() > bytes_before;
        if has_progressed {
            download.sources.record_progress();
        }
        match result {
            Ok(Some(total)) => return Ok(total),
            Ok(None) if has_progressed || download.has_all_bytes() => {}
            Ok(None) => {
                let (host, detail) =
                    ((*download.source_host()).into(), "the response contained none of the missing bytes".into());
                wait_before_retry(download, Fault::new(Cause::Truncated { host, detail })).await?;
            }
            Err(fault) => wait_before_retry(download, fault).await?,
        }
        match request_next_missing_range(download).await? {
            ControlFlow::Continue(next) => transfer = next,
            ControlFlow::Break(total) => return Ok(total),
        }
    }
}

/// Opens a transfer for the next missing range, or returns the total length if no bytes are missing.
async fn request_next_missing_range(download: &Download) -> Result<ControlFlow<u64, ResponseBodyReceiver>, Fault> {
    loop {
        let gap = match download.partial.total_length() {
            Some(total) if download.has_all_bytes() => return Ok(ControlFlow::Break(total)),
            Some(_) => download.unrequested_gaps().into_iter().next(),
            None => Some(download.partial.end_of_received_data_at(0)..u64::MAX),
        };
        // Wait if parallel range requests are already fetching all missing bytes. Also wait if they are still fetching
        // the bytes just before the gap. The next request repeats those bytes and compares them, to detect that the
        // file has changed upstream.
        let has_overlap_arrived = |gap: &Range<u64>| {
            let from = download
                .sources
                .current_mirror()
                .map_or(gap.start, |mirror| download.build_range_request(&mirror, gap).from);
            download.partial.first_missing_range(from..gap.start).is_none()
        };
        let Some(gap) = gap.filter(has_overlap_arrived) else {
            download.wait_for_state_change().await;
            continue;
        };
        let resumed = tokio::select! {
            resumed = resume(download, gap) => resumed,
            fault = download.wait_until_abandoned_in_queue() => return Err(fault),
        };
        match resumed {
            Ok(transfer) => return Ok(ControlFlow::Continue(transfer)),
            Err(fault) => wait_before_retry(download, fault).await?,
        }
    }
}

async fn resume(download: &Download, gap: Range<u64>) -> Result<ResponseBodyReceiver, Fault> {
    let response = download.open_gap(&gap).await?;
    let (url, from) = (&download.object_metadata().url, response.position.at);
    match (&response.supplier.peer, &response.supplier.mirror) {
        (Some(peer), _) => tracing::info!(%url, from, %peer, "resuming a download from a peer"),
        (None, mirror) => tracing::info!(%url, from, source = %mirror.as_ref().unwrap_or(url), "resuming a download"),
    }
    Ok(ResponseBodyReceiver { response, compare_until: gap.start })
}

/// Waits for the backoff after a failure. Returns `fault` if the download should give up.
async fn wait_before_retry(download: &Download, fault: Fault) -> Result<(), Fault> {
    if !is_caching_failure(&fault) {
        tracing::info!(url = %download.object_metadata().url, %fault, "a server or peer failed during a download");
    }
    tokio::time::sleep(download.sources.delay_after(&fault).ok_or(fault)?).await;
    Ok(())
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
            // An untrusted peer is the likelier culprit, even if upstream has supplied the last bytes.
            let suspect = download.untrusted_suppliers().pop().map(|(_, name)| name);
            *host = (*suspect.unwrap_or_else(|| download.source_host())).into();
        }
        fault
    })?;
    if download.expected_object_id().is_some_and(|expected| expected != object) {
        return Err(Fault::new(Cause::Changed { host: (*download.source_host()).into() }));
    }
    download.partial.commit_to_cache()
}
