//! Read-only queries of the cluster state, which the node can make at any time.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::Cluster;
use crate::health::{PeerDownloadPlan, SourcePeer};
use crate::identity::{Incarnation, Key, NodeId, rendezvous_hash};
use crate::membership::SwimIdentity;
use crate::message::{LeaseScope, NodeStatusSummary, PurgeCause};
use crate::popularity::COUNTER_UNITS_PER_REQUEST;
use crate::rendezvous::coordinator_for_key;

/// An object that is read from a peer is also cached on this node if this node's clients have recently requested it at
/// least this often. The value is a fixed-point number in which [`COUNTER_UNITS_PER_REQUEST`] stands for one request.
const REQUESTS_FOR_LOCAL_COPY_MIN: u32 = 4 * COUNTER_UNITS_PER_REQUEST;
/// When nodes are ordered for a client, their loads (0 to 255) are compared in steps of this size. With finer steps,
/// all clients would be sent to the one node with the lowest load.
const LOAD_COMPARISON_STEP: u8 = 32;
/// How long a peer's report of its most requested packages stays valid.
const POPULARITY_REPORT_TTL: Duration = Duration::from_secs(180);

/// A snapshot of this node's own state and of what it knows about the other nodes of the site.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The run number of this node, which increases whenever the node starts or rejoins the site.
    pub incarnation: Incarnation,
    /// The load, free space and number of cached objects that this node last reported to its peers.
    pub head: NodeStatusSummary,
    /// The live members other than this node, ordered by ID.
    pub members: Vec<MemberStatus>,
    /// The memory used by this node's copies of the peers' inventories of cached keys, in bytes.
    pub mirrors_bytes: usize,
}

/// What this node knows about one other live node of the site.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberStatus {
    /// The member's ID.
    pub node: NodeId,
    /// The member's display name, or empty if unknown.
    pub name: String,
    /// The address that the member advertises to peers.
    pub address: Option<SocketAddr>,
    /// The address at which the member serves clients.
    pub client_address: Option<SocketAddr>,
    /// Whether this node has a connection to the member on which the member has sent its first message (`Hello`).
    pub connected: bool,
    /// Whether the member is a workstation, or has not been connected yet in a site that has workstations.
    pub is_workstation: bool,
    /// The member's load, free space and number of cached objects, from the newest report that this node has received.
    pub head: Option<NodeStatusSummary>,
    /// Whether this node's copy of the member's list of cached keys includes every change that the member has
    /// announced. A server needs no copy of a workstation's list.
    pub current: bool,
    /// The number of protocol violations by the member.
    pub offences: u64,
}

impl Cluster {
    /// Returns this node's ID.
    pub const fn own_node_id(&self) -> NodeId {
        self.own
    }

    /// Returns the load, free space and number of cached objects that this node last reported to its peers.
    pub const fn own_status_summary(&self) -> &NodeStatusSummary {
        &self.own_status
    }

    /// Returns the peers that probably have `key`, best first. This node's own cache is not considered.
    ///
    /// The result is only a hint. A peer may have evicted the object, and about 2 in 10,000 lookups are false
    /// positives. Peers that are dead, disconnected or known to have sent corrupt data are excluded. If all listed
    /// peers fail, send [`super::Input::RequestLease`] with the last failed peer as `broken`. A workstation
    /// also excludes the peers that have been quiet for some seconds, until a lease request has pinged them.
    pub fn plan_download_from_peers(&self, key: Key) -> PeerDownloadPlan {
        let holders =
            self.replicas.peers_probably_with_key(key.short_hash()).filter(|peer| self.is_live_and_connected(*peer));
        let holders = holders.filter(|peer| self.is_known_to_be_present(*peer) && !self.avoids_source(*peer));
        let (far, near): (Vec<NodeId>, Vec<NodeId>) = holders.partition(|peer| self.is_in_other_zone(*peer));
        // If this zone's downloads go through another zone (its parent), prefer the peers in that zone to those in
        // other remote zones. From any other zone, the object would have to cross two slow links instead of one.
        let (in_parent, elsewhere): (Vec<NodeId>, Vec<NodeId>) =
            far.into_iter().partition(|peer| self.zones.is_in_parent_zone(*peer));
        let sources = self.rank_download_sources(key, near);
        let mut others = self.rank_download_sources(key, elsewhere);
        others.sort_by_cached_key(|source| self.zones.upstream_route_if_faster(source.peer).is_some());
        let far_sources = [self.rank_download_sources(key, in_parent), others].concat();
        let is_popular =
            self.replication.local_request_counters().amount(self.now, &key) >= REQUESTS_FOR_LOCAL_COPY_MIN;
        // Cache the object locally if it is popular here, or if only one peer has it. That peer can evict the object or
        // leave at any time. A workstation keeps everything, because most of its peers can be off.
        let keep = is_popular || sources.len() < 2 || self.config.is_workstation;
        PeerDownloadPlan { sources, far_sources, keep }
    }

