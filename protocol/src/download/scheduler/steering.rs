//! Measures the source at the front, and runs the trials and changes on which [`SourceComparison`] decides. A new source
//! is opened before the current one is dropped, so a failed attempt costs no time.

use alloc::vec::Vec;
use core::time::Duration;

use super::Scheduler;
use crate::chains::{Assignment, LeaderSource};
use crate::comparison::{
    DECISION_INTERVAL, Decision, RESPONSE_TIMEOUT_MAX, RESPONSE_TIMEOUT_MIN, Situation, SourceComparison, SourceId,
    SourceOwner, Trial,
};
use crate::download::{Body, Circumstances, Failure, Identity, MirrorRole, Purpose, SiteRequest, Source};
use crate::time::Instant;

/// The number of holders that a download compares with its source.
const COMPARED_HOLDERS_MAX: usize = 2;

/// A replacement sends again what arrives while its request is under way. It is therefore given up once that exceeds one
/// part in this many of the remaining bytes, and also [`LATE_REPLACEMENT_BYTES_MIN`].
const LATE_REPLACEMENT_DIVISOR: u64 = 8;
const LATE_REPLACEMENT_BYTES_MIN: u64 = 1 << 20;

/// An invited replacement has not proved faster, so it may repeat only one part in this many of the remaining bytes. On a
/// long or full uplink, a change of the leader would otherwise repeat most of a package.
const LATE_INVITED_REPLACEMENT_DIVISOR: u64 = 16;

/// TCP's slow start lasts about this many times as long as the wait for a response. Until it has ended, a low rate says
/// nothing about the leader, and a new leader would only begin it again. An invited replacement must therefore respond
/// within one part in this many of the time for which the download has followed its predecessor.
const SLOW_START_RESPONSE_TIMES: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Steering {
    /// The source that is being measured, and the bytes that the comparison still expects from it.
    measured: Option<(SourceId, u64)>,
    interval_started_at: Instant,
    /// The time since `interval_started_at` in which this node was not reading.
    pub(super) own_delay: Duration,
    /// Whether this node limited the rate in the last interval, so that a measurement would wrong the source.
    pub(super) is_self_limited: bool,
    /// The value of [`Circumstances::has_turn_to_compare`] at the last decision.
    has_turn_to_compare: bool,
    trial: Option<RunningTrial>,
    /// When the running trial or the request to a replacement is given up.
    gives_up_at: Instant,
    /// Whether the pending replacement follows the tracker's invitation, and has not proved faster.
    is_invited: bool,
}

#[derive(Clone, Copy, Debug)]
struct RunningTrial {
    source: Source,
    plan: Trial,
    rival: SourceId,
    requested_at: Instant,
    /// When the response began, and the rival's byte counter at that time.
    response: Option<(Instant, u64)>,
    bytes: u64,
}

impl Steering {
    pub(super) const fn begin_interval(&mut self, now: Instant, is_self_limited: bool) {
        self.interval_started_at = now;
        self.own_delay = Duration::ZERO;
        self.is_self_limited = is_self_limited;
    }
}

