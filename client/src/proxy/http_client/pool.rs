//! Keeps idle connections. Their total number is limited, however many servers there are.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use hyper::client::conn::http1::SendRequest;
use imirror_common::url::Url;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use crate::proxy::response::Body;

/// Maximum number of idle connections. uv downloads up to 50 files at once.
const IDLE_CONNECTIONS_MAX: usize = 64;

/// How long to wait for a pooled connection that is still finishing its previous request.
const CONNECTION_READY_TIMEOUT: Duration = Duration::from_millis(100);

/// The idle connections, with the least recently used first.
#[derive(Default)]
pub(super) struct ConnectionPool(Mutex<VecDeque<IdleConnection>>);

struct IdleConnection {
    server: String,
    sender: SendRequest<Body>,
    idle_since: Duration,
}

/// A connection that is in use. It is closed if it is dropped instead of released.
pub(super) struct PooledConnection {
    server: String,
    pub(super) sender: SendRequest<Body>,
    pool: Arc<ConnectionPool>,
}

impl PooledConnection {
    pub(super) fn new(url: &Url, sender: SendRequest<Body>, pool: &Arc<ConnectionPool>) -> Self {
        Self { server: scheme_and_authority(url), sender, pool: pool.clone() }
    }

    /// Makes the connection available to other requests.
    pub(super) fn release(self) {
        let mut idle = self.pool.0.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.pop_front();
        }
        idle.push_back(IdleConnection { server: self.server, sender: self.sender, idle_since: time_since_boot() });
    }
}

impl ConnectionPool {
    /// Returns an open connection to the server of `url` that has been idle for less than `max_idle_time`.
    pub(super) async fn take(self: &Arc<Self>, url: &Url, max_idle_time: Duration) -> Option<PooledConnection> {
        let server = scheme_and_authority(url);
        loop {
            let mut sender = self.remove_newest_idle(&server, time_since_boot().saturating_sub(max_idle_time))?;
            if let Ok(Ok(())) = tokio::time::timeout(CONNECTION_READY_TIMEOUT, sender.ready()).await {
                return Some(PooledConnection { server, sender, pool: self.clone() });
            }
        }
    }

    fn remove_newest_idle(&self, server: &str, used_after: Duration) -> Option<SendRequest<Body>> {
        let mut idle = self.0.lock();
        let index = idle.iter().rposition(|connection| connection.server == server)?;
        idle.remove(index).filter(|connection| connection.idle_since > used_after).map(|connection| connection.sender)
    }
}

fn scheme_and_authority(url: &Url) -> String {
    format!("{}://{}", url.scheme(), url.authority())
}

/// Reads a clock that keeps running while the machine is suspended, which `Instant` does not.
fn time_since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;

    use super::*;

    #[tokio::test]
    async fn old_and_surplus_connections_are_not_reused() {
        let pool = Arc::<ConnectionPool>::default();
        let url = |number: usize| Url::parse(&format!("https://{number}.example.org/")).unwrap();
        for number in 0..=IDLE_CONNECTIONS_MAX {
            let (sender, _) = hyper::client::conn::http1::handshake(TokioIo::new(tokio::io::empty())).await.unwrap();
            PooledConnection::new(&url(number), sender, &pool).release();
        }
        let is_reused =
            |number, used_after| pool.remove_newest_idle(&scheme_and_authority(&url(number)), used_after).is_some();
        assert!(!is_reused(0, Duration::ZERO) && is_reused(1, Duration::ZERO));
        assert!(!is_reused(2, time_since_boot()));
    }
}
