//! Records which repositories each address uses, and when each run of a package manager has had a repository's top-level
//! metadata served or revalidated. It does not record which version a client has.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderMap;
use http::header::{USER_AGENT, VIA};
use imirror_base::os::clock::Timestamp;
use imirror_content::family::ContentClass;
use imirror_content::{KeyHash, Url};
use imirror_store::CacheEntry;
use imirror_upstream::run_of_user_agent;
use quick_cache::sync::Cache;
use tokio::sync::Mutex;

/// Maximum number of (client, repository) pairs in each table.
const TRACKED_CLIENT_REPOSITORY_PAIRS_MAX: usize = 16 * 1024;

const REMEMBERED_REQUESTS_MAX: usize = 32 * 1024;

/// For how long after top-level metadata the requests for other metadata from that address count as the same refresh.
const REFRESH_DURATION_MAX: Duration = Duration::from_secs(60);

/// Identifies a client by its address and its connection. Connections are numbered, because source ports are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ClientConnection {
    address: IpAddr,
    /// The connection number, or `None` for any connection from this address.
    connection: Option<u64>,
}

/// Marks the number of a run, so that it cannot equal that of a connection.
const RUN_FLAG: u64 = 1 << 63;

impl ClientConnection {
    /// Creates the identity of a newly accepted connection.
    pub fn for_new_connection(address: IpAddr) -> Self {
        static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(0);
        Self { address, connection: Some(NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed)) }
    }

    pub fn number(self) -> u64 {
        self.connection.unwrap_or_default()
    }

    pub fn address(self) -> IpAddr {
        self.address
    }

    /// Returns the identity for a request with these headers. The connection is ignored if the request came through
    /// another proxy, because a proxy shares its connections among clients.
    pub fn for_request(self, headers: &HeaderMap) -> Self {
        if headers.contains_key(VIA) {
            self.without_connection()
        } else {
            self.for_user_agent(headers.get(USER_AGENT).map(|agent| agent.as_bytes()))
        }
    }

    /// Returns the identity for a request that has not passed a proxy. If a hook has numbered the package manager's run,
    /// all connections of that run count as one, so that they do not each wait for a revalidation.
    pub fn for_user_agent(self, user_agent: Option<&[u8]>) -> Self {
        user_agent.and_then(run_of_user_agent).map_or(self, |run| self.in_run(run))
    }

    /// Returns the identity that all connections of one run have.
    pub fn in_run(self, run: u64) -> Self {
        Self { connection: Some(run | RUN_FLAG), ..self }
    }

    /// Returns whether the address is that of a proxy, and so stands for many machines.
    pub(super) fn is_proxied(self) -> bool {
        self.connection.is_none()
    }

    fn without_connection(self) -> Self {
        Self { connection: None, ..self }
    }
}

/// How and when a client has received a repository's top-level metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refresh {
    /// The client has received the copy that was cached at this time.
    Stored(Timestamp),
    /// The client has begun to receive a download at this time.
    Arriving(Timestamp),
    /// Upstream had not confirmed the cached copy at this time, and the client has received the fallback for outages.
    Fallback(Timestamp),
}

impl Refresh {
    /// Returns whether the top-level metadata `current` was cached only after this refresh.
    pub(super) fn precedes(self, current: &CacheEntry) -> bool {
        matches!(self, Self::Stored(at) if at < current.stored_at)
    }

    fn is_running(self, now: Timestamp) -> bool {
        let (Self::Stored(at) | Self::Arriving(at) | Self::Fallback(at)) = self;
        now.since(at) < REFRESH_DURATION_MAX
    }
}

/// The last [`Refresh`] of each repository by each connection, and by each address.
pub(super) struct RefreshTable(Cache<(ClientConnection, KeyHash), Refresh>);

impl RefreshTable {
    pub(super) fn new() -> Self {
        Self(Cache::new(TRACKED_CLIENT_REPOSITORY_PAIRS_MAX))
    }

    pub(super) fn record(&self, client: ClientConnection, top_level: &Url, refresh: Refresh) {
        for client in [client, client.without_connection()] {
            self.0.insert((client, top_level.key_hash()), refresh);
        }
    }

    /// Records that `to` has received the response for `top_level` that was prepared for `from`.
    pub(super) fn copy(&self, top_level: &Url, from: ClientConnection, to: ClientConnection) {
        if let Some(refresh) = self.0.get(&(from, top_level.key_hash())) {
            self.record(to, top_level, refresh);
        }
    }

