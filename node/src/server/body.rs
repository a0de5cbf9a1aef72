//! Response bodies: cached objects, downloads in progress, passed-through responses and short texts.
//!
//! Pieces that are already in memory need no allocation. Waiting for a piece allocates one boxed future.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http_body::{Body, Frame, SizeHint};

use super::meter::Meter;
use crate::fault::{Cause, Fault};
use crate::fetch::Reader;
use crate::proxy::{Content, Proxy, Segments, StoredContent};
use crate::upstream::UpstreamBody;

/// Maximum size of one piece. It is large enough to need few calls, and small enough to be fair to other clients.
const CHUNK_BYTES: u64 = 2 * 1024 * 1024;

/// A response body for hyper. If it is dropped before its end, the client has disconnected.
pub(super) struct ResponseBody {
    source: Source,
    segments: Segments,
    meter: Meter,
}

enum Source {
    Done,
    Text(Bytes),
    Stored(StoredContent),
    Growing(Box<Reader>),
    Passed(Box<UpstreamBody>),
    Live(BoxStream<'static, Bytes>),
    Waiting(BoxFuture<'static, (Source, Result<Option<Bytes>, Fault>)>),
    Failed(Fault),
}

impl ResponseBody {
    pub(super) fn new(content: Content, meter: Meter) -> Self {
        let (source, segments) = match content {
            Content::Empty => (Source::Done, Segments::default()),
            Content::Text(text) if text.is_empty() => (Source::Done, Segments::default()),
            Content::Text(text) => (Source::Text(text), Segments::default()),
            Content::Stored(stored, segments) => (Source::Stored(stored), segments),
            Content::Growing(reader, segments) => (Source::Growing(reader), segments),
            Content::Passed(body) => (Source::Passed(body), Segments::default()),
            Content::Live(texts) => (Source::Live(texts), Segments::default()),
        };
        let mut body = Self { source, segments, meter };
        if matches!(body.source, Source::Done) {
            body.meter.complete();
        }
        body
    }

    /// Returns the next piece of an object or download if it is in memory or in the page cache.
    fn ready_chunk(&mut self, range: Range<u64>) -> Option<Bytes> {
        // Reuse the request's start time for the first piece, so that short responses read the clock only once.
        let now = || match self.meter.bytes() {
            0 => self.meter.started(),
            _ => self.meter.client().service.clock.now(),
        };
        let bytes = match &self.source {
            Source::Stored(stored) => stored.blob.ready(range, now())?,
            Source::Growing(reader) => reader.ready(range)?,
            _ => return None,
        };
        self.note_mapping();
        Some(bytes)
    }

    /// Tells the connection that the next frame may be a slice of a mapped file.
    fn note_mapping(&self) {
        let mapping = match &self.source {
            Source::Stored(stored) => stored.blob.mapping(),
            Source::Growing(reader) => reader.mapping(),
            _ => None,
        };
        if let Some(mapping) = mapping {
            self.meter.client().outbox.register(mapping);
        }
    }

    /// Starts waiting for the next piece.
    fn wait_for(&mut self, range: Range<u64>) {
        self.source = match std::mem::replace(&mut self.source, Source::Done) {
            Source::Stored(stored) => {
                let proxy = self.meter.client().service.proxy.clone();
                Source::Waiting(Box::pin(async move {
                    match stored.blob.bytes(range.clone()).await {
                        Ok(bytes) => (Source::Stored(stored), Ok(Some(bytes))),
                        Err(fault) => rescue(proxy, stored, range, fault).await,
                    }
                }))
            }
            Source::Growing(reader) => Source::Waiting(Box::pin(follow(reader, range))),
            other => other,
        };
    }

    fn finish<T>(&mut self) -> Poll<Option<T>> {
        self.source = Source::Done;
        self.meter.complete();
        Poll::Ready(None)
    }

    fn send(&mut self, bytes: Bytes) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.meter.sent(bytes.len() as u64);
        let more_at_hand =
            matches!(self.source, Source::Stored(_)) && self.segments.remaining().is_some_and(|rest| rest > 0);
        self.meter.client().outbox.expect_more(more_at_hand);
        // hyper does not poll again once it has received `Content-Length` bytes.
        if self.segments.remaining() == Some(0) {
            self.meter.complete();
        }
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    /// Aborts the response on the next poll. On an error, hyper discards unsent data, which can include the headers.
    /// Returning `PendingChanges` first makes hyper flush that data.
    fn fail(&mut self, fault: Fault, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.meter.failed(&fault);
        self.source = Source::Failed(fault);
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

async fn follow(mut reader: Box<Reader>, range: Range<u64>) -> (Source, Result<Option<Bytes>, Fault>) {
    let next = reader.next(range).await;
    (Source::Growing(reader), next)
}

/// Continues a response from upstream after the cached object proved unusable, if upstream still has the same version.
async fn rescue(
    proxy: Proxy,
    stored: StoredContent,
    range: Range<u64>,
    fault: Fault,
) -> (Source, Result<Option<Bytes>, Fault>) {
    if !matches!(fault.cause, Cause::Corrupt { .. } | Cause::Disk { .. }) {
        return (Source::Done, Err(fault));
    }
    tracing::warn!(url = %stored.entry.url, %fault, "a cached object is unusable; downloading the rest again");
    match proxy.rescue(&stored.entry).await {
        Ok(reader) => follow(Box::new(reader), range).await,
        Err(fault) => (Source::Done, Err(fault)),
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Fault;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        let this = &mut *self;
        loop {
            match &mut this.source {
                Source::Done => return Poll::Ready(None),
                Source::Failed(fault) => {
                    let fault = fault.clone();
                    this.source = Source::Done;
                    return Poll::Ready(Some(Err(fault)));
                }
                Source::Text(text) => {
                    let text = std::mem::take(text);
                    this.source = Source::Done;
                    let sent = this.send(text);
                    this.meter.complete();
                    return sent;
                }
                Source::Passed(body) => match ready!(Pin::new(body).poll_frame(cx)) {
                    Some(Ok(frame)) => {
                        this.meter.sent(frame.data_ref().map_or(0, |data| data.len() as u64));
                        if let Source::Passed(body) = &this.source
                            && body.length().is_some_and(|length| this.meter.bytes() >= length)
                        {
                            this.meter.complete();
                        }
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    Some(Err(fault)) => return this.fail(fault, cx),
                    None => return this.finish(),
                },
                Source::Live(texts) => match ready!(texts.poll_next_unpin(cx)) {
                    Some(text) => return this.send(text),
                    None => return this.finish(),
                },
                Source::Waiting(pending) => {
                    let (source, next) = ready!(pending.as_mut().poll(cx));
                    this.source = source;
                    match next {
                        Ok(Some(bytes)) => {
                            this.note_mapping();
                            this.segments.advance(bytes.len() as u64);
                            return this.send(bytes);
                        }
                        Ok(None) if this.segments.open_ended() => return this.finish(),
                        Ok(None) => return this.fail(Fault::internal("the content ended early"), cx),
                        Err(fault) => return this.fail(fault, cx),
                    }
                }
                Source::Stored(_) | Source::Growing(_) => {
                    if let Some(text) = this.segments.text() {
                        return this.send(text);
                    }
                    let Some(range) = this.segments.data(CHUNK_BYTES) else { return this.finish() };
                    match this.ready_chunk(range.clone()) {
                        Some(bytes) => {
                            this.segments.advance(bytes.len() as u64);
                            return this.send(bytes);
                        }
                        None => this.wait_for(range),
                    }
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.source, Source::Done)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Done => SizeHint::with_exact(0),
            Source::Text(text) => SizeHint::with_exact(text.len() as u64),
            Source::Passed(body) => body.size_hint(),
            Source::Live(_) => SizeHint::default(),
            _ => self.segments.remaining().map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
