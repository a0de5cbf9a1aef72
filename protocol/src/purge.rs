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
    orders: VecDeque<RememberedPurge>,
    pending: BTreeMap<u64, PurgeAwaitingPeers>,
    /// The purges being applied, each with the peer that is waiting for the result, if any.
    applying: BTreeMap<u64, Option<NodeId>>,
}

#[derive(Debug)]
struct RememberedPurge {
    id: u64,
    target: PurgeTarget,
    cause: PurgeCause,
    at: Instant,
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
    /// Sends a purge to all `peers`, including those that are connected but presumed dead. If `is_waited_for` is set,
    /// also waits for the results of the live `members`.
    pub(crate) fn send_to_peers(
        &mut self,
        now: Instant,
        forget: (u64, PurgeTarget, PurgeCause),
        is_waited_for: bool,
        (peers, members): (Vec<NodeId>, Vec<NodeId>),
        out: &mut Outbox,
    ) {
        let (id, target, cause) = forget;
        let response = is_waited_for && self.pending.len() < PURGES_AWAITING_PEERS_MAX;
        for peer in &peers {
            let target = target.clone();
            out.send(*peer, Message::Purge(Purge { id, age: 0, cause, response, target }));
        }
        self.add_to_history(RememberedPurge { id, target, cause, at: now });
        if is_waited_for {
            let (waiting, silent) = if response { (members, Vec::new()) } else { (Vec::new(), members) };
            self.pending.insert(
                id,
                PurgeAwaitingPeers { waiting, silent, nodes: 0, objects: 0, until: now + PURGE_RESPONSE_TIMEOUT },
            );
            self.finish_purge_if_complete(id, out);
        }
    }

