//! Remembers digests from Python index pages for files whose URLs contain no digest. The digests are kept only in
//! memory, because a client fetches the page shortly before it requests the file.

use quick_cache::sync::Cache;

use super::MetadataGenerations;
use crate::content::{Digest, KeyHash, Url};
use crate::family::{ExpectedChecksum, classify_url};

/// Maximum number of file digests remembered across all Python index pages.
const REMEMBERED_DIGESTS_MAX: usize = 32 * 1024;

pub(super) struct IndexPageDigests(Cache<KeyHash, Digest>);

impl Default for IndexPageDigests {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_DIGESTS_MAX))
    }
}

impl std::fmt::Debug for IndexPageDigests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pages({})", self.0.len())
    }
}

impl MetadataGenerations {
    /// Records the digests that a Python index page lists for its files.
    pub fn record_python_index_digests(&self, files: Vec<(Url, Digest)>) {
        for (url, digest) in files.into_iter().filter(|(url, _)| classify_url(url).digest.is_none()) {
            self.pages.0.insert(url.key_hash(), digest);
        }
    }

    /// Returns the expected checksum for `url` if a recently served Python index page listed it.
    pub fn checksum_from_python_index_page(&self, url: &Url) -> Option<ExpectedChecksum> {
        self.pages.0.get(&url.key_hash()).map(|digest| ExpectedChecksum { digest, size: None })
    }
}
