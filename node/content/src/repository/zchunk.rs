//! Reads zchunk (`.zck`) files. The format has a header that lists separately compressed chunks, so that clients can
//! download only the chunks that changed.
//!
//! Chunk checksums only identify chunks. They are not verified, because a digest covers the whole file.

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::Range;

use zstd::bulk::Decompressor;

pub(super) const MAGIC: &[u8] = b"\0ZCK1";

/// Maximum size of a zchunk header, in bytes. Fedora's largest headers are about 2 MB.
const HEADER_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Maximum chunk size in bytes. The zchunk tool never creates chunks larger than 10 MB.
const CHUNK_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The zchunk header flag that indicates optional header elements, which a reader can skip.
const OPTIONAL_ELEMENTS_FLAG: u64 = 1 << 1;
/// The zchunk header flag that indicates that each chunk also has a checksum of its decompressed data.
const UNCOMPRESSED_CHECKSUMS_FLAG: u64 = 1 << 2;

/// An entry of the header. Sizes are in bytes.
#[derive(PartialEq, Eq, Hash)]
struct Chunk {
    /// The first bytes of the checksum, of which the shortest type has this many.
    checksum: [u8; 16],
    compressed: usize,
    decompressed: usize,
}

/// The header of a zchunk file. The chunks follow it without gaps.
pub struct ZchunkHeader {
    /// The header's size in bytes, from the start of the file.
    pub length: u64,
    is_compressed: bool,
    chunks: Vec<Chunk>,
}

/// A part of a file that an earlier version of the file contains too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReusedRange {
    pub range: Range<u64>,
    /// The offset of the same bytes in the earlier version.
    pub old_offset: u64,
}

impl ZchunkHeader {
    /// Returns the size of the header in bytes, given the first bytes of the file.
    ///
    /// # Errors
    /// Fails if `lead` is not the start of a zchunk file, or if the header is larger than 32 MiB.
    pub fn length_from_lead(mut lead: &[u8]) -> io::Result<u64> {
        let available = lead.len();
        let (checksum_bytes, rest) = read_lead(&mut lead)?;
        Ok((available - lead.len()) as u64 + checksum_bytes + rest)
    }

    /// Reads exactly the header from the start of a file.
    ///
    /// # Errors
    /// Fails if the header is truncated, is malformed, or uses an unsupported feature.
    pub fn read(input: impl Read) -> io::Result<Self> {
        let mut input = input.take(u64::MAX);
        let (checksum_bytes, rest) = read_lead(&mut input)?;
        skip_bytes(&mut input, checksum_bytes)?;
        let mut header = Vec::new();
        if input.by_ref().take(rest).read_to_end(&mut header)? as u64 != rest {
            return Err(invalid_zchunk_error("the header is truncated"));
        }
        let (is_compressed, chunks) = parse_chunk_index(&mut &header[..], checksum_bytes)?;
        Ok(Self { length: u64::MAX - input.limit(), is_compressed, chunks })
    }

    /// Returns the parts of this file that the file with the header `old` contains too, in ascending order.
    pub fn ranges_shared_with(&self, old: &Self) -> Vec<ReusedRange> {
        let old_offsets: HashMap<&Chunk, u64> = old.chunk_ranges().map(|(chunk, range)| (chunk, range.start)).collect();
        let mut shared: Vec<ReusedRange> = Vec::new();
        for (chunk, range) in self.chunk_ranges().filter(|(_, range)| !range.is_empty()) {
            let Some(&old_offset) = old_offsets.get(chunk) else { continue };
            match shared.last_mut().filter(|last| last.range.end == range.start) {
                Some(last) if last.old_offset + (range.start - last.range.start) == old_offset => {
                    last.range.end = range.end
                }
                _ => shared.push(ReusedRange { range, old_offset }),
            }
        }
        shared
    }

    fn chunk_ranges(&self) -> impl Iterator<Item = (&Chunk, Range<u64>)> {
        self.chunks.iter().scan(self.length, |end, chunk| {
            let start = std::mem::replace(end, *end + chunk.compressed as u64);
            Some((chunk, start..*end))
        })
    }
}

