//! Fills a download's file with the bytes of a [`Receiver`], verifies the file, and starts over if it is wrong.
//!
//! The pump receives, writes and hashes in the store's pool of writers, so a slow disk never blocks a thread that serves
//! clients. It occupies a thread only while it has bytes to write. Digests that are slow to compute get a job of their own
//! ([`DownloadHasher`]).

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use imirror_base::fault::{Cause, Fault};
use imirror_protocol::download::{Restart, TransferId};
use imirror_store::CacheEntry;

use super::Download;
use super::connect::OpenResponse;
use super::hasher::DownloadHasher;
use super::receiver::{Delivery, Receiver};
use super::writer::FileWriter;

/// A download whose source never pauses lets waiting downloads use its thread after this many bytes.
const BYTES_PER_TURN_MAX: u64 = 1024 * 1024;

/// How one attempt to fill the file has ended.
enum AttemptEnd {
    /// All bytes have been written, and the file has this length.
    Complete(u64),
    Retracted(TransferId, Fault),
}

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
    download.add_supplier(&response.supplier, true);
    if let Some(chain) = download.sources.chain() {
        chain.set_source(response.supplier.peer);
    }
    let mut receiver = Receiver::for_file(download, response);
    let mut reason_for_restart = None;
    loop {
        let hasher = DownloadHasher::new(download);
        match write_while_needed(download, &mut receiver, &hasher).await {
            Ok(AttemptEnd::Complete(total)) => match commit_download(download, hasher, total).await {
                Err(fault) if matches!(fault.cause, Cause::WrongDigest { .. }) => {
                    if let Some(supplier) = download.sole_supplier() {
                        download.report_wrong_content(&supplier, &fault);
                    }
                    download.blame_untrusted_peer();
                    let suspects_peer = !download.untrusted_suppliers().is_empty();
                    if suspects_peer && let Some(chain) = download.sources.chain() {
                        // The tracker must learn of the liar even if this download cannot start over.
                        chain.report_failed_predecessor();
                    }
                    if !(receiver.start_over(Restart::WrongDigest { suspects_peer }) && download.start_over(&fault)) {
                        return Err(fault);
                    }
                    reason_for_restart = Some(fault);
                }
                completed => return completed,
            },
            Ok(AttemptEnd::Retracted(transfer, fault)) => {
                hasher.finish().await?;
                // If a client already has some of the bytes, only the digest can show whether they are really wrong.
                if download.start_over(&fault) {
                    _ = receiver.start_over(Restart::Retracted);
                } else {
                    receiver.record_failure(transfer, fault)
                }
            }
            Err(fault) => {
                // Content with a digest cannot change, so a peer has lied about its bytes or its size.
                if matches!(fault.cause, Cause::Changed { .. }) {
                    download.blame_untrusted_peer();
                }
                if let Some(reason) = reason_for_restart
                    && download.partial.received_len() == 0
                {
                    return Err(reason);
                }
                return Err(fault);
            }
        }
    }
}

/// Writes the file, but closes the responses for as long as they would only keep the uplink from other downloads.
async fn write_while_needed(
    download: &Download,
    receiver: &mut Receiver,
    hasher: &DownloadHasher,
) -> Result<AttemptEnd, Fault> {
    let mut writer = FileWriter::new(download, hasher);
    loop {
        let end = tokio::select! {
            biased;
            end = write_deliveries(download, receiver, &mut writer) => Some(end),
            () = download.wait_until_in_the_way() => None,
            () = download.wait_until_yielding_to_range() => None,
            fault = download.wait_until_abandoned_in_queue() => Some(Err(fault)),
        };
        let written = writer.write_all();
        if let Some(end) = end {
            return end.and_then(|end| written.map(|()| end));
        }
        written?;
        receiver.stop();
        download.wait_while_yielding_to_range().await;
        download.wait_for_reader().await?;
    }
}

async fn write_deliveries(
    download: &Download,
    receiver: &mut Receiver,
    writer: &mut FileWriter<'_>,
) -> Result<AttemptEnd, Fault> {
    let mut has_yielded = false;
    let mut bytes_in_turn = 0;
    loop {
        let chunk = match writer.flush_while_waiting(receiver.next()).await?? {
            Delivery::Chunk(chunk) => chunk,
            Delivery::Opened => {
                writer.write_all()?;
                continue;
            }
            Delivery::Retracted(transfer, fault) => return Ok(AttemptEnd::Retracted(transfer, fault)),
            Delivery::Complete(total) => return Ok(AttemptEnd::Complete(total)),
        };
        if !download.is_current_supplier(&chunk.supplier) {
            writer.write_all()?;
            download.add_supplier(&chunk.supplier, receiver.is_from_current_source(&chunk));
        }
        let count = chunk.bytes.len() as u64;
        writer.push(chunk.at, chunk.bytes)?;
        download.check_minimum_rate();
        bytes_in_turn += count;
        if !std::mem::replace(&mut has_yielded, true) {
            // The download's start is reported only when this function first waits.
            writer.notify_readers();
            tokio::task::yield_now().await;
        } else if bytes_in_turn >= BYTES_PER_TURN_MAX && download.engine.store.writers().has_backlog() {
            bytes_in_turn = 0;
            writer.write_all()?;
            tokio::task::yield_now().await;
        }
        // A holder's bytes do not cross the uplink, which is what the throttle protects.
        if chunk.supplier.block_hashes.is_none() {
            writer.flush_while_waiting(download.wait_for_prefetch_throttle(count)).await?;
        }
        if !download.should_continue() {
            writer.flush_while_waiting(download.wait_for_reader()).await??;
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
    // If the length was unknown, an earlier source may have written bytes beyond the end, which no digest covers.
    if download.partial.received_len() > total {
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
