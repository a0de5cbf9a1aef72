//! Verifies the SHA-256 digests that an RPM package has had for its header and its payload since rpm 4.14.

use std::ffi::CStr;
use std::io::{BufRead, BufReader, Read};

use imirror_common::hashing::{DigestHasher, digest_of};
use imirror_content::{Algorithm, Digest};

const LEAD_BYTES: usize = 96;
const HEADER_MAGIC: [u8; 4] = [0x8e, 0xad, 0xe8, 1];

/// The length of a header's beginning, and of each entry in its index.
const RECORD_BYTES: usize = 16;

/// Bounds the memory for one header. That of a package with 100,000 files has about 20 MB.
const HEADER_BYTES_MAX: usize = 32 << 20;

const TAG_HEADER_SHA256: usize = 273;
const TAG_PAYLOAD_FORMAT: usize = 1124;
const TAG_PAYLOAD_SHA256: usize = 5092;

/// Returns whether the package contradicts one of its digests, or `None` if they cannot be found.
pub(super) fn is_damaged_rpm(file: impl Read) -> Option<bool> {
    let mut file = BufReader::new(file);
    file.read_exact(&mut [0; LEAD_BYTES]).ok()?;
    let signatures = Header::read(&mut file)?;
    let padding = signatures.bytes.len().next_multiple_of(8) - signatures.bytes.len();
    file.read_exact(&mut [0; 8][..padding]).ok()?;

    let header = Header::read(&mut file)?;
    // A delta package has the header of the package that it produces.
    if header.text(TAG_PAYLOAD_FORMAT) == Some("drpm") {
        return None;
    }
    if signatures.digest(TAG_HEADER_SHA256)? != digest_of(Algorithm::Sha256, &header.bytes)? {
        return Some(true);
    }

    let expected = header.digest(TAG_PAYLOAD_SHA256)?;
    let mut hasher = DigestHasher::new(Algorithm::Sha256);
    while let chunk @ [_, ..] = file.fill_buf().ok()? {
        hasher.update(chunk);
        let length = chunk.len();
        file.consume(length);
    }
    Some(expected != Digest::new(Algorithm::Sha256, &hasher.finish())?)
}

/// An index of tags, followed by their values.
struct Header {
    bytes: Vec<u8>,
    values_offset: usize,
}

impl Header {
    fn read(file: &mut impl Read) -> Option<Self> {
        let mut bytes = vec![0; RECORD_BYTES];
        file.read_exact(&mut bytes).ok()?;
        let values_offset = big_endian(&bytes[8..12]).saturating_add(1).saturating_mul(RECORD_BYTES);
        let length = values_offset.saturating_add(big_endian(&bytes[12..]));
        if !bytes.starts_with(&HEADER_MAGIC) || length > HEADER_BYTES_MAX {
            return None;
        }
        bytes.resize(length, 0);
        file.read_exact(&mut bytes[RECORD_BYTES..]).ok()?;
        Some(Self { bytes, values_offset })
    }

    fn text(&self, tag: usize) -> Option<&str> {
        let (index, values) = self.bytes.split_at(self.values_offset);
        let entry = index.chunks(RECORD_BYTES).skip(1).find(|entry| big_endian(&entry[..4]) == tag)?;
        CStr::from_bytes_until_nul(values.get(big_endian(&entry[8..12])..)?).ok()?.to_str().ok()
    }

    fn digest(&self, tag: usize) -> Option<Digest> {
        Digest::from_hex(Algorithm::Sha256, self.text(tag)?)
    }
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_with_digest(tag: usize, content: &[u8]) -> Vec<u8> {
        let value = format!("{}\0", digest_of(Algorithm::Sha256, content).unwrap().hex());
        let numbers = [0, 1, value.len(), tag, 6, 0, 1].map(|number| u32::try_from(number).unwrap().to_be_bytes());
        [&HEADER_MAGIC, numbers.as_flattened(), value.as_bytes()].concat()
    }

    #[test]
    fn change_in_the_header_or_the_payload_is_damage() {
        let payload = [7; 100];
        let header = header_with_digest(TAG_PAYLOAD_SHA256, &payload);
        let signatures = header_with_digest(TAG_HEADER_SHA256, &header);
        let file = [&[0; LEAD_BYTES][..], &signatures, &[0; 7], &header, &payload].concat();
        assert_eq!(is_damaged_rpm(&file[..]), Some(false));

        let covered_from = file.len() - payload.len() - header.len() + RECORD_BYTES;
        for offset in 0..file.len() {
            let mut changed = file.clone();
            changed[offset] ^= 0xff;
            assert!(is_damaged_rpm(&changed[..]) == Some(true) || offset < covered_from, "{offset}");
            assert_ne!(is_damaged_rpm(&file[..offset]), Some(false), "{offset}");
        }
    }
}
