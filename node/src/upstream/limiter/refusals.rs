//! Tells a host's limit on concurrent downloads from a real refusal, and learns that limit.
//!
//! A refused request is retried when fewer lanes are in use, and after a second refusal when no other lane is. A
//! refusal without any other lane is real. Until then, the suspected limit applies only to the request's own client, so
//! that requests for forbidden files cannot slow down other clients. The limit applies to everybody once two retries
//! have succeeded, because a single success may only show that the host had a brief fault.
//!
//! A short outage or a forbidden file can still look like a limit, and a long download would then block other requests.
//! So when the queue stands still, one request is sent above the limit as a test.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::{HOST_MEMORY, HostLimiter, HostLoad, RequestId, RequestState, Transport};

/// The shortest pause before a refused request is retried. It lets the host notice that other lanes have ended.
pub(in crate::upstream) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long a refused request waits for other lanes to end before it is sent for the last time. A real refusal must
/// reach the client before the client times out, even while long downloads are running.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(5);

/// How much longer a refused package waits if a limit is likely. The time starts again whenever one of its client's
/// downloads ends.
pub(super) const LIKELY_LIMIT_WAIT_MAX: Duration = Duration::from_secs(20);

/// A request fails after this many refusals, unless the host is known to be at its limit.
const REFUSALS_MAX: u32 = 6;

/// The time within which a second successful retry confirms a limit.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(60);

/// A request tests a limit after it has waited this long without any lane ending. pacman gives up after 10 seconds.
const WAIT_BEFORE_LIMIT_TEST: Duration = Duration::from_secs(5);

/// The time between tests of a limit, unless a test succeeds.
pub(super) const LIMIT_TEST_INTERVAL: Duration = Duration::from_secs(30);

/// A response or a failure that a limit on concurrent downloads can cause.
#[derive(Debug, Clone, Copy)]
pub(in crate::upstream) enum Refusal {
    /// The refusal may also be real. The host has requested this pause, which can be zero.
    Ambiguous { retry_after: Duration },
    /// The host currently refuses every new request. The refused request is retried until `deadline`.
    AtLimit { deadline: Instant },
}

/// The state of a request that has been refused.
pub(super) struct RetryState {
    refusal_count: u32,
    /// The number of lanes that the host appeared to accept.
    estimated_limit: usize,
    /// The number of lanes, including its own, with which the request is retried.
    pub(super) lanes_max: usize,
    pub(super) paused_until: Instant,
    /// The time after which the request no longer waits for other lanes to end.
    pub(super) waits_until: Instant,
    /// Whether the next response goes to the client, whatever it is.
    pub(super) is_last_attempt: bool,
}

/// The number of lanes that a host accepts.
#[derive(Debug, Clone, Copy)]
pub(super) struct LearnedLimit {
    lanes: usize,
    is_confirmed: bool,
    expires_at: Instant,
}

impl RequestState {
    /// Returns the number of lanes that the refusals of this request's client allow, or `None` if the request itself
    /// must pause. `lane_count` is the number of lanes in use, and `is_limit_known` says whether a retry has succeeded
    /// at this host.
    pub(super) fn suspected_limit(
        &mut self,
        load: &HostLoad,
        lane_count: usize,
        is_limit_known: bool,
        now: Instant,
    ) -> Option<usize> {
        let client = load.of_client(&self.profile);
        let limit = client.suspected_limit.map_or(usize::MAX, |limit| limit - usize::from(client.has_paused_retry));
        let Some(retry) = &mut self.retry else { return Some(limit) };
        // A limit is likely if several requests have been refused. A client with several packages in progress may also
        // be causing more lanes than it would without a node. In both cases, the request waits longer for other
        // downloads. Metadata does not wait, because many servers respond with 403 for optional metadata
        // that does not exist.
        let is_package = !self.profile.is_metadata;
        let has_several_packages = is_package && client.requests > 2;
        let keeps_waiting = now < retry.waits_until
            || is_package && load.retries > 2
            || has_several_packages && (client.running > 0 || retry.refusal_count == 1);
        if !is_limit_known && now >= retry.waits_until + LIKELY_LIMIT_WAIT_MAX {
            retry.end(usize::MAX);
        } else if !retry.is_last_attempt && lane_count >= limit.max(1) && !keeps_waiting {
            retry.end(if has_several_packages { retry.estimated_limit } else { usize::MAX });
        }
        (now >= retry.paused_until).then_some(if retry.is_last_attempt { retry.lanes_max } else { limit })
    }
}

impl RetryState {
    /// Makes the next attempt the last one, which is sent with at most `lanes_max` lanes.
    fn end(&mut self, lanes_max: usize) {
        (self.lanes_max, self.is_last_attempt) = (lanes_max, true);
    }
}

impl HostLimiter {
    /// Returns the number of lanes that the host is known to accept, if it has a limit.
    pub(in crate::upstream) fn learned_limit(&self, now: Instant) -> Option<usize> {
        self.learned.filter(|limit| limit.is_confirmed && now < limit.expires_at).map(|limit| limit.lanes)
    }

    /// Returns whether a retry has recently succeeded after a refusal, even if that has not confirmed a limit yet.
    pub(super) fn has_evidence_of_limit(&self, now: Instant) -> bool {
        self.learned.is_some_and(|limit| now < limit.expires_at)
    }

    /// Returns whether the host has a known limit, or has refused a request that is being retried.
    pub(in crate::upstream) fn is_restricted(&self, now: Instant) -> bool {
        self.learned_limit(now).is_some() || self.requests.values().any(|request| request.retry.is_some())
    }

