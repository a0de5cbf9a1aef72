//! Implements the queries and commands that the command line and the web UI send to the running node.

mod list;
mod why;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Uri};
use imirror_protocol::{NodeId, NodeNetworkInfo};

use super::{Components, peers};
use crate::cluster::site_keys::SiteSigningKeys;
use crate::content::{KeyHash, Url};
use crate::family::package_name_with_arch;
use crate::fault::{Cause, Fault};
use crate::os::clock::Timestamp;
use crate::os::{net, tasks};
use crate::proxy::target::{ParsedTarget, parse_target, unknown_path_error};
use crate::repository::KnownRepository;
use crate::repository::metalink::RepomdVersion;
use crate::server::api::WebApiBackend;
use crate::server::events::EventBroadcaster;
use crate::server::lists::{NodeListCandidate, NodeListCandidates};
use crate::squid::store_id;
use crate::store::{CacheEntry, VerifyReport};
use crate::telemetry::history::{ChartTimeSpan, TrafficRateSeries, TrafficTotals};
use crate::telemetry::metrics;
use crate::telemetry::redaction::RedactSecrets;
use crate::telemetry::status::{
    self, CacheUsage, CacheVerificationProgress, DrainProgress, FileListQuery, FileListing, Health, NodeIdentity,
    PopularPackage, PurgeSummary, RemovedNode, RepositoryStatus, Status, StoredObject, UrlLookupResult,
    WhyCommandResult,
};
pub(super) use list::RecentIndexScans;
pub(super) use why::FileRequestHistory;

/// When clients were refused, the node suggests a `[clients] allow` line that would admit them. At most this many
/// client addresses are added to that line.
const CLIENTS_IN_ALLOW_HINT_MAX: usize = 8;

/// The maximum number of popular packages that the status response lists.
const POPULAR_PACKAGES_SHOWN_MAX: usize = 20;

impl WebApiBackend for Components {
    fn status(&self) -> Status {
        let usage = self.proxy.components().store.usage();
        let shares = self.proxy.components().store.usage_by_category().into_iter().filter(|(_, bytes)| *bytes > 0);
        let address = self.display_address();
        let (clients, traffic) = (self.telemetry.client_statistics(), self.telemetry.traffic_since_start());
        // Update this node's traffic history first, because the site-wide totals that are read below include this
        // node's traffic.
        let history = self.recorder.sample_and_get_totals(self.clock.wall_time(), &traffic);
        let refused = self.telemetry.refused_clients();
        let refused_addresses: Vec<IpAddr> =
            refused.iter().take(CLIENTS_IN_ALLOW_HINT_MAX).filter_map(|it| it.name.parse().ok()).collect();
        let allow_setting = if refused_addresses.is_empty() {
            String::new()
        } else {
            self.config.clients.allow_setting_with_addresses(refused_addresses)
        };
        let configured = self.config.repos.iter().map(|(name, repo)| RepositoryStatus {
            name: name.clone(),
            upstreams: self.repos.mirrors(name).iter().map(ToString::to_string).collect(),
            metalink: repo.metalink.clone(),
            roots: Vec::new(),
        });
        let mut repos: Vec<RepositoryStatus> = configured.collect();
        for (base, top_level) in self.generations.repository_statuses() {
            let name = self.repos.configured_name_for_url(&base).unwrap_or(base.as_str());
            match repos.iter_mut().find(|repo| repo.name == name) {
                Some(repo) => repo.roots.push(top_level),
                None => repos.push(RepositoryStatus {
                    name: name.to_owned(),
                    upstreams: Vec::new(),
                    metalink: None,
                    roots: vec![top_level],
                }),
            }
        }
        let mut status = Status {
            node: NodeIdentity {
                name: self.config.name.clone(),
                id: self.identity.node.to_string(),
                version: env!("CARGO_PKG_VERSION").into(),
                started: self.started,
                address: address.clone(),
            },
            site: peers::site_status(self, &usage, &address),
            cache: CacheUsage {
                objects: usage.objects,
                bytes: usage.bytes,
                limit_bytes: usage.limit_bytes,
                evictions: usage.evictions,
                evicted_bytes: usage.evicted_bytes,
                shares: shares.map(|(share, bytes)| (share.label().to_owned(), bytes)).collect(),
            },
            traffic,
            downloads: self.proxy.components().downloads.status(self.clock.now()),
            popular: self.own_popular_packages(),
            repos,
            helper: self.prefetcher.status(),
            history,
            errors: self.telemetry.recent_failures(),
            servers: self.telemetry.top_upstream_servers(),
            clients,
            refused,
            permit: allow_setting,
            recent_requests: self.telemetry.recent_requests(),
        };
        status.merge_popular_packages_of_peers(POPULAR_PACKAGES_SHOWN_MAX);
        status.clients_mut().for_each(|client| client.host_name = self.host_names.name_of(&client.name));
        status.hidden()
    }

