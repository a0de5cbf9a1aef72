//! Loads the BLAKE3 chaining values of an object's 64 KiB groups from the `.groups` file next to the object.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use blake3::hazmat::ChainingValue;

use super::super::files::CacheFiles;
use super::super::groups::{self, GROUP_BYTES};
use crate::store::Entry;

/// Returns the chaining values from the `.groups` file if they combine to the object's hash. If that file is missing or
/// damaged, they are recomputed from the content. Returns `None` if the content is unreadable or does not match the
/// hash either.
pub(super) fn load_chaining_values(files: &CacheFiles, entry: &Entry, file: &File) -> Option<Vec<ChainingValue>> {
    let count = usize::try_from(groups::group_count(entry.size)).ok()?;
    if count == 1 {
        // An object of at most 64 KiB (one group) has no `.groups` file. Verify its plain BLAKE3 hash, then compute the
        // chaining value of its only group.
        let mut bytes = vec![0; usize::try_from(entry.size).ok()?];
        file.read_exact_at(&mut bytes, 0).ok()?;
        return (blake3::hash(&bytes).as_bytes() == &entry.object.0).then(|| vec![groups::chaining_value(0, &bytes)]);
    }
    let right = |values: &Vec<ChainingValue>| values.len() == count && groups::root_hash(values) == Some(entry.object);
    read_chaining_values(&files.chaining_values_path(&entry.object)).filter(right).or_else(|| {
        let values = compute_chaining_values(file, entry.size)?;
        right(&values).then(|| {
            let _ = files.write_atomically(&files.chaining_values_path(&entry.object), values.as_flattened());
            values
        })
    })
}

pub(super) fn read_chaining_values(path: &Path) -> Option<Vec<ChainingValue>> {
    let bytes = std::fs::read(path).ok()?;
    let (values, rest) = bytes.as_chunks::<32>();
    rest.is_empty().then(|| values.to_vec())
}

/// Computes the BLAKE3 chaining value of every 64 KiB group in the first `len` bytes of the file. Blocks on the disk.
pub(in crate::store) fn compute_chaining_values(file: &File, len: u64) -> Option<Vec<ChainingValue>> {
    let mut buffer = vec![0; usize::try_from(GROUP_BYTES).ok()?];
    (0..groups::group_count(len))
        .map(|index| {
            let part = usize::try_from((len - index * GROUP_BYTES).min(GROUP_BYTES)).ok()?;
            file.read_exact_at(&mut buffer[..part], index * GROUP_BYTES).ok()?;
            Some(groups::chaining_value(index, &buffer[..part]))
        })
        .collect()
}
