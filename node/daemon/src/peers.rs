//! Connects the node to the cluster. It handles requests and queries from peers, and tells them which objects this node
//! has cached or removed.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use imirror_base::config::Role;
use imirror_base::os::clock::Timestamp;
use imirror_base::os::load::CpuLoad;
use imirror_cluster::description::is_shared_with_peers;
use imirror_cluster::links::PeerStream;
use imirror_cluster::queries::PeerQuery;
use imirror_cluster::site::{LoadAndCacheUsage, PeerPurgeRequest, SiteCallbacks};
use imirror_content::family::ContentClass;
use imirror_content::repository::{MetadataGenerations, Standing};
use imirror_content::{KeyHash, Url};
use imirror_fetch::{PeerFetcher, Purger};
use imirror_prefetch::ProtectedFiles;
use imirror_protocol::NodeId;
use imirror_server::detour::serve_detour;
use imirror_server::peer::PeerTransferService;
use imirror_store::{CacheEntry, Store, StoreObserver};
use imirror_telemetry::Telemetry;
use imirror_telemetry::status::PeerStatusReport;
use imirror_upstream::HttpTransport;
use imirror_web::backend::NodeQueries;
use serde::Serialize;
use tokio::sync::Semaphore;

use super::Components;
use super::drain::DrainState;

/// Implements the `SiteCallbacks` callbacks through which the cluster serves, copies and purges this node's objects.
pub(super) struct ClusterCallbacks {
    store: Store,
    transport: Arc<HttpTransport>,
    peers: Arc<PeerFetcher>,
    purger: Arc<Purger>,
    telemetry: Arc<Telemetry>,
    service: PeerTransferService,
    cpu_load: CpuLoad,
    components: Weak<Components>,
    /// Allows only one purge at a time, because a purge can scan the whole cache.
    purging: Arc<Semaphore>,
}

impl ClusterCallbacks {
    pub(super) fn new(components: &Arc<Components>) -> Self {
        let purging = Arc::new(Semaphore::new(1));
        Self {
            store: components.store.clone(),
            transport: components.upstream.transport.clone(),
            peers: components.peers.clone(),
            purger: components.purger.clone(),
            telemetry: components.telemetry.clone(),
            service: components.peer_transfers.clone(),
            cpu_load: CpuLoad::default(),
            components: Arc::downgrade(components),
            purging,
        }
    }
}

impl SiteCallbacks for ClusterCallbacks {
    fn serve(&self, peer: NodeId, role: Role, mut stream: PeerStream) -> BoxFuture<'static, ()> {
        let service = self.service.clone();
        Box::pin(async move {
            let result = service.serve(peer, role, &mut stream).await;
            tracing::debug!(node = %peer, ended = ?result, "finished serving a request from another node");
            stream.wait_until_sent().await;
        })
    }

    fn serve_detour(&self, peer: NodeId, stream: PeerStream) -> BoxFuture<'static, ()> {
        let components = self.components.upgrade().filter(|it| it.role.trusts_peers);
        Box::pin(async move {
            if let Some(components) = components {
                serve_detour(
                    &components.upstream.routes,
                    &components.upstream.transport,
                    &components.site,
                    &components.hops,
                    peer,
                    stream,
                )
                .await;
            }
        })
    }

    fn copy_from_peer(&self, key: KeyHash, from: NodeId) -> BoxFuture<'static, bool> {
        let peers = self.peers.clone();
        Box::pin(async move { peers.replicate_from_peer(key, from).await })
    }

    fn purge(&self, request: PeerPurgeRequest) -> BoxFuture<'static, Option<u64>> {
        let purger = self.purger.clone();
        let purging = self.purging.clone();
        Box::pin(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = purging.acquire().await;
            purger.apply_purge_from_peer(&request).await
        })
    }

    fn load(&self) -> LoadAndCacheUsage {
        let store = &self.store;
        let usage = store.usage();
        let free = store.free_bytes() as f64 / usage.limit_bytes.max(1) as f64;
        LoadAndCacheUsage {
            load: scale_fraction_to_byte(self.cpu_load.current()),
            free_space: scale_fraction_to_byte(free),
            bytes: usage.bytes,
            has_disk_problem: store.has_disk_problem(),
        }
    }

    fn bytes_sent_to_remote_clients(&self) -> u64 {
        self.telemetry.bytes_sent_to_remote_clients()
    }

    fn share_upstream_bandwidth_limit(&self, nodes: usize) -> bool {
        self.transport.divide_rate_limit_among_nodes(nodes)
    }

    fn report(&self, role: Role, query: String) -> BoxFuture<'static, Option<String>> {
        let components = self.components.clone();
        Box::pin(async move { components.upgrade()?.respond_to_peer_query(role, PeerQuery::parse(&query)?).await })
    }
}

