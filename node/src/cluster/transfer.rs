//! The requesting side of an object transfer, over a stream that the caller has opened.
//!
//! The bytes of a complete object are verified against its hash before they are returned. An object that the peer is
//! still downloading is streamed unverified, and the caller must verify it at the end.
//!
//! This module knows nothing about connections or the cache. Every value can be dropped at any time without leaving a
//! task running, and `next_chunk` is cancel-safe.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use imirror_protocol::transfer::{
    Delegation, FinishedObject, GROUP_BYTES, GetRequest, PartialObjectInfo, RANGES_PER_REQUEST_MAX, RequestedPart,
    ResponseFrame, Span, groups_covering_spans, is_piece_frame,
};
use imirror_protocol::wire::{self, Appended, BoundedVec};
use imirror_protocol::{Key, NodeId, RequestOutcome};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::fault::{Cause, ErrorSource, Fault, Retry};
use crate::store::{GroupList, ObjectId};

/// The list of an object's block hashes is read in steps of this many bytes, so that a peer that declares a huge object
/// costs no more memory than it actually sends.
const HASH_LIST_READ_STEP_BYTES: usize = 64 * 1024;

/// A request for an object.
#[derive(Debug, Clone)]
pub struct ObjectRequest {
    pub key: Key,
    pub known_content: KnownContent,
    pub want: RequestedPart,
    /// The requested ranges, at most `RANGES_PER_REQUEST_MAX`. An empty list requests the whole object. If the peer is
    /// still downloading the object, only the first range is served.
    pub spans: Vec<Span>,
    /// If set, the peer downloads the object unless the object is in its cache.
    pub delegation: Option<Delegation>,
}

/// What the requester already knows about the object's content, which restricts the versions that it accepts.
#[derive(Debug, Clone)]
pub enum KnownContent {
    /// Any version of the object is acceptable.
    Nothing,
    /// Only the content with this hash is acceptable.
    Object(ObjectId),
    /// Only the content with these hashes of its 64 KiB blocks is acceptable, and the peer need not send the hashes
    /// again.
    GroupList(Arc<GroupList>),
}

/// The timeouts for a transfer from a peer.
#[derive(Debug, Clone, Copy)]
pub struct TransferTimeouts {
    /// Timeout for the start of the response.
    pub first_byte: Duration,
    /// Timeout for each read after the response has started.
    pub stall: Duration,
}

impl Default for TransferTimeouts {
    fn default() -> Self {
        Self { first_byte: Duration::from_millis(200), stall: Duration::from_millis(200) }
    }
}

/// The peer's response to a request.
#[derive(Debug)]
pub enum PeerResponse<S> {
    NotHere,
    Busy,
    /// The response to a metadata request for a complete object.
    Head(FinishedObject),
    /// The response to a metadata request for an object that the peer is still downloading.
    PartialHead(PartialObjectInfo),
    Finished(FinishedTransfer<S>),
    Partial(PartialTransfer<S>),
}

/// A failed transfer: the peer and the kind of failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferError {
    pub peer: NodeId,
    pub kind: TransferErrorKind,
}

/// The way in which a peer failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferErrorKind {
    /// The peer sent nothing for this long.
    Stalled(Duration),
    /// The stream failed or ended early, or the peer reported that it cannot send the rest.
    Broken,
    /// The peer sent invalid data, which the string describes.
    InvalidData(&'static str),
}

/// The transfer of an object that the peer has finished downloading.
#[derive(Debug)]
pub struct FinishedTransfer<S> {
    source: FrameReader<S>,
    finished: FinishedObject,
    group_list: Arc<GroupList>,
    groups: VecDeque<Range<u64>>,
}

/// The transfer of an object that the peer is still downloading.
#[derive(Debug)]
pub struct PartialTransfer<S> {
    source: FrameReader<S>,
    object: PartialObjectInfo,
    /// The offset at which the requested range starts.
    first: u64,
    /// The range that has not arrived yet. Its end is an upper bound if the object's size is unknown.
    remaining: Range<u64>,
    end: Option<Option<(ObjectId, u64)>>,
}

