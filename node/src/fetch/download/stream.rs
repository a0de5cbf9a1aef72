//! Streams content to one client without caching it. Such a stream is used for all content that the node cannot cache,
//! and for a client whose shared download has failed or stalled at another client's server.
//!
//! The stream follows the same rules as a download. It prefers peers to upstream, resumes at another source after a
//! failure, never mixes two versions of a file, and withholds the last bytes until the expected digest matches. A
//! reader that skips the beginning of the content, or stops before its end, gets no digest check.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use imirror_protocol::NodeId;

use super::verifier::StreamVerifier;
use crate::content::Url;
use crate::family::classify_url;
use crate::fault::{Cause, Fault};
use crate::fetch::own_sources::silent_peer_timeout;
use crate::fetch::{Download, DownloadSource};

use crate::rules::{FileVersion, resume};
use crate::store::{PartialObject, run_blocking};
use crate::telemetry::SquidHierarchy;

/// An uncached stream fails only after at least this many consecutive upstream requests have delivered no bytes.
const ATTEMPTS_BEFORE_GIVING_UP_MIN: usize = 2;

/// Size in bytes of each read when the part of a file that is already on disk is hashed, before the rest is streamed
/// without caching.
const HASH_READ_CHUNK_BYTES: u64 = 1024 * 1024;

/// Streams a file from a peer or upstream to one client without caching it. The stream cannot seek backwards, and
/// delivers the same version of the file as its [`Download`].
pub(in crate::fetch) struct UncachedStream {
    download: Arc<Download>,
    /// The peers that have been tried, or `None` if this stream must not use peers.
    tried_peers: Option<BTreeSet<NodeId>>,
    upstreams: Vec<Url>,
    /// Number of upstream requests since the last new byte arrived.
    attempts: usize,
    connection: Option<UncachedStreamSource>,
    /// Bytes that have been received but not yet read.
    buffer: Bytes,
    /// The chunk after `buffer`. If the length is unknown, any chunk may be the last, so each is withheld until the next
    /// one arrives or the digest has been verified.
    withheld: Bytes,
    /// Offset of the first byte of `buffer`.
    position: u64,
    total: Option<u64>,
    /// The digest of everything received so far, or `None` if no check is possible.
    verifier: Option<StreamVerifier>,
    /// Whether this stream adds received bytes to the traffic statistics. False if the stream began as a pass-through
    /// response, because the `server` module counts those bytes.
    counts_bytes: bool,
}

/// An open response from a peer or from upstream.
struct UncachedStreamSource {
    source: DownloadSource,
    /// The requested URL, if the source is upstream.
    url: Option<Url>,
    /// Offset in the file of the next byte in this response. If the server has ignored `Range`, this is lower than the
    /// offset that the client has reached.
    offset: u64,
}

impl UncachedStream {
    /// Creates a stream from an upstream response whose body has not been read yet.
    pub(in crate::fetch) fn from_response(download: Arc<Download>, source: DownloadSource) -> Self {
        let upstreams = download.options.sources.clone();
        let connection = UncachedStreamSource { source, url: upstreams.first().cloned(), offset: 0 };
        let verifier = StreamVerifier::new(download.object_metadata());
        Self { connection: Some(connection), verifier, counts_bytes: false, ..Self::new(download, upstreams, 0) }
    }

    /// Creates an uncached stream that continues at offset `from` with the download's sources, after the content could
    /// not be written to the cache.
    ///
    /// # Errors
    /// No source can deliver the rest. The error is `fault` if no source could even be tried.
    pub(in crate::fetch) async fn after_caching_failure(
        download: &Arc<Download>,
        from: u64,
        fault: Fault,
    ) -> Result<Self, Fault> {
        Self::new(download.clone(), download.options.sources.clone(), from).start(fault).await
    }

    /// Creates an uncached stream that continues at offset `from` with the upstream URLs from the client's own request.
    /// Peers are skipped, because a peer may depend on the same failing server.
    ///
    /// # Errors
    /// As for [`Self::after_caching_failure`].
    pub(in crate::fetch) async fn from_fallback_urls(
        download: &Arc<Download>,
        urls: &[Url],
        from: u64,
        fault: Fault,
    ) -> Result<Self, Fault> {
        Self { tried_peers: None, ..Self::new(download.clone(), urls.to_vec(), from) }.start(fault).await
    }