impl Scheduler {
    pub(super) fn steer(&mut self, now: Instant, circumstances: &Circumstances, comparison: &mut SourceComparison) {
        let elapsed = now.since(self.steering.interval_started_at);
        if elapsed >= DECISION_INTERVAL {
            self.steering.begin_interval(now, circumstances.is_throttled || self.steering.own_delay > elapsed / 2);
        }
        self.steering.has_turn_to_compare = circumstances.has_turn_to_compare;
        self.update_measurement(now, comparison);
        if let Some(pending) =
            self.transfers.iter().find(|it| matches!(it.purpose, Purpose::Trial | Purpose::Replacement))
        {
            let repeated = self.front().unwrap_or(0).saturating_sub(pending.range.start);
            let is_invited = pending.purpose == Purpose::Replacement && self.steering.is_invited;
            let limit = match self.remaining_bytes().unwrap_or(0) {
                remaining if is_invited => remaining / LATE_INVITED_REPLACEMENT_DIVISOR,
                remaining => (remaining / LATE_REPLACEMENT_DIVISOR).max(LATE_REPLACEMENT_BYTES_MIN),
            };
            if now < self.steering.gives_up_at && (pending.purpose == Purpose::Trial || repeated <= limit) {
                return self.poll_again_at(self.steering.gives_up_at);
            }
            if is_invited {
                // An invitation has a short deadline, so missing it does not count as a failure of the source.
                self.transfers.retain(|transfer| transfer.purpose != Purpose::Replacement)
            } else {
                self.handle_failure(now, pending.id, Failure::INTERRUPTED, comparison)
            }
        }
        if let Some(invitation) = circumstances.invitation
            && self.search.predecessor().is_some()
        {
            let source = match invitation {
                LeaderSource::Peer(peer) => Some(Source::Peer(peer)),
                LeaderSource::Upstream => self.mirrors_with_role(MirrorRole::Own).next(),
            };
            if let Some(source) = source {
                self.request_replacement(now, source, true);
            }
            return;
        }

        // The budget may allow only one trial, which should not go to the mirror that is already slow for the relay.
        if circumstances.is_relayed_from_own_mirror {
            self.compare_later_clients_mirrors(now, circumstances, comparison);
        }
        let alternatives = self.own_alternatives(circumstances);
        if let Some(faster) = self.compare(now, &alternatives, SourceOwner::ThisDownload, circumstances, comparison) {
            self.request_replacement(now, faster, false);
        } else if !circumstances.is_relayed_from_own_mirror {
            self.compare_later_clients_mirrors(now, circumstances, comparison);
        }
    }

    fn compare_later_clients_mirrors(
        &mut self,
        now: Instant,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) {
        let mut mirrors: Vec<_> = self.mirrors_with_role(MirrorRole::OtherClients).collect();
        mirrors.retain(|mirror| {
            self.compare(now, &[*mirror], SourceOwner::OtherClient, circumstances, comparison).is_some()
        });
        self.faster_mirrors = mirrors;
    }

    fn own_alternatives(&self, circumstances: &Circumstances) -> Vec<Source> {
        let holders: Vec<_> = match self.source {
            // The tracker chooses among the peers for a follower, until it has no repair left.
            _ if self.search.predecessor().is_some() && !circumstances.has_turn_to_compare => Vec::new(),
            _ if self.search.predecessor().is_some() => self.idle_holders(circumstances).collect(),
            // An untrusted peer could spoil a response that is under way.
            Some(Source::Mirror(_)) | None if !self.properties.trusts_peers => Vec::new(),
            _ => self.further_holders(circumstances).collect(),
        };
        let holders = holders.into_iter().take(COMPARED_HOLDERS_MAX);
        holders.map(Source::Peer).chain(self.mirrors_with_role(MirrorRole::Own)).collect()
    }

    fn mirrors_with_role(&self, role: MirrorRole) -> impl Iterator<Item = Source> {
        let indexes = (0..self.mirrors.len()).filter(move |index| self.mirrors[*index].1 == role);
        indexes.map(Source::Mirror).filter(|mirror| self.is_candidate(*mirror))
    }

    /// Returns the one of `sources` to change to, or else starts a trial if one is due. `owner` tells who has chosen the
    /// current source, unless that is a relay.
    fn compare(
        &mut self,
        now: Instant,
        sources: &[Source],
        owner: SourceOwner,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) -> Option<Source> {
        let (current, _) = self.steering.measured?;
        let is_shared = current == SourceId::Relays && !circumstances.has_turn_to_compare;
        let situation = Situation {
            current,
            is_busy: circumstances.holders.sources.iter().any(|it| it.is_busy && current == SourceId::Holder(it.peer)),
            owner: if is_shared { SourceOwner::OtherNode } else { owner },
            alternatives: &sources.iter().map(|source| self.id_of(*source)).collect::<Option<Vec<_>>>()?,
            remaining_bytes: self.remaining_bytes()?,
        };
        match comparison.decide(now, situation) {
            Decision::Stay => {}
            Decision::Change(index) => return Some(sources[index]),
            Decision::Try(index, plan) => self.request_trial(now, sources[index], plan, current),
        }
        None
    }

