//! Read-only queries that the driver can make at any time.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::Cluster;
use crate::health::{FetchPlan, Source};
use crate::identity::{Incarnation, Key, NodeId, affinity};
use crate::membership::Contact;
use crate::message::{Head, PurgeCause, Scope};
use crate::popularity::REQUEST_WEIGHT;
use crate::rendezvous::coordinator;

/// An object read from a peer is cached locally if its recent local request count reaches this, in units of
/// [`REQUEST_WEIGHT`].
const KEEP_LOCALLY_DEMAND: u32 = 4 * REQUEST_WEIGHT;
/// Loads are compared in steps of this size. With finer steps, all clients would be sent to the same node.
const LOAD_STEP: u8 = 32;
/// How long a peer's report of its most requested packages stays valid.
const TOP_REQUESTS_TTL: Duration = Duration::from_secs(180);

/// The site as this node sees it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Status {
    /// This node's current incarnation.
    pub incarnation: Incarnation,
    /// This node's latest status summary.
    pub head: Head,
    /// The live members other than this node, ordered by ID.
    pub members: Vec<MemberStatus>,
    /// The memory used by the copies of the peers' inventories, in bytes.
    pub mirrors_bytes: usize,
}

/// One member as this node sees it.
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
    /// Whether the member is connected and has sent its `Hello`.
    pub connected: bool,
    /// The member's latest known status summary.
    pub head: Option<Head>,
    /// Whether the local copy of the member's inventory is up to date with `head`.
    pub current: bool,
    /// The number of protocol violations by the member.
    pub offences: u64,
}

impl Cluster {
    /// Returns this node's ID.
    pub const fn own_node_id(&self) -> NodeId {
        self.own
    }

    /// Returns this node's latest status summary.
    pub const fn own_head(&self) -> &Head {
        &self.head
    }

    /// Returns the peers that probably have `key`, best first. This node's own cache is not considered.
    ///
    /// The plan is only a hint. A peer may have evicted the object, and about 2 in 10,000 lookups are false positives.
    /// Peers that are dead, disconnected or known to have sent corrupt data are excluded. If all sources fail, send
    /// [`super::Input::RequestLease`] with the last one as `broken`.
    pub fn plan_fetch(&self, key: Key) -> FetchPlan {
        let holders = self.replicas.holders(key.short_hash()).filter(|peer| self.is_usable(*peer));
        let (far, near): (Vec<NodeId>, Vec<NodeId>) = holders.partition(|peer| self.is_far(*peer));
        // The parent zone comes first, because every other zone would send the object over two links.
        let (in_parent, elsewhere): (Vec<NodeId>, Vec<NodeId>) =
            far.into_iter().partition(|peer| self.zones.is_in_parent_zone(*peer));
        let (sources, mut others) = (self.rank(key, near), self.rank(key, elsewhere));
        others.sort_by_cached_key(|source| self.zones.upstream_instead_of(source.peer).is_some());
        let far_sources = [self.rank(key, in_parent), others].concat();
        let wanted = self.replication.local_popularity().amount(self.now, &key) >= KEEP_LOCALLY_DEMAND;
        // Keep the object if only one peer has it, because that peer can evict it or leave at any time.
        let keep = wanted || sources.len() < 2;
        FetchPlan { sources, far_sources, keep }
    }

    fn rank(&self, key: Key, holders: Vec<NodeId>) -> Vec<Source> {
        let mut sources =
            self.health.sources(self.now, key, holders.into_iter().map(|peer| (peer, self.load_of(peer))));
        for source in &mut sources {
            source.hedge_after = source.hedge_after.max(self.response_time(source.peer));
        }
        sources
    }

    /// Returns whether this node's cache contains `key`.
    pub fn holds(&self, key: Key) -> bool {
        self.inventory.holds(key.short_hash())
    }

    /// Returns how many other live nodes probably have `key`, not counting draining nodes.
    pub fn copies_elsewhere(&self, key: Key) -> usize {
        self.non_draining_holders(key).count()
    }

    /// Returns how many other live nodes of this zone probably have `key`, not counting draining nodes. Eviction uses
    /// this to remove duplicates first.
    pub fn copies_nearby(&self, key: Key) -> usize {
        self.non_draining_holders(key).filter(|peer| !self.is_far(*peer)).count()
    }

    /// Returns whether this node would get `key` from another node instead of upstream.
    pub fn is_available_from_peers(&self, key: Key) -> bool {
        self.non_draining_holders(key).any(|peer| self.zones.upstream_instead_of(peer).is_none())
    }

