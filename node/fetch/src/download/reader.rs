//! Reads a download at the client's own speed while the file is still being written.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::mapping::FileMapping;
use imirror_content::Url;
use imirror_content::rules::reading::ReaderProtections;
use imirror_protocol::download::timeouts;
use imirror_store::run_blocking;
use imirror_upstream::Requester;
use tokio::time::Instant;

use super::stream::UncachedStream;
use super::{Download, Ending, WITHHELD_TAIL_BYTES, is_caching_failure};

/// A cursor over the content of a download. Dropping the cursor tells the download that this reader has left.
///
/// Only the withheld end of the file protects a reader from wrong bytes. A client that needs just a part must therefore
/// wait until the download is complete.
pub struct DownloadReader {
    pub download: Arc<Download>,
    /// A direct stream from a peer or upstream, which this reader uses once the shared download cannot serve it.
    direct_stream: Option<Box<UncachedStream>>,
    /// The upstream URLs at which the reader continues if the download fails.
    fallback_urls: Vec<Url>,
    /// The client's upstream URLs, if the download has other mirrors and the reader may still leave for its own.
    other_mirrors: Vec<Url>,
    /// Whether the reader gets the whole content even if the content does not match its digest.
    accepts_mismatch: bool,
    /// The number of bytes at the end of the file that the reader gets only after the digest check.
    withheld_bytes: u64,
    /// Until this time, the reader gets no bytes unless the download has ended.
    held_back_until: Option<Instant>,
    is_unclaimed: bool,
}

/// Where a reader finds its next bytes.
enum NextBytes {
    File(Range<u64>),
    /// The download is silent, or much slower than this mirror of the client.
    OwnStream(Url),
    EndOfContent,
    Failure(Fault),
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

        let other_mirrors = if protections.has_other_mirror { urls } else { &[] };
        for url in other_mirrors {
            download.add_later_mirror(url);
        }

        let held_back_until = protections.holds_back.then(|| {
            let age = download.engine.clock.now().since(download.started);
            Instant::now() + timeouts::DEADLINE.saturating_sub(age)
        });
        Self {
            download,
            direct_stream,
            fallback_urls: if protections.falls_back { urls.to_vec() } else { Vec::new() },
            other_mirrors: other_mirrors.to_vec(),
            accepts_mismatch: false,
            withheld_bytes: WITHHELD_TAIL_BYTES,
            held_back_until,
            is_unclaimed: false,
        }
    }

    /// Records whether the reader exists only because a client may come. Such a reader keeps the download running, but not
    /// a body of unknown length that may be endless.
    pub fn set_unclaimed(&mut self, is_unclaimed: bool) {
        if std::mem::replace(&mut self.is_unclaimed, is_unclaimed) == is_unclaimed {
            return;
        }
        if is_unclaimed {
            self.download.unclaimed_readers.fetch_add(1, Ordering::Relaxed);
        } else {
            self.download.unclaimed_readers.fetch_sub(1, Ordering::Relaxed);
            self.download.updates.notify_waiters();
        }
    }

    async fn continue_with(&mut self, stream: UncachedStream, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.direct_stream.insert(Box::new(stream)).next_chunk(range).await
    }

    /// Lets the reader receive the whole content despite a digest mismatch, provided that the content comes from one of
    /// `urls`. The client would get the same bytes without a node. Mismatching content is still not cached.
    pub fn accept_digest_mismatch_from(&mut self, urls: &[Url]) {
        let source = self.download.sources.mirrors().first();
        self.accepts_mismatch =
            source.is_some_and(|source| urls.contains(source)) && self.download.source_peer().is_none();
        if self.accepts_mismatch
            && let Some(stream) = &mut self.direct_stream
        {
            stream.skip_digest_check();
        }
    }

    /// Makes the download count as demand of this reader's client, which `requester` describes.
    pub fn register_client(&self, requester: &Requester) {
        if self.other_mirrors.is_empty() {
            self.download.add_client(requester);
        } else {
            self.download.add_waiter(requester);
        }
    }

    /// Returns the memory mapping that the bytes from this reader may point into.
    pub fn memory_mapping(&self) -> Option<&Arc<FileMapping>> {
        self.download.partial.mapping()
    }

    /// Returns the bytes at the start of `range` that are available without waiting, or `None` if there are none.
    pub fn bytes_without_waiting(&self, range: Range<u64>) -> Option<Bytes> {
        if self.direct_stream.is_some() || self.held_back_until.is_some() {
            return None;
        }
        let end = self.download.readable_end_offset(range.start, self.withheld_bytes).min(range.end);
        if end <= range.start {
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
        if let Some(deadline) = self.held_back_until {
            self.download.is_complete_by(deadline).await;
            self.held_back_until = None;
            if let Some(Ending::Failed(fault)) = self.download.ending.get() {
                let fault = fault.clone();
                return Box::pin(self.continue_after_failure(range, needs_memory, fault)).await;
            }
        }

        let arrived = self.wait_for_bytes_and_read(range.clone(), needs_memory).await;
        if self.direct_stream.is_some() {
            return arrived;
        }
        match arrived {
            Ok(bytes) => Ok(bytes),
            Err(fault) => Box::pin(self.continue_after_failure(range, needs_memory, fault)).await,
        }
    }

    async fn wait_for_bytes_and_read(&mut self, range: Range<u64>, needs_memory: bool) -> Result<Option<Bytes>, Fault> {
        loop {
            match self.wait_for_bytes(&range).await {
                NextBytes::File(part) => {
                    return read_received_range(&self.download, part, needs_memory).await.map(Some);
                }
                NextBytes::OwnStream(mirror) => {
                    if let Some(stream) = Box::pin(self.open_own_stream(mirror, range.start)).await {
                        return self.continue_with(stream, range).await;
                    }
                }
                NextBytes::EndOfContent => return Ok(None),
                NextBytes::Failure(fault) => return Err(fault),
            }
        }
    }

    async fn wait_for_bytes(&mut self, range: &Range<u64>) -> NextBytes {
        let download = &self.download;
        let other_mirrors = &self.other_mirrors;
        loop {
            let withheld = self.withheld_bytes;
            let next = download.wait_until(move || find_next_bytes(download, other_mirrors, range, withheld));
            if let Ok(next) = tokio::time::timeout(timeouts::DEADLINE, next).await {
                return next;
            }
            if download.partial.received_len() > range.start && !download.has_all_bytes() {
                self.withheld_bytes = 1;
            }
        }
    }

    /// Opens a stream from the client's own `mirror`, unless the download recovers or ends first. The reader does not try
    /// again if that mirror fails, or is late while the download advances.
    async fn open_own_stream(&mut self, mirror: Url, from: u64) -> Option<UncachedStream> {
        let download = &self.download;
        tracing::info!(url = %download.object_metadata().url, %mirror, from, "a client leaves a silent or slow download");
        let mut mirrors = self.other_mirrors.clone();
        mirrors.sort_by_key(|other| *other != mirror);
        let fault = Fault::internal("the download that this request shares with other clients has stalled");
        let has_recovered = || download.ending.get().is_some() || download.preferable_mirror(&mirrors).is_none();
        let late = async {
            tokio::time::sleep(timeouts::DEADLINE).await;
            download.advances_without_ending().await;
        };
        let stream = tokio::select! {
            biased;
            () = download.wait_until(|| has_recovered().then_some(())) => return None,
            stream = UncachedStream::from_fallback_urls(download, &mirrors, from, fault) => stream.ok(),
            () = late => None,
        };
        self.other_mirrors.clear();
        stream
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
            stream_directly_after_failure(download, &self.fallback_urls, range.start, fault).await?
        } else if !download.is_one_response_of_first_mirror() {
            // A client may get a file with the wrong digest only as its own mirror has it. The download's file is
            // empty, or may combine two sources or two versions. The first mirror must therefore send it again.
            stream_without_digest_check(download, range.start, self.withheld_bytes, fault).await?
        } else {
            let rest = range.start..download.partial.received_len().min(range.end);
            if rest.is_empty() {
                return Ok(None);
            }
            return read_received_range(download, rest, needs_memory).await.map(Some);
        };
        self.continue_with(stream, range).await
    }
}

