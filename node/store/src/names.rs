//! Manages the keys that refer to an object: its URL, its URLs on other mirrors, and its digest if a strong one is
//! known.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use imirror_base::fault::Fault;
use imirror_content::rules::cross_server;
use imirror_content::{Algorithm, Digest, KeyHash, Url};

use super::blob::Blob;
use super::hashing::DigestHasher;
use super::index::IndexChange;
use super::{CacheEntry, HotObject, NewObjectMetadata, ObjectId, Store, run_blocking};

/// Number of bytes read at a time when computing the digest of a cached object.
const DIGEST_READ_CHUNK_BYTES: u64 = 1024 * 1024;

impl Store {
    /// Makes the object of `entry` available under another key and URL, with the entry's revalidation time. The headers
    /// are copied only if `url` names the same server. Returns `None` if the object has since been removed or the new
    /// entry cannot be written.
    pub async fn add_key_for_object(&self, entry: &Arc<CacheEntry>, key: KeyHash, url: Url) -> Option<Arc<CacheEntry>> {
        let store = self.clone();
        let entry = entry.clone();
        run_blocking("add a key to an object", move || store.add_key_for_object_blocking(&entry, key, url))
            .await
            .unwrap_or_default()
    }

    /// Like [`Self::add_key_for_object`], but blocks the calling thread.
    pub fn add_key_for_object_blocking(
        &self,
        entry: &Arc<CacheEntry>,
        key: KeyHash,
        url: Url,
    ) -> Result<Option<Arc<CacheEntry>>, Fault> {
        let mut metadata = entry.to_object_metadata();
        metadata.head = cross_server::head_for_url(&entry.head, &entry.url, &url).into_owned();
        metadata.key = key;
        metadata.url = url;
        metadata.confirmed_at = Some(entry.revalidated_at());
        self.add_entry_for_object_of(entry, &metadata)
    }

    /// Caches `object` as `metadata` describes it, without a download. Returns `None` unless the object is already
    /// cached under another key and has the digest in `metadata`.
    pub async fn add_entry_if_object_is_cached(
        &self,
        object: ObjectId,
        metadata: NewObjectMetadata,
    ) -> Option<Arc<CacheEntry>> {
        let store = self.clone();
        let add = move || {
            let mut entries =
                store.keys_of_object(&object)?.into_iter().filter_map(|key| store.0.index.look_up(&key).ok()?);
            let Some(entry) = entries.find(|entry| entry.object == object) else { return Ok(None) };
            let blob = Blob::open(&store.0.files, &entry, &store.0.clock)?;
            if let Some(digest) = &metadata.digest
                && entry.digest.as_ref() != Some(digest)
                && compute_digest(&blob, digest.algorithm())? != *digest
            {
                return Ok(None);
            }
            store.add_entry_for_object_of(&entry, &metadata)
        };
        run_blocking("add an entry to an object", add).await.unwrap_or_default()
    }

    fn add_entry_for_object_of(
        &self,
        entry: &CacheEntry,
        metadata: &NewObjectMetadata,
    ) -> Result<Option<Arc<CacheEntry>>, Fault> {
        self.wait_for_index_writer();
        let now = self.0.clock.now();
        let key = metadata.key;
        let linked = Arc::new(CacheEntry::new(metadata, entry.object, entry.size, now));
        linked.confirmed_at.store(metadata.confirmed_at.unwrap_or(now).0, Ordering::Relaxed);
        self.record_listing_or_queue(&linked);
        let files = &self.0.files;
        let path = files.entry_file_path(&entry.object, &key);
        let error = |e: std::io::Error| Fault::from_disk_error(path.display(), &e);
        // Prevent the deletion of the object until the new entry is visible to lookups.
        let _files_guard = self.lock_object_files();
        if self.0.index.look_up(&entry.key)?.is_none_or(|indexed| indexed.object != entry.object) {
            return Ok(None);
        }
        files.write_temporary_entry_file(&linked).and_then(|copy| copy.replace(&path)).map_err(error)?;
        let entry_guard = self.lock_entry_changes();
        self.queue_index_change(&entry_guard, IndexChange::Put(linked.clone()));
        match self.0.hot.peek(&entry.key).filter(|hot| hot.entry.object == entry.object) {
            Some(hot) => {
                self.0.hot.insert(key, HotObject::new(linked.clone(), hot.blob.clone()));
            }
            None => drop(self.0.hot.remove(&key)),
        }
        Ok(Some(linked))
    }

