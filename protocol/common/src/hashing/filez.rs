//! Computes the libostree checksum of a `.filez` object. A server can recompress a file at any time, and a download can
//! be incomplete, so only the decompressed content can be verified. The input is processed as a stream, and only the
//! header is buffered.
//!
//! A `.filez` consists of the header length (4 bytes, big-endian), 4 zero bytes, the header, and the content as raw
//! deflate. Symbolic links have no content. The checksum is the SHA-256 of the same layout with the content
//! decompressed and without the header's first 8 bytes, which hold the content length. The header is a GVariant value,
//! so it ends with an offset into itself whose width depends on the header's length.

use flate2::{Decompress, FlushDecompress, Status};
use sha2::{Digest, Sha256};

use crate::layout::gvariant_offset_width;

/// Maximum size of the header of an OSTree `.filez` object, in bytes. This allows for as many extended attributes as a
/// file system accepts.
const HEADER_BYTES_MAX: usize = 256 * 1024;

/// The number of bytes before the header of a `.filez` object: the header's length (4 bytes) and padding (4 bytes).
const HEADER_PREFIX_BYTES: usize = 8;

/// The size in bytes of the content length field in a `.filez` header. OSTree's checksum excludes this field.
const SIZE_FIELD_LEN: usize = 8;

/// The position of the file mode in a `.filez` header, counted from the end of the content length field. The mode comes
/// after the owner and group.
const MODE_FIELD_RANGE: std::ops::Range<usize> = 8..12;

/// The size of the decompression buffer, in bytes.
const UNPACK_BUFFER_BYTES: usize = 32 * 1024;

/// A streaming hasher for `.filez` objects.
#[derive(Default)]
pub(super) struct FilezHasher {
    sha256: Sha256,
    /// The bytes received so far that precede the compressed content.
    head: Vec<u8>,
    content: Option<ContentDecoder>,
    is_broken: bool,
}

struct ContentDecoder {
    inflate: Decompress,
    /// The number of decompressed bytes still expected.
    remaining: u64,
    /// False for a symbolic link, which has no content.
    is_file: bool,
    has_ended: bool,
}

impl FilezHasher {
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !self.is_broken && !bytes.is_empty() {
            bytes = match &mut self.content {
                Some(content) => match content.unpack(bytes, &mut self.sha256) {
                    Some(rest) => rest,
                    None => return self.is_broken = true,
                },
                None => self.consume_header_bytes(bytes),
            };
        }
    }

    /// Returns the checksum, or `None` if the input was not a complete and valid `.filez`.
    pub(super) fn finish(self) -> Option<[u8; 32]> {
        if self.is_broken {
            return None;
        }
        let content = self.content?;
        let is_complete = content.remaining == 0 && content.has_ended == content.is_file;
        is_complete.then(|| self.sha256.finalize().into())
    }

    /// Consumes the bytes that belong to the header and returns the remainder.
    fn consume_header_bytes<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let length = |head: &[u8]| {
            let bytes: [u8; 4] = head.get(..4)?.try_into().ok()?;
            Some(HEADER_PREFIX_BYTES.saturating_add(usize::try_from(u32::from_be_bytes(bytes)).ok()?))
        };
        let wanted = if self.head.len() < HEADER_PREFIX_BYTES {
            HEADER_PREFIX_BYTES
        } else {
            length(&self.head).unwrap_or(HEADER_PREFIX_BYTES)
        };
        if wanted > HEADER_BYTES_MAX {
            self.is_broken = true;
            return bytes;
        }
        let (head, rest) = bytes.split_at(bytes.len().min(wanted - self.head.len()));
        self.head.extend_from_slice(head);
        if self.head.len() > HEADER_PREFIX_BYTES && length(&self.head) == Some(self.head.len()) {
            match self.hash_header_and_create_decoder() {
                Some(content) => self.content = Some(content),
                None => self.is_broken = true,
            }
        } else if length(&self.head) == Some(HEADER_PREFIX_BYTES) {
            self.is_broken = true;
        }
        rest
    }

    fn hash_header_and_create_decoder(&mut self) -> Option<ContentDecoder> {
        let (prefix, header) = self.head.split_at(HEADER_PREFIX_BYTES);
        let (size, hashed_header) = header.split_at_checked(SIZE_FIELD_LEN)?;
        let (fields, offset) =
            hashed_header.split_at_checked(hashed_header.len().checked_sub(gvariant_offset_width(header.len()))?)?;
        let mut bytes = [0; 4];
        bytes[..offset.len()].copy_from_slice(offset);
        let offset = u32::from_le_bytes(bytes).checked_sub(u32::try_from(SIZE_FIELD_LEN).ok()?)?;
        let offset_len = (1..=4).find(|len| gvariant_offset_width(fields.len() + len) == *len)?;
        let length = u32::try_from(fields.len() + offset_len).ok()?;
        self.sha256.update(length.to_be_bytes());
        self.sha256.update(&prefix[4..]);
        self.sha256.update(fields);
        self.sha256.update(&offset.to_le_bytes()[..offset_len]);
        let remaining = u64::from_be_bytes(size.try_into().ok()?);
        let mode = u32::from_be_bytes(fields.get(MODE_FIELD_RANGE)?.try_into().ok()?);
        let is_file = mode & 0o170_000 == 0o100_000;
        Some(ContentDecoder { inflate: Decompress::new(false), remaining, is_file, has_ended: false })
    }
}

