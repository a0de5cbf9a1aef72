//! The set of a download's transfers. This file keeps a transfer at the front, and ends the transfers that are not
//! needed any more.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use super::retries::Retries;
use super::{
    Action, Attempts, Body, Circumstances, DownloadKind, DownloadProperties, Event, Failure, HeldLease, Identity,
    MirrorRole, Purpose, Restart, SearchStep, SiteRequest, Source, SourceSearch, TransferId, timeouts,
};
use crate::comparison::{DECISION_INTERVAL, SourceComparison};
use crate::identity::{Key, NodeId};
use crate::time::Instant;

mod parallel;
mod steering;
mod waiting_clients;

use steering::Steering;

/// After this many attempts have ended with wrong content, a download uses no more peers. One liar can cost an attempt
/// behind an honest relay, and another as the source itself.
const ATTEMPTS_WITH_PEERS_MAX: usize = 3;

/// The state machine that takes the decisions of one download.
///
/// The caller reports events and bytes, calls [`Self::poll`] whenever [`Self::deadline`] has come, and finally calls
/// [`Self::stop`]. All downloads of a node share one [`SourceComparison`].
#[derive(Debug)]
pub struct Scheduler {
    properties: DownloadProperties,
    /// The hash of each mirror's origin, and its role.
    mirrors: Vec<(Key, MirrorRole)>,
    /// The bytes that have not arrived. An unknown end is `u64::MAX`.
    missing: Range<u64>,
    transfers: Vec<Transfer>,
    next_id: u64,
    /// The source for the front, or `None` while the search for one is running.
    source: Option<Source>,
    search: SourceSearch,
    awaits_assignment: bool,
    awaits_lease: bool,
    retries: Retries,
    /// When the next request may go to a mirror, or `None` if the mirrors have been given up.
    retry_at: Option<Instant>,
    /// Whether the last failure suggests that the uplink is down.
    is_outage: bool,
    last_failure_at: Option<Instant>,
    /// The mirrors that have failed recently. The search remembers the peers.
    failed_mirrors: BTreeSet<usize>,
    /// The sources that are never used beside another, for example because they ignore ranges.
    not_for_parallel_use: BTreeSet<Source>,
    /// The sources of the bytes that have arrived since the last restart.
    suppliers: BTreeSet<Source>,
    /// The sources that have sent wrong content.
    wrong_content_sources: BTreeSet<Source>,
    restarts: usize,
    has_progressed: bool,
    /// When the front last advanced. After a wait that was not the source's fault, the next poll sets it.
    advanced_at: Option<Instant>,
    /// Whether the front has not advanced for so long that clients should turn to their own mirrors.
    is_stalled: bool,
    /// The later clients' mirrors that have proved much faster than the source.
    faster_mirrors: Vec<Source>,
    steering: Steering,
    /// The transfers at the front from the current mirror, by the numbers of their IDs.
    attempts: Attempts,
    actions: Vec<Action>,
    deadline: Instant,
}

#[derive(Debug)]
struct Transfer {
    id: TransferId,
    source: Source,
    purpose: Purpose,
    /// The bytes that the download still expects from this transfer.
    range: Range<u64>,
    /// The offset of the response's next byte. It is before `range` while the response repeats bytes.
    at: u64,
    /// `None` until the response has begun.
    body: Option<Body>,
    opened_at: Instant,
    heard_at: Instant,
    is_reported_silent: bool,
    has_delivered: bool,
    is_second_attempt: bool,
}

impl Transfer {
    /// Returns whether the download relies on this transfer for its range.
    const fn supplies(&self) -> bool {
        matches!(self.purpose, Purpose::Front | Purpose::Backup)
    }

    const fn is_from_holder(&self) -> bool {
        matches!(self.body, Some(Body::Peer { is_holder: true, .. })) || matches!(self.purpose, Purpose::Backup)
    }
}

