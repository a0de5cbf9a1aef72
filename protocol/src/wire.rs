//! The framing of messages on streams and in datagrams, and bounded types for decoding untrusted input.
//!
//! A frame consists of a kind (one byte), a length (one to three bytes of seven bits each, low bits first) and a body.
//! Readers skip unknown kinds and ignore bytes after the fields that they know, so later versions can add both kinds
//! and fields. The length is checked against a limit before any memory is allocated.

use alloc::vec::Vec;
use core::fmt;
use core::marker::PhantomData;
use core::ops::Deref;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};
use serde::ser::{Serialize, SerializeSeq, Serializer};

/// The maximum body size of any frame, including unknown kinds, in bytes.
pub const BODY_MAX: usize = 64 * 1024;

/// The maximum size of a frame sent as a datagram. It fits in a QUIC datagram even before path MTU discovery.
pub const DATAGRAM_BYTES_MAX: usize = 1100;

/// The maximum size of a frame header (kind and length), in bytes.
pub const FRAME_HEADER_BYTES_MAX: usize = 4;

/// An error in the bytes that a peer sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireError {
    /// The body of a frame, or the object that it describes, exceeds this limit in bytes.
    TooLong(u64),
    /// The length field in a frame's header has too many bytes, or the frame is truncated.
    BadLength,
    /// The body of a frame cannot be decoded as the kind of message that its header names.
    BadBody,
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The kind of message in the body.
    pub kind: u8,
    /// The size of the header, in bytes.
    pub head: usize,
    /// The size of the body in bytes, at most [`BODY_MAX`].
    pub body: usize,
}

/// Parses the frame header at the start of `bytes`, for a caller that reads frames from a stream. Returns `None` if
/// more bytes are needed; [`FRAME_HEADER_BYTES_MAX`] bytes are always enough.
///
/// # Errors
///
/// Fails if the length is too large or badly encoded. The next frame cannot be located, so the caller must close the
/// stream.
pub fn parse_header(bytes: &[u8]) -> Result<Option<FrameHeader>, WireError> {
    let Some((kind, rest)) = bytes.split_first() else {
        return Ok(None);
    };
    let mut body = 0;
    for (index, byte) in rest.iter().take(FRAME_HEADER_BYTES_MAX - 1).enumerate() {
        body |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return if body <= BODY_MAX {
                Ok(Some(FrameHeader { kind: *kind, head: index + 2, body }))
            } else {
                Err(WireError::TooLong(BODY_MAX as u64))
            };
        }
    }
    if rest.len() < FRAME_HEADER_BYTES_MAX - 1 { Ok(None) } else { Err(WireError::BadLength) }
}

/// Splits `bytes` into the kind of the first frame, its body, and the remaining bytes.
pub(crate) fn split_frame(bytes: &[u8]) -> Result<(u8, &[u8], &[u8]), WireError> {
    let header = parse_header(bytes)?.ok_or(WireError::BadLength)?;
    let rest = &bytes[header.head..];
    if rest.len() < header.body {
        return Err(WireError::BadLength);
    }
    let (body, rest) = rest.split_at(header.body);
    Ok((header.kind, body, rest))
}

/// Encodes a frame. The caller must keep `body` within [`BODY_MAX`].
pub(crate) fn encode_frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES_MAX + body.len());
    bytes.extend_from_slice(&encode_frame_header(kind, body.len()));
    bytes.extend_from_slice(body);
    bytes
}

/// Encodes the header of a frame whose body has `length` bytes.
pub(crate) fn encode_frame_header(kind: u8, mut length: usize) -> Vec<u8> {
    debug_assert!(length <= BODY_MAX, "a message of kind {kind} is too large for a frame");
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES_MAX);
    bytes.push(kind);
    while length > 0x7f {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    bytes.push(length as u8);
    bytes
}

/// A list of at most `MAX` items. Decoding rejects a longer list before allocating memory for it.
#[derive(Clone, PartialEq, Eq)]
pub struct BoundedVec<T, const MAX: usize>(Vec<T>);

impl<T, const MAX: usize> BoundedVec<T, MAX> {
    /// Collects the first `MAX` items and drops the rest.
    pub fn truncated(items: impl IntoIterator<Item = T>) -> Self {
        Self(items.into_iter().take(MAX).collect())
    }
}

impl<T, const MAX: usize> Default for BoundedVec<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T, const MAX: usize> Deref for BoundedVec<T, MAX> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T, const MAX: usize> IntoIterator for BoundedVec<T, MAX> {
    type Item = T;
    type IntoIter = alloc::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<T: fmt::Debug, const MAX: usize> fmt::Debug for BoundedVec<T, MAX> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<T: Serialize, const MAX: usize> Serialize for BoundedVec<T, MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut seq = serializer.serialize_seq(Some(self.0.len()))?;
        self.0.iter().try_for_each(|item| seq.serialize_element(item))?;
        seq.end()
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedVec<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(BoundedVecVisitor::<T, MAX>(PhantomData))
    }
}

struct BoundedVecVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedVecVisitor<T, MAX> {
    type Value = BoundedVec<T, MAX>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MAX} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        // Forbid zero-sized items, because with them a few bytes of input could declare a huge list.
        const { assert!(size_of::<T>() > 0) };
        let declared_length = seq.size_hint().unwrap_or(0);
        if declared_length > MAX {
            return Err(A::Error::invalid_length(declared_length, &self));
        }
        // The declared length is untrusted, so preallocate only a little.
        let mut items = Vec::with_capacity(declared_length.min(32));
        while let Some(item) = seq.next_element()? {
            if items.len() == MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
            items.push(item);
        }
        Ok(BoundedVec(items))
    }
}

