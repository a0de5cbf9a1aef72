//! The pool of keep-alive connections. A connection is polled only by the request that uses it, so an idle connection
//! is checked when it is taken from the pool.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;

use super::RequestBody;
use super::connect::NextHop;
use super::host_limit::{CONNECTIONS_PER_HOST_MAX, ConnectionPermit};
use super::stream::ReceivedBytesCounter;
use crate::os::clock::{Clock, Timestamp};

const IDLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
const IDLE_CONNECTIONS_MAX: usize = 256;
/// Maximum number of idle connections to one server or parent proxy. It equals the per-host connection limit, because a
/// connection that is closed early would only have to be reopened.
const IDLE_CONNECTIONS_PER_SERVER_MAX: usize = CONNECTIONS_PER_HOST_MAX;

/// Identifies the requests that can share a connection: those with the same scheme, host and port, or the same parent
/// proxy.
pub(super) type PoolKey = String;

/// One HTTP/1.1 connection.
pub(super) struct HttpConnection {
    pub(super) sender: SendRequest<RequestBody>,
    /// The hyper future that performs the I/O, or `None` once the connection has ended.
    driver: Option<Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>>,
    /// Counts the bytes received on this connection.
    pub(super) received: ReceivedBytesCounter,
    pub(super) hop: NextHop,
    /// The connection's slot under the per-host connection limit. It is held while a request that is subject to that
    /// limit uses the connection.
    pub(super) permit: Option<ConnectionPermit>,
}

impl HttpConnection {
    pub(super) fn new(
        sender: SendRequest<RequestBody>,
        driver: impl Future<Output = hyper::Result<()>> + Send + 'static,
        received: ReceivedBytesCounter,
        hop: NextHop,
    ) -> Self {
        Self { sender, driver: Some(Box::pin(driver)), received, hop, permit: None }
    }

    /// Performs pending I/O. Returns `Ready` when the connection has ended.
    pub(super) fn poll_connection(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(driver) = &mut self.driver else { return Poll::Ready(()) };
        // The connection's error is dropped here, because hyper also reports it through the response future or the
        // body.
        let ended = driver.as_mut().poll(cx).map(drop);
        if ended.is_ready() {
            self.driver = None;
        }
        ended
    }

    /// Awaits `future` while performing this connection's I/O, without which the future would never complete.
    pub(super) async fn await_while_driving_io<F: Future>(&mut self, mut future: Pin<&mut F>) -> F::Output {
        std::future::poll_fn(|cx| {
            let _ = self.poll_connection(cx);
            future.as_mut().poll(cx)
        })
        .await
    }

    /// Returns whether the connection appears to be open and ready for another request.
    fn is_reusable(&mut self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        self.poll_connection(&mut cx).is_pending() && self.sender.is_ready()
    }
}

/// The pool of idle keep-alive connections. Idle time is measured with the node's clock, so that connections also
/// expire while the machine is suspended.
pub(super) struct ConnectionPool {
    idle: Mutex<Vec<IdleConnection>>,
    clock: Clock,
}

struct IdleConnection {
    route: PoolKey,
    connection: HttpConnection,
    since: Timestamp,
}

impl ConnectionPool {
    pub(super) fn new(clock: Clock) -> Self {
        Self { idle: Mutex::default(), clock }
    }

    /// Takes the most recently used open connection to the server or parent proxy that `route` identifies.
    pub(super) fn take(&self, route: &PoolKey) -> Option<HttpConnection> {
        self.close_expired();
        let mut connections = self.idle.lock();
        while let Some(last) = connections.iter().rposition(|idle| idle.route == *route) {
            let mut connection = connections.remove(last).connection;
            if connection.is_reusable() {
                return Some(connection);
            }
        }
        None
    }

    /// Returns a connection to the pool after its response has been fully read, if the connection is reusable and the
    /// pool is not full.
    pub(super) fn put(&self, route: &PoolKey, mut connection: HttpConnection) {
        // Release the per-host permit only after the connection is in the pool, so that the request that gets the
        // permit can reuse the connection.
        let _permit = connection.permit.take();
        if !connection.is_reusable() {
            return;
        }
        self.close_expired();
        let mut connections = self.idle.lock();
        if connections.len() < IDLE_CONNECTIONS_MAX
            && connections.iter().filter(|idle| idle.route == *route).count() < IDLE_CONNECTIONS_PER_SERVER_MAX
        {
            connections.push(IdleConnection { route: route.clone(), connection, since: self.clock.now() });
        }
    }

    pub(super) fn clear(&self) {
        self.idle.lock().clear();
    }

    /// Closes connections that have been idle for `IDLE_CONNECTION_TIMEOUT`.
    pub(super) fn close_expired(&self) {
        let now = self.clock.now();
        self.idle.lock().retain(|idle| now.since(idle.since) < IDLE_CONNECTION_TIMEOUT);
    }
}