/// Reads the start of a file. Returns the sizes of the header's checksum, which comes next, and of the rest of the header.
fn read_lead(input: &mut impl Read) -> io::Result<(u64, u64)> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    let checksum_bytes = checksum_length(read_varint(input)?)?;
    let rest = read_varint(input)?;
    if magic != MAGIC || rest > HEADER_BYTES_MAX {
        return Err(invalid_zchunk_error("the header is invalid"));
    }
    Ok((checksum_bytes, rest))
}

/// A reader that yields the decompressed content of a zchunk file.
pub struct ZchunkReader<R> {
    input: R,
    /// `None` if the chunks are not compressed.
    decompressor: Option<Decompressor<'static>>,
    chunks: std::vec::IntoIter<Chunk>,
    compressed: Vec<u8>,
    decompressed: Vec<u8>,
    /// The number of bytes of `decompressed` that have already been returned.
    position: usize,
}

impl<R: Read> ZchunkReader<R> {
    /// Reads the header, including the magic number, and the compression dictionary.
    ///
    /// # Errors
    /// Fails if the file is truncated, is malformed, or uses an unsupported feature.
    pub fn new(mut input: R) -> io::Result<Self> {
        let ZchunkHeader { is_compressed, chunks, .. } = ZchunkHeader::read(&mut input)?;
        let mut file = Self {
            input,
            decompressor: None,
            chunks: chunks.into_iter(),
            compressed: Vec::new(),
            decompressed: Vec::new(),
            position: 0,
        };
        // The first chunk, which may be empty, is the compression dictionary for the remaining chunks.
        let dictionary =
            file.chunks.next().ok_or_else(|| invalid_zchunk_error("the compression dictionary is missing"))?;
        if is_compressed {
            file.decompressor = Some(Decompressor::new()?);
            file.decompress_chunk(&dictionary)?;
            file.decompressor = Some(Decompressor::with_dictionary(&std::mem::take(&mut file.decompressed))?);
        } else {
            file.decompress_chunk(&dictionary)?;
            file.decompressed.clear();
        }
        Ok(file)
    }

    fn decompress_chunk(&mut self, chunk: &Chunk) -> io::Result<()> {
        self.compressed.clear();
        self.position = 0;
        self.input.by_ref().take(chunk.compressed as u64).read_to_end(&mut self.compressed)?;
        if self.compressed.len() != chunk.compressed {
            return Err(invalid_zchunk_error("a chunk is truncated"));
        }
        if chunk.compressed == 0 {
            self.decompressed.clear();
        } else if let Some(decompressor) = &mut self.decompressor {
            self.decompressed = decompressor.decompress(&self.compressed, chunk.decompressed)?;
        } else {
            std::mem::swap(&mut self.compressed, &mut self.decompressed);
        }
        if self.decompressed.len() == chunk.decompressed {
            Ok(())
        } else {
            Err(invalid_zchunk_error("the length of a chunk does not match the header"))
        }
    }
}

impl<R: Read> Read for ZchunkReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.position == self.decompressed.len() {
            let Some(chunk) = self.chunks.next() else { return Ok(0) };
            self.decompress_chunk(&chunk)?;
        }
        let read = (&self.decompressed[self.position..]).read(buf)?;
        self.position += read;
        Ok(read)
    }
}

/// Parses the zchunk header. Returns whether the chunks are compressed, and their entries.
fn parse_chunk_index(header: &mut &[u8], checksum_bytes: u64) -> io::Result<(bool, Vec<Chunk>)> {
    skip_bytes(header, checksum_bytes)?;
    let flags = read_varint(header)?;
    if flags & !(OPTIONAL_ELEMENTS_FLAG | UNCOMPRESSED_CHECKSUMS_FLAG) != 0 {
        return Err(invalid_zchunk_error("the header has unknown flags"));
    }
    let is_compressed = match read_varint(header)? {
        0 => false,
        2 => true,
        _ => return Err(invalid_zchunk_error("unknown compression type")),
    };
    if flags & OPTIONAL_ELEMENTS_FLAG != 0 {
        for _ in 0..read_varint(header)? {
            read_varint(header)?;
            let length = read_varint(header)?;
            skip_bytes(header, length)?;
        }
    }
    let length = usize::try_from(read_varint(header)?).ok().filter(|length| *length <= header.len());
    let mut index = &header[..length.ok_or_else(|| invalid_zchunk_error("the header is truncated"))?];
    let chunk_checksum_bytes =
        checksum_length(read_varint(&mut index)?)? * if flags & UNCOMPRESSED_CHECKSUMS_FLAG == 0 { 1 } else { 2 };
    let _count = read_varint(&mut index)?;
    let mut chunks = Vec::new();
    while !index.is_empty() {
        let mut checksum = [0; 16];
        index.read_exact(&mut checksum)?;
        skip_bytes(&mut index, chunk_checksum_bytes - checksum.len() as u64)?;
        let mut length = || {
            usize::try_from(read_varint(&mut index)?)
                .ok()
                .filter(|n| *n <= CHUNK_BYTES_MAX)
                .ok_or_else(|| invalid_zchunk_error(&format!("a chunk exceeds {CHUNK_BYTES_MAX} bytes")))
        };
        chunks.push(Chunk { checksum, compressed: length()?, decompressed: length()? });
    }
    Ok((is_compressed, chunks))
}