impl Components {
    /// Returns the JSON response to the query of a peer with `role`, or `None` if the query fails.
    async fn respond_to_peer_query(&self, role: Role, query: PeerQuery) -> Option<String> {
        fn json(response: impl Serialize) -> Option<String> {
            serde_json::to_string(&response).ok()
        }
        let Self { statistics, search, .. } = self;
        let query = if self.role.trusts_peers { query } else { query.restrict_for_untrusted_peer()? };
        let is_visitor = role == Role::Workstation && !self.config.is_workstation();
        if is_visitor && !query.is_open_to_workstations() {
            return None;
        }
        match query {
            PeerQuery::Status => {
                let report = PeerStatusReport {
                    // The list in the status includes the highest figures that the peers have reported. If those were
                    // sent back to the peers, they would circulate forever and could never decrease.
                    popular: self.own_popular_packages(),
                    ..PeerStatusReport::from_status(self.status(), self.health())
                };
                json(statistics.respond_to_status_query(if is_visitor { report.for_visitors() } else { report }))
            }
            PeerQuery::SiteSettings => json(&self.site_settings),
            PeerQuery::PublicAddress => json(self.address_report()),
            PeerQuery::TestConnections => {
                self.test_own_connections().await;
                json(())
            }
            PeerQuery::RepositorySizes(bases) => json(search.own_repository_sizes(bases).await.ok()?),
            PeerQuery::MirrorList(url) => json(self.mirror_lists.copy_for_peer(&url)?),
            PeerQuery::Declarations(theirs) => json(self.update_declarations(|own| own.merge(&theirs)).await.ok()?),
            PeerQuery::RepositoriesInUse => json(self.preparer.report_repositories()),
            PeerQuery::TransferRates(span) => json(statistics.own_transfer_rates(span)),
            PeerQuery::TrafficTotals(totals) => json(statistics.respond_to_traffic_totals(totals)),
            PeerQuery::RosterAndStatistics(message) => json(statistics.respond_to_roster_exchange(message, is_visitor)),
            PeerQuery::FileHistory(name, audience) => {
                json(search.request_histories_matching(&name, audience).await.ok()?)
            }
            PeerQuery::MatchingFiles(query) => json(search.scan_cache_index(query).await.ok()?),
            PeerQuery::FileHits(keys) => json(search.look_up_file_usage(keys).await.ok()?),
            PeerQuery::Clients(after) => json(statistics.respond_to_clients_query(after)),
            PeerQuery::ClientActivity(client) => json(self.telemetry.client_activity(client)),
            PeerQuery::RemoveClient(client) => {
                statistics.remove_client(&client).await;
                json(())
            }
            PeerQuery::PackageRequestCounts => json(self.site.local_package_request_counts()),
            PeerQuery::RequestedPackages(keys) => json(self.site.recently_requested_packages(keys)),
        }
    }
}

/// Tells the peers when this node caches or removes an object. Also tells the store whether peers have copies of an
/// object, which affects the order of eviction.
pub(super) struct StoreWatcher {
    pub(super) site: imirror_cluster::site::Site,
    pub(super) generations: Arc<MetadataGenerations>,
    pub(super) drain: DrainState,
    pub(super) protected: Arc<ProtectedFiles>,
}

impl StoreObserver for StoreWatcher {
    fn on_stored(&self, entry: &CacheEntry) {
        if is_shared_with_peers(entry) {
            let is_new = self.drain.progress().is_some() && !self.site.advertises_key_as_cached(&entry.key);
            self.site.set_key_cached(&entry.key, true);
            if is_new {
                self.drain.queue_new_entry(entry);
            }
        }
    }

    fn on_removed(&self, key: &KeyHash) {
        self.site.set_key_cached(key, false);
        self.protected.record_removal(key);
    }

    fn is_protected(&self, entry: &CacheEntry) -> bool {
        self.protected.contains(entry)
    }

    fn is_kept_by_peer(&self, key: &KeyHash) -> bool {
        self.site.is_own_copy_redundant(key)
    }

    fn is_listed(&self, package: &Url) -> bool {
        self.generations.is_listed_in_retained_metadata(package)
    }

    fn standing(&self, entry: &CacheEntry, used_at: Timestamp) -> Standing {
        let CacheEntry { url, class, digest, size, stored_at, .. } = entry;
        match class {
            ContentClass::Package => self.generations.standing_of_package(url, entry.was_listed(), used_at),
            ContentClass::ImmutableMetadata | ContentClass::MutableMetadata => {
                self.generations.standing_of_index(url, digest.as_ref(), *size, *stored_at)
            }
            ContentClass::Other => Standing::Unknown,
        }
    }
}

/// Scales a fraction between 0 and 1 to the range 0 to 255.
fn scale_fraction_to_byte(fraction: f64) -> u8 {
    (fraction.clamp(0.0, 1.0) * 255.0).round() as u8
}
