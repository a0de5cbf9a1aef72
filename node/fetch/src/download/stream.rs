//! Streams content to one client without caching it. Such a stream is used for all content that the node cannot cache,
//! and for a client whose shared download is failing or slow at another client's server.
//!
//! The stream follows the same rules as a download. It prefers peers to upstream, resumes at another source after a
//! failure, never mixes two versions of a file, and withholds the last bytes until the expected digest matches. A
//! reader that skips the beginning of the content, or stops before its end, gets no digest check.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use imirror_base::fault::Fault;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_store::{PartialObject, run_blocking};

use super::connect::{OpenResponse, Supplier};
use super::receiver::{Delivery, Receiver};
use super::verifier::StreamVerifier;
use super::{Download, Sources};

/// Size in bytes of each read when the part of a file that is already on disk is hashed, before the rest is streamed
/// without caching.
const HASH_READ_CHUNK_BYTES: u64 = 1024 * 1024;

/// Streams a file from a peer or upstream to one client without caching it. The stream cannot seek backwards, and
/// delivers the same version of the file as its [`Download`].
pub(super) struct UncachedStream {
    download: Arc<Download>,
    receiver: Receiver,
    /// The supplier of the latest bytes.
    supplier: Option<Arc<Supplier>>,
    /// Whether the whole file so far has come from one response, so that wrong content can be attributed.
    has_one_supplier: bool,
    /// Bytes that have been received but not yet read.
    buffer: Bytes,
    /// The chunk after `buffer`. If the length is unknown, any chunk may be the last, so each is withheld until the
    /// next one arrives or the digest has been verified.
    withheld: Bytes,
    /// Offset of the first byte of `buffer`.
    position: u64,
    total: Option<u64>,
    /// The digest of everything received so far, or `None` if no check is possible.
    verifier: Option<StreamVerifier>,
    /// Whether the client has unverified bytes from an untrusted peer that could not be read again for the digest.
    has_unverifiable_start: bool,
}

impl UncachedStream {
    /// Creates a stream from the original response of `download`.
    pub(super) fn from_response(download: &Arc<Download>, response: OpenResponse) -> Self {
        let mut stream = Self::new(download, sources_for_stream(download), 0, Some(response));
        stream.set_verifier(StreamVerifier::new(download.object_metadata()));
        stream
    }

    /// Creates an uncached stream that continues at offset `from` with the download's sources, after the content could
    /// not be written to the cache.
    ///
    /// # Errors
    /// No source can deliver the rest. The error is `fault` if no source could even be tried.
    pub(super) async fn after_caching_failure(
        download: &Arc<Download>,
        from: u64,
        fault: Fault,
    ) -> Result<Self, Fault> {
        Self::new(download, sources_for_stream(download), from, None).start(fault).await
    }

    /// Creates an uncached stream that continues at offset `from` with the upstream URLs from the client's own request.
    /// Peers are skipped, because a peer may depend on the same failing server.
    ///
    /// # Errors
    /// As for [`Self::after_caching_failure`].
    pub(super) async fn from_fallback_urls(
        download: &Arc<Download>,
        urls: &[Url],
        from: u64,
        fault: Fault,
    ) -> Result<Self, Fault> {
        Self::new(download, Sources::for_stream_from_mirrors(urls.to_vec(), has_digest(download)), from, None)
            .start(fault)
            .await
    }

    fn new(download: &Arc<Download>, sources: Sources, position: u64, response: Option<OpenResponse>) -> Self {
        Self {
            total: download.trusted_total_len(),
            download: download.clone(),
            receiver: Receiver::for_stream(download, sources, position, response),
            supplier: None,
            has_one_supplier: position == 0,
            buffer: Bytes::new(),
            withheld: Bytes::new(),
            position,
            verifier: None,
            has_unverifiable_start: false,
        }
    }

    async fn start(mut self, fault: Fault) -> Result<Self, Fault> {
        let verifier = hash_download_prefix(self.download.partial.clone(), self.position).await;
        self.set_verifier(verifier);
        self.has_unverifiable_start = self.verifier.is_none() && self.download.has_unverified_peer_bytes();
        self.receiver.last_fault = Some(fault);
        // No bytes are lost here, because the first delivery reports only that a source has responded.
        self.receiver.next().await?;
        Ok(self)
    }

    fn set_verifier(&mut self, verifier: Option<StreamVerifier>) {
        // Without a digest check, the validators decide which source may continue. No mirror replaces a file whose URL
        // contains its digest.
        if verifier.is_none() && classify_url(&self.download.object_metadata().url).digest.is_none() {
            self.receiver.disregard_digest();
        }
        self.verifier = verifier;
    }

    pub(super) fn skip_digest_check(&mut self) {
        self.set_verifier(None);
        self.has_unverifiable_start = false;
    }

