//! Site-wide revalidation. One node checks with upstream whether a cached response is current, and the key's
//! coordinator shares the result with the other nodes.
//!
//! Each node measures ages on its own clock, from the moment at which the request was sent upstream, so that a response
//! never appears fresher than it is.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use crate::claims::Scene;
use crate::identity::{Key, NodeId, Version};
use crate::message::{Freshness, Message};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::rendezvous::home;
use crate::time::Instant;

/// Timeout for the coordinator's first response.
const PATIENCE: Duration = Duration::from_millis(50);
/// How long a node waits for another node's revalidation before it contacts upstream itself.
const WAIT: Duration = Duration::from_secs(5);
/// The maximum number of revalidations that a coordinator remembers.
const KNOWN_MAX: usize = 16 * 1024;
/// How long a coordinator remembers a revalidation.
const REMEMBERED: Duration = Duration::from_secs(600);
/// The maximum number of nodes that wait for one revalidation. Further nodes contact upstream themselves.
const WAITING_MAX: usize = 256;

/// This node's pending freshness queries, and the revalidations that it tracks as coordinator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmations {
    /// The coordinator and the deadline of each pending query. The coordinator can be this node.
    asked: BTreeMap<Key, (NodeId, Instant)>,
    known: BTreeMap<Key, Known>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    confirmed: Option<(Version, Instant, NodeId)>,
    /// The node that is revalidating, and the deadline for its result.
    asking: Option<(NodeId, Instant)>,
    waiting: Vec<NodeId>,
}

impl Confirmations {
    /// Asks the coordinator whether `key` was revalidated within `age`.
    pub(crate) fn confirm(&mut self, scene: &Scene<'_>, key: Key, age: Duration, out: &mut Outbox) {
        match home(key, scene.homes.iter().copied()) {
            _ if self.asked.len() >= KNOWN_MAX => out.push(Output::AskUpstream(key)),
            Some(home) if home != scene.own => {
                self.asked.insert(key, (home, scene.now + PATIENCE));
                out.send(home, Message::Confirm(key, millis(age)));
            }
            _ => {
                let answer = self.judge(scene.now, scene.own, key, age);
                self.settle(scene.now, scene.own, key, answer, out);
            }
        }
    }

    /// Times out the queries that are pending at a disconnected peer.
    pub(crate) fn disconnected(&mut self, now: Instant, peer: NodeId) {
        self.asked.values_mut().filter(|(home, _)| *home == peer).for_each(|(_, until)| *until = now);
    }

    /// Responds, as coordinator, to a peer's freshness query.
    pub(crate) fn asked(&mut self, now: Instant, from: NodeId, key: Key, age: u32, out: &mut Outbox) {
        let answer = self.judge(now, from, key, Duration::from_millis(u64::from(age)));
        out.send(from, Message::Freshness(key, answer));
    }

    /// Handles a coordinator's response to a freshness query.
    pub(crate) fn answered(&mut self, now: Instant, from: NodeId, key: Key, answer: Freshness, out: &mut Outbox) {
        if self.asked.get(&key).is_some_and(|(home, _)| *home == from) {
            self.asked.remove(&key);
            self.settle(now, from, key, answer, out);
        }
    }

    /// Reports this node's revalidation to the coordinator. `ago` is the time since the request was sent upstream.
    pub(crate) fn confirmed(
        &mut self,
        scene: &Scene<'_>,
        key: Key,
        version: Option<Version>,
        ago: Duration,
        out: &mut Outbox,
    ) {
        match home(key, scene.homes.iter().copied()) {
            Some(home) if home != scene.own => out.send(home, Message::Confirmed(key, version, millis(ago))),
            _ => self.reported(scene, scene.own, key, version, millis(ago), out),
        }
    }

