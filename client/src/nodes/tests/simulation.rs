//! A simulated network with virtual time.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use imirror_common::node_list::{ListedNode, NodeList};
use imirror_common::site_key::{SigningKey, SiteKey};

use crate::nodes::network::LocalNetwork;
use crate::nodes::source::PinnedSite;
use crate::nodes::state::DiscoveryState;
use crate::nodes::tls::OTHER_KEY_MESSAGE;
use crate::nodes::transport::{ConnectionInfo, HostPort, NetworkEvent, Response, Transport};
use crate::nodes::{NodeChoice, NodeQuery, search};

const LAN_ROUND_TRIP: Duration = Duration::from_micros(200);

pub(super) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn signing_key_from_seed(seed: u8) -> SigningKey {
    SigningKey::from_seed(&[seed; 32]).unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ServerBehaviour {
    Works,
    /// Packets from the client to this node are lost, but the other nodes still include it in their node lists.
    Unreachable,
    Refuses,
    /// Accepts the connection and never responds.
    Hangs,
    /// Responds with this status and an empty body.
    Status(u16),
    /// Forwards requests to the server at this index in `SimulatedNetwork::servers`.
    RelaysTo(usize),
}

/// A simulated node or upstream server. All nodes with the same `key` belong to one site (cluster).
pub(super) struct SimulatedServer {
    pub(super) address: SocketAddr,
    pub(super) key: u8,
    pub(super) former_key: Option<u8>,
    pub(super) zone: String,
    pub(super) weight: u32,
    pub(super) round_trip: Duration,
    pub(super) is_draining: bool,
    pub(super) behaviour: ServerBehaviour,
}

impl SimulatedServer {
    pub(super) fn node(ip: &str) -> Self {
        Self {
            address: SocketAddr::new(ip.parse().unwrap(), 3142),
            key: 1,
            former_key: None,
            zone: "main".into(),
            weight: 1000,
            round_trip: LAN_ROUND_TRIP,
            is_draining: false,
            behaviour: ServerBehaviour::Works,
        }
    }

    pub(super) fn with_zone_and_delay(self, zone: &str, round_trip_millis: u64) -> Self {
        Self { zone: zone.into(), round_trip: LAN_ROUND_TRIP + millis(round_trip_millis), ..self }
    }
}

pub(super) struct SimulatedNetwork {
    pub(super) servers: Vec<SimulatedServer>,
    /// The IP address of each host name.
    pub(super) names: BTreeMap<&'static str, &'static str>,
}

impl SimulatedNetwork {
    pub(super) fn new(servers: Vec<SimulatedServer>) -> Self {
        Self { servers, names: BTreeMap::new() }
    }

    pub(super) fn connect(&self, client: &SimulatedClient) -> SimulatedTransport<'_> {
        let (events, contacted) = Default::default();
        SimulatedTransport {
            simulation: self,
            client: client.clone(),
            key: Some(client.state.key),
            now: Duration::ZERO,
            events,
            contacted,
            has_sent_mdns_query: false,
        }
    }

    fn response_body(&self, server: &SimulatedServer, client: IpAddr) -> String {
        let members = self.servers.iter().filter(|other| other.key == server.key && !other.is_draining);
        let entry = |SimulatedServer { address, zone, weight, .. }: &SimulatedServer| {
            let id = address.to_string();
            let name = format!("node-{}", address.ip());
            ListedNode { name, id, address: *address, zone: zone.clone(), weight: *weight, signs: true }
        };
        let list = NodeList {
            nonce: String::new(),
            key: signing_key_from_seed(server.key).public_key(),
            signer: server.address.to_string(),
            client,
            machine: None,
            logins: false,
            offline: false,
            nodes: members.map(entry).collect(),
        };
        list.sign(&signing_key_from_seed(server.key), None)
    }
}

/// A simulated client machine, whose settings name the node at 10.0.1.1 and trust that node's default key.
#[derive(Clone)]
pub(super) struct SimulatedClient {
    pub(super) pin: PinnedSite,
    pub(super) state: DiscoveryState,
    pub(super) network: LocalNetwork,
    /// The address that nodes see, if the client is behind NAT.
    pub(super) nat_address: Option<IpAddr>,
    pub(super) query: NodeQuery,
    pub(super) unix_time: u64,
}

#[derive(Debug)]
pub(super) struct SearchResult {
    pub(super) choice: NodeChoice,
    pub(super) elapsed: Duration,
    pub(super) contacted: Vec<SocketAddr>,
    pub(super) has_sent_mdns_query: bool,
}

