//! Hashes a download while it is written.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::Download;
use crate::fault::Fault;
use crate::os::tasks;
use crate::store::PartialObject;

/// Content larger than this many bytes is hashed on a background thread. For smaller content, the thread costs more
/// than it saves.
const BACKGROUND_HASH_BYTES_MIN: u64 = 1024 * 1024;

/// The background thread is woken once for this many bytes, because a wake-up costs more than hashing a small chunk.
const BYTES_PER_WAKEUP: u64 = 256 * 1024;

/// Hashes a download's bytes while they are still in memory. Reading them back from the file would add half the cost of
/// computing BLAKE3.
///
/// The digest from the repository metadata, such as SHA-256, takes several times longer to compute than the BLAKE3 hash
/// that identifies cached files. For large content a background thread therefore does the hashing, and only the commit
/// to the cache waits for it. That thread also saves the download's progress for resuming, which blocks on the disk.
pub(super) struct DownloadHasher {
    partial: Arc<PartialObject>,
    background: OnceLock<BackgroundHasher>,
}

/// The channel that wakes the background thread, and the thread's join handle.
type BackgroundHasher = (mpsc::Sender<()>, tokio::task::JoinHandle<Result<(), Fault>>);

impl DownloadHasher {
    pub(super) fn new(download: &Download) -> Self {
        Self { partial: download.partial.clone(), background: OnceLock::new() }
    }

    /// Hashes `parts`, which have just been written at `offset`, or wakes the background thread to do so.
    pub(super) fn hash_written_bytes(&self, offset: u64, parts: &[Bytes]) -> Result<(), Fault> {
        let has_digest = self.partial.metadata().digest.is_some();
        let is_large = self.partial.total_length().is_none_or(|total| total > BACKGROUND_HASH_BYTES_MIN);
        if !has_digest || !is_large {
            self.partial.hash_written_buffers(offset, parts)?;
        }
        // Start the hashing thread only at the second chunk, so that starting it does not delay the client's first
        // chunk.
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let is_due = parts.is_empty() || offset / BYTES_PER_WAKEUP != end / BYTES_PER_WAKEUP;
        let is_hashing_due = has_digest && is_due;
        if is_large && offset > 0 && (is_hashing_due || self.partial.is_journal_update_due()) {
            let (wakeup_sender, _) = self.background.get_or_init(|| spawn_hashing_thread(self.partial.clone()));
            // If the channel is full, a wake-up is already pending.
            let _ = wakeup_sender.try_send(());
        }
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<(), Fault> {
        if let Some((wakeup_sender, thread)) = self.background.into_inner() {
            drop(wakeup_sender);
            thread.await.unwrap_or_else(|panic| Err(Fault::internal(panic.to_string())))?;
        }
        self.partial.hash_received_blocks()
    }
}

/// Starts the background thread that hashes the written bytes and records progress.
fn spawn_hashing_thread(partial: Arc<PartialObject>) -> BackgroundHasher {
    let (wakeup_sender, mut wakeup_receiver) = mpsc::channel(1);
    let thread = tasks::run_on_own_thread("hash", async move {
        while wakeup_receiver.recv().await.is_some() {
            partial.hash_received_blocks()?;
            if partial.is_journal_update_due() {
                partial.update_journal()?;
            }
        }
        Ok(())
    });
    (wakeup_sender, thread)
}
