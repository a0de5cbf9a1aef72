//! Reads a download at the client's own speed while the file is still being written.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::own_sources::{UNRELATED_SOURCE_TIMEOUT, silent_peer_timeout};
use super::relay::Relay;
use super::{Download, DownloadSource, HELD_BACK_BYTES};
use crate::content::Url;
use crate::fault::{Cause, ErrorSource, Fault};
use crate::os::mapping::Mapping;
use crate::store::run_blocking;

/// A cursor over the content of a download. Dropping the cursor tells the download that this reader has left.
pub struct DownloadReader {
    pub download: Arc<Download>,
    /// A direct stream from a peer or upstream, which this reader uses once the shared download cannot serve it.
    relay: Option<Box<Relay>>,
    own_sources: Option<ClientFallbackSources>,
    /// Whether the reader gets the whole content even if the content does not match its digest.
    accepts_mismatch: bool,
}

/// A client's own upstream URLs, for when the download depends on a server that the client did not name.
struct ClientFallbackSources {
    urls: Vec<Url>,
    /// How long the download can go without progress before `urls` are tried.
    timeout: Duration,
}

impl DownloadReader {
    pub(super) fn new(download: Arc<Download>) -> Self {
        download.readers.fetch_add(1, Ordering::Relaxed);
        download.had_readers.store(true, Ordering::Relaxed);
        // The download may be paused until a reader arrives.
        download.updates.notify_waiters();
        Self { download, relay: None, own_sources: None, accepts_mismatch: false }
    }

    pub(super) fn from_response(download: Arc<Download>, source: DownloadSource) -> Self {
        let mut reader = Self::new(download.clone());
        reader.relay = Some(Box::new(Relay::from_response(download, source)));
        reader
    }

    /// Lets the reader continue from `urls` if the download fails or stalls at another client's source. This requires
    /// a digest, because nothing else shows that two servers have the same content.
    pub fn with_own_sources(mut self, urls: &[Url]) -> Self {
        let download = &self.download;
        let timeout = match urls.first().filter(|_| download.plan().has_exact_digest()) {
            Some(url) if !download.options.sources.contains(url) => UNRELATED_SOURCE_TIMEOUT,
            Some(url) if download.peer().is_some() && download.expected_object().is_none() => silent_peer_timeout(url),
            _ => return self,
        };
        self.own_sources = Some(ClientFallbackSources { urls: urls.to_vec(), timeout });
        self
    }

    /// Lets the reader receive the whole content despite a digest mismatch, provided that the content comes from one of
    /// `urls`. The client would get the same bytes without a node. Mismatching content is still not cached.
    pub(crate) fn accept_mismatch_from(&mut self, urls: &[Url]) {
        let source = self.download.options.sources.first().filter(|_| self.download.peer().is_none());
        self.accepts_mismatch = source.is_some_and(|source| urls.contains(source));
        if let Some(relay) = self.relay.as_mut().filter(|_| self.accepts_mismatch) {
            relay.skip_digest_check();
        }
    }

    /// Returns the memory mapping that the bytes from this reader may point into.
    pub fn mapping(&self) -> Option<&Arc<Mapping>> {
        self.download.partial.mapping()
    }

    /// Returns the bytes at the start of `range` that are available without waiting, or `None` if there are none.
    pub fn ready_bytes(&self, range: Range<u64>) -> Option<Bytes> {
        if self.relay.is_some() {
            return None;
        }
        let end = self.download.readable_end_offset(range.start).min(range.end);
        if end <= range.start {
            return None;
        }
        self.download.partial.ready_bytes(range.start..end)
    }

    /// Waits for the next bytes of `range`. Returns `None` at the end of the content.
    pub async fn next_chunk(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_bytes(range, false).await
    }

    /// Like `next_chunk`, for a caller that reads the bytes itself instead of passing them to `sendfile`.
    pub async fn next_in_memory(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_bytes(range, true).await
    }

    async fn next_bytes(&mut self, range: Range<u64>, needs_memory: bool) -> Result<Option<Bytes>, Fault> {
        // A relay only moves forward, but a client may request ranges in any order.
        self.relay.take_if(|relay| range.start < relay.position());
        if let Some(relay) = &mut self.relay {
            return relay.next_chunk(range).await;
        }
        let (download, own) = (&self.download, self.own_sources.as_ref());
        let relay = tokio::select! {
            biased;
            arrived = read_available(download, range.clone(), needs_memory) => match arrived {
                Ok(bytes) => return Ok(bytes),
                Err(fault) if self.accepts_mismatch && matches!(fault.cause, Cause::WrongDigest { .. }) => {
                    // A client must not receive wrong bytes from a mirror that it did not name.
                    if download.has_changed_source.load(Ordering::Relaxed) {
                        let relay = Box::pin(relay_without_digest_check(download, range.start, fault)).await?;
                        return self.relay.insert(Box::new(relay)).next_chunk(range).await;
                    }
                    let rest = range.start..download.partial.end_of_received_data_at(range.start).min(range.end);
                    return if rest.is_empty() { Ok(None) } else { wait_and_read(download, rest, needs_memory).await.map(Some) };
                }
                Err(fault) => Box::pin(relay_after_failure(download, own, range.start, fault)).await?,
            },
            relay = relay_after_stall(download, own, range.start) => relay,
        };
        self.relay.insert(Box::new(relay)).next_chunk(range).await
    }

