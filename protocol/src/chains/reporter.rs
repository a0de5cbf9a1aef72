//! Reports this node's downloads to the tracker, and passes the tracker's assignments on. A node without downloads
//! sends nothing and has no timers.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use super::messages::{Assignment, ChainEvent, ChainPlan, ChainReport, DownloadProgress, ENTRIES_PER_MESSAGE_MAX};
use super::{CHAINED_DOWNLOADS_MAX, REPORT_INTERVAL, SILENCE_TIMEOUT, SURVEY_PING_TIMEOUT};
use crate::comparison::rate_of;
use crate::identity::{Key, NodeId};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::time::Instant;
use crate::wire::BoundedVec;

/// A download that gets no assignment within this time leads. The tracker relays files too, so its responses can wait
/// in a full queue.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the next candidate replaces a tracker that has not responded.
const SILENT_TRACKER_SKIP_PERIOD: Duration = Duration::from_secs(10);

/// The number of report intervals over which the node's rate is measured.
const RATE_WINDOW_INTERVALS: usize = 3;

/// A download ignores the tracker after this many assignments, so that a faulty tracker cannot keep it from finishing.
///
/// All assignments within one [`REPORT_INTERVAL`] count as one. A node that requests a file early gets a new predecessor
/// whenever another node joins just before it, which can happen once for each node of the site.
const ASSIGNMENTS_PER_DOWNLOAD_MAX: u32 = 64;

/// The number of assignments that taking the lead counts as. A node that has to do so twice stays outside the chain.
const ASSIGNMENTS_PER_TAKEOVER: u32 = ASSIGNMENTS_PER_DOWNLOAD_MAX / 2;

/// The number of assignments that a takeover counts as if the tracker has proposed it, which is no sign of a fault.
const ASSIGNMENTS_PER_INVITED_TAKEOVER: u32 = ASSIGNMENTS_PER_DOWNLOAD_MAX / 8;

/// The maximum number of later clients' mirrors that are recorded for one download.
const MIRRORS_MAX: usize = 8;

const LEAD: Assignment = Assignment::Lead { replaces: None };

/// An event of one of this node's downloads of a file with a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChainInput {
    /// A download is about to start. The response is an [`Output::Assigned`], and more can follow until the download
    /// ends. The caller must run at most [`CHAINED_DOWNLOADS_MAX`] such downloads, and only one for each key.
    Join {
        /// The key of the file's digest.
        key: Key,
        /// The file's size in bytes, if it is known.
        size: Option<u64>,
        /// The hash of the origin of the client's mirror.
        mirror: Option<Key>,
    },
    /// A later client of the download with the first key has named the mirror whose origin has the second as its hash.
    OtherMirror(Key, Key),
    /// The peer that the download was told to follow has failed. The response is an [`Output::Assigned`].
    SourceFailed(Key, NodeId),
    /// The download has stopped following, and reads from a source outside the chain.
    TookLead(Key),
    /// The download has ended in this state.
    Leave {
        /// The final state.
        progress: DownloadProgress,
        /// Whether the file is now in the cache.
        is_stored: bool,
    },
    /// The response to [`Output::MeasureProgress`].
    Progress(Vec<DownloadProgress>),
}

#[derive(Debug, Default)]
pub(crate) struct Reporter {
    downloads: BTreeMap<Key, OwnDownload>,
    tracker: Option<NodeId>,
    /// Whether the tracker must be chosen again before the next report, because the members may have changed.
    is_tracker_outdated: bool,
    /// When the tracker counts as silent, if it owes this node a response.
    response_due_at: Option<Instant>,
    skipped_until: BTreeMap<NodeId, Instant>,
    follows_until: Instant,
    may_compare: bool,

    events: Vec<(DownloadProgress, ChainEvent)>,
    rate: Option<u64>,
    is_report_due: bool,
    measure_at: Option<Instant>,
    received_bytes: u64,
    /// The value of `received_bytes` at the last measurements, oldest first.
    samples: VecDeque<(Instant, u64)>,
    survey_started_at: Option<Instant>,
    /// The peers that have responded to the survey, fastest first, with their round-trip times in microseconds.
    round_trips: Vec<(NodeId, u32)>,
}