/// Sends a request and reads the start of the response. `stream` must be a new stream to `peer` on which only the
/// request kind has been sent.
pub async fn send_request<S>(
    peer: NodeId,
    stream: S,
    request: &ObjectRequest,
    timeout: TransferTimeouts,
) -> Result<PeerResponse<S>, TransferError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (known, list) = match &request.known_content {
        KnownContent::Nothing => (None, None),
        KnownContent::Object(object) => (Some(*object), None),
        KnownContent::GroupList(list) => (Some(list.object()), Some(list.clone())),
    };
    let get = GetRequest {
        key: request.key,
        known_object: known.map(|object| object.0),
        want: request.want,
        needs_group_list: list.is_none(),
        spans: BoundedVec::truncated(request.spans.iter().copied()),
        delegation: Appended(request.delegation.clone()),
    };
    debug_assert!(request.spans.len() <= RANGES_PER_REQUEST_MAX, "too many ranges for one request");
    let mut source = FrameReader { peer, stream, buffer: BytesMut::new(), timeout: timeout.first_byte };
    source.send(&get.encode()).await?;
    let response = source.read_response().await?;
    source.timeout = timeout.stall;
    match response {
        ResponseFrame::NotHere => Ok(PeerResponse::NotHere),
        ResponseFrame::Busy => Ok(PeerResponse::Busy),
        ResponseFrame::Finished(finished) => {
            if known.is_some_and(|object| object.0 != finished.object) {
                return Err(source.invalid_data_error("a different object from the one requested"));
            }
            if request.want == RequestedPart::Head {
                return Ok(PeerResponse::Head(finished));
            }
            let list = match list {
                Some(list) if list.size() == finished.size => list,
                Some(_) => return Err(source.invalid_data_error("an incorrect object size")),
                None => Arc::new(source.read_group_list(&finished).await?),
            };
            let groups = groups_covering_spans(&request.spans, finished.size).into();
            Ok(PeerResponse::Finished(FinishedTransfer { source, finished, group_list: list, groups }))
        }
        ResponseFrame::Partial(partial) if request.want == RequestedPart::Head => {
            Ok(PeerResponse::PartialHead(partial))
        }
        ResponseFrame::Partial(partial) => {
            let span = request.spans.first().copied().unwrap_or(Span { start: 0, end: u64::MAX });
            let left = span.start..span.end.min(partial.total.unwrap_or(u64::MAX));
            Ok(PeerResponse::Partial(PartialTransfer {
                source,
                object: partial,
                first: span.start,
                remaining: left,
                end: None,
            }))
        }
        _ => Err(source.invalid_data_error("a response out of sequence")),
    }
}

impl<S: AsyncRead + Unpin> FinishedTransfer<S> {
    /// Returns the object's metadata. The object's hash and its number of 64 KiB blocks have been checked against the
    /// list of block hashes. The exact size is verified only when the last block arrives.
    pub fn object(&self) -> &FinishedObject {
        &self.finished
    }

    /// Returns the hashes that verify each 64 KiB block, which can be reused to request the same object from other
    /// peers.
    pub fn group_list(&self) -> &Arc<GroupList> {
        &self.group_list
    }

    /// Returns the offset and the verified bytes of the next 64 KiB block, or `None` after the last requested block.
    /// After an error, do not call this method again; request the missing bytes from another peer.
    pub async fn next_chunk(&mut self) -> Result<Option<(u64, Bytes)>, TransferError> {
        let Some(index) = self.groups.front().map(|groups| groups.start) else { return Ok(None) };
        let start = index * GROUP_BYTES;
        let length = usize::try_from((self.finished.size - start).min(GROUP_BYTES)).unwrap_or(0);
        self.source.fill_buffer(length).await?;
        if !self.group_list.verify_group(index, &self.source.buffer[..length]) {
            return Err(self.source.invalid_data_error("data that does not match the object's digest"));
        }
        let group = self.source.buffer.split_to(length).freeze();
        if let Some(groups) = self.groups.front_mut() {
            groups.start += 1;
            if groups.is_empty() {
                self.groups.pop_front();
            }
        }
        Ok(Some((start, group)))
    }
}

