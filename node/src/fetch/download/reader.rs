//! Reads a download at the client's own speed while the file is still being written.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use imirror_protocol::download::timeouts;
use tokio::time::Instant;

use super::reader_requests::ReaderRequest;
use super::stream::UncachedStream;
use super::{Download, Ending, WITHHELD_TAIL_BYTES, is_caching_failure};
use crate::content::Url;
use crate::fault::{Cause, Fault};
use crate::os::mapping::FileMapping;
use crate::rules::reading::{FallbackTrigger, ReaderProtections};
use crate::store::run_blocking;

/// A cursor over the content of a download. Dropping the cursor tells the download that this reader has left.
pub struct DownloadReader {
    pub download: Arc<Download>,
    /// A direct stream from a peer or upstream, which this reader uses once the shared download cannot serve it.
    direct_stream: Option<Box<UncachedStream>>,
    fallback_sources: Option<ClientFallbackSources>,
    /// Whether the reader gets the whole content even if the content does not match its digest.
    accepts_mismatch: bool,
    /// Until this time, the reader gets no bytes unless the download has ended.
    held_back_until: Option<Instant>,
    /// Set if the client reads only a part of the file, which withholding the file's last bytes does not protect. The
    /// value has the upstream URLs from the client's request.
    urls_for_partial_read: Option<Vec<Url>>,
    /// Whether the client's range may stop before the end of the file. Such a client waits for the digest check if the
    /// mirror may have replaced the file.
    may_skip_end: bool,
}

/// The upstream URLs from a client's own request. They are tried if the client shares a download from another client's
/// server and that download fails, stalls or is much slower.
struct ClientFallbackSources {
    urls: Vec<Url>,
    /// `urls` are tried if the download receives nothing for this long.
    timeout: Duration,
    /// The number of received bytes and the time when the download was last seen to advance.
    checkpoint: (u64, Instant),
    /// Whether the download compares `urls` with its source on behalf of this client.
    is_compared: bool,
}

impl ClientFallbackSources {
    /// Returns true once if the client's own server is much faster than the download, and cannot complete it.
    fn take_faster_verdict(&mut self, download: &Download) -> bool {
        let is_faster =
            self.is_compared && download.unshareable_mirrors.lock().iter().any(|url| self.urls.contains(url));
        self.is_compared &= !is_faster;
        is_faster
    }

    /// Waits until the download has stalled or the client's own server has proved faster, and returns true in the latter
    /// case.
    async fn wait_until_stalled_or_outrun(&mut self, download: &Download) -> bool {
        while !self.take_faster_verdict(download) {
            if tokio::time::timeout_at(self.checkpoint.1 + self.timeout, self.wait_for_progress(download))
                .await
                .is_err()
            {
                return false;
            }
            if download.has_all_bytes() || download.ending.get().is_some() {
                return std::future::pending().await;
            }
            self.restart_measurement(download);
        }
        true
    }

    /// Waits until the download has advanced since the checkpoint, or has ended.
    async fn wait_for_progress(&self, download: &Download) {
        let has_advanced = || download.partial.received_byte_count() != self.checkpoint.0;
        download
            .wait_until(|| {
                (has_advanced() || download.has_all_bytes() || download.ending.get().is_some()).then_some(())
            })
            .await;
    }

    fn restart_measurement(&mut self, download: &Download) {
        self.checkpoint = (download.partial.received_byte_count(), Instant::now());
    }
}

impl DownloadReader {
    /// Creates a reader with `protections`. `urls` are the upstream URLs from the client's request.
    pub(super) fn new(download: Arc<Download>, protections: ReaderProtections, urls: &[Url]) -> Self {
        download.readers.fetch_add(1, Ordering::Relaxed);
        download.had_readers.store(true, Ordering::Relaxed);
        // Wake the download, because some downloads pause while no client reads them.
        download.updates.notify_waiters();
        let response = download.unread_response.lock().take();
        let direct_stream = response.map(|response| Box::new(UncachedStream::from_response(&download, response)));
        let fallback_sources = protections.fallback.zip(urls.first()).map(|(trigger, url)| {
            let timeout = match trigger {
                FallbackTrigger::SlowServer | FallbackTrigger::SilentServer => timeouts::OTHER_CLIENTS_MIRROR,
                FallbackTrigger::SilentPeer => timeouts::WAITING_RELAY,
            };
            let is_compared = trigger == FallbackTrigger::SlowServer && !download.sources.is_comparable(url);
            if is_compared {
                urls.iter().for_each(|url| download.reader_requests.add(ReaderRequest::Mirror(url.clone())));
            }
            let checkpoint = (download.partial.received_byte_count(), Instant::now());
            ClientFallbackSources { urls: urls.to_vec(), timeout, checkpoint, is_compared }
        });
        let held_back_until = protections.holds_back.then(|| {
            let age = download.engine.clock.now().since(download.started);
            Instant::now() + timeouts::UNTRUSTED_COPY.saturating_sub(age)
        });
        let urls_for_partial_read = protections.reads_only_part.then(|| urls.to_vec());
        Self {
            download,
            direct_stream,
            fallback_sources,
            accepts_mismatch: false,
            held_back_until,
            urls_for_partial_read,
            may_skip_end: protections.may_skip_end,
        }
    }

