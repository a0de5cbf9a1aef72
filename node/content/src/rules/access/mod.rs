//! Decides what a client may reach. [`AccessRules::decide`] is the only place that applies the administrator's
//! restrictions, for every [`Route`], on the client's own node and on a node that forwards the request.
//!
//! `server/src/admission.rs` describes each request. The node's own work, such as prefetching, is judged by the host in the
//! cache key. `rules/access/internal.rs` also judges each upstream request, on a new or a reused connection.

mod admitted;
mod content;
mod internal;
mod sandbox;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use http::{HeaderMap, Method};
use imirror_base::config::{AllowedDestination, ClientNetwork, Clients, Config, ThroughPeers, units};
use serde::{Deserialize, Serialize};

use crate::Url;

pub use admitted::Admitted;
pub use content::{Content, Secret, has_secret_in_query};
pub use imirror_base::config::is_private_address;
pub use internal::{InternalReach, Referral};
pub use sandbox::RequestedUrl;

/// The start of the paths of [`Route::Private`].
pub const PRIVATE_PATH: &str = "/-/private/";

/// The host in the cache key of an imported package.
pub const IMPORTED_PACKAGES_HOST: &str = "imported.invalid";

const PRIVATE_FILE_THROUGH_PROXY: &str = "a request for a private file through a proxy (connect to the node directly)";

