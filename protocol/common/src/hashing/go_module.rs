//! Computes Go's `h1` digest of a module archive. It is the SHA-256 of a listing with one line, `SHA256  NAME`, for
//! each file in the ZIP archive, sorted by name.
//!
//! The archive is read as a stream, in the order of its local headers, whereas Go follows the central directory at its
//! end. An archive therefore has a digest only if the local headers and the central directory describe exactly the same
//! files, and the archive contains nothing else. ZIP64, archive comments, and uncompressed files of unannounced length
//! are not supported; Go does not write them for modules of fewer than 65,535 files. The record layouts are those of
//! PKWARE's APPNOTE.TXT, section 4.3.

use flate2::{Crc, Decompress, FlushDecompress, Status};
use ring::digest::{Context, SHA256};

use crate::digest::{Algorithm, Digest};

/// Go's limit on the total size of a module's files. The limit also bounds the CPU time that a ZIP bomb can take.
const UNPACKED_MODULE_BYTES_MAX: u64 = 500 * 1024 * 1024;

/// The limit on the total length of the file names in a module's ZIP archive, which are kept in memory.
const TOTAL_FILE_NAME_BYTES_MAX: usize = 8 * 1024 * 1024;

const UNPACK_BUFFER_BYTES: usize = 32 * 1024;

const ZIP_LOCAL_HEADER_SIGNATURE: &[u8] = b"PK\x03\x04";
const ZIP_DATA_DESCRIPTOR_SIGNATURE: &[u8] = b"PK\x07\x08";
const ZIP_CENTRAL_HEADER_SIGNATURE: &[u8] = b"PK\x01\x02";
const ZIP_DIRECTORY_END_SIGNATURE: &[u8] = b"PK\x05\x06";

const ZIP_METHOD_STORED: u64 = 0;
const ZIP_METHOD_DEFLATED: u64 = 8;

/// The ZIP header flag that indicates that a file's content is followed by a data descriptor with the file's checksum
/// and sizes.
const ZIP_DATA_DESCRIPTOR_FLAG: u64 = 8;

/// Computes Go's `h1` digest of a module's ZIP archive while the archive is being received.
#[derive(Default)]
pub(super) struct GoModuleHasher {
    state: ZipParserState,
    /// The number of archive bytes consumed.
    position: u64,
    /// The bytes received so far of the ZIP header or data descriptor that is being read.
    record: Vec<u8>,
    files: Vec<ArchivedFile>,
    name_bytes: usize,
    unpacked_bytes: u64,
    /// The number of files whose entry in the ZIP central directory has been read and matches the local header.
    confirmed: usize,
    directory_start: Option<u64>,
}

#[derive(Default)]
enum ZipParserState {
    #[default]
    Record,
    Content(Box<FileDecoder>),
    /// A file's content has been read, and the ZIP data descriptor with its checksum and sizes must come next.
    Descriptor,
    Complete,
    Broken,
}

struct ArchivedFile {
    name: Vec<u8>,
    /// The offset of this file's local header in the ZIP archive.
    offset: u64,
    method: u64,
    has_descriptor: bool,
    totals: CrcAndSizes,
    sha256: [u8; 32],
}

/// The CRC-32, the compressed size and the uncompressed size, which every kind of ZIP record has in this order.
type CrcAndSizes = [u64; 3];

struct FileDecoder {
    /// The file being read. Its CRC-32 and sizes are those of the local header until the content has been read.
    file: ArchivedFile,
    inflate: Option<Decompress>,
    compressed_bytes: u64,
    crc: Crc,
    sha256: Context,
}

impl GoModuleHasher {
    pub(super) fn file_list_bytes(&self) -> usize {
        self.name_bytes + self.files.capacity() * size_of::<ArchivedFile>()
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && self.consume_archive_bytes(&mut bytes).is_some() {}
        if !bytes.is_empty() {
            self.state = ZipParserState::Broken;
        }
    }