    fn rank_download_sources(&self, key: Key, holders: Vec<NodeId>) -> Vec<SourcePeer> {
        let own_link = self.link_of(self.own);
        let fastest_rate = holders.iter().map(|peer| self.link_of(*peer).send_rate).max().unwrap_or(0);
        let rate_of = |peer| self.link_of(peer).rate_as_holder(own_link, fastest_rate);
        let holders = holders.into_iter().map(|peer| (peer, self.load_as_download_source(peer), rate_of(peer)));
        let mut sources = self.health.best_download_sources(self.now, key, holders);
        for source in &mut sources {
            source.hedge_after = source.hedge_after.max(self.response_timeout_for(source.peer));
            source.shares_channel = own_link.shares_channel_with(self.link_of(source.peer));
        }
        sources
    }

    /// Returns whether this node's cache contains `key`.
    pub fn has_cached(&self, key: Key) -> bool {
        self.inventory.contains_hash(key.short_hash())
    }

    /// Returns how many other live nodes probably have `key`. Draining nodes do not count.
    pub fn peer_copy_count(&self, key: Key) -> usize {
        self.reliable_peers_with_object(key).count()
    }

    /// Returns whether a peer probably has the object `key` and would be used as the source. Draining peers do not
    /// count, nor do peers behind a link that is much slower than upstream.
    pub fn is_available_from_peers(&self, key: Key) -> bool {
        self.reliable_peers_with_object(key).any(|peer| self.zones.upstream_route_if_faster(peer).is_none())
    }

    /// Returns whether this node should be the first node to prefetch `key`. The result is false if this node's zone
    /// downloads through another zone (its parent zone), because the parent zone does the prefetching.
    pub fn should_prefetch(&self, key: Key) -> bool {
        let coordinator =
            coordinator_for_key(key, self.lease_coordinators_in(self.initial_lease_scope()).iter().copied());
        !self.zones.view.downloads_through_other_zone() && coordinator.is_none_or(|node| node == self.own)
    }

    /// Returns whether another node of this zone is responsible for keeping the zone's last copy of `key`, so that this
    /// node can evict its own copy. All nodes agree on the responsible node, so two nodes that free disk space at the
    /// same time do not both evict the object.
    pub fn is_own_copy_redundant(&self, key: Key) -> bool {
        let own = (rendezvous_hash(self.own, key), self.own);
        self.reliable_peers_with_object(key)
            .any(|peer| !self.is_in_other_zone(peer) && (rendezvous_hash(peer, key), peer) > own)
    }

    /// Returns the peers that [`Self::peer_copy_count`] counts.
    pub fn reliable_peers_with_object(&self, key: Key) -> impl Iterator<Item = NodeId> {
        self.replicas
            .peers_probably_with_key(key.short_hash())
            .filter(|peer| self.is_live_member(*peer))
            .filter(|peer| self.statuses.get(*peer).is_some_and(|status| !status.draining))
    }

    /// Checks whether an object, given by its keys and its URL, has been purged since it was last revalidated `age`
    /// ago. Returns the cause of that purge. A peer that still offers such an object has not received the purge yet.
    pub fn matching_purge_cause(&self, keys: &[Key], url: &str, age: Duration) -> Option<PurgeCause> {
        self.purges.matching_purge_cause(self.now, keys, url, age)
    }

    /// Returns the number of nodes that share the site's upstream bandwidth limit: this node, plus the peers that have
    /// reported that they are downloading under that limit.
    pub fn nodes_sharing_uplink(&self) -> usize {
        self.uplink.sharing_node_count()
    }