    /// Records, as coordinator, a revalidation that `from` started `ago` milliseconds ago.
    pub(crate) fn reported(
        &mut self,
        scene: &Scene<'_>,
        from: NodeId,
        key: Key,
        version: Option<Version>,
        ago: u32,
        out: &mut Outbox,
    ) {
        let now = scene.now;
        if self.known.len() >= KNOWN_MAX && !self.known.contains_key(&key) {
            return;
        }
        let known = self.known.entry(key).or_default();
        known.asking = known.asking.filter(|(node, _)| *node != from);
        let waiting = core::mem::take(&mut known.waiting);
        if let Some(version) = version {
            let before = Duration::from_millis(u64::from(ago));
            let asked_at = Instant::from_micros(now.as_micros().saturating_sub(before.as_micros() as u64));
            if known.confirmed.is_none_or(|(_, at, _)| at <= asked_at) {
                known.confirmed = Some((version, asked_at, from));
            }
        }
        for node in waiting {
            // Send the result to the waiting nodes. If revalidation failed, the first of them tries next and the others
            // keep waiting.
            let answer = version.map_or_else(
                || self.judge(now, node, key, Duration::ZERO),
                |version| Freshness::Known { version, age: ago, by: from },
            );
            if node == scene.own {
                self.asked.remove(&key);
                self.settle(now, scene.own, key, answer, out);
            } else {
                out.send(node, Message::Freshness(key, answer));
            }
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.asked.values().map(|(_, until)| *until).min()
    }

    /// Falls back to upstream for the queries that have timed out.
    pub(crate) fn advance(&mut self, now: Instant, out: &mut Outbox) {
        let late: Vec<Key> = self.asked.iter().filter(|(_, (_, until))| *until <= now).map(|(key, _)| *key).collect();
        for key in late {
            self.asked.remove(&key);
            out.push(Output::AskUpstream(key));
        }
    }

    /// Drops expired revalidations. Calling this once per second is enough.
    pub(crate) fn tidy(&mut self, now: Instant) {
        self.known.retain(|_, known| {
            let remembered = known.confirmed.is_some_and(|(_, at, _)| now.since(at) < REMEMBERED);
            remembered || known.asking.is_some_and(|(_, until)| now < until)
        });
    }

    fn settle(&mut self, now: Instant, home: NodeId, key: Key, answer: Freshness, out: &mut Outbox) {
        match answer {
            Freshness::Yourself => out.push(Output::AskUpstream(key)),
            Freshness::Wait => {
                self.asked.insert(key, (home, now + WAIT));
            }
            Freshness::Known { version, age, by } => {
                out.push(Output::Fresh { key, version, age: Duration::from_millis(u64::from(age)), by });
            }
        }
    }

    fn judge(&mut self, now: Instant, asker: NodeId, key: Key, age: Duration) -> Freshness {
        if self.known.len() >= KNOWN_MAX && !self.known.contains_key(&key) {
            return Freshness::Yourself;
        }
        let known = self.known.entry(key).or_default();
        if let Some((version, at, by)) = known.confirmed.filter(|(_, at, _)| now.since(*at) <= age) {
            return Freshness::Known { version, age: millis(now.since(at)), by };
        }
        let others = known.asking.is_some_and(|(node, until)| node != asker && now < until);
        if others && known.waiting.len() < WAITING_MAX {
            if !known.waiting.contains(&asker) {
                known.waiting.push(asker);
            }
            return Freshness::Wait;
        }
        known.asking = Some((asker, now + WAIT));
        Freshness::Yourself
    }
}

/// Converts to milliseconds, rounding up so that a response never appears fresher than it is.
fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([9; 16]);
    const VERSION: Version = Version([4; 16]);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn at(millis: u64) -> Instant {
        Instant::from_micros(millis * 1000)
    }

    #[test]
    fn concurrent_queries_share_one_revalidation() {
        let (mut home, mut out) = (Confirmations::default(), Outbox::default());
        let homes = [node(1)];
        for asker in 2..=5 {
            home.asked(at(0), node(asker), KEY, 1000, &mut out);
        }
        let answers: Vec<_> = out.messages().into_iter().map(|(_, message)| message).collect();
        assert_eq!(answers[0], Message::Freshness(KEY, Freshness::Yourself));
        assert!(answers[1..].iter().all(|answer| *answer == Message::Freshness(KEY, Freshness::Wait)));
        let scene = Scene { now: at(300), own: node(1), homes: &homes };
        home.reported(&scene, node(2), KEY, Some(VERSION), 250, &mut out);
        let known = Message::Freshness(KEY, Freshness::Known { version: VERSION, age: 250, by: node(2) });
        assert_eq!(out.messages(), [3, 4, 5].map(|asker| (node(asker), known.clone())));
        home.asked(at(500), node(6), KEY, 1000, &mut out);
        assert_eq!(
            out.messages()[0].1,
            Message::Freshness(KEY, Freshness::Known { version: VERSION, age: 450, by: node(2) })
        );
        home.asked(at(1051), node(6), KEY, 1000, &mut out);
        assert_eq!(out.messages()[0].1, Message::Freshness(KEY, Freshness::Yourself));
    }

    #[test]
    fn failed_revalidation_passes_to_the_next_waiting_node() {
        let (mut home, mut out) = (Confirmations::default(), Outbox::default());
        let homes = [node(1)];
        (2..=4).for_each(|asker| home.asked(at(0), node(asker), KEY, 0, &mut out));
        out.messages();
        home.reported(&Scene { now: at(10), own: node(1), homes: &homes }, node(2), KEY, None, 10, &mut out);
        let answers: Vec<_> = out.messages().into_iter().map(|(_, message)| message).collect();
        assert_eq!(answers, [Message::Freshness(KEY, Freshness::Yourself), Message::Freshness(KEY, Freshness::Wait)]);
    }

    #[test]
    fn silent_coordinator_leads_to_local_revalidation() {
        let (mut asker, mut out) = (Confirmations::default(), Outbox::default());
        let homes = [node(1)];
        asker.confirm(&Scene { now: at(0), own: node(2), homes: &homes }, KEY, Duration::from_secs(1), &mut out);
        assert_eq!(asker.deadline(), Some(at(50)));
        out.messages();
        asker.advance(at(50), &mut out);
        assert_eq!(out.pop(), Some(Output::AskUpstream(KEY)));
    }
}
