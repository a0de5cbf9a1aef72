//! Tells a host's limit on concurrent downloads from a real refusal, and follows that limit.
//!
//! A refusal lowers the limit to the lanes that remain. The limit then rises in growing steps until the next refusal,
//! or until it expires. The refusal may concern only one file, so at first the limit applies only to extra work. It
//! applies to demand too if a retry has confirmed it, and demand alone then exceeds it with a file that exists.
//!
//! `verdict.rs` decides whether the refused request is sent again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::verdict::{RefusalFacts, Verdict};
use super::{HostLimiter, LaneId, Place, Priority, RequestId, Transport};

/// The shortest pause before a refused request is retried. It lets the host notice that other lanes have ended.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The longest pause of a request that waits for another lane to end. The host may accept it without that.
const WAITING_PAUSE_MAX: Duration = Duration::from_secs(2);

/// A limit rises by one lane this long after a refusal. The increase then doubles every second.
const LIMIT_HOLD_TIME: Duration = Duration::from_secs(3);

/// A limit expires this long after the last refusal.
pub(crate) const LIMIT_LIFETIME: Duration = Duration::from_secs(8);

/// How much longer a limit holds if the host ignores connections above it, because each test then takes seconds.
const SILENT_LIMIT_EXTENSION: Duration = Duration::from_secs(60);

/// How long an observation counts as an explanation for a refusal.
const EVIDENCE_LIFETIME: Duration = Duration::from_secs(5);

/// The node receives the end of a response up to about this long after the host has stopped counting that download.
const DELIVERY_TIME: Duration = Duration::from_millis(500);

/// For how long the downloads that a host has served at once say something about downloads that begin later.
const CAPACITY_LIFETIME: Duration = Duration::from_secs(60);

/// A response or a failure that a limit on concurrent downloads can cause.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Refusal {
    /// The pause that the host has requested.
    pub(crate) retry_after: Duration,
    /// Whether the refusal must not reach the client, for example because it may be meant for another request.
    pub(crate) needs_retry: bool,
    /// Whether the file itself can be the cause. Object stores respond with 403 if a file does not exist.
    pub(crate) may_concern_file: bool,
    /// Whether the file is known to be the cause, because the host has accepted a request for another file instead.
    pub(crate) concerns_file: bool,
    /// Whether the host has ignored the connection.
    pub(crate) is_silent: bool,
    /// Whether the host has taken seconds to send the refusal. A limit is enforced at once, so the host is
    /// probably failing, and retries would only keep the client from its next mirror.
    pub(crate) is_slow: bool,
}

impl Refusal {
    /// Returns whether a request for another file could change the verdict.
    pub(crate) fn deserves_check(&self) -> bool {
        !(self.concerns_file || self.may_concern_file || self.is_slow)
    }
}

/// The recent refusals of one request.
#[derive(Clone, Copy, Default)]
pub(super) struct RefusalHistory {
    pub(super) total: u32,
    as_demand: u32,
    /// Whether demand alone exceeded a confirmed limit. This counts only if a retry shows that the file exists.
    suggests_overload: bool,
    /// The most lanes that the host was serving at any of the refusals.
    served_lanes: usize,
    /// Whether the node's other lanes explain the last refusal.
    is_waiting: bool,
    pause_ends_at: Option<Instant>,
    expires_at: Option<Instant>,
}

/// The observations from which a host's limit is inferred.
#[derive(Default)]
pub(super) struct HostEvidence {
    /// The number of lanes that the host accepts, and the time of the last refusal.
    pub(super) limit: Option<(usize, Instant)>,
    /// When a refused request last succeeded, which shows that its file was not the cause.
    confirmed_at: Option<Instant>,
    /// When demand alone last exceeded a confirmed limit.
    overloaded_at: Option<Instant>,
    extra_work_at: Option<Instant>,
    /// The requests that are being retried.
    pub(super) refused: BTreeSet<RequestId>,
    /// The lanes on which the host is sending, each with the time at which its latest response began.
    served_lanes: BTreeMap<LaneId, Instant>,
    served_at: Option<Instant>,
    /// The most downloads that the host has served at once, and when it last did so.
    capacity: Option<(usize, Instant)>,
    /// The first and the last refusal below `capacity` since the host has last accepted a request.
    refused_despite_room: Option<(Instant, Instant)>,
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now < time + EVIDENCE_LIFETIME)
}

impl HostEvidence {
    /// Records how many downloads the host has served together with one that ends now, on a lane from `opened_at`.
    pub(super) fn record_capacity(&mut self, ended: LaneId, opened_at: Instant, now: Instant) {
        if !self.served_lanes.contains_key(&ended) {
            return;
        }
        // A response that has only just begun may have got the place of the download that ends.
        let has_overlapped = |began_at: Instant| began_at < opened_at || began_at + DELIVERY_TIME <= now;
        let count = self.served_lanes.iter().filter(|(lane, at)| **lane == ended || has_overlapped(**at)).count();
        self.capacity = self.capacity.max(Some((count, now)));
    }

