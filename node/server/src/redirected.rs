//! Recognises port 80 requests that a firewall has redirected to the node with DNAT or TPROXY. Such a request looks
//! like a request for the node itself, and its `Host` header could be an alias of the node. The node therefore treats a
//! request as meant for another server only if the named host is known not to be a node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::HOST;
use http::{HeaderMap, Method, Uri};
use imirror_base::os::clock::Timestamp;
use imirror_base::os::{net, tasks};
use imirror_content::Url;
use imirror_content::rules::access::Route;
use imirror_fetch::read_small_response;
use imirror_upstream::{NextHop, Request, UpstreamResponse};
use imirror_web::endpoint::Endpoint;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::client::{ClientConnectionState, ClientService};

/// Limits the probes that run at the same time. A probe outlives its request, and a client can invent host names.
static HOST_PROBES: Semaphore = Semaphore::const_new(256);

/// Maximum time that a client's request waits while the node probes whether the requested host is an imirror node.
const HOST_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the node remembers whether a probed host is an imirror node.
const HOST_PROBE_RESULT_TTL: Duration = Duration::from_secs(3600);

const CACHED_HOST_PROBES_MAX: usize = 1024;

/// Whether a request on port 80 is meant for this node, or for another server from which a firewall has redirected it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum IntendedServer {
    Node,
    /// The request is for this URL on another server.
    Server(Url),
    /// The node could not find out whether the requested host is a node. If the request's path is valid on a node, this
    /// node serves it. Otherwise, the request is forwarded to this URL.
    Either(Url),
}

/// Caches, for each probed host, the time of the probe and whether the host is a node.
#[derive(Clone)]
pub struct HostIsNodeCache(Arc<Cache<String, (Timestamp, bool)>>);

impl Default for HostIsNodeCache {
    fn default() -> Self {
        Self(Arc::new(Cache::new(CACHED_HOST_PROBES_MAX)))
    }
}

impl ClientService {
    pub(super) async fn determine_intended_server(
        &self,
        uri: &Uri,
        headers: &HeaderMap,
        client: &ClientConnectionState,
    ) -> IntendedServer {
        let Some(url) = url_from_host_header(uri, headers).filter(|url| !self.is_own_host_name(url.host())) else {
            return IntendedServer::Node;
        };
        if client.destination.is_some_and(|address| !net::is_own_address(address)) {
            return IntendedServer::Server(url);
        }
        if url.path() == Endpoint::HealthCheck.path() {
            return IntendedServer::Node;
        }
        match self.resolves_to_node(&url, client.address).await {
            Some(true) => IntendedServer::Node,
            Some(false) => IntendedServer::Server(url),
            None => IntendedServer::Either(url),
        }
    }

    pub(super) fn is_own_host_name(&self, host: &str) -> bool {
        let is_public = self.public_address.as_ref().is_some_and(|it| host.eq_ignore_ascii_case(&it.host));
        host == "localhost" || host.eq_ignore_ascii_case(&self.name) || is_public
    }

    async fn resolves_to_node(&self, url: &Url, client: IpAddr) -> Option<bool> {
        let cached = self.hosts.0.get(url.host());
        if let Some((at, is_node)) = cached
            && self.clock.now().since(at) < HOST_PROBE_RESULT_TTL
        {
            return Some(is_node);
        }
        let probed = timeout(HOST_PROBE_TIMEOUT, self.probe_whether_host_is_node(url, client)).await.ok().flatten();
        // If the probe of the host fails, keep the result of the previous probe, even though that result has expired.
        let is_node = probed.or(cached.map(|(_, is_node)| is_node))?;
        self.hosts.0.insert(url.host().to_owned(), (self.clock.now(), is_node));
        Some(is_node)
    }

