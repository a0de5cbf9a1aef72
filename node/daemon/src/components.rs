//! Creates the components of a node at startup, and shuts them down in order.

use std::fs::{File, TryLockError};
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use imirror_base::config::{self, Config, ConfigSources, LoadedConfig, SiteSettings};
use imirror_base::fault::Fault;
use imirror_base::os::clock::{Clock, Timestamp};
use imirror_base::os::{net, tasks};
use imirror_cluster::declarations::Declarations;
use imirror_cluster::discovery::{DiscoveryOptions, addresses_to_advertise};
use imirror_cluster::identity::{self, Identity};
use imirror_cluster::site::{NodeSettings, Site};
use imirror_cluster::site_keys::{SiteSigningKeys, discard_server_secrets};
use imirror_content::repository::{KnownRepositories, MetadataGenerations};
use imirror_content::rules::access::AccessRules;
use imirror_content::rules::hops::NodeHeaderIdentity;
use imirror_fetch::{ActiveDownloads, FetchComponents, FetchOptions, NodeHandles, PeerFetcher, Purger, SilenceWatch};
use imirror_prefetch::{ImportHandle, Prefetcher, Preparer};
use imirror_proxy::Proxy;
use imirror_proxy::logins::Logins;
use imirror_proxy::python_index::PythonIndexPages;
use imirror_proxy::registries::RegistryCache;
use imirror_server::client::{CONNECT_TUNNELS_MAX, ClientService};
use imirror_server::peer::PeerTransferService;
use imirror_server::redirected::HostIsNodeCache;
use imirror_snapshots::RepositorySnapshots;
use imirror_store::Store;
use imirror_telemetry::status::CacheVerificationProgress;
use imirror_telemetry::{AccessLog, Telemetry};
use imirror_upstream::mirror_lists::{CountmeReporter, MirrorListRefresher};
use imirror_upstream::{ListenAddress, SiteMembership, UpstreamComponents};
use imirror_web::events::EventBroadcaster;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::connection_tests::ConnectionTests;
use super::drain::DrainState;
use super::role::RoleSettings;
use super::service;
use crate::search::FileSearch;
use crate::squid::responder::IcpResponder;
use crate::statistics::{ClientHostNames, SiteStatistics};

const NETWORK_UP_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The components of a running node.
pub(super) struct Components {
    pub(super) config: Config,
    pub(super) config_sources: ConfigSources,
    pub(super) site_settings: SiteSettings,
    pub(super) role: RoleSettings,
    pub(super) clock: Clock,
    pub(super) started: Timestamp,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) repos: Arc<KnownRepositories>,
    pub(super) generations: Arc<MetadataGenerations>,
    pub(super) mirror_lists: Arc<MirrorListRefresher>,
    pub(super) countme: CountmeReporter,
    pub(super) store: Store,
    pub(super) upstream: UpstreamComponents,
    pub(super) downloads: ActiveDownloads,
    pub(super) hops: Arc<NodeHeaderIdentity>,
    pub(super) silence: Arc<SilenceWatch>,
    pub(super) peers: Arc<PeerFetcher>,
    pub(super) purger: Arc<Purger>,
    pub(super) snapshots: RepositorySnapshots,
    pub(super) proxy: Proxy,
    registries: Arc<RegistryCache>,
    python_pages: Arc<PythonIndexPages>,
    pub(super) logins: Arc<Logins>,
    pub(super) peer_transfers: PeerTransferService,
    pub(super) site_keys: SiteSigningKeys,
    client_tls: tokio_rustls::TlsAcceptor,
    pub(super) site: Site,
    pub(super) drain: DrainState,
    /// The lock also serialises the writes of the saved copy.
    pub(super) declarations: tokio::sync::Mutex<Declarations>,
    pub(super) statistics: SiteStatistics,
    pub(super) connection_tests: ConnectionTests,
    pub(super) host_names: ClientHostNames,
    pub(super) search: FileSearch,
    pub(super) prefetcher: Prefetcher,
    pub(super) preparer: Arc<Preparer>,
    pub(super) import: ImportHandle,
    pub(super) events: EventBroadcaster,
    /// The progress or result of the most recent `imirror verify`.
    pub(super) verification: Arc<Mutex<Option<CacheVerificationProgress>>>,
    _state_lock: File,
}

