//! Site-wide purges. One node issues a purge and all others apply it; nodes that are down apply it when they return.
//!
//! Each node remembers a purge for a limited time and sends it to every peer that connects. A purge carries its age, so
//! that objects revalidated after it was issued are kept. A purge cannot make a node cache or serve anything, so at
//! worst it causes an extra download.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;

use crate::identity::{Key, NodeId};
use crate::message::{Message, Purge, PurgeCause, PurgeTarget};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::time::Instant;

/// How long a purge is remembered. A node that is down for longer can still have the purged objects when it returns.
const PURGE_HISTORY_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The maximum number of remembered purges. The oldest are dropped first.
const REMEMBERED_PURGES_MAX: usize = 256;
/// The maximum number of remembered purges by URL prefix. This is lower than the limit for all purges, because a purge
/// by prefix is slow to apply.
const REMEMBERED_PREFIX_PURGES_MAX: usize = 16;
/// How long the node that issued a purge waits for the other nodes to report their results.
const PURGE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of purges issued by this node that can wait for the peers' results at the same time.
const PURGES_AWAITING_PEERS_MAX: usize = 64;
/// The maximum number of purges from peers that this node applies at the same time. Further purges are ignored.
const CONCURRENT_LOCAL_PURGES_MAX: usize = REMEMBERED_PURGES_MAX;

/// The purges that this node remembers, has issued, or is applying.
#[derive(Debug, Default)]
pub(crate) struct PurgeTracker {
    history: VecDeque<RememberedPurge>,
    pending: BTreeMap<u64, PurgeAwaitingPeers>,
    /// The purges being applied, each with the peer that is waiting for the result, if any.
    applying: BTreeMap<u64, Option<NodeId>>,
}

#[derive(Debug)]
struct RememberedPurge {
    id: u64,
    target: PurgeTarget,
    cause: PurgeCause,
    /// When this node issued or received the purge.
    recorded_at: Instant,
    /// The age of the purge at `recorded_at`. The time of issue cannot be stored as an `Instant`, because it may be
    /// before this node started.
    age_when_recorded: Duration,
    /// Whether this node has failed to apply the purge, and so must never confirm it.
    has_failed: bool,
}

impl RememberedPurge {
    /// Returns how long ago the purge was issued.
    fn age(&self, now: Instant) -> Duration {
        now.since(self.recorded_at) + self.age_when_recorded
    }
}

/// A purge issued by this node that is still collecting responses.
#[derive(Debug)]
struct PurgeAwaitingPeers {
    waiting: Vec<NodeId>,
    silent: Vec<NodeId>,
    nodes: u32,
    objects: u64,
    until: Instant,
}

impl PurgeTracker {
    /// Sends a purge to all `peers`, including those that are connected but presumed dead. If `wait_for_results` is
    /// set, also waits for the results of the live `members`. A member that is not among the `peers` is reported as
    /// silent.
    pub(crate) fn send_to_peers(
        &mut self,
        now: Instant,
        purge: (u64, PurgeTarget, PurgeCause),
        wait_for_results: bool,
        (peers, members): (Vec<NodeId>, Vec<NodeId>),
        out: &mut Outbox,
    ) {
        let (id, target, cause) = purge;
        let response = wait_for_results && self.pending.len() < PURGES_AWAITING_PEERS_MAX;
        if wait_for_results {
            let (waiting, silent) = members.into_iter().partition(|member| response && peers.contains(member));
            let until = now + PURGE_RESPONSE_TIMEOUT;
            self.pending.insert(id, PurgeAwaitingPeers { waiting, silent, nodes: 0, objects: 0, until });
        }
        let purge = Purge { id, age: 0, cause, response, target: target.clone() };
        peers.into_iter().for_each(|peer| out.send(peer, Message::Purge(purge.clone())));
        self.add_to_history(RememberedPurge {
            id,
            target,
            cause,
            recorded_at: now,
            age_when_recorded: Duration::ZERO,
            has_failed: false,
        });
        self.finish_purge_if_complete(id, out);
    }

