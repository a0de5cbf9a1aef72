//! Everything outside the nodes: two mirrors, the uplink and the LAN.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use imirror_base::os::simulation::Network;
use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use tokio::io::DuplexStream;

use super::lan::Lan;
use super::mirror::{Mirror, MirrorId};
use super::node::node_address;
use super::repository::Version;
use super::scenario::{Event, Scenario};
use super::uplink::Uplink;

pub(super) struct SimulatedNetwork {
    pub(super) mirrors: [Arc<Mirror>; 2],
    uplink: Arc<Uplink>,
    lan: Lan,
}

impl SimulatedNetwork {
    pub(super) fn new(scenario: &Scenario) -> Arc<Self> {
        let uplink = Arc::new(Uplink::new(scenario.uplink));
        let mirrors = [MirrorId::Own, MirrorId::Other].map(|id| {
            Arc::new(Mirror {
                id,
                repository: scenario.repository,
                features: scenario.features,
                uplink: uplink.clone(),
                version: Mutex::new(Version::Old),
                faults: Mutex::default(),
                traffic: Mutex::default(),
                slot: tokio::sync::Mutex::default(),
                used_tickets: Mutex::default(),
            })
        });
        Arc::new(Self { mirrors, uplink, lan: Lan::default() })
    }

    pub(super) fn mirror(&self, id: MirrorId) -> &Arc<Mirror> {
        &self.mirrors[id as usize]
    }

    pub(super) fn apply(&self, event: Event) {
        tracing::debug!("{event:?}");
        match event {
            Event::Publish(mirror) => *self.mirror(mirror).version.lock() = Version::New,
            Event::BreakMirror(mirror, fault, scope) => self.mirror(mirror).faults.lock().push((fault, scope)),
            Event::RepairMirror(mirror) => self.mirror(mirror).faults.lock().clear(),
            Event::Outage(duration) => self.uplink.interrupt(duration),
            Event::BreakLink(node, fault) => self.lan.set_fault(node_address(node), Some(fault)),
            Event::RepairLink(node) => self.lan.set_fault(node_address(node), None),
        }
    }
}

impl Network for SimulatedNetwork {
    fn resolve(&self, host: &str) -> Vec<IpAddr> {
        let mirrors = self.mirrors.iter().filter(|mirror| mirror.id.host() == host);
        mirrors.map(|mirror| mirror_address(mirror.id).ip()).collect()
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<DuplexStream>> {
        Box::pin(async move {
            match self.mirrors.iter().find(|mirror| mirror_address(mirror.id) == address) {
                Some(mirror) => Ok(mirror.connect().await),
                None => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        })
    }

    fn bind_udp(&self, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        self.lan.bind(address)
    }
}

fn mirror_address(id: MirrorId) -> SocketAddr {
    SocketAddr::from(([203, 0, 113, 1 + id as u8], 80))
}
