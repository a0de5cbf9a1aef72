//! Closes idle connections, wherever they are kept.

use std::sync::Arc;
use std::time::Duration;

use super::pool::{ConnectionPool, IDLE_CONNECTION_TIMEOUT};
use crate::limits::queue::{HostQueue, HostQueues};

/// A handle that can only close idle connections: those for HTTP/1.1 in the pool, and those for HTTP/2 in the queues.
pub struct IdleConnections {
    pool: Arc<ConnectionPool>,
    queues: Arc<HostQueues>,
    parent_queue: Arc<HostQueue>,
}

impl IdleConnections {
    pub(crate) fn new(pool: Arc<ConnectionPool>, queues: Arc<HostQueues>, parent_queue: Arc<HostQueue>) -> Self {
        Self { pool, queues, parent_queue }
    }

    /// Periodically closes connections that have been idle for too long. Never returns.
    pub async fn run_idle_connection_cleanup(self: Arc<Self>) {
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        loop {
            tick.tick().await;
            self.close_expired_connections();
        }
    }

    /// Closes the connections that have been idle for too long.
    pub fn close_expired_connections(&self) {
        let is_parent_full = self.parent_queue.has_waiting_requests();
        self.close_idle_connections(if is_parent_full { Duration::ZERO } else { IDLE_CONNECTION_TIMEOUT });
    }

    /// Closes the connections that have been idle for `timeout`, and returns whether there were any.
    pub fn close_idle_connections(&self, timeout: Duration) -> bool {
        self.pool.close_idle_connections(timeout) | self.queues.close_idle_connections(timeout)
    }
}