impl Scheduler {
    /// Creates the scheduler for the `missing` rest of a file, which ends at `u64::MAX` if the file's length is unknown.
    /// The first request goes to `source`, if that is given.
    pub fn new(
        properties: DownloadProperties,
        search: SourceSearch,
        source: Option<Source>,
        missing: Range<u64>,
    ) -> Self {
        Self {
            properties,
            mirrors: Vec::new(),
            missing,
            transfers: Vec::new(),
            next_id: 0,
            source,
            search,
            awaits_assignment: false,
            awaits_lease: false,
            retries: Retries::default(),
            retry_at: Some(Instant::default()),
            is_outage: false,
            last_failure_at: None,
            failed_mirrors: BTreeSet::new(),
            not_for_parallel_use: BTreeSet::new(),
            suppliers: BTreeSet::new(),
            wrong_content_sources: BTreeSet::new(),
            restarts: 0,
            has_progressed: false,
            advanced_at: None,
            is_stalled: false,
            faster_mirrors: Vec::new(),
            steering: Steering::default(),
            attempts: Attempts::default(),
            actions: Vec::new(),
            deadline: Instant::default(),
        }
    }

    /// Adds a mirror whose origin has this hash, after the more preferred ones. The mirrors with the role
    /// [`MirrorRole::OtherClients`] must come last. The caller limits their number.
    pub fn add_mirror(&mut self, origin: Key, role: MirrorRole) {
        self.mirrors.push((origin, role));
    }

    /// Takes over a response from the source given to [`Self::new`], which starts at the first missing byte. Returns
    /// `None` if no byte is missing. No poll is due for a while, so a short download needs none.
    pub fn adopt(&mut self, now: Instant, body: Body, is_throttled: bool) -> Option<TransferId> {
        let id = self.open(now, self.source?, self.front()?..self.missing.end, Purpose::Front);
        self.actions.pop();
        self.transfers.last_mut()?.body = Some(body);
        self.steering.begin_interval(now, is_throttled);
        self.deadline = now + DECISION_INTERVAL;
        Some(id)
    }

    /// Records that nobody will check the digest, so that the source changes only if it fails.
    pub fn disregard_digest(&mut self) {
        if self.properties.identity == Identity::Digest {
            self.properties.identity = Identity::Unknown;
        }
    }

    /// Returns the offset of the first missing byte, or `None` if all bytes have arrived.
    pub fn front(&self) -> Option<u64> {
        (!self.missing.is_empty()).then_some(self.missing.start)
    }

    /// Returns the source that supplies the front or is about to, or `None` during a search.
    pub const fn source(&self) -> Option<Source> {
        self.source
    }

    /// Returns whether the download still needs this transfer.
    pub fn is_running(&self, id: TransferId) -> bool {
        self.index_of(id).is_some()
    }

    /// Returns whether a running transfer backs up a silent or slow one, and therefore needs a new connection.
    pub fn is_second_attempt(&self, id: TransferId) -> bool {
        self.index_of(id).is_some_and(|index| self.transfers[index].is_second_attempt)
    }

    /// Returns whether a running transfer challenges an older one from the same mirror, which must not be lost to a
    /// server with another version of the file.
    pub fn is_challenger(&self, id: TransferId) -> bool {
        self.attempts.open().nth(1) == Some(id.0)
    }

    /// Returns the source of a running transfer.
    pub fn source_of(&self, id: TransferId) -> Option<Source> {
        self.index_of(id).map(|index| self.transfers[index].source)
    }