impl Components {
    pub(super) async fn assemble(
        loaded: LoadedConfig,
        listen: SocketAddr,
        file_limit: u64,
    ) -> anyhow::Result<Arc<Self>> {
        let LoadedConfig { mut config, site_settings, sources: config_sources, .. } = loaded;
        let clock = Clock::system();
        std::fs::create_dir_all(&config.state_dir).with_context(|| {
            format!(
                "cannot create {}. Set `state_dir` to a directory that this user can write to",
                config.state_dir.display()
            )
        })?;
        super::state_dir::claim_state_dir(&config.state_dir, config.site.token.as_ref())?;
        warn_if_root_uses_another_users_cache(&config.cache_dir);
        let (identity, site_keys) = load_identity(&mut config)?;
        let copies_max = if config.replication.enabled { config.replication.max_copies } else { 1 };
        let role = RoleSettings::new(&config);
        let node_settings = NodeSettings {
            name: config.name.clone(),
            zone: config.site.zone.clone(),
            listen,
            copies_max: copies_max.into(),
            is_workstation: config.is_workstation(),
            network: role.network,
        };
        let options = imirror_store::StoreOptions {
            dir: config.cache_dir.clone(),
            size: config.cache_size,
            memory_size: config.memory_size,
            // The cache keeps frequently requested files open, using up to half of the process's file descriptors. The
            // other half is for connections and downloads. Each of these open files is also a memory mapping, and Linux
            // allows only 65,530 mappings by default, so there is a fixed upper limit too.
            open_files: (file_limit / 2).min(16 * 1024),
            clock: clock.clone(),
        };
        let store = tasks::run_blocking("open the store", move || Store::open(options)).await??;
        let state_lock = lock_state_dir(&config.state_dir)?;
        let dir = config.cache_dir.join("catalogue");
        let opened = tasks::run_blocking("open the catalogues", move || MetadataGenerations::open(&dir)).await?;
        let generations = Arc::new(opened.map_err(|e| Fault::from_disk_error("the repository metadata", &e))?);
        // Opening the site starts the timeout for finding peers, so the cache, which can be slow to open, comes first.
        let site = Site::open(&identity, node_settings, &clock);
        let log = AccessLog::open(config.log.access, &config.state_dir.join("access.log"))?;
        let telemetry = Telemetry::new(log);
        let listen_address =
            ListenAddress { port: config.listen.port(), addresses: net::primary_own_address().into_iter().collect() };
        let membership = SiteMembership { site: &site, repos: &config.repos, trusts_peers: role.trusts_peers };
        let rules = AccessRules::new(&config);
        let upstream =
            UpstreamComponents::start(&config.upstream, listen_address, clock.clone(), rules, Some(membership));
        let repos = Arc::new(KnownRepositories::new(&config.repos)?);
        let mirror_lists = MirrorListRefresher::new(
            repos.clone(),
            upstream.routes.clone(),
            upstream.host_health.clone(),
            upstream.client.clone(),
            site.clone(),
            config.state_dir.join("metalinks"),
            clock.clone(),
        );
        let host_health = upstream.host_health.clone();
        let client = upstream.client.clone();
        let countme_file = config.state_dir.join("countme");
        let countme_clock = clock.clone();
        let countme = tasks::run_blocking("load the countme state", move || {
            CountmeReporter::open(host_health, client, countme_file, countme_clock)
        })
        .await?;
        let copy_rate = config.replication.rate_limit;
        let options = FetchOptions {
            name: config.name.clone(),
            freshness: config.freshness.clone(),
            copy_rate,
            trusts_peers: role.trusts_peers,
        };
        let node = NodeHandles::new(
            options,
            store,
            upstream,
            site.clone(),
            repos.clone(),
            generations.clone(),
            telemetry.clone(),
            clock.clone(),
        )?;
        let fetch = FetchComponents::new(&node);
        let snapshots = RepositorySnapshots::new(&node, &fetch, Some(mirror_lists.clone()));
        snapshots.load_after_restart(&config.state_dir).await;
        let proxy = Proxy::new(&node, &fetch, snapshots.clone());
        let registries = RegistryCache::new(&node, &fetch, proxy.clone());
        let python_pages = PythonIndexPages::new(&node, &fetch, proxy.responder.clone());
        let routes = node.upstream.routes.clone();
        let limits = node.upstream.host_limits.clone();
        let logins = Logins::open(&config.logins, node.store.clone(), routes, limits, telemetry.clone(), &clock).await;
        let peer_transfers = PeerTransferService::new(&node, &fetch, role.transfers);
        let prefetcher = Prefetcher::new(config.prefetch.clone(), &config.state_dir, snapshots.clone(), &node, &fetch);
        let preparer = Preparer::new(&config.prefetch, &config.state_dir, &snapshots, &mirror_lists, &node, &fetch);
        let import = ImportHandle::new(&node);
        let statistics = SiteStatistics::open(
            config.name.clone(),
            &config.state_dir,
            site.clone(),
            telemetry.clone(),
            clock.clone(),
        )
        .await?;
        let search = FileSearch::new(&node, proxy.clone(), config.listen);
        let started = clock.now();
        let verification = Arc::default();
        Ok(Arc::new(Self {
            started,
            config,
            config_sources,
            site_settings,
            role,
            clock,
            telemetry,
            repos,
            generations,
            mirror_lists,
            countme,
            store: node.store,
            upstream: node.upstream,
            downloads: node.downloads,
            hops: node.hops,
            silence: fetch.silence,
            peers: fetch.peers,
            purger: fetch.purger,
            snapshots,
            proxy,
            registries,
            python_pages,
            logins: Arc::new(logins),
            peer_transfers,
            client_tls: site_keys.tls_acceptor()?,
            site_keys,
            site,
            drain: DrainState::default(),
            declarations: Default::default(),
            statistics,
            connection_tests: ConnectionTests::default(),
            host_names: ClientHostNames::with_system_resolver(),
            search,
            prefetcher,
            preparer,
            import,
            events: EventBroadcaster::default(),
            verification,
            _state_lock: state_lock,
        }))
    }