    /// Returns the digest, or `None` if the input was not a complete and consistent archive.
    pub(super) fn finish(mut self) -> Option<[u8; 32]> {
        self.files.sort_by(|a, b| a.name.cmp(&b.name));
        let has_duplicates = self.files.windows(2).any(|pair| pair[0].name == pair[1].name);
        if !matches!(self.state, ZipParserState::Complete) || has_duplicates {
            return None;
        }
        let mut listing = Context::new(&SHA256);
        for file in &self.files {
            let hex = Digest::new(Algorithm::Sha256, &file.sha256)?.hex();
            for part in [hex.as_bytes(), b"  ", &file.name, b"\n"] {
                listing.update(part);
            }
        }
        listing.finish().as_ref().try_into().ok()
    }

    /// Consumes the start of `bytes`. Returns `None`, and leaves the state `Broken`, if the archive is invalid.
    fn consume_archive_bytes(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let before = bytes.len();
        let state = std::mem::replace(&mut self.state, ZipParserState::Broken);
        self.state = match state {
            ZipParserState::Content(decoder) => self.hash_file_content(decoder, bytes)?,
            ZipParserState::Record | ZipParserState::Descriptor => {
                let missing = zip_record_length(&self.record)? - self.record.len();
                self.record.extend_from_slice(bytes.split_off(..missing.min(bytes.len()))?);
                if self.record.len() < zip_record_length(&self.record)? {
                    state
                } else {
                    let record = std::mem::take(&mut self.record);
                    let offset = self.position + (before - bytes.len()) as u64 - record.len() as u64;
                    self.parse_zip_record(&record, offset, matches!(state, ZipParserState::Descriptor))?
                }
            }
            ZipParserState::Complete | ZipParserState::Broken => return None,
        };
        self.position += (before - bytes.len()) as u64;
        Some(())
    }

    fn parse_zip_record(&mut self, record: &[u8], offset: u64, expects_descriptor: bool) -> Option<ZipParserState> {
        match (record.get(..4)?, expects_descriptor) {
            (ZIP_DATA_DESCRIPTOR_SIGNATURE, true) => {
                (self.files.last()?.totals == read_crc_and_sizes(record, 4)?).then_some(ZipParserState::Record)
            }
            (ZIP_LOCAL_HEADER_SIGNATURE, false) if self.directory_start.is_none() => self.begin_file(record, offset),
            (ZIP_CENTRAL_HEADER_SIGNATURE, false) => {
                self.directory_start.get_or_insert(offset);
                let file = self.files.get(self.confirmed)?;
                self.confirmed += 1;
                let is_same = record.get(46..46 + read_length_field(record, 28)?)? == file.name
                    && (read_little_endian(record, 8, 2)? & ZIP_DATA_DESCRIPTOR_FLAG != 0) == file.has_descriptor
                    && (read_little_endian(record, 10, 2)?, read_little_endian(record, 42, 4)?)
                        == (file.method, file.offset)
                    && read_crc_and_sizes(record, 16)? == file.totals;
                is_same.then_some(ZipParserState::Record)
            }
            (ZIP_DIRECTORY_END_SIGNATURE, false) => {
                let start = self.directory_start?;
                let is_same = self.confirmed == self.files.len()
                    && read_little_endian(record, 4, 4)? == 0
                    && [read_length_field(record, 8)?, read_length_field(record, 10)?] == [self.confirmed; 2]
                    && (read_little_endian(record, 12, 4)?, read_little_endian(record, 16, 4)?)
                        == (offset - start, start)
                    && read_length_field(record, 20)? == 0;
                is_same.then_some(ZipParserState::Complete)
            }
            _ => None,
        }
    }

    fn begin_file(&mut self, header: &[u8], offset: u64) -> Option<ZipParserState> {
        let name = header.get(30..30 + read_length_field(header, 26)?)?.to_vec();
        self.name_bytes += name.len();
        if name.contains(&b'\n')
            || self.name_bytes > TOTAL_FILE_NAME_BYTES_MAX
            || self.files.len() >= usize::from(u16::MAX)
        {
            return None;
        }
        let has_descriptor = read_little_endian(header, 6, 2)? & ZIP_DATA_DESCRIPTOR_FLAG != 0;
        let method = read_little_endian(header, 8, 2)?;
        let inflate = match method {
            ZIP_METHOD_DEFLATED => Some(Decompress::new(false)),
            ZIP_METHOD_STORED => None,
            _ => return None,
        };
        let file = ArchivedFile {
            name,
            offset,
            method,
            has_descriptor,
            totals: read_crc_and_sizes(header, 14)?,
            sha256: [0; 32],
        };
        let decoder =
            FileDecoder { file, inflate, compressed_bytes: 0, crc: Crc::new(), sha256: Context::new(&SHA256) };
        Some(ZipParserState::Content(Box::new(decoder)))
    }

