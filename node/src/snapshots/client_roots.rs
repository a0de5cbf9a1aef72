//! Records which generation (version of the metadata) of a repository each client last received, because the client
//! expects the files that it requests next to belong to that generation.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderMap;
use http::header::{USER_AGENT, VIA};
use quick_cache::sync::Cache;
use tokio::sync::Mutex;

use crate::content::{KeyHash, Url};
use crate::family::ContentClass;
use crate::fetch::Download;
use crate::os::clock::Timestamp;
use crate::repository::{ClientGeneration, ContentId};
use crate::upstream::run_of_user_agent;

/// Maximum number of (client, repository) pairs for which the node remembers which metadata version the client
/// received. A client whose record is evicted is assumed to have the current metadata.
const TRACKED_CLIENT_REPOSITORY_PAIRS_MAX: usize = 16 * 1024;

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

    pub(crate) fn number(self) -> u64 {
        self.connection.unwrap_or_default()
    }

    pub(crate) fn address(self) -> IpAddr {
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
    pub(crate) fn for_user_agent(self, user_agent: Option<&[u8]>) -> Self {
        user_agent.and_then(run_of_user_agent).map_or(self, |run| self.in_run(run))
    }

    /// Returns the identity that all connections of one run have.
    pub(crate) fn in_run(self, run: u64) -> Self {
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

/// The version of top-level metadata in one response.
enum ServedVersion {
    /// `None` means that the node has not cached the response.
    Settled(Option<ContentId>),
    /// The download has its hash before the client gets the last byte, and so before the client's next request.
    Arriving(Arc<Download>),
}

/// Shares a [`ServedVersion`] between the records of a connection and of its address.
#[derive(Clone)]
pub(super) struct VersionRecord(Arc<parking_lot::Mutex<ServedVersion>>);

impl VersionRecord {
    /// Releases a download that has ended. The record of a later response to the same client is not affected.
    pub(super) fn settle(&self) {
        let object = self.object();
        *self.0.lock() = ServedVersion::Settled(object);
    }

    fn object(&self) -> Option<ContentId> {
        match &*self.0.lock() {
            ServedVersion::Settled(object) => *object,
            ServedVersion::Arriving(download) => download.committed_cache_entry().map(|entry| entry.object.0),
        }
    }
}

/// The version of top-level metadata that each client last received. The version is recorded by the client's IP address
/// and also by connection, because package managers request related files on one connection.
pub(super) struct ClientMetadataVersions(Cache<(ClientConnection, KeyHash), (VersionRecord, Timestamp)>);

impl ClientMetadataVersions {
    pub(super) fn new() -> Self {
        Self(Cache::new(TRACKED_CLIENT_REPOSITORY_PAIRS_MAX))
    }

    /// Records that `client` received this version of the top-level metadata. `None` means that the version is not
    /// known.
    pub(super) fn record(&self, client: ClientConnection, top_level: &Url, object: Option<ContentId>, now: Timestamp) {
        self.insert(client, top_level, ServedVersion::Settled(object), now);
    }

    /// Records that `client` is receiving `download`. The caller must settle the record when the download has ended.
    pub(super) fn record_arriving(
        &self,
        client: ClientConnection,
        top_level: &Url,
        download: Arc<Download>,
        now: Timestamp,
    ) -> VersionRecord {
        self.insert(client, top_level, ServedVersion::Arriving(download), now)
    }

    fn insert(
        &self,
        client: ClientConnection,
        top_level: &Url,
        version: ServedVersion,
        now: Timestamp,
    ) -> VersionRecord {
        let record = VersionRecord(Arc::new(parking_lot::Mutex::new(version)));
        for client in [client, client.without_connection()] {
            self.0.insert((client, top_level.key_hash()), (record.clone(), now));
        }
        record
    }

    /// Records that `to` has received the response that was recorded for `from`.
    pub(super) fn copy(&self, top_level: &Url, from: ClientConnection, to: ClientConnection, now: Timestamp) {
        let key = top_level.key_hash();
        let Some((record, _)) = self.0.get(&(from, key)) else { return };
        for client in [to, to.without_connection()] {
            self.0.insert((client, key), (record.clone(), now));
        }
    }

    /// Returns the version that each address has last received.
    pub(super) fn versions_by_address(&self) -> Vec<(IpAddr, KeyHash, ContentId)> {
        let records = self.0.iter().filter(|((client, _), _)| client.is_proxied());
        records.filter_map(|((client, key), (record, _))| Some((client.address, key, record.object()?))).collect()
    }

    /// Restores a result of [`Self::versions_by_address`]. The records belong to no running refresh.
    pub(super) fn restore(&self, versions: Vec<(IpAddr, KeyHash, ContentId)>) {
        for (address, key, object) in versions {
            let record = VersionRecord(Arc::new(parking_lot::Mutex::new(ServedVersion::Settled(Some(object)))));
            self.0.insert((ClientConnection { address, connection: None }, key), (record, Timestamp::default()));
        }
    }

    /// Returns whether the client has received the top-level metadata with the key `top_level` on this connection.
    pub(super) fn is_on_connection(&self, client: ClientConnection, top_level: KeyHash) -> bool {
        !client.is_proxied() && self.0.get(&(client, top_level)).is_some()
    }

    /// Returns whether a request for a file of this `class` belongs to the last download of `top_level`.
    ///
    /// Packages do only on the same connection. The indexes of one refresh can follow on other connections, always so
    /// through a proxy, and upstream cannot decide for them: an index without a checksum could not be parsed.
    pub(super) fn is_same_run(
        &self,
        client: ClientConnection,
        top_level: &Url,
        class: ContentClass,
        now: Timestamp,
    ) -> bool {
        let key = top_level.key_hash();
        let is_refreshing = || {
            self.0.get(&(client.without_connection(), key)).is_some_and(|(_, at)| now.since(at) < REFRESH_DURATION_MAX)
        };
        if self.is_on_connection(client, key) {
            return true;
        }
        class != ContentClass::Package && is_refreshing()
    }

    /// Returns the version of `top_level` that applies to a request for a file of this `class`.
    pub(super) fn generation(
        &self,
        client: ClientConnection,
        top_level: &Url,
        class: ContentClass,
        now: Timestamp,
    ) -> Option<ClientGeneration> {
        let object = self.get(client, top_level)?;
        Some(if self.is_same_run(client, top_level, class, now) {
            ClientGeneration::Known(object)
        } else {
            ClientGeneration::Guessed(object)
        })
    }

    /// Returns the version of `top_level` that was last served to a client at this IP address.
    pub(super) fn version_for_address(&self, address: IpAddr, top_level: &Url) -> Option<ContentId> {
        self.get(ClientConnection { address, connection: None }, top_level)
    }

    /// Returns the version of `top_level` that the client last received on this connection, or else on any connection
    /// from its IP address.
    pub(super) fn get(&self, client: ClientConnection, top_level: &Url) -> Option<ContentId> {
        let key = top_level.key_hash();
        self.0.get(&(client, key)).or_else(|| self.0.get(&(client.without_connection(), key)))?.0.object()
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
    fn metadata_version_for_connection_overrides_version_for_ip_address() {
        let generations = ClientMetadataVersions::new();
        let top_level = Url::parse("http://example.org/d/dists/s/InRelease").unwrap();
        let clients = [(); 3].map(|()| ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1])));
        generations.record(clients[0], &top_level, Some([1; 32]), Timestamp(0));
        generations.record(clients[1], &top_level, Some([2; 32]), Timestamp(0));
        let get = || clients.map(|client| generations.get(client, &top_level).map(|object| object[0]));
        assert_eq!(get(), [Some(1), Some(2), Some(2)]);
        generations.record(clients[1], &top_level, None, Timestamp(0));
        assert_eq!(get(), [Some(1), None, None]);
        assert_eq!(
            generations.get(ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 2])), &top_level),
            None
        );
    }

    #[test]
    fn version_of_an_address_is_only_a_guess_for_packages_and_after_the_refresh() {
        let generations = ClientMetadataVersions::new();
        let top_level = Url::parse("http://example.org/d/dists/s/InRelease").unwrap();
        let [same, other] = [(); 2].map(|()| ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1])));
        generations.record(same, &top_level, Some([1; 32]), Timestamp(0));
        for (client, class, second, is_known) in [
            (same, ContentClass::Package, 600, true),
            (other, ContentClass::Package, 0, false),
            (same.without_connection(), ContentClass::Package, 0, false),
            (other, ContentClass::MutableMetadata, 59, true),
            (other, ContentClass::MutableMetadata, 60, false),
        ] {
            let generation = if is_known { ClientGeneration::Known } else { ClientGeneration::Guessed };
            let found = generations.generation(client, &top_level, class, Timestamp(second * 1000));
            assert_eq!(found, Some(generation([1; 32])), "{client:?} {class:?} {second}");
        }
    }

    #[test]
    fn connections_from_one_proxy_share_a_metadata_version() {
        let generations = ClientMetadataVersions::new();
        let top_level = Url::parse("http://example.org/d/dists/s/InRelease").unwrap();
        let headers = HeaderMap::from_iter([(VIA, "1.1 squid (squid/6.6)".parse().unwrap())]);
        let connections =
            [(); 2].map(|()| ClientConnection::for_new_connection(IpAddr::from([192, 0, 2, 1])).for_request(&headers));
        generations.record(connections[0], &top_level, Some([1; 32]), Timestamp(0));
        generations.record(connections[1], &top_level, Some([2; 32]), Timestamp(0));
        assert_eq!(generations.get(connections[0], &top_level), Some([2; 32]));
    }
}