    async fn probe_whether_host_is_node(&self, url: &Url, client: IpAddr) -> Option<bool> {
        // A host name that resolves to this machine is an alias of this node. So is a host name that resolves to the
        // client, because the client is then a reverse proxy in front of this node.
        let is_node_or_client = |address: &IpAddr| address.to_canonical() == client || net::is_own_address(*address);
        if self.routes.resolved_addresses(url.host()).await.iter().any(is_node_or_client) {
            return Some(true);
        }
        let probe_url = url.with_path_and_query(Endpoint::HealthCheck.path()).ok()?;
        if self.host_health.known_outage_error(&probe_url).is_some()
            || self.admit_lookup(client, Route::Probe, url).is_err()
        {
            return None;
        }
        let permit = HOST_PROBES.try_acquire().ok()?;
        let routes = self.routes.clone();
        let upstreams = self.upstreams.clone();
        let hosts = self.hosts.clone();
        let clock = self.clock.clone();
        // Probe in a separate task, so that a late result is still cached for the next request.
        let probe = tasks::spawn("probe whether a host is a node", async move {
            let _permit = permit;
            let host = probe_url.host().to_owned();
            let headers = HeaderMap::new();
            let requester = routes.requester_for_node(&probe_url, &probe_url);
            let request = Request::new(Method::GET, probe_url, headers, requester);
            let is_node = is_node_health_response(upstreams.send(request).await.ok()?).await?;
            hosts.0.insert(host, (clock.now(), is_node));
            Some(is_node)
        });
        probe.await.ok()?
    }
}

/// Builds the URL that a redirected client requested, from the request's path and `Host` header. Returns `None` unless
/// the port is 80. Also returns `None` for paths under `/HTTPS//`, because only nodes have such paths.
fn url_from_host_header(uri: &Uri, headers: &HeaderMap) -> Option<Url> {
    let can_be_upstream_path = |path: &&str| path.starts_with('/') && !path.starts_with("/HTTPS//");
    let path = uri.path_and_query().map(|path| path.as_str()).filter(can_be_upstream_path)?;
    let mut hosts = headers.get_all(HOST).iter();
    let host = hosts.next()?.to_str().ok()?;
    if hosts.next().is_some() {
        return None;
    }
    let url = Url::from_parts(false, host, path).ok()?;
    (uri.authority().is_none() && url.port() == 80).then_some(url)
}

/// Returns whether a response to `/-/health` comes from an imirror node. Returns `None` if the response may be an error
/// page of the parent proxy.
async fn is_node_health_response(response: UpstreamResponse) -> Option<bool> {
    let is_refusal = response.status.is_server_error() || matches!(response.status.as_u16(), 403 | 407);
    let may_be_from_parent_proxy = is_refusal && matches!(response.via, NextHop::Parent(_));
    let page = read_small_response(response).await.ok()?;
    let is_node = page.body.starts_with(b"ok\n") || page.body.starts_with(b"degraded\n");
    (is_node || !may_be_from_parent_proxy).then_some(is_node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn only_path_requests_for_port_80_can_come_from_a_firewall_redirect() {
        let url = |uri: &'static str, hosts: &[&'static str]| {
            let headers = hosts.iter().map(|host| (HOST, HeaderValue::from_static(host))).collect();
            url_from_host_header(&Uri::from_static(uri), &headers).map(|url| url.to_string())
        };
        assert_eq!(url("/a?b", &["example.org"]).as_deref(), Some("http://example.org/a?b"));
        assert_eq!(url("/", &["192.0.2.1:80"]).as_deref(), Some("http://192.0.2.1/"));
        assert_eq!(url("/", &["[2001:db8::1]"]).as_deref(), Some("http://[2001:db8::1]/"));
        for (uri, hosts) in [
            ("/a", &["lab1:3142"][..]),
            ("/a", &["[2001:db8::1]:3142"]),
            ("/a", &["a", "b"]),
            ("/a", &["a, b"]),
            ("/a", &[]),
            ("*", &["example.org"]),
            ("/HTTPS///example.org/a", &["lab1"]),
            ("http://example.org/a", &["example.org"]),
            ("example.org:443", &["example.org"]),
        ] {
            assert_eq!(url(uri, hosts), None, "{uri} {hosts:?}");
        }
    }
}
