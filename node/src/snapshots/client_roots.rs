//! Records which generation of a repository each client last received, because the client expects the files that it
//! requests next to belong to that generation.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderMap;
use http::header::VIA;
use quick_cache::sync::Cache;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::content::{KeyHash, Url};
use crate::os::clock::Timestamp;
use crate::repository::ContentId;

/// Maximum number of remembered pairs of client and repository. A client whose record is evicted gets the current
/// generation.
const CLIENTS_MAX: usize = 16 * 1024;

/// Identifies a client by its address and its connection. Connections are numbered, because source ports are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientConnection {
    address: IpAddr,
    /// The connection number, or `None` for any connection from this address.
    connection: Option<u64>,
}

impl ClientConnection {
    /// Creates the identity of a newly accepted connection.
    pub fn connected(address: IpAddr) -> Self {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        Self { address, connection: Some(CONNECTIONS.fetch_add(1, Ordering::Relaxed)) }
    }

    /// Returns the identity for a request with these headers. The connection is ignored if the request came through
    /// another proxy, because a proxy shares its connections among clients.
    pub fn by(self, headers: &HeaderMap) -> Self {
        if headers.contains_key(VIA) { self.anywhere() } else { self }
    }

    fn anywhere(self) -> Self {
        Self { connection: None, ..self }
    }
}

/// The version of top-level metadata that each client last received. It is recorded by address and also by connection,
/// because package managers request related files on one connection.
pub(super) struct ClientRoots(Cache<(ClientConnection, KeyHash), ContentId>);

impl ClientRoots {
    pub(super) fn new() -> Self {
        Self(Cache::new(CLIENTS_MAX))
    }

    /// Records that `client` received this version of the top-level metadata. `None` means that the version is not
    /// known yet.
    pub(super) fn record(&self, client: ClientConnection, root: &Url, object: Option<ContentId>) {
        for client in [client, client.anywhere()] {
            match object {
                Some(object) => self.0.insert((client, root.key_hash()), object),
                None => drop(self.0.remove(&(client, root.key_hash()))),
            }
        }
    }

    /// Returns the version of `root` that the client received on this connection.
    pub(super) fn of_connection(&self, client: ClientConnection, root: &Url) -> Option<ContentId> {
        self.0.get(&(client, root.key_hash()))
    }

    /// Returns the version of `root` that the client last received on this connection, or else at its address.
    pub(super) fn get(&self, client: ClientConnection, root: &Url) -> Option<ContentId> {
        let of = |client| self.0.get(&(client, root.key_hash()));
        of(client).or_else(|| of(client.anywhere()))
    }
}

/// Rate-limits the revalidations of top-level metadata that package requests trigger. A client that requests packages
/// without first fetching the metadata on that connection may have newer package indexes from elsewhere.
pub(super) struct RootRefreshes {
    requested_at: Cache<(ClientConnection, KeyHash), Arc<Mutex<LastAsked>>>,
    /// When the revalidation of each metadata file last failed or timed out.
    silent: Cache<KeyHash, Timestamp>,
}

/// Minimum interval between revalidations on behalf of one connection.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(60);

type LastAsked = Option<Timestamp>;

impl RootRefreshes {
    pub(super) fn new() -> Self {
        Self { requested_at: Cache::new(CLIENTS_MAX), silent: Cache::new(CLIENTS_MAX) }
    }

    /// Returns a guard if it is time to revalidate `root` for this connection. While the guard is held, the connection's
    /// other requests wait here: a package that is read ahead must not be looked up in the outdated metadata.
    pub(super) async fn begin(
        &self,
        client: ClientConnection,
        root: &Url,
        now: Timestamp,
    ) -> Option<OwnedMutexGuard<LastAsked>> {
        let Ok(last) =
            self.requested_at.get_or_insert_with(&(client, root.key_hash()), || Ok::<_, Infallible>(Arc::default()));
        let mut last = last.lock_owned().await;
        if last.is_some_and(|last| now.since(last) < FOLLOW_INTERVAL) {
            return None;
        }
        *last = Some(now);
        Some(last)
    }