fn checksum_length(kind: u64) -> io::Result<u64> {
    match kind {
        // zchunk's checksum types 0 to 3 are SHA-1, SHA-256, SHA-512 and SHA-512 truncated to 128 bits.
        0 => Ok(20),
        1 => Ok(32),
        2 => Ok(64),
        3 => Ok(16),
        _ => Err(invalid_zchunk_error("unknown checksum type")),
    }
}

/// Reads a variable-length integer with seven bits per byte, least significant first. The last byte has its top bit
/// set.
fn read_varint(input: &mut impl Read) -> io::Result<u64> {
    let mut number = 0u64;
    for shift in (0..63).step_by(7) {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        number |= u64::from(byte[0] & 0x7f) << shift;
        if byte[0] & 0x80 != 0 {
            return Ok(number);
        }
    }
    Err(invalid_zchunk_error("a variable-length integer in the header is too long"))
}

fn skip_bytes(input: &mut impl Read, length: u64) -> io::Result<()> {
    if io::copy(&mut input.take(length), &mut io::sink())? == length {
        Ok(())
    } else {
        Err(invalid_zchunk_error("the header is truncated"))
    }
}

fn invalid_zchunk_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid zchunk file: {message}"))
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_varint(mut number: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while number > 0x7f {
            bytes.push((number & 0x7f) as u8);
            number >>= 7;
        }
        bytes.push(number as u8 | 0x80);
        bytes
    }

    /// Builds a zchunk file from `pieces`. The first piece is the dictionary.
    pub(in crate::repository) fn build_zchunk_file(flags: u64, is_compressed: bool, pieces: &[&[u8]]) -> Vec<u8> {
        let mut compressor = zstd::bulk::Compressor::new(3).unwrap();
        let mut index = [encode_varint(3), encode_varint(pieces.len())].concat();
        let mut data = Vec::new();
        for (i, piece) in pieces.iter().enumerate() {
            let compressed = match (piece.is_empty(), is_compressed) {
                (true, _) => Vec::new(),
                (false, true) => compressor.compress(piece).unwrap(),
                (false, false) => piece.to_vec(),
            };
            if i == 0 {
                compressor = zstd::bulk::Compressor::with_dictionary(3, piece).unwrap();
            }
            index.extend(
                &blake3::hash(&compressed).as_bytes()[..if flags & UNCOMPRESSED_CHECKSUMS_FLAG == 0 { 16 } else { 32 }],
            );
            index.extend([encode_varint(compressed.len()), encode_varint(piece.len())].concat());
            data.extend(compressed);
        }
        let elements = [encode_varint(1), encode_varint(0), encode_varint(3), b"abc".to_vec()].concat();
        let elements = if flags & OPTIONAL_ELEMENTS_FLAG == 0 { Vec::new() } else { elements };
        let compression = encode_varint(if is_compressed { 2 } else { 0 });
        let header = [
            vec![1; 32],
            encode_varint(flags as usize),
            compression,
            elements,
            encode_varint(index.len()),
            index,
            encode_varint(0),
        ]
        .concat();
        [MAGIC.to_vec(), encode_varint(1), encode_varint(header.len()), vec![2; 32], header, data].concat()
    }

    fn decompress_all(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut decompressed = Vec::new();
        ZchunkReader::new(bytes)?.read_to_end(&mut decompressed)?;
        Ok(decompressed)
    }

    #[test]
    fn chunks_are_decompressed_in_order() {
        let long = b"some words of a dictionary ".repeat(1000);
        let pieces: [&[u8]; 4] = [b"", b"one", b"", &long];
        for (flags, is_compressed) in
            [(0, true), (0, false), (OPTIONAL_ELEMENTS_FLAG | UNCOMPRESSED_CHECKSUMS_FLAG, true)]
        {
            let file = build_zchunk_file(flags, is_compressed, &pieces);
            assert_eq!(decompress_all(&file).unwrap(), pieces.concat());
            for end in [0, 4, 6, 30, 60, 100, file.len() - 1] {
                assert!(decompress_all(&file[..end]).is_err(), "{end}");
            }
        }
        let dictionary: [&[u8]; 3] = [&long, b"words of a dictionary", b"some words"];
        for is_compressed in [true, false] {
            assert_eq!(
                decompress_all(&build_zchunk_file(0, is_compressed, &dictionary)).unwrap(),
                dictionary[1..].concat()
            );
        }
        assert!(decompress_all(&build_zchunk_file(1, true, &pieces)).is_err(), "data streams are not supported");
        assert!(decompress_all(&build_zchunk_file(0, true, &[])).is_err());
    }

    #[test]
    fn unchanged_chunks_are_found_and_merged_if_adjacent_in_both_files() {
        let old = build_zchunk_file(0, false, &[b"", b"one", b"two", b"six", b"ten"]);
        let new = build_zchunk_file(0, false, &[b"", b"ten", b"one", b"two", b"new", b"six"]);
        let [old_header, header] = [&old, &new].map(|file| ZchunkHeader::read(&file[..]).unwrap());
        assert_eq!(ZchunkHeader::length_from_lead(&new[..10]).unwrap(), header.length);
        let shared = header.ranges_shared_with(&old_header).into_iter().map(|ReusedRange { range, old_offset }| {
            let bytes = &new[range.start as usize..range.end as usize];
            assert!(old[old_offset as usize..].starts_with(bytes));
            String::from_utf8_lossy(bytes)
        });
        assert_eq!(shared.collect::<Vec<_>>(), ["ten", "onetwo", "six"]);
    }

    #[test]
    fn file_from_createrepo_is_decompressed() {
        // This is the package index of an empty repository, written by createrepo_c 0.20 with zchunk 1.2.
        const SAMPLE_INDEX_HEX: &str = "005a434b3181dd1e09ebe67604c2e01efe83ca46cf562d4e4c966f7562151df00ad1f41f98c39094b39e556314b90e75dd1c4752f60359dbe6d4e965\
         bb1de015b5be7d0ca131438082b98383000000000000000000000000000000008080126a4a3cf8b4c8be8d75b1b4172c1aa1f51c81ceea48d68e91e1\
         1a3a8d9f54a484f950948b8028b52ffd209c650300d2c6171a70b73a086d5a2b71db5f326f95000139461c96c0b220f9ff0d3804f2e249aea296a5a0\
         39c3c8301aefc7fc164294edd985b2536937879001e7343cc9765c8d9a8aa9b97c104872016040283c29ddd85bbde6c5093cf56b32eec138aec91103\
         1005759088d949c41928b52ffd200b5900003c2f6d657461646174613e";
        let bytes: Vec<u8> = SAMPLE_INDEX_HEX
            .as_bytes()
            .chunks(2)
            .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
            .collect();
        let text = String::from_utf8(decompress_all(&bytes).unwrap()).unwrap();
        assert!(text.starts_with("<?xml") && text.ends_with("packages=\"0\">\n</metadata>"), "{text}");
    }

    proptest! {
        #[test]
        fn corrupted_zchunk_file_never_panics(at in any::<prop::sample::Index>(), replacement in any::<Vec<u8>>()) {
            let mut file = build_zchunk_file(OPTIONAL_ELEMENTS_FLAG, true, &[b"a dictionary", b"one", b"two"]);
            let from = at.index(file.len());
            let end = (from + replacement.len()).min(file.len());
            file[from..end].copy_from_slice(&replacement[..end - from]);
            let _ = decompress_all(&file);
            let _ = decompress_all(&[MAGIC, &replacement].concat());
        }
    }
}
