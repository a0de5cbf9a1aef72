//! A reader of a download: follows the growing file at its own speed.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Download, Source};
use crate::fault::{Cause, Fault, Whose};
use crate::os::mapping::Mapping;
use crate::rules::{Version, resume};
use crate::store::blocking;

/// A cursor's view of the content. Dropping it says that nobody waits here any more.
pub struct Reader {
    pub download: Arc<Download>,
    /// The source by which this reader goes on, a peer or upstream, if the disk takes nothing or fails in mid-download.
    detour: Option<Detour>,
}

struct Detour {
    source: Source,
    /// Bytes from `source` that were not asked for yet.
    left: Bytes,
    /// The offset of the first byte of `left`.
    at: u64,
    /// Length of the content, if that is known.
    total: Option<u64>,
}

impl Reader {
    pub(super) fn new(download: Arc<Download>) -> Self {
        download.readers.fetch_add(1, Ordering::Relaxed);
        download.had_readers.store(true, Ordering::Relaxed);
        // The download may be waiting for somebody to come.
        download.news.notify_waiters();
        Self { download, detour: None }
    }

    /// The mapping that bytes of this reader may be slices of.
    pub fn mapping(&self) -> Option<&Arc<Mapping>> {
        self.download.growing.mapping()
    }

    /// Returns the bytes that are there of the range, from its start on, without waiting; `None` when there are none.
    pub fn ready(&self, range: Range<u64>) -> Option<Bytes> {
        if self.detour.is_some() {
            return None;
        }
        let end = self.download.readable_until(range.start).min(range.end);
        if end <= range.start {
            return None;
        }
        self.download.growing.at_hand(range.start..end)
    }

    /// The next bytes of the range, at most `range.end - range.start`; `None` at the end of the content.
    pub async fn next(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_bytes(range, false).await
    }

    /// Like `next`, for a caller that reads the bytes itself instead of passing them to `sendfile`.
    pub async fn next_in_memory(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        self.next_bytes(range, true).await
    }

    async fn next_bytes(&mut self, range: Range<u64>, is_to_be_touched: bool) -> Result<Option<Bytes>, Fault> {
        // It only goes forward. A client may ask for ranges in any order.
        self.detour.take_if(|detour| range.start < detour.at);
        if self.detour.is_none() {
            match arrived(&self.download, range.clone(), is_to_be_touched).await {
                Ok(bytes) => return Ok(bytes),
                Err(fault) if could_not_be_kept(&fault) => {
                    self.detour = Some(match by_peer(&self.download, range.start).await {
                        Some(detour) => detour,
                        None => by_upstream(&self.download, range.start, fault).await?,
                    });
                }
                Err(fault) => return Err(fault),
            }
        }
        match self.follow_detour(range.clone()).await {
            Err(fault) if fault.whose == Whose::Peer => {
                self.detour = Some(by_upstream(&self.download, range.start, fault).await?);
                self.follow_detour(range).await
            }
            next => next,
        }
    }

    /// As `next`, but of what the download itself brings only. The bytes can be touched, where others may be for `sendfile` alone.
    pub async fn arrived(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        arrived(&self.download, range, true).await
    }

    async fn follow_detour(&mut self, range: Range<u64>) -> Result<Option<Bytes>, Fault> {
        let Some(detour) = &mut self.detour else { return Ok(None) };
        loop {
            let skip = range.start.saturating_sub(detour.at);
            if skip < detour.left.len() as u64 {
                break;
            }
            detour.at += detour.left.len() as u64;
            match detour.source.chunk(&self.download.fetcher.telemetry).await? {
                Some(chunk) => detour.left = chunk,
                None if detour.total.is_none_or(|total| detour.at >= total) => return Ok(None),
                None => return Err(Fault::internal("a source ended early on the way round the full disk")),
            }
        }
        let skip = range.start.saturating_sub(detour.at);
        let take = (detour.left.len() as u64 - skip).min(range.end - range.start);
        // Both are at most the length of a buffer in memory.
        let (skip, take) = (usize::try_from(skip).unwrap_or(0), usize::try_from(take).unwrap_or(0));
        let mut out = detour.left.split_to(skip + take);
        detour.at += out.len() as u64;
        Ok(Some(out.split_off(skip)))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.download.readers.fetch_sub(1, Ordering::Relaxed);
        self.download.news.notify_waiters();
    }
}

/// The source was fine, only the store could not go on.
pub(super) fn could_not_be_kept(fault: &Fault) -> bool {
    fault.whose == Whose::Disk || matches!(fault.cause, Cause::TooLarge { .. })
}

async fn arrived(download: &Download, range: Range<u64>, is_to_be_touched: bool) -> Result<Option<Bytes>, Fault> {
    let end = download.until(|| {
        let outcome = download.outcome.get();
        let end = download.readable_until(range.start);
        match outcome {
            _ if end > range.start => Some(Ok(Some(end))),
            Some(outcome) => Some(outcome.clone().map(|_| None)),
            None => {
                download.want(range.clone());
                None
            }
        }
    });
    match end.await? {
        Some(end) => read(download, range.start..end.min(range.end), is_to_be_touched).await.map(Some),
        None => Ok(None),
    }
}

async fn read(download: &Download, range: Range<u64>, is_to_be_touched: bool) -> Result<Bytes, Fault> {
    let growing = download.growing.clone();
    let at_hand = if is_to_be_touched { growing.in_memory(range.clone()) } else { growing.at_hand(range.clone()) };
    if let Some(bytes) = at_hand {
        return Ok(bytes);
    }
    blocking("read a growing file", move || growing.bytes(range)).await
}

/// The rest of this very version from a node of the site.
async fn by_peer(download: &Download, from: u64) -> Option<Detour> {
    let total = download.growing.total();
    let peer = download.open_at_peer_for_one(from..total.unwrap_or(u64::MAX)).await?;
    Some(Detour { source: Source::Peer(Box::new(peer)), left: Bytes::new(), at: from, total })
}

/// The same from upstream; `fault` when that is not possible.
async fn by_upstream(download: &Download, from: u64, fault: Fault) -> Result<Detour, Fault> {
    let version = Version { digest: None, ..download.version() };
    let question = resume::question(version, from, None, true);
    let Some(url) = download.terms.sources.first() else { return Err(fault) };
    // Nothing could be compared here: only a validator that upstream confirms will do. No digest is checked, either, as
    // with everything else that is passed on; the client does that.
    if resume::strong_validator(version.fields).is_none() {
        return Err(fault);
    }
    let (answer, part) = download.ask_upstream(url, version, &question, true).await?;
    let total = version.total.or(part.total);
    Ok(Detour { source: Source::Upstream(Box::new(answer)), left: Bytes::new(), at: part.at, total })
}