    /// Records whether upstream responded to a revalidation in time.
    pub(super) fn end(&self, root: &Url, is_answered: bool, now: Timestamp) {
        match is_answered {
            true => drop(self.silent.remove(&root.key_hash())),
            false => self.silent.insert(root.key_hash(), now),
        }
    }

    /// Returns whether a recent revalidation got no response. Later requests then skip the wait, which matters because
    /// debootstrap opens a connection for each package.
    pub(super) fn is_silent(&self, root: &Url, now: Timestamp) -> bool {
        self.silent.get(&root.key_hash()).is_some_and(|last| now.since(last) < FOLLOW_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn requests_on_one_connection_wait_for_the_same_revalidation() {
        let (followed, root) = (RootRefreshes::new(), Url::parse("http://example.org/d/dists/s/InRelease").unwrap());
        let client = ClientConnection::connected(IpAddr::from([192, 0, 2, 1]));
        let begin = || followed.begin(client, &root, Timestamp(1000)).now_or_never();
        let first = begin().unwrap();
        assert!(first.is_some() && begin().is_none());
        drop(first);
        assert!(begin().unwrap().is_none());
    }

    #[test]
    fn revalidation_is_due_once_a_minute_per_connection() {
        let (followed, root) = (RootRefreshes::new(), Url::parse("http://example.org/d/dists/s/InRelease").unwrap());
        let clients = [(); 2].map(|()| ClientConnection::connected(IpAddr::from([192, 0, 2, 1])));
        let begin = |client: usize, second: u64| {
            followed.begin(clients[client], &root, Timestamp(second * 1000)).now_or_never().unwrap().is_some()
        };
        assert!(begin(0, 1) && !begin(0, 2) && begin(1, 2) && !begin(0, 60) && begin(0, 61));
    }

    #[test]
    fn a_silent_upstream_is_not_waited_for_on_each_connection() {
        let (followed, root) = (RootRefreshes::new(), Url::parse("http://example.org/d/dists/s/InRelease").unwrap());
        let is_silent = |second: u64| followed.is_silent(&root, Timestamp(second * 1000));
        assert!(!is_silent(1));
        followed.end(&root, false, Timestamp(1000));
        assert!(is_silent(1) && is_silent(60) && !is_silent(61));
        followed.end(&root, true, Timestamp(2000));
        assert!(!is_silent(2));
    }

    #[test]
    fn version_of_connection_overrides_version_of_address() {
        let (handed, root) = (ClientRoots::new(), Url::parse("http://example.org/d/dists/s/InRelease").unwrap());
        let clients = [(); 3].map(|()| ClientConnection::connected(IpAddr::from([192, 0, 2, 1])));
        handed.record(clients[0], &root, Some([1; 32]));
        handed.record(clients[1], &root, Some([2; 32]));
        let get = || clients.map(|client| handed.get(client, &root).map(|object| object[0]));
        assert_eq!(get(), [Some(1), Some(2), Some(2)]);
        handed.record(clients[1], &root, None);
        assert_eq!(get(), [Some(1), None, None]);
        assert_eq!(handed.get(ClientConnection::connected(IpAddr::from([192, 0, 2, 2])), &root), None);
        assert_eq!(handed.of_connection(clients[2], &root), None);
        assert_eq!(handed.of_connection(clients[0], &root), Some([1; 32]));
    }

    #[test]
    fn connections_of_another_proxy_are_not_told_apart() {
        let (handed, root) = (ClientRoots::new(), Url::parse("http://example.org/d/dists/s/InRelease").unwrap());
        let headers = HeaderMap::from_iter([(VIA, "1.1 squid (squid/6.6)".parse().unwrap())]);
        let connections = [(); 2].map(|()| ClientConnection::connected(IpAddr::from([192, 0, 2, 1])).by(&headers));
        handed.record(connections[0], &root, Some([1; 32]));
        handed.record(connections[1], &root, Some([2; 32]));
        assert_eq!(handed.get(connections[0], &root), Some([2; 32]));
    }
}
