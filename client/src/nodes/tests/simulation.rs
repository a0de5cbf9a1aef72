//! A simulated network with virtual time.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use imirror_common::node_list::{ListRequest, ListedNode, NodeList};
use imirror_common::site_key::SigningKey;

use crate::nodes::network::Network;
use crate::nodes::source::PinnedSite;
use crate::nodes::state::State;
use crate::nodes::transport::{Connection, Event, HostPort, Response, Transport};
use crate::nodes::{Choice, Query, search};

const LAN_ROUND_TRIP: Duration = Duration::from_micros(200);

pub(super) fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) fn key(seed: u8) -> SigningKey {
    SigningKey::from_seed(&[seed; 32]).unwrap()
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Behaviour {
    Works,
    /// Packets from the client to this node are lost, but the other nodes still include it in their node lists.
    Unreachable,
    Refuses,
    /// Accepts the connection and never responds.
    Hangs,
    /// Responds with this status and an empty body.
    Status(u16),
    Forges,
    Replays,
    Truncates,
    /// Forwards requests to the server with this index.
    RelaysTo(usize),
}

/// A node. All nodes with the same `key` form a site.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    pub(super) key: u8,
    pub(super) former_key: Option<u8>,
    pub(super) zone: String,
    pub(super) weight: u32,
    pub(super) round_trip: Duration,
    pub(super) is_draining: bool,
    pub(super) behaviour: Behaviour,
}

impl Server {
    pub(super) fn node(ip: &str) -> Self {
        Self {
            address: SocketAddr::new(ip.parse().unwrap(), 3142),
            key: 1,
            former_key: None,
            zone: "main".into(),
            weight: 1000,
            round_trip: LAN_ROUND_TRIP,
            is_draining: false,
            behaviour: Behaviour::Works,
        }
    }

    pub(super) fn with_zone_and_delay(self, zone: &str, round_trip_millis: u64) -> Self {
        Self { zone: zone.into(), round_trip: LAN_ROUND_TRIP + millis(round_trip_millis), ..self }
    }
}

pub(super) struct SimulatedNetwork {
    pub(super) servers: Vec<Server>,
    /// The IP address of each host name.
    pub(super) names: BTreeMap<&'static str, &'static str>,
}

impl SimulatedNetwork {
    pub(super) fn new(servers: Vec<Server>) -> Self {
        Self { servers, names: BTreeMap::new() }
    }

    pub(super) fn connect(&self, client: &Client) -> SimulatedTransport<'_> {
        let (events, contacted) = Default::default();
        SimulatedTransport {
            world: self,
            client: client.clone(),
            now: Duration::ZERO,
            events,
            contacted,
            has_multicast: false,
        }
    }

    fn respond(&self, server: &Server, target: &str, client: IpAddr) -> String {
        let Some(query) = target.strip_prefix("/-/nodes?") else { return "function FindProxyForURL".into() };
        let request = ListRequest::parse(query).unwrap();
        let members = self.servers.iter().filter(|other| other.key == server.key && !other.is_draining);
        let entry = |Server { address, zone, weight, behaviour, .. }: &Server| {
            let (id, signs) = (address.to_string(), *behaviour != Behaviour::Status(404));
            ListedNode { name: id.clone(), id, address: *address, zone: zone.clone(), weight: *weight, signs }
        };
        let list = NodeList {
            nonce: if server.behaviour == Behaviour::Replays { "earlier".into() } else { request.nonce },
            key: key(server.key).public_key(),
            signer: server.address.to_string(),
            client,
            nodes: members.map(entry).collect(),
        };
        let signing_key = key(if server.behaviour == Behaviour::Forges { 9 } else { server.key });
        let mut body = list.sign(&signing_key, server.former_key.map(key).as_ref());
        body.truncate(body.len() - if server.behaviour == Behaviour::Truncates { 10 } else { 0 });
        body
    }
}