    fn health(&self) -> Health {
        let mut unreachable = self.proxy.components().upstreams.failing_hosts();
        // Omit hosts whose names do not resolve, unless the node has served content from them or they host a known
        // repository. A host name that a client mistyped is not a health problem of the node, and the failure still
        // appears in the list of recent errors.
        unreachable.retain(|(host, fault)| {
            !matches!(fault.cause, Cause::NameNotFound { .. }) || self.is_upstream_in_use(host)
        });
        let describe =
            |hosts: Vec<(String, Fault)>| hosts.iter().map(|(host, fault)| format!("{host}: {fault}")).collect();
        Health {
            degraded: self.proxy.components().store.usage().degraded.into_iter().collect(),
            unreachable: describe(unreachable),
            checksum_mismatches: describe(self.proxy.components().upstreams.hosts_that_sent_wrong_content()),
        }
        .hidden()
    }

    fn metrics(&self) -> String {
        metrics::render_metrics(&self.telemetry, &self.status(), &self.health(), self.site.peer_traffic_counters())
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn refresh_peer_status_reports(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.refresh_peer_status_reports())
    }

    fn series(&self, span: ChartTimeSpan) -> BoxFuture<'_, TrafficRateSeries> {
        Box::pin(self.site_transfer_rates(span))
    }

    fn latest_traffic_rates(&self) -> TrafficRateSeries {
        self.site_recent_transfer_rates()
    }

    fn hourly_traffic(&self) -> Vec<(Timestamp, TrafficTotals)> {
        self.site_hourly_traffic()
    }

    fn events(&self) -> &EventBroadcaster {
        &self.events
    }

    fn nodes(&self, client: u64) -> Vec<Option<SocketAddr>> {
        self.node_addresses_for_clients(self.site.nodes_for_mirror_list(client))
    }

    fn nodes_for_new_client(&self, client: u64) -> Vec<Option<SocketAddr>> {
        self.node_addresses_for_clients(self.site.nodes_for_new_client(client))
    }

    fn site_nodes(&self) -> NodeListCandidates {
        // List the address at which this node reaches the peer before the addresses that the peer announces. A peer
        // behind NAT does not know its external address, so it cannot announce it.
        let reached_at: HashMap<NodeId, Option<SocketAddr>> = self.site.nodes_for_mirror_list(0).into_iter().collect();
        let site_node = |details: NodeNetworkInfo| NodeListCandidate {
            id: details.node.to_string(),
            name: self.site.node_display_name(details.node),
            addresses: reached_at
                .get(&details.node)
                .into_iter()
                .flatten()
                .copied()
                .chain(details.client_addresses)
                .collect(),
            zone: details.zone,
            weight: details.weight,
            signs: details.version.is_some(),
        };
        let nodes = self.site.nodes_accepting_clients().into_iter().map(site_node).collect();
        NodeListCandidates { own_id: self.site.own_node_id().to_string(), nodes }
    }

    fn site_keys(&self) -> &SiteSigningKeys {
        &self.site_keys
    }

    fn is_reachable<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, bool> {
        Box::pin(self.proxy.components().upstreams.is_reachable(url))
    }

    fn load_mirror_list_repository<'a>(&'a self, list: &'a Url) -> BoxFuture<'a, Result<Arc<KnownRepository>, Fault>> {
        Box::pin(self.metalinks.repository_for_mirror_list(list))
    }

    fn refresh_mirror_list<'a>(&'a self, repo: &'a Arc<KnownRepository>) -> BoxFuture<'a, ()> {
        Box::pin(self.metalinks.refresh_if_stale(repo))
    }

    fn metalink_version<'a>(&'a self, key: &'a Url) -> BoxFuture<'a, Option<RepomdVersion>> {
        Box::pin(self.proxy.snapshots.digest_and_size_for_metalink(key))
    }

    fn count_client(&self, list: &Url, client: IpAddr, agent: Option<&HeaderValue>) {
        self.countme.send_weekly_countme(list, client, agent);
    }

    fn lookup(&self, url: String) -> BoxFuture<'_, Result<UrlLookupResult, Fault>> {
        Box::pin(async move {
            let url = self.upstream_url_from_user_input(&url).await?;
            let resolved = self.repos.resolve(&url);
            let (classified, entry, next_action) = self.proxy.explain_cache_decision(&resolved.key).await;
            let in_memory = |entry: &CacheEntry| {
                self.proxy
                    .components()
                    .store
                    .lookup_open_object(&entry.key)
                    .is_some_and(|hot| hot.blob.is_held_in_memory())
            };
            let stored = entry.map(|entry| StoredObject {
                object: entry.object.to_string(),
                bytes: entry.size,
                stored_at: entry.stored_at,
                confirmed_at: entry.revalidated_at(),
                in_memory: in_memory(&entry),
                digest: entry.digest.as_ref().map(ToString::to_string),
            });
            let listed = self.checksum_from_metadata(&resolved.key, stored.as_ref());
            let name = package_name_with_arch(&resolved.key);
            let popularity = name.and_then(|name| self.site.package_request_count(&name));
            let nodes = self.names_of_peers_with_file(&resolved.key);
            let next_action = match (&stored, nodes.first()) {
                (None, Some(node)) if classified.class.is_repository_content() => format!("get it from {node}"),
                _ => next_action.into(),
            };
            let download = self
                .proxy
                .components()
                .downloads
                .status(self.clock.now())
                .into_iter()
                .find(|download| download.url == resolved.key.as_str());
            Ok(UrlLookupResult {
                url: url.to_string(),
                key: resolved.key.to_string(),
                class: crate::telemetry::RequestedContentKind::from(classified.class).label().into(),
                stored,
                copies_elsewhere: self.count_peers_with_file(&resolved.key),
                nodes,
                download,
                would: next_action,
                sources: resolved.sources.iter().map(ToString::to_string).collect(),
                said: listed,
                popularity,
            }
            .hidden())
        })
    }

    fn explain_how_files_were_served(&self, name: String) -> BoxFuture<'_, Result<WhyCommandResult, Fault>> {
        Box::pin(async move { self.explain_matching_files(&name).await })
    }

    fn list_files(&self, query: FileListQuery) -> BoxFuture<'_, Result<FileListing, Fault>> {
        Box::pin(self.list_site_files(query))
    }

    fn remove_node(&self, node: Option<String>) -> BoxFuture<'_, Result<RemovedNode, Fault>> {
        Box::pin(self.remove_from_roster(node))
    }

    fn store_ids(&self, urls: Vec<String>) -> Vec<Option<String>> {
        let name = |url: String| {
            let url = Url::parse(&url).ok()?;
            store_id::fetch_metadata_in_background(&self.proxy, &self.repos, &url);
            store_id::store_id(&self.repos, &self.generations, &url)
        };
        urls.into_iter().map(name).collect()
    }

    fn purge(&self, url: String, prefix: bool) -> BoxFuture<'_, Result<PurgeSummary, Fault>> {
        Box::pin(async move { self.proxy.purge(self.upstream_url_from_user_input(&url).await?.as_str(), prefix).await })
    }

    fn start_cache_verification(&self) -> CacheVerificationProgress {
        let mut verification = self.verification.lock();
        if let Some(in_progress) = verification.filter(|verify| !verify.finished) {
            return in_progress;
        }
        let store = self.proxy.components().store.clone();
        let initial_progress =
            CacheVerificationProgress { objects_total: store.usage().objects, ..CacheVerificationProgress::default() };
        *verification = Some(initial_progress);
        let shared = self.verification.clone();
        tasks::spawn("verify", async move {
            let publish = move |verify| *shared.lock() = Some(verify);
            let progress_from_report = move |report: &VerifyReport| CacheVerificationProgress {
                objects: report.checked,
                objects_total: initial_progress.objects_total.max(report.checked),
                bytes: report.bytes,
                dropped: report.damaged.len() as u64,
                ..CacheVerificationProgress::default()
            };
            let publish_update = publish.clone();
            let final_progress =
                match store.verify_all_objects(move |report| publish_update(progress_from_report(report))).await {
                    Ok(report) => CacheVerificationProgress {
                        objects_total: report.checked,
                        finished: true,
                        ..progress_from_report(&report)
                    },
                    Err(fault) => {
                        tracing::error!(%fault, "`imirror verify` failed before it had checked the whole cache");
                        CacheVerificationProgress { finished: true, failed: true, ..initial_progress }
                    }
                };
            publish(final_progress);
        });
        initial_progress
    }

    fn verify_progress(&self) -> Option<CacheVerificationProgress> {
        *self.verification.lock()
    }

    fn trigger_prefetch(&self) -> u64 {
        self.prefetcher.request_immediate_prefetch()
    }

    fn prefetches(&self) -> Vec<status::PrefetchPackageStatus> {
        self.prefetcher.planned_files().hidden()
    }

    fn begin_import(&self, dir: String) -> status::ImportProgress {
        self.import.start_import(&self.proxy.fetcher, dir.into())
    }

    fn import_progress(&self) -> Option<status::ImportProgress> {
        self.import.progress().hidden()
    }

    fn begin_drain(&self) -> DrainProgress {
        self.drain.begin(&self.proxy.components().store, &self.proxy.components().downloads, &self.site)
    }

    fn drain_progress(&self) -> Option<DrainProgress> {
        self.drain.progress()
    }

    fn cancel_drain(&self) {
        self.drain.cancel(&self.site);
    }
}

