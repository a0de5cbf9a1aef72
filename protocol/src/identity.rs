//! Identifiers for nodes and for the objects that they cache.

use core::cmp::Ordering;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::random::scramble_bits;

/// The ID of a node: the first half of the BLAKE3 hash of the public key in its certificate.
///
/// Only the certificate identifies a node. An address does not.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeId(pub [u8; 16]);

/// Orders IDs by their bytes, but compares them as one integer for speed. All node tables are ordered maps, so this
/// comparison dominates CPU time in a large site.
impl Ord for NodeId {
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for NodeId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl NodeId {
    /// Parses the 32 hexadecimal digits that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let is_hex = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_hex {
            return None;
        }
        let number = u128::from_str_radix(text, 16).ok()?;
        Some(Self(number.to_be_bytes()))
    }

    /// Returns the ID for a public key, given as a DER-encoded `SubjectPublicKeyInfo`.
    pub fn of_public_key(key: &[u8]) -> Self {
        let hash = blake3::derive_key("imirror 2026 node id of a public key", key);
        Self(truncate_hash_to_128_bits(hash))
    }

    /// Returns whether the connection dialled by `self` is kept when `self` and `peer` dial each other at the same
    /// time. Both nodes keep the connection dialled by the node with the lower ID.
    pub fn wins_simultaneous_dial(self, peer: Self) -> bool {
        self < peer
    }

    pub(crate) const fn to_u64_pair(self) -> (u64, u64) {
        let whole = u128::from_le_bytes(self.0);
        (whole as u64, (whole >> 64) as u64)
    }
}

/// The lookup key of an object: a 128-bit hash of a canonical URL or of a content digest.
///
/// The protocol does not distinguish keys of URLs from keys of digests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key(pub [u8; 16]);

impl Key {
    /// Returns the 64 bits of the key that a node stores in its inventory of cached keys and advertises to peers.
    pub const fn short_hash(self) -> u64 {
        let whole = u128::from_le_bytes(self.0);
        whole as u64
    }
}

/// Identifies one run of a node. It increases at every start and whenever the site wrongly declares the node dead, and
/// is always less than 2^48.
///
/// A node starts with the wall-clock time in milliseconds as its incarnation. If the clock has gone back, peers report
/// the higher incarnation that they know, and the node switches to a still higher incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The highest run number that fits in the 48 bits that SWIM membership packets have for it.
    pub const MAX: Self = Self((1 << 48) - 1);

    /// Returns the run number that is one higher than this one, saturating at `MAX`.
    pub const fn next(self) -> Self {
        if self.0 < Self::MAX.0 { Self(self.0 + 1) } else { Self::MAX }
    }
}

/// Identifies a version of an object when nodes share revalidation results. It is the first half of a hash of the
/// object's HTTP validators or content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectVersion(pub [u8; 16]);

/// Returns the rendezvous hash of a node and a key. The member with the highest hash for a key is that key's
/// coordinator, which grants its download leases.
pub(crate) const fn rendezvous_hash(node: NodeId, key: Key) -> u64 {
    let (low, high) = node.to_u64_pair();
    let (key_low, key_high) = NodeId(key.0).to_u64_pair();
    scramble_bits(scramble_bits(scramble_bits(key_low ^ low) ^ key_high) ^ high)
}

const fn truncate_hash_to_128_bits(hash: [u8; 32]) -> [u8; 16] {
    let mut half = [0; 16];
    let mut at = 0;
    while at < 16 {
        half[at] = hash[at];
        at += 1;
    }
    half
}

fn write_hex(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0[..4], f)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0, f)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_hex(&self.0[..4], f)
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn node_id_of_a_public_key_is_stable() {
        assert_eq!(format!("{}", NodeId::of_public_key(b"a key")), "a9ed4d31126cab1da1187019ac004e6c");
    }

    #[test]
    fn exactly_one_of_two_dials_is_kept() {
        let a = NodeId([1; 16]);
        let b = NodeId([2; 16]);
        assert_ne!(a.wins_simultaneous_dial(b), b.wins_simultaneous_dial(a));
    }

    #[test]
    fn incarnations_stop_at_the_limit() {
        assert_eq!(Incarnation(4).next(), Incarnation(5));
        assert_eq!(Incarnation::MAX.next(), Incarnation::MAX);
    }
}
