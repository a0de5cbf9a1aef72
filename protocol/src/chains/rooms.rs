//! Finds an order of the nodes that rarely crosses the cables between switches.
//!
//! A cable that a chain crosses several times has a full queue, so round-trip times under load show which nodes are on
//! the same side of it. On an idle network they show nothing, and the order stays as it is. Busy machines delay
//! responses at random, and some order always avoids those delays by chance, so a second survey must confirm an order.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::identity::NodeId;

/// A new order must cut the sum of the delays between neighbours to this share, in percent.
const IMPROVED_DELAY_PERCENT_MAX: u64 = 70;

/// A delay counts as a queue only if this many bytes could be sent in that time. Shorter delays come from busy
/// processors.
const QUEUE_BYTES_MIN: u64 = 16 * 1024;

/// The bounds of that time in microseconds. The upper one applies if congestion hides the speed of the links.
const QUEUE_MICROS_MIN: (u64, u64) = (500, 15_000);

/// A queue counts as that of a shared cable only if it delays most round trips of this many nodes. A single node's own
/// link can be congested during only a part of a survey.
const NODES_BEHIND_QUEUE_MIN: usize = 3;

/// One measurement of the round-trip times between the downloading nodes.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The times that each node has reported, in microseconds.
    round_trips: BTreeMap<NodeId, Vec<(NodeId, u32)>>,
    /// The nodes of the previous survey in their order, and the order of their indices that this survey checks.
    proposal: Option<(Vec<NodeId>, Vec<usize>)>,
}

#[derive(Debug)]
pub(super) enum SurveyResult {
    Unchanged,
    /// There seems to be a better order, which this further survey will check.
    Unconfirmed(Survey),
    /// This order is clearly better, and starts with the same node.
    Better(Vec<NodeId>),
}

/// The delays between nodes, which are identified by their index in the current order.
struct Delays {
    measured: Vec<BTreeMap<usize, u64>>,
    /// The median of each node's measured delays.
    usual: Vec<u64>,
}

impl Survey {
    /// Records the times in a report from `node`, which can be none. Returns whether the node is new to this survey.
    pub(super) fn record(&mut self, node: NodeId, round_trips: &[(NodeId, u32)]) -> bool {
        let is_new = !self.round_trips.contains_key(&node);
        if is_new || !round_trips.is_empty() {
            self.round_trips.insert(node, round_trips.to_vec());
        }
        is_new
    }

    /// Looks for a better order than `current`. `rate` is the highest rate of any node, in bytes per second.
    pub(super) fn conclude(mut self, current: Vec<NodeId>, rate: u64) -> SurveyResult {
        let resolution = (QUEUE_BYTES_MIN * 1_000_000 / rate.max(1)).clamp(QUEUE_MICROS_MIN.0, QUEUE_MICROS_MIN.1);
        if let Some((nodes, order)) = self.proposal.take() {
            return if self.delays_between(&nodes).is_improvement(&order, resolution) {
                SurveyResult::Better(order.into_iter().map(|index| nodes[index]).collect())
            } else {
                SurveyResult::Unchanged
            };
        }
        let delays = self.delays_between(&current);
        let order = delays.nearest_neighbour_order(resolution);
        if delays.is_improvement(&order, resolution) {
            SurveyResult::Unconfirmed(Self { proposal: Some((current, order)), ..Self::default() })
        } else {
            SurveyResult::Unchanged
        }
    }

    /// Returns the delays between `nodes`. The shortest round trips of both ends are subtracted, because that time is
    /// spent on their own links, which every order has to use.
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
        let median = |row: &BTreeMap<usize, u64>| {
            let mut sorted: Vec<u64> = row.values().copied().collect();
            sorted.sort_unstable();
            sorted.get(sorted.len() / 2).copied().unwrap_or(0)
        };
        Delays { usual: delays.iter().map(median).collect(), measured: delays }
    }
}

impl Delays {
    /// Returns the delay of a hop. Pings get lost, and a large site measures only some pairs, so it can be an estimate.
    fn of_hop(&self, from: usize, to: usize) -> u64 {
        self.measured[from].get(&to).copied().unwrap_or(self.usual[from].max(self.usual[to]))
    }

    /// Returns an order that always continues with a nearby node, and keeps the current order among nodes that are about
    /// equally near.
    fn nearest_neighbour_order(&self, resolution: u64) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.measured.len()).collect();
        for placed in 1..order.len() {
            let last = order[placed - 1];
            let delays = || order[placed..].iter().map(|next| self.of_hop(last, *next));
            let most = self.measured[last].values().copied().max().unwrap_or(0);
            let limit = delays().min().unwrap_or(0) + resolution.max(most / 4);
            let skipped = delays().position(|delay| delay <= limit).unwrap_or(0);
            order[placed..=placed + skipped].rotate_right(1);
        }
        order
    }

    /// Returns whether `order` has clearly less delay than the current order. Delays up to `resolution` do not count.
    fn is_improvement(&self, order: &[usize], resolution: u64) -> bool {
        let total = |order: &[usize]| -> u64 {
            order.windows(2).map(|hop| self.of_hop(hop[0], hop[1])).filter(|delay| *delay > resolution).sum()
        };
        self.usual.iter().filter(|delay| **delay > resolution).count() >= NODES_BEHIND_QUEUE_MIN
            && total(order) * 100 < total(&(0..order.len()).collect::<Vec<_>>()) * IMPROVED_DELAY_PERCENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1_250_000;

    fn nodes(numbers: impl IntoIterator<Item = u8>) -> Vec<NodeId> {
        numbers.into_iter().map(|number| NodeId([number; 16])).collect()
    }

    /// Concludes `survey` for the nodes in `order`. Each node measures those whose numbers differ by at most `reach`.
    fn conclude(mut survey: Survey, order: &[NodeId], reach: u8, is_behind_queue: fn(u8) -> bool) -> SurveyResult {
        for from in order {
            let peers = order.iter().filter(|to| to.0[0].abs_diff(from.0[0]) <= reach);
            let micros = |to: &NodeId| 50_000 * u32::from(is_behind_queue(from.0[0]) != is_behind_queue(to.0[0]));
            survey.record(*from, &peers.map(|to| (*to, micros(to))).collect::<Vec<_>>());
        }
        survey.conclude(order.to_vec(), RATE)
    }

    fn survey_twice(order: &[NodeId], reach: u8, queues: [fn(u8) -> bool; 2]) -> SurveyResult {
        let SurveyResult::Unconfirmed(next) = conclude(Survey::default(), order, reach, queues[0]) else {
            panic!("the first survey proposes no order")
        };
        conclude(next, order, reach, queues[1])
    }

    #[test]
    fn delays_that_do_not_recur_leave_the_order_unchanged() {
        let result = survey_twice(&nodes(0..12), 12, [|node| node % 2 == 0, |node| node % 4 < 2]);
        assert!(matches!(result, SurveyResult::Unchanged), "{result:?}");
    }

    #[test]
    fn large_site_serves_the_room_of_the_leader_first_and_splits_no_other() {
        let result = survey_twice(&nodes((85..120).chain(0..85)), 40, [|node| (80..90).contains(&node); 2]);
        let expected = nodes((85..90).chain(80..85).chain(90..120).chain(0..80));
        assert!(matches!(&result, SurveyResult::Better(order) if *order == expected), "{result:?}");
    }
}
