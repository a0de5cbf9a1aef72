//! Finds out which nodes share a *room*, which is a part of the network behind one cable.
//!
//! A cable that a chain crosses several times has a full queue, so round-trip times under load show which nodes are on
//! the same side of it. On an idle network they show nothing. Single round trips are also delayed at random, by busy
//! machines and by their own links. Every decision therefore uses the median for a whole room, and a room counts only
//! if two rounds of a survey find exactly the same nodes in it.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::identity::NodeId;

/// A delay counts as a queue only if this many bytes could be sent in that time. Shorter delays come from busy
/// processors.
const QUEUE_BYTES_MIN: u64 = 16 * 1024;

/// The bounds of that time in microseconds. The upper one applies if congestion hides the speed of the links.
const QUEUE_MICROS_MIN: (u64, u64) = (500, 15_000);

/// The smallest room that a survey can find. Two nodes can seem close to each other by chance.
const NODES_PER_ROOM_MIN: usize = 3;

/// The maximum number of rounds in a survey.
const ROUNDS_MAX: usize = 3;

/// The nodes of a room, each as its index in the surveyed chain, in ascending order.
type Room = Vec<usize>;

/// A search for rooms. Each of its rounds measures the round-trip times between the downloading nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The times that each node has reported, in microseconds.
    round_trips: BTreeMap<NodeId, Vec<(NodeId, u32)>>,
    /// The chain that the earlier rounds have surveyed.
    chain: Option<Vec<NodeId>>,
    /// The rooms that each earlier round has found.
    earlier_rounds: Vec<Vec<Room>>,
}

#[derive(Debug)]
pub(super) enum SurveyResult {
    /// No room is visibly entered twice.
    Unchanged,
    /// The chain seems to enter a room twice, which a further round will check.
    Unconfirmed(Survey),
    /// The chain enters one of these rooms twice. The first node of the first room is its leader.
    Rooms(Vec<Vec<NodeId>>),
}

/// The delays between the nodes of a chain, by their indices, in microseconds. Pings get lost, and a large site measures
/// only some pairs.
struct Delays(Vec<BTreeMap<usize, u64>>);

impl Survey {
    /// Records the times in a report from `node`, which can be none. Returns whether the node is new to this survey.
    pub(super) fn record(&mut self, node: NodeId, round_trips: &[(NodeId, u32)]) -> bool {
        let is_new = !self.round_trips.contains_key(&node);
        if is_new || !round_trips.is_empty() {
            self.round_trips.insert(node, round_trips.to_vec());
        }
        is_new
    }

    /// Looks for a room that `chain` enters twice. `rate` is the highest rate of any node, in bytes per second.
    pub(super) fn conclude(mut self, chain: Vec<NodeId>, rate: u64) -> SurveyResult {
        let resolution = (QUEUE_BYTES_MIN * 1_000_000 / rate.max(1)).clamp(QUEUE_MICROS_MIN.0, QUEUE_MICROS_MIN.1);
        let chain = self.chain.take().unwrap_or(chain);
        let delays = self.delays_between(&chain);
        let found = delays.assign_to_nearest(&delays.separate_rooms(delays.group_nearby_nodes(resolution), resolution));

        let rooms = self.dissolve_unconfirmed(&found);
        if is_entered_twice(&rooms) {
            let nodes_of = |room: &Room| room.iter().map(|index| chain[*index]).collect();
            return SurveyResult::Rooms(rooms.iter().map(nodes_of).collect());
        }

        self.earlier_rounds.push(found);
        if self.earlier_rounds.len() < ROUNDS_MAX && is_entered_twice(&self.earlier_rounds[0]) {
            SurveyResult::Unconfirmed(Self { round_trips: BTreeMap::new(), chain: Some(chain), ..self })
        } else {
            SurveyResult::Unchanged
        }
    }

    /// Keeps the rooms that an earlier round has found too, and makes each other node a room of its own. Those nodes
    /// keep their order, because the end of a long chain is seconds behind its head, and every move makes nodes wait.
    fn dissolve_unconfirmed(&self, found: &[Room]) -> Vec<Room> {
        let is_confirmed = |room: &Room| self.earlier_rounds.iter().any(|earlier| earlier.contains(room));
        let (mut rooms, others): (Vec<Room>, Vec<Room>) = found.iter().cloned().partition(is_confirmed);
        rooms.extend(others.into_iter().flatten().map(|node| alloc::vec![node]));
        rooms.sort_unstable();
        rooms
    }

