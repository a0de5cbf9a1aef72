//! Schedules the download of one object from several peers.
//!
//! The download starts with one peer. If that peer is slow, a second peer takes over the second half of the remaining
//! range. If a peer stalls, or is slow and has too little left to split, another peer is asked for the same bytes. If a
//! peer fails, another peer sends the rest. A peer that finishes its range takes half of a slow peer's range.
//!
//! Bytes are requested twice only after an apparent stall, and one of the two requests is cancelled as soon as it is
//! clear which peer is delivering. A request that would deliver many bytes already obtained elsewhere is cancelled and
//! restarted after them.
//!
//! The caller must call [`RangeScheduler::poll`] until it returns `None`, after each event and at
//! [`RangeScheduler::deadline`].

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use crate::health::SourcePeer;
use crate::identity::NodeId;
use crate::time::Instant;
use crate::transfer::VERIFICATION_BLOCK_BYTES;

/// The maximum number of peers from which one object is downloaded at the same time.
pub const PARALLEL_RANGE_REQUESTS_MAX: usize = 4;
/// A range request counts as slow if its estimated remaining time exceeds this value. Another peer then takes over part
/// of the range.
const SLOW_REQUEST_ETA_THRESHOLD: Duration = Duration::from_secs(1);
/// A range request is restarted at a later offset if it would first deliver more than this many bytes that are no
/// longer needed. Fewer bytes are not worth a restart, which costs a round trip and the data in flight.
const UNNEEDED_BYTES_BEFORE_RESTART_MAX: u64 = 4 * VERIFICATION_BLOCK_BYTES;
/// The window over which a peer's transfer rate is measured.
const RATE_MEASUREMENT_WINDOW: Duration = Duration::from_millis(250);

/// Identifies a request within one [`RangeScheduler`]. Later requests have higher IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(u32);

/// The next step that the caller must take to download an object from its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeAction {
    /// Request a byte range from a peer, and report its progress under the ID `request`.
    Request {
        /// The ID of the new request.
        request: RequestId,
        /// The peer to read from.
        peer: NodeId,
        /// The byte range to request. Its bounds are multiples of 64 KiB, the unit of verification, except at the start
        /// and the end of the wanted data.
        bytes: Range<u64>,
    },
    /// Cancel a request, because its remaining bytes are not needed or come from another peer.
    Cancel(RequestId),
}

/// The state machine that assigns the missing byte ranges of one object to peers.
#[derive(Clone, Debug)]
pub struct RangeScheduler {
    /// The byte ranges of the object that have not arrived yet, ascending and disjoint.
    missing: Vec<Range<u64>>,
    /// The peers without a running request, best first.
    idle: VecDeque<SourcePeer>,
    requests: Vec<RangeRequest>,
    /// The number of peers from which the scheduler currently tries to download at the same time.
    concurrency: usize,
    cancelled: Vec<RequestId>,
    next_id: u32,
}

#[derive(Clone, Debug)]
struct RangeRequest {
    id: RequestId,
    source: SourcePeer,
    /// The range that the peer still has to deliver.
    remaining_range: Range<u64>,
    /// The end of the byte range that was originally requested. It exceeds `remaining_range.end` if another peer has
    /// taken over the last part of the range.
    requested_end: u64,
    last_received_at: Instant,
    measured_at: Instant,
    /// The number of bytes received since `measured_at`.
    measured_bytes: u64,
    /// The transfer rate in bytes per second, once it has been measured.
    rate: Option<u64>,
}

impl RangeScheduler {
    /// Creates a scheduler for downloading the byte ranges `wanted` of one object, which must be ascending and
    /// disjoint. `sources` lists the peers that have the object, best first.
    pub fn new(wanted: impl IntoIterator<Item = Range<u64>>, sources: impl IntoIterator<Item = SourcePeer>) -> Self {
        Self {
            missing: wanted.into_iter().filter(|range| !range.is_empty()).collect(),
            idle: sources.into_iter().collect(),
            requests: Vec::new(),
            concurrency: 1,
            cancelled: Vec::new(),
            next_id: 0,
        }
    }

    /// Returns the byte ranges of the object that have not arrived yet, ascending and disjoint.
    pub fn missing_ranges(&self) -> &[Range<u64>] {
        &self.missing
    }

    /// Returns whether bytes are missing and no peer is left, so that the rest must come from another source.
    pub fn has_run_out_of_peers(&self) -> bool {
        !self.missing.is_empty() && self.requests.is_empty() && self.idle.is_empty()
    }

