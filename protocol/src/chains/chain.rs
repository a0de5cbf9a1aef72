//! The order of the nodes that download one file, and the source of each. A node reads only from a node before it or
//! from one whose download has ended, so no cycle can form.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::cmp::{Ordering, Reverse};
use core::time::Duration;

use super::messages::{Assignment, ChainEvent, DownloadProgress, LeaderSource};
use super::relays::Relays;
use super::{REPORT_INTERVAL, SILENCE_TIMEOUT};
use crate::comparison::{TRIAL_SHARE_DIVISOR, bytes_in};
use crate::download::timeouts;
use crate::identity::NodeId;
use crate::time::Instant;

/// The longest time for which a node is made to wait while a newcomer before it catches up.
const WAIT_FOR_NEWCOMER_MAX: Duration = Duration::from_secs(1);

/// A lead of this many bytes is negligible for any file, because as much can be in flight between two nodes.
pub(super) const IN_FLIGHT_BYTES: u64 = 128 * 1024;

/// How long a chain outlasts its last download. Machines that install the same packages request each of them at
/// slightly different times, and should still pass it on from one to the next.
const IDLE_CHAIN_TTL: Duration = Duration::from_secs(5);

/// The number of nodes that are remembered as having cached the file.
const FINISHED_NODES_MAX: usize = 4;

/// After this many of its sources have failed, a node is told to lead.
const FAILED_SOURCES_MAX: usize = 4;

/// After this many downloads in a row have ended without a byte, all nodes are told to lead. The file is probably
/// missing, and the last node would otherwise learn that only after each of the others had asked upstream in turn.
const EMPTY_DOWNLOADS_MAX: u8 = 2;

#[derive(Debug)]
pub(super) struct Chain {
    pub(super) members: Vec<Member>,
    /// The nodes that have most recently cached the file, newest first.
    finished: VecDeque<NodeId>,
    /// The node that was last told to lead, unless it has cached the file.
    last_leader: Option<NodeId>,
    /// The number of downloads in a row that have ended while no node had a byte.
    empty_downloads: u8,
    /// No sources are assigned before this time.
    settles_at: Instant,
    reported_at: Instant,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) node: NodeId,
    pub(super) progress: DownloadProgress,
    /// What the node is doing, as far as the tracker knows. `None` means that it is waiting for an assignment.
    pub(super) assignment: Option<Assignment>,
    failed_sources: Vec<NodeId>,
    has_failed_a_reader: bool,
    has_reported_progress: bool,
    reported_at: Instant,
}

impl Member {
    pub(super) const fn leads(&self) -> bool {
        matches!(self.assignment, Some(Assignment::Lead { .. }))
    }

    pub(super) const fn remaining_bytes(&self) -> u64 {
        self.progress.size.saturating_sub(self.progress.received)
    }

    const fn lead_over(&self, other: &Self) -> u64 {
        self.progress.received.saturating_sub(other.progress.received)
    }

    /// Returns whether this node's lead over `other` took it longer than `time` to download.
    fn is_ahead_by(&self, time: Duration, other: &Self, relays: &Relays) -> bool {
        let relay = relays.get(self.node);
        let tolerated = bytes_in(time, relay.best_rate / relay.downloads.max(1)).max(IN_FLIGHT_BYTES);
        relay.best_rate > 0 && self.lead_over(other) > tolerated
    }

    /// Returns whether `other` can replace this node as the leader cheaply. A new leader downloads the former leader's
    /// lead a second time.
    pub(super) fn can_hand_lead_to(&self, other: &Self, relays: &Relays) -> bool {
        // A leader that has only just joined may already have received all of a small file.
        if !self.has_reported_progress && self.progress.size / TRIAL_SHARE_DIVISOR < IN_FLIGHT_BYTES {
            return false;
        }
        // The two nodes report at different times, so estimate how far each has come by the later report.
        let latest = self.reported_at.max(other.reported_at);
        let [own, others] = [self, other].map(|member| {
            let relay = relays.get(member.node);
            let rate = relay.rate.unwrap_or(0) / relay.downloads.max(1);
            member.progress.received.saturating_add(bytes_in(latest.since(member.reported_at), rate))
        });
        own.saturating_sub(others) <= IN_FLIGHT_BYTES.max(self.progress.size / TRIAL_SHARE_DIVISOR)
    }

    /// Returns a sort key that puts healthy nodes first, then slow readers and slow senders by their rates, and then
    /// failed nodes. A reader may have been slow only because of such a sender.
    fn standing(&self, relays: &Relays) -> impl Ord + use<> {
        (self.has_failed_a_reader, relays.get(self.node).demotion.map(|it| (it.is_for_sending, Reverse(it.rate))))
    }