impl Drop for DownloadReader {
    fn drop(&mut self) {
        self.download.readers.fetch_sub(1, Ordering::Relaxed);
        self.set_unclaimed(false);
        self.download.reader_left.notify_one();
        self.download.updates.notify_waiters();
    }
}

/// Returns where a client of `other_mirrors` finds the start of `range`, or `None` if it must wait.
fn find_next_bytes(download: &Download, other_mirrors: &[Url], range: &Range<u64>, withheld: u64) -> Option<NextBytes> {
    let ending = download.ending.get();
    let end = download.readable_end_offset(range.start, withheld);
    if end > range.start {
        return Some(NextBytes::File(range.start..end.min(range.end)));
    }
    if let Some(ending) = ending {
        return Some(match ending {
            Ending::Complete(_) => NextBytes::EndOfContent,
            Ending::Streamed => {
                NextBytes::Failure(Fault::internal("the file is not stored on this node, and no source is available"))
            }
            Ending::StoreFailed(fault) | Ending::Failed(fault) => NextBytes::Failure(fault.clone()),
        });
    }

    download.preferable_mirror(other_mirrors).cloned().map(NextBytes::OwnStream)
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
    fallback_urls: &[Url],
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
    if fallback_urls.is_empty() {
        return Err(fault);
    }
    UncachedStream::from_fallback_urls(download, fallback_urls, from, fault).await
}

/// Opens a direct, uncached stream from the download's first URL, without a digest check. Returns `fault` if the client
/// may already have received bytes of the download.
async fn stream_without_digest_check(
    download: &Arc<Download>,
    from: u64,
    withheld: u64,
    fault: Fault,
) -> Result<UncachedStream, Fault> {
    if from > 0 && download.partial.total_length().is_none_or(|total| total > withheld) {
        return Err(fault);
    }
    let first = download.sources.mirrors().get(..1).unwrap_or_default();
    let mut stream = UncachedStream::from_fallback_urls(download, first, from, fault).await?;
    stream.skip_digest_check();
    Ok(stream)
}