    /// Returns whether this node should be the first to prefetch `key`. The result is false in a zone that has a parent
    /// zone, because the parent zone prefetches.
    pub fn should_prefetch(&self, key: Key) -> bool {
        let coordinator = coordinator(key, self.coordinators_in(self.first_scope()).iter().copied());
        !self.zones.view.has_parent() && coordinator.is_none_or(|node| node == self.own)
    }

    /// Returns whether another node is responsible for keeping this zone's last copy of `key`. All nodes agree on which
    /// holder that is, so two nodes that free space at the same time do not both evict the object.
    pub fn is_spare(&self, key: Key) -> bool {
        let own = (affinity(self.own, key), self.own);
        self.non_draining_holders(key).any(|peer| !self.is_far(peer) && (affinity(peer, key), peer) > own)
    }

    fn non_draining_holders(&self, key: Key) -> impl Iterator<Item = NodeId> {
        let stays = |peer: &NodeId| self.heads.get(*peer).is_some_and(|head| !head.draining);
        self.replicas.holders(key.short_hash()).filter(|peer| self.is_live(*peer)).filter(stays)
    }

    /// Returns the cause of a purge that matches these keys or this URL and was issued since the object's last
    /// revalidation, `age` ago. A peer that still offers such an object has not received the purge yet.
    pub fn is_purged(&self, names: &[Key], url: &str, age: Duration) -> Option<PurgeCause> {
        self.purges.is_purged(self.now, names, url, age)
    }

    /// Returns the number of nodes that share the site's upstream bandwidth limit: this node, plus the rate-limited
    /// peers that have reported that they are downloading.
    pub fn uplink_users(&self) -> usize {
        self.uplink.users()
    }

    /// Returns the remaining backoff time for an upstream that has rate-limited a node of the site.
    pub fn remaining_backoff(&self, upstream: Key) -> Duration {
        self.backoffs.remaining(self.now, upstream)
    }

    /// Returns the coordinator for `key`, or this node if no node is eligible.
    pub fn coordinator_for(&self, key: Key) -> NodeId {
        coordinator(key, self.coordinators.iter().copied()).unwrap_or(self.own)
    }