    /// Unpacks and hashes one buffer of the current file.
    fn hash_file_content(&mut self, mut decoder: Box<FileDecoder>, bytes: &mut &[u8]) -> Option<ZipParserState> {
        let mut buffer = [0; UNPACK_BUFFER_BYTES];
        let (consumed, unpacked, has_ended) = match &mut decoder.inflate {
            Some(inflate) => {
                let total_in = inflate.total_in();
                let total_out = inflate.total_out();
                let status = inflate.decompress(bytes, &mut buffer, FlushDecompress::None).ok()?;
                let consumed = usize::try_from(inflate.total_in() - total_in).ok()?;
                let unpacked = &buffer[..usize::try_from(inflate.total_out() - total_out).ok()?];
                (consumed, unpacked, status == Status::StreamEnd)
            }
            None => {
                let remaining = usize::try_from(decoder.file.totals[1] - decoder.compressed_bytes).ok()?;
                let consumed = remaining.min(bytes.len());
                (consumed, &bytes[..consumed], consumed == remaining)
            }
        };
        self.unpacked_bytes += unpacked.len() as u64;
        let is_stuck = consumed == 0 && unpacked.is_empty() && !has_ended;
        if is_stuck || self.unpacked_bytes.max(self.position) > UNPACKED_MODULE_BYTES_MAX {
            return None;
        }
        decoder.compressed_bytes += consumed as u64;
        decoder.crc.update(unpacked);
        decoder.sha256.update(unpacked);
        *bytes = &bytes[consumed..];
        if has_ended { self.end_file(*decoder) } else { Some(ZipParserState::Content(decoder)) }
    }

    fn end_file(
        &mut self,
        FileDecoder { file, compressed_bytes, crc, sha256, .. }: FileDecoder,
    ) -> Option<ZipParserState> {
        let totals = [crc.sum().into(), compressed_bytes, crc.amount().into()];
        let next = if file.has_descriptor {
            ZipParserState::Descriptor
        } else {
            (file.totals == totals).then_some(ZipParserState::Record)?
        };
        self.files.push(ArchivedFile { totals, sha256: sha256.finish().as_ref().try_into().ok()?, ..file });
        Some(next)
    }
}

/// Returns the length of the ZIP record that begins with the bytes `start`. The result is a lower bound until `start`
/// includes all length fields. Returns `None` if the record's signature is unknown.
fn zip_record_length(start: &[u8]) -> Option<usize> {
    let (fixed, length_fields): (usize, &[usize]) = match start.get(..4) {
        None => return Some(4),
        Some(ZIP_LOCAL_HEADER_SIGNATURE) => (30, &[26, 28]),
        Some(ZIP_DATA_DESCRIPTOR_SIGNATURE) => (16, &[]),
        Some(ZIP_CENTRAL_HEADER_SIGNATURE) => (46, &[28, 30, 32]),
        Some(ZIP_DIRECTORY_END_SIGNATURE) => (22, &[]),
        Some(_) => return None,
    };
    Some(fixed + length_fields.iter().filter_map(|at| read_length_field(start, *at)).sum::<usize>())
}