    fn must_withhold_all_bytes(&self) -> bool {
        if self.urls_for_partial_read.is_some() && self.download.has_unverified_peer_bytes() {
            return true;
        }
        self.may_skip_end && self.download.may_mix_versions()
    }

    /// Returns the next bytes of `range` once the download has been verified, or else from the client's own server.
    async fn next_verified_chunk(&mut self, range: Range<u64>, needs_memory: bool) -> Result<Option<Bytes>, Fault> {
        self.download.wait_for_completion().await;
        if self.download.committed_cache_entry().is_some() {
            return wait_for_bytes_and_read(&self.download, range, needs_memory).await;
        }
        // The mirror may have replaced the file, so a new request could add bytes of another version to the response.
        if let Some(Ending::Failed(fault)) = self.download.ending.get()
            && self.download.may_mix_versions()
        {
            return Err(fault.clone());
        }
        let urls = self.urls_for_partial_read.as_deref().unwrap_or_default();
        let fault = Fault::internal("the download could not be verified, and upstream did not send the range");
        let mut stream = UncachedStream::from_fallback_urls(&self.download, urls, range.start, fault).await?;
        // A digest check would include the download's own bytes before the range, which may be wrong.
        stream.skip_digest_check();
        self.direct_stream.insert(Box::new(stream)).next_chunk(range).await
    }

    /// Lets the reader receive the whole content despite a digest mismatch, provided that the content comes from one of
    /// `urls`. The client would get the same bytes without a node. Mismatching content is still not cached.
    pub(crate) fn accept_digest_mismatch_from(&mut self, urls: &[Url]) {
        let source = self.download.sources.mirrors().first();
        self.accepts_mismatch =
            source.is_some_and(|source| urls.contains(source)) && self.download.source_peer().is_none();
        if self.accepts_mismatch
            && let Some(stream) = &mut self.direct_stream
        {
            stream.skip_digest_check();
        }
    }

    /// Returns the memory mapping that the bytes from this reader may point into.
    pub fn memory_mapping(&self) -> Option<&Arc<FileMapping>> {
        self.download.partial.mapping()
    }

    /// Returns the bytes at the start of `range` that are available without waiting, or `None` if there are none.
    pub fn bytes_without_waiting(&self, range: Range<u64>) -> Option<Bytes> {
        if self.direct_stream.is_some() || self.held_back_until.is_some() || self.must_withhold_all_bytes() {
            return None;
        }
        let end = self.download.readable_end_offset(range.start).min(range.end);
        if end <= range.start || self.must_withhold_all_bytes() {
            return None;
        }
        self.download.partial.try_read_bytes(range.start..end)
    }

    /// Waits for the next bytes of `range`. Returns `None` at the end of the content.
    pub async fn next_chunk(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_chunk_with_fallback(range, false).await
    }

    /// Like `next_chunk`, for a caller that reads the bytes itself instead of passing them to `sendfile`.
    pub async fn next_chunk_in_memory(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_chunk_with_fallback(range, true).await
    }

    async fn next_chunk_with_fallback(
        &mut self,
        range: Range<u64>,
        needs_memory: bool,
    ) -> Result<Option<Bytes>, Fault> {
        self.direct_stream.take_if(|stream| !stream.can_continue_at(range.start));
        if let Some(stream) = &mut self.direct_stream {
            return stream.next_chunk(range).await;
        }
        if self.must_withhold_all_bytes() {
            return Box::pin(self.next_verified_chunk(range, needs_memory)).await;
        }
        if let Some(deadline) = self.held_back_until {
            let _ = tokio::time::timeout_at(deadline, self.download.wait_for_completion()).await;
            self.held_back_until = None;
            if let Some(Ending::Failed(fault)) = self.download.ending.get() {
                let fault = fault.clone();
                return Box::pin(self.continue_after_failure(range, needs_memory, fault)).await;
            }
        }
        let arrived = loop {
            let download = &self.download;
            let read = wait_for_bytes_and_read(&self.download, range.clone(), needs_memory);
            let Some(fallback) = &mut self.fallback_sources else { break read.await };
            let is_outrun = tokio::select! {
                biased;
                arrived = read => break arrived,
                is_outrun = fallback.wait_until_stalled_or_outrun(download) => is_outrun,
            };
            let stalled = Fault::internal("the download that this request shares with other clients has stalled");
            let own = Box::pin(UncachedStream::from_fallback_urls(download, &fallback.urls, range.start, stalled));
            // The client's own server may be no better, so return to the download if it recovers first.
            let stream = tokio::select! {
                biased;
                stream = own => stream,
                () = fallback.wait_for_progress(download), if !is_outrun => continue,
            };
            match stream {
                Ok(stream) => return self.direct_stream.insert(Box::new(stream)).next_chunk(range).await,
                Err(_) => fallback.restart_measurement(download),
            }
        };
        // The download may have switched to a peer while this reader was waiting.
        if self.must_withhold_all_bytes() {
            return Box::pin(self.next_verified_chunk(range, needs_memory)).await;
        }
        match arrived {
            Ok(bytes) => Ok(bytes),
            Err(fault) => Box::pin(self.continue_after_failure(range, needs_memory, fault)).await,
        }
    }

