//! Stored objects and their entries in the index.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use imirror_base::os::clock::Timestamp;
use imirror_common::by_digest::DigestRequest;
use imirror_common::digest::Algorithm;
use imirror_content::family::ContentClass;
use imirror_content::{Digest, KeyHash, Url};
use serde::{Deserialize, Serialize};

use super::files::{verify_checksum, with_checksum};
pub use imirror_content::rules::CachedResponseHead;
use imirror_content::rules::FileVersion;

/// The BLAKE3 hash of an object's content, which is also its file name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId(pub [u8; 32]);

impl ObjectId {
    /// Parses 64 hexadecimal digits.
    pub(crate) fn from_hex(hex: &str) -> Option<Self> {
        blake3::Hash::from_hex(hex).ok().map(|hash| Self(*hash.as_bytes()))
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&blake3::Hash::from_bytes(self.0).to_hex())
    }
}

impl fmt::Debug for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The metadata with which a download will be stored.
#[derive(Debug, Clone)]
pub struct NewObjectMetadata {
    pub url: Url,
    pub key: KeyHash,
    pub class: ContentClass,
    pub head: CachedResponseHead,
    /// Length in bytes, if upstream reported it.
    pub total: Option<u64>,
    /// The digest that the content must have, if one is known.
    pub digest: Option<Digest>,
    /// When upstream confirmed that this version of the file is current. `None` means now.
    pub confirmed_at: Option<Timestamp>,
}

impl NewObjectMetadata {
    /// Creates the metadata for caching a response that was just received from upstream, with no expected digest.
    pub fn new(url: Url, key: KeyHash, class: ContentClass, head: CachedResponseHead, total: Option<u64>) -> Self {
        Self { url, key, class, head, total, digest: None, confirmed_at: None }
    }

    /// Returns the approximate disk space that one index entry of the object will need, in bytes.
    pub(super) fn entry_disk_usage(&self) -> u64 {
        let header_lengths = self.head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        entry_disk_usage(self.url.as_str(), header_lengths)
    }

    /// Returns whether the download has an expected digest that is computed over its raw bytes, so that only one byte
    /// sequence can match.
    pub fn has_byte_exact_digest(&self) -> bool {
        self.digest.as_ref().is_some_and(Digest::identifies_exact_bytes)
    }
}

/// An index entry: the object that a key refers to, with its URL, response headers and usage statistics.
#[derive(Debug)]
pub struct CacheEntry {
    pub url: Url,
    pub key: KeyHash,
    pub class: ContentClass,
    pub object: ObjectId,
    pub size: u64,
    pub head: CachedResponseHead,
    /// The digest from the repository's metadata that the content was verified against.
    pub digest: Option<Digest>,
    pub stored_at: Timestamp,
    pub(super) confirmed_at: AtomicU64,
    pub(super) used_at: AtomicU64,
    pub(super) uses: AtomicU64,
    pub(super) was_listed: AtomicBool,
}

impl CacheEntry {
    pub(super) fn new(metadata: &NewObjectMetadata, object: ObjectId, size: u64, now: Timestamp) -> Self {
        Self {
            url: metadata.url.clone(),
            key: metadata.key,
            class: metadata.class,
            object,
            size,
            head: metadata.head.clone(),
            digest: metadata.digest.clone(),
            stored_at: now,
            confirmed_at: AtomicU64::new(now.0),
            used_at: AtomicU64::new(now.0),
            uses: AtomicU64::new(1),
            was_listed: AtomicBool::new(false),
        }
    }

