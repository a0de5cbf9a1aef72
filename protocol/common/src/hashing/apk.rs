//! Computes the identity of an Alpine package, which is the `C` field in its index (apk-v2(5)).
//!
//! A package consists of gzip streams: the optional signatures, the control section and the data. The identity is the
//! SHA-1 of the compressed control section, which lists the SHA-256 of the compressed data as `datahash`. Without that
//! field, the SHA-1 also covers the data. Only their CRC covers the signatures.

use std::io::Read;

use flate2::bufread::GzDecoder;

use super::DigestHasher;
use crate::digest::{Algorithm, Digest};

/// The signatures and the control section must end within this many bytes. They usually take a few kilobytes.
const HEAD_BYTES_MAX: usize = 1024 * 1024;
const UNPACKED_HEAD_BYTES_MAX: u64 = 16 * 1024 * 1024;

#[derive(Default)]
pub(super) struct ApkHasher {
    /// The start of the package, until it has been parsed.
    head: Vec<u8>,
    is_head_parsed: bool,
    /// `None` until the head has been parsed, and if it is invalid.
    sections: Option<SectionHashers>,
}

impl ApkHasher {
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        if !self.is_head_parsed {
            let (head, rest) = bytes.split_at(bytes.len().min(HEAD_BYTES_MAX - self.head.len()));
            self.head.extend_from_slice(head);
            if rest.is_empty() {
                return;
            }
            self.sections = SectionHashers::from_head(&std::mem::take(&mut self.head));
            self.is_head_parsed = true;
            bytes = rest;
        }
        if let Some(sections) = &mut self.sections {
            sections.add_data(bytes);
        }
    }

    /// Returns the identity, or `None` if the input is not a package or its data contradicts its control section.
    pub(super) fn finish(self) -> Option<Box<[u8]>> {
        let sections = if self.is_head_parsed { self.sections? } else { SectionHashers::from_head(&self.head)? };
        let is_data_intact = sections.data.is_none_or(|(hasher, listed)| *hasher.finish() == *listed.bytes());
        is_data_intact.then(|| sections.identity.finish())
    }
}

struct SectionHashers {
    identity: DigestHasher,
    /// The hasher of the data, and the digest that the control section lists for it.
    data: Option<(DigestHasher, Digest)>,
}

impl SectionHashers {
    /// Skips the signatures in `head`, and hashes the rest.
    fn from_head(mut head: &[u8]) -> Option<Self> {
        let mut unpacked_bytes_left = UNPACKED_HEAD_BYTES_MAX;
        while !head.is_empty() {
            let start = head;
            let mut section = Vec::new();
            GzDecoder::new(&mut head).take(unpacked_bytes_left + 1).read_to_end(&mut section).ok()?;
            unpacked_bytes_left = unpacked_bytes_left.checked_sub(section.len() as u64)?;
            if find_field(&section, b"pkgname = ").is_none() {
                continue;
            }
            let mut identity = DigestHasher::new(Algorithm::Sha1);
            identity.update(&start[..start.len() - head.len()]);
            let listed = find_field(&section, b"datahash = ").and_then(|hex| Digest::from_hex(Algorithm::Sha256, hex));
            let mut sections =
                Self { identity, data: listed.map(|listed| (DigestHasher::new(Algorithm::Sha256), listed)) };
            sections.add_data(head);
            return Some(sections);
        }
        None
    }

    fn add_data(&mut self, bytes: &[u8]) {
        match &mut self.data {
            Some((hasher, _)) => hasher.update(bytes),
            None => self.identity.update(bytes),
        }
    }
}

/// Returns a value from `.PKGINFO`. In the tar archive `section`, zero bytes come before the first line of that file.
fn find_field<'a>(section: &'a [u8], prefix: &[u8]) -> Option<&'a str> {
    let value = section.split(|byte| matches!(byte, b'\n' | 0)).find_map(|line| line.strip_prefix(prefix))?;
    std::str::from_utf8(value.trim_ascii()).ok()
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;
    use crate::hashing::digest_of;

    fn gzip(text: &str) -> Vec<u8> {
        let mut packed = Vec::new();
        GzEncoder::new(text.as_bytes(), Compression::none()).read_to_end(&mut packed).unwrap();
        packed
    }

    fn identity(package: &[u8]) -> Option<Box<[u8]>> {
        let mut hasher = ApkHasher::default();
        package.chunks(100_000).for_each(|chunk| hasher.update(chunk));
        hasher.finish()
    }

    fn sha1(bytes: &[u8]) -> Option<Box<[u8]>> {
        digest_of(Algorithm::Sha1, bytes).map(|digest| digest.bytes().into())
    }

    #[test]
    fn identity_covers_the_control_section_and_the_data() {
        for (signatures, data_bytes) in [(0, 100), (1, 100), (2, HEAD_BYTES_MAX + 200_000)] {
            let data = vec![7; data_bytes];
            let hex = digest_of(Algorithm::Sha256, &data).unwrap().hex();
            let control = gzip(&format!(".PKGINFO\0\0pkgname = a\ndatahash = {hex}\n"));
            let package = [gzip(".SIGN.RSA.key\0\0signature").repeat(signatures), control.clone(), data].concat();
            assert_eq!(identity(&package), sha1(&control));
            for offset in [0, 20, package.len() - data_bytes - 20, package.len() - 1] {
                let mut damaged = package.clone();
                damaged[offset] ^= 1;
                assert_eq!(identity(&damaged), None, "{signatures} {offset}");
                assert_eq!(identity(&package[..offset]), None, "{signatures} {offset}");
            }
        }
        let without_datahash = [gzip(".PKGINFO\0pkgname = a\n"), gzip("data")].concat();
        assert_eq!(identity(&without_datahash), sha1(&without_datahash));
    }
}
