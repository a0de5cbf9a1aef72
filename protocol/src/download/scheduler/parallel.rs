//! The transfers that run beside the one at the front: a further attempt at its mirror, a request to another source if it
//! is silent, the ranges of readers that are far ahead, and the shares of further holders.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use super::{Scheduler, Transfer};
use crate::comparison::{DECISION_INTERVAL, rate_of, time_for};
use crate::download::{
    AttemptDecision, Body, Circumstances, DownloadKind, Identity, MirrorRole, Progress, Purpose, Source, timeouts,
};
use crate::identity::NodeId;
use crate::time::Instant;
use crate::transfer::VERIFICATION_BLOCK_BYTES;

/// The maximum number of transfers for readers, and also of the other transfers that supply bytes.
const PARALLEL_TRANSFERS_MAX: usize = 4;

/// A reader's range gets its own request if it starts at least this many bytes beyond the front.
const READER_DISTANCE_BYTES_MIN: u64 = 1 << 20;

/// The maximum number of readers' ranges that wait for a request. Further readers wait for the front.
const WANTED_RANGES_MAX: usize = 256;

/// Another holder takes over half of a holder's range if that range would take longer than this.
const REMAINING_TIME_FOR_SPLIT_MIN: Duration = Duration::from_secs(1);

/// Measures the rate of one transfer over a [`DECISION_INTERVAL`].
#[derive(Debug)]
pub(super) struct RateWindow {
    started_at: Instant,
    bytes: u64,
    /// The rate of the last complete window, in bytes per second.
    last_rate: Option<u64>,
}

impl RateWindow {
    pub(super) const fn starting_at(now: Instant) -> Self {
        Self { started_at: now, bytes: 0, last_rate: None }
    }

    pub(super) const fn record(&mut self, bytes: u64) {
        self.bytes += bytes;
    }

    /// Closes the window if it is complete, and returns when the current one ends.
    fn advance(&mut self, now: Instant) -> Instant {
        let elapsed = now.since(self.started_at);
        if elapsed >= DECISION_INTERVAL {
            *self = Self { last_rate: Some(rate_of(self.bytes, elapsed)), ..Self::starting_at(now) };
        }
        self.started_at + DECISION_INTERVAL
    }
}

impl Scheduler {
    pub(super) fn open_parallel_transfers(&mut self, now: Instant, circumstances: &Circumstances) {
        for transfer in &mut self.transfers {
            if transfer.is_from_holder() {
                self.deadline = self.deadline.min(transfer.rate.advance(now));
            }
            if circumstances.is_queued && transfer.body.is_none() && transfer.source.peer().is_none() {
                transfer.heard_at = now;
            }
        }

        // A body with neither a length nor a validator may be a live stream, whose pauses are normal.
        let has_length = self.missing_bytes().is_some();
        let is_file = has_length || self.properties.identity != Identity::Unknown;
        if !is_file || self.at_front().any(|transfer| transfer.body == Some(Body::Assembled)) {
            return;
        }
        if has_length {
            self.request_wanted_ranges(now);
        }

        // The tracker chooses among the peers for a follower.
        if self.search.predecessor().is_some() {
            return;
        }
        let others = self.transfers.iter().filter(|it| matches!(it.purpose, Purpose::Front | Purpose::Share)).count();
        let is_silent = self.is_front_silent(now, circumstances);
        self.review_attempts(now, is_silent, circumstances);
        if is_silent && let Some((source, range)) = self.request_to_other_source(circumstances) {
            match source {
                Source::Peer(_) => self.open(now, source, range, Purpose::Share),
                Source::Mirror(_) => self.open_second_attempt(now, source, range, Purpose::Front),
            };
        } else if has_length && others < PARALLEL_TRANSFERS_MAX {
            self.split_slow_holders_range(now, circumstances);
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
            Source::Peer(_) => Source::Peer(self.further_holder(circumstances)?),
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
            let is_asked = self.at_front().any(|transfer| transfer.source == source) || self.is_sending_rest(source);
            let is_permitted = self.mirrors[*index].1 == MirrorRole::Own || !self.properties.is_behind_proxy;
            !is_asked && is_permitted && self.is_candidate(source)
        };
        let others = (1..count).map(|step| (silent + step) % count).filter(is_usable);
        others.min_by_key(|index| self.mirrors[*index].1 != MirrorRole::Own).map(Source::Mirror)
    }

    /// Returns the best holder to read from beside the present ones. A holder on this node's wireless channel never joins
    /// a wired one: if the channel is what slows the download, its bytes would only cross that channel twice.
    fn further_holder(&self, circumstances: &Circumstances) -> Option<NodeId> {
        let shares_channel = |peer| circumstances.holders.sources.iter().any(|it| it.peer == peer && it.shares_channel);
        let has_wired_holder = !self.transfers.iter().filter_map(|it| it.source.peer()).all(shares_channel);
        self.idle_holders(circumstances).find(|peer| !(has_wired_holder && shares_channel(*peer)))
    }

