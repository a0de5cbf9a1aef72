//! Defines every configuration key with its help text, default and parser. Values are validated here, so the rest of
//! the program never sees an invalid one.
//!
//! `load` finds the files, variables and flags to read, and `raw` collects their raw values. `section` converts the raw
//! values to the types below, and `keys` looks up keys by name.

mod copy_record;
mod environment;
pub mod keys;
mod load;
mod logins;
mod mistakes;
pub mod no_proxy;
mod own_networks;
pub(crate) mod raw;
mod saved;
mod secrets;
mod section;
mod site_settings;
mod sources;
mod surroundings;
pub mod units;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use imirror_protocol::token::Token;
use ipnet::IpNet;

use crate::os::net;
use raw::RawSettings;
use section::{ConfigKeyReader, InvalidValue, section};

pub use copy_record::CopyRecord;
pub use environment::PROXY_VARIABLES;
pub use load::{
    CommandLineOverrides, ConfigError, DisplayedSetting, LoadedConfig, is_valid_toml, load, public_socket_path,
};
pub use logins::Login;
pub use own_networks::is_private_address;
pub use saved::SavedSettings;
pub use secrets::contains_secret;
pub use section::Key;
pub(crate) use section::{KeyScope, ValueKind};
pub use site_settings::{SettingsCopy, SiteSettings};
pub use sources::ConfigSources;
pub use surroundings::ProcessEnvironment;

section! {
    /// The complete configuration. Every key is optional.
    pub struct Config in "" {
        /// The name of this node in response headers, logs and the web UI (default: the host name).
        Machine name: String = unset like "lab1",
            |key| key.parse_string(units::parse_node_name, "at most 63 letters, digits, `-`, `_` or `.`");
        /// "server" serves the clients on the network. "workstation" serves this machine, and shares packages with
        /// other nodes without trusting them. It lowers the defaults of cache_size to 10GiB or 20% of the file system,
        /// of memory_size to 16MiB, and of the allowed clients to this machine.
        Machine role: Role = "server", |key| key.parse_string(units::parse_role, "\"server\" or \"workstation\"");
        /// The address to listen on for clients (TCP) and other nodes (UDP). If the systemd unit imirror.socket is
        /// enabled, clients connect to the address of that socket instead.
        Machine listen: SocketAddr = "[::]:3142", ConfigKeyReader::parse_address;
        /// The name or address by which other machines reach this node, such as a DNS alias or the host of a container
        /// (default: this machine's address). The web UI accepts it, and printed commands contain it. The default
        /// port is 3142.
        Machine public_address: Option<HostPort> = unset like "cache.example.org:3142",
            |key| key.parse_optional(units::parse_public_address, "a host with an optional port, without http://");
        /// The directory for the site token, node identity and access log. For the service, change it with
        /// "imirror install", which permits writing to it.
        Machine state_dir: PathBuf = unset like "/var/lib/imirror", ConfigKeyReader::parse_dir;
        /// The cache directory. For the service, change it with
        /// "imirror install", which permits writing to it.
        Machine cache_dir: PathBuf = unset like "/var/cache/imirror", ConfigKeyReader::parse_dir;
        /// The maximum size of the cache, or a share of the file system such as "80%". The node always leaves 5% of the
        /// file system or 1GiB free, whichever is less. The default is limited to 80% of the file system.
        Machine cache_size: CacheSize = "50GiB",
            |key| key.parse_string(units::parse_cache_size, "a size such as \"50GiB\", or \"80%\" of the file system");
        /// The amount of memory used to cache small, frequently requested files.
        Machine memory_size: u64 = "256MiB", ConfigKeyReader::parse_size;
    }
    also {
        /// The path of the Unix socket for administrative commands. It is not a configuration key, so `config::load`
        /// sets it after parsing.
        socket: PathBuf = |_| Ok(PathBuf::new());
        /// The path of the Unix socket on which all local users can make read-only queries. It is not a configuration
        /// key, so `config::load` sets it after parsing.
        public_socket: PathBuf = |_| Ok(PathBuf::new());
        /// Whether the node was started manually and without a configuration file. `config::load` sets it.
        is_trial: bool = |_| Ok(false);
        /// The variable that names a proxy which the node can neither use nor bypass. `config::load` sets it.
        unsupported_proxy_variable: Option<&'static str> = |_| Ok(None);
        site: Site = |raw| Site::read(raw, "");
        clients: Clients = |raw| Clients::read(raw, "");
        upstream: Upstream = |raw| Upstream::read(raw, "");
        freshness: Freshness = |raw| Freshness::read(raw, "");
        replication: Replication = |raw| Replication::read(raw, "");
        prefetch: Prefetcher = |raw| Prefetcher::read(raw, "");
        icp: Icp = |raw| Icp::read(raw, "");
        central_proxy: CentralProxy = CentralProxy::read_and_validate;
        log: Log = |raw| Log::read(raw, "");
        repos: BTreeMap<String, Repo> = Repo::read_all_repositories;
        logins: BTreeMap<String, Login> = Login::read_all_logins;
    }
}

