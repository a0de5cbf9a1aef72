//! Decides which bytes of a download can be sent to the client before the digest is verified, and how the download
//! recovers from a failure. This module does no I/O.
//!
//! At first the whole response is held back, so that a small file with a wrong digest can be downloaded again without
//! the client noticing. Once the response has begun, only the last piece is held back, so that the client never
//! receives a complete file with a wrong digest.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::failure::FailureKind;

/// The whole response is held back for verification until this time has passed since the first byte, or until more than
/// `HELD_BYTES_MAX` have arrived.
const RESPONSE_HOLD_TIME: Duration = Duration::from_secs(2);
const HELD_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The maximum number of times that one download is resumed after the origin has interrupted it.
const ORIGIN_RETRIES_MAX: u32 = 3;

/// How a download continues after its current source has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Everything received so far has been discarded. Request the whole file from the origin.
    Restart,
    /// Request the rest of the file from the origin. The bytes received so far are kept and count towards the digest.
    Resume {
        offset: u64,
    },
    GiveUp,
}

#[derive(Debug, Default)]
pub(super) struct HoldBackBuffer {
    pieces: VecDeque<Bytes>,
    received: u64,
    /// The length of the file, if its source has announced one.
    length: Option<u64>,
    first_byte: Option<Instant>,
    has_begun: bool,
    is_verified: bool,
    origin_retries: u32,
}

impl HoldBackBuffer {
    /// Records the length that a source announces for the whole file. Returns false if the response has already begun
    /// with another length.
    pub(super) fn accept_announced_length(&mut self, length: Option<u64>) -> bool {
        if !self.has_begun {
            self.length = length;
        }
        self.length.zip(length).is_none_or(|(promised, announced)| promised == announced)
    }

    /// Adds a piece, which must not be empty. Returns false if the file is now longer than announced.
    pub(super) fn push(&mut self, piece: Bytes, now: Instant) -> bool {
        self.first_byte.get_or_insert(now);
        self.received += piece.len() as u64;
        // Reject surplus bytes. Otherwise the surplus would be the held-back last piece, and the client would receive
        // the whole announced length before it is verified.
        let fits = self.length.is_none_or(|length| self.received <= length);
        if fits {
            self.pieces.push_back(piece);
        }
        fits
    }

    /// Records that the file has ended and matches its digest. Returns false if it is shorter than announced.
    pub(super) fn finish(&mut self) -> bool {
        self.is_verified = *self.length.get_or_insert(self.received) == self.received;
        self.is_verified
    }

    /// Returns whether to stop holding the whole download back and to start sending the response to the client.
    pub(super) fn should_begin_response(&self, now: Instant) -> bool {
        let has_waited = self.first_byte.is_some_and(|time| now - time >= RESPONSE_HOLD_TIME) && self.received > 0;
        // If all bytes have arrived, keep holding them back, because the digest is about to be verified.
        let is_complete = self.length == Some(self.received);
        self.is_verified || !is_complete && (has_waited || self.received > HELD_BYTES_MAX)
    }

    /// Records that the response to the client has begun. Returns the file's length if it is known.
    pub(super) fn begin_response(&mut self) -> Option<u64> {
        self.has_begun = true;
        self.length
    }