#[derive(Debug)]
struct OwnDownload {
    mirror: Option<Key>,
    /// The hashes of the origins of the later clients' mirrors.
    other_mirrors: BTreeSet<Key>,
    progress: DownloadProgress,
    assignment: Option<Assignment>,
    assignment_count: u32,
    /// The earliest time at which a further assignment is counted.
    counts_assignment_at: Instant,
    /// The peer that has failed, while the download waits for another.
    failed_source: Option<NodeId>,
    /// When the download stops waiting for an assignment.
    gives_up_at: Option<Instant>,
    is_known_to_tracker: bool,
    /// Whether the tracker has invited the download to lead since its last takeover.
    is_invited: bool,
}

impl OwnDownload {
    fn assign(&mut self, assignment: Assignment, out: &mut Outbox) {
        let is_unchanged = match assignment {
            Assignment::Lead { .. } => self.leads(),
            Assignment::Follow(_) => self.assignment == Some(assignment),
        };
        if !is_unchanged {
            self.assignment = Some(assignment);
            self.failed_source = None;
            self.gives_up_at = None;
            out.push(Output::Assigned { key: self.progress.key, assignment });
        }
    }

    /// Combines the clients' mirrors into one value. The tracker only compares such values, and gives a node a turn if its
    /// value differs from the leader's.
    fn mirrors_hash(&self) -> Option<Key> {
        let number = |mirror: &Key| u128::from_le_bytes(mirror.0);
        let others = self.other_mirrors.iter().map(number).fold(0, |a, b| a ^ b);
        // The rotation keeps the first mirror distinct, because the node would lead from that one.
        Some(Key((number(&self.mirror?) ^ others.rotate_left(1)).to_le_bytes()))
    }

    const fn leads(&self) -> bool {
        matches!(self.assignment, Some(Assignment::Lead { .. }))
    }

    fn entry(&self, event: ChainEvent) -> (DownloadProgress, ChainEvent) {
        let source = if self.leads() { self.progress.source } else { None };
        (DownloadProgress { source, ..self.progress }, event)
    }
}

impl Reporter {
    pub(crate) fn handle(&mut self, now: Instant, input: ChainInput, out: &mut Outbox) {
        if self.downloads.values().any(|download| matches!(download.assignment, Some(Assignment::Follow(_)))) {
            self.follows_until = now + SILENCE_TIMEOUT;
        }
        match input {
            ChainInput::Join { key, size, mirror } => self.join(now, key, size, mirror, out),
            ChainInput::OtherMirror(key, mirror) => {
                if let Some(download) = self.downloads.get_mut(&key).filter(|it| it.other_mirrors.len() < MIRRORS_MAX) {
                    download.other_mirrors.insert(mirror);
                }
            }
            ChainInput::SourceFailed(key, peer) => self.report_failure(key, peer),
            ChainInput::TookLead(key) => {
                let Some(download) = self.downloads.get_mut(&key) else { return };
                download.assign(LEAD, out);
                let is_invited = core::mem::take(&mut download.is_invited);
                download.assignment_count +=
                    if is_invited { ASSIGNMENTS_PER_INVITED_TAKEOVER } else { ASSIGNMENTS_PER_TAKEOVER };
                download.progress.source = None;
                self.events.push(download.entry(ChainEvent::TookLead));
                self.is_report_due = true;
            }
            ChainInput::Leave { progress, is_stored } => {
                self.record_progress(progress);
                self.leave(progress.key, is_stored);
            }
            ChainInput::Progress(downloads) => self.measure(now, downloads),
        }
    }

    fn join(&mut self, now: Instant, key: Key, size: Option<u64>, mirror: Option<Key>, out: &mut Outbox) {
        if self.downloads.len() >= CHAINED_DOWNLOADS_MAX {
            return out.push(Output::Assigned { key, assignment: LEAD });
        }
        if self.measure_at.is_none() {
            self.measure_at = Some(now + REPORT_INTERVAL);
            self.is_tracker_outdated = true;
            self.samples = VecDeque::from([(now, self.received_bytes)]);
        }
        let download = OwnDownload {
            mirror,
            other_mirrors: BTreeSet::new(),
            progress: DownloadProgress { key, size: size.unwrap_or(0), received: 0, source: None },
            assignment: None,
            assignment_count: 0,
            counts_assignment_at: now,
            failed_source: None,
            gives_up_at: None,
            is_known_to_tracker: false,
            is_invited: false,
        };
        self.is_report_due = true;
        self.downloads.insert(key, download);
    }