    /// Returns the number of keys that refer to the object of `entry`. Blocks on the disk.
    pub fn count_keys_of_object(&self, entry: &CacheEntry) -> Result<usize, Fault> {
        self.keys_of_object(&entry.object).map(|keys| keys.len())
    }

    /// Lists the keys that have an `.entry` file for `object`. Blocks on the disk.
    fn keys_of_object(&self, object: &ObjectId) -> Result<Vec<KeyHash>, Fault> {
        self.0.files.keys_of_object(object).map_err(|e| Fault::from_disk_error("listing the keys of a cached file", &e))
    }

    /// Returns these keys together with all other keys that refer to the same objects.
    pub async fn all_keys_of_same_objects(&self, keys: Vec<KeyHash>) -> Result<BTreeSet<KeyHash>, Fault> {
        let store = self.clone();
        run_blocking("find an object's other keys", move || {
            let mut all_keys: BTreeSet<_> = keys.iter().copied().collect();
            for key in keys {
                let Some(entry) = store.0.index.look_up(&key)? else { continue };
                for other in store.keys_of_object(&entry.object)? {
                    // Check the index, because an `.entry` file may be stale: its key could now refer to a different
                    // object.
                    if store.0.index.look_up(&other)?.is_some_and(|indexed| indexed.object == entry.object) {
                        all_keys.insert(other);
                    }
                }
            }
            Ok(all_keys)
        })
        .await
    }

    /// Makes an object that is cached under its URL available under its digest too, and vice versa.
    pub async fn link_url_and_digest(&self, entry: &Arc<CacheEntry>) {
        let store = self.clone();
        let entry = entry.clone();
        let _ = run_blocking("link a URL and a digest", move || store.link_url_and_digest_blocking(&entry)).await;
    }

    /// Like [`Self::link_url_and_digest`], but blocks the calling thread.
    pub fn link_url_and_digest_blocking(&self, entry: &Arc<CacheEntry>) -> Result<(), Fault> {
        let Some(other) = entry.counterpart_url_or_digest_key() else { return Ok(()) };
        if self.0.index.look_up(&other)?.is_none_or(|indexed| indexed.object != entry.object) {
            self.add_key_for_object_blocking(entry, other, entry.url.clone())?;
        }
        Ok(())
    }

    /// Returns `entry` with its digest set to one of type `algorithm`. If the entry has no such digest, reads the whole
    /// object to compute it.
    pub async fn entry_with_digest(
        &self,
        entry: &Arc<CacheEntry>,
        algorithm: Algorithm,
    ) -> Result<Arc<CacheEntry>, Fault> {
        if entry.digest.as_ref().is_some_and(|digest| digest.algorithm() == algorithm) {
            return Ok(entry.clone());
        }
        let blob = self.open_blob(entry).await?;
        let store = self.clone();
        let old = entry.clone();
        let hashed =
            run_blocking("hash an object", move || store.set_digest(&old, compute_digest(&blob, algorithm)?)).await;
        if let Err(fault) = &hashed {
            self.remove_if_damaged(entry, fault).await;
        }
        let with_digest = hashed?;
        self.link_url_and_digest(&with_digest).await;
        Ok(with_digest)
    }

    /// Reads the whole object of `entry` and returns its digest, without changing the entry.
    ///
    /// # Errors
    /// Fails if the object has been removed, is damaged or cannot be read.
    pub async fn digest_of(&self, entry: &Arc<CacheEntry>, algorithm: Algorithm) -> Result<Digest, Fault> {
        let blob = self.open_blob(entry).await?;
        run_blocking("hash an object", move || compute_digest(&blob, algorithm)).await
    }