    /// Returns the next bytes of `range` after the shared download has ended with `fault`, if there is a way.
    async fn continue_after_failure(
        &mut self,
        range: Range<u64>,
        needs_memory: bool,
        fault: Fault,
    ) -> Result<Option<Bytes>, Fault> {
        let download = &self.download;
        let accepts_mismatch = self.accepts_mismatch && !download.has_unverified_peer_bytes();
        let is_accepted_mismatch = accepts_mismatch && matches!(fault.cause, Cause::WrongDigest { .. });
        let stream = if !is_accepted_mismatch {
            stream_directly_after_failure(download, self.fallback_sources.as_ref(), range.start, fault).await?
        } else if download.has_changed_mirror.load(Ordering::Relaxed) || download.may_mix_versions() {
            // A client may get a file with the wrong digest only as its own mirror has it. This download may combine
            // two mirrors or two versions, so stream the file from the first mirror again.
            stream_without_digest_check(download, range.start, fault).await?
        } else {
            let rest = range.start..download.partial.end_of_received_data_at(range.start).min(range.end);
            if rest.is_empty() {
                return Ok(None);
            }
            return read_received_range(download, rest, needs_memory).await.map(Some);
        };
        self.direct_stream.insert(Box::new(stream)).next_chunk(range).await
    }
}

impl Drop for DownloadReader {
    fn drop(&mut self) {
        self.download.readers.fetch_sub(1, Ordering::Relaxed);
        self.download.updates.notify_waiters();
    }
}

async fn wait_for_bytes_and_read(
    download: &Download,
    range: Range<u64>,
    needs_memory: bool,
) -> Result<Option<Bytes>, Fault> {
    let end = download.wait_until(|| {
        let ending = download.ending.get();
        let end = download.readable_end_offset(range.start);
        if end > range.start {
            return Some(Ok(Some(end)));
        }
        match ending {
            Some(Ending::Complete(_)) => Some(Ok(None)),
            Some(Ending::Streamed) => {
                Some(Err(Fault::internal("the file is not stored on this node, and no source is available")))
            }
            Some(Ending::StoreFailed(fault) | Ending::Failed(fault)) => Some(Err(fault.clone())),
            None => {
                download.request_early(range.clone());
                None
            }
        }
    });
    match end.await? {
        Some(end) => read_received_range(download, range.start..end.min(range.end), needs_memory).await.map(Some),
        None => Ok(None),
    }
}

pub(super) async fn read_received_range(
    download: &Download,
    range: Range<u64>,
    needs_memory: bool,
) -> Result<Bytes, Fault> {
    let partial = download.partial.clone();
    let available =
        if needs_memory { partial.bytes_if_in_memory(range.clone()) } else { partial.try_read_bytes(range.clone()) };
    if let Some(bytes) = available {
        return Ok(bytes);
    }
    run_blocking("read a growing file", move || partial.read_bytes(range)).await
}

/// Opens a direct, uncached stream for the rest of a download that has ended with `fault`. Returns the error if such a
/// stream cannot help.
async fn stream_directly_after_failure(
    download: &Arc<Download>,
    fallback: Option<&ClientFallbackSources>,
    from: u64,
    mut fault: Fault,
) -> Result<UncachedStream, Fault> {
    // After a digest mismatch, any byte that the reader has already received may be wrong.
    if from > 0 && matches!(fault.cause, Cause::WrongDigest { .. }) {
        return Err(fault);
    }
    // Replication tries no second source unless a client is reading, and this client may have joined after that check.
    if download.could_not_be_cached() || is_caching_failure(&fault) || download.destination.is_replica() {
        match UncachedStream::after_caching_failure(download, from, fault).await {
            Ok(stream) => return Ok(stream),
            Err(next) => fault = next,
        }
    }
    match fallback {
        Some(fallback) => UncachedStream::from_fallback_urls(download, &fallback.urls, from, fault).await,
        None => Err(fault),
    }
}

/// Opens a direct, uncached stream from the download's first URL, without a digest check. Returns `fault` if the client
/// may already have received bytes of the download.
async fn stream_without_digest_check(
    download: &Arc<Download>,
    from: u64,
    fault: Fault,
) -> Result<UncachedStream, Fault> {
    if from > 0 && download.partial.total_length().is_none_or(|total| total > WITHHELD_TAIL_BYTES) {
        return Err(fault);
    }
    let first = download.sources.mirrors().get(..1).unwrap_or_default();
    let mut stream = UncachedStream::from_fallback_urls(download, first, from, fault).await?;
    stream.skip_digest_check();
    Ok(stream)
}
