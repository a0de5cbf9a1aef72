//! What the tracker remembers about each node from file to file. All rates are in bytes per second.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use super::SILENCE_TIMEOUT;
use crate::comparison::is_clearly_faster;
use crate::identity::{Key, NodeId};
use crate::link::Link;
use crate::time::Instant;

/// How long a slow node stays at the end of the chains. Trying it again costs the other nodes about a second.
const DEMOTION_DURATION: Duration = Duration::from_secs(120);

/// How long a node's rates are remembered after its last download.
const RATE_TTL: Duration = Duration::from_secs(120);

/// How long a node's position is remembered after its last download. It spans a weekend, because machines rarely move
/// to another switch.
const POSITION_TTL: Duration = Duration::from_secs(4 * 24 * 3600);

/// The maximum number of nodes that a tracker remembers.
const RELAYS_MAX: usize = 4096;

/// A reader of a shared source returns to the chain after this many reviews in a row have found it slow.
const SLOW_REVIEWS_MAX: u8 = 4;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Relay {
    pub(super) link: Link,
    /// The number of reviews in a row at which a shared source was clearly slower than a predecessor could be.
    slow_reviews: u8,
    /// The node's place on the ring along which all chains run. It starts as the node's address.
    pub(super) position: u128,
    /// The hash of the origin of its client's mirror.
    pub(super) mirror: Option<Key>,
    /// When the node began to download without a pause.
    pub(super) active_since: Instant,
    /// When the node stops counting as downloading, unless it reports again.
    active_until: Instant,
    /// The current rate of all the node's downloads together.
    pub(super) rate: Option<u64>,
    /// Whether that rate is still rising, as it does for some reports after the node has changed its source.
    pub(super) is_speeding_up: bool,
    /// The highest rate that has lasted for two reports. A single burst would make the node's readers look slow.
    pub(super) best_rate: u64,
    /// The number of the node's running downloads at the last review.
    pub(super) downloads: u64,
    pub(super) demotion: Option<Demotion>,
    /// The last node that was demoted while it read from this one.
    slow_reader: Option<NodeId>,
    /// The rate of the chain when the node last changed places with another to find out which is the better leader.
    pub(super) rate_at_leader_swap: Option<u64>,
    /// How often the node has been asked to give up the lead.
    pub(super) leader_swaps: u8,
    /// When the node's last turn to compare its predecessors with upstream ends.
    pub(super) compares_until: Instant,
}

/// The reason why a node is at the end of the chains.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demotion {
    pub(super) rate: u64,
    /// Whether the node sends slowly, which a fast download does not refute.
    pub(super) is_for_sending: bool,
    until: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Relays(BTreeMap<NodeId, Relay>);

