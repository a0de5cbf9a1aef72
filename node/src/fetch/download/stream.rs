//! Streams content to one client without caching it. Such a stream is used for all content that the node cannot cache,
//! and for a client whose shared download has failed or stalled at another client's server.
//!
//! The stream follows the same rules as a download. It prefers peers to upstream, resumes at another source after a
//! failure, never mixes two versions of a file, and withholds the last bytes until the expected digest matches. A
//! reader that skips the beginning of the content, or stops before its end, gets no digest check.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::connect::OpenResponse;
use super::sources::{PeerScope, Source};
use super::timeouts::silent_peer_timeout;
use super::verifier::StreamVerifier;
use super::{Download, DownloadSource, Sources};
use crate::content::Url;
use crate::family::classify_url;
use crate::fault::{Cause, Fault};
use crate::rules::{FileVersion, resume};
use crate::store::{PartialObject, run_blocking};

/// Size in bytes of each read when the part of a file that is already on disk is hashed, before the rest is streamed
/// without caching.
const HASH_READ_CHUNK_BYTES: u64 = 1024 * 1024;

/// Streams a file from a peer or upstream to one client without caching it. The stream cannot seek backwards, and
/// delivers the same version of the file as its [`Download`].
pub(super) struct UncachedStream {
    download: Arc<Download>,
    sources: Sources,
    /// The current response. Its `position.at` is the offset of its next byte, which is lower than the offset that the
    /// client has reached if the server has ignored `Range`.
    connection: Option<OpenResponse>,
    /// Whether all bytes so far have come from the current response, so that wrong content can be attributed.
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
    /// Whether this stream adds received bytes to the traffic statistics. False if the stream began as a pass-through
    /// response, because the `server` module counts those bytes.
    counts_bytes: bool,
}

impl UncachedStream {
    /// Creates a stream from the original response of `download`.
    pub(super) fn from_response(download: &Arc<Download>, response: OpenResponse) -> Self {
        Self {
            counts_bytes: response.supplier.peer.is_some(),
            connection: Some(response),
            has_one_supplier: true,
            verifier: StreamVerifier::new(download.object_metadata()),
            ..Self::new(download, sources_for_stream(download), 0)
        }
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
        Self::new(download, sources_for_stream(download), from).start(fault).await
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
        Self::new(download, Sources::for_stream_from_mirrors(urls.to_vec(), has_digest(download)), from)
            .start(fault)
            .await
    }

    fn new(download: &Arc<Download>, sources: Sources, position: u64) -> Self {
        Self {
            total: download.trusted_total_len(),
            download: download.clone(),
            sources,
            connection: None,
            has_one_supplier: false,
            buffer: Bytes::new(),
            withheld: Bytes::new(),
            position,
            verifier: None,
            has_unverifiable_start: false,
            counts_bytes: true,
        }
    }

    async fn start(mut self, fault: Fault) -> Result<Self, Fault> {
        self.verifier = hash_download_prefix(self.download.partial.clone(), self.position).await;
        self.has_unverifiable_start = self.verifier.is_none() && self.download.has_unverified_peer_bytes();
        self.connect(fault).await?;
        Ok(self)
    }

    /// Returns whether the stream will fail before its last bytes if the whole file does not match its digest.
    pub(super) fn checks_digest(&self) -> bool {
        self.verifier.is_some()
    }

    pub(super) fn skip_digest_check(&mut self) {
        (self.verifier, self.has_unverifiable_start) = (None, false);
    }

