//! The protocol for transferring an object between nodes. Each request uses its own stream.
//!
//! The requester sends one [`GetRequest`], and the peer responds with one [`ResponseFrame`]. If only metadata was
//! requested, nothing follows.
//!
//! [`ResponseFrame::Finished`] is followed by unframed data: the list of BLAKE3 chaining values, if requested, and then
//! the whole 64 KiB blocks that cover the requested byte ranges, in ascending order. If the stream ends
//! early, the transfer was interrupted.
//!
//! [`ResponseFrame::Partial`] is followed by [`ResponseFrame::Piece`] frames for the first span as the bytes arrive,
//! and finally by [`ResponseFrame::Complete`] or [`ResponseFrame::Interrupted`]. An empty piece means that the peer is
//! itself waiting for data.
//!
//! Messages carry ages instead of timestamps, so the clocks of two nodes are never compared. As in [`crate::message`],
//! kind numbers and field order must never change, but a later version can append fields and add kinds.

use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::Range;

use serde::{Deserialize, Serialize};

use crate::identity::Key;
use crate::wire::{BODY_MAX, BoundedBytes, BoundedVec, WireError, encode_frame, encode_frame_header, split_frame};

/// The size in bytes of the smallest block of an object that can be verified on its own.
/// A block consists of 64 BLAKE3 chunks.
pub const VERIFICATION_BLOCK_BYTES: u64 = 64 * 1024;
/// The maximum size of an object that nodes transfer to each other, in bytes. The list of block hashes (BLAKE3 chaining
/// values) for an object of this size takes 32 MiB.
pub const OBJECT_BYTES_MAX: u64 = 64 << 30;
/// The maximum number of byte ranges in one object request.
pub const RANGES_PER_REQUEST_MAX: usize = 16;
/// The maximum number of HTTP headers that a node sends to a peer together with an object.
pub const HEADERS_PER_OBJECT_MAX: usize = 64;
/// The maximum length of a header name, in bytes.
pub const HEADER_NAME_MAX: usize = 128;
/// The maximum length of a header value, in bytes.
pub const HEADER_VALUE_MAX: usize = 8 * 1024;
/// The maximum length of an object's URL, in bytes.
pub const URL_BYTES_MAX: usize = 16 * 1024;
/// The maximum length in bytes of a file's digest from repository metadata. The limit is enough for SHA-512.
pub const DIGEST_BYTES_MAX: usize = 64;
/// The maximum number of content bytes in one [`ResponseFrame::Piece`].
pub const DATA_FRAME_BYTES_MAX: usize = BODY_MAX;

/// The number in a frame's header that marks the frame as a [`GetRequest`].
const GET_REQUEST_FRAME_KIND: u8 = 1;
/// The maximum body size of a `GetRequest`, in bytes. Versions of imirror without zones accept only 1024 bytes, which
/// is enough for any request that does not ask the peer to download the object (a [`DelegatedDownload`]).
const GET_REQUEST_BYTES_MAX: usize = METADATA_FRAME_BYTES_MAX;
const METADATA_FRAME_BYTES_MAX: usize = 48 * 1024;
const STATUS_FRAME_BYTES_MAX: usize = 128;

/// One node's request to another node for an object, or for parts of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRequest {
    /// The requested key.
    pub key: Key,
    /// If set, the peer must send the object only if its content has this BLAKE3 hash. A requester that already has
    /// parts of an object sets the hash, so that the remaining parts come from the same version.
    pub known_object: Option<[u8; 32]>,
    /// Whether to send the content or only the metadata.
    pub want: RequestedPart,
    /// Whether to send the list of hashes that verify each 64 KiB block (BLAKE3 chaining values) before the content. A
    /// requester that already has the list sets this to false.
    pub needs_block_hashes: bool,
    /// The requested byte ranges. An empty list requests the whole object.
    pub spans: BoundedVec<RequestedByteRange, RANGES_PER_REQUEST_MAX>,
    /// If set, the peer downloads the object on the requester's behalf unless the object is in the peer's cache. This
    /// field is sent only to nodes whose version supports zones.
    pub delegation: Option<DelegatedDownload>,
}