impl SimulatedClient {
    pub(super) fn with_ip(ip: &str) -> Self {
        let pin = PinnedSite {
            key: signing_key_from_seed(1).public_key(),
            seeds: vec!["10.0.1.1".parse().unwrap()],
            is_fixed: false,
        };
        let network = LocalNetwork { addresses: vec![format!("{ip}/24").parse().unwrap()], ..LocalNetwork::default() };
        Self {
            state: DiscoveryState::new(pin.key),
            pin,
            network,
            nat_address: None,
            query: NodeQuery::default(),
            unix_time: 0,
        }
    }

    pub(super) fn search_for_node(&mut self, simulation: &SimulatedNetwork) -> SearchResult {
        let mut transport = simulation.connect(self);
        let (choice, _) =
            search::find_best_node(&mut transport, &self.pin, &mut self.state, &self.query, self.unix_time);
        SearchResult {
            choice,
            elapsed: transport.now,
            contacted: transport.contacted,
            has_sent_mdns_query: transport.has_sent_mdns_query,
        }
    }
}

pub(super) struct SimulatedTransport<'a> {
    simulation: &'a SimulatedNetwork,
    client: SimulatedClient,
    /// The key that a server must prove.
    pub(super) key: Option<SiteKey>,
    now: Duration,
    events: Vec<(Duration, NetworkEvent)>,
    contacted: Vec<SocketAddr>,
    has_sent_mdns_query: bool,
}

impl Transport for SimulatedTransport<'_> {
    fn now(&self) -> Duration {
        self.now
    }

    fn network(&mut self) -> &LocalNetwork {
        &self.client.network
    }

    fn resolve(&mut self, name: &HostPort) {
        let address =
            self.simulation.names.get(name.host.as_str()).map(|ip| SocketAddr::new(ip.parse().unwrap(), name.port));
        self.events
            .push((self.now + LAN_ROUND_TRIP, NetworkEvent::Resolved(name.clone(), address.into_iter().collect())));
    }

    fn connect(&mut self, address: SocketAddr, target: Option<&str>) {
        self.contacted.push(address);
        let Some(server) = self.simulation.servers.iter().find(|server| server.address == address) else { return };
        let local = self.client.network.addresses[0].addr();
        let round_trip = server.round_trip;
        match server.behaviour {
            ServerBehaviour::Unreachable => return,
            ServerBehaviour::Refuses => {
                return self
                    .events
                    .push((self.now + round_trip, NetworkEvent::Finished(address, Err("refused".into()))));
            }
            _ => self
                .events
                .push((self.now + round_trip, NetworkEvent::Connected(address, ConnectionInfo { local, round_trip }))),
        }
        let node = match server.behaviour {
            _ if target.is_none() => return,
            ServerBehaviour::Hangs => return,
            ServerBehaviour::RelaysTo(index) => &self.simulation.servers[index],
            _ => server,
        };
        let mut keys =
            node.former_key.into_iter().chain([node.key]).map(|seed| signing_key_from_seed(seed).public_key());
        let response = match server.behaviour {
            _ if self.key.is_some_and(|pinned| keys.all(|key| key != pinned)) => Err(OTHER_KEY_MESSAGE.to_owned()),
            ServerBehaviour::Status(status) => Ok(Response { status, body: Vec::new() }),
            _ => {
                let body = self.simulation.response_body(node, self.client.nat_address.unwrap_or(local));
                Ok(Response { status: 200, body: body.into_bytes() })
            }
        };
        self.events.push((self.now + 3 * round_trip, NetworkEvent::Finished(address, response)));
    }

    fn multicast(&mut self) {
        assert!(!std::mem::replace(&mut self.has_sent_mdns_query, true), "only one query is allowed");
        for server in
            self.simulation.servers.iter().filter(|server| self.client.network.is_in_own_subnet(server.address.ip()))
        {
            self.events.push((self.now + server.round_trip, NetworkEvent::Announced(server.address)));
        }
    }

    fn wait(&mut self, deadline: Duration) -> (Duration, Vec<NetworkEvent>) {
        assert!(deadline > self.now, "waiting for the past would be a busy loop");
        self.now = self.events.iter().map(|(time, _)| *time).fold(deadline, Duration::min);
        let now = self.now;
        (now, self.events.extract_if(.., |(time, _)| *time <= now).map(|(_, event)| event).collect())
    }
}
