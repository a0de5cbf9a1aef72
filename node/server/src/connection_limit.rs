//! Limits the number of client connections. At the limit, idle connections are closed sooner. A client that still gets
//! no slot receives a 503, so that it can try another server.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Timeout for receiving the headers of a client's next request. An idle connection is closed after this time.
pub(super) const REQUEST_HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

/// The shorter idle timeout that applies while the node is at its connection limit. An idle connection also checks at
/// this interval whether the limit has been reached.
pub(super) const IDLE_TIMEOUT_AT_CONNECTION_LIMIT: Duration = Duration::from_secs(5);

/// How long a new client connection waits for a free connection slot before it receives a 503 response.
const CONNECTION_SLOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of accepted connections that wait until the node is below its connection limit. Further connections
/// stay in the kernel's accept queue.
const WAITING_CONNECTIONS_MAX: usize = 1024;

/// Timeout for sending the 503 response to a rejected client.
const REJECTION_SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The limiter for client connections. Cheap to clone.
#[derive(Clone)]
pub(super) struct ConnectionLimiter {
    slots: Arc<Semaphore>,
    slots_max: usize,
    waiting: Arc<Semaphore>,
}

impl ConnectionLimiter {
    pub(super) fn new(slots_max: usize) -> Self {
        let slots = Arc::new(Semaphore::new(slots_max));
        let waiting = Arc::new(Semaphore::new(WAITING_CONNECTIONS_MAX));
        Self { slots, slots_max, waiting }
    }

    /// Returns the idle timeout for client connections, which is shorter while the node is at its connection limit.
    pub(super) fn idle_timeout(&self) -> Duration {
        if self.slots.available_permits() == 0 { IDLE_TIMEOUT_AT_CONNECTION_LIMIT } else { REQUEST_HEADERS_TIMEOUT }
    }

    /// Reserves a place among the connections that wait until the node is below its connection limit. The listener
    /// accepts a connection only after reserving a place, which bounds the number of waiting connections.
    pub(super) async fn reserve_place_in_wait_queue(&self) -> Option<OwnedSemaphorePermit> {
        self.waiting.clone().acquire_owned().await.ok()
    }

    /// Waits for a connection slot. Returns `None` if none becomes free within `CONNECTION_SLOT_TIMEOUT`.
    pub(super) async fn acquire_connection_slot(
        &self,
        queue_permit: OwnedSemaphorePermit,
    ) -> Option<OwnedSemaphorePermit> {
        let slot = timeout(CONNECTION_SLOT_TIMEOUT, self.slots.clone().acquire_owned()).await;
        drop(queue_permit);
        slot.ok()?.ok()
    }

    /// Waits until all connections have ended, including accepted ones that are still waiting for a slot.
    pub(super) async fn wait_until_all_connections_end(&self) {
        let permit_count = |slots: usize| u32::try_from(slots).unwrap_or(u32::MAX);
        let _queue_permits = self.waiting.acquire_many(permit_count(WAITING_CONNECTIONS_MAX)).await;
        let _ = self.slots.acquire_many(permit_count(self.slots_max)).await;
    }

    /// Returns the message for a client that is rejected because the node is at its connection limit.
    pub(super) fn rejection_reason(&self) -> String {
        format!("all {} client connections of this node are in use", self.slots_max)
    }
}

/// Sends a 503 response and closes the connection.
pub(super) async fn reject_with_503(mut stream: TcpStream, reason: &str) {
    let text = format!("Service Unavailable\n\n{reason}. Try again, or use another node.\n");
    let head =
        "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 10\r\nConnection: close\r\nContent-Type: text/plain\r\n";
    let response = format!("{head}Content-Length: {}\r\n\r\n{text}", text.len());
    let send_rejection = async {
        // Read the request first. Closing with unread input would reset the connection and discard the response.
        let _ = stream.read(&mut [0; 4096]).await;
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await
    };
    let _ = timeout(REJECTION_SEND_TIMEOUT, send_rejection).await;
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn shutdown_waits_for_accepted_connections() {
        let limiter = ConnectionLimiter::new(2);
        let queue_permit = limiter.reserve_place_in_wait_queue().await.unwrap();
        assert!(limiter.wait_until_all_connections_end().now_or_never().is_none(), "a queued connection counts");
        let slot = limiter.acquire_connection_slot(queue_permit).await.unwrap();
        assert!(limiter.wait_until_all_connections_end().now_or_never().is_none(), "an active connection counts");
        drop(slot);
        limiter.wait_until_all_connections_end().await;
    }
}