    /// Returns the delays between `nodes`. The shortest round trips of both ends are subtracted, because that time is
    /// spent on their own links.
    fn delays_between(&self, nodes: &[NodeId]) -> Delays {
        let indices: BTreeMap<NodeId, usize> = nodes.iter().copied().zip(0..).collect();
        let mut delays = alloc::vec![BTreeMap::<usize, u64>::new(); nodes.len()];
        for (from, node) in nodes.iter().enumerate() {
            for (peer, micros) in self.round_trips.get(node).into_iter().flatten() {
                let Some(to) = indices.get(peer).copied().filter(|to| *to != from) else { continue };
                let micros = u64::from(*micros);
                let shorter = delays[from].get(&to).map_or(micros, |reverse| micros.min(*reverse));
                delays[from].insert(to, shorter);
                delays[to].insert(from, shorter);
            }
        }
        let own_link: Vec<u64> = delays.iter().map(|row| row.values().copied().min().unwrap_or(0)).collect();
        for (from, row) in delays.iter_mut().enumerate() {
            row.iter_mut().for_each(|(to, delay)| *delay = delay.saturating_sub(own_link[from] + own_link[*to]));
        }
        Delays(delays)
    }
}

impl Delays {
    /// Returns the median delay from `node` to the nodes of `room`, if any has been measured.
    fn to_room(&self, node: usize, room: &[usize]) -> Option<u64> {
        // A large site can have one huge room or hundreds of small ones, so iterate over the shorter list.
        let row = &self.0[node];
        if room.len() < row.len() {
            median(room.iter().filter_map(|peer| row.get(peer).copied()))
        } else {
            median(row.iter().filter(|(peer, _)| room.binary_search(peer).is_ok()).map(|(_, delay)| *delay))
        }
    }

    /// Returns the delay to the nearest of `rooms`, and that room's index.
    fn nearest(&self, node: usize, rooms: &[Room]) -> Option<(u64, usize)> {
        rooms.iter().zip(0..).filter_map(|(room, index)| Some((self.to_room(node, room)?, index))).min()
    }

    /// Adds each node to the nearest group, or starts a new group if a queue separates the node from all of them.
    fn group_nearby_nodes(&self, resolution: u64) -> Vec<Room> {
        let mut groups: Vec<Room> = Vec::new();
        for node in 0..self.0.len() {
            match self.nearest(node, &groups) {
                Some((delay, group)) if delay <= resolution => groups[group].push(node),
                _ => groups.push(alloc::vec![node]),
            }
        }
        groups
    }

    /// Merges the `groups` that no queue separates, and drops those that are too small.
    fn separate_rooms(&self, mut groups: Vec<Room>, resolution: u64) -> Vec<Room> {
        groups.sort_by_key(|group| core::cmp::Reverse(group.len()));
        let mut rooms: Vec<Room> = Vec::new();
        for group in groups.into_iter().filter(|group| group.len() > 1) {
            match rooms.iter_mut().find(|room| self.queue_between(room, &group).is_some_and(|it| it <= resolution)) {
                Some(room) => {
                    room.extend(group);
                    room.sort_unstable();
                }
                None => rooms.push(group),
            }
        }
        rooms.retain(|room| room.len() >= NODES_PER_ROOM_MIN);
        rooms
    }

    /// Returns how much longer the round trips between two rooms take than those within them.
    fn queue_between(&self, one: &[usize], other: &[usize]) -> Option<u64> {
        let delay = |from: &[usize], to| median(from.iter().filter_map(|node| self.to_room(*node, to)));
        Some(delay(one, other)?.saturating_sub(delay(one, one)?.midpoint(delay(other, other)?)))
    }

    /// Puts every node into the nearest of `rooms`. A node without a measurement stays with its predecessor.
    fn assign_to_nearest(&self, rooms: &[Room]) -> Vec<Room> {
        let mut assigned = BTreeMap::<usize, Room>::new();
        let mut room = 0;
        for node in 0..self.0.len() {
            room = self.nearest(node, rooms).map_or(room, |(_, nearest)| nearest);
            assigned.entry(room).or_default().push(node);
        }
        assigned.into_values().collect()
    }
}

