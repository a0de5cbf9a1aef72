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
use crate::fault::{Cause, ErrorSource, Fault};
use crate::store::CacheEntry;

/// After this many attempts have ended with wrong content, a download leaves its chain and uses no more peers. One liar
/// can cost an attempt behind an honest relay, and another as the source itself.
const CHAINED_ATTEMPTS_MAX: u32 = 3;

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
        let received = tokio::select! {
            biased;
            received = receive_with_retries(download, &hasher, transfer) => received,
            total = download.wait_until_completed_by_faster_mirror() => Ok(total),
        };
        let (fault, can_continue) = match received {
            Ok(total) => match commit_download(download, hasher, total).await {
                Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => {
                    let can_continue = reject_supplier(download, &fault) && download.start_over(&fault);
                    (fault, can_continue)
                }
                completed => return completed,
            },
            Err(fault) if is_retraction(&fault) => {
                hasher.finish().await?;
                // If a client already has some of the bytes, only the digest can show whether they are really wrong.
                if !download.start_over(&fault) {
                    wait_before_retry(download, fault.clone()).await?;
                }
                (fault, true)
            }
            Err(fault) => {
                // Content with a digest cannot change, so a peer has lied about its bytes or its size.
                if matches!(fault.cause, Cause::Changed { .. }) {
                    download.blame_untrusted_peer();
                }
                (fault, false)
            }
        };
        if !can_continue {
            return Err(fault);
        }
        if download.restart_count() >= CHAINED_ATTEMPTS_MAX {
            download.sources.abandon_peers();
        }
        let Ok(ControlFlow::Continue(next)) = request_next_missing_range(download).await else { return Err(fault) };
        transfer = next;
    }
}

/// Returns whether `fault` is a relay's report that its own copy has failed verification.
fn is_retraction(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::Changed { .. }) && fault.error_source == ErrorSource::Peer
}

/// Moves on from the source of content that has the wrong digest. Returns whether another source is worth a try.
fn reject_supplier(download: &Download, fault: &Fault) -> bool {
    if let Some(supplier) = download.sole_supplier() {
        download.report_wrong_content(&supplier, fault);
    }
    download.blame_untrusted_peer();
    // Other nodes may be reading from this one, and would each go upstream if it gave up.
    let Some(chain) = download.sources.chain().filter(|_| !download.untrusted_suppliers().is_empty()) else {
        return download.sources.skip_mirror();
    };
    chain.report_failed_predecessor();
    download.source_peer().inspect(|peer| download.sources.record_failed_peer(*peer, download.cache_key()));
    true
}

/// How a transfer has ended without an error.
enum TransferEnd {
    /// The response has ended. The value is the file's length, if that was unknown and the end has been reached.
    Finished(Option<u64>),
    /// The tracker has assigned another source.
    Reassigned,
    /// The response has been closed, because nobody waits for it.
    Stopped,
    /// A better source has responded.
    Replaced(OpenResponse),
}

async fn run_transfer(
    download: &Download,
    hasher: &DownloadHasher,
    transfer: ResponseBodyReceiver,
) -> Result<TransferEnd, Fault> {
    let supplier = transfer.response.supplier.clone();
    download.change_supplier(supplier.clone());
    download.update_meter(&supplier);
    let receiving = async {
        match transfer.response.body {
            // The hashes of the file's blocks are known, so each range can be verified separately and can come from a
            // different peer.
            DownloadSource::Peer(peer) if peer.block_hashes().is_some() => {
                MultiPeerDownload::new(download, *peer).run(hasher).await.map(|()| None)
            }
            _ => transfer.run(download, hasher).await,
        }
    };
    let end = tokio::select! {
        biased;
        received = receiving => received.map(TransferEnd::Finished),
        () = download.wait_until_in_the_way() => Ok(TransferEnd::Stopped),
        better = download.sources.unless_reassigned(download.wait_for_better_source(&supplier)) => {
            better.map_or(Ok(TransferEnd::Reassigned), |better| better.map(TransferEnd::Replaced))
        }
    };
    *download.meter.lock() = None;
    end
}

/// Receives all missing bytes, changing sources as needed, and returns the total length.
async fn receive_with_retries(
    download: &Download,
    hasher: &DownloadHasher,
    mut transfer: ResponseBodyReceiver,
) -> Result<u64, Fault> {
    loop {
        let bytes_before = download.partial.received_byte_count();
        let result = run_transfer(download, hasher, transfer).await;
        let has_progressed = download.partial.received_byte_count() > bytes_before;
        if has_progressed {
            download.sources.record_progress();
        }
        match result {
            Ok(TransferEnd::Replaced(response)) => {
                download.record_hashes(&response);
                download.adopt_better_source(&response.supplier).await;
                transfer =
                    ResponseBodyReceiver { response, compare_until: download.partial.end_of_received_data_at(0) };
                continue;
            }
            Ok(TransferEnd::Reassigned) => {}
            Ok(TransferEnd::Stopped) => download.wait_for_reader().await?,
            Ok(TransferEnd::Finished(Some(total))) => return Ok(total),
            Ok(TransferEnd::Finished(None)) if has_progressed || download.has_all_bytes() => {}
            Ok(TransferEnd::Finished(None)) => {
                let (host, detail) =
                    ((*download.source_host()).into(), "the response contained none of the missing bytes".into());
                wait_before_retry(download, Fault::new(Cause::Truncated { host, detail })).await?;
            }
            Err(fault) if is_retraction(&fault) => return Err(fault),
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
    let peer = response.supplier.peer.map(|peer| download.engine.site.node_display_name(peer));
    match (peer, &response.supplier.mirror) {
        (Some(peer), _) if download.sources.is_following() => {
            tracing::debug!(%url, from, %peer, "following another peer")
        }
        (Some(peer), _) => tracing::info!(%url, from, %peer, "resuming a download from a peer"),
        (None, mirror) => tracing::info!(%url, from, source = %mirror.as_ref().unwrap_or(url), "resuming a download"),
    }
    Ok(ResponseBodyReceiver { response, compare_until: gap.start })
}

/// Waits for the backoff after a failure. Returns `fault` if the download should give up.
async fn wait_before_retry(download: &Download, fault: Fault) -> Result<(), Fault> {
    if !is_caching_failure(&fault) {
        tracing::info!(url = %download.object_metadata().url, %fault, "a server or peer failed during a download");
        download.sources.chain().inspect(|chain| chain.report_failed_predecessor());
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
    // If the length was unknown, an earlier source may have written bytes beyond the end, which no digest covers.
    if download.partial.received_byte_count() > total {
        return Err(Fault::new(Cause::Changed { host: (*download.source_host()).into() }));
    }
    let object = download.partial.finish_and_verify_hashes(total).map_err(|mut fault| {
        if let Cause::WrongDigest { host, .. } = &mut fault.cause {
            // An untrusted peer is the likelier culprit, even if upstream has supplied the last bytes.
            let suspect = download.untrusted_suppliers().pop().map(|(_, name)| name);
            *host = (*suspect.unwrap_or_else(|| download.source_host())).into();
        }
        fault
    })?;
    // A strong digest outranks the hash that a peer has reported.
    let is_proven = download.content_version().digest.is_some_and(|digest| digest.is_collision_resistant());
    if !is_proven && download.expected_object_id().is_some_and(|expected| expected != object) {
        return Err(Fault::new(Cause::Changed { host: (*download.source_host()).into() }));
    }
    download.partial.commit_to_cache()
}