    /// Waits until the machine has a network address, then logs that address and the client setup command.
    pub(super) async fn log_instructions_when_network_is_up(self: Arc<Self>) {
        while self.own_address().is_unspecified() {
            tokio::time::sleep(NETWORK_UP_POLL_INTERVAL).await;
        }
        self.log_startup_instructions();
    }

    /// Logs the node's address and how to set up a client. Returns false if the machine has no network yet.
    pub(super) fn log_startup_instructions(&self) -> bool {
        if self.config.is_workstation() {
            let name = &self.config.name;
            let address = self.config.address_for_own_machine();
            tracing::info!("imirror {name} is running as a workstation. Web UI: http://{address}/-/");
            self.print_web_ui_link(&address.to_string());
            return true;
        }
        let own_address = self.own_address();
        let Config { name, listen, .. } = &self.config;
        let key = self.site_keys.current.public_key();
        let lines = service::startup_instructions(name, *listen, own_address, &self.public_address(), key);
        lines.iter().for_each(|line| tracing::info!("{line}"));
        self.print_web_ui_link(&self.public_address());
        if let Some(advice) = self.config.clients.advice_for_own_subnet(own_address) {
            tracing::warn!("{advice}");
        }
        !own_address.is_unspecified()
    }

    /// Prints the link beside the log, which would redact its key. A service prints none, because other users can read
    /// the journal, and it is often sent to other machines.
    fn print_web_ui_link(&self, address: &str) {
        if std::env::var_os("NOTIFY_SOCKET").is_none() && tracing::enabled!(tracing::Level::INFO) {
            let link = self.site_keys.web_ui.link(address, self.clock.now());
            let line = format!("This link opens the whole web UI for a day: {link}\n");
            let _ = std::io::stderr().write_all(line.as_bytes());
        }
    }

    pub(super) fn peer_discovery_options(&self) -> DiscoveryOptions {
        let config::Site { mdns, seeds, .. } = self.config.site.clone();
        let remembered_file = self.config.state_dir.join("peers");
        let searches_on_demand = self.role.network.searches_on_demand;
        DiscoveryOptions { mdns, seeds, remembered_file, searches_on_demand, hides_from_apt: self.config.is_trial }
    }

    /// Returns the `HOST:PORT` for printed commands and links.
    pub(super) fn public_address(&self) -> String {
        self.config.public_address.as_ref().map_or_else(|| self.display_address(), ToString::to_string)
    }

    pub(super) fn display_address(&self) -> String {
        if self.config.is_workstation() {
            return self.config.address_for_own_machine().to_string();
        }
        service::display_address(self.own_address(), self.config.listen.port())
    }

    /// Returns the address at which other machines reach this node. The result is the unspecified address while the
    /// machine has no network.
    pub(super) fn own_address(&self) -> IpAddr {
        let listen = self.config.listen;
        let advertised = addresses_to_advertise(listen).first().map(SocketAddr::ip);
        // If the node has no LAN address to advertise, for example because the machine's only network is a VPN, use the
        // source address of the default route.
        advertised.or_else(net::default_route_source_address).unwrap_or(listen.ip())
    }