section! {
    /// Settings for joining a site, which is a cluster of nodes that share a token.
    pub struct Site in "site." {
        /// The site token, or a workstation's token. It is usually easier to set it with "imirror join".
        // `load` parses the token separately, because an invalid one must stop the node but not the other subcommands.
        Machine token: Option<Token> = unset like "im1...", |_| Ok(None);
        /// A file that contains the token. Only the user imirror should be able to read it.
        Machine token_file: Option<PathBuf> = unset like "/etc/imirror/token",
            |key| key.parse_optional(|text| Some(PathBuf::from(text)), "a file path");
        /// The name of this node's zone, such as a building (default: found by measuring). Nodes with the same name are
        /// treated as near each other, and nodes with different names as far apart.
        Machine zone: Option<String> = unset like "annex",
            |key| key.parse_optional(units::parse_zone_name, "a name of 1 to 63 bytes, such as \"Main building\"");
        /// Discover other nodes with multicast DNS.
        Machine mdns: bool = true, ConfigKeyReader::parse_bool;
        /// Addresses of nodes that multicast DNS cannot discover, for example ["lab1", "10.0.0.12:3142"]. The default
        /// port is 3142.
        Machine seeds: Vec<String> = [], |key| key.parse_text_list(
            units::parse_seed,
            "another node's host, with an optional port, such as \"lab2.example.org\" or \"[2001:db8::2]:3142\"",
        );
        /// Site-wide keys or sections in which this node deliberately differs from the other servers, for example
        /// ["upstream.proxy", "repos.lab"]. They are not reported, and not copied from or to another node.
        Machine own_settings: Vec<String> = [], |key| key.parse_text_list(
            keys::parse_key_or_section,
            "the name of a key or a section, such as \"upstream.proxy\" or \"clients\"",
        );
    }
}

section! {
    /// Access control for clients.
    pub struct Clients in "clients." {
        /// The networks that can use this node. "private" includes loopback, RFC 1918, unique local and link-local
        /// addresses, 100.64.0.0/10, this machine, and the IPv6 subnets of an interface whose IPv4 addresses are all private.
        Site allow: Vec<ClientNetwork> = ["private"], ConfigKeyReader::parse_client_networks;
        /// The networks, among those in allow, that see clients, repositories, files and errors in the web UI and the
        /// API without a key. All other clients see only totals, nodes and health.
        Site web_ui: Vec<ClientNetwork> = [], ConfigKeyReader::parse_client_networks;
        /// The ports to which clients can open CONNECT tunnels. Tunnelled traffic is not cached.
        Site connect_ports: Vec<u16> = [443, 8443], ConfigKeyReader::parse_ports;
        /// Allow CONNECT tunnels only to these hosts, for example ["apt.example.org", "*.example.net"]. An empty list
        /// allows every host, or none if repositories_only is set. If the parent proxy has a login, only these hosts get
        /// tunnels and requests for other content than repository files. The same holds in a site with a central proxy.
        Site connect_hosts: Vec<String> = [], ConfigKeyReader::parse_host_patterns;
        /// Serve only the files of package repositories. Web pages and uploads are refused, and so are tunnels to hosts
        /// that are not in connect_hosts.
        Site repositories_only: bool = false, ConfigKeyReader::parse_bool;
    }
}

