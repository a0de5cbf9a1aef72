//! Receives one response body, writes it to the download's file and notifies the readers.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Download;
use super::connect::{DownloadSource, OpenResponse};
use super::hasher::DownloadHasher;
use super::write_buffer::WriteBuffer;
use crate::fault::{Cause, Fault};
use crate::store::PartialObject;

/// If a server is silent for this long, the rest of the file is also requested on a second connection.
const STALL_BEFORE_SECOND_CONNECTION: Duration = Duration::from_secs(5);

/// While data arrives continuously, the tasks that send a download to clients are woken only after this many new bytes,
/// because each wake-up costs two context switches. The value equals the amount that is sent to a client at once.
const BYTES_BETWEEN_READER_WAKEUPS: u64 = 2 * 1024 * 1024;

/// Longest time for which the tasks that send a download to clients and peers are not woken although new bytes have
/// arrived. They are normally woken whenever the source pauses, but on a busy machine even a slow source may never
/// appear to pause. A peer that received nothing would switch to another source.
const READER_WAKEUP_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Up to this many bytes arrive with the response headers, so they do not count towards the measured download rate.
const RATE_MEASUREMENT_SKIP_BYTES: u64 = 64 * 1024;

/// A response body that is being received.
pub(super) struct ResponseBodyReceiver {
    pub(super) response: OpenResponse,
    /// Up to this offset, the body overlaps bytes that are already in the file. If the overlapping bytes differ,
    /// upstream's version has changed.
    pub(super) compare_until: u64,
}

impl ResponseBodyReceiver {
    /// Receives the response body and writes it to the download's file, until the body ends or reaches bytes that
    /// another request has already written. Returns the file's total length if that was unknown and the end has been
    /// reached, and otherwise `None`.
    pub(super) async fn run(mut self, download: &Download, hasher: &DownloadHasher) -> Result<Option<u64>, Fault> {
        let at = self.response.position.at;
        let mut writes = PendingWrites {
            download,
            hasher,
            buffer: WriteBuffer::starting_at(at),
            notified_until: at,
            notified_at: Instant::now(),
        };
        let started = Instant::now();
        let result = self.receive(&mut writes).await;
        let supplier = &self.response.supplier;
        if supplier.peer.is_none() && !supplier.is_assembled && download.options.throttle.is_none() {
            let bytes = (writes.buffer.end - at).saturating_sub(RATE_MEASUREMENT_SKIP_BYTES);
            download.engine.site.record_download_rate(None, bytes, started.elapsed());
        }
        writes.write_all()?;
        result
    }

    async fn receive(&mut self, writes: &mut PendingWrites<'_>) -> Result<Option<u64>, Fault> {
        let (download, host) = (writes.download, self.response.supplier.host.to_string());
        let total = download.partial.total_length();
        let mut has_yielded = false;
        loop {
            let next = self.next_chunk(download, writes.buffer.end);
            let Some(mut chunk) = writes.flush_while_waiting(next).await?? else { break };
            download.report_progress(chunk.len());
            let buffer = &mut writes.buffer;
            buffer.skip(self.verify_and_strip_overlap(&download.partial, buffer.end, &mut chunk, &host)?);
            if chunk.is_empty() {
                continue;
            }
            let write_len = chunk.len().min(usize::try_from(download.gap_length_at(buffer.end)).unwrap_or(usize::MAX));
            buffer.push(chunk.split_to(write_len));
            writes.write_ready_blocks()?;
            if !std::mem::replace(&mut has_yielded, true) {
                // Yield to the reader that waits for the first chunk, because that reader may run on this thread.
                writes.notify_readers();
                tokio::task::yield_now().await;
            }
            writes.flush_while_waiting(download.wait_for_prefetch_throttle(write_len as u64)).await?;
            match total {
                _ if chunk.is_empty() => {}
                Some(total) if writes.buffer.end >= total => {
                    return Err(Fault::malformed_response(host, "received more bytes than announced"));
                }
                _ => return Ok(None),
            }
            if !download.should_continue() {
                writes.flush_while_waiting(download.wait_for_reader()).await??;
            }
        }
        let end = writes.buffer.end;
        let has_body_end = self.response.body.has_body_framing()
            || download.options.detects_truncation
            || download.object_metadata().digest.is_some();
        match (total, self.response.position.total) {
            (None, _) if self.response.position.total.map_or(has_body_end, |total| end >= total) => Ok(Some(end)),
            (None, None) => {
                let detail = "the server closed the connection, and the response may be incomplete".into();
                Err(Fault::new(Cause::Truncated { host: host.into(), detail }))
            }
            _ => Ok(None),
        }
    }

