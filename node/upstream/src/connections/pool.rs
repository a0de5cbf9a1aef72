//! The pool of idle HTTP/1.1 connections. Nothing polls an idle connection, so it is checked when it is taken from the
//! pool.
//!
//! That check cannot detect a connection that a load balancer has silently stopped forwarding. A download on such a
//! connection hangs, and its retry works.

use std::sync::Arc;
use std::time::Duration;

use imirror_base::os::clock::{Clock, Timestamp};
use parking_lot::Mutex;

use super::next_hop::NextHop;
use super::stream::UpstreamStream;

pub(crate) const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_MAX: usize = 256;

/// Maximum number of idle connections to one server or parent proxy, so that one host cannot fill the pool.
pub(crate) const IDLE_CONNECTIONS_PER_SERVER_MAX: usize = IDLE_CONNECTIONS_MAX / 4;

/// A connection on which no exchange is in progress.
pub(crate) struct Connection {
    pub(crate) stream: UpstreamStream,
    pub(crate) hop: NextHop,
}

/// The pool of idle keep-alive connections. Idle time is measured with the node's clock, so that connections also
/// expire while the machine is suspended.
pub(crate) struct ConnectionPool {
    idle: Mutex<Vec<IdleConnection>>,
    clock: Clock,
}

struct IdleConnection {
    route: Arc<str>,
    connection: Connection,
    since: Timestamp,
    was_for_package: bool,
}

/// The part of the pool that a request can use: the connections with the same scheme, host and port, or those to the
/// same parent proxy.
#[derive(Clone)]
pub(crate) struct PoolRoute {
    pool: Arc<ConnectionPool>,
    route: Arc<str>,
    is_for_package: bool,
}

impl ConnectionPool {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { idle: Mutex::default(), clock }
    }

    pub(crate) fn route(self: &Arc<Self>, route: &str, is_for_package: bool) -> PoolRoute {
        PoolRoute { pool: self.clone(), route: route.into(), is_for_package }
    }

    /// Closes the connections that have been idle for `timeout`, and returns whether there were any.
    pub(crate) fn close_idle_connections(&self, timeout: Duration) -> bool {
        let mut connections = self.idle.lock();
        let now = self.clock.now();
        let count = connections.len();
        connections.retain(|idle| now.since(idle.since) < timeout);
        connections.len() < count
    }
}

impl PoolRoute {
    /// Takes the open connection that has received the most bytes. The server's TCP has then ramped up the furthest, so a
    /// large download starts at a high rate.
    pub(crate) fn take(&self) -> Option<Connection> {
        self.pool.close_idle_connections(IDLE_CONNECTION_TIMEOUT);
        let mut connections = self.pool.idle.lock();
        let warmest = |connections: &[IdleConnection]| {
            let candidates = connections.iter().enumerate().filter(|(_, idle)| idle.route == self.route);
            Some(candidates.max_by_key(|(_, idle)| idle.connection.stream.received_bytes_counter().total())?.0)
        };
        while let Some(index) = warmest(&connections) {
            let IdleConnection { mut connection, was_for_package, .. } = connections.remove(index);
            // A package manager opens new connections after its refresh. A connection that has lost packets would be
            // slower than those, because the server's TCP does not repeat its slow start.
            let is_slowed = self.is_for_package && !was_for_package && connection.stream.has_lost_packets();
            if !is_slowed && connection.stream.is_open_and_silent() {
                connection.stream.received_bytes_counter().expect_acknowledgement();
                return Some(connection);
            }
        }
        None
    }

    /// Keeps a connection whose responses have been read completely. Closes the connection instead if the pool is full,
    /// or if the connection is a tunnel whose place at the parent proxy another request needs.
    pub(crate) fn put(&self, connection: Connection) {
        // A detour is permitted for only one request.
        if connection.stream.blocks_requests_to_parent() || matches!(connection.hop, NextHop::Peer(_)) {
            return;
        }
        let mut connections = self.pool.idle.lock();
        if connections.len() < IDLE_CONNECTIONS_MAX
            && connections.iter().filter(|idle| idle.route == self.route).count() < IDLE_CONNECTIONS_PER_SERVER_MAX
        {
            connections.push(IdleConnection {
                route: self.route.clone(),
                connection,
                since: self.pool.clock.now(),
                was_for_package: self.is_for_package,
            });
        }
    }
}