    /// Creates the HTTP server for clients.
    pub(super) fn client_service(self: &Arc<Self>) -> Arc<ClientService> {
        Arc::new(ClientService {
            proxy: self.proxy.clone(),
            tls: self.client_tls.clone(),
            registries: self.registries.clone(),
            python_pages: self.python_pages.clone(),
            logins: self.logins.clone(),
            snapshots: self.snapshots.clone(),
            store: self.store.clone(),
            routes: self.upstream.routes.clone(),
            host_health: self.upstream.host_health.clone(),
            connector: self.upstream.connector.clone(),
            transport: self.upstream.transport.clone(),
            upstreams: self.upstream.client.clone(),
            uplink_checks: self.upstream.uplink_checks.clone(),
            site: self.site.clone(),
            generations: self.generations.clone(),
            hops: self.hops.clone(),
            silence: self.silence.clone(),
            always_serve_stale: self.config.freshness.always_serve_stale,
            repos: self.repos.clone(),
            clients: self.config.clients.clone(),
            telemetry: self.telemetry.clone(),
            queries: self.clone(),
            mirror_lists: self.mirror_lists.clone(),
            countme: self.countme.clone(),
            name: self.config.name.clone(),
            public_address: self.config.public_address.clone(),
            clock: self.clock.clone(),
            run_reports: Default::default(),
            early_requests: Default::default(),
            hosts: HostIsNodeCache::default(),
            read_ahead: Default::default(),
            client_quota: Default::default(),
            tunnel_slots: Arc::new(Semaphore::new(CONNECT_TUNNELS_MAX)),
        })
    }

    /// Creates the responder for ICP queries from Squid.
    pub(super) fn icp_responder(self: &Arc<Self>) -> Arc<IcpResponder> {
        let components = self.clone();
        Arc::new(IcpResponder {
            proxy: self.proxy.clone(),
            snapshots: self.snapshots.clone(),
            routes: self.upstream.routes.clone(),
            generations: self.generations.clone(),
            repos: self.repos.clone(),
            clients: self.config.clients.clone(),
            other: self.config.freshness.other,
            telemetry: self.telemetry.clone(),
            is_draining: Box::new(move || components.drain.progress().is_some()),
        })
    }

    /// Returns the one-line status for the service manager.
    pub(super) fn systemd_status_line(&self) -> String {
        service::status_line(&self.store.usage(), self.downloads.status(self.clock.now()).len())
    }

    pub(super) fn progress(&self) -> service::Progress {
        let bytes_to_clients = self.telemetry.traffic_since_start().bytes_to_clients;
        service::Progress { is_store_stalled: self.store.stall_fault().is_some(), bytes_to_clients }
    }

    /// Shuts the node down cleanly: saves unfinished downloads so that they can be resumed, saves the statistics,
    /// notifies the peers and closes the store.
    pub(super) async fn shut_down(self: &Arc<Self>) {
        self.downloads.suspend_all().await;
        self.statistics.share_and_save_before_leaving().await;
        self.site.leave().await;
        self.statistics.save_traffic_history().await;
        self.snapshots.save_for_restart(&self.config.state_dir).await;
        let store = self.store.clone();
        let _ = tasks::run_blocking("close the store", move || store.close()).await;
        if let Some(log) = self.telemetry.access_log() {
            log.flush();
        }
        super::control::remove_socket(&self.config.socket);
        super::control::remove_socket(&self.config.public_socket);
    }
}

/// Locks the state directory for as long as the returned file is open. The lock keeps two nodes from sharing one node
/// identity, traffic history and control socket.
fn lock_state_dir(dir: &Path) -> anyhow::Result<File> {
    let file = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    anyhow::ensure!(
        // Errors other than `WouldBlock` are ignored, so that the node still runs on a file system that does not
        // support locks.
        !matches!(file.try_lock(), Err(TryLockError::WouldBlock)),
        "another imirror is using the state directory {}. Stop that node, or set a different `state_dir` for this \
         node.",
        dir.display()
    );
    Ok(file)
}

/// Warns if root runs the node on a cache that belongs to another user, typically the service account. That user would
/// be unable to read the files that root writes.
fn warn_if_root_uses_another_users_cache(dir: &Path) {
    let owner = std::fs::metadata(dir).map_or(0, |dir| dir.uid());
    if rustix::process::geteuid().is_root() && owner != 0 {
        tracing::warn!(
            "{} belongs to user {owner}, but the node is running as root, so that user will be unable to read newly \
             cached files. Did you mean to run `sudo systemctl start imirror`?",
            dir.display()
        );
    }
}

/// Loads this node's identity, and the keys that sign the node list for clients. If no site token (the cluster's shared
/// secret) is configured, generates one, so that this node starts a new cluster.
fn load_identity(config: &mut Config) -> anyhow::Result<(Identity, SiteSigningKeys)> {
    let token = config.token_for_role(config.site.token.clone().map_or_else(identity::generate_site_token, Ok)?);
    if config.site.token.replace(token.clone()).is_none() {
        identity::save_site_token(&config.state_dir, &token, false)?;
    }
    let site_keys = if config.is_workstation() {
        discard_server_secrets(&config.state_dir)?;
        SiteSigningKeys::from_token(&token)?
    } else {
        SiteSigningKeys::load(&config.state_dir, &token)?
    };
    Ok((Identity::load(&config.state_dir, &token)?, site_keys))
}
