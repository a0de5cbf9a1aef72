//! Response bodies: cached objects, downloads in progress, passed-through responses and short texts.
//!
//! A body is sent in chunks. A chunk that is already in memory needs no allocation. Waiting for a chunk from the disk
//! or the network allocates one boxed future.

use std::ops::Range;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http_body::{Body, Frame, SizeHint};
use imirror_base::fault::{Cause, Fault};
use imirror_base::os::turns;
use imirror_fetch::DownloadReader;
use imirror_proxy::{Proxy, RemainingBodySegments, ResponseContent, StoredContent};
use imirror_upstream::UpstreamBody;

use super::meter::ResponseRecorder;

/// Maximum size of one chunk of a response body. Large chunks need fewer system calls, but a very large chunk would
/// delay the other clients on the same thread.
const BODY_CHUNK_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// A response body for hyper. If it is dropped before its end, the client has disconnected.
pub(super) struct ResponseBody {
    source: BodySource,
    segments: RemainingBodySegments,
    recorder: ResponseRecorder,
}

enum BodySource {
    Done,
    Text(Bytes),
    Stored(StoredContent),
    Partial(Box<DownloadReader>),
    PassedThrough(Box<UpstreamBody>),
    Private(BoxStream<'static, Result<Bytes, Fault>>),
    Live(BoxStream<'static, Bytes>),
    Waiting(BoxFuture<'static, (BodySource, Result<Option<Bytes>, Fault>)>),
    Failed(Fault),
}

impl ResponseBody {
    pub(super) fn new(content: ResponseContent, recorder: ResponseRecorder) -> Self {
        let (source, segments) = match content {
            ResponseContent::Empty => (BodySource::Done, RemainingBodySegments::default()),
            ResponseContent::Text(text) if text.is_empty() => (BodySource::Done, RemainingBodySegments::default()),
            ResponseContent::Text(text) => (BodySource::Text(text), RemainingBodySegments::default()),
            ResponseContent::Stored(stored, segments, _) => (BodySource::Stored(stored), segments),
            ResponseContent::Partial(reader, segments, _) => (BodySource::Partial(reader), segments),
            ResponseContent::Streamed(stream, segments) => (BodySource::Partial(stream.into_reader()), segments),
            ResponseContent::PassedThrough(body) => (BodySource::PassedThrough(body), RemainingBodySegments::default()),
            ResponseContent::Private(_, Some(0)) => (BodySource::Done, RemainingBodySegments::default()),
            ResponseContent::Private(chunks, length) => {
                (BodySource::Private(chunks), RemainingBodySegments::whole(length))
            }
            ResponseContent::Live(events) => (BodySource::Live(events), RemainingBodySegments::default()),
        };
        let mut body = Self { source, segments, recorder };
        if matches!(body.source, BodySource::Done) {
            body.recorder.mark_complete();
        }
        body
    }

    /// Returns the next piece of the response body if the piece is in memory or in the page cache, so that reading it
    /// cannot block.
    fn chunk_if_in_memory(&mut self, range: Range<u64>) -> Option<Bytes> {
        // For the first piece of the body, use the request's start time as the current time. A short response then
        // reads the system clock only once.
        let now = || match self.recorder.sent_bytes() {
            0 => self.recorder.request_start_time(),
            _ => self.recorder.client().service.clock.now(),
        };
        let bytes = match &self.source {
            BodySource::Stored(stored) => stored.blob.try_read_bytes(range, now())?,
            // The first piece leaves with the headers. Each further one waits for its turn.
            BodySource::Partial(reader) if self.recorder.sent_bytes() == 0 => reader.bytes_without_waiting(range)?,
            _ => return None,
        };
        self.register_file_for_sendfile();
        Some(bytes)
    }

    /// Tells the client's connection which memory-mapped file the body comes from. The connection can then recognise
    /// slices of that mapping, and send them with `sendfile` instead of copying them.
    fn register_file_for_sendfile(&self) {
        let mapping = match &self.source {
            BodySource::Stored(stored) => stored.blob.mapping(),
            BodySource::Partial(reader) => reader.memory_mapping(),
            _ => None,
        };
        if let Some(mapping) = mapping {
            self.recorder.client().sendfile_queue.register(mapping);
        }
    }

    /// Starts an asynchronous read of the next piece of the response body, from the disk or from a running download.
    fn start_reading_range(&mut self, range: Range<u64>) {
        self.source = match std::mem::replace(&mut self.source, BodySource::Done) {
            BodySource::Stored(stored) => {
                let proxy = self.recorder.client().service.proxy.clone();
                BodySource::Waiting(Box::pin(async move {
                    match stored.blob.read_bytes(range.clone()).await {
                        Ok(bytes) => (BodySource::Stored(stored), Ok(Some(bytes))),
                        Err(fault) => refetch_and_read_range(proxy, stored, range, fault).await,
                    }
                }))
            }
            BodySource::Partial(reader) => BodySource::Waiting(Box::pin(read_from_download(reader, range))),
            other => other,
        };
    }

    fn finish<T>(&mut self) -> Poll<Option<T>> {
        self.source = BodySource::Done;
        self.recorder.mark_complete();
        Poll::Ready(None)
    }

    fn send_frame(&mut self, bytes: Bytes) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.recorder.add_sent_bytes(bytes.len() as u64);
        let more_data_follows = matches!(self.source, BodySource::Stored(_))
            && self.segments.remaining_bytes().is_some_and(|rest| rest > 0);
        self.recorder.client().sendfile_queue.set_more_data_follows(more_data_follows);
        // Mark the response as complete now, because hyper does not poll the body again once it has received
        // `Content-Length` bytes.
        if self.segments.remaining_bytes() == Some(0) {
            self.recorder.mark_complete();
        }
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    /// Aborts the response on the next poll. On an error, hyper discards unsent data, which can include the headers.
    /// Returning `Pending` first makes hyper flush that data.
    fn abort_after_flush(&mut self, fault: Fault, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        self.recorder.record_failure(&fault);
        self.source = BodySource::Failed(fault);
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        loop {
            match &mut self.source {
                BodySource::Done => return Poll::Ready(None),
                BodySource::Failed(fault) => {
                    let fault = fault.clone();
                    self.source = BodySource::Done;
                    return Poll::Ready(Some(Err(fault)));
                }
                BodySource::Text(text) => {
                    let text = std::mem::take(text);
                    self.source = BodySource::Done;
                    let sent = self.send_frame(text);
                    self.recorder.mark_complete();
                    return sent;
                }
                BodySource::PassedThrough(body) => match ready!(Pin::new(body).poll_frame(cx)) {
                    Some(Ok(frame)) => {
                        self.recorder.add_sent_bytes(frame.data_ref().map_or(0, |data| data.len() as u64));
                        if let BodySource::PassedThrough(body) = &self.source
                            && body.length().is_some_and(|length| self.recorder.sent_bytes() >= length)
                        {
                            self.recorder.mark_complete();
                        }
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    Some(Err(fault)) => return self.abort_after_flush(fault, cx),
                    None => return self.finish(),
                },
                BodySource::Private(chunks) => match ready!(chunks.poll_next_unpin(cx)) {
                    Some(Ok(bytes)) => {
                        self.segments.advance(bytes.len() as u64);
                        return self.send_frame(bytes);
                    }
                    Some(Err(fault)) => return self.abort_after_flush(fault, cx),
                    None => return self.finish(),
                },
                BodySource::Live(events) => match ready!(events.poll_next_unpin(cx)) {
                    Some(text) => return self.send_frame(text),
                    None => return self.finish(),
                },
                BodySource::Waiting(pending) => {
                    let (source, next) = ready!(pending.as_mut().poll(cx));
                    self.source = source;
                    match next {
                        Ok(Some(bytes)) => {
                            self.register_file_for_sendfile();
                            self.segments.advance(bytes.len() as u64);
                            return self.send_frame(bytes);
                        }
                        Ok(None) if self.segments.is_open_ended() => return self.finish(),
                        Ok(None) => {
                            return self.abort_after_flush(
                                Fault::internal("the requested file is shorter than its announced length"),
                                cx,
                            );
                        }
                        Err(fault) => return self.abort_after_flush(fault, cx),
                    }
                }
                BodySource::Stored(_) | BodySource::Partial(_) => {
                    if let Some(text) = self.segments.take_literal_text() {
                        return self.send_frame(text);
                    }
                    let Some(range) = self.segments.next_data_range(BODY_CHUNK_BYTES_MAX) else { return self.finish() };
                    match self.chunk_if_in_memory(range.clone()) {
                        Some(bytes) => {
                            self.segments.advance(bytes.len() as u64);
                            return self.send_frame(bytes);
                        }
                        None => self.start_reading_range(range),
                    }
                }
            }
        }
    }
}

async fn read_from_download(
    mut reader: Box<DownloadReader>,
    range: Range<u64>,
) -> (BodySource, Result<Option<Bytes>, Fault>) {
    let next = turns::take_turns(pin!(reader.next_chunk(range))).await;
    (BodySource::Partial(reader), next)
}

/// Downloads the rest of a response body again after the cached file turned out to be corrupt or unreadable. The
/// response can continue only if upstream still has the same version of the file.
async fn refetch_and_read_range(
    proxy: Proxy,
    stored: StoredContent,
    range: Range<u64>,
    fault: Fault,
) -> (BodySource, Result<Option<Bytes>, Fault>) {
    if !matches!(fault.cause, Cause::Corrupt { .. } | Cause::Disk { .. }) {
        return (BodySource::Done, Err(fault));
    }
    tracing::warn!(url = %stored.entry.url, %fault, "a cached file is corrupt or unreadable; downloading it again");
    match proxy.damaged.refetch_damaged_object(&stored.entry).await {
        Ok(reader) => read_from_download(Box::new(reader), range).await,
        Err(fault) => (BodySource::Done, Err(fault)),
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Fault;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        let frame = self.poll_source(cx);
        self.recorder.set_waiting_for_data(frame.is_pending());
        frame
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.source, BodySource::Done)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            BodySource::Done => SizeHint::with_exact(0),
            BodySource::Text(text) => SizeHint::with_exact(text.len() as u64),
            BodySource::PassedThrough(body) => body.size_hint(),
            BodySource::Live(_) => SizeHint::default(),
            _ => self.segments.remaining_bytes().map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}