    fn report_failure(&mut self, key: Key, peer: NodeId) {
        let download = self.downloads.get_mut(&key).filter(|it| it.assignment == Some(Assignment::Follow(peer)));
        let Some(download) = download else { return };
        download.assignment = None;
        download.failed_source = Some(peer);
        // Each failure can have cost a timeout, so only a few are tolerated.
        download.assignment_count += ASSIGNMENTS_PER_DOWNLOAD_MAX / 8;
        self.events.push(download.entry(ChainEvent::SourceFailed(peer)));
        self.is_report_due = true;
    }

    fn leave(&mut self, key: Key, is_stored: bool) {
        if let Some(download) = self.downloads.remove(&key).filter(|download| download.is_known_to_tracker) {
            self.events.push(download.entry(ChainEvent::Ended { is_stored }));
            // A node that has cached the file remains a valid source, so that news can wait for the next report.
            self.is_report_due |= !is_stored || self.downloads.is_empty();
        }
    }

    fn record_progress(&mut self, progress: DownloadProgress) {
        if let Some(download) = self.downloads.get_mut(&progress.key) {
            self.received_bytes += progress.received.saturating_sub(download.progress.received);
            download.progress = DownloadProgress { size: progress.size.max(download.progress.size), ..progress };
        }
    }

    fn measure(&mut self, now: Instant, downloads: Vec<DownloadProgress>) {
        downloads.into_iter().for_each(|progress| self.record_progress(progress));
        if self.downloads.is_empty() && self.samples.back().is_none_or(|(_, bytes)| *bytes == self.received_bytes) {
            self.measure_at = None;
            return;
        }
        self.samples.push_back((now, self.received_bytes));
        if self.samples.len() > RATE_WINDOW_INTERVALS {
            self.rate = self.samples.pop_front().map(|(at, bytes)| rate_of(self.received_bytes - bytes, now.since(at)));
        }
        self.events.retain(|(_, event)| *event != ChainEvent::Running);
        let known = self.downloads.values().filter(|download| download.is_known_to_tracker);
        self.events.extend(known.map(|download| download.entry(ChainEvent::Running)));
        self.is_report_due = true;
        self.is_tracker_outdated = true;
    }

    pub(crate) const fn is_report_due(&self) -> bool {
        self.is_report_due
    }

    /// Returns the tracker for the next report, or `None` if the caller must choose one.
    pub(crate) fn chosen_tracker(&self) -> Option<NodeId> {
        if self.is_tracker_outdated { None } else { self.tracker }
    }

    /// Returns whether `node` has recently failed to respond as the tracker.
    pub(crate) fn skips(&self, now: Instant, node: NodeId) -> bool {
        self.skipped_until.get(&node).is_some_and(|until| now < *until)
    }

    /// Returns whether this node follows another in any chain, or has only just stopped.
    pub(crate) fn is_following(&self, now: Instant) -> bool {
        now < self.follows_until
    }

    pub(crate) const fn may_compare(&self) -> bool {
        self.may_compare
    }

    /// Builds the report for `tracker`, which gets at least `response_time` to respond.
    pub(crate) fn take_report(&mut self, now: Instant, tracker: NodeId, response_time: Duration) -> ChainReport {
        if self.tracker.replace(tracker) != Some(tracker) {
            self.events.clear();
            self.response_due_at = None;
            self.downloads.values_mut().for_each(|download| download.is_known_to_tracker = false);
        }
        for download in self.downloads.values_mut() {
            if !core::mem::replace(&mut download.is_known_to_tracker, true) {
                self.events.push(download.entry(ChainEvent::Joined(download.assignment)));
            }
            if download.assignment.is_none() {
                download.gives_up_at.get_or_insert(now + ASSIGNMENT_TIMEOUT.max(response_time));
            }
        }
        self.response_due_at.get_or_insert(now + SILENCE_TIMEOUT.max(response_time));
        let events = BoundedVec::truncated(self.events.drain(..self.events.len().min(ENTRIES_PER_MESSAGE_MAX)));
        self.is_report_due = !self.events.is_empty();
        self.is_tracker_outdated = false;
        let round_trips =
            if self.survey_started_at.is_none() { core::mem::take(&mut self.round_trips) } else { Vec::new() };
        let longest = self.downloads.values().max_by_key(|it| it.progress.size.saturating_sub(it.progress.received));
        let mirror = longest.and_then(OwnDownload::mirrors_hash);
        ChainReport { events, rate: self.rate.take(), round_trips: BoundedVec::truncated(round_trips), mirror }
    }