impl Components {
    /// Returns the site's most requested packages as far as this node knows them without the peers' status reports.
    pub(super) fn own_popular_packages(&self) -> Vec<PopularPackage> {
        let packages = self.site.popular_packages(POPULAR_PACKAGES_SHOWN_MAX).into_iter();
        packages.map(|it| PopularPackage { name: it.name, demand: it.demand, copies: it.copies as u64 }).collect()
    }

    /// Returns whether the upstream server `HOST:PORT` is in use: the node has served content from that server since
    /// startup, or the server hosts a known repository.
    fn is_upstream_in_use(&self, host: &str) -> bool {
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name).trim_matches(['[', ']']);
        let configured = self.config.repos.keys().flat_map(|repo| self.repos.mirrors(repo));
        self.telemetry.has_served_from_upstream_server(name)
            || configured.into_iter().any(|mirror| mirror.host() == name)
            || self.generations.repository_statuses().iter().any(|(base, _)| base.host() == name)
    }

    /// Returns how many peers have the file, looking it up both by URL and by its expected digest.
    fn count_peers_with_file(&self, url: &Url) -> u64 {
        self.cache_keys_for_url(url).map(|key| self.site.copies_on_other_nodes(&key) as u64).max().unwrap_or(0)
    }

    /// Returns the names of the peers that have cached the file at `url`, in the order in which this node would try
    /// them.
    fn names_of_peers_with_file(&self, url: &Url) -> Vec<String> {
        let plans = self
            .cache_keys_for_url(url)
            .map(|key| self.site.peers_to_fetch_from(&key).into_all_sources().collect::<Vec<_>>());
        let sources = plans.max_by_key(Vec::len).unwrap_or_default();
        sources.into_iter().map(|source| self.site.node_display_name(source.peer)).collect()
    }

    fn cache_keys_for_url(&self, url: &Url) -> impl Iterator<Item = KeyHash> {
        let checksum = self.generations.metadata_about_file(url).and_then(|listed| listed.checksum);
        let keys = [Some(url.key_hash()), checksum.and_then(|checksum| checksum.digest.content_cache_key())];
        keys.into_iter().flatten()
    }

    /// Parses a URL that an administrator entered, and returns the upstream URL that it refers to. For example,
    /// `http://NODE:3142/HOST/PATH` becomes `http://HOST/PATH` if `NODE` is a node of this site.
    async fn upstream_url_from_user_input(&self, text: &str) -> Result<Url, Fault> {
        let bad_request = |reason: String| Fault::bad_request(format!("{text}: {reason}"));
        if !text.contains("://") {
            return Err(bad_request(format!(
                "a URL must start with http:// or https://. To search by name, run `imirror why {text}`."
            )));
        }
        Url::parse(text).map_err(|e| bad_request(e.to_string()))?;
        let is_repo = |name: &str| self.repos.has_configured_repository(name);
        let to_upstream_url = |uri: &str| {
            let uri: Uri = uri.parse().map_err(|e: http::uri::InvalidUri| bad_request(e.to_string()))?;
            match parse_target(&Method::GET, &uri, &HeaderMap::new(), is_repo, |_| false, None)? {
                ParsedTarget::Resource(url) | ParsedTarget::ByDigest(url) => Ok(url),
                ParsedTarget::Repo { name, rest } => Ok(self.repos.resolve_path(&name, &rest)?.key),
                ParsedTarget::MirrorList { list, rest } => {
                    Ok(self.repos.find_or_register_mirror_list(&list, self.clock.now())?.resolve_path(&rest)?.key)
                }
                ParsedTarget::AboveRepo(path) => Err(unknown_path_error(&path)),
                _ => Err(bad_request("this URL refers to the node itself, not to a cached file".into())),
            }
        };
        let url = to_upstream_url(text)?;
        if self.url_points_at_site_node(&url).await { to_upstream_url(url.path_and_query()) } else { Ok(url) }
    }

    /// Returns the address at which each of `nodes` serves clients, with `None` for this node. Peers that do not serve
    /// clients are omitted.
    fn node_addresses_for_clients(&self, nodes: Vec<(NodeId, Option<SocketAddr>)>) -> Vec<Option<SocketAddr>> {
        let own = self.site.own_node_id();
        let list_entry = |(node, address): (_, Option<SocketAddr>)| match node == own {
            true => Some(None),
            false => address.map(Some),
        };
        nodes.into_iter().filter_map(list_entry).collect()
    }

    async fn url_points_at_site_node(&self, url: &Url) -> bool {
        let (listen, port) = (self.config.listen, url.port());
        let peer_addresses: Vec<_> =
            self.site.nodes_for_mirror_list(0).into_iter().filter_map(|(_, address)| address).collect();
        // If no node of the site listens on the URL's port, the URL cannot point at a node, so its host name need not
        // be resolved.
        if port != listen.port() && peer_addresses.iter().all(|other| other.port() != port) {
            return false;
        }
        if port == listen.port() && url.host().eq_ignore_ascii_case(&self.config.name) {
            return true;
        }
        let Ok(mut addresses) = tokio::net::lookup_host((url.host(), port)).await else { return false };
        addresses.any(|address| {
            let ip = address.ip().to_canonical();
            let is_this_node =
                port == listen.port() && (ip == listen.ip() || listen.ip().is_unspecified() && net::is_own_address(ip));
            is_this_node || peer_addresses.contains(&SocketAddr::new(ip, port))
        })
    }

    /// Returns the expected checksum of a URL according to repository metadata, and whether the cached object matches
    /// it.
    fn checksum_from_metadata(
        &self,
        url: &Url,
        stored: Option<&StoredObject>,
    ) -> Option<status::ChecksumInRepositoryMetadata> {
        let Some(listed) = self.generations.metadata_about_file(url) else {
            let generation = "superseded".into();
            let superseded =
                status::ChecksumInRepositoryMetadata { root: String::new(), generation, digest: None, verified: None };
            return self.generations.is_package_superseded(url).then_some(superseded);
        };
        let digest = listed.checksum.map(|checksum| checksum.digest.to_string());
        Some(status::ChecksumInRepositoryMetadata {
            root: listed.top_level.to_string(),
            generation: if listed.is_current { "current" } else { "earlier" }.into(),
            verified: stored.filter(|_| digest.is_some()).map(|stored| stored.digest == digest),
            digest,
        })
    }
}
