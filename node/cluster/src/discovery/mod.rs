//! Finds the addresses of possible nodes through multicast DNS, the `[site] seeds` setting, and the addresses saved
//! before the last restart. An address is only a hint: certificates establish identity, and the membership protocol
//! decides which nodes are down.

mod interfaces;
mod mdns;
mod remembered;
mod seeds;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::netlink::NetworkEvents;
use imirror_base::os::tasks;
use imirror_protocol::NodeId;
use imirror_protocol::token::SiteId;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use interfaces::{addresses_to_advertise, lan_interfaces};
pub(crate) use interfaces::{describe_interface, is_on_link};
use remembered::MemberAddresses;
pub(super) use remembered::read_addresses_of_running_nodes;

/// The capacity of the queue of discovered addresses. When the queue is full, the discovery tasks wait, so no address
/// is lost.
const DISCOVERED_ADDRESS_QUEUE_CAPACITY: usize = 256;

/// The interval at which this machine's addresses are checked for changes.
const OWN_ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The delay between a network event and the check of this machine's addresses, so that related changes count as one.
const NETWORK_SETTLING_TIME: Duration = Duration::from_millis(500);

/// The details that this node announces over mDNS. None of them are secret.
#[derive(Debug, Clone)]
pub struct MdnsAnnouncement {
    /// The node's display name.
    pub name: String,
    pub node: NodeId,
    pub site: SiteId,
    /// The address on which this node listens for peers. An unspecified address means all addresses of this machine.
    pub listen: SocketAddr,
    /// The port announced for proxy auto-detection, or `None` to hide this node from clients.
    pub client_port: Option<u16>,
}

/// The discovery methods to use.
#[derive(Debug, Clone, Default)]
pub struct DiscoveryOptions {
    pub mdns: bool,
    /// The addresses of other nodes from the configuration (the seeds), as `HOST:PORT`. See [`imirror_base::config::Site`].
    pub seeds: Vec<String>,
    /// The file that keeps peer addresses across restarts. Its directory must exist.
    pub remembered_file: PathBuf,
    /// Whether to avoid periodic work. The mDNS queries then stop after a few seconds, until
    /// `Discovery::search_again_after` is called. The node still responds to queries, so later nodes find it.
    pub searches_on_demand: bool,
    /// Whether to leave out the announcement by which apt discovers a proxy.
    pub hides_from_apt: bool,
}

/// An address at which a node may be reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscoveredAddress {
    pub address: SocketAddr,
    /// The ID of the node that announced this address, if known. The ID is unverified until the TLS handshake.
    pub peer: Option<NodeId>,
    pub method: DiscoveryMethod,
}

/// The discovery method that found an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscoveryMethod {
    Mdns,
    Seed,
    Remembered,
}

/// A node of another site on the local network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherSiteNode {
    pub site: String,
    /// The node's name, or its address if it announces no name.
    pub name: String,
}

/// The nodes of other sites, keyed by their mDNS instance name.
type OtherSiteNodes = Arc<Mutex<BTreeMap<String, OtherSiteNode>>>;