    /// Returns whether a request is slow and no idle peer is available to take over part of it.
    pub fn needs_more_peers(&self) -> bool {
        self.idle.is_empty()
            && self.requests.len() < PARALLEL_RANGE_REQUESTS_MAX
            && self.requests.iter().any(RangeRequest::is_slow)
    }

    /// Adds a peer as the least preferred source. Does nothing if the peer is already a source.
    pub fn add_peer(&mut self, source: SourcePeer) {
        let mut known = self.idle.iter().chain(self.requests.iter().map(|request| &request.source));
        if known.all(|known| known.peer != source.peer) {
            self.idle.push_back(source);
        }
    }

    /// Drops the peers that are not sending, so that the running requests are neither split nor repeated.
    pub fn drop_idle_peers(&mut self) {
        if !self.requests.is_empty() {
            self.idle.clear();
        }
    }

    /// Records that `bytes` have arrived and passed verification.
    pub fn record_received_range(&mut self, now: Instant, request: RequestId, bytes: Range<u64>) {
        subtract_range(&mut self.missing, &bytes);
        let Some(index) = self.requests.iter().position(|running| running.id == request) else { return };
        let delivering = &mut self.requests[index];
        delivering.remaining_range.start = delivering.remaining_range.start.max(bytes.end);
        delivering.last_received_at = now;
        delivering.measured_bytes += bytes.end - bytes.start;
        delivering.update_rate(now);
        // If another request overlaps the request that has just delivered data, keep only one of the two. If the newer
        // request delivered, cancel the older request. If the older request delivered, cancel the newer request only if
        // the older request is no longer slow.
        let (remaining, is_slow) = (delivering.remaining_range.clone(), delivering.is_slow());
        self.end_requests_matching(|other| {
            other.id != request
                && ranges_overlap(&other.remaining_range, &remaining)
                && (other.id < request || !is_slow)
        });
    }

    /// Records that `bytes` have come, or will come, from another source, so that they are not requested from a peer.
    pub fn mark_range_obtained_elsewhere(&mut self, bytes: &Range<u64>) {
        subtract_range(&mut self.missing, bytes);
    }

    /// Drops a request and its peer after a broken connection, corrupt data or a timeout.
    pub fn record_failure(&mut self, request: RequestId) {
        self.requests.retain(|running| running.id != request);
    }

    /// Returns the next range request to send or to cancel, if any.
    pub fn poll(&mut self, now: Instant) -> Option<RangeAction> {
        self.requests.iter_mut().for_each(|request| request.update_rate(now));
        self.end_finished_requests();
        if let Some(request) = self.cancelled.pop() {
            return Some(RangeAction::Cancel(request));
        }
        if self.missing.is_empty() || self.idle.is_empty() || self.requests.len() >= PARALLEL_RANGE_REQUESTS_MAX {
            return None;
        }
        let sending = self.requests.iter().filter(|request| !request.has_stalled(now)).count();
        let is_fully_requested = self.first_unrequested_range(now).is_none();
        if is_fully_requested || sending >= self.concurrency {
            let slowest = self.slowest_request(now)?;
            self.concurrency = self.concurrency.max(sending + 1);
            if is_fully_requested {
                self.requests[slowest].give_up_second_half(now);
            }
        }
        let bytes = self.first_unrequested_range(now)?;
        let source = self.idle.pop_front()?;
        let request = RangeRequest::new(RequestId(self.next_id), source, bytes.clone(), now);
        self.next_id += 1;
        let action = RangeAction::Request { request: request.id, peer: source.peer, bytes };
        self.requests.push(request);
        Some(action)
    }

