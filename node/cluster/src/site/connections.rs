//! Dials and accepts connections to other nodes, and tracks the addresses of this node and its peers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use imirror_base::config::Role;
use imirror_base::os::tasks;
use imirror_protocol::{ConnectionId, Input, NodeId};
use quinn::Endpoint;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::warnings::PeerWarning;
use super::{LoadAndCacheUsage, Site, SiteCallbacks, SiteState, reports, zones};
use crate::discovery::DiscoveredAddress;
use crate::endpoint::unmap_ipv4_address;
use crate::links::{self, LinkEvent, NewConnection, PeerLink, StreamKind};
use crate::roster::Roster;

/// The maximum number of concurrent incoming handshakes. Further peers are refused and retry later.
pub(super) const CONCURRENT_HANDSHAKES_MAX: usize = 64;

/// Above this number of concurrent handshakes, a new peer must first validate its address with a QUIC retry.
const HANDSHAKES_BEFORE_QUIC_RETRY: usize = 16;

/// Timeout for the TCP connection that checks whether a peer that does not respond over UDP is behind a firewall.
const FIREWALL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of members whose last address is remembered.
const REMEMBERED_PEER_ADDRESSES_MAX: usize = 1024;

/// The interval at which the node reports its load and its round-trip times to the cluster state machine.
pub(super) const LOAD_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A node with an incompatible version connects again every 30 seconds, until it is upgraded or stopped.
const INCOMPATIBLE_PEER_TTL: Duration = Duration::from_secs(75);

impl Site {
    /// Returns the nodes that are refused for their version, each with its address.
    pub fn incompatible_peers(&self) -> Vec<(NodeId, IpAddr)> {
        let mut state = self.0.lock_state();
        let connected: Vec<NodeId> = state.links.keys().copied().collect();
        state.incompatible.retain(|node, (_, at)| at.elapsed() < INCOMPATIBLE_PEER_TTL && !connected.contains(node));
        state.incompatible.iter().map(|(node, (address, _))| (*node, *address)).collect()
    }

    /// Keeps dialling the servers that `roster` lists, and drops the addresses of those that have been removed.
    pub fn dial_servers_of(&self, roster: &mut Roster) {
        for (node, address) in roster.take_removed_servers() {
            let last_address = self.0.last_peer_addresses.lock().remove(&node);
            let addresses: Vec<_> = address.into_iter().chain(last_address).collect();
            self.0.saved_addresses.lock().retain(|saved| !addresses.contains(saved));
            if let Some(discovery) = self.0.lock_discovery().as_ref() {
                discovery.remove_saved_addresses(&addresses);
            }
            self.0.feed_state_machine(Input::ServerRemoved(node, addresses));
        }

        let mut expected = roster.expected_servers();
        // A server behind NAT is reachable only at the address from the join command, and not at the one in the roster.
        if !expected.addresses.is_empty() || !roster.has_other_servers() {
            for address in self.0.saved_addresses.lock().iter() {
                expected.addresses.entry(*address).or_default();
            }
        }
        self.0.feed_state_machine(Input::ExpectServers(expected));
    }

    pub(super) async fn connect_to_peer(&self, address: SocketAddr) {
        let own = self.own_node_id();
        let Some(endpoint) = self.0.endpoint() else { return self.0.feed_state_machine(Input::DialFailed(address)) };
        match links::dial(&endpoint, address).await {
            Ok(_) if self.own_node_id() != own => self.0.feed_state_machine(Input::DialFailed(address)),
            Ok(connection) => self.run_connection(connection, address, true).await,
            Err(error) => {
                tracing::debug!(%address, "cannot connect to a node of this site at this address: {error:#}");
                self.0.feed_state_machine(Input::DialFailed(address));
                if links::is_wrong_site_error(&error) {
                    self.0.saved_addresses.lock().retain(|saved| *saved != address);
                    self.0.warn_rate_limited(PeerWarning::OtherSite, || {
                        tracing::warn!(
                            "{address} belongs to another site, because its site token differs from this node's. To \
                             add this node to that site, run `imirror site show` on the other node for instructions. \
                             A workstation also gets this error from every node that runs imirror 0.15.0 or older"
                        );
                    });
                }
                if error.is::<tokio::time::error::Elapsed>() && self.has_no_peers() {
                    self.warn_if_udp_blocked(address).await;
                }
            }
        }
    }

