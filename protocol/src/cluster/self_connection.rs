//! Handles connections on which the peer presents this node's own certificate.
//!
//! Either the node has dialled one of its own addresses, or another node has a copy of its private key. The peer's
//! `Hello` message distinguishes the two cases, because only another node has a different incarnation (run number).

use alloc::vec::Vec;
use core::net::SocketAddr;
use core::time::Duration;

use super::{Cluster, ConnectionId};
use crate::identity::Incarnation;
use crate::message::Message;
use crate::output::{Output, PeerFault};
use crate::time::Instant;

/// The maximum number of open connections on which the peer presents this node's own certificate.
const SELF_CONNECTIONS_MAX: usize = 8;
/// How long a connection stays open if the peer presents this node's own certificate. The time lets each side receive
/// the other side's `Hello` and detect a copied private key.
const SELF_CONNECTION_LIFETIME: Duration = Duration::from_secs(2);
/// The minimum interval between two reports that another node uses this node's private key.
const DUPLICATE_IDENTITY_REPORT_INTERVAL: Duration = Duration::from_secs(60);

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
    /// Handles a new connection on which the peer presents this node's own certificate. `dialled` is the dialled
    /// address, or `None` for an incoming connection.
    pub(super) fn handle_self_connection(&mut self, connection: ConnectionId, dialled: Option<SocketAddr>) {
        if self.self_connections.open.len() >= SELF_CONNECTIONS_MAX {
            self.close_self_connection(connection, dialled);
            return;
        }
        let until = self.now + SELF_CONNECTION_LIFETIME;
        self.self_connections.open.push(SelfConnection { connection, address: dialled, until });
        self.send_hello(self.own);
    }

    /// Handles bytes from a peer that presented this node's own certificate. Every message except `Hello` is ignored.
    pub(super) fn handle_self_connection_bytes(&mut self, bytes: &[u8]) {
        if self.self_connections.open.is_empty() {
            return;
        }
        if let Ok((Some(Message::Hello(hello)), _)) = Message::decode(bytes) {
            self.handle_hello_with_own_id(hello.incarnation);
        }
    }

    fn handle_hello_with_own_id(&mut self, incarnation: Incarnation) {
        if incarnation == self.membership.own_swim_identity().incarnation {
            for reflection in core::mem::take(&mut self.self_connections.open) {
                reflection.address.into_iter().for_each(|address| self.dialling.mark_as_own_address(address));
                self.close_self_connection(reflection.connection, None);
            }
            return;
        }
        // Another node has this node's private key. Leave the connections to it open briefly, so that the other node
        // detects the duplicate identity too.
        if self.self_connections.told.is_none_or(|told| self.now.since(told) >= DUPLICATE_IDENTITY_REPORT_INTERVAL) {
            self.self_connections.told = Some(self.now);
            self.out.push(Output::DuplicateIdentity);
        }
    }

    /// Handles the loss of a connection on which the peer presented this node's own certificate.
    pub(super) fn handle_self_connection_closed(&mut self, connection: ConnectionId) {
        let open = &mut self.self_connections.open;
        if let Some(place) = open.iter().position(|reflection| reflection.connection == connection) {
            let address = open.swap_remove(place).address;
            address.into_iter().for_each(|address| self.handle_dial_failure(address));
        }
    }

    /// Closes the expired connections on which the peer presented this node's own certificate. Calling this once per
    /// second is enough.
    pub(super) fn expire_self_connections(&mut self) {
        let now = self.now;
        let (over, open) =
            core::mem::take(&mut self.self_connections.open).into_iter().partition(|open| open.until <= now);
        self.self_connections.open = open;
        let over: Vec<SelfConnection> = over;
        over.into_iter().for_each(|reflection| self.close_self_connection(reflection.connection, reflection.address));
    }

    /// Closes a connection on which the peer presented this node's own certificate. If `again` is set, that address is
    /// dialled again later.
    fn close_self_connection(&mut self, connection: ConnectionId, again: Option<SocketAddr>) {
        self.out.push(Output::Disconnect { peer: self.own, connection, why: PeerFault::SelfConnection });
        again.into_iter().for_each(|address| self.handle_dial_failure(address));
    }
}
