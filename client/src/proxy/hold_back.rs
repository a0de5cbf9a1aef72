//! Decides which bytes of a download can be sent to the client before the digest is verified, and how the download
//! recovers from a failure. This module does no I/O.
//!
//! At first the whole response is held back, so that a small file with a wrong digest can be downloaded again without
//! the client noticing. Once the response has begun, only the last chunk is held back, so that the client never
//! receives a complete file with a wrong digest.

use std::collections::VecDeque;

use bytes::Bytes;

use super::failure::FailureKind;

/// The local proxy buffers a download so that it can verify the digest before it responds. It stops waiting and begins
/// the response at the [deadline](super::deadline), or when more than this many bytes have arrived.
pub(super) const UNVERIFIED_BUFFER_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// Buffered chunks up to this size are copied. A chunk keeps its connection's whole read buffer in memory, which the
/// memory limit does not count.
const COPIED_CHUNK_BYTES_MAX: usize = 192 * 1024;

/// The maximum number of times in a row that a download is resumed at the origin without receiving anything new.
const ORIGIN_RETRIES_MAX: u32 = 3;

/// How a download continues after the server that was sending it, a node or the origin, has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DownloadRecovery {
    /// Everything received so far has been discarded. Request the whole file from the origin.
    Restart,
    /// Request the rest of the file from the origin. The bytes received so far are kept and count towards the digest.
    Resume {
        offset: u64,
    },
    GiveUp,
}

#[derive(Debug, Default)]
pub(super) struct UnverifiedBodyBuffer {
    chunks: VecDeque<Bytes>,
    received: u64,
    /// The length of the file, if the sending server has announced it.
    length: Option<u64>,
    has_response_begun: bool,
    is_verified: bool,
    origin_retries: u32,
}

impl UnverifiedBodyBuffer {
    /// Records the length that a node or the origin announces for the whole file. Returns false if the response has
    /// already begun with another length.
    pub(super) fn accept_announced_length(&mut self, length: Option<u64>) -> bool {
        if !self.has_response_begun || self.length.is_none() {
            self.length = length;
        }
        self.length.zip(length).is_none_or(|(expected, announced)| expected == announced)
    }

    /// Adds a received chunk, which must not be empty. Returns false if the file is now longer than announced.
    pub(super) fn push(&mut self, chunk: Bytes) -> bool {
        self.received += chunk.len() as u64;
        self.origin_retries = 0;
        // Reject bytes beyond the announced length. Only the last chunk is withheld until the digest is verified. If
        // that chunk were surplus, the client would receive a complete but unverified file.
        let fits = self.length.is_none_or(|length| self.received <= length);
        if fits {
            let is_copied = !self.has_response_begun && chunk.len() <= COPIED_CHUNK_BYTES_MAX;
            self.chunks.push_back(if is_copied { Bytes::copy_from_slice(&chunk) } else { chunk });
        }
        fits
    }

    /// Records that the file has ended and matches its digest. Returns false if it is shorter than announced.
    pub(super) fn mark_verified(&mut self) -> bool {
        self.is_verified = *self.length.get_or_insert(self.received) == self.received;
        self.is_verified
    }

    /// Returns whether the download is too large to hold back any longer.
    pub(super) fn is_full(&self) -> bool {
        // If all bytes have arrived, keep holding them back, because the digest is about to be verified.
        self.received > UNVERIFIED_BUFFER_BYTES_MAX && self.length != Some(self.received)
    }

    /// Records that the response to the client has begun. Returns the file's length if it is known.
    pub(super) fn begin_response(&mut self) -> Option<u64> {
        self.has_response_begun = true;
        self.length
    }

    /// Returns the next chunk that can be sent to the client. The file's last chunk is returned only after the digest
    /// has been verified.
    pub(super) fn pop_sendable_chunk(&mut self) -> Option<Bytes> {
        let can_send = self.has_response_begun && (self.is_verified || self.chunks.len() > 1);
        if can_send { self.chunks.pop_front() } else { None }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.is_verified
    }

    pub(super) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns the announced length or, without one, the number of bytes received.
    pub(super) fn length_so_far(&self) -> u64 {
        self.length.unwrap_or(self.received)
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received
    }