    /// Returns the next chunk. If the server stalls, a parallel range request fetches the remainder. The
    /// stalled connection stays open, because the server may stall for everyone and may not support ranges.
    ///
    /// The body ends early if other streams take all of its connection.
    async fn next_chunk(&mut self, download: &Download, at: u64) -> Result<Option<Bytes>, Fault> {
        let DownloadSource::Upstream(response) = &self.response.body else {
            return self.response.body.next_chunk(Some(&download.engine.telemetry)).await;
        };
        let stalled = response.body.wait_until_stalled(STALL_BEFORE_SECOND_CONNECTION);
        let can_resume = download.partial.total_length().is_some();
        let mut chunk = pin!(self.response.body.next_chunk(Some(&download.engine.telemetry)));
        tokio::select! {
            biased;
            chunk = &mut chunk => return chunk,
            is_starved = stalled => if is_starved && can_resume {
                return Ok(None);
            },
        }
        download.queue_request_for_remainder(at);
        tokio::select! {
            chunk = chunk => chunk,
            () = download.wait_until(|| (download.partial.end_of_received_data_at(at) > at).then_some(())) => Ok(None),
        }
    }

    /// Removes the bytes that are already in the file from the front of `chunk`, which starts at offset `at`, and
    /// returns their number. Fails if they differ from the bytes in the file.
    fn verify_and_strip_overlap(
        &self,
        partial: &PartialObject,
        at: u64,
        chunk: &mut Bytes,
        host: &str,
    ) -> Result<u64, Fault> {
        let overlap = usize::try_from(self.compare_until.saturating_sub(at)).unwrap_or(usize::MAX).min(chunk.len());
        let overlapping = chunk.split_to(overlap);
        if overlap > 0 && partial.read_bytes(at..at + overlap as u64)? != overlapping {
            return Err(Fault::new(Cause::Changed { host: host.into() }));
        }
        Ok(overlap as u64)
    }
}

/// Buffers received bytes before they are written to the download's file. The buffer is flushed before every wait,
/// because clients can read only bytes that have been written.
struct PendingWrites<'a> {
    download: &'a Download,
    hasher: &'a DownloadHasher,
    buffer: WriteBuffer,
    /// The offset up to which readers were last notified.
    notified_until: u64,
    notified_at: Instant,
}

impl PendingWrites<'_> {
    fn write_ready_blocks(&mut self) -> Result<(), Fault> {
        while let Some(end) = self.buffer.next_write_end_offset() {
            self.write_up_to_offset(end)?;
        }
        if should_notify_readers(self.buffer.start - self.notified_until, self.notified_at.elapsed()) {
            self.notify_readers();
        }
        Ok(())
    }

    fn write_all(&mut self) -> Result<(), Fault> {
        self.write_up_to_offset(self.buffer.end)?;
        self.notify_readers();
        Ok(())
    }

    fn notify_readers(&mut self) {
        if self.notified_until < self.buffer.start {
            (self.notified_until, self.notified_at) = (self.buffer.start, Instant::now());
            self.download.updates.notify_waiters();
        }
    }

    fn write_up_to_offset(&mut self, end: u64) -> Result<(), Fault> {
        let start = self.buffer.start;
        let parts = self.buffer.take_up_to_offset(end);
        if parts.is_empty() {
            return Ok(());
        }
        let written = self.download.partial.write_buffers_at(start, &parts)?;
        // If a faster parallel range request wrote these bytes first, the hasher must read them from the file.
        self.hasher.hash_written_bytes(start, if written { &parts } else { &[] })
    }

    /// Awaits `work`, first flushing the buffer if `work` is not ready immediately.
    async fn flush_while_waiting<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Fault> {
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
    bytes >= BYTES_BETWEEN_READER_WAKEUPS || bytes > 0 && elapsed >= READER_WAKEUP_INTERVAL_MAX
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