/// A machine that was set up by the node at 10.0.1.1.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) pin: PinnedSite,
    pub(super) state: State,
    pub(super) network: Network,
    /// The address that nodes see, if the client is behind NAT.
    pub(super) seen: Option<IpAddr>,
    pub(super) query: Query,
    pub(super) unix_time: u64,
}

#[derive(Debug)]
pub(super) struct SearchResult {
    pub(super) choice: Choice,
    pub(super) elapsed: Duration,
    pub(super) contacted: Vec<SocketAddr>,
    pub(super) has_multicast: bool,
}

impl Client {
    pub(super) fn at(ip: &str) -> Self {
        let pin = PinnedSite { key: key(1).public_key(), seeds: vec!["10.0.1.1".parse().unwrap()] };
        let network = Network { addresses: vec![format!("{ip}/24").parse().unwrap()], ..Network::default() };
        Self { state: State::new(pin.key), pin, network, seen: None, query: Query::default(), unix_time: 0 }
    }

    pub(super) fn run(&mut self, world: &SimulatedNetwork) -> SearchResult {
        let mut transport = world.connect(self);
        let choice =
            search::choose(&mut transport, &self.pin, &mut self.state, &self.query, "nonce".into(), self.unix_time);
        SearchResult {
            choice,
            elapsed: transport.now,
            contacted: transport.contacted,
            has_multicast: transport.has_multicast,
        }
    }
}

pub(super) struct SimulatedTransport<'a> {
    world: &'a SimulatedNetwork,
    client: Client,
    now: Duration,
    events: Vec<(Duration, Event)>,
    contacted: Vec<SocketAddr>,
    has_multicast: bool,
}

impl Transport for SimulatedTransport<'_> {
    fn now(&self) -> Duration {
        self.now
    }

    fn network(&mut self) -> &Network {
        &self.client.network
    }

    fn resolve(&mut self, name: &HostPort) {
        let address =
            self.world.names.get(name.host.as_str()).map(|ip| SocketAddr::new(ip.parse().unwrap(), name.port));
        self.events.push((self.now + LAN_ROUND_TRIP, Event::Resolved(name.clone(), address.into_iter().collect())));
    }

    fn connect(&mut self, address: SocketAddr, target: Option<&str>) {
        self.contacted.push(address);
        let Some(server) = self.world.servers.iter().find(|server| server.address == address) else { return };
        let (local, round_trip) = (self.client.network.addresses[0].addr(), server.round_trip);
        match server.behaviour {
            Behaviour::Unreachable => return,
            Behaviour::Refuses => {
                return self.events.push((self.now + round_trip, Event::Finished(address, Err("refused".into()))));
            }
            _ => self.events.push((self.now + round_trip, Event::Connected(address, Connection { local, round_trip }))),
        }
        let Some(target) = target else { return };
        let respond = |server| self.world.respond(server, target, self.client.seen.unwrap_or(local)).into_bytes();
        let response = match server.behaviour {
            Behaviour::Hangs => return,
            Behaviour::Status(status) => Response { status, body: Vec::new() },
            Behaviour::RelaysTo(index) => Response { status: 200, body: respond(&self.world.servers[index]) },
            _ => Response { status: 200, body: respond(server) },
        };
        self.events.push((self.now + 2 * round_trip, Event::Finished(address, Ok(response))));
    }

    fn multicast(&mut self) {
        assert!(!std::mem::replace(&mut self.has_multicast, true), "only one query is allowed");
        for server in
            self.world.servers.iter().filter(|server| self.client.network.is_in_own_subnet(server.address.ip()))
        {
            self.events.push((self.now + server.round_trip, Event::Announced(server.address)));
        }
    }

    fn wait(&mut self, deadline: Duration) -> (Duration, Vec<Event>) {
        assert!(deadline > self.now, "waiting for the past would be a busy loop");
        self.now = self.events.iter().map(|(time, _)| *time).fold(deadline, Duration::min);
        let now = self.now;
        (now, self.events.extract_if(.., |(time, _)| *time <= now).map(|(_, event)| event).collect())
    }
}
