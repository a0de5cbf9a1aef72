//! Tracks which clients wait for which requests, and derives from that which requests and lanes are demand.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imirror_protocol::NodeId;

use super::{LaneId, Place, Priority, RequestId, RequestState};

/// The number of parallel downloads that a tool is assumed to have without a hook. It is dnf's default.
const USUAL_PARALLELISM: usize = 3;

/// The default of `[upstream] connections_per_host`. A higher value shows that several machines share an address.
const CONNECTIONS_OF_ONE_MACHINE: usize = 8;

/// A party that would have its own connections to upstream without this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientId {
    Address(IpAddr),
    /// One run of a package manager, among several that can share the address.
    Run(IpAddr, u64),
    Peer(NodeId),
    /// One run of a package manager on a workstation that downloads through this node.
    WorkstationRun(NodeId, u64),
    /// This node, when it needs a file in order to serve its clients.
    Node,
    /// The node's second attempts. As their client's requests, they would queue behind the ones that they back up.
    SecondAttempts,
}

impl ClientId {
    /// Returns whether this is another program or node, which would send a request of its own without this node.
    pub fn is_real(self) -> bool {
        !matches!(self, Self::Node | Self::SecondAttempts)
    }

    /// Returns the address of a client that is connected to this node.
    pub fn address(self) -> Option<IpAddr> {
        match self {
            Self::Address(address) | Self::Run(address, _) => Some(address),
            Self::Peer(_) | Self::WorkstationRun(..) | Self::Node | Self::SecondAttempts => None,
        }
    }
}

/// The number of downloads that a client's tool would run at once without a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Parallelism {
    /// A hook has raised the number, and states the original value.
    Stated(u8),
    /// The tool sends the node as many requests as it would send upstream.
    Unchanged,
}

/// A client that waits for a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Waiter {
    pub(crate) client: ClientId,
    pub(crate) parallelism: Parallelism,
    /// Whether the client has pipelined the request and is still receiving earlier responses.
    pub(crate) is_early: bool,
}

/// Adds or removes one occurrence of `key` in a multiset.
pub(crate) fn count<K: Ord + Copy>(set: &mut BTreeMap<K, usize>, key: K, change: isize) {
    match set.get(&key).unwrap_or(&0).saturating_add_signed(change) {
        0 => set.remove(&key),
        count => set.insert(key, count),
    };
}

/// A request in a client's queue. The order of the fields is the order of the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueueEntry {
    pub(super) is_early: bool,
    priority: Priority,
    pub(super) id: RequestId,
    pub(super) may_be_extra: bool,
}

#[derive(Default)]
pub(super) struct Client {
    parallelism: Option<Parallelism>,
    /// Lowers the client's parallelism while the host has a limit.
    pub(super) ceiling: Option<usize>,
    pub(super) queue: BTreeMap<QueueEntry, usize>,
    /// The lanes that carry the client's requests, each after the request's [`Waiter::is_early`].
    pub(super) lanes: BTreeMap<(bool, LaneId), usize>,
    /// Those of `lanes` that were opened for this client, and not for another one that needs the same file.
    pub(super) own_lanes: BTreeMap<LaneId, usize>,
    due_requests: isize,
    paused_requests: isize,
    running_metadata: isize,
}

impl Client {
    fn allowance(&self, connections_max: usize) -> usize {
        let original = match self.parallelism {
            Some(Parallelism::Stated(count)) => {
                connections_max.min(usize::from(count) * connections_max.div_ceil(CONNECTIONS_OF_ONE_MACHINE))
            }
            Some(_) => connections_max,
            None => 0,
        };
        original.min(self.ceiling.unwrap_or(usize::MAX))
    }

    /// Returns whether a request that the client has pipelined is queued.
    pub(super) fn is_pipelining(&self) -> bool {
        self.parallelism.is_some() && self.queue.keys().next_back().is_some_and(|last| last.is_early)
    }

    /// Returns whether a hook makes the client send more requests than it gets lanes.
    pub(super) fn is_raised(&self) -> bool {
        matches!(self.parallelism, Some(Parallelism::Stated(_)))
    }

    /// Returns the number of the client's connections to the node that wait for this host.
    pub(super) fn connection_count(&self) -> usize {
        self.due_requests.unsigned_abs().max(1)
    }

    pub(super) fn due_lanes(&self) -> impl Iterator<Item = LaneId> {
        self.lanes.keys().take_while(|(is_early, _)| !is_early).map(|(_, lane)| *lane)
    }

    /// Returns the lanes that stand for the client's own connections. A pipeline of early requests stands for one.
    fn demand_lanes(&self, allowance: usize) -> impl Iterator<Item = LaneId> {
        let due = self.due_lanes().take(allowance + usize::from(self.running_metadata > 0)).count();
        self.lanes.keys().take(due.max(allowance.min(1))).map(|(_, lane)| *lane)
    }

