//! One body that is being received: written to the growing file, and shown to readers.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::hasher::Hasher;
use super::write_buffer::WriteBuffer;
use super::{Download, Source};
use crate::fault::{Cause, Fault};
use crate::rules::resume::{self, Part};
use crate::store::Growing;

/// A server that says nothing for so long is not the only one that is asked for the rest.
const PAUSE: Duration = Duration::from_secs(5);

/// Readers are told of what comes without a pause when there is so much of it: each time takes two changes of threads. It is as much as a
/// client is sent at once.
const TELL_EVERY: u64 = 2 * 1024 * 1024;

/// Or when the last time is so long ago: on a busy machine something is always there that has come meanwhile, also from a slow source, and
/// peers who hear nothing for long go elsewhere.
const TELL_PAUSE: Duration = Duration::from_millis(50);

/// A body being received.
pub(super) struct Transfer {
    pub(super) source: Source,
    /// The part of the content that the body is.
    pub(super) part: Part,
    /// Until here the body repeats what is there already; a difference means another version.
    pub(super) compare_until: u64,
}

impl Transfer {
    /// Receives and writes what is missing. Returns the total when the end of a body of unknown length is reached, nothing
    /// when the gap is filled or bytes of another transfer are met.
    pub(super) async fn run(mut self, download: &Download, hasher: &Hasher) -> Result<Option<u64>, Fault> {
        download.set_source(self.source.via());
        let at = self.part.at;
        let mut received =
            Arriving { download, hasher, buffer: WriteBuffer::at(at), shown: at, shown_at: Instant::now() };
        let ended = self.receive(&mut received).await;
        received.write_all()?;
        ended
    }

    async fn receive(&mut self, received: &mut Arriving<'_>) -> Result<Option<u64>, Fault> {
        let (download, host) = (received.download, self.source.host());
        let total = download.growing.total();
        let mut has_begun = false;
        loop {
            let next = self.next(download, received.buffer.end);
            let Some(mut chunk) = received.written_while_waiting(next).await?? else { break };
            download.progressed();
            let buffer = &mut received.buffer;
            buffer.skip(self.compare(&download.growing, buffer.end, &mut chunk, &host)?);
            if chunk.is_empty() {
                continue;
            }
            let fits = chunk.len().min(usize::try_from(download.room_at(buffer.end)).unwrap_or(usize::MAX));
            buffer.push(chunk.split_to(fits));
            received.write_what_is_due()?;
            if !std::mem::replace(&mut has_begun, true) {
                // Somebody waits for this piece, perhaps on this very thread (`launch`).
                received.tell();
                tokio::task::yield_now().await;
            }
            received.written_while_waiting(download.keep_pace(fits as u64)).await?;
            match total {
                _ if chunk.is_empty() => {}
                Some(total) if received.buffer.end >= total => {
                    return Err(Fault::malformed(host, "more bytes than announced"));
                }
                _ => return Ok(None),
            }
            if !download.worth_finishing() {
                received.written_while_waiting(download.wait_for_a_reader()).await??;
            }
        }
        let (end, has_end) = (received.buffer.end, self.source.has_end() || download.plan().digest.is_some());
        match (total, self.part.total) {
            (None, _) if self.part.total.map_or(has_end, |total| end >= total) => Ok(Some(end)),
            (None, None) => {
                let detail = "it closed the connection, and nothing tells whether that was the end".into();
                Err(Fault::new(Cause::Truncated { host: host.into(), detail }))
            }
            _ => Ok(None),
        }
    }

    /// The next bytes. A server that pauses is not given up: it may do so for everybody, and without ranges all would begin again. After a
    /// while the rest is asked for beside it, where that can be, and whatever comes first counts.
    async fn next(&mut self, download: &Download, at: u64) -> Result<Option<Bytes>, Fault> {
        let is_peer = matches!(self.source, Source::Peer(_));
        let mut chunk = pin!(self.source.chunk(Some(&download.fetcher.telemetry)));
        if is_peer {
            return chunk.await;
        }
        if let Ok(chunk) = tokio::time::timeout(PAUSE, &mut chunk).await {
            return chunk;
        }
        download.want_beside(at);
        tokio::select! {
            chunk = chunk => chunk,
            () = download.until(|| (download.growing.present_until(at) > at).then_some(())) => Ok(None),
        }
    }

