//! Reads a download for another node. A chain can have hundreds of hops, so no hop may add a noticeable delay.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imirror_base::fault::Cause;

use super::reader::read_received_range;
use super::{Download, DownloadReader, Ending, WITHHELD_TAIL_BYTES};

/// The size of the pieces in which a download is relayed. Each hop waits for a whole piece before it passes that piece
/// on, whereas smaller pieces cost every hop more CPU time. A piece fits in the ten Ethernet packets that QUIC passes to
/// the kernel at once, so it wakes the next node only once.
pub const RELAY_PIECE_BYTES: usize = 14_000;

/// How long the first node of a chain waits for upstream's packets to add up to a piece.
const PIECE_COLLECTION_TIME_MAX: Duration = Duration::from_millis(50);

/// A cursor with which a download is relayed to another node. It lacks the protections that a client needs.
pub struct PeerReader {
    reader: DownloadReader,
    /// How often the download had started over when this reader was created.
    restarts: u32,
}

/// The reason why a download cannot be relayed any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayFailure {
    /// The download has failed, or its file cannot be read.
    Interrupted,
    /// The bytes that have been relayed so far are wrong.
    WrongContent,
}

impl PeerReader {
    pub(super) fn new(download: &Arc<Download>) -> Self {
        Self { restarts: download.restart_count(), reader: download.unprotected_reader() }
    }

    /// Returns the download that is being relayed.
    pub fn download(&self) -> &Arc<Download> {
        &self.reader.download
    }

    /// Waits for the next bytes of `range`, and returns them in memory. Returns `None` at the end of the content.
    ///
    /// # Errors
    /// Fails if the download fails or starts over. This reader never falls back to another source.
    pub async fn next_chunk(&mut self, range: Range<u64>) -> Result<Option<Bytes>, RelayFailure> {
        let mut end = self.wait_for_bytes(range.start, 1).await?;
        let piece = (range.end - range.start).clamp(1, RELAY_PIECE_BYTES as u64);
        if end - range.start < piece && self.download().source_peer().is_none() {
            let _ = tokio::time::timeout(PIECE_COLLECTION_TIME_MAX, self.wait_for_bytes(range.start, piece)).await;
            end = self.wait_for_bytes(range.start, 1).await?;
        }
        if end == range.start {
            return Ok(None);
        }
        // The bytes beyond the last whole piece go with the next piece, or in the next call if no more arrive.
        let whole_pieces = (end.min(range.end) - range.start) / piece * piece;
        let end = if whole_pieces > 0 { range.start + whole_pieces } else { end.min(range.end) };
        let bytes = read_received_range(self.download(), range.start..end, true).await;
        bytes.map(Some).map_err(|_| RelayFailure::Interrupted)
    }

    /// Waits until `count` bytes from `offset` can be relayed or the download has ended, and returns where they end.
    async fn wait_for_bytes(&mut self, offset: u64, count: u64) -> Result<u64, RelayFailure> {
        let download = &*self.reader.download;
        let restarts = self.restarts;
        // The peer verifies the digest too, so one withheld byte is enough to show that this node does not vouch for the
        // file yet. A longer tail would cross each hop only after the previous one had finished.
        let withheld = if download.object_metadata().has_byte_exact_digest() { 1 } else { WITHHELD_TAIL_BYTES };
        let check = || {
            let ending = download.ending.get();
            let end = download.end_without_tail(offset, withheld);
            if download.restart_count() != restarts {
                return Some(Err(RelayFailure::WrongContent));
            }
            match ending {
                Some(Ending::Failed(fault)) if matches!(fault.cause, Cause::WrongDigest { .. }) => {
                    Some(Err(RelayFailure::WrongContent))
                }
                None => (end - offset >= count).then_some(Ok(end)),
                Some(Ending::Complete(_)) => Some(Ok(end)),
                Some(_) => Some(if end > offset { Ok(end) } else { Err(RelayFailure::Interrupted) }),
            }
        };
        download.wait_until(check).await
    }
}