    fn is_demand(&self, next: &QueueEntry, allowance: usize) -> bool {
        if next.is_early {
            return allowance > 0 && self.own_lanes.is_empty() && self.paused_requests == 0;
        }
        // No package manager requests metadata while it downloads packages, so such a request comes from another
        // machine behind the same address. A paused request keeps its share, so that later ones do not overtake it.
        let is_first_metadata = next.priority == Priority::Metadata && self.running_metadata == 0;
        let is_within_allowance =
            self.due_lanes().take(allowance).count() + self.paused_requests.unsigned_abs() < allowance;
        is_within_allowance || is_first_metadata
    }

    /// After a refusal, limits a client with unusually many requests to its other lanes. Returns whether it did.
    pub(super) fn lower_ceiling(&mut self, are_others_refused: bool) -> bool {
        let others = self.due_lanes().count().saturating_sub(1);
        let is_unusual = self.due_requests.unsigned_abs() > USUAL_PARALLELISM;
        if !is_unusual || !are_others_refused || others == 0 || self.parallelism != Some(Parallelism::Unchanged) {
            return false;
        }
        self.ceiling = Some(others);
        true
    }
}

/// Identifies a client. `None` collects the requests for which no client waits.
pub(super) type ClientKey = Option<ClientId>;

/// The first queued request of each client, after the client's number of lanes, so that clients with few go first.
type Candidates = BTreeSet<(usize, RequestId, ClientKey)>;

/// The clients of one host. [`Self::update`] keeps the other fields in step with `by_key`, so nothing scans a queue.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) connections_max: usize,
    pub(super) by_key: BTreeMap<ClientKey, Client>,
    pub(super) demand: Candidates,
    pub(super) extra: Candidates,
    /// The lanes that are demand, each with its number of clients.
    pub(super) demand_lanes: BTreeMap<LaneId, usize>,
    /// The clients whose next request may have become able to share a lane.
    pub(super) changed: BTreeSet<ClientKey>,
}

impl Clients {
    /// Adds (1) or removes (-1) a request, in its current place, for all its waiters.
    pub(super) fn count_request(&mut self, id: RequestId, request: &RequestState, change: isize) {
        let nobody = request.waiters.is_empty().then_some(None);
        for waiter in request.waiters.iter().copied().map(Some).chain(nobody) {
            self.count_for(id, request, waiter, change);
        }
    }

    pub(super) fn count_for(&mut self, id: RequestId, request: &RequestState, waiter: Option<Waiter>, change: isize) {
        let is_early = waiter.is_none_or(|waiter| waiter.is_early);
        let priority = request.profile.priority;
        let may_be_extra = waiter.is_none() || request.refusals.total < 2;
        let key = waiter.map(|waiter| waiter.client);
        self.update(key, |client| {
            client.parallelism = client.parallelism.max(waiter.map(|waiter| waiter.parallelism));
            client.due_requests += change * isize::from(!is_early);
            match request.place {
                Place::Queue => count(&mut client.queue, QueueEntry { is_early, priority, id, may_be_extra }, change),
                Place::PausedUntil(_) => client.paused_requests += change,
                Place::Lane(lane, owner) => {
                    count(&mut client.own_lanes, lane, change * isize::from(owner == key));
                    count(&mut client.lanes, (is_early, lane), change);
                    client.running_metadata += change * isize::from(priority == Priority::Metadata && !is_early);
                }
            }
        });
    }

    pub(super) fn update<T>(&mut self, key: ClientKey, change: impl FnOnce(&mut Client) -> T) -> T {
        let mut client = self.by_key.remove(&key).unwrap_or_default();
        self.index(key, &client, -1);
        let result = change(&mut client);
        self.index(key, &client, 1);
        if !client.queue.is_empty() || client.paused_requests > 0 || !client.lanes.is_empty() {
            self.by_key.insert(key, client);
            self.changed.insert(key);
        }
        result
    }

    fn index(&mut self, key: ClientKey, client: &Client, change: isize) {
        let allowance = client.allowance(self.connections_max);
        client.demand_lanes(allowance).for_each(|lane| count(&mut self.demand_lanes, lane, change));
        let (candidates, next) = match client.queue.keys().next() {
            Some(next) if client.is_demand(next, allowance) => (&mut self.demand, next),
            Some(next) if next.may_be_extra => (&mut self.extra, next),
            _ => return,
        };
        let candidate = (key.map_or(usize::MAX, |_| client.lanes.len()), next.id, key);
        _ = if change > 0 { candidates.insert(candidate) } else { candidates.remove(&candidate) };
    }
}
