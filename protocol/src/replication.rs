//! Replicates popular objects. Nodes report their request counts (the demand) to the node that coordinates each key.
//! That coordinator decides for the whole site, and prefers nodes with free disk space and low load. A full cache is
//! normal, and only the receiver's store knows what a copy may displace there.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::message::{Message, ObjectRequestCount, REQUEST_COUNTS_PER_MESSAGE_MAX};
use crate::outbox::Outbox;
use crate::popularity::{COUNTER_UNITS_PER_REQUEST, OBJECT_COUNTER_HALF_LIFE, RequestCounters};
use crate::time::Instant;
use crate::wire::BoundedVec;

/// The maximum number of objects whose request counts a node tracks or reports.
const OBJECT_REQUEST_COUNTERS_MAX: usize = 8192;
/// The interval at which a node reports each object's request count to the node that decides on that object's
/// replication.
const REQUEST_COUNT_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// An object is copied to a second node when its decaying request count reaches this value. Twenty requests spread over
/// a minute decay to a count of about fourteen, which is enough.
const REQUESTS_FOR_SECOND_COPY_MIN: u32 = 12 * COUNTER_UNITS_PER_REQUEST;
/// Each further copy of an object requires this many times as many requests as the previous copy.
const REQUEST_MULTIPLIER_PER_EXTRA_COPY: u32 = 10;
/// If a node that was asked to copy a popular object has not done so within this time, the copy can be requested again.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);
/// After a node has copied a popular object, no further copy of the object is requested for this long, so that the new
/// copy has time to appear in the node's advertised inventory.
const COPY_PROPAGATION_DELAY: Duration = Duration::from_secs(5);
/// After a node refuses to copy an object, it is not asked to copy that object again for this long. The pause doubles
/// with each further refusal.
const REFUSED_COPY_PAUSE_MIN: Duration = Duration::from_secs(10);
/// The longest pause before a node with free space that has refused to copy an object is asked again.
const REFUSED_COPY_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause after a refusal by a full node, which would only refuse again. It outlasts the popularity of an update.
const FULL_NODE_REFUSAL_PAUSE: Duration = Duration::from_secs(3600);
/// Free space is compared in steps of this size (of 255), so that load decides between nodes with a similar amount. A
/// node with less than one step counts as full.
const FREE_SPACE_STEP: u8 = 32;
/// The maximum number of popular objects that this node has asked other nodes to copy, and whose copying has not
/// finished yet.
const PENDING_COPIES_MAX: usize = 8;
/// Once per second, a node checks whether the most requested objects need more copies. This is the maximum number of
/// objects that it checks each time.
const OBJECTS_CHECKED_PER_ROUND_MAX: usize = 512;

/// The state for replicating popular objects: this node's request counts, the request counts that nodes have reported
/// to this node, and the unfinished copies that this node has requested.
#[derive(Clone, Debug)]
pub(crate) struct Replication {
    copies_max: usize,
    /// How often this node's clients have requested each object.
    local: RequestCounters<Key>,
    /// For each object, the requests from this node's clients that have not yet been reported to the node that decides
    /// on the object's replication.
    unreported: BTreeMap<Key, u32>,
    /// For each key, the coordinator to which this node last reported the key's request count. If the key's coordinator
    /// changes, the new coordinator gets the total count instead of the increment.
    reported_to: BTreeMap<Key, NodeId>,
    report_at: Instant,
    site_wide: RequestCounters<Key>,
    /// The nodes whose clients have requested each key since the last round of planning. Those that lack the object are
    /// downloading it, so a copy on one of them needs no further transfer.
    recent_requesters: BTreeSet<(Key, NodeId)>,
    /// For each object that this node has asked another node to copy, that other node and the time at which the request
    /// expires.
    pending_copies: BTreeMap<Key, (NodeId, Instant)>,
    /// The copy requests that nodes have recently refused. The map is bounded because at most `PENDING_COPIES_MAX`
    /// copies are requested per second.
    refusals: BTreeMap<(Key, NodeId), CopyRefusal>,
}

