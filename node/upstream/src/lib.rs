//! The HTTP client for all requests to upstream servers and the parent proxy. Callers decide what to request.
//!
//! `UpstreamComponents` lists the components in the order of their dependencies. The other modules, such as `request`,
//! `body`, `http_versions` and the queues in `limits`, are their parts and use no component.
//! Silence alone never makes this crate repeat a request; `fetch/src/attempts.rs` decides that.
//!
//! # A request to upstream
//!
//! 1. `Routes` admits the request, and later determines for each step whether it needs the parent proxy or a detour.
//! 2. `UpstreamClient` follows redirects and adds registry tokens. Each of its requests takes the remaining steps.
//! 3. `HostLimits` queues the request, and chooses a connection of its own, a pipeline or an HTTP/2 stream. Requests
//!    that the node only forwards skip this step.
//! 4. `HttpTransport` takes an idle connection, or has `Connector` open one, within the `ParentLimit` if it uses the
//!    parent proxy. If that is slow, `Detours` tries another server. The transport then validates the response.
//! 5. `HostHealth` records the result, and `UplinkChecks` sends the test requests.
#![cfg_attr(not(test), warn(clippy::panic, clippy::unreachable))]

mod blocked;
mod body;
mod byteranges;
mod client;
mod connections;
mod credentials;
mod expectation;
#[cfg(debug_assertions)]
mod fixtures;
mod headers;
mod host_health;
mod http_versions;
mod limits;
pub mod mirror_lists;
mod redirect;
mod refusals;
mod request;
mod routes;
mod transport;
mod uplink_checks;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::mpsc;

pub use body::UpstreamBody;
pub use byteranges::RangesReader;
pub use client::UpstreamClient;
pub use client::registries::registry_key;
pub use connections::connect::Connector;
pub use connections::destination::{ListenAddress, is_ordinary_destination};
pub(crate) use connections::idle::IdleConnections;
pub use connections::next_hop::NextHop;
pub use connections::tls::PrivateTls;
pub use credentials::Credentials;
pub use headers::{
    identify_client, original_parallelism, package_manager_user_agent, run_of_request, run_of_user_agent,
};
pub use host_health::{HostHealth, is_refusal_of_required_file};
pub use http_versions::exchange::RequestBody;
pub use http_versions::http2::unless_starved;
pub use imirror_common::headers::strip_hop_by_hop;
pub use limits::dispatch::HostLimits;
pub use limits::limiter::{ClientId, Parallelism, SMALL_FILE_BYTES_MAX};
pub use limits::order::RequestOrder;
pub use limits::requester::{ClientPresence, Requester, UnadmittedRequester};
pub use redirect::resolve_reference;
pub use request::{Request, Timeouts, UpstreamResponse};
pub use routes::Routes;
pub use transport::HttpTransport;
pub use uplink_checks::UplinkChecks;

use connections::parent::describe_parent_proxy;
use connections::parent_limit::ParentLimit;
use connections::pool::ConnectionPool;
use connections::resolve::HostResolver;
use connections::tls::TlsClient;
use host_health::repository_pauses::RepositoryPauses;
use imirror_base::config::{self, Repo};
use imirror_base::os::clock::Clock;
use imirror_base::os::tasks;
use imirror_cluster::site::Site;
use imirror_content::rules::access::AccessRules;
use limits::queue::{HostQueue, HostQueues};
use uplink_checks::recovery::probe_down_hosts;

/// The assembled components, each of which uses only earlier ones. Give each user only the handles that it needs.
#[derive(Clone)]
pub struct UpstreamComponents {
    /// The permitted destinations, and the route to each.
    pub routes: Arc<Routes>,
    /// The recent failures and weaknesses of each host.
    pub host_health: Arc<HostHealth>,
    pub idle_connections: Arc<IdleConnections>,
    /// Opens connections on this node's own route.
    pub connector: Arc<Connector>,
    /// Single exchanges, tunnels and the rate limit.
    pub transport: Arc<HttpTransport>,
    /// The queue of each host, HTTP/2 and pipelining.
    pub host_limits: Arc<HostLimits>,
    /// Redirects, tokens and repetitions.
    pub client: Arc<UpstreamClient>,
    /// Test requests.
    pub uplink_checks: Arc<UplinkChecks>,
}

/// The site of a running node, with which the node shares the pauses of the named `repos`.
pub struct SiteMembership<'a> {
    pub site: &'a Site,
    pub repos: &'a BTreeMap<String, Repo>,
    /// Whether the node may connect through the site's other servers.
    pub trusts_peers: bool,
}

impl UpstreamComponents {
    /// Assembles the components, and starts the task that probes the hosts that are down. That task needs a Tokio
    /// runtime, and ends only with it.
    pub fn start(
        config: &config::Upstream,
        listen_address: ListenAddress,
        clock: Clock,
        rules: AccessRules,
        membership: Option<SiteMembership<'_>>,
    ) -> Self {
        let resolver = HostResolver::new(clock.clone());
        Self::start_with(config, listen_address, resolver, TlsClient::default(), clock, rules, membership)
    }

    fn start_with(
        config: &config::Upstream,
        listen_address: ListenAddress,
        resolver: HostResolver,
        tls: TlsClient,
        clock: Clock,
        rules: AccessRules,
        membership: Option<SiteMembership<'_>>,
    ) -> Self {
        let detour_site = membership.as_ref().filter(|it| it.trusts_peers).map(|it| it.site.clone());
        let routes = Arc::new(Routes::new(config.clone(), rules, listen_address, resolver, detour_site));

        let pauses = membership.map(|it| RepositoryPauses::new(it.repos, it.site.clone(), clock.clone()));
        let (announcer, down_hosts) = mpsc::unbounded_channel();
        let host_health = Arc::new(HostHealth::new(routes.clone(), pauses, announcer, clock.clone()));

        let pool = Arc::new(ConnectionPool::new(clock.clone()));
        let queues = Arc::new(HostQueues::new(config.connections_per_host.into()));
        let parent_name = config.proxy.as_ref().map(describe_parent_proxy).unwrap_or_default();
        let parent_queue = HostQueue::new(&parent_name, usize::MAX);
        let idle_connections = Arc::new(IdleConnections::new(pool.clone(), queues.clone(), parent_queue.clone()));

        let connector = Arc::new(Connector::new(routes.clone(), host_health.clone(), tls));
        let parent_limit = ParentLimit::new(parent_queue.clone(), connector.clone(), idle_connections.clone());
        let transport = HttpTransport::new(
            routes.clone(),
            host_health.clone(),
            connector.clone(),
            parent_limit,
            pool,
            config.rate_limit,
        );
        let transport = Arc::new(transport);

        // A server fills the windows of all HTTP/2 streams at full speed, however slowly the node reads each of them.
        let allows_http2 = config.http2 && config.rate_limit.is_none();
        let limits = HostLimits::new(
            routes.clone(),
            host_health.clone(),
            transport.clone(),
            queues,
            parent_queue,
            allows_http2,
            clock.clone(),
        );
        let host_limits = Arc::new(limits);

        let client = Arc::new(UpstreamClient::new(host_health.clone(), transport.clone(), host_limits.clone(), clock));
        let uplink_checks = Arc::new(UplinkChecks::new(
            routes.clone(),
            host_health.clone(),
            connector.clone(),
            transport.clone(),
            client.clone(),
        ));
        tasks::spawn(
            "probe the hosts that are down",
            probe_down_hosts(down_hosts, host_health.clone(), client.clone()),
        );

        Self { routes, host_health, idle_connections, connector, transport, host_limits, client, uplink_checks }
    }
}

#[cfg(test)]
mod tests;
