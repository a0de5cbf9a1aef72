//! Checks a stream of bytes against a digest, without blocking the proxy's thread.

use bytes::Bytes;
use imirror_common::digest::Digest;
use imirror_common::hashing::DigestHasher;
use tokio::task::{JoinHandle, spawn_blocking};

/// A chunk of a download that is larger than this is hashed on another thread, while the next chunk is being received.
const INLINE_HASHING_BYTES_MAX: usize = 32 * 1024;

pub(super) struct DigestVerifier {
    expected: Digest,
    /// The hash state. It is `None` while the task in `running` owns the hasher, and after the end of the stream.
    hasher: Option<DigestHasher>,
    running: Option<JoinHandle<DigestHasher>>,
}

impl DigestVerifier {
    pub(super) fn new(expected: &Digest) -> Self {
        Self { expected: expected.clone(), hasher: Some(DigestHasher::new(expected.algorithm())), running: None }
    }

    pub(super) async fn update(&mut self, piece: Bytes) {
        let Some(mut hasher) = self.take_hasher().await else { return };
        if piece.len() <= INLINE_HASHING_BYTES_MAX {
            hasher.update(&piece);
            self.hasher = Some(hasher);
        } else {
            self.running = Some(spawn_blocking(move || {
                hasher.update(&piece);
                hasher
            }));
        }
    }

    /// Ends the stream, and returns whether it has the expected digest.
    pub(super) async fn finish(&mut self) -> bool {
        self.take_hasher().await.is_some_and(|hasher| *hasher.finish() == *self.expected.bytes())
    }

    async fn take_hasher(&mut self) -> Option<DigestHasher> {
        match self.running.take() {
            Some(task) => task.await.ok(),
            None => self.hasher.take(),
        }
    }
}
