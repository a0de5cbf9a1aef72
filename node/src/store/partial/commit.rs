//! Turns a download into an object: hashes the data as it arrives, verifies the complete content, and publishes it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::super::blob::{self, Blob};
use super::super::groups::{self, GROUP_BYTES};
use super::super::hashing::ContentHasher;
use super::PartialObject;
use crate::content::Digest;
use crate::fault::{Cause, Fault};
use crate::store::{Entry, ObjectId};

impl PartialObject {
    /// Hashes whole groups that have arrived since the last call. Blocks.
    pub fn hash_available(&self) -> Result<(), Fault> {
        self.hash_until(&mut self.lock_hasher(), self.front.load(Ordering::Acquire))
    }

    /// Hashes complete groups after `parts` have been written at `offset`. Uses the buffers where possible to avoid
    /// reading the data back. Blocks.
    pub fn hash_written(&self, offset: u64, parts: &[Bytes]) -> Result<(), Fault> {
        let mut hashing = self.lock_hasher();
        self.hash_until(&mut hashing, self.front.load(Ordering::Acquire).min(offset))?;
        if hashing.hashed_len() == offset {
            hashing.add_groups(parts);
        }
        Ok(())
    }

    /// Finishes hashing a complete download, verifies its expected digest and returns the object's hash. The host in a
    /// `WrongDigest` error is left empty for the caller to fill in. Blocks.
    pub fn seal(&self, total: u64) -> Result<ObjectId, Fault> {
        if self.first_missing_range(0..total).is_some() {
            return Err(Fault::internal("a download was sealed before its end"));
        }
        let mut hashing = self.lock_hasher();
        self.hash_until(&mut hashing, total)?;
        let rest = total.saturating_sub(hashing.hashed_len());
        if rest > 0 {
            self.hash_group(&mut hashing, rest)?;
        }
        debug_assert_eq!(
            blob::hash_file(&self.ensure_file()?.file, total).as_ref(),
            Some(&hashing.values),
            "the file must match the hashes computed while writing"
        );
        let object = match groups::root_hash(&hashing.values) {
            Some(object) => object,
            None => ObjectId(*blake3::hash(&self.read_bytes(0..total)?).as_bytes()),
        };
        if let (Some(expected), Some(digest)) = (&self.plan.digest, hashing.digest.take())
            && let got = digest.finish()
            && *got != *expected.bytes()
        {
            let got = Digest::new(expected.algorithm(), &got).map_or_else(String::new, |d| d.to_string());
            let expected = expected.to_string().into();
            return Err(Fault::new(Cause::WrongDigest { host: "".into(), expected, got: got.into() }));
        }
        *self.sealed.lock() = Some((object, total));
        Ok(object)
    }

    /// Reads back and hashes the complete groups that end at or before `end`.
    fn hash_until(&self, hashing: &mut ContentHasher, end: u64) -> Result<(), Fault> {
        while hashing.hashed_len() + GROUP_BYTES <= end {
            self.hash_group(hashing, GROUP_BYTES)?;
        }
        Ok(())
    }

    fn hash_group(&self, hashing: &mut ContentHasher, len: u64) -> Result<(), Fault> {
        let read = hashing.read_next(&self.ensure_file()?.file, len);
        read.map_err(|e| Fault::disk("reading a download", &e))
    }

    /// Publishes a sealed download as an object. Blocks.
    ///
    /// Lookups see the object immediately. The file and its directory are synced in the background, so that a slow disk
    /// delays no client, and only then is the entry written to the index. After a crash in between, the object is
    /// either lost or found by the scan and verified like any other.
    ///
    /// If the download was discarded or replaced by a newer one, its content is still valid, but the returned entry is
    /// not visible to lookups.
    pub fn publish(self: &Arc<Self>) -> Result<Arc<Entry>, Fault> {
        let (entry, named) = self.publish_now().inspect_err(|fault| self.store.record_write_result(Some(fault)))?;
        if named {
            self.store.make_durable(self.clone(), entry.clone());
        }
        Ok(entry)
    }

    /// Publishes the object without syncing it. Returns the entry and whether that entry is visible to lookups.
    pub(in crate::store) fn publish_now(&self) -> Result<(Arc<Entry>, bool), Fault> {
        let sealed = *self.sealed.lock();
        let (object, total) = sealed.ok_or_else(|| Fault::internal("a download was published before it was sealed"))?;
        let files = self.store.files();
        let path = files.object_path(&object);
        let error = |e: std::io::Error| Fault::disk(path.display(), &e);
        let entry = Entry::new(&self.plan, object, total, self.store.clock().now());
        entry.confirmed_at.store(self.confirmed_at.0, Ordering::Relaxed);
        let entry = Arc::new(entry);
        let mapping = self.ensure_file()?.mapping.as_ref();
        if !self.owns_path() {
            return Ok((entry, false));
        }
        // Free the hashing state now, because the download may wait a long time in the sync queue.
        let values = std::mem::take(&mut *self.lock_hasher()).values;
        if values.len() > 1 {
            let write = || files.write_atomically(&files.chaining_values_path(&object), values.as_flattened());
            self.store.write_with_eviction(write).map_err(error)?;
        }
        let copy = self.store.write_with_eviction(|| files.write_new_entry(&entry)).map_err(error)?;
        // Prevent the deletion of an object with this hash until the entry is visible to lookups.
        let naming = self.store.lock_naming();
        let mut partials = self.store.lock_partials();
        if !self.owns_path() {
            copy.remove();
            return Ok((entry, false));
        }
        copy.replace(&files.entry_path(&object, &entry.key)).map_err(error)?;
        // Replace any existing object with this hash. That file could be corrupt, whereas this data has just been
        // hashed.
        fs::rename(files.partial_path(&self.plan.key), &path).map_err(error)?;
        let _ = fs::remove_file(files.journal_path(&self.plan.key));
        partials.remove(&self.plan.key);
        drop(partials);
        self.ended.store(true, Ordering::Relaxed);
        let blob = mapping.and_then(|m| Blob::from_new_object(object, m, values, self.store.clock()));
        // Release the reservation before the object is counted. Briefly counting it twice could cause a needless
        // eviction.
        self.store.release_reserved_bytes(self.reserved.swap(0, Ordering::Relaxed));
        self.store.announce_entry(&entry, blob);
        drop(naming);
        Ok((entry, true))
    }

    /// Returns the directory that contains the object.
    pub(in crate::store) fn object_dir(&self, entry: &Entry) -> PathBuf {
        self.store.files().object_path(&entry.object).parent().map_or_else(PathBuf::new, Path::to_owned)
    }

    pub(in crate::store) fn sync_data(&self) -> Result<(), Fault> {
        self.ensure_file()?.file.sync_data().map_err(|e| Fault::disk("syncing a download", &e))
    }
}
