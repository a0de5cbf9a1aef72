//! Switches and cables with a finite speed. Each room has a switch, and a cable to the switch of room 0, which has the
//! uplink. Every cable carries its rate in each direction. Wireless machines share one channel for both directions.

use crate::world::{Micros, SECOND};

/// The most bytes that wait in front of a link.
const QUEUE_BYTES: u64 = 48 * 1024;

/// The number of times that capacity which some transfers cannot use is offered to the others.
const SHARING_ROUNDS: usize = 3;

/// The network of a crowd. All rates are in bytes per second.
#[derive(Clone, Debug)]
pub struct Lan {
    rooms: Vec<usize>,
    is_wireless: Vec<bool>,
    /// The uplink, the sending and the receiving direction of each node's cable and then of each room's, and the channel.
    links: Vec<Link>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    rate: u64,
    /// The bytes that this link kept its senders from sending in the last step.
    held_up: u64,
    /// The bytes of control messages, which the transfers of the next steps cannot use.
    owed: u64,
    carried: u64,
}

/// One transfer during one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flow {
    /// The sending node, or `None` for upstream.
    pub(super) from: Option<usize>,
    pub(super) to: usize,
    pub(super) wanted: u64,
    pub(super) granted: u64,
}

impl Lan {
    /// Creates a network in which all cables, the channel and the uplink have the same rate. `rooms` yields the room of each node.
    pub fn new(rate: u64, rooms: impl IntoIterator<Item = usize>) -> Self {
        let rooms: Vec<usize> = rooms.into_iter().collect();
        let cables = rooms.len() + rooms.iter().max().map_or(0, |last| last + 1);
        let links = vec![Link { rate, ..Link::default() }; 2 + 2 * cables];
        Self { is_wireless: vec![false; rooms.len()], rooms, links }
    }

    /// Changes the rates at which `node` can send and receive.
    pub fn limit_node(&mut self, node: usize, sending: u64, receiving: u64) {
        (self.links[1 + 2 * node].rate, self.links[2 + 2 * node].rate) = (sending, receiving);
    }

    /// Moves `node` to the wireless channel.
    pub fn make_wireless(&mut self, node: usize) {
        self.is_wireless[node] = true;
    }

    /// Changes the rate of the uplink.
    pub fn limit_uplink(&mut self, rate: u64) {
        self.links[0].rate = rate;
    }

    pub(super) fn uplink_rate(&self) -> u64 {
        self.links[0].rate
    }

    /// Returns the bytes of files that the uplink, the busiest node and the busiest shared link have sent.
    pub(super) fn counters(&self) -> [u64; 3] {
        let carried: Vec<u64> = self.links.iter().map(|link| link.carried).collect();
        let (nodes, rooms) = carried[1..].split_at(2 * self.rooms.len());
        [carried[0], nodes.iter().step_by(2).copied().max().unwrap_or(0), rooms.iter().copied().max().unwrap_or(0)]
    }

    fn path(&self, from: Option<usize>, to: usize) -> impl Iterator<Item = usize> + use<> {
        let (source, target) = (from.map_or(0, |from| self.rooms[from]), self.rooms[to]);
        let cable = |room: usize| (source != target && room != 0).then_some(1 + 2 * (self.rooms.len() + room));
        let port = |node: usize, direction| match self.is_wireless[node] {
            true => self.links.len() - 1,
            false => direction + 2 * node,
        };
        let first = from.map_or(0, |from| port(from, 1));
        [Some(first), cable(source), cable(target).map(|sending| sending + 1), Some(port(to, 2))].into_iter().flatten()
    }

    /// Charges a control message to its links, and returns the time that it waits in their queues.
    pub(crate) fn carry_message(&mut self, from: usize, to: usize, bytes: u64) -> Micros {
        let delays = self.path(Some(from), to).map(|index| {
            let link = &mut self.links[index];
            link.owed += bytes;
            link.owed.max(link.held_up.min(QUEUE_BYTES)) * SECOND / link.rate
        });
        delays.sum()
    }

    /// Divides what the links carry in `step` evenly among the flows that want it.
    pub(super) fn share(&mut self, step: Micros, flows: &mut [Flow]) {
        let capacities = self.links.iter_mut().map(|link| {
            let capacity = link.rate * step / SECOND;
            let paid = link.owed.min(capacity);
            (link.owed, link.held_up) = (link.owed - paid, 0);
            capacity - paid
        });
        let mut free: Vec<u64> = capacities.collect();
        let mut hungry: Vec<&mut Flow> = flows.iter_mut().collect();
        for _ in 0..SHARING_ROUNDS {
            let mut users = vec![0; free.len()];
            hungry.iter().flat_map(|flow| self.path(flow.from, flow.to)).for_each(|link| users[link] += 1);
            let shares: Vec<u64> = free.iter().zip(&users).map(|(free, users)| free / users.max(&1)).collect();
            for flow in &mut hungry {
                let bytes = self.path(flow.from, flow.to).map(|link| shares[link]).fold(flow.wanted, u64::min);
                (flow.wanted, flow.granted) = (flow.wanted - bytes, flow.granted + bytes);
                for link in self.path(flow.from, flow.to) {
                    free[link] -= bytes;
                    self.links[link].carried += bytes;
                }
            }
            hungry.retain(|flow| {
                let bottleneck = self.path(flow.from, flow.to).find(|link| free[*link] < users[*link]);
                bottleneck.into_iter().for_each(|link| self.links[link].held_up += flow.wanted);
                flow.wanted > 0 && bottleneck.is_none()
            });
        }
    }
}
