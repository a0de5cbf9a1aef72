//! Verifies the CRCs in gzip files (RFC 1952) and ZIP archives, which include npm's tarballs, jars and wheels, and the
//! digests in RPM packages.

use std::io::{self, BufRead, BufReader, Read};

use flate2::CrcReader;
use flate2::bufread::GzDecoder;
use flate2::read::DeflateDecoder;
use imirror_content::rules::copies::damage::Integrity;

use super::rpm::is_damaged_rpm;

/// Bounds the CPU time for one file.
const UNPACKED_BYTES_MAX: u64 = 512 * 1024 * 1024;

/// The lengths of a ZIP archive's records, without their names and comments.
const LOCAL_HEADER_BYTES: usize = 30;
const CENTRAL_HEADER_BYTES: usize = 46;
const END_RECORD_BYTES: usize = 22;

/// A size or offset with this value is in a ZIP64 record instead.
const ZIP64_MARKER: u64 = 0xffff_ffff;

const METHOD_STORED: u64 = 0;
const METHOD_DEFLATE: u64 = 8;

/// Checks a file of `length` bytes. `read_from` returns a reader that begins at an offset.
pub(super) fn check_archive<R: Read>(length: u64, read_from: impl Fn(u64) -> R) -> Integrity {
    let result = match read_bytes(&mut read_from(0), 6).as_deref() {
        Ok([0x1f, 0x8b, 8, 0..32, ..]) => check_gzip(read_from(0)),
        Ok([b'P', b'K', 3, 4, 10..64, 0]) => check_zip(length, read_from),
        // No digest covers the package's signatures, so it is never known to be intact.
        Ok([0xed, 0xab, 0xee, 0xdb, ..]) if is_damaged_rpm(read_from(0)) == Some(true) => Ok(Integrity::Damaged),
        _ => Ok(Integrity::Unknown),
    };
    result.unwrap_or(Integrity::Damaged)
}

/// Checks each member. Like gzip, accepts zeros after the last one, with which bsdtar pads its output. Other data there,
/// such as a signature, has no checksum.
fn check_gzip(file: impl Read) -> io::Result<Integrity> {
    let mut file = BufReader::new(file);
    let mut allowance = UNPACKED_BYTES_MAX;
    while file.fill_buf()?.starts_with(&[0x1f]) {
        allowance -= io::copy(&mut GzDecoder::new(&mut file).take(allowance), &mut io::sink())?;
        if allowance == 0 {
            return Ok(Integrity::Unknown);
        }
    }
    Ok(if file.bytes().all(|byte| matches!(byte, Ok(0))) { Integrity::Intact } else { Integrity::Unknown })
}

/// Compares each member with its record in the central directory.
fn check_zip<R: Read>(length: u64, read_from: impl Fn(u64) -> R) -> io::Result<Integrity> {
    let mut tail = Vec::new();
    read_from(length.saturating_sub(END_RECORD_BYTES as u64 + u64::from(u16::MAX))).read_to_end(&mut tail)?;
    let Some(end) = tail.windows(END_RECORD_BYTES).rfind(|record| record.starts_with(b"PK\x05\x06")) else {
        return Ok(Integrity::Damaged);
    };
    let count = little_endian(&end[10..12]);
    let directory_offset = little_endian(&end[16..20]);
    if count == u64::from(u16::MAX) || directory_offset == ZIP64_MARKER {
        return Ok(Integrity::Unknown);
    }
    let mut directory = BufReader::new(read_from(directory_offset));
    let mut total = 0;
    for _ in 0..count {
        let member = ZipMember::read(&mut directory)?;
        total += member.size.max(member.packed_size);
        if !member.is_supported() || total > UNPACKED_BYTES_MAX {
            return Ok(Integrity::Unknown);
        }
        if !member.matches(read_from(member.offset))? {
            return Ok(Integrity::Damaged);
        }
    }
    Ok(Integrity::Intact)
}

/// A record in the central directory.
struct ZipMember {
    name: Vec<u8>,
    is_encrypted: bool,
    method: u64,
    crc: u64,
    packed_size: u64,
    size: u64,
    offset: u64,
}