/// The details with which a node asks a peer in another zone to download an object from upstream for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegatedDownload {
    /// The object's URL, content class and expected digest, and the headers for the request to upstream. The `status`
    /// field is always 200 here.
    pub description: ObjectDescription,
    /// The URL at which the requester would download the object.
    pub source: BoundedBytes<URL_BYTES_MAX>,
    /// The expected length in bytes.
    pub size: Option<u64>,
    /// Whether the peer must download straight from upstream, without requesting a download lease. The requester sets
    /// this when its own uplink has failed. The requester may hold the site-wide lease itself, so the peer must not
    /// wait for that lease.
    pub is_direct: bool,
    /// The client on whose behalf the file is requested. The peer applies its access rules to that client.
    pub client: RequestingClient,
    /// A number that is the same for all requests from one run of a package manager.
    pub run: u64,
}

/// The party for which a node asks a peer to contact upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestingClient {
    /// The node runs a version that does not name its clients.
    #[default]
    Unknown,
    /// The node itself, on behalf of all its clients.
    Node,
    /// The client with this address.
    Address(IpAddr),
}

/// The parts of an object that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestedPart {
    /// Only the metadata.
    Head,
    /// The metadata and the content.
    Content,
}

/// The byte range `start..end`. An `end` beyond the object's size means the end of the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedByteRange {
    /// The offset of the first byte.
    pub start: u64,
    /// The offset just past the last byte.
    pub end: u64,
}

/// The metadata of an object, taken from upstream's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDescription {
    /// The HTTP status of upstream's response.
    pub status: u16,
    /// The response headers that are cached with the object.
    pub headers: BoundedVec<HttpHeader, HEADERS_PER_OBJECT_MAX>,
    /// The numeric code of the object's content class, such as package or mutable metadata, as determined by the
    /// serving node.
    pub class: u8,
    /// A digest that the content was or will be checked against.
    pub digest: Option<Digest>,
    /// The URL from which the object's key was derived. The URL is included because a node that replicates the object
    /// has no client request to take it from.
    pub name: BoundedBytes<URL_BYTES_MAX>,
}

/// An HTTP header.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpHeader {
    /// The header name.
    pub name: BoundedBytes<HEADER_NAME_MAX>,
    /// The header value.
    pub value: BoundedBytes<HEADER_VALUE_MAX>,
}

/// A digest from repository metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The numeric code of the hash algorithm.
    pub algorithm: u8,
    /// The raw bytes of the digest.
    pub bytes: BoundedBytes<DIGEST_BYTES_MAX>,
}

/// The metadata that a peer sends for an object that is completely in its cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompleteObjectInfo {
    /// The metadata from upstream's response.
    pub description: ObjectDescription,
    /// The BLAKE3 hash of the content.
    pub object: [u8; 32],
    /// The content length in bytes, at most [`OBJECT_BYTES_MAX`].
    pub size: u64,
    /// The time since the object was cached, in milliseconds.
    pub stored_age: u64,
    /// The time since the object was last revalidated with upstream, in milliseconds.
    pub confirmed_age: u64,
    /// The time between the arrival of the request and the measurement of the ages, in milliseconds.
    pub lookup_time: u64,
}

/// The metadata of an object that is still being downloaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialObjectInfo {
    /// The metadata from upstream's response.
    pub description: ObjectDescription,
    /// The content length in bytes, if upstream sent it.
    pub total: Option<u64>,
    /// If the download copies another node's cached object, the time since that object was last revalidated with
    /// upstream, in milliseconds. It is zero if the content is arriving from upstream, or if the sender runs an earlier
    /// version that omits this field.
    pub confirmed_age: u64,
}

/// A frame in the response to a [`GetRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResponseFrame {
    /// The peer has the complete object.
    Finished(CompleteObjectInfo),
    /// The peer is still downloading the object.
    Partial(PartialObjectInfo),
    /// The peer does not have the object, or not in the requested version.
    NotHere,
    /// The peer is too busy to serve the request. It may or may not have the object.
    Busy,
    /// The next bytes of an object that is still being downloaded, at most [`DATA_FRAME_BYTES_MAX`].
    Piece(Vec<u8>),
    /// The whole requested byte range has been sent. Includes the object's BLAKE3 hash and length if the peer's
    /// download has finished.
    Complete(Option<([u8; 32], u64)>),
    /// The peer cannot send the rest of the object that it was downloading.
    Interrupted,
    /// The bytes that the peer has relayed do not match their digest. An `Interrupted` follows, for versions that do not
    /// know this frame.
    Retracted,
}

