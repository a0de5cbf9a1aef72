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
use crate::output::{Output, Why};
use crate::time::Instant;

/// The maximum number of concurrent connections with this node's own identity.
const OPEN_MAX: usize = 8;
/// How long a connection with this node's own identity stays open, so that both sides receive the other's `Hello`.
const PATIENCE: Duration = Duration::from_secs(2);
/// The minimum interval between reports of a duplicate identity.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// The connections to this node itself or to a node with a copy of its private key.
#[derive(Debug, Default)]
pub(super) struct Reflections {
    open: Vec<Reflection>,
    told: Option<Instant>,
}

#[derive(Debug)]
struct Reflection {
    connection: ConnectionId,
    /// The dialled address, or `None` for an incoming connection.
    address: Option<SocketAddr>,
    until: Instant,
}

impl Cluster {
    /// Handles a new connection with this node's own identity. `dialled` is the address if this node dialled it.
    pub(super) fn met_own_key(&mut self, connection: ConnectionId, dialled: Option<SocketAddr>) {
        if self.reflections.open.len() >= OPEN_MAX {
            self.end_reflection(connection, dialled);
            return;
        }
        let until = self.now + PATIENCE;
        self.reflections.open.push(Reflection { connection, address: dialled, until });
        self.say_hello(self.own);
    }

    /// Handles bytes from a peer with this node's own identity. Everything except a `Hello` is ignored.
    pub(super) fn heard_own_key(&mut self, bytes: &[u8]) {
        if self.reflections.open.is_empty() {
            return;
        }
        if let Ok((Some(Message::Hello(hello)), _)) = Message::decode(bytes) {
            self.recognised(hello.incarnation);
        }
    }

    fn recognised(&mut self, incarnation: Incarnation) {
        if incarnation == self.membership.own().incarnation {
            for reflection in core::mem::take(&mut self.reflections.open) {
                reflection.address.into_iter().for_each(|address| self.dialling.is_own(address));
                self.end_reflection(reflection.connection, None);
            }
            return;
        }
        // Leave the connections open briefly, so that the other node detects the duplicate too.
        if self.reflections.told.is_none_or(|told| self.now.since(told) >= TELL_EVERY) {
            self.reflections.told = Some(self.now);
            self.out.push(Output::DuplicateIdentity);
        }
    }

    /// Handles the loss of a connection with this node's own identity.
    pub(super) fn lost_reflection(&mut self, connection: ConnectionId) {
        let open = &mut self.reflections.open;
        if let Some(place) = open.iter().position(|reflection| reflection.connection == connection) {
            let address = open.swap_remove(place).address;
            address.into_iter().for_each(|address| self.dial_failed(address));
        }
    }

    /// Closes the expired connections with this node's own identity. Calling this once per second is enough.
    pub(super) fn tidy_reflections(&mut self) {
        let now = self.now;
        let (over, open) = core::mem::take(&mut self.reflections.open).into_iter().partition(|open| open.until <= now);
        self.reflections.open = open;
        let over: Vec<Reflection> = over;
        over.into_iter().for_each(|reflection| self.end_reflection(reflection.connection, reflection.address));
    }

    /// Closes a connection with this node's own identity. If `again` is set, that address is dialled again later.
    fn end_reflection(&mut self, connection: ConnectionId, again: Option<SocketAddr>) {
        self.out.push(Output::Disconnect { peer: self.own, connection, why: Why::Myself });
        again.into_iter().for_each(|address| self.dial_failed(address));
    }
}
