//! Writes a download's bytes to its file, hashes them and notifies the readers.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::fault::Fault;
use tokio::time::Instant;

use super::Download;
use super::hasher::DownloadHasher;
use super::write_buffer::WriteBuffer;

/// While data arrives continuously, the tasks that send a download to clients are woken only after this many new bytes,
/// because each wake-up costs two context switches. The value equals the amount that is sent to a client at once.
const BYTES_BETWEEN_READER_WAKEUPS: u64 = 2 * 1024 * 1024;

/// Longest time for which the tasks that send a download to clients and peers are not woken although new bytes have
/// arrived. They are normally woken whenever the source pauses, but on a busy machine even a slow source may never
/// appear to pause. A peer that received nothing would switch to another source.
const READER_WAKEUP_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Buffers received bytes before they are written to the download's file. The buffer is flushed before every wait,
/// because clients can read only bytes that have been written.
pub(super) struct FileWriter<'a> {
    download: &'a Download,
    hasher: &'a DownloadHasher,
    buffer: WriteBuffer,
    /// The offset up to which readers were last notified.
    notified_until: u64,
    notified_at: Instant,
}

impl<'a> FileWriter<'a> {
    pub(super) fn new(download: &'a Download, hasher: &'a DownloadHasher) -> Self {
        let start = download.partial.received_len();
        Self {
            download,
            hasher,
            buffer: WriteBuffer::starting_at(start),
            notified_until: start,
            notified_at: Instant::now(),
        }
    }

    /// Accepts the next bytes of the file, and writes the blocks that are complete.
    pub(super) fn push(&mut self, at: u64, bytes: Bytes) -> Result<(), Fault> {
        if at != self.buffer.end {
            return Err(Fault::internal("a download has received bytes out of order; please report this bug"));
        }
        self.buffer.push(bytes);
        while let Some(end) = self.buffer.next_write_end_offset() {
            self.write_up_to_offset(end)?;
        }
        if should_notify_readers(self.buffer.start - self.notified_until, self.notified_at.elapsed()) {
            self.notify_readers();
        }
        Ok(())
    }

    pub(super) fn write_all(&mut self) -> Result<(), Fault> {
        self.write_up_to_offset(self.buffer.end)?;
        self.notify_readers();
        Ok(())
    }

    pub(super) fn notify_readers(&mut self) {
        if self.notified_until < self.buffer.start {
            self.notified_until = self.buffer.start;
            self.notified_at = Instant::now();
            self.download.updates.notify_waiters();
        }
    }

    fn write_up_to_offset(&mut self, end: u64) -> Result<(), Fault> {
        let start = self.buffer.start;
        let parts = self.buffer.take_up_to_offset(end);
        if parts.is_empty() {
            return Ok(());
        }
        self.download.partial.append_buffers(start, &parts)?;
        self.hasher.hash_written_bytes(start, &parts)
    }

    /// Awaits `work`, first flushing the buffer if `work` is not ready immediately.
    pub(super) async fn flush_while_waiting<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Fault> {
        let mut work = pin!(work);
        if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await {
            return Ok(output);
        }
        self.write_all()?;
        Ok(work.await)
    }
}

/// Returns whether to notify readers, given the new bytes and the time since the last notification.
fn should_notify_readers(bytes: u64, elapsed: Duration) -> bool {
    let is_overdue = bytes > 0 && elapsed >= READER_WAKEUP_INTERVAL_MAX;
    bytes >= BYTES_BETWEEN_READER_WAKEUPS || is_overdue
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_are_notified_after_enough_bytes_or_time() {
        assert!(
            should_notify_readers(BYTES_BETWEEN_READER_WAKEUPS, Duration::ZERO)
                && !should_notify_readers(BYTES_BETWEEN_READER_WAKEUPS - 1, Duration::ZERO)
        );
        assert!(
            should_notify_readers(1, READER_WAKEUP_INTERVAL_MAX) && !should_notify_readers(0, Duration::from_secs(9))
        );
    }
}