/// The numbers in a frame's header that identify the variants of `ResponseFrame`.
mod kind {
    pub(super) const COMPLETE_OBJECT_INFO_FRAME: u8 = 2;
    pub(super) const PARTIAL_OBJECT_INFO_FRAME: u8 = 3;
    pub(super) const OBJECT_NOT_FOUND_FRAME: u8 = 4;
    pub(super) const PEER_BUSY_FRAME: u8 = 5;
    pub(super) const DATA_FRAME: u8 = 6;
    pub(super) const END_OF_DATA_FRAME: u8 = 7;
    pub(super) const TRANSFER_INTERRUPTED_FRAME: u8 = 8;
    pub(super) const DATA_RETRACTED_FRAME: u8 = 9;
}

impl GetRequest {
    /// Encodes this request as a frame.
    pub fn encode(&self) -> Vec<u8> {
        // Encoding fails only for sequences of unknown length, and a request contains none.
        encode_frame(GET_REQUEST_FRAME_KIND, &postcard::to_vec(self).unwrap_or_default())
    }

    /// Decodes the request in a frame. Returns `None` if this version does not know the frame's kind.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid frame, or if the body is too long or invalid.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        let (kind, body, _) = split_frame(bytes)?;
        if kind == GET_REQUEST_FRAME_KIND {
            decode_with_size_limit(body, GET_REQUEST_BYTES_MAX).map(Some)
        } else {
            Ok(None)
        }
    }

    /// The maximum body size of a request, in bytes.
    pub const BODY_MAX: usize = GET_REQUEST_BYTES_MAX;
}

impl ResponseFrame {
    /// Encodes this response as a frame.
    ///
    /// # Errors
    ///
    /// Returns `WireError::TooLong` if upstream's headers or a piece exceed the size limit.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        let (kind, body, size_limit) = match self {
            Self::Finished(finished) => {
                (kind::COMPLETE_OBJECT_INFO_FRAME, postcard::to_vec(finished), METADATA_FRAME_BYTES_MAX)
            }
            Self::Partial(partial) => {
                (kind::PARTIAL_OBJECT_INFO_FRAME, postcard::to_vec(partial), METADATA_FRAME_BYTES_MAX)
            }
            Self::NotHere => (kind::OBJECT_NOT_FOUND_FRAME, Ok(Vec::new()), STATUS_FRAME_BYTES_MAX),
            Self::Busy => (kind::PEER_BUSY_FRAME, Ok(Vec::new()), STATUS_FRAME_BYTES_MAX),
            Self::Piece(bytes) if bytes.len() <= DATA_FRAME_BYTES_MAX => {
                return Ok(encode_frame(kind::DATA_FRAME, bytes));
            }
            Self::Piece(_) => return Err(WireError::TooLong(DATA_FRAME_BYTES_MAX as u64)),
            Self::Complete(object) => (kind::END_OF_DATA_FRAME, postcard::to_vec(object), STATUS_FRAME_BYTES_MAX),
            Self::Retracted => (kind::DATA_RETRACTED_FRAME, Ok(Vec::new()), STATUS_FRAME_BYTES_MAX),
            Self::Interrupted => (kind::TRANSFER_INTERRUPTED_FRAME, Ok(Vec::new()), STATUS_FRAME_BYTES_MAX),
        };
        let body = body.map_err(|_| WireError::BadBody)?;
        if body.len() <= size_limit {
            Ok(encode_frame(kind, &body))
        } else {
            Err(WireError::TooLong(size_limit as u64))
        }
    }

    /// Decodes the response in a frame. Returns `None` if this version does not know the frame's kind.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a valid frame, or if the body is too long or invalid for its kind.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, WireError> {
        let (kind, body, _) = split_frame(bytes)?;
        Ok(Some(match kind {
            kind::COMPLETE_OBJECT_INFO_FRAME => {
                let finished: CompleteObjectInfo = decode_with_size_limit(body, METADATA_FRAME_BYTES_MAX)?;
                if finished.size > OBJECT_BYTES_MAX {
                    return Err(WireError::TooLong(OBJECT_BYTES_MAX));
                }
                Self::Finished(finished)
            }
            kind::PARTIAL_OBJECT_INFO_FRAME => {
                let partial: PartialObjectInfo = decode_with_size_limit(body, METADATA_FRAME_BYTES_MAX)?;
                if partial.total.is_some_and(|total| total > OBJECT_BYTES_MAX) {
                    return Err(WireError::TooLong(OBJECT_BYTES_MAX));
                }
                Self::Partial(partial)
            }
            kind::OBJECT_NOT_FOUND_FRAME => Self::NotHere,
            kind::PEER_BUSY_FRAME => Self::Busy,
            kind::DATA_FRAME => Self::Piece(body.to_vec()),
            kind::END_OF_DATA_FRAME => Self::Complete(decode_with_size_limit(body, STATUS_FRAME_BYTES_MAX)?),
            kind::TRANSFER_INTERRUPTED_FRAME => Self::Interrupted,
            kind::DATA_RETRACTED_FRAME => Self::Retracted,
            _ => return Ok(None),
        }))
    }
}

