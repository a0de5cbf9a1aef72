//! Loads the hashes (BLAKE3 chaining values) of an object's 64 KiB blocks from the `.groups` file next to the object.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use blake3::hazmat::ChainingValue;

use super::super::blocks::{self, HASH_BLOCK_BYTES};
use super::super::files::CacheFiles;
use crate::CacheEntry;

/// An object of up to this size is hashed when it is opened, which takes less time than a hard disk needs to find the
/// `.groups` file.
pub(crate) const HASHED_ON_OPEN_BYTES_MAX: u64 = 512 * 1024;

/// Returns the hashes of the object's 64 KiB blocks, which must combine to the object's hash. They are computed from the
/// content if the object is small, or if its `.groups` file is missing or damaged. Returns `None` if the content is
/// unreadable or does not match the hash.
pub(super) fn load_or_compute_block_hashes(
    files: &CacheFiles,
    entry: &CacheEntry,
    file: &File,
) -> Option<Vec<ChainingValue>> {
    let count = usize::try_from(blocks::block_count(entry.size)).ok()?;
    if count == 1 {
        // An object of at most 64 KiB has only one block, whose hash does not yield that of the object. Verify
        // the plain BLAKE3 hash, then compute the hash of that block.
        let mut bytes = vec![0; usize::try_from(entry.size).ok()?];
        file.read_exact_at(&mut bytes, 0).ok()?;
        return (blake3::hash(&bytes).as_bytes() == &entry.object.0).then(|| vec![blocks::block_hash(0, &bytes)]);
    }
    let matches_object = |block_hashes: &Vec<ChainingValue>| {
        block_hashes.len() == count && blocks::object_hash_from_blocks(block_hashes) == Some(entry.object)
    };
    if entry.size <= HASHED_ON_OPEN_BYTES_MAX {
        return compute_block_hashes(file, entry.size).filter(matches_object);
    }
    read_block_hash_file(&files.block_hashes_path(&entry.object)).filter(matches_object).or_else(|| {
        let block_hashes = compute_block_hashes(file, entry.size)?;
        matches_object(&block_hashes).then(|| {
            let _ = files.write_atomically(&files.block_hashes_path(&entry.object), block_hashes.as_flattened());
            block_hashes
        })
    })
}

pub(super) fn read_block_hash_file(path: &Path) -> Option<Vec<ChainingValue>> {
    let bytes = std::fs::read(path).ok()?;
    let (block_hashes, rest) = bytes.as_chunks::<32>();
    rest.is_empty().then(|| block_hashes.to_vec())
}

/// Computes the hash (BLAKE3 chaining value) of every 64 KiB block in the first `len` bytes of the file. Blocks on the
/// disk.
pub(crate) fn compute_block_hashes(file: &File, len: u64) -> Option<Vec<ChainingValue>> {
    let mut buffer = vec![0; usize::try_from(HASH_BLOCK_BYTES).ok()?];
    (0..blocks::block_count(len))
        .map(|index| {
            let block_len = usize::try_from((len - index * HASH_BLOCK_BYTES).min(HASH_BLOCK_BYTES)).ok()?;
            file.read_exact_at(&mut buffer[..block_len], index * HASH_BLOCK_BYTES).ok()?;
            Some(blocks::block_hash(index, &buffer[..block_len]))
        })
        .collect()
}