    /// Decides whether to restart, resume or abandon a download that has failed in mid-response. `is_node` tells
    /// whether the failed server is a node or the origin.
    pub(super) fn decide_recovery(&mut self, is_node: bool, failure: &FailureKind) -> DownloadRecovery {
        let is_interrupted =
            matches!(failure, FailureKind::Interrupted | FailureKind::NodeBusy | FailureKind::Declined);
        self.origin_retries += u32::from(!is_node);
        if !is_node && (!is_interrupted || self.origin_retries > ORIGIN_RETRIES_MAX) {
            return DownloadRecovery::GiveUp;
        }
        if !self.has_response_begun && is_node {
            // Discard the node's bytes. They may be wrong, and the client has not received any of them yet.
            self.chunks = VecDeque::new();
            self.received = 0;
            self.length = None;
            return DownloadRecovery::Restart;
        }
        if is_interrupted { DownloadRecovery::Resume { offset: self.received } } else { DownloadRecovery::GiveUp }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a buffer for a download whose server has announced `length` and has sent `chunks`.
    fn buffer_after_receiving(length: Option<u64>, chunks: &[&'static str]) -> UnverifiedBodyBuffer {
        let mut buffer = UnverifiedBodyBuffer::default();
        assert!(buffer.accept_announced_length(length));
        chunks.iter().for_each(|chunk| assert!(buffer.push(Bytes::from(*chunk))));
        buffer
    }

    fn take_sendable_bytes(buffer: &mut UnverifiedBodyBuffer) -> Vec<u8> {
        std::iter::from_fn(|| buffer.pop_sendable_chunk()).flatten().collect()
    }

    #[test]
    fn buffer_is_full_beyond_16_mib_unless_the_file_is_complete() {
        for (length, is_full) in [(None, true), (Some(UNVERIFIED_BUFFER_BYTES_MAX + 1), false)] {
            let mut buffer = buffer_after_receiving(length, &["a"]);
            assert!(!buffer.is_full());
            buffer.push(vec![0; usize::try_from(UNVERIFIED_BUFFER_BYTES_MAX).unwrap()].into());
            assert_eq!(buffer.is_full(), is_full);
            assert!(buffer.pop_sendable_chunk().is_none());
        }
    }

    #[test]
    fn buffered_byte_does_not_keep_its_read_buffer_in_memory() {
        let mut buffer = UnverifiedBodyBuffer::default();
        let read_buffer = Bytes::from(vec![0; 8192]);
        assert!(buffer.push(read_buffer.slice(..1)) && read_buffer.is_unique());
    }

    #[test]
    fn last_chunk_is_sent_only_after_digest_verification() {
        let mut buffer = buffer_after_receiving(Some(3), &["a", "b", "c"]);
        assert_eq!((buffer.begin_response(), take_sendable_bytes(&mut buffer)), (Some(3), b"ab".to_vec()));
        assert!(buffer.mark_verified());
        assert_eq!(take_sendable_bytes(&mut buffer), b"c");
    }

    #[test]
    fn server_cannot_change_content_length_after_the_response_has_begun() {
        let mut buffer = buffer_after_receiving(Some(2), &["a"]);
        buffer.begin_response();
        assert!(!buffer.accept_announced_length(Some(3)) && buffer.accept_announced_length(None));
        assert!(buffer.push(Bytes::from("b")) && !buffer.push(Bytes::from("c")));
        assert!(!buffer.mark_verified());
        assert_eq!(take_sendable_bytes(&mut buffer), b"a");
    }

    #[test]
    fn length_that_is_first_stated_during_the_response_limits_the_file() {
        let mut buffer = buffer_after_receiving(None, &["a"]);
        buffer.begin_response();
        assert!(buffer.accept_announced_length(Some(2)));
        assert!(!buffer.push(Bytes::from("bc")));
    }

    #[test]
    fn origin_replaces_failed_node_unless_wrong_bytes_were_already_sent() {
        for (has_response_begun, failure, recovery) in [
            (false, FailureKind::WrongDigest, DownloadRecovery::Restart),
            (false, FailureKind::Interrupted, DownloadRecovery::Restart),
            (true, FailureKind::Interrupted, DownloadRecovery::Resume { offset: 2 }),
            (true, FailureKind::Declined, DownloadRecovery::Resume { offset: 2 }),
            (true, FailureKind::WrongDigest, DownloadRecovery::GiveUp),
        ] {
            let mut buffer = buffer_after_receiving(Some(3), &["a", "b"]);
            buffer.has_response_begun = has_response_begun;
            assert_eq!(buffer.decide_recovery(true, &failure), recovery);
            assert_eq!(buffer.received_bytes(), if has_response_begun { 2 } else { 0 });
        }
    }

    #[test]
    fn interrupted_origin_is_retried_for_as_long_as_it_makes_progress() {
        let mut buffer = UnverifiedBodyBuffer::default();
        for offset in 1..10 {
            buffer.push(Bytes::from("a"));
            for _ in 0..ORIGIN_RETRIES_MAX {
                assert_eq!(
                    buffer.decide_recovery(false, &FailureKind::Interrupted),
                    DownloadRecovery::Resume { offset }
                );
            }
        }
        assert_eq!(buffer.decide_recovery(false, &FailureKind::Interrupted), DownloadRecovery::GiveUp);
        assert_eq!(
            UnverifiedBodyBuffer::default().decide_recovery(false, &FailureKind::WrongDigest),
            DownloadRecovery::GiveUp
        );
    }
}
