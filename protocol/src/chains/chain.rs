//! The order of the nodes that download one file. Nodes that can send faster come first.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::cmp::{Ordering, Reverse};
use core::time::Duration;

use super::messages::{Assignment, ChainEvent, DownloadProgress, LeaderSource};
use super::relays::Relays;
use super::{REPORT_INTERVAL, SILENCE_TIMEOUT};
use crate::comparison::{TRIAL_SHARE_DIVISOR, bytes_in, is_clearly_faster};
use crate::identity::NodeId;
use crate::link::Link;
use crate::time::Instant;

mod sources;

/// The longest time for which a node is made to wait while a newcomer before it catches up.
const WAIT_FOR_NEWCOMER_MAX: Duration = Duration::from_secs(1);

/// A lead of this many bytes is negligible for any file, because as much can be in flight between two nodes.
pub(super) const IN_FLIGHT_BYTES: u64 = 128 * 1024;

/// A leader that downloads faster than it can relay is replaced if that repeats at most one part in this many of the
/// file.
const OUTPACING_LEAD_DIVISOR: u64 = 8;

/// A leader that sends slowly may be busy with its clients, and its successor just as busy. It is replaced without a
/// trial only if that repeats at most one part in this many of the file.
const SLOW_SENDER_LEAD_DIVISOR: u64 = 64;

/// How long a chain outlasts its last download. Machines that install the same packages request each of them at
/// slightly different times, and should still pass it on from one to the next.
const IDLE_CHAIN_TTL: Duration = Duration::from_secs(5);

/// The number of nodes that are remembered as having cached the file.
const FINISHED_NODES_MAX: usize = 4;

/// After this many of its sources have failed, a node is told to lead.
const FAILED_SOURCES_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Chain {
    pub(super) members: Vec<Member>,
    /// The link of the best source in the site but outside the chain: a holder, or a server that downloads for others.
    outside_source: Option<Link>,
    /// The nodes that have cached the file: those with the fastest links, and among them the newest first.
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
    /// The rate at which the predecessor could send, if the node reads from a shared source instead.
    pub(super) bypassed_rate: Option<u64>,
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

    /// Returns whether `other` needs longer than `time` to catch up with this node.
    fn is_ahead_by(&self, time: Duration, other: &Self, relays: &Relays) -> bool {
        let relay = relays.get(self.node);
        let rate = relay.best_rate.min(relays.get(other.node).expected_rate());
        relay.best_rate > 0
            && self.lead_over(other) > bytes_in(time, rate / relay.downloads.max(1)).max(IN_FLIGHT_BYTES)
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
        let divisor = if self.holds_back(other, relays) {
            OUTPACING_LEAD_DIVISOR
        } else if relays.get(self.node).demotion.is_some_and(|demotion| demotion.is_for_sending()) {
            SLOW_SENDER_LEAD_DIVISOR
        } else {
            TRIAL_SHARE_DIVISOR
        };
        own.saturating_sub(others) <= IN_FLIGHT_BYTES.max(self.progress.size / divisor)
    }

    /// Returns whether the node receives clearly faster than its link can relay, and `other` is a better relay. The
    /// rate that is assumed for a wireless link is no evidence.
    fn holds_back(&self, other: &Self, relays: &Relays) -> bool {
        let relay = relays.get(self.node);
        let exceeds_link = |rate| is_clearly_faster(rate, relay.link.send_rate);
        !relay.link.is_wireless
            && relay.rate.is_some_and(exceeds_link)
            && exceeds_link(relays.get(other.node).expected_rate())
    }

    /// Returns a sort key that puts the fastest relays first, and failed nodes last.
    fn standing(&self, relays: &Relays) -> impl Ord + use<> {
        (self.has_failed_a_reader, Reverse(relays.get(self.node).expected_rate()))
    }

    fn accepts_source(&self, node: NodeId) -> bool {
        node != self.node && self.failed_sources.len() < FAILED_SOURCES_MAX && !self.failed_sources.contains(&node)
    }
}