    fn request_trial(&mut self, now: Instant, source: Source, plan: Trial, rival: SourceId) {
        let front = self.front().unwrap_or(0);
        self.open(now, source, front..front.saturating_add(plan.bytes), Purpose::Trial);
        self.steering.trial = Some(RunningTrial { source, plan, rival, requested_at: now, response: None, bytes: 0 });
        self.steering.gives_up_at = now + plan.response_timeout;
    }

    pub(super) fn record_trial_response(&mut self, now: Instant, comparison: &SourceComparison) {
        if let Some(trial) = &mut self.steering.trial {
            trial.response = Some((now, comparison.received_from(trial.rival)));
            self.steering.gives_up_at = now + trial.plan.body_timeout(now.since(trial.requested_at));
        }
    }

    pub(super) fn record_trial_bytes(&mut self, now: Instant, count: u64, comparison: &mut SourceComparison) {
        let Some(trial) = &mut self.steering.trial else { return };
        trial.bytes += count;
        if trial.bytes >= trial.plan.bytes {
            self.end_trial(now, comparison);
        }
    }

    pub(super) fn end_trial(&mut self, now: Instant, comparison: &mut SourceComparison) {
        self.transfers.retain(|transfer| transfer.purpose != Purpose::Trial);
        self.deadline = now;
        let Some(RunningTrial { source, plan, rival, requested_at, response, bytes }) = self.steering.trial.take()
        else {
            return;
        };
        let Some((responded_at, rival_before)) = response else {
            return comparison.fail_trial(now, plan);
        };
        if bytes == 0 {
            return comparison.fail_trial(now, plan);
        }
        let time = plan.transfer_time(responded_at.since(requested_at), now.since(responded_at));
        let can_repeat = bytes >= plan.bytes && self.remaining_bytes().is_some_and(|rest| rest >= plan.bytes);
        if can_repeat && let Some(second) = comparison.repeat_trial(now, plan, time) {
            return self.request_trial(now, source, second, rival);
        }
        comparison.finish_trial(now, plan, (bytes, comparison.received_from(rival).saturating_sub(rival_before)), time);
    }

    fn request_replacement(&mut self, now: Instant, source: Source, is_invited: bool) {
        let Some(front) = self.front() else { return };
        let followed = self.at_front().next().map_or(Duration::ZERO, |transfer| now.since(transfer.opened_at));
        // Only a source that has proved faster is worth a long wait.
        let timeout = if is_invited {
            (followed / SLOW_START_RESPONSE_TIMES).min(RESPONSE_TIMEOUT_MIN)
        } else {
            RESPONSE_TIMEOUT_MAX
        };
        self.open(now, source, front..self.missing.end, Purpose::Replacement);
        self.steering.gives_up_at = now + timeout;
        self.steering.is_invited = is_invited;
        self.poll_again_at(self.steering.gives_up_at);
    }

    /// Requests the rest from `source`, which takes over as soon as it responds. Cancels any trial of another source.
    pub(super) fn request_replacement_as_second_attempt(
        &mut self,
        now: Instant,
        source: Source,
        comparison: &mut SourceComparison,
    ) {
        let Some(front) = self.front() else { return };
        self.end_trial(now, comparison);
        self.open_second_attempt(now, source, front..self.missing.end, Purpose::Replacement);
        self.steering.gives_up_at = now + RESPONSE_TIMEOUT_MAX;
        self.steering.is_invited = false;
    }

    /// A server that ignores ranges repeats the start of the file. That is worthwhile only early on, or to get away from
    /// a peer that may trickle on purpose.
    pub(super) fn repeated_bytes_worth_a_change(&self) -> u64 {
        if self.steering.is_invited {
            return 0;
        }
        match self.source {
            Some(Source::Peer(_)) if !self.properties.trusts_peers => u64::MAX,
            _ => self.remaining_bytes().unwrap_or(0) / 4,
        }
    }