impl<S: AsyncRead + Unpin> PartialTransfer<S> {
    /// Returns the object's metadata.
    pub fn object(&self) -> &PartialObjectInfo {
        &self.object
    }

    /// Returns the offset and the next unverified bytes, or `None` at the end of the range.
    pub async fn next_chunk(&mut self) -> Result<Option<(u64, Bytes)>, TransferError> {
        while self.end.is_none() {
            match self.source.read_frame().await? {
                // An empty data frame is a keep-alive, which signals that the peer is itself waiting for data.
                ReceivedFrame::Piece(bytes) if bytes.is_empty() => {}
                ReceivedFrame::Piece(bytes) => {
                    let start = self.remaining.start;
                    if bytes.len() as u64 > self.remaining.end.saturating_sub(start) {
                        return Err(self.source.invalid_data_error("more data than was requested"));
                    }
                    self.remaining.start += bytes.len() as u64;
                    return Ok(Some((start, bytes)));
                }
                ReceivedFrame::Control(ResponseFrame::Complete(object)) => {
                    let size = object.map(|(_, size)| size).or(self.object.total);
                    let contradicts = self.object.total.is_some_and(|total| size != Some(total));
                    let short = size.is_none_or(|size| self.remaining.start < self.remaining.end.min(size));
                    // A range that starts beyond the end of the object is empty, which is not the peer's fault.
                    let long = size.is_some_and(|size| self.remaining.start > size.max(self.first));
                    // Reject an end marker that contradicts the announced size or the number of bytes received. If the
                    // object's size is unknown, the transfer can end only at the end of the requested range.
                    if contradicts || long || (short && !self.remaining.is_empty()) {
                        return Err(self.source.invalid_data_error("an end marker that contradicts the object size"));
                    }
                    self.end = Some(object.map(|(object, size)| (ObjectId(object), size)));
                }
                ReceivedFrame::Control(ResponseFrame::Interrupted) => {
                    return Err(self.source.error(TransferErrorKind::Broken));
                }
                ReceivedFrame::Control(_) => return Err(self.source.invalid_data_error("a response out of sequence")),
            }
        }
        Ok(None)
    }

    /// Returns the hash and the size that the peer reported at the end of the transfer, if its download had finished.
    pub fn final_hash_and_size(&self) -> Option<(ObjectId, u64)> {
        self.end.flatten()
    }
}

/// A frame received from a peer.
enum ReceivedFrame {
    Piece(Bytes),
    Control(ResponseFrame),
}

/// A buffered stream from a peer, with a read timeout.
#[derive(Debug)]
struct FrameReader<S> {
    peer: NodeId,
    stream: S,
    /// The bytes that have been read but not consumed. The buffer persists between calls, which makes reading
    /// cancel-safe.
    buffer: BytesMut,
    timeout: Duration,
}

impl<S: AsyncWrite + Unpin> FrameReader<S> {
    async fn send(&mut self, bytes: &[u8]) -> Result<(), TransferError> {
        let stream = &mut self.stream;
        let sending = async {
            stream.write_all(bytes).await?;
            stream.shutdown().await
        };
        match tokio::time::timeout(self.timeout, sending).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(self.error(TransferErrorKind::Broken)),
            Err(_) => Err(self.error(TransferErrorKind::Stalled(self.timeout))),
        }
    }
}

impl<S: AsyncRead + Unpin> FrameReader<S> {
    /// Reads until the buffer holds `length` bytes.
    async fn fill_buffer(&mut self, length: usize) -> Result<(), TransferError> {
        self.buffer.reserve(length.saturating_sub(self.buffer.len()));
        while self.buffer.len() < length {
            let missing = (length - self.buffer.len()) as u64;
            let mut stream = (&mut self.stream).take(missing);
            match tokio::time::timeout(self.timeout, stream.read_buf(&mut self.buffer)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Err(self.error(TransferErrorKind::Broken)),
                Err(_) => return Err(self.error(TransferErrorKind::Stalled(self.timeout))),
            }
        }
        Ok(())
    }

