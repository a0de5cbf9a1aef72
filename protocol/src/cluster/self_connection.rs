//! Handles connections on which the peer presents this node's own certificate.
//!
//! Either the node has dialled one of its own addresses, or another node has a copy of its private key. The peer's
//! `Hello` message distinguishes the two cases, because only another node has a different incarnation (run number) or
//! different addresses. Of two such twins, the one that started later takes a new identity.

use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::{Cluster, ConnectionId};
use crate::identity::{Incarnation, NodeId};
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::popularity::DecayingCounter;
use crate::time::Instant;

/// The maximum number of open connections on which the peer presents this node's own certificate.
const SELF_CONNECTIONS_MAX: usize = 8;
/// How long a connection stays open if the peer presents this node's own certificate. The time lets each side receive
/// the other side's `Hello` and detect a copied private key.
const SELF_CONNECTION_LIFETIME: Duration = Duration::from_secs(2);
/// The minimum interval between two reports that the same other node uses this node's private key.
const DUPLICATE_IDENTITY_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The connections to this node itself or to a node with a copy of its private key.
#[derive(Debug, Default)]
pub(super) struct SelfConnections {
    open: Vec<SelfConnection>,
    /// The twin that was reported last, and the time of that report.
    reported_twin: Option<(HelloSender, Instant)>,
}

/// The parts of a `Hello` that distinguish two nodes with the same ID. The node that started later compares as greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HelloSender {
    incarnation: Incarnation,
    addresses: Vec<SocketAddr>,
}

#[derive(Debug)]
struct SelfConnection {
    connection: ConnectionId,
    /// The dialled address, or `None` for an incoming connection.
    address: Option<SocketAddr>,
    /// How this node introduced itself on the connection. Its incarnation can change before the `Hello` arrives.
    introduced_as: HelloSender,
    until: Instant,
}

impl Cluster {
    /// Handles a new connection on which the peer presents this node's own certificate. `dialled` is the dialled
    /// address, or `None` for an incoming connection.
    pub(super) fn handle_self_connection(&mut self, connection: ConnectionId, dialled: Option<SocketAddr>) {
        if self.self_connections.open.len() >= SELF_CONNECTIONS_MAX {
            self.close_self_connection(connection, dialled);
            return;
        }
        let until = self.now + SELF_CONNECTION_LIFETIME;
        let incarnation = self.membership.own_swim_identity().incarnation;
        let introduced_as = HelloSender { incarnation, addresses: self.config.addresses.clone() };
        self.self_connections.open.push(SelfConnection { connection, address: dialled, introduced_as, until });
        self.send_hello(self.own);
    }

    /// Handles bytes from a peer that presented this node's own certificate. Every message except `Hello` is ignored.
    pub(super) fn handle_self_connection_bytes(&mut self, bytes: &[u8]) {
        if self.self_connections.open.is_empty() {
            return;
        }
        if let Ok((Some(Message::Hello(hello)), _)) = Message::decode(bytes) {
            self.handle_hello_with_own_id(HelloSender {
                incarnation: hello.incarnation,
                addresses: hello.addresses.to_vec(),
            });
        }
    }

    fn handle_hello_with_own_id(&mut self, sender: HelloSender) {
        if self.self_connections.open.iter().any(|entry| entry.introduced_as == sender) {
            for entry in core::mem::take(&mut self.self_connections.open) {
                if let Some(address) = entry.address {
                    self.dialler.mark_as_own_address(address);
                }
                self.close_self_connection(entry.connection, None);
            }
            return;
        }
        // Another node has this node's private key. Leave the connections to it open briefly, so that the other node
        // detects the duplicate identity too.
        let SelfConnections { open, reported_twin } = &mut self.self_connections;
        let reported_at = reported_twin.as_ref().filter(|(twin, _)| *twin == sender).map(|(_, at)| *at);
        if reported_at.is_some_and(|at| self.now.since(at) < DUPLICATE_IDENTITY_REPORT_INTERVAL) {
            return;
        }
        // A twin that is still there at the second report runs an earlier version, which never replaces its key.
        let needs_new_key = reported_at.is_some() || open.last().is_some_and(|entry| entry.introduced_as > sender);
        *reported_twin = Some((sender, self.now));
        // The conflicts that the twin has caused so far must not make both nodes give up the identity.
        self.incarnation_conflicts = DecayingCounter::new(self.now);
        self.out.push(Output::DuplicateIdentity { needs_new_key });
    }

    /// Starts again as the node `own`, which knows no members yet. The state that does not depend on the node's ID is
    /// kept, such as the cached keys and the addresses to dial.
    pub(super) fn adopt_new_identity(&mut self, own: NodeId) {
        for peer in self.peers.connected_peers().collect::<Vec<_>>() {
            self.disconnect(peer, PeerFault::FormerIdentity);
        }
        for entry in core::mem::take(&mut self.self_connections.open) {
            self.close_self_connection(entry.connection, entry.address);
        }
        let former_members: Vec<NodeId> = self.members().collect();
        let incarnation = self.membership.own_swim_identity().incarnation;
        let fresh = Self::new(self.config.clone(), own, incarnation, self.random.next(), self.now);
        let former = core::mem::replace(self, fresh);
        self.out = former.out;
        self.dialler = former.dialler;
        self.inventory = former.inventory;
        self.purges = former.purges;
        self.backoffs = former.backoffs;
        self.package_requests = former.package_requests;
        self.pending_handovers = former.pending_handovers;
        self.zones.capacity = former.zones.capacity;
        self.inventory.restart_change_log(incarnation);
        self.set_draining(former.own_status.draining);
        self.broadcast_status();
        former_members.into_iter().for_each(|peer| self.out.push(Output::MemberDown(peer)));
    }

    /// Handles the loss of a connection on which the peer presented this node's own certificate.
    pub(super) fn handle_self_connection_closed(&mut self, connection: ConnectionId) {
        let open = &mut self.self_connections.open;
        if let Some(index) = open.iter().position(|entry| entry.connection == connection) {
            let address = open.swap_remove(index).address;
            if let Some(address) = address {
                self.handle_dial_failure(address);
            }
        }
    }

    /// Closes the expired connections on which the peer presented this node's own certificate. Calling this once per
    /// second is enough.
    pub(super) fn expire_self_connections(&mut self) {
        let now = self.now;
        let (expired, open) =
            core::mem::take(&mut self.self_connections.open).into_iter().partition(|open| open.until <= now);
        self.self_connections.open = open;
        let expired: Vec<SelfConnection> = expired;
        expired.into_iter().for_each(|entry| self.close_self_connection(entry.connection, entry.address));
    }

    /// Closes a connection on which the peer presented this node's own certificate. If `redial_address` is set, that
    /// address is dialled again later.
    fn close_self_connection(&mut self, connection: ConnectionId, redial_address: Option<SocketAddr>) {
        self.out.push(Output::Disconnect { peer: self.own, connection, why: PeerFault::SelfConnection });
        if let Some(address) = redial_address {
            self.handle_dial_failure(address);
        }
    }
}