    fn set_digest(&self, entry: &Arc<CacheEntry>, digest: Digest) -> Result<Arc<CacheEntry>, Fault> {
        let with_digest = CacheEntry::new(
            &NewObjectMetadata { digest: Some(digest), ..entry.to_object_metadata() },
            entry.object,
            entry.size,
            entry.stored_at,
        );
        with_digest.confirmed_at.store(entry.revalidated_at().0, Ordering::Relaxed);
        with_digest.merge_hit_stats(entry);
        self.record_listing_or_queue(&with_digest);
        let with_digest = Arc::new(with_digest);
        let entry_guard = self.lock_entry_changes();
        if self.0.index.look_up(&entry.key)?.is_some_and(|current| current.object == entry.object) {
            self.0.hot.remove(&entry.key);
            self.queue_index_change(&entry_guard, IndexChange::Put(with_digest.clone()));
        }
        Ok(with_digest)
    }

    /// An object can be cached under both its URL and its digest. Given the entry for one of these two keys, returns
    /// the other key, provided that its entry has the same object and URL.
    pub(super) fn paired_url_or_digest_key(&self, entry: &CacheEntry) -> Option<KeyHash> {
        let other = entry.counterpart_url_or_digest_key()?;
        let indexed = self.0.index.look_up(&other).ok()??;
        (indexed.object == entry.object && indexed.url == entry.url).then_some(other)
    }

    /// An object can be cached under both its URL and its digest. Given the URL's `entry`, which is being evicted,
    /// returns the digest's key if that key must be evicted too. The digest's key is kept while the object is also
    /// cached under another URL, because peers and requests for other mirrors find the object by its digest. Blocks on
    /// the disk.
    pub(super) fn digest_key_to_evict_with(&self, entry: &CacheEntry) -> Option<KeyHash> {
        if entry.is_content_addressed() {
            return None;
        }
        let key = entry.counterpart_url_or_digest_key()?;
        let by_digest = self.0.index.look_up(&key).ok()??;
        (by_digest.object == entry.object && !self.is_cached_under_other_url(&entry.object, &[entry.key, key]))
            .then_some(key)
    }

    /// Returns whether `entry` is keyed by digest, and its object is also cached under a URL. Blocks on the disk.
    pub(super) fn is_digest_alias_of_url(&self, entry: &CacheEntry) -> bool {
        entry.is_content_addressed()
            && (self.paired_url_or_digest_key(entry).is_some()
                || self.is_cached_under_other_url(&entry.object, &[entry.key]))
    }

    /// Returns whether `object` is cached under a URL whose key is not in `known_keys`. The object's directory is
    /// listed only if the index counts more keys for the object than `known_keys` contains.
    fn is_cached_under_other_url(&self, object: &ObjectId, known_keys: &[KeyHash]) -> bool {
        let is_other_url = |key: &KeyHash| {
            let entry = self.0.index.look_up(key).ok().flatten();
            !known_keys.contains(key)
                && entry.is_some_and(|entry| entry.object == *object && !entry.is_content_addressed())
        };
        self.0.index.count_keys_of_object(object).is_ok_and(|count| count > known_keys.len() as u64)
            && self.0.files.keys_of_object(object).is_ok_and(|keys| keys.iter().any(is_other_url))
    }
}

impl CacheEntry {
    fn to_object_metadata(&self) -> NewObjectMetadata {
        NewObjectMetadata {
            url: self.url.clone(),
            key: self.key,
            class: self.class,
            head: self.head.clone(),
            total: Some(self.size),
            digest: self.digest.clone(),
            confirmed_at: None,
        }
    }

    /// Returns whether this entry's key is derived from its digest rather than its URL.
    pub(super) fn is_content_addressed(&self) -> bool {
        self.digest.as_ref().and_then(Digest::content_cache_key) == Some(self.key)
    }

    fn counterpart_url_or_digest_key(&self) -> Option<KeyHash> {
        let content = self.digest.as_ref()?.content_cache_key()?;
        Some(if self.key == content { self.url.key_hash() } else { content })
    }
}