    /// Returns whether the next read may start at `offset`. The stream cannot seek backwards. If nothing has been read
    /// yet, a new request for a later offset is cheaper than skipping to it.
    pub(super) fn can_continue_at(&self, offset: u64) -> bool {
        let can_skip_ahead = offset > self.position && self.position > 0;
        offset == self.position || can_skip_ahead
    }

    /// Returns the next bytes of `range`, whose start [`Self::can_continue_at`] must accept, or `None` at the end of
    /// the content.
    ///
    /// # Errors
    /// No source can deliver the rest of this version, or the content does not match its digest.
    pub(super) async fn next_chunk(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        if self.has_unverifiable_start {
            return Err(Fault::internal("the start of the file came from a peer, and can no longer be verified"));
        }
        loop {
            self.take_buffered(range.start.saturating_sub(self.position));
            if !self.buffer.is_empty() {
                return Ok(Some(self.take_buffered(range.end - range.start)));
            }
            let Some(chunk) = self.receive().await? else {
                self.verify_digest()?;
                self.buffer = std::mem::take(&mut self.withheld);
                if self.buffer.is_empty() {
                    return Ok(None);
                }
                self.total = Some(self.received_end());
                continue;
            };
            let end = self.received_end() + chunk.len() as u64;
            if let Some(verifier) = &mut self.verifier {
                verifier.update(&chunk);
            }
            self.buffer = std::mem::replace(&mut self.withheld, chunk);
            if self.total == Some(end) {
                self.verify_digest()?;
            }
            if self.buffer.is_empty() && (self.total.is_some() || self.verifier.is_none()) {
                self.buffer = std::mem::take(&mut self.withheld);
            }
        }
    }

    /// Returns the offset of the first byte that has not been received.
    fn received_end(&self) -> u64 {
        self.position + (self.buffer.len() + self.withheld.len()) as u64
    }

    /// Removes up to `max_bytes` bytes from the front of the buffer.
    fn take_buffered(&mut self, max_bytes: u64) -> Bytes {
        let taken = self.buffer.split_to(clamp_to_buffer_length(max_bytes, self.buffer.len()));
        self.position += taken.len() as u64;
        taken
    }

    /// Returns the bytes after those received so far, or `None` at the end of the content.
    async fn receive(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            match self.receiver.next().await? {
                Delivery::Chunk(chunk) => {
                    self.has_one_supplier &=
                        self.supplier.as_ref().is_none_or(|last| Arc::ptr_eq(last, &chunk.supplier));
                    self.supplier = Some(chunk.supplier);
                    return Ok(Some(chunk.bytes));
                }
                Delivery::Opened => {}
                Delivery::Retracted(transfer, fault) => self.receiver.record_failure(transfer, fault),
                Delivery::Complete(total) if total < self.received_end() => return Err(self.receiver.ended_early()),
                Delivery::Complete(_) => return Ok(None),
            }
        }
    }

    /// Compares the digest of the whole content with the expected digest. A mismatch in upstream's content is reported
    /// as for a download.
    fn verify_digest(&mut self) -> Result<(), Fault> {
        let Some(verifier) = self.verifier.take() else { return Ok(()) };
        let supplier = self.supplier.clone().unwrap_or_else(|| self.download.suppliers.lock().current.clone());
        let Err(fault) = verifier.finish(&supplier.host) else { return Ok(()) };
        if supplier.peer.is_none() {
            if self.has_one_supplier {
                self.download.report_wrong_content(&supplier, &fault);
            }
            if let Some(on_complete) = &self.download.options.on_complete {
                on_complete(Err(&fault));
            }
        }
        Err(fault)
    }
}

fn sources_for_stream(download: &Download) -> Sources {
    download.sources.for_stream(has_digest(download), download.engine.trusts_peers)
}

fn has_digest(download: &Download) -> bool {
    download.content_version().digest.is_some()
}

/// Hashes the first `length` bytes of a download. Returns `None` if the download has no expected digest or the bytes
/// cannot be read.
async fn hash_download_prefix(partial: Arc<PartialObject>, length: u64) -> Option<StreamVerifier> {
    let mut verifier = StreamVerifier::new(partial.metadata())?;
    let hash = move || {
        let mut offset = 0;
        while offset < length {
            let chunk = partial.read_bytes(offset..length.min(offset + HASH_READ_CHUNK_BYTES))?;
            verifier.update(&chunk);
            offset += chunk.len() as u64;
        }
        Ok(verifier)
    };
    run_blocking("hash the start of a download", hash).await.ok()
}

fn clamp_to_buffer_length(requested: u64, available: usize) -> usize {
    usize::try_from(requested).map_or(available, |requested| requested.min(available))
}