/// Returns the header of a frame with `length` bytes of content (at most [`DATA_FRAME_BYTES_MAX`]), so that a sender
/// can write the content after it without copying.
pub fn data_frame_header(length: usize) -> Vec<u8> {
    encode_frame_header(kind::DATA_FRAME, length)
}

/// Returns whether `kind` is the frame kind of [`ResponseFrame::Piece`], whose body is raw object content.
pub fn is_data_frame(kind: u8) -> bool {
    kind == kind::DATA_FRAME
}

impl HttpHeader {
    /// Creates a header. Returns `None` if the name or the value exceeds its length limit.
    pub fn new(name: &[u8], value: &[u8]) -> Option<Self> {
        let fits = name.len() <= HEADER_NAME_MAX && value.len() <= HEADER_VALUE_MAX;
        fits.then(|| Self { name: BoundedBytes::truncated(name), value: BoundedBytes::truncated(value) })
    }
}

/// Returns the number of separately verifiable 64 KiB blocks in an object of `size` bytes.
pub const fn verification_block_count(size: u64) -> u64 {
    size.div_ceil(VERIFICATION_BLOCK_BYTES)
}

/// Returns the indices of the 64 KiB blocks that cover the byte ranges `spans` in an object of `size`
/// bytes. The result consists of ascending, disjoint index ranges. An empty `spans` selects the whole object.
pub fn blocks_covering_ranges(spans: &[RequestedByteRange], size: u64) -> Vec<Range<u64>> {
    if spans.is_empty() {
        return (size > 0).then(|| 0..verification_block_count(size)).into_iter().collect();
    }
    let mut wanted: Vec<_> = spans
        .iter()
        .map(|span| span.start..span.end.min(size))
        .filter(|bytes| !bytes.is_empty())
        .map(|bytes| bytes.start / VERIFICATION_BLOCK_BYTES..verification_block_count(bytes.end))
        .collect();
    wanted.sort_unstable_by_key(|blocks| blocks.start);
    let mut merged: Vec<Range<u64>> = Vec::with_capacity(wanted.len());
    for blocks in wanted {
        match merged.last_mut() {
            Some(last) if blocks.start <= last.end => last.end = last.end.max(blocks.end),
            _ => merged.push(blocks),
        }
    }
    merged
}

fn decode_with_size_limit<'a, T: Deserialize<'a>>(body: &'a [u8], size_limit: usize) -> Result<T, WireError> {
    if body.len() > size_limit {
        return Err(WireError::TooLong(size_limit as u64));
    }
    // Ignore trailing bytes, which are fields appended by a later version.
    postcard::take_from_bytes(body).map(|(fields, _)| fields).map_err(|_| WireError::BadBody)
}

#[cfg(test)]
mod tests;