/// An item of a list in a message, to which a later protocol version has added fields. The item's serde implementation
/// must skip the added fields, because they are encoded after the list.
pub trait Extended {
    /// The fields that a later protocol version has added to the item.
    type More: Default + Serialize;

    /// Returns the fields that a later protocol version has added to the item.
    fn extension(&self) -> Self::More;

    /// Sets the fields that a later protocol version has added to the item.
    fn set_extension(&mut self, extension: Self::More);
}

/// A list of at most `MAX` items that implement [`Extended`]. It is encoded as two lists: the original fields of all
/// items, then their appended fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VecWithAppendedFields<T, const MAX: usize>(BoundedVec<T, MAX>);

impl<T, const MAX: usize> VecWithAppendedFields<T, MAX> {
    /// Collects the first `MAX` items and drops the rest.
    pub fn truncated(items: impl IntoIterator<Item = T>) -> Self {
        Self(BoundedVec::truncated(items))
    }
}

impl<T, const MAX: usize> Deref for VecWithAppendedFields<T, MAX> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Extended + Serialize, const MAX: usize> Serialize for VecWithAppendedFields<T, MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.0, BoundedVec::<T::More, MAX>::truncated(self.iter().map(T::extension))).serialize(serializer)
    }
}

impl<'de, T: Extended<More: Deserialize<'de>> + Deserialize<'de>, const MAX: usize> Deserialize<'de>
    for VecWithAppendedFields<T, MAX>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (mut items, extension) = <(BoundedVec<T, MAX>, BoundedVec<T::More, MAX>)>::deserialize(deserializer)?;
        items.0.iter_mut().zip(extension).for_each(|(item, extension)| item.set_extension(extension));
        Ok(Self(items))
    }
}

/// A byte string of at most `MAX` bytes, which is encoded and decoded as one block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoundedBytes<const MAX: usize>(Vec<u8>);

impl<const MAX: usize> BoundedBytes<MAX> {
    /// Copies the first `MAX` bytes and drops the rest.
    pub fn truncated(bytes: &[u8]) -> Self {
        Self(bytes[..bytes.len().min(MAX)].to_vec())
    }
}

impl<const MAX: usize> Deref for BoundedBytes<MAX> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl<const MAX: usize> Serialize for BoundedBytes<MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de, const MAX: usize> Deserialize<'de> for BoundedBytes<MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = <&[u8]>::deserialize(deserializer)?;
        if bytes.len() > MAX {
            return Err(D::Error::invalid_length(bytes.len(), &"fewer bytes"));
        }
        Ok(Self(bytes.to_vec()))
    }
}

impl fmt::Display for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TooLong(limit) => return write!(f, "a transfer between nodes exceeds its limit of {limit} bytes"),
            Self::BadLength => "a message from another node is truncated or has an invalid length field",
            Self::BadBody => "a message between nodes does not have the format that its type requires",
        })
    }
}

impl core::error::Error for WireError {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn header_is_parsed_as_soon_as_it_is_complete() {
        assert_eq!(parse_header(&[]), Ok(None));
        assert_eq!(parse_header(&[7]), Ok(None));
        assert_eq!(parse_header(&[7, 5]), Ok(Some(FrameHeader { kind: 7, head: 2, body: 5 })));
        assert_eq!(parse_header(&[7, 0x85, 1]), Ok(Some(FrameHeader { kind: 7, head: 3, body: 133 })));
        assert_eq!(parse_header(&[7, 0x80, 0x80]), Ok(None));
        assert_eq!(parse_header(&[7, 0x80, 0x80, 4]), Ok(Some(FrameHeader { kind: 7, head: 4, body: BODY_MAX })));
        assert!(alloc::format!("{}", parse_header(&[7, 0x81, 0x80, 4]).unwrap_err()).ends_with("65536 bytes"));
        assert_eq!(parse_header(&[7, 0x80, 0x80, 0x80]), Err(WireError::BadLength));
    }

    #[test]
    fn oversized_lists_are_refused() {
        let huge_length = postcard::to_vec(&u64::MAX).unwrap();
        assert!(postcard::from_bytes::<BoundedVec<u8, 9>>(&huge_length).is_err());
        let ten = postcard::to_vec(&alloc::vec![0u8; 10]).unwrap();
        assert!(postcard::from_bytes::<BoundedVec<u8, 9>>(&ten).is_err());
        assert!(postcard::from_bytes::<BoundedBytes<9>>(&ten).is_err());
        assert_eq!(postcard::from_bytes::<BoundedBytes<10>>(&ten).unwrap().len(), 10);
    }

    proptest! {
        #[test]
        fn frames_round_trip(kind: u8, body in prop::collection::vec(any::<u8>(), 0..300), after: Vec<u8>) {
            let mut bytes = encode_frame(kind, &body);
            bytes.extend_from_slice(&after);
            prop_assert_eq!(split_frame(&bytes), Ok((kind, &body[..], &after[..])));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes: Vec<u8>) {
            let _ = split_frame(&bytes);
        }
    }
}
