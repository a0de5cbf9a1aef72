//! Serves lists of the nodes that are up, so that clients can fail over: `/-/mirrorlist/PATH`, `/-/metalink/PATH`,
//! `/-/mirrors/PATH.txt` and `/-/proxy.pac`. PATH is the repository's path on a node: `NAME`, `HOST/PATH` or
//! `HTTPS///HOST/PATH`. Clients that discover the nodes automatically request `/-/nodes`, a list that is signed with
//! the site's key.

mod render;
mod signed;

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use http::header::USER_AGENT;
use http::uri::Uri;
use http::{HeaderMap, Method, Response, StatusCode};
use imirror_base::fault::Fault;
use imirror_cluster::site::Site;
use imirror_common::node_list::{self, FIXED_LIST_QUERY};
use imirror_common::privacy::is_private_url;
use imirror_content::Url;
use imirror_content::family::classify_url;
use imirror_content::repository::KnownRepositories;
use imirror_content::repository::metalink::{REPOMD_PATH, RepomdVersions};
use imirror_protocol::NodeId;
use imirror_proxy::target::{ParsedTarget, parse_target, unknown_path_error};
use imirror_telemetry::NodeDiscoveryMethod;
use imirror_web::endpoint::{Endpoint, EndpointTarget};
use imirror_web::response::text_response;

use super::client::ClientService;

/// The maximum length of the imirror version that a client reports in its `User-Agent` header. A longer version is not
/// recorded.
const CLIENT_VERSION_STRING_BYTES_MAX: usize = 32;