/// The period during which a node that has refused to copy an object is not asked to copy that object again.
#[derive(Clone, Copy, Debug)]
struct CopyRefusal {
    at: Instant,
    pause: Duration,
}

impl CopyRefusal {
    fn has_expired(&self, now: Instant, free_space: u8) -> bool {
        now.since(self.at) >= if free_space < FREE_SPACE_STEP { FULL_NODE_REFUSAL_PAUSE } else { self.pause }
    }
}

/// A node that has or could store a copy of an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicationCandidate {
    pub(crate) node: NodeId,
    pub(crate) load: u8,
    pub(crate) free_space: u8,
    pub(crate) has_copy: bool,
    /// Whether the node can accept a copy. A draining or unhealthy node cannot.
    pub(crate) accepts_copy: bool,
}

impl Replication {
    pub(crate) const fn new(copies_max: usize) -> Self {
        Self {
            copies_max,
            local: RequestCounters::new(OBJECT_REQUEST_COUNTERS_MAX, OBJECT_COUNTER_HALF_LIFE),
            unreported: BTreeMap::new(),
            reported_to: BTreeMap::new(),
            report_at: Instant::from_micros(0),
            site_wide: RequestCounters::new(OBJECT_REQUEST_COUNTERS_MAX, OBJECT_COUNTER_HALF_LIFE),
            recent_requesters: BTreeSet::new(),
            pending_copies: BTreeMap::new(),
            refusals: BTreeMap::new(),
        }
    }

    /// Records that this node's clients requested `key` this many times.
    pub(crate) fn record_requests(&mut self, now: Instant, key: Key, times: u32) {
        let increment = times.saturating_mul(COUNTER_UNITS_PER_REQUEST);
        self.local.add(now, key, increment);
        self.queue_request_count_report(now, key, increment);
    }

    /// Adds `increment` to the request count of `key` that has not been reported yet, and schedules a report.
    fn queue_request_count_report(&mut self, now: Instant, key: Key, increment: u32) {
        if self.unreported.is_empty() {
            self.report_at = now + REQUEST_COUNT_REPORT_INTERVAL;
        }
        if self.unreported.len() < OBJECT_REQUEST_COUNTERS_MAX || self.unreported.contains_key(&key) {
            let amount = self.unreported.entry(key).or_default();
            *amount = amount.saturating_add(increment);
        }
    }

    pub(crate) fn local_request_counters(&self) -> &RequestCounters<Key> {
        &self.local
    }

