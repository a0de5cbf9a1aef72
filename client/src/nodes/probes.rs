//! Sends the same request to many addresses at once, and records the progress of each request.

use std::net::SocketAddr;
use std::time::Duration;

use super::transport::{ConnectionInfo, HostPort, NetworkEvent, Response, Transport};

/// The maximum number of addresses that one search for a node contacts, besides those in the machine's settings.
const PROBED_ADDRESSES_MAX: usize = 96;
/// The maximum number of addresses that are accepted from mDNS responses.
const MDNS_ADDRESSES_MAX: usize = 32;

/// An HTTP request (a probe) to one address that may belong to a node. `T` is the result of parsing a valid response.
pub(super) struct AddressProbe<T> {
    pub(super) address: SocketAddr,
    /// The `HOST:PORT` entries in this machine's settings that resolve to the probed address.
    pub(super) names: Vec<HostPort>,
    pub(super) started: Duration,
    /// Once the TCP connection is established: the time of the handshake, and the local address and round-trip time.
    pub(super) connected: Option<(Duration, ConnectionInfo)>,
    /// The response or the reason for the failure, once the request has ended.
    pub(super) outcome: Option<Result<T, String>>,
}

pub(super) struct AddressProbes<T> {
    target: Option<String>,
    pub(super) all: Vec<AddressProbe<T>>,
    /// The host names whose DNS lookup is still running.
    resolving: Vec<HostPort>,
    mdns_address_count: usize,
    /// The current time, measured from the start of the search for a node. All network events up to this time have been
    /// recorded.
    pub(super) now: Duration,
}

impl<T> AddressProbe<T> {
    pub(super) fn response(&self) -> Option<&T> {
        self.outcome.as_ref()?.as_ref().ok()
    }

    /// Describes the probe's outcome for the user. `describe` supplies the text for a valid response.
    pub(super) fn describe_outcome(&self, has_chosen_node: bool, describe: impl FnOnce(&T) -> String) -> String {
        let outcome = match &self.outcome {
            Some(Ok(response)) => describe(response),
            Some(Err(error)) => error.clone(),
            None if has_chosen_node => "not needed, because another node responded first".to_owned(),
            None => "had not responded when the search for a node ended".to_owned(),
        };
        let round_trip =
            self.connected.map(|(_, connection)| format!(" ({})", format_milliseconds(connection.round_trip)));
        format!("  {}{}: {outcome}", self.address, round_trip.unwrap_or_default())
    }
}

impl<T> AddressProbes<T> {
    /// Creates an empty set of requests that will each GET the path `target`. If `target` is `None`, they only open a
    /// TCP connection.
    pub(super) fn new(target: Option<String>) -> Self {
        Self { target, all: Vec::new(), resolving: Vec::new(), mdns_address_count: 0, now: Duration::ZERO }
    }

    pub(super) fn get(&self, address: SocketAddr) -> Option<&AddressProbe<T>> {
        self.all.iter().find(|probe| probe.address == address)
    }

    /// Returns whether `address` has not been contacted yet, and the limit on contacted addresses has not been reached.
    pub(super) fn can_start_probe(&self, address: SocketAddr) -> bool {
        self.all.iter().filter(|probe| probe.names.is_empty()).count() < PROBED_ADDRESSES_MAX
            && self.get(address).is_none()
    }

    pub(super) fn start(&mut self, transport: &mut impl Transport, address: SocketAddr) {
        if self.can_start_probe(address) {
            let started = transport.now();
            transport.connect(address, self.target.as_deref());
            self.all.push(AddressProbe { address, names: Vec::new(), started, connected: None, outcome: None });
        }
    }

    /// Resolves the host `name` if necessary, and starts a probe for each of its addresses.
    pub(super) fn start_for_host(&mut self, transport: &mut impl Transport, name: &HostPort) {
        match name.address() {
            Some(address) => self.start_for_resolved_host(transport, name, &[address]),
            None if self.resolving.contains(name) => {}
            None => {
                transport.resolve(name);
                self.resolving.push(name.clone());
            }
        }
    }

    fn start_for_resolved_host(&mut self, transport: &mut impl Transport, name: &HostPort, addresses: &[SocketAddr]) {
        for address in addresses {
            self.start(transport, *address);
            if let Some(probe) = self.get_mut(*address) {
                probe.names.push(name.clone());
            }
        }
    }

    fn get_mut(&mut self, address: SocketAddr) -> Option<&mut AddressProbe<T>> {
        self.all.iter_mut().find(|probe| probe.address == address)
    }

    pub(super) fn probes_for_host<'a>(&'a self, name: &'a HostPort) -> impl Iterator<Item = &'a AddressProbe<T>> {
        self.all.iter().filter(|probe| probe.names.contains(name))
    }

    /// Returns whether any DNS lookup or HTTP request is still running.
    pub(super) fn has_pending_probes(&self) -> bool {
        !self.resolving.is_empty() || self.all.iter().any(|probe| probe.outcome.is_none())
    }

    /// Returns whether a response from the host `name` can still arrive.
    pub(super) fn is_awaiting_host(&self, name: &HostPort) -> bool {
        self.resolving.contains(name) || self.probes_for_host(name).any(|probe| probe.outcome.is_none())
    }

    /// Waits for the next network events, at most until `deadline`, and records them. `parse_response` validates each
    /// response.
    pub(super) fn wait(
        &mut self,
        transport: &mut impl Transport,
        deadline: Duration,
        parse_response: impl Fn(Response) -> Result<T, String>,
    ) {
        let (now, events) = transport.wait(deadline);
        self.now = now;
        for event in events {
            match event {
                NetworkEvent::Resolved(name, addresses) if self.resolving.contains(&name) => {
                    self.resolving.retain(|other| *other != name);
                    self.start_for_resolved_host(transport, &name, &addresses);
                }
                NetworkEvent::Connected(address, connection) => {
                    if let Some(probe) = self.get_mut(address) {
                        probe.connected = Some((probe.connected.map_or(now, |(since, _)| since), connection));
                    }
                }
                NetworkEvent::Finished(address, response) => {
                    if let Some(probe) = self.get_mut(address) {
                        probe.outcome = Some(response.and_then(&parse_response));
                    }
                }
                NetworkEvent::Announced(address)
                    if self.target.is_some() && self.mdns_address_count < MDNS_ADDRESSES_MAX =>
                {
                    self.mdns_address_count += usize::from(self.can_start_probe(address));
                    self.start(transport, address);
                }
                NetworkEvent::Resolved(..) | NetworkEvent::Announced(_) => {}
            }
        }
    }
}

pub(super) fn format_milliseconds(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}