fn compute_digest(blob: &Blob, algorithm: Algorithm) -> Result<Digest, Fault> {
    let mut hasher = DigestHasher::new(algorithm);
    let mut at = 0;
    while at < blob.len() {
        let chunk = blob.read_and_verify(at..(at + DIGEST_READ_CHUNK_BYTES).min(blob.len()))?;
        hasher.update(&chunk);
        at += chunk.len() as u64;
    }
    Digest::new(algorithm, &hasher.finish()).ok_or_else(|| Fault::internal("a digest has the wrong length"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{cache_content, open_store_in};

    const EXAMPLE_URL: &str = "http://a.example.org/p";

    fn example_url(text: &str) -> Url {
        Url::parse(text).unwrap()
    }

    #[tokio::test]
    async fn one_object_is_found_by_its_digest_and_by_several_urls() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let entry = cache_content(&store, EXAMPLE_URL, b"content").await;
        assert_eq!(entry.digest, None);
        let with_digest = store.entry_with_digest(&entry, Algorithm::Sha256).await.unwrap();
        let digest = with_digest.digest.clone().unwrap();
        assert_eq!(digest.hex(), "ed7002b439e9ac845f22357d822bac1444730fbdb6016d3ec9432297b9ec9f73");
        assert_eq!(store.lookup(entry.key).await.unwrap().unwrap().digest, Some(digest.clone()));
        let content = store.lookup(digest.content_cache_key().unwrap()).await.unwrap().unwrap();
        assert_eq!(
            (content.object, content.is_content_addressed(), with_digest.is_content_addressed()),
            (entry.object, true, false)
        );

        let other = example_url("http://b.example.org/q/p");
        let linked = store.add_key_for_object(&content, other.key_hash(), other.clone()).await.unwrap();
        assert_eq!((linked.object, &linked.url), (entry.object, &other));
        assert_eq!(store.open_blob(&linked).await.unwrap().read_bytes(0..7).await.unwrap(), &b"content"[..]);
        store.wait_until_entries_written();
        assert_eq!((store.usage().objects, store.usage().bytes), (1, 7), "both keys share one object");
        let verified = store.verify_all_objects(|_| {}).await.unwrap();
        assert_eq!((verified.checked, verified.bytes), (1, 7), "a shared object is verified once");
        let all_keys = store.all_keys_of_same_objects(vec![entry.key]).await.unwrap();
        assert_eq!(all_keys, [entry.key, content.key, other.key_hash()].into());
    }

    #[tokio::test]
    async fn removing_url_key_also_removes_digest_key() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let entry = cache_content(&store, EXAMPLE_URL, b"content").await;
        let with_digest = store.entry_with_digest(&entry, Algorithm::Sha256).await.unwrap();
        let content = with_digest.counterpart_url_or_digest_key().unwrap();
        assert_eq!(store.paired_url_or_digest_key(&with_digest), Some(content));
        assert!(store.remove(entry.key).await.unwrap());
        assert!(store.lookup(content).await.unwrap().is_none());
        store.wait_until_entries_written();
        assert_eq!(store.usage().objects, 0);
        assert!(
            store
                .add_key_for_object(
                    &with_digest,
                    example_url("http://c.example.org/").key_hash(),
                    example_url("http://c.example.org/")
                )
                .await
                .is_none()
        );
    }

    #[tokio::test]
    async fn object_is_not_indexed_by_an_md5_digest() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open_store_in(&dir);
        let entry = cache_content(&store, EXAMPLE_URL, b"content").await;
        let with_digest = store.entry_with_digest(&entry, Algorithm::Md5).await.unwrap();
        assert!(with_digest.digest.is_some() && with_digest.counterpart_url_or_digest_key().is_none());
        let with_digest = store.entry_with_digest(&with_digest, Algorithm::Sha256).await.unwrap();
        assert!(with_digest.counterpart_url_or_digest_key().is_some(), "a strong digest replaces a weak one");
    }
}