/// The kind of node list that was requested, with the repository path if it has one. The path has no leading or
/// trailing slashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeListKind<'a> {
    Mirrorlist(&'a str),
    Metalink(&'a str),
    AptMirrors(&'a str),
    /// A proxy auto-configuration file. A client can pass an upstream URL as the query string to test the node: the
    /// request then fails unless the node can reach that URL's host.
    ProxyPac(Option<&'a str>),
    /// The signed node list, with the query string of the request.
    Signed(&'a str),
}

/// The client that requests a node list, and the address and host name by which it reached this node.
pub(super) struct NodeListRequester<'a> {
    pub(super) address: IpAddr,
    /// The address of this node's end of the connection.
    pub(super) local: Option<SocketAddr>,
    /// The `Host` header.
    pub(super) host: Option<&'a str>,
    /// Whether the client may use one of this node's logins.
    pub(super) may_use_login: bool,
}

impl<'a> NodeListKind<'a> {
    /// Returns the node list that `target` requests, if any. The query string of a mirror list is ignored, because dnf
    /// adds one to count its users.
    pub(super) fn from_target(target: EndpointTarget<'a>) -> Option<Self> {
        let path = target.subpath();
        match target.endpoint {
            Endpoint::SignedNodeList => Some(Self::Signed(target.query.unwrap_or_default())),
            Endpoint::ProxyPac => Some(Self::ProxyPac(target.query)),
            Endpoint::Mirrorlist => Some(Self::Mirrorlist(path.trim_matches('/'))),
            Endpoint::Metalink => Some(Self::Metalink(path.trim_matches('/'))),
            Endpoint::AptMirrors => Some(Self::AptMirrors(path.strip_suffix(".txt")?.trim_matches('/'))),
            _ => None,
        }
    }

    /// Infers from a node list request how the client finds its nodes. The client's binary requests the signed node list,
    /// with the query string `fixed-list` if it has one. A client without the binary tests each node by requesting
    /// `proxy.pac`, and the setup script adds the same query string.
    pub(super) fn infer_node_discovery_method(self, headers: &HeaderMap) -> Option<NodeDiscoveryMethod> {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        let version =
            agent.and_then(|agent| agent.strip_prefix(node_list::CLIENT_USER_AGENT_PREFIX)).filter(|version| {
                version.len() <= CLIENT_VERSION_STRING_BYTES_MAX
                    && version.bytes().all(|b| b.is_ascii_alphanumeric() || b".-+~".contains(&b))
            });
        let (follows_site, is_certain) = match self {
            Self::Signed(query) if version.is_some() => (query != FIXED_LIST_QUERY, true),
            Self::ProxyPac(Some(FIXED_LIST_QUERY)) => (false, true),
            Self::ProxyPac(None) => (false, version.is_some()),
            _ => return None,
        };
        Some(NodeDiscoveryMethod { follows_site, is_certain, version: version.map(str::to_owned) })
    }
}

/// Builds the response with the requested node list for this client.
pub(super) async fn serve_node_list(
    list: NodeListKind<'_>,
    requester: &NodeListRequester<'_>,
    service: &ClientService,
) -> Result<Response<Bytes>, Fault> {
    let site = &service.site;
    let repos = &*service.repos;
    if let NodeListKind::ProxyPac(Some(url)) = list
        && let Ok(url) = Url::parse(url)
        && !service.can_reach_for(requester.address, &url).await
    {
        let message = format!("this node cannot currently reach {}\n", url.host());
        // Respond with 502 rather than 504, because wget retries a 504 for several minutes.
        return Ok(text_response(StatusCode::BAD_GATEWAY, "text/plain", message));
    }
    let nodes = || {
        render::reachable_nodes(
            &client_addresses(site, site.nodes_for_mirror_list(requester.client_address_hash())),
            &requester.node_address_used_by_client(),
            requester.address,
        )
    };
    let (content_type, body) = match list {
        NodeListKind::Signed(query) => (
            "text/plain; charset=utf-8",
            signed::render_signed_node_list(
                query,
                requester,
                site,
                service.queries.site_keys(),
                service.telemetry.machine_at(requester.address),
                service.host_health.end_of_declared_outage().is_some(),
            )?,
        ),
        NodeListKind::ProxyPac(_) => ("application/x-ns-proxy-autoconfig", render::proxy_pac(&nodes())),
        NodeListKind::Mirrorlist(path) => {
            ResolvedRepositoryPath::parse(path, repos)?;
            ("text/plain; charset=utf-8", render::mirrorlist(&nodes(), path))
        }
        NodeListKind::AptMirrors(path) => {
            let resolved = ResolvedRepositoryPath::parse(path, repos)?;
            ("text/plain; charset=utf-8", render::apt_mirror_list(&nodes(), path, &resolved.upstreams))
        }
        NodeListKind::Metalink(path) => {
            let path = metalink_file_path(path, repos)?;
            let resolved = ResolvedRepositoryPath::parse(&path, repos)?;
            let repo = repos.find_by_repomd_url(&resolved.key);
            if let Some(repo) = &repo {
                service.mirror_lists.refresh_if_stale(repo).await;
            }
            let repomd = match repo.and_then(|repo| repo.repomd_versions_from_metalink()) {
                Some(permitted) => Some(permitted),
                None => service
                    .snapshots
                    .requirements
                    .digest_and_size_for_metalink(&resolved.key)
                    .await
                    .map(|current| RepomdVersions { current, older: Vec::new() }.into()),
            };
            ("application/metalink+xml", render::metalink(&nodes(), &path, &resolved.upstreams, repomd.as_deref()))
        }
    };
    Ok(text_response(StatusCode::OK, content_type, body))
}

/// Returns up to two node addresses for the setup script to configure on a client. The first is the node on the
/// client's own machine, or else a node that is chosen so that clients are spread evenly. The node that serves the
/// script is always included, because the host name that the user typed probably stays valid longer than the IP
/// addresses of other nodes.
pub(super) fn nodes_for_setup_script(requester: &NodeListRequester<'_>, site: &Site) -> Vec<String> {
    let own_address = requester.node_address_used_by_client();
    let mut nodes = render::reachable_nodes(
        &client_addresses(site, site.nodes_for_new_client(requester.client_address_hash())),
        &own_address,
        requester.address,
    );
    let client_runs_this_node = requester.local.is_some_and(|local| local.ip().to_canonical() == requester.address);
    let runs_on_client = |node: &String| {
        if *node == own_address {
            client_runs_this_node
        } else {
            node.parse().is_ok_and(|node: SocketAddr| node.ip() == requester.address)
        }
    };
    if let Some(index) = nodes.iter().position(runs_on_client) {
        nodes.rotate_left(index);
    }
    if nodes.first() != Some(&own_address) {
        nodes.truncate(1);
        nodes.push(own_address);
    }
    nodes.truncate(2);
    nodes
}

/// Returns the address at which each of `nodes` serves clients, with `None` for this node. Peers that do not serve
/// clients are omitted.
fn client_addresses(site: &Site, nodes: Vec<(NodeId, Option<SocketAddr>)>) -> Vec<Option<SocketAddr>> {
    let own = site.own_node_id();
    let list_entry =
        |(node, address): (_, Option<SocketAddr>)| if node == own { Some(None) } else { address.map(Some) };
    nodes.into_iter().filter_map(list_entry).collect()
}

impl NodeListRequester<'_> {
    /// Hashes the client's IP address, for spreading clients over the nodes. Every node computes the same hash for a
    /// client.
    fn client_address_hash(&self) -> u64 {
        match self.address {
            IpAddr::V4(ip) => u64::from(ip.to_bits()),
            IpAddr::V6(ip) => (ip.to_bits() ^ (ip.to_bits() >> 64)) as u64,
        }
    }

    /// Returns the ports other than 80 that a `Host` header without a port can stand for, because wget2 never sends
    /// one. A reverse proxy or a mapped port looks the same to the node, so the client has to test them.
    pub(super) fn other_possible_ports(&self, public_port: Option<u16>) -> Vec<u16> {
        if self.host.is_none_or(|host| host.contains(':') && !host.ends_with(']')) {
            return Vec::new();
        }
        let mut ports = Vec::from_iter(public_port.into_iter().chain(self.local.map(|local| local.port())));
        ports.retain(|port| *port != 80);
        ports.dedup();
        ports
    }

    /// Returns the `HOST:PORT` by which the client reached this node: the already validated `Host` header, or else the
    /// connection's local address.
    pub(super) fn node_address_used_by_client(&self) -> String {
        let url = self.host.and_then(|host| Url::from_parts(false, host, "/").ok());
        match (url, self.local) {
            (Some(url), _) if url.host().contains(':') => format!("[{}]:{}", url.host(), url.port()),
            (Some(url), _) => format!("{}:{}", url.host(), url.port()),
            (None, Some(local)) => SocketAddr::new(local.ip().to_canonical(), local.port()).to_string(),
            (None, None) => "localhost".into(),
        }
    }
}

/// The repository that a mirror list or metalink is requested for, resolved to its cache key and its upstream URLs.
#[derive(Debug)]
struct ResolvedRepositoryPath {
    /// The upstream URLs in order of preference, without those whose token the client does not know.
    upstreams: Vec<Url>,
    key: Url,
}

impl ResolvedRepositoryPath {
    /// Resolves the repository path in a node list's URL. Fails if the path does not name a repository, so that a node
    /// list never contains an arbitrary path.
    fn parse(path: &str, repos: &KnownRepositories) -> Result<Self, Fault> {
        let uri: Uri = format!("/{path}")
            .parse()
            .map_err(|_| Fault::bad_request("the repository path in the mirror list URL is malformed"))?;
        match parse_target(
            &Method::GET,
            &uri,
            &HeaderMap::new(),
            |name| repos.has_configured_repository(name),
            |_| false,
            None,
        )? {
            ParsedTarget::Resource(url) => {
                let mut resolved = repos.resolve(&url);
                resolved.sources.retain(|source| *source == url || !is_private_url(source.as_str()));
                Ok(Self { upstreams: resolved.sources, key: resolved.key })
            }
            ParsedTarget::Repo { name, rest } => {
                let mut resolved = repos.resolve_path(&name, rest.trim_end_matches('/'))?;
                resolved.sources.retain(|source| !is_private_url(source.as_str()));
                Ok(Self { upstreams: resolved.sources, key: resolved.key })
            }
            ParsedTarget::AboveRepo(path) | ParsedTarget::Registry(path) => Err(unknown_path_error(&path)),
            ParsedTarget::Own { .. }
            | ParsedTarget::ByDigest(_)
            | ParsedTarget::MirrorList { .. }
            | ParsedTarget::Tunnel { .. }
            | ParsedTarget::Hook(_)
            | ParsedTarget::Server => Err(Fault::bad_request(
                "a mirror list URL must end with a repository: HOST/PATH or the name of a [repos.NAME] section",
            )),
        }
    }
}

/// Returns the path of the file that a metalink describes: `path` itself if it names a package or metadata, and
/// otherwise the `repomd.xml` under `path`.
fn metalink_file_path(path: &str, repos: &KnownRepositories) -> Result<String, Fault> {
    let is_file = classify_url(&ResolvedRepositoryPath::parse(path, repos)?.key).class.is_repository_content();
    Ok(if is_file { path.to_owned() } else { format!("{path}{REPOMD_PATH}") })
}

#[cfg(test)]
mod tests;
