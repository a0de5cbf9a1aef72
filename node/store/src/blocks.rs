//! Objects are hashed in blocks of 64 KiB, which the cache's file names call groups. The hash of
//! a block is its BLAKE3 chaining value, that is, the hash of its subtree in the object's BLAKE3 hash tree. The block
//! hashes are stored as a flat list. A flat list is half the size of a hash tree, is the fastest to verify, and lets
//! each block be verified independently. Blocks can be hashed in any order.

use blake3::hazmat::{ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};

use super::ObjectId;

/// Size in bytes of a block, the unit in which objects are hashed and verified. It must be a power-of-two multiple of
/// BLAKE3's 1 KiB chunk size.
pub(super) const HASH_BLOCK_BYTES: u64 = imirror_protocol::transfer::VERIFICATION_BLOCK_BYTES;

/// Returns the number of 64 KiB blocks in `len` bytes. An object of at most one block has no list of block hashes and
/// is verified by its plain BLAKE3 hash.
pub(super) fn block_count(len: u64) -> u64 {
    len.div_ceil(HASH_BLOCK_BYTES)
}

/// Returns the BLAKE3 chaining value of `bytes`, which are the 64 KiB block number `index` of an object.
pub(super) fn block_hash(index: u64, bytes: &[u8]) -> ChainingValue {
    block_hash_of_buffers(index, [bytes])
}

/// Returns the BLAKE3 chaining value of a 64 KiB block that is split across several buffers.
pub(super) fn block_hash_of_buffers<'a>(index: u64, parts: impl IntoIterator<Item = &'a [u8]>) -> ChainingValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(index * HASH_BLOCK_BYTES);
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_non_root()
}

/// Computes an object's BLAKE3 hash from the chaining values of all its 64 KiB blocks. Returns `None` for fewer than
/// two blocks.
pub(super) fn object_hash_from_blocks(block_hashes: &[ChainingValue]) -> Option<ObjectId> {
    (block_hashes.len() >= 2).then(|| {
        let (left, right) = block_hashes.split_at(left_subtree_len(block_hashes.len()));
        ObjectId(*merge_subtrees_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash).as_bytes())
    })
}

/// The BLAKE3 chaining values of the 64 KiB blocks of an object that has not been downloaded yet. The list has been
/// verified against the object's hash, so each block can be verified on arrival, whatever its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockHashes {
    object: ObjectId,
    size: u64,
    block_hashes: Vec<ChainingValue>,
}

impl BlockHashes {
    /// Verifies the chaining values against the object's hash, and returns `None` on a mismatch. For an object of at
    /// most one 64 KiB block, `block_hashes` must be empty. The check also confirms the number of blocks that `size`
    /// implies. The exact length of the last block is verified only when that block arrives.
    pub fn new(object: ObjectId, size: u64, block_hashes: Vec<ChainingValue>) -> Option<Self> {
        let is_valid = match block_count(size) {
            0 => block_hashes.is_empty() && object.0 == *blake3::hash(&[]).as_bytes(),
            1 => block_hashes.is_empty(),
            blocks => block_hashes.len() as u64 == blocks && object_hash_from_blocks(&block_hashes) == Some(object),
        };
        is_valid.then_some(Self { object, size, block_hashes })
    }

    /// Returns how many BLAKE3 chaining values are listed for an object of `size` bytes: one per 64 KiB block, or none
    /// for a single block.
    pub fn hash_count_for_size(size: u64) -> u64 {
        if size > HASH_BLOCK_BYTES { block_count(size) } else { 0 }
    }

    pub fn object_hash(&self) -> ObjectId {
        self.object
    }

    /// Length of the object in bytes.
    pub fn object_size(&self) -> u64 {
        self.size
    }

    /// Returns whether `bytes` is the complete and correct content of the object's 64 KiB block number `index`.
    pub fn verify_block(&self, index: u64, bytes: &[u8]) -> bool {
        let Some(length) = index.checked_mul(HASH_BLOCK_BYTES).and_then(|start| self.size.checked_sub(start)) else {
            return false;
        };
        if bytes.is_empty() || bytes.len() as u64 != length.min(HASH_BLOCK_BYTES) {
            return false;
        }
        if self.size <= HASH_BLOCK_BYTES {
            return blake3::hash(bytes).as_bytes() == &self.object.0;
        }
        let value = usize::try_from(index).ok().and_then(|index| self.block_hashes.get(index));
        value == Some(&block_hash(index, bytes))
    }
}

fn subtree_hash(block_hashes: &[ChainingValue]) -> ChainingValue {
    match block_hashes {
        [one] => *one,
        _ => {
            let (left, right) = block_hashes.split_at(left_subtree_len(block_hashes.len()));
            merge_subtrees_non_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash)
        }
    }
}

/// Returns how many of the `len` leaves of a BLAKE3 hash tree are in its left subtree: the largest power of two below
/// `len` (BLAKE3, section 2.1).
fn left_subtree_len(len: usize) -> usize {
    (len - 1).checked_ilog2().map_or(1, |log| 1 << log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_block_hashes_equal_the_blake3_hash_of_the_content() {
        for len in [65_537, 100_000, 131_072, 131_073, 196_608, 262_144, 262_145, 1_000_003] {
            let content: Vec<u8> = (0..len).map(|i| (i * 31 % 253) as u8).collect();
            let block_hashes: Vec<_> = content
                .chunks(HASH_BLOCK_BYTES as usize)
                .enumerate()
                .map(|(i, block)| block_hash(i as u64, block))
                .collect();
            assert_eq!(block_hashes.len() as u64, block_count(len as u64));
            assert_eq!(object_hash_from_blocks(&block_hashes).unwrap().0, *blake3::hash(&content).as_bytes(), "{len}");
        }
        assert_eq!(object_hash_from_blocks(&[]), None);
        assert_eq!(object_hash_from_blocks(&[[0; 32]]), None);
    }
}