    fn accepts_source(&self, node: NodeId) -> bool {
        node != self.node && self.failed_sources.len() < FAILED_SOURCES_MAX && !self.failed_sources.contains(&node)
    }
}

impl Chain {
    /// Creates the chain for the first report about a file.
    pub(super) fn new(now: Instant, event: ChainEvent) -> Self {
        // A node that already follows another comes from a tracker that has failed. The other nodes are about to
        // report too, and one of them already leads.
        let is_inherited = matches!(event, ChainEvent::Joined(Some(Assignment::Follow(_))));
        let settles_at = if is_inherited { now + 2 * REPORT_INTERVAL } else { now };
        Self {
            members: Vec::new(),
            finished: VecDeque::new(),
            last_leader: None,
            empty_downloads: 0,
            settles_at,
            reported_at: now,
        }
    }

    pub(super) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|member| member.node == node)
    }

    /// Applies one event from `node`'s report.
    pub(super) fn record(
        &mut self,
        now: Instant,
        node: NodeId,
        (progress, event): (DownloadProgress, ChainEvent),
        relays: &Relays,
    ) {
        self.reported_at = now;
        self.finished.retain(|finished| *finished != node);
        if let ChainEvent::Ended { is_stored } = event {
            let has_bytes = progress.received > 0
                || !self.finished.is_empty()
                || self.members.iter().any(|member| member.progress.received > 0);
            self.empty_downloads = if has_bytes { 0 } else { self.empty_downloads.saturating_add(1) };
            return self.record_end(node, is_stored);
        }
        if progress.received > 0 {
            self.empty_downloads = 0;
        }
        let index = self.index_of(node).unwrap_or_else(|| {
            let failed_sources = Vec::new();
            let member = Member {
                node,
                progress,
                assignment: None,
                failed_sources,
                has_failed_a_reader: false,
                has_reported_progress: false,
                reported_at: now,
            };
            self.insert(member, WAIT_FOR_NEWCOMER_MAX, relays)
        });
        let member = &mut self.members[index];
        (member.progress, member.reported_at) = (progress, now);
        match event {
            ChainEvent::Joined(assignment) => {
                member.assignment = assignment;
                let (first, member) = (&self.members[0], &self.members[index]);
                // The lease will direct a leader that has no source yet to the node that is using the uplink.
                let has_lease =
                    member.progress.source == Some(LeaderSource::Upstream) && first.progress.source.is_none();
                if member.leads() && (index == 0 || !first.leads() || has_lease || member.lead_over(first) > 0) {
                    self.last_leader = Some(node);
                    self.members[..=index].rotate_right(1);
                }
            }
            ChainEvent::TookLead => {
                // The new assignment overrides any that is still on its way to the node.
                member.assignment = None;
                self.finished.clear();
                let was_leader_slow = relays.get(self.members[0].node).demotion.is_some();
                self.members[..=index].rotate_right(1);
                if was_leader_slow {
                    self.rearrange(Duration::ZERO, relays);
                }
            }
            ChainEvent::SourceFailed(source) => self.record_failure(index, source, relays),
            ChainEvent::Running => member.has_reported_progress |= progress.received > 0,
            ChainEvent::Ended { .. } => {}
        }
        self.put_leaders_source_first();
    }

    fn record_end(&mut self, node: NodeId, is_stored: bool) {
        self.members.retain(|member| member.node != node);
        if is_stored {
            self.last_leader.take_if(|leader| *leader == node);
            self.finished.push_front(node);
            self.finished.truncate(FINISHED_NODES_MAX);
        }
    }

    fn record_failure(&mut self, reader: usize, source: NodeId, relays: &Relays) {
        let reader = &mut self.members[reader];
        // A node can discredit only the few sources that it was given.
        if reader.assignment.take() != Some(Assignment::Follow(source)) || !reader.accepts_source(source) {
            return;
        }
        reader.failed_sources.push(source);
        self.finished.retain(|finished| *finished != source);
        if let Some(index) = self.index_of(source) {
            let failed = Member { has_failed_a_reader: true, ..self.members.remove(index) };
            self.insert(failed, Duration::ZERO, relays);
        }
    }

    /// A download lease can direct the leader to a node that had started on its own, and that has since joined the
    /// chain. That node must lead, or the two would wait for each other.
    fn put_leaders_source_first(&mut self) {
        let source = self.members.first().filter(|first| first.leads()).and_then(|first| first.progress.source?.peer());
        if let Some(index) = source.and_then(|source| self.index_of(source))
            && !self.members[index].has_failed_a_reader
        {
            self.members[0].progress.source = None;
            self.members[..=index].rotate_right(1);
        }
    }

    /// Adds `new` at the end, and moves it forward to its place on the ring for as long as no node would have to wait
    /// for it for longer than `wait`. Returns its index.
    fn insert(&mut self, new: Member, wait: Duration, relays: &Relays) -> usize {
        let start = self.members.first().map_or(0, |first| relays.get(first.node).position);
        let distance = |member: &Member| relays.get(member.node).position.wrapping_sub(start);
        let (standing, own_distance) = (new.standing(relays), distance(&new));
        let stays_ahead = |member: &Member| match member.standing(relays).cmp(&standing) {
            Ordering::Less => true,
            Ordering::Equal => distance(member) <= own_distance || member.is_ahead_by(wait, &new, relays),
            Ordering::Greater => {
                distance(member) == 0
                    && member.leads()
                    && !member.has_failed_a_reader
                    && !member.can_hand_lead_to(&new, relays)
            }
        };
        let index = self.members.iter().rposition(stays_ahead).map_or(0, |index| index + 1);
        self.members.insert(index, new);
        index
    }

    /// Sorts the nodes again, after their positions or demotions have changed. No healthy node is made to wait for
    /// longer than `wait`.
    pub(super) fn rearrange(&mut self, wait: Duration, relays: &Relays) {
        for member in core::mem::take(&mut self.members) {
            self.insert(member, wait, relays);
        }
    }

    /// Gives each node its source, and returns the assignments that have changed. `is_crowded` tells whether several
    /// nodes are downloading. A lone node leads, so that it can read from several peers at once.
    pub(super) fn assign(&mut self, now: Instant, is_crowded: bool, relays: &Relays) -> Vec<(NodeId, Assignment)> {
        let mut changes = Vec::new();
        if now < self.settles_at {
            return changes;
        }
        for index in 0..self.members.len() {
            let Member { node, assignment: before, .. } = self.members[index];
            let assignment = match self.source_for(index, is_crowded, relays) {
                Some(source) => Assignment::Follow(source),
                None if self.members[index].leads() => continue,
                None if index > 0 => Assignment::Lead { replaces: None },
                None => Assignment::Lead { replaces: self.last_leader.replace(node).filter(|former| *former != node) },
            };
            if before != Some(assignment) {
                self.members[index].assignment = Some(assignment);
                changes.push((node, assignment));
            }
        }
        changes
    }

    fn source_for(&self, index: usize, is_crowded: bool, relays: &Relays) -> Option<NodeId> {
        if self.empty_downloads >= EMPTY_DOWNLOADS_MAX {
            return None;
        }
        let (member, predecessors) = (&self.members[index], &self.members[..index]);
        let is_healthy = |node: NodeId| !relays.is_doubtful_source(node, member.node);
        // A source whose download has ended still sends the rest. If it cannot, its reader reports that. A
        // demoted reader moves on, because it would take bandwidth from the nodes that have overtaken it.
        if let Some(Assignment::Follow(source)) = member.assignment
            && (predecessors.last().is_some_and(|it| it.node == source)
                || self.index_of(source).is_none() && is_healthy(source) && (index == 0 || is_healthy(member.node)))
        {
            return Some(source);
        }
        let is_usable = |source: &&Member| {
            member.assignment == Some(Assignment::Follow(source.node))
                || member.accepts_source(source.node) && !member.is_ahead_by(timeouts::CHAIN_REPAIR, source, relays)
        };
        let finished = || {
            let position = relays.get(member.node).position;
            let usable = self.finished.iter().copied().filter(|node| member.accepts_source(*node) && is_healthy(*node));
            usable.min_by_key(|node| position.wrapping_sub(relays.get(*node).position))
        };
        let running = predecessors.iter().rev().find(is_usable).map(|source| source.node);
        running
            .filter(|source| is_healthy(*source))
            .or_else(|| finished().filter(|_| is_crowded && !member.leads()))
            .or(running)
    }

    /// Returns each reader with its source, and the number of bytes that the source has but the reader lacks.
    pub(super) fn backlogs(&self) -> impl Iterator<Item = (NodeId, NodeId, u64)> {
        self.members.iter().enumerate().filter_map(|(index, reader)| {
            let Some(Assignment::Follow(source)) = reader.assignment else { return None };
            let bytes = match self.members[..index].iter().rfind(|member| member.node == source) {
                Some(source) => source.lead_over(reader),
                None => reader.remaining_bytes(),
            };
            Some((reader.node, source, bytes))
        })
    }

    /// Removes the nodes that have stopped reporting. Returns whether the chain is still needed.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        self.members.retain(|member| now.since(member.reported_at) < 2 * SILENCE_TIMEOUT);
        now.since(self.reported_at) < IDLE_CHAIN_TTL
    }
}
