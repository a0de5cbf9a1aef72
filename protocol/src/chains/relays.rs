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

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Relay {
    pub(super) link: Link,
    pub(super) place: Place,
    /// A hash of the origins of its clients' mirrors.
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
    /// The node is not asked to give up the lead again before this time.
    pub(super) keeps_lead_until: Instant,
    /// When the node's last turn to compare its predecessors with upstream ends.
    pub(super) compares_until: Instant,
}

/// Where a node is in the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    /// The position on the ring along which all chains run. It starts as the node's address.
    position: u128,
    room: Room,
}

/// The room in which a survey has last found a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Room {
    /// The group with more than half of the surveyed nodes, which can be several rooms. That is also the best guess for a
    /// node that has not been surveyed.
    #[default]
    Largest,
    Numbered(u64),
    /// The survey has found other rooms, but not this node's. Such nodes can be anywhere, so they do not form a room.
    Unconfirmed,
}

impl Place {
    /// Returns the sort key of this place in a chain that starts at `leader`. The leader's room comes first, because
    /// the ring alone would return to that room at its end.
    pub(super) fn distance_from(self, leader: Self) -> impl Ord + use<> {
        let is_in_leaders_room = self.room != Room::Unconfirmed && self.room == leader.room;
        (!is_in_leaders_room, self.position.wrapping_sub(leader.position))
    }
}

/// The reason why a node is at the end of the chains.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demotion {
    pub(super) rate: u64,
    /// The reader to which the node has sent slowly, or `None` if the node itself has read slowly.
    accuser: Option<NodeId>,
    until: Instant,
}

impl Demotion {
    fn new(now: Instant, rate: u64, accuser: Option<NodeId>) -> Self {
        Self { rate, accuser, until: now + DEMOTION_DURATION }
    }

    /// Returns whether the node sends slowly, which a fast download does not refute.
    pub(super) const fn is_for_sending(&self) -> bool {
        self.accuser.is_some()
    }
}

#[derive(Debug, Default)]
pub(super) struct Relays {
    nodes: BTreeMap<NodeId, Relay>,
    /// The number of rooms that surveys have found so far.
    rooms_found: u64,
    /// Until this time, a node has recently been demoted by mistake.
    doubts_readers_until: Instant,
}