    /// Handles a purge received from a peer, which may be forwarding it for another node.
    pub(crate) fn handle_received_purge(&mut self, now: Instant, from: NodeId, forget: Purge, out: &mut Outbox) {
        let Purge { id, age, cause, response, target } = forget;
        let is_news = !self.orders.iter().any(|order| order.id == id);
        let is_too_much = self.applying.len() >= CONCURRENT_LOCAL_PURGES_MAX;
        if !is_news || is_too_much || age >= saturating_millis(PURGE_HISTORY_TTL) || !target.is_valid() {
            if response {
                out.send(from, Message::Purged(id, 0));
            }
            return;
        }
        let age = Duration::from_millis(age);
        let at = Instant::from_micros(now.as_micros().saturating_sub(age.as_micros() as u64));
        self.add_to_history(RememberedPurge { id, target: target.clone(), cause, at });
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

    /// Records a peer's response to a purge that this node issued.
    pub(crate) fn handle_purge_response(&mut self, from: NodeId, id: u64, objects: u64, out: &mut Outbox) {
        let Some(asked) = self.pending.get_mut(&id) else { return };
        let Some(place) = asked.waiting.iter().position(|peer| *peer == from) else { return };
        asked.waiting.swap_remove(place);
        asked.nodes += u32::from(objects > 0);
        asked.objects = asked.objects.saturating_add(objects);
        self.finish_purge_if_complete(id, out);
    }

    /// Sends the purges of the last days to a newly connected peer, which may have been down when they were issued.
    pub(crate) fn send_remembered_purges(&self, now: Instant, peer: NodeId, out: &mut Outbox) {
        for order in self.orders.iter().filter(|order| now.since(order.at) < PURGE_HISTORY_TTL) {
            let RememberedPurge { id, target, cause, at } = order;
            let (age, target) = (saturating_millis(now.since(*at)), target.clone());
            out.send(peer, Message::Purge(Purge { id: *id, age, cause: *cause, response: false, target }));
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
        let concerns = |order: &&RememberedPurge| now.since(order.at) <= age && order.target.matches(keys, url);
        // If several purges match, a purge by an operator (`Purged`) takes precedence over a purge of an object that
        // upstream no longer has (`Gone`).
        self.orders.iter().filter(concerns).map(|order| order.cause).max()
    }

    /// Stops waiting for purge results from a peer that has disconnected or left the site.
    pub(crate) fn peer_disconnected(&mut self, peer: NodeId, out: &mut Outbox) {
        let concerned: Vec<u64> =
            self.pending.iter().filter(|(_, asked)| asked.waiting.contains(&peer)).map(|(id, _)| *id).collect();
        for id in concerned {
            if let Some(asked) = self.pending.get_mut(&id) {
                asked.waiting.retain(|waiting| *waiting != peer);
                asked.silent.push(peer);
            }
            self.finish_purge_if_complete(id, out);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.pending.values().map(|asked| asked.until).min()
    }

    /// Reports the results of this node's purges for which some peers have not responded in time, and stops waiting for
    /// those peers.
    pub(crate) fn finish_timed_out_purges(&mut self, now: Instant, out: &mut Outbox) {
        let late: Vec<u64> = self.pending.iter().filter(|(_, asked)| asked.until <= now).map(|(id, _)| *id).collect();
        for id in late {
            if let Some(asked) = self.pending.get_mut(&id) {
                asked.silent.append(&mut asked.waiting);
            }
            self.finish_purge_if_complete(id, out);
        }
    }

    /// Drops the purges that are too old to be resent to returning peers. Calling this occasionally is enough.
    pub(crate) fn expire_history(&mut self, now: Instant) {
        self.orders.retain(|order| now.since(order.at) < PURGE_HISTORY_TTL);
    }

    fn finish_purge_if_complete(&mut self, id: u64, out: &mut Outbox) {
        if self.pending.get(&id).is_some_and(|asked| asked.waiting.is_empty())
            && let Some(PurgeAwaitingPeers { silent, nodes, objects, .. }) = self.pending.remove(&id)
        {
            out.push(Output::PurgeFinished { id, objects, nodes, silent });
        }
    }

    /// Stores a purge, so that it can be resent to peers that connect later. It replaces any earlier purge with the
    /// same target and cause.
    fn add_to_history(&mut self, order: RememberedPurge) {
        self.orders.retain(|known| (&known.target, known.cause) != (&order.target, order.cause));
        let is_below = |order: &RememberedPurge| matches!(order.target, PurgeTarget::Below(_));
        if is_below(&order)
            && self.orders.iter().filter(|order| is_below(order)).count() == REMEMBERED_PREFIX_PURGES_MAX
        {
            let first = self.orders.iter().position(is_below);
            first.map(|first| self.orders.remove(first));
        }
        if self.orders.len() == REMEMBERED_PURGES_MAX {
            self.orders.pop_front();
        }
        self.orders.push_back(order);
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
        let (mut own, mut out) = (PurgeTracker::default(), Outbox::default());
        let (peers, members) = ((2..=6).map(node).collect(), (2..=5).map(node).collect());
        own.send_to_peers(
            instant_at(0),
            (7, single_key_target(), PurgeCause::Purged),
            true,
            (peers, members),
            &mut out,
        );
        assert_eq!(out.take_messages().len(), 5);
        own.handle_purge_response(node(2), 7, 3, &mut out);
        own.handle_purge_response(node(2), 7, 3, &mut out);
        own.handle_purge_response(node(3), 7, 0, &mut out);
        own.handle_purge_response(node(9), 7, 100, &mut out);
        own.peer_disconnected(node(4), &mut out);
        assert_eq!((out.pop(), own.deadline()), (None, Some(instant_at(5000))));
        own.finish_timed_out_purges(instant_at(5000), &mut out);
        let silent = alloc::vec![node(4), node(5)];
        assert_eq!(out.pop(), Some(Output::PurgeFinished { id: 7, objects: 3, nodes: 1, silent }));
        own.handle_purge_response(node(5), 7, 1, &mut out);
        assert_eq!((out.pop(), own.deadline()), (None, None));
    }

    #[test]
    fn received_purge_is_applied_once_and_forwarded_with_its_age() {
        let (mut own, mut out) = (PurgeTracker::default(), Outbox::default());
        own.handle_received_purge(instant_at(10_000), node(2), purge_message(7, 4000, single_key_target()), &mut out);
        let (target, age) = (single_key_target(), Duration::from_secs(4));
        assert_eq!(out.pop(), Some(Output::Purge { id: 7, target, cause: PurgeCause::Purged, age }));
        own.report_purge_applied(7, 1, &mut out);
        assert_eq!(out.take_messages(), [(node(2), Message::Purged(7, 1))]);
        own.handle_received_purge(instant_at(11_000), node(3), purge_message(7, 0, single_key_target()), &mut out);
        assert_eq!(out.take_messages(), [(node(3), Message::Purged(7, 0))], "a repeated purge removes nothing");
        own.send_remembered_purges(instant_at(12_000), node(4), &mut out);
        let again = Purge { response: false, ..purge_message(7, 6000, single_key_target()) };
        assert_eq!(out.take_messages(), [(node(4), Message::Purge(again))]);
    }

    #[test]
    fn object_revalidated_after_a_purge_is_kept() {
        let (mut own, mut out) = (PurgeTracker::default(), Outbox::default());
        let below = |prefix: &[u8]| PurgeTarget::Below(BoundedBytes::truncated(prefix));
        own.send_to_peers(
            instant_at(60_000),
            (1, single_key_target(), PurgeCause::Gone),
            false,
            Default::default(),
            &mut out,
        );
        own.send_to_peers(
            instant_at(60_000),
            (2, below(b"http://example.org/a"), PurgeCause::Purged),
            false,
            Default::default(),
            &mut out,
        );
        assert_eq!(out.pop(), None);
        let ask = |key: Key, url: &str, age: u64| {
            own.matching_purge_cause(instant_at(70_000), &[Key([1; 16]), key], url, Duration::from_secs(age))
        };
        assert_eq!(ask(KEY, "http://example.org/b", 10), Some(PurgeCause::Gone));
        assert_eq!(ask(KEY, "http://example.org/b", 9), None);
        assert_eq!(
            ask(KEY, "http://example.org/a/c", 10),
            Some(PurgeCause::Purged),
            "a purge takes precedence over a removal upstream"
        );
        assert_eq!(ask(Key([2; 16]), "http://example.org/a/c", 10), Some(PurgeCause::Purged));
        assert_eq!(ask(Key([2; 16]), "http://example.org/a/c", 9), None);
        assert_eq!(ask(Key([2; 16]), "http://example.org/b", 100), None);
    }

    #[test]
    fn remembered_and_running_purges_are_bounded() {
        let (mut own, mut out) = (PurgeTracker::default(), Outbox::default());
        for id in 0..10_000 {
            let mut key = [0; 16];
            key[..8].copy_from_slice(&u64::to_le_bytes(id));
            own.handle_received_purge(
                instant_at(id),
                node(2),
                purge_message(id, 0, PurgeTarget::Keys(BoundedVec::truncated([Key(key)]))),
                &mut out,
            );
        }
        assert_eq!((own.orders.len(), own.applying.len()), (REMEMBERED_PURGES_MAX, CONCURRENT_LOCAL_PURGES_MAX));
        own.applying.clear();
        for id in 10_000..10_100u64 {
            let prefix = alloc::format!("http://example.org/{id}/");
            own.handle_received_purge(
                instant_at(id),
                node(2),
                purge_message(id, 0, PurgeTarget::Below(BoundedBytes::truncated(prefix.as_bytes()))),
                &mut out,
            );
        }
        assert_eq!((own.orders.len(), own.applying.len()), (REMEMBERED_PURGES_MAX, 100));
        assert_eq!(
            own.orders.iter().filter(|order| matches!(order.target, PurgeTarget::Below(_))).count(),
            REMEMBERED_PREFIX_PURGES_MAX
        );
        // A purge that matches every URL, or that has an impossible age, is ignored.
        for (id, age, target) in [
            (20_001, 0, PurgeTarget::Below(BoundedBytes::truncated(b"http://"))),
            (20_002, 0, PurgeTarget::Below(BoundedBytes::truncated(b""))),
            (20_003, u64::MAX, single_key_target()),
        ] {
            own.handle_received_purge(instant_at(20_000), node(2), purge_message(id, age, target), &mut out);
            assert!(own.orders.iter().all(|order| order.id != id));
        }
        own.expire_history(instant_at(20_000) + PURGE_HISTORY_TTL);
        assert!(own.orders.is_empty());
    }
}