impl Chain {
    /// Creates the chain for the first report about a file.
    pub(super) fn new(now: Instant, event: ChainEvent, outside_source: Option<Link>) -> Self {
        // A node that already follows another comes from a tracker that has failed. The other nodes are about to
        // report too, and one of them already leads.
        let is_inherited = matches!(event, ChainEvent::Joined(Some(Assignment::Follow(_))));
        let settles_at = if is_inherited { now + 2 * REPORT_INTERVAL } else { now };
        Self {
            members: Vec::new(),
            outside_source,
            finished: VecDeque::new(),
            last_leader: None,
            empty_downloads: 0,
            settles_at,
            reported_at: now,
        }
    }

    /// Returns whether the first node leads. It may instead follow a node that has finished.
    pub(super) fn has_leader(&self) -> bool {
        self.members.first().is_some_and(Member::leads)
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
            return self.record_end(node, is_stored, relays);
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
                bypassed_rate: None,
                failed_sources,
                has_failed_a_reader: false,
                has_reported_progress: false,
                reported_at: now,
            };
            self.insert(member, WAIT_FOR_NEWCOMER_MAX, relays)
        });
        let member = &mut self.members[index];
        member.progress = progress;
        member.reported_at = now;
        match event {
            ChainEvent::Joined(assignment) => {
                member.assignment = assignment;
                let first = &self.members[0];
                let member = &self.members[index];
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
                let was_leader_slow =
                    relays.get(self.members[0].node).expected_rate() < relays.get(node).expected_rate();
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

    fn record_end(&mut self, node: NodeId, is_stored: bool, relays: &Relays) {
        self.members.retain(|member| member.node != node);
        if is_stored {
            self.last_leader.take_if(|leader| *leader == node);
            self.finished.push_front(node);
            self.finished.make_contiguous().sort_by_key(|node| Reverse(relays.get(*node).link.send_rate));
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
        let start = self.members.first().map(|first| relays.get(first.node).place).unwrap_or_default();
        let distance = |member: &Member| relays.get(member.node).place.distance_from(start);
        let standing = new.standing(relays);
        let own_distance = distance(&new);
        let stays_ahead = |member: &Member| match member.standing(relays).cmp(&standing) {
            Ordering::Less => true,
            Ordering::Equal => distance(member) <= own_distance || member.is_ahead_by(wait, &new, relays),
            Ordering::Greater => {
                relays.get(member.node).place == start && member.leads() && self.keeps_lead(member, &new, relays)
            }
        };
        let index = self.members.iter().rposition(stays_ahead).map_or(0, |index| index + 1);
        self.members.insert(index, new);
        index
    }

    /// Returns whether `leader` stays first although `faster` is the better relay. A change repeats bytes on the
    /// uplink unless the site has the file, and gains nothing while the uplink is slower than the leader's link.
    fn keeps_lead(&self, leader: &Member, faster: &Member, relays: &Relays) -> bool {
        let relay = relays.get(leader.node);
        let has_better_source = self.outside_source.is_some_and(|source| source.send_rate > relay.expected_rate());
        let is_fast_enough =
            relay.demotion.is_none() && relay.rate.is_some_and(|rate| is_clearly_faster(relay.link.send_rate, rate));
        !leader.has_failed_a_reader
            && !has_better_source
            && (is_fast_enough || !leader.can_hand_lead_to(faster, relays))
    }

    /// Lets a faster relay lead once the leader's link has turned out to be the limit. That is not yet visible if the
    /// faster node joins during the leader's slow start.
    pub(super) fn replace_outpacing_leader(&mut self, relays: &Relays) {
        if let [first, second, ..] = &self.members[..]
            && first.holds_back(second, relays)
            && !self.keeps_lead(first, second, relays)
        {
            self.rearrange(Duration::ZERO, relays);
        }
    }

    /// Sorts the nodes again, after their positions or demotions have changed. No healthy node is made to wait for
    /// longer than `wait`.
    pub(super) fn rearrange(&mut self, wait: Duration, relays: &Relays) {
        for member in core::mem::take(&mut self.members) {
            self.insert(member, wait, relays);
        }
    }

    /// Returns whether `node` follows, and is clearly ahead of a node before it.
    pub(super) fn is_ahead_of_a_predecessor(&self, node: NodeId) -> bool {
        let Some((predecessors, [member, ..])) = self.index_of(node).map(|index| self.members.split_at(index)) else {
            return false;
        };
        !member.leads() && predecessors.iter().any(|other| member.lead_over(other) > IN_FLIGHT_BYTES)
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