    /// Returns the remaining backoff time for an upstream that has rate-limited a node of the site.
    pub fn remaining_backoff(&self, upstream: Key) -> Duration {
        self.backoffs.remaining_backoff(self.now, upstream)
    }

    /// Returns the node that grants the download leases for `key` (its coordinator). Returns this node if no node is
    /// eligible.
    pub fn lease_coordinator_for(&self, key: Key) -> NodeId {
        coordinator_for_key(key, self.coordinators.iter().copied()).unwrap_or(self.own)
    }

    /// Returns the live members other than this node, whether connected or not, ordered by ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.membership.live_members().keys().copied()
    }

    /// Returns the live members that are connected, ordered by ID.
    pub fn reachable_members(&self) -> impl Iterator<Item = NodeId> {
        self.membership.live_members().keys().copied().filter(|peer| self.peers.has_sent_hello(*peer))
    }

    /// Returns the display name of this node, or of a peer that has sent one.
    pub fn name_of(&self, node: NodeId) -> Option<&str> {
        let name = if node == self.own { &*self.config.name } else { &*self.profiles.get(&node)?.name };
        Some(name).filter(|name| !name.is_empty())
    }

    /// Returns the nodes to offer to a client, least loaded first, each with the address at which it serves clients.
    /// The list has all live nodes that are not draining, including this node. `client` is any number that identifies
    /// the client, and rotates the order of nodes with similar load. Nodes that cannot cache come last.
    pub fn nodes_by_load(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        let mut nodes = self.nodes_accepting_clients();
        nodes.sort_by_key(|(load, ..)| *load / LOAD_COMPARISON_STEP);
        for similar_load in
            nodes.chunk_by_mut(|(one, ..), (next, ..)| one / LOAD_COMPARISON_STEP == next / LOAD_COMPARISON_STEP)
        {
            similar_load.rotate_left(node_index_for_client(client, similar_load.len()));
        }
        nodes.sort_by_key(|(_, node, _)| self.has_disk_problem(*node));
        strip_load_values(nodes)
    }

    /// Returns the nodes to which new clients can be sent, ordered by ID: this node and its live, connected peers,
    /// except draining nodes and other workstations. Each node comes with its load and the address at which it serves
    /// clients.
    pub(super) fn nodes_accepting_clients(&self) -> Vec<(u8, NodeId, Option<SocketAddr>)> {
        let is_not_draining = |node: NodeId| self.statuses.get(node).is_none_or(|status| !status.draining);
        let others = self
            .membership
            .live_members()
            .values()
            .filter(|identity| self.is_live_and_connected(identity.node) && is_not_draining(identity.node))
            .filter(|identity| !self.is_workstation(identity.node));
        let own_address = self.config.addresses.first().map(|address| self.own_profile().with_client_port(*address));
        let own = (self.own_status.load, self.own, own_address);
        let mut nodes: Vec<_> = others
            .map(|identity| (self.load_of(identity.node), identity.node, self.peer_address_for_clients(identity)))
            .chain((!self.is_draining()).then_some(own))
            .collect();
        nodes.sort_unstable_by_key(|(_, node, _)| *node);
        nodes
    }

    /// Returns up to `count` package names that the clients of all nodes request most, in descending order. Each name
    /// comes with its request count, in which [`COUNTER_UNITS_PER_REQUEST`] stands for one request.
    pub fn popular_package_names(&self, count: usize) -> Vec<(String, u64)> {
        let mut sums: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        for (name, amount) in self.package_requests.most_requested(self.now, count.max(64)) {
            *sums.entry(name).or_default() += u64::from(amount);
        }
        for (report, _) in
            self.popularity_reports.values().filter(|(_, at)| self.now.since(*at) < POPULARITY_REPORT_TTL)
        {
            for entry in report.names.iter() {
                *sums.entry(entry.name.to_vec()).or_default() += u64::from(entry.amount);
            }
        }
        highest_counts(sums, count)
            .into_iter()
            .map(|(name, sum)| (String::from_utf8_lossy(&name).into_owned(), sum))
            .collect()
    }

    /// Returns up to `count` package names that this node's clients request most, in descending order. Each name comes
    /// with its request count, in which [`COUNTER_UNITS_PER_REQUEST`] stands for one request.
    pub fn local_package_request_counts(&self, count: usize) -> Vec<(String, u32)> {
        let names = self.package_requests.most_requested(self.now, count).into_iter();
        names.map(|(name, amount)| (String::from_utf8_lossy(&name).into_owned(), amount)).collect()
    }

    /// Returns a snapshot of this node's own state and of what it knows about the other nodes.
    pub fn status(&self) -> Status {
        let member = |identity: &SwimIdentity| MemberStatus {
            node: identity.node,
            name: self.profiles.get(&identity.node).map_or_else(String::new, |profile| String::from(&*profile.name)),
            address: identity.address,
            client_address: self.peer_address_for_clients(identity),
            connected: self.peers.has_sent_hello(identity.node),
            is_workstation: self.may_be_workstation(identity.node),
            head: self.statuses.get(identity.node).copied(),
            current: !self.lacks_inventory_of(identity.node),
            offences: self.peers.protocol_violation_count(identity.node),
        };
        Status {
            incarnation: self.membership.own_swim_identity().incarnation,
            head: self.own_status,
            members: self.membership.live_members().values().map(member).collect(),
            mirrors_bytes: self.replicas.size_bytes(),
        }
    }

    /// Returns a node that probably has `key`, for `requester` to read from. `scope` selects whether to search the
    /// whole site or only this zone. Returns `None` if `requester` appears to have the key itself, because it then
    /// needs a different version of the object.
    pub(super) fn find_peer_with_object(&self, scope: LeaseScope, requester: NodeId, key: Key) -> Option<NodeId> {
        let own = self.inventory.contains_hash(key.short_hash());
        if self.replicas.peer_probably_has_key(requester, key.short_hash()) || (own && requester == self.own) {
            return None;
        }
        if own {
            return Some(self.own);
        }
        self.plan_download_from_peers(key)
            .into_all_sources()
            .next()
            .filter(|source| scope == LeaseScope::Site || !self.is_in_other_zone(source.peer))
            .map(|source| source.peer)
            .filter(|peer| *peer != requester)
    }

    pub(super) fn is_live_and_connected(&self, peer: NodeId) -> bool {
        self.is_live_member(peer) && self.peers.has_sent_hello(peer)
    }

    fn peer_address_for_clients(&self, identity: &SwimIdentity) -> Option<SocketAddr> {
        let address = identity.address?;
        Some(self.profiles.get(&identity.node).map_or(address, |profile| profile.with_client_port(address)))
    }

    pub(super) fn load_of(&self, peer: NodeId) -> u8 {
        self.statuses.get(peer).map_or(0, |status| status.load)
    }
}