    /// Returns the time from which a request that arrived at `arrived_at` can test a limit, unless a lane ends first.
    pub(super) fn limit_test_time(&self, arrived_at: Instant) -> Instant {
        let blocked_since = arrived_at.max(self.last_lane_ended_at.unwrap_or(arrived_at));
        (blocked_since + WAIT_BEFORE_LIMIT_TEST).max(self.limit_test_avoided_until.unwrap_or(arrived_at))
    }

    /// Records that the host has responded to a running request without refusing it.
    pub(in crate::upstream) fn accept(&mut self, id: RequestId, now: Instant) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.is_accepted = true;
        self.success_count += 1;
        if request.is_limit_test {
            let accepted_count = self.requests.values().filter(|other| other.is_accepted).count();
            self.learned = self.learned.filter(|limit| accepted_count <= limit.lanes);
            self.limit_test_avoided_until = None;
            return;
        }
        let Some(retry) = request.retry.take().filter(|retry| !retry.is_last_attempt) else { return };
        // The refusals of a burst arrive one by one, and only the last shows how many lanes the host has accepted.
        // A request that has been refused again is left out, because its refusal may be real.
        let client = request.profile.client;
        let own_retries =
            self.requests.values().filter(|other| other.profile.client == client).flat_map(|other| &other.retry);
        let estimate = own_retries
            .filter(|other| other.refusal_count == 1)
            .map(|other| other.estimated_limit)
            .fold(retry.estimated_limit, usize::min);
        let earlier = self.learned.filter(|limit| now < limit.expires_at);
        self.learned = Some(LearnedLimit {
            lanes: earlier.map_or(estimate, |limit| limit.lanes.min(estimate)),
            is_confirmed: earlier.is_some(),
            expires_at: now + if earlier.is_some() { HOST_MEMORY } else { CONFIRMATION_PERIOD },
        });
    }

    /// Returns whether a refusal of this running request would be final.
    pub(in crate::upstream) fn would_refusal_be_final(&self, id: RequestId, now: Instant) -> bool {
        let Some(request) = self.requests.get(&id) else { return true };
        let Some(lane) = request.lane.and_then(|lane| self.lanes.get(&lane)) else { return true };
        let may_be_limited = request.retry.is_some() || self.learned_limit(now).is_some();
        let is_real = lane.is_alone && !(lane.follows_closely && may_be_limited);
        // A refusal in a pipeline may be the response to another request.
        lane.transport != Transport::Pipeline
            && (is_real || request.retry.as_ref().is_some_and(|retry| retry.is_last_attempt))
    }

    /// Returns whether this request has never been refused, and the host has served other requests since it arrived.
    pub(in crate::upstream) fn is_first_attempt_at_working_host(&self, id: RequestId) -> bool {
        self.requests.get(&id).is_some_and(|request| {
            let has_served_others = self.success_count != request.success_count_at_arrival
                || self.requests.values().any(|other| other.is_accepted);
            request.retry.is_none() && has_served_others
        })
    }

    /// Records that the host has refused a running request. Returns true if the request now waits for a retry. If the
    /// refusal is final, the request keeps its lane.
    pub(in crate::upstream) fn refuse(&mut self, id: RequestId, refusal: Refusal, now: Instant) -> bool {
        if self.would_refusal_be_final(id, now) {
            self.requests.entry(id).and_modify(|request| request.retry = None);
            self.end_retries_if_host_refuses_everything();
            return false;
        }
        if self.requests.get(&id).is_some_and(|request| request.is_limit_test) {
            self.requeue(id, true, now);
            return true;
        }
        let lane = self.lane_of(id).and_then(|(lane, _)| self.lanes.get(&lane));
        let estimated_limit = lane.map_or(0, |lane| lane.competitor_count).max(1);
        self.requeue(id, true, now);
        let Some(request) = self.requests.get_mut(&id) else { return false };
        let refusal_count = request.retry.as_ref().map_or(0, |retry| retry.refusal_count) + 1;
        let (lanes_max, pause, waits_until, is_exhausted) = match refusal {
            Refusal::Ambiguous { retry_after } => {
                let lanes_max = if refusal_count == 1 { estimated_limit } else { 1 };
                (lanes_max, retry_after.max(RETRY_PAUSE), now + RETRY_WAIT_MAX, refusal_count + 1 >= REFUSALS_MAX)
            }
            Refusal::AtLimit { deadline } => (estimated_limit, RETRY_PAUSE, deadline, now >= deadline),
        };
        let paused_until = now + pause;
        let retry =
            RetryState { refusal_count, estimated_limit, lanes_max, paused_until, waits_until, is_last_attempt: false };
        let retry = request.retry.insert(retry);
        if is_exhausted {
            retry.end(usize::MAX);
        }
        true
    }

    /// After a real refusal, gives up on the refused requests during whose lifetime the host has served nothing.
    /// Retrying those requests one at a time would only delay their errors.
    fn end_retries_if_host_refuses_everything(&mut self) {
        if self.requests.values().any(|request| request.is_accepted) {
            return;
        }
        let unserved = self.requests.values_mut().filter(|other| other.success_count_at_arrival == self.success_count);
        unserved.filter_map(|request| request.retry.as_mut()).for_each(|retry| retry.end(usize::MAX));
    }

    /// Lets a client's refused requests for packages wait longer, because one of the client's downloads has just ended.
    pub(super) fn extend_wait_of_retries(&mut self, client: Option<IpAddr>, now: Instant) {
        let own =
            self.requests.values_mut().filter(|other| other.profile.client == client && !other.profile.is_metadata);
        for retry in own.filter_map(|request| request.retry.as_mut()) {
            retry.waits_until = retry.waits_until.max(now + RETRY_WAIT_MAX);
        }
    }
}