    /// Returns when [`Self::poll`] is due. Any other call can bring that time forward.
    pub const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Records that the next `count` bytes of a response have arrived, and returns the range among them that is new.
    /// Any bytes before that range have arrived before, and must be equal. Returns `None` if all must be discarded.
    pub fn record_bytes(
        &mut self,
        now: Instant,
        id: TransferId,
        count: u64,
        comparison: &mut SourceComparison,
    ) -> Option<Range<u64>> {
        let index = self.index_of(id)?;
        let transfer = &mut self.transfers[index];
        transfer.at = transfer.at.saturating_add(count);
        transfer.heard_at = now;
        transfer.is_reported_silent = false;
        if !transfer.supplies() {
            if transfer.purpose == Purpose::Trial {
                self.record_trial_bytes(now, count, comparison);
            }
            return None;
        }
        let is_racing = self.attempts.open().count() > 1 && self.attempts.open().any(|attempt| attempt == id.0);
        if is_racing {
            self.deadline = now;
        }

        if self.missing.is_empty() || self.missing.start != transfer.range.start {
            return None;
        }
        let new = self.missing.start.min(transfer.at)..transfer.at.min(self.missing.end);
        self.has_progressed = true;
        if new.is_empty() {
            self.measure(now, count, comparison);
            return Some(new);
        }
        transfer.range.start = new.end;
        transfer.has_delivered = true;
        self.missing.start = new.end;
        let source = transfer.source;
        self.suppliers.insert(source);
        self.record_progress_at_front(now, source);
        if is_racing {
            // The rival stays open until the race is decided, and repeats these bytes.
            for rival in self.transfers.iter_mut().filter(|it| self.attempts.open().any(|attempt| attempt == it.id.0)) {
                rival.range.start = new.end;
            }
        }
        self.measure(now, count, comparison);
        self.end_overtaken_transfers(now);
        Some(new)
    }

    /// Returns the offset before which the bytes of a transfer are repeats. The caller can compare them before it
    /// reports them.
    pub fn first_new_offset(&self, id: TransferId) -> Option<u64> {
        self.transfers.iter().find(|transfer| transfer.id == id && transfer.supplies()).map(|it| it.range.start)
    }

    fn record_progress_at_front(&mut self, now: Instant, source: Source) {
        self.advanced_at = Some(now);
        if core::mem::take(&mut self.is_stalled) {
            self.deadline = now;
        }
        if source.peer().is_some() {
            // The relay has recovered before the mirror has responded.
            self.transfers.retain(|transfer| !(transfer.is_second_attempt && transfer.purpose == Purpose::Replacement));
        }
        self.use_source(source);
        self.search.begin_again();
        self.retries.record_progress();
        self.retry_at = Some(now);
        self.is_outage = false;
        if self.last_failure_at.take_if(|at| now.since(*at) >= timeouts::FAILED_SOURCE).is_some() {
            self.search.forget_failures();
            self.failed_mirrors.clear();
        }
    }

    fn use_source(&mut self, source: Source) {
        self.source = Some(source);
        if let Source::Mirror(index) = source {
            self.failed_mirrors.remove(&index);
            self.retries.position = index - self.wrong_content_sources.range(Source::Mirror(0)..source).count();
        }
    }

    /// Ends each transfer that has delivered its range, or whose next byte another transfer has delivered.
    fn end_overtaken_transfers(&mut self, now: Instant) {
        let front = self.front();
        let count = self.transfers.len();
        self.transfers.retain(|it| !it.supplies() || (!it.range.is_empty() && Some(it.range.start) == front));
        if self.transfers.len() < count {
            self.deadline = now;
        }
    }

    /// Records that this node has not read for `delay`, because it was waiting for its disk, its client or a rate
    /// limit. That time does not count against any source.
    pub fn record_own_delay(&mut self, delay: Duration) {
        self.transfers.iter_mut().for_each(|transfer| transfer.heard_at = transfer.heard_at + delay);
        self.steering.own_delay += delay;
        self.advanced_at = self.advanced_at.map(|at| at + delay);
    }

    /// Records an event.
    pub fn handle(&mut self, now: Instant, event: Event, comparison: &mut SourceComparison) {
        match event {
            Event::Opened(id, at, body) => self.handle_response(now, id, at, body, comparison),
            Event::Silent(id) => self.transfers.iter_mut().for_each(|it| it.is_reported_silent |= it.id == id),
            Event::Ended { transfer, is_end_of_file } => self.handle_end(now, transfer, is_end_of_file, comparison),
            Event::Failed(id, failure) => self.handle_failure(now, id, failure, comparison),
            Event::Assigned(assignment) => {
                self.awaits_assignment = false;
                if self.search.record_assignment(assignment) {
                    self.transfers.clear();
                    self.source = None;
                    // The silence of the former source must not count against the new one.
                    self.advanced_at = None;
                }
            }
            Event::LeaseResponse(peer) => {
                self.awaits_lease = false;
                self.search.record_lease_response(peer.map(|peer| (peer, self.search.key())));
            }
        }
        self.deadline = now;
    }