    /// Returns when to poll again if no event occurs earlier.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        if self.idle.is_empty() || self.requests.len() >= PARALLEL_RANGE_REQUESTS_MAX {
            return None;
        }
        let stalls_at = |request: &RangeRequest| request.last_received_at + request.source.hedge_after;
        let sending = self.requests.iter().filter(|request| !request.has_stalled(now));
        sending.map(|request| stalls_at(request).min(request.measured_at + RATE_MEASUREMENT_WINDOW)).min()
    }

    /// Ends the requests that are complete or would not deliver any missing bytes soon.
    fn end_finished_requests(&mut self) {
        let missing = core::mem::take(&mut self.missing);
        let is_next = |range: &Range<u64>, remaining: &Range<u64>| {
            ranges_overlap(range, remaining)
                && range.start.saturating_sub(remaining.start) <= UNNEEDED_BYTES_BEFORE_RESTART_MAX
        };
        self.end_requests_matching(|request| !missing.iter().any(|range| is_next(range, &request.remaining_range)));
        self.missing = missing;
    }

    fn end_requests_matching(&mut self, should_end: impl Fn(&RangeRequest) -> bool) {
        for index in (0..self.requests.len()).rev() {
            if !should_end(&self.requests[index]) {
                continue;
            }
            let ended = self.requests.remove(index);
            if ended.remaining_range.start < ended.requested_end {
                self.cancelled.push(ended.id);
            }
            // A peer that has delivered its whole range is known to work, so it becomes the first choice for the next
            // range.
            if ended.remaining_range.is_empty() {
                self.idle.push_front(ended.source)
            } else {
                self.idle.push_back(ended.source)
            }
        }
    }

    /// Returns the first missing range that no active request covers. Stalled requests do not count.
    fn first_unrequested_range(&self, now: Instant) -> Option<Range<u64>> {
        let sending =
            || self.requests.iter().filter(|request| !request.has_stalled(now)).map(|request| &request.remaining_range);
        self.missing.iter().find_map(|gap| {
            let mut start = gap.start;
            while let Some(remaining) = sending().find(|remaining| remaining.contains(&start)) {
                start = remaining.end;
            }
            let end = sending()
                .map(|remaining| remaining.start)
                .filter(|next| *next > start)
                .min()
                .unwrap_or(gap.end)
                .min(gap.end);
            (start < end).then_some(start..end)
        })
    }

    /// Returns the index of the slow request with the most time remaining, among those that can be split.
    fn slowest_request(&self, now: Instant) -> Option<usize> {
        let needs_help =
            |request: &&RangeRequest| request.is_slow() && request.can_be_split() && !request.has_stalled(now);
        let slowest =
            self.requests.iter().filter(needs_help).max_by_key(|request| request.estimated_remaining_time())?.id;
        self.requests.iter().position(|request| request.id == slowest)
    }
}

impl RangeRequest {
    const fn new(id: RequestId, source: SourcePeer, bytes: Range<u64>, now: Instant) -> Self {
        let requested_end = bytes.end;
        Self {
            id,
            source,
            remaining_range: bytes,
            requested_end,
            last_received_at: now,
            measured_at: now,
            measured_bytes: 0,
            rate: None,
        }
    }

    fn update_rate(&mut self, now: Instant) {
        let took = now.since(self.measured_at);
        if took >= RATE_MEASUREMENT_WINDOW {
            let rate = u128::from(self.measured_bytes) * 1_000_000 / took.as_micros();
            self.rate = Some(u64::try_from(rate).unwrap_or(u64::MAX));
            (self.measured_at, self.measured_bytes) = (now, 0);
        }
    }

    fn give_up_second_half(&mut self, now: Instant) {
        self.remaining_range.end = (self.remaining_range.start
            + (self.remaining_range.end - self.remaining_range.start) / 2)
            .next_multiple_of(VERIFICATION_BLOCK_BYTES);
        // The request now has half as many bytes left, so measure its rate again before deciding whether it is still
        // slow.
        (self.measured_at, self.measured_bytes, self.rate) = (now, 0, None);
    }

    /// Returns the estimated time to the last byte, or `None` if the rate has not been measured yet.
    fn estimated_remaining_time(&self) -> Option<Duration> {
        let remaining = u128::from(self.remaining_range.end.saturating_sub(self.remaining_range.start)) * 1000;
        let millis = remaining / u128::from(self.rate?.max(1));
        Some(Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX)))
    }

    fn is_slow(&self) -> bool {
        self.estimated_remaining_time().is_some_and(|remaining| remaining > SLOW_REQUEST_ETA_THRESHOLD)
    }

    const fn can_be_split(&self) -> bool {
        self.remaining_range.end.saturating_sub(self.remaining_range.start) > 2 * VERIFICATION_BLOCK_BYTES
    }

    /// Returns whether the peer has sent nothing for too long, or is slow and has too few bytes left to split the
    /// range. The same bytes should then be requested from another peer.
    fn has_stalled(&self, now: Instant) -> bool {
        now.since(self.last_received_at) >= self.source.hedge_after || (self.is_slow() && !self.can_be_split())
    }
}

const fn ranges_overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

fn subtract_range(from: &mut Vec<Range<u64>>, bytes: &Range<u64>) {
    let parts = |range: &Range<u64>| [range.start..range.end.min(bytes.start), range.start.max(bytes.end)..range.end];
    *from = from.iter().flat_map(parts).filter(|part| !part.is_empty()).collect();
}

#[cfg(test)]
mod tests;
