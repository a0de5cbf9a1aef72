//! Turns a download into an object: hashes the data as it arrives, verifies the complete content, and commits it to the
//! cache.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use imirror_base::fault::{Cause, Fault};
use imirror_content::Digest;

use super::super::blob::{self, Blob};
use super::super::blocks::{self, HASH_BLOCK_BYTES};
use super::super::hashing::ContentHasher;
use super::PartialObject;
use crate::{CacheEntry, ObjectId};

impl PartialObject {
    /// Hashes the complete 64 KiB blocks that have arrived since the last call. Blocks on the disk.
    pub fn hash_received_blocks(&self) -> Result<(), Fault> {
        self.hash_next_received_blocks(u64::MAX).map(drop)
    }

    /// Like [`Self::hash_received_blocks`], but stops after `bytes_max` bytes. Returns whether it had to stop early.
    pub fn hash_next_received_blocks(&self, bytes_max: u64) -> Result<bool, Fault> {
        let mut hasher = self.lock_hasher();
        let received = self.received_len();
        let end = received.min(hasher.hashed_len().saturating_add(bytes_max));
        self.hash_blocks_up_to(&mut hasher, end).map(|()| end < received)
    }

    /// Hashes the complete 64 KiB blocks that are available after `parts` have been written at `offset`. Hashes `parts`
    /// directly where possible, to avoid reading the data back from the file. Blocks on the disk.
    pub fn hash_written_buffers(&self, offset: u64, parts: &[Bytes]) -> Result<(), Fault> {
        let mut hasher = self.lock_hasher();
        self.hash_blocks_up_to(&mut hasher, offset)?;
        if hasher.hashed_len() == offset {
            hasher.hash_complete_blocks(parts);
        }
        Ok(())
    }

    /// Finishes hashing a complete download, verifies its expected digest and returns the object's hash. The host in a
    /// `WrongDigest` error is left empty for the caller to fill in. Blocks the calling thread.
    pub fn finish_and_verify_hashes(&self, total: u64) -> Result<ObjectId, Fault> {
        if self.received_len() < total {
            return Err(Fault::internal("a download was finalised before all of its bytes had arrived"));
        }
        let mut hasher = self.lock_hasher();
        self.hash_blocks_up_to(&mut hasher, total)?;
        let rest = total.saturating_sub(hasher.hashed_len());
        if rest > 0 {
            self.hash_next_block(&mut hasher, rest)?;
        }
        debug_assert_eq!(
            blob::compute_block_hashes(&self.ensure_file()?.file, total).as_ref(),
            Some(&hasher.block_hashes),
            "the file must match the hashes computed while writing"
        );
        let object = match blocks::object_hash_from_blocks(&hasher.block_hashes) {
            Some(object) => object,
            None => ObjectId(*blake3::hash(&self.read_bytes(0..total)?).as_bytes()),
        };
        if let (Some(expected), Some(digest)) = (&self.metadata.digest, hasher.digest.take())
            && let actual = digest.finish()
            && *actual != *expected.bytes()
        {
            let actual = Digest::new(expected.algorithm(), &actual).map_or_else(String::new, |d| d.to_string());
            let expected = expected.to_string().into();
            return Err(Fault::new(Cause::WrongDigest { host: "".into(), expected, got: actual.into() }));
        }
        *self.verified.lock() = Some((object, total));
        Ok(object)
    }

    /// Reads back from the file, and hashes, the complete 64 KiB blocks that end at or before `end`.
    fn hash_blocks_up_to(&self, hasher: &mut ContentHasher, end: u64) -> Result<(), Fault> {
        while hasher.hashed_len() + HASH_BLOCK_BYTES <= end {
            self.hash_next_block(hasher, HASH_BLOCK_BYTES)?;
        }
        Ok(())
    }

    fn hash_next_block(&self, hasher: &mut ContentHasher, len: u64) -> Result<(), Fault> {
        let read = hasher.read_and_hash_next_block(&self.ensure_file()?.file, len);
        read.map_err(|e| Fault::from_disk_error("reading a download", &e))
    }

    /// Commits a complete download to the cache as an object. [`Self::finish_and_verify_hashes`] must have verified it
    /// first. Blocks on the disk.
    ///
    /// Lookups see the object immediately. The file is synced in the background, so that a slow disk
    /// delays no client. The entry is written to the index only after that sync. After a crash in between, the object
    /// is either lost, or found by the scan of the cache directory and verified like any other.
    ///
    /// If the download is temporary, or was discarded or replaced by a newer one, its content is still valid, but the
    /// returned entry is not visible to lookups.
    pub fn commit_to_cache(&self) -> Result<Arc<CacheEntry>, Fault> {
        if self.is_temporary() {
            self.discard();
        }
        self.move_into_cache().inspect_err(|fault| self.store.record_write_result(Some(fault)))
    }

    fn move_into_cache(&self) -> Result<Arc<CacheEntry>, Fault> {
        let verified = *self.verified.lock();
        let (object, total) =
            verified.ok_or_else(|| Fault::internal("a download was committed to the cache before it was verified"))?;
        let files = self.store.files();
        let path = files.object_path(&object);
        let error = |e: std::io::Error| Fault::from_disk_error(path.display(), &e);
        let entry = CacheEntry::new(&self.metadata, object, total, self.store.clock().now());
        self.store.record_listing_or_queue(&entry);
        entry.confirmed_at.store(self.confirmed_at.0, Ordering::Relaxed);
        let entry = Arc::new(entry);
        let mapping = self.ensure_file()?.mapping.as_ref();
        if !self.is_own_file_in_place() {
            return Ok(entry);
        }
        let block_hashes = std::mem::take(&mut *self.lock_hasher()).block_hashes;
        if total > blob::HASHED_ON_OPEN_BYTES_MAX {
            let write = || files.write_atomically(&files.block_hashes_path(&object), block_hashes.as_flattened());
            self.store.write_evicting_if_full(self.purpose, write).map_err(error)?;
        }
        let entry_file = self
            .store
            .write_evicting_if_full(self.purpose, || files.write_temporary_entry_file(&entry))
            .map_err(error)?;
        // Prevent the deletion of an object with this hash until the entry is visible to lookups.
        let files_guard = self.store.lock_object_files();
        let dir_guard = self.store.lock_partial_dir();
        if self.has_ended() || !self.is_own_file_in_place() {
            entry_file.remove();
            return Ok(entry);
        }
        entry_file.replace(&files.entry_file_path(&object, &entry.key)).map_err(error)?;
        // Replace any existing object with this hash. That file could be corrupt, whereas this data has just been
        // hashed.
        let is_replacement = path.exists();
        fs::rename(files.partial_download_path(&self.metadata.key), &path).map_err(error)?;
        let _ = fs::remove_file(files.download_journal_path(&self.metadata.key));
        self.store.lock_partial_files().record_journal_deleted(&self.metadata.key);
        drop(dir_guard);
        self.ended.store(true, Ordering::Relaxed);
        let blob =
            mapping.and_then(|m| Blob::from_new_object(object, m, block_hashes, self.store.clock())).map(Arc::new);
        // Release the download's reserved disk space before the new object counts towards the cache size. Counting its
        // size twice, even briefly, could cause a needless eviction.
        self.release_reservation();
        if is_replacement {
            self.store.close_replaced_file(&entry, blob.as_ref());
        }
        self.store.add_entry(&entry, blob);
        drop(files_guard);
        let key_guard = self.key_guard.lock().take();
        drop(key_guard);
        Ok(entry)
    }
}