    /// Adds the request counts that a peer has reported to the site-wide counts.
    pub(crate) fn add_peer_request_counts(
        &mut self,
        now: Instant,
        from: NodeId,
        request_counts: &[ObjectRequestCount],
    ) {
        for demand in request_counts {
            if self.recent_requesters.len() < OBJECT_REQUEST_COUNTERS_MAX {
                self.recent_requesters.insert((demand.key, from));
            }
            // Cap the amount, because no node plausibly serves over 100,000 requests for one key between two reports.
            self.site_wide.add(now, demand.key, demand.amount.min(100_000 * COUNTER_UNITS_PER_REQUEST));
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        (!self.unreported.is_empty()).then_some(self.report_at)
    }

    /// Sends each key's unreported request count to the node that coordinates the key, if a report is due.
    pub(crate) fn report_request_counts(
        &mut self,
        now: Instant,
        own: NodeId,
        coordinator: impl Fn(Key) -> Option<NodeId>,
        out: &mut Outbox,
    ) {
        if self.unreported.is_empty() || now < self.report_at {
            return;
        }
        let mut reports: BTreeMap<NodeId, Vec<ObjectRequestCount>> = BTreeMap::new();
        for (key, increment) in core::mem::take(&mut self.unreported) {
            let Some(coordinator) = coordinator(key) else { continue };
            let before = self.reported_to.insert(key, coordinator);
            let amount =
                if before == Some(coordinator) { increment } else { self.local.amount(now, &key).max(increment) };
            reports.entry(coordinator).or_default().push(ObjectRequestCount { key, amount });
        }
        if self.reported_to.len() > OBJECT_REQUEST_COUNTERS_MAX {
            let local = &self.local;
            self.reported_to.retain(|key, _| local.amount(now, key) > COUNTER_UNITS_PER_REQUEST);
        }
        for (coordinator, request_counts) in reports {
            if coordinator == own {
                self.add_peer_request_counts(now, own, &request_counts);
                continue;
            }
            for chunk in request_counts.chunks(REQUEST_COUNTS_PER_MESSAGE_MAX) {
                out.send(coordinator, Message::RequestCounts(BoundedVec::truncated(chunk.iter().copied())));
            }
        }
    }

    /// Decides which popular keys that this node coordinates need another copy. Call this once a second. Returns the
    /// receiving node, key and source node of each copy.
    pub(crate) fn plan_popular_object_copies(
        &mut self,
        now: Instant,
        own: NodeId,
        is_coordinator: impl Fn(Key) -> bool,
        candidates: impl Fn(Key) -> Vec<ReplicationCandidate>,
    ) -> Vec<(NodeId, Key, NodeId)> {
        self.pending_copies.retain(|_, (_, until)| now < *until);
        self.refusals.retain(|_, refusal| now < refusal.at + FULL_NODE_REFUSAL_PAUSE);
        let mut copies = Vec::new();
        let requesters = core::mem::take(&mut self.recent_requesters);
        for (key, demand) in self.site_wide.most_requested(now, OBJECTS_CHECKED_PER_ROUND_MAX) {
            if demand < REQUESTS_FOR_SECOND_COPY_MIN || self.pending_copies.len() >= PENDING_COPIES_MAX {
                break;
            }
            if self.pending_copies.contains_key(&key) || !is_coordinator(key) {
                continue;
            }
            let mut candidates = candidates(key);
            for candidate in &mut candidates {
                let refusal = self.refusals.get(&(key, candidate.node));
                candidate.accepts_copy &= refusal.is_none_or(|it| it.has_expired(now, candidate.free_space));
            }
            let is_involved = |it: &ReplicationCandidate| it.has_copy || requesters.contains(&(key, it.node));
            let involved: Vec<_> = candidates.iter().copied().filter(is_involved).collect();
            let choose = |candidates| choose_copy_receiver_and_source(candidates, self.desired_copy_count(demand));
            if let Some((to, from)) = choose(&involved).or_else(|| choose(&candidates)) {
                self.pending_copies.insert(key, (to, now + COPY_TIMEOUT));
                copies.push((to, key, from));
            }
        }
        debug_assert!(copies.iter().all(|(to, _, from)| to != from), "{own:?} would have a node copy from itself");
        copies
    }

    /// Records whether the node `from` has copied the popular object `key` as requested. If it has not, another node
    /// can be asked at once.
    pub(crate) fn handle_copy_finished(&mut self, now: Instant, from: NodeId, key: Key, done: bool) {
        let Some((_, until)) = self.pending_copies.get_mut(&key).filter(|(to, _)| *to == from) else { return };
        let earlier = self.refusals.remove(&(key, from));
        if done {
            *until = now + COPY_PROPAGATION_DELAY;
        } else {
            self.pending_copies.remove(&key);
            let pause =
                earlier.map_or(REFUSED_COPY_PAUSE_MIN, |refusal| (refusal.pause * 2).min(REFUSED_COPY_PAUSE_MAX));
            self.refusals.insert((key, from), CopyRefusal { at: now, pause });
        }
    }

    /// Handles the departure of `node` from the site. The unfinished copies that were requested from it are dropped.
    /// Request counts that were reported to it are queued again, so that they reach the new coordinators of their keys.
    pub(crate) fn remove_departed_member(&mut self, now: Instant, node: NodeId) {
        self.pending_copies.retain(|_, (to, _)| *to != node);
        self.refusals.retain(|(_, refuser), _| *refuser != node);
        let keys_to_report: Vec<Key> =
            self.reported_to.iter().filter(|(_, coordinator)| **coordinator == node).map(|(key, _)| *key).collect();
        for key in keys_to_report {
            self.reported_to.remove(&key);
            if self.local.amount(now, &key) > 0 {
                self.queue_request_count_report(now, key, 0);
            }
        }
    }

    fn desired_copy_count(&self, demand: u32) -> usize {
        let mut desired_copies = 1;
        let mut threshold = REQUESTS_FOR_SECOND_COPY_MIN;
        while desired_copies < self.copies_max && demand >= threshold {
            desired_copies += 1;
            threshold = threshold.saturating_mul(REQUEST_MULTIPLIER_PER_EXTRA_COPY);
        }
        desired_copies
    }
}

/// Returns the receiver and the source for a new copy of an object that has fewer than `desired_copies` copies. The
/// receiver has the most free space, and the source has the lowest load.
pub(crate) fn choose_copy_receiver_and_source(
    candidates: &[ReplicationCandidate],
    desired_copies: usize,
) -> Option<(NodeId, NodeId)> {
    let holders = candidates.iter().filter(|candidate| candidate.has_copy);
    if holders.clone().count() >= desired_copies {
        return None;
    }
    let from = holders.min_by_key(|candidate| (candidate.load, candidate.node))?;
    let receivers = candidates.iter().filter(|candidate| !candidate.has_copy && candidate.accepts_copy);
    let to = receivers.min_by_key(|it| (Reverse(it.free_space / FREE_SPACE_STEP), it.load, it.node))?;
    Some((to.node, from.node))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([9; 16]);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn copy_candidate(number: u8, load: u8, free_space: u8, has_copy: bool) -> ReplicationCandidate {
        ReplicationCandidate { node: node(number), load, free_space, has_copy, accepts_copy: true }
    }

    fn instant_at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn emptiest_node_copies_from_least_loaded_holder() {
        let candidates = [
            copy_candidate(1, 90, 10, true),
            copy_candidate(2, 10, 10, true),
            copy_candidate(3, 0, 20, false),
            copy_candidate(4, 50, 200, false),
            copy_candidate(5, 20, 210, false),
        ];
        assert_eq!(choose_copy_receiver_and_source(&candidates, 3), Some((node(5), node(2))));
        assert_eq!(choose_copy_receiver_and_source(&candidates, 2), None);
        assert_eq!(choose_copy_receiver_and_source(&candidates[2..], 2), None, "no node has the object");
        assert_eq!(
            choose_copy_receiver_and_source(&[copy_candidate(1, 0, 0, true), copy_candidate(2, 0, 0, false)], 2),
            Some((node(2), node(1))),
            "a full node decides itself whether the copy fits"
        );
    }

    #[test]
    fn twenty_requests_within_a_minute_make_a_second_copy_and_five_do_not() {
        for (requests, expected) in [(20u64, 1), (5, 0)] {
            let mut replication = Replication::new(3);
            let mut out = Outbox::default();
            for request in 0..requests {
                let now = instant_at(request * 60_000 / requests);
                replication.record_requests(now, KEY, 1);
                replication.report_request_counts(
                    now + REQUEST_COUNT_REPORT_INTERVAL,
                    node(1),
                    |_| Some(node(1)),
                    &mut out,
                );
            }
            let candidates =
                [copy_candidate(1, 0, 100, true), copy_candidate(2, 0, 100, false), copy_candidate(3, 0, 100, false)];
            let copies =
                replication.plan_popular_object_copies(instant_at(62_000), node(1), |_| true, |_| candidates.to_vec());
            assert_eq!(copies.len(), expected, "{requests} requests");
            // No second copy request is made while the first has no response. After a node has refused to copy the
            // object, another node is asked.
            assert!(
                replication
                    .plan_popular_object_copies(instant_at(63_000), node(1), |_| true, |_| candidates.to_vec())
                    .is_empty()
            );
            replication.handle_copy_finished(instant_at(63_500), node(2), KEY, false);
            assert_eq!(
                replication
                    .plan_popular_object_copies(instant_at(64_000), node(1), |_| true, |_| candidates.to_vec())
                    .len(),
                expected
            );
        }
    }

    #[test]
    fn copy_goes_to_a_node_that_is_downloading_the_object() {
        let mut replication = Replication::new(2);
        let now = instant_at(0);
        let candidates =
            [copy_candidate(1, 0, 100, true), copy_candidate(2, 0, 250, false), copy_candidate(3, 0, 100, false)];
        let counts = [ObjectRequestCount { key: KEY, amount: REQUESTS_FOR_SECOND_COPY_MIN }];
        replication.add_peer_request_counts(now, node(3), &counts);
        let copies = replication.plan_popular_object_copies(now, node(1), |_| true, |_| candidates.to_vec());
        assert_eq!(copies, [(node(3), KEY, node(1))]);
    }

    #[test]
    fn refused_copy_is_requested_again_after_a_growing_pause_unless_the_node_is_full() {
        assert_eq!(seconds_of_refused_requests(100), [0, 10, 30, 70, 150, 310, 610, 910]);
        assert_eq!(seconds_of_refused_requests(3), [0]);
    }

    fn seconds_of_refused_requests(free_space: u8) -> Vec<u64> {
        let mut replication = Replication::new(2);
        let candidates = [copy_candidate(1, 0, 100, true), copy_candidate(2, 0, free_space, false)];
        let mut requested_at = Vec::new();
        for second in 0..1000 {
            let now = instant_at(second * 1000);
            replication.add_peer_request_counts(
                now,
                node(1),
                &[ObjectRequestCount { key: KEY, amount: REQUESTS_FOR_SECOND_COPY_MIN * 2 }],
            );
            for (to, key, _) in replication.plan_popular_object_copies(now, node(1), |_| true, |_| candidates.to_vec())
            {
                requested_at.push(second);
                replication.handle_copy_finished(now, to, key, false);
            }
        }
        replication.plan_popular_object_copies(instant_at(5_000_000), node(1), |_| false, |_| Vec::new());
        assert!(replication.refusals.is_empty());
        requested_at
    }

    #[test]
    fn new_coordinator_receives_the_total_request_count() {
        let mut replication = Replication::new(3);
        let mut out = Outbox::default();
        (0..10).for_each(|_| replication.record_requests(instant_at(0), KEY, 1));
        replication.report_request_counts(instant_at(2000), node(1), |_| Some(node(2)), &mut out);
        replication.record_requests(instant_at(2000), KEY, 1);
        replication.report_request_counts(instant_at(4000), node(1), |_| Some(node(3)), &mut out);
        assert_eq!(take_request_count_reports(&mut out), [(node(2), 10), (node(3), 10)]);
    }

    #[test]
    fn request_counts_are_reported_again_when_the_coordinator_leaves() {
        let mut replication = Replication::new(3);
        let mut out = Outbox::default();
        (0..10).for_each(|_| replication.record_requests(instant_at(0), KEY, 1));
        replication.report_request_counts(instant_at(2000), node(1), |_| Some(node(2)), &mut out);
        assert_eq!(take_request_count_reports(&mut out), [(node(2), 10)]);
        replication.remove_departed_member(instant_at(2000), node(4));
        assert_eq!(replication.deadline(), None, "the departed node had received no report");
        replication.remove_departed_member(instant_at(2000), node(2));
        replication.report_request_counts(replication.deadline().unwrap(), node(1), |_| Some(node(3)), &mut out);
        assert_eq!(take_request_count_reports(&mut out), [(node(3), 9)], "the demand has decayed slightly");
    }

    /// Takes the sent reports of client request counts from `out`, and returns the recipient and the first count of
    /// each report.
    fn take_request_count_reports(out: &mut Outbox) -> Vec<(NodeId, u32)> {
        let to_report = |(to, message)| match message {
            Message::RequestCounts(request_counts) => (to, request_counts[0].amount / COUNTER_UNITS_PER_REQUEST),
            other => panic!("{other:?}"),
        };
        out.take_messages().into_iter().map(to_report).collect()
    }
}
