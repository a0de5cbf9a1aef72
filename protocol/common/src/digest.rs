//! File digests, as published in repository metadata.

use std::fmt;

use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};

use crate::url::KeyHash;

/// The hash algorithms that repositories use. Add new variants only at the end, because the records that a node stores
/// on disk encode an algorithm by its position in this enum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Algorithm {
    Md5,
    Sha1,
    Sha256,
    Sha512,
    Sha384,
    Blake2b256,
    /// The SHA-256 of the decompressed content of an OSTree `.filez` object.
    OstreeFile,
    /// Go's `h1`: the SHA-256 of a listing of the files in a module's ZIP archive.
    GoModule,
    /// The digest of snaps.
    Sha3_384,
    /// The SHA-1 of the control section of an Alpine package whose data matches that section.
    ApkIdentity,
}

/// The algorithms that can be identified by digest length, which is different for each of them.
const ALGORITHMS_IDENTIFIED_BY_LENGTH: [Algorithm; 5] =
    [Algorithm::Md5, Algorithm::Sha1, Algorithm::Sha256, Algorithm::Sha384, Algorithm::Sha512];

impl Algorithm {
    /// Returns the length of this algorithm's digests in bytes.
    pub const fn digest_len(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha1 | Self::ApkIdentity => 20,
            Self::Sha256 | Self::Blake2b256 | Self::OstreeFile | Self::GoModule => 32,
            Self::Sha512 => 64,
            Self::Sha384 | Self::Sha3_384 => 48,
        }
    }

    /// Returns the algorithm's lower-case name, as used in repository metadata.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Md5 => "md5",
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
            Self::Sha512 => "sha512",
            Self::Sha384 => "sha384",
            Self::Blake2b256 => "blake2b-256",
            Self::OstreeFile => "ostree-file",
            Self::GoModule => "h1",
            Self::Sha3_384 => "sha3-384",
            Self::ApkIdentity => "apk-sha1",
        }
    }
}

/// A digest together with its algorithm. Values are ordered by algorithm and then by bytes.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest {
    algorithm: Algorithm,
    bytes: Box<[u8]>,
}

impl Digest {
    /// Creates a digest from raw bytes. Returns `None` if their length is wrong for the algorithm.
    pub fn new(algorithm: Algorithm, bytes: &[u8]) -> Option<Self> {
        (bytes.len() == algorithm.digest_len()).then(|| Self { algorithm, bytes: bytes.into() })
    }

    /// Parses a hexadecimal digest in either case. Returns `None` if it is invalid or its length is wrong for the
    /// algorithm.
    pub fn from_hex(algorithm: Algorithm, hex: &str) -> Option<Self> {
        let hex = hex.as_bytes();
        if hex.len() != 2 * algorithm.digest_len() {
            return None;
        }
        Some(Self { algorithm, bytes: HEXLOWER_PERMISSIVE.decode(hex).ok()?.into() })
    }

    /// Parses a hexadecimal digest and infers the algorithm from its length.
    pub fn from_hex_by_length(hex: &str) -> Option<Self> {
        ALGORITHMS_IDENTIFIED_BY_LENGTH.iter().find_map(|algorithm| Self::from_hex(*algorithm, hex))
    }

    /// Parses the `sha256:…` form that `Display` produces. Only the algorithms in `ALGORITHMS_IDENTIFIED_BY_LENGTH` are
    /// accepted.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, hex) = text.split_once(':')?;
        ALGORITHMS_IDENTIFIED_BY_LENGTH
            .iter()
            .find(|algorithm| algorithm.name() == name)
            .and_then(|it| Self::from_hex(*it, hex))
    }

    /// Returns false for MD5 and SHA-1, for which collisions can be constructed.
    pub fn is_collision_resistant(&self) -> bool {
        !matches!(self.algorithm, Algorithm::Md5 | Algorithm::Sha1 | Algorithm::ApkIdentity)
    }

    /// Returns the cache key for content with this digest, independent of its URL. Returns `None` unless the digest is
    /// collision-resistant. Snaps have none either, because stores and peers of 0.15.0 know them only by their
    /// [cache URL](crate::by_digest), which contains the digest.
    pub fn content_cache_key(&self) -> Option<KeyHash> {
        // The cache key of a digest cannot collide with the cache key of a URL, because no URL starts with an
        // algorithm name.
        (self.is_collision_resistant() && self.algorithm != Algorithm::Sha3_384)
            .then(|| KeyHash::of(self.to_string().as_bytes()))
    }

    /// Returns whether the digest identifies the exact bytes of a file. An OSTree or Go digest is the same for any
    /// compression of the content, and Alpine's for any signature.
    pub fn identifies_exact_bytes(&self) -> bool {
        !matches!(self.algorithm, Algorithm::OstreeFile | Algorithm::GoModule | Algorithm::ApkIdentity)
    }

    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the digest in lower-case hexadecimal, without the algorithm.
    pub fn hex(&self) -> String {
        HEXLOWER_PERMISSIVE.encode(&self.bytes)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.algorithm.name(), self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_hex_round_trips_and_invalid_hex_is_rejected() {
        let hex = "d41d8cd98f00b204e9800998ecf8427e";
        let digest = Digest::from_hex(Algorithm::Md5, hex).unwrap();
        assert_eq!(digest.hex(), hex);
        assert_eq!(Digest::from_hex(Algorithm::Md5, &hex.to_uppercase()), Some(digest.clone()));
        assert_eq!(digest.to_string(), format!("md5:{hex}"));
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest.clone()));
        assert_eq!(["md5", "sha1:x", ":", &format!("sha9:{hex}")].map(Digest::parse), [const { None }; 4]);
        for bad in ["", "d4", &hex[1..], "g41d8cd98f00b204e9800998ecf8427e", "é1d8cd98f00b204e9800998ecf8427e"] {
            assert_eq!(Digest::from_hex(Algorithm::Md5, bad), None, "{bad:?}");
        }
        assert_eq!(Digest::new(Algorithm::Sha256, &[0; 20]), None);
    }
}