section! {
    /// Settings for connections to upstream hosts.
    pub struct Upstream in "upstream." {
        /// Send all upstream requests through this proxy (default: the environment variables http_proxy and
        /// https_proxy).
        Site proxy: Option<ParentProxy> = unset like "http://squid.example.org:3128",
            |key| key.parse_secret(units::parse_parent_proxy,
                "a single proxy URL: \"http://HOST:PORT\", \"https://HOST:PORT\" or \
             \"http://USER:PASSWORD@HOST:PORT\". PAC files are not supported; use the address that follows \
             `PROXY` in the file. If you have two proxies, use the first, or a host name that resolves to both");
        /// The hosts that the node reaches without the proxy, for example ["example.org", "10.0.0.0/8"] or
        /// "example.org,10.0.0.0/8". A domain includes its subdomains, and a network applies only to URLs that have an
        /// address. If the proxy comes from the environment, the default is the variable no_proxy.
        Site no_proxy: Vec<String> = [], |key| key.parse_text_list(no_proxy::parse_entry, no_proxy::EXPECTED_ENTRY);
        /// Internal addresses to which clients can send any request, for example ["10.0.0.5:8081", "127.0.0.1:8080"].
        /// Without an entry, a private address or one of this machine gets only requests for repository files, and a
        /// loopback or link-local address gets none.
        Machine allow: Vec<AllowedDestination> = [], |key| key.parse_text_list(
            units::parse_upstream_allow_entry,
            "an address or network, with an optional port: \"127.0.0.1:8000\", \"10.0.0.0/8\"",
        );
        /// The only hosts that clients can name, for example ["deb.example.org", "*.example.net"]. An empty list allows
        /// every host. Named repositories are always allowed. Redirects and mirror lists can lead to other hosts, unless
        /// those have private addresses.
        Site hosts: Vec<String> = [], ConfigKeyReader::parse_host_patterns;
        /// Whether this server can connect to upstream. If false, it sends all requests through the other servers.
        Machine uplink: bool = true, ConfigKeyReader::parse_bool;
        /// What this node sends through another server's uplink, and forwards for other nodes: "nothing", repository
        /// content ("repositories"), or also web pages, uploads and tunnels ("everything"). Requests with a client's
        /// credentials never pass through another node. The default is "repositories", except that a server with an
        /// uplink sends nothing.
        Site through_peers: Option<ThroughPeers> = unset like "repositories",
            |key| key.parse_optional(units::parse_through_peers, "\"nothing\", \"repositories\" or \"everything\"");
        /// The maximum number of connections that one client can cause to one upstream host. The node reads ahead and
        /// prefetches only while it has fewer connections than this to the host.
        Site connections_per_host: u8 = 8,
            |key| key.parse_integer(|count| u8::try_from(count).ok().filter(|count| *count > 0),
                "a number from 1 to 255");
        /// Use HTTP/2 with upstream hosts that offer it. The node never uses HTTP/2 if `rate_limit` is set.
        Site http2: bool = true, ConfigKeyReader::parse_bool;
        /// The bandwidth limit for upstream downloads of the whole site, such as "10MiB/s". "0" means no limit.
        Site rate_limit: Option<u64> = "0", ConfigKeyReader::parse_rate;
    }
}

section! {
    /// Settings for how long cached responses are served without revalidation.
    pub struct Freshness in "freshness." {
        /// How often to revalidate repository metadata: on every request ("revalidate"), or at most once in a period
        /// such as "60s".
        Site metadata: FreshnessWindow = "revalidate",
            |key| key.parse_string(units::parse_metadata_freshness_window,
                "\"revalidate\" or a duration in s, m, h or d, such as \"60s\"");
        /// How often to revalidate packages: "revalidate", a period such as "60s", or never ("immutable").
        Site package: FreshnessWindow = "revalidate",
            |key| key.parse_string(units::parse_freshness_window,
                "\"revalidate\", \"immutable\" or a duration in s, m, h or d, such as \"60s\"");
        /// How to handle all other content: forward it without caching ("pass"), or cache it under the RFC 9111 rules
        /// for shared caches ("rfc9111").
        Site other: NonRepositoryContentPolicy = "pass",
            |key| key.parse_string(units::parse_non_repository_policy,
                "\"pass\" or \"rfc9111\"");
        /// Serve cached metadata to every client while its mirror fails. apt, dnf, pacman and zypper without a hook then
        /// miss the updates on their other mirrors, so set this only if each client has one mirror.
        Site always_serve_stale: bool = false, ConfigKeyReader::parse_bool;
    }
}

section! {
    /// Settings for copying popular packages to other nodes.
    pub struct Replication in "replication." {
        /// Copy popular packages to other nodes.
        Site enabled: bool = true, ConfigKeyReader::parse_bool;
        /// The maximum number of nodes to replicate a package to, including the node that downloaded it.
        Site max_copies: u8 = 3,
            |key| key.parse_integer(|copies| u8::try_from(copies).ok().filter(|copies| *copies > 0),
                "a number from 1 to 255");
        /// The bandwidth limit for replication. "0" means no limit.
        Site rate_limit: Option<u64> = "50MiB/s", ConfigKeyReader::parse_rate;
    }
}