    /// Returns whether the next read may start at `offset`. The stream cannot seek backwards. If nothing has been read
    /// yet, a new request for a later offset is cheaper than skipping to it.
    pub(super) fn can_continue_at(&self, offset: u64) -> bool {
        offset == self.position || offset > self.position && self.position > 0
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
            if self.total.is_some_and(|total| end > total) {
                return Err(Fault::malformed_response(self.host_or_peer_name(), "received more bytes than announced"));
            }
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

    /// Receives the bytes after those received so far, and changes to another source whenever one fails.
    async fn receive(&mut self) -> Result<Option<Bytes>, Fault> {
        while self.total.is_none_or(|total| self.received_end() < total) {
            match self.receive_from_connection().await {
                Ok(chunk) => {
                    self.sources.record_progress();
                    return Ok(chunk);
                }
                Err(fault) => self.connect(fault).await?,
            }
        }
        Ok(None)
    }

    async fn receive_from_connection(&mut self) -> Result<Option<Bytes>, Fault> {
        let host = self.host_or_peer_name().into();
        let ended_early = Fault::new(Cause::Truncated { host, detail: "the rest of the file did not arrive".into() });
        let received_end = self.received_end();
        let Some(connection) = &mut self.connection else { return Err(ended_early) };
        let (source, offset) = (&mut connection.body, &mut connection.position.at);
        let telemetry = self.counts_bytes.then_some(&*self.download.engine.telemetry);
        loop {
            let chunk = match source {
                // Limit the wait for a peer. A peer whose own download has stalled keeps reporting that it is waiting,
                // so the connection would not time out for a long time.
                DownloadSource::Peer(_) => {
                    let timeout = silent_peer_timeout(&self.download.object_metadata().url);
                    tokio::time::timeout(timeout, source.next_chunk(telemetry))
                        .await
                        .map_err(|_| ended_early.clone())??
                }
                DownloadSource::Upstream(_) => source.next_chunk(telemetry).await?,
            };
            let Some(mut chunk) = chunk else {
                return if self.total.is_none() && *offset >= received_end { Ok(None) } else { Err(ended_early) };
            };
            let overlap = clamp_to_buffer_length(received_end.saturating_sub(*offset), chunk.len());
            *offset += chunk.len() as u64;
            chunk.advance(overlap);
            if !chunk.is_empty() {
                return Ok(Some(chunk));
            }
        }
    }

    /// Requests the bytes after those received so far from the next source. `fault` is the error that ended the
    /// previous source.
    async fn connect(&mut self, mut fault: Fault) -> Result<(), Fault> {
        self.connection = None;
        let (download, rest) = (&self.download, self.received_end()..self.total.unwrap_or(u64::MAX));
        let (version, url) = (download.content_version(), &download.object_metadata().url);
        let usable_mirrors = resumable_upstream_count(version, rest.start, self.sources.mirrors().len());
        // If the digest will not be checked and is not part of the URL, the validators must identify the version.
        let is_identified = self.verifier.is_some() || classify_url(url).digest.is_some();
        let total = version.total.filter(|_| download.has_reliable_length);
        let version = FileVersion { digest: version.digest.filter(|_| is_identified), total, ..version };
        // Try the peer that supplies the download first, because gossip may not have reported its copy yet.
        let search =
            self.sources.search(&download.engine.site, PeerScope::Anywhere, [download.cache_key(), url.key_hash()]);
        let mut search = search.starting_with(download.current_peer_candidate()).with_usable_mirrors(usable_mirrors);
        while let Some(source) = search.next_source().await {
            match (download.open_range(&source, &rest, version).await, source) {
                (Ok(response), _) => {
                    self.total = self.total.or(response.position.total);
                    (self.connection, self.has_one_supplier) = (Some(response), rest.start == 0);
                    return Ok(());
                }
                (Err(next), Source::Upstream(_)) => fault = next,
                (Err(_), Source::Peer(_)) => {}
            }
        }
        Err(fault)
    }

    /// Compares the digest of the whole content with the expected digest. A mismatch in upstream's content is reported
    /// as for a download.
    fn verify_digest(&mut self) -> Result<(), Fault> {
        let Some(verifier) = self.verifier.take() else { return Ok(()) };
        let Err(fault) = verifier.finish(&self.host_or_peer_name()) else { return Ok(()) };
        if let Some(connection) = self.connection.take().filter(|connection| connection.supplier.peer.is_none()) {
            if self.has_one_supplier {
                self.download.report_wrong_content(&connection.supplier, &fault);
            }
            if let Some(on_complete) = &self.download.options.on_complete {
                on_complete(Err(&fault));
            }
        }
        Err(fault)
    }

    /// Returns the name of the current source, for error messages.
    fn host_or_peer_name(&self) -> String {
        match &self.connection {
            Some(connection) => connection.supplier.host.to_string(),
            None => self.download.source_host().to_string(),
        }
    }
}

/// Returns the download's sources without untrusted peers, whose bytes a stream cannot hold back until they are verified.
fn sources_for_stream(download: &Download) -> Sources {
    match download.engine.trusts_peers {
        false => Sources::for_stream_from_mirrors(download.sources.mirrors().to_vec(), has_digest(download)),
        true => download.sources.for_stream(has_digest(download)),
    }
}

fn has_digest(download: &Download) -> bool {
    download.content_version().digest.is_some()
}

/// Returns how many of the `count` upstream URLs can be used to resume an uncached stream at `position`. With a digest,
/// or at the start of the file, all can. Otherwise only the first URL can, and only if a strong validator shows that
/// the file has not changed.
fn resumable_upstream_count(version: FileVersion<'_>, position: u64, count: usize) -> usize {
    if position == 0 || version.digest.is_some() {
        count
    } else {
        count.min(usize::from(resume::strong_validator(version.headers).is_some()))
    }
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

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use http::header::ETAG;

    use super::*;
    use crate::content::Digest;

    #[test]
    fn resuming_needs_a_digest_or_a_strong_validator() {
        let digest = Digest::from_hex_by_length(&"0".repeat(64)).unwrap();
        let (bare, tagged) = (HeaderMap::new(), HeaderMap::from_iter([(ETAG, "\"a\"".parse().unwrap())]));
        let usable = |headers, digest, position| {
            resumable_upstream_count(FileVersion { headers, total: Some(9), digest }, position, 3)
        };
        assert_eq!(usable(&bare, None, 0), 3);
        assert_eq!(usable(&bare, None, 1), 0);
        assert_eq!(usable(&tagged, None, 1), 1);
        assert_eq!(usable(&bare, Some(&digest), 1), 3);
    }
}