    /// Returns the live members other than this node, whether connected or not, ordered by ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.membership.live_members().keys().copied()
    }

    /// Returns the live members that are connected, ordered by ID.
    pub fn reachable_members(&self) -> impl Iterator<Item = NodeId> {
        self.membership.live_members().keys().copied().filter(|peer| self.peers.is_greeted(*peer))
    }

    /// Returns a node's display name, if it has sent one.
    pub fn name_of(&self, node: NodeId) -> Option<&str> {
        self.profiles.get(&node).map(|profile| &*profile.name).filter(|name| !name.is_empty())
    }

    /// Returns the nodes to offer to a client, least loaded first, each with the address at which it serves clients.
    /// The list has all live nodes that are not draining, including this node. `client` is any number that identifies
    /// the client, and rotates the order of nodes with similar load.
    pub fn nodes_by_load(&self, client: u64) -> Vec<(NodeId, Option<SocketAddr>)> {
        let mut nodes = self.nodes_for_clients();
        nodes.sort_by_key(|(load, ..)| *load / LOAD_STEP);
        for equals in nodes.chunk_by_mut(|(one, ..), (next, ..)| one / LOAD_STEP == next / LOAD_STEP) {
            equals.rotate_left(node_index_for(client, equals.len()));
        }
        without_load(nodes)
    }

    /// Returns the nodes that can serve clients, ordered by ID, each with its load and its address for clients.
    pub(super) fn nodes_for_clients(&self) -> Vec<(u8, NodeId, Option<SocketAddr>)> {
        let stays = |node: NodeId| self.heads.get(node).is_none_or(|head| !head.draining);
        let others = self
            .membership
            .live_members()
            .values()
            .filter(|contact| self.is_usable(contact.node) && stays(contact.node));
        let own_address = self.config.addresses.first().map(|address| self.own_profile().client_address(*address));
        let own = (self.head.load, self.own, own_address);
        let mut nodes: Vec<_> = others
            .map(|contact| (self.load_of(contact.node), contact.node, self.client_address(contact)))
            .chain((!self.is_draining()).then_some(own))
            .collect();
        nodes.sort_unstable_by_key(|(_, node, _)| *node);
        nodes
    }

    /// Returns the most requested package names in the site, in descending order, with counts in units of
    /// [`REQUEST_WEIGHT`].
    pub fn popular_names(&self, count: usize) -> Vec<(String, u64)> {
        let mut sums: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        for (name, amount) in self.names.most_requested(self.now, count.max(64)) {
            *sums.entry(name).or_default() += u64::from(amount);
        }
        for (tops, _) in self.top_requests.values().filter(|(_, at)| self.now.since(*at) < TOP_REQUESTS_TTL) {
            for demand in tops.names.iter() {
                *sums.entry(demand.name.to_vec()).or_default() += u64::from(demand.amount);
            }
        }
        top_entries(sums, count)
            .into_iter()
            .map(|(name, sum)| (String::from_utf8_lossy(&name).into_owned(), sum))
            .collect()
    }

    /// Returns the most requested package names on this node, in descending order, with counts in units of
    /// [`REQUEST_WEIGHT`].
    pub fn local_name_counts(&self, count: usize) -> Vec<(String, u32)> {
        let names = self.names.most_requested(self.now, count).into_iter();
        names.map(|(name, amount)| (String::from_utf8_lossy(&name).into_owned(), amount)).collect()
    }

    /// Returns this node's view of the site.
    pub fn status(&self) -> Status {
        let member = |contact: &Contact| MemberStatus {
            node: contact.node,
            name: self.profiles.get(&contact.node).map_or_else(String::new, |profile| String::from(&*profile.name)),
            address: contact.address,
            client_address: self.client_address(contact),
            connected: self.peers.is_greeted(contact.node),
            head: self.heads.get(contact.node).copied(),
            current: self.replicas.is_current(contact.node),
            offences: self.peers.offence_count(contact.node),
        };
        Status {
            incarnation: self.membership.own_contact().incarnation,
            head: self.head,
            members: self.membership.live_members().values().map(member).collect(),
            mirrors_bytes: self.replicas.size_bytes(),
        }
    }

    /// Returns a node in `scope`, other than `requester`, that probably has `key`. Returns `None` if `requester`
    /// appears to have the key itself, because it then needs a different version.
    pub(super) fn holder_for(&self, scope: Scope, requester: NodeId, key: Key) -> Option<NodeId> {
        let own = self.inventory.holds(key.short_hash());
        if self.replicas.holds(requester, key.short_hash()) || (own && requester == self.own) {
            return None;
        }
        if own {
            return Some(self.own);
        }
        self.plan_fetch(key)
            .into_all_sources()
            .next()
            .filter(|source| scope == Scope::Site || !self.is_far(source.peer))
            .map(|source| source.peer)
            .filter(|peer| *peer != requester)
    }

    fn is_usable(&self, peer: NodeId) -> bool {
        self.is_live(peer) && self.peers.is_greeted(peer)
    }

    fn client_address(&self, contact: &Contact) -> Option<SocketAddr> {
        let address = contact.address?;
        Some(self.profiles.get(&contact.node).map_or(address, |profile| profile.client_address(address)))
    }

    fn load_of(&self, peer: NodeId) -> u8 {
        self.heads.get(peer).map_or(0, |head| head.load)
    }
}

pub(super) fn without_load(nodes: Vec<(u8, NodeId, Option<SocketAddr>)>) -> Vec<(NodeId, Option<SocketAddr>)> {
    nodes.into_iter().map(|(_, node, address)| (node, address)).collect()
}

/// Maps `client` to one of `count` nodes. Consecutive numbers, such as LAN addresses, are spread evenly. With a random
/// assignment, the busiest of 100 nodes would have 50% more clients than average.
pub(super) const fn node_index_for(client: u64, count: usize) -> usize {
    /// 2^64 divided by the golden ratio. Any number of its consecutive multiples is spread evenly.
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    ((client.wrapping_mul(GOLDEN_RATIO) as u128 * count as u128) >> 64) as usize
}

fn top_entries<K: Ord>(sums: BTreeMap<K, u64>, count: usize) -> Vec<(K, u64)> {
    let mut sums: Vec<(K, u64)> = sums.into_iter().collect();
    sums.sort_by(|(a, more), (b, less)| less.cmp(more).then_with(|| a.cmp(b)));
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
                (0..20 * nodes as u64).for_each(|client| clients[node_index_for(network + client * step, nodes)] += 1);
                assert!(clients.iter().all(|clients| (14..=26).contains(clients)), "{step}, {nodes}: {clients:?}");
            }
        }
    }
}