    fn handle_response(&mut self, now: Instant, id: TransferId, at: u64, body: Body, comparison: &SourceComparison) {
        let Some(index) = self.index_of(id) else { return };
        if !self.is_start_acceptable(&self.transfers[index], at) {
            let refused = self.transfers.remove(index);
            self.not_for_parallel_use.insert(refused.source);
            return;
        }
        let transfer = &mut self.transfers[index];
        transfer.at = at;
        transfer.body = Some(body);
        transfer.heard_at = now;
        match transfer.purpose {
            Purpose::Trial => self.record_trial_response(now, comparison),
            Purpose::Replacement => self.change_to_replacement(now, index),
            _ => {}
        }
    }

    fn handle_end(&mut self, now: Instant, id: TransferId, is_end_of_file: bool, comparison: &mut SourceComparison) {
        let Some(index) = self.index_of(id) else { return };
        let transfer = &self.transfers[index];
        let is_length_unknown = transfer.supplies() && self.missing_bytes().is_none();
        if is_end_of_file && is_length_unknown {
            self.missing.end = self.missing.start;
        } else if transfer.has_delivered {
            self.transfers.remove(index);
        } else {
            self.handle_failure(now, id, Failure::INTERRUPTED, comparison);
        }
    }

    fn handle_failure(&mut self, now: Instant, id: TransferId, failure: Failure, comparison: &mut SourceComparison) {
        let Some(index) = self.index_of(id) else { return };
        let Transfer { source, purpose, range, body, .. } = self.transfers.remove(index);
        self.attempts.end(id.0, true);
        match (purpose, source) {
            (Purpose::Trial, _) => return self.end_trial(now, comparison),
            (_, Source::Peer(peer)) => self.search.record_failure(peer, self.search.key()),
            (_, Source::Mirror(index)) => self.failed_mirrors.extend([index]),
        }
        self.last_failure_at = Some(now);
        if purpose == Purpose::Replacement {
            if let Some(source) = self.id_of(source) {
                comparison.record_silence(now, source);
            }
            return;
        }
        if self.front() != Some(range.start) || self.at_front().next().is_some() {
            return;
        }
        self.source = None;
        self.transfers.retain(|transfer| transfer.purpose != Purpose::Replacement);
        if let Source::Mirror(_) = source {
            let mirrors = self.usable_mirror_count();
            let delay = match self.properties.kind {
                DownloadKind::Stream => self.retries.delay_for_stream(mirrors),
                DownloadKind::Shared | DownloadKind::Replica => self.retries.delay_for_download(failure, mirrors),
            };
            self.retry_at = delay.map(|delay| now + delay);
            self.is_outage = failure.is_outage && body.is_none();
            self.search.begin_again();
        }
    }

    /// Takes the decisions that are due, and returns what the caller must do.
    pub fn poll(
        &mut self,
        now: Instant,
        circumstances: &Circumstances,
        comparison: &mut SourceComparison,
    ) -> Vec<Action> {
        self.deadline = now + DECISION_INTERVAL;
        let is_working = core::mem::take(&mut self.has_progressed) || circumstances.is_queued;
        if is_working && circumstances.lease != HeldLease::None {
            self.ask_site(SiteRequest::RenewLease);
        }
        let may_change_source = self.properties.kind != DownloadKind::Replica || circumstances.has_readers;
        self.leave_waiting_relay_of_stream(now, comparison);
        if !self.missing.is_empty() && self.at_front().next().is_none() {
            let is_out_of_retries = self.retry_at.is_none() && !self.is_outage;
            let is_hopeless = !may_change_source || is_out_of_retries;
            match self.source {
                None if is_hopeless => self.actions.push(Action::Fail),
                None => self.source = self.search_for_source(now, circumstances),
                Some(_) => {}
            }
            if let Some(source) = self.source {
                self.open(now, source, self.missing.clone(), Purpose::Front);
            }
        }
        if may_change_source {
            self.help_waiting_clients(now, circumstances, comparison);
            self.open_parallel_transfers(now, circumstances);
        }
        self.steer(now, circumstances, comparison);
        core::mem::take(&mut self.actions)
    }