pub(super) fn strip_load_values(nodes: Vec<(u8, NodeId, Option<SocketAddr>)>) -> Vec<(NodeId, Option<SocketAddr>)> {
    nodes.into_iter().map(|(_, node, address)| (node, address)).collect()
}

/// Maps `client` to one of `count` nodes. Consecutive numbers, such as LAN addresses, are spread evenly. With a random
/// assignment, the busiest of 100 nodes would have 50% more clients than average.
pub(super) const fn node_index_for_client(client: u64, count: usize) -> usize {
    /// 2^64 divided by the golden ratio. Multiplying consecutive numbers by this constant spreads them evenly over the
    /// range of `u64` (Fibonacci hashing).
    const FIBONACCI_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    ((client.wrapping_mul(FIBONACCI_HASH_MULTIPLIER) as u128 * count as u128) >> 64) as usize
}

fn highest_counts<K: Ord>(sums: BTreeMap<K, u64>, count: usize) -> Vec<(K, u64)> {
    let mut sums: Vec<(K, u64)> = sums.into_iter().collect();
    sums.sort_by(|(a, count_a), (b, count_b)| count_b.cmp(count_a).then_with(|| a.cmp(b)));
    sums.truncate(count);
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_client_addresses_are_distributed_evenly() {
        let network = u64::from(u32::from_be_bytes([192, 0, 2, 0]));
        // The clients use every address, every second address, every tenth address, or one address per /24 network.
        for step in [1, 2, 10, 256] {
            for nodes in [2, 5, 16, 100] {
                let mut clients = alloc::vec![0u32; nodes];
                (0..20 * nodes as u64)
                    .for_each(|client| clients[node_index_for_client(network + client * step, nodes)] += 1);
                assert!(clients.iter().all(|clients| (14..=26).contains(clients)), "{step}, {nodes}: {clients:?}");
            }
        }
    }
}