impl ZipMember {
    fn read(directory: &mut impl Read) -> io::Result<Self> {
        let header = read_header::<CENTRAL_HEADER_BYTES>(directory, b"PK\x01\x02")?;
        let name = read_bytes(directory, little_endian(&header[28..30]))?;
        let _extra_and_comment =
            read_bytes(directory, little_endian(&header[30..32]) + little_endian(&header[32..34]))?;
        Ok(Self {
            name,
            is_encrypted: header[8] & 1 != 0,
            method: little_endian(&header[10..12]),
            crc: little_endian(&header[16..20]),
            packed_size: little_endian(&header[20..24]),
            size: little_endian(&header[24..28]),
            offset: little_endian(&header[42..46]),
        })
    }

    fn is_supported(&self) -> bool {
        !self.is_encrypted && matches!(self.method, METHOD_STORED | METHOD_DEFLATE) && self.offset != ZIP64_MARKER
    }

    /// Returns whether `file` continues with this member's local header and content.
    fn matches(&self, mut file: impl Read) -> io::Result<bool> {
        let header = read_header::<LOCAL_HEADER_BYTES>(&mut file, b"PK\x03\x04")?;
        let name = read_bytes(&mut file, little_endian(&header[26..28]))?;
        let _extra = read_bytes(&mut file, little_endian(&header[28..30]))?;
        let mut packed = file.take(self.packed_size);
        let content: &mut dyn Read =
            if self.method == METHOD_STORED { &mut packed } else { &mut DeflateDecoder::new(packed) };
        let mut content = CrcReader::new(content.take(self.size));
        let size = io::copy(&mut content, &mut io::sink())?;
        Ok(name == self.name && size == self.size && u64::from(content.crc().sum()) == self.crc)
    }
}

fn read_header<const LENGTH: usize>(file: &mut impl Read, magic: &[u8]) -> io::Result<[u8; LENGTH]> {
    let mut header = [0; LENGTH];
    file.read_exact(&mut header)?;
    if header.starts_with(magic) { Ok(header) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// Reads `count` bytes, or fewer at the end of the file.
fn read_bytes(file: &mut impl Read, count: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(count).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::*;

    /// The text `content content content`, compressed.
    const GZIP: &str = "H4sIAAAAAAACA0vOzytJzStRSEalATJD5YQXAAAA";

    /// The same text as a deflated and as a stored member.
    const ZIP: &str = "UEsDBBQAAAAIAAAAIQAyQ+WEDAAAABcAAAABAAAAYUvOzytJzStRSEalAVBLAwQUAAAAAAAAACEAMkPlhBcAAAAXAAAAAQAA\
        AGJjb250ZW50IGNvbnRlbnQgY29udGVudFBLAQIUAxQAAAAIAAAAIQAyQ+WEDAAAABcAAAABAAAAAAAAAAAAAACAAQAAAABh\
        UEsBAhQDFAAAAAAAAAAhADJD5YQXAAAAFwAAAAEAAAAAAAAAAAAAAIABKwAAAGJQSwUGAAAAAAIAAgBeAAAAYQAAAAAA";

    fn check(file: &[u8]) -> Integrity {
        check_archive(file.len() as u64, |offset| file.get(usize::try_from(offset).unwrap()..).unwrap_or_default())
    }

    #[test]
    fn data_after_an_archive_is_not_damage() {
        let [gzip, zip] = [GZIP, ZIP].map(|encoded| BASE64_STANDARD.decode(encoded).unwrap());
        for (archive, rest, expected) in [
            (&gzip, &[0; 10_000][..], Integrity::Intact),
            (&zip, &[0; 10_000][..], Integrity::Intact),
            (&gzip, &b"signature"[..], Integrity::Unknown),
            (&gzip, &gzip[..], Integrity::Intact),
            (&gzip, &gzip[..20], Integrity::Damaged),
        ] {
            assert_eq!(check(&[&archive[..], rest].concat()), expected, "{}", rest.len());
        }
    }

    #[test]
    fn truncation_and_changed_content_are_detected() {
        for (encoded, covered_offsets) in [(GZIP, &[12, 24][..]), (ZIP, &[30, 33, 80, 113, 143])] {
            let file = BASE64_STANDARD.decode(encoded).unwrap();
            assert_eq!(check(&file), Integrity::Intact);
            for offset in 6..file.len() {
                assert_eq!(check(&file[..offset]), Integrity::Damaged, "{offset}");
                let mut changed = file.clone();
                changed[offset] ^= 0xff;
                assert!(check(&changed) == Integrity::Damaged || !covered_offsets.contains(&offset), "{offset}");
            }
        }
        assert_eq!(check(b"<project/>"), Integrity::Unknown);
    }
}