section! {
    /// Settings for the prefetcher, which downloads packages before clients request them.
    pub struct Prefetcher in "prefetch." {
        /// Enable the prefetcher, which downloads packages before clients request them.
        Site enabled: bool = false, ConfigKeyReader::parse_bool;
        /// Prefetch new versions of the packages that clients use.
        Site popular: bool = true, ConfigKeyReader::parse_bool;
        /// Also prefetch these packages and their dependencies, for example ["vlc", "gstreamer*"].
        Site prepopulate: Vec<String> = [], |key| key.parse_text_list(|text| Some(text.to_owned()), "package names");
        /// How often to check repositories for new metadata.
        Site interval: Duration = "1h",
            |key| key.parse_string(units::parse_nonzero_duration,
                "a duration above 0 in s, m, h or d, such as \"1h\"");
        /// Prefetch only during these hours, in local time (default: at any time). The period can span midnight.
        // The start and the end are stored as minutes since midnight.
        Site window: Option<(u16, u16)> = unset like "01:00-06:00",
            |key| key.parse_optional(units::parse_time_of_day_range, "a time range such as \"01:00-06:00\"");
        /// The bandwidth limit for prefetching. "0" means no limit.
        Site rate_limit: Option<u64> = "2MiB/s", ConfigKeyReader::parse_rate;
    }
}

section! {
    /// Settings for ICP, which lets a Squid query whether the site has a file.
    pub struct Icp in "icp." {
        /// The address to listen on for ICP queries from Squid (default: ICP is disabled).
        Machine listen: Option<SocketAddr> = unset like "0.0.0.0:3130", ConfigKeyReader::parse_optional_address;
    }
}

section! {
    /// Settings for running nodes in front of a central proxy such as Squid. Clients that are configured for that proxy
    /// get packages from the site, and all other requests are relayed to the proxy.
    pub struct CentralProxy in "central_proxy." {
        /// The address on which the node accepts clients in place of your central proxy (default: disabled). The proxy
        /// host name that clients use must resolve to the nodes.
        Machine listen: Option<SocketAddr> = unset like "[::]:3128", ConfigKeyReader::parse_optional_address;
        /// The address of the central proxy. "imirror squid-config --kind front" prints the matching Squid
        /// configuration.
        Machine address: Option<HostPort> = unset like "squid.example.org:3129",
            |key| key.parse_optional(units::parse_central_proxy_address,
                "a host and port such as \"squid.example.org:3129\"");
        /// How the node passes client addresses to the central proxy: "proxy-protocol" or "x-forwarded-for".
        Site client_address: ClientAddressForwarding = "proxy-protocol",
            |key| key.parse_string(units::parse_client_address_forwarding,
                "\"proxy-protocol\" or \"x-forwarded-for\"");
        /// Serve packages only to clients that the central proxy accepts. Turn this off with NTLM or Negotiate, or to
        /// serve packages while that proxy is down.
        Site login_for_packages: bool = true, ConfigKeyReader::parse_bool;
    }
}

impl CentralProxy {
    /// Reads the `[central_proxy]` section and checks that `listen` and `address` are either both set or both unset.
    fn read_and_validate(raw: &mut RawSettings) -> Result<Self, InvalidValue> {
        let central_proxy = Self::read(raw, "")?;
        let (key, message) = match (central_proxy.listen, &central_proxy.address) {
            (Some(_), None) => {
                ("central_proxy.listen", "`address` is missing; set it to the address of the central proxy")
            }
            (None, Some(_)) => {
                ("central_proxy.address", "`listen` is missing; set it to the address that clients use as their proxy")
            }
            _ => return Ok(central_proxy),
        };
        Err(raw.report_problem(key, format!("[central_proxy]: {message}")))
    }
}

section! {
    /// Settings for the access log.
    pub struct Log in "log." {
        /// The format of access.log in the state directory: "squid", "combined", "json" or "off".
        Machine access: AccessLogFormat = "squid",
            |key| key.parse_string(units::parse_access_log_format, "\"squid\", \"combined\", \"json\" or \"off\"");
    }
}