    fn record_refusal_beside(&mut self, other_lanes: usize, now: Instant) {
        if self.capacity.is_some_and(|(capacity, _)| other_lanes < capacity) {
            let first = self.refused_despite_room.map_or(now, |(first, _)| first);
            self.refused_despite_room = Some((first, now));
        }
    }

    pub(super) fn lanes_allowed(&self, now: Instant) -> usize {
        let Some((lanes, refused_at)) = self.limit else { return usize::MAX };
        let rising_for = now.checked_duration_since(refused_at + LIMIT_HOLD_TIME);
        lanes + rising_for.map_or(0, |time| 1 << time.min(LIMIT_LIFETIME).as_secs())
    }
}

impl HostLimiter {
    /// Returns whether the host has a limit, even if no retry has confirmed it.
    pub(crate) fn has_limit(&self, now: Instant) -> bool {
        self.evidence.limit.is_some_and(|(_, refused_at)| now < refused_at + LIMIT_LIFETIME)
    }

    /// Returns the number of lanes that the host is known to accept, if it has a limit.
    pub(crate) fn confirmed_limit(&self, now: Instant) -> Option<usize> {
        (now < self.evidence.confirmed_at? + LIMIT_LIFETIME).then_some(self.evidence.limit?.0)
    }

    pub(super) fn limits_demand(&self, now: Instant) -> bool {
        self.evidence.overloaded_at.is_some_and(|at| now < at + LIMIT_LIFETIME) && self.confirmed_limit(now).is_some()
    }

    /// Returns whether the host is sending a response, or has recently done so.
    pub(crate) fn is_serving(&self, now: Instant) -> bool {
        !self.evidence.served_lanes.is_empty() || is_recent(self.evidence.served_at, now)
    }

    /// Returns whether no other lane has run together with the lane of this request.
    pub(crate) fn is_alone(&self, id: RequestId) -> bool {
        self.lane_of(id) == Some(self.last_lane) && self.lanes.values().all(|lane| lane.was_opened_alone)
    }

    pub(crate) fn lane_count(&self) -> usize {
        self.lanes.len()
    }

    /// Returns the lanes on which the host is sending responses, apart from the lane of this request.
    pub(crate) fn other_served_lanes(&self, id: RequestId) -> BTreeSet<LaneId> {
        self.evidence.served_lanes.keys().copied().filter(|lane| Some(*lane) != self.lane_of(id)).collect()
    }

    pub(crate) fn is_retry(&self, id: RequestId) -> bool {
        self.evidence.refused.contains(&id)
    }