    /// A relay whose own download has stalled keeps its connection alive for longer than a stream's client waits.
    fn leave_waiting_relay_of_stream(&mut self, now: Instant, comparison: &mut SourceComparison) {
        if self.properties.kind != DownloadKind::Stream {
            return;
        }
        let is_relay = |transfer: &Transfer| transfer.source.peer().is_some() && !transfer.is_from_holder();
        let stalled = self.at_front().find(|it| is_relay(it) && now.since(it.heard_at) >= timeouts::SILENT_MIRROR);
        if let Some(id) = stalled.map(|transfer| transfer.id) {
            self.handle_failure(now, id, Failure::INTERRUPTED, comparison);
        }
    }

    /// Advances the search, and returns the source if it has found one that may be requested now.
    fn search_for_source(&mut self, now: Instant, circumstances: &Circumstances) -> Option<Source> {
        if self.awaits_assignment || self.awaits_lease {
            return None;
        }
        // A stream has no lease, and therefore gets no route to another zone from the coordinator.
        let uses_far_holders = self.is_outage || self.properties.kind == DownloadKind::Stream;
        let far = circumstances.holders.far_sources.iter().filter(|_| uses_far_holders);
        let holders = circumstances.holders.sources.iter().chain(far).map(|holder| holder.peer);
        let key = self.search.key();
        let may_use_peers = self.restarts < ATTEMPTS_WITH_PEERS_MAX;
        let holders =
            holders.filter(|peer| may_use_peers && !self.wrong_content_sources.contains(&Source::Peer(*peer)));
        match self.search.next_step(holders.map(|peer| (peer, key)), circumstances.lease) {
            SearchStep::Peer(peer, _) => return Some(Source::Peer(peer)),
            SearchStep::Site(request) => {
                self.ask_site(request);
                self.deadline = now;
            }
            SearchStep::Upstream => match self.retry_at.zip(self.current_mirror()) {
                Some((at, mirror)) if at <= now => return Some(mirror),
                Some((at, _)) => self.poll_again_at(at),
                None => self.actions.push(Action::Fail),
            },
        }
        None
    }

    /// Ends all transfers. The download can continue afterwards, and then requests the rest from the same source.
    pub fn stop(&mut self, now: Instant, comparison: &mut SourceComparison) {
        self.transfers.clear();
        self.advanced_at = None;
        self.update_measurement(now, comparison);
        self.deadline = now;
    }

    /// Makes all bytes missing again, and moves on from the source that is to blame. `total` is the file's length, if
    /// that is known. Returns whether any source is worth another attempt.
    pub fn start_over(
        &mut self,
        now: Instant,
        reason: Restart,
        total: Option<u64>,
        comparison: &mut SourceComparison,
    ) -> bool {
        self.stop(now, comparison);
        self.missing = 0..total.unwrap_or(u64::MAX);
        self.restarts += 1;
        let source = self.source.take();
        // An honest predecessor starts over too, so it is still the right source.
        let is_excused = reason == Restart::Retracted && self.search.predecessor().is_some();
        if let Some(Source::Peer(peer)) = source
            && !is_excused
        {
            self.search.record_failure(peer, self.search.key());
        }
        let suppliers = core::mem::take(&mut self.suppliers);
        let mirrors = self.usable_mirror_count();
        let has_other_source = match reason {
            Restart::Retracted => true,
            Restart::WrongDigest { suspects_peer } => {
                self.wrong_content_sources
                    .extend(source.filter(|source| suppliers.len() == 1 || suspects_peer && source.peer().is_some()));
                // Several suppliers are not mixed again, so that the next attempt shows which is to blame. The download
                // must still be able to escape from an untrusted peer.
                self.not_for_parallel_use
                    .extend(suppliers.into_iter().filter(|source| !suspects_peer || source.peer().is_some()));
                let has_other_mirror = mirrors > 1 && self.current_mirror().is_some();
                // Other nodes may be reading from a member of a chain, and would each go upstream if it gave up.
                let must_serve_chain = suspects_peer && self.search.is_in_chain();
                (has_other_mirror || must_serve_chain) && self.restarts <= ATTEMPTS_WITH_PEERS_MAX + mirrors
            }
        };
        if self.restarts == ATTEMPTS_WITH_PEERS_MAX {
            self.search = SourceSearch::among_holders(self.search.key());
            self.awaits_assignment = false;
            self.ask_site(SiteRequest::AbandonPeers);
        }
        has_other_source
    }

