//! Examines a stored copy for which no index lists a digest. `rules/copies/damage.rs`
//! decides from the result. These checksums can be wrong or outdated themselves, so they never make a request fail.

mod archive;
mod rpm;

use std::ops::Range;
use std::sync::Arc;

use http::header::CONTENT_ENCODING;
use imirror_content::family::{ContentClass, classify_url};
use imirror_content::rules::copies::damage::{Examination, IdenticalDownloads, Integrity};
use imirror_content::{Algorithm, Digest, KeyHash, Url};
use imirror_store::{CacheEntry, ObjectId, Store, run_blocking};
use quick_cache::sync::Cache;

use super::NodeHandles;
use super::stored::StoredCopies;

/// Build repositories publish these in files such as `NAME.sha1`, and in headers such as `X-Checksum-Sha1`.
const PUBLISHED_ALGORITHMS: [Algorithm; 4] = [Algorithm::Sha1, Algorithm::Sha256, Algorithm::Sha512, Algorithm::Md5];

/// A client waits while a file is examined for the first time.
const EXAMINED_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// A longer checksum file is a list of several files.
const CHECKSUM_FILE_BYTES_MAX: u64 = 512;

/// The place of the word `ustar` in a tar archive.
const TAR_MAGIC: Range<u64> = 257..262;

const REMEMBERED_COPIES_MAX: usize = 32 * 1024;

/// Examines stored copies, and remembers the results, so that each copy is read only once.
pub struct IntegrityChecker {
    store: Store,
    /// Finds checksum files. The private store has none.
    copies: Option<Arc<StoredCopies>>,
    digests: Cache<(ObjectId, Algorithm), Digest>,
    archives: Cache<ObjectId, Integrity>,
    identical_downloads: Cache<(KeyHash, ObjectId), IdenticalDownloads>,
}

impl IntegrityChecker {
    pub(super) fn new(node: &NodeHandles, copies: &Arc<StoredCopies>) -> Arc<Self> {
        Arc::new(Self { copies: Some(copies.clone()), ..Self::without_checksum_files(node.store.clone()) })
    }

    pub fn without_checksum_files(store: Store) -> Self {
        Self {
            store,
            copies: None,
            digests: Cache::new(REMEMBERED_COPIES_MAX),
            archives: Cache::new(REMEMBERED_COPIES_MAX),
            identical_downloads: Cache::new(REMEMBERED_COPIES_MAX),
        }
    }

    /// `stated` is the digest that the client expects, which then decides.
    pub async fn examine_copy(&self, entry: &Arc<CacheEntry>, stated: Option<&Digest>) -> Examination {
        let records = &self.identical_downloads;
        let key = (entry.key, entry.object);
        let downloads =
            records.get(&key).unwrap_or(IdenticalDownloads::new(entry.stored_at)).including(entry.stored_at);
        records.insert(key, downloads);
        let integrity = match stated {
            Some(digest) => self.compare_with_checksum(entry, digest.hex().as_bytes(), digest.algorithm()).await,
            None => self.check_integrity(entry).await,
        };
        Examination { integrity: integrity.unwrap_or(Integrity::Unknown), downloads }
    }

    /// Returns whether `entry` is a tar archive without compression, so that no checksum covers its content.
    pub async fn is_uncompressed_tar(&self, entry: &Arc<CacheEntry>) -> bool {
        let Ok(blob) = self.store.open_blob(entry).await else { return false };
        blob.len() >= TAR_MAGIC.end && blob.read_bytes(TAR_MAGIC).await.is_ok_and(|magic| magic == "ustar")
    }

    async fn check_integrity(&self, entry: &Arc<CacheEntry>) -> Option<Integrity> {
        if entry.size > EXAMINED_FILE_BYTES_MAX {
            return None;
        }
        let by_name = self.compare_with_digest_in_name(entry).await;
        if by_name == Some(Integrity::Intact) {
            return by_name;
        }
        for algorithm in PUBLISHED_ALGORITHMS {
            if let Some(integrity) = self.compare_with_published_checksum(entry, algorithm).await {
                return Some(integrity);
            }
        }
        // A private file's entry has no class of its own.
        if entry.size == 0 && [entry.class, classify_url(&entry.url).class].contains(&ContentClass::Package) {
            return Some(Integrity::Damaged);
        }
        let check = async {
            let blob = self.store.open_blob(entry).await?;
            let check = move || Ok(archive::check_archive(blob.len(), |offset| blob.clone().reader_from(offset)));
            run_blocking("check an archive", check).await
        };
        // Some repositories have wrong digests in their file names, so the archive's own checksum comes first.
        match self.archives.get_or_insert_async(&entry.object, check).await.ok()? {
            Integrity::Unknown => by_name,
            integrity => Some(integrity),
        }
    }

    async fn compare_with_digest_in_name(&self, entry: &Arc<CacheEntry>) -> Option<Integrity> {
        let named = classify_url(&entry.url).digest?;
        self.compare_with_checksum(entry, named.hex().as_bytes(), named.algorithm()).await
    }

    /// `entry` can be a file or its checksum file. If the two disagree, either can be the damaged one.
    async fn compare_with_published_checksum(
        &self,
        entry: &Arc<CacheEntry>,
        algorithm: Algorithm,
    ) -> Option<Integrity> {
        let copies = self.copies.as_ref()?;
        let suffix = format!(".{}", algorithm.name());
        if let Some(url) = entry.url.as_str().strip_suffix(&suffix) {
            let file = copies.lookup_after_commit(&Url::parse(url).ok()?).await?;
            return self.compare_with_checksum_file(&file, entry, algorithm).await;
        }
        let checksum_url = Url::parse(&format!("{}{suffix}", entry.url.as_str())).ok()?;
        if let Some(checksum_file) = copies.lookup_after_commit(&checksum_url).await {
            return self.compare_with_checksum_file(entry, &checksum_file, algorithm).await;
        }
        let header = entry.head.headers.get(format!("x-checksum-{}", algorithm.name()))?;
        self.compare_with_checksum(entry, header.as_bytes(), algorithm).await
    }

    async fn compare_with_checksum_file(
        &self,
        file: &Arc<CacheEntry>,
        checksum_file: &Arc<CacheEntry>,
        algorithm: Algorithm,
    ) -> Option<Integrity> {
        if !(1..=CHECKSUM_FILE_BYTES_MAX).contains(&checksum_file.size) {
            return None;
        }
        let blob = self.store.open_blob(checksum_file).await.ok()?;
        let text = blob.read_bytes(0..blob.len()).await.ok()?;
        self.compare_with_checksum(file, &text, algorithm).await
    }

    /// Returns `None` unless `text` has a word with the length of a hexadecimal checksum.
    async fn compare_with_checksum(
        &self,
        file: &Arc<CacheEntry>,
        text: &[u8],
        algorithm: Algorithm,
    ) -> Option<Integrity> {
        if file.size > EXAMINED_FILE_BYTES_MAX || file.head.headers.contains_key(CONTENT_ENCODING) {
            return None;
        }
        let checksum = text.split(u8::is_ascii_whitespace).find(|word| word.len() == 2 * algorithm.digest_len())?;
        let hashing = self.store.digest_of(file, algorithm);
        let digest = self.digests.get_or_insert_async(&(file.object, algorithm), hashing).await.ok()?;
        Some(Integrity::from_comparison(checksum.eq_ignore_ascii_case(digest.hex().as_bytes())))
    }
}
