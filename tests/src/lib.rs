//! Fixtures for the end-to-end tests: a real node process, an upstream server that counts traffic and injects faults,
//! and a raw HTTP client. This crate is only used by tests, so it panics on failure.
#![allow(clippy::unwrap_used, clippy::expect_used)]
#![allow(clippy::disallowed_methods)] // Waiting for other processes needs the real clock.

pub mod browser;
mod cleanup;
pub mod http;
pub mod local_proxy;
pub mod machine;
pub mod namespace;
pub mod netns;
pub mod nginx;
pub mod node;
pub mod origin;
pub mod registry;
pub mod relay;
pub mod snap_store;
pub mod squid;
pub mod terminal;
pub mod tls;
pub mod wait;

use ring::digest::{SHA256, digest};

/// Returns `len` pseudo-random bytes that depend only on `seed`.
pub fn pseudo_random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut bytes = vec![0; len.next_multiple_of(8)];
    for word in bytes.as_chunks_mut::<8>().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    bytes.truncate(len);
    bytes
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|b| format!("{b:02x}")).collect()
}
