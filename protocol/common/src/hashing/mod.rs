//! Computes digests incrementally, for every algorithm in [`Algorithm`].

mod apk;
mod filez;
mod go_module;

use ring::digest::{Context, SHA256, SHA384, SHA512};
use sha2::digest::DynDigest;
use sha2::digest::consts::U32;

use self::apk::ApkHasher;
use self::filez::FilezHasher;
use self::go_module::GoModuleHasher;
use crate::digest::{Algorithm, Digest};

/// Returns the SHA-256 of `content` in lower-case hexadecimal.
pub fn sha256_hex(content: impl AsRef<[u8]>) -> String {
    data_encoding::HEXLOWER.encode(ring::digest::digest(&SHA256, content.as_ref()).as_ref())
}

/// An incremental hasher for any supported digest algorithm.
pub struct DigestHasher(AlgorithmHasher);

enum AlgorithmHasher {
    /// SHA-2 comes from ring, whose assembly is also fast on processors without SHA instructions.
    Sha2(Box<Context>),
    Other(Box<dyn DynDigest + Send>),
    Filez(Box<FilezHasher>),
    GoModule(Box<GoModuleHasher>),
    Apk(Box<ApkHasher>),
}

impl DigestHasher {
    pub fn new(algorithm: Algorithm) -> Self {
        Self(match algorithm {
            Algorithm::Md5 => AlgorithmHasher::Other(Box::new(md5::Md5::default())),
            Algorithm::Sha1 => AlgorithmHasher::Other(Box::new(sha1::Sha1::default())),
            Algorithm::Sha256 => AlgorithmHasher::Sha2(Box::new(Context::new(&SHA256))),
            Algorithm::Sha512 => AlgorithmHasher::Sha2(Box::new(Context::new(&SHA512))),
            Algorithm::Sha384 => AlgorithmHasher::Sha2(Box::new(Context::new(&SHA384))),
            Algorithm::Sha3_384 => AlgorithmHasher::Other(Box::new(sha3::Sha3_384::default())),
            Algorithm::Blake2b256 => AlgorithmHasher::Other(Box::new(blake2::Blake2b::<U32>::default())),
            Algorithm::OstreeFile => AlgorithmHasher::Filez(Box::default()),
            Algorithm::GoModule => AlgorithmHasher::GoModule(Box::default()),
            Algorithm::ApkIdentity => AlgorithmHasher::Apk(Box::default()),
        })
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            AlgorithmHasher::Sha2(hasher) => hasher.update(bytes),
            AlgorithmHasher::Other(hasher) => hasher.update(bytes),
            AlgorithmHasher::Filez(hasher) => hasher.update(bytes),
            AlgorithmHasher::GoModule(hasher) => hasher.update(bytes),
            AlgorithmHasher::Apk(hasher) => hasher.update(bytes),
        }
    }

    /// Returns the memory, in bytes, that the list of a Go module's files takes so far. The state of the other
    /// algorithms has a fixed limit, so they return zero.
    pub fn file_list_bytes(&self) -> usize {
        match &self.0 {
            AlgorithmHasher::GoModule(hasher) => hasher.file_list_bytes(),
            _ => 0,
        }
    }

    /// Returns the digest. The result is empty if the algorithm unpacks its input (OSTree, Go and Alpine)
    /// and the input could not be unpacked.
    pub fn finish(self) -> Box<[u8]> {
        match self.0 {
            AlgorithmHasher::Sha2(hasher) => hasher.finish().as_ref().into(),
            AlgorithmHasher::Other(hasher) => hasher.finalize(),
            AlgorithmHasher::Filez(hasher) => hasher.finish().map_or_else(Box::default, |digest| digest.into()),
            AlgorithmHasher::GoModule(hasher) => hasher.finish().map_or_else(Box::default, |digest| digest.into()),
            AlgorithmHasher::Apk(hasher) => hasher.finish().unwrap_or_default(),
        }
    }
}

/// Returns the digest of `bytes`, or `None` if the algorithm unpacks its input (OSTree, Go and Alpine)
/// and `bytes` cannot be unpacked.
pub fn digest_of(algorithm: Algorithm, bytes: &[u8]) -> Option<Digest> {
    let mut hasher = DigestHasher::new(algorithm);
    hasher.update(bytes);
    Digest::new(algorithm, &hasher.finish())
}