    /// Handles a purge received from a peer, which may be forwarding it for another node.
    pub(crate) fn handle_received_purge(&mut self, now: Instant, from: NodeId, purge: Purge, out: &mut Outbox) {
        let Purge { id, age, cause, response, target } = purge;
        let age = Duration::from_millis(age);
        // A later purge of the same target removes everything that this purge would, and must stay in the history.
        let is_covered_by = |known: &RememberedPurge| {
            let is_later_purge = (&known.target, known.cause) == (&target, cause) && known.age(now) < age;
            known.id == id || is_later_purge
        };
        if let Some(known) = self.history.iter().find(|known| is_covered_by(known)) {
            match self.applying.get_mut(&id) {
                Some(requester) if response => *requester = Some(from),
                None if response && !known.has_failed => out.send(from, Message::Purged(id, 0)),
                _ => {}
            }
            return;
        }
        // A purge that is not applied gets no response, so that the sender reports it as incomplete.
        if self.applying.len() >= CONCURRENT_LOCAL_PURGES_MAX || age >= PURGE_HISTORY_TTL || !target.is_valid() {
            return;
        }
        self.add_to_history(RememberedPurge {
            id,
            target: target.clone(),
            cause,
            recorded_at: now,
            age_when_recorded: age,
            has_failed: false,
        });
        self.applying.insert(id, response.then_some(from));
        out.push(Output::Purge { id, target, cause, age });
    }

    /// Records that this node has applied a purge, and sends the number of removed objects to the peer that is waiting
    /// for the result, if any.
    pub(crate) fn report_purge_applied(&mut self, id: u64, objects: u64, out: &mut Outbox) {
        if let Some(Some(requester)) = self.applying.remove(&id) {
            out.send(requester, Message::Purged(id, objects));
        }
    }

    /// Records that this node could not apply a purge. The peer that is waiting for the result gets no response.
    pub(crate) fn record_failed_purge(&mut self, id: u64) {
        self.applying.remove(&id);
        if let Some(purge) = self.history.iter_mut().find(|purge| purge.id == id) {
            purge.has_failed = true;
        }
    }

    /// Records a peer's response to a purge that this node issued.
    pub(crate) fn handle_purge_response(&mut self, from: NodeId, id: u64, objects: u64, out: &mut Outbox) {
        let Some(pending_purge) = self.pending.get_mut(&id) else { return };
        let Some(index) = pending_purge.waiting.iter().position(|peer| *peer == from) else { return };
        pending_purge.waiting.swap_remove(index);
        pending_purge.nodes += u32::from(objects > 0);
        pending_purge.objects = pending_purge.objects.saturating_add(objects);
        self.finish_purge_if_complete(id, out);
    }

    /// Sends the purges of the last days to a newly connected peer, which may have been down when they were issued.
    /// A missing response is requested again, because messages are lost while one connection replaces another.
    pub(crate) fn send_remembered_purges(&self, now: Instant, peer: NodeId, out: &mut Outbox) {
        for purge in self.history.iter().filter(|purge| purge.age(now) < PURGE_HISTORY_TTL) {
            let RememberedPurge { id, target, cause, .. } = purge;
            let age = saturating_millis(purge.age(now));
            let target = target.clone();
            let response = self.pending.get(id).is_some_and(|pending_purge| pending_purge.waiting.contains(&peer));
            out.send(peer, Message::Purge(Purge { id: *id, age, cause: *cause, response, target }));
        }
    }

    /// Checks whether an object, given by its keys and its URL, has been purged since it was last revalidated `age`
    /// ago. Returns the cause of that purge.
    pub(crate) fn matching_purge_cause(
        &self,
        now: Instant,
        keys: &[Key],
        url: &str,
        age: Duration,
    ) -> Option<PurgeCause> {
        let applies = |purge: &&RememberedPurge| purge.age(now) <= age && purge.target.matches(keys, url);
        // If several purges match, a purge by an operator (`Purged`) takes precedence over a purge of an object that
        // upstream no longer has (`Gone`).
        self.history.iter().filter(applies).map(|purge| purge.cause).max()
    }