section! {
    /// A named repository, which the node serves at `http://NODE:3142/NAME/`.
    pub struct Repo in "" {
        /// The base URLs of the repository's mirrors, in order of preference. An interrupted download resumes from the
        /// next mirror.
        // The URLs are stored without a trailing slash. The list is empty if `metalink` supplies the mirrors.
        Site upstreams: Vec<String> = unset
            like ["https://mirror1.example.org/pub/fedora", "http://mirror2.example.org/fedora"],
            |key| key.parse_text_list(
                units::parse_base_url,
                "base URLs such as \"https://example.org/fedora\", with a valid port and no user name or query string",
            );
        /// The URL of a mirror list to use instead of "upstreams". The list is refreshed every hour.
        Site metalink: Option<String> = unset like "https://mirrors.example.org/metalink?repo=fedora-42&arch=x86_64",
            |key| key.parse_optional(
                units::parse_http_url,
                "a URL such as \"https://example.org/metalink?repo=fedora-41&arch=x86_64\", without a user name",
            );
        /// Other base URLs that clients use for this repository. The node serves them from the repository's mirrors,
        /// and never contacts these hosts.
        Site aliases: Vec<String> = unset like ["http://blocked.example.org/fedora"],
            |key| key.parse_text_list(units::parse_base_url, "base URLs such as \"http://example.org/fedora\"");
        /// A file of OpenPGP keys. Metadata is served only if one of these keys signed it. Requires gpgv or sqv.
        Site keyring: Option<PathBuf> = unset like "/etc/pki/rpm-gpg/lab.asc", ConfigKeyReader::parse_file_path;
        /// Serve a cached package for this period without revalidation, even if the client demands one, as Maven does.
        /// Only releases are covered. Every other download without credentials is then cached too, but revalidated.
        Site keep_fresh: Option<Duration> = unset like "1d",
            |key| key.parse_optional(units::parse_nonzero_duration, "a duration above 0 in s, m, h or d, such as \"7d\"");
        /// Refuse uploads to this repository. The node can then serve Maven's cached lists of versions while upstream
        /// fails, because no deployment can write such a list back.
        Site read_only: bool = false, ConfigKeyReader::parse_bool;
    }
}

impl Repo {
    fn read_all_repositories(raw: &mut RawSettings) -> Result<BTreeMap<String, Self>, InvalidValue> {
        let names = raw.names_in("repos.");
        names.into_iter().map(|name| Ok((name.clone(), Self::read_repository(raw, &name)?))).collect()
    }

    fn read_repository(raw: &mut RawSettings, name: &str) -> Result<Self, InvalidValue> {
        let upstreams = format!("repos.{name}.upstreams");
        let metalink = format!("repos.{name}.metalink");
        let has_upstreams = raw.settings.contains_key(&upstreams);
        if !units::is_repo_name(name) {
            let message = format!(
                "[repos.{name}]: a repository name can contain only letters, digits, `-`, `_` and `+`, and cannot be `HTTPS`"
            );
            return Err(raw.report_problem(if has_upstreams { &upstreams } else { &metalink }, message));
        }
        let repo = Self::read(raw, &format!("repos.{name}."))?;
        let (key, message) = match (&repo.metalink, has_upstreams) {
            (Some(_), true) => (metalink, "set either `metalink` or `upstreams`, not both"),
            (None, _) if repo.upstreams.is_empty() => {
                (upstreams, "`upstreams` must list at least one mirror, unless `metalink` is set")
            }
            _ => return Ok(repo),
        };
        Err(raw.report_problem(&key, format!("[repos.{name}]: {message}")))
    }
}

/// The kind of machine that a node runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Server,
    /// Somebody's desktop or laptop. See [`imirror_protocol::Config::is_workstation`].
    Workstation,
}

impl Config {
    pub fn is_workstation(&self) -> bool {
        self.role == Role::Workstation
    }

    /// Returns `token` on a server, and the workstation token of the same site on a workstation.
    pub fn token_for_role(&self, token: Token) -> Token {
        if self.is_workstation() { token.for_workstation() } else { token }
    }

    /// Returns the site-wide keys and sections in which this node deliberately differs from the other servers.
    pub fn own_settings(&self) -> Vec<String> {
        let mut own = self.site.own_settings.clone();
        if !self.upstream.uplink {
            own.extend(["upstream.proxy", no_proxy::KEY].map(String::from));
        }
        own
    }

    /// Returns the TCP address for clients. It is `listen`, except on a workstation that allows no other machine.
    pub fn client_listen_address(&self) -> SocketAddr {
        let is_private = self.is_workstation() && self.clients.allow.iter().all(ClientNetwork::is_loopback);
        if is_private && !self.listen.ip().is_loopback() { self.loopback_address() } else { self.listen }
    }