impl Relays {
    pub(super) fn get(&self, node: NodeId) -> Relay {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    pub(super) fn update(&mut self, node: NodeId, change: impl FnOnce(&mut Relay)) {
        self.nodes.entry(node).and_modify(change);
    }

    /// Returns the nodes that are downloading or have only just finished.
    pub(super) fn active(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, relay)| now < relay.active_until).map(|(node, _)| *node)
    }

    pub(super) fn record_report(
        &mut self,
        now: Instant,
        node: NodeId,
        (address, link): (u128, Link),
        rate: Option<u64>,
    ) {
        if self.nodes.len() >= RELAYS_MAX && !self.nodes.contains_key(&node) {
            return;
        }
        let place = Place { position: address, room: Room::default() };
        let relay = self.nodes.entry(node).or_insert(Relay { place, ..Relay::default() });
        relay.expire(now);
        relay.link = link;
        relay.active_until = now + SILENCE_TIMEOUT;
        if let Some(rate) = rate {
            relay.is_speeding_up = relay.rate.is_some_and(|before| rate.saturating_sub(before) > before / 8);
            let sustained = rate.min(relay.rate.replace(rate).unwrap_or(0));
            relay.best_rate = relay.best_rate.max(sustained);
            relay
                .demotion
                .take_if(|demotion| !demotion.is_for_sending() && is_clearly_faster(sustained, demotion.rate));
        }
    }

    /// Records that `reader` gets bytes from `source` too slowly. Either node can be the cause, so the reader is
    /// demoted, and the source only if another reader has been slow behind it too. Where that has proved wrong, slow
    /// readers are common, and only one that has been faster before counts against its source.
    pub(super) fn record_slow_hop(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        let Relay { rate, best_rate, slow_reader, .. } = self.get(reader);
        let rate = rate.unwrap_or(0);
        // The node that was slow behind this reader may be fast.
        if let Some(node) = slow_reader {
            self.update(node, |relay| relay.demotion = None);
        }
        self.update(reader, |relay| {
            relay.demotion = Some(Demotion::new(now, rate, None));
            relay.slow_reader = None;
        });
        let is_credible = now >= self.doubts_readers_until || is_clearly_faster(best_rate, rate);
        self.update(source, |relay| {
            if relay.slow_reader.replace(reader).is_some_and(|earlier| earlier != reader) && is_credible {
                relay.demotion.get_or_insert(Demotion::new(now, rate, Some(reader)));
            }
        });
    }

    /// Returns the nodes that [`Self::record_slow_hop`] would change.
    pub(super) fn changed_by_slow_hop(&self, source: NodeId, reader: NodeId) -> impl Iterator<Item = NodeId> {
        [source, reader].into_iter().chain(self.get(reader).slow_reader)
    }

    /// Records that `reader` has been behind `source` for a while, and reads from nobody else. A sender's demotion is
    /// undone if it now sends fast, or if the reader that accused it is just as slow behind another node.
    pub(super) fn record_sole_source(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        let Some(rate) = self.get(reader).rate else { return };
        for (node, relay) in &mut self.nodes {
            let is_refuted = |demotion: &mut Demotion| {
                if *node == source {
                    demotion.is_for_sending() && is_clearly_faster(rate, demotion.rate)
                } else {
                    demotion.accuser == Some(reader) && !is_clearly_faster(rate, demotion.rate)
                }
            };
            if relay.demotion.take_if(is_refuted).is_some() {
                self.doubts_readers_until = now + DEMOTION_DURATION;
            }
        }
    }

    /// Records that `source` has turned out to be the cause of `reader`'s low rate.
    pub(super) fn record_slow_sender(&mut self, now: Instant, source: NodeId, reader: NodeId) {
        let demotion = Demotion::new(now, self.get(reader).rate.unwrap_or(0), Some(reader));
        self.update(reader, |relay| relay.demotion = None);
        self.update(source, |relay| relay.demotion = Some(demotion));
    }

    /// Returns whether `source` is demoted, or may be the reason why `reader` is.
    pub(super) fn is_doubtful_source(&self, source: NodeId, reader: NodeId) -> bool {
        let source = self.get(source);
        let may_have_slowed_reader = source.slow_reader == Some(reader) && self.get(reader).demotion.is_some();
        source.demotion.is_some() || may_have_slowed_reader
    }

    /// Redistributes the positions of the nodes in `rooms`, so that the ring runs from their first node through one room
    /// after the other. A room with a single node stands for a node whose room is unknown. Returns whether any node
    /// has a new position.
    pub(super) fn adopt_rooms(&mut self, mut rooms: Vec<Vec<NodeId>>) -> bool {
        let Some(leader) = rooms.iter().flatten().next().map(|node| self.get(*node).place) else { return false };
        let mut positions: Vec<u128> = rooms.iter().flatten().map(|node| self.get(*node).place.position).collect();
        positions.sort_unstable_by_key(|position| position.wrapping_sub(leader.position));
        let crowd = positions.len();

        let distance = |node: &NodeId| self.get(*node).place.distance_from(leader);
        rooms.iter_mut().for_each(|nodes| nodes.sort_by_key(distance));
        rooms.sort_by_key(|nodes| nodes.first().map(distance));

        let mut has_moved_nodes = false;
        let mut positions = positions.into_iter();
        for nodes in &rooms {
            self.rooms_found += 1;
            for (node, position) in nodes.iter().zip(&mut positions) {
                // All rooms whose cables have no queue look like a single one, so a group with more than half of the
                // nodes keeps its earlier room numbers. So does a single node.
                let is_largest = 2 * nodes.len() > crowd;
                let earlier = self.get(*node).place.room;
                let room = if nodes.len() > 1 && !is_largest {
                    Room::Numbered(self.rooms_found)
                } else if matches!(earlier, Room::Numbered(_)) {
                    earlier
                } else if is_largest {
                    Room::Largest
                } else {
                    Room::Unconfirmed
                };
                has_moved_nodes |= position != self.get(*node).place.position;
                self.update(*node, |relay| relay.place = Place { position, room });
            }
        }
        has_moved_nodes
    }

    /// Gives the nodes the demotions that they had `before` a repair.
    pub(super) fn restore_demotions(&mut self, now: Instant, before: &BTreeMap<NodeId, Relay>) {
        self.doubts_readers_until = now + DEMOTION_DURATION;
        for (node, &Relay { demotion, slow_reader, .. }) in before {
            self.update(*node, |relay| *relay = Relay { demotion, slow_reader, ..*relay });
        }
    }

    pub(super) fn swap_positions(&mut self, one: NodeId, other: NodeId) {
        let positions = (self.get(one).place.position, self.get(other).place.position);
        self.update(one, |relay| relay.place.position = positions.1);
        self.update(other, |relay| relay.place.position = positions.0);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.nodes.retain(|_, relay| now.since(relay.active_until) < POSITION_TTL);
        self.nodes.values_mut().for_each(|relay| relay.expire(now));
    }
}

impl Relay {
    /// Returns the rate at which the node will probably relay. A slow sender counts less than its measured rate, so that
    /// it comes after the readers that it has slowed down.
    pub(super) fn expected_rate(&self) -> u64 {
        let measured = self.demotion.map(|it| if it.is_for_sending() { it.rate / 2 } else { it.rate });
        measured.unwrap_or(u64::MAX).min(self.link.send_rate)
    }

    fn expire(&mut self, now: Instant) {
        self.demotion.take_if(|demotion| now >= demotion.until);
        if now >= self.active_until {
            self.rate = None;
            self.active_since = now;
        }
        if now.since(self.active_until) >= RATE_TTL {
            *self = Self { place: self.place, active_since: now, active_until: self.active_until, ..Self::default() };
        }
    }
}
