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
use imirror_base::fault::{Cause, ErrorSource, Fault, RetryPolicy};
use imirror_protocol::transfer::{
    CompleteObjectInfo, DelegatedDownload, GetRequest, PartialObjectInfo, RANGES_PER_REQUEST_MAX, RequestedByteRange,
    RequestedPart, ResponseFrame, VERIFICATION_BLOCK_BYTES, blocks_covering_ranges, is_data_frame,
};
use imirror_protocol::wire::{self, BoundedVec};
use imirror_protocol::{Key, NodeId, PeerRequestOutcome};
use imirror_store::{BlockHashes, ObjectId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::liveness::PeerLiveness;

/// The list of an object's block hashes is read in steps of this many bytes, so that a peer that declares a huge object
/// costs no more memory than it actually sends.
const BLOCK_HASH_READ_BYTES: usize = 64 * 1024;

/// A request to a peer for a cached object's content or metadata.
#[derive(Debug, Clone)]
pub struct ObjectRequest {
    pub key: Key,
    pub known_content: KnownContentHashes,
    pub want: RequestedPart,
    /// The requested ranges, at most `RANGES_PER_REQUEST_MAX`. An empty list requests the whole object. If the peer is
    /// still downloading the object, only the first range is served.
    pub spans: Vec<RequestedByteRange>,
    /// If set, the peer downloads the object unless the object is in its cache.
    pub delegation: Option<DelegatedDownload>,
}

/// What the requester already knows about the object's content, which restricts the versions that it accepts.
#[derive(Debug, Clone)]
pub enum KnownContentHashes {
    /// Any version of the object is acceptable.
    Nothing,
    /// Only the content with this hash is acceptable.
    Object(ObjectId),
    /// Only the content with these hashes of its 64 KiB blocks is acceptable, and the peer need not send the hashes
    /// again.
    BlockHashes(Arc<BlockHashes>),
}

/// The timeouts for a transfer from a peer.
#[derive(Debug, Clone)]
pub struct TransferTimeouts {
    /// Timeout for the start of the response.
    pub first_byte: Duration,
    /// Timeout for each read after the response has started.
    pub stall: Duration,
    /// Extends both timeouts while the peer is alive.
    pub liveness: PeerLiveness,
}

impl Default for TransferTimeouts {
    fn default() -> Self {
        Self {
            first_byte: Duration::from_millis(200),
            stall: Duration::from_millis(200),
            liveness: PeerLiveness::default(),
        }
    }
}

/// A peer's response to a request for an object.
#[derive(Debug)]
pub enum PeerResponse<S> {
    NotHere,
    Busy,
    /// The response to a metadata request for a complete object.
    Head(CompleteObjectInfo),
    /// The response to a metadata request for an object that the peer is still downloading.
    PartialHead(PartialObjectInfo),
    Finished(CompleteObjectTransfer<S>),
    Partial(PartialObjectTransfer<S>),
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
    /// The peer has found that the bytes which it has relayed are wrong.
    Retracted,
    /// The peer sent invalid data, which the string describes.
    InvalidData(&'static str),
}

/// The transfer of an object that the peer has finished downloading.
#[derive(Debug)]
pub struct CompleteObjectTransfer<S> {
    reader: FrameReader<S>,
    info: CompleteObjectInfo,
    block_hashes: Arc<BlockHashes>,
    blocks: VecDeque<Range<u64>>,
}

/// The transfer of an object that the peer is still downloading.
#[derive(Debug)]
pub struct PartialObjectTransfer<S> {
    reader: FrameReader<S>,
    object: PartialObjectInfo,
    /// The offset at which the requested range starts.
    range_start: u64,
    /// The part of the requested byte range that has not arrived yet. Its end is an upper bound if the object's size is
    /// unknown.
    remaining: Range<u64>,
    end: Option<Option<(ObjectId, u64)>>,
}

/// Requests an object from `peer` and reads the start of the response. `stream` must be a new stream to `peer`, on
/// which only the byte that marks it as an object request has been sent.
pub async fn send_object_request<S>(
    peer: NodeId,
    stream: S,
    request: &ObjectRequest,
    timeouts: TransferTimeouts,
) -> Result<PeerResponse<S>, TransferError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (known_object, block_hashes) = match &request.known_content {
        KnownContentHashes::Nothing => (None, None),
        KnownContentHashes::Object(object) => (Some(*object), None),
        KnownContentHashes::BlockHashes(block_hashes) => (Some(block_hashes.object_hash()), Some(block_hashes.clone())),
    };
    let get = GetRequest {
        key: request.key,
        known_object: known_object.map(|object| object.0),
        want: request.want,
        needs_block_hashes: block_hashes.is_none(),
        spans: BoundedVec::truncated(request.spans.iter().copied()),
        delegation: request.delegation.clone(),
    };
    debug_assert!(request.spans.len() <= RANGES_PER_REQUEST_MAX, "too many ranges for one request");
    let mut reader = FrameReader {
        peer,
        stream,
        buffer: BytesMut::new(),
        timeout: timeouts.first_byte,
        liveness: timeouts.liveness,
    };
    reader.send(&get.encode()).await?;
    let response = reader.read_response().await?;
    reader.timeout = timeouts.stall;
    match response {
        ResponseFrame::NotHere => Ok(PeerResponse::NotHere),
        ResponseFrame::Busy => Ok(PeerResponse::Busy),
        ResponseFrame::Finished(info) => {
            if known_object.is_some_and(|object| object.0 != info.object) {
                return Err(reader.invalid_data_error("a different object from the one requested"));
            }
            if request.want == RequestedPart::Head {
                return Ok(PeerResponse::Head(info));
            }
            let block_hashes = match block_hashes {
                Some(block_hashes) if block_hashes.object_size() == info.size => block_hashes,
                Some(_) => return Err(reader.invalid_data_error("an incorrect object size")),
                None => Arc::new(reader.read_block_hashes(&info).await?),
            };
            let blocks = blocks_covering_ranges(&request.spans, info.size).into();
            Ok(PeerResponse::Finished(CompleteObjectTransfer { reader, info, block_hashes, blocks }))
        }
        ResponseFrame::Partial(partial) if request.want == RequestedPart::Head => {
            Ok(PeerResponse::PartialHead(partial))
        }
        ResponseFrame::Partial(partial) => {
            let span = request.spans.first().copied().unwrap_or(RequestedByteRange { start: 0, end: u64::MAX });
            let remaining = span.start..span.end.min(partial.total.unwrap_or(u64::MAX));
            Ok(PeerResponse::Partial(PartialObjectTransfer {
                reader,
                object: partial,
                range_start: span.start,
                remaining,
                end: None,
            }))
        }
        _ => Err(reader.invalid_data_error("a response out of sequence")),
    }
}

impl<S: AsyncRead + Unpin> CompleteObjectTransfer<S> {
    /// Returns the object's metadata. The object's hash and its number of 64 KiB blocks have been checked against the
    /// list of block hashes. The exact size is verified only when the last block arrives.
    pub fn object_info(&self) -> &CompleteObjectInfo {
        &self.info
    }

    /// Returns the hashes that verify each 64 KiB block, which can be reused to request the same object from other
    /// peers.
    pub fn block_hashes(&self) -> &Arc<BlockHashes> {
        &self.block_hashes
    }

    /// Returns the offset and the verified bytes of the next 64 KiB block, or `None` after the last requested block.
    /// After an error, do not call this method again; request the missing bytes from another peer.
    pub async fn next_chunk(&mut self) -> Result<Option<(u64, Bytes)>, TransferError> {
        let Some(index) = self.blocks.front().map(|blocks| blocks.start) else { return Ok(None) };
        let start = index * VERIFICATION_BLOCK_BYTES;
        let length = usize::try_from((self.info.size - start).min(VERIFICATION_BLOCK_BYTES)).unwrap_or(0);
        self.reader.fill_buffer(length).await?;
        if !self.block_hashes.verify_block(index, &self.reader.buffer[..length]) {
            return Err(self.reader.invalid_data_error("data that does not match the object's digest"));
        }
        let block = self.reader.buffer.split_to(length).freeze();
        if let Some(blocks) = self.blocks.front_mut() {
            blocks.start += 1;
            if blocks.is_empty() {
                self.blocks.pop_front();
            }
        }
        Ok(Some((start, block)))
    }
}

impl<S: AsyncRead + Unpin> PartialObjectTransfer<S> {
    /// Returns the object's metadata.
    pub fn object_info(&self) -> &PartialObjectInfo {
        &self.object
    }

    /// Returns the offset and the next unverified bytes, or `None` at the end of the range.
    pub async fn next_chunk(&mut self) -> Result<Option<(u64, Bytes)>, TransferError> {
        while self.end.is_none() {
            match self.reader.read_frame().await? {
                // An empty data frame is a keep-alive, which signals that the peer is itself waiting for data.
                ReceivedFrame::Piece(bytes) if bytes.is_empty() => {}
                ReceivedFrame::Piece(bytes) => {
                    let start = self.remaining.start;
                    if bytes.len() as u64 > self.remaining.end.saturating_sub(start) {
                        return Err(self.reader.invalid_data_error("more data than was requested"));
                    }
                    self.remaining.start += bytes.len() as u64;
                    return Ok(Some((start, bytes)));
                }
                ReceivedFrame::Control(ResponseFrame::Complete(object)) => {
                    let size = object.map(|(_, size)| size).or(self.object.total);
                    let has_wrong_size = self.object.total.is_some_and(|total| size != Some(total));
                    let is_too_short = size.is_none_or(|size| self.remaining.start < self.remaining.end.min(size));
                    // A range that starts beyond the end of the object is empty, which is not the peer's fault.
                    let is_too_long = size.is_some_and(|size| self.remaining.start > size.max(self.range_start));
                    // Reject an end marker that contradicts the announced size or the number of bytes received. If the
                    // object's size is unknown, the transfer can end only at the end of the requested range.
                    if has_wrong_size || is_too_long || (is_too_short && !self.remaining.is_empty()) {
                        return Err(self.reader.invalid_data_error("an end marker that contradicts the object size"));
                    }
                    self.end = Some(object.map(|(object, size)| (ObjectId(object), size)));
                }
                ReceivedFrame::Control(ResponseFrame::Interrupted) => {
                    return Err(self.reader.transfer_error(TransferErrorKind::Broken));
                }
                ReceivedFrame::Control(ResponseFrame::Retracted) => {
                    return Err(self.reader.transfer_error(TransferErrorKind::Retracted));
                }
                ReceivedFrame::Control(_) => return Err(self.reader.invalid_data_error("a response out of sequence")),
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
    liveness: PeerLiveness,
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
            Ok(Err(_)) => Err(self.transfer_error(TransferErrorKind::Broken)),
            Err(_) => Err(self.transfer_error(TransferErrorKind::Stalled(self.timeout))),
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
            match self.liveness.timeout_unless_alive(self.timeout, stream.read_buf(&mut self.buffer)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Err(self.transfer_error(TransferErrorKind::Broken)),
                Err(waited) => return Err(self.transfer_error(TransferErrorKind::Stalled(waited))),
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

    /// Reads the next frame from the peer, skipping kinds of frames that this imirror version does not know.
    async fn read_frame(&mut self) -> Result<ReceivedFrame, TransferError> {
        loop {
            let mut header_length = 2;
            let header = loop {
                self.fill_buffer(header_length).await?;
                match wire::parse_header(&self.buffer[..header_length]) {
                    Ok(Some(header)) => break header,
                    Ok(None) => header_length += 1,
                    Err(_) => return Err(self.invalid_data_error("a frame with an invalid length")),
                }
            };
            let length = header.head + header.body;
            self.fill_buffer(length).await?;
            let mut frame = self.buffer.split_to(length).freeze();
            if is_data_frame(header.kind) {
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
    async fn read_block_hashes(&mut self, info: &CompleteObjectInfo) -> Result<BlockHashes, TransferError> {
        let object = ObjectId(info.object);
        // The hash list cannot be arbitrarily long, because decoding has already limited `size` to `OBJECT_BYTES_MAX`.
        let mut remaining = usize::try_from(BlockHashes::hash_count_for_size(info.size) * 32).unwrap_or(usize::MAX);
        let mut values = Vec::new();
        while remaining > 0 {
            let step = remaining.min(BLOCK_HASH_READ_BYTES);
            self.fill_buffer(step).await?;
            values.extend_from_slice(self.buffer.split_to(step).as_chunks::<32>().0);
            remaining -= step;
        }
        BlockHashes::new(object, info.size, values)
            .ok_or_else(|| self.invalid_data_error("block hashes that do not match the object's hash"))
    }
}

impl<S> FrameReader<S> {
    fn transfer_error(&self, reason: TransferErrorKind) -> TransferError {
        TransferError { peer: self.peer, kind: reason }
    }

    fn invalid_data_error(&self, reason: &'static str) -> TransferError {
        self.transfer_error(TransferErrorKind::InvalidData(reason))
    }
}

impl TransferError {
    /// Converts this error to the request outcome that the cluster state machine uses to rank the peer as a source.
    pub(crate) fn to_request_outcome(&self) -> PeerRequestOutcome {
        match self.kind {
            TransferErrorKind::Stalled(_) => PeerRequestOutcome::Stalled,
            TransferErrorKind::Broken => PeerRequestOutcome::Broken,
            TransferErrorKind::Retracted => PeerRequestOutcome::NotHere,
            TransferErrorKind::InvalidData(_) => PeerRequestOutcome::Wrong,
        }
    }
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            TransferErrorKind::Stalled(waited) => write!(f, "the peer {:?} sent nothing for {waited:?}", self.peer),
            TransferErrorKind::Broken => write!(f, "the peer {:?} interrupted the transfer", self.peer),
            TransferErrorKind::Retracted => {
                write!(f, "the peer {:?} reported that its source sent wrong bytes", self.peer)
            }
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
            TransferErrorKind::Retracted => Cause::Changed { host },
            TransferErrorKind::InvalidData(reason) => Cause::Malformed { host, detail: reason.into() },
        };
        Self { error_source: ErrorSource::Peer, retry: RetryPolicy::OtherSource, ..Self::new(cause) }
    }
}

#[cfg(test)]
mod tests;