    /// Stops waiting for purge results from a peer that has disconnected or left the site.
    pub(crate) fn peer_disconnected(&mut self, peer: NodeId, out: &mut Outbox) {
        let affected: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending_purge)| pending_purge.waiting.contains(&peer))
            .map(|(id, _)| *id)
            .collect();
        for id in affected {
            if let Some(pending_purge) = self.pending.get_mut(&id) {
                pending_purge.waiting.retain(|waiting| *waiting != peer);
                pending_purge.silent.push(peer);
            }
            self.finish_purge_if_complete(id, out);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.pending.values().map(|pending_purge| pending_purge.until).min()
    }

    /// Reports the results of this node's purges for which some peers have not responded in time, and stops waiting for
    /// those peers.
    pub(crate) fn run_due_timers(&mut self, now: Instant, out: &mut Outbox) {
        let timed_out: Vec<u64> =
            self.pending.iter().filter(|(_, pending_purge)| pending_purge.until <= now).map(|(id, _)| *id).collect();
        for id in timed_out {
            if let Some(pending_purge) = self.pending.get_mut(&id) {
                pending_purge.silent.append(&mut pending_purge.waiting);
            }
            self.finish_purge_if_complete(id, out);
        }
    }

    /// Drops the purges that are too old to be resent to returning peers. Calling this occasionally is enough.
    pub(crate) fn expire_history(&mut self, now: Instant) {
        self.history.retain(|purge| purge.age(now) < PURGE_HISTORY_TTL);
    }

    fn finish_purge_if_complete(&mut self, id: u64, out: &mut Outbox) {
        if self.pending.get(&id).is_some_and(|pending_purge| pending_purge.waiting.is_empty())
            && let Some(PurgeAwaitingPeers { silent, nodes, objects, .. }) = self.pending.remove(&id)
        {
            out.push(Output::PurgeFinished { id, objects, nodes, silent });
        }
    }

    /// Stores a purge, so that it can be resent to peers that connect later. It replaces any earlier purge with the
    /// same target and cause.
    fn add_to_history(&mut self, purge: RememberedPurge) {
        self.history.retain(|known| (&known.target, known.cause) != (&purge.target, purge.cause));
        let is_prefix_purge = |purge: &RememberedPurge| matches!(purge.target, PurgeTarget::Below(_));
        if is_prefix_purge(&purge)
            && self.history.iter().filter(|purge| is_prefix_purge(purge)).count() == REMEMBERED_PREFIX_PURGES_MAX
        {
            let first = self.history.iter().position(is_prefix_purge);
            first.map(|first| self.history.remove(first));
        }
        if self.history.len() == REMEMBERED_PURGES_MAX {
            self.history.pop_front();
        }
        self.history.push_back(purge);
    }
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{BoundedBytes, BoundedVec};

    const KEY: Key = Key([9; 16]);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn instant_at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    fn single_key_target() -> PurgeTarget {
        PurgeTarget::Keys(BoundedVec::truncated([KEY]))
    }

    fn purge_message(id: u64, age: u64, target: PurgeTarget) -> Purge {
        Purge { id, age, cause: PurgeCause::Purged, response: true, target }
    }

    #[test]
    fn purge_sums_responses_and_times_out_on_silent_peers() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        let peers = (2..=6).map(node).collect();
        let members = (2..=5).map(node).collect();
        tracker.send_to_peers(
            instant_at(0),
            (7, single_key_target(), PurgeCause::Purged),
            true,
            (peers, members),
            &mut out,
        );
        assert_eq!(out.take_messages().len(), 5);
        tracker.handle_purge_response(node(2), 7, 3, &mut out);
        tracker.handle_purge_response(node(2), 7, 3, &mut out);
        tracker.handle_purge_response(node(3), 7, 0, &mut out);
        tracker.handle_purge_response(node(9), 7, 100, &mut out);
        tracker.peer_disconnected(node(4), &mut out);
        assert_eq!((out.pop(), tracker.deadline()), (None, Some(instant_at(5000))));
        tracker.run_due_timers(instant_at(5000), &mut out);
        let silent = alloc::vec![node(4), node(5)];
        assert_eq!(out.pop(), Some(Output::PurgeFinished { id: 7, objects: 3, nodes: 1, silent }));
        tracker.handle_purge_response(node(5), 7, 1, &mut out);
        assert_eq!((out.pop(), tracker.deadline()), (None, None));
    }

    fn prefix_target(id: u64) -> PurgeTarget {
        PurgeTarget::Below(BoundedBytes::truncated(alloc::format!("http://example.org/{id}/").as_bytes()))
    }

    #[test]
    fn member_without_a_connection_is_reported_as_silent() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        let purge = (7, single_key_target(), PurgeCause::Purged);
        tracker.send_to_peers(instant_at(0), purge, true, (Vec::new(), alloc::vec![node(2)]), &mut out);
        assert_eq!(
            out.pop(),
            Some(Output::PurgeFinished { id: 7, objects: 0, nodes: 0, silent: alloc::vec![node(2)] })
        );
    }

    #[test]
    fn burst_of_prefix_purges_is_sent_and_the_excess_is_reported_as_unconfirmed() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        let peer = alloc::vec![node(2)];
        let mut sent = 0;
        let mut unconfirmed = 0;
        for id in 0..130 {
            let purge = (id, prefix_target(id), PurgeCause::Purged);
            tracker.send_to_peers(instant_at(0), purge, true, (peer.clone(), peer.clone()), &mut out);
        }
        while let Some(output) = out.pop() {
            match output {
                Output::Send { frame, .. } => {
                    let Ok((Some(Message::Purge(purge)), _)) = Message::decode(&frame) else { panic!("{frame:?}") };
                    sent += 1;
                    tracker.handle_purge_response(node(2), purge.id, 1, &mut out);
                }
                Output::PurgeFinished { silent, .. } => unconfirmed += silent.len(),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(sent, 130);
        assert_eq!(unconfirmed, 130 - PURGES_AWAITING_PEERS_MAX);
    }

    #[test]
    fn purge_that_fails_or_exceeds_the_limit_is_not_confirmed() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        for id in 0..=CONCURRENT_LOCAL_PURGES_MAX as u64 {
            tracker.handle_received_purge(instant_at(0), node(2), purge_message(id, 0, prefix_target(id)), &mut out);
        }
        tracker.record_failed_purge(0);
        assert_eq!((out.take_messages(), tracker.applying.len()), (Vec::new(), CONCURRENT_LOCAL_PURGES_MAX - 1));
    }

    #[test]
    fn received_purge_is_applied_once_and_forwarded_with_its_age() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        tracker.handle_received_purge(
            instant_at(10_000),
            node(2),
            purge_message(7, 4000, single_key_target()),
            &mut out,
        );
        let target = single_key_target();
        let age = Duration::from_secs(4);
        assert_eq!(out.pop(), Some(Output::Purge { id: 7, target, cause: PurgeCause::Purged, age }));
        tracker.report_purge_applied(7, 1, &mut out);
        assert_eq!(out.take_messages(), [(node(2), Message::Purged(7, 1))]);
        tracker.handle_received_purge(instant_at(11_000), node(3), purge_message(7, 0, single_key_target()), &mut out);
        assert_eq!(out.take_messages(), [(node(3), Message::Purged(7, 0))], "a repeated purge removes nothing");
        tracker.send_remembered_purges(instant_at(12_000), node(4), &mut out);
        let again = Purge { response: false, ..purge_message(7, 6000, single_key_target()) };
        assert_eq!(out.take_messages(), [(node(4), Message::Purge(again))]);
    }

    #[test]
    fn object_revalidated_after_a_purge_is_kept() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        let prefix_target = |prefix: &[u8]| PurgeTarget::Below(BoundedBytes::truncated(prefix));
        tracker.send_to_peers(
            instant_at(60_000),
            (1, single_key_target(), PurgeCause::Gone),
            false,
            Default::default(),
            &mut out,
        );
        tracker.send_to_peers(
            instant_at(60_000),
            (2, prefix_target(b"http://example.org/a"), PurgeCause::Purged),
            false,
            Default::default(),
            &mut out,
        );
        assert_eq!(out.pop(), None);
        let cause_for = |key: Key, url: &str, age: u64| {
            tracker.matching_purge_cause(instant_at(70_000), &[Key([1; 16]), key], url, Duration::from_secs(age))
        };
        assert_eq!(cause_for(KEY, "http://example.org/b", 10), Some(PurgeCause::Gone));
        assert_eq!(cause_for(KEY, "http://example.org/b", 9), None);
        assert_eq!(
            cause_for(KEY, "http://example.org/a/c", 10),
            Some(PurgeCause::Purged),
            "a purge takes precedence over a removal upstream"
        );
        assert_eq!(cause_for(Key([2; 16]), "http://example.org/a/c", 10), Some(PurgeCause::Purged));
        assert_eq!(cause_for(Key([2; 16]), "http://example.org/a/c", 9), None);
        assert_eq!(cause_for(Key([2; 16]), "http://example.org/b", 100), None);
    }

    #[test]
    fn remembered_and_running_purges_are_bounded() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        for id in 0..10_000 {
            let mut key = [0; 16];
            key[..8].copy_from_slice(&u64::to_le_bytes(id));
            tracker.handle_received_purge(
                instant_at(id),
                node(2),
                purge_message(id, 0, PurgeTarget::Keys(BoundedVec::truncated([Key(key)]))),
                &mut out,
            );
        }
        assert_eq!(
            (tracker.history.len(), tracker.applying.len()),
            (REMEMBERED_PURGES_MAX, CONCURRENT_LOCAL_PURGES_MAX)
        );
        tracker.applying.clear();
        for id in 10_000..10_100u64 {
            let prefix = alloc::format!("http://example.org/{id}/");
            tracker.handle_received_purge(
                instant_at(id),
                node(2),
                purge_message(id, 0, PurgeTarget::Below(BoundedBytes::truncated(prefix.as_bytes()))),
                &mut out,
            );
        }
        assert_eq!((tracker.history.len(), tracker.applying.len()), (REMEMBERED_PURGES_MAX, 100));
        assert_eq!(
            tracker.history.iter().filter(|purge| matches!(purge.target, PurgeTarget::Below(_))).count(),
            REMEMBERED_PREFIX_PURGES_MAX
        );
        // A purge that matches every URL, or that has an impossible age, is ignored.
        for (id, age, target) in [
            (20_001, 0, PurgeTarget::Below(BoundedBytes::truncated(b"http://"))),
            (20_002, 0, PurgeTarget::Below(BoundedBytes::truncated(b""))),
            (20_003, u64::MAX, single_key_target()),
        ] {
            tracker.handle_received_purge(instant_at(20_000), node(2), purge_message(id, age, target), &mut out);
            assert!(tracker.history.iter().all(|purge| purge.id != id));
        }
        tracker.expire_history(instant_at(20_000) + PURGE_HISTORY_TTL);
        assert!(tracker.history.is_empty());
    }

    #[test]
    fn purge_from_before_this_node_started_keeps_its_age() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        tracker.handle_received_purge(
            instant_at(1000),
            node(2),
            purge_message(7, 60_000, single_key_target()),
            &mut out,
        );
        let cause = |seconds| tracker.matching_purge_cause(instant_at(2000), &[KEY], "", Duration::from_secs(seconds));
        assert_eq!((cause(60), cause(61)), (None, Some(PurgeCause::Purged)));
        tracker.send_remembered_purges(instant_at(2000), node(4), &mut out);
        let forwarded = Purge { response: false, ..purge_message(7, 61_000, single_key_target()) };
        assert_eq!(out.take_messages(), [(node(4), Message::Purge(forwarded))]);
    }

    #[test]
    fn older_purge_does_not_replace_a_newer_purge_of_the_same_target() {
        let mut tracker = PurgeTracker::default();
        let mut out = Outbox::default();
        let now = instant_at(100_000);
        tracker.handle_received_purge(now, node(2), purge_message(8, 1000, single_key_target()), &mut out);
        tracker.handle_received_purge(now, node(3), purge_message(7, 60_000, single_key_target()), &mut out);
        assert_eq!(tracker.matching_purge_cause(now, &[KEY], "", Duration::from_secs(30)), Some(PurgeCause::Purged));
    }
}