    pub(super) fn lift_limit(&mut self) {
        self.evidence.limit = None;
        self.evidence.confirmed_at = None;
        let limited = self.clients.by_key.iter().filter(|(_, client)| client.ceiling.is_some());
        for key in limited.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.clients.update(key, |client| client.ceiling = None);
        }
    }

    /// Gives the place of a finished download to a request that is refused repeatedly, so that it is not overtaken again.
    pub(super) fn record_end_of_lane(&mut self, lane: LaneId, now: Instant) {
        if self.evidence.served_lanes.remove(&lane).is_some() {
            self.evidence.served_at = Some(now);
            let paused = || self.paused.iter().filter_map(|(_, id)| Some((*id, self.requests.get(id)?.refusals)));
            let oldest_waiting = paused().filter(|(_, history)| history.is_waiting).min_by_key(|(id, _)| *id);
            if let Some((id, _)) = oldest_waiting.or(paused().next_back().filter(|(_, history)| history.as_demand > 1))
            {
                self.requeue(id, true, now);
            }
        }
    }

    /// Records that the host has responded to a running request without refusing it.
    pub(crate) fn accept(&mut self, id: RequestId, now: Instant) {
        let Some((lane_id, lane)) = self.lane_of(id).and_then(|lane| self.lanes.get_key_value(&lane)) else { return };
        if self.has_extra_lanes() || lane.request_count() > 1 {
            self.evidence.extra_work_at = Some(now);
        }
        let evidence = &mut self.evidence;
        evidence.served_lanes.insert(*lane_id, now);
        evidence.refused_despite_room = None;
        evidence.limit = evidence.limit.map(|(lanes, at)| (lanes.max(evidence.served_lanes.len()), at));
        if let Some(request) = evidence.refused.take(&id).and_then(|id| self.requests.get(&id)) {
            evidence.confirmed_at = Some(now);
            evidence.overloaded_at = request.refusals.suggests_overload.then_some(now).or(evidence.overloaded_at);
        }
        // A limit that the host enforces now outranks what it has served before.
        let is_limited = evidence.confirmed_at.is_some_and(|at| now < at + LIMIT_LIFETIME);
        evidence.capacity.take_if(|(_, at)| is_limited || now >= *at + CAPACITY_LIFETIME);
    }

    /// Records a refusal, and returns whether the request now waits for a retry. Otherwise it keeps its lane.
    pub(crate) fn refuse(&mut self, id: RequestId, refusal: Refusal, now: Instant) -> bool {
        let (Some(lane), Some(request)) = (self.lane_of(id), self.requests.get(&id)) else { return false };
        let mut history = Some(request.refusals).filter(|history| Some(now) < history.expires_at).unwrap_or_default();
        history.total += 1;
        history.expires_at = Some(now + LIMIT_LIFETIME);
        self.evidence.refused.remove(&id);
        let other_lanes = self.lanes.len() - 1;
        let are_others_refused = !self.evidence.refused.is_empty();
        // Many servers respond with 403 for optional metadata that does not exist.
        let is_file = request.profile.priority != Priority::Metadata;
        let is_first = history.total == 1;
        let confirmed = self.confirmed_limit(now);

        let is_above_limit = confirmed.is_some_and(|limit| other_lanes >= limit);
        // A request that has joined a lane is not a further connection.
        let has_opened_lane = self.lanes.get(&lane).is_some_and(|lane| lane.opened_by == id);
        history.suggests_overload |= is_above_limit && is_file && has_opened_lane && !self.has_extra_lanes();
        let mut is_excess = is_above_limit && self.limits_demand(now);
        let may_lower_ceiling = is_file && is_first && !refusal.concerns_file;
        for key in self.clients_of(id) {
            is_excess |= may_lower_ceiling && self.clients.update(key, |it| it.lower_ceiling(are_others_refused));
            is_excess |= !self.is_demand(&lane);
        }
        if !refusal.concerns_file && !refusal.may_concern_file {
            self.evidence.record_refusal_beside(other_lanes, now);
        }
        history.pause_ends_at.take_if(|end| now >= *end || !refusal.retry_after.is_zero());
        let facts = RefusalFacts {
            refusal,
            is_excess,
            are_many_files_refused: is_file && self.evidence.refused.len() > 1,
            ..self.facts_about(id, lane, history, now)
        };
        let verdict = facts.verdict();
        history.served_lanes = facts.served_lanes_max;
        history.is_waiting = facts.may_be_at_limit();
        history.as_demand += u32::from(verdict == Verdict::Retry);
        if verdict == Verdict::Final {
            let has_no_sign_of_limit = !are_others_refused && confirmed.is_none();
            let is_host_idle = other_lanes == 0 && !self.is_serving(now);
            if has_no_sign_of_limit || is_host_idle {
                self.lift_limit();
            }
            return false;
        }
        let is_silent_limit = refusal.is_silent && is_recent(self.evidence.served_at, now);
        let remaining_lanes = other_lanes + usize::from(self.evidence.served_lanes.contains_key(&lane));
        // The remaining lanes include attempts that are about to be refused too, so they never raise a confirmed limit.
        // Only the first refusal of a request lowers that limit, because the file itself may be the cause.
        let lanes = confirmed.map_or(remaining_lanes, |it| if is_first { it.min(remaining_lanes) } else { it }).max(1);
        self.evidence.limit = Some((lanes, now + SILENT_LIMIT_EXTENSION * u32::from(is_silent_limit)));
        self.evidence.refused.insert(id);
        self.set_transport(id, Transport::Exclusive);
        let pause = RETRY_PAUSE * if history.is_waiting { history.total } else { history.as_demand.max(1) };
        let pause_end = *history.pause_ends_at.get_or_insert(now + pause.min(WAITING_PAUSE_MAX));
        self.change_request(id, now, |request| {
            request.place = Place::PausedUntil(pause_end.max(now + refusal.retry_after));
            request.profile.can_pipeline &= is_first && request.waiters.iter().all(|waiter| waiter.is_early);
            request.profile.can_multiplex = false;
            request.refusals = history;
        });
        true
    }

    /// Returns the facts that follow from the host's state and from the history of the request `id` on `lane`.
    fn facts_about(&self, id: RequestId, lane: LaneId, history: RefusalHistory, now: Instant) -> RefusalFacts {
        let evidence = &self.evidence;
        let served_lanes = evidence.served_lanes.keys().filter(|served| **served != lane).count();
        let has_extra_work = self.has_extra_lanes() || is_recent(evidence.extra_work_at, now);
        let mut others = self.lanes.iter().filter(|(other, _)| **other != lane);
        RefusalFacts {
            refusals: history.total,
            retries: history.as_demand,
            was_sent_early: history.pause_ends_at.is_some(),
            was_alone: self.is_alone(id) && !has_extra_work,
            other_lanes: self.lanes.len() - 1,
            served_lanes,
            served_lanes_max: history.served_lanes.max(served_lanes),
            has_extra_lane: others.any(|(id, other)| other.was_opened_as_extra && !self.is_demand(id)),
            is_serving: self.is_serving(now),
            has_confirmed_limit: self.confirmed_limit(now).is_some(),
            refused_despite_room_for: evidence
                .refused_despite_room
                .map_or(Duration::ZERO, |(first, last)| last - first),
            ..RefusalFacts::default()
        }
    }
}
