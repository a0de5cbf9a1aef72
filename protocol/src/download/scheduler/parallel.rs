//! The transfers that run beside the one at the front: a further attempt at its mirror, and a request to another source if
//! it is silent.

use alloc::vec::Vec;
use core::ops::Range;

use super::{Scheduler, Transfer};
use crate::download::{
    AttemptDecision, Body, Circumstances, Identity, MirrorRole, Progress, Purpose, Source, timeouts,
};
use crate::identity::NodeId;
use crate::time::Instant;

/// The maximum number of sources that are asked for the same bytes while all of them are silent.
const PARALLEL_TRANSFERS_MAX: usize = 4;

impl Scheduler {
    pub(super) fn open_parallel_transfers(&mut self, now: Instant, circumstances: &Circumstances) {
        for transfer in &mut self.transfers {
            if circumstances.is_queued && transfer.body.is_none() && transfer.source.peer().is_none() {
                transfer.heard_at = now;
            }
        }

        // A body with neither a length nor a validator may be a live stream, whose pauses are normal.
        let is_file = self.missing_bytes().is_some() || self.properties.identity != Identity::Unknown;
        if !is_file || self.at_front().any(|transfer| transfer.body == Some(Body::Assembled)) {
            return;
        }

        // The tracker chooses among the peers for a follower.
        if self.search.predecessor().is_some() {
            return;
        }
        let is_silent = self.is_front_silent(now, circumstances);
        self.review_attempts(now, is_silent, circumstances);
        if is_silent && let Some((source, range)) = self.request_to_other_source(circumstances) {
            match source {
                Source::Peer(_) => self.open(now, source, range, Purpose::Backup),
                Source::Mirror(_) => self.open_second_attempt(now, source, range, Purpose::Front),
            };
        }
    }

    /// Returns whether all transfers at the front are silent.
    fn is_front_silent(&mut self, now: Instant, circumstances: &Circumstances) -> bool {
        let latest = |latest: Instant, transfer| Some(latest.max(silent_from(transfer, circumstances)?));
        let Some(silent_from) = self.at_front().try_fold(Instant::default(), latest) else { return false };
        if now < silent_from {
            self.poll_again_at(silent_from);
        }
        now >= silent_from
    }

    /// Describes the transfers from the mirror at the front to [`crate::download::Attempts`], and carries out its decision.
    fn review_attempts(&mut self, now: Instant, is_silent: bool, circumstances: &Circumstances) {
        for id in self.attempts.open().collect::<Vec<_>>() {
            match self.transfers.iter().find(|transfer| transfer.id.0 == id) {
                Some(transfer) if transfer.body.is_some() => self.attempts.record_position(id, transfer.at),
                Some(_) => {}
                None => self.attempts.end(id, false),
            }
        }
        let Some(oldest) = self.at_front().next().filter(|transfer| transfer.source.peer().is_none()) else { return };
        let id = oldest.id;
        let source = oldest.source;
        let range = oldest.range.clone();
        if self.attempts.open().next().is_none() {
            self.attempts.begin(id.0);
            self.deadline = now;
        }

        let progress = Progress {
            is_silent,
            front: self.front(),
            remaining_bytes: self.remaining_bytes(),
            is_self_limited: self.steering.is_self_limited,
        };
        let loser = match self.attempts.decide(now, &circumstances.clients, progress, self.next_id) {
            Some(AttemptDecision::Start { replaces, .. }) => {
                self.open_second_attempt(now, source, range, Purpose::Front);
                replaces
            }
            Some(AttemptDecision::Cancel(loser)) => Some(loser),
            None => None,
        };
        self.transfers.retain(|transfer| Some(transfer.id.0) != loser);
    }

    /// Returns the request that backs up the silent transfers at the front. A silent holder is backed up only by another
    /// holder, because a mirror would cost a copy on the uplink.
    fn request_to_other_source(&self, circumstances: &Circumstances) -> Option<(Source, Range<u64>)> {
        if self.at_front().count() >= PARALLEL_TRANSFERS_MAX {
            return None;
        }
        let oldest = self.at_front().next()?;
        let source = match oldest.source {
            Source::Peer(_) => Source::Peer(self.further_holders(circumstances).next()?),
            Source::Mirror(index) => self.mirror_after(index, oldest.body.is_some())?,
        };
        Some((source, oldest.range.clone()))
    }

    /// Returns the next mirror to ask while the one with the index `silent` sends nothing.
    fn mirror_after(&self, silent: usize, has_responded: bool) -> Option<Source> {
        // Without a digest, another mirror can have another build, so it is not asked while a response is open.
        if has_responded && self.properties.identity != Identity::Digest {
            return None;
        }
        let count = self.usable_mirror_count();
        let is_usable = |index: &usize| {
            let source = Source::Mirror(*index);
            let is_asked = self.at_front().any(|transfer| transfer.source == source);
            let is_permitted = self.mirrors[*index].1 == MirrorRole::Own || !self.properties.is_behind_proxy;
            !is_asked && is_permitted && self.is_candidate(source)
        };
        let others = (1..count).map(|step| (silent + step) % count).filter(is_usable);
        others.min_by_key(|index| self.mirrors[*index].1 != MirrorRole::Own).map(Source::Mirror)
    }

    /// Returns the holders to try beside the present ones, best first. A holder on this node's wireless channel never joins
    /// a wired one: if the channel is what slows the download, its bytes would only cross that channel twice.
    pub(super) fn further_holders(&self, circumstances: &Circumstances) -> impl Iterator<Item = NodeId> {
        let holders = &circumstances.holders.sources;
        let shares_channel = |peer| holders.iter().any(|it| it.peer == peer && it.shares_channel);
        let has_wired_holder = !self.transfers.iter().filter_map(|it| it.source.peer()).all(shares_channel);
        self.idle_holders(circumstances).filter(move |peer| !(has_wired_holder && shares_channel(*peer)))
    }

    /// Returns whether a response that starts at `at` is worth the bytes that it repeats.
    pub(super) fn is_start_acceptable(&self, transfer: &Transfer, at: u64) -> bool {
        let repeated = transfer.range.start.saturating_sub(at);
        match transfer.purpose {
            // A silent transfer that recovers ends its second attempt, so only a dead one costs the repeated bytes.
            Purpose::Front | Purpose::Trial => true,
            Purpose::Backup => repeated == 0,
            Purpose::Replacement => repeated <= self.repeated_bytes_worth_a_change(),
        }
    }
}

/// Returns when `transfer` counts as silent unless it delivers first, or `None` if no timer of the scheduler applies.
fn silent_from(transfer: &Transfer, circumstances: &Circumstances) -> Option<Instant> {
    let timeout = match (transfer.source, transfer.body) {
        (Source::Mirror(_), None) => timeouts::DEADLINE,
        (Source::Mirror(_), Some(_)) => return transfer.is_reported_silent.then_some(Instant::default()),
        (Source::Peer(peer), _) if transfer.is_from_holder() => {
            let holder = circumstances.holders.sources.iter().find(|holder| holder.peer == peer);
            holder.map_or(timeouts::PEER_SILENCE, |it| it.hedge_after)
        }
        // A relay pauses whenever its own source does. Its connection fails if the relay itself is gone.
        (Source::Peer(_), _) => return None,
    };
    Some(transfer.heard_at + timeout)
}
