//! Checks a stream of bytes against a digest, without blocking the proxy's thread.

use bytes::Bytes;
use imirror_common::digest::Digest;
use imirror_common::hashing::DigestHasher;
use tokio::task::{JoinHandle, spawn_blocking};

use super::failure::Failure;
use super::memory::{MemoryBudget, MemoryReservation};

/// A chunk of a download that is larger than this is hashed on another thread, while the next chunk is being received.
const INLINE_HASHING_BYTES_MAX: usize = 32 * 1024;

pub(super) struct DigestVerifier {
    expected: Digest,
    /// The hash state. It is `None` while `hashing_task` owns the hasher, and after the end of the stream.
    hasher: Option<DigestHasher>,
    hashing_task: Option<JoinHandle<DigestHasher>>,
    /// The memory that is reserved for the hash state, and its size in bytes.
    memory: MemoryReservation,
    reserved_bytes: usize,
}

impl DigestVerifier {
    pub(super) fn new(expected: &Digest, memory: &MemoryBudget) -> Self {
        Self {
            expected: expected.clone(),
            hasher: Some(DigestHasher::new(expected.algorithm())),
            hashing_task: None,
            memory: memory.empty_reservation(),
            reserved_bytes: 0,
        }
    }

    /// Adds the next chunk. Fails if the hash state, which grows with the files in a Go module, exceeds the memory
    /// limit.
    pub(super) async fn update(&mut self, chunk: Bytes) -> Result<(), Failure> {
        let Some(mut hasher) = self.take_hasher().await else { return Ok(()) };
        if hasher.file_list_bytes() > self.reserved_bytes {
            self.memory.grow(hasher.file_list_bytes() - self.reserved_bytes)?;
            self.reserved_bytes = hasher.file_list_bytes();
        }
        if chunk.len() <= INLINE_HASHING_BYTES_MAX {
            hasher.update(&chunk);
            self.hasher = Some(hasher);
        } else {
            self.hashing_task = Some(spawn_blocking(move || {
                hasher.update(&chunk);
                hasher
            }));
        }
        Ok(())
    }

    /// Ends the stream, and returns whether it has the expected digest.
    pub(super) async fn finish(&mut self) -> bool {
        self.take_hasher().await.is_some_and(|hasher| *hasher.finish() == *self.expected.bytes())
    }

    async fn take_hasher(&mut self) -> Option<DigestHasher> {
        match self.hashing_task.take() {
            Some(task) => task.await.ok(),
            None => self.hasher.take(),
        }
    }
}