/// Returns whether the chain leaves one of `rooms`, and returns to it later.
fn is_entered_twice(rooms: &[Room]) -> bool {
    rooms.iter().any(|room| room.windows(2).any(|pair| pair[0] + 1 < pair[1]))
}

/// Returns the upper median. With the lower one, a node that is near to two rooms would draw both into its group.
fn median(delays: impl Iterator<Item = u64>) -> Option<u64> {
    let mut delays: Vec<u64> = delays.collect();
    delays.sort_unstable();
    delays.get(delays.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1_250_000;

    /// Returns whether a queue delays the round trip between two nodes.
    type Queues = fn(u8, u8) -> bool;

    const NO_QUEUE: Queues = |_, _| false;
    const TWO_ROOMS: Queues = |from, to| from / 6 != to / 6;

    fn nodes(numbers: impl IntoIterator<Item = u8>) -> Vec<NodeId> {
        numbers.into_iter().map(|number| NodeId([number; 16])).collect()
    }

    /// Surveys `chain` until there is a result, which must take all `rounds`. Each node measures those whose numbers
    /// differ by at most 40.
    fn rooms_of(chain: impl IntoIterator<Item = u8>, rounds: &[Queues]) -> Vec<Vec<NodeId>> {
        let chain = nodes(chain);
        let mut result = SurveyResult::Unconfirmed(Survey::default());
        for is_delayed in rounds {
            let SurveyResult::Unconfirmed(mut survey) = result else { panic!("the survey has ended early") };
            for from in &chain {
                let peers = chain.iter().filter(|to| to.0[0].abs_diff(from.0[0]) <= 40);
                let micros = |to: &NodeId| 50_000 * u32::from(is_delayed(from.0[0], to.0[0]));
                survey.record(*from, &peers.map(|to| (*to, micros(to))).collect::<Vec<_>>());
            }
            result = survey.conclude(chain.clone(), RATE);
        }
        match result {
            SurveyResult::Rooms(rooms) => rooms,
            SurveyResult::Unchanged => Vec::new(),
            SurveyResult::Unconfirmed(_) => panic!("the survey has not ended"),
        }
    }

    #[test]
    fn delays_that_do_not_recur_leave_the_order_unchanged() {
        let rounds: [Queues; 3] = [|from, to| from % 2 != to % 2, |from, to| from % 3 != to % 3, NO_QUEUE];
        assert!(rooms_of(0..12, &rounds).is_empty());
    }

    #[test]
    fn chain_that_enters_each_room_once_needs_one_round() {
        assert!(rooms_of(0..12, &[TWO_ROOMS]).is_empty());
    }

    #[test]
    fn rooms_are_found_despite_single_delays_and_a_round_without_a_queue() {
        let disturbed: Queues = |from, to| TWO_ROOMS(from, to) || from + to == 17;
        let rooms = rooms_of((11..12).chain(0..11), &[disturbed, NO_QUEUE, TWO_ROOMS]);
        assert_eq!(rooms, [nodes((11..12).chain(6..11)), nodes(0..6)]);
    }

    #[test]
    fn leader_between_two_rooms_does_not_hide_them() {
        let queues: Queues = |from, to| from != 0 && to != 0 && from % 2 != to % 2;
        assert_eq!(rooms_of(0..13, &[queues; 2])[1], nodes((2..13).step_by(2)));
    }

    #[test]
    fn nodes_in_unconfirmed_rooms_are_not_merged() {
        let first: Queues = |from, to| from / 4 != to / 4;
        let second: Queues = |from, to| (from < 4) != (to < 4) || (from < 7) != (to < 7);
        let rooms = rooms_of((2..12).chain(0..2), &[first, second]);
        assert_eq!(rooms[0], nodes([2, 3, 0, 1]));
        assert_eq!(rooms[1..], (4..12).map(|number| nodes([number])).collect::<Vec<_>>());
    }

    #[test]
    fn large_site_serves_the_room_of_the_leader_first_and_splits_no_other() {
        let queues: Queues = |from, to| (80..90).contains(&from) != (80..90).contains(&to);
        let rooms = rooms_of((85..120).chain(0..85), &[queues; 2]);
        assert_eq!(rooms, [nodes((85..90).chain(80..85)), nodes((90..120).chain(0..80))]);
    }
}
