//! Handles connections on which the peer presents this node's own certificate.
//!
//! Either the node has dialled one of its own addresses, or another node has a copy of its private key. The `Hello`
//! distinguishes the two cases, because only another node has a different incarnation.

use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::{Cluster, ConnectionId};
use crate::identity::Incarnation;
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::time::Instant;

/// The maximum number of concurrent connections with this node's own identity.
const OPEN_MAX: usize = 8;
/// How long a connection with this node's own identity stays open, so that both sides receive the other's `Hello`.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between reports of a duplicate identity.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The connections to this node itself or to a node with a copy of its private key.
#[derive(Debug, Default)]
pub(super) struct SelfConnections {
    open: Vec<SelfConnection>,
    told: Option<Instant>,
}

#[derive(Debug)]
struct SelfConnection {
    connection: ConnectionId,
    /// The dialled address, or `None` for an incoming connection.
    address: Option<SocketAddr>,
    until: Instant,
}

impl Cluster {
    /// Handles a new connection with this node's own identity. `dialled` is the address if this node dialled it.
    pub(super) fn self_connected(&mut self, connection: ConnectionId, dialled: Option<SocketAddr>) {
        if self.self_connections.open.len() >= OPEN_MAX {
            self.close_self_connection(connection, dialled);
            return;
        }
        let until = self.now + TIMEOUT;
        self.self_connections.open.push(SelfConnection { connection, address: dialled, until });
        self.send_hello(self.own);
    }

    /// Handles bytes from a peer with this node's own identity. Everything except a `Hello` is ignored.
    pub(super) fn self_received(&mut self, bytes: &[u8]) {
        if self.self_connections.open.is_empty() {
            return;
        }
        if let Ok((Some(Message::Hello(hello)), _)) = Message::decode(bytes) {
            self.handle_own_identity_hello(hello.incarnation);
        }
    }

    fn handle_own_identity_hello(&mut self, incarnation: Incarnation) {
        if incarnation == self.membership.own_contact().incarnation {
            for reflection in core::mem::take(&mut self.self_connections.open) {
                reflection.address.into_iter().for_each(|address| self.dialling.mark_own(address));
                self.close_self_connection(reflection.connection, None);
            }
            return;
        }
        // Leave the connections open briefly, so that the other node detects the duplicate too.
        if self.self_connections.told.is_none_or(|told| self.now.since(told) >= REPORT_INTERVAL) {
            self.self_connections.told = Some(self.now);
            self.out.push(Output::DuplicateIdentity);
        }
    }

    /// Handles the loss of a connection with this node's own identity.
    pub(super) fn self_disconnected(&mut self, connection: ConnectionId) {
        let open = &mut self.self_connections.open;
        if let Some(place) = open.iter().position(|reflection| reflection.connection == connection) {
            let address = open.swap_remove(place).address;
            address.into_iter().for_each(|address| self.dial_failed(address));
        }
    }

    /// Closes the expired connections with this node's own identity. Calling this once per second is enough.
    pub(super) fn expire_self_connections(&mut self) {
        let now = self.now;
        let (over, open) =
            core::mem::take(&mut self.self_connections.open).into_iter().partition(|open| open.until <= now);
        self.self_connections.open = open;
        let over: Vec<SelfConnection> = over;
        over.into_iter().for_each(|reflection| self.close_self_connection(reflection.connection, reflection.address));
    }

    /// Closes a connection with this node's own identity. If `again` is set, that address is dialled again later.
    fn close_self_connection(&mut self, connection: ConnectionId, again: Option<SocketAddr>) {
        self.out.push(Output::Disconnect { peer: self.own, connection, why: PeerFault::SelfConnection });
        again.into_iter().for_each(|address| self.dial_failed(address));
    }
}
