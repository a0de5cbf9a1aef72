//! Objects are hashed in groups of 64 KiB. Each group has a BLAKE3 chaining value (the hash of its subtree), and these
//! values are stored as a flat list. A flat list is half the size of a hash tree, is the fastest to verify, and lets
//! each group be verified independently. Groups can be hashed in any order.

use blake3::hazmat::{ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root};

use super::ObjectId;

/// Size in bytes of a group, the unit in which objects are hashed and verified. It must be a power-of-two multiple of
/// BLAKE3's 1 KiB chunk size.
pub(super) const GROUP_BYTES: u64 = imirror_protocol::transfer::GROUP_BYTES;

/// Returns the number of 64 KiB groups in `len` bytes. An object of at most one group has no list of chaining values
/// and is verified by its plain BLAKE3 hash.
pub(super) fn group_count(len: u64) -> u64 {
    len.div_ceil(GROUP_BYTES)
}

/// Returns the BLAKE3 chaining value of `bytes`, which are the 64 KiB group number `index` of an object.
pub(super) fn chaining_value(index: u64, bytes: &[u8]) -> ChainingValue {
    chaining_value_of_buffers(index, [bytes])
}

/// Returns the BLAKE3 chaining value of a 64 KiB group that is split across several buffers.
pub(super) fn chaining_value_of_buffers<'a>(index: u64, parts: impl IntoIterator<Item = &'a [u8]>) -> ChainingValue {
    let mut hasher = blake3::Hasher::new();
    hasher.set_input_offset(index * GROUP_BYTES);
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize_non_root()
}

/// Computes an object's BLAKE3 hash from the chaining values of all its 64 KiB groups. Returns `None` for fewer than
/// two groups.
pub(super) fn root_hash(values: &[ChainingValue]) -> Option<ObjectId> {
    (values.len() >= 2).then(|| {
        let (left, right) = values.split_at(left_subtree_len(values.len()));
        ObjectId(*merge_subtrees_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash).as_bytes())
    })
}

/// The BLAKE3 chaining values of the 64 KiB groups of an object that has not been downloaded yet. The list has been
/// verified against the object's hash, so each group can be verified on arrival, whatever its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupList {
    object: ObjectId,
    size: u64,
    values: Vec<ChainingValue>,
}

impl GroupList {
    /// Verifies the chaining values against the object's hash, and returns `None` on a mismatch. For an object of at
    /// most one 64 KiB group, `values` must be empty. The check also confirms the number of groups that `size` implies.
    /// The exact length of the last group is verified only when that group arrives.
    pub fn new(object: ObjectId, size: u64, values: Vec<ChainingValue>) -> Option<Self> {
        let right = match group_count(size) {
            0 => values.is_empty() && object.0 == *blake3::hash(&[]).as_bytes(),
            1 => values.is_empty(),
            groups => values.len() as u64 == groups && root_hash(&values) == Some(object),
        };
        right.then_some(Self { object, size, values })
    }

    /// Returns how many BLAKE3 chaining values are listed for an object of `size` bytes: one per 64 KiB group, or none
    /// for a single group.
    pub fn value_count_for_size(size: u64) -> u64 {
        if size > GROUP_BYTES { group_count(size) } else { 0 }
    }

    pub fn object(&self) -> ObjectId {
        self.object
    }

    /// Length of the object in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether `bytes` is the complete and correct content of the object's 64 KiB group number `index`.
    pub fn verify_group(&self, index: u64, bytes: &[u8]) -> bool {
        let Some(length) = index.checked_mul(GROUP_BYTES).and_then(|start| self.size.checked_sub(start)) else {
            return false;
        };
        if bytes.is_empty() || bytes.len() as u64 != length.min(GROUP_BYTES) {
            return false;
        }
        if self.size <= GROUP_BYTES {
            return blake3::hash(bytes).as_bytes() == &self.object.0;
        }
        let value = usize::try_from(index).ok().and_then(|index| self.values.get(index));
        value == Some(&chaining_value(index, bytes))
    }
}

fn subtree_hash(values: &[ChainingValue]) -> ChainingValue {
    match values {
        [one] => *one,
        _ => {
            let (left, right) = values.split_at(left_subtree_len(values.len()));
            merge_subtrees_non_root(&subtree_hash(left), &subtree_hash(right), Mode::Hash)
        }
    }
}

/// Returns how many of `len` leaves are in the left subtree: the largest power of two below `len` (BLAKE3, section
/// 2.1).
fn left_subtree_len(len: usize) -> usize {
    (len - 1).checked_ilog2().map_or(1, |log| 1 << log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_of_chaining_values_equals_plain_hash() {
        for len in [65_537, 100_000, 131_072, 131_073, 196_608, 262_144, 262_145, 1_000_003] {
            let content: Vec<u8> = (0..len).map(|i| (i * 31 % 253) as u8).collect();
            let values: Vec<_> = content
                .chunks(GROUP_BYTES as usize)
                .enumerate()
                .map(|(i, group)| chaining_value(i as u64, group))
                .collect();
            assert_eq!(values.len() as u64, group_count(len as u64));
            assert_eq!(root_hash(&values).unwrap().0, *blake3::hash(&content).as_bytes(), "{len}");
        }
        assert_eq!(root_hash(&[]), None);
        assert_eq!(root_hash(&[[0; 32]]), None);
    }
}