    /// Logs a firewall warning if `address`, which did not respond over UDP, accepts TCP connections.
    async fn warn_if_udp_blocked(&self, address: SocketAddr) {
        #[cfg(debug_assertions)]
        if imirror_base::os::simulation::is_active() {
            return;
        }
        let connecting = tokio::time::timeout(FIREWALL_CHECK_TIMEOUT, tokio::net::TcpStream::connect(address));
        if matches!(connecting.await, Ok(Ok(_))) {
            self.0.warn_rate_limited(PeerWarning::UdpBlocked(address), || {
                tracing::warn!(
                    "{address} responds over TCP but not over UDP, which nodes use to communicate, so this node is \
                 running without peers. Check whether a firewall drops UDP on port {}",
                    address.port()
                );
            });
        }
    }

    pub(super) async fn accept_peer_connections(self, endpoint: Endpoint) {
        while let Some(incoming) = endpoint.accept().await {
            let Ok(permit) = self.0.handshakes.clone().try_acquire_owned() else {
                incoming.refuse();
                continue;
            };
            let is_busy =
                CONCURRENT_HANDSHAKES_MAX - self.0.handshakes.available_permits() > HANDSHAKES_BEFORE_QUIC_RETRY;
            if is_busy && !incoming.remote_address_validated() {
                let _ = incoming.retry();
                continue;
            }
            let site = self.clone();
            tasks::spawn("peer connection", async move {
                let address = unmap_ipv4_address(incoming.remote_address());
                let own = site.own_node_id();
                match links::accept(incoming).await {
                    Ok(_) if site.own_node_id() != own => {}
                    Ok(connection) => {
                        drop(permit);
                        site.run_connection(connection, address, false).await;
                    }
                    Err(error) => {
                        drop(permit);
                        site.0.counters.handshakes_refused.fetch_add(1, Ordering::Relaxed);
                        if !links::is_wrong_site_error(&error) {
                            // The handshake failed because the peer stopped or the network is unreliable, not because
                            // of a wrong site token, so no warning is needed.
                            return tracing::debug!(%address, "a peer connection failed: {error:#}");
                        }
                        site.0.warn_rate_limited(PeerWarning::UnknownPeer, || {
                            tracing::warn!(
                                "{address} was rejected because it does not have this site's token. To add that \
                                 machine to this site, run `imirror site show` on this node for instructions. For the \
                                 next hour, similar rejections are counted but not logged"
                            );
                        });
                    }
                }
            });
        }
    }

    /// Reports a new peer connection to the cluster state machine, and then handles the connection's traffic until it
    /// closes.
    async fn run_connection(&self, connection: NewConnection, address: SocketAddr, dialled: bool) {
        let peer = connection.peer;
        let role = self.0.role_verifier.as_ref().map(|verifier| verifier.role_of(&connection.certificate));
        let is_workstation = role == Some(Role::Workstation);
        self.0.packet_filter.exempt_address(unmap_ipv4_address(address));
        let id = ConnectionId(self.0.next_connection_id.fetch_add(1, Ordering::Relaxed));
        let site = self.clone();
        let (link, io_task) =
            connection.into_link(id, move |event| site.handle_link_event(peer, is_workstation, event));
        let path = link.latency_measurements();
        self.0.lock_state().links.entry(peer).or_default().push(link);
        let address = Some(address);
        self.0.feed_state_machine(Input::Connected { peer, connection: id, address, dialled, is_workstation });
        self.0.feed_state_machine(Input::Paths(vec![(peer, path)]));
        io_task.await;
        // Report the closed connection, unless the cluster state machine itself requested the disconnection. In that
        // case the connection has already been removed from `links`.
        if self.0.lock_state().remove_link(peer, id).is_some() {
            self.0.feed_state_machine(Input::Disconnected { peer, connection: id });
        }
    }

    fn handle_link_event(&self, peer: NodeId, has_workstation_certificate: bool, event: LinkEvent) {
        let is_workstation = self.is_workstation(peer);
        // The clone of a server has that server's private key and ID, even after it has lost the site token.
        if has_workstation_certificate && !is_workstation && peer != self.own_node_id() {
            return;
        }
        let role = if is_workstation || has_workstation_certificate { Role::Workstation } else { Role::Server };
        match event {
            LinkEvent::Frame(bytes) => {
                self.0.counters.frames_received.fetch_add(1, Ordering::Relaxed);
                self.0.feed_state_machine(Input::Received { from: peer, bytes });
            }
            LinkEvent::Garbled => self.0.feed_state_machine(Input::Garbled(peer)),
            LinkEvent::Request(mut stream) => {
                let Some(callbacks) = self.0.callbacks.get().cloned() else { return };
                tasks::spawn("peer request", async move {
                    match stream.read_stream_kind().await {
                        Some(StreamKind::Object) => callbacks.serve(peer, role, stream).await,
                        Some(StreamKind::Report) => {
                            reports::respond_to_report_query(stream, role, callbacks.as_ref()).await
                        }
                        Some(StreamKind::Detour) if role == Role::Server => callbacks.serve_detour(peer, stream).await,
                        Some(StreamKind::Probe) => zones::send_speed_test_data(stream).await,
                        Some(StreamKind::Detour) | None => {}
                    }
                });
            }
        }
    }

