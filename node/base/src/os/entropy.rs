//! Non-cryptographic randomness, used for example to choose where a sample starts.

use std::hash::{BuildHasher, RandomState};

/// Returns random bytes that are good enough for sampling. Do not use them for secrets.
pub fn random_bytes() -> [u8; 16] {
    #[cfg(debug_assertions)]
    if super::simulation::is_active() {
        return super::simulation::repeatable_random_bytes();
    }
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&RandomState::new().hash_one(0).to_le_bytes());
    bytes[8..].copy_from_slice(&RandomState::new().hash_one(1).to_le_bytes());
    bytes
}