    fn open(&mut self, now: Instant, source: Source, range: Range<u64>, purpose: Purpose) -> TransferId {
        let id = TransferId(self.next_id);
        self.next_id += 1;
        self.actions.push(Action::Open { transfer: id, source, range: range.clone(), purpose });
        self.transfers.push(Transfer {
            id,
            source,
            purpose,
            at: range.start,
            range,
            body: None,
            opened_at: now,
            heard_at: now,
            is_reported_silent: false,
            has_delivered: false,
            is_second_attempt: false,
        });
        id
    }

    fn open_second_attempt(&mut self, now: Instant, source: Source, range: Range<u64>, purpose: Purpose) -> TransferId {
        let id = self.open(now, source, range, purpose);
        if let Some(transfer) = self.transfers.last_mut() {
            transfer.is_second_attempt = true;
        }
        id
    }

    fn ask_site(&mut self, request: SiteRequest) {
        self.awaits_assignment |= matches!(request, SiteRequest::AwaitAssignment { .. });
        self.awaits_lease |= matches!(request, SiteRequest::RequestLease { .. });
        self.actions.push(Action::Site(request));
    }

    fn poll_again_at(&mut self, time: Instant) {
        self.deadline = self.deadline.min(time);
    }

    fn index_of(&self, id: TransferId) -> Option<usize> {
        self.transfers.iter().position(|transfer| transfer.id == id)
    }

    /// Returns the transfers that are to deliver the first missing byte, oldest first.
    fn at_front(&self) -> impl Iterator<Item = &Transfer> {
        self.transfers.iter().filter(|transfer| transfer.supplies() && Some(transfer.range.start) == self.front())
    }

    /// Returns the number of missing bytes, or `None` if the file's length is unknown.
    fn missing_bytes(&self) -> Option<u64> {
        (self.missing.end < u64::MAX).then(|| self.missing.end.saturating_sub(self.missing.start))
    }

    /// Returns the number of mirrors that may write to the file.
    fn usable_mirror_count(&self) -> usize {
        self.mirrors.iter().take_while(|(_, role)| *role != MirrorRole::OtherClients).count()
    }

    fn current_mirror(&self) -> Option<Source> {
        let mirrors = || {
            (0..self.usable_mirror_count()).map(Source::Mirror).filter(|it| !self.wrong_content_sources.contains(it))
        };
        mirrors().nth(self.retries.position.checked_rem(mirrors().count())?)
    }

    /// Returns whether `source` may get a request beside the one at the front.
    fn is_candidate(&self, source: Source) -> bool {
        let has_failed = match source {
            Source::Peer(peer) => self.search.has_failed(peer),
            Source::Mirror(index) => self.failed_mirrors.contains(&index),
        };
        !has_failed && !self.not_for_parallel_use.contains(&source) && !self.wrong_content_sources.contains(&source)
    }

    /// Returns the holders in this zone that are candidates and have no transfer, best first.
    fn idle_holders(&self, circumstances: &Circumstances) -> impl Iterator<Item = NodeId> {
        let holders = circumstances.holders.sources.iter().map(|holder| holder.peer);
        holders.filter(|peer| self.is_candidate(Source::Peer(*peer)) && self.is_idle(Source::Peer(*peer)))
    }

    fn is_idle(&self, source: Source) -> bool {
        self.transfers.iter().all(|transfer| transfer.source != source)
    }
}
