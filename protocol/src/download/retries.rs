//! Decides which mirror to try after a failure, how long to wait first, and when to give up.

use core::time::Duration;

use super::{Failure, timeouts};

/// A download fails after this many consecutive responses without new bytes, provided that every mirror has been tried.
const BAD_RESPONSES_MAX: usize = 3;

/// A stream fails only after at least this many further requests have delivered no bytes.
const STREAM_RETRIES_MIN: usize = 2;

/// How a request to a mirror has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorFailure {
    /// The mirror was unreachable or silent.
    NoResponse,
    /// The response was interrupted, malformed or a server error.
    BadResponse,
    /// The mirror does not have the file, or refuses to send it.
    Refused,
    /// The mirror has another version of the file.
    OtherVersion,
    /// No retry can succeed.
    Permanent,
}

/// The position in the list of mirrors, and the failures since the last new byte.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// The index of the current mirror among those that have not sent wrong content. It wraps around the list.
    pub(super) position: usize,
    failures: usize,
    bad_responses: usize,
    waited: Duration,
}

impl Retries {
    /// Restores the budget, because new bytes have arrived.
    pub(super) fn record_progress(&mut self) {
        *self = Self { position: self.position, ..Self::default() };
    }

    /// Records a failure of a stream, and returns the delay before the next request, or `None` to give up.
    pub(super) fn delay_for_stream(&mut self, mirrors: usize) -> Option<Duration> {
        self.failures += 1;
        self.position += 1;
        (self.failures <= mirrors.max(STREAM_RETRIES_MIN)).then_some(Duration::ZERO)
    }

    /// Like [`Self::delay_for_stream`], for a download. That outlives its clients, so it waits out a short outage.
    pub(super) fn delay_for_download(&mut self, failure: Failure, mirrors: usize) -> Option<Duration> {
        let is_permanent = match failure.kind {
            MirrorFailure::NoResponse | MirrorFailure::BadResponse => false,
            MirrorFailure::Refused => mirrors < 2,
            MirrorFailure::OtherVersion => mirrors < 2 || self.bad_responses > 0,
            MirrorFailure::Permanent => true,
        };
        self.failures += 1;
        self.bad_responses += usize::from(failure.kind != MirrorFailure::NoResponse);
        self.position += usize::from(failure.needs_other_mirror || self.failures > 1);
        if is_permanent || self.bad_responses >= BAD_RESPONSES_MAX.max(mirrors) || self.waited >= timeouts::OUTAGE {
            return None;
        }
        let rounds = self.failures / mirrors.max(1);
        let delay = Duration::from_millis(if rounds == 0 { 0 } else { 200 << rounds.min(4) });
        self.waited += delay;
        Some(delay)
    }
}