impl ContentDecoder {
    /// Decompresses and hashes `bytes`, and returns the unconsumed input, which the caller must pass again. Returns
    /// `None` if the data is corrupt.
    fn unpack<'b>(&mut self, mut bytes: &'b [u8], sha256: &mut Sha256) -> Option<&'b [u8]> {
        if self.has_ended || !self.is_file {
            return None;
        }
        let mut buffer = [0; UNPACK_BUFFER_BYTES];
        loop {
            let consumed = self.inflate.total_in();
            let produced = self.inflate.total_out();
            let status = self.inflate.decompress(bytes, &mut buffer, FlushDecompress::None).ok()?;
            let consumed = usize::try_from(self.inflate.total_in() - consumed).ok()?;
            let produced = usize::try_from(self.inflate.total_out() - produced).ok()?;
            self.remaining = self.remaining.checked_sub(produced as u64)?;
            self.has_ended = status == Status::StreamEnd;
            sha256.update(&buffer[..produced]);
            bytes = &bytes[consumed..];
            // Return unless the output buffer was filled, in which case the decompressor may have more output pending.
            if self.has_ended || produced < UNPACK_BUFFER_BYTES {
                return (self.has_ended || bytes.is_empty() || consumed + produced > 0).then_some(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::DeflateEncoder;
    use std::io::Write;

    /// Feeds `filez` to the hasher in chunks of `chunk_size` bytes and returns the checksum in hexadecimal.
    fn checksum_in_hex(filez: &[u8], chunk_size: usize) -> Option<String> {
        let mut hasher = FilezHasher::default();
        filez.chunks(chunk_size).for_each(|bytes| hasher.update(bytes));
        Some(hasher.finish()?.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// Builds a `.filez` for a world-readable file owned by root, as libostree 2022.7 does, but with the given
    /// compression level.
    fn sample_filez_object(level: u32) -> Vec<u8> {
        let header =
            [&4000_u64.to_be_bytes()[..], &[0; 8], &0o100_644_u32.to_be_bytes(), &[0; 4], b"\0", b"\x19"].concat();
        let mut packed = [&u32::try_from(header.len()).unwrap().to_be_bytes()[..], &[0; 4], &header].concat();
        let mut content = DeflateEncoder::new(Vec::new(), Compression::new(level));
        content.write_all(&b"hello, world!!! ".repeat(250)).unwrap();
        packed.extend(content.finish().unwrap());
        packed
    }

    #[test]
    fn checksum_is_independent_of_compression_and_chunking() {
        let expected = checksum_in_hex(&sample_filez_object(9), usize::MAX);
        assert_eq!(expected.as_deref(), Some(SAMPLE_OBJECT_DIGEST));
        for (level, chunk_size) in [(0, 1), (0, 7), (1, 100), (6, 26), (9, 1)] {
            assert_eq!(checksum_in_hex(&sample_filez_object(level), chunk_size), expected, "{level} {chunk_size}");
        }
    }

    const SAMPLE_OBJECT_DIGEST: &str = "2a08ab8d9295f53fa3fab5e07b999f16ddf323639bd9398129e900778587827d";

    #[test]
    fn truncated_or_corrupt_object_does_not_verify() {
        let whole = sample_filez_object(1);
        for cut in [0, 3, 8, 20, 34, whole.len() / 2, whole.len() - 1] {
            assert_eq!(checksum_in_hex(&whole[..cut], 10), None, "{cut} bytes");
        }
        assert_eq!(checksum_in_hex(&[&whole[..], b"x"].concat(), 10), None, "trailing bytes are invalid");
        assert_eq!(checksum_in_hex(b"<!doctype html><html><body>Please log in</body></html>", 10), None);
        assert_eq!(checksum_in_hex(&[0; 100], 10), None);
        let is_detected = |at: &usize| {
            let mut damaged = whole.clone();
            damaged[*at] ^= 1;
            checksum_in_hex(&damaged, 100).as_deref() != Some(SAMPLE_OBJECT_DIGEST)
        };
        // Corrupt only the first 48 bytes. Later bytes include deflate back-references, and changing one of those can
        // still produce the same content.
        let missed: Vec<_> = (0..48).filter(|at| !is_detected(at)).collect();
        assert!(missed.is_empty(), "{missed:?}");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(0_u8..=255, 0..300), length in 0_u8..64) {
            checksum_in_hex(&bytes, 17);
            checksum_in_hex(&[&[0, 0, 0, length, 0, 0, 0, 0][..], &bytes].concat(), 17);
        }
    }
}