    pub fn version_identifiers(&self) -> FileVersion<'_> {
        let digest = self.digest.as_ref().filter(|digest| digest.identifies_exact_bytes());
        FileVersion { headers: &self.head.headers, total: Some(self.size), digest }
    }

    /// Returns when upstream last confirmed that the cached file is the current version.
    pub fn revalidated_at(&self) -> Timestamp {
        Timestamp(self.confirmed_at.load(Ordering::Relaxed))
    }

    /// Returns the disk space that evicting this entry frees if no other entry refers to its object, in bytes.
    pub(super) fn disk_usage(&self) -> u64 {
        self.size + self.entry_disk_usage()
    }

    /// Returns the approximate disk space that this entry needs apart from its object, in bytes.
    pub(super) fn entry_disk_usage(&self) -> u64 {
        let header_lengths = self.head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        entry_disk_usage(self.url.as_str(), header_lengths)
    }

    pub fn last_used_at(&self) -> Timestamp {
        Timestamp(self.used_at.load(Ordering::Relaxed))
    }

    pub(crate) fn use_count(&self) -> u64 {
        self.uses.load(Ordering::Relaxed)
    }

    /// Returns whether one of this node's package indexes is known to have listed the URL. A digest does not show
    /// that, because it can also come from a peer or a client. See `listings.rs`.
    pub fn was_listed(&self) -> bool {
        self.was_listed.load(Ordering::Relaxed)
    }

    pub(super) fn record_use(&self, now: Timestamp) {
        self.used_at.store(now.0, Ordering::Relaxed);
        self.uses.fetch_add(1, Ordering::Relaxed);
    }

    /// Updates this entry's timestamps, use count and [`Self::was_listed`] from `other`, another copy of the same index
    /// entry, wherever `other` has the higher value.
    pub(super) fn merge_hit_stats(&self, other: &Self) {
        let newest =
            |mine: &AtomicU64, theirs: &AtomicU64| mine.fetch_max(theirs.load(Ordering::Relaxed), Ordering::Relaxed);
        newest(&self.confirmed_at, &other.confirmed_at);
        newest(&self.used_at, &other.used_at);
        newest(&self.uses, &other.uses);
        self.was_listed.fetch_or(other.was_listed(), Ordering::Relaxed);
    }
}

/// Estimates the disk space for an entry's record in the index and for its `.entry` file, which occupies whole blocks.
/// The estimate ignores the usage statistics, so that it is the same when the entry is added and when it is removed.
fn entry_disk_usage(url: &str, header_lengths: impl Iterator<Item = usize>) -> u64 {
    const FIXED_FIELDS_BYTES: usize = 160;
    const FILE_SYSTEM_BLOCK_BYTES: usize = 4096;
    let length = FIXED_FIELDS_BYTES + url.len() + header_lengths.sum::<usize>();
    (length + length.next_multiple_of(FILE_SYSTEM_BLOCK_BYTES)) as u64
}

/// The on-disk format of an index entry, version 1. `BorrowedEntry` in `summaries.rs` reads the same format and must be
/// kept in step.
///
/// The serialised fields are followed by one byte for `was_listed`, and by a checksum of all preceding bytes. Releases up
/// to 0.14.0 write no such byte, and ignore it. The earliest ones also write no checksum in the index.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EntryOnDisk {
    pub(super) url: String,
    pub(super) key: KeyHash,
    class: ContentClass,
    pub(super) object: ObjectId,
    pub(super) size: u64,
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    digest: Option<Digest>,
    stored_at: Timestamp,
    confirmed_at: Timestamp,
    used_at: Timestamp,
    uses: u64,
    #[serde(skip)]
    was_listed: bool,
}

impl From<&CacheEntry> for EntryOnDisk {
    fn from(entry: &CacheEntry) -> Self {
        let (status, headers) = encode_status_and_headers(&entry.head);
        Self {
            url: entry.url.to_string(),
            key: entry.key,
            class: entry.class,
            object: entry.object,
            size: entry.size,
            status,
            fields: headers,
            digest: entry.digest.clone(),
            stored_at: entry.stored_at,
            confirmed_at: entry.revalidated_at(),
            used_at: entry.last_used_at(),
            uses: entry.use_count(),
            was_listed: entry.was_listed(),
        }
    }
}

impl EntryOnDisk {
    /// Returns the bytes for the index and for an `.entry` file.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(with_checksum(&postcard::to_vec(&(self, self.was_listed)).map_err(io::Error::other)?))
    }

    /// Reverses [`Self::encode`]. Returns `None` if the bytes are damaged or have no checksum.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (entry, rest) = postcard::take_from_bytes::<Self>(verify_checksum(bytes)?).ok()?;
        Some(entry.with_was_listed(rest.first()))
    }

    /// Decodes an entry that one of the earliest releases has written to the index.
    pub(super) fn decode_without_checksum(bytes: &[u8]) -> Option<Self> {
        let (entry, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        rest.is_empty().then(|| entry.with_was_listed(None))
    }

    /// Sets `was_listed` from its stored byte. In an entry without that byte, a digest is the only sign of a listing.
    fn with_was_listed(self, byte: Option<&u8>) -> Self {
        Self { was_listed: byte.map_or(self.digest.is_some(), |byte| *byte != 0), ..self }
    }

    /// See [`CacheEntry::entry_disk_usage`].
    pub(super) fn entry_disk_usage(&self) -> u64 {
        entry_disk_usage(&self.url, self.fields.iter().map(|(name, value)| name.len() + value.len()))
    }

    /// Converts the on-disk form into a [`CacheEntry`], or returns `None` if its URL or headers are invalid. A
    /// revalidation time in the future, written by a clock that was ahead, is reset. Otherwise the cached file would
    /// count as fresh until that time.
    pub(super) fn into_entry(self, now: Timestamp) -> Option<CacheEntry> {
        let confirmed_at = if self.confirmed_at > now { Timestamp::default() } else { self.confirmed_at };
        Some(CacheEntry {
            url: Url::parse(&self.url).ok()?,
            key: self.key,
            class: self.class,
            object: self.object,
            size: self.size,
            head: decode_status_and_headers(self.status, &self.fields)?,
            digest: self.digest.or_else(|| omitted_digest(&self.url, self.class)),
            stored_at: self.stored_at,
            confirmed_at: AtomicU64::new(confirmed_at.0),
            used_at: AtomicU64::new(self.used_at.0),
            uses: AtomicU64::new(self.uses),
            was_listed: AtomicBool::new(self.was_listed),
        })
    }
}

