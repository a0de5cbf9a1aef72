//! Completes a silent or slow download from a mirror that a later client has named.
//!
//! Any client can name a mirror, so that mirror's bytes reach the download only after the whole file has matched its
//! digest. Until then they go to a temporary file, which only the clients of that mirror read. The download continues
//! with its own source meanwhile, and the scheduler cancels the rest if that source recovers.

use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::OnceCell;

use super::stream::UncachedStream;
use super::{Download, is_caching_failure};
use crate::content::{KeyHash, Url};
use crate::fault::{Cause, Fault};
use crate::os::entropy;
use crate::store::{BYTES_PER_WRITE_MAX, NewObjectMetadata, PartialObject, WritePurpose, run_blocking};

/// The end of a file, as one mirror sends it.
pub(super) struct Rest {
    /// The part of the download's file that this rest covers.
    range: Range<u64>,
    file: Arc<PartialObject>,
    /// Whether the received bytes equal those of the download's file, once that is known.
    matches_download: OnceCell<bool>,
}

/// What a download offers to the clients of one mirror.
#[derive(Clone)]
pub(super) enum RestState {
    /// The rest exists for as long as it is arriving, or a client has read from it.
    Shared(Weak<Rest>),
    /// The rest cannot be stored or verified, so each client needs a stream of its own.
    Unshareable,
}

/// A step in the transfer of a rest.
pub(super) enum RestProgress {
    /// This many further bytes have arrived.
    Received(u64),
    /// The download's file has all its bytes, and this length.
    Complete(u64),
}

impl Rest {
    /// Returns the start of `range` as far as it has arrived. The file's last byte comes only from the verified download.
    pub(super) fn readable_part(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let end = self.received_end().min(self.range.end.saturating_sub(1)).min(range.end);
        let end = end.min(range.start.saturating_add(BYTES_PER_WRITE_MAX as u64));
        if (self.range.start..end).contains(&range.start) { Some(range.start..end) } else { None }
    }

    /// Reads a range that [`Self::readable_part`] has returned.
    pub(super) async fn read(self: Arc<Self>, range: Range<u64>) -> Result<Bytes, Fault> {
        run_blocking("read the rest of a download", move || self.read_blocking(range)).await
    }

    /// Returns whether the bytes that clients may have read equal those of `download`, which must have ended.
    pub(super) async fn agrees_with(self: &Arc<Self>, download: &Download) -> bool {
        let rest = self.clone();
        let shared = download.partial.clone();
        let compare = move || {
            for piece in rest.received_pieces() {
                if rest.read_blocking(piece.clone())? != shared.read_bytes(piece)? {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        let comparison = || async { run_blocking("compare the rest of a download", compare).await.unwrap_or(false) };
        *self.matches_download.get_or_init(comparison).await
    }

    fn received_end(&self) -> u64 {
        self.range.start + self.file.end_of_received_data_at(0)
    }

    fn received_pieces(&self) -> impl Iterator<Item = Range<u64>> {
        let end = self.received_end();
        let starts = (self.range.start..end).step_by(BYTES_PER_WRITE_MAX);
        starts.map(move |start| start..end.min(start + BYTES_PER_WRITE_MAX as u64))
    }

    fn read_blocking(&self, range: Range<u64>) -> Result<Bytes, Fault> {
        self.file.read_bytes(range.start - self.range.start..range.end - self.range.start)
    }
}

/// Receives a [`Rest`] for a download.
pub(super) struct RestTransfer {
    download: Arc<Download>,
    mirror: Url,
    /// `None` until the mirror has responded.
    response: Option<(UncachedStream, Arc<Rest>)>,
}

impl RestTransfer {
    /// Returns the steps of the transfer. The caller must drop the stream once the file is complete, or after an error.
    pub(super) fn run(download: Arc<Download>, mirror: Url) -> impl Stream<Item = Result<RestProgress, Fault>> {
        stream::unfold(Box::new(Self { download, mirror, response: None }), |mut transfer| async move {
            let progress = transfer.advance().await;
            if let Err(fault) = &progress
                && (is_caching_failure(fault) || matches!(fault.cause, Cause::WrongDigest { .. }))
            {
                transfer.publish(RestState::Unshareable);
            }
            Some((progress, transfer))
        })
    }

    async fn advance(&mut self) -> Result<RestProgress, Fault> {
        let Some((stream, rest)) = &mut self.response else {
            self.response = Some(self.open().await?);
            return Ok(RestProgress::Received(0));
        };
        let download = &self.download;

        let offset = rest.received_end();
        if let Some(chunk) = stream.next_chunk(offset..u64::MAX).await? {
            rest.file.write_at(offset - rest.range.start, &chunk)?;
            download.updates.notify_waiters();
            return Ok(RestProgress::Received(chunk.len() as u64));
        }

        // The file is about to have bytes from a second source.
        download.suppliers.lock().are_several = true;
        // The stream has verified the digest. Nothing below awaits, so the download cannot start over halfway through.
        download.partial.keep();
        let mut is_all_new = true;
        for piece in rest.received_pieces() {
            is_all_new &= download.partial.write_at(piece.start, &rest.read_blocking(piece)?)?;
            download.updates.notify_waiters();
        }
        if is_all_new {
            let _ = rest.matches_download.set(true);
        }

        let url = &download.object_metadata().url;
        tracing::info!(%url, source = %self.mirror, "completed a download from a later client's mirror");
        Ok(RestProgress::Complete(rest.range.end))
    }

    async fn open(&mut self) -> Result<(UncachedStream, Arc<Rest>), Fault> {
        let download = self.download.clone();
        let has_strong_digest = download.content_version().digest.is_some_and(|it| it.is_collision_resistant());
        let total = if has_strong_digest { download.trusted_total_len() } else { None };
        let Some(total) = total else { return Err(self.give_up_sharing()) };

        let start = download.partial.end_of_received_data_at(0);
        let no_response = Fault::internal("a later client's mirror did not send the rest of the file");
        let mirrors = std::slice::from_ref(&self.mirror);
        let stream = UncachedStream::from_fallback_urls(&download, mirrors, start, no_response).await?;
        if !stream.checks_digest() {
            return Err(self.give_up_sharing());
        }

        let file = create_temporary_file(&download, total.saturating_sub(start)).await?;
        let rest = Arc::new(Rest { range: start..total, file, matches_download: OnceCell::new() });
        self.publish(RestState::Shared(Arc::downgrade(&rest)));
        Ok((stream, rest))
    }

    fn give_up_sharing(&self) -> Fault {
        self.publish(RestState::Unshareable);
        Fault::internal("the rest of the file cannot be verified")
    }

    fn publish(&self, state: RestState) {
        self.download.rests.lock().insert(self.mirror.key_hash(), state);
        self.download.updates.notify_waiters();
    }
}

async fn create_temporary_file(download: &Download, length: u64) -> Result<Arc<PartialObject>, Fault> {
    let NewObjectMetadata { url, class, head, .. } = download.object_metadata();
    // A file with the key of the download, or of an earlier rest, would replace that file.
    let key = KeyHash::of(&entropy::random_bytes());
    let metadata = NewObjectMetadata::new(url.clone(), key, *class, head.clone(), Some(length));
    let store = download.engine.store.clone();
    run_blocking("create a temporary file", move || store.begin_download(metadata, WritePurpose::Temporary)).await
}