impl Relays {
    pub(super) fn get(&self, node: NodeId) -> Relay {
        self.0.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn update(&mut self, node: NodeId, change: impl FnOnce(&mut Relay)) {
        self.0.entry(node).and_modify(change);
    }

    /// Returns the nodes that are downloading or have only just finished.
    pub(super) fn active(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(move |(_, relay)| now < relay.active_until).map(|(node, _)| *node)
    }

    pub(super) fn record_report(
        &mut self,
        now: Instant,
        node: NodeId,
        (address, link): (u128, Link),
        rate: Option<u64>,
    ) {
        if self.0.len() >= RELAYS_MAX && !self.0.contains_key(&node) {
            return;
        }
        let relay = self.0.entry(node).or_insert(Relay { position: address, ..Relay::default() });
        relay.expire(now);
        (relay.link, relay.active_until) = (link, now + SILENCE_TIMEOUT);
        if let Some(rate) = rate {
            relay.is_speeding_up = relay.rate.is_some_and(|before| rate.saturating_sub(before) > before / 8);
            let sustained = rate.min(relay.rate.replace(rate).unwrap_or(0));
            relay.best_rate = relay.best_rate.max(sustained);
            relay.demotion.take_if(|demotion| !demotion.is_for_sending && is_clearly_faster(sustained, demotion.rate));
        }
    }

    /// Records that `reader` gets bytes from `source` too slowly. Either node can be the cause, so the reader is
    /// demoted first, and the source only if another reader is slow behind it too.
    pub(super) fn record_slow_hop(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        if self.get(source).slow_reader.is_some_and(|earlier| earlier != reader) {
            return self.record_slow_sender(now, source, reader);
        }
        self.update(source, |relay| relay.slow_reader = Some(reader));
        self.demote(now, reader, self.get(reader).rate, false);
    }

    /// Records that `reader` is reading only from `source`, whose demotion ends if that rate refutes it.
    pub(super) fn record_sole_source(&mut self, source: NodeId, reader: NodeId) {
        let rate = self.get(reader).rate.unwrap_or(0);
        let is_refuted = |demotion: &Demotion| demotion.is_for_sending && is_clearly_faster(rate, demotion.rate);
        self.update(source, |relay| relay.demotion = relay.demotion.filter(|demotion| !is_refuted(demotion)));
    }

    /// Records that `source` has turned out to be the cause of `reader`'s low rate.
    pub(super) fn record_slow_sender(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        self.update(reader, |relay| relay.demotion = None);
        self.demote(now, source, self.get(reader).rate, true);
    }

    /// Returns whether `source` is demoted, or may be the reason why `reader` is.
    pub(super) fn is_doubtful_source(&self, source: NodeId, reader: NodeId) -> bool {
        let source = self.get(source);
        source.demotion.is_some() || source.slow_reader == Some(reader) && self.get(reader).demotion.is_some()
    }

    /// Demotes `node`, and restores the reader that was slow behind it.
    fn demote(&mut self, now: Instant, node: NodeId, rate: Option<u64>, is_for_sending: bool) {
        if let Some(reader) = self.get(node).slow_reader {
            self.update(reader, |relay| relay.demotion = None);
        }
        let demotion = Demotion { rate: rate.unwrap_or(0), is_for_sending, until: now + DEMOTION_DURATION };
        self.update(node, |relay| (relay.demotion, relay.slow_reader) = (Some(demotion), None));
    }

    /// Redistributes the positions of the nodes in `order`, so that they follow each other on the ring in that order.
    pub(super) fn adopt_order(&mut self, order: &[NodeId]) {
        let mut positions: Vec<u128> = order.iter().map(|node| self.get(*node).position).collect();
        positions.sort_unstable();
        order.iter().zip(positions).for_each(|(node, position)| self.update(*node, |relay| relay.position = position));
    }

    pub(super) fn swap_positions(&mut self, one: NodeId, other: NodeId) {
        let positions = (self.get(one).position, self.get(other).position);
        self.update(one, |relay| relay.position = positions.1);
        self.update(other, |relay| relay.position = positions.0);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, relay| now.since(relay.active_until) < POSITION_TTL);
        self.0.values_mut().for_each(|relay| relay.expire(now));
    }
}

impl Relay {
    /// Returns the rate at which the node will probably relay. A slow sender counts less than its measured rate, so that
    /// it comes after the readers that it has slowed down.
    pub(super) fn expected_rate(&self) -> u64 {
        let measured = self.demotion.map(|it| if it.is_for_sending { it.rate / 2 } else { it.rate });
        measured.unwrap_or(u64::MAX).min(self.link.send_rate)
    }

    /// Compares the node's rate with that of the predecessor which it bypasses. The speeds of the interfaces do not show
    /// a slow cable or disk, which a chain would use only once.
    pub(super) fn review_shared_source(&mut self, bypassed_rate: u64) {
        let is_slow = self.rate.is_some_and(|rate| is_clearly_faster(bypassed_rate, rate));
        self.slow_reviews = if is_slow { self.slow_reviews.saturating_add(1) } else { 0 };
    }

    pub(super) const fn is_slow_at_shared_source(&self) -> bool {
        self.slow_reviews >= SLOW_REVIEWS_MAX
    }

    fn expire(&mut self, now: Instant) {
        self.demotion.take_if(|demotion| now >= demotion.until);
        if now >= self.active_until {
            (self.rate, self.slow_reviews, self.active_since) = (None, 0, now);
        }
        if now.since(self.active_until) >= RATE_TTL {
            *self =
                Self { position: self.position, active_since: now, active_until: self.active_until, ..Self::default() };
        }
    }
}