    /// Moves the replacement at `index`, which has responded, to the front.
    pub(super) fn change_to_replacement(&mut self, now: Instant, index: usize) {
        let mut transfer = self.transfers.remove(index);
        transfer.purpose = Purpose::Front;
        transfer.range.start = self.front().unwrap_or(transfer.range.end);
        self.use_source(transfer.source);
        self.advanced_at = Some(now);
        if let Some(former) = self.search.predecessor() {
            self.search.record_assignment(Assignment::Lead { replaces: None });
            self.ask_site(SiteRequest::ReportTookLead);
            // Nodes outside the chain find the download by its lease, which the former leader gives up.
            if !matches!(transfer.body, Some(Body::Peer { is_far: false, .. })) {
                self.ask_site(SiteRequest::RequestLease { broken: Some(former) });
            }
        }
        self.transfers.retain(|other| !other.supplies());
        self.transfers.push(transfer);
        self.end_overtaken_transfers(now);
    }

    /// Counts bytes that have just arrived towards the rate of the source at the front.
    pub(super) fn measure(&mut self, now: Instant, count: u64, comparison: &mut SourceComparison) {
        if self.steering.measured.is_none() {
            self.update_measurement(now, comparison);
        }
        if let Some((source, expected)) = &mut self.steering.measured {
            let count = count.min(*expected);
            *expected -= count;
            comparison.record_bytes(now, *source, count);
        }
    }

    /// Tells the comparison which source supplies the front, and whether a trial has been cancelled.
    pub(super) fn update_measurement(&mut self, now: Instant, comparison: &mut SourceComparison) {
        if let Some(trial) =
            self.steering.trial.take_if(|_| self.transfers.iter().all(|it| it.purpose != Purpose::Trial))
        {
            comparison.write_off_trial(now, trial.plan);
        }
        let source = self.source_to_measure();
        // Repeated bytes can use up the expected ones, and the rest of the file must not then look like silence.
        if let Some((former, expected)) = self.steering.measured.take_if(|(it, rest)| Some(*it) != source || *rest == 0)
        {
            comparison.end_transfer(now, former, expected);
        }
        if let (None, Some(source), Some(bytes)) = (self.steering.measured, source, self.remaining_bytes()) {
            comparison.begin_transfer(now, source, bytes);
            self.steering.measured = Some((source, bytes));
        }
    }

    /// Only a digest lets the source change at any byte, so a file without one never leaves a source for being slow.
    fn source_to_measure(&self) -> Option<SourceId> {
        if self.properties.identity != Identity::Digest || self.steering.is_self_limited {
            return None;
        }
        let transfer = self.at_front().find(|transfer| transfer.body.is_some())?;
        let source = transfer.source;
        match transfer.body? {
            Body::Assembled => None,
            Body::Upstream => self.id_of(source),
            // The tracker has chosen a predecessor, and the route through another zone was chosen for the whole zone.
            Body::Peer { is_holder: true, is_far: false } if self.search.predecessor().is_none() => self.id_of(source),
            // The wait for the first byte grows with the length of the chain, so a crowd must not count it as a rate.
            // The follower that has the turn does, because the leader's mirror may have stalled.
            Body::Peer { .. } => {
                (transfer.has_delivered || self.steering.has_turn_to_compare).then_some(SourceId::Relays)
            }
        }
    }

    pub(super) fn id_of(&self, source: Source) -> Option<SourceId> {
        match source {
            Source::Peer(peer) => Some(SourceId::Holder(peer)),
            Source::Mirror(index) => self.mirrors.get(index).map(|(origin, _)| SourceId::Mirror(*origin)),
        }
    }

    /// Returns the number of missing bytes, or an estimate if the file's length is unknown.
    pub(super) fn remaining_bytes(&self) -> Option<u64> {
        self.missing_bytes().or_else(|| Some(self.properties.listed_size?.saturating_sub(self.front()?)))
    }
}