    /// Returns the address at which programs on this machine reach the node.
    pub fn address_for_own_machine(&self) -> SocketAddr {
        Some(self.client_listen_address()).filter(|it| !it.ip().is_unspecified()).unwrap_or(self.loopback_address())
    }

    fn loopback_address(&self) -> SocketAddr {
        SocketAddr::from((std::net::Ipv4Addr::LOCALHOST, self.listen.port()))
    }
}

/// The requests that can pass through another node's uplink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThroughPeers {
    Nothing,
    Repositories,
    Everything,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum CacheSize {
    Bytes(u64),
    /// A percentage, from 1 to 100, of the file system that contains `cache_dir`.
    Percent(u8),
}

/// Bytes that are hidden in `Debug` output, so that they cannot leak into logs.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

/// A range of client addresses that the node serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientNetwork {
    Net(IpNet),
    /// This machine and its IPv6 LANs, at the time when a client's address is checked.
    DirectlyConnected,
}

impl ClientNetwork {
    fn is_loopback(&self) -> bool {
        matches!(self, Self::Net(net) if net.network().is_loopback() && net.broadcast().is_loopback())
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Net(net) => net.contains(&address),
            Self::DirectlyConnected => net::networks_by_interface()
                .values()
                .any(|interface| own_networks::is_own_or_on_lan(interface, address)),
        }
    }
}

impl Clients {
    pub fn permits(&self, address: IpAddr) -> bool {
        self.allow.iter().any(|network| network.contains(address))
    }

    pub fn shows_details_to(&self, address: IpAddr) -> bool {
        self.web_ui.iter().any(|network| network.contains(address))
    }

    /// Returns an `allow = [...]` configuration line that adds `addresses` to the currently allowed networks.
    pub fn allow_setting_with_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) -> String {
        let added = addresses.into_iter().map(|address| address.to_string());
        format!("allow = {}", toml::Value::from(Vec::from_iter(self.allowed_networks().into_iter().chain(added))))
    }

    /// Returns the entries of `allow` as the administrator would write them.
    fn allowed_networks(&self) -> Vec<String> {
        let private = if self.allow.contains(&ClientNetwork::DirectlyConnected) {
            units::parse_client_networks("private").unwrap_or_default()
        } else {
            Vec::new()
        };
        let keyword = (!private.is_empty()).then(|| "private".to_owned());
        let other = |network: &ClientNetwork| match network {
            ClientNetwork::Net(net) if !private.contains(network) => Some(net.to_string()),
            ClientNetwork::Net(_) | ClientNetwork::DirectlyConnected => None,
        };
        keyword.into_iter().chain(self.allow.iter().filter_map(other)).collect()
    }
}

/// A parent proxy, written as `http://[USER:PASSWORD@]HOST[:PORT]` or the same with `https://`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParentProxy {
    /// Whether the connection to the proxy itself uses TLS.
    pub is_tls: bool,
    pub host: String,
    pub port: u16,
    pub credentials: Option<Secret>,
}

/// A host and a port, written as `HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// A host name or an IP address. IPv6 addresses are stored without brackets.
    pub host: String,
    pub port: u16,
}

impl std::fmt::Display for HostPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// How a node passes the client's address to the existing proxy, such as Squid, to which it forwards requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientAddressForwarding {
    /// A PROXY protocol header precedes the first request of each connection.
    ProxyProtocol,
    /// Each request carries an `X-Forwarded-For` header.
    ForwardedFor,
}

/// An entry of `upstream.allow`, which lets clients send any request to an internal server: an address
/// or a CIDR range, with an optional `:PORT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AllowedDestination {
    pub net: IpNet,
    pub port: Option<u16>,
}

impl AllowedDestination {
    pub fn permits(&self, address: IpAddr, port: u16) -> bool {
        self.net.contains(&address) && self.port.is_none_or(|p| p == port)
    }
}

/// How long a cached response is served without revalidation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FreshnessWindow {
    /// Revalidate on every request. Concurrent requests share one revalidation.
    Revalidate,
    /// Treat the response as fresh for this long after the last revalidation.
    For(Duration),
    /// Never revalidate a cached response.
    Immutable,
}

/// How to handle responses that are neither packages nor repository metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NonRepositoryContentPolicy {
    /// Forward the responses without caching them.
    Pass,
    /// Cache the responses by the rules of RFC 9111 for shared caches, including variants, validation, invalidation and
    /// stale responses.
    Rfc9111,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessLogFormat {
    Squid,
    Combined,
    Json,
    Off,
}