/// Returns the digest of a snap, which releases up to 0.15.0 leave out of its entry. Only a package has been verified
/// against the digest in its URL, because the earliest releases cache such a URL as other content.
fn omitted_digest(url: &str, class: ContentClass) -> Option<Digest> {
    let digest = DigestRequest::from_cache_url(url)?.digest;
    (class == ContentClass::Package && digest.algorithm() == Algorithm::Sha3_384).then_some(digest)
}

pub(super) fn encode_status_and_headers(head: &CachedResponseHead) -> (u16, Vec<(String, Vec<u8>)>) {
    let headers = head.headers.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()));
    (head.status.as_u16(), headers.collect())
}

pub(super) fn decode_status_and_headers(status: u16, headers: &[(String, Vec<u8>)]) -> Option<CachedResponseHead> {
    let mut map = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        map.append(HeaderName::try_from(name.as_str()).ok()?, HeaderValue::from_bytes(value).ok()?);
    }
    Some(CachedResponseHead { status: StatusCode::from_u16(status).ok()?, headers: map })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DiskUsageCategory;
    use crate::tests::example_metadata;
    use imirror_content::Algorithm;

    #[test]
    fn listing_is_stored_in_a_byte_that_earlier_releases_ignore_and_omit() {
        let listed = Digest::new(Algorithm::Sha256, &[1; 32]);
        for (digest, was_listed) in [(None, false), (None, true), (listed.clone(), false), (listed, true)] {
            let has_digest = digest.is_some();
            let metadata = NewObjectMetadata { digest, ..example_metadata("http://example.org/a.deb", None) };
            let entry = CacheEntry::new(&metadata, ObjectId([0; 32]), 1, Timestamp(0));
            entry.was_listed.store(was_listed, Ordering::Relaxed);
            let on_disk = EntryOnDisk::from(&entry);
            let bytes = on_disk.encode().unwrap();
            assert_eq!(EntryOnDisk::decode(&bytes).unwrap().was_listed, was_listed);
            assert!(EntryOnDisk::decode_without_checksum(&bytes).is_none());

            let earlier = postcard::to_vec(&on_disk).unwrap();
            assert!(verify_checksum(&bytes).unwrap().starts_with(&earlier));
            assert_eq!(EntryOnDisk::decode(&with_checksum(&earlier)).unwrap().was_listed, has_digest);
            assert_eq!(EntryOnDisk::decode_without_checksum(&earlier).unwrap().was_listed, has_digest);
        }
    }

    #[test]
    fn snap_of_an_earlier_release_gets_its_digest_from_its_url() {
        let request = DigestRequest::parse(&format!("/sha3-384:{}/example.org/a_1.snap", "1".repeat(96))).unwrap();
        let url = request.cache_url().unwrap();
        let now = Timestamp::default();
        assert_eq!(request.digest.content_cache_key(), None);
        assert_eq!(DiskUsageCategory::from_url(url.as_str()), DiskUsageCategory::Distributions);
        for (class, digest) in [(ContentClass::Package, Some(request.digest)), (ContentClass::Other, None)] {
            let head = CachedResponseHead { status: StatusCode::OK, headers: HeaderMap::new() };
            let metadata =
                NewObjectMetadata { digest, ..NewObjectMetadata::new(url.clone(), url.key_hash(), class, head, None) };
            let on_disk = EntryOnDisk::from(&CacheEntry::new(&metadata, ObjectId([0; 32]), 1, now));
            assert_eq!(on_disk.digest, metadata.digest);
            assert_eq!(EntryOnDisk { digest: None, ..on_disk }.into_entry(now).unwrap().digest, metadata.digest);
        }
    }
}
