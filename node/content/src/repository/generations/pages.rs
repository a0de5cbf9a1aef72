//! Remembers digests from Python index pages for files whose URLs contain no digest. The digests are kept only in
//! memory, because a client fetches the page shortly before it requests the file.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use imirror_base::fault::Fault;
use quick_cache::sync::Cache;

use super::{ContentId, MetadataGenerations};
use crate::family::{ExpectedChecksum, classify_url};
use crate::{Digest, KeyHash, Url};

/// Maximum number of file digests remembered across all Python index pages.
const REMEMBERED_DIGESTS_MAX: usize = 32 * 1024;

/// Maximum number of cached pages that are remembered as parsed. It is small, so that a page is parsed again before
/// newer digests have displaced its own.
const PARSED_PAGES_MAX: usize = 16;

/// Maximum number of entries in the record of which client has read which index page.
const PAGE_READERS_MAX: usize = 8 * 1024;

pub(super) struct IndexPageDigests {
    by_url: Cache<KeyHash, Digest>,
    /// Maps a file's URL to a digest that another server's index page lists for it, and to the URL of that page.
    claims: Cache<KeyHash, (Digest, KeyHash)>,
    readers: Cache<(IpAddr, KeyHash), ()>,
    parsed_pages: Cache<ContentId, ()>,
}

impl Default for IndexPageDigests {
    fn default() -> Self {
        Self {
            by_url: Cache::new(REMEMBERED_DIGESTS_MAX),
            claims: Cache::new(REMEMBERED_DIGESTS_MAX),
            readers: Cache::new(PAGE_READERS_MAX),
            parsed_pages: Cache::new(PARSED_PAGES_MAX),
        }
    }
}

impl std::fmt::Debug for IndexPageDigests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pages({})", self.by_url.len())
    }
}

impl MetadataGenerations {
    /// Records the digests that the Python index page `page` lists for its files. If `is_trusted` returns true for a
    /// file, its digest applies to all clients. Otherwise it is only a claim, see [`Self::digest_claimed_to_client`].
    pub fn record_python_index_digests(
        &self,
        page: &Url,
        files: Vec<(Url, Digest)>,
        is_trusted: impl Fn(&Url) -> bool,
    ) {
        let page = page.key_hash();
        for (url, digest) in files.into_iter().filter(|(url, _)| classify_url(url).digest.is_none()) {
            let key = url.key_hash();
            if !is_trusted(&url) {
                self.pages.claims.insert(key, (digest, page));
            } else if self.pages.by_url.peek(&key).as_ref() != Some(&digest) {
                self.pages.by_url.insert(key, digest);
                // The file may already be cached without having been verified, so the fast path must not serve it.
                self.checksum_changes.fetch_add(1, Ordering::Release);
            }
        }
    }

    /// Records that `client` has received the Python index page `page`.
    pub fn record_python_index_reader(&self, page: &Url, client: IpAddr) {
        self.pages.readers.insert((client, page.key_hash()), ());
    }

    /// Returns the digest that another server's index page lists for `url`, if `client` has recently read that page.
    pub fn digest_claimed_to_client(&self, url: &Url, client: IpAddr) -> Option<Digest> {
        let (digest, page) = self.pages.claims.get(&url.key_hash())?;
        self.pages.readers.get(&(client, page)).map(|()| digest)
    }

    /// Runs `parse` for the cached index page `page`, unless that page was parsed recently. Concurrent requests for a
    /// page share one run, which bounds the memory and CPU time that a large page costs.
    ///
    /// # Errors
    /// Returns the error of `parse`.
    pub async fn parse_index_page_once(
        &self,
        page: ContentId,
        parse: impl Future<Output = Result<(), Fault>>,
    ) -> Result<(), Fault> {
        self.pages.parsed_pages.get_or_insert_async(&page, parse).await
    }

    /// Returns the expected checksum for `url` if a recently served Python index page listed it.
    pub fn checksum_from_python_index_page(&self, url: &Url) -> Option<ExpectedChecksum> {
        self.pages.by_url.get(&url.key_hash()).map(|digest| ExpectedChecksum { digest, size: None })
    }
}