    /// Reports this node's load, its address changes and discovered peer addresses to the cluster state machine, for as
    /// long as the node runs.
    pub(super) async fn report_load_and_addresses(
        self,
        callbacks: Arc<dyn SiteCallbacks>,
        mut addresses: watch::Receiver<Vec<SocketAddr>>,
        mut candidates: mpsc::Receiver<DiscoveredAddress>,
    ) {
        let mut ticks = tokio::time::interval(self.0.network.load_report_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known = addresses.borrow_and_update().clone();
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    let LoadAndCacheUsage { load, free_space, bytes, has_disk_problem } = callbacks.load();
                    self.0.feed_state_machine(Input::DiskProblem(has_disk_problem));
                    self.0.feed_state_machine(Input::Load { load, free_space, bytes });
                    let sharing_nodes = self.0.lock_state().cluster.nodes_sharing_uplink();
                    self.0.feed_state_machine(Input::UsesUplink(callbacks.share_upstream_bandwidth_limit(sharing_nodes)));
                    self.record_peer_round_trip_times();
                    self.save_peer_addresses();
                }
                Ok(()) = addresses.changed() => {
                    let addresses = addresses.borrow_and_update().clone();
                    tracing::info!(?addresses, "the address at which peers reach this node has changed");
                    self.close_links_on_lost_addresses(known.iter().filter(|address| !addresses.contains(address)));
                    known.clone_from(&addresses);
                    self.0.feed_state_machine(Input::Addresses(addresses));
                }
                Some(DiscoveredAddress { address, peer, .. }) = candidates.recv() => {
                    self.0.feed_state_machine(Input::Discovered { address, peer });
                }
                else => return,
            }
        }
    }

    /// Closes the connections whose local address no longer exists, instead of waiting for them to time out.
    fn close_links_on_lost_addresses<'a>(&self, lost: impl Iterator<Item = &'a SocketAddr>) {
        let lost: Vec<IpAddr> = lost.map(SocketAddr::ip).collect();
        let uses_lost_address = |link: &PeerLink| link.local_ip().is_some_and(|ip| lost.contains(&ip));
        let links: Vec<PeerLink> =
            self.0.lock_state().links.values().flatten().filter(|link| uses_lost_address(link)).cloned().collect();
        links.iter().for_each(PeerLink::close_after_address_loss);
    }

    /// Saves the peers' current addresses, which are tried first after the next start.
    fn save_peer_addresses(&self) {
        let members = self.0.lock_state().cluster.status().members;
        let mut connected: Vec<(NodeId, SocketAddr)> = (members.iter().filter(|member| member.connected))
            .filter_map(|member| Some((member.node, member.address?)))
            .collect();
        // Only the first addresses are saved, and a server is more likely than a workstation to be up next time.
        connected.sort_by_cached_key(|(node, _)| self.0.lock_state().cluster.is_workstation(*node));
        let mut last_peer_addresses = self.0.last_peer_addresses.lock();
        if last_peer_addresses.len() >= REMEMBERED_PEER_ADDRESSES_MAX {
            last_peer_addresses.clear();
        }
        last_peer_addresses.extend(connected.iter().copied());
        // A workstation that is not connected counts as shut down, so that its absence is not reported.
        let left: Vec<SocketAddr> = last_peer_addresses
            .iter()
            .filter(|(node, _)| {
                self.has_announced_shutdown(**node) || self.0.lock_state().cluster.is_workstation(**node)
            })
            .map(|(_, address)| *address)
            .collect();
        if connected.is_empty() && left.is_empty() {
            return;
        }
        if let Some(discovery) = self.0.lock_discovery().as_ref() {
            discovery.save_member_addresses(connected.into_iter().map(|(_, address)| address).collect(), left);
        }
    }
}

impl SiteState {
    pub(super) fn remove_link(&mut self, peer: NodeId, id: ConnectionId) -> Option<PeerLink> {
        let links = self.links.get_mut(&peer)?;
        let index = links.iter().position(|link| link.id == id)?;
        let link = links.remove(index);
        if links.is_empty() {
            self.links.remove(&peer);
        }
        Some(link)
    }
}
