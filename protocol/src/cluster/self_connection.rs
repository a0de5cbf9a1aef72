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
    duplicate_reported_at: Option<Instant>,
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
            for entry in core::mem::take(&mut self.self_connections.open) {
                entry.address.into_iter().for_each(|address| self.dialler.mark_as_own_address(address));
                self.close_self_connection(entry.connection, None);
            }
            return;
        }
        // Another node has this node's private key. Leave the connections to it open briefly, so that the other node
        // detects the duplicate identity too.
        if self.self_connections.duplicate_reported_at.is_none_or(|duplicate_reported_at| {
            self.now.since(duplicate_reported_at) >= DUPLICATE_IDENTITY_REPORT_INTERVAL
        }) {
            self.self_connections.duplicate_reported_at = Some(self.now);
            self.out.push(Output::DuplicateIdentity);
        }
    }

    /// Handles the loss of a connection on which the peer presented this node's own certificate.
    pub(super) fn handle_self_connection_closed(&mut self, connection: ConnectionId) {
        let open = &mut self.self_connections.open;
        if let Some(index) = open.iter().position(|entry| entry.connection == connection) {
            let address = open.swap_remove(index).address;
            address.into_iter().for_each(|address| self.handle_dial_failure(address));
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
        redial_address.into_iter().for_each(|address| self.handle_dial_failure(address));
    }
}