/// The running tasks that discover other nodes. Discovery stops when this value or the receiver of the discovered
/// addresses is dropped.
#[derive(Debug)]
pub struct Discovery {
    member_addresses: watch::Sender<MemberAddresses>,
    addresses: watch::Receiver<Vec<SocketAddr>>,
    announcement: watch::Sender<MdnsAnnouncement>,
    leaving: watch::Sender<bool>,
    /// When an mDNS search was last requested.
    searches: watch::Sender<Instant>,
    other_site_nodes: OtherSiteNodes,
    mdns: Option<JoinHandle<()>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Discovery {
    /// Starts discovery, and announces this node if `options.mdns` is set. The receiver yields each address of a node
    /// separately and can yield the same address repeatedly. It already contains the addresses that the last run saved.
    /// Requires a Tokio runtime.
    pub fn start(
        mut announcement: MdnsAnnouncement,
        options: DiscoveryOptions,
    ) -> (Self, mpsc::Receiver<DiscoveredAddress>) {
        if options.hides_from_apt {
            announcement.client_port = None;
        }
        let (discovered, candidates) = mpsc::channel(DISCOVERED_ADDRESS_QUEUE_CAPACITY);
        let (member_addresses, receiver) = watch::channel(MemberAddresses::default());
        let (leaving, leaving_receiver) = watch::channel(false);
        let (address_sender, addresses) = watch::channel(addresses_to_advertise(announcement.listen));
        let listen = announcement.listen;
        let mut tasks: Vec<_> = options
            .seeds
            .into_iter()
            .map(|seed| {
                let members = receiver.clone();
                let is_waiting_for_peer = move || !options.searches_on_demand && members.borrow().connected.is_empty();
                let resolving = seeds::resolve_seed_periodically(seed, listen, is_waiting_for_peer, discovered.clone());
                tasks::spawn("resolve a seed", resolving)
            })
            .collect();
        tasks.push(tasks::spawn(
            "save peer addresses",
            remembered::load_and_save_addresses(options.remembered_file, receiver, discovered.clone()),
        ));
        let events = options.searches_on_demand.then(NetworkEvents::subscribe).and_then(Result::ok);
        tasks.push(tasks::spawn(
            "watch own addresses",
            check_own_addresses(announcement.listen, events, address_sender),
        ));
        let (announcement, announced) = watch::channel(announcement);
        let own = addresses.clone();
        let other_site_nodes = OtherSiteNodes::default();
        let other_site_nodes_for_mdns = other_site_nodes.clone();
        let searches = watch::Sender::new(Instant::now());
        let search_requests = options.searches_on_demand.then(|| searches.subscribe());
        let mdns = options.mdns.then(|| {
            tasks::spawn(
                "mdns",
                mdns::announce_and_browse(
                    announced,
                    own,
                    discovered,
                    other_site_nodes_for_mdns,
                    search_requests,
                    leaving_receiver,
                ),
            )
        });
        (
            Self { member_addresses, addresses, announcement, leaving, searches, other_site_nodes, mdns, tasks },
            candidates,
        )
    }

    /// Starts another mDNS search if the previous one was requested at least `interval` ago.
    pub(crate) fn search_again_after(&self, interval: Duration) {
        if self.searches.borrow().elapsed() >= interval {
            self.searches.send_replace(Instant::now());
        }
    }

    /// Returns the nodes of other sites that are currently announced on the local network.
    pub(crate) fn nodes_of_other_sites(&self) -> Vec<OtherSiteNode> {
        self.other_site_nodes.lock().values().cloned().collect()
    }

    /// Saves the addresses of the other nodes, so that this node can reconnect to them after a restart. `connected` has
    /// the addresses of connected members, and `left` has those of members that announced their shutdown.
    pub fn save_member_addresses(&self, connected: Vec<SocketAddr>, left: Vec<SocketAddr>) {
        self.member_addresses.send_modify(|members| members.update(connected, left));
    }

    /// Deletes the saved addresses of a node that has been removed from the site.
    pub(crate) fn remove_saved_addresses(&self, addresses: &[SocketAddr]) {
        self.member_addresses.send_modify(|members| members.remove(addresses));
    }

    /// Returns a watch on the addresses at which other nodes can reach this node, best first, without link-local ones.
    pub fn watch_own_addresses(&self) -> watch::Receiver<Vec<SocketAddr>> {
        self.addresses.clone()
    }

    /// Replaces this node's mDNS announcement with one for the ID `node`.
    pub(crate) fn announce_new_node_id(&self, node: NodeId) {
        self.announcement.send_modify(|announcement| announcement.node = node);
    }

    /// Withdraws this node's mDNS announcement, so that other nodes stop trying to connect. Takes at most one second.
    pub async fn withdraw_announcement(mut self) {
        self.leaving.send_replace(true);
        if let Some(mdns) = self.mdns.take() {
            let _ = mdns.await;
        }
    }
}

impl Drop for Discovery {
    fn drop(&mut self) {
        self.tasks.iter().chain(&self.mdns).for_each(JoinHandle::abort);
    }
}

/// Discovers an imirror node by mDNS, for a client that needs a proxy. Returns the first proxy address announced on the
/// local network for which `is_usable` returns true. Blocks for at most `timeout`, unless `is_usable` itself blocks.
pub fn find_announced_apt_proxy(timeout: Duration, is_usable: impl FnMut(SocketAddr) -> bool) -> Option<SocketAddr> {
    mdns::find_announced_apt_proxy(timeout, is_usable)
}

/// Checks that the multicast DNS port is available. Several programs can share the port unless one binds it
/// exclusively.
///
/// # Errors
///
/// Fails if the port is bound exclusively or UDP is not available.
pub fn check_mdns_port_available() -> std::io::Result<()> {
    mdns::check_port_can_be_bound()
}

/// Checks this machine's addresses after each of the `events`, or else periodically.
async fn check_own_addresses(
    listen: SocketAddr,
    events: Option<NetworkEvents>,
    address_sender: watch::Sender<Vec<SocketAddr>>,
) {
    loop {
        tokio::time::sleep(if events.is_some() { NETWORK_SETTLING_TIME } else { OWN_ADDRESS_CHECK_INTERVAL }).await;
        let current = addresses_to_advertise(listen);
        address_sender.send_if_modified(|previous| {
            let changed = *previous != current;
            *previous = current;
            changed
        });
        if let Some(events) = &events {
            events.changed().await;
        }
    }
}
