//! Finds an order of the nodes that rarely crosses the cables between switches.
//!
//! A cable that a chain crosses several times has a full queue, so round-trip times under load show which nodes are on
//! the same side of it. On an idle network they show nothing, and the order stays as it is.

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

/// The round-trip times that the nodes have reported for one survey, in microseconds.
#[derive(Debug, Default)]
pub(super) struct Survey(BTreeMap<NodeId, Vec<(NodeId, u32)>>);

impl Survey {
    pub(super) fn record(&mut self, node: NodeId, round_trips: &[(NodeId, u32)]) {
        self.0.insert(node, round_trips.to_vec());
    }

    /// Returns a clearly better order than `current` that starts with the same node, if there is one. The order always
    /// continues with a nearby node, and keeps the current order among nodes that are about equally near.
    /// `rate` is the highest rate of any node, in bytes per second.
    pub(super) fn better_order(&self, current: &[NodeId], rate: u64) -> Option<Vec<NodeId>> {
        let resolution = (QUEUE_BYTES_MIN * 1_000_000 / rate.max(1)).clamp(QUEUE_MICROS_MIN.0, QUEUE_MICROS_MIN.1);
        let delays = self.delays_between(current);
        // A node reports only its nearest peers, so a missing delay is at least as long as all others.
        let longest = delays.iter().flat_map(BTreeMap::values).copied().max()?;
        let total = |order: &[usize]| -> u64 {
            let delay = |hop: &[usize]| delays[hop[0]].get(&hop[1]).copied().unwrap_or(longest);
            order.windows(2).map(delay).filter(|delay| *delay > resolution).sum()
        };
        let (mut order, mut is_placed) = (Vec::new(), alloc::vec![false; current.len()]);
        let mut next = Some(0);
        while let Some(last) = next {
            order.push(last);
            is_placed[last] = true;
            let candidates = || delays[last].iter().filter(|(index, _)| !is_placed[**index]);
            let least = candidates().map(|(_, delay)| *delay).min().unwrap_or(0);
            let most = delays[last].values().copied().max().unwrap_or(0);
            let limit = least + resolution.max(most / 4);
            let nearby = candidates().find(|(_, delay)| **delay <= limit).map(|(index, _)| *index);
            next = nearby.or_else(|| is_placed.iter().position(|is_placed| !is_placed));
        }
        let before = total(&(0..current.len()).collect::<Vec<_>>());
        let is_better = total(&order) * 100 < before * IMPROVED_DELAY_PERCENT_MAX;
        is_better.then(|| order.into_iter().map(|index| current[index]).collect())
    }

    /// Returns for each of `nodes` the delays to the others, by index. The shortest round trips of both ends are
    /// subtracted, because that time is spent on their own links, which every order has to use.
    fn delays_between(&self, nodes: &[NodeId]) -> Vec<BTreeMap<usize, u64>> {
        let indices: BTreeMap<NodeId, usize> = nodes.iter().copied().zip(0..).collect();
        let mut delays = alloc::vec![BTreeMap::<usize, u64>::new(); nodes.len()];
        for (from, node) in nodes.iter().enumerate() {
            for (peer, micros) in self.0.get(node).into_iter().flatten() {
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
        delays
    }
}
