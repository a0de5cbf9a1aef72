//! Stored objects and their entries in the index.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};

use crate::content::{Digest, KeyHash, Url};
use crate::family::Class;
use crate::os::clock::Timestamp;
pub use crate::rules::Head;
use crate::rules::Version;

/// The BLAKE3 hash of an object's content, which is also its file name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectId(pub [u8; 32]);

impl ObjectId {
    /// Parses 64 hexadecimal digits.
    pub fn from_hex(hex: &str) -> Option<Self> {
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
pub struct ObjectPlan {
    pub url: Url,
    pub key: KeyHash,
    pub class: Class,
    pub head: Head,
    /// Length in bytes, if upstream reported it.
    pub total: Option<u64>,
    /// The digest that the content must have, if one is known.
    pub digest: Option<Digest>,
    /// When upstream confirmed that this version of the file is current. `None` means now.
    pub confirmed_at: Option<Timestamp>,
}

impl ObjectPlan {
    /// Creates the metadata for caching a response that was just received from upstream, with no expected digest.
    pub fn new(url: Url, key: KeyHash, class: Class, head: Head, total: Option<u64>) -> Self {
        Self { url, key, class, head, total, digest: None, confirmed_at: None }
    }

    /// Returns whether the download has an expected digest that identifies its exact bytes.
    pub fn has_exact_digest(&self) -> bool {
        self.digest.as_ref().is_some_and(Digest::identifies_exact_bytes)
    }
}

/// An index entry: the object that a key refers to, with its URL, response headers and usage statistics.
#[derive(Debug)]
pub struct Entry {
    pub url: Url,
    pub key: KeyHash,
    pub class: Class,
    pub object: ObjectId,
    pub size: u64,
    pub head: Head,
    /// The digest from the repository's metadata that the content was verified against.
    pub digest: Option<Digest>,
    pub stored_at: Timestamp,
    pub(super) confirmed_at: AtomicU64,
    pub(super) used_at: AtomicU64,
    pub(super) uses: AtomicU64,
}

impl Entry {
    pub(super) fn new(plan: &ObjectPlan, object: ObjectId, size: u64, now: Timestamp) -> Self {
        Self {
            url: plan.url.clone(),
            key: plan.key,
            class: plan.class,
            object,
            size,
            head: plan.head.clone(),
            digest: plan.digest.clone(),
            stored_at: now,
            confirmed_at: AtomicU64::new(now.0),
            used_at: AtomicU64::new(now.0),
            uses: AtomicU64::new(1),
        }
    }

    pub fn version(&self) -> Version<'_> {
        let digest = self.digest.as_ref().filter(|digest| digest.identifies_exact_bytes());
        Version { headers: &self.head.headers, total: Some(self.size), digest }
    }

    /// Returns when upstream last confirmed that the cached file is the current version.
    pub fn confirmed_at(&self) -> Timestamp {
        Timestamp(self.confirmed_at.load(Ordering::Relaxed))
    }

    pub fn used_at(&self) -> Timestamp {
        Timestamp(self.used_at.load(Ordering::Relaxed))
    }

    pub fn use_count(&self) -> u64 {
        self.uses.load(Ordering::Relaxed)
    }

    pub(super) fn touch(&self, now: Timestamp) {
        self.used_at.store(now.0, Ordering::Relaxed);
        self.uses.fetch_add(1, Ordering::Relaxed);
    }

    /// Merges newer timestamps and a higher use count from another copy of the same entry.
    pub(super) fn merge_usage(&self, other: &Self) {
        let newest =
            |mine: &AtomicU64, theirs: &AtomicU64| mine.fetch_max(theirs.load(Ordering::Relaxed), Ordering::Relaxed);
        newest(&self.confirmed_at, &other.confirmed_at);
        newest(&self.used_at, &other.used_at);
        newest(&self.uses, &other.uses);
    }
}

/// The on-disk format of an index entry, version 1. Adding a field requires a new format version. `BorrowedEntry` in
/// `summaries.rs` reads the same format and must be kept in step.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EntryOnDisk {
    pub(super) url: String,
    pub(super) key: KeyHash,
    class: Class,
    pub(super) object: ObjectId,
    pub(super) size: u64,
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    digest: Option<Digest>,
    stored_at: Timestamp,
    confirmed_at: Timestamp,
    used_at: Timestamp,
    uses: u64,
}

impl From<&Entry> for EntryOnDisk {
    fn from(entry: &Entry) -> Self {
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
            confirmed_at: entry.confirmed_at(),
            used_at: entry.used_at(),
            uses: entry.use_count(),
        }
    }
}

impl EntryOnDisk {
    /// Converts the on-disk form into an [`Entry`], or returns `None` if its URL or headers are invalid. A revalidation
    /// time in the future, written by a clock that was ahead, is reset. Otherwise the cached file would count as fresh
    /// until that time.
    pub(super) fn into_entry(self, now: Timestamp) -> Option<Entry> {
        let confirmed_at = if self.confirmed_at > now { Timestamp::default() } else { self.confirmed_at };
        Some(Entry {
            url: Url::parse(&self.url).ok()?,
            key: self.key,
            class: self.class,
            object: self.object,
            size: self.size,
            head: decode_status_and_headers(self.status, &self.fields)?,
            digest: self.digest,
            stored_at: self.stored_at,
            confirmed_at: AtomicU64::new(confirmed_at.0),
            used_at: AtomicU64::new(self.used_at.0),
            uses: AtomicU64::new(self.uses),
        })
    }
}

pub(super) fn encode_status_and_headers(head: &Head) -> (u16, Vec<(String, Vec<u8>)>) {
    let headers = head.headers.iter().map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec()));
    (head.status.as_u16(), headers.collect())
}

pub(super) fn decode_status_and_headers(status: u16, headers: &[(String, Vec<u8>)]) -> Option<Head> {
    let mut map = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers {
        map.append(HeaderName::try_from(name.as_str()).ok()?, HeaderValue::from_bytes(value).ok()?);
    }
    Some(Head { status: StatusCode::from_u16(status).ok()?, headers: map })
}