    /// Returns the keys of the top-level metadata that each address has received.
    pub(super) fn repositories_by_address(&self) -> impl Iterator<Item = (IpAddr, KeyHash)> {
        self.0.iter().filter(|((client, _), _)| client.is_proxied()).map(|((client, key), _)| (client.address, key))
    }

    /// Restores an item of [`Self::repositories_by_address`], which belongs to no running refresh.
    pub(super) fn restore(&self, address: IpAddr, top_level: KeyHash) {
        self.0
            .insert((ClientConnection { address, connection: None }, top_level), Refresh::Stored(Timestamp::default()));
    }

    /// Returns the last refresh of `top_level` from the client's address, which therefore uses that repository.
    pub(super) fn of_address(&self, client: ClientConnection, top_level: &Url) -> Option<Refresh> {
        self.0.get(&(client.without_connection(), top_level.key_hash()))
    }

    /// Returns the last refresh of the top-level metadata with the key `top_level` on this connection.
    pub(super) fn on_connection(&self, client: ClientConnection, top_level: KeyHash) -> Option<Refresh> {
        if client.is_proxied() { None } else { self.0.get(&(client, top_level)) }
    }

    /// Returns the refresh of `top_level` to which a request for a file of this `class` belongs.
    ///
    /// A package belongs to one only on the same connection. The indexes can follow on other connections, always so
    /// through a proxy, and upstream should not decide for them: an index without a checksum could not be parsed.
    pub(super) fn of_request(
        &self,
        client: ClientConnection,
        top_level: &Url,
        class: ContentClass,
        now: Timestamp,
    ) -> Option<Refresh> {
        let is_part_of = |refresh: &Refresh| class != ContentClass::Package && refresh.is_running(now);
        self.on_connection(client, top_level.key_hash())
            .or_else(|| self.of_address(client, top_level).filter(is_part_of))
    }
}

/// The files that each address has requested.
pub struct RepeatedRequests(Cache<(IpAddr, KeyHash), ()>);

impl Default for RepeatedRequests {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_REQUESTS_MAX))
    }
}

impl RepeatedRequests {
    /// Records a request, and returns whether the same address has made it before.
    pub fn record(&self, address: IpAddr, file: KeyHash) -> bool {
        let is_repeated = self.0.get(&(address, file)).is_some();
        self.0.insert((address, file), ());
        is_repeated
    }
}

/// Rate-limits the revalidations of top-level metadata that package requests trigger. A client that requests packages
/// without first fetching the metadata on that connection may have newer package indexes from elsewhere.
pub(super) struct MetadataRevalidationLimiter {
    /// The locks that are held during a revalidation.
    locks: Cache<(ClientConnection, KeyHash), Arc<Mutex<()>>>,
    /// When the last completed revalidation began. Reading it needs no lock, for which other requests may be queued.
    revalidated_at: Cache<(ClientConnection, KeyHash), Timestamp>,
    /// When the revalidation of each metadata file last failed or timed out.
    failed_at: Cache<KeyHash, Timestamp>,
}

/// Minimum interval between the revalidations of top-level metadata that one client connection can trigger.
const METADATA_REVALIDATION_INTERVAL_MIN: Duration = Duration::from_secs(60);

impl MetadataRevalidationLimiter {
    pub(super) fn new() -> Self {
        Self {
            locks: Cache::new(TRACKED_CLIENT_REPOSITORY_PAIRS_MAX),
            revalidated_at: Cache::new(TRACKED_CLIENT_REPOSITORY_PAIRS_MAX),
            failed_at: Cache::new(TRACKED_CLIENT_REPOSITORY_PAIRS_MAX),
        }
    }

    /// Runs `revalidation` if it is time to revalidate the metadata with the key `top_level` for this connection. The
    /// connection's other requests wait here meanwhile, so that their packages are not looked up in the outdated
    /// metadata. If the caller is cancelled, the next of those requests takes over.
    pub(super) async fn revalidate_if_due(
        &self,
        client: ClientConnection,
        top_level: KeyHash,
        now: Timestamp,
        revalidation: impl Future<Output = ()>,
    ) {
        let Ok(lock) = self.locks.get_or_insert_with(&(client, top_level), || Ok::<_, Infallible>(Arc::default()));
        let _guard = lock.lock().await;
        if !self.is_done(client, top_level, now) {
            revalidation.await;
            self.revalidated_at.insert((client, top_level), now);
        }
    }

    /// Returns whether a revalidation of the metadata with the key `top_level` has recently ended for this connection.
    pub(super) fn is_done(&self, client: ClientConnection, top_level: KeyHash, now: Timestamp) -> bool {
        let last = self.revalidated_at.get(&(client, top_level));
        last.is_some_and(|last| now.since(last) < METADATA_REVALIDATION_INTERVAL_MIN)
    }

