//! A connection in use, and the rules for adding requests to it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{RequestId, RequestProfile, SMALL_FILE_BYTES_MAX};

/// Maximum number of requests in one lane. It equals the pipeline depth that the hook gives apt.
pub(crate) const LANE_REQUESTS_MAX: usize = 32;

/// Maximum total size of the files in a shared lane, for a client that would have sent each request on its next free
/// connection.
const SHARING_BYTES_MAX: u64 = 3 * SMALL_FILE_BYTES_MAX;

/// A lane counts the bytes that it has received in the current period of this length and in the previous one.
const RATE_PERIOD: Duration = Duration::from_secs(1);

/// The way in which a lane carries requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// No further request can join the lane.
    Exclusive,
    Pipeline,
    Http2,
}

pub(super) struct Lane {
    pub(super) transport: Transport,
    pub(super) opened_at: Instant,
    pub(super) opened_by: RequestId,
    pub(super) was_opened_alone: bool,
    pub(super) was_opened_as_extra: bool,
    /// The requests, each with the number of bytes that it is known to expect.
    requests: BTreeMap<RequestId, (RequestProfile, u64)>,
    recent_bytes: [u64; 2],
    period_ends_at: Instant,
}

impl Lane {
    pub(super) fn new(
        transport: Transport,
        opened_by: RequestId,
        was_opened_alone: bool,
        was_opened_as_extra: bool,
        now: Instant,
    ) -> Self {
        let (requests, recent_bytes) = Default::default();
        Self {
            transport,
            opened_at: now,
            opened_by,
            was_opened_alone,
            was_opened_as_extra,
            requests,
            recent_bytes,
            period_ends_at: now,
        }
    }

    pub(super) fn add(&mut self, id: RequestId, profile: RequestProfile) {
        self.requests.insert(id, (profile, profile.size.unwrap_or(0)));
    }

    pub(super) fn remove(&mut self, id: RequestId) {
        self.requests.remove(&id);
    }

    pub(super) fn record_bytes(&mut self, id: RequestId, received: u64, bytes_to_come: u64, now: Instant) {
        self.requests.entry(id).and_modify(|(_, bytes)| *bytes = bytes_to_come);
        if now >= self.period_ends_at {
            self.recent_bytes = [0, self.recent_bytes[0]];
            self.period_ends_at = now + RATE_PERIOD;
        }
        self.recent_bytes[0] += received;
    }

    pub(super) fn profiles(&self) -> impl Iterator<Item = &RequestProfile> {
        self.requests.values().map(|(profile, _)| profile)
    }

    pub(super) fn request_count(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn bytes_to_come(&self) -> u64 {
        self.requests.values().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }

    /// Returns whether the transport suits a request, even if the lane has no room at present.
    pub(super) fn can_carry(&self, new: &RequestProfile) -> bool {
        match self.transport {
            Transport::Exclusive => false,
            Transport::Pipeline => new.can_pipeline,
            Transport::Http2 => new.can_multiplex,
        }
    }

    /// Returns whether a request can join now. `is_early` says whether its client has pipelined it.
    pub(super) fn has_room_for(&self, new: &RequestProfile, is_early: bool) -> bool {
        // In a pipeline, a signature is recognised only by its format, and a large file only by its length.
        let is_confusable = |old: &RequestProfile| {
            let are_both_signatures = new.is_signature && old.is_signature;
            let have_same_large_size = new.is_large() && new.size == old.size;
            are_both_signatures || have_same_large_size
        };
        let is_short_wait = if is_early {
            // A request cannot be recalled for another client that needs the file sooner. It is therefore sent only a
            // second or two before its turn, which is enough to keep the connection busy.
            self.bytes_to_come() <= SMALL_FILE_BYTES_MAX + self.recent_bytes.iter().sum::<u64>()
        } else {
            !new.is_large()
                && self.profiles().chain([new]).filter_map(|it| it.size).fold(0, u64::saturating_add)
                    <= SHARING_BYTES_MAX
        };
        is_short_wait
            && self.requests.len() < LANE_REQUESTS_MAX
            && !(self.transport == Transport::Pipeline && self.profiles().any(is_confusable))
    }
}