    fn new(download: Arc<Download>, upstreams: Vec<Url>, position: u64) -> Self {
        Self {
            total: download.partial.total_length(),
            download,
            tried_peers: Some(BTreeSet::new()),
            upstreams,
            attempts: 0,
            connection: None,
            buffer: Bytes::new(),
            withheld: Bytes::new(),
            position,
            verifier: None,
            counts_bytes: true,
        }
    }

    async fn start(mut self, fault: Fault) -> Result<Self, Fault> {
        self.verifier = hash_download_prefix(self.download.partial.clone(), self.position).await;
        self.connect(fault).await?;
        Ok(self)
    }

    pub(in crate::fetch) fn skip_digest_check(&mut self) {
        self.verifier = None;
    }

    /// Returns the lowest offset that can still be read.
    pub(in crate::fetch) fn position(&self) -> u64 {
        self.position
    }

    /// Returns the next bytes of `range`, which must not start before [`Self::position`], or `None` at the end of the
    /// content.
    ///
    /// # Errors
    /// No source can deliver the rest of this version, or the content does not match its digest.
    pub(in crate::fetch) async fn next_chunk(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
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
                    self.attempts = 0;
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
        let Some(UncachedStreamSource { source, offset, .. }) = &mut self.connection else { return Err(ended_early) };
        let telemetry = self.counts_bytes.then_some(&*self.download.fetcher.components().telemetry);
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

    /// Connects to the next source after those received so far. `fault` is the error that ended the previous source.
    async fn connect(&mut self, mut fault: Fault) -> Result<(), Fault> {
        self.connection = None;
        let rest = self.received_end()..self.total.unwrap_or(u64::MAX);
        if let Some(tried) = &mut self.tried_peers
            && let Some(peer) = self.download.request_range_from_untried_peer(rest, tried).await
        {
            let source = DownloadSource::Peer(Box::new(peer));
            self.connection = Some(UncachedStreamSource { source, url: None, offset: self.received_end() });
            return Ok(());
        }
        let usable =
            resumable_upstream_count(self.download.content_version(), self.received_end(), self.upstreams.len());
        while usable > 0 && self.attempts < usable.max(ATTEMPTS_BEFORE_GIVING_UP_MIN) {
            let index = self.attempts % usable;
            self.attempts += 1;
            match self.connect_upstream(index).await {
                Ok(()) => return Ok(()),
                Err(next) => fault = next,
            }
        }
        Err(fault)
    }

    async fn connect_upstream(&mut self, index: usize) -> Result<(), Fault> {
        let (url, version) = (&self.upstreams[index], self.download.content_version());
        // Rely on the `ETag` only if this is certainly the server that sent it, because each mirror has its own entity
        // tags. A download with a digest may have started at any mirror.
        let is_same_source = index == 0 && version.digest.is_none();
        let request = resume::build_resume_request(version, self.received_end(), None, is_same_source);
        // If the digest will not be checked and is not part of the URL, the validators must identify the version.
        let is_identified = self.verifier.is_some() || classify_url(url).digest.is_some();
        let version = FileVersion { digest: version.digest.filter(|_| is_identified), ..version };
        let (response, body_position) = self.download.request_range(url, version, &request, is_same_source).await?;
        self.total = self.total.or(body_position.total);
        let source = DownloadSource::Upstream(Box::new(response));
        self.connection = Some(UncachedStreamSource { source, url: Some(url.clone()), offset: body_position.at });
        Ok(())
    }

    /// Compares the digest of the whole content with the expected digest. After a mismatch, the upstream server is
    /// tried last for later requests, as after a mismatch in a download.
    fn verify_digest(&mut self) -> Result<(), Fault> {
        let Some(verifier) = self.verifier.take() else { return Ok(()) };
        let Err(fault) = verifier.finish(&self.host_or_peer_name()) else { return Ok(()) };
        if let Some(url) = self.connection.take().and_then(|connection| connection.url) {
            self.download.report_wrong_content(&url, &fault);
            if let Some(on_complete) = &self.download.options.on_complete {
                on_complete(Err(&fault));
            }
        }
        Err(fault)
    }

    /// Returns the name of the current source, for error messages.
    fn host_or_peer_name(&self) -> String {
        match &self.connection {
            Some(connection) => connection.source.host_or_peer_name(),
            None => SquidHierarchy::extract_host(&self.download.source_name()).into(),
        }
    }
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