    /// Records whether upstream responded to a revalidation in time.
    pub(super) fn record_revalidation_result(&self, top_level: &Url, has_responded: bool, now: Timestamp) {
        if has_responded {
            self.failed_at.remove(&top_level.key_hash());
        } else {
            self.failed_at.insert(top_level.key_hash(), now);
        }
    }

    /// Returns whether upstream recently failed to respond to a revalidation of this metadata. Package requests then do
    /// not wait for the next revalidation. This matters because each new connection triggers one, and debootstrap opens
    /// a connection for each package.
    pub(super) fn is_upstream_unresponsive(&self, top_level: &Url, now: Timestamp) -> bool {
        self.failed_at
            .get(&top_level.key_hash())
            .is_some_and(|last| now.since(last) < METADATA_REVALIDATION_INTERVAL_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    fn example_key() -> KeyHash {
        Url::parse("http://example.org/d/dists/s/InRelease").unwrap().key_hash()
    }

    #[test]
    fn requests_on_one_connection_wait_for_the_same_revalidation() {
        let limiter = MetadataRevalidationLimiter::new();
        let now = Timestamp(1000);
        let client = ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1]));
        let (finish, finished) = tokio::sync::oneshot::channel();
        let mut first = pin!(limiter.revalidate_if_due(client, example_key(), now, finished.map(Result::unwrap)));
        let mut second = pin!(limiter.revalidate_if_due(client, example_key(), now, async { panic!("repeated") }));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        assert!(!limiter.is_done(client, example_key(), now));
        finish.send(()).unwrap();
        assert!(first.now_or_never().is_some());
        assert!(limiter.is_done(client, example_key(), now), "although the second request now has the lock");
        assert!(second.now_or_never().is_some());
    }

    #[test]
    fn cancelled_revalidation_confirms_nothing() {
        let limiter = MetadataRevalidationLimiter::new();
        let now = Timestamp(1000);
        let client = ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1]));
        assert!(limiter.revalidate_if_due(client, example_key(), now, std::future::pending()).now_or_never().is_none());
        assert!(!limiter.is_done(client, example_key(), now));
    }

    #[test]
    fn revalidation_is_due_once_a_minute_per_connection() {
        let limiter = MetadataRevalidationLimiter::new();
        let clients = [(); 2].map(|()| ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1])));
        let runs = |client: usize, second: u64| {
            let now = Timestamp(second * 1000);
            let mut has_run = false;
            limiter.revalidate_if_due(clients[client], example_key(), now, async { has_run = true }).now_or_never();
            has_run
        };
        assert!(runs(0, 1) && !runs(0, 2) && runs(1, 2) && !runs(0, 60) && runs(0, 61));
    }

    #[test]
    fn unresponsive_upstream_is_remembered_for_one_minute() {
        let limiter = MetadataRevalidationLimiter::new();
        let top_level = Url::parse("http://example.org/d/dists/s/InRelease").unwrap();
        let is_unresponsive = |second: u64| limiter.is_upstream_unresponsive(&top_level, Timestamp(second * 1000));
        assert!(!is_unresponsive(1));
        limiter.record_revalidation_result(&top_level, false, Timestamp(1000));
        assert!(is_unresponsive(1) && is_unresponsive(60) && !is_unresponsive(61));
        limiter.record_revalidation_result(&top_level, true, Timestamp(2000));
        assert!(!is_unresponsive(2));
    }

    #[test]
    fn refresh_covers_its_connection_and_for_a_minute_the_metadata_requests_of_its_address() {
        let refreshes = RefreshTable::new();
        let top_level = Url::parse("http://example.org/d/dists/s/InRelease").unwrap();
        let [same, other, stranger] =
            [1, 1, 2].map(|host| ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, host])));
        let proxied = same.for_request(&HeaderMap::from_iter([(VIA, "1.1 squid".parse().unwrap())]));
        refreshes.record(same, &top_level, Refresh::Stored(Timestamp(0)));
        for (client, class, second, is_covered) in [
            (same, ContentClass::Package, 600, true),
            (other, ContentClass::Package, 0, false),
            (proxied, ContentClass::Package, 0, false),
            (proxied, ContentClass::MutableMetadata, 0, true),
            (other, ContentClass::MutableMetadata, 59, true),
            (other, ContentClass::MutableMetadata, 60, false),
            (stranger, ContentClass::MutableMetadata, 0, false),
        ] {
            let found = refreshes.of_request(client, &top_level, class, Timestamp(second * 1000));
            assert_eq!(found.is_some(), is_covered, "{client:?} {class:?} {second}");
        }
    }
}