    /// Returns the next piece that can be sent to the client. The last piece is returned only after verification.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let can_send = self.has_begun && (self.is_verified || self.pieces.len() > 1);
        if can_send { self.pieces.pop_front() } else { None }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.is_verified
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received
    }

    /// Decides how to continue after the current source has failed in mid-response. The source is a node if `is_node`
    /// is true, and otherwise the origin.
    pub(super) fn decide_recovery(&mut self, is_node: bool, failure: &FailureKind) -> Recovery {
        let is_interrupted = *failure == FailureKind::Interrupted;
        self.origin_retries += u32::from(!is_node);
        if !is_node && (!is_interrupted || self.origin_retries > ORIGIN_RETRIES_MAX) {
            return Recovery::GiveUp;
        }
        if !self.has_begun && is_node {
            // Discard the node's bytes. They may be wrong, and the tool has not received any of them yet.
            (self.pieces, self.received, self.length) = (VecDeque::new(), 0, None);
            return Recovery::Restart;
        }
        if is_interrupted { Recovery::Resume { offset: self.received } } else { Recovery::GiveUp }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after a source has announced `length` and sent these pieces at time `now`.
    fn buffer_after_receiving(length: Option<u64>, pieces: &[&'static str], now: Instant) -> HoldBackBuffer {
        let mut state = HoldBackBuffer::default();
        assert!(state.accept_announced_length(length));
        pieces.iter().for_each(|piece| assert!(state.push(Bytes::from(*piece), now)));
        state
    }

    fn drain(state: &mut HoldBackBuffer) -> Vec<u8> {
        std::iter::from_fn(|| state.pop()).flatten().collect()
    }

    #[test]
    fn response_begins_after_two_seconds_or_sixteen_mebibytes() {
        let now = Instant::now();
        let mut state = buffer_after_receiving(None, &["a"], now);
        assert!(
            !state.should_begin_response(now + RESPONSE_HOLD_TIME / 2)
                && state.should_begin_response(now + RESPONSE_HOLD_TIME)
        );
        state.push(vec![0; usize::try_from(HELD_BYTES_MAX).unwrap()].into(), now);
        assert!(state.should_begin_response(now) && state.pop().is_none());
    }

    #[test]
    fn fully_received_file_is_held_back_until_it_is_verified() {
        let now = Instant::now();
        let mut state = buffer_after_receiving(Some(2), &["a", "b"], now);
        assert!(!state.should_begin_response(now + RESPONSE_HOLD_TIME));
        assert!(state.finish() && state.should_begin_response(now));
    }

    #[test]
    fn last_piece_is_sent_only_after_verification() {
        let mut state = buffer_after_receiving(Some(3), &["a", "b", "c"], Instant::now());
        assert_eq!((state.begin_response(), drain(&mut state)), (Some(3), b"ab".to_vec()));
        assert!(state.finish());
        assert_eq!(drain(&mut state), b"c");
    }

    #[test]
    fn source_cannot_change_the_length_after_the_response_has_begun() {
        let now = Instant::now();
        let mut state = buffer_after_receiving(Some(2), &["a"], now);
        state.begin_response();
        assert!(!state.accept_announced_length(Some(3)) && state.accept_announced_length(None));
        assert!(state.push(Bytes::from("b"), now) && !state.push(Bytes::from("c"), now));
        assert!(!state.finish());
        assert_eq!(drain(&mut state), b"a");
    }

    #[test]
    fn origin_replaces_failed_node_unless_wrong_bytes_were_already_sent() {
        for (has_begun, failure, recovery) in [
            (false, FailureKind::WrongDigest, Recovery::Restart),
            (false, FailureKind::Interrupted, Recovery::Restart),
            (true, FailureKind::Interrupted, Recovery::Resume { offset: 2 }),
            (true, FailureKind::WrongDigest, Recovery::GiveUp),
        ] {
            let mut state = buffer_after_receiving(Some(3), &["a", "b"], Instant::now());
            state.has_begun = has_begun;
            assert_eq!(state.decide_recovery(true, &failure), recovery);
            assert_eq!(state.received_bytes(), if has_begun { 2 } else { 0 });
        }
    }

    #[test]
    fn origin_is_retried_only_a_few_times_and_only_if_interrupted() {
        let mut state = buffer_after_receiving(Some(3), &["a"], Instant::now());
        for _ in 0..ORIGIN_RETRIES_MAX {
            assert_eq!(state.decide_recovery(false, &FailureKind::Interrupted), Recovery::Resume { offset: 1 });
        }
        assert_eq!(state.decide_recovery(false, &FailureKind::Interrupted), Recovery::GiveUp);
        assert_eq!(HoldBackBuffer::default().decide_recovery(false, &FailureKind::WrongDigest), Recovery::GiveUp);
    }
}