    /// Takes off the front of `chunk`, which begins at `at`, what is there already, if it is the same; returns how much.
    fn compare(&self, growing: &Growing, at: u64, chunk: &mut Bytes, host: &str) -> Result<u64, Fault> {
        let known = usize::try_from(self.compare_until.saturating_sub(at)).unwrap_or(usize::MAX).min(chunk.len());
        let theirs = chunk.split_to(known);
        if known > 0 && growing.bytes(at..at + known as u64)? != theirs {
            return Err(Fault::new(Cause::Changed { host: host.into() }));
        }
        Ok(known as u64)
    }
}

/// Received bytes that are not yet written. Nothing is held back while it waits for anything.
struct Arriving<'a> {
    download: &'a Download,
    hasher: &'a Hasher,
    buffer: WriteBuffer,
    /// Until where readers have been told that it is there, and when.
    shown: u64,
    shown_at: Instant,
}

impl Arriving<'_> {
    fn write_what_is_due(&mut self) -> Result<(), Fault> {
        while let Some(end) = self.buffer.due() {
            self.write_until(end)?;
        }
        if is_news(self.buffer.start - self.shown, self.shown_at.elapsed()) {
            self.tell();
        }
        Ok(())
    }

    fn write_all(&mut self) -> Result<(), Fault> {
        self.write_until(self.buffer.end)?;
        self.tell();
        Ok(())
    }

    fn tell(&mut self) {
        if self.shown < self.buffer.start {
            (self.shown, self.shown_at) = (self.buffer.start, Instant::now());
            self.download.news.notify_waiters();
        }
    }

    fn write_until(&mut self, end: u64) -> Result<(), Fault> {
        let start = self.buffer.start;
        let parts = self.buffer.take_until(end);
        if parts.is_empty() {
            return Ok(());
        }
        let written = self.download.growing.write_parts_at(start, &parts)?;
        // Bytes that a faster side request has written are read back.
        self.hasher.written(start, if written { &parts } else { &[] })
    }

    /// Does something; what has been received is written before anything is waited for.
    async fn written_while_waiting<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Fault> {
        let mut work = pin!(work);
        if let Poll::Ready(done) = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await {
            return Ok(done);
        }
        self.write_all()?;
        Ok(work.await)
    }
}

/// Is it time to tell readers of so many bytes, when they heard something so long ago?
fn is_news(bytes: u64, pause: Duration) -> bool {
    bytes >= TELL_EVERY || bytes > 0 && pause >= TELL_PAUSE
}

/// Asks a source for a gap.
pub(super) async fn ask_again(download: &Download, gap: Range<u64>, source: usize) -> Result<Transfer, Fault> {
    if let Some(peer) = download.ask_peers(&gap).await {
        tracing::info!(url = %download.plan().url, from = gap.start, peer = %peer.peer(), "a download goes on");
        let part = Part { at: gap.start, total: None };
        return Ok(Transfer { source: Source::Peer(Box::new(peer)), part, compare_until: gap.start });
    }
    if download.terms.is_copy && !download.is_read() {
        return Err(Fault::internal("no peer has the rest of what was to be copied"));
    }
    let sources = &download.terms.sources;
    let Some(url) = sources.get(source % sources.len().max(1)) else {
        return Err(Fault::internal("a download without a source"));
    };
    let question = question(download, &gap, source);
    let same_source = download.began_with(source);
    let (answer, part) = download.ask_upstream(url, download.version(), &question, same_source).await?;
    tracing::info!(url = %download.plan().url, from = part.at, source = %url, "a download goes on");
    Ok(Transfer { source: Source::Upstream(Box::new(answer)), part, compare_until: gap.start })
}

/// How this source is asked for a gap.
pub(super) fn question(download: &Download, gap: &Range<u64>, source: usize) -> resume::RangeRequest {
    let end = download.growing.total().filter(|total| gap.end != *total).map(|_| gap.end);
    resume::question(download.version(), gap.start, end, download.began_with(source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_hear_of_much_and_of_anything_after_a_while() {
        assert!(is_news(TELL_EVERY, Duration::ZERO) && !is_news(TELL_EVERY - 1, Duration::ZERO));
        assert!(is_news(1, TELL_PAUSE) && !is_news(0, Duration::from_secs(9)));
    }
}