macro_rules! routes {
    ($($(#[$about:meta])* $name:ident,)+) => {
        /// The way in which a request names its upstream server.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum Route {
            $($(#[$about])* $name,)+
        }

        impl Route {
            pub const ALL: &[Self] = &[$(Self::$name),+];
        }
    };
}

routes! {
    /// `GET /HOST/PATH`.
    MirrorUrl,
    /// Any URL of a repository in the configuration.
    NamedRepository,
    /// `GET /by-digest/…`.
    Digest,
    /// `GET /v2/…`.
    Registry,
    /// `GET /-/list/…`, for the list or for a file on its mirrors.
    MirrorList,
    /// `CONNECT HOST:PORT`.
    Tunnel,
    /// A check whether a server responds. The client gets nothing of the response.
    Probe,
    /// `GET /-/private/HOST/PATH`, which only [`Step::UseLogin`] permits.
    Private,
    /// The node's own work, such as prefetching. Its host is that of the file's cache key.
    Node,
    /// `GET http://HOST/PATH`. A route of a later version is treated like this one.
    #[serde(other)]
    Proxy,
}

/// The facts about a request on which access depends. They also apply to the redirects, mirrors and token servers to
/// which the request leads. Nodes of all versions exchange them as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRequest {
    /// The client's address, or `None` if the node acts for all its clients.
    pub client: Option<IpAddr>,
    pub route: Route,
    /// The host that the client has named.
    pub host: String,
    pub port: u16,
    pub content: Content,
    pub secret: Secret,
}

impl AccessRequest {
    /// Describes a request for `file` by a client that has named the server of `named`.
    pub fn new(client: Option<IpAddr>, route: Route, method: &Method, named: &Url, file: &Url) -> Self {
        let is_download = matches!(*method, Method::GET | Method::HEAD);
        let content = if is_download { Content::of_download(file) } else { Content::Other };
        Self::for_server(client, route, named.host(), named.port(), content)
    }

    /// Describes the node's own download of the file with the cache key `key` from `source`.
    pub fn for_node(key: &Url, source: &Url) -> Self {
        Self::new(None, Route::Node, &Method::GET, key, source)
    }

    /// Returns the facts to send to a peer. A node of 0.15.0 does not check the host of [`Route::Node`].
    #[must_use]
    pub fn for_peer(&self) -> Self {
        let route = if self.route == Route::Node { Route::NamedRepository } else { self.route };
        Self { route, ..self.clone() }
    }

    /// Describes a request whose content does not depend on a path.
    pub fn for_server(client: Option<IpAddr>, route: Route, host: &str, port: u16, content: Content) -> Self {
        Self { client, route, host: host.into(), port, content, secret: Secret::Nothing }
    }

    /// Describes a request for a mirror list or a probe. Either can have any URL.
    pub fn for_lookup(client: Option<IpAddr>, route: Route, url: &Url) -> Self {
        Self::for_server(client, route, url.host(), url.port(), Content::Repository).sent_as(url, &HeaderMap::new())
    }

    /// Adds the secrets in the request that goes upstream.
    #[must_use]
    pub fn sent_as(self, url: &Url, headers: &HeaderMap) -> Self {
        let secret = match self.route {
            Route::NamedRepository | Route::Node => Secret::in_named_repository(url, headers),
            _ => Secret::of(url, headers),
        };
        Self { secret: self.secret.max(secret), ..self }
    }

    /// Returns whether the request's server must not appear in an alarm.
    pub fn is_private(&self) -> bool {
        self.content == Content::Other || self.secret == Secret::Credentials
    }
}

/// A restriction that another server of the site sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingRestriction {
    pub key: String,
    /// The other server's `HOST:PORT`.
    pub server: String,
}

/// Something that a node is about to do.
#[derive(Debug, Clone, Copy)]
pub enum Step<'a> {
    /// Serve any client at all, although it has the default for this restriction, if any.
    AcceptClients(Option<&'a MissingRestriction>),
    /// Serve its own client, from the cache or from upstream, or do its own work.
    Serve(&'a AccessRequest),
    /// Serve its own client with a login that is for the networks `clients`. `headers` are those of the client's request.
    UseLogin { request: &'a AccessRequest, headers: &'a HeaderMap, clients: &'a [ClientNetwork] },
    /// Send its login to the parent proxy in a request for `host`, which a redirect may have named.
    UseProxyLogin { request: &'a AccessRequest, host: &'a str },
    /// Give its own client something from `host` without the central proxy's rules.
    BypassCentralProxy { request: &'a AccessRequest, host: &'a str },
    /// Send a request through another node's uplink.
    SendToPeer(&'a AccessRequest),
    /// Use its own uplink for another node.
    ForwardForPeer(&'a AccessRequest),
    /// Resolve and connect to a host that is not in `[upstream] no_proxy`, without any proxy.
    ConnectDirectly,
    /// Connect to an address of a host, which a redirect or a mirror list may have named.
    Connect(&'a str, IpAddr),
    /// Send a request to a private address or to one of its own, on a new or an open connection.
    SendToInternalAddress { host: &'a str, address: SocketAddr, reach: InternalReach },
}

/// The administrator's restrictions.
#[derive(Debug)]
pub struct AccessRules {
    clients: Clients,
    hosts: Vec<String>,
    through_peers: ThroughPeers,
    /// False for a server whose failure to connect may be a firewall's policy.
    may_use_other_uplinks: bool,
    /// The hosts in the `[repos]` section.
    repository_hosts: Vec<String>,
    /// The mirrors and mirror lists in the `[repos]` section.
    repository_urls: Vec<Url>,
    allowed_destinations: Vec<AllowedDestination>,
    unsupported_proxy_variable: Option<&'static str>,
    has_central_proxy: bool,
    /// Whether another server is in front of a central proxy. This is the only rule that changes while the node runs.
    site_has_central_proxy: AtomicBool,
}

impl AccessRules {
    pub fn new(config: &Config) -> Self {
        let urls = config.repos.values().flat_map(|repo| repo.upstreams.iter().chain(&repo.metalink));
        let repository_urls: Vec<Url> = urls.filter_map(|url| Url::parse(url).ok()).collect();
        Self {
            clients: config.clients.clone(),
            hosts: config.upstream.hosts.clone(),
            through_peers: config.upstream.through_peers.unwrap_or(ThroughPeers::Repositories),
            may_use_other_uplinks: config.upstream.through_peers.is_some()
                || !config.upstream.uplink
                || config.is_workstation(),
            repository_hosts: repository_urls.iter().map(|url| normalise(url.host())).collect(),
            repository_urls,
            allowed_destinations: config.upstream.allow.clone(),
            unsupported_proxy_variable: config.unsupported_proxy_variable,
            has_central_proxy: config.central_proxy.address.is_some(),
            site_has_central_proxy: AtomicBool::default(),
        }
    }

    /// Returns rules that permit everything to local clients, for tests and benchmarks without a configuration.
    pub fn for_tests() -> Self {
        let clients = Clients {
            allow: units::parse_client_networks("private").unwrap_or_default(),
            web_ui: Vec::new(),
            connect_ports: (1..=u16::MAX).collect(),
            connect_hosts: Vec::new(),
            repositories_only: false,
        };
        Self {
            clients,
            hosts: Vec::new(),
            through_peers: ThroughPeers::Everything,
            may_use_other_uplinks: true,
            repository_hosts: Vec::new(),
            repository_urls: Vec::new(),
            unsupported_proxy_variable: None,
            has_central_proxy: false,
            site_has_central_proxy: AtomicBool::default(),
            allowed_destinations: ["0.0.0.0/0", "::/0"]
                .into_iter()
                .filter_map(units::parse_upstream_allow_entry)
                .collect(),
        }
    }

    /// Decides whether the node may take `step`.
    ///
    /// # Errors
    /// Returns the reason for a refusal, which names the configuration key.
    pub fn decide(&self, step: Step<'_>) -> Result<(), String> {
        match step {
            Step::AcceptClients(None) => Ok(()),
            Step::AcceptClients(Some(MissingRestriction { key, server })) => Err(format!(
                "This server lacks the site's restriction `{key}`, and therefore serves no clients. Run `sudo imirror site \
                 copy-settings {server}` on its machine, set the key, or add it to `[site] own_settings`"
            )),
            // The `[clients]` section does not restrict the node, which also reads directory listings.
            Step::Serve(request) if request.route == Route::Node => self.check_host(request),
            Step::Serve(request) | Step::SendToPeer(request) | Step::ForwardForPeer(request)
                if request.route == Route::Private =>
            {
                Err("a private file is available only from a server with a login for it".into())
            }
            Step::Serve(request) => self.check_client(request).and(self.check_bypass_of_central_proxy(request, &request.host)),
            Step::UseLogin { request, headers, clients } => {
                check_user_of_login(request.client, headers, clients).and(self.check_client(request))
            }
            Step::UseProxyLogin { request, host } => self.check_use_of_proxy_login(request, host),
            Step::BypassCentralProxy { request, host } => self.check_bypass_of_central_proxy(request, host),
            Step::SendToPeer(_) if !self.may_use_other_uplinks => {
                refuse("this server uses no other server's uplink".into(), "[upstream] through_peers")
            }
            Step::SendToPeer(request) => self.check_passage_through_peer(request),
            Step::ForwardForPeer(request) => self.check_passage_through_peer(request).and(self.check_client(request)),
            Step::Connect(host, address) if self.needs_public_address(host) && is_private_address(address) => {
                Err(format!("{host} has a private address (the administrator can add the host to `[upstream] hosts`)"))
            }
            Step::Connect(..) => Ok(()),
            Step::ConnectDirectly => self.unsupported_proxy_variable.map_or(Ok(()), |name| {
                Err(format!(
                    "the node can neither use nor bypass the proxy in {name} (the administrator can unset that variable, \
                     or set `[upstream] proxy`)"
                ))
            }),
            Step::SendToInternalAddress { host, address, reach } => self.check_internal_address(host, address, reach),
        }
    }

    /// Returns whether the administrator has restricted the hosts, and has not named `host` anywhere.
    pub fn needs_public_address(&self, host: &str) -> bool {
        !self.is_listed(host) && !self.repository_hosts.contains(&normalise(host))
    }

    fn is_listed(&self, host: &str) -> bool {
        self.hosts.is_empty() || matches_any(&self.hosts, host)
    }

    fn check_host(&self, AccessRequest { route, host, .. }: &AccessRequest) -> Result<(), String> {
        let is_allowed = match route {
            Route::Proxy | Route::MirrorUrl | Route::Digest | Route::Registry | Route::Tunnel => self.is_listed(host),
            Route::NamedRepository | Route::MirrorList | Route::Probe | Route::Node => !self.needs_public_address(host),
            // The administrator has named the host in the login.
            Route::Private => true,
        };
        if is_allowed { Ok(()) } else { refuse(format!("a request for {host}"), "[upstream] hosts") }
    }

    fn check_client(&self, request: &AccessRequest) -> Result<(), String> {
        let AccessRequest { host, port, .. } = request;
        let clients = &self.clients;

        if let Some(client) = request.client.filter(|client| !clients.permits(*client)) {
            return refuse(format!("a request from {client}"), "[clients] allow");
        }
        if host == IMPORTED_PACKAGES_HOST {
            return Err("an imported package is available only from a repository that lists its digest".into());
        }
        self.check_host(request)?;
        if request.route != Route::Tunnel {
            let reason =
                "a request that is not a download from a package repository (see `[clients] repositories_only`)";
            let is_refused = clients.repositories_only && request.content != Content::Repository;
            return if is_refused { Err(reason.into()) } else { Ok(()) };
        }
        if !clients.connect_ports.contains(port) {
            return refuse(format!("CONNECT to port {port}"), "[clients] connect_ports");
        }
        let allows_every_host = clients.connect_hosts.is_empty() && !clients.repositories_only;
        if !allows_every_host && !matches_any(&clients.connect_hosts, host) {
            return refuse(format!("CONNECT to {host}"), "[clients] connect_hosts");
        }
        Ok(())
    }

    /// Returns whether a client may get `request` from `host` even if the site's proxy would refuse that client.
    fn is_exempt_from_proxy_rules(&self, request: &AccessRequest, host: &str) -> bool {
        let is_administrators_choice = matches!(request.route, Route::NamedRepository | Route::Private | Route::Node);
        let is_download = request.route != Route::Tunnel && request.content != Content::Other;
        is_administrators_choice || is_download || matches_any(&self.clients.connect_hosts, host)
    }

    pub fn set_site_has_central_proxy(&self, has_one: bool) {
        self.site_has_central_proxy.store(has_one, Ordering::Relaxed);
    }

    fn check_bypass_of_central_proxy(&self, request: &AccessRequest, host: &str) -> Result<(), String> {
        let has_central_proxy = self.has_central_proxy || self.site_has_central_proxy.load(Ordering::Relaxed);
        if !has_central_proxy || self.is_exempt_from_proxy_rules(request, host) {
            return Ok(());
        }
        Err(format!(
            "in a site with a central proxy, a node's own port is only for downloads from repositories (use that proxy, \
             or the administrator can add \"{host}\" to `[clients] connect_hosts`)"
        ))
    }

    fn check_use_of_proxy_login(&self, request: &AccessRequest, host: &str) -> Result<(), String> {
        if self.is_exempt_from_proxy_rules(request, host) {
            return Ok(());
        }
        Err(format!(
            "the node's login at the parent proxy is only for downloads from repositories (the administrator can add \
             \"{host}\" to `[clients] connect_hosts`)"
        ))
    }

    fn check_internal_address(&self, host: &str, address: SocketAddr, reach: InternalReach) -> Result<(), String> {
        let is_within_reach = reach == InternalReach::Everywhere || reach == InternalReach::OnlyAt(address.ip());
        if is_within_reach || self.allowed_destinations.iter().any(|it| it.permits(address.ip(), address.port())) {
            return Ok(());
        }
        Err(format!(
            "{host} has an internal address, and the request is not for a repository's file that the node recognises (to \
             permit it, add \"{address}\" to `[upstream] allow` on the node)"
        ))
    }

    fn check_passage_through_peer(&self, request: &AccessRequest) -> Result<(), String> {
        let advice = "the administrator can set `[upstream] through_peers = \"everything\"` on both servers";
        Err(match (self.through_peers, request.secret) {
            (ThroughPeers::Nothing, _) => {
                "no request passes through another server (see `[upstream] through_peers`)".into()
            }
            // Any member can claim to be a server.
            (_, Secret::Credentials) => "a request with credentials never passes through another server".into(),
            (ThroughPeers::Repositories, _) if request.content == Content::Other || request.route == Route::Tunnel => {
                format!("only repository content passes through another server ({advice})")
            }
            (ThroughPeers::Repositories, Secret::InUrl) => {
                format!("a URL with an access token does not pass through another server ({advice})")
            }
            _ => return Ok(()),
        })
    }
}

/// Refuses a URL on another node's private route, which would take this node's address for the client's.
///
/// # Errors
/// Returns the reason for a refusal.
pub fn check_not_forwarding_private_file(url: &Url) -> Result<(), &'static str> {
    if url.path().starts_with(PRIVATE_PATH) { Err(PRIVATE_FILE_THROUGH_PROXY) } else { Ok(()) }
}

/// A client's address is its only proof, so a proxy must not lend its own address to others.
fn check_user_of_login(client: Option<IpAddr>, headers: &HeaderMap, clients: &[ClientNetwork]) -> Result<(), String> {
    if ["via", "forwarded", "x-forwarded-for"].into_iter().any(|name| headers.contains_key(name)) {
        return Err(PRIVATE_FILE_THROUGH_PROXY.into());
    }
    match client {
        Some(client) if !clients.iter().any(|network| network.contains(client)) => {
            refuse(format!("a request for a private file from {client}"), "[logins.NAME] clients")
        }
        _ => Ok(()),
    }
}

fn refuse(subject: String, key: &str) -> Result<(), String> {
    Err(format!("{subject} (the administrator can allow it with `{key}`)"))
}

fn normalise(host: &str) -> String {
    host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase()
}

fn matches_any(patterns: &[String], host: &str) -> bool {
    let host = normalise(host);
    patterns.iter().any(|pattern| pattern.strip_prefix('*').map_or(*pattern == host, |end| host.ends_with(end)))
}

#[cfg(test)]
mod tests;
