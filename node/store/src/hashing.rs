//! Hashes a download sequentially as it arrives. Computes the hash (BLAKE3 chaining value) of each 64 KiB block, from
//! which the object's hash is derived. Also computes the digest that is compared with the expected checksum.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use blake3::hazmat::ChainingValue;
use bytes::Bytes;
pub use imirror_common::hashing::DigestHasher;

use imirror_content::Digest;

use super::blocks::{self, HASH_BLOCK_BYTES};

#[allow(clippy::cast_possible_truncation)] // It is 64 KiB.
const HASH_BLOCK_LEN: usize = HASH_BLOCK_BYTES as usize;

/// The hashing state of a download.
#[derive(Default)]
pub(super) struct ContentHasher {
    pub(super) block_hashes: Vec<ChainingValue>,
    pub(super) digest: Option<DigestHasher>,
}

impl ContentHasher {
    pub(super) fn for_digest(digest: Option<&Digest>) -> Self {
        Self { digest: digest.map(|digest| DigestHasher::new(digest.algorithm())), ..Self::default() }
    }

    /// Returns the offset up to which the content has been hashed, rounded up to a whole 64 KiB block.
    pub(super) fn hashed_len(&self) -> u64 {
        self.block_hashes.len() as u64 * HASH_BLOCK_BYTES
    }

    /// Hashes the next 64 KiB block of the download, which is split across the buffers in `parts`.
    fn hash_next_block(&mut self, parts: &[&[u8]]) {
        self.block_hashes.push(blocks::block_hash_of_buffers(self.block_hashes.len() as u64, parts.iter().copied()));
        if let Some(digest) = &mut self.digest {
            parts.iter().for_each(|part| digest.update(part));
        }
    }

    /// Hashes every complete 64 KiB block in `parts`. The first buffer must start at the offset [`Self::hashed_len`].
    pub(super) fn hash_complete_blocks(&mut self, parts: &[Bytes]) {
        let mut block = Vec::new();
        let mut missing = HASH_BLOCK_LEN;
        for mut part in parts.iter().map(|part| &part[..]) {
            while !part.is_empty() {
                let (next, rest) = part.split_at(missing.min(part.len()));
                block.push(next);
                missing -= next.len();
                part = rest;
                if missing == 0 {
                    self.hash_next_block(&block);
                    block.clear();
                    missing = HASH_BLOCK_LEN;
                }
            }
        }
    }

    /// Reads the next 64 KiB block from the file and hashes it. `len` can be smaller only for the last block of the
    /// file.
    pub(super) fn read_and_hash_next_block(&mut self, file: &File, len: u64) -> io::Result<()> {
        thread_local! {
            /// Thousands of downloads can be running, so the buffer belongs to the thread.
            static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        BUFFER.with_borrow_mut(|buffer| {
            buffer.resize(usize::try_from(len).unwrap_or(HASH_BLOCK_LEN), 0);
            file.read_exact_at(buffer, self.hashed_len())?;
            self.hash_next_block(&[buffer]);
            Ok(())
        })
    }
}