    /// Returns whether a response that starts at `at` is worth the bytes that it repeats.
    pub(super) fn is_start_acceptable(&self, transfer: &Transfer, at: u64) -> bool {
        let repeated = transfer.range.start.saturating_sub(at);
        match transfer.purpose {
            // A silent transfer that recovers ends its second attempt, so only a dead one costs the repeated bytes.
            Purpose::Front | Purpose::Trial | Purpose::VerifiedRest => true,
            Purpose::Reader | Purpose::Share => repeated == 0,
            Purpose::Replacement => repeated <= self.repeated_bytes_worth_a_change(),
        }
    }

    pub(super) fn queue_wanted_range(&mut self, now: Instant, range: Range<u64>) {
        let is_worthwhile = self.is_worth_own_request(range.start);
        if let Some(wanted) = self.wanted.as_mut().filter(|wanted| is_worthwhile && wanted.len() < WANTED_RANGES_MAX)
            && !wanted.iter().any(|known| known.contains(&range.start))
        {
            wanted.push_back(range);
            self.deadline = now;
        }
    }

    fn is_worth_own_request(&self, offset: u64) -> bool {
        let is_near = |start: u64| (start..start.saturating_add(READER_DISTANCE_BYTES_MIN)).contains(&offset);
        let will_deliver =
            |it: &Transfer| it.range.contains(&offset) && (it.purpose == Purpose::Reader || is_near(it.range.start));
        self.missing.iter().any(|gap| gap.contains(&offset))
            && !self.front().is_some_and(is_near)
            && !self.transfers.iter().any(|transfer| transfer.supplies() && will_deliver(transfer))
    }

    fn request_wanted_ranges(&mut self, now: Instant) {
        // Nothing watches the speed of a reader's range, so an untrusted peer could hold it up for ever.
        let source = match self.source {
            Some(Source::Peer(_)) if self.properties.trusts_peers => self.source,
            Some(_) if self.properties.identity != Identity::Unknown => self.current_mirror(),
            _ => None,
        };
        while let Some(source) = source
            && self.transfers.iter().filter(|it| it.purpose == Purpose::Reader).count() < PARALLEL_TRANSFERS_MAX
            && let Some(range) = self.wanted.as_mut().and_then(|wanted| wanted.pop_front())
        {
            let gap = self.missing.iter().find(|gap| gap.contains(&range.start));
            if let Some(gap) = gap
                && !range.is_empty()
                && self.is_worth_own_request(range.start)
            {
                self.open(now, source, self.up_to_next_transfer(range.start..range.end.min(gap.end)), Purpose::Reader);
            }
        }
    }

    /// The client of a stream and the next node of a chain need the bytes in order.
    pub(super) fn may_split(&self, circumstances: &Circumstances) -> bool {
        self.properties.kind == DownloadKind::Shared && !circumstances.has_peer_readers
    }

    /// Gives an idle holder a range that nobody is sending, or else half of the range that would take longest.
    fn split_slow_holders_range(&mut self, now: Instant, circumstances: &Circumstances) {
        let may_split = self.may_split(circumstances);
        let remaining_times = self.transfers.iter().enumerate().filter_map(|(index, transfer)| {
            let bytes = transfer.range.end - transfer.range.start;
            let can_split = transfer.supplies() && transfer.is_from_holder() && bytes > 2 * VERIFICATION_BLOCK_BYTES;
            if !can_split {
                return None;
            }
            Some((time_for(bytes, transfer.rate.last_rate?), index))
        });
        let slowest = remaining_times.max().filter(|(time, _)| may_split && *time > REMAINING_TIME_FOR_SPLIT_MIN);
        let Some((_, index)) = slowest else { return };
        let Some(peer) = self.further_holder(circumstances) else { return };
        let range = self.first_unrequested_range().unwrap_or_else(|| {
            let slow = &mut self.transfers[index];
            let middle = slow.range.start.midpoint(slow.range.end).next_multiple_of(VERIFICATION_BLOCK_BYTES);
            slow.rate = RateWindow::starting_at(now);
            middle..core::mem::replace(&mut slow.range.end, middle)
        });
        // A reader's range may already have delivered the start of the second half.
        if let Some(gap) = self.missing.iter().find(|gap| gap.end > range.start && gap.start < range.end) {
            self.open(now, Source::Peer(peer), gap.start.max(range.start)..gap.end.min(range.end), Purpose::Share);
            self.deadline = now;
        }
    }

    fn first_unrequested_range(&self) -> Option<Range<u64>> {
        self.missing.iter().find_map(|gap| {
            let mut start = gap.start;
            while let Some(transfer) = self.transfers.iter().find(|it| it.supplies() && it.range.contains(&start)) {
                start = transfer.range.end;
            }
            (start < gap.end).then(|| self.up_to_next_transfer(start..gap.end))
        })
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
