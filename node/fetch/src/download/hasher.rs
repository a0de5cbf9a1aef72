//! Hashes a download while it is written.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imirror_base::fault::Fault;
use imirror_base::os::workers::WorkerPool;
use imirror_store::{PartialObject, run_long_job};
use tokio::sync::{mpsc, oneshot};

use super::Download;

/// Content larger than this many bytes is hashed by a job of its own. For smaller content, the job costs more than it
/// saves.
const BACKGROUND_HASH_BYTES_MIN: u64 = 1024 * 1024;

/// The hashing job is woken once for this many bytes, because a wake-up costs more than hashing a small chunk.
const BYTES_PER_WAKEUP: u64 = 256 * 1024;

/// The hashing job lets other jobs use its thread after this many bytes.
const BYTES_PER_TURN_MAX: u64 = 4 * 1024 * 1024;

/// Hashes a download's bytes while they are still in memory. Reading them back from the file would add half the cost of
/// computing BLAKE3.
///
/// The digest from the repository metadata, such as SHA-256, takes several times longer to compute than the BLAKE3 hash
/// that identifies cached files. For large content, a second job therefore does the hashing in parallel, and only the
/// commit to the cache waits for it. That job also saves the download's progress for resuming.
pub(super) struct DownloadHasher {
    partial: Arc<PartialObject>,
    writers: WorkerPool,
    background: OnceLock<HashingJob>,
}

/// The channel that wakes the hashing job, and the job's result.
type HashingJob = (mpsc::Sender<()>, oneshot::Receiver<Result<(), Fault>>);

impl DownloadHasher {
    pub(super) fn new(download: &Download) -> Self {
        let writers = download.engine.store.writers().clone();
        Self { partial: download.partial.clone(), writers, background: OnceLock::new() }
    }

    /// Hashes `parts`, which have just been written at `offset`, or wakes the hashing job to do so.
    pub(super) fn hash_written_bytes(&self, offset: u64, parts: &[Bytes]) -> Result<(), Fault> {
        let has_digest = self.partial.metadata().digest.is_some();
        let is_large = self.partial.total_length().is_none_or(|total| total > BACKGROUND_HASH_BYTES_MIN);
        if !has_digest || !is_large {
            self.partial.hash_written_buffers(offset, parts)?;
        }
        // Start the hashing job only at the second chunk, so that starting it does not delay the client's first
        // chunk.
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let is_due = offset / BYTES_PER_WAKEUP != end / BYTES_PER_WAKEUP;
        let is_hashing_due = has_digest && is_due;
        if is_large && offset > 0 && (is_hashing_due || self.partial.is_journal_update_due()) {
            let (wakeup_sender, _) = self.background.get_or_init(|| self.spawn_hashing_job());
            // If the channel is full, a wake-up is already pending.
            let _ = wakeup_sender.try_send(());
        }
        Ok(())
    }

    pub(super) async fn finish(self) -> Result<(), Fault> {
        if let Some((wakeup_sender, result)) = self.background.into_inner() {
            drop(wakeup_sender);
            result
                .await
                .unwrap_or_else(|_| Err(Fault::internal("the hashing job panicked; please report this bug")))?;
        }
        hash_in_turns(&self.partial).await
    }

    fn spawn_hashing_job(&self) -> HashingJob {
        let partial = self.partial.clone();
        let (wakeup_sender, mut wakeup_receiver) = mpsc::channel(1);
        let result = self.writers.spawn("hash", async move {
            while wakeup_receiver.recv().await.is_some() {
                hash_in_turns(&partial).await?;
                if partial.is_journal_update_due() {
                    let partial = partial.clone();
                    run_long_job("save a download's progress", move || partial.update_journal()).await?;
                }
                tokio::task::yield_now().await;
            }
            Ok(())
        });
        (wakeup_sender, result)
    }
}

/// Hashes all received blocks.
async fn hash_in_turns(partial: &PartialObject) -> Result<(), Fault> {
    while partial.hash_next_received_blocks(BYTES_PER_TURN_MAX)? {
        tokio::task::yield_now().await;
    }
    Ok(())
}