    /// Reads the first response frame, skipping the empty keep-alive frames that a peer sends while it waits for data.
    async fn read_response(&mut self) -> Result<ResponseFrame, TransferError> {
        loop {
            match self.read_frame().await? {
                ReceivedFrame::Control(response) => return Ok(response),
                ReceivedFrame::Piece(bytes) if bytes.is_empty() => {}
                ReceivedFrame::Piece(_) => return Err(self.invalid_data_error("a response out of sequence")),
            }
        }
    }

    /// Reads the next frame, skipping kinds that this version does not know.
    async fn read_frame(&mut self) -> Result<ReceivedFrame, TransferError> {
        loop {
            let mut head = 2;
            let header = loop {
                self.fill_buffer(head).await?;
                match wire::parse_header(&self.buffer[..head]) {
                    Ok(Some(header)) => break header,
                    Ok(None) => head += 1,
                    Err(_) => return Err(self.invalid_data_error("a frame with an invalid length")),
                }
            };
            let length = header.head + header.body;
            self.fill_buffer(length).await?;
            let mut frame = self.buffer.split_to(length).freeze();
            if is_piece_frame(header.kind) {
                return Ok(ReceivedFrame::Piece(frame.split_off(header.head)));
            }
            match ResponseFrame::decode(&frame) {
                Ok(Some(response)) => return Ok(ReceivedFrame::Control(response)),
                Ok(None) => {}
                Err(_) => return Err(self.invalid_data_error("an invalid response")),
            }
        }
    }

    /// Reads the hashes of the object's 64 KiB blocks (BLAKE3 chaining values) and verifies them against the object's
    /// hash.
    async fn read_group_list(&mut self, finished: &FinishedObject) -> Result<GroupList, TransferError> {
        let object = ObjectId(finished.object);
        // The hash list cannot be arbitrarily long, because decoding has already limited `size` to `OBJECT_BYTES_MAX`.
        let mut left = usize::try_from(GroupList::value_count_for_size(finished.size) * 32).unwrap_or(usize::MAX);
        let mut values = Vec::new();
        while left > 0 {
            let step = left.min(HASH_LIST_READ_STEP_BYTES);
            self.fill_buffer(step).await?;
            values.extend_from_slice(self.buffer.split_to(step).as_chunks::<32>().0);
            left -= step;
        }
        GroupList::new(object, finished.size, values)
            .ok_or_else(|| self.invalid_data_error("block hashes that do not match the object's hash"))
    }
}

impl<S> FrameReader<S> {
    fn error(&self, reason: TransferErrorKind) -> TransferError {
        TransferError { peer: self.peer, kind: reason }
    }

    fn invalid_data_error(&self, reason: &'static str) -> TransferError {
        self.error(TransferErrorKind::InvalidData(reason))
    }
}

impl TransferError {
    /// Converts this error to the request outcome that the cluster state machine uses to rank the peer as a source.
    pub fn outcome(&self) -> RequestOutcome {
        match self.kind {
            TransferErrorKind::Stalled(_) => RequestOutcome::Stalled,
            TransferErrorKind::Broken => RequestOutcome::Broken,
            TransferErrorKind::InvalidData(_) => RequestOutcome::Wrong,
        }
    }
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            TransferErrorKind::Stalled(waited) => write!(f, "the peer {:?} sent nothing for {waited:?}", self.peer),
            TransferErrorKind::Broken => write!(f, "the peer {:?} interrupted the transfer", self.peer),
            TransferErrorKind::InvalidData(reason) => write!(f, "the peer {:?} sent {reason}", self.peer),
        }
    }
}

impl std::error::Error for TransferError {}

impl From<TransferError> for Fault {
    fn from(failure: TransferError) -> Self {
        let host = format!("the peer {:?}", failure.peer).into();
        let cause = match failure.kind {
            TransferErrorKind::Stalled(waited) => {
                Cause::Stalled { host, waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX) }
            }
            TransferErrorKind::Broken => Cause::Truncated { host, detail: "the stream ended early".into() },
            TransferErrorKind::InvalidData(reason) => Cause::Malformed { host, detail: reason.into() },
        };
        Self { error_source: ErrorSource::Peer, retry: Retry::OtherSource, cause }
    }
}

#[cfg(test)]
mod tests;