    /// Like `next_in_memory`, but never falls back to a relay if the download fails or stalls.
    pub async fn read_available(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        read_available(&self.download, range, true).await
    }
}

impl Drop for DownloadReader {
    fn drop(&mut self) {
        self.download.readers.fetch_sub(1, Ordering::Relaxed);
        self.download.updates.notify_waiters();
    }
}

/// Returns whether the error means that the cache could not accept the content, rather than that the source failed.
pub(crate) fn is_store_failure(fault: &Fault) -> bool {
    fault.error_source == ErrorSource::Disk || matches!(fault.cause, Cause::TooLarge { .. })
}

async fn read_available(download: &Download, range: Range<u64>, needs_memory: bool) -> Result<Option<Bytes>, Fault> {
    let end = download.wait_until(|| {
        let outcome = download.outcome.get();
        let end = download.readable_end_offset(range.start);
        match outcome {
            _ if end > range.start => Some(Ok(Some(end))),
            Some(outcome) => Some(outcome.clone().map(|_| None)),
            None => {
                download.queue_range_if_far_ahead(range.clone());
                None
            }
        }
    });
    match end.await? {
        Some(end) => wait_and_read(download, range.start..end.min(range.end), needs_memory).await.map(Some),
        None => Ok(None),
    }
}

async fn wait_and_read(download: &Download, range: Range<u64>, needs_memory: bool) -> Result<Bytes, Fault> {
    let partial = download.partial.clone();
    let at_hand =
        if needs_memory { partial.bytes_if_in_memory(range.clone()) } else { partial.ready_bytes(range.clone()) };
    if let Some(bytes) = at_hand {
        return Ok(bytes);
    }
    run_blocking("read a growing file", move || partial.read_bytes(range)).await
}

/// Returns a relay for the rest of a download that has ended with `fault`, or the fault if a relay cannot help.
async fn relay_after_failure(
    download: &Arc<Download>,
    own: Option<&ClientFallbackSources>,
    from: u64,
    mut fault: Fault,
) -> Result<Relay, Fault> {
    if is_store_failure(&fault) {
        match Relay::bypassing_store(download, from, fault).await {
            Ok(relay) => return Ok(relay),
            Err(next) => fault = next,
        }
    }
    // After a digest mismatch, any byte that the reader has already received may be wrong.
    let is_tainted = from > 0 && matches!(fault.cause, Cause::WrongDigest { .. });
    match own.filter(|_| !is_tainted) {
        Some(own) => Relay::from_client_sources(download, &own.urls, from, fault).await,
        None => Err(fault),
    }
}

/// Returns a relay once the download has stalled and one of the reader's own sources has responded. Otherwise never
/// returns.
async fn relay_after_stall(download: &Arc<Download>, own: Option<&ClientFallbackSources>, from: u64) -> Relay {
    if let Some(own) = own {
        loop {
            let before = download.partial.received_byte_count();
            let progress = download.wait_until(|| (download.partial.received_byte_count() != before).then_some(()));
            if tokio::time::timeout(own.timeout, progress).await.is_err() && !download.is_complete() {
                break;
            }
        }
        let stalled = Fault::internal("the download that this request shares with other clients has stalled");
        if let Ok(relay) = Box::pin(Relay::from_client_sources(download, &own.urls, from, stalled)).await {
            return relay;
        }
    }
    std::future::pending().await
}

/// Returns a relay from the download's first source that does not check the digest. Returns `fault` if the reader may
/// already have received bytes of the download.
async fn relay_without_digest_check(download: &Arc<Download>, from: u64, fault: Fault) -> Result<Relay, Fault> {
    if from > 0 && download.partial.total().is_none_or(|total| total > HELD_BACK_BYTES) {
        return Err(fault);
    }
    let first = download.options.sources.get(..1).unwrap_or_default();
    let mut relay = Relay::from_client_sources(download, first, from, fault).await?;
    relay.skip_digest_check();
    Ok(relay)
}
