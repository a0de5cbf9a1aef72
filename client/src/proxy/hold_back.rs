//! Decides which bytes of a download a tool can get, and how the download recovers from a failure. This module does no
//! I/O.
//!
//! At first the whole response is held back, so that a small wrong file is replaced without the tool noticing. Once the
//! response has begun, only the last piece is held back, so that a tool never gets a wrong file complete.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::failure::FailureKind;

/// How long after the first byte, and up to how many bytes, the whole response is held back.
const HOLD_TIME: Duration = Duration::from_secs(2);
const MAX_HELD_BYTES: u64 = 16 * 1024 * 1024;

/// The maximum number of times that one download is resumed after the origin has interrupted it.
const MAX_ORIGIN_RETRIES: u32 = 3;

/// How a download continues after its current source has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Everything received so far has been discarded. Request the whole file from the origin.
    Restart,
    /// Request the rest from the origin, and continue the same hash.
    Resume {
        offset: u64,
    },
    GiveUp,
}

#[derive(Debug, Default)]
pub(super) struct HoldBack {
    pieces: VecDeque<Bytes>,
    received: u64,
    /// The length of the file, if its source has announced one.
    length: Option<u64>,
    first_byte: Option<Instant>,
    has_begun: bool,
    is_verified: bool,
    origin_retries: u32,
}

impl HoldBack {
    /// Records the length that a source announces for the whole file. Returns false if the response has already begun
    /// with another length.
    pub(super) fn accept_length(&mut self, length: Option<u64>) -> bool {
        if !self.has_begun {
            self.length = length;
        }
        self.length.zip(length).is_none_or(|(promised, announced)| promised == announced)
    }

    /// Adds a piece, which must not be empty. Returns false if the file is now longer than announced.
    pub(super) fn push(&mut self, piece: Bytes, now: Instant) -> bool {
        self.first_byte.get_or_insert(now);
        self.received += piece.len() as u64;
        // Without this check, the tool could get all the bytes that it expects before they are verified.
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

    /// Returns whether the response should begin now.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let has_waited = self.first_byte.is_some_and(|time| now - time >= HOLD_TIME) && self.received > 0;
        // If all bytes have arrived, the result of the verification is about to be known.
        let is_complete = self.length == Some(self.received);
        self.is_verified || !is_complete && (has_waited || self.received > MAX_HELD_BYTES)
    }

    /// Begins the response, and returns its length if that is known.
    pub(super) fn begin(&mut self) -> Option<u64> {
        self.has_begun = true;
        self.length
    }

    /// Returns the next piece that the tool can get.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let can_send = self.has_begun && (self.is_verified || self.pieces.len() > 1);
        if can_send { self.pieces.pop_front() } else { None }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.is_verified
    }

    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// Decides how to continue after the node, or else the origin, has failed in mid-response.
    pub(super) fn recover(&mut self, is_node: bool, failure: &FailureKind) -> Recovery {
        let is_interrupted = *failure == FailureKind::Interrupted;
        self.origin_retries += u32::from(!is_node);
        if !is_node && (!is_interrupted || self.origin_retries > MAX_ORIGIN_RETRIES) {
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
    fn after(length: Option<u64>, pieces: &[&'static str], now: Instant) -> HoldBack {
        let mut state = HoldBack::default();
        assert!(state.accept_length(length));
        pieces.iter().for_each(|piece| assert!(state.push(Bytes::from(*piece), now)));
        state
    }

    fn drain(state: &mut HoldBack) -> Vec<u8> {
        std::iter::from_fn(|| state.pop()).flatten().collect()
    }

    #[test]
    fn response_begins_after_two_seconds_or_sixteen_mebibytes() {
        let now = Instant::now();
        let mut state = after(None, &["a"], now);
        assert!(!state.is_due(now + HOLD_TIME / 2) && state.is_due(now + HOLD_TIME));
        state.push(vec![0; usize::try_from(MAX_HELD_BYTES).unwrap()].into(), now);
        assert!(state.is_due(now) && state.pop().is_none());
    }

    #[test]
    fn complete_file_waits_for_its_verification() {
        let now = Instant::now();
        let mut state = after(Some(2), &["a", "b"], now);
        assert!(!state.is_due(now + HOLD_TIME));
        assert!(state.finish() && state.is_due(now));
    }

    #[test]
    fn last_piece_is_sent_only_after_verification() {
        let mut state = after(Some(3), &["a", "b", "c"], Instant::now());
        assert_eq!((state.begin(), drain(&mut state)), (Some(3), b"ab".to_vec()));
        assert!(state.finish());
        assert_eq!(drain(&mut state), b"c");
    }

    #[test]
    fn source_cannot_change_the_length_after_the_response_has_begun() {
        let now = Instant::now();
        let mut state = after(Some(2), &["a"], now);
        state.begin();
        assert!(!state.accept_length(Some(3)) && state.accept_length(None));
        assert!(state.push(Bytes::from("b"), now) && !state.push(Bytes::from("c"), now));
        assert!(!state.finish());
        assert_eq!(drain(&mut state), b"a");
    }

    #[test]
    fn failed_node_is_replaced_until_a_wrong_byte_may_have_been_sent() {
        for (has_begun, failure, recovery) in [
            (false, FailureKind::WrongDigest, Recovery::Restart),
            (false, FailureKind::Interrupted, Recovery::Restart),
            (true, FailureKind::Interrupted, Recovery::Resume { offset: 2 }),
            (true, FailureKind::WrongDigest, Recovery::GiveUp),
        ] {
            let mut state = after(Some(3), &["a", "b"], Instant::now());
            state.has_begun = has_begun;
            assert_eq!(state.recover(true, &failure), recovery);
            assert_eq!(state.received(), if has_begun { 2 } else { 0 });
        }
    }

    #[test]
    fn origin_is_retried_only_a_few_times_and_only_if_interrupted() {
        let mut state = after(Some(3), &["a"], Instant::now());
        for _ in 0..MAX_ORIGIN_RETRIES {
            assert_eq!(state.recover(false, &FailureKind::Interrupted), Recovery::Resume { offset: 1 });
        }
        assert_eq!(state.recover(false, &FailureKind::Interrupted), Recovery::GiveUp);
        assert_eq!(HoldBack::default().recover(false, &FailureKind::WrongDigest), Recovery::GiveUp);
    }
}
