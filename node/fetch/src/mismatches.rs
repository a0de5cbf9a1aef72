//! Remembers content that did not match its expected digest. Each record affects only requests for the same digest, so
//! a client that invents a digest cannot harm requests for other files.

use imirror_content::{Digest, KeyHash, Url};
use quick_cache::sync::Cache;

/// Maximum number of records of each kind. A forgotten mismatch is detected again by the next download.
const RECORDS_MAX: usize = 4096;

/// How far the search has got for a file that did not match the checksum in its repository's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileMismatch {
    SomeMirrorsTried,
    AllMirrorsTried,
}

pub struct ChecksumMismatches {
    /// The files, by the hash of their cache URL, for which the checksum in the metadata may be outdated.
    files: Cache<(KeyHash, Digest), FileMismatch>,
    /// The hashes of the upstream URLs that have delivered wrong content for a digest.
    mirrors: Cache<(KeyHash, Digest), ()>,
    /// The digests for which any server has delivered wrong content.
    digests: Cache<Digest, ()>,
}

impl ChecksumMismatches {
    pub(super) fn new() -> Self {
        Self { files: Cache::new(RECORDS_MAX), mirrors: Cache::new(RECORDS_MAX), digests: Cache::new(RECORDS_MAX) }
    }

    /// Returns whether the last attempt to get the file with the cache URL `url` did not match `digest`.
    pub fn of_file(&self, url: &Url, digest: &Digest) -> Option<FileMismatch> {
        self.files.get(&(url.key_hash(), digest.clone()))
    }

    pub(super) fn record_file(&self, url: &Url, digest: &Digest, mismatch: FileMismatch) {
        self.files.insert((url.key_hash(), digest.clone()), mismatch);
    }

    pub fn forget_file(&self, url: &Url, digest: &Digest) {
        self.files.remove(&(url.key_hash(), digest.clone()));
    }

    pub(super) fn record_mirror(&self, mirror: &Url, digest: &Digest) {
        self.mirrors.insert((mirror.key_hash(), digest.clone()), ());
        self.record_digest(digest);
    }

    pub(super) fn record_digest(&self, digest: &Digest) {
        self.digests.insert(digest.clone(), ());
    }

    pub(crate) fn has_mirror_failed(&self, mirror: &Url, digest: &Digest) -> bool {
        self.mirrors.get(&(mirror.key_hash(), digest.clone())).is_some()
    }

    pub fn has_digest_failed(&self, digest: &Digest) -> bool {
        self.digests.get(digest).is_some()
    }
}