    /// Carries out a plan, if it comes from this node's tracker. A peer that `is_usable` rejects counts as a failed
    /// source. Returns whether the caller must now ping the peers for a survey.
    pub(crate) fn handle_plan(
        &mut self,
        now: Instant,
        (from, plan): (NodeId, &ChainPlan),
        is_usable: impl Fn(NodeId) -> bool,
        out: &mut Outbox,
    ) -> bool {
        if self.tracker != Some(from) {
            return false;
        }
        self.response_due_at = None;
        self.may_compare = plan.may_compare;
        for &(key, assignment) in plan.assignments.iter() {
            let Some(download) = self.downloads.get_mut(&key) else { continue };
            if now >= download.counts_assignment_at {
                download.assignment_count += 1;
                download.counts_assignment_at = now + REPORT_INTERVAL;
            }
            if download.assignment_count > ASSIGNMENTS_PER_DOWNLOAD_MAX {
                download.assign(Assignment::Lead { replaces: download.failed_source }, out);
                self.leave(key, false);
                continue;
            }
            match assignment {
                Assignment::Follow(peer) if !is_usable(peer) => {
                    download.assignment = Some(assignment);
                    self.report_failure(key, peer);
                }
                _ => download.assign(assignment, out),
            }
        }
        if let Some((key, source)) = plan.invitation.filter(|(_, source)| source.peer().is_none_or(&is_usable)) {
            self.downloads.entry(key).and_modify(|download| download.is_invited = true);
            out.push(Output::InvitedToLead { key, source });
        }
        let starts_survey = plan.starts_survey && self.measure_at.is_some() && self.survey_started_at.is_none();
        if starts_survey {
            self.survey_started_at = Some(now);
            self.round_trips = Vec::new();
        }
        starts_survey
    }

    pub(crate) fn record_ping_response(&mut self, now: Instant, peer: NodeId) {
        if let Some(started_at) = self.survey_started_at
            && self.round_trips.iter().all(|(known, _)| *known != peer)
        {
            self.round_trips.push((peer, u32::try_from(now.since(started_at).as_micros()).unwrap_or(u32::MAX)));
        }
    }

    /// Starts over if `peer` is the tracker, because messages to and from it may have been lost.
    pub(crate) fn handle_peer_lost(&mut self, peer: NodeId) {
        if self.tracker.take_if(|tracker| *tracker == peer).is_some() {
            self.response_due_at = None;
            self.may_compare = false;
            self.is_report_due = !self.downloads.is_empty();
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let own = [self.measure_at, self.response_due_at, self.survey_started_at.map(|at| at + SURVEY_PING_TIMEOUT)];
        own.into_iter().chain(self.downloads.values().map(|download| download.gives_up_at)).flatten().min()
    }

    pub(crate) fn run_due_timers(&mut self, now: Instant, out: &mut Outbox) {
        if let Some(tracker) = self.tracker
            && self.response_due_at.is_some_and(|at| at <= now)
        {
            self.skipped_until.retain(|_, until| now < *until);
            self.skipped_until.insert(tracker, now + SILENT_TRACKER_SKIP_PERIOD);
            self.handle_peer_lost(tracker);
        }
        for download in self.downloads.values_mut().filter(|it| it.gives_up_at.is_some_and(|at| at <= now)) {
            download.assign(Assignment::Lead { replaces: download.failed_source }, out);
        }
        self.is_report_due |= self.survey_started_at.take_if(|at| now.since(*at) >= SURVEY_PING_TIMEOUT).is_some();
        if self.measure_at.is_some_and(|at| at <= now) {
            self.measure_at = Some(now + REPORT_INTERVAL);
            out.push(Output::MeasureProgress);
        }
    }
}
