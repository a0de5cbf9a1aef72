//! The second attempts for clients whose download depends on somebody else's source: a relay, or another client's mirror.
//!
//! A relay pauses whenever its source does, and the head of its chain then makes the second attempt. A follower therefore
//! waits much longer, unless the tracker has given it the turn to try its own mirror.

use alloc::vec::Vec;
use core::time::Duration;

use super::Scheduler;
use crate::comparison::{SAMPLE_TIME, SourceComparison, bytes_in, is_much_faster, rate_of};
use crate::download::attempts::deciding_lead;
use crate::download::{Action, Circumstances, DownloadKind, Identity, MirrorRole, Purpose, Source, timeouts};
use crate::time::Instant;

/// The maximum number of other clients' mirrors that send the rest of one file at the same time.
const VERIFIED_RESTS_MAX: usize = 8;

/// Compares a [`Purpose::VerifiedRest`] with the download that it backs up.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestRace {
    /// The download's rate when the rest was requested, in bytes per second.
    faulty_rate: u64,
    /// When the current sample began, with the front and the rest's offset at that time.
    sampled_at: Instant,
    front: u64,
    offset: u64,
}

impl Scheduler {
    /// Records that a further request has named the later client's mirror with this index. That mirror may send the rest
    /// even if it has failed before, because the request would also reach it without a node.
    pub fn record_new_client_of(&mut self, mirror: usize) {
        self.not_for_parallel_use.remove(&Source::Mirror(mirror));
    }

    /// Turns to the clients' own mirrors if the front has not advanced for too long.
    pub(super) fn help_waiting_clients(
        &mut self,
        now: Instant,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) {
        self.cancel_needless_rests(now, comparison);

        if circumstances.is_queued {
            self.advanced_at = None;
        }
        let silence = now.since(*self.advanced_at.get_or_insert(now));
        let has_clients = self.properties.kind == DownloadKind::Shared && circumstances.is_awaited;
        if !has_clients || self.properties.identity != Identity::Digest || silence < self.silence_limit(circumstances) {
            return;
        }

        // A later client's mirror may have failed only briefly.
        if self.retry_at.is_some() && self.last_failure_at.is_some_and(|at| now.since(at) >= timeouts::DEADLINE) {
            let usable = self.usable_mirror_count();
            self.failed_mirrors.retain(|index| *index < usable);
        }
        self.request_rests_from_all_clients_mirrors(now);

        if matches!(self.source, Some(Source::Peer(_)))
            && self.transfers.iter().all(|transfer| transfer.purpose != Purpose::Replacement)
            && let Some(mirror) = self.current_mirror().filter(|mirror| self.is_candidate(*mirror))
        {
            self.request_replacement_as_second_attempt(now, mirror, comparison);
        }
    }

    fn silence_limit(&self, circumstances: &Circumstances) -> Duration {
        let waits_for_site =
            matches!(self.source, Some(Source::Peer(_))) || self.awaits_assignment || self.awaits_lease;
        let has_turn = circumstances.has_turn_to_compare && self.search.predecessor().is_some();
        if waits_for_site && !has_turn { timeouts::WAITING_RELAY } else { timeouts::DEADLINE }
    }

    /// Fails the download, unless a later client's mirror can still complete it.
    pub(super) fn give_up(&mut self, now: Instant) {
        self.request_rests_from_all_clients_mirrors(now);
        if self.running_rests().next().is_none() {
            self.actions.push(Action::Fail);
        } else if self.transfers.iter().any(|it| it.purpose == Purpose::VerifiedRest && it.at > it.range.start) {
            // That mirror may trickle, and the other clients cannot read from it. Theirs may recover meanwhile.
            self.retry_at.get_or_insert(now + timeouts::FAILED_SOURCE);
        }
    }

    /// Returns the later clients' mirrors from which the rest of the file can be requested.
    pub(super) fn mirrors_for_rests(&self) -> Vec<Source> {
        let is_unused = |mirror: &Source| !self.running_rests().any(|source| source == *mirror);
        let room = VERIFIED_RESTS_MAX.saturating_sub(self.running_rests().count());
        self.mirrors_with_role(MirrorRole::OtherClients).filter(is_unused).take(room).collect()
    }

    /// Returns whether the server of `mirror` is already sending the rest for a later client.
    pub(super) fn is_sending_rest(&self, mirror: Source) -> bool {
        self.running_rests().any(|source| self.id_of(source) == self.id_of(mirror))
    }

    fn running_rests(&self) -> impl Iterator<Item = Source> {
        self.transfers.iter().filter(|it| it.purpose == Purpose::VerifiedRest).map(|transfer| transfer.source)
    }

    fn request_rests_from_all_clients_mirrors(&mut self, now: Instant) {
        for mirror in self.mirrors_for_rests() {
            self.request_rest(now, mirror, 0);
        }
    }

    /// Requests the rest from a later client's `mirror`, because the download has only `faulty_rate`.
    pub(super) fn request_rest(&mut self, now: Instant, mirror: Source, faulty_rate: u64) {
        let front = self.front().unwrap_or(0);
        self.open_second_attempt(now, mirror, front..u64::MAX, Purpose::VerifiedRest);
        if let Some(transfer) = self.transfers.last_mut() {
            transfer.race = Some(RestRace { faulty_rate, sampled_at: now, front, offset: front });
        }
    }

    /// Cancels each rest that the download has kept up with since its recovery, because both would cross the uplink.
    fn cancel_needless_rests(&mut self, now: Instant, comparison: &mut SourceComparison) {
        let front = self.front().unwrap_or(0);
        let lead = deciding_lead(self.remaining_bytes().unwrap_or(front));
        let mut cancelled = Vec::new();
        self.transfers.retain_mut(|transfer| {
            // After silence, a rest loses like a further attempt. It needs no measurement, because nobody has read ahead.
            let was_silent = transfer.race.is_some_and(|race| race.faulty_rate == 0);
            if was_silent && front >= transfer.range.start.saturating_add(lead) && transfer.at <= front {
                cancelled.push(transfer.source);
                return false;
            }

            let Some(race) = transfer.race.filter(|race| now.since(race.sampled_at) >= SAMPLE_TIME) else {
                return true;
            };
            transfer.race = Some(RestRace { sampled_at: now, front, offset: transfer.at, ..race });

            let bytes = front.saturating_sub(race.front);
            let rate = rate_of(bytes, now.since(race.sampled_at));
            let keeps_up = is_much_faster(rate, race.faulty_rate) && !is_much_faster(transfer.at - race.offset, bytes);
            // The clients that have read ahead must not wait long for the download to catch up.
            let is_needless = keeps_up && transfer.at.saturating_sub(front) <= bytes_in(timeouts::DEADLINE, rate);
            if is_needless {
                cancelled.push(transfer.source);
            }
            !is_needless
        });

        // A rate that was measured during the fault would start the same transfer again.
        for source in cancelled.into_iter().filter_map(|source| self.id_of(source)) {
            comparison.record_silence(now, source);
        }
    }
}