/// Reads a little-endian number of `width` bytes.
fn read_little_endian(record: &[u8], at: usize, width: usize) -> Option<u64> {
    Some(record.get(at..at + width)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn read_length_field(record: &[u8], at: usize) -> Option<usize> {
    usize::try_from(read_little_endian(record, at, 2)?).ok()
}

fn read_crc_and_sizes(record: &[u8], at: usize) -> Option<CrcAndSizes> {
    Some([
        read_little_endian(record, at, 4)?,
        read_little_endian(record, at + 4, 4)?,
        read_little_endian(record, at + 8, 4)?,
    ])
}

#[cfg(test)]
mod tests {
    use std::io::{self, Cursor, Read};

    use zip::CompressionMethod::{Deflated, Stored};
    use zip::ZipWriter;
    use zip::write::SimpleFileOptions;

    use super::*;
    use crate::hashing::digest_of;

    const SAMPLE_MODULE_FILES: [(&str, &str); 3] =
        [("m@v1/b.go", "package m\n"), ("m@v1/empty", ""), ("m@v1/a", "aaaaaaaaaaaaaaaa")];

    fn write_sample_archive<W: io::Write + io::Seek>(mut archive: ZipWriter<W>, method: zip::CompressionMethod) -> W {
        for (name, content) in SAMPLE_MODULE_FILES {
            archive.start_file(name, SimpleFileOptions::default().compression_method(method)).unwrap();
            io::copy(&mut content.as_bytes(), &mut archive).unwrap();
        }
        archive.finish().unwrap()
    }

    fn hash_in_pieces(archive: &[u8], piece: usize) -> Option<[u8; 32]> {
        let mut hasher = GoModuleHasher::default();
        archive.chunks(piece).for_each(|bytes| hasher.update(bytes));
        hasher.finish()
    }

    /// Computes the digest as Go does: from the files that the central directory lists.
    fn digest_as_go_computes_it(archive: &[u8]) -> Option<[u8; 32]> {
        let mut archive = zip::ZipArchive::new(Cursor::new(archive)).ok()?;
        let mut names: Vec<_> = archive.file_names().map(str::to_owned).collect();
        names.sort();
        let mut listing = String::new();
        for name in names {
            let mut content = Vec::new();
            archive.by_name(&name).ok()?.read_to_end(&mut content).ok()?;
            listing += &format!("{}  {name}\n", digest_of(Algorithm::Sha256, &content)?.hex());
        }
        digest_of(Algorithm::Sha256, listing.as_bytes())?.bytes().try_into().ok()
    }

    #[test]
    fn digest_is_independent_of_compression_descriptors_and_chunking() {
        let archives = [
            write_sample_archive(ZipWriter::new(Cursor::new(Vec::new())), Stored).into_inner(),
            write_sample_archive(ZipWriter::new(Cursor::new(Vec::new())), Deflated).into_inner(),
            write_sample_archive(ZipWriter::new_stream(Vec::new()), Deflated).into_inner(),
        ];
        let expected = digest_as_go_computes_it(&archives[0]).unwrap();
        for archive in &archives {
            for piece in [1, 7, usize::MAX] {
                assert_eq!(hash_in_pieces(archive, piece), Some(expected), "pieces of {piece} bytes");
            }
        }
    }

    #[test]
    fn damaged_archive_matches_the_digest_only_if_its_files_are_unchanged() {
        let archive = write_sample_archive(ZipWriter::new_stream(Vec::new()), Deflated).into_inner();
        let expected = digest_as_go_computes_it(&archive);
        for at in 0..archive.len() {
            assert_eq!(hash_in_pieces(&archive[..at], 50), None, "cut at {at}");
            let mut damaged = archive.clone();
            damaged[at] ^= 2;
            if hash_in_pieces(&damaged, 50) == expected {
                assert!(digest_as_go_computes_it(&damaged).is_none_or(|other| Some(other) == expected), "byte {at}");
            }
        }
        assert_eq!(hash_in_pieces(&archive.repeat(2), 50), None, "a second archive follows");
    }

    #[test]
    fn archive_that_unpacks_beyond_the_limit_has_no_digest() {
        let archive = write_sample_archive(ZipWriter::new_stream(Vec::new()), Deflated).into_inner();
        let mut hasher = GoModuleHasher { unpacked_bytes: UNPACKED_MODULE_BYTES_MAX - 5, ..GoModuleHasher::default() };
        hasher.update(&archive);
        assert!(hasher.files.is_empty() && hasher.finish().is_none());
    }
}
